//! A key-value stream for small values: the reconnection secret, each log's high-water mark, and the entries
//! of `losses.rs`, `definitions.rs` and `restore.rs`.
//!
//! A high-water mark lets a starting gateway detect a stream that was wiped or restored while no gateway ran.
//! It holds the log's epoch as u128 and the number (sequence) of a message in its stream as u64, both
//! little-endian. A restore of all streams together goes undetected, because it also restores the marks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_nats::{HeaderMap, header};
use bytes::{Buf, Bytes};
use oncewire_core::log::LogEpoch;
use oncewire_protocol::wire::HubName;
use serde::{Deserialize, Serialize};

use super::client::connection::{Connection, REQUEST_TIMEOUT};
use super::client::stream::Stream;
use super::errors::damaged;
use super::layout::StreamKind;
use super::records::fetcher::Fetcher;
use super::settings::{hub_of_token, hub_token, key_stream_of};
use crate::store::error::Result;
use crate::store::hub_list;

/// The interval at which a log's high-water mark is updated while the log grows.
const HIGH_WATER_INTERVAL: Duration = Duration::from_secs(10);
/// The number of successive leaders that are asked for a missing reconnection secret before it is considered
/// lost. A leader that lacks the secret is made to step down, so that another replica answers next.
const SECRET_LEADERS_MAX: usize = 3;

/// The key of the list of hubs that are being restored, in JSON. It is one entry, so that a command can take all its hubs
/// out of service at once.
const RESTORING_KEY: &str = "restoring";

/// The hubs that a command has taken out of service, to replace them.
pub type Restoring = BTreeMap<HubName, Replacement>;

/// How far a hub's replacement has got.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    /// The subcommand of `oncewire log` that must finish.
    pub command: String,
    /// The process that has taken the hub last. No other may go on with it.
    pub run_id: u128,
    /// The new epoch, from when pages may be stored under it until the hub's stream has it.
    pub epoch: Option<u128>,
    /// The first sequence of the new stream, once the new epoch's pages and checkpoint are complete.
    pub first_sequence: Option<u64>,
    /// Identifies the source of the new hub. It is set together with `first_sequence`. While this is `None`, the
    /// old hub is untouched.
    pub origin: Option<String>,
}

/// A handle to the key-value stream.
#[derive(Clone)]
pub struct KeyValueStore {
    stream: Stream,
    /// The `nats_prefix` of the gateways that the stream belongs to.
    prefix: String,
}

impl KeyValueStore {
    pub fn new(connection: &Arc<Connection>) -> Self {
        Self::of_set(connection, &connection.settings.prefix)
    }

    /// Returns the key-value stream of the gateways whose `nats_prefix` is `prefix`.
    pub fn of_set(connection: &Arc<Connection>, prefix: &str) -> Self {
        let stream = Stream {
            connection: Arc::clone(connection),
            name: key_stream_of(prefix),
        };
        Self {
            stream,
            prefix: prefix.to_owned(),
        }
    }

    /// Returns true if `hub` has a high-water mark, is marked as lost or is being restored. Returns false if this
    /// stream does not exist. Does not retry.
    pub async fn remembers(&self, hub: &HubName) -> Result<bool> {
        if self.stream.info_from_any_replica().await?.is_none() {
            return Ok(false);
        }
        let mark = self.high_water_mark(&StreamKind::Hub(hub.clone())).await?;
        Ok(mark.is_some()
            || self.get(&lost_key(hub)).await?.is_some()
            || self.restoring().await?.contains_key(hub))
    }

    /// Returns the hubs that are being restored. Does not retry.
    pub async fn restoring(&self) -> Result<Restoring> {
        let (_, hubs) = self.read_restoring().await?;
        Ok(hubs)
    }

    /// Changes the list of those hubs. Does not retry, and fails if another process has changed the list meanwhile.
    pub async fn update_restoring(&self, update: impl FnOnce(&mut Restoring)) -> Result<()> {
        let (sequence, old_hubs) = self.read_restoring().await?;
        let mut hubs = old_hubs.clone();
        update(&mut hubs);
        if hubs == old_hubs {
            return Ok(());
        }
        let bytes = hub_list::encode(&hubs).map_err(|error| damaged(&self.stream.name, error))?;
        let mut headers = HeaderMap::new();
        headers.insert(
            header::NATS_EXPECTED_LAST_SUBJECT_SEQUENCE,
            sequence.to_string(),
        );
        let subject = self.subject(RESTORING_KEY);
        self.stream
            .connection
            .publish(&subject, Some(headers), bytes.into(), REQUEST_TIMEOUT)
            .await?;
        Ok(())
    }

    /// Returns the list, and the sequence of its message, which is 0 if there is none.
    async fn read_restoring(&self) -> Result<(u64, Restoring)> {
        let subject = self.subject(RESTORING_KEY);
        let Some(message) = self.stream.last_message(&subject).await? else {
            return Ok((0, Restoring::new()));
        };
        let hubs = hub_list::decode(&message.bytes)
            .map_err(|error| damaged(&self.stream.name, format!("{subject}: {error}")))?;
        Ok((message.sequence, hubs))
    }

