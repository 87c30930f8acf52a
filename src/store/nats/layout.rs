//! The streams that the store keeps in NATS, and their settings.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::stream::{
    Config, DiscardPolicy, Republish, RetentionPolicy, StorageType,
};
use oncewire_core::log::{Body, LogEpoch, ReserveClass, SubscriptionRecord};
use oncewire_protocol::wire::HubName;
use serde_json::{Value, json};

use super::client::connection::Connection;
use super::client::space::StreamBudget;
use super::client::stream::{Stream, StreamInfo};
use super::errors::misconfigured;
use super::settings::{NatsSettings, hub_token, key_stream_of, set_subject};
use crate::store::error::{Result, unknown_version};
use crate::store::{StoreErrorCause, old_formats};

/// The version of this layout, kept in each stream's metadata.
pub const NATS_LAYOUT_VERSION: u64 = 9;
/// The oldest version that this build reads: see `upgrade.rs`.
const OLD_LAYOUT_VERSION: u64 = 8;
/// The key of the version in a stream's metadata.
pub const VERSION_KEY: &str = "format";
/// The age at which NATS deletes a heartbeat.
const HEARTBEAT_RETENTION: Duration = Duration::from_secs(3600);
/// The value of a stream limit that disables it.
const UNLIMITED: i64 = -1;
const MIB: u64 = 1 << 20;
/// The size of a log's reserve: the number of bytes by which essential records, such as those that move or
/// end sessions, may exceed the log's size limit. Other records may use a part of the reserve (see
/// `LogLimit::admits`). `LogLimit::new` gives a smaller reserve to a log whose stream has a small `max_bytes`.
///
/// The queue of appends that wait to be sent to NATS has a reserve of this size too.
pub const RESERVE_BYTES: u64 = 64 * MIB;
/// The part of a log's reserve that ordinary records, such as publishes, may use.
const ORDINARY_SIXTEENTHS: u64 = 2;
/// The part of a log's reserve that a subscription's deliveries to its workers may use.
const DELIVERY_SIXTEENTHS: u64 = 7;
/// The storage that is divided among the streams if each needs a size limit (`max_bytes`), but the total
/// storage of NATS is unknown or unlimited. In bytes.
const ASSUMED_CAPACITY_BYTES: u64 = 8192 * MIB;
/// If NATS has too little storage to reserve a new stream's `max_bytes`, the creation is retried with half
/// that size, but never with less than this many bytes.
const STREAM_BYTES_MIN: i64 = 2 << 20;

/// The size limit of a hub's log.
#[derive(Clone, Copy)]
pub struct LogLimit {
    /// The size at which ordinary appends are refused, in bytes.
    pub bytes_max: u64,
    /// The number of bytes by which essential records may exceed `bytes_max`.
    pub reserve_bytes: u64,
}

impl LogLimit {
    /// Returns the limit of a log. `hub_log_bytes_max` is the configured limit. `max_bytes` is the limit that
    /// NATS enforces on the log's stream, and is negative if there is none.
    ///
    /// The limit and the reserve together stay below `max_bytes`. The rest is for other gateways' writes in
    /// flight, which this gateway can't see, and for `ReserveClass::Unconditional` records.
    pub fn new(hub_log_bytes_max: u64, max_bytes: i64) -> Self {
        let max_bytes = u64::try_from(max_bytes)
            .ok()
            .filter(|bytes| *bytes > 0)
            .unwrap_or(u64::MAX);
        let headroom = (2 * RESERVE_BYTES).min(max_bytes / 2);
        Self {
            bytes_max: hub_log_bytes_max.min(max_bytes - headroom),
            reserve_bytes: RESERVE_BYTES.min(headroom / 8 * 7),
        }
    }

    /// Returns the size in bytes of the largest delivery that `admits` accepts however full publishes have made
    /// the log: the difference between their parts of the reserve.
    pub fn delivery_bytes_max(&self) -> usize {
        (self.reserve_bytes / 16 * (DELIVERY_SIXTEENTHS - ORDINARY_SIXTEENTHS)) as usize
    }

