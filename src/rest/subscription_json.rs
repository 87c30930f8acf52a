//! The JSON forms of a subscription and of requests for it. The command line reads the same types.

use std::collections::BTreeSet;

use oncewire_core::hub::{SettingsError, SubscriptionStatus};
use oncewire_core::log::{DeliveryRate, MessageKey, SubscriptionSettings};
use serde::{Deserialize, Deserializer, Serialize};
use url::Url;

/// The JSON form of a subscription: its settings and its counters. `SubscriptionStatus` and
/// `SubscriptionCounts` describe the counters.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(missing_docs, reason = "`openapi.yaml` describes the fields")]
pub struct SubscriptionReport {
    pub name: String,
    pub groups: Vec<String>,
    pub ack_wait_seconds: u32,
    pub deliveries_max: u32,
    pub backoff_seconds: Vec<u32>,
    pub outstanding_max: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliveries_per_second: Option<f64>,
    pub retention_seconds: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backlog_max: Option<u64>,
    pub backlog_bytes_max: u64,
    pub delay_seconds: u32,
    pub paused: bool,
    pub ordered: bool,
    pub position: String,
    pub waiting: u64,
    pub held: u64,
    pub outstanding: u64,
    pub leased: u64,
    pub delayed: u64,
    pub dead: u64,
    pub lost: u64,
    /// The age of the oldest waiting message, or 0 if none waits.
    pub oldest_waiting_seconds: u64,
    pub due_retries: u64,
    pub oldest_due_seconds: u64,
    pub stalled: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocking_group: Option<String>,
    pub completed: u64,
    pub redelivered: u64,
    pub released: u64,
    pub dead_lettered: u64,
    pub replayed: u64,
    pub skipped: u64,
    pub workers: u64,
    pub backlog_bytes: u64,
}

impl SubscriptionReport {
    pub(crate) fn new(status: SubscriptionStatus) -> Self {
        let outstanding = status.outstanding();
        let settings = status.settings;
        Self {
            name: status.name.to_string(),
            groups: settings.groups,
            ack_wait_seconds: settings.ack_wait_seconds,
            deliveries_max: settings.deliveries_max,
            backoff_seconds: settings.backoff_seconds,
            outstanding_max: settings.outstanding_max,
            deliveries_per_second: settings.deliveries_per_second.map(DeliveryRate::per_second),
            retention_seconds: settings.retention_seconds,
            backlog_max: settings.backlog_max,
            backlog_bytes_max: settings.backlog_bytes_max,
            delay_seconds: settings.delay_seconds,
            paused: settings.paused,
            ordered: settings.ordered,
            position: status.position.to_string(),
            waiting: status.waiting,
            held: status.held,
            outstanding,
            leased: status.leased,
            delayed: status.delayed,
            dead: status.dead,
            lost: status.lost,
            oldest_waiting_seconds: status.oldest_waiting_seconds,
            due_retries: status.due_retries,
            oldest_due_seconds: status.oldest_due_seconds,
            stalled: status.is_stalled,
            blocking_group: status.blocking_group.map(|group| group.to_string()),
            completed: status.counts.completed,
            redelivered: status.counts.redelivered,
            released: status.counts.released,
            dead_lettered: status.counts.dead_lettered,
            replayed: status.counts.replayed,
            skipped: status.counts.skipped,
            workers: status.workers,
            backlog_bytes: status.backlog_bytes,
        }
    }
}

/// A response that is a list, or a page of one.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct List<T> {
    /// The items.
    pub value: Vec<T>,
    /// The URL of the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_link: Option<Url>,
}

/// The properties that a listed message has in addition to those of an entry of history.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(missing_docs, reason = "`openapi.yaml` describes the fields")]
pub struct MessageDetails {
    pub group: String,
    pub key: String,
    pub age_seconds: u64,
    pub attempts: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worker: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connection_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub died_at: Option<String>,
}

/// The largest `backlogMax`. A client that is generated from `openapi.yaml` could not read a larger one.
const BACKLOG_MESSAGES_MAX: u64 = i64::MAX.unsigned_abs();

