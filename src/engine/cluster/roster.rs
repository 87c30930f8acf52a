//! The roster: the status that each gateway reported in its latest heartbeat. It plays no part in deciding
//! that a gateway is gone.

use std::collections::BTreeMap;

use oncewire_core::cluster::{HEARTBEAT_INTERVAL_MS, SILENT_HEARTBEATS};
use oncewire_core::log::{FIRST_RECORD_VERSION, Heartbeat, NodeName, NodeStatus, Time};

use crate::engine::{Throughput, ThroughputMeter};

/// A gateway is reported as silent after this many milliseconds without a heartbeat.
const SILENT_AFTER_MS: u64 = 4 * HEARTBEAT_INTERVAL_MS;
/// A gateway counts in `Roster::has_secret_mismatch` for this many milliseconds after its last heartbeat, as
/// measured by `Roster::listened_ms`.
const FINGERPRINT_TTL_MS: u64 = 15 * HEARTBEAT_INTERVAL_MS;
/// A gateway's rules count in `Roster::all_have_rules` for this many milliseconds after its last heartbeat,
/// as measured by `Roster::listened_ms`. A gateway that sends no heartbeat for that long is also declared
/// gone.
const REPORT_VALID_MS: u64 = SILENT_HEARTBEATS * HEARTBEAT_INTERVAL_MS;
/// A gateway is removed from the roster after this many milliseconds without a heartbeat, as measured by
/// `Roster::listened_ms`.
const REMOVE_AFTER_MS: u64 = 5 * 60 * 1000;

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

/// The gateways that have sent a heartbeat recently, by name.
#[derive(Debug, Default)]
pub(super) struct Roster {
    nodes: BTreeMap<NodeName, RosterEntry>,
    /// The arrival time of the latest heartbeat of any gateway.
    last_heartbeat_at: Time,
    /// A clock that runs only while heartbeats arrive, in milliseconds. A gap between two heartbeats advances
    /// it by at most one heartbeat interval, so that entries don't expire during a NATS outage.
    listened_ms: u64,
    /// The record version of each gateway that sent a heartbeat shortly before this one started, and none since.
    /// `None` if those heartbeats could not be read.
    earlier_versions: Option<BTreeMap<NodeName, u8>>,
}

#[derive(Debug, Default)]
struct RosterEntry {
    /// The arrival time of the gateway's latest heartbeat.
    received_at: Time,
    /// The value of `Roster::listened_ms` at `received_at`.
    listened_ms: u64,
    status: NodeStatus,
    /// Computes `throughput` from the message totals in successive heartbeats.
    meter: ThroughputMeter,
    throughput: Throughput,
}

impl RosterEntry {
    fn is_silent(&self, now: Time) -> bool {
        // A gateway that is behind sends its next heartbeat that much later.
        let expected_at = self
            .received_at
            .plus_ms(self.status.lag_ms.min(REPORT_VALID_MS));
        now >= expected_at.plus_ms(SILENT_AFTER_MS)
    }
}

impl Roster {
    /// Notes the heartbeats from before this gateway's start, oldest first. Call it before `record_heartbeat`.
    pub(super) fn set_earlier_heartbeats(&mut self, heartbeats: impl Iterator<Item = Heartbeat>) {
        let mut versions = BTreeMap::new();
        for heartbeat in heartbeats {
            versions.insert(heartbeat.node, heartbeat.status.record_version);
        }
        self.earlier_versions = Some(versions);
    }

    /// Records a heartbeat, and removes the gateways that have been silent for too long. `now` is from this
    /// gateway's clock, and `sent_at` from the sender's.
    pub(super) fn record_heartbeat(&mut self, now: Time, sent_at: Time, heartbeat: &Heartbeat) {
        let gap_ms = now.0.saturating_sub(self.last_heartbeat_at.0);
        self.listened_ms += gap_ms.min(HEARTBEAT_INTERVAL_MS);
        self.last_heartbeat_at = now;
        self.nodes
            .retain(|_, entry| self.listened_ms < entry.listened_ms + REMOVE_AFTER_MS);
        if let Some(versions) = &mut self.earlier_versions {
            versions.remove(&heartbeat.node);
        }
        let entry = self.nodes.entry(heartbeat.node.clone()).or_default();
        entry.received_at = now;
        entry.listened_ms = self.listened_ms;
        entry.status = heartbeat.status.clone();
        entry.throughput =
            entry
                .meter
                .update(sent_at, entry.status.messages_in, entry.status.messages_out);
    }

