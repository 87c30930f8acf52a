//! The streams that the application is writing. Each keeps its parts until the gateway has stored them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};

use oncewire_protocol::wire::{
    AckError, ErrorName, Outcome, Payload, Settle, StreamAction, StreamError, StreamId,
    StreamLease, StreamOptions, Upstream,
};

use super::session::{Origin, Session};
use crate::command::{Capacity, Reply, StreamCommand};
use crate::error::Error;

struct Stream {
    id: StreamId,
    /// The lease of the job that the stream answers, if any.
    lease: Option<StreamLease>,
    /// The stream's options, and the reply to the call that opens it. `None` once the gateway has confirmed
    /// the start.
    start: Option<(Box<StreamOptions>, Reply<()>)>,
    /// The parts that the gateway has not yet confirmed as stored.
    parts: VecDeque<(Payload, Capacity)>,
    /// The part number of the first of `parts`, or of the next part to be written if there are none.
    first_number: u64,
    /// The part number in the last `StreamNack` on this socket that caused a resend. A nack reports that a
    /// part is missing. The gateway sends one with the same number for each part after the gap, and only the
    /// first of those nacks should cause a resend.
    resent_from: Option<u64>,
    /// Set once the application has asked to end the stream. Holds the error if the end is an abort.
    end: Option<(Option<Box<StreamError>>, Reply<()>)>,
    /// Receives the reason if the stream fails. Shared with the application's `StreamWriter`.
    failure: Arc<OnceLock<Error>>,
}

impl Stream {
    /// Sends a request of this stream. Does nothing if the client is not connected.
    fn send(&self, session: &mut Session, action: StreamAction) {
        session.send(Upstream::Stream {
            stream_id: self.id.clone(),
            action,
            ack_id: None,
        });
    }

    /// Sends the elements of `parts` from the index `first_index` on.
    fn send_parts(&self, session: &mut Session, first_index: usize) {
        for ((payload, _), number) in self
            .parts
            .range(first_index..)
            .zip(self.first_number + first_index as u64..)
        {
            self.send(
                session,
                StreamAction::Part {
                    number,
                    payload: payload.clone(),
                },
            );
        }
    }

    /// Sends the end if the application has asked for it, and the gateway has confirmed the start and all
    /// parts. The end carries no part number, so the gateway can't tell whether parts are missing before it.
    /// If it were sent earlier and a part were refused, the stream would end without that part.
    fn send_end_if_due(&self, session: &mut Session) {
        if self.start.is_none()
            && self.parts.is_empty()
            && let Some((error, _)) = &self.end
        {
            self.send(session, StreamAction::End(error.clone()));
        }
    }

    /// Gives the stream's job, if any, the reason for an abort. The abort abandons the job without one, but the
    /// gateway keeps that of a renewal.
    fn record_reason(&self, session: &mut Session, reason: &str) {
        let Some(lease) = self.lease.clone() else {
            return;
        };
        let settle = Settle {
            subscription: lease.subscription,
            delivery: lease.delivery,
            outcome: Outcome::Renew,
            delay_seconds: None,
            reason: Some(reason.to_owned()),
        };
        let request = Upstream::Settle {
            settle,
            ack_id: None,
        };
        session.submit(request, Origin::Cleanup);
    }

    /// Records `error` for the `StreamWriter`, and fails the calls that wait for the stream's start or end.
    fn fail(self, session: &mut Session, error: Error) {
        let _ = self.failure.set(error.clone());
        if let Some((_, reply)) = self.start {
            session.reply(reply, Err(error.clone()));
        }
        if let Some((_, reply)) = self.end {
            session.reply(reply, Err(error));
        }
    }
}

#[derive(Default)]
pub(super) struct Streams(BTreeMap<StreamId, Stream>);

