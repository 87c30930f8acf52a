//! The `floods` command: the effect of floods on the server's memory and on other clients' latency.

use std::io::{self, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;
use serde::Serialize;

use crate::compare::{GatewayArgs, parse_seconds};
use crate::endpoint::ClientRole;
use crate::generator::clients::Clients;
use crate::generator::flood::kind::{Kind, Limit};
use crate::generator::flood::newcomers::{self, NewcomerStats};
use crate::generator::flood::witness::{Handler, OTHER_HUB, Witness};
use crate::generator::flood::{self, FloodStats, subscribers};
use crate::generator::steady::{SteadyLoad, SteadyPlan};
use crate::message::HUB;
use crate::process::{self, ScratchDirectory};
use crate::procfs::{Machine, resident_bytes, resident_bytes_max};
use crate::report;
use crate::stats::Latency;

/// The bystander's publishes per second.
const RATE: u32 = 200;
/// No bystander's connect, join or publish should take longer, in milliseconds.
const TARGET_MS: f64 = 250.0;
const MIB: f64 = 1024.0 * 1024.0;
/// The allowance for memory that no limit covers.
const OVERHEAD_BYTES: u64 = 100 * 1024 * 1024;

/// Measure resident memory under floods against the configured limits, and the latency that other clients
/// see.
///
/// Each kind of flood gets a new gateway with the memory store and small limits, unless the kind says
/// otherwise. A bystander (a well-behaved client in the same hub) publishes 200 times per second. Its time
/// from publish to ack is measured before and during the flood. A publish without an ack counts with the time
/// that it has waited so far. During the flood, a new bystander connects every 50 ms, every fifth one to a
/// new hub, and publishes once.
///
/// A "pool" flood lasts at least 15 s, against a memory budget of 512 MiB with all features on. The handler
/// takes 2 s for each of its events. The newcomers come to the same hub and to one other. Each joins a watched
/// room, publishes with an id, streams and invokes. In the end, each hub must still have its earlier session,
/// history and ids, and have passed on all the newcomers' events and presence messages.
///
/// In the table, "idle" is the resident memory before the flood, and "peak" is its maximum (VmHWM). "limits"
/// is the sum of the configured limits that apply to this flood. "ceiling" is twice that plus 100 MiB, and
/// the peak must stay below it.
///
/// Three lines show the bystander's latency: before, during, and their ratio. The median shows the typical
/// slowdown, and the noisier maximum shows the longest stall. The server has one core, so a flood that
/// saturates it delays others by a few milliseconds if scheduling is fair. "load" is the traffic that the
/// kernel accepted from the generator. Check the response codes too, because a flood that is rejected tests a
/// different path.
///
/// The last lines say what the bystanders have lost, and compare the slowest connect, join and publish with
/// the target of 250 ms. The JSON on standard output has all figures.
#[derive(clap::Args)]
pub struct FloodsArgs {
    /// The kinds of floods to run [default: all]
    #[arg(value_enum)]
    kinds: Vec<Kind>,
    #[command(flatten)]
    gateway: GatewayArgs,
    /// Seconds before the flood, with the bystander alone.
    #[arg(long, default_value = "3", value_parser = parse_seconds, value_name = "SECONDS")]
    before: Duration,
    /// Seconds of flood.
    #[arg(long, default_value = "5", value_parser = parse_seconds, value_name = "SECONDS")]
    during: Duration,
    /// The core that the server is pinned to.
    #[arg(long, default_value_t = 0)]
    server_core: usize,
    /// The core that the flood and the bystanders are pinned to. The flood runs at lower priority.
    #[arg(long, default_value_t = 1)]
    generator_core: usize,
    /// Directory for the gateway's temporary files.
    #[arg(long, default_value = "/tmp")]
    directory: PathBuf,
}

#[derive(Serialize)]
struct Report {
    benchmark: &'static str,
    command: String,
    machine: Machine,
    before_seconds: f64,
    during_seconds: f64,
    floods: Vec<Row>,
}

/// The results of one flood.
#[derive(Serialize)]
struct Row {
    kind: Kind,
    limits: Vec<Limit>,
    limits_bytes: u64,
    idle_bytes: u64,
    peak_bytes: u64,
    is_within_ceiling: bool,
    before: Latency,
    during: Latency,
    /// The duration of the flood.
    seconds: f64,
    load: FloodStats,
    bystanders: Vec<Bystanders>,
}

/// The effect of one flood on a set of other clients.
#[derive(Serialize)]
struct Bystanders {
    place: Place,
    losses: Vec<String>,
    /// Connects during the flood, including those that failed.
    connect: Latency,
    /// The slowest join during the flood, if any was made.
    join_maximum_ms: Option<f64>,
    /// The slowest publish during the flood, if any was made.
    publish_maximum_ms: Option<f64>,
    newcomers_failed: usize,
    first_newcomer_failure: Option<String>,
    is_within_target: bool,
}

/// Where bystanders are, relative to the flood.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Place {
    AllHubs,
    SameHub,
    OtherHub,
}

