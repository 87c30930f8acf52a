//! The `cluster` command: the cost of sharing a hub between gateways over NATS.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, Result, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use oncewire_testkit::nats::{Client, Nats};
use serde_json::{Value, json};

use crate::compare::{GatewayArgs, parse_seconds};
use crate::endpoint::ClientRole;
use crate::generator::clients::{Clients, STALL_TIMEOUT};
use crate::generator::fanout::{self, FanoutPlan};
use crate::generator::inbound::{self, InboundPlan};
use crate::generator::{Measurement, Subject, Window};
use crate::message::{HUB, RELIABLE_JSON};
use crate::process::{self, RunningServer, ScratchDirectory};
use crate::procfs::{CpuTime, Machine, resident_bytes};
use crate::report;
use crate::stats::Summary;

const SERVERS: usize = 3;
const PAYLOAD_BYTES: usize = 128;
/// The number of a run's record batches that are republished directly to NATS.
const SAMPLE_BATCHES: usize = 200;
/// The size of a record batch's header; see `src/store/nats/records/record_batch.rs`.
const BATCH_HEADER_BYTES: usize = 33;
/// The warm-up before a rate is measured. The raw publishers run afterwards, so they need none.
const RATE_WARMUP: Duration = Duration::from_millis(500);
/// Sessions that are opened before their sockets are dropped. They share a group.
const SESSIONS_AT_ONCE: usize = 500;

/// Measure a cluster: gateways over three NATS servers that sync to disk, all on this machine and not pinned.
///
/// Rate: publishers saturate one gateway or three. The gateways are then killed, and a sample of the record
/// batches that they stored is published directly to the same stream, with one batch in flight per gateway.
/// `ratio` is the first rate divided by the second.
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
    let scratch = ScratchDirectory::for_run(&std::env::temp_dir(), "cluster");
    fs::create_dir(scratch.path())?;
    let config = scratch.path().join("oncewire.toml").display().to_string();
    fs::write(&config, "session_retention_seconds = 3600")?;
    let mut bench = Bench {
        args,
        nats: Nats::start(SERVERS)?,
        config,
        clusters: 0,
        figures: BTreeMap::new(),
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

    let mut out = io::stderr();
    let mut figures = BTreeMap::<_, BTreeMap<_, _>>::new();
    report::write_titles(
        &mut out,
        "cluster: gateways over three NATS servers",
        &machine,
    )?;
    for ((label, name), values) in &bench.figures {
        if !figures.contains_key(label) {
            writeln!(out, "{label}")?;
        }
        let summary = Summary::of(values.iter().copied())?;
        report::write_row(
            &mut out,
            &format!("  {name}"),
            "",
            &summary,
            if summary.median < 100.0 { 3 } else { 0 },
        )?;
        figures.entry(label).or_default().insert(name, summary);
    }
    report::print_json(
        &json!({ "benchmark": "cluster", "command": report::command_line(), "machine": machine, "figures": figures }),
    )
}

