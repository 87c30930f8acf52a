//! The table that owns a hub's sessions and their indexes.
//!
//! The chunks of a checkpoint are saved at different offsets. During the replay after a restore, some
//! sessions therefore already include the record that is being applied: their checkpoint covers it. The
//! fold sees the table only through [`UncoveredSessions`], which hides those sessions.
//!
//! The table also counts the fold's work, in steps. Each way in which [`UncoveredSessions`] reaches a session or a
//! group's members counts itself, and so does each walk over an outbox. A feature reports only work on its own data.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasherDefault, DefaultHasher, Hash};
use std::ops::{Bound, Deref, DerefMut, Index, IndexMut};
use std::sync::{Arc, Weak};

use indexmap::IndexMap;
use slotmap::SlotMap;

use super::session::{Phase, Session};
use super::state_index::StateIndex;
use crate::hub::base::config::HubConfig;
use crate::hub::base::holder_counts::OwnershipTracker;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::name_index::{HashKey, NameIndex};
use crate::log::Time;
use crate::log::{
    Audience, BootId, CHUNKS, EventSubject, MemberState, MessageRef, Offset, Opened, Ownership,
    PresenceKind, SessionCheckpoint, chunk_of,
};
use crate::session::{
    MemoryBudget, OutboxLimits, RequestLimits, SessionCounters, SessionTotals, SharedMessage,
    SharedOutbox,
};
use crate::wire::{ConnectionId, GroupName, GroupState, Metadata, UserId};

/// The cost of adding or removing a group membership, in steps. The operation takes about a microsecond. A
/// step is the unit of work by which the hub's scheduler limits how long it applies records without a
/// break.
pub const INDEXING_STEPS: usize = 50;
/// The cost of delivering a message to one session, in the scheduler's steps.
pub const DELIVERY_STEPS: usize = 5;
/// The cost of looking at one session or one waiting message, which usually misses the CPU cache, in steps.
pub const VISIT_STEPS: usize = 5;
/// The number of outboxes that are prefetched into the CPU cache at a time.
pub const PREFETCH_OUTBOXES: usize = 32;

/// A group's members, in the order in which a fan-out delivers a message to them all. Each entry has the
/// outbox, so a fan-out needs no session lookup.
pub type Members = IndexMap<SessionKey, SharedOutbox, BuildHasherDefault<DefaultHasher>>;

/// A change of a group's member: the session as an event describes it, the group, the kind of change, and the
/// member's state afterwards.
pub type MembershipChange = (EventSubject, GroupName, PresenceKind, MemberState);

/// A group that has members.
#[derive(Debug, Default)]
pub struct Group {
    members: Members,
    /// The number of publishes to the group since this entry was created.
    ///
    /// The delivery audit needs the number of messages that each session is owed, that is, that were
    /// addressed to it. So that a publish need not update each member, a session subtracts `published` from
    /// its `Session::owed` when it joins, and adds `published` when it leaves. The net effect is to add the
    /// publishes during its membership. While the session is in any group, `Session::owed` alone is therefore
    /// meaningless: use `SessionTable::owed_to`.
    published: u64,
}

impl Deref for Group {
    type Target = Members;

    fn deref(&self) -> &Members {
        &self.members
    }
}

/// A hub's groups that have members.
#[derive(Debug)]
pub struct Groups {
    by_name: NameIndex<GroupName, Group>,
    /// The names in `by_name`, for listing the groups in order.
    names: BTreeSet<GroupName>,
}

impl Groups {
    pub fn get<Q>(&self, name: &Q) -> Option<&Group>
    where
        GroupName: Borrow<Q>,
        Q: Hash + Eq + ?Sized,
    {
        self.by_name.get(name)
    }

