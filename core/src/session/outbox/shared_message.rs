//! Messages in memory, each shared by all its receivers, alone or in a burst.

mod deltas;

use std::sync::{Arc, OnceLock, Weak};
use std::task::Poll;

use super::deflated_bodies::{DeflatedBodies, DeflatedSlot};
use crate::log::{
    CurrentTime, HistoryMessage, LatestPublisher, MessageCheckpoint, MessageRef, Time,
};
use crate::session::MemoryBudget;
use crate::wire::{
    DeflatedBody, Encoding, GroupName, Message, Sender, SharedBody, allocation_bytes,
    encode_message,
};

pub(super) use deltas::Delta;
pub use deltas::DeltaTask;
use deltas::Deltas;

/// Only `latest` messages with the same key replace each other.
pub(super) type Key = (LatestPublisher, GroupName);

/// A message and its expiry time. The message is encoded lazily, at most once per encoding: the wire format
/// of a receiver, which is JSON, protobuf or raw.
#[derive(Debug)]
pub struct SharedMessage {
    message_ref: MessageRef,
    message: Message,
    expires_at: Option<Time>,
    /// The message's memory in bytes, excluding its encodings.
    message_bytes: usize,
    /// The cached JSON body: the part of the frame that is the same for all receivers. `protobuf` and `raw`
    /// cache the other encodings in the same way.
    json: OnceLock<SharedBody>,
    protobuf: OnceLock<SharedBody>,
    raw: OnceLock<SharedBody>,
    /// Set once a socket with compression needs a deflated body.
    deflated: OnceLock<Box<DeflatedBodies>>,
    /// Set once an outbox has it as a `latest` message.
    latest: OnceLock<Box<Latest>>,
    /// The first burst that the message was part of, if any.
    burst: OnceLock<Weak<Burst>>,
    budget: Arc<MemoryBudget>,
}

/// What only a `latest` message has.
#[derive(Debug)]
struct Latest {
    publisher: LatestPublisher,
    deltas: Deltas,
}

impl SharedMessage {
    /// Creates a shared message. The message, and each encoding once created, is charged to `budget` until
    /// the last reference is dropped. `message_ref` is the message's location in the log.
    pub fn new(
        message_ref: MessageRef,
        message: Message,
        expires_at: Option<Time>,
        budget: &Arc<MemoryBudget>,
    ) -> Arc<Self> {
        let shared = Arc::new(Self {
            message_ref,
            message_bytes: memory_bytes(&message),
            message,
            expires_at,
            json: OnceLock::new(),
            protobuf: OnceLock::new(),
            raw: OnceLock::new(),
            deflated: OnceLock::new(),
            latest: OnceLock::new(),
            burst: OnceLock::new(),
            budget: Arc::clone(budget),
        });
        budget.charge(shared.message_bytes);
        shared
    }

    /// Like `new`, for a message from a history buffer. The payload is shared with the buffer.
    pub fn from_history(kept: &HistoryMessage, budget: &Arc<MemoryBudget>) -> Arc<Self> {
        Self::new(
            kept.message_ref,
            kept.message.clone(),
            kept.expires_at(),
            budget,
        )
    }

    /// Returns the number of references that keep the message in memory, directly or through its burst. `through` is
    /// the caller's burst, if any. A replay may put a restored message into a second burst. All holders of the burst
    /// that is not `through` then count as a single holder.
    pub(super) fn holder_count(self: &Arc<Self>, through: Option<&Arc<Burst>>) -> usize {
        let burst_holders = match through {
            Some(burst) => Arc::strong_count(burst),
            None => self.burst.get().map_or(0, Weak::strong_count),
        };
        // The burst's own reference stands for its first holder.
        Arc::strong_count(self) + burst_holders.saturating_sub(1)
    }

    /// Returns the burst that the message is part of, if any, and the message's index in it.
    pub(super) fn place_in_burst(&self) -> Option<(Arc<Burst>, usize)> {
        let burst = self.burst.get()?.upgrade()?;
        let messages = &burst.messages;
        let index = messages.binary_search_by_key(&self.message_ref, |message| message.message_ref);
        Some((burst, index.ok()?))
    }

