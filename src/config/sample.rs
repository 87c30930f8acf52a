//! The sample configuration files, which are made from the JSON Schema. Every key in them is commented out.

use serde_json::Value;

use super::Config;
use super::keys::TASKS;

const LINE_COLUMNS_MAX: usize = 100;

const INTRODUCTION: &str = "The configuration of Oncewire. To set a key, remove the # before it and before \
    its section. Each value here is the default, or an example if the key has no fixed default.\n\
    Check the file with: oncewire config check FILE";

impl Config {
    /// Returns a configuration file with the keys that most deployments set, each with a sentence about it.
    pub fn sample() -> String {
        let mut sample = Sample::default();
        sample.comment(INTRODUCTION);
        sample.comment(
            "Print all keys, with their costs and dangers, with: oncewire config sample --all",
        );
        for &name in TASKS[0].keys {
            let key = &Self::schema()["properties"][name];
            sample.line("");
            sample.comment(first_sentence(description(key)));
            sample.setting(name, key);
        }
        sample.0
    }

    /// Returns a configuration file that explains every key.
    pub fn full_sample() -> String {
        let keys = &Self::schema()["properties"];
        let mut sample = Sample::default();
        sample.comment(INTRODUCTION);
        sample.comment("A change needs a restart unless the key says otherwise.");
        // In TOML, the top-level values must come before all sections.
        let mut sections = Vec::new();
        for task in TASKS {
            let mut has_heading = false;
            for &name in task.keys {
                if section_of(&keys[name]).is_some() {
                    sections.push(name);
                    continue;
                }
                if !has_heading {
                    sample.line(&format!("\n# ===== {} =====", task.title));
                    has_heading = true;
                }
                sample.describe(&keys[name]);
                sample.setting(name, &keys[name]);
            }
        }
        for name in sections {
            sample.section(name, &keys[name]);
        }
        sample.0
    }
}

/// The text of a sample file. The methods take a key as its part of the JSON Schema.
#[derive(Default)]
struct Sample(String);

impl Sample {
    /// Writes the section at `path`, followed by the sections inside it.
    fn section(&mut self, path: &str, key: &Value) {
        let Some(table) = section_of(key) else {
            return;
        };
        let is_hub = key["type"] == "object";
        let path = if is_hub {
            &format!("{path}.\"name\"")
        } else {
            path
        };
        self.describe(key);
        if is_hub {
            self.line(&format!("#[{path}]"));
        } else {
            self.line(&format!("#[[{path}]]"));
        }
        let mut overrides = Vec::new();
        let mut sections = Vec::new();
        for name in key_names(table) {
            let key = &table["properties"][name];
            let general_key = &Config::schema()["properties"][name];
            if section_of(key).is_some() {
                sections.push((name, key));
            } else if is_hub && general_key["x-hub-override"] == true {
                overrides.push((name, general_key));
            } else {
                self.describe(key);
                self.setting(name, key);
            }
        }
        if !overrides.is_empty() {
            self.line("\n# A hub can also override these general keys.");
        }
        for (name, key) in overrides {
            self.setting(name, key);
        }
        for (name, key) in sections {
            self.section(&format!("{path}.{name}"), key);
        }
    }

    /// Writes an empty line, and then a key's description and the values that it accepts.
    fn describe(&mut self, key: &Value) {
        self.line("");
        self.comment(description(key));
        let item = key.get("items").unwrap_or(key);
        for choice in item["oneOf"].as_array().into_iter().flatten() {
            self.comment(&format!("- {}: {}", choice["const"], description(choice)));
        }
        if key.get("maximum").is_some() && key.get("enum").is_none() {
            self.comment(&format!("Range: {} to {}.", key["minimum"], key["maximum"]));
        }
        if key["x-secret"] == true {
            self.comment(
                "A secret: the text itself, {file:PATH}, {env:NAME} or {credential:NAME}.",
            );
        }
        if key["x-reloadable"] == true {
            self.comment("A change needs no restart.");
        }
    }

    /// Writes a line that sets a key to its default, or else to its example.
    fn setting(&mut self, name: &str, key: &Value) {
        let value = key.get("default").unwrap_or(&key["examples"][0]);
        self.line(&format!("#{name} = {}", to_toml(value)));
    }

    /// Writes the paragraphs of `markdown` as a wrapped comment.
    fn comment(&mut self, markdown: &str) {
        for paragraph in markdown.replace('`', "").lines() {
            if paragraph.is_empty() {
                continue;
            }
            let mut line = "#".to_owned();
            for word in paragraph.split(' ') {
                if line.len() + 1 + word.len() > LINE_COLUMNS_MAX {
                    self.line(&line);
                    line = "#".to_owned();
                }
                line.push(' ');
                line.push_str(word);
            }
            self.line(&line);
        }
    }

    fn line(&mut self, text: &str) {
        self.0.push_str(text);
        self.0.push('\n');
    }
}

/// Returns the schema of the sections that a key holds, or `None` if it holds an ordinary value.
fn section_of(key: &Value) -> Option<&Value> {
    let entry = key.get("items").or(key.get("additionalProperties"))?;
    entry.get("properties").is_some().then_some(entry)
}

/// Returns the names of a table's keys, in the order in which to document them.
fn key_names(table: &Value) -> Vec<&str> {
    let order = table["x-order"].as_array().into_iter().flatten();
    order.filter_map(Value::as_str).collect()
}

fn description(key: &Value) -> &str {
    key["description"].as_str().unwrap_or_default()
}

fn first_sentence(text: &str) -> &str {
    let paragraph = text.lines().next().unwrap_or_default();
    match paragraph.find(". ") {
        Some(period) => &paragraph[..=period],
        None => paragraph,
    }
}

fn to_toml(value: &Value) -> String {
    let Value::Object(table) = value else {
        // Strings, numbers, booleans and lists of them are written as in JSON.
        return value.to_string();
    };
    let mut entries = Vec::new();
    for (name, value) in table {
        entries.push(format!("{name} = {value}"));
    }
    format!("{{ {} }}", entries.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the keys that have a heading in the reference: those of `table` and of the sections inside it,
    /// including the keys that hold sections, but not a hub's overrides of general keys.
    fn count_settings(table: &Value, is_hub: bool) -> usize {
        let mut count = 0;
        for (name, key) in table["properties"].as_object().unwrap() {
            assert!(
                key_names(table).contains(&name.as_str()),
                "{name} is not in x-order"
            );
            if is_hub && Config::schema()["properties"][name]["x-hub-override"] == true {
                continue;
            }
            count += 1;
            if let Some(section) = section_of(key) {
                count += count_settings(section, key["type"] == "object");
            }
        }
        count
    }

    #[test]
    fn there_are_at_most_101_settings() {
        let count = count_settings(Config::schema(), false);
        assert!(
            count <= 101,
            "{count} settings: give one a good default, or derive it from another"
        );
        let reference = include_str!("../../docs/reference/configuration.md");
        assert_eq!(
            reference.matches("\n### `").count(),
            count,
            "regenerate the reference"
        );
    }

    #[test]
    fn the_short_sample_has_ten_keys_in_at_most_60_lines() {
        let sample = Config::sample();
        let is_setting = |line: &&str| line.starts_with('#') && !line.starts_with("# ");
        assert_eq!(sample.lines().filter(is_setting).count(), 10);
        assert!(sample.lines().count() <= 60, "{sample}");
    }

    #[test]
    fn every_key_has_a_default_or_an_example() {
        for line in Config::full_sample().lines() {
            assert!(!line.ends_with(" = null"), "{line}");
        }
    }
}
