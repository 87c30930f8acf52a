//! Adds positions and the outcomes of rewinds to the responses to clients and to the application.

use crate::hub::base::class::{RecordClass, classify};
use crate::hub::features::HubState;
use crate::hub::output::CommandOutcome;
use crate::hub::state::context::LiveContext;
use crate::hub::state::session::Session;
use crate::log::{
    Audience, Body, CommandRecord, LogEpoch, MessageRecord, Offset, Position, ProducerEpoch,
    Receipt,
};
use crate::session::Rejection;
use crate::wire::{Downstream, ErrorName, GroupName, PositionFields};

/// Returns the fields of the `connected` message of a session that has just opened. Without a receipt, only an extended
/// session gets a position, so that its client always knows the epoch.
pub fn of_new_session(session: &Session, epoch: LogEpoch) -> Option<Box<PositionFields>> {
    let offset = session.opened_offset;
    let receipts = session.features.receipts.as_ref();
    let receipt = match receipts.and_then(|receipts| receipts.join_without_ack_at(offset)) {
        Some(receipt) => receipt,
        None if session.features.is_extended() => Receipt {
            offset,
            rewind: None,
        },
        None => return None,
    };
    Some(to_fields(receipt, epoch))
}

/// Returns a receipt as the fields of an ack or a `connected` message.
fn to_fields(receipt: Receipt, epoch: LogEpoch) -> Box<PositionFields> {
    let position = Position::new(epoch, receipt.offset).to_text();
    Box::new(PositionFields {
        position,
        rewind: receipt.rewind,
    })
}

/// Adds the receipt of the acknowledged request, if it has one, to an ack that reports success or a
/// duplicate. Leaves other responses unchanged, and also an ack that already has a position.
#[inline]
pub fn add_to_ack(response: &mut Downstream, session: &Session, epoch: &LogEpoch) {
    if let Some(receipts) = &session.features.receipts
        && let Downstream::Ack {
            ack_id,
            error,
            position: position @ None,
        } = response
        && error
            .as_ref()
            .is_none_or(|error| error.name == ErrorName::Duplicate)
    {
        *position = receipts
            .for_ack(&session.ack_window, *ack_id)
            .map(|receipt| to_fields(receipt, *epoch));
    }
}

/// Returns the position to put in the ack of a client's publish, `body`, that repeats an earlier message with
/// the same message id and content. That is the position of the earlier message.
///
/// Returns `None` if `body` was rejected for another reason, if none of its groups has a history rule, or if
/// the hub no longer remembers the id.
pub fn of_original(
    state: &HubState,
    epoch: LogEpoch,
    body: &Body,
    producer: Option<ProducerEpoch>,
    rejection: Rejection,
) -> Option<Position> {
    let (Rejection::DuplicateMessage, Body::Message(MessageRecord::Published(published))) =
        (rejection, body)
    else {
        return None;
    };
    published
        .groups
        .iter()
        .find_map(|group| state.rules.history_rule(group.as_str()))?;
    Some(Position::new(
        epoch,
        state.offset_of_message_id(body, producer)?,
    ))
}

/// Returns the outcome of a command whose record `body` has taken effect at `offset`. The outcome includes
/// the record's position in two cases:
///
/// * The record adds one session, named by its connection id, to a group with history. The outcome then also
///   reports the result of the rewind, if the session has a receipt for it.
/// * The record sends a message to a group, and that group has history or the hub has log retention.
pub fn outcome(ctx: &LiveContext, body: &Body, offset: Offset) -> CommandOutcome {
    let rules = &ctx.state.rules;
    let has_history = |group: &GroupName| rules.history_rule(group.as_str()).is_some();
    let rewind = if let Body::Command(CommandRecord::Added {
        selection, groups, ..
    }) = body
        && let Audience::Connection(id) = &selection.audience
        && groups.iter().any(has_history)
    {
        let receipts = ctx
            .sessions
            .key_of(id)
            .and_then(|key| ctx.sessions[key].features.receipts.as_ref());
        receipts.and_then(|receipts| receipts.join_without_ack_at(offset)?.rewind)
    } else if let RecordClass::Delivery(source) = classify(body)
        && source
            .group_parts()
            .any(|(_, group)| rules.current().log_retention.is_some() || has_history(group))
    {
        None
    } else {
        return CommandOutcome::Executed;
    };
    CommandOutcome::Positioned {
        position: Position::new(*ctx.epoch, offset),
        rewind,
        is_duplicate: false,
    }
}
