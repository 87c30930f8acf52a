//! Simulates changes of the hubs' rules.
//!
//! Like failure detection, a gateway's knowledge of its peers' configurations is often wrong here, because
//! the log must decide every race.

use oncewire_core::hub::WantedRules;
use oncewire_core::log::{
    HistoryRule, LogRetention, MessageIdRules, PresenceEventRule, PresenceRule, Rules,
};

use crate::node::{HUBS, HubLocation};
use crate::random::Random;
use crate::world::{HubEvent, World};

/// The metadata key of message ids.
pub const MESSAGE_ID_KEY: &str = "oncewire-message-id";

/// The suffix of companion groups.
pub const PRESENCE_SUFFIX: &str = "!presence";
/// A time limit in the rules that no world reaches.
pub const LONG_SECONDS: u32 = 86_400;

/// The rules that the operator has configured, and how they change.
#[derive(Debug)]
pub struct RulesPlan {
    /// The probability that the configured rules change between two checks, per thousand.
    rules_change: u64,
    /// The guard period whenever the guard is on.
    pub retry_guard_seconds: u32,
    /// The window for message ids whenever they are on. It is shorter than the idle stage.
    window_seconds: u32,
    /// The configured rules of each hub.
    rules: [Rules; HUBS],
}

impl RulesPlan {
    /// Draws a plan.
    pub fn draw(random: &mut Random) -> Self {
        let mut plan = Self {
            rules_change: random.pick(&[0, 0, 100]),
            retry_guard_seconds: random.pick(&[2, 10, 20]),
            window_seconds: random.pick(&[2, 60]),
            rules: Default::default(),
        };
        plan.rules = [(); HUBS].map(|()| plan.draw_rules(random));
        plan
    }

    fn draw_rules(&self, random: &mut Random) -> Rules {
        let message_ids = MessageIdRules {
            window_seconds: self.window_seconds,
            // With more, holders whose counts differ by one could rank as equal.
            messages_max: random.pick(&[4, 20, 100, 100]),
        };
        let rules = Rules {
            retry_guard_seconds: if random.permille(850) {
                self.retry_guard_seconds
            } else {
                0
            },
            message_ids: random.permille(850).then_some(message_ids),
            ..Rules::default()
        };
        with_group_rules(random, rules)
    }
}

/// Adds random rules for history, log retention and presence. Their limits are small enough to be reached.
fn with_group_rules(random: &mut Random, mut rules: Rules) -> Rules {
    for groups in ["g?", "results", "room?"] {
        let rule = HistoryRule {
            groups: groups.to_owned(),
            messages_max: random.pick(&[3, 10, 100]),
            seconds: random.pick(&[2, 10, LONG_SECONDS, LONG_SECONDS]),
        };
        rules.history.extend(random.permille(900).then_some(rule));
    }
    rules.history_bytes_max = if rules.history.is_empty() {
        0
    } else {
        random.pick(&[8_000, 1 << 20, 1 << 20])
    };
    let retention = LogRetention {
        seconds: random.pick(&[2, 10, LONG_SECONDS]),
        bytes_max: random.pick(&[20_000, 1 << 30]),
    };
    rules.log_retention = random.permille(500).then_some(retention);
    for groups in ["g?", "room?"] {
        let groups = groups.to_owned();
        let rule = PresenceRule {
            groups,
            members_max: random.pick(&[2, 4, 1_000, 1_000]),
        };
        rules.presence.extend(random.permille(800).then_some(rule));
    }
    let events = PresenceEventRule {
        groups: "g?".to_owned(),
        joined: random.permille(800),
        left: true,
    };
    rules
        .presence_events
        .extend(random.permille(500).then_some(events));
    rules
}

impl World {
    /// Proposes the hub's next rules, if any, and schedules the next check.
    pub(crate) fn check_rules(&mut self, at: HubLocation) {
        let is_healed = self.profile.is_healed;
        let plan = &mut self.rules_plan;
        if !is_healed && self.random.permille(plan.rules_change) {
            plan.rules[at.hub] = plan.draw_rules(&mut self.random);
        }
        let wanted = WantedRules {
            rules: plan.rules[at.hub].clone(),
            is_agreed: is_healed || self.random.permille(800),
            may_delete: is_healed || self.random.permille(500),
        };
        let status = self.nodes[at].task().hub().rules_status();
        let pause_ms = match status.next_action(&wanted) {
            Some(action) => {
                self.send_command(at, None, None, action, None);
                (50, 300)
            }
            None if is_healed => (2_000, 4_000),
            None => (300, 1_000),
        };
        self.schedule_for(at, pause_ms, HubEvent::CheckRules);
    }

    /// Describes a hub that lacks its configured rules, if any.
    pub(crate) fn pending_rules_work(&self) -> Option<String> {
        let mut hubs = self.hubs.iter().zip(&self.rules_plan.rules);
        let (hub, _) = hubs.find(|(hub, rules)| hub.oracle.rules != **rules)?;
        Some(format!("{} lacks its rules", hub.name))
    }
}
