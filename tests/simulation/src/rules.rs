//! Simulates the upgrade to feature level 3, 4 or 5, and changes of the hubs' rules.
//!
//! Before the upgrade, a single gateway holds its level back, and most gateways of a cluster announce an
//! older record version. Like failure detection, a gateway's knowledge of its peers is often wrong here,
//! because the log must decide every race.

use oncewire_protocol::hub::{Action, WantedRules};
use oncewire_protocol::log::{
    HistoryRule, LEVEL_MIN, LogRetention, MessageIdRules, PresenceEventRule, PresenceRule, Rules,
};

use crate::coverage::Path;
use crate::node::{HUBS, HubLocation};
use crate::random::Random;
use crate::world::{HubEvent, World};

/// The metadata key of message ids.
pub const MESSAGE_ID_KEY: &str = "message-id";

/// The suffix of companion groups.
pub const PRESENCE_SUFFIX: &str = "!presence";
/// A time limit in the rules that no world reaches.
pub const LONG_SECONDS: u32 = 86_400;
/// Added to a seed, this gives a world that rises to feature level 4.
pub const LEVEL_4_SEEDS_FROM: u64 = 500_000_000;
/// Added to a seed, this gives a world that rises to feature level 5.
pub const LEVEL_5_SEEDS_FROM: u64 = 750_000_000;

/// The operator's plan for a world that raises its feature level.
#[derive(Debug)]
pub struct Rollout {
    /// The level that the hubs reach.
    pub level: u8,
    /// The record version of the gateways before their upgrade.
    pub old_version: u8,
    /// The time from which gateways are upgraded, in milliseconds.
    upgrade_at_ms: u64,
    /// The probability that the configured rules change between two checks, per thousand.
    rules_change: u64,
    /// The guard period whenever the guard is on.
    pub retry_guard_seconds: u32,
    /// The window for message ids whenever they are on. It is shorter than the idle stage.
    window_seconds: u32,
    /// The configured rules of each hub.
    rules: [Rules; HUBS],
}

impl Rollout {
    /// Draws a plan. In a fast world it needs no restart.
    pub fn draw(random: &mut Random, is_fast: bool, level: u8) -> Self {
        let is_late = !is_fast && random.permille(400);
        let mut rollout = Self {
            level,
            old_version: if level >= 4 {
                random.pick(&[LEVEL_MIN, level - 1, level - 1])
            } else {
                LEVEL_MIN
            },
            upgrade_at_ms: if is_late {
                random.within((300, 8_000))
            } else {
                0
            },
            rules_change: random.pick(&[0, 0, 100]),
            retry_guard_seconds: random.pick(&[2, 10, 20]),
            window_seconds: random.pick(&[2, 60]),
            rules: Default::default(),
        };
        rollout.rules = [(); HUBS].map(|()| rollout.draw_rules(random));
        rollout
    }

    fn draw_rules(&self, random: &mut Random) -> Rules {
        let message_ids = MessageIdRules {
            metadata_key: if random.permille(900) {
                MESSAGE_ID_KEY
            } else {
                "other-id"
            }
            .to_owned(),
            window_seconds: self.window_seconds,
            messages_max: random.pick(&[4, 1_000, 1_000]),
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
        if self.level >= 4 {
            with_level_4_rules(random, rules)
        } else {
            rules
        }
    }
}

/// Adds random rules for history, log retention and presence. Their limits are small enough to be reached.
fn with_level_4_rules(random: &mut Random, mut rules: Rules) -> Rules {
    // The honest clients and the worker expect no rewind.
    for (groups, rewinds) in [
        ("g?", &[""][..]),
        ("results", &[""]),
        ("room?", &["", "", "3", "2s"]),
    ] {
        let rule = HistoryRule {
            groups: groups.to_owned(),
            messages_max: random.pick(&[3, 10, 100]),
            seconds: random.pick(&[2, 10, LONG_SECONDS, LONG_SECONDS]),
            rewind_on_join: random.pick(rewinds).to_owned(),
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
        let suffix = PRESENCE_SUFFIX.to_owned();
        let rule = PresenceRule {
            groups,
            suffix,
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
    /// Picks the record version of a starting gateway. Just after the upgrade, it may still be the old one.
    pub(crate) fn assign_record_version(&mut self, node: usize) {
        let Some(upgrade_at_ms) = self.rollout.as_ref().map(|rollout| rollout.upgrade_at_ms) else {
            return;
        };
        let old_permille = match self.now_ms() {
            _ if upgrade_at_ms == 0 || self.profile.is_healed => 0,
            now_ms if now_ms < upgrade_at_ms => 800,
            now_ms if now_ms < upgrade_at_ms + 5_000 => 400,
            _ => 0,
        };
        self.nodes[node].is_old = self.random.permille(old_permille);
    }

    /// Starts the periodic check of a hub that has become live.
    pub(crate) fn check_rules_soon(&mut self, at: HubLocation) {
        if self.rollout.is_some() {
            self.schedule_for(at, (0, 0), HubEvent::CheckRules);
        }
    }

    /// Upgrades an old gateway when that is due, and proposes the hub's next level or rules, if any.
    pub(crate) fn check_rules(&mut self, at: HubLocation) {
        let now_ms = self.now_ms();
        let is_healed = self.profile.is_healed;
        let Some(rollout) = &mut self.rollout else {
            return;
        };
        if !is_healed && self.random.permille(rollout.rules_change) {
            rollout.rules[at.hub] = rollout.draw_rules(&mut self.random);
        }
        let rules = rollout.rules[at.hub].clone();
        let level = rollout.level;
        let old_version = rollout.old_version;
        if self.nodes[at.node].is_old
            && now_ms >= rollout.upgrade_at_ms
            && self.random.permille(300)
        {
            if self.profile.is_cluster {
                self.cover(Path::GatewayUpgraded);
                return self.end_process(at.node);
            }
            self.nodes[at.node].is_old = false;
        }
        let knows_peers = self.random.permille(300);
        let mut known = self
            .nodes
            .iter()
            .enumerate()
            .filter(|(node, _)| knows_peers || *node == at.node);
        let wanted = WantedRules {
            level: if known.any(|(_, node)| node.is_old) {
                old_version
            } else {
                level
            },
            rules,
            is_agreed: is_healed || self.random.permille(800),
            may_delete: is_healed || self.random.permille(500),
        };
        let action = self.nodes[at].shards[0]
            .hub()
            .rules_status()
            .next_action(&wanted);
        let is_raising = matches!(action, Some(Action::RaiseLevel(_)));
        let is_due = action.is_some() || self.hubs[at.hub].oracle.level() < level;
        if let Some(action) = action {
            self.send_command(at, 0, None, None, action, None);
        }
        let pause_ms = match (is_raising, is_due) {
            (true, _) => (20, 100),
            (false, true) => (50, 300),
            (false, false) if is_healed => (2_000, 4_000),
            (false, false) => (300, 1_000),
        };
        self.schedule_for(at, pause_ms, HubEvent::CheckRules);
    }

    /// Describes a hub that lacks its level or its configured rules, if any.
    pub(crate) fn pending_rollout_work(&self) -> Option<String> {
        let rollout = self.rollout.as_ref()?;
        let mut hubs = self.hubs.iter().zip(&rollout.rules);
        let (hub, _) = hubs.find(|(hub, rules)| {
            hub.oracle.level() < rollout.level || hub.oracle.rules != **rules
        })?;
        Some(format!("{} lacks its level or rules", hub.name))
    }
}
