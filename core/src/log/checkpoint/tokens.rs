//! The stored state of access tokens: a hub's revocations, and each session's token.

use std::ops::Range;

use bytes::Bytes;
use minicbor::{Decode, Encode};

use super::{CheckpointError, decode_part, encode_part};
use crate::log::{IssueTime, Revocation, SessionToken};
use crate::wire::GroupName;

/// The number of revocations in a page. Part of the checkpoint format.
pub const REVOCATIONS_PER_PAGE: usize = 64;

/// The revocations that a hub remembers, in the order in which they were made. A user's last one counts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct RevocationsCheckpoint {
    /// The revocations that follow those in the pages.
    #[n(0)]
    pub users: Vec<Revocation>,
    /// The latest time among the revocations that have been forgotten.
    #[n(1)]
    pub floor: IssueTime,
    /// The numbers of the pages with the older revocations, if there are any.
    #[n(2)]
    pub pages: Option<Range<u64>>,
}

impl RevocationsCheckpoint {
    /// Returns the numbers of the pages, oldest first.
    pub fn page_numbers(&self) -> Range<u64> {
        self.pages.clone().unwrap_or_default()
    }
}

/// Encodes a page of revocations.
pub fn encode_revocations(page: &[Revocation]) -> Bytes {
    encode_part(&page)
}

/// Decodes a page of revocations.
///
/// # Errors
/// Fails if the bytes are empty, of an unknown version or damaged, or if the page is not full.
pub fn decode_revocations(bytes: Bytes) -> Result<Vec<Revocation>, CheckpointError> {
    let page: Vec<Revocation> = decode_part(&bytes)?;
    if page.len() != REVOCATIONS_PER_PAGE {
        return Err(CheckpointError::Invalid("page of revocations"));
    }
    Ok(page)
}

impl RevocationsCheckpoint {
    /// Encodes the revocations by themselves.
    pub fn encode(&self) -> Bytes {
        encode_part(self)
    }

    /// Decodes the result of `encode`.
    ///
    /// # Errors
    /// Fails if the bytes are empty, of an unknown version or damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, CheckpointError> {
        decode_part(bytes)
    }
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
    /// True if a revocation has suspended the session. If `is_renewed`, the token itself may be newer than that revocation.
    #[n(2)]
    pub is_revoked: bool,
    /// True if the session has ever been renewed.
    #[n(3)]
    pub is_renewed: bool,
    /// The groups that the session is in only by a permission that the application has granted, sorted. It may have left
    /// some of them.
    #[n(4)]
    pub by_grant: Vec<GroupName>,
    /// The number of renewals that have replaced the connection state.
    #[n(5)]
    pub state_renewals: u32,
    /// True if a filter on groups may have favoured the session since it was suspended. A token that takes a right away
    /// can't renew it then.
    #[n(6)]
    pub is_flagged: bool,
    /// `None` until a renewal takes a group away.
    #[n(7)]
    pub removals: Option<Removals>,
}

/// The groups that renewals have taken from a session. A client that has missed the answer to such a renewal can't tell
/// from its groups alone, because a later token may have given them back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Removals {
    /// The number of groups taken so far. A group counts each time that it is taken. The count wraps around.
    #[n(0)]
    pub count: u32,
    /// The most recent of those groups, oldest first.
    #[n(1)]
    pub last_groups: Vec<GroupName>,
}
