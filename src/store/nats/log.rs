//! A [`Log`] on a JetStream stream. A batcher writes the stream, a fetcher reads it, and one task runs
//! both.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, TryFutureExt, join, ready};
use futures_util::stream::StreamExt;
use oncewire_core::log::{LogEpoch, Offset, PageId, Record};
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::checkpoints::CheckpointSets;
use super::client::connection::Connection;
use super::client::router::Route;
use super::client::stream::StreamInfo;
use super::definitions::DefinedMark;
use super::errors::transient;
use super::layout::{StreamKind, epoch_of, has_old_layout, live_subject};
use super::losses::LossTracker;
use super::pages::Pages;
use super::records::batcher::Batcher;
use super::records::fetcher::Fetcher;
use super::records::record_batch::{offset_of, sequence_of};
use super::records::source::LogSource;
use super::records::tail::Reader;
use crate::store::error::{Result, definite, in_doubt};
use crate::store::{
    Bounds, CheckpointChange, CheckpointStream, Log, LogHealth, StoreErrorCause, Tail,
};

/// The maximum number of checkpoint parts that `load_checkpoints` yields at once.
const PAGE_CHECKPOINTS_MAX: usize = 256;

/// A hub's log or the heartbeat log, stored in one stream.
pub struct NatsLog {
    pub fetcher: Arc<Fetcher>,
    batcher: Arc<Batcher>,
    checkpoint_sets: Arc<CheckpointSets>,
    defined_mark: Arc<DefinedMark>,
    pub pages: Arc<Pages>,
    has_old_layout: bool,
    /// The time at which `fetch_end` last asked the stream's leader for the last sequence, and the sequence
    /// that the leader reported. Locked while a request is in flight.
    last_end_query: Arc<Mutex<Option<(Instant, u64)>>>,
}

impl NatsLog {
    /// Opens the log at the end of the stream that `info` describes, and spawns its task. Registers a hub's
    /// log with `losses`, which stops it if the hub is found to have lost history.
    pub async fn open(
        connection: &Arc<Connection>,
        kind: &StreamKind,
        info: &StreamInfo,
        losses: &Arc<LossTracker>,
    ) -> Result<Arc<Self>> {
        let settings = &connection.settings;
        let epoch = epoch_of(info)?;
        let source = LogSource::new(connection, kind, epoch);
        let subscription = connection.follow(live_subject(settings, epoch)).await?;
        let fetcher = Arc::new(Fetcher::at_end(source, info).await?);
        let batcher = Arc::new(Batcher::new(Arc::clone(&fetcher), kind.bytes_max(settings)));
        if let StreamKind::Hub(hub) = kind {
            losses.register_fetcher(hub, &fetcher, info);
        }
        let fetcher_task = run_fetcher(
            Arc::clone(&fetcher),
            subscription,
            kind.clone(),
            Arc::clone(losses),
        );
        // Run the fetcher and the batcher in one task. The batcher sends a batch only after the fetcher has
        // seen the previous one, at which point the fetcher wakes both the batcher and the hub. In a task of
        // its own, the batcher might be scheduled after the hub. In the fetcher's task, it sends at once.
        tokio::spawn(join(fetcher_task, Arc::clone(&batcher).run()));
        let [checkpoint_subject, page_subject] = kind.epoch_subjects(settings, epoch);
        let checkpoint_sets = Arc::new(CheckpointSets::new(
            StreamKind::Checkpoints.stream(connection),
            checkpoint_subject,
        ));
        Ok(Arc::new(Self {
            fetcher,
            batcher,
            checkpoint_sets,
            defined_mark: Arc::new(DefinedMark::new(connection, epoch)),
            pages: Arc::new(Pages::new(connection, page_subject)),
            has_old_layout: has_old_layout(info),
            last_end_query: Arc::default(),
        }))
    }

    /// Returns the size in bytes of the largest delivery to a worker that the log always has room for.
    pub fn delivery_bytes_max(&self) -> usize {
        self.batcher.delivery_bytes_max()
    }

    /// Stops the log's task without waiting for pending appends.
    pub fn abort(&self) {
        self.fetcher.fail(definite(StoreErrorCause::Closed));
    }

    /// Waits for pending appends to resolve, then stops the task. Fails if they do not resolve in time.
    pub async fn close(&self) -> Result<()> {
        self.batcher.close();
        let time_limit = self.fetcher.connection().timeouts.operation;
        let result = timeout(time_limit, self.fetcher.stopped()).await;
        self.abort();
        match result {
            Ok(_) => Ok(()),
            Err(_) => Err(in_doubt(transient("the last append was not acknowledged"))),
        }
    }
}