    /// Returns the groups, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&GroupName, &Group)> {
        self.iter_from(Bound::Unbounded)
    }

    /// Returns the groups from `start` on, sorted by name.
    pub fn iter_from(
        &self,
        start: Bound<&GroupName>,
    ) -> impl Iterator<Item = (&GroupName, &Group)> {
        let names = self.names.range::<GroupName, _>((start, Bound::Unbounded));
        names.filter_map(|name| Some((name, self.by_name.get(name)?)))
    }

    /// Adds a session to a group. `owed` is the session's `Session::owed`; see `Group::published`. Returns
    /// the index's copy of the name, for all members to share.
    fn add_member(
        &mut self,
        name: &GroupName,
        key: SessionKey,
        outbox: &SharedOutbox,
        owed: &mut u64,
    ) -> GroupName {
        let shared_name = self.names.get(name).unwrap_or(name).clone();
        let group = self.by_name.get_or_default(shared_name.clone());
        if group.is_empty() {
            self.names.insert(shared_name.clone());
        }
        group.members.insert(key, Arc::clone(outbox));
        *owed = owed.wrapping_sub(group.published);
        shared_name
    }

    /// Reverses `add_member`, and removes the group if it becomes empty.
    fn remove_member(&mut self, name: &GroupName, key: SessionKey, owed: &mut u64) {
        let Some(group) = self.by_name.get_mut(name) else {
            return;
        };
        group.members.swap_remove(&key);
        *owed = owed.wrapping_add(group.published);
        if group.is_empty() {
            self.by_name.remove(name);
            self.names.remove(name);
        }
    }
}

/// A hub's sessions, indexed by connection id, `Opened` offset, chunk, group and user.
#[derive(Debug)]
pub struct SessionTable {
    sessions: SlotMap<SessionKey, Session>,
    indexes: Indexes,
    /// Counts the sessions by holder, and tracks those that wait for their previous owner's handoff.
    ownership: OwnershipTracker,
    /// The totals that the sessions' outboxes keep up to date.
    counters: Arc<SessionCounters>,
    /// The offsets that the restored chunks cover, or `None` once the fold has passed them.
    coverage: Option<Coverage>,
    /// The steps since `begin_steps`, apart from the visits in `counters`. See `INDEXING_STEPS` for the unit.
    steps_used: usize,
    steps_max: usize,
    /// The changes of members since the last `take_membership_changes`. The memberships that a session starts
    /// with, or still has when it ends, are not reported here.
    membership_changes: Vec<MembershipChange>,
    /// The limits and the budget that each new session's outbox is created with.
    limits: (OutboxLimits, RequestLimits),
    budget: Arc<MemoryBudget>,
}

#[derive(Debug)]
struct Indexes {
    /// For listing the sessions in order.
    by_connection_id: BTreeMap<ConnectionId, SessionKey>,
    /// The same entries, for finding one.
    by_hashed_id: NameIndex<ConnectionId, SessionKey>,
    /// Reliable sessions only, by the offset of their `Opened` record.
    by_opened_offset: BTreeMap<Offset, SessionKey>,
    by_chunk: BTreeMap<u16, BTreeSet<SessionKey>>,
    groups: Groups,
    by_user: BTreeMap<UserId, BTreeSet<SessionKey>>,
    states: StateIndex,
}

impl SessionTable {
    pub fn new(boot: BootId, config: &HubConfig, budget: &Arc<MemoryBudget>) -> Self {
        Self {
            sessions: SlotMap::with_key(),
            indexes: Indexes::new(config.hash_key),
            ownership: OwnershipTracker::new(boot),
            counters: Arc::default(),
            coverage: None,
            steps_used: 0,
            steps_max: 0,
            membership_changes: Vec::new(),
            limits: (config.outbox, config.requests),
            budget: Arc::clone(budget),
        }
    }

    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    pub fn get(&self, key: SessionKey) -> Option<&Session> {
        self.sessions.get(key)
    }

    pub fn get_mut(&mut self, key: SessionKey) -> Option<&mut Session> {
        self.sessions.get_mut(key)
    }

    /// Like `get_mut`, but also returns the groups that have members, and the index of group states.
    pub fn get_with_indexes(
        &mut self,
        key: SessionKey,
    ) -> Option<(&mut Session, &Groups, &StateIndex)> {
        let Indexes { groups, states, .. } = &self.indexes;
        Some((self.sessions.get_mut(key)?, groups, states))
    }

    pub fn values(&self) -> impl Iterator<Item = &Session> {
        self.sessions.values()
    }

    /// Returns the keys of the sessions that satisfy `predicate`, in a deterministic order.
    pub fn keys_where(&self, predicate: impl Fn(&Session) -> bool) -> Vec<SessionKey> {
        self.sessions
            .iter()
            .filter(|(_, session)| predicate(session))
            .map(|(key, _)| key)
            .collect()
    }

