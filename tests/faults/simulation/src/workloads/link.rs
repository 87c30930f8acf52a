//! A minimal reliable client: it connects, resumes, resends under the same ack id, and compares each message
//! with the oracle.

use std::collections::{BTreeMap, BTreeSet};

use oncewire_core::hub::{Action, NewToken};
use oncewire_core::log::{Offset, ProducerEpoch, Rewind};
use oncewire_protocol::wire::{
    AckId, ConnectionId, Downstream, Encoding, ErrorName, GroupName, Message, Opcode,
    ReconnectionToken, SequenceId, ServerMessage, Subprotocol, Upstream, UserId, encode_upstream,
};

use super::Check;
use crate::coverage::Path;
use crate::heal::Stage;
use crate::network::{Parameters, Upgrade};
use crate::node::HubLocation;
use crate::oracle::{Content, Delivery, Session};
use crate::pipe::frame_bytes;
use crate::random::Random;
use crate::world::World;

/// The roles of a session whose workload has no access token of its own.
const ROLES: [&str; 3] = [
    "webpubsub.sendToGroup",
    "webpubsub.joinLeaveGroup",
    "oncewire.subscribe",
];

/// The time limit for a connection attempt.
const CONNECT_TIMEOUT_US: u64 = 2_000_000;
/// The number of pending requests at which a workload starts no new ones.
const PENDING_MAX: usize = 8;

/// The number of deliveries between two jumps of the sequence id, and the ids that a jump leaves out (R2).
const JUMP: (u64, u64) = (128, 300);

/// A client's session and socket.
pub struct Link {
    pub actor: usize,
    pub hub: usize,
    pub subprotocol: Subprotocol,
    groups: Vec<GroupName>,
    /// The probability that the client drops its socket after an action, per thousand.
    pub drop_permille: u64,
    /// The user of new sessions.
    pub user_id: Option<UserId>,
    /// The access token that opens sessions, and that resumes name. Change it only while there is no socket.
    pub access_token: Option<NewToken>,
    /// The epoch that new sessions present.
    pub producer: Option<ProducerEpoch>,
    /// The rewind that new sessions ask for.
    pub rewind: Option<Rewind>,
    /// If true, its sessions are extended.
    pub is_extended: bool,
    /// If true, it does not connect.
    pub is_suspended: bool,
    /// If true, it sends no sequence acks.
    pub leaves_acks_to_workload: bool,
    pub session: Option<(ConnectionId, ReconnectionToken)>,
    pub conn: Option<u64>,
    pub is_open: bool,
    /// The time at which the socket was created. No gateway can have resumed the session earlier.
    pub connected_us: u64,
    /// Set from an extended session's resume until the socket's first frame: the end of the log when the socket was created.
    resumed_at: Option<Offset>,
    /// The sequence ids received in this session, in order.
    received: Vec<SequenceId>,
    /// The last sequence id that was acknowledged on this socket.
    acknowledged: Option<SequenceId>,
    last_ack_id: AckId,
    /// The submitted requests without a final ack, each with true if it is in flight on this socket.
    pending: BTreeMap<AckId, (Upstream, bool)>,
    /// The requests that had no final ack when a socket was lost. A refusal of one may answer its copy on
    /// that socket, while the copy on the next socket takes effect (R6).
    pub interrupted: BTreeSet<AckId>,
}

impl Link {
    pub fn new(random: &mut Random, actor: usize, hub: usize, groups: Vec<GroupName>) -> Self {
        Self {
            actor,
            hub,
            subprotocol: random.pick(&[Subprotocol::JsonReliable, Subprotocol::ProtobufReliable]),
            groups,
            drop_permille: random.pick(&[10, 60, 200]),
            user_id: None,
            access_token: None,
            producer: None,
            rewind: None,
            is_extended: false,
            is_suspended: false,
            leaves_acks_to_workload: false,
            session: None,
            conn: None,
            is_open: false,
            connected_us: 0,
            resumed_at: None,
            received: Vec::new(),
            acknowledged: None,
            last_ack_id: 0,
            pending: BTreeMap::new(),
            interrupted: BTreeSet::new(),
        }
    }

    pub fn session_id(&self) -> Option<&ConnectionId> {
        self.session.as_ref().map(|(id, _)| id)
    }

