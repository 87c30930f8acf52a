//! Decides whether a gateway lags, and whether it should leave its work to another.
//!
//! The one measure is the time by which the gateway is behind in writing or in reading. The caller takes it from
//! its own monotonic clock, and never from the timestamps of records, so a wrong clock is not taken for lag.
//!
//! ```text
//!           behind for 10 s            still behind, and a peer keeps up
//! KeepingUp ---------------> Lagging <--------------------------------> Yielding
//!     ^                         |          no peer serves any more         |
//!     +-------------------------+--- not behind for 10 s ------------------+
//! ```

use std::collections::{BTreeMap, VecDeque};

use super::liveness::{HEARTBEAT_INTERVAL_MS, SILENT_HEARTBEATS};
use crate::log::{BootId, Time};

/// The interval at which the caller passes a sample to [`LagDetector::on_sample`], in milliseconds.
pub const LAG_SAMPLE_INTERVAL_MS: u64 = 250;
/// A gateway is behind while its lag is above this, in milliseconds.
pub const LAG_MS_MAX: u64 = 2_000;
/// The time for which a gateway must be behind before it lags, or not behind before it recovers, in milliseconds.
const SETTLE_MS: u64 = 10_000;
/// The number of samples whose highest is the gateway's lag. A sample is the age of unfinished work, so on a slow
/// link it starts from 0 with each heartbeat. The samples span `LAG_MS_MAX` plus the pause between two
/// heartbeats, so that such a lag is not seen to end.
const SAMPLES_MAX: usize = 16;
/// A peer counts for this long after its last heartbeat, in milliseconds. It is then about to be declared gone.
const PEER_VALID_MS: u64 = SILENT_HEARTBEATS * HEARTBEAT_INTERVAL_MS;
/// A peer keeps up if this many of its heartbeats within `PEER_VALID_MS` say so, and no later one denies it. One
/// is not enough: after a stall of all gateways, the first to arrive were written before the stall.
const PEER_HEARTBEATS_MIN: usize = 5;

/// Whether a gateway lags.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LagState {
    /// It does not lag.
    #[default]
    KeepingUp,
    /// It lags, and no other gateway would serve its clients better.
    Lagging,
    /// It lags and another gateway does not, so it wants no new clients, and resigns where it leads.
    Yielding,
}

/// One gateway's view of its own lag and that of its peers.
#[derive(Debug, Default)]
pub struct LagDetector {
    state: LagState,
    /// The latest samples, in milliseconds.
    samples: VecDeque<u64>,
    /// The time since which `lag_ms` has been above `LAG_MS_MAX`, if it is.
    behind_since: Option<Time>,
    /// The time of the last sample above `LAG_MS_MAX`.
    last_behind_at: Time,
    /// The peers that serve clients and do not lag.
    peers: BTreeMap<BootId, Peer>,
}

#[derive(Debug, Default)]
struct Peer {
    heard_at: Time,
    /// The arrival times of its latest heartbeats since it was last behind, up to `PEER_HEARTBEATS_MIN`.
    timely_heartbeats: VecDeque<Time>,
}

impl LagDetector {
    /// Returns the state as of the last sample.
    pub fn state(&self) -> LagState {
        self.state
    }

    /// Returns the time by which the gateway is behind, in milliseconds: the highest of the recent samples.
    pub fn lag_ms(&self) -> u64 {
        self.samples.iter().copied().max().unwrap_or(0)
    }

    /// Takes the age of the gateway's oldest unfinished write or read, in milliseconds, or 0 if it has none.
    pub fn on_sample(&mut self, now: Time, age_ms: u64) {
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(age_ms);
        self.peers
            .retain(|_, peer| now < peer.heard_at.plus_ms(PEER_VALID_MS));
        if age_ms > LAG_MS_MAX {
            self.on_behind(now);
        } else if now >= self.last_behind_at.plus_ms(SETTLE_MS) {
            self.state = LagState::KeepingUp;
        }
        if self.lag_ms() <= LAG_MS_MAX {
            self.behind_since = None;
        }
        if self.state == LagState::Yielding && self.peers.is_empty() {
            self.state = LagState::Lagging;
        }
    }

    fn on_behind(&mut self, now: Time) {
        self.last_behind_at = now;
        let behind_since = *self.behind_since.get_or_insert(now);
        if self.state == LagState::KeepingUp && now >= behind_since.plus_ms(SETTLE_MS) {
            self.state = LagState::Lagging;
        }
        if self.state == LagState::Lagging && self.peers.values().any(|peer| peer.keeps_up(now)) {
            self.state = LagState::Yielding;
        }
    }

    /// Takes another gateway's heartbeat. `is_serving` is false if it says that the gateway lags, or that its
    /// health check fails.
    pub fn on_peer_heartbeat(&mut self, now: Time, boot: BootId, is_serving: bool, lag_ms: u64) {
        if !is_serving {
            self.peers.remove(&boot);
            return;
        }
        let peer = self.peers.entry(boot).or_default();
        peer.heard_at = now;
        if lag_ms > LAG_MS_MAX {
            peer.timely_heartbeats.clear();
            return;
        }
        if peer.timely_heartbeats.len() == PEER_HEARTBEATS_MIN {
            peer.timely_heartbeats.pop_front();
        }
        peer.timely_heartbeats.push_back(now);
    }

    /// Returns the boot in whose favour this gateway should resign, if it is yielding: the first of a hub's
    /// `live_boots` that keeps up.
    pub fn successor(&self, now: Time, live_boots: &[BootId]) -> Option<BootId> {
        if self.state != LagState::Yielding {
            return None;
        }
        let keeps_up = |boot: &BootId| self.peers.get(boot).is_some_and(|peer| peer.keeps_up(now));
        live_boots.iter().copied().find(keeps_up)
    }
}

