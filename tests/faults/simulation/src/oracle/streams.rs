//! The oracle's streams: each one that was ever started, with its parts and its end.
//!
//! The application's streams are remembered for longer than a world lasts, so their ids are free again only once the hub
//! is emptied. Pending cancels last as long.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use oncewire_core::log::{
    self, Body, CommandRecord, DeliveryId, MessageRef, Offset, Record, Settlement, StreamChange,
    Streamed, SubscriptionRecord, Time,
};
use oncewire_protocol::wire::{
    ConnectionId, ErrorName, GroupName, Metadata, Outcome, StreamId, StreamLease, SubscriptionName,
};

use super::subscriptions::Subscriptions;
use crate::cluster::SKEW_MS_MAX;
use crate::coverage::Path;

/// `Err` describes the invariant that a record violates.
type Check<T = ()> = Result<T, &'static str>;

/// The scope of a stream's id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    Session(ConnectionId),
    Application(GroupName, Option<StreamLease>),
}

/// All streams, by owner and id.
#[derive(Default)]
pub struct Streams {
    pub open: BTreeMap<(Owner, StreamId), Stream>,
    /// A session may use an id again, so each has a list, oldest first.
    pub ended: BTreeMap<(Owner, StreamId), Vec<Stream>>,
    /// The cancels that wait for their streams.
    pending: BTreeSet<(GroupName, StreamId)>,
    /// The hub's time until which the last stream with an id is known to be complete or cancelled.
    finished: BTreeMap<(GroupName, StreamId), Time>,
    /// The coverage paths that have been taken, and have not been counted yet.
    pub paths: Vec<Path>,
}

/// One stream.
#[derive(Debug)]
pub struct Stream {
    pub group: GroupName,
    pub metadata: Metadata,
    lease: Option<(SubscriptionName, DeliveryId)>,
    start_offset: Offset,
    /// The offset of the record of its first part.
    pub first_offset: Option<Offset>,
    /// The hub's time at its start.
    pub started_at: Time,
    /// The time from which its idle timeout counts at the earliest.
    active_at: Time,
    pub parts: Vec<Bytes>,
    /// The time for which it is known once it is complete or cancelled, in seconds.
    known_seconds: u64,
    /// The error with which it must end, once it has been cancelled or has lost its lease.
    pub closing: Option<ErrorName>,
    /// The hub's time at its end, and the error if it did not end normally.
    pub end: Option<(Time, Option<ErrorName>)>,
}

impl Streams {
    /// Returns the latest stream with this id.
    pub fn latest(&self, owner: Owner, id: &StreamId) -> Option<&Stream> {
        let key = (owner, id.clone());
        self.open.get(&key).or_else(|| self.ended.get(&key)?.last())
    }

    /// Returns the places of the first parts of a group's open streams.
    pub fn first_places_in(&self, group: &GroupName) -> Vec<MessageRef> {
        let open = self.open.values().filter(|open| open.group == *group);
        let offsets = open.filter_map(|open| open.first_offset);
        offsets.map(MessageRef::at).collect()
    }

    /// Fails if a record must be ignored, because it offers a job whose last attempt has an open stream.
    pub fn admit(&self, body: &Body) -> Result<(), Option<Path>> {
        let Body::Subscription(SubscriptionRecord::Assigned(assigned)) = body else {
            return Ok(());
        };
        for (name, delivery) in self.open.values().filter_map(|open| open.lease.as_ref()) {
            let mut messages = assigned.messages.iter();
            if *name == assigned.subscription && messages.any(|it| it.key == delivery.key) {
                return Err(None);
            }
        }
        Ok(())
    }

