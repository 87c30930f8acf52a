//! A publisher that behaves like the official SDKs: it repeats each failed or interrupted request under a new
//! ack id. With the retry guard on, each message must still be executed exactly once.

use oncewire_protocol::wire::{
    AckId, ConnectionId, Downstream, ErrorName, EventName, Metadata, TransactionMessage, Upstream,
};

use super::{Check, JOBS, Link, Workload, group, text};
use crate::coverage::Path;
use crate::world::World;

/// The maximum number of messages without an ack.
const OPEN_MAX: usize = 12;

#[derive(Default)]
pub struct RetryingPublisher {
    open: Vec<Message>,
    closed: Vec<Message>,
}

/// A request and its retries.
struct Message {
    session: ConnectionId,
    marker: String,
    kind: Kind,
    /// The ack id of each attempt, and the time at which its socket was created.
    attempts: Vec<(AckId, u64)>,
    /// The time of the next attempt, or `None` while one is in flight.
    due_us: Option<u64>,
    /// True if it was still open when the guard period of one of its sockets had ended.
    is_late: bool,
}

#[derive(Clone, Copy)]
enum Kind {
    Publish,
    /// A publish with `noEcho`, which the Python client leaves out of retries.
    PublishWithoutEcho,
    Transaction,
    Event,
}

impl Message {
    fn request(&self, ack_id: AckId) -> Upstream {
        let group = group(JOBS);
        let payload = text(format!("#{}#", self.marker));
        let metadata = Metadata::default();
        let no_echo = matches!(self.kind, Kind::PublishWithoutEcho) && self.attempts.is_empty();
        let ack_id = Some(ack_id);
        let ttl_seconds = 0;
        match self.kind {
            Kind::Event => Upstream::Event {
                event: EventName::raw(),
                payload,
                metadata,
                ack_id,
            },
            Kind::Transaction => {
                let messages = vec![TransactionMessage {
                    group,
                    payload,
                    metadata,
                    no_echo,
                    ttl_seconds,
                }];
                Upstream::Transaction {
                    messages,
                    sequence_id: None,
                    settlements: Vec::new(),
                    ack_id,
                }
            }
            _ => Upstream::SendToGroup {
                group,
                payload,
                metadata,
                ack_id,
                no_echo,
                ttl_seconds,
                age_seconds: 0,
                is_latest: false,
            },
        }
    }

    /// Checks that no attempt was executed after another, unless the guard was off or its period had ended.
    fn check(&self, world: &mut World, hub: usize) -> Check {
        let Some(session) = world.hubs[hub].oracle.sessions.get(&self.session) else {
            return Ok(());
        };
        let applied = |(ack_id, connected_us): &(AckId, u64)| {
            Some((*session.requests.get(ack_id)?, *connected_us))
        };
        let mut attempts: Vec<_> = self.attempts.iter().filter_map(applied).collect();
        attempts.sort_by_key(|(execution, _)| execution.offset);
        let is_own = |original| {
            attempts
                .iter()
                .any(|(execution, _)| execution.offset == original)
        };
        if !attempts
            .iter()
            .filter_map(|(execution, _)| execution.original)
            .all(is_own)
        {
            return Err(format!(
                "{} was suppressed as the retry of another request",
                self.marker
            ));
        }
        let mut executed = attempts
            .iter()
            .filter(|(execution, _)| execution.original.is_none());
        let (Some((first, _)), Some((second, connected_us))) = (executed.next(), executed.next())
        else {
            return Ok(());
        };
        if !first.is_guard_on {
            world.cover(Path::RetryUnguarded);
        } else if self.is_late || is_period_over(world, *connected_us, second.at_us) {
            world.cover(Path::RetryTooLate);
        } else {
            return Err(format!(
                "{} was executed twice despite the guard: {first:?}, {second:?}",
                self.marker
            ));
        }
        Ok(())
    }
}

/// Returns true if a guard period that began at `start_us` or later may have ended by `at_us`.
fn is_period_over(world: &World, start_us: u64, at_us: u64) -> bool {
    let period_seconds = world.rules_plan.retry_guard_seconds;
    at_us - start_us >= u64::from(period_seconds) * 1_000_000
}

impl Workload for RetryingPublisher {
    fn act(&mut self, link: &mut Link, world: &mut World) {
        let Some(session) = link.session_id().filter(|_| link.is_ready()).cloned() else {
            return;
        };
        if link.accepts_work(world) && self.open.len() < OPEN_MAX {
            for _ in 0..world.random.pick(&[0, 1, 1, 3]) {
                let kinds = [
                    Kind::Publish,
                    Kind::Publish,
                    Kind::PublishWithoutEcho,
                    Kind::Transaction,
                    Kind::Event,
                ];
                let session = session.clone();
                let marker = world.fresh_marker();
                let kind = world.random.pick(&kinds);
                self.open.push(Message {
                    session,
                    marker,
                    kind,
                    attempts: Vec::new(),
                    due_us: Some(0),
                    is_late: false,
                });
            }
        }
        for message in &mut self.open {
            if message
                .due_us
                .take_if(|due_us| *due_us <= world.now_us)
                .is_some()
            {
                let ack_id = link.next_ack_id();
                link.send(world, &message.request(ack_id));
                message.attempts.push((ack_id, link.connected_us));
            }
        }
    }

    fn on_response(&mut self, link: &mut Link, world: &mut World, response: Downstream) -> Check {
        let Downstream::Ack { ack_id, error, .. } = response else {
            return Ok(());
        };
        let awaits = |message: &Message| {
            message.due_us.is_none()
                && message
                    .attempts
                    .last()
                    .is_some_and(|(last, _)| *last == ack_id)
        };
        let Some(index) = self.open.iter().position(awaits) else {
            return Ok(());
        };
        self.open[index].is_late |= is_period_over(world, link.connected_us, world.now_us);
        match error.map(|error| error.name) {
            Some(ErrorName::InternalServerError | ErrorName::BadRequest) => {
                self.open[index].due_us = Some(0)
            }
            None | Some(ErrorName::Duplicate) if link.has_executed(world, ack_id) => {
                self.closed.push(self.open.remove(index));
            }
            other => {
                return Err(format!(
                    "{} was answered {other:?}",
                    self.open[index].marker
                ));
            }
        }
        Ok(())
    }

    fn on_socket_lost(&mut self, link: &mut Link, world: &mut World) {
        // The longest delay outlasts the shortest guard period.
        let delay_ms = world.random.pick(&[0, 0, 0, 1_000, 1_000, 5_000]);
        let due_us = world.now_us + delay_ms * 1_000;
        for message in &mut self.open {
            message.due_us = Some(due_us);
            message.is_late |= is_period_over(world, link.connected_us, world.now_us);
        }
    }

    fn on_session_lost(&mut self) {
        self.closed.append(&mut self.open);
    }

    fn is_busy(&self) -> bool {
        !self.open.is_empty()
    }

    fn finish(&self, link: &Link, world: &mut World) -> Check {
        self.closed
            .iter()
            .try_for_each(|message| message.check(world, link.hub))
    }
}
