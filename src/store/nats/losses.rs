//! Records lost history in NATS, so that a hub stays out of service on all gateways until an operator removes
//! it.
//!
//! | subject below `ow.keys` | content, little-endian | meaning |
//! |---|---|---|
//! | `lost.<hub>` | epoch u128, text | The hub's log went back in time. The text is the evidence. |
//! | `generation` | u64 | Raised when the cluster stream is rolled back. Hubs of a lower one are lost. |
//! | `retired.<epoch>` | nothing | An operator removed the log of this epoch, so its absence is not a loss. |
//!
//! A rollback may delete these entries too. Each gateway therefore remembers them and writes them again if
//! they vanish.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Buf;
use futures_util::future::join_all;
use oncewire_protocol::log::LogEpoch;
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::connection::Connection;
use super::errors::{Result, damaged, evidence_of, history_lost};
use super::feed::Feed;
use super::keys::Keys;
use super::layout::{Kind, epoch_of, generation_of};
use super::settings::token;
use super::source::Source;
use super::stream::{Info, Stream};
use crate::store::{StoreError, StoreErrorCause};

/// The interval at which a gateway synchronizes its known losses with those in NATS.
const SYNC_INTERVAL: Duration = Duration::from_secs(2);
const GENERATION: &str = "generation";
const IN_DOUBT: &str = "the cluster stream went back in time, so this log may have too";

/// Detects, records and shares the losses of history in one cluster.
pub(super) struct Losses {
    connection: Arc<Connection>,
    keys: Keys,
    /// False for a tool, which records nothing.
    is_gateway: bool,
    /// The highest generation seen.
    generation: AtomicU64,
    /// The generation when the cluster stream was last known to be intact. If the stored one is higher,
    /// another gateway has already recorded the loss.
    intact_generation: AtomicU64,
    /// The losses that this process has found or read.
    known: Mutex<BTreeMap<HubName, Loss>>,
    /// The fetcher of each open hub, and the generation of its stream.
    open: Mutex<BTreeMap<HubName, (Weak<Feed>, u64)>>,
}

#[derive(Clone)]
struct Loss {
    epoch: LogEpoch,
    what: String,
}

impl Losses {
    pub fn new(connection: &Arc<Connection>, is_gateway: bool) -> Arc<Self> {
        Arc::new(Self {
            connection: Arc::clone(connection),
            keys: Keys::new(connection),
            is_gateway,
            generation: AtomicU64::new(0),
            intact_generation: AtomicU64::new(0),
            known: Mutex::default(),
            open: Mutex::default(),
        })
    }

    /// Returns a hub's stream, if it has one. Fails with `Lost` if a loss is recorded, or is found now.
    pub async fn check_hub(&self, hub: &HubName) -> Result<Option<Info>> {
        if let Some(loss) = self.sync_hub(hub).await? {
            return Err(loss);
        }
        let kind = Kind::Hub(hub.clone());
        let (epoch, error) = match self.check_note(&kind).await? {
            Ok(Some(info)) if generation_of(&info) < self.generation().await? => {
                (epoch_of(&info)?, self.in_doubt(hub))
            }
            Ok(info) => return Ok(info),
            Err(loss) => loss,
        };
        self.record_hub(hub, epoch, &error).await;
        Err(error)
    }

    /// Raises the generation if the cluster stream went back in time while no gateway ran.
    pub async fn check_cluster(&self) -> Result<()> {
        let generation = self.generation().await?;
        if let Err((_, error)) = self.check_note(&Kind::Beats).await? {
            tracing::error!(%error, "every hub may have lost history");
            self.raise_generation(generation).await?;
        }
        self.intact_generation.store(self.generation.load(Ordering::Relaxed), Ordering::Relaxed);
        Ok(())
    }

    /// Registers a hub's fetcher, so that it is stopped when another gateway records a loss that affects it.
    pub fn watch(&self, hub: &HubName, feed: &Arc<Feed>, info: &Info) {
        let mut open = self.open.lock();
        open.retain(|_, (feed, _)| feed.strong_count() > 0);
        open.insert(hub.clone(), (Arc::downgrade(feed), generation_of(info)));
    }

    /// Records the loss that stopped a fetcher. Other errors are ignored.
    pub async fn record(&self, kind: &Kind, feed: &Feed, error: &StoreError) {
        match kind {
            _ if !error.is_lost() || !self.is_gateway => {}
            Kind::Hub(hub) => self.record_hub(hub, feed.source.epoch, error).await,
            _ => self.record_cluster(error).await,
        }
    }