impl Bystanders {
    fn new(place: Place, visits: NewcomerStats) -> Result<Self> {
        let connect = Latency::of(visits.connects).context("no bystander tried to connect")?;
        let maximum_ms =
            |waits: &[Duration]| waits.iter().max().map(|wait| wait.as_secs_f64() * 1e3);
        let join_maximum_ms = maximum_ms(&visits.joins);
        let publish_maximum_ms = maximum_ms(&visits.publishes);
        let maxima = [
            Some(connect.maximum_ms),
            join_maximum_ms,
            publish_maximum_ms,
        ];
        let is_fast = maxima.into_iter().flatten().all(|ms| ms < TARGET_MS);
        Ok(Self {
            place,
            is_within_target: is_fast && visits.losses.is_empty() && visits.failures.is_empty(),
            losses: visits.losses,
            connect,
            join_maximum_ms,
            publish_maximum_ms,
            newcomers_failed: visits.failures.len(),
            first_newcomer_failure: visits.failures.into_iter().next(),
        })
    }

    fn write(&self, out: &mut impl Write) -> Result<()> {
        let Self {
            connect,
            newcomers_failed,
            ..
        } = self;
        write!(out, "{:<57}", "")?;
        write_latency(out, "connect", *connect)?;
        writeln!(
            out,
            "  {} newcomers, {newcomers_failed} failed",
            connect.count
        )?;
        for failure in self.losses.iter().chain(&self.first_newcomer_failure) {
            writeln!(out, "{:<18}a bystander failed: {failure}", "")?;
        }
        let place = match self.place {
            Place::AllHubs => "",
            Place::SameHub => " in the same hub",
            Place::OtherHub => " in another hub",
        };
        let show = |ms: Option<f64>| ms.map_or("-".to_owned(), |ms| format!("{ms:.0} ms"));
        Ok(writeln!(
            out,
            "{:<18}bystanders{place}: {} losses, connect {:.0} ms, join {}, publish {}, within target {}",
            "",
            self.losses.len(),
            connect.maximum_ms,
            show(self.join_maximum_ms),
            show(self.publish_maximum_ms),
            if self.is_within_target { "yes" } else { "NO" },
        )?)
    }
}

/// Runs the command.
///
/// # Errors
/// Fails if a gateway can't be started or pinned, if it exits, or if a bystander fails.
pub fn run(args: &FloodsArgs) -> Result<()> {
    process::allow_descriptors(12_000)?;
    let machine = Machine::describe()?;
    process::pin(args.generator_core)?;
    let kinds = if args.kinds.is_empty() {
        Kind::value_variants()
    } else {
        &args.kinds[..]
    };
    let mut floods = Vec::new();
    for kind in kinds {
        floods.push(measure(args, *kind).with_context(|| format!("{kind:?}"))?);
    }
    // Print all rows at the end, so that the gateways' logs don't interleave with them.
    let mut out = io::stderr();
    write_titles(&mut out, &machine)?;
    for row in &floods {
        row.write(&mut out)?;
    }
    let failed = floods.iter().filter(|row| row.has_failed()).count();
    report::print_json(&Report {
        benchmark: "floods",
        command: report::command_line(),
        machine,
        before_seconds: args.before.as_secs_f64(),
        during_seconds: args.during.as_secs_f64(),
        floods,
    })?;
    anyhow::ensure!(failed == 0, "the bystander failed in {failed} floods");
    Ok(())
}

