//! A worker gets no job whose lease may have run out.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join;
use oncewire_client::wire::GroupName;
use oncewire_client::{Builder, Client, Direction as FrameDirection, StreamOptions, Subscription};
use oncewire_proxy::{Direction, LinkSpeed, SlowLink};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::subscriptions::{create, only_message, status_once};
use super::support::{Hub, Setup, numbers, run, run_with};
use crate::support::{Gateway, HUB, PausableStore, Token, signed_at, with_timeout};

/// The frames that a client has sent and received.
type Frames = watch::Receiver<Vec<Value>>;

fn record_frames(builder: Builder) -> (Builder, Frames) {
    let (sender, frames) = watch::channel(Vec::new());
    let record = move |_: FrameDirection, frame: &[u8]| {
        sender.send_modify(|frames| frames.push(serde_json::from_slice(frame).unwrap()));
    };
    (builder.on_frame(record), frames)
}

/// Connects a client, and makes it a worker of `jobs` with a credit of one.
async fn start_worker(builder: Builder) -> (Subscription, Frames) {
    start_worker_with(builder, 1).await
}

async fn start_worker_with(builder: Builder, credit: u32) -> (Subscription, Frames) {
    let (builder, frames) = record_frames(builder);
    let client = with_timeout(builder.connect()).await.unwrap();
    let jobs = with_timeout(client.subscribe("jobs", credit))
        .await
        .unwrap();
    (jobs, frames)
}

fn count(frames: &[Value], key: &str, value: &str) -> usize {
    frames.iter().filter(|frame| frame[key] == value).count()
}

/// Starts a worker that keeps its socket through any stall.
async fn start_patient_worker(hub: &Hub) -> (Subscription, Frames) {
    start_worker(hub.builder().response_timeout(Duration::from_secs(600))).await
}

/// Lets another worker complete the only job, once its lease has run out.
async fn complete_elsewhere(hub: &Hub) {
    let other = hub.bystander(&[]).await;
    let mut jobs = with_timeout(other.subscribe("jobs", 1)).await.unwrap();
    loop {
        let job = with_timeout(jobs.next()).await.unwrap();
        if with_timeout(job.complete()).await.is_ok() {
            break;
        }
    }
    with_timeout(other.close()).await.unwrap();
}

/// Ends the stall, and checks that the worker's first job is a later one.
async fn expect_only_a_later_job(hub: &Hub, jobs: &mut Subscription) {
    hub.publish("in", ["paid"]).await;
    for direction in Direction::BOTH {
        hub.resume(direction);
    }
    let job = with_timeout(jobs.next()).await.unwrap();
    assert_eq!(job.message().text(), Some("paid"));
}

#[test]
fn a_job_that_another_worker_completed_during_a_stall_is_not_handed_over() {
    run(Setup::Json, async |hub| {
        create(hub, json!({"ackWaitSeconds": 1, "ordered": true})).await;
        let (mut jobs, _) = start_patient_worker(hub).await;
        hub.stall(Direction::ServerToClient);
        hub.publish("in", ["placed"]).await;
        status_once(hub, |status| status["leased"] != 0).await;
        complete_elsewhere(hub).await;
        expect_only_a_later_job(hub, &mut jobs).await;
    });
}

#[test]
fn a_job_whose_lease_ran_out_while_it_waited_in_the_client_is_not_handed_over() {
    run(Setup::Json, async |hub| {
        create(hub, json!({"ackWaitSeconds": 1})).await;
        let (mut jobs, mut frames) = start_patient_worker(hub).await;
        hub.publish("in", ["placed"]).await;
        let arrival = frames.wait_for(|frames| count(frames, "data", "placed") > 0);
        with_timeout(arrival).await.unwrap();
        for direction in Direction::BOTH {
            hub.stall(direction);
        }
        complete_elsewhere(hub).await;
        assert!(jobs.next().now_or_never().is_none());
        expect_only_a_later_job(hub, &mut jobs).await;
    });
}

/// Creates the subscription `jobs` on the group `in`, with leases of `seconds`.
async fn create_at(gateway: &Gateway, seconds: u32) {
    let target = "/api/hubs/chat/subscriptions/jobs?api-version=2024-12-01";
    let settings = json!({
        "groups": ["in"],
        "ackWaitSeconds": seconds,
        "deliveriesMax": 100,
        "backoffSeconds": [0],
    });
    let request = signed_at(gateway.address(), "PUT", target)
        .header("content-type", "application/json")
        .body(settings.to_string());
    assert!(request.send_until_served().await.status < 300);
}

