//! Logs on NATS JetStream, shared by several gateways.
//!
//! This module maps logs to streams and subjects. `client` talks to NATS, `records` writes and reads logs,
//! `checkpoints` stores their checkpoints, and `pages` their subscriptions' backlogs. In these modules, leader
//! means the NATS server that leads a stream, not the gateway that leads a hub.
//!
//! | stream | subjects | holds |
//! |---|---|---|
//! | `OW_H_<hub>` | `ow.log.<hub>.<epoch>` | a hub's log, in record batches (`records/record_batch.rs`) |
//! | `OW_CLUSTER` | `ow.cluster.<epoch>` | the heartbeat log, kept for an hour |
//! | `OW_CHECKPOINTS` | `ow.cp.<hub>.<epoch>.<term>` | sets of checkpoints (`checkpoints/format.rs`) |
//! | `OW_PAGES` | `ow.page.<hub>.<epoch>.<bucket>.<id>` | pages (`pages.rs`) |
//! | `OW_KEYS` | `ow.keys.reconnection`, `ow.keys.hub.<hub>`, ... | the reconnection secret and high-water marks (`key_value.rs`), lost hubs (`losses.rs`), those being restored (`restore.rs`), and which have definitions (`definitions.rs`) |
//!
//! `OW` and `ow` stand for the configured `nats_prefix`. After storing a message of a log, NATS sends a copy
//! to the subscribers of `ow.live.<epoch>`. A probe goes to `ow.node.<boot>`.

mod checkpoints;
mod client;
mod cluster;
mod definitions;
mod errors;
mod key_value;
mod layout;
mod log;
mod losses;
mod pages;
mod placement;
mod records;
mod relay;
mod restore;
mod settings;
mod upgrade;
mod validation;

pub use key_value::Replacement;
pub use layout::NATS_LAYOUT_VERSION;
pub use restore::{StagedHub, StoredHub};
pub use settings::NatsSettings;
pub use validation::NATS_VERSION_MIN;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use futures_util::future::{BoxFuture, FutureExt, OptionFuture, join_all};
use oncewire_core::hub::{StoragePressure, StoreSpace};
use oncewire_core::log::{BootId, Time};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;

use super::error::{Result, definite};
use super::{Cluster, Log, Store, StoreError, StoreErrorCause};
use client::connection::Connection;
use client::stream::{Stream, StreamInfo};
use client::{failover, payload_limit};
use cluster::NatsCluster;
use errors::misconfigured;
use key_value::KeyValueStore;
use layout::StreamKind;
use log::NatsLog;
use losses::LossTracker;
use relay::NatsRelay;
use settings::{RECORD_OVERHEAD_BYTES, Timeouts};

/// The maximum number of concurrent checks for a hub's existence; further ones wait. Unauthenticated clients
/// can trigger these checks.
const LOOKUPS_MAX: usize = 4;

/// A store that keeps its logs in a NATS cluster.
pub struct NatsStore {
    connection: Arc<Connection>,
    cluster: Arc<NatsCluster>,
    /// Holds the reconnection secret and the high-water marks.
    keys: KeyValueStore,
    /// Detects and records which hubs have lost history.
    losses: Arc<LossTracker>,
    /// False for a command-line tool, which creates nothing.
    is_gateway: bool,
    /// Identifies this process in the list of hubs that are being restored.
    run_id: u128,
    /// The open logs, or `None` once the store is closed.
    logs: Mutex<Option<HashMap<HubName, Arc<NatsLog>>>>,
    /// Held from counting the hubs until a new hub's stream is created, so that concurrent calls of `create`
    /// can't exceed `hubs_max`.
    create_lock: tokio::sync::Mutex<()>,
    /// Limits concurrent calls of `exists` to `LOOKUPS_MAX`.
    lookup_permits: tokio::sync::Semaphore,
}

