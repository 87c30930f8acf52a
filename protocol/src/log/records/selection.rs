//! Selects the sessions that an application request applies to.

use super::RecordError;
use super::fields::{decode_connection_ids, decode_group, encode_names};
use super::size::Size;
use crate::filter::Filter;
use crate::log::generated as stored;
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
        Self {
            audience,
            excluded: Vec::new(),
            filter: None,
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

    pub(super) fn to_stored(&self) -> stored::Selection {
        let mut selection = stored::Selection {
            excluded: encode_names(&self.excluded),
            filter: self
                .filter
                .as_ref()
                .map(|filter| filter.as_str().to_owned()),
            ..Default::default()
        };
        match &self.audience {
            Audience::All => {}
            Audience::Group(group) => selection.group = Some(group.to_string()),
            Audience::User(user_id) => selection.user_id = Some(user_id.to_string()),
            Audience::Connection(id) => selection.connection_id = Some(id.to_string()),
        }
        selection
    }

    /// Decodes a record's selection. Fails if it is missing or invalid.
    pub(super) fn from_stored(selection: Option<stored::Selection>) -> Result<Self, RecordError> {
        let selection = selection.ok_or(RecordError::Invalid("selection"))?;
        let audience = match (selection.group, selection.user_id, selection.connection_id) {
            (None, None, None) => Audience::All,
            (Some(group), None, None) => Audience::Group(decode_group(&group)?),
            (None, Some(user_id), None) => Audience::User(UserId::new(&user_id)),
            (None, None, Some(id)) => Audience::Connection(ConnectionId::new(&id)),
            _ => return Err(RecordError::Invalid("selection")),
        };
        let filter = selection
            .filter
            .map(|text| Filter::parse_stored(&text))
            .transpose();
        let filter = filter.map_err(|_| RecordError::Invalid("filter"))?;
        Ok(Self {
            audience,
            excluded: decode_connection_ids(&selection.excluded),
            filter,
        })
    }
}
