//! Process-wide memory budgets for the events that are being sent to event handlers, and for the responses.
//! Clients that wait for a `connect` handler have their own budget, so that they can't make the events of open sessions fail.
//! All are derived from the `message_memory_bytes_max` setting.

use std::sync::Arc;

use oncewire_core::session::{Account, Charge, Pool};

/// The maximum size of a response body, in bytes. A larger one fails the event.
pub(super) const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The budget for events, and that for waiting clients, is `message_memory_bytes_max` divided by this.
const EVENT_BUDGET_DIVISOR: u64 = 8;
/// The minimum budget for events, in bytes.
const EVENT_BUDGET_BYTES_MIN: u64 = 4 * 1024 * 1024;
/// The budget for responses is `message_memory_bytes_max` divided by this.
const RESPONSE_BUDGET_DIVISOR: u64 = 4;
/// The minimum budget for responses, in bytes. It fits the largest response even during decompression, when
/// both the compressed and the decompressed body are in memory. Each is charged at twice its size, to allow
/// for its buffer's spare capacity.
const RESPONSE_BUDGET_BYTES_MIN: u64 = 4 * RESPONSE_BYTES_MAX as u64;
/// Responses of up to this many bytes are not charged to the budget. The limit on events in flight already
/// bounds their total size.
const SMALL_RESPONSE_BYTES: usize = 16 * 1024;
/// A buffer that grows incrementally can have twice the capacity that it needs.
const RESPONSE_BUFFER_FACTOR: usize = 2;

/// The approximate overhead of an event in flight, in bytes: its task, request and share of an HTTP
/// connection.
const EVENT_OVERHEAD_BYTES: usize = 4 * 1024;
/// The number of copies of an event's contents: in the session, in the request, and in the HTTP connection's
/// write buffer.
const COPIES_PER_EVENT: usize = 3;
/// The approximate overhead of a waiting client's event, in bytes. Its connection counts as a socket.
const WAITER_OVERHEAD_BYTES: usize = 1024;
/// The number of copies of a waiting client's request: in its connection's buffer, and in the event.
const COPIES_PER_WAITER: usize = 2;

/// The memory budgets, in bytes.
pub(super) struct EventMemory {
    events: Arc<Pool>,
    waiters: Arc<Pool>,
    responses: Arc<Pool>,
}

/// The memory budget for responses is exhausted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the memory budget for responses of event handlers is exhausted: the response is dropped")]
pub(super) struct BudgetExhausted;

impl EventMemory {
    /// Derives the budgets from `message_memory_bytes_max`.
    pub(super) fn new(message_memory_bytes_max: u64) -> Self {
        let pool = |divisor: u64, bytes_min: u64| {
            let bytes = (message_memory_bytes_max / divisor).max(bytes_min);
            Pool::new(usize::try_from(bytes).unwrap_or(usize::MAX))
        };
        Self {
            events: pool(EVENT_BUDGET_DIVISOR, EVENT_BUDGET_BYTES_MIN),
            waiters: pool(EVENT_BUDGET_DIVISOR, EVENT_BUDGET_BYTES_MIN),
            responses: pool(RESPONSE_BUDGET_DIVISOR, RESPONSE_BUDGET_BYTES_MIN),
        }
    }

    /// Charges `account` for an event of size `bytes`, including its copies and overhead, or returns `None`
    /// if the pool refuses that. An event costs at most the whole budget, so alone it is always admitted.
    pub(super) fn try_reserve_event(&self, account: Account, bytes: usize) -> Option<Charge> {
        let total_bytes =
            EVENT_OVERHEAD_BYTES.saturating_add(bytes.saturating_mul(COPIES_PER_EVENT));
        self.events
            .try_charge(account, total_bytes.min(self.events.capacity()))
    }

    /// Charges `account` for a waiting client whose event has `bytes` bytes, or returns `None` if the pool refuses that.
    pub(super) fn try_reserve_waiter(&self, account: Account, bytes: usize) -> Option<Charge> {
        let total_bytes = WAITER_OVERHEAD_BYTES + bytes * COPIES_PER_WAITER;
        self.waiters.try_charge(account, total_bytes)
    }

