//! The registry of all WebSockets of the process. It enforces the socket limit, and drains the sockets at
//! shutdown: it closes them gradually.
//!
//! Each socket occupies a slot, which is charged to (counted against) a hub and a principal in it: a user or
//! an address. A single principal may use all slots. At the limit, a new socket evicts one of a hub or principal
//! that has more than its own would have, or else it is refused. [`Shares`] has the rules.

use std::sync::Arc;
use std::time::Duration;

use oncewire_core::cluster::EvacuationScope;
use oncewire_core::session::{Account, CloseRequest, SharedOutbox};
use oncewire_protocol::wire::Close;
use parking_lot::Mutex;
use slotmap::{DefaultKey, SlotMap};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::shares::{Shares, Victim};
use super::weights::{SlotKind, Weights};
use super::{Permit, SocketBudget};
use crate::telemetry::{Counters, Eviction, LogThrottle};

/// The time for which a drain may postpone closing a socket, so that its requests in flight get their acks.
const IN_FLIGHT_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which a drain checks for sockets to close.
const DRAIN_TICK: Duration = Duration::from_millis(10);

/// The sockets that are open or about to be.
pub struct SocketRegistry {
    /// The file descriptors that sockets share with open hubs, or `None` if descriptors are unlimited.
    budget: Option<SocketBudget>,
    state: Mutex<State>,
    counters: Arc<Counters>,
    /// Limits how often the warning about evictions is logged.
    eviction_throttle: LogThrottle,
}

#[derive(Default)]
struct State {
    /// The occupied slots, including those of sockets that are still in the handshake.
    slots: SlotMap<DefaultKey, SlotEntry>,
    shares: Shares,
    /// The number of evicted sockets that have not closed yet.
    evicting_count: usize,
    weights: Weights,
    /// A counter that increases whenever a slot is charged. Its values order the slots in `shares` by
    /// age.
    last_sequence: u64,
    /// True once shutdown has started.
    is_closing: bool,
}

/// The state of one slot.
#[derive(Default)]
struct SlotEntry {
    /// The slot's owner, and the value of `last_sequence` when it was charged. `None` if it is charged to
    /// nobody.
    charge: Option<(Account, u64)>,
    /// True if the registry was full when `reserve` created the slot. `SocketSlot::confirm` then evicts
    /// another socket if the registry is still over its limit.
    is_over_limit: bool,
    is_evicted: bool,
    /// `WebSocket` once the slot is evicted, so that it takes no further slots.
    kind: SlotKind,
    /// Set once the upgrade has completed.
    open: Option<OpenSocket>,
    /// Drops the socket's connection, for an eviction.
    abort: Option<Box<dyn FnOnce() + Send>>,
}

/// The state of a socket that has completed its upgrade.
struct OpenSocket {
    outbox: SharedOutbox,
    /// True if the socket was already open at an earlier call of `SocketRegistry::evacuate`.
    saw_evacuation: bool,
    /// Keeps the connection counted against the limits on file descriptors and on connections per address.
    _permit: Option<Permit>,
}

/// A socket's slot in the registry. Dropping it frees the slot.
pub struct SocketSlot {
    sockets: Arc<SocketRegistry>,
    key: DefaultKey,
}

impl State {
    /// Returns the number of slots, not counting those of evicted sockets.
    fn used_slots(&self) -> usize {
        self.slots.len() - self.evicting_count + self.weights.extra_slots()
    }

    fn set_kind(&mut self, key: DefaultKey, kind: SlotKind) {
        if let Some(entry) = self.slots.get_mut(key).filter(|entry| !entry.is_evicted) {
            self.weights.change(entry.kind, kind);
            entry.kind = kind;
        }
    }

    /// Removes a slot's earlier charge, if any, and charges the slot to `owner`. The slot is left charged to
    /// nobody if `owner` is `None` or the slot was evicted.
    fn charge(&mut self, key: DefaultKey, owner: Option<Account>) {
        let Some(entry) = self.slots.get_mut(key) else {
            return;
        };
        self.last_sequence += 1;
        let owner = if entry.is_evicted { None } else { owner };
        let charge = owner.map(|owner| (owner, self.last_sequence));
        let previous = std::mem::replace(&mut entry.charge, charge);
        if let Some((owner, sequence)) = previous {
            self.shares.remove(owner, sequence);
        }
        if let Some((owner, sequence)) = charge {
            self.shares.insert(owner, sequence, key);
        }
    }
}

