//! The stored state of access tokens: a hub's revocations, and each session's token.

use std::ops::Range;

use bytes::Bytes;
use minicbor::{Decode, Encode};

use super::{CheckpointError, decode_part, encode_part};
use crate::cbor;
use crate::filter::Filter;
use crate::log::{IssueTime, Revocation, SessionToken};
use crate::wire::{GroupName, SequenceId};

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
    /// The number of renewals that have changed the connection state, if any has.
    #[n(5)]
    pub state_renewals: Option<u32>,
    /// The changes to the session's groups since it was suspended, if there are any.
    #[cbor(n(6), decode_with = "cbor::strict")]
    pub trail: Option<TrailCheckpoint>,
}

/// The changes to a suspended session's groups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct TrailCheckpoint {
    /// The session's groups before the first change.
    #[n(0)]
    pub groups: Vec<GroupName>,
    /// The changes, oldest first.
    #[n(1)]
    pub entries: Vec<TrailEntry>,
    /// True if a change did not fit. The session can't be renewed then.
    #[n(2)]
    pub is_incomplete: bool,
}

/// A request of the application or the client that concerns a suspended session's groups.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct TrailEntry {
    /// The session's last sequence id before the request.
    #[n(0)]
    pub after: SequenceId,
    /// What became of the session.
    #[n(1)]
    pub effect: TrailEffect,
    /// The groups that it was to join or leave.
    #[n(2)]
    pub groups: Vec<GroupName>,
    /// The request's filter, if that tests groups.
    #[cbor(n(3), decode_with = "cbor::strict")]
    pub filter: Option<Filter>,
}

/// The effect of a request on a suspended session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum TrailEffect {
    /// It was added to the groups.
    #[n(0)]
    Added,
    /// It was removed from the groups.
    #[n(1)]
    Removed,
    /// It stayed in the groups, because the filter of a removal did not select it.
    #[n(2)]
    Spared,
}
