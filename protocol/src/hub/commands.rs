//! Commands from the application. Each is validated, appended, and answered once its record is applied.
//!
//! A request with an idempotency key is executed once. Executed requests are in the request window, and those
//! being appended are in the pending set. A duplicate of a pending request waits for its outcome (R7, R8).
//! For a repeatable request, a refusal is appended too, so that retries get the same response even if
//! sessions have changed.

use std::collections::BTreeSet;

use super::lifecycle::Purpose;
use super::request_window::{Lookup, entries_with_id};
use super::{CommandError, CommandId, Output, SessionKey, Shard};
use crate::log::{Audience, Body, IdempotencyKey, Permission, Refusal, Selection, Sent, Time};
use crate::session::{
    Account, PermissionError, Principal, Reservation, group_name_bytes, membership_bytes, rule_bytes,
};
use crate::wire::limits::GROUP_NAMES_BYTES_MAX;
use crate::wire::{ConnectionId, GroupName};

/// The maximum number of memberships (sessions times groups) that one request may add. Applying this many
/// takes about a second, during which the hub's other records wait.
pub const MEMBERSHIPS_PER_REQUEST_MAX: usize = 1_000_000;

/// A request from the application.
#[derive(Debug)]
pub struct Command {
    /// The id that the driver assigned to the command.
    pub id: CommandId,
    /// The key for detecting duplicates. Without one, the command is always treated as new.
    pub idempotency_key: Option<IdempotencyKey>,
    /// The operation to perform.
    pub action: Action,
}

/// The operation that a command performs.
#[derive(Debug, Clone)]
pub enum Action {
    /// Send a message.
    Send(Sent),
    /// Add sessions to groups. If the audience is a single connection, it must exist.
    Add {
        /// The sessions.
        selection: Selection,
        /// The groups to join. Not empty.
        groups: Vec<GroupName>,
    },
    /// Remove sessions from groups.
    Remove {
        /// The sessions.
        selection: Selection,
        /// The groups to leave. Empty means all groups.
        groups: Vec<GroupName>,
    },
    /// Close sessions.
    Close {
        /// The sessions.
        selection: Selection,
        /// The reason sent to the clients.
        reason: String,
    },
    /// Grant or revoke a permission.
    ChangeRule {
        /// The session.
        connection_id: ConnectionId,
        /// The permission to change.
        permission: Permission,
        /// The group that the rule applies to, matched literally.
        group: GroupName,
        /// True to grant, false to revoke.
        allow: bool,
    },
    /// Refuse the request, as already decided by the caller. A duplicate still gets its original outcome.
    Refuse(Refusal),
}

/// The outcome of a successful command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The command was executed.
    Executed,
    /// The command was a duplicate and changed nothing.
    Duplicate,
}

impl Shard {
    pub(super) fn command(&mut self, now: Time, command: Command) {
        let Command { id: command, idempotency_key, action } = command;
        if !self.is_live {
            return self.complete_command(command, Err(CommandError::Unavailable));
        }
        if let Some(key) = &idempotency_key {
            if let Some(duplicates) = self.pending_requests.get_mut(&key.digest) {
                return duplicates.push(command);
            }
            let is_strict = key.is_strict || key.is_repeatable();
            let has_other_pending =
                || entries_with_id(&self.pending_requests, key.digest.id).next().is_some();
            let outcome = match self.state.requests().look_up(key, self.proposer.last_time().max(now)) {
                Lookup::Duplicate(None) => Some(Ok(CommandOutcome::Duplicate)),
                Lookup::Duplicate(Some(refusal)) => Some(Err(refusal.into())),
                Lookup::IdConflict if is_strict => Some(Err(CommandError::IdConflict)),
                Lookup::OutcomeUnknown => Some(Err(CommandError::OutcomeUnknown)),
                Lookup::New | Lookup::IdConflict if is_strict && has_other_pending() => {
                    Some(Err(CommandError::IdConflict))
                }
                Lookup::New | Lookup::IdConflict => None,
            };
            if let Some(outcome) = outcome {
                return self.complete_command(command, outcome);
            }
        }
        let reservation = match self.reserve_for(&action) {
            Ok(reservation) => reservation,
            Err(error) => return self.complete_command(command, Err(error)),
        };
        let refusal = self.validate_action(&action).err();
        let body = match (refusal, &idempotency_key) {
            (None, _) => action.into_body(self.notify_disconnected && self.notifications.has_capacity()),
            (Some(refusal), Some(key)) if key.is_repeatable() => Body::Refused(refusal),
            (Some(refusal), _) => return self.complete_command(command, Err(refusal.into())),
        };
        if let Some(key) = &idempotency_key {
            self.pending_requests.insert(key.digest, Vec::new());
        }
        self.propose(now, body, idempotency_key, Purpose::Command { command, _memory: reservation });
    }

