//! A client that follows the protocol. It runs the protocol crate's client with the settings of an official
//! SDK, drives it with a random workload, and records the history.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use oncewire_checker::{ClosedBy, Event as Seen};
use oncewire_harness::recorder::{acked, closed, dropped, message, opened, resumed};
use oncewire_protocol::client::{
    Client, ClientSettings, ClientTime, Frame, Input, Outcome, Output, QUICK_ACK_JUMP, SocketId,
};
use oncewire_protocol::wire::{
    AckId, CloseCode, ConnectionId, Downstream, ErrorName, EventName, FrameKind, GroupName,
    Metadata, Opcode, Payload, PayloadKind, SequenceId, ServerMessage, Upstream, decode_downstream,
    decode_upstream,
};

use crate::Failure;
use crate::application::as_published;
use crate::coverage::Path;
use crate::edge::session_name;
use crate::heal::Stage;
use crate::network::Upgrade;
use crate::pipe::{RawFrame, frame_bytes};
use crate::random::Random;
use crate::world::{Event, World};

/// The maximum number of groups in an access token. It is below every hub's limit.
const TOKEN_GROUPS_MAX: usize = 3;
/// The maximum number of pending requests with an ack id.
const PENDING_MAX: usize = 24;

/// A client's workload during the fault phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Sends random requests of all kinds.
    Mixed,
    /// Publishes to one group, at a steady pace.
    Publisher,
    /// Only receives the messages of that group.
    Subscriber,
}

/// A client that follows the protocol.
pub struct HonestClient {
    index: usize,
    /// The hub that it uses.
    pub hub: usize,
    settings: ClientSettings,
    client: Client,
    roles: Vec<String>,
    /// The groups in its access token.
    groups: Vec<GroupName>,
    /// The client's newest socket.
    socket: Option<(SocketId, u64)>,
    is_open: bool,
    /// The session that the socket is for. The world knows it before the client does.
    session: Option<String>,
    /// True once the client has learned its connection id.
    knows_session: bool,
    /// The close code of the last socket.
    last_close_code: Option<u16>,
    largest_sequence_id: SequenceId,
    timer_us: Option<u64>,
    pending: BTreeMap<AckId, Upstream>,
    /// The ack ids sent in this session.
    sent_ack_ids: BTreeSet<AckId>,
    /// Failed requests that will be retried.
    retries: Vec<Upstream>,
    /// The ack ids of the requests that have ever been in `retries`.
    given_up: BTreeSet<AckId>,
    role: Role,
    /// The probability that a publish is `latest`, per thousand.
    latest_permille: u64,
    /// The sequence acks sent in this session, each with its time in milliseconds.
    sequence_acks: Vec<(u64, SequenceId)>,
    /// Sessions that were lost.
    pub sessions_lost: u64,
}

impl HonestClient {
    /// A client that has not started.
    pub fn new(
        random: &mut Random,
        groups: &[GroupName],
        index: usize,
        hub: usize,
        settings: ClientSettings,
    ) -> Self {
        let settings = ClientSettings {
            recovery_window_ms: random.pick(&[30_000, 5_000]),
            connect_retry_ms: random.pick(&[100, 400, 1_000]),
            connect_timeout_ms: random.pick(&[800, 3_000]),
            sequence_ack_ms: match settings.restart_ack_timer_on_resume {
                true => settings.sequence_ack_ms,
                false => random.pick(&[1_000, 1_000, 200]),
            },
            ack_timeout_ms: settings.ack_timeout_ms.map(|_| random.pick(&[700, 5_000])),
            request_retry_ms: random.pick(&[50, 1_000]),
            ping_interval_ms: settings
                .ping_interval_ms
                .map(|_| random.within((500, 3_000))),
            requests_before_connected: random.permille(700),
            resend_to_new_session: random.permille(300),
            auto_rejoin: random.permille(800),
            idle_timeout_ms: settings.idle_timeout_ms.map(|_| 7_000),
            ..settings
        };
        let everything = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"];
        let something = [
            "webpubsub.joinLeaveGroups.g*",
            "webpubsub.sendToGroup.g0",
            "webpubsub.sendToGroup.g1",
        ];
        let roles: &[&str] = if random.permille(800) {
            &everything
        } else {
            &something
        };
        let latest_permille = random.pick(&[0, 0, 300, 800]);
        let groups = groups.iter().filter(|_| random.permille(250));
        Self {
            index,
            hub,
            client: Client::new(settings.clone()),
            settings,
            roles: roles.iter().map(|role| (*role).to_owned()).collect(),
            groups: groups.take(TOKEN_GROUPS_MAX).cloned().collect(),
            socket: None,
            is_open: false,
            session: None,
            knows_session: false,
            last_close_code: None,
            largest_sequence_id: 0,
            timer_us: None,
            pending: BTreeMap::new(),
            sent_ack_ids: BTreeSet::new(),
            given_up: BTreeSet::new(),
            retries: Vec::new(),
            role: Role::Mixed,
            latest_permille,
            sequence_acks: Vec::new(),
            sessions_lost: 0,
        }
    }