struct Bench<'a> {
    args: &'a ClusterArgs,
    nats: Nats,
    config: String,
    /// The number of gateway clusters started so far. Each has its own NATS prefix.
    clusters: u32,
    /// The values of all rounds, by scenario label and figure name.
    figures: BTreeMap<(String, &'static str), Vec<f64>>,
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
        drop(gateways);
        let (subject, groups) = self.sample_batches()?;
        let per_group = groups.iter().map(|group| records_in(group)).sum::<usize>() as f64
            / groups.len() as f64;
        let raw = sum_in_parallel(count, |index| {
            let mut client = Client::connect(self.nats.address(index), STALL_TIMEOUT)?;
            let started_at = Instant::now();
            let mut records = 0;
            for group in groups
                .iter()
                .cycle()
                .take_while(|_| started_at.elapsed() < self.args.measured)
            {
                let ack = client.request(&subject, group)?;
                ensure!(ack["error"].is_null(), "NATS refused a batch: {ack}");
                records += records_in(group);
            }
            Ok(records as f64 / started_at.elapsed().as_secs_f64())
        })?;
        let figures = [
            ("records/s", rate),
            ("records/s, raw", raw),
            ("ratio", rate / raw),
            ("records/batch", per_group),
        ];
        self.record_figures(
            &format!("rate of {count} gateway(s), burst {burst}"),
            &figures,
        );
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
            |_, gateway| fanout::run(&subject(gateway), &plan),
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
            let mut clients = Clients::new()?;
            let count = SESSIONS_AT_ONCE.min(sessions - first);
            clients.open_all(
                count,
                endpoint,
                &endpoint.target_with(&[], &[&format!("group-{first}")]),
                RELIABLE_JSON,
            )?;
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
            self.nats_request("DELETE", stream, "")?;
        }
        self.clusters += 1;
        (0..count).map(|index| self.start(index)).collect()
    }

    /// Starts a gateway that uses a single NATS server, so that the raw publisher with the same index has the
    /// same route to the stream's leader.
    fn start(&self, index: usize) -> Result<RunningServer> {
        let arguments = [
            "--store=nats".to_owned(),
            format!("--config={}", self.config),
            format!("--node-name=gw-{index}"),
            format!("--nats-prefix=b{}", self.clusters),
            format!("--nats-url={}", self.nats.urls()[index % SERVERS]),
            format!("--nats-monitor-url={}", self.nats.monitor_urls().join(",")),
        ];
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
        inbound::run(&subject(gateway), &plan)
    }

    /// Returns a window without a warm-up, because the other processes' CPU time is read around the whole
    /// load.
    fn window(&self) -> Window {
        Window {
            warmup: Duration::ZERO,
            measured: self.args.measured,
        }
    }

    /// Returns the subject of the hub's stream, and consecutive record batches from its middle.
    fn sample_batches(&self) -> Result<(String, Vec<Vec<u8>>)> {
        let stream = format!("H_{HUB}");
        let info = self.nats_request("INFO", &stream, "")?;
        let sequence = |name: &str| {
            info["state"][name]
                .as_u64()
                .with_context(|| format!("no stream: {info}"))
        };
        let first = sequence("first_seq")?;
        let last = sequence("last_seq")?;
        let groups = (first.midpoint(last)..=last)
            .take(SAMPLE_BATCHES)
            .map(|sequence| {
                let answer =
                    self.nats_request("MSG.GET", &stream, &json!({ "seq": sequence }).to_string())?;
                Ok(BASE64_STANDARD.decode(
                    answer["message"]["data"]
                        .as_str()
                        .context("a batch is missing")?,
                )?)
            });
        Ok((
            info["config"]["subjects"][0]
                .as_str()
                .context("no subject")?
                .to_owned(),
            groups.collect::<Result<_>>()?,
        ))
    }

    fn checkpoint_bytes(&self) -> Result<u64> {
        self.nats_request("INFO", "CHECKPOINTS", "")?["state"]["bytes"]
            .as_u64()
            .context("no stream of checkpoints")
    }

    fn nats_request(&self, operation: &str, stream: &str, body: &str) -> Result<Value> {
        Ok(self.nats.request(
            &format!("$JS.API.STREAM.{operation}.B{}_{stream}", self.clusters),
            body,
        )?)
    }

    fn record_figures(&mut self, label: &str, figures: &[(&'static str, f64)]) {
        for (name, value) in figures {
            self.figures
                .entry((label.to_owned(), name))
                .or_default()
                .push(*value);
        }
    }
}

/// Returns a gateway as the subject of a load.
pub fn subject(gateway: &RunningServer) -> Subject {
    Subject {
        endpoint: gateway.endpoint.clone(),
        pid: gateway.pid(),
    }
}

/// Waits until a gateway has applied the hub's whole log, by opening a reliable session.
///
/// # Errors
/// The gateway refuses the session.
pub fn await_fold(gateway: &RunningServer) -> Result<()> {
    let target = gateway.endpoint.client_target(ClientRole::Publish);
    Clients::new()?.open_all(1, &gateway.endpoint, &target, RELIABLE_JSON)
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

fn records_in(batch: &[u8]) -> usize {
    let mut at = BATCH_HEADER_BYTES;
    let mut records = 0;
    while let Some(length) = batch.get(at..).and_then(<[u8]>::first_chunk) {
        at += 4 + u32::from_le_bytes(*length) as usize;
        records += 1;
    }
    records
}
