//! The body of a poll or a send. A gateway forwards it unchanged.

use std::time::Duration;

use super::key::Key;
use crate::auth::ReconnectionTokens;

/// The most bytes of frames that a request or a response carries.
pub(super) const CHUNK_BYTES_MAX: usize = 64 * 1024;
/// The limit of a body's first line, in bytes.
pub(super) const LINE_BYTES_MAX: usize = 256;
/// The longest that a request is held. Proxies often give up after 30 s.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(25);

/// What the first line of a body asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Exchange {
    pub key: Key,
    pub action: Action,
    /// The length of the line with its line break.
    pub line_bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// `KEY OFFSET WAIT`
    Poll { offset: u64, wait: Duration },
    /// `KEY OFFSET`, followed by the bytes.
    Send { offset: u64 },
    /// `KEY`. The gateway that holds a poll sends this when the client has cancelled the poll.
    Close,
}

/// The reason why a poll or a send has failed. The client treats each as a dropped socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ExchangeError {
    #[error(
        "the body must begin with the line KEY OFFSET WAIT for a poll, or KEY OFFSET for a send"
    )]
    Malformed,
    #[error("a send may carry {CHUNK_BYTES_MAX} bytes, and a poll none")]
    TooLarge,
    #[error("the body has not arrived in time")]
    Incomplete,
    #[error("the socket has ended: resume the session")]
    Gone,
    #[error("the gateway has reached its memory limit")]
    OutOfMemory,
    #[error("the gateway has reached its connection limit")]
    SocketLimit,
}

impl Exchange {
    /// Parses the first line of `body`, and verifies its key.
    pub(super) fn parse(body: &[u8], signer: &ReconnectionTokens) -> Result<Self, ExchangeError> {
        let (line, key, action) = split_line(body).ok_or(ExchangeError::Malformed)?;
        Ok(Self {
            key: Key::decode(key, signer).ok_or(ExchangeError::Gone)?,
            action,
            line_bytes: line.len() + 1,
        })
    }

    /// Returns the size that the whole body may have, in bytes.
    pub(super) fn body_bytes_max(&self) -> usize {
        match self.action {
            Action::Send { .. } => self.line_bytes + CHUNK_BYTES_MAX,
            Action::Poll { .. } | Action::Close => self.line_bytes,
        }
    }
}

/// Returns the first line, the key in it, and its action.
fn split_line(body: &[u8]) -> Option<(&str, &str, Action)> {
    let mut start = body.iter().take(LINE_BYTES_MAX);
    let line = str::from_utf8(&body[..start.position(|&byte| byte == b'\n')?]).ok()?;
    let mut fields = line.splitn(3, ' ');
    let key = fields.next()?;
    let action = match (fields.next(), fields.next()) {
        (None, _) => Action::Close,
        (Some(offset), None) => Action::Send {
            offset: offset.parse().ok()?,
        },
        (Some(offset), Some(seconds)) => Action::Poll {
            offset: offset.parse().ok()?,
            wait: Duration::from_secs(seconds.parse().ok()?).min(WAIT_MAX),
        },
    };
    Some((line, key, action))
}
