//! The two views of a hub that its code works with.
//!
//! Code that applies a record gets an [`ApplyContext`]. It has no clock, configuration, timers or means to
//! propose a record (to ask for it to be appended), so a replay cannot give a different result (R5). It
//! reports what it did as [`Change`]s. All other code, the live side, gets a [`LiveContext`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;

use super::burst::OpenBurst;
use super::debts::{Caused, Debts};
use super::handoffs::PendingHandoffs;
use super::role::Role;
use super::session::Session;
use super::table::{INDEXING_STEPS, SessionMut, SessionTable, UncoveredSessions};
use super::user_limit::UserLimit;
use crate::hub::base::config::HubConfig;
use crate::hub::base::ids::{AppendId, OpenId, SessionKey};
use crate::hub::base::messages::MessageSource;
use crate::hub::base::proposals::{Proposal, Proposals, Purpose};
use crate::hub::base::stats::Stats;
use crate::hub::base::timer::Timers;
use crate::hub::base::token_refusal::TokenRefusal;
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::features::{HubRules, HubState, Shared};
use crate::hub::output::{OpenError, Output};
use crate::log::{
    Body, BootId, ClusterRecord, EndReason, Handoff, IdempotencyKey, Key, LogEpoch, MessageRef,
    Offset, ProducerEpoch, Proposer, Record, RewindError, Time, TokenStamp,
};
use crate::session::{
    Account, DELIVERY_BYTES, LoadShare, MembershipChange, MemoryBudget, Outbox, Principal,
    RateLimits, SharedMessage, SharedOutbox, UserRates,
};
use crate::wire::{GroupName, RewindOutcome, SequenceId};

/// The maximum number of sessions in one `HandedOff` record.
pub const HANDOFFS_PER_RECORD_MAX: usize = 1_000;

/// The view of a hub for applying one record.
pub struct ApplyContext<'a> {
    /// The record that is being applied.
    pub record: &'a Record,
    /// The record's offset.
    pub offset: Offset,
    /// The fold's time: the latest timestamp of the records so far.
    pub time: Time,
    /// The sessions that the record may change: all but those that were restored from a checkpoint that
    /// already includes the record.
    pub sessions: UncoveredSessions<'a>,
    /// The session that the record names, if it is among `sessions`.
    pub session: Option<SessionKey>,
    /// The sessions that matched the record's `Selection` before the record changed any of them.
    pub recipients: &'a [SessionKey],
    /// The boot that the record removes from the hub's live gateways, if any. Only in a shared log.
    pub gone_boot: Option<BootId>,
    /// The outcome of the record's rewind, once that has been delivered.
    pub rewind_outcome: Option<RewindOutcome>,
    state: &'a HubState,
    budget: &'a Arc<MemoryBudget>,
    effects: &'a mut Effects,
}

impl<'a> ApplyContext<'a> {
    pub fn new(
        validated: &'a ValidatedRecord,
        state: &'a HubState,
        table: &'a mut SessionTable,
        budget: &'a Arc<MemoryBudget>,
        effects: &'a mut Effects,
    ) -> Self {
        let ValidatedRecord {
            offset,
            ref record,
            session,
            ref recipients,
            gone_boot,
            ..
        } = *validated;
        let time = state.time();
        let sessions = table.uncovered_at(offset);
        Self {
            record,
            offset,
            time,
            sessions,
            session,
            recipients,
            gone_boot,
            rewind_outcome: None,
            state,
            budget,
            effects,
        }
    }

    /// Changes the session that the record names, if it is among `sessions`.
    pub fn update_session(&mut self, update: impl FnOnce(&mut SessionMut<'_>)) {
        if let Some(mut session) = self.session.and_then(|key| self.sessions.get(key)) {
            update(&mut session);
        }
    }

    /// Returns the hub's rules.
    pub fn rules(&self) -> &HubRules {
        &self.state.rules
    }

    /// Returns the hub-wide state, which already includes the record.
    pub fn hub_state(&self) -> &'a HubState {
        self.state
    }

    /// Builds one of the record's messages. A record may contain several, and `part` is the index of this
    /// one. `source` refers to them in the record's body. Returns `None` if there is no message at that
    /// index.
    pub fn build_message(
        &self,
        source: MessageSource<'_>,
        part: u32,
    ) -> Option<Arc<SharedMessage>> {
        if let Some(restored) = self.sessions.restored_message(part) {
            return Some(restored);
        }
        let has_history = |group: &GroupName| self.rules().history_rule(group.as_str()).is_some();
        source.build(
            MessageRef {
                offset: self.offset,
                part,
            },
            self.record.time,
            has_history,
            self.budget,
        )
    }

