//! Says which features get each event that concerns only a few of them. What many features follow has a hook instead: see
//! `hooks`. Only the checks of requests and commands, the queries and the repair call features directly.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::Waker;

use super::history::check::RewindCheck;
use super::history::{positions, rewind};
use super::retry_guard::receipts;
pub use super::retry_guard::receipts::{holds_acks, send_before as send_receipt_before};
pub use super::subscriptions::extensions::extension_of;
use super::{
    Features, HubState, ack_floor, fingerprints, group_states, invocations, presence, reports,
    retry_guard, streams, subscriptions, tokens, tombstones, transactions, webhooks,
};
use crate::hub::base::ids::{AppendId, SessionKey};
use crate::hub::base::proposals::FeaturePurpose;
use crate::hub::base::timer::FeatureTimer;
use crate::hub::base::verdict::{IgnoreReason, ValidatedRecord, Verdict};
use crate::hub::input::{CallId, EventError, HandlerResponse, Input, NewToken, ResumeOptions};
use crate::hub::output::OpenError;
use crate::hub::state::context::{ApplyContext, LiveContext, RecordOptions};
use crate::hub::state::session::Session;
use crate::log::{
    AckRecord, Body, CheckpointKey, FailureCertainty, LogEpoch, MessageRecord, Renewal, Rewind,
    RewindError, RewindPlan, Selection, SessionRecord, SessionToken, Time, WebhookRecord,
};
use crate::session::{AckFloorQueue, AppendOutcome, Rejection, Request};
use crate::wire::{Downstream, GroupName, PositionFields, ReconnectionToken, UserId};

// Records

/// Returns the reason why the session that a record names rejects it, if it does.
#[inline]
pub fn rejection_by(session: &Session, body: &Body) -> Option<Rejection> {
    if tokens::renewal::rests_on_stale_state(session, body) {
        return Some(Rejection::StaleState);
    }
    let is_forbidden = tokens::renewal::forbids_join(session, body)
        || group_states::forbids_subscription(session, body);
    is_forbidden.then_some(Rejection::RoleLost)
}

/// Called for the sessions that a send or a change of groups has selected, and for those that a removal has spared.
#[inline]
pub fn apply_selection(ctx: &mut ApplyContext, selection: &Selection, keys: &[SessionKey]) {
    tokens::flag::flag_suspended(ctx, selection, keys);
}

/// Applies a revocation to its sessions from index `next` on, as far as the batch's steps allow. Returns true once it
/// is complete.
pub fn apply_revocation(ctx: &mut ApplyContext, next: &mut usize) -> bool {
    tokens::revocations::advance(ctx, next)
}

/// Called right before a session joins a group at its client's request.
#[inline]
pub fn apply_client_join(session: &mut Session, group: &GroupName) {
    tokens::renewal::note_join(session, group);
}

impl Features {
    /// Applies a feature's record to the sessions, and to the state that is kept per chunk.
    pub fn apply(&mut self, ctx: &mut ApplyContext) {
        match &ctx.record.body {
            Body::Message(MessageRecord::Streamed(_)) => streams::apply(ctx),
            Body::Webhook(WebhookRecord::Handled {
                reply,
                state,
                state_renewals,
                ..
            }) => webhooks::apply_handled(ctx, reply.as_ref(), state.as_ref(), *state_renewals),
            Body::Webhook(WebhookRecord::Invoked(invoked)) => invocations::apply(ctx, invoked),
            Body::Webhook(WebhookRecord::Notified { connection_ids }) => {
                self.webhooks.apply(ctx, connection_ids)
            }
            Body::Ack(AckRecord::Acked { ack_floors }) => ack_floor::apply(ctx, ack_floors),
            Body::Ack(AckRecord::Report(report)) => {
                retry_guard::apply_confirmations(ctx, &report.confirmations);
                fingerprints::apply(ctx, &report.expiries);
            }
            Body::Subscription(record) => subscriptions::deliver(ctx, record),
            Body::Session(SessionRecord::GroupState { group, change, .. }) => {
                self.group_states.apply(ctx, group, change)
            }
            Body::Configured(_) => self.presence.apply_configured(ctx),
            // Its only effects are those of `finish_record`.
            Body::Ack(AckRecord::RetrySuppressed { .. }) => {}
            // See `deliver_messages`.
            Body::Message(MessageRecord::Transaction(_))
            | Body::NotificationsSent(_)
            | Body::GroupStatesSent(_) => {}
            // These change only hub-wide state.
            Body::History(_) | Body::Producer(_) => {}
            // These belong to no feature.
            Body::Message(MessageRecord::Published(_) | MessageRecord::Sent(_))
            | Body::Session(_)
            | Body::Cluster(_)
            | Body::Command(_) => {}
        }
    }

