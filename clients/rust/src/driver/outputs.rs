//! Passes socket events to the protocol's state machine, and the state machine's outputs to the driver's
//! other modules.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use oncewire_protocol::client::{Frame, Input, Outcome, Output, SocketId};
use oncewire_protocol::wire::{
    AckId, CloseCode, ConnectionId, Downstream, ErrorName, Message, Sender, SequenceId,
    ServerMessage, Tombstone, Upstream, decode_downstream,
};

use super::Driver;
use super::connection::Connection;
use super::session::{Effect, Origin, Outstanding};
use crate::command::{Ack, Received};
use crate::error::{ConnectError, Error};
use crate::event::{Event, GapReason};
use crate::settings::Acknowledge;
use crate::socket::{Resume, SocketEvent};
use crate::terms::OTHER_USER;
use crate::watermark::Watermark;

/// The default time for which a client tries to open its first session.
const FIRST_SESSION_TIMEOUT: Duration = Duration::from_secs(60);

impl Driver {
    pub(super) fn on_socket_event(&mut self, socket: SocketId, event: SocketEvent) {
        match event {
            SocketEvent::Frame(frame) => return self.on_frame(socket, frame),
            SocketEvent::Opened => self.session.handle(Input::Opened { socket }),
            SocketEvent::Failed(error) => {
                self.on_connect_failed(error);
                self.session.handle(Input::ConnectFailed { socket });
            }
            SocketEvent::Closed(frame) => {
                let was_established = self.connection.is_established();
                let code = frame.as_ref().map(|frame| frame.code.into());
                // Before this close, the gateway sends the remaining acks, but not the messages between them.
                if code == Some(CloseCode::TokenRefused as u16) {
                    self.groups.on_messages_overtaken(&mut self.session);
                }
                self.lose_socket(|connection| connection.on_closed(frame.as_ref()));
                if !was_established && self.session.protocol.connection_id().is_none() {
                    self.on_connect_failed(ConnectError::Closed(self.connection.reason.clone()));
                }
                self.session.handle(Input::Closed { socket, code });
            }
        }
        self.process_outputs(None);
    }

    fn on_frame(&mut self, socket: SocketId, Frame { kind, data }: Frame) {
        let mut received =
            match decode_downstream(self.settings.protocol.subprotocol().encoding(), kind, &data) {
                Ok(received) => received,
                Err(error) => return self.request_stop(Error::Protocol(error)),
            };
        if self.resumes_predecessor(&received) {
            return self.leave_predecessor(socket);
        }
        let mut token = None;
        let is_connected = matches!(
            received,
            ServerMessage::Control(Downstream::Connected { .. })
        );
        match &received {
            ServerMessage::Message { .. } if self.is_ignoring_messages || self.inbox.is_full() => {
                // There is no room for this message. Ignore it, but keep reading from the socket, because the
                // application may be waiting for an ack that comes after it. The state machine sees only an
                // unknown frame, so the message is not acknowledged, and a later resume delivers it again.
                self.is_ignoring_messages = true;
                received = ServerMessage::Unknown;
            }
            // This must stay behind the ignored messages, and comes again with them.
            ServerMessage::Control(Downstream::Removed { .. } | Downstream::Added { .. })
                if self.is_ignoring_messages =>
            {
                received = ServerMessage::Unknown;
            }
            ServerMessage::Control(Downstream::Pong) if !self.is_ignoring_messages => {
                self.groups.on_quiet(&mut self.session);
            }
            ServerMessage::Control(Downstream::Ended(_)) => self.has_tombstone = true,
            ServerMessage::Control(Downstream::Renewed { groups, .. }) => {
                self.groups.on_renewed(&mut self.session, groups);
            }
            ServerMessage::Control(Downstream::Connected {
                connection_id,
                reconnection_token,
                position,
                groups,
                ..
            }) => {
                if self.session.protocol.connection_id() != Some(connection_id) {
                    let named = groups.as_deref().unwrap_or_default();
                    self.groups.on_connected(position.as_deref(), named);
                }
                token = reconnection_token.clone();
                self.session.is_dirty = true;
            }
            ServerMessage::Control(Downstream::Ack {
                ack_id, position, ..
            }) => {
                if let Some(outstanding) = self.session.outstanding.get_mut(ack_id) {
                    outstanding.position.clone_from(position);
                }
            }
            _ => {}
        }
        self.connection.report_frame(&data, token.as_ref());
        let refusal = match &received {
            ServerMessage::Control(Downstream::Ack {
                ack_id,
                error: Some(error),
                ..
            }) => Some((*ack_id, error.clone())),
            _ => None,
        };
        self.session.handle(Input::Received { socket, received });
        // The outputs may free capacity, and the calls that wait for it must see the new session's terms.
        if is_connected {
            self.terms.set(self.session.protocol.terms());
        }
        self.process_outputs(Some(&data));
        if let Some((ack_id, error)) = refusal
            && self.session.outstanding.contains_key(&ack_id)
        {
            self.session.emit(Event::Retrying(error));
        }
    }

