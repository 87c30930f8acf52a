//! One of Oncewire's own clients, whose application only publishes, and expects each publish to take effect once and in
//! order. It runs the protocol crate's client, and keeps bringing about the end of its session while publishes are on
//! their way.

use std::collections::BTreeMap;

use bytes::Bytes;
use oncewire_core::hub::{Action, Input as HubInput, ResumeOptions};
use oncewire_core::log::{Audience, IssueTime, Offset, Selection, SessionToken};
use oncewire_protocol::client::{
    Client, ClientSettings, ClientTime, Frame, Input, Outcome, Output, Recovery, SavedState,
    SocketId, WatchdogSettings,
};
use oncewire_protocol::wire::limits::TTL_SECONDS_MAX;
use oncewire_protocol::wire::{
    AckId, CloseCode, ConnectionId, Downstream, ErrorName, FrameKind, Metadata, Opcode, Payload,
    PayloadKind, ServerMessage, Subprotocol, Tombstone, TransactionMessage, Upstream, UserId,
    decode_downstream,
};

use crate::Failure;
use crate::coverage::Path;
use crate::heal::Stage;
use crate::network::{Parameters, Upgrade};
use crate::node::HubLocation;
use crate::oracle::tokens::SEND_ROLE;
use crate::pipe::{RawFrame, frame_bytes};
use crate::random::Random;
use crate::workloads::group;
use crate::world::{Event, HubEvent, World};

/// The first seed whose world has publishers. Add it to `CLUSTER_SEEDS_FROM` for the first such cluster.
pub const LOST_SESSION_SEEDS_FROM: u64 = 500_000_000;

/// The group of all publishers of a hub.
const NOTES: &str = "notes";
/// A group that they may not publish to. Each attempt leaves a gap in the executed ack ids.
const FORBIDDEN: &str = "vault";
/// The number of unanswered publishes at which the application waits.
const PENDING_MAX: usize = 48;

/// A way to lose a session.
#[derive(Debug, Clone, Copy)]
enum Trouble {
    /// The link falls silent for longer than the retention.
    Sleep,
    /// The process is killed, and later starts again from its store.
    Kill,
    /// The link falls silent, and the user's limit on sessions ends this one.
    Displace,
    /// The application stops acknowledging messages, until its outbox or the gateway's memory is full.
    Stall,
    /// The application's server closes the connection.
    Close,
    /// The application's server revokes the user's tokens.
    Revoke,
    /// The gateway is killed, and the client stays away.
    Crash,
    /// A frame is garbled.
    Garble,
}

/// How the gateway must judge a publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Validity {
    Allowed,
    /// It is for the group `FORBIDDEN`.
    Forbidden,
    /// Its time-to-live is too long, so the gateway can't decode it.
    Invalid,
}

/// A publish, and what the application was told about it.
struct Publish {
    payload: Bytes,
    validity: Validity,
    /// True once it has been written to a socket of a session that is now lost.
    was_sent_in_lost_session: bool,
    outcome: Option<Outcome>,
}

/// A client that publishes through lost sessions.
pub struct Publisher {
    actor: usize,
    /// The hub that it uses.
    pub hub: usize,
    settings: ClientSettings,
    client: Client,
    socket: Option<(SocketId, u64)>,
    timer_us: Option<u64>,
    /// The time until which no connection attempt gets through.
    offline_until_us: u64,
    is_stalled: bool,
    /// True if it has garbled a frame in the newest session.
    has_garbled: bool,
    /// The trouble that its next action causes.
    trouble: Option<Trouble>,
    /// The share of its publishes that are forbidden, per thousand.
    forbidden_permille: u64,
    /// The same for those that are invalid.
    invalid_permille: u64,
    /// The number of publishes that had been made when a frame was last written to a socket with a session.
    sent_count: usize,
    /// False if the newest session may end without a tombstone.
    expects_tombstone: bool,
    /// The last record that had emptied the hub when the newest session was asked for. A later one drops its tombstone.
    emptied_at: Option<Offset>,
    /// True if it acts as if the hub had dropped the newest session's tombstone.
    ignores_tombstone: bool,
    /// The tombstone of the newest session, once it has arrived.
    tombstone: Option<Tombstone>,
    /// All publishes, in the order in which the application made them.
    publishes: Vec<Publish>,
    /// The requests without an outcome, each with its index in `publishes`.
    pending: BTreeMap<AckId, (usize, Upstream)>,
}

