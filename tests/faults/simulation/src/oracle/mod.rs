//! The reference model: a naive fold of a hub's durable records that shares no code with the real one (R11).
//!
//! It forgets nothing, so it can say what any gateway must have counted at any offset, and what any session
//! must receive. It also checks the invariants that need no client.

pub mod history;
pub mod leaders;
mod message_ids;
pub mod presence;
mod session;
pub mod streams;
pub mod subscriptions;
mod suspension;
pub mod tokens;
mod values;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use oncewire_core::log::{
    AckRecord, Audience, Body, BootId, ClusterRecord, CommandRecord, Configured, HistoryRecord,
    MessageRecord, MessageRef, NodeName, NotificationsSent, Offset, PresenceMessage, ProducerEpoch,
    Record, RewindPlan, RewindStart, Rules, Selection, Sent, SessionRecord, Streamed, Time,
    WebhookRecord,
};
use oncewire_core::session::Principal;
use oncewire_protocol::wire::{
    ConnectionId, GroupName, Message, MessageDetail, Metadata, PayloadKind, StreamPart,
};

use crate::coverage::Path;
use history::{DEEP_CUTS, Entry, EntryState, History};
use leaders::Leaders;
use message_ids::MessageIds;
use presence::Presence;
pub use session::{Execution, Session};
use streams::Streams;
use subscriptions::{Applied, Subscriptions, matches};
use suspension::Effect;
use tokens::Tokens;
use values::{Publisher, Values};

/// The coverage path that a record took, or a description of the invariant that it violated.
type Finding = Result<Option<Path>, &'static str>;

/// The state of a hub according to its log.
#[derive(Default)]
pub struct Oracle {
    /// The number of records that have been applied.
    pub record_count: usize,
    pub rules: Rules,
    /// All sessions that were ever opened.
    pub sessions: BTreeMap<ConnectionId, Session>,
    /// The published messages.
    pub published: Vec<Delivery>,
    pub history: History,
    /// The offset of the latest deletion of each group's history.
    pub deletions: BTreeMap<GroupName, Offset>,
    /// The offsets of the records that have emptied the hub, in order.
    emptyings: Vec<Offset>,
    pub subscriptions: Subscriptions,
    pub streams: Streams,
    pub presence: Presence,
    pub tokens: Tokens,
    pub values: Values,
    pub configured_at: Option<Offset>,
    /// The offset of the last record.
    pub last_offset: Offset,
    pub time: Time,
    gateways: BTreeMap<NodeName, Gateway>,
    leaders: Leaders,
    /// The applied counters of each boot, and the counter below which all appends are resolved.
    appends: BTreeMap<BootId, (BTreeSet<u64>, u64)>,
    request_ids: BTreeSet<u128>,
    /// The times at which the executed repeatable requests were first sent, in log order.
    repeatable_requests: Vec<u64>,
    pub message_ids: MessageIds,
    /// The serial number of each producer's current epoch, by the hash of its name.
    producers: BTreeMap<u64, u64>,
    /// The amount by which a record's serial number exceeds its offset.
    shift: u64,
}

/// The party that message ids and history are counted against. Of two that hold as much, the greater one pays.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    /// A user, by the hash of its id.
    User(Principal),
    Application,
    /// All clients without a user.
    Anonymous,
}

impl Holder {
    /// Returns the holder of a record's messages.
    fn of(record: &Record) -> Self {
        let user_id = match &record.body {
            Body::Message(MessageRecord::Published(it)) => &it.user_id,
            Body::Message(MessageRecord::Streamed(it)) if it.stream.connection_id.is_some() => {
                &it.stream.user_id
            }
            Body::Message(MessageRecord::Transaction(it)) if it.publisher.is_some() => &it.user_id,
            _ => return Self::Application,
        };
        match user_id {
            Some(id) => Self::User(Principal::user(id)),
            None => Self::Anonymous,
        }
    }
}

