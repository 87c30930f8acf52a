//! One group: why the session is in it, its place, and which of its messages go to the application.

use std::collections::BTreeMap;

use oncewire_protocol::wire::{GroupName, Metadata, SequenceId, Upstream};

use super::place::Place;
use crate::command::Ack;
use crate::event::GapReason;

/// ```text
///            session lost            rejoin submitted
/// Reading ----------------> Behind -------------------> Rejoining
///    ^                        ^                          |     |
///    |                        +------- socket lost ------+     |
///    +------------------------- ack of that rejoin ------------+
/// ```
///
/// A rejoin that fails also leads back to `Behind`. The ack of a rewind that the application has asked for leads to
/// `Reading` from any state.
///
/// If the session is a member already, live messages come before the rejoin's rewind, and again in it. So only
/// `Reading` passes messages on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The messages after the sequence id `after`, the rejoin's `rewoundAfter`, go to the application.
    Reading { after: SequenceId },
    /// The group needs a rejoin.
    Behind,
    /// A rejoin waits for its ack. `last_dropped` is the last message that has arrived meanwhile, or 0.
    Rejoining { last_dropped: SequenceId },
}

impl Default for State {
    fn default() -> Self {
        Self::Reading { after: 0 }
    }
}

#[derive(Debug, Default)]
pub(super) struct Group {
    pub state: State,
    /// `None` while this process does not know it.
    pub place: Option<Place>,
    /// True once a join of the application has succeeded, in any session.
    pub is_joined: bool,
    /// True if the latest session's token or `connect` handler names the group.
    pub is_named: bool,
    /// True if the session is in the group for neither reason, so the server must have added it. No rejoin follows.
    pub is_added: bool,
    /// True from a gap with an error until something shows that the session is in the group again.
    pub is_out: bool,
    /// The metadata of the last successful join, which a rejoin repeats.
    pub metadata: BTreeMap<String, String>,
    /// The `rewoundAfter` of the last rewind that the application has asked for in this session, or 0. That rewind
    /// goes back, so the messages before it don't count for the place.
    pub asked_after: SequenceId,
    /// Set if the application has yet to be told of a gap that no rejoin can fill. If the session is out of the
    /// group, that waits until it is back.
    pub gap: Option<GapReason>,
}

impl Group {
    /// Returns a group that the session is out of. Its return will be a gap.
    pub fn lost(reason: GapReason) -> Self {
        Self {
            is_out: true,
            gap: Some(reason),
            ..Self::default()
        }
    }

    /// Several causes make one gap, which has the first one's reason.
    pub fn note_gap(&mut self, reason: GapReason) {
        self.gap.get_or_insert(reason);
    }

    /// Returns true if a new session is to be in the group, by a rejoin.
    pub fn is_member(&self) -> bool {
        self.is_joined || self.is_named
    }

    /// Returns true if the client takes the session to be in the group.
    pub fn is_in(&self) -> bool {
        let is_reading = matches!(self.state, State::Reading { .. });
        is_reading && !self.is_out && (self.is_member() || self.is_added)
    }

    /// Notes that the session is in the group. Returns true if that is news.
    pub fn on_seen(&mut self) -> bool {
        let was_known = !self.is_out && (self.is_member() || self.is_added);
        self.is_out = false;
        self.is_added = !self.is_member();
        !was_known
    }

    pub fn is_rejoining(&self) -> bool {
        matches!(self.state, State::Rejoining { .. })
    }

    /// Returns the join that continues the group at its place. `epoch` is the current session's.
    pub fn rejoin(&self, name: &GroupName, epoch: Option<&str>) -> Upstream {
        let rewind = match &self.place {
            Some(place) => Some(format!("{place}~{place}")),
            // A continuation of no messages needs no role in a named group. Its ack says up to where messages must be
            // dropped, which includes those that the rejoin of an earlier process has rewound.
            None => epoch.map(|epoch| format!("0~{epoch}.0")),
        };
        Upstream::JoinGroup {
            group: name.clone(),
            ack_id: None,
            rewind: rewind.map(Into::into),
            metadata: Metadata::new(&self.metadata).unwrap_or_default(),
        }
    }