    /// Returns true if `received` shows that a session which an earlier process has given up still exists.
    fn resumes_predecessor(&self, received: &ServerMessage) -> bool {
        let is_renewed = matches!(received, ServerMessage::Control(Downstream::Renewed { .. }));
        let id = self.session.protocol.connection_id();
        is_renewed && id.is_some_and(|id| self.predecessors.contains(id))
    }

    /// Gives a resumed predecessor up again, because the store no longer says which of its messages are processed. No
    /// session has executed the stored requests, which an empty tombstone tells the state machine.
    fn leave_predecessor(&mut self, socket: SocketId) {
        let received = ServerMessage::Control(Downstream::Ended(Tombstone {
            known_from: 1,
            executed: Vec::new(),
        }));
        self.session.handle(Input::Received { socket, received });
        self.reconnect("an earlier process has given the session up");
        self.process_outputs(None);
    }

    /// Handles all queued outputs of the protocol's state machine. `frame` is the received frame that has
    /// caused them, if any. Returns false if there were no outputs.
    pub(super) fn process_outputs(&mut self, frame: Option<&Bytes>) -> bool {
        let mut has_output = false;
        while let Some(output) = self.session.protocol.poll_output() {
            has_output = true;
            match output {
                Output::Connect { socket, recovery } => {
                    // A resume acknowledges the messages up to `processed`, which is safe only if they are
                    // saved as processed. While there are unsaved changes, acknowledge none.
                    let processed = if self.is_saved() {
                        self.inbox.processed
                    } else {
                        0
                    };
                    let received = self.session.protocol.largest_sequence_id();
                    let resume = recovery.map(|recovery| Resume {
                        recovery,
                        processed,
                        received,
                    });
                    self.connection.dial(socket, resume);
                }
                // Pings don't wait for the store, or a slow write would make the socket look dead.
                Output::Send { socket, frame } if frame.data == self.ping_frame => {
                    self.connection.send(socket, frame)
                }
                Output::Send { socket, frame } => {
                    self.session.effects.push(Effect::Send(socket, frame))
                }
                Output::CloseSocket { .. } if self.connection.is_established() => {
                    self.lose_socket(|connection| {
                        connection.drop_socket(&ConnectError::Timeout.to_string())
                    });
                }
                Output::CloseSocket { .. } if self.connection.is_upgrading() => {
                    self.on_connect_failed(ConnectError::UpgradeTimeout)
                }
                Output::CloseSocket { .. } => self.on_connect_failed(ConnectError::Timeout),
                Output::Connected {
                    connection_id,
                    user_id,
                } => {
                    self.session.emit(Event::Connected {
                        connection_id,
                        user_id,
                    });
                    // An application needs the new session's id to have its server add the session again.
                    self.groups.report_lost_groups(&mut self.session);
                    self.on_established(false);
                }
                Output::Recovered => {
                    self.session.emit(Event::Resumed);
                    self.on_established(true);
                }
                Output::SessionLost { connection_id } => self.on_session_lost(connection_id),
                Output::RecoveryOverdue => self.on_recovery_overdue(),
                Output::Renumbered { ack_id, new_ack_id } => {
                    self.session.renumber(ack_id, new_ack_id)
                }
                Output::UserChanged => self.on_user_changed(),
                Output::Deliver {
                    message,
                    sequence_id,
                } => {
                    self.on_message(
                        message,
                        sequence_id.unwrap_or_default(),
                        frame.cloned().unwrap_or_default(),
                    );
                    self.inbox.pass_unread(&mut self.session);
                }
                Output::Outcome { ack_id, outcome } => self.on_outcome(ack_id, outcome),
                Output::Disconnected { message } => {
                    self.connection.disconnect_message = Some(message)
                }
                Output::Response(response) => self.on_response(response),
                // These never occur, because the driver rejoins groups and decodes frames itself.
                Output::RejoinFailed { .. } | Output::Undecodable(_) => {}
            }
        }
        has_output
    }