impl Publisher {
    /// A client that has not started. Its settings are those of the Rust client, with shorter timeouts.
    pub fn new(random: &mut Random, actor: usize, hub: usize) -> Self {
        let settings = ClientSettings {
            subprotocol: random.pick(&[Subprotocol::JsonReliable, Subprotocol::ProtobufReliable]),
            recovery_window_ms: u64::MAX,
            connect_retry_ms: 100,
            connect_timeout_ms: 1_500,
            confirm_resume: true,
            acknowledge_on_receipt: false,
            sequence_ack_ms: 50,
            first_retry_ms: Some(25),
            request_retries_max: u32::MAX,
            retry_too_many_requests: true,
            watchdog: Some(WatchdogSettings {
                silence_ms: 20_000,
                response_timeout_ms: 700,
                ack_timeout_ms: 4_000,
            }),
            ack_timeout_ms: None,
            ping_interval_ms: None,
            idle_timeout_ms: None,
            auto_rejoin: false,
            use_tombstones: true,
            ..ClientSettings::default()
        };
        Self {
            actor,
            hub,
            client: Client::new(settings.clone()),
            settings,
            socket: None,
            timer_us: None,
            offline_until_us: 0,
            is_stalled: false,
            has_garbled: false,
            trouble: None,
            forbidden_permille: random.pick(&[0, 0, 30, 500]),
            invalid_permille: random.pick(&[0, 30, 30, 200]),
            sent_count: 0,
            expects_tombstone: true,
            emptied_at: None,
            ignores_tombstone: false,
            tombstone: None,
            publishes: Vec::new(),
            pending: BTreeMap::new(),
        }
    }

    /// The socket that it uses, for faults.
    pub fn conn(&self) -> Option<u64> {
        self.socket.map(|(_, conn)| conn)
    }

    /// Describes what the client is waiting for, if anything.
    pub fn pending_work(&self) -> Option<String> {
        let is_idle = self.client.can_send() && self.pending.is_empty();
        (!is_idle).then(|| {
            let session = self.client.connection_id();
            let ack_ids = self.pending.keys();
            format!("client {} waits ({session:?}, {ack_ids:?})", self.actor)
        })
    }

    pub fn on_opened(&mut self, world: &mut World, conn: u64) {
        if let Some(socket) = self.socket_of(conn) {
            self.handle(world, Input::Opened { socket });
        }
    }

    pub fn on_failed(&mut self, world: &mut World, conn: u64) {
        if let Some(socket) = self.socket_of(conn) {
            self.handle(world, Input::ConnectFailed { socket });
        }
    }

    pub fn on_ended(&mut self, world: &mut World, conn: u64, code: Option<u16>) {
        let Some(socket) = self.socket_of(conn) else {
            return;
        };
        if code == Some(CloseCode::InvalidMessage as u16) && !self.has_garbled {
            return self.fail(world, "an invalid request has ended its session");
        }
        self.handle(world, Input::Closed { socket, code });
    }

    pub fn frame(&mut self, world: &mut World, conn: u64, frame: &RawFrame) {
        let Some(socket) = self.socket_of(conn) else {
            return;
        };
        let kind = if frame.opcode == Opcode::Text as u8 {
            FrameKind::Text
        } else {
            FrameKind::Binary
        };
        let encoding = self.settings.subprotocol.encoding();
        let received = match decode_downstream(encoding, kind, &frame.payload) {
            Ok(received) => received,
            Err(error) => return self.fail(world, &format!("it can't read a frame: {error}")),
        };
        match &received {
            ServerMessage::Control(Downstream::Connected { .. }) => self.has_garbled = false,
            ServerMessage::Control(Downstream::Ended(_)) if self.ignores_tombstone => return,
            ServerMessage::Control(Downstream::Ended(tombstone)) => {
                self.tombstone = Some(tombstone.clone());
            }
            _ => {}
        }
        self.handle(world, Input::Received { socket, received });
    }

