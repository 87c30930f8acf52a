//! All client sockets of the process: how many there may be, and how they end together.

use std::sync::Arc;
use std::time::Duration;

use oncewire_protocol::cluster::SendAway;
use oncewire_protocol::session::{Closing, SharedOutbox};
use oncewire_protocol::wire::Close;
use parking_lot::Mutex;
use slotmap::{DefaultKey, SlotMap};
use tokio::time::{Instant, sleep};

use super::listener::Present;

/// How long a drain keeps a socket open beyond its turn, so that its requests in flight get their acks.
const IN_FLIGHT_WAIT: Duration = Duration::from_secs(2);
/// How often a drain looks for sockets to close.
const DRAIN_TICK: Duration = Duration::from_millis(10);

/// The sockets that are open or about to be.
pub(super) struct Sockets {
    sockets_max: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Taken places, also of sockets that are still shaking hands.
    places: usize,
    open: SlotMap<DefaultKey, OpenSocket>,
    is_closing: bool,
}

/// A socket that is open.
struct OpenSocket {
    outbox: SharedOutbox,
    /// Whether it was open at an order to evacuate.
    has_seen_order: bool,
    /// Counts its connection.
    _presence: Option<Present>,
}

/// A socket's place among the others; dropping it frees it.
pub(super) struct Place {
    sockets: Arc<Sockets>,
    key: Option<DefaultKey>,
}

impl Sockets {
    pub(super) fn new(sockets_max: Option<usize>) -> Arc<Self> {
        Arc::new(Self { sockets_max: sockets_max.unwrap_or(usize::MAX), state: Mutex::default() })
    }

    /// A place for one more socket, if there may be one.
    pub(super) fn reserve(self: &Arc<Self>) -> Option<Place> {
        self.reserve_up_to(self.sockets_max)
    }

    /// A place for a socket that takes a session over, also when all are taken: that of the socket before it may not
    /// be free yet, and this must not keep the client from its session.
    pub(super) fn reserve_for_recovery(self: &Arc<Self>) -> Option<Place> {
        self.reserve_up_to(usize::MAX)
    }

    fn reserve_up_to(self: &Arc<Self>, sockets_max: usize) -> Option<Place> {
        let mut state = self.state.lock();
        if state.places >= sockets_max || state.is_closing {
            return None;
        }
        state.places += 1;
        Some(Place { sockets: Arc::clone(self), key: None })
    }

    /// Tells every client to go away, once what waits for it has been written; from now on nobody gets a place. The clients are
    /// spread evenly over `drain`, so that the other gateways do not get them all at once. It takes that long also without
    /// clients: a balancer needs the time to notice.
    pub(super) async fn close_all(&self, drain: Duration) {
        let keys: Vec<_> = {
            let mut state = self.state.lock();
            state.is_closing = true;
            state.open.keys().collect()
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

    /// Sends a client away, unless it waits for an ack and is not overdue. Returns false if it stays.
    fn try_to_close(&self, key: DefaultKey, is_overdue: bool) -> bool {
        let outbox = self.state.lock().open.get(key).map(|socket| Arc::clone(&socket.outbox));
        let Some(outbox) = outbox else { return true };
        let may_close = is_overdue || outbox.lock().pending_requests() == 0;
        if may_close {
            send_away(&outbox);
        }
        may_close
    }

    /// Whether nobody gets a place any more.
    pub(super) fn is_closing(&self) -> bool {
        self.state.lock().is_closing
    }

    /// Carries out an order of an isolated gateway. The clients may come back.
    pub(super) fn evacuate(&self, order: SendAway) {
        let due = |socket: &mut OpenSocket| {
            let is_due = std::mem::replace(&mut socket.has_seen_order, true) || order == SendAway::All;
            is_due.then(|| Arc::clone(&socket.outbox))
        };
        let outboxes: Vec<_> = self.state.lock().open.values_mut().filter_map(due).collect();
        outboxes.iter().for_each(send_away);
    }

    /// How many places are taken.
    pub(super) fn count(&self) -> usize {
        self.state.lock().places
    }
}

impl Place {
    /// Makes the socket known under which this outbox is written, with what counts its connection.
    pub(super) fn fill(&mut self, outbox: &SharedOutbox, presence: Option<Present>) {
        let mut state = self.sockets.state.lock();
        self.key = Some(state.open.insert(OpenSocket {
            outbox: Arc::clone(outbox),
            has_seen_order: false,
            _presence: presence,
        }));
        let is_closing = state.is_closing;
        drop(state);
        if is_closing {
            send_away(outbox);
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut state = self.sockets.state.lock();
        state.places -= 1;
        if let Some(key) = self.key {
            state.open.remove(key);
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
    use oncewire_protocol::wire::Subprotocol;

    use super::*;

    fn outbox() -> (SharedOutbox, AttachEpoch) {
        let limits = OutboxLimits { messages_max: 1, bytes_max: 1 };
        let bounds = RequestBounds { requests_max: 1, request_bytes_max: 1, reply_bytes_max: 1 };
        let mut outbox = Outbox::new(Subprotocol::JsonReliable, limits, bounds);
        let epoch = outbox.attach();
        (Arc::new(Mutex::new(outbox)), epoch)
    }

    fn progress(outbox: &SharedOutbox, epoch: AttachEpoch) -> Progress {
        let (mut out, mut sent) = (BytesMut::new(), Vec::new());
        outbox.lock().transmit(epoch, Time(0), 1, &mut out, &mut sent, Waker::noop())
    }

    #[test]
    fn there_are_as_many_places_as_configured_and_a_freed_one_is_used_again() {
        let sockets = Sockets::new(Some(2));
        let first = sockets.reserve();
        let second = sockets.reserve();
        assert!(first.is_some() && second.is_some());
        assert!(sockets.reserve().is_none());
        drop(first);
        assert!(sockets.reserve().is_some());
        drop(second);
        assert_eq!(sockets.count(), 0);
    }

    #[test]
    fn a_full_gateway_still_has_a_place_for_whoever_takes_a_session_over() {
        let sockets = Sockets::new(Some(1));
        let half_open = sockets.reserve();
        assert!(half_open.is_some() && sockets.reserve().is_none());
        let taking_over = sockets.reserve_for_recovery();
        assert!(taking_over.is_some());
        drop(half_open);
        assert!(sockets.reserve().is_none(), "the place is taken still");
        sockets.close_all(Duration::ZERO).now_or_never().unwrap();
        assert!(sockets.reserve_for_recovery().is_none());
    }

    /// Opens a socket; the function tells whether it has been sent away.
    fn open(sockets: &Arc<Sockets>) -> (Place, impl Fn() -> bool + use<>) {
        let ((outbox, epoch), mut place) = (outbox(), sockets.reserve().unwrap());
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
            let ((outbox, epoch), mut place) = (outbox(), sockets.reserve().unwrap());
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
        let mut open_place = sockets.reserve().unwrap();
        let mut late_place = sockets.reserve().unwrap();
        open_place.fill(&open, None);
        assert_eq!(progress(&open, open_epoch), Progress::Idle);
        sockets.close_all(Duration::ZERO).now_or_never().unwrap();
        late_place.fill(&late, None);
        assert_eq!(progress(&open, open_epoch), Progress::Close(Close::GOING_AWAY));
        assert_eq!(progress(&late, late_epoch), Progress::Close(Close::GOING_AWAY));
        assert!(sockets.reserve().is_none());
    }
}
