//! A client that violates the protocol in many ways. Honest clients must not be affected.
//!
//! Its history is checked too, for the guarantees that still apply: no request is executed twice, and no
//! refused request is executed.

use bytes::Bytes;
use oncewire_checker::{ClosedBy, Event as Seen};
use oncewire_harness::recorder::{acked, closed, dropped, message, opened, resumed};
use oncewire_protocol::wire::{
    AckId, CloseCode, Downstream, Encoding, ErrorName, EventName, FrameKind, GroupName, Metadata,
    Opcode, ReconnectionToken, SequenceId, ServerMessage, Subprotocol, Upstream, decode_downstream,
    encode_upstream,
};

use crate::Failure;
use crate::application::as_published;
use crate::coverage::Path;
use crate::edge::session_name;
use crate::heal::Stage;
use crate::honest::{event, payload};
use crate::network::Upgrade;
use crate::pipe::{RawFrame, frame_bytes};
use crate::world::{Event, World};

/// The maximum number of requests that are kept for resending.
const SENT_REQUESTS_MAX: usize = 30;

/// A client that violates the protocol.
pub struct MaliciousClient {
    index: usize,
    hub: usize,
    /// The group of its access token.
    group: GroupName,
    /// The session that it holds.
    session: Option<String>,
    token: Option<ReconnectionToken>,
    /// Its newest socket.
    conn: Option<u64>,
    is_open: bool,
    /// True if the current attempt only tests that an ended session can't be resumed.
    is_probe: bool,
    /// The previous socket, from which the newest one took over the session.
    stale_conn: Option<u64>,
    /// True if the client has since abandoned the session of `stale_conn`.
    is_stale_abandoned: bool,
    largest_sequence_id: SequenceId,
    next_ack_id: AckId,
    sent_requests: Vec<Upstream>,
    /// Sessions that are over.
    ended_sessions: Vec<(String, ReconnectionToken)>,
}

impl MaliciousClient {
    /// A client that has not started.
    pub fn new(index: usize, hub: usize, group: GroupName) -> Self {
        Self {
            index,
            hub,
            group,
            session: None,
            token: None,
            conn: None,
            is_open: false,
            is_probe: false,
            stale_conn: None,
            is_stale_abandoned: false,
            largest_sequence_id: 0,
            next_ack_id: 0,
            sent_requests: Vec::new(),
            ended_sessions: Vec::new(),
        }
    }

    pub fn on_opened(&mut self, world: &mut World, conn: u64) {
        if self.conn != Some(conn) {
            return;
        }
        self.is_open = true;
        if self.is_probe {
            return;
        }
        let event = match &self.session {
            Some(session) => resumed(session),
            None => {
                let session = session_name(world.hubs[self.hub].name, conn);
                let event = opened(
                    &session,
                    world.hubs[self.hub].name,
                    true,
                    std::slice::from_ref(&self.group),
                    false,
                );
                self.session = Some(session);
                self.token = None;
                self.largest_sequence_id = 0;
                self.sent_requests.clear();
                event
            }
        };
        world.record(event);
        if world.random.permille(600) {
            self.write_to_stale(world);
        }
    }

    pub fn on_failed(&mut self, _world: &mut World, conn: u64) {
        if self.conn == Some(conn) {
            self.conn = None;
            self.is_probe = false;
        }
    }

    pub fn on_ended(&mut self, world: &mut World, conn: u64, code: Option<u16>) {
        if self.stale_conn == Some(conn) {
            self.stale_conn = None;
        }
        if self.conn != Some(conn) {
            return;
        }
        self.conn = None;
        self.is_open = false;
        if std::mem::take(&mut self.is_probe) {
            return;
        }
        let finals = [
            CloseCode::PolicyViolation,
            CloseCode::InvalidMessage,
            CloseCode::WrongFrameType,
        ];
        let is_final = finals.iter().any(|known| code == Some(*known as u16));
        if let Some(session) = &self.session {
            world.record(dropped(session));
        }
        if is_final || self.token.is_none() || world.random.permille(200) {
            self.abandon_session(
                world,
                code,
                if is_final {
                    ClosedBy::Server
                } else {
                    ClosedBy::Client
                },
            );
        }
    }

