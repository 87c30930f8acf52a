//! Turns the application's request to append to a stream into records, one at a time.
//!
//! Each step is planned from the applied state alone, and its record takes effect only if the stream has not
//! moved since. So a request may be repeated or interrupted anywhere, on any gateway.

use std::sync::Arc;

use super::ends::{metadata_hash, part_hash};
use crate::hub::features::HubState;
use crate::hub::input::Action;
use crate::log::{Body, MessageRecord, Stream, StreamChange, Streamed, Time};
use crate::wire::limits::{STREAM_PARTS_MAX, STREAM_RECORD_BYTES_MAX, STREAM_RECORD_PARTS_MAX};
use crate::wire::{
    ErrorName, GroupName, Metadata, Payload, StreamError, StreamId, StreamLease, StreamOptions,
};

/// The application's request to open, continue or end a stream. The caller checks the limits of its fields.
#[derive(Debug, Clone)]
pub struct StreamAppend {
    /// The group to publish to.
    pub group: GroupName,
    /// The stream's id.
    pub id: StreamId,
    /// The number of the first of `parts`. 1 opens the stream. `None` stands for the stream's next number.
    pub from: Option<u64>,
    /// The parts. A request without parts and without an end is a keepalive.
    pub parts: Vec<Payload>,
    /// Set if the stream ends after `parts`: complete, or with the writer's error.
    pub end: Option<Option<StreamError>>,
    /// The stream's idle timeout in milliseconds. If set, a stream that exists must have it.
    pub idle_timeout_ms: Option<u32>,
    /// The stream's metadata. If set, a stream that exists must have it.
    pub metadata: Option<Metadata>,
    /// The lease under which the stream is written. Each lease has streams of its own.
    pub lease: Option<StreamLease>,
    /// The time for which a new stream is remembered after its end, in seconds.
    pub remember_seconds: u32,
}

/// The next step of a [`StreamAppend`].
#[derive(Debug)]
pub enum AppendStep {
    /// All of the request is stored. Like an [`AppendError`], this is certain only once the hub has caught up.
    Done {
        /// The number of the stream's next part.
        expected: u64,
    },
    /// Execute the action. If it fails with `CommandError::Outdated`, plan again.
    Execute {
        /// The action.
        action: Action,
        /// If set, the action completes the request, and this is the number of the stream's next part.
        /// Otherwise plan again after it.
        expected: Option<u64>,
    },
}

/// The reason why a [`StreamAppend`] is refused. It is certain only once the hub has read all records that were
/// acknowledged before the request (R4). `expected` is the number of the stream's next part.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "`expected` is described above")]
pub enum AppendError {
    /// Parts before the request's are missing.
    Gap { expected: u64 },
    /// The stream with this id has other content, so the request belongs to a different stream.
    Conflict { expected: u64 },
    /// The stream has ended, and the request is no retry.
    Ended {
        expected: u64,
        /// The stream's error, or `None` if it is complete.
        error: Option<StreamError>,
    },
    /// The request names a lease that is not current.
    Stale,
    /// The stream would have more than `STREAM_PARTS_MAX` parts.
    TooLong,
}

impl StreamAppend {
    /// Returns the request's next step at the hub's time `now`.
    pub(in crate::hub) fn plan(
        &self,
        state: &HubState,
        now: Time,
    ) -> Result<AppendStep, AppendError> {
        let stream = self.new_stream();
        if let Some(open) = state.streams.get(&stream) {
            // The stream is found by its delivery id, but the caller's right is for the subscription that it names.
            if open.stream.options.lease != self.lease {
                return Err(AppendError::Stale);
            }
            if let Some(error) = open.closing_error() {
                return Err(AppendError::Ended {
                    expected: open.next_number,
                    error: Some(error),
                });
            }
            let options = &open.stream.options;
            let metadata = || metadata_hash(&options.metadata);
            self.check_stored(options.idle_timeout_ms, metadata, &open.part_hashes)?;
            return self.plan_open(&open.stream, open.next_number);
        }
        if let Some(end) = state.streams.ends.find(&stream, now) {
            let expected = end.part_hashes.len() as u64 + 1;
            let ended = || AppendError::Ended {
                expected,
                error: end.error.clone(),
            };
            let error = end.error.as_ref();
            if error.is_some_and(|error| error.name != ErrorName::UserError) {
                return Err(ended());
            }
            self.check_stored(end.idle_timeout_ms, || end.metadata_hash, &end.part_hashes)?;
            let (from, next) = self.numbers(expected);
            let is_retry = match &self.end {
                Some(own_end) => *own_end == end.error && next == expected,
                None => from < expected && next <= expected,
            };
            if !is_retry {
                return Err(ended());
            }
            return Ok(AppendStep::Done { expected });
        }
        if stream.lease().is_some_and(|lease| !state.has_lease(&lease)) {
            return Err(AppendError::Stale);
        }
        if self.from != Some(1) {
            return Err(AppendError::Gap { expected: 1 });
        }
        let is_last = self.parts.is_empty() && self.end.is_none();
        let expected = is_last.then_some(1);
        Ok(execute(&Arc::new(stream), 1, StreamChange::Start, expected))
    }

