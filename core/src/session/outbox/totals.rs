//! Totals over a hub's sessions, for metrics. Each outbox updates them as it changes, so reading them visits no
//! session (R15).
//!
//! The outboxes keep the counts because they are the only state that the hub shares with the sockets, which free
//! messages without the hub noticing.

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;

use super::Outbox;
use crate::wire::Subprotocol;

/// The status of a session's client, as this gateway sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientState {
    /// The client has a socket on this gateway.
    Connected,
    /// The client has no socket, and the session waits for it to resume.
    Detached,
    /// Another gateway holds the session. Only that gateway knows whether the client is connected.
    Remote,
    /// The session is finishing its last requests, or ending.
    Ending,
}

/// A snapshot of the totals. Those about outboxes leave out the sessions that are [`ClientState::Remote`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SessionTotals {
    /// The number of sessions by state and subprotocol. No value is 0.
    pub clients: BTreeMap<(ClientState, Subprotocol), usize>,
    /// The number of messages in the outboxes, counted once per recipient.
    pub outbox_messages: usize,
    /// The payload and metadata of those messages, in bytes.
    pub outbox_bytes: usize,
    /// The fill level of the fullest outbox, in whole thousandths of its nearer limit. It can exceed 1,000 while
    /// the limits are doubled (R14).
    pub fullest_outbox_thousandths: u16,
}

impl AddAssign for SessionTotals {
    fn add_assign(&mut self, other: Self) {
        for (class, count) in other.clients {
            *self.clients.entry(class).or_default() += count;
        }
        self.outbox_messages += other.outbox_messages;
        self.outbox_bytes += other.outbox_bytes;
        self.fullest_outbox_thousandths = self
            .fullest_outbox_thousandths
            .max(other.fullest_outbox_thousandths);
    }
}

/// The counters behind [`SessionTotals`], shared by the outboxes of one hub.
#[derive(Debug, Default)]
pub struct SessionCounters {
    /// All deliveries so far. Only the hub writes this, so a fan-out neither needs an atomic addition nor contends
    /// with the sockets.
    delivered: Sums,
    /// All other changes so far. The sum is usually negative, so it wraps around.
    adjusted: Sums,
    /// See [`SessionCounters::add_visits`].
    visits: AtomicUsize,
    clients: Mutex<BTreeMap<(ClientState, Subprotocol), usize>>,
    /// The number of outboxes at each fill level. Level 0 is left out, so most deliveries don't lock this.
    fill_levels: Mutex<BTreeMap<u16, usize>>,
}

/// A number of messages and their bytes, in a cache line of their own.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Sums {
    messages: AtomicUsize,
    bytes: AtomicUsize,
}

impl SessionCounters {
    /// Returns the totals. Only the hub may call this, so that no delivery is in progress.
    pub fn totals(&self) -> SessionTotals {
        let sum = |delivered: &AtomicUsize, adjusted: &AtomicUsize| {
            delivered.load(Relaxed).wrapping_add(adjusted.load(Relaxed))
        };
        let fullest = self.fill_levels.lock().keys().next_back().copied();
        SessionTotals {
            clients: self.clients.lock().clone(),
            outbox_messages: sum(&self.delivered.messages, &self.adjusted.messages),
            outbox_bytes: sum(&self.delivered.bytes, &self.adjusted.bytes),
            fullest_outbox_thousandths: fullest.unwrap_or(0),
        }
    }

    /// Counts the messages or sessions that a walk visits. The hub charges them to the record that it is applying.
    pub fn add_visits(&self, count: usize) {
        self.visits.fetch_add(count, Relaxed);
    }

    /// Returns the visits since the last `reset_visits`.
    #[inline]
    pub fn visits(&self) -> usize {
        self.visits.load(Relaxed)
    }

    /// Starts to count the visits from 0.
    #[inline]
    pub fn reset_visits(&self) {
        self.visits.store(0, Relaxed);
    }

    fn move_fill_level(&self, from: u16, to: u16) {
        if from == to {
            return;
        }
        let mut levels = self.fill_levels.lock();
        if from > 0 {
            decrement(&mut levels, from);
        }
        if to > 0 {
            *levels.entry(to).or_default() += 1;
        }
    }
}

impl Outbox {
    /// Counts the session in `counters` from now on, or nowhere if that is `None`.
    pub fn count_in(&mut self, counters: Option<Arc<SessionCounters>>) {
        self.change_state(|outbox| outbox.counters = counters);
    }

    /// Counts a walk over all entries. Each method that makes or begins one calls this.
    pub(super) fn count_walk(&self) {
        if let Some(counters) = &self.counters {
            counters.add_visits(self.message_count());
        }
    }

