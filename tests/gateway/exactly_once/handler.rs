//! An event handler that records its calls. The event's name selects the response:
//!
//! - `echo`: the body and the number of the call, so that no two executions look alike.
//! - `held`: the same, once the test has released it.
//! - `size`: as many bytes as the body says.
//! - `empty`: 204.
//! - `refused`: 403 with [`SECRET`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use crate::support::with_timeout;

/// The body of an error response.
pub const SECRET: &str = "a stack trace";

#[derive(Debug, Clone)]
pub struct Call {
    pub headers: HeaderMap,
    pub body: String,
}

#[derive(Clone)]
pub struct Handler {
    address: SocketAddr,
    calls: Arc<Mutex<Vec<Call>>>,
    /// Each held call owns a clone, so the reference count tells when the gateway has dropped its request.
    releases: Arc<Mutex<Arc<Semaphore>>>,
}

impl Handler {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let releases = Arc::new(Mutex::new(Arc::new(Semaphore::new(0))));
        let handler = Self {
            address: listener.local_addr().unwrap(),
            calls: Arc::default(),
            releases,
        };
        let serving = handler.clone();
        let router =
            axum::Router::new().fallback(move |headers, body| serving.respond(headers, body));
        tokio::spawn(axum::serve(listener, router).into_future());
        handler
    }

    pub fn configuration(&self, hub: &str) -> String {
        format!(
            "[[hubs.{hub}.event_handlers]]\nurl_template = 'http://{}/'\n\
             user_event_pattern = 'echo,held,size,empty,refused'\n",
            self.address
        )
    }

    /// Forgets the calls and releases so far.
    pub fn reset(&self) {
        self.calls.lock().clear();
        *self.releases.lock() = Arc::new(Semaphore::new(0));
    }

    pub fn calls(&self) -> Vec<Call> {
        self.calls.lock().clone()
    }

    /// Lets `count` held calls respond, now or later.
    pub fn release(&self, count: usize) {
        self.releases.lock().add_permits(count);
    }

    /// Waits until there have been `total` calls, of which `held` are still open.
    pub async fn wait_for(&self, total: usize, held: usize) {
        let counts = || {
            (
                self.calls.lock().len(),
                Arc::strong_count(&self.releases.lock()) - 1,
            )
        };
        with_timeout(async {
            while counts() != (total, held) {
                assert!(counts().0 <= total, "too many calls: {:?}", self.calls());
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
    }

    async fn respond(self, headers: HeaderMap, body: String) -> Response {
        let Some(event) = headers
            .get("ce-eventname")
            .map(|name| name.to_str().unwrap().to_owned())
        else {
            return [("webhook-allowed-origin", "*")].into_response();
        };
        self.calls.lock().push(Call {
            headers,
            body: body.clone(),
        });
        let echo = (
            [("x-webpubsub-metadata-by", "handler")],
            format!("{body} #{}", self.calls.lock().len()),
        );
        match event.as_str() {
            "echo" => echo.into_response(),
            "held" => {
                let releases = Arc::clone(&self.releases.lock());
                releases.acquire().await.unwrap().forget();
                echo.into_response()
            }
            "size" => "x".repeat(body.parse().unwrap()).into_response(),
            "empty" | "disconnected" => StatusCode::NO_CONTENT.into_response(),
            _ => (
                StatusCode::FORBIDDEN,
                [("x-webpubsub-metadata-by", SECRET)],
                SECRET,
            )
                .into_response(),
        }
    }
}
