//! The cancels that wait for their streams to open. This is hub-wide state. Such a stream is closing from its start.
//!
//! A cancel that comes too late must not hit a later stream with the same id. So the hub also marks the streams that
//! have recently finished, which means that they were completed or cancelled. One that has failed is not marked,
//! because its writer may try again.
//!
//! Changing a limit of this module needs a new record version.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::log::{HubCheckpoint, Offset, Stream, StreamMark, Time, strong_hash};
use crate::wire::{GroupName, StreamId};

/// The maximum number of a hub's pending cancels. Above it, the group with the most loses its oldest.
pub const PENDING_CANCELS_MAX: usize = 10_000;
/// The maximum number of streams that are marked as finished. Above it, the mark that expires first is dropped.
pub const FINISHED_STREAMS_MAX: usize = 10_000;
/// The time for which a session's stream is marked as finished, in seconds. The application's stream is marked
/// for its `remember_seconds`.
const FINISHED_SECONDS: u32 = 300;
/// The approximate memory of a mark, in bytes.
const MARK_BYTES: usize = 200;

/// See [`StreamMark::name`].
type Name = [u64; 2];

/// A hub's pending cancels, and its marks of finished streams.
#[derive(Debug, Default)]
pub struct Cancels {
    pending: Marks,
    finished: Marks,
    /// The pending cancels by the hash of their group, and then by their offsets.
    groups: BTreeMap<u64, BTreeMap<Offset, Name>>,
    /// The oldest pending cancel of each group. The last of them is dropped first.
    ranking: BTreeSet<Rank>,
}

/// The number of a group's pending cancels, and the offset and name of its oldest.
type Rank = (usize, Reverse<Offset>, Name);

impl Cancels {
    pub fn restore(stored: &HubCheckpoint) -> Self {
        let mut cancels = Self::default();
        for &mark in &stored.pending_cancels {
            cancels.insert_pending(mark);
        }
        for &mark in &stored.finished_streams {
            cancels.finished.insert(mark);
        }
        cancels
    }

    pub fn save(&self, checkpoint: &mut HubCheckpoint) {
        checkpoint.pending_cancels = self.pending.by_name.values().copied().collect();
        checkpoint.finished_streams = self.finished.by_name.values().copied().collect();
    }

    pub fn memory_bytes(&self) -> usize {
        (self.pending.by_name.len() + self.finished.by_name.len()) * MARK_BYTES
    }

    /// Returns the number of pending cancels, including expired ones that have not been removed yet.
    pub fn pending_count(&self) -> usize {
        self.pending.by_name.len()
    }

    /// Returns true if a cancel is still pending at `now`.
    pub fn outlasts(&self, now: Time) -> bool {
        let last = self.pending.by_expiry.last();
        last.is_some_and(|(expires_at, _)| *expires_at > now)
    }

    /// Returns the offset of the record that has finished the group's stream `id`, if that is known at `time`.
    pub fn finished_at(&self, group: &GroupName, id: &StreamId, time: Time) -> Option<Offset> {
        let name = name_of(group, id);
        let mark = self.finished.by_name.get(&name)?;
        (mark.expires_at > time).then_some(mark.offset)
    }

    /// Keeps the cancel at `offset` for `seconds` from the fold's `time`. It replaces an earlier one for the same
    /// stream, but does not shorten its time.
    pub fn add(
        &mut self,
        group: &GroupName,
        id: &StreamId,
        seconds: u32,
        offset: Offset,
        time: Time,
    ) {
        self.remove_expired(time);
        let name = name_of(group, id);
        let earlier = self.remove_pending(name);
        let earlier_expiry = earlier.map_or(time, |mark| mark.expires_at);
        self.insert_pending(StreamMark {
            name,
            offset,
            expires_at: time.plus_seconds(seconds.into()).max(earlier_expiry),
        });
        if self.pending.by_name.len() > PENDING_CANCELS_MAX
            && let Some(&(_, _, oldest)) = self.ranking.last()
        {
            self.remove_pending(oldest);
        }
    }

