//! `oncewire log`: inspects, verifies, backs up and modifies stored logs.
//!
//! Except for backups, the data directory must not be in use by a gateway. `nats_log` handles logs in NATS.

use std::fmt::Write as _;
use std::path::Path;

use indicatif::{HumanBytes, HumanCount, ProgressBar};
use oncewire::admin::control::{Told, ask_for_copy};
use oncewire::config::{ClusterConfigError, Config, ConfigError};
use oncewire::store::{
    Found, HubCopied, HubReport, OfflineStore, StoreError, StoreErrorCause, new_epoch, remove_hub,
};
use oncewire::telemetry::{self, LogFormat};
use oncewire_protocol::log::Offset;
use oncewire_protocol::wire::HubName;

use crate::cli::{Copy, Hubs, Location, Log, NewEpoch, OneHub};
use crate::failure::{Failure, print, runtime_failure, usage};
use crate::fold_check::{FOLD_READS, sessions_after_fold};
use crate::nats_log::{self, Work};
use crate::progress::{self, Watched};
use crate::record_kinds::Kinds;

const EMPTIED: &str = "empty, in a new epoch; sessions from before are refused";

/// The location of the logs.
enum Place<'a> {
    Disk(&'a Path),
    Nats(Box<Config>),
}

/// Runs a `log` subcommand.
pub fn run(command: &Log) -> Result<(), Failure> {
    // Log the same warnings about skipped data as the gateway does.
    telemetry::init(LogFormat::Text, "warn").map_err(usage)?;
    match command {
        Log::Inspect(Hubs { location, only }) => match place(location)? {
            Place::Disk(path) => {
                look(path, only.as_ref(), 0, |_, hub, kinds, report, _| (summary(hub, kinds, report), None))
            }
            Place::Nats(config) => nats_log::run(&config, only.as_ref(), Work::Inspect),
        },
        Log::Verify(Hubs { location, only }) => match place(location)? {
            Place::Disk(path) => look(path, only.as_ref(), FOLD_READS, verify),
            Place::Nats(config) => nats_log::run(&config, only.as_ref(), Work::Verify),
        },
        Log::NewEpoch(NewEpoch { hubs: Hubs { location, only }, keep }) => match place(location)? {
            Place::Disk(path) => begin_epoch(path, only.as_ref(), *keep),
            Place::Nats(_) if *keep => {
                Err(Failure::Usage("--keep works on a data directory only".to_owned()))
            }
            Place::Nats(config) => nats_log::run(&config, only.as_ref(), Work::Remove(EMPTIED)),
        },
        Log::Copy(Copy { directory, to }) => copy(&directory.path, to),
        Log::Remove(OneHub { location, hub }) => match place(location)? {
            Place::Disk(path) => {
                remove_hub(path, hub).map_err(runtime_failure)?;
                print(&format!("hub {hub}: removed"))
            }
            Place::Nats(config) => nats_log::run(&config, Some(hub), Work::Remove("removed")),
        },
    }
}

fn place(location: &Location) -> Result<Place<'_>, Failure> {
    if let Some(path) = &location.data_dir {
        return Ok(Place::Disk(path));
    }
    match location.cluster.config() {
        Err(ConfigError::Cluster(ClusterConfigError::NoServers)) => {
            let advice = "say where the logs are: --data-dir, --nats-url, or --config with nats_urls";
            location.default_data_dir.as_deref().map(Place::Disk).ok_or(Failure::Usage(advice.to_owned()))
        }
        config => Ok(Place::Nats(Box::new(config.map_err(usage)?))),
    }
}

/// Folds a hub's log. Returns a summary line, and an error message if the fold failed.
fn verify(
    store: &OfflineStore,
    hub: &HubName,
    _: &Kinds,
    report: &HubReport,
    progress: &ProgressBar,
) -> (String, Option<String>) {
    let records = HumanCount(records(report));
    let checkpoints = HumanCount(report.checkpoints);
    let read = format!("hub {hub}: {records} records, {checkpoints} checkpoints");
    if !report.damages.is_empty() {
        return (format!("{read}: {}", verdict(report)), None);
    }
    let first = report.segments.first().map_or(Offset(0), |segment| segment.first);
    let end = report.segments.last().map_or(Offset(0), |segment| segment.end);
    match sessions_after_fold(store, hub, first..end, progress) {
        Ok(sessions) => {
            (format!("{read}, {} sessions: {}", HumanCount(sessions as u64), verdict(report)), None)
        }
        Err(error) => (format!("{read}: damaged"), Some(format!("the checkpoints of hub {hub}: {error}"))),
    }
}

fn begin_epoch(directory: &Path, only: Option<&HubName>, keep: bool) -> Result<(), Failure> {
    let hubs = new_epoch(directory, only, keep).map_err(runtime_failure)?;
    for hub in &hubs {
        let told = if keep {
            "the next start begins a new epoch; sessions from before are refused"
        } else {
            EMPTIED
        };
        print(&format!("hub {hub}: {told}"))?;
    }
    if hubs.is_empty() { print("there is no hub") } else { Ok(()) }
}

