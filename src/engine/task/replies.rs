//! Paces the large replies of event handlers.
//!
//! The hub appends a reply as soon as it gets it, and a handler can answer faster than the store writes. So the replies
//! that are being appended are a pool, whose largest holder waits. To the hub, that looks like a slower handler.

use std::collections::VecDeque;
use std::sync::Arc;

use oncewire_protocol::hub::{CallId, HandlerResponse, Input};
use oncewire_protocol::session::{Account, Charge, Pool};

/// The size of a hub's replies in flight at which their largest holder waits, in bytes.
pub(crate) const REPLIES_BYTES_MAX: usize = 8 << 20;
/// Smaller replies never wait, in bytes.
pub(super) const LARGE_REPLY_BYTES_MIN: usize = 4 << 10;

/// A response whose reply has at least `LARGE_REPLY_BYTES_MIN` bytes.
pub(super) struct LargeReply {
    pub call: CallId,
    pub response: HandlerResponse,
    pub account: Account,
    pub bytes: usize,
    /// Counts the reply against the memory for handlers' responses, which limits how many can wait.
    pub _memory: Option<Charge>,
}

/// The large replies of one hub.
pub(super) struct Replies {
    in_flight: Arc<Pool>,
    waiting: VecDeque<LargeReply>,
    /// The charges of the replies that the hub has got in this turn.
    charges: Vec<Arc<Charge>>,
}

impl Replies {
    pub(super) fn new() -> Self {
        Self {
            in_flight: Pool::new(REPLIES_BYTES_MAX),
            waiting: VecDeque::new(),
            charges: Vec::new(),
        }
    }

    /// Returns the input for a reply that has just arrived, unless it must wait. Call `pop_waiting` first, until it
    /// returns `None`.
    pub(super) fn push(&mut self, reply: LargeReply) -> Option<Input> {
        if self.in_flight.admits(reply.account, 1) {
            return Some(self.admit(reply));
        }
        self.waiting.push_back(reply);
        None
    }

    /// Returns true if a reply waits, and there is room for it now.
    pub(super) fn is_ready(&self) -> bool {
        !self.waiting.is_empty() && self.in_flight.used() < REPLIES_BYTES_MAX
    }

    /// Returns the input for the reply that has waited longest, if there is room for it now.
    pub(super) fn pop_waiting(&mut self) -> Option<Input> {
        if !self.is_ready() {
            return None;
        }
        let reply = self.waiting.pop_front()?;
        Some(self.admit(reply))
    }

    fn admit(&mut self, reply: LargeReply) -> Input {
        let charge = self.in_flight.charge(reply.account, reply.bytes);
        self.charges.push(Arc::new(charge));
        Input::CallDone {
            call: reply.call,
            response: Ok(reply.response),
        }
    }

    /// Returns the charges of this turn's replies. Each append of the turn must keep them until it has finished.
    pub(super) fn charges(&self) -> Vec<Arc<Charge>> {
        self.charges.clone()
    }

    /// Leaves this turn's charges to its appends.
    pub(super) fn end_turn(&mut self) {
        self.charges.clear();
    }
}
