//! Logs on NATS JetStream, shared by several gateways.
//!
//! This module maps logs to streams and subjects. Sessions and the choice of a leading gateway are handled
//! elsewhere. It uses only the client library's connect, publish, request and subscribe.
//!
//! | stream | subjects | holds |
//! |---|---|---|
//! | `OW_H_<hub>` | `ow.log.<hub>.<epoch>` | a hub's log, in record batches (`group.rs`) |
//! | `OW_CLUSTER` | `ow.cluster.<epoch>` | the heartbeat log, kept for an hour |
//! | `OW_CHECKPOINTS` | `ow.cp.<hub>.<epoch>.<term>` | sets of checkpoints (`set.rs`) |
//! | `OW_KEYS` | `ow.keys.reconnection`, `ow.keys.hub.<hub>`, ... | see `keys.rs` and `losses.rs` |
//!
//! NATS republishes each log to `ow.live.<epoch>`. Probes go to `ow.node.<boot>`.
//!
//! ```text
//! append --> batcher --> stream --> fetcher --> tail, one for each shard
//!                           '--------------------^ while the tail lags
//! ```

mod checkpoints;
mod cluster;
mod connection;
mod errors;
mod failover;
mod feed;
mod fitness;
mod group;
mod keys;
mod lane;
mod layout;
mod log;
mod losses;
mod query;
mod set;
mod settings;
mod source;
mod space;
mod stream;
mod tail;

pub use fitness::NATS_VERSION_MIN;
pub use layout::NATS_LAYOUT_VERSION;
pub use settings::NatsSettings;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use futures_util::future::{BoxFuture, FutureExt, OptionFuture, join_all};
use oncewire_protocol::hub::StoragePressure;
use oncewire_protocol::log::{BootId, Time};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;

use super::{Cluster, Log, Probe, Store, StoreError, StoreErrorCause};
use cluster::NatsCluster;
use connection::Connection;
use errors::{Result, definite, unfit, unreachable};
use keys::Keys;
use layout::Kind;
use log::NatsLog;
use losses::Losses;
use settings::Patience;
use stream::{Info, Stream};

/// The maximum number of concurrent checks for a hub's existence; further ones wait. Unauthenticated clients
/// can trigger these checks.
const LOOKUPS_MAX: usize = 4;

/// A store that keeps its logs in a NATS cluster.
pub struct NatsStore {
    connection: Arc<Connection>,
    cluster: Arc<NatsCluster>,
    keys: Keys,
    losses: Arc<Losses>,
    /// False for a tool, which creates nothing.
    is_gateway: bool,
    /// The open logs, or `None` once the store is closed.
    logs: Mutex<Option<HashMap<HubName, Arc<NatsLog>>>>,
    /// Held while hubs are counted and one is created.
    creating: tokio::sync::Mutex<()>,
    lookups: tokio::sync::Semaphore,
}

impl NatsStore {
    /// Connects to NATS as the gateway with boot id `boot`, checks the servers, and creates the common
    /// streams.
    ///
    /// # Errors
    /// `Unreachable` if NATS does not answer within 15 s. `Unfit` if a setting must be changed; the text says which.
    pub async fn connect(settings: NatsSettings, boot: BootId) -> Result<Self, StoreError> {
        Self::connect_with(settings, boot, Patience::default()).await
    }

    /// Connects as a command-line tool, which creates nothing, checks no settings and answers no probes.
    ///
    /// # Errors
    /// `Unreachable` if NATS does not answer within 15 s. `Unfit` if the login fails or no gateway has used the prefix.
    pub async fn observe(settings: NatsSettings) -> Result<Self, StoreError> {
        let connection = Arc::new(Connection::open(settings, Patience::default()).await?);
        failover::spawn(&connection);
        let stream = Kind::Beats.stream(&connection);
        let unused = || {
            unfit(format!("NATS has no stream {}: start a gateway first, or check nats_prefix", stream.name))
        };
        let beats = connection.patiently(|| stream.info()).await?.ok_or_else(unused)?;
        let losses = Losses::new(&connection, false);
        Self::new(connection, &beats, losses, false).await
    }

