//! Settings for history and log retention, and the checks that they need.

use oncewire_core::log::{HistoryRule, LogRetention};
use oncewire_core::session::{GroupPattern, history_pool_bytes};
use schemars::JsonSchema;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

use super::{Config, Durability, GIB, MIB, Store, hub_key};
use crate::config::ConfigError;
use crate::config::values::QUOTES;

/// The longest time for which history or the log is kept: 30 days, in seconds.
pub(super) const KEEP_SECONDS_MAX: u32 = 30 * 24 * 3600;
/// A hub's retained log may use at most the store's capacity in bytes, divided by this number. The rest is
/// for records that have not been trimmed yet, for checkpoints and for other hubs.
pub const LOG_RETENTION_DIVISOR: u64 = 8;
/// The default of `history_bytes_max`.
pub(super) const DEFAULT_HISTORY_BYTES: u64 = 64 * MIB;

/// A history rule: the groups that keep their last messages, and the limits on those messages.
// The `table!` macro is not used here, because it needs a default for every key, and `groups` has none.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("x-order" = ["groups", "messages_max", "seconds"]))]
pub struct History {
    /// The groups that keep history. Give a group's name, or a pattern such as `room.*`. In a pattern, `?`
    /// matches one character and `*` matches any number of characters, but neither matches a dot. `**` also
    /// matches dots. The first rule that matches a group applies.
    ///
    /// Danger: anyone who may join one of these groups can read messages that were published before they
    /// joined.
    #[serde(deserialize_with = "deserialize_group_pattern")]
    #[schemars(example = &"room.**")]
    pub groups: String,

    /// Maximum number of messages that each group keeps in its history. A stream (a message that is sent in
    /// parts) counts as one message. At the limit, the gateway drops the group's oldest message.
    #[serde(default = "default_messages_max")]
    #[schemars(range(min = 1, max = 10_000))]
    pub messages_max: u32,

    /// How long a message stays in a group's history, in seconds.
    #[serde(default = "default_seconds")]
    #[schemars(range(min = 1, max = KEEP_SECONDS_MAX))]
    pub seconds: u32,
}

impl Config {
    /// Returns the history rules that the configuration file gives a hub. These are the ones in its
    /// `[hubs."name"]` section if that section sets `history`, and otherwise the top-level ones.
    pub(super) fn history_rules(&self, hub: &str) -> Vec<HistoryRule> {
        let own = self.hub_section(hub).and_then(|hub| hub.history.as_ref());
        let mut rules = Vec::new();
        for section in own.unwrap_or(&self.history) {
            rules.push(HistoryRule {
                groups: section.groups.clone(),
                messages_max: section.messages_max,
                seconds: section.seconds,
            });
        }
        rules
    }

    /// Returns a hub's log retention, or `None` if it is off.
    pub(super) fn log_retention(&self, hub: &str) -> Option<LogRetention> {
        let seconds = self.hub(hub).log_retention_seconds;
        (seconds > 0).then(|| LogRetention {
            seconds,
            bytes_max: self.retained_bytes_max(hub),
        })
    }

    /// Returns a hub's `log_retention_bytes_max`, or the default if it is unset. With the NATS store, the
    /// result is at most `hub_log_bytes_max` divided by `LOG_RETENTION_DIVISOR`.
    pub fn retained_bytes_max(&self, hub: &str) -> u64 {
        let own = self
            .hub_section(hub)
            .and_then(|hub| hub.log_retention_bytes_max);
        let default = if self.hub(hub).durability == Durability::Memory {
            32 * MIB
        } else {
            GIB
        };
        let bytes_max = own.or(self.log_retention_bytes_max).unwrap_or(default);
        if self.store == Store::Nats {
            bytes_max.min(self.hub_log_bytes_max / LOG_RETENTION_DIVISOR)
        } else {
            bytes_max
        }
    }

