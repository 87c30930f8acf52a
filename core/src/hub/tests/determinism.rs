//! R11: the fold matches a naive model, regardless of batch sizes and clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::super::*;
use super::harness::{audit_of, group, settings, text_payload, to_group};
use super::random_log::{GROUPS, ID_WINDOW_SECONDS, Log, LogWriter, offset_of, step};
use crate::hub::features::invocations::session::InvocationStatus;
use crate::log::{
    AckRecord, AppendKey, Audience, Body, BootId, CHUNKS, ClusterRecord, CommandRecord, Configured,
    HandlerState, Key, MessageRecord, Offset, Permission, Record, RequestDigest, Rules, Selection,
    Sent, SessionRecord, StreamChange, Streamed, Time, WebhookRecord,
};
use crate::session::testing::read_until_idle;
use crate::session::{MemoryBudget, Principal};
use crate::wire::{GroupName, Payload};

/// For each session: its queued messages as `<sequence id> <payload>`, its groups, whether it may publish to
/// the first of [`GROUPS`], and the state set by event handlers. For each ended session with a pending
/// notification: the number of its last event, and that state. Further entries list each session's
/// unconfirmed requests and invocations, and the counts of the audit.
type Outcome = BTreeMap<String, (Vec<String>, BTreeSet<GroupName>, bool, String)>;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(75))]

    #[test]
    #[ignore = "slow"]
    fn r11_the_fold_is_independent_of_batching_and_clock(
        steps in vec(step(), 1..300),
        cuts in vec(any::<Index>(), 0..10),
        clock in any::<u64>(),
        batch in 1usize..200,
    ) {
        let log = LogWriter::new(1000).write(&steps);
        let at_once = outcome(&fold(&log, &[], Time(0), FOLD_STEPS_MAX));
        prop_assert_eq!(&at_once, &model_fold(&log));
        prop_assert_eq!(&at_once, &outcome(&fold(&log, &cuts, Time(clock), batch)));
    }
}

fn fold(log: &Log, cuts: &[Index], now: Time, batch_steps: usize) -> Hub {
    let budget = Arc::new(MemoryBudget::new(usize::MAX));
    let mut hub = Hub::new(settings(), BootId(u128::MAX), budget);
    hub.set_fold_steps_max(batch_steps);
    let mut ends: Vec<usize> = cuts.iter().map(|cut| cut.index(log.len() + 1)).collect();
    ends.push(log.len());
    ends.sort_unstable();
    let mut from = 0;
    for end in ends {
        let batch = (from..end)
            .map(|n| (offset_of(n), Arc::clone(&log[n])))
            .collect();
        from = end;
        hub.handle(now, Input::Records(batch));
        while hub.has_pending_records() {
            // Other inputs are handled between batches and must never see a partly applied record.
            hub.handle(now, Input::Timeout);
            hub.handle(now, Input::Continue);
        }
        hub.handle(now, Input::Timeout);
        assert!(
            hub.poll_output().is_none(),
            "a hub that is not live produces no output"
        );
        assert_eq!(hub.session_totals(), hub.recount_sessions());
    }
    hub
}

