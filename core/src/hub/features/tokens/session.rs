//! A session's access token.

use std::collections::BTreeSet;

use crate::hub::base::token_refusal::TokenRefusal;
use crate::log::{
    ClockOffset, IssueTime, Opened, Removals, Renewal, SessionIdentity, SessionToken, Time,
    TokenCheckpoint, TokenStamp, UserHash,
};
use crate::session::{Memberships, group_name_bytes};
use crate::wire::{GroupName, allocation_bytes};

/// The number of groups in [`Removals::last_groups`]. A client that has missed more removals is told that every group may
/// be interrupted.
const REMOVED_GROUPS_MAX: usize = 100;

/// The token of one session.
#[derive(Debug, Default)]
pub struct TokenState {
    token: SessionToken,
    /// The session's user, kept so that its id is hashed only once.
    user: Option<UserHash>,
    /// The first of the groups that the token names, in sort order. Many tokens name only one.
    first_group: Option<GroupName>,
    /// `None` stands for `NO_DETAILS`.
    details: Option<Box<Details>>,
}

/// What a session needs only if its token names several groups, ends the session, or has been revoked or renewed. The
/// stored fields are described in [`TokenCheckpoint`].
#[derive(Debug, Default, PartialEq)]
struct Details {
    other_groups: Vec<GroupName>,
    by_grant: Vec<GroupName>,
    is_revoked: bool,
    is_renewed: bool,
    state_renewals: u32,
    is_flagged: bool,
    removals: Option<Removals>,
    /// The approximate memory of the groups in `other_groups`, `by_grant` and `removals`, in bytes.
    groups_bytes: usize,
    timer: Option<Time>,
}

static NO_DETAILS: Details = Details {
    other_groups: Vec::new(),
    by_grant: Vec::new(),
    is_revoked: false,
    is_renewed: false,
    state_renewals: 0,
    is_flagged: false,
    removals: None,
    groups_bytes: 0,
    timer: None,
};

impl TokenState {
    pub fn new(opened: &Opened) -> Self {
        let mut groups: Box<[GroupName]> = opened.groups.as_slice().into();
        groups.sort_unstable();
        let stored = TokenCheckpoint {
            token: *opened.token,
            groups,
            is_revoked: false,
            is_renewed: false,
            by_grant: Vec::new(),
            state_renewals: 0,
            is_flagged: false,
            removals: None,
        };
        Self::restore(&opened.identity, stored)
    }

    pub fn restore(identity: &SessionIdentity, stored: TokenCheckpoint) -> Self {
        let user = identity.user_id.as_ref().map(UserHash::of);
        Self::from_stored(user, stored)
    }

    fn from_stored(user: Option<UserHash>, stored: TokenCheckpoint) -> Self {
        let other_groups = stored.groups.get(1..).unwrap_or_default();
        let mut groups_bytes = named_groups_bytes(other_groups);
        groups_bytes += named_groups_bytes(&stored.by_grant);
        if let Some(removals) = &stored.removals {
            groups_bytes += named_groups_bytes(&removals.last_groups);
        }
        let details = Details {
            groups_bytes,
            other_groups: other_groups.to_vec(),
            by_grant: stored.by_grant,
            is_revoked: stored.is_revoked,
            is_renewed: stored.is_renewed,
            state_renewals: stored.state_renewals,
            is_flagged: stored.is_flagged,
            removals: stored.removals,
            timer: None,
        };
        Self {
            token: stored.token,
            user,
            first_group: stored.groups.first().cloned(),
            details: (details != NO_DETAILS).then(|| Box::new(details)),
        }
    }

    pub fn to_checkpoint(&self) -> TokenCheckpoint {
        let details = self.details();
        TokenCheckpoint {
            token: self.token,
            groups: self.named_groups().cloned().collect(),
            is_revoked: details.is_revoked,
            is_renewed: details.is_renewed,
            by_grant: details.by_grant.clone(),
            state_renewals: details.state_renewals,
            is_flagged: details.is_flagged,
            removals: details.removals.clone(),
        }
    }

