//! The [`Cluster`] implementation of the NATS store: the heartbeat log, liveness probes and the status
//! report. `oncewire_core::cluster` decides from the heartbeats which gateways are alive.

use std::sync::Arc;
use std::time::Duration;

use async_nats::{Client, StatusCode};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{self, StreamExt};
use oncewire_core::log::{Body, BootId, ClusterRecord, Heartbeat};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::client::connection::{Connection, REQUEST_TIMEOUT};
use super::client::space::Priority;
use super::client::stream::{Stream, StreamInfo, is_active};
use super::errors::transient;
use super::layout::{LogLimit, StreamKind};
use super::log::NatsLog;
use super::losses::LossTracker;
use super::records::fetcher::Fetcher;
use super::records::record_batch::RecordBatch;
use super::relay::NatsRelay;
use super::{placement, validation};
use crate::store::error::Result;
use crate::store::{
    Cluster, ClusterReport, Log, ProbeResult, Relay, ReplicaReport, StoreError, StoreErrorCause,
    StreamReport,
};

/// The timeout of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of heartbeats that count as recent. Twenty gateways write so many in about ten seconds.
const RECENT_HEARTBEATS: u64 = 200;
/// The size of one read of recent heartbeats, in bytes. That usually covers all of them.
const RECENT_BYTES_MAX: usize = 128 << 10;
/// The number of streams that a report queries concurrently.
const REPORT_CONCURRENCY: usize = 32;

/// The heartbeat log, probes and status report of a NATS store.
pub struct NatsCluster {
    pub connection: Arc<Connection>,
    /// The log to which all gateways append their heartbeats.
    pub heartbeats: Arc<NatsLog>,
    /// Tracks the hubs whose logs have lost history, for the status report.
    pub losses: Arc<LossTracker>,
    pub relay: Arc<NatsRelay>,
}

impl NatsCluster {
    /// Starts to answer the probes addressed to any gateway or to `boot`, this gateway's own id, until the
    /// heartbeat log is closed. They are answered on the main connection to NATS and on the standbys.
    pub async fn answer_probes(self: &Arc<Self>, boot: BootId) -> Result<()> {
        let answers = self.subscribe_to_probes(&self.connection.client, boot);
        tokio::spawn(answers.await?);
        tokio::spawn(Arc::clone(self).answer_probes_on_standbys(boot));
        Ok(())
    }

    async fn answer_probes_on_standbys(self: Arc<Self>, boot: BootId) {
        let Some(mut standbys) = self.connection.standbys.clone() else {
            return;
        };
        let mut tasks = JoinSet::new();
        loop {
            let mut new_tasks = JoinSet::new();
            let current = standbys.borrow_and_update().clone();
            for standby in current {
                let subscribe = self.subscribe_to_probes(&standby.requester.client, boot);
                // A standby that fails here is disconnected, and is about to be replaced.
                if let Ok(Ok(answers)) = timeout(REQUEST_TIMEOUT, subscribe).await {
                    new_tasks.spawn(answers);
                }
            }
            // End the old subscriptions only now, so that a probe finds a subscriber at all times.
            tasks.shutdown().await;
            tasks = new_tasks;
            tokio::select! {
                Ok(()) = standbys.changed() => {}
                _ = self.heartbeats.fetcher.stopped() => return,
            }
        }
    }

    /// Returns the future that answers the probes on `client`.
    async fn subscribe_to_probes(
        &self,
        client: &Client,
        boot: BootId,
    ) -> Result<BoxFuture<'static, ()>> {
        let own_probes = client
            .subscribe(probe_subject(&self.connection, Some(boot)))
            .await
            .map_err(transient)?;
        let broadcast_probes = client
            .subscribe(probe_subject(&self.connection, None))
            .await
            .map_err(transient)?;
        let client = client.clone();
        let fetcher = Arc::clone(&self.heartbeats.fetcher);
        let mut probes = stream::select(own_probes, broadcast_probes)
            .take_until(async move { fetcher.stopped().await }.boxed());
        Ok(Box::pin(async move {
            while let Some(probe) = probes.next().await {
                if let Some(reply) = probe.reply {
                    // If the reply can't be sent, the probe times out with `ProbeResult::Unknown`.
                    let _ = client.publish(reply, Bytes::new()).await;
                }
            }
        }))
    }
}