fn outcome(hub: &Hub) -> Outcome {
    let mut outcome = Outcome::new();
    for session in hub.sessions.values() {
        let mut outbox = session.outbox.lock();
        // Read the messages as the session's holder would.
        outbox.set_remote(false);
        outbox.cancel_resume_check();
        let attach_id = outbox.attach();
        let deliveries = read_until_idle(&mut outbox, attach_id, Time(0));
        let may_publish = session
            .permissions
            .allows(Permission::SendToGroup, &group(GROUPS[0]));
        let handler_state = session.events.state().map(text_of).unwrap_or_default();
        let state = (
            deliveries,
            session.groups.iter().cloned().collect::<BTreeSet<_>>(),
            may_publish,
            handler_state,
        );
        assert_eq!(
            outcome.insert(session.identity.connection_id.to_string(), state),
            None
        );
        let name = &session.identity.connection_id;
        let unconfirmed = session
            .features
            .retry_guard
            .to_checkpoint()
            .into_iter()
            .map(|(offset, _)| offset.0);
        outcome.insert(format!("unconfirmed {name}"), list(unconfirmed));
        let invocations =
            session.features.invocations.iter().flat_map(|invocations| {
                invocations.to_checkpoint().0.into_iter().map(|key| {
                    match invocations.look_up(key) {
                        InvocationStatus::Answered(body) => {
                            format!(
                                "{} {}",
                                key.ack_id,
                                body.map(|body| text(&body.message().payload))
                                    .unwrap_or_default()
                            )
                        }
                        other => format!("{} {other:?}", key.ack_id),
                    }
                })
            });
        outcome.insert(format!("invocations {name}"), list(invocations));
    }
    let counts = audit_of(hub);
    assert_eq!(counts.imbalance, 0);

    let hub_counts = hub.audit_hub();
    outcome.insert(
        "audit".to_owned(),
        list([
            hub_counts.published,
            hub_counts.suppressed,
            counts.owed,
            counts.waiting,
        ]),
    );
    for disconnected in (0..CHUNKS).flat_map(|chunk| hub.features.webhooks.in_chunk(chunk)) {
        let handler_state = disconnected
            .subject
            .state
            .as_ref()
            .map(text_of)
            .unwrap_or_default();
        let notification = (
            vec![disconnected.number.to_string()],
            BTreeSet::new(),
            false,
            handler_state,
        );
        let name = format!(
            "pending notification {}",
            disconnected.subject.identity.connection_id
        );
        assert_eq!(outcome.insert(name, notification), None);
    }
    outcome
}

fn list(
    items: impl IntoIterator<Item = impl ToString>,
) -> (Vec<String>, BTreeSet<GroupName>, bool, String) {
    (
        items.into_iter().map(|item| item.to_string()).collect(),
        BTreeSet::new(),
        false,
        String::new(),
    )
}

fn text(payload: &Payload) -> String {
    String::from_utf8_lossy(&payload.bytes).into_owned()
}

fn text_of(state: &HandlerState) -> String {
    String::from_utf8_lossy(&state.0).into_owned()
}

/// The id of a session's n-th small delivery.
fn sequence_id_at(position: usize) -> u64 {
    let position = position as u64;
    position + 300 * ((position - 1) / 128)
}

/// Visits the selected sessions. Filters in random logs only test membership in the first of [`GROUPS`].
fn for_each_selected(
    sessions: &mut BTreeMap<String, ModelSession>,
    selection: &Selection,
    mut visit: impl FnMut(&mut ModelSession),
) {
    for (name, session) in sessions {
        let is_in_audience = match &selection.audience {
            Audience::All => true,
            Audience::Group(group) => session.groups.contains(group),
            Audience::User(user_id) => session.user.as_deref() == Some(user_id.as_str()),
            Audience::Connection(id) => name == id.as_str(),
        };
        let is_excluded = selection.excluded.iter().any(|id| id.as_str() == name);
        let passes = selection.filter.is_none() || session.groups.contains(&group(GROUPS[0]));
        if is_in_audience && !is_excluded && passes {
            visit(session);
        }
    }
}

#[derive(Default)]
struct ModelSession {
    is_reliable: bool,
    user: Option<String>,
    is_closed: bool,
    groups: BTreeSet<GroupName>,
    /// A replaced message is `None`.
    deliveries: Vec<Option<String>>,
    /// The index in `deliveries` of the last `latest` message of each publisher to each group. The application is `None`.
    values: BTreeMap<(Option<String>, GroupName), usize>,
    acknowledged: usize,
    may_publish: bool,
    state: String,
    boots: u64,
    number: Offset,
    /// The offsets of the requests that the retry guard remembers.
    unconfirmed: Vec<u64>,
    invocations: Vec<(u64, String)>,
}

/// The hub-wide state.
#[derive(Default)]
struct ModelHub {
    time: Time,
    rules: Rules,
    configured_offset: Option<Offset>,
    /// The remembered messages, oldest first.
    ids: Vec<ModelId>,
    epochs: BTreeMap<u64, u64>,
    /// The difference between a serial number and its offset.
    shift: u64,
    published: u64,
    suppressed: u64,
    owed: u64,
    /// The stream of each group that has had one.
    streams: BTreeMap<GroupName, ModelStream>,
}

