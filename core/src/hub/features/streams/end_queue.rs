//! The ends of streams that the gateway itself has decided on. Thousands may be due at once, and each has a fan-out, so
//! only a few are appended at a time (R15), and their publishers take turns.
//!
//! An end names its stream's start and next part. So the fold ignores one that has become outdated while it waited.

use std::collections::{BTreeMap, VecDeque};

use crate::hub::base::proposals::Purpose;
use crate::hub::state::context::{LiveContext, RecordOptions};
use crate::hub::state::debts::{MESSAGE_COST, QUANTUM, delivery_cost};
use crate::log::{Body, MessageRecord, Streamed};
use crate::session::{Load, LoadShare, Principal};

/// The ends that wait or are being appended. An open stream has at most one.
#[derive(Debug, Default)]
pub struct EndQueue {
    waiting: BTreeMap<Principal, VecDeque<Streamed>>,
    /// The keys of `waiting`, in the order of their turns.
    turns: VecDeque<Principal>,
    /// The cost of the records in flight. Another is proposed while it is below `QUANTUM`.
    load: Load,
    /// The records in flight, by their `AppendKey::counter`.
    in_flight: BTreeMap<u64, LoadShare>,
}

impl EndQueue {
    /// Drops the ends that have not been proposed.
    pub fn drop_waiting(&mut self) {
        self.waiting.clear();
        self.turns.clear();
    }

    fn pop(&mut self) -> Option<Streamed> {
        let principal = self.turns.pop_front()?;
        let ends = self.waiting.get_mut(&principal)?;
        let end = ends.pop_front();
        if ends.is_empty() {
            self.waiting.remove(&principal);
        } else {
            self.turns.push_back(principal);
        }
        end
    }
}

/// Proposes `end` in the turn of its stream's publisher.
pub fn push(ctx: &mut LiveContext, end: Streamed) {
    let principal = Principal::of_stream(&end.stream);
    let queue = &mut ctx.shared.stream_ends;
    let ends = queue.waiting.entry(principal).or_default();
    if ends.is_empty() {
        queue.turns.push_back(principal);
    }
    ends.push_back(end);
    propose_waiting(ctx);
}

/// Continues after this gateway's record with this `counter` has been read back.
pub fn on_resolved(ctx: &mut LiveContext, counter: u64) {
    ctx.shared.stream_ends.in_flight.remove(&counter);
    propose_waiting(ctx);
}

fn propose_waiting(ctx: &mut LiveContext) {
    while ctx.shared.stream_ends.load.get() < QUANTUM
        && let Some(end) = ctx.shared.stream_ends.pop()
    {
        let members = ctx.sessions.groups().get(&end.stream.options.group);
        let cost = MESSAGE_COST + delivery_cost(members.map_or(0, |members| members.len()));
        let queue = &mut ctx.shared.stream_ends;
        queue
            .in_flight
            .insert(ctx.proposer.next_counter(), queue.load.add(cost));

        let session = end.stream.connection_id.as_ref();
        let is_held = session.is_some_and(|id| ctx.sessions.key_if_held_by(id, ctx.boot).is_some());
        let options = RecordOptions {
            is_from_leader: !is_held,
            ..RecordOptions::default()
        };
        let body = Body::Message(MessageRecord::Streamed(end));
        ctx.propose_with(body, options, Purpose::Background);
    }
}
