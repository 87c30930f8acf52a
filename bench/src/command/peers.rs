//! The `peers` command: compares the gateway with other servers.

use std::fs;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use serde_json::json;

use crate::compare::{GatewayArgs, RoundsArgs, parse_seconds};
use crate::peers::page;
use crate::peers::results::Results;
use crate::peers::scenario::{CLIENTS_MAX, Plan, Scenario};
use crate::peers::server::{Installed, Server};
use crate::process;
use crate::report;

/// Compare the gateway with uWebSockets, Centrifugo, NATS and Socket.IO.
///
/// Installs pinned versions of them, which needs npm, Go and Python. Each round runs every scenario on every
/// server, and takes about three minutes. The tables go to standard error as Markdown, and the raw results to
/// standard output. results.json in --directory has them too, with those of --other-gateway.
/// If a server fails, the run goes on, and exits with an error at the end.
#[derive(clap::Args)]
#[command(
    mut_arg("rounds", |rounds| rounds.default_value("7")),
    mut_arg("measured", |measured| measured.default_value("1.2"))
)]
pub struct PeersArgs {
    #[command(flatten)]
    gateway: GatewayArgs,
    /// A second build of the gateway, to measure in the same rounds. A last table has the ratios of the two.
    #[arg(long, value_name = "BINARY")]
    other_gateway: Option<PathBuf>,
    #[command(flatten)]
    schedule: RoundsArgs,
    /// The servers to run, separated by commas [default: all].
    #[arg(long, value_delimiter = ',')]
    servers: Vec<Server>,
    /// The scenarios to run, separated by commas [default: all].
    #[arg(long, value_delimiter = ',')]
    scenarios: Vec<Scenario>,
    /// Limit the subscribers of every scenario, for a quick trial.
    #[arg(long, default_value_t = CLIENTS_MAX as u16, value_parser = clap::value_parser!(u16).range(1..))]
    subscribers_max: u16,
    /// Set TCP_QUICKACK on the clients' sockets, so that no server is charged for the clients' TCP acknowledgements.
    #[arg(long)]
    quick_ack: bool,
    /// Start no further round that would end after this many seconds of measuring [default: no limit].
    #[arg(long, value_parser = parse_seconds, value_name = "SECONDS")]
    time_limit: Option<Duration>,
    /// The directory for the installed servers, their data and the raw results. It should be on a real disk.
    #[arg(long, default_value = "target/peers")]
    directory: PathBuf,
    /// Measure nothing, and use the raw results in this file.
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
}

/// Runs the command.
///
/// # Errors
/// Fails if a file can't be read or written. After reporting all results, it also fails if a server did.
pub fn run(args: &PeersArgs) -> Result<()> {
    let (mut results, failures) = match &args.from {
        Some(file) => {
            let text = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
            (serde_json::from_slice(&text)?, Vec::new())
        }
        None => measure(args)?,
    };
    let builds = page::builds(&results);
    results.remove_other_build();
    write!(io::stderr(), "{}\n{builds}", page::tables(&results))?;
    report::print_json(&json!({ "benchmark": "peers", "values": results }))?;
    ensure!(
        failures.is_empty(),
        "the results are incomplete:\n{}",
        failures.join("\n")
    );
    Ok(())
}

/// Runs all rounds. Returns the results, and a description of each failure.
fn measure(args: &PeersArgs) -> Result<(Results, Vec<String>)> {
    process::allow_descriptors(CLIENTS_MAX as u64 + 1024)?;
    fs::create_dir_all(&args.directory)?;
    let directory = args.directory.canonicalize()?;
    let mut servers = Vec::<Installed>::new();
    let mut failures = Vec::new();
    let mut fail = |failure: String| {
        failures.push(failure.clone());
        writeln!(io::stderr(), "{failure}")
    };
    for server in chosen(&args.servers) {
        let mut gateway = args.gateway.clone();
        if server.is_other_build() {
            let Some(other) = &args.other_gateway else {
                continue;
            };
            gateway.gateway.clone_from(other);
        }
        match server.install(&directory, &gateway) {
            Ok(installed) => servers.push(installed),
            Err(error) if server.is_oncewire() => return Err(error),
            Err(error) => fail(format!("{} is left out: {error:#}", server.name()))?,
        }
    }
    let window = args.schedule.set_up_generator()?;
    let plan = Plan {
        server_core: args.schedule.server_core,
        window,
        subscribers_max: args.subscribers_max.into(),
        has_quick_acks: args.quick_ack,
    };
    let mut results = Results::default();
    for installed in &servers {
        let version = installed.version.clone();
        results.versions.insert(installed.server, version);
    }

    let started_at = Instant::now();
    for round in 1..=args.schedule.rounds {
        for scenario in chosen(&args.scenarios) {
            for installed in servers
                .iter()
                .filter(|installed| scenario.suits(installed.server))
            {
                let outcome = scenario.run(installed, plan);
                let seconds = started_at.elapsed().as_secs_f64();
                let label = format!(
                    "{seconds:.1} s, round {round}, {scenario:?}, {}",
                    installed.server.name()
                );
                match &outcome.error {
                    Some(error) => fail(format!("{label}: {error}"))?,
                    None => writeln!(io::stderr(), "{label}: {:.2?}", outcome.figures)?,
                }
                results
                    .outcomes
                    .entry(scenario)
                    .or_default()
                    .entry(installed.server)
                    .or_default()
                    .push(outcome);
                fs::write(
                    directory.join("results.json"),
                    serde_json::to_vec(&results)?,
                )?;
            }
        }
        // Alternate the order, so that a drift in the machine's speed favours no server.
        servers.reverse();
        if args
            .time_limit
            .is_some_and(|limit| started_at.elapsed() / round * (round + 1) > limit)
        {
            break;
        }
    }
    Ok((results, failures))
}

/// Returns the listed values in their usual order, or all values if none is listed.
fn chosen<T: ValueEnum + PartialEq>(listed: &[T]) -> impl Iterator<Item = T> {
    T::value_variants()
        .iter()
        .filter(|value| listed.is_empty() || listed.contains(value))
        .cloned()
}
