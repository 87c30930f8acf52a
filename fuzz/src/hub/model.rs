//! The reference model: a naive fold of the log that computes each session's expected messages and acks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use oncewire_protocol::filter::Filter;
use oncewire_protocol::log::{
    Audience, Body, EventId, HandlerState, NotificationsSent, Offset, Record, RewindPlan,
    RewindStart, Rules, Selection, StreamChange, Streamed, Time, TransactionItem,
};
use oncewire_protocol::wire::{AckId, GroupName, Payload, PayloadKind, SequenceId, Subprotocol};

use super::steps::{FILTER, FILTERED_GROUP};
use super::subscriptions::Subscriptions;

/// The time for which history is kept.
pub const HISTORY_SECONDS: u32 = 60;

/// A message that a session must receive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    pub id: SequenceId,
    pub text: String,
    /// The index of its record in the log.
    pub index: usize,
    pub expires_at: Option<Time>,
}

/// A message in a history buffer.
#[derive(Debug)]
struct Kept {
    offset: Offset,
    time: Time,
    text: String,
    expires_at: Option<Time>,
}

/// The state of a session according to the log.
#[derive(Debug)]
pub struct Session {
    pub subprotocol: Subprotocol,
    user: Option<String>,
    pub groups: BTreeSet<String>,
    /// True if the application added it to groups. The group limit is then checked only against the records
    /// applied before, and can be exceeded.
    is_added: bool,
    pub deliveries: Vec<Delivery>,
    /// The highest id that its client has acknowledged, in a record or on its socket.
    pub acknowledged: SequenceId,
    /// The highest acknowledged id in the log.
    pub ack_floor: SequenceId,
    /// The offset of its first record.
    number: Offset,
    /// The connection state that event handlers have set.
    pub state: Option<HandlerState>,
    /// The hashes of the invocation ids whose responses are stored.
    pub invocations: BTreeSet<u64>,
    /// The number of boots since the one that opened it.
    boots: u32,
    window: VecDeque<AckId>,
    window_ids: usize,
}

impl Session {
    /// Returns the deliveries that its client has not acknowledged.
    pub fn unacknowledged(&self) -> impl Iterator<Item = &Delivery> {
        self.deliveries
            .iter()
            .filter(|delivery| delivery.id > self.acknowledged)
    }

    /// Returns true if this ack id is in the session's deduplication window.
    pub fn has_in_window(&self, ack_id: AckId) -> bool {
        self.window.contains(&ack_id)
    }

    fn raise_ack_floor(&mut self, id: SequenceId) {
        self.ack_floor = self.ack_floor.max(id);
        self.acknowledged = self.acknowledged.max(id);
    }

    fn add_delivery(&mut self, text: String, index: usize, expires_at: Option<Time>) {
        let id = id_of(self.deliveries.len() + 1);
        self.deliveries.push(Delivery {
            id,
            text,
            index,
            expires_at,
        });
    }
}

/// The log and the state derived from it.
#[derive(Debug, Default)]
pub struct Model {
    pub log: Vec<(Offset, Arc<Record>)>,
    pub sessions: BTreeMap<String, Session>,
    /// All sessions that were ever opened, with their subprotocols.
    pub names: Vec<(String, Subprotocol)>,
    /// Ended sessions with an unconfirmed `disconnected` event, with the event's number and the connection
    /// state.
    pub pending_notifications: BTreeMap<String, (u64, Option<HandlerState>)>,
    /// The ack ids of executed requests, for every session that was ever opened.
    executed: BTreeMap<String, BTreeSet<AckId>>,
    keys: BTreeSet<(u128, u16, u64)>,
    /// For each boot and shard, the counter below which all appends are resolved.
    resolved_below: BTreeMap<(u128, u16), u64>,
    ended: BTreeSet<String>,
    groups_max: usize,
    /// The number of deliveries that no session lists, mostly because it has ended.
    ended_deliveries: usize,
    /// The number of messages published since the level was raised, or `None` until then.
    pub published: Option<usize>,
    /// The number of deliveries before the level was raised, or 0 until then.
    pub owed_before_level: usize,
    pub rules: Rules,
    pub subscriptions: Subscriptions,
    configured_at: Option<Offset>,
    /// The remembered message ids and their times, oldest first.
    message_ids: VecDeque<(String, Time)>,
    /// The epoch of the only producer.
    producer_epoch: Option<u64>,
    /// The history buffers. They include the messages that are too old.
    history: BTreeMap<GroupName, VecDeque<Kept>>,
    /// The start offset and next number of each open stream, by session and id.
    streams: BTreeMap<(String, String), (Offset, u64)>,
    /// The groups whose presence messages are suspended.
    suspended: BTreeSet<GroupName>,
}

