//! Keeps a refused publish refused once a later one has *overtaken* it (R7).
//!
//! Say that "first" is forbidden, the right is granted, "second" succeeds, and both acks are lost with the socket. The client
//! sends both again, and "first" would now follow "second". So the record of "second" lists the ack id of "first", and the
//! session refuses the next copy of that on each later socket.
//!
//! A client that has seen the refusal may try again as usual. All this applies only to extended sessions.

pub mod session;

use std::sync::Arc;

use super::hooks::Feature;
use crate::hub::state::context::ApplyContext;
use crate::session::MemoryBudget;

/// The cost of looking for an ack id in a session's lists, in steps.
const ACK_ID_STEPS: usize = 4;

/// Applies the lists in records.
#[derive(Debug)]
pub struct OvertakenUpkeep;

impl Feature for OvertakenUpkeep {
    fn new(_: &Arc<MemoryBudget>) -> Self {
        Self
    }

    #[inline]
    fn finish_record(&mut self, ctx: &mut ApplyContext) {
        let record = ctx.record;
        if record.overtaken.is_empty() {
            return;
        }
        ctx.update_session(|session| {
            let refusals = session.features.refusals.get_or_insert_default();
            refusals.on_overtaken(&record.overtaken);
        });
        ctx.sessions
            .add_steps(record.overtaken.len() * ACK_ID_STEPS);
    }
}
