//! The open streams of a hub.
//!
//! The open streams are hub-wide state, because they decide whether a record reaches other sessions (R4). A
//! part or end takes effect only at exactly the stream's next number. So whichever gateways append a stream's
//! records, only one end takes effect, and no part after that end does.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::hub::features::state::{Entry, NewRecord, State, StoredState};
use crate::hub::{HubState, IgnoreReason};
use crate::log::{
    Body, HubCheckpoint, MessageRecord, OpenStream, OpenStreamsById, Stream, StreamChange, Streamed,
};
use crate::session::{Holdings, MemoryBudget, Principal, Rejection};
use crate::wire::ConnectionId;

/// The approximate memory of an open stream's entries in the maps, in bytes.
const ENTRY_BYTES: usize = 256;

/// The open streams by session. A stream stays here after its session has ended, until the leader ends it.
#[derive(Debug, Default)]
pub struct OpenStreams {
    /// Has only the sessions with at least one open stream.
    by_session: BTreeMap<ConnectionId, OpenStreamsById>,
    len: usize,
    /// The bytes of each principal's streams.
    holdings: Holdings,
}

impl State for OpenStreams {
    fn save(&self, checkpoint: &mut HubCheckpoint) {
        let open = self.by_session.values().flat_map(BTreeMap::values);
        checkpoint.open_streams = open.cloned().collect();
    }

    fn restore(stored: &StoredState) -> Option<Self> {
        let mut streams = Self::default();
        for open in &stored.hub.open_streams {
            streams.insert(open.clone());
        }
        Some(streams)
    }

    #[inline]
    fn admit(_: &HubState, request: &NewRecord) -> Result<(), Rejection> {
        let body = request.body;
        if let Body::Message(MessageRecord::Streamed(streamed)) = body
            && streamed.change == StreamChange::Start
        {
            return request.require_memory();
        }
        Ok(())
    }

    /// A start needs a stream that is not open. Parts and an end need an open stream's next number.
    #[inline]
    fn check(state: &HubState, entry: &Entry) -> Result<(), IgnoreReason> {
        let Body::Message(MessageRecord::Streamed(Streamed {
            stream,
            number,
            change,
        })) = &entry.record.body
        else {
            return Ok(());
        };
        let open = state.streams.of(&stream.connection_id).get(&stream.id);
        let is_in_step = match (change, open) {
            (StreamChange::Start, open) => open.is_none(),
            (StreamChange::Parts(_), Some(open)) => open.next_number == *number,
            (StreamChange::End { start_offset, .. }, Some(open)) => {
                open.next_number == *number
                    && start_offset.is_none_or(|start| start == open.start_offset)
            }
            (StreamChange::Parts(_) | StreamChange::End { .. }, None) => false,
        };
        if !is_in_step {
            return Err(IgnoreReason::Rejected(Rejection::StreamOutOfStep));
        }
        Ok(())
    }

    #[inline]
    fn apply(state: &mut HubState, entry: &Entry) {
        let Body::Message(MessageRecord::Streamed(Streamed {
            stream,
            number,
            change,
        })) = &entry.record.body
        else {
            return;
        };
        let streams = &mut state.streams;
        match change {
            StreamChange::Start => streams.insert(OpenStream {
                stream: Arc::clone(stream),
                start_offset: entry.offset,
                next_number: 1,
            }),
            StreamChange::Parts(parts) => {
                if let Some(session) = streams.by_session.get_mut(&stream.connection_id)
                    && let Some(open) = session.get_mut(&stream.id)
                {
                    open.next_number = number.saturating_add(parts.len() as u64);
                }
            }
            StreamChange::End { .. } => streams.remove(stream),
        }
    }

    fn charge_to(&mut self, budget: &MemoryBudget) {
        self.holdings.attach(budget.hub_state(), budget.hub());
    }
}

impl OpenStreams {
    /// Returns the number of open streams in the hub.
    pub fn len(&self) -> usize {
        self.len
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

    fn remove(&mut self, stream: &Stream) {
        let Some(session) = self.by_session.get_mut(&stream.connection_id) else {
            return;
        };
        if let Some(open) = session.remove(&stream.id) {
            self.len -= 1;
            let bytes = ENTRY_BYTES + open.stream.memory_bytes();
            self.holdings.remove(principal_of(&open.stream), bytes);
        }
        if session.is_empty() {
            self.by_session.remove(&stream.connection_id);
        }
    }

    fn insert(&mut self, open: OpenStream) {
        self.len += 1;
        let bytes = ENTRY_BYTES + open.stream.memory_bytes();
        self.holdings.add(principal_of(&open.stream), bytes);
        let session = self
            .by_session
            .entry(open.stream.connection_id.clone())
            .or_default();
        session.insert(open.stream.id.clone(), open);
    }
}

fn principal_of(stream: &Stream) -> Principal {
    Principal::of(stream.user_id.as_ref(), &stream.connection_id)
}
