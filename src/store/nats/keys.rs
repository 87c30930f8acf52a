//! A key-value stream for small values: the reconnection secret, each log's *note* (its high-water mark), and
//! the entries of `losses.rs`.
//!
//! A note lets a starting gateway detect a stream that was wiped or restored while no gateway ran. It holds
//! the epoch as u128 and a sequence as u64, both little-endian. It can't detect that all streams were
//! restored together.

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

/// The interval at which a log's note is updated while the log grows.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);
/// The number of successive leaders to ask before the secret is considered lost.
const SECRET_LEADERS_MAX: usize = 3;

#[derive(Clone)]
pub(super) struct Keys(Stream);

impl Keys {
    pub fn new(connection: &Arc<Connection>) -> Self {
        Self(Kind::Keys.stream(connection))
    }

    /// Reads the reconnection secret, or creates it if there is none. Does not retry, and fails if another
    /// gateway creates the secret first.
    pub async fn secret(&self) -> Result<[u8; 32]> {
        let subject = self.0.connection.settings.subject("keys.reconnection");
        let mut stored = self.0.last(&subject).await?;
        let is_missing = stored.is_none() && self.0.info().await?.is_some_and(|info| info.state.last_seq > 0);
        if is_missing {
            // Another gateway may have just created it, or only this leader may lack it.
            for _ in 0..SECRET_LEADERS_MAX {
                stored = self.0.last(&subject).await?;
                if stored.is_some() {
                    break;
                }
                self.0.step_down().await;
            }
        }
        if let Some(stored) = stored {
            return stored.bytes[..]
                .try_into()
                .map_err(|_| damaged(&self.0.name, "the secret is not 32 bytes long"));
        }
        if is_missing {
            tracing::warn!(
                stream = self.0.name,
                "the reconnection secret is missing: sessions that used it are lost"
            );
        }
        let (secret, mut only_first) = (rand::random::<[u8; 32]>(), HeaderMap::new());
        only_first.insert(header::NATS_EXPECTED_LAST_SUBJECT_SEQUENCE, "0");
        self.0
            .connection
            .publish(&subject, Some(only_first), Bytes::copy_from_slice(&secret), ANSWER_WAIT)
            .await?;
        Ok(secret)
    }

    /// Returns the hubs that have a note.
    pub async fn hubs(&self) -> Result<Vec<HubName>> {
        self.hubs_below("hub").await
    }

    /// Returns the hubs that have a key `<parent>.<hub>`.
    pub async fn hubs_below(&self, parent: &str) -> Result<Vec<HubName>> {
        let tokens = self.0.tokens_below(&self.subject(parent)).await?;
        Ok(tokens.iter().filter_map(|(token, _)| hub_of_token(token)).collect())
    }

    /// Reads a value from the leader, without retrying.
    pub async fn get(&self, key: &str) -> Result<Option<Bytes>> {
        Ok(self.0.last(&self.subject(key)).await?.map(|stored| stored.bytes))
    }

    /// Stores a value, without retrying.
    pub async fn put(&self, key: &str, value: Vec<u8>) -> Result<()> {
        self.0.connection.publish(&self.subject(key), None, value.into(), ANSWER_WAIT).await.map(drop)
    }

    pub async fn delete(&self, key: &str) -> Result<()> {
        self.0.purge(Some(&self.subject(key)), None).await
    }

    /// Returns a log's epoch and a sequence that its stream has reached.
    pub async fn note(&self, kind: &Kind) -> Result<Option<(LogEpoch, u64)>> {
        let key = note_key(kind);
        let Some(mut bytes) = self.get(&key).await? else { return Ok(None) };
        let note = bytes.try_get_u128_le().map(LogEpoch).ok().zip(bytes.try_get_u64_le().ok());
        note.map(Some).ok_or_else(|| damaged(&self.0.name, format!("the note {key} is too short")))
    }

    /// Stores the fetcher's position as the log's note, without retrying.
    pub async fn write_note(&self, kind: &Kind, feed: &Feed) -> Result<()> {
        let note = [&feed.source.epoch.0.to_le_bytes()[..], &feed.state.lock().last.to_le_bytes()].concat();
        self.put(&note_key(kind), note).await
    }

    /// Updates a log's note periodically until its fetcher stops.
    pub async fn keep_note(self, kind: Kind, feed: Arc<Feed>) {
        let mut noted = 0;
        while tokio::time::timeout(NOTE_INTERVAL, feed.until(|_| None::<()>)).await.is_err() {
            let last = feed.state.lock().last;
            if last > noted && self.renew_note(&kind, &feed).await.is_ok() {
                noted = last;
            }
        }
    }

    /// Updates a log's note. Checks with the leader first, so that a gateway that was paused does not
    /// recreate the note of a removed hub.
    pub async fn renew_note(&self, kind: &Kind, feed: &Feed) -> Result<()> {
        feed.ask_leader().await??;
        self.write_note(kind, feed).await
    }

    pub async fn delete_note(&self, kind: &Kind) -> Result<()> {
        self.delete(&note_key(kind)).await
    }

    fn subject(&self, key: &str) -> String {
        self.0.connection.settings.subject(&format!("keys.{key}"))
    }
}

fn note_key(kind: &Kind) -> String {
    if let Kind::Hub(hub) = kind { format!("hub.{}", token(hub)) } else { "cluster".to_owned() }
}
