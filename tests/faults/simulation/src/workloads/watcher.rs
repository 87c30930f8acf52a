//! A client that joins and leaves companion groups, and builds a list of members from their messages. At
//! rest, each list must have the group's members, with their states. It also changes its own state in a group.

use std::collections::BTreeMap;

use oncewire_protocol::wire::{GroupName, Message, Metadata, Sender, Upstream};

use super::{Check, Link, ROOMS, Workload, group};
use crate::coverage::Path;
use crate::oracle::presence::{json_values, rule_for};
use crate::rules::PRESENCE_SUFFIX;
use crate::world::World;

/// The group that watchers join with metadata. Nobody publishes to it.
const STATE_GROUP: &str = "gs";

/// The value of a member's metadata key `state`, and true if the member is away.
type State = (Option<String>, bool);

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
    /// For each session, the `at` of the latest news, and its state if it is a member.
    sessions: BTreeMap<String, (u64, Option<State>)>,
    is_suspended: bool,
}

/// Returns the name of a group's companion group.
fn companion_of(watched: &str) -> GroupName {
    group(&format!("{watched}{PRESENCE_SUFFIX}"))
}

impl Workload for Watcher {
    fn act(&mut self, link: &mut Link, world: &mut World) {
        if link.accepts_work(world) && world.random.permille(200) {
            let group = companion_of(world.random.pick(&["g0", "g1", ROOMS[0], STATE_GROUP]));
            let ack_id = Some(link.next_ack_id());
            let request = if world.random.permille(700) {
                Upstream::JoinGroup {
                    group,
                    ack_id,
                    rewind: None,
                    metadata: Default::default(),
                }
            } else {
                Upstream::LeaveGroup { group, ack_id }
            };
            link.submit(world, request);
        }
        if link.accepts_work(world) && world.random.permille(100) {
            let group = group(STATE_GROUP);
            let ack_id = Some(link.next_ack_id());
            let request = if world.random.permille(800) {
                let state = world.random.pick(&[None, Some("idle"), Some("typing")]);
                let entries = state.map(|state| ("state", state));
                Upstream::JoinGroup {
                    group,
                    ack_id,
                    rewind: None,
                    metadata: Metadata::new(entries).unwrap_or_default(),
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
        let json = String::from_utf8_lossy(&message.payload.bytes);
        for (id, member) in values("connectionId").zip(json.split("connectionId").skip(1)) {
            if list.sessions.get(id).is_some_and(|known| known.0 >= at) {
                continue;
            }
            let value = |name| json_values(member.as_bytes(), name).next();
            let state = (value("state").map(str::to_owned), value("away").is_some());
            let news = (event != Some("left")).then_some(state);
            list.sessions.insert(id.to_owned(), (at, news));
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
            let Some(watched) = companion.as_str().strip_suffix(PRESENCE_SUFFIX).map(group) else {
                continue;
            };
            let Some(rule) = rule_for(&oracle.rules, &watched) else {
                continue;
            };
            let mut members: BTreeMap<&str, State> = BTreeMap::new();
            for id in oracle.members_of(&watched) {
                let metadata = oracle.presence.metadata.get(&(id.clone(), watched.clone()));
                let state = metadata.and_then(|metadata| metadata.get_ignoring_case("state"));
                let is_away = oracle.presence.away.contains(id);
                members.insert(id.as_str(), (state.map(str::to_owned), is_away));
            }
            let list = self
                .lists
                .get(&companion)
                .ok_or(format!("{companion} has sent nothing"))?;
            let listed: BTreeMap<&str, State> = list
                .sessions
                .iter()
                .filter_map(|(id, (_, state))| Some((id.as_str(), state.clone()?)))
                .collect();
            let is_suspended = oracle.presence.suspended.contains(&watched);
            let members_max = rule.members_max as usize;
            let is_right = if is_suspended {
                members.len() > (members_max * 9 / 10).max(1)
            } else {
                members.len() <= members_max && list.listed_at.is_some() && listed == members
            };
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
