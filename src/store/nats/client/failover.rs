//! Moves the gateway's main connection, which carries all reads and writes, away from a NATS server that
//! accepts clients but is cut off from the other servers.
//!
//! Through a single connection, such a server looks the same as a stream that is electing its leader, the
//! server that accepts its writes. So a process keeps an idle standby connection to each server. When a
//! stream's leader can't be reached, the process queries the stream through every standby, and moves only to
//! a server that does reach the leader. Other gateways send probes. This gateway answers them on its
//! standbys too, so that it is not declared gone while its main connection is cut off.

use std::time::{Duration, Instant};

use async_nats::connection::State;
use async_nats::{Client, ServerAddr};
use futures_util::future::{join, join_all};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::api::query;
use super::connection::{Connection, NextServer, REQUEST_TIMEOUT, RETRY_PAUSE};
use super::router::Requester;
use super::standby::Standby;
use super::stream::StreamInfo;

/// The timeout of each query in a comparison, which counts the stream leaders that each connection reaches.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two comparisons.
const COMPARE_PAUSE: Duration = Duration::from_millis(250);
/// The maximum number of comparisons after one reported failure. Together they take longer than the election
/// of a stream's leader.
const COMPARISONS_MAX: usize = 40;

/// Starts the failover of a connection in the background, if it has standbys. The task ends when the
/// connection is dropped.
pub fn spawn(connection: &Connection, heartbeat_stream: String) {
    if let Some(standbys) = connection.standbys.clone() {
        let failover = Failover {
            main: connection.requester.clone(),
            urls: connection.settings.servers(),
            next_server: connection.next_server.clone(),
            standbys,
            heartbeat_stream,
        };
        tokio::spawn(failover.run(connection.leader_failures.subscribe()));
    }
}

/// The task that compares the servers after a reported failure, and moves the main connection if another
/// server reaches more stream leaders. Failures that are reported during the comparisons are handled
/// afterwards, as a single failure.
struct Failover {
    main: Requester,
    /// The configured URLs.
    urls: Vec<ServerAddr>,
    /// Tells the main connection which server to dial when it reconnects.
    next_server: NextServer,
    standbys: watch::Receiver<Vec<Standby>>,
    /// The name of the stream of heartbeats. It is part of every comparison, because a gateway that can't
    /// reach it is declared gone.
    heartbeat_stream: String,
}

impl Failover {
    /// Runs the comparisons for each reported failure. `failures` holds the name of the stream that the
    /// latest failed request concerned, if any.
    async fn run(self, mut failures: watch::Receiver<Option<String>>) {
        while failures.changed().await.is_ok() {
            let failed_at = Instant::now();
            let mut streams = vec![self.heartbeat_stream.clone()];
            streams.extend(failures.borrow_and_update().clone());
            streams.dedup();
            for _ in 0..COMPARISONS_MAX {
                let is_resolved = self.compare(&streams, failed_at.elapsed()).await;
                sleep(COMPARE_PAUSE).await;
                if is_resolved || failures.has_changed().is_err() {
                    break;
                }
            }
        }
    }

    /// Makes one comparison, and moves the main connection if a standby on another server reaches more of the
    /// leaders of `streams`. `failing_for` is the time since the failure was reported.
    ///
    /// Returns true if no further comparison is needed:
    ///
    /// * The main connection reaches all leaders.
    /// * It is reconnecting, or has reconnected, by itself.
    /// * This call has started to move it.
    ///
    /// Returns false, so that the caller compares again later, in these cases:
    ///
    /// * A standby did better at first, but the main connection does as well when it is asked again.
    /// * A leader is unreachable, and no other server does better. If there is only one URL, the standbys on
    ///   the main connection's server are also reconnected. The URL may be a load balancer that leads to
    ///   another server next time.
    async fn compare(&self, streams: &[String], failing_for: Duration) -> bool {
        if self.main.client.connection_state() != State::Connected {
            // The main connection is already reconnecting, so there is nothing to move.
            return true;
        }
        let current_server = self.main.client.server_info();
        let standbys = self.standbys.borrow().clone();
        // A stream leader that is cut off from the other servers keeps responding. So for a standby, count
        // only the leaders that have heard from a majority of their stream's replicas since the failure.
        let count_via = |requester, max_age| count_reachable_leaders(requester, streams, max_age);
        let standby_counts = join_all(
            standbys
                .iter()
                .map(|standby| count_via(&standby.requester, failing_for)),
        );
        let (main_count, standby_counts) =
            join(count_via(&self.main, Duration::MAX), standby_counts).await;
        if main_count == streams.len()
            || self.main.client.server_info().client_id != current_server.client_id
        {
            return true;
        }
        let is_on_other_server = |standby: &Standby| {
            standby.requester.client.server_info().server_id != current_server.server_id
        };
        let best_standby = standbys
            .iter()
            .zip(standby_counts)
            .filter(|(standby, count)| *count > main_count && is_on_other_server(standby))
            .max_by_key(|(_, count)| *count);
        if let Some((standby, standby_count)) = best_standby {
            // Ask through the main connection again: the standby may have done better only because a leader
            // was elected between the main connection's response and the standby's.
            if count_via(&self.main, Duration::MAX).await >= standby_count {
                return false;
            }
            let from = current_server.server_name;
            let to = standby.requester.client.server_info().server_name;
            tracing::warn!(%from, %to, "changing the NATS server: this one does not reach the others");
            self.move_to(&standby.address).await;
            return true;
        }
        if self.urls.len() == 1 {
            for standby in &standbys {
                if !is_on_other_server(standby) {
                    reconnect(&standby.requester.client).await;
                }
            }
        }
        false
    }

    async fn move_to(&self, address: &ServerAddr) {
        let client = &self.main.client;
        if !self.urls.contains(address) {
            // The client dials only the servers in its pool. If this fails, it is reconnecting already.
            let mut pool = self.urls.clone();
            pool.push(address.clone());
            let _ = timeout(REQUEST_TIMEOUT, client.set_server_pool(pool)).await;
        }
        self.next_server.set(address.clone());
        reconnect(client).await;
    }
}

/// Counts the streams whose leader responds through `requester` and has recently heard from a majority of the
/// stream's replicas: within `max_age` or 3 s (`LEADER_LEASE` in `stream.rs`), whichever is shorter.
async fn count_reachable_leaders(
    requester: &Requester,
    streams: &[String],
    max_age: Duration,
) -> usize {
    let query_info = |name| {
        query::<StreamInfo>(
            requester,
            format!("$JS.API.STREAM.INFO.{name}"),
            COMPARE_TIMEOUT,
        )
    };
    let infos = join_all(streams.iter().map(query_info)).await;
    infos
        .iter()
        .flatten()
        .filter(|info| info.has_majority_within(max_age))
        .count()
}

async fn reconnect(client: &Client) {
    // If this fails, the client is reconnecting already.
    let _ = timeout(RETRY_PAUSE, client.force_reconnect()).await;
}
