//! Tracks and limits a listener's connections that are not WebSockets, and picks which to close at the limit.
//!
//! A connection moves through these stages, which `Stage` describes:
//!
//! ```text
//!                    upgrade request             HTTP 101
//! AwaitingRequest ---------------------> Upgrading ---> (a WebSocket, which leaves the table)
//!    |                                      |
//!    | other request                        | the upgrade has to wait, or is refused
//!    v                 error response       v
//! Handling <----------------------------- Exempt
//!    | ^                       request head complete
//!    | +-------------------------------------------------+
//!    | response sent        next request starts          |
//!    +----------------> Idle ---------------------> ReadingHead
//! ```
//!
//! An `Exempt` upgrade that succeeds also gets HTTP 101 and leaves the table, which the diagram omits.
//!
//! There are four more stages. A response of Server-Sent Events is `Streaming`. A connection whose resume was
//! refused with a close frame is `Closing` until its client closes too. `Handling` becomes `ReadingBody` while it
//! waits for the request's body, and `Stalled` while the client does not read.
//!
//! `AwaitingRequest`, `Upgrading` and `Closing` share the handshake limit. All
//! other stages except `Exempt` and `Streaming` share the HTTP connection limit (`http_connections_max`). A connection that
//! counts against a limit occupies one of its slots. One whose latest request was a poll or a send of the HTTP transport has a
//! third limit instead. Otherwise a message to thousands of such clients would evict their connections, and those of REST callers.
//!
//! A connection is evictable while it waits for its client or for its turn to read, but never while its request runs. At a
//! limit, the table evicts (closes) the oldest evictable connection of the address that has the most evictable
//! ones. The oldest is the one that has been in its current stage the longest. If none is evictable, a new
//! connection waits at the handshake limit, and a request gets 503 at the HTTP connection limit.
//!
//! The connections of an address count separately for each hub that has authorized their latest request. Behind a
//! proxy, a flood thus evicts only its own. This is not a pool: before authentication a connection has no account.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;

use futures_util::task::AtomicWaker;
use oncewire_core::session::HubId;
use parking_lot::Mutex;
use slotmap::{DefaultKey, SlotMap};
use tokio::sync::Notify;

use super::Rejection;
use super::slots::RankedSlots;
use crate::auth::Payer;

/// The state of a connection in the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Waiting for the head (request line and headers) of the first request.
    AwaitingRequest,
    /// The first request is an upgrade and is being processed, or any request opens a socket over HTTP.
    Upgrading,
    /// An upgrade that counts against neither the handshake limit nor the HTTP connection limit, for one of
    /// these reasons:
    ///
    /// * It has had to wait for the application's `connect` event handler.
    /// * It is a new session that has had to wait for the rate for changes of membership.
    /// * It is a resume that the gateway has delayed, because its client reconnects in a loop.
    /// * It has been refused, and is about to get its error response.
    /// * It is a poll or a send of the HTTP transport, which counts against the socket limit while it is held.
    Exempt,
    /// A request is being handled.
    Handling,
    /// Kept alive for another request.
    Idle,
    /// Part of the next request head has arrived.
    ReadingHead,
    /// The client is not reading the response.
    Stalled,
    /// A resume was refused with a close frame, and the client has not closed yet.
    Closing,
    /// The request body has not fully arrived, or the response to a request without a token waits for its turn.
    ReadingBody,
    /// The response carries Server-Sent Events, so the connection counts against the socket limit instead.
    Streaming,
}

/// A set of stages that share a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LimitClass {
    Handshake,
    Http,
    /// The stages of `Http`, for a connection of the HTTP transport.
    Polling,
}

impl LimitClass {
    /// In the order in which they give up a connection if they are equally large, from last to first.
    const ALL: [Self; 3] = [Self::Http, Self::Polling, Self::Handshake];
}

impl Stage {
    const ALL: [Self; 10] = [
        Self::AwaitingRequest,
        Self::Upgrading,
        Self::Exempt,
        Self::Handling,
        Self::Idle,
        Self::ReadingHead,
        Self::Stalled,
        Self::Closing,
        Self::ReadingBody,
        Self::Streaming,
    ];