    /// Called right before a session joins the record's groups, or right after the record has opened it.
    pub fn apply_join(&mut self, ctx: &mut ApplyContext, key: SessionKey) {
        rewind::apply(ctx, &mut self.history.cache, key);
    }

    /// Applies the renewal in a session's `Attached` record. If the session must end instead, it keeps its old token, and
    /// the gateway that continues the resume ends it.
    pub fn apply_renewal(&mut self, ctx: &mut ApplyContext, key: SessionKey, renewal: &Renewal) {
        if let Some(session) = ctx.sessions.peek(key)
            && tokens::renewal::must_end(session, &renewal.roles, &renewal.groups)
        {
            return;
        }
        let groups = tokens::renewal::apply(ctx, key, renewal);
        group_states::apply_renewal(ctx, key);
        ctx.update_session(|session| {
            for group in &groups {
                session.join(group, None);
            }
        });
    }

    /// Called when a record that was proposed with `purpose` has been read back, or has definitely not been stored, in
    /// which case `validated` is `None`.
    pub fn on_outcome(
        &mut self,
        ctx: &mut LiveContext,
        purpose: FeaturePurpose,
        validated: Option<&ValidatedRecord>,
    ) {
        let takes_effect = validated.is_some_and(ValidatedRecord::takes_effect);
        let subscriptions = &mut self.subscriptions;
        match purpose {
            FeaturePurpose::Invoke(key, invocation) => {
                invocations::on_resolved(ctx, key, invocation, takes_effect)
            }
            FeaturePurpose::Pull(id) => subscriptions.pulls.on_resolved(ctx, id, validated),
            FeaturePurpose::Subscription(id) => {
                subscriptions.on_leader_resolved(ctx.now, id, validated.is_some())
            }
            FeaturePurpose::Paging => subscriptions.on_paging_resolved(ctx.now, takes_effect),
        }
    }

    /// Called when any append of this hub has failed.
    pub fn on_append_failed(
        &mut self,
        ctx: &mut LiveContext,
        append: AppendId,
        certainty: FailureCertainty,
    ) {
        self.ack_floor.on_append_failed(ctx, append);
        self.subscriptions.on_append_failed(ctx, certainty);
        self.streams.on_append_failed(ctx);
    }
}

/// Delivers the messages of a bulk record from index `next_part` on, until the batch has no steps left, and
/// updates `next_part`. Returns true once no message is left.
pub fn deliver_messages(ctx: &mut ApplyContext, next_part: &mut u32) -> bool {
    if let Body::Message(MessageRecord::Transaction(_)) = ctx.record.body {
        transactions::advance(ctx, next_part)
    } else if let Body::NotificationsSent(_) = ctx.record.body {
        presence::delivery::advance(ctx, next_part)
    } else if let Body::GroupStatesSent(_) = ctx.record.body {
        group_states::advance(ctx, next_part)
    } else {
        streams::advance(ctx, next_part)
    }
}

// Inputs and timers

