//! `oncewire log restore`: copies the hubs of a data directory into another one, or into NATS.
//!
//! The hubs go out of service before anything slow is done, so that no gateway opens one empty after a kill. Then the
//! backup is read and checked. After a failure or a stop signal, [`Target::abandon`] decides which of them return.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use indicatif::HumanBytes;
use oncewire::config::Config;
use oncewire::engine::wall_clock;
use oncewire::gateway::nats_settings;
use oncewire::store::{
    DiskRestore, HubReport, LogReader, NatsStore, OfflineLog, OfflineStore, RESTORE_COMMAND,
    ScanItem, Store as _, StoreError, StoreErrorCause,
};
use oncewire_core::hub::{FoundRevocations, StoredParts};
use oncewire_core::log::{CheckpointChange, LogEpoch, Offset, Time};
use oncewire_protocol::wire::HubName;
use tokio::sync::oneshot;

use super::export::Source;
use super::fold::{fold_hub, is_damage, verify_hub};
use super::replace::{Needs, origin_of, replace};
use super::unfinished::Target;
use crate::failure::print;
use crate::process::signals::{StopRequest, Stopped};
use crate::progress::PolledBar;

const NOTHING_RESTORED: &str = "nothing is restored";
const LAST_STEP_FAILED: &str = "the hubs are written, but may be out of service until this command is run again without --replace";

/// One run of the command.
pub(super) struct Restore<'a> {
    backup: Arc<OfflineStore>,
    from: &'a Path,
    hubs: Vec<HubName>,
    may_replace: bool,
}

/// A hub of a data directory whose files can be opened.
struct HubFiles {
    name: HubName,
    log: OfflineLog,
    epoch: LogEpoch,
    report: HubReport,
}

impl<'a> Restore<'a> {
    /// Opens the data directory `from`, to restore the hub `hub_filter`, or all hubs.
    pub fn open(from: &'a Path, hub_filter: Option<&HubName>, may_replace: bool) -> Result<Self> {
        let backup = match OfflineStore::open(from) {
            // The store's own messages for these errors would point to the wrong flag.
            Err(StoreError {
                cause: StoreErrorCause::NoDirectory(_) | StoreErrorCause::NotDataDirectory(_),
                ..
            }) => bail!(
                "{} is neither a backup nor a data directory: check --from",
                from.display()
            ),
            outcome => outcome?,
        };
        let hubs = backup.hubs(hub_filter)?;
        if hubs.is_empty() {
            bail!("{} has no hubs", from.display());
        }
        Ok(Self {
            backup: Arc::new(backup),
            from,
            hubs,
            may_replace,
        })
    }

    pub fn hubs(&self) -> &[HubName] {
        &self.hubs
    }

    /// Without `--replace`, limits this run to the hubs that an earlier one has left unfinished, if there are any. The
    /// others may have been in service since, and have taken messages that the backup lacks.
    fn keep_to_unfinished(&mut self, is_unfinished: impl Fn(&HubName) -> bool) {
        if self.may_replace || !self.hubs.iter().any(&is_unfinished) {
            return;
        }
        for hub in std::mem::take(&mut self.hubs) {
            if is_unfinished(&hub) {
                self.hubs.push(hub);
            } else {
                let _ = print(&format!(
                    "hub {hub}: left as it is, because this run only finishes an interrupted restore"
                ));
            }
        }
    }

    /// Restores the hubs into the data directory `path`.
    pub async fn write_to_disk(&mut self, path: &Path) -> Result<()> {
        if DiskRestore::would_overwrite_backup(path, &self.hubs) {
            bail!(
                "{NOTHING_RESTORED}, because the target {} is a backup that no gateway has used. Check that --from \
                 names the backup, and --data-dir the directory to overwrite",
                path.display()
            );
        }
        let mut target = DiskRestore::open(path)?;
        let existing = target.store().hubs(None)?;
        let unfinished = target.restore_states()?;
        self.keep_to_unfinished(|hub| unfinished.contains_key(hub));
        let mut in_service = self.hubs.clone();
        in_service.retain(|hub| !unfinished.contains_key(hub));
        let mut occupied = Vec::new();
        for hub in &in_service {
            if !self.may_replace
                && existing.contains(hub)
                && has_files_with_data(&target, hub).await?
            {
                occupied.push(hub.as_str());
            }
        }
        refuse_occupied(&occupied)?;
        let stop = StopRequest::listen()?;
        let mut is_writing = false;
        target.take_out_of_service(&self.hubs)?;
        let work = Box::pin(async {
            let sources = self.check_for_disk(&target).await?;
            is_writing = true;
            for source in &sources {
                let outcome = self.copy_to_disk(source, &mut target, &stop).await;
                report(&source.name, outcome)?;
            }
            Ok(())
        });
        if let Err(error) = stop.run(work).await {
            let may_open_empty = may_open_empty(&in_service, is_writing, &error);
            let target = Target::Disk(&mut target);
            return Err(target.abandon(&self.hubs, may_open_empty, error).await);
        }
        target
            .return_to_service(&self.hubs)
            .context(LAST_STEP_FAILED)
    }

