//! Seeded worlds of two to five gateways over one log of beats, and dialogues for the rest.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::hub_watch::STUCK_BEATS;
use super::liveness::FORGET_BEATS;
use super::*;
use crate::log::{BootId, Offset, Time};

const WORLDS: u64 = 200;
const STEP_MS: u64 = 50;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    Killed,
    Frozen,
    /// It runs, and its packets vanish.
    CutOff,
    /// It runs, on a server that has lost the others: probes find nobody, in both directions.
    InMinority,
}

struct Node {
    liveness: Liveness,
    watch: HubWatch,
    fault: Option<Fault>,
    /// Its beat that is under way, and when that is next offered to the log.
    beat: Option<(u64, u64)>,
    read: usize,
    next_probe: u64,
    /// Until then it has no connection to the store.
    connects_at: u64,
    was_isolated: bool,
}

#[derive(Default)]
struct World {
    seed: u64,
    rolls: u64,
    now: u64,
    nodes: Vec<Node>,
    log: Vec<(BootId, u64)>,
    /// Until then the log takes nothing.
    elected_at: u64,
    live: Vec<BootId>,
    /// Who declared whom gone, and why.
    declared: Vec<(usize, usize, Suspicion)>,
}

impl World {
    /// Gateways that have been running for a while.
    fn new(seed: u64) -> Self {
        let mut world = Self { seed, ..Self::default() };
        for _ in 0..2 + world.below(4) {
            world.add();
            let pause = 1_000 + world.below(2_000);
            world.run(pause);
        }
        world
    }

    fn add(&mut self) -> usize {
        let boot = BootId(self.nodes.len() as u128);
        self.live.push(boot);
        self.nodes.push(Node {
            liveness: Liveness::new(boot),
            watch: HubWatch::default(),
            fault: None,
            beat: None,
            read: self.log.len(),
            next_probe: 0,
            connects_at: 0,
            was_isolated: false,
        });
        self.nodes.len() - 1
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.rolls += 1;
        xxh3_64_with_seed(&self.rolls.to_le_bytes(), self.seed) % bound
    }

    fn strike(&mut self, fault: Fault) -> usize {
        let victim = self.below(self.nodes.len() as u64) as usize;
        self.nodes[victim].fault = Some(fault);
        victim
    }

    /// The log stands still. Each gateway may be without a connection until shortly after that.
    fn stall(&mut self, ms: u64) {
        self.elected_at = self.now + ms;
        for index in 0..self.nodes.len() {
            self.nodes[index].connects_at = self.below(2) * (self.elected_at + self.below(1_500));
        }
        let rest = 3_000 + self.below(5_000);
        self.run(ms + rest);
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.now += STEP_MS;
            for index in 0..self.nodes.len() {
                if !matches!(self.nodes[index].fault, Some(Fault::Killed | Fault::Frozen)) {
                    self.beat(index);
                    self.probe_and_look(index);
                }
            }
        }
    }

    fn beat(&mut self, index: usize) {
        let (now, delay, copies) = (self.now, self.below(100), 1 + self.below(2) as usize);
        let node = &mut self.nodes[index];
        let is_connected = node.fault.is_none() && now >= node.connects_at;
        if let Some(number) = node.liveness.poll_beat(Time(now)) {
            node.beat = Some((number, now + delay));
        }
        if let Some((number, _)) = node.beat.take_if(|(_, at)| *at <= now) {
            if is_connected && now >= self.elected_at {
                self.log.extend(vec![(BootId(index as u128), number); copies]);
            } else if delay < 20 {
                node.liveness.beat_failed(Time(now));
            } else {
                node.beat = Some((number, now + 1_000));
            }
        }
        while let Some(&(boot, number)) = self.log.get(node.read).filter(|_| is_connected) {
            node.liveness.fold(Time(now), boot, number);
            node.read += 1;
        }
        node.was_isolated |= node.liveness.isolated_since(Time(now)).is_some();
    }

    fn probe_and_look(&mut self, index: usize) {
        if self.now < self.nodes[index].next_probe {
            return;
        }
        for boot in self.nodes[index].liveness.to_probe() {
            let (node, other) = (&self.nodes[index], &self.nodes[boot.0 as usize]);
            let is_away = matches!(other.fault, Some(Fault::Killed | Fault::InMinority))
                || self.now < other.connects_at;
            let is_absent = node
                .fault
                .map_or(is_away && self.now >= node.connects_at, |fault| fault == Fault::InMinority);
            self.nodes[index].liveness.probed(Time(self.now), boot, is_absent);
        }
        let node = &mut self.nodes[index];
        node.next_probe = self.now + PROBE_MS;
        for (boot, why) in node.watch.look(&mut node.liveness, &self.live, &[]) {
            self.live.retain(|live| *live != boot);
            self.declared.push((index, boot.0 as usize, why));
        }
    }
}

#[test]
fn elections_make_nobody_suspect_or_isolated() {
    for mut world in (0..WORLDS).map(World::new) {
        for _ in 0..5 {
            let election = 4_000 + world.below(5_001);
            world.stall(election);
        }
        assert_eq!(world.declared, [], "seed {}", world.seed);
        assert!(world.nodes.iter().all(|node| !node.was_isolated), "seed {}", world.seed);
    }
}

