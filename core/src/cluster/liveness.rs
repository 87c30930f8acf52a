//! Failure detection from heartbeats and probes. A probe asks the store (the NATS servers that hold the
//! logs) whether a boot is still connected to it. A boot without such a connection is absent. A peer is
//! another gateway's boot, and a boot is live in a hub until that hub's log declares it gone.

use std::collections::BTreeMap;

use crate::log::{BootId, Time};

/// The delay between reading back a heartbeat and sending the next, in milliseconds.
pub const HEARTBEAT_INTERVAL_MS: u64 = 1_000;
/// The minimum interval between two probes of one boot, in milliseconds.
pub const PROBE_INTERVAL_MS: u64 = 1_000;
/// A peer is suspected when this many of our own heartbeats have been read back since the peer's last
/// heartbeat.
pub const SILENT_HEARTBEATS: u64 = 10;
/// Replaces `SILENT_HEARTBEATS` for a peer that `ABSENT_PROBES` consecutive probes have found absent, so that
/// such a peer is suspected sooner.
const MISSED_HEARTBEATS: u64 = 2;
/// The number of consecutive probes that must find a peer absent for it to be suspected after only
/// `MISSED_HEARTBEATS`. Four probes span at least three seconds.
const ABSENT_PROBES: u64 = 4;
/// If our own heartbeat has been in flight for longer than this, in milliseconds, the fault may be local.
/// Probes are then not trusted: whatever a probe's result, it counts as finding the peer connected.
const STALLED_MS: u64 = 1_000;
/// A gateway is isolated once its heartbeat has been in flight this long, in milliseconds. Electing a new
/// stream leader in NATS takes up to 9 s, so an election alone does not cause isolation.
const ISOLATED_MS: u64 = 12_000;
/// A peer is forgotten once it has not been live in any of this gateway's hubs for this many of our
/// heartbeats.
pub(super) const PEER_EXPIRY_HEARTBEATS: u64 = 30;

/// The reason why a boot is suspected to be gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Suspicion {
    /// Its heartbeats have stopped and it has no connection to the store, as when the process is killed.
    Absent,
    /// Its heartbeats have stopped, as when the process is frozen or cut off by the network.
    Silent,
    /// It has not handed off a session that moved to this gateway.
    Stuck,
}

/// One gateway's view of its own heartbeats and those of the live boots in its hubs.
#[derive(Debug)]
pub struct Liveness {
    own_boot: BootId,
    /// The number of our own heartbeats read back from the log.
    heartbeats: u64,
    /// The time to send the next heartbeat. `None` while one is in flight.
    next_heartbeat_at: Option<Time>,
    /// The time of the first attempt to send the heartbeat that has not been read back yet, if there is one.
    in_flight_since: Option<Time>,
    /// The boots that `check_peer` has been asked about, until they expire.
    peers: BTreeMap<BootId, Peer>,
}

#[derive(Debug)]
struct Peer {
    /// The value of `Liveness::heartbeats` when the peer's last heartbeat was read, or when tracking started.
    last_heartbeat: u64,
    /// The value of `Liveness::heartbeats` at the last `check_peer` call for this peer. Each hub makes that
    /// call regularly for as long as the peer is live in it.
    last_checked: u64,
    /// The number of consecutive probes that found the peer absent since its last heartbeat.
    absent_probes: u64,
}

impl Liveness {
    /// Creates the state for boot `own_boot`, with its first heartbeat due immediately.
    pub fn new(own_boot: BootId) -> Self {
        Self {
            own_boot,
            heartbeats: 0,
            next_heartbeat_at: Some(Time(0)),
            in_flight_since: None,
            peers: BTreeMap::new(),
        }
    }

    /// If a heartbeat is due, marks it as in flight and returns its number. The caller must append it. Only
    /// one is in flight at a time, so a stall is not followed by a burst.
    pub fn poll_heartbeat(&mut self, now: Time) -> Option<u64> {
        self.next_heartbeat_at.take_if(|at| *at <= now)?;
        self.in_flight_since.get_or_insert(now);
        Some(self.heartbeats + 1)
    }