impl SocketRegistry {
    /// Creates a registry that is limited by the descriptors in `budget`.
    pub fn with_budget(budget: Option<SocketBudget>, counters: Arc<Counters>) -> Arc<Self> {
        let spare_memory_slots = budget.as_ref().map(|budget| budget.spare_memory_slots);
        let state = State {
            weights: Weights::new(spare_memory_slots.unwrap_or(0)),
            ..State::default()
        };
        Arc::new(Self {
            budget,
            state: Mutex::new(state),
            counters,
            eviction_throttle: LogThrottle::new("evicting sockets at the socket limit", ""),
        })
    }

    /// Reserves a slot for the socket of a new session, and charges it to `owner`. Returns `None` during
    /// shutdown, or if the registry is full and no socket can be evicted for `owner`.
    ///
    /// If the registry is full, the reservation exceeds the limit for now. No socket is evicted before
    /// [`SocketSlot::confirm`], because the application's `connect` event handler may still refuse the
    /// client.
    pub fn reserve(self: &Arc<Self>, owner: Account) -> Option<SocketSlot> {
        let max = self.sockets_max();
        let mut state = self.state.lock();
        if state.is_closing {
            return None;
        }
        let is_over_limit = state.used_slots() >= max;
        let key = state.slots.insert(SlotEntry {
            is_over_limit,
            ..SlotEntry::default()
        });
        // Charge first, because this may be the principal's second hub.
        state.charge(key, Some(owner));
        if is_over_limit && state.shares.victim_for(owner, 0).is_none() {
            state.charge(key, None);
            state.slots.remove(key);
            return None;
        }
        Some(SocketSlot {
            sockets: Arc::clone(self),
            key,
        })
    }

    /// Reserves a slot for a resume, even at the limit, because the session's previous socket may still hold
    /// a slot. The new slot is charged to nobody until `SocketSlot::confirm_resume`. Returns `None` only
    /// during shutdown.
    pub fn reserve_for_resume(self: &Arc<Self>) -> Option<SocketSlot> {
        let mut state = self.state.lock();
        if state.is_closing {
            return None;
        }
        let key = state.slots.insert(SlotEntry::default());
        Some(SocketSlot {
            sockets: Arc::clone(self),
            key,
        })
    }

    /// Takes a slot for a request that is forwarded to another gateway, by the rules of a resume. It also works during shutdown,
    /// so that those sockets last through the drain.
    pub fn take_for_forward(self: &Arc<Self>, owner: Account) -> Option<SocketSlot> {
        let key = self.state.lock().slots.insert(SlotEntry::default());
        let mut slot = SocketSlot {
            sockets: Arc::clone(self),
            key,
        };
        slot.set_kind(SlotKind::Forward);
        slot.confirm_resume(owner).then_some(slot)
    }

    /// Returns the number of sockets that the file descriptor limit allows.
    fn sockets_max(&self) -> usize {
        let Some(budget) = &self.budget else {
            return usize::MAX;
        };
        budget.descriptors.saturating_sub(self.hub_descriptors())
    }

    /// Returns the number of descriptors of the budget that are neither used nor set aside.
    pub fn spare_descriptors(&self) -> usize {
        let max = self.sockets_max();
        let state = self.state.lock();
        max.saturating_sub(state.used_slots() + state.evicting_count)
    }

