//! A client for the HTTP monitoring ports of the NATS servers.

use std::time::Duration;

use serde_json::Value;

use crate::http::{HttpClient, Limits};
use crate::store::error::Result;
use crate::store::nats::errors::misconfigured;

/// The time and size limits of a request to a monitoring port.
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(2),
    body_bytes_max: 1 << 20,
};

/// Fetches pages from monitoring ports. Clones share their connections.
#[derive(Clone)]
pub struct Monitor(HttpClient);

impl Monitor {
    pub fn new() -> Result<Self> {
        HttpClient::new(false, None)
            .map(Self)
            .map_err(misconfigured)
    }

    /// Fetches a JSON page, such as `varz`, from the server at `url`. Returns `None` on any failure.
    pub async fn fetch_page(&self, url: &str, page: &str) -> Option<Value> {
        let page_url = format!("{}/{page}", url.trim_end_matches('/'))
            .parse()
            .ok()?;
        serde_json::from_slice(self.0.get(&page_url, LIMITS).await.ok()?.body()).ok()
    }
}
