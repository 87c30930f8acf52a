//! An in-memory log with a durable prefix and checkpoints. The world decides the outcome of each append.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use oncewire_core::hub::AppendId;
use oncewire_core::log::{
    Body, CheckpointChange, FailureCertainty, LogEpoch, Offset, Record, RecordError, WebhookRecord,
};
use oncewire_protocol::wire::ConnectionId;

/// The epoch in positions. Worlds that use positions lose no history, so it never changes.
pub const EPOCH: LogEpoch = LogEpoch(u128::MAX);

/// The originator of an append.
#[derive(Debug)]
pub enum Appender {
    /// The process itself, for its `Booted` record.
    Boot,
    /// The hub.
    Hub(AppendId),
}

/// The outcome of an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendOutcome {
    /// All records are stored.
    Lands,
    /// The append definitely fails.
    Refused,
    /// The outcome is reported as unknown. This many records are stored now.
    InDoubt(usize),
    /// The outcome is reported as unknown. This many records are stored after this many milliseconds.
    Late(usize, u64),
}

impl AppendOutcome {
    /// Returns the failure to report to the appender, if any.
    pub fn failure(self) -> Option<FailureCertainty> {
        match self {
            Self::Lands => None,
            Self::Refused => Some(FailureCertainty::Definite),
            Self::InDoubt(_) | Self::Late(..) => Some(FailureCertainty::Indefinite),
        }
    }
}

/// An append in flight.
#[derive(Debug)]
pub struct Append {
    /// The originator.
    pub appender: Appender,
    /// The records to append.
    pub records: Vec<Arc<Record>>,
    /// The outcome, which is drawn in advance.
    pub outcome: AppendOutcome,
}

#[derive(Debug)]
struct StoredRecord {
    offset: Offset,
    record: Arc<Record>,
    bytes: Bytes,
}

/// The log of one hub. It outlives the gateway's processes.
#[derive(Debug, Default)]
pub struct Log {
    /// The log's epoch, to which reconnection tokens are bound.
    pub epoch: u64,
    /// True while a sync is in progress.
    pub is_syncing: bool,
    stored: Vec<StoredRecord>,
    /// Records before this index are trimmed. They can't be read, but a backup may still have them.
    first_index: usize,
    checkpoints: Checkpoints,
    /// The durable count, first index and checkpoints before each checkpoint change, to simulate restoring a
    /// backup.
    backups: Vec<(usize, usize, Checkpoints)>,
    durable_count: usize,
    next_offset: u64,
    keys: BTreeSet<(u128, u64)>,
}

/// The covered offset and the bytes of each checkpoint, by term and key.
type Checkpoints = BTreeMap<(Offset, String), (Offset, Bytes)>;

impl Log {
    /// Stores a record at the end, after skipping `gap` offsets. Returns true if it duplicates an earlier
    /// record.
    pub fn land(&mut self, record: &Arc<Record>, gap: u64) -> bool {
        let offset = Offset(self.next_offset + gap);
        self.next_offset = offset.0 + 1;
        self.stored.push(StoredRecord {
            offset,
            record: Arc::clone(record),
            bytes: record.encode(),
        });
        let key = record.key.append;
        !self.keys.insert((key.boot.0, key.counter))
    }

    /// Returns true if the log has a record that was proposed later in the same boot.
    pub fn has_later_record(&self, record: &Record) -> bool {
        let key = record.key.append;
        let later = (key.boot.0, key.counter + 1)..=(key.boot.0, u64::MAX);
        self.keys.range(later).next().is_some()
    }

    /// Makes all stored records durable.
    pub fn sync(&mut self) {
        self.is_syncing = false;
        self.durable_count = self.stored.len();
    }

    /// Returns true if a stored record is not durable yet.
    pub fn needs_sync(&self) -> bool {
        self.durable_count < self.stored.len()
    }

    /// Returns the number of durable records.
    pub fn durable_count(&self) -> usize {
        self.durable_count
    }

    /// Returns the number of stored records, durable or not.
    pub fn landed_count(&self) -> usize {
        self.stored.len()
    }

    /// The index of the first record that is not trimmed.
    pub fn first_index(&self) -> usize {
        self.first_index
    }

    /// Returns the offset after all stored records.
    pub fn end(&self) -> Offset {
        Offset(self.next_offset)
    }

    /// Returns the index of the first record after an offset.
    pub fn index_after(&self, offset: Offset) -> usize {
        self.stored
            .partition_point(|stored| stored.offset <= offset)
    }