impl Streams {
    pub fn on_command(&mut self, session: &mut Session, id: StreamId, command: StreamCommand) {
        match (command, self.0.get_mut(&id)) {
            (StreamCommand::Open { failure, reply, .. }, Some(_)) => {
                let error = Error::invalid("stream id", "a stream with this id is open");
                let _ = failure.set(error.clone());
                session.reply(reply, Err(error));
            }
            (
                StreamCommand::Open {
                    options,
                    failure,
                    reply,
                },
                None,
            ) => {
                let start = Some((options.clone(), reply));
                let parts = VecDeque::new();
                let stream = Stream {
                    id: id.clone(),
                    lease: options.lease.clone(),
                    start,
                    parts,
                    first_number: 1,
                    resent_from: None,
                    end: None,
                    failure,
                };
                stream.send(session, StreamAction::Start(options));
                self.0.insert(id, stream);
            }
            (StreamCommand::Write(payload, capacity), Some(stream)) => {
                stream.parts.push_back((payload, capacity));
                stream.send_parts(session, stream.parts.len() - 1);
            }
            (StreamCommand::KeepAlive, Some(stream)) => {
                stream.send(session, StreamAction::KeepAlive)
            }
            (StreamCommand::End(error, reply), Some(stream)) if stream.end.is_none() => {
                if let Some(error) = &error {
                    stream.record_reason(session, &error.message);
                }
                stream.end = Some((error, reply));
                stream.send_end_if_due(session);
            }
            // The stream has ended, and its writer finds the reason in `failure`.
            _ => {}
        }
    }

    /// Sends each stream's unconfirmed start, parts and end on a newly established socket.
    pub fn resend(&mut self, session: &mut Session) {
        for stream in self.0.values_mut() {
            stream.resent_from = None;
            if let Some((options, _)) = &stream.start {
                stream.send(session, StreamAction::Start(options.clone()));
            }
            stream.send_parts(session, 0);
            stream.send_end_if_due(session);
        }
    }

    /// Handles a stream ack, which confirms the start and says that all parts before `next_number` are
    /// stored.
    pub fn on_ack(&mut self, session: &mut Session, id: &StreamId, next_number: u64) {
        let Some(stream) = self.0.get_mut(id) else {
            return;
        };
        let was_waiting = stream.start.is_some() || !stream.parts.is_empty();
        if let Some((_, reply)) = stream.start.take() {
            session.reply(reply, Ok(()));
        }
        while stream.first_number < next_number && stream.parts.pop_front().is_some() {
            stream.first_number += 1;
        }
        if was_waiting {
            stream.send_end_if_due(session);
        }
    }

    /// Handles a stream nack, which says that the part `next_number` is missing. Resends all unconfirmed
    /// parts, unless the previous nack on this socket had the same number.
    pub fn on_nack(&mut self, session: &mut Session, id: &StreamId, next_number: u64) {
        if let Some(stream) = self.0.get_mut(id)
            && stream.resent_from != Some(next_number)
        {
            stream.resent_from = Some(next_number);
            stream.send_parts(session, 0);
        }
    }

    /// Handles the gateway's report that a stream has ended. The stream fails, unless the report confirms the
    /// end or abort that the application has asked for.
    pub fn on_closed(&mut self, session: &mut Session, id: &StreamId, error: Option<AckError>) {
        let Some(mut stream) = self.0.remove(id) else {
            return;
        };
        // The gateway confirms an abort by repeating the abort's error, `UserError`, so that is no failure.
        let error = error.filter(|error| error.name != ErrorName::UserError);
        if let Some(error) = error {
            stream.fail(session, Error::refused(error));
        } else if let Some((_, reply)) = stream.end.take() {
            session.reply(reply, Ok(()));
        } else {
            stream.fail(session, Error::Closed);
        }
    }

    /// Fails all streams with `error`. A stream whose end was requested may have been completed, so it fails
    /// with `Error::OutcomeUnknown`.
    pub fn on_session_lost(&mut self, session: &mut Session, error: &Error) {
        for stream in std::mem::take(&mut self.0).into_values() {
            let may_be_complete = stream.end.is_some();
            stream.fail(session, error.clone().unknown_if(may_be_complete));
        }
    }
}
