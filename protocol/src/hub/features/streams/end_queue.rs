//! The ends of streams that the gateway itself has decided on. Thousands may be due at once, and each has a fan-out, so
//! only a few are appended at a time (R15).
//!
//! An end names its stream's start and next part. So the fold ignores one that has become outdated while it waited.

use std::collections::{BTreeSet, VecDeque};

use crate::hub::base::proposals::Purpose;
use crate::hub::state::context::{LiveContext, RecordOptions};
use crate::log::{Body, MessageRecord, Streamed};

/// The maximum number of a hub's own ends of streams that are being appended.
pub const STREAM_ENDS_IN_FLIGHT_MAX: usize = 128;

/// The ends that wait or are being appended. An open stream has at most one.
#[derive(Debug, Default)]
pub struct EndQueue {
    waiting: VecDeque<Streamed>,
    /// The `AppendKey::counter` of each record in flight.
    in_flight: BTreeSet<u64>,
}

/// Proposes `end`, after those that already wait.
pub fn push(ctx: &mut LiveContext, end: Streamed) {
    ctx.shared.stream_ends.waiting.push_back(end);
    propose_waiting(ctx);
}

/// Continues after this gateway's record with this `counter` has been read back.
pub fn on_resolved(ctx: &mut LiveContext, counter: u64) {
    if ctx.shared.stream_ends.in_flight.remove(&counter) {
        propose_waiting(ctx);
    }
}

fn propose_waiting(ctx: &mut LiveContext) {
    while ctx.shared.stream_ends.in_flight.len() < STREAM_ENDS_IN_FLIGHT_MAX
        && let Some(end) = ctx.shared.stream_ends.waiting.pop_front()
    {
        let session = end.stream.connection_id.as_ref();
        let is_held = session.is_some_and(|id| ctx.sessions.key_if_held_by(id, ctx.boot).is_some());
        let options = RecordOptions {
            is_from_leader: !is_held,
            ..RecordOptions::default()
        };
        ctx.shared
            .stream_ends
            .in_flight
            .insert(ctx.proposer.next_counter());
        let body = Body::Message(MessageRecord::Streamed(end));
        ctx.propose_with(body, options, Purpose::Background);
    }
}