/// A message, and the record that publishes or delivers it.
#[derive(Debug, Clone)]
pub struct Delivery {
    pub offset: Offset,
    pub content: Content,
    /// The end of its time-to-live.
    pub expires_at: Option<Time>,
    /// The group that it was published to.
    pub group: Option<GroupName>,
    /// The offset of the first renewal that took its group from the session.
    pub skipped_at: Option<Offset>,
    /// True if it was published as a `latest` message.
    pub is_latest: bool,
    /// The offset of the `latest` message that has replaced it.
    pub replaced_at: Option<Offset>,
}

/// The parts of a message that are compared with what clients receive.
#[derive(Debug, Clone, PartialEq)]
pub struct Content {
    pub payload: Bytes,
    pub revision: Option<u64>,
    pub part: u32,
    pub detail: Option<Box<MessageDetail>>,
}

impl Delivery {
    fn new(offset: Offset, payload: &Bytes) -> Self {
        Self {
            offset,
            content: Content {
                payload: payload.clone(),
                revision: None,
                part: 0,
                detail: None,
            },
            expires_at: None,
            group: None,
            skipped_at: None,
            is_latest: false,
            replaced_at: None,
        }
    }

    /// Returns true if the session must receive it, because it neither expires nor is skipped or replaced.
    pub fn is_required(&self) -> bool {
        self.expires_at.is_none() && self.skipped_at.is_none() && self.replaced_at.is_none()
    }

    fn is_job(&self) -> bool {
        matches!(
            self.content.detail.as_deref(),
            Some(MessageDetail::Delivery(_))
        )
    }

    fn with_ttl(self, record: &Record, ttl_seconds: u16) -> Self {
        Self {
            expires_at: (ttl_seconds > 0).then(|| record.time.plus_seconds(ttl_seconds.into())),
            ..self
        }
    }
}

impl Content {
    pub fn of(message: &Message) -> Self {
        Self {
            payload: message.payload.bytes.clone(),
            revision: message.revision,
            part: message.part,
            detail: message.detail.clone(),
        }
    }
}

/// What history must know of a message, apart from its delivery. See [`Entry`].
struct Origin<'a> {
    record: &'a Record,
    part: u32,
    metadata: &'a Metadata,
    stream: Option<Offset>,
    text_part: Option<u64>,
}

impl<'a> Origin<'a> {
    fn new(record: &'a Record, part: u32, metadata: &'a Metadata) -> Self {
        Self {
            record,
            part,
            metadata,
            stream: None,
            text_part: None,
        }
    }
}

/// The latest boot of a gateway in a shared log.
struct Gateway {
    boot: BootId,
    is_live: bool,
    changed_at: Offset,
}

impl Oracle {
    /// Returns true if `epoch` is its producer's current one.
    pub fn is_current(&self, epoch: ProducerEpoch) -> bool {
        self.epoch_of(epoch.name_hash) == Some(epoch)
    }

    /// Returns a producer's current epoch.
    pub fn epoch_of(&self, name_hash: u64) -> Option<ProducerEpoch> {
        let serial = *self.producers.get(&name_hash)?;
        Some(ProducerEpoch { name_hash, serial })
    }

    /// Returns true if a message with this payload was published.
    pub fn has_published(&self, payload: &[u8]) -> bool {
        self.published
            .iter()
            .any(|published| published.content.payload == payload)
    }

    /// Iterates over a group's members, sorted by id.
    pub fn members_of(&self, group: &GroupName) -> impl Iterator<Item = &ConnectionId> {
        let members = self
            .sessions
            .values()
            .filter(|session| !session.is_ended() && session.groups.contains(group));
        members.map(|session| &session.id)
    }

    /// Applies the next record, which became durable at `now_us`.
    pub fn apply(&mut self, offset: Offset, record: &Record, now_us: u64) -> Finding {
        (self.record_count, self.last_offset) = (self.record_count + 1, offset);
        let finding = self.apply_record(offset, record, now_us);
        self.streams.close_stale(&self.subscriptions);
        self.history.prune(&self.rules, self.time);
        if record.body.published().is_none() {
            self.report_memberships(offset);
        }
        finding
    }

