//! The oracle's access tokens: revocations, renewals, and what they promise (R16).
//!
//! It follows only the sessions whose tokens have an issue time. The roles by which they join name single groups,
//! and the application changes none of their permissions for those.

use std::collections::{BTreeMap, BTreeSet};

use oncewire_core::log::{
    Body, CommandRecord, HandlerState, IssueTime, MessageRecord, Offset, Opened, Record, Renewal,
    Selection, SessionRecord, SessionToken, UserHash,
};
use oncewire_protocol::wire::{ConnectionId, GroupName, UserId};

use super::suspension::{Effect, Suspension};
use super::{Delivery, Session};
use crate::coverage::Path;

/// The role for joining a group, without the group's name.
pub const JOIN_ROLE: &str = "webpubsub.joinLeaveGroup.";
/// The role for publishing to a group, without the group's name.
pub const SEND_ROLE: &str = "webpubsub.sendToGroup.";
/// The role for working for all subscriptions.
pub const WORKER_ROLE: &str = "oncewire.subscribe";

/// All revocations, and all tokens that sessions have had.
#[derive(Default)]
pub struct Tokens {
    /// Each revocation's offset, user and `issued_before`.
    revocations: Vec<(Offset, UserHash, IssueTime)>,
    /// The tokens of each session, in log order.
    sessions: BTreeMap<ConnectionId, Vec<Token>>,
    /// The sessions that a revocation has suspended, and that a record has concerned since.
    suspensions: BTreeMap<ConnectionId, Suspension>,
    /// The coverage paths that have been reached since they were last taken.
    pub paths: Vec<Path>,
}

/// A token that has opened or renewed a session.
struct Token {
    /// The offset of the record that made it the session's token.
    offset: Offset,
    user: UserHash,
    claims: SessionToken,
    roles: Box<[String]>,
    groups: Vec<GroupName>,
    /// False for the token that has opened the session.
    is_renewal: bool,
    /// The connection state after the record. The events of these sessions set none.
    state: Option<HandlerState>,
    /// The number of renewals so far that have replaced the state.
    state_renewals: u32,
}

impl Token {
    fn has_role(&self, role: &str, group: &GroupName) -> bool {
        self.roles.contains(&format!("{role}{group}"))
    }

    /// Returns true if it names the group, or allows joining it.
    fn gives(&self, group: &GroupName) -> bool {
        self.groups.contains(group) || self.has_role(JOIN_ROLE, group)
    }

    fn allows_jobs(&self) -> bool {
        self.roles.iter().any(|role| role == WORKER_ROLE)
    }

    /// Returns true if `new` lacks one of its groups, or one of its roles for receiving.
    fn loses_rights_to(&self, new: &Self) -> bool {
        for role in &self.roles {
            let is_for_receiving = role.starts_with(JOIN_ROLE) || role == WORKER_ROLE;
            if is_for_receiving && !new.roles.contains(role) {
                return true;
            }
        }
        self.groups.iter().any(|group| !new.groups.contains(group))
    }
}

impl Tokens {
    /// Fails if a record must be ignored because of its token.
    pub(super) fn admit(&self, record: &Record) -> Result<(), Option<Path>> {
        let body = &record.body;
        if let Body::Session(SessionRecord::Opened(opened)) = body
            && let Some(user_id) = &opened.identity.user_id
            && self.is_revoked(user_id, opened.token.issued_at)
        {
            return Err(Some(Path::RevokedOpenIgnored));
        }
        let Some(tokens @ [.., current]) = body.connection_id().map(|id| self.of(id)) else {
            return Ok(());
        };
        let cutoff = self.cutoff(current.user, Offset(u64::MAX));
        if let Some(renewal) = body.renewal()
            && renewal.token.issued_at < cutoff
        {
            return Err(Some(Path::RevokedRenewalIgnored));
        }
        if record.token.is_some_and(|stamp| stamp.issued_at < cutoff) {
            return Err(Some(Path::RevokedRequestIgnored));
        }
        if let Some(seen) = body.renewal().and_then(|renewal| renewal.state_renewals)
            && (seen != current.state_renewals || self.is_suspended_at(current, Offset(u64::MAX)))
        {
            return Err(None);
        }
        if let Body::Session(SessionRecord::Joined { groups, .. }) = body
            && tokens.len() > 1
            && groups.iter().any(|it| !current.has_role(JOIN_ROLE, it))
        {
            return Err(Some(Path::JoinOvertaken));
        }
        Ok(())
    }