    /// Closes every socket with code 1001 (going away) after flushing its pending output, and refuses all
    /// further reservations.
    ///
    /// The closes are spread evenly over `drain`, so that the other gateways don't get all clients at once. A
    /// socket with requests in flight stays open for up to `IN_FLIGHT_TIMEOUT` longer. The call lasts at
    /// least `drain` even without clients, because a load balancer needs the time to notice the shutdown.
    pub async fn close_all(&self, drain: Duration) {
        let keys: Vec<_> = {
            let mut state = self.state.lock();
            state.is_closing = true;
            state
                .slots
                .iter()
                .filter(|(_, entry)| entry.open.is_some())
                .map(|(key, _)| key)
                .collect()
        };
        let started_at = Instant::now();
        let count = keys.len();
        let close_times =
            (0..count).map(|index| started_at + drain.mul_f64(index as f64 / count as f64));
        let mut scheduled = close_times.zip(keys).peekable();
        let mut to_close = Vec::new();
        loop {
            let now = Instant::now();
            while let Some(due) = scheduled.next_if(|(close_at, _)| *close_at <= now) {
                to_close.push(due);
            }
            to_close.retain(|&(close_at, key)| {
                !self.try_to_close(key, now >= close_at + IN_FLIGHT_TIMEOUT)
            });
            if to_close.is_empty() && scheduled.peek().is_none() && now >= started_at + drain {
                return;
            }
            sleep(DRAIN_TICK).await;
        }
    }

    /// Closes a socket if it has no requests in flight, or if `is_overdue` is true. Returns false if the
    /// socket stays open.
    fn try_to_close(&self, key: DefaultKey, is_overdue: bool) -> bool {
        let outbox = self
            .state
            .lock()
            .slots
            .get(key)
            .and_then(|entry| Some(Arc::clone(&entry.open.as_ref()?.outbox)));
        let Some(outbox) = outbox else { return true };
        let may_close = is_overdue || outbox.lock().pending_requests() == 0;
        if may_close {
            close_going_away(&outbox);
        }
        may_close
    }

    /// Returns true once `close_all` has started.
    pub fn is_closing(&self) -> bool {
        self.state.lock().is_closing
    }

    /// Closes sockets with code 1001 because this gateway is isolated from its cluster. Unlike `close_all`,
    /// it does not make the registry refuse new sockets.
    ///
    /// It is called every few seconds during an isolation. With `EvacuationScope::All`, it closes all open
    /// sockets. Otherwise it closes only those that were already open at the previous call, so that a client
    /// that has come back to this gateway keeps its socket for a while.
    pub fn evacuate(&self, scope: EvacuationScope) {
        let mut outboxes = Vec::new();
        let mut state = self.state.lock();
        for entry in state.slots.values_mut() {
            let Some(socket) = &mut entry.open else {
                continue;
            };
            if socket.saw_evacuation || scope == EvacuationScope::All {
                outboxes.push(Arc::clone(&socket.outbox));
            }
            socket.saw_evacuation = true;
        }
        drop(state);
        for outbox in &outboxes {
            close_going_away(outbox);
        }
    }

    /// Returns the number of occupied slots, including those of evicted sockets that have not closed yet.
    pub fn count(&self) -> usize {
        self.state.lock().slots.len()
    }

    /// Returns the number of descriptors that are set aside for the open hubs and the event handlers.
    pub fn hub_descriptors(&self) -> usize {
        self.budget
            .as_ref()
            .map_or(0, |budget| (budget.hub_descriptors)())
    }

    /// Evicts a socket of the largest hub or principal, if the socket's principal has more than `count` sockets.
    /// Returns true if a socket was evicted.
    pub fn evict_above(&self, count: usize) -> bool {
        self.evict(|shares| {
            let victim = shares.largest_above(count)?;
            (victim.held > count).then_some(victim)
        })
    }

    /// Evicts the socket that `select` returns, if any, and returns true if there was one. The socket's
    /// session sees the eviction as a lost connection.
    fn evict(&self, select: impl FnOnce(&Shares) -> Option<Victim>) -> bool {
        let mut state = self.state.lock();
        let Some(Victim { slot: key, held }) = select(&state.shares) else {
            return false;
        };
        state.charge(key, None);
        state.set_kind(key, SlotKind::WebSocket);
        state.evicting_count += 1;
        let mut abort = None;
        if let Some(entry) = state.slots.get_mut(key) {
            entry.is_evicted = true;
            abort = entry.abort.take();
        }
        drop(state);
        // Drop the connection instead of sending a close frame, because a close handshake would let the
        // client decide when the descriptor is freed.
        if let Some(abort) = abort {
            abort();
        }
        self.counters.evictions.inc(Eviction::Socket);
        if self.eviction_throttle.should_log(std::time::Instant::now()) {
            tracing::warn!(
                sockets = held,
                "evicting sockets of the user or address that has the most: sockets_max (by default set by \
                 the memory) or the open file limit (ulimit -n) is reached"
            );
        }
        true
    }