    /// Handles the loss of the current socket, and reports it if the socket was established. The callback
    /// `drop_socket` must remove the socket from the connection.
    pub(super) fn lose_socket(&mut self, drop_socket: impl FnOnce(&mut Connection)) {
        let was_established = self.connection.is_established();
        drop_socket(&mut self.connection);
        if self.is_ignoring_messages {
            self.groups.on_messages_overtaken(&mut self.session);
        }
        self.is_ignoring_messages = false;
        self.groups.on_socket_lost(&mut self.session);
        self.workers.on_disconnected();
        if was_established {
            self.session.emit(Event::Disconnected {
                reason: self.connection.reason.clone(),
            });
        }
    }

    /// Handles a failed attempt to connect. The client stops in these two cases:
    ///
    /// * It has no session, and the gateway has rejected its URL, or a token that the application can't replace.
    /// * It has no session, `Builder::connect` is still waiting, and either the failure is not that of a busy
    ///   gateway, or the time for opening the first session has run out.
    ///
    /// Otherwise the failure is only reported, as `Event::ConnectFailed`. In particular, a failed attempt
    /// does not show that an existing session has ended (R10).
    fn on_connect_failed(&mut self, error: ConnectError) {
        self.lose_socket(|connection| connection.drop_socket(&error.to_string()));
        let timeout = self
            .settings
            .reconnect_timeout
            .unwrap_or(FIRST_SESSION_TIMEOUT);
        let is_worth_waiting =
            error.is_busy() && Duration::from_millis(self.session.now().0) < timeout;
        let may_get_new_token = !self.settings.has_fixed_url
            && matches!(error, ConnectError::Refused { status: 401, .. });
        let is_hopeless =
            (error.is_final() && !may_get_new_token) || (self.ready.is_some() && !is_worth_waiting);
        if is_hopeless && self.session.protocol.connection_id().is_none() {
            self.request_stop(Error::Connect(Arc::new(error)));
        } else {
            self.session.emit(Event::ConnectFailed(Arc::new(error)));
        }
    }

    /// Handles the gateway's acceptance of a new or resumed session on the current socket. Sends the rejoins,
    /// `subscribe` requests, stream requests and invocations that need to be sent on a new socket.
    fn on_established(&mut self, is_resumed: bool) {
        self.connection.on_established();
        if self.store.is_some() {
            self.predecessors
                .set_current(self.session.protocol.recovery());
        }
        if !is_resumed && self.session.outstanding.is_empty() {
            self.predecessors.clear();
        }
        if let Some(ready) = self.ready.take() {
            self.session.reply(ready, Ok(is_resumed));
        }
        // Joins go first, so that a reader gets the replies to what is published next.
        self.groups.catch_up(&mut self.session);
        if !is_resumed {
            let now = self.session.now();
            self.session.protocol.send_queued(now);
        }
        self.workers.resubscribe(&mut self.session);
        self.streams.resend(&mut self.session);
        self.invocations.resend(&mut self.session);
    }

    fn on_session_lost(&mut self, connection_id: ConnectionId) {
        let reason = self.connection.reason.clone();
        let error = Error::SessionLost(reason.clone());
        let session = &mut self.session;
        let mut unknown = std::mem::take(&mut self.unknown);
        unknown.extend(self.invocations.on_session_lost(session, &error));
        self.streams.on_session_lost(session, &error);
        self.inbox.track_leftovers();
        self.inbox.on_session_lost(session, &error);
        self.last_repeat = 0;
        self.last_delivered = 0;
        self.groups.on_session_lost();
        // The gateway's storage may have been put back to an older copy, whose positions mean other messages.
        if !std::mem::take(&mut self.has_tombstone) {
            self.groups.note_gaps(GapReason::Doubt);
        }
        self.watchers.on_session_lost();
        self.workers.on_session_lost();
        session.is_dirty = true;
        // An earlier process has reported the loss of a predecessor, but not the outcomes that are unknown now.
        let was_reported = self.predecessors.contains(&connection_id);
        self.predecessors.on_session_lost();
        if was_reported && unknown.is_empty() {
            return;
        }
        session.emit(Event::SessionLost {
            connection_id,
            reason,
            unknown,
        });
        if self.settings.stop_on_session_loss || self.predecessors.is_full() {
            self.request_stop(error);
        }
    }

