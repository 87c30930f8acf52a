//! Writes one stream, as the application or over a socket. While there are faults it retries in other batches,
//! skips parts, sends keepalives, freezes for longer than a lease, and gives up without an end.
//!
//! A stream's metadata has a marker for itself and for its job, from which readers write the checker's events.

use oncewire_checker::{Event, StreamEnd, Streamed};
use oncewire_core::hub::{Action, AppendError, AppendStep, CommandError, StreamAppend};
use oncewire_core::log::{DeliveryId, Offset, SubscriptionError};
use oncewire_protocol::wire::{
    ConnectionId, ErrorName, Message, Metadata, Payload, PayloadKind, StreamAction, StreamError,
    StreamId, StreamLease, StreamOptions, SubscriptionName, Upstream,
};

use super::{Check, CommandResult, Link, ROOMS, group, text};
use crate::Failure;
use crate::coverage::Path;
use crate::heal::Stage;
use crate::oracle::streams::{Owner, Stream};
use crate::world::World;

const STREAM_KEY: &str = "stream";
const JOB_KEY: &str = "job";
/// Longer than any world lasts, also if its clock jumps.
const REMEMBER_SECONDS: u32 = 1_000_000;

/// The streams of one client.
#[derive(Default)]
pub struct Writers {
    active: Vec<Writer>,
    /// All streams that it has begun to write, other than impostors.
    all: Vec<Script>,
    /// The last record that it knows to have emptied the hub.
    emptied_at: Option<Offset>,
}

/// The intended content of a stream.
#[derive(Debug, Clone)]
struct Script {
    owner: Owner,
    id: StreamId,
    marker: String,
    options: StreamOptions,
    part_count: u64,
    error: Option<StreamError>,
}

struct Writer {
    script: Script,
    job: Option<(SubscriptionName, DeliveryId)>,
    /// True if another stream has parts under its id.
    is_impostor: bool,
    /// The number of the next part to write. On a socket, 0 stands for the start.
    next: u64,
    frozen_until_us: u64,
    request: Option<StreamAppend>,
    /// The command in flight, and the request's answer if that command succeeds.
    command: Option<(u64, Option<u64>)>,
    is_done: bool,
}

impl Writers {
    /// Returns the number of streams that it is still writing.
    pub fn count(&self) -> usize {
        self.active.len()
    }

    /// Begins a stream of the application that answers no job.
    pub fn begin(&mut self, link: &Link, world: &mut World) {
        let script = Script::draw(world);
        script.cancel_sometimes(link, world);
        self.all.push(script.clone());
        self.active.push(Writer::new(script));
    }

    /// Begins a second stream under the id of one that has parts, if it picks such a stream.
    pub fn begin_impostor(&mut self, link: &Link, world: &mut World) {
        self.follow_emptying(link, world);
        if self.all.is_empty() {
            return;
        }
        let mut script = self.all[world.random.index(self.all.len())].clone();
        let logged = script.logged(link, world);
        if logged.is_some_and(|logged| !logged.parts.is_empty()) {
            script.marker = world.fresh_marker();
            self.active.push(Writer {
                is_impostor: true,
                ..Writer::new(script)
            });
        }
    }

    /// Begins the answer to a job, over the socket of `session` or else as the application.
    pub fn answer(
        &mut self,
        link: &Link,
        world: &mut World,
        (name, delivery): (SubscriptionName, DeliveryId),
        session: Option<ConnectionId>,
    ) {
        let mut script = Script::draw(world);
        let jobs = &world.hubs[link.hub].oracle.subscriptions;
        let key = delivery.key;
        // A subscription that is created again may get the same messages as new jobs.
        let created = jobs.get(&name).map_or(0, |queue| queue.created.0);
        let job = format!("j{created}.{}.{}", key.serial, key.part);
        let has_stream = |other: &Script| other.options.lease == lease_of(&name, delivery);
        if jobs.has_lease(&name, delivery) && !self.all.iter().any(has_stream) {
            script.id = StreamId::new(&job);
        }
        let options = &mut script.options;
        options.group = group(ROOMS[key.serial as usize % ROOMS.len()]);
        options.lease = lease_of(&name, delivery);
        options.metadata =
            Metadata::new([(STREAM_KEY, &script.marker), (JOB_KEY, &job)]).unwrap_or_default();
        script.owner = match session {
            Some(id) => Owner::Session(id),
            None => Owner::Application(options.group.clone(), options.lease.clone()),
        };
        script.cancel_sometimes(link, world);
        // On a socket, the parts of an earlier attempt would be taken for this one's.
        self.active
            .retain(|other| other.script.owner != script.owner || other.script.id != script.id);
        self.all.push(script.clone());
        self.active.push(Writer {
            job: Some((name, delivery)),
            ..Writer::new(script)
        });
    }