/// Returns the sequence id of the delivery at a position, from 1. Valid only while the total payload is
/// small.
fn id_of(position: usize) -> SequenceId {
    let position = position as u64;
    position + 300 * ((position - 1) / 128)
}

impl Model {
    /// Creates an empty model with a limit on groups per session.
    pub fn new(groups_max: usize) -> Self {
        Self {
            groups_max,
            ..Self::default()
        }
    }

    /// The latest time in the log.
    pub fn last_time(&self) -> Time {
        self.log
            .iter()
            .map(|(_, record)| record.time)
            .max()
            .unwrap_or_default()
    }

    /// Appends a record to the log, sometimes after a gap in the offsets.
    pub fn land(&mut self, record: &Arc<Record>) {
        let next = self.log.last().map_or(0, |(offset, _)| offset.0 + 1);
        let gap = u64::from(self.log.len() % 5 == 4) * 3;
        self.log.push((Offset(next + gap), Arc::clone(record)));
        let key = record.key.append;
        let is_first = self.keys.insert((key.boot.0, key.shard, key.counter));
        let floor = self
            .resolved_below
            .entry((key.boot.0, key.shard))
            .or_default();
        let is_late = key.counter < *floor;
        *floor = (*floor).max(key.resolved_below);
        if is_first && is_late {
            // Its shard abandoned it when the session ended, and never reported it as executed.
            let name = record.body.connection_id().map(|id| id.as_str());
            let is_of_marks = matches!(record.body, Body::Acked { .. });
            let is_over = name.is_some_and(|name| self.ended.contains(name));
            assert!(
                is_of_marks || is_over,
                "an abandoned append belongs to a live session"
            );
        } else if is_first
            && self.admit(record)
            && self.meets_condition(&record.body, Offset(next + gap))
        {
            self.fold(record);
            self.fold_subscriptions(record, Offset(next + gap));
        }
    }

    fn fold_subscriptions(&mut self, record: &Record, offset: Offset) {
        let time = self.last_time();
        let index = self.log.len() - 1;
        let leased = self.subscriptions.apply(offset, record, time, &self.rules);
        assert_eq!(leased.as_ref().err(), None, "{record:?}");
        for (worker, message) in leased.into_iter().flatten() {
            if let Some(session) = self.sessions.get_mut(worker.as_str()) {
                session.add_delivery(
                    String::from_utf8_lossy(&message.payload.bytes).into_owned(),
                    index,
                    None,
                );
            }
        }
    }

    /// Returns the number of deliveries to all sessions so far.
    pub fn owed(&self) -> usize {
        self.ended_deliveries
            + self
                .sessions
                .values()
                .map(|session| session.deliveries.len())
                .sum::<usize>()
    }

    /// Returns false if the record's message id is remembered, or its producer is fenced. Otherwise remembers
    /// the id.
    fn admit(&mut self, record: &Record) -> bool {
        let is_fenced = record
            .producer
            .is_some_and(|epoch| Some(epoch.offset) != self.producer_epoch);
        let (Body::Published(published), Some(rules), false) =
            (&record.body, &self.rules.message_ids, is_fenced)
        else {
            return !is_fenced || matches!(record.body, Body::Opened(_));
        };
        let Some(id) = published.metadata.get_ignoring_case(&rules.metadata_key) else {
            return true;
        };
        let now = self.last_time();
        let last_use = self.message_ids.iter().rfind(|(known, _)| known == id);
        if last_use.is_some_and(|(_, time)| time.plus_seconds(rules.window_seconds.into()) > now) {
            return false;
        }
        self.message_ids.push_back((id.to_owned(), now));
        self.message_ids.drain(
            ..self
                .message_ids
                .len()
                .saturating_sub(rules.messages_max as usize),
        );
        true
    }

