//! Log compaction: writes rounds of checkpoints, and trims a hub's log as far as its sessions allow.
//!
//! An in-memory log needs no checkpoints. Everything that all shards have read can be trimmed, because
//! sessions hold the messages that they still need.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::FutureExt;
use oncewire_protocol::hub::{Checkpointer, Shard, Step, StoragePressure};
use oncewire_protocol::log::{CheckpointChange, CheckpointKey, Offset, Time};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::storage_monitor::{StorageMonitor, Trimmer};
use super::{EngineState, Failures, HubClock};
use crate::store::{Log, StoreError};
use crate::telemetry::{Counters, Episode};

/// The pause before retrying a trim that did not reach the store.
const TRIM_RETRY: Duration = Duration::from_secs(1);

/// The compactor of a hub's log. Shared by the hub's shards.
pub(super) struct Upkeep {
    log: Arc<dyn Log>,
    kind: Kind,
    trims: Mutex<Trims>,
    /// Incremented to wake idle shards, such as when a checkpoint round starts.
    rounds: watch::Sender<u64>,
    failures: Failures,
    clock: HubClock,
    write_failures: Episode,
    trim_failures: Episode,
    counters: Arc<Counters>,
    storage: Arc<StorageMonitor>,
}

enum Kind {
    /// A persistent log, which is trimmed after checkpoints.
    Checkpoints(Box<Checkpointer>),
    /// An in-memory log, with the last offset that each shard has applied.
    Read(Mutex<Vec<Option<Offset>>>),
}

/// The state that lets only one trim run at a time.
#[derive(Default)]
struct Trims {
    is_under_way: bool,
    wanted: Option<Offset>,
    /// The highest trim offset requested so far.
    last: Option<Offset>,
    /// The leadership term in which the last checkpoint was completed. The next trim deletes the checkpoints
    /// of earlier leaders.
    term: Offset,
}

impl Trimmer for Upkeep {
    fn set_pressure(&self, pressure: StoragePressure) {
        if let Kind::Checkpoints(checkpointer) = &self.kind
            && checkpointer.set_pressure(pressure)
        {
            // Wakes the shards.
            self.rounds.send_modify(|rounds| *rounds += 1);
        }
    }
}

impl Upkeep {
    pub(super) fn new(
        log: Arc<dyn Log>,
        checkpointer: Checkpointer,
        shards: u16,
        clock: HubClock,
        hub: &HubName,
        engine: &EngineState,
    ) -> Arc<Self> {
        let kind = if log.outlives_process() {
            Kind::Checkpoints(Box::new(checkpointer))
        } else {
            Kind::Read(Mutex::new(vec![None; usize::from(shards)]))
        };
        let rounds = watch::Sender::new(0);
        let of = || format!("hub {hub}");
        let write_failures = Episode::new("checkpoints could not be written", of());
        let trim_failures = Episode::new("the log could not be trimmed", of());
        let trims = Mutex::default();
        let upkeep = Arc::new(Self {
            log,
            kind,
            trims,
            rounds,
            failures: engine.failures.clone(),
            clock,
            write_failures,
            trim_failures,
            counters: Arc::clone(&engine.counters),
            storage: Arc::clone(&engine.storage),
        });
        engine.storage.register(&(upkeep.clone() as Arc<dyn Trimmer>));
        upkeep
    }

    /// Reports a failed append or checkpoint write, so that a lack of space leads to a trim.
    pub(super) fn write_failed(&self, error: &StoreError) {
        self.storage.write_failed(self, error);
    }

    /// Returns the hub's clock.
    pub(super) fn clock(&self) -> &HubClock {
        &self.clock
    }

    /// Returns a receiver that changes when shards must call `step`, such as when a round starts.
    pub(super) fn rounds(&self) -> watch::Receiver<u64> {
        self.rounds.subscribe()
    }

    /// Returns the shard's next compaction step. Call it after each turn of the shard.
    pub(super) fn step(self: &Arc<Self>, shard: &Shard) -> Step {
        match &self.kind {
            // The hub's clock has not started yet.
            Kind::Checkpoints(_) if !shard.is_live() => Step::Idle,
            Kind::Checkpoints(checkpointer) => {
                let was_in_round = checkpointer.is_in_round();
                let step = checkpointer.step(self.clock.now(), shard);
                if checkpointer.is_in_round() && !was_in_round {
                    self.rounds.send_modify(|rounds| *rounds += 1);
                }
                step
            }
            Kind::Read(read) => {
                let mut read = read.lock();
                read[usize::from(shard.id().index)] = shard.applied();
                let slowest = read.iter().min().copied().flatten();
                drop(read);
                if let Some(slowest) = slowest {
                    self.trim(slowest);
                }
                Step::Idle
            }
        }
    }

