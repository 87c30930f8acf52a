//! Reloads the configuration of a running gateway when its file or the file of a secret changes.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use crate::auth::{AccessKeyError, AccessKeys, DEVELOPMENT_KEY};
use crate::config::{Config, ConfigError, Current, Overrides, Reload, Secret, read_secret_file};
use crate::events::{Events, EventsError};
use crate::reload::Reloaded;
use crate::telemetry::{Audit, LogFilter, TelemetryError};

/// How long the files must stay the same before they are used. Half of a file can be valid, and so can one old and one new
/// key that were read on both sides of a swap.
const SETTLE: Duration = Duration::from_millis(200);

/// The configuration file of a running gateway, if it has one, and the files of its secrets.
pub struct ConfigFile {
    path: Option<PathBuf>,
    overrides: Overrides,
    secret_files: BTreeSet<PathBuf>,
    was_empty: bool,
    current: Current,
    access_keys: AccessKeys,
    events: Events,
    /// The keys that the last reload changed.
    changed: Vec<String>,
    need_restart: Vec<String>,
}

/// Why the files can't be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigFileError {
    /// The configuration is wrong.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The handlers that it asks for can't be used.
    #[error(transparent)]
    Events(#[from] EventsError),
    /// An access key can't be used.
    #[error(transparent)]
    AccessKey(#[from] AccessKeyError),
    /// The log filter can't be used.
    #[error(transparent)]
    Log(#[from] TelemetryError),
    /// The access key was removed.
    #[error("access_key is missing")]
    NoAccessKey,
    /// Only a start sets up the protections that this key needs.
    #[error("everybody knows the key of oncewire dev: use another one")]
    DevelopmentKey,
    /// The file was emptied, probably by a program that failed to write it.
    #[error("the configuration file is empty: to go back to the defaults, leave a comment in it")]
    Emptied,
    /// The files changed while they were read.
    #[error("the files are still being written; they will be read again")]
    Changing,
}

impl ConfigFile {
    /// `path` and `overrides` are what the configuration was made from. A reload changes the other three.
    pub fn new(
        path: Option<PathBuf>,
        overrides: Overrides,
        current: Current,
        access_keys: AccessKeys,
        events: Events,
    ) -> Self {
        Self {
            was_empty: path.as_ref().is_none_or(|path| path.metadata().is_ok_and(|file| file.len() == 0)),
            path,
            overrides,
            secret_files: BTreeSet::new(),
            current,
            access_keys,
            events,
            changed: Vec::new(),
            need_restart: Vec::new(),
        }
    }

    fn text(&self) -> Result<String, ConfigError> {
        self.path.as_deref().map_or(Ok(String::new()), Config::read_file)
    }

    fn load(&self, text: &str) -> Result<Config, ConfigError> {
        Config::from_toml(text, self.overrides.clone().with_secrets_read_again())
    }

    /// Changes everything or nothing.
    fn put_in_force(&self, config: Config, changed: &[String]) -> Result<(), ConfigFileError> {
        let primary = config.access_key.as_ref().ok_or(ConfigFileError::NoAccessKey)?.expose();
        let secondary = config.secondary_access_key.as_ref().map(Secret::expose);
        if !config.is_key_public && [Some(primary), secondary].contains(&Some(DEVELOPMENT_KEY)) {
            return Err(ConfigFileError::DevelopmentKey);
        }
        let access_keys = AccessKeys::new(primary, secondary)?;
        let filter = LogFilter::parse(&config.log)?;
        let known = self.current.get().warnings();
        // This is the last step that can fail, and the first that changes something.
        self.events.replace_and(&config, || self.current.set(config.clone()))?;
        self.access_keys.replace(&access_keys);
        // Before the filter changes: a reload that turns the audit log off must be in it.
        Audit::begin("configuration file", None, "reload", changed.join(", ")).done();
        filter.put_in_force();
        for warning in config.warnings().iter().filter(|warning| !known.contains(warning)) {
            tracing::warn!("{warning}");
        }
        Ok(())
    }
}

impl Reloaded for ConfigFile {
    /// The text of the configuration file, and the secrets.
    type Contents = (String, Vec<String>);
    type Error = ConfigFileError;

    fn read(&self) -> Result<Self::Contents, ConfigFileError> {
        // A missing file is an error only if the new configuration still names it.
        let secrets = self.secret_files.iter().map(|path| read_secret_file(path).unwrap_or_default());
        Ok((self.text()?, secrets.collect()))
    }

    fn bytes((text, secrets): &Self::Contents) -> Vec<&[u8]> {
        std::iter::once(text).chain(secrets).map(String::as_bytes).collect()
    }

    fn take(&mut self, (text, _): Self::Contents) -> Result<bool, ConfigFileError> {
        if text.is_empty() && !self.was_empty {
            return Err(ConfigFileError::Emptied);
        }
        let wanted = self.load(&text)?;
        let secret_files = wanted.settings()?.secret_files();
        let Reload { config, changed, need_restart } = self.current.get().reload(wanted.clone())?;
        if !changed.is_empty() {
            std::thread::sleep(SETTLE);
            if self.load(&self.text()?)? != wanted {
                return Err(ConfigFileError::Changing);
            }
            self.put_in_force(config, &changed)?;
        }
        if !need_restart.is_empty() && (need_restart != self.need_restart || !changed.is_empty()) {
            tracing::warn!(keys = need_restart.join(", "), "these changes need a restart");
        }
        self.was_empty = text.is_empty();
        (self.secret_files, self.changed, self.need_restart) = (secret_files, changed, need_restart);
        Ok(!self.changed.is_empty())
    }

    fn log_taken(&self) {
        tracing::info!(keys = self.changed.join(", "), "configuration reloaded");
    }

    fn log_refused(&self, error: &ConfigFileError) {
        tracing::warn!(%error, "the changed configuration can't be used: the old one stays in force");
    }
}
