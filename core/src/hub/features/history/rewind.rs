//! Delivers a rewind when its join is applied.
//!
//! The messages enter the outbox while the join's record is applied. No other record comes in between, so
//! nothing is missed or repeated between the rewound messages and the live ones.

use super::cache::RewindCache;
use super::check::{RewindCheck, views};
use super::selection::select;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::verdict::{IgnoreReason, ValidatedRecord, Verdict};
use crate::hub::features::HubState;
use crate::hub::state::context::{ApplyContext, Change, LiveContext};
use crate::log::{
    Audience, Body, CommandRecord, Offset, Receipt, RewindError, RewindPlan, Seen, SessionRecord,
};
use crate::wire::{GroupName, RewindOutcome};

/// The cost of finding a group's history or of selecting one message, in steps.
const SELECTION_STEPS: usize = 15;

/// Returns the error for a join that the fold has ignored because it rewinds from a position that the log has
/// not reached, or `None` for other records.
#[inline]
pub fn refusal(ctx: &LiveContext, validated: &ValidatedRecord) -> Option<RewindError> {
    if validated.verdict != Verdict::Ignored(IgnoreReason::UnknownPosition) {
        return None;
    }
    Some(RewindCheck::new(ctx).compacted(validated.record.body.rewind()?.1))
}

/// Delivers the record's rewind, if it has one, to a session. Call it right before the session joins the
/// record's groups, or right after the record has opened the session.
#[inline]
pub fn apply(ctx: &mut ApplyContext, cache: &mut RewindCache, key: SessionKey) {
    if let Some((plan, groups)) = ctx.record.body.rewind()
        && !plan.continues_without_history()
    {
        deliver(ctx, cache, key, plan, groups);
    }
}

fn deliver(
    ctx: &mut ApplyContext,
    cache: &mut RewindCache,
    key: SessionKey,
    plan: &RewindPlan,
    groups: &[GroupName],
) {
    let state = ctx.hub_state();
    let record = ctx.record;
    let offset = ctx.offset;
    let time = ctx.time;
    let Some(mut session) = ctx.sessions.get(key) else {
        return;
    };
    session.local.has_rewound_after_eviction |= plan.is_wanted() && state.history.evicted_count > 0;
    let is_opened = matches!(record.body, Body::Session(SessionRecord::Opened(_)));
    // A member gets a rewind again only if its client asks for one.
    let is_asked =
        plan.start.is_some() && matches!(record.body, Body::Session(SessionRecord::Joined { .. }));
    let views = views(state, groups, time, |group| {
        is_opened || is_asked || !session.groups.contains(group)
    });
    let mut selected = select(plan, &views, time, session.features.client);
    match plan.seen {
        // The log has been rolled back, so the reader's place says nothing about its messages (R12).
        Some(Seen::Through(seen)) if seen >= offset => {
            selected.runs.clear();
            selected.is_complete = false;
        }
        Some(Seen::Through(seen)) => selected.is_complete &= !has_partial_send(state, groups, seen),
        Some(Seen::OtherEpoch) => selected.is_complete = false,
        None => {}
    }
    let has_after = is_asked && session.identity.subprotocol.is_reliable();
    let outcome = RewindOutcome {
        after: has_after.then(|| session.outbox.lock().sequence_ids().last),
        rewound: selected.runs.len() as u32,
        is_complete: selected.is_complete,
    };
    // A join without an ack id has no ack to report its position and the outcome of its rewind. In two cases
    // another response reports them, and takes them from the receipt that is stored here:
    // * The application adds one session to groups. The response to its request reports them.
    // * A new session's initial groups have history. The `connected` message reports them. The client needs
    //   the position to continue exactly from there if it loses the session.
    let needs_receipt_without_ack =
        if let Body::Command(CommandRecord::Added { selection, .. }) = &record.body {
            matches!(selection.audience, Audience::Connection(_))
        } else {
            is_opened
        };
    if needs_receipt_without_ack {
        session
            .features
            .receipts
            .get_or_insert_default()
            .insert_join_without_ack(Receipt {
                offset,
                rewind: Some(outcome),
            });
        session.charge_state();
    }
    if record.key.ack.is_some() && outcome.rewound > 0 {
        // The socket's writer may run on another thread, and must not send the messages before the ack.
        session.outbox.lock().hold_messages();
    }
    ctx.rewind_outcome = Some(outcome);
    ctx.sessions
        .add_steps(SELECTION_STEPS * (groups.len() + selected.visited));
    ctx.sessions.add_steps(
        groups
            .iter()
            .map(|group| state.rules.history_rule_steps(group.as_str()))
            .sum(),
    );
    for run in &selected.runs {
        ctx.deliver_earlier(key, |budget| cache.share(run, budget));
    }
    if plan.is_wanted() {
        ctx.report(Change::Rewound {
            key,
            outcome,
            is_by_client: !matches!(record.body, Body::Command(CommandRecord::Added { .. })),
        });
    }
}

/// Returns true if one of `groups` may have got a send with a filter or exclusions after the offset `seen`.
fn has_partial_send(state: &HubState, groups: &[GroupName], seen: Offset) -> bool {
    let sends = &state.history.partial_sends;
    groups.iter().any(|group| sends.last_to(group) > seen)
}
