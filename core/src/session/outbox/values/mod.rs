//! How a socket sends `latest` messages, or *values*. All of this state ends with the socket, and the fold reads none.
//!
//! * `pacing.rs` decides when the next value may go.
//! * `turns.rs` keeps replaced values, so that no key starves.
//! * `bases.rs` lets a value travel as its difference from the last one. The message itself keeps its deltas.
//!
//! The writer may return the end of a transmission unwritten. So each value and ping notes how to take it back, until
//! `Outbox::requeue` has said what was written.

mod bases;
mod outbox;
mod pacing;
mod turns;

use std::ops::AddAssign;
use std::sync::Arc;
use std::task::Poll;

use bytes::BytesMut;

use super::item::{Format, Item, SentItem, Wait, write_message, write_ping};
use super::shared_message::{Delta, Key, SharedMessage};
use crate::log::Time;
use crate::wire::{CompressedSizes, Encoding, SequenceId};
use bases::{Base, Bases};
use pacing::{Pacer, Progress};
use turns::Turns;

#[cfg(test)]
pub(super) use pacing::PONG_WAIT_MS;
pub use pacing::PacingPing;

/// A value at its place in an outbox.
#[derive(Debug, Clone)]
pub(super) struct Value {
    pub key: Key,
    pub id: SequenceId,
    /// The delivery number.
    pub number: u64,
    pub message: Arc<SharedMessage>,
    /// True for a spare that is part of the values' share beside ordinary messages. It waits for no pong, which would
    /// leave the link idle, and so take bandwidth from those messages.
    pub is_within_share: bool,
}

/// The total sizes of some values that were sent as deltas, without frame headers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeltaSizes {
    /// The bytes that the client restores.
    pub plain_bytes: usize,
    /// The bytes that were sent.
    pub sent_bytes: usize,
}

impl AddAssign for DeltaSizes {
    fn add_assign(&mut self, other: Self) {
        self.plain_bytes += other.plain_bytes;
        self.sent_bytes += other.sent_bytes;
    }
}

/// The state of a socket that has met a value.
#[derive(Debug, Default)]
pub(super) struct Values {
    pacer: Pacer,
    turns: Turns,
    /// The id up to which ordinary messages have been counted for `turns`.
    counted_id: SequenceId,
    bases: Bases,
    /// The values and pings of the last transmission, in order.
    taken: Vec<Taken>,
}

/// A value or a ping that the writer has taken.
#[derive(Debug)]
struct Taken {
    progress_before: Progress,
    value: Option<Value>,
    is_spare: bool,
    delta: Option<TakenDelta>,
}

#[derive(Debug)]
struct TakenDelta {
    delta: Arc<Delta>,
    slot: u8,
    base_before: Option<Base>,
    sizes: DeltaSizes,
}

impl Values {
    fn ping_if_due(&mut self, now: Time, out: &mut BytesMut, sent: &mut Vec<SentItem>) {
        let progress_before = self.pacer.progress;
        let Some(ping) = self.pacer.take_ping(now) else {
            return;
        };
        write_ping(&ping.to_bytes(), out);
        sent.push(SentItem {
            end: out.len(),
            compressed: CompressedSizes::default(),
            item: Item::PacingPing,
        });
        self.taken.push(Taken {
            progress_before,
            value: None,
            is_spare: false,
            delta: None,
        });
    }

    /// Appends `value` as a delta if it can be one, and otherwise like any message.
    fn write(
        &mut self,
        value: Value,
        format: Format,
        now: Time,
        out: &mut BytesMut,
    ) -> Result<SentItem, Wait> {
        let start = out.len();
        let delta = if format.has_deltas {
            self.write_delta(&value, format.encoding, now, out)?
        } else {
            None
        };
        let compressed = match delta {
            Some(_) => CompressedSizes::default(),
            None => write_message(&value.message, value.id, format, out)?,
        };
        let number = value.number;
        self.taken.push(Taken {
            progress_before: self.pacer.progress,
            value: Some(value),
            is_spare: self.turns.take(number),
            delta,
        });
        self.pacer.on_sent(out.len() - start);
        Ok(SentItem {
            end: out.len(),
            compressed,
            item: Item::Value(number),
        })
    }

    /// Appends `value` as a delta, and makes it a base. Returns `None` if it must be sent whole.
    fn write_delta(
        &mut self,
        value: &Value,
        encoding: Encoding,
        now: Time,
        out: &mut BytesMut,
    ) -> Result<Option<TakenDelta>, Wait> {
        // Bases must not be the reason why a session is evicted.
        if value.message.is_budget_half_used() {
            self.bases = Bases::default();
            return Ok(None);
        }
        let Some((slot, delta)) = self.delta_of(&value.key, &value.message, encoding) else {
            self.bases.make_room(now);
            return Ok(None);
        };
        let body = match delta.body() {
            Poll::Pending => return Err(Wait::Delta),
            Poll::Ready(None) => return Ok(None),
            Poll::Ready(Some(body)) => body,
        };
        let sizes = DeltaSizes {
            plain_bytes: value.message.body(encoding).len(),
            sent_bytes: body.write_message(slot, value.id, out),
        };
        let base = Base {
            slot,
            message: Arc::clone(&value.message),
            bytes: sizes.plain_bytes,
            sent_at: now,
        };
        Ok(Some(TakenDelta {
            delta,
            slot,
            base_before: self.bases.replace(&value.key, Some(base)),
            sizes,
        }))
    }

    /// Returns the slot and the delta with which a value would be sent now, unless it would be sent whole.
    fn delta_of(
        &self,
        key: &Key,
        message: &SharedMessage,
        encoding: Encoding,
    ) -> Option<(u8, Arc<Delta>)> {
        let (slot, base) = self.bases.place(key, message.body(encoding).len())?;
        Some((slot, Delta::of(message, encoding, base)?))
    }

    fn take_back(&mut self, taken: Taken) {
        self.pacer.progress = taken.progress_before;
        let Some(value) = taken.value else {
            return;
        };
        if let Some(delta) = taken.delta {
            self.bases.replace(&value.key, delta.base_before);
        }
        if taken.is_spare {
            self.turns.insert(value);
        }
    }

    /// Notes that a value of `key` was sent that was no spare. `is_behind` says whether the socket has more to send.
    fn end_turn(&mut self, key: Key, is_behind: bool) {
        if is_behind {
            self.turns.on_served(key);
        } else {
            self.turns.end_round();
        }
    }
}
