//! The hooks of invocations.

use std::sync::Arc;

use crate::hub::base::ids::SessionKey;
use crate::hub::base::proposals::FeaturePurpose;
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::features::hooks::Feature;
use crate::hub::state::context::LiveContext;
use crate::session::MemoryBudget;

/// Continues a session's invocations. Their state is in the sessions.
#[derive(Debug)]
pub struct InvocationUpkeep;

impl Feature for InvocationUpkeep {
    fn new(_: &Arc<MemoryBudget>) -> Self {
        Self
    }

    fn on_outcome(
        &mut self,
        ctx: &mut LiveContext,
        purpose: FeaturePurpose,
        validated: Option<&ValidatedRecord>,
    ) {
        if let FeaturePurpose::Invoke(key, invocation) = purpose {
            let took_effect = validated.is_some_and(ValidatedRecord::takes_effect);
            super::on_resolved(ctx, key, invocation, took_effect);
        }
    }

    fn on_ownership_changed(ctx: &mut LiveContext, key: SessionKey) {
        super::start_waiting(ctx, key);
    }
}
