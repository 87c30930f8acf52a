//! The oracle's streams: each one that was ever started, with its parts and its end.

use std::collections::BTreeMap;

use bytes::Bytes;
use oncewire_protocol::log::{Offset, StreamChange, Streamed, Time};
use oncewire_protocol::wire::{ConnectionId, ErrorName, StreamId};

/// All streams, by session and id. A session may use an id again, so each has a list, oldest first.
#[derive(Default)]
pub struct Streams(pub BTreeMap<(ConnectionId, StreamId), Vec<Stream>>);

/// One stream.
#[derive(Debug)]
pub struct Stream {
    start_offset: Offset,
    /// The hub's time at its start.
    pub started_at: Time,
    /// The timestamp of its last record before the end.
    pub active_at: Time,
    pub parts: Vec<Bytes>,
    /// The hub's time at its end, and the error if it did not end normally.
    pub end: Option<(Time, Option<ErrorName>)>,
}

impl Streams {
    /// Returns the latest stream with this id.
    pub fn latest(&self, session: &ConnectionId, id: &StreamId) -> Option<&Stream> {
        self.0.get(&(session.clone(), id.clone()))?.last()
    }

    /// Applies a step with timestamp `record_time` at the hub's `time`. Returns false if it must be ignored.
    pub fn apply(
        &mut self,
        offset: Offset,
        streamed: &Streamed,
        record_time: Time,
        time: Time,
    ) -> bool {
        let all = self
            .0
            .entry((
                streamed.stream.connection_id.clone(),
                streamed.stream.id.clone(),
            ))
            .or_default();
        let open = all.last_mut().filter(|stream| stream.end.is_none());
        let is_next = open
            .as_ref()
            .is_some_and(|open| open.parts.len() as u64 + 1 == streamed.number);
        match (&streamed.change, open) {
            (StreamChange::Start, None) => all.push(Stream {
                start_offset: offset,
                started_at: time,
                active_at: record_time,
                parts: Vec::new(),
                end: None,
            }),
            (StreamChange::Parts(parts), Some(open)) if is_next => {
                open.parts
                    .extend(parts.iter().map(|part| part.bytes.clone()));
                open.active_at = if parts.is_empty() {
                    open.active_at
                } else {
                    record_time
                };
            }
            (
                StreamChange::End {
                    error,
                    start_offset,
                },
                Some(open),
            ) if is_next && start_offset.is_none_or(|start| start == open.start_offset) => {
                open.end = Some((time, error.as_ref().map(|error| error.name)));
            }
            _ => return false,
        }
        true
    }
}
