//! Replaces a hub in NATS by an export, in a new epoch. `log restore` and `log repair` both do that.

use anyhow::{Result, bail};
use indicatif::HumanBytes;
use oncewire::store::{NatsStore, StagedHub, Store as _};
use oncewire_core::hub::{Export, FoundRevocations, StoredParts};
use oncewire_core::log::{CheckpointChange, Item, LogEpoch, Offset, Page};
use oncewire_protocol::wire::HubName;

use super::export::Source;
use super::fold::{LostMessages, read_intact, verify_hub};

/// The space that NATS needs for a page besides its content, in bytes: the subject, headers and checksums.
const NATS_PAGE_OVERHEAD_BYTES: u64 = 1024;

/// What hubs need of NATS.
#[derive(Debug, Default)]
pub(super) struct Needs {
    checkpoint_bytes: u64,
    page_bytes: u64,
}

impl Needs {
    /// Adds what a hub needs. Reads all its backlogs.
    ///
    /// # Errors
    /// Fails if the hub can't be read, or has a job that is too large for NATS to deliver.
    pub async fn add(
        &mut self,
        store: &NatsStore,
        source: Source<'_>,
        export: Export,
    ) -> Result<()> {
        let mut largest_bytes = 0;
        let export = source.copy_backlogs(export, "checking", async |pages| {
            for (id, bytes) in pages {
                self.page_bytes += bytes.len() as u64 + NATS_PAGE_OVERHEAD_BYTES;
                if let Some(decoded) = Page::decode(id, &bytes) {
                    largest_bytes = largest_bytes.max(largest_message_bytes(&decoded.page));
                }
            }
            Ok(())
        });
        for change in export.await?.into_checkpoint() {
            if let CheckpointChange::Save { bytes, .. } = change {
                self.checkpoint_bytes += bytes.len() as u64;
            }
        }
        let missing_bytes = largest_bytes.saturating_sub(store.message_bytes_max(source.hub));
        if missing_bytes > 0 {
            bail!(
                "it has a job of {largest_bytes} bytes, which NATS could not deliver: raise max_payload by \
                 {missing_bytes} bytes or more"
            );
        }
        Ok(())
    }

    /// Returns the space for all that has been added, in bytes.
    pub fn bytes(&self) -> u64 {
        self.checkpoint_bytes + self.page_bytes
    }

    /// Creates the stream of pages if that is needed, because it may have a limit of its own.
    pub async fn prepare(&self, store: &NatsStore) -> Result<()> {
        if self.page_bytes > 0 {
            store.ensure_pages().await?;
        }
        Ok(())
    }

    /// Fails unless all that has been added fits into `room` bytes.
    pub fn check_room(&self, room: u64) -> Result<()> {
        let bytes = self.bytes();
        if bytes > room {
            bail!(
                "this needs {}, but NATS has room for only {}. A hub that is replaced keeps its space until its successor \
                 is complete. Raise max_file_store, the account's max_file, or the max_bytes of the stream of pages",
                HumanBytes(bytes),
                HumanBytes(room)
            );
        }
        Ok(())
    }
}

fn largest_message_bytes(page: &Page) -> usize {
    let mut largest = 0;
    for item in &page.items {
        if let Item::Message(message) = item {
            largest = largest.max(message.payload.content_bytes(&message.metadata));
        }
    }
    largest
}

/// Replaces a hub that is out of service by `source`, and keeps the old one's revocations. `losses` is the result of
/// `verify_hub` for the source. `saved` are the last saved parts of the source, if they may be newer than its log.
/// Returns a description of the new hub's contents.
///
/// # Errors
/// Fails if either store does, or if the copy lacks more than the source.
pub(super) async fn replace(
    store: &NatsStore,
    source: Source<'_>,
    losses: &[LostMessages],
    saved: Option<&StoredParts>,
) -> Result<String> {
    let revocations = find_revocations(store, source.hub).await?;
    let mut end = source.log.end_offset().await?;
    let origin = origin_of(source.epoch, end);
    if let Some(saved) = saved {
        end = end.max(saved.covered_end());
    }
    let staged = store.stage(source.hub, end).await?;
    let write = async |pages| Ok(staged.write_pages(pages).await?);
    let export = source.fold().await?;
    let mut export = source.copy_backlogs(export, "copying", write).await?;
    export.add_revocations(&revocations);
    if let Some(saved) = saved {
        export.adopt_newer_definitions(saved);
    }
    let checkpoint = export.into_checkpoint_before(staged.first_offset(), store.now().await?);
    let contents = complete(&staged, checkpoint, losses).await?;
    store.commit(staged, &origin).await?;
    Ok(contents)
}

/// Returns a text that identifies the content of the log of `epoch` before the offset `end`.
pub(super) fn origin_of(epoch: LogEpoch, end: Offset) -> String {
    format!("{:032x}.{}", epoch.0, end.0)
}

/// Stores the checkpoint of a staged hub, and verifies that hub. Returns a description of its contents.
///
/// # Errors
/// Fails if NATS does, or if the staged hub lacks anything else than `losses`.
pub(super) async fn complete(
    staged: &StagedHub,
    checkpoint: Vec<CheckpointChange>,
    losses: &[LostMessages],
) -> Result<String> {
    let parts = checkpoint
        .into_iter()
        .map(CheckpointChange::with_string_key);
    staged.write_checkpoint(parts.collect()).await?;
    let verified = verify_hub(staged).await?;
    if verified.losses.iter().any(|loss| !losses.contains(loss)) {
        bail!("NATS does not have all that was written to it");
    }
    Ok(verified.contents)
}

/// Returns the revocations in all that can be read of a hub, which may be damaged or missing.
///
/// # Errors
/// Fails if NATS does not respond.
pub(super) async fn find_revocations(store: &NatsStore, hub: &HubName) -> Result<FoundRevocations> {
    let mut found = FoundRevocations::default();
    found.add_parts(&store.saved_parts(hub).await?);
    if let Some(log) = store.open_stored(hub).await? {
        read_intact(&log, Offset(0), |_, record| found.add_record(&record)).await?;
    }
    Ok(found)
}
