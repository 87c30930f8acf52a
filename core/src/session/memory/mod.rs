//! The process-wide limit on memory used on behalf of clients.
//!
//! Three kinds of memory count against the budget:
//!
//! * Messages: each body once, plus outbox entries, pending requests, and replies (queued control messages,
//!   such as acks).
//! * Session state: groups, permissions and executed ack ids.
//! * Partial messages: WebSocket messages and request bodies that are still being received, or wait to be decoded.
//!
//! Memory is charged to an account: a principal, or the application, in one hub. One account may use the
//! whole budget. Once the budget is exceeded, the largest account is limited first: its joins and new
//! sessions are refused, its partial messages are aborted (dropped before they are complete), and its
//! sessions are evicted. The notifications that the application has yet to receive, history, and other
//! hub-wide state each have a [`Pool`] on top of the budget.
//!
//! Applying a record can't fail for lack of memory (R4), so a hub reserves memory before it
//! proposes a record that adds session state. Without reservations, many requests would count on the same
//! free memory while the log is slow.

mod account;
mod eviction;
mod history_pool;
mod ledger;
mod partial_messages;
mod pool;
mod ranking;
mod waiters;

pub use account::{Account, HubId, Principal};
pub use eviction::{EvictionCandidate, EvictionParticipant, EvictionWork, UsageReport};
pub use history_pool::HistoryShare;
pub use ledger::Usage;
pub use partial_messages::Abort;
pub use pool::{Charge, Holdings, Pool};
pub use ranking::Ranking;

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::AckFloorQueue;
use eviction::{Coordinator, Thresholds};
use history_pool::HistoryPool;
use partial_messages::{PartialKey, PartialMessages};

/// Partial messages may always use the budget divided by this number. Beyond that amount they may use only
/// memory that is free, and are aborted instead of causing evictions: the sender can repeat an aborted
/// message.
const PARTIAL_MESSAGES_DIVISOR: usize = 4;

/// The memory for notifications that the application has yet to receive, such as `disconnected` and presence
/// events, is the budget divided by this number, within the next two limits.
const NOTIFICATIONS_DIVISOR: usize = 4;
const NOTIFICATION_BYTES_MIN: usize = 4 * 1024 * 1024;
/// Pending notifications are stored in checkpoints, so this also bounds the size of those.
const NOTIFICATION_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The memory for hub-wide state, such as message ids, producers and subscriptions, is the budget divided by
/// this number. It comes on top of the budget, so that such state never causes the eviction of a session.
const HUB_STATE_DIVISOR: usize = 4;
/// The minimum memory for hub-wide state, in bytes.
const HUB_STATE_BYTES_MIN: usize = 32 * 1024 * 1024;
/// A hub that uses at most the budget divided by this number is not blamed when the hard limit is passed.
const SMALL_HUB_DIVISOR: usize = 8;
/// The size up to which the response to an invocation is stored however short memory is, in bytes.
const SMALL_RESPONSE_BYTES: usize = 4096;
/// The minimum reservation of a new session, in bytes. For a small budget, the minimum is lowered to 1/256 of
/// the budget.
///
/// This constant exceeds the memory of any one group membership. So if an account is refused a join for lack
/// of memory, its larger reservation for a new session is refused too.
const SESSION_RESERVATION_BYTES_MIN: usize = 4096;

/// Returns the memory for the history of all hubs, in bytes, given the size of the budget. It comes on top of
/// the budget.
pub fn history_pool_bytes(budget_bytes: usize) -> usize {
    budget_bytes / 2
}

