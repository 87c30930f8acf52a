//! What a session keeps for the application's event handlers, and how its events are numbered.

use crate::log::{EventId, HandlerState};
use crate::wire::{EventName, Metadata, Payload, Upstream};

/// What the event handlers of a session are told and have noted.
#[derive(Debug, Clone, Default)]
pub struct SessionEvents {
    /// What handlers have noted.
    pub state: Option<HandlerState>,
    /// Boots that the session has lived through after its first.
    pub boots: u32,
    /// Events without an ack id that this boot has counted so far.
    pub counted: u64,
}

impl SessionEvents {
    /// The session goes on in another boot.
    pub fn live_on(&mut self) {
        self.boots = (self.boots + 1).min(EventId::BOOTS_MAX);
    }

    /// The call that a request asks for, if it is a user event.
    pub(super) fn call_of(&mut self, message: Upstream) -> Option<EventCall> {
        let Upstream::Event { event, payload, metadata, ack_id } = message else { return None };
        let id = ack_id.map_or_else(|| EventId::Counted(self.next_number()), EventId::OfAck);
        Some(EventCall { id, event, payload, metadata })
    }

    /// The number of the next event.
    pub fn next_number(&mut self) -> u64 {
        self.counted += 1;
        EventId::number(self.boots, self.counted)
    }
}

/// A user event on its way to its handler.
#[derive(Debug, Clone, PartialEq)]
pub struct EventCall {
    /// The event's own.
    pub id: EventId,
    /// Its name.
    pub event: EventName,
    /// What it carries.
    pub payload: Payload,
    /// Travels beside the payload.
    pub metadata: Metadata,
}
