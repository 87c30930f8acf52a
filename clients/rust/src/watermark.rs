//! Watermarks. A watermark records the last message of a session that the application has processed.

use std::fmt;
use std::str::FromStr;

use oncewire_protocol::wire::{ConnectionId, SequenceId, Upstream};
use uuid::Uuid;

use crate::error::Error;

/// Why a client with a watermark refuses a rewind, and what to do instead.
pub(crate) const REWIND_REFUSAL: &str = "a client with a watermark can't rewind. Use a durable subscription \
    (Client::subscribe), or read the group's history on your server with the REST API";

pub(crate) fn asks_for_rewind(request: &Upstream) -> bool {
    matches!(request, Upstream::JoinGroup { rewind, .. } if rewind.is_some())
}

/// Identifies a message by its client, its session and its sequence id. The text form is
/// `CLIENTID:CONNECTIONID:SEQUENCEID`.
///
/// To process each message exactly once, process them in order, and save the watermark of each in the same
/// database transaction as its effect. After a restart, pass the saved one to
/// [`Builder::watermark`](crate::Builder::watermark).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Watermark {
    /// The id in the store of the client that has received the message.
    pub(crate) client_id: Uuid,
    /// The session. Each session numbers its messages from 1.
    pub connection_id: ConnectionId,
    /// The message's sequence id. The ids increase, with gaps.
    pub sequence_id: SequenceId,
}

impl fmt::Display for Watermark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let client_id = self.client_id.simple();
        write!(f, "{client_id}:{}:{}", self.connection_id, self.sequence_id)
    }
}

impl FromStr for Watermark {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = || {
            let (client_id, rest) = text.split_once(':')?;
            let (connection_id, sequence_id) = rest.rsplit_once(':')?;
            Some(Self {
                client_id: client_id.parse().ok()?,
                connection_id: ConnectionId::new(connection_id),
                sequence_id: sequence_id.parse().ok()?,
            })
        };
        parse()
            .ok_or_else(|| Error::invalid("watermark", "expected CLIENTID:CONNECTIONID:SEQUENCEID"))
    }
}