    pub fn key_of(&self, connection_id: &ConnectionId) -> Option<SessionKey> {
        self.indexes.by_hashed_id.get(connection_id).copied()
    }

    /// Returns the key of the session with this id, if `boot` is its holder.
    pub fn key_if_held_by(&self, connection_id: &ConnectionId, boot: BootId) -> Option<SessionKey> {
        self.key_of(connection_id)
            .filter(|key| self[*key].ownership.is_held_by(boot))
    }

    pub fn keys_in_group(&self, group: &str) -> impl Iterator<Item = SessionKey> {
        self.indexes
            .groups
            .get(group)
            .into_iter()
            .flat_map(|group| group.keys())
            .copied()
    }

    pub fn keys_of_user(&self, user_id: &str) -> impl Iterator<Item = SessionKey> {
        self.indexes
            .by_user
            .get(user_id)
            .into_iter()
            .flatten()
            .copied()
    }

    pub fn count_of_user(&self, user_id: &UserId) -> usize {
        self.indexes.by_user.get(user_id).map_or(0, BTreeSet::len)
    }

    /// Returns the keys of the sessions in an audience, in a deterministic order.
    pub fn keys_in(&self, audience: &Audience) -> Vec<SessionKey> {
        match audience {
            Audience::All => self.indexes.by_connection_id.values().copied().collect(),
            Audience::Group(group) => self.keys_in_group(group.as_str()).collect(),
            Audience::User(user_id) => self.keys_of_user(user_id.as_str()).collect(),
            Audience::Connection(id) => self.key_of(id).into_iter().collect(),
        }
    }

    /// Returns true if `audience` contains a session whose end has not been decided.
    pub fn has_live_in(&self, audience: &Audience) -> bool {
        let is_live = |key| self[key].phase == Phase::Live;
        match audience {
            Audience::All => self.sessions.keys().any(is_live),
            Audience::Group(group) => self.keys_in_group(group.as_str()).any(is_live),
            Audience::User(user_id) => self.keys_of_user(user_id.as_str()).any(is_live),
            Audience::Connection(id) => self.find_live(id).is_some(),
        }
    }

    /// Returns the session with this id, unless its end has been decided.
    pub fn find_live(&self, connection_id: &ConnectionId) -> Option<&Session> {
        self.get(self.key_of(connection_id)?)
            .filter(|session| session.phase == Phase::Live)
    }

    /// Returns the reliable session whose `Opened` record is at `offset`.
    pub fn find_by_opened_offset(&self, offset: Offset) -> Option<&Session> {
        self.get(*self.indexes.by_opened_offset.get(&offset)?)
    }

    pub fn by_connection_id(&self) -> &BTreeMap<ConnectionId, SessionKey> {
        &self.indexes.by_connection_id
    }

    pub fn by_chunk(&self) -> &BTreeMap<u16, BTreeSet<SessionKey>> {
        &self.indexes.by_chunk
    }

    #[cfg(test)]
    pub fn by_opened_offset(&self) -> &BTreeMap<Offset, SessionKey> {
        &self.indexes.by_opened_offset
    }

    /// Returns the groups that have members.
    pub fn groups(&self) -> &Groups {
        &self.indexes.groups
    }

    pub fn state_index(&self) -> &StateIndex {
        &self.indexes.states
    }

    /// Returns the number of messages that have been addressed to `session`, for the delivery audit. The
    /// session must be in this table.
    pub fn owed_to(&self, session: &Session) -> u64 {
        let groups = session
            .groups
            .iter()
            .filter_map(|name| self.indexes.groups.get(name));
        groups.fold(session.owed, |owed, group| {
            owed.wrapping_add(group.published)
        })
    }

    pub fn ownership(&self) -> &OwnershipTracker {
        &self.ownership
    }

    pub fn totals(&self) -> SessionTotals {
        self.counters.totals()
    }

    /// Begins a batch of the fold, which may take `steps_max` steps.
    #[inline]
    pub fn begin_steps(&mut self, steps_max: usize) {
        self.steps_used = 0;
        self.steps_max = steps_max;
        self.counters.reset_visits();
    }

    /// Returns the steps since `begin_steps`. They decide when the fold pauses and who is charged, never its result.
    #[inline]
    pub fn steps(&self) -> usize {
        self.steps_used + VISIT_STEPS * self.counters.visits()
    }

