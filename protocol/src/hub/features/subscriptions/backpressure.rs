//! Refuses publishes while a subscription's backlog is at one of its two limits:
//!
//! | Limit | Counts | Refuses |
//! |---|---|---|
//! | `backlog_max` | waiting and open messages | publishes to the subscription's groups |
//! | `backlog_bytes_max` | the log that the backlog keeps from being trimmed | all publishes of the hub |
//!
//! Both are checked only before the append (R4). A gateway counts its own appends in flight against
//! `backlog_max`, but can't see those of other gateways, so the backlog may exceed that limit. Some records
//! are also exempt: see `Admission::admit`.
//!
//! `backlog_bytes_max` refuses publishes only under `BacklogPolicy::Refuse`. Under `BacklogPolicy::Skip`, the
//! subscription drops its oldest messages to stay within the limit.
//!
//! A publish is refused rather than delayed, because a delayed publish would block the settlements that its
//! session sends after it.

use std::collections::{BTreeMap, VecDeque};

use super::queue::Subscription;
use super::state::Subscriptions;
use crate::hub::HubState;
use crate::hub::apply::messages::MessageSource;
use crate::log::{BacklogPolicy, Body, MessageRecord, Offset, Proposer, Settlement};
use crate::wire::{AckError, ErrorName, Outcome, SubscriptionName};

/// The growth of the log, in bytes, after which the backlogs' sizes are measured again. Measuring them for
/// every append would cost too much (R15). It is done for every append only while a backlog is at its byte
/// limit, so that publishes are accepted again as soon as it has shrunk.
const MEASURE_INTERVAL_BYTES: u64 = 16 << 10;

/// The refusal of a publish because of a subscription's backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BacklogFull {
    /// Identifies the subscription, by the offset of the record that created it.
    pub created: Offset,
    /// The limit that is reached.
    pub limit: BacklogLimit,
}

/// One of the limits on a subscription's backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BacklogLimit {
    /// The number of messages, `backlog_max`.
    Messages,
    /// The size of the log, `backlog_bytes_max`.
    Bytes,
}

impl BacklogLimit {
    /// Returns the text of the refusal, for the publisher.
    pub fn explain(self, subscription: &SubscriptionName) -> String {
        match self {
            Self::Messages => format!(
                "The subscription '{subscription}' has reached its backlogMax. Send the message again later."
            ),
            Self::Bytes => format!(
                "The hub accepts no messages, because the subscription '{subscription}' is too far behind. \
                 Run its workers, or delete it."
            ),
        }
    }

    /// Returns the error for a client's ack.
    pub(in crate::hub) fn to_ack_error(self, subscription: &SubscriptionName) -> AckError {
        let name = match self {
            Self::Messages => ErrorName::TooManyRequests,
            Self::Bytes => ErrorName::InternalServerError,
        };
        AckError {
            name,
            message: self.explain(subscription),
        }
    }
}

/// A hub's state for checking the limits.
#[derive(Debug, Default)]
pub struct Backpressure {
    /// The messages that have passed `Admission::admit` and are being appended, oldest first. The fold may
    /// not count them yet. A message has one entry for each subscription that takes it and has a
    /// `backlog_max`.
    ///
    /// An entry is `(counter, subscription id)`. A hub numbers the records that it proposes
    /// (`AppendKey::counter`), and `counter` is the number of the last record in the message's append. The id
    /// is the offset of the record that created the subscription.
    in_flight: VecDeque<(u64, Offset)>,
    /// Like `in_flight`, for the admitted messages whose append has not begun. Each entry is a subscription's
    /// id.
    admitted: Vec<Offset>,
    /// The number of entries in `in_flight` and `admitted` for each subscription.
    counts: BTreeMap<Offset, u64>,
    /// The backlogs' sizes are measured again once `HubState::applied_bytes` reaches this value.
    measure_at_bytes: u64,
    /// The subscription that was at its byte limit at the last measurement, if any.
    oversized: Option<SubscriptionName>,
}

/// Checks the records of one append against the subscriptions' backlog limits.
pub struct Admission<'a, 'b> {
    backpressure: &'b mut Backpressure,
    subscriptions: &'a Subscriptions,
    /// A subscription with `BacklogPolicy::Refuse` that has reached its `backlog_bytes_max`, if any. The hub
    /// then refuses all publishes, except transactions with settlements.
    pub oversized: Option<&'a Subscription>,
}

