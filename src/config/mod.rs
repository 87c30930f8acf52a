//! The gateway's configuration, loaded from one TOML file, the environment and the command line.
//!
//! Flags take precedence over the environment, the environment over the file, and the file over the defaults.
//!
//! Each key is declared once, in `keys`. The declaration yields its field, its default and its entry in the
//! JSON Schema ([`Config::schema`]). The checks that numbers are in range, and the user documentation of the
//! keys, are derived from that schema.
//!
//! No error, warning or `Debug` output contains an access key, the query string of an event handler's URL, or
//! any other secret. `secrets::redaction` also hides secrets that were put in the wrong setting by mistake.

mod active;
mod cluster;
mod derived;
mod error;
mod flat;
mod keys;
mod limits;
mod listeners;
mod load;
mod sample;
mod schema;
mod secrets;
mod validate;
mod values;
mod warnings;

pub use active::{ActiveConfig, ReloadOutcome};
pub use error::ConfigError;
pub use flat::FlatConfig;
pub use keys::{
    BadUserEventPattern, ClientAddressFrom, ClientCertificates, Config, DEMO_GUARD_HUBS, DEMO_HUB,
    DEMO_HUBS, DEMO_SMALL_HUB, Durability, EventFailure, EventHandler, GatewaySet, GatewaySetError,
    History, HubOverrides, HubSettings, Idempotency, KeySource, LOG_RETENTION_DIVISOR, Oidc,
    Presence, PresenceEvent, RETRY_GUARD_FLAG_SECONDS, Store, SystemEvent, TokenUse,
    UserEventPattern, describe_rule_changes, machine_memory_bytes,
};
pub use limits::{ConnectTimes, Limits, RequestIdWindow};
pub use listeners::{Listener, Scheme};
pub use load::{
    DefaultArgs, DevMode, NatsArgs, NodeArgs, Overrides, RuleArgs, StorageArgs, Variables,
    parse_secret,
};
pub use secrets::{
    BadSecret, SECRET_BYTES_MAX, Secret, has_credentials, mask_value, read_env_var,
    read_secret_file,
};
pub use validate::{
    AdminKeyError, ClusterConfigError, DEVELOPMENT_ADMIN_KEY, DEVELOPMENT_ADMIN_PORT,
    DEVELOPMENT_KEY, IdentityConfigError,
};
pub use values::{
    AddressRange, AllowedOrigin, BadAddressRange, BadListenAddress, BadOrigin, BadPath,
    BadPublicUrl, BadUrlTemplate, EventUrl, UrlTemplate, check_path, is_loopback,
    parse_listen_address, parse_public_url, reachable_ip,
};
pub use warnings::ConfigWarning;

#[cfg(test)]
mod tests;
