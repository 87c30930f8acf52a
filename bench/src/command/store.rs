//! The `store` command: the cost of an acknowledged append on disk.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use oncewire::config::Durability;
use oncewire::store::{EmbeddedStore, Store};
use oncewire_core::log::{Body, BootId, MessageRecord, Proposer, Published, Record, Time};
use oncewire_protocol::wire::{
    ConnectionId, GroupName, HubName, Metadata, Payload, PayloadKind, UserId,
};
use serde::Serialize;

use crate::process::ScratchDirectory;
use crate::procfs::{self, CpuTime, Machine};
use crate::report;
use crate::stats::Summary;

/// Measure acknowledged appends per second: the disk store against a raw file.
///
/// Each publisher appends one record, and the next when that is acknowledged. Publishers that are
/// acknowledged together append in one call, as in a gateway. `raw` repeatedly writes all in-flight records
/// to the end of a file as one batch and syncs it, without reads or checks. Each round measures both, so
/// compare the ratios within a round.
#[derive(clap::Args)]
pub struct StoreArgs {
    /// Directory for temporary files. It must be on the disk that you want to measure.
    #[arg(long, default_value = ".", value_name = "DIRECTORY")]
    directory: PathBuf,
    /// Publishers that wait for an acknowledgement; each value is measured in each round.
    #[arg(long = "in-flight", value_delimiter = ',', default_value = "1,64,1024",
          value_parser = clap::value_parser!(u32).range(1..=65_536))]
    in_flight: Vec<u32>,
    /// Bytes of payload in each record.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    payload_bytes: u32,
    /// Number of rounds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Duration of each measurement, in milliseconds.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(10..))]
    measured_ms: u64,
}

/// The results for the store, or the raw file, in one round.
#[derive(Clone, Copy, Debug, Serialize)]
struct Measurement {
    acknowledged_per_second: f64,
    written_per_payload_byte: f64,
    cpu_seconds_per_million: f64,
}

/// All rounds with one number of publishers.
#[derive(Debug, Serialize)]
struct Point {
    in_flight: u32,
    raw: Vec<Measurement>,
    disk: Vec<Measurement>,
    disk_to_raw: Summary,
    disk_written_per_payload_byte: Summary,
}

#[derive(Debug, Serialize)]
struct Report {
    command: String,
    machine: Machine,
    payload_bytes: u32,
    record_bytes: usize,
    points: Vec<Point>,
}

/// Runs the command.
///
/// # Errors
/// A file or store fails.
pub fn run(args: &StoreArgs) -> Result<()> {
    let machine = Machine::describe()?;
    let mut points = Vec::new();
    for &in_flight in &args.in_flight {
        let mut raw = Vec::new();
        let mut disk = Vec::new();
        for round in 0..args.rounds {
            writeln!(
                io::stderr(),
                "{in_flight} in flight, round {} of {}",
                round + 1,
                args.rounds
            )?;
            raw.push(measure_raw(args, in_flight)?);
            disk.push(measure_disk(args, in_flight)?);
        }
        let mut ratios = Vec::new();
        for (disk, raw) in disk.iter().zip(&raw) {
            ratios.push(disk.acknowledged_per_second / raw.acknowledged_per_second);
        }
        points.push(Point {
            in_flight,
            disk_to_raw: Summary::of(ratios)?,
            disk_written_per_payload_byte: Summary::of(
                disk.iter()
                    .map(|measured| measured.written_per_payload_byte),
            )?,
            raw,
            disk,
        });
    }
    print_table(&points, &machine)?;
    report::print_json(&Report {
        command: report::command_line(),
        machine,
        payload_bytes: args.payload_bytes,
        record_bytes: record(0, args.payload_bytes)?.encode().len(),
        points,
    })
}

fn print_table(points: &[Point], machine: &Machine) -> Result<()> {
    let mut out = io::stderr().lock();
    report::write_titles(&mut out, "store: acknowledged appends per second", machine)?;
    for point in points {
        let name = format!("{} in flight", point.in_flight);
        let rates =
            |side: &[Measurement]| Summary::of(side.iter().map(|one| one.acknowledged_per_second));
        for (side, measured) in [("raw", &point.raw), ("disk", &point.disk)] {
            report::write_row(&mut out, &name, side, &rates(measured)?, 0)?;
        }
        report::write_row(&mut out, &name, "/raw", &point.disk_to_raw, 2)?;
        report::write_row(
            &mut out,
            &name,
            "written",
            &point.disk_written_per_payload_byte,
            2,
        )?;
    }
    Ok(())
}

