//! The default run: the worlds must pass, and together reach every coverage path.
//!
//! It stops after 300 worlds, or as soon after as every path is reached. With `ONCEWIRE_FULL_SIZE=1`, it runs
//! all 1,000. The worlds with lost sessions come on top, and have paths of their own.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use oncewire_simulation::{
    CLUSTER_SEEDS_FROM, Coverage, LOST_SESSION_SEEDS_FROM, Path, Trace, reproduce_command, run,
};

const SINGLE_WORLDS: u64 = 600;
const CLUSTER_WORLDS: u64 = 400;
/// Half of them are clusters. Most mutations are caught within 150 worlds of one kind.
const WORLDS_MIN: usize = 300;
/// The worlds with lost sessions, of one kind.
const LOST_SESSION_WORLDS_MIN: u64 = 25;
const LOST_SESSION_WORLDS_MAX: u64 = 300;

#[derive(Default)]
struct Total {
    worlds: usize,
    coverage: Coverage,
    checker_counts: BTreeMap<&'static str, u64>,
    failures: Vec<String>,
}

impl Total {
    /// Returns the checks that never applied.
    fn idle_checks(&self) -> Vec<&'static str> {
        self.checker_counts
            .iter()
            // One recorder sees everything, so it needs no signals.
            .filter(|(check, count)| **count == 0 && **check != "signals")
            .map(|(check, _)| *check)
            .collect()
    }

    fn missing_paths(&self) -> Vec<&'static str> {
        let is_general = |path: &&Path| !Path::of_lost_sessions().contains(path);
        self.coverage.missing(Path::ALL.iter().filter(is_general))
    }

    fn is_enough(&self) -> bool {
        !is_full_size()
            && self.worlds >= WORLDS_MIN
            && self.missing_paths().is_empty()
            && self.idle_checks().is_empty()
    }
}

#[test]
fn all_seeds_pass_and_cover_every_path() {
    let next = AtomicUsize::new(0);
    let total = Mutex::new(Total::default());
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| run_worker(&next, &total));
        }
    });
    let total = total.into_inner().unwrap();
    println!("{} worlds\n{}", total.worlds, total.coverage);
    for (check, count) in &total.checker_counts {
        println!("{check:60} {count:>12}");
    }
    assert!(total.failures.is_empty(), "{}", total.failures.join("\n"));
    assert_eq!(
        total.missing_paths(),
        Vec::<&str>::new(),
        "these never happened"
    );
    let idle = total.idle_checks();
    assert!(idle.is_empty(), "these checks never applied: {idle:?}");
}

#[test]
fn a_publish_keeps_its_promise_however_its_session_ends_on_one_gateway() {
    run_lost_sessions(LOST_SESSION_SEEDS_FROM);
}

#[test]
fn a_publish_keeps_its_promise_however_its_session_ends_in_a_cluster() {
    run_lost_sessions(CLUSTER_SEEDS_FROM + LOST_SESSION_SEEDS_FROM);
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let seeds = (0..8).chain([LOST_SESSION_SEEDS_FROM]);
    for seed in seeds.flat_map(|seed| [seed, CLUSTER_SEEDS_FROM + seed]) {
        let [first, second] = [(); 2].map(|()| run(seed, Trace::default()));
        assert_eq!(
            first.trace_hash,
            second.trace_hash,
            "{}",
            reproduce_command(seed)
        );
        assert_eq!(first.coverage, second.coverage);
    }
}

#[test]
fn different_seeds_give_different_traces() {
    assert_ne!(
        run(1, Trace::default()).trace_hash,
        run(2, Trace::default()).trace_hash
    );
}

fn is_full_size() -> bool {
    std::env::var_os("ONCEWIRE_FULL_SIZE").is_some()
}

/// Runs worlds from the seed `first` on, until they have reached every path of lost sessions.
fn run_lost_sessions(first: u64) {
    let mut coverage = Coverage::default();
    let mut missing = Vec::new();
    for count in 1..=LOST_SESSION_WORLDS_MAX {
        let seed = first + count - 1;
        let outcome = run(seed, Trace::default());
        let failure = outcome.failure.map(|failure| failure.to_string());
        assert_eq!(failure, None, "{}", reproduce_command(seed));
        coverage.add(&outcome.coverage);
        missing = coverage.missing(Path::of_lost_sessions());
        if missing.is_empty() && count >= LOST_SESSION_WORLDS_MIN && !is_full_size() {
            break;
        }
    }
    assert!(missing.is_empty(), "these never happened: {missing:?}");
}

/// Returns the seeds of all worlds. The two kinds take turns.
fn seeds() -> Vec<u64> {
    let mut seeds = Vec::new();
    for number in 0..SINGLE_WORLDS {
        seeds.push(number);
        if number < CLUSTER_WORLDS {
            seeds.push(CLUSTER_SEEDS_FROM + number);
        }
    }
    seeds
}

fn run_worker(next: &AtomicUsize, total: &Mutex<Total>) {
    let seeds = seeds();
    while let Some(&seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
        let outcome = run(seed, Trace::default());
        let Ok(mut total) = total.lock() else { return };
        total.worlds += 1;
        total.coverage.add(&outcome.coverage);
        for (check, count) in outcome.statistics.rows() {
            *total.checker_counts.entry(check).or_default() += count;
        }
        if let Some(failure) = outcome.failure {
            total.failures.push(format!(
                "{}\nseed {seed}: {failure}",
                reproduce_command(seed)
            ));
        }
        if !total.failures.is_empty() || total.is_enough() {
            next.store(seeds.len(), Ordering::Relaxed);
        }
    }
}
