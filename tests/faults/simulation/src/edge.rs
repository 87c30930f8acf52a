//! The gateway's end of a socket: upgrading and closing.

use std::task::Waker;

use bytes::BytesMut;
use oncewire_core::driver::socket::frames;
use oncewire_core::hub::{
    Attachment, Input, NewSession, OpenError, OpenId, OpenRequest, ResumeOptions, ResumeRequest,
    SocketEnd, TombstoneLookup,
};
use oncewire_core::log::{ClientKey, SessionIdentity};
use oncewire_core::session::CloseRequest;
use oncewire_protocol::wire::{
    Close, ConnectionId, Downstream, ReconnectionToken, Subprotocol, Tombstone, encode_downstream,
};

use crate::coverage::Path;
use crate::network::{Upgrade, UpgradeResponse};
use crate::node::HubLocation;
use crate::socket::AttachedSocket;
use crate::world::{Event, World};

/// The state of the gateway's end of a socket.
pub enum GatewayEnd {
    /// The upgrade request has not arrived.
    AwaitingUpgrade,
    /// The upgrade waits for a hub to open or resume the session.
    Attaching,
    /// The socket is attached, or was.
    Serving(Box<AttachedSocket>),
    /// The gateway has closed the socket.
    Closed,
}

impl GatewayEnd {
    /// Returns true if the upgrade is finished and there is nothing to write.
    pub fn is_idle(&self) -> bool {
        match self {
            Self::AwaitingUpgrade | Self::Attaching => false,
            Self::Serving(serving) => serving.is_idle(),
            Self::Closed => true,
        }
    }
}

/// Creates a reconnection token from a session and its log's epoch. Unlike a real token, it is not signed.
pub fn token(connection_id: &str, epoch: u64) -> ReconnectionToken {
    ReconnectionToken(format!("{connection_id}|{epoch}"))
}

impl World {
    pub(crate) fn upgrade(&mut self, conn: u64) {
        let Some(state) = self
            .conns
            .get_mut(&conn)
            .filter(|state| matches!(state.gateway, GatewayEnd::AwaitingUpgrade))
        else {
            return;
        };
        if !self.nodes[state.at.node].is_accepting {
            state.gateway = GatewayEnd::Closed;
            self.reply(conn, UpgradeResponse::Failed);
            return self.reap(conn);
        }
        state.gateway = GatewayEnd::Attaching;
        let at = state.at;
        let open = OpenId(conn);
        let upgrade = state.upgrade.clone();
        let epoch = self.hubs[at.hub].log.epoch;
        match upgrade {
            Upgrade::Open {
                subprotocol,
                user_id,
                roles,
                groups,
                publishes_to: _,
                producer,
                rewind,
                access_token,
                parameters,
            } => {
                let connection_id = ConnectionId::new(&session_name(self.hubs[at.hub].name, conn));
                self.hubs[at.hub]
                    .opened_sessions
                    .push(connection_id.clone());
                let reconnection_token = subprotocol
                    .is_reliable()
                    .then(|| token(connection_id.as_str(), epoch));
                if parameters.is_extended {
                    self.expect_tombstone(at.hub, &connection_id, subprotocol);
                }
                // Each session has an id of its own, because the oracle's rewinds leave nothing out.
                let client = parameters
                    .is_extended
                    .then(|| ClientKey::of(user_id.as_ref(), connection_id.as_str()));
                let state = self.accept(at.hub, &connection_id, &access_token);
                let session = NewSession {
                    identity: SessionIdentity {
                        connection_id,
                        user_id,
                        subprotocol,
                        custom_subprotocol: None,
                        address: None,
                        is_hidden: false,
                    },
                    roles,
                    groups,
                    reconnection_token,
                    state,
                    producer,
                    token: access_token,
                    client,
                };
                self.send(
                    at,
                    OpenRequest {
                        open_id: open,
                        session,
                        rewind,
                        has_waited: false,
                    }
                    .into(),
                    None,
                );
            }
            Upgrade::Resume {
                connection_id,
                token: proof,
                subprotocol,
                mut access_token,
                parameters,
            } => {
                let is_old = proof != token(&connection_id, epoch);
                let is_bad = !proof.0.starts_with(&format!("{connection_id}|"));
                if is_bad {
                    self.cover(Path::ResumeBadProof);
                    return self.refuse(conn, &Close::RECOVERY_REFUSED);
                }
                if is_old {
                    self.cover(Path::ResumeOldEpoch);
                    return self.refuse(conn, &Close::RECOVERY_REFUSED);
                }
                let connection_id = ConnectionId::new(&connection_id);
                if let Some(new) = &mut access_token {
                    self.accept_renewal(at, &connection_id, new);
                }
                // Faults make honest clients look like they are in a reconnect loop, so skip the delay for
                // that.
                let resuming = ResumeRequest {
                    open_id: open,
                    connection_id,
                    subprotocol,
                    token: proof,
                    has_waited: true,
                    options: ResumeOptions {
                        token_id: access_token.as_ref().map(|named| named.token.id),
                        ..parameters.resume
                    },
                    new_token: access_token,
                };
                self.send(at, Input::Resume(resuming), None);
            }
        }
    }

