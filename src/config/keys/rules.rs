//! Derives each hub's *rules*, the settings that all gateways must apply alike, from the configuration. They
//! take effect only once they are written to the hub's log. The *general* rules are those of a hub without a
//! `[hubs."name"]` section in the configuration file.

use oncewire_protocol::log::{MessageIdRules, RECORD_VERSION, Rules};
use sha2::{Digest, Sha256};

use super::Config;

/// The `retry_guard_seconds` that `--retry-guard` sets. The official SDKs finish their retries within this
/// time.
pub const RETRY_GUARD_FLAG_SECONDS: u32 = 10;

/// The two hubs in which the demo page shows the effect of a lost ack. While the demo is on, the retry guard
/// is off in the first and on in the second, regardless of `retry_guard_seconds`.
pub const DEMO_GUARD_HUBS: [&str; 2] = ["demo_guard_off", "demo_guard_on"];

impl Config {
    /// Returns the general rules with the hub's overrides applied. `hub` is case-insensitive.
    pub fn rules(&self, hub: &str) -> Rules {
        let settings = self.hub(hub);
        let hub_key =
            self.hubs.get(&hub.to_ascii_lowercase()).and_then(|hub| hub.message_id_metadata.as_ref());
        let key = hub_key.or(self.message_id_metadata.as_ref()).filter(|key| !key.is_empty());
        let message_ids = key.map(|key| MessageIdRules {
            metadata_key: key.to_ascii_lowercase(),
            window_seconds: settings.message_id_window_seconds,
            messages_max: settings.message_id_messages_max,
        });
        let retry_guard_seconds = match DEMO_GUARD_HUBS {
            [off, _] if self.demo && hub.eq_ignore_ascii_case(off) => 0,
            [_, on] if self.demo && hub.eq_ignore_ascii_case(on) => RETRY_GUARD_FLAG_SECONDS,
            _ => settings.retry_guard_seconds,
        };
        Rules { retry_guard_seconds, message_ids, ..Rules::default() }
    }

    /// Returns pairs of a hub name and its rules: first the general rules, with an empty name, and then each
    /// hub whose rules differ from them.
    pub(in crate::config) fn distinct_rules(&self) -> Vec<(&str, Rules)> {
        let general = self.rules("");
        let hubs = self.hubs.keys().map(|hub| (hub.as_str(), self.rules(hub)));
        let hubs: Vec<_> = hubs.filter(|(_, rules)| *rules != general).collect();
        [vec![("", general)], hubs].concat()
    }

    /// Returns a hash that is equal for configurations that give every hub the same rules.
    pub fn rules_hash(&self) -> u64 {
        let mut digest = Sha256::new();
        for (hub, rules) in self.distinct_rules() {
            digest.update(format!("{hub}={}\n", rules.to_hash()));
        }
        digest.finalize().iter().take(8).fold(0, |hash, byte| hash << 8 | u64::from(*byte))
    }

    /// Returns the highest feature level that this gateway allows.
    pub fn feature_level(&self) -> u8 {
        self.feature_level_max.map_or(RECORD_VERSION, |level| level.min(RECORD_VERSION))
    }
}

