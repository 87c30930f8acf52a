//! The data directories that the cases start from.
//!
//! Each hub has a session, a producer, an open stream, history, message ids, and jobs in every state. The two
//! that get damaged have jobs in pages and in the log, and settlements on both sides of their checkpoint:
//!
//! ```text
//! trimmed   (deleted) | sealed segment, checkpoint, later records | newest segment
//! retained  sealed segment | newest segment, checkpoint, later records
//! ```
//!
//! The history of the first is in its buffer, and so in its `meta`. That of the second is mostly in its log.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use oncewire_harness::hang_timeout;
use tokio::time::{sleep, timeout};

use super::hub::Hub;
use super::journal::write_shared_syncs;
use super::site::{Site, TIMEOUT};
use super::snapshot::{Snapshot, mark_file, meta_file};
use super::{Case, HubFile, Target};
use crate::rest::RETRY_PAUSE;
use crate::storage::client::GROUP;

pub const TRIMMED: &str = "trimmed";
pub const RETAINED: &str = "retained";
/// None of its own files is damaged.
const BYSTANDER: &str = "bystander";
const HUBS: [&str; 3] = [TRIMMED, RETAINED, BYSTANDER];

/// A message of this size makes a checkpoint due. See [`Site::start_checkpointing`].
const CHECKPOINT_BYTES: usize = 4_200;
/// The number of frames in the journal at the power cut.
const SHARED_SYNCS: usize = 4;

/// A data directory without a gateway, and the clients that depend on it.
pub struct Scenario {
    pub site: Site,
    pub hubs: Vec<Hub>,
    snapshot: Snapshot,
}

impl Scenario {
    /// Fills a data directory over several starts, and stops the gateway with SIGTERM.
    pub async fn stopped(binary: &Path) -> Result<Self> {
        let mut site = Site::new(binary, &configuration())?;
        let filled = timeout(hang_timeout(TIMEOUT), fill(&mut site)).await;
        let hubs = filled.unwrap_or_else(|_| {
            bail!("it takes too long. Is this a release build, without test hooks?")
        });
        let hubs = hubs.with_context(|| site.log().text())?;
        Self::new(site, hubs)
    }

    /// Continues a copy, and cuts the power when only the journal has the newest batches of two hubs.
    pub async fn cut_power(&self) -> Result<Self> {
        let mut site = self.site.copy()?;
        let mut hubs: Vec<_> = self.hubs.iter().map(Hub::fork).collect();
        let address = site.start().await?;
        for hub in hubs.iter_mut().filter(|hub| hub.name != BYSTANDER) {
            hub.work(address).await?;
            hub.publish(address, SHARED_SYNCS as u64 + 2).await?;
        }
        site.kill().await?;
        write_shared_syncs(&site, &[TRIMMED, RETAINED], SHARED_SYNCS)?;
        site.cut_power(&HUBS)?;
        Self::new(site, hubs)
    }

    /// Returns false if a case's injury would not change its file.
    pub fn is_changed_by(&self, case: Case) -> Result<bool> {
        let file = locate(&self.snapshot, case.target)?;
        let used = self.snapshot.used(&file);
        Ok(case.injury.changes(self.snapshot.bytes(&file), &used))
    }

    /// Checks that the files are as the module's documentation says.
    fn new(site: Site, hubs: Vec<Hub>) -> Result<Self> {
        let snapshot = site.snapshot()?;
        for (hub, checkpointed_segment) in [(TRIMMED, 0), (RETAINED, 1)] {
            let segments = snapshot.segments(hub);
            ensure!(segments.len() == 2, "{hub} has the segments {segments:?}");
            let batches = snapshot.frames(&segments[checkpointed_segment]);
            let checkpoint_end = snapshot.checkpoint_end(hub);
            let covered = batches.partition_point(|batch| batch.items.end <= checkpoint_end);
            ensure!(
                (1..batches.len()).contains(&covered),
                "the checkpoint of {hub} is in another segment"
            );
            let is_trimmed = snapshot.is_trimmed(hub);
            ensure!(is_trimmed == (hub == TRIMMED), "{hub} is wrongly trimmed");
        }
        Ok(Self {
            site,
            hubs,
            snapshot,
        })
    }
}