    /// Returns false for a rewind from the future, a stream's step that is not its next, and a suspension or
    /// resumption that changes nothing. Otherwise notes the step or the suspension.
    fn meets_condition(&mut self, body: &Body, offset: Offset) -> bool {
        match body {
            Body::Joined {
                rewind: Some(plan), ..
            } => !matches!(plan.start, Some(RewindStart::After(after)) if after >= offset),
            Body::NotificationsSent(NotificationsSent {
                changes_suspension: true,
                messages,
                ..
            }) => {
                let group = &messages[0].group;
                let suspended = &mut self.suspended;
                if messages[0].is_suspended {
                    suspended.insert(group.clone())
                } else {
                    suspended.remove(group)
                }
            }
            Body::Streamed(Streamed {
                stream,
                number,
                change,
            }) => {
                let key = (stream.connection_id.to_string(), stream.id.to_string());
                match (change, self.streams.get_mut(&key)) {
                    (StreamChange::Start, None) => _ = self.streams.insert(key, (offset, 1)),
                    (StreamChange::Parts(parts), Some((_, next))) if next == number => {
                        *next += parts.len() as u64
                    }
                    (StreamChange::End { start_offset, .. }, Some((start, next)))
                        if next == number && start_offset.is_none_or(|named| named == *start) =>
                    {
                        self.streams.remove(&key);
                    }
                    _ => return false,
                }
                true
            }
            _ => self.subscriptions.admit(body, offset, &self.rules),
        }
    }

    /// Checks that no stream has outlived its session. Call it once the shard is idle.
    pub fn check_streams(&self) {
        let orphan = self
            .streams
            .keys()
            .find(|(name, _)| !self.sessions.contains_key(name));
        assert_eq!(orphan, None, "a stream has outlived its session");
    }

    /// Delivers the rewind of the last record, unless the session is in the group already.
    fn rewind(&mut self, name: &str, group: &GroupName, plan: &RewindPlan) {
        let now = self.last_time();
        let index = self.log.len() - 1;
        let session = self
            .sessions
            .get_mut(name)
            .filter(|session| !session.groups.contains(group.as_str()));
        let (Some(session), Some(start)) = (session, plan.start) else {
            return;
        };
        let is_wanted = |kept: &&Kept| {
            kept.time.plus_seconds(HISTORY_SECONDS.into()) > now
                && kept.expires_at.is_none_or(|expiry| expiry > now)
                && match start {
                    RewindStart::Last(_) => true,
                    RewindStart::Since(seconds) => kept.time.plus_seconds(seconds.into()) > now,
                    RewindStart::After(after) => kept.offset > after,
                }
        };
        let count = if let RewindStart::Last(count) = start {
            count
        } else {
            u32::MAX
        };
        let newest_first = self
            .history
            .get(group)
            .into_iter()
            .flatten()
            .rev()
            .filter(is_wanted);
        let mut bytes = 0;
        let fitting = newest_first
            .take(count.min(plan.messages_max) as usize)
            .take_while(|kept| {
                bytes += kept.text.len() as u64;
                bytes <= plan.bytes_max
            });
        for kept in fitting.collect::<Vec<_>>().into_iter().rev() {
            session.add_delivery(kept.text.clone(), index, kept.expires_at);
        }
    }

    /// Shortens the history buffers to their limit.
    fn prune_history(&mut self) {
        let messages_max = self
            .rules
            .history
            .first()
            .map_or(0, |rule| rule.messages_max as usize);
        self.history
            .values_mut()
            .for_each(|kept| _ = kept.drain(..kept.len().saturating_sub(messages_max)));
    }

