//! Keeps a record in NATS of the hubs that have lost history, so that such a hub stays out of service on all
//! gateways until an operator removes it. A loss is the disappearance or change of records that a log had
//! stored. Stopping a fetcher makes the log fail. The generation is a cluster-wide number that each hub's
//! stream records when it is created. Raising it marks all existing hubs as lost. The entries below are kept
//! in the key-value stream, where `ow` stands for the configured `nats_prefix`.
//!
//! | subject below `ow.keys` | content, little-endian | meaning |
//! |---|---|---|
//! | `lost.<hub>` | epoch u128, text | The hub's log was rolled back. The text describes how that was detected. |
//! | `generation` | u64 | Raised when the cluster stream (the heartbeat log) is rolled back. Hubs created in a lower generation are lost. |
//! | `retired.<epoch>` | nothing | An operator removed the log of this epoch, so its absence is not a loss. |
//!
//! A rollback may delete these entries too. Each gateway therefore remembers the lost hubs and the
//! generation, and writes them again if they vanish.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Buf;
use futures_util::future::join_all;
use oncewire_core::log::LogEpoch;
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::client::connection::Connection;
use super::client::stream::{Stream, StreamInfo};
use super::errors::{damaged, history_lost, strip_loss_advice};
use super::key_value::{KeyValueStore, defined_key, lost_key};
use super::layout::{StreamKind, epoch_of, generation_of};
use super::placement;
use super::records::fetcher::Fetcher;
use super::records::source::LogSource;
use crate::store::error::{Result, definite};
use crate::store::{StoreError, StoreErrorCause};

/// The interval at which a gateway synchronizes its known losses with those in NATS.
const SYNC_INTERVAL: Duration = Duration::from_secs(2);
const GENERATION_KEY: &str = "generation";
const CLUSTER_ROLLBACK_EVIDENCE: &str =
    "the cluster stream went back in time, so this log may have too";

/// Detects, records and shares the losses of history in one cluster.
pub struct LossTracker {
    connection: Arc<Connection>,
    keys: KeyValueStore,
    /// False for a command-line tool, which records nothing.
    is_gateway: bool,
    /// The highest generation seen.
    generation: AtomicU64,
    /// The generation when the cluster stream was last known to be intact. If this gateway finds a rollback
    /// and the generation in NATS is already higher than this one, another gateway has recorded that
    /// rollback, and the generation is not raised again.
    intact_generation: AtomicU64,
    /// The losses that this process has found or read.
    known_losses: Mutex<BTreeMap<HubName, Loss>>,
    /// The fetcher of each open hub, and the generation of its stream.
    open_fetchers: Mutex<BTreeMap<HubName, (Weak<Fetcher>, u64)>>,
}

/// A hub's loss of history: the epoch that it happened in, and how it was detected.
#[derive(Clone)]
struct Loss {
    epoch: LogEpoch,
    evidence: String,
}

impl LossTracker {
    pub fn new(connection: &Arc<Connection>, is_gateway: bool) -> Arc<Self> {
        Arc::new(Self {
            connection: Arc::clone(connection),
            keys: KeyValueStore::new(connection),
            is_gateway,
            generation: AtomicU64::new(0),
            intact_generation: AtomicU64::new(0),
            known_losses: Mutex::default(),
            open_fetchers: Mutex::default(),
        })
    }

    /// Returns the state of a hub's stream, or `None` if it has no stream. Fails with `HistoryLost` if a loss
    /// is recorded, or is found now.
    pub async fn check_hub(&self, hub: &HubName) -> Result<Option<StreamInfo>> {
        if let Some(loss) = self.sync_hub(hub).await? {
            return Err(loss);
        }
        let kind = StreamKind::Hub(hub.clone());
        let (epoch, error) = match self.check_high_water_mark(&kind).await? {
            Ok(Some(info)) if generation_of(&info) < self.generation().await? => {
                (epoch_of(&info)?, self.cluster_rollback_error(hub))
            }
            Ok(info) => return Ok(info),
            Err(loss) => loss,
        };
        self.record_hub(hub, epoch, &error).await;
        Err(error)
    }

