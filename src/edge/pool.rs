//! Tracks and limits a listener's connections that are not WebSockets, and picks which to close at the limit.
//!
//! ```text
//!            a head: upgrade                handed over
//! Arriving ------------------> Upgrading ---------------> (a socket, which has left)
//!    |                             | asks the application, or is refused
//!    | a head: any other           v
//!    |                          Unbound
//!    v                             | answered
//! Asking <-------------------------+
//!    | ^                        a head
//!    | +------------------------------------------+
//!    | answered              a first byte         |
//!    +-----------> Idle -----------------------> Reading
//! ```
//! There are three more stages. A refused resume is Closing until its client closes too. Asking becomes
//! Receiving while it waits for the request's body, and Stalled while the client does not read.
//!
//! Arriving, Upgrading and Closing share the handshake limit. All other stages except Unbound share the HTTP
//! connection limit.
//!
//! A connection is *silent* while it waits for its client. At a limit, the pool *dismisses* (closes) the
//! oldest silent connection of the address that has the most. Connections that wait for the gateway are never
//! dismissed. If none is silent, a new connection waits at the handshake limit, and a request gets 503 at the
//! HTTP connection limit.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use slotmap::{DefaultKey, SlotMap};
use tokio::sync::Notify;

use super::shares::Shares;
use super::turned_away::TurnedAway;

/// The state of a connection in the pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Waiting for the first request head.
    Arriving,
    /// The first request is an upgrade and is being processed.
    Upgrading,
    /// An upgrade that counts against no limit: it waits for the `connect` handler, for the delay of a
    /// throttled resume, or for its response.
    Unbound,
    /// A request is being handled.
    Asking,
    /// Kept alive for another request.
    Idle,
    /// Part of the next request head has arrived.
    Reading,
    /// The client is not reading the response.
    Stalled,
    /// A resume was refused with a close frame, and the client has not closed yet.
    Closing,
    /// The request body has not fully arrived.
    Receiving,
}

/// A set of stages that share a limit: pending handshakes (`Arriving`) or HTTP connections (`Kept`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Class {
    Arriving,
    Kept,
}

impl Stage {
    const ALL: [Self; 9] = [
        Self::Arriving,
        Self::Upgrading,
        Self::Unbound,
        Self::Asking,
        Self::Idle,
        Self::Reading,
        Self::Stalled,
        Self::Closing,
        Self::Receiving,
    ];

    fn class(self) -> Option<Class> {
        match self {
            Self::Arriving | Self::Upgrading | Self::Closing => Some(Class::Arriving),
            Self::Unbound => None,
            Self::Asking | Self::Idle | Self::Reading | Self::Stalled | Self::Receiving => Some(Class::Kept),
        }
    }

    /// Returns true if a connection in this stage is waiting for its client.
    fn is_silent(self) -> bool {
        !matches!(self, Self::Upgrading | Self::Unbound | Self::Asking)
    }
}

/// The connections of one listener that have not become WebSockets.
pub(super) struct Pool {
    arriving_max: usize,
    kept_max: usize,
    state: Mutex<State>,
    /// Notified when a slot in the arriving class becomes free, or can be freed by a dismissal.
    freed: Notify,
    /// The number of dismissed connections that have not closed yet.
    leaving: AtomicU64,
}

#[derive(Default)]
struct State {
    guests: SlotMap<DefaultKey, Entry>,
    arriving: Places,
    kept: Places,
    next: u64,
}

/// The occupied slots of one class.
#[derive(Default)]
struct Places {
    taken: usize,
    /// The silent connections, by address and in the order in which they became silent.
    silent: Shares<IpAddr, DefaultKey>,
}

struct Entry {
    address: IpAddr,
    stage: Stage,
    /// The value of the pool's counter when the connection entered this stage.
    since: u64,
    signals: Arc<Signals>,
}

/// The part of an entry that its connection can access without locking the pool.
struct Signals {
    /// The current `Turn`.
    turn: AtomicU64,
    dismissed: Notify,
    /// The reading task, woken when the connection becomes idle so that it starts the idle timeout.
    reader: AtomicWaker,
    given_up: OnceLock<TurnedAway>,
}

