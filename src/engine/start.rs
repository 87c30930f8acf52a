//! Starts a hub: restores its shards, folds the rest of its log, and appends the record that starts this
//! boot.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Instant;

use oncewire_protocol::hub::{Restored, Shard, UNTOLD_MAX};
use oncewire_protocol::log::{BootId, Offset, Record, Time};
use oncewire_protocol::session::HubId;
use oncewire_protocol::wire::HubName;
use tokio::sync::{mpsc, oneshot, watch};

use super::calls::Calls;
use super::counts::LiveCounts;
use super::ends::Ends;
use super::measuring::ShardMeter;
use super::rates::RateChanges;
use super::shard::{self, Command, Restarted, ShardTask};
use super::upkeep::Upkeep;
use super::{
    Engine, EngineState, Fatal, HubClock, HubHandle, HubState, HubUnavailable, INBOX_INPUTS_MAX,
    hub_settings, restart,
};
use crate::store::{Log, StoreError, StoreErrorCause};
use crate::telemetry::Episode;
use crate::traces::{self, MessageTraces};

/// The maximum number of attempts to restore and fold a shared log. Its leader may replace the checkpoints
/// and trim the log during an attempt.
const SHARED_ATTEMPTS_MAX: usize = 5;

/// One pending reply from each shard.
type Answers<T> = Vec<oneshot::Receiver<Result<T, StoreError>>>;

/// The shard tasks of a hub that is not live yet. They end when this is dropped.
struct Starting {
    inboxes: Vec<mpsc::Sender<Command>>,
    counts: Arc<LiveCounts>,
    /// Each shard replies with its session count once it is live.
    live: Answers<usize>,
    /// The log position that the next `NodeStarted` reports as seen. It advances when one is ignored as
    /// stale.
    seen: watch::Receiver<Offset>,
}

impl Engine {
    /// Starts a hub. Also returns the time since which it has been empty, if known. `boot` identifies this
    /// start in the hub's log.
    pub(super) async fn start(
        &self,
        name: &HubName,
        boot: BootId,
        requests_repeated: Arc<AtomicU64>,
    ) -> Result<(HubHandle, Option<Time>), HubUnavailable> {
        let began = Instant::now();
        let log = self.0.store.open(name).await.map_err(|error| match error.cause {
            StoreErrorCause::TooManyHubs(count) => HubUnavailable::TooMany(count),
            _ => error.into(),
        })?;
        let (clock, empty_since) = (self.0.clock.hub(name), log.empty_since());
        let (Starting { inboxes, counts, live, seen }, folded) =
            self.fold_patiently(name, boot, &log, &clock).await?;
        let (folded, nodes): (Vec<_>, Vec<_>) = folded.into_iter().unzip();
        let untold: usize = folded.iter().map(|folded| folded.untold).sum();
        let has_room = untold < UNTOLD_MAX && self.memory_budget().has_room_for_untold();
        let takes_disconnected = has_room && self.0.event_handlers.takes_disconnected(name);
        let now = clock.begin(folded.iter().map(|folded| folded.time).max().unwrap_or_default());
        let (epoch, sessions) = match &self.0.node {
            Some(node) => {
                self.joined().await;
                if let Err(fatal) = node.check_name(&nodes[0]).await {
                    self.0.failures.end(fatal);
                    // The process is exiting. Returning an error would report the hub as damaged.
                    return std::future::pending().await;
                }
                let started = |seen| {
                    Shard::node_started(boot, node.name.clone(), seen, clock.now(), takes_disconnected)
                };
                (log.epoch().await?, self.join(&*log, started, seen, live).await?)
            }
            None => {
                boot_alone(name, &*log, boot, now, takes_disconnected).await?;
                (log.epoch().await?, all(live).await?)
            }
        };
        let (sessions, elapsed_ms) = (sessions.iter().sum::<usize>(), began.elapsed().as_millis() as u64);
        tracing::info!(hub = %name, shards = inboxes.len(), sessions, elapsed_ms, "hub started");
        let handle = HubHandle(Arc::new(HubState {
            epoch,
            clock,
            outlives_process: log.outlives_process(),
            shared_log: log.is_shared().then_some(log),
            shards: inboxes,
            next_id: AtomicU64::new(1),
            answered: AtomicU64::new(0),
            costly: Arc::default(),
            requests_repeated,
            counts,
        }));
        if self.0.node.is_some() {
            tokio::spawn(self.clone().watch_peers(name.clone(), handle.clone()));
            tokio::spawn(self.clone().tell_isolation(handle.clone()));
            self.wait_for_absent_peers(&handle).await;
        }
        Ok((handle, empty_since))
    }

