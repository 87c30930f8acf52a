//! Tells the driver where the messages of a new session begin, so that its client can continue in another session.

use crate::hub::features::HubState;
use crate::hub::state::session::Session;
use crate::log::{LogEpoch, MessageRef, Offset, Time};
use crate::session::SharedMessage;
use crate::wire::{GroupName, Sender};

/// The start of what a new session with one group receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReaderStart {
    /// The epoch of the hub's log.
    pub epoch: LogEpoch,
    /// The session gets the group's messages after this place, including those of its rewind.
    pub after: MessageRef,
    /// False if messages that the rewind asked for may be missing.
    pub is_complete: bool,
    /// False if the group has no history.
    pub has_history: bool,
    /// The record that opened the session.
    opened: Offset,
    /// The last rewound message, if the group has had a send with a filter or exclusions since.
    before_partial_send: Option<MessageRef>,
}

impl ReaderStart {
    /// Returns the place from which the reader continues once it has had `message`. After its whole rewind, that is past the
    /// earlier partial sends, or each reconnect would report them as a gap.
    pub fn place_after(&self, message: MessageRef) -> MessageRef {
        if self.before_partial_send == Some(message) {
            MessageRef::at(self.opened)
        } else {
            message.last_part()
        }
    }
}

/// Returns true if the history of `group` has all that a reader has missed after `place`.
pub fn can_continue(state: &HubState, group: &GroupName, place: MessageRef, now: Time) -> bool {
    let view = state.history_view(group, now.max(state.time()));
    let has_all_messages = view.is_some_and(|view| view.pruned.place() <= place);
    has_all_messages && state.history.partial_sends.last_to(group) <= place.offset
}

/// Returns the start of a new session with one group.
pub fn start_of(session: &Session, state: &HubState, epoch: LogEpoch) -> ReaderStart {
    let opened = session.opened_offset;
    let receipts = session.features.receipts.as_ref();
    let rewind = receipts.and_then(|receipts| receipts.join_without_ack_at(opened)?.rewind);
    let outbox = session.outbox.lock();
    let after = match outbox.first_unacknowledged() {
        Some((_, first)) if first.message_ref().offset < opened => place_before(state, first),
        _ => MessageRef::at(opened),
    };
    let messages = outbox.unacknowledged().map(|(_, message)| message);
    let rewound = messages.take_while(|message| message.message_ref().offset < opened);
    let last = rewound
        .last()
        .filter(|last| precedes_partial_send(state, last));
    ReaderStart {
        epoch,
        after,
        is_complete: rewind.is_none_or(|rewind| rewind.is_complete),
        has_history: rewind.is_some(),
        opened,
        before_partial_send: last.map(|last| last.message_ref()),
    }
}

fn precedes_partial_send(state: &HubState, rewound: &SharedMessage) -> bool {
    let Sender::Group { group, .. } = &rewound.message().sender else {
        return false;
    };
    state.history.partial_sends.last_to(group) > rewound.message_ref().offset
}

/// Returns the place right before a rewound message. If its first part has just left the history, returns the start
/// of the log, from which a rewind is refused.
fn place_before(state: &HubState, rewound: &SharedMessage) -> MessageRef {
    let Some(first) = first_part(state, rewound) else {
        return MessageRef::at(Offset(0));
    };
    first.previous()
}

/// Returns the place of a rewound message, or of its first part if it is joined.
fn first_part(state: &HubState, rewound: &SharedMessage) -> Option<MessageRef> {
    let place = rewound.message_ref();
    if !place.is_joined() {
        return Some(place);
    }
    let Sender::Group { group, .. } = &rewound.message().sender else {
        return None;
    };
    let joined = rewound.message().stream()?;
    let view = state.history_view(group, state.time())?;
    let newest_first = view.messages().rev();
    let mut earlier = newest_first.skip_while(|kept| kept.message_ref != place.last_part());
    let stream = earlier.next()?.stream_start();
    let parts = earlier.filter(|kept| kept.stream_start() == stream);
    let first = parts.take(joined.parts.saturating_sub(1) as usize).last()?;
    Some(first.message_ref)
}
