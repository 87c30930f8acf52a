//! Reloads the configuration of a running gateway when its file or the file of a secret changes.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use crate::auth::{AccessKeyError, AccessKeys, DEVELOPMENT_KEY};
use crate::config::{Config, ConfigError, Current, Overrides, Reload, Secret, read_secret_file};
use crate::events::{Events, EventsError};
use crate::reload::Reloaded;
use crate::telemetry::{Audit, LogFilter, TelemetryError};

/// Time for which the files must stay unchanged before they are applied. A partly written file can be valid,
/// and so can an old and a new key that were read before and after a swap.
const SETTLE: Duration = Duration::from_millis(200);

/// Reloads a running gateway from its configuration file, if it has one, and its secret files.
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

/// The reason a reload was refused.
#[derive(Debug, thiserror::Error)]
pub enum ConfigFileError {
    /// The configuration is unreadable or invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A configured event handler can't be used.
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
    /// A key was changed to the public development key, whose safeguards are set up only at startup.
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
    /// Creates a reloader. `path` and `overrides` are the sources of the configuration. A reload updates
    /// `current`, `access_keys` and `events`.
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

    /// Applies `config`. On error, nothing changes.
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
        // Log this before the filter changes, so that a reload that disables the audit log is still audited.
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
