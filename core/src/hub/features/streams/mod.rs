//! Streams: series of numbered parts that a session or the application publishes to a group, each with exactly
//! one end.
//!
//! ```text
//! a client's frame --> requests ----------+--> `Streamed` record --> OpenStreams --> the group's members
//! a REST request   --> append ------------'                          checks the number
//! ```
//! A gateway also ends streams by itself. The gateway that is responsible for a session (R5) ends a stream if
//! it is idle, or if one of its records could not be stored or was fenced: ignored because its producer
//! epoch is no longer current. The leader ends the streams of a session that has ended, the application's idle
//! streams, and those that are closing: see `state`.
//!
//! The official JavaScript client continues its streams after a resume only once it gets a second `Connected`
//! message. So that message is sent after a resume if the session has an open stream or an unconfirmed end:
//! the end of a stream that its client may not have learned of. An end is reported in a `StreamClosed`
//! message, and is confirmed by the pong to a later ping.

pub mod append;
pub mod cancels;
pub mod end_queue;
pub mod ends;
pub mod pending;
pub mod requests;
pub mod session;
mod state;

pub use state::OpenStreams;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::Waker;

use super::HubState;
use super::hooks::{AppliedBatch, Feature};
use crate::hub::base::ids::SessionKey;
use crate::hub::base::messages::MessageSource;
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::hub::base::verdict::{IgnoreReason, ValidatedRecord, Verdict};
use crate::hub::input::SessionHandle;
use crate::hub::state::context::{ApplyContext, Change, EndedSession, LiveContext};
use crate::hub::state::session::Session;
use crate::log::{
    Body, EndedStream, MessageRecord, Offset, OpenStream, OpenStreamsById, StreamChange, Streamed,
    Time,
};
use crate::session::{MemoryBudget, Ping, Rejection};
use crate::wire::{ConnectionId, Downstream, ErrorName, StreamError};
use session::stream_closed;

/// The time from sending a `StreamClosed` to the ping whose pong confirms it, in milliseconds. Also the
/// interval between such pings.
pub const STREAM_PING_INTERVAL_MS: u64 = 1_000;
/// The delay before a stream that is past its idle deadline is checked again, in milliseconds. Such a stream
/// stays open while its session has pending requests that arrived before the deadline.
const IDLE_RECHECK_MS: u64 = 100;
/// The interval at which the leader looks for idle streams of the application, in milliseconds.
const IDLE_SWEEP_MS: u64 = 500;

/// Applies a `Streamed` record that has at most one part, and so needs no batches.
pub fn apply(ctx: &mut ApplyContext) {
    let mut next_part = 0;
    while !advance(ctx, &mut next_part) {}
}

/// Delivers the messages of a `Streamed` record from index `next_part` on, and updates `next_part`. Delivers at least
/// one, and stops when the batch has no steps left. Once all messages are delivered, updates the publisher's session and
/// returns true.
pub fn advance(ctx: &mut ApplyContext, next_part: &mut u32) -> bool {
    let Body::Message(MessageRecord::Streamed(streamed)) = &ctx.record.body else {
        return true;
    };
    let Streamed { stream, change, .. } = streamed;
    let excluded = if stream.options.no_echo {
        ctx.session
    } else {
        None
    };
    let first_part = *next_part;
    while (*next_part as usize) < streamed.message_count() {
        if *next_part > first_part && !ctx.sessions.has_steps_left() {
            return false;
        }
        ctx.fan_out(
            MessageSource::Streamed(streamed),
            *next_part,
            &stream.options.group,
            excluded,
        );
        *next_part += 1;
    }
    let time = ctx.time;
    let record_time = ctx.record.time;
    ctx.update_session(|session| match change {
        StreamChange::Start => session
            .features
            .streams
            .get_or_insert_default()
            .apply_start(&stream.id),
        StreamChange::Parts(_) => session.local.last_active_at = record_time,
        StreamChange::End { error, .. } => {
            let ended = EndedStream {
                id: stream.id.clone(),
                error: error.clone(),
                time,
                delivery: stream.delivery(),
            };
            session
                .features
                .streams
                .get_or_insert_default()
                .apply_end(ended);
        }
    });
    true
}