impl NatsStore {
    /// Connects to NATS as the gateway with boot id `boot`, checks the servers, and creates the missing
    /// streams that belong to no hub. If the heartbeat log has been rolled back, marks all existing hubs as
    /// lost. Then starts the tasks that answer probes, track lost hubs and update the heartbeat log's
    /// high-water mark.
    ///
    /// # Errors
    /// `Unreachable` if NATS does not respond within 15 s.
    /// `Misconfigured` if a setting must be changed; the text says which.
    pub async fn connect(settings: NatsSettings, boot: BootId) -> Result<Self, StoreError> {
        Self::connect_with(settings, boot, Timeouts::default()).await
    }

    /// Connects as a command-line tool, which creates nothing, checks no settings and answers no probes.
    ///
    /// # Errors
    /// `Unreachable` if NATS does not respond within 15 s.
    /// `Misconfigured` if the login fails or NATS has no heartbeat log under the configured `nats_prefix`.
    pub async fn connect_as_tool(settings: NatsSettings) -> Result<Self, StoreError> {
        let connection = Arc::new(Connection::open(settings, Timeouts::default(), false).await?);
        failover::spawn(
            &connection,
            StreamKind::Heartbeats.name(&connection.settings),
        );
        let stream = StreamKind::Heartbeats.stream(&connection);
        let name = &stream.name;
        let no_stream_error = || {
            misconfigured(format!(
                "NATS has no stream {name}: start a gateway first, or check nats_prefix"
            ))
        };
        let open = async {
            let heartbeats = connection
                .with_retries(|| stream.info())
                .await?
                .ok_or_else(no_stream_error)?;
            Self::new(
                Arc::clone(&connection),
                &heartbeats,
                LossTracker::new(&connection, false),
                false,
            )
            .await
        };
        connection.unless_denied(open).await
    }

    /// Reads the clock of NATS, with which all gateways must agree. Command-line tools use it in place of their own
    /// machine's, which nothing checks: a hub's time never goes back, so a clock that is ahead would stay in it.
    /// In a debug build, the Unix time in `ONCEWIRE_TEST_NATS_CLOCK_SECONDS` replaces it.
    ///
    /// # Errors
    /// Fails if NATS does not respond, or does not tell its time.
    pub async fn now(&self) -> Result<Time, StoreError> {
        if cfg!(debug_assertions)
            && let Ok(text) = std::env::var("ONCEWIRE_TEST_NATS_CLOCK_SECONDS")
            && let Ok(seconds) = text.parse::<u64>()
        {
            return Ok(Time(seconds.saturating_mul(1000)));
        }
        let stream = StreamKind::Heartbeats.stream(&self.connection);
        let info = self.connection.with_retries(|| stream.info()).await?;
        let time = info.and_then(|info| info.server_time());
        time.ok_or_else(|| misconfigured(format!("NATS tells no time for stream {}", stream.name)))
    }

    /// Returns true if a gateway may be running: one answers a probe, or all probes fail or time out. Returns
    /// false only if NATS reports that no gateway listens for probes.
    pub async fn has_gateways(&self) -> bool {
        cluster::has_gateways(&self.connection).await
    }

    async fn connect_with(
        settings: NatsSettings,
        boot: BootId,
        timeouts: Timeouts,
    ) -> Result<Self> {
        // Both futures are large. Unboxed, they can overflow the stack in a debug build.
        let connection = Arc::new(Box::pin(Connection::open(settings, timeouts, true)).await?);
        failover::spawn(
            &connection,
            StreamKind::Heartbeats.name(&connection.settings),
        );
        connection
            .unless_denied(Box::pin(Self::join(Arc::clone(&connection), boot)))
            .await
    }

