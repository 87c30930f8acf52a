//! Commands from the application. Each is validated, appended, and answered once its record is applied.
//!
//! A request with an idempotency key is executed once. Executed requests are in the request window, and those
//! being appended are in the pending set. A duplicate of a pending request waits for its outcome (R7, R8).
//! For a repeatable request, a refusal is appended too, so that retries get the same response even if
//! sessions have changed.

use std::collections::BTreeSet;

use super::owner::Purpose;
use super::request_window::{Known, of_id};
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
    pub command: CommandId,
    /// The key for detecting duplicates. Without one, the command is always treated as new.
    pub request: Option<IdempotencyKey>,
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
pub enum Done {
    /// The command was executed.
    Executed,
    /// The command was a duplicate and changed nothing.
    Repeated,
}

impl Shard {
    pub(super) fn command(&mut self, now: Time, command: Command) {
        let Command { command, request, action } = command;
        if !self.is_live {
            return self.done(command, Err(CommandError::Unavailable));
        }
        if let Some(key) = &request {
            if let Some(waiting) = self.pending_requests.get_mut(&key.name) {
                return waiting.push(command);
            }
            let is_strict = key.is_strict || key.is_repeatable();
            let has_other_pending = || of_id(&self.pending_requests, key.name.id).next().is_some();
            let outcome = match self.state.requests().look_up(key, self.proposer.last_time().max(now)) {
                Known::Repetition(None) => Some(Ok(Done::Repeated)),
                Known::Repetition(Some(refusal)) => Some(Err(refusal.into())),
                Known::OtherRequest if is_strict => Some(Err(CommandError::OtherRequest)),
                Known::PerhapsForgotten => Some(Err(CommandError::PerhapsForgotten)),
                Known::New | Known::OtherRequest if is_strict && has_other_pending() => {
                    Some(Err(CommandError::OtherRequest))
                }
                Known::New | Known::OtherRequest => None,
            };
            if let Some(outcome) = outcome {
                return self.done(command, outcome);
            }
        }
        let memory = match self.reserve_for(&action) {
            Ok(memory) => memory,
            Err(error) => return self.done(command, Err(error)),
        };
        let refusal = self.check(&action).err();
        let body = match (refusal, &request) {
            (None, _) => action.into_body(self.takes_disconnected && self.untold.has_room()),
            (Some(refusal), Some(key)) if key.is_repeatable() => Body::Refused(refusal),
            (Some(refusal), _) => return self.done(command, Err(refusal.into())),
        };
        if let Some(key) = &request {
            self.pending_requests.insert(key.name, Vec::new());
        }
        self.propose(now, body, request, Purpose::Command { command, _memory: memory });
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
    pub(super) fn command_settled(
        &mut self,
        command: CommandId,
        request: Option<IdempotencyKey>,
        outcome: Result<Done, CommandError>,
    ) {
        let repetitions = request.and_then(|key| self.pending_requests.remove(&key.name));
        self.done(command, outcome);
        for repetition in repetitions.into_iter().flatten() {
            self.done(repetition, outcome.map(|_| Done::Repeated));
        }
    }

    fn done(&mut self, command: CommandId, outcome: Result<Done, CommandError>) {
        self.outputs.push_back(Output::CommandDone { command, outcome });
    }

    /// Validates an action against the applied state (R4). Only this shard's sessions are considered.
    fn check(&self, action: &Action) -> Result<(), Refusal> {
        match action {
            Action::Add { selection, groups } => {
                if let Audience::Connection(id) = &selection.audience
                    && self.live_session(id).is_none()
                {
                    return Err(Refusal::UnknownConnection);
                }
                self.check_room(selection, groups)
            }
            Action::ChangeRule { connection_id, permission, group, allow } => {
                let key = self.live_session(connection_id).ok_or(Refusal::UnknownConnection)?;
                let pending = self.pending_rule_changes(connection_id, *permission);
                let permissions = &self.sessions[key].permissions;
                let changed = permissions.check_change(*permission, group, *allow, pending);
                changed.map_err(|PermissionError::TooManyRules| Refusal::TooManyRules)
            }
            Action::Refuse(refusal) => Err(*refusal),
            Action::Send(_) | Action::Remove { .. } | Action::Close { .. } => Ok(()),
        }
    }

    /// Returns true if the request with this key is in the deduplication window at `now`.
    pub fn knows(&self, key: &IdempotencyKey, now: Time) -> bool {
        matches!(self.state.requests().look_up(key, now), Known::Repetition(_))
    }

    /// Checks that the selected sessions in this shard can join `groups`. The application's limit is twice
    /// the client's, so a client cannot make the request fail by joining many groups itself.
    ///
    /// # Errors
    /// Returns `TooManyGroups` if a session would exceed the limit on its number of groups or on the total
    /// length of their names.
    pub fn check_room(&self, selection: &Selection, groups: &[GroupName]) -> Result<(), Refusal> {
        let named: BTreeSet<&GroupName> = groups.iter().collect();
        let named_bytes = group_name_bytes(named.iter().copied());
        let groups_max = self.settings.groups_per_session_max.saturating_mul(2);
        let has_room =
            |groups: usize, bytes: usize| groups <= groups_max && bytes <= 2 * GROUP_NAMES_BYTES_MAX;
        let has_no_room = |key: SessionKey| {
            let known = &self.sessions[key].groups;
            if has_room(known.len() + named.len(), known.name_bytes() + named_bytes) {
                return false;
            }
            if !has_room(named.len(), named_bytes) {
                return true;
            }
            let in_both = known.among(&named);
            let bytes = known.name_bytes() + named_bytes - group_name_bytes(in_both.iter().copied());
            !has_room(known.len() + named.len() - in_both.len(), bytes)
        };
        if self.has_selected(selection, has_no_room) { Err(Refusal::TooManyGroups) } else { Ok(()) }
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
        let bytes_each = groups.iter().map(membership_bytes).sum::<usize>() * shards;
        // Sessions that are still opening precede this record in the log, so it may select them too.
        let opening = match selection.audience {
            Audience::Connection(_) => 0,
            _ => self.budget.own_sessions().saturating_sub(self.sessions.len()),
        };
        let account = self.account_for(&selection.audience);
        let check = |sessions: usize| {
            if sessions.saturating_mul(groups.len() * shards) > MEMBERSHIPS_PER_REQUEST_MAX {
                return Err(CommandError::TooManyMemberships);
            }
            let bytes = bytes_each.saturating_mul(sessions + opening);
            if self.budget.admits(account, bytes) { Ok(bytes) } else { Err(CommandError::Unavailable) }
        };
        // Run the filter only near a limit, where an overestimate could take the last memory from others.
        match check(self.count_candidates(selection)) {
            Ok(bytes) if self.budget.has_room_for_state(bytes.saturating_mul(2)) => Ok(bytes),
            _ => check(self.count_selected(selection)),
        }
    }

    fn pending_rule_changes(&self, of: &ConnectionId, wanted: Permission) -> usize {
        let is_one = |body: &&Body| match body {
            Body::Granted { connection_id, permission, .. }
            | Body::Revoked { connection_id, permission, .. } => connection_id == of && *permission == wanted,
            _ => false,
        };
        self.proposals.values().map(|proposal| proposal.body()).filter(is_one).count()
    }
}

impl Action {
    fn into_body(self, takes_disconnected: bool) -> Body {
        match self {
            Self::Send(sent) => Body::Sent(sent),
            Self::Add { selection, groups } => Body::Added { selection, groups },
            Self::Remove { selection, groups } => Body::Removed { selection, groups },
            Self::Close { selection, reason } => Body::Closed { selection, reason, takes_disconnected },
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
