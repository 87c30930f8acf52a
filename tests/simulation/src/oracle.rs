//! The reference model: a naive fold of a hub's durable records that shares no code with the real one (R11).
//!
//! It forgets nothing, so it can say what any gateway must have counted at any offset, and what any session
//! must receive. It also checks the invariants that need no client.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use oncewire_protocol::filter::Subject;
use oncewire_protocol::log::{
    Audience, Body, BootId, Invoked, LEVEL_MIN, NodeName, Offset, ProducerEpoch, Published, Record, Rules,
    Selection, Sent, Time,
};
use oncewire_protocol::wire::{AckId, ConnectionId, GroupName, Metadata, Subprotocol};

use crate::coverage::Path;

/// The coverage path that a record took, or a description of the invariant that it violated.
type Finding = Result<Option<Path>, &'static str>;

/// The state of a hub according to its log.
#[derive(Default)]
pub struct Oracle {
    /// The number of records that have been applied.
    pub record_count: usize,
    /// The offsets at which the feature level was raised, each time by one.
    pub raised_at: Vec<Offset>,
    pub rules: Rules,
    /// All sessions that were ever opened.
    pub sessions: BTreeMap<ConnectionId, Session>,
    /// The payload of each published message, with the offset of its record.
    pub published: Vec<(Offset, Bytes)>,
    configured_at: Option<Offset>,
    time: Time,
    gateways: BTreeMap<NodeName, Gateway>,
    /// The applied counters of each boot and shard, and the counter below which all appends are resolved.
    appends: BTreeMap<(BootId, u16), (BTreeSet<u64>, u64)>,
    request_ids: BTreeSet<u128>,
    /// The times at which the executed repeatable requests were first sent, in log order.
    repeatable_requests: Vec<u64>,
    /// The remembered message ids with their times, oldest first.
    message_ids: VecDeque<(String, Time)>,
    producers: BTreeMap<u64, u64>,
}

/// The latest boot of a gateway in a shared log.
struct Gateway {
    boot: BootId,
    version: u8,
    is_live: bool,
    changed_at: Offset,
}

/// The history of a session.
pub struct Session {
    id: ConnectionId,
    subprotocol: Subprotocol,
    groups: BTreeSet<GroupName>,
    opened_by: BootId,
    /// Its holders, each with the offset from which it held the session. The end of the session is `None`.
    holders: Vec<(Offset, Option<BootId>)>,
    /// The payloads that it must receive, with the offsets of their records.
    pub deliveries: Vec<(Offset, Bytes)>,
    /// The requests that took effect or were suppressed.
    pub requests: BTreeMap<AckId, Execution>,
    /// The stored invocations, by the hash of their id.
    pub invocations: BTreeMap<u64, Invoked>,
    /// The first payload of each of its transactions.
    pub transactions: Vec<Bytes>,
}

impl Session {
    /// Returns true if `boot` held the session at any offset from `first` to `last`.
    pub fn was_held_by(&self, boot: BootId, first: Option<Offset>, last: Option<Offset>) -> bool {
        let count_until = |limit| self.holders.partition_point(|(offset, _)| Some(*offset) <= limit);
        let holders = &self.holders[count_until(first).saturating_sub(1)..count_until(last)];
        holders.iter().any(|(_, holder)| *holder == Some(boot))
    }

    fn is_ended(&self) -> bool {
        matches!(self.holders.last(), Some((_, None)))
    }

    /// Moves the session to a holder, or ends it. An ended session stays ended.
    fn set_holder(&mut self, offset: Offset, holder: Option<BootId>) {
        if !self.is_ended() {
            self.holders.push((offset, holder));
        }
    }
}

/// The circumstances in which a request's record was applied.
#[derive(Debug, Clone, Copy)]
pub struct Execution {
    pub offset: Offset,
    /// The world's time when the record became durable.
    pub at_us: u64,
    pub is_guard_on: bool,
    /// The offset of the request that this one was suppressed as a retry of.
    pub original: Option<Offset>,
}

impl Oracle {
    /// Returns the hub's feature level.
    pub fn level(&self) -> u8 {
        LEVEL_MIN + self.raised_at.len() as u8
    }

    /// Returns true if `epoch` is its producer's current one.
    pub fn is_current(&self, epoch: ProducerEpoch) -> bool {
        self.producers.get(&epoch.name_hash) == Some(&epoch.offset)
    }

    /// Returns true if a message with this payload was published.
    pub fn has_published(&self, payload: &[u8]) -> bool {
        self.published.iter().any(|(_, published)| published == payload)
    }

    /// Applies the next record, which became durable at `now_us`.
    pub fn apply(&mut self, offset: Offset, record: &Record, now_us: u64) -> Finding {
        self.record_count += 1;
        if record.version() > self.level() && !matches!(record.body, Body::Level(_)) {
            return Err("a record is above the hub's feature level");
        }
        if let Err(path) = self.admit(offset, record) {
            return Ok(path);
        }
        let (id, is_guard_on) = (record.body.connection_id(), self.rules.retry_guard_seconds > 0);
        if let Some((session, ack)) = id.and_then(|id| self.sessions.get_mut(id)).zip(record.key.ack) {
            let original = match record.body {
                Body::RetrySuppressed { original, .. } => Some(original),
                _ => None,
            };
            session.requests.insert(ack.ack_id, Execution { offset, at_us: now_us, is_guard_on, original });
        }
        self.apply_body(offset, record)
    }

