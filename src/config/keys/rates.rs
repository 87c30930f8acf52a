//! Rate limit settings for clients.

use std::ops::RangeInclusive;

use oncewire_protocol::session::{RateLimits, RatesPerSecond};
use serde::{Deserialize, Serialize};

use super::Config;

pub(super) const DEFAULT_BURST_SECONDS: u64 = 5;
const REQUEST_RATE_RANGE: RangeInclusive<u64> = 0..=1_000_000;
const BYTE_RATE_RANGE: RangeInclusive<u64> = 0..=1 << 30;

/// The `[rates]` or `[hubs."name".rates]` table. The field names are the keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rates {
    /// How many messages and events a session may send each second. Default 0, which is no limit; up to 1,000,000.
    pub session_messages_per_second: Option<u64>,

    /// How many bytes of requests a session may send each second. Default 0, which is no limit; up to 1 GiB. Danger: after
    /// a message that takes much more than 10 seconds of this rate, the next one ends the session.
    pub session_bytes_per_second: Option<u64>,

    /// How many groups a session may join or leave each second. Default 0, which is no limit; up to 1,000,000. Danger:
    /// official clients join all their groups at once in a new session.
    pub session_joins_per_second: Option<u64>,

    /// Like [`Rates::session_messages_per_second`], for all sessions of a user in one hub of one gateway. Default 0.
    pub user_messages_per_second: Option<u64>,

    /// Like [`Rates::session_bytes_per_second`], for all sessions of a user in one hub of one gateway. Default 0.
    pub user_bytes_per_second: Option<u64>,

    /// Like [`Rates::session_joins_per_second`], for all sessions of a user in one hub of one gateway. Default 0.
    pub user_joins_per_second: Option<u64>,

    /// How many seconds of each rate a quiet client saves up and may then use at once. Default 5, 1 to 60.
    pub burst_seconds: Option<u64>,
}

impl Rates {
    /// Returns the key, value and valid range of each field that is set. `prefix` is the key path of the hub,
    /// if any.
    pub(super) fn numeric_settings(
        &self,
        prefix: &str,
    ) -> impl Iterator<Item = (String, u64, RangeInclusive<u64>)> {
        let settings = [
            ("session_messages_per_second", self.session_messages_per_second, REQUEST_RATE_RANGE),
            ("session_bytes_per_second", self.session_bytes_per_second, BYTE_RATE_RANGE),
            ("session_joins_per_second", self.session_joins_per_second, REQUEST_RATE_RANGE),
            ("user_messages_per_second", self.user_messages_per_second, REQUEST_RATE_RANGE),
            ("user_bytes_per_second", self.user_bytes_per_second, BYTE_RATE_RANGE),
            ("user_joins_per_second", self.user_joins_per_second, REQUEST_RATE_RANGE),
            ("burst_seconds", self.burst_seconds, 1..=60),
        ];
        settings
            .into_iter()
            .filter_map(move |(key, value, range)| Some((format!("{prefix}rates.{key}"), value?, range)))
    }
}

impl Config {
    /// Returns the general rate limits with the hub's overrides applied.
    pub fn rate_limits(&self, hub: &str) -> RateLimits {
        let hub_overrides = self
            .hubs
            .get(&hub.to_ascii_lowercase())
            .map(|hub_overrides| hub_overrides.rates)
            .unwrap_or_default();
        let rate = |key: fn(Rates) -> Option<u64>| key(hub_overrides).or(key(self.rates)).unwrap_or(0);
        RateLimits {
            session: RatesPerSecond {
                messages: rate(|rates| rates.session_messages_per_second),
                bytes: rate(|rates| rates.session_bytes_per_second),
                joins: rate(|rates| rates.session_joins_per_second),
            },
            user: RatesPerSecond {
                messages: rate(|rates| rates.user_messages_per_second),
                bytes: rate(|rates| rates.user_bytes_per_second),
                joins: rate(|rates| rates.user_joins_per_second),
            },
            burst_seconds: hub_overrides
                .burst_seconds
                .or(self.rates.burst_seconds)
                .unwrap_or(DEFAULT_BURST_SECONDS),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Overrides;

    #[test]
    fn a_hub_overrides_individual_rates() {
        let text = "[rates]\nsession_messages_per_second = 1\nsession_bytes_per_second = 2\nsession_joins_per_second = 3\n\
                    user_messages_per_second = 4\nuser_bytes_per_second = 5\nuser_joins_per_second = 6\n\
                    [hubs.Game.rates]\nsession_joins_per_second = 0\nburst_seconds = 60";
        let config = Config::from_toml(text, Overrides::default()).unwrap();
        let (session, user) = (
            RatesPerSecond { messages: 1, bytes: 2, joins: 3 },
            RatesPerSecond { messages: 4, bytes: 5, joins: 6 },
        );
        assert_eq!(config.rate_limits("chat"), RateLimits { session, user, burst_seconds: 5 });
        let session = RatesPerSecond { joins: 0, ..session };
        assert_eq!(config.rate_limits("GAME"), RateLimits { session, user, burst_seconds: 60 });
        assert!(Config::default().rate_limits("chat").is_unlimited());
    }

    #[test]
    fn invalid_values_are_refused_by_key() {
        for (text, part) in [
            ("rates.burst_seconds = 0", "rates.burst_seconds = 0 is out of range: 1 to 60"),
            ("hubs.a.rates.user_joins_per_second = 1000001", "hubs.\"a\".rates.user_joins_per_second"),
            ("rates.session_bytes_per_second = 1073741825", "0 to 1073741824"),
            ("user_joins_per_second = 1", "[rates]"),
        ] {
            let message = Config::from_toml(text, Overrides::default()).unwrap_err().to_string();
            assert!(message.contains(part), "{message}");
        }
    }
}
