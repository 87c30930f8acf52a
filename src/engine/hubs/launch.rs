//! Launches a hub: restores it, spawns its task, folds the rest of its log, and appends the record that starts
//! this boot.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Instant;

use oncewire_core::hub::{Hub, HubConfig, Input};
use oncewire_core::log::{BootId, LogEpoch, NodeCheckpoint, Offset, Time};
use oncewire_core::session::{Account, HubId};
use oncewire_protocol::wire::HubName;

use super::replay_limit::ReplayPermit;
use super::restore::{fill_outboxes, read_checkpoints};
use crate::engine::cluster::Node;
use crate::engine::erasure::test_pass_times;
use crate::engine::handle::HandleState;
use crate::engine::scanner::Scanner;
use crate::engine::task::{HubMessage, HubTask, SpawnedTask, StartEvent};
use crate::engine::{Engine, FatalError, HubClock, HubHandle, HubUnavailable, hub_config};
use crate::store::{Log, StoreError, StoreErrorCause, steps};

/// The maximum number of attempts to restore and fold a shared log. The hub's leader may replace the
/// checkpoints and trim the log during an attempt.
const RESTORE_ATTEMPTS_MAX: usize = 5;

/// A hub that has folded its existing log, and has yet to append its start record. Its task ends when this is
/// dropped.
struct ReplayedHub {
    name: HubName,
    boot: BootId,
    log: Arc<dyn Log>,
    clock: HubClock,
    task: SpawnedTask,
    scanner: Arc<Scanner>,
    /// The end of the log when the replay began.
    end: Offset,
    /// The latest timestamp in the log.
    last_log_time: Time,
    /// The gateways that have joined the log, including those that are gone.
    nodes: Vec<NodeCheckpoint>,
    /// True if the application gets a `disconnected` event for each session that the start record ends.
    notify_disconnected: bool,
    /// True if the log has an old format, and no `Upgraded` record yet.
    needs_upgrade: bool,
}

impl Engine {
    /// Launches a hub. Returns its handle, and the time since which it has had no sessions, if known. `boot`
    /// identifies this start in the hub's log. Waits until the hub has its rules, unless
    /// storage is too full to append them or the gateway is shutting down.
    pub(super) async fn launch_hub(
        &self,
        name: &HubName,
        boot: BootId,
    ) -> Result<(HubHandle, Option<Time>), HubUnavailable> {
        let started_at = Instant::now();
        let log = self.open_log(name).await?;
        let empty_since = log.empty_since();
        let hub = self.replay_with_retries(name, boot, &log).await?;
        let handle = match &self.0.node {
            Some(node) => self.start_in_cluster(node, hub).await?,
            None => hub.start_alone().await?,
        };
        self.wait_for_rules(name, &handle).await;
        let sessions = handle.0.counts.sessions();
        let elapsed_ms = started_at.elapsed().as_millis() as u64;
        tracing::info!(hub = %name, sessions, elapsed_ms, "hub started");
        Ok((handle, empty_since))
    }

    async fn open_log(&self, name: &HubName) -> Result<Arc<dyn Log>, HubUnavailable> {
        let opened = self.0.store.open(name).await;
        opened.map_err(|error| match error.cause {
            StoreErrorCause::TooManyHubs(limit) => HubUnavailable::TooMany(limit),
            _ => error.into(),
        })
    }

