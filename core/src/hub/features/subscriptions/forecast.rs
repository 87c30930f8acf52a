//! Predicts how many more messages a subscription can lease once this gateway's records in flight have been
//! applied. That gain is called capacity here.
//!
//! For example, a record that completes a message frees its worker. The leader appends an `Assigned` record
//! right behind such records, without waiting to read them back. A completion and the next delivery then
//! share one write to the store. A wrong prediction is harmless, because the fold leases only as many
//! messages as it can.

use std::collections::{BTreeSet, VecDeque};

use super::state::Subscriptions;
use crate::log::{Body, MessageRecord, MessageRef, Offset, SubscriptionRecord, WorkerChange};
use crate::wire::Outcome;

/// The number of further messages that can be leased, under each of the two limits on leases.
#[derive(Debug, Clone, Copy, Default)]
pub struct Capacity {
    /// The number of further messages that the workers' credit allows them to take.
    pub credit: usize,
    /// The number of further leases that the subscription's `outstanding_max` allows.
    pub lease_room: usize,
}

/// What a join or a completion in flight will do for one subscription.
#[derive(Debug, Clone, Copy)]
pub struct Gain {
    capacity: Capacity,
    /// In an `ordered` subscription, the place of the message that is completed.
    completes: Option<MessageRef>,
}

/// The capacity that each record in flight will add to one subscription. A record is identified by its
/// counter (`AppendKey::counter`), which increases with each record that the hub proposes.
#[derive(Debug, Default)]
pub struct Forecast(VecDeque<(u64, Gain)>);

impl Forecast {
    pub fn add(&mut self, counter: u64, gain: Gain) {
        self.0.push_back((counter, gain));
    }

    /// Forgets the records up to and including `counter`, which are no longer in flight.
    pub fn remove_through(&mut self, counter: u64) {
        self.0.retain(|(other, _)| *other > counter);
    }

    pub fn total(&self) -> Capacity {
        let mut total = Capacity::default();
        for (_, added) in &self.0 {
            total.credit += added.capacity.credit;
            total.lease_room += added.capacity.lease_room;
        }
        total
    }

    /// Returns the places of the messages that are being completed, if the subscription is `ordered`.
    pub fn completing(&self) -> BTreeSet<MessageRef> {
        let gains = self.0.iter();
        gains.filter_map(|(_, gain)| gain.completes).collect()
    }
}

/// Predicts the capacity that a record will add if it takes effect. Calls `add` with a subscription's id and
/// the gain, for each worker that the record adds and each delivery that it completes.
pub fn predict(body: &Body, subscriptions: &Subscriptions, mut add: impl FnMut(Offset, Gain)) {
    if let Body::Subscription(SubscriptionRecord::Worker(WorkerChange::Join {
        subscription,
        credit,
        ..
    })) = body
        && let Some(subscription) = subscriptions.get(subscription)
    {
        let capacity = Capacity {
            credit: *credit as usize,
            lease_room: 0,
        };
        let completes = None;
        add(
            subscription.created(),
            Gain {
                capacity,
                completes,
            },
        );
    }
    let Body::Message(MessageRecord::Transaction(transaction)) = body else {
        return;
    };
    for settlement in &transaction.settlements {
        // Only completions count. After another outcome, such as `abandon`, the same message may have to be
        // delivered again before the next waiting one.
        if settlement.outcome == Outcome::Complete
            && let Some(subscription) = subscriptions.get(&settlement.subscription)
            && let Some(lease) = subscription.leases.get(&settlement.delivery)
        {
            let is_subscribed = lease
                .connection_id
                .as_ref()
                .is_some_and(|id| subscription.workers.has_session(id));
            let capacity = Capacity {
                credit: is_subscribed.into(),
                lease_room: 1,
            };
            let completes = subscription.settings().ordered.then_some(lease.origin);
            add(
                subscription.created(),
                Gain {
                    capacity,
                    completes,
                },
            );
        }
    }
}
