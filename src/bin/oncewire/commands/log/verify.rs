//! Decides whether a hub in a data directory is damaged.

use std::fmt;

use indicatif::{HumanCount, ProgressBar};
use oncewire::store::{HubReport, OfflineStore, StoreError};
use oncewire_protocol::wire::HubName;

use super::fold::{Verified, verify_hub};
use crate::process::block_on;
use crate::progress;

/// What is printed about a hub.
pub(super) struct Verdict {
    summary: String,
    /// What the hub has, if it has been folded.
    pub contents: Option<String>,
    /// Empty unless the hub is damaged.
    pub problems: Vec<String>,
}

impl Verdict {
    /// Returns a verdict with the problems of a hub's files.
    pub fn new(summary: String, report: &HubReport) -> Self {
        let problems = report.problems.iter().map(ToString::to_string).collect();
        Self {
            summary,
            contents: None,
            problems,
        }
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
    let Verified {
        sessions,
        contents,
        losses,
    } = match block_on(verify_hub(&store.log(hub, report))) {
        Ok(verified) => verified,
        Err(error) => {
            verdict
                .problems
                .push(format!("hub {hub} can't start: {error}"));
            return verdict;
        }
    };
    for loss in &losses {
        verdict.problems.push(loss.with_advice(hub));
    }
    if verdict.problems.is_empty() {
        let sessions = HumanCount(sessions);
        verdict.summary = format!("{summary}, {sessions} sessions: ok\n  {contents}");
        if report.can_open && report.lost_records() > 0 {
            let lost = HumanCount(report.lost_records());
            verdict.summary +=
                &format!("\n  {lost} of its records were lost earlier, with their messages");
        }
    } else if losses.is_empty() {
        verdict.summary +=
            ", but it can start without a repair, and its subscriptions lack nothing";
    }
    if let Some(problem) = &report.copy_problem {
        verdict.summary += &format!(
            "\n  the next start replaces the second copy of its subscriptions, which can't be read: {problem}"
        );
    }
    verdict.contents = Some(contents);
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