/// The memory budget that all hubs of a process share, or one hub's part of it. Each hub charges its own
/// part, and every charge also counts towards the process-wide budget, the root.
#[derive(Debug)]
pub struct MemoryBudget {
    /// The bytes of messages, outbox entries, replies and pending requests.
    used_bytes: AtomicUsize,
    /// The bytes of session state: groups, permissions and executed ack ids.
    state_bytes: AtomicUsize,
    /// The number of sessions, including those being opened.
    sessions: AtomicUsize,
    /// The size of the process-wide budget, in bytes. A part has the same value: it has no limit of its own.
    bytes_max: usize,
    /// A temporary increase of the budget (see `raise_limit`). At most `bytes_max` of it takes effect.
    extra_bytes: AtomicUsize,
    /// The hub to which this part's charges are attributed. The root has the default id.
    hub: HubId,
    process: Arc<ProcessState>,
    /// The process-wide budget that this is a part of, or `None` if this is that budget.
    root: Option<Arc<MemoryBudget>>,
}

/// The state that exists once per process, and is shared by the root budget and all its parts.
#[derive(Debug)]
struct ProcessState {
    /// The sessions, including those being opened. The limit is [`HubConfig::sessions_max`].
    ///
    /// [`HubConfig::sessions_max`]: crate::hub::HubConfig::sessions_max
    sessions: Arc<Pool>,
    /// The bytes of session state, including what in-flight records will add. The limit is the budget.
    session_state: Arc<Pool>,
    hub_state: Arc<Pool>,
    history: Arc<HistoryPool>,
    notifications: Arc<Pool>,
    /// The bytes that are charged for each session on top of its state.
    session_overhead_bytes: usize,
    /// The bytes of all partially received messages.
    partial_bytes: AtomicUsize,
    partial_messages: Mutex<PartialMessages>,
    /// The counter that numbers partial messages in order of creation.
    last_partial_number: AtomicU64,
    coordinator: Arc<Coordinator>,
}