    /// Returns the hubs in the order in which to copy them, if the volume can take them.
    async fn check_for_disk(&self, target: &DiskRestore) -> Result<Vec<HubFiles>> {
        let mut sources = self.verify_backup().await?;
        // Hubs that shrink come first, because the others may need their space.
        sources.sort_by_cached_key(|hub| hub.report.copy_bytes() > target.used_bytes(&hub.name));
        let bytes = sources.iter().map(|hub| hub.report.copy_bytes()).sum();
        let room = target.room(&self.hubs);
        if bytes > room {
            bail!(
                "this needs {}, but the volume has room for only {} besides its reserve",
                HumanBytes(bytes),
                HumanBytes(room)
            );
        }
        Ok(sources)
    }

    async fn copy_to_disk(
        &self,
        source: &HubFiles,
        target: &mut DiskRestore,
        stop: &StopRequest,
    ) -> Result<String> {
        let hub = &source.name;
        let mut export = source.to_source().fold().await?;
        let revocations = find_revocations(target, hub)?;
        export.add_revocations(&revocations);
        // The old hub's revocations must outlast a kill that follows its removal.
        let note = BASE64_STANDARD.encode(revocations.to_checkpoint().encode());
        stop.check()?;
        target.remove_hub(hub, note)?;
        let mut end = source.report.end;
        let checkpoint = if end > Offset(0) {
            let from = self.backup.hub_path(hub);
            let _progress = PolledBar::for_copy("copying", &from, &target.store().hub_path(hub));
            target.copy_hub(hub, &self.backup, stop.flag())?;
            export.into_checkpoint()
        } else {
            // A checkpoint must cover at least one offset.
            end = Offset(1);
            export.into_checkpoint_before(end, wall_clock())
        };
        let parts = checkpoint
            .into_iter()
            .map(CheckpointChange::with_string_key);
        target.finish_hub(hub, source.epoch, end, &Vec::from_iter(parts))?;
        let verify = async { HubFiles::open(target.store(), hub)?.verify().await };
        verify.await.context("the copy is damaged")
    }

    /// Restores the hubs into the NATS cluster that `config` names, except those of other sets of gateways.
    pub async fn write_to_nats(&mut self, config: &Config, may_drop_retained: bool) -> Result<()> {
        let mut store = NatsStore::connect_to_restore(nats_settings(config)).await?;
        require_no_gateways(&store).await?;
        store.check_servers().await?;
        self.leave_out_other_sets(&store).await?;
        let unfinished = store.replacements().await?;
        let is_resumed = |hub: &HubName| {
            let earlier = unfinished.get(hub);
            earlier.is_some_and(|earlier| earlier.command == RESTORE_COMMAND)
        };
        self.keep_to_unfinished(is_resumed);
        let mut occupied = Vec::new();
        for hub in &self.hubs {
            if !self.may_replace
                && !is_resumed(hub)
                && store.exists(hub).await?
                && has_stream_with_data(&store, hub).await?
            {
                occupied.push(hub.as_str());
            }
        }
        refuse_occupied(&occupied)?;
        self.check_hub_count(&store, config).await?;
        let mut in_service = self.hubs.clone();
        in_service.retain(|hub| !unfinished.contains_key(hub));
        let stop = StopRequest::listen()?;
        let mut is_writing = false;
        // A signal must not interrupt this write, which could then take effect after the command has ended.
        let taken = store.take_out_of_service(&self.hubs, RESTORE_COMMAND).await;
        let work = Box::pin(async {
            taken?;
            let sources = self.check_for_nats(&store, may_drop_retained).await?;
            is_writing = true;
            for source in &sources {
                let outcome = replace(&store, source.to_source(), &[], None).await;
                report(&source.name, outcome)?;
            }
            Ok(())
        });
        if let Err(error) = stop.run(work).await {
            let may_open_empty = may_open_empty(&in_service, is_writing, &error);
            let target = Target::Nats(&mut store);
            return Err(target.abandon(&self.hubs, may_open_empty, error).await);
        }
        store
            .return_to_service(&self.hubs)
            .await
            .context(LAST_STEP_FAILED)
    }

