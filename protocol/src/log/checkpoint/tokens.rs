//! The stored state of access tokens: a hub's revocations, and each session's token.

use minicbor::{Decode, Encode};

use crate::log::{IssueTime, Revocation, SessionToken};
use crate::wire::GroupName;

/// The revocations that a hub remembers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct RevocationsCheckpoint {
    /// One revocation for each user, oldest first.
    #[n(0)]
    pub users: Vec<Revocation>,
    /// The latest time among the revocations that have been forgotten.
    #[n(1)]
    pub floor: IssueTime,
}

/// A session's token, and what has happened to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct TokenCheckpoint {
    /// The current token.
    #[n(0)]
    pub token: SessionToken,
    /// The groups that it names, sorted.
    #[n(1)]
    pub groups: Box<[GroupName]>,
    /// True if it has been revoked.
    #[n(2)]
    pub is_revoked: bool,
    /// True if it is not the one that opened the session.
    #[n(3)]
    pub is_renewed: bool,
    /// The groups that the session is in only by a permission that the application has granted, sorted. It may have left
    /// some of them.
    #[n(4)]
    pub by_grant: Vec<GroupName>,
}