    /// Delivers the record's message number `part` to `recipients`.
    pub fn deliver(&mut self, source: MessageSource<'_>, part: u32, recipients: &[SessionKey]) {
        if !recipients.is_empty()
            && let Some(message) = self.build_message(source, part)
        {
            self.effects
                .deliver_from(source, &message, self.sessions.outboxes(recipients));
        }
    }

    /// Delivers the record's message number `part` to all members of a group except `excluded`. While a burst is open,
    /// only the publisher gets it at once.
    pub fn fan_out(
        &mut self,
        source: MessageSource<'_>,
        part: u32,
        group: &GroupName,
        excluded: Option<SessionKey>,
    ) {
        let message_ref = MessageRef {
            offset: self.offset,
            part,
        };
        let has_history =
            |group: &GroupName| self.state.rules.history_rule(group.as_str()).is_some();
        let restored = self.sessions.restored_message(part);
        let Some(outboxes) = self.sessions.group_outboxes(group, excluded) else {
            return;
        };
        let build = || source.build(message_ref, self.record.time, has_history, self.budget);
        let Some(message) = restored.or_else(build) else {
            return;
        };
        let Some(burst) = &mut self.effects.burst else {
            let outboxes = outboxes.filter(|(key, _)| Some(*key) != excluded);
            return self.effects.deliver_from(source, &message, outboxes);
        };
        drop(outboxes);
        burst.messages.push(Arc::clone(&message));
        if let Some(key) = burst.publisher
            && excluded != Some(key)
            && let Some(publisher) = self.sessions.peek(key)
            && publisher.groups.contains(group)
        {
            let outboxes = [(key, &publisher.outbox)].into_iter();
            self.effects.deliver(&message, outboxes);
        }
    }

    /// Delivers to one session a message that is not in the record. `build` gets the budget that pays for it.
    pub fn deliver_earlier(
        &mut self,
        key: SessionKey,
        build: impl FnOnce(&Arc<MemoryBudget>) -> Option<Arc<SharedMessage>>,
    ) {
        if let Some(message) = build(self.budget) {
            self.effects
                .deliver(&message, self.sessions.outboxes(&[key]));
        }
    }

    /// Removes a session permanently.
    pub fn end_session(&mut self, key: SessionKey, cause: EndCause) {
        let Some(session) = self.sessions.get(key).and_then(SessionMut::remove) else {
            return;
        };
        let notifier = session.ownership.holder.or(self.state.nodes().leader());
        self.report(Change::Ended(Box::new(EndedSession {
            key,
            session,
            cause,
            time: self.time,
            notifier,
        })));
    }

    /// Tells a session's client, in order with its messages, that this record makes `change` in `groups`.
    pub fn report_change(
        &mut self,
        key: SessionKey,
        change: MembershipChange,
        groups: &[GroupName],
    ) {
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        let is_extended = session.features.is_extended();
        let offset = self.offset;
        // Not through `outboxes`, which would count the notice as a message that the session is owed.
        let outbox = std::iter::once((key, &session.outbox));
        self.effects.fill_outboxes(outbox, |outbox| {
            outbox.report_change(change, offset, groups, is_extended)
        });
    }

    /// Queues a change for the live side, which reacts once the record has been applied. For a bulk record,
    /// it reacts after each batch.
    pub fn report(&mut self, change: Change) {
        // Count the live side's reaction too. It takes about as long as updating an index.
        self.sessions.add_steps(INDEXING_STEPS);
        self.effects.changes.push(change);
    }

    /// Returns the changes that the live side has yet to react to.
    pub fn changes(&self) -> &[Change] {
        &self.effects.changes
    }
}

