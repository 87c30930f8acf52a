//! The open streams of a hub.
//!
//! The open streams are hub-wide state, because they decide whether a record reaches other sessions (R4). A
//! part or end takes effect only at exactly the stream's next number. So whichever gateways append a stream's
//! records, only one end takes effect, and no part after that end does.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::log::{Offset, OpenStream, OpenStreamsById, StreamChange, Streamed};
use crate::session::Rejection;
use crate::wire::ConnectionId;

/// The approximate memory of an open stream's entries in the maps, in bytes.
const ENTRY_BYTES: usize = 256;

/// The open streams by session. A stream stays here after its session has ended, until the leader ends it.
#[derive(Debug, Default)]
pub struct OpenStreams {
    /// Has only the sessions with at least one open stream.
    by_session: BTreeMap<ConnectionId, OpenStreamsById>,
    len: usize,
    memory_bytes: usize,
}

impl OpenStreams {
    pub fn restore(stored: &[OpenStream]) -> Self {
        let mut streams = Self::default();
        stored.iter().for_each(|open| streams.insert(open.clone()));
        streams
    }

    pub fn to_checkpoint(&self) -> Vec<OpenStream> {
        self.by_session
            .values()
            .flat_map(BTreeMap::values)
            .cloned()
            .collect()
    }

    /// Returns the number of open streams in the hub.
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns the open streams of one session.
    #[inline]
    pub fn of(&self, session: &ConnectionId) -> &OpenStreamsById {
        static NONE: OpenStreamsById = BTreeMap::new();
        if self.len == 0 {
            &NONE
        } else {
            self.by_session.get(session).unwrap_or(&NONE)
        }
    }

    /// Iterates over the sessions that have open streams.
    pub fn sessions(&self) -> impl Iterator<Item = &ConnectionId> {
        self.by_session.keys()
    }

    /// Applies the record at `offset`. Fails if it starts a stream that is already open, or if its parts or
    /// end don't match an open stream and that stream's next number.
    pub fn apply(&mut self, offset: Offset, streamed: &Streamed) -> Result<(), Rejection> {
        let Streamed {
            stream,
            number,
            change,
        } = streamed;
        let open = self
            .by_session
            .get_mut(&stream.connection_id)
            .and_then(|open| open.get_mut(&stream.id));
        match (change, open) {
            (StreamChange::Start, None) => {
                self.insert(OpenStream {
                    stream: Arc::clone(stream),
                    start_offset: offset,
                    next_number: 1,
                });
            }
            (StreamChange::Parts(parts), Some(open)) if open.next_number == *number => {
                open.next_number = number.saturating_add(parts.len() as u64);
            }
            (StreamChange::End { start_offset, .. }, Some(open))
                if open.next_number == *number
                    && start_offset.is_none_or(|start| start == open.start_offset) =>
            {
                self.memory_bytes -= ENTRY_BYTES + open.stream.memory_bytes();
                self.len -= 1;
                let session = self.by_session.get_mut(&stream.connection_id);
                if session.is_some_and(|open| open.remove(&stream.id).is_some() && open.is_empty())
                {
                    self.by_session.remove(&stream.connection_id);
                }
            }
            _ => return Err(Rejection::StreamOutOfStep),
        }
        Ok(())
    }

    fn insert(&mut self, open: OpenStream) {
        self.len += 1;
        self.memory_bytes += ENTRY_BYTES + open.stream.memory_bytes();
        let session = self
            .by_session
            .entry(open.stream.connection_id.clone())
            .or_default();
        session.insert(open.stream.id.clone(), open);
    }
}