    fn class(self) -> Option<LimitClass> {
        match self {
            Self::AwaitingRequest | Self::Upgrading | Self::Closing => Some(LimitClass::Handshake),
            Self::Exempt | Self::Streaming => None,
            Self::Handling | Self::Idle | Self::ReadingHead | Self::Stalled | Self::ReadingBody => {
                Some(LimitClass::Http)
            }
        }
    }

    /// Returns true if a connection in this stage is waiting for its client, or for its turn to read.
    fn is_evictable(self) -> bool {
        !matches!(
            self,
            Self::Upgrading | Self::Exempt | Self::Handling | Self::Streaming
        )
    }
}

/// The connections of one listener that have not become WebSockets.
pub struct ConnectionTable {
    handshakes_max: usize,
    http_connections_max: usize,
    /// The number by which the limit of `LimitClass::Polling` exceeds `http_connections_max`.
    polling_room: AtomicUsize,
    state: Mutex<State>,
    /// Notified when a handshake slot becomes free, or can be freed by an eviction.
    slot_freed: Notify,
}

#[derive(Default)]
struct State {
    /// The number of evicted connections that have not closed yet.
    evicting_count: u64,
    entries: SlotMap<DefaultKey, ConnectionEntry>,
    handshakes: ClassSlots,
    http_connections: ClassSlots,
    polling_connections: ClassSlots,
    /// The latest ticket number. A connection takes the next one whenever it enters a stage, so a lower
    /// number means that it has been in its stage for longer.
    last_ticket: u64,
}

/// The connections that count against the limit of one `LimitClass`. Each occupies a slot.
#[derive(Default)]
struct ClassSlots {
    used: usize,
    /// The evictable connections, by holder and in the order in which they entered their stage.
    evictable: RankedSlots<(), Holder>,
}

/// A connection's address, and the hub of its [`Payer`].
type Holder = (IpAddr, Option<HubId>);

/// The table's record of one connection.
struct ConnectionEntry {
    /// The holder when the connection entered this stage.
    holder: Holder,
    stage: Stage,
    /// The limit that the connection counts against, if any.
    class: Option<LimitClass>,
    /// The table's ticket number when the connection entered this stage.
    ticket: u64,
    signals: Arc<Signals>,
}

/// The part of an entry that its connection can access without locking the table.
#[derive(Default)]
struct Signals {
    /// The connection's current stage and ticket number, encoded as in `StageVisitId`.
    stage_visit: AtomicU64,
    /// Notified when the table evicts the connection.
    evicted: Notify,
    /// Wakes the task that reads from the connection when the connection becomes idle, so that the task
    /// starts the idle timeout.
    reader_waker: AtomicWaker,
    /// The reason why the connection is being closed, such as an eviction or a timeout. Only the first reason
    /// is kept.
    close_reason: OnceLock<Rejection>,
    payer: Payer,
    /// True from a poll or a send with a good key until a request of another kind.
    is_polling: AtomicBool,
}

/// Identifies one visit of a connection to a stage. It combines the stage with the ticket number that the
/// connection took on entering it, so two visits to the same stage have different ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StageVisitId(u64);

impl StageVisitId {
    const STAGES: u64 = Stage::ALL.len() as u64;

    fn new(stage: Stage, ticket: u64) -> Self {
        Self(ticket * Self::STAGES + stage as u64)
    }

    pub fn stage(self) -> Stage {
        Stage::ALL[(self.0 % Self::STAGES) as usize]
    }
}

impl State {
    fn slots(&mut self, class: LimitClass) -> &mut ClassSlots {
        match class {
            LimitClass::Handshake => &mut self.handshakes,
            LimitClass::Http => &mut self.http_connections,
            LimitClass::Polling => &mut self.polling_connections,
        }
    }

