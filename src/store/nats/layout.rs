//! The streams that the store keeps in NATS, and their settings.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::stream::{Config, Republish, RetentionPolicy, StorageType};
use oncewire_protocol::log::LogEpoch;
use oncewire_protocol::wire::HubName;
use serde_json::{Value, json};

use super::client::connection::Connection;
use super::client::stream::{Stream, StreamInfo};
use super::errors::misconfigured;
use super::settings::{NatsSettings, hub_token};
use crate::store::error::{Result, unknown_version};

/// The version of this layout, kept in each stream's metadata.
pub const NATS_LAYOUT_VERSION: u64 = 1;
/// The age at which NATS deletes a heartbeat.
const HEARTBEAT_RETENTION: Duration = Duration::from_secs(3600);
/// The value of a stream limit that disables it.
const UNLIMITED: i64 = -1;

/// The role of a stream.
#[derive(Clone)]
pub enum StreamKind {
    /// A hub's log.
    Hub(HubName),
    /// The heartbeat log, also called the cluster stream.
    Heartbeats,
    /// The checkpoints of all logs.
    Checkpoints,
    /// The key-value stream for the reconnection secret, high-water marks and the entries that mark hubs as
    /// lost.
    Keys,
}

impl StreamKind {
    pub fn stream(&self, connection: &Arc<Connection>) -> Stream {
        Stream { connection: Arc::clone(connection), name: self.name(&connection.settings) }
    }

    pub fn name(&self, settings: &NatsSettings) -> String {
        match self {
            Self::Hub(hub) => settings.hub_stream(hub),
            Self::Heartbeats => settings.stream("CLUSTER"),
            Self::Checkpoints => settings.stream("CHECKPOINTS"),
            Self::Keys => settings.stream("KEYS"),
        }
    }

    /// Returns the stream's subject filter. A log's subject includes its epoch, so that a gateway can never
    /// write to or read from a later stream of the same name.
    pub fn subject(&self, settings: &NatsSettings, LogEpoch(epoch): LogEpoch) -> String {
        settings.subject(&match self {
            Self::Hub(hub) => format!("log.{}.{epoch:032x}", hub_token(hub)),
            Self::Heartbeats => format!("cluster.{epoch:032x}"),
            Self::Checkpoints => "cp.>".to_owned(),
            Self::Keys => "keys.>".to_owned(),
        })
    }

    /// Returns the stream's configuration. A hub's stream has no `max_bytes`, because NATS would reserve that
    /// much disk space for each hub.
    fn config(&self, settings: &NatsSettings, epoch: LogEpoch) -> Config {
        let subject = self.subject(settings, epoch);
        let destination = live_subject(settings, epoch);
        let republish = Republish { source: subject.clone(), destination, headers_only: false };
        let metadata = [("format", NATS_LAYOUT_VERSION.to_string()), ("epoch", format!("{:032x}", epoch.0))];
        Config {
            name: self.name(settings),
            subjects: vec![subject],
            num_replicas: settings.replicas.into(),
            storage: StorageType::File,
            retention: RetentionPolicy::Limits,
            max_age: if matches!(self, Self::Heartbeats) { HEARTBEAT_RETENTION } else { Duration::ZERO },
            max_bytes: UNLIMITED,
            max_messages: UNLIMITED,
            max_messages_per_subject: if matches!(self, Self::Keys) { 1 } else { UNLIMITED },
            max_message_size: UNLIMITED as i32,
            allow_direct: true,
            deny_delete: true,
            republish: matches!(self, Self::Hub(_) | Self::Heartbeats).then_some(republish),
            metadata: metadata.map(|(key, value)| (key.to_owned(), value)).into(),
            ..Config::default()
        }
    }

    /// Returns the subject prefix of a log's checkpoints. The heartbeat log uses `_` in place of a hub name,
    /// which can't collide, because no hub name starts with `_`.
    pub fn checkpoint_subject(&self, settings: &NatsSettings) -> String {
        let token = if let Self::Hub(hub) = self { hub_token(hub) } else { "_".to_owned() };
        settings.subject(&format!("cp.{token}"))
    }

    /// Returns the size in bytes at which the stream counts as full, and ordinary appends are refused. Only
    /// hub streams have a limit.
    pub fn bytes_max(&self, settings: &NatsSettings) -> Option<u64> {
        matches!(self, Self::Hub(_)).then_some(settings.hub_log_bytes_max)
    }