    /// Sets the function that a slot's eviction calls. Calls it now if the slot has been evicted or freed.
    fn on_eviction(&self, key: DefaultKey, abort: impl FnOnce() + Send + 'static) {
        let mut state = self.state.lock();
        if let Some(entry) = state.slots.get_mut(key).filter(|entry| !entry.is_evicted) {
            entry.abort = Some(Box::new(abort));
        } else {
            drop(state);
            abort();
        }
    }

    /// Returns the number of evicted sockets that still have their descriptors.
    pub fn evicting_count(&self) -> usize {
        self.state.lock().evicting_count
    }
}

impl SocketSlot {
    /// Notes that the slot is not for a WebSocket. Call it before the slot is confirmed.
    pub fn set_kind(&self, kind: SlotKind) {
        self.sockets.state.lock().set_kind(self.key, kind);
    }

    /// Confirms the reservation for a new session: charges the slot to `owner`, and makes room for it.
    /// `hub_descriptors` is the number of file descriptors that the session's hub is about to open, which is
    /// 0 if the hub is already open.
    ///
    /// While the registry is over its limit, this evicts other sockets, but at most:
    ///
    /// * one for this slot, if the registry was full when the slot was reserved,
    /// * one for each of the extra slots of its kind, and
    /// * one for each of `hub_descriptors`, if the descriptor budget is exceeded.
    ///
    /// Each eviction counts `hub_descriptors` as further slots of `owner`.
    ///
    /// Returns false if too few sockets can be evicted, or if this slot was evicted itself.
    pub fn confirm(&self, owner: Account, hub_descriptors: usize) -> bool {
        let Some((used_slots, slots_to_free)) = self.charge(owner) else {
            return false;
        };
        let excess_descriptors =
            (used_slots + hub_descriptors).saturating_sub(self.sockets.sockets_max());
        // Evict only as many sockets as this session needs, even if the process is further over its limit.
        let slots_needed = excess_descriptors.min(slots_to_free + hub_descriptors);
        let used_slots_max = used_slots.saturating_sub(slots_needed);
        for evictions in 0..slots_needed {
            // An evicted reader may have freed several slots.
            if evictions > 0 && self.sockets.state.lock().used_slots() <= used_slots_max {
                break;
            }
            if !self
                .sockets
                .evict(|shares| shares.victim_for(owner, hub_descriptors))
            {
                return false;
            }
        }
        true
    }

    /// Confirms the reservation for a resume, and charges the slot to `owner`.
    ///
    /// Only if the sockets exceed their descriptor budget by more than `SocketBudget::resume_reserve` is one
    /// evicted. Returns false if that is needed but none can be evicted for `owner`, or if this slot was
    /// evicted itself.
    pub fn confirm_resume(&mut self, owner: Account) -> bool {
        let Some((used_slots, _)) = self.charge(owner) else {
            return false;
        };
        let resume_reserve = self
            .sockets
            .budget
            .as_ref()
            .map_or(0, |budget| budget.resume_reserve);
        used_slots <= self.sockets.sockets_max().saturating_add(resume_reserve)
            || self.sockets.evict(|shares| shares.victim_for(owner, 0))
    }

    /// Charges this slot to `owner`. Returns the number of slots in use and the number for which this socket may
    /// evict others, or `None` if this slot was evicted.
    fn charge(&self, owner: Account) -> Option<(usize, usize)> {
        let mut state = self.sockets.state.lock();
        let entry = state
            .slots
            .get(self.key)
            .filter(|entry| !entry.is_evicted)?;
        let slots_to_free = usize::from(entry.is_over_limit) + entry.kind.extra_slots();
        state.charge(self.key, Some(owner));
        Some((state.used_slots(), slots_to_free))
    }