/// A hub's state for the streams that it ends by itself.
#[derive(Debug, Default)]
pub struct StreamEnds {
    /// The streams for which this gateway is appending an end as the leader, by the offsets of their starts.
    ending: BTreeSet<Offset>,
    /// True while the timer for the application's idle streams is set.
    has_sweep_timer: bool,
    /// The last time at which the application may have been unable to write. No idle timeout counts from earlier.
    available_since: Time,
    /// Set while the gateway is isolated. No stream times out as idle then, because its client may be unable
    /// to send.
    is_isolated: bool,
}

impl Feature for StreamEnds {
    fn new(_: &Arc<MemoryBudget>) -> Self {
        Self::default()
    }

    fn is_idle(&self) -> bool {
        !self.has_sweep_timer
    }

    /// Ends the streams that are closing, and watches the application's streams, on the leader.
    #[inline]
    fn after_batch(&mut self, ctx: &mut LiveContext, _: AppliedBatch) {
        if ctx.state.streams.len() == 0 || !ctx.role.leads(ctx.state) {
            return;
        }
        for open in ctx.state.streams.closing() {
            if let Some(error) = open.closing_error() {
                self.end_as_leader(ctx, open, error);
            }
        }
        self.set_sweep_timer(ctx);
    }

    fn on_change(&mut self, ctx: &mut LiveContext, change: &Change) {
        if let Change::Ended(ended) = change {
            self.on_session_ended(ctx, ended);
        } else if let Change::BootsChanged { .. } = change {
            self.on_boots_changed(ctx);
        }
    }

    #[inline]
    fn on_applied(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        if let Body::Message(MessageRecord::Streamed(streamed)) = &validated.record.body {
            self.after_streamed(ctx, validated, streamed);
        } else if validated.record.body.empties_hub() && validated.takes_effect() {
            // The streams are gone, and their ends would bring their ids and users back into the log.
            self.ending.clear();
            ctx.shared.stream_ends.drop_waiting();
        }
    }
}

impl StreamEnds {
    /// Proposes an end for each of the session's streams whose idle timeout has passed, if this gateway is
    /// responsible for the session. Then calls `run_due_work`.
    pub fn on_timer(&mut self, ctx: &mut LiveContext, key: SessionKey) {
        let Some(session) = ctx.sessions.get_mut(key) else {
            return;
        };
        let oldest_pending = session.oldest_pending_arrival();
        let is_responsible = ctx.role.is_responsible_for(session);
        let streams = session.features.streams.get_or_insert_default();
        streams.deadline = None;
        if self.is_isolated {
            streams.reset_idle_timeouts();
        }
        if !is_responsible {
            return run_due_work(ctx, key);
        }
        let open_streams = ctx.state.streams.of(&session.identity.connection_id);
        for open in open_streams.values() {
            let progress = ctx.sessions[key]
                .features
                .streams
                .get_or_insert_default()
                .progress(&open.stream.id);
            let deadline = progress.active_at.map(|since| open.idle_deadline(since));
            // Don't end the stream while a request that arrived by the deadline is pending. It may be a part
            // that is waiting for the log or for a rate limit.
            if deadline
                .is_some_and(|due| due <= ctx.now && oldest_pending.is_none_or(|time| time > due))
                && !progress.is_ending
            {
                progress.is_ending = true;
                propose_end(ctx, open, idle_error());
            }
        }
        run_due_work(ctx, key);
    }

    /// Handles the pong for `ping`. It proves that the client has received the `StreamClosed` messages sent
    /// before that ping, so those ends are now confirmed.
    pub fn on_pong(&mut self, ctx: &mut LiveContext, handle: SessionHandle, ping: Ping) {
        let Some(session) = ctx.sessions.get_mut(handle.key) else {
            return;
        };
        // A pending request may have been sent before the client learned of the ends. So a start request that has
        // arrived by now may still be a retry for an ended stream, and not a new stream with the same id.
        let repeats_until = session.oldest_pending_arrival().map(|_| ctx.now);
        if let Some(streams) = &mut session.features.streams {
            streams.confirm_ends(handle.attach_id, ping.sent_at, repeats_until);
        }
    }

