//! A session's calls to the application's event handlers, and the processing of their responses.
//!
//! A handler is called between two batches of requests. Its response becomes one record with the event's ack
//! id. A handled event is therefore not handled again, while a failed event can be retried.

use std::sync::Arc;

use super::request_queue::AppendOutcome;
use super::{Session, Slot};
use crate::log::{
    AckKey, Body, Disconnected, EventSubject, HandlerReply, HandlerState, Proposer, Record, Time,
};
use crate::wire::{AckError, Downstream};

/// The result of processing an event handler's response.
#[derive(Debug)]
pub enum CallOutcome {
    /// The call is no longer pending.
    NotPending,
    /// The call succeeded, and there is nothing to append.
    Resolved,
    /// The call succeeded, and this record must be appended.
    Append(Arc<Record>),
    /// The event was not handled.
    Failed,
}

impl Session {
    /// Returns the session details that are sent to event handlers.
    pub fn event_subject(&self) -> EventSubject {
        EventSubject { identity: self.identity.clone(), state: self.events.state.clone() }
    }

    /// Builds the session's `disconnected_event` event.
    pub fn disconnected_event(&self, number: u64, time: Time, reason: String) -> Disconnected {
        Disconnected { subject: self.event_subject(), number, time, reason }
    }

    /// Processes the response to the handler call of `batch_number`. An error is reported to the client, if the
    /// event had an ack id.
    pub fn complete_call(
        &mut self,
        now: Time,
        batch_number: u64,
        response: Result<(Option<HandlerReply>, Option<HandlerState>), AckError>,
        proposer: &mut Proposer,
    ) -> CallOutcome {
        let mut outcome = CallOutcome::NotPending;
        let connection_id = &self.identity.connection_id;
        self.requests.complete_call(batch_number, |ack| {
            let (slot, call_outcome) = match response {
                Ok((None, None)) if ack.is_none() => (Slot::Response(None), CallOutcome::Resolved),
                Ok((reply, state)) => {
                    let (key, time) = proposer.next_key(now, ack);
                    let body = Body::Handled { connection_id: connection_id.clone(), reply, state };
                    let record = Arc::new(Record { key, time, sequence_ack: None, body });
                    let append = CallOutcome::Append(Arc::clone(&record));
                    (Slot::Append { record, outcome: AppendOutcome::Pending }, append)
                }
                Err(error) => {
                    let refusal = |AckKey { ack_id, .. }| Downstream::Ack { ack_id, error: Some(error) };
                    (Slot::Response(ack.map(refusal)), CallOutcome::Failed)
                }
            };
            outcome = call_outcome;
            slot
        });
        outcome
    }
}
