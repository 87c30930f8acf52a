//! Reads and writes the checkpoint sets of one log. Each term's set has its own subject and a single writing
//! process. A set holds one hub's state as keyed entries, called parts. It is stored as a series of writes,
//! each split into pieces of one NATS message (see `format.rs`).
//!
//! A set's live size is the size of the parts that are not replaced or deleted. When the stored size
//! exceeds twice the live size plus some slack, the writer compacts the set: it stores all parts in one
//! write, called a base, and purges the earlier messages. A compaction briefly needs twice the set's size
//! in memory, as does loading the set at startup. An erasure compacts the set whatever its size.

pub mod format;

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use futures_util::future::try_join_all;
use oncewire_core::log::{CheckpointKey, Offset};
use tokio::sync::Mutex;

use super::client::connection::REQUEST_TIMEOUT;
use super::client::space::Priority;
use super::client::stream::Stream;
use super::errors::damaged;
use crate::store::error::{Result, definite, in_doubt};
use crate::store::{Checkpoint, CheckpointChange, StoreError};
use format::{
    CheckpointSet, PART_HEADER_BYTES, PIECE_BYTES, PIECE_HEADER_BYTES, encode_pieces, split_again,
};

/// The upper limit of the compaction slack, the number of bytes by which a set's stored size may exceed
/// twice its live size before a compaction is due.
pub const COMPACTION_SLACK_BYTES: usize = 4 << 20;
/// The compaction slack is also at most the storage capacity of NATS divided by this number, so that the
/// slack of many hubs can't fill a small store.
const COMPACTION_SLACK_DIVISOR: u64 = 1024;
/// A write that copies at most this many bytes of sessions' unacknowledged messages (R13) gets
/// `Priority::Checkpoint`. Larger copies get `Priority::MessageCopy`, which is refused sooner when space is
/// short. If small copies were treated like large ones, a nearly full store could refuse to copy the few
/// messages of one idle session, and the log could then not be trimmed.
const SMALL_COPY_BYTES_MAX: usize = 64 << 10;
/// The maximum number of pieces that one writer sends before it waits for NATS to confirm them. It is small
/// so that pieces do not delay appends, which use the same connection.
const PIECES_IN_FLIGHT: usize = 4;
/// The number of attempts to read the sets before a missing write counts as damage. A concurrent purge can
/// make a write seem missing.
const LOAD_ATTEMPTS: usize = 5;

/// The checkpoint sets of one log, one for each term.
pub struct CheckpointSets {
    stream: Stream,
    /// A set's subject is `<subject_prefix>.<term>`.
    subject_prefix: String,
    /// The writer of the set that this process wrote to last, or `None` before the first write.
    writer: Mutex<Option<SetWriter>>,
}

/// The state of the set that this process writes. Its sizes and counters already include the latest write,
/// even if that write is still in `unsent_pieces`.
#[derive(Default)]
struct SetWriter {
    term: Offset,
    /// The number of the set's latest write.
    write_number: u64,
    /// The encoded size of each part, by key.
    part_bytes: HashMap<String, usize>,
    /// The sum of `part_bytes`.
    live_bytes: usize,
    /// The size of the set's messages in NATS, including replaced and deleted parts.
    stored_bytes: usize,
    /// True if those messages may have a part that was replaced or deleted.
    has_old_parts: bool,
    /// The number of pieces that this writer has produced for the set, counted from its last base if it has
    /// written one. If NATS holds fewer messages for the set, some were lost.
    piece_count: u64,
    /// All pieces of the latest write, until NATS has confirmed every one of them, and empty afterwards.
    /// After a failure they are sent again before any later write.
    unsent_pieces: Vec<Bytes>,
    /// True if the write in `unsent_pieces` is a base.
    unsent_is_base: bool,
}

impl SetWriter {
    /// Updates the live size for a saved part, or for a deleted one if `bytes` is `None`.
    fn track_part(&mut self, key: &str, bytes: Option<&Bytes>) {
        if let Some(old_bytes) = self.part_bytes.remove(key) {
            self.live_bytes -= old_bytes;
            self.has_old_parts = true;
        }
        if let Some(size) = bytes.map(|bytes| PART_HEADER_BYTES + key.len() + bytes.len()) {
            self.live_bytes += size;
            self.part_bytes.insert(key.to_owned(), size);
        }
    }
}

