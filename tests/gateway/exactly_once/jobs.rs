//! Streams under a lease: at most one stream of a job ends complete.

use serde_json::{Value, json};

use super::client::{Client, with};
use super::deployment::Deployment;
use super::rest_streams::{append, call, cancel, expect_messages, parts, response_after_acks};
use super::streams::{end, exchange, part, start};
use super::workers::{create, settle, subscribe, wait_for, worker_token};
use crate::support::*;

/// Creates the subscription with one job, and returns a member of the group that gets the answer.
async fn ask(deployment: &Deployment) -> Client {
    create(deployment, json!({"backoffSeconds": [0]})).await;
    let sent = call(deployment, "POST", "groups/in/:send", &json!("why?")).await;
    assert_eq!(sent.status, 202);
    deployment.open(&Token::user("member").group("g")).await
}

/// Waits for the job, and returns its delivery id.
async fn pull(deployment: &Deployment) -> Value {
    with_timeout(async {
        loop {
            let path = "subscriptions/jobs/:pull?waitSeconds=1";
            let response = deployment.rest("POST", path, |request| request).await;
            if let Some(id) = response.json().pointer("/value/0/delivery/id") {
                return id.clone();
            }
        }
    })
    .await
}

async fn set_lease_seconds(deployment: &Deployment, seconds: u32) {
    let body = json!({"ackWaitSeconds": seconds});
    let response = call(deployment, "PATCH", "subscriptions/jobs", &body).await;
    assert_eq!(response.status, 200);
}

fn under(delivery: &Value, object: Value) -> Value {
    let object = with(object, "subscription", "jobs");
    with(object, "delivery", delivery.clone())
}

fn start_under(delivery: &Value) -> Value {
    let stream = under(delivery, json!({"streamId": "s"}));
    with(start("s"), "stream", stream)
}

/// Opens the stream `s` on a new session, and stores its first part.
async fn write_first_part(deployment: &Deployment, delivery: &Value) -> Client {
    let mut writer = deployment.open(&worker_token()).await;
    exchange(&mut writer, start_under(delivery), &["streamAck s 1"]).await;
    exchange(&mut writer, part("s", 1), &["streamAck s 2"]).await;
    writer
}

on_every_store!(a_frozen_worker_gives_no_second_answer, freeze_workers);

async fn freeze_workers(deployment: &mut Deployment) {
    let mut member = ask(deployment).await;

    // On a slow machine, so short a lease can run out before the parts are stored.
    set_lease_seconds(deployment, 1).await;
    let first = loop {
        let delivery = pull(deployment).await;
        let body = under(&delivery, parts(1, &["a", "b"]));
        match append(deployment, "s", &body).await.as_str() {
            "200 3" => break delivery,
            "409 Error.Delivery.Stale Stale" => {}
            _ => expect_messages(&mut member, &["s 1 true Stale: "]).await,
        }
    };
    expect_messages(&mut member, &["s 1: a", "s 2: b", "s 3 true Stale: "]).await;

    set_lease_seconds(deployment, 3600).await;
    let second = pull(deployment).await;
    let mut writer = write_first_part(deployment, &second).await;
    exchange(&mut writer, part("s", 2), &["streamAck s 3"]).await;
    let release = json!({"delivery": second, "outcome": "release", "delaySeconds": 0});
    call(deployment, "POST", "subscriptions/jobs/:settle", &release).await;
    expect_messages(&mut member, &["s 1: 1", "s 2: 2", "s 3 true Stale: "]).await;

    let third = pull(deployment).await;
    let body = under(&third, parts(1, &["x"]));
    assert_eq!(append(deployment, "s", &body).await, "200 2");

    // Both wake up.
    let late = under(&first, with(parts(3, &["c"]), "end", true));
    assert_eq!(
        append(deployment, "s", &late).await,
        "409 Error.Delivery.Stale 3 Stale"
    );
    assert_eq!(
        append(deployment, "other", &under(&first, parts(1, &["a"]))).await,
        "409 Error.Delivery.Stale Stale"
    );
    writer.send(part("s", 3)).await;
    writer.send(end("s")).await;
    assert_eq!(
        response_after_acks(&mut writer).await,
        "streamClosed s Stale"
    );
    expect_messages(&mut member, &["s 1: x"]).await;

    deployment.site.crash().await;
    let last = under(&third, with(parts(2, &["y"]), "end", true));
    for _ in 0..2 {
        assert_eq!(append(deployment, "s", &last).await, "200 3");
    }
    let job = deployment.rest("GET", "subscriptions/jobs", |request| request);
    assert_eq!(job.await.json()["completed"], 1);
}

