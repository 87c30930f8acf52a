//! The client's connection state machine: connection attempts, session resume, keepalive and incoming frames.
//!
//! ```text
//!                    +--------------- pause over ---------------+
//!                    v                                          |
//! Idle --Start--> Connecting --attempt failed or timed out--> Waiting
//!                  |      ^                                     ^
//!    socket opened |      | useful socket lost                  | other socket lost
//!                  v      |                                     |
//!                 Open ---+-------------------------------------+
//! ```
//!
//! An attempt resumes the current session if there is one, and opens a new session otherwise. When a socket
//! is lost, the client sometimes pauses before the next attempt, to avoid a tight reconnect loop:
//!
//! * If the socket was useful, the client resumes at once. A socket is useful if a frame arrived on it, or
//!   if it stayed open for at least `connect_retry_ms`.
//! * After any other socket, the client pauses and then resumes.
//! * If the session can't be resumed, the client opens a new one. It does so at once if the old session
//!   lasted at least `connect_retry_ms`, and otherwise after a pause.

use super::sequence::{SequenceCheck, SequenceTracker};
use super::tombstones::Ending;
use super::watchdog::{Watchdog, WatchdogAction};
use super::{Client, ClientTime, Frame, Output, Recovery, SessionTerms, SocketId};
use crate::wire::{
    ConnectionId, Downstream, ReconnectionToken, SequenceId, ServerMessage, Upstream,
    decode_downstream,
};

/// The limit on the doublings of the watchdog's ack timeout. Six make 30 s into 32 minutes, in which a link of 20 kB/s
/// carries a full outbox.
const ACK_TIMEOUT_DOUBLINGS_MAX: u32 = 6;

#[derive(Debug)]
pub(super) enum State {
    /// Not started, or stopped.
    Idle,
    /// Pausing between connection attempts.
    Waiting { deadline: ClientTime },
    /// A connection attempt is in flight.
    Connecting {
        socket: SocketId,
        deadline: ClientTime,
    },
    /// A socket is open.
    Open(OpenSocket),
}

#[derive(Debug)]
pub(super) struct OpenSocket {
    socket: SocketId,
    opened_at: ClientTime,
    /// The time of the last incoming frame, initially the time the socket opened.
    last_received_at: ClientTime,
    /// True once a frame has arrived on this socket.
    has_received: bool,
    /// The time of the next periodic ping, or `None` if periodic pings are disabled.
    ping_at: Option<ClientTime>,
    /// The deadline for the frame that accepts the socket: `connected` for a new session and, with
    /// `confirm_resume`, `renewed` for a resume. `None` once it has arrived, or if there is none to wait for.
    accept_deadline: Option<ClientTime>,
    watchdog: Watchdog,
}

/// The client's view of its session, from the `connected` message on.
#[derive(Debug)]
pub(super) struct Session {
    connection_id: ConnectionId,
    reconnection_token: Option<ReconnectionToken>,
    /// The time at which the `connected` message arrived, or at which the session was restored.
    started_at: ClientTime,
    sequence: SequenceTracker,
}

impl Session {
    /// Recreates the session of an earlier process, which has processed the messages up to `acknowledged`.
    pub(super) fn restore(now: ClientTime, recovery: Recovery, acknowledged: SequenceId) -> Self {
        Self {
            connection_id: recovery.connection_id,
            reconnection_token: Some(recovery.reconnection_token),
            started_at: now,
            sequence: SequenceTracker::after(acknowledged),
        }
    }

    pub(super) fn connection_id(&self) -> &ConnectionId {
        &self.connection_id
    }

    pub(super) fn largest_sequence_id(&self) -> SequenceId {
        self.sequence.largest()
    }

    /// Returns the credentials for a resume, or `None` if the session has no reconnection token.
    fn recovery(&self) -> Option<Recovery> {
        let reconnection_token = self.reconnection_token.clone()?;
        Some(Recovery {
            connection_id: self.connection_id.clone(),
            reconnection_token,
        })
    }
}

impl Client {
    /// Returns the socket that is currently open, if any.
    pub(super) fn open_socket(&self) -> Option<SocketId> {
        match &self.state {
            State::Open(open) => Some(open.socket),
            State::Idle | State::Waiting { .. } | State::Connecting { .. } => None,
        }
    }

