//! The `peers` command: compares the gateway with other servers.

use std::fs;
use std::io::{self, Write as _};
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;
use serde_json::json;

use crate::peers::page;
use crate::peers::rounds::{self, Progress, RunArgs};
use crate::peers::scenario::Scenario;
use crate::peers::server::Server;
use crate::report;

/// Compare the gateway with uWebSockets, Centrifugo, NATS and Socket.IO.
///
/// Installs pinned versions of them, which needs npm and Go. Each round runs every scenario on every
/// server, and takes about six minutes. The tables go to standard error as Markdown, and the raw results to
/// standard output. peers.json in --directory has them too, with those of --other-gateway.
/// If a server fails, the run goes on, and exits with an error at the end. If you stop it, the same command with
/// the same builds continues after the last whole round. The other servers that sync to disk run only if --servers
/// lists them, because `durable` compares those.
#[derive(clap::Args)]
#[command(
    mut_arg("rounds", |rounds| rounds.default_value("11")),
    mut_arg("measured", |measured| measured.default_value("2"))
)]
pub struct PeersArgs {
    #[command(flatten)]
    run: RunArgs,
    /// A second build of the gateway, to measure in the same rounds. A last table has the ratios of the two.
    #[arg(long, value_name = "BINARY")]
    other_gateway: Option<PathBuf>,
    /// The scenarios to run, separated by commas [default: all].
    #[arg(long, value_delimiter = ',')]
    scenarios: Vec<Scenario>,
    /// Measure nothing, and use the raw results in this file.
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
}

/// Runs the command.
///
/// # Errors
/// Fails if a file can't be read or written. After reporting all results, it also fails if a server did.
pub fn run(args: &PeersArgs) -> Result<()> {
    let mut progress = Progress::default();
    if let Some(file) = &args.from {
        let text = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
        progress.results = serde_json::from_slice(&text)?;
    } else {
        let scenarios = rounds::chosen(&args.scenarios);
        let other_gateway = args.other_gateway.as_deref();
        let mut servers = Server::value_variants().to_vec();
        servers.retain(|server| server.is_oncewire() || !Server::DURABLE.contains(server));
        progress = rounds::run("peers", &args.run, &servers, &scenarios, other_gateway)?;
    }
    let results = &mut progress.results;
    let builds = page::builds(results);
    results.remove_other_build();
    let overview = page::PLAIN.overview(results);
    let tables = page::PLAIN.tables(results);
    write!(io::stderr(), "{overview}{tables}\n{builds}")?;
    report::print_json(&json!({
        "benchmark": "peers",
        "seconds": progress.elapsed.as_secs(),
        "values": progress.results,
    }))?;
    progress.ensure_no_failures()
}
