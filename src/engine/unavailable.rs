//! The error for a hub that can't be used, and its classification.

use oncewire_core::log::CheckpointError;

use crate::store::{StoreError, StoreErrorCause};

/// The response header that names the set of gateways to which a hub belongs.
pub const GATEWAY_SET_HEADER: &str = "x-oncewire-set";

/// The reason that a hub can't be used now. The request may be retried, if necessary on another gateway or
/// after a restart, unless the error [is permanent](Self::is_permanent).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HubUnavailable {
    /// The hub's log can't be used.
    #[error("the hub's log is not available: {0}")]
    Log(#[from] StoreError),
    /// The hub's checkpoints can't be used.
    #[error("the hub cannot be restored: {0}")]
    Checkpoint(#[from] CheckpointError),
    /// The hub can't be created or opened, because a limit on the number of hubs has been reached. The value
    /// is that limit.
    #[error("the limit of {0} hubs is reached")]
    TooMany(usize),
    /// The hub is being started, closed or removed, or can't be started now: the gateway is shutting down, or
    /// too many clients of the same principal are waiting to start hubs.
    #[error("the hub is starting")]
    Starting,
    /// The gateway is cut off from its cluster.
    #[error("the gateway is cut off from its cluster")]
    Isolated,
    /// In a cluster, too many resumes for hubs that this gateway does not know are waiting for the store to
    /// tell whether those hubs exist.
    #[error("too many lookups of unknown hubs are in flight")]
    TooManyLookups,
}

impl HubUnavailable {
    /// Returns true if the error is permanent: retries fail until the stored data is repaired or reset, or a
    /// newer gateway version reads it.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Checkpoint(_) => true,
            Self::Log(error) => matches!(
                error.cause,
                StoreErrorCause::Damaged { .. }
                    | StoreErrorCause::Hole { .. }
                    | StoreErrorCause::HistoryLost { .. }
                    | StoreErrorCause::Unfinished { .. }
                    | StoreErrorCause::UnknownVersion { .. }
                    | StoreErrorCause::Trimmed { .. }
            ),
            Self::Starting | Self::Isolated | Self::TooManyLookups | Self::TooMany(_) => false,
        }
    }

    /// If the hub is unavailable because it belongs to another gateway set, returns the name of that set.
    pub fn other_set(&self) -> Option<&str> {
        if let Self::Log(error) = self {
            error.other_set()
        } else {
            None
        }
    }

    /// Returns true if the hub's log has lost history.
    pub(super) fn is_history_lost(&self) -> bool {
        matches!(self, Self::Log(error) if error.is_history_lost())
    }

    /// Returns true if the cause is a lack of storage space.
    pub(super) fn is_storage_full(&self) -> bool {
        matches!(self, Self::Log(error) if error.is_full())
    }

    /// Returns true if the error is caused by the process shutting down.
    pub(super) fn is_shutdown(&self) -> bool {
        matches!(self, Self::Log(error) if error.cause == StoreErrorCause::Closed)
    }

    /// Returns true if the hub contains data from a newer version of the gateway that this one can't read.
    pub fn is_newer_version(&self) -> bool {
        match self {
            Self::Log(error) => matches!(error.cause, StoreErrorCause::UnknownVersion { .. }),
            other => matches!(
                other,
                Self::Checkpoint(CheckpointError::UnknownVersion { .. })
            ),
        }
    }

    /// Returns true if a later start of the hub in this process may succeed.
    pub(super) fn is_transient(&self) -> bool {
        let is_fatal = matches!(self, Self::Log(error) if error.is_fatal());
        !is_fatal && !self.is_shutdown() && !self.is_permanent()
    }
}