    /// The failed append may have been a part or a keepalive.
    pub fn on_append_failed(&mut self, ctx: &LiveContext) {
        self.available_since = ctx.now;
    }

    /// Suspends the streams' idle timeouts while the gateway is isolated, and restarts them afterwards.
    pub fn set_isolated(&mut self, ctx: &mut LiveContext, is_isolated: bool) {
        let was_isolated = std::mem::replace(&mut self.is_isolated, is_isolated);
        if was_isolated && !is_isolated {
            self.available_since = ctx.now;
            for session in ctx.state.streams.sessions() {
                let Some(key) = ctx.sessions.key_of(session) else {
                    continue;
                };
                ctx.sessions[key]
                    .features
                    .streams
                    .get_or_insert_default()
                    .reset_idle_timeouts();
                run_due_work(ctx, key);
            }
        }
    }

    /// Reacts to a `Streamed` record that was applied or ignored:
    ///
    /// * If the publisher's session no longer exists, the leader ends that session's open streams.
    /// * If this gateway appended the record and it was fenced, or is a start whose lease has ended, fails
    ///   the stream.
    /// * If the record is an end that this gateway decided on, and was ignored although the stream is still
    ///   open, checks again whether the stream must end.
    /// * If a start took effect, sends the publisher a `StreamAck`, unless it was cancelled as it opened.
    /// * If an end took effect, sends a `StreamAck` if one is still owed and the stream has not failed. Then
    ///   reports the end.
    fn after_streamed(
        &mut self,
        ctx: &mut LiveContext,
        validated: &ValidatedRecord,
        streamed: &Streamed,
    ) {
        let Streamed {
            stream,
            change,
            number,
        } = streamed;
        let is_own = validated.resolves_append_of(ctx.proposer)
            && validated.verdict != Verdict::Ignored(IgnoreReason::DuplicateAppend);
        let own_end = match change {
            StreamChange::End { start_offset, .. } if is_own => *start_offset,
            StreamChange::End { .. } | StreamChange::Start | StreamChange::Parts(_) => None,
        };
        if let Some(start_offset) = own_end {
            self.ending.remove(&start_offset);
            end_queue::on_resolved(ctx, validated.record.key.append.counter);
        }
        let Some(connection_id) = &stream.connection_id else {
            return;
        };
        let Some(key) = validated.session else {
            return self.cancel_without_session(ctx, connection_id);
        };
        if is_own
            && let Verdict::Ignored(IgnoreReason::Rejected(Rejection::Subscription(error))) =
                validated.verdict
        {
            let error = StreamError::new(ErrorName::Stale, error.to_string());
            return fail(ctx, key, streamed, error);
        }
        if is_own
            && validated.verdict == Verdict::Ignored(IgnoreReason::Rejected(Rejection::Fenced))
        {
            let error = StreamError::new(
                ErrorName::Forbidden,
                "The producer has been replaced or removed.",
            );
            return fail(ctx, key, streamed, error);
        }
        if !validated.takes_effect() {
            // An end that this gateway proposed is ignored if further parts reached the log before it. The
            // stream is then still open, and may have to be ended again.
            let open = ctx.state.streams.get(stream);
            if open.is_some_and(|open| Some(open.start_offset) == own_end) {
                ctx.sessions[key]
                    .features
                    .streams
                    .get_or_insert_default()
                    .progress(&stream.id)
                    .is_ending = false;
                run_due_work(ctx, key);
            }
            return;
        }
        let ack = || Downstream::StreamAck {
            stream_id: stream.id.clone(),
            next_number: *number,
        };
        match change {
            StreamChange::Parts(_) => {}
            StreamChange::Start => {
                run_due_work(ctx, key);
                let open = ctx.state.streams.get(stream);
                if open.is_some_and(OpenStream::is_acknowledged) {
                    reply(ctx, key, ack());
                }
            }
            StreamChange::End { .. } => {
                let Session {
                    features,
                    ownership,
                    ..
                } = &mut ctx.sessions[key];
                let streams = features.streams.get_or_insert_default();
                let progress = streams.remove_progress(&stream.id);
                if ownership.is_held_by(ctx.boot) {
                    streams.on_ended_here(&progress, ctx.now);
                }
                let was_never_open = *number == 1 && streamed.is_cancelled_end();
                if progress.owes_ack && progress.failure.is_none() && !was_never_open {
                    reply(ctx, key, ack());
                }
                run_due_work(ctx, key);
            }
        }
    }