impl Features {
    /// Handles an input that only features need.
    pub fn handle(&mut self, ctx: &mut LiveContext, input: Input) {
        match input {
            Input::Pong(handle, ping) => {
                retry_guard::on_pong(ctx, handle, ping);
                fingerprints::on_pong(ctx, handle, ping);
                self.streams.on_pong(ctx, handle, ping);
            }
            Input::SdkRecognised(handle, client) => receipts::on_recognised(ctx, handle, *client),
            Input::SilenceChanged(key) => {
                presence::away::review(ctx, key);
                fingerprints::review(ctx, key);
                self.subscriptions.silence.on_changed(ctx, key);
            }
            Input::Pull(request) => self.subscriptions.pulls.start(ctx, *request),
            Input::CancelPull(id) => self.subscriptions.pulls.end_wait(ctx, id),
            Input::Read(read) => self.subscriptions.on_read(ctx, *read),
            Input::PagesWritten(is_stored) => self.subscriptions.on_pages_written(ctx, is_stored),
            Input::Swept(missing) => self.subscriptions.on_swept(ctx, missing),
            Input::SetTrimmable(before) => self.subscriptions.set_trimmable(before),
            Input::Notified(connection_ids) => webhooks::propose_notified(ctx, connection_ids),
            Input::SetNotifyDisconnected(is_enabled) => self.webhooks.set_enabled(is_enabled),
            Input::PresenceEventsDone(keys) => self.presence.on_events_done(ctx, keys),
            Input::Wakeup => self.ack_floor.schedule(ctx),
            Input::FlushAckFloors => {
                self.ack_floor.flush(ctx);
                reports::flush(ctx);
            }
            // The hub handles these itself.
            Input::Open(_)
            | Input::Resume(_)
            | Input::Requests { .. }
            | Input::SocketClosed { .. }
            | Input::CloseReason { .. }
            | Input::Command(_)
            | Input::Records(_)
            | Input::Continue
            | Input::CallDone { .. }
            | Input::Evict(_)
            | Input::SetRateLimits(_)
            | Input::SetRuleChangeWaiting(_)
            | Input::SetEpoch(_)
            | Input::SetClockOffset(_)
            | Input::Erase
            | Input::EndAllSessions
            | Input::AppendFailed { .. }
            | Input::DeclareGone(_)
            | Input::Resign(_)
            | Input::SetIsolated(_)
            | Input::SetClusterRecordVersion(_)
            | Input::SetWritersBehind(_)
            | Input::Timeout => {}
        }
    }

    pub fn on_timer(&mut self, ctx: &mut LiveContext, timer: FeatureTimer) {
        match timer {
            FeatureTimer::AckFloors => self.ack_floor.on_timer(ctx),
            FeatureTimer::Away(key) => self.presence.away.on_timer(ctx, key),
            FeatureTimer::Fingerprints(key) => fingerprints::on_timer(ctx, key),
            FeatureTimer::History => self.history.on_timer(ctx),
            FeatureTimer::IdleStreams => self.streams.end_idle_streams(ctx),
            FeatureTimer::Lists(principal) => {
                self.presence.on_timer(ctx, principal);
                self.group_states.on_timer(ctx, principal);
            }
            FeatureTimer::LogStart => self.retention.on_timer(ctx),
            FeatureTimer::MessageIds => self.message_ids.on_timer(ctx),
            FeatureTimer::Paging => self.subscriptions.on_paging_timer(),
            FeatureTimer::Ping(key) => retry_guard::on_timer(ctx, key),
            FeatureTimer::Pull(id) => self.subscriptions.pulls.end_wait(ctx, id),
            FeatureTimer::Replays(key) => invocations::on_timer(ctx, key),
            FeatureTimer::Report => reports::on_timer(ctx),
            FeatureTimer::RewindCache => self.history.on_cache_timer(ctx),
            FeatureTimer::Streams(key) => self.streams.on_timer(ctx, key),
            FeatureTimer::Subscription(id) => self.subscriptions.on_leader_timer(id),
            FeatureTimer::Tombstones => self.tombstones.on_timer(ctx),
        }
    }

    /// Called when the hub learns the log's epoch.
    pub fn on_epoch(&mut self, ctx: &LiveContext) {
        self.subscriptions.on_epoch(ctx);
    }

    /// Called when the gateway becomes isolated from its cluster, or stops being so.
    pub fn set_isolated(&mut self, ctx: &mut LiveContext, is_isolated: bool) {
        self.subscriptions.set_isolated(ctx, is_isolated);
        self.streams.set_isolated(ctx, is_isolated);
    }

    /// Returns the queue that makes the driver pass `Input::Wakeup`.
    pub fn wakeups(&self) -> &Arc<AckFloorQueue> {
        self.ack_floor.queue()
    }

    /// Returns true if an event handler subscribes to `disconnected` events.
    pub fn has_disconnected_handler(&self) -> bool {
        self.webhooks.is_enabled()
    }
}

// Sockets

/// Returns the plan for the rewind of a new session's `groups`. Adds its work to `cost`.
pub fn plan_opening(
    ctx: &LiveContext,
    asked: Option<Rewind>,
    groups: &[GroupName],
    cost: &Cell<usize>,
) -> Result<Option<Box<RewindPlan>>, RewindError> {
    let limits = || ctx.config.outbox.for_rewind(0, 0);
    RewindCheck::new(ctx).plan(asked, groups, |_| true, limits, cost)
}

