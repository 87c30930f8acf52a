//! Producer epochs in REST requests and responses.
//!
//! A new instance of a producer calls the `:fence` operation, which starts a new producer epoch and so stops
//! older instances from publishing. The response gives the epoch as the text `NAME@POSITION`: the producer's
//! name, and the epoch's id in the form of a position. The instance sends that text in the header
//! `x-oncewire-producer` whenever it publishes, settles or pulls.

use axum::http::HeaderMap;
use oncewire_core::log::ProducerEpoch;

use super::error::RestError;

const PRODUCER_HEADER: &str = "x-oncewire-producer";

/// Returns the producer epoch in a request's `PRODUCER_HEADER`, or `None` if there is no such header.
///
/// Fails if the header is repeated or malformed. That includes an empty header, because ignoring it would let
/// an older instance of the producer publish.
pub(super) fn presented_epoch(headers: &HeaderMap) -> Result<Option<&str>, RestError> {
    let mut values = headers.get_all(PRODUCER_HEADER).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    if let Ok(text) = value.to_str()
        && ProducerEpoch::is_well_formed(text)
        && values.next().is_none()
    {
        return Ok(Some(text));
    }
    let message =
        "The producer must be given once, as the text NAME@POSITION that :fence has returned.";
    Err(RestError::bad_request(PRODUCER_HEADER, message))
}
