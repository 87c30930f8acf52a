//! Learns from a lost session's tombstone which of its unanswered publishes were executed, so that the others can
//! be sent in the next session.
//!
//! To ask for the tombstone is to resume. So the client keeps a session that has ended until the gateway has
//! refused a resume, with or without a tombstone.
//!
//! A request that ends sessions itself would be sent for ever. So if the gateway has closed a socket because of a
//! frame, no request that was sent in that session goes to the next one.

use super::requests::{PendingRequest, RequestKind};
use super::{Client, Outcome, Output};
use crate::wire::{AckError, CloseCode, ErrorName, Tombstone, decode_upstream};

/// The close codes with which the gateway ends a session because of a frame.
const BAD_FRAME_CODES: [u16; 3] = [
    CloseCode::WrongFrameType as u16,
    CloseCode::InvalidMessage as u16,
    CloseCode::MessageTooLarge as u16,
];

/// What the client has learned about the end of its session. It is void if the session goes on after all.
#[derive(Debug, Default)]
pub(super) struct Ending {
    /// True once a socket was closed with 1008, so that the next resume is made only to ask.
    is_asking: bool,
    /// True if a socket was closed because of one of the client's frames.
    is_frame_at_fault: bool,
    tombstone: Option<Tombstone>,
}

impl Ending {
    pub(super) fn has_tombstone(&self) -> bool {
        self.tombstone.is_some()
    }
}

impl Client {
    /// Returns true if a tombstone could decide a request that would otherwise have an unknown outcome.
    pub(super) fn needs_tombstone(&self) -> bool {
        let mut requests = self.requests.iter();
        self.settings.use_tombstones
            && requests.any(|(_, pending)| pending.is_in_doubt() && is_covered(pending))
    }

    /// Keeps the tombstone until the socket is closed.
    pub(super) fn on_tombstone(&mut self, tombstone: Tombstone) {
        if self.settings.use_tombstones && self.session.is_some() {
            self.ending.tombstone = Some(tombstone);
        }
    }

    /// Notes the code with which the gateway has closed a socket, and returns true if a resume is of no use.
    ///
    /// After 1008 no resume can succeed, and after 4001 only a renewal can, which this client does not make. But a
    /// socket that was attached gets no tombstone, and may be closed before its first frame, just like a refused
    /// resume. So only the second 1008 in a row shows that there is none. The client asks even if no request is unanswered,
    /// because a session that has left no tombstone is a sign of a rollback.
    pub(super) fn note_close_code(&mut self, code: u16) -> bool {
        self.ending.is_frame_at_fault |= BAD_FRAME_CODES.contains(&code);
        if code == CloseCode::TokenRefused as u16 {
            return !self.settings.use_tombstones;
        }
        if code != CloseCode::PolicyViolation as u16 {
            return false;
        }
        let was_asking = std::mem::replace(&mut self.ending.is_asking, true);
        was_asking || !self.settings.use_tombstones
    }

    /// Completes the requests that the end of the session decides.
    pub(super) fn apply_ending(&mut self) {
        let ending = std::mem::take(&mut self.ending);
        if let Some(tombstone) = ending.tombstone {
            self.apply_tombstone(&tombstone);
        }
        if ending.is_frame_at_fault && self.settings.use_tombstones {
            self.refuse_unexecuted();
        }
    }

    /// Completes the requests that were executed, and marks those that can be sent again as not executed.
    fn apply_tombstone(&mut self, tombstone: &Tombstone) {
        for position in self.requests.positions() {
            let Some(pending) = self.requests.get_mut(position) else {
                continue;
            };
            if !pending.is_in_doubt() || !is_covered(pending) {
                continue;
            }
            match tombstone.was_executed(pending.ack_id) {
                Some(true) => self.complete_request(position, Outcome::Done),
                Some(false) if pending.kind == RequestKind::Settlement => {
                    // After `Stale`, a worker leaves a job to its next attempt.
                    let message =
                        "The session ended before the job was settled. The request had no effect.";
                    self.complete_request(position, refusal(ErrorName::Stale, message));
                }
                Some(false) => pending.mark_not_executed(),
                None => {}
            }
        }
    }

    /// Fails the requests that were sent in the session, and that it is known not to have executed.
    fn refuse_unexecuted(&mut self) {
        for position in self.requests.positions() {
            let Some(pending) = self.requests.get_mut(position) else {
                continue;
            };
            if pending.is_sent && !pending.is_in_doubt() {
                let message = "The gateway ended the session because it could not accept one of its \
                               frames. The request had no effect.";
                self.complete_request(position, refusal(ErrorName::BadRequest, message));
            }
        }
    }

    /// Gives the requests that wait for the next session consecutive ack ids. A tombstone has few ranges, so with
    /// the gaps that other requests have left, that of the next session might not reach back to the first.
    pub(super) fn renumber_requests(&mut self) {
        if !self.settings.use_tombstones {
            return;
        }
        let encoding = self.encoding();
        for mut pending in self.requests.drain() {
            if is_covered(&pending)
                && let Ok(mut request) =
                    decode_upstream(encoding, pending.frame.kind, &pending.frame.data)
                && let Some(slot) = request.ack_id_mut()
            {
                let new_ack_id = self.allocate_ack_id();
                *slot = Some(new_ack_id);
                self.outputs.push_back(Output::Renumbered {
                    ack_id: pending.ack_id,
                    new_ack_id,
                });
                pending.ack_id = new_ack_id;
                pending.frame = self.encode(&request);
            }
            self.requests.push(pending);
        }
    }
}

/// Returns true if a tombstone may decide the request. An ack id that the caller chose may be listed for an
/// earlier request.
fn is_covered(pending: &PendingRequest) -> bool {
    matches!(pending.kind, RequestKind::Publish | RequestKind::Settlement) && !pending.has_chosen_id
}

fn refusal(name: ErrorName, message: &str) -> Outcome {
    let message = message.to_owned();
    Outcome::Refused {
        error: AckError { name, message },
        may_have_happened: false,
    }
}
