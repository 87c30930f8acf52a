//! The content that a client sends: data, metadata and options.

use bytes::Bytes;
use oncewire_protocol::wire::{
    GroupName, MESSAGE_ID_KEY, Metadata, Payload, PayloadKind, TransactionMessage,
};
use serde::de::IgnoredAny;

use crate::error::Error;

/// The data of a message, an event or an invocation, with its options.
///
/// Strings convert to text, byte vectors to binary data, and [`serde_json::Value`] to JSON. The content is
/// checked when it is sent.
#[derive(Debug, Clone)]
#[must_use]
pub struct Content {
    payload: Payload,
    metadata: Vec<(String, String)>,
    /// The message id, or the id of an invocation.
    pub(crate) id: Option<String>,
    no_echo: bool,
    pub(crate) is_latest: bool,
    /// The message's time to live, or 0 if it does not expire.
    ttl_seconds: u16,
    /// The application's own state, which is saved in the client's store and is not sent.
    pub(crate) state: Option<Bytes>,
}

impl Content {
    /// Creates text.
    pub fn text(text: impl Into<String>) -> Self {
        Self::new(PayloadKind::Text, text.into())
    }

    /// Creates binary data.
    pub fn binary(bytes: impl Into<Bytes>) -> Self {
        Self::new(PayloadKind::Binary, bytes)
    }

    /// Serializes `value` as JSON. The gateway refuses a bare `null`.
    ///
    /// # Errors
    /// Fails with [`Error::Invalid`] if `value` has no JSON form.
    pub fn json(value: &impl serde::Serialize) -> Result<Self, Error> {
        let bytes = serde_json::to_vec(value).map_err(|error| Error::invalid("JSON", error))?;
        Ok(Self::new(PayloadKind::Json, bytes))
    }

    fn new(kind: PayloadKind, bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        Self::from(Payload { kind, bytes })
    }

    /// Sets the message id, or the id of an invocation.
    ///
    /// The hub publishes each id of this producer or user once, whichever session sends it. A transaction
    /// takes effect without its messages with known ids. Ids in events are not checked.
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// Adds a metadata entry. The key must be valid as an HTTP header name, and the value must be ASCII.
    pub fn metadata(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.metadata.push((key.into(), value.into()));
        self
    }

    /// Keeps the message from being delivered to the session that publishes it.
    /// The client also leaves it out when it catches up from history after a lost session.
    pub fn no_echo(mut self) -> Self {
        self.no_echo = true;
        self
    }

    /// Makes the message replace this session's earlier `latest` message to the same group, for each member that has not
    /// acknowledged that one. The client itself sends every message. Transactions and streams refuse this option.
    pub fn latest(mut self) -> Self {
        self.is_latest = true;
        self
    }

    /// Sets the time after which the message is no longer delivered, up to 300 seconds. With the default of
    /// 0, the message does not expire.
    ///
    /// The time runs from the call of `publish`, which fails with the name `Expired` if the gateway gets the message too
    /// late. In a transaction, with a state, and after a restart, it runs from the message's arrival.
    pub fn ttl_seconds(mut self, seconds: u16) -> Self {
        self.ttl_seconds = seconds;
        self
    }

    /// Saves `state`, the application's own record of its progress, to the client's store, in the same write
    /// that saves this publish or event. It is not sent to the gateway. The next process gets the latest
    /// state from [`Client::restored_state`](crate::Client::restored_state), and so knows exactly how far
    /// this process got.
    pub fn state(mut self, state: impl Into<Bytes>) -> Self {
        self.state = Some(state.into());
        self
    }

    /// Validates and returns the payload and the metadata. The id, if any, is added to the metadata.
    /// Fails if `is_latest` is still set, which only a single publish takes.
    pub(crate) fn into_parts(self) -> Result<(Payload, Metadata), Error> {
        if self.is_latest {
            return Err(Error::invalid(
                "latest",
                "only a single publish can have it",
            ));
        }
        // The encoder copies the data unchecked, so data of another type could change the rest of the frame.
        let data = &self.payload.bytes;
        let is_valid = match self.payload.kind {
            PayloadKind::Text => str::from_utf8(data).is_ok(),
            PayloadKind::Json => str::from_utf8(data)
                .is_ok_and(|text| serde_json::from_str::<IgnoredAny>(text).is_ok()),
            PayloadKind::Binary | PayloadKind::Any => true,
        };
        if !is_valid {
            return Err(Error::invalid("data", "it does not have its data type"));
        }
        let mut entries = self.metadata;
        if let Some(id) = self.id {
            if id.is_empty() {
                // The gateway would take it for no id, and publish every retry.
                return Err(Error::invalid("id", "it is empty"));
            }
            // Metadata that was copied from a received message may already have an id, under the same key in
            // different letter case. Remove it, or the gateway could use it instead of the new id.
            entries.retain(|(key, _)| !key.eq_ignore_ascii_case(MESSAGE_ID_KEY));
            entries.push((MESSAGE_ID_KEY.to_owned(), id));
        }
        Ok((
            self.payload,
            Metadata::new(entries).map_err(|error| Error::invalid("metadata", error))?,
        ))
    }

    /// Validates the content and converts it to a message for `group`.
    pub(crate) fn into_message(self, group: &str) -> Result<TransactionMessage, Error> {
        let group = group_name(group)?;
        let no_echo = self.no_echo;
        let ttl_seconds = self.ttl_seconds;
        let (payload, metadata) = self.into_parts()?;
        Ok(TransactionMessage {
            group,
            payload,
            metadata,
            no_echo,
            ttl_seconds,
        })
    }

    /// Returns the payload, for use as a part of a stream. Fails if the payload is invalid, or if the content
    /// has options or metadata.
    pub(crate) fn into_part(self) -> Result<Payload, Error> {
        let has_options =
            self.no_echo || self.ttl_seconds != 0 || self.id.is_some() || self.state.is_some();
        if has_options || !self.metadata.is_empty() {
            return Err(Error::invalid(
                "part",
                "options and metadata belong to the whole stream",
            ));
        }
        Ok(self.into_parts()?.0)
    }
}

pub(crate) fn group_name(name: &str) -> Result<GroupName, Error> {
    GroupName::new(name).map_err(|error| Error::invalid("group", error))
}

impl From<Payload> for Content {
    fn from(payload: Payload) -> Self {
        Self {
            payload,
            metadata: Vec::new(),
            id: None,
            no_echo: false,
            is_latest: false,
            ttl_seconds: 0,
            state: None,
        }
    }
}

impl From<&str> for Content {
    fn from(text: &str) -> Self {
        Self::text(text)
    }
}

impl From<String> for Content {
    fn from(text: String) -> Self {
        Self::text(text)
    }
}

impl From<Vec<u8>> for Content {
    fn from(bytes: Vec<u8>) -> Self {
        Self::binary(bytes)
    }
}

impl From<serde_json::Value> for Content {
    fn from(value: serde_json::Value) -> Self {
        Self::new(PayloadKind::Json, value.to_string())
    }
}
