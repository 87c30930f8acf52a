//! Logs and counts ended sessions, and keeps the most recent ones in memory for operators.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use oncewire_core::hub::SessionEnded;
use oncewire_core::log::{EndReason, Time};
use oncewire_protocol::wire::{ConnectionId, HubName};
use parking_lot::Mutex;

use crate::engine::EngineState;
use crate::engine::clock::BootClock;
use crate::telemetry::{
    Counters, LabelValue as _, LogThrottle, SessionEnd, truncate_with_ellipsis,
};

/// The maximum number of ended sessions kept for each end reason. The limit is per reason so that common
/// reasons do not push out rare ones.
const ENDS_PER_REASON_MAX: usize = 100;
/// The most lines about undelivered messages that one hub logs in a `LOSS_PERIOD`.
const LOSS_LINES_MAX: usize = 10;
const LOSS_PERIOD: Duration = Duration::from_secs(60);
/// User ids, which have no length limit of their own, are truncated to this many bytes for display.
pub const USER_BYTES_SHOWN_MAX: usize = 256;

/// A session that has ended.
#[derive(Debug, Clone)]
pub struct EndedSession {
    /// The time at which the session ended, by [`Engine::now`](crate::engine::Engine::now).
    pub ended_at: Time,
    /// The session's hub.
    pub hub: HubName,
    /// The session's connection id.
    pub connection_id: ConnectionId,
    /// The session's user id, truncated to [`USER_BYTES_SHOWN_MAX`].
    pub user: Option<String>,
    /// The reason that the session ended.
    pub reason: SessionEnd,
    /// See [`SessionEnded::undelivered`].
    pub undelivered: u64,
}

/// Recently ended sessions, newest first, keyed by the index of their reason. Clones share the lists.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecentSessionEnds(Arc<Mutex<BTreeMap<usize, VecDeque<EndedSession>>>>);

impl RecentSessionEnds {
    fn add(&self, hub: &HubName, ended: &SessionEnded, reason: SessionEnd, now: Time) {
        let user = ended
            .user_id
            .as_ref()
            .map(|id| truncate_with_ellipsis(id.as_str(), USER_BYTES_SHOWN_MAX));
        let hub = hub.clone();
        let connection_id = ended.connection_id.clone();
        let entry = EndedSession {
            ended_at: now,
            hub,
            connection_id,
            user,
            reason,
            undelivered: ended.undelivered,
        };
        let mut by_reason = self.0.lock();
        let entries = by_reason.entry(reason.index()).or_default();
        entries.truncate(ENDS_PER_REASON_MAX - 1);
        entries.push_front(entry);
    }

    pub(crate) fn snapshot(&self) -> Vec<EndedSession> {
        self.0.lock().values().flatten().cloned().collect()
    }
}

/// Limits the lines about undelivered messages. A [`LogThrottle`] would name only one session for as long as sessions
/// keep expiring, which is normal in a large hub.
#[derive(Debug, Default)]
struct LossLines {
    /// The times of the lines in the last `LOSS_PERIOD`, oldest first.
    logged_at: VecDeque<Instant>,
    /// The number of lines that were left out since the last one.
    skipped: u64,
}

impl LossLines {
    /// Returns `None` if a line must be left out. Otherwise returns how many were left out before it.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        self.logged_at.retain(|time| now < *time + LOSS_PERIOD);
        if self.logged_at.len() >= LOSS_LINES_MAX {
            self.skipped += 1;
            return None;
        }
        self.logged_at.push_back(now);
        Some(std::mem::take(&mut self.skipped))
    }
}

/// Reports a hub's ended sessions.
pub(crate) struct SessionEndReporter {
    hub: HubName,
    counters: Arc<Counters>,
    overflow_throttle: LogThrottle,
    rollback_throttle: LogThrottle,
    /// The log throttle for evictions. It is process-wide, like the memory budget.
    eviction_throttle: LogThrottle,
    loss_lines: LossLines,
    recent_ends: RecentSessionEnds,
    clock: BootClock,
}

