//! Reads and writes the checkpoint sets of one log. Each term's set has its own subject and a single writing
//! process. `set.rs` defines the format.
//!
//! When a set's stored size exceeds twice the size of its live parts, the writer compacts it: it writes the
//! whole set as one *base* and purges the earlier messages. Like loading at startup, this briefly needs twice
//! the set's size in memory.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use futures_util::future::try_join_all;
use oncewire_protocol::log::{CheckpointKey, Offset};
use tokio::sync::Mutex;

use super::connection::ANSWER_WAIT;
use super::errors::{Result, damaged, definite, in_doubt};
use super::set::{PART_HEADER_BYTES, PIECE_BYTES, PIECE_HEADER_BYTES, Set, pieces};
use super::space::Priority;
use super::stream::{READ_BYTES, Stream};
use crate::store::{Checkpoint, CheckpointChange, StoreError};

/// A set is compacted only if it exceeds twice its live size by more than this many bytes.
pub(super) const SLACK_BYTES: usize = 4 << 20;
/// In a small store the slack is its capacity divided by this instead, so that the sets of many hubs can't
/// fill it.
const SLACK_DIVISOR: u64 = 1024;
/// A write with at most this many bytes of unacknowledged messages has the priority of a checkpoint, so that
/// one idle session can't block the trim of a full store.
const FEW_COPIES_BYTES: usize = 64 << 10;
/// The maximum number of pieces in flight. It is small because the batchers share the connection.
const PIECES_IN_FLIGHT: usize = 4;
/// The number of attempts to read the sets before a missing write counts as damage. A concurrent purge can
/// make a write seem missing.
const LOAD_ATTEMPTS: usize = 5;

pub(super) struct Sets {
    stream: Stream,
    /// The subject prefix. A set's subject is `<subject>.<term>`.
    subject: String,
    writer: Mutex<Option<Writer>>,
}

/// The state of the set that this process writes. The counts include the unsent write.
#[derive(Default)]
struct Writer {
    term: Offset,
    number: u64,
    part_bytes: HashMap<String, usize>,
    live_bytes: usize,
    stored_bytes: usize,
    /// The minimum number of messages that NATS must hold for this set.
    messages: u64,
    /// The pieces of the latest write, until it is stored. No later write may overtake it.
    unsent: Vec<Bytes>,
    unsent_is_base: bool,
}

impl Writer {
    /// Updates the live size for a saved part, or for a deleted one if `bytes` is `None`.
    fn count(&mut self, key: &str, bytes: Option<&Bytes>) {
        self.live_bytes -= self.part_bytes.remove(key).unwrap_or(0);
        if let Some(size) = bytes.map(|bytes| PART_HEADER_BYTES + key.len() + bytes.len()) {
            self.live_bytes += size;
            self.part_bytes.insert(key.to_owned(), size);
        }
    }
}

impl Sets {
    pub fn new(stream: Stream, subject: String) -> Self {
        Self { stream, subject, writer: Mutex::default() }
    }

    /// Returns the newest complete set of checkpoints. A set is complete once it has the hub-wide entry.
    pub async fn newest(&self) -> Result<BTreeMap<String, Checkpoint>> {
        'attempts: for _ in 0..LOAD_ATTEMPTS {
            for term in self.terms().await?.into_keys().rev() {
                let Some(set) = self.read(term).await? else { continue 'attempts };
                if set.parts.contains_key(&CheckpointKey::Hub.to_string()) {
                    return Ok(set.parts);
                }
            }
            return Ok(BTreeMap::new());
        }
        Err(self.damage())
    }

    /// Applies changes atomically to the set of `term`.
    pub async fn write(&self, term: Offset, changes: Vec<CheckpointChange>) -> Result<()> {
        let mut writer = self.writer.lock().await;
        let writer = match &mut *writer {
            Some(writer) if writer.term == term => writer,
            other => other.insert(self.writer_of(term).await?),
        };
        self.prepare(writer).await.map_err(|error| definite(error.cause))?;
        let (space, (priority, bytes)) = (&self.stream.connection.space, classify(&changes));
        space.measure_if_due().await;
        space.check(priority, bytes)?;
        let claim = space.claim(bytes);
        let (hub, mut ends_round) = (CheckpointKey::Hub.to_string(), false);
        for change in &changes {
            match change {
                CheckpointChange::Save { key, bytes, .. } => {
                    ends_round |= *key == hub;
                    writer.count(key, Some(bytes));
                }
                CheckpointChange::Delete { key } => writer.count(key, None),
            }
        }
        self.begin_write(writer, false, changes);
        self.finish_write(writer).await.map_err(in_doubt)?;
        space.note_stored(priority, bytes);
        drop(claim);
        // The caller trims the log after a complete checkpoint, so check that its earlier writes are still
        // stored.
        if ends_round && self.terms().await.map_err(in_doubt)?.get(&term) < Some(&writer.messages) {
            return Err(in_doubt(self.damage()));
        }
        Ok(())
    }

    /// Deletes the sets of lower terms.
    pub async fn forget_before(&self, term: Offset) -> Result<()> {
        for old in self.terms().await?.into_keys().filter(|old| *old < term) {
            self.stream.purge(Some(&self.subject_of(old)), None).await?;
        }
        Ok(())
    }

