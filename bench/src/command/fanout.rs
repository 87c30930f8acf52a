//! The `fanout` command: the cost of one delivery.

use anyhow::Result;
use serde_json::json;

use crate::compare::{CompareArgs, Comparison};
use crate::generator::fanout::{self, FanoutPlan};

/// Measure server CPU time per message delivered to a subscriber, against the baseline.
///
/// Publishers send bursts to one group. The next burst starts when every subscriber has received the previous
/// one and every publish is acknowledged. Deliveries of one burst can share a write, so larger bursts are
/// cheaper per delivery. Each subscriber sends one sequence ack per second. Any lost, duplicated or reordered
/// message fails the run.
///
/// `ratio` is the gateway's deliveries per CPU-second divided by the baseline's, per round. So 0.8 means that
/// the gateway needs 25 % more CPU than the baseline. Use the ratio's median and quartiles, because the
/// nanoseconds depend on the machine and its other load.
#[derive(clap::Args)]
pub struct FanoutArgs {
    /// Sessions that receive everything.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    subscribers: u32,
    /// Sessions that publish.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1024))]
    publishers: u16,
    /// Bytes of text in each publish.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u32).range(16..=65_536))]
    payload_bytes: u32,
    /// Publishes that a publisher sends at once; each value is measured in each round.
    #[arg(long = "bursts", value_delimiter = ',', default_value = "1,8",
          value_parser = clap::value_parser!(u32).range(1..=1024))]
    bursts: Vec<u32>,
    #[command(flatten)]
    compare: CompareArgs,
}

/// Runs the command.
///
/// # Errors
/// See [`Comparison::run`] and [`fanout::run`].
pub fn run(args: &FanoutArgs) -> Result<()> {
    let sockets = u64::from(args.subscribers) + u64::from(args.publishers);
    crate::process::allow_descriptors(sockets + 256)?;
    let comparison = Comparison {
        benchmark: "fanout",
        operation: "delivery",
        setting: ("burst", &args.bursts),
        load: json!({
            "subscribers": args.subscribers, "publishers": args.publishers, "payload_bytes": args.payload_bytes,
        }),
    };
    comparison.run(&args.compare, |subject, window, burst| {
        let plan = FanoutPlan {
            subscribers: args.subscribers as usize,
            publishers: args.publishers,
            burst,
            payload_bytes: args.payload_bytes as usize,
            window,
        };
        fanout::run(subject, &plan)
    })
}