    pub fn on_timer(&mut self, world: &mut World) {
        if self.timer_us == Some(world.now_us) {
            self.timer_us = None;
            self.handle(world, Input::Timeout);
        }
    }

    pub fn act(&mut self, world: &mut World) {
        self.handle(world, Input::Start);
        if world.stage != Stage::Faulty {
            self.is_stalled = false;
            return self.acknowledge(world);
        }
        if let Some(trouble) = self.trouble.take() {
            self.cause(world, trouble);
        }
        for _ in 0..world.random.pick(&[1, 1, 2, 6]) {
            self.publish(world);
        }
        let mut pause_ms = (10, 250);
        if self.client.can_send() && !self.is_stalled && world.random.permille(150) {
            self.trouble = Some(draw_trouble(&mut world.random));
            // Those publishes are then on the network, or being appended.
            pause_ms = (0, world.profile.latency_ms.1 + world.profile.append_ms.1);
        }
        let doubt_permille = match self.trouble {
            Some(_) => 400,
            None if self.is_stalled => 100,
            None => 0,
        };
        if let Some(id) = self.client.connection_id()
            && world.random.permille(doubt_permille)
        {
            world.cast_doubt(id.clone());
        }
        world.schedule_in(pause_ms, Event::Act { actor: self.actor });
    }

    /// Checks every publish against the whole log.
    pub fn finish(&self, world: &mut World) {
        let mut places: BTreeMap<&Bytes, Vec<usize>> = BTreeMap::new();
        for (place, delivery) in world.hubs[self.hub].oracle.published.iter().enumerate() {
            let payload = &delivery.content.payload;
            places.entry(payload).or_default().push(place);
        }
        let mut previous_place = None;
        let mut unknown_count = 0;
        for publish in &self.publishes {
            let own_places = places.get(&publish.payload).map_or(&[][..], Vec::as_slice);
            let is_allowed = publish.validity == Validity::Allowed;
            let is_bad_request = publish.outcome.as_ref().is_some_and(is_bad_request);
            let problem = match (own_places, &publish.outcome) {
                ([], _) if !is_allowed || is_bad_request => continue,
                _ if is_bad_request => "despite its BadRequest".to_owned(),
                ([], Some(Outcome::Unknown)) => continue,
                // Without a tombstone, the next session does not wait for the last batch, so it may overtake that.
                ([_], Some(Outcome::Unknown)) if is_allowed => {
                    unknown_count += 1;
                    continue;
                }
                ([place], _) if is_allowed && Some(place) > previous_place => {
                    previous_place = Some(place);
                    continue;
                }
                ([_], _) => "out of order, or without the right".to_owned(),
                _ => format!("{} times", own_places.len()),
            };
            let what = format!("{} took effect {problem}", describe(publish));
            return self.fail(world, &what);
        }
        for _ in 0..unknown_count {
            world.coverage.increment(Path::PublishUnknown);
        }
    }

    fn publish(&mut self, world: &mut World) {
        if self.pending.len() >= PENDING_MAX {
            return;
        }
        let validity = if world.random.permille(self.forbidden_permille) {
            Validity::Forbidden
        } else if world.random.permille(self.invalid_permille) {
            Validity::Invalid
        } else {
            Validity::Allowed
        };
        let padding = "x".repeat(if self.is_stalled { 1_500 } else { 0 });
        let bytes = Bytes::from(format!("{}#{padding}", world.fresh_marker()));
        let ack_id = self.client.allocate_ack_id();
        let request = request(&mut world.random, validity, bytes.clone(), ack_id);
        if let Err(error) = self.client.request(now(world), request.clone()) {
            return self.fail(world, &format!("it can't publish: {error}"));
        }
        self.pending.insert(ack_id, (self.publishes.len(), request));
        self.publishes.push(Publish {
            payload: bytes,
            validity,
            was_sent_in_lost_session: false,
            outcome: None,
        });
        self.drain(world);
    }