fn measure(args: &FloodsArgs, kind: Kind) -> Result<Row> {
    let scratch = ScratchDirectory::create(&args.directory, "floods")?;
    let mut settings = kind.configuration();
    let mut handler = None;
    if kind.fills_pool() {
        let (started, features) = Handler::start()?;
        settings += &features;
        handler = Some(started);
    }
    let mut arguments = vec![scratch.configure(&settings)?];
    if kind == Kind::UnreadResponses {
        arguments.push("--demo".to_owned());
    }
    if kind.is_on_disk() {
        arguments.extend(scratch.disk_arguments());
    }
    let running = args
        .gateway
        .server(&arguments)
        .start_limited(Some(args.server_core), kind.descriptors_max())?;
    let endpoint = &running.endpoint;
    let target = endpoint.client_target_in(HUB, ClientRole::Publish, Some("idle"));
    let mut idle = Clients::connect(kind.idle_sessions(), endpoint, &target)?;

    let plan = SteadyPlan {
        hub: HUB,
        rate: RATE,
        payload_bytes: 128,
    };
    let bystander = SteadyLoad::start(endpoint, plan, Some("bystander"));
    let subscribers = kind.fills_budget().then(|| subscribers::start(endpoint));
    // Discard the latencies of the handshake and of the first publishes to a fresh process.
    wait_idle(&mut idle, Duration::from_secs(1))?;
    bystander.take_latencies();
    wait_idle(&mut idle, args.before)?;
    let before = Latency::of(bystander.take_latencies()).context("before the flood")?;
    let idle_bytes = resident_bytes(running.pid())?;

    let mut witnesses = Vec::new();
    if let Some(handler) = &handler {
        for (place, hub) in [(Place::SameHub, HUB), (Place::OtherHub, OTHER_HUB)] {
            let witness = Witness::start(endpoint, hub, kind, handler)?;
            witnesses.push((place, witness));
        }
    }
    let started_at = Instant::now();
    let flood = flood::start(endpoint, kind);
    let newcomers = witnesses.is_empty().then(|| newcomers::start(endpoint));
    wait_idle(&mut idle, args.during.max(kind.duration_min()))?;
    let mut visits = Vec::new();
    if let Some(newcomers) = newcomers {
        visits.push((Place::AllHubs, newcomers.stop()?));
    }
    for (place, witness) in witnesses {
        visits.push((place, witness.stop()?));
    }
    let waits = bystander.take_latencies();
    let load = flood.stop()?;
    let seconds = started_at.elapsed().as_secs_f64();
    let peak_bytes = resident_bytes_max(running.pid()).context("the gateway ended")?;
    let (_, same_hub) = visits.first_mut().context("no bystanders")?;
    same_hub.publishes.extend(&waits);
    let during = Latency::of(waits).context("no publish of the bystander was in flight")?;
    same_hub.note_loss("the publisher's session", bystander.stop());
    if let Some(subscribers) = subscribers {
        same_hub.note_loss("a subscriber's session", subscribers.stop());
    }
    let mut bystanders = Vec::new();
    for (place, stats) in visits {
        bystanders.push(Bystanders::new(place, stats)?);
    }
    let limits = kind.limits();
    let limits_bytes = limits.iter().map(|limit| limit.bytes).sum();
    Ok(Row {
        kind,
        limits,
        limits_bytes,
        idle_bytes,
        peak_bytes,
        is_within_ceiling: peak_bytes <= ceiling(limits_bytes),
        before,
        during,
        seconds,
        load,
        bystanders,
    })
}

/// Returns the highest acceptable peak of resident memory.
fn ceiling(limits_bytes: u64) -> u64 {
    2 * limits_bytes + OVERHEAD_BYTES
}

/// Waits for `duration`, while the idle sessions answer pings.
fn wait_idle(idle: &mut Clients, duration: Duration) -> Result<()> {
    let until = Instant::now() + duration;
    while Instant::now() < until {
        let rest = until.saturating_duration_since(Instant::now());
        idle.poll(rest.min(Duration::from_millis(200)), |_, _| Ok(()))?;
    }
    Ok(())
}

fn write_titles(out: &mut impl Write, machine: &Machine) -> Result<()> {
    writeln!(
        out,
        "\nfloods: resident memory in MiB, a bystander's publish to ack in ms, and the load"
    )?;
    writeln!(out, "{machine}")?;
    Ok(writeln!(
        out,
        "{:<18}{:>6}{:>7}{:>8}{:>9}{:>8} {:<7}{:>9}{:>9}{:>9}  load",
        "", "idle", "peak", "limits", "ceiling", "within", "", "p50", "p99", "max"
    )?)
}

