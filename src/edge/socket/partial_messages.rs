//! Charges partial messages to the memory budget, the process-wide limit on memory held for clients.
//!
//! A socket's partial message is all the input that its reader holds and has not decoded: a message that has only
//! partly arrived, frames that wait for their turn, and a message that waits to be inflated.
//!
//! When memory is short, the budget aborts the partial messages of the principal or hub that uses the most
//! memory for them. The socket of an aborted message is closed with code 1013 (try again later), and a
//! reliable session stays open. Its client can resume and resend the message. Reading never waits for memory.

use std::sync::Arc;
use std::time::Instant;

use oncewire_core::driver::socket::Link;
use oncewire_core::session::{Account, HubId, MemoryBudget, PartialCharge};

use super::SocketInfo;
use crate::telemetry::LogThrottle;

/// Partial messages below this size are not charged, so that small ones don't take the budget's lock.
pub const PARTIAL_MESSAGE_BYTES_MIN: usize = 1024;

/// The memory accounting for the partial messages of all sockets of the process.
pub struct PartialMessages {
    budget: Arc<MemoryBudget>,
    abort_throttle: LogThrottle,
}

impl PartialMessages {
    /// Creates the accounting, which charges partial messages to `budget`.
    pub fn new(budget: Arc<MemoryBudget>) -> Arc<Self> {
        let abort_throttle = LogThrottle::new("closing sockets to free partial messages", "");
        Arc::new(Self {
            budget,
            abort_throttle,
        })
    }

    /// Returns the guard that charges a socket's partial message to the budget, starting at 0 bytes. To abort
    /// the message, the budget signals the socket's reader through `link`.
    pub fn new_charge(&self, info: &SocketInfo, link: &Link) -> PartialCharge {
        let account = Account {
            hub: HubId::of(&info.hub),
            principal: info.principal,
        };
        PartialCharge::new(&self.budget, account, Some(Arc::new(link.downgrade())))
    }

    /// Logs a throttled warning that a socket's partial message was aborted.
    pub fn log_abort(&self, info: &SocketInfo, user: Option<&str>) {
        if self.abort_throttle.should_log(Instant::now()) {
            let SocketInfo {
                hub, connection_id, ..
            } = info;
            tracing::warn!(
                %hub, %connection_id, user,
                "closing a socket with 1013: message_memory_bytes_max is reached, and its user or hub has \
                 the most memory in partial messages"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use oncewire_core::log::BootId;
    use oncewire_core::session::Principal;
    use oncewire_protocol::wire::{ConnectionId, HubName};

    use super::*;
    use crate::edge::socket::Inflaters;
    use crate::engine::Engine;
    use crate::store::MemoryStore;

    fn new_charge(partial_messages: &Arc<PartialMessages>, link: &Link) -> PartialCharge {
        let hub = HubName::new("chat").unwrap();
        let connection_id = ConnectionId::new("c");
        let info = SocketInfo {
            hub,
            connection_id,
            principal: Principal::ANONYMOUS,
            peer: None,
            partial_messages: Arc::clone(partial_messages),
            engine: Engine::new(Arc::default(), Arc::new(MemoryStore::default()), BootId(1)),
            has_compression: false,
            inflaters: Inflaters::new(),
            candidate: None,
        };
        partial_messages.new_charge(&info, link)
    }

    #[test]
    fn the_largest_partial_message_is_aborted_first_and_its_charge_released() {
        let budget = Arc::new(MemoryBudget::new(10_000));
        let partial_messages = PartialMessages::new(Arc::clone(&budget));
        let links: Vec<_> = (0..4).map(|_| Link::new()).collect();
        let mut charges: Vec<_> = links
            .iter()
            .map(|link| new_charge(&partial_messages, link))
            .collect();
        for (charge, bytes) in charges.iter_mut().zip([2_000, 4_000, 3_000]) {
            assert!(charge.set(bytes));
        }
        assert!(
            links.iter().all(|link| !link.take_abort_request()),
            "there is room"
        );
        assert!(charges[3].set(1_500));
        let aborted: Vec<_> = links.iter().map(|link| link.take_abort_request()).collect();
        assert_eq!(aborted, [false, true, false, false]);
        assert_eq!(budget.partial_message_bytes(), 6_500);
        assert!(charges[1].set(9_000));
        assert_eq!(
            budget.partial_message_bytes(),
            6_500,
            "it is not counted a second time"
        );
        charges.remove(1);
        assert!(charges[0].set(1_000));
        assert_eq!(budget.partial_message_bytes(), 5_500);
        drop(charges);
        assert_eq!(budget.partial_message_bytes(), 0);
    }

    #[test]
    fn a_growing_partial_message_is_itself_aborted_if_it_is_the_largest() {
        let budget = Arc::new(MemoryBudget::new(10_000));
        let partial_messages = PartialMessages::new(Arc::clone(&budget));
        let link = Link::new();
        let mut charge = new_charge(&partial_messages, &link);
        assert!(charge.set(10_000));
        assert!(!link.take_abort_request());
        assert!(charge.set(10_001));
        assert!(link.take_abort_request() && !link.take_abort_request());
        assert_eq!(budget.partial_message_bytes(), 0);
    }
}
