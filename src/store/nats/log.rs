//! A [`Log`] on a JetStream stream: a batcher, a fetcher, and the task that runs both.

use std::sync::Arc;
use std::time::Instant;

use async_nats::Subscriber;
use futures_util::future::{BoxFuture, FutureExt, TryFutureExt, join, ready};
use futures_util::stream::StreamExt;
use oncewire_protocol::log::{LogEpoch, Offset, Record};
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use super::checkpoints::Sets;
use super::connection::Connection;
use super::errors::{Result, definite, in_doubt, unreachable};
use super::feed::Feed;
use super::group::{offset_of, sequence_of};
use super::lane::Lane;
use super::layout::{Kind, epoch_of, live_subject};
use super::losses::Losses;
use super::source::Source;
use super::stream::Info;
use super::tail::tail;
use crate::store::{Bounds, CheckpointChange, Checkpoints, Log, LogHealth, StoreErrorCause, Tail};

/// The maximum number of checkpoint parts that `load_all` yields at once.
const PORTION_PARTS: usize = 256;

pub(super) struct NatsLog {
    pub feed: Arc<Feed>,
    lane: Arc<Lane>,
    sets: Arc<Sets>,
    /// The time of the last request for the stream's end, and the sequence returned. Locked while a request
    /// is in flight.
    last_end: Arc<Mutex<Option<(Instant, u64)>>>,
}

impl NatsLog {
    pub async fn open(
        connection: &Arc<Connection>,
        kind: &Kind,
        info: &Info,
        losses: &Arc<Losses>,
    ) -> Result<Arc<Self>> {
        let (settings, epoch) = (&connection.settings, epoch_of(info)?);
        let source = Source::new(connection, kind, epoch);
        let live = connection.subscribe(live_subject(settings, epoch)).await?;
        let feed = Arc::new(Feed::at_end(source, info).await?);
        let lane = Arc::new(Lane::new(Arc::clone(&feed), kind.bytes_max(settings)));
        if let Kind::Hub(hub) = kind {
            losses.watch(hub, &feed, info);
        }
        let following = follow(Arc::clone(&feed), live, kind.clone(), Arc::clone(losses));
        // Run both in one task, so that the batcher sends its next batch before the shards fold the previous
        // one.
        tokio::spawn(join(following, Arc::clone(&lane).run()));
        let sets = format!("{}.{:032x}", kind.sets_subject(settings), epoch.0);
        let sets = Arc::new(Sets::new(Kind::Checkpoints.stream(connection), sets));
        Ok(Arc::new(Self { feed, lane, sets, last_end: Arc::default() }))
    }

    /// Stops the log's task without waiting for pending appends.
    pub fn abandon(&self) {
        self.feed.fail(definite(StoreErrorCause::Closed));
    }

    /// Waits for pending appends to resolve, then stops the task. Fails if they do not resolve in time.
    pub async fn close(&self) -> Result<()> {
        self.lane.close();
        let limit = self.feed.source.stream.connection.patience.give_up;
        let ended = timeout(limit, self.feed.until(|_| None::<()>)).await;
        self.abandon();
        ended.map(drop).map_err(|_| in_doubt(unreachable("the last append was not acknowledged")))
    }
}

/// Runs a fetcher. A loss is recorded before the log's users learn of it, so that a reported loss is still
/// known after a restart.
async fn follow(feed: Arc<Feed>, live: Subscriber, kind: Kind, losses: Arc<Losses>) {
    let error = feed.run(live).await;
    losses.record(&kind, &feed, &error).await;
    feed.fail(error);
}

/// Asks the leader for the stream's last sequence, retrying during an election.
async fn last_sequence(feed: &Feed) -> Result<u64> {
    // Treat a suspected loss as transient here. The fetcher confirms or dismisses it.
    feed.source.stream.connection.patiently(|| async { feed.ask_leader().await?.map_err(unreachable) }).await
}

impl Drop for NatsLog {
    fn drop(&mut self) {
        self.abandon();
    }
}

