//! Builds the list of a group's members from presence messages.

use std::collections::{BTreeMap, VecDeque};

use serde::Deserialize;

/// The maximum number of remembered departures (`Left` messages). They are remembered so that a full list
/// which is older than a departure, but arrives after it, does not bring the member back.
const DEPARTURES_MAX: usize = 10_000;

/// A session in a watched group.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Member {
    /// The session's id.
    pub connection_id: String,
    /// The session's user, unless it is anonymous.
    pub user_id: Option<String>,
    /// The metadata of the session's last join.
    #[serde(default)]
    pub metadata: BTreeMap<String, String>,
    /// True after 5 s without a socket, or 7 s without an answer to a ping.
    #[serde(default, rename = "away")]
    pub is_away: bool,
}

/// The data of a presence message. `at` is the offset in the hub's log at which the change happened, or at
/// which the list was valid. Messages about one member arrive in order, but they can overtake the full list
/// or be overtaken by it. If a change and a list disagree, the one with the larger `at` wins.
#[derive(Deserialize)]
#[serde(tag = "event", rename_all = "camelCase")]
enum Notification {
    /// The full list of members.
    Present { at: u64, members: Vec<Member> },
    /// A member's whole state, after it has joined or changed.
    #[serde(alias = "updated", alias = "away", alias = "back")]
    Joined {
        at: u64,
        #[serde(flatten)]
        member: Member,
    },
    Left {
        at: u64,
        #[serde(flatten)]
        member: Member,
    },
    /// The gateway has stopped sending the group's presence messages for now, so the list is no longer valid.
    Suspended,
}

/// The members of one watched group, as far as the presence messages so far have reported them.
#[derive(Debug, Default)]
pub(crate) struct Roster {
    /// The offset of the latest full list, or `None` while there is no valid one.
    listed_at: Option<u64>,
    /// The members by connection id. Each has the offset of its latest `Joined` message. If a full list is
    /// newer than that message, or there was no such message, it has the offset of the list.
    members: BTreeMap<String, (u64, Member)>,
    /// The offsets and connection ids of the departures after `listed_at`.
    departures: VecDeque<(u64, String)>,
}

impl Roster {
    /// Returns the members, sorted by connection id, or `None` while there is no valid list.
    pub fn members(&self) -> Option<Vec<Member>> {
        self.listed_at?;
        let members = self.members.values().map(|(_, member)| member.clone());
        Some(members.collect())
    }

    /// Applies the data of a presence message, and returns true if the result of `members()` may have
    /// changed. Ignores data that is invalid or older than the latest full list.
    pub fn apply(&mut self, data: &[u8]) -> bool {
        let is_news = |at| self.listed_at.is_none_or(|listed_at| at > listed_at);
        match serde_json::from_slice(data) {
            Ok(Notification::Present { at, members }) if self.listed_at <= Some(at) => {
                self.listed_at = Some(at);
                self.members.retain(|_, (joined_at, _)| *joined_at > at);
                self.departures.retain(|(left_at, _)| *left_at > at);
                for member in members {
                    if !self
                        .departures
                        .iter()
                        .any(|(_, id)| *id == member.connection_id)
                    {
                        self.members
                            .entry(member.connection_id.clone())
                            .or_insert((at, member));
                    }
                }
            }
            Ok(Notification::Joined { at, member }) if is_news(at) => {
                self.members
                    .insert(member.connection_id.clone(), (at, member));
            }
            Ok(Notification::Left { at, member }) if is_news(at) => {
                self.members.remove(&member.connection_id);
                if self.departures.len() == DEPARTURES_MAX {
                    self.departures.pop_front();
                }
                self.departures.push_back((at, member.connection_id));
            }
            Ok(Notification::Suspended) => {
                *self = Self::default();
                return true;
            }
            _ => return false,
        }
        self.listed_at.is_some()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn change(roster: &mut Roster, event: &str, at: u64, id: &str) -> bool {
        let data =
            json!({"event": event, "at": at, "connectionId": id, "userId": null, "members": 1});
        roster.apply(data.to_string().as_bytes())
    }

    fn list(roster: &mut Roster, at: u64, ids: &[&str]) -> bool {
        let members: Vec<_> = ids
            .iter()
            .map(|id| json!({"connectionId": id, "userId": "u"}))
            .collect();
        roster.apply(
            json!({"event": "present", "at": at, "members": members})
                .to_string()
                .as_bytes(),
        )
    }

    fn ids(roster: &Roster) -> Vec<String> {
        roster
            .members()
            .unwrap()
            .into_iter()
            .map(|member| member.connection_id)
            .collect()
    }

    #[test]
    fn the_latest_offset_wins_whatever_the_order_of_arrival() {
        let mut roster = Roster::default();
        change(&mut roster, "joined", 5, "gone");
        change(&mut roster, "joined", 11, "new");
        change(&mut roster, "left", 12, "leaver");
        assert_eq!(roster.members(), None);
        assert!(list(&mut roster, 10, &["leaver", "old"]));
        assert_eq!(ids(&roster), ["new", "old"]);
        assert!(!change(&mut roster, "left", 9, "old"));
        assert!(!change(&mut roster, "joined", 10, "gone"));
        assert!(!list(&mut roster, 8, &["gone"]));
        assert_eq!(ids(&roster), ["new", "old"]);
    }

    #[test]
    fn a_change_of_a_member_outlasts_an_older_list() {
        for (event, is_away) in [("updated", false), ("away", true), ("back", false)] {
            let mut roster = Roster::default();
            let data = json!({"event": event, "at": 2, "connectionId": "a", "metadata": {"name": "Ann"}, "away": is_away});
            roster.apply(data.to_string().as_bytes());
            list(&mut roster, 1, &["a"]);
            let member = &roster.members().unwrap()[0];
            assert_eq!(member.metadata["name"], "Ann");
            assert_eq!(member.is_away, is_away);
        }
    }

    #[test]
    fn a_suspended_group_has_no_list_until_the_next_one_arrives() {
        let mut roster = Roster::default();
        list(&mut roster, 1, &["a"]);
        assert!(roster.apply(br#"{"event":"suspended","members":2}"#));
        assert!(!roster.apply(br#"{"event":"resumed"}"#));
        assert_eq!(roster.members(), None);
        list(&mut roster, 7, &["b"]);
        assert_eq!(ids(&roster), ["b"]);
    }

    #[test]
    fn only_the_latest_departures_are_remembered() {
        let mut roster = Roster::default();
        for number in 0..=DEPARTURES_MAX as u64 {
            change(&mut roster, "left", 2 + number, &number.to_string());
        }
        list(&mut roster, 1, &["0", "1"]);
        assert_eq!(ids(&roster), ["0"]);
    }
}
