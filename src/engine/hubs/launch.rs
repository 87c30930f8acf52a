//! Launches a hub: restores its shards, spawns their tasks, folds the rest of its log, and appends the record
//! that starts this boot.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Instant;

use oncewire_protocol::hub::{Hub, HubConfig, Input, PENDING_NOTIFICATIONS_MAX, RestoredHub};
use oncewire_protocol::log::{BootId, Offset, Record, Time};
use oncewire_protocol::session::HubId;
use oncewire_protocol::wire::HubName;
use tokio::sync::{oneshot, watch};

use crate::engine::compactor::Compactor;
use crate::engine::handle::HandleState;
use crate::engine::stats::LiveCounts;
use crate::engine::task::{HubContext, HubMessage, HubTask, Inbox, ReplayedShard};
use crate::engine::{
    Engine, EngineState, HubClock, HubHandle, HubUnavailable, hub_config, restore,
};
use crate::store::{Log, StoreError, StoreErrorCause};

/// The maximum number of attempts to restore and fold a shared log. The hub's leader may replace the
/// checkpoints and trim the log during an attempt.
const RESTORE_ATTEMPTS_MAX: usize = 5;

/// One pending reply from each shard.
type ShardReplies<T> = Vec<oneshot::Receiver<Result<T, StoreError>>>;

/// The shard tasks of a hub that does not accept sockets yet. They end when this is dropped.
struct StartingHub {
    inboxes: Vec<Inbox>,
    counts: Arc<LiveCounts>,
    /// Set if the hub starts before its rules could be appended.
    awaits_rules: Arc<AtomicBool>,
    /// Each shard replies with its session count once this boot's start record has taken effect.
    live_replies: ShardReplies<usize>,
    /// The end of the log as this gateway has seen it, which goes into the `NodeStarted` record that joins a
    /// shared log. If the fold ignores that record, this offset advances, and another record must be appended
    /// (see `join_shared_log`).
    seen_offset: watch::Receiver<Offset>,
}

impl Engine {
    /// Launches a hub. Returns its handle, and the time since which it has had no sessions, if known. `boot`
    /// identifies this start in the hub's log. Waits until the hub has its rules, unless
    /// storage is too full to append them or the gateway is shutting down.
    ///
    /// In a cluster, it also spawns the tasks that watch for failed gateways and for this gateway's
    /// isolation. If other gateways hold sessions and one of the hub's gateways has lost its connection to
    /// NATS, the launch waits, up to a timeout, for that gateway to be declared gone. Otherwise, if the log
    /// had lost its newest records, new publishes would reuse their sequence ids and hide the loss (R12).
    pub(super) async fn launch_hub(
        &self,
        name: &HubName,
        boot: BootId,
    ) -> Result<(HubHandle, Option<Time>), HubUnavailable> {
        let started_at = Instant::now();
        let log = self
            .0
            .store
            .open(name)
            .await
            .map_err(|error| match error.cause {
                StoreErrorCause::TooManyHubs(limit) => HubUnavailable::TooMany(limit),
                _ => error.into(),
            })?;
        let clock = self.0.clock.hub_clock(name);
        let empty_since = log.empty_since();
        let (
            StartingHub {
                inboxes,
                counts,
                awaits_rules,
                live_replies,
                seen_offset,
            },
            summaries,
        ) = self
            .restore_and_fold_with_retries(name, boot, &log, &clock)
            .await?;
        let (summaries, nodes): (Vec<_>, Vec<_>) = summaries.into_iter().unzip();
        let pending_notifications: usize = summaries
            .iter()
            .map(|shard| shard.pending_notifications)
            .sum();
        let has_capacity = pending_notifications < PENDING_NOTIFICATIONS_MAX
            && self.memory_budget().has_capacity_for_notification();
        let notify_disconnected =
            has_capacity && self.0.event_handlers.has_disconnected_handler(name);
        let last_log_time = summaries
            .iter()
            .map(|summary| summary.time)
            .max()
            .unwrap_or_default();
        let now = clock.start(last_log_time);
        let (epoch, session_counts) = match &self.0.node {
            Some(node) => {
                self.wait_until_joined().await;
                if let Err(fatal) = node.check_name(&nodes[0]).await {
                    self.0.fatal_errors.raise(fatal);
                    // The process is exiting. Returning an error would report the hub as damaged.
                    return std::future::pending().await;
                }
                let start_record = |seen| {
                    Hub::node_started_record(
                        boot,
                        node.name.clone(),
                        seen,
                        clock.now(),
                        notify_disconnected,
                    )
                };
                let epoch = log.epoch().await?;
                (
                    epoch,
                    self.join_shared_log(&*log, start_record, seen_offset, live_replies)
                        .await?,
                )
            }
            None => {
                let downtime_ms = clock.downtime_ms(last_log_time);
                append_boot_record(name, &*log, boot, now, downtime_ms, notify_disconnected)
                    .await?;
                (log.epoch().await?, collect_replies(live_replies).await?)
            }
        };
        for inbox in &inboxes {
            // The shards need the epoch for the positions that they check and report. They get it only now,
            // because a log that was restored from a backup changes its epoch after the start record.
            inbox
                .send(HubMessage::Input(Input::SetEpoch(epoch)))
                .await
                .map_err(|_| HubUnavailable::Starting)?;
        }
        let sessions: usize = session_counts.iter().sum();
        let handle = HubHandle(Arc::new(HandleState {
            epoch,
            clock,
            is_persistent: log.is_persistent(),
            shared_log: log.is_shared().then(|| Arc::clone(&log)),
            log,
            shards: inboxes,
            next_id: AtomicU64::new(1),
            query_min_offset: AtomicU64::new(0),
            costly_command_lock: Arc::default(),
            counts,
            awaits_rules,
        }));
        if self.0.node.is_some() {
            tokio::spawn(self.clone().watch_peers(name.clone(), handle.clone()));
            tokio::spawn(self.clone().forward_isolation(handle.clone()));
            self.wait_for_absent_peers(&handle).await;
        }
        self.wait_for_rules(name, &handle).await;
        let shards = handle.0.shards.len();
        let elapsed_ms = started_at.elapsed().as_millis() as u64;
        tracing::info!(hub = %name, shards, sessions, elapsed_ms, "hub started");
        Ok((handle, empty_since))
    }

