//! Counts records by their kind, for `oncewire log inspect`.

use std::collections::BTreeMap;
use std::fmt;

use indicatif::HumanCount;
use oncewire_protocol::log::{Body, Record};

/// The record count and total bytes for each kind of record. Displays as one indented line per kind.
#[derive(Default)]
pub struct KindCounts(BTreeMap<&'static str, (u64, u64)>);

impl KindCounts {
    /// Counts one record.
    pub fn add(&mut self, record: &Record) {
        let (count, bytes) = self.0.entry(kind_label(&record.body)).or_default();
        *count += 1;
        *bytes += record.encode().len() as u64;
    }
}

impl fmt::Display for KindCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(kind, (count, bytes))| {
            write!(f, "\n    {kind}: {}, {} bytes", HumanCount(*count), HumanCount(*bytes))
        })
    }
}

fn kind_label(body: &Body) -> &'static str {
    match body {
        Body::Booted { .. } => "boots",
        Body::Opened(_) => "sessions opened",
        Body::Joined { .. } => "joins",
        Body::Left { .. } => "leaves",
        Body::Published(_) => "publishes",
        Body::Granted { .. } => "permissions granted",
        Body::Revoked { .. } => "permissions revoked",
        Body::Ended { .. } => "sessions ended",
        Body::Sent(_) => "messages of the application",
        Body::Added { .. } => "additions to groups",
        Body::Removed { .. } => "removals from groups",
        Body::Closed { .. } => "closes by the application",
        Body::Handled { .. } => "events handled",
        Body::Acked { .. } => "sequence acks",
        Body::Notified { .. } => "ends told to the application",
        Body::NodeStarted(_) => "gateways started",
        Body::NodeGone(_) => "gateways gone",
        Body::Heartbeat(_) => "beats",
        Body::Attached { .. } => "sessions attached",
        Body::Released { .. } => "sessions released",
        Body::Refused(_) => "refusals that are remembered",
    }
}
