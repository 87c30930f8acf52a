//! Watches a `max_payload` that has become too small while the gateway runs.
//!
//! NATS states the limit only to a new connection. A client learns of a lower one when the server closes its
//! connection over a large message. It would never learn of a higher one, so this module asks for it.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use serde::de::IgnoredAny;
use tokio::time::{sleep, timeout};

use super::api::query;
use super::connection::{Connection, REQUEST_TIMEOUT};
use crate::telemetry::LogThrottle;

/// The interval at which the limit is asked for while it is too small.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const TOO_SMALL: &str = "the max_payload of NATS is too small";

/// Starts to watch the limit in the background. The task ends when the connection is dropped.
pub fn spawn(connection: &Arc<Connection>) {
    tokio::spawn(run(Arc::downgrade(connection)));
}

async fn run(connection: Weak<Connection>) {
    let throttle = LogThrottle::new(TOO_SMALL, "");
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(connection) = connection.upgrade() else { return };
        let max_payload = connection.client.max_payload();
        // A subscription's backlog can hold messages from before the gateway's own limits were lowered.
        let has_refused = connection.has_refused_payload.swap(false, Ordering::Relaxed);
        if !has_refused && max_payload >= connection.settings.max_payload_min() {
            continue;
        }
        if throttle.should_log(Instant::now()) {
            tracing::error!(
                max_payload,
                "{TOO_SMALL}: raise it in the servers and the account. Until then, large messages are refused, \
                 and a subscription waits at a message that no longer fits"
            );
        }
        if current_limit(&connection).await > Some(max_payload) {
            // If this fails, the client is reconnecting already.
            let _ = timeout(REQUEST_TIMEOUT, connection.client.force_reconnect()).await;
        }
    }
}

/// Returns the limit that a new connection gets, or `None` if NATS does not respond.
async fn current_limit(connection: &Connection) -> Option<usize> {
    let options = connection.login.options().name("oncewire limit check");
    let client = options.connect(&connection.settings.urls).await.ok()?;
    // The account's limit arrives after the login, but before any response.
    query::<IgnoredAny>(&client, "$JS.API.INFO".to_owned(), REQUEST_TIMEOUT).await?;
    Some(client.max_payload())
}