impl Peer {
    fn keeps_up(&self, now: Time) -> bool {
        self.timely_heartbeats.len() == PEER_HEARTBEATS_MIN
            && now < self.timely_heartbeats[0].plus_ms(PEER_VALID_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::LagState::{KeepingUp, Lagging, Yielding};
    use super::*;

    const PEER: BootId = BootId(2);
    /// A peer's heartbeat: whether it serves, and its lag.
    type Report = Option<(bool, u64)>;
    const HEALTHY: Report = Some((true, 0));

    /// Runs for a minute, and returns the changes of state, each with its second. `age_ms` gives the sample for a
    /// time in milliseconds, and `peer` the heartbeat that arrives in a second.
    fn changes(age_ms: impl Fn(u64) -> u64, peer: impl Fn(u64) -> Report) -> Vec<(u64, LagState)> {
        let mut detector = LagDetector::default();
        let mut changes = Vec::new();
        for ms in (0..60_000).step_by(LAG_SAMPLE_INTERVAL_MS as usize) {
            if ms % 1_000 == 0
                && let Some((is_serving, lag_ms)) = peer(ms / 1_000)
            {
                detector.on_peer_heartbeat(Time(ms), PEER, is_serving, lag_ms);
            }
            let before = detector.state();
            detector.on_sample(Time(ms), age_ms(ms));
            if detector.state() != before {
                changes.push((ms / 1_000, detector.state()));
            }
        }
        changes
    }

    /// Returns the samples of a write that hangs from second `from` to second `to`.
    fn stall(from: u64, to: u64) -> impl Fn(u64) -> u64 {
        move |ms| {
            let is_stalled = (from * 1_000..to * 1_000).contains(&ms);
            if is_stalled { ms - from * 1_000 } else { 0 }
        }
    }

    /// Returns the samples of a link on which each heartbeat takes three seconds.
    fn slow_link(ms: u64) -> u64 {
        (ms % 4_000).saturating_sub(1_000)
    }

    #[test]
    fn a_gateway_lags_after_ten_seconds_more_than_two_behind_and_recovers_after_ten_more() {
        assert_eq!(changes(|_| LAG_MS_MAX, |_| HEALTHY), []);
        assert_eq!(changes(stall(0, 12), |_| HEALTHY), []);
        assert_eq!(
            changes(stall(0, 30), |_| None),
            [(12, Lagging), (39, KeepingUp)]
        );
        assert_eq!(
            changes(stall(0, 30), |_| HEALTHY),
            [(12, Yielding), (39, KeepingUp)]
        );
    }

    #[test]
    fn short_stalls_do_not_add_up_and_neither_does_a_paused_process() {
        assert_eq!(changes(|ms| stall(0, 9)(ms % 15_000), |_| HEALTHY), []);
        let mut detector = LagDetector::default();
        detector.on_sample(Time(0), 100);
        detector.on_sample(Time(60_000), 60_100);
        detector.on_sample(Time(60_250), 0);
        assert_eq!(detector.state(), KeepingUp);
    }

    #[test]
    fn a_slow_link_is_one_lag_however_often_its_samples_start_from_zero() {
        assert_eq!(changes(slow_link, |_| HEALTHY), [(15, Yielding)]);
    }

    #[test]
    fn a_gateway_does_not_yield_if_all_fall_behind_together() {
        // The peer's first heartbeats after the stall are from before it.
        let stalled_peer = |second| match second {
            ..10 | 25 | 26 | 38.. => HEALTHY,
            10..25 => None,
            _ => Some((false, 0)),
        };
        assert_eq!(
            changes(stall(10, 27), stalled_peer),
            [(22, Lagging), (36, KeepingUp)]
        );
        let slow_peer = |second| Some((second < 20, 3_000));
        assert_eq!(changes(slow_link, slow_peer), [(15, Lagging)]);
    }

    #[test]
    fn a_gateway_stops_yielding_when_its_only_peer_lags_or_dies_but_not_for_a_hiccup() {
        let from_second_30 =
            |report: Report| move |second| if second < 30 { HEALTHY } else { report };
        assert_eq!(
            changes(slow_link, from_second_30(Some((false, 0)))),
            [(15, Yielding), (30, Lagging)]
        );
        assert_eq!(
            changes(slow_link, from_second_30(None)),
            [(15, Yielding), (39, Lagging)]
        );
        let hiccup = |second| match second {
            30..35 => None,
            35..40 => Some((true, 5_000)),
            _ => HEALTHY,
        };
        assert_eq!(changes(slow_link, hiccup), [(15, Yielding)]);
    }

    #[test]
    fn the_successor_is_a_boot_of_the_hub_that_keeps_up() {
        let mut detector = LagDetector::default();
        let boots = [1, 2, 3, 4].map(BootId);
        for second in 0..=10 {
            let now = Time(second * 1_000);
            assert_eq!(detector.successor(now, &boots), None);
            detector.on_peer_heartbeat(now, boots[1], true, LAG_MS_MAX + 1);
            detector.on_peer_heartbeat(now, boots[2], true, LAG_MS_MAX);
            detector.on_peer_heartbeat(now, boots[3], true, 0);
            detector.on_sample(now, 3_000);
        }
        assert_eq!(detector.successor(Time(10_000), &boots), Some(boots[2]));
        assert_eq!(detector.successor(Time(10_000), &boots[..2]), None);
    }
}