/// A result of applying a record that the live side must react to.
#[derive(Debug)]
pub enum Change {
    /// A session was opened, or restored from a checkpoint.
    Added(SessionKey),
    /// A session has ended, and is no longer in the table.
    Ended(Box<EndedSession>),
    /// A session has a new attachment. Its holder may be the same as before.
    Attached {
        key: SessionKey,
        previous_holder: Option<BootId>,
    },
    /// A session has a new owner, but the same holder.
    OwnerChanged(SessionKey),
    /// A session has no holder any more, because `gone_boot` is gone.
    Orphaned { key: SessionKey, gone_boot: BootId },
    /// A gateway without a cluster has restarted, and its new boot has taken over a session of an earlier
    /// boot.
    TakenOver(SessionKey),
    /// A join's rewind was carried out, even if it found no messages. `is_by_client` is false if the
    /// application added the session.
    Rewound {
        key: SessionKey,
        outcome: RewindOutcome,
        is_by_client: bool,
    },
    /// A reliable session's token has been revoked.
    TokenRevoked(SessionKey, TokenRefusal),
    /// A record of this principal will cause further records or notifications.
    Caused(Principal, Caused),
    /// A boot has started, a boot is gone, a new boot has replaced an old one, or the leader has resigned.
    /// Reported after the changes to the affected sessions.
    BootsChanged { gone_boot: Option<BootId> },
}

/// A session that a record has ended.
#[derive(Debug)]
pub struct EndedSession {
    /// The key that the session had.
    pub key: SessionKey,
    /// The session's last state.
    pub session: Session,
    pub cause: EndCause,
    /// The fold's time when the session ended.
    pub time: Time,
    /// The boot that notifies the application: the session's holder, or the leader if it had no holder.
    /// `None` if there is no leader either.
    pub notifier: Option<BootId>,
}

/// The way in which a record ended a session. `notify` is true if the application is to be notified.
#[derive(Debug)]
pub enum EndCause {
    /// A gateway decided to end it, and appended an `Ended` record. `event_number` is the number from which
    /// the `disconnected` event's id is made. It is `None` if the application is not to be notified.
    Decided {
        reason: EndReason,
        event_number: Option<u64>,
        /// The reason in the client's close frame.
        close_reason: Option<Box<str>>,
        /// True if the client may have shown that the log was rolled back (R12).
        may_show_rollback: bool,
    },
    /// The application closed it. The client receives `message`.
    Closed { message: String, notify: bool },
    /// The application revoked its token, and it can't resume with another.
    TokenRevoked { refusal: TokenRefusal, notify: bool },
    /// The boot that held the session is gone, and the session can't be resumed on another boot.
    BootGone { notify: bool },
}

/// The buffers in which a hub collects the side effects of an input.
#[derive(Debug, Default)]
pub struct Effects {
    /// The actions for the driver to carry out.
    pub outputs: VecDeque<Output>,
    /// The socket writers that have new data.
    pub wakers: Vec<Waker>,
    /// The changes that the live side has yet to react to.
    pub changes: Vec<Change>,
    /// Sessions whose outbox may be over its limits. The live side decides whether they end (R5).
    pub overflowed: Vec<SessionKey>,
    pub stats: Stats,
    /// The memory that all deliveries so far would take if none were freed, in bytes. A shared message counts once.
    pub delivered_bytes: u64,
    /// While this is set, a fan-out adds its message to the burst instead of to the members' outboxes.
    pub burst: Option<OpenBurst>,
}

impl Effects {
    /// Adds a message to each outbox.
    fn deliver<'a>(
        &mut self,
        message: &Arc<SharedMessage>,
        outboxes: impl Iterator<Item = (SessionKey, &'a SharedOutbox)>,
    ) {
        let socket_count = self.fill_outboxes(outboxes, |outbox| outbox.deliver(message));
        self.count_delivery(message, socket_count);
    }

    /// Like `deliver`, for a message of `source`, which may replace an earlier one.
    #[inline]
    fn deliver_from<'a>(
        &mut self,
        source: MessageSource<'_>,
        message: &Arc<SharedMessage>,
        outboxes: impl Iterator<Item = (SessionKey, &'a SharedOutbox)>,
    ) {
        let Some(publisher) = source.latest_publisher() else {
            return self.deliver(message, outboxes);
        };
        let mut skipped = 0;
        let socket_count = self.fill_outboxes(outboxes, |outbox| {
            let (writer, count) = outbox.deliver_latest(message, publisher);
            skipped += count;
            writer
        });
        self.stats.replaced += skipped;
        self.count_delivery(message, socket_count);
    }

    #[inline]
    fn count_delivery(&mut self, message: &SharedMessage, socket_count: usize) {
        self.stats
            .outgoing
            .add(socket_count, socket_count * message.content_bytes());
        self.delivered_bytes += message.message_bytes() as u64;
    }

