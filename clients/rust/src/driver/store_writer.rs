//! Calls the client's `Store` on a blocking thread.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use super::snapshot::Snapshot;
use crate::store::Store;

pub(crate) struct StoreWriter(Arc<Mutex<Box<dyn Store>>>);

impl StoreWriter {
    pub fn new(store: Box<dyn Store>) -> Self {
        Self(Arc::new(Mutex::new(store)))
    }

    /// Reads the snapshot from the store, and writes the same value back. An empty store yields a new
    /// snapshot. The write reveals a store that can't be written, and makes durable what a crashed process
    /// had written but not synced.
    pub async fn load(&self) -> io::Result<Snapshot> {
        let store = Arc::clone(&self.0);
        let load = move || {
            let mut store = store.lock();
            let value = store.load()?.unwrap_or_else(|| Snapshot::new().encode());
            let snapshot = Snapshot::decode(&value)?;
            store.save(&value)?;
            Ok(snapshot)
        };
        tokio::task::spawn_blocking(load).await?
    }

    /// Writes the snapshot after `delay`.
    pub(super) fn save(
        &self,
        delay: Duration,
        snapshot: Snapshot,
    ) -> BoxFuture<'static, io::Result<()>> {
        let store = Arc::clone(&self.0);
        async move {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            tokio::task::spawn_blocking(move || store.lock().save(&snapshot.encode())).await?
        }
        .boxed()
    }
}
