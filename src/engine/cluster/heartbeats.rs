//! The cluster task: writes and reads heartbeats, probes other gateways, tracks this gateway's membership
//! state, discovers new hubs, and restarts hubs that lost history once an operator has removed their logs.
//!
//! A probe is a request, sent through NATS, that a running gateway answers.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::StreamExt;
use oncewire_core::cluster::{Evacuation, EvacuationScope, PROBE_INTERVAL_MS};
use oncewire_core::log::{
    Body, BootId, ClusterRecord, HealthStatus, Heartbeat, NodeStatus, Proposer, RECORD_VERSION,
    Record, Time,
};
use oncewire_protocol::wire::HubName;
use tokio::time::{sleep, timeout};

use super::{CLOCK_SKEW_MS_MAX, CLOCK_SKEW_MS_WARNING, MembershipState, Node};
use crate::engine::{Engine, FatalError, HubCounts, wall_clock};
use crate::store::{ProbeResult, StoreError, Tail};
use crate::telemetry::LogThrottle;

/// The polling interval of the task's loops.
const TICK: Duration = Duration::from_millis(50);
/// The maximum interval between searches for hubs that other gateways have created.
const HUB_DISCOVERY_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The minimum interval between those searches.
const HUB_DISCOVERY_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// The interval between checks of the hubs whose logs have lost history.
const LOST_HUB_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A heartbeat lists the hubs whose rules differ from this gateway's configuration, up to this many.
const RULES_DIFFERENCES_MAX: usize = 3;

impl Engine {
    /// Runs this gateway's cluster membership until the future is dropped, or until a fatal error, which is
    /// reported to [`Engine::wait_for_fatal_error`]. Returns immediately on a standalone gateway.
    ///
    /// In a cluster no hub can start unless this is running. `health` returns the health check's status, and
    /// `secret_fingerprint` identifies the reconnection secret, the key that signs reconnection tokens.
    /// Both are sent in heartbeats.
    pub async fn run_cluster_task(
        self,
        secret_fingerprint: u64,
        health: impl Fn() -> HealthStatus,
    ) {
        let Some(node) = &self.0.node else { return };
        let _guard = self.0.fatal_errors.panic_guard();
        let task = ClusterTask {
            engine: &self,
            node,
            secret_fingerprint,
        };
        let Err(fatal) = task.run(health).await;
        self.0.fatal_errors.raise(fatal);
    }
}

#[derive(Clone, Copy)]
struct ClusterTask<'a> {
    engine: &'a Engine,
    node: &'a Node,
    secret_fingerprint: u64,
}