    fn release_slot(&mut self, holder: Holder, class: Option<LimitClass>, ticket: u64) {
        if let Some(class) = class {
            let slots = self.slots(class);
            slots.used -= 1;
            slots.evictable.remove((), holder, ticket);
        }
    }

    fn occupy_slot(&mut self, key: DefaultKey) {
        if let Some(&ConnectionEntry {
            holder,
            stage,
            class: Some(class),
            ticket,
            ..
        }) = self.entries.get(key)
        {
            let slots = self.slots(class);
            slots.used += 1;
            if stage.is_evictable() {
                slots.evictable.insert((), holder, ticket, key);
            }
        }
    }

    fn next_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }

    /// Finds the address with the most evictable connections in `class`, and evicts the oldest of them.
    /// Returns false if none is evictable.
    fn evict_oldest(&mut self, class: LimitClass, reason: Rejection) -> bool {
        let Some((_, key)) = self.slots(class).evictable.largest(()) else {
            return false;
        };
        if let Some(entry) = self.entries.remove(key) {
            self.release_slot(entry.holder, entry.class, entry.ticket);
            self.evicting_count += 1;
            entry.signals.close_reason.get_or_init(|| reason);
            entry.signals.evicted.notify_one();
        }
        true
    }
}

impl ConnectionTable {
    /// Creates an empty table with limits for pending handshakes and for HTTP connections.
    pub fn new(handshakes_max: usize, http_connections_max: usize) -> Arc<Self> {
        Arc::new(Self {
            handshakes_max,
            http_connections_max,
            polling_room: AtomicUsize::new(0),
            state: Mutex::default(),
            slot_freed: Notify::new(),
        })
    }

    /// Adds an accepted connection from `address` to the table. At the handshake limit, evicts another
    /// connection, or waits for a slot if none is evictable.
    pub async fn insert(self: &Arc<Self>, address: IpAddr) -> Arc<StageHandle> {
        loop {
            if let Some(stage_handle) = self.try_insert(address) {
                return stage_handle;
            }
            // `Notify` stores a permit, so a notification sent before this wait is not lost.
            self.slot_freed.notified().await;
        }
    }

    fn try_insert(self: &Arc<Self>, address: IpAddr) -> Option<Arc<StageHandle>> {
        let mut state = self.state.lock();
        if !self.ensure_capacity(&mut state, LimitClass::Handshake) {
            return None;
        }
        let ticket = state.next_ticket();
        let stage_visit = AtomicU64::new(StageVisitId::new(Stage::AwaitingRequest, ticket).0);
        let signals = Arc::new(Signals {
            stage_visit,
            ..Signals::default()
        });
        let entry = ConnectionEntry {
            holder: (address, None),
            stage: Stage::AwaitingRequest,
            class: Some(LimitClass::Handshake),
            ticket,
            signals: Arc::clone(&signals),
        };
        let key = state.entries.insert(entry);
        state.occupy_slot(key);
        Some(Arc::new(StageHandle {
            table: Arc::clone(self),
            key,
            signals,
        }))
    }

    /// Makes room for another connection in `class`, by evicting one if the class is at its limit. Returns
    /// false if it is at its limit and no connection is evictable.
    fn ensure_capacity(&self, state: &mut State, class: LimitClass) -> bool {
        let max = match class {
            LimitClass::Handshake => self.handshakes_max,
            LimitClass::Http => self.http_connections_max,
            LimitClass::Polling => {
                self.http_connections_max + self.polling_room.load(Ordering::Relaxed)
            }
        };
        state.slots(class).used < max
            || state.evict_oldest(class, Rejection::EvictedAtConnectionLimit)
    }

    /// Returns the number of evicted connections that have not closed yet.
    pub fn evicting_count(&self) -> u64 {
        self.state.lock().evicting_count
    }

    /// Returns the number of evictable connections.
    pub fn evictable_count(&self) -> usize {
        let mut state = self.state.lock();
        let counts = LimitClass::ALL.map(|class| state.slots(class).evictable.len());
        counts.into_iter().sum()
    }

