//! Records the clients' requests and observations for the checker.

use std::hash::Hash;

use oncewire_checker::{Event, History, RecorderId};
use oncewire_protocol::wire::Upstream;

use crate::trace::Trace;

/// The world's only recorder. It sees all clients, so its events are totally ordered.
pub struct Recorder {
    history: History,
    id: RecorderId,
}

impl Recorder {
    /// Creates a recorder with an empty history.
    pub fn new() -> Self {
        let mut history = History::new();
        let id = history.recorder("world");
        Self { history, id }
    }

    /// Returns the recorded history.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Returns the number of recorded events.
    pub fn event_count(&self) -> usize {
        self.history.len()
    }

    pub(crate) fn push(&mut self, trace: &mut Trace, now_us: u64, event: Event) {
        event.hash(trace);
        trace.line(now_us, || format!("    {event:?}"));
        self.history.push(self.id, event);
    }

    /// Builds the event for a request that is about to be sent at `checker_us`.
    pub(crate) fn request(
        &self,
        checker_us: u64,
        connection: &str,
        message: &Upstream,
    ) -> Option<Event> {
        oncewire_harness::recorder::request(connection, message, Some(checker_us / 1000))
    }
}
