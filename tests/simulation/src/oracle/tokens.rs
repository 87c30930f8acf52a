//! The oracle's access tokens: revocations, renewals, and what they promise (R16).
//!
//! It follows only the sessions whose tokens have an issue time. Their roles name single groups, and the
//! application changes none of their permissions for those. A filter that adds them to a group tests one of those groups.

use std::collections::{BTreeMap, BTreeSet};

use oncewire_protocol::log::{
    Body, CommandRecord, IssueTime, MessageRecord, Offset, Opened, Record, Renewal, Selection,
    SessionRecord, SessionToken, UserHash,
};
use oncewire_protocol::wire::{ConnectionId, GroupName, UserId};

use super::{Delivery, Session};
use crate::coverage::Path;

/// The role for joining a group, without the group's name.
pub const JOIN_ROLE: &str = "webpubsub.joinLeaveGroup.";
/// The role for publishing to a group, without the group's name.
pub const SEND_ROLE: &str = "webpubsub.sendToGroup.";

/// All revocations, and all tokens that sessions have had.
#[derive(Default)]
pub struct Tokens {
    /// Each revocation's offset, user and `issued_before`.
    revocations: Vec<(Offset, UserHash, IssueTime)>,
    /// The tokens of each session, in log order.
    sessions: BTreeMap<ConnectionId, Vec<Token>>,
    /// The additions by a filter since each session's token was revoked, in log order.
    additions: BTreeMap<ConnectionId, Vec<Addition>>,
    /// The coverage paths that have been reached since they were last taken.
    pub paths: Vec<Path>,
}

/// An addition of a suspended session to `group`, because it was in `basis`.
struct Addition {
    offset: Offset,
    group: GroupName,
    basis: GroupName,
    /// True if the session was not a member before.
    is_new: bool,
}

/// A token that has opened or renewed a session.
struct Token {
    /// The offset of the record that made it the session's token.
    offset: Offset,
    user: UserHash,
    claims: SessionToken,
    roles: Box<[String]>,
    groups: Vec<GroupName>,
}

impl Token {
    fn has_role(&self, role: &str, group: &GroupName) -> bool {
        self.roles.contains(&format!("{role}{group}"))
    }

    /// Returns true if it names the group, or allows joining it.
    fn gives(&self, group: &GroupName) -> bool {
        self.groups.contains(group) || self.has_role(JOIN_ROLE, group)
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

    /// Notes that the application is about to add a session to `groups`.
    pub(super) fn on_added(
        &mut self,
        offset: Offset,
        session: &Session,
        selection: &Selection,
        groups: &[GroupName],
    ) {
        let basis = selection.filter.as_ref().and_then(|it| it.groups().next());
        let Some(Ok(basis)) = basis.map(GroupName::new) else {
            return;
        };
        let token = self.of(&session.id).last();
        if token.is_none_or(|token| self.is_valid_at(token, offset)) {
            return;
        }
        let additions = self.additions.entry(session.id.clone()).or_default();
        for group in groups {
            additions.push(Addition {
                offset,
                group: group.clone(),
                basis: basis.clone(),
                is_new: !session.groups.contains(group),
            });
        }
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
        };
        let id = opened.identity.connection_id.clone();
        self.sessions.insert(id, vec![token]);
    }

    /// Gives a session a new token, and skips the messages of the groups that it loses. Returns the groups that it
    /// is in afterwards.
    pub(super) fn renew(
        &mut self,
        offset: Offset,
        session: &mut Session,
        renewal: &Renewal,
    ) -> Result<BTreeSet<GroupName>, &'static str> {
        let additions = self.additions.remove(&session.id).unwrap_or_default();
        let old = self.of(&session.id).last();
        let old = old.ok_or("a session without a token is renewed")?;
        let new = Token {
            offset,
            user: old.user,
            claims: renewal.token,
            roles: renewal.roles.clone(),
            groups: renewal.groups.clone(),
        };
        let mut paths = vec![if self.is_valid_at(old, offset) {
            Path::RenewedEarly
        } else {
            Path::RenewedAfterRevocation
        }];
        let is_lost = |group: &GroupName| old.gives(group) && !new.gives(group);
        for delivery in &mut session.deliveries {
            if delivery.skipped_at.is_none() && delivery.group.as_ref().is_some_and(is_lost) {
                delivery.skipped_at = Some(offset);
                if !self.is_valid_at(old, delivery.offset) {
                    paths.push(Path::MessageWithheld);
                }
            }
        }
        let mut groups = session.groups.clone();
        groups.retain(|group| !is_lost(group));
        if groups != session.groups {
            paths.push(Path::GroupLost);
        }
        for first in additions.iter().filter(|it| it.is_new) {
            let is_sound = |it: &&Addition| it.group == first.group && !is_lost(&it.basis);
            let end = additions
                .iter()
                .find(is_sound)
                .map_or(offset, |it| it.offset);
            for delivery in &mut session.deliveries {
                if delivery.group.as_ref() == Some(&first.group)
                    && (first.offset..end).contains(&delivery.offset)
                {
                    delivery.skipped_at = Some(offset);
                }
            }
            if end == offset {
                groups.remove(&first.group);
                paths.push(Path::JoinUndone);
            }
        }
        for group in &new.groups {
            if !old.groups.contains(group) {
                groups.insert(group.clone());
            }
        }
        self.paths.append(&mut paths);
        let tokens = self.sessions.entry(session.id.clone()).or_default();
        tokens.push(new);
        Ok(groups)
    }

    /// Returns true if the log revokes the user's tokens of this issue time.
    pub fn is_revoked(&self, user_id: &UserId, issued_at: Option<IssueTime>) -> bool {
        issued_at < self.cutoff(UserHash::of(user_id), Offset(u64::MAX))
    }

    /// Returns true if a session may receive a message. That needs a token which the session had then or later,
    /// and which no earlier record has revoked. It must give the message's group, unless the application has.
    pub fn allows(&self, session: &Session, delivery: &Delivery) -> bool {
        let group = delivery.group.as_ref();
        let group = group.filter(|it| !session.added_groups.contains(*it));
        let tokens = self.of(&session.id);
        let count_before = tokens.partition_point(|token| token.offset <= delivery.offset);
        let candidates = &tokens[count_before.saturating_sub(1)..];
        candidates.iter().any(|token| {
            self.is_valid_at(token, delivery.offset) && group.is_none_or(|it| token.gives(it))
        })
    }

    /// Returns the offset at which the session first got this token, if it has.
    pub fn first_offset(&self, id: &ConnectionId, claims: &SessionToken) -> Option<Offset> {
        let token = self.of(id).iter().find(|token| token.claims == *claims)?;
        Some(token.offset)
    }

    /// Returns true if a token that the session has got at `first` or later is revoked by now.
    pub fn has_revoked_since(&self, id: &ConnectionId, first: Offset) -> bool {
        let mut tokens = self.of(id).iter();
        tokens.any(|token| token.offset >= first && !self.is_valid_at(token, Offset(u64::MAX)))
    }

    fn of(&self, id: &ConnectionId) -> &[Token] {
        self.sessions.get(id).map_or(&[], Vec::as_slice)
    }

    fn is_valid_at(&self, token: &Token, offset: Offset) -> bool {
        token.claims.issued_at >= self.cutoff(token.user, offset)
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
