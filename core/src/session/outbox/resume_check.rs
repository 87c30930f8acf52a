//! Checks the first sequence ack of a session that has outlived its gateway or moved to another one.
//!
//! If the log was rolled back but kept its epoch, as after restoring a disk snapshot, old reconnection tokens
//! stay valid (R12). The log then assigns sequence ids a second time, and the client drops the new messages
//! as duplicates. The only sign of this is the client's ack: it has an id that the log had not assigned
//! before the resume, and that this gateway has not sent since.
//!
//! Azure's client libraries send a sequence ack only after a message has arrived, and then after a delay. It
//! names the highest id that they have ever seen. If this gateway sent new messages up to that id during the
//! delay, the ack would look valid. So where a rollback is possible, the gateway sends one message to prompt
//! an ack, and any others that the client may already have seen. It withholds further new messages until the
//! ack arrives. The wait ends without an ack after `FIRST_ACK_WAIT_MS`, or if the outbox is half full or
//! closing.

use crate::log::Time;
use crate::wire::SequenceId;

/// The longest time that new messages wait for the first ack, in milliseconds. The JavaScript and Python
/// clients acknowledge within one second.
pub const FIRST_ACK_WAIT_MS: u64 = 1_500;
/// The same for a client that is known to acknowledge slowly. The Java client does so every five seconds.
const SLOW_FIRST_ACK_WAIT_MS: u64 = 7_500;

/// Validates a session's first sequence ack after a resume, and may withhold new messages while waiting for
/// it.
#[derive(Debug)]
pub(super) struct ResumeCheck {
    /// The highest id that the client can have seen, unless the log was rolled back: the last id assigned
    /// before the check started, or the highest one sent since.
    valid_id_max: SequenceId,
    state: State,
    /// The longest time that new messages wait for the first ack, in milliseconds.
    wait_ms: u64,
}

/// The progress of the check.
///
/// ```text
/// Unsent          --> Waiting   a message is sent
/// Waiting         --> Passive   the wait times out, or the outbox is half full or closing
/// any state       --> Failed    the client acknowledges an id above `valid_id_max`
/// Waiting, Failed --> Unsent    the session gets a new socket
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// No message has been sent on this socket, so the client has nothing to acknowledge yet.
    Unsent,
    /// Messages with an id above `valid_id_max` are withheld until this time.
    Waiting(Time),
    /// Nothing is withheld, but the first ack is still checked.
    Passive,
    /// The client has acknowledged an id above `valid_id_max`. The session is about to end.
    Failed,
}

impl ResumeCheck {
    /// Starts a check. `valid_id_max` is the last id assigned so far. `should_withhold` is false if the log
    /// can't have been rolled back unnoticed.
    pub(super) fn new(valid_id_max: SequenceId, should_withhold: bool) -> Self {
        let state = if should_withhold {
            State::Unsent
        } else {
            State::Passive
        };
        Self {
            valid_id_max,
            state,
            wait_ms: FIRST_ACK_WAIT_MS,
        }
    }

    /// Waits longer for the first ack.
    pub(super) fn expect_slow_ack(&mut self) {
        self.wait_ms = SLOW_FIRST_ACK_WAIT_MS;
    }

    /// Restarts the check for a new socket, unless the check is already `Passive`.
    pub(super) fn on_attach(&mut self) {
        if self.state != State::Passive {
            self.state = State::Unsent;
        }
    }

    /// Returns true if the message may be sent now, and then counts it as sent. The caller sets `is_urgent`
    /// if the outbox is half full or closing, which ends the wait.
    pub(super) fn try_send(&mut self, now: Time, id: SequenceId, is_urgent: bool) -> bool {
        match self.state {
            State::Unsent => self.state = State::Waiting(now.plus_ms(self.wait_ms)),
            State::Waiting(until) if is_urgent || now >= until => self.state = State::Passive,
            State::Waiting(_) | State::Failed if id > self.valid_id_max => return false,
            State::Waiting(_) | State::Failed | State::Passive => {}
        }
        self.valid_id_max = self.valid_id_max.max(id);
        true
    }

    /// Returns the time at which withheld messages are sent even without an ack, or `None` if the state is
    /// not `Waiting`.
    pub(super) fn deadline(&self) -> Option<Time> {
        match self.state {
            State::Waiting(until) => Some(until),
            State::Unsent | State::Passive | State::Failed => None,
        }
    }

    /// Checks an acknowledged id. Returns false if the client can't have received it from this log. After one
    /// such id, every later ack on the same socket is rejected too.
    pub(super) fn verify(&mut self, id: SequenceId) -> bool {
        if id > self.valid_id_max {
            self.state = State::Failed;
        }
        self.state != State::Failed
    }
}