    fn cause(&mut self, world: &mut World, trouble: Trouble) {
        let (Some(id), Some(conn)) = (self.client.connection_id().cloned(), self.conn()) else {
            return;
        };
        let at = HubLocation {
            node: world.random_node(),
            hub: self.hub,
        };
        if !world.nodes[at.node].is_up {
            return;
        }
        world.trace.line(world.now_us, || {
            format!("trouble {trouble:?} for {id} at {at}")
        });
        match trouble {
            Trouble::Sleep => self.go_offline(world, conn),
            Trouble::Kill => {
                self.go_offline(world, conn);
                self.restart(world, conn);
            }
            Trouble::Displace => {
                self.go_offline(world, conn);
                world.hubs[self.hub].tombstones.note_displaced(&id);
                let evict = HubEvent::Report(Box::new(HubInput::Evict(id)));
                world.schedule_for(at, (0, 60), evict);
            }
            Trouble::Crash => {
                if let Some(node) = world.conns.get(&conn).map(|state| state.at.node) {
                    world.schedule_in((0, 60), Event::Crash { node });
                }
                self.go_offline(world, conn);
            }
            Trouble::Stall => self.is_stalled = true,
            Trouble::Close => world.send_command(at, None, None, close(id), None),
            Trouble::Revoke => {
                let action = Action::RevokeTokens {
                    user_id: self.user_id(),
                    issued_before: IssueTime(world.now_us + 1),
                };
                world.send_command(at, None, None, action, None);
            }
            Trouble::Garble => {
                self.has_garbled = true;
                // A gateway that restarts now can't tell this violation from a rollback.
                self.expects_tombstone = false;
                world.client_write(conn, &frame_bytes(Opcode::Text, b"{"));
            }
        }
    }

    /// Cuts the link without the client noticing. Some of what it has written still arrives.
    fn go_offline(&mut self, world: &mut World, conn: u64) {
        self.offline_until_us = world.now_us + world.random.within((500_000, 3_500_000));
        let up_bytes = world.random.pick(&[0, 100, usize::MAX, usize::MAX]);
        world.sever(conn, up_bytes, 0);
        world.schedule_in((0, 30), Event::GatewayDetectsLoss { conn });
    }

    /// Replaces the client with one that continues from its store.
    fn restart(&mut self, world: &mut World, conn: u64) {
        if !self.pending.is_empty() {
            world.cover(Path::PublisherKilled);
        }
        let requests = self.pending.values().map(|(_, request)| request.clone());
        let saved = SavedState {
            recovery: self.client.recovery(),
            acknowledged: self.client.largest_sequence_id(),
            next_ack_id: self.client.next_ack_id(),
            requests: requests.collect(),
            terms: self.client.terms().cloned(),
            overtaken_ack_ids: self.client.overtaken_ack_ids(),
            ..SavedState::default()
        };
        self.socket = None;
        world.client_close(conn, None);
        self.client = Client::restore(self.settings.clone(), now(world), saved);
        self.handle(world, Input::Start);
    }

    fn acknowledge(&mut self, world: &mut World) {
        let sequence_id = self.client.largest_sequence_id();
        self.client.acknowledge(now(world), sequence_id);
        self.drain(world);
    }

    fn handle(&mut self, world: &mut World, input: Input) {
        self.client.handle(now(world), input);
        self.drain(world);
    }

    fn drain(&mut self, world: &mut World) {
        while let Some(output) = self.client.poll_output() {
            self.handle_output(world, output);
        }
        let timeout = self.client.poll_timeout();
        let Some(at_us) = timeout.map(|at| (at.0 * 1000).max(world.now_us + 1)) else {
            return;
        };
        // A timer that fires too early does no harm, and sets the next one.
        if self.timer_us.is_none_or(|timer_us| at_us < timer_us) {
            self.timer_us = Some(at_us);
            world.schedule_at(at_us, Event::ActorTimer { actor: self.actor });
        }
    }

