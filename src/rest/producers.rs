//! The header and the response that carry a producer's epoch, as the text `NAME@POSITION`.

use axum::http::HeaderMap;
use oncewire_protocol::log::{Position, ProducerEpoch, ProducerName};
use serde::Serialize;

use super::error::RestError;

const PRODUCER_HEADER: &str = "x-oncewire-producer";

/// The response to `:fence`.
#[derive(Serialize)]
pub(super) struct NewEpoch {
    producer: String,
}

impl NewEpoch {
    pub(super) fn new(name: &ProducerName, position: Position) -> Self {
        Self { producer: format!("{name}@{position}") }
    }
}

/// Returns the epoch that a request presents, if any. Even an empty header is refused, because ignoring it
/// would let a replaced process publish.
pub(super) fn presented_epoch(headers: &HeaderMap) -> Result<Option<&str>, RestError> {
    let mut values = headers.get_all(PRODUCER_HEADER).iter();
    let Some(value) = values.next() else { return Ok(None) };
    let text =
        value.to_str().ok().filter(|text| ProducerEpoch::is_well_formed(text) && values.next().is_none());
    let message = "The producer must be given once, as the text NAME@POSITION that :fence has returned.";
    text.map(Some).ok_or_else(|| RestError::bad_request(PRODUCER_HEADER, message))
}
