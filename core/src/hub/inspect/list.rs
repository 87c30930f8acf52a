//! Paged listings of a hub's sessions, groups and group members, and the totals over its sessions.
//!
//! Each call returns one page, so that the hub can serve other work in between (R15). Pages are ordered by
//! name, so an entry that exists from the first call to the last is returned exactly once.

use std::ops::Bound;

use crate::hub::machine::Hub;
use crate::hub::state::session::{Phase, Session};
use crate::log::{MemberState, NodeCheckpoint, NodeName, SessionToken};
use crate::session::{
    ClientState, Outbox, Principal, RoleNames, SessionTotals, SocketTimes, Transport,
};
use crate::wire::{ConnectionId, GroupName, Subprotocol, UserId};

/// The maximum number of entries that one call of `list_sessions` or `list_groups` examines. `list_members`
/// has no such limit: each call visits all of the group's members.
pub const LIST_PAGE_MAX: usize = 512;

/// What an operator sees of one session.
#[derive(Debug, Clone)]
pub struct SessionDetails {
    /// What a listing has too.
    pub summary: SessionSummary,
    /// Up to [`LIST_PAGE_MAX`] of its groups.
    pub groups: Vec<GroupName>,
    /// What it may do.
    pub permissions: RoleNames,
    /// Its access token.
    pub token: SessionToken,
    /// True if a revocation has suspended it.
    pub is_revoked: bool,
}

/// One page of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListPage<Row, Name> {
    /// The entries, sorted by name.
    pub rows: Vec<Row>,
    /// The name after which the next page starts. `None` on the last page.
    pub next_cursor: Option<Name>,
}

/// A session as a member of one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupMember {
    /// The session's connection id.
    pub connection_id: ConnectionId,
    /// The session's user, if any.
    pub user_id: Option<UserId>,
    /// The state that watchers see. It is up to date only if the group has a presence rule.
    pub state: MemberState,
}

/// A snapshot of one session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionSummary {
    /// The session's connection id.
    pub connection_id: ConnectionId,
    /// The session's user, if any.
    pub user_id: Option<UserId>,
    /// The party that pays for the session.
    pub principal: Principal,
    /// The session's subprotocol.
    pub subprotocol: Subprotocol,
    /// The status of the session's client.
    pub client_state: ClientState,
    /// True if the client has a socket on this gateway, and is late with its answer to a ping.
    pub is_silent: bool,
    /// True if presence reports the session as away. Unlike `is_silent`, every gateway of a cluster knows this.
    pub is_away: bool,
    /// The times of the client's socket, if it has one on this gateway.
    pub socket_times: Option<SocketTimes>,
    /// The transport of that socket.
    pub transport: Option<Transport>,
    /// The gateway that holds the session, in a cluster.
    pub node: Option<NodeName>,
    /// The number of groups that the session is in.
    pub groups: usize,
    /// The number of messages in the outbox.
    pub outbox_messages: usize,
    /// The payload and metadata in the outbox, in bytes.
    pub outbox_bytes: usize,
    /// The outbox's fill level, in millionths of the configured message limit or byte limit, whichever gives
    /// the higher value. It can exceed a million after a crash or a move to another gateway, when an outbox
    /// may hold twice as much for a while (R14).
    pub outbox_millionths: u64,
}

impl Hub {
    /// Returns up to `count_max` of a group's members, in connection id order, starting after the id `after`.
    /// Sessions that are hidden, finishing their last requests or ending are left out.
    pub fn list_members(
        &self,
        group: &GroupName,
        after: Option<&ConnectionId>,
        count_max: usize,
    ) -> Vec<GroupMember> {
        let sessions = self
            .sessions
            .keys_in_group(group.as_str())
            .map(|key| &self.sessions[key]);
        let mut rows: Vec<_> = sessions
            .filter(|session| session.phase == Phase::Live && !session.identity.is_hidden)
            .filter(|session| Some(&session.identity.connection_id) > after)
            .collect();
        if rows.len() > count_max {
            rows.select_nth_unstable_by_key(count_max, |session| &session.identity.connection_id);
            rows.truncate(count_max);
        }
        rows.sort_unstable_by_key(|session| &session.identity.connection_id);
        let to_member = |session: &Session| GroupMember {
            connection_id: session.identity.connection_id.clone(),
            user_id: session.identity.user_id.clone(),
            state: session.member_state(group),
        };
        rows.into_iter().map(to_member).collect()
    }

    /// Returns the page of sessions after the id `after`. If `group` is set, the page is filtered to that
    /// group's members, and so may be empty without being the last.
    pub fn list_sessions(
        &self,
        after: Option<&ConnectionId>,
        group: Option<&GroupName>,
    ) -> ListPage<SessionSummary, ConnectionId> {
        if group.is_some_and(|group| self.sessions.groups().get(group).is_none()) {
            return ListPage {
                rows: Vec::new(),
                next_cursor: None,
            };
        }
        let nodes = self.nodes();
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let sessions = self.sessions.by_connection_id();
        let remaining = sessions.range::<ConnectionId, _>((start, Bound::Unbounded));
        paginate(remaining, |_, key| {
            let session = &self.sessions[*key];
            group
                .is_none_or(|group| session.groups.contains(group))
                .then(|| self.summary(session, &nodes))
        })
    }

