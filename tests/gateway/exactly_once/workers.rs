//! Workers that take the messages of durable subscriptions over WebSocket.

use std::time::Duration;

use serde_json::{Value, json};

use super::client::{Client, outcome, with};
use super::deployment::Deployment;
use crate::support::*;

pub fn worker_token() -> Token {
    Token::user("worker").role("oncewire.subscribe.jobs")
}

pub fn subscribe(ack_id: u64, credit: u32) -> Value {
    json!({"type": "subscribe", "subscription": "jobs", "credit": credit, "ackId": ack_id})
}

pub fn settle(ack_id: u64, message: &Value, outcome: &str) -> Value {
    let delivery = &message["delivery"]["id"];
    json!({"type": "settle", "subscription": "jobs", "delivery": delivery, "outcome": outcome, "ackId": ack_id})
}

/// Returns a transaction that completes `message` and publishes its text to `group`.
pub fn commit(ack_id: u64, message: &Value, group: &str) -> Value {
    let output = json!({"group": group, "dataType": "text", "data": message["data"]});
    let settlement = json!({"subscription": "jobs", "delivery": message["delivery"]["id"], "outcome": "complete"});
    json!({"type": "transaction", "ackId": ack_id, "messages": [output], "settle": [settlement]})
}

/// Creates the subscription `jobs` over the group `in`, with leases that no test outlasts.
pub async fn create(deployment: &Deployment, settings: Value) {
    let body = with(
        with(settings, "groups", json!(["in"])),
        "ackWaitSeconds",
        3600,
    )
    .to_string();
    let put = |request: HttpRequest| {
        request
            .header("content-type", "application/json")
            .body(body)
    };
    let response = deployment.rest("PUT", "subscriptions/jobs", put).await;
    assert!(matches!(response.status, 200 | 201), "{}", response.json());
}

