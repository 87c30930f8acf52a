//! The `ordered` command: what it costs a subscription to keep each group's order.

use std::io::{self, Write as _};
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::compare::{GatewayArgs, parse_seconds};
use crate::endpoint::Endpoint;
use crate::generator::queue::QueuePlan;
use crate::generator::queue::gateway::{Groups, Subscription};
use crate::process::ScratchDirectory;
use crate::procfs::Machine;
use crate::report::Figures;

/// Compare the completions per second of a subscription with and without `ordered`, on the disk store.
///
/// The queue is filled and drained as by `subscriptions`. The groups take turns, and each gets a burst of
/// messages in its turn. With bursts of 1, a message rarely finds its group busy. With longer bursts most do,
/// and the gateway must hold them. The run fails if an ordered group's messages arrive out of order. Ratios are
/// taken within a round.
///
/// All data goes to TMPDIR, which must be on the disk that you want to measure.
#[derive(clap::Args)]
pub struct OrderedArgs {
    #[command(flatten)]
    gateway: GatewayArgs,
    /// The number of groups.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..))]
    groups: u64,
    /// The numbers of consecutive messages of one group; each is measured in each round.
    #[arg(long, value_delimiter = ',', default_value = "1,4", value_parser = clap::value_parser!(u64).range(1..))]
    bursts: Vec<u64>,
    /// The limit on outstanding messages.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=256))]
    outstanding: u16,
    /// How many times each rate is measured.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds of draining in each measurement.
    #[arg(long, default_value = "1", value_parser = parse_seconds, value_name = "SECONDS")]
    measured: Duration,
    /// The maximum number of messages that are drained at a time.
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    messages: u64,
}

/// Runs the command.
///
/// # Errors
/// Fails if the gateway can't be started, refuses a request, or loses, duplicates or reorders a message.
pub fn run(args: &OrderedArgs) -> Result<()> {
    let machine = Machine::describe()?;
    let scratch = ScratchDirectory::create(&std::env::temp_dir(), "ordered")?;
    let mut arguments = scratch.disk_arguments();
    arguments.push(scratch.configure("log = 'error'")?);
    let gateway = args.gateway.server(&arguments).start(None)?;
    let mut figures = Figures::default();
    for round in 1..=args.rounds {
        for &burst in &args.bursts {
            let title = format!("{} groups, bursts of {burst}", args.groups);
            let measure = |is_ordered| {
                let groups = Groups {
                    count: args.groups,
                    burst,
                    is_ordered,
                };
                measure(args, &gateway.endpoint, groups).with_context(|| title.clone())
            };
            // Alternate the order, so that a drift in the machine's speed favours no side.
            let (ordered, unordered);
            if round % 2 == 1 {
                ordered = measure(true)?;
                unordered = measure(false)?;
            } else {
                unordered = measure(false)?;
                ordered = measure(true)?;
            }
            figures.add(&title, "ordered", ordered);
            figures.add(&title, "unordered", unordered);
            figures.add(&title, "ratio", ordered / unordered);
        }
        writeln!(io::stderr(), "round {round}/{}", args.rounds)?;
    }
    figures.report("ordered", "completions per second", &machine)
}

/// Returns the completions per second of a new subscription.
fn measure(args: &OrderedArgs, endpoint: &Endpoint, groups: Groups) -> Result<f64> {
    let plan = QueuePlan {
        measured: args.measured,
        messages_max: args.messages,
    };
    let mut subscription = Subscription::create(endpoint, args.outstanding, groups)?;
    let rate = plan.measure(&mut subscription, args.outstanding)?;
    subscription.delete()?;
    Ok(rate)
}
