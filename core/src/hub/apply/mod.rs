//! The apply side: validates records and applies them. Live delivery, replay and takeover all use this code
//! (R11).
//!
//! Applying a record reads no clock and enforces no local limit (R5). It refuses no request, because that
//! happens before the append, but it may ignore a record (R4). A session that exceeds a limit is only
//! reported to the live side, the code that makes this gateway's decisions.

pub mod bulk;
pub mod progress;
pub mod recipients;
pub mod scheduler;
pub mod sessions;
pub mod trace;
pub mod upgrade;

use std::sync::Arc;

use super::base::class::{RecordClass, classify};
use super::base::ids::SessionKey;
use super::base::messages::MessageSource;
use super::base::verdict::{IgnoreReason, ValidatedRecord, Verdict};
use super::features::{Features, HubState, routes};
use super::state::context::ApplyContext;
use super::state::session::Session;
use super::state::table::SessionTable;
use crate::log::{Body, MessageRecord, Offset, Record};
use crate::session::Principal;

/// Decides whether the next record of the log takes effect, and applies it to the hub-wide state.
/// `recipients` holds the sessions that the record addresses.
///
/// A session restored from a checkpoint may already include the record's effect. The result leaves out such
/// sessions, so that the record is not applied to them twice.
pub fn begin_record(
    state: &mut HubState,
    table: &mut SessionTable,
    offset: Offset,
    mut record: Arc<Record>,
    mut recipients: Vec<SessionKey>,
) -> ValidatedRecord {
    let gone_boot = state.boot_ended_by(&record);
    let mut sessions = table.uncovered_at(offset);
    recipients.retain(|key| sessions.contains(*key));
    let session = record.body.connection_id().and_then(|id| sessions.find(id));
    let publisher = publisher_of(&record.body, session.as_deref());
    let mut verdict = state.fold_with(offset, &mut record, publisher, |state, entry| {
        state.check(entry)
    });
    if verdict == Verdict::TakesEffect {
        verdict = validate_for_session(&record, session.as_deref());
    }
    let session = session.map(|session| session.key());
    ValidatedRecord {
        offset,
        record,
        verdict,
        session,
        recipients,
        gone_boot,
    }
}

/// Returns [`Principal::publisher_of`], without hashing the user id if the record's `session` has done that.
#[inline]
fn publisher_of(body: &Body, session: Option<&Session>) -> Principal {
    Principal::publisher_with(body, |user_id| match session {
        Some(session) if session.identity.user_id.as_ref() == Some(user_id) => session.principal(),
        Some(_) | None => Principal::user(user_id),
    })
}

/// Checks a record against the session that it names. Returns `Verdict::Ignored` if the session has already
/// executed the record's ack id, if the record has a `Condition` that the session does not meet, or if it is a join that
/// the session's new token forbids.
///
/// `session` is `None` if there is no such session, or if the session was restored from a checkpoint that
/// already includes the record. A record with a condition is then ignored, and the ack id is not checked.
///
/// The ack id must not be checked for such a restored session, which already lists the record's own ack id as
/// executed. The record would look like a duplicate, and recipients whose checkpoint does not include it yet
/// would never get it. Skipping the check is safe, because a real duplicate is caught before the append (R7).
fn validate_for_session(record: &Record, session: Option<&Session>) -> Verdict {
    if let Some(session) = session
        && let Some(ack) = record.key.ack
        && session.ack_window.contains(ack.ack_id)
    {
        return Verdict::Ignored(IgnoreReason::DuplicateAckId);
    }
    if let RecordClass::Conditional(condition) = classify(&record.body)
        && !session.is_some_and(|session| session.meets(condition))
    {
        return Verdict::Ignored(IgnoreReason::ConditionFailed);
    }
    if let Some(session) = session
        && let Some(rejection) = routes::rejection_by(session, &record.body)
    {
        return Verdict::Ignored(IgnoreReason::Rejected(rejection));
    }
    Verdict::TakesEffect
}

/// Applies a record that takes effect. Not for bulk records, which may change very many sessions and are
/// applied in batches.
pub fn apply_record(ctx: &mut ApplyContext, features: &mut Features) {
    apply_ack_floor(ctx);
    apply_body(ctx, features);
    features.apply_session_changes(ctx);
    finish_record(ctx, features);
}

/// Applies the ack floor that a record carries, if any. Call it before applying the record's body, which may
/// end the session.
pub fn apply_ack_floor(ctx: &mut ApplyContext) {
    if let Some(id) = ctx.record.sequence_ack {
        ctx.update_session(|session| session.outbox.lock().acknowledge(id));
    }
}

/// Completes a record whose body has been applied. If it has an ack id, its session remembers that as executed. Then the
/// features add their state, and the session's new size is charged to the memory budget.
pub fn finish_record(ctx: &mut ApplyContext, features: &mut Features) {
    let record = ctx.record;
    if let Some(ack) = record.key.ack {
        ctx.update_session(|session| {
            session.ack_window.insert(ack.ack_id, ack.fingerprint);
            session.local.last_active_at = record.time;
        });
    }
    features.finish_record(ctx);
    ctx.update_session(|session| session.charge_state());
}

/// Applies a record's body to the sessions and to the features' per-chunk state. `HubState::fold` has
/// already applied it to the hub-wide state.
fn apply_body(ctx: &mut ApplyContext, features: &mut Features) {
    match &ctx.record.body {
        Body::Session(record) => sessions::apply_session_record(ctx, features, record),
        Body::Cluster(record) => sessions::apply_cluster_record(ctx, features, record),
        Body::Message(MessageRecord::Published(published)) => {
            sessions::apply_published(ctx, published)
        }
        Body::Message(MessageRecord::Sent(sent)) => {
            routes::apply_selection(ctx, &sent.selection, ctx.recipients);
            ctx.deliver(MessageSource::Sent(sent), 0, ctx.recipients)
        }
        // This is applied in batches, if it changes sessions: see `classify`.
        Body::Command(_) => {}
        Body::Message(MessageRecord::Streamed(_) | MessageRecord::Transaction(_))
        | Body::Webhook(_)
        | Body::Ack(_)
        | Body::Subscription(_)
        | Body::Configured(_)
        | Body::NotificationsSent(_)
        | Body::GroupStatesSent(_)
        | Body::History(_)
        | Body::Producer(_) => features.apply(ctx),
    }
}