impl MemoryBudget {
    /// Creates a budget of `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        Self::with_session_overhead(bytes_max, 0)
    }

    /// Creates a budget that also charges `overhead_bytes` for each session, so that empty sessions cannot
    /// pile up without limit.
    pub fn with_session_overhead(bytes_max: usize, overhead_bytes: usize) -> Self {
        let notification_bytes = (bytes_max / NOTIFICATIONS_DIVISOR)
            .clamp(NOTIFICATION_BYTES_MIN, NOTIFICATION_BYTES_MAX);
        let process = Arc::new(ProcessState {
            sessions: Pool::new(usize::MAX),
            session_state: Pool::new(bytes_max),
            hub_state: Pool::new((bytes_max / HUB_STATE_DIVISOR).max(HUB_STATE_BYTES_MIN)),
            history: HistoryPool::new(history_pool_bytes(bytes_max)),
            notifications: Pool::new(notification_bytes),
            session_overhead_bytes: overhead_bytes,
            partial_bytes: AtomicUsize::new(0),
            partial_messages: Mutex::default(),
            last_partial_number: AtomicU64::new(0),
            coordinator: Arc::default(),
        });
        Self::empty(bytes_max, HubId::default(), process, None)
    }

    /// Creates a part of the process-wide budget whose charges are attributed to `hub`.
    pub fn for_hub(self: &Arc<Self>, hub: HubId) -> Arc<Self> {
        let root = self.root.as_ref().unwrap_or(self);
        let process = Arc::clone(&self.process);
        let part = Self::empty(self.bytes_max, hub, process, Some(Arc::clone(root)));
        Arc::new(part)
    }

    /// Creates an empty part for the same hub. Charges to the part also count towards the root.
    pub fn new_part(self: &Arc<Self>) -> Arc<Self> {
        self.for_hub(self.hub)
    }

    /// Returns the hub to which this part's charges are attributed.
    pub fn hub(&self) -> HubId {
        self.hub
    }

    /// Returns a principal's account in this part's hub.
    #[inline]
    pub fn account(&self, principal: Principal) -> Account {
        Account {
            hub: self.hub,
            principal,
        }
    }

    /// Returns the account of this part's application.
    pub fn application(&self) -> Account {
        Account::application(self.hub)
    }

    /// Returns the bytes used by messages, outbox entries, replies and pending requests.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Returns the bytes of session state: groups, permissions and executed ack ids.
    pub fn state_bytes(&self) -> usize {
        self.state_bytes.load(Ordering::Relaxed)
    }

    /// Returns true if less than half of the budget is free.
    pub fn is_half_used(&self) -> bool {
        let thresholds = self.thresholds();
        self.pressure(thresholds) > thresholds.budget_bytes / 2
    }

    /// Returns the bytes that the process may still use before it starts to evict sessions.
    pub fn free_bytes(&self) -> usize {
        let thresholds = self.thresholds();
        let pressure = self.pressure(thresholds);
        thresholds.budget_bytes.saturating_sub(pressure)
    }

    /// Returns the bytes of all partially received messages in the process.
    pub fn partial_message_bytes(&self) -> usize {
        self.process.partial_bytes.load(Ordering::Relaxed)
    }

    /// Returns the process's pool of sessions, including those without a socket and those being opened.
    pub fn sessions(&self) -> &Arc<Pool> {
        &self.process.sessions
    }

    /// Returns the pool for hub-wide state, such as message ids, open streams and unsent presence messages, in
    /// bytes. Records of other gateways, or of an earlier boot, can exceed it, because applying a record
    /// enforces no limit (R5).
    pub fn hub_state(&self) -> &Arc<Pool> {
        &self.process.hub_state
    }

    /// Returns the pool for history buffers, in bytes. See [`history_pool_bytes`].
    pub fn history(&self) -> &Arc<Pool> {
        self.process.history.pool()
    }

    /// Returns this hub's part of the pool for history. `wakeup` wakes the hub when it must make room.
    pub fn join_history_pool(&self, wakeup: Arc<AckFloorQueue>) -> HistoryShare {
        self.process.history.join(self.hub, wakeup)
    }

    /// Returns the pool for the notifications that the application has yet to receive, in bytes.
    pub fn notifications(&self) -> &Arc<Pool> {
        &self.process.notifications
    }

    /// Returns true if an invocation's response of this many bytes may be stored. A retry of the invocation
    /// can get the same response only if it was stored.
    ///
    /// * Up to `SMALL_RESPONSE_BYTES`, always returns true. A shortage of memory is temporary, because
    ///   eviction ends it, whereas a response that is not stored is lost for good.
    /// * Above that size, returns true only if a quarter of the budget would remain free for messages,
    ///   because a stored response stays in memory for a long time. That does not apply to a hub that uses
    ///   less than a quarter, which is not the cause of the shortage.
    pub fn has_capacity_for_response(&self, bytes: usize) -> bool {
        let root = self.root();
        let quarter = root.limit_bytes() / 4;
        bytes <= SMALL_RESPONSE_BYTES
            || root.used_bytes() + root.state_bytes() + bytes <= 3 * quarter
            || self.used_bytes() + self.state_bytes() + bytes <= quarter
    }

    /// Returns true if the existing session state, all reservations and this many more bytes together fit
    /// into the budget. The memory of messages is not considered.
    pub fn has_capacity_for_state(&self, bytes: usize) -> bool {
        self.process.session_state.used().saturating_add(bytes) <= self.root().limit_bytes()
    }

    /// Returns true if an account may add this many bytes of session state. Session state is a [`Pool`] of the
    /// budget's size. While all memory in use exceeds the hard limit, 1.5 times the budget, the pool counts as full,
    /// unless this hub is too small to be the cause.
    pub fn can_reserve(&self, account: Account, bytes: usize) -> bool {
        let state = &self.process.session_state;
        let thresholds = self.thresholds();
        let committed = self.root().used_bytes() + state.used() + thresholds.partial_bytes;
        let hub_bytes = (self.used_bytes() + self.state_bytes()).saturating_add(bytes);
        let is_small_hub = hub_bytes <= thresholds.budget_bytes / SMALL_HUB_DIVISOR;
        let mut capacity = thresholds.budget_bytes;
        if !is_small_hub && committed.saturating_add(bytes) > thresholds.hard_limit() {
            capacity = capacity.min(state.used());
        }
        state.admits_within(capacity, account, bytes)
    }

    /// Returns true if the process is over its budget, and this hub's messages take more than half of it.
    #[inline]
    pub fn is_exceeded_by_hub(&self) -> bool {
        let root = self.root();
        self.used_bytes() > root.limit_bytes() / 2 && root.used_bytes() > root.limit_bytes()
    }

    /// Reserves the bytes of session state that an in-flight record will add, if `can_reserve` allows it. Drop
    /// the result once the record has been applied or has failed.
    pub fn reserve(&self, account: Account, bytes: usize) -> Option<Charge> {
        if !self.can_reserve(account, bytes) {
            return None;
        }
        Some(self.process.session_state.charge(account, bytes))
    }

    /// Like `reserve`, for the `bytes` of a new session's state. Reserves at least the minimum that
    /// `SESSION_RESERVATION_BYTES_MIN` describes, so that an account that would be refused a join is refused
    /// a session too.
    pub fn reserve_session(&self, principal: Principal, bytes: usize) -> Option<Charge> {
        let bytes_min = SESSION_RESERVATION_BYTES_MIN.min(self.bytes_max / 256);
        self.reserve(self.account(principal), bytes.max(bytes_min))
    }

    /// Returns the number of sessions that are charged to this part of the budget, whichever gateway holds
    /// them, including those being opened.
    pub fn local_sessions(&self) -> usize {
        self.sessions.load(Ordering::Relaxed)
    }

    /// Makes a hub take part in eviction rounds, in which the hubs report their usage and sessions are
    /// chosen for eviction. `wakeup` wakes the hub when a round has work for it.
    pub fn join_eviction_rounds(&self, wakeup: Arc<AckFloorQueue>) -> EvictionParticipant {
        EvictionParticipant::new(&self.process.coordinator, self.hub, wakeup)
    }

    /// Starts an eviction round if the process is over its budget, unless one is running or rounds are paused
    /// (see `submit_report`). `participant` is the calling hub's result of `join_eviction_rounds`.
    pub fn check_pressure(&self, participant: &EvictionParticipant) {
        let thresholds = self.thresholds();
        let pressure = self.pressure(thresholds);
        if pressure > thresholds.budget_bytes {
            participant.request_round(pressure);
        }
    }

    /// Submits a hub's usage report to the current eviction round. Returns true if the report completed a
    /// round that chose nothing to evict. Rounds are then paused, and the caller must call `end_pause` on
    /// `participant` later.
    pub fn submit_report(&self, participant: &EvictionParticipant, report: UsageReport) -> bool {
        let thresholds = self.thresholds();
        participant.submit(report, self.pressure(thresholds), thresholds)
    }

    /// Raises the budget by `bytes`, to at most twice its size, until `reset_limit` is called.
    ///
    /// A hub calls this with the size of the data that it has restored after a restart. That data may
    /// include messages that clients had already acknowledged, which must not cause an eviction (R14).
    pub fn raise_limit(&self, bytes: usize) {
        self.extra_bytes.fetch_add(bytes, Ordering::Relaxed);
        if let Some(root) = &self.root {
            root.raise_limit(bytes);
        }
    }

    /// Ends the temporary increase that `raise_limit` gave this part.
    pub fn reset_limit(&self) {
        let extra = self.extra_bytes.swap(0, Ordering::Relaxed);
        if let Some(root) = &self.root {
            root.extra_bytes.fetch_sub(extra, Ordering::Relaxed);
        }
    }

    /// Returns the current budget in bytes, including any temporary increase.
    fn limit_bytes(&self) -> usize {
        self.bytes_max
            .saturating_add(self.extra_bytes.load(Ordering::Relaxed).min(self.bytes_max))
    }

    fn root(&self) -> &Self {
        self.root.as_deref().unwrap_or(self)
    }

    fn thresholds(&self) -> Thresholds {
        let partial_bytes = self
            .partial_message_bytes()
            .min(self.partial_messages_share());
        Thresholds {
            budget_bytes: self.root().limit_bytes(),
            partial_bytes,
        }
    }

    /// Returns the memory usage of the whole process that is compared with the budget, in bytes. See
    /// [`Thresholds::pressure`].
    fn pressure(&self, thresholds: Thresholds) -> usize {
        let root = self.root();
        let state_bytes = root.state_bytes();
        thresholds.pressure(root.used_bytes() + state_bytes, state_bytes)
    }

    /// Returns the bytes by which partial messages exceed their limit. That limit is `partial_messages_share`
    /// or the unused part of the budget, whichever is larger.
    fn partial_excess(&self) -> usize {
        let thresholds = Thresholds {
            partial_bytes: 0,
            ..self.thresholds()
        };
        let unused = thresholds
            .budget_bytes
            .saturating_sub(self.pressure(thresholds));
        self.partial_message_bytes()
            .saturating_sub(unused.max(self.partial_messages_share()))
    }

    /// Returns the bytes that partial messages may always use.
    fn partial_messages_share(&self) -> usize {
        self.bytes_max / PARTIAL_MESSAGES_DIVISOR
    }

    fn empty(
        bytes_max: usize,
        hub: HubId,
        process: Arc<ProcessState>,
        root: Option<Arc<Self>>,
    ) -> Self {
        Self {
            used_bytes: AtomicUsize::new(0),
            state_bytes: AtomicUsize::new(0),
            sessions: AtomicUsize::new(0),
            bytes_max,
            extra_bytes: AtomicUsize::new(0),
            hub,
            process,
            root,
        }
    }

    pub(super) fn charge(&self, bytes: usize) {
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        if let Some(root) = &self.root {
            root.charge(bytes);
        }
    }

    pub(super) fn release(&self, bytes: usize) {
        self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
        if let Some(root) = &self.root {
            root.release(bytes);
        }
    }

    fn update_state_bytes(&self, from: usize, to: usize) {
        self.state_bytes
            .fetch_add(to.wrapping_sub(from), Ordering::Relaxed);
        if let Some(root) = &self.root {
            root.update_state_bytes(from, to);
        }
    }

    fn update_sessions(&self, principal: Principal, from: usize, to: usize) {
        self.sessions
            .fetch_add(to.wrapping_sub(from), Ordering::Relaxed);
        self.process
            .sessions
            .update(self.account(principal), from, to);
    }
}

