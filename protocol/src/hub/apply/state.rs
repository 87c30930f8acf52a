//! The hub-wide state of the fold, and the validation that precedes each record's effect.
//!
//! This state depends only on the log, so it is the same in every shard and on every gateway. It contains no
//! sessions, so duplicate ack ids are detected by the session's shard instead.

use super::verdict::{IgnoreReason, Verdict};
use crate::hub::features::dedup::window::RequestWindow;
use crate::hub::features::dedup::{Dedup, StoredPages};
use crate::hub::ownership::nodes::Nodes;
use crate::log::{Body, BootId, HubCheckpoint, Offset, Record, Time};

/// The hub-wide part of the fold.
#[derive(Debug, Default)]
pub struct HubState {
    applied: Option<Offset>,
    applied_bytes: u64,
    time: Time,
    /// The record keys and application requests seen so far, for detecting duplicates (R8).
    dedup: Dedup,
    /// The boots that share the log. Empty if the log is not shared.
    nodes: Nodes,
}

impl HubState {
    /// Restores the state from the hub part of a checkpoint taken at `applied`. `pages` holds the remembered
    /// application requests, which a checkpoint stores separately. Returns `None` if a page is missing or too
    /// short.
    pub fn restore(applied: Offset, stored: &HubCheckpoint, pages: &StoredPages) -> Option<Self> {
        let (dedup, nodes) = (Dedup::restore(stored, pages)?, Nodes::restore(&stored.nodes));
        Some(Self { applied: Some(applied), applied_bytes: 0, time: stored.time, dedup, nodes })
    }

    /// Returns the state as the hub part of a checkpoint. The chunk offsets and chunk hashes are left empty,
    /// and the pages of remembered requests are not included.
    pub fn to_checkpoint(&self) -> HubCheckpoint {
        let (proposers, requests) = self.dedup.to_checkpoint();
        let (time, nodes) = (self.time, self.nodes.to_checkpoint());
        let (chunk_offsets, chunk_hashes) = (Vec::new(), Vec::new());
        HubCheckpoint { time, proposers, requests, chunk_offsets, chunk_hashes, nodes }
    }

    /// Returns the offset of the last validated record.
    pub fn applied(&self) -> Option<Offset> {
        self.applied
    }

    /// Returns the approximate bytes of the records validated since this state was created or restored.
    pub fn applied_bytes(&self) -> u64 {
        self.applied_bytes
    }

    /// Returns the hub's time: the latest record timestamp so far, not counting records of gone boots or an
    /// ignored `NodeStarted`. It never decreases, even with clock skew.
    pub fn time(&self) -> Time {
        self.time
    }

    /// Returns the deduplication window for application requests.
    pub fn requests(&self) -> &RequestWindow {
        self.dedup.requests()
    }

    /// Returns the gateways that share the log.
    pub fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    /// Returns true if several gateways may write the log.
    pub fn is_shared(&self) -> bool {
        !self.nodes.is_empty()
    }

    /// Returns the boot that is gone if `record` takes effect: the one that a `NodeGone` names, or the
    /// previous boot of the gateway that a `NodeStarted` names. Returns `None` for other records, or if that
    /// boot is not a current member of the shared log.
    pub fn boot_ended_by(&self, record: &Record) -> Option<BootId> {
        if let Body::NodeStarted(started) = &record.body {
            return self.nodes.live_boot_of(&started.node);
        }
        let Body::NodeGone(gone) = &record.body else { return None };
        self.nodes.is_live(gone.boot).then_some(gone.boot)
    }

    /// Returns true if the record at `offset` has already been validated.
    pub fn is_validated(&self, offset: Offset) -> bool {
        self.applied.is_some_and(|applied| offset <= applied)
    }

    /// Validates the next record of the log, and updates the hub's time, the boots that share the log and the
    /// deduplication state. `applied` and `applied_bytes` advance even if the record is ignored.
    pub fn validate(&mut self, offset: Offset, record: &Record) -> Verdict {
        self.applied = Some(offset);
        self.applied_bytes += record.encoded_bytes() as u64;
        let boot = record.key.append.boot;
        let ended_boot = self.boot_ended_by(record);
        if let Body::NodeStarted(started) = &record.body {
            if !self.nodes.start(offset, boot, started) {
                return Verdict::Ignored(IgnoreReason::ConditionFailed);
            }
        } else if self.is_shared() && !self.nodes.is_live(boot) {
            return Verdict::Ignored(IgnoreReason::GoneBoot);
        }
        self.time = self.time.max(record.time);
        if let Err(reason) = self.dedup.validate(record, self.time, self.is_shared()) {
            return Verdict::Ignored(reason);
        }
        if let Body::NodeGone(gone) = &record.body
            && !self.nodes.end(offset, gone.boot)
        {
            return Verdict::Ignored(IgnoreReason::ConditionFailed);
        }
        if let Some(ended_boot) = ended_boot {
            self.dedup.remove_boot(ended_boot);
        }
        if let Body::Booted { .. } = record.body {
            self.dedup.retain_boot(boot);
        }
        Verdict::TakesEffect
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{AppendKey, IdempotencyKey, Key, RequestDigest};

    fn record(time: u64, counter: u64, request: Option<u128>) -> Record {
        let boot = AppendKey { boot: BootId(1), shard: 0, counter, resolved_below: 0 };
        let request = request.map(|id| IdempotencyKey {
            digest: RequestDigest { id, fingerprint: 0 },
            window_seconds: 1,
            window_size: 10,
            is_strict: false,
            first_sent_at: None,
        });
        let body = Body::Notified { connection_ids: Vec::new() };
        Record { key: Key { append: boot, ack: None, request }, time: Time(time), sequence_ack: None, body }
    }

    #[test]
    fn time_never_decreases_whatever_the_record_timestamps() {
        let mut state = HubState::default();
        assert_eq!(state.validate(Offset(0), &record(500, 1, Some(1))), Verdict::TakesEffect);
        assert_eq!(state.validate(Offset(1), &record(20, 2, Some(2))), Verdict::TakesEffect);
        assert_eq!(state.time(), Time(500));
        // Remembered as of 500, not of 20.
        state.validate(Offset(2), &record(1_400, 3, None));
        let duplicate_request = Verdict::Ignored(IgnoreReason::DuplicateRequest(None));
        assert_eq!(state.validate(Offset(3), &record(1_400, 4, Some(2))), duplicate_request);
    }

    #[test]
    fn a_duplicate_append_is_distinguished_from_a_duplicate_request() {
        let mut state = HubState::default();
        assert_eq!(state.validate(Offset(0), &record(1, 1, Some(1))), Verdict::TakesEffect);
        let duplicate_append = Verdict::Ignored(IgnoreReason::DuplicateAppend);
        assert_eq!(state.validate(Offset(1), &record(1, 1, Some(1))), duplicate_append);
        let duplicate_request = Verdict::Ignored(IgnoreReason::DuplicateRequest(None));
        assert_eq!(state.validate(Offset(2), &record(1, 2, Some(1))), duplicate_request);
        assert_eq!((state.applied(), state.is_validated(Offset(3))), (Some(Offset(2)), false));
    }
}