    /// Returns the steps that the batch may still take.
    #[inline]
    pub fn steps_left(&self) -> usize {
        self.steps_max.saturating_sub(self.steps())
    }

    /// Counts work that the table does not see.
    #[inline]
    pub fn add_steps(&mut self, steps: usize) {
        self.steps_used += steps;
    }

    /// Sets the offsets that the restored chunks cover.
    pub fn set_coverage(&mut self, coverage: Coverage) {
        self.coverage = Some(coverage);
    }

    /// Returns true until the fold has passed the offsets that the restored chunks cover.
    pub fn is_catching_up(&self) -> bool {
        self.coverage.is_some()
    }

    /// Returns true if the restored checkpoint of a session in the table includes the record at `offset`.
    #[inline]
    pub fn is_covered(&self, key: SessionKey, offset: Offset) -> bool {
        let coverage = self.coverage.as_ref();
        coverage.is_some_and(|coverage| coverage.offset_of(self[key].chunk) >= Some(offset))
    }

    /// Returns true if the record at `offset` is the last one that some restored chunk includes. The next record then
    /// reaches more sessions.
    #[inline]
    pub fn is_covered_end(&self, offset: Offset) -> bool {
        let coverage = self.coverage.as_ref();
        coverage.is_some_and(|coverage| coverage.ends.contains(&offset))
    }

    /// Adds a session from a checkpoint. `find` looks up each message that `stored` refers to.
    pub fn restore(
        &mut self,
        stored: SessionCheckpoint,
        find: impl Fn(MessageRef) -> Option<Arc<SharedMessage>>,
    ) -> SessionKey {
        let (outbox_limits, request_limits) = self.limits;
        self.insert(Session::restore(
            stored,
            find,
            outbox_limits,
            request_limits,
            &self.budget,
        ))
    }

    /// Returns a view of the sessions that the record at `offset` may change: those whose checkpoint does not
    /// include the record. Once `offset` is past everything that the restored chunks cover, `is_catching_up`
    /// becomes false.
    pub fn uncovered_at(&mut self, offset: Offset) -> UncoveredSessions<'_> {
        self.coverage
            .take_if(|coverage| coverage.max_offset < Some(offset));
        UncoveredSessions {
            table: self,
            offset,
        }
    }

    fn insert(&mut self, session: Session) -> SessionKey {
        let key = self.sessions.insert(session);
        let session = &mut self.sessions[key];
        let indexes = &mut self.indexes;
        self.ownership
            .record_change(key, None, Some(session.ownership));
        let mut outbox = session.outbox.lock();
        outbox.set_remote(session.is_remote(self.ownership.own_boot()));
        outbox.count_in(Some(Arc::clone(&self.counters)));
        drop(outbox);
        let connection_id = &session.identity.connection_id;
        indexes.by_connection_id.insert(connection_id.clone(), key);
        indexes.by_hashed_id.insert(connection_id.clone(), key);
        if session.identity.subprotocol.is_reliable() {
            indexes.by_opened_offset.insert(session.opened_offset, key);
        }
        if let Some(user_id) = &session.identity.user_id {
            indexes
                .by_user
                .entry(user_id.clone())
                .or_default()
                .insert(key);
        }
        indexes
            .by_chunk
            .entry(session.chunk)
            .or_default()
            .insert(key);
        session.groups.share_names(|group| {
            indexes
                .groups
                .add_member(group, key, &session.outbox, &mut session.owed)
        });
        indexes.states.set_all(session, Some(key));
        self.steps_used += INDEXING_STEPS * session.groups.len();
        key
    }

    fn remove(&mut self, key: SessionKey) -> Option<Session> {
        let mut session = self.sessions.remove(key)?;
        let indexes = &mut self.indexes;
        self.ownership
            .record_change(key, Some(session.ownership), None);
        session.outbox.lock().count_in(None);
        let connection_id = &session.identity.connection_id;
        indexes.by_connection_id.remove(connection_id);
        indexes.by_hashed_id.remove(connection_id);
        indexes.by_opened_offset.remove(&session.opened_offset);
        if let Some(user_id) = &session.identity.user_id {
            remove_from_set(&mut indexes.by_user, user_id, key);
        }
        remove_from_set(&mut indexes.by_chunk, &session.chunk, key);
        for group in session.groups.iter() {
            indexes.groups.remove_member(group, key, &mut session.owed);
        }
        indexes.states.set_all(&session, None);
        self.steps_used += INDEXING_STEPS * session.groups.len();
        Some(session)
    }
}

