//! Collects consecutive publishes of one session to one group, to deliver them together.
//!
//! Each member's outbox is then locked once, and gets one reference to all the messages. Nothing else can notice the
//! delay: a publish changes no other member, and the burst is delivered before any other record is applied, and
//! before the hub handles another input. The publisher gets its own copies at once, each before its ack.

use crate::hub::{SessionKey, SessionTable};
use crate::log::{Body, MessageRecord, Published, Record};
use crate::session::Burst;
use crate::wire::GroupName;

/// The messages of publishes that have been applied, except that the members' outboxes don't have them yet.
#[derive(Debug)]
pub struct OpenBurst {
    pub group: GroupName,
    pub publisher: Option<SessionKey>,
    pub messages: Burst,
}

impl OpenBurst {
    /// Starts an empty burst for `record`, or returns `None` if the record can't be part of one.
    pub fn new(record: &Record, sessions: &SessionTable) -> Option<Self> {
        let published = as_part(record)?;
        let publisher = published.publisher.as_ref();
        Some(Self {
            group: published.groups[0].clone(),
            publisher: publisher.and_then(|id| sessions.key_of(id)),
            messages: Burst::default(),
        })
    }
}

/// Returns true if the messages of both records can be in one burst.
pub fn is_same_burst(record: &Record, next: &Record) -> bool {
    let (Some(first), Some(second)) = (as_part(record), as_part(next)) else {
        return false;
    };
    first.publisher == second.publisher && first.groups == second.groups
}

/// Returns the record's publish if it has one message, without a time-to-live.
fn as_part(record: &Record) -> Option<&Published> {
    let Body::Message(MessageRecord::Published(published)) = &record.body else {
        return None;
    };
    let is_part = published.groups.len() == 1 && published.ttl_seconds == 0;
    is_part.then_some(published)
}
