//! Applies bulk records in batches, so that other work is served in between (R15).
//!
//! Adding many sessions to groups, removing them or closing them in one go would block the shard. No other
//! record is applied between batches, and the bulk record counts as applied only after its last batch.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::scheduler::{INDEXING_STEPS, LOOKUP_STEPS};
use super::{SessionKey, Shard};
use crate::log::{Body, Offset, Record};
use crate::wire::GroupName;

/// A partially applied bulk record.
#[derive(Debug)]
pub struct BulkApply {
    pub(super) record: Arc<Record>,
    /// The last offset applied before this record.
    pub(super) previous_offset: Option<Offset>,
    /// The sessions not yet processed.
    recipients: std::vec::IntoIter<SessionKey>,
    /// The current session, and the groups that it has yet to join or leave.
    current: Option<(SessionKey, std::vec::IntoIter<GroupName>)>,
    /// The record's groups.
    groups: BTreeSet<GroupName>,
}

impl BulkApply {
    /// Starts applying a bulk record, taking the sessions from `recipients`. Returns `None` for other records.
    pub(super) fn start(
        record: &Arc<Record>,
        previous_offset: Option<Offset>,
        recipients: &mut Vec<SessionKey>,
    ) -> Option<Self> {
        let groups = match &record.body {
            Body::Added { groups, .. } | Body::Removed { groups, .. } => groups.iter().cloned().collect(),
            Body::Closed { .. } => BTreeSet::new(),
            _ => return None,
        };
        let recipients = std::mem::take(recipients);
        Some(Self {
            record: Arc::clone(record),
            previous_offset,
            recipients: recipients.into_iter(),
            current: None,
            groups,
        })
    }
}

impl Shard {
    /// Continues applying a bulk record until `steps` runs out. Returns true when it is complete.
    pub(super) fn advance_bulk(&mut self, bulk: &mut BulkApply, steps: &mut usize) -> bool {
        let is_add = matches!(bulk.record.body, Body::Added { .. });
        loop {
            let Some((key, groups)) = &mut bulk.current else {
                let Some(key) = bulk.recipients.next() else { return true };
                let groups = self.groups_to_change(key, bulk, is_add);
                *steps = steps.saturating_sub(1 + LOOKUP_STEPS * groups.len());
                bulk.current = Some((key, groups.into_iter()));
                continue;
            };
            let key = *key;
            while *steps > 0
                && let Some(group) = groups.next()
            {
                if is_add {
                    self.add_member(key, &group)
                } else {
                    self.remove_member(key, &group)
                }
                *steps = steps.saturating_sub(std::mem::take(&mut self.scheduler.steps_used));
            }
            if groups.len() > 0 {
                return false;
            }
            bulk.current = None;
            if let Body::Closed { reason, notify_disconnected: takes_disconnected, .. } = &bulk.record.body {
                self.close_session(key, reason, *takes_disconnected);
                *steps = steps.saturating_sub(INDEXING_STEPS);
            }
            if *steps == 0 && bulk.recipients.len() > 0 {
                return false;
            }
        }
    }

    /// Returns the groups that the record makes this session join or leave.
    fn groups_to_change(&self, key: SessionKey, bulk: &BulkApply, is_add: bool) -> Vec<GroupName> {
        let Some(session) = self.sessions.get(key) else { return Vec::new() };
        let (current_groups, record_groups) = (&session.groups, &bulk.groups);
        if is_add {
            return record_groups.iter().filter(|group| !current_groups.contains(*group)).cloned().collect();
        }
        if record_groups.is_empty() {
            return current_groups.iter().cloned().collect();
        }
        current_groups.intersection(record_groups).into_iter().cloned().collect()
    }
}
