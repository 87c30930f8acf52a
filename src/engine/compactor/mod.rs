//! Log compaction: writes checkpoints, and trims a hub's log up to the oldest record that is still needed.
//!
//! An in-memory log needs no checkpoints. Everything that the hub has applied can be trimmed, because
//! sessions hold the messages that they still need.
//!
//! With either kind of log, a hub that has log retention or a subscription is trimmed no further than its log
//! start (R13).
//!
//! The compactor also logs and counts the damage that the store finds, and requests a rescue round for it.

mod storage_monitor;

pub(super) use storage_monitor::StorageMonitor;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt};
use oncewire_core::hub::{CheckpointStep, Checkpointer, Hub, StoragePressure};
use oncewire_core::log::{CheckpointChange, CheckpointKey, Offset, Time};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::erasure_requests::ErasureRequests;
use super::fatal::FatalErrors;
use super::{EngineState, HubClock};
use crate::store::{Log, StoreError};
use crate::telemetry::{Counters, LogThrottle};

/// The pause before retrying a trim that did not reach the store.
const TRIM_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Writes a hub's checkpoints and trims its log.
pub(super) struct Compactor {
    /// `None` for an in-memory log.
    checkpointer: Option<Checkpointer>,
    /// The offset before which the completed checkpoints allow the log to be trimmed.
    checkpointed_before: Option<Offset>,
    /// The term in which the last checkpoint was completed.
    term: Offset,
    /// The highest trim offset requested so far.
    highest_trim: Option<Offset>,
    /// The time at which `poll_stop` gives up, while that lies ahead.
    stop_deadline: Option<Time>,
    /// During an erasure's rounds, the channel that gets their term once they are complete.
    erasure_reply: Option<oneshot::Sender<Offset>>,
    /// The last reading of [`Hub::erasure_requests`].
    erasure_requests: u64,
    erasures: Arc<ErasureRequests>,
    trimmer: Arc<Trimmer>,
    log: Arc<dyn Log>,
    /// How short of space the store is, as `storage` sets it.
    pressure: Arc<watch::Sender<StoragePressure>>,
    storage: Arc<StorageMonitor>,
    hub: HubName,
    /// See [`Log::damage`].
    damage: watch::Receiver<Vec<StoreError>>,
    /// The number of its errors that have been logged.
    reported_damage: usize,
    fatal_errors: FatalErrors,
    write_failure_throttle: LogThrottle,
    counters: Arc<Counters>,
}

/// Runs the trims of one log, one at a time.
struct Trimmer {
    log: Arc<dyn Log>,
    state: Mutex<TrimState>,
    fatal_errors: FatalErrors,
    failure_throttle: LogThrottle,
}

#[derive(Default)]
struct TrimState {
    is_in_flight: bool,
    /// The trim that is waiting to start.
    pending: Option<Trim>,
}

/// Deletes the records before `before`, and the checkpoints of the terms before `term`.
#[derive(Clone, Copy)]
struct Trim {
    before: Offset,
    term: Offset,
}

impl Compactor {
    pub(super) fn new(
        log: Arc<dyn Log>,
        mut checkpointer: Checkpointer,
        hub: &HubName,
        engine: &EngineState,
    ) -> Self {
        let throttle = |what| LogThrottle::new(what, format!("hub {hub}"));
        let trimmer = Trimmer {
            log: Arc::clone(&log),
            state: Mutex::default(),
            fatal_errors: engine.fatal_errors.clone(),
            failure_throttle: throttle("the log could not be trimmed"),
        };
        checkpointer.start_saving_definitions();
        if !log.is_worth_trimming() {
            checkpointer.ignore_old_log();
        }
        let mut damage = log.damage();
        if !damage.borrow().is_empty() {
            damage.mark_changed();
        }
        Self {
            hub: hub.clone(),
            damage,
            reported_damage: 0,
            checkpointer: log.is_persistent().then_some(checkpointer),
            checkpointed_before: None,
            term: Offset(0),
            highest_trim: None,
            stop_deadline: None,
            erasure_reply: None,
            erasure_requests: 0,
            erasures: Arc::clone(&engine.erasures),
            trimmer: Arc::new(trimmer),
            log,
            pressure: engine.storage.register(),
            storage: Arc::clone(&engine.storage),
            fatal_errors: engine.fatal_errors.clone(),
            write_failure_throttle: throttle("checkpoints could not be written"),
            counters: Arc::clone(&engine.counters),
        }
    }

    /// Reports a failed write of records, checkpoints or pages, so that a lack of space leads to a trim.
    pub(super) fn on_write_error(&self, error: &StoreError) {
        self.storage.on_write_error(&self.pressure, error);
    }

