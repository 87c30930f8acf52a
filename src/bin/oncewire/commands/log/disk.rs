//! `oncewire log` for a data directory. Except for a backup, no gateway may be using the directory.

use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context as _, anyhow};
use axum::http::Method;
use indicatif::{HumanBytes, HumanCount, ProgressBar};
use oncewire::admin::api::responses::HubBackup;
use oncewire::admin::control;
use oncewire::store::{
    HubReport, OfflineStore, ScanItem, StoreError, StoreErrorCause, new_epoch, remove_hub,
};
use oncewire_protocol::wire::HubName;

use super::fold::verify_hub;
use super::record_kinds::KindCounts;
use super::{NEW_EPOCH_MESSAGE, Operation};
use crate::failure::{Failure, print};
use crate::process::block_on;
use crate::progress::{self, PolledBar};

/// Runs `operation` on the hub `hub_filter`, or on all hubs.
pub(super) fn run(
    directory: &Path,
    hub_filter: Option<&HubName>,
    operation: Operation,
) -> Result<(), Failure> {
    match operation {
        Operation::Inspect | Operation::Verify => {
            scan_hubs(directory, hub_filter, operation == Operation::Verify)
        }
        Operation::NewEpoch { keep_data } => start_new_epoch(directory, hub_filter, keep_data),
        Operation::Remove => {
            let hub = hub_filter.context("no hub is specified")?;
            remove_hub(directory, hub)?;
            print(&format!("hub {hub}: removed"))
        }
    }
}

/// Checks that a hub's log can be folded, and that its subscriptions have all their messages. `report` is the
/// result of an earlier `OfflineStore::scan` of the hub's files.
///
/// Returns a summary line, and the problems that `report` does not list.
fn verify(store: &OfflineStore, hub: &HubName, report: &HubReport) -> (String, Vec<String>) {
    let records = HumanCount(record_count(report));
    let checkpoints = HumanCount(report.checkpoints);
    let summary = format!("hub {hub}: {records} records, {checkpoints} checkpoints");
    let damaged = format!("{summary}: damaged");
    if report.epoch.is_none() {
        return (damaged, Vec::new());
    }
    // Fold even if segments are damaged: if they are older than the checkpoints, they cost only messages.
    let is_intact = report.problems.is_empty();
    match block_on(verify_hub(hub, &store.log(hub, report))) {
        Ok((sessions, losses)) if is_intact && losses.is_empty() => {
            let sessions = HumanCount(sessions);
            (format!("{summary}, {sessions} sessions: ok"), Vec::new())
        }
        Ok((_, losses)) => (damaged, losses),
        Err(error) if is_intact => (
            damaged,
            vec![format!("the checkpoints of hub {hub}: {error}")],
        ),
        Err(_) => (damaged, Vec::new()),
    }
}

/// Starts a new epoch for the selected hubs and deletes their data. With `keep_data`, the data stays and the
/// epoch changes when a gateway next starts.
fn start_new_epoch(
    directory: &Path,
    hub_filter: Option<&HubName>,
    keep_data: bool,
) -> Result<(), Failure> {
    let hubs = new_epoch(directory, hub_filter, keep_data)?;
    let deferred_message = "the next start begins a new epoch; earlier sessions can't resume";
    let message = if keep_data {
        deferred_message
    } else {
        NEW_EPOCH_MESSAGE
    };
    for hub in &hubs {
        print(&format!("hub {hub}: {message}"))?;
    }
    if hubs.is_empty() {
        print("there are no hubs")
    } else {
        Ok(())
    }
}

/// Backs up the data directory. If a running gateway has locked it, asks that gateway to write the backup.
/// Damaged hubs are left out, and the command then fails after it has backed up the other hubs.
pub fn back_up(directory: &Path, destination: &Path) -> Result<(), Failure> {
    // Make the path absolute, because the gateway may have a different working directory.
    let destination = std::path::absolute(destination)?;
    let progress = PolledBar::for_backup(directory, &destination);
    let mut skipped_hubs = 0;
    let mut report_hub = |outcome: HubBackup| {
        let message = match outcome {
            HubBackup::BackedUp { hub, records } => {
                format!("hub {hub}: backed up, {} records", HumanCount(records))
            }
            HubBackup::Skipped { hub, reason } => {
                skipped_hubs += 1;
                format!("hub {hub}: skipped: {reason}")
            }
        };
        // A failure to print must not abort the backup.
        let _ = progress.bar.suspend(|| print(&message));
    };
    match OfflineStore::open(directory) {
        Ok(store) => {
            store.back_up(&destination, |hub, outcome| {
                report_hub(HubBackup::new(hub, outcome))
            })?;
        }
        Err(StoreError {
            cause: StoreErrorCause::Locked(_),
            ..
        }) => {
            for outcome in request_backup(directory, &destination)? {
                report_hub(outcome);
            }
        }
        Err(error) => return Err(error.into()),
    }
    drop(progress);
    if skipped_hubs > 0 {
        return Err(anyhow!("damaged hubs left out of the backup: {skipped_hubs}").into());
    }
    print(&format!(
        "backed up to {}; starting from it begins a new epoch, and earlier sessions can't resume",
        destination.display()
    ))
}