impl Log for NatsLog {
    fn append(&self, records: Vec<Arc<Record>>) -> BoxFuture<'static, Result<()>> {
        let outcome = self.lane.push(records);
        async move { outcome?.await.unwrap_or_else(|_| Err(in_doubt(definite(StoreErrorCause::Closed)))) }
            .boxed()
    }

    fn tail(&self, from: Offset) -> Tail {
        tail(Arc::clone(&self.feed), from)
    }

    fn bounds(&self) -> BoxFuture<'static, Result<Bounds>> {
        let state = self.feed.state.lock();
        let first = if state.first > 1 { offset_of(state.first).min(state.end) } else { Offset(0) };
        ready(Ok(Bounds { first, end: state.end })).boxed()
    }

    fn end_now(&self) -> BoxFuture<'static, Result<Offset>> {
        let (feed, last_end, called) = (Arc::clone(&self.feed), Arc::clone(&self.last_end), Instant::now());
        let limit = feed.source.stream.connection.patience.give_up;
        // Spawn a task, so that a caller that stops polling does not hold the lock and block other callers.
        let task = tokio::spawn(timeout(limit, async move {
            let mut last_end = last_end.lock().await;
            let sequence = match *last_end {
                // Reuse the response to a request that was sent after this call started.
                Some((asked, sequence)) if asked > called => sequence,
                _ => last_end.insert((Instant::now(), last_sequence(&feed).await?)).1,
            };
            drop(last_end);
            // The end offset depends on the number of records in the last batch, so wait for that batch.
            feed.until(|state| (state.last >= sequence).then_some(state.end)).await
        }));
        let space = Arc::clone(&self.feed.source.stream.connection.space);
        let late = move |_| {
            space.explain(unreachable("no leader has told where the log ends: are most of the servers up?"))
        };
        async move { task.await.map_err(unreachable)?.map_err(late)? }.boxed()
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        self.feed.health.subscribe()
    }

    fn trim(&self, before: Offset) -> BoxFuture<'static, Result<()>> {
        let feed = Arc::clone(&self.feed);
        async move {
            // Fails if the stream has been replaced by another with the same name.
            last_sequence(&feed).await?;
            // Keep the last message, because the log's end offset is derived from it.
            let before = sequence_of(before).min(feed.state.lock().last);
            feed.source.stream.purge(None, Some(before)).await?;
            last_sequence(&feed).await.map(drop)
        }
        .boxed()
    }

    fn checkpoint(&self, term: Offset, changes: Vec<CheckpointChange>) -> BoxFuture<'static, Result<()>> {
        if let Some(failure) = self.feed.state.lock().failure.clone() {
            return ready(Err(failure)).boxed();
        }
        // Spawn a task, so that a busy shard does not hold the writer's lock and block other shards.
        let sets = Arc::clone(&self.sets);
        let task = tokio::spawn(async move { sets.write(term, changes).await });
        async move { task.await.map_err(|error| in_doubt(unreachable(error)))? }.boxed()
    }

    fn forget_sets_before(&self, term: Offset) -> BoxFuture<'static, Result<()>> {
        let sets = Arc::clone(&self.sets);
        async move { sets.forget_before(term).await }.boxed()
    }

    fn load_all(&self, prefix: &str) -> Checkpoints {
        let (sets, prefix) = (Arc::clone(&self.sets), prefix.to_owned());
        let load = async move {
            let parts = sets.newest().await?.into_iter().filter(move |(key, _)| key.starts_with(&prefix));
            Ok(futures_util::stream::iter(parts).chunks(PORTION_PARTS).map(Ok))
        };
        load.try_flatten_stream().boxed()
    }

    fn switch_replicas(&self) -> BoxFuture<'static, ()> {
        let log = self.feed.source.stream.clone();
        let checkpoints = Kind::Checkpoints.stream(&log.connection);
        async move { join(log.step_down(), checkpoints.step_down()).map(drop).await }.boxed()
    }

    fn outlives_process(&self) -> bool {
        true
    }

    fn epoch(&self) -> BoxFuture<'static, Result<LogEpoch>> {
        ready(Ok(self.feed.source.epoch)).boxed()
    }
}