    /// Evicts a connection because file descriptors are running out. Returns false if none is evictable.
    ///
    /// Finds the address with the most evictable connections under each limit, and evicts the oldest connection of the largest of
    /// these sets. Simply evicting handshakes first would not do: a flood of idle keep-alive connections would then
    /// survive while new connections evicted each other.
    pub fn evict_oldest(&self) -> bool {
        let reason = Rejection::EvictedForDescriptors;
        let mut state = self.state.lock();
        let largest = |&class: &_| Some(state.slots(class).evictable.largest(())?.0);
        let class = LimitClass::ALL.into_iter().max_by_key(largest);
        let is_evicted = class.is_some_and(|class| state.evict_oldest(class, reason));
        if is_evicted && class == Some(LimitClass::Handshake) {
            self.slot_freed.notify_one();
        }
        is_evicted
    }
}

/// A connection's handle to its table entry. Dropping it removes the entry.
pub struct StageHandle {
    table: Arc<ConnectionTable>,
    key: DefaultKey,
    signals: Arc<Signals>,
}

/// A guard for the `Upgrading` stage. If the connection is still in that stage, dropping the guard moves it
/// to `Exempt`, which frees its slot.
pub struct UpgradingGuard(Arc<StageHandle>);

/// A guard for the `ReadingBody` stage. Dropping it moves the connection back to `Handling`.
pub struct ReadingBodyGuard(Arc<StageHandle>);

impl StageHandle {
    /// Returns the connection's current stage, and which visit to that stage this is.
    pub fn stage_visit(&self) -> StageVisitId {
        StageVisitId(self.signals.stage_visit.load(Ordering::Relaxed))
    }

    /// Returns the connection's current stage.
    pub fn stage(&self) -> Stage {
        self.stage_visit().stage()
    }

    /// Returns the connection's payer.
    pub fn payer(&self) -> &Payer {
        &self.signals.payer
    }

    /// Completes when the table evicts this connection.
    pub async fn evicted(&self) {
        self.signals.evicted.notified().await;
    }

    /// Records that bytes have arrived from the client.
    pub fn on_bytes_received(&self) {
        if self.stage() == Stage::Idle {
            self.set_stage(Stage::ReadingHead);
        }
    }

    /// Records a request that is not an upgrade. Returns false if the HTTP connection limit is reached and no
    /// connection can be evicted, or if this connection was evicted.
    pub fn start_request(&self) -> bool {
        self.signals.is_polling.store(false, Ordering::Relaxed);
        self.set_stage(Stage::Handling)
    }

    /// Like `start_request`, for a poll or a send of the HTTP transport. The connection stays under the limit that it has.
    pub fn start_exchange(&self) -> bool {
        self.set_stage(Stage::Handling)
    }

    /// Moves the connection under the limit of the HTTP transport. That limit grows by two for each of the `http_sockets` that
    /// this gateway has, because the socket limit has set them aside.
    pub fn mark_polling(&self, http_sockets: usize) {
        let room = 2 * http_sockets;
        self.table.polling_room.store(room, Ordering::Relaxed);
        self.signals.is_polling.store(true, Ordering::Relaxed);
    }

    /// Moves the connection to `Upgrading`, for a request that opens a socket. Returns `None` if the handshake limit is reached
    /// and no connection can be evicted, or if this connection was evicted.
    pub fn start_handshake(self: &Arc<Self>) -> Option<UpgradingGuard> {
        let has_started = self.set_stage(Stage::Upgrading);
        has_started.then(|| UpgradingGuard(Arc::clone(self)))
    }

    /// Records an upgrade request.
    ///
    /// * If it is the connection's first request, moves the connection to `Upgrading` and returns a guard.
    /// * If the connection has served earlier requests, moves it to `Handling`, so that it keeps counting
    ///   against the HTTP connection limit, and returns `None`.
    /// * If the connection was evicted, returns `None`.
    pub fn start_upgrade(self: &Arc<Self>) -> Option<UpgradingGuard> {
        if self.stage() == Stage::AwaitingRequest {
            return self.start_handshake();
        }
        self.start_request();
        None
    }

