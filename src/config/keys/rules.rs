//! Derives each hub's rules, the settings that all gateways must apply alike, from the configuration. They
//! take effect only once they are written to the hub's log. The general rules are those of a hub without a
//! `[hubs."name"]` section in the configuration file.

use oncewire_core::log::{HistoryRule, MessageIdRules, PresenceRule, Rules};
use sha2::{Digest, Sha256};

use super::Config;

/// The `retry_guard_seconds` that `--retry-guard` sets. The official SDKs finish their retries within this
/// time, unless the synchronous Python SDK waits out its ack timeout.
pub const RETRY_GUARD_FLAG_SECONDS: u32 = 10;

/// The main hub of the demo page. The page's chat runs in it.
pub const DEMO_HUB: &str = "demo";

/// The two hubs in which the demo page shows the effect of a lost ack. While the demo is on, the first has no
/// protection against retries, and the second has the default, regardless of `retry_guard_seconds`.
pub const DEMO_GUARD_HUBS: [&str; 2] = ["demo_guard_off", "demo_guard_on"];

/// The hub in which the demo page overflows an outbox, and lets a session expire. While the demo is on, its limits are so
/// small that this takes seconds. Only its groups `kept.*` have history, so that the page can also show a gap.
pub const DEMO_SMALL_HUB: &str = "demo_small";

/// All hubs of the demo page.
pub const DEMO_HUBS: [&str; 4] = [
    DEMO_HUB,
    DEMO_GUARD_HUBS[0],
    DEMO_GUARD_HUBS[1],
    DEMO_SMALL_HUB,
];

impl Config {
    /// Returns a hub's `retry_guard_seconds`. Without one, Azure's SDKs get receipts.
    pub fn retry_guard_seconds_of(&self, hub: &str) -> Option<u32> {
        match DEMO_GUARD_HUBS {
            [off, _] if self.demo && hub.eq_ignore_ascii_case(off) => Some(0),
            [_, on] if self.demo && hub.eq_ignore_ascii_case(on) => None,
            _ => self.hub(hub).retry_guard_seconds,
        }
    }

    /// Returns the general rules with the hub's overrides applied. `hub` is case-insensitive.
    pub fn rules(&self, hub: &str) -> Rules {
        let settings = self.hub(hub);
        let message_ids = settings.message_ids.then_some(MessageIdRules {
            window_seconds: settings.message_id_window_seconds,
            messages_max: settings.message_id_messages_max,
        });
        let retry_guard_seconds = self.retry_guard_seconds_of(hub).unwrap_or(0);
        let history = self.history_rules(hub);
        let mut rules = Rules {
            retry_guard_seconds,
            message_ids,
            history_bytes_max: if history.is_empty() {
                0
            } else {
                self.hub_history_bytes_max(hub)
            },
            history,
            log_retention: self.log_retention(hub),
            presence: self.presence_rules(hub),
            presence_events: self.presence_event_rules(hub),
        };
        if self.is_small_demo_hub(hub) {
            rules.history = vec![demo_history_rule("kept.*")];
            rules.history_bytes_max = self.hub_history_bytes_max(hub);
        } else if self.all_hubs_have_history_and_presence
            || self.demo && hub.eq_ignore_ascii_case(DEMO_HUB)
        {
            add_demo_rules(&mut rules, self.hub_history_bytes_max(hub));
        }
        rules
    }

    /// Returns pairs of a hub name and its rules: first the general rules, with an empty name, and then each
    /// hub whose rules differ from them.
    pub(in crate::config) fn distinct_rules(&self) -> Vec<(&str, Rules)> {
        let general = self.rules("");
        let mut distinct = vec![("", general.clone())];
        for hub in self.named_hubs() {
            let rules = self.rules(hub);
            if rules != general {
                distinct.push((hub, rules));
            }
        }
        distinct
    }

    /// Returns a hash that is equal for configurations that give every hub the same rules.
    pub fn rules_hash(&self) -> u64 {
        let mut digest = Sha256::new();
        for (hub, rules) in self.distinct_rules() {
            digest.update(format!("{hub}={}\n", rules.to_hash()));
        }
        let mut hash = [0; 8];
        hash.copy_from_slice(&digest.finalize()[..8]);
        u64::from_be_bytes(hash)
    }
}

