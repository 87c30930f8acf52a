//! The `backlog` command: what a subscription's unfinished messages cost in storage and in memory.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, Result, anyhow, ensure};
use oncewire_testkit::nats::Nats;

use super::subscriptions::{Figures, SERVERS, Store, settled_mib};
use crate::compare::GatewayArgs;
use crate::endpoint::Endpoint;
use crate::generator::queue::Queue as _;
use crate::generator::queue::gateway::{self, Subscription, TRANSACTION_SIZE, Transport};
use crate::message::GROUP;
use crate::process::{RunningServer, ScratchDirectory};
use crate::procfs::Machine;

const MIB: f64 = (1 << 20) as f64;
/// The name of a gateway's data directory, and its prefix in NATS.
const DATA_NAME: &str = "data";
/// The time between two measurements of the store's size.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// The number of checkpoints after which the log is trimmed past a record. The first may have begun before that
/// record, and each one trims only up to the one before.
const CHECKPOINTS_PER_TRIM: u64 = 3;
/// The traffic between two looks at the number of checkpoints, in megabytes.
const STEP_MEGABYTES: u64 = 8;
/// The number of such steps after which the checkpoints count as stuck.
const STEPS_MAX: u32 = 300;
/// The leader has copied everything once it has written no page for this long.
const COPY_DELAY: Duration = Duration::from_secs(2);
const CHECKPOINTS: &str = "oncewire_checkpoints_total";
const PAGE_READS: &str = "oncewire_page_reads_total";
const PAGE_WRITES: &str = "oncewire_page_writes_total";

/// Measure what the messages in a subscription cost, with the gateway's default settings. No process is pinned.
///
/// Storage: messages of 1 MB go to another group, once while one job waits in a subscription and once while none
/// does. The result is the store's peak size, on NATS that of one server. The run fails unless the job then
/// arrives. NATS is trimmed by time, so the two peaks are comparable only if both runs keep the same rate.
///
/// Starts: a subscription is `empty`, or has jobs of 128 bytes that are `waiting`, or `dead` with reasons of that
/// size. Other traffic passes until the log is trimmed past them. The gateway is then stopped and started.
///
/// Needs nats-server: run `tests/run --only nats`, or set ONCEWIRE_NATS_SERVER. All data goes to TMPDIR, which
/// needs room for three copies of a minute's traffic.
#[derive(clap::Args)]
pub struct BacklogArgs {
    #[command(flatten)]
    gateway: GatewayArgs,
    /// The stores to measure: disk, nats or both.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "disk,nats",
        hide_possible_values = true
    )]
    stores: Vec<Store>,
    /// The other traffic that passes the job, in gigabytes. 0 leaves the storage out.
    #[arg(long, default_value_t = 5.0)]
    gigabytes: f64,
    /// The maximum rate of other traffic, in megabytes a second.
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// The number of waiting jobs. 0 leaves that start out.
    #[arg(long, default_value_t = 1_000_000)]
    waiting: u64,
    /// The number of dead letters. 0 leaves that start out.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(..=100_000))]
    dead: u64,
}

/// Runs the command.
///
/// # Errors
/// Fails if a server can't be started, refuses a request, or loses a job.
pub fn run(args: &BacklogArgs) -> Result<()> {
    ensure!(
        !args.stores.contains(&Store::Memory),
        "the memory store has no files, and keeps nothing over a restart"
    );
    let machine = Machine::describe()?;
    let mut figures = Figures::default();
    for &store in &args.stores {
        if args.gigabytes > 0.0 {
            compare_peaks(args, store, &mut figures)
                .with_context(|| format!("the storage on {}", store.name()))?;
        }
        if args.waiting > 0 || args.dead > 0 {
            compare_starts(args, store, &mut figures)
                .with_context(|| format!("the starts on {}", store.name()))?;
        }
    }
    figures.report("backlog", "storage and memory", &machine)
}

fn compare_peaks(args: &BacklogArgs, store: Store, figures: &mut Figures) -> Result<()> {
    let megabytes = (args.gigabytes * 1e3).ceil() as u64;
    let table = |figure: &str| {
        format!(
            "{}, {} GB of other traffic: {figure}",
            store.name(),
            args.gigabytes
        )
    };
    let mut peaks = Vec::new();
    for (row, jobs) in [("no job", 0), ("one job", 1)] {
        let site = Site::new(args, store)?;
        let server = site.start()?;
        let endpoint = &server.endpoint;
        let mut subscription = Subscription::create(endpoint, Transport::Http, 1)?;
        subscription.fill(jobs)?;
        let traffic = || gateway::publish_elsewhere(endpoint, megabytes, args.rate);
        let (elapsed, peak) = with_peak_size(&site.data_directory(), traffic)?;
        figures.add(&table("peak MiB"), row, peak as f64 / MIB);
        figures.add(
            &table("MB a second"),
            row,
            megabytes as f64 / elapsed.as_secs_f64(),
        );
        figures.add(
            &table("pages written"),
            row,
            gateway::metric(endpoint, PAGE_WRITES)? as f64,
        );
        subscription
            .drain(jobs)
            .context("the job has not arrived")?;
        peaks.push(peak as f64);
    }
    figures.add(
        &table("ratio of the peaks"),
        "one job / no job",
        peaks[1] / peaks[0],
    );
    Ok(())
}

