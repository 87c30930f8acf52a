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
use oncewire_core::hub::Export;
use oncewire_core::log::{CheckpointChange, Offset, Time};
use oncewire_protocol::wire::HubName;

use super::export::{Source, bytes_of};
use super::fold::is_damage;
use crate::failure::print;
use crate::process::owner;

/// Writes the backup, and prints a line for each damaged hub that it leaves out. Returns their number.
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
    let mut left_out = Vec::new();
    for hub in &hubs {
        let back_up_hub = async {
            let Some(log) = open(&store, hub).await? else {
                return Ok(());
            };
            let source = Source::in_nats(hub, &log);
            let export = source.fold().await?;
            let now = store.now().await?;
            is_allowed &= source
                .check_retained(&export, may_drop_retained, now)
                .await?;
            // After a refusal, the other hubs are only checked, so that the operator sees all that would be left out.
            if !is_allowed {
                return Ok(());
            }
            copy_hub(source, export, &writer).await
        };
        match back_up_hub.await {
            Ok(()) => {}
            Err(error) if is_damage(&error) => {
                writer.remove_hub(hub)?;
                left_out.push(hub.clone());
                // A failure to print must not abort the backup.
                let _ = print(&format!("hub {hub}: skipped: {error}"));
            }
            Err(error) => return Err(error.context(format!("hub {hub}"))),
        }
    }
    if !is_allowed {
        bail!("nothing is backed up, because messages would be left out");
    }
    writer.finish(&left_out)?;
    Ok(left_out.len())
}

async fn copy_hub(source: Source<'_>, export: Export, writer: &BackupWriter<'_>) -> Result<()> {
    let hub = source.hub;
    writer.check_room(bytes_of(&export.extents()))?;
    let write = async |pages: Vec<_>| Ok(writer.write_pages(hub, &pages)?);
    let export = source.copy_backlogs(export, "backing up", write).await?;
    let extents = export.extents();
    let pages = BTreeSet::from_iter(extents.iter().filter_map(|extent| extent.id.page));
    let end = Offset(export.end().0 + 1);
    // The backup keeps the hub's own time. Whoever starts from it counts the rest as downtime.
    let checkpoint = export.into_checkpoint_before(end, Time::default());
    let parts = Vec::from_iter(
        checkpoint
            .into_iter()
            .map(CheckpointChange::with_string_key),
    );
    writer.finish_hub(hub, source.epoch, end, &parts, &pages)?;
    Ok(())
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