    /// Fails, with a coverage path if it has one, if the record must be ignored.
    fn admit(&mut self, offset: Offset, record: &Record) -> Result<(), Option<Path>> {
        let key = record.key.append;
        let is_shared = !self.gateways.is_empty();
        if let Body::NodeStarted(started) = &record.body {
            if started.record_version < self.level() {
                return Err(Some(Path::OldStartIgnored));
            }
            let previous = self.gateways.get(&started.node).map(|gateway| (gateway.boot, gateway.changed_at));
            if previous
                .is_some_and(|(boot, changed_at)| boot == key.boot || changed_at >= started.observed_end)
            {
                return Err(None);
            }
            previous.into_iter().for_each(|(boot, _)| self.end_boot(boot, offset));
            let (boot, version) = (key.boot, started.record_version);
            self.gateways
                .insert(started.node.clone(), Gateway { boot, version, is_live: true, changed_at: offset });
        } else if is_shared
            && !self.gateways.values().any(|gateway| gateway.is_live && gateway.boot == key.boot)
        {
            return Err(None);
        }
        self.time = self.time.max(record.time);
        let (counters, resolved_below) = self.appends.entry((key.boot, key.shard)).or_default();
        if key.counter < *resolved_below || !counters.insert(key.counter) {
            return Err(None);
        }
        *resolved_below = key.resolved_below.max(*resolved_below);
        if let Some(request) = record.key.request {
            let forgotten = self.repeatable_requests.iter().rev().skip(request.window_size as usize).max();
            let is_too_old = is_shared && request.first_sent_at.is_some_and(|sent| Some(&sent) <= forgotten);
            if is_too_old || !self.request_ids.insert(request.digest.id) {
                return Err(None);
            }
            self.repeatable_requests.extend(request.first_sent_at);
        }
        let (Body::Published(Published { metadata, .. }) | Body::Sent(Sent { metadata, .. })) = &record.body
        else {
            return self.admit_message(record, &Metadata::default());
        };
        self.admit_message(record, metadata)
    }

    fn admit_message(&mut self, record: &Record, metadata: &Metadata) -> Result<(), Option<Path>> {
        let rules = self.rules.message_ids.as_ref();
        let id = rules.and_then(|rules| Some((metadata.get_ignoring_case(&rules.metadata_key)?, rules)));
        let last_use = id.and_then(|(id, rules)| {
            let (_, time) = self.message_ids.iter().rfind(|(known, _)| known == id)?;
            Some(time.plus_seconds(rules.window_seconds.into()))
        });
        if last_use.is_some_and(|expiry| expiry > self.time) {
            return Err(Some(Path::MessageIdRace));
        }
        if !matches!(record.body, Body::Opened(_))
            && record.producer.is_some_and(|epoch| !self.is_current(epoch))
        {
            return Err(Some(Path::FencedRecordIgnored));
        }
        if let Some((id, rules)) = id {
            self.message_ids.push_back((id.to_owned(), self.time));
            self.message_ids.drain(..self.message_ids.len().saturating_sub(rules.messages_max as usize));
        }
        Ok(())
    }

