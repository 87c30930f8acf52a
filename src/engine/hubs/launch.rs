//! Starts a hub: restores its shards, folds the rest of its log, and appends the record that starts this
//! boot.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Instant;

use oncewire_protocol::hub::{PENDING_NOTIFICATIONS_MAX, RestoredHub, Shard};
use oncewire_protocol::log::{BootId, Offset, Record, Time};
use oncewire_protocol::session::HubId;
use oncewire_protocol::wire::HubName;
use tokio::sync::{mpsc, oneshot, watch};

use super::compactor::Compactor;
use super::counts::LiveCounts;
use super::handler_calls::HandlerCalls;
use super::metrics::ShardMetrics;
use super::rate_limits::RateLimitWatcher;
use super::session_ends::SessionEndReporter;
use super::shard::{self, ReplayedShard, ShardMessage, ShardTask};
use super::{
    Engine, EngineState, FatalError, HubClock, HubHandle, HubState, HubUnavailable, INBOX_INPUTS_MAX,
    restore, shard_config,
};
use crate::store::{Log, StoreError, StoreErrorCause};
use crate::telemetry::LogThrottle;
use crate::traces::{self, MessageTracer};

/// The maximum number of attempts to restore and fold a shared log. Its leader may replace the checkpoints
/// and trim the log during an attempt.
const RESTORE_ATTEMPTS_MAX: usize = 5;

/// One pending reply from each shard.
type ShardReplies<T> = Vec<oneshot::Receiver<Result<T, StoreError>>>;

/// The shard tasks of a hub that is not live yet. They end when this is dropped.
struct StartingHub {
    inboxes: Vec<mpsc::Sender<ShardMessage>>,
    counts: Arc<LiveCounts>,
    /// Each shard replies with its session count once it is live.
    live_replies: ShardReplies<usize>,
    /// The log position that the next `NodeStarted` reports as seen. It advances when one is ignored as
    /// stale.
    seen_offset: watch::Receiver<Offset>,
}

impl Engine {
    /// Starts a hub. Also returns the time since which it has been empty, if known. `boot` identifies this
    /// start in the hub's log.
    pub(super) async fn launch_hub(
        &self,
        name: &HubName,
        boot: BootId,
        duplicate_requests: Arc<AtomicU64>,
    ) -> Result<(HubHandle, Option<Time>), HubUnavailable> {
        let started_at = Instant::now();
        let log = self.0.store.open(name).await.map_err(|error| match error.cause {
            StoreErrorCause::TooManyHubs(limit) => HubUnavailable::TooMany(limit),
            _ => error.into(),
        })?;
        let (clock, empty_since) = (self.0.clock.hub(name), log.empty_since());
        let (StartingHub { inboxes, counts, live_replies, seen_offset }, summaries) =
            self.restore_and_fold_with_retries(name, boot, &log, &clock).await?;
        let (summaries, nodes): (Vec<_>, Vec<_>) = summaries.into_iter().unzip();
        let pending_notifications: usize =
            summaries.iter().map(|summary| summary.pending_notifications).sum();
        let has_capacity = pending_notifications < PENDING_NOTIFICATIONS_MAX
            && self.memory_budget().has_capacity_for_notification();
        let notify_disconnected = has_capacity && self.0.event_handlers.has_disconnected_handler(name);
        let now = clock.start(summaries.iter().map(|summary| summary.time).max().unwrap_or_default());
        let (epoch, sessions) = match &self.0.node {
            Some(node) => {
                self.wait_until_joined().await;
                if let Err(fatal) = node.check_name(&nodes[0]).await {
                    self.0.fatal_errors.raise(fatal);
                    // The process is exiting. Returning an error would report the hub as damaged.
                    return std::future::pending().await;
                }
                let start_record = |seen_offset| {
                    Shard::node_started_record(
                        boot,
                        node.name.clone(),
                        seen_offset,
                        clock.now(),
                        notify_disconnected,
                    )
                };
                (
                    log.epoch().await?,
                    self.join_shared_log(&*log, start_record, seen_offset, live_replies).await?,
                )
            }
            None => {
                boot_standalone(name, &*log, boot, now, notify_disconnected).await?;
                (log.epoch().await?, collect_replies(live_replies).await?)
            }
        };
        let (sessions, elapsed_ms) =
            (sessions.iter().sum::<usize>(), started_at.elapsed().as_millis() as u64);
        tracing::info!(hub = %name, shards = inboxes.len(), sessions, elapsed_ms, "hub started");
        let handle = HubHandle(Arc::new(HubState {
            epoch,
            clock,
            is_persistent: log.is_persistent(),
            shared_log: log.is_shared().then_some(log),
            shards: inboxes,
            next_id: AtomicU64::new(1),
            acked_offset: AtomicU64::new(0),
            costly_command_lock: Arc::default(),
            duplicate_requests,
            counts,
        }));
        if self.0.node.is_some() {
            tokio::spawn(self.clone().watch_peers(name.clone(), handle.clone()));
            tokio::spawn(self.clone().forward_isolation(handle.clone()));
            self.wait_for_absent_peers(&handle).await;
        }
        Ok((handle, empty_since))
    }

