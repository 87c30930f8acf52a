//! `oncewire log repair` for a data directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::anyhow;
use bytes::Bytes;
use indicatif::{HumanBytes, HumanCount};
use oncewire::engine::format_time;
use oncewire::store::{HubReport, OfflineStore, RepairSpace, RepairedHub, ScanItem, StoreError};
use oncewire_core::hub::{Repair, RepairError, RepairReport, Search, StoredParts};
use oncewire_core::log::{
    BootId, CheckpointChange, FailureCertainty, LogEpoch, Offset, PageId, Time,
};
use oncewire_protocol::wire::HubName;

use super::RepairOptions;
use super::epoch::{CLEAR_CONNECTIONS, NEW_EPOCH, SINCE_THE_COPY};
use super::verify::{reading_bar, verify};
use crate::failure::{Failure, print, usage_failure};

/// The reason why a hub is left as it is.
#[derive(Debug, thiserror::Error)]
enum RepairRefusal {
    #[error("{0}")]
    Unrecoverable(#[from] RepairError),
    /// Some data could not be read. It may be intact, so a repair must not give it up.
    #[error("some of its data can't be read by this build or by this user, or the disk has failed")]
    UnreadData,
    #[error("its repair takes {} of disk space, and the volume is {} short", HumanBytes(*bytes), HumanBytes(*missing))]
    NoSpace { bytes: u64, missing: u64 },
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl RepairRefusal {
    /// Returns false if the hub may have changed after all.
    fn is_definite(&self) -> bool {
        !matches!(self, Self::Store(error) if error.certainty == FailureCertainty::Indefinite)
    }
}

/// The repair of one hub.
struct Plan {
    repaired: RepairedHub,
    outcome: RepairReport,
    /// The pages that must be written first, with their sizes in bytes.
    new_pages: BTreeMap<PageId, u64>,
    /// The stored pages that the repaired hub does not refer to.
    unused_pages: Vec<PageId>,
}

/// One run of the command.
struct DiskRepair<'a> {
    store: OfflineStore,
    directory: &'a Path,
    options: RepairOptions,
    now: Time,
    boot: BootId,
    /// The directory that keeps the files that are replaced.
    aside: PathBuf,
    /// The space before the first repair, so that a dry run decides as a real one does.
    space: RepairSpace,
    /// The space that the repairs so far take, in bytes.
    claimed_bytes: u64,
    /// `claimed_bytes`, plus the bytes of the repairs that were refused for lack of space.
    wanted_bytes: u64,
}

/// Repairs the hub `hub_filter`, or all hubs, if they need it. Fails after the last if any can't be repaired.
pub(super) fn run(
    directory: &Path,
    hub_filter: Option<&HubName>,
    options: RepairOptions,
) -> Result<(), Failure> {
    if options.may_discard {
        return Err(usage_failure(
            "--discard is only for NATS. On disk, `oncewire log remove` empties a hub",
        ));
    }
    let store = OfflineStore::open_damaged(directory)?;
    let hubs = store.hubs(hub_filter)?;
    let since_1970 = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let now = Time(since_1970.as_millis() as u64);
    let mut run = DiskRepair {
        space: store.repair_space(),
        claimed_bytes: 0,
        wanted_bytes: 0,
        aside: store.aside_path(now),
        store,
        directory,
        options,
        now,
        boot: BootId(rand::random()),
    };
    run.repair_directory()?;
    if hubs.is_empty() {
        return print("there are no hubs");
    }
    let mut refusals = 0;
    for hub in &hubs {
        if !run.repair_hub(hub)? {
            refusals += 1;
            run.finish_refused_hub(hub)?;
        }
    }
    if run.aside.exists() {
        let aside = run.aside.display();
        print(&format!(
            "the replaced files are in {aside}. Delete them when you no longer need them"
        ))?;
    }
    if run.wanted_bytes > run.claimed_bytes {
        let missing = run.space.missing_bytes(run.wanted_bytes).div_ceil(1 << 20);
        let advice = format!("Free {missing} MiB on the volume, and run this again");
        return Err(anyhow!("hubs that can't be repaired: {refusals}. {advice}").into());
    }
    if refusals > 0 {
        return Err(anyhow!("hubs that can't be repaired: {refusals}").into());
    }
    Ok(())
}

impl DiskRepair<'_> {
    fn repair_directory(&self) -> Result<(), Failure> {
        let problems = self.store.directory_problems();
        if !self.options.is_dry_run {
            self.store.repair_directory(&self.aside)?;
        }
        for problem in problems {
            let outcome = if self.options.is_dry_run {
                "would be replaced"
            } else {
                "replaced"
            };
            print(&format!(
                "{outcome}: {}",
                first_sentence(&problem.to_string())
            ))?;
        }
        Ok(())
    }

