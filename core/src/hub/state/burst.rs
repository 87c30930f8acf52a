//! Collects consecutive publishes of one session to one group, to deliver them together.
//!
//! Each member's outbox is then locked once, and gets one reference to all the messages. The delay is not
//! observable: a publish changes only the outboxes of the other members, and the burst is delivered before the hub
//! applies any other record or handles another input. The publisher gets its own copies at once, each before its ack.
//!
//! While a hub replays its log, nobody reads the outboxes. A burst then stays open from one input to the next, so that
//! the replay forms no more bursts than the hub that wrote the log.

use std::sync::Arc;

use super::table::SessionTable;
use crate::hub::base::ids::SessionKey;
use crate::log::{Body, MessageRecord, Offset, Published, Record};
use crate::session::Burst;
use crate::wire::GroupName;

/// A burst that is still being collected. Its records are applied, but its messages are not yet in the outboxes.
#[derive(Debug)]
pub struct OpenBurst {
    pub group: GroupName,
    pub publisher: Option<SessionKey>,
    pub messages: Burst,
    first_record: Arc<Record>,
}

impl OpenBurst {
    /// Starts an empty burst for `record`, or returns `None` if the record can't be part of one.
    pub fn new(record: &Arc<Record>, sessions: &SessionTable) -> Option<Self> {
        let published = burst_publish(record)?;
        let publisher = published.publisher.as_ref();
        Some(Self {
            group: published.groups[0].clone(),
            publisher: publisher.and_then(|id| sessions.key_of(id)),
            messages: Burst::default(),
            first_record: Arc::clone(record),
        })
    }

    /// Returns true if the record at `offset` continues the burst. It does not after a gap in the offsets, or after a
    /// record that was ignored.
    pub fn is_continued_by(&self, offset: Offset, record: &Record) -> bool {
        let last = self.messages.messages().last();
        last.is_none_or(|last| last.message_ref().offset.0 + 1 == offset.0)
            && is_same_burst(&self.first_record, record)
    }
}

/// Returns true if the messages of both records can be in one burst.
pub fn is_same_burst(record: &Record, next: &Record) -> bool {
    let (Some(first), Some(second)) = (burst_publish(record), burst_publish(next)) else {
        return false;
    };
    first.publisher == second.publisher && first.groups == second.groups
}

/// Returns the record's publish if it can be in a burst: it goes to one group, and can neither expire nor be replaced.
fn burst_publish(record: &Record) -> Option<&Published> {
    let Body::Message(MessageRecord::Published(published)) = &record.body else {
        return None;
    };
    let fits = published.groups.len() == 1 && published.ttl_seconds == 0 && !published.is_latest;
    fits.then_some(published)
}
