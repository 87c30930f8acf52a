//! Logs and counts the ends of a hub's sessions, with throttled warnings for slow clients and evictions.

use std::sync::Arc;
use std::time::Instant;

use oncewire_protocol::hub::SessionEnded;
use oncewire_protocol::log::EndReason;
use oncewire_protocol::wire::HubName;

use super::recent_ends::RecentSessionEnds;
use crate::telemetry::{Counters, LabelValue as _, LogThrottle, SessionEnd};

/// Reports ended sessions. Shared by a hub's shards.
pub(super) struct SessionEndReporter {
    hub: HubName,
    counters: Arc<Counters>,
    overflow_throttle: LogThrottle,
    rollback_throttle: LogThrottle,
    /// The log throttle for evictions. It is process-wide, like the memory budget.
    eviction_throttle: LogThrottle,
    recent_ends: RecentSessionEnds,
}

impl SessionEndReporter {
    pub(super) fn new(
        hub: HubName,
        counters: Arc<Counters>,
        eviction_throttle: LogThrottle,
        recent_ends: RecentSessionEnds,
    ) -> Self {
        let overflow_throttle =
            LogThrottle::new("sessions ended since their outbox was full", format!("hub {hub}"));
        let rollback_throttle =
            LogThrottle::new("sessions ended for an unknown sequence id", format!("hub {hub}"));
        Self { hub, counters, overflow_throttle, rollback_throttle, eviction_throttle, recent_ends }
    }

    pub(super) fn hub(&self) -> &HubName {
        &self.hub
    }

    pub(super) fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Logs a failed resume check. Any client can cause one, so it must not affect the hub.
    pub(super) fn warn_of_rollback(&self) {
        if self.rollback_throttle.should_log(Instant::now()) {
            tracing::warn!(
                hub = %self.hub,
                "a session is ended: its client acknowledged a sequence id that the log never assigned. \
                 Either the storage was rolled back and acknowledged messages are lost, or the client is \
                 faulty"
            );
        }
    }

    pub(super) fn report(&self, ended: &SessionEnded) {
        let SessionEnded { connection_id, user_id, reason } = ended;
        let (label, closed_by) = classify_end(*reason);
        self.counters.sessions_ended.inc(label);
        self.recent_ends.add(&self.hub, ended, label);
        let (hub, reason) = (&self.hub, label.as_str());
        let user = user_id.as_ref().map(|user| user.as_str());
        tracing::debug!(%hub, %connection_id, user, reason, closed_by, "session ended");
        let now = Instant::now();
        match label {
            SessionEnd::OutboxFull if self.overflow_throttle.should_log(now) => tracing::warn!(
                %hub, %connection_id, user,
                "a session is ended: more than outbox_messages_max or outbox_bytes_max waits for its client, which reads \
                 or acknowledges too slowly"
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

/// Returns the metric label for an end reason, and the party that ended the session.
fn classify_end(reason: Option<EndReason>) -> (SessionEnd, &'static str) {
    match reason {
        Some(EndReason::ClientClosed) => (SessionEnd::ClientClosed, "client"),
        Some(EndReason::ProtocolViolation) => (SessionEnd::ProtocolViolation, "gateway"),
        Some(EndReason::OutboxFull) => (SessionEnd::OutboxFull, "gateway"),
        Some(EndReason::Expired) => (SessionEnd::Expired, "gateway"),
        Some(EndReason::Evicted) => (SessionEnd::Evicted, "gateway"),
        Some(EndReason::ClosedByApplication) => (SessionEnd::ClosedByApplication, "application"),
        Some(EndReason::Stopped) => (SessionEnd::Stopped, "gateway"),
        None => (SessionEnd::Restarted, "gateway"),
    }
}