    /// Passes the joins and leaves of the record at `offset` to `Presence`.
    fn report_memberships(&mut self, offset: Offset) {
        for session in self.sessions.values_mut() {
            if session.is_ended() {
                session.groups.clear();
            }
            if session.groups != session.reported_groups {
                for group in session
                    .groups
                    .symmetric_difference(&session.reported_groups)
                {
                    let is_member = session.groups.contains(group);
                    let event = if is_member { "joined" } else { "left" };
                    let change = (session.id.clone(), offset, group.clone(), event);
                    self.presence.on_change(change, &self.rules);
                }
                session.reported_groups = session.groups.clone();
                session
                    .earlier_groups
                    .push((offset, session.groups.clone()));
            }
        }
        if self.emptied_at() == Some(offset) {
            self.presence.on_emptied();
        }
    }

    fn apply_record(&mut self, offset: Offset, record: &Record, now_us: u64) -> Finding {
        let left_out = match self.admit(offset, record) {
            Ok(left_out) => left_out,
            Err(path) => return Ok(path),
        };
        let id = record.body.connection_id();
        let is_guard_on = self.rules.retry_guard_seconds > 0;
        if let Some((session, ack)) = id
            .and_then(|id| self.sessions.get_mut(id))
            .zip(record.key.ack)
        {
            let original = match record.body {
                Body::Ack(AckRecord::RetrySuppressed { original, .. }) => Some(original),
                _ => None,
            };
            session.requests.insert(
                ack.ack_id,
                Execution {
                    offset,
                    at_us: now_us,
                    is_guard_on,
                    original,
                },
            );
        }
        if let Body::Cluster(ClusterRecord::Booted { .. } | ClusterRecord::NodeStarted(_)) =
            record.body
        {
            self.shift = self
                .shift
                .max((self.time.0 * 1_000).saturating_sub(offset.0));
        }
        if let Body::Message(_) = record.body {
            self.history.last_message = (offset, self.time);
        }
        self.tokens.apply(offset, &record.body)?;
        let path = self.apply_body(offset, record, &left_out)?;
        let mut with_expired_id = Vec::new();
        if self.rules.message_ids.is_some() {
            with_expired_id = self.message_ids.expired_during_append(record);
        }
        let applied = Applied {
            offset,
            serial: offset.0 + self.shift,
            record,
            left_out: &left_out,
            with_expired_id: &with_expired_id,
            time: self.time,
        };
        for (worker, message) in self.subscriptions.apply(applied, &self.rules)? {
            if let Some(session) = self
                .sessions
                .get_mut(&worker)
                .filter(|session| !session.is_ended() && self.tokens.allows_jobs(&worker))
            {
                session.deliveries.push(Delivery {
                    content: Content::of(&message),
                    ..Delivery::new(offset, &message.payload.bytes)
                });
            }
        }
        Ok(path)
    }

    /// Fails, with a coverage path if it has one, if the record must be ignored. Otherwise returns the parts
    /// that are left out of it.
    fn admit(&mut self, offset: Offset, record: &Record) -> Result<Vec<u32>, Option<Path>> {
        let key = record.key.append;
        let is_shared = !self.gateways.is_empty();
        if let Body::Cluster(ClusterRecord::NodeStarted(started)) = &record.body {
            let previous = self
                .gateways
                .get(&started.node)
                .map(|gateway| (gateway.boot, gateway.changed_at));
            if previous.is_some_and(|(boot, changed_at)| {
                boot == key.boot || changed_at >= started.observed_end
            }) {
                return Err(None);
            }
            previous
                .into_iter()
                .for_each(|(boot, _)| self.end_boot(boot, offset));
            let boot = key.boot;
            self.leaders.join(boot);
            self.gateways.insert(
                started.node.clone(),
                Gateway {
                    boot,
                    is_live: true,
                    changed_at: offset,
                },
            );
        } else if is_shared
            && !self
                .gateways
                .values()
                .any(|gateway| gateway.is_live && gateway.boot == key.boot)
        {
            return Err(None);
        }
        self.time = self.time.max(record.time);
        let (counters, resolved_below) = self.appends.entry(key.boot).or_default();
        if key.counter < *resolved_below || !counters.insert(key.counter) {
            return Err(None);
        }
        *resolved_below = key.resolved_below.max(*resolved_below);
        self.leaders.admit(offset, record)?;
        if self.is_from_emptied_session(record) {
            return Err(None);
        }
        if let Some(request) = record.key.request {
            let forgotten = self
                .repeatable_requests
                .iter()
                .rev()
                .skip(request.window_size as usize)
                .max();
            let is_too_old = is_shared
                && request
                    .first_sent_at
                    .is_some_and(|sent| Some(&sent) <= forgotten);
            if is_too_old || !self.request_ids.insert(request.digest.id) {
                return Err(None);
            }
            self.repeatable_requests.extend(request.first_sent_at);
        }
        if let Some(plan) = rewind_in(&record.body)
            && let Some(
                RewindStart::After(after)
                | RewindStart::AfterMessage(MessageRef { offset: after, .. }),
            ) = plan.start
            && after >= offset
        {
            return Err(Some(Path::RewindAheadOfLog));
        }
        self.tokens.admit(record)?;
        self.subscriptions.admit(&record.body, offset)?;
        self.streams.admit(&record.body)?;
        let mut checked = None;
        if let Some(rules) = &self.rules.message_ids {
            checked = Some((self.message_ids.check(record, rules, self.time)?, rules));
        }
        if !matches!(record.body, Body::Session(SessionRecord::Opened(_)))
            && record.producer.is_some_and(|epoch| !self.is_current(epoch))
        {
            return Err(Some(Path::FencedRecordIgnored));
        }
        let Some((checked, rules)) = checked else {
            return Ok(Vec::new());
        };
        Ok(self.message_ids.insert(checked, rules, self.time))
    }