    /// Does the part of [`NatsStore::connect`] that follows the login to NATS.
    async fn join(connection: Arc<Connection>, boot: BootId) -> Result<Self> {
        connection
            .with_retries(|| validation::check_servers(&connection))
            .await?;
        let keys = connection
            .with_retries(|| layout::ensure_keys(&connection))
            .await?;
        connection
            .with_retries(|| upgrade::shut_out_old_gateways(&connection, &keys))
            .await?;
        connection
            .with_retries(|| StreamKind::Checkpoints.ensure(&connection))
            .await?;
        let registration = connection
            .with_retries(|| placement::register(&connection, &keys))
            .await;
        if let Err(error) = registration {
            tracing::error!("NATS did not store the list in gateway_sets");
            return Err(error);
        }
        validation::check_max_payload(&connection)?;
        payload_limit::spawn(&connection);
        let losses = LossTracker::new(&connection, true);
        connection.with_retries(|| losses.check_cluster()).await?;
        let heartbeats = connection
            .with_retries(|| StreamKind::Heartbeats.ensure(&connection))
            .await?;
        let store = Self::new(connection, &heartbeats, Arc::clone(&losses), true).await?;
        let heartbeats = &store.cluster.heartbeats.fetcher;
        let keys = store.keys.clone();
        tokio::spawn(keys.maintain_high_water_mark(StreamKind::Heartbeats, Arc::clone(heartbeats)));
        tokio::spawn(losses.keep_in_sync(Arc::clone(heartbeats)));
        store
            .connection
            .with_retries(|| store.cluster.answer_probes(boot))
            .await?;
        // NATS does not confirm a subscription. If it refuses one, it says so before it responds to this.
        store.connection.space.measure_account().await;
        Ok(store)
    }

    async fn new(
        connection: Arc<Connection>,
        heartbeats: &StreamInfo,
        losses: Arc<LossTracker>,
        is_gateway: bool,
    ) -> Result<Self> {
        let heartbeats = connection
            .with_retries(|| {
                NatsLog::open(&connection, &StreamKind::Heartbeats, heartbeats, &losses)
            })
            .await?;
        let cluster = NatsCluster {
            connection: Arc::clone(&connection),
            heartbeats,
            losses: Arc::clone(&losses),
            relay: Arc::new(NatsRelay::new(connection.requester.clone())),
        };
        Ok(Self {
            cluster: Arc::new(cluster),
            losses,
            keys: KeyValueStore::new(&connection),
            connection,
            is_gateway,
            run_id: rand::random(),
            logs: Mutex::new(Some(HashMap::new())),
            create_lock: tokio::sync::Mutex::default(),
            lookup_permits: tokio::sync::Semaphore::new(LOOKUPS_MAX),
        })
    }

    async fn open_log(&self, hub: HubName) -> Result<Arc<NatsLog>> {
        let cached_log = self.with_logs(|logs| {
            // Forget a log that has lost history, because the hub may have a new log by now.
            logs.retain(|other_hub, log| *other_hub != hub || log.fetcher.loss().is_none());
            logs.get(&hub).cloned()
        })?;
        if let Some(log) = cached_log {
            return Ok(log);
        }
        let log = self.connection.with_retries(|| self.try_open(&hub)).await?;
        self.with_logs(|logs| Arc::clone(logs.entry(hub).or_insert(log)))
    }

    /// Makes one attempt to open a hub's log. Fails if the hub is lost.
    ///
    /// A command-line tool fails with `NoSuchHub` if the hub has no stream. A gateway creates the stream in
    /// that case. A gateway also checks that no other gateway set stores the hub, checks the stream's
    /// settings, and starts to maintain the log's high-water mark.
    async fn try_open(&self, hub: &HubName) -> Result<Arc<NatsLog>> {
        let kind = StreamKind::Hub(hub.clone());
        let info = match self.losses.check_hub(hub).await? {
            Some(info) => info,
            None if self.is_gateway => self.create(hub).await?,
            None => {
                let hub = hub.to_string();
                let directory = "NATS".to_owned();
                return Err(definite(StoreErrorCause::NoSuchHub { hub, directory }));
            }
        };
        if self.is_gateway {
            placement::check_only_copy(&self.connection, hub).await?;
        }
        let log = NatsLog::open(&self.connection, &kind, &info, &self.losses).await?;
        if self.is_gateway {
            kind.check(&self.connection.settings, &info)?;
            self.keys.write_high_water_mark(&kind, &log.fetcher).await?;
            tokio::spawn(
                self.keys
                    .clone()
                    .maintain_high_water_mark(kind, Arc::clone(&log.fetcher)),
            );
        }
        Ok(log)
    }