/// The process's counters at the start of a measurement.
struct StartReading {
    written_bytes: u64,
    cpu: CpuTime,
    at: Instant,
}

impl StartReading {
    fn now() -> Result<Self> {
        let cpu = CpuTime::of_process(std::process::id())?;
        Ok(Self {
            written_bytes: procfs::written_bytes()?,
            cpu,
            at: Instant::now(),
        })
    }

    fn measure(self, acknowledged: u64, payload_bytes: u32) -> Result<Measurement> {
        let seconds = self.at.elapsed().as_secs_f64();
        let cpu = CpuTime::of_process(std::process::id())?.since(&self.cpu);
        let written_bytes = procfs::written_bytes()? - self.written_bytes;
        ensure!(acknowledged > 0, "nothing was acknowledged");
        let records = acknowledged as f64;
        Ok(Measurement {
            acknowledged_per_second: records / seconds,
            written_per_payload_byte: written_bytes as f64 / (records * f64::from(payload_bytes)),
            cpu_seconds_per_million: cpu.as_secs_f64() * 1e6 / records,
        })
    }
}

fn measure_raw(args: &StoreArgs, in_flight: u32) -> Result<Measurement> {
    let path = args
        .directory
        .join(format!("oncewire-bench-raw-{}", std::process::id()));
    let file = File::create_new(&path).with_context(|| path.display().to_string())?;
    std::fs::remove_file(path)?;
    let group = record(0, args.payload_bytes)?
        .encode()
        .repeat(in_flight as usize);
    let deadline = Duration::from_millis(args.measured_ms);
    let started_at = StartReading::now()?;
    let mut groups = 0;
    while started_at.at.elapsed() < deadline {
        file.write_all_at(&group, groups * group.len() as u64)?;
        file.sync_data()?;
        groups += 1;
    }
    started_at.measure(groups * u64::from(in_flight), args.payload_bytes)
}

fn measure_disk(args: &StoreArgs, in_flight: u32) -> Result<Measurement> {
    let scratch = ScratchDirectory::create(&args.directory, "store")?;
    let store = EmbeddedStore::open(&scratch.path().join("data"), |_| Durability::Sync)?;
    measure_store(args, in_flight, &store)
}

/// Measures a store from a single task, as a hub uses it. The task reads the log, and all publishers that
/// were acknowledged append again in one call.
fn measure_store(args: &StoreArgs, in_flight: u32, store: &dyn Store) -> Result<Measurement> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let log = store.open(&HubName::new("bench")?).await?;
        let mut tail = log.tail(log.fetch_end().await?);
        let records = (0..in_flight).map(|n| Ok(Arc::new(record(n, args.payload_bytes)?)));
        let records = records.collect::<Result<Vec<_>>>()?;
        let deadline = Duration::from_millis(args.measured_ms);
        let started_at = StartReading::now()?;
        let mut acknowledged = 0;
        let mut appends = FuturesUnordered::new();
        let mut ready = records;
        while started_at.at.elapsed() < deadline {
            if !ready.is_empty() {
                let append = log.append(ready.clone());
                appends.push(async move { append.await.map(|_| ready) });
                ready = Vec::new();
            }
            tokio::select! {
                biased;
                Some(portion) = tail.next() => drop(portion?),
                Some(again) = appends.next() => {
                    ready = again?;
                    acknowledged += ready.len() as u64;
                }
            }
            while let Some(Some(again)) = appends.next().now_or_never() {
                let again = again?;
                acknowledged += again.len() as u64;
                ready.extend(again);
            }
        }
        started_at.measure(acknowledged, args.payload_bytes)
    })
}

/// Builds a record of a publish to one group, with names of realistic length.
fn record(number: u32, payload_bytes: u32) -> Result<Record> {
    Ok(Record {
        key: Proposer::first_key(BootId(u128::MAX)),
        time: Time(1_800_000_000_000),
        sequence_ack: None,
        body: Body::Message(MessageRecord::Published(Published {
            publisher: Some(ConnectionId::new(&format!("bench-{number:026}"))),
            user_id: Some(UserId::new("user-000001")),
            groups: vec![GroupName::new("group")?],
            no_echo: false,
            ttl_seconds: 0,
            payload: Payload {
                kind: PayloadKind::Text,
                bytes: vec![b'x'; payload_bytes as usize].into(),
            },
            metadata: Metadata::default(),
            client: None,
            is_latest: false,
            has_receipt: false,
            clears_suspects: false,
        })),
        producer: None,
        token: None,
        overtaken: Box::default(),
    })
}