    /// Delivers a message of the last record to the members of a group, except `excluded`.
    fn publish(
        &mut self,
        group: &GroupName,
        payload: &Payload,
        ttl_seconds: u16,
        excluded: Option<&str>,
    ) {
        let index = self.log.len() - 1;
        let expires_at =
            (ttl_seconds > 0).then(|| self.log[index].1.time.plus_seconds(ttl_seconds.into()));
        self.published.iter_mut().for_each(|count| *count += 1);
        let text = String::from_utf8_lossy(&payload.bytes).into_owned();
        for (member, session) in &mut self.sessions {
            if !session.groups.contains(group.as_str()) || Some(member.as_str()) == excluded {
                continue;
            }
            // Only the terminal message of a stream is empty. A raw client is owed it, but gets no frame.
            if text.is_empty() && session.subprotocol == Subprotocol::Raw {
                self.ended_deliveries += 1;
            } else {
                session.add_delivery(text.clone(), index, expires_at);
            }
        }
        let kept = Kept {
            offset: self.log[index].0,
            time: self.last_time(),
            text,
            expires_at,
        };
        self.history
            .entry(group.clone())
            .or_default()
            .push_back(kept);
        self.prune_history();
    }

    fn fold(&mut self, record: &Record) {
        let index = self.log.len() - 1;
        let name = record
            .body
            .connection_id()
            .map(|id| id.as_str().to_owned())
            .unwrap_or_default();
        if let (Some(ack), Some(session)) = (record.key.ack, self.sessions.get_mut(&name)) {
            assert!(
                !session.window.contains(&ack.ack_id),
                "{name} has executed {} twice",
                ack.ack_id
            );
            session.window.push_back(ack.ack_id);
            let surplus = session.window.len().saturating_sub(session.window_ids);
            session.window.drain(..surplus);
        }
        if let Some(ack) = record.key.ack {
            self.executed
                .entry(name.clone())
                .or_default()
                .insert(ack.ack_id);
        }
        if let (Some(id), Some(session)) = (record.sequence_ack, self.sessions.get_mut(&name)) {
            session.raise_ack_floor(id);
        }
        match &record.body {
            Body::Level(_) if self.published.is_none() => {
                (self.published, self.owed_before_level) = (Some(0), self.owed())
            }
            Body::Configured { rules, previous } if *previous == self.configured_at => {
                (self.rules, self.configured_at) = (rules.clone(), Some(self.log[index].0));
                self.message_ids.retain(|_| rules.message_ids.is_some());
                self.prune_history();
            }
            Body::Producer(producer) => {
                self.producer_epoch = (!producer.is_removed).then_some(self.log[index].0.0)
            }
            Body::Level(_)
            | Body::Configured { .. }
            | Body::Report(_)
            | Body::RetrySuppressed { .. } => {}
            Body::LogStart(_)
            | Body::Subscription(_)
            | Body::Worker(_)
            | Body::Assigned(_)
            | Body::Advanced(_) => {}
            Body::Invoked(invoked) => {
                let stored = self
                    .sessions
                    .get_mut(&name)
                    .map(|session| &mut session.invocations);
                assert!(
                    stored.is_none_or(|stored| stored.insert(invoked.invocation.ack_id)),
                    "a second response"
                );
            }
            Body::Transaction(transaction) => {
                for TransactionItem { message, no_echo } in &transaction.items {
                    let Audience::Group(group) = &message.selection.audience else {
                        unreachable!("this target never produces this record")
                    };
                    self.publish(
                        group,
                        &message.payload,
                        message.ttl_seconds,
                        no_echo.then_some(&name),
                    );
                }
                if let Some((session, id)) =
                    self.sessions.get_mut(&name).zip(transaction.sequence_id)
                {
                    session.raise_ack_floor(id);
                }
            }
            Body::Acked { ack_floors: marks } => {
                for mark in marks {
                    let named = self
                        .sessions
                        .values_mut()
                        .find(|session| session.number == mark.session);
                    named
                        .into_iter()
                        .for_each(|session| session.raise_ack_floor(mark.sequence_id));
                }
            }
            Body::Booted {
                notify_disconnected: wants_disconnected,
                ends_all_sessions: ends_all,
                ..
            } => {
                for session in self.sessions.values_mut() {
                    session.boots += 1;
                }
                self.end(
                    |_, session| *ends_all || !session.subprotocol.is_reliable(),
                    |session| wants_disconnected.then(|| EventId::last_number(session.boots - 1)),
                );
            }
            Body::Opened(opened) => {
                self.names.push((name.clone(), opened.identity.subprotocol));
                let session = Session {
                    subprotocol: opened.identity.subprotocol,
                    user: opened.identity.user_id.as_ref().map(ToString::to_string),
                    is_added: false,
                    groups: opened.groups.iter().map(ToString::to_string).collect(),
                    deliveries: Vec::new(),
                    acknowledged: 0,
                    ack_floor: 0,
                    number: self.log[index].0,
                    state: opened.state.clone(),
                    invocations: BTreeSet::new(),
                    boots: 0,
                    window: VecDeque::new(),
                    window_ids: opened.ack_window_size as usize,
                };
                assert!(
                    self.sessions.insert(name.clone(), session).is_none(),
                    "{name} is opened twice"
                );
            }
            Body::Joined { groups, rewind, .. } => {
                rewind
                    .iter()
                    .for_each(|plan| self.rewind(&name, &groups[0], plan));
                if let Some(session) = self.sessions.get_mut(&name) {
                    session
                        .groups
                        .extend(groups.iter().map(ToString::to_string));
                }
            }
            Body::Left { groups, .. } => {
                if let Some(session) = self.sessions.get_mut(&name) {
                    session
                        .groups
                        .retain(|group| !groups.iter().any(|left| left.as_str() == group));
                }
            }
            Body::Published(published) => {
                let excluded = published.no_echo.then_some(name.as_str());
                for group in &published.groups {
                    self.publish(group, &published.payload, published.ttl_seconds, excluded);
                }
            }
            Body::HistoryDeleted(group) => _ = self.history.remove(group),
            Body::Streamed(streamed) => {
                let options = &streamed.stream.options;
                let terminal = streamed.is_end().then_some(Payload {
                    kind: PayloadKind::Text,
                    bytes: Default::default(),
                });
                for payload in streamed.parts().iter().chain(&terminal) {
                    self.publish(&options.group, payload, 0, options.no_echo.then_some(&name));
                }
            }
            Body::NotificationsSent(sent) => {
                for message in sent
                    .messages
                    .iter()
                    .filter(|it| it.is_suspended == self.suspended.contains(&it.group))
                {
                    for (member, session) in &mut self.sessions {
                        let is_named = message.recipients.iter().any(|id| id.as_str() == member);
                        if session.groups.contains(message.companion.as_str())
                            && (is_named || message.recipients.is_empty())
                        {
                            session.add_delivery(
                                String::from_utf8_lossy(&message.json).into_owned(),
                                index,
                                None,
                            );
                        }
                    }
                }
            }
            Body::Granted { .. } | Body::Revoked { .. } => {}
            Body::Handled { reply, state, .. } => {
                if let Some(session) = self.sessions.get_mut(&name) {
                    if let Some(reply) = reply {
                        let text = String::from_utf8_lossy(&reply.payload.bytes).into_owned();
                        session.add_delivery(text, index, None);
                    }
                    if state.is_some() {
                        session.state.clone_from(state);
                    }
                }
            }
            Body::Notified { connection_ids } => {
                for id in connection_ids {
                    self.pending_notifications.remove(id.as_str());
                }
            }
            Body::Closed {
                selection,
                notify_disconnected: wants_disconnected,
                ..
            } => {
                let Audience::Connection(closed) = &selection.audience else {
                    unreachable!("this target never produces this record")
                };
                self.end(
                    |name, _| name == closed.as_str(),
                    |session| wants_disconnected.then(|| EventId::last_number(session.boots)),
                );
            }
            Body::Added {
                selection, groups, ..
            } => {
                for session in self.selected(selection) {
                    session.is_added = true;
                    session
                        .groups
                        .extend(groups.iter().map(ToString::to_string));
                }
            }
            Body::Removed { selection, groups } => {
                for session in self.selected(selection) {
                    session.groups.retain(|group| {
                        !groups.is_empty() && !groups.iter().any(|left| left.as_str() == group)
                    });
                }
            }
            Body::Refused(_) => {}
            // These records occur only in clusters.
            Body::NodeStarted(_)
            | Body::NodeGone(_)
            | Body::Heartbeat(_)
            | Body::Attached { .. }
            | Body::Released { .. } => {}
            Body::Sent(_) => {
                unreachable!("this target never produces this record");
            }
            Body::Ended {
                disconnected_number: disconnected,
                ..
            } => self.end(|other, _| other == name, |_| *disconnected),
        }
        if let Some(session) = self.sessions.get(&name) {
            let is_few = session.groups.len() <= self.groups_max;
            assert!(is_few || session.is_added, "{name} is in too many groups");
        }
    }

