//! Commands from the application. Each is validated and, unless refused or a duplicate, appended and answered
//! once its record is applied.
//!
//! A request with an idempotency key is not executed again while it is remembered: in `PendingRequests`
//! during its append, and afterwards in the hub's `RequestWindow`. A duplicate of a pending request waits for
//! its outcome (R7, R8).
//!
//! A repeatable request carries the time at which it was first sent. If it is refused because of the state
//! of the sessions, the refusal is appended too. Its retries then get the same response even if the sessions
//! have changed.

use std::cell::Cell;
use std::collections::BTreeSet;

use super::apply::recipients::{candidates, selected_where};
use super::base::config::HubConfig;
use super::base::ids::CommandId;
use super::base::messages::MessageSource;
use super::base::proposals::Purpose;
use super::base::verdict::{IgnoreReason, ValidatedRecord, Verdict};
use super::features::Features;
use super::features::history::check::RewindCheck;
use super::features::history::{positions, rewind};
use super::features::reports;
use super::features::state::NewRecord;
use super::features::subscriptions::backpressure::BacklogFull;
use super::input::{Action, Command, MEMBERSHIPS_PER_REQUEST_MAX};
use super::output::{CommandError, CommandOutcome, CommandResult, Output};
use super::state::context::{LiveContext, RecordOptions};
use super::state::session::Session;
use super::state::table::SessionTable;
use crate::filter::Filter;
use crate::log::{
    Audience, Body, CommandRecord, CommandRefusal, IdempotencyKey, MessageRecord, Offset,
    Permission, Producer, ProducerEpoch, Record, Revocation, RewindError, RewindPlan, Selection,
    Sent, SessionRecord, SubscriptionRecord, UserHash,
};
use crate::session::{
    Account, Charge, MemoryBudget, PermissionError, Principal, Rejection, group_name_bytes,
    membership_bytes, permission_entry_bytes,
};
use crate::wire::limits::GROUP_NAMES_BYTES_MAX;
use crate::wire::{ConnectionId, GroupName};

/// Validates a command and asks the driver to append its record. A duplicate or refused command is answered
/// without a record. The exception is a repeatable request that is refused because of the state of the
/// sessions: that refusal is appended, so that retries get the same response.
pub fn execute(ctx: &mut LiveContext, features: &mut Features, command: Command) {
    let pending = &mut features.dedup;
    let Command {
        id: command,
        idempotency_key,
        producer,
        action,
    } = command;
    if !ctx.role.is_live() {
        return respond(ctx, command, Err(CommandError::Unavailable));
    }
    if let Some(key) = &idempotency_key {
        if pending.wait_for_original(key, (command, producer)) {
            return;
        }
        let lookup = ctx
            .state
            .dedup
            .look_up(key, ctx.proposer.last_time().max(ctx.now));
        if let Some(outcome) = pending.known_outcome(key, lookup) {
            let outcome = outcome.map(|_| {
                duplicate_outcome(ctx, &into_body(ctx, action, None), producer, Some(key))
            });
            return respond_without_record(ctx, command, outcome);
        }
    }
    if let Err(error) = check_support(ctx, &action) {
        return respond(ctx, command, Err(error));
    }
    let reservation = match reserve_memory(ctx, &action) {
        Ok(reservation) => reservation,
        Err(error) => return respond(ctx, command, Err(error)),
    };
    let body = match validate(ctx, &action) {
        Ok(()) => match plan_rewind(ctx, &action) {
            Ok(plan) => into_body(ctx, action, plan),
            Err(error) => return respond(ctx, command, Err(CommandError::Rewind(error))),
        },
        Err(refusal) if idempotency_key.is_some_and(|key| key.is_repeatable()) => {
            Body::Command(CommandRecord::Refused(refusal))
        }
        Err(refusal) => return respond(ctx, command, Err(refusal.into())),
    };
    let producer = if body.is_fenceable() { producer } else { None };
    let request = NewRecord {
        body: &body,
        producer,
        principal: Principal::APPLICATION,
        now: ctx.now,
        budget: ctx.budget,
    };
    if let Err(rejection) = ctx.state.admit(&request) {
        ctx.stats.record_rejection(rejection);
        let outcome = rejection_outcome(ctx, &body, producer, rejection);
        return respond_without_record(ctx, command, outcome);
    }
    if let Some(mut admission) =
        ctx.shared
            .backpressure
            .admission(ctx.state, ctx.proposer, ctx.config)
        && let known = ctx.state.known_messages(&body, producer, ctx.now)
        && let Err(reached) = admission.admit(&body, known, true)
    {
        let full = BacklogFull {
            created: reached.subscription.created(),
            limit: reached.limit,
            is_separable: MessageSource::published_by(&body)
                .is_some_and(MessageSource::is_separable),
        };
        return respond(ctx, command, Err(CommandError::BacklogFull(full)));
    }
    if !ctx
        .shared
        .backpressure
        .admit_import(ctx.state, ctx.config, &body)
    {
        return respond(ctx, command, Err(CommandError::NoRoomForImport));
    }
    ctx.shared
        .backpressure
        .on_append(ctx.proposer.next_counter());
    if let Some(key) = &idempotency_key {
        pending.insert(key);
    }
    let options = RecordOptions {
        request: idempotency_key,
        producer,
        ..RecordOptions::default()
    };
    ctx.propose_with(
        body,
        options,
        Purpose::Command {
            command,
            _memory: reservation,
        },
    );
}

