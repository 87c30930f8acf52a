//! Checks that a subscription handles the tasks of each group one after the other.
//!
//! Workers get their deliveries in any order, so this sorts them by the numbers of their leases.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

/// A task's place in its queue. All replays happen after the last publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    pub is_replayed: bool,
    pub task: u64,
}

/// The delivered leases of each group, by their numbers. The groups get the tasks in turns.
pub struct Order(Vec<BTreeMap<u64, Rank>>);

impl Order {
    pub fn new(groups: u64) -> Self {
        Self(vec![BTreeMap::new(); groups as usize])
    }

    fn group_of(&self, task: u64) -> usize {
        task as usize % self.0.len()
    }

    /// Adds a lease. Fails if its group had another at the same time, or has gone back to an earlier task.
    pub fn on_lease(&mut self, number: u64, rank: Rank) -> Result<()> {
        let group = self.group_of(rank.task);
        let leases = &mut self.0[group];
        let first = *leases.entry(number).or_insert(rank);
        ensure!(first == rank, "{first:?} and {rank:?} were leased at once");
        let before = leases.range(..number).next_back();
        let after = leases.range(number + 1..).next();
        ensure!(
            before.is_none_or(|(_, other)| *other <= rank)
                && after.is_none_or(|(_, other)| rank <= *other),
            "{rank:?} was leased out of order: as {number}, between {before:?} and {after:?}"
        );
        Ok(())
    }

    /// Returns true if the group of `task` has had a lease with a higher number.
    pub fn has_lease_after(&self, task: u64, number: u64) -> bool {
        let last = self.0[self.group_of(task)].last_key_value();
        last.is_some_and(|(last, _)| *last > number)
    }

    /// Checks the tasks of all outputs, in the observer's order.
    pub fn check_outputs(&self, ranks: &[Rank]) -> Result<()> {
        let mut latest = BTreeMap::new();
        for rank in ranks {
            let previous = latest.insert(self.group_of(rank.task), rank);
            ensure!(
                previous <= Some(rank),
                "{rank:?} has ended out of order, after {previous:?}"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rank(task: u64) -> Rank {
        Rank {
            is_replayed: false,
            task,
        }
    }

    /// Adds leases, each a number and a task, to two groups.
    fn lease_all(leases: &[(u64, u64)]) -> Result<Order> {
        let mut order = Order::new(2);
        for &(number, task) in leases {
            order.on_lease(number, rank(task))?;
        }
        Ok(order)
    }

    #[test]
    fn only_other_groups_may_overtake_a_task() {
        let order = lease_all(&[(10, 1), (11, 3), (13, 2), (11, 0), (12, 0)]).unwrap();
        assert!(order.has_lease_after(0, 12));
        assert!(!order.has_lease_after(3, 11));
        order.check_outputs(&[1, 3, 0, 2].map(rank)).unwrap();
        order.check_outputs(&[1, 2, 0].map(rank)).unwrap_err();

        assert!(lease_all(&[(10, 0), (10, 2)]).is_err());
        assert!(lease_all(&[(10, 2), (11, 0)]).is_err());
        assert!(lease_all(&[(11, 0), (10, 2)]).is_err());
    }
}
