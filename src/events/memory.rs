//! Process-wide memory budgets for in-flight events and for their responses.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum size of a response body, in bytes. A larger one fails the event.
pub(super) const ANSWER_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The budget for events is `message_memory_bytes_max` divided by this.
const EVENTS_SHARE: u64 = 8;
/// The minimum budget for events, in bytes.
const EVENTS_BYTES_MIN: u64 = 4 * 1024 * 1024;
/// The budget for responses is `message_memory_bytes_max` divided by this.
const ANSWERS_SHARE: u64 = 4;
/// The minimum budget for responses, in bytes. It fits the largest response, even during decompression.
const ANSWERS_BYTES_MIN: u64 = 4 * ANSWER_BYTES_MAX as u64;
/// Responses of up to this many bytes are not charged. Their number is limited by the events in flight.
const SMALL_ANSWER_BYTES: usize = 16 * 1024;

/// The approximate overhead of an event in flight, in bytes: its task, request and share of a connection.
const EVENT_BYTES: usize = 4 * 1024;
/// The number of copies of an event's contents: in the session, in the request, and on the way to the
/// connection.
const COPIES: usize = 3;

/// The bytes per semaphore permit. Permit counts are 32 bits, too few to count single bytes.
const UNIT_BYTES: usize = 1024;

/// The memory budgets for events and responses.
pub(super) struct EventMemory {
    events: Arc<Semaphore>,
    events_units: u32,
    answers: Arc<Semaphore>,
}

/// The memory budget for responses is exhausted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("answers of event handlers take up all the memory that they may; this one is dropped")]
pub(super) struct NoRoom;

/// The memory reservation of an event. It is released on drop.
pub(super) struct EventRoom(#[expect(dead_code, reason = "held")] OwnedSemaphorePermit);

impl EventMemory {
    /// Derives both budgets from `message_memory_bytes_max`.
    pub(super) fn new(message_memory_bytes_max: u64) -> Self {
        let units = |bytes: u64| u32::try_from(bytes / UNIT_BYTES as u64).unwrap_or(u32::MAX);
        let events_units = units((message_memory_bytes_max / EVENTS_SHARE).max(EVENTS_BYTES_MIN));
        let answers_units = units((message_memory_bytes_max / ANSWERS_SHARE).max(ANSWERS_BYTES_MIN));
        let semaphore = |units: u32| Arc::new(Semaphore::new((units as usize).min(Semaphore::MAX_PERMITS)));
        Self { events: semaphore(events_units), events_units, answers: semaphore(answers_units) }
    }

    /// Reserves memory for an event of size `bytes`, or returns `None` if too little is free. An event that
    /// exceeds the whole budget reserves all of it, so it is admitted only when no other is in flight.
    pub(super) fn room(&self, bytes: usize) -> Option<EventRoom> {
        let units = units_of(EVENT_BYTES.saturating_add(bytes.saturating_mul(COPIES))).min(self.events_units);
        Arc::clone(&self.events).try_acquire_many_owned(units).ok().map(EventRoom)
    }

    /// Returns an empty reservation for a response.
    pub(super) fn answer(&self) -> AnswerRoom {
        AnswerRoom { memory: Arc::clone(&self.answers), taken: None }
    }
}

/// The memory reservation of a response. It is released on drop.
pub(super) struct AnswerRoom {
    memory: Arc<Semaphore>,
    taken: Option<OwnedSemaphorePermit>,
}

impl AnswerRoom {
    /// Grows the reservation to cover a response of size `bytes`.
    ///
    /// # Errors
    /// Fails if too little of the budget is free.
    pub(super) fn grow_to(&mut self, bytes: usize) -> Result<(), NoRoom> {
        if bytes <= SMALL_ANSWER_BYTES {
            return Ok(());
        }
        // A buffer that grows incrementally can have twice the capacity that it needs.
        let units = units_of(bytes.saturating_mul(2));
        let taken = self.taken.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let more = units.saturating_sub(u32::try_from(taken).unwrap_or(u32::MAX));
        let more = Arc::clone(&self.memory).try_acquire_many_owned(more).map_err(|_| NoRoom)?;
        match &mut self.taken {
            Some(taken) => taken.merge(more),
            None => self.taken = Some(more),
        }
        Ok(())
    }
}

fn units_of(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX)
}

/// Returns a reservation for one response from a fresh budget.
#[cfg(test)]
pub(super) fn room() -> AnswerRoom {
    EventMemory::new(1 << 30).answer()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_take_no_more_than_their_part_and_give_it_back() {
        let memory = EventMemory::new(64 << 20);
        let rooms: Vec<_> = std::iter::from_fn(|| memory.room(30_000)).collect();
        let bytes = rooms.len() * (30_000 * COPIES + EVENT_BYTES);
        assert!((7 << 20..=8 << 20).contains(&bytes), "{bytes}");
        drop(rooms);
        assert!(memory.room(usize::MAX).is_some(), "alone it may be of any size");
        assert!(memory.room(30_000).is_some());
    }

    #[test]
    fn answers_take_no_more_than_their_part_and_small_ones_nothing() {
        let memory = EventMemory::new(64 << 20);
        let mut largest = memory.answer();
        for bytes in (0..=ANSWER_BYTES_MAX).step_by(1 << 20) {
            largest.grow_to(bytes).unwrap();
        }
        let mut second = memory.answer();
        second.grow_to(ANSWER_BYTES_MAX).unwrap();
        let mut third = memory.answer();
        third.grow_to(SMALL_ANSWER_BYTES).unwrap();
        assert!(matches!(third.grow_to(SMALL_ANSWER_BYTES + 1), Err(NoRoom)));
        drop(largest);
        third.grow_to(ANSWER_BYTES_MAX).unwrap();
    }
}