    /// Sets the client's role in a fast world.
    pub fn set_role(&mut self, role: Role, group: &GroupName) {
        self.role = role;
        // A fast world must fill the outboxes.
        self.latest_permille = 0;
        self.roles = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"]
            .map(str::to_owned)
            .to_vec();
        self.groups = if role == Role::Subscriber {
            vec![group.clone()]
        } else {
            Vec::new()
        };
        self.settings.sequence_ack_ms = self.settings.sequence_ack_ms.max(1_000);
        self.settings.resend_to_new_session = false;
        self.client = Client::new(self.settings.clone());
    }

    /// The socket that it uses, for faults.
    pub fn conn(&self) -> Option<u64> {
        self.socket.map(|(_, conn)| conn)
    }

    /// Its session, once it is opened.
    pub fn session(&self) -> Option<&str> {
        self.session.as_deref()
    }

    /// Describes what the client is waiting for, if anything.
    pub fn pending_work(&self) -> Option<String> {
        let description = match (
            self.is_open && self.knows_session,
            self.pending.is_empty() && self.retries.is_empty(),
        ) {
            (false, _) => "has no session",
            (true, false) => "waits for acks",
            (true, true) if self.client.pending_requests() > 0 => "waits for its groups",
            (true, true) => return None,
        };
        Some(format!(
            "client {} {description} ({:?}, {:?})",
            self.index,
            self.session,
            self.pending.keys()
        ))
    }

    pub fn on_opened(&mut self, world: &mut World, conn: u64) {
        let Some((socket, _)) = self.socket.filter(|(_, current)| *current == conn) else {
            return;
        };
        self.is_open = true;
        self.last_close_code = None;
        let event = match &self.session {
            Some(session) => resumed(session),
            None => {
                let name = session_name(world.hubs[self.hub].name, conn);
                let reliable = self.settings.subprotocol.is_reliable();
                let event = opened(
                    &name,
                    world.hubs[self.hub].name,
                    reliable,
                    &self.groups,
                    true,
                );
                self.session = Some(name);
                self.knows_session = false;
                self.largest_sequence_id = 0;
                self.sent_ack_ids.clear();
                self.sequence_acks.clear();
                event
            }
        };
        world.record(event);
        self.handle(world, Input::Opened { socket });
    }

    pub fn on_failed(&mut self, world: &mut World, conn: u64) {
        if let Some((socket, _)) = self.socket.filter(|(_, current)| *current == conn) {
            self.handle(world, Input::ConnectFailed { socket });
        }
    }

    pub fn on_ended(&mut self, world: &mut World, conn: u64, code: Option<u16>) {
        let Some((socket, _)) = self.socket.filter(|(_, current)| *current == conn) else {
            return;
        };
        self.last_close_code = code;
        self.drop_socket(world);
        self.handle(world, Input::Closed { socket, code });
    }