    /// Cancels the stream timer of a session that a record has ended. The leader also proposes an end for
    /// each of that session's open streams.
    fn on_session_ended(
        &mut self,
        ctx: &mut LiveContext,
        EndedSession { key, session, .. }: &EndedSession,
    ) {
        if let Some(deadline) = session
            .features
            .streams
            .as_ref()
            .and_then(|streams| streams.deadline)
        {
            ctx.timers
                .cancel(deadline, Timer::Feature(FeatureTimer::Streams(*key)));
        }
        self.cancel_without_session(ctx, &session.identity.connection_id);
    }

    /// Ends each open stream of a session that no longer exists, as `Stale` if it has a lease and otherwise as
    /// `Cancelled`. Does nothing unless this gateway is the leader.
    fn cancel_without_session(&mut self, ctx: &mut LiveContext, session: &ConnectionId) {
        let open = ctx.state.streams.of(session);
        if open.is_empty() || !ctx.role.leads(ctx.state) || ctx.sessions.key_of(session).is_some() {
            return;
        }
        for open in open.values() {
            let name = match open.stream.options.lease {
                Some(_) => ErrorName::Stale,
                None => ErrorName::Cancelled,
            };
            let error = StreamError::new(name, "The publisher's connection has ended.");
            self.end_as_leader(ctx, open, error);
        }
    }

    /// Proposes a stream's end, unless one is in flight.
    fn end_as_leader(&mut self, ctx: &mut LiveContext, open: &OpenStream, error: StreamError) {
        if self.ending.insert(open.start_offset) {
            propose_end(ctx, open, error);
        }
    }

    fn set_sweep_timer(&mut self, ctx: &mut LiveContext) {
        if !self.has_sweep_timer && ctx.state.streams.of_application().next().is_some() {
            self.has_sweep_timer = true;
            let timer = Timer::Feature(FeatureTimer::IdleStreams);
            ctx.timers.set(ctx.now.plus_ms(IDLE_SWEEP_MS), timer);
        }
    }

    /// Ends the application's streams whose idle timeout has passed, on the leader.
    pub fn end_idle_streams(&mut self, ctx: &mut LiveContext) {
        self.has_sweep_timer = false;
        if !ctx.role.leads(ctx.state) {
            return;
        }
        if self.is_isolated {
            self.available_since = ctx.now;
        }
        for open in ctx.state.streams.of_application() {
            if open.idle_deadline(open.active_at.max(self.available_since)) <= ctx.now {
                self.end_as_leader(ctx, open, idle_error());
            }
        }
        self.set_sweep_timer(ctx);
    }

    /// Handles a change in the hub's live boots. If this gateway is the leader, it ends all open streams
    /// whose session has ended. The previous leader, or this gateway before a restart, may not have got to
    /// them.
    fn on_boots_changed(&mut self, ctx: &mut LiveContext) {
        self.available_since = ctx.now;
        for session in ctx.state.streams.sessions() {
            self.cancel_without_session(ctx, session);
        }
    }
}

/// Restarts the idle timeouts of a session's streams. Call it when pending requests are dropped. They have kept the
/// streams from timing out, and the client needs time to send them again.
pub fn restart_idle_timeouts(ctx: &mut LiveContext, key: SessionKey) {
    if let Some(streams) = &mut ctx.sessions[key].features.streams {
        streams.reset_idle_timeouts();
        run_due_work(ctx, key);
    }
}