/// Runs a fetcher until it stops, then fails the log with the fetcher's error. `subscription` receives the
/// copy that NATS sends of each newly stored message.
///
/// If the error is lost history, a gateway tries to record the loss in NATS before it fails the log. This
/// order ensures that a loss which the log's users have seen is still known after a restart, provided that
/// NATS accepts the entry.
async fn run_fetcher(
    fetcher: Arc<Fetcher>,
    subscription: Route,
    kind: StreamKind,
    losses: Arc<LossTracker>,
) {
    let error = fetcher.run(subscription).await;
    losses.record(&kind, &fetcher, &error).await;
    fetcher.fail(error);
}

/// Asks the stream's leader for the last sequence, retrying during an election.
async fn last_sequence(fetcher: &Fetcher) -> Result<u64> {
    // Treat a response that suggests lost history as a transient error here. The fetcher's own check decides
    // if history was really lost.
    fetcher
        .connection()
        .with_retries(|| async { fetcher.query_leader().await?.map_err(transient) })
        .await
}

impl Drop for NatsLog {
    fn drop(&mut self) {
        self.abort();
    }
}

impl Log for NatsLog {
    fn append(&self, records: Vec<Arc<Record>>) -> BoxFuture<'static, Result<()>> {
        let receiver = self.batcher.push(records);
        async move {
            receiver?
                .await
                .unwrap_or_else(|_| Err(in_doubt(definite(StoreErrorCause::Closed))))
        }
        .boxed()
    }

    fn tail(&self, from: Offset) -> Tail {
        let tail = Reader::new(Arc::clone(&self.fetcher), from);
        tail.register();
        tail.into_stream()
    }

    fn scan(&self, from: Offset, last: Offset) -> Tail {
        Reader::new(Arc::clone(&self.fetcher), from).into_scan(last)
    }

    fn bounds(&self) -> BoxFuture<'static, Result<Bounds>> {
        let state = self.fetcher.state.lock();
        let first = if state.first_sequence > 1 {
            offset_of(state.first_sequence).min(state.end)
        } else {
            Offset(0)
        };
        ready(Ok(Bounds {
            first,
            end: state.end,
        }))
        .boxed()
    }

    fn fetch_end(&self) -> BoxFuture<'static, Result<Offset>> {
        let fetcher = Arc::clone(&self.fetcher);
        let last_end_query = Arc::clone(&self.last_end_query);
        let called_at = Instant::now();
        let time_limit = fetcher.connection().timeouts.operation;
        // Spawn a task, so that a caller that stops polling does not hold the lock and block other callers.
        let task = tokio::spawn(timeout(time_limit, async move {
            let mut last_end_query = last_end_query.lock().await;
            let sequence = match *last_end_query {
                // Another call may have asked the leader while this one waited for the lock. If it sent its
                // request after this call started, the response is recent enough to reuse.
                Some((requested_at, sequence)) if requested_at > called_at => sequence,
                _ => {
                    let requested_at = Instant::now();
                    let sequence = last_sequence(&fetcher).await?;
                    *last_end_query = Some((requested_at, sequence));
                    sequence
                }
            };
            Result::<u64>::Ok(sequence)
        }));
        let fetcher = Arc::clone(&self.fetcher);
        async move {
            let Ok(sequence) = task.await.map_err(transient)? else {
                let error =
                    transient("no leader reported the end of the log: are most of the servers up?");
                return Err(fetcher.connection().space.explain_error(error));
            };
            // The end offset depends on the number of records in the last batch, so wait for that batch.
            fetcher.wait_for_end(sequence?).await
        }
        .boxed()
    }

    fn stored_bytes(&self) -> BoxFuture<'static, Result<u64>> {
        ready(Ok(self.fetcher.state.lock().stream_bytes)).boxed()
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn began_in_old_format(&self) -> bool {
        self.has_old_layout
    }

    fn bytes_max(&self) -> u64 {
        self.batcher
            .limit()
            .map_or(u64::MAX, |limit| limit.bytes_max)
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        self.fetcher.health.subscribe()
    }

    fn trim(&self, before: Offset) -> BoxFuture<'static, Result<()>> {
        let fetcher = Arc::clone(&self.fetcher);
        async move {
            // Check with the leader first. This fails if the stream has been replaced by another with the
            // same name, which must not be trimmed.
            last_sequence(&fetcher).await?;
            // Keep the last message, because the log's end offset is derived from it.
            let before = sequence_of(before).min(fetcher.state.lock().last_sequence);
            fetcher.source.stream.purge(None, Some(before)).await?;
            // Ask the leader again, which updates the stream's first sequence and size in the fetcher.
            last_sequence(&fetcher).await?;
            Ok(())
        }
        .boxed()
    }

    fn checkpoint(
        &self,
        term: Offset,
        changes: Vec<CheckpointChange>,
    ) -> BoxFuture<'static, Result<()>> {
        if let Some(failure) = self.fetcher.state.lock().failure.clone() {
            return ready(Err(failure)).boxed();
        }
        // Checkpoint writes take a lock. Spawn a task, so that a hub that is too busy to poll this future
        // does not keep the lock and block others.
        let checkpoint_sets = Arc::clone(&self.checkpoint_sets);
        let defined_mark = Arc::clone(&self.defined_mark);
        let task = tokio::spawn(async move {
            let defined_end = DefinedMark::value_of(&changes);
            checkpoint_sets.write(term, changes).await?;
            if let Some(end) = defined_end {
                defined_mark.write(end).await.map_err(in_doubt)?;
            }
            Ok(())
        });
        async move { task.await.map_err(|error| in_doubt(transient(error)))? }.boxed()
    }

    fn delete_checkpoints_before(&self, term: Offset) -> BoxFuture<'static, Result<()>> {
        let checkpoint_sets = Arc::clone(&self.checkpoint_sets);
        async move { checkpoint_sets.delete_before(term).await }.boxed()
    }

    fn has_leftovers(&self) -> BoxFuture<'static, Result<bool>> {
        let checkpoint_sets = Arc::clone(&self.checkpoint_sets);
        async move { Ok(checkpoint_sets.has_old_parts().await) }.boxed()
    }

    fn erase_leftovers(&self, term: Offset) -> BoxFuture<'static, Result<()>> {
        // Spawn a task, so that a caller that stops polling does not keep the lock on the set.
        let checkpoint_sets = Arc::clone(&self.checkpoint_sets);
        let task = tokio::spawn(async move {
            checkpoint_sets.delete_before(term).await?;
            checkpoint_sets.erase_old_parts().await
        });
        async move { task.await.map_err(transient)? }.boxed()
    }

    fn load_checkpoints(&self, prefix: &str) -> CheckpointStream {
        let checkpoint_sets = Arc::clone(&self.checkpoint_sets);
        let prefix = prefix.to_owned();
        let load = async move {
            // Spawn a task, so that a caller that stops polling does not keep its part of the budget of reads.
            let task = tokio::spawn(async move { checkpoint_sets.load_newest().await });
            let mut parts = AbortOnDropHandle::new(task).await.map_err(transient)??;
            parts.retain(|key, _| key.starts_with(&prefix));
            Ok(futures_util::stream::iter(parts)
                .chunks(PAGE_CHECKPOINTS_MAX)
                .map(Ok))
        };
        load.try_flatten_stream().boxed()
    }

    fn prepare_pages(&self) -> BoxFuture<'static, Result<u64>> {
        let pages = Arc::clone(&self.pages);
        async move { pages.prepare().await }.boxed()
    }

    fn write_pages(&self, written: Vec<(PageId, Bytes)>) -> BoxFuture<'static, Result<()>> {
        if let Some(failure) = self.fetcher.state.lock().failure.clone() {
            return ready(Err(failure)).boxed();
        }
        // Spawn a task, so that a caller that stops polling does not keep space claimed.
        let pages = Arc::clone(&self.pages);
        let task = tokio::spawn(async move { pages.write(written).await });
        async move { task.await.map_err(|error| in_doubt(transient(error)))? }.boxed()
    }

    fn read_page(&self, id: PageId) -> BoxFuture<'static, Result<Option<Bytes>>> {
        // A read may take a lock. Spawn a task, so that a caller that stops polling does not keep it.
        let pages = Arc::clone(&self.pages);
        let task = tokio::spawn(async move { pages.read(id).await });
        async move { task.await.map_err(transient)? }.boxed()
    }

    fn list_pages(&self) -> BoxFuture<'static, Result<Vec<PageId>>> {
        let pages = Arc::clone(&self.pages);
        async move { pages.list().await }.boxed()
    }

    fn delete_pages(&self, ids: Vec<PageId>) -> BoxFuture<'static, Result<()>> {
        let pages = Arc::clone(&self.pages);
        async move { pages.delete(ids).await }.boxed()
    }

    fn switch_replicas(&self) -> BoxFuture<'static, ()> {
        let log = self.fetcher.source.stream.clone();
        let checkpoints = StreamKind::Checkpoints.stream(&log.connection);
        async move {
            join(log.step_down(), checkpoints.step_down()).await;
        }
        .boxed()
    }

    fn is_persistent(&self) -> bool {
        true
    }

    fn epoch(&self) -> BoxFuture<'static, Result<LogEpoch>> {
        ready(Ok(self.fetcher.source.epoch)).boxed()
    }
}