    /// Returns true if the message with this sequence id comes before the rewind of the group's rejoin.
    pub fn drops(&mut self, sequence_id: SequenceId) -> bool {
        match &mut self.state {
            State::Reading { after } => sequence_id <= *after,
            State::Behind => true,
            State::Rejoining { last_dropped } => {
                *last_dropped = sequence_id;
                true
            }
        }
    }

    /// Handles the ack of the rejoin. Changes nothing if some of the rewind has been dropped, as when an earlier try
    /// has taken effect in spite of its error.
    pub fn on_rejoined(&mut self, ack: &Ack, last_dropped: SequenceId) {
        let after = ack.rewind.and_then(|rewind| rewind.after);
        if after.is_some_and(|after| after < last_dropped) {
            return;
        }
        let is_complete = ack.rewind.is_some_and(|rewind| rewind.is_complete);
        self.is_out = false;
        if !is_complete || self.place.is_none() {
            self.note_gap(GapReason::Session);
        }
        self.state = State::Reading {
            after: after.unwrap_or_default(),
        };
        if ack.rewind.is_some_and(|rewind| rewind.rewound == 0) {
            self.place = ack.position.as_deref().and_then(Place::of_position);
        }
    }

    /// Handles the ack of a join whose rewind the application has asked for, and which starts after the sequence id
    /// `after`. `largest` is the largest sequence id that has arrived.
    pub fn on_asked_rewind(&mut self, after: SequenceId, largest: SequenceId) {
        self.asked_after = after;
        if largest <= after {
            self.place = None;
        }
        // While a group waits for a rejoin, it would drop this rewind. So the rewind replaces the rejoin, with a gap.
        if !matches!(self.state, State::Reading { .. }) {
            self.state = State::Reading { after };
            self.note_gap(GapReason::Session);
        }
    }

    pub fn to_stored(&self) -> StoredGroup {
        let reads_after = match self.state {
            State::Reading { after } => Some(after),
            State::Behind | State::Rejoining { .. } => None,
        };
        StoredGroup {
            reads_after,
            is_joined: self.is_joined,
            is_named: self.is_named,
            metadata: self.metadata.clone(),
            asked_after: self.asked_after,
            has_gap: self.gap.is_some(),
            is_added: self.is_added,
            is_out: self.is_out,
        }
    }

    pub fn restore(stored: StoredGroup) -> Self {
        let state = match stored.reads_after {
            Some(after) => State::Reading { after },
            None => State::Behind,
        };
        Self {
            state,
            place: None,
            is_joined: stored.is_joined,
            is_named: stored.is_named,
            metadata: stored.metadata,
            asked_after: stored.asked_after,
            gap: stored.has_gap.then_some(GapReason::Restart),
            is_added: stored.is_added,
            is_out: stored.is_out,
        }
    }
}

/// The protobuf form of a `Group`, for the client's store.
#[derive(Clone, PartialEq, prost::Message)]
pub(in crate::driver) struct StoredGroup {
    /// `None` if the group needs a rejoin.
    #[prost(uint64, optional, tag = 1)]
    reads_after: Option<u64>,
    #[prost(bool, tag = 2)]
    is_joined: bool,
    #[prost(bool, tag = 3)]
    is_named: bool,
    #[prost(btree_map = "string, string", tag = 4)]
    metadata: BTreeMap<String, String>,
    #[prost(uint64, tag = 5)]
    asked_after: u64,
    #[prost(bool, tag = 6)]
    pub(super) has_gap: bool,
    #[prost(bool, tag = 7)]
    pub(super) is_added: bool,
    #[prost(bool, tag = 8)]
    is_out: bool,
}