    /// Returns true if the gateways sign reconnection tokens with different secrets. Each heartbeat carries a
    /// fingerprint of its sender's secret.
    pub(super) fn has_secret_mismatch(&self) -> bool {
        let recent = self
            .nodes
            .values()
            .filter(|entry| self.listened_ms < entry.listened_ms + FINGERPRINT_TTL_MS);
        let mut fingerprints = recent.map(|entry| entry.status.secret_fingerprint);
        let Some(first) = fingerprints.next() else {
            return false;
        };
        fingerprints.any(|other| other != first)
    }

    /// Returns true if `hash` is the hash of the hub rules in the configuration of every running gateway.
    /// Returns `None` if no gateway has sent a heartbeat within `REPORT_VALID_MS`.
    pub(super) fn all_have_rules(&self, hash: u64) -> Option<bool> {
        let mut running = self
            .nodes
            .values()
            .filter(|entry| self.listened_ms < entry.listened_ms + REPORT_VALID_MS)
            .peekable();
        running.peek()?;
        Some(running.all(|entry| entry.status.rules_hash == hash))
    }

    /// Returns the highest record version that all gateways can read. A silent one counts until it is removed, so that it
    /// can come back after a stall or a restart. Until every running gateway has had `REPORT_VALID_MS` to be heard,
    /// the heartbeats from before this gateway's start count too.
    pub(super) fn record_version(&self) -> u8 {
        let heard = self.nodes.values().map(|entry| entry.status.record_version);
        let lowest = heard.min().unwrap_or(FIRST_RECORD_VERSION);
        if self.listened_ms > REPORT_VALID_MS {
            return lowest;
        }
        match &self.earlier_versions {
            Some(versions) => versions.values().copied().fold(lowest, u8::min),
            None => FIRST_RECORD_VERSION,
        }
    }

    /// Returns true if a gateway that is not silent serves more hubs than the named one.
    pub(super) fn has_peer_with_more_hubs(&self, now: Time, name: &NodeName) -> bool {
        let own_hubs = self.nodes.get(name).map_or(0, |entry| entry.status.hubs);
        self.nodes
            .values()
            .any(|entry| entry.status.hubs > own_hubs && !entry.is_silent(now))
    }