    /// Returns true if a step in `record` takes effect.
    pub fn accepts(&self, streamed: &Streamed, record: &Record, jobs: &Subscriptions) -> bool {
        let stream = &streamed.stream;
        let key = key_of(stream);
        let is_application = stream.connection_id.is_none();
        let Some(open) = self.open.get(&key) else {
            return streamed.change == StreamChange::Start
                && !(is_application && self.ended.contains_key(&key))
                && lease_of(stream).is_none_or(|(name, delivery)| jobs.has_lease(&name, delivery));
        };
        let error = streamed.error().map(|error| error.name);
        if open.parts.len() as u64 + 1 != streamed.number
            || (open.closing.is_some() && open.closing != error)
        {
            return false;
        }
        match streamed.change {
            StreamChange::Start => false,
            StreamChange::Parts(_) => true,
            StreamChange::End { start_offset, .. } => {
                // The leader may not have read a keepalive yet.
                let is_kept_alive = is_application
                    && error == Some(ErrorName::IdleTimeout)
                    && record.time < open.idle_at(stream);
                !is_kept_alive && start_offset.is_none_or(|start| start == open.start_offset)
            }
        }
    }

    /// Applies an accepted step at `offset` and the hub's `time`. `has_writer` is false if the stream's session
    /// has ended.
    pub fn apply(
        &mut self,
        streamed: &Streamed,
        record: &Record,
        (offset, time): (Offset, Time),
        has_writer: bool,
        jobs: &mut Subscriptions,
    ) -> Check {
        let stream = &streamed.stream;
        let key = key_of(stream);
        let open = self.open.entry(key.clone()).or_insert_with(|| Stream {
            group: stream.options.group.clone(),
            metadata: stream.options.metadata.clone(),
            lease: lease_of(stream),
            start_offset: offset,
            first_offset: None,
            started_at: time,
            active_at: record.time,
            parts: Vec::new(),
            known_seconds: match stream.connection_id {
                Some(_) => 300,
                None => stream.remember_seconds.into(),
            },
            closing: None,
            end: None,
        });
        let name = (open.group.clone(), stream.id.clone());
        if streamed.change == StreamChange::Start {
            self.finished.remove(&name);
            if self.pending.remove(&name) {
                self.paths.push(Path::StreamStoppedAtStart);
                self.finished
                    .insert(name, time.plus_seconds(open.known_seconds));
                open.closing = Some(ErrorName::Cancelled);
                return open.settle(Outcome::Complete, offset, time, jobs);
            }
        }
        let parts = streamed.parts();
        open.parts
            .extend(parts.iter().map(|part| part.bytes.clone()));
        if !parts.is_empty() {
            open.first_offset.get_or_insert(offset);
        }
        if !streamed.is_end() {
            if stream.connection_id.is_none() {
                open.active_at = time;
            } else if !parts.is_empty() {
                open.active_at = record.time;
            }
            return open.settle(Outcome::Renew, offset, time, jobs);
        }
        let error = streamed.error().map(|error| error.name);
        self.paths
            .extend(open.check_end(streamed, record.time, has_writer)?);
        let outcome = error.map_or(Outcome::Complete, |_| Outcome::Abandon);
        open.settle(outcome, offset, time, jobs)?;
        if error.is_none() {
            self.finished
                .insert(name, time.plus_seconds(open.known_seconds));
        }
        open.end = Some((time, error));
        let ended = self.open.remove(&key);
        self.ended.entry(key).or_default().extend(ended);
        Ok(())
    }

    /// Applies the application's cancellation at `offset` and the hub's `time`.
    pub fn cancel(
        &mut self,
        record: &CommandRecord,
        (offset, time): (Offset, Time),
        jobs: &mut Subscriptions,
    ) -> Check {
        let CommandRecord::StreamsCancelled {
            group,
            id,
            pending_seconds,
        } = record
        else {
            return Ok(());
        };
        let name = (group.clone(), id.clone());
        for ((_, own_id), open) in &mut self.open {
            if own_id == id && open.group == *group && open.closing.is_none() {
                open.closing = Some(ErrorName::Cancelled);
                open.settle(Outcome::Complete, offset, time, jobs)?;
                self.finished
                    .insert(name.clone(), time.plus_seconds(open.known_seconds));
            }
        }
        if *pending_seconds > 0 && self.finished.get(&name).is_none_or(|until| *until <= time) {
            self.pending.insert(name);
        }
        Ok(())
    }

