//! Checks that retries don't pass over a waiting message without end. The oracle does not track whose turn it is: it
//! counts the records in a row that lease only retries, although the next waiting message could have a lease.

use oncewire_core::log::{Assigned, Time};

use super::queue::{Queue, State};
use super::{Check, ensure};
use crate::coverage::Path;

/// The number of such records that may follow each other. It may be the turn of the retries, and the leader may have
/// planned a record before it knew that the message could have a lease.
const PASSES_MAX: u32 = 2;

impl Queue {
    /// Returns true if nothing but other leases keeps the message at the cursor from a record planned at `planned_at`.
    pub(super) fn has_first_attempt_due(&self, assigned: &Assigned, planned_at: Time) -> bool {
        let Some(next) = self.messages.values().find(|stored| stored.is_unreached()) else {
            return false;
        };
        matches!(next.state, State::Waiting)
            && !next.is_purged
            && self.is_next(next, assigned)
            && self.may_lease(next, planned_at)
    }

    /// Notes the leases of a record. `was_due` is the result of `has_first_attempt_due` before them.
    pub(super) fn check_fairness(&mut self, was_due: bool, given: Given) -> Check<Option<Path>> {
        if !was_due || given.has_first_attempt {
            self.passes = 0;
            return Ok(None);
        }
        if !given.has_ordinary_retry {
            return Ok(None);
        }
        self.passes += 1;
        ensure(
            self.passes <= PASSES_MAX,
            "a waiting message is passed over again and again",
        )?;
        Ok(Some(Path::PassedOverByRetry))
    }
}

/// The kinds of leases that one record has given.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Given {
    pub has_first_attempt: bool,
    /// Exclusive leases don't count, because most need not wait for a turn.
    pub has_ordinary_retry: bool,
}