#[derive(Clone, Copy)]
enum ModelStream {
    Open { next: u64, is_cancelled: bool },
    Ended { until: Time },
}

/// A message with an id. In random logs, all of them are sent to the same group.
#[derive(Clone)]
struct ModelId {
    /// The producer's name, or else the holder.
    owner: Result<u64, Principal>,
    id: String,
    holder: Principal,
    payload: String,
    time: Time,
}

impl ModelHub {
    /// Forgets the message ids and the ended streams, and ends the open streams.
    fn empty(&mut self) {
        self.ids.clear();
        self.streams
            .retain(|_, stream| matches!(stream, ModelStream::Open { .. }));
        let until = self.time.plus_seconds(ID_WINDOW_SECONDS.into());
        for stream in self.streams.values_mut() {
            *stream = ModelStream::Ended { until };
        }
    }

    /// Applies a stream's record, and returns true if it takes effect.
    fn step_stream(&mut self, streamed: &Streamed) -> bool {
        let group = &streamed.stream.options.group;
        let open = |next| ModelStream::Open {
            next,
            is_cancelled: false,
        };
        let stream = match (self.streams.get(group).copied(), &streamed.change) {
            (None, StreamChange::Start) => open(1),
            (Some(ModelStream::Ended { until }), StreamChange::Start) if until <= self.time => {
                open(1)
            }
            (Some(ModelStream::Open { next, is_cancelled }), StreamChange::Parts(parts))
                if next == streamed.number && !is_cancelled =>
            {
                open(next + parts.len() as u64)
            }
            (Some(ModelStream::Open { next, is_cancelled }), StreamChange::End { error, .. })
                if next == streamed.number && (!is_cancelled || error.is_some()) =>
            {
                let until = self.time.plus_seconds(ID_WINDOW_SECONDS.into());
                ModelStream::Ended { until }
            }
            _ => return false,
        };
        self.streams.insert(group.clone(), stream);
        true
    }

    /// Returns the messages of a record that have an id, each with its index in the record.
    fn messages_with_ids(&self, record: &Record) -> Vec<(usize, ModelId)> {
        let (holder, messages) = match &record.body {
            Body::Message(MessageRecord::Published(published)) => {
                let user = published.user_id.as_ref();
                let holder = user.map_or(Principal::ANONYMOUS, Principal::user);
                (holder, vec![(&published.metadata, &published.payload)])
            }
            Body::Message(MessageRecord::Sent(sent)) => (
                Principal::APPLICATION,
                vec![(&sent.metadata, &sent.payload)],
            ),
            Body::Message(MessageRecord::Transaction(transaction)) => {
                let holder = match transaction.publisher {
                    Some(_) => Principal::ANONYMOUS,
                    None => Principal::APPLICATION,
                };
                let sent = transaction.items.iter().map(|item| &item.message);
                let messages = sent.map(|sent| (&sent.metadata, &sent.payload));
                (holder, messages.collect())
            }
            _ => return Vec::new(),
        };
        let mut found = Vec::new();
        for (part, (metadata, payload)) in messages.into_iter().enumerate() {
            if self.rules.message_ids.is_some()
                && let Some((_, id)) = metadata.iter().next()
            {
                let message = ModelId {
                    owner: record.producer.map(|it| it.name_hash).ok_or(holder),
                    id: id.to_owned(),
                    holder,
                    payload: text(payload),
                    time: self.time,
                };
                found.push((part, message));
            }
        }
        found
    }