/// Fails if the action needs a record version or a presence rule that the hub does not have.
fn check_support(ctx: &LiveContext, action: &Action) -> Result<(), CommandError> {
    if let Action::Append(Body::Subscription(SubscriptionRecord::Purged(purged))) = action
        && purged.needs_second_version()
        && !ctx.role.allows_second_version(ctx.state)
    {
        return Err(CommandError::Unavailable);
    }
    if let Action::Add { groups, .. } = action
        && !ctx.state.rules.are_presence_suffixes_valid(groups)
    {
        return Err(CommandError::NoPresenceRule);
    }
    Ok(())
}

/// Returns the outcome of the command whose record has been read back.
pub fn outcome_of(ctx: &LiveContext, validated: &ValidatedRecord) -> CommandResult {
    if let Some(error) = rewind::refusal(ctx, validated) {
        return Err(CommandError::Rewind(error));
    }
    let Record {
        key,
        body,
        producer,
        ..
    } = &*validated.record;
    // True if the record starts a new producer epoch, which fences the producer's older epochs.
    let is_fence = matches!(body, Body::Producer(producer) if starts_epoch(producer));
    let offset = validated.offset;
    match validated.verdict {
        Verdict::Ignored(IgnoreReason::DuplicateRequest(None)) => Ok(duplicate_outcome(
            ctx,
            body,
            *producer,
            key.request.as_ref(),
        )),
        Verdict::Ignored(IgnoreReason::DuplicateRequest(Some(refusal))) => Err(refusal.into()),
        Verdict::Ignored(IgnoreReason::IdConflict) => Err(CommandError::IdConflict),
        Verdict::Ignored(IgnoreReason::OutcomeUnknown) => Err(CommandError::OutcomeUnknown),
        Verdict::Ignored(IgnoreReason::Rejected(rejection)) => {
            rejection_outcome(ctx, body, *producer, rejection)
        }
        Verdict::Ignored(IgnoreReason::ConditionFailed) if is_fence => {
            Err(CommandError::TooManyProducers)
        }
        Verdict::Ignored(IgnoreReason::ConditionFailed) => Err(CommandError::Outdated),
        // A command's record is not resolved with any of these.
        Verdict::Ignored(
            IgnoreReason::DuplicateAppend
            | IgnoreReason::DuplicateAckId
            | IgnoreReason::GoneBoot
            | IgnoreReason::UnknownPosition,
        ) => Err(CommandError::Unavailable),
        Verdict::TakesEffect if is_fence => Ok(CommandOutcome::NewEpoch {
            serial: ctx.state.starts.serial_of(offset),
            is_duplicate: false,
        }),
        Verdict::TakesEffect if has_created(ctx, offset) => Ok(CommandOutcome::Created {
            is_duplicate: false,
        }),
        Verdict::TakesEffect if is_pending_cancel(ctx, body, offset) => {
            Ok(CommandOutcome::Pending {
                is_duplicate: false,
            })
        }
        Verdict::TakesEffect
            if let Some(count) = ctx.state.subscriptions.last_record().message_count =>
        {
            Ok(CommandOutcome::Counted(count))
        }
        Verdict::TakesEffect => match body.refusal() {
            Some(refusal) => Err(refusal.into()),
            None => Ok(positions::outcome(ctx, body, offset)),
        },
    }
}

