//! The streams that the store keeps in NATS, and their settings.

use std::sync::Arc;

use oncewire_protocol::log::LogEpoch;
use oncewire_protocol::wire::HubName;
use serde_json::{Value, json};

use super::client::connection::Connection;
use super::client::stream::{Stream, StreamInfo};
use super::errors::{Result, definite, misconfigured};
use super::settings::{NatsSettings, hub_token};
use crate::store::StoreErrorCause;

/// The version of this layout, kept in each stream's metadata.
pub const NATS_LAYOUT_VERSION: u64 = 1;
/// The retention of heartbeats, in nanoseconds: one hour.
const HEARTBEAT_RETENTION_NS: u64 = 3_600_000_000_000;

/// The role of a stream.
#[derive(Clone)]
pub enum StreamKind {
    Hub(HubName),
    Heartbeats,
    Checkpoints,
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
    fn config(&self, settings: &NatsSettings, epoch: LogEpoch) -> Value {
        let subject = self.subject(settings, epoch);
        let mut config = json!({
            "name": self.name(settings),
            "subjects": [subject],
            "num_replicas": settings.replicas,
            "storage": "file",
            "retention": "limits",
            "max_age": 0,
            "max_bytes": -1,
            "max_msgs": -1,
            "max_msgs_per_subject": -1,
            "max_msg_size": -1,
            "allow_direct": true,
            "deny_delete": true,
            "deny_purge": false,
            "sealed": false,
            "metadata": { "format": NATS_LAYOUT_VERSION.to_string(), "epoch": format!("{:032x}", epoch.0) },
        });
        if matches!(self, Self::Hub(_) | Self::Heartbeats) {
            config["republish"] = json!({ "src": subject, "dest": live_subject(settings, epoch) });
        }
        match self {
            Self::Heartbeats => config["max_age"] = json!(HEARTBEAT_RETENTION_NS),
            Self::Keys => config["max_msgs_per_subject"] = json!(1),
            Self::Hub(_) | Self::Checkpoints => {}
        }
        config
    }

    /// Returns the subject prefix of a log's checkpoints. `cp._` can't collide with a hub, because no hub
    /// name starts with `_`.
    pub fn checkpoint_subject(&self, settings: &NatsSettings) -> String {
        settings.subject(&if let Self::Hub(hub) = self {
            format!("cp.{}", hub_token(hub))
        } else {
            "cp._".to_owned()
        })
    }

    /// Returns the size in bytes at which batchers treat the stream as full. Only hub streams have a limit.
    pub fn bytes_max(&self, settings: &NatsSettings) -> Option<u64> {
        matches!(self, Self::Hub(_)).then_some(settings.hub_log_bytes_max)
    }

    /// Creates the stream with a new epoch if it does not exist, then checks its settings.
    pub async fn ensure(&self, connection: &Arc<Connection>) -> Result<StreamInfo> {
        self.ensure_with_generation(connection, 0).await
    }

    /// Like [`StreamKind::ensure`], but stores `generation` (see `losses.rs`) in the metadata of a new stream.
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
                    config["metadata"]["generation"] = json!(generation.to_string());
                }
                stream.create(&config).await?
            }
        };
        self.check(&connection.settings, &info).map(|()| info)
    }

    /// Checks a stream before a gateway uses it. It may have more replicas than the settings ask for.
    pub fn check(&self, settings: &NatsSettings, info: &StreamInfo) -> Result<()> {
        self.check_settings(settings, info)?;
        let (name, actual, expected) = (self.name(settings), &info.config["num_replicas"], settings.replicas);
        if actual.as_u64() < Some(expected.into()) {
            return Err(misconfigured(format!(
                "NATS stream {name} has num_replicas = {actual}: run `nats stream edit {name} --replicas {expected}`, or lower \
             nats_replicas"
            )));
        }
        Ok(())
    }

    /// Checks the settings that no operator may change.
    pub fn check_settings(&self, settings: &NatsSettings, info: &StreamInfo) -> Result<()> {
        let (name, config) = (self.name(settings), self.config(settings, epoch_of(info)?));
        for (key, expected) in config.as_object().into_iter().flatten() {
            let actual = &info.config[key];
            if actual != expected && !["metadata", "num_replicas"].contains(&key.as_str()) {
                return Err(misconfigured(format!(
                    "NATS stream {name} has {key} = {actual}: set it to {expected} with `nats stream edit`"
                )));
            }
        }
        Ok(())
    }
}

/// Returns the subject on which NATS republishes a log's stored messages.
pub fn live_subject(settings: &NatsSettings, LogEpoch(epoch): LogEpoch) -> String {
    settings.subject(&format!("live.{epoch:032x}"))
}

/// Returns the generation in which a stream was created.
pub fn generation_of(info: &StreamInfo) -> u64 {
    info.config["metadata"]["generation"].as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Returns a stream's epoch. Fails if the stream has another layout version or was not created by Oncewire.
pub fn epoch_of(info: &StreamInfo) -> Result<LogEpoch> {
    let location = format!("NATS stream {}", info.config["name"].as_str().unwrap_or_default());
    let entry = |key| info.config["metadata"][key].as_str().unwrap_or_default();
    match (entry("format").parse(), u128::from_str_radix(entry("epoch"), 16)) {
        (Ok(NATS_LAYOUT_VERSION), Ok(epoch)) => Ok(LogEpoch(epoch)),
        (Ok(stored_version), _) if stored_version != NATS_LAYOUT_VERSION => {
            Err(definite(StoreErrorCause::UnknownVersion {
                location,
                stored_version,
                supported_version: NATS_LAYOUT_VERSION,
            }))
        }
        _ => Err(misconfigured(format!(
            "{location} was not made by Oncewire: delete it, or choose another nats_prefix"
        ))),
    }
}