    /// Synchronizes losses with NATS until the fetcher of the cluster stream stops.
    pub async fn keep_in_sync(self: Arc<Self>, heartbeats: Arc<Feed>) {
        while timeout(SYNC_INTERVAL, heartbeats.until(|_| None::<()>)).await.is_err() {
            if let Err(error) = self.sync().await {
                tracing::debug!(%error, "the recorded losses could not be read");
            }
            if heartbeats.is_verified() {
                self.intact_generation.store(self.generation.load(Ordering::Relaxed), Ordering::Relaxed);
            }
        }
    }

    /// Returns the current generation, which new hubs are created in. Restores it in NATS if it was rolled
    /// back.
    pub async fn generation(&self) -> Result<u64> {
        let stored = self.stored_generation().await?;
        let known = self.generation.fetch_max(stored, Ordering::Relaxed);
        if known > stored && self.is_gateway {
            self.keys.put(GENERATION, known.to_le_bytes().to_vec()).await?;
        }
        Ok(known.max(stored))
    }

    /// Returns the hubs that have a recorded loss.
    pub async fn hubs(&self) -> Result<BTreeSet<HubName>> {
        let stored = self.keys.hubs_below("lost").await?;
        Ok(self.known.lock().keys().cloned().chain(stored).collect())
    }

    /// Returns a line for each hub that is lost or in doubt.
    pub async fn problems(&self) -> Result<Vec<String>> {
        let mut losses = BTreeMap::new();
        let generation = self.generation().await?;
        if generation > 0 {
            for hub in Stream::hubs(&self.connection).await? {
                let info = self.stream_of(&hub).info_of_anybody().await?;
                if info.is_some_and(|info| generation_of(&info) < generation) {
                    losses.insert(hub.clone(), self.in_doubt(&hub));
                }
            }
        }
        for hub in self.hubs().await? {
            losses.extend(self.sync_hub(&hub).await?.map(|loss| (hub, loss)));
        }
        Ok(losses.iter().map(|(hub, loss)| format!("hub {hub}: {loss}")).collect())
    }

    /// Clears the loss of a hub whose stream an operator has deleted. `deleted` is the epoch that the stream
    /// had.
    pub async fn retire(&self, hub: &HubName, deleted: Option<LogEpoch>) -> Result<()> {
        let kind = Kind::Hub(hub.clone());
        let noted = self.keys.note(&kind).await?.map(|(epoch, _)| epoch);
        let stored = self.stored(hub).await?.map(|loss| loss.epoch);
        let known = self.known.lock().get(hub).map(|loss| loss.epoch);
        let epochs = [deleted, noted, stored, known].into_iter().flatten().map(|epoch| epoch.0);
        for epoch in BTreeSet::from_iter(epochs) {
            self.keys.put(&retired_key(LogEpoch(epoch)), Vec::new()).await?;
        }
        self.keys.delete_note(&kind).await?;
        self.keys.delete(&lost_key(hub)).await?;
        self.known.lock().remove(hub);
        Ok(())
    }

    /// Returns the hub's recorded loss, and stores it if only this gateway knows it.
    pub async fn sync_hub(&self, hub: &HubName) -> Result<Option<StoreError>> {
        let known = self.known.lock().get(hub).cloned();
        let stored = self.stored(hub).await?;
        for (loss, is_stored) in [(stored, true), (known, false)] {
            let Some(loss) = loss else { continue };
            if self.is_retired(loss.epoch).await? {
                self.known.lock().retain(|other, known| other != hub || known.epoch != loss.epoch);
                continue;
            }
            if is_stored {
                self.known.lock().entry(hub.clone()).or_insert_with(|| loss.clone());
            } else if self.is_gateway {
                let bytes = [&loss.epoch.0.to_le_bytes(), loss.what.as_bytes()].concat();
                self.keys.put(&lost_key(hub), bytes).await?;
            }
            return Ok(Some(history_lost(&self.stream_of(hub).name, &loss.what)));
        }
        Ok(None)
    }

    async fn sync(&self) -> Result<()> {
        Kind::Keys.ensure(&self.connection).await?;
        let generation = self.generation().await?;
        for (hub, feed, _) in self.open_feeds().into_iter().filter(|open| open.2 < generation) {
            feed.report_loss(self.in_doubt(&hub));
        }
        for hub in self.hubs().await? {
            // Get the fetcher first, because one that is opened later may belong to the hub's next epoch.
            let feed = self.open.lock().get(&hub).and_then(|(feed, _)| feed.upgrade());
            if let Some((loss, feed)) = self.sync_hub(&hub).await?.zip(feed) {
                feed.report_loss(loss);
            }
        }
        Ok(())
    }