    fn abandon_session(&mut self, world: &mut World, code: Option<u16>, by: ClosedBy) {
        let Some(session) = self.session.take() else {
            return;
        };
        self.is_stale_abandoned = true;
        world.record(closed(&session, code, by));
        self.ended_sessions
            .extend(self.token.take().map(|token| (session, token)));
    }

    pub fn frame(&mut self, world: &mut World, conn: u64, frame: &RawFrame) {
        if self.conn != Some(conn) || self.is_probe {
            return;
        }
        let Some(session) = self.session.clone() else {
            return;
        };
        match decode_downstream(Encoding::Json, FrameKind::Text, &frame.payload) {
            Ok(ServerMessage::Message {
                message: body,
                sequence_id,
            }) => {
                let id = sequence_id.unwrap_or(0);
                if id > self.largest_sequence_id {
                    self.largest_sequence_id = id;
                    world.record(Seen::Delivered(message(
                        &session,
                        &as_published(body),
                        sequence_id,
                    )));
                }
            }
            Ok(ServerMessage::Control(Downstream::Connected {
                reconnection_token, ..
            })) => self.token = reconnection_token,
            Ok(ServerMessage::Control(Downstream::Ack { ack_id, error, .. })) => {
                match error.as_ref().map(|error| error.name) {
                    Some(ErrorName::Duplicate) => world.cover(Path::Duplicate),
                    Some(ErrorName::PayloadMismatch) => world.cover(Path::Mismatch),
                    Some(ErrorName::AlreadyUsed) => world.cover(Path::AlreadyUsed),
                    Some(ErrorName::Forbidden) => world.cover(Path::Forbidden),
                    _ => {}
                }
                // Requests that the checker can't represent use a separate range of ack ids.
                if ack_id < UNRECORDED_ACK_IDS_FROM {
                    world.record(acked(&session, ack_id, error.as_ref()));
                }
            }
            Ok(_) => {}
            Err(error) => world.fail(Failure::Driver(format!(
                "the malicious client can't read a frame: {error}"
            ))),
        }
    }

    pub fn act(&mut self, world: &mut World) {
        if world.stage != Stage::Faulty {
            return self.leave(world);
        }
        world.schedule_in((5, 150), Event::Act { actor: self.index });
        let Some(conn) = self.conn else {
            return self.connect(world);
        };
        if !self.is_open || self.is_probe || self.session.is_none() {
            return;
        }
        match world.random.below(100) {
            0..30 => {
                let request = self.new_request(world);
                self.send_request(world, conn, request);
            }
            30..45 => self.resend(world, conn, false),
            45..58 => self.resend(world, conn, true),
            58..66 => self.send_duplicates(world, conn),
            66..76 => self.acknowledge(world, conn),
            76..80 => {
                world.cover(Path::PingFlood);
                for _ in 0..world.random.within((5, 60)) {
                    write(world, conn, &Upstream::Ping);
                }
            }
            80..86 => self.take_over(world, conn),
            86..91 => self.write_to_stale(world),
            91..94 => self.send_unsupported_request(world, conn),
            94..96 => {
                let garbage: &[u8] =
                    world
                        .random
                        .pick(&[b"{", b"{\"type\":\"nothing\"}", b"\xff\xfe", b"[]", b""]);
                world.client_write(conn, &frame_bytes(Opcode::Text, garbage));
            }
            96..97 => {
                world.client_write(conn, &frame_bytes(Opcode::Binary, b"{\"type\":\"ping\"}"))
            }
            _ => {
                let code = world
                    .random
                    .pick(&[Some(1000), Some(1001), Some(4000), None]);
                world.client_close(conn, code);
                self.on_ended(world, conn, None);
                if code == Some(1000) {
                    self.abandon_session(world, code, ClosedBy::Client);
                }
            }
        }
    }

    /// Disconnects at the end of the fault phase, so that the world can settle.
    fn leave(&mut self, world: &mut World) {
        for conn in [self.conn.take(), self.stale_conn.take()]
            .into_iter()
            .flatten()
        {
            world.client_close(conn, Some(CloseCode::Normal as u16));
        }
        if std::mem::take(&mut self.is_open)
            && let Some(session) = &self.session
        {
            world.record(dropped(session));
        }
        self.abandon_session(world, Some(CloseCode::Normal as u16), ClosedBy::Client);
    }

