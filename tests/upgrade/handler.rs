//! An event handler that records its calls.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use tokio::net::TcpListener;

use crate::support::wait_until;

/// The connection state that the handler sets in each response.
pub const STATE: &str = "c3RhdGU=";

#[derive(Clone)]
pub struct Handler {
    address: SocketAddr,
    /// The events of this user get no response, and so stay pending.
    ignored_user: Option<&'static str>,
    /// Each call as `HUB USER EVENT`, followed by the connection state if there is one.
    calls: Arc<Mutex<BTreeSet<String>>>,
}

impl Handler {
    pub async fn start() -> Self {
        Self::start_with(None).await
    }

    pub async fn ignoring(user: &'static str) -> Self {
        Self::start_with(Some(user)).await
    }

    async fn start_with(ignored_user: Option<&'static str>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let handler = Self {
            address: listener.local_addr().unwrap(),
            ignored_user,
            calls: Arc::default(),
        };
        let serving = handler.clone();
        let router = axum::Router::new().fallback(move |headers| serving.respond(headers));
        tokio::spawn(axum::serve(listener, router).into_future());
        handler
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Waits for a call, which is `USER EVENT` or `USER EVENT STATE`.
    pub async fn wait_for(&self, hub: &str, call: &str) {
        let call = format!("{hub} {call}");
        wait_until(async || self.calls.lock().contains(&call)).await;
    }

    /// Returns the distinct calls for a hub, sorted.
    pub fn calls(&self, hub: &str) -> Vec<String> {
        let prefix = format!("{hub} ");
        let calls = self.calls.lock();
        let own = calls.iter().filter_map(|call| call.strip_prefix(&prefix));
        own.map(str::to_owned).collect()
    }

    async fn respond(self, headers: HeaderMap) -> Response {
        let header = |name| Some(headers.get(name)?.to_str().unwrap());
        let Some(event) = header("ce-eventname") else {
            return [("webhook-allowed-origin", "*")].into_response();
        };
        let user = header("ce-userid");
        let words = [
            header("ce-hub"),
            user,
            Some(event),
            header("ce-connectionstate"),
        ];
        let call = Vec::from_iter(words.into_iter().flatten()).join(" ");
        self.calls.lock().insert(call);
        if user == self.ignored_user {
            std::future::pending::<()>().await;
        }
        let answer = format!("answer to {event}");
        ([("ce-connectionstate", STATE)], answer).into_response()
    }
}
