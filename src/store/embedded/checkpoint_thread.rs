//! The background thread that writes checkpoints and removes trimmed segments, so that the committer never
//! waits for either. When idle, it shrinks the checkpoint file.

use std::collections::VecDeque;
use std::sync::Arc;

use oncewire_protocol::log::{CheckpointKey, Offset};
use tokio::sync::oneshot;

use super::committer::Queue;
use super::high_water::HighWater;
use super::meta::Meta;
use super::on_demand::{Next, OnDemand, Worker};
use super::redb_file::definite;
use super::segments::Segments;
use super::space::{Priority, Space};
use crate::store::{CheckpointChange, StoreError, StoreErrorCause};

/// Maximum number of commands queued for the checkpoint thread.
pub(super) const ORDERS_MAX: usize = 1024;

/// The channel that returns the result of a command.
pub(super) type Reply = oneshot::Sender<Result<(), StoreError>>;

/// A command for the checkpoint thread.
pub(super) enum Order {
    Change(Vec<CheckpointChange>, Reply),
    Trim(Offset, Reply),
    /// Starts a new epoch.
    BeginEpoch(Reply),
    /// Removes the segments that the last trim could not remove.
    TrimAgain,
}

/// The queued commands.
#[derive(Default)]
pub(super) struct Waiting {
    orders: VecDeque<Order>,
    is_closed: bool,
}

/// The handle for sending commands to the checkpoint thread.
pub(super) type Orders = OnDemand<CheckpointThread>;

impl Orders {
    /// Queues a command and returns the receiver for its result. Fails if the queue is closed or full.
    pub(super) fn give(
        self: &Arc<Self>,
        order: impl FnOnce(Reply) -> Order,
    ) -> Result<oneshot::Receiver<Result<(), StoreError>>, StoreError> {
        let (reply, outcome) = oneshot::channel();
        self.put(|waiting| {
            if waiting.is_closed {
                return Err(definite(StoreErrorCause::Closed));
            }
            if waiting.orders.len() >= ORDERS_MAX {
                return Err(definite(StoreErrorCause::Overloaded));
            }
            waiting.orders.push_back(order(reply));
            Ok(outcome)
        })
    }

    /// Queues a retry of the last trim. If the queue is full, the work is left to a later trim.
    pub(super) fn trim_again(self: &Arc<Self>) {
        let _ = self.put(|waiting| {
            if !waiting.is_closed && waiting.orders.len() < ORDERS_MAX {
                waiting.orders.push_back(Order::TrimAgain);
            }
            Ok(())
        });
    }

    /// Stops accepting commands and waits for the queued ones to finish. Returns false if the thread
    /// panicked.
    pub(super) fn close(&self) -> bool {
        self.end(|waiting| waiting.is_closed = true)
    }
}

/// The worker that executes the commands.
pub(super) struct CheckpointThread {
    queue: Arc<Queue>,
    segments: Arc<Segments>,
    meta: Arc<Meta>,
    high_water: Arc<HighWater>,
    space: Arc<Space>,
    order: Option<Order>,
}

impl Worker for CheckpointThread {
    type Waiting = Waiting;
    const NAME: &'static str = "log-checkpoints";

    fn take(&mut self, waiting: &mut Waiting) -> Next {
        self.order = waiting.orders.pop_front();
        match self.order {
            Some(_) => Next::Work,
            None if waiting.is_closed => Next::End,
            None => Next::Rest,
        }
    }

    fn work(&mut self, _: &Orders) {
        match self.order.take() {
            None => {}
            Some(Order::Change(changes, reply)) => drop(reply.send(self.change(&changes))),
            Some(Order::Trim(before, reply)) => drop(reply.send(self.segments.trim(before))),
            Some(Order::BeginEpoch(reply)) => drop(reply.send(self.begin_epoch())),
            Some(Order::TrimAgain) => {
                if let Err(error) = self.segments.trim(self.queue.trimmed_to()) {
                    tracing::warn!(%error, "trimmed segments of the log could not be removed");
                }
            }
        }
    }

    /// Shrinks the checkpoint file. Returns false if a reader prevented that and it must be retried.
    fn rest(&mut self) -> bool {
        if self.queue.check_not_failed().is_err() {
            return true;
        }
        let shrunk = self.meta.shrink_at_rest(&self.space);
        let is_done = *shrunk.as_ref().unwrap_or(&true);
        if let Err(error) = self.checked(shrunk.map(drop)) {
            tracing::warn!(%error, "room that checkpoints do not need could not be given back");
        }
        is_done
    }

    fn panicked(waiting: &mut Waiting) {
        // Dropping the commands closes their reply channels, which wakes the callers.
        waiting.is_closed = true;
        waiting.orders.clear();
    }
}

impl CheckpointThread {
    pub(super) fn new(
        queue: Arc<Queue>,
        segments: Arc<Segments>,
        meta: Arc<Meta>,
        high_water: Arc<HighWater>,
        space: Arc<Space>,
    ) -> Self {
        Self { queue, segments, meta, high_water, space, order: None }
    }

    fn change(&self, changes: &[CheckpointChange]) -> Result<(), StoreError> {
        self.queue.check_not_failed()?;
        let (mut priority, mut total_bytes) = (Priority::Essential, 0);
        for change in changes {
            if let CheckpointChange::Save { key, bytes, .. } = change {
                let is_message = matches!(CheckpointKey::parse(key), Some(CheckpointKey::Message(_)));
                priority =
                    priority.min(if is_message { Priority::MessageCopy } else { Priority::Checkpoint });
                total_bytes += (key.len() + bytes.len()) as u64;
            }
        }
        let _claim = self.space.claim(priority, total_bytes)?;
        self.checked(
            self.meta.change(changes, &self.space).inspect_err(|error| self.space.write_failed(error)),
        )
    }

    fn begin_epoch(&self) -> Result<(), StoreError> {
        self.queue.check_not_failed()?;
        self.checked(self.high_water.change_epoch(|| self.meta.begin_epoch()))
    }

    /// Passes `outcome` through. A fatal error also fails the log, so that it accepts no more writes.
    fn checked(&self, outcome: Result<(), StoreError>) -> Result<(), StoreError> {
        if let Err(error) = &outcome
            && error.is_fatal()
        {
            self.queue.fail(error.cause.clone());
        }
        outcome
    }
}