    /// Runs `replay`. With a shared log, retries after an error that may only mean that the hub's leader
    /// replaced the checkpoints or trimmed the log meanwhile, or that a NATS replica lags.
    async fn replay_with_retries(
        &self,
        name: &HubName,
        boot: BootId,
        log: &Arc<dyn Log>,
    ) -> Result<ReplayedHub, HubUnavailable> {
        let clock = self.0.clock.hub_clock(name);
        // A retry keeps the permit, because another wait could make its checkpoints stale again. The permit ends with this
        // function, because the next steps may wait long for other gateways or for the rules.
        let mut permit = None;
        for attempt in 1..RESTORE_ATTEMPTS_MAX {
            match self.replay(name, boot, log, &clock, &mut permit).await {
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
        self.replay(name, boot, log, &clock, &mut permit).await
    }

    /// Restores a hub, spawns its task, and waits until that has folded the existing log.
    async fn replay(
        &self,
        name: &HubName,
        boot: BootId,
        log: &Arc<dyn Log>,
        clock: &HubClock,
        permit: &mut Option<ReplayPermit>,
    ) -> Result<ReplayedHub, HubUnavailable> {
        let mut limits = self.0.checkpoint_config;
        if log.is_shared() {
            limits.log_bytes_max = self.0.config.hub_log_bytes_max.min(log.bytes_max());
        }
        // The soak tests need many trims, which no setting can cause.
        if cfg!(debug_assertions)
            && std::env::var("ONCEWIRE_TEST_TRIMMED_HUB").is_ok_and(|hub| hub == name.as_str())
        {
            limits.log_bytes_min = 4 << 10;
            limits.log_bytes_per_state_byte = 0;
            limits.shared_pause_ms = 10_000;
        }
        // Tests of erasure wait for many rounds.
        if test_pass_times().is_some() {
            limits.shared_pause_ms = 3_000;
        }
        // Tests of recovery need records after the last checkpoint, in a directory that was closed cleanly.
        if cfg!(debug_assertions) && std::env::var_os("ONCEWIRE_TEST_NO_LAST_CHECKPOINT").is_some()
        {
            limits.change_delay_ms = None;
        }
        let budget = self.0.budget.for_hub(HubId::of(name));
        let backlogs = if log.is_persistent() {
            &self.0.stored_backlogs
        } else {
            &self.0.memory_backlogs
        };
        let config = HubConfig {
            is_log_in_memory: !log.is_persistent(),
            backlogs: Arc::clone(backlogs),
            backlogs_bytes_max: self.store_bytes(&**log) / 2,
            space: self.space_of(&**log),
            ..hub_config(&self.0.config, name)
        };
        let pool = &self.0.restore_pool;
        let resolver = read_checkpoints(log, &config, boot, &budget, pool).await?;
        // Not earlier: hubs with a long retained log and little to replay would read their checkpoints one after the other.
        // Not later: the outboxes' messages may need as much memory as the rest of the replay.
        let permit = match permit {
            Some(permit) => permit,
            None => {
                let log_bytes = log.stored_bytes().await?;
                permit.insert(self.0.replay_limit.acquire(name, log_bytes).await)
            }
        };
        let on_progress = || permit.report_progress();
        let restored = fill_outboxes(log, resolver, limits, pool, on_progress).await?;
        let from = match restored.applied {
            Some(applied) => Offset(applied.0 + 1),
            // Don't start at the oldest remaining record. If the log was trimmed and its checkpoints are lost,
            // the read must fail instead of building an incomplete state.
            None if log.is_persistent() => Offset(0),
            None => log.bounds().await?.first,
        };
        let end = log.fetch_end().await?;
        let mut task = HubTask::spawn(self, name, log, clock, restored, from..end);
        let summary = loop {
            permit.report_progress();
            if let StartEvent::Replayed(summary) = task.next_start_event().await? {
                break summary;
            }
        };
        let notify_disconnected = self.0.event_handlers.has_disconnected_handler(name)
            && budget.notifications().admits(budget.application(), 1);
        Ok(ReplayedHub {
            name: name.clone(),
            boot,
            log: Arc::clone(log),
            clock: clock.clone(),
            task,
            scanner: self.0.scanner.for_hub(name),
            end,
            last_log_time: summary.time,
            nodes: summary.nodes,
            notify_disconnected,
            needs_upgrade: log.began_in_old_format() && !summary.is_upgraded,
        })
    }

    /// Joins a shared log, and spawns the tasks that watch for failed gateways and for this gateway's
    /// isolation. Once the first start record is stored, a store error other than lost history is fatal to the
    /// process.
    async fn start_in_cluster(
        &self,
        node: &Node,
        mut hub: ReplayedHub,
    ) -> Result<HubHandle, HubUnavailable> {
        hub.clock.start(hub.last_log_time);
        self.wait_until_joined().await;
        if let Err(fatal) = node.check_name(&hub.nodes).await {
            self.0.fatal_errors.raise(fatal);
            // The process is exiting. Returning an error would report the hub as damaged.
            return std::future::pending().await;
        }
        let epoch = hub.log.epoch().await?;
        hub.upgrade().await?;
        hub.append_node_started(node, hub.end).await?;
        if let Err(error) = hub.wait_until_node_joined(node).await {
            if let HubUnavailable::Log(error) = &error
                && !error.is_history_lost()
            {
                // The record may be in the log, so other gateways may already count this boot as joined. A
                // boot can't join a hub twice, so the process must restart.
                let fatal = FatalError::unreadable_log(&hub.name, error.clone());
                self.0.fatal_errors.raise(fatal);
            }
            return Err(error);
        }
        let name = hub.name.clone();
        let handle = hub.into_handle(epoch).await?;
        self.start_watching_peers(name, &handle).await;
        tokio::spawn(self.clone().forward_isolation(handle.clone()));
        self.wait_for_absent_peers(&handle).await;
        Ok(handle)
    }
}

impl ReplayedHub {
    /// Appends the `Upgraded` record if the log needs it. Call it before the start record.
    async fn upgrade(&self) -> Result<(), StoreError> {
        if !self.needs_upgrade {
            return Ok(());
        }
        let writer = BootId(rand::random());
        let record = Hub::upgraded_record(writer, self.last_log_time, self.notify_disconnected);
        self.log.append(vec![Arc::new(record)]).await?;
        steps::reach();
        tracing::info!(hub = %self.name, "upgraded the hub's stored data, which older builds can no longer read");
        Ok(())
    }

    /// Starts a hub whose log no other gateway writes. If the log comes from a backup, the start record ends
    /// all sessions, and a new epoch is started.
    async fn start_alone(mut self) -> Result<HubHandle, HubUnavailable> {
        self.upgrade().await?;
        let now = self.clock.start(self.last_log_time);
        let downtime_ms = self.clock.downtime_ms(self.last_log_time);
        let mut backup_epoch = None;
        if self.log.is_backup() {
            backup_epoch = Some(self.log.epoch().await?);
        }
        let record = Hub::booted_record_after(
            self.boot,
            now,
            self.notify_disconnected,
            downtime_ms,
            backup_epoch,
        );
        self.log.append(vec![Arc::new(record)]).await?;
        if backup_epoch.is_some() {
            // Change the epoch only after the sessions are ended, so that a crash in between makes the next
            // start end them again.
            self.log.start_epoch().await?;
            tracing::info!(hub = %self.name, "restored from a backup: its sessions have ended, and a new epoch has started");
        }
        let epoch = self.log.epoch().await?;
        while !matches!(self.task.next_start_event().await?, StartEvent::Live) {}
        self.into_handle(epoch).await
    }

    /// Appends a `NodeStarted` record. The fold ignores it if a gateway of the same name has joined or been
    /// declared gone since `observed_end`. That also keeps this boot from joining twice.
    async fn append_node_started(
        &self,
        node: &Node,
        observed_end: Offset,
    ) -> Result<(), StoreError> {
        let record = Hub::node_started_record(
            self.boot,
            node.name.clone(),
            observed_end,
            self.clock.now(),
            self.notify_disconnected,
        );
        self.log.append(vec![Arc::new(record)]).await
    }

    /// Waits until a `NodeStarted` record has taken effect, and appends a new one for each that is ignored.
    async fn wait_until_node_joined(&mut self, node: &Node) -> Result<(), HubUnavailable> {
        while let StartEvent::StartRecordStale { observed_end } =
            self.task.next_start_event().await?
        {
            self.append_node_started(node, observed_end).await?;
        }
        Ok(())
    }

    /// Tells the hub its epoch, and returns its handle. The epoch is known only after the start record,
    /// because that of a restored backup changes then.
    async fn into_handle(self, epoch: LogEpoch) -> Result<HubHandle, HubUnavailable> {
        let set_epoch = HubMessage::Input(Input::SetEpoch(epoch));
        let sent = self.task.inbox.send(set_epoch).await;
        sent.map_err(|_| HubUnavailable::Starting)?;
        Ok(HubHandle(Arc::new(HandleState {
            account: Account::application(HubId::of(&self.name)),
            name: self.name,
            epoch,
            clock: self.clock,
            write_queue: self.task.write_queue,
            is_persistent: self.log.is_persistent(),
            log: self.log,
            scanner: self.scanner,
            inbox: self.task.inbox,
            next_id: AtomicU64::new(1),
            costly_command_lock: Arc::default(),
            counts: self.task.counts,
            awaits_rules: self.task.awaits_rules,
        })))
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
