//! The `subscriptions` command: the rate of completions beside JetStream's, and the cost of a long backlog.

use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use oncewire_testkit::nats::Nats;
use serde_json::json;

use crate::compare::{GatewayArgs, parse_seconds};
use crate::generator::queue::gateway::{self, Publishes, Subscription, Transport};
use crate::generator::queue::jetstream::{Consumer, Retention, Stream};
use crate::generator::queue::{Queue as _, QueuePlan};
use crate::message::GROUP;
use crate::process::{RunningServer, ScratchDirectory};
use crate::procfs::{Machine, resident_bytes};
use crate::report;
use crate::stats::Summary;

/// The size of the NATS cluster.
pub(super) const SERVERS: usize = 3;
/// The time after which the allocator has returned freed memory.
const MEMORY_DELAY: Duration = Duration::from_millis(1_500);

/// Measure durable subscriptions. No process is pinned, and payloads have 128 bytes.
///
/// Completions: a queue is filled, and then drained by workers that complete each message at once. Only the
/// draining is timed, and a completion counts when the server has confirmed it. The run fails unless each
/// message is completed exactly once. `ws` is one WebSocket worker. `http` is one connection for each
/// outstanding message. `publishes` are acknowledged publishes on one socket, without a subscription.
///
/// JetStream has file storage, `sync_interval: always`, and a durable pull consumer with confirmed acks. It
/// is driven like `ws`. `disk` is compared with one server, and `nats`, one gateway over three servers, with
/// three replicas on those servers. A stream keeps (`limits`) or deletes (`workqueue`) acknowledged messages.
/// A single server with `limits` confirms an ack before it is on disk, whereas the gateway syncs first. Ratios
/// are taken within a round.
///
/// Backlog: three hubs with a subscription are compared. In `waiting`, all messages wait in it. In `elsewhere`,
/// the same messages go to another group. In `idle`, none is published. Each gateway is killed and started,
/// and then stopped and started --starts times. A start lasts until the subscription can be read.
///
/// Needs nats-server: run `tests/run --only nats`, or set ONCEWIRE_NATS_SERVER. All data goes to TMPDIR, which
/// must be on the disk that you want to measure.
#[derive(clap::Args)]
pub struct SubscriptionsArgs {
    #[command(flatten)]
    gateway: GatewayArgs,
    /// The stores to measure. The backlog is not measured in memory.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "memory,disk,nats"
    )]
    stores: Vec<Store>,
    /// How many times each rate is measured. 0 leaves the rates out.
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
    /// The number of messages in the backlog. 0 leaves the backlog out.
    #[arg(long, default_value_t = 1_000_000)]
    waiting: u64,
    /// How many times each gateway with a backlog is stopped and started.
    #[arg(long, default_value_t = 3)]
    starts: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Store {
    Memory,
    Disk,
    Nats,
}

/// The operation whose rate is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Load {
    Publishes,
    Workers(Transport),
    JetStream(Retention),
}

/// The loads of a store, in the order in which they run. Those that are compared are close together.
const LOADS: [(Load, &str); 5] = [
    (Load::Workers(Transport::Http), "http"),
    (Load::Publishes, "publishes"),
    (Load::Workers(Transport::WebSocket), "ws"),
    (Load::JetStream(Retention::Limits), "JetStream, limits"),
    (
        Load::JetStream(Retention::WorkQueue),
        "JetStream, workqueue",
    ),
];

/// The hubs whose backlog is compared: the label, the subscription's group, and true if messages are published.
const BACKLOGS: [(&str, &str, bool); 3] = [
    ("waiting", GROUP, true),
    ("elsewhere", "other", true),
    ("idle", GROUP, false),
];

/// Runs the command.
///
/// # Errors
/// Fails if a server can't be started, refuses a request, or loses or duplicates a message.
pub fn run(args: &SubscriptionsArgs) -> Result<()> {
    let machine = Machine::describe()?;
    let scratch = ScratchDirectory::for_run(&std::env::temp_dir(), "subscriptions");
    fs::create_dir(scratch.path())?;
    let cluster = args
        .stores
        .contains(&Store::Nats)
        .then(|| Nats::start(SERVERS))
        .transpose()?;
    let bench = Bench {
        args,
        scratch,
        cluster,
    };
    let mut figures = Figures::default();
    if args.rounds > 0 {
        bench.completions(&mut figures)?;
    }
    for &store in args
        .stores
        .iter()
        .filter(|store| **store != Store::Memory && args.waiting > 0)
    {
        bench
            .backlog(store, &mut figures)
            .with_context(|| format!("the backlog on {}", store.name()))?;
    }
    figures.report("subscriptions", "completions and backlog", &machine)
}

