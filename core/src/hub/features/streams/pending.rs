//! A session's open streams as they will be once its next batch is applied.
//!
//! A batch stops after a record that ends a stream. Within a batch, a stream id therefore names only one stream.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::log::{OpenStreamsById, Stream, Streamed};
use crate::wire::StreamId;

/// A session's open streams, with the records validated so far for its next batch.
pub struct PendingStreams<'a> {
    /// The streams that are open before the batch.
    pub applied: &'a OpenStreamsById,
    /// The streams that have records in the batch.
    changed: BTreeMap<StreamId, PendingStream>,
}

#[derive(Clone)]
pub struct PendingStream {
    pub stream: Arc<Stream>,
    /// The number that the next part must have. Parts are numbered from 1.
    pub next_number: u64,
}

impl<'a> PendingStreams<'a> {
    pub fn new(applied: &'a OpenStreamsById) -> Self {
        Self {
            applied,
            changed: BTreeMap::new(),
        }
    }

    /// Returns the number of open streams.
    pub fn len(&self) -> usize {
        let started = self
            .changed
            .keys()
            .filter(|id| !self.applied.contains_key(*id));
        self.applied.len() + started.count()
    }

    pub fn find(&self, id: &StreamId) -> Option<PendingStream> {
        if let Some(pending) = self.changed.get(id) {
            return Some(pending.clone());
        }
        let open = self.applied.get(id)?;
        Some(PendingStream {
            stream: Arc::clone(&open.stream),
            next_number: open.next_number,
        })
    }

    /// Counts a record as applied.
    pub fn push(&mut self, record: &Streamed) {
        let pending = PendingStream {
            stream: Arc::clone(&record.stream),
            next_number: record.number + record.message_count() as u64,
        };
        self.changed.insert(record.stream.id.clone(), pending);
    }
}