    /// Makes this a `latest` message of `publisher`.
    pub(super) fn mark_latest(&self, publisher: LatestPublisher) {
        self.latest.get_or_init(|| {
            self.charge(allocation_bytes(size_of::<Latest>()));
            let deltas = Deltas::default();
            Box::new(Latest { publisher, deltas })
        });
    }

    pub(super) fn is_latest(&self) -> bool {
        self.latest.get().is_some()
    }

    /// Returns the publisher and the group of a `latest` message.
    #[inline]
    pub(super) fn latest_key(&self) -> Option<Key> {
        let publisher = self.latest.get()?.publisher;
        match &self.message.sender {
            Sender::Group { group, .. } => Some((publisher, group.clone())),
            Sender::Server => None,
        }
    }

    /// Returns the deltas of a `latest` message.
    fn deltas(&self) -> Option<&Deltas> {
        Some(&self.latest.get()?.deltas)
    }

    /// Returns the message's location in the log.
    pub fn message_ref(&self) -> MessageRef {
        self.message_ref
    }

    /// Returns the message.
    pub fn message(&self) -> &Message {
        &self.message
    }

    /// Returns the message and its expiry time, for a checkpoint.
    pub fn to_checkpoint(&self) -> MessageCheckpoint {
        MessageCheckpoint {
            message: self.message.clone(),
            expires_at: self.expires_at,
        }
    }

    /// Returns the size of payload and metadata in bytes, which counts towards the outbox limit.
    pub fn content_bytes(&self) -> usize {
        self.message.content_bytes()
    }

    /// Returns the size of the payload in bytes, which determines when a receiver's sequence ids next skip
    /// ahead (R2).
    pub fn payload_bytes(&self) -> usize {
        self.message.payload.bytes.len()
    }

    /// Returns true if the message's time-to-live has passed.
    pub fn is_expired(&self, now: impl CurrentTime) -> bool {
        self.expires_at.is_some_and(|at| now.get() >= at)
    }

    /// Returns true if this is the terminal message of a stream.
    pub fn is_stream_end(&self) -> bool {
        self.message.stream().is_some_and(|part| part.is_end)
    }

    /// Returns the encoded body that all receivers with this encoding share. Encodes it on first use.
    pub fn body(&self, encoding: Encoding) -> &SharedBody {
        let cell = match encoding {
            Encoding::Json => &self.json,
            Encoding::Protobuf => &self.protobuf,
            Encoding::Raw => &self.raw,
        };
        cell.get_or_init(|| {
            let body = encode_message(encoding, &self.message);
            self.budget.charge(extra_bytes(encoding, &body));
            body
        })
    }

    /// Returns what a socket with compression is sent: the deflated body, or `None` for the plain one. Returns
    /// `Pending` if a deflation has yet to decide that.
    #[inline]
    pub(super) fn deflated_body(&self, encoding: Encoding) -> Poll<Option<&DeflatedBody>> {
        if !self.body(encoding).is_worth_deflating() {
            return Poll::Ready(None);
        }
        self.deflated_slot(encoding).get()
    }

    #[inline]
    pub(super) fn deflated_slot(&self, encoding: Encoding) -> &DeflatedSlot {
        let bodies = self.deflated.get_or_init(|| {
            let bodies = Box::<DeflatedBodies>::default();
            self.charge(bodies.memory_bytes());
            bodies
        });
        bodies.slot(encoding)
    }

    /// Returns true if more than half of the process's memory budget is in use.
    pub(super) fn is_budget_half_used(&self) -> bool {
        self.budget.is_half_used()
    }

    /// Charges `bytes` to the budget. `encoded_bytes` must include them, so that dropping the message releases them.
    pub(super) fn charge(&self, bytes: usize) {
        self.budget.charge(bytes);
    }

