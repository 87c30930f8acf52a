//! Writes `Report` records, which log the facts that only this gateway has seen: confirmations (ranges of
//! requests whose acks have reached the client, so that the retry guard may forget them), the fingerprints that have
//! expired, and the number of duplicates that were answered without a record. No request waits for a report, so the
//! facts are collected for a while first.

pub mod pending;

use crate::hub::base::proposals::Purpose;
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::hub::state::context::LiveContext;
use crate::log::{AckRecord, Body, Confirmation, FingerprintExpiry};
use pending::in_flight;

/// The time for which facts are collected, in milliseconds. A crash loses the facts that have not been
/// written yet.
pub const REPORT_DELAY_MS: u64 = 500;
/// The maximum number of confirmations in one report.
const CONFIRMATIONS_MAX: usize = 4096;
/// The maximum number of expiries in one report.
const EXPIRIES_MAX: usize = 512;
/// A report is also full once the ack windows of its expiries have this many entries, because it is applied without a
/// break (R15).
const EXPIRY_ENTRIES_MAX: usize = 50_000;

/// Proposes the next report once `REPORT_DELAY_MS` has passed. Restarts the timer instead if an earlier
/// report is still in flight.
pub fn on_timer(ctx: &mut LiveContext) {
    ctx.shared.reports.has_timer = false;
    if !ctx.shared.reports.is_empty() && !propose_unless_in_flight(ctx) {
        set_timer(ctx);
    }
}

/// Counts, for the next report, a duplicate request that was answered without a record.
pub fn count_duplicate(ctx: &mut LiveContext) {
    ctx.shared.reports.next.suppressed += 1;
    set_timer(ctx);
}

/// Adds a confirmation to the next report. A report that is full is appended at once.
pub fn add_confirmation(ctx: &mut LiveContext, confirmation: Confirmation) {
    ctx.shared.reports.next.confirmations.push(confirmation);
    if ctx.shared.reports.next.confirmations.len() >= CONFIRMATIONS_MAX {
        flush(ctx);
    }
    set_timer(ctx);
}

/// Adds an expiry, in an ack window of `entries` entries, to the next report. A report that is full is appended at once.
pub fn add_expiry(ctx: &mut LiveContext, expiry: FingerprintExpiry, entries: usize) {
    let reports = &mut ctx.shared.reports;
    reports.next.expiries.push(expiry);
    reports.expiry_entries += entries;
    if reports.next.expiries.len() >= EXPIRIES_MAX || reports.expiry_entries >= EXPIRY_ENTRIES_MAX {
        flush(ctx);
    }
    set_timer(ctx);
}

/// Proposes the next report now (asks the driver to append it), unless it is empty.
pub fn flush(ctx: &mut LiveContext) {
    if !ctx.shared.reports.is_empty() {
        propose(ctx);
    }
}

/// Proposes the next report, even if it is empty, unless another is in flight: reports would otherwise pile
/// up during a store outage. Returns false if another report is in flight.
pub fn propose_unless_in_flight(ctx: &mut LiveContext) -> bool {
    let is_free = in_flight(ctx.proposals).next().is_none();
    if is_free {
        propose(ctx);
    }
    is_free
}

/// Proposes the next report, and starts collecting a new one. The report is discarded if the hub is not
/// live: this boot's start record has not taken effect yet, or the log has declared the boot gone.
fn propose(ctx: &mut LiveContext) {
    let report = std::mem::take(&mut ctx.shared.reports.next);
    ctx.shared.reports.expiry_entries = 0;
    if ctx.role.is_live() {
        ctx.propose(Body::Ack(AckRecord::Report(report)), Purpose::Background);
    }
}

fn set_timer(ctx: &mut LiveContext) {
    if !ctx.shared.reports.has_timer {
        ctx.shared.reports.has_timer = true;
        ctx.timers.set(
            ctx.now.plus_ms(REPORT_DELAY_MS),
            Timer::Feature(FeatureTimer::Report),
        );
    }
}