/// Returns true if the record at `offset` has created a subscription that still exists.
fn has_created(ctx: &LiveContext, offset: Offset) -> bool {
    ctx.state
        .subscriptions()
        .is_some_and(|subscriptions| subscriptions.by_id(offset).is_some())
}

/// Returns true if `body`, which has taken effect at `offset`, is a cancel that has ended no stream itself.
fn is_pending_cancel(ctx: &LiveContext, body: &Body, offset: Offset) -> bool {
    let Body::Command(CommandRecord::StreamsCancelled {
        group,
        id,
        pending_seconds,
    }) = body
    else {
        return false;
    };
    let finished_at = ctx
        .state
        .streams
        .cancels
        .finished_at(group, id, ctx.state.time());
    *pending_seconds > 0 && finished_at != Some(offset)
}

fn starts_epoch(producer: &Producer) -> bool {
    !producer.is_removed
}

/// Returns the outcome of a command that repeats an earlier one, the original. The original is found by
/// `request`, the command's idempotency key, or else by the message id in `body`.
///
/// The outcome is rebuilt from the offset of the original's record, so that it reports the same position,
/// created subscription or producer epoch. A producer epoch is the serial number of its record. So a
/// retry gets the original's epoch and not the current one, which may belong to a newer instance of the
/// producer.
///
/// The outcome is a plain `Duplicate` if the offset is not known.
fn duplicate_outcome(
    ctx: &LiveContext,
    body: &Body,
    producer: Option<ProducerEpoch>,
    request: Option<&IdempotencyKey>,
) -> CommandOutcome {
    let offset = request.and_then(|key| ctx.state.dedup.offset_of(key));
    match offset.or_else(|| ctx.state.offset_of_message_id(body, producer)) {
        Some(offset) if matches!(body, Body::Producer(producer) if starts_epoch(producer)) => {
            CommandOutcome::NewEpoch {
                serial: ctx.state.starts.serial_of(offset),
                is_duplicate: true,
            }
        }
        Some(offset) if has_created(ctx, offset) => CommandOutcome::Created { is_duplicate: true },
        Some(offset) if is_pending_cancel(ctx, body, offset) => {
            CommandOutcome::Pending { is_duplicate: true }
        }
        Some(offset) => positions::outcome(ctx, body, offset).as_duplicate(),
        None => CommandOutcome::Duplicate,
    }
}

/// Returns the outcome of a command that is not executed because of `rejection`. That is an error, unless the
/// command repeats a known message and so succeeds as a duplicate.
fn rejection_outcome(
    ctx: &LiveContext,
    body: &Body,
    producer: Option<ProducerEpoch>,
    rejection: Rejection,
) -> CommandResult {
    CommandResult::from(rejection).map(|_| duplicate_outcome(ctx, body, producer, None))
}

