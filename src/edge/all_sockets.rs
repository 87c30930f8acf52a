//! The registry of all client sockets of the process. It enforces the socket limit and drains sockets at
//! shutdown.
//!
//! A single principal (a user or an address) may use all slots. At the limit, a new socket evicts the oldest
//! socket of the principal that has the most, provided that this is more than the new socket's principal
//! would have. So a principal's only socket is never evicted.

use std::sync::Arc;
use std::time::Duration;

use oncewire_protocol::cluster::SendAway;
use oncewire_protocol::session::{Closing, SharedOutbox};
use oncewire_protocol::wire::Close;
use parking_lot::Mutex;
use slotmap::{DefaultKey, SlotMap};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use super::gate::{Occupants, SocketBudget};
use super::listener::Present;
use super::shares::Shares;
use crate::engine::Principal;
use crate::telemetry::{Counters, Episode, Eviction};

/// The time for which a drain may postpone closing a socket, so that its requests in flight get their acks.
const IN_FLIGHT_WAIT: Duration = Duration::from_secs(2);
/// The interval at which a drain checks for sockets to close.
const DRAIN_TICK: Duration = Duration::from_millis(10);

/// The sockets that are open or about to be.
pub(super) struct Sockets {
    sockets_max: usize,
    budget: Option<SocketBudget>,
    state: Mutex<State>,
    counters: Arc<Counters>,
    evictions: Episode,
}

#[derive(Default)]
struct State {
    /// The occupied slots, including those of sockets that are still in the handshake.
    places: SlotMap<DefaultKey, Entry>,
    shares: Shares<Principal, DefaultKey>,
    /// The number of evicted sockets that have not closed yet.
    leaving: usize,
    next_number: u64,
    is_closing: bool,
}

#[derive(Default)]
struct Entry {
    /// The slot's key in [`State::shares`].
    share: Option<(Principal, u64)>,
    /// True if the slot was reserved above the limit, so that another socket must be evicted for it.
    is_over_limit: bool,
    is_evicted: bool,
    open: Option<OpenSocket>,
    writer: Option<AbortHandle>,
}

/// The state of a socket that has completed its upgrade.
struct OpenSocket {
    outbox: SharedOutbox,
    /// True if the socket was already open at an earlier call of `Sockets::evacuate`.
    has_seen_order: bool,
    /// Keeps the connection counted by admission control.
    _presence: Option<Present>,
}

/// A socket's slot in the registry. Dropping it frees the slot.
pub(super) struct Place {
    sockets: Arc<Sockets>,
    key: DefaultKey,
}

impl State {
    fn used(&self) -> usize {
        self.places.len() - self.leaving
    }

    /// Charges a slot to `principal`, and removes any earlier charge.
    fn charge(&mut self, key: DefaultKey, principal: Option<Principal>) {
        let Some(entry) = self.places.get_mut(key) else { return };
        self.next_number += 1;
        let share = principal.filter(|_| !entry.is_evicted).map(|principal| (principal, self.next_number));
        if let Some((principal, number)) = std::mem::replace(&mut entry.share, share) {
            self.shares.remove(principal, number);
        }
        if let Some((principal, number)) = share {
            self.shares.insert(principal, number, key);
        }
    }
}

impl Sockets {
    #[cfg(test)]
    pub(super) fn new(sockets_max: Option<usize>) -> Arc<Self> {
        Self::with_budget(sockets_max, None, Arc::default())
    }

    pub(super) fn with_budget(
        sockets_max: Option<usize>,
        budget: Option<SocketBudget>,
        counters: Arc<Counters>,
    ) -> Arc<Self> {
        Arc::new(Self {
            sockets_max: sockets_max.unwrap_or(usize::MAX),
            budget,
            state: Mutex::default(),
            counters,
            evictions: Episode::new("sockets are evicted to make room for other users", ""),
        })
    }

