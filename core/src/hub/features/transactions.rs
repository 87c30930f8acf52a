//! Validates and applies transactions. A transaction's messages are delivered in order. Then its input is acknowledged:
//! the messages in the publisher's own outbox, up to the sequence id that the transaction names.
//!
//! A transaction can be a hundred times the work of a publish, so it is applied in batches (R15). No other
//! record is applied in between, which keeps each receiver's messages contiguous.

use super::subscriptions;
use crate::hub::base::messages::MessageSource;
use crate::hub::state::batch::{Batch, Refusal};
use crate::hub::state::context::ApplyContext;
use crate::hub::state::session::Session;
use crate::log::{
    Audience, Body, MessageRecord, Permission, Selection, Sent, Transaction, TransactionItem,
};
use crate::wire::limits::TRANSACTION_MESSAGES_MAX;
use crate::wire::{SequenceId, Settle, TransactionMessage};

/// Validates a client's transaction, and returns its record. `sequence_id` is the id that it acknowledges, if any.
pub fn validate(
    batch: &Batch,
    messages: &[TransactionMessage],
    sequence_id: Option<SequenceId>,
    settlements: &[Settle],
) -> Result<Body, Refusal> {
    if messages.len() > TRANSACTION_MESSAGES_MAX {
        return Err(Refusal::bad_request(format!(
            "A transaction may have at most {TRANSACTION_MESSAGES_MAX} messages."
        )));
    }
    if let Some(id) = sequence_id {
        require_delivered(batch.session, id)?;
    } else if messages.is_empty() && settlements.is_empty() {
        return Err(Refusal::bad_request(
            "A transaction needs a message, a settlement or a sequence id.",
        ));
    }
    let settlements = subscriptions::requests::settlements(batch.session, settlements)?;
    for message in messages {
        batch.require_permission(Permission::SendToGroup, &message.group, "send to group")?;
    }
    if let Some(id) = sequence_id {
        batch.check_sequence_id(id)?;
    }
    let identity = &batch.session.identity;
    let has_no_echo = messages.iter().any(|message| message.no_echo);
    Ok(Body::Message(MessageRecord::Transaction(Transaction {
        publisher: Some(identity.connection_id.clone()),
        user_id: identity.user_id.clone(),
        items: messages.iter().cloned().map(into_item).collect(),
        sequence_id,
        settlements,
        client: batch.session.features.unechoed_client(has_no_echo),
        is_separate: false,
    })))
}

/// Fails unless the session has assigned sequence ids up to `id`.
fn require_delivered(session: &Session, id: SequenceId) -> Result<(), Refusal> {
    if !session.identity.subprotocol.is_reliable() {
        return Err(Refusal::bad_request(
            "This subprotocol has no sequence ids to acknowledge.",
        ));
    }
    if id > session.outbox.lock().sequence_ids().last {
        return Err(Refusal::bad_request(format!(
            "No message with sequence id {id} has been delivered."
        )));
    }
    Ok(())
}

/// Converts a message of a transaction request into its form in the log record.
fn into_item(message: TransactionMessage) -> TransactionItem {
    let TransactionMessage {
        group,
        payload,
        metadata,
        no_echo,
        ttl_seconds,
    } = message;
    let selection = Selection::unfiltered(Audience::Group(group));
    TransactionItem {
        message: Sent {
            selection,
            ttl_seconds,
            payload,
            metadata,
            is_job_despite_exclusions: false,
            is_latest: false,
        },
        no_echo,
    }
}

/// Delivers a transaction's messages from index `next_part` on, and updates `next_part`. Returns false if the batch's
/// steps run out first, and must then be called again. Once all messages are delivered, acknowledges the transaction's
/// input, if it names any, and returns true.
pub fn advance(ctx: &mut ApplyContext, next_part: &mut u32) -> bool {
    let Body::Message(MessageRecord::Transaction(transaction)) = &ctx.record.body else {
        return true;
    };
    let source = MessageSource::Transaction(transaction);
    while let Some(item) = transaction.items.get(*next_part as usize) {
        if !ctx.sessions.has_steps_left() {
            return false;
        }
        let audience = &item.message.selection.audience;
        if let Audience::Group(group) = audience {
            let excluded = if item.no_echo { ctx.session } else { None };
            ctx.fan_out(source, *next_part, group, excluded);
        } else {
            let recipients = ctx.sessions.keys_in(audience);
            ctx.deliver(source, *next_part, &recipients);
        }
        *next_part += 1;
    }
    if let Some(id) = transaction.sequence_id {
        ctx.update_session(|session| session.outbox.lock().acknowledge_input(id));
    }
    true
}
