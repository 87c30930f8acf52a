//! Replaces hubs by ones that start from a checkpoint and pages, for restores and repairs.
//!
//! The subjects of checkpoints and pages contain their epoch. So the new hub is *staged* beside the old one, which stays
//! whole until the new one has been verified:
//!
//! 1. The hubs enter the list `restoring` of the key-value stream, which keeps them out of service.
//! 2. A hub's entry gets its new epoch, and the pages and the checkpoint are stored under that.
//! 3. The entry gets the first sequence of the new stream. This decides the replacement.
//! 4. The old epoch's data and stream are deleted. The new stream starts right after the checkpoint.
//! 5. The hubs leave the list, all at once.
//!
//! After an interruption, [`NatsStore::recover`] undoes step 2, or repeats step 4. A run that only seemed to have ended
//! finds at its next step that a later one has taken its hubs, and fails.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, TryFutureExt, ready};
use futures_util::stream::{self, StreamExt};
use oncewire_core::hub::{Hub, SpaceUse};
use oncewire_core::log::{BootId, LogEpoch, Offset, PageId, Time};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;

use super::NatsStore;
use super::checkpoints::CheckpointSets;
use super::client::connection::{Connection, REQUEST_TIMEOUT};
use super::client::failover;
use super::client::stream::Stream;
use super::definitions::DefinedMark;
use super::errors::transient;
use super::key_value::{KeyValueStore, Replacement, Restoring, defined_key};
use super::layout::{StreamKind, ensure_keys, epoch_of};
use super::log::NatsLog;
use super::losses::LossTracker;
use super::pages::Pages;
use super::records::read_cache::ReadCache;
use super::records::record_batch::{BatchHeader, EncodedRecords, offset_of, sequence_of};
use super::records::tail::Reader;
use super::settings::{NatsSettings, Timeouts};
use super::{placement, upgrade, validation};
use crate::store::error::{Result, definite};
use crate::store::{
    CheckpointChange, CheckpointStream, Log, LogReader, RESTORE_COMMAND, RestoreState,
    StoreErrorCause, Tail, steps,
};