/// Builds the rewind plan to store in the record of an action that adds sessions to groups. The plan says
/// where the rewind starts and how much it may deliver, by the free space in a session's outbox.
/// If the action can select several sessions, their outboxes are assumed to be empty. Fails if the requested
/// rewind is not possible.
///
/// Returns `None` for other actions. An action that requests no rewind has a plan only if it names one session, and one
/// of its groups has a history rule. That plan delivers nothing, but lets the response report the position of the join.
fn plan_rewind(ctx: &LiveContext, action: &Action) -> Result<Option<Box<RewindPlan>>, RewindError> {
    let Action::Add {
        selection,
        groups,
        rewind,
    } = action
    else {
        return Ok(None);
    };
    let session = if let Audience::Connection(id) = &selection.audience {
        ctx.sessions.find_live(id)
    } else {
        None
    };
    let is_new = |group: &GroupName| session.is_none_or(|session| !session.groups.contains(group));
    let limits = || match session {
        Some(session) => session.outbox.lock().rewind_limits(),
        None => ctx.config.outbox.for_rewind(0, 0),
    };
    let plan = RewindCheck::new(ctx).plan(*rewind, groups, is_new, limits, &Cell::new(0))?;
    Ok(plan.filter(|plan| plan.is_wanted() || session.is_some()))
}

/// Answers a command, and any duplicates waiting for it, after its record was read back or definitely failed
/// to append.
pub fn on_resolved(
    ctx: &mut LiveContext,
    features: &mut Features,
    command: CommandId,
    record: &Record,
    mut outcome: CommandResult,
) {
    // As for a single send, a repeat is a duplicate, even if a new message would be refused.
    if let Err(CommandError::ProducerFenced | CommandError::Unavailable) = outcome
        && ctx.state.is_stored_transaction(record, ctx.now)
    {
        outcome = Ok(CommandOutcome::Duplicate);
    }
    respond(ctx, command, outcome);
    for (duplicate, producer) in record
        .key
        .request
        .iter()
        .flat_map(|key| features.dedup.remove(key))
    {
        let outcome = match outcome {
            // The original was refused for its producer epoch, but this duplicate presents another one, which
            // may be current. Tell its sender to retry.
            Err(CommandError::ProducerFenced) if producer != record.producer => {
                Err(CommandError::Unavailable)
            }
            outcome => outcome.map(CommandOutcome::as_duplicate),
        };
        respond_without_record(ctx, duplicate, outcome);
    }
}

/// Answers a command for which no record is appended. If `outcome` is a success, the command is a duplicate
/// that the fold never sees, so it is counted for the delivery audit in the next `Report` record.
fn respond_without_record(ctx: &mut LiveContext, command: CommandId, outcome: CommandResult) {
    if outcome.is_ok() {
        reports::count_duplicate(ctx);
    }
    respond(ctx, command, outcome);
}

fn respond(ctx: &mut LiveContext, command: CommandId, outcome: CommandResult) {
    ctx.stats.rewinds_compacted += u64::from(matches!(
        outcome,
        Err(CommandError::Rewind(RewindError::Compacted(_)))
    ));
    ctx.outputs
        .push_back(Output::CommandDone { command, outcome });
}

/// Reserves memory for the group memberships or the permission that an action adds. Fails if the budget has
/// no room, or the action would add too many memberships. Returns `None` for other actions, including a
/// revocation.
fn reserve_memory(ctx: &LiveContext, action: &Action) -> Result<Option<Charge>, CommandError> {
    let (audience, bytes) = match action {
        Action::Add {
            selection, groups, ..
        } => (
            &selection.audience,
            check_memberships(ctx.sessions, ctx.budget, selection, groups)?,
        ),
        Action::Append(Body::Session(SessionRecord::Granted {
            connection_id,
            group,
            ..
        })) => (
            &Audience::Connection(connection_id.clone()),
            permission_entry_bytes(group),
        ),
        Action::Append(_) | Action::Close { .. } | Action::RevokeTokens { .. } | Action::Empty => {
            return Ok(None);
        }
    };
    let account = account_for(ctx.sessions, ctx.budget, audience);
    ctx.budget
        .reserve(account, bytes)
        .map(Some)
        .ok_or(CommandError::Unavailable)
}

/// Returns the memory account that is charged for a command addressed to `audience`. For one user, it is that
/// user's account. For one session that exists and is not ending, it is the account of the session's
/// principal. In all other cases it is the application's.
fn account_for(sessions: &SessionTable, budget: &MemoryBudget, audience: &Audience) -> Account {
    let principal = match audience {
        Audience::Connection(id) => sessions.find_live(id).map(Session::principal),
        Audience::User(user_id) => Some(Principal::user(user_id)),
        Audience::Group(_) | Audience::All => None,
    };
    budget.account(principal.unwrap_or(Principal::APPLICATION))
}

