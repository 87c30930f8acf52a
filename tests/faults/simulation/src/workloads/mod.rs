//! Clients that exercise the features. Each runs one [`Workload`] over a reliable session.
//!
//! ```text
//! retrying publisher ---.
//! restarting publisher --+--> group "jobs" --> worker --> group "results"
//! two producers --------'
//!
//! restarting publisher, two producers --> groups "results", "room0"
//! streamer, rewinders --> groups "room0", "room1" --> rewinders, pager
//! back end, consumers -^
//! dashboards ----------^
//! honest clients -------> groups "g0", "g1" --------> rewinders, pager
//!                         their companion groups ---> watchers
//!
//! token users <--> groups "room0", "room1", "orders", "desk"
//!
//! task publishers --> groups "task0", "task1", "bulk" --> subscriptions --> consumers --> group "outputs"
//!                                            operator ----^
//! ```
//! The checker knows nothing of these clients. Instead, each of their messages and responses is compared with
//! the oracle. That includes the order of messages, so a transaction's messages must be contiguous.

mod back_end;
mod consumer;
mod dashboard;
mod invoker;
mod link;
mod message_ids;
mod operator;
mod pager;
mod producer;
mod retries;
mod rewinder;
mod streamer;
mod task_publisher;
mod token_user;
mod watcher;
mod worker;
mod worker_tokens;
mod writer;

use bytes::Bytes;
use oncewire_core::hub::{CommandError, CommandOutcome};
use oncewire_core::log::Time;
use oncewire_protocol::wire::{
    AckId, CloseCode, Downstream, ErrorName, FrameKind, GroupName, Message, Metadata, Opcode,
    Payload, PayloadKind, SequenceId, ServerMessage, SubscriptionName, Upstream, decode_downstream,
};

use crate::Failure;
use crate::actor::Actor;
use crate::heal::Stage;
use crate::pipe::RawFrame;
use crate::world::{Event, World};
use consumer::{Consumer, OUTPUTS, Transport};
use link::Link;
pub use link::position_of;
pub use operator::UNREAD;
use operator::{BULK, MIXED, Operator, TASKS};
use task_publisher::TaskPublisher;
use token_user::TokenUser;

/// The group of the worker's inputs.
const JOBS: &str = "jobs";
/// The group of the worker's outputs.
const RESULTS: &str = "results";
/// The groups of streams and rewinds.
const ROOMS: [&str; 2] = ["room0", "room1"];

/// `Err` describes a violated guarantee.
type Check = Result<(), String>;

/// The behaviour of a client's application. It gets only final acks for requests sent with [`Link::submit`].
trait Workload {
    /// Continues unfinished work. In the fault phase, may also start new work.
    fn act(&mut self, link: &mut Link, world: &mut World);

    fn on_message(
        &mut self,
        _link: &mut Link,
        _world: &mut World,
        _id: SequenceId,
        _payload: Bytes,
    ) {
    }

    /// Checks a message further, after the link has found it to be the oracle's.
    fn check_message(&self, _link: &Link, _world: &World, _id: SequenceId) -> Check {
        Ok(())
    }

    /// Like `on_message`, but not for redeliveries.
    fn on_new_message(&mut self, _message: &Message) {}

    /// Handles the final ack of a submitted request.
    fn on_outcome(
        &mut self,
        _: &mut Link,
        _: &mut World,
        _: Upstream,
        _error: Option<ErrorName>,
    ) -> Check {
        Ok(())
    }

    /// Handles any response. A final ack comes here after `on_outcome`.
    fn on_response(
        &mut self,
        _link: &mut Link,
        _world: &mut World,
        _response: Downstream,
    ) -> Check {
        Ok(())
    }

    fn on_command_done(&mut self, _: &mut Link, _: &mut World, _: u64, _: CommandResult) -> Check {
        Ok(())
    }

    fn on_pulled(&mut self, _: &mut Link, _: &mut World, _: PullResult) -> Check {
        Ok(())
    }