    /// Ends the open burst, if any, and adds it to the outbox of each uncovered member of its group but the publisher.
    pub fn deliver_burst(&mut self, sessions: &SessionTable) {
        let Some(open) = self.burst.take() else {
            return;
        };
        let Some(members) = sessions.groups().get(&open.group) else {
            return;
        };
        let Some(first) = open.messages.messages().first() else {
            return;
        };
        let offset = first.message_ref().offset;
        let outboxes = members.iter().map(|(key, outbox)| (*key, outbox));
        let outboxes = outboxes.filter(|(key, _)| Some(*key) != open.publisher);
        let outboxes = outboxes.filter(|(key, _)| !sessions.is_covered(*key, offset));
        let burst = open.messages.share();
        let socket_count = self.fill_outboxes(outboxes, |outbox| outbox.deliver_burst(&burst));
        self.stats.outgoing.add(
            socket_count * burst.messages().len(),
            socket_count * burst.content_bytes(),
        );
        for message in burst.messages() {
            self.delivered_bytes += message.message_bytes() as u64;
        }
    }

    /// Calls `deliver` on each outbox, and collects the writers to wake and the outboxes that overflow. Returns the
    /// number of outboxes that have a socket.
    fn fill_outboxes<'a>(
        &mut self,
        outboxes: impl Iterator<Item = (SessionKey, &'a SharedOutbox)>,
        mut deliver: impl FnMut(&mut Outbox) -> Option<Waker>,
    ) -> usize {
        let mut socket_count = 0;
        for (key, outbox) in outboxes {
            self.delivered_bytes += DELIVERY_BYTES as u64;
            let mut outbox = outbox.lock();
            socket_count += usize::from(outbox.is_attached());
            let was_over_limits = outbox.is_over_limits();
            self.wakers.extend(deliver(&mut outbox));
            if outbox.is_over_limits() && !was_over_limits {
                self.overflowed.push(key);
            }
        }
        socket_count
    }
}

/// The view of a hub for making this gateway's decisions. State that all gateways share must be changed
/// only by proposing a record.
pub struct LiveContext<'a> {
    /// The hub's time: this gateway's clock for the hub, which never goes backwards.
    pub now: Time,
    /// This gateway's boot.
    pub boot: BootId,
    /// True if an event handler of the application subscribes to `disconnected` events.
    pub has_disconnected_handler: bool,
    pub config: &'a HubConfig,
    pub rate_limits: &'a RateLimits,
    pub user_rates: &'a mut UserRates,
    pub user_limit: &'a mut UserLimit,
    pub debts: &'a mut Debts,
    /// The epoch of the hub's log. It is part of every position that clients and the application are given.
    pub epoch: &'a LogEpoch,
    pub budget: &'a Arc<MemoryBudget>,
    /// The hub-wide state that the records so far have produced.
    pub state: &'a HubState,
    pub sessions: &'a mut SessionTable,
    /// Tracks whether this boot has started and is not gone, and whether it is the leader.
    pub role: &'a mut Role,
    /// Generates the keys and timestamps of new records.
    pub proposer: &'a mut Proposer,
    /// The unresolved records that were appended with `propose` or `propose_with`.
    pub proposals: &'a mut Proposals,
    pub timers: &'a mut Timers,
    /// The unfinished steps of the sessions that are moving between gateways.
    pub handoffs: &'a mut PendingHandoffs,
    pub shared: &'a mut Shared,
    /// The actions for the driver to carry out.
    pub outputs: &'a mut VecDeque<Output>,
    /// The socket writers that have new data.
    pub wakers: &'a mut Vec<Waker>,
    /// Sessions whose outbox may be over its limits.
    pub overflowed: &'a mut Vec<SessionKey>,
    pub stats: &'a mut Stats,
    /// See [`Effects::delivered_bytes`].
    pub delivered_bytes: u64,
}

/// The optional fields of a proposed record.
#[derive(Debug, Default)]
pub struct RecordOptions {
    /// The key by which a retry of the application's request is recognised.
    pub request: Option<IdempotencyKey>,
    /// The producer epoch of the publisher. The record is ignored unless that epoch is current.
    pub producer: Option<ProducerEpoch>,
    /// The token that allows the record, which is ignored if that has been revoked.
    pub token: Option<TokenStamp>,
    /// A new ack floor for the record's session.
    pub sequence_ack: Option<SequenceId>,
    /// True if only the leader may write the record. It is then ignored if this boot resigns first.
    pub is_from_leader: bool,
    /// A share of a load. It is no part of the record, and is dropped once the record is resolved.
    pub share: Option<LoadShare>,
}