/// Does the work that is due for a session's streams. Tells the client of the streams that have ended, and
/// sets the timer for the next idle timeout or ping. If this gateway is responsible for the session, also
/// proposes the end of each failed stream. Call it when a stream has started, ended or failed, and when the
/// session has a new socket, holder or owner.
pub fn run_due_work(ctx: &mut LiveContext, key: SessionKey) {
    let Some(session) = ctx.sessions.get(key) else {
        return;
    };
    let open = ctx.state.streams.of(&session.identity.connection_id);
    if open.is_empty() && session.features.streams.is_none() {
        return;
    }
    let is_responsible = ctx.role.is_responsible_for(session);
    let mut deadline = update_socket(ctx, key, !open.is_empty());
    for open in open.values() {
        let progress = ctx.sessions[key]
            .features
            .streams
            .get_or_insert_default()
            .progress(&open.stream.id);
        progress.active_at = is_responsible.then(|| progress.active_at.unwrap_or(ctx.now));
        let Some(since) = progress.active_at else {
            continue;
        };
        if progress.is_ending {
            continue;
        }
        if let Some(error) = progress.failure.clone() {
            progress.is_ending = true;
            propose_end(ctx, open, error);
        } else {
            let due = open.idle_deadline(since);
            let due = if due > ctx.now {
                due
            } else {
                ctx.now.plus_ms(IDLE_RECHECK_MS)
            };
            deadline = Some(deadline.map_or(due, |other| other.min(due)));
        }
    }
    let current = &mut ctx.sessions[key]
        .features
        .streams
        .get_or_insert_default()
        .deadline;
    if let Some(deadline) = deadline {
        ctx.timers.set_earlier(
            current,
            deadline,
            Timer::Feature(FeatureTimer::Streams(key)),
        );
    }
}

/// Sends the session's socket the messages that are due: the second `Connected` after a resume, a
/// `StreamClosed` for each unconfirmed end, and a ping whose pong will confirm those ends. Returns the time
/// of the next ping, if one is needed.
fn update_socket(ctx: &mut LiveContext, key: SessionKey, has_open_streams: bool) -> Option<Time> {
    let is_unconfirmed = ctx.is_unconfirmed(key);
    let Session {
        identity,
        features,
        outbox,
        retention_seconds,
        ..
    } = &mut ctx.sessions[key];
    let streams = features.streams.get_or_insert_default();
    let mut outbox = outbox.lock();
    let socket = outbox.attached_socket()?;
    let retention_start = Time(
        ctx.now
            .0
            .saturating_sub(u64::from(*retention_seconds) * 1_000),
    );
    streams.confirm_old_ends(retention_start);
    let has_streams = streams.has_unconfirmed_end() || has_open_streams;
    if has_streams && let Some(token) = features.resume_token.take() {
        let connected = identity.connected_again(*token);
        ctx.wakers.extend(outbox.reply_first(connected));
    }
    // Until the socket's `Attached` record is applied, this gateway may lag. It could then report an old end,
    // although the client has since started a new stream with the same id on another gateway.
    if is_unconfirmed {
        return None;
    }
    let reported_at = streams.report_ends(socket, ctx.now, |closed| {
        ctx.wakers.extend(outbox.reply(closed))
    })?;
    if !identity.subprotocol.is_reliable() {
        // The session can't be resumed, so there will be no socket to repeat the reports on.
        streams.confirm_ends(socket, Time(u64::MAX), None);
        return None;
    }
    if reported_at
        .max(streams.pinged_at)
        .plus_ms(STREAM_PING_INTERVAL_MS)
        <= ctx.now
    {
        streams.pinged_at = ctx.now;
        // A pong also tells the retry guard that the acks of requests up to the offset `through` have
        // arrived. This ping is not meant to confirm any acks, so it uses offset 0.
        ctx.wakers.extend(outbox.ping(Ping {
            through: Offset(0),
            sent_at: ctx.now,
        }));
    }
    Some(
        reported_at
            .max(streams.pinged_at)
            .plus_ms(STREAM_PING_INTERVAL_MS),
    )
}

/// Fails the session's open streams that its permissions no longer allow. `run_due_work` then ends them.
pub fn fail_forbidden(ctx: &mut LiveContext, key: SessionKey) {
    let session = &mut ctx.sessions[key];
    for open in ctx
        .state
        .streams
        .of(&session.identity.connection_id)
        .values()
    {
        if let Err(error) = requests::require_permissions(&session.permissions, &open.stream) {
            let streams = session.features.streams.get_or_insert_default();
            streams
                .progress(&open.stream.id)
                .failure
                .get_or_insert(error);
        }
    }
}

