//! Checks that a resume gives a session its whole retention again (R10).
//!
//! Clients can't check that. Where the retention is short, they must expect to lose their sessions. Where it is long,
//! faults have usually ended before a wrong timer fires.

use std::collections::{BTreeMap, BTreeSet};

use oncewire_core::hub::HubConfig;
use oncewire_core::log::{Body, EndReason, Record, SessionRecord, Time};
use oncewire_protocol::wire::ConnectionId;

/// The resumes that one hub has accepted in one process. All times are that hub's.
#[derive(Default)]
pub struct Resumes {
    last_resumed_at: BTreeMap<ConnectionId, Time>,
    /// The sessions that the hub was told to end for their user's limit. The log calls that an expiry too.
    displaced: BTreeSet<ConnectionId>,
}

impl Resumes {
    pub fn note_resumed(&mut self, id: ConnectionId, now: Time) {
        self.last_resumed_at.insert(id, now);
    }

    pub fn note_displaced(&mut self, id: ConnectionId) {
        self.displaced.insert(id);
    }

    /// Describes the violation if `record`, which the hub appends, lets a session expire too soon after its last resume.
    pub fn find_early_expiry(&self, record: &Record, settings: &HubConfig) -> Option<String> {
        let Body::Session(SessionRecord::Ended { reason, .. }) = &record.body else {
            return None;
        };
        let id = record.body.connection_id()?;
        if *reason != EndReason::Expired || self.displaced.contains(id) {
            return None;
        }
        let resumed_at = *self.last_resumed_at.get(id)?;
        if record.time <= resumed_at {
            // The hub decided on this end before the resume, and only appends it now.
            return None;
        }
        // The client may have closed its socket without a code, which shortens the retention.
        let retention_seconds = settings
            .session_retention_seconds
            .min(settings.retention_after_close_seconds);
        if record.time >= resumed_at.plus_seconds(retention_seconds.into()) {
            return None;
        }
        let after_ms = record.time.0 - resumed_at.0;
        Some(format!(
            "{id} expired {after_ms} ms after a resume, with a retention of {retention_seconds} s"
        ))
    }
}
