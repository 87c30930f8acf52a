//! The macros that turn the declarations of configuration keys into structs.
//!
//! A key is declared as `name: Type = default, range: 1..=100, example: 50, reloadable: true;`. The parts
//! after the default are optional. `range` gives the valid values, and `example` a value to show in the
//! documentation. A `reloadable` key can change without a restart of the gateway.

use std::any::Any;
use std::path::{Path, PathBuf};

use schemars::Schema;
use serde_json::Value;

/// A table of the configuration file. `table!` implements this trait.
pub(in crate::config) trait Table {
    /// Copies the values of the keys that are declared `reloadable` from `source`.
    fn copy_reloadable_keys(&mut self, source: &Self);

    /// Copies the value of the key `name` from `source`. Does nothing if the table has no such key.
    fn copy_key(&mut self, name: &str, source: &Self);

    /// Returns the keys that are set to a path, each with that path.
    fn paths(&self) -> Vec<(&'static str, &Path)>;
}

/// Returns the path in a key's value, if the key's type is `PathBuf` or `Option<PathBuf>`.
pub(super) fn as_path(value: &dyn Any) -> Option<&Path> {
    match value.downcast_ref::<Option<PathBuf>>() {
        Some(optional) => optional.as_deref(),
        None => value.downcast_ref().map(PathBuf::as_path),
    }
}

/// Defines the struct for one TOML table, with its defaults and its JSON Schema.
macro_rules! table {
    (
        $(#[$table_attribute:meta])*
        pub struct $table:ident {$(
            $(#[$attribute:meta])*
            $key:ident: $type:ty = $default:expr
                $(, range: $range:expr)? $(, example: $example:literal)? $(, reloadable: $reloadable:literal)?;
        )*}
    ) => {
        #[derive(Debug, Clone, PartialEq, Eq, serde::Deserialize, serde::Serialize, schemars::JsonSchema)]
        $(#[$table_attribute])*
        #[serde(default, deny_unknown_fields)]
        #[schemars(transform = record_key_order(&[$(stringify!($key)),*]))]
        pub struct $table {$(
            $(#[$attribute])*
            // The schema of an `Option` would allow null, which TOML does not have. `required` removes null
            // from the schema. The key can still be omitted, because the struct has `serde(default)`.
            #[schemars(required)]
            $(#[schemars(range(min = *($range).start(), max = *($range).end()))])?
            $(#[schemars(extend("examples" = [$example]))])?
            $(#[schemars(extend("x-reloadable" = $reloadable))])?
            pub $key: $type,
        )*}

        impl Default for $table {
            fn default() -> Self {
                Self { $($key: $default),* }
            }
        }

        impl Table for $table {
            #[allow(unused_variables, reason = "some tables have no reloadable key")]
            fn copy_reloadable_keys(&mut self, source: &Self) {
                $($(if $reloadable {
                    self.$key.clone_from(&source.$key);
                })?)*
            }

            fn copy_key(&mut self, name: &str, source: &Self) {
                $(if name == stringify!($key) {
                    self.$key.clone_from(&source.$key);
                })*
            }

            fn paths(&self) -> Vec<(&'static str, &std::path::Path)> {
                let values = [$((stringify!($key), $crate::config::keys::macros::as_path(&self.$key))),*];
                values.into_iter().filter_map(|(key, path)| Some((key, path?))).collect()
            }
        }
    };
}

/// Defines three structs: `Config` for the top level of the file, `HubOverrides` for a `[hubs."name"]`
/// section, and `HubSettings` for the values in effect for one hub. The keys in the `overridable` block can
/// be set both at the top level and in a hub's section, and are added to all three structs.
macro_rules! config_tables {
    (
        $(#[$config_attribute:meta])*
        pub struct Config { $($general_keys:tt)* }

        overridable {$(
            $(#[doc = $doc:literal])*
            $key:ident: $type:ty = $default:expr
                $(, range: $range:expr)? $(, example: $example:literal)? $(, reloadable: $reloadable:literal)?;
        )*}

        $(#[$hub_attribute:meta])*
        pub struct HubOverrides { $($hub_keys:tt)* }
    ) => {
        table! {
            $(#[$config_attribute])*
            pub struct Config {
                $($general_keys)*
                $(
                    $(#[doc = $doc])*
                    #[schemars(extend("x-hub-override" = true))]
                    $key: $type = $default $(, range: $range)? $(, example: $example)? $(, reloadable: $reloadable)?;
                )*
            }
        }

        table! {
            $(#[$hub_attribute])*
            pub struct HubOverrides {
                $($hub_keys)*
                $($(#[doc = $doc])* $key: Option<$type> = None $(, range: $range)? $(, reloadable: $reloadable)?;)*
            }
        }

        /// The settings in effect for one hub, as returned by [`Config::hub`].
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub struct HubSettings {
            /// If true, clients may connect without an access token.
            pub anonymous: bool,
            /// What happens to a session if its client sends an event, and no event handler (webhook) processes
            /// the event successfully.
            pub on_event_failure: EventFailure,
            /// The durability of a message at the time it is acknowledged.
            pub durability: Durability,
            $($(#[doc = $doc])* pub $key: $type,)*
        }

        impl HubSettings {
            /// Combines the top-level settings with the overrides of one hub.
            fn resolve(config: &Config, hub: &HubOverrides) -> Self {
                Self {
                    anonymous: hub.anonymous,
                    on_event_failure: hub.on_event_failure,
                    durability: config.effective_durability(hub.durability),
                    $($key: hub.$key.unwrap_or(config.$key),)*
                }
            }
        }
    };
}

pub(super) use {config_tables, table};

/// Returns a function that adds `x-order` to a table's JSON Schema: the table's keys in the order of their
/// declaration. The generated documentation needs it, because the schema's `properties` are sorted by name.
pub(super) fn record_key_order(fields: &'static [&'static str]) -> impl FnMut(&mut Schema) {
    move |schema| {
        let keys = fields.iter().map(|field| field.trim_start_matches("r#"));
        let order: Value = keys
            .filter(|key| schema.as_value()["properties"].get(key).is_some())
            .collect();
        schema.insert("x-order".to_owned(), order);
    }
}