impl LiveContext<'_> {
    /// Asks the driver to append a record, and tracks the record until it is resolved: read back from the
    /// log, or given up after a failure. `purpose` says who waits for the result.
    pub fn propose(&mut self, body: Body, purpose: Purpose) {
        self.propose_with(body, RecordOptions::default(), purpose);
    }

    /// Like `propose`, for a record that only the leader may write.
    pub fn propose_as_leader(&mut self, body: Body, purpose: Purpose) {
        let options = RecordOptions {
            is_from_leader: true,
            ..RecordOptions::default()
        };
        self.propose_with(body, options, purpose);
    }

    /// Like `propose`, for a record that has optional fields.
    pub fn propose_with(&mut self, body: Body, options: RecordOptions, purpose: Purpose) {
        let RecordOptions {
            request,
            producer,
            token,
            sequence_ack,
            is_from_leader,
            share,
        } = options;
        let term = (is_from_leader && self.state.is_shared()).then(|| self.role.term());
        let (key, time) = self.proposer.next_key(self.now, None);
        let record = Arc::new(Record {
            key: Key {
                request,
                term,
                ..key
            },
            time,
            sequence_ack,
            producer,
            body,
            token,
            overtaken: Box::default(),
        });
        if matches!(purpose, Purpose::Background) {
            self.charge_to_session(&record);
        }
        self.append(
            AppendId::Proposal(key.append.counter),
            vec![Arc::clone(&record)],
        );
        self.proposals.insert(
            key.append.counter,
            Proposal {
                record,
                purpose,
                is_in_doubt: false,
                _share: share,
            },
        );
    }

    /// Proposes as few `HandedOff` records as hold `handoffs`.
    pub fn propose_handoffs(&mut self, handoffs: &[Handoff]) {
        for batch in handoffs.chunks(HANDOFFS_PER_RECORD_MAX) {
            let handoffs = batch.to_vec();
            self.propose(
                Body::Cluster(ClusterRecord::HandedOff { handoffs }),
                Purpose::Background,
            );
        }
    }

    /// Charges a record that no request has asked for to the session that it is about, if any.
    fn charge_to_session(&mut self, record: &Record) {
        if let Some(id) = record.body.connection_id()
            && let Some(key) = self.sessions.key_of(id)
        {
            let caused = Caused::cost(record.encoded_bytes());
            self.debts
                .rates
                .charge_caused(self.now, self.sessions[key].principal(), caused);
        }
    }

    /// Asks the driver to append `records`, unless there are none. The driver reports a failure under the id
    /// `append`.
    pub fn append(&mut self, append: AppendId, records: Vec<Arc<Record>>) {
        if !records.is_empty() {
            self.outputs.push_back(Output::Append { append, records });
        }
    }

    /// Returns true if the application should get `disconnected` events for sessions that end now, and whose
    /// notifications `account` pays for.
    pub fn should_notify(&self, account: Account) -> bool {
        self.has_disconnected_handler && self.budget.notifications().admits(account, 1)
    }

    /// Refuses a socket that waits to be attached.
    pub fn refuse_open(&mut self, open_id: OpenId, error: OpenError) {
        self.stats.rewinds_compacted += u64::from(matches!(
            error,
            OpenError::Rewind(RewindError::Compacted(_))
        ));
        self.outputs.push_back(Output::Opened {
            open_id,
            outcome: Err(error),
        });
    }

    /// Returns true if the session exists and this boot makes the decisions for it (R5).
    pub fn is_responsible_for(&self, key: SessionKey) -> bool {
        self.sessions
            .get(key)
            .is_some_and(|session| self.role.is_responsible_for(session))
    }

    /// Returns true if the session's client has resumed on this gateway, and the `Attached` record for that
    /// socket has not been applied yet (R6). Always false if the log is not shared, or if this gateway
    /// neither holds the session nor has its socket.
    #[inline]
    pub fn is_unconfirmed(&self, key: SessionKey) -> bool {
        self.state.is_shared()
            && self.sessions.get(key).is_some_and(|session| {
                self.handoffs.is_attaching(session)
                    && (session.ownership.is_held_by(self.boot)
                        || session.outbox.lock().is_attached())
            })
    }
}