impl Drop for MemoryBudget {
    fn drop(&mut self) {
        self.reset_limit();
    }
}

/// The smallest change of a charge that is passed on to the budget, in bytes. Smaller ones are deferred until
/// they add up, because a session's usage changes slightly with every message.
const CHARGE_STEP_BYTES: usize = 1024;

/// Message memory charged to a budget until this is dropped. The default has no budget and charges nothing.
#[derive(Debug, Default)]
pub struct MemoryCharge {
    budget: Option<Arc<MemoryBudget>>,
    bytes: usize,
}

impl MemoryCharge {
    /// Creates a charge of zero bytes.
    pub fn new(budget: &Arc<MemoryBudget>) -> Self {
        Self {
            budget: Some(Arc::clone(budget)),
            bytes: 0,
        }
    }

    /// Returns the bytes that are charged.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the charge to `bytes`. Does nothing if that differs from the current charge by less than
    /// `CHARGE_STEP_BYTES`, unless `bytes` is 0.
    pub fn set(&mut self, bytes: usize) {
        if bytes.abs_diff(self.bytes) >= CHARGE_STEP_BYTES || bytes == 0 {
            self.set_exact(bytes);
        }
    }

    fn set_exact(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        match &self.budget {
            Some(budget) if bytes > before => budget.charge(bytes - before),
            Some(budget) if bytes < before => budget.release(before - bytes),
            _ => {}
        }
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.set_exact(0);
    }
}

