//! Checks that a damaged store never silently drops a subscription's waiting messages, leases or completions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::client::{GROUP, MARKER_PREFIX, payload};
use crate::rest::{RETRY_PAUSE, Request, is_degraded, pull, subscription_counts, transact};

const NAME: &str = "worker";
const ACK_WAIT: Duration = Duration::from_secs(20);

/// A worker over HTTP, and all that it has been told. Its subscription takes the messages 1, 2, 3 and so on.
#[derive(Clone)]
pub struct Worker {
    hub: &'static str,
    completed: BTreeSet<u64>,
    /// The delivery id of each leased message, and a time before the lease began.
    leases: BTreeMap<u64, (String, Instant)>,
    /// The number of messages that were given up as lost, according to the purges.
    pub purged: u64,
}

impl Worker {
    pub fn new(hub: &'static str) -> Self {
        Self {
            hub,
            completed: BTreeSet::new(),
            leases: BTreeMap::new(),
            purged: 0,
        }
    }

    /// Creates the subscription, and waits until it has the `published` messages. The gateway copies those into a
    /// page, so the hub's log must still have them.
    pub async fn subscribe(&self, address: SocketAddr, published: u64) -> Result<()> {
        let settings = json!({
            "groups": [GROUP], "from": if published > 0 { "first" } else { "new" },
            "ackWaitSeconds": ACK_WAIT.as_secs(), "deliveriesMax": 100,
        });
        let request =
            Request::new("PUT", self.hub, &format!("subscriptions/{NAME}")).json(&settings);
        let (status, body) = request.send(address).await;
        ensure!([200, 201].contains(&status), "PUT got {status} {body}");
        while subscription_counts(address, self.hub, NAME).await?.backlog < published {
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Completes the leased messages, and then leases up to `count` more of the `published` ones. If both the
    /// status and the health check report a loss, it gives up the lost messages instead.
    pub async fn work(&mut self, address: SocketAddr, count: u64, published: u64) -> Result<()> {
        for (number, (delivery, leased_after)) in std::mem::take(&mut self.leases) {
            let settle =
                json!([{"subscription": NAME, "delivery": delivery, "outcome": "complete"}]);
            if transact(address, self.hub, &json!({"settle": settle})).await? {
                self.completed.insert(number);
            } else {
                ensure!(
                    leased_after.elapsed() > ACK_WAIT,
                    "the lease of message {number} has ended early"
                );
            }
        }
        let counts = subscription_counts(address, self.hub, NAME).await?;
        let completed = self.completed.len() as u64;
        ensure!(
            (counts.completed, counts.skipped) == (completed, self.purged)
                && counts.backlog + completed + self.purged == published,
            "{counts:?} after {published} messages, {completed} completions and {} purged",
            self.purged
        );
        if counts.lost > 0 && is_degraded(address).await {
            return self.purge_lost(address).await;
        }
        if count == 0 || counts.backlog == 0 {
            return Ok(());
        }
        let before = Instant::now();
        for message in pull(address, self.hub, NAME, count).await? {
            let prefix = format!("{MARKER_PREFIX}{}-", self.hub);
            let marker = message["data"]
                .as_str()
                .and_then(|text| text.split(' ').next()?.strip_prefix(&prefix));
            let parsed = marker
                .and_then(|text| text.parse().ok())
                .zip(message["delivery"]["id"].as_str());
            let (number, delivery) = parsed.with_context(|| format!("unexpected {message}"))?;
            ensure!(
                message["data"] == payload(self.hub, number),
                "message {number} is damaged: {message}"
            );
            let is_open = (1..=published).contains(&number) && !self.completed.contains(&number);
            ensure!(
                is_open,
                "message {number} of {published} was delivered after {:?}",
                self.completed
            );
            self.leases.insert(number, (delivery.to_owned(), before));
        }
        Ok(())
    }

    /// Sends the request only once, because a repeat would not count what the first attempt has purged.
    async fn purge_lost(&mut self, address: SocketAddr) -> Result<()> {
        let path = format!("subscriptions/{NAME}/:purge?state=lost");
        let response = Request::new("POST", self.hub, &path).attempt(address).await;
        match response.context("a purge got no response")? {
            (200, body) => {
                self.purged += body["purged"].as_u64().context("a purge without a count")?
            }
            // The caller tries again, and notices if this attempt has purged anything.
            (503, _) => sleep(RETRY_PAUSE).await,
            (status, body) => bail!("a purge got {status} {body}"),
        }
        Ok(())
    }

    /// Completes or gives up all of the `published` messages. Returns the number that were given up, which is
    /// exactly the number that were not completed.
    pub async fn drain(&mut self, address: SocketAddr, published: u64) -> Result<u64> {
        while self.completed.len() as u64 + self.purged < published {
            self.work(address, 100, published).await?;
        }
        // This compares the final counts with the gateway's.
        self.work(address, 0, published).await?;
        Ok(self.purged)
    }

    /// Checks a hub whose sessions have ended. Its subscription may be gone, so that workers get an error, but
    /// if it is there, nothing may be missing.
    pub async fn check_whole_or_gone(&self, address: SocketAddr, published: u64) -> Result<()> {
        let request = Request::new("GET", self.hub, &format!("subscriptions/{NAME}"));
        let Some((200, _)) = request.attempt(address).await else {
            return Ok(());
        };
        let counts = subscription_counts(address, self.hub, NAME).await?;
        ensure!(
            counts.completed == self.completed.len() as u64
                && counts.completed + counts.backlog >= published,
            "{counts:?} after the sessions have ended, with {published} messages"
        );
        Ok(())
    }
}
