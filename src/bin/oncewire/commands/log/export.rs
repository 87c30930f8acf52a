//! Reads a hub from one store as a checkpoint and pages, which any store can take. Gateways may be serving the hub.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use bytes::Bytes;
use futures_util::future::try_join_all;
use indicatif::{HumanCount, ProgressBar};
use oncewire::engine::read_backlog;
use oncewire::store::{LogReader, StoredHub};
use oncewire_core::hub::Export;
use oncewire_core::log::{BootId, Extent, ExtentId, LogEpoch, PageId, Time};
use oncewire_protocol::wire::HubName;

use super::fold::{fold_hub, is_damage, read_intact};
use crate::failure::print;
use crate::progress;

/// The maximum number of attempts to fold a log, whose leader may replace the checkpoint and trim it meanwhile.
const FOLD_ATTEMPTS_MAX: usize = 5;
/// The maximum number of passes over the backlogs. Each copies only what has changed during the one before.
const PASSES_MAX: usize = 20;
/// The number of pages that are read at once.
const BATCH_PAGES_MAX: usize = 16;
/// The size at which a batch takes no further page, in bytes.
const BATCH_BYTES: u64 = 4 << 20;

/// A hub's log, and its epoch.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub hub: &'a HubName,
    pub log: &'a dyn LogReader,
    pub epoch: LogEpoch,
}

impl<'a> Source<'a> {
    pub fn in_nats(hub: &'a HubName, log: &'a StoredHub) -> Self {
        let epoch = log.epoch();
        Self { hub, log, epoch }
    }

    /// Folds the log as far as it goes now.
    ///
    /// # Errors
    /// Fails as [`fold_hub`] does.
    pub async fn fold(self) -> Result<Export> {
        let mut attempts = 1;
        loop {
            match fold_hub(self.log).await {
                Ok(hub) => return Ok(Export::new(hub, self.epoch, BootId(rand::random()))),
                Err(error) if is_damage(&error) && attempts < FOLD_ATTEMPTS_MAX => attempts += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Says how many messages only log retention keeps at `now`, because `export` leaves those out. Returns false if there are
    /// any, and that is not allowed.
    ///
    /// # Errors
    /// Fails if the store does not respond.
    pub async fn check_retained(self, export: &Export, may_drop: bool, now: Time) -> Result<bool> {
        let Some(retained) = export.retained_messages(now) else {
            return Ok(true);
        };
        let mut count = 0;
        read_intact(self.log, retained.start(), |offset, record| {
            if offset < export.end() {
                count += retained.count_in(offset, &record);
            }
        })
        .await?;
        if count == 0 {
            return Ok(true);
        }
        let hub = self.hub;
        let count = HumanCount(count);
        let outcome = if may_drop {
            "are left out"
        } else {
            "would be left out. Add --drop-retained to allow that"
        };
        // A failure to print must not abort the command.
        let _ = print(&format!(
            "hub {hub}: {count} messages that only log_retention_seconds keeps {outcome}"
        ));
        Ok(may_drop)
    }

    /// Passes all backlogs of `export` to `write`, as pages, a few megabytes at a time. Returns the state that refers
    /// to them. What the source has lost is lost in that state too. `label` names the progress bar.
    ///
    /// Gateways delete pages and trim the log as workers get on. If something is gone before it has been copied, a later
    /// state no longer needs it. So this folds again, and goes on with the pages that are new. `write` may thus get
    /// pages that the result does not use.
    ///
    /// # Errors
    /// Fails as [`fold_hub`] or `write` does, or if the hub changes faster than it can be copied.
    pub async fn copy_backlogs(
        self,
        mut export: Export,
        label: &'static str,
        mut write: impl AsyncFnMut(Vec<(PageId, Bytes)>) -> Result<()>,
    ) -> Result<Export> {
        let mut copied = BTreeSet::new();
        let mut missed_before = Vec::new();
        for _ in 0..PASSES_MAX {
            let bytes = bytes_of(&uncopied(&export, &copied));
            let mut pass = Pass {
                log: self.log,
                copied: &mut copied,
                progress: progress::new_bar(label, bytes),
            };
            // The log comes first, because it is trimmed whatever the workers do.
            pass.copy_log(&mut export, &mut write).await?;
            pass.copy_pages(&export, &mut write).await?;
            let missed = uncopied(&export, &copied);
            let missed: Vec<ExtentId> = missed.iter().map(|extent| extent.id).collect();
            if missed.iter().all(|id| missed_before.contains(id)) {
                return Ok(export);
            }
            missed_before = missed;
            drop(export);
            export = self.fold().await?;
        }
        bail!("its backlogs change faster than they can be copied")
    }
}

/// One pass over a hub's backlogs.
struct Pass<'a> {
    log: &'a dyn LogReader,
    /// The pages that have been written, in this pass or an earlier one.
    copied: &'a mut BTreeSet<PageId>,
    progress: ProgressBar,
}

impl Pass<'_> {
    async fn copy_log(
        &mut self,
        export: &mut Export,
        write: &mut impl AsyncFnMut(Vec<(PageId, Bytes)>) -> Result<()>,
    ) -> Result<()> {
        while let Some(mut read) = export.next_read() {
            read_backlog(self.log, &mut read).await?;
            let mut pages = Vec::new();
            for page in export.on_read(read) {
                pages.push((page.id, page.encode()));
            }
            write(self.note_copied(pages)).await?;
        }
        Ok(())
    }

    async fn copy_pages(
        &mut self,
        export: &Export,
        write: &mut impl AsyncFnMut(Vec<(PageId, Bytes)>) -> Result<()>,
    ) -> Result<()> {
        for ids in batches_of(&uncopied(export, self.copied)) {
            let contents = try_join_all(ids.iter().map(|id| self.log.page(*id))).await?;
            let mut pages = Vec::new();
            for (id, content) in ids.into_iter().zip(contents) {
                pages.extend(content.map(|bytes| (id, bytes)));
            }
            write(self.note_copied(pages)).await?;
        }
        Ok(())
    }

    fn note_copied(&mut self, pages: Vec<(PageId, Bytes)>) -> Vec<(PageId, Bytes)> {
        for (id, bytes) in &pages {
            self.copied.insert(*id);
            self.progress.inc(bytes.len() as u64);
        }
        pages
    }
}

/// Returns the extents that are in the log, or in a page that has not been copied.
fn uncopied(export: &Export, copied: &BTreeSet<PageId>) -> Vec<Extent> {
    let mut extents = export.extents();
    extents.retain(|extent| extent.id.page.is_none_or(|id| !copied.contains(&id)));
    extents
}

/// Returns the stored size of `extents`, in bytes.
pub(super) fn bytes_of(extents: &[Extent]) -> u64 {
    extents.iter().map(|extent| extent.stored_bytes).sum()
}

/// Divides the pages of `extents` into batches.
fn batches_of(extents: &[Extent]) -> Vec<Vec<PageId>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    let mut previous = None;
    for extent in extents {
        // The intact parts of a damaged page are neighbours.
        let Some(id) = extent.id.page.filter(|id| previous != Some(*id)) else {
            continue;
        };
        previous = Some(id);
        batch.push(id);
        bytes += extent.stored_bytes;
        if bytes >= BATCH_BYTES || batch.len() >= BATCH_PAGES_MAX {
            batches.push(std::mem::take(&mut batch));
            bytes = 0;
        }
    }
    if !batch.is_empty() {
        batches.push(batch);
    }
    batches
}
