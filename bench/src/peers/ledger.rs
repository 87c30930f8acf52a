//! Counts lost, duplicated and reordered deliveries.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use crate::message::Stamp;

/// Numbers of deliveries. A delivery is one message for one subscriber.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub expected: u64,
    /// Expected deliveries that have not arrived.
    pub lost: u64,
    /// Repeated arrivals of a message that the subscriber already has.
    pub duplicated: u64,
    /// Deliveries that arrived after a later message.
    pub reordered: u64,
}

impl Counts {
    /// Returns the number of deliveries that were lost, duplicated or reordered.
    pub fn faults(&self) -> u64 {
        self.lost + self.duplicated + self.reordered
    }
}

/// The publishes and deliveries of equally large groups, each with one publisher.
pub struct Ledger {
    group_size: usize,
    /// The number of publishes, by group.
    published: Vec<u64>,
    /// Subscriber `i` is in group `i / group_size`.
    subscribers: Vec<Progress>,
    counts: Counts,
}

#[derive(Clone, Default)]
struct Progress {
    /// One more than the highest message number received.
    next: u64,
    /// The lower numbers that have not been received.
    skipped: BTreeSet<u64>,
}

impl Ledger {
    /// Creates a ledger in which nothing is published.
    pub fn new(groups: u16, group_size: usize) -> Self {
        let subscribers = vec![Progress::default(); usize::from(groups) * group_size];
        Self {
            group_size,
            published: vec![0; groups.into()],
            subscribers,
            counts: Counts::default(),
        }
    }

    /// Records a publish, and returns the stamp for its payload.
    pub fn publish(&mut self, group: u16) -> Stamp {
        let published = &mut self.published[usize::from(group)];
        *published += 1;
        self.counts.expected += self.group_size as u64;
        self.counts.lost += self.group_size as u64;
        Stamp {
            publisher: group,
            number: *published - 1,
        }
    }

    /// Records a delivery.
    ///
    /// # Errors
    /// Fails if the message was not published to this client's group.
    pub fn deliver(&mut self, subscriber: usize, stamp: Stamp) -> Result<()> {
        let group = subscriber / self.group_size;
        let is_published = self
            .published
            .get(group)
            .is_some_and(|published| stamp.number < *published);
        ensure!(
            is_published && group == usize::from(stamp.publisher),
            "client {subscriber} got {stamp:?}"
        );
        let progress = &mut self.subscribers[subscriber];
        if stamp.number >= progress.next {
            progress.skipped.extend(progress.next..stamp.number);
            progress.next = stamp.number + 1;
            self.counts.lost -= 1;
        } else if progress.skipped.remove(&stamp.number) {
            self.counts.lost -= 1;
            self.counts.reordered += 1;
        } else {
            self.counts.duplicated += 1;
        }
        Ok(())
    }

    /// Returns the counts so far. Deliveries that are under way count as lost.
    pub fn counts(&self) -> Counts {
        self.counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Publishes four messages to two subscribers. The first gets all of them, and the second gets `numbers`.
    fn faults(numbers: &[u64]) -> (u64, u64, u64) {
        let mut ledger = Ledger::new(1, 2);
        for _ in 0..4 {
            let stamp = ledger.publish(0);
            ledger.deliver(0, stamp).unwrap();
        }
        for &number in numbers {
            ledger
                .deliver(
                    1,
                    Stamp {
                        publisher: 0,
                        number,
                    },
                )
                .unwrap();
        }
        let Counts {
            expected,
            lost,
            duplicated,
            reordered,
        } = ledger.counts();
        assert_eq!(expected, 8);
        (lost, duplicated, reordered)
    }

    #[test]
    fn counts_each_kind_of_fault() {
        assert_eq!(faults(&[0, 1, 2, 3]), (0, 0, 0));
        assert_eq!(faults(&[]), (4, 0, 0));
        assert_eq!(faults(&[0, 2]), (2, 0, 0));
        assert_eq!(faults(&[0, 1, 1, 2, 3, 0]), (0, 2, 0));
        assert_eq!(faults(&[3, 0, 1, 2]), (0, 0, 3));
    }

    #[test]
    fn a_duplicate_does_not_make_up_for_a_loss() {
        assert_eq!(faults(&[0, 1, 1, 3]), (1, 1, 0));
        assert_eq!(faults(&[0, 3, 1, 1]), (1, 1, 1));
    }

    #[test]
    fn refuses_a_message_that_was_not_published_to_the_client() {
        let mut ledger = Ledger::new(2, 1);
        let stamps = [ledger.publish(0), ledger.publish(1)];
        assert!(ledger.deliver(1, stamps[0]).is_err(), "another group");
        assert!(ledger.deliver(2, stamps[1]).is_err(), "not a subscriber");
        assert!(
            ledger
                .deliver(
                    0,
                    Stamp {
                        publisher: 0,
                        number: 1
                    }
                )
                .is_err(),
            "not yet published"
        );
    }
}
