//! Queues a session's requests and batches them for appending to the log.
//!
//! At most one batch per session is in flight (R7). A batch has one slot per request, which holds that
//! request's state. A slot is resolved when its outcome is known and it is removed. Slots are resolved from
//! the front, so that responses follow the order of the requests. The queue and the batch outlive the socket.
//!
//! ```text
//! request                              its slot
//! needs a record                       Append
//! is refused, or needs no record       Response
//! is answered with a stream's state    Stream
//! has the ack id of an earlier slot    Duplicate
//! is a user event                      Call, then Append or Response once the event handler has responded
//! ```
//!
//! A user event is a request that is passed to the application's event handler. It forms a batch of its
//! own: earlier requests are executed before its handler is called, and later requests wait for the handler's
//! response. Invocations are not ordered relative to other requests, so they wait in a queue of their own and
//! never enter a batch.

mod ack_ranges;
mod ack_window;
mod builder;
mod fingerprints;
mod load;
mod rejection;
#[cfg(test)]
mod tests;

pub use ack_window::{AckIdStatus, AckWindow};
pub use builder::BatchBuilder;
pub use fingerprints::{Fingerprints, spare_entries};
pub use load::{BatchShares, FoldCost, Load, LoadShare};
pub use rejection::Rejection;

use std::collections::VecDeque;
use std::sync::Arc;

use super::{AttachId, Charge};
use crate::log::{
    AckKey, AckRecord, AppendKey, Body, FailureCertainty, Position, Record, ReserveClass,
    RewindError, Time,
};
use crate::wire::{AckError, AckId, Downstream, ErrorName, PositionFields, Upstream};

/// The size up to which requests are combined into one append, in bytes, if the log might refuse a larger one.
/// An append fails as a whole, so retries that were combined without a limit might never fit a small log.
pub const APPEND_BYTES_MAX: usize = 256 << 10;

/// One request and its size on the wire.
#[derive(Debug)]
pub struct Request {
    /// The decoded request.
    pub message: Upstream,
    /// The size of its frame in bytes, which counts towards the limit on pending requests.
    pub bytes: usize,
}

/// The time at which a request reached the hub, and the socket that it came from.
#[derive(Debug, Clone, Copy, Default)]
pub struct Arrival {
    /// The time.
    pub time: Time,
    /// The socket.
    pub socket: AttachId,
}

/// The state of one request in a batch.
#[derive(Debug)]
pub enum Slot {
    /// The request needs no record. Its response, if any, is sent once all earlier slots are resolved.
    Response(Option<Downstream>),
    /// Like `Response`, for a stream request that gets a `StreamNack` or `StreamClosed`.
    Stream {
        /// The `StreamNack` or `StreamClosed` message.
        response: Box<Downstream>,
        /// The ack that follows `response`, if the request has an ack id.
        ack: Option<Box<Downstream>>,
    },
    /// The request's record is being appended.
    Append {
        /// The record.
        record: Arc<Record>,
        /// The outcome of the append so far.
        outcome: AppendOutcome,
    },
    /// The request has the same ack id as an earlier slot, whose outcome determines the response.
    Duplicate(AckKey),
    /// The request is a user event whose handler has been called and has not responded yet. Holds the event's
    /// ack id and fingerprint, if it has an ack id.
    Call(Option<AckKey>),
}

/// The outcome of an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendOutcome {
    /// The outcome is not known yet.
    Pending,
    /// The record was read back from the log, and took effect.
    Applied,
    /// The record was read back from the log, but the fold ignored it. The first field is the reason. If the
    /// same message was already published under its message id, the second field is the position of that
    /// earlier message, if it has one.
    Rejected(Rejection, Option<Position>),
    /// The record, a join, was read back from the log, but the fold ignored it because its rewind is not
    /// possible.
    RewindRefused(RewindError),
    /// The record is certainly not in the log.
    Failed,
}

impl AppendOutcome {
    /// Returns the error of the request whose record has this `body`, if the record has not taken effect.
    pub fn to_error(self, body: &Body) -> Option<AckError> {
        match self {
            Self::Pending | Self::Applied => None,
            Self::Rejected(rejection, _) => Some(rejection.to_error_for(body)),
            Self::RewindRefused(error) => Some(rewind_error(error)),
            Self::Failed => Some(append_failed_error()),
        }
    }
}

/// A resolved request.
#[derive(Debug)]
pub struct ResolvedRequest {
    /// The response to send to the client, if any.
    pub response: Option<Downstream>,
    /// The message about a stream to send before `response`, if any.
    pub stream_response: Option<Box<Downstream>>,
    /// The request's size on the wire, in bytes.
    pub bytes: usize,
    /// True if the request had a record to append, even if the append failed or the fold ignored the record.
    pub has_record: bool,
}

