//! The client side of the protocol: session resume, sequence acks and request retries.
//!
//! This is a state machine without I/O, clock or randomness. Its driver, the code that does the I/O, calls
//! [`Client::handle`] with an input or [`Client::request`] with a request, drains [`Client::poll_output`],
//! and sets a timer for [`Client::poll_timeout`]. URLs and access tokens are left to the driver.
//!
//! With a gateway that follows rules R1 to R13, and unless [`ClientSettings::resend_to_new_session`] is set,
//! the client guarantees:
//!
//! * Within a reliable session, each message is delivered once, in sequence id order.
//! * A request with an ack id gets exactly one [`Outcome`], unless it is withdrawn. After a timeout, a transient
//!   failure or a resume, requests are resent in their original order and with the same ack id, so the gateway
//!   executes each at most once. The outcome is [`Outcome::Unknown`] only if the session is lost, the client is
//!   stopped, or the retries ([`ClientSettings::request_retries_max`]) run out without an ack.
//! * With [`ClientSettings::use_tombstones`], a publish also takes effect once and in order if its session is lost
//!   and leaves a tombstone.

mod connection;
mod input;
mod requests;
mod sequence;
mod settings;
#[cfg(test)]
mod tests;
mod tombstones;
mod watchdog;

pub use input::{
    ClientTime, Frame, Input, Outcome, Output, Recovery, RequestError, SessionTerms, SocketId,
};
pub use settings::{ClientSettings, QUICK_ACK_JUMP, WatchdogSettings};

use std::collections::{BTreeSet, VecDeque};

use connection::{Session, State};
use requests::{PendingRequest, RequestKind, RequestQueue};
use tombstones::Ending;

use crate::wire::{
    AckId, ConnectionId, Encoding, FrameKind, GroupName, SequenceId, Upstream, encode_upstream,
};

/// The first ack id of a range that is reserved for transactions which acknowledge a received message.
///
/// The ack id of such a transaction is this number plus the sequence id of the received message (the
/// transaction's input). A second transaction for the same message thus has the same ack id, and the
/// gateway recognises it as a duplicate. [`Client::allocate_ack_id`] stays below this range.
pub const INPUT_ACK_ID_BASE: AckId = 1 << 52;

/// The state that a client takes over from an earlier process.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SavedState {
    /// The session to resume, if there was one.
    pub recovery: Option<Recovery>,
    /// The sequence id up to which that session's messages are processed. They are not delivered again.
    pub acknowledged: SequenceId,
    /// The next ack id to allocate. It must be higher than all that were allocated before.
    pub next_ack_id: AckId,
    /// The requests without an outcome, in order. Each may have been sent in that session.
    pub requests: Vec<Upstream>,
    /// The ack ids of those `requests` that were submitted with [`Client::request_with_chosen_id`].
    pub chosen_ack_ids: BTreeSet<AckId>,
    /// The ack ids of those `requests` that a later publish has overtaken.
    pub overtaken_ack_ids: BTreeSet<AckId>,
    /// The terms of the latest session, even if it is lost, or `None` if they are unknown.
    pub terms: Option<SessionTerms>,
}

/// The protocol state machine of one client, across reconnects and sessions.
#[derive(Debug)]
pub struct Client {
    settings: ClientSettings,
    state: State,
    /// The id of the latest connection attempt, or 0 before the first.
    last_socket_id: u64,
    session: Option<Session>,
    /// The terms of the latest session. They outlast it, because the queued requests were made under them.
    terms: Option<SessionTerms>,
    ending: Ending,
    /// The time after which the client stops trying to resume the session. Set when a socket is lost, and
    /// cleared when a frame arrives on a new one.
    recovery_deadline: Option<ClientTime>,
    /// How often the watchdog's ack timeout has been doubled since the last ack.
    ack_timeout_doublings: u32,
    next_ack_id: AckId,
    requests: RequestQueue,
    /// Groups to join again in a new session.
    groups: BTreeSet<GroupName>,
    outputs: VecDeque<Output>,
}