    pub fn frame(&mut self, world: &mut World, conn: u64, frame: &RawFrame) {
        let Some((socket, _)) = self.socket.filter(|(_, current)| *current == conn) else {
            return;
        };
        let Some(session) = self.session.clone() else {
            return;
        };
        let kind = if frame.opcode == Opcode::Text as u8 {
            FrameKind::Text
        } else {
            FrameKind::Binary
        };
        let encoding = self.settings.subprotocol.encoding();
        match decode_downstream(encoding, kind, &frame.payload) {
            Ok(ServerMessage::Message {
                message: body,
                sequence_id,
            }) => {
                if let Some(id) = sequence_id {
                    let session = ConnectionId::new(&session);
                    world.check_not_replaced(conn, &session, id);
                    self.count_message(world, &session, id);
                }
                world.check_ttl(self.hub, conn, &body.payload.bytes);
                world.record(Seen::Received(message(
                    &session,
                    &as_published(body),
                    sequence_id,
                )));
            }
            Ok(ServerMessage::Control(Downstream::Ack { ack_id, error, .. })) => {
                world.cover(match error.as_ref().map(|error| error.name) {
                    Some(
                        name @ (ErrorName::Stale
                        | ErrorName::Expired
                        | ErrorName::NotFound
                        | ErrorName::NotKept
                        | ErrorName::Cancelled
                        | ErrorName::Compacted
                        | ErrorName::StreamNotFound
                        | ErrorName::InvalidSequenceId
                        | ErrorName::IdleTimeout
                        | ErrorName::UserError
                        | ErrorName::Other),
                    ) => {
                        return world.fail(Failure::Driver(format!(
                            "{session}: {ack_id} was answered {name:?}"
                        )));
                    }
                    Some(ErrorName::AlreadyUsed) if self.is_prompt_retry(ack_id) => {
                        return world.fail(Failure::Driver(format!(
                            "{session}: the fingerprint of {ack_id} expired before its retry"
                        )));
                    }
                    Some(ErrorName::AlreadyUsed) => Path::AlreadyUsed,
                    None => Path::Success,
                    Some(ErrorName::Duplicate) => Path::Duplicate,
                    Some(ErrorName::PayloadMismatch) => Path::Mismatch,
                    Some(ErrorName::Forbidden) => Path::Forbidden,
                    Some(ErrorName::InternalServerError) => match self.pending.get(&ack_id) {
                        Some(Upstream::Event { .. }) => Path::EventNotHandled,
                        _ => Path::NotStored,
                    },
                    Some(ErrorName::BadRequest | ErrorName::TooManyRequests) => Path::TooManyGroups,
                });
                world.record(acked(&session, ack_id, error.as_ref()));
            }
            Ok(_) => {}
            Err(error) => world.fail(Failure::Driver(format!(
                "a client can't read a frame: {error}"
            ))),
        }
        self.handle(
            world,
            Input::Frame {
                socket,
                frame: Frame {
                    kind,
                    data: frame.payload.clone(),
                },
            },
        );
    }

    /// Returns true if the client still waits for this request's ack, and has never given up on it.
    fn is_prompt_retry(&self, ack_id: AckId) -> bool {
        self.pending.contains_key(&ack_id) && !self.given_up.contains(&ack_id)
    }

    fn count_message(&mut self, world: &mut World, session: &ConnectionId, id: SequenceId) {
        if id <= self.largest_sequence_id {
            world.cover(Path::Redelivery);
            self.check_redelivery(world, id);
            return;
        }
        match id - self.largest_sequence_id {
            1 => {}
            step if step > QUICK_ACK_JUMP => world.cover(Path::SequenceJump),
            _ => world.count_skipped(self.hub, session, self.largest_sequence_id, id),
        }
        self.largest_sequence_id = id;
    }

    /// Checks that a message is not redelivered if it was acknowledged well before the last process ended.
    fn check_redelivery(&self, world: &mut World, id: SequenceId) {
        let Some((ended_ms, ack_ms)) = world.ended_at else {
            return;
        };
        let is_early = |(at_ms, _): &&(u64, SequenceId)| at_ms + ack_ms <= ended_ms;
        let early = self
            .sequence_acks
            .iter()
            .filter(is_early)
            .map(|(_, id)| *id)
            .max();
        if early.is_some_and(|early| id <= early) {
            let session = self.session.as_deref().unwrap_or_default();
            world.fail(Failure::RedeliveredAfterAck(format!("{id} in {session}")));
        }
    }

    pub fn on_timer(&mut self, world: &mut World) {
        if self.timer_us == Some(world.now_us) {
            self.timer_us = None;
            self.handle(world, Input::Timeout);
        }
    }

