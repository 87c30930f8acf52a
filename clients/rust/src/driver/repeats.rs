//! Recognises two kinds of repeats that a comparison of whole messages can't: parts of a stream that history
//! has joined with new ones, and messages that a session gets both live and in the rewind of its rejoin.
//! Both types are saved in the client's store.

use oncewire_common::wire::{Message, MessageDetail, PayloadKind, SequenceId};

/// The checksum of no data.
const EMPTY_CHECKSUM: u32 = 0x811c_9dc5;

/// Returns the 32-bit FNV-1a hash of `data`. Checksums are saved in the client's store, so the function must
/// not change with the compiler version, as the standard library's hasher may.
pub(super) fn checksum(data: &[u8]) -> u32 {
    extend_checksum(EMPTY_CHECKSUM, data)
}

fn extend_checksum(start: u32, data: &[u8]) -> u32 {
    data.iter().fold(start, |hash, byte| {
        (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
    })
}

/// Whether a message goes to the application.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Novelty {
    /// It does, without any parts that the application has had.
    New,
    /// It is dropped, because the application has had all of it.
    Repeat,
    /// History has joined new parts of a stream with old ones, and the client does not know where the old text ends.
    /// The message is dropped so that no text repeats, which leaves a gap.
    Inseparable,
}

/// The end of what a group has delivered.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Tail {
    /// The revision after which a rejoin rewinds. It precedes `revision`, whose last messages may not have
    /// arrived, and never lies within a joined message, whose parts can't be told apart.
    #[prost(uint64, tag = 1)]
    pub base: u64,
    /// The revision of the last message.
    #[prost(uint64, tag = 2)]
    revision: u64,
    /// The stream of the last message that had one.
    #[prost(string, tag = 3)]
    stream_id: String,
    /// The number of that stream's next part.
    #[prost(uint64, tag = 4)]
    next_number: u64,
    /// The text up to that part, from each place at which a rewind may begin to join it.
    #[prost(message, repeated, tag = 5)]
    texts: Vec<Text>,
    /// The new session's first message with a later revision. No later one can overlap.
    #[prost(uint64, optional, tag = 6)]
    sequence_id: Option<u64>,
    /// True if the last message was not of a stream. `base` must then move past it, or a rejoin would repeat it.
    #[prost(bool, tag = 7)]
    is_interrupted: bool,
}

/// The received text of a stream from the part `number` on.
#[derive(Clone, PartialEq, prost::Message)]
struct Text {
    #[prost(uint64, tag = 1)]
    number: u64,
    #[prost(uint64, tag = 2)]
    bytes: u64,
    #[prost(fixed32, tag = 3)]
    checksum: u32,
}

impl Tail {
    /// Returns a tail that takes `revision` as complete.
    pub fn at(revision: u64) -> Self {
        Self {
            base: revision,
            revision,
            ..Self::default()
        }
    }

    /// Adds a message that goes to the application.
    pub fn push(&mut self, revision: u64, message: &Message) {
        let part = message.stream();
        let is_joined = part.is_some_and(|part| part.parts > 1);
        let is_next_part = part.is_some_and(|part| {
            part.number == self.next_number && part.stream_id.as_str() == self.stream_id
        });
        let continues = is_next_part && !self.is_interrupted;
        self.is_interrupted = part.is_none();
        let is_new_revision = revision != self.revision;
        if is_new_revision && !is_joined {
            self.base = revision.saturating_sub(1);
            // These begin at the first part, and after the last interruption.
            self.texts.truncate(2);
        } else if is_new_revision && !continues {
            self.base = self.revision;
        }
        self.revision = revision;
        let Some(part) = part else {
            // If this message expires, history joins the parts around it.
            self.texts.truncate(1);
            return;
        };
        if !is_next_part {
            self.texts.clear();
        }
        part.stream_id.as_str().clone_into(&mut self.stream_id);
        self.next_number = part.number.saturating_add(part.parts.into());
        if part.is_end || message.payload.kind != PayloadKind::Text {
            self.texts.clear();
            return;
        }
        if is_new_revision || self.texts.is_empty() {
            self.texts.push(Text {
                number: part.number,
                bytes: 0,
                checksum: EMPTY_CHECKSUM,
            });
        }
        for text in &mut self.texts {
            text.bytes += message.payload.bytes.len() as u64;
            text.checksum = extend_checksum(text.checksum, &message.payload.bytes);
        }
    }

