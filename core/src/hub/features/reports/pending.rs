//! The facts that a hub has yet to write to the log in a `Report` record.

use crate::hub::base::proposals::Proposals;
use crate::log::{AckRecord, Body, Report};

/// The facts collected for a hub's next `Report` record.
#[derive(Debug, Default)]
pub struct Reports {
    pub(super) next: Report,
    /// The number of entries in the ack windows that the expiries of `next` change.
    pub(super) expiry_entries: usize,
    /// True while a timer is set to append `next`.
    pub(super) has_timer: bool,
}

impl Reports {
    /// Returns true if there is nothing to report.
    pub fn is_empty(&self) -> bool {
        self.next == Report::default()
    }

    /// Returns the number of duplicate requests in the next report and in the reports that are being
    /// appended. `proposals` holds the hub's records that are being appended.
    pub fn unlogged_duplicates(&self, proposals: &Proposals) -> u64 {
        self.next.suppressed
            + in_flight(proposals)
                .map(|report| report.suppressed)
                .sum::<u64>()
    }
}

/// Iterates over the reports that are being appended.
pub(super) fn in_flight(proposals: &Proposals) -> impl Iterator<Item = &Report> {
    proposals.values().filter_map(|proposal| {
        let Body::Ack(AckRecord::Report(report)) = &proposal.record.body else {
            return None;
        };
        Some(report)
    })
}
