//! Helpers shared by all tests.

mod collector;
mod connector;
mod driver;
mod gateway;
mod http;
mod pausable_store;
mod process;
pub mod protobuf;
mod socket;
mod tls;
mod token;

pub use collector::Collector;
pub use connector::{Connector, Refused};
pub use driver::Driver;
pub use gateway::Gateway;
pub use http::{HttpRequest, HttpResponse};
pub use oncewire_soak::ACCESS_KEY;
pub use pausable_store::{Failure, PausableStore};
pub use process::GatewayProcess;
pub use socket::{Event, Identity, RawFrame, Socket};
pub use tls::{CertificateFiles, CertificatePair, TlsClient, Transport};
pub use token::{Token, now_unix_seconds};

use std::future::Future;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};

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

/// Turns a hang into a failure. No passing test waits this long.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Long enough for an unwanted message to arrive on most machines. A correct gateway passes at any speed.
const QUIET_PERIOD: Duration = Duration::from_millis(300);

/// Awaits `future`, and panics if it exceeds the test timeout.
#[track_caller]
pub fn with_timeout<T>(future: impl Future<Output = T>) -> impl Future<Output = T> {
    let caller = std::panic::Location::caller();
    async move {
        match tokio::time::timeout(TEST_TIMEOUT, future).await {
            Ok(value) => value,
            Err(_) => panic!("nothing happened for a long time: {caller}"),
        }
    }
}

/// Waits long enough for an unwanted event to show up.
pub async fn wait_quiet_period() {
    tokio::time::sleep(QUIET_PERIOD).await;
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
