//! What is left of a hub whose durability was `os` when the machine crashed.
//!
//! Any of its records may be lost, so none is used. But `meta` is always synced, and has the rules, subscriptions and
//! revocations that were last saved.

use std::path::Path;
use std::time::SystemTime;

use oncewire_core::hub::StoredParts;
use oncewire_core::log::{BootId, CheckpointChange, CheckpointKey, Offset, Time};

use crate::store::embedded::disk::Disk;
use crate::store::embedded::errors::damaged;
use crate::store::embedded::frames::FrameWriter;
use crate::store::embedded::meta::{META_FILE, Meta, State, StoredMeta, WriteCache};
use crate::store::embedded::segments;
use crate::store::error::{Result, definite};
use crate::store::{StoreError, StoreErrorCause};

/// The checkpoint of a hub without records. The default keeps nothing.
#[derive(Default)]
pub struct EmptiedHub {
    /// The offset at which the log continues.
    end: Offset,
    checkpoint: Vec<CheckpointChange<String>>,
}

impl EmptiedHub {
    /// Reads what the hub in `directory` keeps, if `StoredLog::read` has found that it must be emptied. Returns `None` if
    /// it was being discarded, and so keeps nothing.
    ///
    /// # Errors
    /// Fails on an I/O error, or if it had rules, subscriptions or revocations that can't be read.
    pub fn read(disk: &dyn Disk, directory: &Path) -> Result<Option<Self>> {
        let meta = StoredMeta::read(disk, directory)?;
        if meta.state.unsynced == Some(WriteCache::default()) {
            return Ok(None);
        }
        let unreadable = || {
            let detail = "a reboot may have lost its records, and its rules, subscriptions and revocations can't be \
                          read. Restore a backup, or delete the hub with `oncewire log remove`";
            damaged(&directory.join(META_FILE), detail)
        };
        let mut parts = StoredParts::new(true, Offset(0));
        parts.expect_definitions(Offset(meta.state.defined_end));
        for entry in meta.snapshot("").into_entries() {
            let (key, part) = entry?;
            if CheckpointKey::parse(&key).is_some_and(is_needed) {
                let loaded = parts.load(&key, part.covered_offset, part.bytes);
                loaded.map_err(|_| unreadable())?;
            }
        }
        let end = parts.covered_end();
        if end == Offset(0) && meta.state.defined_end == 0 {
            return Ok(Some(Self::default()));
        }
        let since_1970 = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let now = Time(since_1970.as_millis() as u64);
        let changes = parts.into_emptied(end, BootId(rand::random()), now);
        let changes = changes.map_err(|_| unreadable())?.into_iter();
        let checkpoint = changes.map(CheckpointChange::with_string_key).collect();
        Ok(Some(Self { end, checkpoint }))
    }

    /// Returns the state of the hub's log, with a new epoch.
    pub fn state(&self) -> State {
        State {
            defined_end: self.end.0,
            synced_end: Some(self.end.0).filter(|end| *end > 0),
            ..State::new()
        }
    }

    /// Stores the hub durably in `directory`, which must have no segment. `meta` is replaced last.
    pub fn write(&self, disk: &dyn Disk, directory: &Path, state: &State) -> Result<()> {
        if self.end > Offset(0) {
            let path = segments::path(directory, self.end);
            FrameWriter::create(disk, &path, [0; 2], self.end.0, |_| Ok(()))?;
        }
        Meta::create(disk, directory, state, &self.checkpoint)
    }

    /// Returns the error that says what the next start of the hub in `directory` drops.
    pub fn loss(directory: &Path) -> StoreError {
        let detail = "the machine has restarted while the hub had unsynced writes (durability = \"os\"). \
                      The next start drops its sessions, messages, jobs, history and ids, and keeps only the rules, \
                      subscriptions and revocations that were last saved. Before that, `oncewire log repair` \
                      can keep what is still readable";
        definite(StoreErrorCause::HistoryLost {
            location: directory.display().to_string(),
            detail: detail.to_owned(),
        })
    }
}

/// Returns true if a part may have rules, subscriptions or revocations.
fn is_needed(key: CheckpointKey) -> bool {
    match key {
        CheckpointKey::Hub
        | CheckpointKey::Definitions
        | CheckpointKey::Revocations(_)
        | CheckpointKey::RevocationsCopy(_) => true,
        CheckpointKey::Chunk(_)
        | CheckpointKey::Requests(_)
        | CheckpointKey::Message(_)
        | CheckpointKey::Held(_)
        | CheckpointKey::History(_) => false,
    }
}