    /// Ends the sessions that match `is_over`. `number` returns the number of the `disconnected` event, if
    /// one is sent.
    fn end(
        &mut self,
        is_over: impl Fn(&str, &Session) -> bool,
        number: impl Fn(&Session) -> Option<u64>,
    ) {
        let Self {
            sessions,
            pending_notifications,
            ended,
            ended_deliveries,
            ..
        } = self;
        sessions.retain(|name, session| {
            let is_over = is_over(name, session);
            if is_over {
                ended.insert(name.clone());
                *ended_deliveries += session.deliveries.len();
                pending_notifications.extend(
                    number(session).map(|number| (name.clone(), (number, session.state.clone()))),
                );
            }
            !is_over
        });
    }

    /// Returns the sessions that match a selection.
    fn selected(&mut self, selection: &Selection) -> impl Iterator<Item = &mut Session> {
        let is_meant = |name: &str, session: &Session| {
            let is_in_audience = match &selection.audience {
                Audience::All => true,
                Audience::Group(group) => session.groups.contains(group.as_str()),
                Audience::User(user) => session.user.as_deref() == Some(user.as_str()),
                Audience::Connection(id) => id.as_str() == name,
            };
            // The only filter of this target.
            let is_selected = match selection.filter.as_ref().map(Filter::as_str) {
                Some(filter) => filter == FILTER && session.groups.contains(FILTERED_GROUP),
                None => true,
            };
            is_in_audience
                && is_selected
                && !selection.excluded.iter().any(|id| id.as_str() == name)
        };
        self.sessions
            .iter_mut()
            .filter_map(move |(name, session)| is_meant(name, session).then_some(session))
    }

    /// Applies a sequence ack up to `id`, sent when the shard had applied `applied` records.
    pub fn acknowledge(&mut self, name: &str, id: SequenceId, applied: usize) {
        let Some(session) = self
            .sessions
            .get_mut(name)
            .filter(|session| session.subprotocol.is_reliable())
        else {
            return;
        };
        let given = session
            .deliveries
            .iter()
            .filter(|delivery| delivery.index < applied && delivery.id <= id);
        session.acknowledged = session
            .acknowledged
            .max(given.map(|delivery| delivery.id).max().unwrap_or(0));
    }

    /// Discards the sequence acks that are not in the log, as a restart does.
    pub fn reset_acknowledged(&mut self) {
        for session in self.sessions.values_mut() {
            session.acknowledged = session.ack_floor;
        }
    }

    /// Returns true if the session was ever opened.
    pub fn has_opened(&self, name: &str) -> bool {
        self.names.iter().any(|(known, _)| known == name)
    }

    /// Returns true if the session's request with this ack id is in the log.
    pub fn has_executed(&self, name: &str, ack_id: AckId) -> bool {
        self.executed
            .get(name)
            .is_some_and(|executed| executed.contains(&ack_id))
    }
}