impl NatsStore {
    /// Returns true if a gateway or a restore has used NATS with the prefix in `settings`. Creates nothing.
    ///
    /// # Errors
    /// Fails as [`Self::connect_to_restore`] does.
    pub async fn has_cluster(settings: NatsSettings) -> Result<bool> {
        let connection = open_connection(settings).await?;
        for kind in [StreamKind::Heartbeats, StreamKind::Keys] {
            let stream = kind.stream(&connection);
            let info = connection.with_retries(|| stream.info());
            if connection.unless_denied(info).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Connects as a command-line tool that replaces hubs. Like a gateway, it creates the missing streams that belong to
    /// no hub, and notices if the heartbeat log has been rolled back. Otherwise the next gateway would notice that, and
    /// take the new hubs for lost. New streams get as many replicas as the cluster's others have.
    ///
    /// # Errors
    /// `Unreachable` if NATS does not respond within 15 s. `Misconfigured` if a setting must be changed.
    pub async fn connect_to_restore(mut settings: NatsSettings) -> Result<Self> {
        let mut connection = open_connection(settings.clone()).await?;
        let heartbeats = StreamKind::Heartbeats.stream(&connection);
        let info = connection.with_retries(|| heartbeats.info());
        if let Some(info) = connection.unless_denied(info).await?
            && info.config.num_replicas != usize::from(settings.replicas)
        {
            settings.replicas = info.config.num_replicas as u8;
            connection = open_connection(settings).await?;
        }
        let prepare = Box::pin(Self::prepare_to_restore(Arc::clone(&connection)));
        connection.unless_denied(prepare).await
    }

    async fn prepare_to_restore(connection: Arc<Connection>) -> Result<Self> {
        let keys = connection.with_retries(|| ensure_keys(&connection));
        let keys = keys.await?;
        let check_gateways = || upgrade::check_no_old_gateways(&connection, &keys);
        connection.with_retries(check_gateways).await?;
        if keys.state.last_seq == 0 {
            // A gateway would take a stream that has entries, but no secret, for one that has lost it.
            let store = KeyValueStore::new(&connection);
            connection.with_retries(|| store.secret()).await?;
        }
        let register = || placement::register(&connection, &keys);
        connection.with_retries(register).await?;
        let ensure_checkpoints = || StreamKind::Checkpoints.ensure(&connection);
        connection.with_retries(ensure_checkpoints).await?;
        let losses = LossTracker::new(&connection, false);
        connection.with_retries(|| losses.check_cluster()).await?;
        let heartbeats = connection.with_retries(|| StreamKind::Heartbeats.ensure(&connection));
        let heartbeats = heartbeats.await?;
        Self::new(connection, &heartbeats, losses, false).await
    }

    /// Checks that the servers would accept a gateway with these settings, as far as they are known.
    ///
    /// # Errors
    /// `Misconfigured` if a server is too old, does not sync, or has too low a `max_payload`.
    pub async fn check_servers(&self) -> Result<()> {
        let problems = validation::survey(&self.connection).await.problems;
        let problem = problems.into_iter().find(|problem| !problem.is_transient());
        problem.map_or(Ok(()), Err)
    }

    /// Returns the hubs that are out of service because a command is replacing them.
    ///
    /// # Errors
    /// Fails if NATS does not respond.
    pub async fn replacements(&self) -> Result<BTreeMap<HubName, Replacement>> {
        self.connection.with_retries(|| self.keys.restoring()).await
    }

    /// Returns what has been done to each hub that is out of service.
    ///
    /// # Errors
    /// Fails if NATS does not respond.
    pub async fn restore_states(&self) -> Result<BTreeMap<HubName, RestoreState>> {
        let mut states = BTreeMap::new();
        for (hub, entry) in self.replacements().await? {
            let command = entry.command;
            let state = if command != RESTORE_COMMAND {
                RestoreState::AwaitsRepair { command }
            } else if entry.origin.is_some() {
                RestoreState::Changed
            } else if self.is_absent(&hub).await? {
                RestoreState::Absent
            } else {
                RestoreState::Unchanged
            };
            states.insert(hub, state);
        }
        Ok(states)
    }

    /// Returns true if NATS has no more of a hub than the empty stream of [`Self::reserve_streams`].
    async fn is_absent(&self, hub: &HubName) -> Result<bool> {
        let kind = StreamKind::Hub(hub.clone());
        let attempt = || async {
            let info = kind.stream(&self.connection).info().await?;
            let mark = self.keys.high_water_mark(&kind).await?;
            Ok(mark.is_none() && info.is_none_or(|info| info.state.last_seq == 0))
        };
        self.connection.with_retries(attempt).await
    }

    /// Takes hubs out of service, all at once. `command` is the subcommand of `oncewire log` that replaces them.
    ///
    /// # Errors
    /// Fails if NATS does not respond.
    pub async fn take_out_of_service(&self, hubs: &[HubName], command: &str) -> Result<()> {
        self.update_restoring(|restoring| {
            for hub in hubs {
                let is_listed = restoring.contains_key(hub);
                let entry = restoring.entry(hub.clone()).or_default();
                // A restore can be cancelled, so it must not hide that the hub waits for a repair.
                if !is_listed || command != RESTORE_COMMAND {
                    command.clone_into(&mut entry.command);
                }
                entry.run_id = self.run_id;
            }
        })
        .await?;
        steps::reach();
        Ok(())
    }

    /// Puts hubs back in service, all at once.
    ///
    /// # Errors
    /// Fails if NATS does not respond, or another run has taken one of the hubs.
    pub async fn return_to_service(&self, hubs: &[HubName]) -> Result<()> {
        steps::reach();
        let replacements = self.replacements().await?;
        for hub in hubs {
            self.require_own(replacements.get(hub))?;
        }
        self.update_restoring(|restoring| {
            restoring.retain(|hub, entry| entry.run_id != self.run_id || !hubs.contains(hub));
        })
        .await
    }

    /// Makes sure that no earlier change of this run to the list takes effect later. An abandoned [`Self::commit`]
    /// could otherwise decide for a staged hub that is being deleted.
    ///
    /// # Errors
    /// Fails if NATS does not respond.
    pub async fn fence_own_writes(&mut self) -> Result<()> {
        // NATS refuses a change that is based on an older version of the list, so any new version will do.
        let old_id = std::mem::replace(&mut self.run_id, rand::random());
        self.update_restoring(|restoring| {
            for entry in restoring.values_mut() {
                if entry.run_id == old_id {
                    entry.run_id = self.run_id;
                }
            }
        })
        .await
    }

    /// Deletes what has been staged or reserved for hubs that have not been replaced, and puts them back in service.
    ///
    /// # Errors
    /// Fails as [`Self::return_to_service`] does.
    pub async fn return_unchanged(&self, hubs: &[HubName]) -> Result<()> {
        for hub in hubs {
            self.recover(hub).await?;
            if self.is_absent(hub).await? {
                self.own_replacement(hub).await?;
                let stream = StreamKind::Hub(hub.clone()).stream(&self.connection);
                stream.delete().await?;
            }
        }
        self.return_to_service(hubs).await
    }

    /// Opens the log that a hub's stream has, even if the hub is out of service. Returns `None` if it has no stream.
    ///
    /// # Errors
    /// Fails if NATS does not respond, or the stream is not one that this build can read.
    pub async fn open_stored(&self, hub: &HubName) -> Result<Option<StoredHub>> {
        let kind = StreamKind::Hub(hub.clone());
        let connection = &self.connection;
        let open = || async {
            let Some(info) = kind.stream(connection).info().await? else {
                return Ok(None);
            };
            let log = NatsLog::open(connection, &kind, &info, &self.losses).await?;
            Ok(Some(StoredHub {
                log,
                requested_pages: Mutex::default(),
                cache: Arc::default(),
            }))
        };
        connection.with_retries(open).await
    }

    /// Returns true if the account requires a `max_bytes` for each stream, which NATS then sets aside.
    pub async fn limits_each_stream(&self) -> bool {
        self.connection.space.measure_account().await;
        self.connection.space.stream_budget().is_some()
    }

    /// Creates the stream of pages, unless it exists.
    ///
    /// # Errors
    /// Fails if NATS does not respond, or refuses the stream.
    pub async fn ensure_pages(&self) -> Result<()> {
        let ensure = || StreamKind::Pages.ensure(&self.connection);
        self.connection.with_retries(ensure).await.map(drop)
    }

    /// Returns the bytes of pages and checkpoints that fit without using the reserve, under the limits that are known.
    pub async fn room(&self) -> u64 {
        let connection = &self.connection;
        // The account says whether the streams' own limits are measured.
        connection.space.measure_account().await;
        connection.space.measure_all().await;
        let report = connection.space.account().report();
        let shared_room = report.shared.room(SpaceUse::Publish);
        shared_room.min(report.pages.room(SpaceUse::Delivery))
    }

    /// Where NATS sets aside the `max_bytes` of each stream, gives an empty one to each of `hubs` that has none. Its
    /// successor is then sure of that space. The hubs must be out of service.
    ///
    /// # Errors
    /// Fails if NATS refuses one.
    pub async fn reserve_streams(&self, hubs: &[HubName]) -> Result<()> {
        let connection = &self.connection;
        if !self.limits_each_stream().await {
            return Ok(());
        }
        let existing = Stream::hubs(connection).await?;
        for hub in hubs.iter().filter(|hub| !existing.contains(hub)) {
            let kind = StreamKind::Hub(hub.clone());
            connection.with_retries(|| kind.ensure(connection)).await?;
        }
        Ok(())
    }

    /// Begins to replace a hub that is out of service. The new hub's checkpoint will cover the offsets before `end`.
    ///
    /// # Errors
    /// Fails if NATS does not respond.
    pub async fn stage(&self, hub: &HubName, end: Offset) -> Result<StagedHub> {
        let epoch = LogEpoch(rand::random());
        self.update_replacement(hub, |entry| entry.epoch = Some(epoch.0))
            .await?;
        let connection = &self.connection;
        let kind = StreamKind::Hub(hub.clone());
        let [checkpoint_subject, page_subject] = kind.epoch_subjects(&connection.settings, epoch);
        let checkpoints = StreamKind::Checkpoints.stream(connection);
        Ok(StagedHub {
            hub: hub.clone(),
            first_sequence: sequence_of(end) + 1,
            checkpoint_sets: Arc::new(CheckpointSets::new(checkpoints, checkpoint_subject)),
            defined_mark: DefinedMark::new(connection, epoch),
            pages: Arc::new(Pages::new(connection, page_subject)),
        })
    }

    /// Replaces a hub by `staged`, whose pages and checkpoint must be complete. It stays out of service, and its
    /// [`Replacement`] remembers `origin`.
    ///
    /// # Errors
    /// Fails if NATS does not respond, or refuses the new stream. Call [`Self::recover`] later then.
    pub async fn commit(&self, staged: StagedHub, origin: &str) -> Result<()> {
        self.update_replacement(&staged.hub, |entry| {
            entry.first_sequence = Some(staged.first_sequence);
            entry.origin = Some(origin.to_owned());
        })
        .await?;
        self.recover(&staged.hub).await
    }

    /// Completes a hub's replacement if that has been decided. Otherwise deletes whatever has been staged.
    ///
    /// # Errors
    /// Fails as [`Self::commit`] does.
    pub async fn recover(&self, hub: &HubName) -> Result<()> {
        let replacement = self.own_replacement(hub).await?;
        let Some(epoch) = replacement.epoch.map(LogEpoch) else {
            return Ok(());
        };
        let Some(first_sequence) = replacement.first_sequence else {
            return self.delete_epoch(hub, epoch).await;
        };
        self.delete_all_but(hub, epoch).await?;
        let start = || self.start_stream(hub, epoch, first_sequence);
        self.connection.with_retries(start).await?;
        self.update_replacement(hub, |entry| {
            entry.epoch = None;
            entry.first_sequence = None;
        })
        .await
    }

    /// Deletes all that a hub has in other epochs than `kept`, and any record of its loss.
    async fn delete_all_but(&self, hub: &HubName, kept: LogEpoch) -> Result<()> {
        let connection = &self.connection;
        let stream = StreamKind::Hub(hub.clone()).stream(connection);
        let info = connection.with_retries(|| stream.info_from_any_replica());
        let stream_epoch = info.await?.and_then(|info| epoch_of(&info).ok());
        if stream_epoch == Some(kept) {
            return Ok(());
        }
        for epoch in connection.with_retries(|| self.losses.epochs(hub)).await? {
            self.delete_epoch(hub, epoch).await?;
        }
        // This comes before the stream is deleted, which may be all that names its epoch.
        self.own_replacement(hub).await?;
        let retire = || self.losses.retire(hub, stream_epoch);
        connection.with_retries(retire).await?;
        steps::reach();
        self.own_replacement(hub).await?;
        stream.delete().await
    }

    /// Deletes a hub's checkpoints and pages of one epoch.
    async fn delete_epoch(&self, hub: &HubName, epoch: LogEpoch) -> Result<()> {
        let connection = &self.connection;
        let subjects = StreamKind::Hub(hub.clone()).epoch_subjects(&connection.settings, epoch);
        let kinds = [StreamKind::Checkpoints, StreamKind::Pages];
        for (kind, subject) in kinds.into_iter().zip(subjects) {
            steps::reach();
            self.own_replacement(hub).await?;
            let filter = format!("{subject}.>");
            kind.stream(connection).purge(Some(&filter), None).await?;
        }
        self.keys.delete(&defined_key(epoch)).await
    }

    /// Creates a hub's stream, with its first record and its high-water mark. Does not retry.
    async fn start_stream(&self, hub: &HubName, epoch: LogEpoch, sequence: u64) -> Result<()> {
        let connection = &self.connection;
        let kind = StreamKind::Hub(hub.clone());
        let generation = self.losses.generation().await?;
        steps::reach();
        let info = kind.create_in(connection, epoch, generation, Some(sequence));
        let info = info.await?;
        if epoch_of(&info)? != epoch {
            return Err(transient("the old stream has not been deleted yet"));
        }
        steps::reach();
        // A stream that has a sequence but no message looks purged.
        if info.state.messages == 0 {
            let subject = kind.subject(&connection.settings, epoch);
            let publish = connection.publish(&subject, None, first_batch(), REQUEST_TIMEOUT);
            publish.await?;
        }
        steps::reach();
        self.keys.put_high_water_mark(&kind, epoch, sequence).await
    }

    async fn update_restoring(&self, update: impl Fn(&mut Restoring)) -> Result<()> {
        let attempt = || self.keys.update_restoring(&update);
        self.connection.with_retries(attempt).await
    }

    async fn update_replacement(
        &self,
        hub: &HubName,
        update: impl Fn(&mut Replacement),
    ) -> Result<()> {
        steps::reach();
        self.update_restoring(|restoring| {
            if let Some(entry) = restoring.get_mut(hub)
                && entry.run_id == self.run_id
            {
                update(entry);
            }
        })
        .await?;
        self.own_replacement(hub).await.map(drop)
    }

    /// Returns a hub's entry in the list. Fails if another run has taken the hub.
    async fn own_replacement(&self, hub: &HubName) -> Result<Replacement> {
        self.require_own(self.replacements().await?.get(hub))
            .cloned()
    }

    fn require_own<'a>(&self, entry: Option<&'a Replacement>) -> Result<&'a Replacement> {
        let own_entry = entry.filter(|entry| entry.run_id == self.run_id);
        own_entry.ok_or(definite(StoreErrorCause::TakenOver))
    }
}