/// Counts one session and its state against the budget until dropped. The session may still be opening.
#[derive(Debug)]
pub struct SessionCharge {
    budget: Arc<MemoryBudget>,
    principal: Principal,
    bytes: usize,
}

impl SessionCharge {
    /// Counts a new session, with no state yet.
    pub fn new(budget: &Arc<MemoryBudget>, principal: Principal) -> Self {
        budget.update_sessions(principal, 0, 1);
        Self {
            budget: Arc::clone(budget),
            principal,
            bytes: 0,
        }
    }

    /// Returns the principal that pays for the session.
    pub fn principal(&self) -> Principal {
        self.principal
    }

    /// Returns the charged bytes, which approximate the session's state plus the per-session overhead.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the charge to `bytes`, the size of the session's state, plus the per-session overhead. Does
    /// nothing if that sum differs from the current charge by less than `CHARGE_STEP_BYTES`.
    pub fn set(&mut self, bytes: usize) {
        let bytes = bytes + self.budget.process.session_overhead_bytes;
        if bytes.abs_diff(self.bytes) >= CHARGE_STEP_BYTES {
            self.set_exact(bytes);
        }
    }

    fn set_exact(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if before != bytes {
            let account = self.budget.account(self.principal);
            let pool = &self.budget.process.session_state;
            pool.update(account, before, bytes);
            self.budget.update_state_bytes(before, bytes);
        }
    }
}

