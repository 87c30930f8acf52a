//! The status from each gateway's latest heartbeat. Failure detection does not use it.

use std::collections::BTreeMap;

use oncewire_protocol::cluster::BEAT_MS;
use oncewire_protocol::log::{Beat, NodeName, NodeStatus, Time};

use crate::engine::meter::{Meter, Throughput};

/// A gateway is reported as silent after this many milliseconds without a heartbeat.
const SILENT_MS: u64 = 4 * BEAT_MS;
/// A gateway's secret fingerprint is compared for this many milliseconds after its last heartbeat.
const SECRET_MS: u64 = 15 * BEAT_MS;
/// A gateway is removed from the roster after this many milliseconds without a heartbeat.
const FORGET_MS: u64 = 5 * 60 * 1000;

/// The last known state of a gateway in the cluster.
#[derive(Debug, Clone)]
pub struct NodeReport {
    /// The gateway's name.
    pub name: NodeName,
    /// The status in its latest heartbeat.
    pub status: NodeStatus,
    /// The message rates between its last two heartbeats.
    pub throughput: Throughput,
    /// True if its heartbeats have stopped, so that the other fields are stale.
    pub is_silent: bool,
}

#[derive(Debug, Default)]
pub(super) struct Roster {
    nodes: BTreeMap<NodeName, Heard>,
    /// The arrival time of the latest heartbeat.
    last: Time,
    /// The total time spent receiving heartbeats, in milliseconds. NATS outages do not count.
    listened_ms: u64,
}

#[derive(Debug)]
struct Heard {
    at: Time,
    listened_ms: u64,
    status: NodeStatus,
    meter: Meter,
    throughput: Throughput,
}

impl Roster {
    /// Records a heartbeat. `now` is from this gateway's clock, and `sent` from the sender's.
    pub(super) fn hear(&mut self, now: Time, sent: Time, Beat { node, status, .. }: &Beat) {
        self.listened_ms += now.0.saturating_sub(self.last.0).min(BEAT_MS);
        self.last = now;
        self.nodes.retain(|_, heard| self.listened_ms < heard.listened_ms + FORGET_MS);
        let mut meter = self.nodes.get(node).map(|heard| heard.meter).unwrap_or_default();
        let throughput = meter.read(sent, status.messages_in, status.messages_out);
        self.nodes.insert(
            node.clone(),
            Heard { at: now, listened_ms: self.listened_ms, status: status.clone(), meter, throughput },
        );
    }

    pub(super) fn secrets_differ(&self) -> bool {
        let recent = self.nodes.values().filter(|heard| self.listened_ms < heard.listened_ms + SECRET_MS);
        let mut secrets = recent.filter_map(|heard| heard.status.secret_fingerprint);
        secrets.next().is_some_and(|first| secrets.any(|other| other != first))
    }

    /// Returns true if a gateway that is not silent serves more hubs than the named one.
    pub(super) fn others_serve_more(&self, now: Time, name: &NodeName) -> bool {
        let own = self.nodes.get(name).map_or(0, |heard| heard.status.hubs);
        self.nodes.values().any(|heard| heard.status.hubs > own && now < heard.at.plus_ms(SILENT_MS))
    }

    pub(super) fn reports(&self, now: Time) -> Vec<NodeReport> {
        let reports = self.nodes.iter().map(|(name, heard)| NodeReport {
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

    fn hear(roster: &mut Roster, name: &str, secret_fingerprint: Option<u64>, now: u64) {
        let (node, status) =
            (NodeName::new(name).unwrap(), NodeStatus { secret_fingerprint, ..NodeStatus::default() });
        roster.hear(Time(now), Time(now), &Beat { node, record_version: 1, number: 1, status });
    }

    #[test]
    fn a_gateway_without_beats_is_first_silent_then_its_secret_counts_no_more_then_it_is_forgotten() {
        let mut roster = Roster::default();
        hear(&mut roster, "a", Some(1), 0);
        for now in (0..=FORGET_MS).step_by(BEAT_MS as usize) {
            hear(&mut roster, "b", Some(2), now);
            let silent = Vec::from_iter(roster.reports(Time(now)).iter().map(|node| node.is_silent));
            assert_eq!(silent, if now < FORGET_MS { vec![now >= SILENT_MS, false] } else { vec![false] });
            assert_eq!(roster.secrets_differ(), now < SECRET_MS);
        }
    }

    #[test]
    fn a_secret_counts_across_an_outage_and_an_unknown_one_never() {
        let mut roster = Roster::default();
        hear(&mut roster, "a", Some(1), 0);
        hear(&mut roster, "old", None, 0);
        assert!(!roster.secrets_differ());
        hear(&mut roster, "b", Some(2), FORGET_MS);
        assert!(roster.secrets_differ());
    }
}
