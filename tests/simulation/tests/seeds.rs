//! The default run: 1,000 worlds must pass, and together reach every coverage path.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use oncewire_simulation::{CLUSTER_SEEDS_FROM, Coverage, Trace, reproduce_command, run};

/// The first seed and the number of worlds of each kind.
const RANGES: [(u64, u64); 2] = [(0, 600), (CLUSTER_SEEDS_FROM, 400)];

#[derive(Default)]
struct Total {
    coverage: Coverage,
    checker_counts: BTreeMap<&'static str, u64>,
    failures: Vec<String>,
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
    let Total {
        coverage,
        checker_counts,
        failures,
    } = total.into_inner().unwrap();
    println!("{coverage}");
    checker_counts
        .iter()
        .for_each(|(check, count)| println!("{check:60} {count:>12}"));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert_eq!(
        coverage.missing(),
        Vec::<&str>::new(),
        "these never happened"
    );
    // One recorder sees everything, so it needs no signals.
    let idle: Vec<_> = checker_counts
        .iter()
        .filter(|(check, count)| **count == 0 && **check != "signals")
        .collect();
    assert!(idle.is_empty(), "these checks never applied: {idle:?}");
}

#[test]
fn a_socket_of_another_session_does_not_prove_a_takeover() {
    for seed in [48_223, 71_968, 76_128] {
        let failure = run(CLUSTER_SEEDS_FROM + seed, Trace::default()).failure;
        assert_eq!(failure.map(|failure| failure.to_string()), None, "{seed}");
    }
}

#[test]
fn a_resume_may_be_accepted_in_the_turn_that_applies_the_end_of_its_session() {
    let failure = run(CLUSTER_SEEDS_FROM + 5_213, Trace::default()).failure;
    assert_eq!(failure.map(|failure| failure.to_string()), None);
}

#[test]
fn a_lagging_gateway_keeps_a_sequence_ack_until_it_has_applied_the_messages() {
    for seed in [4_055, 4_755] {
        let failure = run(CLUSTER_SEEDS_FROM + seed, Trace::default()).failure;
        assert_eq!(failure.map(|failure| failure.to_string()), None, "{seed}");
    }
}

#[test]
fn a_page_does_not_report_messages_as_kept_that_it_passed_over_before_the_retention_grew() {
    for seed in [7_985, 8_088] {
        let failure = run(CLUSTER_SEEDS_FROM + seed, Trace::default()).failure;
        assert_eq!(failure.map(|failure| failure.to_string()), None, "{seed}");
    }
}

#[test]
fn an_ack_that_was_checkpointed_and_never_logged_reaches_all_gateways() {
    let failure = run(CLUSTER_SEEDS_FROM + 2_775, Trace::default()).failure;
    assert_eq!(failure.map(|failure| failure.to_string()), None);
}

fn run_worker(next: &AtomicUsize, total: &Mutex<Total>) {
    let seeds: Vec<u64> = RANGES
        .iter()
        .flat_map(|&(first, count)| first..first + count)
        .collect();
    while let Some(&seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
        let outcome = run(seed, Trace::default());
        let Ok(mut total) = total.lock() else { return };
        total.coverage.add(&outcome.coverage);
        for (check, count) in outcome.statistics.rows() {
            *total.checker_counts.entry(check).or_default() += count;
        }
        if let Some(failure) = outcome.failure {
            total.failures.push(format!(
                "{}\nseed {seed}: {failure}",
                reproduce_command(seed)
            ));
            next.store(seeds.len(), Ordering::Relaxed);
        }
    }
}
