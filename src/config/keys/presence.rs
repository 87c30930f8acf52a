//! Settings for presence: messages to companion groups, and events to handlers.

use oncewire_core::log::{PresenceEventRule, PresenceRule};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::history::deserialize_group_pattern;
use super::{Config, PresenceEvent};

/// A presence rule: the groups whose members are reported in a companion group.
// The `table!` macro is not used here, because it needs a default for every key, and `groups` has none.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("x-order" = ["groups", "members_max"]))]
pub struct Presence {
    /// The groups that have presence. Give a group's name, or a pattern such as `room.*`. In a pattern, `?`
    /// matches one character and `*` matches any number of characters, but neither matches a dot. `**` also
    /// matches dots. The first rule that matches a group applies.
    ///
    /// Danger: the gateway publishes a group's presence in a companion group, such as `lobby!presence` for the
    /// group `lobby`. Anyone who may join the companion group can see the user ids and metadata of the group's
    /// members.
    #[serde(deserialize_with = "deserialize_group_pattern")]
    #[schemars(example = &"room.**")]
    pub groups: String,

    /// Maximum number of members that a group can have and still get presence updates. If a group grows larger,
    /// the gateway suspends its presence updates until the group has shrunk to 90 % of this limit. The same
    /// happens if the list of members is larger than 1 MiB, or larger than half of `outbox_bytes_max`.
    ///
    /// Cost: each time a member joins or leaves, the gateway sends a message to every client that watches the
    /// group's presence.
    #[serde(default = "default_members_max")]
    #[schemars(range(min = 1, max = 100_000))]
    pub members_max: u32,
}

impl Config {
    /// Returns the presence rules that the configuration file gives a hub.
    pub(super) fn presence_rules(&self, hub: &str) -> Vec<PresenceRule> {
        let own = self.hub_section(hub).and_then(|hub| hub.presence.as_ref());
        let sections = match own {
            Some(sections) => sections,
            None if self.is_demo_hub(hub) => return Vec::new(),
            None => &self.presence,
        };
        let mut rules = Vec::new();
        for section in sections {
            rules.push(PresenceRule {
                groups: section.groups.clone(),
                members_max: section.members_max,
            });
        }
        rules
    }

    /// Returns one rule for each event handler of `hub` that asks for presence events. The rule tells the hub
    /// which events (`joined`, `left`) to store for sending, and for which groups.
    pub(super) fn presence_event_rules(&self, hub: &str) -> Vec<PresenceEventRule> {
        let handlers = self.own_event_handlers(hub).unwrap_or(&self.event_handlers);
        let mut rules = Vec::new();
        for handler in handlers {
            let events = &handler.group_presence_events;
            if !events.is_empty() {
                rules.push(PresenceEventRule {
                    groups: handler.group_presence_groups.clone(),
                    joined: events.contains(&PresenceEvent::Joined),
                    left: events.contains(&PresenceEvent::Left),
                });
            }
        }
        rules
    }
}

fn default_members_max() -> u32 {
    1000
}

#[cfg(test)]
mod tests {
    use oncewire_core::log::{PresenceKind, Rules};

    use super::*;
    use crate::config::{Overrides, describe_rule_changes};

    const HANDLER: &str = "[[hubs.chat.event_handlers]]\nurl_template = 'http://127.0.0.1/'";

    fn load(text: &str) -> Result<Config, String> {
        Config::from_toml(text, Overrides::default()).map_err(|error| error.to_string())
    }

    #[test]
    fn presence_sections_and_handlers_become_rules_that_need_no_confirmation() {
        let config = load(&format!(
            "[[hubs.chat.presence]]\ngroups = 'room.**'\n\
             {HANDLER}\nsystem_events = ['connect']\n\
             {HANDLER}\ngroup_presence_events = ['left']\ngroup_presence_groups = 'a*'\n\
             {HANDLER}\ngroup_presence_events = ['joined', 'left']"
        ))
        .unwrap();
        assert_eq!(
            describe_rule_changes(&Rules::default(), &config.rules("CHAT")),
            "presence[0].groups: (off) -> room.**, presence[0].members_max: (off) -> 1000, \
             group_presence_events: (off) -> left in a*; joined and left in **"
        );
        assert_eq!(
            (config.rules("other"), config.warnings()),
            (Rules::default(), Vec::new())
        );
        assert!(!config.rules("chat").loses_data_to(&Rules::default()));
        let handler = &config.own_event_handlers("chat").unwrap()[1];
        let events = [
            (PresenceKind::Left, "ab"),
            (PresenceKind::Left, "b"),
            (PresenceKind::Joined, "ab"),
        ];
        assert_eq!(
            events.map(|(kind, group)| handler.accepts_presence_event(kind, group)),
            [true, false, false]
        );
    }

    #[test]
    fn hubs_inherit_presence_and_its_events_unless_they_have_a_list_or_belong_to_the_demo() {
        let mut config = load(
            "presence = [{ groups = 'all' }]\n\
             event_handlers = [{ url_template = 'http://a/', group_presence_events = ['left'] }]\n\
             hubs.section.anonymous = true\n\
             hubs.own.presence = [{ groups = 'own' }]\n\
             hubs.off = { presence = [], event_handlers = [] }",
        )
        .unwrap();
        config.demo = true;
        for (hub, groups, event_rules) in [
            ("unnamed", vec!["all"], 1),
            ("section", vec!["all"], 1),
            ("OWN", vec!["own"], 1),
            ("off", vec![], 0),
            ("demo", vec!["**"], 0),
            ("Demo_Guard_On", vec![], 0),
        ] {
            let rules = config.rules(hub);
            let found: Vec<_> = rules.presence.iter().map(|rule| &rule.groups).collect();
            assert_eq!(found, groups, "{hub}");
            assert_eq!(rules.presence_events.len(), event_rules, "{hub}");
        }
        config.demo = false;
        assert_eq!(config.rules("demo"), config.rules("unnamed"));
    }

    #[test]
    fn invalid_values_are_refused_by_their_key() {
        let section = "[[hubs.chat.presence]]";
        for (table, keys, expected) in [
            (section, "", "missing field `groups`"),
            (section, "groups = ''", "presence[0].groups: must be"),
            (
                section,
                "groups = 'a'\nmembers_max = 0",
                "presence[0].members_max = 0 is out of range",
            ),
            (
                HANDLER,
                "group_presence_events = ['present']",
                "event_handlers[0].group_presence_events",
            ),
            (
                HANDLER,
                "group_presence_groups = '******'",
                "event_handlers[0].group_presence_groups: must be",
            ),
        ] {
            let message = load(&format!("{table}\n{keys}")).unwrap_err();
            assert!(message.contains(expected), "{keys}: {message}");
        }
    }
}
