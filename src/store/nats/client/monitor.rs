//! Best-effort queries about the state of NATS. They are not retried, and return `None` on any failure.

use std::time::Duration;

use async_nats::connection::State;
use async_nats::{Client, Request};
use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;
use tokio::time::timeout;

/// The size limit of a response from a monitoring port, in bytes.
const MONITOR_RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Makes one request without a body to the JetStream API. Returns `None` if it fails, is refused or is not
/// answered in time.
pub async fn query(client: &Client, subject: String, time_limit: Duration) -> Option<Value> {
    if client.connection_state() != State::Connected {
        return None;
    }
    // Use a separate inbox, because the client never frees an unanswered request on the shared one.
    let request = Request::new().inbox(client.new_inbox());
    let response = timeout(time_limit, client.send_request(subject, request)).await.ok()?.ok()?;
    serde_json::from_slice(&response.payload).ok().filter(|response: &Value| response.get("error").is_none())
}

/// Fetches a page of a server's monitoring port.
pub async fn fetch_monitor_page(url: &str, page: &str) -> Option<Value> {
    let client = HttpClient::builder(TokioExecutor::new()).build_http::<Empty<Bytes>>();
    let response = client.get(format!("{}/{page}", url.trim_end_matches('/')).parse().ok()?).await.ok()?;
    let body = Limited::new(response.into_body(), MONITOR_RESPONSE_BYTES_MAX).collect().await.ok()?;
    serde_json::from_slice(&body.to_bytes()).ok()
}
