//! What one round of a scenario measures.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ledger::Counts;

/// A measured quantity. For each of them, lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Figure {
    /// The server's CPU time for each delivery, in microseconds.
    CpuUs,
    /// The bytes that subscribers receive per delivery, including envelopes but not WebSocket frame headers.
    DeliveryBytes,
    /// The bytes of the frames that subscribers receive per delivery, with their headers and before any inflating.
    WireBytes,
    P50Ms,
    P99Ms,
    /// The growth of the server's resident memory for each subscriber.
    ConnectionKib,
    /// The same before the first message.
    IdleKib,
    ResumeMs,
}

/// The result of one scenario on one server in one round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// Empty after an error.
    pub figures: BTreeMap<Figure, f64>,
    pub counts: Counts,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
