//! The groups whose presence messages are suspended, because they have too many members, or because the
//! list of their members is too large for a message.

use std::collections::BTreeSet;

use crate::hub::base::verdict::IgnoreReason;
use crate::hub::features::HubState;
use crate::hub::features::rules::HubRules;
use crate::hub::features::state::{LogEntry, NewRecord, State, StoredState};
use crate::log::{
    Audience, Body, CommandRecord, HubCheckpoint, MessageRecord, Rules, SessionRecord, Streamed,
    TransactionItem,
};
use crate::session::Rejection;
use crate::wire::GroupName;

/// The approximate memory per suspended group, in bytes, without the text of its name.
const GROUP_BYTES: usize = 64;

/// The suspended groups. This is hub-wide state.
#[derive(Debug, Default)]
pub struct SuspendedGroups {
    groups: BTreeSet<GroupName>,
    name_bytes: usize,
}

impl SuspendedGroups {
    pub fn contains(&self, group: &GroupName) -> bool {
        self.groups.contains(group)
    }

    /// Iterates over the groups, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &GroupName> {
        self.groups.iter()
    }
}

impl State for SuspendedGroups {
    fn save(&self, checkpoint: &mut HubCheckpoint) {
        checkpoint.suspended_groups = self.iter().cloned().collect();
    }

    fn restore(stored: &StoredState) -> Option<Self> {
        Some(stored.hub.suspended_groups.iter().collect())
    }

    /// Clients can't publish to a companion group. A join adds presence messages, which stay in memory
    /// until the leader has sent them. They are never dropped, so the pool for hub-wide state may refuse a join.
    #[inline]
    fn admit(state: &HubState, request: &NewRecord) -> Result<(), Rejection> {
        let body = request.body;
        if state.rules.current().presence.is_empty() {
            return Ok(());
        }
        if is_client_publish_to_companion(&state.rules, body) {
            return Err(Rejection::CompanionGroup);
        }
        if let Body::Session(SessionRecord::Joined { .. })
        | Body::Command(CommandRecord::Added { .. }) = body
        {
            return request.require_memory();
        }
        Ok(())
    }

    /// A record can't suspend or resume a group that is in that state already.
    #[inline]
    fn check(state: &HubState, entry: &LogEntry) -> Result<(), IgnoreReason> {
        if let Body::NotificationsSent(sent) = &entry.record.body
            && let Some((group, is_suspended)) = sent.suspension()
            && state.presence.contains(group) == is_suspended
        {
            return Err(IgnoreReason::ConditionFailed);
        }
        Ok(())
    }

    #[inline]
    fn apply(state: &mut HubState, entry: &LogEntry) {
        let Body::NotificationsSent(sent) = &entry.record.body else {
            return;
        };
        let suspended = &mut state.presence;
        match sent.suspension() {
            Some((group, true)) => {
                suspended.groups.insert(group.clone());
                suspended.name_bytes += group.as_str().len();
            }
            Some((group, false)) => {
                suspended.groups.remove(group);
                suspended.name_bytes -= group.as_str().len();
            }
            None => {}
        }
    }

    fn on_rules_changed(state: &mut HubState, _: &Rules) {
        let is_watched = |group: &&GroupName| state.rules.presence_rule(group.as_str()).is_some();
        state.presence = state.presence.iter().filter(is_watched).collect();
    }

    fn application_bytes(&self) -> usize {
        self.groups.len() * GROUP_BYTES + self.name_bytes
    }
}

impl<'a> FromIterator<&'a GroupName> for SuspendedGroups {
    fn from_iter<I: IntoIterator<Item = &'a GroupName>>(groups: I) -> Self {
        let groups: BTreeSet<_> = groups.into_iter().cloned().collect();
        Self {
            name_bytes: groups.iter().map(|group| group.as_str().len()).sum(),
            groups,
        }
    }
}

/// Returns true if, with this record, a client would publish to a companion group.
fn is_client_publish_to_companion(rules: &HubRules, body: &Body) -> bool {
    let is_companion = |group: &GroupName| rules.watched_by(group.as_str()).is_some();
    let Body::Message(record) = body else {
        return false;
    };
    match record {
        MessageRecord::Published(published) => {
            published.publisher.is_some() && published.groups.iter().any(is_companion)
        }
        MessageRecord::Transaction(transaction) => {
            let is_to_companion = |item: &TransactionItem| matches!(&item.message.selection.audience, Audience::Group(group) if is_companion(group));
            transaction.publisher.is_some() && transaction.items.iter().any(is_to_companion)
        }
        MessageRecord::Streamed(Streamed { stream, .. }) => {
            stream.connection_id.is_some() && is_companion(&stream.options.group)
        }
        MessageRecord::Sent(_) => false,
    }
}
