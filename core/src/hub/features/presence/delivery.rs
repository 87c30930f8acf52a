//! Delivers the messages of a `NotificationsSent` record. The record may hold many messages for large groups,
//! so it is applied in batches (R15).

use crate::hub::base::messages::MessageSource;
use crate::hub::state::context::ApplyContext;
use crate::log::Body;

/// Delivers the record's messages from index `next_part` on, until the batch has no steps left, and updates
/// `next_part`. Returns true once no message is left.
pub fn advance(ctx: &mut ApplyContext, next_part: &mut u32) -> bool {
    let Body::NotificationsSent(sent) = &ctx.record.body else {
        return true;
    };
    let source = MessageSource::Presence(&sent.messages);
    while let Some(message) = sent.messages.get(*next_part as usize) {
        if !ctx.sessions.has_steps_left() {
            return false;
        }
        // A message is meant for a group that is suspended, or for one that is not, as `is_suspended` says.
        // It is outdated if the group has been suspended or resumed since this record was proposed. Skipping
        // it loses nothing, because every watcher gets a new list of members when the group is resumed.
        let is_current = message.is_suspended == ctx.hub_state().presence.contains(&message.group);
        if is_current && message.recipients.is_empty() {
            ctx.fan_out(source, *next_part, &message.companion, None);
        } else if is_current {
            let watchers = message.recipients.iter().filter_map(|id| {
                let session = ctx.sessions.find(id)?;
                session
                    .groups
                    .contains(&message.companion)
                    .then(|| session.key())
            });
            let watchers: Vec<_> = watchers.collect();
            ctx.deliver(source, *next_part, &watchers);
        }
        *next_part += 1;
    }
    true
}