    /// Gives up the streams that the hub has forgotten, if it has been emptied. The writers of those that it has
    /// cancelled go on, and must be refused.
    fn follow_emptying(&mut self, link: &Link, world: &World) {
        let emptied_at = world.hubs[link.hub].oracle.emptied_at();
        if std::mem::replace(&mut self.emptied_at, emptied_at) == emptied_at {
            return;
        }
        self.all.clear();
        self.active.retain(|writer| {
            let end = writer.script.logged(link, world).and_then(|it| it.end);
            !writer.is_impostor && matches!(end, Some((_, Some(ErrorName::Cancelled))))
        });
    }

    pub fn act(&mut self, link: &Link, world: &mut World) {
        self.follow_emptying(link, world);
        for writer in &mut self.active {
            if let Err(what) = writer.act(link, world) {
                world.fail(Failure::Oracle(format!("client {}: {what}", link.actor)));
            }
        }
        self.active.retain(|writer| !writer.is_done);
    }

    /// Handles the result of a command, if it is a writer's.
    pub fn on_command_done(
        &mut self,
        link: &Link,
        world: &mut World,
        command: u64,
        result: CommandResult,
    ) -> Check {
        self.follow_emptying(link, world);
        for writer in &mut self.active {
            if let Some((_, expected)) = writer.command.take_if(|(own, _)| *own == command) {
                return writer.on_command_done(link, world, result, expected);
            }
        }
        Ok(())
    }

    /// Makes the writers on the socket send everything again.
    pub fn on_socket_lost(&mut self) {
        for writer in &mut self.active {
            if matches!(writer.script.owner, Owner::Session(_)) {
                writer.next = 0;
            }
        }
    }

    /// Checks that each stream was published at most once, with its own text, and is whole unless it has an error.
    pub fn finish(&self, link: &Link, world: &World) -> Check {
        let ended = &world.hubs[link.hub].oracle.streams.ended;
        for script in &self.all {
            let logged = ended.get(&(script.owner.clone(), script.id.clone()));
            let mut own = logged.into_iter().flatten();
            let Some(stream) = own.find(|it| it.metadata == script.options.metadata) else {
                continue;
            };
            let count = stream.parts.len() as u64;
            let expected = (1..=count).map(|number| script.part(number).bytes);
            let is_complete = matches!(stream.end, Some((_, None)));
            if own.any(|it| it.metadata == script.options.metadata)
                || !expected.eq(stream.parts.iter().cloned())
                || (is_complete && (count != script.part_count || script.error.is_some()))
            {
                return Err(format!("it wrote {script:?}, but the log has {logged:?}"));
            }
        }
        Ok(())
    }
}

fn lease_of(name: &SubscriptionName, delivery: DeliveryId) -> Option<StreamLease> {
    Some(StreamLease {
        subscription: name.to_string(),
        delivery: delivery.to_string(),
    })
}

impl Script {
    fn draw(world: &mut World) -> Self {
        let marker = world.fresh_marker();
        let random = &mut world.random;
        let room = group(random.pick(&ROOMS));
        let options = StreamOptions {
            idle_timeout_ms: random.pick(&[1_000, 3_000, 20_000]),
            metadata: Metadata::new([(STREAM_KEY, &marker)]).unwrap_or_default(),
            ..StreamOptions::new(room.clone())
        };
        let error = || StreamError::new(ErrorName::UserError, "failed");
        Self {
            owner: Owner::Application(room, None),
            id: StreamId::new(&marker),
            marker,
            options,
            part_count: random.pick(&[0, 1, 4, 12]),
            error: random.permille(150).then(error),
        }
    }

    /// May send a cancel that races with the stream's start.
    fn cancel_sometimes(&self, link: &Link, world: &mut World) {
        if world.random.permille(60) {
            let group = self.options.group.clone();
            let action = Action::cancel_streams(group, self.id.clone(), REMEMBER_SECONDS);
            link.send_command(world, action);
        }
    }

    /// Returns a part. Some are binary, and so can't be joined.
    fn part(&self, number: u64) -> Payload {
        let mut payload = text(format!("{}:{number} ", self.marker));
        if number.is_multiple_of(7) {
            payload.kind = PayloadKind::Binary;
        }
        payload
    }

    fn logged<'a>(&self, link: &Link, world: &'a World) -> Option<&'a Stream> {
        let streams = &world.hubs[link.hub].oracle.streams;
        streams.latest(self.owner.clone(), &self.id)
    }
}

impl Writer {
    fn new(script: Script) -> Self {
        Self {
            next: u64::from(!matches!(script.owner, Owner::Session(_))),
            script,
            job: None,
            is_impostor: false,
            frozen_until_us: 0,
            request: None,
            command: None,
            is_done: false,
        }
    }