async fn open_connection(settings: NatsSettings) -> Result<Arc<Connection>> {
    let open = Box::pin(Connection::open(settings, Timeouts::default(), false));
    let connection = Arc::new(open.await?);
    let heartbeats = StreamKind::Heartbeats.name(&connection.settings);
    failover::spawn(&connection, heartbeats);
    Ok(connection)
}

/// Returns a record batch that changes nothing in a hub without sessions and gateways.
fn first_batch() -> Bytes {
    let record = Hub::booted_record(BootId(rand::random()), Time(0), false);
    let header = BatchHeader {
        batcher_id: rand::random(),
        number: 1,
        previous_sequence: 0,
    };
    header.encode(&[EncodedRecords::new(&[Arc::new(record)]).as_bytes()])
}

/// A hub's log in NATS, for a reader that copies it while gateways may be serving it.
pub struct StoredHub {
    log: Arc<NatsLog>,
    /// The pages that have been asked for.
    requested_pages: Mutex<BTreeSet<PageId>>,
    cache: Arc<Mutex<ReadCache>>,
}

impl StoredHub {
    /// Returns the log's epoch.
    pub fn epoch(&self) -> LogEpoch {
        self.log.fetcher.source.epoch
    }

    /// Returns the size of the log's stream, in bytes.
    pub fn stream_bytes(&self) -> u64 {
        self.log.fetcher.state.lock().stream_bytes
    }
}

