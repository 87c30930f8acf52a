//! Runs a range of worlds, or a single one with its trace.

use std::io::{BufWriter, Write as _};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use clap::Parser;
use oncewire_simulation::{
    CLUSTER_SEEDS_FROM, Coverage, Failure, LOST_SESSION_SEEDS_FROM, Trace, reproduce_command, run,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs deterministic simulations with injected faults, and checks the results. Each seed defines one world.
#[derive(Parser)]
struct Arguments {
    /// How many worlds to run.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Simulate clusters instead of single gateways. This adds 1000000000 to the first seed.
    #[arg(long)]
    cluster: bool,
    /// Simulate publishers that keep losing their sessions. This adds 500000000 to the first seed.
    #[arg(long)]
    lost_sessions: bool,
    /// Run only this seed, and print its trace.
    #[arg(long)]
    seed: Option<u64>,
    /// Stop after this many failures.
    #[arg(long, default_value_t = 1)]
    failures: usize,
    /// Ignore all failures except an audit that does not balance.
    #[arg(long)]
    audit_only: bool,
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    match arguments.seed {
        Some(seed) => run_one(seed),
        None => run_many(&arguments),
    }
}

fn run_one(seed: u64) -> anyhow::Result<ExitCode> {
    let outcome = run(
        seed,
        Trace::with_output(Box::new(BufWriter::new(std::io::stdout()))),
    );
    let mut out = std::io::stdout();
    writeln!(out, "seed {seed}: trace {:016x}", outcome.trace_hash)?;
    if let Some(failure) = &outcome.failure {
        writeln!(out, "{failure}")?;
    }
    Ok(exit_code(outcome.failure.is_none()))
}

fn run_many(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let mut from = arguments.from;
    if arguments.cluster {
        from = from.saturating_add(CLUSTER_SEEDS_FROM);
    }
    if arguments.lost_sessions {
        from = from.saturating_add(LOST_SESSION_SEEDS_FROM);
    }
    let next = AtomicU64::new(0);
    let end = arguments.seeds;
    let total = Mutex::new((Coverage::default(), Vec::new()));
    let work = || {
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= end {
                return;
            }
            let seed = from.saturating_add(number);
            let outcome = run(seed, Trace::default());
            let mut total = total.lock().unwrap_or_else(PoisonError::into_inner);
            total.0.add(&outcome.coverage);
            let counts = |failure: &Failure| {
                !arguments.audit_only || matches!(failure, Failure::Imbalance(_))
            };
            if let Some(failure) = outcome.failure.filter(counts) {
                total.1.push((seed, failure.to_string()));
                if total.1.len() >= arguments.failures {
                    next.store(end, Ordering::Relaxed);
                }
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, |cores| cores.get()) {
            scope.spawn(work);
        }
    });
    let (coverage, failures) = total.into_inner().unwrap_or_else(PoisonError::into_inner);
    let mut out = std::io::stdout();
    writeln!(out, "{coverage}")?;
    for (seed, failure) in &failures {
        writeln!(
            out,
            "seed {seed}: {failure}\nrepeat: {}\n",
            reproduce_command(*seed)
        )?;
    }
    if failures.is_empty() {
        writeln!(out, "{end} worlds passed")?;
    }
    Ok(exit_code(failures.is_empty()))
}

fn exit_code(has_passed: bool) -> ExitCode {
    if has_passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
