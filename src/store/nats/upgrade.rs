//! Takes over a cluster from the gateways of layout 8, which fold a log differently.
//!
//! Only the key-value stream gets the new version, which keeps an old gateway from starting. The other streams keep theirs.
//! An old gateway that was cut off from NATS during the upgrade would take a changed log stream for a loss, and put its hub
//! out of service. Instead, such a gateway exits when it reads a hub's `Upgraded` record.

use std::sync::Arc;

use super::client::connection::Connection;
use super::client::stream::StreamInfo;
use super::cluster::has_gateways;
use super::errors::misconfigured;
use super::layout::{NATS_LAYOUT_VERSION, StreamKind, VERSION_KEY, ensure_keys, has_old_layout};
use crate::store::error::Result;
use crate::store::steps;

/// Like [`ensure_keys`], and then gives the stream the current version if it has the old one.
///
/// # Errors
/// `Misconfigured` if an old gateway may still be running. Nothing has changed then.
pub async fn ensure_upgraded_keys(connection: &Arc<Connection>) -> Result<StreamInfo> {
    let keys = ensure_keys(connection).await?;
    if has_old_layout(&keys) {
        shut_out_old_gateways(connection).await?;
    }
    Ok(keys)
}

async fn shut_out_old_gateways(connection: &Arc<Connection>) -> Result<()> {
    let stream = StreamKind::Keys.stream(connection);
    if !has_gateways(connection).await {
        let version = NATS_LAYOUT_VERSION.to_string();
        stream.set_metadata(VERSION_KEY, &version).await?;
        steps::reach();
        return Ok(());
    }
    // The gateway that has answered may be a new one, which has changed the version meanwhile.
    if stream.info().await?.as_ref().is_some_and(has_old_layout) {
        return Err(misconfigured(
            "gateways with NATS layout 8 are still running, and can't share a cluster with this build: stop all of \
             them, and then start the new ones. The data is unchanged",
        ));
    }
    Ok(())
}
