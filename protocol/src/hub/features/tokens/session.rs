//! A session's access token.

use crate::hub::base::token_refusal::TokenRefusal;
use crate::log::{
    IssueTime, Opened, Renewal, SessionIdentity, SessionToken, Time, TokenCheckpoint, TokenStamp,
};
use crate::session::{Memberships, group_name_bytes};
use crate::wire::{GroupName, allocation_bytes};

/// The amount by which the wall clock is ahead of a hub's time, in milliseconds. Tokens expire by the wall clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClockOffset(i64);

impl ClockOffset {
    /// Takes readings of both clocks at the same moment.
    pub fn new(wall_time: Time, hub_time: Time) -> Self {
        Self(wall_time.0.wrapping_sub(hub_time.0).cast_signed())
    }

    fn to_hub_time(self, wall_time: Time) -> Time {
        Time(wall_time.0.saturating_add_signed(self.0.saturating_neg()))
    }
}

/// The token of one session.
#[derive(Debug, Default)]
pub struct TokenState {
    stored: TokenCheckpoint,
    /// The stamp for the session's requests, kept so that its user's id is hashed only once.
    stamp: Option<TokenStamp>,
    groups_bytes: usize,
    /// The time for which this gateway has set `Timer::TokenExpiry`, if it has.
    pub timer: Option<Time>,
}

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
        };
        Self::restore(&opened.identity, stored)
    }

    pub fn restore(identity: &SessionIdentity, stored: TokenCheckpoint) -> Self {
        Self {
            stamp: TokenStamp::new(identity.user_id.as_ref(), &stored.token),
            groups_bytes: named_groups_bytes(&stored.groups) + named_groups_bytes(&stored.by_grant),
            stored,
            timer: None,
        }
    }

    pub fn to_checkpoint(&self) -> TokenCheckpoint {
        self.stored.clone()
    }

    pub fn current(&self) -> &SessionToken {
        &self.stored.token
    }

    #[inline]
    pub fn stamp(&self) -> Option<TokenStamp> {
        self.stamp
    }

    /// Returns true if the session has had another token, under which some of its records may have been validated.
    #[inline]
    pub fn is_renewed(&self) -> bool {
        self.stored.is_renewed
    }

    /// Returns true if the token names `group`.
    pub fn names(&self, group: &GroupName) -> bool {
        self.stored.groups.binary_search(group).is_ok()
    }

    /// Returns true if the session has joined `group`, or stayed in it, only because the application had granted that.
    pub(super) fn is_by_grant(&self, group: &GroupName) -> bool {
        self.stored.by_grant.binary_search(group).is_ok()
    }

    /// Notes a join that only a grant allows. Forgets the groups that the session has left, once they are the majority.
    pub(super) fn add_by_grant(&mut self, group: &GroupName, memberships: &Memberships) {
        let by_grant = &mut self.stored.by_grant;
        if by_grant.len() > 2 * memberships.len() {
            self.groups_bytes -= named_groups_bytes(by_grant);
            by_grant.retain(|group| memberships.contains(group));
            self.groups_bytes += named_groups_bytes(by_grant);
        }
        if let Err(index) = by_grant.binary_search(group) {
            by_grant.insert(index, group.clone());
            self.groups_bytes += named_groups_bytes(&by_grant[index..=index]);
        }
    }

    /// Returns the hub's time from which the session needs a newer token, if there is one.
    pub fn deadline(&self, offset: ClockOffset) -> Option<Time> {
        Some(offset.to_hub_time(self.stored.token.expires_at?))
    }

    /// Returns the reason why the session is suspended at `now`, if it is.
    pub fn refusal(&self, now: Time, offset: ClockOffset) -> Option<TokenRefusal> {
        if self.stored.is_revoked {
            return Some(TokenRefusal::of_revoked(&self.stored.token));
        }
        (self.deadline(offset)? <= now).then_some(TokenRefusal::Expired)
    }

    /// Marks the token as revoked if it was issued before this time or has no issue time, and then returns its refusal.
    pub(super) fn revoke(&mut self, issued_before: IssueTime) -> Option<TokenRefusal> {
        if self.stored.token.issued_at >= Some(issued_before) {
            return None;
        }
        self.stored.is_revoked = true;
        Some(TokenRefusal::of_revoked(&self.stored.token))
    }

    pub(super) fn renew(&mut self, renewal: &Renewal, by_grant: Vec<GroupName>) {
        self.groups_bytes = named_groups_bytes(&renewal.groups) + named_groups_bytes(&by_grant);
        self.stored = TokenCheckpoint {
            token: renewal.token,
            groups: renewal.groups.as_slice().into(),
            is_revoked: false,
            is_renewed: true,
            by_grant,
        };
        if let Some(stamp) = &mut self.stamp {
            stamp.issued_at = renewal.token.issued_at;
        }
    }

    /// Returns the approximate memory of the groups that the token names, in bytes.
    #[inline]
    pub fn memory_bytes(&self) -> usize {
        self.groups_bytes
    }
}

/// Returns the approximate memory that a session needs to remember the groups that its token names, in bytes.
pub fn named_groups_bytes(groups: &[GroupName]) -> usize {
    group_name_bytes(groups.iter()) + groups.len() * allocation_bytes(size_of::<GroupName>())
}