/// Returns the error for a socket whose `Opened` or `Attached` record the fold has ignored, if a feature is the cause.
pub fn open_error(ctx: &LiveContext, validated: &ValidatedRecord) -> Option<OpenError> {
    if validated.verdict == Verdict::Ignored(IgnoreReason::Rejected(Rejection::TokenRevoked)) {
        let refusal = tokens::revocations::refusal_of(&validated.record.body);
        return Some(OpenError::Token(refusal));
    }
    // The client's retry asks the handler again, with the current state.
    if validated.verdict == Verdict::Ignored(IgnoreReason::Rejected(Rejection::StaleState)) {
        return Some(OpenError::Unavailable);
    }
    rewind::refusal(ctx, validated).map(OpenError::Rewind)
}

/// Returns the further fields of a new session's `connected` message.
pub fn position_of_new_session(
    ctx: &LiveContext,
    session: &Session,
) -> Option<Box<PositionFields>> {
    positions::of_new_session(session, *ctx.epoch)
}

/// Returns true if a new extended session can get a tombstone.
pub fn can_leave_tombstone(ctx: &LiveContext) -> bool {
    ctx.config.ack_window_ids > 0 && tombstones::has_room(ctx.budget)
}

/// Checks the token of a new session of `user_id`.
pub fn check_token(
    ctx: &LiveContext,
    user_id: Option<&UserId>,
    token: &SessionToken,
) -> Result<(), OpenError> {
    ctx.state
        .tokens
        .check_token(user_id, token)
        .map_err(OpenError::Token)
}

/// Returns true if a resume that names the token `token_id` renews the session.
pub fn is_renewal(ctx: &LiveContext, key: SessionKey, token_id: u64) -> bool {
    tokens::renewal::is_renewal(&ctx.state.tokens, &ctx.sessions[key], token_id)
}

/// Returns true if the session must end, because `new` can't renew it.
pub fn forbids_renewal(session: &Session, new: &NewToken) -> bool {
    tokens::renewal::must_end(session, &new.roles, &new.groups)
}

/// Checks a session's new token. Returns the renewal, and the other fields of its record.
pub fn prepare_renewal(
    ctx: &mut LiveContext,
    key: SessionKey,
    new: &NewToken,
) -> Result<(Box<Renewal>, RecordOptions), OpenError> {
    tokens::renewal::prepare(ctx, key, new)
}

/// Called when any socket has been attached.
pub fn on_attached(ctx: &mut LiveContext, key: SessionKey) {
    presence::away::review(ctx, key);
    fingerprints::review(ctx, key);
}

/// Follows `on_attached` if the socket has resumed the session with `token`.
pub fn on_resumed(
    ctx: &mut LiveContext,
    key: SessionKey,
    token: ReconnectionToken,
    options: ResumeOptions,
) {
    let features = &mut ctx.sessions[key].features;
    let (_, receipt) = receipts::split_receipt(&token.0);
    let guard = &mut features.retry_guard;
    guard.on_resume(ctx.now, receipt, options.retries_late);
    features.resume_token = Some(Box::new(token));
    retry_guard::schedule_ping(ctx, key);
    let names_token = options.token_id.is_some();
    if names_token || ctx.sessions[key].features.is_extended() {
        tokens::renewal::announce(ctx, key, options.seen_removals);
    }
    // An unchanged token needs this too, because the socket that has renewed the session may have ended before this call.
    if names_token {
        streams::fail_forbidden(ctx, key);
    }
}

/// Called last for a resume that was accepted at once, when it is known whether its socket is unconfirmed (R6).
pub fn after_resume(ctx: &mut LiveContext, key: SessionKey) {
    streams::run_due_work(ctx, key);
}

/// Called when a session's socket has ended or is being replaced.
pub fn on_socket_ended(ctx: &mut LiveContext, key: SessionKey) {
    presence::away::review(ctx, key);
    receipts::on_socket_ended(ctx, key);
    subscriptions::sockets::on_socket_ended(ctx, key);
}

/// Called when a session that may be resumed has lost requests that a rate limit had delayed.
pub fn on_delayed_requests_dropped(ctx: &mut LiveContext, key: SessionKey) {
    streams::restart_idle_timeouts(ctx, key);
}

/// Called when a session's token is refused. Its socket may take seconds to end.
pub fn on_suspended(ctx: &mut LiveContext, key: SessionKey) {
    subscriptions::sockets::on_socket_ended(ctx, key);
}

// Handoffs

/// Called when this gateway stops serving a session that has moved to another.
pub fn on_moved_away(ctx: &mut LiveContext, key: SessionKey) {
    invocations::drop_calls(ctx, key);
}