    fn act(&mut self, link: &Link, world: &mut World) -> Check {
        if world.stage == Stage::Faulty {
            if world.random.permille(40) {
                self.frozen_until_us = world.now_us + world.random.pick(&[1_500_000, 6_000_000]);
            }
            self.is_done |= world.random.permille(10);
            if world.now_us < self.frozen_until_us {
                return Ok(());
            }
        }
        if let Owner::Session(session) = &self.script.owner {
            self.is_done |= link.session_id() != Some(session);
            self.write_to_socket(link, world);
            return Ok(());
        }
        if let Some((command, _)) = self.command {
            if world.commands.contains_key(&command) && !world.random.permille(100) {
                return Ok(());
            }
            // The gateway has died or is slow, so the request may or may not be stored.
            self.command = None;
            self.request = None;
        }
        self.append(link, world)
    }

    /// Sends the next steps. It ignores the responses, like a worker that does not notice that it is stale.
    fn write_to_socket(&mut self, link: &Link, world: &mut World) {
        let script = &self.script;
        for _ in 0..world.random.pick(&[1, 2, 5]) {
            if self.is_done || !link.is_ready() {
                return;
            }
            let is_keepalive = self.next > 0 && world.random.permille(100);
            let action = match self.next {
                _ if is_keepalive => StreamAction::KeepAlive,
                0 => StreamAction::Start(Box::new(script.options.clone())),
                number if number <= script.part_count => StreamAction::Part {
                    number,
                    payload: script.part(number),
                },
                _ => StreamAction::End(script.error.clone().map(Box::new)),
            };
            self.is_done = matches!(action, StreamAction::End(_));
            self.next += u64::from(!is_keepalive);
            let request = Upstream::Stream {
                stream_id: script.id.clone(),
                action,
                ack_id: None,
            };
            link.send(world, &request);
        }
    }

    fn draw_request(&self, world: &mut World) -> StreamAppend {
        let script = &self.script;
        let options = &script.options;
        let random = &mut world.random;
        let after_last = script.part_count + 1;
        let shift = random.pick(&[0, 0, 0, 0, 0, 0, -1, -3, 1]);
        let mut from = self.next.saturating_add_signed(shift).clamp(1, after_last);
        let mut count = random.pick(&[0, 1, 2, 5, 5]);
        if self.is_impostor {
            from = 1;
            count = count.max(1);
        }
        let next = after_last.min(from + count);
        let is_end = next == after_last && random.permille(800);
        let is_keepalive = from > 1 && next == from && !is_end;
        StreamAppend {
            group: options.group.clone(),
            id: script.id.clone(),
            from: (!is_keepalive).then_some(from),
            parts: (from..next).map(|number| script.part(number)).collect(),
            end: is_end.then(|| script.error.clone()),
            idle_timeout_ms: (from == 1).then_some(options.idle_timeout_ms),
            metadata: (from == 1).then(|| options.metadata.clone()),
            lease: options.lease.clone(),
            remember_seconds: REMEMBER_SECONDS,
        }
    }

    /// Takes the next step of the current request, or of a new one, at a random gateway.
    fn append(&mut self, link: &Link, world: &mut World) -> Check {
        let Some(at) = link.random_location(world) else {
            return Ok(());
        };
        let request = self.request.take();
        let request = request.unwrap_or_else(|| self.draw_request(world));
        let hub = world.nodes[at].task().hub();
        if self.is_done || !hub.is_live() {
            return Ok(());
        }
        match hub.plan_append(&request, world.hub_time(at)) {
            Ok(AppendStep::Done { expected }) => {
                world.cover(Path::AppendRepeated);
                return self.on_stored(link, world, &request, expected);
            }
            Ok(AppendStep::Execute { action, expected }) => {
                self.command = Some((link.send_command_to(world, at, action), expected));
            }
            Err(error) if world.is_caught_up(at) => {
                return self.on_refused(link, world, &request, &error);
            }
            Err(_) => {}
        }
        self.request = Some(request);
        Ok(())
    }

    fn on_command_done(
        &mut self,
        link: &Link,
        world: &mut World,
        result: CommandResult,
        expected: Option<u64>,
    ) -> Check {
        match result {
            Ok(_) => {
                if let Some(expected) = expected
                    && let Some(request) = self.request.take()
                {
                    return self.on_stored(link, world, &request, expected);
                }
                return self.append(link, world);
            }
            Err(CommandError::Outdated | CommandError::Subscription(SubscriptionError::Stale)) => {}
            Err(CommandError::Unavailable) if world.stage == Stage::Faulty => self.request = None,
            Err(CommandError::Unavailable | CommandError::ProducerFenced) => self.is_done = true,
            Err(error) => return Err(format!("{:?} was answered {error:?}", self.request)),
        }
        Ok(())
    }