    /// Reads the reconnection secret, or creates it if there is none. Does not retry after an error, and
    /// fails if another gateway creates the secret first.
    ///
    /// If the secret is missing from a stream that has been written to, only the leader's replica may have
    /// lost it. So before creating a new one, this forces leader elections to look for the secret on other
    /// replicas.
    pub async fn secret(&self) -> Result<[u8; 32]> {
        let subject = self.subject("reconnection");
        let mut message = self.stream.last_message(&subject).await?;
        let may_be_lost = message.is_none()
            && self
                .stream
                .info()
                .await?
                .is_some_and(|info| info.state.last_seq > 0);
        if may_be_lost {
            // The stream has been written to, so the secret should exist. Another gateway may have just
            // created it, or it may be missing from the current leader's replica but present on others.
            for _ in 0..SECRET_LEADERS_MAX {
                message = self.stream.last_message(&subject).await?;
                if message.is_some() {
                    break;
                }
                self.stream.step_down().await;
            }
        }
        if let Some(message) = message {
            let secret = message.bytes[..].try_into();
            return secret
                .map_err(|_| damaged(&self.stream.name, "the secret is not 32 bytes long"));
        }
        if may_be_lost {
            tracing::warn!(
                stream = self.stream.name,
                "the reconnection secret is missing: sessions that used it are lost"
            );
        }
        let secret = rand::random::<[u8; 32]>();
        let mut create_only_headers = HeaderMap::new();
        create_only_headers.insert(header::NATS_EXPECTED_LAST_SUBJECT_SEQUENCE, "0");
        let bytes = Bytes::copy_from_slice(&secret);
        self.stream
            .connection
            .publish(&subject, Some(create_only_headers), bytes, REQUEST_TIMEOUT)
            .await?;
        Ok(secret)
    }

    /// Returns the hubs that have a high-water mark.
    pub async fn hubs(&self) -> Result<Vec<HubName>> {
        self.hubs_under("hub").await
    }

    /// Returns the hubs that have a key `<parent>.<hub>`.
    pub async fn hubs_under(&self, parent: &str) -> Result<Vec<HubName>> {
        let tokens = self.stream.tokens_under(&self.subject(parent)).await?;
        Ok(tokens
            .iter()
            .filter_map(|(token, _)| hub_of_token(token))
            .collect())
    }

    /// Reads a value from the stream's leader, without retrying.
    pub async fn get(&self, key: &str) -> Result<Option<Bytes>> {
        let message = self.stream.last_message(&self.subject(key)).await?;
        Ok(message.map(|message| message.bytes))
    }

    /// Stores a value, without retrying.
    pub async fn put(&self, key: &str, value: Vec<u8>) -> Result<()> {
        self.stream
            .connection
            .publish(&self.subject(key), None, value.into(), REQUEST_TIMEOUT)
            .await?;
        Ok(())
    }

    pub async fn delete(&self, key: &str) -> Result<()> {
        self.stream.purge(Some(&self.subject(key)), None).await
    }

    /// Returns a log's high-water mark, if it has one: the log's epoch and a sequence that its stream has
    /// reached.
    pub async fn high_water_mark(&self, kind: &StreamKind) -> Result<Option<(LogEpoch, u64)>> {
        let key = high_water_key(kind);
        let Some(mut bytes) = self.get(&key).await? else {
            return Ok(None);
        };
        let too_short_error = |_| {
            let detail = format!("the high-water mark {key} is too short");
            damaged(&self.stream.name, detail)
        };
        let epoch = bytes.try_get_u128_le().map_err(too_short_error)?;
        let sequence = bytes.try_get_u64_le().map_err(too_short_error)?;
        Ok(Some((LogEpoch(epoch), sequence)))
    }

    /// Sets a log's high-water mark to the last sequence that `fetcher` has read. Does not retry.
    pub async fn write_high_water_mark(&self, kind: &StreamKind, fetcher: &Fetcher) -> Result<()> {
        let last_sequence = fetcher.state.lock().last_sequence;
        self.put_high_water_mark(kind, fetcher.source.epoch, last_sequence)
            .await
    }

    /// Stores that the log of `epoch` has reached `sequence`. Does not retry.
    pub async fn put_high_water_mark(
        &self,
        kind: &StreamKind,
        epoch: LogEpoch,
        sequence: u64,
    ) -> Result<()> {
        let mut mark = epoch.0.to_le_bytes().to_vec();
        mark.extend_from_slice(&sequence.to_le_bytes());
        self.put(&high_water_key(kind), mark).await
    }

    /// Updates a log's high-water mark periodically until its fetcher stops.
    pub async fn maintain_high_water_mark(self, kind: StreamKind, fetcher: Arc<Fetcher>) {
        let mut written_sequence = 0;
        while tokio::time::timeout(HIGH_WATER_INTERVAL, fetcher.stopped())
            .await
            .is_err()
        {
            let last_sequence = fetcher.state.lock().last_sequence;
            if last_sequence > written_sequence
                && self.refresh_high_water_mark(&kind, &fetcher).await.is_ok()
            {
                written_sequence = last_sequence;
            }
        }
    }

    /// Updates a log's high-water mark. Checks with the stream's leader first that the log still exists, so
    /// that a gateway that was paused does not recreate the high-water mark of a removed hub.
    pub async fn refresh_high_water_mark(
        &self,
        kind: &StreamKind,
        fetcher: &Fetcher,
    ) -> Result<()> {
        fetcher.query_leader().await??;
        self.write_high_water_mark(kind, fetcher).await
    }

    pub async fn delete_high_water_mark(&self, kind: &StreamKind) -> Result<()> {
        self.delete(&high_water_key(kind)).await
    }

    fn subject(&self, key: &str) -> String {
        format!("{}.keys.{key}", self.prefix)
    }
}

/// Returns the key of the entry that marks a hub as lost.
pub fn lost_key(hub: &HubName) -> String {
    format!("lost.{}", hub_token(hub))
}

/// Returns the key of the entry that says whether a log has saved definitions.
pub fn defined_key(LogEpoch(epoch): LogEpoch) -> String {
    format!("defined.{epoch:032x}")
}

fn high_water_key(kind: &StreamKind) -> String {
    if let StreamKind::Hub(hub) = kind {
        format!("hub.{}", hub_token(hub))
    } else {
        "cluster".to_owned()
    }
}
