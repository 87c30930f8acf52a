//! The settings that may differ between hubs.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::event_handlers::{EventFailure, EventHandler};
use super::{Config, Durability, Idempotency, Rates, Store};

const GIB: u64 = 1024 * 1024 * 1024;

/// Defines `HubOverrides` and `HubSettings`, and the code that applies a hub's overrides to the general
/// settings.
///
/// Each setting is listed once, with its allowed range if it is a number. [`Config`] holds its general key,
/// documentation and default.
macro_rules! hub_settings {
    ($config:ident; $($(#[$doc:meta])* $name:ident: $type:ty $(, within $range:expr)?;)*) => {
        /// One `[hubs."name"]` section. An unset key inherits the general key of the same name in [`Config`],
        /// which also documents it.
        #[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct HubOverrides {
            /// Whether clients may connect without an access token; they then have no user, no role and no group. Default
            /// `false`. A bad token is refused either way. Danger: whoever reaches the gateway can connect to this hub.
            pub anonymous: bool,
            /// What becomes of a session when its user event was not handled: `ack` (the client is told in the
            /// acknowledgement; a raw client, which has none, is closed with 1011) or `close` (any client is closed with
            /// 1011). Default `ack`. Danger: with `close` an event handler that is down costs every client that sends an
            /// event its session.
            pub on_event_failure: EventFailure,
            /// The application's event handlers, `[[hubs."name".event_handlers]]` in the file. Default none. Each event goes
            /// to the first that takes it, in the file's order. When they change, an event under way stays
            /// with the handler that it began with.
            pub event_handlers: Vec<EventHandler>,
            /// The hub's own rates: `[hubs."name".rates]`, with the keys of [`Config::rates`]. Each key overrides the general one.
            pub rates: Rates,
            /// See [`Config::durability`].
            pub durability: Option<Durability>,
            $(#[doc = concat!("See [`Config::", stringify!($name), "`].")] pub $name: Option<$type>,)*
        }

        /// The settings of one hub, resolved. [`Config`] and [`HubOverrides`] document the fields.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub struct HubSettings {
            /// If true, clients may connect without an access token.
            pub anonymous: bool,
            /// The effect on a session when its user event is not handled.
            pub on_event_failure: EventFailure,
            /// The durability of a message at the time it is acknowledged.
            pub durability: Durability,
            $($(#[$doc])* pub $name: $type,)*
        }

        impl HubOverrides {
            /// Returns the general settings in the form of a hub section.
            pub(super) fn general(config: &Config) -> Self {
                Self { durability: config.durability, rates: config.rates, $($name: Some(config.$name),)* ..Self::default() }
            }

            /// Returns the key, value and allowed range of each numeric setting that is set.
            pub(super) fn numbers(&self, prefix: &str, $config: &Config) -> Vec<(String, u64, RangeInclusive<u64>)> {
                let mut numbers: Vec<_> = self.rates.numeric_settings(prefix).collect();
                $($(
                    let key = || format!("{prefix}{}", stringify!($name));
                    numbers.extend(self.$name.map(|value| (key(), value as u64, $range)));
                )?)*
                numbers
            }
        }

        impl HubSettings {
            pub(super) fn resolve(config: &Config, own: Option<&HubOverrides>) -> Self {
                let none = HubOverrides::default();
                let own = own.unwrap_or(&none);
                let durability = match config.store {
                    Store::Memory => Durability::Memory,
                    Store::Nats => Durability::Sync,
                    Store::Disk => own.durability.or(config.durability).unwrap_or(Durability::Sync),
                };
                Self {
                    anonymous: own.anonymous,
                    on_event_failure: own.on_event_failure,
                    durability,
                    $($name: own.$name.unwrap_or(config.$name),)*
                }
            }
        }
    };
}

hub_settings! {
    config;
    /// Time for which a disconnected session is kept, in seconds.
    session_retention_seconds: u64, within 1..=604_800;
    /// Maximum number of unacknowledged messages per session.
    outbox_messages_max: usize, within 1..=1_000_000;
    /// Maximum size of a session's unacknowledged messages, in bytes.
    outbox_bytes_max: usize, within 1..=GIB;
    /// Number of executed ack ids that a session remembers. At least `pending_requests_max`, so that a
    /// duplicate queued after its original is still detected.
    ack_window_ids: usize, within config.pending_requests_max as u64..=1_000_000;
    /// Interval between WebSocket pings, in seconds.
    websocket_ping_seconds: u64, within 1..=120;
    /// Selects the REST requests that are deduplicated.
    idempotency: Idempotency;
    /// Time for which REST requests are remembered for deduplication, in seconds.
    idempotency_window_seconds: u64, within 60..=604_800;
    /// Maximum number of REST requests remembered for deduplication.
    idempotency_requests_max: usize, within 1..=1_000_000;
}
