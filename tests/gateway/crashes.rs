//! The state that survives when the gateway is killed with SIGKILL and restarted on its data directory.

use std::time::Duration;

use serde_json::json;

use crate::support::*;

/// Connects a member of `g` and a publisher.
pub async fn pair(site: &Site) -> (Socket, Socket) {
    (
        site.reliable(&Token::user("s").group("g")).await,
        site.reliable(&Token::user("p")).await,
    )
}

/// Kills the gateway, and restarts it on the same data directory with other arguments.
async fn crash_and_restart_with(site: &mut Site, argument: &str) {
    site.kill().await;
    let data_dir = format!("--data-dir={}", site.data_dir().display());
    site.gateways[0].set_arguments(vec![data_dir, argument.to_owned()]);
    site.restart().await;
}

fn rest_request(site: &Site, method: &'static str, path: &str) -> HttpRequest {
    signed_at(site.address(), method, &format!("/api/hubs/{HUB}/{path}"))
        .header("content-type", "text/plain")
}

#[tokio::test]
async fn producer_crash_before_send() {
    let mut site = Site::start(Store::Disk, "").await;
    let (subscriber, mut publisher) = pair(&site).await;
    let to_subscriber = subscriber.identity();
    let to_publisher = publisher.identity();
    // Send only the start of a frame header.
    publisher.send_raw(&[0x81, 0xfe, 0x00]).await;
    site.crash().await;
    let mut publisher = site.resume(&to_publisher).await;
    publisher
        .request_ok(publish("g", 1, "kept by the producer"))
        .await;
    let mut subscriber = site.resume(&to_subscriber).await;
    subscriber
        .expect(message(1, "g", "p", "kept by the producer"))
        .await;
    subscriber.expect_quiet().await;
}

#[tokio::test]
async fn consumer_crash_before_processing() {
    let mut site = Site::start(Store::Disk, "").await;
    let (mut subscriber, mut publisher) = pair(&site).await;
    publisher.request_ok(publish("g", 1, "one")).await;
    publisher.request_ok(publish("g", 2, "two")).await;
    subscriber.expect(message(1, "g", "p", "one")).await;
    let identity = subscriber.identity();
    subscriber.cut();
    site.crash().await;
    let mut subscriber = site.resume(&identity).await;
    subscriber.expect(message(1, "g", "p", "one")).await;
    subscriber.expect(message(2, "g", "p", "two")).await;
    subscriber.expect_quiet().await;
}

#[tokio::test]
async fn network_drop_between_transmission_and_ack() {
    let mut site = Site::start(Store::Disk, "").await;
    let (mut subscriber, mut publisher) = pair(&site).await;
    publisher.send(publish("g", 7, "once")).await;
    subscriber.expect(message(1, "g", "p", "once")).await;
    let to_subscriber = subscriber.identity();
    let to_publisher = publisher.identity();
    // The ack is never read.
    publisher.cut();
    site.crash().await;
    let mut publisher = site.resume(&to_publisher).await;
    publisher
        .request_refused(publish("g", 7, "once"), "Duplicate")
        .await;
    publisher
        .request_refused(publish("g", 7, "something else"), "PayloadMismatch")
        .await;
    publisher.request_ok(publish("g", 8, "next")).await;
    let mut subscriber = site.resume(&to_subscriber).await;
    subscriber.expect(message(1, "g", "p", "once")).await;
    subscriber.expect(message(2, "g", "p", "next")).await;
    subscriber.expect_quiet().await;
}