/// A stage combined with a counter, which distinguishes separate visits to the same stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Turn(u64);

impl Turn {
    const STAGES: u64 = Stage::ALL.len() as u64;

    fn new(stage: Stage, since: u64) -> Self {
        Self(since * Self::STAGES + stage as u64)
    }

    pub(super) fn stage(self) -> Stage {
        Stage::ALL[(self.0 % Self::STAGES) as usize]
    }
}

impl State {
    fn places(&mut self, class: Class) -> &mut Places {
        match class {
            Class::Arriving => &mut self.arriving,
            Class::Kept => &mut self.kept,
        }
    }

    fn leave(&mut self, address: IpAddr, stage: Stage, since: u64) {
        if let Some(class) = stage.class() {
            let places = self.places(class);
            places.taken -= 1;
            places.silent.remove(address, since);
        }
    }

    fn come(&mut self, key: DefaultKey, address: IpAddr, stage: Stage, since: u64) {
        if let Some(class) = stage.class() {
            let places = self.places(class);
            places.taken += 1;
            if stage.is_silent() {
                places.silent.insert(address, since, key);
            }
        }
    }

    fn tick(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Dismisses the oldest silent connection of the address that has the most in a class. Returns false if
    /// none is silent.
    fn dismiss_oldest(&mut self, class: Class, reason: TurnedAway) -> bool {
        let Some((_, key)) = self.places(class).silent.largest() else {
            return false;
        };
        if let Some(entry) = self.guests.remove(key) {
            self.leave(entry.address, entry.stage, entry.since);
            entry.signals.given_up.get_or_init(|| reason);
            entry.signals.dismissed.notify_one();
        }
        true
    }
}

impl Pool {
    pub(super) fn new(arriving_max: usize, kept_max: usize) -> Arc<Self> {
        Arc::new(Self {
            arriving_max,
            kept_max,
            state: Mutex::default(),
            freed: Notify::new(),
            leaving: AtomicU64::new(0),
        })
    }

    /// Adds an accepted connection to the pool, waiting for a slot if necessary.
    pub(super) async fn enter(self: &Arc<Self>, address: IpAddr) -> Arc<Guest> {
        loop {
            if let Some(guest) = self.try_enter(address) {
                return guest;
            }
            // `Notify` stores a permit, so a notification sent before this wait is not lost.
            self.freed.notified().await;
        }
    }

    fn try_enter(self: &Arc<Self>, address: IpAddr) -> Option<Arc<Guest>> {
        let mut state = self.state.lock();
        if !self.has_room(&mut state, Class::Arriving) {
            return None;
        }
        let since = state.tick();
        let turn = AtomicU64::new(Turn::new(Stage::Arriving, since).0);
        let signals = Arc::new(Signals {
            turn,
            dismissed: Notify::new(),
            reader: AtomicWaker::new(),
            given_up: OnceLock::new(),
        });
        let entry = Entry { address, stage: Stage::Arriving, since, signals: Arc::clone(&signals) };
        let key = state.guests.insert(entry);
        state.come(key, address, Stage::Arriving, since);
        Some(Arc::new(Guest { pool: Arc::clone(self), key, signals }))
    }

    /// Returns true if `class` can take another connection. At the limit, dismisses a silent one if possible.
    fn has_room(&self, state: &mut State, class: Class) -> bool {
        let max = match class {
            Class::Arriving => self.arriving_max,
            Class::Kept => self.kept_max,
        };
        state.places(class).taken < max || self.dismiss_oldest_of(state, class, TurnedAway::SilentForLongest)
    }

    fn dismiss_oldest_of(&self, state: &mut State, class: Class, reason: TurnedAway) -> bool {
        let is_dismissed = state.dismiss_oldest(class, reason);
        if is_dismissed {
            self.leaving.fetch_add(1, Ordering::Relaxed);
        }
        is_dismissed
    }

    /// Returns the number of dismissed connections that have not closed yet.
    pub(super) fn leaving(&self) -> u64 {
        self.leaving.load(Ordering::Relaxed)
    }