    /// Returns true if a request can be sent now.
    pub fn can_send(&self) -> bool {
        let State::Open(open) = &self.state else {
            return false;
        };
        match self.session {
            Some(_) => open.accept_deadline.is_none(),
            None => self.settings.requests_before_connected,
        }
    }

    /// Returns the credentials for resuming the current session, or `None` if it can't be resumed.
    pub fn recovery(&self) -> Option<Recovery> {
        self.session.as_ref().and_then(Session::recovery)
    }

    /// Schedules a sequence ack for the current session's messages up to and including `id`.
    pub fn acknowledge(&mut self, now: ClientTime, id: SequenceId) {
        if let Some(session) = &mut self.session {
            session
                .sequence
                .acknowledge(now, id, self.settings.sequence_ack_ms);
        }
    }

    /// Notes that a frame was sent to which the gateway must respond, so that the watchdog pings sooner if the
    /// socket stays silent.
    pub(super) fn expect_response(&mut self, now: ClientTime) {
        if let State::Open(open) = &mut self.state {
            open.watchdog.expect_response(now);
        }
    }

    pub(super) fn on_traffic(&mut self, now: ClientTime, socket: SocketId) {
        if let State::Open(open) = &mut self.state
            && open.socket == socket
        {
            open.watchdog.on_traffic(now, self.requests.len() > 0);
        }
    }

    pub(super) fn on_progress(&mut self, now: ClientTime, socket: SocketId) {
        self.on_traffic(now, socket);
        if let State::Open(open) = &mut self.state
            && open.socket == socket
        {
            open.watchdog.on_progress(now);
        }
    }

    pub(super) fn start(&mut self, now: ClientTime) {
        if matches!(self.state, State::Idle) {
            self.connect(now);
        }
    }

    /// Closes the socket, reports an outcome for each pending request, and gives up the session. The client
    /// is then idle.
    pub(super) fn stop(&mut self) {
        if let Some(socket) = self.current_socket() {
            self.outputs.push_back(Output::CloseSocket {
                socket,
                code: self.settings.stop_code,
            });
        }
        self.state = State::Idle;
        self.recovery_deadline = None;
        self.apply_ending();
        self.abandon_requests();
        if let Some(session) = self.session.take() {
            self.outputs.push_back(Output::SessionLost {
                connection_id: session.connection_id,
            });
        }
    }

    /// Handles a successful handshake. The pending requests are sent as follows:
    ///
    /// * For a resume, they are resent now.
    /// * For a resume with `confirm_resume`, they wait for the `renewed` message.
    /// * For a new session, they wait for the `connected` message, unless `requests_before_connected` is set.
    pub(super) fn on_opened(&mut self, now: ClientTime, socket: SocketId) {
        let State::Connecting {
            socket: expected_socket,
            deadline,
        } = self.state
        else {
            return;
        };
        if socket != expected_socket {
            return;
        }
        let awaits_acceptance = self.session.is_none() || self.settings.confirm_resume;
        self.state = State::Open(OpenSocket {
            socket,
            opened_at: now,
            last_received_at: now,
            has_received: false,
            ping_at: self.settings.ping_interval_ms.map(|ms| now.plus_ms(ms)),
            accept_deadline: awaits_acceptance.then_some(deadline),
            watchdog: Watchdog::new(now),
        });
        if let Some(session) = self.session.as_mut() {
            if self.settings.restart_ack_timer_on_resume {
                session
                    .sequence
                    .restart_ack_timer(now, self.settings.sequence_ack_ms);
            }
            if !awaits_acceptance {
                self.on_resumed(now);
            }
        } else if self.can_send() {
            self.send_unsent_requests(now);
        }
    }

    /// Handles a `renewed` message, which shows that the session goes on.
    fn on_renewed(&mut self, now: ClientTime) {
        self.ending = Ending::default();
        if self.session.is_some()
            && let State::Open(open) = &mut self.state
            && open.accept_deadline.take().is_some()
        {
            self.on_resumed(now);
        }
    }

    fn on_resumed(&mut self, now: ClientTime) {
        self.outputs.push_back(Output::Recovered);
        self.resend_requests(now);
    }

