//! What an operator sees of a shard's sessions and groups. Each call looks at one portion, so that the shard can serve others
//! in between (R15). Portions go by name: whatever is there from the first call to the last is seen exactly once.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::Shard;
use crate::log::{NodeCheckpoint, NodeName};
use crate::session::{Phase, Session};
use crate::wire::{ConnectionId, GroupName, Subprotocol, UserId};

/// Sessions or groups that one call looks at.
pub const SURVEY_PORTION_MAX: usize = 512;

/// A part of a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Portion<Row, Name> {
    /// What was found, in the order of names.
    pub rows: Vec<Row>,
    /// The next portion begins behind this name. None at the end of the list.
    pub more_behind: Option<Name>,
}

/// Where a session's client is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// It has a socket on this gateway.
    Connected,
    /// It has no socket, and the session waits for it.
    Away,
    /// Another gateway holds the session. Only that one knows whether it has a socket.
    Elsewhere,
    /// The session is about to end.
    Ending,
}

/// One session at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionSummary {
    /// Its id.
    pub connection_id: ConnectionId,
    /// Its user.
    pub user_id: Option<UserId>,
    /// What it speaks.
    pub subprotocol: Subprotocol,
    /// Where its client is.
    pub presence: Presence,
    /// The gateway that holds it, in a cluster.
    pub node: Option<NodeName>,
    /// How many groups it is in.
    pub groups: usize,
    /// Messages that wait for its client.
    pub outbox_messages: usize,
    /// Their payload and metadata, in bytes.
    pub outbox_bytes: usize,
    /// How full its outbox is by the nearer of its two limits, in millionths.
    pub outbox_millionths: u64,
}

impl Shard {
    /// The next portion of sessions. With a `group`, only its members among them are returned.
    pub fn survey_sessions(
        &self,
        behind: Option<&ConnectionId>,
        group: Option<&GroupName>,
    ) -> Portion<SessionSummary, ConnectionId> {
        if group.is_some_and(|group| !self.groups.contains_key(group)) {
            return Portion { rows: Vec::new(), more_behind: None };
        }
        let nodes = self.nodes();
        portion(&self.by_connection_id, behind, |_, key| {
            let session = &self.sessions[*key];
            group.is_none_or(|group| session.groups.contains(group)).then(|| self.summary(session, &nodes))
        })
    }

    /// The next portion of groups, each with the number of its members in this shard.
    pub fn survey_groups(&self, behind: Option<&GroupName>) -> Portion<(GroupName, usize), GroupName> {
        portion(&self.groups, behind, |group, members| Some((group.clone(), members.len())))
    }

    /// One session, and the first portion of its groups.
    pub fn survey_session(&self, connection_id: &ConnectionId) -> Option<(SessionSummary, Vec<GroupName>)> {
        let session = &self.sessions[*self.by_connection_id.get(connection_id)?];
        let groups = session.groups.iter().take(SURVEY_PORTION_MAX).cloned().collect();
        Some((self.summary(session, &self.nodes()), groups))
    }

    fn summary(&self, session: &Session, nodes: &[NodeCheckpoint]) -> SessionSummary {
        let (outbox, limits) = (session.outbox.lock(), &self.settings.outbox);
        let holder = nodes.iter().find(|node| session.hold.is_held_by(node.boot));
        let presence = if session.phase != Phase::Live {
            Presence::Ending
        } else if holder.is_some_and(|holder| holder.boot != self.proposer.boot()) {
            Presence::Elsewhere
        } else if outbox.is_attached() {
            Presence::Connected
        } else {
            Presence::Away
        };
        let millionths = |used: usize, max: usize| (used as u64 * 1_000_000).div_ceil(max.max(1) as u64);
        SessionSummary {
            connection_id: session.identity.connection_id.clone(),
            user_id: session.identity.user_id.clone(),
            subprotocol: session.identity.subprotocol,
            presence,
            node: holder.map(|holder| holder.name.clone()),
            groups: session.groups.len(),
            outbox_messages: outbox.messages(),
            outbox_bytes: outbox.content_bytes(),
            outbox_millionths: millionths(outbox.messages(), limits.messages_max)
                .max(millionths(outbox.content_bytes(), limits.bytes_max)),
        }
    }
}

fn portion<Name: Ord + Clone, Value, Row>(
    all: &BTreeMap<Name, Value>,
    behind: Option<&Name>,
    row: impl Fn(&Name, &Value) -> Option<Row>,
) -> Portion<Row, Name> {
    let mut rest = all.range((behind.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
    let (mut rows, mut last) = (Vec::new(), None);
    for (name, value) in rest.by_ref().take(SURVEY_PORTION_MAX) {
        rows.extend(row(name, value));
        last = Some(name);
    }
    Portion { rows, more_behind: rest.next().and(last).cloned() }
}