impl Store {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Disk => "disk",
            Self::Nats => "nats",
        }
    }

    /// Starts a gateway on this store, with its files in `directory`. Gateways with the same `name` use the same
    /// data.
    pub(super) fn start(
        self,
        gateway: &GatewayArgs,
        directory: &Path,
        cluster: Option<&Nats>,
        name: &str,
    ) -> Result<RunningServer> {
        let config = directory.join("oncewire.toml");
        fs::write(&config, "metrics = true\ndrain_seconds = 0\n")?;
        let mut arguments = vec![
            format!("--store={}", self.name()),
            format!("--config={}", config.display()),
            "--log=error".to_owned(),
        ];
        match (self, cluster) {
            (Self::Disk, _) => {
                arguments.push(format!("--data-dir={}", directory.join(name).display()));
            }
            (Self::Nats, Some(nats)) => arguments.extend([
                "--node-name=gateway".to_owned(),
                format!("--nats-prefix={name}"),
                format!("--nats-url={}", nats.urls().join(",")),
                format!("--nats-monitor-url={}", nats.monitor_urls().join(",")),
            ]),
            _ => {}
        }
        gateway.server(&arguments).start(None)
    }
}

struct Bench<'a> {
    args: &'a SubscriptionsArgs,
    scratch: ScratchDirectory,
    /// The NATS servers, if that store is measured.
    cluster: Option<Nats>,
}

/// A gateway, and the JetStream streams that it is compared with.
struct Contenders<'a> {
    store: Store,
    gateway: RunningServer,
    streams: Vec<(Retention, Stream<'a>)>,
}

impl Bench<'_> {
    fn completions(&self, figures: &mut Figures) -> Result<()> {
        let args = self.args;
        let plan = QueuePlan {
            measured: args.measured,
            messages_max: args.messages,
        };
        let single = args
            .stores
            .contains(&Store::Disk)
            .then(|| Nats::start(1))
            .transpose()?;
        let mut all = Vec::new();
        for &store in &args.stores {
            let nats = match store {
                Store::Memory => None,
                Store::Disk => single.as_ref(),
                Store::Nats => self.cluster.as_ref(),
            };
            let mut streams = Vec::new();
            for retention in [Retention::Limits, Retention::WorkQueue] {
                streams.extend(
                    nats.map(|nats| Stream::create(nats, retention))
                        .transpose()?
                        .map(|stream| (retention, stream)),
                );
            }
            all.push(Contenders {
                store,
                gateway: self.start(store, "rates")?,
                streams,
            });
        }
        let mut loads = LOADS;
        for round in 1..=args.rounds {
            for contenders in &mut all {
                for &outstanding in &args.outstanding {
                    contenders.compare(&plan, &loads, outstanding, figures)?;
                }
            }
            // Alternate the order, so that a drift in the machine's speed favours no side.
            loads.reverse();
            writeln!(io::stderr(), "round {round}/{}", args.rounds)?;
        }
        for contenders in all
            .iter()
            .filter(|contenders| contenders.store == Store::Disk)
        {
            for &outstanding in &args.outstanding {
                contenders.count_syncs(&plan, outstanding, figures)?;
            }
        }
        Ok(())
    }

    fn backlog(&self, store: Store, figures: &mut Figures) -> Result<()> {
        let count = self.args.waiting;
        let mut add = |figure: &str, hub: &str, value| {
            figures.add(
                &format!("{}, {count} messages: {figure}", store.name()),
                hub,
                value,
            );
        };
        // Starts a hub's gateway, checks that its backlog is intact, and returns it with its start time.
        let restart = |(hub, group, has_messages): (&str, &str, bool)| {
            let started_at = Instant::now();
            let gateway = self.start(store, hub)?;
            let waiting = gateway::counts(&gateway.endpoint)?.waiting;
            let milliseconds = started_at.elapsed().as_secs_f64() * 1e3;
            let expected = if has_messages && group == GROUP {
                count
            } else {
                0
            };
            ensure!(
                waiting == expected,
                "{waiting} messages wait in {hub}, not {expected}"
            );
            Ok((gateway, milliseconds))
        };
        for backlog @ (hub, group, has_messages) in BACKLOGS {
            let gateway = self.start(store, hub)?;
            gateway::create(&gateway.endpoint, group, 1)?;
            gateway::fill(&gateway.endpoint, if has_messages { count } else { 0 })?;
            add("resident MiB after publishing", hub, settled_mib(&gateway)?);
            drop(gateway);
            let (gateway, milliseconds) = restart(backlog)?;
            add("ms to start after a kill", hub, milliseconds);
            gateway.stop()?;
        }
        for start in 1..=self.args.starts {
            for backlog @ (hub, ..) in BACKLOGS {
                let (gateway, milliseconds) = restart(backlog)?;
                add("ms to start after a stop", hub, milliseconds);
                if start == self.args.starts {
                    add("resident MiB after a start", hub, settled_mib(&gateway)?);
                }
                gateway.stop()?;
            }
        }
        Ok(())
    }

    fn start(&self, store: Store, name: &str) -> Result<RunningServer> {
        store.start(
            &self.args.gateway,
            self.scratch.path(),
            self.cluster.as_ref(),
            name,
        )
    }
}