    /// Applies a record that takes effect, unless it is a renewal. Checks a publish without trusting its stamp.
    pub(super) fn apply(&mut self, offset: Offset, body: &Body) -> Result<(), &'static str> {
        match body {
            Body::Session(SessionRecord::Opened(opened)) => self.open(offset, opened),
            Body::Command(CommandRecord::TokensRevoked { revocation, .. }) => {
                self.revocations
                    .push((offset, revocation.user, revocation.issued_before));
            }
            Body::Message(MessageRecord::Published(published)) => {
                let Some(tokens @ [_, ..]) = published.publisher.as_ref().map(|id| self.of(id))
                else {
                    return Ok(());
                };
                let allows = |token: &Token| {
                    let mut groups = published.groups.iter();
                    self.is_valid_at(token, offset)
                        && groups.all(|group| token.has_role(SEND_ROLE, group))
                };
                if !tokens.iter().any(allows) {
                    return Err("no valid token allows a publish");
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Notes that a record is about to have `effect` on those of `sessions` that it selects.
    pub(super) fn on_selection<'a>(
        &mut self,
        sessions: impl Iterator<Item = &'a Session>,
        selection: &Selection,
        effect: &Effect,
    ) {
        for session in sessions {
            if session.is_ended() || !self.is_suspended(&session.id) {
                continue;
            }
            let entry = self.suspensions.entry(session.id.clone());
            let suspension = entry.or_insert_with(|| Suspension::new(session));
            suspension.push(session, selection, effect.clone());
        }
    }

    /// Returns true if a revocation has suspended the session.
    pub fn is_suspended(&self, id: &ConnectionId) -> bool {
        let token = self.of(id).last();
        token.is_some_and(|token| self.is_suspended_at(token, Offset(u64::MAX)))
    }

    /// Returns true unless the session's token lacks the role for jobs.
    pub(super) fn allows_jobs(&self, id: &ConnectionId) -> bool {
        self.of(id).last().is_none_or(Token::allows_jobs)
    }

    fn open(&mut self, offset: Offset, opened: &Opened) {
        let (Some(user_id), Some(_)) = (&opened.identity.user_id, opened.token.issued_at) else {
            return;
        };
        let token = Token {
            offset,
            user: UserHash::of(user_id),
            claims: *opened.token,
            roles: opened.roles.clone(),
            groups: opened.groups.clone(),
            is_renewal: false,
            state: opened.state.clone(),
            state_renewals: 0,
        };
        let id = opened.identity.connection_id.clone();
        self.sessions.insert(id, vec![token]);
    }

    /// Gives a session a new token, and skips the messages that it may no longer get. Returns the groups that it
    /// is in afterwards, or `None` if it is flagged and keeps its old token.
    pub(super) fn renew(
        &mut self,
        offset: Offset,
        session: &mut Session,
        renewal: &Renewal,
    ) -> Result<Option<BTreeSet<GroupName>>, &'static str> {
        let old = self.of(&session.id).last();
        let old = old.ok_or("a session without a token is renewed")?;
        let was_suspended = self.is_suspended_at(old, offset);
        let mut new = Token {
            offset,
            user: old.user,
            claims: renewal.token,
            roles: renewal.roles.clone(),
            groups: renewal.groups.clone(),
            is_renewal: true,
            state: old.state.clone(),
            state_renewals: old.state_renewals,
        };
        if was_suspended || (renewal.state.is_some() && renewal.state != old.state) {
            new.state = renewal.state.clone();
            new.state_renewals += 1;
        }
        let suspension = self.suspensions.get(&session.id);
        let is_flagged = suspension.is_some_and(|it| it.is_flagged);
        if is_flagged && old.loses_rights_to(&new) {
            self.paths.push(Path::FlaggedRefused);
            return Ok(None);
        }
        let mut paths = vec![if was_suspended {
            Path::RenewedAfterRevocation
        } else {
            Path::RenewedEarly
        }];
        if was_suspended && old.claims == new.claims {
            paths.push(Path::RenewedWithSameToken);
        }
        if is_flagged {
            paths.push(Path::FlaggedRenewed);
        }
        if old.allows_jobs() && !new.allows_jobs() {
            paths.push(Path::WorkerRoleLost);
        }
        let is_lost = |group: &GroupName| old.gives(group) && !new.gives(group);
        for delivery in &mut session.deliveries {
            let is_forbidden = match &delivery.group {
                Some(group) => is_lost(group),
                None => delivery.is_job() && !new.allows_jobs(),
            };
            if is_forbidden && delivery.skipped_at.is_none() {
                delivery.skipped_at = Some(offset);
                if self.is_suspended_at(old, delivery.offset) {
                    paths.push(Path::MessageWithheld);
                }
            }
        }
        let mut groups = session.groups.clone();
        groups.retain(|group| !is_lost(group));
        if groups != session.groups {
            paths.push(Path::GroupLost);
        }
        if let Some(suspension) = suspension {
            suspension.check(session, &groups, is_lost)?;
        }
        for group in &new.groups {
            if !old.groups.contains(group) {
                groups.insert(group.clone());
            }
        }
        self.paths.append(&mut paths);
        self.suspensions.remove(&session.id);
        let tokens = self.sessions.entry(session.id.clone()).or_default();
        tokens.push(new);
        Ok(Some(groups))
    }

    /// Returns true if the log revokes the user's tokens of this issue time.
    pub fn is_revoked(&self, user_id: &UserId, issued_at: Option<IssueTime>) -> bool {
        issued_at < self.cutoff(UserHash::of(user_id), Offset(u64::MAX))
    }

    /// Returns true if a session may receive a message. That needs a token which the session had then or later,
    /// and under which it was not suspended. It must give the message's group, unless the application has. For a job,
    /// it needs the worker's role.
    pub fn allows(&self, session: &Session, delivery: &Delivery) -> bool {
        let group = delivery.group.as_ref();
        let group = group.filter(|it| !session.added_groups.contains(*it));
        let tokens = self.of(&session.id);
        let count_before = tokens.partition_point(|token| token.offset <= delivery.offset);
        let candidates = &tokens[count_before.saturating_sub(1)..];
        candidates.iter().any(|token| {
            !self.is_suspended_at(token, delivery.offset)
                && group.is_none_or(|it| token.gives(it))
                && (token.allows_jobs() || !delivery.is_job())
        })
    }

    /// Returns the offset at which the session first got this token, if it has.
    pub fn first_offset(&self, id: &ConnectionId, claims: &SessionToken) -> Option<Offset> {
        let token = self.of(id).iter().find(|token| token.claims == *claims)?;
        Some(token.offset)
    }

    /// Returns true if a revocation suspends the session under a token that it has got at `first` or later.
    pub fn has_revoked_since(&self, id: &ConnectionId, first: Offset) -> bool {
        let mut tokens = self.of(id).iter();
        tokens.any(|token| token.offset >= first && self.is_suspended_at(token, Offset(u64::MAX)))
    }

    /// Returns the latest `issued_before` of the revocations of the session's user, up to and including the record `last`.
    pub fn issued_before(&self, id: &ConnectionId, last: Offset) -> Option<IssueTime> {
        let user = self.of(id).first()?.user;
        self.cutoff(user, Offset(last.0 + 1))
    }

    fn of(&self, id: &ConnectionId) -> &[Token] {
        self.sessions.get(id).map_or(&[], Vec::as_slice)
    }

    fn is_valid_at(&self, token: &Token, offset: Offset) -> bool {
        token.claims.issued_at >= self.cutoff(token.user, offset)
    }

    /// Returns true if a session that still has this token at `offset` is suspended.
    fn is_suspended_at(&self, token: &Token, offset: Offset) -> bool {
        for &(revoked_at, user, _) in &self.revocations {
            let is_between = token.offset < revoked_at && revoked_at < offset;
            if token.is_renewal && user == token.user && is_between {
                return true;
            }
        }
        !self.is_valid_at(token, offset)
    }

    /// Returns the latest `issued_before` of the user's revocations before `end`.
    fn cutoff(&self, user: UserHash, end: Offset) -> Option<IssueTime> {
        let mut cutoff = None;
        for &(offset, revoked_user, issued_before) in &self.revocations {
            if offset < end && revoked_user == user {
                cutoff = cutoff.max(Some(issued_before));
            }
        }
        cutoff
    }
}