    /// Returns true if a gateway answers a probe, or if the probe is inconclusive.
    pub async fn has_gateways(&self) -> bool {
        let ask = || async {
            match self.cluster.ask(None).await {
                Probe::Unknown => Err(unreachable("a probe was not answered")),
                probe => Ok(probe == Probe::Alive),
            }
        };
        self.connection.patiently(ask).await.unwrap_or(true)
    }

    async fn connect_with(settings: NatsSettings, boot: BootId, patience: Patience) -> Result<Self> {
        fitness::check_replicas(&settings)?;
        let connection = Arc::new(Connection::open(settings, patience).await?);
        failover::spawn(&connection);
        connection.patiently(|| fitness::check_servers(&connection)).await?;
        tokio::try_join!(
            connection.patiently(|| Kind::Keys.ensure(&connection)),
            connection.patiently(|| Kind::Checkpoints.ensure(&connection)),
        )?;
        let losses = Losses::new(&connection, true);
        connection.patiently(|| losses.check_cluster()).await?;
        let beats = connection.patiently(|| Kind::Beats.ensure(&connection)).await?;
        let store = Self::new(connection, &beats, Arc::clone(&losses), true).await?;
        let beats = &store.cluster.beats.feed;
        tokio::spawn(store.keys.clone().keep_note(Kind::Beats, Arc::clone(beats)));
        tokio::spawn(losses.keep_in_sync(Arc::clone(beats)));
        store.connection.patiently(|| store.cluster.answer_probes(boot)).await?;
        Ok(store)
    }

    async fn new(
        connection: Arc<Connection>,
        beats: &Info,
        losses: Arc<Losses>,
        is_gateway: bool,
    ) -> Result<Self> {
        let beats = connection.patiently(|| NatsLog::open(&connection, &Kind::Beats, beats, &losses)).await?;
        Ok(Self {
            cluster: Arc::new(NatsCluster {
                connection: Arc::clone(&connection),
                beats,
                losses: Arc::clone(&losses),
            }),
            losses,
            keys: Keys::new(&connection),
            connection,
            is_gateway,
            logs: Mutex::new(Some(HashMap::new())),
            creating: tokio::sync::Mutex::default(),
            lookups: tokio::sync::Semaphore::new(LOOKUPS_MAX),
        })
    }

    async fn open_log(&self, hub: HubName) -> Result<Arc<NatsLog>> {
        let cached = self.with_logs(|logs| {
            // Evict a log that has lost history, because the hub may have a new one by now.
            logs.retain(|other, log| *other != hub || log.feed.loss().is_none());
            logs.get(&hub).cloned()
        })?;
        if let Some(log) = cached {
            return Ok(log);
        }
        let log = self.connection.patiently(|| self.try_open(&hub)).await?;
        self.with_logs(|logs| Arc::clone(logs.entry(hub).or_insert(log)))
    }

    async fn try_open(&self, hub: &HubName) -> Result<Arc<NatsLog>> {
        let kind = Kind::Hub(hub.clone());
        let info = match self.losses.check_hub(hub).await? {
            Some(info) => info,
            None if self.is_gateway => self.create(hub).await?,
            None => {
                return Err(definite(StoreErrorCause::NoSuchHub {
                    hub: hub.to_string(),
                    directory: "NATS".to_owned(),
                }));
            }
        };
        let log = NatsLog::open(&self.connection, &kind, &info, &self.losses).await?;
        if self.is_gateway {
            kind.check(&self.connection.settings, &info)?;
            self.keys.write_note(&kind, &log.feed).await?;
            tokio::spawn(self.keys.clone().keep_note(kind, Arc::clone(&log.feed)));
        }
        Ok(log)
    }

    async fn create(&self, hub: &HubName) -> Result<Info> {
        let _turn = self.creating.lock().await;
        let (hubs, hubs_max) = (Stream::hubs(&self.connection).await?, self.connection.settings.hubs_max);
        if hubs.len() >= hubs_max && !hubs.contains(hub) {
            return Err(definite(StoreErrorCause::TooManyHubs(hubs_max)));
        }
        Kind::Hub(hub.clone()).ensure_in(&self.connection, self.losses.generation().await?).await
    }