    /// Records that the request is waiting for its body, or for its turn to be answered.
    pub fn start_reading_body(self: Arc<Self>) -> ReadingBodyGuard {
        if self.stage() == Stage::Handling {
            self.set_stage(Stage::ReadingBody);
        }
        ReadingBodyGuard(self)
    }

    /// Records that a response other than 101 is ready, by moving the connection to `Handling`. Returns false
    /// if the connection must be closed after the response, because it was evicted or the HTTP connection
    /// limit is reached.
    pub fn on_response_ready(&self) -> bool {
        matches!(self.stage(), Stage::Handling | Stage::Streaming)
            || self.set_stage(Stage::Handling)
    }

    /// Records that an upgrade is delayed or a poll is held, which frees the connection's slot even if it has served earlier requests.
    pub fn start_delay(&self) {
        self.set_stage(Stage::Exempt);
    }

    /// Records that the response carries Server-Sent Events, which frees the connection's slot.
    pub fn start_streaming(&self) {
        self.set_stage(Stage::Streaming);
    }

    /// Closes the connection at once, like an eviction but without a reason to report.
    pub fn cut(&self) {
        self.signals.evicted.notify_one();
    }

    /// Marks the connection as idle after its response has been sent.
    pub fn mark_idle(&self) {
        if matches!(
            self.stage(),
            Stage::Handling | Stage::Stalled | Stage::Streaming
        ) {
            self.set_stage(Stage::Idle);
            self.signals.reader_waker.wake();
        }
    }

    /// Records that a write to the client has blocked, or is no longer blocked.
    pub fn set_stalled(&self, is_stalled: bool) {
        let (from, to) = if is_stalled {
            (Stage::Handling, Stage::Stalled)
        } else {
            (Stage::Stalled, Stage::Handling)
        };
        if self.stage() == from {
            self.set_stage(to);
        }
    }

    /// Moves a refused resume to [`Stage::Closing`]. Returns false if the connection needs a handshake slot
    /// and none can be freed, or if this connection was evicted.
    pub fn start_closing(&self) -> bool {
        self.set_stage(Stage::Closing)
    }

    /// Registers the reading task to be woken when the connection becomes idle, even if no data arrives.
    pub fn wake_when_idle(&self, reader_waker: &Waker) {
        self.signals.reader_waker.register(reader_waker);
    }

    /// Records the reason for closing the connection, such as a timeout. Only the first reason is kept.
    pub fn set_close_reason(&self, reason: Rejection) {
        self.signals.close_reason.get_or_init(|| reason);
    }

    /// Returns the reason if the connection was evicted or timed out.
    pub fn close_reason(&self) -> Option<Rejection> {
        self.signals.close_reason.get().copied()
    }

    /// Moves the connection to the stage `to`. If `to` counts against a limit that the current stage does
    /// not, another connection may be evicted to free a slot. Returns false if no slot can be freed, or if
    /// this connection was evicted.
    fn set_stage(&self, to: Stage) -> bool {
        let is_polling = self.signals.is_polling.load(Ordering::Relaxed);
        let class = match to.class() {
            Some(LimitClass::Http) if is_polling => Some(LimitClass::Polling),
            class => class,
        };
        let mut state = self.table.state.lock();
        let Some(entry) = state.entries.get(self.key) else {
            return false;
        };
        let (from, previous_class) = (entry.stage, entry.class);
        if let Some(class) = class
            && previous_class != Some(class)
            && !self.table.ensure_capacity(&mut state, class)
        {
            return false;
        }
        let ticket = state.next_ticket();
        let Some(entry) = state.entries.get_mut(self.key) else {
            return false;
        };
        let previous_ticket = std::mem::replace(&mut entry.ticket, ticket);
        entry.stage = to;
        entry.class = class;
        let previous_holder = entry.holder;
        entry.holder.1 = self.payer().get().map(|payer| payer.hub);
        state.release_slot(previous_holder, previous_class, previous_ticket);
        state.occupy_slot(self.key);
        self.signals
            .stage_visit
            .store(StageVisitId::new(to, ticket).0, Ordering::Relaxed);
        drop(state);
        self.notify_if_slot_freed(from, Some(to));
        true
    }