    pub(super) fn on_closed(&mut self, now: ClientTime, socket: SocketId, code: Option<u16>) {
        if self.current_socket() == Some(socket) {
            let is_session_over = code.is_some_and(|code| self.note_close_code(code));
            self.on_socket_lost(now, is_session_over);
        }
    }

    pub(super) fn on_frame(&mut self, now: ClientTime, socket: SocketId, frame: &Frame) {
        if self.open_socket() != Some(socket) {
            return;
        }
        match decode_downstream(self.encoding(), frame.kind, &frame.data) {
            Ok(received) => self.on_received(now, socket, received),
            Err(error) => {
                self.on_received(now, socket, ServerMessage::Unknown);
                self.outputs.push_back(Output::Undecodable(error));
            }
        }
    }

    pub(super) fn on_received(
        &mut self,
        now: ClientTime,
        socket: SocketId,
        received: ServerMessage,
    ) {
        match &mut self.state {
            State::Open(open) if open.socket == socket => {
                open.last_received_at = now;
                open.has_received = true;
                match &received {
                    ServerMessage::Control(Downstream::Ack { .. }) => {
                        open.watchdog.on_progress(now);
                        self.ack_timeout_doublings = 0;
                    }
                    ServerMessage::Message { .. } => open.watchdog.on_message(now),
                    ServerMessage::Control(_) | ServerMessage::Unknown => {}
                }
            }
            _ => return,
        }
        self.recovery_deadline = None;
        match received {
            ServerMessage::Message {
                message,
                sequence_id,
            } => {
                let arrival = sequence_id.and_then(|id| self.record_sequence_id(now, id));
                if arrival.is_none_or(|arrival| arrival.is_new) {
                    self.outputs.push_back(Output::Deliver {
                        message,
                        sequence_id,
                    });
                }
                let is_quick = self.settings.quick_ack && self.settings.acknowledge_on_receipt;
                if is_quick && arrival.is_some_and(|arrival| arrival.is_jump) {
                    self.send_sequence_ack();
                }
            }
            ServerMessage::Control(Downstream::Connected {
                connection_id,
                user_id,
                reconnection_token,
                message_bytes_max,
                ..
            }) => {
                let terms = SessionTerms {
                    user_id,
                    message_bytes_max,
                };
                self.on_connected(now, connection_id, terms, reconnection_token);
            }
            ServerMessage::Control(Downstream::Ended(tombstone)) => self.on_tombstone(tombstone),
            ServerMessage::Control(Downstream::Ack { ack_id, error, .. }) => {
                self.on_ack(now, ack_id, error)
            }
            ServerMessage::Control(Downstream::Disconnected { message }) => {
                self.outputs.push_back(Output::Disconnected { message });
            }
            ServerMessage::Control(Downstream::Renewed { .. }) => self.on_renewed(now),
            ServerMessage::Control(
                response @ (Downstream::InvokeResponse(_)
                | Downstream::InvokeFailed { .. }
                | Downstream::StreamAck { .. }
                | Downstream::StreamNack { .. }
                | Downstream::StreamClosed { .. }
                | Downstream::Unsubscribed { .. }
                | Downstream::Removed { .. }
                | Downstream::Added { .. }),
            ) => self.outputs.push_back(Output::Response(response)),
            ServerMessage::Control(Downstream::Pong) | ServerMessage::Unknown => {}
        }
        self.on_traffic(now, socket);
    }

    /// Handles the loss of a socket or a failed attempt: reconnects, pauses, or abandons the session.
    /// `is_session_over` is true if the gateway's close code shows that a resume is of no use.
    fn on_socket_lost(&mut self, now: ClientTime, is_session_over: bool) {
        let retry_ms = self.settings.connect_retry_ms;
        let was_useful = match &self.state {
            State::Open(open) => open.has_received || now >= open.opened_at.plus_ms(retry_ms),
            State::Idle | State::Waiting { .. } | State::Connecting { .. } => false,
        };
        self.requests.stop_timers();
        if self.recovery().is_none() || is_session_over || self.ending.has_tombstone() {
            self.abandon_session(now);
            return;
        }
        let deadline = match self.recovery_deadline {
            Some(deadline) if !was_useful => deadline,
            _ => now.plus_ms(self.settings.recovery_window_ms),
        };
        self.recovery_deadline = Some(deadline);
        if was_useful {
            self.connect(now);
        } else if self.check_recovery_deadline(now) {
            self.abandon_session(now);
        } else {
            self.state = State::Waiting {
                deadline: now.plus_ms(retry_ms),
            };
        }
    }

