//! The `subscriptions` command: the rate of completions beside JetStream's.

use std::io::{self, Write as _};
use std::time::Duration;

use anyhow::{Context as _, Result};
use oncewire_harness::nats::Nats;

use crate::compare::{GatewayArgs, parse_seconds};
use crate::endpoint::Endpoint;
use crate::generator::queue::gateway::{self, Groups, Subscription};
use crate::generator::queue::jetstream::{Consumer, Retention, Stream};
use crate::generator::queue::{Queue as _, QueuePlan};
use crate::process::{self, ScratchDirectory, Store};
use crate::procfs::Machine;
use crate::report::Figures;

const ORDERED_ROW: &str = "ws, ordered";

/// Measure durable subscriptions. No process is pinned, and payloads have 128 bytes.
///
/// A queue is filled, and then drained by a worker that completes each message at once. Only the draining is
/// timed, and a completion counts when the server has confirmed it. The run fails unless each message is
/// completed exactly once. `ws` is the gateway's worker, on a WebSocket. With one outstanding message, it is also
/// measured on one group of an `ordered` subscription.
///
/// JetStream has file storage, `sync_interval: always`, and a durable pull consumer with confirmed acks. It
/// is driven like `ws`. `disk` is compared with one server, and `nats`, one gateway over three servers, with
/// three replicas on those servers. A stream keeps (`limits`) or deletes (`workqueue`) acknowledged messages.
/// A single server with `limits` confirms an ack before it is on disk, whereas the gateway syncs first. Ratios
/// are taken within a round.
///
/// Needs nats-server: run `tests/run --only nats`, or set ONCEWIRE_NATS_SERVER. All data goes to TMPDIR, which
/// must be on the disk that you want to measure.
#[derive(clap::Args)]
pub struct SubscriptionsArgs {
    #[command(flatten)]
    gateway: GatewayArgs,
    /// The stores to measure.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "disk,nats")]
    stores: Vec<Store>,
    /// How many times each rate is measured.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Seconds of draining in each measurement.
    #[arg(long, default_value = "0.5", value_parser = parse_seconds, value_name = "SECONDS")]
    measured: Duration,
    /// The limits on outstanding messages; each is measured in each round.
    #[arg(long, value_delimiter = ',', default_value = "1,64", value_parser = clap::value_parser!(u16).range(1..=256))]
    outstanding: Vec<u16>,
    /// The maximum number of messages that are drained at a time.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    messages: u64,
}

/// Runs the command.
///
/// # Errors
/// Fails if a server can't be started, refuses a request, or loses or duplicates a message.
pub fn run(args: &SubscriptionsArgs) -> Result<()> {
    let machine = Machine::describe()?;
    let mut figures = Figures::default();
    for &store in &args.stores {
        measure_store(args, store, &mut figures)?;
    }
    figures.report("subscriptions", "completions", &machine)
}

