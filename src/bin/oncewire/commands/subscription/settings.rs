//! The settings of a subscription.

use clap::Args;
use serde::{Deserialize, Serialize};

/// A subscription's settings, as flags and as JSON.
#[derive(Debug, Args, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    /// A group whose messages are queued, or a pattern such as 'orders.**'; can be repeated. The groups of an
    /// existing subscription can't be changed
    #[arg(long = "group", value_name = "PATTERN", required = true)]
    pub groups: Vec<String>,

    /// Time that a worker has to settle a message or to renew its lease [default: 30]
    #[arg(long, value_name = "SECONDS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ack_wait_seconds: Option<u32>,

    /// Number of attempts after which a message is a dead letter [default: 10]
    #[arg(long, value_name = "COUNT")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliveries_max: Option<u32>,

    /// Delays before the second and later attempts, such as 30,120. The last one repeats [default: 1,5,30]
    #[arg(long, value_name = "SECONDS", value_delimiter = ',')]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backoff_seconds: Vec<u32>,

    /// Number of messages that may be leased or in backoff at once. 1 keeps their order [default: 100]
    #[arg(long, value_name = "COUNT")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outstanding_max: Option<u32>,

    /// The group that dead letters are published to. It needs a subscription or history of its own [default:
    /// they are skipped]
    #[arg(long, value_name = "GROUP")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letter_group: Option<String>,

    /// Age at which a waiting message becomes a dead letter [default: 604800]
    #[arg(long, value_name = "SECONDS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_seconds: Option<u32>,

    /// Number of waiting and outstanding messages at which publishes to the groups are refused [default: no
    /// limit]
    #[arg(long, value_name = "COUNT")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backlog_max: Option<u64>,

    /// What happens when the backlog is twice log_retention_bytes_max: the hub refuses all publishes, or the
    /// subscription skips its oldest messages [default: refuse]
    #[arg(long, value_name = "POLICY", value_parser = ["refuse", "skip"])]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_backlog_full: Option<String>,
}
