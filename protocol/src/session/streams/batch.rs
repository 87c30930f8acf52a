//! Validates the stream requests of one batch, and builds their records or responses (R4).
//!
//! A batch stops after a record that ends a stream. Within a batch, a stream id therefore names only one
//! stream.
//!
//! A stream's parts are numbered from 1. Its next number is the number that its next part must have.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{SessionStreams, stream_closed};
use crate::log::{
    Body, MessageRecord, OpenStream, OpenStreamsById, Permission, SessionIdentity, Stream,
    StreamChange, Streamed, Time,
};
use crate::session::{Arrival, AttachId, Permissions, Rejection, Slot};
use crate::wire::limits::{
    OPEN_STREAMS_MAX, STREAM_ID_BYTES_MAX, STREAM_IDLE_MS_RANGE, STREAM_RECORD_BYTES_MAX,
    STREAM_RECORD_PARTS_MAX,
};
use crate::wire::{
    AckError, AckId, Downstream, ErrorName, GroupName, Payload, StreamAction, StreamError,
    StreamId, StreamOptions, Upstream,
};

/// The result of validating a stream request.
pub enum StreamStep {
    /// The request gets this record. Applying it also marks the request's ack id as executed.
    Append(Body),
    /// The request is refused, and this record ends the open stream that the request names.
    Abort(Body),
    /// The request needs no record.
    Respond(Slot),
}

/// A session's streams as they will be once the requests validated so far for its next batch are applied.
pub struct StreamBatch<'a> {
    identity: &'a SessionIdentity,
    permissions: &'a Permissions,
    /// The streams that are open before the batch.
    open: &'a OpenStreamsById,
    /// The streams that have records in the batch, each with the next number that it will have once those
    /// records are applied.
    pending: BTreeMap<StreamId, (Arc<Stream>, u64)>,
    /// The socket that the batch's requests came from.
    socket: AttachId,
    now: Time,
}

impl<'a> StreamBatch<'a> {
    pub fn new(
        identity: &'a SessionIdentity,
        permissions: &'a Permissions,
        open: &'a OpenStreamsById,
        socket: AttachId,
        now: Time,
    ) -> Self {
        Self {
            identity,
            permissions,
            open,
            pending: BTreeMap::new(),
            socket,
            now,
        }
    }