    /// Returns the offset of the last record that has emptied the hub.
    pub fn emptied_at(&self) -> Option<Offset> {
        self.emptyings.last().copied()
    }

    /// Returns how often the hub had been emptied when a session opened.
    pub fn emptyings_before(&self, id: &ConnectionId) -> usize {
        let opened_at = self.sessions.get(id).map(|session| session.opened_at);
        self.emptyings.partition_point(|at| Some(*at) < opened_at)
    }

    /// Returns true if the record passes on what a session has done that had opened before the hub was last emptied. Unlike
    /// the fold, this goes by the sessions, and not by the record's key.
    fn is_from_emptied_session(&self, record: &Record) -> bool {
        let is_emptied = |id: &ConnectionId| {
            let session = self.sessions.get(id);
            session.is_some_and(|session| Some(session.opened_at) < self.emptied_at())
        };
        match &record.body {
            Body::NotificationsSent(sent) => {
                let mut keys = sent.removed_for_watchers.iter();
                keys.any(|key| is_emptied(&key.connection_id))
            }
            Body::Session(
                SessionRecord::Joined { connection_id, .. }
                | SessionRecord::Left { connection_id, .. },
            ) => is_emptied(connection_id),
            Body::Session(_) | Body::Cluster(_) => false,
            body => body.connection_id().is_some_and(is_emptied),
        }
    }