    #[inline]
    fn details(&self) -> &Details {
        self.details.as_deref().unwrap_or(&NO_DETAILS)
    }

    fn details_mut(&mut self) -> &mut Details {
        self.details.get_or_insert_default()
    }

    pub fn current(&self) -> &SessionToken {
        &self.token
    }

    /// Returns the stamp for the session's requests, or `None` if the session has no user.
    #[inline]
    pub fn stamp(&self) -> Option<TokenStamp> {
        Some(TokenStamp {
            user: self.user?,
            issued_at: self.token.issued_at,
        })
    }

    /// Returns the time for which this gateway has set `Timer::TokenExpiry`, if it has.
    pub fn timer(&self) -> Option<Time> {
        self.details().timer
    }

    pub fn set_timer(&mut self, deadline: Option<Time>) {
        if deadline != self.timer() {
            self.details_mut().timer = deadline;
        }
    }

    /// Returns true if the session has ever been renewed. Some of its records may have been validated under earlier roles.
    #[inline]
    pub fn is_renewed(&self) -> bool {
        self.details().is_renewed
    }

    /// Returns true if a revocation has suspended the session. The token itself may be newer: see `revoke`.
    pub fn is_suspended_by_revocation(&self) -> bool {
        self.details().is_revoked
    }

    /// Returns the groups that the token names, in sort order.
    pub fn named_groups(&self) -> impl Iterator<Item = &GroupName> {
        self.first_group.iter().chain(&self.details().other_groups)
    }

    /// Returns the groups for which `is_by_grant` is true.
    pub(super) fn groups_by_grant(&self) -> &[GroupName] {
        &self.details().by_grant
    }

    /// Returns the number of renewals that have replaced the connection state.
    pub fn state_renewals(&self) -> u32 {
        self.details().state_renewals
    }

    pub(super) fn count_state_renewal(&mut self) {
        self.details_mut().state_renewals = self.state_renewals().wrapping_add(1);
    }

    /// Returns true if the token names `group`.
    pub fn names(&self, group: &GroupName) -> bool {
        self.first_group.as_ref() == Some(group)
            || self.details().other_groups.binary_search(group).is_ok()
    }

    /// Returns true if the session has joined `group`, or stayed in it, only because the application had granted that.
    pub(super) fn is_by_grant(&self, group: &GroupName) -> bool {
        self.details().by_grant.binary_search(group).is_ok()
    }

    /// Notes a join that only a grant allows. Forgets the groups that the session has left, once they are the majority.
    pub(super) fn add_by_grant(&mut self, group: &GroupName, memberships: &Memberships) {
        let details = self.details_mut();
        let by_grant = &mut details.by_grant;
        if by_grant.len() > 2 * memberships.len() {
            details.groups_bytes -= named_groups_bytes(by_grant);
            by_grant.retain(|group| memberships.contains(group));
            details.groups_bytes += named_groups_bytes(by_grant);
        }
        if let Err(index) = by_grant.binary_search(group) {
            by_grant.insert(index, group.clone());
            details.groups_bytes += named_groups_bytes(&by_grant[index..=index]);
        }
    }

    /// Returns the hub's time from which the session needs a newer token, if there is one.
    pub fn deadline(&self, offset: ClockOffset) -> Option<Time> {
        Some(offset.to_hub_time(self.token.expires_at?))
    }

    /// Returns the reason why the session is suspended at `now`, if it is.
    pub fn refusal(&self, now: Time, offset: ClockOffset) -> Option<TokenRefusal> {
        if self.is_suspended_by_revocation() {
            return Some(TokenRefusal::of_revoked(&self.token));
        }
        (self.deadline(offset)? <= now).then_some(TokenRefusal::Expired)
    }