    /// Reserves a slot for a new socket, if one is free or can be taken from a principal with more sockets.
    /// No socket is evicted before [`Place::confirm`], because the application may still refuse the client.
    pub(super) fn reserve(self: &Arc<Self>, principal: Principal) -> Option<Place> {
        let max = self.sockets_max.min(self.descriptors_max());
        let mut state = self.state.lock();
        let is_over_limit = state.used() >= max;
        let own = state.shares.count(principal) + 1;
        let can_evict = || state.shares.largest().is_some_and(|(count, _)| count > own);
        if state.is_closing || is_over_limit && !can_evict() {
            return None;
        }
        let key = state.places.insert(Entry { is_over_limit, ..Entry::default() });
        state.charge(key, Some(principal));
        Some(Place { sockets: Arc::clone(self), key })
    }

    /// Reserves a slot for a resume, even at the limit, because the session's previous socket may still hold
    /// its slot. Returns `None` only during shutdown.
    pub(super) fn reserve_for_recovery(self: &Arc<Self>) -> Option<Place> {
        let mut state = self.state.lock();
        let key = (!state.is_closing).then(|| state.places.insert(Entry::default()))?;
        Some(Place { sockets: Arc::clone(self), key })
    }

    /// Returns the number of sockets that the file descriptor limit allows.
    fn descriptors_max(&self) -> usize {
        self.budget
            .as_ref()
            .map_or(usize::MAX, |budget| budget.descriptors.saturating_sub(self.hub_descriptors()))
    }

    /// Closes every socket with 1001 after flushing its pending output, and refuses all further reservations.
    ///
    /// The closes are spread evenly over `drain`, so that the other gateways don't get all clients at once.
    /// The call takes that long even without clients, because a load balancer needs the time to notice.
    pub(super) async fn close_all(&self, drain: Duration) {
        let keys: Vec<_> = {
            let mut state = self.state.lock();
            state.is_closing = true;
            state.places.iter().filter(|(_, entry)| entry.open.is_some()).map(|(key, _)| key).collect()
        };
        let began = Instant::now();
        let count = keys.len();
        let turns = (0..count).map(|index| began + drain.mul_f64(index as f64 / count as f64));
        let mut waiting = turns.zip(keys).peekable();
        let mut due = Vec::new();
        loop {
            let now = Instant::now();
            due.extend(std::iter::from_fn(|| waiting.next_if(|(turn, _)| *turn <= now)));
            due.retain(|&(turn, key)| !self.try_to_close(key, now >= turn + IN_FLIGHT_WAIT));
            if due.is_empty() && waiting.peek().is_none() && now >= began + drain {
                return;
            }
            sleep(DRAIN_TICK).await;
        }
    }

    /// Closes a socket, unless it has requests in flight and is not overdue. Returns false if it stays open.
    fn try_to_close(&self, key: DefaultKey, is_overdue: bool) -> bool {
        let outbox = self
            .state
            .lock()
            .places
            .get(key)
            .and_then(|entry| Some(Arc::clone(&entry.open.as_ref()?.outbox)));
        let Some(outbox) = outbox else { return true };
        let may_close = is_overdue || outbox.lock().pending_requests() == 0;
        if may_close {
            send_away(&outbox);
        }
        may_close
    }

    /// Returns true once `close_all` has started.
    pub(super) fn is_closing(&self) -> bool {
        self.state.lock().is_closing
    }

    /// Closes sockets because this gateway is isolated from its cluster. Clients may reconnect.
    ///
    /// `SendAway::All` closes every socket. Any other order closes only those that were open at an earlier
    /// order.
    pub(super) fn evacuate(&self, order: SendAway) {
        let due = |socket: &mut OpenSocket| {
            let is_due = std::mem::replace(&mut socket.has_seen_order, true) || order == SendAway::All;
            is_due.then(|| Arc::clone(&socket.outbox))
        };
        let outboxes: Vec<_> =
            self.state.lock().places.values_mut().filter_map(|entry| due(entry.open.as_mut()?)).collect();
        outboxes.iter().for_each(send_away);
    }

    /// Returns the number of occupied slots.
    pub(super) fn count(&self) -> usize {
        self.state.lock().places.len()
    }
}

