//! The open streams of a hub, and the ends of the application's streams.
//!
//! The open streams are hub-wide state, because they decide whether a record reaches other sessions (R4). A
//! part or end takes effect only at exactly the stream's next number. So whichever gateways append a stream's
//! records, only one end takes effect, and no part after that end does.
//!
//! A terminal message must be built from a record of its own stream. So a record that ends a lease or cancels
//! streams only marks them as closing, which freezes their numbers. The leader then appends their ends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::cancels::Cancels;
use super::ends::{RememberedStreams, part_hash};
use crate::hub::base::verdict::IgnoreReason;
use crate::hub::features::HubState;
use crate::hub::features::state::{LogEntry, NewRecord, State, StoredState};
use crate::log::{
    AckRecord, Assigned, Body, CommandRecord, HubCheckpoint, MessageKey, MessageRecord, Offset,
    OpenStream, OpenStreamsById, Stream, StreamChange, StreamOwner, Streamed, SubscriptionError,
    SubscriptionRecord, Time,
};
use crate::session::{Holdings, MemoryBudget, Principal, Rejection};
use crate::wire::{ConnectionId, ErrorName, GroupName, Outcome, StreamId, SubscriptionName};

/// The approximate memory of an open stream's entries in the maps, in bytes.
const ENTRY_BYTES: usize = 512;

/// Identifies an open stream.
type StreamKey = (StreamOwner, StreamId);

/// The open streams. A stream stays here after its session has ended, until the leader ends it.
#[derive(Debug, Default)]
pub struct OpenStreams {
    /// Has only the owners with at least one open stream.
    by_owner: BTreeMap<StreamOwner, OpenStreamsById>,
    by_group: Index<GroupName>,
    /// The streams that have a lease, by the message that is leased.
    by_job: Index<(SubscriptionName, MessageKey)>,
    /// The streams that wait for the leader to end them.
    closing: BTreeSet<StreamKey>,
    len: usize,
    /// The bytes of each principal's streams.
    holdings: Holdings,
    pub(super) ends: RememberedStreams,
    pub cancels: Cancels,
}

/// Finds streams by a property that several may share.
#[derive(Debug)]
struct Index<K>(BTreeMap<K, BTreeSet<StreamKey>>);

impl<K> Default for Index<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord> Index<K> {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn contains(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    fn get(&self, key: &K) -> impl Iterator<Item = &StreamKey> + use<'_, K> {
        self.0.get(key).into_iter().flatten()
    }

    fn insert(&mut self, key: K, stream: &StreamKey) {
        self.0.entry(key).or_default().insert(stream.clone());
    }

    fn remove(&mut self, key: &K, stream: &StreamKey) {
        let Some(streams) = self.0.get_mut(key) else {
            return;
        };
        streams.remove(stream);
        if streams.is_empty() {
            self.0.remove(key);
        }
    }
}

impl State for OpenStreams {
    fn save(&self, checkpoint: &mut HubCheckpoint) {
        let open = self.by_owner.values().flat_map(BTreeMap::values);
        checkpoint.open_streams = open.cloned().collect();
        checkpoint.stream_ends = self.ends.to_checkpoint();
        self.cancels.save(checkpoint);
    }

    fn restore(stored: &StoredState) -> Option<Self> {
        let mut streams = Self {
            cancels: Cancels::restore(stored.hub),
            ..Self::default()
        };
        for open in &stored.hub.open_streams {
            streams.insert(open.clone());
        }
        for end in &stored.hub.stream_ends {
            streams.ends.insert(end.clone());
        }
        Some(streams)
    }

    fn charge_to(&mut self, budget: &MemoryBudget) {
        self.holdings.attach(budget.hub_state(), budget.hub());
    }

    #[inline]
    fn admit(_: &HubState, request: &NewRecord) -> Result<(), Rejection> {
        if let Body::Message(MessageRecord::Streamed(streamed)) = request.body
            && streamed.change == StreamChange::Start
        {
            return request.require_memory();
        }
        Ok(())
    }

    #[inline]
    fn check(state: &HubState, entry: &LogEntry) -> Result<(), IgnoreReason> {
        let streams = &state.streams;
        let body = &entry.record.body;
        if let Body::Message(MessageRecord::Streamed(streamed)) = body {
            if streams.is_kept_alive(streamed, entry.record.time) {
                return Err(IgnoreReason::ConditionFailed);
            }
            return check_step(state, streamed).map_err(IgnoreReason::Rejected);
        }
        if let Body::Command(CommandRecord::StreamsCancelled {
            group,
            id,
            pending_seconds,
        }) = body
            && streams.cancellable(group, id).is_empty()
        {
            let finished_at = streams.cancels.finished_at(group, id, state.time());
            if *pending_seconds == 0 || finished_at.is_some() {
                return Err(IgnoreReason::ConditionFailed);
            }
        }
        // An attempt's stream must end before the next attempt begins.
        if let Body::Subscription(SubscriptionRecord::Assigned(assigned)) = body
            && streams.has_stream_of(assigned)
        {
            return Err(IgnoreReason::ConditionFailed);
        }
        Ok(())
    }