    /// Returns the oracle's history of the session.
    pub fn history<'a>(&self, world: &'a World) -> Option<&'a Session> {
        world.hubs[self.hub].oracle.sessions.get(self.session_id()?)
    }

    /// Returns true if requests can be sent.
    pub fn is_ready(&self) -> bool {
        self.is_open && self.session.is_some()
    }

    /// Returns true if the workload may start new work.
    pub fn accepts_work(&self, world: &World) -> bool {
        world.stage == Stage::Faulty && self.is_ready() && self.pending.len() < PENDING_MAX
    }

    /// Connects if there is no socket. Otherwise sends the sequence ack and the requests that are due.
    pub fn maintain(&mut self, world: &mut World) {
        if !self.is_open && world.now_us - self.connected_us > CONNECT_TIMEOUT_US {
            self.close_socket(world);
        }
        if self.conn.is_none() && !self.is_suspended {
            let resume = self.resume_with(self.access_token.clone());
            let log_end = world.hubs[self.hub].oracle.last_offset;
            self.resumed_at = (self.is_extended && resume.is_some()).then_some(log_end);
            let upgrade = resume.unwrap_or_else(|| self.open());
            (self.conn, self.connected_us) = (
                Some(world.connect(self.actor, self.hub, upgrade)),
                world.now_us,
            );
        }
        let sequence_id = self.received.last().copied().unwrap_or_default();
        if self.is_ready()
            && !self.leaves_acks_to_workload
            && self.acknowledged.replace(sequence_id) != Some(sequence_id)
        {
            self.send(world, &Upstream::SequenceAck { sequence_id });
        }
        self.flush(world);
    }

    /// Returns the upgrade that resumes the session and names `access_token`, if there is a session.
    pub fn resume_with(&self, access_token: Option<NewToken>) -> Option<Upgrade> {
        let (id, token) = self.session.clone()?;
        Some(Upgrade::Resume {
            connection_id: id.to_string(),
            token,
            subprotocol: self.subprotocol,
            access_token: access_token.map(Box::new),
            parameters: Default::default(),
        })
    }

    /// Returns the roles and groups of a session whose workload has no access token of its own.
    pub fn default_rights(&self) -> NewToken {
        NewToken {
            roles: ROLES.map(str::to_owned).to_vec(),
            groups: self.groups.clone(),
            ..NewToken::default()
        }
    }

    fn open(&self) -> Upgrade {
        let rights = self.access_token.clone();
        let rights = rights.unwrap_or_else(|| self.default_rights());
        Upgrade::Open {
            subprotocol: self.subprotocol,
            user_id: self.user_id.clone(),
            roles: rights.roles,
            groups: rights.groups,
            publishes_to: None,
            producer: self.producer,
            rewind: self.rewind,
            access_token: rights.token,
            parameters: Parameters {
                is_extended: self.is_extended,
                ..Parameters::default()
            },
        }
    }

    /// Checks that the first frame after an extended session's resume is `renewed`, and that its groups are not stale.
    pub fn check_renewed(
        &mut self,
        world: &mut World,
        frame: &ServerMessage,
    ) -> Result<(), String> {
        let Some(resumed_at) = self.resumed_at.take() else {
            return Ok(());
        };
        let groups = match frame {
            ServerMessage::Control(Downstream::Renewed { groups, .. }) => groups,
            ServerMessage::Control(Downstream::Ended(_)) => return Ok(()),
            _ => return Err(format!("its resume has got {frame:?} first")),
        };
        // A single gateway tells nobody of a record before it has applied it, so it need not have reached the log's end.
        let since = if world.profile.is_cluster {
            resumed_at
        } else {
            Offset(0)
        };
        let session = self.history(world).ok_or("it has no session")?;
        if !session.has_had_groups(&groups.iter().cloned().collect(), since) {
            return Err(format!("it has not been in {groups:?} since {since:?}"));
        }
        world.cover(Path::ToldGroups);
        Ok(())
    }

    fn flush(&mut self, world: &mut World) {
        if self.is_ready() {
            self.pending
                .values()
                .filter(|(_, is_sent)| !is_sent)
                .for_each(|(request, _)| self.send(world, request));
            self.pending
                .values_mut()
                .for_each(|(_, is_sent)| *is_sent = true);
        }
    }

    /// Drops the socket, but keeps the session.
    pub fn close_socket(&mut self, world: &mut World) {
        self.conn
            .take()
            .into_iter()
            .for_each(|conn| world.client_close(conn, None));
        (self.is_open, self.acknowledged) = (false, None);
        self.pending
            .values_mut()
            .for_each(|(_, is_sent)| *is_sent = false);
        self.interrupted.extend(self.pending.keys());
    }

    /// Forgets the session, as a process that is killed does.
    pub fn abandon_session(&mut self, world: &mut World) {
        self.close_socket(world);
        self.forget_requests();
        (self.session, self.received) = (None, Vec::new());
    }

    pub fn forget_requests(&mut self) {
        self.pending.clear();
        self.interrupted.clear();
    }

    pub fn next_ack_id(&mut self) -> AckId {
        self.last_ack_id += 1;
        self.last_ack_id
    }

    /// Writes a message to the socket once.
    pub fn send(&self, world: &mut World, message: &Upstream) {
        let encoding = self.subprotocol.encoding();
        let opcode = if encoding == Encoding::Json {
            Opcode::Text
        } else {
            Opcode::Binary
        };
        if let Some(conn) = self.conn {
            world.trace.line(world.now_us, || {
                format!("{} > {conn}: {message:?}", self.actor)
            });
            world.client_write(
                conn,
                &frame_bytes(opcode, &encode_upstream(encoding, message)),
            );
        }
    }

    /// Answers a ping late. The gateway hears nothing until then.
    pub fn fall_silent(&self, world: &mut World) {
        if let Some(conn) = self.conn.filter(|_| self.is_ready()) {
            world.stall_pipe(conn, true, (1, 1_500));
            world.begin_silence(conn);
            world.client_write(conn, &frame_bytes(Opcode::Pong, &[]));
        }
    }

    /// Sends a request, and resends it until it has a final ack or the session ends.
    pub fn submit(&mut self, world: &mut World, request: Upstream) {
        self.pending
            .extend(request.ack_id().map(|ack_id| (ack_id, (request, false))));
        self.flush(world);
    }

    /// Picks a random gateway. Returns `None` if that gateway is down.
    pub fn random_location(&self, world: &mut World) -> Option<HubLocation> {
        let at = HubLocation {
            node: world.random_node(),
            hub: self.hub,
        };
        world.nodes[at].task.is_some().then_some(at)
    }

    /// Sends a command to a random gateway, and returns its id. It is not retried.
    pub fn send_command(&self, world: &mut World, action: Action) -> Option<u64> {
        let at = self.random_location(world)?;
        Some(self.send_command_to(world, at, action))
    }

    pub fn send_command_to(&self, world: &mut World, at: HubLocation, action: Action) -> u64 {
        world.send_command(at, None, None, action, self.producer);
        world
            .workload_commands
            .insert(world.next_command, self.actor);
        world.next_command
    }

    pub fn is_pending(&self, ack_id: AckId) -> bool {
        self.pending.contains_key(&ack_id)
    }

    /// Returns the request that an ack completes, or `None` if the request will be resent.
    pub fn on_ack(
        &mut self,
        world: &World,
        id: AckId,
        error: Option<ErrorName>,
    ) -> Result<Option<Upstream>, String> {
        match error {
            Some(ErrorName::BadRequest)
                if matches!(
                    self.pending.get(&id),
                    Some((Upstream::JoinGroup { .. } | Upstream::Subscribe { .. }, _))
                ) =>
            {
                Ok(self.pending.remove(&id).map(|(request, _)| request))
            }
            Some(ErrorName::InternalServerError) => {
                self.pending
                    .entry(id)
                    .and_modify(|(_, is_sent)| *is_sent = false);
                Ok(None)
            }
            None if !self.has_executed(world, id) => {
                Err(format!("request {id} succeeded without an effect"))
            }
            _ => Ok(self.pending.remove(&id).map(|(request, _)| request)),
        }
    }

    pub fn has_executed(&self, world: &World, ack_id: AckId) -> bool {
        self.history(world)
            .is_some_and(|session| session.requests.contains_key(&ack_id))
    }

    /// Returns the number of the session's deliveries up to the last one that was received.
    pub fn received_count(&self) -> usize {
        self.received.last().map_or(0, |id| position_of(*id))
    }

    /// Returns the deliveries after the last one that was received.
    fn outstanding<'a>(&self, world: &'a World) -> &'a [Delivery] {
        self.history(world)
            .and_then(|session| session.deliveries.get(self.received_count()..))
            .unwrap_or_default()
    }

    /// Checks that a message is a redelivery under its first id, or else the session's next one. Only
    /// messages that expire, are replaced, or whose group is lost, may be skipped. Returns true if the message is new.
    pub fn check_message(
        &mut self,
        world: &World,
        id: SequenceId,
        message: &Message,
    ) -> Result<bool, String> {
        let content = Content::of(message);
        let index = position_of(id).wrapping_sub(1);
        let expected = self
            .history(world)
            .and_then(|session| session.deliveries.get(index));
        let is_new = self.received.last() < Some(&id);
        if expected.map(|delivery| &delivery.content) != Some(&content) {
            return Err(format!("message {id} is {content:?}, not {expected:?}"));
        }
        let skipped = &self.outstanding(world)[..index.saturating_sub(self.received_count())];
        if let Some(lost) = skipped.iter().find(|delivery| delivery.is_required()) {
            return Err(format!("{lost:?} is missing before message {id}"));
        }
        self.received.extend(is_new.then_some(id));
        Ok(is_new)
    }

    pub fn pending_work(&self, world: &World) -> Option<&'static str> {
        match self.history(world).filter(|_| self.is_open) {
            None => Some("has no session"),
            Some(_) if !self.pending.is_empty() => Some("waits for acks"),
            Some(_) => self
                .outstanding(world)
                .iter()
                .any(Delivery::is_required)
                .then_some("waits for messages"),
        }
    }

    /// Checks that every gateway has the session's messages as acknowledged.
    pub fn check_acknowledged(&self, world: &World) -> Check {
        // Only the holder knows that the last messages have expired.
        let Some(id) = self
            .session_id()
            .filter(|_| self.outstanding(world).is_empty())
        else {
            return Ok(());
        };
        let hubs = world
            .nodes
            .iter()
            .filter_map(|node| node.hubs[self.hub].hub());
        match hubs
            .filter_map(|hub| hub.audit_session(id))
            .find(|counts| counts.waiting > 0)
        {
            Some(counts) => Err(format!("messages are still waiting: {counts:?}")),
            None => Ok(()),
        }
    }
}

/// Returns the position of the delivery with this sequence id in its session, from 1.
pub fn position_of(id: SequenceId) -> usize {
    let (run, gap) = JUMP;
    (id - id.saturating_sub(1) / (run + gap) * gap) as usize
}