    /// Repairs a hub if it needs that, and prints the outcome. Returns false if it can't be repaired.
    fn repair_hub(&mut self, hub: &HubName) -> Result<bool, Failure> {
        if let Err(error) = self.store.check_repairable(hub) {
            print(&format!(
                "hub {hub}: can't be repaired, and is unchanged: {error}"
            ))?;
            return Ok(false);
        }
        let progress = reading_bar(&self.store, std::slice::from_ref(hub))?;
        let report = self.store.scan(hub, |item| {
            if let ScanItem::Progress(bytes) = item {
                progress.inc(bytes);
            }
        });
        progress.finish_and_clear();
        let problems = verify(&self.store, hub, &report).problems;
        // A gateway would empty a hub whose unsynced writes a reboot may have lost.
        let needs_repair = !problems.is_empty() || (self.options.is_restored && !report.can_open);
        if !needs_repair {
            self.finish_intact_hub(hub)?;
            return Ok(true);
        }
        let damage = indent(
            problems
                .iter()
                .map(|problem| format!("damaged: {}", first_sentence(problem))),
        );
        let plan = match self.plan(hub, &report) {
            Ok(plan) => plan,
            Err(refusal) => return self.refuse(hub, &refusal, &damage),
        };
        let page_bytes = plan.new_pages.values().copied();
        let bytes = self
            .store
            .repair_bytes(hub, &report, &plan.repaired, page_bytes);
        let mut lines = describe(&report, &plan.outcome);
        lines.extend(self.epoch_costs());
        lines.push(format!(
            "the repair takes {} of disk space",
            HumanBytes(bytes)
        ));
        let details = indent(lines);
        if let Err(refusal) = self.claim_space(bytes) {
            return self.refuse(hub, &refusal, &damage);
        }
        if self.options.is_dry_run {
            print(&format!("hub {hub}: would be repaired{damage}{details}"))?;
            return Ok(true);
        }
        // The losses are printed first, because a second run after an interruption may no longer see them.
        print(&format!("hub {hub}: repairing{damage}{details}"))?;
        match self
            .store
            .with_room(bytes, || self.carry_out(hub, &report, &plan))
        {
            Ok(()) => print(&format!("hub {hub}: repaired"))?,
            Err(error) if !error.is_definite() => {
                let advice = format!("the repair of hub {hub} is unfinished. Run it again");
                return Err(anyhow!(error).context(advice).into());
            }
            Err(refusal) => return self.refuse(hub, &refusal, ""),
        }
        Ok(true)
    }

    /// Counts the space that a hub's repair takes. Fails if the repairs so far would then spend the reserve.
    fn claim_space(&mut self, bytes: u64) -> Result<(), RepairRefusal> {
        self.wanted_bytes += bytes;
        let missing = self.space.missing_bytes(self.claimed_bytes + bytes);
        if missing > 0 {
            return Err(RepairRefusal::NoSpace { bytes, missing });
        }
        self.claimed_bytes += bytes;
        Ok(())
    }

    /// Prints that a hub is left as it is, and returns false.
    fn refuse(
        &self,
        hub: &HubName,
        refusal: &RepairRefusal,
        damage: &str,
    ) -> Result<bool, Failure> {
        let advice = self.advice(hub, refusal);
        print(&format!(
            "hub {hub}: can't be repaired, and is unchanged: {refusal}{damage}\n  {advice}"
        ))?;
        Ok(false)
    }

    fn advice(&self, hub: &HubName, refusal: &RepairRefusal) -> String {
        let directory = self.directory.display();
        match refusal {
            RepairRefusal::Unrecoverable(_) => format!(
                "Restore it from a backup, or delete it with `oncewire log remove --data-dir {directory} --hub {hub}`"
            ),
            RepairRefusal::NoSpace { .. } => format!(
                "A reserve of {} must stay free, so that workers can drain the hubs. Add space, or delete what \
                 earlier repairs have left in the data directory's damaged/",
                HumanBytes(self.space.reserve_bytes)
            ),
            RepairRefusal::UnreadData | RepairRefusal::Store(_) => {
                "Its data may be intact. Repair it as the gateway's user, with the gateway's version, and on a disk \
                 that works and has free space. Or restore it from a backup"
                    .to_owned()
            }
        }
    }

    /// A gateway starts a hub with some kinds of damage. In a snapshot, that must begin a new epoch too (R12).
    fn finish_refused_hub(&self, hub: &HubName) -> Result<(), Failure> {
        if !self.options.is_restored || self.options.is_dry_run {
            return Ok(());
        }
        if !self.store.scan(hub, |_| {}).can_open {
            return print("  Run this command again before a gateway serves the hub");
        }
        self.store.flag_as_restored(hub)?;
        print("  It is marked as restored all the same, so its next start begins a new epoch")
    }

