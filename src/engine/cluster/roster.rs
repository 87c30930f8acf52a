//! What each gateway of the cluster said in its last beat, for an operator. Nothing is decided by it.

use std::collections::BTreeMap;

use oncewire_protocol::cluster::BEAT_MS;
use oncewire_protocol::log::{Beat, NodeName, NodeStatus, Time};

use crate::engine::meter::{Meter, Throughput};

/// A gateway counts as silent after so long without a beat, in milliseconds.
const SILENT_MS: u64 = 4 * BEAT_MS;
/// It is forgotten after so long, in milliseconds.
const FORGET_MS: u64 = 5 * 60 * 1000;

/// One gateway of the cluster.
#[derive(Debug, Clone)]
pub struct NodeReport {
    /// Its name.
    pub name: NodeName,
    /// What it said last.
    pub status: NodeStatus,
    /// Between its last two beats.
    pub throughput: Throughput,
    /// Whether its beats have stopped, so that the rest is out of date.
    pub is_silent: bool,
}

#[derive(Debug, Default)]
pub(super) struct Roster(BTreeMap<NodeName, Heard>);

#[derive(Debug)]
struct Heard {
    at: Time,
    status: NodeStatus,
    meter: Meter,
    throughput: Throughput,
}

impl Roster {
    /// `now` is by this gateway's clock, `sent` by the sender's.
    pub(super) fn hear(&mut self, now: Time, sent: Time, Beat { node, status, .. }: &Beat) {
        self.0.retain(|_, heard| now < heard.at.plus_ms(FORGET_MS));
        let mut meter = self.0.get(node).map(|heard| heard.meter).unwrap_or_default();
        let throughput = meter.read(sent, status.messages_in, status.messages_out);
        self.0.insert(node.clone(), Heard { at: now, status: status.clone(), meter, throughput });
    }

    pub(super) fn reports(&self, now: Time) -> Vec<NodeReport> {
        let reports = self.0.iter().map(|(name, heard)| NodeReport {
            name: name.clone(),
            status: heard.status.clone(),
            throughput: heard.throughput,
            is_silent: now >= heard.at.plus_ms(SILENT_MS),
        });
        reports.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_without_beats_is_first_silent_and_then_forgotten() {
        let mut roster = Roster::default();
        let mut silent_after = |name, now| {
            let (node, status) = (NodeName::new(name).unwrap(), NodeStatus::default());
            roster.hear(Time(now), Time(now), &Beat { node, record_version: 1, number: 1, status });
            roster.reports(Time(now)).iter().map(|node| node.is_silent).collect::<Vec<_>>()
        };
        assert_eq!(silent_after("a", 0), [false]);
        assert_eq!(silent_after("b", SILENT_MS - 1), [false, false]);
        assert_eq!(silent_after("b", SILENT_MS), [true, false]);
        assert_eq!(silent_after("b", FORGET_MS - 1), [true, false]);
        assert_eq!(silent_after("b", FORGET_MS), [false]);
    }
}