    /// Reports a failed start as fatal if its cause affects more than this hub.
    pub(super) fn report_start(&self, name: &HubName, error: &HubUnavailable) {
        if self.0.node.is_some() && error.is_of_later_version() {
            self.0.failures.end(Fatal::TooOld(name.clone(), error.to_string()));
        } else if let HubUnavailable::Log(error) = error {
            self.0.failures.report(error);
        }
    }

    async fn fold_patiently(
        &self,
        name: &HubName,
        boot: BootId,
        log: &Arc<dyn Log>,
        clock: &HubClock,
    ) -> Result<(Starting, Vec<Restarted>), HubUnavailable> {
        for attempt in 1..SHARED_ATTEMPTS_MAX {
            match self.fold(name, boot, log, clock).await {
                Err(error) if log.is_shared() && may_be_outdated(&error) => {
                    tracing::debug!(%error, "a hub's checkpoints are read again");
                    // A single failure is usually a race with the leader's trim.
                    if attempt > 1 {
                        log.switch_replicas().await;
                    }
                }
                outcome => return outcome,
            }
        }
        self.fold(name, boot, log, clock).await
    }

    /// Restores the shards, spawns their tasks, and waits until they have folded the existing log.
    async fn fold(
        &self,
        name: &HubName,
        boot: BootId,
        log: &Arc<dyn Log>,
        clock: &HubClock,
    ) -> Result<(Starting, Vec<Restarted>), HubUnavailable> {
        let EngineState { config, budget, checkpoints, failures, counters, .. } = &*self.0;
        let mut bounds = *checkpoints;
        if log.is_shared() {
            bounds.log_bytes_max = config.hub_log_bytes_max;
        }
        let count = config.hub_shards;
        let budget = &budget.for_hub(HubId::of(name));
        let Restored { shards, checkpointer, applied } =
            restart::restore(&**log, &hub_settings(config, name), count, boot, budget, bounds).await?;
        // A log whose checkpoints or oldest records were lost must fail with `Trimmed` instead of being
        // folded from the middle.
        let first = if log.outlives_process() { Offset(0) } else { log.bounds().await?.first };
        let end = log.end_now().await?;
        let from = applied.map_or(first, |applied| Offset(applied.0 + 1));
        let upkeep = Upkeep::new(Arc::clone(log), checkpointer, count, clock.clone(), name, &self.0);
        let ends = Arc::new(Ends::new(
            name.clone(),
            Arc::clone(&self.0.counters),
            self.0.shedding.clone(),
            self.0.recent_ends.clone(),
        ));
        let append_failures = Episode::new("appends to the log failed", format!("hub {name}"));
        let (too_late, seen) = watch::channel(end);
        let mut too_late = Some(too_late);
        let mut starting = Starting { inboxes: Vec::new(), counts: Arc::default(), live: Vec::new(), seen };
        let mut folding = Vec::new();
        let traces = traces::tracer().map(|tracer| MessageTraces::new(tracer, name));
        for mut shard in shards {
            if let Some(traces) = &traces {
                shard.observe(Box::new(traces.clone()));
            }
            let (inbox, inputs) = mpsc::channel(INBOX_INPUTS_MAX);
            let ((folded, is_folded), (live, is_live)) = (oneshot::channel(), oneshot::channel());
            let (log, upkeep) = (Arc::clone(log), Arc::clone(&upkeep));
            let rates = RateChanges::new(name.clone(), self.current());
            let calls = Calls::new(name.clone(), Arc::clone(&self.0.event_handlers));
            let telling = shard::Telling {
                ends: Arc::clone(&ends),
                counts: Arc::clone(&starting.counts),
                append_failures: append_failures.clone(),
                meter: ShardMeter::new(Arc::clone(counters), Arc::clone(&starting.counts), traces.clone()),
            };
            // All shards validate a `NodeStarted` identically, so only the first shard needs to report.
            let too_late = too_late.take().unwrap_or_default();
            let replay = self.0.replays.begin(from, end);
            let start = shard::Start { folded: Some(folded), live: Some(live), too_late, replay };
            let (bounds, failures) = ((from, end), failures.clone());
            let task =
                ShardTask::new(shard, bounds, start, calls, rates, log, inputs, upkeep, failures, telling);
            let (engine, name, counts) =
                (Arc::downgrade(&self.0), name.clone(), Arc::clone(&starting.counts));
            tokio::spawn(async move {
                if let Some((loss, engine)) = task.run().await.zip(engine.upgrade()) {
                    Engine(engine).hub_lost(&name, &counts, loss).await;
                }
            });
            starting.inboxes.push(inbox);
            folding.push(is_folded);
            starting.live.push(is_live);
        }
        Ok((starting, all(folding).await?))
    }