    #[inline]
    fn apply(state: &mut HubState, entry: &LogEntry) {
        let time = state.time();
        let body = &entry.record.body;
        if let Body::Message(MessageRecord::Streamed(streamed)) = body {
            state.streams.apply_step(streamed, entry.offset, time);
            if let Some(lease) = streamed.stream.lease() {
                state.settle_lease(lease, streamed.outcome(), entry.offset);
            }
            if streamed.change == StreamChange::Start
                && state.streams.cancels.on_start(&streamed.stream, time)
            {
                cancel(state, &streamed.stream, entry.offset);
            }
        } else if let Body::Command(CommandRecord::StreamsCancelled {
            group,
            id,
            pending_seconds,
        }) = body
        {
            let streams = state.streams.cancellable(group, id);
            if streams.is_empty() {
                let cancels = &mut state.streams.cancels;
                cancels.add(group, id, *pending_seconds, entry.offset, time);
            }
            for stream in streams {
                cancel(state, &stream, entry.offset);
            }
        } else if let Body::Ack(AckRecord::Report(_)) = body {
            state.streams.ends.remove_expired(time);
            state.streams.cancels.remove_expired(time);
        } else if let Some(downtime_ms) = entry.downtime_ms() {
            state.streams.ends.add_downtime(downtime_ms);
            state.streams.cancels.add_downtime(downtime_ms);
        } else if body.empties_hub() {
            state.streams.clear(time);
        }
        if !state.streams.by_job.is_empty() {
            // All open streams of a job are from the attempt that has just ended.
            for job in &state.subscriptions.last_record().ended_leases {
                let keys: Vec<_> = state.streams.by_job.get(job).cloned().collect();
                for key in keys {
                    state.streams.close(&key, ErrorName::Stale);
                }
            }
        }
    }

    fn application_bytes(&self) -> usize {
        self.ends.memory_bytes() + self.cancels.memory_bytes()
    }
}

/// Cancels an open stream by the record at `offset`, and completes the job that it answers.
fn cancel(state: &mut HubState, stream: &Stream, offset: Offset) {
    let time = state.time();
    state.streams.close(&key_of(stream), ErrorName::Cancelled);
    state.streams.cancels.on_finish(stream, offset, time);
    if let Some(lease) = stream.lease() {
        state.settle_lease(lease, Outcome::Complete, offset);
    }
}

/// A start needs an id that is neither open nor remembered, and its lease must be current. Parts and an end need
/// an open stream's next number. A closing stream accepts only a gateway's end with its error.
fn check_step(state: &HubState, streamed: &Streamed) -> Result<(), Rejection> {
    let Streamed {
        stream,
        number,
        change,
    } = streamed;
    let is_in_step = match (change, state.streams.get(stream)) {
        (StreamChange::Start, open) => {
            if stream.lease().is_some_and(|lease| !state.has_lease(&lease)) {
                return Err(Rejection::Subscription(SubscriptionError::Stale));
            }
            open.is_none() && state.streams.ends.find(stream, state.time()).is_none()
        }
        (StreamChange::Parts(_), Some(open)) => {
            open.next_number == *number && open.closing.is_none()
        }
        (StreamChange::End { start_offset, .. }, Some(open)) => {
            let name = streamed.error().map(|error| error.name);
            open.next_number == *number
                && start_offset.is_none_or(|start| start == open.start_offset)
                && (open.closing.is_none() || open.closing == name)
        }
        (StreamChange::Parts(_) | StreamChange::End { .. }, None) => false,
    };
    if !is_in_step {
        return Err(Rejection::StreamOutOfStep);
    }
    Ok(())
}

impl OpenStreams {
    /// Returns the number of open streams in the hub.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if the application has an open stream, or a remembered end or a pending cancel at `now`.
    pub fn outlasts(&self, now: Time) -> bool {
        self.of_application().next().is_some()
            || self.ends.outlasts(now)
            || self.cancels.outlasts(now)
    }

    /// Returns the time from which a report makes the hub forget an ended stream, and with it the text of its error.
    pub fn first_expiry(&self) -> Option<Time> {
        self.ends.first_expiry()
    }

