//! Seeded simulations of two to five gateways that share a heartbeat log, and scripted tests.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::failure_detector::STUCK_HEARTBEATS;
use super::liveness::PEER_EXPIRY_HEARTBEATS;
use super::*;
use crate::log::{BootId, Offset, Time};

const WORLDS: u64 = 200;
const STEP_MS: u64 = 50;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    Killed,
    Frozen,
    /// The gateway runs, but its packets are dropped.
    Partitioned,
    /// The gateway runs, but its server is cut off from the others: probes find no responder in either
    /// direction.
    InMinority,
}

struct Node {
    liveness: Liveness,
    detector: HubFailureDetector,
    fault: Option<Fault>,
    /// The heartbeat in flight, and the time of the next attempt to append it.
    pending_heartbeat: Option<(u64, u64)>,
    read_position: usize,
    next_probe: u64,
    /// The time until which the gateway has no connection to the store.
    connects_at: u64,
    was_isolated: bool,
}

#[derive(Default)]
struct World {
    seed: u64,
    random_draws: u64,
    now: u64,
    nodes: Vec<Node>,
    log: Vec<(BootId, u64)>,
    /// The time until which the log accepts no appends.
    election_ends_at: u64,
    live: Vec<BootId>,
    /// Each declaration that a gateway is gone: the declaring gateway, the declared one, and the reason.
    declared: Vec<(usize, usize, Suspicion)>,
}

impl World {
    /// Creates a cluster whose gateways have been running for a while.
    fn new(seed: u64) -> Self {
        let mut world = Self {
            seed,
            ..Self::default()
        };
        for _ in 0..2 + world.random_below(4) {
            world.add_node();
            let pause = 1_000 + world.random_below(2_000);
            world.run(pause);
        }
        world
    }

    fn add_node(&mut self) -> usize {
        let boot = BootId(self.nodes.len() as u128);
        self.live.push(boot);
        self.nodes.push(Node {
            liveness: Liveness::new(boot),
            detector: HubFailureDetector::default(),
            fault: None,
            pending_heartbeat: None,
            read_position: self.log.len(),
            next_probe: 0,
            connects_at: 0,
            was_isolated: false,
        });
        self.nodes.len() - 1
    }

    fn random_below(&mut self, limit: u64) -> u64 {
        self.random_draws += 1;
        xxh3_64_with_seed(&self.random_draws.to_le_bytes(), self.seed) % limit
    }

    fn inject_fault(&mut self, fault: Fault) -> usize {
        let victim = self.random_below(self.nodes.len() as u64) as usize;
        self.nodes[victim].fault = Some(fault);
        victim
    }

    /// Stalls the log for `ms`. Each gateway may be disconnected until shortly after that.
    fn stall(&mut self, ms: u64) {
        self.election_ends_at = self.now + ms;
        for index in 0..self.nodes.len() {
            self.nodes[index].connects_at =
                self.random_below(2) * (self.election_ends_at + self.random_below(1_500));
        }
        let recovery_ms = 3_000 + self.random_below(5_000);
        self.run(ms + recovery_ms);
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.now += STEP_MS;
            for index in 0..self.nodes.len() {
                if !matches!(self.nodes[index].fault, Some(Fault::Killed | Fault::Frozen)) {
                    self.step_heartbeat(index);
                    self.probe_and_check(index);
                }
            }
        }
    }

    fn step_heartbeat(&mut self, index: usize) {
        let now = self.now;
        let delay = self.random_below(100);
        let copies = 1 + self.random_below(2) as usize;
        let node = &mut self.nodes[index];
        let is_connected = node.fault.is_none() && now >= node.connects_at;
        if let Some(number) = node.liveness.poll_heartbeat(Time(now)) {
            node.pending_heartbeat = Some((number, now + delay));
        }
        if let Some((number, _)) = node.pending_heartbeat.take_if(|(_, at)| *at <= now) {
            if is_connected && now >= self.election_ends_at {
                self.log
                    .extend(vec![(BootId(index as u128), number); copies]);
            } else if delay < 20 {
                node.liveness.on_heartbeat_failed(Time(now));
            } else {
                node.pending_heartbeat = Some((number, now + 1_000));
            }
        }
        while let Some(&(boot, number)) = self.log.get(node.read_position).filter(|_| is_connected)
        {
            node.liveness.apply_heartbeat(Time(now), boot, number);
            node.read_position += 1;
        }
        node.was_isolated |= node.liveness.isolated_since(Time(now)).is_some();
    }

    fn probe_and_check(&mut self, index: usize) {
        if self.now < self.nodes[index].next_probe {
            return;
        }
        for boot in self.nodes[index].liveness.probe_targets() {
            let node = &self.nodes[index];
            let other = &self.nodes[boot.0 as usize];
            let is_disconnected = matches!(other.fault, Some(Fault::Killed | Fault::InMinority))
                || self.now < other.connects_at;
            let is_absent = node
                .fault
                .map_or(is_disconnected && self.now >= node.connects_at, |fault| {
                    fault == Fault::InMinority
                });
            self.nodes[index]
                .liveness
                .on_probe_result(Time(self.now), boot, is_absent);
        }
        let node = &mut self.nodes[index];
        node.next_probe = self.now + PROBE_INTERVAL_MS;
        for (boot, suspicion) in node.detector.check(&mut node.liveness, &self.live, None) {
            self.live.retain(|live| *live != boot);
            self.declared.push((index, boot.0 as usize, suspicion));
        }
    }
}

#[test]
fn store_elections_cause_no_suspicion_or_isolation() {
    for mut world in (0..WORLDS).map(World::new) {
        for _ in 0..5 {
            let election = 4_000 + world.random_below(5_001);
            world.stall(election);
        }
        assert_eq!(world.declared, [], "seed {}", world.seed);
        assert!(
            world.nodes.iter().all(|node| !node.was_isolated),
            "seed {}",
            world.seed
        );
    }
}

