//! A session and the application's event handlers: how they see it, and what becomes of their answers.
//!
//! A handler is called between two batches of requests. What it answers becomes one record with the event's ack id: so an
//! event that was handled is not handled again, and one that failed may be.

use std::sync::Arc;

use super::requests::Outcome;
use super::{Session, Slot};
use crate::log::{
    AckKey, Body, Disconnected, EventSubject, HandlerReply, HandlerState, Proposer, Record, Time,
};
use crate::wire::{AckError, Downstream};

/// What a handler's answer comes to.
#[derive(Debug)]
pub enum CallAnswered {
    /// There is no such call any more.
    Unknown,
    /// There is nothing to keep.
    Settled,
    /// To be appended.
    Append(Arc<Record>),
    /// The event was not handled.
    Failed,
}

impl Session {
    /// The session as its handlers see it.
    pub fn subject(&self) -> EventSubject {
        EventSubject { identity: self.identity.clone(), state: self.events.state.clone() }
    }

    /// That the session is over, for its handler.
    pub fn disconnected(&self, number: u64, time: Time, reason: String) -> Disconnected {
        Disconnected { subject: self.subject(), number, time, reason }
    }

    /// Takes the answer to a batch's call; an error is for the client.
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
