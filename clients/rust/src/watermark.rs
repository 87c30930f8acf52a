//! Watermarks. A watermark records the last message of a session that the application has processed.

use std::fmt;
use std::str::FromStr;

use oncewire_common::wire::{ConnectionId, SequenceId};

use crate::error::Error;

/// Identifies a message by its session and its sequence id. The text form is `CONNECTIONID:SEQUENCEID`.
///
/// To process each message exactly once, process them in order, and save the watermark of each in the same
/// database transaction as its effect. After a restart, pass the saved one to
/// [`Builder::watermark`](crate::Builder::watermark).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Watermark {
    /// The session. Each session numbers its messages from 1.
    pub connection_id: ConnectionId,
    /// The message's sequence id. The ids increase, with gaps.
    pub sequence_id: SequenceId,
}

impl fmt::Display for Watermark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.connection_id, self.sequence_id)
    }
}

impl FromStr for Watermark {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parts = text
            .rsplit_once(':')
            .and_then(|(id, number)| Some((id, number.parse().ok()?)));
        let (connection_id, sequence_id) =
            parts.ok_or_else(|| Error::invalid("watermark", "expected CONNECTIONID:SEQUENCEID"))?;
        Ok(Self {
            connection_id: ConnectionId::new(connection_id),
            sequence_id,
        })
    }
}
