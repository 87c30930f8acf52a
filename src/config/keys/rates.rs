//! Rate limit settings for clients.

use oncewire_protocol::session::{RateLimits, RatesPerSecond};

use super::macros::{Table, record_key_order, table};
use super::{Config, GIB};

/// The default for [`Rates::burst_seconds`].
pub const DEFAULT_BURST_SECONDS: u64 = 5;

table! {
    /// The `[rates]` or `[hubs."name".rates]` table.
    #[derive(Copy)]
    pub struct Rates {
        /// Maximum number of messages and events that a session may send per second. Unlimited if 0 or unset.
        session_messages_per_second: Option<u64> = None, range: 0..=1_000_000, example: 0;

        /// Maximum size of the requests that a session may send per second, in bytes. Unlimited if 0 or
        /// unset.
        ///
        /// Danger: a request that would have to wait more than 10 seconds ends its session. This happens
        /// after one message that is much larger than 10 times this value.
        session_bytes_per_second: Option<u64> = None, range: 0..=GIB, example: 0;

        /// Maximum number of groups that a session may join or leave per second. Unlimited if 0 or unset.
        ///
        /// Danger: the official clients join all their groups at once when they start a new session.
        session_joins_per_second: Option<u64> = None, range: 0..=1_000_000, example: 0;

        /// Like `session_messages_per_second`, but shared by all of a user's sessions in one hub on one
        /// gateway.
        user_messages_per_second: Option<u64> = None, range: 0..=1_000_000, example: 0;

        /// Like `session_bytes_per_second`, but shared by all of a user's sessions in one hub on one gateway.
        user_bytes_per_second: Option<u64> = None, range: 0..=GIB, example: 0;

        /// Like `session_joins_per_second`, but shared by all of a user's sessions in one hub on one gateway.
        user_joins_per_second: Option<u64> = None, range: 0..=1_000_000, example: 0;

        /// The burst size: an idle client may save up this many seconds of each rate and use them at once.
        /// Defaults to 5.
        burst_seconds: Option<u64> = None, range: 1..=60, example: 5;
    }
}

impl Config {
    /// Returns the limits in `[rates]` with the hub's overrides applied. `hub` is case-insensitive.
    pub fn rate_limits(&self, hub: &str) -> RateLimits {
        let hub_rates = self
            .hubs
            .get(&hub.to_ascii_lowercase())
            .map(|overrides| overrides.rates);
        let resolve = |key: fn(Rates) -> Option<u64>| hub_rates.and_then(key).or(key(self.rates));
        let rate = |key| resolve(key).unwrap_or(0);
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
            burst_seconds: resolve(|rates| rates.burst_seconds).unwrap_or(DEFAULT_BURST_SECONDS),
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
        let session = RatesPerSecond {
            messages: 1,
            bytes: 2,
            joins: 3,
        };
        let user = RatesPerSecond {
            messages: 4,
            bytes: 5,
            joins: 6,
        };
        assert_eq!(
            config.rate_limits("chat"),
            RateLimits {
                session,
                user,
                burst_seconds: 5
            }
        );
        let session = RatesPerSecond {
            joins: 0,
            ..session
        };
        assert_eq!(
            config.rate_limits("GAME"),
            RateLimits {
                session,
                user,
                burst_seconds: 60
            }
        );
        assert!(Config::default().rate_limits("chat").is_unlimited());
    }

    #[test]
    fn invalid_values_are_refused_by_key() {
        for (text, part) in [
            (
                "rates.burst_seconds = 0",
                "rates.burst_seconds = 0 is out of range: 1 to 60",
            ),
            (
                "hubs.a.rates.user_joins_per_second = 1000001",
                "hubs.\"a\".rates.user_joins_per_second",
            ),
            (
                "rates.session_bytes_per_second = 1073741825",
                "0 to 1073741824",
            ),
            ("user_joins_per_second = 1", "[rates]"),
        ] {
            let message = Config::from_toml(text, Overrides::default())
                .unwrap_err()
                .to_string();
            assert!(message.contains(part), "{message}");
        }
    }
}