    async fn writer_of(&self, term: Offset) -> Result<Writer> {
        let mut writer = Writer { term, ..Writer::default() };
        if self.terms().await?.contains_key(&term) {
            let set = self.read(term).await?.ok_or_else(|| self.damage())?;
            (writer.number, writer.stored_bytes) = (set.number, set.stored_bytes);
            set.parts.iter().for_each(|(key, part)| writer.count(key, Some(&part.bytes)));
        }
        Ok(writer)
    }

    /// Retries a failed write, then compacts the set if it has grown too large.
    async fn prepare(&self, writer: &mut Writer) -> Result<()> {
        self.finish_write(writer).await?;
        let space = &self.stream.connection.space;
        let slack = (space.capacity() / SLACK_DIVISOR).min(SLACK_BYTES as u64) as usize;
        // Postpone a compaction that does not fit: the deletes that shrink the set must still get through.
        if writer.stored_bytes <= 2 * writer.live_bytes + slack
            || space.check(Priority::Checkpoint, writer.live_bytes).is_err()
        {
            return Ok(());
        }
        let _claim = space.claim(writer.live_bytes);
        let set = self.read(writer.term).await?.filter(|set| set.number == writer.number);
        let parts = set.ok_or_else(|| self.damage())?.parts.into_iter();
        (writer.stored_bytes, writer.messages) = (0, 0);
        let saves =
            parts.map(|(key, Checkpoint { covers, bytes })| CheckpointChange::Save { key, covers, bytes });
        self.begin_write(writer, true, saves);
        self.finish_write(writer).await
    }

    fn begin_write(
        &self,
        writer: &mut Writer,
        is_base: bool,
        changes: impl IntoIterator<Item = CheckpointChange>,
    ) {
        let room = self.stream.connection.payload_bytes_max().saturating_sub(PIECE_HEADER_BYTES);
        writer.number += 1;
        writer.unsent = pieces(writer.number, is_base, changes, room.clamp(1, PIECE_BYTES));
        writer.unsent_is_base = is_base;
        writer.stored_bytes += writer.unsent.iter().map(Bytes::len).sum::<usize>();
        writer.messages += writer.unsent.len() as u64;
    }

    async fn finish_write(&self, writer: &mut Writer) -> Result<()> {
        let (connection, subject) = (&self.stream.connection, self.subject_of(writer.term));
        let mut sequences = Vec::new();
        for pieces in writer.unsent.chunks(PIECES_IN_FLIGHT) {
            let sending = pieces.iter().map(|piece| {
                connection.patiently(|| connection.publish(&subject, None, piece.clone(), ANSWER_WAIT))
            });
            sequences.extend(try_join_all(sending).await?);
        }
        writer.unsent.clear();
        match sequences.into_iter().min() {
            Some(first) if writer.unsent_is_base => self.stream.purge(Some(&subject), Some(first)).await,
            _ => Ok(()),
        }
    }

    /// Reads a set up to its last message on the leader. Returns `None` if the set or any write is missing.
    async fn read(&self, term: Offset) -> Result<Option<Set>> {
        let (connection, subject) = (&self.stream.connection, &self.subject_of(term));
        let Some(last) = connection.patiently(|| self.stream.last(subject)).await? else { return Ok(None) };
        let (mut set, mut next) = (Set::default(), 1);
        while next <= last.sequence {
            let read = || async move {
                let direct = self.stream.read_direct(subject, next, READ_BYTES).await?;
                Ok(if direct.is_empty() {
                    Vec::from_iter(self.stream.next(subject, next).await?)
                } else {
                    direct
                })
            };
            let mut messages = connection.patiently(read).await?;
            messages.retain(|message| message.sequence <= last.sequence);
            if messages.is_empty() {
                return Ok(None);
            }
            for message in messages {
                next = message.sequence + 1;
                set.take(message.bytes).ok_or_else(|| self.damage())?;
            }
        }
        Ok(Some(set).filter(Set::is_whole))
    }

    /// Returns the terms that have a set, each with the set's message count.
    async fn terms(&self) -> Result<BTreeMap<Offset, u64>> {
        let tokens = self.stream.tokens_below(&self.subject).await?;
        Ok(tokens
            .into_iter()
            .filter_map(|(term, messages)| Some((Offset(term.parse().ok()?), messages)))
            .collect())
    }

    fn subject_of(&self, term: Offset) -> String {
        format!("{}.{}", self.subject, term.0)
    }

    fn damage(&self) -> StoreError {
        let advice =
            "If two gateways still serve the hub, restart the one that leads it: the other writes a new set";
        damaged(
            &self.stream.name,
            format!("checkpoints under {} are missing or damaged. {advice}", self.subject),
        )
    }
}

/// Returns the priority and the approximate size of a write.
fn classify(changes: &[CheckpointChange]) -> (Priority, usize) {
    let (mut copied, mut size) = (0, 0);
    for change in changes {
        let (CheckpointChange::Save { key, .. } | CheckpointChange::Delete { key }) = change;
        size += PART_HEADER_BYTES + key.len();
        if let CheckpointChange::Save { bytes, .. } = change {
            size += bytes.len();
            if matches!(CheckpointKey::parse(key), Some(CheckpointKey::Message(_))) {
                copied += bytes.len();
            }
        }
    }
    (if copied > FEW_COPIES_BYTES { Priority::MessageCopy } else { Priority::Checkpoint }, size)
}
