//! Constructors for the errors of the NATS store.

use oncewire_protocol::log::FailureCertainty;

use crate::store::{StoreError, StoreErrorCause};

const LOSS_ADVICE: &str = ". Run `oncewire log new-epoch --hub NAME --config FILE` for each lost hub. It \
                           discards the hub's sessions and messages. The gateways may keep running";

pub type Result<T, E = StoreError> = std::result::Result<T, E>;

pub fn definite(cause: StoreErrorCause) -> StoreError {
    StoreError { certainty: FailureCertainty::Definite, cause }
}

pub fn in_doubt(error: StoreError) -> StoreError {
    StoreError { certainty: FailureCertainty::Indefinite, ..error }
}

/// Returns a transient error, for which a retry may succeed.
pub fn unreachable(detail: impl ToString) -> StoreError {
    definite(StoreErrorCause::Unreachable(detail.to_string()))
}

/// Returns a configuration error. `detail` names the setting to change.
pub fn misconfigured(detail: impl ToString) -> StoreError {
    definite(StoreErrorCause::Misconfigured(detail.to_string()))
}

pub fn damaged(stream: &str, detail: impl ToString) -> StoreError {
    definite(StoreErrorCause::Damaged {
        location: format!("NATS stream {stream}"),
        detail: detail.to_string(),
    })
}

/// Returns the error for a stream that has lost acknowledged messages (R12).
pub fn history_lost(stream: &str, evidence: &str) -> StoreError {
    let (location, detail) = (format!("NATS stream {stream}"), format!("{evidence}{LOSS_ADVICE}"));
    definite(StoreErrorCause::HistoryLost { location, detail })
}

/// Returns the description of a loss without the advice.
pub fn strip_loss_advice(detail: &str) -> &str {
    detail.trim_end_matches(LOSS_ADVICE)
}