    fn connect(&mut self, world: &mut World) {
        let upgrade = match (&self.session, &self.token) {
            (Some(session), Some(token)) => resume(session.clone(), token.clone()),
            _ if !self.ended_sessions.is_empty() && world.random.permille(300) => {
                self.is_probe = true;
                let (connection_id, token) =
                    self.ended_sessions[world.random.index(self.ended_sessions.len())].clone();
                resume(connection_id, token)
            }
            _ if world.random.permille(150) => {
                self.is_probe = true;
                self.forged_resume(world)
            }
            _ => {
                let roles = [
                    "webpubsub.joinLeaveGroup",
                    "webpubsub.sendToGroup.g0",
                    "webpubsub.sendToGroup.g1",
                ];
                Upgrade::Open {
                    subprotocol: Subprotocol::JsonReliable,
                    user_id: None,
                    roles: roles.iter().map(|role| (*role).to_owned()).collect(),
                    groups: vec![self.group.clone()],
                    publishes_to: None,
                    producer: None,
                    rewind: None,
                    access_token: Default::default(),
                    parameters: Default::default(),
                }
            }
        };
        self.is_open = false;
        self.conn = Some(world.connect(self.index, self.hub, upgrade));
    }

    /// Builds a request to resume another client's session with a wrong token.
    fn forged_resume(&self, world: &mut World) -> Upgrade {
        let known = &world.hubs[self.hub].opened_sessions;
        let victim = match known.len() {
            0 => "nobody".to_owned(),
            len => known[world.random.index(len)].to_string(),
        };
        let token = self
            .ended_sessions
            .first()
            .map_or(ReconnectionToken("nothing".to_owned()), |(_, token)| {
                token.clone()
            });
        resume(victim, token)
    }

    fn new_request(&mut self, world: &mut World) -> Upstream {
        let ack_id = Some(self.next_ack_id);
        self.next_ack_id += world.random.within((1, 3));
        match world.random.below(6) {
            0 => Upstream::JoinGroup {
                group: world.random_group(),
                ack_id,
                rewind: None,
                metadata: Metadata::default(),
            },
            1 => Upstream::LeaveGroup {
                group: world.random_group(),
                ack_id,
            },
            2 => event(world, ack_id),
            _ => self.publish(world, ack_id),
        }
    }

    /// Builds a publish to a random group, although the client has permission for only two.
    fn publish(&self, world: &mut World, ack_id: Option<AckId>) -> Upstream {
        let marker = world.fresh_marker();
        Upstream::SendToGroup {
            group: world.random_group(),
            payload: payload(&mut world.random, &marker, 20),
            metadata: Metadata::default(),
            ack_id,
            no_echo: world.random.permille(300),
            ttl_seconds: 0,
            age_seconds: 0,
            is_latest: false,
        }
    }

    fn send_request(&mut self, world: &mut World, conn: u64, request: Upstream) {
        let Some(session) = &self.session else { return };
        if let Some(event) = world
            .recorder
            .request(world.checker_us(), session, &request)
        {
            world.record(event);
        }
        write(world, conn, &request);
        if self.sent_requests.len() == SENT_REQUESTS_MAX {
            self.sent_requests.remove(0);
        }
        self.sent_requests.push(request);
    }

    /// Resends an old request, or reuses its ack id for a different one if `is_changed`.
    fn resend(&mut self, world: &mut World, conn: u64, is_changed: bool) {
        if self.sent_requests.is_empty() {
            return;
        }
        let old = self.sent_requests[world.random.index(self.sent_requests.len())].clone();
        let request = match is_changed {
            true if world.random.permille(200) => event(world, old.ack_id()),
            true => self.publish(world, old.ack_id()),
            false => old,
        };
        self.send_request(world, conn, request);
    }

    /// Sends the same request twice, sometimes with a different request with the same ack id in between.
    fn send_duplicates(&mut self, world: &mut World, conn: u64) {
        let request = self.new_request(world);
        self.send_request(world, conn, request.clone());
        if world.random.permille(300) {
            let other = self.publish(world, request.ack_id());
            self.send_request(world, conn, other);
        }
        self.send_request(world, conn, request);
    }

