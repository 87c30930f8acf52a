//! The result of [`crate::check`]: violations with their evidence, malformed lines and statistics.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use crate::event::Event;
use crate::statistics::Statistics;

/// The maximum number of violations of one kind, and of malformed lines, that a [`Verdict`] keeps. All are
/// counted.
pub const KEPT_PER_KIND_MAX: usize = 100;

/// The maximum number of violations that a [`Verdict`] displays.
pub const SHOWN_MAX: usize = 20;

/// The result of checking a history.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Verdict {
    /// The first [`KEPT_PER_KIND_MAX`] violations of each kind.
    pub violations: Vec<Violation>,
    /// The total number of violations of each kind that occurred.
    pub violation_counts: BTreeMap<ViolationKind, u64>,
    /// Lines that break the format's rules. They indicate a bug in the recorder, and make the verdict
    /// unreliable.
    pub malformed: Vec<Malformed>,
    /// The total number of malformed lines.
    pub malformed_count: u64,
    /// Counts of the events, and of how often each check applied.
    pub statistics: Statistics,
}

impl Verdict {
    /// Returns true if there are no violations and no malformed lines.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.violation_counts.is_empty() && self.malformed_count == 0
    }

    /// Returns the number of violations of a kind.
    #[must_use]
    pub fn count(&self, kind: ViolationKind) -> u64 {
        self.violation_counts.get(&kind).copied().unwrap_or(0)
    }
}

/// A violation of one of the service's guarantees.
#[derive(Clone, Debug, Serialize)]
pub struct Violation {
    /// The kind of violation.
    pub kind: ViolationKind,
    /// A one-line description.
    pub message: String,
    /// The events that prove it.
    pub evidence: Vec<Evidence>,
}

/// An event and its location.
#[derive(Clone, Debug, Serialize)]
pub struct Evidence {
    /// The recorder's name.
    pub recorder: String,
    /// The line, from 1.
    pub line: u32,
    /// The event on that line.
    pub event: Event,
}

/// A line that its recorder should not have written.
#[derive(Clone, Debug, Serialize)]
pub struct Malformed {
    /// The line.
    pub at: Evidence,
    /// A description of the problem.
    pub message: String,
}

/// The kinds of violation.
///
/// A message counts as *executed* when an ack says so (success, or `Duplicate` after an earlier attempt of
/// the same request) or when any session received it. A session is *certainly a member* from the ack of its
/// join until it next asks to leave. It is *certainly not a member* until it first asks to join, and from the
/// ack of a leave until it next asks to join. Concurrent or resent requests leave membership unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ViolationKind {
    /// An executed message never reached a session that was certainly a member from before it was first sent
    /// until after it was executed. The session was attached at `quiesced`, or received a later message of
    /// the same publisher to the same group.
    Lost,
    /// A session received more copies of a message than there were requests to publish it.
    Duplicated,
    /// A session received two messages of one publisher to one group in the wrong order, although no attempt
    /// of the first could have been executed after one of the second.
    OutOfOrder,
    /// A session got a message that nobody published, or published to another group, or published only afterwards.
    Phantom,
    /// A session received a message whose attempts were all definitely refused, or whose ack id had been used
    /// by another request.
    RefusedDelivered,
    /// A session got a message that was published in another hub.
    HubCrossed,
    /// A session received a message that was executed before it first asked to join the group, or it never
    /// asked.
    NotMember,
    /// A session got a message that was first sent after its leave had been acked.
    AfterLeave,
    /// A publisher got its own message in spite of `no_echo`.
    Echo,
    /// A reliable session got a message without a sequence id.
    SequenceIdMissing,
    /// A session that isn't reliable got a message with a sequence id.
    SequenceIdUnexpected,
    /// A sequence id is 0.
    SequenceIdZero,
    /// A sequence id is 2^53 or more, which JavaScript can't represent.
    SequenceIdTooLarge,
    /// A sequence id is not above the one before, at the application or on one socket.
    SequenceIdNotIncreasing,
    /// One sequence id was used for two different messages.
    SequenceIdRenamed,
    /// A sequence id arrived for the first time after larger ones. A client that deduplicates by sequence id
    /// loses that message.
    SequenceIdInGap,
    /// After a resume, a message that the client had received but not acknowledged was skipped.
    RedeliverySkipped,
    /// An ack arrived for an unused ack id, or there were more acks than attempts.
    AckUnrequested,
    /// A request was reported as a success although an ack had already said that it was executed.
    SuccessRepeated,
    /// A `Duplicate` or `AlreadyUsed` arrived although no other attempt of the request could have been executed.
    DuplicateOfNothing,
    /// An ack id was used for different requests, and a second one was answered success or `Duplicate`.
    MismatchAccepted,
    /// A `PayloadMismatch` came although the ack id was used for one request only.
    MismatchUnfounded,
    /// A request was not acked on the socket of its last attempt, although that socket was open until
    /// `quiesced`.
    Unanswered,
    /// On one socket, a request was acked before an earlier one.
    AckOutOfOrder,
    /// A publisher that certainly was a member got its own message only after the message's ack, on one socket.
    AckBeforeOwnMessage,
    /// A session was resumed after the service had ended it.
    ResumedAfterClose,
    /// An event handler was called with an event that nobody had sent.
    HandledUnasked,
    /// An event was executed although no call of its handler had succeeded.
    ExecutedUnhandled,
    /// An event handler was called again for an event that was already executed, or that has no ack id.
    HandledAgain,
    /// On one socket, an event was acked before the reply of its handler came.
    AckBeforeReply,
    /// A request was executed before the handler of an earlier event on the same socket had responded.
    EventOvertaken,
    /// A handler received a connection state other than the one that was last set.
    StateUnfounded,
    /// One event reached its handler with two different ids.
    EventIdChanged,
    /// Two events of a session had the same id.
    EventIdReused,
    /// Two streams of one job ended complete.
    JobAnsweredTwice,
    /// A stream was read with two ends that differ in their number or outcome.
    StreamEndedTwice,
    /// A stream has a part whose number is not below that of its end.
    PartAfterEnd,
    /// The same parts of a stream, single or joined, were read with different texts.
    StreamTextChanged,
}

