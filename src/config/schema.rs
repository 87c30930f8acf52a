//! The JSON Schema of the configuration file.

use std::sync::LazyLock;

use schemars::Schema;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use serde_json::Value;

use super::Config;

impl Config {
    /// Returns the JSON Schema (draft 7) of the configuration file. It has no `$ref`, and adds these
    /// keywords:
    ///
    /// - `x-reloadable`: a change of this key needs no restart.
    /// - `x-hub-override`: this gateway-wide key can also be set in a hub's section.
    /// - `x-secret`: the value is a secret, or says where to read one, as in `{file:PATH}`.
    /// - `x-order`: the order in which to document a table's keys.
    /// - `x-tasks`: the headings of the reference, each with its `title` and its top-level `keys`.
    pub fn schema() -> &'static Value {
        static SCHEMA: LazyLock<Value> = LazyLock::new(|| {
            let settings =
                SchemaSettings::draft07().with(|settings| settings.inline_subschemas = true);
            let generator = settings
                .with_transform(RecursiveTransform(adapt_for_editors))
                .into_generator();
            generator.into_root_schema_for::<Config>().to_value()
        });
        &SCHEMA
    }
}

/// Adapts a schema that `schemars` derived from a Rust type for use in text editors. Removes number formats
/// and unhelpful defaults, and joins the lines of each paragraph in descriptions.
fn adapt_for_editors(schema: &mut Schema) {
    // Formats such as `uint64` are not standard.
    schema.remove("format");
    // Omit the default in these cases:
    // - It is null, which TOML does not have.
    // - It is a table. Each key of the table has its own default.
    // - The key has an example. Examples are given only to keys without a fixed default, so the value here is
    //   a placeholder, such as an empty string, or depends on the machine.
    let is_null_or_table = schema
        .get("default")
        .is_some_and(|value| value.is_null() || value.is_object());
    if is_null_or_table || schema.get("examples").is_some() {
        schema.remove("default");
    }
    if let Some(Value::String(description)) = schema.get_mut("description") {
        let paragraphs = description
            .split("\n\n")
            .map(|paragraph| paragraph.replace('\n', " "));
        *description = paragraphs.collect::<Vec<_>>().join("\n\n");
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::config::{ConfigError, Overrides};

    const HANDLER: &str = "[[hubs.chat.event_handlers]]\nurl_template = 'http://a/'";

    /// Returns each table's schema, with the TOML that opens the table and sets its required keys.
    fn tables() -> [(&'static str, &'static Value); 10] {
        let general = &Config::schema()["properties"];
        let hub = &general["hubs"]["additionalProperties"];
        [
            ("", Config::schema()),
            ("[[oidc]]\nissuer = 'https://a'", &general["oidc"]["items"]),
            (
                "[[gateway_sets]]\nnats_prefix = 'ow'",
                &general["gateway_sets"]["items"],
            ),
            ("[[history]]\ngroups = 'a'", &general["history"]["items"]),
            (
                "[[hubs.chat.history]]\ngroups = 'a'",
                &hub["properties"]["history"]["items"],
            ),
            (
                "[[hubs.chat.presence]]\ngroups = 'a'",
                &hub["properties"]["presence"]["items"],
            ),
            ("[[presence]]\ngroups = 'a'", &general["presence"]["items"]),
            (
                "[[event_handlers]]\nurl_template = 'http://a/'",
                &general["event_handlers"]["items"],
            ),
            ("[hubs.chat]", hub),
            (HANDLER, &hub["properties"]["event_handlers"]["items"]),
        ]
    }

    /// Returns every key with the TOML that opens its table, and its schema.
    pub fn all_keys() -> impl Iterator<Item = (&'static str, &'static str, &'static Value)> {
        tables().into_iter().flat_map(|(header, table)| {
            table["properties"]
                .as_object()
                .unwrap()
                .iter()
                .map(move |(key, schema)| (header, &**key, schema))
        })
    }

    /// Loads `header` and then the key, which replaces any line of `header` that sets it.
    pub fn load(header: &str, key: &str, value: &Value) -> Result<Config, ConfigError> {
        let lines = header
            .lines()
            .filter(|line| !line.starts_with(&format!("{key} = ")));
        let header = lines.collect::<Vec<_>>().join("\n");
        let value = toml::Value::try_from(value).unwrap();
        Config::from_toml(&format!("{header}\n{key} = {value}"), Overrides::default())
    }

    fn keys_with(keyword: &str, table: &Value) -> Vec<String> {
        let keys = table["properties"].as_object().unwrap().iter();
        keys.filter(|(_, schema)| schema[keyword] == true)
            .map(|(key, _)| key.clone())
            .collect()
    }

    #[test]
    fn the_schema_and_the_loader_have_the_same_keys() {
        for (header, table) in tables() {
            // For an unknown key, serde lists all keys that it accepts.
            let error = toml::from_str::<Config>(&format!("{header}\nunknown = 1")).unwrap_err();
            let mut accepted_keys: Vec<_> = error.message().split('`').skip(3).step_by(2).collect();
            accepted_keys.sort_unstable();
            let schema_keys: Vec<_> = table["properties"].as_object().unwrap().keys().collect();
            assert_eq!(schema_keys, accepted_keys, "{header}");
            assert_eq!(table["additionalProperties"], false, "{header}");
        }
    }

    #[test]
    fn the_loader_parses_every_default_example_and_enum_value() {
        for (header, key, schema) in all_keys() {
            let choices = schema["oneOf"]
                .as_array()
                .into_iter()
                .flatten()
                .map(|choice| &choice["const"]);
            for value in choices
                .chain(schema.get("default"))
                .chain(schema["examples"].get(0))
            {
                let result = load(header, key, value);
                let is_unparsable = matches!(
                    result,
                    Err(ConfigError::Malformed { .. }
                        | ConfigError::UnknownKey { .. }
                        | ConfigError::OutOfRange { .. })
                );
                assert!(!is_unparsable, "{key} = {value}: {result:?}");
            }
        }
    }

    #[test]
    fn every_key_has_a_plain_description_and_no_null() {
        for (_, key, schema) in all_keys() {
            let description = schema["description"].as_str().unwrap();
            assert!(
                description.ends_with('.') && !description.contains("[`"),
                "{key}: {description}"
            );
            assert!(
                !description.replace("\n\n", "").contains('\n') && !description.contains("  "),
                "{key}"
            );
            assert!(
                schema["type"].is_string() || schema["oneOf"].is_array(),
                "{key}: {schema}"
            );
            assert_ne!(schema.get("default"), Some(&Value::Null), "{key}");
        }
    }

    #[test]
    fn no_default_is_a_secret_or_depends_on_the_machine() {
        let secrets: Vec<_> = all_keys()
            .filter(|(_, _, schema)| schema["x-secret"] == true)
            .collect();
        assert!(secrets.iter().any(|(_, key, _)| *key == "access_key"));
        for (_, key, schema) in secrets {
            assert_eq!(schema.get("default"), None, "{key}");
            assert!(
                schema["examples"][0].as_str().unwrap().starts_with('{'),
                "{key} needs a reference"
            );
        }
        assert!(
            !Config::schema().to_string().contains("\"digest\""),
            "a masked value was serialized"
        );
        assert_eq!(
            Config::schema()["properties"]["message_memory_bytes_max"].get("default"),
            None
        );
    }

    #[test]
    fn the_overridable_keys_are_the_general_keys_that_a_hub_accepts() {
        let general = Config::schema();
        let hub_keys =
            general["properties"]["hubs"]["additionalProperties"]["properties"].as_object();
        let shared_keys = hub_keys
            .unwrap()
            .keys()
            .filter(|key| general["properties"].get(key).is_some());
        assert_eq!(
            keys_with("x-hub-override", general),
            shared_keys.cloned().collect::<Vec<_>>()
        );
    }

    #[test]
    fn the_reloadable_keys_are_those_in_the_guide() {
        let guide = include_str!("../../docs/operations/configuration.md");
        let rows = guide
            .split_once("## Reload")
            .unwrap()
            .1
            .lines()
            .filter(|line| line.starts_with('|'));
        let first_cells = rows.filter_map(|row| row.split('|').nth(1));
        let mut documented: Vec<_> = first_cells
            .flat_map(|cell| cell.split('`').skip(1).step_by(2))
            .collect();
        documented.sort_unstable();
        let mut declared: Vec<_> = tables()
            .iter()
            .flat_map(|(_, table)| keys_with("x-reloadable", table))
            .collect();
        declared.sort_unstable();
        declared.dedup();
        assert_eq!(declared, documented);
    }
}
