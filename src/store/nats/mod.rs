//! Logs on NATS JetStream, shared by several gateways.
//!
//! Knows streams, subjects and what NATS promises. Does not know sessions, or which gateway leads. Of the client library it
//! uses only connect, publish, request and subscribe.
//!
//! | stream | subjects | holds |
//! |---|---|---|
//! | `OW_H_<hub>` | `ow.log.<hub>.<epoch>`, republished to `ow.live.<epoch>` | a hub's log, in groups (`group.rs`) |
//! | `OW_KEYS` | `ow.keys.reconnection` | the secret of reconnection tokens |
//!
//! ```text
//! append --> lane --> stream --> feed --> tail, one for each shard
//!                        '-----------------^ while it is behind
//! ```

mod connection;
mod errors;
mod feed;
mod group;
mod lane;
mod layout;
mod log;
mod settings;
mod source;
mod stream;
mod tail;

pub use settings::NatsSettings;

use std::collections::HashMap;
use std::sync::Arc;

use async_nats::{HeaderMap, header};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, join_all};
use oncewire_protocol::log::{BootId, Time};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;

use super::{Log, Store, StoreError, StoreErrorCause};
use connection::{ANSWER_WAIT, Connection};
use errors::{Result, damaged, definite};
use layout::Kind;
use log::NatsLog;
use settings::Patience;
use stream::Stream;

/// Logs in a NATS cluster.
pub struct NatsStore {
    connection: Arc<Connection>,
    /// The open logs; none once the store is closed.
    logs: Mutex<Option<HashMap<HubName, Arc<NatsLog>>>>,
}

impl NatsStore {
    /// Connects to NATS as the given start of a gateway.
    ///
    /// # Errors
    /// `Unreachable` if NATS does not answer within 15 s. `Unfit` if a setting must be changed; the text says which.
    pub async fn connect(settings: NatsSettings, boot: BootId) -> Result<Self, StoreError> {
        Self::connect_with(settings, boot, Patience::default()).await
    }

    async fn connect_with(settings: NatsSettings, _: BootId, patience: Patience) -> Result<Self> {
        let connection = Arc::new(Connection::open(settings, patience).await?);
        connection.patiently(|| Kind::Keys.ensure(&connection)).await?;
        Ok(Self { connection, logs: Mutex::new(Some(HashMap::new())) })
    }

    async fn open_log(&self, hub: HubName) -> Result<Arc<NatsLog>> {
        if let Some(log) = self.with_logs(|logs| logs.get(&hub).cloned())? {
            return Ok(log);
        }
        let (connection, kind) = (&self.connection, Kind::Hub(hub.clone()));
        let open = || async { NatsLog::open(connection, &kind, &kind.ensure(connection).await?).await };
        let log = connection.patiently(open).await?;
        self.with_logs(|logs| Arc::clone(logs.entry(hub).or_insert(log)))
    }

    async fn close_log(&self, hub: HubName) -> Result<()> {
        let Some(log) = self.with_logs(|logs| logs.remove(&hub))? else { return Ok(()) };
        log.close().await
    }

    fn with_logs<T>(&self, work: impl FnOnce(&mut HashMap<HubName, Arc<NatsLog>>) -> T) -> Result<T> {
        self.logs.lock().as_mut().map(work).ok_or(definite(StoreErrorCause::Closed))
    }

    async fn read_or_make_secret(&self) -> Result<[u8; 32]> {
        let (keys, subject) =
            (Kind::Keys.stream(&self.connection), self.connection.settings.subject("keys.reconnection"));
        if let Some(stored) = keys.last(&subject).await? {
            return stored.bytes[..]
                .try_into()
                .map_err(|_| damaged(&keys.name, "the secret is not 32 bytes long"));
        }
        let (secret, mut only_first) = (rand::random::<[u8; 32]>(), HeaderMap::new());
        only_first.insert(header::NATS_EXPECTED_LAST_SUBJECT_SEQUENCE, "0");
        self.connection
            .publish(&subject, Some(only_first), Bytes::copy_from_slice(&secret), ANSWER_WAIT)
            .await?;
        Ok(secret)
    }
}

impl Store for NatsStore {
    fn open(&self, hub: &HubName) -> BoxFuture<'_, Result<Arc<dyn Log>>> {
        self.open_log(hub.clone()).map(|log| Ok(log? as Arc<dyn Log>)).boxed()
    }

    fn close_hub(&self, hub: &HubName, _: Time) -> BoxFuture<'_, Result<()>> {
        self.close_log(hub.clone()).boxed()
    }

    fn remove(&self, hub: &HubName) -> BoxFuture<'_, Result<()>> {
        let hub = hub.clone();
        async move {
            self.close_log(hub.clone()).await?;
            let stream = Kind::Hub(hub).stream(&self.connection);
            self.connection.patiently(|| stream.delete()).await
        }
        .boxed()
    }

    fn exists(&self, hub: &HubName) -> BoxFuture<'_, Result<bool>> {
        let stream = Kind::Hub(hub.clone()).stream(&self.connection);
        async move { Ok(self.connection.patiently(|| stream.info()).await?.is_some()) }.boxed()
    }

    fn hubs(&self) -> BoxFuture<'_, Result<Vec<HubName>>> {
        async move {
            let subjects = self.connection.settings.subject("log.>");
            let names = self.connection.patiently(|| Stream::names(&self.connection, &subjects)).await?;
            Ok(names.iter().filter_map(|name| self.connection.settings.hub_of(name)).collect())
        }
        .boxed()
    }

    fn secret(&self) -> BoxFuture<'_, Result<[u8; 32]>> {
        self.connection.patiently(|| self.read_or_make_secret()).boxed()
    }

    fn close(&self) -> BoxFuture<'_, Result<()>> {
        let logs = self.logs.lock().take().unwrap_or_default();
        async move { join_all(logs.values().map(|log| log.close())).await.into_iter().collect() }.boxed()
    }
}

#[cfg(test)]
mod tests;