    /// Returns a receiver of the storage pressure. When that changes, `step` must be called, because a round
    /// may be due sooner.
    pub(super) fn pressure_changes(&self) -> watch::Receiver<StoragePressure> {
        self.pressure.subscribe()
    }

    /// Starts a trim of the log if one is now possible. Returns the next checkpoint step, which is `Idle` for
    /// an in-memory log. Call it after each iteration.
    pub(super) fn step(&mut self, clock: &HubClock, hub: &Hub) -> CheckpointStep {
        self.trim_if_possible(hub);
        self.check_damage();
        let Some(checkpointer) = &mut self.checkpointer else {
            return CheckpointStep::Idle;
        };
        // Before the start record, the hub's clock may not have started. A boot that is gone must not write.
        if !hub.is_live() {
            return CheckpointStep::Idle;
        }
        if self.erasure_requests != hub.erasure_requests() {
            self.erasure_requests = hub.erasure_requests();
            self.erasures.add(&self.hub);
        }
        checkpointer.set_pressure(*self.pressure.borrow());
        let step = checkpointer.step(clock.now(), hub);
        if !checkpointer.is_erasing() {
            self.erasure_reply = None;
        }
        step
    }

    /// See [`Checkpointer::next_erasure_time`].
    pub(super) fn next_erasure_time(&self, hub: &Hub) -> Option<Time> {
        self.checkpointer.as_ref()?.next_erasure_time(hub)
    }

    /// Starts the rounds of an erasure: see [`Checkpointer::erase`]. `reply` gets their term once they are complete, and is
    /// dropped if they are given up.
    pub(super) fn erase(&mut self, hub: &Hub, reply: oneshot::Sender<Offset>) {
        let Some(checkpointer) = &mut self.checkpointer else {
            return;
        };
        checkpointer.erase(hub);
        if checkpointer.is_erasing() {
            self.erasure_reply = Some(reply);
        }
    }

    /// Makes `step` save the hub's changes, because the hub is about to stop. Returns true once the stop need not wait any
    /// longer. Until then, call it in each iteration.
    pub(super) fn poll_stop(&mut self, clock: &HubClock, hub: &Hub) -> bool {
        self.check_damage();
        let Some(checkpointer) = self.checkpointer.as_mut().filter(|_| hub.is_live()) else {
            return true;
        };
        let now = clock.now();
        self.stop_deadline = Some(checkpointer.stop(now, hub)).filter(|at| *at > now);
        !checkpointer.has_urgent_work(now, hub)
    }

    /// Reports the damage that the store has found since the last call, and requests a checkpoint for it.
    fn check_damage(&mut self) {
        if !self.damage.has_changed().unwrap_or(false) {
            return;
        }
        let found = self.damage.borrow_and_update();
        for error in found.iter().skip(self.reported_damage) {
            self.counters.metrics.storage_damage.inc();
            tracing::warn!(
                hub = %self.hub,
                %error,
                "stored data is damaged. The hub goes on and writes a checkpoint, and its subscriptions report any \
                 jobs that they lack. Check the disk"
            );
        }
        self.reported_damage = found.len();
        if let Some(checkpointer) = &mut self.checkpointer {
            checkpointer.on_damage();
        }
    }

    /// Writes the checkpoint changes that `step` produced. The outcome must be passed to
    /// `on_checkpoint_written`.
    pub(super) fn write_checkpoint(
        &self,
        changes: Vec<CheckpointChange>,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        let ends_round = changes.iter().any(|change| {
            matches!(
                change,
                CheckpointChange::Save {
                    key: CheckpointKey::Hub,
                    ..
                }
            )
        });
        let changes = changes
            .into_iter()
            .map(CheckpointChange::with_string_key)
            .collect();
        let checkpointer = self.checkpointer.as_ref();
        let term = checkpointer.map_or(Offset(0), Checkpointer::term);
        let log = Arc::clone(&self.log);
        let counters = Arc::clone(&self.counters);
        Box::pin(async move {
            let started_at = Instant::now();
            let outcome = log.checkpoint(term, changes).await;
            let metrics = &counters.metrics;
            metrics
                .checkpoint_seconds
                .observe(started_at.elapsed().as_secs_f64());
            if outcome.is_err() {
                metrics.checkpoint_failures.inc();
            } else if ends_round {
                metrics.checkpoints.inc();
            }
            outcome
        })
    }

