//! Collects the slots of a batch, and decides where the batch ends.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use super::{APPEND_BYTES_MAX, Arrival, BatchInFlight, Request, Slot};
use crate::log::{Body, MessageRecord, Record};
use crate::session::AttachId;
use crate::wire::AckId;

/// A batch that is being filled. The hub ends it when it costs too much. Otherwise it ends:
///
/// * before a request from another socket than its first request, because after a resume the client may repeat a
///   request that is in this batch;
/// * after a join with a rewind, because the next rewind is limited by the space that this one leaves in the outbox;
/// * after a record that ends a stream, so that a stream id names only one stream within a batch;
/// * between a worker's requests (subscribe, unsubscribe, settle) and other requests, while the log may be full. A
///   full log still accepts a worker's requests, but a batch fails as a whole if it also has a publish, for example;
/// * before a request that would take it over [`APPEND_BYTES_MAX`], while the log may be full.
#[derive(Debug)]
pub struct BatchBuilder {
    slots: VecDeque<(Slot, usize)>,
    records: Vec<Arc<Record>>,
    /// The ack ids of `records`, as of the last `index_last_ack_id`.
    ack_ids: BTreeSet<AckId>,
    /// The arrival of the first request.
    arrival: Arrival,
    /// The bytes of the requests from the first record on.
    record_bytes: usize,
    /// The size of the requests on the wire, in bytes.
    bytes: usize,
    may_be_full: bool,
    /// True if the log may be full, and the first request is a worker's.
    is_from_worker: bool,
    /// True once the batch has a record that must be its last.
    is_closed: bool,
}

impl BatchBuilder {
    /// Creates an empty batch that will start with `first`. `may_be_full` is true if the log may be full.
    pub(super) fn new(first: Option<&(Arrival, Request)>, may_be_full: bool) -> Self {
        Self {
            slots: VecDeque::new(),
            records: Vec::new(),
            ack_ids: BTreeSet::new(),
            arrival: first.map(|(arrival, _)| *arrival).unwrap_or_default(),
            record_bytes: 0,
            bytes: 0,
            may_be_full,
            is_from_worker: may_be_full
                && first.is_some_and(|(_, request)| request.message.is_from_worker()),
            is_closed: false,
        }
    }

    /// Returns the socket that the requests came from.
    pub fn socket(&self) -> AttachId {
        self.arrival.socket
    }

    /// Returns true if the batch has no slot.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns true if a slot has a record to append.
    pub fn has_records(&self) -> bool {
        !self.records.is_empty()
    }

    /// Returns true if an earlier request of the batch has this ack id and a record.
    pub fn has_ack_id(&self, ack_id: AckId) -> bool {
        self.ack_ids.contains(&ack_id)
    }

    /// Returns the bytes of the requests from the first record on.
    pub fn record_bytes(&self) -> usize {
        self.record_bytes
    }

    /// Adds the slot of a request that has a size of `bytes` on the wire.
    #[inline]
    pub fn push(&mut self, slot: Slot, bytes: usize) {
        if let Slot::Append { record, .. } = &slot {
            self.is_closed = ends_batch(&record.body);
            self.records.push(Arc::clone(record));
        }
        // A request without a record of its own may be a stream's part that an earlier record has.
        if self.has_records() {
            self.record_bytes += bytes;
        }
        self.bytes += bytes;
        self.slots.push_back((slot, bytes));
    }

    /// Returns false if the batch must end before `request`.
    #[inline]
    pub(super) fn accepts(&self, arrival: Arrival, request: &Request) -> bool {
        if self.is_empty() {
            return true;
        }
        if self.is_closed || arrival.socket != self.socket() {
            return false;
        }
        if !self.may_be_full {
            return true;
        }
        request.message.is_from_worker() == self.is_from_worker
            && self.bytes + request.bytes <= APPEND_BYTES_MAX
    }

    /// Adds the last record's ack id to `ack_ids`. This is left until another request follows, so that the usual
    /// batch of one request allocates no set.
    #[inline]
    pub(super) fn index_last_ack_id(&mut self) {
        if let Some(record) = self.records.last()
            && let Some(ack) = record.key.ack
        {
            self.ack_ids.insert(ack.ack_id);
        }
    }

    /// Returns the batch, unless it is empty, and its records.
    #[inline]
    pub(super) fn build(self) -> (Option<Box<BatchInFlight>>, Vec<Arc<Record>>) {
        if self.is_empty() {
            return (None, self.records);
        }
        let batch = Box::new(BatchInFlight {
            slots: self.slots,
            arrival: self.arrival,
            reservation: None,
            shares: None,
        });
        (Some(batch), self.records)
    }
}

fn ends_batch(body: &Body) -> bool {
    if let Body::Message(MessageRecord::Streamed(streamed)) = body {
        return streamed.is_end();
    }
    body.rewind().is_some_and(|(plan, _)| plan.is_wanted())
}