    /// Creates a hub's stream, unless the cluster has reached `hubs_max`. The stream's metadata records the
    /// current generation. Hubs whose streams have a lower generation count as lost.
    async fn create(&self, hub: &HubName) -> Result<StreamInfo> {
        placement::check_new_hub(&self.connection, hub).await?;
        let _guard = self.create_lock.lock().await;
        let hubs = Stream::hubs(&self.connection).await?;
        let hubs_max = self.connection.settings.hubs_max;
        if hubs.len() >= hubs_max && !hubs.contains(hub) {
            return Err(definite(StoreErrorCause::TooManyHubs(hubs_max)));
        }
        let generation = self.losses.generation().await?;
        StreamKind::Hub(hub.clone())
            .ensure_with_generation(&self.connection, generation)
            .await
    }

    async fn close_log(&self, hub: &HubName, log: &NatsLog) -> Result<()> {
        log.close().await?;
        if self.is_gateway {
            // Ignore a failure: the previous high-water mark is still a valid lower bound.
            let _ = self
                .keys
                .refresh_high_water_mark(&StreamKind::Hub(hub.clone()), &log.fetcher)
                .await;
        }
        Ok(())
    }

    /// Calls `action` with the open logs. Fails if the store is closed.
    fn with_logs<T>(
        &self,
        action: impl FnOnce(&mut HashMap<HubName, Arc<NatsLog>>) -> T,
    ) -> Result<T> {
        self.logs
            .lock()
            .as_mut()
            .map(action)
            .ok_or(definite(StoreErrorCause::Closed))
    }
}

