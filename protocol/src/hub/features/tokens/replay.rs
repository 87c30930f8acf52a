//! Keeps a suspended session from gaining by groups that its renewal takes away.
//!
//! Until the renewal, nobody knows which of its groups the session may keep, so a filter sees them all. The trail lists
//! the changes to the session's groups in that time. The renewal replays them as if the session had lost
//! those groups when it was suspended. For a session that loses `staff`:
//!
//! * A join with the filter `'staff' in groups` is undone, and so is any join that rested on that one.
//! * A removal with the filter `not('staff' in groups)`, which has spared the session, takes effect.
//! * The waiting messages that it would not have got are skipped.
//!
//! The trail must lack no change after its first. Otherwise the replay would undo deserved joins, and only on the gateways
//! whose outbox gives them a reason to run it.

use std::collections::BTreeSet;

use super::trail::Trail;
use crate::filter::{Filter, Subject};
use crate::hub::base::ids::SessionKey;
use crate::hub::state::context::ApplyContext;
use crate::hub::state::session::Session;
use crate::hub::state::table::VISIT_STEPS;
use crate::log::{Body, CommandRecord, Selection, SessionRecord, Time, TrailEffect, TrailEntry};
use crate::session::{Memberships, SharedMessage};
use crate::wire::{GroupName, Sender, SequenceId};

/// A record's change of groups.
struct GroupChange<'a> {
    /// For a removal, empty means all groups.
    groups: &'a [GroupName],
    /// `None` for a client's own request.
    selection: Option<&'a Selection>,
    /// `None` if the record can't begin a trail.
    wall_time: Option<Time>,
}

impl<'a> GroupChange<'a> {
    fn of(body: &'a Body) -> Option<Self> {
        if let Body::Session(
            SessionRecord::Joined { groups, .. } | SessionRecord::Left { groups, .. },
        ) = body
        {
            return (!groups.is_empty()).then_some(Self {
                groups,
                selection: None,
                wall_time: None,
            });
        }
        let Body::Command(
            CommandRecord::Added {
                selection,
                groups,
                wall_time,
                ..
            }
            | CommandRecord::Removed {
                selection,
                groups,
                wall_time,
            },
        ) = body
        else {
            return None;
        };
        Some(Self {
            groups,
            selection: Some(selection),
            wall_time: *wall_time,
        })
    }

    /// Returns true if the change belongs in the session's trail. Once there is one, every change does: a client's request
    /// can follow the expiry of its token, and another gateway's clock can be behind.
    fn enters_trail_of(&self, session: &Session) -> bool {
        let token = &session.features.token;
        let id = &session.identity.connection_id;
        let is_suspended = self.wall_time.is_some_and(|at| token.is_suspended_at(at));
        (is_suspended || token.trail().is_some())
            && self.selection.is_none_or(|it| !it.excluded.contains(id))
    }
}

/// Adds the record that is being applied to the session's trail, if the session has one or is suspended.
pub fn note(ctx: &mut ApplyContext, key: SessionKey, effect: TrailEffect) {
    let Some(change) = GroupChange::of(&ctx.record.body) else {
        return;
    };
    let Some(session) = ctx.sessions.peek(key) else {
        return;
    };
    if !change.enters_trail_of(session) {
        return;
    }
    let groups = change.groups;
    let filter = change.selection.and_then(|it| it.filter.clone());
    let steps = VISIT_STEPS * (groups.len() + session.groups.len());
    let entry = TrailEntry {
        after: session.outbox.lock().sequence_ids().last,
        effect,
        groups: concerned_groups(&session.groups, groups, effect),
        filter: filter.filter(Filter::tests_groups),
    };
    ctx.sessions.add_steps(steps);
    if !entry.groups.is_empty()
        && let Some(mut session) = ctx.sessions.get(key)
    {
        let Session {
            features, groups, ..
        } = &mut *session;
        features.token.trail_mut(groups).push(entry);
        session.charge_state();
    }
}

/// Returns those of a record's `groups` that concern a session. An addition concerns even a member, whose membership may
/// so far rest on a lost group.
fn concerned_groups(
    memberships: &Memberships,
    groups: &[GroupName],
    effect: TrailEffect,
) -> Vec<GroupName> {
    if effect == TrailEffect::Added {
        return groups.to_vec();
    }
    if groups.is_empty() {
        return memberships.iter().cloned().collect();
    }
    let mut held = groups.to_vec();
    held.retain(|group| memberships.contains(group));
    held
}

/// Returns true if `body` renews a session whose trail has overflowed. Nothing tells what that session may keep.
#[inline]
pub fn forbids_renewal(session: &Session, body: &Body) -> bool {
    let trail = session.features.token.trail();
    trail.is_some_and(|trail| trail.stored().is_incomplete) && body.renewal().is_some()
}

