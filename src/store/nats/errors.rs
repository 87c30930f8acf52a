//! Constructors for the errors of the NATS store.

use crate::store::error::definite;
use crate::store::{StoreError, StoreErrorCause};

/// The advice for the operator that ends the text of each `history_lost` error.
const LOSS_ADVICE: &str = ". Restore a backup. Or run `oncewire log repair --restored --config FILE --hub HUB`, which keeps what is \
                           left if that fits together, or `oncewire log repair --discard --config FILE`, which empties each lost hub. \
                           The gateways may keep running during a repair";
/// The advice for a connection that NATS has refused because it has too many.
pub const CONNECTIONS_ADVICE: &str = "raise max_connections of the NATS account and of the NATS servers. Each gateway \
                                      needs one connection, plus one for each server of a NATS cluster";

/// Returns a transient error, for which a retry may succeed. Like all errors here it is definite: it states
/// that the operation has stored nothing. If the operation may have stored something, pass the error to
/// `store::error::in_doubt`.
pub fn transient(detail: impl ToString) -> StoreError {
    definite(StoreErrorCause::Unreachable(detail.to_string()))
}

/// Returns a configuration error. `detail` names the setting to change.
pub fn misconfigured(detail: impl ToString) -> StoreError {
    definite(StoreErrorCause::Misconfigured(detail.to_string()))
}

/// Returns the error for corrupt data in `stream`.
pub fn damaged(stream: &str, detail: impl ToString) -> StoreError {
    definite(StoreErrorCause::Damaged {
        location: format!("NATS stream {stream}"),
        detail: detail.to_string(),
    })
}

/// Returns the error for a stream that has lost messages which NATS had confirmed as stored (R12). `evidence`
/// describes how the loss was detected.
pub fn history_lost(stream: &str, evidence: &str) -> StoreError {
    let location = format!("NATS stream {stream}");
    let detail = format!("{evidence}{LOSS_ADVICE}");
    definite(StoreErrorCause::HistoryLost { location, detail })
}

/// Removes `LOSS_ADVICE` from the detail of a `history_lost` error, which leaves the evidence.
pub fn strip_loss_advice(detail: &str) -> &str {
    detail.trim_end_matches(LOSS_ADVICE)
}

/// Returns true if the text of a failed connect says that the server or the account has too many connections.
pub fn is_connection_limit(error: &str) -> bool {
    error.to_ascii_lowercase().contains("connections exceeded")
}
