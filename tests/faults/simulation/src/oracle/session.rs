//! The oracle's sessions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use oncewire_core::filter::Subject;
use oncewire_core::log::{Audience, BootId, Invoked, Offset, Selection};
use oncewire_protocol::wire::{AckId, ConnectionId, GroupName, Subprotocol};

use super::Delivery;
use super::history::Rewound;

/// The history of a session.
pub struct Session {
    pub(super) id: ConnectionId,
    pub(super) subprotocol: Subprotocol,
    pub groups: BTreeSet<GroupName>,
    /// The groups that the application has ever added it to.
    pub added_groups: BTreeSet<GroupName>,
    /// The groups that `Presence` knows it to be in.
    pub(super) reported_groups: BTreeSet<GroupName>,
    /// Its groups after each record that has changed them.
    pub(super) earlier_groups: Vec<(Offset, BTreeSet<GroupName>)>,
    pub opened_at: Offset,
    pub(super) opened_by: BootId,
    /// Its holders, each with the offset from which it held the session. The end of the session is `None`.
    pub(super) holders: Vec<(Offset, Option<BootId>)>,
    /// The messages that it must receive.
    pub deliveries: Vec<Delivery>,
    /// The results of its rewinds, by the offset of the join.
    pub rewinds: BTreeMap<Offset, Rewound>,
    /// The requests that took effect or were suppressed.
    pub requests: BTreeMap<AckId, Execution>,
    /// The stored invocations, by the hash of their id.
    pub invocations: BTreeMap<u64, Invoked>,
    /// The first payload of each of its transactions.
    pub transactions: Vec<Bytes>,
}

impl Session {
    /// Returns true if `boot` held the session at any offset from `first` to `last`.
    pub fn was_held_by(&self, boot: BootId, first: Option<Offset>, last: Option<Offset>) -> bool {
        let count_until = |limit| {
            self.holders
                .partition_point(|(offset, _)| Some(*offset) <= limit)
        };
        let holders = &self.holders[count_until(first).saturating_sub(1)..count_until(last)];
        holders.iter().any(|(_, holder)| *holder == Some(boot))
    }

    /// Returns true if it was in exactly these groups at the offset `since`, or at any later one.
    pub fn has_had_groups(&self, groups: &BTreeSet<GroupName>, since: Offset) -> bool {
        let changes = &self.earlier_groups;
        let count_until = changes.partition_point(|(offset, _)| *offset <= since);
        let current_and_later = &changes[count_until.saturating_sub(1)..];
        current_and_later.iter().any(|(_, had)| had == groups)
    }

    pub(super) fn is_selected_by(&self, selection: &Selection) -> bool {
        self.would_be_selected_by(selection, &self.groups)
    }

    /// Like `is_selected_by`, if the session were in exactly these groups.
    pub(super) fn would_be_selected_by(
        &self,
        selection: &Selection,
        groups: &BTreeSet<GroupName>,
    ) -> bool {
        let id = &self.id;
        let is_addressed = || match &selection.audience {
            Audience::All => true,
            Audience::Group(group) => groups.contains(group),
            Audience::Connection(id) => *id == self.id,
            Audience::User(_) => false,
        };
        !self.is_ended()
            && is_addressed()
            && !selection.excluded.contains(&self.id)
            && selection
                .filter
                .as_ref()
                .is_none_or(|filter| filter.selects(&Member { id, groups }))
    }

    pub(super) fn is_ended(&self) -> bool {
        matches!(self.holders.last(), Some((_, None)))
    }

    /// Returns the offset of the record that ended the session.
    pub fn ended_at(&self) -> Option<Offset> {
        let (offset, holder) = self.holders.last()?;
        holder.is_none().then_some(*offset)
    }

    /// Moves the session to a holder, or ends it. An ended session stays ended.
    pub(super) fn set_holder(&mut self, offset: Offset, holder: Option<BootId>) {
        if !self.is_ended() {
            self.holders.push((offset, holder));
        }
    }
}

/// The circumstances in which a request's record was applied.
#[derive(Debug, Clone, Copy)]
pub struct Execution {
    pub offset: Offset,
    /// The world's time when the record became durable.
    pub at_us: u64,
    pub is_guard_on: bool,
    /// The offset of the request that this one was suppressed as a retry of.
    pub original: Option<Offset>,
}

/// A session as a filter sees it.
struct Member<'a> {
    id: &'a ConnectionId,
    groups: &'a BTreeSet<GroupName>,
}

impl Subject for Member<'_> {
    fn connection_id(&self) -> &str {
        self.id.as_str()
    }

    fn user_id(&self) -> Option<&str> {
        None
    }

    fn protocol(&self) -> Option<&str> {
        None
    }

    fn group_count(&self) -> usize {
        self.groups.len()
    }

    fn is_in_group(&self, group: &str) -> bool {
        self.groups.contains(group)
    }
}