/// Validates an action against the sessions (R4). Conditions on hub-wide state are left to the features.
fn validate(ctx: &LiveContext, action: &Action) -> Result<(), CommandRefusal> {
    if let Action::Append(Body::Session(record)) = action {
        return check_permission_change(ctx, record);
    }
    let Action::Add {
        selection, groups, ..
    } = action
    else {
        return Ok(());
    };
    let audience = &selection.audience;
    match audience {
        Audience::Connection(_) if !ctx.sessions.has_live_in(audience) => {
            Err(CommandRefusal::UnknownConnection)
        }
        Audience::User(_) if !ctx.sessions.has_live_in(audience) => {
            Err(CommandRefusal::UnknownUser)
        }
        Audience::All | Audience::Group(_) | Audience::User(_) | Audience::Connection(_) => {
            check_group_limits(ctx.sessions, ctx.config, selection, groups)
        }
    }
}

/// Checks that the session exists and has room for another entry, if `record` grants or revokes a
/// permission.
fn check_permission_change(
    ctx: &LiveContext,
    record: &SessionRecord,
) -> Result<(), CommandRefusal> {
    let Some((id, permission, group)) = permission_change(record) else {
        return Ok(());
    };
    let session = ctx
        .sessions
        .find_live(id)
        .ok_or(CommandRefusal::UnknownConnection)?;
    let mut pending_changes = 0;
    for proposal in ctx.proposals.values() {
        if let Body::Session(pending) = &proposal.record.body
            && let Some((pending_id, pending_permission, _)) = permission_change(pending)
            && pending_id == id
            && pending_permission == permission
        {
            pending_changes += 1;
        }
    }
    let allow = matches!(record, SessionRecord::Granted { .. });
    session
        .permissions
        .check_change(permission, group, allow, pending_changes)
        .map_err(|PermissionError::TooManyPermissionEntries| {
            CommandRefusal::TooManyPermissionEntries
        })
}

/// Returns the fields of a `Granted` or `Revoked` record.
fn permission_change(record: &SessionRecord) -> Option<(&ConnectionId, Permission, &GroupName)> {
    let (SessionRecord::Granted {
        connection_id,
        permission,
        group,
    }
    | SessionRecord::Revoked {
        connection_id,
        permission,
        group,
    }) = record
    else {
        return None;
    };
    Some((connection_id, *permission, group))
}

/// Checks that the selected sessions can join `groups`. The application may fill a session to twice the
/// limits that apply to a client's own joins, so a client cannot make the request fail by joining many groups
/// itself.
fn check_group_limits(
    sessions: &SessionTable,
    config: &HubConfig,
    selection: &Selection,
    groups: &[GroupName],
) -> Result<(), CommandRefusal> {
    let requested: BTreeSet<&GroupName> = groups.iter().collect();
    let requested_bytes = group_name_bytes(requested.iter().copied());
    let groups_max = config.groups_per_session_max.saturating_mul(2);
    let fits =
        |count: usize, bytes: usize| count <= groups_max && bytes <= 2 * GROUP_NAMES_BYTES_MAX;
    let exceeds_limits = |key| {
        let current = &sessions[key].groups;
        let count = current.len() + requested.len();
        let bytes = current.name_bytes() + requested_bytes;
        if fits(count, bytes) {
            return false;
        }
        if !fits(requested.len(), requested_bytes) {
            return true;
        }
        let already_joined = current.intersection(&requested);
        !fits(
            count - already_joined.len(),
            bytes - group_name_bytes(already_joined.iter().copied()),
        )
    };
    let too_large = selected_where(sessions, selection, exceeds_limits);
    if too_large.is_empty() {
        Ok(())
    } else {
        Err(CommandRefusal::TooManyGroups)
    }
}