    /// Returns the page of groups after the name `after`, each with its number of members.
    pub fn list_groups(
        &self,
        after: Option<&GroupName>,
    ) -> ListPage<(GroupName, usize), GroupName> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let remaining = self.sessions.groups().iter_from(start);
        paginate(remaining, |group, members| {
            Some((group.clone(), members.len()))
        })
    }

    /// Returns a session's summary and up to `LIST_PAGE_MAX` of its groups, or `None` if it does not exist.
    pub fn describe_session(&self, connection_id: &ConnectionId) -> Option<SessionDetails> {
        let session = &self.sessions[self.sessions.key_of(connection_id)?];
        let token = &session.features.token;
        Some(SessionDetails {
            summary: self.summary(session, &self.nodes()),
            groups: session.groups.iter().take(LIST_PAGE_MAX).cloned().collect(),
            permissions: session.permissions.to_role_names(),
            token: *token.current(),
            is_revoked: token.is_suspended_by_revocation(),
        })
    }

    /// Returns the totals over all sessions, without visiting any.
    pub fn session_totals(&self) -> SessionTotals {
        self.sessions.totals()
    }

    /// Computes what [`Hub::session_totals`] must return by visiting every session. Tests compare the two.
    pub fn recount_sessions(&self) -> SessionTotals {
        let limits = &self.config.outbox;
        let mut totals = SessionTotals::default();
        let mut fullest = 0;
        for session in self.sessions.values() {
            let outbox = session.outbox.lock();
            let state = self.client_state(session, &outbox);
            let class = (state, session.identity.subprotocol);
            *totals.clients.entry(class).or_default() += 1;
            if state == ClientState::Remote {
                continue;
            }
            let bytes = outbox.content_bytes();
            totals.outbox_messages += outbox.message_count();
            totals.outbox_bytes += bytes;
            fullest = fullest.max(outbox.message_count() * 1_000 / limits.messages_max.max(1));
            fullest = fullest.max(bytes * 1_000 / limits.bytes_max.max(1));
        }
        totals.fullest_outbox_thousandths = u16::try_from(fullest).unwrap_or(u16::MAX);
        totals
    }

    /// Returns what the hub's messages and sessions are charged, in bytes, without replies and pending requests. Unlike
    /// the budget, which is updated in steps, the result is exact. Tests compare it across a restore.
    pub fn recount_charge(&self) -> usize {
        let mut bytes = self.budget.used_bytes();
        for session in self.sessions.values() {
            let outbox = session.outbox.lock();
            bytes -= outbox.charged_bytes();
            bytes += outbox.entry_bytes() + session.measure_state();
        }
        bytes
    }

    /// Returns the number of runs in the outboxes of reliable sessions. Tests compare it across a restore, because
    /// spare capacity can hide a few more in the charge.
    pub fn recount_runs(&self) -> usize {
        let mut count = 0;
        for session in self.sessions.values() {
            if session.identity.subprotocol.is_reliable() {
                count += session.outbox.lock().unacknowledged_runs().count();
            }
        }
        count
    }

    fn client_state(&self, session: &Session, outbox: &Outbox) -> ClientState {
        if session.phase != Phase::Live {
            ClientState::Ending
        } else if session.is_remote(self.proposer.boot()) {
            ClientState::Remote
        } else if outbox.is_attached() {
            ClientState::Connected
        } else {
            ClientState::Detached
        }
    }

    fn summary(&self, session: &Session, nodes: &[NodeCheckpoint]) -> SessionSummary {
        let outbox = session.outbox.lock();
        let limits = &self.config.outbox;
        let holder = nodes
            .iter()
            .find(|node| session.ownership.is_held_by(node.boot));
        let millionths =
            |used: usize, max: usize| (used as u64 * 1_000_000).div_ceil(max.max(1) as u64);
        SessionSummary {
            connection_id: session.identity.connection_id.clone(),
            user_id: session.identity.user_id.clone(),
            principal: session.principal(),
            subprotocol: session.identity.subprotocol,
            client_state: self.client_state(session, &outbox),
            is_silent: outbox.is_silent(),
            is_away: session.is_away,
            socket_times: outbox.socket_times(),
            transport: outbox.transport(),
            node: holder.map(|holder| holder.name.clone()),
            groups: session.groups.len(),
            outbox_messages: outbox.message_count(),
            outbox_bytes: outbox.content_bytes(),
            outbox_millionths: millionths(outbox.message_count(), limits.messages_max)
                .max(millionths(outbox.content_bytes(), limits.bytes_max)),
        }
    }
}

/// Examines up to `LIST_PAGE_MAX` of the `remaining` entries. `to_row` converts an entry, or returns `None` to
/// skip it, so a page can be empty without being the last.
fn paginate<'a, Name: Clone + 'a, Value: 'a, Row>(
    mut remaining: impl Iterator<Item = (&'a Name, &'a Value)>,
    to_row: impl Fn(&Name, &Value) -> Option<Row>,
) -> ListPage<Row, Name> {
    let mut rows = Vec::new();
    let mut last = None;
    for (name, value) in remaining.by_ref().take(LIST_PAGE_MAX) {
        rows.extend(to_row(name, value));
        last = Some(name);
    }
    ListPage {
        rows,
        next_cursor: remaining.next().and(last).cloned(),
    }
}
