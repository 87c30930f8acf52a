//! Sorts records by the special treatment that the fold gives them.

use super::messages::MessageSource;
use super::verdict::Condition;
use crate::log::{
    Audience, Body, ClusterRecord, CommandRecord, Selection, SessionRecord, SubscriptionRecord,
};
use crate::wire::GroupName;

static ALL_SESSIONS: Selection = Selection::unfiltered(Audience::All);

/// The special treatment that the fold gives a kind of record.
#[derive(Debug, Clone, Copy)]
pub enum RecordClass<'a> {
    /// The record needs no special treatment.
    Plain,
    /// The record is ignored unless a condition on its session holds.
    Conditional(Condition),
    /// The record contains messages. A checkpoint may refer to such a message by its place in the log, so a
    /// restore must be able to rebuild the message from the record.
    Delivery(MessageSource<'a>),
    /// The record changes each selected session. It is applied in batches, a limited number of sessions at a
    /// time, and not by `apply_record`.
    Bulk(&'a Selection, BulkChange<'a>),
    /// Like `Bulk`, for a record that revokes the tokens of the selected sessions.
    Revocation(&'a Selection),
}

/// The change that a bulk record makes to each selected session.
#[derive(Debug, Clone, Copy)]
pub enum BulkChange<'a> {
    /// The session joins these groups. If the record asks for a rewind, the session first receives the
    /// groups' earlier messages.
    Join(&'a [GroupName]),
    /// The session leaves these groups, or all of its groups if the list is empty.
    Leave(&'a [GroupName]),
    /// The session leaves all of its groups and ends. `reason` is included in the message to its client. If
    /// `notify` is true, the application is notified.
    Close { reason: &'a str, notify: bool },
}

impl<'a> RecordClass<'a> {
    /// Returns the record's selection, if it has one: the application's description of the sessions that
    /// the record addresses, such as all sessions of a user. Those sessions must be found before the record
    /// is applied.
    pub fn selection(self) -> Option<&'a Selection> {
        match self {
            Self::Delivery(MessageSource::Sent(sent)) => Some(&sent.selection),
            Self::Bulk(selection, _) | Self::Revocation(selection) => Some(selection),
            Self::Delivery(
                MessageSource::Published(_)
                | MessageSource::Reply(_)
                | MessageSource::Transaction(_)
                | MessageSource::Presence(_)
                | MessageSource::GroupStates(_)
                | MessageSource::Assigned(_)
                | MessageSource::Streamed(_),
            ) => None,
            Self::Plain | Self::Conditional(_) => None,
        }
    }
}

/// Returns the class of a record.
pub fn classify(body: &Body) -> RecordClass<'_> {
    use RecordClass::{Bulk, Conditional, Delivery, Plain};
    match body {
        Body::Message(_) => MessageSource::published_by(body).map_or(Plain, Delivery),
        Body::Webhook(record) => record
            .reply()
            .map_or(Plain, |reply| Delivery(MessageSource::Reply(reply))),
        Body::GroupStatesSent(sent) => Delivery(MessageSource::GroupStates(&sent.messages)),
        Body::NotificationsSent(sent) => Delivery(MessageSource::Presence(&sent.messages)),
        Body::Subscription(SubscriptionRecord::Assigned(assigned)) => {
            Delivery(MessageSource::Assigned(assigned))
        }
        Body::Cluster(ClusterRecord::Attached { subprotocol, .. }) => {
            Conditional(Condition::ResumableWith(*subprotocol))
        }
        Body::Session(SessionRecord::Ended {
            attach_offset: Some(offset),
            ..
        }) => Conditional(Condition::AttachedAt(*offset)),
        Body::Session(SessionRecord::Away { attach_offset, .. }) => {
            Conditional(Condition::AttachedAt(*attach_offset))
        }
        Body::Command(record) => match record {
            CommandRecord::Added {
                selection, groups, ..
            } => Bulk(selection, BulkChange::Join(groups)),
            CommandRecord::Removed {
                selection, groups, ..
            } => Bulk(selection, BulkChange::Leave(groups)),
            CommandRecord::Closed {
                selection,
                reason,
                notify_disconnected,
            } => {
                let notify = *notify_disconnected;
                Bulk(selection, BulkChange::Close { reason, notify })
            }
            CommandRecord::Emptied {
                notify_disconnected,
            } => {
                let reason = CommandRecord::EMPTIED_REASON;
                let notify = *notify_disconnected;
                Bulk(&ALL_SESSIONS, BulkChange::Close { reason, notify })
            }
            CommandRecord::TokensRevoked { selection, .. } => RecordClass::Revocation(selection),
            CommandRecord::Refused(_) | CommandRecord::StreamsCancelled { .. } => Plain,
        },
        Body::Session(_)
        | Body::Cluster(_)
        | Body::Ack(_)
        | Body::History(_)
        | Body::Subscription(_)
        | Body::Configured(_)
        | Body::Producer(_) => Plain,
    }
}
