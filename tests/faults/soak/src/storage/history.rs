//! Checks that a damaged store never leaves a silent gap in a group's history.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::client::{GROUP, MARKER_PREFIX};
use super::{HUBS, Hub};
use crate::features::Session;
use crate::rest::{Request, read_history};

/// The number of messages in the history buffer of each of `HUBS`.
const BUFFERED: [u64; 2] = [1_000, 5];

/// Returns the hubs' sections of the gateway's configuration file. The first hub keeps everything in its
/// history buffer, and so in checkpoints once its log is trimmed. The second keeps most only in its log.
pub fn configuration() -> String {
    let section = |((hub, buffered), retention_seconds)| {
        format!(
            "[hubs.{hub}]\nlog_retention_seconds = {retention_seconds}\n[[hubs.{hub}.history]]\n\
             groups = \"{GROUP}\"\nmessages_max = {buffered}\nseconds = 86400\n"
        )
    };
    HUBS.into_iter()
        .zip(BUFFERED)
        .zip([0, 86_400])
        .map(section)
        .collect()
}

/// Returns the position at which the history of a hub ends now.
pub async fn end_position(address: SocketAddr, hub: &str) -> Result<String> {
    let request = Request::new("GET", hub, &format!("groups/{GROUP}/messages?last=1"));
    let (status, page) = request.send(address).await;
    Ok(page["end"]
        .as_str()
        .with_context(|| format!("no history: {status} {page}"))?
        .to_owned())
}

impl Hub {
    /// Checks that REST pages and a late joiner get every message that should be kept.
    pub(super) async fn check_history(&self, address: SocketAddr) -> Result<()> {
        let query = format!("from={}&maxpagesize=7", self.start);
        let pages = read_history(address, self.name, GROUP, &query);
        let messages = pages
            .await?
            .map_err(|status| anyhow::anyhow!("history is refused with {status}"))?;
        self.check_messages(&messages, 1, self.published)
            .context("REST pages")?;

        let mut joiner = Session::new(
            address,
            self.name,
            json!({"role": ["webpubsub.joinLeaveGroup"]}),
            0,
        );
        let ack = joiner
            .request(json!({"type": "joinGroup", "group": GROUP, "ackId": 1, "rewind": "200"}))
            .await?;
        let count = self
            .published
            .min(200)
            .min(BUFFERED[usize::from(self.name != HUBS[0])]);
        ensure!(
            ack["rewound"] == count && ack["complete"] == true,
            "{ack} instead of {count} messages"
        );
        let mut messages = Vec::new();
        for _ in 0..count {
            messages.push(joiner.next_frame().await?);
        }
        self.check_messages(&messages, self.published + 1 - count, self.published)
            .context("a late joiner")
    }

    /// Checks a hub whose sessions have ended. It may refuse to continue from a position from before the
    /// damage, but if it continues, nothing may be missing.
    pub(super) async fn check_history_or_refusal(&self, address: SocketAddr) -> Result<()> {
        let path = format!(
            "groups/{GROUP}/messages?from={}&maxpagesize=200",
            self.start
        );
        let Some((200, page)) = Request::new("GET", self.name, &path).attempt(address).await else {
            return Ok(());
        };
        let messages = page["value"]
            .as_array()
            .with_context(|| format!("no list in {page}"))?;
        // A publish may have been stored just before its session ended.
        let last = self.published.max(messages.len() as u64);
        self.check_messages(messages, 1, last)
            .context("REST pages after the sessions have ended")
    }

    fn check_messages(&self, messages: &[Value], first: u64, last: u64) -> Result<()> {
        let markers: Vec<_> = messages
            .iter()
            .map(|message| message["data"].as_str()?.split(' ').next())
            .collect();
        let expected: Vec<_> = (first..=last)
            .map(|number| format!("{MARKER_PREFIX}{}-{number}", self.name))
            .collect();
        ensure!(
            markers
                .iter()
                .copied()
                .eq(expected.iter().map(|marker| Some(marker.as_str()))),
            "{markers:?} instead of {first} to {last}"
        );
        Ok(())
    }
}