    /// Appends `NodeStarted` records until one takes effect. Each names an offset at which this boot was not
    /// live, so at most one can.
    async fn join(
        &self,
        log: &dyn Log,
        started: impl Fn(Offset) -> Record,
        mut seen: watch::Receiver<Offset>,
        live: Answers<usize>,
    ) -> Result<Vec<usize>, HubUnavailable> {
        let attempt = |seen: &mut watch::Receiver<Offset>| {
            log.append(vec![Arc::new(started(*seen.borrow_and_update()))])
        };
        attempt(&mut seen).await?;
        let mut live = pin!(all(live));
        let joined = loop {
            tokio::select! {
                biased;
                sessions = &mut live => break sessions,
                Ok(()) = seen.changed() => {}
            }
            if let Err(error) = attempt(&mut seen).await {
                break Err(error.into());
            }
        };
        if let Err(HubUnavailable::Log(error)) = &joined
            && !error.is_lost()
        {
            // Other gateways may already rely on this boot, and it can't start a second time.
            self.0.failures.end(error.clone());
        }
        joined
    }
}

fn may_be_outdated(error: &HubUnavailable) -> bool {
    match error {
        HubUnavailable::Log(error) => {
            matches!(error.cause, StoreErrorCause::Trimmed { .. } | StoreErrorCause::Damaged { .. })
        }
        other => matches!(other, HubUnavailable::Checkpoint(_)),
    }
}

/// Appends the record that starts a boot in a log that no other gateway writes.
async fn boot_alone(
    name: &HubName,
    log: &dyn Log,
    boot: BootId,
    now: Time,
    takes_disconnected: bool,
) -> Result<(), StoreError> {
    let booted = if log.is_copy() { Shard::booted_from_copy } else { Shard::booted };
    log.append(vec![Arc::new(booted(boot, now, takes_disconnected))]).await?;
    if log.is_copy() {
        // The log comes from a backup. Change the epoch only after its sessions are ended, so that a crash in
        // between makes the next start end them again.
        log.begin_epoch().await?;
        tracing::info!(hub = %name, "a copy: its sessions are over, and another epoch has begun");
    }
    Ok(())
}

async fn all<T>(answers: Answers<T>) -> Result<Vec<T>, HubUnavailable> {
    let mut all = Vec::with_capacity(answers.len());
    for answer in answers {
        all.push(answer.await.map_err(|_| HubUnavailable::Starting)??);
    }
    Ok(all)
}