/// Follows a session's groups through its trail and its waiting messages, for a renewal.
pub(super) struct Replay<'a, F> {
    session: &'a Session,
    /// The groups that the renewal takes away, whether or not the session is in them.
    lost: &'a BTreeSet<GroupName>,
    /// Returns true if the new token gives a group, so that a join needs no other reason.
    is_given: F,
    /// The entries that have yet to be replayed.
    entries: &'a [TrailEntry],
    /// The groups that the session was in at this point.
    held: BTreeSet<GroupName>,
    /// Those of `held` that it would have been in without the lost ones.
    kept: BTreeSet<GroupName>,
    /// The work so far, in steps of the fold.
    steps: usize,
}

impl<'a, F: Fn(&GroupName) -> bool> Replay<'a, F> {
    pub fn new(session: &'a Session, lost: &'a BTreeSet<GroupName>, is_given: F) -> Self {
        let trail = session.features.token.trail().map(Trail::stored);
        let held: BTreeSet<GroupName> = match trail {
            Some(trail) => trail.groups.iter().cloned().collect(),
            None => session.groups.iter().cloned().collect(),
        };
        Self {
            session,
            lost,
            is_given,
            entries: trail.map_or(&[], |trail| &trail.entries),
            kept: held.difference(lost).cloned().collect(),
            held,
            steps: 0,
        }
    }

    /// Returns true if the session has got the message with this id only because of a lost group. Call it in the order
    /// of the ids.
    pub fn is_undeserved(&mut self, id: SequenceId, message: &SharedMessage) -> bool {
        self.advance_to(id);
        if let Sender::Group { group, .. } = &message.message().sender
            && self.held.contains(group)
            && !self.kept.contains(group)
        {
            return true;
        }
        let Some(filter) = message.filter() else {
            return false;
        };
        self.steps += 3 * VISIT_STEPS * (1 + filter.groups().len() + filter.cost());
        let none = BTreeSet::new();
        if self.selects(filter, &self.kept, &none) {
            return false;
        }
        // The session may have left a lost group since the message was sent.
        self.selects(filter, &self.kept, self.lost) || self.selects(filter, &self.held, &none)
    }

    /// Returns the groups that the session must leave, and the replay's work, in steps of the fold.
    pub fn finish(mut self) -> (Vec<GroupName>, usize) {
        self.advance_to(SequenceId::MAX);
        let undeserved = self.held.difference(&self.kept).cloned().collect();
        (undeserved, self.steps)
    }

    /// Replays the entries that precede the message with this id.
    fn advance_to(&mut self, id: SequenceId) {
        while let Some((entry, rest)) = self.entries.split_first()
            && entry.after < id
        {
            self.entries = rest;
            self.replay(entry);
        }
    }

    fn replay(&mut self, entry: &TrailEntry) {
        let mut checks = entry.groups.len();
        let mut is_selected = true;
        if let Some(filter) = &entry.filter {
            checks += filter.groups().len() + filter.cost();
            is_selected = self.selects(filter, &self.kept, &BTreeSet::new());
        }
        self.steps += VISIT_STEPS * checks;
        for group in &entry.groups {
            match entry.effect {
                TrailEffect::Added => {
                    self.held.insert(group.clone());
                    if !self.lost.contains(group) && (is_selected || (self.is_given)(group)) {
                        self.kept.insert(group.clone());
                    }
                }
                TrailEffect::Removed => {
                    self.held.remove(group);
                    self.kept.remove(group);
                }
                TrailEffect::Spared if is_selected => {
                    self.kept.remove(group);
                }
                TrailEffect::Spared => {}
            }
        }
    }

    /// Returns true if `filter` would select the session if it were in `groups` and `others`, which share no group.
    fn selects(
        &self,
        filter: &Filter,
        groups: &BTreeSet<GroupName>,
        others: &BTreeSet<GroupName>,
    ) -> bool {
        filter.selects(&WithGroups {
            session: self.session,
            groups: [groups, others],
        })
    }
}

/// A session as a filter would see it if it had other groups.
struct WithGroups<'a> {
    session: &'a Session,
    groups: [&'a BTreeSet<GroupName>; 2],
}

impl Subject for WithGroups<'_> {
    fn connection_id(&self) -> &str {
        self.session.connection_id()
    }

    fn user_id(&self) -> Option<&str> {
        self.session.user_id()
    }

    fn protocol(&self) -> Option<&str> {
        self.session.protocol()
    }

    fn group_count(&self) -> usize {
        self.groups.iter().map(|groups| groups.len()).sum()
    }

    fn is_in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|groups| groups.contains(group))
    }
}