    /// Refuses a resume: responds with 101, then closes the socket.
    fn refuse(&mut self, conn: u64, close: &Close) {
        self.reply(conn, UpgradeResponse::Switched);
        self.gateway_write(conn, &frames::close(close));
        self.close_gateway_end(conn);
    }

    /// Responds with a status other than 101.
    fn fail_upgrade(&mut self, conn: u64) {
        self.reply(conn, UpgradeResponse::Failed);
        self.close_gateway_end(conn);
    }

    /// Answers an upgrade that the hub has refused, with the session's tombstone if there is one.
    fn on_refused(&mut self, at: HubLocation, conn: u64) {
        let Some(Upgrade::Resume {
            connection_id,
            subprotocol,
            parameters,
            ..
        }) = self.conns.get(&conn).map(|state| state.upgrade.clone())
        else {
            return self.refuse(conn, &Close::RECOVERY_REFUSED);
        };
        let id = ConnectionId::new(&connection_id);
        let last_seen = parameters.resume.last_seen();
        let hub = self.nodes[at].task().hub();
        let lookup = hub.tombstone(&id, subprotocol, last_seen, self.hub_time(at));
        self.check_answer(at, &id, &lookup);
        match lookup {
            TombstoneLookup::Found(tombstone) => self.send_tombstone(conn, subprotocol, tombstone),
            TombstoneLookup::Pending => self.fail_upgrade(conn),
            TombstoneLookup::Absent => self.refuse(conn, &Close::RECOVERY_REFUSED),
        }
    }

    /// Like `refuse`, with `ended` before the close.
    fn send_tombstone(&mut self, conn: u64, subprotocol: Subprotocol, tombstone: Tombstone) {
        let mut bytes = BytesMut::new();
        encode_downstream(
            subprotocol.encoding(),
            &Downstream::Ended(tombstone),
            &mut bytes,
        );
        bytes.extend_from_slice(&frames::close(&Close::RECOVERY_REFUSED));
        if let Some(state) = self.conns.get_mut(&conn) {
            state.down.reserve(bytes.len());
        }
        self.reply(conn, UpgradeResponse::Switched);
        self.gateway_write(conn, &bytes);
        self.close_gateway_end(conn);
    }

    pub(crate) fn on_attached(
        &mut self,
        at: HubLocation,
        conn: u64,
        outcome: Result<Attachment, OpenError>,
    ) {
        let is_waiting = self
            .conns
            .get(&conn)
            .is_some_and(|state| matches!(state.gateway, GatewayEnd::Attaching));
        let is_resume = self
            .conns
            .get(&conn)
            .is_some_and(|state| matches!(state.upgrade, Upgrade::Resume { .. }));
        match outcome {
            Ok(attachment) if is_waiting => {
                let bound = self.profile.settings[at.hub].outbox.messages_max;
                if attachment.outbox.lock().message_count() > bound {
                    self.cover(Path::RestoredOverLimit);
                }
                let applied = self.nodes[at].task().hub().applied_offset();
                if let Some(state) = self.conns.get_mut(&conn) {
                    state.served_from = applied;
                }
                self.start_serving(conn, attachment);
            }
            Ok(Attachment { session, outbox }) => {
                // The socket went away while its session was being opened.
                self.send(
                    at,
                    Input::SocketClosed {
                        session,
                        end: SocketEnd::Lost,
                    },
                    Some(outbox),
                );
            }
            Err(_) if !is_waiting => {}
            Err(OpenError::Refused) => self.on_refused(at, conn),
            Err(OpenError::Token(refusal)) if is_resume => self.refuse(conn, &refusal.to_close()),
            Err(
                OpenError::Unavailable
                | OpenError::AtCapacity
                | OpenError::UserAtCapacity
                | OpenError::TooEarly { .. }
                | OpenError::Delayed { .. }
                | OpenError::Rewind(_)
                | OpenError::Token(_)
                | OpenError::NoPresenceRule
                | OpenError::TooManyGroups,
            ) => self.fail_upgrade(conn),
        }
    }

