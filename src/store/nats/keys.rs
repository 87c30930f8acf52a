//! The stream of small values: the secret, and a note for each hub of how far its log has come.
//!
//! The note lets a start find a hub's stream that was wiped or restored while no gateway ran. It is the epoch as u128 and a
//! sequence as u64, both little-endian. It can't show that all streams were restored together.

use std::sync::Arc;
use std::time::Duration;

use async_nats::{HeaderMap, header};
use bytes::{Buf, Bytes};
use oncewire_protocol::log::LogEpoch;
use oncewire_protocol::wire::HubName;

use super::connection::{ANSWER_WAIT, Connection};
use super::errors::{Result, damaged};
use super::feed::Feed;
use super::layout::Kind;
use super::settings::{hub_of_token, token};
use super::stream::Stream;

/// How often the note of a hub is renewed while its log grows.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(super) struct Keys(Stream);

impl Keys {
    pub fn new(connection: &Arc<Connection>) -> Self {
        Self(Kind::Keys.stream(connection))
    }

    /// One attempt to read the secret, or to be the first who makes it.
    pub async fn secret(&self) -> Result<[u8; 32]> {
        let subject = self.0.connection.settings.subject("keys.reconnection");
        if let Some(stored) = self.0.last(&subject).await? {
            return stored.bytes[..]
                .try_into()
                .map_err(|_| damaged(&self.0.name, "the secret is not 32 bytes long"));
        }
        let (secret, mut only_first) = (rand::random::<[u8; 32]>(), HeaderMap::new());
        only_first.insert(header::NATS_EXPECTED_LAST_SUBJECT_SEQUENCE, "0");
        self.0
            .connection
            .publish(&subject, Some(only_first), Bytes::copy_from_slice(&secret), ANSWER_WAIT)
            .await?;
        Ok(secret)
    }

    /// The hubs that have a note.
    pub async fn hubs(&self) -> Result<Vec<HubName>> {
        let tokens = self.0.tokens_below(&self.0.connection.settings.subject("keys.hub")).await?;
        Ok(tokens.iter().filter_map(|(token, _)| hub_of_token(token)).collect())
    }

    /// A hub's epoch, and a sequence that its stream has had.
    pub async fn note(&self, hub: &HubName) -> Result<Option<(LogEpoch, u64)>> {
        let Some(mut stored) = self.0.last(&self.subject(hub)).await? else { return Ok(None) };
        let note = stored.bytes.try_get_u128_le().map(LogEpoch).ok().zip(stored.bytes.try_get_u64_le().ok());
        note.map(Some).ok_or_else(|| damaged(&self.0.name, format!("the note of hub {hub} is too short")))
    }

    /// One attempt to note where a feed stands.
    pub async fn write_note(&self, hub: &HubName, feed: &Feed) -> Result<()> {
        let note = [&feed.source.epoch.0.to_le_bytes()[..], &feed.state.lock().last.to_le_bytes()].concat();
        self.0.connection.publish(&self.subject(hub), None, note.into(), ANSWER_WAIT).await.map(drop)
    }

    /// Renews a hub's note until its feed ends.
    pub async fn keep_note(self, hub: HubName, feed: Arc<Feed>) {
        let mut noted = 0;
        while tokio::time::timeout(NOTE_INTERVAL, feed.until(|_| None::<()>)).await.is_err() {
            let last = feed.state.lock().last;
            if last > noted && self.renew_note(&hub, &feed).await.is_ok() {
                noted = last;
            }
        }
    }

    /// Asks the leader first, so that a gateway that wakes up late does not bring back the note of a removed hub.
    pub async fn renew_note(&self, hub: &HubName, feed: &Feed) -> Result<()> {
        feed.ask_leader().await??;
        self.write_note(hub, feed).await
    }

    pub async fn delete_note(&self, hub: &HubName) -> Result<()> {
        self.0.purge(Some(&self.subject(hub)), None).await
    }

    fn subject(&self, hub: &HubName) -> String {
        self.0.connection.settings.subject(&format!("keys.hub.{}", token(hub)))
    }
}
