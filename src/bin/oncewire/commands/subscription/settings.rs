//! The settings of a subscription.

use std::num::ParseIntError;

use clap::Args;
use serde::Serialize;

/// The settings of a subscription that can be changed, as flags and as JSON.
#[derive(Debug, Args, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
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
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub backoff_seconds: Vec<u32>,

    /// Number of messages that may be leased at once [default: 100]
    #[arg(long, value_name = "COUNT")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outstanding_max: Option<u32>,

    /// Limit on new leases per second for all workers together, retries included, such as 9 or 0.5 [default: none]
    #[arg(long, value_name = "RATE|none", value_parser = parse_rate)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliveries_per_second: Option<Limit<f64>>,

    /// Age at which a message becomes a dead letter, and time for which that is kept. A lower value holds only
    /// for later messages [default: 604800]
    #[arg(long, value_name = "SECONDS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_seconds: Option<u32>,

    /// Number of messages, without dead letters, at which publishes to the groups are refused [default: none]
    #[arg(long, value_name = "COUNT|none", value_parser = parse_limit)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backlog_max: Option<Limit<u64>>,

    /// Size of the messages, with dead letters, at which publishes to the groups are refused. At most a quarter
    /// of the store [default: 1 GiB, or less on a full volume]
    #[arg(long, value_name = "BYTES")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backlog_bytes_max: Option<u64>,

    /// Time from a message's publish until a worker may get it. Less than the retention [default: 0]
    #[arg(long, value_name = "SECONDS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay_seconds: Option<u32>,

    /// Whether workers get no new leases. Without this flag, a pause goes on
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused: Option<bool>,
}

/// A limit, or `None` for no limit, which is `null` in JSON.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Limit<T>(pub Option<T>);

fn parse_limit(text: &str) -> Result<Limit<u64>, ParseIntError> {
    if text == "none" {
        return Ok(Limit(None));
    }
    Ok(Limit(Some(text.parse()?)))
}

fn parse_rate(text: &str) -> Result<Limit<f64>, &'static str> {
    if text == "none" {
        return Ok(Limit(None));
    }
    // JSON would turn `nan` and `inf` into `null`, which removes the limit.
    match text.parse::<f64>() {
        Ok(rate) if rate.is_finite() => Ok(Limit(Some(rate))),
        _ => Err("expected a number, or `none`"),
    }
}