    /// Raises the generation if the cluster stream was rolled back while no gateway ran, which its high-water
    /// mark reveals. Call it at startup.
    pub async fn check_cluster(&self) -> Result<()> {
        let generation = self.generation().await?;
        if let Err((_, error)) = self.check_high_water_mark(&StreamKind::Heartbeats).await? {
            tracing::error!(%error, "every hub may have lost history");
            self.raise_generation(generation).await?;
        }
        self.intact_generation
            .store(self.generation.load(Ordering::Relaxed), Ordering::Relaxed);
        Ok(())
    }

    /// Registers a hub's fetcher, so that it is stopped when another gateway records a loss that affects it.
    pub fn register_fetcher(&self, hub: &HubName, fetcher: &Arc<Fetcher>, info: &StreamInfo) {
        let mut open_fetchers = self.open_fetchers.lock();
        open_fetchers.retain(|_, (fetcher, _)| fetcher.strong_count() > 0);
        open_fetchers.insert(hub.clone(), (Arc::downgrade(fetcher), generation_of(info)));
    }

    /// Records the loss that stopped a fetcher. Does nothing for other errors, or in a command-line tool.
    pub async fn record(&self, kind: &StreamKind, fetcher: &Fetcher, error: &StoreError) {
        match kind {
            _ if !error.is_history_lost() || !self.is_gateway => {}
            StreamKind::Hub(hub) => self.record_hub(hub, fetcher.source.epoch, error).await,
            _ => self.record_cluster(error).await,
        }
    }

    /// Synchronizes losses with NATS until the fetcher of the cluster stream stops. Also sets
    /// `intact_generation` to the current generation whenever the fetcher has verified that the stream was
    /// not rolled back.
    pub async fn keep_in_sync(self: Arc<Self>, heartbeats: Arc<Fetcher>) {
        while timeout(SYNC_INTERVAL, heartbeats.stopped()).await.is_err() {
            if let Err(error) = self.sync().await {
                tracing::debug!(%error, "the recorded losses could not be read");
            }
            if heartbeats.is_verified() {
                self.intact_generation
                    .store(self.generation.load(Ordering::Relaxed), Ordering::Relaxed);
            }
        }
    }

    /// Returns the current generation, which new hubs are created in. If NATS holds a lower value than this
    /// process has seen, a gateway also writes the higher one back.
    pub async fn generation(&self) -> Result<u64> {
        let stored_generation = self.stored_generation().await?;
        let known_generation = self
            .generation
            .fetch_max(stored_generation, Ordering::Relaxed);
        if known_generation > stored_generation && self.is_gateway {
            self.keys
                .put(GENERATION_KEY, known_generation.to_le_bytes().to_vec())
                .await?;
        }
        Ok(known_generation.max(stored_generation))
    }

    /// Returns the hubs that have a recorded loss, or are being restored.
    pub async fn hubs(&self) -> Result<BTreeSet<HubName>> {
        let mut stored_hubs = self.keys.hubs_under("lost").await?;
        let restoring = self.connection.with_retries(|| self.keys.restoring());
        stored_hubs.extend(restoring.await?.into_keys());
        Ok(self
            .known_losses
            .lock()
            .keys()
            .cloned()
            .chain(stored_hubs)
            .collect())
    }

    /// Returns a description of each hub that has lost history, or may have.
    pub async fn problems(&self) -> Result<Vec<String>> {
        let mut losses = BTreeMap::new();
        let generation = self.generation().await?;
        if generation > 0 {
            for hub in Stream::hubs(&self.connection).await? {
                let info = self.stream_of(&hub).info_from_any_replica().await?;
                if info.is_some_and(|info| generation_of(&info) < generation) {
                    losses.insert(hub.clone(), self.cluster_rollback_error(&hub));
                }
            }
        }
        for hub in self.hubs().await? {
            if let Some(loss) = self.sync_hub(&hub).await? {
                losses.insert(hub, loss);
            }
        }
        Ok(losses
            .iter()
            .map(|(hub, loss)| format!("hub {hub}: {loss}"))
            .collect())
    }

