//! What the log stores about access tokens: their issue times, renewals and revocations. It never stores a token.

use std::num::{NonZeroU32, NonZeroU64};

use minicbor::{Decode, Encode};
use sha2::{Digest, Sha256};

use super::HandlerState;
use super::size::Size;
use crate::log::Time;
use crate::wire::{GroupName, UserId};

/// The time at which an access token was issued, by its signer's clock, in microseconds since 1970-01-01 UTC.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(transparent)]
pub struct IssueTime(pub u64);

impl IssueTime {
    /// Stands for an issue time that is too far ahead to be believed.
    pub const OLDEST: Self = Self(0);

    /// Converts seconds since 1970-01-01 UTC.
    pub fn from_unix_seconds(seconds: u64) -> Self {
        Self(seconds.saturating_mul(1_000_000))
    }

    /// Returns the whole seconds since 1970-01-01 UTC.
    pub fn unix_seconds(self) -> u64 {
        self.0 / 1_000_000
    }
}

/// A hash that stands for a user id, which may be long. It is never 0, so an `Option` of it takes no more memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(transparent)]
pub struct UserHash(NonZeroU64);

impl UserHash {
    /// Returns the first 64 bits of the id's SHA-256. With a weaker hash, a user could choose an id whose
    /// revocation also hits somebody else.
    pub fn of(user_id: &UserId) -> Self {
        let digest = Sha256::digest(user_id.as_str());
        let hash = u64::from_be_bytes(std::array::from_fn(|i| digest[i]));
        Self(NonZeroU64::new(hash).unwrap_or(NonZeroU64::MIN))
    }
}

/// What a hub knows of the access token from which a session has its roles.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct SessionToken {
    /// A hash of the token, which tells whether a resume names the same one.
    #[n(0)]
    pub id: u64,
    /// The user that the token names. A `connect` handler may have given the session another.
    #[n(1)]
    pub subject: Option<UserHash>,
    /// `None` if the token does not say. It then counts as older than every revocation of its user.
    #[n(2)]
    pub issued_at: Option<IssueTime>,
    /// The time by the wall clock from which the session needs a newer token. `None` if it may outlive this one.
    #[n(3)]
    pub expires_at: Option<Time>,
    /// The token's expiry in seconds since 1970-01-01 UTC, even if the session may outlive it. It is only shown to
    /// operators, so older builds may drop it.
    #[n(4)]
    pub stated_expiry: Option<NonZeroU32>,
}

/// Says which token of which user has allowed a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct TokenStamp {
    /// The session's user.
    #[n(0)]
    pub user: UserHash,
    /// As in [`SessionToken`].
    #[n(1)]
    pub issued_at: Option<IssueTime>,
}

impl TokenStamp {
    /// Returns the stamp for a session of `user_id` with `token`, or `None` if the session has no user.
    pub fn new(user_id: Option<&UserId>, token: &SessionToken) -> Option<Self> {
        Some(Self {
            user: UserHash::of(user_id?),
            issued_at: token.issued_at,
        })
    }
}

/// Revokes a user's tokens that were issued before a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Revocation {
    /// The user.
    #[n(0)]
    pub user: UserHash,
    /// A token that was issued at exactly this time stays valid.
    #[n(1)]
    pub issued_before: IssueTime,
}

impl Revocation {
    /// Returns true if it revokes the token that `stamp` stands for.
    pub fn covers(self, stamp: TokenStamp) -> bool {
        stamp.user == self.user && stamp.issued_at < Some(self.issued_before)
    }
}

/// Replaces a session's token.
#[derive(Debug, Clone, Default, PartialEq, Encode, Decode)]
pub struct Renewal {
    /// The new token.
    #[n(0)]
    pub token: SessionToken,
    /// The roles, from the token or from the application's `connect` handler.
    #[n(1)]
    pub roles: Box<[String]>,
    /// The groups that the token or the handler names, sorted.
    #[n(2)]
    pub groups: Vec<GroupName>,
    /// The connection state that the handler has set. `None` leaves it as it is, or clears it after a revocation.
    #[n(5)]
    pub state: Option<HandlerState>,
    /// True if the session is suspended. It would then be lost without the renewal, so even a full log accepts that.
    #[n(6)]
    pub is_required: bool,
    /// If the handler has seen the connection state, the number of renewals that had replaced the state by then. The record
    /// is ignored if there are more now, or if a revocation has suspended the session.
    #[n(7)]
    pub state_renewals: Option<u32>,
}

impl Renewal {
    /// Returns the approximate encoded size in bytes.
    pub fn encoded_bytes(&self) -> usize {
        self.add_to(Size::default()).encoded
    }

    /// Adds the renewal's fields to `size`.
    pub(super) fn add_to(&self, size: Size) -> Size {
        let state_bytes = self.state.as_ref().map_or(0, |state| state.0.len());
        size.add_field(size_of::<Self>())
            .add_roles(&self.roles)
            .add_groups(&self.groups)
            .add_field(state_bytes)
    }
}
