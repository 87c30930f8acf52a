//! The revocations that a hub remembers, and their effect on its sessions.
//!
//! A gateway that lags may append a request after its token was revoked. Whether that record takes effect must not
//! depend on its session (R4), so it carries a `TokenStamp`, which the fold checks against this state.

use std::collections::BTreeMap;

use super::pages::RevocationPages;
use crate::hub::base::token_refusal::TokenRefusal;
use crate::hub::base::verdict::IgnoreReason;
use crate::hub::features::HubState;
use crate::hub::features::pages::StoredPages;
use crate::hub::features::state::{LogEntry, State, StoredState};
use crate::hub::state::context::{ApplyContext, Change, EndCause};
use crate::log::{
    Body, CommandRecord, HubCheckpoint, IssueTime, REVOCATIONS_PER_PAGE, Revocation,
    RevocationsCheckpoint, SessionRecord, SessionToken, TokenStamp, UserHash,
};
use crate::session::Rejection;
use crate::wire::UserId;

/// The number of users whose revocations a hub remembers. All gateways must ignore the same records, so changing
/// this number needs a new record version.
pub const REVOKED_USERS_MAX: usize = 100_000;

/// The approximate memory of a user's revocation, in bytes.
const USER_BYTES: usize = 112;

/// The latest revocation of each user. This is hub-wide state.
#[derive(Debug, Default)]
pub struct Revocations {
    /// Each user's `issued_before`, and the user's key in `by_age`.
    by_user: BTreeMap<UserHash, (IssueTime, u64)>,
    /// The same revocations, in the order in which they were last made.
    by_age: BTreeMap<u64, Revocation>,
    /// The number of revocations that have been added, which is the next key in `by_age`.
    count: u64,
    /// The latest `issued_before` among the forgotten revocations. No older token opens or renews a session.
    floor: IssueTime,
    /// Adding these revocations in order gives the other fields.
    pages: RevocationPages,
}

impl Revocations {
    /// Returns the number of users.
    pub fn len(&self) -> usize {
        self.by_user.len()
    }

    /// Returns a number that grows with each revocation.
    pub fn version(&self) -> u64 {
        self.count
    }

    /// Checks a token with which a session of `user_id` is to be opened or renewed. A refusal is final, even if this
    /// gateway lags.
    pub fn check_token(
        &self,
        user_id: Option<&UserId>,
        token: &SessionToken,
    ) -> Result<(), TokenRefusal> {
        if !self.by_user.is_empty()
            && let Some(stamp) = TokenStamp::new(user_id, token)
            && (self.is_revoked(stamp) || self.is_below_floor(stamp))
        {
            return Err(TokenRefusal::of_revoked(token));
        }
        Ok(())
    }

    fn is_revoked(&self, stamp: TokenStamp) -> bool {
        let revocation = self.by_user.get(&stamp.user);
        revocation.is_some_and(|(issued_before, _)| stamp.issued_at < Some(*issued_before))
    }

    /// Spares tokens without an issue time. Otherwise an application that signs only those could never connect again.
    fn is_below_floor(&self, stamp: TokenStamp) -> bool {
        stamp.issued_at.is_some_and(|time| time < self.floor)
    }

