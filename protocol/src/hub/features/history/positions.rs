//! Adds positions and the outcomes of rewinds to the responses to clients and to the application.

use crate::hub::{CommandOutcome, HubState, LiveContext, RecordClass, classify};
use crate::log::{Audience, Body, LogEpoch, Offset, Position, Receipt};
use crate::session::{AckWindow, Receipts, Rejection};
use crate::wire::{Downstream, ErrorName, GroupName, PositionFields};

/// Returns a receipt as the fields of an ack or a `connected` message.
pub fn to_fields(receipt: Receipt, epoch: LogEpoch) -> Box<PositionFields> {
    let position = Position::new(epoch, receipt.offset).to_text();
    Box::new(PositionFields { position, rewind: receipt.rewind })
}

/// Adds the receipt of the acknowledged request, if it has one, to an ack that reports success or a
/// duplicate. Leaves other responses unchanged, and also an ack that already has a position.
#[inline]
pub fn add_to_ack(
    response: &mut Downstream,
    receipts: Option<&Receipts>,
    window: &AckWindow,
    epoch: &LogEpoch,
) {
    if let Some(receipts) = receipts
        && let Downstream::Ack { ack_id, error, position: position @ None } = response
        && error.as_ref().is_none_or(|error| error.name == ErrorName::Duplicate)
    {
        *position = receipts.for_ack(window, *ack_id).map(|receipt| to_fields(receipt, *epoch));
    }
}

/// Returns the position to put in the ack of a client's publish that was rejected for repeating a message id:
/// the position of the earlier message with that id. Returns `None` for other rejections, and if none of the
/// publish's groups has a history rule.
pub fn of_original(state: &HubState, epoch: LogEpoch, body: &Body, rejection: Rejection) -> Option<Position> {
    let (Rejection::DuplicateMessage, Body::Published(published)) = (rejection, body) else { return None };
    published.groups.iter().find_map(|group| state.rules().history_rule(group.as_str()))?;
    Some(Position::new(epoch, state.offset_of_message_id(body)?))
}

/// Returns the outcome of a command whose record `body` has taken effect at `offset`. The outcome has a
/// position in two cases: the record adds one session to a group with history, or it has a message that
/// history or the retained log keeps.
pub fn outcome(ctx: &LiveContext, body: &Body, offset: Offset) -> CommandOutcome {
    let rules = ctx.state.rules();
    let has_history = |group: &GroupName| rules.history_rule(group.as_str()).is_some();
    let rewind = if let Body::Added { selection, groups, .. } = body
        && let Audience::Connection(id) = &selection.audience
        && groups.iter().any(has_history)
    {
        let receipts = ctx.sessions.key_of(id).and_then(|key| ctx.sessions[key].receipts.as_ref());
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
    CommandOutcome::Positioned { position: Position::new(*ctx.epoch, offset), rewind, is_duplicate: false }
}