    /// Returns the number of silent connections.
    pub(super) fn silent(&self) -> usize {
        let state = self.state.lock();
        state.arriving.silent.len() + state.kept.silent.len()
    }

    /// Dismisses a silent connection because descriptors are short. Returns false if none is silent.
    ///
    /// Picks the class in which a single address has the most silent connections. Otherwise a flood of
    /// keep-alive connections would make new connections displace each other.
    pub(super) fn dismiss_oldest(&self) -> bool {
        let reason = TurnedAway::SilentWhileShort;
        let mut state = self.state.lock();
        let largest = |places: &Places| places.silent.largest().map(|(count, _)| count);
        if largest(&state.kept) > largest(&state.arriving) {
            return self.dismiss_oldest_of(&mut state, Class::Kept, reason);
        }
        let is_dismissed = self.dismiss_oldest_of(&mut state, Class::Arriving, reason);
        if is_dismissed {
            self.freed.notify_one();
        }
        is_dismissed
    }
}

/// A connection's handle to its pool entry. Dropping it removes the entry.
pub(super) struct Guest {
    pool: Arc<Pool>,
    key: DefaultKey,
    signals: Arc<Signals>,
}

/// A guard for the `Upgrading` stage. Dropping it moves the connection to `Unbound`, which frees its slot.
pub(super) struct Upgrading(Arc<Guest>);

/// A guard for the `Receiving` stage. Dropping it moves the connection back to `Asking`.
pub(super) struct Receiving(Arc<Guest>);

impl Guest {
    /// Returns the current turn, which includes the stage.
    pub(super) fn turn(&self) -> Turn {
        Turn(self.signals.turn.load(Ordering::Relaxed))
    }

    /// Completes when the pool dismisses this connection.
    pub(super) async fn dismissed(&self) {
        self.signals.dismissed.notified().await;
    }

    /// Records that bytes have arrived from the client.
    pub(super) fn heard(&self) {
        if self.turn().stage() == Stage::Idle {
            self.change(Stage::Reading);
        }
    }

    /// Records a request that is not an upgrade. Returns false if the pool is at capacity or has dismissed
    /// this connection.
    pub(super) fn asks(&self) -> bool {
        self.change(Stage::Asking)
    }

    /// Records an upgrade request. Returns a guard only for the first request: a reused connection still
    /// counts as an HTTP connection.
    pub(super) fn upgrades(self: &Arc<Self>) -> Option<Upgrading> {
        if self.turn().stage() == Stage::Arriving {
            return self.change(Stage::Upgrading).then(|| Upgrading(Arc::clone(self)));
        }
        self.asks();
        None
    }

    /// Records that the request is waiting for its body.
    pub(super) fn receives(self: Arc<Self>) -> Receiving {
        if self.turn().stage() == Stage::Asking {
            self.change(Stage::Receiving);
        }
        Receiving(self)
    }

    /// Records that a response other than 101 is ready. Returns false if the connection can't be kept alive.
    pub(super) fn answered(&self) -> bool {
        self.turn().stage() == Stage::Asking || self.change(Stage::Asking)
    }

    /// Marks the connection as idle after its response has been sent.
    pub(super) fn rests(&self) {
        if matches!(self.turn().stage(), Stage::Asking | Stage::Stalled) {
            self.change(Stage::Idle);
            self.signals.reader.wake();
        }
    }

    /// Records that a write to the client has blocked, or is no longer blocked.
    pub(super) fn set_stalled(&self, is_stalled: bool) {
        let (from, to) =
            if is_stalled { (Stage::Asking, Stage::Stalled) } else { (Stage::Stalled, Stage::Asking) };
        if self.turn().stage() == from {
            self.change(to);
        }
    }

    /// Moves a refused resume to [`Stage::Closing`]. Returns false if the pool is at capacity.
    pub(super) fn begin_closing(&self) -> bool {
        self.change(Stage::Closing)
    }

    /// Registers the reading task to be woken when the connection becomes idle, even if no data arrives.
    pub(super) fn wake_at_rest(&self, reader: &Waker) {
        self.signals.reader.register(reader);
    }