#[tokio::test]
async fn a_worker_completes_jobs_that_together_take_longer_to_arrive_than_a_lease() {
    const JOBS: u32 = 8;
    let gateway = Gateway::start().await;
    create_at(&gateway, 2).await;
    let token = Token::user("ann").role("oncewire.subscribe");
    let connect = async |address| {
        let builder = Client::builder(token.client_url(address, HUB));
        with_timeout(builder.connect()).await.unwrap()
    };
    let publisher = connect(gateway.address()).await;
    for _ in 0..JOBS {
        let publish = publisher.publish("in", "x".repeat(10_000));
        with_timeout(publish).await.unwrap();
    }
    let link = SlowLink::start(gateway.address()).await.unwrap();
    link.set_speed(LinkSpeed {
        delay: Duration::ZERO,
        bytes_per_second: Some(20_000),
    });
    let client = connect(link.address()).await;
    let mut jobs = with_timeout(client.subscribe("jobs", JOBS)).await.unwrap();

    let mut completed = 0;
    while completed < JOBS {
        let job = with_timeout(jobs.next()).await.unwrap();
        with_timeout(client.publish("out", "result")).await.unwrap();
        completed += u32::from(with_timeout(job.complete()).await.is_ok());
    }
}

#[test]
fn a_worker_takes_no_jobs_while_a_renewal_is_late_and_then_regains_its_credit() {
    const CREDIT: u32 = 3;
    run(Setup::Json, async |hub| {
        create(hub, json!({"ackWaitSeconds": 2})).await;
        let builder = hub.builder().response_timeout(Duration::from_secs(600));
        let client = with_timeout(builder.connect()).await.unwrap();
        let mut jobs = with_timeout(client.subscribe("jobs", CREDIT))
            .await
            .unwrap();
        hub.publish("in", ["first"]).await;
        let mut held = vec![with_timeout(jobs.next()).await.unwrap()];
        hub.stall(Direction::ServerToClient);
        hub.publish("in", numbers(0..CREDIT.into())).await;
        status_once(hub, |status| status["workers"] == 0).await;

        // The application settles nothing until it has a whole batch.
        hub.resume(Direction::ServerToClient);
        while held.len() < CREDIT as usize {
            held.push(with_timeout(jobs.next()).await.unwrap());
            held.retain(|job| !job.is_cancelled());
        }
    });
}

#[test]
fn renewals_go_on_while_their_acks_wait() {
    run(Setup::Json, async |hub| {
        create(hub, json!({"ackWaitSeconds": 2})).await;
        let (mut jobs, mut frames) = start_patient_worker(hub).await;
        hub.publish("in", ["job"]).await;
        let _job = with_timeout(jobs.next()).await.unwrap();
        hub.stall(Direction::ServerToClient);
        // One more ack may be on its way already.
        let renewals = count(&frames.borrow(), "outcome", "renew") + 3;
        let sent = frames.wait_for(|frames| count(frames, "outcome", "renew") >= renewals);
        with_timeout(sent).await.unwrap();
        hub.resume(Direction::ServerToClient);
    });
}

#[tokio::test]
async fn a_job_from_a_lagging_gateway_is_renewed_first_although_pings_were_answered() {
    let store = PausableStore::default();
    let gateway = Gateway::with_store(Arc::new(store.clone()), |_| {}).await;
    create_at(&gateway, 1).await;
    let token = Token::user("ann").role("oncewire.subscribe");
    let builder = || Client::builder(token.client_url(gateway.address(), HUB));
    let publisher = with_timeout(builder().connect()).await.unwrap();
    let pinging = builder().response_timeout(Duration::from_millis(300));
    let (mut jobs, mut frames) = start_worker(pinging).await;
    with_timeout(publisher.publish("in", "job")).await.unwrap();

    // The next lease is granted in a second, and its record then waits for the store.
    loop {
        let job = with_timeout(jobs.next()).await.unwrap();
        if with_timeout(job.release(None)).await.is_ok() {
            break;
        }
    }
    store.pause();
    let pongs = count(&frames.borrow(), "type", "pong");
    let answers = frames.wait_for(|frames| count(frames, "type", "pong") >= pongs + 3);
    with_timeout(answers).await.unwrap();
    store.resume();

    let job = with_timeout(jobs.next()).await.unwrap();
    let frames = frames.borrow();
    let delivery = job.lease().delivery;
    let renewal = frames
        .iter()
        .find(|frame| frame["outcome"] == "renew" && frame["delivery"] == delivery);
    let ack_id = &renewal.expect("the lease was not renewed")["ackId"];
    assert!(
        frames
            .iter()
            .any(|frame| frame["ackId"] == *ack_id && frame["success"] == true)
    );
}

