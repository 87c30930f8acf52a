//! Paces the deliveries that releases cause.
//!
//! Each delivery writes its message to the log again. `deliveries_max` bounds that for failed attempts, but a message
//! may be released any number of times. Settlements never wait (see `debts`), so the subscription's delayed messages
//! wait instead. The debt is the leader's own, and is no part of the fold.

use super::queue::Subscription;
use crate::hub::state::debts::{CAUSED_COST, MESSAGE_COST};
use crate::log::{Assigned, Time};
use crate::session::Bucket;

/// Returns the cost of delivering a message again. `bytes` is its size in the backlog.
fn redelivery_cost(bytes: u32) -> u64 {
    u64::from(bytes) + MESSAGE_COST as u64
}

/// What the releases of one subscription have caused.
#[derive(Debug, Default)]
pub struct ReleaseDebt {
    /// The cost of the released messages that have not been delivered again. It is charged only then, so that a
    /// worker that releases much at once does not stop all retries for long.
    uncharged: u64,
    charged: Bucket,
}

impl ReleaseDebt {
    pub fn on_released(&mut self, bytes: u32) {
        self.uncharged += redelivery_cost(bytes);
    }

    /// Charges the delayed messages of a record that is being appended, as far as releases account for them.
    pub fn on_assigned(&mut self, now: Time, subscription: &Subscription, assigned: &Assigned) {
        for message in &assigned.messages {
            if let Some(delayed) = subscription.delayed.by_place().get(&message.origin) {
                let cost = redelivery_cost(delayed.bytes).min(self.uncharged);
                self.uncharged -= cost;
                self.charged.take(now, cost, CAUSED_COST);
            }
        }
    }

    /// Returns the time from which delayed messages may be delivered. It may be in the past.
    pub fn ready_at(&self) -> Time {
        self.charged.ready_at(0, CAUSED_COST)
    }
}
