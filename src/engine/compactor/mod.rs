//! Log compaction: writes checkpoints, and trims a hub's log up to the oldest record that is still needed. In
//! a checkpoint *round*, every shard saves its changes, and the hub-wide state is saved last.
//!
//! An in-memory log needs no checkpoints. Everything that all shards have read can be trimmed, because
//! sessions hold the messages that they still need.
//!
//! With either kind of log, a hub that has log retention or a subscription is trimmed no further than its log
//! start (R13).

mod storage_monitor;

pub(super) use storage_monitor::StorageMonitor;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::FutureExt;
use oncewire_protocol::hub::{CheckpointStep, Checkpointer, Hub, StoragePressure};
use oncewire_protocol::log::{CheckpointChange, CheckpointKey, Offset, Time};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::fatal::FatalErrors;
use super::{EngineState, HubClock};
use crate::store::{Log, StoreError};
use crate::telemetry::{Counters, LogThrottle};

/// The pause before retrying a trim that did not reach the store.
const TRIM_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Writes a hub's checkpoints and trims its log. Shared by the hub's shards.
pub(super) struct Compactor {
    pub log: Arc<dyn Log>,
    strategy: Strategy,
    trim_state: Mutex<TrimState>,
    /// Changed to wake idle shards, such as when a checkpoint round starts.
    wakeups: watch::Sender<()>,
    fatal_errors: FatalErrors,
    pub clock: HubClock,
    write_failure_throttle: LogThrottle,
    trim_failure_throttle: LogThrottle,
    counters: Arc<Counters>,
    /// Tracks whether the gateway's storage is full.
    storage: Arc<StorageMonitor>,
}

enum Strategy {
    /// A persistent log, which is trimmed after checkpoints.
    Checkpointed(Box<Checkpointer>),
    /// An in-memory log, with the last offset that each shard has applied.
    InMemory(Mutex<Vec<Option<Offset>>>),
}

/// The state that lets only one trim run at a time.
#[derive(Default)]
struct TrimState {
    is_in_flight: bool,
    /// The offset before which the next trim deletes records, if a trim is waiting to start.
    pending: Option<Offset>,
    /// The offset before which the completed checkpoints allow the log to be trimmed.
    checkpointed_before: Option<Offset>,
    /// The highest trim offset requested so far.
    highest_requested: Option<Offset>,
    /// The term (the offset from which a gateway leads the hub) in which the last checkpoint was completed.
    /// The next trim deletes the checkpoints of earlier terms.
    term: Offset,
}

impl Compactor {
    pub(super) fn new(
        log: Arc<dyn Log>,
        checkpointer: Checkpointer,
        clock: HubClock,
        hub: &HubName,
        engine: &EngineState,
    ) -> Arc<Self> {
        let strategy = if log.is_persistent() {
            Strategy::Checkpointed(Box::new(checkpointer))
        } else {
            Strategy::InMemory(Mutex::new(vec![
                None;
                usize::from(engine.config.hub_shards)
            ]))
        };
        let compactor = Arc::new(Self {
            log,
            strategy,
            trim_state: Mutex::default(),
            wakeups: watch::Sender::default(),
            fatal_errors: engine.fatal_errors.clone(),
            clock,
            write_failure_throttle: LogThrottle::new(
                "checkpoints could not be written",
                format!("hub {hub}"),
            ),
            trim_failure_throttle: LogThrottle::new(
                "the log could not be trimmed",
                format!("hub {hub}"),
            ),
            counters: Arc::clone(&engine.counters),
            storage: Arc::clone(&engine.storage),
        });
        engine.storage.register(&compactor);
        compactor
    }

    /// Sets the storage pressure, which says how short of space the store is. Under pressure, checkpoint
    /// rounds start sooner, so that the log is trimmed sooner.
    fn set_pressure(&self, pressure: StoragePressure) {
        if let Strategy::Checkpointed(checkpointer) = &self.strategy
            && checkpointer.set_pressure(pressure)
        {
            self.wakeups.send_replace(());
        }
    }