/// See [`NatsStore::has_gateways`](super::NatsStore::has_gateways).
pub async fn has_gateways(connection: &Arc<Connection>) -> bool {
    let attempt = || async {
        match send_probe(connection, None).await {
            ProbeResult::Unknown => Err(transient("a probe got no response")),
            probe => Ok(probe == ProbeResult::Alive),
        }
    };
    connection.with_retries(attempt).await.unwrap_or(true)
}

/// Probes the given boot, or any gateway if `boot` is `None`.
pub fn send_probe(
    connection: &Arc<Connection>,
    boot: Option<BootId>,
) -> BoxFuture<'static, ProbeResult> {
    let connection = Arc::clone(connection);
    let subject = probe_subject(&connection, boot);
    async move {
        let requester = &connection.requester;
        let response = requester
            .timeout(PROBE_TIMEOUT, requester.ask(subject))
            .await;
        let Some(Some(response)) = response else {
            return ProbeResult::Unknown;
        };
        match response.status {
            Some(StatusCode::NO_RESPONDERS) => ProbeResult::NoResponders,
            _ => ProbeResult::Alive,
        }
    }
    .boxed()
}

fn probe_subject(connection: &Connection, boot: Option<BootId>) -> String {
    let token = boot.map_or("any".to_owned(), |boot| format!("{:032x}", boot.0));
    connection.settings.subject(&format!("node.{token}"))
}

impl Cluster for NatsCluster {
    fn log(&self) -> Arc<dyn Log> {
        Arc::clone(&self.heartbeats) as Arc<dyn Log>
    }

    fn probe(&self, boot: BootId) -> BoxFuture<'static, ProbeResult> {
        send_probe(&self.connection, Some(boot))
    }

    fn recent_heartbeats(&self) -> BoxFuture<'static, Result<Vec<(BootId, Heartbeat)>>> {
        let connection = Arc::clone(&self.connection);
        let fetcher = Arc::clone(&self.heartbeats.fetcher);
        async move {
            let read = || read_recent_heartbeats(&fetcher);
            connection.with_retries(read).await
        }
        .boxed()
    }

    fn relay(&self) -> Arc<dyn Relay> {
        Arc::clone(&self.relay) as Arc<dyn Relay>
    }

    fn clock_skew_ms(&self) -> Option<i64> {
        self.heartbeats.fetcher.state.lock().clock_skew_ms
    }

    fn is_out_of_space(&self) -> bool {
        self.connection.space.is_exhausted()
    }

    fn report(&self) -> BoxFuture<'static, Result<ClusterReport>> {
        let connection = Arc::clone(&self.connection);
        let losses = Arc::clone(&self.losses);
        async move {
            let (report, loss_problems) = tokio::join!(report(connection), losses.problems());
            let mut report = report?;
            let unreadable_problem =
                |error| vec![format!("the record of lost hubs can't be read: {error}")];
            report
                .problems
                .extend(loss_problems.unwrap_or_else(unreadable_problem));
            Ok(report)
        }
        .boxed()
    }
}

/// Reads the stream directly. A tail would report an old rollback again, and so take every hub out of service.
async fn read_recent_heartbeats(fetcher: &Fetcher) -> Result<Vec<(BootId, Heartbeat)>> {
    let (first, last) = {
        let state = fetcher.state.lock();
        (state.first_sequence, state.last_sequence)
    };
    let mut next = first.max(last.saturating_sub(RECENT_HEARTBEATS) + 1);
    let mut heartbeats = Vec::new();
    while next <= last {
        for message in fetcher.source.read(next, last, RECENT_BYTES_MAX).await? {
            next = message.sequence + 1;
            let batch = RecordBatch::decode(&fetcher.source.stream.name, &message)?;
            for record in batch.records.iter() {
                if let Body::Cluster(ClusterRecord::Heartbeat(heartbeat)) = &record.body {
                    heartbeats.push((record.key.append.boot, Heartbeat::clone(heartbeat)));
                }
            }
        }
    }
    Ok(heartbeats)
}

