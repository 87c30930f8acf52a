//! A received message.

use std::sync::Arc;

use bytes::Bytes;
use oncewire_protocol::wire::{
    GroupName, MESSAGE_ID_KEY, Metadata, Payload, PayloadKind, Sender, StreamPart,
};

use crate::command::{Command, Received};
use crate::handle::Handle;
use crate::watermark::Watermark;

/// A message from a group or from the application's server.
///
/// With [`Acknowledge::Processed`](crate::Acknowledge::Processed), a message that is dropped without
/// [`Message::processed`] holds back the acknowledgement of all later ones, and comes again after a restart.
pub struct Message {
    pub(crate) received: Received,
    pub(crate) handle: Arc<Handle>,
}

impl Message {
    /// Returns the group that the message was sent to, or `None` if the application's server has sent the
    /// message to a connection, a user or everybody.
    pub fn group(&self) -> Option<&str> {
        self.received.group().map(GroupName::as_str)
    }

    /// Returns the publisher's user id, if it has one.
    pub fn user_id(&self) -> Option<&str> {
        match &self.received.message.sender {
            Sender::Group { user_id, .. } => user_id.as_ref().map(|user_id| user_id.as_str()),
            Sender::Server => None,
        }
    }

    /// Returns the data and its type.
    pub fn payload(&self) -> &Payload {
        &self.received.message.payload
    }

    /// Returns the data if it is text or JSON.
    pub fn text(&self) -> Option<&str> {
        let Payload {
            kind: PayloadKind::Text | PayloadKind::Json,
            bytes,
        } = self.payload()
        else {
            return None;
        };
        std::str::from_utf8(bytes).ok()
    }

    /// Parses the data as JSON.
    ///
    /// # Errors
    /// Fails if the data is not the JSON of a `T`.
    pub fn json<'a, T: serde::Deserialize<'a>>(&'a self) -> serde_json::Result<T> {
        serde_json::from_slice(&self.payload().bytes)
    }

    /// Returns the metadata.
    pub fn metadata(&self) -> &Metadata {
        &self.received.message.metadata
    }

    /// Returns the message id that the publisher put in the metadata, if any. Other publishers may use the
    /// same id.
    pub fn id(&self) -> Option<&str> {
        self.metadata().get_ignoring_case(MESSAGE_ID_KEY)
    }

    /// Returns the message's offset in the hub's log, if its group keeps history. The messages of one
    /// transaction share it, and so can consecutive parts of a stream.
    pub fn revision(&self) -> Option<u64> {
        self.received.message.revision
    }

    /// Returns the message's position, `EPOCH.REVISION.PART`, if its group keeps history. Pass it to
    /// [`Client::join_with_rewind`](crate::Client::join_with_rewind) to get exactly the later messages.
    pub fn position(&self) -> Option<&str> {
        self.received.position.as_deref()
    }

    /// Returns the stream's id and the message's number in that stream, if the message is a part or the
    /// terminal message of a stream.
    pub fn stream(&self) -> Option<&StreamPart> {
        self.received.message.stream()
    }

    /// Returns the message's watermark: the ids of its client and its session, and its sequence id in that session.
    pub fn watermark(&self) -> &Watermark {
        &self.received.watermark
    }

    /// Returns true if an earlier process with [`Acknowledge::Next`](crate::Acknowledge::Next) may have taken this
    /// message too. With another setting, the client does not track that.
    pub fn is_possible_repeat(&self) -> bool {
        self.received.is_possible_repeat
    }

    /// Returns the frame that carried the message, for tools that pass it on unchanged.
    pub fn frame(&self) -> &Bytes {
        &self.received.frame
    }

    /// Marks the message as processed. Once all earlier messages are processed too, the client saves this
    /// progress in its store, if it has one, and then acknowledges the messages. This call does not wait for
    /// the store; [`Client::save`](crate::Client::save) does.
    pub fn processed(self) {
        self.handle
            .send(Command::Processed(self.received.watermark, None));
    }

    /// Like [`Message::processed`], and saves the application's own `state` in the same write to the store.
    /// If processing the message changes nothing but `state`, the message takes effect exactly once: the next
    /// process gets the last saved state from [`Client::restored_state`](crate::Client::restored_state), and
    /// receives only the messages that this state does not include yet. That guarantee needs
    /// [`Acknowledge::Processed`](crate::Acknowledge::Processed).
    pub fn processed_with_state(self, state: impl Into<Bytes>) {
        self.handle.send(Command::Processed(
            self.received.watermark,
            Some(state.into()),
        ));
    }
}

impl std::fmt::Debug for Message {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Received {
            message, watermark, ..
        } = &self.received;
        f.debug_struct("Message")
            .field("watermark", watermark)
            .field("message", message)
            .finish()
    }
}
