//! The state that survives when the gateway is killed with SIGKILL and restarted on its data directory.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use oncewire_soak::GatewayCommand;
use serde_json::json;
use tempfile::TempDir;

use crate::support::*;

/// A gateway process with a temporary data directory.
pub struct CrashFixture {
    /// The gateway process.
    pub gateway: oncewire_soak::Gateway,
    directory: TempDir,
}

impl CrashFixture {
    /// Starts a gateway with the default settings.
    pub async fn start() -> Self {
        Self::with(&[]).await
    }

    /// Starts a gateway with additional arguments.
    pub async fn with(arguments: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let command = GatewayCommand {
            binary: PathBuf::from(env!("CARGO_BIN_EXE_oncewire")),
            arguments: on_disk(&directory, arguments),
        };
        Self {
            gateway: oncewire_soak::Gateway::start(command).await.unwrap(),
            directory,
        }
    }

    /// Kills the gateway and restarts it.
    pub async fn crash(&mut self) {
        self.gateway.kill().await.unwrap();
        self.gateway.restart().await.unwrap();
    }

    /// Kills the gateway and restarts it with different arguments.
    async fn crash_and_restart_with(&mut self, arguments: &[&str]) {
        self.gateway.kill().await.unwrap();
        self.gateway
            .set_arguments(on_disk(&self.directory, arguments));
        self.gateway.restart().await.unwrap();
    }

    async fn reliable(&self, token: Token) -> Socket {
        let token = token.key(oncewire_soak::ACCESS_KEY);
        let connector = Connector::new(self.gateway.address())
            .token(&token)
            .offer(RELIABLE);
        let mut socket = connector.open().await.unwrap();
        socket.read_connected().await;
        socket
    }

    /// Connects a member of `g` and a publisher.
    pub async fn pair(&self) -> (Socket, Socket) {
        (
            self.reliable(Token::user("s").group("g")).await,
            self.reliable(Token::user("p")).await,
        )
    }

    /// Resumes a session, retrying while its hub is starting.
    pub async fn resume(&self, identity: &Identity) -> Socket {
        resume(self.gateway.address(), identity).await
    }

    async fn expect_unrecoverable(&self, identity: &Identity) {
        self.resume(identity).await.expect_close(1008).await;
    }
}

/// Builds a REST request to the gateway's current address.
fn rest_request(fixture: &CrashFixture, method: &'static str, path: &str) -> HttpRequest {
    let target = format!("/api/hubs/{HUB}/{path}");
    let address = fixture.gateway.address();
    let token = Token::bare()
        .key(oncewire_soak::ACCESS_KEY)
        .sign(&format!("http://{address}{target}"));
    let ask = HttpRequest::new(address, method, &target)
        .header("authorization", &format!("Bearer {token}"));
    ask.header("content-length", "0")
        .header("content-type", "text/plain")
}

/// Resumes a session, retrying on 503 as clients do while a hub is starting.
pub async fn resume(address: SocketAddr, identity: &Identity) -> Socket {
    with_timeout(async {
        loop {
            match Connector::new(address)
                .recover(identity)
                .offer(RELIABLE)
                .open()
                .await
            {
                Ok(socket) => return socket,
                Err(Refused(503)) => tokio::time::sleep(Duration::from_millis(10)).await,
                Err(refused) => panic!("{refused:?}"),
            }
        }
    })
    .await
}

fn on_disk(directory: &TempDir, more: &[&str]) -> Vec<String> {
    let data_dir = directory.path().join("data").display().to_string();
    let arguments = ["--data-dir".to_owned(), data_dir];
    arguments
        .into_iter()
        .chain(more.iter().map(|argument| (*argument).to_owned()))
        .collect()
}

#[tokio::test]
async fn producer_crash_before_send() {
    let mut fixture = CrashFixture::start().await;
    let (subscriber, mut publisher) = fixture.pair().await;
    let to_subscriber = subscriber.identity();
    let to_publisher = publisher.identity();
    // Send only the start of a frame header.
    publisher.send_raw(&[0x81, 0xfe, 0x00]).await;
    fixture.crash().await;
    let mut publisher = fixture.resume(&to_publisher).await;
    publisher
        .request_ok(publish("g", 1, "kept by the producer"))
        .await;
    let mut subscriber = fixture.resume(&to_subscriber).await;
    subscriber
        .expect(message(1, "g", "p", "kept by the producer"))
        .await;
    subscriber.expect_quiet().await;
}

#[tokio::test]
async fn consumer_crash_before_processing() {
    let mut fixture = CrashFixture::start().await;
    let (mut subscriber, mut publisher) = fixture.pair().await;
    publisher.request_ok(publish("g", 1, "one")).await;
    publisher.request_ok(publish("g", 2, "two")).await;
    subscriber.expect(message(1, "g", "p", "one")).await;
    let identity = subscriber.identity();
    subscriber.cut();
    fixture.crash().await;
    let mut subscriber = fixture.resume(&identity).await;
    subscriber.expect(message(1, "g", "p", "one")).await;
    subscriber.expect(message(2, "g", "p", "two")).await;
    subscriber.expect_quiet().await;
}