    fn apply_body(&mut self, offset: Offset, record: &Record) -> Finding {
        let boot = record.key.append.boot;
        let session = record.body.connection_id().and_then(|id| self.sessions.get_mut(id));
        match (&record.body, session) {
            (Body::Opened(opened), None) => {
                let session = Session {
                    id: opened.identity.connection_id.clone(),
                    subprotocol: opened.identity.subprotocol,
                    groups: opened.groups.iter().cloned().collect(),
                    opened_by: boot,
                    holders: vec![(offset, Some(boot))],
                    deliveries: Vec::new(),
                    requests: BTreeMap::new(),
                    invocations: BTreeMap::new(),
                    transactions: Vec::new(),
                };
                self.sessions.insert(session.id.clone(), session);
            }
            (Body::Joined { groups, .. }, Some(session)) => session.groups.extend(groups.iter().cloned()),
            (Body::Left { groups, .. }, Some(session)) => {
                session.groups.retain(|group| !groups.contains(group))
            }
            (Body::Attached { subprotocol, .. }, Some(session)) => {
                let can_resume = subprotocol.is_reliable() && *subprotocol == session.subprotocol;
                if can_resume {
                    session.set_holder(offset, Some(boot));
                }
            }
            (Body::Ended { attach_offset, .. }, Some(session)) => {
                if attach_offset.is_none() || *attach_offset == session.holders.last().map(|(at, _)| *at) {
                    session.set_holder(offset, None);
                }
            }
            (Body::Handled { reply: Some(reply), .. }, Some(session)) if !session.is_ended() => {
                session.deliveries.push((offset, reply.payload.bytes.clone()));
            }
            (Body::Invoked(invoked), Some(session)) => {
                let earlier = session.invocations.insert(invoked.invocation.ack_id, invoked.clone());
                if earlier.is_some() {
                    return Err("an invocation id has a second response");
                }
            }
            (Body::RetrySuppressed { .. }, _) => return Ok(Some(Path::RetrySuppressed)),
            (Body::Report(report), _) if !report.confirmations.is_empty() => {
                return Ok(Some(Path::RequestsConfirmed));
            }
            (Body::Published(published), _) => {
                for group in &published.groups {
                    let selection = Selection::unfiltered(Audience::Group(group.clone()));
                    let excluded = published.publisher.as_ref().filter(|_| published.no_echo);
                    self.publish(offset, &selection, excluded, &published.payload.bytes);
                }
            }
            (Body::Sent(sent), _) => self.publish(offset, &sent.selection, None, &sent.payload.bytes),
            (Body::Transaction(transaction), session) => {
                if let Some((session, first)) = session.zip(transaction.items.first()) {
                    session.transactions.push(first.message.payload.bytes.clone());
                }
                for item in &transaction.items {
                    let excluded = transaction.publisher.as_ref().filter(|_| item.no_echo);
                    self.publish(offset, &item.message.selection, excluded, &item.message.payload.bytes);
                }
                return Ok(transaction.publisher.is_none().then_some(Path::ApplicationTransaction));
            }
            (Body::Added { selection, groups, .. }, _) => {
                self.selected(selection).for_each(|session| session.groups.extend(groups.iter().cloned()));
            }
            (Body::Removed { selection, groups }, _) => {
                let stays = |group: &GroupName| !groups.is_empty() && !groups.contains(group);
                self.selected(selection).for_each(|session| session.groups.retain(stays));
            }
            (Body::Closed { selection, .. }, _) => {
                self.selected(selection).for_each(|session| session.set_holder(offset, None));
            }
            (Body::Booted { ends_all_sessions, .. }, _) => {
                for session in self.sessions.values_mut() {
                    let survives = !*ends_all_sessions && session.subprotocol.is_reliable();
                    session.set_holder(offset, survives.then_some(boot));
                }
            }
            (Body::NodeGone(gone), _) => self.end_boot(gone.boot, offset),
            (Body::Level(level), _) if *level > LEVEL_MIN + self.raised_at.len() as u8 => {
                if self.gateways.values().any(|gateway| gateway.is_live && gateway.version < *level) {
                    return Ok(Some(Path::LevelOvertaken));
                }
                self.raised_at.push(offset);
                return Ok(Some(if self.published.is_empty() {
                    Path::LevelRaised
                } else {
                    Path::LevelRaisedLate
                }));
            }
            (Body::Configured { previous, .. }, _) if *previous != self.configured_at => {
                return Ok(Some(Path::RulesOvertaken));
            }
            (Body::Configured { rules, previous }, _) => {
                let key = |rules: &Rules| rules.message_ids.clone().map(|ids| ids.metadata_key);
                if key(rules) != key(&self.rules) {
                    self.message_ids.clear();
                }
                (self.rules, self.configured_at) = (rules.clone(), Some(offset));
                return Ok(previous.map(|_| Path::RulesChanged));
            }
            (Body::Producer(producer), _) if producer.is_removed => {
                _ = self.producers.remove(&producer.name_hash)
            }
            (Body::Producer(producer), _) => _ = self.producers.insert(producer.name_hash, offset.0),
            _ => {}
        }
        Ok(None)
    }

    fn end_boot(&mut self, boot: BootId, offset: Offset) {
        for gateway in self.gateways.values_mut().filter(|gateway| gateway.is_live && gateway.boot == boot) {
            (gateway.is_live, gateway.changed_at) = (false, offset);
        }
        for session in self.sessions.values_mut() {
            if session.opened_by == boot && !session.subprotocol.is_reliable() {
                session.set_holder(offset, None);
            }
        }
    }

    fn publish(&mut self, offset: Offset, to: &Selection, excluded: Option<&ConnectionId>, payload: &Bytes) {
        self.published.push((offset, payload.clone()));
        for session in self.selected(to).filter(|session| Some(&session.id) != excluded) {
            session.deliveries.push((offset, payload.clone()));
        }
    }

    fn selected(&mut self, selection: &Selection) -> impl Iterator<Item = &mut Session> {
        self.sessions.values_mut().filter(|session| {
            let is_addressed = || match &selection.audience {
                Audience::All => true,
                Audience::Group(group) => session.groups.contains(group),
                Audience::Connection(id) => *id == session.id,
                Audience::User(_) => false,
            };
            !session.is_ended()
                && is_addressed()
                && !selection.excluded.contains(&session.id)
                && selection.filter.as_ref().is_none_or(|filter| filter.selects(&**session))
        })
    }
}

impl Subject for Session {
    fn connection_id(&self) -> &str {
        self.id.as_str()
    }

    fn user_id(&self) -> Option<&str> {
        None
    }

    fn protocol(&self) -> Option<&str> {
        None
    }

    fn group_count(&self) -> usize {
        self.groups.len()
    }

    fn is_in_group(&self, group: &str) -> bool {
        self.groups.contains(group)
    }
}
