//! Checks the rewind of a client's join before the append (R4).

use super::check::RewindCheck;
use crate::hub::state::batch::Batch;
use crate::log::{Rewind, RewindError, RewindPlan};
use crate::wire::GroupName;

/// Returns the plan for the record of a join to `group`. `asked` is the request's `rewind` field. Fails if that is
/// malformed, and otherwise like [`RewindCheck::plan`].
pub fn plan_rewind(
    batch: &Batch,
    group: &GroupName,
    asked: Option<&str>,
) -> Result<Option<Box<RewindPlan>>, RewindError> {
    let asked = asked.map(Rewind::parse).transpose()?;
    let is_rewound = asked.is_some() || !batch.groups.contains(batch.session, group);
    let check = RewindCheck {
        state: batch.state,
        epoch: batch.epoch,
        now: batch.now,
    };
    check.plan(
        asked,
        std::slice::from_ref(group),
        |_| is_rewound,
        || batch.session.outbox.lock().free_capacity(),
        &batch.cost.checks,
    )
}