impl Row {
    fn write(&self, out: &mut impl Write) -> Result<()> {
        let Self {
            kind,
            idle_bytes,
            peak_bytes,
            limits_bytes,
            before,
            during,
            load,
            seconds,
            ..
        } = self;
        let name = kind
            .to_possible_value()
            .map(|value| value.get_name().to_owned())
            .unwrap_or_default();
        let [idle, peak, limits, ceiling] = [
            *idle_bytes,
            *peak_bytes,
            *limits_bytes,
            ceiling(*limits_bytes),
        ]
        .map(|bytes| (bytes as f64 / MIB).round());
        let within = if self.is_within_ceiling { "yes" } else { "NO" };
        write!(
            out,
            "{name:<18}{idle:>6}{peak:>7}{limits:>8}{ceiling:>9}{within:>8} "
        )?;
        write_latency(out, "before", *before)?;
        writeln!(
            out,
            "  {:.0} {}/s, {:.1} MB/s",
            load.parts as f64 / seconds,
            kind.unit(),
            load.bytes as f64 / 1e6 / seconds
        )?;
        write!(out, "{:<57}", "")?;
        write_latency(out, "during", *during)?;
        let FloodStats {
            opened,
            closed_by_server,
            connect_failures,
            refusals,
            responses,
            ..
        } = load;
        writeln!(
            out,
            "  {opened} opened, {closed_by_server} closed by the server, {connect_failures} failed to connect, {refusals} refusals"
        )?;
        let [p50, p99, max] = self.ratios();
        writeln!(
            out,
            "{:<57}{:<7}{p50:>9.1}{p99:>9.1}{max:>9.1}  responses {responses:?}",
            "", "ratio"
        )?;
        for bystanders in &self.bystanders {
            bystanders.write(out)?;
        }
        Ok(())
    }

    fn has_failed(&self) -> bool {
        self.bystanders.iter().any(|bystanders| {
            // Within its hub, a client that invents user names can't be told from many clients.
            let may_suffer = self.kind == Kind::InventedUsers && bystanders.place == Place::SameHub;
            let is_harmed = !bystanders.losses.is_empty() || bystanders.newcomers_failed > 0;
            is_harmed && !may_suffer
        })
    }

    fn ratios(&self) -> [f64; 3] {
        let figures = |latency: &Latency| [latency.median_ms, latency.p99_ms, latency.maximum_ms];
        let before = figures(&self.before);
        let during = figures(&self.during);
        [0, 1, 2].map(|at| during[at] / before[at])
    }
}

fn write_latency(out: &mut impl Write, name: &str, latency: Latency) -> Result<()> {
    let Latency {
        median_ms,
        p99_ms,
        maximum_ms,
        ..
    } = latency;
    Ok(write!(
        out,
        "{name:<7}{median_ms:>9.3}{p99_ms:>9.3}{maximum_ms:>9.3}"
    )?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn visits(connect_ms: u64) -> NewcomerStats {
        NewcomerStats {
            connects: vec![Duration::from_millis(connect_ms)],
            ..NewcomerStats::default()
        }
    }

    #[test]
    fn a_loss_a_failure_or_a_long_wait_misses_the_target() {
        let meets = |visits| {
            Bystanders::new(Place::SameHub, visits)
                .unwrap()
                .is_within_target
        };
        assert!(meets(visits(249)));
        assert!(!meets(visits(251)));
        let harms: [fn(&mut NewcomerStats); 4] = [
            |visits| visits.losses.push("1008".to_owned()),
            |visits| visits.failures.push("503".to_owned()),
            |visits| visits.joins.push(Duration::from_secs(1)),
            |visits| visits.publishes.push(Duration::from_secs(1)),
        ];
        for harm in harms {
            let mut harmed = visits(1);
            harm(&mut harmed);
            assert!(!meets(harmed));
        }
    }

    #[test]
    fn a_row_compares_latency_with_before_and_peak_memory_with_its_limit() {
        let latency = |median_ms| Latency {
            count: 1,
            median_ms,
            p99_ms: 4.0,
            maximum_ms: 10.0,
        };
        let row = Row {
            kind: Kind::SlowBodies,
            limits: Kind::SlowBodies.limits(),
            limits_bytes: 50 << 20,
            idle_bytes: 10 << 20,
            peak_bytes: 201 << 20,
            is_within_ceiling: false,
            before: latency(0.5),
            during: latency(1.0),
            seconds: 2.0,
            load: FloodStats {
                parts: 10,
                bytes: 4_000_000,
                ..FloodStats::default()
            },
            bystanders: vec![Bystanders::new(Place::AllHubs, visits(249)).unwrap()],
        };
        assert_eq!(ceiling(row.limits_bytes), 200 << 20);
        assert_eq!(row.ratios(), [2.0, 1.0, 1.0]);
        let mut out = Vec::new();
        row.write(&mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        assert!(
            text.contains("5 pieces/s, 2.0 MB/s") && text.contains(" 201 ") && text.contains("NO"),
            "{text}"
        );
    }
}
