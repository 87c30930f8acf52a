//! Selects the messages of a rewind. This code runs both when a join is checked before its append, and when
//! the fold applies the join.

use std::collections::BTreeSet;

use super::buffers::HistoryView;
use super::whole_streams::{Counter, Filter, Found};
use crate::log::{
    ClientKey, HistoryMessage, MessageRef, Offset, REWIND_MESSAGES_MAX, RewindPlan, RewindStart,
    Time,
};
use crate::wire::limits::JOINED_BYTES_MAX;

/// Joining this many bytes of a stream's parts takes about as long as looking at one message.
const JOINED_BYTES_PER_VISIT: usize = 512;

/// The messages that a rewind delivers to one session.
#[derive(Debug)]
pub struct Selected<'a> {
    /// The runs of all groups, in the order of the log.
    pub runs: Vec<MessageRun<'a>>,
    /// True if none of the messages that the rewind asks for is missing.
    pub is_complete: bool,
    /// True if messages were left out to stay within the `RewindPlan`'s limits on their number and size.
    pub is_clipped: bool,
    /// The number of messages that were looked at, as a measure of the work done. A large part counts as several.
    pub visited: usize,
}

/// What a member receives as one message: a message, or text parts of a stream with nothing between them.
#[derive(Debug)]
pub struct MessageRun<'a> {
    /// The messages before `last`, oldest first.
    pub earlier: Vec<&'a HistoryMessage>,
    pub last: &'a HistoryMessage,
    payload_bytes: usize,
}

impl MessageRun<'_> {
    /// Returns the reference by which outboxes and checkpoints know the delivered message.
    pub fn message_ref(&self) -> MessageRef {
        self.last.message_ref.joined_with(self.earlier.len() as u32)
    }
}

/// Selects the messages that `plan` asks for. If they exceed its limits on number or size, keeps the newest,
/// without any stream that this would cut. Messages past their time-to-live are skipped.
///
/// `views` has the history at `time` of each group of the join, paired with true if the group is to be rewound.
/// Only those groups contribute messages. A continuation leaves out the `noEcho` messages of `client`.
///
/// The result is incomplete in these cases:
///
/// * One of the plan's limits, or `REWIND_MESSAGES_MAX` in one group, has left out a message.
/// * `views` has fewer groups than when `plan` was made, because a group has lost its history rule since.
/// * The rewind starts at a time or a position, and a group may have pruned a message after that start.
/// * The rewind asks for a count or a time, and the beginning of an open stream is no longer kept.
/// * The rewind asks for the last N messages, a group has fewer than N or lacks a stream among them, and the byte
///   limit on the hub's whole history may be the cause. Messages that the group's own rule has pruned don't count
///   as missing.
pub fn select<'a>(
    plan: &RewindPlan,
    views: &[(HistoryView<'a>, bool)],
    time: Time,
    client: Option<ClientKey>,
) -> Selected<'a> {
    let mut selected = Selected {
        runs: Vec::new(),
        is_complete: views.len() >= plan.group_count as usize,
        is_clipped: false,
        visited: 0,
    };
    let Some(start) = plan.start else {
        return selected;
    };
    let count_max = count_max_of(plan, start);
    for (view, is_rewound) in views {
        let (mut messages, is_complete) =
            select_in_group(view, start, count_max, time, &mut selected.visited);
        selected.is_complete &= is_complete;
        if plan.seen.is_some() && client.is_some() {
            messages.retain(|kept| kept.unechoed_by != client);
        }
        if *is_rewound {
            add_runs(&mut selected.runs, messages);
        }
    }
    selected.runs.sort_by_key(|run| run.last.message_ref);
    let mut bytes = 0;
    let mut left_out = 0;
    for (newer, run) in selected.runs.iter().rev().enumerate() {
        bytes += (run.payload_bytes + run.last.message.metadata.bytes()) as u64;
        if newer >= plan.messages_max as usize || bytes > plan.bytes_max {
            left_out = selected.runs.len() - newer;
            break;
        }
    }
    if left_out > 0 {
        selected.is_clipped = true;
        selected.is_complete = false;
        let clipped = selected.runs.drain(..left_out);
        let cut_streams: BTreeSet<Offset> =
            clipped.filter_map(|run| run.last.stream_start()).collect();
        let is_cut = |run: &MessageRun| {
            run.last
                .stream_start()
                .is_some_and(|id| cut_streams.contains(&id))
        };
        selected.runs.retain(|run| !is_cut(run));
    }
    selected
}

