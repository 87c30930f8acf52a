//! Workers of durable subscriptions.

use std::sync::Arc;
use std::time::Duration;

use oncewire_client::{Direction as FrameDirection, Error, ErrorName, Event};
use oncewire_proxy::{Action, Direction};
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::support::{Events, Hub, numbers, texts_until_end};
use crate::support::{Token, scaled_count, with_timeout};

scenarios!(
    jobs_are_completed_abandoned_and_dead_lettered,
    a_worker_that_stops_releases_the_jobs_that_it_has_not_taken,
    a_lease_is_renewed_and_its_loss_cancels_the_job,
    a_job_whose_lease_ran_out_in_the_outbox_is_not_handed_over,
    a_worker_subscribes_again_after_a_resume_and_in_a_new_session,
    a_worker_is_told_that_its_subscription_was_deleted,
    a_fenced_worker_is_told,
    a_worker_that_never_reads_messages_lives,
    slow_consumer,
    a_restarted_worker_hands_its_jobs_back,
    a_job_that_kills_a_worker_with_a_store_takes_no_other_with_it,
    killed_workers_publish_one_output_for_each_job,
);

/// Creates the subscription `jobs` on the group `in`. By default, no lease runs out.
pub async fn create(hub: &Hub, settings: Value) {
    let mut all = json!({"groups": ["in"], "ackWaitSeconds": 600, "deliveriesMax": 100, "outstandingMax": 10});
    all["backoffSeconds"] = json!([0]);
    all.as_object_mut()
        .unwrap()
        .extend(settings.as_object().unwrap().clone());
    hub.rest("PUT", "subscriptions/jobs", &all.to_string())
        .await;
}

