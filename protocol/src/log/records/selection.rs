//! Selects the sessions that an application request applies to.

use crate::filter::Filter;
use crate::wire::{ConnectionId, GroupName, UserId};

/// A set of sessions, evaluated when the record is applied: the members of the audience that match the filter
/// and are not excluded.
#[derive(Debug, Clone, PartialEq)]
pub struct Selection {
    /// The candidate sessions.
    pub audience: Audience,
    /// The sessions to leave out. Unknown ids are ignored.
    pub excluded: Vec<ConnectionId>,
    /// The filter that sessions must match. `None` matches all.
    pub filter: Option<Filter>,
}

/// The candidate sessions of a selection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Audience {
    /// All sessions of the hub.
    All,
    /// The members of a group.
    Group(GroupName),
    /// The sessions of a user.
    User(UserId),
    /// A single session, if it exists.
    Connection(ConnectionId),
}

impl Selection {
    /// Selects the whole audience, with no filter or exclusions.
    pub fn unfiltered(audience: Audience) -> Self {
        Self { audience, excluded: Vec::new(), filter: None }
    }
}
