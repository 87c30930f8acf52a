//! Moves the connection away from a NATS server that accepts clients but has lost its routes.
//!
//! From a single connection, that is indistinguishable from an election. So a process keeps an idle *standby*
//! connection to each URL. When a stream's leader can't be reached, it asks through all of them, and moves
//! only to a server that does reach the leader. Gateways also answer probes on their standbys, so that other
//! gateways do not declare them gone in the meantime.

use std::time::{Duration, Instant};

use async_nats::Client;
use async_nats::connection::State;
use futures_util::future::{join, join_all};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::connection::{Connection, NextServer, RETRY_PAUSE, Standby};
use super::layout::Kind;
use super::query::query;
use super::stream::Info;

/// The timeout of one comparison of the servers.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two comparisons.
const COMPARE_PAUSE: Duration = Duration::from_millis(250);
/// The maximum number of comparisons per failure. Together they outlast an election.
const COMPARISONS_MAX: usize = 40;

/// Starts the failover of a connection in the background. It ends with the connection.
pub(super) fn spawn(connection: &Connection) {
    let Connection { client, next_server, standbys, failures, settings, .. } = connection;
    if !standbys.is_empty() {
        let failover = Failover {
            main: client.clone(),
            next_server: next_server.clone(),
            standbys: standbys.clone(),
            heartbeats: Kind::Beats.name(settings),
        };
        tokio::spawn(failover.run(failures.subscribe()));
    }
}

struct Failover {
    main: Client,
    next_server: NextServer,
    standbys: Vec<Standby>,
    /// The stream of heartbeats. It is part of every comparison, because a gateway that can't reach it is
    /// declared gone.
    heartbeats: String,
}

impl Failover {
    async fn run(self, mut failures: watch::Receiver<Option<String>>) {
        while failures.changed().await.is_ok() {
            let failed_at = Instant::now();
            let mut streams = vec![self.heartbeats.clone()];
            streams.extend(failures.borrow_and_update().clone().filter(|name| *name != self.heartbeats));
            for _ in 0..COMPARISONS_MAX {
                let is_resolved = self.compare(&streams, failed_at.elapsed()).await;
                sleep(COMPARE_PAUSE).await;
                if is_resolved || failures.has_changed().is_err() {
                    break;
                }
            }
        }
    }

    /// Moves the main connection if a standby reaches more of the leaders. Returns false if a leader is
    /// unreachable and no server does better.
    async fn compare(&self, streams: &[String], failing_for: Duration) -> bool {
        if self.main.connection_state() != State::Connected {
            // The client is choosing a server already.
            return true;
        }
        let current = self.main.server_info();
        // A leader that is cut off keeps answering, so only one that heard its followers after the failure is
        // worth a move.
        let others =
            self.standbys.iter().map(|standby| leaders_reached(&standby.client, streams, failing_for));
        let (own, others) = join(leaders_reached(&self.main, streams, Duration::MAX), join_all(others)).await;
        if own == streams.len() || self.main.server_info().client_id != current.client_id {
            return true;
        }
        let is_elsewhere = |standby: &Standby| {
            standby.client.try_server_info().is_none_or(|server| server.server_id != current.server_id)
        };
        let better = self
            .standbys
            .iter()
            .zip(others)
            .filter(|(standby, reached)| *reached > own && is_elsewhere(standby));
        if let Some((standby, reached)) = better.max_by_key(|(_, reached)| *reached) {
            // An election may have ended between the two answers.
            if leaders_reached(&self.main, streams, Duration::MAX).await >= reached {
                return false;
            }
            let (from, to) = (current.server_name, standby.client.server_info().server_name);
            tracing::warn!(%from, %to, "changing the NATS server: this one does not reach the others");
            self.next_server.set(standby.address.clone());
            reconnect(&self.main).await;
            return true;
        }
        if self.standbys.len() == 1 && !self.standbys.iter().any(is_elsewhere) {
            // The only URL may be a load balancer, where another attempt leads to another server.
            join_all(self.standbys.iter().map(|standby| reconnect(&standby.client))).await;
        }
        false
    }
}

/// Counts the streams whose leader answers through `client` and has heard a majority within `heard_within`.
async fn leaders_reached(client: &Client, streams: &[String], heard_within: Duration) -> usize {
    let answers =
        streams.iter().map(|name| query(client, format!("$JS.API.STREAM.INFO.{name}"), COMPARE_TIMEOUT));
    let infos = join_all(answers).await.into_iter().filter_map(|answer| serde_json::from_value(answer?).ok());
    infos.filter(|info: &Info| info.has_majority_within(heard_within)).count()
}

async fn reconnect(client: &Client) {
    // If this fails, the client is reconnecting already.
    let _ = timeout(RETRY_PAUSE, client.force_reconnect()).await;
}