/// The invocations of a session that have not started.
#[derive(Debug, Default)]
pub struct WaitingInvocations {
    /// The `invoke` requests, oldest first.
    pub requests: VecDeque<Request>,
    /// The number of invocations at the end of `requests` that the hub has not checked yet. The hub checks
    /// each one once, to see if the session already knows its invocation id. Such a duplicate needs no call to
    /// the event handler, so it can leave the queue ahead of its turn.
    pub unchecked: usize,
}

/// A batch in flight. It has at least one slot.
#[derive(Debug)]
struct BatchInFlight {
    /// The unresolved slots, each with the size of its request on the wire, in bytes.
    slots: VecDeque<(Slot, usize)>,
    /// The arrival of the first request.
    arrival: Arrival,
    /// The memory reserved for the batch's joins.
    reservation: Option<Charge>,
    /// Set while the batch is being appended for the first time.
    shares: Option<BatchShares>,
}

/// A session's queued requests and its batch in flight. Without either, it holds no buffer.
#[derive(Debug, Default)]
pub struct RequestQueue {
    /// The requests that wait for a batch, oldest first.
    queue: VecDeque<(Arrival, Request)>,
    /// Created by the first invocation.
    invocations: Option<Box<WaitingInvocations>>,
    batch: Option<Box<BatchInFlight>>,
    batch_number: u64,
    /// True once an attempt to append the batch has had an unknown outcome. A later failure then no longer
    /// proves that the batch is not in the log.
    is_in_doubt: bool,
    /// True if the log may be full. Set when an append fails. Cleared when a record of
    /// `ReserveClass::Ordinary` is applied: a full log refuses such records, so this proves that the log has
    /// space.
    may_be_full: bool,
    /// True while the next batch waits for the hub, which serves other sessions first.
    pub is_paused: bool,
}

impl RequestQueue {
    /// Queues an invocation in [`RequestQueue::invocations`], and any other request for a later batch.
    pub fn push(&mut self, arrival: Arrival, request: Request) {
        match request.message {
            Upstream::Invoke { .. } => {
                let invocations = self.invocations();
                invocations.requests.push_back(request);
                invocations.unchecked += 1;
            }
            _ => self.queue.push_back((arrival, request)),
        }
    }

    /// Removes and returns all requests that are not in a batch yet, and the invocations that have not
    /// started.
    pub fn take_queued(&mut self) -> impl Iterator<Item = Request> + use<> {
        let queued = std::mem::take(&mut self.queue)
            .into_iter()
            .map(|(_, request)| request);
        let invocations = self.invocations.take().unwrap_or_default();
        queued.chain(invocations.requests)
    }

    /// Returns the invocations that have not started.
    pub fn invocations(&mut self) -> &mut WaitingInvocations {
        self.invocations.get_or_insert_default()
    }

    /// Returns true if an invocation has not started.
    pub fn has_invocations(&self) -> bool {
        self.invocations
            .as_ref()
            .is_some_and(|invocations| !invocations.requests.is_empty())
    }

    /// Returns the arrival of the oldest request that is queued or in flight, not counting invocations.
    pub fn oldest_arrival(&self) -> Option<Arrival> {
        if let Some(batch) = &self.batch {
            return Some(batch.arrival);
        }
        self.queue.front().map(|(arrival, _)| *arrival)
    }

    /// Returns true if a batch is in flight.
    pub fn has_batch(&self) -> bool {
        self.batch.is_some()
    }

