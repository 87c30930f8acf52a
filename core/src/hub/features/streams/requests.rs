//! Validates a client's stream requests, and builds their records or responses (R4).

use std::sync::Arc;

use super::pending::PendingStream;
use super::session::{StreamProgress, stream_closed};
use crate::hub::base::refusals::RequestSummary;
use crate::hub::state::batch::Batch;
use crate::log::{
    AckKey, Body, MessageRecord, OpenStream, Permission, Stream, StreamChange, Streamed, Time,
};
use crate::session::{Arrival, Permissions, Slot};
use crate::wire::limits::{
    OPEN_STREAMS_MAX, STREAM_ID_BYTES_MAX, STREAM_IDLE_MS_RANGE, STREAM_RECORD_BYTES_MAX,
    STREAM_RECORD_PARTS_MAX,
};
use crate::wire::{
    AckError, Downstream, ErrorName, GroupName, Payload, StreamAction, StreamError, StreamId,
    StreamOptions, Upstream,
};

/// A request for one stream.
#[derive(Clone, Copy)]
pub struct StreamRequest<'a> {
    pub id: &'a StreamId,
    pub action: &'a StreamAction,
    pub ack: Option<AckKey>,
    pub arrived_at: Time,
}

/// Validates a request whose ack id, if any, is new. Returns its slot.
pub fn validate(batch: &mut Batch, request: StreamRequest) -> Slot {
    drop_resume_token(batch);
    let Some(open) = batch.features.streams.find(request.id) else {
        return validate_not_open(batch, request);
    };
    let socket = batch.slots.socket();
    let session = &mut *batch.session;
    let streams = session.features.streams.get_or_insert_default();
    let progress = streams.progress(request.id);
    progress.socket = Some(socket);
    let applied = batch.features.streams.applied.get(request.id);
    if let Some(error) = applied.and_then(OpenStream::closing_error) {
        progress.failure = Some(error);
    }
    if let Some(failure) = &progress.failure {
        progress.reported_to = Some(socket);
        return answer_closed(request, Some(failure));
    }
    if let StreamAction::Part { number, .. } = *request.action
        && number != open.next_number
    {
        return answer_unexpected_part(&open, progress, number);
    }

    let change = require_permissions(&session.permissions, &open.stream).and_then(|()| {
        change_of(
            request,
            &open,
            progress,
            session.requests.queued(),
            batch.now,
        )
    });
    match change {
        Ok(Some(change)) => append(batch, request.ack, open, change),
        Ok(None) => Slot::Response(None),
        // The refusal ends the stream. That record must not mark the request's ack id as executed.
        Err(error) => {
            streams.refusal = ack(request, Some(&error));
            let summary = RequestSummary::new("stream", [&open.stream.options.group]);
            batch.report_refusal(summary, &error.to_ack_error());
            let end = StreamChange::End {
                error: Some(error),
                start_offset: None,
            };
            append(batch, None, open, end)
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
pub fn answer_reused_ack_id(batch: &mut Batch, id: &StreamId, slot: Slot) -> Slot {
    drop_resume_token(batch);
    let streams = batch.session.features.streams.get_or_insert_default();
    let Slot::Response(Some(ack)) = slot else {
        return slot;
    };
    let is_duplicate = ack.is_duplicate_ack();
    if batch.features.streams.find(id).is_some() {
        streams.progress(id).owes_ack |= is_duplicate;
        return Slot::Response(Some(ack));
    }
    let error = match streams.ended(id) {
        Some(ended) if is_duplicate => ended.error.clone(),
        Some(_) | None => Some(not_found_error()),
    };
    Slot::Stream {
        response: Box::new(stream_closed(id, error.as_ref())),
        ack: Some(Box::new(ack)),
    }
}

/// Drops the token for a second `Connected` message, once the current socket sends a stream request.
///
/// That message is needed only for streams that an earlier socket started. All requests of earlier sockets are
/// resolved by now, so it has been sent if it was needed. A stream of the current socket must not trigger it.
fn drop_resume_token(batch: &mut Batch) {
    let resume_token = &mut batch.session.features.resume_token;
    let socket = batch.slots.socket();
    if resume_token.is_some() && batch.session.outbox.lock().is_current(socket) {
        *resume_token = None;
    }
}

/// Validates a request for a stream that is not open.
fn validate_not_open(batch: &mut Batch, request: StreamRequest) -> Slot {
    let streams = batch.session.features.streams.get_or_insert_default();
    let ended = streams.ended(request.id);
    let options = match (request.action, ended) {
        (StreamAction::Start(options), _) => options,
        (StreamAction::End(_), Some(ended)) => return answer_closed(request, ended.error.as_ref()),
        (StreamAction::UnsupportedStart, _) => {
            return answer_closed(request, Some(&bad_request(UNSUPPORTED)));
        }
        (StreamAction::End(_) | StreamAction::Part { .. } | StreamAction::KeepAlive, _) => {
            return answer_closed(request, Some(&not_found_error()));
        }
    };
    let arrival = Arrival {
        time: request.arrived_at,
        socket: batch.slots.socket(),
    };
    // An ack id tells a retry from a new stream, and `answer_reused_ack_id` has the retries. A new attempt at a job
    // is a new stream too.
    if let Some(ended) = ended
        && request.ack.is_none()
        && streams.is_repeated_start(request.id, arrival)
        && ended.has_lease_of(options)
    {
        return answer_closed(request, ended.error.as_ref());
    }
    match start(batch, request, options) {
        Ok(slot) => slot,
        Err(error) => answer_closed(request, Some(&error)),
    }
}

/// Validates the start of a new stream, and returns the slot with its record.
fn start(
    batch: &mut Batch,
    request: StreamRequest,
    options: &StreamOptions,
) -> Result<Slot, StreamError> {
    if request.id.as_str().len() > STREAM_ID_BYTES_MAX {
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
    require_permission(&batch.session.permissions, &options.group)?;
    if batch.features.streams.len() >= OPEN_STREAMS_MAX {
        return Err(bad_request(format!(
            "The connection already has {OPEN_STREAMS_MAX} open streams."
        )));
    }
    let identity = &batch.session.identity;
    let stream = Arc::new(Stream {
        connection_id: Some(identity.connection_id.clone()),
        user_id: identity.user_id.clone(),
        id: request.id.clone(),
        options: options.clone(),
        remember_seconds: 0,
        client: batch.session.features.unechoed_client(options.no_echo),
        address: identity.address,
    });
    if options.lease.is_some() && stream.lease().is_none() {
        return Err(bad_request(INVALID_LEASE));
    }
    require_worker_role(&batch.session.permissions, &stream)?;
    let record = Streamed {
        stream,
        number: 1,
        change: StreamChange::Start,
    };
    let body = Body::Message(MessageRecord::Streamed(record.clone()));
    if let Err(rejection) = batch.admit(&body) {
        let AckError { name, message } = rejection.to_ack_error();
        return Err(StreamError::new(name, message));
    }
    let streams = batch.session.features.streams.get_or_insert_default();
    streams.progress(request.id).socket = Some(batch.slots.socket());
    batch.features.streams.push(&record);
    Ok(batch.append(request.ack, body))
}

/// Answers a part whose `number` is not the next one.
fn answer_unexpected_part(
    open: &PendingStream,
    progress: &mut StreamProgress,
    number: u64,
) -> Slot {
    // This part was accepted before, so only acknowledge it again. Numbers start at 1, so part 0 never was.
    if (1..open.next_number).contains(&number) {
        progress.owes_ack = true;
        return Slot::Response(None);
    }
    progress.highest_refused = progress.highest_refused.max(number);
    let message = format!("Part {number} is out of order, and was not published.");
    let response = Box::new(Downstream::StreamNack {
        stream_id: open.stream.id.clone(),
        next_number: open.next_number,
        error: AckError::new(ErrorName::InvalidSequenceId, message),
    });
    Slot::Stream {
        response,
        ack: None,
    }
}

/// Returns the change that a request makes to an open stream, or `None` if it needs no record. An error ends the
/// stream. `later` yields the requests that are queued after this one, so that consecutive parts can share a record.
fn change_of<'a>(
    request: StreamRequest,
    open: &PendingStream,
    progress: &mut StreamProgress,
    later: impl Iterator<Item = &'a Upstream>,
    now: Time,
) -> Result<Option<StreamChange>, StreamError> {
    let next_number = open.next_number;
    let no_parts = StreamChange::Parts(Vec::new());
    match request.action {
        StreamAction::Part { payload, .. } => {
            progress.active_at = Some(now);
            progress.owes_ack = true;
            let parts = collect_parts(request.id, next_number, payload, later);
            Ok(Some(StreamChange::Parts(parts)))
        }
        StreamAction::KeepAlive => {
            progress.active_at = Some(now);
            // Only a record can renew a lease.
            Ok(open.stream.options.lease.is_some().then_some(no_parts))
        }
        StreamAction::End(None) if progress.highest_refused >= next_number => Err(bad_request(
            format!("The stream was ended while its part {next_number} was missing."),
        )),
        StreamAction::End(error) => Ok(Some(StreamChange::End {
            error: error.as_deref().map(StreamError::shortened),
            start_offset: None,
        })),
        // A start with a new ack id expects an empty stream. Its parts must not pass for duplicates.
        StreamAction::Start(options)
            if **options == open.stream.options && (request.ack.is_none() || next_number == 1) =>
        {
            progress.owes_ack = true;
            // The stream is already open, but only a record can mark an ack id as executed.
            Ok(request.ack.is_some().then_some(no_parts))
        }
        StreamAction::Start(_) | StreamAction::UnsupportedStart => Err(bad_request(CONFLICT)),
    }
}

/// Returns the slot with the next record of an open stream.
fn append(
    batch: &mut Batch,
    ack: Option<AckKey>,
    open: PendingStream,
    change: StreamChange,
) -> Slot {
    let record = Streamed {
        stream: open.stream,
        number: open.next_number,
        change,
    };
    batch.features.streams.push(&record);
    batch.append(ack, Body::Message(MessageRecord::Streamed(record)))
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

/// Answers that the stream has ended or was refused. `error` is `None` for a normal end.
fn answer_closed(request: StreamRequest, error: Option<&StreamError>) -> Slot {
    Slot::Stream {
        response: Box::new(stream_closed(request.id, error)),
        ack: ack(request, error).map(Box::new),
    }
}

fn ack(request: StreamRequest, error: Option<&StreamError>) -> Option<Downstream> {
    Some(Downstream::Ack {
        ack_id: request.ack?.ack_id,
        error: error.map(StreamError::to_ack_error),
        position: None,
    })
}

/// Fails unless a session may write `stream`.
pub(super) fn require_permissions(
    permissions: &Permissions,
    stream: &Stream,
) -> Result<(), StreamError> {
    require_permission(permissions, &stream.options.group)?;
    require_worker_role(permissions, stream)
}

/// A stream with a lease renews and settles it, so it needs the role for that subscription.
fn require_worker_role(permissions: &Permissions, stream: &Stream) -> Result<(), StreamError> {
    if let Some((subscription, _)) = stream.lease()
        && !permissions.allows_subscription(&subscription)
    {
        let message =
            format!("The client does not have the role 'oncewire.subscribe.{subscription}'.");
        return Err(StreamError::new(ErrorName::Forbidden, message));
    }
    Ok(())
}

fn require_permission(permissions: &Permissions, group: &GroupName) -> Result<(), StreamError> {
    if permissions.allows(Permission::SendToGroup, group) {
        return Ok(());
    }
    let message = Permissions::describe_refusal(Permission::SendToGroup, "send to group", group);
    Err(StreamError::new(ErrorName::Forbidden, message))
}

const UNSUPPORTED: &str =
    "A stream is started by a sendToGroup request without data, and without 'latest'.";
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