    /// The application stops the client and starts it again.
    pub fn restart(&mut self, world: &mut World) {
        self.handle(world, Input::Stop);
        self.handle(world, Input::Start);
    }

    pub fn act(&mut self, world: &mut World) {
        self.handle(world, Input::Start);
        self.send_retries(world);
        if world.stage != Stage::Faulty {
            if !self.retries.is_empty() {
                world.schedule_in((50, 200), Event::Act { actor: self.index });
            }
            return;
        }
        if self.role != Role::Mixed {
            if self.role == Role::Publisher {
                let ack_id = self.ack_id(world);
                let group = world.groups[0].clone();
                let request = self.send_to(world, group, ack_id);
                self.submit(world, request);
            }
            return world.schedule_in(world.profile.pause_ms, Event::Act { actor: self.index });
        }
        match world.random.below(100) {
            0..43 => self.publish(world),
            43..55 => self.send_event(world),
            55..62 => {
                for _ in 0..world.random.within((3, 12)) {
                    if world.random.permille(850) {
                        self.publish(world)
                    } else {
                        self.send_event(world)
                    }
                }
            }
            62..78 => self.change_membership(world, true),
            78..88 => self.change_membership(world, false),
            _ => {}
        }
        world.schedule_in(world.profile.pause_ms, Event::Act { actor: self.index });
    }

    /// Publishes to every group, sends an event and waits for the answers.
    pub fn probe(&mut self, world: &mut World) {
        for group in world.groups.clone() {
            let ack_id = Some(self.client.allocate_ack_id());
            let request = self.send_to(world, group, ack_id);
            self.submit(world, request);
        }
        let ack_id = Some(self.client.allocate_ack_id());
        let request = event(world, ack_id);
        self.submit(world, request);
    }

    fn send_retries(&mut self, world: &mut World) {
        for request in std::mem::take(&mut self.retries) {
            self.submit(world, request);
        }
    }

    fn publish(&mut self, world: &mut World) {
        let ack_id = self.ack_id(world);
        let group = world.random_group();
        let request = self.send_to(world, group, ack_id);
        self.submit(world, request);
    }

    fn send_event(&mut self, world: &mut World) {
        let ack_id = self.ack_id(world);
        let request = event(world, ack_id);
        self.submit(world, request);
    }

    fn send_to(&mut self, world: &mut World, group: GroupName, ack_id: Option<AckId>) -> Upstream {
        let padding = world.random.pick(&[0, 10, 10, 40, 40, 200, 1500]);
        let marker = world.fresh_marker();
        let is_storm = world.stage == Stage::Faulty;
        let no_echo = is_storm && world.random.permille(200);
        let ttl_seconds = if is_storm && world.random.permille(150) {
            world.random.within((1, 5)) as u16
        } else {
            0
        };
        if no_echo {
            world.cover(Path::NoEcho);
        }
        Upstream::SendToGroup {
            group,
            payload: payload(&mut world.random, &marker, padding),
            metadata: Metadata::default(),
            ack_id,
            no_echo,
            ttl_seconds,
            age_seconds: 0,
            is_latest: is_storm && world.random.permille(self.latest_permille),
        }
    }

    fn change_membership(&mut self, world: &mut World, is_join: bool) {
        let ack_id = self.ack_id(world);
        let group = world.random_group();
        let request = if is_join {
            Upstream::JoinGroup {
                group,
                ack_id,
                rewind: None,
                metadata: Metadata::default(),
            }
        } else {
            Upstream::LeaveGroup { group, ack_id }
        };
        self.submit(world, request);
    }

    fn ack_id(&mut self, world: &mut World) -> Option<AckId> {
        world
            .random
            .permille(850)
            .then(|| self.client.allocate_ack_id())
    }

    fn submit(&mut self, world: &mut World, request: Upstream) {
        let ack_id = request.ack_id();
        if ack_id.is_some() && self.pending.len() >= PENDING_MAX {
            return;
        }
        if self
            .client
            .request(ClientTime(world.now_ms()), request.clone())
            .is_ok()
        {
            match ack_id {
                Some(ack_id) => drop(self.pending.insert(ack_id, request)),
                None => world.cover(Path::WithoutAckId),
            }
        }
        self.drain(world);
    }

