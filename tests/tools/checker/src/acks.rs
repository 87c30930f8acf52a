//! Tracks the attempts and acks of one ack id on one connection, and checks that they are consistent.

use crate::verdict::ViolationKind;

/// One ack id of one connection.
#[derive(Default)]
pub(crate) struct AckIdState {
    /// The first request that used this ack id.
    pub(crate) first_request: u32,
    /// The number of different requests that used this ack id.
    pub(crate) distinct_requests: u32,
    /// The total number of attempts of those requests.
    pub(crate) attempts: u32,
    /// The request that an ack proves was executed.
    pub(crate) executed: Option<u32>,
    /// The socket of the attempts so far, if they all used the same one.
    pub(crate) socket: Option<u32>,
    on_last_socket: SocketAttempts,
    refused: u32,
    uncertain: u32,
    successes: u32,
    duplicates: u32,
}

/// Counts of the attempts on one socket, and of the acks received on it since the first attempt.
#[derive(Default)]
struct SocketAttempts {
    socket: u32,
    tries: u32,
    acks: u32,
}

/// The result that an ack reports.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AckOutcome {
    Success,
    Duplicate,
    /// `PayloadMismatch`: not executed, since the ack id belongs to another request.
    Mismatch,
    /// `AlreadyUsed`: this attempt was not executed, since another with its ack id was.
    AlreadyUsed,
    /// Certainly not executed.
    Refused,
    /// Perhaps executed.
    Uncertain,
}

impl AckIdState {
    /// Creates the state for an ack id that `first_request` is about to use on `socket`.
    pub(crate) fn new(first_request: u32, socket: Option<u32>) -> Self {
        Self {
            first_request,
            socket,
            ..Default::default()
        }
    }

    /// Returns true if every attempt so far is known to have had no effect.
    pub(crate) fn all_refused(&self) -> bool {
        self.refused == self.attempts
    }

    /// Records an attempt on `socket`.
    pub(crate) fn record_attempt(&mut self, socket: u32) {
        if self.on_last_socket.socket != socket {
            self.on_last_socket = SocketAttempts {
                socket,
                ..Default::default()
            };
        }
        self.on_last_socket.tries += 1;
    }

    /// Records an ack received on the connection's current socket.
    pub(crate) fn record_ack(&mut self) {
        self.on_last_socket.acks += 1;
    }

    /// Returns true if an attempt on the last socket has no ack.
    pub(crate) fn lacks_ack(&self) -> bool {
        self.on_last_socket.acks < self.on_last_socket.tries
    }

    /// Records an ack's outcome and returns the violation, if it is one.
    ///
    /// `tries_max` is the number of attempts of the executed request. If that request is unknown, it is the
    /// highest number of attempts of any request with this ack id.
    pub(crate) fn answer(&mut self, answer: AckOutcome, tries_max: u32) -> Option<ViolationKind> {
        let record_ack = self.refused + self.uncertain + self.successes + self.duplicates;
        if record_ack >= self.attempts {
            return Some(ViolationKind::AckUnrequested);
        }
        let alone = self.distinct_requests == 1;
        match answer {
            AckOutcome::Success => {
                self.successes += 1;
                if self.successes + self.duplicates > 1 {
                    return Some(if alone {
                        ViolationKind::SuccessRepeated
                    } else {
                        ViolationKind::MismatchAccepted
                    });
                }
            }
            AckOutcome::Duplicate => {
                self.duplicates += 1;
                if self.refused + self.duplicates >= self.attempts {
                    return Some(ViolationKind::DuplicateOfNothing);
                }
                if self.duplicates >= tries_max {
                    return Some(ViolationKind::MismatchAccepted);
                }
            }
            AckOutcome::Mismatch => {
                self.refused += 1;
                if alone {
                    return Some(ViolationKind::MismatchUnfounded);
                }
            }
            AckOutcome::AlreadyUsed => {
                self.refused += 1;
                if self.all_refused() {
                    return Some(ViolationKind::DuplicateOfNothing);
                }
            }
            AckOutcome::Refused => self.refused += 1,
            AckOutcome::Uncertain => self.uncertain += 1,
        }
        if alone && matches!(answer, AckOutcome::Success | AckOutcome::Duplicate) {
            self.executed.get_or_insert(self.first_request);
        }
        None
    }
}