    /// The offset of a record, trimmed or not.
    pub fn offset_at(&self, index: usize) -> Option<Offset> {
        self.stored.get(index).map(|stored| stored.offset)
    }

    /// The record at an offset, if it is not trimmed.
    pub fn record_at(&self, offset: Offset) -> Option<&Record> {
        let at = self
            .stored
            .binary_search_by_key(&offset, |stored| stored.offset)
            .ok()?;
        (at >= self.first_index).then(|| &*self.stored[at].record)
    }

    /// Iterates over the durable records from an offset on. Returns `None` if one of them is trimmed.
    pub fn durable_from(&self, from: Offset) -> Option<impl Iterator<Item = (Offset, &Record)>> {
        let at = self.stored.partition_point(|stored| stored.offset < from);
        let records = self.stored[..self.durable_count].iter().skip(at);
        (at >= self.first_index).then(|| records.map(|stored| (stored.offset, &*stored.record)))
    }

    /// Trims the records before an offset. Returns false if they all were trimmed already.
    pub fn trim(&mut self, before: Offset) -> bool {
        let at = self.stored.partition_point(|stored| stored.offset < before);
        let has_effect = at > self.first_index;
        self.first_index = self.first_index.max(at);
        has_effect
    }

    /// Stores checkpoints and deletes others.
    pub fn change_checkpoints(&mut self, term: Offset, changes: Vec<CheckpointChange>) {
        self.backups.push((
            self.durable_count,
            self.first_index,
            self.checkpoints.clone(),
        ));
        for change in changes {
            match change {
                CheckpointChange::Save {
                    key,
                    covered_offset: covers,
                    bytes,
                } => {
                    self.checkpoints
                        .insert((term, key.to_string()), (covers, bytes));
                }
                CheckpointChange::Delete { key } => {
                    self.checkpoints.remove(&(term, key.to_string()));
                }
            }
        }
    }

    /// Deletes the checkpoints of earlier leaders.
    pub fn remove_sets_before(&mut self, term: Offset) {
        self.checkpoints.retain(|(of, _), _| *of >= term);
    }

    /// Returns the key, covered offset and bytes of each checkpoint. For a shared log, returns only the
    /// newest finished set.
    pub fn checkpoints(&self, is_shared: bool) -> impl Iterator<Item = (String, Offset, Bytes)> {
        let finished = self
            .checkpoints
            .keys()
            .rev()
            .find(|(_, key)| key == "hub")
            .map(|(term, _)| *term);
        let set = self
            .checkpoints
            .iter()
            .filter(move |((term, _), _)| !is_shared || Some(*term) == finished);
        set.map(|((_, key), (covers, bytes))| (key.clone(), *covers, bytes.clone()))
    }

    /// The records between two indexes.
    pub fn read(&self, from: usize, to: usize) -> Vec<(Offset, Arc<Record>)> {
        self.stored[from..to]
            .iter()
            .map(|stored| (stored.offset, Arc::clone(&stored.record)))
            .collect()
    }

    /// Returns true if a record up to `up_to` says that the application was notified of the session's end.
    pub fn has_notified(&self, connection_id: &ConnectionId, up_to: Offset) -> bool {
        let mut stored = self
            .stored
            .iter()
            .take_while(|stored| stored.offset <= up_to);
        stored.any(|stored| match &stored.record.body {
            Body::Webhook(WebhookRecord::Notified { connection_ids }) => {
                connection_ids.contains(connection_id)
            }
            _ => false,
        })
    }

    /// Simulates a crash that keeps only the first `kept_records` records.
    pub fn crash(&mut self, kept_records: usize) {
        self.is_syncing = false;
        self.stored.truncate(kept_records);
        // Losing durable records means that a backup was restored, so restore the checkpoints of that time
        // too.
        while self.durable_count > kept_records
            && let Some((durable, first, checkpoints)) = self.backups.pop()
        {
            (self.durable_count, self.first_index, self.checkpoints) =
                (durable, first, checkpoints);
        }
        self.durable_count = self.stored.len();
        let keys = self.stored.iter().map(|stored| stored.record.key.append);
        self.keys = keys.map(|key| (key.boot.0, key.counter)).collect();
    }

    /// Reads everything back from its bytes, as a new process does.
    ///
    /// # Errors
    /// A record does not decode.
    pub fn reopen(&mut self) -> Result<(), RecordError> {
        for stored in &mut self.stored {
            let read = Record::decode(&stored.bytes)?;
            if read != *stored.record {
                return Err(RecordError::Damaged(
                    "it decodes to a different record".to_owned(),
                ));
            }
            stored.record = Arc::new(read);
        }
        Ok(())
    }
}