impl CheckpointSets {
    pub fn new(stream: Stream, subject_prefix: String) -> Self {
        Self {
            stream,
            subject_prefix,
            writer: Mutex::default(),
        }
    }

    /// Returns the parts of the complete set with the highest term, or an empty map if no set is complete. A
    /// set is complete once it has its hub part (`CheckpointKey::Hub`).
    pub async fn load_newest(&self) -> Result<BTreeMap<String, Checkpoint>> {
        self.load_newest_with(&[CheckpointKey::Hub]).await
    }

    /// Returns the parts of the set with the highest term that has one of `keys`, or an empty map if none has.
    pub async fn load_newest_with(
        &self,
        keys: &[CheckpointKey],
    ) -> Result<BTreeMap<String, Checkpoint>> {
        'attempts: for _ in 0..LOAD_ATTEMPTS {
            for term in self.terms().await?.into_keys().rev() {
                let Some(set) = self.read(term).await? else {
                    continue 'attempts;
                };
                if keys
                    .iter()
                    .any(|key| set.parts.contains_key(&key.to_string()))
                {
                    return Ok(set.parts);
                }
            }
            return Ok(BTreeMap::new());
        }
        Err(self.damaged_error())
    }

    /// Applies changes atomically to the set of `term`. First finishes an earlier failed write, and compacts
    /// the set if needed. Fails without storing the changes if the store has too little space for their
    /// priority.
    pub async fn write(&self, term: Offset, changes: Vec<CheckpointChange>) -> Result<()> {
        let mut writer = self.writer.lock().await;
        let writer = match &mut *writer {
            Some(writer) if writer.term == term => writer,
            other => other.insert(self.load_writer(term).await?),
        };
        self.prepare(writer)
            .await
            .map_err(|error| definite(error.cause))?;
        let space = &self.stream.connection.space;
        let (priority, bytes) = classify(&changes);
        space.measure_if_due().await;
        space.check(priority, bytes)?;
        let claim = space.claim(bytes);
        let hub_key = CheckpointKey::Hub.to_string();
        let mut completes_set = false;
        for change in &changes {
            match change {
                CheckpointChange::Save { key, bytes, .. } => {
                    completes_set |= *key == hub_key;
                    writer.track_part(key, Some(bytes));
                }
                CheckpointChange::Delete { key } => writer.track_part(key, None),
            }
        }
        self.start_write(writer, false, changes);
        self.finish_write(writer).await.map_err(in_doubt)?;
        space.record_stored(priority, bytes);
        drop(claim);
        // The hub part completes a checkpoint, and the caller then trims the log. After that, a lost write
        // could no longer be rebuilt from the log's records. So check now that NATS still has all of the
        // set's writes.
        if completes_set
            && self.terms().await.map_err(in_doubt)?.get(&term) < Some(&writer.piece_count)
        {
            return Err(in_doubt(self.damaged_error()));
        }
        Ok(())
    }

    /// Deletes the sets of all terms before `term`.
    pub async fn delete_before(&self, term: Offset) -> Result<()> {
        for old_term in self
            .terms()
            .await?
            .into_keys()
            .filter(|old_term| *old_term < term)
        {
            self.stream
                .purge(Some(&self.subject_of(old_term)), None)
                .await?;
        }
        Ok(())
    }

    /// Returns true if the set that this process writes may still have a part that was replaced or deleted.
    pub async fn has_old_parts(&self) -> bool {
        let writer = self.writer.lock().await;
        writer.as_ref().is_some_and(|writer| writer.has_old_parts)
    }

    /// Compacts the set that this process writes, if it has such parts. Fails if NATS has no space for a base.
    pub async fn erase_old_parts(&self) -> Result<()> {
        let mut writer = self.writer.lock().await;
        let Some(writer) = writer.as_mut().filter(|writer| writer.has_old_parts) else {
            return Ok(());
        };
        self.finish_write(writer).await?;
        let space = &self.stream.connection.space;
        space.check(Priority::Checkpoint, writer.live_bytes)?;
        self.compact(writer).await
    }

    /// Creates the writer for `term`, continuing its set if one is stored.
    async fn load_writer(&self, term: Offset) -> Result<SetWriter> {
        let mut writer = SetWriter {
            term,
            ..SetWriter::default()
        };
        if self.terms().await?.contains_key(&term) {
            let set = self.read(term).await?.ok_or_else(|| self.damaged_error())?;
            writer.write_number = set.write_number;
            writer.stored_bytes = set.stored_bytes;
            writer.has_old_parts = true;
            for (key, part) in &set.parts {
                writer.track_part(key, Some(&part.bytes));
            }
        }
        Ok(writer)
    }

    /// Prepares the set for a new write: retries the previous write if it failed, then compacts the set if it
    /// has grown too large and NATS has space for a base.
    async fn prepare(&self, writer: &mut SetWriter) -> Result<()> {
        self.finish_write(writer).await?;
        let space = &self.stream.connection.space;
        let slack = (space.capacity() / COMPACTION_SLACK_DIVISOR).min(COMPACTION_SLACK_BYTES as u64)
            as usize;
        // If NATS has no space for the base, postpone the compaction rather than fail. A failure would also
        // block the caller's write, which may delete parts and so make the base small enough.
        if writer.stored_bytes <= 2 * writer.live_bytes + slack
            || space
                .check(Priority::Checkpoint, writer.live_bytes)
                .is_err()
        {
            return Ok(());
        }
        self.compact(writer).await
    }

    /// Stores a base, and purges the set's earlier messages. The previous write must be finished.
    async fn compact(&self, writer: &mut SetWriter) -> Result<()> {
        let _claim = self.stream.connection.space.claim(writer.live_bytes);
        let set = self
            .read(writer.term)
            .await?
            .filter(|set| set.write_number == writer.write_number);
        let parts = set.ok_or_else(|| self.damaged_error())?.parts.into_iter();
        writer.stored_bytes = 0;
        writer.piece_count = 0;
        let saves = parts.map(|(key, part)| CheckpointChange::Save {
            key,
            covered_offset: part.covered_offset,
            bytes: part.bytes,
        });
        self.start_write(writer, true, saves);
        self.finish_write(writer).await?;
        writer.has_old_parts = false;
        Ok(())
    }

    /// Encodes the next write into `unsent_pieces`, and adds it to the writer's counters. Sends nothing.
    fn start_write(
        &self,
        writer: &mut SetWriter,
        is_base: bool,
        changes: impl IntoIterator<Item = CheckpointChange>,
    ) {
        writer.write_number += 1;
        writer.unsent_pieces =
            encode_pieces(writer.write_number, is_base, changes, self.piece_bytes());
        writer.unsent_is_base = is_base;
        writer.stored_bytes += writer.unsent_pieces.iter().map(Bytes::len).sum::<usize>();
        writer.piece_count += writer.unsent_pieces.len() as u64;
    }

    /// Returns how many of a write's bytes fit in one piece.
    fn piece_bytes(&self) -> usize {
        self.stream
            .connection
            .payload_bytes_max()
            .saturating_sub(PIECE_HEADER_BYTES)
            .clamp(1, PIECE_BYTES)
    }

    /// Stores the writer's unsent pieces, if any. After a base, purges the messages before it.
    async fn finish_write(&self, writer: &mut SetWriter) -> Result<()> {
        let connection = &self.stream.connection;
        let subject = self.subject_of(writer.term);
        let piece_bytes = self.piece_bytes();
        if writer
            .unsent_pieces
            .first()
            .is_some_and(|piece| piece.len() > PIECE_HEADER_BYTES + piece_bytes)
        {
            // The pieces no longer fit, because the message size limit of NATS (`max_payload`) has been
            // lowered.
            let pieces = split_again(writer.write_number, &writer.unsent_pieces, piece_bytes);
            writer.piece_count =
                writer.piece_count - writer.unsent_pieces.len() as u64 + pieces.len() as u64;
            writer.unsent_pieces = pieces;
        }
        let mut sequences = Vec::new();
        for pieces in writer.unsent_pieces.chunks(PIECES_IN_FLIGHT) {
            let publishes = pieces.iter().map(|piece| {
                connection.with_retries(|| {
                    connection.publish(&subject, None, piece.clone(), REQUEST_TIMEOUT)
                })
            });
            sequences.extend(try_join_all(publishes).await?);
        }
        writer.unsent_pieces.clear();
        match sequences.into_iter().min() {
            Some(first) if writer.unsent_is_base => {
                self.stream.purge(Some(&subject), Some(first)).await
            }
            _ => Ok(()),
        }
    }

    /// Reads a set up to the last message that the stream's leader (a NATS server) has. Returns `None` if the
    /// set or any write is missing.
    async fn read(&self, term: Offset) -> Result<Option<CheckpointSet>> {
        let connection = &self.stream.connection;
        let subject = &self.subject_of(term);
        let read_last = || async {
            let _share = connection.reads.reserve_share(0).await;
            self.stream.last_message(subject).await
        };
        let Some(last_message) = connection.with_retries(read_last).await? else {
            return Ok(None);
        };
        let mut set = CheckpointSet::default();
        let mut next_sequence = 1;
        // The size of the piece that was read last, as a guess at that of the next.
        let mut piece_bytes = last_message.bytes.len();
        while next_sequence <= last_message.sequence {
            let read = || async move {
                let share = connection.reads.reserve_share(piece_bytes).await;
                let mut messages = self
                    .stream
                    .read_direct(subject, next_sequence, share.bytes)
                    .await?;
                if messages.is_empty() {
                    // The replica that served the read may lag, so ask the stream's leader.
                    messages.extend(self.stream.next_message(subject, next_sequence).await?);
                }
                share.complete();
                Ok(messages)
            };
            let mut messages = connection.with_retries(read).await?;
            messages.retain(|message| message.sequence <= last_message.sequence);
            if messages.is_empty() {
                return Ok(None);
            }
            for message in messages {
                next_sequence = message.sequence + 1;
                piece_bytes = message.bytes.len();
                set.add_piece(message.bytes)
                    .ok_or_else(|| self.damaged_error())?;
            }
        }
        Ok(set.has_no_gaps().then_some(set))
    }

    /// Returns the terms that have a set, each with the set's message count.
    async fn terms(&self) -> Result<BTreeMap<Offset, u64>> {
        let tokens = self.stream.tokens_under(&self.subject_prefix).await?;
        let parse = |(term, messages): (String, u64)| Some((Offset(term.parse().ok()?), messages));
        Ok(tokens.into_iter().filter_map(parse).collect())
    }

    fn subject_of(&self, term: Offset) -> String {
        format!("{}.{}", self.subject_prefix, term.0)
    }

    fn damaged_error(&self) -> StoreError {
        let detail = format!(
            "checkpoints under {} are missing or damaged. If two gateways still serve the hub, restart the one \
             that leads it: the other writes a new set",
            self.subject_prefix
        );
        damaged(&self.stream.name, detail)
    }
}

/// Returns the priority of a write, and its approximate size in bytes.
fn classify(changes: &[CheckpointChange]) -> (Priority, usize) {
    let mut copied_bytes = 0;
    let mut size = 0;
    for change in changes {
        let (CheckpointChange::Save { key, .. } | CheckpointChange::Delete { key }) = change;
        size += PART_HEADER_BYTES + key.len();
        if let CheckpointChange::Save { bytes, .. } = change {
            size += bytes.len();
            if matches!(CheckpointKey::parse(key), Some(CheckpointKey::Message(_))) {
                copied_bytes += bytes.len();
            }
        }
    }
    if copied_bytes > SMALL_COPY_BYTES_MAX {
        (Priority::MessageCopy, size)
    } else {
        (Priority::Checkpoint, size)
    }
}