/// The settings that a request names. `SubscriptionSettings` describes the fields.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(super) struct NamedSettings {
    #[serde(skip_serializing_if = "Given::is_absent")]
    pub groups: Given<Vec<String>>,
    /// The subscription's starting point: `new`, `first` or a position. It is used only to
    /// create the subscription, and is not stored.
    #[serde(skip_serializing_if = "Given::is_absent")]
    pub from: Given<String>,
    #[serde(skip_serializing_if = "Given::is_absent")]
    ack_wait_seconds: Given<u32>,
    #[serde(skip_serializing_if = "Given::is_absent")]
    deliveries_max: Given<u32>,
    #[serde(skip_serializing_if = "Given::is_absent")]
    backoff_seconds: Given<Vec<u32>>,
    #[serde(skip_serializing_if = "Given::is_absent")]
    outstanding_max: Given<u32>,
    #[serde(skip_serializing_if = "Given::is_absent")]
    deliveries_per_second: Given<Option<f64>>,
    #[serde(skip_serializing_if = "Given::is_absent")]
    retention_seconds: Given<u32>,
    #[serde(skip_serializing_if = "Given::is_absent")]
    backlog_max: Given<Option<u64>>,
    #[serde(skip_serializing_if = "Given::is_absent")]
    backlog_bytes_max: Given<u64>,
    #[serde(skip_serializing_if = "Given::is_absent")]
    delay_seconds: Given<u32>,
    #[serde(skip_serializing_if = "Given::is_absent")]
    pub paused: Given<bool>,
    #[serde(skip_serializing_if = "Given::is_absent")]
    ordered: Given<bool>,
}

/// The reason why the settings in a request are refused.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidSettings {
    #[error("backlogBytesMax must be at most {0}, a quarter of the store.")]
    BacklogTooLarge(u64),
    #[error("backlogMax must be at most {BACKLOG_MESSAGES_MAX}, or null for no limit.")]
    BacklogTooLong,
    #[error(transparent)]
    Other(#[from] SettingsError),
}

impl NamedSettings {
    /// Returns `old` with the named settings replaced. Fails if the result is invalid, or if the request names
    /// a `backlogBytesMax` above `bytes_max` or a `backlogMax` above [`BACKLOG_MESSAGES_MAX`].
    pub fn apply(
        &self,
        old: SubscriptionSettings,
        bytes_max: u64,
    ) -> Result<SubscriptionSettings, InvalidSettings> {
        if self.backlog_bytes_max.or(0) > bytes_max {
            return Err(InvalidSettings::BacklogTooLarge(bytes_max));
        }
        if self.backlog_max.or(None).unwrap_or(0) > BACKLOG_MESSAGES_MAX {
            return Err(InvalidSettings::BacklogTooLong);
        }
        let old_rate = old.deliveries_per_second.map(DeliveryRate::per_second);
        let rate = self.deliveries_per_second.or(old_rate);
        let settings = SubscriptionSettings {
            groups: self.groups.or(old.groups),
            ack_wait_seconds: self.ack_wait_seconds.or(old.ack_wait_seconds),
            deliveries_max: self.deliveries_max.or(old.deliveries_max),
            backoff_seconds: self.backoff_seconds.or(old.backoff_seconds),
            outstanding_max: self.outstanding_max.or(old.outstanding_max),
            retention_seconds: self.retention_seconds.or(old.retention_seconds),
            backlog_max: self.backlog_max.or(old.backlog_max),
            backlog_bytes_max: self.backlog_bytes_max.or(old.backlog_bytes_max),
            delay_seconds: self.delay_seconds.or(old.delay_seconds),
            paused: self.paused.or(old.paused),
            ordered: self.ordered.or(old.ordered),
            deliveries_per_second: rate.map(DeliveryRate::new),
        };
        settings.validate()?;
        Ok(settings)
    }
}

/// The body of a replay or a purge. Without `keys`, the request covers all messages of its state.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct KeysBody {
    pub keys: Given<Vec<String>>,
}

impl KeysBody {
    /// Returns the keys, if they are given. The error is the index of the first invalid one.
    pub fn parse_keys(&self) -> Result<Option<BTreeSet<MessageKey>>, usize> {
        let Some(texts) = &self.keys.0 else {
            return Ok(None);
        };
        let mut keys = BTreeSet::new();
        for (index, text) in texts.iter().enumerate() {
            keys.insert(MessageKey::parse(text).ok_or(index)?);
        }
        Ok(Some(keys))
    }
}

/// A JSON property that may be left out. Unlike an `Option`, it accepts `null` only if `T` does. Its struct needs
/// `#[serde(default)]`.
#[derive(Default, Serialize)]
pub(super) struct Given<T>(pub(super) Option<T>);

impl<T: Clone> Given<T> {
    fn is_absent(&self) -> bool {
        self.0.is_none()
    }

    pub(super) fn or(&self, default: T) -> T {
        self.0.clone().unwrap_or(default)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Given<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(Some(T::deserialize(deserializer)?)))
    }
}