    /// Judges a record by its message ids and producer epoch. If it takes effect, returns the indexes of the
    /// messages that are left out.
    fn admit(&mut self, record: &Record) -> Option<Vec<usize>> {
        let rules = self.rules.message_ids.as_ref();
        let window_seconds = rules.map_or(0, |rules| rules.window_seconds);
        self.ids
            .retain(|known| known.time.plus_seconds(window_seconds.into()) > self.time);
        let mut new = Vec::new();
        let mut left_out = Vec::new();
        for (part, message) in self.messages_with_ids(record) {
            let mut known = self.ids.iter().chain(&new);
            match known.find(|known| known.owner == message.owner && known.id == message.id) {
                None => new.push(message),
                Some(known) if known.payload == message.payload => left_out.push(part),
                Some(_) => return None,
            }
        }
        let is_transaction = matches!(record.body, Body::Message(MessageRecord::Transaction(_)));
        if !is_transaction && !left_out.is_empty() {
            self.suppressed += 1;
            return None;
        }
        if record
            .producer
            .is_some_and(|epoch| self.epochs.get(&epoch.name_hash) != Some(&epoch.serial))
        {
            return None;
        }
        for message in new {
            self.remember(message);
        }
        let messages = record.body.published().map_or(0, |(messages, _)| messages);
        self.published += (messages - left_out.len()) as u64;
        self.suppressed += left_out.len() as u64;
        Some(left_out)
    }

    fn remember(&mut self, message: ModelId) {
        self.ids.push(message);
        let ids = &mut self.ids;
        let held = |ids: &[ModelId], holder| ids.iter().filter(|id| id.holder == holder).count();
        let largest = |ids: &[ModelId]| {
            let holders = ids.iter().map(|id| (held(ids, id.holder), id.holder));
            holders.max().unwrap()
        };
        while ids.len() > self.rules.message_ids.as_ref().unwrap().messages_max as usize {
            if held(ids, ids[0].holder) == largest(ids).0 {
                ids.remove(0);
                continue;
            }
            for _ in 0..ids.len().div_ceil(8) {
                let (_, holder) = largest(ids);
                ids.remove(ids.iter().position(|id| id.holder == holder).unwrap());
            }
        }
    }
}

impl ModelSession {
    fn waiting(&self) -> Vec<String> {
        // An unreliable session ends only when its own holder restarts, and this hub has another boot id.
        if !self.is_reliable {
            return Vec::new();
        }
        let unacknowledged = &self.deliveries[self.acknowledged..];
        unacknowledged.iter().flatten().cloned().collect()
    }

    /// Lets the last delivery replace the publisher's earlier `latest` message to the group.
    fn replace(&mut self, publisher: Option<&str>, group: &GroupName) {
        let key = (publisher.map(str::to_owned), group.clone());
        if let Some(earlier) = self.values.insert(key, self.deliveries.len() - 1) {
            self.deliveries[earlier] = None;
        }
    }

    fn deliver(&mut self, payload: &Payload, owed: &mut u64) {
        let id = sequence_id_at(self.deliveries.len() + 1);
        self.deliveries
            .push(Some(format!("{id} {}", text(payload))));
        *owed += 1;
    }

    fn acknowledge(&mut self, id: u64) {
        let acknowledged = (1..=self.deliveries.len())
            .filter(|position| sequence_id_at(*position) <= id)
            .count();
        self.acknowledged = self.acknowledged.max(acknowledged);
    }

    /// Returns the pending notification of a session whose last record has no event number.
    fn notification(&self) -> (Vec<String>, BTreeSet<GroupName>, bool, String) {
        let last = self.boots * 1_000_000_000 + 999_999_999;
        (
            vec![last.to_string()],
            BTreeSet::new(),
            false,
            self.state.clone(),
        )
    }
}