    /// Forgets the application's ended streams, and cancels all open ones at the hub's `time`.
    pub fn empty(&mut self, time: Time) {
        // A session's client may still read acks that were sent before.
        self.ended
            .retain(|(owner, _), _| matches!(owner, Owner::Session(_)));
        self.pending.clear();
        self.finished.clear();
        for (key, mut open) in std::mem::take(&mut self.open) {
            open.end = Some((time, Some(ErrorName::Cancelled)));
            self.ended.entry(key).or_default().push(open);
        }
    }

    /// Notes that the hub was down for `ms`, in which it forgets nothing.
    pub fn add_downtime(&mut self, ms: u64) {
        for until in self.finished.values_mut() {
            *until = until.plus_ms(ms);
        }
    }

    /// Closes the streams whose leases have ended.
    pub fn close_stale(&mut self, jobs: &Subscriptions) {
        for open in self.open.values_mut() {
            if let Some((name, delivery)) = &open.lease
                && !jobs.has_lease(name, *delivery)
            {
                open.closing.get_or_insert(ErrorName::Stale);
            }
        }
    }
}

impl Stream {
    fn idle_at(&self, stream: &log::Stream) -> Time {
        self.active_at
            .plus_ms(stream.options.idle_timeout_ms.into())
    }

    /// Settles the stream's lease, if it has a current one.
    fn settle(
        &self,
        outcome: Outcome,
        offset: Offset,
        time: Time,
        jobs: &mut Subscriptions,
    ) -> Check {
        let Some((subscription, delivery)) = self.lease.clone() else {
            return Ok(());
        };
        if !jobs.has_lease(&subscription, delivery) {
            return Ok(());
        }
        let settlement = Settlement {
            subscription,
            delivery,
            outcome,
            delay_seconds: None,
            reason: None,
        };
        jobs.settle(&settlement, MessageRef::at(offset), time)
    }

    /// Checks that an end with the timestamp `at` has a valid reason.
    fn check_end(&self, end: &Streamed, at: Time, has_writer: bool) -> Check<Option<Path>> {
        let has_lease = self.lease.is_some();
        let path = match end.error().map(|error| error.name) {
            None if has_lease => Path::JobAnswered,
            Some(ErrorName::Cancelled) if self.closing.is_some() && has_lease => Path::JobStopped,
            Some(ErrorName::Cancelled) if self.closing.is_some() => Path::StreamStopped,
            Some(ErrorName::Stale) if self.closing.is_some() => Path::StreamLostLease,
            Some(ErrorName::Cancelled) if !has_writer && !has_lease => Path::StreamCancelled,
            Some(ErrorName::Stale) if !has_writer && has_lease => Path::StreamLostLease,
            Some(ErrorName::Cancelled | ErrorName::Stale) => {
                return Err("a stream was cancelled or called stale without a reason");
            }
            Some(ErrorName::IdleTimeout) if at.plus_ms(SKEW_MS_MAX) < self.idle_at(&end.stream) => {
                return Err("a stream timed out too early");
            }
            Some(ErrorName::IdleTimeout) if end.stream.connection_id.is_none() => {
                Path::ApplicationStreamTimedOut
            }
            Some(ErrorName::IdleTimeout) => Path::StreamTimedOut,
            _ => return Ok(None),
        };
        Ok(Some(path))
    }
}

pub fn key_of(stream: &log::Stream) -> (Owner, StreamId) {
    let options = &stream.options;
    let owner = match &stream.connection_id {
        Some(id) => Owner::Session(id.clone()),
        None => Owner::Application(options.group.clone(), options.lease.clone()),
    };
    (owner, stream.id.clone())
}

pub(super) fn lease_of(stream: &log::Stream) -> Option<(SubscriptionName, DeliveryId)> {
    let lease = stream.options.lease.as_ref()?;
    let name = SubscriptionName::new(&lease.subscription).ok()?;
    Some((name, DeliveryId::parse(&lease.delivery)?))
}