    /// Records that the client timed out. Only the first reason is kept.
    pub(super) fn give_up(&self, reason: TurnedAway) {
        self.signals.given_up.get_or_init(|| reason);
    }

    /// Returns the reason if the connection was dismissed or timed out.
    pub(super) fn given_up(&self) -> Option<TurnedAway> {
        self.signals.given_up.get().copied()
    }

    /// Moves to the stage `to`. Returns false if its class is at capacity or the connection was dismissed.
    fn change(&self, to: Stage) -> bool {
        let mut state = self.pool.state.lock();
        let Some(from) = state.guests.get(self.key).map(|entry| entry.stage) else { return false };
        if let Some(class) = to.class().filter(|class| from.class() != Some(*class))
            && !self.pool.has_room(&mut state, class)
        {
            return false;
        }
        let since = state.tick();
        let Some(entry) = state.guests.get_mut(self.key) else { return false };
        let before = std::mem::replace(&mut entry.since, since);
        entry.stage = to;
        let address = entry.address;
        state.leave(address, from, before);
        state.come(self.key, address, to, since);
        self.signals.turn.store(Turn::new(to, since).0, Ordering::Relaxed);
        drop(state);
        self.tell_freed(from, Some(to));
        true
    }

    fn tell_freed(&self, from: Stage, to: Option<Stage>) {
        let is_arriving = |stage: Stage| stage.class() == Some(Class::Arriving);
        // A silent connection can be dismissed, which is as good as a free slot.
        if is_arriving(from) && !to.is_some_and(|to| is_arriving(to) && !to.is_silent()) {
            self.pool.freed.notify_one();
        }
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let mut state = self.pool.state.lock();
        let Some(entry) = state.guests.remove(self.key) else {
            // A dismissed connection has already released its slot.
            self.pool.leaving.fetch_sub(1, Ordering::Relaxed);
            return;
        };
        state.leave(entry.address, entry.stage, entry.since);
        drop(state);
        self.tell_freed(entry.stage, None);
    }
}

impl Drop for Receiving {
    fn drop(&mut self) {
        if self.0.turn().stage() == Stage::Receiving {
            self.0.change(Stage::Asking);
        }
    }
}

impl Drop for Upgrading {
    fn drop(&mut self) {
        if self.0.turn().stage() == Stage::Upgrading {
            self.0.change(Stage::Unbound);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn enter(pool: &Arc<Pool>) -> Option<Arc<Guest>> {
        pool.enter(ADDRESS).now_or_never()
    }

    fn is_dismissed(guest: &Guest) -> bool {
        guest.dismissed().now_or_never().is_some()
    }

    #[test]
    fn when_all_places_are_taken_the_connection_goes_that_was_silent_for_longest() {
        let pool = Pool::new(2, 10);
        let first = enter(&pool).unwrap();
        let second = enter(&pool).unwrap();
        let third = enter(&pool).unwrap();
        assert!(is_dismissed(&first) && !is_dismissed(&second));
        assert!(!first.asks(), "whoever has been sent away gets no place back");
        drop(second);
        let _fourth = enter(&pool).unwrap();
        assert!(!is_dismissed(&third), "there was a free place");
    }

    #[test]
    fn whoever_waits_for_the_gateway_is_not_sent_away_and_newcomers_wait() {
        let pool = Pool::new(2, 10);
        let first = enter(&pool).unwrap();
        let upgrading = first.upgrades().unwrap();
        let second = enter(&pool).unwrap();
        let third = enter(&pool).unwrap();
        assert!(is_dismissed(&second) && !is_dismissed(&first));
        drop(second);
        let other = third.upgrades().unwrap();
        let mut waiting = Box::pin(pool.enter(ADDRESS));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(upgrading);
        assert!(waiting.now_or_never().is_some(), "the application is asked: that takes no place");
        drop(other);
    }

    #[test]
    fn an_idle_connection_goes_for_another_request_and_one_that_is_answered_does_not() {
        let pool = Pool::new(10, 2);
        let [first, second, third, fourth] = std::array::from_fn(|_| enter(&pool).unwrap());
        assert!(first.asks() && second.asks());
        assert!(!third.asks(), "both are being answered");
        assert!(!is_dismissed(&first) && !is_dismissed(&second));
        second.rests();
        first.rests();
        first.heard();
        assert!(third.asks());
        assert!(is_dismissed(&second) && !is_dismissed(&first));
        assert!(fourth.asks());
        assert!(is_dismissed(&first), "half a head is no request");
    }

    #[test]
    fn a_refused_upgrade_is_kept_where_there_is_room() {
        let pool = Pool::new(10, 1);
        let [first, second] = std::array::from_fn(|_| enter(&pool).unwrap());
        drop(first.upgrades());
        assert_eq!(first.turn().stage(), Stage::Unbound);
        assert!(first.answered());
        let upgrading = second.upgrades();
        assert!(!second.answered(), "the other is being answered");
        drop(upgrading);
        first.rests();
        assert!(first.upgrades().is_none(), "it has its place already");
        assert_eq!(first.turn().stage(), Stage::Asking);
    }

    #[test]
    fn a_flood_from_one_address_does_not_displace_a_slow_client_of_another() {
        let pool = Pool::new(3, 1);
        let slow = pool.enter([192, 0, 2, 1].into()).now_or_never().unwrap();
        let flood: Vec<_> = (0..10).map(|_| enter(&pool).unwrap()).collect();
        assert!(!is_dismissed(&slow) && is_dismissed(&flood[7]) && !is_dismissed(&flood[8]));
    }

    #[test]
    fn a_newcomer_that_waits_displaces_a_resume_once_that_is_refused() {
        let pool = Pool::new(1, 1);
        let refused = enter(&pool).unwrap();
        let _upgrading = refused.upgrades();
        let mut waiting = Box::pin(pool.enter(ADDRESS));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(refused.begin_closing());
        assert!(waiting.now_or_never().is_some() && is_dismissed(&refused));
    }

    #[test]
    fn a_client_that_does_not_read_its_answer_can_be_displaced() {
        let pool = Pool::new(10, 1);
        let [deaf, other] = std::array::from_fn(|_| enter(&pool).unwrap());
        assert!(deaf.asks());
        deaf.set_stalled(true);
        deaf.set_stalled(false);
        assert!(!other.asks(), "it reads again");
        deaf.set_stalled(true);
        assert!(other.asks() && is_dismissed(&deaf));
    }

    #[test]
    fn a_request_can_be_displaced_only_while_it_waits_for_its_body() {
        let pool = Pool::new(10, 1);
        let [slow, other] = std::array::from_fn(|_| enter(&pool).unwrap());
        assert!(slow.asks());
        drop(Arc::clone(&slow).receives());
        assert!(!other.asks());
        let _receiving = Arc::clone(&slow).receives();
        assert!(other.asks() && is_dismissed(&slow));
    }

    #[test]
    fn each_time_in_a_stage_is_another_turn() {
        let pool = Pool::new(1, 1);
        let guest = enter(&pool).unwrap();
        assert!(guest.asks());
        guest.rests();
        let first = guest.turn();
        assert!(guest.asks());
        guest.rests();
        assert_eq!((first.stage(), guest.turn().stage()), (Stage::Idle, Stage::Idle));
        assert_ne!(first, guest.turn());
        for (number, stage) in Stage::ALL.into_iter().enumerate() {
            assert_eq!(stage as usize, number);
        }
    }

    #[test]
    fn when_descriptors_are_short_those_go_first_who_never_asked_for_anything() {
        let pool = Pool::new(10, 10);
        let [kept, first, busy] = std::array::from_fn(|_| enter(&pool).unwrap());
        assert!(kept.asks() && busy.asks());
        kept.rests();
        assert_eq!(pool.silent(), 2);
        assert!(pool.dismiss_oldest());
        assert!(is_dismissed(&first) && !is_dismissed(&kept));
        assert!(pool.dismiss_oldest());
        assert!(is_dismissed(&kept));
        assert!(!pool.dismiss_oldest() && !is_dismissed(&busy));
        assert_eq!(pool.leaving(), 2);
        drop((kept, first, busy));
        assert_eq!((pool.silent(), pool.leaving(), pool.state.lock().guests.len()), (0, 0, 0));
    }
}