    /// Called before the link forgets a socket that was open.
    fn on_socket_lost(&mut self, _link: &mut Link, _world: &mut World) {}

    /// Handles the close code 4001.
    fn on_token_refused(&mut self, _link: &Link, _world: &mut World) -> Check {
        Err("it got 4001, but its tokens are never revoked".to_owned())
    }

    /// Forgets the unfinished work of a session that has ended.
    fn on_session_lost(&mut self) {}

    /// Returns true if its sessions may be extended. It must then keep its ack ids, and accept `Forbidden` for a refused
    /// publish that it sends again (R7).
    fn may_be_extended(&self) -> bool {
        false
    }

    /// Returns true if it publishes streams, and so may get `connected` again.
    fn has_streams(&self) -> bool {
        false
    }

    /// Returns true if it has unfinished work other than submitted requests.
    fn is_busy(&self) -> bool {
        false
    }

    /// Checks the whole run.
    fn finish(&self, _link: &Link, _world: &mut World) -> Check {
        Ok(())
    }
}

type CommandResult = Result<CommandOutcome, CommandError>;
pub type PullResult = Result<Vec<(Message, Time)>, CommandError>;

/// A client that runs a workload.
pub struct WorkloadClient {
    link: Link,
    workload: Box<dyn Workload>,
}

impl World {
    /// Adds a random selection of workloads to one hub.
    pub(crate) fn add_workloads(&mut self) {
        let hub = self.random.index(self.hubs.len());
        let all: Vec<(Box<dyn Workload>, Vec<GroupName>)> = vec![
            (
                Box::new(retries::RetryingPublisher::default()),
                vec![group(RESULTS)],
            ),
            (
                Box::new(message_ids::RestartingPublisher::default()),
                vec![group(JOBS)],
            ),
            (
                Box::new(invoker::Invoker::default()),
                vec![group(JOBS), group(RESULTS)],
            ),
            (Box::new(worker::Worker::default()), vec![group(JOBS)]),
            (Box::new(producer::ProducerInstance::default()), vec![]),
            (
                Box::new(producer::ProducerInstance::default()),
                vec![group(RESULTS)],
            ),
            (
                Box::new(streamer::Streamer::default()),
                vec![group(ROOMS[0])],
            ),
            (Box::new(streamer::Streamer::default()), vec![]),
            (
                Box::new(rewinder::Rewinder::default()),
                ROOMS.map(group).to_vec(),
            ),
            (Box::new(rewinder::Rewinder::default()), vec![group("g0")]),
            (Box::new(watcher::Watcher::default()), vec![]),
            (Box::new(watcher::Watcher::default()), vec![]),
            (Box::new(pager::Pager::default()), vec![]),
            (Box::new(back_end::BackEnd::default()), vec![]),
            (Box::new(dashboard::Dashboard), ROOMS.map(group).to_vec()),
            (Box::new(dashboard::Dashboard), vec![group(ROOMS[0])]),
        ];
        for (workload, groups) in all {
            if self.random.permille(self.profile.workload_chance) {
                self.add_workload(hub, workload, groups);
            }
        }
        if self.random.permille(self.profile.workload_chance) {
            for user in ["courier", self.random.pick(&["courier", "customer"])] {
                let workload = TokenUser::new(user, &self.profile);
                self.add_workload(hub, Box::new(workload), vec![]);
            }
        }
        if self.profile.has_subscriptions {
            self.add_subscription_workloads(hub);
        }
    }

