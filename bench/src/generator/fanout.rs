//! The fan-out load: each publisher sends a burst, and the next starts when all subscribers have received it.
//!
//! The load fails unless each subscriber gets each publish exactly once, in its publisher's order.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::clients::Clients;
use super::publisher::Publisher;
use super::{Measurement, Meter, Subject, Window};
use crate::endpoint::ClientRole;
use crate::message::{self, Downstream, GROUP, Stamp};

/// The time to keep watching for duplicate deliveries after the last burst.
const DUPLICATE_WAIT: Duration = Duration::from_millis(100);

/// The parameters of the fan-out load.
#[derive(Clone, Copy, Debug)]
pub struct FanoutPlan {
    pub subscribers: usize,
    pub publishers: u16,
    /// Publishes that each publisher sends at once.
    pub burst: u32,
    pub payload_bytes: usize,
    pub window: Window,
}

/// Applies the load to `subject` and counts deliveries.
///
/// # Errors
/// The server refuses, closes, stalls, or delivers anything but each publish once and in order.
pub fn run(subject: &Subject, plan: &FanoutPlan) -> Result<Measurement> {
    let mut clients = Clients::new()?;
    for (purpose, count) in [
        (ClientRole::Subscribe, plan.subscribers),
        (ClientRole::Publish, usize::from(plan.publishers)),
    ] {
        let target = subject.endpoint.client_target(purpose);
        clients.open_all(count, &subject.endpoint, &target)?;
    }

    let mut ledger = Ledger::new(plan);
    let mut acks = SequenceAcks::new(plan.subscribers);
    let mut meter = Meter::new(subject, plan.window);
    let measurement = loop {
        for index in 0..plan.publishers {
            for _ in 0..plan.burst {
                ledger.publish(index);
            }
            ledger.publishers[usize::from(index)].flush(&clients)?;
        }
        while !ledger.is_complete() {
            clients
                .receive(1, |key, message| ledger.on_message(key, message))
                .with_context(|| format!("{} deliveries or acks are missing", ledger.missing))?;
            acks.send_due(&clients, &ledger)?;
        }
        if let Some(measurement) = meter.update(ledger.deliveries)? {
            break measurement;
        }
    };
    let settled_at = Instant::now();
    while settled_at.elapsed() < DUPLICATE_WAIT {
        clients.poll(DUPLICATE_WAIT, |key, message| {
            ledger.on_message(key, message)
        })?;
    }
    Ok(measurement)
}

/// Tracks publishes, deliveries and acks. Subscribers have the keys from 0, followed by the publishers.
struct Ledger {
    subscribers: usize,
    publishers: Vec<Publisher>,
    /// Publishes delivered, by subscriber and publisher.
    delivered: Vec<u64>,
    /// Largest sequence id, by subscriber.
    sequence_ids: Vec<u64>,
    deliveries: u64,
    /// Deliveries and acks still to come.
    missing: u64,
}

impl Ledger {
    fn new(plan: &FanoutPlan) -> Self {
        let mut publishers = Vec::new();
        for index in 0..plan.publishers {
            let key = plan.subscribers + usize::from(index);
            publishers.push(Publisher::new(key, index, plan.payload_bytes));
        }
        Self {
            subscribers: plan.subscribers,
            delivered: vec![0; plan.subscribers * publishers.len()],
            publishers,
            sequence_ids: vec![0; plan.subscribers],
            deliveries: 0,
            missing: 0,
        }
    }

    /// Adds a publish to the publisher's next write, and returns its number.
    fn publish(&mut self, index: u16) -> u64 {
        let publisher = &mut self.publishers[usize::from(index)];
        publisher.push(GROUP);
        self.missing += self.subscribers as u64 + 1;
        publisher.published() - 1
    }

    fn is_complete(&self) -> bool {
        self.missing == 0
    }

    fn on_message(&mut self, key: usize, message: Downstream) -> Result<()> {
        match message {
            Downstream::Delivery { sequence_id, stamp } => self.deliver(key, sequence_id, stamp),
            Downstream::Ack { ack_id } => self.acknowledge(key, ack_id),
            Downstream::Connected => bail!("client {key} was connected again"),
            Downstream::Other => Ok(()),
        }
    }

    fn deliver(&mut self, key: usize, sequence_id: u64, stamp: Stamp) -> Result<()> {
        let publisher = usize::from(stamp.publisher);
        ensure!(
            key < self.subscribers,
            "client {key} got a delivery, but is in no group"
        );
        ensure!(
            publisher < self.publishers.len(),
            "client {key} got a delivery of an unknown publisher"
        );
        let largest = &mut self.sequence_ids[key];
        ensure!(
            sequence_id > *largest,
            "client {key} got sequence id {sequence_id} after {largest}"
        );
        *largest = sequence_id;
        let delivered = &mut self.delivered[key * self.publishers.len() + publisher];
        ensure!(
            stamp.number == *delivered && *delivered < self.publishers[publisher].published(),
            "client {key} got publish {} instead of {delivered}",
            stamp.number
        );
        *delivered += 1;
        self.deliveries += 1;
        self.missing -= 1;
        Ok(())
    }