impl Drop for SessionCharge {
    fn drop(&mut self) {
        self.set_exact(0);
        self.budget.update_sessions(self.principal, 1, 0);
    }
}

/// The memory of one partial message or request body, charged until this is dropped.
#[derive(Debug)]
pub struct PartialCharge {
    budget: Arc<MemoryBudget>,
    key: PartialKey,
    abort: Option<Arc<dyn Abort>>,
}

impl PartialCharge {
    /// Creates the charge for an empty message. `abort` tells the task that is reading the message to drop
    /// it. Without `abort`, the message is never aborted to make space for other messages, but it may be
    /// refused when it grows.
    pub fn new(
        budget: &Arc<MemoryBudget>,
        account: Account,
        abort: Option<Arc<dyn Abort>>,
    ) -> Self {
        let number = Reverse(
            budget
                .process
                .last_partial_number
                .fetch_add(1, Ordering::Relaxed),
        );
        Self {
            budget: Arc::clone(budget),
            key: PartialKey {
                account,
                bytes: 0,
                number,
            },
            abort,
        }
    }

    /// Sets the message's size in bytes. Returns false if the new size is refused. The caller must then drop
    /// the message, which stays charged until it does.
    ///
    /// Partial messages together may use a quarter of the budget, or the unused part of the budget if that is
    /// larger. If this message has grown and that limit is exceeded, messages are aborted until the rest fit,
    /// each from the account that is then the largest. This message may be among them. That is reported
    /// through the `abort` handle given to `new`, not by the result.
    ///
    /// Aborting stops early if the largest account has no message with an `abort` handle. Only then can the
    /// new size be refused. It is refused if this message belongs to that account, or if the limit is
    /// exceeded by more than a quarter of the budget.
    #[must_use]
    pub fn set(&mut self, bytes: usize) -> bool {
        let Self { budget, key, abort } = self;
        let before = *key;
        key.bytes = bytes;
        if before.bytes == 0 && bytes == 0 {
            return true;
        }
        let ProcessState {
            partial_messages,
            partial_bytes,
            ..
        } = &*budget.process;
        let mut messages = partial_messages.lock();
        if !messages.resize(before, bytes, abort.as_ref()) {
            return true;
        }
        partial_bytes.fetch_add(bytes.wrapping_sub(before.bytes), Ordering::Relaxed);
        while bytes > before.bytes
            && budget.partial_excess() > 0
            && let Some(largest) = messages.largest()
        {
            let Some(freed) = messages.abort_largest(largest) else {
                // None of the largest account's messages can be aborted. That account is refused whenever one
                // of its messages grows. Other accounts are not at fault, so they may exceed the limit by up
                // to `partial_messages_share`.
                return largest != key.account
                    && budget.partial_excess() <= budget.partial_messages_share();
            };
            partial_bytes.fetch_sub(freed, Ordering::Relaxed);
        }
        true
    }
}

