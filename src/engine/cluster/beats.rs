//! The cluster task: writes and reads heartbeats, probes other gateways, tracks this gateway's membership
//! state, and discovers new hubs.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::StreamExt;
use oncewire_protocol::cluster::{Evacuation, PROBE_MS, SendAway};
use oncewire_protocol::log::{Beat, Body, BootId, NodeStatus, Proposer, RECORD_VERSION, Record, Time};
use tokio::time::{sleep, timeout};

use super::losses::restart_lost_hubs;
use super::{CLOCK_SKEW_MS_MAX, CLOCK_SKEW_MS_WARNING, Node, Standing};
use crate::engine::{Engine, Fatal, HubCounts, wall_clock};
use crate::store::{Probe, Tail};
use crate::telemetry::Episode;

/// The polling interval of the task's loops.
const TICK: Duration = Duration::from_millis(50);
/// The maximum interval between searches for hubs that other gateways have created.
const HUB_SEARCH_PAUSE_MAX: Duration = Duration::from_secs(30);
/// The minimum interval between those searches.
const HUB_SEARCH_PAUSE_MIN: Duration = Duration::from_secs(2);

impl Engine {
    /// Runs this gateway's cluster membership until the future is dropped, or until a fatal error, which is
    /// reported to [`Engine::failed`]. Returns immediately on a standalone gateway.
    ///
    /// In a cluster no hub can start unless this is running. `health` returns the health check's status, and
    /// `secret_fingerprint` identifies the reconnection secret. Both are sent in heartbeats.
    pub async fn take_part(self, secret_fingerprint: u64, health: impl Fn() -> &'static str) {
        let Some(node) = &self.0.node else { return };
        let _guard = self.0.failures.panic_guard();
        let Err(fatal) = Task { engine: &self, node, secret_fingerprint }.run(health).await;
        self.0.failures.end(fatal);
    }
}

#[derive(Clone, Copy)]
struct Task<'a> {
    engine: &'a Engine,
    node: &'a Node,
    secret_fingerprint: u64,
}