#[test]
fn without_a_quorum_all_are_isolated_and_afterwards_all_go_on() {
    for mut world in (0..WORLDS).map(World::new) {
        world.stall(40_000);
        world.run(15_000);
        assert_eq!(world.declared, [], "seed {}", world.seed);
        let is_back =
            |node: &Node| node.was_isolated && node.liveness.isolated_since(Time(world.now)).is_none();
        assert!(world.nodes.iter().all(is_back), "seed {}", world.seed);
    }
}

#[test]
fn the_oldest_healthy_gateway_finds_a_faulty_one_in_time_and_nobody_else_is_harmed() {
    for (fault, why, not_before_ms, within_ms) in [
        (Fault::Killed, Suspicion::Absent, 3_000, 4_100),
        (Fault::InMinority, Suspicion::Absent, 3_000, 4_100),
        (Fault::Frozen, Suspicion::Silent, 8_000, 12_500),
        (Fault::CutOff, Suspicion::Silent, 8_000, 12_500),
    ] {
        for mut world in (0..WORLDS).map(World::new) {
            let (victim, case) = (world.strike(fault), format!("{fault:?}, seed {}", world.seed));
            world.run(not_before_ms);
            assert_eq!(world.declared, [], "{case}");
            world.run(within_ms - not_before_ms);
            let expected = [(usize::from(victim == 0), victim, why)];
            assert_eq!(world.declared, expected, "{case}");
            world.run(10_000);
            assert_eq!(
                world.nodes[victim].was_isolated,
                matches!(fault, Fault::CutOff | Fault::InMinority),
                "{case}"
            );
            world.nodes[victim].fault = None;
            world.run(10_000);
            assert_eq!(world.declared, expected, "{case}");
        }
    }
}

#[test]
fn the_last_gateway_finds_all_others_also_one_that_never_sent_a_beat_and_then_forgets_them() {
    for mut world in (0..WORLDS).map(World::new) {
        let survivor = world.add() - 1;
        for index in (0..world.nodes.len()).filter(|index| *index != survivor) {
            world.nodes[index].fault = Some([Fault::Killed, Fault::Frozen][world.below(2) as usize]);
        }
        world.stall(9_000);
        world.run(13_000);
        assert_eq!(world.live, [BootId(survivor as u128)], "seed {}", world.seed);
        world.run(FORGET_BEATS * (BEAT_MS + 200));
        assert_eq!(world.nodes[survivor].liveness.to_probe(), []);
    }
}

/// The looks at which boot 2 declares somebody gone, where `beating` beat `beats_per_look` times before each look.
fn declarations(
    beating: &[u128],
    beats_per_look: u64,
    awaited: impl Fn(u64) -> Option<Offset>,
) -> Vec<(u64, BootId, Suspicion)> {
    let (mut liveness, mut watch, mut all) = (Liveness::new(BootId(2)), HubWatch::default(), Vec::new());
    for look in 0..40 {
        for _ in 0..beats_per_look {
            let number = liveness.beats() + 1;
            beating.iter().for_each(|boot| liveness.fold(Time(0), BootId(*boot), number));
        }
        let awaited = awaited(look).map(|attached| (BootId(0), attached));
        let gone = watch.look(&mut liveness, &[0, 1, 2, 3].map(BootId), awaited.as_slice());
        all.extend(gone.into_iter().map(|(boot, why)| (look, boot, why)));
    }
    all
}

#[test]
fn the_third_in_rank_steps_in_four_beats_later() {
    assert_eq!(declarations(&[0, 1, 2], 1, |_| None), [(14, BootId(3), Suspicion::Silent)]);
}

#[test]
fn a_speaker_is_stuck_when_it_owes_the_same_release_while_both_logs_work() {
    let (all, stuck) = ([0, 1, 2, 3], [(STUCK_BEATS, BootId(0), Suspicion::Stuck)]);
    assert_eq!(declarations(&all, 1, |_| Some(Offset(7))), stuck);
    assert_eq!(
        declarations(&all, 9, |_| Some(Offset(7))),
        stuck,
        "an election in the hub's log counts as one beat"
    );
    assert_eq!(declarations(&all, 0, |_| Some(Offset(7))), [], "no beats come back");
    assert_eq!(declarations(&all, 1, |look| Some(Offset(look / STUCK_BEATS))), [], "it is only slow");
}

#[test]
fn clients_are_sent_away_again_and_again_until_their_retention_is_over() {
    let mut evacuation = Evacuation::new(40, 52);
    for since in [Time(0), Time(500_000)] {
        assert_eq!(evacuation.poll(since, None), None);
        let order = |second| Some((second, evacuation.poll(since.plus_seconds(second), Some(since))?));
        let orders: Vec<_> = (12..200).filter_map(order).collect();
        assert_eq!(orders, [(40, SendAway::All), (45, SendAway::Returned), (50, SendAway::Returned)]);
    }
}
