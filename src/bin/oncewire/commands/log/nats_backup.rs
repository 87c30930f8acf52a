//! `oncewire log backup` for a cluster, whose gateways may be running. The result is a data directory.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, bail};
use oncewire::config::Config;
use oncewire::engine::wall_clock;
use oncewire::gateway::nats_settings;
use oncewire::store::{
    BackupWriter, NatsStore, Store as _, StoreError, StoreErrorCause, StoredHub,
};
use oncewire_protocol::log::{CheckpointChange, Offset};
use oncewire_protocol::wire::HubName;

use super::export::{Source, summary};
use super::fold::is_damage;
use crate::failure::print;
use crate::process::owner;

/// Writes the backup, and prints a line for each hub. Returns the number of damaged hubs that it leaves out.
///
/// # Errors
/// Fails, and removes what it has written, if NATS or the disk fails, or if retained messages would be left out without
/// `may_drop_retained`.
pub(super) async fn write(
    config: &Config,
    destination: &Path,
    may_drop_retained: bool,
) -> Result<usize> {
    let store = NatsStore::connect_as_tool(nats_settings(config)).await?;
    owner::become_owner(destination, None)?;
    let writer = BackupWriter::create(destination)?;
    let hubs = store.hubs().await?;
    let mut is_allowed = true;
    for hub in &hubs {
        match check_retained(&store, hub, may_drop_retained).await {
            Ok(is_hub_allowed) => is_allowed &= is_hub_allowed,
            Err(error) if is_damage(&error) => {}
            Err(error) => return Err(error),
        }
    }
    if !is_allowed {
        bail!("nothing is backed up, because messages would be left out");
    }
    let mut skipped_hubs = 0;
    for hub in &hubs {
        let text = match copy_hub(&store, hub, &writer).await {
            Ok(Some(summary)) => format!("backed up, {summary}"),
            Ok(None) => continue,
            Err(error) if is_damage(&error) => {
                writer.remove_hub(hub)?;
                skipped_hubs += 1;
                format!("skipped: {error}")
            }
            Err(error) => return Err(error.context(format!("hub {hub}"))),
        };
        // A failure to print must not abort the backup.
        let _ = print(&format!("hub {hub}: {text}"));
    }
    writer.finish()?;
    Ok(skipped_hubs)
}

async fn check_retained(store: &NatsStore, hub: &HubName, may_drop: bool) -> Result<bool> {
    let Some(log) = open(store, hub).await? else {
        return Ok(true);
    };
    let source = Source::in_nats(hub, &log);
    source.check_retained(may_drop, store.now().await?).await
}

/// Copies a hub, and returns a summary. Returns `None` if the hub no longer exists.
async fn copy_hub(
    store: &NatsStore,
    hub: &HubName,
    writer: &BackupWriter<'_>,
) -> Result<Option<String>> {
    let Some(log) = open(store, hub).await? else {
        return Ok(None);
    };
    let source = Source::in_nats(hub, &log);
    let write = async |pages: Vec<_>| Ok(writer.write_pages(hub, &pages)?);
    let export = source.copy_backlogs("backing up", write).await?;
    let text = summary(&export);
    let extents = export.extents();
    let pages = BTreeSet::from_iter(extents.iter().filter_map(|extent| extent.id.page));
    let end = Offset(export.end().0 + 1);
    let checkpoint = export.into_checkpoint_before(end, store.now().await?);
    let parts = Vec::from_iter(
        checkpoint
            .into_iter()
            .map(CheckpointChange::with_string_key),
    );
    writer.finish_hub(hub, source.epoch, end, &parts, &pages)?;
    Ok(Some(text))
}

/// Opens a hub, unless it no longer exists. Fails if it is out of service.
async fn open(store: &NatsStore, hub: &HubName) -> Result<Option<StoredHub>> {
    match store.open(hub).await {
        Ok(_) => store.close_hub(hub, wall_clock()).await?,
        Err(StoreError {
            cause: StoreErrorCause::NoSuchHub { .. },
            ..
        }) => return Ok(None),
        Err(error) => return Err(error.into()),
    }
    Ok(store.open_stored(hub).await?)
}