    /// Reports a failed start as fatal if its cause affects more than this hub.
    pub(super) fn report_start_failure(&self, name: &HubName, error: &HubUnavailable) {
        if self.0.node.is_some() && error.is_newer_version() {
            self.0.fatal_errors.raise(FatalError::VersionTooOld(name.clone(), error.to_string()));
        } else if let HubUnavailable::Log(error) = error {
            self.0.fatal_errors.report_if_fatal(error);
        }
    }

    async fn restore_and_fold_with_retries(
        &self,
        name: &HubName,
        boot: BootId,
        log: &Arc<dyn Log>,
        clock: &HubClock,
    ) -> Result<(StartingHub, Vec<ReplayedShard>), HubUnavailable> {
        for attempt in 1..RESTORE_ATTEMPTS_MAX {
            match self.restore_and_fold(name, boot, log, clock).await {
                Err(error) if log.is_shared() && may_be_stale_read(&error) => {
                    tracing::debug!(%error, "a hub's checkpoints are read again");
                    // A single failure is usually a race with the leader's trim.
                    if attempt > 1 {
                        log.switch_replicas().await;
                    }
                }
                outcome => return outcome,
            }
        }
        self.restore_and_fold(name, boot, log, clock).await
    }

    /// Restores the shards, spawns their tasks, and waits until they have folded the existing log.
    async fn restore_and_fold(
        &self,
        name: &HubName,
        boot: BootId,
        log: &Arc<dyn Log>,
        clock: &HubClock,
    ) -> Result<(StartingHub, Vec<ReplayedShard>), HubUnavailable> {
        let EngineState { config, budget, checkpoint_limits, fatal_errors, counters, .. } = &*self.0;
        let mut limits = *checkpoint_limits;
        if log.is_shared() {
            limits.log_bytes_max = config.hub_log_bytes_max;
        }
        let shard_count = config.hub_shards;
        let budget = &budget.for_hub(HubId::of(name));
        let RestoredHub { shards, checkpointer, applied } =
            restore::restore(&**log, &shard_config(config, name), shard_count, boot, budget, limits).await?;
        // A log whose checkpoints or oldest records were lost must fail with `Trimmed` instead of being
        // folded from the middle.
        let first = if log.is_persistent() { Offset(0) } else { log.bounds().await?.first };
        let end = log.fetch_end().await?;
        let from = applied.map_or(first, |applied| Offset(applied.0 + 1));
        let compactor =
            Compactor::new(Arc::clone(log), checkpointer, shard_count, clock.clone(), name, &self.0);
        let session_ends = Arc::new(SessionEndReporter::new(
            name.clone(),
            Arc::clone(&self.0.counters),
            self.0.eviction_throttle.clone(),
            self.0.recent_ends.clone(),
        ));
        let append_failure_throttle = LogThrottle::new("appends to the log failed", format!("hub {name}"));
        let (stale_start_tx, seen_offset) = watch::channel(end);
        let mut stale_start_tx = Some(stale_start_tx);
        let mut starting = StartingHub {
            inboxes: Vec::new(),
            counts: Arc::default(),
            live_replies: Vec::new(),
            seen_offset,
        };
        let mut folded_replies = Vec::new();
        let traces = traces::tracer().map(|tracer| MessageTracer::new(tracer, name));
        for mut shard in shards {
            if let Some(traces) = &traces {
                shard.set_observer(Box::new(traces.clone()));
            }
            let (inbox, inputs) = mpsc::channel(INBOX_INPUTS_MAX);
            let ((folded_tx, folded_rx), (live_tx, live_rx)) = (oneshot::channel(), oneshot::channel());
            let (log, compactor) = (Arc::clone(log), Arc::clone(&compactor));
            let rate_limits = RateLimitWatcher::new(name.clone(), self.current_config());
            let calls = HandlerCalls::new(name.clone(), Arc::clone(&self.0.event_handlers));
            let telemetry = shard::ShardTelemetry {
                session_ends: Arc::clone(&session_ends),
                counts: Arc::clone(&starting.counts),
                append_failure_throttle: append_failure_throttle.clone(),
                metrics: ShardMetrics::new(
                    Arc::clone(counters),
                    Arc::clone(&starting.counts),
                    traces.clone(),
                ),
            };
            // All shards validate a `NodeStarted` identically, so only the first shard needs to report.
            let stale_start_tx = stale_start_tx.take().unwrap_or_default();
            let replay = self.0.replay_progress.register(from, end);
            let start = shard::StartReporter {
                folded_tx: Some(folded_tx),
                live_tx: Some(live_tx),
                stale_start_tx,
                replay,
            };
            let (offsets, fatal_errors) = ((from, end), fatal_errors.clone());
            let task = ShardTask::new(
                shard,
                offsets,
                start,
                calls,
                rate_limits,
                log,
                inputs,
                compactor,
                fatal_errors,
                telemetry,
            );
            let (engine, name, counts) =
                (Arc::downgrade(&self.0), name.clone(), Arc::clone(&starting.counts));
            tokio::spawn(async move {
                if let Some((loss, engine)) = task.run().await.zip(engine.upgrade()) {
                    Engine(engine).mark_hub_lost(&name, &counts, loss).await;
                }
            });
            starting.inboxes.push(inbox);
            folded_replies.push(folded_rx);
            starting.live_replies.push(live_rx);
        }
        Ok((starting, collect_replies(folded_replies).await?))
    }

