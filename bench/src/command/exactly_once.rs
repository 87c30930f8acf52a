//! The `exactly-once` command: the cost of message ids, the retry guard, invocations, transactions and the audit.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use oncewire::store::{OfflineStore, ScanItem};
use oncewire_protocol::log::{CheckpointKey, ChunkCheckpoint};
use oncewire_protocol::wire::HubName;
use serde::Serialize;

use crate::compare::{GatewayArgs, ReportHeader, RoundsArgs};
use crate::endpoint::ClientRole;
use crate::frame::{self, Opcode};
use crate::generator::clients::{Clients, STALL_TIMEOUT};
use crate::generator::events::{self, EventPlan};
use crate::generator::fanout::{self, FanoutPlan};
use crate::generator::inbound::{self, InboundPlan};
use crate::generator::{Subject, Window};
use crate::message::{self, HUB, RELIABLE_JSON, Stamp, TRANSACTION_MESSAGES, WriteRequest};
use crate::process::{self, RunningServer, ScratchDirectory};
use crate::procfs::{self, Machine};
use crate::report::{self, Figure};
use crate::stats::Summary;

const SESSIONS: u16 = 64;
const PAYLOAD_BYTES: usize = 128;
/// The setting that turns message ids off.
const IDS_OFF: &str = "message_id_metadata = ''";
/// The number of message ids whose size is measured.
const IDS: u64 = 100_000;
/// The number of sessions whose audit counts are measured.
const AUDITED_SESSIONS: usize = 1_000;
const SIZE_ROUNDS: u32 = 3;
/// The count and size of the publishes that make the log grow enough for a checkpoint.
const FILLER: (u64, usize) = (1_200, 60_000);
const MIB: f64 = (1 << 20) as f64;

/// Measure the exactly-once features, each against the same gateway without it.
///
/// A `rate` is operations per server CPU-second with the feature, divided by those without it in the same round.
/// Publishes come in bursts of 10 from 64 sessions. `ids` compares with the same frames in a hub without the rule,
/// and `ids + metadata` with publishes that have no metadata. `invocations` compares with events that get a reply.
///
/// A `cost` is the CPU time of a transaction of 10 messages, divided by that of 10 acknowledged publishes: sent one
/// by one, or in one burst.
///
/// The sizes are measured on the disk store, in up to three rounds: the resident memory and the checkpoint of
/// 100,000 message ids, and the bytes that the audit adds to the checkpoint of a session.
#[derive(clap::Args)]
#[command(
    mut_arg("rounds", |arg| arg.default_value("7")),
    mut_arg("warmup", |arg| arg.default_value("0.6")),
    mut_arg("measured", |arg| arg.default_value("1.4"))
)]
pub struct ExactlyOnceArgs {
    #[command(flatten)]
    gateway: GatewayArgs,
    #[command(flatten)]
    schedule: RoundsArgs,
}

/// The loads of a round. Those that are compared are neighbours, so that they run at about the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Load {
    Metadata,
    MessageIds,
    Bursts,
    Guard,
    Transactions,
    Singles,
    Events,
    Invocations,
}

/// The server's CPU time per message, event or invocation, in nanoseconds.
type Round = BTreeMap<Load, f64>;

/// The name and unit of each ratio, and the loads whose CPU times are its numerator and denominator.
const RATIOS: [(&str, &str, Load, Load); 6] = [
    ("ids", "rate", Load::Metadata, Load::MessageIds),
    ("ids + metadata", "rate", Load::Bursts, Load::MessageIds),
    ("retry guard", "rate", Load::Bursts, Load::Guard),
    ("invocations", "rate", Load::Events, Load::Invocations),
    ("10 vs. singles", "cost", Load::Transactions, Load::Singles),
    ("10 vs. a burst", "cost", Load::Transactions, Load::Bursts),
];
const SIZES: [(&str, &str); 3] = [
    ("ids, memory", "MiB"),
    ("ids, checkpoint", "MiB"),
    ("audit, session", "B"),
];

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    header: ReportHeader,
    figures: Vec<Figure>,
    cpu_ns_per_operation: Vec<Round>,
}

struct Bench<'a> {
    args: &'a ExactlyOnceArgs,
    window: Window,
    directory: &'a Path,
    /// The section of the configuration file with the event handler.
    handler: String,
}

