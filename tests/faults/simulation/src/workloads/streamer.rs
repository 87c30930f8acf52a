//! A client that publishes streams much as the JavaScript SDK does. After a resume it waits for a second
//! `connected`, and then sends everything that was not acknowledged again.

use std::collections::BTreeMap;

use oncewire_protocol::wire::{
    ConnectionId, Downstream, ErrorName, GroupName, Payload, StreamAction, StreamId, StreamOptions,
    Upstream,
};

use super::{Check, Link, ROOMS, Workload, group, text};
use crate::coverage::Path;
use crate::fault_profile::Fault;
use crate::heal::Stage;
use crate::oracle::streams::Owner;
use crate::world::World;

/// The maximum number of streams that are not closed.
const OPEN_MAX: usize = 3;

#[derive(Default)]
pub struct Streamer {
    open: BTreeMap<StreamId, Outgoing>,
    /// All streams, each with its session and the number of parts that it should have.
    all: Vec<(ConnectionId, StreamId, u64)>,
    /// True from the loss of a socket until `connected` comes again.
    awaits_connected: bool,
}

/// A stream that the gateway has not closed. Its *steps* are the start, the parts and the end.
struct Outgoing {
    options: StreamOptions,
    part_count: u64,
    /// The number of steps that the application has written so far.
    written: u64,
    /// The number of steps after which the application forgets the stream, which then times out.
    written_max: u64,
    /// The number of steps that are acknowledged or were sent on this socket.
    sent: u64,
    acknowledged: u64,
}

fn part(id: &StreamId, number: u64) -> Payload {
    text(format!("{id}:{number}"))
}

impl Streamer {
    fn start(&mut self, session: ConnectionId, world: &mut World) {
        let id = StreamId::new(&world.fresh_marker());
        let random = &mut world.random;
        let room: GroupName = group(random.pick(&ROOMS));
        let options = StreamOptions {
            no_echo: random.permille(300),
            ttl_seconds: random.pick(&[0, 0, 0, 1]),
            idle_timeout_ms: random.pick(&[1_000, 3_000, 20_000, 20_000]),
            ..StreamOptions::new(room)
        };
        let part_count = random.pick(&[0, 1, 5, 20]);
        let written_max = if random.permille(100) {
            1 + random.below(part_count)
        } else {
            part_count + 2
        };
        self.all.push((session, id.clone(), part_count));
        self.open.insert(
            id,
            Outgoing {
                options,
                part_count,
                written: 1,
                written_max,
                sent: 0,
                acknowledged: 0,
            },
        );
    }
}

impl Workload for Streamer {
    fn act(&mut self, link: &mut Link, world: &mut World) {
        let Some(session) = link.session_id().filter(|_| link.is_ready()).cloned() else {
            return;
        };
        if link.accepts_work(world) && self.open.len() < OPEN_MAX && world.random.permille(500) {
            self.start(session.clone(), world);
        }
        // A gateway need not report an end that is older than the session's retention.
        let may_be_forgotten =
            !world.profile.keeps_sessions(link.hub) || world.profile.has(Fault::ClockForward);
        for (id, stream) in &mut self.open {
            stream.written = stream
                .written_max
                .min(stream.written + world.random.pick(&[0, 1, 1, 4]));
            let streams = &world.hubs[link.hub].oracle.streams;
            let logged = streams.latest(Owner::Session(session.clone()), id);
            // A start that follows another request for its stream on the same socket begins a new stream.
            let is_started = stream.sent > 0;
            if may_be_forgotten
                && is_started
                && world.stage != Stage::Faulty
                && logged.is_some_and(|it| it.end.is_some())
            {
                link.send(
                    world,
                    &Upstream::Stream {
                        stream_id: id.clone(),
                        action: StreamAction::KeepAlive,
                        ack_id: None,
                    },
                );
            }
            if self.awaits_connected && stream.acknowledged > 0 {
                continue;
            }
            for step in std::mem::replace(&mut stream.sent, stream.written)..stream.written {
                let action = match step {
                    0 => StreamAction::Start(Box::new(stream.options.clone())),
                    _ if step > stream.part_count => StreamAction::End(None),
                    number => StreamAction::Part {
                        number,
                        payload: part(id, number),
                    },
                };
                link.send(
                    world,
                    &Upstream::Stream {
                        stream_id: id.clone(),
                        action,
                        ack_id: None,
                    },
                );
            }
        }
        if world.stage == Stage::Faulty && world.random.permille(15) {
            link.abandon_session(world);
            self.on_session_lost();
        }
    }

