//! An in-memory store. Its data is lost when the process exits.
//!
//! Appending completes within the call, so that a hub on this store never waits for a task switch.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, ready};
use futures_util::stream::{Stream, StreamExt};
use oncewire_core::log::{LogEpoch, Offset, PageId, Record};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::error::{Result, definite};
use super::{
    Bounds, Checkpoint, CheckpointChange, CheckpointStream, Log, LogHealth, RecordRun, Store,
    StoreErrorCause, Tail,
};

/// The maximum number of records that a tail yields at once.
const TAIL_RUN_RECORDS: usize = 1024;

/// A store that keeps each hub's log in memory.
#[derive(Default)]
pub struct MemoryStore {
    logs: Mutex<HashMap<HubName, Arc<MemoryLog>>>,
    secret: OnceLock<[u8; 32]>,
}

impl MemoryStore {
    /// Like [`Store::remove`], for synchronous callers.
    pub(super) fn remove_log(&self, hub: &HubName) {
        self.logs.lock().remove(hub);
    }
}

impl Store for MemoryStore {
    fn open(&self, hub: &HubName) -> BoxFuture<'_, Result<Arc<dyn Log>>> {
        let log = Arc::clone(self.logs.lock().entry(hub.clone()).or_default());
        ready(Ok(log as Arc<dyn Log>)).boxed()
    }

    fn exists(&self, hub: &HubName) -> BoxFuture<'_, Result<bool>> {
        ready(Ok(self.logs.lock().contains_key(hub))).boxed()
    }

    fn secret(&self) -> BoxFuture<'_, Result<[u8; 32]>> {
        ready(Ok(*self.secret.get_or_init(rand::random))).boxed()
    }

    fn remove(&self, hub: &HubName) -> BoxFuture<'_, Result<()>> {
        self.remove_log(hub);
        ready(Ok(())).boxed()
    }
}

struct MemoryLog {
    epoch: LogEpoch,
    state: Arc<Mutex<State>>,
}

impl Default for MemoryLog {
    fn default() -> Self {
        Self {
            epoch: LogEpoch(rand::random()),
            state: Arc::default(),
        }
    }
}

#[derive(Default)]
struct State {
    records: VecDeque<Arc<Record>>,
    /// The offset of the first element of `records`. All earlier records have been trimmed.
    first_offset: u64,
    checkpoints: BTreeMap<String, Checkpoint>,
    pages: BTreeMap<PageId, Bytes>,
    /// The wakers of the tails that have read all records and wait for the next append.
    wakers: Vec<Waker>,
}

impl State {
    fn end(&self) -> u64 {
        self.first_offset + self.records.len() as u64
    }
}

impl Log for MemoryLog {
    fn append(&self, records: Vec<Arc<Record>>) -> BoxFuture<'static, Result<()>> {
        let mut state = self.state.lock();
        state.records.extend(records);
        let wakers = std::mem::take(&mut state.wakers);
        drop(state);
        for waker in wakers {
            waker.wake();
        }
        ready(Ok(())).boxed()
    }

    fn tail(&self, from: Offset) -> Tail {
        MemoryTail {
            state: Arc::clone(&self.state),
            next_offset: from.0,
        }
        .boxed()
    }

    fn bounds(&self) -> BoxFuture<'static, Result<Bounds>> {
        let state = self.state.lock();
        ready(Ok(Bounds {
            first: Offset(state.first_offset),
            end: Offset(state.end()),
        }))
        .boxed()
    }

    fn fetch_end(&self) -> BoxFuture<'static, Result<Offset>> {
        ready(Ok(Offset(self.state.lock().end()))).boxed()
    }

    fn stored_bytes(&self) -> BoxFuture<'static, Result<u64>> {
        let state = self.state.lock();
        let sizes = state.records.iter().map(|record| record.encoded_bytes());
        ready(Ok(sizes.sum::<usize>() as u64)).boxed()
    }

    fn is_shared(&self) -> bool {
        false
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        LogHealth::local()
    }

    fn trim(&self, before: Offset) -> BoxFuture<'static, Result<()>> {
        let mut state = self.state.lock();
        let trim_count = before.0.min(state.end()).saturating_sub(state.first_offset);
        state.records.drain(..trim_count as usize);
        state.first_offset += trim_count;
        ready(Ok(())).boxed()
    }

    fn checkpoint(
        &self,
        _: Offset,
        changes: Vec<CheckpointChange>,
    ) -> BoxFuture<'static, Result<()>> {
        let mut state = self.state.lock();
        for change in changes {
            match change {
                CheckpointChange::Save {
                    key,
                    covered_offset,
                    bytes,
                } => state.checkpoints.insert(
                    key,
                    Checkpoint {
                        covered_offset,
                        bytes,
                    },
                ),
                CheckpointChange::Delete { key } => state.checkpoints.remove(&key),
            };
        }
        ready(Ok(())).boxed()
    }

    fn load_checkpoints(&self, prefix: &str) -> CheckpointStream {
        let state = self.state.lock();
        let checkpoints: Vec<_> = state
            .checkpoints
            .range(prefix.to_owned()..)
            .take_while(|(key, _)| key.starts_with(prefix))
            .map(|(key, checkpoint)| (key.clone(), checkpoint.clone()))
            .collect();
        futures_util::stream::iter((!checkpoints.is_empty()).then_some(Ok(checkpoints))).boxed()
    }

    fn write_pages(&self, pages: Vec<(PageId, Bytes)>) -> BoxFuture<'static, Result<()>> {
        self.state.lock().pages.extend(pages);
        ready(Ok(())).boxed()
    }

    fn read_page(&self, id: PageId) -> BoxFuture<'static, Result<Option<Bytes>>> {
        ready(Ok(self.state.lock().pages.get(&id).cloned())).boxed()
    }

    fn list_pages(&self) -> BoxFuture<'static, Result<Vec<PageId>>> {
        ready(Ok(self.state.lock().pages.keys().copied().collect())).boxed()
    }

    fn delete_pages(&self, ids: Vec<PageId>) -> BoxFuture<'static, Result<()>> {
        let mut state = self.state.lock();
        for id in ids {
            state.pages.remove(&id);
        }
        ready(Ok(())).boxed()
    }

    fn is_persistent(&self) -> bool {
        false
    }

    fn epoch(&self) -> BoxFuture<'static, Result<LogEpoch>> {
        ready(Ok(self.epoch)).boxed()
    }
}

struct MemoryTail {
    state: Arc<Mutex<State>>,
    next_offset: u64,
}

impl Stream for MemoryTail {
    type Item = Result<RecordRun>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut state = self.state.lock();
        let Some(skip) = self.next_offset.checked_sub(state.first_offset) else {
            return Poll::Ready(Some(Err(definite(StoreErrorCause::Trimmed {
                first: state.first_offset,
            }))));
        };
        if self.next_offset >= state.end() {
            if !state
                .wakers
                .iter()
                .any(|waker| waker.will_wake(context.waker()))
            {
                state.wakers.push(context.waker().clone());
            }
            return Poll::Pending;
        }
        let run: Vec<_> = state
            .records
            .iter()
            .skip(skip as usize)
            .take(TAIL_RUN_RECORDS)
            .zip(self.next_offset..)
            .map(|(record, offset)| (Offset(offset), Arc::clone(record)))
            .collect();
        drop(state);
        self.next_offset += run.len() as u64;
        Poll::Ready(Some(Ok(run)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_memory_store_passes_the_conformance_suite() {
        crate::store::conformance::run(|| async {
            Arc::new(MemoryStore::default()) as Arc<dyn Store>
        })
        .await;
    }
}