    /// Returns the open streams of one session.
    #[inline]
    pub fn of(&self, session: &ConnectionId) -> &OpenStreamsById {
        static NONE: OpenStreamsById = BTreeMap::new();
        if self.len == 0 {
            return &NONE;
        }
        let owner = StreamOwner::Session(session.clone());
        self.by_owner.get(&owner).unwrap_or(&NONE)
    }

    /// Returns the open stream that has the owner and id of `stream`.
    pub fn get(&self, stream: &Stream) -> Option<&OpenStream> {
        self.by_owner.get(&stream.owner())?.get(&stream.id)
    }

    /// Iterates over the sessions that have open streams.
    pub fn sessions(&self) -> impl Iterator<Item = &ConnectionId> {
        self.by_owner.keys().filter_map(StreamOwner::session)
    }

    /// Iterates over the application's open streams.
    pub fn of_application(&self) -> impl Iterator<Item = &OpenStream> {
        let owners = self.by_owner.iter();
        owners
            .take_while(|(owner, _)| owner.session().is_none())
            .flat_map(|(_, streams)| streams.values())
    }

    /// Iterates over the streams that wait for the leader to end them.
    #[inline]
    pub fn closing(&self) -> impl Iterator<Item = &OpenStream> {
        self.closing.iter().filter_map(|key| self.by_key(key))
    }

    /// Returns the offsets of the first parts of a group's open streams.
    pub fn first_parts_in(&self, group: &GroupName) -> Vec<Offset> {
        let mut offsets = Vec::new();
        for key in self.by_group.get(group) {
            offsets.extend(self.by_key(key).and_then(|open| open.first_part));
        }
        offsets
    }

    fn by_key(&self, (owner, id): &StreamKey) -> Option<&OpenStream> {
        self.by_owner.get(owner)?.get(id)
    }

    fn by_key_mut(&mut self, (owner, id): &StreamKey) -> Option<&mut OpenStream> {
        self.by_owner.get_mut(owner)?.get_mut(id)
    }

    /// Returns a group's streams with this id that are not closing yet.
    fn cancellable(&self, group: &GroupName, id: &StreamId) -> Vec<Arc<Stream>> {
        let mut streams = Vec::new();
        for key @ (_, other_id) in self.by_group.get(group) {
            if other_id == id
                && let Some(open) = self.by_key(key)
                && open.closing.is_none()
            {
                streams.push(Arc::clone(&open.stream));
            }
        }
        streams
    }

    /// Returns true if a record with the timestamp `time` ends the application's stream as idle too early. Its
    /// leader had not read the last keepalive, which does not change the stream's number.
    fn is_kept_alive(&self, streamed: &Streamed, time: Time) -> bool {
        let stream = &streamed.stream;
        stream.connection_id.is_none()
            && streamed.error().map(|error| error.name) == Some(ErrorName::IdleTimeout)
            && self
                .get(stream)
                .is_some_and(|open| time < open.idle_deadline(open.active_at))
    }

    /// Returns true if one of the messages to lease still has an open stream.
    fn has_stream_of(&self, assigned: &Assigned) -> bool {
        let job = |key| (assigned.subscription.clone(), key);
        let mut messages = assigned.messages.iter();
        !self.by_job.is_empty() && messages.any(|message| self.by_job.contains(&job(message.key)))
    }

    /// Returns true if a step starts a stream that is not open, or has the next number of one that is.
    pub fn is_next_step(&self, streamed: &Streamed) -> bool {
        match self.get(&streamed.stream) {
            Some(open) => {
                streamed.change != StreamChange::Start && open.next_number == streamed.number
            }
            None => streamed.change == StreamChange::Start,
        }
    }

    /// Makes up for the lost records that must have preceded the one at `offset`: the end of a session's earlier
    /// stream with the same id, and the start that belongs to a first part.
    pub fn restore_start(&mut self, streamed: &Streamed, offset: Offset, time: Time) {
        let stream = &streamed.stream;
        let is_first_part =
            matches!(streamed.change, StreamChange::Parts(_)) && streamed.number == 1;
        // A session, unlike the application, never appends a step that its stream has passed.
        if stream.connection_id.is_some()
            && let Some(open) = self.get(stream)
            && (streamed.change == StreamChange::Start || (is_first_part && open.next_number > 1))
        {
            self.remove(&key_of(stream));
        }
        // A lost record may have used up the pending cancel. Drop it, or it would cancel this stream too.
        if is_first_part || streamed.change == StreamChange::Start {
            self.cancels.on_start(stream, time);
        }
        if is_first_part && self.get(stream).is_none() && self.ends.find(stream, time).is_none() {
            self.start(stream, offset, time);
        }
    }

