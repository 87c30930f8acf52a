//! `oncewire log`: inspects, verifies, backs up and modifies stored logs.
//!
//! Except for backups, the data directory must not be in use by a gateway. `nats` handles logs in NATS.

mod fold;
mod nats;
mod record_kinds;

use std::fmt::Write as _;
use std::path::Path;

use indicatif::{HumanBytes, HumanCount, ProgressBar};
use oncewire::admin::control::{HubBackupResult, request_backup};
use oncewire::config::{ClusterConfigError, Config, ConfigError};
use oncewire::store::{
    HubBackupOutcome, HubReport, OfflineStore, ScanItem, StoreError, StoreErrorCause, new_epoch, remove_hub,
};
use oncewire::telemetry::{self, LogFormat};
use oncewire_protocol::log::Offset;
use oncewire_protocol::wire::HubName;

use crate::cli::{BackupArgs, HubsArgs, LocationArgs, LogCommand, NewEpochArgs, RemoveArgs};
use crate::failure::{Failure, print, runtime_failure, usage_failure};
use crate::progress::{self, PolledBar};
use fold::{FOLD_PASSES, sessions_after_fold};
use nats::Operation;
use record_kinds::KindCounts;

const NEW_EPOCH_MESSAGE: &str = "empty, in a new epoch; sessions from before are refused";

/// The location of the logs.
enum LogLocation<'a> {
    Disk(&'a Path),
    Nats(Box<Config>),
}

/// Runs a `log` subcommand.
pub fn run(command: &LogCommand) -> Result<(), Failure> {
    // Log the same warnings about skipped data as the gateway does.
    telemetry::init(LogFormat::Text, "warn").map_err(usage_failure)?;
    match command {
        LogCommand::Inspect(HubsArgs { location, only: hub_filter }) => match resolve_location(location)? {
            LogLocation::Disk(path) => scan_hubs(path, hub_filter.as_ref(), 0, |_, hub, kinds, report, _| {
                (summary(hub, kinds, report), None)
            }),
            LogLocation::Nats(config) => nats::run(&config, hub_filter.as_ref(), Operation::Inspect),
        },
        LogCommand::Verify(HubsArgs { location, only: hub_filter }) => match resolve_location(location)? {
            LogLocation::Disk(path) => scan_hubs(path, hub_filter.as_ref(), FOLD_PASSES, verify),
            LogLocation::Nats(config) => nats::run(&config, hub_filter.as_ref(), Operation::Verify),
        },
        LogCommand::NewEpoch(NewEpochArgs {
            hubs: HubsArgs { location, only: hub_filter },
            keep: keep_data,
        }) => match resolve_location(location)? {
            LogLocation::Disk(path) => start_new_epoch(path, hub_filter.as_ref(), *keep_data),
            LogLocation::Nats(_) if *keep_data => {
                Err(Failure::Usage("--keep works on a data directory only".to_owned()))
            }
            LogLocation::Nats(config) => {
                nats::run(&config, hub_filter.as_ref(), Operation::Remove(NEW_EPOCH_MESSAGE))
            }
        },
        LogCommand::Copy(BackupArgs { directory, to: destination }) => back_up(&directory.path, destination),
        LogCommand::Remove(RemoveArgs { location, hub }) => match resolve_location(location)? {
            LogLocation::Disk(path) => {
                remove_hub(path, hub).map_err(runtime_failure)?;
                print(&format!("hub {hub}: removed"))
            }
            LogLocation::Nats(config) => nats::run(&config, Some(hub), Operation::Remove("removed")),
        },
    }
}

fn resolve_location(location: &LocationArgs) -> Result<LogLocation<'_>, Failure> {
    if let Some(path) = &location.data_dir {
        return Ok(LogLocation::Disk(path));
    }
    match location.cluster.load_config() {
        Err(ConfigError::Cluster(ClusterConfigError::NoServers)) => {
            let advice = "say where the logs are: --data-dir, --nats-url, or --config with nats_urls";
            location
                .default_data_dir
                .as_deref()
                .map(LogLocation::Disk)
                .ok_or(Failure::Usage(advice.to_owned()))
        }
        config => Ok(LogLocation::Nats(Box::new(config.map_err(usage_failure)?))),
    }
}

/// Folds a hub's log. Returns a summary line, and an error message if the fold failed.
fn verify(
    store: &OfflineStore,
    hub: &HubName,
    _: &KindCounts,
    report: &HubReport,
    progress: &ProgressBar,
) -> (String, Option<String>) {
    let records = HumanCount(record_count(report));
    let checkpoints = HumanCount(report.checkpoints);
    let summary_line = format!("hub {hub}: {records} records, {checkpoints} checkpoints");
    if !report.problems.is_empty() {
        return (format!("{summary_line}: {}", status_label(report)), None);
    }
    let first = report.segments.first().map_or(Offset(0), |segment| segment.first);
    let end = report.segments.last().map_or(Offset(0), |segment| segment.end);
    match sessions_after_fold(store, hub, first..end, progress) {
        Ok(sessions) => (
            format!("{summary_line}, {} sessions: {}", HumanCount(sessions as u64), status_label(report)),
            None,
        ),
        Err(error) => {
            (format!("{summary_line}: damaged"), Some(format!("the checkpoints of hub {hub}: {error}")))
        }
    }
}

