//! Failures after which the process has to end: the store's, those of a shard, and the loss of its place in a cluster.

use oncewire_protocol::log::{Certainty, NodeName};
use oncewire_protocol::wire::HubName;
use tokio::sync::watch;

use crate::store::{StoreError, StoreErrorCause};

/// Why the process has to end.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fatal {
    /// The store can't go on. Only a start that reads it again can tell what it holds.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The log of this hub says that this boot is over.
    #[error(
        "the cluster went on without this gateway (hub {0}): it did not answer for too long, or another one was started \
         under its node_name. Its clients resume on the other gateways. Start it again"
    )]
    Gone(HubName),
    /// A gateway of this name is running.
    #[error(
        "a gateway named {0} is running in this cluster: give each its own node_name (--node-name), or wait until that \
         one has stopped"
    )]
    NameTaken(NodeName),
    /// The clock is so many milliseconds ahead of the store's.
    #[error("this machine's clock is {:+.1} s off that of NATS: run NTP on all gateways and NATS servers", *.0 as f64 / 1000.0)]
    ClockApart(i64),
    /// A hub holds something of a later version, which the text names.
    #[error("newer gateways have written to the hub {0}, and this one can't read that ({1}): upgrade it")]
    TooOld(HubName, String),
}

/// Where they are reported and waited for. Cheap to clone.
#[derive(Clone)]
pub(super) struct Failures(watch::Sender<Option<Fatal>>);

impl Default for Failures {
    fn default() -> Self {
        Self(watch::Sender::new(None))
    }
}

impl Failures {
    /// Reports a failure if it is of this kind. Only the first one counts.
    pub(super) fn report(&self, error: &StoreError) {
        if error.is_fatal() {
            self.end(error.clone());
        }
    }

    /// Reports a failure of any kind that nobody can go on from.
    pub(super) fn end(&self, error: impl Into<Fatal>) {
        self.0.send_if_modified(|first| {
            let is_first = first.is_none();
            first.get_or_insert(error.into());
            is_first
        });
    }

    /// A guard that reports a panic of the task that holds it.
    pub(super) fn panic_guard(&self) -> PanicGuard {
        PanicGuard(self.clone())
    }

    /// Completes at the first one.
    pub(super) async fn first(&self) -> Fatal {
        let mut reports = self.0.subscribe();
        loop {
            if let Some(error) = reports.borrow_and_update().clone() {
                return error;
            }
            if reports.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}

/// See [`Failures::panic_guard`].
pub(super) struct PanicGuard(Failures);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let cause = StoreErrorCause::Fatal("a task of the engine has panicked".to_owned());
            self.0.end(StoreError { certainty: Certainty::Indefinite, cause });
        }
    }
}