/// Returns the path of a target, relative to the data directory.
pub fn locate(snapshot: &Snapshot, target: Target) -> Result<PathBuf> {
    let file = match target {
        Target::Shared(name) => Some(name.into()),
        Target::Hub(hub, HubFile::Mark) => Some(mark_file(hub)),
        Target::Hub(hub, HubFile::Meta) => Some(meta_file(hub)),
        Target::Hub(hub, HubFile::Definitions) => {
            Some(meta_file(hub).with_file_name("definitions"))
        }
        Target::Hub(hub, HubFile::SealedSegment) => snapshot.segments(hub).into_iter().next(),
        Target::Hub(hub, HubFile::NewestSegment) => snapshot.segments(hub).pop(),
        Target::Hub(hub, HubFile::Page) => snapshot.pages(hub).into_iter().next(),
    };
    file.with_context(|| format!("there is no {target:?}"))
}

fn configuration() -> String {
    let mut text = "session_retention_seconds = 3600\nmessage_id_window_seconds = 3600\n\
                    tls_self_signed = true\ntls_listen = '127.0.0.1:0'\n"
        .to_owned();
    for hub in HUBS {
        let retention_seconds = if hub == RETAINED { 86_400 } else { 0 };
        let buffered = if hub == RETAINED { 5 } else { 1_000 };
        text += &format!(
            "[hubs.{hub}]\nlog_retention_seconds = {retention_seconds}\n\
             [[hubs.{hub}.history]]\ngroups = '{GROUP}'\nmessages_max = {buffered}\n"
        );
    }
    text
}

async fn fill(site: &mut Site) -> Result<Vec<Hub>> {
    let address = site.start().await?;
    let mut trimmed = Hub::open(address, TRIMMED).await?;
    let mut retained = Hub::open(address, RETAINED).await?;
    let mut bystander = Hub::open(address, BYSTANDER).await?;
    // A retained log needs no pages, except for the messages from before a subscription's creation.
    retained.publish(address, 44).await?;
    for (hub, count) in [(&mut trimmed, 44), (&mut retained, 4), (&mut bystander, 4)] {
        hub.subscribe(address).await?;
        hub.publish(address, count).await?;
        hub.work(address).await?;
    }
    site.stop().await?;
    seal_segment(site, TRIMMED).await?;
    seal_segment(site, RETAINED).await?;

    for hub in [&mut trimmed, &mut retained] {
        let address = site.start_checkpointing(hub.name).await?;
        hub.publish(address, 4).await?;
        // The log is trimmed up to the checkpoint before the last.
        for _ in 0..2 {
            write_checkpoint(site, address, hub).await?;
        }
        while hub.name == TRIMMED && !site.snapshot()?.is_trimmed(TRIMMED) {
            sleep(RETRY_PAUSE).await;
        }
        site.stop().await?;
    }

    let address = site.start().await?;
    for hub in [&mut trimmed, &mut retained] {
        hub.publish(address, 4).await?;
        hub.work(address).await?;
    }
    site.stop().await?;
    seal_segment(site, TRIMMED).await?;

    let address = site.start().await?;
    for hub in [&mut trimmed, &mut retained] {
        hub.publish(address, 3).await?;
        hub.work(address).await?;
        hub.publish(address, 3).await?;
    }
    site.stop().await?;
    Ok(vec![trimmed, retained, bystander])
}

/// Begins a new segment, without a checkpoint. The store takes itself for full meanwhile, so it writes
/// checkpoints if this takes a second. Such an attempt is discarded.
async fn seal_segment(site: &mut Site, hub: &str) -> Result<()> {
    let before = site.snapshot()?;
    loop {
        let mut copy = site.copy()?;
        copy.seal_segment(hub).await?;
        let after = copy.snapshot()?;
        let is_unchanged = |hub| before.checkpoint_end(hub) == after.checkpoint_end(hub);
        if HUBS.into_iter().all(is_unchanged) {
            *site = copy;
            return Ok(());
        }
    }
}

/// Returns when a checkpoint covers all that a hub has stored so far.
async fn write_checkpoint(site: &Site, address: SocketAddr, hub: &Hub) -> Result<()> {
    let last = site.snapshot()?.batches(hub.name).pop();
    let end = last.context("an empty log")?.items.end;
    hub.pad(address, CHECKPOINT_BYTES).await?;
    while site.snapshot()?.checkpoint_end(hub.name) <= end {
        sleep(RETRY_PAUSE).await;
    }
    Ok(())
}