    /// Returns a hub's `history_bytes_max`.
    pub(super) fn hub_history_bytes_max(&self, hub: &str) -> u64 {
        let own = self.hub_section(hub).and_then(|hub| hub.history_bytes_max);
        own.unwrap_or(self.history_bytes_max)
    }

    /// Checks that each rule for history or presence can be the first that matches a group.
    pub(in crate::config) fn check_rule_order(&self) -> Result<(), ConfigError> {
        let mut sections = vec![(String::new(), &self.history[..], &self.presence[..])];
        for (name, hub) in &self.hubs {
            let history = hub.history.as_deref().unwrap_or_default();
            let presence = hub.presence.as_deref().unwrap_or_default();
            sections.push((hub_key(name, ""), history, presence));
        }
        for (prefix, history, presence) in sections {
            refuse_hidden(
                &format!("{prefix}history"),
                history.iter().map(|rule| &rule.groups),
            )?;
            refuse_hidden(
                &format!("{prefix}presence"),
                presence.iter().map(|rule| &rule.groups),
            )?;
        }
        Ok(())
    }

    /// Checks that no `history_bytes_max` was raised beyond the memory for the history of all hubs, where it would have no
    /// effect.
    pub(in crate::config) fn check_history_memory(&self) -> Result<(), ConfigError> {
        let budget_bytes = usize::try_from(self.message_memory_bytes_max).unwrap_or(usize::MAX);
        let bytes_max = history_pool_bytes(budget_bytes) as u64;
        let own = self.hubs.values().filter_map(|hub| hub.history_bytes_max);
        let needed_bytes = own.fold(self.history_bytes_max, u64::max);
        if needed_bytes > bytes_max.max(DEFAULT_HISTORY_BYTES) {
            return Err(ConfigError::HistoryMemory {
                needed_bytes,
                bytes_max,
            });
        }
        Ok(())
    }
}

/// Fails if one of the `patterns` of the list `key` matches only groups that an earlier one matches.
fn refuse_hidden<'a>(
    key: &str,
    patterns: impl Iterator<Item = &'a String>,
) -> Result<(), ConfigError> {
    let parsed =
        Vec::from_iter(patterns.filter_map(|text| Some((text, GroupPattern::parse(text)?))));
    for (index, (text, pattern)) in parsed.iter().enumerate() {
        if let Some((earlier, _)) = parsed[..index]
            .iter()
            .find(|(_, earlier)| earlier.covers(pattern))
        {
            return Err(ConfigError::HiddenRule {
                key: format!("{key}[{index}]"),
                groups: (*text).clone(),
                earlier: (*earlier).clone(),
            });
        }
    }
    Ok(())
}

fn default_messages_max() -> u32 {
    100
}

fn default_seconds() -> u32 {
    24 * 3600
}

/// Returns true for a list of patterns, or for another tool's syntax. A name such as `auth0|7` or `Sales, EMEA` is neither.
fn is_more_than_a_pattern(text: &str) -> bool {
    let is_pattern = |part: &&str| part.contains('*') && !part.trim_matches('*').is_empty();
    let patterns = text.split([',', ';', '|', ' ']).filter(is_pattern).count();
    patterns > usize::from(!text.contains(", "))
        || (text.contains('{') && text.contains('}'))
        || (text.starts_with(QUOTES) && text.ends_with(QUOTES))
        || text.trim() != text
}

/// Deserializes a pattern for group names, and refuses an invalid one.
pub(super) fn deserialize_group_pattern<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<String, D::Error> {
    const ADVICE: &str = "must be a group name or a pattern such as room.**, with at most five asterisks. A \
                          backslash may only come before *, ? or a backslash";
    let pattern = String::deserialize(input)?;
    if GroupPattern::parse(&pattern).is_none() {
        return Err(D::Error::custom(ADVICE));
    }
    if is_more_than_a_pattern(&pattern) {
        return Err(D::Error::custom(
            "must be one pattern, without braces, and without spaces or quotes around it: write a rule for each \
             pattern. To match such a character in a name, write ?",
        ));
    }
    Ok(pattern)
}

