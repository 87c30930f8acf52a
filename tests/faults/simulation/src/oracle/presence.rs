//! The oracle's presence: the changes of members that watchers and event handlers must be told of.

use std::collections::{BTreeMap, BTreeSet};

use oncewire_core::log::{Offset, PresenceMessage, PresenceRule, Rules};
use oncewire_protocol::wire::{ConnectionId, GroupName, Metadata};

use super::matches;
use crate::coverage::Path;

/// A change of a member: the session, the offset of the record, the group, and one of `MEMBER_EVENTS`.
pub type MembershipChange = (ConnectionId, Offset, GroupName, &'static str);

const MEMBER_EVENTS: [&str; 5] = ["joined", "left", "updated", "away", "back"];

/// The state of presence according to the log.
#[derive(Default)]
pub struct Presence {
    pub suspended: BTreeSet<GroupName>,
    /// The sessions that are away.
    pub away: BTreeSet<ConnectionId>,
    /// The metadata of the members that have any.
    pub metadata: BTreeMap<(ConnectionId, GroupName), Metadata>,
    /// The changes that event handlers must get.
    pub events: BTreeSet<MembershipChange>,
    /// The changes whose message has not been delivered. The value is false if the message may be left out,
    /// because a suspension or new rules give the watchers a new list.
    unsent: BTreeMap<MembershipChange, bool>,
}

/// Returns the rule by which a group is watched.
pub fn rule_for<'a>(rules: &'a Rules, group: &GroupName) -> Option<&'a PresenceRule> {
    rules
        .presence
        .iter()
        .find(|rule| matches(&rule.groups, group))
}

/// Iterates over the values of a property in a presence message, at any depth. The values must be numbers, or
/// strings without escapes.
pub fn json_values<'a>(json: &'a [u8], name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let json = std::str::from_utf8(json).unwrap_or_default();
    let rests: Vec<_> = json.split(&format!("\"{name}\":")).skip(1).collect();
    rests
        .into_iter()
        .filter_map(|rest| rest.trim_start_matches('"').split(['"', ',', '}']).next())
}

impl Presence {
    pub fn on_change(&mut self, change: MembershipChange, rules: &Rules) {
        let (id, _, group, event) = &change;
        if *event == "left" {
            self.metadata.remove(&(id.clone(), group.clone()));
        }
        let mut event_rules = rules
            .presence_events
            .iter()
            .filter(|rule| matches(&rule.groups, group));
        if event_rules
            .any(|rule| (*event == "joined" && rule.joined) || (*event == "left" && rule.left))
        {
            self.events.insert(change.clone());
        }
        if rule_for(rules, group).is_some() && !self.suspended.contains(group) {
            self.unsent.insert(change, true);
        }
    }

    /// Applies the metadata of a join. `groups` are the session's groups before it.
    pub fn on_metadata(
        &mut self,
        (id, offset, group): (&ConnectionId, Offset, &GroupName),
        metadata: &Metadata,
        groups: &BTreeSet<GroupName>,
        rules: &Rules,
    ) -> Option<Path> {
        let member = (id.clone(), group.clone());
        let previous = self.metadata.insert(member, metadata.clone());
        if !groups.contains(group) || previous.as_ref() == Some(metadata) {
            return None;
        }
        self.on_change((id.clone(), offset, group.clone(), "updated"), rules);
        Some(Path::PresenceUpdated)
    }

    /// Applies an `Away` record of a session that is in `groups`.
    pub fn on_away(
        &mut self,
        (id, offset): (&ConnectionId, Offset),
        is_away: bool,
        groups: &BTreeSet<GroupName>,
        rules: &Rules,
    ) -> Result<Option<Path>, &'static str> {
        let (is_change, event, path) = if is_away {
            (self.away.insert(id.clone()), "away", Path::PresenceAway)
        } else {
            (self.away.remove(id), "back", Path::PresenceBack)
        };
        if !is_change {
            return Err("a session is reported as away or back twice in a row");
        }
        for group in groups {
            self.on_change((id.clone(), offset, group.clone(), event), rules);
        }
        Ok(Some(path))
    }

    /// Drops the messages that are owed. None of them may be delivered afterwards.
    pub fn on_emptied(&mut self) {
        self.unsent.clear();
    }

    pub fn on_configured(&mut self, rules: &Rules) {
        self.suspended
            .retain(|group| rule_for(rules, group).is_some());
        self.unsent
            .values_mut()
            .for_each(|is_required| *is_required = false);
    }

    /// Suspends or resumes a group. Returns false if it is in that state already.
    pub fn set_suspended(&mut self, group: &GroupName, is_suspended: bool) -> bool {
        if !is_suspended {
            return self.suspended.remove(group);
        }
        for ((.., changed_group, _), is_required) in &mut self.unsent {
            *is_required &= changed_group != group;
        }
        self.suspended.insert(group.clone())
    }

    /// Checks that a delivered message about a member is the next change of its session in its group.
    pub fn on_delivered(
        &mut self,
        PresenceMessage { group, json, .. }: &PresenceMessage,
    ) -> Result<(), &'static str> {
        let value = |name| json_values(json, name).next().unwrap_or_default();
        let Some(event) = MEMBER_EVENTS
            .into_iter()
            .find(|event| *event == value("event"))
        else {
            return Ok(());
        };
        let id = ConnectionId::new(value("connectionId"));
        let at = Offset(value("at").parse().unwrap_or_default());
        let change = (id.clone(), at, group.clone(), event);
        self.unsent
            .remove(&change)
            .ok_or("a presence message is repeated, late or made up")?;
        let is_earlier = |(other, offset, other_group, _): &MembershipChange| {
            *other == id && other_group == group && *offset < at
        };
        if self
            .unsent
            .iter()
            .any(|(change, is_required)| *is_required && is_earlier(change))
        {
            return Err("a presence message has overtaken an earlier one of its session");
        }
        self.unsent.retain(|change, _| !is_earlier(change));
        Ok(())
    }

    /// Returns a change whose message is still owed, if any.
    pub fn first_unsent(&self) -> Option<&MembershipChange> {
        self.unsent
            .iter()
            .find_map(|(change, is_required)| is_required.then_some(change))
    }
}