impl Task<'_> {
    async fn run(self, health: impl Fn() -> &'static str) -> Result<Infallible, Fatal> {
        let log = self.node.cluster.log();
        let end = loop {
            match log.end_now().await {
                Err(error) if error.may_pass() => {
                    tracing::warn!(%error, "still waiting to join the cluster");
                    sleep(TICK).await;
                }
                end => break end?,
            }
        };
        tokio::select! {
            Err(fatal) = self.read_beats(log.tail(end)) => Err(fatal),
            failed = self.judge_standing() => failed,
            never = self.write_beats(health) => Ok(never),
            never = self.probe() => Ok(never),
            never = self.find_hubs() => Ok(never),
            never = restart_lost_hubs(self.engine) => Ok(never),
        }
    }

    async fn write_beats(self, health: impl Fn() -> &'static str) -> Infallible {
        let (Node { name, cluster, liveness, .. }, clock) = (self.node, &self.engine.0.clock);
        loop {
            let due = liveness.lock().poll_beat(clock.now());
            if let Some(number) = due {
                let status = status(&self.engine.counts(), health(), self.node.clock_skew_ms());
                let status = NodeStatus { secret_fingerprint: Some(self.secret_fingerprint), ..status };
                let body = Body::Beat(Box::new(Beat {
                    node: name.clone(),
                    record_version: RECORD_VERSION,
                    number,
                    status,
                }));
                let key = Proposer::first_key(self.engine.0.boot);
                let record = Record { key, time: wall_clock(), sequence_ack: None, body };
                if let Err(error) = cluster.log().append(vec![Arc::new(record)]).await {
                    tracing::debug!(%error, "a beat was not stored");
                    liveness.lock().beat_failed(clock.now());
                }
            }
            sleep(TICK).await;
        }
    }

    async fn read_beats(self, mut tail: Tail) -> Result<(), Fatal> {
        while let Some(portion) = tail.next().await {
            for (_, record) in portion? {
                if let Body::Beat(beat) = &record.body {
                    self.node.roster.lock().hear(self.engine.0.clock.now(), record.time, beat);
                    self.take_beat(record.key.boot.boot, beat).await?;
                }
            }
        }
        Ok(())
    }

    async fn take_beat(self, boot: BootId, beat: &Beat) -> Result<(), Fatal> {
        let Self { engine, node, .. } = self;
        node.liveness.lock().fold(engine.0.clock.now(), boot, beat.number);
        let hubs = engine.known_hubs();
        if beat.status.hubs > hubs as u64 {
            node.more_hubs.notify_one();
        }
        // Hub logs normally decide name conflicts. Without a hub, the younger of the two gateways exits.
        if hubs == 0 && beat.node == node.name && beat.number > node.liveness.lock().beats() {
            node.check_namesake(boot).await?;
        }
        Ok(())
    }

    async fn probe(self) -> Infallible {
        let Node { cluster, liveness, probed, .. } = self.node;
        loop {
            let (pause, boots) = (sleep(Duration::from_millis(PROBE_MS)), liveness.lock().to_probe());
            let probes = boots.into_iter().map(|boot| async move {
                let is_absent = cluster.probe(boot).await == Probe::NobodyThere;
                liveness.lock().probed(self.engine.0.clock.now(), boot, is_absent);
            });
            join_all(probes).await;
            probed.send_replace(());
            pause.await;
        }
    }

    async fn judge_standing(self) -> Result<Infallible, Fatal> {
        let Self { engine, node, .. } = self;
        let (close_seconds, retention_seconds) = engine.0.config.evacuation_seconds();
        let mut evacuation = Evacuation::new(close_seconds, retention_seconds);
        let drift = Episode::new("the clock is apart from that of NATS", "");
        let other_secret = Episode::new("gateways have different reconnection secrets", "");
        while node.liveness.lock().beats() == 0 {
            sleep(TICK).await;
        }
        let skew_ms = node.clock_skew_ms();
        if skew_ms.unsigned_abs() > CLOCK_SKEW_MS_MAX {
            return Err(Fatal::ClockApart(skew_ms));
        }
        let mut out_of_space_at = Time::default();
        loop {
            let (now, skew_ms) = (engine.0.clock.now(), node.clock_skew_ms());
            let isolated_since = node.liveness.lock().isolated_since(now);
            self.set_standing(match isolated_since {
                Some(_) => Standing::Isolated,
                None if skew_ms.unsigned_abs() > CLOCK_SKEW_MS_MAX => Standing::ClockApart,
                None => Standing::Member,
            });
            if skew_ms.unsigned_abs() > CLOCK_SKEW_MS_WARNING && drift.is_news(Instant::now()) {
                tracing::warn!("{}", Fatal::ClockApart(skew_ms));
            }
            if engine.secrets_differ() && other_secret.is_news(Instant::now()) {
                tracing::warn!(
                    "sessions can't move: gateways have different reconnection secrets. Look at `oncewire cluster status`"
                );
            }
            // No other gateway can take the clients while NATS is out of space, so that time does not count
            // as isolation.
            if node.cluster.is_out_of_space() {
                out_of_space_at = now;
            }
            if let Some(order) = evacuation.poll(now, isolated_since.map(|since| since.max(out_of_space_at)))
            {
                if order == SendAway::All {
                    tracing::warn!(
                        "still isolated: closing all sockets, so that their clients try another gateway"
                    );
                }
                node.send_away.send_replace(order);
            }
            sleep(TICK).await;
        }
    }

    fn set_standing(self, standing: Standing) {
        let (node, config) = (&self.node.name, &self.engine.0.config);
        if *self.node.standing.borrow() == standing {
            return;
        }
        match (self.node.standing.send_replace(standing), standing) {
            (_, Standing::Isolated) if self.node.cluster.is_out_of_space() => tracing::warn!(
                "not ready: the storage of NATS is so full that heartbeats fail. Look at \
                 `oncewire cluster status`"
            ),
            (_, Standing::Isolated) => tracing::warn!(
                "isolated, and not ready: NATS can't be reached, or has no quorum. Look at `oncewire cluster status`"
            ),
            (_, Standing::ClockApart) => tracing::warn!("not ready: the clock is too far from that of NATS"),
            (Standing::Joining, _) => {
                let (nats, prefix) = (config.nats_urls.join(","), &config.nats_prefix);
                tracing::info!(%node, %nats, %prefix, replicas = config.nats_replicas, "joined the cluster");
            }
            _ => tracing::info!(%node, "back in the cluster"),
        }
    }

    /// Starts hubs that other gateways have created. A hub must be folded here before those gateways fail, so
    /// that its sessions can resume immediately and its orphaned sessions expire.
    async fn find_hubs(self) -> Infallible {
        loop {
            sleep(HUB_SEARCH_PAUSE_MIN).await;
            let _ =
                timeout(HUB_SEARCH_PAUSE_MAX - HUB_SEARCH_PAUSE_MIN, self.node.more_hubs.notified()).await;
            if let Err(error) = self.engine.start_kept_hubs().await {
                tracing::debug!(%error, "the cluster's hubs could not be listed");
            }
        }
    }
}

fn status(hubs: &[HubCounts], health: &str, clock_skew_ms: i64) -> NodeStatus {
    let (version, health) = (env!("CARGO_PKG_VERSION").to_owned(), health.to_owned());
    let mut status =
        NodeStatus { version, health, clock_skew_ms, hubs: hubs.len() as u64, ..NodeStatus::default() };
    for hub in hubs {
        status.sockets += hub.sockets as u64;
        status.messages_in += hub.messages_in;
        status.messages_out += hub.messages_out;
        let Some(share) = &hub.share else { continue };
        status.held += share.holds.here as u64;
        status.awaiting_release += share.holds.awaiting_release as u64;
        status.lag_records += share.lag_records;
        status.misses.extend(share.misses.iter().map(ToString::to_string));
        if share.leads {
            status.hubs_led += 1;
            status.orphans += share.holds.orphans as u64;
        }
    }
    status.misses.sort_unstable();
    status.misses.dedup();
    status
}