    fn handle_output(&mut self, world: &mut World, output: Output) {
        match output {
            Output::Connect { socket, .. } if world.now_us < self.offline_until_us => {
                self.socket = None;
                let failed = Input::ConnectFailed { socket };
                self.client.handle(now(world), failed);
            }
            Output::Connect { socket, recovery } => {
                let upgrade = match recovery {
                    Some(recovery) => self.resume(recovery),
                    None => self.open(world),
                };
                self.socket = Some((socket, world.connect(self.actor, self.hub, upgrade)));
            }
            Output::Send { socket, frame } => {
                if self.client.can_send() {
                    self.sent_count = self.publishes.len();
                }
                self.send(world, socket, &frame);
            }
            Output::CloseSocket { socket, code } => {
                if let Some((_, conn)) = self.socket.take_if(|(current, _)| *current == socket) {
                    world.client_close(conn, code);
                }
            }
            Output::Deliver {
                sequence_id: Some(id),
                ..
            } if !self.is_stalled => self.client.acknowledge(now(world), id),
            Output::SessionLost { .. } => {
                for publish in &mut self.publishes[..self.sent_count] {
                    publish.was_sent_in_lost_session = true;
                }
                self.is_stalled = false;
            }
            Output::Renumbered { ack_id, new_ack_id } => self.renumber(ack_id, new_ack_id),
            Output::Outcome { ack_id, outcome } => self.on_outcome(world, ack_id, outcome),
            _ => {}
        }
    }

    fn open(&mut self, world: &mut World) -> Upgrade {
        self.ignores_tombstone = world.random.permille(80);
        self.expects_tombstone = !self.ignores_tombstone;
        self.emptied_at = world.hubs[self.hub].oracle.emptied_at();
        self.tombstone = None;
        Upgrade::Open {
            subprotocol: self.settings.subprotocol,
            user_id: Some(self.user_id()),
            roles: vec![format!("{SEND_ROLE}{NOTES}")],
            groups: vec![group(NOTES)],
            publishes_to: None,
            producer: None,
            rewind: None,
            access_token: SessionToken {
                id: world.random.number(),
                issued_at: Some(IssueTime(world.now_us)),
                ..SessionToken::default()
            },
            parameters: Parameters {
                is_extended: true,
                resume: ResumeOptions::default(),
            },
        }
    }

    fn resume(&self, recovery: Recovery) -> Upgrade {
        Upgrade::Resume {
            connection_id: recovery.connection_id.to_string(),
            token: recovery.reconnection_token,
            subprotocol: self.settings.subprotocol,
            access_token: None,
            parameters: Parameters {
                is_extended: false,
                resume: ResumeOptions {
                    received: Some(self.client.largest_sequence_id()),
                    ..ResumeOptions::default()
                },
            },
        }
    }

    fn send(&self, world: &mut World, socket: SocketId, frame: &Frame) {
        let opcode = match frame.kind {
            FrameKind::Text => Opcode::Text,
            FrameKind::Binary => Opcode::Binary,
        };
        if let Some((_, conn)) = self.socket.filter(|(current, _)| *current == socket) {
            world.client_write(conn, &frame_bytes(opcode, &frame.data));
        }
    }

    fn renumber(&mut self, ack_id: AckId, new_ack_id: AckId) {
        if let Some((index, mut request)) = self.pending.remove(&ack_id)
            && let Some(slot) = request.ack_id_mut()
        {
            *slot = Some(new_ack_id);
            self.pending.insert(new_ack_id, (index, request));
        }
    }

