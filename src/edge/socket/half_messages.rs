//! Charges partial messages to the memory budget, which aborts those of the largest account when memory is
//! short.
//!
//! The socket is then closed with 1013, and its session stays. The client resumes and resends the message, so
//! nothing is lost. Reading never waits for memory.

use std::sync::Arc;
use std::time::Instant;

use oncewire_protocol::driver::socket::Link;
use oncewire_protocol::session::{Account, HubId, MemoryBudget, PartialCharge, Principal};
use oncewire_protocol::wire::UserId;

use super::Name;
use crate::telemetry::Episode;

/// Partial messages below this size are not charged. Most messages arrive in a single read.
pub(super) const HALF_MESSAGE_BYTES_MIN: usize = 1024;

/// The memory accounting for the partial messages of all sockets of the process.
pub(in crate::edge) struct HalfMessages {
    budget: Arc<MemoryBudget>,
    giving_up: Episode,
}

impl HalfMessages {
    /// Creates the accounting, which charges partial messages to `budget`.
    pub(in crate::edge) fn new(budget: Arc<MemoryBudget>) -> Arc<Self> {
        let giving_up = Episode::new("sockets closed since memory was short for their half messages", "");
        Arc::new(Self { budget, giving_up })
    }

    /// Returns an empty charge for a socket's partial message.
    pub(super) fn begin(&self, name: &Name, user_id: Option<&UserId>, link: &Link) -> PartialCharge {
        let account =
            Account { hub: HubId::of(&name.hub), principal: Principal::of(user_id, &name.connection_id) };
        PartialCharge::new(&self.budget, account, Some(Arc::new(link.downgrade())))
    }

    /// Logs a throttled warning that a socket's partial message was aborted.
    pub(super) fn tell(&self, name: &Name, user: Option<&str>) {
        if self.giving_up.is_news(Instant::now()) {
            let Name { hub, connection_id, .. } = name;
            tracing::warn!(
                %hub, %connection_id, user,
                "a socket is closed with 1013: message_memory_bytes_max is reached, and its user or hub has \
                 the most memory in partial messages"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use oncewire_protocol::wire::{ConnectionId, HubName};

    use super::*;

    fn begin(all: &Arc<HalfMessages>, link: &Link) -> PartialCharge {
        let (hub, connection_id) = (HubName::new("chat").unwrap(), ConnectionId::new("c"));
        let name =
            Name { hub, connection_id, peer: None, counters: Arc::default(), half_messages: Arc::clone(all) };
        all.begin(&name, None, link)
    }

    #[test]
    fn the_largest_goes_first_and_what_is_counted_is_what_is_there() {
        let budget = Arc::new(MemoryBudget::new(10_000));
        let all = HalfMessages::new(Arc::clone(&budget));
        let links: Vec<_> = (0..4).map(|_| Link::new()).collect();
        let mut halves: Vec<_> = links.iter().map(|link| begin(&all, link)).collect();
        for (half, bytes) in halves.iter_mut().zip([2_000, 4_000, 3_000]) {
            assert!(half.set(bytes));
        }
        assert!(links.iter().all(|link| !link.take_giving_up()), "there is room");
        assert!(halves[3].set(1_500));
        let given_up: Vec<_> = links.iter().map(|link| link.take_giving_up()).collect();
        assert_eq!(given_up, [false, true, false, false]);
        assert_eq!(budget.half_message_bytes(), 6_500);
        assert!(halves[1].set(9_000));
        assert_eq!(budget.half_message_bytes(), 6_500, "it is not counted a second time");
        halves.remove(1);
        assert!(halves[0].set(1_000));
        assert_eq!(budget.half_message_bytes(), 5_500);
        drop(halves);
        assert_eq!(budget.half_message_bytes(), 0);
    }

    #[test]
    fn whoever_needs_the_room_is_given_up_itself_if_it_is_the_largest() {
        let budget = Arc::new(MemoryBudget::new(10_000));
        let all = HalfMessages::new(Arc::clone(&budget));
        let link = Link::new();
        let mut half = begin(&all, &link);
        assert!(half.set(10_000));
        assert!(!link.take_giving_up());
        assert!(half.set(10_001));
        assert!(link.take_giving_up() && !link.take_giving_up());
        assert_eq!(budget.half_message_bytes(), 0);
    }
}
