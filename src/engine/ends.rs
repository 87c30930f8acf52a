//! Logs and counts the ends of a hub's sessions, with throttled warnings for slow clients and evictions.

use std::sync::Arc;
use std::time::Instant;

use oncewire_protocol::hub::SessionEnded;
use oncewire_protocol::log::EndReason;
use oncewire_protocol::wire::HubName;

use super::recent_ends::RecentEnds;
use crate::telemetry::{Counters, Episode, Reason as _, SessionEnd};

/// Reports ended sessions. Shared by a hub's shards.
pub(super) struct Ends {
    hub: HubName,
    counters: Arc<Counters>,
    overflow: Episode,
    rollback: Episode,
    /// The log throttle for evictions. It is process-wide, like the memory budget.
    shedding: Episode,
    recent: RecentEnds,
}

impl Ends {
    pub(super) fn new(hub: HubName, counters: Arc<Counters>, shedding: Episode, recent: RecentEnds) -> Self {
        let overflow = Episode::new("sessions ended since their outbox was full", format!("hub {hub}"));
        let rollback = Episode::new("sessions ended for an unknown sequence id", format!("hub {hub}"));
        Self { hub, counters, overflow, rollback, shedding, recent }
    }

    pub(super) fn hub(&self) -> &HubName {
        &self.hub
    }

    pub(super) fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Logs a failed resume check. Any client can cause one, so it must not affect the hub.
    pub(super) fn warn_of_rollback(&self) {
        if self.rollback.is_news(Instant::now()) {
            tracing::warn!(
                hub = %self.hub,
                "a session is ended: its client acknowledged a sequence id that the log never assigned. \
                 Either the storage was rolled back and acknowledged messages are lost, or the client is \
                 faulty"
            );
        }
    }

    pub(super) fn tell(&self, ended: &SessionEnded) {
        let SessionEnded { connection_id, user_id, reason } = ended;
        let (end, closed_by) = cause(*reason);
        self.counters.sessions_ended.count(end);
        self.recent.add(&self.hub, ended, end);
        let (hub, reason) = (&self.hub, end.text());
        let user = user_id.as_ref().map(|user| user.as_str());
        tracing::debug!(%hub, %connection_id, user, reason, closed_by, "session ended");
        let now = Instant::now();
        match end {
            SessionEnd::OutboxFull if self.overflow.is_news(now) => tracing::warn!(
                %hub, %connection_id, user,
                "a session is ended: more than outbox_messages_max or outbox_bytes_max waits for its client, which reads \
                 or acknowledges too slowly"
            ),
            SessionEnd::Shed if self.shedding.is_news(now) => tracing::warn!(
                %hub, %connection_id, user,
                "a session is ended: message_memory_bytes_max is reached, and its user, address or hub holds \
                 the most"
            ),
            _ => {}
        }
    }
}

/// Returns the metric label for an end reason, and the party that ended the session.
fn cause(reason: Option<EndReason>) -> (SessionEnd, &'static str) {
    match reason {
        Some(EndReason::ClientClosed) => (SessionEnd::ClientClosed, "client"),
        Some(EndReason::ProtocolViolation) => (SessionEnd::ProtocolViolation, "gateway"),
        Some(EndReason::OutboxFull) => (SessionEnd::OutboxFull, "gateway"),
        Some(EndReason::Expired) => (SessionEnd::Expired, "gateway"),
        Some(EndReason::Shed) => (SessionEnd::Shed, "gateway"),
        Some(EndReason::ClosedByApplication) => (SessionEnd::ClosedByApplication, "application"),
        Some(EndReason::Stopped) => (SessionEnd::Stopped, "gateway"),
        None => (SessionEnd::Restarted, "gateway"),
    }
}