    /// Marks the socket as open, and stores its outbox and connection permit. Closes the socket at once if
    /// shutdown has started.
    pub fn mark_open(&mut self, outbox: &SharedOutbox, permit: Option<Permit>) {
        let mut state = self.sockets.state.lock();
        if let Some(entry) = state.slots.get_mut(self.key) {
            entry.open = Some(OpenSocket {
                outbox: Arc::clone(outbox),
                saw_evacuation: false,
                _permit: permit,
            });
        }
        let is_closing = state.is_closing;
        drop(state);
        if is_closing {
            close_going_away(outbox);
        }
    }

    /// Calls `spawn` to start the socket's task, and hands this slot to that task. `spawn` returns a function that
    /// drops the connection and ends the task. An eviction calls it.
    pub fn spawn_task<F: FnOnce() + Send + 'static>(self, spawn: impl FnOnce(Self) -> F) {
        let sockets = Arc::clone(&self.sockets);
        let key = self.key;
        sockets.on_eviction(key, spawn(self));
    }

    /// Completes when the slot is evicted. It is for a client that waits before its socket starts. Only the future of
    /// the latest call does.
    pub fn evicted(&self) -> impl Future<Output = ()> + use<> {
        let token = CancellationToken::new();
        let cancelled = token.clone().cancelled_owned();
        self.sockets.on_eviction(self.key, move || token.cancel());
        cancelled
    }
}

impl Drop for SocketSlot {
    fn drop(&mut self) {
        let mut state = self.sockets.state.lock();
        state.charge(self.key, None);
        state.set_kind(self.key, SlotKind::WebSocket);
        if state
            .slots
            .remove(self.key)
            .is_some_and(|entry| entry.is_evicted)
        {
            state.evicting_count -= 1;
        }
    }
}

