//! Builds messages from records.
//!
//! A message depends only on its record and on whether its group had a history rule, which decides whether it
//! has a revision. So a restore can rebuild it later. In particular, its time-to-live counts from the
//! record's timestamp.

use std::sync::Arc;

use crate::log::{
    Assigned, Audience, Body, ClientKey, GroupStatesMessage, HandlerReply, LatestPublisher,
    MessageRecord, MessageRef, PresenceMessage, Published, Selection, Sent, Streamed, Time,
    Transaction,
};
use crate::session::{MemoryBudget, SharedMessage};
use crate::wire::{GroupName, Message, MessageDetail, Payload, Sender, StreamPart, UserId};

/// The contents of a record's body from which its messages are built.
#[derive(Debug, Clone, Copy)]
pub enum MessageSource<'a> {
    /// A publish, which has one message for each of its groups.
    Published(&'a Published),
    /// A message from the application.
    Sent(&'a Sent),
    /// Presence messages.
    Presence(&'a [PresenceMessage]),
    /// Snapshots and updates of group states.
    GroupStates(&'a [GroupStatesMessage]),
    /// An event handler's reply.
    Reply(&'a HandlerReply),
    /// A transaction, which has one message for each of its items.
    Transaction(&'a Transaction),
    /// A step of a stream, which has one message for each of its parts, or the terminal message.
    Streamed(&'a Streamed),
    /// The copies of a subscription's messages for its workers.
    Assigned(&'a Assigned),
}

impl<'a> MessageSource<'a> {
    /// Returns the messages that a client or the application publishes with this record, if any.
    pub fn published_by(body: &'a Body) -> Option<Self> {
        let Body::Message(record) = body else {
            return None;
        };
        Some(match record {
            MessageRecord::Published(published) => Self::Published(published),
            MessageRecord::Sent(sent) => Self::Sent(sent),
            MessageRecord::Transaction(transaction) => Self::Transaction(transaction),
            MessageRecord::Streamed(streamed) => Self::Streamed(streamed),
        })
    }

    /// Builds one of a record's messages for delivery. `message_ref` holds the record's offset and the
    /// message's index in it, and `time` is the record's timestamp. The message gets a revision if it is sent
    /// to a group for which `has_history` returns true. Its memory is charged to `budget`. Returns `None` if
    /// the record has no message at that index.
    pub fn build(
        self,
        message_ref: MessageRef,
        time: Time,
        has_history: impl FnOnce(&GroupName) -> bool,
        budget: &Arc<MemoryBudget>,
    ) -> Option<Arc<SharedMessage>> {
        if let Self::Assigned(assigned) = self {
            return Some(SharedMessage::new(
                message_ref,
                assigned.delivery(message_ref)?,
                None,
                budget,
            ));
        }
        let (mut message, expires_at) = self.message(message_ref.part, time)?;
        if matches!(&message.sender, Sender::Group { group, .. } if has_history(group)) {
            message.set_place(message_ref.offset.0, message_ref.part);
        }
        Some(SharedMessage::new(message_ref, message, expires_at, budget))
    }

    /// Returns a message of the record with timestamp `time`, and the end of its time-to-live if it has one.
    /// `part` is the index of the message within the record. A publish has one message for each group, and a
    /// transaction one for each item. Returns `None` if there is no such message. Also returns `None` for
    /// `Assigned`: a delivery to a worker depends on its record's offset too, so only `build` can make one.
    #[inline]
    pub fn message(self, part: u32, time: Time) -> Option<(Message, Option<Time>)> {
        let (sender, payload, metadata, ttl_seconds) = match self {
            Self::Published(Published {
                groups,
                user_id,
                payload,
                metadata,
                ttl_seconds,
                ..
            }) => {
                let group = groups.get(part as usize)?.clone();
                (
                    Sender::Group {
                        group,
                        user_id: user_id.clone(),
                    },
                    payload,
                    metadata,
                    *ttl_seconds,
                )
            }
            Self::GroupStates(messages) => {
                return Some((messages.get(part as usize)?.to_message(), None));
            }
            Self::Presence(messages) => {
                return Some((messages.get(part as usize)?.to_message(), None));
            }
            Self::Sent(_) | Self::Reply(_) if part != 0 => return None,
            Self::Sent(sent) => (
                sender_of(sent, None),
                &sent.payload,
                &sent.metadata,
                sent.ttl_seconds,
            ),
            Self::Transaction(Transaction { items, user_id, .. }) => {
                let sent = &items.get(part as usize)?.message;
                (
                    sender_of(sent, user_id.clone()),
                    &sent.payload,
                    &sent.metadata,
                    sent.ttl_seconds,
                )
            }
            Self::Reply(HandlerReply { payload, metadata }) => {
                (Sender::Server, payload, metadata, 0)
            }
            Self::Streamed(streamed) => return stream_message(streamed, part, time),
            Self::Assigned(_) => return None,
        };
        let expires_at = (ttl_seconds > 0).then(|| time.plus_seconds(u64::from(ttl_seconds)));
        Some((
            Message::new(sender, payload.clone(), metadata.clone()),
            expires_at,
        ))
    }

    /// Returns the index within the record, and the group, of each message that is addressed to a whole
    /// group. History keeps only these, because a session that joins later must not get a message that was
    /// meant for only some members. Presence messages are left out too.
    pub fn group_parts(self) -> impl Iterator<Item = (u32, &'a GroupName)> {
        let count = match self {
            Self::Published(published) => published.groups.len(),
            Self::Transaction(transaction) => transaction.items.len(),
            Self::Streamed(streamed) => streamed.message_count(),
            Self::Sent(_) => 1,
            Self::Reply(_) | Self::Presence(_) | Self::GroupStates(_) | Self::Assigned(_) => 0,
        };
        (0..count).filter_map(move |part| {
            let group = match self {
                Self::Published(published) => published.groups.get(part),
                Self::Transaction(transaction) => {
                    whole_group(&transaction.items.get(part)?.message)
                }
                Self::Sent(sent) => whole_group(sent),
                Self::Streamed(streamed) => Some(&streamed.stream.options.group),
                Self::Reply(_) | Self::Presence(_) | Self::GroupStates(_) | Self::Assigned(_) => {
                    None
                }
            };
            Some((part as u32, group?))
        })
    }

    /// Returns the publisher, if the message replaces that publisher's earlier one.
    #[inline]
    pub fn latest_publisher(self) -> Option<LatestPublisher> {
        match self {
            Self::Published(published) if published.is_latest => published
                .publisher
                .as_ref()
                .map(LatestPublisher::of_session),
            Self::Sent(sent) if sent.is_latest => Some(LatestPublisher::APPLICATION),
            Self::Published(_)
            | Self::Sent(_)
            | Self::Presence(_)
            | Self::GroupStates(_)
            | Self::Reply(_)
            | Self::Transaction(_)
            | Self::Streamed(_)
            | Self::Assigned(_) => None,
        }
    }

    /// Returns the group of a send that has a filter or exclusions.
    pub fn partly_addressed_group(self) -> Option<&'a GroupName> {
        if let Self::Sent(sent) = self
            && let Audience::Group(group) = &sent.selection.audience
            && whole_group(sent).is_none()
        {
            return Some(group);
        }
        None
    }

    /// Returns true for several messages that only share a record to save time: see [`Transaction::is_separate`].
    pub fn is_separable(self) -> bool {
        matches!(self, Self::Transaction(all) if all.is_separate && all.items.len() > 1)
    }

    /// Returns the client that has published the message at index `part` with `noEcho`, if its session was extended.
    pub fn unechoed_by(self, part: u32) -> Option<ClientKey> {
        match self {
            Self::Published(published) => published.client,
            Self::Transaction(transaction) => {
                let item = transaction.items.get(part as usize)?;
                transaction.client.filter(|_| item.no_echo)
            }
            Self::Streamed(streamed) => streamed.stream.client,
            Self::Sent(_)
            | Self::Reply(_)
            | Self::Presence(_)
            | Self::GroupStates(_)
            | Self::Assigned(_) => None,
        }
    }

    /// Like `group_parts`, for the messages that subscriptions take. The parts of a stream are left out,
    /// because competing workers would each get only some of them.
    pub fn queued_parts(self) -> impl Iterator<Item = (u32, &'a GroupName)> {
        let is_job = matches!(self, Self::Sent(sent) if sent.is_job_despite_exclusions);
        let excluding = self.partly_addressed_group().filter(|_| is_job);
        self.group_parts()
            .take_while(move |_| !matches!(self, Self::Streamed(_)))
            .chain(excluding.map(|group| (0, group)))
    }
}

/// Implements [`MessageSource::message`] for a stream. The terminal message is an empty text, because the
/// official JavaScript client would hand any JSON value to the application as one more part.
fn stream_message(streamed: &Streamed, part: u32, time: Time) -> Option<(Message, Option<Time>)> {
    let Streamed { stream, number, .. } = streamed;
    let is_end = streamed.is_end() && part == 0;
    let payload = if is_end {
        Payload::empty_text()
    } else {
        streamed.parts().get(part as usize)?.clone()
    };
    let sender = Sender::Group {
        group: stream.options.group.clone(),
        user_id: stream.user_id.clone(),
    };
    let number = number.saturating_add(part.into());
    let error = streamed.error().cloned();
    let detail = MessageDetail::Stream(StreamPart {
        stream_id: stream.id.clone(),
        number,
        is_end,
        error,
        parts: 1,
        lease: stream.delivery().map(|delivery| delivery.stream_lease()),
    });
    let message =
        Message::new(sender, payload, stream.options.metadata.clone()).with_detail(detail);
    let ttl_seconds = stream.options.ttl_seconds;
    Some((
        message,
        (ttl_seconds > 0 && !is_end).then(|| time.plus_seconds(ttl_seconds.into())),
    ))
}

/// Returns the group that a message is sent to. Returns `None` if its audience is not a group, or if it has a
/// filter or exclusions.
fn whole_group(sent: &Sent) -> Option<&GroupName> {
    let Selection {
        audience: Audience::Group(group),
        filter: None,
        excluded,
        ..
    } = &sent.selection
    else {
        return None;
    };
    excluded.is_empty().then_some(group)
}

/// Returns the sender that recipients see: the group with `user_id` for a message to a group, and the server
/// for any other audience.
fn sender_of(sent: &Sent, user_id: Option<UserId>) -> Sender {
    match &sent.selection.audience {
        Audience::Group(group) => Sender::Group {
            group: group.clone(),
            user_id,
        },
        Audience::All | Audience::User(_) | Audience::Connection(_) => Sender::Server,
    }
}
