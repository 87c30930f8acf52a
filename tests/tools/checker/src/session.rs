//! The state of one session, and the checks that concern its sockets.

use std::collections::VecDeque;

use crate::acks::AckIdState;
use crate::event::{ClosedBy, Opened};
use crate::findings::Findings;
use crate::history::{Name, Position};
use crate::verdict::ViolationKind;

/// A session, identified by its connection id.
pub(crate) struct Session {
    pub(crate) name: Name,
    pub(crate) recorder: u32,
    pub(crate) opened: u32,
    pub(crate) hub: u32,
    pub(crate) reliable: bool,
    pub(crate) observes_sockets: bool,
    pub(crate) unordered_callbacks: bool,
    pub(crate) initial_groups: Vec<Name>,
    /// Indexes of its deliveries.
    pub(crate) delivered: Vec<u32>,
    /// The last `quiesced` at which it was open and attached.
    pub(crate) quiesced: Option<u32>,
    pub(crate) acks_ahead: bool,
    pub(crate) sequence_id_seen: u64,
    pub(crate) attached: bool,
    pub(crate) closed: Option<(u32, Option<ClosedBy>)>,
    pub(crate) socket: u32,
    /// Unacked requests on the current socket, except those whose ack id was also used on another socket.
    awaiting_ack: VecDeque<(u64, u32)>,
    /// Attempts on the current socket since the last `quiesced`: the index of the ack id and of the event.
    attempts: Vec<(u32, u32)>,
}

impl Session {
    pub(crate) fn new(at: Position, hub: u32, e: &Opened<Name>) -> Self {
        Self {
            name: e.connection,
            recorder: at.recorder,
            opened: at.index,
            hub,
            reliable: e.reliable,
            observes_sockets: e.observes_sockets,
            unordered_callbacks: e.unordered_callbacks,
            initial_groups: e.groups.clone(),
            delivered: Vec::new(),
            quiesced: None,
            acks_ahead: false,
            sequence_id_seen: 0,
            attached: true,
            closed: None,
            socket: 0,
            awaiting_ack: VecDeque::new(),
            attempts: Vec::new(),
        }
    }

    pub(crate) fn detach(&mut self) {
        self.attached = false;
        self.awaiting_ack.clear();
        self.attempts.clear();
    }

    pub(crate) fn resume(&mut self, findings: &mut Findings<'_>, at: Position) {
        if !self.reliable {
            return findings.malformed(at, "a session that isn't reliable can't be resumed");
        }
        if let Some((index, Some(ClosedBy::Server))) = self.closed {
            let closed = Position {
                recorder: at.recorder,
                index,
            };
            return findings.violation(ViolationKind::ResumedAfterClose, [closed, at], |history| {
                format!(
                    "{} was resumed although the service had ended it",
                    history.text(self.name)
                )
            });
        }
        self.detach();
        self.attached = self.closed.is_none();
        self.socket += 1;
    }

    pub(crate) fn check_ack_order(
        &mut self,
        findings: &mut Findings<'_>,
        at: Position,
        ack_id: u64,
    ) {
        let Some(position) = self
            .awaiting_ack
            .iter()
            .position(|(awaited, _)| *awaited == ack_id)
        else {
            return;
        };
        findings.statistics.ack_order_judged += 1;
        if position > 0 {
            let earlier = Position {
                recorder: at.recorder,
                index: self.awaiting_ack[0].1,
            };
            let requested_at = Position {
                recorder: at.recorder,
                index: self.awaiting_ack[position].1,
            };
            findings.violation(
                ViolationKind::AckOutOfOrder,
                [earlier, requested_at, at],
                |history| {
                    format!(
                        "{}: ack id {ack_id} was acked before {}",
                        history.text(self.name),
                        self.awaiting_ack[0].0
                    )
                },
            );
        }
        self.awaiting_ack.remove(position);
    }

    /// Records an attempt on the current socket. `is_only_socket` is true if no other socket used its ack id.
    pub(crate) fn record_attempt(
        &mut self,
        slot: u32,
        ack_id: u64,
        index: u32,
        is_only_socket: bool,
    ) {
        self.attempts.push((slot, index));
        if is_only_socket {
            self.awaiting_ack.push_back((ack_id, index));
        }
    }

    /// Handles `quiesced`: checks that every attempt was acked, and marks the session for the later check for
    /// loss.
    pub(crate) fn quiesce(
        &mut self,
        findings: &mut Findings<'_>,
        at: Position,
        ack_ids: &[AckIdState],
    ) {
        self.quiesced = Some(at.index);
        findings.statistics.answers_demanded += self.attempts.len() as u64;
        for (slot, index) in self.attempts.drain(..) {
            if ack_ids[slot as usize].lacks_ack() {
                let tried = Position {
                    recorder: at.recorder,
                    index,
                };
                findings.violation(ViolationKind::Unanswered, [tried, at], |history| {
                    format!(
                        "{} got too few acks for its tries of a request on one socket",
                        history.text(self.name)
                    )
                });
            }
        }
    }
}