    /// Adds an operator, task publishers, and enough consumers to drain every subscription but `UNREAD`.
    fn add_subscription_workloads(&mut self, hub: usize) {
        // An absence is longer than the shortest retention.
        let absence_ms = if self.random.permille(100) {
            5_000..70_000
        } else {
            0..0
        };
        let operator = Operator::new(&mut self.random);
        self.add_workload(hub, Box::new(operator), vec![]);
        for _ in 0..self.random.within((1, 2)) {
            let publisher = TaskPublisher::new(&mut self.random);
            self.add_workload(hub, Box::new(publisher), vec![]);
        }
        // The pipes of sockets are too narrow for bulk messages.
        let pulled = self
            .random
            .pick(&[&[BULK][..], &[BULK, TASKS], &[BULK, TASKS, MIXED]]);
        let second = self.random.pick(&[
            Transport::Pull,
            Transport::Socket,
            Transport::RetiringSocket,
        ]);
        let consumers = [
            (Transport::Socket, &[TASKS, MIXED][..]),
            (Transport::Pull, pulled),
            (second, &[TASKS]),
        ];
        for (transport, names) in consumers {
            let mut groups = Vec::from_iter(self.random.permille(500).then(|| group(OUTPUTS)));
            if transport == Transport::Pull {
                groups.extend(ROOMS.map(group));
            }
            let consumer = Consumer::new(&mut self.random, transport, names, absence_ms.clone());
            self.add_workload(hub, Box::new(consumer), groups);
        }
    }

    fn add_workload(&mut self, hub: usize, workload: Box<dyn Workload>, groups: Vec<GroupName>) {
        let actor = self.actors.len();
        let mut link = Link::new(&mut self.random, actor, hub, groups);
        link.is_extended = workload.may_be_extended() && self.random.permille(400);
        self.actors
            .push(Some(Actor::Workload(Box::new(WorkloadClient {
                link,
                workload,
            }))));
        self.schedule_in((0, 500), Event::Act { actor });
    }
}

impl WorkloadClient {
    /// The hub that it uses.
    pub fn hub(&self) -> usize {
        self.link.hub
    }

    /// The socket that it uses, for faults.
    pub fn conn(&self) -> Option<u64> {
        self.link.conn
    }

    pub fn act(&mut self, world: &mut World) {
        let is_faulty = world.stage == Stage::Faulty;
        self.workload.act(&mut self.link, world);
        self.link.maintain(world);
        // Losing the socket just after a request is the case that these features exist for.
        if is_faulty && world.random.permille(self.link.drop_permille) {
            self.drop_socket(world);
        }
        let is_idle = !is_faulty && self.pending_work(world).is_none();
        world.schedule_in(
            if is_idle { (1_000, 2_000) } else { (20, 400) },
            Event::Act {
                actor: self.link.actor,
            },
        );
    }

    pub fn on_opened(&mut self, conn: u64) {
        self.link.is_open |= self.link.conn == Some(conn);
    }

    pub fn on_ended(&mut self, world: &mut World, conn: u64, code: Option<u16>) {
        if self.link.conn != Some(conn) {
            return;
        }
        self.drop_socket(world);
        if code == Some(CloseCode::TokenRefused as u16) {
            let check = self.workload.on_token_refused(&self.link, world);
            self.report(world, check);
        }
        if [CloseCode::Normal, CloseCode::PolicyViolation]
            .iter()
            .any(|fatal| code == Some(*fatal as u16))
        {
            self.link.abandon_session(world);
            self.workload.on_session_lost();
        }
    }

    fn drop_socket(&mut self, world: &mut World) {
        if self.link.is_open {
            self.workload.on_socket_lost(&mut self.link, world);
        }
        self.link.close_socket(world);
    }

    pub fn frame(&mut self, world: &mut World, conn: u64, frame: &RawFrame) {
        if self.link.conn == Some(conn) {
            let check = self.handle_frame(world, frame);
            self.report(world, check);
        }
    }