    /// Returns the approximate memory of the message in bytes, excluding its encodings.
    pub fn message_bytes(&self) -> usize {
        self.message_bytes
    }

    /// Returns the approximate memory of the encodings created so far, also deflated ones and deltas, in bytes.
    pub fn encoded_bytes(&self) -> usize {
        let encodings = [
            (Encoding::Json, &self.json),
            (Encoding::Protobuf, &self.protobuf),
            (Encoding::Raw, &self.raw),
        ];
        let sizes = encodings
            .into_iter()
            .filter_map(|(encoding, cell)| Some(extra_bytes(encoding, cell.get()?)));
        let deflated = self.deflated.get();
        let latest_bytes = self.deltas().map_or(0, |deltas| {
            allocation_bytes(size_of::<Latest>()) + deltas.memory_bytes()
        });
        sizes.sum::<usize>() + deflated.map_or(0, |bodies| bodies.memory_bytes()) + latest_bytes
    }
}

/// The most messages in a burst.
pub const BURST_MESSAGES_MAX: usize = 128;
/// The payload and metadata bytes at which a burst is full. An outbox keeps a whole burst in memory until its last
/// message is acknowledged, so it can hold about this much more than it counts.
pub const BURST_BYTES_MAX: usize = 64 * 1024;

/// Messages that all of their receivers share. Their records have consecutive offsets, so that a checkpoint need not
/// list them. None of them may have a time-to-live, because they are only freed together.
#[derive(Debug, Default)]
pub struct Burst {
    messages: Vec<Arc<SharedMessage>>,
    content_bytes: usize,
}

impl Burst {
    /// Adds a message. The burst must not be full.
    pub fn push(&mut self, message: Arc<SharedMessage>) {
        debug_assert!(!self.is_full());
        self.content_bytes += message.content_bytes();
        self.messages.push(message);
    }

    /// Ends the burst, so that outboxes can share it.
    pub fn share(self) -> Arc<Self> {
        let burst = Arc::new(self);
        for message in &burst.messages {
            message.burst.get_or_init(|| Arc::downgrade(&burst));
        }
        burst
    }

    /// Returns true if the burst has reached [`BURST_MESSAGES_MAX`] or [`BURST_BYTES_MAX`].
    pub fn is_full(&self) -> bool {
        self.messages.len() >= BURST_MESSAGES_MAX || self.content_bytes >= BURST_BYTES_MAX
    }

    /// Returns the messages, oldest first.
    pub fn messages(&self) -> &[Arc<SharedMessage>] {
        &self.messages
    }

    /// Returns the size of all payloads and metadata, in bytes.
    pub fn content_bytes(&self) -> usize {
        self.content_bytes
    }
}

/// Returns the approximate memory of a `SharedMessage` that holds `message`, excluding its encodings, in
/// bytes.
fn memory_bytes(message: &Message) -> usize {
    let Message {
        sender,
        payload,
        metadata,
        ..
    } = message;
    let name_bytes = match sender {
        Sender::Group { group, user_id } => {
            allocation_bytes(group.as_str().len())
                + user_id
                    .as_ref()
                    .map_or(0, |user| allocation_bytes(user.as_str().len()))
        }
        Sender::Server => 0,
    };
    allocation_bytes(size_of::<SharedMessage>())
        + name_bytes
        + allocation_bytes(payload.bytes.len())
        + metadata.memory_bytes()
        + message.detail.as_deref().map_or(0, |detail| {
            allocation_bytes(size_of_val(detail)) + detail.text_bytes()
        })
}

/// Returns the extra memory of an encoded body. A raw body needs none, because it shares the payload's
/// buffer.
fn extra_bytes(encoding: Encoding, body: &SharedBody) -> usize {
    if encoding == Encoding::Raw {
        0
    } else {
        allocation_bytes(body.len())
    }
}

impl Drop for SharedMessage {
    fn drop(&mut self) {
        self.budget
            .release(self.message_bytes + self.encoded_bytes());
    }
}