/// Handles the definite failure of the append of the session's batch, by failing each stream that has a
/// record in that batch. The protocol can ask for parts again, with a `StreamNack` response, but the official
/// JavaScript client would not resend them.
pub fn on_batch_failed(ctx: &mut LiveContext, key: SessionKey) {
    let records = ctx.sessions[key].requests.unresolved_records();
    let failed: Vec<_> = records
        .filter(|record| matches!(record.body, Body::Message(MessageRecord::Streamed(_))))
        .cloned()
        .collect();
    for record in failed {
        if let Body::Message(MessageRecord::Streamed(streamed)) = &record.body {
            let error = StreamError::new(
                ErrorName::InternalServerError,
                "The stream could not be stored.",
            );
            fail(ctx, key, streamed, error);
        }
    }
}

/// Sends the stream responses that are due once the session's batch is resolved. Adds the writers to wake to `wakers`.
#[inline]
pub fn on_batch_resolved(session: &mut Session, state: &HubState, wakers: &mut Vec<Waker>) {
    let Some(streams) = &mut session.features.streams else {
        return;
    };
    let open = state.streams.of(&session.identity.connection_id);
    streams.finish_batch(open, |response| {
        wakers.extend(session.outbox.lock().reply(response))
    });
}

/// Fails a stream because one of its records could not be stored or was rejected. If that record was the start,
/// the stream never opened. Otherwise the stream accepts no more requests, and is ended with `error`. The
/// publisher is sent `StreamClosed` at once, because the log may be unable to store that end for a while.
fn fail(
    ctx: &mut LiveContext,
    key: SessionKey,
    Streamed { stream, change, .. }: &Streamed,
    error: StreamError,
) {
    let closed = stream_closed(&stream.id, Some(&error));
    let is_unconfirmed = ctx.is_unconfirmed(key);
    let Session {
        features, outbox, ..
    } = &mut ctx.sessions[key];
    let streams = features.streams.get_or_insert_default();
    if *change == StreamChange::Start {
        streams.remove_progress(&stream.id);
        reply(ctx, key, closed);
    } else if ctx.state.streams.get(stream).is_some()
        && let progress = streams.progress(&stream.id)
        && progress.failure.is_none()
    {
        progress.failure = Some(error);
        progress.reported_to = if is_unconfirmed {
            None
        } else {
            outbox.lock().attached_socket()
        };
        reply(ctx, key, closed);
        run_due_work(ctx, key);
    }
}

/// Returns true if `response` may be sent now that its batch is resolved. `open` holds the session's open
/// streams in the applied state.
///
/// Only a `StreamNack` can become invalid. It refuses a part and names the part number that the stream
/// expects next, which clients take as an ack of all lower numbers. The number was computed before the
/// append, assuming that the batch's earlier parts would take effect. If they did not, the `StreamNack` would
/// acknowledge parts that were never published (R3). So it is valid only if the stream is open and expects
/// that number.
pub fn is_still_valid(open: &OpenStreamsById, response: &Downstream) -> bool {
    let Downstream::StreamNack {
        stream_id,
        next_number,
        ..
    } = response
    else {
        return true;
    };
    open.get(stream_id)
        .is_some_and(|open| open.next_number == *next_number)
}

/// Sends a response to the session's socket, unless the socket's `Attached` record has not been applied yet
/// (R6).
fn reply(ctx: &mut LiveContext, key: SessionKey, response: Downstream) {
    if !ctx.is_unconfirmed(key) {
        ctx.wakers
            .extend(ctx.sessions[key].outbox.lock().reply(response));
    }
}

fn idle_error() -> StreamError {
    let message = "The stream had no part or keepalive within its idle timeout.";
    StreamError::new(ErrorName::IdleTimeout, message)
}

/// Proposes an end that the client did not ask for. It carries no producer epoch, so it is never fenced.
/// If the stream is closing, that cause replaces `error`.
fn propose_end(ctx: &mut LiveContext, open: &OpenStream, error: StreamError) {
    let change = StreamChange::End {
        error: open.closing_error().or(Some(error)),
        start_offset: Some(open.start_offset),
    };
    let streamed = Streamed {
        stream: Arc::clone(&open.stream),
        number: open.next_number,
        change,
    };
    end_queue::push(ctx, streamed);
}
