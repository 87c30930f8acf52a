//! The `accept` command: the cost of a new connection.

use anyhow::Result;
use serde_json::json;

use crate::compare::{CompareArgs, Comparison};
use crate::generator::accept;

/// Measure server CPU time per new connection, against the baseline.
///
/// Each client connects with a token, waits for the `connected` message, resets the connection, and is
/// replaced at once. Read the ratio as in `fanout`. The baseline does not check tokens, so the ratio shows
/// the cost of token checks, the HTTP server, and opening and ending a session.
#[derive(clap::Args)]
pub struct AcceptArgs {
    /// Concurrent handshakes; each value is measured in each round.
    #[arg(long, value_delimiter = ',', default_value = "64",
          value_parser = clap::value_parser!(u32).range(1..=1024))]
    in_flight: Vec<u32>,
    #[command(flatten)]
    compare: CompareArgs,
}

/// Runs the command.
///
/// # Errors
/// See [`Comparison::run`] and [`accept::run`].
pub fn run(args: &AcceptArgs) -> Result<()> {
    let comparison = Comparison {
        benchmark: "accept",
        operation: "handshake",
        setting: ("in flight", &args.in_flight),
        load: json!({}),
    };
    comparison.run(&args.compare, |subject, window, in_flight| {
        accept::run(subject, in_flight as usize, window)
    })
}