    /// Charges `account` for a response of `bytes` bytes that has been read, and so can no longer be refused.
    pub(super) fn charge_response(&self, account: Account, bytes: usize) -> Charge {
        self.responses
            .charge(account, bytes * RESPONSE_BUFFER_FACTOR)
    }

    /// Returns an empty reservation for a response that `account` pays for.
    pub(super) fn response_reservation(&self, account: Account) -> ResponseReservation {
        ResponseReservation(self.responses.charge(account, 0))
    }
}

/// The memory reservation of a response. It is released on drop.
pub(super) struct ResponseReservation(Charge);

impl ResponseReservation {
    /// Grows the reservation to twice `bytes`, the size of the response so far. Reserves nothing for a
    /// response of up to `SMALL_RESPONSE_BYTES`.
    ///
    /// # Errors
    /// Fails if the pool refuses that.
    pub(super) fn grow_to(&mut self, bytes: usize) -> Result<(), BudgetExhausted> {
        if bytes <= SMALL_RESPONSE_BYTES {
            return Ok(());
        }
        let extra_bytes = bytes
            .saturating_mul(RESPONSE_BUFFER_FACTOR)
            .saturating_sub(self.0.amount());
        if extra_bytes > 0 && !self.0.try_add(extra_bytes) {
            return Err(BudgetExhausted);
        }
        Ok(())
    }
}

/// Returns a reservation for one response from a fresh budget.
#[cfg(test)]
pub(super) fn test_reservation() -> ResponseReservation {
    EventMemory::new(1 << 30).response_reservation(tests::account("chat", "ann"))
}

#[cfg(test)]
mod tests {
    use oncewire_core::session::Principal;
    use oncewire_protocol::wire::{HubName, UserId};

    use super::*;

    pub(super) fn account(hub: &str, user: &str) -> Account {
        let hub = HubName::new(hub).unwrap();
        Account::new(&hub, Principal::user(&UserId::new(user)))
    }

    #[test]
    fn events_stay_within_their_budget_and_leave_room_for_bystanders() {
        let memory = EventMemory::new(64 << 20);
        let ann = account("chat", "ann");
        let reservations: Vec<_> =
            std::iter::from_fn(|| memory.try_reserve_event(ann, 30_000)).collect();
        let bytes = reservations.len() * (30_000 * COPIES_PER_EVENT + EVENT_OVERHEAD_BYTES);
        assert!((7 << 20..=8 << 20).contains(&bytes), "{bytes}");
        for bystander in [account("chat", "bob"), account("other", "ann")] {
            assert!(memory.try_reserve_event(bystander, 30_000).is_some());
        }
        drop(reservations);
        assert!(
            memory.try_reserve_event(ann, usize::MAX).is_some(),
            "alone it may be of any size"
        );
        assert!(memory.try_reserve_event(ann, 30_000).is_some());
    }

    #[test]
    fn responses_stay_within_their_budget_and_leave_room_for_small_ones_and_bystanders() {
        let memory = EventMemory::new(64 << 20);
        let ann = account("chat", "ann");
        let mut largest = memory.response_reservation(ann);
        for bytes in (0..=RESPONSE_BYTES_MAX).step_by(1 << 20) {
            largest.grow_to(bytes).unwrap();
        }
        let mut second = memory.response_reservation(ann);
        second.grow_to(RESPONSE_BYTES_MAX).unwrap();
        let mut third = memory.response_reservation(ann);
        third.grow_to(SMALL_RESPONSE_BYTES).unwrap();
        assert!(matches!(
            third.grow_to(SMALL_RESPONSE_BYTES + 1),
            Err(BudgetExhausted)
        ));
        for bystander in [account("chat", "bob"), account("other", "ann")] {
            let mut reservation = memory.response_reservation(bystander);
            reservation.grow_to(1 << 20).unwrap();
        }
        drop(largest);
        third.grow_to(RESPONSE_BYTES_MAX).unwrap();
    }
}