/// Describes the keys that differ between two sets of rules, as in `retry_guard_seconds: 0 -> 10`.
pub fn describe_rule_changes(old: &Rules, new: &Rules) -> String {
    let values = |rules: &Rules| {
        let ids = rules.message_ids.as_ref();
        [
            ("retry_guard_seconds", Some(rules.retry_guard_seconds.to_string())),
            ("message_id_metadata", ids.map(|ids| ids.metadata_key.clone())),
            ("message_id_window_seconds", ids.map(|ids| ids.window_seconds.to_string())),
            ("message_id_messages_max", ids.map(|ids| ids.messages_max.to_string())),
        ]
        .map(|(key, value)| (key, value.unwrap_or_else(|| "(off)".to_owned())))
    };
    let changes = values(old).into_iter().zip(values(new)).filter(|(old, new)| old != new);
    Vec::from_iter(changes.map(|((key, old), (_, new))| format!("{key}: {old} -> {new}"))).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigWarning, Overrides};

    fn load(text: &str) -> Config {
        Config::from_toml(text, Overrides::default()).unwrap()
    }

    #[test]
    fn a_hub_overrides_individual_rules_and_an_empty_key_turns_ids_off() {
        let config = load(
            "retry_guard_seconds = 5\nmessage_id_metadata = 'Message-ID'\n\
             hubs.A.message_id_window_seconds = 60\nhubs.b = { message_id_metadata = '', retry_guard_seconds = 0 }",
        );
        let describe = |hub| describe_rule_changes(&Rules::default(), &config.rules(hub));
        assert_eq!(
            describe("other"),
            "retry_guard_seconds: 0 -> 5, message_id_metadata: (off) -> message-id, \
             message_id_window_seconds: (off) -> 300, message_id_messages_max: (off) -> 100000"
        );
        assert_eq!(
            describe_rule_changes(&config.rules("other"), &config.rules("a")),
            "message_id_window_seconds: 300 -> 60"
        );
        assert_eq!([config.rules("B"), load("").rules("a")], [Rules::default(), Rules::default()]);
    }

    #[test]
    fn the_demo_fixes_the_guard_of_its_two_hubs_and_of_no_other() {
        let [off, on] = DEMO_GUARD_HUBS;
        let seconds = |text| [off, on, "demo"].map(|hub| load(text).rules(hub).retry_guard_seconds);
        assert_eq!(seconds("demo = true"), [0, 10, 0]);
        assert_eq!(seconds("demo = true\nretry_guard_seconds = 5"), [0, 10, 5]);
        assert_eq!(seconds("retry_guard_seconds = 5"), [5, 5, 5]);
    }

    #[test]
    fn the_key_must_be_a_valid_metadata_key() {
        let longest = "k".repeat(256);
        assert_eq!(
            load(&format!("message_id_metadata = '{longest}'")).rules("a").message_id_key(),
            Some(&*longest)
        );
        for (key, value) in
            [("message_id_metadata", longest + "k"), ("hubs.\"a\".message_id_metadata", "a b".into())]
        {
            let error = Config::from_toml(&format!("{key} = '{value}'"), Overrides::default()).unwrap_err();
            assert!(error.to_string().starts_with(&format!("{key} must be")), "{error}");
        }
    }

    #[test]
    fn the_hash_depends_on_the_rules_of_every_hub_and_on_nothing_else() {
        let hash = |text| load(text).rules_hash();
        let same =
            ["hubs.a.anonymous = true", "hubs.a.retry_guard_seconds = 0", "message_id_window_seconds = 60"];
        assert_eq!(same.map(hash), [hash(""); 3]);
        assert_eq!(hash("hubs.A.message_id_metadata = 'ID'"), hash("hubs.a.message_id_metadata = 'id'"));
        let different = [
            "",
            "retry_guard_seconds = 1",
            "hubs.a.retry_guard_seconds = 1",
            "hubs.b.retry_guard_seconds = 1",
        ];
        assert_eq!(std::collections::BTreeSet::from(different.map(hash)).len(), different.len());
    }

    #[test]
    fn ids_that_cannot_fit_their_memory_cause_a_warning() {
        let warns = |settings: &str| {
            let config = load(&format!("message_memory_bytes_max = 1048576\n{settings}"));
            config.warnings().iter().any(|warning| matches!(warning, ConfigWarning::MessageIdMemory { .. }))
        };
        let ids = |count: u32| {
            format!("hub_shards = 2\nmessage_id_metadata = 'id'\nmessage_id_messages_max = {count}")
        };
        assert!(!warns(&ids(125_829)) && warns(&ids(125_830)));
        assert!(warns(&format!("{}\nhubs.a.message_id_messages_max = 30000", ids(100_000))));
        assert!(!warns("message_id_messages_max = 10000000"));
    }
}