#[cfg(test)]
mod tests {
    use oncewire_core::log::Rules;

    use super::*;
    use crate::config::{Overrides, describe_rule_changes};

    const ROOMS: &str = "history = [{ groups = 'room.**' }]";

    fn load(text: &str) -> Result<Config, String> {
        Config::from_toml(text, Overrides::default()).map_err(|error| error.to_string())
    }

    #[test]
    fn the_history_rules_of_a_hub_replace_the_general_ones() {
        let config = load(&format!(
            "{ROOMS}\nhubs.off.history = []\n[hubs.Own]\nhistory_bytes_max = 1048576\n\
             [[hubs.Own.history]]\ngroups = 'a'\nmessages_max = 5\nseconds = 6"
        ))
        .unwrap();
        let describe = |old: &Rules, hub| describe_rule_changes(old, &config.rules(hub));
        assert_eq!(
            describe(&Rules::default(), "other"),
            "history_bytes_max: (off) -> 67108864, history[0].groups: (off) -> room.**, \
             history[0].messages_max: (off) -> 100, history[0].seconds: (off) -> 86400"
        );
        assert_eq!(
            describe(&config.rules("other"), "OWN"),
            "history_bytes_max: 67108864 -> 1048576, history[0].groups: room.** -> a, \
             history[0].messages_max: 100 -> 5, history[0].seconds: 86400 -> 6"
        );
        assert_eq!(config.rules("off"), Rules::default());
    }

    #[test]
    fn an_invalid_rule_is_refused_by_its_key() {
        for (keys, expected) in [
            ("", "missing field `groups`"),
            ("groups = ''", "history[0].groups: must be"),
            (r"groups = 'a\b'", "history[0].groups: must be"),
            ("groups = '******'", "history[0].groups: must be"),
            ("groups = 20", "must be a string in quotes"),
            ("groups = 'a'\nrewind_on_join = '20'", "rewind_on_join"),
            (
                "groups = 'a'\nmessages_max = 10001",
                "history[0].messages_max = 10001 is out of range",
            ),
            (
                "groups = 'a'\nseconds = 0",
                "history[0].seconds = 0 is out of range",
            ),
        ] {
            let message = load(&format!("[[hubs.chat.history]]\n{keys}")).unwrap_err();
            assert!(message.contains(expected), "{keys}: {message}");
        }
    }

    #[test]
    fn the_size_of_the_retained_log_depends_on_the_store() {
        let nats = "store = 'nats'\nnode_name = 'a'\nnats_urls = ['nats://n']\nallow_unchecked_sync = true";
        for (settings, mib) in [
            ("", 1024),
            ("store = 'memory'", 32),
            ("hubs.a.durability = 'memory'", 32),
            ("store = 'memory'\nlog_retention_bytes_max = 67108864", 64),
            (
                "log_retention_bytes_max = 67108864\nhubs.a.log_retention_bytes_max = 2097152",
                2,
            ),
            (nats, 1024),
            (&format!("{nats}\nhub_log_bytes_max = 67108864"), 8),
        ] {
            let config = load(&format!("hubs.a.log_retention_seconds = 9\n{settings}")).unwrap();
            let expected = LogRetention {
                seconds: 9,
                bytes_max: mib * MIB,
            };
            assert_eq!(
                config.rules("a").log_retention,
                Some(expected),
                "{settings}"
            );
            assert_eq!(config.rules("b").log_retention, None);
        }
    }

    #[test]
    fn the_default_limit_suits_any_memory_and_any_number_of_hubs() {
        let hubs = String::from_iter((0..50).map(|n| format!("hubs.h{n}.{ROOMS}\n")));
        for mib in [4, 64, 4096] {
            let text = format!("message_memory_bytes_max = {}\n{ROOMS}\n{hubs}", mib * MIB);
            let config = load(&text).unwrap();
            assert_eq!(config.rules("h0").history_bytes_max, 64 * MIB);
            assert_eq!(config.warnings(), []);
        }
    }

