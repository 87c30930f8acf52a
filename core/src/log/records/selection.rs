//! Selects the sessions that an application request applies to.

use minicbor::{Decode, Encode};

use super::size::Size;
use crate::cbor::stored_as_text;
use crate::filter::Filter;
use crate::log::Time;
use crate::wire::{ConnectionId, GroupName, UserId};

/// A set of sessions, evaluated when the record is applied: the members of the audience that match the filter
/// and are not excluded.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Selection {
    /// The candidate sessions.
    #[n(0)]
    pub audience: Audience,
    /// The sessions to leave out. Unknown ids are ignored.
    #[n(1)]
    pub excluded: Vec<ConnectionId>,
    /// The filter that sessions must match. `None` matches all.
    #[n(2)]
    pub filter: Option<Filter>,
    /// If the filter tests groups, the time by the wall clock of the gateway that wrote the record. It tells the fold which
    /// sessions were suspended because their token had expired (R16). Callers pass `None`, and the hub fills it in.
    #[n(3)]
    pub groups_tested_at: Option<Time>,
}

stored_as_text!(Filter, Filter::parse_stored, "filter");

/// The candidate sessions of a selection.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(flat)]
pub enum Audience {
    /// All sessions of the hub.
    #[n(0)]
    All,
    /// The members of a group.
    #[n(1)]
    Group(#[n(0)] GroupName),
    /// The sessions of a user.
    #[n(2)]
    User(#[n(0)] UserId),
    /// A single session, if it exists.
    #[n(3)]
    Connection(#[n(0)] ConnectionId),
}

impl Selection {
    /// Selects the whole audience, with no filter or exclusions.
    pub const fn unfiltered(audience: Audience) -> Self {
        Self {
            audience,
            excluded: Vec::new(),
            filter: None,
            groups_tested_at: None,
        }
    }

    /// Returns the approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.size().memory
    }

    pub(super) fn size(&self) -> Size {
        let name = match &self.audience {
            Audience::All => "",
            Audience::Group(group) => group.as_str(),
            Audience::User(user_id) => user_id.as_str(),
            Audience::Connection(connection_id) => connection_id.as_str(),
        };
        let size = Size::of(name).add_connection_ids(&self.excluded);
        let Some(filter) = &self.filter else {
            return size;
        };
        size.add_text(filter.as_str())
            .add_memory(filter.compiled_bytes())
    }
}