/// Waits until the subscription `jobs` meets a condition, and returns it.
pub async fn status_once(hub: &Hub, condition: impl Fn(&Value) -> bool) -> Value {
    with_timeout(async {
        loop {
            let status = hub.rest("GET", "subscriptions/jobs", "").await;
            if condition(&status) {
                return status;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await
}

/// Returns the only message of `jobs` that is in `state`.
pub async fn only_message(hub: &Hub, state: &str) -> Value {
    let path = format!("subscriptions/jobs/messages?state={state}");
    let page = hub.rest("GET", &path, "").await;
    assert_eq!(page["value"].as_array().unwrap().len(), 1, "{page}");
    page["value"][0].clone()
}

async fn jobs_are_completed_abandoned_and_dead_lettered(hub: &mut Hub) {
    create(hub, json!({"outstandingMax": 1})).await;
    let without_role = with_timeout(hub.builder_for(&Token::user("bob")).connect())
        .await
        .unwrap();
    assert_eq!(
        with_timeout(without_role.subscribe("jobs", 1))
            .await
            .unwrap_err()
            .name(),
        Some(ErrorName::Forbidden)
    );
    let client = hub.bystander(&[]).await;
    let error = with_timeout(client.subscribe("other", 1))
        .await
        .unwrap_err();
    assert_eq!(error.name(), Some(ErrorName::NotFound));
    assert!(
        error.to_string().contains("Subscription `other`"),
        "{error}"
    );
    let mut jobs = with_timeout(client.subscribe_as("jobs", 1, "host-7"))
        .await
        .unwrap();
    assert!(matches!(
        client.subscribe("jobs", 1).await,
        Err(Error::Invalid(_))
    ));
    hub.publish("in", ["good", "bad"]).await;

    let job = with_timeout(jobs.next()).await.unwrap();
    let key = job.key().to_owned();
    let (epoch, _) = key.split_once('.').unwrap();
    let position = format!("{epoch}.{}.0", job.message().revision().unwrap());
    assert_eq!(job.position(), Some(&*position));
    assert_eq!((job.message().text(), job.attempt()), (Some("good"), 1));
    with_timeout(job.abandon(Some(Duration::ZERO)))
        .await
        .unwrap();
    let job = with_timeout(jobs.next()).await.unwrap();
    with_timeout(job.release(Some(Duration::ZERO)))
        .await
        .unwrap();
    let job = with_timeout(jobs.next()).await.unwrap();
    let release = client.transaction().release(&job, Some(Duration::ZERO));
    with_timeout(release.commit()).await.unwrap();
    drop(with_timeout(jobs.next()).await.unwrap());
    let job = with_timeout(jobs.next()).await.unwrap();
    assert_eq!((job.key(), job.attempt()), (&*key, 3));
    assert_eq!(job.position(), Some(&*position));
    with_timeout(client.transaction().complete(&job).commit())
        .await
        .unwrap();
    assert!(!job.is_cancelled());
    assert_eq!(
        with_timeout(job.complete()).await.unwrap_err().name(),
        Some(ErrorName::Stale)
    );

    let job = with_timeout(jobs.next()).await.unwrap();
    assert_ne!(job.key(), key);
    assert_eq!(only_message(hub, "leased").await["worker"], "host-7");
    // The limit of 1,024 bytes falls inside a character.
    with_timeout(job.with_reason("€".repeat(400)).dead_letter())
        .await
        .unwrap();
    let dead = only_message(hub, "dead").await;
    assert_eq!(dead["data"], "bad");
    assert_eq!(dead["reason"], "€".repeat(341));

    drop(jobs);
    with_timeout(client.publish("in", "for the next worker"))
        .await
        .unwrap();
    let other = hub.bystander(&[]).await;
    let job = with_timeout(
        with_timeout(other.subscribe("jobs", 1))
            .await
            .unwrap()
            .next(),
    )
    .await
    .unwrap();
    assert_eq!(
        (job.message().text(), job.attempt()),
        (Some("for the next worker"), 1)
    );
}

async fn a_worker_that_stops_releases_the_jobs_that_it_has_not_taken(hub: &mut Hub) {
    create(hub, json!({"deliveriesMax": 1})).await;
    let client = hub.bystander(&["in"]).await;
    let jobs = with_timeout(client.subscribe("jobs", 1)).await.unwrap();
    hub.publish("in", ["unseen"]).await;
    status_once(hub, |status| status["leased"] != 0).await;
    // The job has arrived once a later message has.
    hub.publish("in", ["end"]).await;
    texts_until_end(&client).await;
    drop(jobs);
    status_once(hub, |status| status["released"] != 0).await;
    assert_eq!(hub.rest("GET", "subscriptions/jobs", "").await["dead"], 0);
}

/// On an overloaded machine a renewal can be too late. So this counts renewals, and takes the job again if so.
async fn a_lease_is_renewed_and_its_loss_cancels_the_job(hub: &mut Hub) {
    create(hub, json!({"ackWaitSeconds": 1})).await;
    let renewals = Arc::new(Semaphore::new(0));
    let counter = Arc::clone(&renewals);
    let count_renewals = move |direction, frame: &[u8]| {
        let text = String::from_utf8_lossy(frame);
        counter.add_permits(usize::from(
            direction == FrameDirection::Sent && text.contains("renew"),
        ));
    };
    let builder = hub
        .builder()
        .protocol(oncewire_client::Protocol::Json)
        .on_frame(count_renewals);
    let client = with_timeout(builder.connect()).await.unwrap();
    let mut jobs = with_timeout(client.subscribe("jobs", 1)).await.unwrap();
    hub.publish("in", ["long"]).await;
    let job = loop {
        let job = with_timeout(jobs.next()).await.unwrap();
        tokio::select! {
            _ = with_timeout(renewals.acquire_many(5)) => break job,
            () = job.cancelled() => {}
        }
    };

    hub.set_refusing(true);
    hub.inject(Action::CutRst);
    let other = hub.bystander(&[]).await;
    let mut other_jobs = with_timeout(other.subscribe("jobs", 1)).await.unwrap();
    let successor = with_timeout(other_jobs.next()).await.unwrap();
    assert!(successor.attempt() > job.attempt());
    hub.cut().await;
    with_timeout(job.cancelled()).await;
    let late = with_timeout(
        client
            .transaction()
            .publish("out", "late")
            .complete(&job)
            .commit(),
    )
    .await;
    assert_eq!(late.unwrap_err().name(), Some(ErrorName::Stale));
}

async fn a_job_whose_lease_ran_out_in_the_outbox_is_not_handed_over(hub: &mut Hub) {
    create(hub, json!({"ackWaitSeconds": 1})).await;
    let client = with_timeout(
        hub.builder()
            .response_timeout(Duration::from_secs(600))
            .connect(),
    )
    .await
    .unwrap();
    let mut jobs = with_timeout(client.subscribe("jobs", 1)).await.unwrap();
    hub.stall(Direction::ServerToClient);
    hub.publish("in", ["stale"]).await;
    with_timeout(async {
        while hub.rest("GET", "subscriptions/jobs", "").await["redelivered"] == 0 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    hub.cut().await;
    assert!(with_timeout(jobs.next()).await.unwrap().attempt() > 1);
}

async fn a_worker_subscribes_again_after_a_resume_and_in_a_new_session(hub: &mut Hub) {
    create(hub, json!({})).await;
    let (client, mut events) = Events::connect(hub.builder()).await;
    let connection_id = events.connection_id().await;
    // The first `subscribe` is executed and its ack is lost, so its retry is a duplicate.
    hub.stall(Direction::ServerToClient);
    let lose_the_ack = async {
        while hub.rest("GET", "subscriptions/jobs", "").await["workers"] == 0 {}
        hub.cut().await;
    };
    let mut jobs = with_timeout(async { tokio::join!(client.subscribe("jobs", 2), lose_the_ack) })
        .await
        .0
        .unwrap();
    hub.publish("in", ["0"]).await;
    let first = with_timeout(jobs.next()).await.unwrap();

    hub.site.crash_one(1).await;
    hub.publish("in", ["1"]).await;
    with_timeout(with_timeout(jobs.next()).await.unwrap().complete())
        .await
        .unwrap();

    hub.end_session(&connection_id).await;
    events.connection_id().await;
    with_timeout(first.complete())
        .await
        .expect("a lease outlives its session");
    hub.publish("in", ["2"]).await;
    let last = with_timeout(jobs.next()).await.unwrap();
    assert_eq!(last.message().text(), Some("2"));

    // A worker without a socket learns of a deletion when it subscribes again.
    hub.set_refusing(true);
    hub.inject(Action::CutRst);
    events
        .wait_for(|event| matches!(event, Event::Disconnected { .. }))
        .await;
    hub.rest("POST", "subscriptions/jobs/:deleteSubscription", "")
        .await;
    hub.cut().await;
    assert_eq!(
        with_timeout(jobs.next()).await.unwrap_err().name(),
        Some(ErrorName::NotFound)
    );
    assert!(last.is_cancelled());
}

async fn a_worker_is_told_that_its_subscription_was_deleted(hub: &mut Hub) {
    create(hub, json!({})).await;
    let client = with_timeout(hub.builder().connect()).await.unwrap();
    let mut jobs = with_timeout(client.subscribe("jobs", 1)).await.unwrap();
    hub.publish("in", ["old"]).await;
    let old = with_timeout(jobs.next()).await.unwrap();

    hub.rest("POST", "subscriptions/jobs/:deleteSubscription", "")
        .await;
    create(hub, json!({})).await;
    hub.publish("in", ["new"]).await;
    for _ in 0..2 {
        let error = with_timeout(jobs.next()).await.unwrap_err();
        assert_eq!(error.name(), Some(ErrorName::NotFound));
    }
    assert!(old.is_cancelled());

    let mut new_jobs = with_timeout(client.subscribe("jobs", 1)).await.unwrap();
    drop(jobs);
    let job = with_timeout(new_jobs.next()).await.unwrap();
    assert_eq!((job.message().text(), job.attempt()), (Some("new"), 1));
    with_timeout(job.complete()).await.unwrap();
}

async fn a_fenced_worker_is_told(hub: &mut Hub) {
    create(hub, json!({})).await;
    let fenced = hub.rest("POST", "producers/p/:fence", "").await;
    let role = format!("oncewire.producer.{}", fenced["producer"].as_str().unwrap());
    let token = Token::user("old").role("oncewire.subscribe").role(&role);
    let client = with_timeout(hub.builder_for(&token).connect())
        .await
        .unwrap();
    let mut jobs = with_timeout(client.subscribe("jobs", 2)).await.unwrap();
    hub.publish("in", ["held"]).await;
    let held = with_timeout(jobs.next()).await.unwrap();

    hub.rest("POST", "producers/p/:fence", "").await;
    let error = with_timeout(jobs.next()).await.unwrap_err();
    assert_eq!(error.name(), Some(ErrorName::Stale));
    assert!(held.is_cancelled());
    let error = with_timeout(client.subscribe("jobs", 1)).await.unwrap_err();
    assert_eq!(error.name(), Some(ErrorName::Stale));
}

/// The producer and the worker share a session, whose settlements must pass the publish that waits.
async fn slow_consumer(hub: &mut Hub) {
    create(hub, json!({"backlogMax": 3, "outstandingMax": 1})).await;
    let (client, mut events) = Events::connect(hub.builder().max_outstanding(5)).await;
    let mut jobs = with_timeout(client.subscribe("jobs", 1)).await.unwrap();
    // Three fill the backlog, and five more are outstanding.
    for text in numbers(0..8) {
        with_timeout(client.enqueue("in", text)).await.unwrap();
    }
    events
        .wait_for(|event| matches!(event, Event::Retrying(error) if error.name == ErrorName::TooManyRequests))
        .await;
    assert!(matches!(
        client.try_publish("in", "never"),
        Err(Error::OutstandingLimit)
    ));
    for text in numbers(0..8) {
        let job = with_timeout(jobs.next()).await.unwrap();
        assert_eq!(job.message().text(), Some(&*text));
        with_timeout(job.complete()).await.unwrap();
    }
    with_timeout(client.flush()).await.unwrap();
}

/// The job uses up an attempt, so that one which crashes its worker is dead-lettered in the end.
async fn a_worker_that_never_reads_messages_lives(hub: &mut Hub) {
    create(hub, json!({})).await;
    // There is room for three messages.
    let builder = hub.builder().backlog_bytes_max(3 * 1024);
    let worker = with_timeout(builder.connect()).await.unwrap();
    with_timeout(worker.join("news")).await.unwrap();
    let mut jobs = with_timeout(worker.subscribe("jobs", 1)).await.unwrap();
    hub.publish("news", numbers(0..5)).await;
    hub.publish("in", ["job"]).await;
    let job = with_timeout(jobs.next()).await.unwrap();
    with_timeout(job.complete()).await.unwrap();
    with_timeout(async {
        while hub.rest("GET", "audit", "").await["waiting"] != 0 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;

    let first = with_timeout(worker.next_message()).await;
    assert!(matches!(first, Err(Error::MessagesDropped)), "{first:?}");
    hub.publish("news", ["end"]).await;
    assert_eq!(texts_until_end(&worker).await, numbers(0..3));
}

async fn a_restarted_worker_hands_its_jobs_back(hub: &mut Hub) {
    create(hub, json!({})).await;
    hub.publish("in", ["fatal"]).await;
    for attempt in 1..=3 {
        let mut worker = hub.spawn("worker working");
        worker.wait_for(&format!("attempt {attempt}")).await;
        worker.kill().await;
    }
}

async fn a_job_that_kills_a_worker_with_a_store_takes_no_other_with_it(hub: &mut Hub) {
    loop {
        create(hub, json!({"deliveriesMax": 2, "ackWaitSeconds": 2})).await;
        hub.publish("in", ["fatal", "1", "2", "3"]).await;
        let mut worker = hub.spawn("fragile");
        worker.wait_for("fatal").await;
        worker.kill().await;
        // On a slow machine, the leases can run out before the kill.
        if status_once(hub, |status| status["workers"] == 0).await["redelivered"] == 0 {
            break;
        }
        hub.rest("POST", "subscriptions/jobs/:deleteSubscription", "")
            .await;
    }

    // Only the first leases are short, so that a slow machine costs no job its last attempt.
    let longer = json!({"ackWaitSeconds": 600}).to_string();
    hub.rest("PATCH", "subscriptions/jobs", &longer).await;
    loop {
        let mut worker = hub.spawn("fragile");
        let is_finished = |status: &Value| status["waiting"] == 0 && status["outstanding"] == 0;
        tokio::select! {
            () = worker.wait_for("fatal") => worker.kill().await,
            status = status_once(hub, is_finished) => {
                assert_eq!([&status["dead"], &status["completed"]], [1, 3]);
                return;
            }
        }
    }
}

async fn killed_workers_publish_one_output_for_each_job(hub: &mut Hub) {
    create(hub, json!({"ackWaitSeconds": 2, "outstandingMax": 100})).await;
    let rounds = scaled_count(5, 40);
    let observer = hub.bystander(&["out"]).await;
    for round in 0..rounds {
        hub.publish("in", numbers(round * 10..round * 10 + 10))
            .await;
        let mut worker = hub.spawn(if round == 0 {
            "worker working"
        } else {
            "worker"
        });
        worker.wait_for("working").await;
        tokio::time::sleep(Duration::from_micros(rand::random_range(0..20_000))).await;
        worker.kill().await;
    }
    let _worker = hub.spawn("worker");
    status_once(hub, |status| status["completed"] == rounds * 10).await;
    hub.publish("out", ["end"]).await;
    let mut outputs = texts_until_end(&observer).await;
    outputs.sort_by_key(|text| text.parse::<u64>().unwrap());
    assert_eq!(outputs, numbers(0..rounds * 10));
}
