//! The `durable` command: compares servers that sync each message to disk before they acknowledge it.

use std::io::{self, Write as _};

use anyhow::Result;
use serde_json::json;

use crate::peers::page;
use crate::peers::rounds::{self, RunArgs};
use crate::peers::scenario::Scenario;
use crate::peers::server::Server;
use crate::report;

/// Compare the gateway's disk store with Centrifugo on Redis, and with JetStream on files, all syncing each message.
///
/// It runs like `peers`, and a round takes a little over a minute. It installs Redis with micromamba. Redis shares
/// Centrifugo's core, and its CPU time and memory count as Centrifugo's.
#[derive(clap::Args)]
#[command(
    mut_arg("rounds", |rounds| rounds.default_value("7")),
    mut_arg("measured", |measured| measured.default_value("2"))
)]
pub struct DurableArgs {
    #[command(flatten)]
    run: RunArgs,
}

/// Runs the command.
///
/// # Errors
/// Fails if a file can't be written. After reporting all results, it also fails if a server did.
pub fn run(args: &DurableArgs) -> Result<()> {
    let progress = rounds::run(
        "durable",
        &args.run,
        &Server::DURABLE,
        &Scenario::DURABLE,
        None,
    )?;
    let overview = page::DURABLE.overview(&progress.results);
    let tables = page::DURABLE.tables(&progress.results);
    write!(io::stderr(), "{overview}{tables}")?;
    report::print_json(&json!({
        "benchmark": "durable",
        "seconds": progress.elapsed.as_secs(),
        "values": progress.results,
    }))?;
    progress.ensure_no_failures()
}
