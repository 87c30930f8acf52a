//! Selects the messages of a rewind. This code runs both when a join is checked before its append, and when
//! the fold applies the join.

use std::collections::BinaryHeap;
use std::sync::Arc;

use super::buffers::HistoryView;
use crate::log::{HistoryMessage, REWIND_MESSAGES_MAX, RewindPlan, RewindStart, Time};

/// The messages that a rewind delivers to one session.
#[derive(Debug)]
pub struct Selected<'a> {
    /// The messages of all groups, in the order of the log.
    pub messages: Vec<&'a Arc<HistoryMessage>>,
    /// True if none of the messages that the rewind asks for is missing.
    pub is_complete: bool,
    /// True if messages were left out to stay within the `RewindPlan`'s limits on their number and size.
    pub is_clipped: bool,
    /// The number of times that a message was looked at, as a measure of the work done.
    pub visited: usize,
}

/// Selects the messages that `plan` asks for. If they exceed its limits on number or size, keeps the newest.
/// At most `REWIND_MESSAGES_MAX` come from one group. Messages past their time-to-live are skipped.
///
/// `views` has the history at `time` of each group of the join, paired with true if the session is not in
/// that group yet. Only the groups paired with true contribute messages.
///
/// The result is incomplete in these cases:
///
/// * One of the limits above has left out a message.
/// * `views` has fewer groups than when `plan` was made, because a group has lost its history rule since.
/// * The rewind starts at a time or an offset, and a group may have pruned a message after that start.
/// * The rewind asks for the last N messages, a group has fewer than N, and the byte limit on the hub's whole
///   history may be the cause. Messages that the group's own rule has pruned don't count as missing.
///
/// The last two cases also apply to a group that the session is already in.
pub fn select<'a>(
    plan: &RewindPlan,
    views: &[(HistoryView<'a>, bool)],
    time: Time,
) -> Selected<'a> {
    let visited = std::cell::Cell::new(0);
    let mut is_complete = views.len() >= plan.group_count as usize;
    let mut candidates = Vec::new();
    for (view, is_new) in views {
        let Some(start) = plan
            .start
            .or_else(|| RewindStart::of_rule(&view.rule.rewind_on_join))
        else {
            continue;
        };
        let is_wanted = move |offset, kept_at: Time| match start {
            RewindStart::Last(_) => true,
            RewindStart::Since(seconds) => kept_at.plus_seconds(seconds.into()) > time,
            RewindStart::After(after) => offset > after,
        };
        let is_current =
            move |kept: &&Arc<HistoryMessage>| kept.expires_at.is_none_or(|expiry| expiry > time);
        let (count, has_gap) = match start {
            RewindStart::Last(count) => {
                let current = view
                    .messages()
                    .inspect(|_| visited.set(visited.get() + 1))
                    .filter(is_current);
                (
                    count as usize,
                    view.has_evicted && current.take(count as usize).count() < count as usize,
                )
            }
            RewindStart::Since(_) | RewindStart::After(_) => (
                usize::MAX,
                view.pruned.offset.0 > 0 && is_wanted(view.pruned.offset, view.pruned.time),
            ),
        };
        is_complete &= !has_gap;
        let newest_first = (view.messages().rev())
            .inspect(|_| visited.set(visited.get() + 1))
            .take_while(move |kept| is_wanted(kept.message_ref.offset, kept.time))
            .filter(is_current)
            .take(if *is_new { count } else { 0 });
        candidates.push(newest_first.zip(0..).peekable());
    }
    // Merge from the newest end, so that the limits bound the work, however large the buffers are.
    let groups = candidates.iter_mut().enumerate();
    let mut heads: BinaryHeap<_> = groups
        .filter_map(|(index, group)| Some((group.peek()?.0.message_ref, index)))
        .collect();
    let mut messages = Vec::new();
    let mut bytes = 0;
    let mut is_clipped = false;
    while let Some((_, index)) = heads.pop()
        && let Some((kept, newer_in_group)) = candidates[index].next()
    {
        if newer_in_group == REWIND_MESSAGES_MAX {
            is_complete = false;
            continue;
        }
        bytes += kept.message.content_bytes() as u64;
        if messages.len() >= plan.messages_max as usize || bytes > plan.bytes_max {
            is_complete = false;
            is_clipped = true;
            break;
        }
        messages.push(kept);
        heads.extend(
            candidates[index]
                .peek()
                .map(|(kept, _)| (kept.message_ref, index)),
        );
    }
    messages.reverse();
    Selected {
        messages,
        is_complete,
        is_clipped,
        visited: visited.get(),
    }
}