    fn apply_body(&mut self, offset: Offset, record: &Record, left_out: &[u32]) -> Finding {
        let boot = record.key.append.boot;
        let session = record
            .body
            .connection_id()
            .and_then(|id| self.sessions.get_mut(id));
        match (&record.body, session) {
            (Body::Session(SessionRecord::Opened(opened)), None) => {
                let session = Session {
                    id: opened.identity.connection_id.clone(),
                    subprotocol: opened.identity.subprotocol,
                    groups: BTreeSet::new(),
                    added_groups: BTreeSet::new(),
                    reported_groups: BTreeSet::new(),
                    earlier_groups: vec![(offset, BTreeSet::new())],
                    opened_at: offset,
                    opened_by: boot,
                    holders: vec![(offset, Some(boot))],
                    deliveries: Vec::new(),
                    rewinds: BTreeMap::new(),
                    requests: BTreeMap::new(),
                    invocations: BTreeMap::new(),
                    transactions: Vec::new(),
                };
                let own = Selection::unfiltered(Audience::Connection(session.id.clone()));
                self.sessions.insert(session.id.clone(), session);
                self.join(
                    offset,
                    &own,
                    &opened.groups,
                    opened.rewind.as_deref(),
                    false,
                );
            }
            (
                Body::Session(SessionRecord::Joined {
                    connection_id,
                    groups,
                    rewind,
                    metadata,
                }),
                session,
            ) => {
                let mut path = None;
                if let (Some(metadata), Some(session)) = (metadata, session) {
                    for group in groups {
                        let member = (connection_id, offset, group);
                        path = self.presence.on_metadata(
                            member,
                            metadata,
                            &session.groups,
                            &self.rules,
                        );
                    }
                }
                let own = Selection::unfiltered(Audience::Connection(connection_id.clone()));
                let is_asked = rewind.as_ref().is_some_and(|plan| plan.start.is_some());
                // A join in flight takes effect in a suspended session, if the revocation has spared its token.
                self.note_selection(&own, &Effect::Add(groups.clone()));
                self.join(offset, &own, groups, rewind.as_deref(), is_asked);
                return Ok(path);
            }
            (
                Body::Session(SessionRecord::Away {
                    is_away,
                    attach_offset,
                    ..
                }),
                Some(session),
            ) if session.holders.last().map(|(at, _)| at) == Some(attach_offset) => {
                let member = (&session.id, offset);
                return self
                    .presence
                    .on_away(member, *is_away, &session.groups, &self.rules);
            }
            (Body::Session(SessionRecord::Left { groups, .. }), Some(session)) => {
                let own = Selection::unfiltered(Audience::Connection(session.id.clone()));
                self.note_selection(&own, &Effect::Remove(groups.clone()));
                for session in self.selected(&own) {
                    session.groups.retain(|group| !groups.contains(group));
                }
            }
            (Body::Cluster(ClusterRecord::Attached { subprotocol, .. }), Some(session)) => {
                let can_resume = subprotocol.is_reliable() && *subprotocol == session.subprotocol;
                if can_resume && !session.is_ended() {
                    session.set_holder(offset, Some(boot));
                    if let Some(renewal) = record.body.renewal()
                        && let Some(groups) = self.tokens.renew(offset, session, renewal)?
                    {
                        session.groups = groups;
                    }
                }
            }
            (Body::Session(SessionRecord::Ended { attach_offset, .. }), Some(session))
                if attach_offset.is_none()
                    || *attach_offset == session.holders.last().map(|(at, _)| *at) =>
            {
                session.set_holder(offset, None);
            }
            (
                Body::Webhook(WebhookRecord::Handled {
                    reply: Some(reply), ..
                }),
                Some(session),
            ) if !session.is_ended() => {
                session
                    .deliveries
                    .push(Delivery::new(offset, &reply.payload.bytes));
            }
            (Body::Webhook(WebhookRecord::Invoked(invoked)), Some(session)) => {
                let earlier = session
                    .invocations
                    .insert(invoked.invocation.ack_id, invoked.clone());
                if earlier.is_some() {
                    return Err("an invocation id has a second response");
                }
            }
            (Body::Ack(AckRecord::RetrySuppressed { .. }), _) => {
                return Ok(Some(Path::RetrySuppressed));
            }
            (Body::Ack(AckRecord::Report(report)), _) if !report.expiries.is_empty() => {
                return Ok(Some(Path::FingerprintsExpired));
            }
            (Body::Ack(AckRecord::Report(report)), _) if !report.confirmations.is_empty() => {
                return Ok(Some(Path::RequestsConfirmed));
            }
            (Body::Message(MessageRecord::Published(published)), _) => {
                for (part, group) in (0..).zip(&published.groups) {
                    let selection = Selection::unfiltered(Audience::Group(group.clone()));
                    let excluded = published.publisher.as_ref().filter(|_| published.no_echo);
                    let delivery = Delivery::new(offset, &published.payload.bytes)
                        .with_ttl(record, published.ttl_seconds);
                    let origin = Origin::new(record, part, &published.metadata);
                    self.publish(origin, &selection, excluded, delivery);
                }
            }
            (Body::Message(MessageRecord::Sent(sent)), _) => {
                self.send(offset, record, 0, sent, None)
            }
            (Body::Message(MessageRecord::Streamed(streamed)), _) => {
                return self.stream(offset, record, streamed);
            }
            (Body::NotificationsSent(sent), _) => return self.notify_watchers(offset, sent),
            (Body::History(HistoryRecord::HistoryDeleted(group)), _) => {
                self.history.delete(group);
                self.deletions.insert(group.clone(), offset);
                return Ok(Some(Path::HistoryDeleted));
            }
            (Body::History(HistoryRecord::HistoryCut(bytes_max)), _) => {
                self.history.cut_to = Some(*bytes_max);
                let path = if self.gateways.is_empty() {
                    Path::HistoryCut
                } else {
                    Path::HistoryCutInCluster
                };
                return Ok((!DEEP_CUTS.contains(bytes_max)).then_some(path));
            }
            (Body::History(HistoryRecord::LogStart(_)), _) => {
                return Ok(Some(Path::LogStartRaised));
            }
            (Body::Message(MessageRecord::Transaction(transaction)), session) => {
                if let Some((session, first)) = session.zip(transaction.items.first()) {
                    session
                        .transactions
                        .push(first.message.payload.bytes.clone());
                }
                for (part, item) in (0..).zip(&transaction.items) {
                    if left_out.contains(&part) {
                        continue;
                    }
                    let excluded = transaction.publisher.as_ref().filter(|_| item.no_echo);
                    self.send(offset, record, part, &item.message, excluded);
                }
                return Ok(transaction
                    .publisher
                    .is_none()
                    .then_some(Path::ApplicationTransaction));
            }
            (
                Body::Command(CommandRecord::Added {
                    selection,
                    groups,
                    rewind,
                    ..
                }),
                _,
            ) => {
                self.note_selection(selection, &Effect::Add(groups.clone()));
                for session in self.selected(selection) {
                    session.added_groups.extend(groups.iter().cloned());
                }
                self.join(offset, selection, groups, rewind.as_deref(), false);
            }
            (Body::Command(cancel @ CommandRecord::StreamsCancelled { .. }), _) => {
                let jobs = &mut self.subscriptions;
                self.streams.cancel(cancel, (offset, self.time), jobs)?;
            }
            (
                Body::Command(CommandRecord::Removed {
                    selection, groups, ..
                }),
                _,
            ) => {
                self.note_selection(selection, &Effect::Remove(groups.clone()));
                let stays = |group: &GroupName| !groups.is_empty() && !groups.contains(group);
                self.selected(selection)
                    .for_each(|session| session.groups.retain(stays));
            }
            (Body::Command(CommandRecord::Emptied { .. }), _) => {
                self.empty(offset);
                return Ok(Some(Path::HubEmptied));
            }
            (Body::Command(CommandRecord::Closed { selection, .. }), _) => {
                self.selected(selection)
                    .for_each(|session| session.set_holder(offset, None));
            }
            (
                Body::Cluster(ClusterRecord::Booted {
                    ends_all_sessions,
                    downtime_ms,
                    ..
                }),
                _,
            ) => {
                self.streams.add_downtime(*downtime_ms);
                for session in self.sessions.values_mut() {
                    let survives = !*ends_all_sessions && session.subprotocol.is_reliable();
                    session.set_holder(offset, survives.then_some(boot));
                }
            }
            (Body::Cluster(ClusterRecord::NodeGone(gone)), _) => self.end_boot(gone.boot, offset),
            (Body::Cluster(ClusterRecord::Resigned { .. }), _) => {
                self.subscriptions.outdate_pages(offset);
                return Ok(Some(Path::LeaderResigned));
            }
            (Body::Configured(Configured { previous, .. }), _)
                if *previous != self.configured_at =>
            {
                return Ok(Some(Path::RulesOvertaken));
            }
            (Body::Configured(Configured { rules, previous }), _) => {
                if rules.message_ids.is_none() {
                    self.message_ids.clear();
                }
                self.history.on_configured(&self.rules, rules);
                (self.rules, self.configured_at) = (rules.clone(), Some(offset));
                self.presence.on_configured(rules);
                return Ok(previous.map(|_| Path::RulesChanged));
            }
            (Body::Producer(producer), _) if producer.is_removed => {
                _ = self.producers.remove(&producer.name_hash)
            }
            (Body::Producer(producer), _) => {
                _ = self
                    .producers
                    .insert(producer.name_hash, offset.0 + self.shift)
            }
            _ => {}
        }
        Ok(None)
    }