    /// Reports a failed append or checkpoint write, so that a lack of space leads to a trim.
    pub(super) fn on_write_error(&self, error: &StoreError) {
        self.storage.on_write_error(self, error);
    }

    /// Returns a receiver that changes when shards must call `step`, such as when a round starts.
    pub(super) fn wakeups(&self) -> watch::Receiver<()> {
        self.wakeups.subscribe()
    }

    /// Starts a trim of the log if one is now possible. Returns the shard's next checkpoint step, which is
    /// `Idle` for an in-memory log, and wakes the other shards if a round starts. Call it after each
    /// iteration of the shard task's loop.
    pub(super) fn step(self: &Arc<Self>, shard: &Hub) -> CheckpointStep {
        match &self.strategy {
            // A shard is live from when this boot's start record takes effect until the boot is gone. Before
            // the start record, the hub's clock may not have started. A boot that is gone must not write.
            Strategy::Checkpointed(_) if !shard.is_live() => CheckpointStep::Idle,
            Strategy::Checkpointed(checkpointer) => {
                self.trim_checkpointed(shard);
                let was_in_round = checkpointer.is_in_round();
                let step = checkpointer.step(self.clock.now(), shard);
                if checkpointer.is_in_round() && !was_in_round {
                    self.wakeups.send_replace(());
                }
                step
            }
            Strategy::InMemory(applied_offsets) => {
                let mut applied_offsets = applied_offsets.lock();
                applied_offsets[usize::from(shard.id().index)] = shard.applied_offset();
                let slowest = applied_offsets.iter().min().copied().flatten();
                drop(applied_offsets);
                if let Some(slowest) = slowest {
                    self.request_trim(slowest, shard);
                }
                CheckpointStep::Idle
            }
        }
    }

    /// Writes the checkpoint changes that `step` produced for the shard with index `shard`. `term` is the
    /// offset from which this gateway leads the hub. Each term has its own set of checkpoints, and the
    /// changes go into that set. If the write allows more of the log to be trimmed, the next `step` starts
    /// that trim.
    ///
    /// A failure is logged. A lack of space also triggers early trims, and a fatal store error ends the
    /// process.
    pub(super) async fn write_checkpoint(
        self: Arc<Self>,
        shard: u16,
        term: Offset,
        changes: Vec<CheckpointChange>,
    ) {
        let saves_hub = |change| {
            matches!(
                change,
                &CheckpointChange::Save {
                    key: CheckpointKey::Hub,
                    ..
                }
            )
        };
        let ends_round = changes.iter().any(saves_hub);
        let changes = changes
            .into_iter()
            .map(CheckpointChange::with_string_key)
            .collect();
        let metrics = &self.counters.metrics;
        let started_at = Instant::now();
        let outcome = self.log.checkpoint(term, changes).await;
        metrics
            .checkpoint_seconds
            .observe(started_at.elapsed().as_secs_f64());
        if let Err(error) = &outcome {
            metrics.checkpoint_failures.inc();
            self.on_write_error(error);
            if self.write_failure_throttle.should_log(Instant::now()) {
                tracing::warn!(%error, "a hub's checkpoint could not be written");
            }
            self.fatal_errors.report_if_fatal(error);
        } else if ends_round {
            metrics.checkpoints.inc();
        }
        let Strategy::Checkpointed(checkpointer) = &self.strategy else {
            return;
        };
        let trim_offset = checkpointer.on_write_done(self.clock.now(), shard, outcome.is_ok());
        if outcome.is_err() {
            // A failed write ends the round. Wake the other shards, so that they drop the changes that they
            // were about to write for it.
            self.wakeups.send_replace(());
        }
        if trim_offset.is_some() {
            let mut trim_state = self.trim_state.lock();
            (trim_state.term, trim_state.checkpointed_before) = (term, trim_offset);
        }
    }

