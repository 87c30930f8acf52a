//! A hub's statistics, for metrics.
//!
//! The counters are plain integers that the driver publishes once per iteration of its loop, so a delivery
//! needs no atomic operation. The fold does not depend on the counters.

use super::refusals::Refusals;
use super::verdict::{IgnoreReason, Verdict};
use crate::log::{
    AckRecord, Body, CommandRecord, DeathCause, MessageRecord, SessionRecord, StreamChange,
    Streamed,
};
use crate::session::Rejection;
use crate::wire::{Downstream, ErrorName, GroupName, SubscriptionName};

/// A count of messages and their total size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The number of messages.
    pub messages: u64,
    /// The total payload and metadata, in bytes.
    pub bytes: u64,
}

impl Traffic {
    pub(in crate::hub) fn add(&mut self, messages: usize, bytes: usize) {
        self.messages += messages as u64;
        self.bytes += bytes as u64;
    }
}

/// Counts the starts, parts and ends of streams.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StreamStats {
    /// Streams that were started.
    pub started: u64,
    /// Parts that were published.
    pub parts: u64,
    /// Streams that their publisher ended without an error.
    pub completed: u64,
    /// Streams that their publisher ended with an error.
    pub aborted: u64,
    /// Streams that ended at their idle timeout.
    pub timed_out: u64,
    /// Streams that ended because their session did.
    pub cancelled: u64,
    /// Streams that ended because a request was refused or could not be stored.
    pub failed: u64,
}

impl StreamStats {
    fn record(&mut self, streamed: &Streamed) {
        match (&streamed.change, streamed.error().map(|error| error.name)) {
            (StreamChange::Start, _) => self.started += 1,
            (StreamChange::Parts(parts), _) => self.parts += parts.len() as u64,
            (_, None) => self.completed += 1,
            (_, Some(ErrorName::UserError)) => self.aborted += 1,
            (_, Some(ErrorName::IdleTimeout)) => self.timed_out += 1,
            (_, Some(ErrorName::Cancelled)) => self.cancelled += 1,
            (_, Some(_)) => self.failed += 1,
        }
    }
}

/// A hub's statistics since the last `take_stats`. Unless a field says otherwise, each event is counted by
/// only one gateway, and replaying the log counts nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stats {
    /// Messages that were published through this gateway and took effect.
    pub incoming: Traffic,
    /// Messages that were queued for a socket, redelivered ones included.
    pub outgoing: Traffic,
    /// Messages that were unacknowledged when their session got a new socket.
    pub redelivered: u64,
    /// Ack floors that this gateway wrote in `Acked` records.
    pub ack_floors: u64,
    /// Requests that were delayed by a rate limit.
    pub throttled: u64,
    /// The times that a session had to wait for its turn, or for the rate of what its principal causes.
    pub paused: u64,
    /// Sessions that were ended, rather than delayed, for exceeding a rate limit.
    pub ended_for_rate: u64,
    /// Sessions that were ended because their client acknowledged a sequence id that the log never assigned.
    pub ended_for_rollback: u64,
    /// Requests that were acknowledged with success.
    pub acks_succeeded: u64,
    /// The number of requests that were acknowledged with an error, by error name.
    pub acks_failed: Vec<(ErrorName, u64)>,
    /// Retries that the retry guard has kept from being executed again.
    pub retries_guarded: u64,
    /// Publishes that were not executed, because the same message had been published under their message id.
    pub message_id_duplicates: u64,
    /// Publishes that were refused because another message had their message id.
    pub message_id_conflicts: u64,
    /// Message ids that were forgotten before they expired, because of the limit on their number. Every
    /// gateway counts these.
    pub message_ids_evicted_early: u64,
    /// Publishes and transactions that were refused because their producer epoch was not the current one.
    pub publishes_fenced: u64,
    /// Sessions whose access token was replaced.
    pub renewals: u64,
    /// Revocations of a user's tokens.
    pub revocations: u64,
    /// Messages that were sent to companion groups.
    pub presence_messages: u64,
    /// Snapshots and updates of group states that this gateway has proposed as the leader.
    pub group_state_messages: u64,
    /// Suspensions of a group's presence messages.
    pub presence_suspensions: u64,
    /// Presence events that were dropped because those already waiting for event handlers had reached the
    /// limit on their number or memory.
    pub presence_events_dropped: u64,
    /// Transactions that took effect.
    pub transactions: u64,
    /// Invocations that were answered with the response of their own handler call.
    pub invocations_executed: u64,
    /// Invocations that were answered with the response to an earlier one that had the same id.
    pub invocations_replayed: u64,
    /// Invocations that were answered with an error.
    pub invocations_failed: u64,
    /// Joins with a rewind.
    pub rewinds: u64,
    /// Messages that the joins counted in `rewinds` delivered from history.
    pub rewound_messages: u64,
    /// The joins counted in `rewinds` whose rewind was incomplete.
    pub rewinds_incomplete: u64,
    /// Joins that were refused with `Compacted`, because the group's history does not reach back to the
    /// position that they asked for.
    pub rewinds_compacted: u64,
    /// Messages that were pruned from history because of the hub's byte limit. Every gateway counts these.
    pub history_evicted: u64,
    /// `latest` messages that newer ones replaced before this gateway had sent them, counted for each session.
    pub replaced: u64,
    /// The starts, parts and ends of streams whose records took effect.
    pub streams: StreamStats,
    /// The subscriptions that have new dead letters, each with the cause of one. A name may be repeated.
    pub deaths: Vec<(SubscriptionName, DeathCause)>,
    /// The latest joined group whose name looks like a pattern, such as `room.*`.
    pub joined_pattern: Option<GroupName>,
    /// The latest requests of clients that were refused, with or without an ack id.
    pub refusals: Refusals,
}