    /// Returns true if `body` may be part of an append that grows the log from `start` to `end` bytes.
    ///
    /// Each kind of record leaves space for those that are needed to get rid of it: a message needs a delivery,
    /// which copies it, then a settlement, and then a new log start.
    pub fn admits(&self, body: &Body, start: u64, end: u64) -> bool {
        let reserve_sixteenths = match body.info().class {
            ReserveClass::Ordinary if start >= self.bytes_max => return false,
            // Crossing the limit is allowed, or a message that is larger than the limit could never be stored.
            ReserveClass::Ordinary => ORDINARY_SIXTEENTHS,
            ReserveClass::Worker
                if matches!(body, Body::Subscription(SubscriptionRecord::Assigned(_))) =>
            {
                DELIVERY_SIXTEENTHS
            }
            ReserveClass::Worker => 8,
            ReserveClass::Essential => 16,
            ReserveClass::Unconditional => return true,
        };
        end.saturating_sub(self.bytes_max) <= self.reserve_bytes / 16 * reserve_sixteenths
    }
}

/// The role of a stream.
#[derive(Clone)]
pub enum StreamKind {
    /// A hub's log.
    Hub(HubName),
    /// The heartbeat log, also called the cluster stream.
    Heartbeats,
    /// The checkpoints of all logs.
    Checkpoints,
    /// The pages of all logs. It exists only once a hub has had a subscription.
    Pages,
    /// The key-value stream. It holds the secret that signs reconnection tokens, the logs' high-water marks,
    /// and the entries that mark hubs as lost.
    Keys,
}

impl StreamKind {
    pub fn stream(&self, connection: &Arc<Connection>) -> Stream {
        Stream {
            connection: Arc::clone(connection),
            name: self.name(&connection.settings),
        }
    }

    pub fn name(&self, settings: &NatsSettings) -> String {
        match self {
            Self::Hub(hub) => settings.hub_stream(hub),
            Self::Heartbeats => settings.stream("CLUSTER"),
            Self::Checkpoints => settings.checkpoint_stream(),
            Self::Pages => settings.page_stream(),
            Self::Keys => key_stream_of(&settings.prefix),
        }
    }

    /// Returns the stream's subject filter. A log's subject includes its epoch, so that a gateway can never
    /// write to or read from a later stream of the same name.
    pub fn subject(&self, settings: &NatsSettings, LogEpoch(epoch): LogEpoch) -> String {
        settings.subject(&match self {
            Self::Hub(hub) => format!("log.{}.{epoch:032x}", hub_token(hub)),
            Self::Heartbeats => format!("cluster.{epoch:032x}"),
            Self::Checkpoints => "cp.>".to_owned(),
            Self::Pages => "page.>".to_owned(),
            Self::Keys => "keys.>".to_owned(),
        })
    }

    /// Returns the stream's configuration. It sets no `max_bytes`, because NATS would reserve that much disk
    /// space for each hub. `create` sets one if the NATS account requires it.
    fn config(&self, settings: &NatsSettings, epoch: LogEpoch) -> Config {
        let subject = self.subject(settings, epoch);
        let destination = live_subject(settings, epoch);
        let republish = Republish {
            source: subject.clone(),
            destination,
            headers_only: false,
        };
        let metadata = [
            (VERSION_KEY, NATS_LAYOUT_VERSION.to_string()),
            ("epoch", format!("{:032x}", epoch.0)),
        ];
        Config {
            name: self.name(settings),
            subjects: vec![subject],
            num_replicas: settings.replicas.into(),
            storage: StorageType::File,
            retention: RetentionPolicy::Limits,
            max_age: if matches!(self, Self::Heartbeats) {
                HEARTBEAT_RETENTION
            } else {
                Duration::ZERO
            },
            max_bytes: UNLIMITED,
            max_messages: UNLIMITED,
            max_messages_per_subject: if matches!(self, Self::Keys) {
                1
            } else {
                UNLIMITED
            },
            max_message_size: UNLIMITED as i32,
            allow_direct: true,
            deny_delete: true,
            republish: matches!(self, Self::Hub(_) | Self::Heartbeats).then_some(republish),
            metadata: metadata.map(|(key, value)| (key.to_owned(), value)).into(),
            ..Config::default()
        }
    }

    /// Returns the subject prefix of the checkpoints of this stream's log, in all epochs.
    pub fn checkpoint_subject(&self, settings: &NatsSettings) -> String {
        settings.subject(&format!("cp.{}", self.log_token()))
    }

    /// Returns the subject prefix of the pages of this stream's log, in all epochs.
    pub fn page_subject(&self, settings: &NatsSettings) -> String {
        settings.subject(&format!("page.{}", self.log_token()))
    }

    /// Returns the subject prefixes of the checkpoints and of the pages of this stream's log in one epoch.
    pub fn epoch_subjects(
        &self,
        settings: &NatsSettings,
        LogEpoch(epoch): LogEpoch,
    ) -> [String; 2] {
        let subjects = [
            self.checkpoint_subject(settings),
            self.page_subject(settings),
        ];
        subjects.map(|subject| format!("{subject}.{epoch:032x}"))
    }