    /// Wakes a waiting `ConnectionTable::insert` if the move from stage `from` to stage `to` freed a handshake slot, or
    /// left an evictable connection in it. `to` is `None` if the connection has left the table.
    fn notify_if_slot_freed(&self, from: Stage, to: Option<Stage>) {
        let is_handshake = |stage: Stage| stage.class() == Some(LimitClass::Handshake);
        // An evictable connection counts as a free slot, because `insert` can evict it.
        if is_handshake(from) && !to.is_some_and(|to| is_handshake(to) && !to.is_evictable()) {
            self.table.slot_freed.notify_one();
        }
    }
}

impl Drop for StageHandle {
    fn drop(&mut self) {
        let mut state = self.table.state.lock();
        let Some(entry) = state.entries.remove(self.key) else {
            // An evicted connection has already released its slot.
            state.evicting_count -= 1;
            return;
        };
        state.release_slot(entry.holder, entry.class, entry.ticket);
        drop(state);
        self.notify_if_slot_freed(entry.stage, None);
    }
}

impl Drop for ReadingBodyGuard {
    fn drop(&mut self) {
        if self.0.stage() == Stage::ReadingBody {
            self.0.set_stage(Stage::Handling);
        }
    }
}

impl Drop for UpgradingGuard {
    fn drop(&mut self) {
        if self.0.stage() == Stage::Upgrading {
            self.0.set_stage(Stage::Exempt);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn insert(table: &Arc<ConnectionTable>) -> Option<Arc<StageHandle>> {
        table.insert(ADDRESS).now_or_never()
    }

    fn is_evicted(stage_handle: &StageHandle) -> bool {
        stage_handle.evicted().now_or_never().is_some()
    }

    #[test]
    fn at_the_limit_the_connection_waiting_longest_for_its_client_is_evicted() {
        let table = ConnectionTable::new(2, 10);
        let first = insert(&table).unwrap();
        let second = insert(&table).unwrap();
        let third = insert(&table).unwrap();
        assert!(is_evicted(&first) && !is_evicted(&second));
        assert!(
            !first.start_request(),
            "whoever has been sent away gets no place back"
        );
        drop(second);
        let _fourth = insert(&table).unwrap();
        assert!(!is_evicted(&third), "there was a free place");
    }

    #[test]
    fn an_upgrading_connection_is_not_evicted_and_new_connections_wait() {
        let table = ConnectionTable::new(2, 10);
        let first = insert(&table).unwrap();
        let upgrading = first.start_upgrade().unwrap();
        let second = insert(&table).unwrap();
        let third = insert(&table).unwrap();
        assert!(is_evicted(&second) && !is_evicted(&first));
        drop(second);
        let other = third.start_upgrade().unwrap();
        let mut waiting = Box::pin(table.insert(ADDRESS));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(upgrading);
        assert!(
            waiting.now_or_never().is_some(),
            "the application is asked: that takes no place"
        );
        drop(other);
    }

    #[test]
    fn a_new_request_evicts_an_idle_connection_but_not_a_busy_one() {
        let table = ConnectionTable::new(10, 2);
        let [first, second, third, fourth] = std::array::from_fn(|_| insert(&table).unwrap());
        assert!(first.start_request() && second.start_request());
        assert!(!third.start_request(), "both are being answered");
        assert!(!is_evicted(&first) && !is_evicted(&second));
        second.mark_idle();
        first.mark_idle();
        first.on_bytes_received();
        assert!(third.start_request());
        assert!(is_evicted(&second) && !is_evicted(&first));
        assert!(fourth.start_request());
        assert!(is_evicted(&first), "half a head is no request");
    }

    #[test]
    fn a_refused_upgrade_is_kept_alive_if_there_is_capacity() {
        let table = ConnectionTable::new(10, 1);
        let [first, second] = std::array::from_fn(|_| insert(&table).unwrap());
        drop(first.start_upgrade());
        assert_eq!(first.stage(), Stage::Exempt);
        assert!(first.on_response_ready());
        let upgrading = second.start_upgrade();
        assert!(!second.on_response_ready(), "the other is being answered");
        drop(upgrading);
        first.mark_idle();
        assert!(first.start_upgrade().is_none(), "it has its place already");
        assert_eq!(first.stage(), Stage::Handling);
    }

    #[test]
    fn a_flood_from_one_address_does_not_evict_a_slow_client_of_another() {
        let table = ConnectionTable::new(3, 1);
        let slow = table.insert([192, 0, 2, 1].into()).now_or_never().unwrap();
        let flood: Vec<_> = (0..10).map(|_| insert(&table).unwrap()).collect();
        assert!(!is_evicted(&slow) && is_evicted(&flood[7]) && !is_evicted(&flood[8]));
    }

    #[test]
    fn a_waiting_connection_evicts_a_resume_once_it_is_refused() {
        let table = ConnectionTable::new(1, 1);
        let refused = insert(&table).unwrap();
        let _upgrading = refused.start_upgrade();
        let mut waiting = Box::pin(table.insert(ADDRESS));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(refused.start_closing());
        assert!(waiting.now_or_never().is_some() && is_evicted(&refused));
    }

    #[test]
    fn a_client_that_does_not_read_its_response_can_be_evicted() {
        let table = ConnectionTable::new(10, 1);
        let [stalled, other] = std::array::from_fn(|_| insert(&table).unwrap());
        assert!(stalled.start_request());
        stalled.set_stalled(true);
        stalled.set_stalled(false);
        assert!(!other.start_request(), "it reads again");
        stalled.set_stalled(true);
        assert!(other.start_request() && is_evicted(&stalled));
    }

    #[test]
    fn a_request_can_be_evicted_only_while_it_waits_for_its_body() {
        let table = ConnectionTable::new(10, 1);
        let [slow, other] = std::array::from_fn(|_| insert(&table).unwrap());
        assert!(slow.start_request());
        drop(Arc::clone(&slow).start_reading_body());
        assert!(!other.start_request());
        let _receiving = Arc::clone(&slow).start_reading_body();
        assert!(other.start_request() && is_evicted(&slow));
    }

    #[test]
    fn two_visits_to_the_same_stage_are_distinct() {
        let table = ConnectionTable::new(1, 1);
        let stage_handle = insert(&table).unwrap();
        assert!(stage_handle.start_request());
        stage_handle.mark_idle();
        let first = stage_handle.stage_visit();
        assert!(stage_handle.start_request());
        stage_handle.mark_idle();
        assert_eq!(
            (first.stage(), stage_handle.stage()),
            (Stage::Idle, Stage::Idle)
        );
        assert_ne!(first, stage_handle.stage_visit());
        for (number, stage) in Stage::ALL.into_iter().enumerate() {
            assert_eq!(stage as usize, number);
        }
    }

    #[test]
    fn when_descriptors_are_short_connections_without_a_request_are_evicted_first() {
        let table = ConnectionTable::new(10, 10);
        let [idle, first, busy] = std::array::from_fn(|_| insert(&table).unwrap());
        assert!(idle.start_request() && busy.start_request());
        idle.mark_idle();
        assert_eq!(table.evictable_count(), 2);
        assert!(table.evict_oldest());
        assert!(is_evicted(&first) && !is_evicted(&idle));
        assert!(table.evict_oldest());
        assert!(is_evicted(&idle));
        assert!(!table.evict_oldest() && !is_evicted(&busy));
        assert_eq!(table.evicting_count(), 2);
        drop((idle, first, busy));
        assert_eq!(
            (
                table.evictable_count(),
                table.evicting_count(),
                table.state.lock().entries.len()
            ),
            (0, 0, 0)
        );
    }
}