impl Client {
    /// Creates a client that stays idle until [`Input::Start`].
    pub fn new(settings: ClientSettings) -> Self {
        Self {
            settings,
            state: State::Idle,
            last_socket_id: 0,
            session: None,
            terms: None,
            ending: Ending::default(),
            recovery_deadline: None,
            ack_timeout_doublings: 0,
            next_ack_id: 1,
            requests: RequestQueue::default(),
            groups: BTreeSet::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Like [`Client::new`], but continues where an earlier process stopped. Saved requests without an ack id
    /// are dropped. All others are queued, even if they exceed `pending_requests_max` or `pending_bytes_max`.
    pub fn restore(settings: ClientSettings, now: ClientTime, saved: SavedState) -> Self {
        let mut client = Self::new(settings);
        client.next_ack_id = saved.next_ack_id.max(1);
        client.terms = saved.terms;
        client.session = saved
            .recovery
            .map(|recovery| Session::restore(now, recovery, saved.acknowledged));
        for request in &saved.requests {
            let Some(ack_id) = request.ack_id() else {
                continue;
            };
            let mut pending =
                PendingRequest::new(ack_id, client.encode(request), RequestKind::of(request));
            pending.has_chosen_id = saved.chosen_ack_ids.contains(&ack_id);
            pending.is_overtaken = saved.overtaken_ack_ids.contains(&ack_id);
            if client.session.is_some() {
                pending.mark_sent(now);
            }
            client.requests.push(pending);
        }
        client
    }

    /// Handles one input.
    pub fn handle(&mut self, now: ClientTime, input: Input) {
        match input {
            Input::Start => self.start(now),
            Input::Stop => self.stop(),
            Input::Opened { socket } => self.on_opened(now, socket),
            Input::ConnectFailed { socket } => self.on_closed(now, socket, None),
            Input::Frame { socket, frame } => self.on_frame(now, socket, &frame),
            Input::Received { socket, received } => self.on_received(now, socket, received),
            Input::Traffic { socket } => self.on_traffic(now, socket),
            Input::Progress { socket } => self.on_progress(now, socket),
            Input::Closed { socket, code } => self.on_closed(now, socket, code),
            Input::Timeout => {
                self.fire_connection_timers(now);
                self.fire_request_timers(now);
            }
        }
    }

    /// Returns an ack id that this client has not used. The counter continues across sessions.
    pub fn allocate_ack_id(&mut self) -> AckId {
        let ack_id = self.next_ack_id;
        self.next_ack_id = ack_id.wrapping_add(1);
        ack_id
    }

    /// Returns the id that [`Client::allocate_ack_id`] returns next.
    pub fn next_ack_id(&self) -> AckId {
        self.next_ack_id
    }

    /// Submits a request. A request with an ack id is queued until it can be sent, and results in an
    /// [`Output::Outcome`]. A request without one is sent immediately and is not tracked.
    ///
    /// An [`Upstream::Transaction`] can carry a `sequence_id`, to acknowledge received messages only if the
    /// transaction succeeds. That needs [`ClientSettings::acknowledge_on_receipt`] to be off. If the session
    /// is lost while such a transaction is pending, it is not sent in the next session, where the sequence id
    /// would name another message.
    ///
    /// With [`ClientSettings::use_tombstones`], the ack id must not have been used before, like one from
    /// [`Client::allocate_ack_id`].
    ///
    /// # Errors
    /// Fails if a limit is reached, the ack id is already pending, or a request without an ack id cannot be
    /// sent now. The client's state is then unchanged.
    pub fn request(&mut self, now: ClientTime, request: Upstream) -> Result<(), RequestError> {
        self.submit(now, request, false)
    }

    /// Like [`Client::request`], for an ack id that the session may have seen before. No tombstone decides such a
    /// request, and it keeps its id.
    ///
    /// # Errors
    /// Fails as [`Client::request`] does.
    pub fn request_with_chosen_id(
        &mut self,
        now: ClientTime,
        request: Upstream,
    ) -> Result<(), RequestError> {
        self.submit(now, request, true)
    }

    fn submit(
        &mut self,
        now: ClientTime,
        request: Upstream,
        has_chosen_id: bool,
    ) -> Result<(), RequestError> {
        let Some(ack_id) = request.ack_id() else {
            if !self.can_send() {
                return Err(RequestError::NotConnected);
            }
            self.send_message(&request);
            if matches!(request, Upstream::Invoke { .. } | Upstream::Stream { .. }) {
                self.expect_response(now);
            }
            return Ok(());
        };
        let frame = self.encode(&request);
        if self.requests.find(ack_id).is_some() {
            return Err(RequestError::AckIdPending);
        }
        if self.requests.len() >= self.settings.pending_requests_max
            || self.requests.bytes() + frame.data.len() > self.settings.pending_bytes_max
        {
            return Err(RequestError::TooManyPending);
        }
        let kind = RequestKind::of(&request);
        if let RequestKind::Join(group) = &kind
            && self.settings.auto_rejoin
            && !self.has_rejoin_capacity(group)
        {
            return Err(RequestError::TooManyGroups);
        }
        // Keep `allocate_ack_id` from later returning an id that the caller has chosen.
        if ack_id < INPUT_ACK_ID_BASE {
            self.next_ack_id = self.next_ack_id.max(ack_id + 1);
        }
        let may_overtake = kind.may_overtake();
        let mut pending = PendingRequest::new(ack_id, frame, kind);
        pending.has_chosen_id = has_chosen_id;
        let position = self.requests.push(pending);
        if self.can_send() && (may_overtake || !self.requests.is_backing_off()) {
            self.send_pending(now, position);
        }
        Ok(())
    }

    /// Forgets a pending request, so that it is not sent again. It gets no outcome, although
    /// the gateway may have executed it.
    pub fn withdraw(&mut self, ack_id: AckId) {
        if let Some(position) = self.requests.find(ack_id) {
            self.requests.remove(position);
        }
    }

    /// Returns the next queued output.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns the time at which [`Input::Timeout`] is due, or `None` if no timer is running.
    pub fn poll_timeout(&self) -> Option<ClientTime> {
        [
            self.next_connection_deadline(),
            self.requests.next_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the id of the current session, even while it is being resumed.
    pub fn connection_id(&self) -> Option<&ConnectionId> {
        self.session.as_ref().map(Session::connection_id)
    }

    /// Returns the terms of the latest session, even if it is lost.
    pub fn terms(&self) -> Option<&SessionTerms> {
        self.terms.as_ref()
    }

    /// Returns the ack ids of the pending requests from [`Client::request_with_chosen_id`].
    pub fn chosen_ack_ids(&self) -> BTreeSet<AckId> {
        let requests = self.requests.iter();
        let chosen = requests.filter(|(_, pending)| pending.has_chosen_id);
        chosen.map(|(_, pending)| pending.ack_id).collect()
    }

    /// Returns the ack ids of the pending publishes that a later one has overtaken.
    pub fn overtaken_ack_ids(&self) -> BTreeSet<AckId> {
        let requests = self.requests.iter();
        let overtaken = requests.filter(|(_, pending)| pending.is_overtaken);
        overtaken.map(|(_, pending)| pending.ack_id).collect()
    }

    /// Returns the largest sequence id delivered in the current session, or 0 before the first.
    pub fn largest_sequence_id(&self) -> SequenceId {
        self.session
            .as_ref()
            .map_or(0, Session::largest_sequence_id)
    }

    /// Returns the number of requests that have no outcome yet.
    pub fn pending_requests(&self) -> usize {
        self.requests.len()
    }

    /// Returns true if `group` is already one of the groups to rejoin in a new session, or there are fewer
    /// than `rejoin_groups_max` of them. The groups of pending joins count as groups to rejoin.
    fn has_rejoin_capacity(&self, group: &GroupName) -> bool {
        let groups: BTreeSet<&GroupName> = self
            .groups
            .iter()
            .chain(self.requests.joining_groups())
            .collect();
        groups.contains(group) || groups.len() < self.settings.rejoin_groups_max
    }

    fn encoding(&self) -> Encoding {
        self.settings.subprotocol.encoding()
    }

    fn encode(&self, message: &Upstream) -> Frame {
        let encoding = self.encoding();
        let kind = match encoding {
            Encoding::Json | Encoding::Raw => FrameKind::Text,
            Encoding::Protobuf => FrameKind::Binary,
        };
        Frame {
            kind,
            data: encode_upstream(encoding, message),
        }
    }

    fn send_message(&mut self, message: &Upstream) {
        let frame = self.encode(message);
        self.send(frame);
    }

    /// Queues an `Output::Send` for the open socket. Drops the frame if no socket is open.
    fn send(&mut self, frame: Frame) {
        if let Some(socket) = self.open_socket() {
            self.outputs.push_back(Output::Send { socket, frame });
        }
    }
}