fn compare_starts(args: &BacklogArgs, store: Store, figures: &mut Figures) -> Result<()> {
    let table = |figure: &str| format!("{}, a start: {figure}", store.name());
    let empty = Site::new(args, store)?.measure_start(0, 0)?;
    figures.add(&table("resident MiB"), "empty", empty.resident_mib);
    for (state, waiting, dead) in [("waiting", args.waiting, 0), ("dead", 0, args.dead)] {
        let jobs = waiting + dead;
        if jobs == 0 {
            continue;
        }
        let start = Site::new(args, store)?.measure_start(waiting, dead)?;
        ensure!(start.pages_written > 0, "the {state} jobs are not in pages");
        let row = format!("{jobs} {state}");
        let extra_mib = start.resident_mib - empty.resident_mib;
        figures.add(&table("resident MiB"), &row, start.resident_mib);
        figures.add(&table("MiB more than empty"), &row, extra_mib);
        figures.add(
            &table("bytes more for each job"),
            &row,
            extra_mib * MIB / jobs as f64,
        );
        figures.add(
            &table("pages written before"),
            &row,
            start.pages_written as f64,
        );
        figures.add(&table("pages read"), &row, start.pages_read as f64);
    }
    Ok(())
}

/// A new store for one measurement. Its data is removed on drop.
struct Site<'a> {
    args: &'a BacklogArgs,
    store: Store,
    cluster: Option<Nats>,
    scratch: ScratchDirectory,
}

/// The figures of a start.
struct Start {
    /// The number of pages that the gateway had written before it was stopped.
    pages_written: u64,
    pages_read: u64,
    resident_mib: f64,
}

impl<'a> Site<'a> {
    fn new(args: &'a BacklogArgs, store: Store) -> Result<Self> {
        let scratch = ScratchDirectory::for_run(&std::env::temp_dir(), "backlog");
        fs::create_dir(scratch.path())?;
        let cluster = (store == Store::Nats)
            .then(|| Nats::start(SERVERS))
            .transpose()?;
        Ok(Self {
            args,
            store,
            cluster,
            scratch,
        })
    }

    fn start(&self) -> Result<RunningServer> {
        self.store.start(
            &self.args.gateway,
            self.scratch.path(),
            self.cluster.as_ref(),
            DATA_NAME,
        )
    }

    /// Returns the directory with one copy of the stored data.
    fn data_directory(&self) -> PathBuf {
        match &self.cluster {
            Some(nats) => nats.data_directory(0),
            None => self.scratch.path().join(DATA_NAME),
        }
    }

    /// Restarts a gateway whose subscription has these numbers of jobs in pages.
    fn measure_start(&self, waiting: u64, dead: u64) -> Result<Start> {
        let server = self.start()?;
        let endpoint = &server.endpoint;
        gateway::create(endpoint, GROUP, TRANSACTION_SIZE)?;
        gateway::fill_in_transactions(endpoint, dead)?;
        gateway::reject(endpoint, dead)?;
        gateway::fill_in_transactions(endpoint, waiting)?;
        let pages_written = self.trim_log(endpoint)?;
        server.stop()?;

        let server = self.start()?;
        let counts = gateway::counts(&server.endpoint)?;
        ensure!(
            (counts.waiting, counts.dead_lettered) == (waiting, dead),
            "the gateway counts {counts:?}, not {waiting} waiting and {dead} dead"
        );
        let resident_mib = settled_mib(&server)?;
        Ok(Start {
            pages_written,
            pages_read: gateway::metric(&server.endpoint, PAGE_READS)?,
            resident_mib,
        })
    }

    /// Publishes other traffic until the log is trimmed past all jobs. It ends just after a checkpoint, so that
    /// every start replays about as much. Returns the number of pages that the gateway has written.
    fn trim_log(&self, endpoint: &Endpoint) -> Result<u64> {
        let checkpoints = gateway::metric(endpoint, CHECKPOINTS)? + CHECKPOINTS_PER_TRIM;
        let mut steps = 0;
        while gateway::metric(endpoint, CHECKPOINTS)? < checkpoints {
            ensure!(steps < STEPS_MAX, "the gateway writes too few checkpoints");
            gateway::publish_elsewhere(endpoint, STEP_MEGABYTES, self.args.rate)?;
            steps += 1;
        }
        let mut pages = gateway::metric(endpoint, PAGE_WRITES)?;
        loop {
            thread::sleep(COPY_DELAY);
            let later = gateway::metric(endpoint, PAGE_WRITES)?;
            if later == pages {
                return Ok(pages);
            }
            pages = later;
        }
    }
}

/// Runs `load`. Returns its result, and the largest size that `directory` has had meanwhile, in bytes.
fn with_peak_size<T: Send>(
    directory: &Path,
    load: impl FnOnce() -> Result<T> + Send,
) -> Result<(T, u64)> {
    thread::scope(|scope| {
        let load = scope.spawn(load);
        let mut peak = 0;
        while !load.is_finished() {
            thread::sleep(SAMPLE_INTERVAL);
            peak = peak.max(allocated_bytes(directory));
        }
        let result = load.join().map_err(|_| anyhow!("the load panicked"))??;
        Ok((result, peak))
    })
}

/// Returns the space that the files below `directory` take on disk, without those that are deleted meanwhile.
fn allocated_bytes(directory: &Path) -> u64 {
    let mut bytes = 0;
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => bytes += allocated_bytes(&entry.path()),
            Ok(metadata) => bytes += metadata.blocks() * 512,
            Err(_) => {}
        }
    }
    bytes
}
