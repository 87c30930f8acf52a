//! A client that joins and leaves companion groups, and builds a list of members from their messages. At
//! rest, each list must equal the membership.

use std::collections::{BTreeMap, BTreeSet};

use oncewire_protocol::wire::{GroupName, Message, Sender, Upstream};

use super::{Check, Link, ROOMS, Workload, group};
use crate::coverage::Path;
use crate::oracle::presence::{json_values, rule_for};
use crate::rules::PRESENCE_SUFFIX;
use crate::world::World;

#[derive(Default)]
pub struct Watcher {
    /// The lists by companion group.
    lists: BTreeMap<GroupName, List>,
}

/// A group's members, as its presence messages describe them.
#[derive(Debug, Default)]
struct List {
    /// The `at` of the latest `present`, if one has come. A session without an entry had left by then.
    listed_at: Option<u64>,
    /// For each session, the `at` of the latest news, and true if it is a member.
    sessions: BTreeMap<String, (u64, bool)>,
    is_suspended: bool,
}

/// Returns the name of a group's companion group.
pub fn companion_of(watched: &str) -> GroupName {
    group(&format!("{watched}{PRESENCE_SUFFIX}"))
}

impl Workload for Watcher {
    fn act(&mut self, link: &mut Link, world: &mut World) {
        if link.accepts_work(world) && world.random.permille(200) {
            let group = companion_of(world.random.pick(&["g0", "g1", ROOMS[0]]));
            let ack_id = Some(link.next_ack_id());
            let request = if world.random.permille(700) {
                Upstream::JoinGroup {
                    group,
                    ack_id,
                    rewind: None,
                }
            } else {
                Upstream::LeaveGroup { group, ack_id }
            };
            link.submit(world, request);
        }
    }

    fn on_new_message(&mut self, message: &Message) {
        let Sender::Group { group, .. } = &message.sender else {
            return;
        };
        let list = self.lists.entry(group.clone()).or_default();
        let values = |name| json_values(&message.payload.bytes, name);
        let event = values("event").next();
        let at = values("at").next().and_then(|at| at.parse().ok());
        list.is_suspended = event == Some("suspended");
        let Some(at) = at.filter(|at| Some(*at) >= list.listed_at) else {
            return;
        };
        if event == Some("present") {
            list.sessions.retain(|_, (changed_at, _)| *changed_at > at);
            list.listed_at = Some(at);
        }
        for id in values("connectionId") {
            let news = (at, event != Some("left"));
            let known = list.sessions.entry(id.to_owned()).or_insert(news);
            *known = if known.0 < at { news } else { *known };
        }
    }

    fn on_session_lost(&mut self) {
        self.lists.clear();
    }

    fn finish(&self, link: &Link, world: &mut World) -> Check {
        let companions = link
            .history(world)
            .map(|session| session.groups.clone())
            .unwrap_or_default();
        for companion in companions {
            let oracle = &world.hubs[link.hub].oracle;
            let watched = group(companion.as_str().trim_end_matches(PRESENCE_SUFFIX));
            let Some(rule) = rule_for(&oracle.rules, &watched) else {
                continue;
            };
            let members: BTreeSet<&str> =
                oracle.members_of(&watched).map(|id| id.as_str()).collect();
            let list = self
                .lists
                .get(&companion)
                .ok_or(format!("{companion} has sent nothing"))?;
            let listed = list
                .sessions
                .iter()
                .filter(|(_, (_, is_member))| *is_member)
                .map(|(id, _)| &**id);
            let is_suspended = oracle.presence.suspended.contains(&watched);
            let is_too_large = members.len() > rule.members_max as usize;
            let is_listed = list.listed_at.is_some() && listed.eq(members.iter().copied());
            let is_right = is_suspended == is_too_large && (is_suspended || is_listed);
            if !is_right || list.is_suspended != is_suspended {
                return Err(format!(
                    "{watched} has {members:?}, suspended: {is_suspended}, but it sees {list:?}"
                ));
            }
            world.cover(Path::PresenceListCompared);
        }
        Ok(())
    }
}