#[test]
fn a_busy_worker_does_not_renew_its_jobs_first() {
    const JOBS: u64 = 30;
    run(Setup::Json, async |hub| {
        create(hub, json!({"ackWaitSeconds": 4})).await;
        let (mut jobs, frames) = start_patient_worker(hub).await;
        // The `subscribe` becomes too old to count from.
        tokio::time::sleep(Duration::from_secs(2)).await;
        hub.publish("in", numbers(0..JOBS)).await;
        let mut completed = 0;
        while completed < JOBS {
            let job = with_timeout(jobs.next()).await.unwrap();
            completed += u64::from(with_timeout(job.complete()).await.is_ok());
        }
        let renewals = count(&frames.borrow(), "outcome", "renew") as u64;
        assert!(renewals < JOBS / 2, "{renewals}");
    });
}

#[test]
fn a_job_whose_stream_is_aborted_leaves_a_dead_letter_with_the_reason() {
    run(Setup::Json, async |hub| {
        create(hub, json!({"deliveriesMax": 1})).await;
        let client = hub.bystander(&[]).await;
        let mut jobs = with_timeout(client.subscribe("jobs", 1)).await.unwrap();
        hub.publish("in", ["question"]).await;
        let job = with_timeout(jobs.next()).await.unwrap();
        let options = StreamOptions {
            lease: Some(job.lease()),
            ..StreamOptions::new(GroupName::new("answers").unwrap())
        };
        let stream = with_timeout(client.open_stream_with(options))
            .await
            .unwrap();
        with_timeout(stream.abort("the model is down"))
            .await
            .unwrap();
        status_once(hub, |status| status["dead"] == 1).await;
        assert_eq!(
            only_message(hub, "dead").await["reason"],
            "the model is down"
        );
    });
}

/// A rate of 5 a second with leases of 30 s, at twice the speed. The completions wait for longer than a lease. A stall of
/// the machine could outlast a shorter lease.
#[test]
fn jobs_keep_their_leases_while_a_rate_limit_delays_their_completions() {
    const CREDIT: u32 = 250;
    const JOBS: u64 = 400;
    run_with(Setup::Json, "messages_per_second = 10", async |hub| {
        create(hub, json!({"ackWaitSeconds": 15, "outstandingMax": CREDIT})).await;
        let job = json!({"group": "in", "dataType": "text", "data": "job"});
        let batch = json!({"messages": vec![job; 100]}).to_string();
        for _ in 0..JOBS / 100 {
            hub.rest("POST", ":transaction", &batch).await;
        }
        let (mut jobs, _) = start_worker_with(hub.builder(), CREDIT).await;
        let mut completions = Vec::new();
        for _ in 0..JOBS {
            let job = with_timeout(jobs.next()).await.unwrap();
            completions.push(tokio::spawn(job.complete()));
        }
        for completion in completions {
            with_timeout(completion).await.unwrap().unwrap();
        }
    });
}

#[test]
fn a_lease_is_renewed_while_backpressure_refuses_its_transaction() {
    run(Setup::Json, async |hub| {
        create(hub, json!({"ackWaitSeconds": 3})).await;
        let full = json!({"groups": ["out"], "backlogMax": 1}).to_string();
        hub.rest("PUT", "subscriptions/full", &full).await;
        hub.publish("out", ["filler"]).await;
        let (builder, mut frames) = record_frames(hub.builder());
        let client = with_timeout(builder.connect()).await.unwrap();
        let mut jobs = with_timeout(client.subscribe("jobs", 1)).await.unwrap();
        hub.publish("in", ["job"]).await;
        let job = with_timeout(jobs.next()).await.unwrap();

        let renewals = count(&frames.borrow(), "outcome", "renew") + 2;
        let make_room = async {
            let sent = frames.wait_for(|frames| count(frames, "outcome", "renew") >= renewals);
            sent.await.unwrap();
            hub.rest("PATCH", "subscriptions/full", r#"{"backlogMax": 2}"#)
                .await;
        };
        let transaction = client.transaction().publish("out", "result").complete(&job);
        let (outcome, ()) = with_timeout(join(transaction.commit(), make_room)).await;
        outcome.unwrap();
    });
}