impl Backpressure {
    /// Starts checking the records of an append. Returns `None` if the hub has no subscriptions. Call
    /// [`Backpressure::on_append`] afterwards.
    #[inline]
    pub fn admission<'a>(
        &mut self,
        state: &'a HubState,
        proposer: &Proposer,
        is_log_in_memory: bool,
    ) -> Option<Admission<'a, '_>> {
        let subscriptions = state.subscriptions()?;
        self.forget_resolved(proposer);
        let oversized = self.find_oversized(state, subscriptions, is_log_in_memory);
        Some(Admission {
            backpressure: self,
            subscriptions,
            oversized,
        })
    }

    /// Counts the admitted messages as in flight until the last record of their append is resolved.
    /// `last_counter` is that record's `AppendKey::counter`.
    #[inline]
    pub fn on_append(&mut self, last_counter: u64) {
        if !self.admitted.is_empty() {
            self.in_flight.extend(
                self.admitted
                    .drain(..)
                    .map(|created| (last_counter, created)),
            );
        }
    }

    fn forget_resolved(&mut self, proposer: &Proposer) {
        while let Some((_, created)) = self
            .in_flight
            .pop_front_if(|(counter, _)| proposer.is_resolved(*counter))
        {
            match self.counts.get_mut(&created) {
                Some(count) if *count > 1 => *count -= 1,
                Some(_) | None => {
                    self.counts.remove(&created);
                }
            }
        }
    }

    fn find_oversized<'a>(
        &mut self,
        state: &HubState,
        subscriptions: &'a Subscriptions,
        is_log_in_memory: bool,
    ) -> Option<&'a Subscription> {
        if self.oversized.is_none() && state.applied_bytes() < self.measure_at_bytes {
            return None;
        }
        let is_oversized = |subscription: &&Subscription| {
            let settings = subscription.settings();
            settings.on_backlog_full == BacklogPolicy::Refuse
                && state.backlog_bytes(subscription, is_log_in_memory) >= settings.backlog_bytes_max
        };
        let previous = self
            .oversized
            .as_ref()
            .and_then(|name| subscriptions.get(name));
        let found = previous
            .into_iter()
            .chain(subscriptions.iter())
            .find(is_oversized);
        self.oversized = found.map(|subscription| subscription.name().clone());
        self.measure_at_bytes = state.applied_bytes() + MEASURE_INTERVAL_BYTES;
        found
    }
}

impl<'a> Admission<'a, '_> {
    /// Checks a record that is otherwise ready to be appended, and counts its messages if it is admitted. The
    /// error names the subscription and the limit that it has reached. There are these exemptions:
    ///
    /// * If `can_refuse` is false, `backlog_max` does not apply. Pass false for a client's request without an
    ///   ack id, because the client would not learn of the refusal.
    /// * A transaction with settlements is exempt from `backlog_bytes_max`, and from the `backlog_max` of
    ///   each subscription in which it completes a delivery.
    /// * Records of streams are always admitted here, because subscriptions take no stream parts.
    pub fn admit(
        &mut self,
        body: &Body,
        can_refuse: bool,
    ) -> Result<(), (&'a Subscription, BacklogLimit)> {
        let Body::Message(record) = body else {
            return Ok(());
        };
        let settlements: &[Settlement] = match record {
            MessageRecord::Published(_) | MessageRecord::Sent(_) => &[],
            MessageRecord::Transaction(transaction) if !transaction.items.is_empty() => {
                &transaction.settlements
            }
            MessageRecord::Transaction(_) | MessageRecord::Streamed(_) => return Ok(()),
        };
        if let Some(subscription) = self.oversized
            && settlements.is_empty()
        {
            return Err((subscription, BacklogLimit::Bytes));
        }
        let Backpressure {
            admitted, counts, ..
        } = &mut *self.backpressure;
        let earlier = admitted.len();
        for (_, group) in MessageSource::published_by(body)
            .into_iter()
            .flat_map(MessageSource::queued_parts)
        {
            for subscription in self.subscriptions.matching(group) {
                let Some(backlog_max) = subscription.settings().backlog_max else {
                    continue;
                };
                let in_flight = counts.get(&subscription.created()).copied().unwrap_or(0);
                let is_full = subscription.backlog().saturating_add(in_flight) >= backlog_max;
                if is_full && can_refuse && !completes(settlements, subscription) {
                    admitted.truncate(earlier);
                    return Err((subscription, BacklogLimit::Messages));
                }
                admitted.push(subscription.created());
            }
        }
        for created in &admitted[earlier..] {
            *counts.entry(*created).or_default() += 1;
        }
        Ok(())
    }
}

/// Returns true if a settlement completes a delivery of `subscription`. The transaction may then publish to
/// that subscription even if its backlog is full. Otherwise a worker that queues follow-up work could never
/// finish.
fn completes(settlements: &[Settlement], subscription: &Subscription) -> bool {
    let completes = |settlement: &Settlement| {
        settlement.outcome == Outcome::Complete && settlement.subscription == *subscription.name()
    };
    settlements.iter().any(completes)
}