    fn handle(&mut self, world: &mut World, input: Input) {
        self.client.handle(ClientTime(world.now_ms()), input);
        self.drain(world);
    }

    fn drain(&mut self, world: &mut World) {
        while let Some(output) = self.client.poll_output() {
            self.handle_output(world, output);
        }
        let timer_us = self
            .client
            .poll_timeout()
            .map(|at| (at.0 * 1000).max(world.now_us + 1));
        if self.timer_us.is_none_or(|at| at <= world.now_us) || self.timer_us != timer_us {
            self.timer_us = timer_us;
            if let Some(at_us) = timer_us {
                world.schedule_at(at_us, Event::ActorTimer { actor: self.index });
            }
        }
    }

    fn handle_output(&mut self, world: &mut World, output: Output) {
        match output {
            Output::Connect { socket, recovery } => {
                let upgrade = match recovery {
                    Some(recovery) => Upgrade::Resume {
                        connection_id: recovery.connection_id.to_string(),
                        token: recovery.reconnection_token,
                        subprotocol: self.settings.subprotocol,
                        access_token: None,
                        parameters: Default::default(),
                    },
                    None => Upgrade::Open {
                        subprotocol: self.settings.subprotocol,
                        user_id: None,
                        roles: self.roles.clone(),
                        groups: self.groups.clone(),
                        publishes_to: None,
                        producer: None,
                        rewind: None,
                        access_token: Default::default(),
                        parameters: Default::default(),
                    },
                };
                let conn = world.connect(self.index, self.hub, upgrade);
                self.socket = Some((socket, conn));
                self.is_open = false;
            }
            Output::Send { socket, frame } => self.send(world, socket, &frame),
            Output::CloseSocket { socket, code } => {
                if let Some((_, conn)) = self.socket.filter(|(current, _)| *current == socket) {
                    self.last_close_code = None;
                    self.drop_socket(world);
                    world.client_close(conn, code);
                }
            }
            Output::Connected { connection_id, .. } => {
                self.knows_session = true;
                if self.session.as_deref() != Some(connection_id.as_str()) {
                    world.fail(Failure::Driver(format!(
                        "{:?} was named {connection_id}",
                        self.session
                    )));
                }
            }
            Output::SessionLost { .. } => {
                self.sessions_lost += 1;
                self.clear_session(world);
            }
            Output::Deliver {
                message: body,
                sequence_id,
            } => {
                if let Some(session) = &self.session {
                    world.record(Seen::Delivered(message(
                        session,
                        &as_published(body),
                        sequence_id,
                    )));
                }
            }
            Output::Outcome { ack_id, outcome } => self.on_outcome(world, ack_id, outcome),
            Output::Undecodable(error) => {
                world.fail(Failure::Driver(format!(
                    "a client can't read a frame: {error}"
                )));
            }
            Output::Recovered
            | Output::RecoveryOverdue
            | Output::Renumbered { .. }
            | Output::UserChanged
            | Output::RejoinFailed { .. }
            | Output::Disconnected { .. }
            | Output::Response(_) => {}
        }
    }

    fn send(&mut self, world: &mut World, socket: SocketId, frame: &Frame) {
        let Some((_, conn)) = self.socket.filter(|(current, _)| *current == socket) else {
            return;
        };
        let Some(session) = &self.session else { return };
        match decode_upstream(
            self.settings.subprotocol.encoding(),
            frame.kind,
            &frame.data,
        ) {
            Ok(message) => {
                if let Upstream::SequenceAck { sequence_id } = &message {
                    self.sequence_acks.push((world.now_ms(), *sequence_id));
                }
                match (&message, message.ack_id()) {
                    (Upstream::SequenceAck { sequence_id }, _)
                        if self.settings.quick_ack && *sequence_id > QUICK_ACK_JUMP =>
                    {
                        world.cover(Path::QuickAck);
                    }
                    (_, Some(ack_id)) if !self.sent_ack_ids.insert(ack_id) => {
                        world.cover(Path::RequestResent)
                    }
                    _ => {}
                }
                let event = world
                    .recorder
                    .request(world.checker_us(), session, &message);
                if let Some(event) = event {
                    world.record(event);
                }
            }
            Err(error) => world.fail(Failure::Driver(format!(
                "a client sent an undecodable frame: {error}"
            ))),
        }
        let opcode = if frame.kind == FrameKind::Text {
            Opcode::Text
        } else {
            Opcode::Binary
        };
        world.client_write(conn, &frame_bytes(opcode, &frame.data));
    }

