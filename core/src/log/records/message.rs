//! The records with which clients and the application publish messages.

use minicbor::{Decode, Encode};

use super::ReserveClass::{Essential, Ordinary, Worker};
use super::size::Size;
use super::{BodyInfo, Published, Sent, Streamed, Transaction};
use crate::wire::UserId;

/// A record that publishes messages.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum MessageRecord {
    /// A client publishes a message.
    #[n(0)]
    Published(#[n(0)] Published),
    /// The application sends a message.
    #[n(1)]
    Sent(#[n(0)] Sent),
    /// A client or the application does any of the following, all or nothing:
    ///
    /// * It publishes messages.
    /// * It acknowledges the messages that it has received, up to a sequence id. Only a client can do this.
    /// * It settles leases.
    #[n(2)]
    Transaction(#[n(0)] Transaction),
    /// A stream starts, gets parts, or ends.
    #[n(3)]
    Streamed(#[n(0)] Streamed),
}

/// The party that publishes a record's messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Publisher<'a> {
    /// The application, with the REST API.
    Application,
    /// A client without a user.
    Anonymous,
    /// A client of this user.
    User(&'a UserId),
}

impl MessageRecord {
    /// Returns the party that publishes the record's messages.
    pub fn publisher(&self) -> Publisher<'_> {
        let user_id = match self {
            Self::Sent(_)
            | Self::Transaction(Transaction {
                publisher: None, ..
            }) => return Publisher::Application,
            Self::Streamed(streamed) if streamed.stream.connection_id.is_none() => {
                return Publisher::Application;
            }
            Self::Published(Published { user_id, .. })
            | Self::Transaction(Transaction { user_id, .. }) => user_id,
            Self::Streamed(streamed) => &streamed.stream.user_id,
        };
        user_id
            .as_ref()
            .map_or(Publisher::Anonymous, Publisher::User)
    }

    /// Returns the number of messages, and the size of their payloads and metadata in bytes.
    #[inline]
    pub(super) fn published(&self) -> (usize, usize) {
        match self {
            Self::Published(published) => (1, published.payload.content_bytes(&published.metadata)),
            Self::Sent(sent) => (1, sent.content_bytes()),
            Self::Transaction(Transaction { items, .. }) => {
                let bytes = items.iter().map(|item| item.message.content_bytes()).sum();
                (items.len(), bytes)
            }
            Self::Streamed(streamed) => (streamed.message_count(), streamed.content_bytes()),
        }
    }

    #[inline]
    pub(super) fn info(&self) -> BodyInfo<'_> {
        match self {
            Self::Published(published) => {
                BodyInfo::new("publishes", Ordinary).of(&published.publisher)
            }
            Self::Sent(_) => BodyInfo::new("application messages", Ordinary),
            Self::Transaction(transaction) => {
                let info = if transaction.settlements.is_empty() {
                    BodyInfo::new("transactions", Ordinary)
                } else {
                    BodyInfo::new("settlements", Worker)
                };
                info.of(&transaction.publisher)
            }
            Self::Streamed(streamed) => {
                let info = if streamed.is_end() {
                    BodyInfo::new("stream ends", Essential)
                } else if streamed.stream.options.lease.is_some() {
                    // Jobs are still delivered while the log is full, and would die if they could not be answered.
                    BodyInfo::new("answers to jobs", Worker)
                } else {
                    BodyInfo::new("stream starts and parts", Ordinary)
                };
                info.of(&streamed.stream.connection_id)
            }
        }
    }

    pub(super) fn size(&self) -> Size {
        match self {
            Self::Published(published) => published.size(),
            Self::Sent(sent) => sent.size(),
            Self::Transaction(transaction) => transaction.size(),
            Self::Streamed(streamed) => streamed.size(),
        }
    }
}
