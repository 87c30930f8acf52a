//! Finds the last saved rules, subscriptions and revocations of a hub, without its log.
//!
//! They are in the hub's checkpoint sets. So that their loss does not look like a hub that never had any, the key-value
//! stream has an entry `defined.<epoch>` for each log: a u64, little-endian, with an offset up to which the newest set
//! covers the log at least. It is 0 if the hub has none.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Buf as _;
use oncewire_core::hub::StoredParts;
use oncewire_core::log::{
    CHECKPOINT_VERSION, CheckpointError, CheckpointKey, DefinitionsCheckpoint, LogEpoch, Offset,
};
use oncewire_protocol::wire::HubName;

use super::NatsStore;
use super::checkpoints::CheckpointSets;
use super::client::connection::Connection;
use super::key_value::{KeyValueStore, defined_key};
use super::layout::StreamKind;
use crate::store::CheckpointChange;
use crate::store::error::{Result, unknown_version};

/// Writes a log's `defined` entry.
pub struct DefinedMark {
    connection: Arc<Connection>,
    epoch: LogEpoch,
    /// The value that this process has stored last, or `u64::MAX` if it is unknown.
    stored: AtomicU64,
}

impl DefinedMark {
    pub fn new(connection: &Arc<Connection>, epoch: LogEpoch) -> Self {
        Self {
            connection: Arc::clone(connection),
            epoch,
            stored: AtomicU64::new(u64::MAX),
        }
    }

    /// Returns the entry's value for the definitions that `changes` save, if they save any.
    pub fn value_of(changes: &[CheckpointChange]) -> Option<Offset> {
        for change in changes {
            if let CheckpointChange::Save { key, bytes, .. } = change
                && CheckpointKey::parse(key) == Some(CheckpointKey::Definitions)
            {
                let definitions = DefinitionsCheckpoint::decode(bytes.clone()).ok()?;
                return Some(definitions.defined_end());
            }
        }
        None
    }

    /// Sets the entry. The definitions must be stored first.
    pub async fn write(&self, Offset(end): Offset) -> Result<()> {
        if self.stored.swap(u64::MAX, Ordering::Relaxed) != end {
            let keys = KeyValueStore::new(&self.connection);
            let key = defined_key(self.epoch);
            let put = || keys.put(&key, end.to_le_bytes().to_vec());
            self.connection.with_retries(put).await?;
        }
        self.stored.store(end, Ordering::Relaxed);
        Ok(())
    }
}

impl NatsStore {
    /// Returns the newest checkpoint parts that have a hub's rules, subscriptions and revocations, even if its log is lost.
    /// If it had some and they can't be read, [`StoredParts::into_emptied`] says so.
    ///
    /// # Errors
    /// Fails if NATS does not respond, or if a newer build has written the parts.
    pub async fn saved_parts(&self, hub: &HubName) -> Result<StoredParts> {
        let connection = &self.connection;
        for epoch in connection.with_retries(|| self.losses.epochs(hub)).await? {
            if let Some(parts) = self.saved_parts_in(hub, epoch).await? {
                return Ok(parts);
            }
        }
        // Every hub saves its definitions when it starts. So NATS has lost them.
        Ok(StoredParts::new(false, Offset(0)))
    }

    /// Returns `None` if nothing shows that the log of `epoch` has saved anything.
    async fn saved_parts_in(&self, hub: &HubName, epoch: LogEpoch) -> Result<Option<StoredParts>> {
        let connection = &self.connection;
        // Read the entry first, so that the sets are at least as recent.
        let key = defined_key(epoch);
        let entry = connection.with_retries(|| self.keys.get(&key)).await?;
        let defined_end = entry.map(|mut bytes| bytes.try_get_u64_le().unwrap_or(1));
        let stream = StreamKind::Checkpoints.stream(connection);
        let location = format!("NATS stream {}", stream.name);
        let subject = StreamKind::Hub(hub.clone()).checkpoint_subject(&connection.settings);
        let sets = CheckpointSets::new(stream, format!("{subject}.{:032x}", epoch.0));
        let keys = [CheckpointKey::Hub, CheckpointKey::Definitions];
        let set = match sets.load_newest_with(&keys).await {
            Err(error) if error.is_damaged() => {
                return Ok(Some(StoredParts::new(false, Offset(0))));
            }
            set => set?,
        };
        if set.is_empty() && defined_end.is_none() {
            return Ok(None);
        }
        let mut parts = StoredParts::new(true, Offset(0));
        parts.expect_definitions(Offset(defined_end.unwrap_or(0)));
        for (key, part) in set {
            let outcome = parts.load(&key, part.covered_offset, part.bytes);
            if let Err(CheckpointError::UnknownVersion(version)) = outcome {
                return Err(unknown_version(location, version, CHECKPOINT_VERSION));
            }
        }
        Ok(Some(parts))
    }
}