/// Asks the gateway that uses `directory` for a backup, and waits until it is complete.
fn request_backup(directory: &Path, destination: &Path) -> anyhow::Result<Vec<HubBackup>> {
    let destination = destination
        .to_str()
        .context("the backup path is not valid UTF-8")?;
    let query = [("to", destination)];
    block_on(async { Ok(control::call(directory, Method::POST, "backups", &query).await?) })
}

/// Reads the files of the hub `hub_filter`, or of all hubs. Fails if any hub is damaged.
///
/// - Without `should_fold` (`log inspect`), prints a description of each hub's files.
/// - With `should_fold` (`log verify`), also folds each hub's log and reads its backlogs, and prints only a
///   summary and any damage.
fn scan_hubs(
    directory: &Path,
    hub_filter: Option<&HubName>,
    should_fold: bool,
) -> Result<(), Failure> {
    let store = OfflineStore::open(directory)?;
    let hubs = store.hubs(hub_filter)?;
    if hubs.is_empty() {
        return print("there are no hubs");
    }
    let progress = reading_bar(&store, &hubs)?;
    let mut damage_count = 0;
    for hub in &hubs {
        let mut kinds = KindCounts::default();
        let report = store.scan(hub, |item| match item {
            ScanItem::Record(_, record) => kinds.add(&record),
            ScanItem::Progress(bytes) => progress.inc(bytes),
            ScanItem::Checkpoint(..) => {}
        });
        let (summary, more_problems) = if should_fold {
            verify(&store, hub, &report)
        } else {
            (describe(hub, &kinds, &report), Vec::new())
        };
        let problems: Vec<_> = report
            .problems
            .iter()
            .map(ToString::to_string)
            .chain(more_problems)
            .collect();
        damage_count += problems.len();
        progress.suspend(|| {
            print(&summary)?;
            for damage in &problems {
                print(&format!("  damaged: {damage}"))?;
            }
            Ok::<_, Failure>(())
        })?;
    }
    progress.finish_and_clear();
    if damage_count > 0 {
        return Err(anyhow!("damaged locations: {damage_count}").into());
    }
    Ok(())
}

/// Describes a hub's epoch, checkpoints, pages, records and segments.
fn describe(hub: &HubName, kinds: &KindCounts, report: &HubReport) -> String {
    let verdict = if report.problems.is_empty() {
        "ok"
    } else {
        "damaged"
    };
    let mut text = format!("hub {hub}: {verdict}");
    // Writing to a `String` cannot fail.
    if let Some(epoch) = report.epoch {
        let _ = write!(text, "\n  epoch {:032x}", epoch.0);
    }
    if report.is_backup {
        let _ = write!(
            text,
            "\n  backup: the next start begins a new epoch and ends all sessions"
        );
    }
    if report.is_unsynced {
        let _ = write!(
            text,
            "\n  may contain unsynced data: the hub starts empty after a power loss"
        );
    }
    let _ = write!(
        text,
        "\n  checkpoints: {}, {} in a file of {}",
        HumanCount(report.checkpoints),
        HumanBytes(report.checkpoint_bytes),
        HumanBytes(report.meta_file_bytes)
    );
    let _ = write!(
        text,
        "\n  pages of subscriptions: {}, {}",
        HumanCount(report.pages),
        HumanBytes(report.page_bytes)
    );
    let _ = write!(
        text,
        "\n  records: {}{kinds}",
        HumanCount(record_count(report))
    );
    for segment in &report.segments {
        let _ = write!(
            text,
            "\n  segment {}: offsets {}..{}, {} record batches, {} of records in a file of {}",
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
    report
        .segments
        .iter()
        .map(|segment| segment.end.0 - segment.first.0)
        .sum()
}

/// Returns a progress bar over the bytes in the files of `hubs`.
pub(super) fn reading_bar(store: &OfflineStore, hubs: &[HubName]) -> Result<ProgressBar, Failure> {
    let mut bytes = 0;
    for hub in hubs {
        bytes += store.file_bytes(hub)?;
    }
    Ok(progress::new_bar("reading", bytes))
}