    async fn leave_out_other_sets(&mut self, store: &NatsStore) -> Result<()> {
        for hub in std::mem::take(&mut self.hubs) {
            let Err(error) = store.exists(&hub).await else {
                self.hubs.push(hub);
                continue;
            };
            let Some(set) = error.other_set() else {
                return Err(error.into());
            };
            let _ = print(&format!(
                "hub {hub}: left out: {error}. Restore it with --nats-prefix {set}"
            ));
        }
        if self.hubs.is_empty() {
            bail!("{NOTHING_RESTORED}, because no hub belongs to this set");
        }
        Ok(())
    }

    async fn check_hub_count(&self, store: &NatsStore, config: &Config) -> Result<()> {
        let mut others = store.hubs().await?;
        others.retain(|hub| !self.hubs.contains(hub));
        let count = others.len() + self.hubs.len();
        if count > config.cluster_hubs_max() {
            bail!("the cluster would have {count} hubs: raise hubs_max");
        }
        Ok(())
    }

    /// Returns the hubs that have yet to be copied, if NATS can take them.
    async fn check_for_nats(&self, store: &NatsStore, may_drop: bool) -> Result<Vec<HubFiles>> {
        // Check again, because a gateway may have started meanwhile and opened a hub.
        require_no_gateways(store).await?;
        let replacements = store.replacements().await?;
        let mut sources = Vec::new();
        let mut needs = Needs::default();
        let mut is_allowed = true;
        for source in self.verify_backup().await? {
            let hub = &source.name;
            store.recover(hub).await?;
            // NATS may have no room for a second copy of what an interrupted run has finished.
            let origin = replacements
                .get(hub)
                .and_then(|entry| entry.origin.as_ref());
            if origin == Some(&origin_of(source.epoch, source.report.end)) {
                report(hub, Ok("by an earlier run".to_owned()))?;
                continue;
            }
            let export = source.to_source().fold().await?;
            let now = store.now().await?;
            is_allowed &= source
                .to_source()
                .check_retained(&export, may_drop, now)
                .await?;
            let outcome = needs.add(store, source.to_source(), export).await;
            outcome.with_context(|| format!("hub {hub}"))?;
            sources.push(source);
        }
        if !is_allowed {
            bail!("messages would be left out");
        }
        needs.prepare(store).await?;
        needs.check_room(store.room().await)?;
        store.reserve_streams(&self.hubs).await?;
        Ok(sources)
    }

    /// Verifies all hubs. The error names each one that can't be restored.
    async fn verify_backup(&self) -> Result<Vec<HubFiles>> {
        let mut sources = Vec::new();
        let mut problems = Vec::new();
        for hub in &self.hubs {
            match self.verify_source(hub.clone()).await {
                Ok(source) => sources.push(source),
                Err(error) => problems.push(format!("hub {hub}: {error:#}")),
            }
        }
        if !problems.is_empty() {
            bail!(
                "{} is incomplete or damaged:\n  {}\nAn intact hub can be restored with --hub. If there is no better \
                 copy of a damaged one, `oncewire log repair` on this one may help",
                self.from.display(),
                problems.join("\n  ")
            );
        }
        Ok(sources)
    }

    async fn verify_source(&self, hub: HubName) -> Result<HubFiles> {
        // Reading a large hub takes minutes. After a signal, the runtime would wait for a thread of its own.
        let backup = Arc::clone(&self.backup);
        let (sender, receiver) = oneshot::channel();
        std::thread::Builder::new()
            .spawn(move || drop(sender.send(HubFiles::open(&backup, &hub))))?;
        let source = receiver.await??;
        source.verify().await?;
        Ok(source)
    }
}