    /// Returns the epochs of a hub's logs that are not retired, as far as its loss, its high-water mark and its stream name
    /// them. They differ only if one of those has been replaced, and the likeliest to be the newest is first.
    pub async fn epochs(&self, hub: &HubName) -> Result<Vec<LogEpoch>> {
        let loss = self.read_loss(hub).await?;
        let mark = self
            .keys
            .high_water_mark(&StreamKind::Hub(hub.clone()))
            .await?;
        let info = self.stream_of(hub).info_from_any_replica().await?;
        let named = [
            loss.map(|loss| loss.epoch),
            mark.map(|(epoch, _)| epoch),
            info.as_ref().map(epoch_of).transpose()?,
        ];
        let mut epochs = Vec::new();
        for epoch in named.into_iter().flatten() {
            if !epochs.contains(&epoch) && !self.is_retired(epoch).await? {
                epochs.push(epoch);
            }
        }
        Ok(epochs)
    }

    /// Clears the loss and the high-water mark of a hub whose stream an operator has deleted, so that the hub
    /// can be created again. `deleted_epoch` is the epoch that the stream had, or `None` if that is unknown.
    ///
    /// First marks `deleted_epoch`, and the epochs named in the loss and in the high-water mark, as retired.
    /// This keeps a gateway that still remembers the old log from treating the hub as lost.
    pub async fn retire(&self, hub: &HubName, deleted_epoch: Option<LogEpoch>) -> Result<()> {
        let kind = StreamKind::Hub(hub.clone());
        let mark_epoch = self
            .keys
            .high_water_mark(&kind)
            .await?
            .map(|(epoch, _)| epoch);
        let stored_epoch = self.read_loss(hub).await?.map(|loss| loss.epoch);
        let known_epoch = self.known_losses.lock().get(hub).map(|loss| loss.epoch);
        let epochs = [deleted_epoch, mark_epoch, stored_epoch, known_epoch]
            .into_iter()
            .flatten();
        for epoch in BTreeSet::from_iter(epochs.map(|epoch| epoch.0)) {
            self.keys
                .put(&retired_key(LogEpoch(epoch)), Vec::new())
                .await?;
            self.keys.delete(&defined_key(LogEpoch(epoch))).await?;
        }
        self.keys.delete_high_water_mark(&kind).await?;
        self.keys.delete(&lost_key(hub)).await?;
        self.known_losses.lock().remove(hub);
        Ok(())
    }

    /// Returns the hub's loss as a `HistoryLost` error, if one is recorded in NATS or in `known_losses`. Also
    /// brings the two in line:
    ///
    /// * A loss in a retired epoch is ignored, and removed from `known_losses`.
    /// * A loss that only NATS has is added to `known_losses`.
    /// * A loss that only `known_losses` has is written to NATS, except by a command-line tool.
    ///
    /// While the hub is being restored, this only returns an `Unfinished` error.
    pub async fn sync_hub(&self, hub: &HubName) -> Result<Option<StoreError>> {
        if let Some(replacement) = self.keys.restoring().await?.remove(hub) {
            let command = replacement.command;
            return Ok(Some(definite(StoreErrorCause::Unfinished { command })));
        }
        let known_loss = self.known_losses.lock().get(hub).cloned();
        let stored_loss = self.read_loss(hub).await?;
        for (loss, is_stored) in [(stored_loss, true), (known_loss, false)] {
            let Some(loss) = loss else { continue };
            if self.is_retired(loss.epoch).await? {
                self.known_losses
                    .lock()
                    .retain(|other, known| other != hub || known.epoch != loss.epoch);
                continue;
            }
            if is_stored {
                self.known_losses
                    .lock()
                    .entry(hub.clone())
                    .or_insert_with(|| loss.clone());
            } else if self.is_gateway {
                let bytes = [&loss.epoch.0.to_le_bytes(), loss.evidence.as_bytes()].concat();
                self.keys.put(&lost_key(hub), bytes).await?;
            }
            return Ok(Some(history_lost(
                &self.stream_of(hub).name,
                &loss.evidence,
            )));
        }
        Ok(None)
    }