impl Stats {
    /// Counts a record that this gateway proposed and has now read back. `verdict` says if the record takes
    /// effect.
    pub(in crate::hub) fn record_verdict(&mut self, body: &Body, verdict: Verdict) {
        match verdict {
            Verdict::TakesEffect => {
                let (messages, bytes) = body.published().unwrap_or_default();
                self.incoming.add(messages, bytes);
                self.transactions +=
                    u64::from(matches!(body, Body::Message(MessageRecord::Transaction(_))));
                self.retries_guarded +=
                    u64::from(matches!(body, Body::Ack(AckRecord::RetrySuppressed { .. })));
                self.renewals += u64::from(body.renewal().is_some());
                if let Body::Command(CommandRecord::TokensRevoked { .. }) = body {
                    self.revocations += 1;
                }
                if let Body::Message(MessageRecord::Streamed(streamed)) = body {
                    self.streams.record(streamed);
                }
                self.record_joined_pattern(body);
            }
            Verdict::Ignored(IgnoreReason::Rejected(rejection)) => self.record_rejection(rejection),
            Verdict::Ignored(_) => {}
        }
    }

    fn record_joined_pattern(&mut self, body: &Body) {
        let groups = if let Body::Session(SessionRecord::Opened(opened)) = body {
            &opened.groups
        } else if let Body::Session(SessionRecord::Joined { groups, .. })
        | Body::Command(CommandRecord::Added { groups, .. }) = body
        {
            groups
        } else {
            return;
        };
        if let Some(group) = groups.iter().find(|group| group.looks_like_pattern()) {
            self.joined_pattern = Some(group.clone());
        }
    }

    /// Counts a request that was not executed because of its message id or its producer epoch. Other
    /// rejections are not counted.
    pub(in crate::hub) fn record_rejection(&mut self, rejection: Rejection) {
        self.message_id_duplicates += u64::from(rejection == Rejection::DuplicateMessage);
        self.message_id_conflicts += u64::from(rejection == Rejection::MessageIdConflict);
        self.publishes_fenced += u64::from(rejection == Rejection::Fenced);
    }

    /// Counts the response to a request if it is an ack or answers an invocation.
    pub(in crate::hub) fn record_response(&mut self, response: &Downstream) {
        if let Downstream::InvokeResponse(response) = response {
            if response.is_duplicate {
                self.invocations_replayed += 1;
            } else {
                self.invocations_executed += 1;
            }
        } else if let Downstream::InvokeFailed { .. } = response {
            self.invocations_failed += 1;
        }
        let Downstream::Ack { error, .. } = response else {
            return;
        };
        self.rewinds_compacted += u64::from(
            error
                .as_ref()
                .is_some_and(|error| error.name == ErrorName::Compacted),
        );
        match error {
            None => self.acks_succeeded += 1,
            Some(error) => match self
                .acks_failed
                .iter_mut()
                .find(|(name, _)| *name == error.name)
            {
                Some((_, count)) => *count += 1,
                None => self.acks_failed.push((error.name, 1)),
            },
        }
    }
}
