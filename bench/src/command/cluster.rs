//! The `cluster` command: the cost of sharing a hub between gateways over NATS.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use oncewire_testkit::nats::Nats;
use serde_json::Value;

use crate::compare::{GatewayArgs, parse_seconds};
use crate::endpoint::ClientRole;
use crate::generator::clients::Clients;
use crate::generator::fanout::{self, FanoutPlan};
use crate::generator::inbound::{self, InboundPlan};
use crate::generator::{Measurement, Window};
use crate::message::HUB;
use crate::process::{self, RunningServer, ScratchDirectory};
use crate::procfs::{CpuTime, Machine, resident_bytes};
use crate::report::Figures;

const SERVERS: usize = 3;
const PAYLOAD_BYTES: usize = 128;
/// The warm-up before a rate is measured.
const RATE_WARMUP: Duration = Duration::from_millis(500);
/// Sessions that are opened before their sockets are dropped. They share a group.
const SESSIONS_AT_ONCE: usize = 500;

/// Measure a cluster: gateways over three NATS servers that sync to disk, all on this machine and not pinned.
///
/// Rate: publishers saturate one gateway or three.
///
/// CPU: one gateway (the proposer) has all clients, and another only reads the log. Each figure is the total
/// CPU time of a process per publish or delivery, so the proposer's includes its sockets. `alone` is the same
/// load on a gateway with the memory store, and shows the cost of the sockets and the fold without a cluster.
///
/// Sessions: they are opened at one gateway and then disconnected. The other gateway's resident memory is
/// read before and after. A new gateway is started immediately, and another one after the leader has written
/// checkpoints.
///
/// Needs nats-server: run `tests/run --only nats`, or set ONCEWIRE_NATS_SERVER. Its data goes to TMPDIR.
#[derive(clap::Args)]
pub struct ClusterArgs {
    #[command(flatten)]
    gateway: GatewayArgs,
    /// How many times rates and CPU times are measured, with fresh gateways each time.
    #[arg(long, default_value_t = 7)]
    rounds: u32,
    /// Seconds of each load.
    #[arg(long, default_value = "2", value_parser = parse_seconds, value_name = "SECONDS")]
    measured: Duration,
    /// Sessions that publish, at each gateway.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1024))]
    publishers: u16,
    /// Publishes that a publisher sends at once; each value is measured in each round.
    #[arg(long, value_delimiter = ',', default_value = "1,8", value_parser = clap::value_parser!(u32).range(1..=1024))]
    bursts: Vec<u32>,
    /// Members of the group whose deliveries are measured.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..))]
    members: u16,
    /// Sessions whose memory is measured, and that a fresh gateway has to load.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    sessions: u32,
    /// Maximum time to wait for checkpoints. If none are written, their figures are omitted.
    #[arg(long, default_value = "90", value_parser = parse_seconds, value_name = "SECONDS")]
    checkpoint_timeout: Duration,
}

/// Runs the command.
///
/// # Errors
/// Fails if a server can't be started, or if a gateway refuses, loses or duplicates a message.
pub fn run(args: &ClusterArgs) -> Result<()> {
    process::allow_descriptors(u64::from(args.members) + 4096)?;
    let machine = Machine::describe()?;
    let scratch = ScratchDirectory::create(&std::env::temp_dir(), "cluster")?;
    let config = scratch.configure("session_retention_seconds = 3600")?;
    let mut bench = Bench {
        args,
        nats: Nats::start(SERVERS)?,
        config,
        clusters: 0,
        figures: Figures::default(),
    };
    for _ in 0..args.rounds {
        for &burst in &args.bursts {
            bench.rate(1, burst)?;
            bench.rate(SERVERS, burst)?;
            bench.record_cost(burst)?;
        }
        bench.delivery_cost()?;
    }
    bench.sessions()?;
    let about = "gateways over three NATS servers";
    bench.figures.report("cluster", about, &machine)
}