    /// Stops the client if the application would not go on with a new session, or still waits in
    /// `Builder::connect`. A store keeps the session, so that the next process can ask for its outcomes.
    fn on_recovery_overdue(&mut self) {
        if self.settings.stop_on_session_loss || self.ready.is_some() {
            self.request_stop(Error::SessionLost(self.connection.reason.clone()));
        }
    }

    /// Fails the invocations and streams that were waiting for a session. The outcomes of the requests follow.
    fn on_user_changed(&mut self) {
        self.connection.reason = OTHER_USER.to_owned();
        let error = Error::SessionLost(self.connection.reason.clone());
        self.invocations.fail_all(&mut self.session, &error);
        self.streams.on_session_lost(&mut self.session, &error);
    }

    /// Passes a received message to a worker, a roster or the application, or drops it if its group does not
    /// accept it. Unless it goes to the application as an ordinary message, it is marked as processed at
    /// once.
    fn on_message(&mut self, message: Message, sequence_id: SequenceId, frame: Bytes) {
        let Some(connection_id) = self.session.protocol.connection_id().cloned() else {
            return;
        };
        let watermark = Watermark {
            client_id: self.client_id,
            connection_id,
            sequence_id,
        };
        let delivery = if self.has_raw_subscription {
            None
        } else {
            message.delivery().cloned()
        };
        let mut is_for_application = true;
        let mut position = None;
        if let Sender::Group { group, .. } = &message.sender
            && message.delivery().is_none()
        {
            is_for_application = !self.watchers.on_message(group, &message.payload.bytes)
                && self
                    .groups
                    .accept(&mut self.session, group, sequence_id, &message);
            position = self.groups.position_of(&message);
        }
        if matches!(message.sender, Sender::Server) {
            self.groups.report_direct_gap(&mut self.session);
        }
        let received = Received {
            message,
            frame,
            watermark: watermark.clone(),
            position,
            is_possible_repeat: sequence_id <= self.last_repeat,
        };
        self.inbox.queue_gaps(&mut self.session);
        self.inbox.track(&mut self.session, &received);
        match delivery {
            // A job is acknowledged on receipt. That can't lose it, because the subscription delivers it
            // again if its lease runs out. If it stayed unacknowledged, a job that crashes this process would
            // be resent on every resume, and as those resends don't count as attempts, it might never become
            // a dead letter.
            Some(delivery) => self
                .workers
                .on_delivery(&mut self.session, received, delivery),
            None if is_for_application => {
                if self.settings.acknowledge == Acknowledge::Next {
                    self.last_delivered = sequence_id;
                    self.session.is_dirty = true;
                }
                return self.inbox.deliver(&mut self.session, received);
            }
            None => {}
        }
        self.inbox
            .mark_processed(&mut self.session, &watermark, None);
    }

