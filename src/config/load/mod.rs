//! Loads the configuration from a file and from overrides: the settings in flags and environment variables.
//!
//! A secret may be configured as a reference to a file or an environment variable, so reading it can fail.
//! The gateway needs all secrets. The `load_for_*` functions are for command-line tools, which need only
//! some.

mod dev_mode;
mod overrides;
mod parse;
mod unknown_key;
mod variables;

use std::collections::BTreeMap;
use std::path::Path;

use super::{Config, ConfigError, HubOverrides, Store};
pub use dev_mode::DevMode;
pub use overrides::{
    DefaultArgs, NatsArgs, NodeArgs, Overrides, RuleArgs, StorageArgs, parse_secret,
};
use parse::parse;
pub use variables::Variables;

impl Config {
    /// Reads the file, if any, applies `overrides` and the defaults, and validates the result.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed, or a value is invalid.
    pub fn load(file: Option<&Path>, overrides: Overrides) -> Result<Self, ConfigError> {
        Self::from_toml(&read_optional_file(file)?, overrides)
    }

    /// Loads the configuration for a command-line tool that creates tokens. Checks only that the access key
    /// is readable and the public URLs are valid. Other secrets may refer to files or environment variables
    /// that only the gateway can read.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed, the access key cannot be read, or a public URL is invalid.
    pub fn load_for_tokens(file: Option<&Path>, overrides: Overrides) -> Result<Self, ConfigError> {
        let config = load_unchecked(file, overrides)?;
        config.flatten()?.check_secrets(|key| key == "access_key")?;
        config.check_public_urls()?;
        Ok(config)
    }

    /// Loads the configuration for calling the admin API. The admin key is the only secret that must be
    /// readable.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed, or the admin key cannot be read.
    pub fn load_for_admin(file: Option<&Path>, overrides: Overrides) -> Result<Self, ConfigError> {
        let config = load_unchecked(file, overrides)?;
        config.flatten()?.check_secrets(|key| key == "admin_key")?;
        Ok(config)
    }

    /// Loads the configuration for a command-line tool that inspects a cluster. Only the secrets for NATS
    /// need to be readable.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed, or the cluster settings are invalid.
    pub fn load_for_cluster(
        file: Option<&Path>,
        overrides: Overrides,
    ) -> Result<Self, ConfigError> {
        let mut config = load_unchecked(file, overrides)?;
        config.reconnection_secret = None;
        // A gateway must check that the NATS servers sync to disk, or it could lose messages that it has
        // acknowledged. A command-line tool acknowledges none, so it needs no such check.
        config.allow_unchecked_sync = true;
        let flat = config.flatten()?;
        flat.check_secrets(|key| key.starts_with("nats_"))?;
        config.check_cluster()?;
        flat.check_credentials(|key| key.starts_with("nats_"))?;
        Ok(config)
    }

    /// Loads the configuration for a command-line tool that only looks up an address or a directory in it.
    /// Only the paths are checked.
    ///
    /// # Errors
    /// Fails if the file or a variable cannot be read or parsed, or a path is refused.
    pub fn load_for_lookup(file: Option<&Path>, overrides: Overrides) -> Result<Self, ConfigError> {
        load_unchecked(file, overrides)
    }

    /// Fills in the unset keys whose defaults depend on other keys, so that the values in effect can be
    /// shown.
    pub fn with_derived_defaults(mut self) -> Self {
        self.listen = self.http_address();
        self.drain_seconds = Some(self.drain_duration().as_secs());
        match self.node() {
            Some(node) => {
                self.node_name = Some(node.to_string());
                self.hubs_max = Some(self.cluster_hubs_max());
            }
            None => self.durability = self.durability.or(Some(self.effective_durability(None))),
        }
        self
    }

    /// Reads a configuration file into a string.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn read_file(path: &Path) -> Result<String, ConfigError> {
        crate::text::read(path).map_err(|source| ConfigError::Unreadable {
            path: path.to_owned(),
            source,
        })
    }

    /// Like [`Config::load`], but takes the contents of the file.
    ///
    /// # Errors
    /// Fails if `text` cannot be parsed, or a value is invalid.
    pub fn from_toml(text: &str, overrides: Overrides) -> Result<Self, ConfigError> {
        let mut config = parse(text)?;
        config.hubs = lowercase_hub_names(config.hubs)?;
        let variables = overrides.variables.clone();
        variables.check_names(text)?;
        overrides.apply(&mut config, text)?;
        config
            .check_for_gateway()
            .map_err(|error| variables.name_in(error))?;
        Ok(config)
    }

    fn check_for_gateway(&self) -> Result<(), ConfigError> {
        let flat = self.flatten()?;
        flat.check_secrets(|_| true)?;
        self.check()?;
        // Refuse values that contain credentials, such as a URL with a password, because they could be
        // logged. The `nats_*` keys are exempt unless the store is NATS: the gateway then ignores them, so
        // only `oncewire config show` prints them, and it masks credentials.
        flat.check_credentials(|key| self.store == Store::Nats || !key.starts_with("nats_"))?;
        self.check_paths()
    }
}

/// Returns the contents of `file`, or an empty string if it is `None`.
fn read_optional_file(file: Option<&Path>) -> Result<String, ConfigError> {
    file.map_or(Ok(String::new()), Config::read_file)
}

/// Reads the file and applies `overrides`, and validates only the paths.
fn load_unchecked(file: Option<&Path>, overrides: Overrides) -> Result<Config, ConfigError> {
    let text = read_optional_file(file)?;
    let mut config = parse(&text)?;
    let variables = overrides.variables.clone();
    overrides.apply(&mut config, &text)?;
    config
        .check_paths()
        .map_err(|error| variables.name_in(error))?;
    Ok(config)
}

/// Converts the hub names to lower case. Fails if two of them differ only in case.
fn lowercase_hub_names(
    hubs: BTreeMap<String, HubOverrides>,
) -> Result<BTreeMap<String, HubOverrides>, ConfigError> {
    let mut lowercased = BTreeMap::new();
    for (name, hub_overrides) in hubs {
        let hub = name.to_ascii_lowercase();
        if lowercased.insert(hub.clone(), hub_overrides).is_some() {
            return Err(ConfigError::DuplicateHub { hub });
        }
    }
    Ok(lowercased)
}