    /// Returns the time at which `step` must be called again if nothing else happens, or `None` if no
    /// checkpoint work is scheduled.
    pub(super) fn poll_timeout(&self, shard: &Hub) -> Option<Time> {
        match &self.strategy {
            Strategy::Checkpointed(checkpointer) => checkpointer.poll_timeout(shard),
            Strategy::InMemory(_) => None,
        }
    }

    /// Starts any trim that the completed checkpoints allow. Then returns true if no trim is in flight, and
    /// no checkpoint round is running or scheduled.
    pub(super) fn is_idle(self: &Arc<Self>, shard: &Hub) -> bool {
        self.trim_checkpointed(shard);
        let has_no_trim = !self.trim_state.lock().is_in_flight;
        let has_no_round = match &self.strategy {
            Strategy::Checkpointed(checkpointer) => !checkpointer.is_in_round(),
            Strategy::InMemory(_) => true,
        };
        has_no_trim && has_no_round && self.poll_timeout(shard).is_none()
    }

    /// Requests a trim of the records that the completed checkpoints have made unnecessary, but not past the
    /// log start.
    fn trim_checkpointed(self: &Arc<Self>, shard: &Hub) {
        // `request_trim` requires that `shard` has applied the records before this offset. It has, because
        // every shard took part in the checkpoint round that produced the offset.
        let checkpointed_before = self.trim_state.lock().checkpointed_before;
        if let Some(before) = checkpointed_before {
            self.request_trim(before, shard);
        }
    }

    /// Requests a trim up to `before` or the log start, whichever is lower, unless an earlier request went as
    /// far. The trim starts now, or after the one that is in flight. `shard` must have applied all records
    /// before `before`.
    fn request_trim(self: &Arc<Self>, before: Offset, shard: &Hub) {
        let before = shard
            .log_start()
            .map_or(before, |log_start| log_start.min(before));
        let mut trim_state = self.trim_state.lock();
        if trim_state
            .highest_requested
            .is_some_and(|highest_requested| before <= highest_requested)
        {
            return;
        }
        trim_state.highest_requested = Some(before);
        trim_state.pending = Some(before);
        if !std::mem::replace(&mut trim_state.is_in_flight, true) {
            drop(trim_state);
            self.run_trims();
        }
    }

    /// Runs trims until no further one is requested. For a persistent log, each also deletes the checkpoints
    /// of earlier terms. A trim that does not complete at once continues in a new task, which retries a
    /// transient failure.
    fn run_trims(self: &Arc<Self>) {
        loop {
            let mut trim_state = self.trim_state.lock();
            let Some(before) = trim_state.pending.take() else {
                trim_state.is_in_flight = false;
                return;
            };
            let term = trim_state.term;
            drop(trim_state);
            let mut trim = self.log.trim(before);
            if let Strategy::Checkpointed(_) = self.strategy {
                let delete_checkpoints = self.log.delete_checkpoints_before(term);
                trim = async move { trim.await.and(delete_checkpoints.await) }.boxed();
            }
            match trim.as_mut().now_or_never() {
                Some(outcome) => self.on_trim_done(&outcome),
                None => {
                    let compactor = Arc::clone(self);
                    tokio::spawn(async move {
                        let outcome = trim.await;
                        compactor.on_trim_done(&outcome);
                        // Don't leave the retry to the next checkpoint round. If the log is full, it accepts
                        // too few records to trigger another round, so no further trim would be requested.
                        if outcome.is_err_and(|error| error.is_transient()) {
                            tokio::time::sleep(TRIM_RETRY_DELAY).await;
                            compactor.trim_state.lock().pending.get_or_insert(before);
                        }
                        compactor.run_trims();
                    });
                    return;
                }
            }
        }
    }

    fn on_trim_done(&self, outcome: &Result<(), StoreError>) {
        if let Err(error) = outcome {
            if self.trim_failure_throttle.should_log(Instant::now()) {
                tracing::warn!(%error, "a hub's log could not be trimmed");
            }
            self.fatal_errors.report_if_fatal(error);
        }
    }
}