    /// Plans the next record for an open stream whose next part is number `expected`.
    fn plan_open(&self, stream: &Arc<Stream>, expected: u64) -> Result<AppendStep, AppendError> {
        let (from, next) = self.numbers(expected);
        if from > expected {
            return Err(AppendError::Gap { expected });
        }
        if next > STREAM_PARTS_MAX + 1 {
            return Err(AppendError::TooLong);
        }
        if next > expected {
            let parts = first_record(&self.parts[(expected - from) as usize..]);
            let is_last = expected + parts.len() as u64 == next && self.end.is_none();
            let change = StreamChange::Parts(parts);
            return Ok(execute(stream, expected, change, is_last.then_some(next)));
        }
        let change = match &self.end {
            Some(_) if next < expected => return Err(AppendError::Conflict { expected }),
            Some(error) => StreamChange::End {
                error: error.clone(),
                start_offset: None,
            },
            None if self.parts.is_empty() => StreamChange::Parts(Vec::new()),
            None => return Ok(AppendStep::Done { expected }),
        };
        Ok(execute(stream, expected, change, Some(expected)))
    }

    /// Checks that the request's options, and those of its parts that are stored already, equal the stream's.
    fn check_stored(
        &self,
        idle_timeout_ms: u32,
        stored_metadata_hash: impl FnOnce() -> u64,
        part_hashes: &[u32],
    ) -> Result<(), AppendError> {
        let expected = part_hashes.len() as u64 + 1;
        let (from, _) = self.numbers(expected);
        let first = from.clamp(1, expected) as usize - 1;
        let mut repeated = self.parts.iter().zip(&part_hashes[first..]);
        let metadata = self.metadata.as_ref();
        if self.idle_timeout_ms.is_some_and(|ms| ms != idle_timeout_ms)
            || metadata.is_some_and(|metadata| metadata_hash(metadata) != stored_metadata_hash())
            || repeated.any(|(part, hash)| part_hash(part) != *hash)
        {
            return Err(AppendError::Conflict { expected });
        }
        Ok(())
    }

    /// Returns the number of the request's first part, and the one after its last. `expected` is the stream's
    /// next number.
    fn numbers(&self, expected: u64) -> (u64, u64) {
        let from = self.from.unwrap_or(expected);
        (from, from.saturating_add(self.parts.len() as u64))
    }

    /// Returns the stream that this request would open.
    fn new_stream(&self) -> Stream {
        let mut options = StreamOptions::new(self.group.clone());
        options.idle_timeout_ms = self.idle_timeout_ms.unwrap_or(options.idle_timeout_ms);
        options.metadata = self.metadata.clone().unwrap_or_default();
        options.lease = self.lease.clone();
        Stream {
            connection_id: None,
            user_id: None,
            id: self.id.clone(),
            options,
            remember_seconds: self.remember_seconds,
            client: None,
            address: None,
        }
    }
}

/// Returns as many of the first `parts` as fit into one record, and at least one.
fn first_record(parts: &[Payload]) -> Vec<Payload> {
    let mut record = Vec::new();
    let mut bytes = 0;
    for part in parts.iter().take(STREAM_RECORD_PARTS_MAX) {
        bytes += part.bytes.len();
        if bytes > STREAM_RECORD_BYTES_MAX && !record.is_empty() {
            break;
        }
        record.push(part.clone());
    }
    record
}

fn execute(
    stream: &Arc<Stream>,
    number: u64,
    change: StreamChange,
    expected: Option<u64>,
) -> AppendStep {
    let streamed = Streamed {
        stream: Arc::clone(stream),
        number,
        change,
    };
    let action = Action::Append(Body::Message(MessageRecord::Streamed(streamed)));
    AppendStep::Execute { action, expected }
}