impl LogReader for StoredHub {
    fn checkpoints(&self) -> CheckpointStream {
        self.log.load_checkpoints("")
    }

    fn records(&self, from: Offset) -> Tail {
        let reader = Reader::new(Arc::clone(&self.log.fetcher), from);
        reader.with_cache(Arc::clone(&self.cache)).into_stream()
    }

    /// Workers make pages vanish all the time. So only a page that is asked for again is worth an election, in which
    /// another replica may come up with it.
    fn page(&self, id: PageId) -> BoxFuture<'static, Result<Option<Bytes>>> {
        let is_repeated = !self.requested_pages.lock().insert(id);
        if is_repeated {
            return self.log.read_page(id);
        }
        let pages = Arc::clone(&self.log.pages);
        async move { pages.read_from_leader(id).await }.boxed()
    }

    fn end_offset(&self) -> BoxFuture<'static, Result<Offset>> {
        self.log.fetch_end()
    }
}

/// The next epoch of a hub, before it has a stream. As a [`LogReader`], it shows what a gateway will find.
pub struct StagedHub {
    hub: HubName,
    first_sequence: u64,
    checkpoint_sets: Arc<CheckpointSets>,
    defined_mark: DefinedMark,
    pages: Arc<Pages>,
}

impl StagedHub {
    /// Returns the offset of the new log's first record. The checkpoint must cover exactly the offsets before it.
    pub fn first_offset(&self) -> Offset {
        offset_of(self.first_sequence)
    }