    /// Creates the stream with a new epoch if it does not exist, then checks its settings.
    pub async fn ensure(&self, connection: &Arc<Connection>) -> Result<StreamInfo> {
        self.ensure_with_generation(connection, 0).await
    }

    /// Like [`StreamKind::ensure`], but stores `generation` in the metadata of a new stream. The *generation*
    /// is a cluster-wide number that is raised when the heartbeat log is found to be rolled back. Hub streams
    /// from a lower generation count as lost (see `losses.rs`).
    pub async fn ensure_with_generation(
        &self,
        connection: &Arc<Connection>,
        generation: u64,
    ) -> Result<StreamInfo> {
        let stream = self.stream(connection);
        let info = match stream.info().await? {
            Some(info) => info,
            None => {
                let mut config = self.config(&connection.settings, LogEpoch(rand::random()));
                if generation > 0 {
                    config.metadata.insert("generation".to_owned(), generation.to_string());
                }
                stream.create(config).await?
            }
        };
        self.check(&connection.settings, &info).map(|()| info)
    }

    /// Checks that a stream has the settings that no operator may change, and at least the configured number
    /// of replicas.
    pub fn check(&self, settings: &NatsSettings, info: &StreamInfo) -> Result<()> {
        self.check_settings(settings, info)?;
        let (name, actual, expected) = (self.name(settings), info.config.num_replicas, settings.replicas);
        if actual < usize::from(expected) {
            return Err(misconfigured(format!(
                "NATS stream {name} has num_replicas = {actual}: run `nats stream edit {name} --replicas {expected}`, or lower \
             nats_replicas"
            )));
        }
        Ok(())
    }

    /// Like `check`, but ignores the number of replicas.
    pub fn check_settings(&self, settings: &NatsSettings, info: &StreamInfo) -> Result<()> {
        let (config, actual_settings) =
            (self.config(settings, epoch_of(info)?), fixed_settings(&info.config));
        for (key, expected) in fixed_settings(&config).as_object().into_iter().flatten() {
            let (name, actual) = (&config.name, &actual_settings[key]);
            // A null `expected` accepts any value. It occurs only for the setting `republish`, on streams
            // that are not logs.
            if actual != expected && !expected.is_null() {
                return Err(misconfigured(format!(
                    "NATS stream {name} has {key} = {actual}: set it to {expected} with `nats stream edit`"
                )));
            }
        }
        Ok(())
    }
}

/// Returns the settings that no operator may change, under their names in the JetStream API.
fn fixed_settings(config: &Config) -> Value {
    json!({
        "name": config.name,
        "subjects": config.subjects,
        "storage": config.storage,
        "retention": config.retention,
        "max_age": config.max_age.as_nanos() as u64,
        "max_bytes": config.max_bytes,
        "max_msgs": config.max_messages,
        "max_msgs_per_subject": config.max_messages_per_subject,
        "max_msg_size": config.max_message_size,
        "allow_direct": config.allow_direct,
        "deny_delete": config.deny_delete,
        "deny_purge": config.deny_purge,
        "sealed": config.sealed,
        "republish": config.republish,
    })
}

/// Returns the subject on which NATS *republishes* a log's messages: it sends a copy of each to subscribers
/// after storing it.
pub fn live_subject(settings: &NatsSettings, LogEpoch(epoch): LogEpoch) -> String {
    settings.subject(&format!("live.{epoch:032x}"))
}

/// Returns the cluster's generation when the stream was created. A value below the current generation means
/// that the stream may have been rolled back.
pub fn generation_of(info: &StreamInfo) -> u64 {
    info.config.metadata.get("generation").and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Returns a stream's epoch. Fails if the stream has another layout version or was not created by Oncewire.
pub fn epoch_of(info: &StreamInfo) -> Result<LogEpoch> {
    let location = format!("NATS stream {}", info.config.name);
    let entry = |key: &str| info.config.metadata.get(key).map_or("", String::as_str);
    match (entry("format").parse(), u128::from_str_radix(entry("epoch"), 16)) {
        (Ok(NATS_LAYOUT_VERSION), Ok(epoch)) => Ok(LogEpoch(epoch)),
        (Ok(version), _) if version != NATS_LAYOUT_VERSION => {
            Err(unknown_version(location, version, NATS_LAYOUT_VERSION))
        }
        _ => Err(misconfigured(format!(
            "{location} was not created by Oncewire: delete it, or choose another nats_prefix"
        ))),
    }
}
