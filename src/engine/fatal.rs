//! Fatal errors that end the process: store failures, failures of a hub's task, and the loss of cluster
//! membership.

use oncewire_core::log::{FailureCertainty, NodeName};
use oncewire_protocol::wire::HubName;
use tokio::sync::watch;

use crate::store::{StoreError, StoreErrorCause};

/// An error that ends the process.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FatalError {
    /// The store can't continue. Its contents are unknown until a restart reads it again. A panic in an
    /// engine task is also reported this way.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The named hub's log has declared this boot gone: the other gateways have continued without it.
    #[error(
        "the cluster went on without this gateway (hub {0}): it did not respond for too long, or another \
         one was started with its node_name. Its clients resume on the other gateways. Start it again"
    )]
    DeclaredGone(HubName),
    /// Another gateway with this name is running.
    #[error(
        "a gateway named {0} is running in this cluster: give each its own node_name (--node-name), or wait until that \
         one has stopped"
    )]
    NameTaken(NodeName),
    /// The local clock differs too much from the store's. The value is how far it is ahead, in milliseconds,
    /// and negative if it is behind.
    #[error("this machine's clock is {:+.1} s off that of NATS: run NTP on all gateways and NATS servers", *.0 as f64 / 1000.0)]
    ClockSkew(i64),
    /// A hub contains data from a newer version of the gateway. The string describes the data.
    #[error(
        "newer gateways have written to the hub {0}, and this one can't read their data ({1}): upgrade it"
    )]
    VersionTooOld(HubName, String),
}

impl FatalError {
    /// Returns the error for a hub whose log can't be read any more.
    pub(super) fn unreadable_log(hub: &HubName, error: StoreError) -> Self {
        if matches!(error.cause, StoreErrorCause::UnknownVersion { .. }) {
            return Self::VersionTooOld(hub.clone(), error.to_string());
        }
        Self::Store(error)
    }
}

/// Records the first fatal error and lets tasks wait for it. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct FatalErrors(watch::Sender<Option<FatalError>>);

impl FatalErrors {
    /// Calls `raise` if the store error is fatal, and otherwise does nothing.
    pub(crate) fn report_if_fatal(&self, error: &StoreError) {
        if error.is_fatal() {
            self.raise(error.clone());
        }
    }

    /// Reports `error` as fatal, which wakes the callers of `wait`. Only the first error is kept.
    pub(crate) fn raise(&self, error: impl Into<FatalError>) {
        self.0.send_if_modified(|first_error| {
            if first_error.is_some() {
                return false;
            }
            *first_error = Some(error.into());
            true
        });
    }

    /// Returns a guard that reports a fatal error if the task holding it panics.
    pub(crate) fn panic_guard(&self) -> PanicGuard {
        PanicGuard(self.clone())
    }

    /// Waits for the first fatal error.
    pub(crate) async fn wait(&self) -> FatalError {
        let mut receiver = self.0.subscribe();
        loop {
            if let Some(error) = receiver.borrow_and_update().clone() {
                return error;
            }
            // This can't fail, because `self` holds the sender.
            let _ = receiver.changed().await;
        }
    }
}

/// Reports a fatal error if it is dropped during a panic.
pub(crate) struct PanicGuard(FatalErrors);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let cause = StoreErrorCause::Fatal("a task of the engine has panicked".to_owned());
            self.0.raise(StoreError {
                certainty: FailureCertainty::Indefinite,
                cause,
            });
        }
    }
}
