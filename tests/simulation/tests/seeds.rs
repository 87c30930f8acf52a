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