    /// Marks all streams as closing, because records of theirs may be lost.
    pub fn close_all(&mut self) {
        let mut streams = Vec::new();
        for open in self.by_owner.values().flat_map(BTreeMap::values) {
            streams.push(Arc::clone(&open.stream));
        }
        for stream in streams {
            let error = match stream.lease() {
                Some(_) => ErrorName::Stale,
                None => ErrorName::InternalServerError,
            };
            self.close(&key_of(&stream), error);
        }
    }

    /// Returns true if a session, which may have ended, has an open stream.
    pub fn has_any_of_sessions(&self) -> bool {
        // The application's streams sort first.
        let last_owner = self.by_owner.keys().next_back();
        last_owner.is_some_and(|owner| owner.session().is_some())
    }

    /// Drops all streams, because the hub is emptied at the fold's `time`. They get no terminal message, because the same
    /// record ends all of their readers' sessions. The application's open streams are remembered as cancelled, so that
    /// their writers stop.
    fn clear(&mut self, time: Time) {
        self.ends = RememberedStreams::default();
        self.cancels = Cancels::default();
        let mut keys = Vec::new();
        for open in self.by_owner.values().flat_map(BTreeMap::values) {
            keys.push(key_of(&open.stream));
        }
        for key in keys {
            if let Some(open) = self.remove(&key)
                && open.stream.connection_id.is_none()
            {
                let error = OpenStream::closing_error_named(ErrorName::Cancelled);
                self.ends.remember(open, Some(error), time);
            }
        }
    }

    /// Marks a stream as closing, unless it is already.
    fn close(&mut self, key: &StreamKey, error: ErrorName) {
        if let Some(open) = self.by_key_mut(key) {
            open.closing.get_or_insert(error);
            self.closing.insert(key.clone());
        }
    }

    /// Applies a record that has passed `check_step`. `time` is the fold's time.
    fn apply_step(&mut self, streamed: &Streamed, offset: Offset, time: Time) {
        let stream = &streamed.stream;
        match &streamed.change {
            StreamChange::Start => self.start(stream, offset, time),
            StreamChange::Parts(parts) => {
                let Some(open) = self.by_key_mut(&key_of(stream)) else {
                    return;
                };
                open.active_at = time;
                open.next_number = streamed.number.saturating_add(parts.len() as u64);
                if !parts.is_empty() {
                    open.first_part.get_or_insert(offset);
                }
                if stream.connection_id.is_none() {
                    open.part_hashes.extend(parts.iter().map(part_hash));
                    let bytes = parts.len() * size_of::<u32>();
                    self.holdings.add(Principal::APPLICATION, bytes);
                }
            }
            StreamChange::End { error, .. } => {
                if error.is_none() {
                    self.cancels.on_finish(stream, offset, time);
                }
                if let Some(open) = self.remove(&key_of(stream))
                    && stream.connection_id.is_none()
                {
                    self.ends.remember(open, error.clone(), time);
                }
            }
        }
    }

    fn start(&mut self, stream: &Arc<Stream>, offset: Offset, time: Time) {
        self.insert(OpenStream {
            stream: Arc::clone(stream),
            start_offset: offset,
            next_number: 1,
            first_part: None,
            active_at: time,
            closing: None,
            part_hashes: Vec::new(),
        });
    }

    fn insert(&mut self, open: OpenStream) {
        let stream = &open.stream;
        let key = key_of(stream);
        self.len += 1;
        self.holdings
            .add(Principal::of_stream(stream), memory_bytes(&open));
        self.by_group.insert(stream.options.group.clone(), &key);
        if let Some(job) = job_of(stream) {
            self.by_job.insert(job, &key);
        }
        if open.closing.is_some() {
            self.closing.insert(key.clone());
        }
        let (owner, id) = key;
        self.by_owner.entry(owner).or_default().insert(id, open);
    }

    fn remove(&mut self, key: &StreamKey) -> Option<OpenStream> {
        let (owner, id) = key;
        let streams = self.by_owner.get_mut(owner)?;
        let open = streams.remove(id)?;
        if streams.is_empty() {
            self.by_owner.remove(owner);
        }
        let stream = &open.stream;
        self.len -= 1;
        self.holdings
            .remove(Principal::of_stream(stream), memory_bytes(&open));
        self.by_group.remove(&stream.options.group, key);
        if let Some(job) = job_of(stream) {
            self.by_job.remove(&job, key);
        }
        self.closing.remove(key);
        Some(open)
    }
}

fn key_of(stream: &Stream) -> StreamKey {
    (stream.owner(), stream.id.clone())
}

fn job_of(stream: &Stream) -> Option<(SubscriptionName, MessageKey)> {
    let (subscription, delivery) = stream.lease()?;
    Some((subscription, delivery.key))
}

fn memory_bytes(open: &OpenStream) -> usize {
    ENTRY_BYTES + open.stream.memory_bytes() + size_of_val(open.part_hashes.as_slice())
}