    /// Compares a stream with its note. The inner error is a loss, with the epoch that it happened in.
    async fn check_note(&self, kind: &Kind) -> Result<Result<Option<Info>, (LogEpoch, StoreError)>> {
        // Read the note first, so that the stream's state is at least as recent as the note.
        let note = self.keys.note(kind).await?;
        let info = kind.stream(&self.connection).info().await?;
        // A stream of another format is not a loss.
        let found = info.as_ref().map(epoch_of).transpose()?;
        let Some((epoch, known)) = note.or(found.map(|epoch| (epoch, 0))) else { return Ok(Ok(None)) };
        let source = Source::new(&self.connection, kind, epoch);
        if source.check(info.as_ref(), known).is_ok() || self.is_retired(epoch).await? {
            return Ok(Ok(info));
        }
        match source.confirm(known).await {
            Err(error) if error.is_lost() => Ok(Err((epoch, error))),
            info => Ok(Ok(Some(info?))),
        }
    }

    /// Records a hub's loss. If NATS does not accept the entry now, the next sync stores it.
    async fn record_hub(&self, hub: &HubName, epoch: LogEpoch, error: &StoreError) {
        let StoreErrorCause::Lost { what, .. } = &error.cause else { return };
        let what = evidence_of(what).to_owned();
        self.known.lock().insert(hub.clone(), Loss { epoch, what });
        if let Err(error) = self.connection.patiently(|| self.sync_hub(hub)).await {
            tracing::warn!(%hub, %error, "a loss is not recorded in NATS yet: keep this gateway running");
        }
    }

    /// Records a loss in the cluster stream. Returns only when it is stored, because the gateway exits
    /// afterwards.
    async fn record_cluster(&self, error: &StoreError) {
        tracing::error!(%error, "every hub may have lost history");
        let (generation, feeds) = (self.intact_generation.load(Ordering::Relaxed), self.open_feeds());
        for (hub, feed, _) in &feeds {
            feed.report_loss(self.in_doubt(hub));
        }
        while let Err(error) = self.connection.patiently(|| self.raise_generation(generation)).await {
            tracing::warn!(%error, "a loss is not recorded in NATS yet: keep this gateway running");
            sleep(SYNC_INTERVAL).await;
        }
        // Each hub records its own loss too, since the rollback may have removed its stream.
        join_all(feeds.iter().map(|(_, feed, _)| feed.until(|_| None::<()>))).await;
    }

    /// Raises the generation above `before`, unless another gateway has done so already.
    async fn raise_generation(&self, before: u64) -> Result<()> {
        if self.stored_generation().await? <= before {
            // The clock keeps it above generations that were lost together with the stream of keys.
            let next = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().max(before + 1);
            self.keys.put(GENERATION, next.to_le_bytes().to_vec()).await?;
        }
        self.generation().await?;
        // Otherwise the next start would find the same loss again.
        self.keys.delete_note(&Kind::Beats).await
    }

    async fn stored_generation(&self) -> Result<u64> {
        let Some(mut bytes) = self.keys.get(GENERATION).await? else { return Ok(0) };
        bytes.try_get_u64_le().map_err(|_| self.too_short(GENERATION))
    }

    async fn stored(&self, hub: &HubName) -> Result<Option<Loss>> {
        let key = lost_key(hub);
        let Some(mut bytes) = self.keys.get(&key).await? else { return Ok(None) };
        let epoch = LogEpoch(bytes.try_get_u128_le().map_err(|_| self.too_short(&key))?);
        Ok(Some(Loss { epoch, what: String::from_utf8_lossy(&bytes).into_owned() }))
    }

    async fn is_retired(&self, epoch: LogEpoch) -> Result<bool> {
        Ok(self.keys.get(&retired_key(epoch)).await?.is_some())
    }

    fn open_feeds(&self) -> Vec<(HubName, Arc<Feed>, u64)> {
        let open = self.open.lock();
        open.iter()
            .filter_map(|(hub, (feed, generation))| Some((hub.clone(), feed.upgrade()?, *generation)))
            .collect()
    }

    fn stream_of(&self, hub: &HubName) -> Stream {
        Kind::Hub(hub.clone()).stream(&self.connection)
    }

    fn in_doubt(&self, hub: &HubName) -> StoreError {
        history_lost(&self.stream_of(hub).name, IN_DOUBT)
    }

    fn too_short(&self, key: &str) -> StoreError {
        damaged(&Kind::Keys.stream(&self.connection).name, format!("the entry {key} is too short"))
    }
}

fn lost_key(hub: &HubName) -> String {
    format!("lost.{}", token(hub))
}

fn retired_key(LogEpoch(epoch): LogEpoch) -> String {
    format!("retired.{epoch:032x}")
}
