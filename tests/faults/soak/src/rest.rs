//! A REST client that retries until it gets a definite answer, a reader of lists, the requests of a
//! subscription's workers, and the checks of health, metrics and the delivery audit.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use oncewire_harness::hang_timeout;
use oncewire_harness::token::Token;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::dial::HOST;

/// The time after which a client gives up on a silent gateway, and tries again.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(6);
/// The pause before a retry.
pub const RETRY_PAUSE: Duration = Duration::from_millis(50);
const AUDIT_TIMEOUT: Duration = Duration::from_secs(120);

/// A signed request.
pub struct Request {
    head: String,
    body: String,
}

impl Request {
    /// Creates a request for a path below `/api/hubs/{hub}/`.
    pub fn new(method: &str, hub: &str, path: &str) -> Self {
        let target = format!("/api/hubs/{hub}/{path}");
        let token = Token::bare().sign(&format!("http://{HOST}{target}"));
        let head = format!("{method} {target} HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\n");
        Self {
            head,
            body: String::new(),
        }
        .header("authorization", &format!("Bearer {token}"))
    }

    /// Adds a header.
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.head.push_str(&format!("{name}: {value}\r\n"));
        self
    }

    /// Sets the body.
    pub fn body(self, content_type: &str, body: String) -> Self {
        Self {
            body,
            ..self.header("content-type", content_type)
        }
    }

    /// Sets a JSON body.
    pub fn json(self, body: &Value) -> Self {
        self.body("application/json", body.to_string())
    }

    /// Sends the request until the status is below 500. Returns that status, and the body if it is JSON.
    pub async fn send(&self, address: SocketAddr) -> (u16, Value) {
        loop {
            match timeout(SILENCE_TIMEOUT, self.attempt(address)).await {
                Ok(Some(response)) if response.0 < 500 => return response,
                _ => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Sends the request once. Returns `None` if there is no complete response.
    pub async fn attempt(&self, address: SocketAddr) -> Option<(u16, Value)> {
        let Self { head, body } = self;
        let request = format!("{head}content-length: {}\r\n\r\n{body}", body.len());
        let (head, body) = exchange(address, &request).await?;
        let body = if head.contains("application/json") {
            serde_json::from_str(&body).ok()?
        } else {
            Value::Null
        };
        Some((head.split(' ').nth(1)?.parse().ok()?, body))
    }
}

/// Returns the head and the body of the response, or `None` if there is none.
async fn exchange(address: SocketAddr, request: &str) -> Option<(String, String)> {
    let mut socket = TcpStream::connect(address).await.ok()?;
    socket.write_all(request.as_bytes()).await.ok()?;
    let mut response = String::new();
    socket.read_to_string(&mut response).await.ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some((head.to_owned(), body.to_owned()))
}

/// Returns the body of a path that needs no token, or `None` if the gateway does not answer in time.
pub async fn get(address: SocketAddr, path: &str) -> Option<String> {
    let request = format!("GET {path} HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\n\r\n");
    let (_, body) = timeout(SILENCE_TIMEOUT, exchange(address, &request))
        .await
        .ok()??;
    Some(body)
}

/// Returns the status and the body of a gateway's health check, or `None` if it does not answer.
pub async fn health(address: SocketAddr) -> Option<(u16, String)> {
    let request = format!("GET /api/health HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\n\r\n");
    let (head, body) = exchange(address, &request).await?;
    Some((head.split(' ').nth(1)?.parse().ok()?, body))
}

/// Returns true if a gateway's health check reports a degraded subscription, or a damaged hub, which takes precedence.
pub async fn is_degraded(address: SocketAddr) -> bool {
    get(address, "/api/health")
        .await
        .is_some_and(|body| body.contains("degraded") || body.contains("damaged"))
}

/// Returns the number of backlog pages that a gateway has read since its start, or `None` if it serves no
/// metrics.
pub async fn page_reads(address: SocketAddr) -> Option<u64> {
    let metrics = get(address, "/metrics").await?;
    let count = metrics
        .lines()
        .find_map(|line| line.strip_prefix("oncewire_page_reads_total "));
    count?.parse().ok()
}

/// Returns the messages of all pages of a group's history, or the status with which a page was refused.
///
/// # Errors
/// Fails if a page is malformed.
pub async fn read_history(
    address: SocketAddr,
    hub: &str,
    group: &str,
    query: &str,
) -> Result<Result<Vec<Value>, u16>> {
    read_list(address, hub, &format!("groups/{group}/messages"), query).await
}

/// Like [`read_history`], for the list at any path below `/api/hubs/{hub}/`.
///
/// # Errors
/// Fails if a page is malformed.
pub async fn read_list(
    address: SocketAddr,
    hub: &str,
    path: &str,
    query: &str,
) -> Result<Result<Vec<Value>, u16>> {
    let mut query = query.to_owned();
    let mut messages = Vec::new();
    loop {
        let (status, page) = Request::new("GET", hub, &format!("{path}?{query}"))
            .send(address)
            .await;
        if status != 200 {
            return Ok(Err(status));
        }
        messages.extend_from_slice(
            page["value"]
                .as_array()
                .with_context(|| format!("no list in {page}"))?,
        );
        let Some(link) = page["nextLink"].as_str() else {
            return Ok(Ok(messages));
        };
        link.split_once('?')
            .context("a link without a query")?
            .1
            .clone_into(&mut query);
    }
}

/// Leases up to `count` messages of a subscription. The list is empty if none came within two seconds.
///
/// # Errors
/// Fails if the pull is refused.
pub async fn pull(
    address: SocketAddr,
    hub: &str,
    subscription: &str,
    count: u64,
) -> Result<Vec<Value>> {
    let path = format!("subscriptions/{subscription}/:pull?max={count}&waitSeconds=2");
    let (status, page) = Request::new("POST", hub, &path).send(address).await;
    page["value"]
        .as_array()
        .cloned()
        .with_context(|| format!("a pull got {status} {page}"))
}

/// Executes a transaction once. Returns false if it has no effect, because one of its leases is stale.
///
/// # Errors
/// Fails if it is refused for another reason.
pub async fn transact(address: SocketAddr, hub: &str, transaction: &Value) -> Result<bool> {
    let id = format!("{:032x}", rand::random::<u128>());
    let request = Request::new("POST", hub, ":transaction").header("x-ms-client-request-id", &id);
    let (status, body) = request.json(transaction).send(address).await;
    ensure!(
        status == 202 || body["code"] == "Error.Delivery.Stale",
        "{transaction} got {status} {body}"
    );
    Ok(status == 202)
}

/// The number of a subscription's messages in each state, and its totals.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SubscriptionCounts {
    /// The messages that are waiting, leased or delayed.
    pub backlog: u64,
    pub dead: u64,
    pub lost: u64,
    pub completed: u64,
    pub dead_lettered: u64,
    pub replayed: u64,
    pub skipped: u64,
}

/// Returns the counts of a subscription.
///
/// # Errors
/// Fails if there is no such subscription.
pub async fn subscription_counts(
    address: SocketAddr,
    hub: &str,
    name: &str,
) -> Result<SubscriptionCounts> {
    let (status, body) = Request::new("GET", hub, &format!("subscriptions/{name}"))
        .send(address)
        .await;
    let count = |field| {
        body[field]
            .as_u64()
            .with_context(|| format!("subscription {name}: {status} {body}"))
    };
    Ok(SubscriptionCounts {
        backlog: count("waiting")? + count("outstanding")?,
        dead: count("dead")?,
        lost: count("lost")?,
        completed: count("completed")?,
        dead_lettered: count("deadLettered")?,
        replayed: count("replayed")?,
        skipped: count("skipped")?,
    })
}

/// Ends all sessions of a hub.
///
/// # Errors
/// Fails if the request is refused.
pub async fn end_sessions(address: SocketAddr, hub: &str) -> Result<()> {
    let request = Request::new("POST", hub, ":closeConnections");
    let (status, body) = request.send(address).await;
    ensure!(status == 204, "closing all of {hub} got {status} {body}");
    Ok(())
}

/// Returns a hub's delivery audit.
///
/// # Errors
/// Fails if the gateway does not answer, or if the sums do not balance.
pub async fn check_audit(address: SocketAddr, hub: &str) -> Result<Value> {
    let response = timeout(
        hang_timeout(AUDIT_TIMEOUT),
        Request::new("GET", hub, "audit").send(address),
    )
    .await;
    let (status, audit) = response.with_context(|| format!("no audit of {hub} from {address}"))?;
    let sum = |names: &[&str]| {
        names
            .iter()
            .map(|name| audit[name].as_u64())
            .sum::<Option<u64>>()
    };
    let accounted = sum(&["acknowledged", "expired", "waiting", "endedUnacknowledged"]);
    ensure!(
        audit["balanced"] == true
            && [sum(&["owed"]), sum(&["delivered"])] == [accounted; 2]
            && accounted.is_some(),
        "the audit of {hub} at {address} does not balance: {status} {audit}"
    );
    Ok(audit)
}