    /// Returns true if it is time to give up resuming. The deadline is lifted if that would leave the outcome of a
    /// publish unknown, because a gateway that can't be reached has not said so.
    fn check_recovery_deadline(&mut self, now: ClientTime) -> bool {
        if self.recovery_deadline.is_none_or(|deadline| now < deadline) {
            return false;
        }
        if !self.needs_tombstone() {
            return true;
        }
        self.recovery_deadline = Some(ClientTime(u64::MAX));
        self.outputs.push_back(Output::RecoveryOverdue);
        false
    }

    /// Abandons the session and opens a new one. Pauses first unless the session lasted at least
    /// `connect_retry_ms`, to avoid a tight reconnect loop.
    fn abandon_session(&mut self, now: ClientTime) {
        let retry_ms = self.settings.connect_retry_ms;
        self.recovery_deadline = None;
        self.requeue_after_session_loss();
        let mut was_useful = false;
        if let Some(session) = self.session.take() {
            was_useful = now >= session.started_at.plus_ms(retry_ms);
            self.outputs.push_back(Output::SessionLost {
                connection_id: session.connection_id,
            });
        }
        if was_useful {
            self.connect(now);
        } else {
            self.state = State::Waiting {
                deadline: now.plus_ms(retry_ms),
            };
        }
    }

    fn connect(&mut self, now: ClientTime) {
        self.last_socket_id += 1;
        let socket = SocketId(self.last_socket_id);
        let recovery = self.recovery();
        self.state = State::Connecting {
            socket,
            deadline: now.plus_ms(self.settings.connect_timeout_ms),
        };
        self.outputs.push_back(Output::Connect { socket, recovery });
    }

    /// Handles a `connected` message. If it names the current session, only the reconnection token is
    /// updated. Otherwise the client starts a new session in place of any current one, rejoins its groups and
    /// sends the queued requests.
    fn on_connected(
        &mut self,
        now: ClientTime,
        connection_id: ConnectionId,
        terms: SessionTerms,
        reconnection_token: Option<ReconnectionToken>,
    ) {
        match &mut self.session {
            // A gateway may send `connected` again, with a token that replaces the old one.
            Some(session) if session.connection_id == connection_id => {
                if reconnection_token.is_some() {
                    session.reconnection_token = reconnection_token;
                }
                return;
            }
            Some(session) => {
                let lost_id = std::mem::replace(&mut session.connection_id, connection_id.clone());
                self.requeue_after_session_loss();
                self.outputs.push_back(Output::SessionLost {
                    connection_id: lost_id,
                });
            }
            None => {}
        }
        let is_reliable = self.settings.subprotocol.is_reliable();
        self.session = Some(Session {
            connection_id: connection_id.clone(),
            reconnection_token: if is_reliable {
                reconnection_token
            } else {
                None
            },
            started_at: now,
            sequence: SequenceTracker::default(),
        });
        if let State::Open(open) = &mut self.state {
            open.accept_deadline = None;
        }
        let user_id = terms.user_id.clone();
        self.accept_terms(terms);
        self.outputs.push_back(Output::Connected {
            connection_id,
            user_id,
        });
        self.rejoin(now);
    }

    /// Records a message's sequence id, and schedules a sequence ack if the message is to be acknowledged on
    /// arrival. Returns whether the id is new and whether it is a jump, or `None` if there is no session.
    fn record_sequence_id(&mut self, now: ClientTime, id: SequenceId) -> Option<SequenceCheck> {
        let sequence = &mut self.session.as_mut()?.sequence;
        let arrival = sequence.record(id);
        // A duplicate of an acknowledged message is acknowledged again, because the earlier sequence ack may
        // not have arrived.
        if self.settings.acknowledge_on_receipt || sequence.is_acknowledged(id) {
            sequence.acknowledge(now, id, self.settings.sequence_ack_ms);
        }
        Some(arrival)
    }

    fn send_sequence_ack(&mut self) {
        if let Some(session) = &mut self.session {
            let sequence_id = session.sequence.take_ack();
            self.send_message(&Upstream::SequenceAck { sequence_id });
        }
    }

