//! The `history` command: the cost of history, presence and streams.

use std::io::{self, Write as _};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, Result};
use oncewire::store::{OfflineStore, ScanItem};
use oncewire_protocol::log::{Body, SessionRecord};
use oncewire_protocol::wire::HubName;
use serde::Serialize;

use crate::compare::{GatewayArgs, ReportHeader, RoundsArgs};
use crate::generator::history::{self, REWOUND};
use crate::generator::{Measurement, Subject, Window};
use crate::message::HUB;
use crate::process::{self, ScratchDirectory};
use crate::procfs::{self, Machine};
use crate::report::{self, Figure};
use crate::stats::Summary;

/// The size of the messages whose memory is measured, in bytes.
const KEPT_PAYLOAD_BYTES: usize = 200;
/// The number of joins whose records are counted.
const WATCHED_JOINS: usize = 500;

/// Measure history, presence and streams.
///
/// `rewound` is the CPU time of a message that 100 sessions get by joining with a rewind of 100, divided by
/// that of a live one in a hub without history. It includes the join and the leave.
///
/// A `rate` is messages per server CPU-second, divided by that of publishes to a group without history in the
/// same round. They come in bursts of 10 from 64 sessions.
///
/// `kept message` is the resident memory of a message of 200 bytes in history, with 100 in each group.
/// `watched join` is the number of records that a join causes in a group whose presence is watched.
#[derive(clap::Args)]
#[command(
    mut_arg("rounds", |arg| arg.default_value("5")),
    mut_arg("warmup", |arg| arg.default_value("0.4")),
    mut_arg("measured", |arg| arg.default_value("1.2"))
)]
pub struct HistoryArgs {
    #[command(flatten)]
    gateway: GatewayArgs,
    #[command(flatten)]
    schedule: RoundsArgs,
    /// The number of groups whose memory is measured.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    groups: u64,
    /// Also run 1,000 streams of 20 parts a second for this long, and fail if a part is lost or duplicated.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..))]
    stream_seconds: Option<u64>,
}

/// A load, and true if its hub has history.
type Load = (fn(&Subject, Window) -> Result<Measurement>, bool);

/// The loads of a round. Those that are compared are neighbours, so that they run at about the same time.
const LOADS: [Load; 5] = [
    (
        |subject, window| history::deliver(subject, window, true),
        true,
    ),
    (
        |subject, window| history::deliver(subject, window, false),
        false,
    ),
    (
        |subject, window| history::send(subject, window, false),
        true,
    ),
    (
        |subject, window| history::send(subject, window, false),
        false,
    ),
    (
        |subject, window| history::send(subject, window, true),
        false,
    ),
];
/// The name and unit of each ratio, and the indexes of the loads whose CPU times are its numerator and
/// denominator.
const RATIOS: [(&str, &str, usize, usize); 3] = [
    ("rewound", "cost", 0, 1),
    ("with history", "rate", 3, 2),
    ("stream parts", "rate", 3, 4),
];

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    header: ReportHeader,
    figures: Vec<Figure>,
    /// For each round: rewound messages, live messages, publishes with and without history, and stream parts.
    cpu_ns_per_operation: Vec<[f64; LOADS.len()]>,
}

struct Bench<'a> {
    args: &'a HistoryArgs,
    scratch: ScratchDirectory,
}

