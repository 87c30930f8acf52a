//! Checks the setting `deliveries_per_second`. The oracle has no token bucket: it counts the leases in every span of
//! time, whichever leaders gave them.

use oncewire_core::log::Time;

use super::queue::Queue;
use super::{Check, ensure};
use crate::coverage::Path;

/// The error that floating-point arithmetic may cause, in leases.
const ROUNDING_ERROR: f64 = 1e-6;

impl Queue {
    /// Checks that the rate allows the `count` leases of a record with the timestamp `planned_at`, and notes them.
    pub(super) fn check_pace(
        &mut self,
        count: usize,
        planned_at: Time,
        skew_ms: u64,
    ) -> Check<Option<Path>> {
        let Some(rate) = self.settings.deliveries_per_second else {
            return Ok(None);
        };
        // The leader may have planned the record before it knew of this rate.
        if self.had(|it| it.deliveries_per_second != Some(rate)) {
            return Ok(None);
        }
        self.paced_leases.push((planned_at, count));
        let saved_max = (rate.per_second() / 10.0).max(1.0);
        let mut total = 0;
        for (since, leased) in self.paced_leases.iter().rev() {
            total += leased;
            let span_ms = planned_at.0.saturating_sub(since.0) + skew_ms;
            let seconds = span_ms as f64 / 1_000.0;
            let allowed = saved_max + seconds * rate.per_second();
            ensure(
                total as f64 <= allowed + ROUNDING_ERROR,
                "leases are given faster than deliveries_per_second",
            )?;
        }
        Ok((count > 0).then_some(Path::LeasedAtRate))
    }
}