    /// Returns true if the session is suspended at this time of the wall clock.
    pub(super) fn is_suspended_at(&self, wall_time: Time) -> bool {
        let is_expired = self.token.expires_at.is_some_and(|at| at <= wall_time);
        is_expired || self.is_suspended_by_revocation()
    }

    /// Returns true if a filter on groups may have favoured the session while it was suspended. See `flag`.
    pub(super) fn is_flagged(&self) -> bool {
        self.details().is_flagged
    }

    pub(super) fn flag(&mut self) {
        self.details_mut().is_flagged = true;
    }

    /// Suspends the session if its token was issued before this time or has no issue time. Returns the refusal, or `None`
    /// if the session is spared.
    ///
    /// A session that has been renewed is suspended whatever its token's age. Its connection state may be older than its
    /// token, and so may the roles that a `connect` handler has derived from that state.
    pub(super) fn revoke(&mut self, issued_before: IssueTime) -> Option<TokenRefusal> {
        if self.token.issued_at >= Some(issued_before) && !self.is_renewed() {
            return None;
        }
        self.details_mut().is_revoked = true;
        Some(TokenRefusal::of_revoked(&self.token))
    }

    /// Returns the number of groups that renewals have taken from the session.
    pub(super) fn removal_count(&self) -> u32 {
        let removals = self.details().removals.as_ref();
        removals.map_or(0, |removals| removals.count)
    }

    /// Returns the groups that renewals have taken since `removal_count` was `seen`, or `None` if some are forgotten.
    pub(super) fn removed_since(&self, seen: u32) -> Option<&[GroupName]> {
        let Some(removals) = &self.details().removals else {
            return Some(&[]);
        };
        let unseen = removals.count.wrapping_sub(seen) as usize;
        let first = removals.last_groups.len().checked_sub(unseen)?;
        Some(&removals.last_groups[first..])
    }

    /// Replaces the token with that of `renewal`, which takes the groups `removed` from the session.
    pub(super) fn renew(
        &mut self,
        renewal: &Renewal,
        by_grant: Vec<GroupName>,
        removed: BTreeSet<GroupName>,
    ) {
        let timer = self.timer();
        let mut removals = self.details_mut().removals.take();
        if !removed.is_empty() {
            add_removals(removals.get_or_insert_default(), removed);
        }
        let stored = TokenCheckpoint {
            token: renewal.token,
            groups: renewal.groups.as_slice().into(),
            is_revoked: false,
            is_renewed: true,
            by_grant,
            state_renewals: self.details().state_renewals,
            is_flagged: false,
            removals,
        };
        *self = Self::from_stored(self.user, stored);
        self.set_timer(timer);
    }

    /// Returns the approximate memory of all lists of groups, in bytes.
    #[inline]
    pub fn memory_bytes(&self) -> usize {
        named_groups_bytes(self.first_group.as_slice()) + self.details().groups_bytes
    }
}

fn add_removals(removals: &mut Removals, removed: BTreeSet<GroupName>) {
    removals.count = removals.count.wrapping_add(removed.len() as u32);
    let groups = &mut removals.last_groups;
    groups.extend(removed);
    let excess = groups.len().saturating_sub(REMOVED_GROUPS_MAX);
    groups.drain(..excess);
    groups.shrink_to_fit();
}

/// Returns the approximate memory that a session needs to remember the groups that its token names, in bytes.
pub fn named_groups_bytes(groups: &[GroupName]) -> usize {
    group_name_bytes(groups.iter()) + groups.len() * allocation_bytes(size_of::<GroupName>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_that_names_one_group_takes_88_bytes() {
        let stored = TokenCheckpoint {
            groups: Box::new([GroupName::new("g").unwrap()]),
            ..TokenCheckpoint::default()
        };
        let token = TokenState::from_stored(None, stored.clone());
        assert_eq!(token.to_checkpoint(), stored);
        assert!(token.details.is_none());
        assert!(size_of::<TokenState>() <= 88, "{}", size_of::<TokenState>());
    }
}