/// Gives all groups history if `rules` has no history rule, and presence if it has no presence rule.
fn add_demo_rules(rules: &mut Rules, history_bytes_max: u64) {
    if rules.history.is_empty() {
        rules.history_bytes_max = history_bytes_max;
        rules.history = vec![demo_history_rule("**")];
    }
    if rules.presence.is_empty() {
        rules.presence = vec![PresenceRule {
            groups: "**".to_owned(),
            members_max: 1000,
        }];
    }
}

fn demo_history_rule(groups: &str) -> HistoryRule {
    HistoryRule {
        groups: groups.to_owned(),
        messages_max: 1000,
        seconds: 86_400,
    }
}

/// Describes the keys that differ between two sets of rules, as in `retry_guard_seconds: 0 -> 10`.
pub fn describe_rule_changes(old: &Rules, new: &Rules) -> String {
    let old = keys_in_effect(old);
    let new = keys_in_effect(new);
    let mut changes = Vec::new();
    for (key, old_value) in &old {
        match new.iter().find(|(new_key, _)| new_key == key) {
            Some((_, new_value)) if new_value == old_value => {}
            Some((_, new_value)) => changes.push(format!("{key}: {old_value} -> {new_value}")),
            None => changes.push(format!("{key}: {old_value} -> (off)")),
        }
    }
    for (key, new_value) in &new {
        if !old.iter().any(|(old_key, _)| old_key == key) {
            changes.push(format!("{key}: (off) -> {new_value}"));
        }
    }
    changes.join(", ")
}