    /// Reserves memory for the session state that an action adds. A revocation is never refused for lack of
    /// memory.
    fn reserve_for(&self, action: &Action) -> Result<Option<Reservation>, CommandError> {
        let (account, bytes) = match action {
            Action::Add { selection, groups } => {
                (self.account_for(&selection.audience), self.check_memberships(selection, groups)?)
            }
            Action::ChangeRule { connection_id, group, allow: true, .. } => {
                (self.account_for(&Audience::Connection(connection_id.clone())), rule_bytes(group))
            }
            _ => return Ok(None),
        };
        self.budget.reserve(account, bytes).map(Some).ok_or(CommandError::Unavailable)
    }

    /// Returns the account that pays for a command: the audience's if that is a single principal, or else the
    /// application's.
    fn account_for(&self, audience: &Audience) -> Account {
        self.budget.account(match audience {
            Audience::Connection(id) => self.live_session(id).map(|key| self.sessions[key].principal()),
            Audience::User(user_id) => Some(Principal::user(user_id)),
            Audience::Group(_) | Audience::All => None,
        })
    }

    /// Answers a command, and any duplicates waiting for it, after its record was applied or definitely
    /// failed to append.
    pub(super) fn on_command_resolved(
        &mut self,
        command: CommandId,
        idempotency_key: Option<IdempotencyKey>,
        outcome: Result<CommandOutcome, CommandError>,
    ) {
        let duplicates = idempotency_key.and_then(|key| self.pending_requests.remove(&key.digest));
        self.complete_command(command, outcome);
        for duplicate in duplicates.into_iter().flatten() {
            self.complete_command(duplicate, outcome.map(|_| CommandOutcome::Duplicate));
        }
    }

    fn complete_command(&mut self, command: CommandId, outcome: Result<CommandOutcome, CommandError>) {
        self.outputs.push_back(Output::CommandDone { command, outcome });
    }

    /// Validates an action against the applied state (R4). Only this shard's sessions are considered.
    fn validate_action(&self, action: &Action) -> Result<(), Refusal> {
        match action {
            Action::Add { selection, groups } => {
                if let Audience::Connection(id) = &selection.audience
                    && self.live_session(id).is_none()
                {
                    return Err(Refusal::UnknownConnection);
                }
                self.check_group_limits(selection, groups)
            }
            Action::ChangeRule { connection_id, permission, group, allow } => {
                let key = self.live_session(connection_id).ok_or(Refusal::UnknownConnection)?;
                let pending = self.pending_rule_changes(connection_id, *permission);
                let permissions = &self.sessions[key].permissions;
                let result = permissions.check_change(*permission, group, *allow, pending);
                result.map_err(|PermissionError::TooManyRules| Refusal::TooManyRules)
            }
            Action::Refuse(refusal) => Err(*refusal),
            Action::Send(_) | Action::Remove { .. } | Action::Close { .. } => Ok(()),
        }
    }

    /// Returns true if the request with this key is in the deduplication window at `now`.
    pub fn is_duplicate_request(&self, key: &IdempotencyKey, now: Time) -> bool {
        matches!(self.state.requests().look_up(key, now), Lookup::Duplicate(_))
    }