    /// Returns the hub's name as a part of a subject, or `_` for the heartbeat log. The two can't collide,
    /// because no hub name starts with `_`.
    fn log_token(&self) -> String {
        if let Self::Hub(hub) = self {
            hub_token(hub)
        } else {
            "_".to_owned()
        }
    }

    /// Returns the configured size in bytes at which the stream counts as full. Only hub streams have one.
    /// [`LogLimit`] lowers it to fit a stream with a `max_bytes`.
    pub fn bytes_max(&self, settings: &NatsSettings) -> Option<u64> {
        matches!(self, Self::Hub(_)).then_some(settings.hub_log_bytes_max)
    }

    /// Creates the stream with a new epoch if it does not exist. In either case, checks the stream's settings
    /// and returns its state.
    pub async fn ensure(&self, connection: &Arc<Connection>) -> Result<StreamInfo> {
        self.ensure_with_generation(connection, 0).await
    }

    /// Like [`StreamKind::ensure`], but stores `generation` in the metadata of a new stream. Hub streams from
    /// a lower generation count as lost (see `losses.rs`).
    pub async fn ensure_with_generation(
        &self,
        connection: &Arc<Connection>,
        generation: u64,
    ) -> Result<StreamInfo> {
        let stream = self.stream(connection);
        let info = match stream.info().await? {
            Some(info) => info,
            None => {
                let epoch = LogEpoch(rand::random());
                self.create_in(connection, epoch, generation, None).await?
            }
        };
        self.check(&connection.settings, &info)?;
        Ok(info)
    }

    /// Creates the stream in `epoch` and `generation`, or returns the state of the one that exists. Its first message
    /// gets `first_sequence`, or else 1.
    pub async fn create_in(
        &self,
        connection: &Arc<Connection>,
        epoch: LogEpoch,
        generation: u64,
        first_sequence: Option<u64>,
    ) -> Result<StreamInfo> {
        let mut config = self.config(&connection.settings, epoch);
        config.first_sequence = first_sequence;
        if generation > 0 {
            config
                .metadata
                .insert("generation".to_owned(), generation.to_string());
        }
        if let Self::Hub(hub) = self {
            let subjects = connection.settings.set_subjects();
            config
                .subjects
                .extend(subjects.map(|subject| format!("{subject}.{}", hub_token(hub))));
        }
        self.create(&self.stream(connection), config).await
    }

    /// Creates the stream, with a `max_bytes` if the account requires one.
    async fn create(&self, stream: &Stream, mut config: Config) -> Result<StreamInfo> {
        let Connection {
            space, settings, ..
        } = &*stream.connection;
        space.measure_account().await;
        let Some(budget) = space.stream_budget() else {
            return stream.create(config).await;
        };
        config.max_bytes = match self {
            Self::Hub(_) => hub_stream_size(settings, budget),
            Self::Heartbeats => storage_fraction(budget, 16, 2 * MIB, 256 * MIB),
            // A quarter of the assumed capacity could be all that a server has, and leave none for the hubs.
            Self::Checkpoints | Self::Pages if budget.capacity.is_none() => {
                storage_fraction(budget, 4, 4 * MIB, 256 * MIB)
            }
            Self::Checkpoints => storage_fraction(budget, 4, 4 * MIB, 16_384 * MIB),
            Self::Pages => storage_fraction(budget, 8, 4 * MIB, 16_384 * MIB),
            Self::Keys => storage_fraction(budget, 256, MIB, 16 * MIB),
        };
        // Make a full stream refuse new messages instead of deleting old ones. The heartbeat stream is the
        // exception: old heartbeats expire anyway, and refusing new ones would isolate every gateway.
        if !matches!(self, Self::Heartbeats) {
            config.discard = DiscardPolicy::New;
        }
        loop {
            match stream.create(config.clone()).await {
                Err(error) if error.is_full() && config.max_bytes / 2 >= STREAM_BYTES_MIN => {
                    config.max_bytes /= 2
                }
                outcome => return outcome,
            }
        }
    }

