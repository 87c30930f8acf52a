//! Checks and plans the rewind of a join before the join's record is appended.

use std::cell::Cell;
use std::collections::BTreeSet;

use super::buffers::HistoryView;
use super::selection::select;
use crate::hub::features::HubState;
use crate::hub::state::context::LiveContext;
use crate::log::{
    LogEpoch, MessageRef, Offset, Position, REWIND_MESSAGES_MAX, Rewind, RewindError, RewindPlan,
    RewindStart, Seen, Time,
};
use crate::session::OutboxLimits;
use crate::wire::GroupName;

/// The cost of looking at a kept message or part: see `debts`.
pub const VISIT_COST: usize = 64;

/// Checks the rewinds of joins against this gateway's fold (R4).
#[derive(Clone, Copy)]
pub struct RewindCheck<'a> {
    pub state: &'a HubState,
    pub epoch: &'a LogEpoch,
    pub now: Time,
    pub is_rule_change_waiting: bool,
}

impl<'a> RewindCheck<'a> {
    /// Returns a checker that uses the hub's current state.
    pub fn new(ctx: &LiveContext<'a>) -> Self {
        Self {
            state: ctx.state,
            epoch: ctx.epoch,
            now: ctx.now,
            is_rule_change_waiting: ctx.config.is_rule_change_waiting,
        }
    }

    /// Returns the plan to store in the record of a join: where its rewind starts, and how much it may
    /// deliver.
    ///
    /// * `asked` is the rewind that the join requests. Without one, the plan only lets the response name a position.
    /// * `groups` are the groups to join. A new session may have none.
    /// * `is_rewound` returns true for a group to rewind: one that the session is not in yet, or any for which
    ///   its client asks.
    /// * `limits` returns how much a rewind may add to the session's outbox.
    /// * `cost` is increased by `VISIT_COST` for each message that the rewind looks at, even if it is refused.
    ///
    /// Returns `None` if `asked` is `None`, and none of `groups` has a history rule.
    ///
    /// Only a join that requests a rewind other than a continuation can fail. The errors are:
    ///
    /// * `NoHistory` or `NoHistoryYet`: none of `groups` has a history rule. If `groups` is empty, the join fails only if the
    ///   hub has no history rule at all.
    /// * `TooMany`: the rewind asks for a count above `REWIND_MESSAGES_MAX`.
    /// * `Compacted`: the rewind starts at a position whose epoch is not the log's, or after which a
    ///   rewound group may have pruned messages.
    /// * `TooLarge`: the messages after a position exceed `limits`. A count, a time or the epoch
    ///   gives the newest messages that fit instead.
    ///
    /// A position that this gateway's fold has not reached is accepted here, because the gateway may lag. The
    /// fold checks the position when it applies the join. By then it has read every earlier record, so it can
    /// tell whether the position exists.
    pub fn plan(
        self,
        asked: Option<Rewind>,
        groups: &[GroupName],
        is_rewound: impl Fn(&GroupName) -> bool,
        limits: impl FnOnce() -> OutboxLimits,
        cost: &Cell<usize>,
    ) -> Result<Option<Box<RewindPlan>>, RewindError> {
        let time = self.now.max(self.state.time());
        let views = views(self.state, groups, time, is_rewound);
        let seen = self.seen_by(asked);
        let mut plan = RewindPlan {
            start: None,
            group_count: views.len() as u32,
            messages_max: 0,
            bytes_max: 0,
            seen,
        };
        let Some(asked) = asked else {
            return Ok((!views.is_empty()).then(|| Box::new(plan)));
        };
        if plan.continues_without_history() {
            return Ok(Some(Box::new(plan)));
        }
        let may_get_history = groups.is_empty() && !self.state.rules.current().history.is_empty();
        if views.is_empty() && !may_get_history {
            if self.is_rule_change_waiting {
                return Err(RewindError::NoHistoryYet);
            }
            return Err(RewindError::NoHistory);
        }
        plan.start = Some(self.start_of(asked, seen, groups, &views)?);
        let limits = limits();
        plan.messages_max = u32::try_from(limits.messages_max).unwrap_or(u32::MAX);
        plan.bytes_max = limits.bytes_max as u64;
        let selected = select(&plan, &views, time, None);
        cost.set(cost.get() + selected.visited * VISIT_COST);
        // A client that continues from a position must not get a gap.
        let is_from_position = matches!(asked, Rewind::After(_) | Rewind::AfterMessage(..));
        if is_from_position && selected.is_clipped {
            return Err(RewindError::TooLarge);
        }
        Ok(Some(Box::new(plan)))
    }