impl ClusterTask<'_> {
    /// Runs all the loops of the task until one fails. Heartbeats are read from the current end of the
    /// cluster log, the log that holds the heartbeats of all gateways and belongs to no hub.
    async fn run(self, health: impl Fn() -> HealthStatus) -> Result<Infallible, FatalError> {
        let log = self.node.cluster.log();
        let end = loop {
            match log.fetch_end().await {
                Err(error) if error.is_transient() => {
                    tracing::warn!(%error, "still waiting to join the cluster");
                    sleep(TICK).await;
                }
                end => break end?,
            }
        };
        self.read_earlier_heartbeats().await;
        tokio::select! {
            Err(fatal) = self.read_heartbeats(log.tail(end)) => Err(fatal),
            result = self.monitor_membership() => result,
            never = self.write_heartbeats(health) => Ok(never),
            never = self.probe_peers() => Ok(never),
            never = self.discover_hubs() => Ok(never),
            never = self.restart_lost_hubs() => Ok(never),
        }
    }

    /// Learns the other gateways' record versions now, because each may need seconds to send its next heartbeat.
    async fn read_earlier_heartbeats(self) {
        match self.node.cluster.recent_heartbeats().await {
            Ok(recent) => {
                let heartbeats = recent.into_iter().map(|(_, heartbeat)| heartbeat);
                self.node.roster.lock().set_earlier_heartbeats(heartbeats);
            }
            Err(error) => tracing::debug!(%error, "the earlier heartbeats could not be read"),
        }
    }

    async fn write_heartbeats(self, health: impl Fn() -> HealthStatus) -> Infallible {
        let Node {
            cluster, liveness, ..
        } = self.node;
        let clock = &self.engine.0.clock;
        loop {
            let next_number = liveness.lock().poll_heartbeat(clock.now());
            if let Some(number) = next_number {
                let record = self.heartbeat_record(number, health());
                if let Err(error) = cluster.log().append(vec![Arc::new(record)]).await {
                    tracing::debug!(%error, "a heartbeat was not stored");
                    liveness.lock().on_heartbeat_failed(clock.now());
                }
            }
            sleep(TICK).await;
        }
    }

    fn heartbeat_record(self, number: u64, health: HealthStatus) -> Record {
        let status = node_status(&self.engine.hub_counts(), health, self.node.clock_skew_ms());
        let config = self.engine.0.current_config.get();
        let status = NodeStatus {
            secret_fingerprint: self.secret_fingerprint,
            rules_hash: self.engine.0.current_config.rules_hash(&config),
            rules_differences: rules_differences(self.engine),
            lag_ms: self.engine.0.lag.lock().lag_ms(),
            record_version: RECORD_VERSION,
            ..status
        };
        let heartbeat = Heartbeat {
            node: self.node.name.clone(),
            number,
            status,
        };
        let body = Body::Cluster(ClusterRecord::Heartbeat(Box::new(heartbeat)));
        let key = Proposer::first_key(self.engine.0.boot);
        Record {
            key,
            time: wall_clock(),
            sequence_ack: None,
            body,
            producer: None,
            token: None,
            overtaken: Box::default(),
        }
    }

    async fn read_heartbeats(self, mut tail: Tail) -> Result<(), FatalError> {
        while let Some(batch) = tail.next().await {
            for (_, record) in batch? {
                if let Body::Cluster(ClusterRecord::Heartbeat(heartbeat)) = &record.body {
                    let now = self.engine.0.clock.now();
                    self.node
                        .roster
                        .lock()
                        .record_heartbeat(now, record.time, heartbeat);
                    self.handle_heartbeat(record.key.append.boot, heartbeat)
                        .await?;
                }
            }
        }
        Ok(())
    }

    /// Records that `boot` is alive. If it has more hubs than this gateway, triggers a search for new hubs.
    /// Fails if the heartbeat shows that this gateway must exit because another gateway has the same name.
    async fn handle_heartbeat(self, boot: BootId, heartbeat: &Heartbeat) -> Result<(), FatalError> {
        let Self { engine, node, .. } = self;
        node.liveness
            .lock()
            .apply_heartbeat(engine.0.clock.now(), boot, heartbeat.number);
        if boot != engine.0.boot {
            let NodeStatus { health, lag_ms, .. } = heartbeat.status;
            let is_serving = self.is_serving(health);
            let mut lag = engine.0.lag.lock();
            lag.on_peer_heartbeat(engine.0.clock.now(), boot, is_serving, lag_ms);
        }
        let hub_count = engine.known_hub_count();
        if heartbeat.status.hubs > hub_count as u64 {
            node.discovery_needed.notify_one();
        }
        // Two gateways with the same name are normally detected when one of them starts a hub. If there is no
        // hub, detect it here: the gateway that has written fewer heartbeats exits.
        if hub_count == 0
            && heartbeat.node == node.name
            && heartbeat.number > node.liveness.lock().heartbeats()
        {
            node.check_name_conflict(boot).await?;
        }
        Ok(())
    }

    /// Returns true if another gateway that reports `health` can take this one's clients.
    fn is_serving(self, health: HealthStatus) -> bool {
        match health {
            HealthStatus::Ready | HealthStatus::Full | HealthStatus::Degraded => true,
            HealthStatus::Damaged => self.engine.is_damage_cluster_wide(),
            HealthStatus::Starting
            | HealthStatus::Stopping
            | HealthStatus::Isolated
            | HealthStatus::ClockSkew
            | HealthStatus::Lagging => false,
        }
    }

    /// Periodically probes the gateways that `Liveness` selects, and tells it which of them NATS reports as
    /// not connected.
    async fn probe_peers(self) -> Infallible {
        let Node {
            cluster,
            liveness,
            probe_rounds,
            ..
        } = self.node;
        loop {
            let pause = sleep(Duration::from_millis(PROBE_INTERVAL_MS));
            let boots = liveness.lock().probe_targets();
            let probes = boots.into_iter().map(|boot| async move {
                let is_absent = cluster.probe(boot).await == ProbeResult::NoResponders;
                liveness
                    .lock()
                    .on_probe_result(self.engine.0.clock.now(), boot, is_absent);
            });
            join_all(probes).await;
            probe_rounds.send_replace(());
            pause.await;
        }
    }

    /// Keeps the membership state (member, isolated or clock skewed) up to date, and orders sockets to be
    /// closed while the gateway is isolated. Also warns about clock skew and differing reconnection secrets.
    /// Fails if the clock skew is too large when the gateway joins.
    async fn monitor_membership(self) -> Result<Infallible, FatalError> {
        let Self { engine, node, .. } = self;
        let (close_seconds, retention_seconds) = engine.0.config.evacuation_seconds();
        let mut evacuation = Evacuation::new(close_seconds, retention_seconds);
        let skew_throttle = LogThrottle::new("the clock differs from that of NATS", "");
        let secret_throttle = LogThrottle::new("gateways have different reconnection secrets", "");
        while node.liveness.lock().heartbeats() == 0 {
            sleep(TICK).await;
        }
        // `clock_skew_ms` compares the wall clock with NATS. But hubs stamp their records by the boot clock,
        // which read the wall clock once, at process start, and misses any later correction. So check the
        // skew of the boot clock. If it were far ahead, the other gateways would advance their hubs' time to
        // match this gateway's timestamps.
        let boot_time = engine.0.clock.now();
        let boot_clock_lead_ms = boot_time.0.wrapping_sub(wall_clock().0).cast_signed();
        let skew_ms = node.clock_skew_ms().saturating_add(boot_clock_lead_ms);
        if skew_ms.unsigned_abs() > CLOCK_SKEW_MS_MAX {
            return Err(FatalError::ClockSkew(skew_ms));
        }
        let mut out_of_space_at = Time::default();
        loop {
            let now = engine.0.clock.now();
            let skew_ms = node.clock_skew_ms();
            let isolated_since = node.liveness.lock().isolated_since(now);
            self.set_membership(match isolated_since {
                Some(_) => MembershipState::Isolated,
                None if skew_ms.unsigned_abs() > CLOCK_SKEW_MS_MAX => MembershipState::ClockSkewed,
                None => MembershipState::Member,
            });
            if skew_ms.unsigned_abs() > CLOCK_SKEW_MS_WARNING
                && skew_throttle.should_log(Instant::now())
            {
                tracing::warn!("{}", FatalError::ClockSkew(skew_ms));
            }
            if engine.has_secret_mismatch() && secret_throttle.should_log(Instant::now()) {
                tracing::warn!(
                    "sessions can't move: gateways have different reconnection secrets. See `oncewire cluster status`"
                );
            }
            // No other gateway can take the clients while NATS is out of space, so time spent out of space
            // does not count towards closing their sockets.
            if node.cluster.is_out_of_space() {
                out_of_space_at = now;
            }
            let isolated_since = isolated_since.map(|since| since.max(out_of_space_at));
            if let Some(order) = evacuation.poll(now, isolated_since) {
                if order == EvacuationScope::All {
                    tracing::warn!(
                        "still isolated: closing all sockets, so that their clients try another gateway"
                    );
                }
                node.evacuation_orders.send_replace(order);
            }
            sleep(TICK).await;
        }
    }

    /// Sets the membership state. If it has changed, logs it and wakes the tasks that wait for a change.
    fn set_membership(self, membership: MembershipState) {
        let node = &self.node.name;
        let config = &self.engine.0.config;
        if *self.node.membership.borrow() == membership {
            return;
        }
        let previous = self.node.membership.send_replace(membership);
        match (previous, membership) {
            (_, MembershipState::Isolated) if self.node.cluster.is_out_of_space() => {
                tracing::warn!(
                    "not ready: the storage of NATS is so full that heartbeats fail. See \
                 `oncewire cluster status`"
                )
            }
            (_, MembershipState::Isolated) => tracing::warn!(
                "isolated, and not ready: NATS can't be reached, or has no quorum. See `oncewire cluster status`"
            ),
            (_, MembershipState::ClockSkewed) => {
                tracing::warn!("not ready: the clock is too far from that of NATS")
            }
            (MembershipState::Joining, _) => {
                let nats = config.nats_urls.join(",");
                let prefix = &config.nats_prefix;
                tracing::info!(%node, %nats, %prefix, replicas = config.nats_replicas, "joined the cluster");
            }
            _ => tracing::info!(%node, "back in the cluster"),
        }
    }

    /// Periodically starts the hubs that other gateways have created, so that each is already running here if
    /// those gateways fail. Its clients can then resume at once, and this gateway can expire the sessions of
    /// those that don't.
    async fn discover_hubs(self) -> Infallible {
        loop {
            sleep(HUB_DISCOVERY_INTERVAL_MIN).await;
            let remaining = HUB_DISCOVERY_INTERVAL_MAX - HUB_DISCOVERY_INTERVAL_MIN;
            let _ = timeout(remaining, self.node.discovery_needed.notified()).await;
            if let Err(error) = self.engine.start_stored_hubs().await {
                tracing::debug!(%error, "the cluster's hubs could not be listed");
            }
        }
    }

    /// Puts hubs that have lost history back in service after an operator has removed their logs.
    async fn restart_lost_hubs(self) -> Infallible {
        loop {
            sleep(LOST_HUB_CHECK_INTERVAL).await;
            for hub in self.engine.lost_hubs() {
                if let Err(error) = self.restart_if_removed(&hub).await {
                    tracing::debug!(%hub, %error, "a hub is still out of service");
                }
            }
        }
    }

    /// Puts a hub that has lost history back in service, provided that an operator has removed its log. Fails
    /// if that log is still in the store, or the store fails.
    async fn restart_if_removed(self, hub: &HubName) -> Result<(), StoreError> {
        let store = &self.engine.0.store;
        // If the hub has a log, it is either the one that lost history, for which `open` fails, or a new one
        // that was created after the removal. If it has none, don't call `open`, which would create one.
        let exists = match store.exists(hub).await {
            Err(error) if error.other_set().is_some() => false,
            result => result?,
        };
        if exists {
            store.open(hub).await?;
        }
        store.close_hub(hub, Time::default()).await?;
        self.engine.remove_lost_hub(hub);
        tracing::info!(%hub, "the lost log was removed: the hub accepts new sessions again");
        if exists {
            self.engine.start_stored_hub(hub.clone());
        }
        Ok(())
    }
}