struct Bench<'a> {
    args: &'a ClusterArgs,
    nats: Nats,
    /// The argument that names the gateways' configuration file.
    config: String,
    /// The number of gateway clusters started so far. Each has its own NATS prefix.
    clusters: u32,
    figures: Figures,
}

impl Bench<'_> {
    fn rate(&mut self, count: usize, burst: u32) -> Result<()> {
        let gateways = self.new_cluster(count)?;
        let window = Window {
            warmup: RATE_WARMUP,
            ..self.window()
        };
        let rate = sum_in_parallel(count, |index| {
            Ok(self
                .publish(&gateways[index], burst, window)?
                .operations_per_second())
        })?;
        let label = format!("rate of {count} gateway(s), burst {burst}");
        self.figures.add(&label, "records/s", rate);
        Ok(())
    }

    fn record_cost(&mut self, burst: u32) -> Result<()> {
        self.cost(
            &format!("CPU us per record, burst {burst}"),
            |bench, gateway| bench.publish(gateway, burst, bench.window()),
        )
    }

    fn delivery_cost(&mut self) -> Result<()> {
        let subscribers = usize::from(self.args.members);
        let plan = FanoutPlan {
            subscribers,
            publishers: 1,
            burst: 8,
            payload_bytes: PAYLOAD_BYTES,
            window: self.window(),
        };
        self.cost(
            &format!("CPU us per delivery, {subscribers} members"),
            |_, gateway| fanout::run(&gateway.subject(), &plan),
        )
    }

    /// Applies a load to one of two gateways, and records each process's CPU time per operation.
    fn cost(
        &mut self,
        label: &str,
        load: impl Fn(&Self, &RunningServer) -> Result<Measurement>,
    ) -> Result<()> {
        let alone = load(
            self,
            &self
                .args
                .gateway
                .server(&["--store=memory".to_owned()])
                .start(None)?,
        )?;
        let alone = alone.cpu_ns_per_operation() / 1e3;
        let gateways = self.new_cluster(2)?;
        let pids = [gateways[1].pid()]
            .into_iter()
            .chain((0..SERVERS).filter_map(|index| self.nats.pid(index)));
        let before = pids
            .map(|pid| Ok((pid, CpuTime::of_process(pid)?)))
            .collect::<Result<Vec<_>>>()?;
        let measurement = load(self, &gateways[0])?;
        await_fold(&gateways[1])?;
        let used = before.iter().map(|(pid, before)| {
            Ok(CpuTime::of_process(*pid)?.since(before).as_secs_f64() * 1e6
                / measurement.operations as f64)
        });
        let used = used.collect::<Result<Vec<_>>>()?;
        let proposer = measurement.cpu_ns_per_operation() / 1e3;
        self.record_figures(
            label,
            &[
                ("alone", alone),
                ("proposer", proposer),
                ("proposer-alone", proposer - alone),
                ("proposer-reader", proposer - used[0]),
                ("reader", used[0]),
                ("NATS, all 3", used[1..].iter().sum()),
            ],
        );
        Ok(())
    }

    fn sessions(&mut self) -> Result<()> {
        let gateways = self.new_cluster(2)?;
        let sessions = self.args.sessions as usize;
        let endpoint = &gateways[0].endpoint;
        let reader = &gateways[1];
        let before = resident_bytes(reader.pid())?;
        for first in (0..sessions).step_by(SESSIONS_AT_ONCE) {
            let count = SESSIONS_AT_ONCE.min(sessions - first);
            let target = endpoint.target_with(&[], &[&format!("group-{first}")]);
            let mut clients = Clients::connect(count, endpoint, &target)?;
            (0..count).try_for_each(|key| clients.reset(key))?;
        }
        await_fold(reader)?;
        let bytes = (resident_bytes(reader.pid())? as f64 - before as f64) / sessions as f64;
        self.record_figures(
            &format!("memory of {sessions} foreign sessions"),
            &[("bytes each", bytes)],
        );

        let mut stored = self.fresh_gateway(2, "at once")?;
        let started_at = Instant::now();
        while started_at.elapsed() < self.args.checkpoint_timeout {
            thread::sleep(Duration::from_secs(3));
            if std::mem::replace(&mut stored, self.checkpoint_bytes()?) == stored && stored > 0 {
                return self.fresh_gateway(3, "from checkpoints").map(drop);
            }
        }
        Ok(())
    }

    /// Records how long a new gateway takes to serve the hub. Returns the size of the checkpoints at its
    /// start.
    fn fresh_gateway(&mut self, index: usize, when: &str) -> Result<u64> {
        let stored = self.checkpoint_bytes()?;
        let started_at = Instant::now();
        let _gateway = self.start(index)?;
        let figures = [
            ("seconds", started_at.elapsed().as_secs_f64()),
            ("checkpoint MB", stored as f64 / 1e6),
        ];
        self.record_figures(
            &format!("fresh gateway with {} sessions, {when}", self.args.sessions),
            &figures,
        );
        Ok(stored)
    }

    /// Starts gateways on new streams. The first one leads the hub.
    fn new_cluster(&mut self, count: usize) -> Result<Vec<RunningServer>> {
        for stream in [&format!("H_{HUB}"), "CHECKPOINTS", "CLUSTER", "KEYS"] {
            self.nats_request("DELETE", stream)?;
        }
        self.clusters += 1;
        (0..count).map(|index| self.start(index)).collect()
    }

    fn start(&self, index: usize) -> Result<RunningServer> {
        let prefix = format!("b{}", self.clusters);
        let mut arguments = process::nats_arguments(&self.nats, &prefix, index);
        arguments.push(self.config.clone());
        let gateway = self.args.gateway.server(&arguments).start(None)?;
        await_fold(&gateway)?;
        Ok(gateway)
    }

    fn publish(&self, gateway: &RunningServer, burst: u32, window: Window) -> Result<Measurement> {
        let plan = InboundPlan {
            publishers: self.args.publishers,
            burst,
            payload_bytes: PAYLOAD_BYTES,
            window,
        };
        inbound::run(&gateway.subject(), &plan)
    }

    /// Returns a window without a warm-up, because the other processes' CPU time is read around the whole
    /// load.
    fn window(&self) -> Window {
        Window {
            warmup: Duration::ZERO,
            measured: self.args.measured,
        }
    }

    fn checkpoint_bytes(&self) -> Result<u64> {
        self.nats_request("INFO", "CHECKPOINTS")?["state"]["bytes"]
            .as_u64()
            .context("no stream of checkpoints")
    }

    fn nats_request(&self, operation: &str, stream: &str) -> Result<Value> {
        Ok(self.nats.request(
            &format!("$JS.API.STREAM.{operation}.B{}_{stream}", self.clusters),
            "",
        )?)
    }

    fn record_figures(&mut self, label: &str, figures: &[(&'static str, f64)]) {
        for (name, value) in figures {
            self.figures.add(label, name, *value);
        }
    }
}

/// Waits until a gateway has applied the hub's whole log, by opening a reliable session.
///
/// # Errors
/// The gateway refuses the session.
pub fn await_fold(gateway: &RunningServer) -> Result<()> {
    let target = gateway.endpoint.client_target(ClientRole::Publish);
    Clients::connect(1, &gateway.endpoint, &target).map(drop)
}

fn sum_in_parallel(count: usize, work: impl Fn(usize) -> Result<f64> + Sync) -> Result<f64> {
    let work = &work;
    thread::scope(|scope| {
        let threads: Vec<_> = (0..count)
            .map(|index| scope.spawn(move || work(index)))
            .collect();
        threads
            .into_iter()
            .map(|thread| {
                thread
                    .join()
                    .map_err(|_| anyhow!("a thread of the load panicked"))?
            })
            .sum()
    })
}
