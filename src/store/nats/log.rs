//! A [`Log`] on a stream: a lane, a feed, and their two tasks.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::{BoxFuture, FutureExt, ready};
use futures_util::stream::StreamExt;
use oncewire_protocol::log::{LogEpoch, Offset, Record};
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use super::connection::Connection;
use super::errors::{Result, definite, in_doubt, unfit, unreachable};
use super::feed::Feed;
use super::group::offset_of;
use super::lane::Lane;
use super::layout::{Kind, epoch_of, live_subject};
use super::source::Source;
use super::stream::Info;
use super::tail::tail;
use crate::store::{Bounds, CheckpointChange, Checkpoints, Log, LogHealth, StoreErrorCause, Tail};

pub(super) struct NatsLog {
    pub feed: Arc<Feed>,
    lane: Arc<Lane>,
    /// When the leader was last asked for the end, and the sequence that it named. Locked while it is asked.
    last_end: Arc<Mutex<Option<(Instant, u64)>>>,
}

impl NatsLog {
    pub async fn open(connection: &Arc<Connection>, kind: &Kind, info: &Info) -> Result<Arc<Self>> {
        let (settings, epoch) = (&connection.settings, epoch_of(info)?);
        let source =
            Source { stream: kind.stream(connection), subject: kind.subject(settings, epoch), epoch };
        source.check(Some(info), 0)?;
        let live = connection.subscribe(live_subject(settings, epoch)).await?;
        let feed = Arc::new(Feed::at_end(source, &info.state).await?);
        let lane = Arc::new(Lane::new(Arc::clone(&feed)));
        tokio::spawn(Arc::clone(&feed).run(live));
        tokio::spawn(Arc::clone(&lane).run());
        Ok(Arc::new(Self { feed, lane, last_end: Arc::default() }))
    }

    /// Settles what was appended, and ends the tasks. Fails if NATS does not settle it in time.
    pub async fn close(&self) -> Result<()> {
        self.lane.close();
        let limit = self.feed.source.stream.connection.patience.give_up;
        let ended = timeout(limit, self.feed.until(|_| None::<()>)).await;
        self.feed.fail(definite(StoreErrorCause::Closed));
        ended.map(drop).map_err(|_| in_doubt(unreachable("the last append was not acknowledged")))
    }
}

impl Drop for NatsLog {
    fn drop(&mut self) {
        self.feed.fail(definite(StoreErrorCause::Closed));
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
        // A task of its own, so that a caller who stops polling does not keep the lock from the others.
        let task = tokio::spawn(timeout(limit, async move {
            let mut last_end = last_end.lock().await;
            let sequence = match *last_end {
                // One question serves all who called before it was sent.
                Some((asked, sequence)) if asked > called => sequence,
                _ => {
                    let asked = Instant::now();
                    // Whether an answer that shows a loss is true is for the feed to decide.
                    let ask = || async { feed.ask_leader().await?.map_err(unreachable) };
                    last_end.insert((asked, feed.source.stream.connection.patiently(ask).await?)).1
                }
            };
            drop(last_end);
            // Only the group itself tells how many records it has.
            feed.until(|state| (state.last >= sequence).then_some(state.end)).await
        }));
        let late = |_| unreachable("no leader has told where the log ends: are most of the servers up?");
        async move { task.await.map_err(unreachable)?.map_err(late)? }.boxed()
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        self.feed.health.subscribe()
    }

    fn trim(&self, _: Offset) -> BoxFuture<'static, Result<()>> {
        ready(Ok(())).boxed()
    }

    fn checkpoint(&self, _: Vec<CheckpointChange>) -> BoxFuture<'static, Result<()>> {
        ready(Err(unfit("the NATS store keeps no checkpoints"))).boxed()
    }

    fn load_all(&self, _: &str) -> Checkpoints {
        futures_util::stream::empty().boxed()
    }

    fn outlives_process(&self) -> bool {
        true
    }

    fn epoch(&self) -> BoxFuture<'static, Result<LogEpoch>> {
        ready(Ok(self.feed.source.epoch)).boxed()
    }
}