impl Index<SessionKey> for SessionTable {
    type Output = Session;

    fn index(&self, key: SessionKey) -> &Session {
        &self.sessions[key]
    }
}

impl IndexMut<SessionKey> for SessionTable {
    fn index_mut(&mut self, key: SessionKey) -> &mut Session {
        &mut self.sessions[key]
    }
}

impl Indexes {
    fn new(hash_key: HashKey) -> Self {
        Self {
            by_connection_id: BTreeMap::new(),
            by_hashed_id: NameIndex::new(hash_key),
            by_opened_offset: BTreeMap::new(),
            by_chunk: BTreeMap::new(),
            groups: Groups {
                by_name: NameIndex::new(hash_key),
                names: BTreeSet::new(),
            },
            by_user: BTreeMap::new(),
            states: StateIndex::default(),
        }
    }
}

/// Removes `key` from the set under `name`, and the set if it becomes empty.
fn remove_from_set<Name: Ord>(
    sets: &mut BTreeMap<Name, BTreeSet<SessionKey>>,
    name: &Name,
    key: SessionKey,
) {
    if sets
        .get_mut(name)
        .is_some_and(|keys| keys.remove(&key) && keys.is_empty())
    {
        sets.remove(name);
    }
}

/// The sessions whose checkpoint lacks the record that is being applied. All other sessions are hidden.
pub struct UncoveredSessions<'a> {
    table: &'a mut SessionTable,
    offset: Offset,
}