impl ViolationKind {
    /// All kinds.
    pub const ALL: [Self; 38] = [
        Self::Lost,
        Self::Duplicated,
        Self::OutOfOrder,
        Self::Phantom,
        Self::RefusedDelivered,
        Self::HubCrossed,
        Self::NotMember,
        Self::AfterLeave,
        Self::Echo,
        Self::SequenceIdMissing,
        Self::SequenceIdUnexpected,
        Self::SequenceIdZero,
        Self::SequenceIdTooLarge,
        Self::SequenceIdNotIncreasing,
        Self::SequenceIdRenamed,
        Self::SequenceIdInGap,
        Self::RedeliverySkipped,
        Self::AckUnrequested,
        Self::SuccessRepeated,
        Self::DuplicateOfNothing,
        Self::MismatchAccepted,
        Self::MismatchUnfounded,
        Self::Unanswered,
        Self::AckOutOfOrder,
        Self::AckBeforeOwnMessage,
        Self::ResumedAfterClose,
        Self::HandledUnasked,
        Self::ExecutedUnhandled,
        Self::HandledAgain,
        Self::AckBeforeReply,
        Self::EventOvertaken,
        Self::StateUnfounded,
        Self::EventIdChanged,
        Self::EventIdReused,
        Self::JobAnsweredTwice,
        Self::StreamEndedTwice,
        Self::PartAfterEnd,
        Self::StreamTextChanged,
    ];
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for violation in self.violations.iter().take(SHOWN_MAX) {
            writeln!(f, "{violation}")?;
        }
        let total: u64 = self.violation_counts.values().sum();
        if total > SHOWN_MAX as u64 {
            writeln!(f, "... and {} more", total - SHOWN_MAX as u64)?;
        }
        for malformed in self.malformed.iter().take(SHOWN_MAX) {
            writeln!(f, "malformed: {}\n    {}", malformed.message, malformed.at)?;
        }
        write!(f, "{}", self.statistics)?;
        for (kind, count) in &self.violation_counts {
            writeln!(f, "violations of {kind:?}: {count}")?;
        }
        match (self.malformed_count, total) {
            (0, 0) => writeln!(f, "verdict: ok"),
            (0, _) => writeln!(f, "verdict: {total} violations"),
            (bad, _) => writeln!(f, "verdict: {bad} malformed lines, {total} violations"),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self.message)?;
        self.evidence
            .iter()
            .try_for_each(|evidence| write!(f, "\n    {evidence}"))
    }
}

impl fmt::Display for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let event = serde_json::to_string(&self.event).map_err(|_| fmt::Error)?;
        write!(f, "{}:{}: {event}", self.recorder, self.line)
    }
}