impl SessionEndReporter {
    pub(crate) fn new(hub: &HubName, engine: &EngineState) -> Self {
        let throttle = |description| LogThrottle::new(description, format!("hub {hub}"));
        Self {
            hub: hub.clone(),
            counters: Arc::clone(&engine.counters),
            overflow_throttle: throttle("sessions ended because their outbox was full"),
            rollback_throttle: throttle("sessions ended for an unknown sequence id"),
            eviction_throttle: engine.eviction_throttle.clone(),
            loss_lines: LossLines::default(),
            recent_ends: engine.recent_ends.clone(),
            clock: engine.clock.clone(),
        }
    }

    /// Logs a throttled warning that a client acknowledged a sequence id that was never assigned (R12). Any
    /// client can send such an ack, so the ack ends only that session and is not taken as proof that the log
    /// was rolled back.
    pub(crate) fn warn_of_rollback(&self) {
        if self.rollback_throttle.should_log(Instant::now()) {
            tracing::warn!(
                hub = %self.hub,
                "a session is ended: its client acknowledged a sequence id that the log never assigned. \
                 Either the storage was rolled back and acknowledged messages are lost, or the client is \
                 faulty"
            );
        }
    }

    /// Counts and logs an ended session, and adds it to the recently ended sessions.
    pub(crate) fn report(&mut self, ended: &SessionEnded) {
        let SessionEnded {
            connection_id,
            user_id,
            reason,
            undelivered,
        } = ended;
        let (label, closed_by) = classify_end(*reason);
        self.counters.sessions_ended.inc(label);
        self.recent_ends
            .add(&self.hub, ended, label, self.clock.now());
        let hub = &self.hub;
        let reason = label.as_str();
        let user = user_id.as_ref().map(|user| user.as_str());
        tracing::debug!(%hub, %connection_id, user, reason, closed_by, "session ended");
        let now = Instant::now();
        let is_asked_for = closed_by != "gateway";
        if *undelivered > 0
            && !is_asked_for
            && let Some(skipped_lines) = self.loss_lines.admit(now)
        {
            let user = user.map(|user| truncate_with_ellipsis(user, USER_BYTES_SHOWN_MAX));
            tracing::info!(
                %hub, %connection_id, user, reason, undelivered, skipped_lines,
                "a session has ended with undelivered messages"
            );
        }
        match label {
            SessionEnd::OutboxFull if self.overflow_throttle.should_log(now) => tracing::warn!(
                %hub, %connection_id, user,
                "a session is ended: its outbox exceeds outbox_messages_max or outbox_bytes_max, because its \
                 client reads or acknowledges too slowly"
            ),
            SessionEnd::Evicted if self.eviction_throttle.should_log(now) => tracing::warn!(
                %hub, %connection_id, user,
                "a session is ended: message_memory_bytes_max is reached, and its user, address or hub holds \
                 the most"
            ),
            _ => {}
        }
    }
}

/// Returns the metric label for an end reason, and the party that ended the session. A `reason` of `None`
/// means that the session was ended by a gateway's stop or restart, or by a restore from a backup.
fn classify_end(reason: Option<EndReason>) -> (SessionEnd, &'static str) {
    match reason {
        Some(EndReason::ClientClosed) => (SessionEnd::ClientClosed, "client"),
        Some(EndReason::ProtocolViolation) => (SessionEnd::ProtocolViolation, "gateway"),
        Some(EndReason::OutboxFull) => (SessionEnd::OutboxFull, "gateway"),
        Some(EndReason::Expired) => (SessionEnd::Expired, "gateway"),
        Some(EndReason::Evicted) => (SessionEnd::Evicted, "gateway"),
        Some(EndReason::ClosedByApplication) => (SessionEnd::ClosedByApplication, "application"),
        Some(EndReason::Stopped) => (SessionEnd::Stopped, "gateway"),
        Some(EndReason::TokenRevoked) => (SessionEnd::TokenRevoked, "application"),
        Some(EndReason::TokenExpired) => (SessionEnd::TokenExpired, "gateway"),
        None => (SessionEnd::Restarted, "gateway"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_beyond_the_limit_are_counted_in_the_next_one() {
        let mut lines = LossLines::default();
        let start = Instant::now();
        for _ in 0..LOSS_LINES_MAX {
            assert_eq!(lines.admit(start), Some(0));
        }
        assert_eq!(lines.admit(start), None);
        assert_eq!(lines.admit(start + LOSS_PERIOD / 2), None);
        assert_eq!(lines.admit(start + LOSS_PERIOD), Some(2));
        assert_eq!(lines.admit(start + LOSS_PERIOD), Some(0));
    }
}