/// Checks that adding the selected sessions to `groups` stays within `MEMBERSHIPS_PER_REQUEST_MAX` and the
/// memory budget. Returns the number of bytes to reserve.
fn check_memberships(
    sessions: &SessionTable,
    budget: &MemoryBudget,
    selection: &Selection,
    groups: &[GroupName],
) -> Result<usize, CommandError> {
    let bytes_per_session = groups.iter().map(membership_bytes).sum::<usize>();
    // A session whose `Opened` record is still being appended is counted by the budget, but is not in
    // `sessions` yet. Its record will precede this command's record in the log, so the command may select
    // that session too.
    let opening_sessions = match selection.audience {
        Audience::Connection(_) => 0,
        Audience::All | Audience::Group(_) | Audience::User(_) => {
            budget.local_sessions().saturating_sub(sessions.len())
        }
    };
    let account = account_for(sessions, budget, &selection.audience);
    let check_count = |count: usize| {
        if count.saturating_mul(groups.len()) > MEMBERSHIPS_PER_REQUEST_MAX {
            return Err(CommandError::TooManyMemberships);
        }
        let bytes = bytes_per_session.saturating_mul(count + opening_sessions);
        if budget.can_reserve(account, bytes) {
            Ok(bytes)
        } else {
            Err(CommandError::Unavailable)
        }
    };
    // Counting the audience without running the selection's filter is cheap but overestimates. Run the filter
    // only near a limit, where the overestimate would refuse the request or reserve memory that others need.
    match check_count(candidates(sessions, selection).len()) {
        Ok(bytes) if budget.has_capacity_for_state(bytes.saturating_mul(2)) => Ok(bytes),
        _ => check_count(selected_where(sessions, selection, |_| true).len()),
    }
}

/// Converts an action to the body of its record. `rewind` is used only for `Action::Add`.
fn into_body(ctx: &LiveContext, action: Action, rewind: Option<Box<RewindPlan>>) -> Body {
    match action {
        Action::Append(mut body) => {
            if let Body::Message(MessageRecord::Sent(Sent { selection, .. }))
            | Body::Command(CommandRecord::Removed { selection, .. }) = &mut body
            {
                set_groups_tested_at(ctx, selection);
            }
            if let Body::Message(MessageRecord::Sent(sent)) = &mut body {
                sent.is_latest = sent.is_latest && ctx.role.allows_second_version(ctx.state);
                sent.is_job_despite_exclusions =
                    matches!(sent.selection.audience, Audience::Group(_))
                        && sent.selection.filter.is_none()
                        && !sent.selection.excluded.is_empty()
                        && ctx.role.allows_third_version(ctx.state);
            }
            body
        }
        Action::Add {
            mut selection,
            groups,
            ..
        } => {
            set_groups_tested_at(ctx, &mut selection);
            Body::Command(CommandRecord::Added {
                selection,
                groups,
                rewind,
            })
        }
        Action::Close { selection, reason } => {
            let account = account_for(ctx.sessions, ctx.budget, &selection.audience);
            Body::Command(CommandRecord::Closed {
                selection,
                reason,
                notify_disconnected: ctx.should_notify(account),
            })
        }
        Action::Empty => Body::Command(CommandRecord::Emptied {
            notify_disconnected: ctx.should_notify(ctx.budget.application()),
        }),
        Action::RevokeTokens {
            user_id,
            issued_before,
        } => {
            let account = ctx.budget.account(Principal::user(&user_id));
            Body::Command(CommandRecord::TokensRevoked {
                revocation: Revocation {
                    user: UserHash::of(&user_id),
                    issued_before,
                },
                selection: Selection::unfiltered(Audience::User(user_id)),
                notify_disconnected: ctx.should_notify(account),
            })
        }
    }
}

fn set_groups_tested_at(ctx: &LiveContext, selection: &mut Selection) {
    if selection.filter.as_ref().is_some_and(Filter::tests_groups) {
        selection.groups_tested_at = Some(ctx.shared.clock_offset.to_wall_time(ctx.now));
    }
}
