//! Connects a socket's [`Values`] to its outbox.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::BytesMut;

use super::turns::{Turns, link_bytes};
use super::{DeltaSizes, PacingPing, Taken, TakenDelta, Value, Values};
use crate::log::Time;
use crate::session::outbox::deflation::LookAhead;
use crate::session::outbox::item::Wait;
use crate::session::{AttachId, DeltaTask, Outbox, SentItem, SharedMessage};
use crate::wire::UnwrittenBytes;

impl Outbox {
    /// Makes `transmit` send values as deltas to the socket with this id, if it is the attached one and reliable.
    pub fn enable_deltas(&mut self, attach_id: AttachId) {
        if self.is_current(attach_id) && self.subprotocol.is_reliable() {
            self.socket.has_deltas = true;
        }
    }

    /// Appends a value, or a spare, with the pings that are due.
    pub(in crate::session::outbox) fn transmit_value(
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
    pub(in crate::session::outbox) fn settle_values(
        &mut self,
        unwritten_count: usize,
    ) -> DeltaSizes {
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
    pub(in crate::session::outbox) fn rest_of_value(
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
    pub(in crate::session::outbox) fn count_upload(&mut self, bytes: usize, now: Time) {
        let Some(values) = &mut self.socket.values else {
            return;
        };
        values.pacer.on_read(bytes, now);
        if values.pacer.is_uploading(now) {
            self.wake_paced_writer();
        }
    }

    /// Wakes the writer, if a value waits for a pong.
    pub(in crate::session::outbox) fn wake_paced_writer(&mut self) {
        if self.paced_until().is_some()
            && let Some(writer) = self.socket.writer_waker.take()
        {
            writer.wake();
        }
    }

    /// Returns the time until which a value waits for a pong, if one does.
    #[inline]
    pub(in crate::session::outbox) fn paced_until(&self) -> Option<Time> {
        self.socket.values.as_ref()?.pacer.deadline()
    }

    /// Offers the socket a value that was replaced before it was sent. Returns how many values the client misses by that.
    pub(in crate::session::outbox) fn offer_spare(&mut self, value: Value) -> u64 {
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
    pub(in crate::session::outbox) fn due_spare(&self) -> Option<&Value> {
        let first = self.socket.values.as_ref()?.turns.first()?;
        (first.number < self.cursor_number()).then_some(first)
    }

    /// Removes the spare with this delivery number, whose key has then had its turn.
    pub(in crate::session::outbox) fn take_spare(&mut self, number: u64) {
        if let Some(values) = &mut self.socket.values {
            values.turns.take(number);
        }
    }

    /// Drops all spares, also those that the writer may return.
    pub(in crate::session::outbox) fn drop_spares(&mut self) {
        if let Some(values) = &mut self.socket.values {
            values.turns = Turns::default();
            for taken in &mut values.taken {
                taken.is_spare = false;
            }
        }
    }

    /// Notes that `message` has gone to a writer that never returns any.
    pub(in crate::session::outbox) fn end_turn(&mut self, message: &SharedMessage) {
        let is_behind = self.has_unsent();
        if let Some(values) = &mut self.socket.values
            && let Some(key) = message.latest_key()
        {
            values.end_turn(key, is_behind);
        }
    }

    /// Iterates over the spares, in the order in which they are sent.
    pub(in crate::session::outbox) fn spares(&self) -> impl Iterator<Item = &Arc<SharedMessage>> {
        let values = self.socket.values.iter();
        values.flat_map(|values| values.turns.messages())
    }

    /// Iterates over the bases of the socket's deltas.
    pub(in crate::session::outbox) fn bases(&self) -> impl Iterator<Item = &Arc<SharedMessage>> {
        let values = self.socket.values.iter();
        values.flat_map(|values| values.bases.messages())
    }

    /// Returns the memory of the socket's state for values in bytes, without the messages.
    #[inline]
    pub(in crate::session::outbox) fn values_bytes(&self) -> usize {
        self.socket.values.as_ref().map_or(0, |values| {
            size_of::<Values>() + values.turns.memory_bytes() + values.bases.memory_bytes()
        })
    }
}