fn measure_store(args: &SubscriptionsArgs, store: Store, figures: &mut Figures) -> Result<()> {
    let (name, servers) = match store {
        Store::Disk => ("disk", 1),
        Store::Nats => ("nats", 3),
    };
    let nats = Nats::start(servers)?;
    let scratch = ScratchDirectory::create(&std::env::temp_dir(), "subscriptions")?;
    let mut arguments = match store {
        Store::Disk => scratch.disk_arguments(),
        Store::Nats => process::nats_arguments(&nats, "rates", 0),
    };
    arguments.push(scratch.configure("metrics = true\nlog = 'error'")?);
    let gateway = args.gateway.server(&arguments).start(None)?;
    let mut contenders = Contenders {
        plan: QueuePlan {
            measured: args.measured,
            messages_max: args.messages,
        },
        endpoint: &gateway.endpoint,
        streams: [
            Stream::create(&nats, Retention::Limits)?,
            Stream::create(&nats, Retention::WorkQueue)?,
        ],
    };
    for round in 1..=args.rounds {
        for &outstanding in &args.outstanding {
            let title = format!("{name}, {outstanding} outstanding");
            // Alternate the order, so that a drift in the machine's speed favours no side.
            let rates = contenders.compare(outstanding, round % 2 == 1);
            let (ours, theirs) = rates.with_context(|| title.clone())?;
            figures.add(&format!("{title}: per second"), "ws", ours.unordered);
            if let Some(ordered) = ours.ordered {
                figures.add(&format!("{title}: per second"), ORDERED_ROW, ordered);
            }
            for (stream, rate) in contenders.streams.iter().zip(theirs) {
                let row = format!("JetStream, {}", stream.name);
                figures.add(&format!("{title}: per second"), &row, rate);
                figures.add(
                    &format!("{title}: ws divided by"),
                    &row,
                    ours.unordered / rate,
                );
                if let Some(ordered) = ours.ordered {
                    figures.add(
                        &format!("{title}: ordered divided by"),
                        &row,
                        ordered / rate,
                    );
                }
            }
        }
        writeln!(io::stderr(), "{name}, round {round}/{}", args.rounds)?;
    }
    if store == Store::Disk {
        for &outstanding in &args.outstanding {
            let title = format!("disk, {outstanding} outstanding: syncs per completion");
            let syncs = contenders.count_syncs(outstanding, Groups::ONE)?;
            figures.add(&title, "ws", syncs);
            if outstanding == 1 {
                let syncs = contenders.count_syncs(outstanding, Groups::ONE_ORDERED)?;
                figures.add(&title, ORDERED_ROW, syncs);
            }
        }
    }
    Ok(())
}

/// A gateway's completions per second.
struct GatewayRates {
    unordered: f64,
    /// Measured only with one outstanding message, because an ordered group has no more.
    ordered: Option<f64>,
}

/// A gateway, and the JetStream streams that it is compared with.
struct Contenders<'a> {
    plan: QueuePlan,
    endpoint: &'a Endpoint,
    streams: [Stream<'a>; 2],
}

impl Contenders<'_> {
    /// Returns the completions per second of the gateway, and those of each stream.
    fn compare(
        &mut self,
        outstanding: u16,
        is_gateway_first: bool,
    ) -> Result<(GatewayRates, Vec<f64>)> {
        if is_gateway_first {
            let ours = self.measure_gateway(outstanding)?;
            return Ok((ours, self.measure_streams(outstanding)?));
        }
        let theirs = self.measure_streams(outstanding)?;
        Ok((self.measure_gateway(outstanding)?, theirs))
    }

    fn measure_gateway(&self, outstanding: u16) -> Result<GatewayRates> {
        let unordered = self.measure_subscription(outstanding, Groups::ONE)?;
        let mut ordered = None;
        if outstanding == 1 {
            ordered = Some(self.measure_subscription(outstanding, Groups::ONE_ORDERED)?);
        }
        Ok(GatewayRates { unordered, ordered })
    }

    fn measure_subscription(&self, outstanding: u16, groups: Groups) -> Result<f64> {
        let mut subscription = Subscription::create(self.endpoint, outstanding, groups)?;
        let rate = self.plan.measure(&mut subscription, outstanding)?;
        subscription.delete()?;
        Ok(rate)
    }

    fn measure_streams(&mut self, outstanding: u16) -> Result<Vec<f64>> {
        let mut rates = Vec::new();
        for stream in &mut self.streams {
            let mut consumer = Consumer {
                stream,
                outstanding,
            };
            rates.push(self.plan.measure(&mut consumer, outstanding)?);
        }
        Ok(rates)
    }

    /// Returns the gateway's syncs per completion. Reading their number is slow, so this is not done in rounds.
    fn count_syncs(&self, outstanding: u16, groups: Groups) -> Result<f64> {
        let count = (u64::from(outstanding) * 200).min(self.plan.messages_max);
        let mut subscription = Subscription::create(self.endpoint, outstanding, groups)?;
        subscription.fill(count)?;
        let before = gateway::syncs(self.endpoint)?;
        subscription.drain(count)?;
        let syncs = gateway::syncs(self.endpoint)? - before;
        subscription.delete()?;
        Ok(syncs as f64 / count as f64)
    }
}