    /// Stops the fetchers that a recorded loss affects, and stores the losses that only this gateway knows.
    /// Recreates the key-value stream if it is gone, and registers this gateway's list of sets again.
    async fn sync(&self) -> Result<()> {
        let keys = StreamKind::Keys.ensure(&self.connection).await?;
        let generation = self.generation().await?;
        for (hub, fetcher, hub_generation) in self.live_fetchers() {
            if hub_generation < generation {
                fetcher.report_loss(self.cluster_rollback_error(&hub));
            }
        }
        for hub in self.hubs().await? {
            // Get the fetcher before reading the loss. In between, an operator may clear the loss, and the
            // hub may be opened with a new log. The fetcher of that log must not be stopped for the old loss.
            let fetcher = self
                .open_fetchers
                .lock()
                .get(&hub)
                .and_then(|(fetcher, _)| fetcher.upgrade());
            if let Some(loss) = self.sync_hub(&hub).await?
                && let Some(fetcher) = fetcher
            {
                fetcher.report_loss(loss);
            }
        }
        placement::register(&self.connection, &keys).await
    }

    /// Compares a stream with its high-water mark. Returns one of:
    ///
    /// * `Ok(Ok(Some(info)))`: the stream's state. No loss was found.
    /// * `Ok(Ok(None))`: the stream does not exist, and that is no loss, because it has no mark or the mark's
    ///   epoch is retired.
    /// * `Ok(Err((epoch, error)))`: the log of `epoch` has lost history.
    /// * `Err(_)`: the check itself failed.
    async fn check_high_water_mark(
        &self,
        kind: &StreamKind,
    ) -> Result<Result<Option<StreamInfo>, (LogEpoch, StoreError)>> {
        // Read the mark first, so that the stream's state is at least as recent.
        let mark = self.keys.high_water_mark(kind).await?;
        let info = kind.stream(&self.connection).info().await?;
        // An unknown layout version is an ordinary error, not a loss.
        let stream_epoch = info.as_ref().map(epoch_of).transpose()?;
        let Some((epoch, known_sequence)) = mark.or(stream_epoch.map(|epoch| (epoch, 0))) else {
            return Ok(Ok(None));
        };
        let source = LogSource::new(&self.connection, kind, epoch);
        if source.check(info.as_ref(), known_sequence).is_ok() || self.is_retired(epoch).await? {
            return Ok(Ok(info));
        }
        match source.recheck_intact(known_sequence).await {
            Err(error) if error.is_history_lost() => Ok(Err((epoch, error))),
            info => Ok(Ok(Some(info?))),
        }
    }

    /// Records a hub's loss in `known_losses` and in NATS. If NATS does not accept the entry now, the next
    /// call of `sync` stores it. Does nothing unless `error` is `HistoryLost`.
    async fn record_hub(&self, hub: &HubName, epoch: LogEpoch, error: &StoreError) {
        let StoreErrorCause::HistoryLost {
            detail: evidence, ..
        } = &error.cause
        else {
            return;
        };
        let evidence = strip_loss_advice(evidence).to_owned();
        self.known_losses
            .lock()
            .insert(hub.clone(), Loss { epoch, evidence });
        if let Err(error) = self.connection.with_retries(|| self.sync_hub(hub)).await {
            tracing::warn!(%hub, %error, "a loss is not recorded in NATS yet: keep this gateway running");
        }
    }