fn model_fold(log: &Log) -> Outcome {
    let mut seen: Vec<AppendKey> = Vec::new();
    let mut requests: BTreeSet<RequestDigest> = BTreeSet::new();
    let mut refused = requests.clone();
    let mut sessions: BTreeMap<String, ModelSession> = BTreeMap::new();
    let mut notifications = Outcome::new();
    let mut hub = ModelHub::default();
    let mut emptied_at = None;
    for (index, record) in log.iter().enumerate() {
        let Record {
            key:
                Key {
                    append: boot,
                    request,
                    ..
                },
            sequence_ack,
            body,
            ..
        } = &**record;
        if seen
            .iter()
            .any(|seen_key| (seen_key.boot, seen_key.counter) == (boot.boot, boot.counter))
        {
            continue;
        }
        seen.push(*boot);
        hub.time = hub.time.max(record.time);
        if let Body::Cluster(ClusterRecord::Booted { .. }) = record.body {
            let shift = (hub.time.0 * 1_000).saturating_sub(offset_of(index).0);
            hub.shift = hub.shift.max(shift);
        }
        if record.key.emptied_at < emptied_at && body.is_from_session() {
            continue;
        }
        if let Some(request) = request.filter(|request| requests.contains(&request.digest)) {
            hub.suppressed += u64::from(!refused.contains(&request.digest));
            continue;
        }
        if let Body::Message(MessageRecord::Streamed(streamed)) = body
            && !hub.step_stream(streamed)
        {
            continue;
        }
        let Some(left_out) = hub.admit(record) else {
            continue;
        };
        requests.extend(request.map(|request| request.digest));
        refused.extend(
            request
                .filter(|_| body.refusal().is_some())
                .map(|request| request.digest),
        );
        let name = body
            .connection_id()
            .map(ToString::to_string)
            .unwrap_or_default();
        let is_guarded = match body {
            // A transaction that can only settle leases is exempt.
            Body::Message(MessageRecord::Transaction(settling))
                if settling.items.is_empty() && settling.sequence_id.is_none() =>
            {
                false
            }
            Body::Message(MessageRecord::Published(_) | MessageRecord::Transaction(_))
            | Body::Webhook(WebhookRecord::Handled { .. }) => hub.rules.retry_guard_seconds > 0,
            _ => matches!(body, Body::Ack(AckRecord::RetrySuppressed { .. })),
        };
        if let Some(session) = sessions
            .get_mut(&name)
            .filter(|session| is_guarded && session.is_reliable)
        {
            session.unconfirmed.push(offset_of(index).0);
        }
        match body {
            Body::Cluster(ClusterRecord::Booted {
                notify_disconnected,
                ends_all_sessions: ends_all,
                ..
            }) => sessions.retain(|name, session| {
                let survives = session.is_reliable && !ends_all;
                if !survives && *notify_disconnected {
                    notifications.insert(
                        format!("pending notification {name}"),
                        session.notification(),
                    );
                }
                session.boots += 1;
                survives
            }),
            Body::Session(SessionRecord::Opened(opened)) => {
                let groups = opened.groups.iter().cloned().collect();
                let is_reliable = opened.identity.subprotocol.is_reliable();
                let user = opened.identity.user_id.as_ref().map(ToString::to_string);
                let model_session = ModelSession {
                    is_reliable,
                    groups,
                    user,
                    number: offset_of(index),
                    ..ModelSession::default()
                };
                sessions.insert(name, model_session);
            }
            Body::Session(SessionRecord::Joined { groups, .. }) => {
                sessions
                    .entry(name)
                    .and_modify(|session| session.groups.extend(groups.iter().cloned()));
            }
            Body::Session(SessionRecord::Left { groups, .. }) => {
                let id = sequence_ack.unwrap_or_default();
                sessions.entry(name).and_modify(|session| {
                    session.groups.retain(|group| !groups.contains(group));
                    session.acknowledge(id);
                });
            }
            Body::Ack(AckRecord::Acked { ack_floors }) => {
                for ack_floor in ack_floors {
                    let matching = sessions
                        .values_mut()
                        .find(|session| session.number == ack_floor.session);
                    matching
                        .into_iter()
                        .for_each(|session| session.acknowledge(ack_floor.sequence_id));
                }
            }
            Body::Message(MessageRecord::Published(published)) => {
                for group in &published.groups {
                    for (member, session) in &mut sessions {
                        let is_no_echo_sender =
                            published.no_echo && *member == name && !name.is_empty();
                        if session.groups.contains(group) && !is_no_echo_sender {
                            session.deliver(&published.payload, &mut hub.owed);
                            if published.is_latest {
                                session.replace(Some(&name), group);
                            }
                        }
                    }
                }
            }
            Body::Session(SessionRecord::Granted { .. } | SessionRecord::Revoked { .. }) => {
                let allow = matches!(body, Body::Session(SessionRecord::Granted { .. }));
                sessions
                    .entry(name)
                    .and_modify(|session| session.may_publish = allow);
            }
            Body::Session(SessionRecord::Ended {
                disconnected_number: disconnected,
                ..
            }) => {
                let ended = sessions.remove(&name);
                if let (Some(session), Some(number)) = (ended, disconnected) {
                    let notification = (
                        vec![number.to_string()],
                        BTreeSet::new(),
                        false,
                        session.state,
                    );
                    notifications.insert(format!("pending notification {name}"), notification);
                }
            }
            Body::Webhook(WebhookRecord::Handled { reply, state, .. }) => {
                sessions.entry(name).and_modify(|session| {
                    if let Some(state) = state {
                        session.state = text_of(state);
                    }
                    if let Some(reply) = reply {
                        session.deliver(&reply.payload, &mut hub.owed);
                    }
                });
            }
            // Only watchers see its effect.
            Body::Session(SessionRecord::Away { .. }) => {}
            // Shared logs and upgrades have their own tests.
            Body::Cluster(
                ClusterRecord::NodeStarted(_)
                | ClusterRecord::NodeGone(_)
                | ClusterRecord::Resigned { .. }
                | ClusterRecord::Upgraded { .. }
                | ClusterRecord::Heartbeat(_)
                | ClusterRecord::Attached { .. }
                | ClusterRecord::HandedOff { .. },
            ) => {}
            Body::Command(CommandRecord::Refused(_)) | Body::History(_) => {}
            Body::Subscription(_) => {}
            Body::Configured(Configured { previous, .. }) if *previous != hub.configured_offset => {
            }
            Body::Configured(Configured { rules, .. }) => {
                if rules.message_ids.is_none() {
                    hub.ids.clear();
                }
                (hub.rules, hub.configured_offset) = (rules.clone(), Some(offset_of(index)));
            }
            Body::Producer(producer) if producer.is_removed => {
                _ = hub.epochs.remove(&producer.name_hash)
            }
            Body::Producer(producer) => {
                _ = hub
                    .epochs
                    .insert(producer.name_hash, offset_of(index).0 + hub.shift)
            }
            Body::Ack(AckRecord::Report(report)) => {
                hub.suppressed += report.suppressed;
                for range in &report.confirmations {
                    for session in sessions
                        .values_mut()
                        .filter(|session| session.number.0 == range.session)
                    {
                        session
                            .unconfirmed
                            .retain(|offset| *offset <= range.after || *offset > range.through);
                    }
                }
            }
            Body::Ack(AckRecord::RetrySuppressed { original, .. }) => {
                hub.suppressed += 1;
                sessions.entry(name).and_modify(|session| {
                    session.unconfirmed.retain(|offset| *offset != original.0)
                });
            }
            Body::Message(MessageRecord::Streamed(streamed)) => {
                let mut texts: Vec<_> = streamed.parts().iter().map(text).collect();
                if streamed.is_end() {
                    let error = streamed.error().map_or("", |_| " Cancelled");
                    texts.push(format!("end{error}"));
                }
                let members = to_group(streamed.stream.options.group.as_str());
                for (text, number) in texts.iter().zip(streamed.number..) {
                    let payload = text_payload(&format!("s#{number} {text}"));
                    for_each_selected(&mut sessions, &members, |session| {
                        session.deliver(&payload, &mut hub.owed)
                    });
                }
            }
            Body::Command(CommandRecord::StreamsCancelled { group, .. }) => {
                if let Some(ModelStream::Open { is_cancelled, .. }) = hub.streams.get_mut(group) {
                    *is_cancelled = true;
                }
            }
            Body::Webhook(WebhookRecord::Invoked(invoked)) => {
                let Some(session) = sessions.get_mut(&name) else {
                    continue;
                };
                invoked
                    .state
                    .iter()
                    .for_each(|state| session.state = text_of(state));
                let body = invoked
                    .reply
                    .as_ref()
                    .map(|reply| text(&reply.payload))
                    .unwrap_or_default();
                let response = if invoked.is_reply_dropped {
                    "NotKept".to_owned()
                } else {
                    body
                };
                if session
                    .invocations
                    .iter()
                    .all(|(id, _)| *id != invoked.invocation.ack_id)
                {
                    session
                        .invocations
                        .push((invoked.invocation.ack_id, response));
                }
            }
            Body::Message(MessageRecord::Transaction(transaction)) => {
                for (part, item) in transaction.items.iter().enumerate() {
                    if left_out.contains(&part) {
                        continue;
                    }
                    let Sent {
                        selection, payload, ..
                    } = &item.message;
                    let excluded = transaction
                        .publisher
                        .iter()
                        .filter(|_| item.no_echo)
                        .cloned()
                        .collect();
                    let selection = Selection {
                        excluded,
                        ..selection.clone()
                    };
                    for_each_selected(&mut sessions, &selection, |session| {
                        session.deliver(payload, &mut hub.owed)
                    });
                }
                sessions.entry(name).and_modify(|session| {
                    session.acknowledge(transaction.sequence_id.unwrap_or(0))
                });
            }
            Body::Command(CommandRecord::TokensRevoked { .. }) => {
                unreachable!("the random logs have no tokens")
            }
            Body::Session(SessionRecord::GroupState { .. }) | Body::GroupStatesSent(_) => {
                unreachable!("group states have a random test of their own")
            }
            Body::NotificationsSent(_) => unreachable!("the random logs have no presence"),
            Body::Webhook(WebhookRecord::Notified { connection_ids }) => {
                for id in connection_ids {
                    notifications.remove(&format!("pending notification {id}"));
                }
            }
            Body::Message(MessageRecord::Sent(sent)) => {
                for_each_selected(&mut sessions, &sent.selection, |session| {
                    session.deliver(&sent.payload, &mut hub.owed);
                    if sent.is_latest
                        && let Audience::Group(group) = &sent.selection.audience
                    {
                        session.replace(None, group);
                    }
                });
            }
            Body::Command(CommandRecord::Added {
                selection, groups, ..
            }) => {
                for_each_selected(&mut sessions, selection, |session| {
                    session.groups.extend(groups.iter().cloned())
                });
            }
            Body::Command(CommandRecord::Removed {
                selection, groups, ..
            }) => for_each_selected(&mut sessions, selection, |session| {
                session
                    .groups
                    .retain(|group| !groups.is_empty() && !groups.contains(group));
            }),
            Body::Command(CommandRecord::Emptied {
                notify_disconnected,
            }) => {
                for (name, session) in std::mem::take(&mut sessions) {
                    if *notify_disconnected {
                        let key = format!("pending notification {name}");
                        notifications.insert(key, session.notification());
                    }
                }
                hub.empty();
                emptied_at = Some(offset_of(index));
            }
            Body::Command(CommandRecord::Closed {
                selection,
                notify_disconnected,
                ..
            }) => {
                for_each_selected(&mut sessions, selection, |session| session.is_closed = true);
                sessions.retain(|name, session| {
                    if session.is_closed && *notify_disconnected {
                        notifications.insert(
                            format!("pending notification {name}"),
                            session.notification(),
                        );
                    }
                    !session.is_closed
                });
            }
        }
    }
    let mut lists = Outcome::new();
    for (name, session) in &sessions {
        lists.insert(format!("unconfirmed {name}"), list(&session.unconfirmed));
        let invocations = session
            .invocations
            .iter()
            .map(|(id, response)| format!("{id} {response}"));
        lists.insert(format!("invocations {name}"), list(invocations));
    }
    let waiting = sessions.values().map(|it| it.waiting().len() as u64).sum();
    lists.insert(
        "audit".to_owned(),
        list([hub.published, hub.suppressed, hub.owed, waiting]),
    );
    let outcome = sessions.into_iter().map(|(name, session)| {
        (
            name,
            (
                session.waiting(),
                session.groups,
                session.may_publish,
                session.state,
            ),
        )
    });
    outcome.chain(notifications).chain(lists).collect()
}
