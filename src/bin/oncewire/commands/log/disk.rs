//! `oncewire log` for a data directory. Except for a backup, no gateway may be using the directory.

use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context as _, anyhow};
use axum::http::Method;
use indicatif::{HumanBytes, HumanCount};
use oncewire::admin::api::responses::HubBackup;
use oncewire::admin::control;
use oncewire::store::{HubReport, OfflineStore, ScanItem, StoreError, StoreErrorCause, remove_hub};
use oncewire_protocol::wire::HubName;

use super::record_kinds::KindCounts;
use super::verify::{Verdict, reading_bar, verify};
use super::{Operation, repair};
use crate::failure::{Failure, print};
use crate::process::{block_on, owner};
use crate::progress::PolledBar;

/// Runs `operation` on the hub `hub_filter`, or on all hubs.
pub(super) fn run(
    directory: &Path,
    hub_filter: Option<&HubName>,
    operation: Operation,
) -> Result<(), Failure> {
    if operation.is_destructive() {
        owner::require_owner(directory, None)?;
    } else {
        owner::become_owner(directory, None)?;
    }
    match operation {
        Operation::Inspect | Operation::Verify => {
            scan_hubs(directory, hub_filter, operation == Operation::Verify)
        }
        Operation::Repair(options) => repair::run(directory, hub_filter, options),
        Operation::Remove => {
            let hub = hub_filter.context("no hub is specified")?;
            remove_hub(directory, hub)?;
            print(&format!("hub {hub}: removed"))
        }
    }
}

/// Backs up the data directory to an absolute path. If a running gateway has locked it, asks that gateway to write the backup.
/// Fails, but keeps the copy, if a hub is too damaged to be copied, or if the copy lacks something that a hub needs.
pub fn back_up(directory: &Path, destination: &Path) -> Result<(), Failure> {
    owner::prepare_backup(directory, destination)?;
    let progress = PolledBar::for_copy("backing up", directory, destination);
    let mut skipped_hubs = 0;
    let mut emptied_hubs = 0;
    let mut report_hub = |outcome: HubBackup| {
        let message = match outcome {
            // Its line is printed when the copy has been verified.
            HubBackup::BackedUp { .. } => return,
            HubBackup::Emptied { hub, loss } => {
                emptied_hubs += 1;
                format!("hub {hub}: backed up as its next start will leave it: {loss}")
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
            store.back_up(destination, |hub, outcome| {
                report_hub(HubBackup::new(hub, outcome))
            })?;
        }
        Err(StoreError {
            cause: StoreErrorCause::Locked(_),
            ..
        }) => {
            for outcome in request_backup(directory, destination)? {
                report_hub(outcome);
            }
        }
        Err(error) => return Err(error.into()),
    }
    drop(progress);
    conclude_backup(destination, skipped_hubs, emptied_hubs)
}

/// Verifies a backup, and prints the result. `skipped_hubs` have been left out of it, and `emptied_hubs` lack their messages.
pub(super) fn conclude_backup(
    destination: &Path,
    skipped_hubs: usize,
    emptied_hubs: usize,
) -> Result<(), Failure> {
    let damaged_hubs =
        verify_backup(destination).context("the backup is kept, but can't be verified")?;
    if skipped_hubs > 0 {
        print(&format!("the other hubs are in {}", destination.display()))?;
        return Err(anyhow!("damaged hubs left out of the backup: {skipped_hubs}").into());
    }
    if emptied_hubs > 0 {
        return Err(anyhow!("the backup is kept, but has emptied hubs: {emptied_hubs}").into());
    }
    if damaged_hubs > 0 {
        let destination = destination.display();
        return Err(anyhow!(
            "the backup in {destination} is kept, but has damaged hubs: {damaged_hubs}"
        )
        .into());
    }
    Ok(())
}

/// Verifies each hub of a backup, and prints what it has and lacks. Returns the number of hubs that are damaged.
fn verify_backup(directory: &Path) -> anyhow::Result<usize> {
    let store = OfflineStore::open(directory)?;
    let hubs = store.hubs(None)?;
    if hubs.is_empty() {
        tracing::warn!("the backup is empty, because the store has no hubs");
    }
    let mut damaged_hubs = 0;
    for hub in hubs {
        let report = store.scan(&hub, |_| {});
        let verdict = verify(&store, &hub, &report);
        if let Some(contents) = &verdict.contents {
            let _ = print(&format!("hub {hub}: backed up, {contents}"));
        }
        damaged_hubs += usize::from(!verdict.problems.is_empty());
        if !verdict.problems.is_empty() || report.lost_records() > 0 {
            let _ = print(&verdict.to_string());
        }
    }
    Ok(damaged_hubs)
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
    let mut damage_count = 0;
    for problem in store.directory_problems() {
        damage_count += 1;
        print(&format!("damaged: {problem}"))?;
    }
    if hubs.is_empty() {
        print("there are no hubs")?;
    }
    let progress = reading_bar(&store, &hubs)?;
    for hub in &hubs {
        let mut kinds = KindCounts::default();
        let report = store.scan(hub, |item| match item {
            ScanItem::Record(_, record) => kinds.add(&record),
            ScanItem::Progress(bytes) => progress.inc(bytes),
            ScanItem::Checkpoint(..) => {}
        });
        let verdict = if should_fold {
            verify(&store, hub, &report)
        } else {
            Verdict::new(describe(hub, &kinds, &report), &report)
        };
        damage_count += verdict.problems.len();
        progress.suspend(|| print(&verdict.to_string()))?;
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
            "\n  backup or repair: the next start begins a new epoch and ends all sessions"
        );
    }
    if report.is_unsynced {
        let _ = write!(
            text,
            "\n  may contain unsynced data: after a power loss, the hub keeps only its rules, subscriptions and revocations"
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
    let _ = write!(text, "\n  records: {}{kinds}", HumanCount(report.records()));
    if report.lost_records() > 0 {
        let _ = write!(
            text,
            "\n  lost records: {}",
            HumanCount(report.lost_records())
        );
    }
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