    /// Removes from a new session's message the parts that this tail, a lost session's, has.
    pub fn trim(
        &mut self,
        revision: u64,
        sequence_id: SequenceId,
        message: &mut Message,
    ) -> Novelty {
        if revision > self.revision && *self.sequence_id.get_or_insert(sequence_id) != sequence_id {
            return Novelty::New;
        }
        let Some(MessageDetail::Stream(part)) = message.detail.as_deref_mut() else {
            return Novelty::New;
        };
        if revision <= self.base || part.stream_id.as_str() != self.stream_id {
            return Novelty::New;
        }
        let end = part.number.saturating_add(part.parts.into());
        if end <= self.next_number && revision <= self.revision {
            return Novelty::Repeat;
        }
        if end <= self.next_number || part.number >= self.next_number {
            return Novelty::New;
        }
        let Some(text) = self.texts.iter().find(|text| text.number == part.number) else {
            // Part 1 may be of a job's next attempt. It starts the stream anew anyway.
            return match part.number {
                1 => Novelty::New,
                _ => Novelty::Inseparable,
            };
        };
        // The checksum tells this stream from a later one with the same id.
        let data = &message.payload.bytes;
        if data.get(..text.bytes as usize).map(checksum) == Some(text.checksum) {
            message.payload.bytes = data.slice(text.bytes as usize..);
            part.number = self.next_number;
            part.parts = (end - self.next_number) as u32;
        }
        Novelty::New
    }
}

/// The rewind of a rejoin. A session that is in the group already, such as by its token, gets the group's
/// newest messages before that rewind, and again in it. Only the copy that arrives first can be kept in order:
///
/// * If the rejoin's ack arrives before those messages, they are dropped, and the rewind fills the gap.
/// * Otherwise the rewind is dropped up to the last of them, and the gap stays.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Replay {
    /// The revision after which the rewind starts.
    #[prost(uint64, tag = 1)]
    base: u64,
    /// The sequence id after which the rewind starts, once it is known.
    #[prost(uint64, optional, tag = 2)]
    after: Option<u64>,
    /// The latest revision that has arrived before the rewind, or 0.
    #[prost(uint64, tag = 3)]
    early_revision: u64,
    /// The sequence id of that revision's first message.
    #[prost(uint64, tag = 4)]
    early_sequence_id: u64,
}

impl Replay {
    pub fn new(base: u64) -> Self {
        Self {
            base,
            ..Self::default()
        }
    }

    /// Returns true if the gateway has carried out the rewind.
    pub fn has_begun(&self) -> bool {
        self.after.is_some()
    }

    /// Takes the ack's `rewoundAfter`. Returns true if the whole rewind will be kept.
    pub fn on_ack(&mut self, after: SequenceId) -> bool {
        self.after = Some(after);
        // After a resume, the rewind itself can arrive before the ack.
        if self.early_sequence_id > after {
            self.early_revision = 0;
        }
        self.early_revision == 0
    }

    /// Returns true if the message is the copy to drop.
    pub fn is_repeat(&mut self, revision: u64, sequence_id: SequenceId) -> bool {
        if revision <= self.base {
            return false;
        }
        if revision < self.early_revision && sequence_id > self.early_sequence_id {
            self.after.get_or_insert(sequence_id - 1);
        }
        match self.after {
            Some(after) if sequence_id > after => return revision <= self.early_revision,
            Some(_) if self.early_revision == 0 => return true,
            _ => {}
        }
        if revision > self.early_revision {
            self.early_revision = revision;
            self.early_sequence_id = sequence_id;
        }
        false
    }
}