    /// Applies the record at `offset`, which empties the hub. `Subscriptions::apply` does its own part.
    fn empty(&mut self, offset: Offset) {
        self.emptyings.push(offset);
        for session in self.sessions.values_mut() {
            session.set_holder(offset, None);
        }
        for entry in &self.history.entries {
            self.deletions.insert(entry.group.clone(), offset);
        }
        self.history.empty(offset);
        self.message_ids.clear();
        self.streams.empty(self.time);
    }

    fn end_boot(&mut self, boot: BootId, offset: Offset) {
        self.leaders.leave(boot);
        for gateway in self
            .gateways
            .values_mut()
            .filter(|gateway| gateway.is_live && gateway.boot == boot)
        {
            (gateway.is_live, gateway.changed_at) = (false, offset);
            self.subscriptions.end_boots(offset, |of| of == boot);
        }
        for session in self.sessions.values_mut() {
            if session.opened_by == boot && !session.subprotocol.is_reliable() {
                session.set_holder(offset, None);
            }
        }
    }

    /// `is_asked` is true if the session itself asks for the rewind, which it then gets even as a member.
    fn join(
        &mut self,
        offset: Offset,
        who: &Selection,
        groups: &[GroupName],
        plan: Option<&RewindPlan>,
        is_asked: bool,
    ) {
        for session in self
            .sessions
            .values_mut()
            .filter(|session| session.is_selected_by(who))
        {
            let mut rewound_groups = Vec::new();
            for group in groups {
                let is_new = session.groups.insert(group.clone());
                if is_new || is_asked {
                    rewound_groups.push(group);
                }
                if is_asked && !is_new {
                    self.history.paths.push(Path::RewindOfMember);
                }
            }
            let Some(plan) = plan else { continue };
            let (messages, mut rewound) =
                self.history
                    .rewind(plan, &rewound_groups, &self.rules, &self.streams, self.time);
            if messages.iter().any(|message| message.is_latest) {
                self.values.paths.push(Path::ValueRewound);
            }
            rewound.after = is_asked.then_some(session.deliveries.len());
            session.deliveries.extend(
                messages
                    .into_iter()
                    .map(|message| Delivery { offset, ..message }),
            );
            session.rewinds.insert(offset, rewound);
        }
    }