    fn add(&mut self, revocation: Revocation) {
        let Revocation {
            user,
            mut issued_before,
        } = revocation;
        if let Some((earlier, age)) = self.by_user.remove(&user) {
            issued_before = issued_before.max(earlier);
            self.by_age.remove(&age);
        }
        self.by_user.insert(user, (issued_before, self.count));
        let revocation = Revocation {
            user,
            issued_before,
        };
        self.by_age.insert(self.count, revocation);
        self.pages.push(revocation);
        self.count += 1;
        if self.by_user.len() > REVOKED_USERS_MAX
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.by_user.remove(&oldest.user);
            self.floor = self.floor.max(oldest.issued_before);
        }
        if self.pages.paged_count() > 2 * self.len() + REVOCATIONS_PER_PAGE {
            self.rewrite_pages();
        }
    }

    /// Replaces the pages by new ones that have only the remembered revocations. More than as many were made since the
    /// last call, so this at most doubles what a revocation writes.
    fn rewrite_pages(&mut self) {
        self.pages = RevocationPages::starting_at(self.pages.numbers().end);
        for revocation in self.by_age.values() {
            self.pages.push(*revocation);
        }
    }

    /// Restores the revocations of a checkpoint, except those whose page is not in `pages`.
    pub fn read(stored: &RevocationsCheckpoint, pages: &StoredPages) -> Self {
        let mut revocations = Self {
            floor: stored.floor,
            pages: RevocationPages::starting_at(stored.page_numbers().start),
            ..Self::default()
        };
        for revocation in pages.revocations_of(stored).flatten().chain(&stored.users) {
            revocations.add(*revocation);
        }
        revocations
    }

    pub fn pages(&self) -> &RevocationPages {
        &self.pages
    }

    /// Adds a result of `remembered`. Adding a revocation again changes no answer, so a repair can pass any copy that it
    /// finds.
    pub fn merge(&mut self, stored: &RevocationsCheckpoint) {
        self.floor = self.floor.max(stored.floor);
        for revocation in &stored.users {
            let known = self.by_user.get(&revocation.user);
            if known.is_none_or(|(issued_before, _)| *issued_before < revocation.issued_before) {
                self.add(*revocation);
            }
        }
    }

    /// Returns one revocation for each user, and no pages. The oldest is first, so that `merge` restores the order in
    /// which they are forgotten.
    pub fn remembered(&self) -> RevocationsCheckpoint {
        RevocationsCheckpoint {
            users: self.by_age.values().copied().collect(),
            floor: self.floor,
            pages: None,
        }
    }

    /// Returns the stored form, which refers to `pages`.
    pub fn to_checkpoint(&self) -> RevocationsCheckpoint {
        let numbers = self.pages.numbers();
        RevocationsCheckpoint {
            users: self.pages.rest().to_vec(),
            floor: self.floor,
            // An empty range still tells which numbers have been used.
            pages: (numbers.end > 0).then_some(numbers),
        }
    }
}

impl State for Revocations {
    fn save(&self, checkpoint: &mut HubCheckpoint) {
        checkpoint.revocations = self.to_checkpoint();
    }

    fn restore(stored: &StoredState) -> Option<Self> {
        let revocations = &stored.hub.revocations;
        if !stored.pages.has_pages_of(revocations) {
            return None;
        }
        Some(Self::read(revocations, stored.pages))
    }

    #[inline]
    fn check(state: &HubState, entry: &LogEntry) -> Result<(), IgnoreReason> {
        let revocations = &state.tokens;
        let Some(stamp) = entry.record.token else {
            return Ok(());
        };
        if revocations.by_user.is_empty() {
            return Ok(());
        }
        let body = &entry.record.body;
        let is_new_token =
            matches!(body, Body::Session(SessionRecord::Opened(_))) || body.renewal().is_some();
        if revocations.is_revoked(stamp) || (is_new_token && revocations.is_below_floor(stamp)) {
            return Err(IgnoreReason::Rejected(Rejection::TokenRevoked));
        }
        Ok(())
    }

    #[inline]
    fn apply(state: &mut HubState, entry: &LogEntry) {
        if let Body::Command(CommandRecord::TokensRevoked { revocation, .. }) = &entry.record.body {
            state.tokens.add(*revocation);
        }
    }

    fn application_bytes(&self) -> usize {
        self.len() * USER_BYTES
    }
}

/// Applies a `TokensRevoked` record to its user's sessions from index `next` on, until the batch has no steps
/// left, and updates `next`. Returns true once no session is left.
pub fn advance(ctx: &mut ApplyContext, next: &mut usize) -> bool {
    let Body::Command(CommandRecord::TokensRevoked {
        revocation,
        notify_disconnected: notify,
        ..
    }) = ctx.record.body
    else {
        return true;
    };
    while let Some(&key) = ctx.recipients.get(*next) {
        if !ctx.sessions.has_steps_left() {
            return false;
        }
        *next += 1;
        if let Some(mut session) = ctx.sessions.get(key)
            && let Some(refusal) = session.features.token.revoke(revocation.issued_before)
        {
            if session.identity.subprotocol.is_reliable() {
                ctx.report(Change::TokenRevoked(key, refusal));
            } else {
                ctx.end_session(key, EndCause::TokenRevoked { refusal, notify });
            }
        }
    }
    true
}

/// Returns the refusal of the token in an `Opened` record or a renewal that the fold has ignored as revoked.
pub fn refusal_of(body: &Body) -> TokenRefusal {
    if let Body::Session(SessionRecord::Opened(opened)) = body {
        return TokenRefusal::of_revoked(&opened.token);
    }
    match body.renewal() {
        Some(renewal) => TokenRefusal::of_revoked(&renewal.token),
        None => TokenRefusal::Revoked,
    }
}