impl Contenders<'_> {
    /// Measures each of the loads once, and records their rates and ratios.
    fn compare(
        &mut self,
        plan: &QueuePlan,
        loads: &[(Load, &str)],
        outstanding: u16,
        figures: &mut Figures,
    ) -> Result<()> {
        let title = format!("{}, {outstanding} outstanding", self.store.name());
        let mut websocket = 0.0;
        let mut baselines = Vec::new();
        for &(load, name) in loads {
            let rate = self
                .measure(plan, load, outstanding)
                .with_context(|| format!("{title}: {name}"))?;
            let Some(rate) = rate else { continue };
            figures.add(&format!("{title}: per second"), name, rate);
            match load {
                Load::Workers(Transport::WebSocket) => websocket = rate,
                Load::Workers(Transport::Http) => {}
                Load::Publishes | Load::JetStream(_) => baselines.push((name, rate)),
            }
        }
        for (name, rate) in baselines {
            figures.add(&format!("{title}: ws divided by"), name, websocket / rate);
        }
        Ok(())
    }

    /// Returns the rate of a load, or `None` if this store is not compared with it.
    fn measure(&mut self, plan: &QueuePlan, load: Load, outstanding: u16) -> Result<Option<f64>> {
        let endpoint = &self.gateway.endpoint;
        match load {
            Load::Publishes => plan
                .measure(
                    &mut Publishes {
                        endpoint,
                        outstanding,
                    },
                    outstanding,
                )
                .map(Some),
            Load::Workers(transport) => {
                let mut subscription = Subscription::create(endpoint, transport, outstanding)?;
                let rate = plan.measure(&mut subscription, outstanding)?;
                subscription.delete().map(|()| Some(rate))
            }
            Load::JetStream(retention) => {
                let stream = self
                    .streams
                    .iter_mut()
                    .find(|(other, _)| *other == retention);
                stream
                    .map(|(_, stream)| {
                        plan.measure(
                            &mut Consumer {
                                stream,
                                outstanding,
                            },
                            outstanding,
                        )
                    })
                    .transpose()
            }
        }
    }

    /// Records the gateway's syncs per completion. Reading their number is slow, so this is not done in rounds.
    fn count_syncs(&self, plan: &QueuePlan, outstanding: u16, figures: &mut Figures) -> Result<()> {
        let endpoint = &self.gateway.endpoint;
        let count = (u64::from(outstanding) * 200).min(plan.messages_max);
        for (load, name) in LOADS {
            let Load::Workers(transport) = load else {
                continue;
            };
            let mut subscription = Subscription::create(endpoint, transport, outstanding)?;
            subscription.fill(count)?;
            let before = gateway::syncs(endpoint)?;
            subscription.drain(count)?;
            let syncs = (gateway::syncs(endpoint)? - before) as f64 / count as f64;
            figures.add(
                &format!("disk, {outstanding} outstanding: syncs per completion"),
                name,
                syncs,
            );
            subscription.delete()?;
        }
        Ok(())
    }
}

/// Waits until a gateway has released its unused memory, and returns its resident memory in MiB.
pub(super) fn settled_mib(gateway: &RunningServer) -> Result<f64> {
    thread::sleep(MEMORY_DELAY);
    Ok(resident_bytes(gateway.pid())? as f64 / f64::from(1 << 20))
}

/// The measured values by table and row, in the order in which they first occurred.
#[derive(Default)]
pub(super) struct Figures(Vec<(String, Vec<Row>)>);

/// A row's name and values.
type Row = (String, Vec<f64>);

impl Figures {
    pub(super) fn add(&mut self, table: &str, row: &str, value: f64) {
        entry(entry(&mut self.0, table), row).push(value);
    }

    pub(super) fn report(&self, benchmark: &str, about: &str, machine: &Machine) -> Result<()> {
        let mut out = io::stderr();
        let mut figures = json!({});
        report::write_titles(&mut out, &format!("{benchmark}: {about}"), machine)?;
        for (table, rows) in &self.0 {
            writeln!(out, "{table}")?;
            for (row, values) in rows {
                let summary = Summary::of(values.iter().copied())?;
                let decimals = if summary.median < 100.0 { 3 } else { 0 };
                report::write_row(&mut out, &format!("  {row}"), "", &summary, decimals)?;
                figures[table][row] = json!(summary);
            }
        }
        let command = report::command_line();
        report::print_json(
            &json!({"benchmark": benchmark, "command": command, "machine": machine, "figures": figures}),
        )
    }
}

/// Returns the value with this key, which is appended if it is missing.
fn entry<'a, T: Default>(entries: &'a mut Vec<(String, T)>, key: &str) -> &'a mut T {
    let index = entries
        .iter()
        .position(|(other, _)| other == key)
        .unwrap_or_else(|| {
            entries.push((key.to_owned(), T::default()));
            entries.len() - 1
        });
    &mut entries[index].1
}