impl Drop for PartialCharge {
    fn drop(&mut self) {
        let _ = self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use bytes::Bytes;

    use super::*;
    use crate::log::MessageRef;
    use crate::session::SharedMessage;
    use crate::wire::{HubName, Message, Metadata, Payload, PayloadKind, Sender};

    fn message(bytes: usize, budget: &Arc<MemoryBudget>) -> Arc<SharedMessage> {
        let payload = Payload {
            kind: PayloadKind::Text,
            bytes: Bytes::from(vec![b'x'; bytes]),
        };
        let message = Message {
            sender: Sender::Server,
            payload,
            metadata: Metadata::default(),
            revision: None,
            part: 0,
            is_separate: false,
            detail: None,
        };
        SharedMessage::new(MessageRef::default(), message, None, budget)
    }

    fn is_exceeded(budget: &MemoryBudget) -> bool {
        let thresholds = budget.thresholds();
        budget.pressure(thresholds) > thresholds.budget_bytes
    }

    fn account(hub: u64, principal: u64) -> Account {
        Account {
            hub: HubId(hub),
            principal: Principal(principal),
        }
    }

    #[derive(Debug, Default)]
    struct AbortFlag(AtomicBool);

    impl Abort for AbortFlag {
        fn abort(&self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    /// Returns an abortable partial message, and a function that returns true once it is aborted.
    fn partial(
        budget: &Arc<MemoryBudget>,
        account: Account,
        bytes: usize,
    ) -> (PartialCharge, impl Fn() -> bool + use<>) {
        let aborted = Arc::new(AbortFlag::default());
        let mut charge = PartialCharge::new(budget, account, Some(aborted.clone()));
        assert!(charge.set(bytes));
        (charge, move || aborted.0.load(Ordering::Relaxed))
    }

    #[test]
    fn past_the_hard_limit_a_small_hub_can_still_reserve() {
        const BUDGET: usize = 1 << 20;
        let root = Arc::new(MemoryBudget::new(BUDGET));
        let hub = |name| root.for_hub(HubId::of(&HubName::new(name).unwrap()));
        let (flooded, quiet) = (hub("flooded"), hub("quiet"));
        let _flood = message(2 * BUDGET, &flooded);
        assert!(flooded.is_exceeded_by_hub() && !quiet.is_exceeded_by_hub());
        assert!(!flooded.can_reserve(flooded.application(), 1));
        let share = BUDGET / SMALL_HUB_DIVISOR;
        assert!(quiet.can_reserve(quiet.application(), share));
        assert!(!quiet.can_reserve(quiet.application(), share + 1));
    }

    #[test]
    fn a_raised_limit_covers_restored_messages_until_it_is_reset() {
        let root = Arc::new(MemoryBudget::new(10_000));
        let part = root.new_part();
        let held = message(9_000, &part);
        part.raise_limit(part.used_bytes());
        let second_message = message(9_000, &part);
        assert!(!is_exceeded(&part));
        part.reset_limit();
        assert!(is_exceeded(&part));
        drop((held, second_message));
        assert_eq!([root.used_bytes(), part.used_bytes()], [0; 2]);
    }

    #[test]
    fn the_limit_is_raised_to_at_most_twice_the_budget() {
        let root = Arc::new(MemoryBudget::new(10_000));
        let [first, other] = [root.new_part(), root.new_part()];
        first.raise_limit(90_000);
        let held = message(21_000, &first);
        assert!(is_exceeded(&first), "twice the budget is the most");
        drop(first);
        let other_held = message(1_000, &other);
        drop(held);
        assert!(!is_exceeded(&root));
        drop(other_held);
        let too_much = message(10_000, &other);
        assert!(
            is_exceeded(&root),
            "a part that is gone has nothing lent to it"
        );
        drop(too_much);
    }

    #[test]
    fn state_is_refused_at_the_budget_and_evicted_a_quarter_above_it() {
        let root = Arc::new(MemoryBudget::new(1_000_000));
        let mut session = SessionCharge::new(&root.new_part(), Principal(1));
        for (bytes, expected) in [
            (998_000, (true, false)),
            (1_000_000, (false, false)),
            (1_250_000, (false, false)),
            (1_252_000, (false, true)),
        ] {
            session.set(bytes);
            assert_eq!(
                (root.can_reserve(account(0, 1), 1), is_exceeded(&root)),
                expected,
                "{bytes}"
            );
            assert!(
                root.can_reserve(account(0, 2), 10_000) && root.can_reserve(account(1, 1), 10_000)
            );
        }
        drop(session);
        assert_eq!((root.state_bytes(), root.sessions().used()), (0, 0));
        assert_eq!(root.process.session_state.used(), 0);
    }

    #[test]
    fn many_principals_in_one_hub_cannot_reserve_the_space_that_other_hubs_need() {
        let root = MemoryBudget::new(1_000_000);
        let held: Vec<_> = (1..20_000)
            .filter_map(|principal| root.reserve(account(0, principal), 100))
            .collect();
        assert!((10_000..15_000).contains(&held.len()), "{}", held.len());
        assert!(
            root.can_reserve(account(1, 1), 50_000)
                && root.can_reserve(Account::application(HubId(1)), 50_000)
        );
        drop(held);
        assert_eq!(root.process.session_state.used(), 0);
    }

    #[test]
    fn partial_messages_evict_no_session_and_are_aborted_only_beyond_their_share() {
        let root = Arc::new(MemoryBudget::new(10_000));
        let (large, is_aborted) = partial(&root, account(0, 1), 9_000);
        let held = message(2_000, &root);
        assert!(!is_aborted() && !is_exceeded(&root) && root.can_reserve(account(0, 2), 100));
        let (small, is_small_aborted) = partial(&root, account(0, 2), 2_000);
        assert!(is_aborted());
        let large_message = message(8_000, &root);
        let (last, is_last_aborted) = partial(&root, account(0, 2), 500);
        assert!(!is_small_aborted() && !is_last_aborted() && is_exceeded(&root));
        drop((held, large_message, large, small, last));
        assert_eq!(root.partial_message_bytes(), 0);
    }

    #[test]
    fn many_small_partial_messages_are_aborted_for_a_large_one_of_another_principal() {
        let root = Arc::new(MemoryBudget::new(10_000));
        let flood: Vec<_> = (0..100)
            .map(|_| partial(&root, account(0, 1), 100))
            .collect();
        let (_socket, is_aborted) = partial(&root, account(0, 2), 2_000);
        let mut body = PartialCharge::new(&root, Account::application(HubId(0)), None);
        assert!(body.set(2_000) && !is_aborted());
        assert_eq!(
            flood.iter().filter(|(_, is_aborted)| is_aborted()).count(),
            40
        );
    }

    #[test]
    fn request_bodies_of_one_hub_are_refused_before_those_of_others() {
        let root = Arc::new(MemoryBudget::new(10_000));
        let [mut flood, mut other] =
            [1, 2].map(|hub| PartialCharge::new(&root, Account::application(HubId(hub)), None));
        assert!(flood.set(10_000) && other.set(2_500));
        assert!(!other.set(2_501), "a second share is the limit");
        drop(other);
        assert!(!flood.set(10_001));
    }

    #[test]
    fn a_charge_is_updated_in_steps_and_released_on_drop() {
        let root = Arc::new(MemoryBudget::new(10_000));
        let mut charge = MemoryCharge::new(&root);
        charge.set(CHARGE_STEP_BYTES - 1);
        assert_eq!(root.used_bytes(), 0);
        charge.set(5_000);
        charge.set(5_000 - CHARGE_STEP_BYTES + 1);
        assert_eq!(root.used_bytes(), 5_000);
        charge.set(10);
        assert_eq!(root.used_bytes(), 10);
        charge.set(0);
        assert_eq!(root.used_bytes(), 0);
        charge.set(7_000);
        drop(charge);
        assert_eq!(root.used_bytes(), 0);
    }
}
