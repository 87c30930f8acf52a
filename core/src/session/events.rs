//! A session's state for the application's event handlers, and the numbering of its events.
//!
//! The handler of a user event is called only while the session's batch has no records in flight (R7). A
//! successful response is recorded in the log with the event's ack id, if it has one. A resent event is then
//! recognised as a duplicate, while a failed event can be retried.

use crate::log::{EventId, HandlerState};

/// A session's connection state and event counters.
#[derive(Debug, Clone, Default)]
pub struct SessionEvents {
    /// The connection state set by event handlers. Boxed, because most sessions have none.
    state: Option<Box<HandlerState>>,
    /// The number of times that the session has passed to another boot, by a restart or a move to another
    /// gateway.
    pub boot_count: u32,
    /// The number of events that this boot has numbered. An event's number becomes the id that its handler
    /// sees. An event with an ack id needs no number, because its id is derived from the ack id.
    pub event_count: u64,
}

impl SessionEvents {
    /// Creates the counters of a session that has passed to another boot `boot_count` times.
    pub fn new(state: Option<HandlerState>, boot_count: u32) -> Self {
        Self {
            state: state.map(Box::new),
            boot_count,
            event_count: 0,
        }
    }

    /// Returns the connection state, if an event handler has set one.
    pub fn state(&self) -> Option<&HandlerState> {
        self.state.as_deref()
    }

    /// Replaces or clears the connection state.
    pub fn set_state(&mut self, state: Option<HandlerState>) {
        self.state = state.map(Box::new);
    }

    /// Counts that the session has passed to another boot, which gives it a new range of event numbers.
    pub fn on_new_boot(&mut self) {
        self.boot_count = (self.boot_count + 1).min(EventId::BOOTS_MAX);
    }

    /// Allocates the next event number.
    pub fn next_number(&mut self) -> u64 {
        self.event_count += 1;
        EventId::number(self.boot_count, self.event_count)
    }
}