    pub(super) fn on_outcome(&mut self, ack_id: AckId, outcome: Outcome) {
        let Some(outstanding) = self.session.outstanding.get_mut(&ack_id) else {
            return;
        };
        let fields = outstanding.position.take();
        let rewind = fields.as_ref().and_then(|fields| fields.rewind);
        let position = fields.map(|fields| fields.position);
        let has_input = matches!(
            outstanding.origin,
            Origin::Application { input: Some(_), .. }
        );
        let success = |is_duplicate| {
            Ok(Ack {
                is_duplicate,
                position: position.clone(),
                rewind,
            })
        };
        let session_lost = || Error::SessionLost(self.connection.reason.clone());
        let result = match outcome {
            Outcome::Done => success(false),
            Outcome::Duplicate => success(true),
            // These errors say that a request was executed with this ack id, which is derived from the transaction's
            // input. So a transaction for the same input has been committed, and this counts as a duplicate.
            Outcome::Refused { error, .. }
                if has_input
                    && matches!(
                        error.name,
                        ErrorName::PayloadMismatch | ErrorName::AlreadyUsed
                    ) =>
            {
                success(true)
            }
            // A refusal normally proves that no unanswered copy of the request was executed either, or the gateway
            // would have answered `Duplicate`. But `InternalServerError` says nothing about other copies, and with
            // `AlreadyUsed` the gateway can't tell.
            Outcome::Refused {
                error,
                may_have_happened,
            } => {
                let is_in_doubt = may_have_happened
                    && matches!(
                        error.name,
                        ErrorName::InternalServerError | ErrorName::AlreadyUsed
                    );
                Err(Error::Refused {
                    name: error.name,
                    message: error.message,
                    position,
                }
                .unknown_if(is_in_doubt))
            }
            Outcome::NotExecuted => Err(session_lost()),
            Outcome::TooLarge { bytes, limit } => Err(Error::TooLarge { bytes, limit }),
            Outcome::Unknown => {
                if matches!(outstanding.origin, Origin::Application { .. }) {
                    self.unknown.push(outstanding.request.clone());
                }
                Err(session_lost().unknown_if(true))
            }
        };
        self.finish_request(ack_id, result);
    }

    /// Removes an outstanding request, and passes its result to the part of the client that made it.
    pub(super) fn finish_request(&mut self, ack_id: AckId, result: Result<Ack, Error>) {
        let session = &mut self.session;
        let Some(Outstanding {
            request,
            origin,
            submitted_at,
            ..
        }) = session.outstanding.shift_remove(&ack_id)
        else {
            return;
        };
        session.is_dirty |= !matches!(origin, Origin::Subscribe | Origin::Renew);
        if let Upstream::LeaveGroup { group, .. } = &request {
            self.watchers.on_left(group);
            self.groups.on_left(session, group, &result);
        }
        if result.as_ref().is_ok_and(|ack| !ack.is_duplicate) {
            self.workers.on_executed(&request, submitted_at);
        }
        match origin {
            Origin::Rejoin => self.groups.on_rejoined(session, request, result),
            Origin::Subscribe => self.workers.on_subscribed(session, &request, result),
            Origin::Renew => self
                .workers
                .on_renewed(session, &request, submitted_at, result),
            Origin::Cleanup => {}
            Origin::Application { reply, input, .. } => {
                if let Upstream::JoinGroup {
                    group, metadata, ..
                } = &request
                {
                    let is_own = submitted_at.is_some();
                    self.groups
                        .on_joined(session, group, metadata, is_own, &result);
                }
                self.workers.on_outcome(session, &request, &result);
                if result.is_ok()
                    && let Some(input) = input
                {
                    self.inbox.mark_processed(session, &input, None);
                }
                if let Some(reply) = reply
                    && !reply.is_closed()
                {
                    session.reply(reply, result);
                } else if let Err(error) = result {
                    session.emit(Event::Failed {
                        request: Box::new(request),
                        error,
                    });
                }
            }
        }
        self.workers.update_credits(session);
    }

    /// Handles the gateway's response to an invocation or to a request of a stream, or one of its notices.
    fn on_response(&mut self, response: Downstream) {
        let session = &mut self.session;
        match response {
            Downstream::InvokeResponse(response) => {
                self.invocations
                    .finish(session, &response.invocation_id.clone(), Ok(*response));
            }
            Downstream::InvokeFailed {
                invocation_id,
                error,
            } => {
                self.invocations
                    .finish(session, &invocation_id, Err(Error::refused(error)));
            }
            Downstream::StreamAck {
                stream_id,
                next_number,
            } => self.streams.on_ack(session, &stream_id, next_number),
            Downstream::StreamNack {
                stream_id,
                next_number,
                ..
            } => {
                self.streams.on_nack(session, &stream_id, next_number);
            }
            Downstream::StreamClosed { stream_id, error } => {
                self.streams.on_closed(session, &stream_id, error)
            }
            Downstream::Removed { groups, revision } => {
                self.groups.on_removed(session, &groups, revision)
            }
            Downstream::Added { groups, revision } => {
                self.groups.on_added(session, &groups, revision)
            }
            Downstream::Unsubscribed {
                subscription,
                error,
            } => {
                self.workers
                    .on_unsubscribed(session, &subscription, Error::refused(error));
            }
            _ => {}
        }
    }
}