/// Closes a socket with 1001 after its pending output.
fn close_going_away(outbox: &SharedOutbox) {
    let writer = outbox
        .lock()
        .close(CloseRequest::AfterFlush(Close::GOING_AWAY));
    if let Some(writer) = writer {
        writer.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use bytes::BytesMut;
    use futures_util::FutureExt;
    use oncewire_core::log::Time;
    use oncewire_core::session::{
        AttachId, Outbox, OutboxLimits, Principal, RequestLimits, TransmitStatus,
    };
    use oncewire_protocol::wire::{HubName, Subprotocol, UserId};

    use super::*;

    impl SocketRegistry {
        /// Creates a registry for this many sockets, or without a limit.
        pub fn new(sockets_max: Option<usize>) -> Arc<Self> {
            Self::with_budget(sockets_max.map(SocketBudget::for_sockets), Arc::default())
        }
    }

    fn outbox() -> (SharedOutbox, AttachId) {
        let limits = OutboxLimits {
            messages_max: 1,
            bytes_max: 1,
        };
        let request_limits = RequestLimits {
            requests_max: 1,
            request_bytes_max: 1,
            reply_bytes_max: 1,
        };
        let mut outbox = Outbox::new(Subprotocol::JsonReliable, limits, request_limits);
        let epoch = outbox.attach();
        (Arc::new(Mutex::new(outbox)), epoch)
    }

    fn owner(hub: &str, user: Option<&str>) -> Account {
        let hub = HubName::new(hub).unwrap();
        Account::new(&hub, Principal::of(user.map(UserId::new).as_ref(), None))
    }

    fn user(name: &str) -> Account {
        owner("chat", Some(name))
    }

    /// Admits a socket for each of `owner_of(0)`, `owner_of(1)` and so on, until one is refused.
    fn flood(
        sockets: &Arc<SocketRegistry>,
        owner_of: impl Fn(usize) -> Account,
    ) -> Vec<SocketSlot> {
        let admit = |owner| {
            let slot = sockets.reserve(owner)?;
            slot.confirm(owner, 0).then_some(slot)
        };
        (0..100).map(owner_of).map_while(admit).collect()
    }

    fn is_evicted(slot: &SocketSlot) -> bool {
        slot.sockets.state.lock().slots[slot.key].is_evicted
    }

    /// Returns a registry with descriptors for 12 sockets, and with memory for `spare_memory_slots` more.
    fn with_spare_memory(spare_memory_slots: usize) -> Arc<SocketRegistry> {
        let budget = SocketBudget {
            spare_memory_slots,
            ..SocketBudget::for_sockets(12)
        };
        SocketRegistry::with_budget(Some(budget), Arc::default())
    }

    fn admit_reader(sockets: &Arc<SocketRegistry>, name: &str) -> Option<SocketSlot> {
        let slot = sockets.reserve(user(name))?;
        slot.set_kind(SlotKind::Reader);
        slot.confirm(user(name), 0).then_some(slot)
    }

    #[test]
    fn a_reader_of_events_takes_the_memory_of_three_sockets_and_one_descriptor() {
        for (spare_memory_slots, expected) in [(0, 4), (6, 6), (usize::MAX, 12)] {
            let sockets = with_spare_memory(spare_memory_slots);
            let readers: Vec<_> = (0..100)
                .map_while(|_| admit_reader(&sockets, "ada"))
                .collect();
            assert_eq!(readers.len(), expected);
            drop(readers);
            assert_eq!(flood(&sockets, |_| user("bob")).len(), 12);
        }
    }

    #[test]
    fn readers_and_websockets_evict_each_other_by_their_memory() {
        let sockets = with_spare_memory(0);
        let websockets = flood(&sockets, |_| user("bob"));
        let _reader = admit_reader(&sockets, "ada").unwrap();
        assert_eq!(sockets.evicting_count(), 3);
        drop(websockets);

        let more = [(); 3].map(|()| admit_reader(&sockets, "ada").unwrap());
        let newcomers = ["a", "b", "c"].map(|name| admit(&sockets, name, 0).unwrap());
        assert_eq!(sockets.evicting_count(), 1);
        assert!(!more.iter().chain(&newcomers).any(is_evicted));
    }

    #[test]
    fn a_reader_evicts_only_one_other_reader() {
        let sockets = with_spare_memory(0);
        let _readers = [(); 4].map(|()| admit_reader(&sockets, "ada").unwrap());
        let _newcomer = admit_reader(&sockets, "bob").unwrap();
        assert_eq!(sockets.evicting_count(), 1);
    }

    #[test]
    fn invented_user_names_take_no_sockets_from_a_smaller_hub() {
        let sockets = SocketRegistry::new(Some(10));
        let tabs = [(); 3].map(|()| admit(&sockets, "bob", 0).unwrap());
        let invented = flood(&sockets, |n| owner("evil", Some(&n.to_string())));
        assert_eq!(invented.len(), 7);
        let _newcomer = admit(&sockets, "carol", 0).unwrap();
        assert!(is_evicted(&invented[0]) && !tabs.iter().any(is_evicted));
    }

    #[test]
    fn the_same_user_name_in_two_hubs_is_two_accounts() {
        let sockets = SocketRegistry::new(Some(10));
        let bob = admit(&sockets, "bob", 0).unwrap();
        let namesake = flood(&sockets, |_| owner("evil", Some("bob")));
        let _second_tab = admit(&sockets, "bob", 0).unwrap();
        assert!(is_evicted(&namesake[0]) && !is_evicted(&bob));
    }

    #[test]
    fn a_principal_in_many_hubs_gets_no_more_than_one_hub() {
        for name in [None, Some("inventor")] {
            for hubs in [2, 5, 100] {
                let sockets = SocketRegistry::new(Some(10));
                let spread = |number: usize| owner(&format!("hub{}", number % hubs), name);
                let invented = flood(&sockets, spread);
                let users = flood(&sockets, |number| user(&number.to_string()));
                assert_eq!((invented.len(), users.len()), (10, 5));

                let retries = flood(&sockets, spread);
                assert!(!users.iter().any(is_evicted), "{name:?} in {hubs} hubs");
                drop((invented, users, retries));
                assert!(sockets.state.lock().shares.is_empty());
            }
        }
    }

    #[test]
    fn a_user_in_many_hubs_takes_no_socket_from_a_smaller_user_of_the_same_hub() {
        let sockets = SocketRegistry::new(Some(10));
        let tabs = [(); 3].map(|()| admit(&sockets, "bob", 0).unwrap());
        let invented = flood(&sockets, |n| owner(&format!("hub{n}"), Some("inventor")));
        assert_eq!(invented.len(), 7);
        assert!(admit(&sockets, "inventor", 0).is_none());
        assert!(!tabs.iter().any(is_evicted));
    }

    fn admit(
        sockets: &Arc<SocketRegistry>,
        name: &str,
        hub_descriptors: usize,
    ) -> Option<SocketSlot> {
        let slot = sockets.reserve(user(name))?;
        slot.confirm(user(name), hub_descriptors).then_some(slot)
    }

    fn admit_until_full(sockets: &Arc<SocketRegistry>, name: &str) -> Vec<SocketSlot> {
        std::iter::from_fn(|| admit(sockets, name, 0)).collect()
    }

    #[test]
    fn new_sockets_evict_from_the_largest_principal_until_counts_are_equal() {
        let sockets = SocketRegistry::new(Some(10));
        let first = admit_until_full(&sockets, "a");
        drop(sockets.reserve(user("refused by the application")).unwrap());
        assert_eq!((first.len(), sockets.evicting_count()), (10, 0));
        let second = admit_until_full(&sockets, "b");
        assert_eq!((second.len(), sockets.evicting_count()), (5, 5));
        let singles: Vec<_> = (0..20)
            .filter_map(|sequence| admit(&sockets, &sequence.to_string(), 0))
            .collect();
        assert_eq!(singles.len(), 8, "everybody keeps one");
        drop((first, second, singles));
        assert_eq!((sockets.count(), sockets.evicting_count()), (0, 0));
        assert!(sockets.state.lock().shares.is_empty());
    }

    #[test]
    fn hubs_and_resumes_count_against_the_descriptors() {
        let budget = SocketBudget {
            spare_memory_slots: 0,
            descriptors: 25,
            resume_reserve: 2,
            hub_descriptors: Box::new(|| 5),
        };
        let sockets = SocketRegistry::with_budget(Some(budget), Arc::default());
        let slots = admit_until_full(&sockets, "a");
        let resume = |name| {
            let mut slot = sockets.reserve_for_resume()?;
            slot.confirm_resume(user(name)).then_some(slot)
        };
        let resumed: Vec<_> = std::iter::from_fn(|| resume("a")).collect();
        assert_eq!(
            (slots.len(), resumed.len(), sockets.evicting_count()),
            (20, 2, 0)
        );
        let _other = resume("b").unwrap();
        assert_eq!(sockets.evicting_count(), 1);
        let _with_hub = admit(&sockets, "c", 5).unwrap();
        assert_eq!(sockets.evicting_count(), 7);
    }

    fn progress(outbox: &SharedOutbox, epoch: AttachId) -> TransmitStatus {
        let mut out = BytesMut::new();
        let mut sent = Vec::new();
        outbox
            .lock()
            .transmit(epoch, Time(0), 1, &mut out, &mut sent, Waker::noop())
    }

    #[test]
    fn slots_are_limited_and_a_freed_slot_is_reused() {
        let sockets = SocketRegistry::new(Some(2));
        let first = sockets.reserve(user("a"));
        let second = sockets.reserve(user("a"));
        assert!(first.is_some() && second.is_some());
        assert!(sockets.reserve(user("a")).is_none());
        drop(first);
        assert!(sockets.reserve(user("a")).is_some());
        drop(second);
        assert_eq!(sockets.count(), 0);
    }

    #[test]
    fn a_full_gateway_still_reserves_a_slot_for_a_resume() {
        let sockets = SocketRegistry::new(Some(1));
        let half_open = sockets.reserve(user("a"));
        assert!(half_open.is_some() && sockets.reserve(user("a")).is_none());
        let taking_over = sockets.reserve_for_resume();
        assert!(taking_over.is_some());
        drop(half_open);
        assert!(
            sockets.reserve(user("a")).is_none(),
            "the place is taken still"
        );
        sockets.close_all(Duration::ZERO).now_or_never().unwrap();
        assert!(sockets.reserve_for_resume().is_none());
    }

    /// Opens a socket. The returned closure returns true once the socket has been asked to close.
    fn open(sockets: &Arc<SocketRegistry>) -> (SocketSlot, impl Fn() -> bool + use<>) {
        let (outbox, epoch) = outbox();
        let mut slot = sockets.reserve(user("a")).unwrap();
        slot.mark_open(&outbox, None);
        (slot, move || {
            progress(&outbox, epoch) != TransmitStatus::Idle
        })
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_spreads_the_closes_over_its_duration() {
        let sockets = SocketRegistry::new(None);
        let open_sockets: Vec<_> = (0..4).map(|_| open(&sockets)).collect();
        let mut draining = std::pin::pin!(sockets.close_all(Duration::from_secs(20)));
        for expected in 1..=4 {
            assert!(
                tokio::time::timeout(Duration::from_millis(4_900), &mut draining)
                    .await
                    .is_err()
            );
            assert_eq!(
                open_sockets
                    .iter()
                    .filter(|(_, is_closed)| is_closed())
                    .count(),
                expected
            );
        }
        draining.await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_waits_for_requests_in_flight_until_a_timeout() {
        let sockets = SocketRegistry::new(None);
        let open_sockets = [1, 1, 0].map(|requests| {
            let (outbox, epoch) = outbox();
            let mut slot = sockets.reserve(user("a")).unwrap();
            outbox.lock().add_requests(requests, 0);
            slot.mark_open(&outbox, None);
            (outbox, epoch, slot)
        });
        let closed = || {
            open_sockets
                .each_ref()
                .map(|(outbox, epoch, _)| progress(outbox, *epoch) != TransmitStatus::Idle)
        };
        let mut draining = std::pin::pin!(sockets.close_all(Duration::ZERO));
        let mut ends_within = async |time| tokio::time::timeout(time, &mut draining).await.is_ok();
        assert!(!ends_within(IN_FLIGHT_TIMEOUT - 4 * DRAIN_TICK).await);
        assert_eq!(closed(), [false, false, true]);
        open_sockets[1].0.lock().resolve_requests(1, 0);
        assert!(!ends_within(2 * DRAIN_TICK).await);
        assert_eq!(closed(), [false, true, true]);
        assert!(ends_within(4 * DRAIN_TICK).await);
        assert_eq!(closed(), [true; 3]);
    }

    #[test]
    fn a_client_that_returns_to_an_isolated_gateway_stays_until_the_second_evacuation() {
        let sockets = SocketRegistry::new(None);
        let (_place, is_closed) = open(&sockets);
        sockets.evacuate(EvacuationScope::All);
        assert!(is_closed());
        let (_place, is_closed) = open(&sockets);
        for expected in [false, true] {
            sockets.evacuate(EvacuationScope::OpenSinceLastRound);
            assert_eq!(is_closed(), expected);
        }
    }

    #[test]
    fn close_all_also_closes_a_socket_that_opens_later() {
        let sockets = SocketRegistry::new(None);
        let (open, open_epoch) = outbox();
        let (late, late_epoch) = outbox();
        let mut open_slot = sockets.reserve(user("a")).unwrap();
        let mut late_slot = sockets.reserve(user("a")).unwrap();
        open_slot.mark_open(&open, None);
        assert_eq!(progress(&open, open_epoch), TransmitStatus::Idle);
        sockets.close_all(Duration::ZERO).now_or_never().unwrap();
        late_slot.mark_open(&late, None);
        assert_eq!(
            progress(&open, open_epoch),
            TransmitStatus::Close(Close::GOING_AWAY)
        );
        assert_eq!(
            progress(&late, late_epoch),
            TransmitStatus::Close(Close::GOING_AWAY)
        );
        assert!(sockets.reserve(user("a")).is_none());
    }
}