    #[test]
    fn a_limit_that_is_raised_beyond_the_pool_is_refused() {
        for key in ["history_bytes_max", "hubs.a.history_bytes_max"] {
            let load = |bytes: u64| {
                let memory = format!("message_memory_bytes_max = {}", 256 * MIB);
                load(&format!("{memory}\n{ROOMS}\n{key} = {bytes}"))
            };
            assert!(load(128 * MIB).is_ok());
            let message = load(128 * MIB + 1).unwrap_err();
            assert!(
                message.contains("raise message_memory_bytes_max"),
                "{message}"
            );
        }
    }

    #[test]
    fn the_first_presence_rule_deletes_data_if_a_group_with_history_may_be_a_companion() {
        let rules = |groups: &str, has_presence: bool| {
            let text = format!(
                "history = [{{ groups = '{groups}' }}]\nhubs.a.presence = [{{ groups = 'x' }}]"
            );
            let mut rules = load(&text).unwrap().rules("a");
            if !has_presence {
                rules.presence.clear();
            }
            rules
        };
        for (groups, old, new, is_lost) in [
            ("room.**", false, true, true),
            ("room!presence", false, true, true),
            ("room.**", true, true, false),
            ("room.**", true, false, false),
            ("room.**", false, false, false),
            ("room.*.chat", false, true, false),
            ("presence", false, true, false),
        ] {
            let loses = rules(groups, old).loses_history_to(&rules(groups, new));
            assert_eq!(loses, is_lost, "{groups}: {old:?} to {new:?}");
        }
    }

    #[test]
    fn only_lower_limits_and_changed_patterns_delete_data() {
        let rules = |limits: &str, list: &str| {
            load(&format!("{limits}\nhistory = [{list}]"))
                .unwrap()
                .rules("a")
        };
        let log = "log_retention_seconds = 60";
        let a = "{ groups = 'a' }";
        let b = "{ groups = 'b' }";
        let both = format!("{a}, {b}");
        let old = rules(log, &format!("{a}, {b}"));
        for (new, lost) in [
            (
                rules(log, &format!("{both}, {{ groups = '**', seconds = 1 }}")),
                "",
            ),
            (
                rules(log, &format!("{{ groups = 'a', messages_max = 101 }}, {b}")),
                "",
            ),
            (
                rules(
                    "log_retention_seconds = 61\nhistory_bytes_max = 67108865",
                    &both,
                ),
                "",
            ),
            (rules(log, a), "history"),
            (rules(log, &format!("{b}, {a}")), "history"),
            (rules(log, &format!("{a}, {{ groups = 'b*' }}")), "history"),
            (
                rules(log, &format!("{a}, {{ groups = 'b', messages_max = 99 }}")),
                "history",
            ),
            (
                rules(log, &format!("{a}, {{ groups = 'b', seconds = 86399 }}")),
                "history",
            ),
            (
                rules(&format!("{log}\nhistory_bytes_max = 67108863"), &both),
                "history",
            ),
            (rules("log_retention_seconds = 59", &both), "log"),
            (
                rules(
                    &format!("{log}\nlog_retention_bytes_max = 1073741823"),
                    &both,
                ),
                "log",
            ),
            (Rules::default(), "history log"),
        ] {
            let changes = describe_rule_changes(&old, &new);
            assert_eq!(
                old.loses_history_to(&new),
                lost.contains("history"),
                "{changes}"
            );
            assert_eq!(
                old.loses_retained_log_to(&new),
                lost.contains("log"),
                "{changes}"
            );
            assert_eq!(old.loses_data_to(&new), !lost.is_empty(), "{changes}");
        }
    }
}