    fn finish_intact_hub(&self, hub: &HubName) -> Result<(), Failure> {
        if !self.options.is_restored {
            return print(&format!("hub {hub}: not damaged"));
        }
        let costs = indent(self.epoch_costs());
        if self.options.is_dry_run {
            return print(&format!(
                "hub {hub}: not damaged, and would be marked as restored{costs}"
            ));
        }
        self.store.flag_as_restored(hub)?;
        print(&format!(
            "hub {hub}: not damaged, and marked as restored{costs}"
        ))
    }

    /// Returns the lines that say what a hub loses even if all its data is kept.
    fn epoch_costs(&self) -> Vec<String> {
        let mut lines = vec![NEW_EPOCH.to_owned(), CLEAR_CONNECTIONS.to_owned()];
        if self.options.is_restored {
            lines.push(SINCE_THE_COPY.to_owned());
        }
        lines
    }

    /// Computes the repair of a hub, and writes nothing.
    fn plan(&self, hub: &HubName, report: &HubReport) -> Result<Plan, RepairRefusal> {
        let known_epoch = report.marked_epoch.or(report.epoch);
        let epoch = known_epoch.unwrap_or_else(|| LogEpoch(rand::random()));
        self.recover(hub, report, epoch, |_, _| Ok(()))
    }

    /// Stores a repair. Unless the error is indefinite, a failure leaves the hub unchanged.
    fn carry_out(
        &self,
        hub: &HubName,
        report: &HubReport,
        plan: &Plan,
    ) -> Result<(), RepairRefusal> {
        let store = || {
            if !plan.new_pages.is_empty() {
                // The plan does not keep the new pages, which may not fit in memory. So compute them again.
                let write = |id, bytes| self.store.write_pages(hub, &[(id, bytes)]);
                let written = self.recover(hub, report, plan.repaired.epoch, write)?;
                if written.new_pages != plan.new_pages {
                    return Err(RepairRefusal::UnreadData);
                }
            }
            Ok(self
                .store
                .store_repaired(hub, report, &plan.repaired, &self.aside)?)
        };
        let outcome = store();
        let garbage = match &outcome {
            Ok(()) => plan.unused_pages.clone(),
            Err(refusal) if refusal.is_definite() => plan.new_pages.keys().copied().collect(),
            Err(_) => Vec::new(),
        };
        // A failure is harmless, because the gateway deletes unused pages too.
        let _ = self.store.delete_pages(hub, garbage);
        outcome?;
        Ok(self.store.relist_hub(hub)?)
    }

    /// Computes the new state of a hub, and passes its new pages to `on_page`. Each call has the same result.
    fn recover(
        &self,
        hub: &HubName,
        report: &HubReport,
        epoch: LogEpoch,
        on_page: impl Fn(PageId, Bytes) -> Result<(), StoreError>,
    ) -> Result<Plan, RepairRefusal> {
        if report.has_unread_data {
            return Err(RepairRefusal::UnreadData);
        }
        let parts = self.load_parts(hub, report)?;
        let mut repair = Repair::new(parts, self.boot, self.now)?;
        self.read_again(hub, report, |item| {
            if let ScanItem::Record(offset, record) = item {
                repair.preview(offset, &record);
            }
        })?;
        let mut damaged_pages = Vec::new();
        let mut unused_pages = self.store.page_ids(hub)?;
        for &id in &unused_pages {
            if !repair.add_page(id, &self.store.read_page(hub, id)?) {
                damaged_pages.push(id);
            }
        }
        let mut outcome = Ok(());
        self.read_again(hub, report, |item| {
            if let ScanItem::Record(offset, record) = item
                && outcome.is_ok()
            {
                outcome = repair.fold(offset, Arc::from(record));
            }
        })?;
        outcome?;
        let mut search = repair.into_search(report.end, epoch)?;
        let new_pages = self.search(hub, report, &mut search, on_page)?;
        let pages_in_use = search.pages_in_use();
        unused_pages.retain(|id| !pages_in_use.contains(id));
        let (changes, outcome) = search.finish();
        let repaired = RepairedHub {
            epoch,
            checkpoint: changes
                .into_iter()
                .map(CheckpointChange::with_string_key)
                .collect(),
            damaged_pages,
        };
        Ok(Plan {
            repaired,
            outcome,
            new_pages,
            unused_pages,
        })
    }

    fn load_parts(&self, hub: &HubName, report: &HubReport) -> Result<StoredParts, RepairRefusal> {
        let mut parts = StoredParts::new(report.is_checkpoint_whole, report.first());
        parts.expect_definitions(report.defined_end);
        let mut is_known_format = true;
        self.read_again(hub, report, |item| {
            if let ScanItem::Checkpoint(key, checkpoint) = item {
                is_known_format &= parts
                    .load(key, checkpoint.covered_offset, checkpoint.bytes)
                    .is_ok();
            }
        })?;
        if !is_known_format {
            return Err(RepairRefusal::UnreadData);
        }
        if report.first() == Offset(0) && report.lost_records() == 0 {
            parts.prefer_log();
        }
        Ok(parts)
    }