    /// Stores pages.
    ///
    /// # Errors
    /// Fails if NATS does not respond, or is full.
    pub async fn write_pages(&self, pages: Vec<(PageId, Bytes)>) -> Result<()> {
        steps::reach();
        self.pages.write(pages).await
    }

    /// Stores all parts of the checkpoint.
    ///
    /// # Errors
    /// Fails if NATS does not respond, or is full.
    pub async fn write_checkpoint(&self, parts: Vec<CheckpointChange>) -> Result<()> {
        steps::reach();
        let defined_end = DefinedMark::value_of(&parts);
        // Write with the term 0, so that any leader's checkpoint replaces this one.
        self.checkpoint_sets.write(Offset(0), parts).await?;
        if let Some(end) = defined_end {
            self.defined_mark.write(end).await?;
        }
        Ok(())
    }
}

impl LogReader for StagedHub {
    fn checkpoints(&self) -> CheckpointStream {
        let checkpoint_sets = Arc::clone(&self.checkpoint_sets);
        let load = async move { checkpoint_sets.load_newest().await };
        load.map_ok(Vec::from_iter).into_stream().boxed()
    }

    fn records(&self, _: Offset) -> Tail {
        stream::empty().boxed()
    }

    fn page(&self, id: PageId) -> BoxFuture<'static, Result<Option<Bytes>>> {
        let pages = Arc::clone(&self.pages);
        async move { pages.read(id).await }.boxed()
    }

    fn end_offset(&self) -> BoxFuture<'static, Result<Offset>> {
        ready(Ok(self.first_offset())).boxed()
    }
}