impl UncoveredSessions<'_> {
    /// Returns true if the record must be applied to the state in `chunk`, because the chunk's restored
    /// checkpoint, if any, does not include the record.
    pub fn contains_chunk(&self, chunk: u16) -> bool {
        self.table
            .coverage
            .as_ref()
            .is_none_or(|coverage| coverage.offset_of(chunk) < Some(self.offset))
    }

    /// Returns true if the session with this key is uncovered: its checkpoint does not include the record.
    /// The session must still be in the table.
    pub fn contains(&self, key: SessionKey) -> bool {
        // After the replay no session is covered. Test that first, to avoid the cache miss of reading the
        // session.
        !self.table.is_catching_up() || self.contains_chunk(self.table[key].chunk)
    }

    /// Returns the record's message number `part`, if covered sessions have it in memory.
    #[inline]
    pub fn restored_message(&self, part: u32) -> Option<Arc<SharedMessage>> {
        let offset = self.offset;
        let messages = &self.table.coverage.as_ref()?.messages;
        messages.get(&MessageRef { offset, part })?.upgrade()
    }

    /// Returns the keys of all uncovered sessions, in a deterministic order.
    pub fn keys(&self) -> Vec<SessionKey> {
        self.table.counters.add_visits(self.table.len());
        self.table
            .keys_where(|session| self.contains_chunk(session.chunk))
    }

    /// Returns the session with this key, or `None` if it is covered or has been removed.
    pub fn get(&mut self, key: SessionKey) -> Option<SessionMut<'_>> {
        self.table.steps_used += VISIT_STEPS;
        self.contains_chunk(self.table.get(key)?.chunk)
            .then_some(SessionMut {
                table: self.table,
                key,
            })
    }

    /// Like `get`, for reading.
    pub fn peek(&self, key: SessionKey) -> Option<&Session> {
        self.table.counters.add_visits(1);
        self.table
            .get(key)
            .filter(|session| self.contains_chunk(session.chunk))
    }

    /// Returns the groups that have members, sorted by name. Members whose restored chunk already includes
    /// the record count too.
    pub fn group_names(&self) -> impl Iterator<Item = &GroupName> {
        let names = &self.table.indexes.groups.names;
        self.table.counters.add_visits(names.len());
        names.iter()
    }

    pub fn has_membership_changes(&self) -> bool {
        !self.table.membership_changes.is_empty()
    }

    /// Returns the changes of members since the last call, in order.
    pub fn take_membership_changes(&mut self) -> Vec<MembershipChange> {
        std::mem::take(&mut self.table.membership_changes)
    }

    /// Like `get`, by connection id.
    pub fn find(&mut self, connection_id: &ConnectionId) -> Option<SessionMut<'_>> {
        self.get(self.table.key_of(connection_id)?)
    }

    /// Returns the reliable session whose `Opened` record is at `offset`.
    pub fn find_by_opened_offset(&mut self, offset: Offset) -> Option<SessionMut<'_>> {
        self.get(*self.table.indexes.by_opened_offset.get(&offset)?)
    }

    /// Returns the prefetched outboxes of the uncovered, reliable sessions whose `Opened` records are at the first
    /// `PREFETCH_OUTBOXES` of `offsets`. An offset without such a session gets `None`.
    pub fn outboxes_by_opened_offset(
        &self,
        offsets: impl Iterator<Item = Offset>,
    ) -> [Option<&SharedOutbox>; PREFETCH_OUTBOXES] {
        // Each loop's cache misses are independent, so the CPU waits for them in parallel.
        let mut keys = [None; PREFETCH_OUTBOXES];
        for (key, offset) in keys.iter_mut().zip(offsets) {
            *key = self.table.indexes.by_opened_offset.get(&offset);
        }
        let outboxes = keys.map(|key| Some(&self.peek(*key?)?.outbox));
        prefetch(outboxes.into_iter().flatten());
        outboxes
    }

    /// Creates the session of an `Opened` record, with `boot` as its holder and owner. Returns `None` if the
    /// session exists or is covered. If it is covered, its chunk's checkpoint already includes the record, so
    /// the session has either been restored or has ended.
    pub fn open(&mut self, opened: &Opened, boot: BootId) -> Option<SessionMut<'_>> {
        let id = &opened.identity.connection_id;
        let chunk = chunk_of(id);
        if !self.contains_chunk(chunk) || self.table.key_of(id).is_some() {
            return None;
        }
        let ownership = Ownership::new(boot, self.offset);
        let (outbox_limits, request_limits) = self.table.limits;
        let session = Session::new(
            opened,
            ownership,
            outbox_limits,
            request_limits,
            &self.table.budget,
        );
        Some(SessionMut {
            key: self.table.insert(session),
            table: self.table,
        })
    }

    /// Returns the keys of the sessions in an audience, including covered ones.
    pub fn keys_in(&self, audience: &Audience) -> Vec<SessionKey> {
        let keys = self.table.keys_in(audience);
        self.table.counters.add_visits(1 + keys.len());
        keys
    }

    /// Returns the outboxes of the uncovered sessions among `keys`, in order to deliver one message to each.
    /// Adds that message to each session's `owed` count for the delivery audit.
    pub fn outboxes(
        &mut self,
        keys: &[SessionKey],
    ) -> impl Iterator<Item = (SessionKey, &SharedOutbox)> {
        // `get` already counts the steps of a visit. They equal those of a delivery, so none are added here.
        const { assert!(VISIT_STEPS == DELIVERY_STEPS) };
        for key in keys {
            if let Some(mut session) = self.get(*key) {
                session.owed = session.owed.wrapping_add(1);
            }
        }
        let view = &*self;
        keys.iter()
            .filter(|key| view.contains(**key))
            .map(|key| (*key, &view.table[*key].outbox))
    }

    /// Returns the outboxes of a group's uncovered members, in order to deliver one message to each, or
    /// `None` if the group has no members. Counts the message as `outboxes` does.
    ///
    /// `excluded` is a session that must not get the message, such as a publisher that has set `noEcho`. The
    /// message is not counted as owed to it, but its outbox is still returned, so the caller must skip it.
    pub fn group_outboxes(
        &mut self,
        name: &GroupName,
        excluded: Option<SessionKey>,
    ) -> Option<impl Iterator<Item = (SessionKey, &SharedOutbox)>> {
        let SessionTable {
            indexes,
            sessions,
            coverage,
            steps_used,
            ..
        } = &mut *self.table;
        *steps_used += VISIT_STEPS;
        let group = indexes.groups.by_name.get_mut(name)?;
        group.published += 1;
        *steps_used += DELIVERY_STEPS * group.len();
        let members = &group.members;
        let offset = Some(self.offset);
        let is_covered = move |session: &Session, coverage: &Coverage| {
            coverage.offset_of(session.chunk) >= offset
        };
        if let Some(key) = excluded.filter(|key| members.contains_key(key)) {
            sessions[key].owed = sessions[key].owed.wrapping_sub(1);
        }
        let coverage = coverage.as_ref();
        if let Some(coverage) = coverage {
            for key in members.keys() {
                sessions[*key].owed = sessions[*key]
                    .owed
                    .wrapping_sub(is_covered(&sessions[*key], coverage).into());
            }
        }
        let sessions = &*sessions;
        Some(
            members
                .iter()
                .enumerate()
                .filter_map(move |(index, (&key, outbox))| {
                    if index % PREFETCH_OUTBOXES == 0 {
                        prefetch(members[index..].values());
                    }
                    coverage
                        .is_none_or(|coverage| !is_covered(&sessions[key], coverage))
                        .then_some((key, outbox))
                }),
        )
    }

    /// It also has the covered sessions.
    pub fn state_index(&self) -> &StateIndex {
        self.table.state_index()
    }

    /// Returns the sessions that have left a group in which they have a state, since `take_membership_changes`.
    pub fn leavers_with_state(&self) -> Vec<(SessionKey, GroupName)> {
        let members = &self.state_index().members;
        let changes = self.table.membership_changes.iter();
        let leaves = changes.filter(|(_, _, kind, _)| *kind == PresenceKind::Left);
        let with_state = leaves.filter_map(|(subject, group, ..)| {
            let key = members.of(group).get(&subject.identity.connection_id)?;
            Some((*key, group.clone()))
        });
        with_state.collect()
    }

    /// Counts work on a feature's own data, which the table does not see.
    pub fn add_steps(&mut self, steps: usize) {
        self.table.steps_used += steps;
    }

    /// Returns false once a bulk record must pause, so that the hub can serve other inputs (R15).
    pub fn has_steps_left(&self) -> bool {
        self.table.steps_left() > 0
    }
}