#[test]
fn all_gateways_are_isolated_without_a_quorum_and_recover_afterwards() {
    for mut world in (0..WORLDS).map(World::new) {
        world.stall(40_000);
        world.run(15_000);
        assert_eq!(world.declared, [], "seed {}", world.seed);
        let has_recovered = |node: &Node| {
            node.was_isolated && node.liveness.isolated_since(Time(world.now)).is_none()
        };
        assert!(world.nodes.iter().all(has_recovered), "seed {}", world.seed);
    }
}

#[test]
fn the_oldest_healthy_gateway_declares_only_the_faulty_one_gone_in_time() {
    for (fault, suspicion, not_before_ms, within_ms) in [
        (Fault::Killed, Suspicion::Absent, 3_000, 4_100),
        (Fault::InMinority, Suspicion::Absent, 3_000, 4_100),
        (Fault::Frozen, Suspicion::Silent, 8_000, 12_500),
        (Fault::Partitioned, Suspicion::Silent, 8_000, 12_500),
    ] {
        for mut world in (0..WORLDS).map(World::new) {
            let victim = world.inject_fault(fault);
            let case = format!("{fault:?}, seed {}", world.seed);
            world.run(not_before_ms);
            assert_eq!(world.declared, [], "{case}");
            world.run(within_ms - not_before_ms);
            let expected = [(usize::from(victim == 0), victim, suspicion)];
            assert_eq!(world.declared, expected, "{case}");
            world.run(10_000);
            assert_eq!(
                world.nodes[victim].was_isolated,
                matches!(fault, Fault::Partitioned | Fault::InMinority),
                "{case}"
            );
            world.nodes[victim].fault = None;
            world.run(10_000);
            assert_eq!(world.declared, expected, "{case}");
        }
    }
}

#[test]
fn the_last_gateway_declares_all_others_gone_and_stops_probing_them() {
    for mut world in (0..WORLDS).map(World::new) {
        let survivor = world.add_node() - 1;
        for index in (0..world.nodes.len()).filter(|index| *index != survivor) {
            world.nodes[index].fault =
                Some([Fault::Killed, Fault::Frozen][world.random_below(2) as usize]);
        }
        world.stall(9_000);
        world.run(13_000);
        assert_eq!(
            world.live,
            [BootId(survivor as u128)],
            "seed {}",
            world.seed
        );
        world.run(PEER_EXPIRY_HEARTBEATS * (HEARTBEAT_INTERVAL_MS + 200));
        assert_eq!(world.nodes[survivor].liveness.probe_targets(), []);
    }
}

/// Returns the checks at which boot 2 declares another boot gone. Each of `healthy_boots` writes
/// `heartbeats_per_check` heartbeats before each check.
fn declarations(
    healthy_boots: &[u128],
    heartbeats_per_check: u64,
    pending_handoff: impl Fn(u64) -> Option<Offset>,
) -> Vec<(u64, BootId, Suspicion)> {
    let mut liveness = Liveness::new(BootId(2));
    let mut detector = HubFailureDetector::default();
    let mut declarations = Vec::new();
    for round in 0..40 {
        for _ in 0..heartbeats_per_check {
            let number = liveness.heartbeats() + 1;
            healthy_boots
                .iter()
                .for_each(|boot| liveness.apply_heartbeat(Time(0), BootId(*boot), number));
        }
        let pending_handoff = pending_handoff(round).map(|attached| (BootId(0), attached));
        let gone = detector.check(&mut liveness, &[0, 1, 2, 3].map(BootId), pending_handoff);
        declarations.extend(
            gone.into_iter()
                .map(|(boot, suspicion)| (round, boot, suspicion)),
        );
    }
    declarations
}

#[test]
fn the_third_oldest_gateway_waits_four_more_heartbeats_to_declare_a_peer_gone() {
    assert_eq!(
        declarations(&[0, 1, 2], 1, |_| None),
        [(14, BootId(3), Suspicion::Silent)]
    );
}

#[test]
fn an_owner_is_stuck_if_the_same_handoff_stays_pending_while_heartbeats_arrive() {
    let all_boots = [0, 1, 2, 3];
    let stuck = [(STUCK_HEARTBEATS, BootId(0), Suspicion::Stuck)];
    assert_eq!(declarations(&all_boots, 1, |_| Some(Offset(7))), stuck);
    assert_eq!(
        declarations(&all_boots, 9, |_| Some(Offset(7))),
        stuck,
        "an election in the hub's log counts as one heartbeat"
    );
    assert_eq!(
        declarations(&all_boots, 0, |_| Some(Offset(7))),
        [],
        "no heartbeats are read back"
    );
    assert_eq!(
        declarations(&all_boots, 1, |round| Some(Offset(
            round / STUCK_HEARTBEATS
        ))),
        [],
        "it is only slow"
    );
}

#[test]
fn evacuation_repeats_until_the_retention_period_ends() {
    let mut evacuation = Evacuation::new(40, 52);
    for since in [Time(0), Time(500_000)] {
        assert_eq!(evacuation.poll(since, None), None);
        let poll_at = |second| {
            Some((
                second,
                evacuation.poll(since.plus_seconds(second), Some(since))?,
            ))
        };
        let rounds: Vec<_> = (12..200).filter_map(poll_at).collect();
        assert_eq!(
            rounds,
            [
                (40, EvacuationScope::All),
                (45, EvacuationScope::OpenSinceLastRound),
                (50, EvacuationScope::OpenSinceLastRound)
            ]
        );
    }
}