#[tokio::test]
async fn network_drop_between_transmission_and_ack() {
    let mut fixture = CrashFixture::start().await;
    let (mut subscriber, mut publisher) = fixture.pair().await;
    publisher.send(publish("g", 7, "once")).await;
    subscriber.expect(message(1, "g", "p", "once")).await;
    let to_subscriber = subscriber.identity();
    let to_publisher = publisher.identity();
    // The ack is never read.
    publisher.cut();
    fixture.crash().await;
    let mut publisher = fixture.resume(&to_publisher).await;
    publisher
        .request_refused(publish("g", 7, "once"), "Duplicate")
        .await;
    publisher
        .request_refused(publish("g", 7, "something else"), "PayloadMismatch")
        .await;
    publisher.request_ok(publish("g", 8, "next")).await;
    let mut subscriber = fixture.resume(&to_subscriber).await;
    subscriber.expect(message(1, "g", "p", "once")).await;
    subscriber.expect(message(2, "g", "p", "next")).await;
    subscriber.expect_quiet().await;
}

#[tokio::test]
async fn slow_consumer() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("oncewire.toml");
    std::fs::write(&file, "outbox_messages_max = 50\n").unwrap();
    let mut fixture = CrashFixture::with(&["--config", file.to_str().unwrap()]).await;
    let (slow, mut publisher) = fixture.pair().await;
    let mut reading = fixture.reliable(Token::user("r").group("g")).await;
    for n in 1..=40 {
        publisher.request_ok(publish("g", n, "x")).await;
        reading.expect(message(n, "g", "p", "x")).await;
    }
    reading.send(sequence_ack(40)).await;
    reading.expect_quiet().await;
    // The slow subscriber's unacknowledged messages survive and still count, but against twice the limit,
    // because it may already have acknowledged the messages that the restart restored.
    let identities = [slow.identity(), publisher.identity(), reading.identity()];
    fixture.crash().await;
    let mut reading = fixture.resume(&identities[2]).await;
    // The crash may have lost the earlier ack.
    reading.send(sequence_ack(40)).await;
    reading.drain().await;
    let mut publisher = fixture.resume(&identities[1]).await;
    for n in 41..=100 {
        publisher.request_ok(publish("g", n, "x")).await;
        reading.expect(message(n, "g", "p", "x")).await;
        reading.send(sequence_ack(n)).await;
    }
    let mut slow = fixture.resume(&identities[0]).await;
    assert_eq!(slow.drain().await.len(), 100);
    slow.cut();
    publisher.request_ok(publish("g", 101, "x")).await;
    fixture.expect_unrecoverable(&identities[0]).await;
    // The end of the session survives a crash too.
    fixture.crash().await;
    fixture.expect_unrecoverable(&identities[0]).await;
}

#[tokio::test]
async fn after_a_crash_loses_a_sequence_ack_the_same_ids_are_redelivered() {
    let mut fixture = CrashFixture::start().await;
    let (mut subscriber, mut publisher) = fixture.pair().await;
    for n in 1..=5 {
        publisher.request_ok(publish("g", n, &n.to_string())).await;
        subscriber
            .expect(message(n, "g", "p", &n.to_string()))
            .await;
    }
    subscriber.send(sequence_ack(3)).await;
    subscriber.expect_quiet().await;
    let identity = subscriber.identity();
    fixture.crash().await;
    let mut subscriber = fixture.resume(&identity).await;
    let heard = subscriber.drain().await;
    let all: Vec<_> = (1..=5)
        .map(|n| message(n, "g", "p", &n.to_string()))
        .collect();
    assert!(all.ends_with(&heard) && heard.len() >= 2, "{heard:?}");
}

#[tokio::test]
async fn group_membership_survives_a_crash() {
    let mut fixture = CrashFixture::start().await;
    let (mut subscriber, publisher) = fixture.pair().await;
    subscriber.request_ok(join("h", 1)).await;
    subscriber.request_ok(leave("g", 2)).await;
    let identity = subscriber.identity();
    for _ in 0..3 {
        fixture.crash().await;
    }
    let mut publisher = fixture.resume(&publisher.identity()).await;
    publisher
        .request_ok(publish("g", 1, "nobody is here"))
        .await;
    publisher.request_ok(publish("h", 2, "here it is")).await;
    let mut subscriber = fixture.resume(&identity).await;
    subscriber.expect(message(1, "h", "p", "here it is")).await;
    subscriber.expect_quiet().await;
}

#[tokio::test]
async fn a_message_expires_also_while_the_gateway_is_down() {
    let mut fixture = CrashFixture::start().await;
    let (subscriber, mut publisher) = fixture.pair().await;
    let identity = subscriber.identity();
    subscriber.cut();
    let mut short_lived = publish("g", 1, "short");
    short_lived["ttlSeconds"] = json!(1);
    publisher.request_ok(short_lived).await;
    publisher.request_ok(publish("g", 2, "long")).await;
    fixture.gateway.kill().await.unwrap();
    tokio::time::sleep(Duration::from_millis(1100)).await;
    fixture.gateway.restart().await.unwrap();
    let mut subscriber = fixture.resume(&identity).await;
    subscriber.expect(message(2, "g", "p", "long")).await;
    subscriber.expect_quiet().await;
}