#[tokio::test]
async fn slow_consumer() {
    let mut site = Site::start(Store::Disk, "outbox_messages_max = 50").await;
    let (slow, mut publisher) = pair(&site).await;
    let mut reading = site.reliable(&Token::user("r").group("g")).await;
    for n in 1..=40 {
        publisher.request_ok(publish("g", n, "x")).await;
        reading.expect(message(n, "g", "p", "x")).await;
    }
    reading.send(sequence_ack(40)).await;
    reading.expect_quiet().await;
    // The slow subscriber's unacknowledged messages survive and still count, but against twice the limit,
    // because it may already have acknowledged the messages that the restart restored.
    let identities = [slow.identity(), publisher.identity(), reading.identity()];
    site.crash().await;
    let mut reading = site.resume(&identities[2]).await;
    // The crash may have lost the earlier ack.
    reading.send(sequence_ack(40)).await;
    reading.drain().await;
    let mut publisher = site.resume(&identities[1]).await;
    for n in 41..=100 {
        publisher.request_ok(publish("g", n, "x")).await;
        reading.expect(message(n, "g", "p", "x")).await;
        reading.send(sequence_ack(n)).await;
    }
    let mut slow = site.resume(&identities[0]).await;
    assert_eq!(slow.drain().await.len(), 100);
    slow.cut();
    publisher.request_ok(publish("g", 101, "x")).await;
    site.expect_unrecoverable(&identities[0]).await;
    // The end of the session survives a crash too.
    site.crash().await;
    site.expect_unrecoverable(&identities[0]).await;
}

#[tokio::test]
async fn after_a_crash_loses_a_sequence_ack_the_same_ids_are_redelivered() {
    let mut site = Site::start(Store::Disk, "").await;
    let (mut subscriber, mut publisher) = pair(&site).await;
    for n in 1..=5 {
        publisher.request_ok(publish("g", n, &n.to_string())).await;
        subscriber
            .expect(message(n, "g", "p", &n.to_string()))
            .await;
    }
    subscriber.send(sequence_ack(3)).await;
    subscriber.expect_quiet().await;
    let identity = subscriber.identity();
    site.crash().await;
    let mut subscriber = site.resume(&identity).await;
    let heard = subscriber.drain().await;
    let all: Vec<_> = (1..=5)
        .map(|n| message(n, "g", "p", &n.to_string()))
        .collect();
    assert!(all.ends_with(&heard) && heard.len() >= 2, "{heard:?}");
}

#[tokio::test]
async fn group_membership_survives_a_crash() {
    let mut site = Site::start(Store::Disk, "").await;
    let (mut subscriber, publisher) = pair(&site).await;
    subscriber.request_ok(join("h", 1)).await;
    subscriber.request_ok(leave("g", 2)).await;
    let identity = subscriber.identity();
    for _ in 0..3 {
        site.crash().await;
    }
    let mut publisher = site.resume(&publisher.identity()).await;
    publisher
        .request_ok(publish("g", 1, "nobody is here"))
        .await;
    publisher.request_ok(publish("h", 2, "here it is")).await;
    let mut subscriber = site.resume(&identity).await;
    subscriber.expect(message(1, "h", "p", "here it is")).await;
    subscriber.expect_quiet().await;
}

#[tokio::test]
async fn a_message_expires_also_while_the_gateway_is_down() {
    let mut site = Site::start(Store::Disk, "").await;
    let (subscriber, mut publisher) = pair(&site).await;
    let identity = subscriber.identity();
    subscriber.cut();
    let mut short_lived = publish("g", 1, "short");
    short_lived["ttlSeconds"] = json!(1);
    publisher.request_ok(short_lived).await;
    publisher.request_ok(publish("g", 2, "long")).await;
    site.kill().await;
    tokio::time::sleep(Duration::from_millis(1100)).await;
    site.restart().await;
    let mut subscriber = site.resume(&identity).await;
    subscriber.expect(message(2, "g", "p", "long")).await;
    subscriber.expect_quiet().await;
}

#[tokio::test]
async fn sessions_that_are_not_reliable_end_with_the_process() {
    let mut site = Site::start(Store::Disk, "").await;
    let token = Token::user("j").group("g");
    let plain = Connector::new(site.address()).session(JSON, &token).await;
    let identity = plain.identity();
    site.crash().await;
    site.expect_unrecoverable(&identity).await;
}