    /// Returns how far the reader has come, if `asked` is a continuation.
    fn seen_by(self, asked: Option<Rewind>) -> Option<Seen> {
        let Some(Rewind::Continued(continuation)) = asked else {
            return None;
        };
        let offset = continuation.seen.offset_in(*self.epoch);
        Some(offset.map_or(Seen::OtherEpoch, Seen::Through))
    }

    /// Returns the start of the rewind `asked`. Fails with `TooMany` or `Compacted`. `views` are those of `groups`.
    fn start_of(
        self,
        asked: Rewind,
        seen: Option<Seen>,
        groups: &[GroupName],
        views: &[(HistoryView<'_>, bool)],
    ) -> Result<RewindStart, RewindError> {
        let offset_of = |position: Position| {
            let offset = position.offset_in(*self.epoch);
            offset.ok_or_else(|| self.compacted(groups))
        };
        let epoch_start = RewindStart::After(self.state.starts.epoch_offset());
        let start = match asked {
            Rewind::Last(count) if count > REWIND_MESSAGES_MAX => return Err(RewindError::TooMany),
            Rewind::Last(count) => RewindStart::Last(count),
            Rewind::Since(seconds) => RewindStart::Since(seconds),
            Rewind::Epoch => return Ok(epoch_start),
            Rewind::Continued(_) if seen == Some(Seen::OtherEpoch) => return Ok(epoch_start),
            Rewind::Continued(continuation) => {
                return Ok(continuation.start.unwrap_or(epoch_start));
            }
            Rewind::After(position) => RewindStart::After(offset_of(position)?),
            Rewind::AfterMessage(position, part) => {
                let offset = offset_of(position)?;
                RewindStart::AfterMessage(MessageRef { offset, part })
            }
        };
        let Some(after) = start.position() else {
            return Ok(start);
        };
        for (view, is_rewound) in views {
            if *is_rewound && view.pruned.place() > after {
                return Err(self.compacted(groups));
            }
        }
        Ok(start)
    }

    /// Returns the error for a rewind that starts at a position from which `groups` can't be rewound. The
    /// error suggests another position: the one right before the oldest message that any of `groups` keeps.
    /// If one of the groups has pruned a later message, it suggests that message's position, so that a rewind
    /// from there has no gap in any group.
    pub(super) fn compacted(self, groups: &[GroupName]) -> RewindError {
        let time = self.now.max(self.state.time());
        let views = || {
            groups
                .iter()
                .filter_map(|group| self.state.history_view(group, time))
        };
        let first = views()
            .map(|view| view.first())
            .min()
            .max(views().map(|view| view.pruned()).max());
        RewindError::Compacted(Position::new(*self.epoch, first.unwrap_or(Offset(0))))
    }
}

/// Returns the history at `time` of each of `groups` that has a history rule, paired with the result of
/// `is_rewound` for that group. A group that is named twice appears once.
pub(super) fn views<'a>(
    state: &'a HubState,
    groups: &[GroupName],
    time: Time,
    is_rewound: impl Fn(&GroupName) -> bool,
) -> Vec<(HistoryView<'a>, bool)> {
    let mut seen = BTreeSet::new();
    let mut views = Vec::new();
    for group in groups {
        if let Some(mut view) = state.history_view(group, time)
            && seen.insert(group)
        {
            view.open_streams = state.streams.first_parts_in(group);
            views.push((view, is_rewound(group)));
        }
    }
    views
}