/// Loads the first `PREFETCH_OUTBOXES` of `outboxes` into the CPU cache by reading one byte of each. The CPU
/// can wait for these cache misses in parallel. Without the prefetch, it would wait for them one at a time,
/// as each outbox is locked for its delivery.
fn prefetch<'a>(outboxes: impl Iterator<Item = &'a SharedOutbox>) {
    std::hint::black_box(
        outboxes
            .take(PREFETCH_OUTBOXES)
            .filter(|outbox| outbox.is_locked())
            .count(),
    );
}

/// A session that a record may change. Change its groups and ownership through these methods, which keep the
/// table's indexes and ownership counts up to date.
pub struct SessionMut<'a> {
    table: &'a mut SessionTable,
    key: SessionKey,
}

impl SessionMut<'_> {
    pub fn key(&self) -> SessionKey {
        self.key
    }

    /// Adds the session to a group, unless it is a member. `metadata`, if any, becomes its state there.
    pub fn join(&mut self, group: &GroupName, metadata: Option<&Metadata>) {
        let is_new = !self.groups.contains::<GroupName>(group);
        if is_new {
            let Session {
                groups,
                outbox,
                owed,
                ..
            } = &mut self.table.sessions[self.key];
            let all_groups = &mut self.table.indexes.groups;
            groups.insert(all_groups.add_member(group, self.key, outbox, owed));
        }
        let is_updated = metadata.is_some_and(|metadata| self.groups.set_metadata(group, metadata));
        if is_new {
            self.charge_state();
            self.note_change(group, PresenceKind::Joined);
        } else if is_updated {
            self.charge_state();
            self.note_change(group, PresenceKind::Updated);
        }
    }

    /// Makes the session away or back, in all its groups.
    pub fn set_away(&mut self, is_away: bool) {
        if self.is_away == is_away {
            return;
        }
        self.is_away = is_away;
        let kind = if is_away {
            PresenceKind::Away
        } else {
            PresenceKind::Back
        };
        let groups: Vec<GroupName> = self.groups.iter().cloned().collect();
        for group in &groups {
            self.note_change(group, kind);
        }
    }

    pub fn leave(&mut self, group: &GroupName) {
        if self.groups.remove(group) {
            self.charge_state();
            self.table.indexes.groups.remove_member(
                group,
                self.key,
                &mut self.table.sessions[self.key].owed,
            );
            self.note_change(group, PresenceKind::Left);
        }
    }

    /// Replaces or clears the session's state in a group. Returns the time of that change, which is not before `now`, or `None`
    /// if there was no state to clear.
    pub fn set_group_state(
        &mut self,
        group: &GroupName,
        state: Option<GroupState>,
        now: Time,
    ) -> Option<Time> {
        let session = &mut self.table.sessions[self.key];
        let states = session.features.states_in_groups_mut();
        if state.is_none() && !states.own().contains_key(group) {
            return None;
        }
        let key = state.is_some().then_some(self.key);
        let time = states.next_time(now);
        states.set_updated_at(time);
        states.set(group, state.map(|state| (state, time)));
        let members = &mut self.table.indexes.states.members;
        members.set(group, &session.identity.connection_id, key);
        session.charge_state();
        Some(time)
    }

    /// Begins or ends the session's subscription to a group's states.
    pub fn set_state_subscribed(&mut self, group: &GroupName, is_subscribed: bool) {
        let session = &mut self.table.sessions[self.key];
        let states = session.features.states_in_groups_mut();
        states.set_subscribed(group, is_subscribed);
        let key = is_subscribed.then_some(self.key);
        let subscribers = &mut self.table.indexes.states.subscribers;
        subscribers.set(group, &session.identity.connection_id, key);
        session.charge_state();
    }

    fn note_change(&mut self, group: &GroupName, kind: PresenceKind) {
        let member = self.member_state(group);
        let change = (self.event_subject(), group.clone(), kind, member);
        self.table.membership_changes.push(change);
        self.table.steps_used += INDEXING_STEPS;
    }

    /// Changes the session's ownership. All changes must go through here to keep the table's
    /// `OwnershipTracker` and totals correct.
    pub fn update_ownership<T>(&mut self, update: impl FnOnce(&mut Ownership) -> T) -> T {
        let before = self.ownership;
        let result = update(&mut self.ownership);
        let after = self.ownership;
        self.table
            .ownership
            .record_change(self.key, Some(before), Some(after));
        if after.holder != before.holder {
            let is_remote = self.is_remote(self.table.ownership.own_boot());
            self.outbox.lock().set_remote(is_remote);
        }
        result
    }

    /// Removes the session from the table.
    pub fn remove(self) -> Option<Session> {
        self.table.remove(self.key)
    }
}