impl Store for NatsStore {
    fn open(&self, hub: &HubName) -> BoxFuture<'_, Result<Arc<dyn Log>>> {
        self.open_log(hub.clone())
            .map(|log| Ok(log? as Arc<dyn Log>))
            .boxed()
    }

    fn close_hub(&self, hub: &HubName, _: Time) -> BoxFuture<'_, Result<()>> {
        let entry = self.with_logs(|logs| logs.remove_entry(hub));
        async move {
            let Some((hub, log)) = entry? else {
                return Ok(());
            };
            self.close_log(&hub, &log).await
        }
        .boxed()
    }

    fn remove(&self, hub: &HubName) -> BoxFuture<'_, Result<()>> {
        let hub = hub.clone();
        async move {
            self.close_hub(&hub, Time::default()).await?;
            let connection = &self.connection;
            let kind = StreamKind::Hub(hub.clone());
            let stream = kind.stream(connection);
            let info = connection
                .with_retries(|| stream.info_from_any_replica())
                .await?;
            let epoch = info.and_then(|info| layout::epoch_of(&info).ok());
            stream.delete().await?;
            let checkpoint_subjects =
                format!("{}.>", kind.checkpoint_subject(&connection.settings));
            StreamKind::Checkpoints
                .stream(connection)
                .purge(Some(&checkpoint_subjects), None)
                .await?;
            let page_subjects = format!("{}.>", kind.page_subject(&connection.settings));
            StreamKind::Pages
                .stream(connection)
                .purge(Some(&page_subjects), None)
                .await?;
            // As the last step, delete the hub's high-water mark and any record of lost history. While those
            // exist, gateways treat the hub as lost and do not recreate it, even if this removal is
            // interrupted.
            connection
                .with_retries(|| self.losses.retire(&hub, epoch))
                .await?;
            if !self.is_gateway {
                let unlist = || self.keys.update_restoring(|hubs| drop(hubs.remove(&hub)));
                connection.with_retries(unlist).await?;
            }
            Ok(())
        }
        .boxed()
    }

    fn exists(&self, hub: &HubName) -> BoxFuture<'_, Result<bool>> {
        let hub = hub.clone();
        let stream = StreamKind::Hub(hub.clone()).stream(&self.connection);
        async move {
            let _guard = self.lookup_permits.acquire().await;
            let attempt = || async {
                Ok(stream.info_from_any_replica().await?.is_some()
                    || self
                        .keys
                        .high_water_mark(&StreamKind::Hub(hub.clone()))
                        .await?
                        .is_some()
                    || self.losses.sync_hub(&hub).await?.is_some())
            };
            let exists = self.connection.with_retries(attempt).await?;
            if !exists {
                placement::check_new_hub(&self.connection, &hub).await?;
            }
            Ok(exists)
        }
        .boxed()
    }

    fn hubs(&self) -> BoxFuture<'_, Result<Vec<HubName>>> {
        async move {
            let (hubs_with_stream, hubs_with_mark, lost_hubs) = tokio::try_join!(
                Stream::hubs(&self.connection),
                self.keys.hubs(),
                self.losses.hubs()
            )?;
            let hubs: BTreeSet<_> = hubs_with_stream
                .into_iter()
                .chain(hubs_with_mark)
                .chain(lost_hubs)
                .collect();
            Ok(Vec::from_iter(hubs))
        }
        .boxed()
    }

    fn secret(&self) -> BoxFuture<'_, Result<[u8; 32]>> {
        self.connection.with_retries(|| self.keys.secret()).boxed()
    }

    fn check_space(&self) -> BoxFuture<'_, StoragePressure> {
        let space = &self.connection.space;
        async move {
            space.measure().await;
            let logs = self.logs.lock().clone().unwrap_or_default();
            let mut log_bytes = 0;
            for log in logs.values() {
                log_bytes += log.fetcher.state.lock().stream_bytes;
            }
            space.set_log_bytes(log_bytes);
            space.pressure()
        }
        .boxed()
    }

    fn space(&self) -> Option<Arc<StoreSpace>> {
        Some(self.connection.space.account())
    }

    fn capacity_bytes(&self) -> u64 {
        self.connection.space.capacity()
    }

    fn message_bytes_max(&self, hub: &HubName) -> usize {
        let log = self
            .logs
            .lock()
            .as_ref()
            .and_then(|logs| logs.get(hub).cloned());
        let delivery_bytes_max = log.map_or(usize::MAX, |log| log.delivery_bytes_max());
        let record_bytes_max = self.connection.client.max_payload().min(delivery_bytes_max);
        record_bytes_max
            .saturating_sub(RECORD_OVERHEAD_BYTES)
            .max(record_bytes_max / 4)
    }

    fn cluster(&self) -> Option<Arc<dyn Cluster>> {
        Some(Arc::clone(&self.cluster) as Arc<dyn Cluster>)
    }

    fn close(&self) -> BoxFuture<'_, Result<()>> {
        let logs = self.logs.lock().take().unwrap_or_default();
        async move {
            let close_logs = join_all(logs.iter().map(|(hub, log)| self.close_log(hub, log)));
            let refresh_mark = self.is_gateway.then(|| {
                self.keys.refresh_high_water_mark(
                    &StreamKind::Heartbeats,
                    &self.cluster.heartbeats.fetcher,
                )
            });
            // Ignore a failed update: the previous high-water mark is still a valid lower bound.
            let (results, _) = tokio::join!(close_logs, OptionFuture::from(refresh_mark));
            // Close the heartbeat log last, because the gateway stops answering probes when that log closes.
            // There is no need to wait for a heartbeat that is still being appended.
            self.cluster.heartbeats.abort();
            results.into_iter().collect()
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests;
