//! Starts the hubs that are already in the store. Each is live or reported as damaged before the gateway is
//! ready.

use std::time::Duration;

use futures_util::future::join_all;
use oncewire_protocol::log::CheckpointError;
use oncewire_protocol::wire::HubName;
use tokio::sync::oneshot;

use super::{Engine, HubUnavailable};
use crate::store::{StoreError, StoreErrorCause};

/// The delay before retrying a stored hub whose start failed with a transient error.
const START_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The stored hubs that are being started.
pub struct StartingHubs(Vec<oneshot::Receiver<()>>);

impl StartingHubs {
    /// Waits until each hub is live or has failed to start.
    pub async fn wait(self) {
        // Each task signals by dropping its sender, so the results don't matter.
        join_all(self.0).await;
    }
}

impl HubUnavailable {
    /// Returns true if the error is permanent: retries fail until the stored data is repaired.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Checkpoint(_) => true,
            Self::Log(error) => matches!(
                error.cause,
                StoreErrorCause::Damaged { .. }
                    | StoreErrorCause::HistoryLost { .. }
                    | StoreErrorCause::UnknownVersion { .. }
                    | StoreErrorCause::Trimmed { .. }
            ),
            Self::Starting | Self::Isolated | Self::TooManyLookups | Self::TooMany(_) => false,
        }
    }

    /// Returns true if the hub's log has lost history.
    pub(super) fn is_lost(&self) -> bool {
        matches!(self, Self::Log(error) if error.is_history_lost())
    }

    /// Returns true if the hub only lacks storage space.
    pub(super) fn is_storage_full(&self) -> bool {
        matches!(self, Self::Log(error) if error.is_full())
    }

    /// Returns true if the error is caused by the process shutting down.
    pub(super) fn is_shutdown(&self) -> bool {
        matches!(self, Self::Log(error) if error.cause == StoreErrorCause::Closed)
    }

    /// Returns true if the hub contains data from a newer version of the gateway that this one can't read.
    pub(super) fn is_newer_version(&self) -> bool {
        match self {
            Self::Log(error) => matches!(error.cause, StoreErrorCause::UnknownVersion { .. }),
            other => matches!(other, Self::Checkpoint(CheckpointError::UnknownVersion { .. })),
        }
    }

    fn is_transient(&self) -> bool {
        let is_fatal = matches!(self, Self::Log(error) if error.is_fatal());
        !is_fatal && !self.is_shutdown() && !self.is_permanent()
    }
}

impl Engine {
    /// Returns true if no gateway can resume the sessions of a hub that failed with `error`.
    ///
    /// In a cluster, other gateways may still serve a hub that this one can't read. A single gateway has no
    /// such peers.
    pub(super) fn are_sessions_lost(&self, error: &HubUnavailable) -> bool {
        let is_served_elsewhere =
            || self.0.node.as_ref().is_some_and(|node| node.may_lack_hubs(self.0.clock.now()));
        error.is_lost() || error.is_permanent() && !error.is_newer_version() && !is_served_elsewhere()
    }

    /// Starts all stored hubs in the background. Call it before accepting sockets, because these hubs are
    /// known to exist only once it has returned.
    ///
    /// # Errors
    /// Fails if the store can't list its hubs.
    pub async fn start_stored_hubs(&self) -> Result<StartingHubs, StoreError> {
        let hubs = self.0.store.hubs().await?;
        Ok(StartingHubs(hubs.into_iter().filter_map(|hub| self.start_stored_hub(hub)).collect()))
    }

    /// Returns true if another gateway has created this locally unknown hub. In that case, also registers and
    /// starts it.
    pub(super) async fn find_in_cluster(&self, hub: &HubName) -> Result<bool, HubUnavailable> {
        if self.is_isolated() {
            return Err(HubUnavailable::Isolated);
        }
        if self.0.node.is_none() || !self.0.store.exists(hub).await? {
            return Ok(false);
        }
        self.start_stored_hub(hub.clone());
        Ok(true)
    }

    /// Starts a stored hub in the background, retrying after transient errors. Returns a receiver that
    /// completes after the first attempt, or `None` if the hub is already known.
    pub(super) fn start_stored_hub(&self, hub: HubName) -> Option<oneshot::Receiver<()>> {
        if !self.register_stored_hub(&hub) {
            return None;
        }
        let engine = self.clone();
        let (started_tx, started_rx) = oneshot::channel();
        tokio::spawn(async move {
            let mut pending_tx = Some(started_tx);
            loop {
                let outcome = engine.retry_start(&hub).await;
                drop(pending_tx.take());
                match outcome {
                    Err(error) if error.is_transient() => tokio::time::sleep(START_RETRY_DELAY).await,
                    Ok(()) | Err(_) => return,
                }
            }
        });
        Some(started_rx)
    }
}