    /// Notes an outcome, and checks that an allowed publish is rejected only where the promise has its limits.
    fn on_outcome(&mut self, world: &mut World, ack_id: AckId, outcome: Outcome) {
        let Some((index, _)) = self.pending.remove(&ack_id) else {
            return self.fail(world, &format!("{ack_id} has a second outcome"));
        };
        if world.hubs[self.hub].oracle.emptied_at() != self.emptied_at {
            self.expects_tombstone = false;
        }
        let publish = &mut self.publishes[index];
        let is_resolved = matches!(outcome, Outcome::Done | Outcome::Duplicate);
        let known_from = self.tombstone.as_ref().map(|it| it.known_from);
        let is_allowed = publish.validity == Validity::Allowed;
        let is_invalid = publish.validity == Validity::Invalid;
        let is_expected = match &outcome {
            Outcome::Done | Outcome::Duplicate => is_allowed,
            Outcome::Refused { error, .. } if error.name == ErrorName::Forbidden => {
                publish.validity == Validity::Forbidden
            }
            // After a garbled frame, the client fails all that its session has not executed. `finish` checks that.
            Outcome::Refused { error, .. } if error.name == ErrorName::BadRequest => {
                is_invalid || self.has_garbled
            }
            // Fingerprints are short-lived in some worlds. `finish` checks that it has taken effect.
            Outcome::Refused { error, .. } => error.name == ErrorName::AlreadyUsed,
            Outcome::Unknown => !is_allowed || !self.expects_tombstone || Some(ack_id) < known_from,
            Outcome::NotExecuted | Outcome::TooLarge { .. } => false,
        };
        if is_resolved && self.tombstone.is_some() {
            world.cover(Path::PublishListed);
        } else if is_resolved && publish.was_sent_in_lost_session {
            world.cover(Path::PublishResent);
        } else if is_invalid && is_bad_request(&outcome) && !self.has_garbled {
            world.cover(Path::PublishInvalid);
        }
        publish.outcome = Some(outcome);
        if !is_expected {
            let what = format!("{} had the ack id {ack_id}", describe(publish));
            self.fail(world, &format!("{what}, with {:?}", self.tombstone));
        }
    }

    fn socket_of(&self, conn: u64) -> Option<SocketId> {
        let (socket, current) = self.socket?;
        (current == conn).then_some(socket)
    }

    fn user_id(&self) -> UserId {
        UserId::new(&format!("publisher{}", self.actor))
    }

    fn fail(&self, world: &mut World, what: &str) {
        world.fail(Failure::Promise(format!("client {}: {what}", self.actor)));
    }
}

fn now(world: &World) -> ClientTime {
    ClientTime(world.now_ms())
}

fn draw_trouble(random: &mut Random) -> Trouble {
    match random.below(100) {
        0..20 => Trouble::Sleep,
        20..30 => Trouble::Kill,
        30..45 => Trouble::Displace,
        45..60 => Trouble::Stall,
        60..75 => Trouble::Close,
        75..87 => Trouble::Revoke,
        87..95 => Trouble::Crash,
        _ => Trouble::Garble,
    }
}

fn close(id: ConnectionId) -> Action {
    Action::Close {
        selection: Selection::unfiltered(Audience::Connection(id)),
        reason: "trouble".to_owned(),
    }
}

/// Returns a publish, or sometimes a transaction with one message.
fn request(random: &mut Random, validity: Validity, bytes: Bytes, ack_id: AckId) -> Upstream {
    let (group, ttl_seconds) = match validity {
        Validity::Allowed => (group(NOTES), 0),
        Validity::Forbidden => (group(FORBIDDEN), 0),
        Validity::Invalid => (group(NOTES), TTL_SECONDS_MAX as u16 + 1),
    };
    let payload = Payload {
        kind: PayloadKind::Text,
        bytes,
    };
    if random.permille(850) {
        return Upstream::SendToGroup {
            group,
            payload,
            metadata: Metadata::default(),
            ack_id: Some(ack_id),
            no_echo: false,
            ttl_seconds,
            age_seconds: 0,
            is_latest: false,
        };
    }
    let message = TransactionMessage {
        group,
        payload,
        metadata: Metadata::default(),
        no_echo: false,
        ttl_seconds,
    };
    Upstream::Transaction {
        messages: vec![message],
        sequence_id: None,
        settlements: Vec::new(),
        ack_id: Some(ack_id),
    }
}

fn is_bad_request(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Refused { error, .. } if error.name == ErrorName::BadRequest)
}

fn describe(publish: &Publish) -> String {
    let text = String::from_utf8_lossy(&publish.payload);
    let marker = text.split('#').next().unwrap_or_default();
    format!("{marker} ({:?})", publish.outcome)
}
