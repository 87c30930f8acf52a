//! Checks the rewind of a client's join before the append (R4).

use super::check::RewindCheck;
use crate::hub::state::batch::Batch;
use crate::log::{Rewind, RewindError, RewindPlan};
use crate::wire::GroupName;

/// Returns true if `asked` continues a group that the session is in by its token. That needs no role, because the token
/// can get the same messages in a new session, with `oncewire_rewind`.
pub fn continues_token_group(batch: &Batch, group: &GroupName, asked: Option<&str>) -> bool {
    matches!(
        asked.map(Rewind::parse_in_join),
        Some(Ok(Rewind::Continued(_)))
    ) && batch.session.features.token.names(group)
        && batch.groups.contains(batch.session, group)
}

/// Returns the plan for the record of a join to `group`. `asked` is the request's `rewind` field. Fails if that is
/// malformed, and otherwise like [`RewindCheck::plan`].
///
/// A join with a rewind is the last of its batch, so the outbox already has the messages of all earlier rewinds.
pub fn plan_rewind(
    batch: &Batch,
    group: &GroupName,
    asked: Option<&str>,
) -> Result<Option<Box<RewindPlan>>, RewindError> {
    let asked = asked.map(Rewind::parse_in_join).transpose()?;
    let check = RewindCheck {
        state: batch.state,
        epoch: batch.epoch,
        now: batch.now,
        is_rule_change_waiting: batch.config.is_rule_change_waiting,
    };
    check.plan(
        asked,
        std::slice::from_ref(group),
        |_| true,
        || batch.session.outbox.lock().rewind_limits(),
        &batch.cost.checks,
    )
}