impl Deref for SessionMut<'_> {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.table[self.key]
    }
}

impl DerefMut for SessionMut<'_> {
    fn deref_mut(&mut self) -> &mut Session {
        &mut self.table[self.key]
    }
}

/// The offset up to which each restored chunk's checkpoint covers the log.
#[derive(Debug)]
pub struct Coverage {
    /// The covered offset per chunk, or `None` if the chunk has no completed checkpoint.
    chunks: Vec<Option<Offset>>,
    /// The different offsets in `chunks`.
    ends: BTreeSet<Offset>,
    max_offset: Option<Offset>,
    /// The restored messages whose records will be replayed, for the sessions that have yet to get them.
    messages: BTreeMap<MessageRef, Weak<SharedMessage>>,
}

impl Coverage {
    /// Builds the coverage from pairs of a chunk and the offset up to which its checkpoint covers the log. If
    /// a chunk appears several times, its highest offset counts.
    pub fn new(covered: impl Iterator<Item = (u16, Offset)>) -> Self {
        let mut chunks = vec![None; usize::from(CHUNKS)];
        for (chunk, offset) in covered {
            if let Some(current) = chunks.get_mut(usize::from(chunk)) {
                *current = Some(offset).max(*current);
            }
        }
        Self {
            max_offset: chunks.iter().copied().max().flatten(),
            ends: chunks.iter().copied().flatten().collect(),
            chunks,
            messages: BTreeMap::new(),
        }
    }

    /// Lets the replay deliver a restored message, instead of a second copy of it.
    pub fn share(&mut self, message: &Arc<SharedMessage>) {
        self.messages
            .insert(message.message_ref(), Arc::downgrade(message));
    }

    /// Returns the highest offset that any chunk covers.
    pub fn max_offset(&self) -> Option<Offset> {
        self.max_offset
    }

    fn offset_of(&self, chunk: u16) -> Option<Offset> {
        self.chunks.get(usize::from(chunk)).copied().flatten()
    }
}
