//! Process-wide memory budgets for the events that are being sent to event handlers, and for the responses.
//! Both are derived from the `message_memory_bytes_max` setting.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum size of a response body, in bytes. A larger one fails the event.
pub(super) const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The budget for events is `message_memory_bytes_max` divided by this.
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

/// The approximate overhead of an event in flight, in bytes: its task, request and share of an HTTP
/// connection.
const EVENT_OVERHEAD_BYTES: usize = 4 * 1024;
/// The number of copies of an event's contents: in the session, in the request, and in the HTTP connection's
/// write buffer.
const COPIES_PER_EVENT: usize = 3;

/// The bytes per semaphore permit. A semaphore takes a number of permits as a `u32`, which is too small to
/// count single bytes.
const UNIT_BYTES: usize = 1024;

/// The memory budgets for events and responses.
pub(super) struct EventMemory {
    event_budget: Arc<Semaphore>,
    /// The size of the whole budget for events, in permits of `UNIT_BYTES` each.
    event_budget_units: u32,
    response_budget: Arc<Semaphore>,
}

/// The memory budget for responses is exhausted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the memory budget for responses of event handlers is exhausted: the response is dropped")]
pub(super) struct BudgetExhausted;

/// The memory reservation of an event. It is released on drop.
pub(super) type EventReservation = OwnedSemaphorePermit;

impl EventMemory {
    /// Derives both budgets from `message_memory_bytes_max`.
    pub(super) fn new(message_memory_bytes_max: u64) -> Self {
        let units = |bytes: u64| u32::try_from(bytes / UNIT_BYTES as u64).unwrap_or(u32::MAX);
        let event_budget_units =
            units((message_memory_bytes_max / EVENT_BUDGET_DIVISOR).max(EVENT_BUDGET_BYTES_MIN));
        let response_budget_units = units(
            (message_memory_bytes_max / RESPONSE_BUDGET_DIVISOR).max(RESPONSE_BUDGET_BYTES_MIN),
        );
        let semaphore =
            |units: u32| Arc::new(Semaphore::new((units as usize).min(Semaphore::MAX_PERMITS)));
        Self {
            event_budget: semaphore(event_budget_units),
            event_budget_units,
            response_budget: semaphore(response_budget_units),
        }
    }

    /// Reserves memory for an event of size `bytes`, including its copies and overhead, or returns `None` if
    /// too little is free. An event whose total exceeds the whole budget reserves all of it, so it is
    /// admitted only when no other event holds a reservation.
    pub(super) fn try_reserve_event(&self, bytes: usize) -> Option<EventReservation> {
        let total_bytes =
            EVENT_OVERHEAD_BYTES.saturating_add(bytes.saturating_mul(COPIES_PER_EVENT));
        let units = units_of(total_bytes).min(self.event_budget_units);
        Arc::clone(&self.event_budget)
            .try_acquire_many_owned(units)
            .ok()
    }

    /// Returns an empty reservation for a response.
    pub(super) fn response_reservation(&self) -> ResponseReservation {
        ResponseReservation {
            budget: Arc::clone(&self.response_budget),
            permit: None,
        }
    }
}

/// The memory reservation of a response. It is released on drop.
pub(super) struct ResponseReservation {
    budget: Arc<Semaphore>,
    permit: Option<OwnedSemaphorePermit>,
}

impl ResponseReservation {
    /// Grows the reservation to twice `bytes`, the size of the response so far. Reserves nothing for a
    /// response of up to `SMALL_RESPONSE_BYTES`.
    ///
    /// # Errors
    /// Fails if too little of the budget is free.
    pub(super) fn grow_to(&mut self, bytes: usize) -> Result<(), BudgetExhausted> {
        if bytes <= SMALL_RESPONSE_BYTES {
            return Ok(());
        }
        // A buffer that grows incrementally can have twice the capacity that it needs.
        let units = units_of(bytes.saturating_mul(2));
        let held_units = self
            .permit
            .as_ref()
            .map_or(0, OwnedSemaphorePermit::num_permits);
        let extra_units = units.saturating_sub(u32::try_from(held_units).unwrap_or(u32::MAX));
        let extra_permit = Arc::clone(&self.budget)
            .try_acquire_many_owned(extra_units)
            .map_err(|_| BudgetExhausted)?;
        match &mut self.permit {
            Some(permit) => permit.merge(extra_permit),
            None => self.permit = Some(extra_permit),
        }
        Ok(())
    }
}

/// Returns the number of semaphore permits that cover `bytes`.
fn units_of(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX)
}

/// Returns a reservation for one response from a fresh budget.
#[cfg(test)]
pub(super) fn test_reservation() -> ResponseReservation {
    EventMemory::new(1 << 30).response_reservation()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_stay_within_their_budget_and_release_it() {
        let memory = EventMemory::new(64 << 20);
        let reservations: Vec<_> =
            std::iter::from_fn(|| memory.try_reserve_event(30_000)).collect();
        let bytes = reservations.len() * (30_000 * COPIES_PER_EVENT + EVENT_OVERHEAD_BYTES);
        assert!((7 << 20..=8 << 20).contains(&bytes), "{bytes}");
        drop(reservations);
        assert!(
            memory.try_reserve_event(usize::MAX).is_some(),
            "alone it may be of any size"
        );
        assert!(memory.try_reserve_event(30_000).is_some());
    }

    #[test]
    fn responses_stay_within_their_budget_and_small_ones_are_not_charged() {
        let memory = EventMemory::new(64 << 20);
        let mut largest = memory.response_reservation();
        for bytes in (0..=RESPONSE_BYTES_MAX).step_by(1 << 20) {
            largest.grow_to(bytes).unwrap();
        }
        let mut second = memory.response_reservation();
        second.grow_to(RESPONSE_BYTES_MAX).unwrap();
        let mut third = memory.response_reservation();
        third.grow_to(SMALL_RESPONSE_BYTES).unwrap();
        assert!(matches!(
            third.grow_to(SMALL_RESPONSE_BYTES + 1),
            Err(BudgetExhausted)
        ));
        drop(largest);
        third.grow_to(RESPONSE_BYTES_MAX).unwrap();
    }
}