impl HubFiles {
    fn open(store: &OfflineStore, hub: &HubName) -> Result<Self> {
        let report = store.scan(hub, |_| {});
        let Some(epoch) = report.epoch.filter(|_| report.can_open) else {
            let problems = Vec::from_iter(report.problems.iter().map(ToString::to_string));
            bail!("{}", problems.join("; "));
        };
        Ok(Self {
            name: hub.clone(),
            log: store.log(hub, &report),
            epoch,
            report,
        })
    }

    /// Checks that a gateway could start the hub, and that its subscriptions lack nothing. Describes its contents.
    async fn verify(&self) -> Result<String> {
        let verified = verify_hub(&self.log).await?;
        if let Some(loss) = verified.losses.first() {
            bail!("{loss}");
        }
        Ok(verified.contents)
    }

    fn to_source(&self) -> Source<'_> {
        Source {
            hub: &self.name,
            log: &self.log,
            epoch: self.epoch,
        }
    }
}

/// Returns the hubs that return to service after `error` even if the target lacks them. A failed check leaves the
/// target as this run has found it, with the hubs `in_service`. After anything else, the operator has to decide.
fn may_open_empty<'a>(
    in_service: &'a [HubName],
    is_writing: bool,
    error: &anyhow::Error,
) -> &'a [HubName] {
    if is_writing || error.is::<Stopped>() {
        return &[];
    }
    in_service
}

/// Prints that a hub has been restored, or else fails.
fn report(hub: &HubName, outcome: Result<String>) -> Result<()> {
    let summary = outcome.with_context(|| format!("hub {hub}"))?;
    // A failure to print must not abort the restore.
    let _ = print(&format!("hub {hub}: restored, {summary}"));
    Ok(())
}

fn refuse_occupied(hubs: &[&str]) -> Result<()> {
    if hubs.is_empty() {
        return Ok(());
    }
    bail!(
        "{NOTHING_RESTORED}, because these hubs have data: {}. Add --replace to overwrite them, or choose another with --hub",
        hubs.join(", ")
    )
}

async fn require_no_gateways(store: &NatsStore) -> Result<()> {
    if store.has_gateways().await {
        bail!("a gateway is connected to this cluster: stop all gateways first");
    }
    Ok(())
}

/// Returns false only if a hub is intact, and so empty that a gateway would remove it in time.
async fn has_data(log: &dyn LogReader, now: Time) -> Result<bool> {
    match fold_hub(log).await {
        Ok(hub) => Ok(hub.session_count() > 0 || hub.has_lasting_state(now)),
        Err(error) if is_damage(&error) => Ok(true),
        Err(error) => Err(error),
    }
}

async fn has_files_with_data(target: &DiskRestore, hub: &HubName) -> Result<bool> {
    match HubFiles::open(target.store(), hub) {
        Ok(stored) => has_data(&stored.log, wall_clock()).await,
        Err(_) => Ok(true),
    }
}

async fn has_stream_with_data(store: &NatsStore, hub: &HubName) -> Result<bool> {
    let outcome = match store.open(hub).await {
        Ok(log) => has_data(&log, store.now().await?).await,
        Err(error) if error.is_history_lost() => Ok(true),
        Err(error) => Err(error.into()),
    };
    store.close_hub(hub, wall_clock()).await?;
    outcome
}

/// Returns the revocations in a hub's note, and in whatever can be read of its files.
fn find_revocations(target: &DiskRestore, hub: &HubName) -> Result<FoundRevocations> {
    let mut found = match target.note(hub) {
        Some(note) => FoundRevocations::decode(&BASE64_STANDARD.decode(note)?)?,
        None => FoundRevocations::default(),
    };
    let mut parts = StoredParts::new(false, Offset(0));
    target.store().scan(hub, |item| match item {
        // A part of an unknown version can't be read.
        ScanItem::Checkpoint(key, part) => drop(parts.load(key, part.covered_offset, part.bytes)),
        ScanItem::Record(_, record) => found.add_record(&record),
        ScanItem::Progress(_) => {}
    });
    found.add_parts(&parts);
    Ok(found)
}