impl Occupants for Sockets {
    fn hub_descriptors(&self) -> usize {
        self.budget.as_ref().map_or(0, |budget| (budget.of_hubs)())
    }

    fn evict_above(&self, count: usize) -> bool {
        let mut state = self.state.lock();
        let Some((sockets, key)) = state.shares.largest().filter(|(largest, _)| *largest > count) else {
            return false;
        };
        state.charge(key, None);
        state.leaving += 1;
        let writer = state.places.get_mut(key).and_then(|entry| {
            entry.is_evicted = true;
            entry.writer.take()
        });
        drop(state);
        // Abort the socket, because a close handshake would let the client decide when the descriptor is
        // freed.
        writer.iter().for_each(AbortHandle::abort);
        self.counters.evictions.count(Eviction::Socket);
        if self.evictions.is_news(std::time::Instant::now()) {
            tracing::warn!(
                sockets,
                "sockets are evicted: connections_max or the limit of open files (ulimit -n) is reached, and \
                 one user or address holds the most"
            );
        }
        true
    }

    fn leaving(&self) -> usize {
        self.state.lock().leaving
    }
}

impl Place {
    /// Charges a new session's slot to its principal. If the slot, or the `hub_descriptors` that its hub is
    /// about to open, would exceed the limits, evicts sockets of principals that have more. Returns false if
    /// that is not possible.
    pub(super) fn confirm(&mut self, principal: Principal, hub_descriptors: usize) -> bool {
        let Some((own, used, is_over_limit)) = self.charge(principal) else { return false };
        let beyond_descriptors = (used + hub_descriptors).saturating_sub(self.sockets.descriptors_max());
        let beyond_sockets = used.saturating_sub(self.sockets.sockets_max);
        // Evict only as many sockets as this session needs, even if others have exceeded the limits.
        let own_place = usize::from(is_over_limit);
        let missing = beyond_descriptors.min(own_place + hub_descriptors).max(beyond_sockets.min(own_place));
        (0..missing).all(|_| self.sockets.evict_above(own + hub_descriptors))
    }

    /// Like [`Place::confirm`], for a resume. Only the file descriptor limit applies.
    pub(super) fn confirm_recovery(&mut self, principal: Principal) -> bool {
        let Some((own, used, _)) = self.charge(principal) else { return false };
        let spare = self.sockets.budget.as_ref().map_or(0, |budget| budget.for_recoveries);
        used <= self.sockets.descriptors_max().saturating_add(spare) || self.sockets.evict_above(own)
    }

    /// Charges this slot to `principal`. Returns the principal's number of slots, the total number, and
    /// [`Entry::is_over_limit`], or `None` if this slot was evicted.
    fn charge(&self, principal: Principal) -> Option<(usize, usize, bool)> {
        let mut state = self.sockets.state.lock();
        let is_over_limit = state.places.get(self.key).filter(|entry| !entry.is_evicted)?.is_over_limit;
        state.charge(self.key, Some(principal));
        Some((state.shares.count(principal), state.used(), is_over_limit))
    }

    /// Marks the socket as open, and stores its outbox and connection permit. Closes the socket at once if
    /// shutdown has started.
    pub(super) fn fill(&mut self, outbox: &SharedOutbox, presence: Option<Present>) {
        let mut state = self.sockets.state.lock();
        if let Some(entry) = state.places.get_mut(self.key) {
            entry.open =
                Some(OpenSocket { outbox: Arc::clone(outbox), has_seen_order: false, _presence: presence });
        }
        let is_closing = state.is_closing;
        drop(state);
        if is_closing {
            send_away(outbox);
        }
    }

