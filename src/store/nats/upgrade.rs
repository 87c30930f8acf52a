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
use super::layout::{NATS_LAYOUT_VERSION, StreamKind, VERSION_KEY, has_old_layout};
use crate::store::error::Result;
use crate::store::steps;

/// Checks that no old gateway is running. `keys` is the state of the key-value stream.
///
/// # Errors
/// `Misconfigured` if one may be running.
pub async fn check_no_old_gateways(connection: &Arc<Connection>, keys: &StreamInfo) -> Result<()> {
    if !has_old_layout(keys) || !has_gateways(connection).await {
        return Ok(());
    }
    // The gateway that has answered may be a new one, which has changed the version meanwhile.
    let keys = StreamKind::Keys.stream(connection).info().await?;
    if keys.as_ref().is_some_and(has_old_layout) {
        return Err(misconfigured(
            "gateways with NATS layout 8 are still running, and can't share a cluster with this build: stop all of \
             them, and then start the new ones. The data is unchanged",
        ));
    }
    Ok(())
}

/// Gives the key-value stream the current version if it has the old one. Fails like [`check_no_old_gateways`].
pub async fn shut_out_old_gateways(connection: &Arc<Connection>, keys: &StreamInfo) -> Result<()> {
    if !has_old_layout(keys) {
        return Ok(());
    }
    check_no_old_gateways(connection, keys).await?;
    let version = NATS_LAYOUT_VERSION.to_string();
    let stream = StreamKind::Keys.stream(connection);
    stream.set_metadata(VERSION_KEY, &version).await?;
    steps::reach();
    Ok(())
}
