//! The fold of beats.

use std::collections::BTreeMap;

use crate::log::{BootId, Time};

/// How long after a beat has come back the next one is sent, in milliseconds.
pub const BEAT_MS: u64 = 1_000;
/// The least time between two probes of one boot, in milliseconds.
pub const PROBE_MS: u64 = 1_000;
/// A boot is suspect when so many own beats have come back since its last one.
const SILENT_BEATS: u64 = 10;
/// After so many it is missed, which is not enough to suspect it ...
const MISSED_BEATS: u64 = 2;
/// ... unless so many probes in a row have found nobody. They span three seconds.
const ABSENT_PROBES: u64 = 4;
/// While an own beat has been out for longer than this, in milliseconds, probes prove nothing: the fault may be on this side.
const STALLED_MS: u64 = 1_000;
/// A gateway whose beat has been out for so long is isolated, in milliseconds. An election takes at most 9 s.
const ISOLATED_MS: u64 = 12_000;
/// A boot that no hub has named for so many own beats is forgotten.
pub(super) const FORGET_BEATS: u64 = 30;

/// Why a boot is taken for gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Suspicion {
    /// Its beats have stopped, and the store has no connection of it: it was killed.
    Absent,
    /// Its beats have stopped: it is frozen or cut off.
    Silent,
    /// It does not release a session that has moved here.
    Stuck,
}

/// What one gateway knows of its own beats, and of the boots that are live in its hubs.
#[derive(Debug)]
pub struct Liveness {
    me: BootId,
    /// Own beats that have come back.
    beats: u64,
    /// When the next beat is sent; none while one is under way.
    due: Option<Time>,
    /// When the beat that has not come back was first sent.
    out_since: Option<Time>,
    peers: BTreeMap<BootId, Peer>,
}

#[derive(Debug)]
struct Peer {
    /// `beats` at its last beat, or when it was first expected.
    heard: u64,
    /// `beats` when it was last expected.
    expected: u64,
    absent_probes: u64,
}

impl Liveness {
    /// That of a boot that has not sent a beat yet.
    pub fn new(me: BootId) -> Self {
        Self { me, beats: 0, due: Some(Time(0)), out_since: None, peers: BTreeMap::new() }
    }

    /// The number of the beat to append now, if one is due. One is under way at a time, so a stall can't end in a burst.
    pub fn poll_beat(&mut self, now: Time) -> Option<u64> {
        self.due.take_if(|due| *due <= now)?;
        self.out_since.get_or_insert(now);
        Some(self.beats + 1)
    }

    /// The append of a beat has failed.
    pub fn beat_failed(&mut self, now: Time) {
        self.due.get_or_insert(now);
    }

    /// Takes the next beat of the cluster's log.
    pub fn fold(&mut self, now: Time, boot: BootId, number: u64) {
        if boot == self.me && number > self.beats {
            (self.beats, self.due, self.out_since) = (number, Some(now.plus_ms(BEAT_MS)), None);
            self.peers.retain(|_, peer| number - peer.expected < FORGET_BEATS);
        } else if let Some(peer) = self.peers.get_mut(&boot) {
            (peer.heard, peer.absent_probes) = (self.beats, 0);
        }
    }

    /// The boots to probe every [`PROBE_MS`].
    pub fn to_probe(&self) -> Vec<BootId> {
        self.peers.keys().copied().collect()
    }

    /// Takes the outcome of a probe. `is_absent` means that the store said that nobody is there; no answer does not count.
    pub fn probed(&mut self, now: Time, boot: BootId, is_absent: bool) {
        let counts = is_absent && self.out_since.is_none_or(|since| now <= since.plus_ms(STALLED_MS));
        if let Some(peer) = self.peers.get_mut(&boot) {
            peer.absent_probes = if counts { peer.absent_probes + 1 } else { 0 };
        }
    }

    /// Own beats that have come back.
    pub fn beats(&self) -> u64 {
        self.beats
    }

    /// If this gateway is isolated: since when it has not reached the cluster.
    pub fn isolated_since(&self, now: Time) -> Option<Time> {
        self.out_since.filter(|since| now >= since.plus_ms(ISOLATED_MS))
    }

    /// Whether a boot's beats have stopped, by more than two unequal rhythms explain.
    pub fn misses(&self, boot: BootId) -> bool {
        self.peers.get(&boot).is_some_and(|peer| self.beats - peer.heard > MISSED_BEATS)
    }

    pub(super) fn me(&self) -> BootId {
        self.me
    }

    /// Judges a boot that is live in a hub. Its beats are expected from now on, also if there has never been one.
    pub(super) fn judge(&mut self, boot: BootId) -> Option<Suspicion> {
        let beats = self.beats;
        let peer = self.peers.entry(boot).or_insert(Peer { heard: beats, expected: beats, absent_probes: 0 });
        peer.expected = beats;
        match beats - peer.heard {
            MISSED_BEATS.. if peer.absent_probes >= ABSENT_PROBES => Some(Suspicion::Absent),
            SILENT_BEATS.. => Some(Suspicion::Silent),
            _ => None,
        }
    }
}