    /// Sets whether another gateway holds the session. While one does, a socket here gets no messages, so this wakes
    /// its writer.
    pub fn set_remote(&mut self, is_remote: bool) {
        self.change_state(|outbox| outbox.is_remote = is_remote);
        if let Some(writer) = self.socket.writer_waker.take() {
            writer.wake();
        }
    }

    /// Sets whether the session is finishing its last requests, or ending.
    pub fn set_ending(&mut self, is_ending: bool) {
        self.change_state(|outbox| outbox.is_ending = is_ending);
    }

    /// Makes a change that may affect where and how the session is counted. It must not add or remove messages.
    pub(super) fn change_state<T>(&mut self, change: impl FnOnce(&mut Self) -> T) -> T {
        if let Some(counters) = &self.counters {
            decrement(&mut counters.clients.lock(), self.class());
        }
        if let Some(counters) = self.message_counters() {
            let Sums { messages, bytes } = &counters.adjusted;
            messages.fetch_sub(self.message_count(), Relaxed);
            bytes.fetch_sub(self.content_bytes, Relaxed);
            counters.move_fill_level(self.fill_level, 0);
        }
        self.fill_level = 0;

        let result = change(self);

        if let Some(counters) = &self.counters {
            *counters.clients.lock().entry(self.class()).or_default() += 1;
        }
        if let Some(counters) = self.message_counters() {
            let Sums { messages, bytes } = &counters.adjusted;
            messages.fetch_add(self.message_count(), Relaxed);
            bytes.fetch_add(self.content_bytes, Relaxed);
        }
        self.update_fill_level();
        result
    }

    /// Counts the entries that a delivery has just added, and their content in bytes.
    #[inline]
    pub(super) fn on_added(&mut self, entries: usize, content_bytes: usize) {
        self.message_count += entries as u32;
        self.content_bytes += content_bytes;
        let Some(counters) = self.message_counters() else {
            return;
        };
        let Sums { messages, bytes } = &counters.delivered;
        messages.store(messages.load(Relaxed).wrapping_add(entries), Relaxed);
        bytes.store(bytes.load(Relaxed).wrapping_add(content_bytes), Relaxed);
        self.update_fill_level();
    }

    /// Counts the entries, and the content in bytes, that have just been removed.
    #[inline]
    pub(super) fn on_removed(&mut self, entries: usize, content_bytes: usize) {
        if entries == 0 && content_bytes == 0 {
            return;
        }
        self.message_count -= entries as u32;
        self.content_bytes -= content_bytes;
        let Some(counters) = self.message_counters() else {
            return;
        };
        let Sums { messages, bytes } = &counters.adjusted;
        messages.fetch_sub(entries, Relaxed);
        bytes.fetch_sub(content_bytes, Relaxed);
        self.update_fill_level();
    }

    #[inline]
    fn update_fill_level(&mut self) {
        let Some(counters) = self.message_counters() else {
            return;
        };
        let by_messages = thousandths(self.message_count(), self.limits.messages_max);
        let by_bytes = thousandths(self.content_bytes, self.limits.bytes_max);
        let level = by_messages.max(by_bytes);
        counters.move_fill_level(self.fill_level, level);
        self.fill_level = level;
    }

    /// Returns the counters, unless they leave out this outbox's messages.
    #[inline]
    fn message_counters(&self) -> Option<&SessionCounters> {
        if self.is_remote && !self.is_ending {
            return None;
        }
        self.counters.as_deref()
    }

    fn class(&self) -> (ClientState, Subprotocol) {
        let state = if self.is_ending {
            ClientState::Ending
        } else if self.is_remote {
            ClientState::Remote
        } else if self.socket.is_attached() {
            ClientState::Connected
        } else {
            ClientState::Detached
        };
        (state, self.subprotocol)
    }
}

/// Returns `used` in whole thousandths of `limit`.
#[inline]
fn thousandths(used: usize, limit: usize) -> u16 {
    let scaled = used as u64 * 1_000;
    // Most outboxes are nearly empty, so this avoids the division for most deliveries.
    if scaled < limit as u64 {
        return 0;
    }
    u16::try_from(scaled / limit.max(1) as u64).unwrap_or(u16::MAX)
}

/// Subtracts 1 from the count under `key`, and removes a count of 0.
fn decrement<Key: Ord>(counts: &mut BTreeMap<Key, usize>, key: Key) {
    match counts.get_mut(&key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => drop(counts.remove(&key)),
    }
}