    /// Handles the outcome of `write_checkpoint`. If the write completes a round, returns the offset before
    /// which the log may be trimmed. The next `step` starts that trim.
    ///
    /// A failure is logged. A lack of space also triggers early trims, and a fatal store error ends the
    /// process.
    pub(super) fn on_checkpoint_written(
        &mut self,
        now: Time,
        outcome: Result<(), StoreError>,
    ) -> Option<Offset> {
        if let Err(error) = &outcome {
            self.on_write_error(error);
            if self.write_failure_throttle.should_log(Instant::now()) {
                tracing::warn!(%error, "a hub's checkpoint could not be written");
            }
            self.fatal_errors.report_if_fatal(error);
        }
        let checkpointer = self.checkpointer.as_mut()?;
        let before = checkpointer.on_write_done(now, outcome.is_ok())?;
        self.checkpointed_before = Some(before);
        self.term = checkpointer.term();
        if let Some(reply) = self.erasure_reply.take_if(|_| !checkpointer.is_erasing()) {
            let _ = reply.send(self.term);
        }
        Some(before)
    }

    /// Returns the time at which `step` must be called again if nothing else happens, or `None` if no
    /// checkpoint work is scheduled.
    pub(super) fn poll_timeout(&self, hub: &Hub) -> Option<Time> {
        let step_at = self.checkpointer.as_ref()?.poll_timeout(hub);
        step_at.into_iter().chain(self.stop_deadline).min()
    }

    /// Starts any trim that is possible. Then returns true if no trim is in flight, and no checkpoint round is
    /// running or scheduled, except for the one that `poll_stop` starts.
    pub(super) fn is_idle(&mut self, hub: &Hub) -> bool {
        self.trim_if_possible(hub);
        if self.trimmer.state.lock().is_in_flight {
            return false;
        }
        let Some(checkpointer) = &mut self.checkpointer else {
            return true;
        };
        checkpointer.set_pressure(*self.pressure.borrow());
        checkpointer.is_idle(hub)
    }

    /// Requests a trim of the records that are no longer needed, but not past the log start, unless an earlier
    /// request went as far.
    fn trim_if_possible(&mut self, hub: &Hub) {
        let unneeded_before = match self.checkpointer {
            Some(_) if !hub.is_live() => None,
            Some(_) => self.checkpointed_before,
            None => hub.applied_offset(),
        };
        let Some(mut before) = unneeded_before else {
            return;
        };
        if let Some(log_start) = hub.log_start() {
            before = before.min(log_start);
        }
        if Some(before) > self.highest_trim {
            self.highest_trim = Some(before);
            self.trimmer.request(Trim {
                before,
                term: self.term,
            });
        }
    }
}

impl Trimmer {
    /// Starts a trim now, or after the one that is in flight.
    fn request(self: &Arc<Self>, trim: Trim) {
        let mut state = self.state.lock();
        state.pending = Some(trim);
        if state.is_in_flight {
            return;
        }
        state.is_in_flight = true;
        drop(state);
        self.run();
    }

    /// Runs trims until no further one is requested. A trim that does not complete at once continues in a new
    /// task.
    fn run(self: &Arc<Self>) {
        while let Some(trim) = self.take_pending() {
            let mut running = self.start(trim);
            let Some(outcome) = running.as_mut().now_or_never() else {
                tokio::spawn(Arc::clone(self).finish(trim, running));
                return;
            };
            self.report(&outcome);
        }
    }

    fn take_pending(&self) -> Option<Trim> {
        let mut state = self.state.lock();
        state.is_in_flight = state.pending.is_some();
        state.pending.take()
    }

    fn start(&self, trim: Trim) -> BoxFuture<'static, Result<(), StoreError>> {
        let delete_records = self.log.trim(trim.before);
        if !self.log.is_persistent() {
            return delete_records;
        }
        let delete_checkpoints = self.log.delete_checkpoints_before(trim.term);
        async move { delete_records.await.and(delete_checkpoints.await) }.boxed()
    }

    /// Waits for a running trim, retries it after a transient failure, and goes on with later ones.
    async fn finish(
        self: Arc<Self>,
        trim: Trim,
        running: BoxFuture<'static, Result<(), StoreError>>,
    ) {
        let outcome = running.await;
        self.report(&outcome);
        // Don't leave the retry to the next checkpoint round. If the log is full, it accepts too few records to
        // trigger another round, so no further trim would be requested.
        if outcome.is_err_and(|error| error.is_transient()) {
            tokio::time::sleep(TRIM_RETRY_DELAY).await;
            self.state.lock().pending.get_or_insert(trim);
        }
        self.run();
    }

    fn report(&self, outcome: &Result<(), StoreError>) {
        if let Err(error) = outcome {
            if self.failure_throttle.should_log(Instant::now()) {
                tracing::warn!(%error, "a hub's log could not be trimmed");
            }
            self.fatal_errors.report_if_fatal(error);
        }
    }
}
