//! Routes presence messages to rosters, the lists of the members of watched groups.

use std::collections::BTreeMap;

use oncewire_protocol::wire::GroupName;
use tokio::sync::watch;

use crate::error::Error;
use crate::roster::Roster;

/// The rosters by companion group. A value of `None` means that the session may be in the companion group,
/// but nobody reads its messages, so they are dropped. That happens in two cases:
///
/// * An earlier process watched the group, and this process has not called `Client::watch` for it.
/// * The application has dropped its `Presence`, and the request to leave has no outcome yet.
pub(super) struct Watchers(BTreeMap<GroupName, Option<watch::Sender<Roster>>>);

impl Watchers {
    pub fn new(stored: Vec<GroupName>) -> Self {
        Self(stored.into_iter().map(|group| (group, None)).collect())
    }

    /// Returns the companion groups, to be saved in the client's store.
    pub fn stored(&self) -> Vec<GroupName> {
        self.0.keys().cloned().collect()
    }

    /// Sets the roster for the companion group `group`. Fails if it already has one.
    pub fn add(&mut self, group: GroupName, roster: watch::Sender<Roster>) -> Result<(), Error> {
        let slot = self.0.entry(group).or_default();
        if slot.is_some() {
            return Err(Error::invalid("group", "this client already watches it"));
        }
        *slot = Some(roster);
        Ok(())
    }

    /// Applies a message that was sent to `group` to that group's roster, if it has one. Returns false if
    /// `group` is not one of these companion groups, so that the message is for the application.
    pub fn on_message(&self, group: &GroupName, data: &[u8]) -> bool {
        let Some(roster) = self.0.get(group) else {
            return false;
        };
        if let Some(roster) = roster {
            roster.send_if_modified(|roster| roster.apply(data));
        }
        true
    }

    /// Drops the rosters that nobody reads, and returns their companion groups, which the session must leave.
    pub fn remove_dropped(&mut self) -> Vec<GroupName> {
        let mut closed = Vec::new();
        for (group, roster) in &mut self.0 {
            if roster.as_ref().is_some_and(watch::Sender::is_closed) {
                *roster = None;
                closed.push(group.clone());
            }
        }
        closed
    }

    /// Forgets a companion group that the session has left, unless it has a roster. It has one if the
    /// application has started to watch the group in the meantime.
    pub fn on_left(&mut self, group: &GroupName) {
        if self.0.get(group).is_some_and(Option::is_none) {
            self.0.remove(group);
        }
    }

    /// Empties the rosters. The gateway sends the next session new lists of members. Their offsets may be
    /// from another log, and so can't be compared with those that the rosters have seen.
    pub fn on_session_lost(&self) {
        for roster in self.0.values().flatten() {
            roster.send_replace(Roster::default());
        }
    }
}