    /// Checks that the log has all of a request that has succeeded.
    fn on_stored(
        &mut self,
        link: &Link,
        world: &mut World,
        request: &StreamAppend,
        expected: u64,
    ) -> Check {
        let logged = self.script.logged(link, world);
        let is_stored = logged.is_some_and(|logged| {
            let skipped = request.from.unwrap_or(1) - 1;
            let range = skipped as usize..expected as usize - 1;
            let parts: Vec<_> = request.parts.iter().map(|it| it.bytes.clone()).collect();
            let stored = logged.parts.get(range);
            stored.is_some_and(|stored| stored.starts_with(&parts))
                && (request.end.is_none() || has_end_of(logged, request))
        });
        if !is_stored {
            return Err(format!(
                "{request:?} got {expected}, but is not in {logged:?}"
            ));
        }
        self.next = expected;
        // Otherwise the response is lost.
        self.is_done |= request.end.is_some() && world.random.permille(700);
        Ok(())
    }

    /// Checks the refusal by a gateway that has applied the same records as the oracle.
    fn on_refused(
        &mut self,
        link: &Link,
        world: &mut World,
        request: &StreamAppend,
        error: &AppendError,
    ) -> Check {
        let logged = self.script.logged(link, world);
        let next = logged.map_or(1, |logged| logged.parts.len() as u64 + 1);
        let jobs = &world.hubs[link.hub].oracle.subscriptions;
        let is_stale = |(name, delivery): &(_, _)| !jobs.has_lease(name, *delivery);
        let (is_right, path) = match error {
            AppendError::Gap { expected } => {
                let has_gap = request.from.map_or(logged.is_none(), |from| from > next);
                (has_gap && *expected == next, Path::AppendGap)
            }
            AppendError::Conflict { .. } => (self.is_impostor, Path::AppendConflict),
            AppendError::Ended { expected, error } => {
                let name = error.as_ref().map(|error| error.name);
                let has_ended = logged.is_some_and(|logged| {
                    let end = logged.end.map(|(_, error)| error);
                    end.or(logged.closing.map(Some)) == Some(name) && !has_end_of(logged, request)
                });
                (has_ended && *expected == next, Path::AppendAfterEnd)
            }
            AppendError::Stale => {
                let has_no_lease = self.job.as_ref().is_some_and(is_stale);
                (logged.is_none() && has_no_lease, Path::AppendStale)
            }
            AppendError::TooLong => return Err(format!("{request:?} is called too long")),
        };
        if !is_right {
            return Err(format!(
                "{request:?} got {error:?}, but the log has {logged:?}"
            ));
        }
        world.cover(path);
        self.next = next;
        self.is_done |= path != Path::AppendGap;
        Ok(())
    }
}

/// Returns true if a stream has ended in the way that `request` asks for.
fn has_end_of(logged: &Stream, request: &StreamAppend) -> bool {
    let Some(((_, error), own_error)) = logged.end.zip(request.end.as_ref()) else {
        return false;
    };
    error == own_error.as_ref().map(|error| error.name)
}

/// Cancels a random open stream, if there is one.
pub fn cancel_stream(link: &Link, world: &mut World) {
    let open = &world.hubs[link.hub].oracle.streams.open;
    let index = world.random.index(open.len().max(1));
    if let Some(((_, id), stream)) = open.iter().nth(index) {
        let pending_seconds = world.random.pick(&[0, REMEMBER_SECONDS]);
        let action = Action::cancel_streams(stream.group.clone(), id.clone(), pending_seconds);
        link.send_command(world, action);
    }
}

/// Returns the checker's event for a message of a writer's stream.
///
/// Emptying a hub frees the ids of its streams. So a request that a frozen gateway stores afterwards starts another
/// stream, although it has the same marker. Only the sessions that open after the emptying can read that stream.
pub fn streamed_event(link: &Link, world: &World, message: &Message) -> Option<Event> {
    let reader = link.session_id()?;
    let part = message.stream()?;
    let emptyings = world.hubs[link.hub].oracle.emptyings_before(reader);
    let marker = |key| message.metadata.get_ignoring_case(key).map(str::to_owned);
    let text = String::from_utf8_lossy(&message.payload.bytes).into_owned();
    let end = match part.error {
        Some(_) => StreamEnd::Aborted,
        None => StreamEnd::Complete,
    };
    Some(Event::Streamed(Streamed {
        connection: reader.to_string(),
        stream: format!("{}.{emptyings}", marker(STREAM_KEY)?),
        job: marker(JOB_KEY),
        number: part.number,
        parts: (part.parts > 1).then_some(part.parts.into()),
        text: (!part.is_end).then_some(text),
        end: part.is_end.then_some(end),
    }))
}