    fn start_serving(&mut self, conn: u64, attachment: Attachment) {
        let Some(state) = self.conns.get(&conn) else {
            return;
        };
        let hub = &self.hubs[state.at.hub];
        let name = match &state.upgrade {
            Upgrade::Open {
                subprotocol,
                publishes_to,
                ..
            } => {
                let connection_id = ConnectionId::new(&session_name(hub.name, conn));
                (connection_id, *subprotocol, publishes_to.clone())
            }
            Upgrade::Resume {
                connection_id,
                subprotocol,
                ..
            } => (ConnectionId::new(connection_id), *subprotocol, None),
        };
        self.serve(conn, attachment, name);
        self.reply(conn, UpgradeResponse::Switched);
    }

    /// Returns true if a session is attached to a socket at this gateway.
    pub(crate) fn is_attached(&self, at: HubLocation, connection_id: &ConnectionId) -> bool {
        self.conns.values().any(|state| {
            let GatewayEnd::Serving(serving) = &state.gateway else {
                return false;
            };
            let Attachment { session, outbox } = &serving.attachment;
            state.at == at
                && serving.connection_id == *connection_id
                && outbox.lock().is_current(session.attach_id)
        })
    }

    /// Handles the gateway detecting that a socket is dead.
    pub(crate) fn gateway_detects_loss(&mut self, conn: u64) {
        match self.conns.get(&conn).map(|state| &state.gateway) {
            Some(GatewayEnd::Serving(_)) => self.break_socket(conn),
            Some(_) => self.close_gateway_end(conn),
            None => {}
        }
    }

    /// Closes the gateway's end. Bytes that it has written may still arrive.
    pub(crate) fn close_gateway_end(&mut self, conn: u64) {
        let Some(state) = self.conns.get_mut(&conn) else {
            return;
        };
        if matches!(state.gateway, GatewayEnd::Closed) {
            return;
        }
        state.gateway = GatewayEnd::Closed;
        state.up.cut(0);
        state.down.finish();
        self.pump(conn, false);
        self.reap(conn);
    }

    /// Starts a shutdown: stops accepting sockets, and flushes and closes the open ones.
    pub(crate) fn close_all_sockets(&mut self, node: usize) {
        self.nodes[node].is_accepting = false;
        for state in self.conns.values().filter(|state| state.at.node == node) {
            if let GatewayEnd::Serving(serving) = &state.gateway {
                let writer = serving
                    .attachment
                    .outbox
                    .lock()
                    .close(CloseRequest::AfterFlush(Close::GOING_AWAY));
                writer.into_iter().for_each(Waker::wake);
            }
        }
    }

    /// Drops the sockets of a process that died. Clients notice quickly, unless the whole machine failed.
    pub(crate) fn drop_all_sockets(&mut self, node: usize) {
        let all: Vec<u64> = self.conns.keys().copied().collect();
        // In a fast world, a client that noticed late could not keep up.
        let is_machine = self.random.permille(200) && !self.profile.is_fast;
        for conn in all {
            let Some(state) = self.conns.get_mut(&conn) else {
                continue;
            };
            if state.at.node != node
                || matches!(
                    state.gateway,
                    GatewayEnd::AwaitingUpgrade | GatewayEnd::Closed
                )
            {
                continue;
            }
            state.gateway = GatewayEnd::Closed;
            let down = self.random.below(200) as usize;
            self.sever(conn, 0, down);
            let noticed_ms = if is_machine { (500, 9_000) } else { (1, 50) };
            self.schedule_in(noticed_ms, Event::ClientDetectsLoss { conn });
            self.reap(conn);
        }
    }
}

/// Returns the connection id of the session that a socket opens.
pub fn session_name(hub: &str, conn: u64) -> String {
    format!("{hub}-{conn}")
}