    /// Runs `restore_and_fold`. With a shared log, retries after an error that may only mean that the hub's
    /// leader replaced the checkpoints or trimmed the log meanwhile, or that a NATS replica lags.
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
                    tracing::debug!(%error, "reading a hub's checkpoints again");
                    // A single failure is usually a race with the leader's trim. A repeated one suggests a
                    // bad replica, so read from others.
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
        let EngineState {
            config,
            budget,
            checkpoint_config,
            ..
        } = &*self.0;
        let mut limits = *checkpoint_config;
        if log.is_shared() {
            limits.log_bytes_max = config.hub_log_bytes_max.min(log.bytes_max());
        }
        let shard_count = config.hub_shards;
        let budget = &budget.for_hub(HubId::of(name));
        let hub_config = HubConfig {
            is_log_in_memory: !log.is_persistent(),
            ..hub_config(config, name)
        };
        let RestoredHub {
            shards,
            checkpointer,
            applied,
        } = restore(&**log, &hub_config, shard_count, boot, budget, limits).await?;
        // Without a checkpoint, read a persistent log from offset 0, not from its oldest remaining record. If
        // the log was trimmed and its checkpoints are lost, the read then fails instead of building an
        // incomplete state.
        let first = if log.is_persistent() {
            Offset(0)
        } else {
            log.bounds().await?.first
        };
        let end = log.fetch_end().await?;
        let from = applied.map_or(first, |applied| Offset(applied.0 + 1));
        let compactor = Compactor::new(Arc::clone(log), checkpointer, clock.clone(), name, &self.0);
        let hub = Arc::new(HubContext::new(name, compactor, end, &self.0));
        let mut inboxes = Vec::new();
        let mut folded_replies = Vec::new();
        let mut live_replies = Vec::new();
        let seen_offset = hub.seen_offset.subscribe();
        for shard in shards {
            let shard = HubTask::spawn(self, &hub, shard, from..end);
            inboxes.push(shard.inbox);
            folded_replies.push(shard.folded_rx);
            live_replies.push(shard.live_rx);
        }
        let counts = Arc::clone(&hub.counts);
        let awaits_rules = Arc::clone(&hub.awaits_rules);
        let starting = StartingHub {
            inboxes,
            counts,
            awaits_rules,
            live_replies,
            seen_offset,
        };
        Ok((starting, collect_replies(folded_replies).await?))
    }

    /// Adds this boot to a shared log, by appending `NodeStarted` records until one takes effect. Returns
    /// each shard's session count. Once the first record is stored, a store error other than lost history is
    /// fatal to the process.
    ///
    /// `start_record` builds each record from the current `seen_offset`, the end of the log as this gateway
    /// has seen it. The fold ignores the record if a gateway of the same name has joined or been declared
    /// gone since that offset. `seen_offset` then advances, and a new record is appended. The same rule keeps
    /// this boot from joining twice: once one of its records has taken effect, the others are ignored.
    async fn join_shared_log(
        &self,
        log: &dyn Log,
        start_record: impl Fn(Offset) -> Record,
        mut seen_offset: watch::Receiver<Offset>,
        live_replies: ShardReplies<usize>,
    ) -> Result<Vec<usize>, HubUnavailable> {
        let append_start = |seen_offset: &mut watch::Receiver<Offset>| {
            log.append(vec![Arc::new(start_record(
                *seen_offset.borrow_and_update(),
            ))])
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
            // The record may be in the log, so other gateways may already count this boot as joined. A boot
            // can't join a hub twice, so the process must restart.
            self.0.fatal_errors.raise(error.clone());
        }
        result
    }
}

/// Returns true if the error may come from reading checkpoints that were replaced meanwhile, or from a
/// replica that lags.
fn may_be_stale_read(error: &HubUnavailable) -> bool {
    match error {
        HubUnavailable::Log(error) => {
            matches!(
                error.cause,
                StoreErrorCause::Trimmed { .. } | StoreErrorCause::Damaged { .. }
            )
        }
        other => matches!(other, HubUnavailable::Checkpoint(_)),
    }
}

/// Appends the record that starts a boot in a log that no other gateway writes. If the log comes from a
/// backup, the record ends all sessions, and a new epoch is started. If `notify_disconnected` is true, the
/// application gets a `disconnected` event for each session that the record ends.
async fn append_boot_record(
    name: &HubName,
    log: &dyn Log,
    boot: BootId,
    now: Time,
    downtime_ms: u64,
    notify_disconnected: bool,
) -> Result<(), StoreError> {
    let backup_epoch = if log.is_backup() {
        Some(log.epoch().await?)
    } else {
        None
    };
    let record =
        Hub::booted_record_after(boot, now, notify_disconnected, downtime_ms, backup_epoch);
    log.append(vec![Arc::new(record)]).await?;
    if log.is_backup() {
        // The log comes from a backup. Change the epoch only after its sessions are ended, so that a crash in
        // between makes the next start end them again.
        log.start_epoch().await?;
        tracing::info!(hub = %name, "restored from a backup: its sessions have ended, and a new epoch has started");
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