/// Returns the maximum number of messages from one group.
fn count_max_of(plan: &RewindPlan, start: RewindStart) -> u32 {
    // Neither a browser with an event id nor a reader that continues can ask for the rest later.
    let is_event_id = matches!(start, RewindStart::AfterMessage(_));
    let continues_from_position = plan.seen.is_some() && start.position().is_some();
    if is_event_id || continues_from_position {
        return u32::MAX;
    }
    REWIND_MESSAGES_MAX
}

/// Returns up to `count_max` of a group's messages from `start` on, oldest first, and whether none is missing. Adds the number
/// of messages that it looks at to `visited`.
///
/// A stream counts as one message. A count or a time never splits a stream: the result reaches back to its first
/// part, and has everything since. That holds for all open streams too, whose later parts will follow live. Only
/// a position may lie within a stream.
fn select_in_group<'a>(
    view: &HistoryView<'a>,
    start: RewindStart,
    count_max: u32,
    time: Time,
    visited: &mut usize,
) -> (Vec<&'a HistoryMessage>, bool) {
    let is_wanted = |place: MessageRef, kept_at: Time, count: u32| match start {
        RewindStart::Last(wanted) => count < wanted,
        RewindStart::Since(seconds) => kept_at.plus_seconds(seconds.into()) > time,
        RewindStart::After(after) => place.offset > after,
        RewindStart::AfterMessage(after) => place > after,
    };
    let may_split = start.position().is_some() || start == RewindStart::Last(0);
    let oldest = view.messages().next().map(|kept| kept.message_ref.offset);
    let open = view.open_streams.iter();
    let first_open = open
        .filter(|first| oldest.is_some_and(|oldest| **first >= oldest))
        .min();
    let mut candidates = Vec::new();
    let mut counter = Counter::new(usize::MAX);
    let mut is_complete = true;
    for kept in view.messages().rev() {
        let is_within_open = first_open.is_some_and(|first| *first <= kept.message_ref.offset);
        let is_within_stream = !may_split && (is_within_open || counter.is_within_stream());
        if !is_within_stream && !is_wanted(kept.message_ref, kept.time, counter.count()) {
            break;
        }
        *visited += 1;
        if kept.stream_start().is_some() {
            *visited += kept.message.payload.bytes.len() / JOINED_BYTES_PER_VISIT;
        }
        counter.add(&Found::for_rewind(kept, time));
        if counter.count() > count_max {
            is_complete = false;
            break;
        }
        candidates.push(&**kept);
    }

    // A pruned stream can have parts that are newer than the oldest candidate.
    let has_hole = candidates
        .last()
        .is_some_and(|oldest| view.pruned.place() > oldest.message_ref);
    let mut messages = Vec::new();
    let mut filter = Filter::from_oldest(usize::MAX);
    let is_continued = may_split && is_complete;
    for kept in candidates.into_iter().rev() {
        let found = Found::for_rewind(kept, time);
        if filter.passes(&found) || (is_continued && !found.is_expired) {
            messages.push(kept);
        }
        filter.advance(&found);
    }
    if !may_split {
        let streams: BTreeSet<Offset> = messages
            .iter()
            .filter_map(|kept| kept.stream_start())
            .collect();
        is_complete &= view.open_streams.iter().all(|open| streams.contains(open));
    }
    let count = counter.count();
    let is_pruned_wanted = is_wanted(view.pruned.place(), view.pruned.time, count);
    let has_gap = match start {
        RewindStart::Last(_) => view.has_evicted && (is_pruned_wanted || has_hole),
        RewindStart::Since(_) | RewindStart::After(_) | RewindStart::AfterMessage(_) => {
            view.pruned.offset.0 > 0 && is_pruned_wanted
        }
    };
    (messages, is_complete && !has_gap)
}

/// Divides one group's consecutive messages into runs, and adds those to `runs`.
fn add_runs<'a>(runs: &mut Vec<MessageRun<'a>>, messages: Vec<&'a HistoryMessage>) {
    for kept in messages {
        let bytes = kept.message.payload.bytes.len();
        if let Some(run) = runs.last_mut()
            && run.last.stream_start() == kept.stream_start()
            && kept.message.continues(&run.last.message)
            && run.payload_bytes + bytes <= JOINED_BYTES_MAX
            && run.earlier.len() < MessageRef::JOINED_MAX as usize
        {
            run.earlier.push(run.last);
            run.last = kept;
            run.payload_bytes += bytes;
        } else {
            runs.push(MessageRun {
                earlier: Vec::new(),
                last: kept,
                payload_bytes: bytes,
            });
        }
    }
}
