//! Helpers shared by all tests.

mod capture;
mod collector;
mod connector;
mod gateway;
mod http;
mod http_socket;
mod pausable_store;
mod process;
pub mod protobuf;
mod site;
mod socket;
mod text;
mod tls;

pub use capture::LogCapture;
pub use collector::Collector;
pub use connector::{Connector, Refused};
pub use gateway::{Gateway, limit_sockets};
pub use http::{HttpRequest, HttpResponse, signed_at};
pub use http_socket::HttpSocket;
pub use oncewire_harness::gateway::{GatewayChild, GatewayLog};
pub use oncewire_harness::token::{ACCESS_KEY, Algorithm, Token, now_unix_seconds};
pub use pausable_store::{Failure, PausableStore};
pub use process::{GatewayProcess, spawn_gateway};
pub(crate) use site::for_each_store;
pub use site::{Site, Store};
pub use socket::{Event, Identity, RawFrame, Socket};
pub use text::marked_encodings;
pub use tls::{CertificateFiles, CertificatePair, TlsClient, Transport};

use std::future::Future;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};

/// The path of the `oncewire` program.
pub const BINARY: &str = env!("CARGO_BIN_EXE_oncewire");
/// The secondary access key.
pub const SECONDARY_KEY: &str = "another access key for tests, long enough too";
/// The default test hub.
pub const HUB: &str = "chat";
/// The JSON subprotocol.
pub const JSON: &str = "json.webpubsub.azure.v1";
/// The reliable JSON subprotocol.
pub const RELIABLE: &str = "json.reliable.webpubsub.azure.v1";
/// The protobuf subprotocol.
pub const PROTOBUF: &str = "protobuf.webpubsub.azure.v1";
/// The reliable protobuf subprotocol.
pub const PROTOBUF_RELIABLE: &str = "protobuf.reliable.webpubsub.azure.v1";

/// Turns a hang into a failure. No passing test waits this long, even on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(300);

/// The pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The settings that keep a gateway's timers out of a test's way.
const PATIENT_SETTINGS: &str = include_str!("../patient.toml");

/// Long enough for an unwanted message to arrive on most machines. A correct gateway passes at any speed.
const QUIET_PERIOD: Duration = Duration::from_millis(300);

/// Returns the time after which a wait counts as a hang.
pub fn test_timeout() -> Duration {
    oncewire_harness::hang_timeout(TEST_TIMEOUT)
}

/// Awaits `future`, and panics if it exceeds the test timeout.
#[track_caller]
pub fn with_timeout<T>(future: impl Future<Output = T>) -> impl Future<Output = T> {
    let caller = std::panic::Location::caller();
    async move {
        match tokio::time::timeout(test_timeout(), future).await {
            Ok(value) => value,
            Err(_) => panic!("nothing happened for a long time: {caller}"),
        }
    }
}

/// Waits long enough for an unwanted event to show up.
pub async fn wait_quiet_period() {
    tokio::time::sleep(QUIET_PERIOD).await;
}

/// Waits until `condition` holds.
#[track_caller]
pub fn wait_until(mut condition: impl AsyncFnMut() -> bool) -> impl Future<Output = ()> {
    with_timeout(async move {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
}

/// Repeats a scenario until it returns true. It returns false if the machine was too slow for one of its checks.
pub async fn repeat_until_conclusive(scenario: impl AsyncFn() -> bool) {
    const ATTEMPTS_MAX: usize = 5;
    for _ in 0..ATTEMPTS_MAX {
        if scenario().await {
            return;
        }
    }
    panic!("cut short: in each of {ATTEMPTS_MAX} attempts, the machine was too slow for a check");
}

/// Returns a configuration file with `settings`, and with the other keys of `patient.toml`.
pub fn patient(settings: &str) -> String {
    let own: toml::Table = settings.parse().unwrap();
    let mut rest: toml::Table = PATIENT_SETTINGS.parse().unwrap();
    rest.retain(|key, _| !own.contains_key(key));
    format!("{rest}{settings}")
}

/// Returns `full` if `ONCEWIRE_FULL_SIZE` is set, and `usual` otherwise.
pub fn scaled_count<T>(usual: T, full: T) -> T {
    if std::env::var_os("ONCEWIRE_FULL_SIZE").is_some() {
        full
    } else {
        usual
    }
}

/// Returns the path of libfaketime, which gives a process another wall clock.
pub fn libfaketime() -> PathBuf {
    let libraries = std::fs::read_dir("/usr/lib").unwrap();
    let mut paths = libraries.map(|entry| entry.unwrap().path().join("faketime/libfaketime.so.1"));
    paths
        .find(|path| path.exists())
        .expect("libfaketime is not installed")
}

/// Returns a `joinGroup` request.
pub fn join(group: &str, ack_id: u64) -> Value {
    json!({"type": "joinGroup", "group": group, "ackId": ack_id})
}

/// Returns a `leaveGroup` request.
pub fn leave(group: &str, ack_id: u64) -> Value {
    json!({"type": "leaveGroup", "group": group, "ackId": ack_id})
}

/// Returns a `sendToGroup` request with a text payload.
pub fn publish(group: &str, ack_id: u64, text: &str) -> Value {
    json!({"type": "sendToGroup", "group": group, "ackId": ack_id, "dataType": "text", "data": text})
}

/// Returns a successful ack.
pub fn success(ack_id: u64) -> Value {
    json!({"type": "ack", "ackId": ack_id, "success": true})
}

/// Returns the message that a reliable session receives when `user` publishes `text` to `group`.
pub fn message(sequence_id: u64, group: &str, user: &str, text: &str) -> Value {
    let mut message = unsequenced(group, user, text);
    message["sequenceId"] = sequence_id.into();
    message
}

/// Like `message`, for a non-reliable session.
pub fn unsequenced(group: &str, user: &str, text: &str) -> Value {
    json!({"type": "message", "from": "group", "group": group, "fromUserId": user, "dataType": "text", "data": text})
}

/// Returns a `sequenceAck` message.
pub fn sequence_ack(sequence_id: u64) -> Value {
    json!({"type": "sequenceAck", "sequenceId": sequence_id})
}