/// Waits until a count of the subscription has this value.
pub async fn wait_for(deployment: &Deployment, name: &str, count: u64) {
    with_timeout(async {
        while deployment
            .rest("GET", "subscriptions/jobs", |request| request)
            .await
            .json()[name]
            != count
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

/// Sends a request and returns its outcome. Skips the acks of an earlier socket's requests.
async fn outcome_after_resume(worker: &mut Client, request: Value) -> String {
    worker.send(request.clone()).await;
    loop {
        let ack = worker.response().await;
        if ack["ackId"] == request["ackId"] {
            return outcome(&ack).to_owned();
        }
    }
}

async fn work_through_cuts_and_crashes(deployment: &mut Deployment) {
    let count = scaled_count(9, 200);
    create(deployment, json!({"outstandingMax": 2})).await;
    let results = deployment.absent_member("out").await;
    let mut producer = deployment.open(&Token::user("producer")).await;
    for number in 0..count {
        producer
            .expect(publish("in", number, &number.to_string()), "ok")
            .await;
    }

    let mut worker = deployment.open(&worker_token()).await;
    worker.expect(subscribe(0, 2), "ok").await;
    for number in 0..count {
        let message = worker.message().await;
        assert_eq!(message["data"], number.to_string());
        let delivery = &message["delivery"];
        assert_eq!(message["group"], "in");
        assert_eq!(delivery["subscription"], "jobs");
        assert_eq!(
            (
                delivery["attempt"].as_u64(),
                delivery["waitSeconds"].as_u64()
            ),
            (Some(1), Some(3600))
        );

        // The worker loses its socket before its transaction, while that is in flight, or after its ack.
        let transaction = commit(1_000 + number, &message, "out");
        let expected: &[&str] = match number % 3 {
            0 => &["ok"],
            1 => {
                worker.send(transaction.clone()).await;
                &["ok", "Duplicate"]
            }
            _ => {
                assert_eq!(
                    outcome_after_resume(&mut worker, transaction.clone()).await,
                    "ok"
                );
                &["Duplicate"]
            }
        };
        let identity = worker.cut();
        if number % 50 == 4 {
            deployment.site.crash().await;
        }
        let processed = message["sequenceId"].to_string();
        worker = deployment
            .resume_with(&identity, &[("oncewire_sequence", &processed)])
            .await
            .unwrap();
        let retried = outcome_after_resume(&mut worker, transaction).await;
        assert!(
            expected.contains(&retried.as_str()),
            "task {number}: {retried}"
        );
        assert_eq!(
            outcome_after_resume(&mut worker, subscribe(1 + number, 2)).await,
            "ok"
        );
    }
    wait_for(deployment, "completed", count).await;
    let mut results = deployment
        .resume_with(&results, &[("oncewire_sequence", "0")])
        .await
        .unwrap();
    assert_eq!(
        results.texts().await,
        Vec::from_iter((0..count).map(|number| number.to_string()))
    );
}

on_every_store!(
    each_task_has_one_output_across_cuts_and_crashes,
    work_through_cuts_and_crashes
);

async fn leave_and_get_overtaken(deployment: &mut Deployment) {
    create(deployment, json!({"backoffSeconds": [3600]})).await;
    let mut results = deployment.open(&Token::user("results").group("out")).await;
    let mut first = deployment.open(&worker_token()).await;
    first.expect(subscribe(1, 5), "ok").await;
    wait_for(deployment, "workers", 1).await;
    let first = first.cut();
    wait_for(deployment, "workers", 0).await;

    let mut first = deployment.resume(&first).await;
    first.expect(subscribe(1, 5), "Duplicate").await;
    first.expect(publish("in", 2, "task"), "ok").await;
    wait_for(deployment, "waiting", 1).await;
    first.expect(subscribe(3, 5), "ok").await;
    let stale = first.message().await;
    first
        .expect(
            json!({"type": "unsubscribe", "subscription": "jobs", "ackId": 4}),
            "ok",
        )
        .await;
    first.expect(settle(5, &stale, "renew"), "ok").await;

    // Another session may settle the lease, and gets the next attempt.
    let mut second = deployment.open(&worker_token()).await;
    second
        .expect(with(settle(1, &stale, "abandon"), "delaySeconds", 0), "ok")
        .await;
    second.expect(subscribe(2, 1), "ok").await;
    let current = second.message().await;
    assert_eq!(
        (
            current["data"].as_str(),
            current["delivery"]["attempt"].as_u64()
        ),
        (Some("task"), Some(2))
    );

    let good = commit(6, &current, "out");
    let both = json!([good["settle"][0], commit(6, &stale, "out")["settle"][0]]);
    let twice = json!([good["settle"][0], good["settle"][0]]);
    let mut stranger = deployment
        .open(&Token::user("stranger").role("oncewire.subscribe.other"))
        .await;
    for request in [
        subscribe(1, 1),
        settle(1, &current, "complete"),
        good.clone(),
    ] {
        stranger.expect(request, "Forbidden").await;
    }
    stranger
        .expect(with(subscribe(1, 1), "subscription", "other"), "NotFound")
        .await;
    let mut unreliable = deployment
        .open_as(deployment.encoding.unreliable(), &worker_token())
        .await;
    unreliable.expect(subscribe(1, 1), "BadRequest").await;
    for (request, error) in [
        (commit(6, &stale, "out"), "Stale"),
        (with(good.clone(), "settle", both), "Stale"),
        (with(good.clone(), "settle", twice), "BadRequest"),
        (
            with(settle(6, &current, "complete"), "delivery", "not an id"),
            "BadRequest",
        ),
        (
            with(settle(6, &current, "abandon"), "delaySeconds", 43_201),
            "BadRequest",
        ),
        (with(subscribe(6, 1), "subscription", ""), "BadRequest"),
        (subscribe(6, 0), "BadRequest"),
        (with(subscribe(6, 1), "worker", ""), "BadRequest"),
        (
            with(subscribe(6, 1), "worker", "w".repeat(129)),
            "BadRequest",
        ),
        (
            with(settle(6, &current, "abandon"), "reason", "r".repeat(1025)),
            "BadRequest",
        ),
    ] {
        first.expect(request, error).await;
    }
    assert!(results.texts().await.is_empty());

    first.expect(good, "ok").await;
    second
        .expect(settle(3, &current, "deadLetter"), "Stale")
        .await;
    assert_eq!(results.texts().await, ["task"]);
    assert!(first.texts().await.is_empty());
}

on_every_store!(
    a_worker_ends_with_its_socket_and_a_refused_request_changes_nothing,
    leave_and_get_overtaken
);

/// Returns the only message of `jobs` that is in `state`.
async fn only_message(deployment: &Deployment, state: &str) -> Value {
    let path = format!("subscriptions/jobs/messages?state={state}");
    let response = deployment.rest("GET", &path, |request| request).await;
    let page = response.json();
    assert_eq!(page["value"].as_array().unwrap().len(), 1, "{page}");
    page["value"][0].clone()
}

async fn give_a_name_and_reasons(deployment: &mut Deployment) {
    create(deployment, json!({"backoffSeconds": [0]})).await;
    let name = "w".repeat(128);
    let mut worker = deployment.open(&worker_token()).await;
    worker
        .expect(with(subscribe(1, 1), "worker", name.as_str()), "ok")
        .await;
    worker.expect(publish("in", 2, "task"), "ok").await;
    let first = worker.message().await;
    assert_eq!(only_message(deployment, "leased").await["worker"], name);

    let abandon = |reason: &str| with(settle(3, &first, "abandon"), "reason", reason);
    worker.expect(abandon("timeout"), "ok").await;
    worker.expect(abandon("timeout"), "Duplicate").await;
    worker.expect(abandon("other"), "PayloadMismatch").await;

    let second = worker.message().await;
    let reason = "r".repeat(1024);
    let entry = json!({
        "subscription": "jobs", "delivery": second["delivery"]["id"], "outcome": "deadLetter", "reason": reason,
    });
    let transaction = json!({"type": "transaction", "ackId": 4, "settle": [entry]});
    worker.expect(transaction, "ok").await;
    assert_eq!(only_message(deployment, "dead").await["reason"], reason);
}

on_every_store!(
    operators_see_the_name_of_a_worker_and_its_last_reason,
    give_a_name_and_reasons
);

/// Asserts that the next frame ends the worker with the error `name`.
async fn expect_unsubscribed(worker: &mut Client, name: &str) {
    let notice = worker.read().await;
    assert_eq!(notice["type"], "system", "{notice}");
    assert_eq!(notice["event"], "unsubscribed", "{notice}");
    assert_eq!(notice["subscription"], "jobs", "{notice}");
    assert_eq!(notice["error"]["name"], name, "{notice}");
}

/// Starts a new epoch of the producer `p`, and opens a worker's session that has it.
async fn open_new_instance(deployment: &Deployment) -> Client {
    let response = deployment
        .rest("POST", "producers/p/:fence", |request| request)
        .await;
    let body = response.json();
    let role = format!("oncewire.producer.{}", body["producer"].as_str().unwrap());
    deployment.open(&worker_token().role(&role)).await
}

async fn stay_connected_after_a_fence(deployment: &mut Deployment) {
    create(deployment, json!({})).await;
    let mut old = open_new_instance(deployment).await;
    old.expect(subscribe(1, 5), "ok").await;

    let mut new = open_new_instance(deployment).await;
    new.expect(publish("in", 1, "task"), "ok").await;
    expect_unsubscribed(&mut old, "Stale").await;
    old.expect(subscribe(2, 5), "Stale").await;

    new.expect(subscribe(2, 5), "ok").await;
    let message = new.message().await;
    assert_eq!(message["delivery"]["attempt"], 1);
    new.expect(settle(3, &message, "complete"), "ok").await;
    assert!(old.texts().await.is_empty());
}

on_every_store!(
    a_fenced_worker_that_stays_connected_gets_no_jobs_and_is_told,
    stay_connected_after_a_fence
);

async fn delete_and_create_again(deployment: &mut Deployment) {
    create(deployment, json!({})).await;
    let mut worker = deployment.open(&worker_token()).await;
    worker.expect(subscribe(1, 5), "ok").await;

    deployment
        .rest(
            "POST",
            "subscriptions/jobs/:deleteSubscription",
            |request| request,
        )
        .await;
    create(deployment, json!({})).await;
    expect_unsubscribed(&mut worker, "NotFound").await;
    worker.expect(publish("in", 2, "task"), "ok").await;
    wait_for(deployment, "waiting", 1).await;
    assert!(worker.texts().await.is_empty());

    worker.expect(subscribe(3, 5), "ok").await;
    assert_eq!(worker.message().await["data"], "task");
}

on_every_store!(
    a_worker_is_told_when_its_subscription_is_deleted_and_created_again,
    delete_and_create_again
);