    fn send(
        &mut self,
        offset: Offset,
        record: &Record,
        part: u32,
        sent: &Sent,
        excluded: Option<&ConnectionId>,
    ) {
        let delivery =
            Delivery::new(offset, &sent.payload.bytes).with_ttl(record, sent.ttl_seconds);
        let origin = Origin::new(record, part, &sent.metadata);
        self.publish(origin, &sent.selection, excluded, delivery);
    }

    fn stream(&mut self, offset: Offset, record: &Record, streamed: &Streamed) -> Finding {
        if !self.streams.accepts(streamed, record, &self.subscriptions) {
            return Ok(Some(Path::StreamStepIgnored));
        }
        let stream = &streamed.stream;
        let options = &stream.options;
        let open = self.streams.open.get(&streams::key_of(stream));
        let first_offset = open.and_then(|open| open.first_offset).unwrap_or(offset);
        let writer = stream.connection_id.as_ref();
        let has_writer =
            writer.is_none_or(|id| !self.sessions.get(id).is_some_and(Session::is_ended));
        let now = (offset, self.time);
        self.streams
            .apply(streamed, record, now, has_writer, &mut self.subscriptions)?;
        let selection = Selection::unfiltered(Audience::Group(options.group.clone()));
        let excluded = if options.no_echo { writer } else { None };
        let is_end = streamed.is_end();
        for part in 0..streamed.parts().len() as u32 + u32::from(is_end) {
            let payload = streamed.parts().get(part as usize);
            let number = streamed.number + u64::from(part);
            let is_text = payload.is_some_and(|it| it.kind == PayloadKind::Text);
            let mut delivery = match payload {
                Some(it) => Delivery::new(offset, &it.bytes).with_ttl(record, options.ttl_seconds),
                None => Delivery::new(offset, &Bytes::new()),
            };
            delivery.content.detail = Some(Box::new(MessageDetail::Stream(StreamPart {
                stream_id: stream.id.clone(),
                number,
                is_end,
                error: streamed.error().cloned(),
                parts: 1,
                lease: streams::lease_of(stream).map(|(_, delivery)| delivery.stream_lease()),
            })));
            let origin = Origin {
                stream: Some(first_offset),
                text_part: is_text.then_some(number),
                ..Origin::new(record, part, &options.metadata)
            };
            self.publish(origin, &selection, excluded, delivery);
        }
        Ok(None)
    }

