//! How a socket sends `latest` messages, or *values*. All of this state ends with the socket, and the fold reads none.
//!
//! * `pacing.rs` decides when the next value may go.
//! * `turns.rs` keeps replaced values, so that no key starves.
//! * `bases.rs` and `deltas.rs` let a value travel as its difference from the last one.
//!
//! The writer may return the end of a transmission unwritten. So each value and ping notes how to take it back, until
//! [`Outbox::requeue`] has said what was written.

mod bases;
mod deltas;
mod pacing;
mod turns;

use std::collections::BTreeSet;
use std::ops::AddAssign;
use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::BytesMut;

use super::deflation::LookAhead;
use super::transmit::{Item, Wait, write_message, write_ping};
use super::{AttachId, Outbox, SentItem, SharedMessage};
use crate::log::{LatestPublisher, Time};
use crate::wire::{CompressedSizes, Encoding, GroupName, SequenceId, UnwrittenBytes};
use bases::{Base, Bases};
use deltas::Delta;
use pacing::{Pacer, Progress};
use turns::{Turns, link_bytes};

pub use deltas::DeltaTask;
pub(super) use deltas::Deltas;
#[cfg(test)]
pub(super) use pacing::PONG_WAIT_MS;
pub use pacing::PacingPing;

/// Only values with the same key replace each other.
pub(super) type Key = (LatestPublisher, GroupName);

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

/// The forms in which a socket takes messages.
#[derive(Debug, Clone, Copy)]
pub(super) struct Format {
    pub encoding: Encoding,
    pub is_reliable: bool,
    pub has_compression: bool,
    pub has_deltas: bool,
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

impl Outbox {
    /// Makes `transmit` send values as deltas to the socket with this id, if it is the attached one and reliable.
    pub fn enable_deltas(&mut self, attach_id: AttachId) {
        if self.is_current(attach_id) && self.subprotocol.is_reliable() {
            self.socket.has_deltas = true;
        }
    }

    /// Appends a value, or a spare, with the pings that are due.
    pub(super) fn transmit_value(
        &mut self,
        value: Value,
        now: Time,
        out: &mut BytesMut,
        sent: &mut Vec<SentItem>,
    ) -> Result<(), Wait> {
        let format = self.format();
        // While the socket is not read, its pongs can't arrive.
        let is_paced = self.socket.closing.is_none() && self.is_within_request_limits();
        let values = self.socket.values.get_or_insert_default();
        let must_wait = is_paced && !value.is_within_share && values.pacer.must_wait(now);
        values.ping_if_due(now, out, sent);
        if must_wait {
            return Err(Wait::Pong);
        }
        sent.push(values.write(value, format, now, out)?);
        values.ping_if_due(now, out, sent);
        Ok(())
    }

    /// Returns true if the last transmission has values. The writer must then call [`Outbox::requeue`], even if it has
    /// written everything.
    #[inline]
    pub fn has_taken_values(&self) -> bool {
        let values = self.socket.values.as_ref();
        values.is_some_and(|values| !values.taken.is_empty())
    }

    /// Takes back the last `unwritten_count` values and pings of the last transmission. The others count as written.
    pub(super) fn settle_values(&mut self, unwritten_count: usize) -> DeltaSizes {
        let mut total = DeltaSizes::default();
        let is_behind = unwritten_count > 0 || self.has_unsent();
        let Some(values) = &mut self.socket.values else {
            return total;
        };
        let mut taken = std::mem::take(&mut values.taken);
        let written_count = taken.len().saturating_sub(unwritten_count);
        for unwritten in taken.drain(written_count..).rev() {
            values.take_back(unwritten);
        }
        for Taken {
            value,
            is_spare,
            delta,
            ..
        } in taken
        {
            if let Some(value) = value.filter(|_| !is_spare) {
                values.end_turn(value.key, is_behind);
            }
            if let Some(TakenDelta { sizes, .. }) = delta {
                total += sizes;
            }
        }
        self.update_charge();
        total
    }

    /// Like [`Outbox::rest_of_message`], for the value with this delivery number.
    pub(super) fn rest_of_value(
        &self,
        number: u64,
        sent: &SentItem,
        remaining_bytes: usize,
    ) -> Option<UnwrittenBytes> {
        let (value, delta) = self
            .socket
            .values
            .as_ref()?
            .taken
            .iter()
            .find_map(|taken| {
                let value = taken
                    .value
                    .as_ref()
                    .filter(|value| value.number == number)?;
                Some((value, &taken.delta))
            })?;
        let Some(TakenDelta { delta, slot, .. }) = delta else {
            return self.rest_of_whole(&value.message, value.id, sent, remaining_bytes);
        };
        let Poll::Ready(Some(body)) = delta.body() else {
            return None;
        };
        Some(body.message_remainder(*slot, value.id, remaining_bytes))
    }