    fn acknowledge(&mut self, key: usize, ack_id: u64) -> Result<()> {
        let index = key.checked_sub(self.subscribers);
        let Some(publisher) = index.and_then(|index| self.publishers.get_mut(index)) else {
            bail!("client {key} got an ack, but sent nothing")
        };
        publisher.acknowledge(&Downstream::Ack { ack_id })?;
        self.missing -= 1;
        Ok(())
    }
}

/// The subscribers' sequence acks: one a second from each, like the official clients, evenly spread over the second.
struct SequenceAcks {
    started_at: Instant,
    subscribers: usize,
    /// The number of turns so far; subscriber `turns % subscribers` is next.
    turns: usize,
    /// Largest id acknowledged, by subscriber.
    acknowledged: Vec<u64>,
}

impl SequenceAcks {
    fn new(subscribers: usize) -> Self {
        Self {
            started_at: Instant::now(),
            subscribers,
            turns: 0,
            acknowledged: vec![0; subscribers],
        }
    }

    fn send_due(&mut self, clients: &Clients, ledger: &Ledger) -> Result<()> {
        let due = (self.started_at.elapsed().as_secs_f64() * self.subscribers as f64) as usize;
        // After a pause of several seconds each subscriber still sends one ack only.
        self.turns = self.turns.max(due.saturating_sub(self.subscribers));
        while self.turns < due {
            let subscriber = self.turns % self.subscribers;
            self.turns += 1;
            let largest = ledger.sequence_ids[subscriber];
            if largest > self.acknowledged[subscriber] {
                self.acknowledged[subscriber] = largest;
                clients.send_text(subscriber, &message::sequence_ack(largest))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ledger() -> Ledger {
        let window = Window {
            warmup: Duration::ZERO,
            measured: Duration::ZERO,
        };
        Ledger::new(&FanoutPlan {
            subscribers: 2,
            publishers: 2,
            burst: 1,
            payload_bytes: 128,
            window,
        })
    }

    fn stamp(publisher: u16, number: u64) -> Stamp {
        Stamp { publisher, number }
    }

    #[test]
    fn is_complete_when_every_delivery_and_ack_has_arrived() {
        let mut ledger = ledger();
        assert_eq!(
            (ledger.publish(0), ledger.publish(0), ledger.publish(1)),
            (0, 1, 0)
        );
        for key in 0..2 {
            ledger.deliver(key, 1, stamp(0, 0)).unwrap();
            ledger.deliver(key, 2, stamp(1, 0)).unwrap();
            ledger.deliver(key, 303, stamp(0, 1)).unwrap();
        }
        for (key, ack_id) in [(2, 1), (2, 2), (3, 1)] {
            assert!(!ledger.is_complete());
            ledger.acknowledge(key, ack_id).unwrap();
        }
        assert!(ledger.is_complete());
        assert_eq!(ledger.deliveries, 6);
    }

    #[test]
    fn refuses_a_duplicate_lost_or_unexpected_delivery() {
        let mut ledger = ledger();
        ledger.publish(0);
        ledger.publish(0);
        ledger.deliver(0, 5, stamp(0, 0)).unwrap();
        assert!(
            ledger.deliver(0, 6, stamp(0, 0)).is_err(),
            "repeated under another id"
        );
        assert!(ledger.deliver(0, 5, stamp(0, 1)).is_err(), "id repeated");
        assert!(
            ledger.deliver(1, 1, stamp(0, 1)).is_err(),
            "the first was lost"
        );
        assert!(
            ledger.deliver(1, 2, stamp(1, 0)).is_err(),
            "never published"
        );
        assert!(
            ledger.deliver(1, 3, stamp(2, 0)).is_err(),
            "no such publisher"
        );
        assert!(ledger.deliver(2, 1, stamp(0, 0)).is_err(), "to a publisher");
    }

    #[test]
    fn refuses_a_duplicate_early_or_unexpected_ack() {
        let mut ledger = ledger();
        ledger.publish(0);
        assert!(ledger.acknowledge(2, 2).is_err());
        assert!(ledger.acknowledge(3, 1).is_err());
        assert!(ledger.acknowledge(0, 1).is_err());
        assert!(ledger.acknowledge(4, 1).is_err());
        ledger.acknowledge(2, 1).unwrap();
        assert!(ledger.acknowledge(2, 1).is_err());
    }
}