/// Converts `rules` back to configuration keys with their values. Keys are left out if what they configure is
/// off, except that `retry_guard_seconds` and `message_ids` are always included. A key that has been removed
/// is included only if stored rules still use it.
fn keys_in_effect(rules: &Rules) -> Vec<(String, String)> {
    let Rules {
        retry_guard_seconds,
        message_ids,
        history,
        history_bytes_max,
        log_retention,
        presence,
        presence_events,
    } = rules;
    let mut keys = Vec::new();
    let mut add = |key: &str, value: &dyn ToString| keys.push((key.to_owned(), value.to_string()));
    add("retry_guard_seconds", retry_guard_seconds);
    add("message_ids", &message_ids.is_some());
    if let Some(ids) = message_ids {
        add("message_id_window_seconds", &ids.window_seconds);
        add("message_id_messages_max", &ids.messages_max);
    }
    if !history.is_empty() {
        add("history_bytes_max", history_bytes_max);
    }
    for (index, rule) in history.iter().enumerate() {
        add(&format!("history[{index}].groups"), &rule.groups);
        add(
            &format!("history[{index}].messages_max"),
            &rule.messages_max,
        );
        add(&format!("history[{index}].seconds"), &rule.seconds);
    }
    if let Some(retention) = log_retention {
        add("log_retention_seconds", &retention.seconds);
        add("log_retention_bytes_max", &retention.bytes_max);
    }
    for (index, rule) in presence.iter().enumerate() {
        add(&format!("presence[{index}].groups"), &rule.groups);
        add(&format!("presence[{index}].members_max"), &rule.members_max);
    }
    if !presence_events.is_empty() {
        let mut descriptions = Vec::new();
        for rule in presence_events {
            let events = match (rule.joined, rule.left) {
                (true, true) => "joined and left",
                (true, false) => "joined",
                (false, _) => "left",
            };
            descriptions.push(format!("{events} in {}", rule.groups));
        }
        add("group_presence_events", &descriptions.join("; "));
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigWarning, Overrides};

    fn load(text: &str) -> Config {
        Config::from_toml(text, Overrides::default()).unwrap()
    }

    #[test]
    fn a_hub_overrides_individual_rules_and_turns_ids_off() {
        let config = load(
            "retry_guard_seconds = 5\n\
             hubs.A.message_id_window_seconds = 60\nhubs.b = { message_ids = false, retry_guard_seconds = 0 }",
        );
        let describe = |hub| describe_rule_changes(&Rules::default(), &config.rules(hub));
        assert_eq!(describe("other"), "retry_guard_seconds: 0 -> 5");
        assert_eq!(
            describe_rule_changes(&config.rules("other"), &config.rules("a")),
            "message_id_window_seconds: 300 -> 60"
        );
        assert_eq!(
            describe("B"),
            "message_ids: true -> false, message_id_window_seconds: 300 -> (off), \
             message_id_messages_max: 100000 -> (off)"
        );
    }

    #[test]
    fn the_default_configuration_has_the_default_rules_which_check_ids() {
        let rules = load("").rules("a");
        assert_eq!(rules, Rules::default());
        assert!(rules.message_ids.is_some());
    }

    #[test]
    fn the_demo_fixes_the_guard_of_its_two_hubs_and_of_no_other() {
        let [off, on] = DEMO_GUARD_HUBS;
        let seconds = |demo, text| {
            let config = Config { demo, ..load(text) };
            [off, on, "demo"].map(|hub| config.retry_guard_seconds_of(hub))
        };
        assert_eq!(seconds(true, ""), [Some(0), None, None]);
        assert_eq!(
            seconds(true, "retry_guard_seconds = 5"),
            [Some(0), None, Some(5)]
        );
        assert_eq!(seconds(false, "retry_guard_seconds = 5"), [Some(5); 3]);
    }

    #[test]
    fn the_hub_of_the_demo_gets_history_and_presence() {
        let config = Config {
            demo: true,
            ..load("")
        };
        assert_eq!(
            describe_rule_changes(&Rules::default(), &config.rules("Demo")),
            "history_bytes_max: (off) -> 67108864, history[0].groups: (off) -> **, \
             history[0].messages_max: (off) -> 1000, history[0].seconds: (off) -> 86400, \
             presence[0].groups: (off) -> **, presence[0].members_max: (off) -> 1000"
        );
        assert_eq!(
            [config.rules("other"), load("").rules("demo")],
            [Rules::default(), Rules::default()]
        );
    }

    #[test]
    fn the_hash_depends_on_the_rules_of_every_hub_and_on_nothing_else() {
        let hash = |text| load(text).rules_hash();
        let same = [
            "hubs.a.anonymous = true",
            "hubs.a.retry_guard_seconds = 0",
            "message_ids = true",
        ];
        assert_eq!(same.map(hash), [hash(""); 3]);
        assert_eq!(
            hash("hubs.A.message_ids = false"),
            hash("hubs.a.message_ids = false")
        );
        let different = [
            "",
            "retry_guard_seconds = 1",
            "hubs.a.retry_guard_seconds = 1",
            "hubs.b.retry_guard_seconds = 1",
        ];
        assert_eq!(
            std::collections::BTreeSet::from(different.map(hash)).len(),
            different.len()
        );
    }

    #[test]
    fn ids_that_cannot_fit_their_memory_cause_a_warning() {
        let warns = |settings: &str| {
            let config = load(&format!("message_memory_bytes_max = 1048576\n{settings}"));
            config
                .warnings()
                .iter()
                .any(|warning| matches!(warning, ConfigWarning::MessageIdMemory { .. }))
        };
        let ids = |count: usize| format!("message_id_messages_max = {count}");
        let fitting = (32 << 20) / oncewire_core::hub::MESSAGE_ID_BYTES;
        assert!(!warns(&ids(fitting)));
        assert!(warns(&ids(fitting + 1)));
        assert!(warns(&format!(
            "{}\nhubs.a.message_id_messages_max = 100001",
            ids(fitting)
        )));
        assert!(!warns(&format!(
            "{}\nmessage_ids = false",
            ids(fitting + 1)
        )));
        let mut many_hubs = String::new();
        for number in 1..=100 {
            many_hubs += &format!("hubs.h{number}.retry_guard_seconds = {number}\n");
        }
        assert!(!warns(&many_hubs));
    }
}