    /// Notes that a stream opens at `time`. Returns true if that uses up a pending cancel.
    pub fn on_start(&mut self, stream: &Stream, time: Time) -> bool {
        let name = name_of(&stream.options.group, &stream.id);
        self.finished.remove(name);
        let pending = self.remove_pending(name);
        pending.is_some_and(|mark| mark.expires_at > time)
    }

    /// Notes that the record at `offset` completes or cancels a stream at `time`.
    pub fn on_finish(&mut self, stream: &Stream, offset: Offset, time: Time) {
        self.remove_expired(time);
        let seconds = match stream.connection_id {
            Some(_) => FINISHED_SECONDS,
            None => stream.remember_seconds,
        };
        self.finished.insert(StreamMark {
            name: name_of(&stream.options.group, &stream.id),
            offset,
            expires_at: time.plus_seconds(seconds.into()),
        });
        if self.finished.by_name.len() > FINISHED_STREAMS_MAX
            && let Some(&(_, first)) = self.finished.by_expiry.first()
        {
            self.finished.remove(first);
        }
    }

    pub fn remove_expired(&mut self, time: Time) {
        while let Some(name) = self.pending.first_expired(time) {
            self.remove_pending(name);
        }
        while let Some(name) = self.finished.first_expired(time) {
            self.finished.remove(name);
        }
    }

    /// Postpones the expiry of all marks by `downtime_ms`.
    pub fn add_downtime(&mut self, downtime_ms: u64) {
        self.pending.postpone(downtime_ms);
        self.finished.postpone(downtime_ms);
    }

    fn insert_pending(&mut self, mark: StreamMark) {
        self.pending.insert(mark);
        self.update_group(mark.name, |cancels| cancels.insert(mark.offset, mark.name));
    }

    fn remove_pending(&mut self, name: Name) -> Option<StreamMark> {
        let mark = self.pending.remove(name)?;
        self.update_group(name, |cancels| cancels.remove(&mark.offset));
        Some(mark)
    }

    /// Changes the pending cancels of the group in `name`, and ranks that group again.
    fn update_group<T>(
        &mut self,
        name: Name,
        update: impl FnOnce(&mut BTreeMap<Offset, Name>) -> T,
    ) {
        let [group, _] = name;
        let mut cancels = self.groups.remove(&group).unwrap_or_default();
        if let Some(rank) = rank_of(&cancels) {
            self.ranking.remove(&rank);
        }
        update(&mut cancels);
        if let Some(rank) = rank_of(&cancels) {
            self.ranking.insert(rank);
            self.groups.insert(group, cancels);
        }
    }
}

fn name_of(group: &GroupName, id: &StreamId) -> Name {
    [group.as_str(), id.as_str()].map(|text| strong_hash(text.as_bytes()) as u64)
}

fn rank_of(cancels: &BTreeMap<Offset, Name>) -> Option<Rank> {
    let (&offset, &name) = cancels.first_key_value()?;
    Some((cancels.len(), Reverse(offset), name))
}

/// A set of marks, with at most one for each name.
#[derive(Debug, Default)]
struct Marks {
    by_name: BTreeMap<Name, StreamMark>,
    by_expiry: BTreeSet<(Time, Name)>,
}

impl Marks {
    fn insert(&mut self, mark: StreamMark) {
        self.remove(mark.name);
        self.by_name.insert(mark.name, mark);
        self.by_expiry.insert((mark.expires_at, mark.name));
    }

    fn remove(&mut self, name: Name) -> Option<StreamMark> {
        let mark = self.by_name.remove(&name)?;
        self.by_expiry.remove(&(mark.expires_at, name));
        Some(mark)
    }

    fn first_expired(&self, time: Time) -> Option<Name> {
        let &(expires_at, name) = self.by_expiry.first()?;
        (expires_at <= time).then_some(name)
    }

    fn postpone(&mut self, ms: u64) {
        for mut mark in std::mem::take(self).by_name.into_values() {
            mark.expires_at = mark.expires_at.plus_ms(ms);
            self.insert(mark);
        }
    }
}