    /// Looks for the messages that subscriptions lack. Passes the new pages to `on_page`, and returns their sizes.
    fn search(
        &self,
        hub: &HubName,
        report: &HubReport,
        search: &mut Search,
        on_page: impl Fn(PageId, Bytes) -> Result<(), StoreError>,
    ) -> Result<BTreeMap<PageId, u64>, RepairRefusal> {
        let mut new_pages = BTreeMap::new();
        if search.is_done() {
            return Ok(new_pages);
        }
        self.read_again(hub, report, |item| {
            if let ScanItem::Record(offset, record) = item {
                search.search_record(offset, &record);
            }
        })?;
        while !search.is_done() {
            for id in search.pages_to_search() {
                search.search_page(id, &self.store.read_page(hub, id)?);
            }
            for page in search.take_pages() {
                let bytes = page.encode();
                new_pages.insert(page.id, bytes.len() as u64);
                on_page(page.id, bytes)?;
            }
        }
        Ok(new_pages)
    }

    /// Scans a hub's files once more. Fails if the result differs from `first_report`, as it may on a failing disk.
    fn read_again(
        &self,
        hub: &HubName,
        first_report: &HubReport,
        visit: impl FnMut(ScanItem<'_>),
    ) -> Result<(), RepairRefusal> {
        if self.store.scan(hub, visit) != *first_report {
            return Err(RepairRefusal::UnreadData);
        }
        Ok(())
    }
}

/// Returns the lines that say what a repair keeps and gives up.
fn describe(files: &HubReport, outcome: &RepairReport) -> Vec<String> {
    let mut lines = Vec::new();
    // If a lost record is newer than the checkpoint, its jobs can't be counted.
    let mut uncounted = String::new();
    if let Some(since) = outcome.repeats_since {
        uncounted = format!(
            ", and any that were only in the lost records. Those kept may include jobs that were finished since {}",
            format_time(since)
        );
    }
    for subscription in &outcome.subscriptions {
        lines.push(format!(
            "subscription {}: {} jobs kept, {} given up{uncounted}",
            subscription.name,
            HumanCount(subscription.kept),
            HumanCount(subscription.given_up)
        ));
        if subscription.surplus > 0 {
            lines.push(format!(
                "subscription {}: {} of its jobs were refused, or were retries of others. They came back with the \
                 records that made up for a damaged page",
                subscription.name,
                HumanCount(subscription.surplus)
            ));
        }
        if subscription.unmatched_replays > 0 {
            lines.push(format!(
                "subscription {}: {} jobs may come from a replay whose record is lost, so they may also be there \
                 under their old keys",
                subscription.name,
                HumanCount(subscription.unmatched_replays)
            ));
        }
    }
    if outcome.subscriptions.is_empty() {
        lines.push("it has no subscriptions".to_owned());
    }
    let losses = [
        (
            files.lost_records(),
            "of its records, with the messages that only they had",
        ),
        (
            outcome.lost_history_pages,
            "pages of history, each with up to 256 KiB of messages",
        ),
        (
            outcome.lost_ids,
            "message ids and request ids, so a retry with one of them is published again",
        ),
    ];
    for (count, what) in losses {
        if count > 0 {
            lines.push(format!("given up: {} {what}", HumanCount(count)));
        }
    }
    if !files.is_checkpoint_whole && files.first() > Offset(0) {
        lines.push(
            "given up: any history, message ids and request ids that were only in the lost parts of its checkpoint"
                .to_owned(),
        );
    }
    if files.epoch.or(files.marked_epoch).is_none() && !outcome.subscriptions.is_empty() {
        lines.push(
            "given up: its epoch, so jobs that are delivered again may have new idempotency keys"
                .to_owned(),
        );
    }
    if let Some(since) = outcome.repeats_since {
        lines.push(format!(
            "what followed the lost records can't be replayed exactly. Its publishes are kept, even those that were \
             refused. All leases and streams end. Jobs that were finished since {} may repeat, with their outputs, \
             and deleted data may return",
            format_time(since)
        ));
    }
    lines
}

/// Returns a problem without the advice that may follow it.
fn first_sentence(problem: &str) -> &str {
    problem.split_once(". ").map_or(problem, |(first, _)| first)
}

/// Returns `lines` as an indented continuation of a line.
fn indent(lines: impl IntoIterator<Item = String>) -> String {
    let mut text = String::new();
    for line in lines {
        text.push_str("\n  ");
        text.push_str(&line);
    }
    text
}