    /// Appends `NodeStarted` records until one takes effect. Each names an offset at which this boot was not
    /// live, so at most one can.
    async fn join_shared_log(
        &self,
        log: &dyn Log,
        start_record: impl Fn(Offset) -> Record,
        mut seen_offset: watch::Receiver<Offset>,
        live_replies: ShardReplies<usize>,
    ) -> Result<Vec<usize>, HubUnavailable> {
        let append_start = |seen_offset: &mut watch::Receiver<Offset>| {
            log.append(vec![Arc::new(start_record(*seen_offset.borrow_and_update()))])
        };
        append_start(&mut seen_offset).await?;
        let mut live_replies = pin!(collect_replies(live_replies));
        let result = loop {
            tokio::select! {
                biased;
                sessions = &mut live_replies => break sessions,
                Ok(()) = seen_offset.changed() => {}
            }
            if let Err(error) = append_start(&mut seen_offset).await {
                break Err(error.into());
            }
        };
        if let Err(HubUnavailable::Log(error)) = &result
            && !error.is_history_lost()
        {
            // Other gateways may already rely on this boot, and it can't start a second time.
            self.0.fatal_errors.raise(error.clone());
        }
        result
    }
}

fn may_be_stale_read(error: &HubUnavailable) -> bool {
    match error {
        HubUnavailable::Log(error) => {
            matches!(error.cause, StoreErrorCause::Trimmed { .. } | StoreErrorCause::Damaged { .. })
        }
        other => matches!(other, HubUnavailable::Checkpoint(_)),
    }
}

/// Appends the record that starts a boot in a log that no other gateway writes.
async fn boot_standalone(
    name: &HubName,
    log: &dyn Log,
    boot: BootId,
    now: Time,
    notify_disconnected: bool,
) -> Result<(), StoreError> {
    let boot_record = if log.is_backup() { Shard::booted_from_backup_record } else { Shard::booted_record };
    log.append(vec![Arc::new(boot_record(boot, now, notify_disconnected))]).await?;
    if log.is_backup() {
        // The log comes from a backup. Change the epoch only after its sessions are ended, so that a crash in
        // between makes the next start end them again.
        log.start_epoch().await?;
        tracing::info!(hub = %name, "a copy: its sessions are over, and another epoch has begun");
    }
    Ok(())
}

async fn collect_replies<T>(replies: ShardReplies<T>) -> Result<Vec<T>, HubUnavailable> {
    let mut values = Vec::with_capacity(replies.len());
    for reply in replies {
        values.push(reply.await.map_err(|_| HubUnavailable::Starting)??);
    }
    Ok(values)
}