/// Builds the status report from the server settings, the free space and the state of every stream of this
/// store. The caller adds the lost hubs.
async fn report(connection: Arc<Connection>) -> Result<ClusterReport> {
    let hubs = Stream::hubs(&connection).await?;
    let server = connection.client.server_info();
    let describe = |error: StoreError| match error.cause {
        // Omit the error's usual prefix, "NATS is not available", because only one server is affected.
        StoreErrorCause::Unreachable(detail) => detail,
        other => other.to_string(),
    };
    let survey = validation::survey(&connection).await;
    let problems = survey.problems.into_iter().map(describe).collect();
    connection.space.measure_all().await;
    let full_reason = connection
        .space
        .check(Priority::Publish, 0)
        .err()
        .map(|error| match error.cause {
            StoreErrorCause::Full(detail) => detail,
            other => other.to_string(),
        });
    let mut report = ClusterReport {
        server: server.server_name,
        version: server.version,
        streams: Vec::new(),
        full_reason,
        problems,
    };
    if !connection.settings.gateway_sets.is_empty() {
        let checks = Vec::from_iter(
            hubs.iter()
                .map(|hub| placement::check_only_copy(&connection, hub)),
        );
        let outcomes = stream::iter(checks)
            .buffered(REPORT_CONCURRENCY)
            .collect::<Vec<_>>()
            .await;
        report
            .problems
            .extend(outcomes.into_iter().filter_map(Result::err).map(describe));
    }
    let kinds: Vec<_> = [
        StreamKind::Heartbeats,
        StreamKind::Keys,
        StreamKind::Checkpoints,
        StreamKind::Pages,
    ]
    .into_iter()
    .chain(hubs.into_iter().map(StreamKind::Hub))
    .collect();
    let queries = stream::iter(kinds).map(|kind| {
        let stream = kind.stream(&connection);
        async move { (kind, stream.info_from_any_replica().await, stream) }
    });
    for (kind, info, stream) in queries
        .buffered(REPORT_CONCURRENCY)
        .collect::<Vec<_>>()
        .await
    {
        match info {
            Ok(Some(info)) => add_stream(&mut report, &stream, kind, info),
            // The stream is created on demand. If it was deleted, the subscriptions report what they have lost.
            Ok(None) if matches!(kind, StreamKind::Pages) => {}
            Ok(None) => report.problems.push(format!(
                "stream {} is gone: restart one gateway, then run `oncewire log verify`",
                stream.name
            )),
            Err(error) => report.problems.push(format!(
                "stream {}: {error}; check the NATS servers",
                stream.name
            )),
        }
    }
    Ok(report)
}

/// Adds a stream's state and problems to `report`.
fn add_stream(
    report: &mut ClusterReport,
    Stream { connection, name }: &Stream,
    kind: StreamKind,
    info: StreamInfo,
) {
    let problems = &mut report.problems;
    if let Err(error) = kind.check_settings(&connection.settings, &info) {
        problems.push(error.to_string());
    }
    let has_leader = info.is_from_leader();
    // A server that is out of space stops replicating, which looks as if it were down. So while storage is
    // exhausted, don't report a missing leader or a silent replica as a server that is down.
    let is_out_of_space = connection.space.is_exhausted();
    if !has_leader && !is_out_of_space {
        problems.push(format!(
            "stream {name} has no leader: if this lasts over 10 s, start the NATS servers that are down"
        ));
    }
    for replica in &info.cluster.replicas {
        let is_down = replica.offline || !(is_active(replica) || is_out_of_space);
        if !has_leader || !is_down {
            continue;
        }
        let problem = format!(
            "NATS server {} does not answer: bring it back, and stop no other until then",
            replica.name
        );
        if !problems.contains(&problem) {
            problems.push(problem);
        }
    }
    let bytes_max = kind
        .bytes_max(&connection.settings)
        .map(|bytes| LogLimit::new(bytes, info.config.max_bytes).bytes_max);
    if bytes_max.is_some_and(|bytes_max| info.state.bytes >= bytes_max) {
        problems.push(format!("stream {name} is full: raise hub_log_bytes_max and any max_bytes of the stream, or look for failed checkpoints in the leader's log"));
    }
    let replicas = info
        .cluster
        .replicas
        .into_iter()
        .map(|replica| ReplicaReport {
            is_current: replica.current,
            is_offline: replica.offline || !is_active(&replica),
            lag: replica.lag.unwrap_or(0),
            name: replica.name,
        });
    report.streams.push(StreamReport {
        name: name.clone(),
        hub: if let StreamKind::Hub(hub) = kind {
            Some(hub)
        } else {
            None
        },
        leader: has_leader.then(|| info.cluster.leader.unwrap_or_else(|| report.server.clone())),
        replicas: replicas.collect(),
        messages: info.state.messages,
        bytes: info.state.bytes,
        bytes_max,
    });
}