    /// Hands the slot to the task that `spawn` starts. An eviction aborts that task.
    pub(super) fn spawn_writer(self, spawn: impl FnOnce(Self) -> AbortHandle) {
        let (sockets, key) = (Arc::clone(&self.sockets), self.key);
        let writer = spawn(self);
        let mut state = sockets.state.lock();
        if let Some(entry) = state.places.get_mut(key).filter(|entry| !entry.is_evicted) {
            entry.writer = Some(writer);
        } else {
            drop(state);
            writer.abort();
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut state = self.sockets.state.lock();
        state.charge(self.key, None);
        if state.places.remove(self.key).is_some_and(|entry| entry.is_evicted) {
            state.leaving -= 1;
        }
    }
}

fn send_away(outbox: &SharedOutbox) {
    let writer = outbox.lock().close(Closing::AfterFlush(Close::GOING_AWAY));
    if let Some(writer) = writer {
        writer.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use bytes::BytesMut;
    use futures_util::FutureExt;
    use oncewire_protocol::log::Time;
    use oncewire_protocol::session::{AttachEpoch, Outbox, OutboxLimits, Progress, RequestBounds};
    use oncewire_protocol::wire::{Subprotocol, UserId};

    use super::*;

    fn outbox() -> (SharedOutbox, AttachEpoch) {
        let limits = OutboxLimits { messages_max: 1, bytes_max: 1 };
        let bounds = RequestBounds { requests_max: 1, request_bytes_max: 1, reply_bytes_max: 1 };
        let mut outbox = Outbox::new(Subprotocol::JsonReliable, limits, bounds);
        let epoch = outbox.attach();
        (Arc::new(Mutex::new(outbox)), epoch)
    }

    fn user(name: &str) -> Principal {
        Principal::new(Some(&UserId::new(name)), None)
    }

    fn enter(sockets: &Arc<Sockets>, name: &str, hub_descriptors: usize) -> Option<Place> {
        let mut place = sockets.reserve(user(name))?;
        place.confirm(user(name), hub_descriptors).then_some(place)
    }

    fn fill_up(sockets: &Arc<Sockets>, name: &str) -> Vec<Place> {
        std::iter::from_fn(|| enter(sockets, name, 0)).collect()
    }

    #[test]
    fn principals_take_places_from_the_largest_until_their_shares_are_equal() {
        let sockets = Sockets::new(Some(10));
        let first = fill_up(&sockets, "a");
        drop(sockets.reserve(user("refused by the application")).unwrap());
        assert_eq!((first.len(), sockets.leaving()), (10, 0));
        let second = fill_up(&sockets, "b");
        assert_eq!((second.len(), sockets.leaving()), (5, 5));
        let singles: Vec<_> = (0..20).filter_map(|number| enter(&sockets, &number.to_string(), 0)).collect();
        assert_eq!(singles.len(), 8, "everybody keeps one");
        drop((first, second, singles));
        assert_eq!((sockets.count(), sockets.leaving(), sockets.state.lock().shares.len()), (0, 0, 0));
    }

    #[test]
    fn hubs_and_resumes_count_against_the_descriptors() {
        let budget = SocketBudget { descriptors: 25, for_recoveries: 2, of_hubs: Box::new(|| 5) };
        let sockets = Sockets::with_budget(None, Some(budget), Arc::default());
        let places = fill_up(&sockets, "a");
        let resume = |name| {
            let mut place = sockets.reserve_for_recovery()?;
            place.confirm_recovery(user(name)).then_some(place)
        };
        let resumed: Vec<_> = std::iter::from_fn(|| resume("a")).collect();
        assert_eq!((places.len(), resumed.len(), sockets.leaving()), (20, 2, 0));
        let _other = resume("b").unwrap();
        assert_eq!(sockets.leaving(), 1);
        let _with_hub = enter(&sockets, "c", 5).unwrap();
        assert_eq!(sockets.leaving(), 7);
    }

    fn progress(outbox: &SharedOutbox, epoch: AttachEpoch) -> Progress {
        let (mut out, mut sent) = (BytesMut::new(), Vec::new());
        outbox.lock().transmit(epoch, Time(0), 1, &mut out, &mut sent, Waker::noop())
    }

    #[test]
    fn there_are_as_many_places_as_configured_and_a_freed_one_is_used_again() {
        let sockets = Sockets::new(Some(2));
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
    fn a_full_gateway_still_has_a_place_for_whoever_takes_a_session_over() {
        let sockets = Sockets::new(Some(1));
        let half_open = sockets.reserve(user("a"));
        assert!(half_open.is_some() && sockets.reserve(user("a")).is_none());
        let taking_over = sockets.reserve_for_recovery();
        assert!(taking_over.is_some());
        drop(half_open);
        assert!(sockets.reserve(user("a")).is_none(), "the place is taken still");
        sockets.close_all(Duration::ZERO).now_or_never().unwrap();
        assert!(sockets.reserve_for_recovery().is_none());
    }

    /// Opens a socket. The returned closure returns true once the socket has been asked to close.
    fn open(sockets: &Arc<Sockets>) -> (Place, impl Fn() -> bool + use<>) {
        let ((outbox, epoch), mut place) = (outbox(), sockets.reserve(user("a")).unwrap());
        place.fill(&outbox, None);
        (place, move || progress(&outbox, epoch) != Progress::Idle)
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_spreads_the_clients_over_its_time() {
        let sockets = Sockets::new(None);
        let all: Vec<_> = (0..4).map(|_| open(&sockets)).collect();
        let mut draining = std::pin::pin!(sockets.close_all(Duration::from_secs(20)));
        for expected in 1..=4 {
            assert!(tokio::time::timeout(Duration::from_millis(4_900), &mut draining).await.is_err());
            assert_eq!(all.iter().filter(|(_, is_away)| is_away()).count(), expected);
        }
        draining.await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_waits_for_requests_in_flight_but_not_for_ever() {
        let sockets = Sockets::new(None);
        let all = [1, 1, 0].map(|requests| {
            let ((outbox, epoch), mut place) = (outbox(), sockets.reserve(user("a")).unwrap());
            outbox.lock().add_requests(requests, 0);
            place.fill(&outbox, None);
            (outbox, epoch, place)
        });
        let away = || all.each_ref().map(|(outbox, epoch, _)| progress(outbox, *epoch) != Progress::Idle);
        let mut draining = std::pin::pin!(sockets.close_all(Duration::ZERO));
        let mut ends_within = async |time| tokio::time::timeout(time, &mut draining).await.is_ok();
        assert!(!ends_within(IN_FLIGHT_WAIT - 4 * DRAIN_TICK).await);
        assert_eq!(away(), [false, false, true]);
        all[1].0.lock().settle_requests(1, 0);
        assert!(!ends_within(2 * DRAIN_TICK).await);
        assert_eq!(away(), [false, true, true]);
        assert!(ends_within(4 * DRAIN_TICK).await);
        assert_eq!(away(), [true; 3]);
    }

    #[test]
    fn a_client_that_returns_to_an_isolated_gateway_stays_until_the_second_order() {
        let sockets = Sockets::new(None);
        let (_place, is_away) = open(&sockets);
        sockets.evacuate(SendAway::All);
        assert!(is_away());
        let (_place, is_away) = open(&sockets);
        for expected in [false, true] {
            sockets.evacuate(SendAway::Returned);
            assert_eq!(is_away(), expected);
        }
    }

    #[test]
    fn all_sockets_go_away_also_one_that_opens_meanwhile() {
        let sockets = Sockets::new(None);
        let (open, open_epoch) = outbox();
        let (late, late_epoch) = outbox();
        let mut open_place = sockets.reserve(user("a")).unwrap();
        let mut late_place = sockets.reserve(user("a")).unwrap();
        open_place.fill(&open, None);
        assert_eq!(progress(&open, open_epoch), Progress::Idle);
        sockets.close_all(Duration::ZERO).now_or_never().unwrap();
        late_place.fill(&late, None);
        assert_eq!(progress(&open, open_epoch), Progress::Close(Close::GOING_AWAY));
        assert_eq!(progress(&late, late_epoch), Progress::Close(Close::GOING_AWAY));
        assert!(sockets.reserve(user("a")).is_none());
    }
}
