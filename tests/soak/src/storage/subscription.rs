//! Checks that a damaged store never silently drops a subscription's waiting messages, leases or completions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use tokio::time::Instant;

use super::client::{GROUP, MARKER_PREFIX};
use crate::rest::{Request, pull, subscription_counts, transact};

const NAME: &str = "worker";
const ACK_WAIT: Duration = Duration::from_secs(20);

/// A worker over HTTP, and all that it has been told. Its subscription takes the messages 1, 2, 3 and so on.
#[derive(Clone)]
pub struct Worker {
    hub: &'static str,
    completed: BTreeSet<u64>,
    /// The delivery id of each leased message, and a time before the lease began.
    leases: BTreeMap<u64, (String, Instant)>,
}

impl Worker {
    /// Creates the subscription.
    pub async fn create(address: SocketAddr, hub: &'static str) -> Result<Self> {
        let settings =
            json!({"groups": [GROUP], "ackWaitSeconds": ACK_WAIT.as_secs(), "deliveriesMax": 100});
        let request = Request::new("PUT", hub, &format!("subscriptions/{NAME}")).json(&settings);
        let (status, body) = request.send(address).await;
        ensure!([200, 201].contains(&status), "PUT got {status} {body}");
        Ok(Self {
            hub,
            completed: BTreeSet::new(),
            leases: BTreeMap::new(),
        })
    }

    /// Completes the leased messages, and then leases up to `count` more of the `published` ones.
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
            (counts.completed, counts.backlog) == (completed, published - completed),
            "{counts:?} after {published} messages and {completed} completions"
        );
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

    /// Completes all of the `published` messages.
    pub async fn drain(&mut self, address: SocketAddr, published: u64) -> Result<()> {
        while (self.completed.len() as u64) < published {
            self.work(address, 100, published).await?;
        }
        Ok(())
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