#[tokio::test]
async fn sessions_that_are_not_reliable_end_with_the_process() {
    let mut fixture = CrashFixture::start().await;
    let token = Token::user("j").group("g").key(oncewire_soak::ACCESS_KEY);
    let connector = Connector::new(fixture.gateway.address())
        .token(&token)
        .offer(JSON);
    let mut plain = connector.open().await.unwrap();
    plain.read_connected().await;
    let identity = plain.identity();
    fixture.crash().await;
    fixture.expect_unrecoverable(&identity).await;
}

#[tokio::test]
async fn rotating_the_access_keys_cuts_no_session_off() {
    let mut fixture = CrashFixture::start().await;
    let (subscriber, _publisher) = fixture.pair().await;
    fixture
        .crash_and_restart_with(&[
            "--access-key",
            "quite another key, which is long enough as well",
        ])
        .await;
    let mut subscriber = fixture.resume(&subscriber.identity()).await;
    subscriber.expect_quiet().await;
}

#[tokio::test]
async fn over_a_wiped_directory_or_in_memory_old_tokens_are_refused_at_once() {
    let mut fixture = CrashFixture::start().await;
    let (subscriber, _publisher) = fixture.pair().await;
    fixture.crash_and_restart_with(&["--store", "memory"]).await;
    fixture.expect_unrecoverable(&subscriber.identity()).await;
    fixture.gateway.kill().await.unwrap();
    std::fs::remove_dir_all(fixture.directory.path().join("data")).unwrap();
    fixture
        .gateway
        .set_arguments(on_disk(&fixture.directory, &[]));
    fixture.gateway.restart().await.unwrap();
    fixture.expect_unrecoverable(&subscriber.identity()).await;
    // The session stays unrecoverable after the hub is recreated.
    let _other = fixture.pair().await;
    fixture.expect_unrecoverable(&subscriber.identity()).await;
}

#[tokio::test]
async fn after_a_new_epoch_old_tokens_are_refused_at_once() {
    let mut fixture = CrashFixture::start().await;
    let (subscriber, _publisher) = fixture.pair().await;
    fixture.gateway.kill().await.unwrap();
    let begun = tokio::process::Command::new(env!("CARGO_BIN_EXE_oncewire"))
        .args(["log", "new-epoch", "--data-dir"])
        .arg(fixture.directory.path().join("data"))
        .output();
    assert!(begun.await.unwrap().status.success());
    fixture.gateway.restart().await.unwrap();
    fixture.expect_unrecoverable(&subscriber.identity()).await;
}

#[tokio::test]
async fn a_graceful_stop_keeps_sessions_as_a_crash_does() {
    let mut fixture = CrashFixture::with(&["--durability", "os"]).await;
    let (subscriber, mut publisher) = fixture.pair().await;
    let identity = subscriber.identity();
    subscriber.cut();
    publisher.request_ok(publish("g", 1, "kept")).await;
    fixture.gateway.stop().await.unwrap();
    fixture.gateway.restart().await.unwrap();
    let mut subscriber = fixture.resume(&identity).await;
    subscriber.expect(message(1, "g", "p", "kept")).await;
}

#[tokio::test]
async fn repeatable_requests_keep_their_first_responses_after_kills() {
    let mut fixture = CrashFixture::start().await;
    let (mut subscriber, _publisher) = fixture.pair().await;
    let first_sent = httpdate::fmt_http_date(std::time::SystemTime::now());
    let asks = [
        ("POST", "groups/g/:send", "m", 202),
        ("PUT", "users/s/groups/h", "", 200),
        ("DELETE", "users/p/groups/g", "", 204),
        ("PUT", "users/late/groups/h", "", 404),
    ];
    for round in 0..3 {
        for (n, (method, path, body, status)) in asks.into_iter().enumerate() {
            let ask = rest_request(&fixture, method, path).body(body);
            let ask = ask.header("repeatability-request-id", &n.to_string());
            let ask = ask.header("repeatability-first-sent", &first_sent);
            let answer = with_timeout(async {
                loop {
                    let answer = ask.send().await;
                    if answer.status != 503 {
                        return answer;
                    }
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            })
            .await;
            assert_eq!(
                (answer.status, answer.header("repeatability-result")),
                (status, "accepted"),
                "{round} {path}"
            );
        }
        if round == 0 {
            assert_eq!(
                rest_request(&fixture, "DELETE", "users/s/groups/h")
                    .send()
                    .await
                    .status,
                204
            );
            let _late = fixture.reliable(Token::user("late")).await;
        }
        let members = rest_request(&fixture, "HEAD", "groups/h").send().await;
        assert_eq!(members.status, 404, "no session rejoined the group");
        fixture.crash().await;
    }
    assert_eq!(subscriber.read().await["data"], "m");
    let mut subscriber = fixture.resume(&subscriber.identity()).await;
    let read = subscriber.drain().await;
    assert!(
        read.iter().all(|message| message["sequenceId"] == 1),
        "{read:?}"
    );
}