    /// Writes the checkpoint changes of a step, and trims the log if that is now possible.
    pub(super) async fn write(self: Arc<Self>, shard: u16, term: Offset, changes: Vec<CheckpointChange>) {
        let ends_round = changes
            .iter()
            .any(|change| matches!(change, CheckpointChange::Save { key: CheckpointKey::Hub, .. }));
        let changes = changes.into_iter().map(CheckpointChange::with_text_key).collect();
        let (measures, begun) = (&self.counters.measures, Instant::now());
        let outcome = self.log.checkpoint(term, changes).await;
        measures.checkpoint_seconds.observe(begun.elapsed().as_secs_f64());
        if let Err(error) = &outcome {
            measures.checkpoint_failures.inc();
            self.write_failed(error);
            if self.write_failures.is_news(Instant::now()) {
                tracing::warn!(%error, "a hub's checkpoint could not be written");
            }
            self.failures.report(error);
        } else if ends_round {
            measures.checkpoints.inc();
        }
        let Kind::Checkpoints(checkpointer) = &self.kind else { return };
        let trim = checkpointer.written(self.clock.now(), shard, outcome.is_ok());
        if outcome.is_err() {
            // Wake the other shards, so that they drop the changes they were about to write.
            self.rounds.send_modify(|rounds| *rounds += 1);
        }
        if let Some(before) = trim {
            self.trims.lock().term = term;
            self.trim(before);
        }
    }

    /// Returns the time at which the next step is due if nothing else happens.
    pub(super) fn poll_timeout(&self, shard: &Shard) -> Option<Time> {
        match &self.kind {
            Kind::Checkpoints(checkpointer) => checkpointer.poll_timeout(shard),
            Kind::Read(_) => None,
        }
    }

    /// Returns true if no checkpoint round is running or scheduled, and no trim is in flight.
    pub(super) fn is_at_rest(&self, shard: &Shard) -> bool {
        let is_trimmed = !self.trims.lock().is_under_way;
        let has_no_round = match &self.kind {
            Kind::Checkpoints(checkpointer) => !checkpointer.is_in_round(),
            Kind::Read(_) => true,
        };
        is_trimmed && has_no_round && self.poll_timeout(shard).is_none()
    }

    fn trim(self: &Arc<Self>, before: Offset) {
        let mut trims = self.trims.lock();
        if trims.last.is_some_and(|last| before <= last) {
            return;
        }
        trims.last = Some(before);
        trims.wanted = Some(before);
        if !std::mem::replace(&mut trims.is_under_way, true) {
            drop(trims);
            self.trim_all();
        }
    }

    /// Runs trims until no further one is requested.
    fn trim_all(self: &Arc<Self>) {
        loop {
            let mut trims = self.trims.lock();
            let Some(before) = trims.wanted.take() else {
                trims.is_under_way = false;
                return;
            };
            let term = trims.term;
            drop(trims);
            let (records, sets) = (self.log.trim(before), self.log.forget_sets_before(term));
            let mut trim = async move { records.await.and(sets.await) }.boxed();
            match trim.as_mut().now_or_never() {
                Some(outcome) => self.trimmed(&outcome),
                None => {
                    let upkeep = Arc::clone(self);
                    tokio::spawn(async move {
                        let outcome = trim.await;
                        upkeep.trimmed(&outcome);
                        // Retry, because a full log accepts too few records to trigger another round and its
                        // trim.
                        if outcome.is_err_and(|error| error.may_pass()) {
                            tokio::time::sleep(TRIM_RETRY).await;
                            upkeep.trims.lock().wanted.get_or_insert(before);
                        }
                        upkeep.trim_all();
                    });
                    return;
                }
            }
        }
    }

    fn trimmed(&self, outcome: &Result<(), StoreError>) {
        if let Err(error) = outcome {
            if self.trim_failures.is_news(Instant::now()) {
                tracing::warn!(%error, "a hub's log could not be trimmed");
            }
            self.failures.report(error);
        }
    }
}