    pub(super) fn reports(&self, now: Time) -> Vec<NodeReport> {
        let reports = self.nodes.iter().map(|(name, entry)| NodeReport {
            name: name.clone(),
            status: entry.status.clone(),
            throughput: entry.throughput,
            is_silent: entry.is_silent(now),
        });
        reports.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_heartbeat(roster: &mut Roster, name: &str, secret_fingerprint: u64, now: u64) {
        let node = NodeName::new(name).unwrap();
        let status = NodeStatus {
            secret_fingerprint,
            ..NodeStatus::default()
        };
        roster.record_heartbeat(
            Time(now),
            Time(now),
            &Heartbeat {
                node,
                number: 1,
                status,
            },
        );
    }

    #[test]
    fn a_gateway_without_heartbeats_goes_silent_then_its_fingerprint_expires_then_it_is_removed() {
        let mut roster = Roster::default();
        record_heartbeat(&mut roster, "a", 1, 0);
        for now in (0..=REMOVE_AFTER_MS).step_by(HEARTBEAT_INTERVAL_MS as usize) {
            record_heartbeat(&mut roster, "b", 2, now);
            let silent =
                Vec::from_iter(roster.reports(Time(now)).iter().map(|node| node.is_silent));
            assert_eq!(
                silent,
                if now < REMOVE_AFTER_MS {
                    vec![now >= SILENT_AFTER_MS, false]
                } else {
                    vec![false]
                }
            );
            assert_eq!(roster.has_secret_mismatch(), now < FINGERPRINT_TTL_MS);
        }
    }

    #[test]
    fn a_gateway_holds_back_the_rules_through_an_outage_until_others_have_outlasted_it() {
        let mut roster = Roster::default();
        let mut hear = |name, rules_hash, now| {
            let node = NodeName::new(name).unwrap();
            let status = NodeStatus {
                rules_hash,
                ..NodeStatus::default()
            };
            roster.record_heartbeat(
                Time(now),
                Time(now),
                &Heartbeat {
                    node,
                    number: 1,
                    status,
                },
            );
            roster.all_have_rules(1).unwrap()
        };
        assert!(hear("a", 1, 0));
        assert!(!hear("b", 2, 0));
        for beat in 1..=10 {
            let now = 60_000 + beat * HEARTBEAT_INTERVAL_MS;
            assert_eq!(hear("a", 1, now), beat == 10);
        }
    }

    fn heartbeat_with_version(name: &str, record_version: u8) -> Heartbeat {
        Heartbeat {
            node: NodeName::new(name).unwrap(),
            number: 1,
            status: NodeStatus {
                record_version,
                ..NodeStatus::default()
            },
        }
    }

    /// Returns the cluster's record version after a heartbeat.
    fn hear_version(roster: &mut Roster, name: &str, record_version: u8, now: u64) -> u8 {
        let heartbeat = heartbeat_with_version(name, record_version);
        roster.record_heartbeat(Time(now), Time(now), &heartbeat);
        roster.record_version()
    }

    fn roster_after(earlier: &[(&str, u8)]) -> Roster {
        let mut roster = Roster::default();
        let heartbeats = earlier.iter();
        roster.set_earlier_heartbeats(
            heartbeats.map(|(name, version)| heartbeat_with_version(name, *version)),
        );
        roster
    }

    #[test]
    fn the_record_version_is_known_from_the_first_heartbeat_on() {
        assert_eq!(hear_version(&mut roster_after(&[]), "a", 3, 0), 3);
        let mut upgraded = roster_after(&[("b", 1), ("a", 1), ("b", 3)]);
        assert_eq!(hear_version(&mut upgraded, "a", 3, 0), 3);
        let mut mixed = roster_after(&[("a", 1), ("b", 2), ("c", 3)]);
        assert_eq!(hear_version(&mut mixed, "a", 3, 0), 2);
        assert_eq!(hear_version(&mut mixed, "b", 3, 0), 3);
    }

    #[test]
    fn an_old_gateway_from_before_the_start_counts_until_it_has_had_time_to_be_heard() {
        let mut roster = roster_after(&[("b", 2)]);
        for now in (0..=REPORT_VALID_MS).step_by(HEARTBEAT_INTERVAL_MS as usize) {
            assert_eq!(hear_version(&mut roster, "a", 3, now), 2);
        }
        let later = REPORT_VALID_MS + HEARTBEAT_INTERVAL_MS;
        assert_eq!(hear_version(&mut roster, "a", 3, later), 3);
    }

    #[test]
    fn an_old_gateway_holds_back_the_record_version_until_it_is_upgraded_or_removed() {
        let mut roster = Roster::default();
        let mut hear = |name, version, now| hear_version(&mut roster, name, version, now);
        let step = HEARTBEAT_INTERVAL_MS as usize;
        for now in (0..=REPORT_VALID_MS).step_by(step) {
            assert_eq!(hear("a", 3, now), 1, "others may be unheard");
        }
        let start = REPORT_VALID_MS + HEARTBEAT_INTERVAL_MS;
        assert_eq!(hear("a", 3, start), 3);
        assert_eq!(hear("b", 1, start), 1);
        assert_eq!(hear("b", 2, start), 2);
        let removal = start + REMOVE_AFTER_MS;
        for now in (start..removal).step_by(step) {
            assert_eq!(hear("a", 3, now), 2, "b may come back");
        }
        assert_eq!(hear("a", 3, removal), 3);
    }

    #[test]
    fn a_fingerprint_survives_an_outage() {
        let mut roster = Roster::default();
        record_heartbeat(&mut roster, "a", 1, 0);
        assert!(!roster.has_secret_mismatch());
        record_heartbeat(&mut roster, "b", 2, REMOVE_AFTER_MS);
        assert!(roster.has_secret_mismatch());
    }
}