#[tokio::test]
async fn rotating_the_access_keys_cuts_no_session_off() {
    let mut site = Site::start(Store::Disk, "").await;
    let (subscriber, _publisher) = pair(&site).await;
    let new_key = "--access-key=quite another key, which is long enough as well";
    crash_and_restart_with(&mut site, new_key).await;
    let mut subscriber = site.resume(&subscriber.identity()).await;
    subscriber.expect_quiet().await;
}

#[tokio::test]
async fn over_a_wiped_directory_or_in_memory_old_tokens_are_refused_at_once() {
    let mut site = Site::start(Store::Disk, "").await;
    let (subscriber, _publisher) = pair(&site).await;
    crash_and_restart_with(&mut site, "--store=memory").await;
    site.expect_unrecoverable(&subscriber.identity()).await;
    std::fs::remove_dir_all(site.data_dir()).unwrap();
    crash_and_restart_with(&mut site, "--store=disk").await;
    site.expect_unrecoverable(&subscriber.identity()).await;
    // The session stays unrecoverable after the hub is recreated.
    let _other = pair(&site).await;
    site.expect_unrecoverable(&subscriber.identity()).await;
}

#[tokio::test]
async fn after_a_new_epoch_old_tokens_are_refused_at_once() {
    let mut site = Site::start(Store::Disk, "").await;
    let (subscriber, _publisher) = pair(&site).await;
    site.kill().await;
    let begun = tokio::process::Command::new(BINARY)
        .args(["log", "repair", "--restored", "--data-dir"])
        .arg(site.data_dir())
        .output();
    assert!(begun.await.unwrap().status.success());
    site.restart().await;
    site.expect_unrecoverable(&subscriber.identity()).await;
}

#[tokio::test]
async fn a_graceful_stop_keeps_sessions_as_a_crash_does() {
    let mut site = Site::start(Store::Disk, "durability = 'os'").await;
    let (subscriber, mut publisher) = pair(&site).await;
    let identity = subscriber.identity();
    subscriber.cut();
    publisher.request_ok(publish("g", 1, "kept")).await;
    site.gateways[0].stop().await.unwrap();
    site.restart().await;
    let mut subscriber = site.resume(&identity).await;
    subscriber.expect(message(1, "g", "p", "kept")).await;
}

#[tokio::test]
async fn repeatable_requests_keep_their_first_responses_after_kills() {
    let mut site = Site::start(Store::Disk, "").await;
    let (mut subscriber, _publisher) = pair(&site).await;
    let first_sent = httpdate::fmt_http_date(std::time::SystemTime::now());
    let asks = [
        ("POST", "groups/g/:send", "m", 202),
        ("PUT", "users/s/groups/h", "", 200),
        ("DELETE", "users/p/groups/g", "", 204),
        ("PUT", "users/late/groups/h", "", 404),
    ];
    for round in 0..3 {
        for (n, (method, path, body, status)) in asks.into_iter().enumerate() {
            let ask = rest_request(&site, method, path).body(body);
            let ask = ask.header("repeatability-request-id", &n.to_string());
            let ask = ask.header("repeatability-first-sent", &first_sent);
            let answer = ask.send_until_served().await;
            assert_eq!(
                (answer.status, answer.header("repeatability-result")),
                (status, "accepted"),
                "{round} {path}"
            );
        }
        if round == 0 {
            assert_eq!(
                rest_request(&site, "DELETE", "users/s/groups/h")
                    .send()
                    .await
                    .status,
                204
            );
            let _late = site.reliable(&Token::user("late")).await;
        }
        let members = rest_request(&site, "HEAD", "groups/h").send().await;
        assert_eq!(members.status, 404, "no session rejoined the group");
        site.crash().await;
    }
    assert_eq!(subscriber.read().await["data"], "m");
    let mut subscriber = site.resume(&subscriber.identity()).await;
    let read = subscriber.drain().await;
    assert!(
        read.iter().all(|message| message["sequenceId"] == 1),
        "{read:?}"
    );
}