    async fn close_log(&self, hub: &HubName, log: &NatsLog) -> Result<()> {
        log.close().await?;
        if self.is_gateway {
            // Ignore a failure: the previous note is still a valid lower bound.
            let _ = self.keys.renew_note(&Kind::Hub(hub.clone()), &log.feed).await;
        }
        Ok(())
    }

    fn with_logs<T>(&self, work: impl FnOnce(&mut HashMap<HubName, Arc<NatsLog>>) -> T) -> Result<T> {
        self.logs.lock().as_mut().map(work).ok_or(definite(StoreErrorCause::Closed))
    }
}

impl Store for NatsStore {
    fn open(&self, hub: &HubName) -> BoxFuture<'_, Result<Arc<dyn Log>>> {
        self.open_log(hub.clone()).map(|log| Ok(log? as Arc<dyn Log>)).boxed()
    }

    fn close_hub(&self, hub: &HubName, _: Time) -> BoxFuture<'_, Result<()>> {
        let entry = self.with_logs(|logs| logs.remove_entry(hub));
        async move {
            let Some((hub, log)) = entry? else { return Ok(()) };
            self.close_log(&hub, &log).await
        }
        .boxed()
    }

    fn remove(&self, hub: &HubName) -> BoxFuture<'_, Result<()>> {
        let hub = hub.clone();
        async move {
            self.close_hub(&hub, Time::default()).await?;
            let (connection, kind) = (&self.connection, Kind::Hub(hub.clone()));
            let stream = kind.stream(connection);
            let info = connection.patiently(|| stream.info_of_anybody()).await?;
            let epoch = info.and_then(|info| layout::epoch_of(&info).ok());
            stream.delete().await?;
            let sets = format!("{}.>", kind.sets_subject(&connection.settings));
            Kind::Checkpoints.stream(connection).purge(Some(&sets), None).await?;
            // Clear the loss last, so that no gateway recreates the hub too early. An interrupted removal
            // leaves the hub lost.
            connection.patiently(|| self.losses.retire(&hub, epoch)).await
        }
        .boxed()
    }

    fn exists(&self, hub: &HubName) -> BoxFuture<'_, Result<bool>> {
        let (hub, stream) = (hub.clone(), Kind::Hub(hub.clone()).stream(&self.connection));
        async move {
            let _turn = self.lookups.acquire().await;
            let ask = || async {
                Ok(stream.info_of_anybody().await?.is_some()
                    || self.keys.note(&Kind::Hub(hub.clone())).await?.is_some()
                    || self.losses.sync_hub(&hub).await?.is_some())
            };
            self.connection.patiently(ask).await
        }
        .boxed()
    }

    fn hubs(&self) -> BoxFuture<'_, Result<Vec<HubName>>> {
        async move {
            let (streams, noted, lost) =
                tokio::try_join!(Stream::hubs(&self.connection), self.keys.hubs(), self.losses.hubs())?;
            Ok(BTreeSet::from_iter(streams.into_iter().chain(noted).chain(lost)).into_iter().collect())
        }
        .boxed()
    }

    fn secret(&self) -> BoxFuture<'_, Result<[u8; 32]>> {
        self.connection.patiently(|| self.keys.secret()).boxed()
    }

    fn check_space(&self) -> BoxFuture<'_, StoragePressure> {
        let space = &self.connection.space;
        space.measure().map(|()| space.pressure()).boxed()
    }

    fn cluster(&self) -> Option<Arc<dyn Cluster>> {
        Some(Arc::clone(&self.cluster) as Arc<dyn Cluster>)
    }

    fn close(&self) -> BoxFuture<'_, Result<()>> {
        let logs = self.logs.lock().take().unwrap_or_default();
        async move {
            let closing = join_all(logs.iter().map(|(hub, log)| self.close_log(hub, log)));
            let noting =
                self.is_gateway.then(|| self.keys.renew_note(&Kind::Beats, &self.cluster.beats.feed));
            // Ignore a failed update of the note: the previous one is still a valid lower bound.
            let (closed, _) = tokio::join!(closing, OptionFuture::from(noting));
            // Close the heartbeat log last, because that also stops answering probes. A heartbeat in flight
            // no longer matters.
            self.cluster.beats.abandon();
            closed.into_iter().collect()
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests;