/// Returns a line of text for each hub whose rules differ from this gateway's configuration, up to
/// `RULES_DIFFERENCES_MAX` lines.
fn rules_differences(engine: &Engine) -> Vec<String> {
    let hubs = engine.hub_rules().into_iter();
    let differences =
        hubs.filter_map(|(hub, rules)| Some(format!("hub {hub}: {}", rules.difference?)));
    differences.take(RULES_DIFFERENCES_MAX).collect()
}

/// Sums the statistics of all hubs into the status for a heartbeat.
fn node_status(hubs: &[HubCounts], health: HealthStatus, clock_skew_ms: i64) -> NodeStatus {
    let version = env!("CARGO_PKG_VERSION").to_owned();
    let mut status = NodeStatus {
        version,
        health,
        clock_skew_ms,
        hubs: hubs.len() as u64,
        ..NodeStatus::default()
    };
    for hub in hubs {
        status.sockets += hub.sockets as u64;
        status.messages_in += hub.messages_in;
        status.messages_out += hub.messages_out;
        let Some(cluster_counts) = &hub.cluster else {
            continue;
        };
        status.held_sessions += cluster_counts.ownership.local as u64;
        status.awaiting_handoff += cluster_counts.ownership.awaiting_handoff as u64;
        status
            .silent_peers
            .extend(cluster_counts.silent_nodes.iter().map(ToString::to_string));
        if cluster_counts.is_leader {
            status.hubs_led += 1;
            status.orphans += cluster_counts.ownership.orphans as u64;
        }
    }
    status.silent_peers.sort_unstable();
    status.silent_peers.dedup();
    status
}