    /// Checks that the selected sessions in this shard can join `groups`. The application's limit is twice
    /// the client's, so a client cannot make the request fail by joining many groups itself.
    ///
    /// # Errors
    /// Returns `TooManyGroups` if a session would exceed the limit on its number of groups or on the total
    /// length of their names.
    pub fn check_group_limits(&self, selection: &Selection, groups: &[GroupName]) -> Result<(), Refusal> {
        let requested: BTreeSet<&GroupName> = groups.iter().collect();
        let requested_bytes = group_name_bytes(requested.iter().copied());
        let groups_max = self.settings.groups_per_session_max.saturating_mul(2);
        let is_within_limits =
            |groups: usize, bytes: usize| groups <= groups_max && bytes <= 2 * GROUP_NAMES_BYTES_MAX;
        let exceeds_limits = |key: SessionKey| {
            let current_groups = &self.sessions[key].groups;
            if is_within_limits(
                current_groups.len() + requested.len(),
                current_groups.name_bytes() + requested_bytes,
            ) {
                return false;
            }
            if !is_within_limits(requested.len(), requested_bytes) {
                return true;
            }
            let already_joined = current_groups.intersection(&requested);
            let bytes = current_groups.name_bytes() + requested_bytes
                - group_name_bytes(already_joined.iter().copied());
            !is_within_limits(current_groups.len() + requested.len() - already_joined.len(), bytes)
        };
        if self.has_selected(selection, exceeds_limits) { Err(Refusal::TooManyGroups) } else { Ok(()) }
    }

    /// Checks that adding this shard's selected sessions to `groups` fits the per-request limit and the
    /// memory budget. Each shard checks its own share of both. Returns the number of bytes to reserve.
    ///
    /// # Errors
    /// Returns `TooManyMemberships` if the request is too large, and `Unavailable` if memory is short.
    pub fn check_memberships(
        &self,
        selection: &Selection,
        groups: &[GroupName],
    ) -> Result<usize, CommandError> {
        let shards = usize::from(self.id.count);
        let bytes_per_session = groups.iter().map(membership_bytes).sum::<usize>() * shards;
        // Sessions that are still opening precede this record in the log, so it may select them too.
        let opening_sessions = match selection.audience {
            Audience::Connection(_) => 0,
            _ => self.budget.local_sessions().saturating_sub(self.sessions.len()),
        };
        let account = self.account_for(&selection.audience);
        let check_count = |sessions: usize| {
            if sessions.saturating_mul(groups.len() * shards) > MEMBERSHIPS_PER_REQUEST_MAX {
                return Err(CommandError::TooManyMemberships);
            }
            let bytes = bytes_per_session.saturating_mul(sessions + opening_sessions);
            if self.budget.can_reserve(account, bytes) { Ok(bytes) } else { Err(CommandError::Unavailable) }
        };
        // Run the filter only near a limit, where an overestimate could take the last memory from others.
        match check_count(self.count_candidates(selection)) {
            Ok(bytes) if self.budget.has_capacity_for_state(bytes.saturating_mul(2)) => Ok(bytes),
            _ => check_count(self.count_selected(selection)),
        }
    }

    fn pending_rule_changes(&self, target_id: &ConnectionId, target_permission: Permission) -> usize {
        let is_matching_change = |body: &&Body| match body {
            Body::Granted { connection_id, permission, .. }
            | Body::Revoked { connection_id, permission, .. } => {
                connection_id == target_id && *permission == target_permission
            }
            _ => false,
        };
        self.proposals.values().map(|proposal| proposal.body()).filter(is_matching_change).count()
    }
}

impl Action {
    fn into_body(self, notify_disconnected: bool) -> Body {
        match self {
            Self::Send(sent) => Body::Sent(sent),
            Self::Add { selection, groups } => Body::Added { selection, groups },
            Self::Remove { selection, groups } => Body::Removed { selection, groups },
            Self::Close { selection, reason } => Body::Closed { selection, reason, notify_disconnected },
            Self::ChangeRule { connection_id, permission, group, allow: true } => {
                Body::Granted { connection_id, permission, group }
            }
            Self::ChangeRule { connection_id, permission, group, allow: false } => {
                Body::Revoked { connection_id, permission, group }
            }
            Self::Refuse(refusal) => Body::Refused(refusal),
        }
    }
}