/// Runs the command.
///
/// # Errors
/// Fails if the gateway can't be started or pinned, refuses a request, or writes no checkpoint.
pub fn run(args: &ExactlyOnceArgs) -> Result<()> {
    process::allow_descriptors(AUDITED_SESSIONS as u64 + 1_024)?;
    let machine = Machine::describe()?;
    let window = args.schedule.set_up_generator()?;
    let handler = format!(
        "[[hubs.{HUB}.event_handlers]]\nurl_template = \"http://{}/\"\nuser_event_pattern = \"*\"\n",
        events::start_handler()?
    );
    let scratch = ScratchDirectory::for_run(&std::env::temp_dir(), "exactly-once");
    fs::create_dir_all(scratch.path())?;
    let bench = Bench {
        args,
        window,
        directory: scratch.path(),
        handler,
    };

    let mut loads: Vec<Load> = RATIOS.iter().flat_map(|ratio| [ratio.2, ratio.3]).collect();
    loads.sort();
    loads.dedup();
    let mut rounds = Vec::<Round>::new();
    let mut sizes = Vec::new();
    for index in 0..args.schedule.rounds {
        let measure = |load: &Load| {
            Ok((
                *load,
                bench.measure(*load).with_context(|| format!("{load:?}"))?,
            ))
        };
        rounds.push(loads.iter().map(measure).collect::<Result<_>>()?);
        // Alternate the order, so that a drift in the machine's speed favours neither side.
        loads.reverse();
        if index < SIZE_ROUNDS {
            sizes.push(bench.measure_sizes()?);
        }
        writeln!(io::stderr(), "round {}/{}", index + 1, args.schedule.rounds)?;
    }

    let mut figures = Vec::new();
    for (name, unit, above, below) in RATIOS {
        let summary = Summary::of(rounds.iter().map(|round| round[&above] / round[&below]))?;
        figures.push(Figure {
            name,
            unit,
            summary,
        });
    }
    for (index, (name, unit)) in SIZES.into_iter().enumerate() {
        figures.push(Figure {
            name,
            unit,
            summary: Summary::of(sizes.iter().map(|sizes| sizes[index]))?,
        });
    }
    report::write_figures(
        "exactly-once: each feature against the gateway without it",
        &machine,
        &figures,
    )?;
    let header = args.schedule.header("exactly-once", "message", machine);
    report::print_json(&Report {
        header,
        figures,
        cpu_ns_per_operation: rounds,
    })
}

impl Bench<'_> {
    /// Returns the CPU time per message, event or invocation, in nanoseconds.
    fn measure(&self, load: Load) -> Result<f64> {
        let settings = match load {
            Load::Metadata => IDS_OFF.to_owned(),
            Load::Guard => "retry_guard_seconds = 10".to_owned(),
            Load::Events | Load::Invocations => self.handler.clone(),
            _ => String::new(),
        };
        let (_running, subject) = self.start(&settings, &[])?;
        let Self { window, .. } = *self;
        let publish = |burst, write| {
            let plan = InboundPlan {
                publishers: SESSIONS,
                burst,
                payload_bytes: PAYLOAD_BYTES,
                window,
            };
            inbound::run_with(&subject, &plan, write)
        };
        let plan = EventPlan {
            sessions: SESSIONS,
            payload_bytes: PAYLOAD_BYTES,
            window,
        };
        let measurement = match load {
            Load::Metadata | Load::MessageIds => {
                publish(TRANSACTION_MESSAGES, message::write_publish_with_id)
            }
            Load::Bursts | Load::Guard => publish(TRANSACTION_MESSAGES, message::write_publish),
            Load::Transactions => publish(1, message::write_transaction),
            Load::Singles => publish(1, message::write_publish),
            Load::Events => events::run(&subject, &plan),
            Load::Invocations => events::run_with(&subject, &plan, message::write_invocation),
        }?;
        let messages = if load == Load::Transactions {
            TRANSACTION_MESSAGES
        } else {
            1
        };
        Ok(measurement.cpu_ns_per_operation() / f64::from(messages))
    }

    /// Returns the values of [`SIZES`].
    fn measure_sizes(&self) -> Result<[f64; 3]> {
        let data = self.directory.join("data");
        let on_disk = [
            "--store=disk",
            "--durability=os",
            &format!("--data-dir={}", data.display()),
        ]
        .map(str::to_owned);
        let with_ids = |settings: &str| {
            if data.exists() {
                fs::remove_dir_all(&data)?;
            }
            let (running, subject) = self.start(settings, &on_disk)?;
            publish_all(
                &subject,
                message::write_publish_with_id,
                (IDS, PAYLOAD_BYTES),
            )?;
            // The allocator returns freed memory with a delay.
            thread::sleep(Duration::from_millis(1_500));
            anyhow::Ok((
                procfs::resident_bytes(subject.pid)? as f64,
                running,
                subject,
            ))
        };
        let (resident_without, ..) = with_ids(IDS_OFF)?;
        let (resident, running, subject) = with_ids("")?;

        let window = Window {
            warmup: Duration::ZERO,
            measured: Duration::from_secs(1),
        };
        let plan = FanoutPlan {
            subscribers: AUDITED_SESSIONS,
            publishers: 1,
            burst: 64,
            payload_bytes: 16,
            window,
        };
        fanout::run(&subject, &plan)?;
        publish_all(&subject, write_filler, FILLER)?;
        wait_until_idle(&subject)?;
        drop(running);
        let (id_bytes, audit_bytes) = read_checkpoint(&data)?;
        Ok([
            (resident - resident_without) / MIB,
            id_bytes as f64 / MIB,
            audit_bytes,
        ])
    }

    fn start(&self, settings: &str, arguments: &[String]) -> Result<(RunningServer, Subject)> {
        let file = self.directory.join("gateway.toml");
        self.args
            .gateway
            .start_with(&file, settings, arguments, &self.args.schedule)
    }
}