    fn notify_watchers(&mut self, offset: Offset, sent: &NotificationsSent) -> Finding {
        let change = sent.messages.first().filter(|_| sent.changes_suspension);
        if change.is_some_and(|change| {
            !self
                .presence
                .set_suspended(&change.group, change.is_suspended)
        }) {
            return Ok(None);
        }
        for message in &sent.messages {
            let PresenceMessage {
                group,
                companion,
                recipients,
                is_suspended,
                json,
            } = message;
            if *is_suspended == self.presence.suspended.contains(group) {
                self.presence.on_delivered(message)?;
                let watchers = Selection::unfiltered(Audience::Group(companion.clone()));
                self.selected(&watchers)
                    .filter(|session| recipients.is_empty() || recipients.contains(&session.id))
                    .for_each(|session| session.deliveries.push(Delivery::new(offset, json)));
            }
        }
        Ok(change.map(|change| {
            if change.is_suspended {
                Path::PresenceSuspended
            } else {
                Path::PresenceResumed
            }
        }))
    }

    fn publish(
        &mut self,
        origin: Origin<'_>,
        to: &Selection,
        excluded: Option<&ConnectionId>,
        mut delivery: Delivery,
    ) {
        let publisher = Publisher::of_value(&origin.record.body);
        delivery.is_latest = publisher.is_some();
        if let Audience::Group(group) = &to.audience {
            delivery.group = Some(group.clone());
            let has_history = history::rule_for(&self.rules, group).is_some();
            if has_history {
                delivery.content.revision = Some(delivery.offset.0);
                delivery.content.part = origin.part;
            }
            if to.filter.is_none() && to.excluded.is_empty() {
                self.history.push(Entry {
                    group: group.clone(),
                    holder: Holder::of(origin.record),
                    part: origin.part,
                    stream: origin.stream,
                    text_part: origin.text_part,
                    delivery: delivery.clone(),
                    published_at: origin.record.time,
                    time: self.time,
                    content_bytes: (delivery.content.payload.len() + origin.metadata.bytes())
                        as u64,
                    state: if has_history {
                        EntryState::Kept
                    } else {
                        EntryState::NeverKept
                    },
                });
            }
        }
        self.note_selection(to, &Effect::Send);
        let is_shared = !self.gateways.is_empty();
        for session in self.sessions.values_mut() {
            if session.is_selected_by(to) && Some(&session.id) != excluded {
                session.deliveries.push(delivery.clone());
                if let Some(publisher) = &publisher {
                    self.values.on_delivered(session, publisher, is_shared);
                }
            } else if let (Some(publisher), Some(group)) = (&publisher, &delivery.group)
                && session.groups.contains(group)
            {
                self.values.on_left_out(session, publisher, group);
            }
        }
        self.published.push(delivery);
    }

    fn note_selection(&mut self, selection: &Selection, effect: &Effect) {
        self.tokens
            .on_selection(self.sessions.values(), selection, effect);
    }

    fn selected(&mut self, selection: &Selection) -> impl Iterator<Item = &mut Session> {
        self.sessions
            .values_mut()
            .filter(|session| session.is_selected_by(selection))
    }
}

/// Returns the rewind of a record that joins groups.
fn rewind_in(body: &Body) -> Option<&RewindPlan> {
    match body {
        Body::Session(SessionRecord::Opened(opened)) => opened.rewind.as_deref(),
        Body::Session(SessionRecord::Joined { rewind, .. })
        | Body::Command(CommandRecord::Added { rewind, .. }) => rewind.as_deref(),
        _ => None,
    }
}
