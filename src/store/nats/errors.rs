//! Constructors for the errors of the NATS store.

use oncewire_protocol::log::Certainty;

use crate::store::{StoreError, StoreErrorCause};

const LOSS_ADVICE: &str = ". Run `oncewire log new-epoch --hub NAME --config FILE` for each lost hub. It \
                           discards the hub's sessions and messages. The gateways may keep running";

pub(super) type Result<T, E = StoreError> = std::result::Result<T, E>;

pub(super) fn definite(cause: StoreErrorCause) -> StoreError {
    StoreError { certainty: Certainty::Definite, cause }
}

pub(super) fn in_doubt(error: StoreError) -> StoreError {
    StoreError { certainty: Certainty::Indefinite, ..error }
}

/// Returns a transient error, for which a retry may succeed.
pub(super) fn unreachable(what: impl ToString) -> StoreError {
    definite(StoreErrorCause::Unreachable(what.to_string()))
}

/// Returns a configuration error. `what` names the setting to change.
pub(super) fn unfit(what: impl ToString) -> StoreError {
    definite(StoreErrorCause::Unfit(what.to_string()))
}

pub(super) fn damaged(stream: &str, what: impl ToString) -> StoreError {
    definite(StoreErrorCause::Damaged { place: format!("NATS stream {stream}"), what: what.to_string() })
}

/// Returns the error for a stream that has lost acknowledged messages (R12).
pub(super) fn history_lost(stream: &str, evidence: &str) -> StoreError {
    let (place, what) = (format!("NATS stream {stream}"), format!("{evidence}{LOSS_ADVICE}"));
    definite(StoreErrorCause::Lost { place, what })
}

/// Returns the description of a loss without the advice.
pub(super) fn evidence_of(what: &str) -> &str {
    what.trim_end_matches(LOSS_ADVICE)
}