    /// Validates a request, given as its stream id, action, ack id and arrival time, and returns its record
    /// or response. The record counts as applied when the batch's later requests are validated.
    ///
    /// `later` yields the requests that are queued after this one, so that consecutive parts can share a
    /// record. `check` tests the record of a new stream against the hub-wide state.
    pub fn validate<'b>(
        &mut self,
        streams: &mut SessionStreams,
        (id, action, ack_id, arrived_at): (&StreamId, &StreamAction, Option<AckId>, Time),
        later: impl Iterator<Item = &'b Upstream>,
        check: impl FnOnce(&Body) -> Result<(), Rejection>,
    ) -> StreamStep {
        let Some((stream, next_number)) = self.find(id) else {
            let start = Arrival {
                time: arrived_at,
                socket: self.socket,
            };
            let ended = streams.ended.iter().find(|ended| ended.stream.id == *id);
            let error = match (action, ended) {
                (StreamAction::End(_), Some(ended)) => ended.stream.error.clone(),
                // An ack id tells a retry from a new stream, and `answer_reused_ack_id` has the retries.
                // A new attempt at a job is a new stream too.
                (StreamAction::Start(options), Some(ended))
                    if ack_id.is_none()
                        && ended.is_repeated_by(start)
                        && ended.stream.has_lease_of(options) =>
                {
                    ended.stream.error.clone()
                }
                (StreamAction::Start(options), _) => {
                    match self.start(streams, id, options, check) {
                        Ok(body) => return StreamStep::Append(body),
                        Err(error) => Some(error),
                    }
                }
                (StreamAction::UnsupportedStart, _) => Some(bad_request(UNSUPPORTED)),
                _ => Some(not_found_error()),
            };
            return respond_closed(
                id,
                error.as_ref(),
                ack(ack_id, error.as_ref().map(StreamError::to_ack_error)),
            );
        };
        let progress = streams.progress(id);
        progress.socket = Some(self.socket);
        if let Some(error) = self.open.get(id).and_then(OpenStream::closing_error) {
            progress.failure = Some(error);
        }
        if let Some(failure) = &progress.failure {
            progress.reported_to = Some(self.socket);
            return respond_closed(id, Some(failure), ack(ack_id, Some(failure.to_ack_error())));
        }
        let change = match action {
            // This part was accepted before, so only acknowledge it again. Numbers start at 1, so part 0 is
            // not such a duplicate: the next arm refuses it.
            StreamAction::Part { number, .. } if (1..next_number).contains(number) => {
                progress.owes_ack = true;
                return StreamStep::Respond(Slot::Response(None));
            }
            StreamAction::Part { number, .. } if *number != next_number => {
                progress.highest_refused = progress.highest_refused.max(*number);
                let message = format!("Part {number} is out of order, and was not published.");
                let error = AckError {
                    name: ErrorName::InvalidSequenceId,
                    message,
                };
                let response = Box::new(Downstream::StreamNack {
                    stream_id: id.clone(),
                    next_number,
                    error,
                });
                return StreamStep::Respond(Slot::Stream {
                    response,
                    ack: None,
                });
            }
            _ if !self.may_publish(&stream.options.group) => {
                Err(forbidden_error(&stream.options.group))
            }
            StreamAction::Part { number, payload } => {
                progress.active_at = Some(self.now);
                progress.owes_ack = true;
                let parts = collect_parts(id, *number, payload, later);
                Ok(StreamChange::Parts(parts))
            }
            // Only a record can renew the lease.
            StreamAction::KeepAlive if stream.options.lease.is_some() => {
                progress.active_at = Some(self.now);
                Ok(StreamChange::Parts(Vec::new()))
            }
            StreamAction::KeepAlive => {
                progress.active_at = Some(self.now);
                return StreamStep::Respond(Slot::Response(None));
            }
            StreamAction::End(None) if progress.highest_refused >= next_number => Err(bad_request(
                format!("The stream was ended while its part {next_number} was missing."),
            )),
            StreamAction::End(error) => Ok(StreamChange::End {
                error: error.as_deref().map(StreamError::shortened),
                start_offset: None,
            }),
            // A start with a new ack id expects an empty stream. Its parts must not pass for duplicates.
            StreamAction::Start(options)
                if **options == stream.options && (ack_id.is_none() || next_number == 1) =>
            {
                progress.owes_ack = true;
                if ack_id.is_none() {
                    return StreamStep::Respond(Slot::Response(None));
                }
                // The stream is already open, but only a record can mark this ack id as executed. So append
                // one without parts.
                Ok(StreamChange::Parts(Vec::new()))
            }
            StreamAction::Start(_) | StreamAction::UnsupportedStart => Err(bad_request(CONFLICT)),
        };
        match change {
            Ok(change) => StreamStep::Append(self.push(Streamed {
                stream,
                number: next_number,
                change,
            })),
            Err(error) => {
                streams.refusal = ack(ack_id, Some(error.to_ack_error()));
                let change = StreamChange::End {
                    error: Some(error),
                    start_offset: None,
                };
                StreamStep::Abort(self.push(Streamed {
                    stream,
                    number: next_number,
                    change,
                }))
            }
        }
    }

    /// Answers a request to start stream `id` whose ack id was used before, either by the same request (a
    /// duplicate) or by a different one. `slot` is the usual answer to a reused ack id. The client may have
    /// missed the responses to its first start, so the stream's state is added to that answer:
    ///
    /// * If the earlier request is in the same batch, its responses are still to come, and nothing is added.
    /// * If the stream is open, a duplicate also gets a `StreamAck` once the batch is resolved.
    /// * If the stream is not open, the request also gets a `StreamClosed`. For a duplicate, that says how
    ///   the stream ended, if the session remembers it. Otherwise it has the error `StreamNotFound`.
    pub fn answer_reused_ack_id(
        &self,
        streams: &mut SessionStreams,
        id: &StreamId,
        slot: Slot,
    ) -> Slot {
        let Slot::Response(Some(ack)) = slot else {
            return slot;
        };
        let is_duplicate = matches!(&ack, Downstream::Ack { error: Some(error), .. } if error.name == ErrorName::Duplicate);
        if self.find(id).is_some() {
            streams.progress(id).owes_ack |= is_duplicate;
            return Slot::Response(Some(ack));
        }
        let ended = streams
            .ended
            .iter()
            .find(|ended| is_duplicate && ended.stream.id == *id);
        let error = ended.map_or_else(
            || Some(not_found_error()),
            |ended| ended.stream.error.clone(),
        );
        Slot::Stream {
            response: Box::new(stream_closed(id, error.as_ref())),
            ack: Some(Box::new(ack)),
        }
    }

    /// Returns the record that opens a new stream, and counts the stream as open for the rest of the batch.
    /// Fails with the reason if the start is refused.
    fn start(
        &mut self,
        streams: &mut SessionStreams,
        id: &StreamId,
        options: &StreamOptions,
        check: impl FnOnce(&Body) -> Result<(), Rejection>,
    ) -> Result<Body, StreamError> {
        if id.as_str().len() > STREAM_ID_BYTES_MAX {
            return Err(bad_request(format!(
                "A stream id may have at most {STREAM_ID_BYTES_MAX} bytes."
            )));
        }
        if !STREAM_IDLE_MS_RANGE.contains(&options.idle_timeout_ms) {
            let (min, max) = STREAM_IDLE_MS_RANGE.into_inner();
            return Err(bad_request(format!(
                "The idle timeout must be a whole number from {min} to {max} ms."
            )));
        }
        if !self.may_publish(&options.group) {
            return Err(forbidden_error(&options.group));
        }
        let starting = self
            .pending
            .keys()
            .filter(|id| !self.open.contains_key(*id))
            .count();
        if self.open.len() + starting >= OPEN_STREAMS_MAX {
            return Err(bad_request(format!(
                "The connection already has {OPEN_STREAMS_MAX} open streams."
            )));
        }
        let SessionIdentity {
            connection_id,
            user_id,
            ..
        } = self.identity.clone();
        let stream = Arc::new(Stream {
            connection_id: Some(connection_id),
            user_id,
            id: id.clone(),
            options: options.clone(),
            remember_seconds: 0,
        });
        if options.lease.is_some() {
            let (subscription, _) = stream.lease().ok_or_else(|| bad_request(INVALID_LEASE))?;
            if !self.permissions.allows_subscription(&subscription) {
                let message = format!(
                    "The client does not have the role 'oncewire.subscribe.{subscription}'."
                );
                return Err(StreamError::new(ErrorName::Forbidden, message));
            }
        }
        let start = Streamed {
            stream,
            number: 1,
            change: StreamChange::Start,
        };
        check(&Body::Message(MessageRecord::Streamed(start.clone())))
            .map_err(Rejection::to_ack_error)
            .map_err(|AckError { name, message }| StreamError::new(name, message))?;
        streams.progress(id).socket = Some(self.socket);
        Ok(self.push(start))
    }

    /// Returns the open stream with this id, and its next number, counting the batch's records as applied.
    fn find(&self, id: &StreamId) -> Option<(Arc<Stream>, u64)> {
        let applied = || {
            self.open
                .get(id)
                .map(|open| (Arc::clone(&open.stream), open.next_number))
        };
        self.pending.get(id).cloned().or_else(applied)
    }

    /// Notes the stream's next number after this record in `pending`, and returns the record's body.
    fn push(&mut self, streamed: Streamed) -> Body {
        let next_number = streamed.number + streamed.message_count() as u64;
        self.pending.insert(
            streamed.stream.id.clone(),
            (Arc::clone(&streamed.stream), next_number),
        );
        Body::Message(MessageRecord::Streamed(streamed))
    }

    fn may_publish(&self, group: &GroupName) -> bool {
        self.permissions.allows(Permission::SendToGroup, group)
    }
}