on_every_store!(an_attempt_that_fails_abandons_its_job, fail_attempts);

async fn fail_attempts(deployment: &mut Deployment) {
    let mut member = ask(deployment).await;
    let delivery = pull(deployment).await;
    let mut intruder = deployment.open(&Token::user("intruder")).await;
    let refusal = ["streamClosed s Forbidden"];
    exchange(&mut intruder, start_under(&delivery), &refusal).await;
    let aborted = with(parts(1, &["a"]), "error", json!({"message": "no"}));
    let aborted = under(&delivery, aborted);
    assert_eq!(append(deployment, "s", &aborted).await, "200 2");

    let delivery = pull(deployment).await;
    let identity = write_first_part(deployment, &delivery).await.cut();
    let path = format!("connections/{}", identity.connection_id);
    let closed = deployment.rest("DELETE", &path, |request| request).await;
    assert_eq!(closed.status, 204);

    let mut worker = deployment.open(&worker_token()).await;
    worker.expect(subscribe(1, 1), "ok").await;
    let job = worker.message().await;
    assert_eq!(job["delivery"]["attempt"], 3);
    let opening = start_under(&job["delivery"]["id"]);
    exchange(&mut worker, opening, &["streamAck s 1"]).await;
    exchange(&mut worker, part("s", 1), &["streamAck s 2"]).await;
    exchange(&mut worker, end("s"), &["streamClosed s"]).await;
    wait_for(deployment, "completed", 1).await;
    let expected = [
        "s 1: a",
        "s 2 true UserError: ",
        "s 1: 1",
        "s 2 true Stale: ",
        "s 1: 1",
        "s 2 true: ",
    ];
    expect_messages(&mut member, &expected).await;
}

on_every_store!(a_released_job_keeps_its_attempt, release_jobs);

async fn release_jobs(deployment: &mut Deployment) {
    let _member = ask(deployment).await;
    let first = json!({"delivery": pull(deployment).await, "outcome": "release"});
    let path = "subscriptions/jobs/:settle";
    for (delay_seconds, status) in [(43_201, 400), (0, 204), (0, 409)] {
        let body = with(first.clone(), "delaySeconds", delay_seconds);
        assert_eq!(call(deployment, "POST", path, &body).await.status, status);
    }
    deployment.site.crash().await;

    let mut worker = deployment.open(&worker_token()).await;
    worker.expect(subscribe(1, 1), "ok").await;
    let second = worker.message().await;
    let release = |ack_id| with(settle(ack_id, &second, "release"), "delaySeconds", 0);
    worker.expect(release(2), "ok").await;
    let third = worker.message().await;
    assert_eq!(third["delivery"]["attempt"], 1);
    worker.expect(release(3), "Stale").await;
    wait_for(deployment, "released", 2).await;
}

on_every_store!(a_cancelled_answer_completes_its_job, cancel_answer);

async fn cancel_answer(deployment: &mut Deployment) {
    let mut member = ask(deployment).await;
    let delivery = pull(deployment).await;
    let body = under(&delivery, parts(1, &["a"]));
    assert_eq!(append(deployment, "s", &body).await, "200 2");
    assert_eq!(cancel(deployment, "s", "stop").await, 204);
    expect_messages(&mut member, &["s 1: a", "s 2 true Cancelled: "]).await;
    wait_for(deployment, "completed", 1).await;
    assert_eq!(
        append(deployment, "s", &under(&delivery, parts(2, &["b"]))).await,
        "409 Error.Stream.Ended 2 Cancelled"
    );
}
