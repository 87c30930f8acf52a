//! Describes subscriptions to the application and to operators.

use super::queue::Subscription;
use crate::hub::HubState;
use crate::log::{
    LogEpoch, Offset, OpenMessage, Position, SubscriptionCounts, SubscriptionSettings, Worker,
};
use crate::wire::SubscriptionName;

/// A subscription's settings and counts, as one gateway has folded them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionStatus {
    /// The subscription's name.
    pub name: SubscriptionName,
    /// The settings in force.
    pub settings: SubscriptionSettings,
    /// The offset of the record that created the subscription.
    pub created: Offset,
    /// A position up to and including which all of the subscription's messages have ended. A message ends
    /// when it is completed, published as a dead letter, or skipped, which means dropped.
    pub position: Position,
    /// The number of messages that no worker has got yet. Those that were published before the subscription
    /// was created are not counted.
    pub waiting: u64,
    /// The number of open messages: `leased`, `dead`, and those that wait for their next attempt.
    pub outstanding: u64,
    /// The number of messages that workers have now.
    pub leased: u64,
    /// The number of messages that wait to be published as dead letters.
    pub dead: u64,
    /// The number of subscribed sessions and waiting pulls.
    pub workers: u64,
    /// The totals since the subscription's creation.
    pub counts: SubscriptionCounts,
    /// The approximate size of the log from `position` on, in bytes. Its limit is
    /// `settings.backlog_bytes_max`.
    pub backlog_bytes: u64,
}

/// A subscription's status, with its open messages and its workers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionDetails {
    /// The settings and counts.
    pub status: SubscriptionStatus,
    /// The open messages, oldest first.
    pub open: Vec<OpenMessage>,
    /// The workers, starting with the one that has waited longest.
    pub workers: Vec<Worker>,
}

impl SubscriptionStatus {
    pub(in crate::hub) fn new(
        subscription: &Subscription,
        state: &HubState,
        epoch: LogEpoch,
        is_log_in_memory: bool,
    ) -> Self {
        let ended_through = subscription
            .first_needed()
            .map(|offset| Offset(offset.0.saturating_sub(1)));
        Self {
            name: subscription.name().clone(),
            settings: subscription.settings().clone(),
            created: subscription.created(),
            position: Position::new(epoch, ended_through.or(state.applied()).unwrap_or_default()),
            waiting: subscription.waiting(),
            outstanding: subscription.backlog() - subscription.waiting(),
            leased: subscription.open().filter(|open| open.is_leased()).count() as u64,
            dead: subscription.open().filter(|open| open.is_dead()).count() as u64,
            workers: subscription.workers.len() as u64,
            counts: subscription.counts(),
            backlog_bytes: state.backlog_bytes(subscription, is_log_in_memory),
        }
    }

    /// Returns the number of messages by which the counts fail to balance. It is 0 if each message that the
    /// subscription has received is in exactly one of these states: waiting, open, completed, dead-lettered
    /// or skipped.
    pub fn imbalance(&self) -> u64 {
        let SubscriptionCounts {
            received,
            completed,
            dead_lettered,
            skipped,
            ..
        } = self.counts;
        received.abs_diff(self.waiting + self.outstanding + completed + dead_lettered + skipped)
    }
}

impl SubscriptionDetails {
    pub(in crate::hub) fn new(subscription: &Subscription, status: SubscriptionStatus) -> Self {
        let workers = subscription.workers.iter().cloned().collect();
        Self {
            status,
            open: subscription.open().cloned().collect(),
            workers,
        }
    }
}
