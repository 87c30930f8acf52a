//! Applies transactions. A transaction's messages are delivered in order. Then its input is acknowledged:
//! the messages in the publisher's own outbox, up to the sequence id that the transaction names.
//!
//! A transaction can be a hundred times the work of a publish, so it is applied in batches (R15). No other
//! record is applied in between, which keeps each receiver's messages contiguous.

use crate::hub::ApplyContext;
use crate::hub::apply::messages::MessageSource;
use crate::log::{Audience, Body, MessageRecord};

/// Delivers a transaction's messages from index `next_part` on, and updates `next_part` and `steps`, the work
/// left in this batch. Returns false if `steps` runs out first, and must then be called again. Once all
/// messages are delivered, acknowledges the transaction's input, if it names any, and returns true.
pub fn advance(ctx: &mut ApplyContext, next_part: &mut u32, steps: &mut usize) -> bool {
    let Body::Message(MessageRecord::Transaction(transaction)) = &ctx.record.body else {
        return true;
    };
    let source = MessageSource::Transaction(transaction);
    while let Some(item) = transaction.items.get(*next_part as usize) {
        if *steps == 0 {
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
        *steps = steps.saturating_sub(1 + ctx.sessions.take_steps());
    }
    if let Some(id) = transaction.sequence_id {
        ctx.update_session(|session| session.outbox.lock().acknowledge_input(id));
    }
    true
}
