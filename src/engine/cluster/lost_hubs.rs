//! Puts a hub that has lost history back in service after an operator has removed its log.

use std::convert::Infallible;
use std::time::Duration;

use oncewire_protocol::wire::HubName;

use crate::engine::Engine;
use crate::store::StoreError;

/// The interval between checks of the lost hubs.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Periodically restarts the lost hubs whose logs have been removed. Never returns.
pub(super) async fn restart_lost_hubs(engine: &Engine) -> Infallible {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        for hub in engine.lost_hubs() {
            if let Err(error) = restart_if_removed(engine, &hub).await {
                tracing::debug!(%hub, %error, "a hub is still out of service");
            }
        }
    }
}

async fn restart_if_removed(engine: &Engine, hub: &HubName) -> Result<(), StoreError> {
    let store = &engine.0.store;
    // Opening a hub that was removed would create it.
    let exists = store.exists(hub).await?;
    if exists {
        store.open(hub).await?;
    }
    store.close_hub(hub, Default::default()).await?;
    engine.remove_lost_hub(hub);
    tracing::info!(%hub, "the lost log was removed: the hub accepts new sessions again");
    if exists {
        engine.start_stored_hub(hub.clone());
    }
    Ok(())
}