/// Returns true while a session that has moved must not be handed off (R7).
pub fn blocks_handoff(session: &Session) -> bool {
    invocations::is_running(session)
}

/// Called before `HandedOff` records are proposed.
pub fn before_handoffs(ctx: &mut LiveContext) {
    // The report says which acks have reached their clients. Without it, the next owner's retry guard could mistake a
    // new request for a retry of an equal, earlier one.
    reports::flush(ctx);
}

/// Called when a session has a new holder or owner.
pub fn on_ownership_changed(ctx: &mut LiveContext, key: SessionKey) {
    presence::away::review(ctx, key);
    fingerprints::review(ctx, key);
    subscriptions::on_ownership_changed(ctx, key);
    streams::run_due_work(ctx, key);
    invocations::start_waiting(ctx, key);
}

// Requests

/// Called with the requests from one read of a socket, before they are queued. May remove some.
#[inline]
pub fn on_received(ctx: &mut LiveContext, key: SessionKey, requests: &mut Vec<Request>) {
    retry_guard::on_received(&mut ctx.sessions[key], requests, ctx.now, &ctx.state.rules);
    invocations::apply_cancels(ctx, key, requests);
}

/// Starts the session's waiting requests that are part of no batch.
#[inline]
pub fn start_unordered(ctx: &mut LiveContext, key: SessionKey) {
    invocations::start_waiting(ctx, key);
}

/// Called when the event handler has answered an invocation.
pub fn on_call_done(
    ctx: &mut LiveContext,
    call: CallId,
    response: Result<HandlerResponse, EventError>,
) {
    invocations::on_call_done(ctx, call, response);
}

/// Returns the outcome of a client's request whose record has been read back.
#[inline]
pub fn append_outcome(ctx: &LiveContext, validated: &ValidatedRecord) -> AppendOutcome {
    if let Verdict::Ignored(IgnoreReason::Rejected(rejection)) = validated.verdict {
        let record = &validated.record;
        let original = positions::of_original(
            ctx.state,
            *ctx.epoch,
            &record.body,
            record.producer,
            rejection,
        );
        return AppendOutcome::Rejected(rejection, original);
    }
    rewind::refusal(ctx, validated).map_or(AppendOutcome::Applied, AppendOutcome::RewindRefused)
}

/// Adds the features' fields to a response that is about to be sent.
#[inline]
pub fn complete_ack(response: &mut Downstream, session: &Session, epoch: &LogEpoch) {
    positions::add_to_ack(response, session, epoch);
}

/// Returns false if a response that was made before the append must not be sent now that its batch is resolved.
pub fn is_response_current(state: &HubState, session: &Session, response: &Downstream) -> bool {
    streams::is_still_valid(state.streams.of(&session.identity.connection_id), response)
}

/// Called when a repeated request has been answered without a record.
pub fn on_unlogged_duplicate(ctx: &mut LiveContext) {
    reports::count_duplicate(ctx);
}

/// Called when all requests of a session's batch have been answered. Adds the writers to wake to `wakers`.
#[inline]
pub fn on_batch_resolved(session: &mut Session, state: &HubState, wakers: &mut Vec<Waker>) {
    streams::on_batch_resolved(session, state, wakers);
}

/// Called when a session's batch has definitely not been stored, before its requests fail.
pub fn on_batch_failed(ctx: &mut LiveContext, key: SessionKey) {
    retry_guard::on_batch_failed(&mut ctx.sessions[key], ctx.now);
    streams::on_batch_failed(ctx, key);
}

// Erasure

/// Gives the log a newest record without content, so that a trim can discard all that have some.
pub fn propose_report(ctx: &mut LiveContext) {
    reports::propose_unless_in_flight(ctx);
}

/// Makes the next checkpoint store each page again that may be stored with a pruned message.
pub fn renew_stale_pages(state: &mut HubState) {
    state.history.renew_stale_pages();
}

/// Returns the keys of history's pages that are stored without any pruned message.
pub fn fresh_history_pages(state: &HubState) -> BTreeSet<CheckpointKey> {
    let mut keys = BTreeSet::new();
    for page in state.history.pages() {
        if !page.is_stale() {
            keys.insert(CheckpointKey::History(page.id));
        }
    }
    keys
}

/// Returns the earliest time at which content expires without any further record. `None` means never.
pub fn first_expiry(state: &HubState) -> Option<Time> {
    let history_at = state.history.first_expiry();
    let streams_at = state.streams.first_expiry();
    history_at.into_iter().chain(streams_at).min()
}