/// Backs up the data directory. If a running gateway has locked it, asks that gateway to write the backup.
fn copy(directory: &Path, to: &Path) -> Result<(), Failure> {
    // The gateway may have a different working directory.
    let to = std::path::absolute(to).map_err(runtime_failure)?;
    let progress = Watched::copy(directory, &to);
    let mut left_out = 0;
    let mut tell = |hub: &str, told: Told| {
        let told = match told {
            Told::Copied(records) => format!("copied, {} records", HumanCount(records)),
            Told::LeftOut(why) => {
                left_out += 1;
                format!("not in the copy: {why}")
            }
        };
        // A failure to print must not abort the backup.
        let _ = progress.bar.suspend(|| print(&format!("hub {hub}: {told}")));
    };
    match OfflineStore::open(directory) {
        Ok(store) => {
            let told = |hub: &HubName, copied| match copied {
                HubCopied::Whole(records) => tell(hub.as_str(), Told::Copied(records)),
                HubCopied::LeftOut(cause) => tell(hub.as_str(), Told::LeftOut(cause.to_string())),
            };
            store.copy(&to, told).map_err(runtime_failure)?;
        }
        Err(StoreError { cause: StoreErrorCause::Locked(_), .. }) => {
            ask_for_copy(directory, &to, &mut tell).map_err(runtime_failure)?;
        }
        Err(error) => return Err(runtime_failure(error)),
    }
    drop(progress);
    if left_out > 0 {
        return Err(Failure::Runtime(anyhow::anyhow!(
            "not in the copy, since they are damaged: {left_out} of the hubs"
        )));
    }
    print(&format!(
        "copied to {}; its first start begins a new epoch, and sessions from before are refused",
        to.display()
    ))
}

/// Reads each hub, and prints the summary and error that `tell` returns for it. Fails if any hub is damaged.
///
/// `more_reads` is the number of times `tell` rereads a hub's files, and sizes the progress bar.
fn look(
    directory: &Path,
    only: Option<&HubName>,
    more_reads: u64,
    tell: impl Fn(&OfflineStore, &HubName, &Kinds, &HubReport, &ProgressBar) -> (String, Option<String>),
) -> Result<(), Failure> {
    let store = OfflineStore::open(directory).map_err(runtime_failure)?;
    let hubs = store.hubs(only).map_err(runtime_failure)?;
    if hubs.is_empty() {
        return print("there is no hub");
    }
    let bytes = hubs.iter().map(|hub| store.file_bytes(hub)).sum::<Result<u64, _>>();
    let progress = progress::bar("reading", bytes.map_err(runtime_failure)? * (1 + more_reads));
    let mut damages = 0;
    for hub in &hubs {
        let mut kinds = Kinds::default();
        let report = store.read(hub, |found| match found {
            Found::Record(_, record) => kinds.count(&record),
            Found::Progress(bytes) => progress.inc(bytes),
            Found::Checkpoint(..) => {}
        });
        let (told, wrong) = tell(&store, hub, &kinds, &report, &progress);
        let wrong: Vec<_> = report.damages.iter().map(ToString::to_string).chain(wrong).collect();
        damages += wrong.len();
        progress.suspend(|| {
            print(&told)?;
            wrong.iter().try_for_each(|damage| print(&format!("  damaged: {damage}")))
        })?;
    }
    progress.finish_and_clear();
    if damages > 0 {
        return Err(Failure::Runtime(anyhow::anyhow!("damaged places: {damages}")));
    }
    Ok(())
}

fn summary(hub: &HubName, kinds: &Kinds, report: &HubReport) -> String {
    let mut text = format!("hub {hub}: {}", verdict(report));
    // Writing to a `String` cannot fail.
    if let Some(epoch) = report.epoch {
        let _ = write!(text, "\n  epoch {:032x}", epoch.0);
    }
    if report.is_copy {
        let _ = write!(text, "\n  a copy: its first start begins a new epoch and ends its sessions");
    }
    if report.is_unsynced {
        let _ = write!(text, "\n  may hold what no sync has reached: it starts empty after a loss of power");
    }
    let _ = write!(
        text,
        "\n  checkpoints: {}, {} in a file of {}",
        HumanCount(report.checkpoints),
        HumanBytes(report.checkpoint_bytes),
        HumanBytes(report.meta_file_bytes)
    );
    let _ = write!(text, "\n  records: {}{kinds}", HumanCount(records(report)));
    for segment in &report.segments {
        let _ = write!(
            text,
            "\n  segment {}: offsets {} to before {}, {} groups, {} of records in a file of {}",
            segment.file.file_name().unwrap_or_default().display(),
            segment.first.0,
            segment.end.0,
            HumanCount(segment.groups),
            HumanBytes(segment.record_bytes),
            HumanBytes(segment.file_bytes)
        );
    }
    text
}

fn records(report: &HubReport) -> u64 {
    report.segments.iter().map(|segment| segment.end.0 - segment.first.0).sum()
}

fn verdict(report: &HubReport) -> &'static str {
    if report.damages.is_empty() { "ok" } else { "damaged" }
}