fn start_new_epoch(directory: &Path, hub_filter: Option<&HubName>, keep_data: bool) -> Result<(), Failure> {
    let hubs = new_epoch(directory, hub_filter, keep_data).map_err(runtime_failure)?;
    for hub in &hubs {
        let message = if keep_data {
            "the next start begins a new epoch; sessions from before are refused"
        } else {
            NEW_EPOCH_MESSAGE
        };
        print(&format!("hub {hub}: {message}"))?;
    }
    if hubs.is_empty() { print("there is no hub") } else { Ok(()) }
}

/// Backs up the data directory. If a running gateway has locked it, asks that gateway to write the backup.
fn back_up(directory: &Path, destination: &Path) -> Result<(), Failure> {
    // The gateway may have a different working directory.
    let destination = std::path::absolute(destination).map_err(runtime_failure)?;
    let progress = PolledBar::for_backup(directory, &destination);
    let mut skipped_hubs = 0;
    let mut report_hub = |hub: &str, outcome: HubBackupResult| {
        let message = match outcome {
            HubBackupResult::BackedUp(records) => format!("copied, {} records", HumanCount(records)),
            HubBackupResult::Skipped(reason) => {
                skipped_hubs += 1;
                format!("not in the copy: {reason}")
            }
        };
        // A failure to print must not abort the backup.
        let _ = progress.bar.suspend(|| print(&format!("hub {hub}: {message}")));
    };
    match OfflineStore::open(directory) {
        Ok(store) => {
            let on_hub_copied = |hub: &HubName, outcome| match outcome {
                HubBackupOutcome::Complete(records) => {
                    report_hub(hub.as_str(), HubBackupResult::BackedUp(records))
                }
                HubBackupOutcome::Skipped(cause) => {
                    report_hub(hub.as_str(), HubBackupResult::Skipped(cause.to_string()))
                }
            };
            store.back_up(&destination, on_hub_copied).map_err(runtime_failure)?;
        }
        Err(StoreError { cause: StoreErrorCause::Locked(_), .. }) => {
            request_backup(directory, &destination, &mut report_hub).map_err(runtime_failure)?;
        }
        Err(error) => return Err(runtime_failure(error)),
    }
    drop(progress);
    if skipped_hubs > 0 {
        return Err(Failure::Runtime(anyhow::anyhow!(
            "not in the copy, since they are damaged: {skipped_hubs} of the hubs"
        )));
    }
    print(&format!(
        "copied to {}; its first start begins a new epoch, and sessions from before are refused",
        destination.display()
    ))
}

/// Reads each hub, and prints the summary and error that `tell` returns for it. Fails if any hub is damaged.
///
/// `extra_passes` is the number of times `tell` rereads a hub's files, and sizes the progress bar.
fn scan_hubs(
    directory: &Path,
    hub_filter: Option<&HubName>,
    extra_passes: u64,
    summarize: impl Fn(&OfflineStore, &HubName, &KindCounts, &HubReport, &ProgressBar) -> (String, Option<String>),
) -> Result<(), Failure> {
    let store = OfflineStore::open(directory).map_err(runtime_failure)?;
    let hubs = store.hubs(hub_filter).map_err(runtime_failure)?;
    if hubs.is_empty() {
        return print("there is no hub");
    }
    let bytes = hubs.iter().map(|hub| store.file_bytes(hub)).sum::<Result<u64, _>>();
    let progress = progress::new_bar("reading", bytes.map_err(runtime_failure)? * (1 + extra_passes));
    let mut damage_count = 0;
    for hub in &hubs {
        let mut kinds = KindCounts::default();
        let report = store.scan(hub, |item| match item {
            ScanItem::Record(_, record) => kinds.add(&record),
            ScanItem::Progress(bytes) => progress.inc(bytes),
            ScanItem::Checkpoint(..) => {}
        });
        let (summary_text, error) = summarize(&store, hub, &kinds, &report, &progress);
        let problems: Vec<_> = report.problems.iter().map(ToString::to_string).chain(error).collect();
        damage_count += problems.len();
        progress.suspend(|| {
            print(&summary_text)?;
            problems.iter().try_for_each(|damage| print(&format!("  damaged: {damage}")))
        })?;
    }
    progress.finish_and_clear();
    if damage_count > 0 {
        return Err(Failure::Runtime(anyhow::anyhow!("damaged places: {damage_count}")));
    }
    Ok(())
}

fn summary(hub: &HubName, kinds: &KindCounts, report: &HubReport) -> String {
    let mut text = format!("hub {hub}: {}", status_label(report));
    // Writing to a `String` cannot fail.
    if let Some(epoch) = report.epoch {
        let _ = write!(text, "\n  epoch {:032x}", epoch.0);
    }
    if report.is_backup {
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
    let _ = write!(text, "\n  records: {}{kinds}", HumanCount(record_count(report)));
    for segment in &report.segments {
        let _ = write!(
            text,
            "\n  segment {}: offsets {} to before {}, {} groups, {} of records in a file of {}",
            segment.file.file_name().unwrap_or_default().display(),
            segment.first.0,
            segment.end.0,
            HumanCount(segment.batches),
            HumanBytes(segment.record_bytes),
            HumanBytes(segment.file_bytes)
        );
    }
    text
}

fn record_count(report: &HubReport) -> u64 {
    report.segments.iter().map(|segment| segment.end.0 - segment.first.0).sum()
}

fn status_label(report: &HubReport) -> &'static str {
    if report.problems.is_empty() { "ok" } else { "damaged" }
}