    /// Returns true if requests are queued for a later batch.
    pub fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns true if no request is queued or in flight, not counting invocations.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.batch.is_none()
    }

    /// Returns the number of the current or last batch. The first batch is 1.
    pub fn batch_number(&self) -> u64 {
        self.batch_number
    }

    /// Iterates over the requests that wait for a batch, oldest first.
    pub fn queued(&self) -> impl Iterator<Item = &Upstream> {
        self.queue.iter().map(|(_, request)| &request.message)
    }

    /// Begins the next batch. No batch may be in flight. Fill it from [`RequestQueue::pop_for`], and pass it to
    /// [`RequestQueue::finish_batch`].
    pub fn begin_batch(&mut self) -> BatchBuilder {
        debug_assert!(!self.has_batch());
        self.batch_number += 1;
        self.is_in_doubt = false;
        BatchBuilder::new(self.queue.front(), self.may_be_full)
    }

    /// Removes and returns the first queued request, unless `batch` must end before it.
    #[inline]
    pub fn pop_for(&mut self, batch: &mut BatchBuilder) -> Option<(Arrival, Request)> {
        let (arrival, request) = self.queue.front()?;
        if !batch.accepts(*arrival, request) {
            return None;
        }
        batch.index_last_ack_id();
        self.queue.pop_front()
    }

    /// Returns the request from `pop_for` to the front of the queue.
    pub fn put_back(&mut self, arrival: Arrival, request: Request) {
        self.queue.push_front((arrival, request));
    }

    /// Makes `batch` the batch in flight, unless it is empty. Returns the records to append.
    #[inline]
    pub fn finish_batch(&mut self, batch: BatchBuilder) -> Vec<Arc<Record>> {
        if self.queue.is_empty() {
            self.queue = VecDeque::new();
        }
        let (batch, records) = batch.build();
        self.batch = batch;
        records
    }

    /// Keeps `reservation` until the whole batch in flight is resolved, and `shares` until then or until its append fails.
    #[inline]
    pub fn hold_for_batch(&mut self, reservation: Option<Charge>, shares: Option<BatchShares>) {
        if let Some(batch) = &mut self.batch {
            batch.reservation = reservation;
            batch.shares = shares;
        }
    }

    fn slots_mut(&mut self) -> impl Iterator<Item = &mut Slot> {
        let slots = self.batch.iter_mut().flat_map(|batch| &mut batch.slots);
        slots.map(|(slot, _)| slot)
    }

    fn first_slot(&self) -> Option<&Slot> {
        let (slot, _) = self.batch.as_ref()?.slots.front()?;
        Some(slot)
    }

    /// Removes the first slot, and returns it with the size of its request. The batch ends with its last slot.
    fn pop_slot(&mut self) -> Option<(Slot, usize)> {
        let slots = &mut self.batch.as_mut()?.slots;
        let first = slots.pop_front();
        if slots.is_empty() {
            self.batch = None;
        }
        first
    }

    /// Returns true if the first request of the batch waits for its append.
    pub fn is_awaiting_append(&self) -> bool {
        matches!(
            self.first_slot(),
            Some(Slot::Append {
                outcome: AppendOutcome::Pending,
                ..
            })
        )
    }

    /// Returns true if the batch is waiting for an event handler.
    pub fn is_awaiting_handler(&self) -> bool {
        matches!(self.first_slot(), Some(Slot::Call(_)))
    }

    /// Removes the user event that waits for its handler, and returns its size on the wire, in bytes. Returns
    /// `None` if there is no such event.
    pub fn drop_call(&mut self) -> Option<usize> {
        if !self.is_awaiting_handler() {
            return None;
        }
        self.pop_slot().map(|(_, bytes)| bytes)
    }

    /// Returns the first slot of batch `batch_number`, or `None` unless that batch is in flight.
    pub fn first_slot_of(&mut self, batch_number: u64) -> Option<&mut Slot> {
        if self.batch_number != batch_number {
            return None;
        }
        self.slots_mut().next()
    }

    /// Iterates over the batch's records whose outcome is not known yet.
    pub fn unresolved_records(&self) -> impl Iterator<Item = &Arc<Record>> {
        let slots = self.batch.iter().flat_map(|batch| &batch.slots);
        slots.filter_map(|(slot, _)| match slot {
            Slot::Append {
                record,
                outcome: AppendOutcome::Pending,
            } => Some(record),
            _ => None,
        })
    }

    /// Records a failed attempt to append the batch. Returns true if the batch is certainly not in the log,
    /// which requires that every attempt so far has definitely failed.
    pub fn record_failure(&mut self, certainty: FailureCertainty) -> bool {
        self.may_be_full = true;
        // A batch may stay in doubt until a full log has space again, and must not hold back those that make some.
        if let Some(batch) = &mut self.batch {
            batch.shares = None;
        }
        if certainty == FailureCertainty::Indefinite {
            self.is_in_doubt = true;
        }
        !self.is_in_doubt
    }

    /// Sets the outcome of the record with this key. Returns true if the batch was waiting for that record.
    pub fn set_outcome(&mut self, key: &AppendKey, new_outcome: AppendOutcome) -> bool {
        let Some(batch) = &mut self.batch else {
            return false;
        };
        for (slot, _) in &mut batch.slots {
            if let Slot::Append {
                record,
                outcome: outcome @ AppendOutcome::Pending,
            } = slot
                && record.key.append == *key
            {
                *outcome = new_outcome;
                if self.may_be_full && new_outcome == AppendOutcome::Applied {
                    self.may_be_full = record.body.info().class != ReserveClass::Ordinary;
                }
                if let AppendOutcome::Rejected(why, original) = new_outcome
                    && let Some(ack) = record.key.ack
                {
                    let response = why.to_ack(ack.ack_id, &record.body, original);
                    self.reject_duplicates(ack, &response);
                }
                return true;
            }
        }
        false
    }

    /// Gives the batch's duplicates of the rejected request `ack` the same `response` as that request. Normally a
    /// duplicate is answered from the `AckWindow`, but that holds only executed requests.
    fn reject_duplicates(&mut self, ack: AckKey, response: &Downstream) {
        for slot in self.slots_mut() {
            if matches!(slot, Slot::Duplicate(duplicate) if *duplicate == ack) {
                *slot = Slot::Response(Some(response.clone()));
            }
        }
    }

    /// Removes and returns the first request of the batch, if its outcome is known. `window` decides the
    /// response to a `Slot::Duplicate`.
    pub fn resolve_next(&mut self, window: &AckWindow) -> Option<ResolvedRequest> {
        if self.is_awaiting_append() || self.is_awaiting_handler() {
            return None;
        }
        let (slot, bytes) = self.pop_slot()?;
        let has_record = matches!(slot, Slot::Append { .. });
        let mut stream_response = None;
        let response = match slot {
            Slot::Response(response) => response,
            Slot::Stream { response, ack } => {
                stream_response = Some(response);
                ack.map(|ack| *ack)
            }
            // Not reached: a pending call returns early above.
            Slot::Call(_) => None,
            Slot::Append { record, outcome } => {
                record.key.ack.map(|AckKey { ack_id, .. }| match outcome {
                    AppendOutcome::Failed => Downstream::error_ack(ack_id, append_failed_error()),
                    AppendOutcome::Rejected(why, original) => {
                        why.to_ack(ack_id, &record.body, original)
                    }
                    AppendOutcome::RewindRefused(error) => rewind_refusal(ack_id, error),
                    AppendOutcome::Applied | AppendOutcome::Pending => {
                        ack_for_applied(ack_id, &record.body)
                    }
                })
            }
            Slot::Duplicate(AckKey {
                ack_id,
                fingerprint,
            }) => {
                let status = window.lookup(ack_id, fingerprint);
                let error = reused_ack_id_error(ack_id, status);
                Some(Downstream::error_ack(ack_id, error))
            }
        };
        Some(ResolvedRequest {
            response,
            stream_response,
            bytes,
            has_record,
        })
    }
}