    fn on_outcome(&mut self, world: &mut World, ack_id: AckId, outcome: Outcome) {
        let Some(request) = self.pending.remove(&ack_id) else {
            return;
        };
        let is_lost = self.session.is_none();
        match outcome {
            Outcome::Done | Outcome::Duplicate => {}
            Outcome::Refused { error, .. } if error.name == ErrorName::InternalServerError => {
                self.queue_retry(world, request);
            }
            Outcome::Refused { .. } | Outcome::TooLarge { .. } => {}
            // Within the same session, it is safe to retry with the same ack id.
            Outcome::Unknown if !is_lost => self.queue_retry(world, request),
            Outcome::NotExecuted => self.queue_retry(world, request),
            Outcome::Unknown => {
                if world.random.permille(300) && world.stage == Stage::Faulty {
                    let ack_id = Some(self.client.allocate_ack_id());
                    self.queue_retry(world, with_ack_id(request, ack_id));
                }
            }
        }
    }

    fn queue_retry(&mut self, world: &mut World, request: Upstream) {
        if self.retries.is_empty() && world.stage != Stage::Faulty {
            world.schedule_in((50, 200), Event::Act { actor: self.index });
        }
        self.given_up.extend(request.ack_id());
        self.retries.push(request);
    }

    fn drop_socket(&mut self, world: &mut World) {
        if !std::mem::replace(&mut self.is_open, false) {
            return;
        }
        if let Some(session) = &self.session {
            world.record(dropped(session));
        }
        if !self.knows_session {
            // The session can't be resumed, because the client never learned its id.
            self.clear_session(world);
        }
    }

    fn clear_session(&mut self, world: &mut World) {
        let Some(session) = self.session.take() else {
            return;
        };
        let by = match self.last_close_code {
            Some(code) if code == CloseCode::PolicyViolation as u16 => ClosedBy::Server,
            _ => ClosedBy::Client,
        };
        self.knows_session = false;
        let is_kept =
            self.settings.subprotocol.is_reliable() && world.profile.keeps_sessions(self.hub);
        let is_closed = world.closed_by_application.contains(&session);
        if by == ClosedBy::Server && is_kept && !is_closed {
            world.fail(Failure::SessionRefused(session.clone()));
        }
        world.record(closed(&session, self.last_close_code, by));
    }
}

/// Creates a payload of a random kind that contains the marker.
pub(crate) fn payload(random: &mut Random, marker: &str, padding: usize) -> Payload {
    let padding = "x".repeat(padding);
    let (kind, text) = match random.below(3) {
        0 => (PayloadKind::Text, format!("#{marker}#{padding}")),
        1 => (
            PayloadKind::Json,
            format!("{{\"n\": \"#{marker}#\",\"p\":\"{padding}\"}}"),
        ),
        _ => (PayloadKind::Binary, format!("\u{0}#{marker}#{padding}")),
    };
    Payload {
        kind,
        bytes: Bytes::from(text),
    }
}

/// Creates a user event with a new marker.
pub(crate) fn event(world: &mut World, ack_id: Option<AckId>) -> Upstream {
    world.cover(Path::EventSent);
    let marker = world.fresh_marker();
    let payload = payload(&mut world.random, &marker, 10);
    Upstream::Event {
        event: EventName::raw(),
        payload,
        metadata: Metadata::default(),
        ack_id,
    }
}

fn with_ack_id(mut request: Upstream, ack_id: Option<AckId>) -> Upstream {
    if let Upstream::JoinGroup { ack_id: slot, .. }
    | Upstream::LeaveGroup { ack_id: slot, .. }
    | Upstream::SendToGroup { ack_id: slot, .. }
    | Upstream::Event { ack_id: slot, .. } = &mut request
    {
        *slot = ack_id;
    }
    request
}
