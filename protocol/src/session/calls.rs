//! A session's calls to the application's event handlers, and the processing of their responses.
//!
//! A handler is called between two batches of requests. Its response becomes one record with the event's ack
//! id. A handled event is therefore not handled again, while a failed event can be retried.

use std::sync::Arc;

use super::requests::Outcome;
use super::{Session, Slot};
use crate::log::{
    AckKey, Body, Disconnected, EventSubject, HandlerReply, HandlerState, Proposer, Record, Time,
};
use crate::wire::{AckError, Downstream};

/// The result of processing an event handler's response.
#[derive(Debug)]
pub enum CallAnswered {
    /// The call is no longer pending.
    Unknown,
    /// The call succeeded, and there is nothing to append.
    Settled,
    /// The call succeeded, and this record must be appended.
    Append(Arc<Record>),
    /// The event was not handled.
    Failed,
}

impl Session {
    /// Returns the session details that are sent to event handlers.
    pub fn subject(&self) -> EventSubject {
        EventSubject { identity: self.identity.clone(), state: self.events.state.clone() }
    }

    /// Builds the session's `disconnected` event.
    pub fn disconnected(&self, number: u64, time: Time, reason: String) -> Disconnected {
        Disconnected { subject: self.subject(), number, time, reason }
    }

    /// Processes the response to the handler call of `batch`. An error is reported to the client, if the
    /// event had an ack id.
    pub fn answer_call(
        &mut self,
        now: Time,
        batch: u64,
        answer: Result<(Option<HandlerReply>, Option<HandlerState>), AckError>,
        proposer: &mut Proposer,
    ) -> CallAnswered {
        let mut answered = CallAnswered::Unknown;
        let connection_id = &self.identity.connection_id;
        self.requests.answer_call(batch, |ack| {
            let (slot, what) = match answer {
                Ok((None, None)) if ack.is_none() => (Slot::Answer(None), CallAnswered::Settled),
                Ok((reply, state)) => {
                    let (key, time) = proposer.next(now, ack);
                    let body = Body::Handled { connection_id: connection_id.clone(), reply, state };
                    let record = Arc::new(Record { key, time, sequence_ack: None, body });
                    let append = CallAnswered::Append(Arc::clone(&record));
                    (Slot::Append { record, outcome: Outcome::Pending }, append)
                }
                Err(error) => {
                    let refusal = |AckKey { ack_id, .. }| Downstream::Ack { ack_id, error: Some(error) };
                    (Slot::Answer(ack.map(refusal)), CallAnswered::Failed)
                }
            };
            answered = what;
            slot
        });
        answered
    }
}