    fn handle_frame(&mut self, world: &mut World, frame: &RawFrame) -> Check {
        let Self { link, workload } = self;
        let kind = if frame.opcode == Opcode::Text as u8 {
            FrameKind::Text
        } else {
            FrameKind::Binary
        };
        let received = decode_downstream(link.subprotocol.encoding(), kind, &frame.payload);
        if let Ok(received) = &received {
            link.check_renewed(world, received)?;
        }
        match received {
            Ok(ServerMessage::Message {
                message,
                sequence_id: Some(id),
            }) => {
                if let (Some(conn), Some(session)) = (link.conn, link.session_id()) {
                    world.check_not_replaced(conn, session, id);
                }
                if link.check_message(world, id, &message)? {
                    workload.on_new_message(&message);
                    if let Some(event) = writer::streamed_event(link, world, &message) {
                        world.record(event);
                    }
                }
                workload.check_message(link, world, id)?;
                workload.on_message(link, world, id, message.payload.bytes);
            }
            Ok(ServerMessage::Control(response)) => {
                match &response {
                    Downstream::Connected {
                        connection_id,
                        reconnection_token,
                        ..
                    } => {
                        let session = reconnection_token
                            .clone()
                            .map(|token| (connection_id.clone(), token));
                        if link.session.is_some()
                            && (link.session != session || !workload.has_streams())
                        {
                            return Err(format!("it got {response:?} after a resume"));
                        }
                        link.session = session;
                    }
                    &Downstream::Ack {
                        ack_id, ref error, ..
                    } if link.is_pending(ack_id) => {
                        let mut error = error.as_ref().map(|error| error.name);
                        // A workload retries only at its next step, by when a short-lived fingerprint may have expired.
                        if error == Some(ErrorName::AlreadyUsed) && link.has_executed(world, ack_id)
                        {
                            error = Some(ErrorName::Duplicate);
                        }
                        if let Some(request) = link.on_ack(world, ack_id, error)? {
                            workload.on_outcome(link, world, request, error)?;
                        }
                    }
                    _ => {}
                }
                workload.on_response(link, world, response)?;
            }
            other => return Err(format!("it can't read a frame: {other:?}")),
        }
        Ok(())
    }

    pub fn on_command_done(&mut self, world: &mut World, command: u64, outcome: CommandResult) {
        let check = self
            .workload
            .on_command_done(&mut self.link, world, command, outcome);
        self.report(world, check);
    }

    pub fn on_pulled(&mut self, world: &mut World, outcome: PullResult) {
        let check = self.workload.on_pulled(&mut self.link, world, outcome);
        self.report(world, check);
    }

    /// Describes what the client is waiting for, if anything.
    pub fn pending_work(&self, world: &World) -> Option<String> {
        let what = self
            .link
            .pending_work(world)
            .or(self.workload.is_busy().then_some("waits for responses"))?;
        Some(format!(
            "client {} {what} ({:?})",
            self.link.actor,
            self.link.session_id()
        ))
    }

    /// Checks the whole run, once the world is idle.
    pub fn finish(&self, world: &mut World) {
        let check = self
            .link
            .check_acknowledged(world)
            .and_then(|()| self.workload.finish(&self.link, world));
        self.report(world, check);
    }

    fn report(&self, world: &mut World, check: Check) {
        if let Err(what) = check {
            world.fail(Failure::Oracle(format!(
                "client {} ({:?}): {what}",
                self.link.actor,
                self.link.session_id()
            )));
        }
    }
}

pub fn group(name: &str) -> GroupName {
    GroupName::new(name).unwrap()
}

fn subscription(name: &str) -> SubscriptionName {
    SubscriptionName::new(name).unwrap()
}

fn text(text: String) -> Payload {
    Payload {
        kind: PayloadKind::Text,
        bytes: text.into(),
    }
}

/// Returns a publish to the worker's group.
fn job(payload: Payload, metadata: Metadata, ack_id: AckId) -> Upstream {
    let group = group(JOBS);
    let ack_id = Some(ack_id);
    Upstream::SendToGroup {
        group,
        payload,
        metadata,
        ack_id,
        no_echo: false,
        ttl_seconds: 0,
        age_seconds: 0,
        is_latest: false,
    }
}
