//! Tells the driver where the messages of a new session begin, so that its client can continue in another session.

use crate::hub::base::ids::SessionKey;
use crate::hub::machine::Hub;
use crate::log::{LogEpoch, MessageRef, Offset};
use crate::session::SharedMessage;
use crate::wire::Sender;

/// The start of what a new session with one group receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReaderStart {
    /// The epoch of the hub's log.
    pub epoch: LogEpoch,
    /// The session gets the group's messages after this place, including those of its rewind.
    pub after: MessageRef,
    /// False if messages that the rewind asked for may be missing.
    pub is_complete: bool,
}

impl Hub {
    /// Returns the start of a new session with one group, or `None` if it has ended. Call it before anything is taken
    /// from the session's outbox.
    pub fn reader_start(&self, key: SessionKey) -> Option<ReaderStart> {
        let session = self.sessions.get(key)?;
        let opened = session.opened_offset;
        let receipts = session.features.receipts.as_ref();
        let rewind = receipts.and_then(|receipts| receipts.join_without_ack_at(opened)?.rewind);
        let outbox = session.outbox.lock();
        let after = match outbox.first_unacknowledged() {
            Some((_, first)) if first.message_ref().offset < opened => self.place_before(first),
            _ => MessageRef::at(opened),
        };
        Some(ReaderStart {
            epoch: self.epoch,
            after,
            is_complete: rewind.is_none_or(|rewind| rewind.is_complete),
        })
    }

    /// Returns the place right before a rewound message. If its first part has just left the history, returns the start
    /// of the log, from which a rewind is refused.
    fn place_before(&self, rewound: &SharedMessage) -> MessageRef {
        let Some(first) = self.first_part(rewound) else {
            return MessageRef::at(Offset(0));
        };
        match first.part.checked_sub(1) {
            Some(part) => MessageRef { part, ..first },
            None => MessageRef::before(first.offset),
        }
    }

    /// Returns the place of a rewound message, or of its first part if it is joined.
    fn first_part(&self, rewound: &SharedMessage) -> Option<MessageRef> {
        let place = rewound.message_ref();
        if !place.is_joined() {
            return Some(place);
        }
        let Sender::Group { group, .. } = &rewound.message().sender else {
            return None;
        };
        let joined = rewound.message().stream()?;
        let view = self.state.history_view(group, self.state.time())?;
        let newest_first = view.messages().rev();
        let mut earlier = newest_first.skip_while(|kept| kept.message_ref != place.last_part());
        let stream = earlier.next()?.stream;
        let parts = earlier.filter(|kept| kept.stream == stream);
        let first = parts.take(joined.parts.saturating_sub(1) as usize).last()?;
        Some(first.message_ref)
    }
}
