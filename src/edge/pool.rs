//! The connections of one listener that are no sockets: how many there may be, and who goes when another one comes.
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
//! Arriving, Upgrading and Closing are bounded together, and so are all others but Unbound. Every stage that
//! waits for the client is silent. When there are too many connections, the address with the most silent ones
//! loses its oldest. All others wait for the gateway, and never go; where there are only such, newcomers
//! wait.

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

/// Where a connection is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// On its way to its first request head.
    Arriving,
    /// On its way from there to an upgrade.
    Upgrading,
    /// It takes no place: it waits for the application, or for its answer after that.
    Unbound,
    /// Its request is being answered.
    Asking,
    /// It is kept for another request.
    Idle,
    /// That has begun to come.
    Reading,
    /// Its client is not reading the response.
    Stalled,
    /// Its resume was refused with a close frame, and its client has not closed yet.
    Closing,
    /// The body of its request has not arrived in full.
    Receiving,
}

/// What is bounded together.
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

    /// Whether it waits for its client.
    fn is_silent(self) -> bool {
        !matches!(self, Self::Upgrading | Self::Unbound | Self::Asking)
    }
}

/// A listener's connections.
pub(super) struct Pool {
    arriving_max: usize,
    kept_max: usize,
    state: Mutex<State>,
    /// Told when a connection no longer counts as arriving.
    freed: Notify,
    /// Connections that have been sent away and have not gone yet.
    leaving: AtomicU64,
}

#[derive(Default)]
struct State {
    guests: SlotMap<DefaultKey, Entry>,
    arriving: Places,
    kept: Places,
    next: u64,
}

/// The places of a class.
#[derive(Default)]
struct Places {
    taken: usize,
    /// The silent connections, by address and in the order in which they became silent.
    silent: Shares<IpAddr, DefaultKey>,
}

struct Entry {
    address: IpAddr,
    stage: Stage,
    /// When it came to this stage, as a number that grows.
    since: u64,
    signals: Arc<Signals>,
}

/// What a connection sees of its entry without asking the pool.
struct Signals {
    /// Its turn.
    turn: AtomicU64,
    dismissed: Notify,
    /// Who reads from the client, and waits for the client's turn to come.
    reader: AtomicWaker,
    given_up: OnceLock<TurnedAway>,
}

/// A stage, told from each earlier time that a connection was in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Turn(u64);

impl Turn {
    const STAGES: u64 = Stage::ALL.len() as u64;

    fn new(stage: Stage, since: u64) -> Self {
        Self(since * Self::STAGES + stage as u64)
    }

    /// The stage.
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

    /// A place for a connection that has been accepted, once there is one.
    pub(super) async fn enter(self: &Arc<Self>, address: IpAddr) -> Arc<Guest> {
        loop {
            if let Some(guest) = self.try_enter(address) {
                return guest;
            }
            // One that was told before it is waited for is kept.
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

    /// Whether another one may be in a class; for it, one that is silent goes.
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

    /// How many connections have been sent away and have not gone yet.
    pub(super) fn leaving(&self) -> u64 {
        self.leaving.load(Ordering::Relaxed)
    }

    /// How many connections are silent.
    pub(super) fn silent(&self) -> usize {
        let state = self.state.lock();
        state.arriving.silent.len() + state.kept.silent.len()
    }

    /// Dismisses a silent connection because descriptors are short. Returns false if none is silent. It comes
    /// from the class in which one address has the most, or else a flood of kept connections would make
    /// newcomers displace each other.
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

/// A connection in a pool; it leaves when this is dropped.
pub(super) struct Guest {
    pool: Arc<Pool>,
    key: DefaultKey,
    signals: Arc<Signals>,
}

/// A connection that is on its way to an upgrade. Once this is dropped, it takes no place any more.
pub(super) struct Upgrading(Arc<Guest>);

/// A connection that waits for the body of its request, until this is dropped.
pub(super) struct Receiving(Arc<Guest>);

impl Guest {
    /// Where it is.
    pub(super) fn turn(&self) -> Turn {
        Turn(self.signals.turn.load(Ordering::Relaxed))
    }

    /// Completes when it has been sent away.
    pub(super) async fn dismissed(&self) {
        self.signals.dismissed.notified().await;
    }

    /// Something has come from its client.
    pub(super) fn heard(&self) {
        if self.turn().stage() == Stage::Idle {
            self.change(Stage::Reading);
        }
    }

    /// Its request is no upgrade. False if there is no place for it, or it has been sent away.
    pub(super) fn asks(&self) -> bool {
        self.change(Stage::Asking)
    }

    /// Its request is an upgrade. One that was kept before stays among those.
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

    /// It has its answer, which is no upgrade. False if it can't be kept for another request.
    pub(super) fn answered(&self) -> bool {
        self.turn().stage() == Stage::Asking || self.change(Stage::Asking)
    }

    /// The answer is out.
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

    /// Has whoever reads from its client woken when the client's turn comes: nothing need come from the client for that.
    pub(super) fn wake_at_rest(&self, reader: &Waker) {
        self.signals.reader.register(reader);
    }

    /// Its client took too long.
    pub(super) fn give_up(&self, reason: TurnedAway) {
        self.signals.given_up.get_or_init(|| reason);
    }

    /// Why it has been sent away, or with what its client took too long, if so.
    pub(super) fn given_up(&self) -> Option<TurnedAway> {
        self.signals.given_up.get().copied()
    }

    /// Goes on to a stage, if there is room for one more in its class.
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
        // A silent connection can be dismissed, which is as good as a free place.
        if is_arriving(from) && !to.is_some_and(|to| is_arriving(to) && !to.is_silent()) {
            self.pool.freed.notify_one();
        }
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let mut state = self.pool.state.lock();
        let Some(entry) = state.guests.remove(self.key) else {
            // One that was sent away has given its place up already.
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