    /// Like [`Outbox::claim_deflations`], after `transmit` has returned `NeedsDelta`.
    pub fn claim_deltas(&self, waker: &Waker, tasks: &mut Vec<DeltaTask>) {
        let encoding = self.subprotocol.encoding();
        // A key's second value will have the first as its base, so its delta can't be chosen yet.
        let mut keys = BTreeSet::new();
        let mut delta_of = |message: &SharedMessage| {
            let key = message
                .latest_key()
                .filter(|key| keys.insert(key.clone()))?;
            let values = self.socket.values.as_ref()?;
            let (_, delta) = values.delta_of(&key, message, encoding)?;
            Some(delta)
        };
        let LookAhead { next, following } = self.look_ahead();
        let Some((next, delta)) = next.and_then(|next| Some((next, delta_of(next)?))) else {
            return waker.wake_by_ref();
        };
        delta.wake_when_finished(waker);
        let Some(first) = delta.claim(next) else {
            return;
        };
        tasks.push(first);
        tasks.extend(following.filter_map(|message| delta_of(message)?.claim(message)));
    }

    /// Handles the pong to a ping that followed values, and wakes the writer if a value waits for it.
    pub fn on_pacing_pong(&mut self, attach_id: AttachId, ping: PacingPing, now: Time) {
        if !self.is_current(attach_id) {
            return;
        }
        self.wake_paced_writer();
        if let Some(values) = &mut self.socket.values {
            values.pacer.on_pong(ping, now);
        }
    }

    /// Counts bytes from the attached socket's client, and wakes the writer if values need no longer wait.
    pub(super) fn count_upload(&mut self, bytes: usize, now: Time) {
        let Some(values) = &mut self.socket.values else {
            return;
        };
        values.pacer.on_read(bytes, now);
        if values.pacer.is_uploading(now) {
            self.wake_paced_writer();
        }
    }

    /// Wakes the writer, if a value waits for a pong.
    pub(super) fn wake_paced_writer(&mut self) {
        if self.paced_until().is_some()
            && let Some(writer) = self.socket.writer_waker.take()
        {
            writer.wake();
        }
    }

    /// Returns the time until which a value waits for a pong, if one does.
    #[inline]
    pub(super) fn paced_until(&self) -> Option<Time> {
        self.socket.values.as_ref()?.pacer.deadline()
    }

    /// Offers the socket a value that was replaced before it was sent. Returns how many values the client misses by that.
    pub(super) fn offer_spare(&mut self, value: Value) -> u64 {
        if !self.socket.has_writer {
            return 1;
        }
        let values = self.socket.values.get_or_insert_default();
        let counted_id = std::mem::replace(&mut values.counted_id, self.ids.last());
        if values.turns.first().is_some() {
            let newer = self.entries.newest_after(counted_id);
            let ordinary = newer.filter(|message| !message.is_latest());
            values
                .turns
                .add_credit(ordinary.map(|message| link_bytes(message)).sum());
        }
        // A replacement that follows directly is sent just as soon.
        let may_wait = value.number + 2 < self.delivery_count;
        values.turns.offer(value, may_wait, self.limits.bytes_max)
    }

    /// Returns the first spare, if the cursor has passed its place. It is then the next message to send.
    #[inline]
    pub(super) fn due_spare(&self) -> Option<&Value> {
        let first = self.socket.values.as_ref()?.turns.first()?;
        (first.number < self.cursor_number()).then_some(first)
    }

    /// Removes the spare with this delivery number, whose key has then had its turn.
    pub(super) fn take_spare(&mut self, number: u64) {
        if let Some(values) = &mut self.socket.values {
            values.turns.take(number);
        }
    }

    /// Drops all spares, also those that the writer may return.
    pub(super) fn drop_spares(&mut self) {
        if let Some(values) = &mut self.socket.values {
            values.turns = Turns::default();
            for taken in &mut values.taken {
                taken.is_spare = false;
            }
        }
    }

    /// Notes that `message` has gone to a writer that never returns any.
    pub(super) fn end_turn(&mut self, message: &SharedMessage) {
        let is_behind = self.has_unsent();
        if let Some(values) = &mut self.socket.values
            && let Some(key) = message.latest_key()
        {
            values.end_turn(key, is_behind);
        }
    }

    /// Iterates over the spares, in the order in which they are sent.
    pub(super) fn spares(&self) -> impl Iterator<Item = &Arc<SharedMessage>> {
        let values = self.socket.values.iter();
        values.flat_map(|values| values.turns.messages())
    }

    /// Iterates over the bases of the socket's deltas.
    pub(super) fn bases(&self) -> impl Iterator<Item = &Arc<SharedMessage>> {
        let values = self.socket.values.iter();
        values.flat_map(|values| values.bases.messages())
    }

    /// Returns the memory of the socket's state for values in bytes, without the messages.
    #[inline]
    pub(super) fn values_bytes(&self) -> usize {
        self.socket.values.as_ref().map_or(0, |values| {
            size_of::<Values>() + values.turns.memory_bytes() + values.bases.memory_bytes()
        })
    }
}