    /// Checks that a stream's fixed settings, those that operators must not change, have their expected
    /// values. Also checks that it has at least the configured number of replicas.
    pub fn check(&self, settings: &NatsSettings, info: &StreamInfo) -> Result<()> {
        self.check_settings(settings, info)?;
        let name = self.name(settings);
        let actual = info.config.num_replicas;
        let expected = settings.replicas;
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
        let mut config = self.config(settings, epoch_of(info)?);
        let mut actual_config = info.config.clone();
        // The subjects that name other gateway sets vary (see `placement.rs`).
        actual_config
            .subjects
            .retain(|subject| !subject.starts_with(&set_subject(&settings.prefix, "")));
        let actual_settings = fixed_settings(&actual_config);
        // Accept any `max_bytes` if the full stream refuses new messages instead of deleting old ones. The
        // heartbeat stream may do either, because old heartbeats are not needed.
        if info.config.discard == DiscardPolicy::New || matches!(self, Self::Heartbeats) {
            config.max_bytes = info.config.max_bytes;
        }
        for (key, expected) in fixed_settings(&config).as_object().into_iter().flatten() {
            let name = &config.name;
            let actual = &actual_settings[key];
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

/// Like [`StreamKind::ensure`] for the key-value stream, which must come before all others. If it is missing and any
/// other stream has an unknown layout version, fails without creating it.
pub async fn ensure_keys(connection: &Arc<Connection>) -> Result<StreamInfo> {
    if StreamKind::Keys.stream(connection).info().await?.is_none() {
        let mut kinds = vec![StreamKind::Heartbeats, StreamKind::Checkpoints];
        let hubs = Stream::hubs(connection).await?;
        kinds.extend(hubs.into_iter().map(StreamKind::Hub));
        for kind in kinds {
            if let Some(info) = kind.stream(connection).info().await?
                && let Err(error) = epoch_of(&info)
                && matches!(error.cause, StoreErrorCause::UnknownVersion { .. })
            {
                return Err(error);
            }
        }
    }
    StreamKind::Keys.ensure(connection).await
}

/// Returns a stream's `max_bytes`: 1/`divisor` of the total storage in `budget`, clamped between `bytes_min`
/// and `bytes_max`, and no more than the NATS account allows for one stream.
fn storage_fraction(budget: StreamBudget, divisor: u64, bytes_min: u64, bytes_max: u64) -> i64 {
    let bytes = budget.capacity.unwrap_or(ASSUMED_CAPACITY_BYTES) / divisor;
    bytes
        .max(bytes_min)
        .min(bytes_max)
        .min(budget.stream_bytes_max)
        .cast_signed()
}

/// Returns the `max_bytes` of a new hub's stream, the size limit that NATS enforces.
fn hub_stream_size(settings: &NatsSettings, budget: StreamBudget) -> i64 {
    let log_bytes = settings.hub_log_bytes_max;
    storage_fraction(
        budget,
        32,
        8 * MIB,
        log_bytes + log_bytes.min(2 * RESERVE_BYTES),
    )
}

/// Returns the settings that operators must not change, under their names in the JetStream API.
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

/// Returns the subject on which NATS republishes a log's messages: it sends a copy of each to subscribers
/// after storing it.
pub fn live_subject(settings: &NatsSettings, LogEpoch(epoch): LogEpoch) -> String {
    settings.subject(&format!("live.{epoch:032x}"))
}

/// Returns the cluster's generation when the stream was created. A value below the current generation means
/// that the stream may have been rolled back.
pub fn generation_of(info: &StreamInfo) -> u64 {
    info.config
        .metadata
        .get("generation")
        .and_then(|text| text.parse().ok())
        .unwrap_or(0)
}

/// Returns true if a stream has the oldest layout version that this build reads.
pub fn has_old_layout(info: &StreamInfo) -> bool {
    info.config.metadata.get(VERSION_KEY) == Some(&OLD_LAYOUT_VERSION.to_string())
}

/// Returns a stream's epoch. Fails if the stream has an unknown layout version or was not created by Oncewire.
pub fn epoch_of(info: &StreamInfo) -> Result<LogEpoch> {
    let location = format!("NATS stream {}", info.config.name);
    let entry = |key: &str| info.config.metadata.get(key).map_or("", String::as_str);
    match (
        entry(VERSION_KEY).parse(),
        u128::from_str_radix(entry("epoch"), 16),
    ) {
        (Ok(version), _) if !(OLD_LAYOUT_VERSION..=NATS_LAYOUT_VERSION).contains(&version) => {
            let error = unknown_version(location, version, NATS_LAYOUT_VERSION);
            Err(error.readable_by(old_formats::nats_reader(version)))
        }
        (Ok(_), Ok(epoch)) => Ok(LogEpoch(epoch)),
        _ => Err(misconfigured(format!(
            "{location} was not created by Oncewire: choose another nats_prefix"
        ))),
    }
}