    pub(super) fn next_connection_deadline(&self) -> Option<ClientTime> {
        match &self.state {
            State::Idle => None,
            State::Waiting { deadline } | State::Connecting { deadline, .. } => Some(*deadline),
            State::Open(open) => {
                let watchdog = self.next_watchdog_action(open).map(|(time, _)| time);
                [
                    open.ping_at,
                    self.idle_deadline(open),
                    open.accept_deadline,
                    self.sequence_ack_deadline(),
                    watchdog,
                ]
                .into_iter()
                .flatten()
                .min()
            }
        }
    }

    pub(super) fn fire_connection_timers(&mut self, now: ClientTime) {
        match &self.state {
            State::Idle => {}
            State::Waiting { deadline } if now < *deadline => {}
            State::Waiting { .. } => {
                if self.check_recovery_deadline(now) {
                    self.abandon_session(now);
                } else {
                    self.connect(now);
                }
            }
            State::Connecting { deadline, .. } if now < *deadline => {}
            State::Connecting { .. } => self.abandon_socket(now),
            State::Open(open) => {
                let has_expired =
                    |deadline: Option<ClientTime>| deadline.is_some_and(|deadline| now >= deadline);
                let watchdog = self
                    .next_watchdog_action(open)
                    .filter(|(time, _)| now >= *time)
                    .map(|(_, action)| action);
                // The ack may be behind the messages. A resume repeats those that are not processed, so with the
                // same timeout it might never arrive.
                if watchdog == Some(WatchdogAction::Reconnect)
                    && let Some(settings) = self.settings.watchdog
                    && open.watchdog.is_receiving(settings, now)
                    && self.ack_timeout_doublings < ACK_TIMEOUT_DOUBLINGS_MAX
                {
                    self.ack_timeout_doublings += 1;
                }
                if has_expired(self.idle_deadline(open))
                    || has_expired(open.accept_deadline)
                    || watchdog == Some(WatchdogAction::Reconnect)
                {
                    self.abandon_socket(now);
                    return;
                }
                if has_expired(open.ping_at) || watchdog == Some(WatchdogAction::Ping) {
                    self.send_ping(now);
                }
                if has_expired(self.sequence_ack_deadline()) {
                    self.send_sequence_ack();
                }
            }
        }
    }

    fn send_ping(&mut self, now: ClientTime) {
        if let State::Open(open) = &mut self.state {
            open.ping_at = self.settings.ping_interval_ms.map(|ms| now.plus_ms(ms));
            open.watchdog.on_ping(now);
        }
        self.send_message(&Upstream::Ping);
    }

    /// Closes an unresponsive socket, or cancels an attempt that has timed out, and then handles it as a lost
    /// socket.
    fn abandon_socket(&mut self, now: ClientTime) {
        if let Some(socket) = self.current_socket() {
            self.outputs
                .push_back(Output::CloseSocket { socket, code: None });
            self.on_socket_lost(now, false);
        }
    }

    /// Returns the watchdog's next action and the time at which it is due, or `None` if it is disabled.
    fn next_watchdog_action(&self, open: &OpenSocket) -> Option<(ClientTime, WatchdogAction)> {
        let mut settings = self.settings.watchdog?;
        let factor = 1 << self.ack_timeout_doublings;
        settings.ack_timeout_ms = settings.ack_timeout_ms.saturating_mul(factor);
        let awaits_ack_since = if self.can_send() {
            self.requests.awaits_gateway_since()
        } else {
            None
        };
        Some(open.watchdog.next_action(settings, awaits_ack_since))
    }

    fn idle_deadline(&self, open: &OpenSocket) -> Option<ClientTime> {
        self.settings
            .idle_timeout_ms
            .map(|ms| open.last_received_at.plus_ms(ms))
    }

    fn sequence_ack_deadline(&self) -> Option<ClientTime> {
        self.session.as_ref()?.sequence.ack_deadline()
    }

    /// Returns the socket that is open or still connecting, if any.
    fn current_socket(&self) -> Option<SocketId> {
        match &self.state {
            State::Connecting { socket, .. } => Some(*socket),
            State::Open(open) => Some(open.socket),
            State::Idle | State::Waiting { .. } => None,
        }
    }
}