/// Runs the command.
///
/// # Errors
/// Fails if the gateway can't be started or pinned, refuses a request, or loses or duplicates a message.
pub fn run(args: &HistoryArgs) -> Result<()> {
    process::allow_descriptors(2_048)?;
    let machine = Machine::describe()?;
    let window = args.schedule.set_up_generator()?;
    let bench = Bench {
        args,
        scratch: ScratchDirectory::for_run(&std::env::temp_dir(), "history"),
    };
    fs::create_dir_all(bench.scratch.path())?;

    let mut order = Vec::from_iter(LOADS.into_iter().enumerate());
    let mut rounds = Vec::new();
    for number in 1..=args.schedule.rounds {
        let mut round = [0.0; LOADS.len()];
        for &(index, (load, has_history)) in &order {
            let measurement =
                bench.with_gateway(&settings(has_history), |subject| load(subject, window));
            round[index] = measurement
                .with_context(|| format!("load {index}"))?
                .cpu_ns_per_operation();
        }
        rounds.push(round);
        // Alternate the order, so that a drift in the machine's speed favours neither side.
        order.reverse();
        writeln!(io::stderr(), "round {number}/{}", args.schedule.rounds)?;
    }

    let mut figures = Vec::new();
    for (name, unit, above, below) in RATIOS {
        let summary = Summary::of(rounds.iter().map(|round| round[above] / round[below]))?;
        figures.push(Figure {
            name,
            unit,
            summary,
        });
    }
    let mut add = |name, unit, value: Result<f64>| {
        figures.push(Figure {
            name,
            unit,
            summary: Summary::of([value.context(name)?])?,
        });
        anyhow::Ok(())
    };
    add("kept message", "B", bench.bytes_per_message())?;
    add("watched join", "records", bench.records_per_join())?;
    if let Some(duration) = args.stream_seconds.map(Duration::from_secs) {
        add(
            "1,000 streams",
            "parts/s",
            bench.with_gateway("", |subject| history::stream_steadily(subject, duration)),
        )?;
    }
    report::write_figures("history: history, presence and streams", &machine, &figures)?;
    let header = args.schedule.header("history", "message", machine);
    report::print_json(&Report {
        header,
        figures,
        cpu_ns_per_operation: rounds,
    })
}

/// Returns the configuration of a gateway with memory for the largest history.
fn settings(has_history: bool) -> String {
    let history = format!(
        "[hubs.{HUB}]\nhistory_bytes_max = {}\n[[hubs.{HUB}.history]]\ngroups = \"**\"\n\
         messages_max = {REWOUND}\n",
        512 << 20
    );
    format!(
        "message_memory_bytes_max = {}\n{}",
        1_u64 << 30,
        if has_history { &history } else { "" }
    )
}

impl Bench<'_> {
    fn bytes_per_message(&self) -> Result<f64> {
        let resident_bytes = |has_history| {
            self.with_gateway(&settings(has_history), |subject| {
                history::fill(subject, self.args.groups, REWOUND, KEPT_PAYLOAD_BYTES)?;
                // The allocator returns freed memory with a delay.
                thread::sleep(Duration::from_millis(1_500));
                Ok(procfs::resident_bytes(subject.pid)? as f64)
            })
        };
        Ok((resident_bytes(true)? - resident_bytes(false)?) / (self.args.groups * REWOUND) as f64)
    }

    /// Counts all records from the watcher's join on, and divides by the number of joins.
    fn records_per_join(&self) -> Result<f64> {
        let data = self.scratch.path().join("data");
        let on_disk = [
            "--store=disk",
            "--durability=os",
            &format!("--data-dir={}", data.display()),
        ];
        let settings = format!("[[hubs.{HUB}.presence]]\ngroups = \"**\"\n");
        let file = self.scratch.path().join("gateway.toml");
        let started = self.args.gateway.start_with(
            &file,
            &settings,
            &on_disk.map(str::to_owned),
            &self.args.schedule,
        )?;
        history::join_watched(&started.1, WATCHED_JOINS)?;
        drop(started);
        let mut records = 0_u32;
        OfflineStore::open(&data)?.scan(&HubName::new(HUB)?, |item| {
            if let ScanItem::Record(_, record) = item {
                records += u32::from(
                    records > 0
                        || matches!(record.body, Body::Session(SessionRecord::Joined { .. })),
                );
            }
        });
        Ok(f64::from(records) / (WATCHED_JOINS + 1) as f64)
    }

    fn with_gateway<T>(
        &self,
        settings: &str,
        load: impl FnOnce(&Subject) -> Result<T>,
    ) -> Result<T> {
        let file = self.scratch.path().join("gateway.toml");
        let (_running, subject) =
            self.args
                .gateway
                .start_with(&file, settings, &[], &self.args.schedule)?;
        load(&subject)
    }
}
