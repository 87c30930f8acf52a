//! One request to an event handler, and its answer.
//!
//! Knows: how large an answer may be. Does not know: connections, events, attempts, timeouts of whole events.

use axum::http::{HeaderMap, Request, StatusCode};
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;

use super::memory::{ANSWER_BYTES_MAX, AnswerRoom, NoRoom};
use super::request::BadHeader;
use crate::http::{HttpClient, NetworkError};

/// The largest body that is read although nobody wants it, so that the connection can be used again.
const UNWANTED_BYTES_MAX: usize = 16 * 1024;

/// Why there is no answer. No text holds anything of the exchange.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExchangeError {
    /// The other side can't be reached, or was lost on the way; another attempt may succeed.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// No request can be made of it.
    #[error(transparent)]
    Unsendable(#[from] BadHeader),
    /// Answers to other events take all the room that there is.
    #[error(transparent)]
    NoRoom(#[from] NoRoom),
    /// The answer is larger than it may be.
    #[error("the answer is larger than {ANSWER_BYTES_MAX} bytes")]
    TooLarge,
    /// It is encoded in a way that this gateway does not read.
    #[error("the answer's content encoding is not gzip, or not gzip alone")]
    UnknownEncoding,
    /// It can't be decoded.
    #[error("the answer is not what its content encoding says")]
    BadEncoding,
}

/// What a handler answered. The body is there if the status tells of success.
pub(super) struct Answer {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// What the body takes.
    pub room: AnswerRoom,
}

/// Sends a request once and reads the answer into its room. Redirects are not followed.
pub(super) async fn send(
    client: &HttpClient,
    request: Request<Full<Bytes>>,
    mut room: AnswerRoom,
) -> Result<Answer, ExchangeError> {
    let response = client.send(request).await?;
    let (parts, body) = response.into_parts();
    let body = if parts.status.is_success() {
        read(body, &mut room).await?
    } else {
        // Whatever comes of it, the status has been read.
        let _ = Limited::new(body, UNWANTED_BYTES_MAX).collect().await;
        Bytes::new()
    };
    Ok(Answer { status: parts.status, headers: parts.headers, body, room })
}

async fn read(mut body: Incoming, room: &mut AnswerRoom) -> Result<Bytes, ExchangeError> {
    let mut read = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(|error| NetworkError::new(&error))?.into_data() else { continue };
        let bytes = read.len() + data.len();
        if bytes > ANSWER_BYTES_MAX {
            return Err(ExchangeError::TooLarge);
        }
        room.grow_to(bytes)?;
        read.extend_from_slice(&data);
    }
    Ok(read.freeze())
}