    fn on_response(&mut self, link: &mut Link, world: &mut World, response: Downstream) -> Check {
        let logged = |id| {
            world.hubs[link.hub]
                .oracle
                .streams
                .latest(Owner::Session(link.session_id()?.clone()), id)
        };
        match &response {
            Downstream::Connected { .. } => self.awaits_connected = false,
            Downstream::StreamAck {
                stream_id,
                next_number,
            } => {
                let Some(stream) = self.open.get_mut(stream_id) else {
                    return Ok(());
                };
                let stored_steps =
                    logged(stream_id).map_or(0, |logged| logged.parts.len() as u64 + 1);
                if !(stream.acknowledged..=stored_steps).contains(next_number) {
                    return Err(format!(
                        "{response:?} follows {}, with {stored_steps} stored",
                        stream.acknowledged
                    ));
                }
                (stream.acknowledged, stream.sent) = (*next_number, stream.sent.max(*next_number));
            }
            Downstream::StreamNack { .. } => {
                return Err(format!("it sent no gap, but got {response:?}"));
            }
            Downstream::StreamClosed { stream_id, error }
                if self.open.remove(stream_id).is_some() =>
            {
                if error.is_none()
                    && !logged(stream_id).is_some_and(|it| matches!(it.end, Some((_, None))))
                {
                    return Err(format!(
                        "{stream_id} was closed normally, but is {:?}",
                        logged(stream_id)
                    ));
                }
                match error.as_ref().map(|error| error.name) {
                    None => world.cover(Path::StreamCompleted),
                    Some(ErrorName::InternalServerError) => world.cover(Path::StreamFailed),
                    Some(ErrorName::IdleTimeout | ErrorName::StreamNotFound) => {}
                    Some(ErrorName::Cancelled)
                        if logged(stream_id).is_some_and(|it| it.closing.is_some()) => {}
                    Some(_) => return Err(format!("it got {response:?}")),
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn on_socket_lost(&mut self, _link: &mut Link, _world: &mut World) {
        self.awaits_connected = true;
        self.open
            .values_mut()
            .for_each(|stream| stream.sent = stream.acknowledged);
    }

    fn on_session_lost(&mut self) {
        self.open.clear();
    }

    fn has_streams(&self) -> bool {
        true
    }

    fn is_busy(&self) -> bool {
        !self.open.is_empty()
    }

    /// Checks that each stream was published at most once, has ended, and has all its parts unless its end
    /// has an error.
    fn finish(&self, link: &Link, world: &mut World) -> Check {
        let retention_seconds = world.profile.settings[link.hub].session_retention_seconds;
        for (session, id, part_count) in &self.all {
            let Some(copies) = world.hubs[link.hub]
                .oracle
                .streams
                .ended
                .get(&(Owner::Session(session.clone()), id.clone()))
            else {
                continue;
            };
            for (index, copy) in copies.iter().enumerate() {
                let is_valid = copy.end.is_some_and(|(ended_at, error)| {
                    let forgotten_at = ended_at.plus_seconds(retention_seconds.into());
                    (error.is_some() || copy.parts.len() as u64 == *part_count)
                        && copies
                            .get(index + 1)
                            .is_none_or(|next| next.started_at >= forgotten_at)
                });
                if !is_valid
                    || !copy
                        .parts
                        .iter()
                        .zip(1..)
                        .all(|(bytes, n)| *bytes == part(id, n).bytes)
                {
                    return Err(format!(
                        "{id} of {session} has {part_count} parts, but the log has {copies:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}