    /// Handles a rollback of the cluster stream: stops the fetchers of all open hubs, and raises the
    /// generation. Returns only when the generation is stored and those fetchers have stopped, because the
    /// gateway exits afterwards.
    async fn record_cluster(&self, error: &StoreError) {
        tracing::error!(%error, "every hub may have lost history");
        let generation = self.intact_generation.load(Ordering::Relaxed);
        let fetchers = self.live_fetchers();
        for (hub, fetcher, _) in &fetchers {
            fetcher.report_loss(self.cluster_rollback_error(hub));
        }
        while let Err(error) = self
            .connection
            .with_retries(|| self.raise_generation(generation))
            .await
        {
            tracing::warn!(%error, "a loss is not recorded in NATS yet: keep this gateway running");
            sleep(SYNC_INTERVAL).await;
        }
        // Wait until each hub has recorded its own loss too. Raising the generation marks a hub as lost only
        // while its stream exists, and the rollback may have removed that stream.
        join_all(fetchers.iter().map(|(_, fetcher, _)| fetcher.stopped())).await;
    }

    /// Raises the generation above `old_generation`, unless another gateway has done so already, and deletes
    /// the cluster stream's high-water mark.
    async fn raise_generation(&self, old_generation: u64) -> Result<()> {
        if self.stored_generation().await? <= old_generation {
            // Use the Unix time, so that the new generation exceeds earlier ones even if the stored value was
            // lost in the rollback.
            let new_generation = UNIX_EPOCH
                .elapsed()
                .unwrap_or_default()
                .as_secs()
                .max(old_generation + 1);
            self.keys
                .put(GENERATION_KEY, new_generation.to_le_bytes().to_vec())
                .await?;
        }
        self.generation().await?;
        // Delete the outdated mark, or the next start would find the same loss again.
        self.keys
            .delete_high_water_mark(&StreamKind::Heartbeats)
            .await
    }

    async fn stored_generation(&self) -> Result<u64> {
        let Some(mut bytes) = self.keys.get(GENERATION_KEY).await? else {
            return Ok(0);
        };
        bytes
            .try_get_u64_le()
            .map_err(|_| self.too_short_error(GENERATION_KEY))
    }

    async fn read_loss(&self, hub: &HubName) -> Result<Option<Loss>> {
        let key = lost_key(hub);
        let Some(mut bytes) = self.keys.get(&key).await? else {
            return Ok(None);
        };
        let epoch = LogEpoch(
            bytes
                .try_get_u128_le()
                .map_err(|_| self.too_short_error(&key))?,
        );
        Ok(Some(Loss {
            epoch,
            evidence: String::from_utf8_lossy(&bytes).into_owned(),
        }))
    }

    async fn is_retired(&self, epoch: LogEpoch) -> Result<bool> {
        Ok(self.keys.get(&retired_key(epoch)).await?.is_some())
    }

    /// Returns each hub whose fetcher has not been dropped, with that fetcher and the generation of its
    /// stream.
    fn live_fetchers(&self) -> Vec<(HubName, Arc<Fetcher>, u64)> {
        let open_fetchers = self.open_fetchers.lock();
        open_fetchers
            .iter()
            .filter_map(|(hub, (fetcher, generation))| {
                Some((hub.clone(), fetcher.upgrade()?, *generation))
            })
            .collect()
    }

    fn stream_of(&self, hub: &HubName) -> Stream {
        StreamKind::Hub(hub.clone()).stream(&self.connection)
    }

    fn cluster_rollback_error(&self, hub: &HubName) -> StoreError {
        history_lost(&self.stream_of(hub).name, CLUSTER_ROLLBACK_EVIDENCE)
    }

    fn too_short_error(&self, key: &str) -> StoreError {
        damaged(
            &StreamKind::Keys.stream(&self.connection).name,
            format!("the entry {key} is too short"),
        )
    }
}

fn retired_key(LogEpoch(epoch): LogEpoch) -> String {
    format!("retired.{epoch:032x}")
}
