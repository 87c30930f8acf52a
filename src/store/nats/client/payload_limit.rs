//! Recovers from a message size limit of NATS (`max_payload`) that has become too small while the gateway
//! runs.
//!
//! NATS reports the limit only when a client connects. If the limit is lowered, the server disconnects a
//! client that exceeds it, and the client learns the new limit as it reconnects. If the limit is raised,
//! nothing tells the client. So while the limit is too small, this module reads it through a temporary
//! connection, and reconnects the gateway's main connection once it has risen.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use serde::de::IgnoredAny;
use tokio::time::{sleep, timeout};

use super::api::query;
use super::connection::{Connection, REQUEST_TIMEOUT};
use super::router::Requester;
use crate::telemetry::LogThrottle;

/// The interval between two checks of the limit.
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
        let Some(connection) = connection.upgrade() else {
            return;
        };
        let max_payload = connection.client.max_payload();
        // The limit is too small if it does not fit the configured message size, or if a message was refused
        // as too large since the last check. The second can happen without the first: a subscription's
        // backlog can hold larger messages, which were published before the configured size was lowered.
        let has_refused = connection
            .has_refused_payload
            .swap(false, Ordering::Relaxed);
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
    let requester = Requester::start(client).await.ok()?;
    // The NATS account may have a lower limit than the server. NATS sends the account's limit after the
    // login, but before any response. So send an arbitrary request: once it is answered, the client knows the
    // limit.
    query::<IgnoredAny>(&requester, "$JS.API.INFO".to_owned(), REQUEST_TIMEOUT).await?;
    Some(requester.client.max_payload())
}
