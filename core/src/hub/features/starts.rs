//! Remembers the starts of gateways, for the serial numbers of records and for the hub's downtime.
//!
//! A record's serial number is its offset plus a shift. Each start raises the shift so that its own record's
//! serial number is at least the time in microseconds. A log on disk takes fewer than a million records a
//! second, so serial numbers stay behind the clock. If an older copy of that log is put back, offsets repeat,
//! but serial numbers don't. That makes them fit for idempotency keys and for producer epochs. A shared log's
//! offsets have gaps and may outrun the clock, but such a log is restored only with a new epoch.

use std::ops::Range;
use std::sync::Arc;

use super::HubState;
use super::state::{LogEntry, State, StoredState};
use crate::log::{
    Body, ClusterRecord, HubCheckpoint, LogEpoch, MessageKey, MessageRef, Offset, Start, Time,
};

/// The number of starts that are remembered even if they lie before the log start. The downtime of a
/// forgotten start is added to that of the next one. Messages that were published between those two then
/// seem younger than they are, and so expire later.
const STARTS_KEPT: usize = 64;
/// The highest serial number that a start takes from the clock. It leaves room for all later records.
const START_SERIAL_MAX: u64 = 1 << 62;

/// The latest starts, oldest first. This is hub-wide state. A clone is a cheap snapshot.
#[derive(Debug, Clone, Default)]
pub struct Starts(Arc<Vec<Start>>);

impl Starts {
    /// Returns the amount that is added to `offset` to get its record's serial number.
    pub fn shift_at(&self, offset: Offset) -> u64 {
        let earlier = &self.0[..self.count_through(offset)];
        earlier.last().map_or(0, |start| start.shift)
    }

    /// Returns the serial number of the record at `offset`.
    pub fn serial_of(&self, offset: Offset) -> u64 {
        offset.0.saturating_add(self.shift_at(offset))
    }

    /// Returns the key of the message at `origin`. `epoch` is the log's current one. The key has the epoch
    /// in which the message was published, so that it stays the same when a backup is restored.
    pub fn key_of(&self, origin: MessageRef, epoch: LogEpoch) -> MessageKey {
        let later = &self.0[self.count_through(origin.offset)..];
        let ended = later.iter().find_map(|start| start.ended_epoch_prefix);
        MessageKey {
            epoch_prefix: ended.unwrap_or(epoch.prefix()),
            serial: self.serial_of(origin.offset),
            part: origin.part,
        }
    }

    /// Returns the time at which the hub will have been up for `seconds` since `time`.
    pub fn after_uptime(&self, time: Time, seconds: u32) -> Time {
        let mut end = time.plus_seconds(seconds.into());
        for start in self.0.iter().rev() {
            if start.time <= time {
                break;
            }
            end = end.plus_ms(start.downtime_ms);
        }
        end
    }

    /// Returns the offset of the latest start.
    pub fn last_offset(&self) -> Option<Offset> {
        self.0.last().map(|start| start.offset)
    }

    /// Returns the offset of the start that began the current epoch. If that start is forgotten, returns a later one.
    pub fn epoch_offset(&self) -> Offset {
        let mut newest_first = self.0.iter().rev();
        let restore = newest_first.find(|start| start.ended_epoch_prefix.is_some());
        let start = restore.or(self.0.first());
        start.map_or(Offset(0), |start| start.offset)
    }

    /// Takes the starts in `hole`, a range of lost records, from a copy of the list. Does nothing if the copy
    /// has none there.
    pub fn recover(&mut self, copy: &[Start], hole: Range<Offset>) {
        let in_hole = copy.iter().filter(|start| hole.contains(&start.offset));
        let recovered = Vec::from_iter(in_hole.cloned());
        if recovered.is_empty() {
            return;
        }
        let starts = Arc::make_mut(&mut self.0);
        starts.retain(|start| start.offset < hole.start);
        starts.extend(recovered);
    }

    /// Returns the number of starts at or before `offset`.
    fn count_through(&self, offset: Offset) -> usize {
        self.0.partition_point(|start| start.offset <= offset)
    }
}

impl State for Starts {
    fn save(&self, checkpoint: &mut HubCheckpoint) {
        checkpoint.starts = self.0.to_vec();
    }

    fn restore(stored: &StoredState) -> Option<Self> {
        Some(Self(Arc::new(stored.hub.starts.clone())))
    }

    #[inline]
    fn apply(state: &mut HubState, entry: &LogEntry) {
        let Body::Cluster(record) = &entry.record.body else {
            return;
        };
        if let ClusterRecord::Booted {
            ended_epoch_prefix, ..
        } = record
        {
            add(state, entry, *ended_epoch_prefix);
        } else if let ClusterRecord::NodeStarted(_) = record {
            add(state, entry, None);
        }
    }
}

fn add(state: &mut HubState, entry: &LogEntry, ended_epoch_prefix: Option<u64>) {
    let offset = entry.offset;
    let time = state.time();
    let microseconds = time.0.saturating_mul(1_000).min(START_SERIAL_MAX);
    let clock_shift = microseconds.saturating_sub(offset.0);
    let start = Start {
        offset,
        time,
        shift: clock_shift.max(state.starts.shift_at(offset)),
        downtime_ms: entry.downtime_ms().unwrap_or(0),
        ended_epoch_prefix,
    };
    let log_start = state.readable_log().map_or(offset, |log| log.start());
    let starts = Arc::make_mut(&mut state.starts.0);
    starts.push(start);
    while starts.len() > STARTS_KEPT && starts[1].offset <= log_start {
        let oldest = starts.remove(0);
        starts[0].downtime_ms = starts[0].downtime_ms.saturating_add(oldest.downtime_ms);
    }
}
