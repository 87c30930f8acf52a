//! The client side of the protocol: session resume, sequence acks and request retries.
//!
//! This is a state machine without I/O, clock or randomness. The driver calls [`Client::handle`] with an
//! input or [`Client::request`] with a request, drains [`Client::poll_output`], and sets a timer for
//! [`Client::poll_timeout`]. URLs and access tokens are left to the driver.
//!
//! With a gateway that follows rules R1 to R13, the client guarantees:
//!
//! * Within a session, each message is delivered once, in sequence id order.
//! * A request with an ack id gets exactly one [`Outcome`]. After a timeout, a transient failure or a resume,
//!   requests are resent in their original order and with the same ack id, so the gateway executes each at
//!   most once. The outcome is [`Outcome::Unknown`] only if the session is lost, the client is stopped, or
//!   the retries ([`ClientSettings::request_retries_max`]) run out without an ack.

mod connection;
mod input;
mod requests;
mod sequence;
mod settings;
#[cfg(test)]
mod tests;

pub use input::{ClientTime, Frame, Input, Outcome, Output, Recovery, RequestError, SocketId};
pub use settings::{ClientSettings, QUICK_ACK_JUMP};

use std::collections::{BTreeSet, VecDeque};

use connection::{Session, State};
use requests::{Membership, Pending, Requests};

use crate::wire::{
    AckId, ConnectionId, Encoding, FrameKind, GroupName, SequenceId, Upstream, encode_upstream,
};

/// The protocol state machine of one client, across reconnects and sessions.
#[derive(Debug)]
pub struct Client {
    settings: ClientSettings,
    state: State,
    last_socket: u64,
    session: Option<Session>,
    /// The deadline for resuming the session. Cleared when a frame arrives.
    recovery_until: Option<ClientTime>,
    next_ack_id: AckId,
    requests: Requests,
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
            last_socket: 0,
            session: None,
            recovery_until: None,
            next_ack_id: 1,
            requests: Requests::default(),
            groups: BTreeSet::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Handles one input.
    pub fn handle(&mut self, now: ClientTime, input: Input) {
        match input {
            Input::Start => self.start(now),
            Input::Stop => self.stop(),
            Input::Opened { socket } => self.opened(now, socket),
            Input::ConnectFailed { socket } => self.closed(now, socket, None),
            Input::Frame { socket, frame } => self.frame(now, socket, &frame),
            Input::Received { socket, received } => self.received(now, socket, received),
            Input::Closed { socket, code } => self.closed(now, socket, code),
            Input::Timeout => {
                self.fire_connection_timers(now);
                self.fire_request_timers(now);
            }
        }
    }

    /// Returns an ack id that this client has not used. The counter continues across sessions.
    pub fn fresh_ack_id(&mut self) -> AckId {
        let ack_id = self.next_ack_id;
        self.next_ack_id = ack_id.wrapping_add(1);
        ack_id
    }

    /// Submits a request. A request with an ack id is queued until it can be sent, and results in an
    /// [`Output::Outcome`]. A request without one is sent immediately and is not tracked.
    ///
    /// # Errors
    /// Fails if a limit is reached, the ack id is already pending, or a request without an ack id cannot be
    /// sent now. The client's state is then unchanged.
    pub fn request(&mut self, now: ClientTime, request: Upstream) -> Result<(), RequestError> {
        let Some(ack_id) = request.ack_id() else {
            if !self.can_send() {
                return Err(RequestError::NotConnected);
            }
            self.send_message(&request);
            return Ok(());
        };
        let frame = self.encode(&request);
        if self.requests.contains(ack_id) {
            return Err(RequestError::AckIdPending);
        }
        if self.requests.len() >= self.settings.pending_requests_max
            || self.requests.bytes() + frame.data.len() > self.settings.pending_bytes_max
        {
            return Err(RequestError::TooManyPending);
        }
        let membership = match request {
            Upstream::JoinGroup { group, .. } => Membership::Joins(group),
            Upstream::LeaveGroup { group, .. } => Membership::Leaves(group),
            _ => Membership::Unchanged,
        };
        if let Membership::Joins(group) = &membership
            && self.settings.auto_rejoin
            && !self.may_remember(group)
        {
            return Err(RequestError::TooManyGroups);
        }
        // Keep `fresh_ack_id` from later returning an id that the caller has chosen.
        self.next_ack_id = self.next_ack_id.max(ack_id.wrapping_add(1));
        let order = self.requests.push(Pending::new(ack_id, frame, membership, false));
        if self.can_send() && !self.requests.is_pausing() {
            self.send_pending(now, order);
        }
        Ok(())
    }

    /// Returns the next queued output.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns the time at which [`Input::Timeout`] is due.
    pub fn poll_timeout(&self) -> Option<ClientTime> {
        [self.connection_timeout(), self.requests.next_due()].into_iter().flatten().min()
    }

    /// Returns the id of the current session, even while it is being resumed.
    pub fn connection_id(&self) -> Option<&ConnectionId> {
        self.session.as_ref().map(Session::connection_id)
    }

    /// Returns the largest sequence id delivered in the current session, or 0 before the first.
    pub fn largest_sequence_id(&self) -> SequenceId {
        self.session.as_ref().map_or(0, Session::largest_sequence_id)
    }

    /// Returns the number of requests that have no outcome yet.
    pub fn pending_requests(&self) -> usize {
        self.requests.len()
    }

    /// Returns true if `group` fits within `rejoin_groups_max`. Pending joins count towards the limit.
    fn may_remember(&self, group: &GroupName) -> bool {
        let groups: BTreeSet<&GroupName> = self.groups.iter().chain(self.requests.joining()).collect();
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
        Frame { kind, data: encode_upstream(encoding, message) }
    }

    fn send_message(&mut self, message: &Upstream) {
        let frame = self.encode(message);
        self.send(frame);
    }

    fn send(&mut self, frame: Frame) {
        if let Some(socket) = self.open_socket() {
            self.outputs.push_back(Output::Send { socket, frame });
        }
    }
}