/// Returns the payloads for one record of stream `id`. The first is `first`, the payload of part `number`.
/// The others come from the requests at the front of `later`, as long as each is the stream's next part and
/// the total stays within `STREAM_RECORD_BYTES_MAX`.
///
/// Those requests stay in the queue. When their turn comes, their parts are already in the batch, so they
/// count as duplicates and get no record.
fn collect_parts<'a>(
    id: &StreamId,
    number: u64,
    first: &Payload,
    later: impl Iterator<Item = &'a Upstream>,
) -> Vec<Payload> {
    let mut bytes = first.bytes.len();
    let following = later.zip(number + 1..).map_while(|(request, next_number)| {
        let Upstream::Stream {
            stream_id,
            action: StreamAction::Part { number, payload },
            ..
        } = request
        else {
            return None;
        };
        bytes += payload.bytes.len();
        (stream_id == id && *number == next_number && bytes <= STREAM_RECORD_BYTES_MAX)
            .then(|| payload.clone())
    });
    let parts = std::iter::once(first.clone()).chain(following);
    parts.take(STREAM_RECORD_PARTS_MAX).collect()
}

fn respond_closed(
    id: &StreamId,
    error: Option<&StreamError>,
    ack: Option<Downstream>,
) -> StreamStep {
    StreamStep::Respond(Slot::Stream {
        response: Box::new(stream_closed(id, error)),
        ack: ack.map(Box::new),
    })
}

fn ack(ack_id: Option<AckId>, error: Option<AckError>) -> Option<Downstream> {
    ack_id.map(|ack_id| Downstream::Ack {
        ack_id,
        error,
        position: None,
    })
}

const UNSUPPORTED: &str = "A stream is started by a sendToGroup request without data.";
const INVALID_LEASE: &str = "A lease needs the 'subscription' and the 'delivery' of a job.";
const CONFLICT: &str = "Another stream was started with the same id.";

fn bad_request(message: impl Into<String>) -> StreamError {
    StreamError::new(ErrorName::BadRequest, message)
}

fn not_found_error() -> StreamError {
    StreamError::new(
        ErrorName::StreamNotFound,
        "The connection has no open stream with this id.",
    )
}

fn forbidden_error(group: &GroupName) -> StreamError {
    let message = Permissions::describe_refusal(Permission::SendToGroup, "send to group", group);
    StreamError::new(ErrorName::Forbidden, message)
}
