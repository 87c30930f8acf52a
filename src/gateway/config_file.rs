//! Reloads the configuration of a running gateway when its file or the file of a secret changes.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use crate::auth::{AccessKeyError, AccessKeys};
use crate::config::{
    ActiveConfig, Config, ConfigError, Overrides, ReloadOutcome, Secret, read_secret_file,
};
use crate::events::{WebhookConfigError, Webhooks};
use crate::reload::Reloadable;
use crate::telemetry::{AuditEntry, LogFilter, TelemetryError};

/// Time for which the files must stay unchanged before they are applied. It is not enough that they hold a
/// valid configuration: a partly written file can be valid, and so can a mix of old and new secrets, if the
/// secret files are read while they are being replaced one by one.
const DEBOUNCE: Duration = Duration::from_millis(200);

/// Reloads a running gateway from its configuration file, if it has one, and its secret files.
pub struct ConfigReloader {
    path: Option<PathBuf>,
    /// The settings from the command line and the environment, which take precedence over the file.
    overrides: Overrides,
    /// The secret files that the configuration named at the last successful `apply`. Empty before the first
    /// one. They are watched along with `path`.
    secret_files: BTreeSet<PathBuf>,
    /// True if there is no configuration file, or if it was empty when it was last applied. If false, an
    /// empty file is refused as `ReloadError::Emptied`.
    was_empty: bool,
    active_config: ActiveConfig,
    access_keys: AccessKeys,
    events: Webhooks,
    /// The configuration keys that the last reload changed.
    applied_keys: Vec<String>,
    /// The changed configuration keys that the last reload could not apply without a restart.
    restart_keys: Vec<String>,
}

/// The reason a reload was refused.
#[derive(Debug, thiserror::Error)]
pub enum ReloadError {
    /// The configuration is unreadable or invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A configured event handler can't be used.
    #[error(transparent)]
    Events(#[from] WebhookConfigError),
    /// An access key can't be used.
    #[error(transparent)]
    AccessKey(#[from] AccessKeyError),
    /// The log filter can't be used.
    #[error(transparent)]
    Log(#[from] TelemetryError),
    /// The access key was removed.
    #[error("access_key is missing")]
    NoAccessKey,
    /// An access key was changed to the publicly known key of `oncewire dev`. That key is safe only if the
    /// gateway refuses requests from foreign hosts and web pages, and that check can be enabled only at
    /// startup.
    #[error("the key of oncewire dev is public: use your own key")]
    DevelopmentKey,
    /// The file was emptied, probably by a program that failed to write it.
    #[error("the configuration file is empty: to go back to the defaults, leave a comment in it")]
    Emptied,
    /// The files changed while they were read.
    #[error("the files are still being written; they will be read again")]
    ChangedDuringRead,
}

impl ConfigReloader {
    /// Creates a reloader. `path` and `overrides` are the sources of the configuration. A reload updates
    /// `active_config`, `access_keys` and `events`.
    pub fn new(
        path: Option<PathBuf>,
        overrides: Overrides,
        active_config: ActiveConfig,
        access_keys: AccessKeys,
        events: Webhooks,
    ) -> Self {
        Self {
            was_empty: path
                .as_ref()
                .is_none_or(|path| path.metadata().is_ok_and(|file| file.len() == 0)),
            path,
            overrides,
            secret_files: BTreeSet::new(),
            active_config,
            access_keys,
            events,
            applied_keys: Vec::new(),
            restart_keys: Vec::new(),
        }
    }

    fn read_text(&self) -> Result<String, ConfigError> {
        self.path
            .as_deref()
            .map_or(Ok(String::new()), Config::read_file)
    }

    fn load(&self, text: &str) -> Result<Config, ConfigError> {
        Config::from_toml(text, self.overrides.clone().with_reloaded_secrets())
    }

    /// Puts `config` into effect, including its event handlers, access keys and log filter. Writes an audit
    /// log entry that lists `applied_keys`, the names of the settings that change. Logs those of the
    /// configuration's warnings that the previous one did not have. On error, nothing changes.
    fn activate(&self, config: Config, applied_keys: &[String]) -> Result<(), ReloadError> {
        let primary = config
            .access_key
            .as_ref()
            .ok_or(ReloadError::NoAccessKey)?
            .expose();
        let secondary = config.secondary_access_key.as_ref().map(Secret::expose);
        if !config.is_key_public && config.has_development_key() {
            return Err(ReloadError::DevelopmentKey);
        }
        let access_keys = AccessKeys::new(primary, secondary)?;
        let filter = LogFilter::parse(&config.log)?;
        let previous_warnings = self.active_config.get().warnings();
        // This is the last step that can fail, and the first that changes something.
        self.events
            .reload_with(&config, || self.active_config.set(config.clone()))?;
        self.access_keys.replace(&access_keys);
        // Write the audit entry before the log filter changes, so that a reload that disables the audit log
        // is still audited.
        AuditEntry::start(
            "configuration file",
            None,
            "reload",
            applied_keys.join(", "),
        )
        .succeeded();
        filter.install();
        for warning in config
            .warnings()
            .iter()
            .filter(|warning| !previous_warnings.contains(warning))
        {
            tracing::warn!("{warning}");
        }
        Ok(())
    }
}

impl Reloadable for ConfigReloader {
    /// The text of the configuration file, and the contents of the secret files.
    type Contents = (String, Vec<String>);
    type Error = ReloadError;

    fn read(&self) -> Result<Self::Contents, ReloadError> {
        // Ignore unreadable secret files here. `apply` fails if the new configuration still names one.
        let secrets = self
            .secret_files
            .iter()
            .map(|path| read_secret_file(path).unwrap_or_default());
        Ok((self.read_text()?, secrets.collect()))
    }

    fn file_bytes((text, secrets): &Self::Contents) -> Vec<&[u8]> {
        std::iter::once(text)
            .chain(secrets)
            .map(String::as_bytes)
            .collect()
    }

    fn apply(&mut self, (text, _): Self::Contents) -> Result<bool, ReloadError> {
        if text.is_empty() && !self.was_empty {
            return Err(ReloadError::Emptied);
        }
        let new_config = self.load(&text)?;
        let secret_files = new_config.flatten()?.secret_files();
        let ReloadOutcome {
            config,
            applied_keys,
            restart_keys,
        } = self.active_config.get().reload(new_config.clone())?;
        if !applied_keys.is_empty() {
            std::thread::sleep(DEBOUNCE);
            if self.load(&self.read_text()?)? != new_config {
                return Err(ReloadError::ChangedDuringRead);
            }
            self.activate(config, &applied_keys)?;
        }
        if !restart_keys.is_empty()
            && (restart_keys != self.restart_keys || !applied_keys.is_empty())
        {
            tracing::warn!(
                keys = restart_keys.join(", "),
                "these changes need a restart"
            );
        }
        self.was_empty = text.is_empty();
        self.secret_files = secret_files;
        self.applied_keys = applied_keys;
        self.restart_keys = restart_keys;
        Ok(!self.applied_keys.is_empty())
    }

    fn log_applied(&self) {
        tracing::info!(
            keys = self.applied_keys.join(", "),
            "configuration reloaded"
        );
    }

    fn log_refused(&self, error: &ReloadError) {
        tracing::warn!(%error, "can't reload the configuration; the old one stays in use");
    }
}