    fn acknowledge(&mut self, world: &mut World, conn: u64) {
        let sequence_id = match world.random.below(6) {
            0 => {
                world.cover(Path::FutureAck);
                world.random.pick(&[
                    self.largest_sequence_id + 1,
                    self.largest_sequence_id + 500,
                    u64::MAX,
                    1 << 53,
                ])
            }
            1 => {
                world.cover(Path::OldAck);
                world.random.below(self.largest_sequence_id + 1)
            }
            _ => self.largest_sequence_id,
        };
        let ack = Upstream::SequenceAck { sequence_id };
        if let Some(session) = &self.session
            && let Some(event) = world.recorder.request(world.checker_us(), session, &ack)
        {
            world.record(event);
        }
        write(world, conn, &ack);
    }

    /// Resumes its own session over a second socket and keeps the first one.
    fn take_over(&mut self, world: &mut World, conn: u64) {
        let (Some(session), Some(token)) = (self.session.clone(), self.token.clone()) else {
            return;
        };
        self.is_stale_abandoned = false;
        if let Some(stale) = self.stale_conn.replace(conn) {
            world.client_close(stale, None);
        }
        world.record(dropped(&session));
        self.is_open = false;
        self.conn = Some(world.connect(self.index, self.hub, resume(session, token)));
    }

    /// Writes to the socket whose session was taken over. This must have no effect, so nothing is recorded,
    /// and the checker reports any resulting message as a phantom.
    fn write_to_stale(&mut self, world: &mut World) {
        let node_of = |conn: Option<u64>| Some(world.conns.get(&conn?)?.at.node);
        if world.profile.is_cluster
            && (self.is_stale_abandoned || node_of(self.stale_conn) != node_of(self.conn))
        {
            // A gateway owns the session until it reads the record of the takeover. Only a newer socket of
            // the same session at the same gateway proves that it has.
            return;
        }
        let Some(stale) = self.stale_conn else { return };
        world.cover(Path::StaleWrite);
        match world.random.below(5) {
            0 => write(
                world,
                stale,
                &Upstream::SequenceAck {
                    sequence_id: self.largest_sequence_id,
                },
            ),
            1 => {
                world.client_close(stale, Some(CloseCode::Normal as u16));
                self.stale_conn = None;
            }
            2 => {
                let request = event(world, Some(UNRECORDED_ACK_IDS_FROM + 4));
                write(world, stale, &request);
            }
            _ => {
                let ack_id = world
                    .random
                    .permille(500)
                    .then_some(UNRECORDED_ACK_IDS_FROM + 1);
                let mut request = self.publish(world, ack_id);
                if let Upstream::SendToGroup { group, .. } = &mut request {
                    *group = self.group.clone();
                }
                write(world, stale, &request);
            }
        }
    }

    fn send_unsupported_request(&mut self, world: &mut World, conn: u64) {
        let Ok(event) = EventName::new("anything") else {
            return;
        };
        let payload = payload(&mut world.random, "none", 5);
        let request = match world.random.below(2) {
            0 => {
                let invocation_id = "1".to_owned();
                Upstream::Invoke {
                    invocation_id,
                    event,
                    payload: Some(payload),
                    metadata: Metadata::default(),
                }
            }
            _ => Upstream::GroupState {
                group: self.group.clone(),
                action: oncewire_protocol::wire::GroupStateAction::Subscribe,
                ack_id: Some(UNRECORDED_ACK_IDS_FROM + 3),
            },
        };
        write(world, conn, &request);
    }
}

/// Ack ids from here on are not in the history.
const UNRECORDED_ACK_IDS_FROM: AckId = 1 << 60;

fn resume(connection_id: String, token: ReconnectionToken) -> Upgrade {
    Upgrade::Resume {
        connection_id,
        token,
        subprotocol: Subprotocol::JsonReliable,
        access_token: None,
        parameters: Default::default(),
    }
}

fn write(world: &mut World, conn: u64, message: &Upstream) {
    let data: Bytes = encode_upstream(Encoding::Json, message);
    world.client_write(conn, &frame_bytes(Opcode::Text, &data));
}
