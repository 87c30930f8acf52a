//! Decides whether a hub in a data directory is damaged.

use std::fmt;

use indicatif::{HumanCount, ProgressBar};
use oncewire::store::{HubReport, OfflineStore, StoreError};
use oncewire_protocol::wire::HubName;

use super::fold::verify_hub;
use crate::process::block_on;
use crate::progress;

/// What is printed about a hub.
pub(super) struct Verdict {
    summary: String,
    /// Empty unless the hub is damaged.
    pub problems: Vec<String>,
}

impl Verdict {
    /// Returns a verdict with the problems of a hub's files.
    pub fn new(summary: String, report: &HubReport) -> Self {
        let problems = report.problems.iter().map(ToString::to_string).collect();
        Self { summary, problems }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary)?;
        for problem in &self.problems {
            write!(f, "\n  damaged: {problem}")?;
        }
        Ok(())
    }
}

/// Checks that a hub's log can be folded, and that its subscriptions have all their messages. `report` is the result of
/// an earlier `OfflineStore::scan` of the hub's files.
pub(super) fn verify(store: &OfflineStore, hub: &HubName, report: &HubReport) -> Verdict {
    let records = HumanCount(report.records());
    let checkpoints = HumanCount(report.checkpoints);
    let summary = format!("hub {hub}: {records} records, {checkpoints} checkpoints");
    let mut verdict = Verdict::new(format!("{summary}: damaged"), report);
    if !report.can_open && (report.epoch.is_none() || !report.problems.is_empty()) {
        return verdict;
    }
    match block_on(verify_hub(hub, &store.log(hub, report))) {
        Ok((sessions, losses)) if losses.is_empty() && report.problems.is_empty() => {
            verdict.summary = format!("{summary}, {} sessions: ok", HumanCount(sessions));
            if report.can_open && report.lost_records() > 0 {
                let lost = HumanCount(report.lost_records());
                verdict.summary +=
                    &format!("\n  {lost} of its records were lost earlier, with their messages");
            }
        }
        Ok((_, losses)) if losses.is_empty() => {
            verdict.summary +=
                ", but it can start without a repair, and its subscriptions lack nothing";
        }
        Ok((_, losses)) => verdict.problems.extend(losses),
        Err(error) => verdict
            .problems
            .push(format!("hub {hub} can't start: {error}")),
    }
    verdict
}

/// Returns a progress bar over the bytes in the files of `hubs`.
pub(super) fn reading_bar(
    store: &OfflineStore,
    hubs: &[HubName],
) -> Result<ProgressBar, StoreError> {
    let mut bytes = 0;
    for hub in hubs {
        bytes += store.file_bytes(hub)?;
    }
    Ok(progress::new_bar("reading", bytes))
}
