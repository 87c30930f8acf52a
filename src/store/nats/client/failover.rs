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
use super::monitor::query;
use super::stream::StreamInfo;
use crate::store::nats::layout::StreamKind;

/// The timeout of one comparison of the servers.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two comparisons.
const COMPARE_PAUSE: Duration = Duration::from_millis(250);
/// The maximum number of comparisons per failure. Together they outlast an election.
const COMPARISONS_MAX: usize = 40;

/// Starts the failover of a connection in the background. It ends with the connection.
pub fn spawn(connection: &Connection) {
    let Connection { client, next_server, standbys, leader_failures: failures, settings, .. } = connection;
    if !standbys.is_empty() {
        let failover = Failover {
            main_client: client.clone(),
            next_server: next_server.clone(),
            standbys: standbys.clone(),
            heartbeat_stream: StreamKind::Heartbeats.name(settings),
        };
        tokio::spawn(failover.run(failures.subscribe()));
    }
}

struct Failover {
    main_client: Client,
    next_server: NextServer,
    standbys: Vec<Standby>,
    /// The stream of heartbeats. It is part of every comparison, because a gateway that can't reach it is
    /// declared gone.
    heartbeat_stream: String,
}

impl Failover {
    async fn run(self, mut failures: watch::Receiver<Option<String>>) {
        while failures.changed().await.is_ok() {
            let failed_at = Instant::now();
            let mut streams = vec![self.heartbeat_stream.clone()];
            streams
                .extend(failures.borrow_and_update().clone().filter(|name| *name != self.heartbeat_stream));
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
        if self.main_client.connection_state() != State::Connected {
            // The client is choosing a server already.
            return true;
        }
        let current_server = self.main_client.server_info();
        // A leader that is cut off keeps answering, so only one that heard its followers after the failure is
        // worth a move.
        let standby_counts = self
            .standbys
            .iter()
            .map(|standby| count_reachable_leaders(&standby.client, streams, failing_for));
        let (main_count, standby_counts) = join(
            count_reachable_leaders(&self.main_client, streams, Duration::MAX),
            join_all(standby_counts),
        )
        .await;
        if main_count == streams.len() || self.main_client.server_info().client_id != current_server.client_id
        {
            return true;
        }
        let is_on_other_server = |standby: &Standby| {
            standby.client.try_server_info().is_none_or(|server| server.server_id != current_server.server_id)
        };
        let better_standbys =
            self.standbys.iter().zip(standby_counts).filter(|(standby, standby_count)| {
                *standby_count > main_count && is_on_other_server(standby)
            });
        if let Some((standby, standby_count)) =
            better_standbys.max_by_key(|(_, standby_count)| *standby_count)
        {
            // An election may have ended between the two answers.
            if count_reachable_leaders(&self.main_client, streams, Duration::MAX).await >= standby_count {
                return false;
            }
            let (from, to) = (current_server.server_name, standby.client.server_info().server_name);
            tracing::warn!(%from, %to, "changing the NATS server: this one does not reach the others");
            self.next_server.set(standby.address.clone());
            reconnect(&self.main_client).await;
            return true;
        }
        if self.standbys.len() == 1 && !self.standbys.iter().any(is_on_other_server) {
            // The only URL may be a load balancer, where another attempt leads to another server.
            join_all(self.standbys.iter().map(|standby| reconnect(&standby.client))).await;
        }
        false
    }
}

/// Counts the streams whose leader answers through `client` and has heard a majority within `max_age`.
async fn count_reachable_leaders(client: &Client, streams: &[String], max_age: Duration) -> usize {
    let responses =
        streams.iter().map(|name| query(client, format!("$JS.API.STREAM.INFO.{name}"), COMPARE_TIMEOUT));
    let infos =
        join_all(responses).await.into_iter().filter_map(|response| serde_json::from_value(response?).ok());
    infos.filter(|info: &StreamInfo| info.has_majority_within(max_age)).count()
}

async fn reconnect(client: &Client) {
    // If this fails, the client is reconnecting already.
    let _ = timeout(RETRY_PAUSE, client.force_reconnect()).await;
}