/// Writes a publish to a group without members.
fn write_filler(ack_id: u64, _: Stamp, payload_bytes: usize, out: &mut Vec<u8>) {
    let data = "x".repeat(payload_bytes);
    *out = format!(r#"{{"type":"sendToGroup","group":"nobody","ackId":{ack_id},"data":"{data}"}}"#)
        .into_bytes();
}

/// Sends `count` requests in one session, and waits for their acks. `count` must be a multiple of 50.
fn publish_all(
    subject: &Subject,
    write: WriteRequest,
    (count, payload_bytes): (u64, usize),
) -> Result<()> {
    const BURST: u64 = 50;
    let mut clients = Clients::new()?;
    clients.open_all(
        1,
        &subject.endpoint,
        &subject.endpoint.client_target(ClientRole::Publish),
        RELIABLE_JSON,
    )?;
    let mut text = Vec::new();
    let mut acknowledged = 0;
    while acknowledged < count {
        let mut frames = Vec::new();
        let end = acknowledged + BURST;
        let started_at = Instant::now();
        for number in acknowledged..end {
            write(
                number,
                Stamp {
                    publisher: 0,
                    number,
                },
                payload_bytes,
                &mut text,
            );
            frame::push_client_frame(Opcode::Text, &text, &mut frames);
        }
        clients.send(0, &frames)?;
        while acknowledged < end {
            ensure!(
                started_at.elapsed() < STALL_TIMEOUT,
                "no ack for {STALL_TIMEOUT:?}"
            );
            clients.poll(Duration::from_millis(100), |_, _| {
                acknowledged += 1;
                Ok(())
            })?;
        }
    }
    Ok(())
}

/// Waits until the gateway uses almost no CPU for a second, and so has finished its checkpoint.
fn wait_until_idle(subject: &Subject) -> Result<()> {
    loop {
        let before = procfs::CpuTime::of_process(subject.pid)?;
        thread::sleep(Duration::from_secs(1));
        if procfs::CpuTime::of_process(subject.pid)?.since(&before) < Duration::from_millis(20) {
            return Ok(());
        }
    }
}

/// Returns the bytes of the message ids in the hub's checkpoint, and those of the audit per session.
fn read_checkpoint(data: &Path) -> Result<(usize, f64)> {
    let mut id_bytes = 0;
    let mut chunks = Vec::new();
    let mut is_complete = false;
    OfflineStore::open(data)?.scan(&HubName::new(HUB)?, |item| {
        let ScanItem::Checkpoint(key, part) = item else {
            return;
        };
        match CheckpointKey::parse(key) {
            Some(CheckpointKey::Requests(_)) => id_bytes += key.len() + part.bytes.len(),
            Some(CheckpointKey::Chunk(_)) => chunks.push(part.bytes),
            Some(CheckpointKey::Hub) => is_complete = true,
            _ => {}
        }
    });
    ensure!(is_complete, "the gateway has written no checkpoint");
    let mut audit_bytes = 0;
    let mut sessions = 0;
    for bytes in chunks {
        let mut chunk = ChunkCheckpoint::decode(bytes.clone())?;
        sessions += chunk.sessions.len();
        chunk.ended_counts = None;
        for session in &mut chunk.sessions {
            session.counts = Default::default();
        }
        audit_bytes += bytes.len() - chunk.encode().len();
    }
    Ok((id_bytes, audit_bytes as f64 / sessions as f64))
}
