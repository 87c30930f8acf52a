//! Checks the joins of a batch against the limits on a session's groups.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::session::Session;
use crate::session::{Charge, Memberships, MemoryBudget, member_metadata_bytes, membership_bytes};
use crate::wire::limits::GROUP_NAMES_BYTES_MAX;
use crate::wire::{AckError, ErrorName, GroupName, Metadata};

/// The changes that the requests validated so far for a session's next batch make to its groups.
pub struct PendingGroups {
    /// The groups that the batch joins (`true`) or leaves (`false`).
    changes: BTreeMap<GroupName, bool>,
    /// The number of groups, with the changes.
    len: usize,
    /// The total length of the group names, with the changes, in bytes.
    name_bytes: usize,
    /// Memory reserved for the joins so far.
    pub reservation: Option<Charge>,
}

impl PendingGroups {
    pub fn new(applied: &Memberships) -> Self {
        Self {
            changes: BTreeMap::new(),
            len: applied.len(),
            name_bytes: applied.name_bytes(),
            reservation: None,
        }
    }

    /// Returns true if `session` will be in `group`.
    pub fn contains(&self, session: &Session, group: &GroupName) -> bool {
        match self.changes.get(group) {
            Some(is_joined) => *is_joined,
            None => session.groups.contains(group),
        }
    }

    /// Adds a group and reserves its memory. Fails if the groups would be more than `groups_max`, their names too
    /// long in total, or if memory is short. Joining a group again needs only the memory for `metadata`.
    pub fn join(
        &mut self,
        session: &Session,
        group: &GroupName,
        metadata: &Metadata,
        groups_max: usize,
        budget: &Arc<MemoryBudget>,
    ) -> Result<(), AckError> {
        let metadata_bytes = member_metadata_bytes(group, metadata);
        if self.contains(session, group) {
            return self.reserve(session, metadata_bytes, budget);
        }
        if self.len >= groups_max {
            return Err(too_many_groups_error(groups_max));
        }
        let name_bytes = self.name_bytes + group.as_str().len();
        if name_bytes > GROUP_NAMES_BYTES_MAX {
            return Err(group_names_too_long_error());
        }
        self.reserve(session, membership_bytes(group) + metadata_bytes, budget)?;
        self.changes.insert(group.clone(), true);
        self.len += 1;
        self.name_bytes = name_bytes;
        Ok(())
    }

    pub fn leave(&mut self, session: &Session, group: &GroupName) {
        if self.contains(session, group) {
            self.changes.insert(group.clone(), false);
            self.len -= 1;
            self.name_bytes -= group.as_str().len();
        }
    }

    /// Reserves memory for `session` until the batch is resolved. Fails if memory is short.
    pub fn reserve(
        &mut self,
        session: &Session,
        bytes: usize,
        budget: &Arc<MemoryBudget>,
    ) -> Result<(), AckError> {
        if bytes == 0 {
            return Ok(());
        }
        let account = budget.account(session.principal());
        let added = budget
            .reserve(account, bytes)
            .ok_or_else(low_memory_error)?;
        match &mut self.reservation {
            Some(reservation) => reservation.set(reservation.amount() + added.amount()),
            None => self.reservation = Some(added),
        }
        Ok(())
    }
}

/// Returns the error for a join that the memory budget refuses. The client may retry with the same ack id.
fn low_memory_error() -> AckError {
    let message = "The gateway is short of memory: no group can be joined now.";
    AckError::new(ErrorName::InternalServerError, message)
}

fn too_many_groups_error(groups_max: usize) -> AckError {
    AckError {
        name: ErrorName::BadRequest,
        message: format!(
            "The connection is already in {groups_max} groups, the most that the gateway allows."
        ),
    }
}

fn group_names_too_long_error() -> AckError {
    let message = format!(
        "The names of the connection's groups would take more than {GROUP_NAMES_BYTES_MAX} bytes, the most that the \
         gateway allows."
    );
    AckError::new(ErrorName::BadRequest, message)
}