    /// Schedules an immediate retry after a heartbeat could not be appended.
    pub fn on_heartbeat_failed(&mut self, now: Time) {
        self.next_heartbeat_at.get_or_insert(now);
    }

    /// Applies the next heartbeat from the cluster's log, which is separate from the hubs' logs. `boot` is
    /// the heartbeat's sender, and `number` counts that sender's heartbeats from 1.
    ///
    /// A new heartbeat of our own schedules the next one, ends any isolation, and forgets the peers that have
    /// not been live in any hub for `PEER_EXPIRY_HEARTBEATS`. A peer's heartbeat resets that peer's counts of
    /// missed heartbeats and absent probes.
    pub fn apply_heartbeat(&mut self, now: Time, boot: BootId, number: u64) {
        if boot == self.own_boot && number > self.heartbeats {
            self.heartbeats = number;
            self.next_heartbeat_at = Some(now.plus_ms(HEARTBEAT_INTERVAL_MS));
            self.in_flight_since = None;
            self.peers
                .retain(|_, peer| number - peer.last_checked < PEER_EXPIRY_HEARTBEATS);
        } else if let Some(peer) = self.peers.get_mut(&boot) {
            peer.last_heartbeat = self.heartbeats;
            peer.absent_probes = 0;
        }
    }

    /// Returns the boots to probe every [`PROBE_INTERVAL_MS`].
    pub fn probe_targets(&self) -> Vec<BootId> {
        self.peers.keys().copied().collect()
    }

    /// Records a probe's result. Set `is_absent` only if the store reported the boot absent, not on a
    /// timeout.
    pub fn on_probe_result(&mut self, now: Time, boot: BootId, is_absent: bool) {
        let is_stalled = self
            .in_flight_since
            .is_some_and(|since| now > since.plus_ms(STALLED_MS));
        if let Some(peer) = self.peers.get_mut(&boot) {
            peer.absent_probes = if is_absent && !is_stalled {
                peer.absent_probes + 1
            } else {
                0
            };
        }
    }

    /// Returns the number of this gateway's heartbeats read back from the log.
    pub fn heartbeats(&self) -> u64 {
        self.heartbeats
    }

    /// Returns the time for which this gateway has been waiting to read its heartbeat back, in milliseconds.
    pub fn heartbeat_age_ms(&self, now: Time) -> u64 {
        self.in_flight_since
            .map_or(0, |since| now.0.saturating_sub(since.0))
    }

    /// If this gateway is isolated, returns the time at which it first sent the heartbeat that it has been
    /// unable to read back.
    pub fn isolated_since(&self, now: Time) -> Option<Time> {
        self.in_flight_since
            .filter(|since| now >= since.plus_ms(ISOLATED_MS))
    }

    /// Returns true if `boot` has been silent for more than `MISSED_HEARTBEATS` of our heartbeats. A shorter
    /// silence can result from timing differences between healthy gateways. Returns false for a boot that
    /// `check_peer` has not started to track.
    pub fn is_missing_heartbeats(&self, boot: BootId) -> bool {
        self.peers
            .get(&boot)
            .is_some_and(|peer| self.heartbeats - peer.last_heartbeat > MISSED_HEARTBEATS)
    }

    pub(super) fn own_boot(&self) -> BootId {
        self.own_boot
    }

    /// Returns the reason to suspect `boot`, if any. Each hub calls this regularly for the peers that are
    /// live in it, which keeps them from being forgotten. The first call starts tracking the boot, so one
    /// that never sends a heartbeat is suspected too.
    pub(super) fn check_peer(&mut self, boot: BootId) -> Option<Suspicion> {
        let heartbeats = self.heartbeats;
        let peer = self.peers.entry(boot).or_insert(Peer {
            last_heartbeat: heartbeats,
            last_checked: heartbeats,
            absent_probes: 0,
        });
        peer.last_checked = heartbeats;
        match heartbeats - peer.last_heartbeat {
            MISSED_HEARTBEATS.. if peer.absent_probes >= ABSENT_PROBES => Some(Suspicion::Absent),
            SILENT_HEARTBEATS.. => Some(Suspicion::Silent),
            _ => None,
        }
    }
}
