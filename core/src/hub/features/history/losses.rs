//! Finds out whether a change of rules would cost the history any message.

use std::ops::{Bound, ControlFlow};

use crate::hub::features::HubState;
use crate::hub::features::rules::HubRules;
use crate::log::Rules;
use crate::wire::GroupName;

/// The work after which a batch looks at no further group (R15), in steps.
const BATCH_STEPS_MAX: usize = if cfg!(test) { 100 } else { 200_000 };
/// The steps that a group costs, apart from matching its name.
const GROUP_STEPS: usize = 20;

/// A search for a message that new rules would drop, or keep for a shorter time. Pass it to
/// [`Hub::search_history_loss`](crate::hub::Hub::search_history_loss) until that has an answer.
#[derive(Debug)]
pub struct LossSearch {
    new: HubRules,
    from: Bound<GroupName>,
}

impl LossSearch {
    /// Starts a search for what the `new` rules would lose.
    pub fn new(new: Rules) -> Self {
        Self {
            new: HubRules::parse(new),
            from: Bound::Unbounded,
        }
    }

    /// Looks at the next groups. Breaks with true at the first loss, and with false after the last group.
    pub(in crate::hub) fn step(mut self, state: &HubState) -> ControlFlow<bool, Self> {
        if state.history.size().bytes as u64 > self.new.current().history_bytes_max {
            return ControlFlow::Break(true);
        }
        let mut steps = 0;
        let from = self.from.clone();
        for (group, count) in state.history.counts_from(from.as_ref()) {
            if steps >= BATCH_STEPS_MAX {
                self.from = Bound::Included(group.clone());
                return ControlFlow::Continue(self);
            }
            let name = group.as_str();
            steps += GROUP_STEPS;
            steps += state.rules.history_rule_steps(name) + self.new.history_rule_steps(name);
            let old_seconds = state.rules.history_rule(name).map_or(0, |old| old.seconds);
            let Some(new) = self.new.history_rule(name) else {
                return ControlFlow::Break(true);
            };
            if count > new.messages_max as usize || new.seconds < old_seconds {
                return ControlFlow::Break(true);
            }
        }
        ControlFlow::Break(false)
    }
}