/// Returns the ack for a request whose record has taken effect. It reports success, unless the record is
/// `RetrySuppressed`: the retry guard has recognised the request as a retry, so it was not executed again,
/// and the ack has the error `Duplicate`.
pub fn ack_for_applied(ack_id: AckId, body: &Body) -> Downstream {
    if matches!(body, Body::Ack(AckRecord::RetrySuppressed { .. })) {
        let message = "The same request was already executed before the connection dropped.";
        return Downstream::error_ack(ack_id, AckError::new(ErrorName::Duplicate, message));
    }
    Downstream::Ack {
        ack_id,
        error: None,
        position: None,
    }
}

/// Returns the ack for a join that is refused because of its rewind.
pub fn rewind_refusal(ack_id: AckId, error: RewindError) -> Downstream {
    let position = match error {
        RewindError::Compacted(first) => Some(Box::new(PositionFields {
            position: first.to_string(),
            rewind: None,
        })),
        _ => None,
    };
    Downstream::Ack {
        ack_id,
        error: Some(rewind_error(error)),
        position,
    }
}

/// Returns the error of a join that is refused because of its rewind.
pub fn rewind_error(error: RewindError) -> AckError {
    let name = match error {
        RewindError::Compacted(_) => ErrorName::Compacted,
        _ => ErrorName::BadRequest,
    };
    AckError::new(name, format!("The group was not joined: {error}."))
}

/// Returns the error for a reused ack id, given the id's `status` in the ack window. `AckIdStatus::New` means
/// that the earlier request with this id was not executed, so the client may retry.
pub fn reused_ack_id_error(ack_id: AckId, status: AckIdStatus) -> AckError {
    match status {
        AckIdStatus::Duplicate => AckError {
            name: ErrorName::Duplicate,
            message: format!("The request with ack id {ack_id} was already executed."),
        },
        AckIdStatus::Mismatch => AckError {
            name: ErrorName::PayloadMismatch,
            message: format!(
                "Another request was already executed with ack id {ack_id}; this one was not."
            ),
        },
        AckIdStatus::AlreadyUsed => AckError {
            name: ErrorName::AlreadyUsed,
            message: format!(
                "A request was executed with ack id {ack_id}, too long ago to tell if it was this one."
            ),
        },
        AckIdStatus::New => append_failed_error(),
    }
}

fn append_failed_error() -> AckError {
    let message = "The request could not be stored. It may be sent again with the same ack id.";
    AckError::new(ErrorName::InternalServerError, message)
}
