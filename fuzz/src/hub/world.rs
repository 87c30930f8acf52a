//! The state of a run: successive processes that share one log, and their clients' sockets.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Waker};

use bytes::{Bytes, BytesMut};
use oncewire_protocol::hub::{
    Action, AppendId, Attachment, Command, CommandId, CommandOutcome, Hub, HubConfig, Input,
    LogScan, NewSession, OpenError, OpenId, OpenRequest, Output, PullRequest, ResumeOptions,
    ResumeRequest, ShardId, SocketEnd, WantedRules,
};
use oncewire_protocol::log::{
    Audience, Body, BootId, EndReason, FailureCertainty, HandlerState, HistoryRule, LogEpoch,
    MessageIdRules, Permission, PresenceRule, Producer, ProducerEpoch, Record, Rules, Selection,
    SessionIdentity, Settlement, Time,
};
use oncewire_protocol::session::{
    MemoryBudget, OutboxLimits, Request, RequestLimits, TransmitStatus,
};
use oncewire_protocol::wire::{
    AckId, ConnectionId, EventName, GroupName, Metadata, Payload, PayloadKind, ReconnectionToken,
    Settle, StreamAction, StreamId, StreamOptions, Subprotocol, SubscriptionName,
    TransactionMessage, Upstream, UserId,
};

use super::handlers::Handlers;
use super::model::{HISTORY_SECONDS, Model};
use super::socket::Socket;
use super::steps::{ClientRequest, LeaseOutcome, Limits, Step, USER};
use crate::frames::{decode_frames, split_off_pings};

/// The names of all groups.
pub const GROUPS: [&str; 3] = ["g", "h", "i"];
/// Publishes with a message id have ack ids from here on. Their errors say nothing about the ack id.
pub const MESSAGE_ID_ACK_IDS_FROM: AckId = 1 << 40;
/// Retries have ack ids from here on.
const RETRY_ACK_IDS_FROM: AckId = 1 << 20;
const MESSAGE_ID_KEY: &str = "id";
/// The hash of the only producer's name.
const PRODUCER: u64 = 1;
/// The maximum number of sessions in a run, which bounds the cost of the final checks.
const SESSIONS_MAX: usize = 12;
const RETENTION_SECONDS: u32 = 60;
/// The maximum number of append rounds until the shard must be idle.
const HEALING_ROUNDS_MAX: usize = 10_000;
/// The time between healing rounds. It is much longer than the retry delay of a failed append.
const HEALING_ROUND_MS: u64 = 1_000;

enum PendingAttach {
    Open {
        name: String,
        subprotocol: Subprotocol,
    },
    Resume {
        name: String,
        subprotocol: Subprotocol,
    },
}

pub struct World {
    pub model: Model,
    hub: Hub,
    budget: Arc<MemoryBudget>,
    settings: HubConfig,
    now: Time,
    latest: Time,
    /// The amount by which the wall clock has gone back since the boot.
    clock_back_ms: u64,
    boots: u128,
    /// The number of log records that the shard has applied.
    applied: usize,
    appends: VecDeque<(AppendId, Vec<Arc<Record>>)>,
    late_appends: VecDeque<Vec<Arc<Record>>>,
    pending_attaches: BTreeMap<OpenId, PendingAttach>,
    commands: Vec<CommandId>,
    pulls: Vec<CommandId>,
    scans: VecDeque<Box<LogScan>>,
    pub(super) handlers: Handlers,
    sockets: Vec<Socket>,
    /// The name and subprotocol of each session, including those that are not opened yet.
    names: Vec<(String, Subprotocol)>,
    published: BTreeMap<AckId, Upstream>,
    /// The producer epoch that the next session presents.
    producer: Option<ProducerEpoch>,
    text_count: u64,
    next_id: u64,
}

impl World {
    pub fn new(limits: &Limits) -> Self {
        let settings = HubConfig {
            outbox: OutboxLimits {
                messages_max: limits.messages.pick([2, 200, 10_000]),
                bytes_max: limits.bytes.pick([200, 20_000, 1 << 24]),
            },
            requests: RequestLimits {
                requests_max: 16,
                request_bytes_max: 1000,
                reply_bytes_max: 1000,
            },
            ack_window_ids: limits.ack_window.pick([1, 4, 1000]) as u32,
            session_retention_seconds: RETENTION_SECONDS,
            groups_per_session_max: limits.groups.pick([1, 2, 100]),
            closes_on_event_failure: limits.closes_on_event_failure,
            ..HubConfig::default()
        };
        let budget = Arc::new(MemoryBudget::new(limits.budget.pick([
            1000,
            100_000,
            usize::MAX,
        ])));
        let now = Time(1_000_000);
        let model = Model::new(settings.groups_per_session_max);
        let mut world = Self {
            model,
            hub: Hub::new(
                settings.clone(),
                ShardId::UNSHARDED,
                BootId(0),
                Arc::clone(&budget),
            ),
            budget,
            settings,
            now,
            latest: now,
            clock_back_ms: 0,
            boots: 0,
            applied: 0,
            appends: VecDeque::new(),
            late_appends: VecDeque::new(),
            pending_attaches: BTreeMap::new(),
            commands: Vec::new(),
            pulls: Vec::new(),
            scans: VecDeque::new(),
            handlers: Handlers::default(),
            sockets: Vec::new(),
            names: Vec::new(),
            published: BTreeMap::new(),
            producer: None,
            text_count: 0,
            next_id: 0,
        };
        world.restart();
        world
    }

    /// Drops everything except the memory budget.
    pub fn into_budget(self) -> Arc<MemoryBudget> {
        self.budget
    }

    pub fn run_step(&mut self, step: Step) {
        match step {
            Step::Open {
                subprotocol,
                groups,
                roles_left_out,
            } => {
                self.open(subprotocol, groups, roles_left_out);
            }
            Step::Resume {
                session,
                other_subprotocol,
            } => {
                if let Some((name, subprotocol)) = pick(&self.names, session).cloned() {
                    self.resume(
                        name,
                        if other_subprotocol {
                            Subprotocol::Json
                        } else {
                            subprotocol
                        },
                    );
                }
            }
            Step::Requests {
                socket,
                client_requests,
            } => {
                if let Some(socket) = index(&self.sockets, socket) {
                    self.request(socket, client_requests);
                }
            }
            Step::Read {
                socket,
                budget,
                written,
            } => {
                if let Some(socket) = index(&self.sockets, socket) {
                    self.read(socket, usize::from(budget), written.map(usize::from));
                }
            }
            Step::Close { socket, end } => {
                if let Some(socket) = index(&self.sockets, socket) {
                    self.close(socket, end);
                }
            }
            Step::ChangePermission {
                session,
                join_leave,
                group,
                allow,
            } => {
                let Some((name, _)) = pick(&self.names, session) else {
                    return;
                };
                let connection_id = ConnectionId::new(name);
                let permission = if join_leave {
                    Permission::JoinLeaveGroup
                } else {
                    Permission::SendToGroup
                };
                let group = group_of(group);
                self.command(Action::ChangePermission {
                    connection_id,
                    permission,
                    group,
                    allow,
                });
            }
            Step::ChangeMembership {
                selector: whose,
                session,
                group,
                add,
            } => {
                let Some((name, _)) = pick(&self.names, session) else {
                    return;
                };
                let selection = whose.selection(name, group_of(session));
                let groups = group.map(group_of).into_iter().collect();
                self.command(if add {
                    Action::Add {
                        selection,
                        groups,
                        rewind: None,
                    }
                } else {
                    Action::Remove { selection, groups }
                });
            }
            Step::CloseSession { session } => {
                let Some((name, _)) = pick(&self.names, session) else {
                    return;
                };
                let selection =
                    Selection::unfiltered(Audience::Connection(ConnectionId::new(name)));
                self.command(Action::Close {
                    selection,
                    reason: String::new(),
                });
            }
            Step::HandlerResponse { call, form } => self.respond(call, form),
            Step::ConfirmDisconnects { ends } => self.confirm_disconnects(usize::from(ends)),
            Step::SetWantsDisconnected { wants: takes } => self.set_wants_disconnected(takes),
            Step::Land { appends } => (0..appends).for_each(|_| self.land()),
            Step::Refuse => {
                if let Some((append, _)) = self.appends.pop_front() {
                    self.handle(Input::AppendFailed {
                        append,
                        certainty: FailureCertainty::Definite,
                    });
                }
            }
            Step::FailInDoubt { landing, later } => {
                if let Some((append, mut records)) = self.appends.pop_front() {
                    records.truncate(usize::from(landing) % (records.len() + 1));
                    if later {
                        self.late_appends.push_back(records);
                    } else {
                        records.iter().for_each(|record| self.model.land(record));
                    }
                    self.handle(Input::AppendFailed {
                        append,
                        certainty: FailureCertainty::Indefinite,
                    });
                }
            }
            Step::LandLate => {
                let records = self.late_appends.pop_front().unwrap_or_default();
                records.iter().for_each(|record| self.model.land(record));
            }
            Step::Apply {
                records,
                duplicates: again,
            } => self.apply(usize::from(records), usize::from(again)),
            Step::Flush => {
                self.apply(usize::MAX, 0);
                while !self.appends.is_empty() {
                    self.land();
                    self.apply(usize::MAX, 0);
                }
            }
            Step::Wait { ms } => self.wait(u64::from(ms)),
            Step::ClockBack { ms } => self.clock_back_ms += u64::from(ms),
            Step::Restart => self.restart(),
            Step::Configure {
                has_guard,
                message_ids_max,
            } => {
                let metadata_key = MESSAGE_ID_KEY.to_owned();
                let messages_max = message_ids_max.into();
                let ids = MessageIdRules {
                    metadata_key,
                    window_seconds: 60,
                    messages_max,
                };
                let rules = Rules {
                    retry_guard_seconds: 3 * u32::from(has_guard),
                    message_ids: (messages_max > 0).then_some(ids),
                    ..Rules::default()
                };
                self.configure(3, rules);
            }
            Step::ConfigureLevel4 {
                history_messages_max,
                presence_members_max,
            } => {
                let history = HistoryRule {
                    groups: "?".to_owned(),
                    messages_max: u32::from(history_messages_max) + 1,
                    seconds: HISTORY_SECONDS,
                    rewind_on_join: String::new(),
                };
                let members_max = u32::from(presence_members_max) + 1;
                let presence = PresenceRule {
                    groups: GROUPS[0].to_owned(),
                    suffix: "!".to_owned(),
                    members_max,
                };
                let history = vec![history];
                let presence = vec![presence];
                self.configure(
                    4,
                    Rules {
                        history,
                        history_bytes_max: 1 << 20,
                        presence,
                        ..Rules::default()
                    },
                );
            }
            Step::DeleteHistory { group } => self.command(Action::DeleteHistory(group_of(group))),
            Step::ChangeProducer { is_removed } => {
                self.command(Action::ChangeProducer(Producer {
                    name_hash: PRODUCER,
                    is_removed,
                }));
            }
            Step::RaiseToLevel5 => self.configure(5, self.model.rules.clone()),
            Step::PutSubscription {
                subscription,
                settings,
                start,
            } => {
                self.command(Action::PutSubscription {
                    name: subscription_of(subscription),
                    settings,
                    start,
                });
            }
            Step::DeleteSubscription { subscription } => {
                self.command(Action::DeleteSubscription(subscription_of(subscription)));
            }
            Step::Pull {
                subscription,
                messages_max,
                wait_ms,
            } => {
                let id = CommandId(self.id());
                let subscription = subscription_of(subscription);
                self.pulls.push(id);
                let pull = PullRequest {
                    id,
                    subscription,
                    messages_max: messages_max.into(),
                    wait_ms: wait_ms.into(),
                };
                self.handle(Input::Pull(Box::new(pull)));
            }
            Step::CancelPull { pull } => {
                if let Some(&pull) = pick(&self.pulls, pull) {
                    self.handle(Input::CancelPull(pull));
                }
            }
            Step::Scan { records } => self.scan(records.into()),
            Step::Settle(lease) => {
                if let Some(settlement) = self.settlement(lease) {
                    self.command(Action::Transact {
                        items: Vec::new(),
                        settlements: vec![settlement],
                    });
                }
            }
            Step::Pong { socket } => index(&self.sockets, socket)
                .into_iter()
                .for_each(|socket| self.pong(socket)),
        }
    }

    /// Checks that the delivery audit balances. Unless the shard lags, also compares the subscriptions.
    pub fn check_balance(&self) {
        if self.applied == self.model.log.len() {
            assert_eq!(
                self.model.subscriptions.compare(&self.hub, LogEpoch(0)),
                Ok(())
            );
        }
        let (counts, _) = self.hub.audit_sessions(0);
        assert_eq!(counts.imbalance, 0, "{counts:?}");
    }

    /// Moves the hub one step closer to a level and rules.
    fn configure(&mut self, level: u8, rules: Rules) {
        let wanted = WantedRules {
            level,
            rules,
            is_agreed: true,
            may_delete: true,
        };
        self.hub
            .rules_status()
            .next_action(&wanted)
            .into_iter()
            .for_each(|action| self.command(action));
    }

    fn settlement(
        &self,
        LeaseOutcome {
            age,
            outcome,
            delay_seconds,
        }: LeaseOutcome,
    ) -> Option<Settlement> {
        let (subscription, delivery) = self
            .model
            .subscriptions
            .leases
            .iter()
            .nth_back(age.into())?
            .clone();
        Some(Settlement {
            subscription,
            delivery,
            outcome,
            delay_seconds,
        })
    }

    fn scan(&mut self, records_max: usize) {
        let Some(mut scan) = self.scans.pop_front() else {
            return;
        };
        let start = scan.start();
        let records = self
            .model
            .log
            .iter()
            .skip_while(|(offset, _)| *offset < start);
        _ = records
            .take(records_max)
            .all(|(offset, record)| scan.read(*offset, record));
        self.handle(Input::Scanned(scan));
    }

    fn command(&mut self, action: Action) {
        let command = CommandId(self.id());
        self.commands.push(command);
        self.handle(Input::Command(Box::new(Command {
            id: command,
            idempotency_key: None,
            action,
            producer: None,
        })));
    }

    /// Stores and applies all appends, then checks that nothing is pending and that each session receives its
    /// messages.
    pub fn heal(&mut self) {
        for records in std::mem::take(&mut self.late_appends) {
            records.iter().for_each(|record| self.model.land(record));
        }
        self.pulls
            .clone()
            .into_iter()
            .for_each(|pull| self.handle(Input::CancelPull(pull)));
        for _ in 0..HEALING_ROUNDS_MAX {
            self.heal_handlers();
            self.scan(usize::MAX);
            // The retry guard pings until it gets a pong.
            for socket in (0..self.sockets.len())
                .filter(|_| self.model.published.is_some())
                .collect::<Vec<_>>()
            {
                self.read_all(socket);
                self.pong(socket);
            }
            while !self.appends.is_empty() {
                self.land();
            }
            self.apply(usize::MAX, 0);
            if !self.appends.is_empty() || !self.scans.is_empty() || self.handlers.is_busy() {
                continue;
            }
            if self
                .hub
                .poll_timeout()
                .is_none_or(|at| at.0 > self.now.0 + HEALING_ROUND_MS)
            {
                break;
            }
            self.wait(HEALING_ROUND_MS);
        }
        assert!(self.appends.is_empty(), "the shard never stops appending");
        assert!(
            self.pending_attaches.is_empty() && self.commands.is_empty() && self.pulls.is_empty(),
            "an attach, command or pull never completed"
        );
        assert_eq!(
            self.model
                .subscriptions
                .check_pulls_answered(BootId(self.boots)),
            Ok(())
        );
        assert_eq!(
            self.model.subscriptions.find_stalled(),
            None,
            "a message waits for no reason"
        );
        assert_eq!(self.hub.session_count(), self.model.sessions.len());
        self.model.check_streams();
        self.check_balance();
        // Of the deliveries before the level, the audit keeps only those that were still waiting then.
        let owed = self.hub.audit_sessions(0).0.owed as usize;
        let all = self.model.owed();
        assert!(
            (all - self.model.owed_before_level..=all).contains(&owed),
            "{owed} of {all} are owed"
        );
        assert_eq!(
            self.hub.audit_hub().published,
            self.model.published.unwrap_or(0) as u64
        );
        assert_eq!(
            (
                self.hub.pending_notifications(),
                self.model.pending_notifications.len()
            ),
            (0, 0),
            "disconnected events were never sent"
        );
        for socket in 0..self.sockets.len() {
            self.read_all(socket);
            self.check_acks(socket);
            self.sockets[socket].check_reading();
        }
        for (name, subprotocol) in self.names.clone() {
            let is_there = self.model.sessions.contains_key(&name) && subprotocol.is_reliable();
            let sockets = self.sockets.len();
            self.resume(name.clone(), subprotocol);
            assert_eq!(
                self.sockets.len() > sockets,
                is_there,
                "{name} can be resumed"
            );
            if is_there {
                // After a restart, new messages wait for the first ack.
                self.sockets[sockets]
                    .attachment
                    .receive(Upstream::SequenceAck { sequence_id: 0 });
                self.read_all(sockets);
                let latest = self.latest;
                let missed = self.model.sessions[&name]
                    .unacknowledged()
                    .find(|delivery| {
                        delivery.id > self.sockets[sockets].last_id
                            && delivery.expires_at.is_none_or(|at| at > latest)
                    });
                assert_eq!(missed, None, "{name} missed a message");
            } else if self.model.sessions.contains_key(&name) {
                let socket = self.sockets.iter().find(|socket| socket.name == name);
                let read = socket.map(|socket| (socket.deliveries_read, socket.is_closed));
                let owed = self.model.sessions[&name].deliveries.len();
                assert_eq!(
                    read,
                    Some((owed, false)),
                    "{name} must receive all its messages"
                );
            }
        }
    }

    // The log.

    fn land(&mut self) {
        if let Some((_, records)) = self.appends.pop_front() {
            records.iter().for_each(|record| self.model.land(record));
        }
    }

    fn apply(&mut self, records: usize, duplicates: usize) {
        let to = self
            .applied
            .saturating_add(records)
            .min(self.model.log.len());
        let from = self.applied.saturating_sub(duplicates);
        self.applied = to;
        self.handle(Input::Records(self.model.log[from..to].to_vec()));
        while self.hub.has_pending_records() {
            self.handle(Input::Continue);
        }
    }

    fn wait(&mut self, ms: u64) {
        self.now = self.now.plus_ms(ms);
        self.latest = self.latest.max(self.now);
        if self.hub.poll_timeout().is_some_and(|at| at <= self.now) {
            self.handle(Input::Timeout);
            assert!(
                self.hub.poll_timeout().is_none_or(|at| at > self.now),
                "an expired timer was not cleared"
            );
        }
    }

    fn restart(&mut self) {
        self.boots += 1;
        self.appends.clear();
        self.late_appends.clear();
        self.pending_attaches.clear();
        self.commands.clear();
        self.pulls.clear();
        self.scans.clear();
        self.handlers.restart();
        self.sockets.clear();
        self.applied = 0;
        self.model.reset_acknowledged();
        let wall = Time(
            self.now
                .0
                .saturating_sub(std::mem::take(&mut self.clock_back_ms)),
        );
        self.now = wall.max(self.model.last_time());
        let boot = BootId(self.boots);
        self.hub = Hub::new(
            self.settings.clone(),
            ShardId::UNSHARDED,
            boot,
            Arc::clone(&self.budget),
        );
        self.handle(Input::SetEpoch(LogEpoch(0)));
        self.handle(Input::SetNotifyDisconnected(
            self.handlers.wants_disconnected,
        ));
        self.model.land(&Arc::new(Hub::booted_record(
            boot,
            self.now,
            self.handlers.wants_disconnected,
        )));
        self.apply(usize::MAX, 0);
        assert!(self.hub.is_live());
        self.handlers.check_restored(&self.model);
    }

    pub(super) fn handle(&mut self, input: Input) {
        self.hub.handle(self.now, input);
        let mut context = Context::from_waker(Waker::noop());
        if self.hub.poll_wakeup(&mut context).is_ready() {
            self.hub.handle(self.now, Input::Wakeup);
        }
        while let Some(output) = self.hub.poll_output() {
            match output {
                // An aborted call may still respond.
                Output::AbortCall(_) => {}
                Output::TooOld(_) => unreachable!("the level never exceeds this build's"),
                Output::Append { append, records } => {
                    assert!(!records.is_empty());
                    records.iter().for_each(|record| self.check_end(record));
                    self.appends.push_back((append, records));
                }
                Output::Opened {
                    open_id: open,
                    outcome,
                } => self.on_opened(open, outcome),
                Output::CommandDone { command, outcome } => {
                    if let Ok(CommandOutcome::NewEpoch { offset, .. }) = outcome {
                        self.producer = Some(ProducerEpoch {
                            name_hash: PRODUCER,
                            offset: offset.0,
                        });
                    }
                    let waits = self.commands.iter().position(|waits| *waits == command);
                    assert!(
                        waits.map(|at| self.commands.swap_remove(at)).is_some(),
                        "answered twice"
                    );
                }
                Output::Scan(scan) => self.scans.push_back(scan),
                Output::Pulled { pull, outcome } => {
                    assert!(self.pulls.contains(&pull), "answered twice");
                    self.pulls.retain(|other| *other != pull);
                    for (message, published_at) in outcome.iter().flatten() {
                        assert_eq!(
                            self.model.subscriptions.take_pulled(message, *published_at),
                            Ok(())
                        );
                    }
                }
                Output::Call { call, event } => self.handlers.call(&self.model, call, &event),
                Output::Connected(connected) => self.handlers.connected(&self.model, &connected),
                Output::Disconnected(ended) => self.handlers.disconnected(&self.model, &ended),
                Output::Ended(_) | Output::PresenceEvent(_) => {}
                Output::StartRecordStale | Output::DeclaredGone => {
                    unreachable!("one gateway alone writes the log")
                }
            }
        }
        self.hub.wake_writers();
    }

    /// Checks that a session does not expire while it has a socket.
    fn check_end(&self, record: &Record) {
        let Body::Ended {
            connection_id,
            reason: EndReason::Expired,
            ..
        } = &record.body
        else {
            return;
        };
        let is_there = |socket: &Socket| {
            socket.name == connection_id.as_str() && !socket.is_closed && socket.is_current()
        };
        assert!(
            !self.sockets.iter().any(is_there),
            "{connection_id} expires while it is attached"
        );
    }

    // Sockets.

    fn open(&mut self, subprotocol: Subprotocol, groups: u8, roles_left_out: u8) {
        if self.names.len() >= SESSIONS_MAX {
            return;
        }
        let name = format!("session-{}", self.names.len());
        self.names.push((name.clone(), subprotocol));
        let all = [
            "joinLeaveGroup",
            "sendToGroup",
            "sendToGroup.g",
            "joinLeaveGroups.?",
            "sendToGroups.**",
        ];
        let roles = select_by_bits(&all, !roles_left_out).map(|role| format!("webpubsub.{role}"));
        let session = NewSession {
            identity: SessionIdentity {
                connection_id: ConnectionId::new(&name),
                user_id: roles_left_out.is_multiple_of(2).then(|| UserId::new(USER)),
                subprotocol,
                custom_subprotocol: None,
            },
            roles: roles
                .chain((roles_left_out < 224).then(|| "oncewire.subscribe".to_owned()))
                .collect(),
            groups: select_by_bits(&GROUPS, groups)
                .filter_map(|name| GroupName::new(name).ok())
                .collect(),
            reconnection_token: subprotocol
                .is_reliable()
                .then(|| ReconnectionToken("token".to_owned())),
            state: (roles_left_out % 4 == 3)
                .then(|| HandlerState(Bytes::copy_from_slice(name.as_bytes()))),
            producer: self.producer.take(),
            token_lifetime_ms: None,
        };
        let open = OpenId(self.id());
        self.pending_attaches
            .insert(open, PendingAttach::Open { name, subprotocol });
        self.handle(
            OpenRequest {
                open_id: open,
                session,
                rewind: None,
            }
            .into(),
        );
    }

    fn resume(&mut self, name: String, subprotocol: Subprotocol) {
        let open = OpenId(self.id());
        let connection_id = ConnectionId::new(&name);
        self.pending_attaches
            .insert(open, PendingAttach::Resume { name, subprotocol });
        self.handle(Input::Resume(ResumeRequest {
            open_id: open,
            connection_id,
            subprotocol,
            token: ReconnectionToken("token".to_owned()),
            has_waited: true,
            options: ResumeOptions::default(),
        }));
        assert!(
            !self.pending_attaches.contains_key(&open),
            "a resume is answered at once"
        );
    }

    fn on_opened(&mut self, open: OpenId, outcome: Result<Attachment, OpenError>) {
        let waiting = self.pending_attaches.remove(&open);
        assert!(waiting.is_some(), "answered twice");
        let Some(
            PendingAttach::Open { name, subprotocol } | PendingAttach::Resume { name, subprotocol },
        ) = &waiting
        else {
            return;
        };
        let is_first = matches!(waiting, Some(PendingAttach::Open { .. }));
        let Ok(attachment) = outcome else { return };
        // The log may know of the session's end, too, before the shard does.
        assert!(self.model.has_opened(name), "{name} is not in the log");
        for older in self.sockets.iter().filter(|socket| socket.name == *name) {
            assert!(!older.is_current(), "two sockets at once");
        }
        self.sockets.push(Socket {
            name: name.clone(),
            subprotocol: *subprotocol,
            attachment,
            is_first,
            is_closed: false,
            last_id: 0,
            deliveries_read: 0,
            requested: Vec::new(),
            acked: Vec::new(),
            ping: None,
        });
    }

    fn pong(&mut self, socket: usize) {
        let Socket {
            attachment, ping, ..
        } = &mut self.sockets[socket];
        if let Some(ping) = ping
            .take()
            .and_then(|payload| attachment.receive_pong(&payload))
        {
            let session = attachment.session;
            self.handle(Input::Pong(session, ping));
        }
    }

    fn close(&mut self, socket: usize, end: SocketEnd) {
        let socket = &mut self.sockets[socket];
        socket.is_closed = true;
        let session = socket.attachment.session;
        self.handle(Input::SocketClosed { session, end });
    }

    fn request(&mut self, socket: usize, client_requests: Vec<ClientRequest>) {
        let mut requests = Vec::new();
        for ask in client_requests {
            let times = if let ClientRequest::Publish { times, .. } = ask {
                1 + usize::from(times)
            } else {
                1
            };
            for again in 0..times {
                let Some(message) = self.message(socket, &ask, again) else {
                    continue;
                };
                let from = &self.sockets[socket];
                let Socket {
                    name,
                    subprotocol,
                    attachment,
                    is_closed,
                    ..
                } = from;
                let is_raw = *subprotocol == Subprotocol::Raw;
                if is_raw
                    && !matches!(
                        message,
                        Upstream::SendToGroup { .. } | Upstream::Event { .. }
                    )
                {
                    continue;
                }
                if let Upstream::SequenceAck { sequence_id } = message
                    && from.is_current()
                {
                    self.model.acknowledge(name, sequence_id, self.applied);
                }
                if *is_closed {
                    continue;
                }
                let Some(message) = attachment.receive(message) else {
                    continue;
                };
                self.sockets[socket].requested.extend(message.ack_id());
                requests.push(Request { message, bytes: 10 });
            }
        }
        let Socket {
            attachment,
            is_closed,
            ..
        } = &self.sockets[socket];
        if *is_closed {
            return;
        }
        let session = attachment.session;
        let mut outbox = attachment.outbox.lock();
        let _ = outbox.may_read(session.attach_id, Waker::noop());
        outbox.add_requests(requests.len(), 10 * requests.len());
        drop(outbox);
        self.handle(Input::Requests { session, requests });
    }

    fn message(&mut self, socket: usize, ask: &ClientRequest, again: usize) -> Option<Upstream> {
        let is_raw = self.sockets[socket].subprotocol == Subprotocol::Raw;
        let ack_id = |ack_id: Option<u8>| {
            ack_id
                .filter(|_| !is_raw)
                .map(|id| AckId::from(id) + 256 * again as u64)
        };
        Some(match *ask {
            ClientRequest::Join { group, ack_id: id } => Upstream::JoinGroup {
                group: group_of(group),
                ack_id: ack_id(id),
                rewind: None,
            },
            ClientRequest::Leave { group, ack_id: id } => Upstream::LeaveGroup {
                group: group_of(group),
                ack_id: ack_id(id),
            },
            ClientRequest::Publish {
                group,
                ack_id: id,
                padding,
                no_echo,
                ttl_seconds,
                ..
            } => {
                let text = self.fresh_text(usize::from(padding));
                let message = Upstream::SendToGroup {
                    group: group_of(group),
                    payload: text_payload(text),
                    metadata: Metadata::default(),
                    ack_id: ack_id(id),
                    no_echo,
                    ttl_seconds: u16::from(ttl_seconds),
                };
                self.published
                    .extend(message.ack_id().map(|id| (id, message.clone())));
                message
            }
            ClientRequest::Resend { ack_id } => self
                .published
                .get(&AckId::from(ack_id))
                .filter(|_| !is_raw)?
                .clone(),
            ClientRequest::Event { ack_id: id } => {
                let message = Upstream::Event {
                    event: EventName::raw(),
                    payload: Payload {
                        kind: PayloadKind::Binary,
                        bytes: Bytes::new(),
                    },
                    metadata: Metadata::default(),
                    ack_id: ack_id(id),
                };
                self.published
                    .extend(message.ack_id().map(|id| (id, message.clone())));
                message
            }
            ClientRequest::Retry { ack_id } => {
                let mut retry = self
                    .published
                    .get(&AckId::from(ack_id))
                    .filter(|_| !is_raw)?
                    .clone();
                if let Upstream::SendToGroup { ack_id, .. } | Upstream::Event { ack_id, .. } =
                    &mut retry
                {
                    *ack_id = Some(RETRY_ACK_IDS_FROM + self.id());
                }
                retry
            }
            ClientRequest::PublishWithId { id, content } => Upstream::SendToGroup {
                group: group_of(0),
                payload: text_payload(format!("message {id} with content {content}")),
                metadata: Metadata::new([(MESSAGE_ID_KEY, id.to_string())]).ok()?,
                ack_id: Some(MESSAGE_ID_ACK_IDS_FROM + self.id()).filter(|_| !is_raw),
                no_echo: false,
                ttl_seconds: 0,
            },
            ClientRequest::Transaction {
                groups,
                ack_id: id,
                has_sequence_id,
            } => {
                let message = |group| self.transaction_message(group);
                let messages = (0..4)
                    .filter(|bit| groups >> bit & 1 == 1)
                    .map(message)
                    .collect();
                let sequence_id = has_sequence_id.then_some(self.sockets[socket].last_id);
                Upstream::Transaction {
                    messages,
                    sequence_id,
                    settlements: Vec::new(),
                    ack_id: ack_id(id),
                }
            }
            ClientRequest::Invoke { id, has_payload } => Upstream::Invoke {
                invocation_id: id.to_string(),
                event: EventName::raw(),
                payload: has_payload.then(|| text_payload("argument".to_owned())),
                metadata: Metadata::default(),
            },
            ClientRequest::Cancel { id } => Upstream::CancelInvocation {
                invocation_id: id.to_string(),
            },
            ClientRequest::Stream { ack_id: id } => Upstream::Stream {
                stream_id: StreamId::new("1"),
                action: StreamAction::UnsupportedStart,
                ack_id: ack_id(id),
            },
            ClientRequest::Rewind {
                group,
                rewind,
                ack_id: id,
            } => Upstream::JoinGroup {
                group: group_of(group),
                ack_id: ack_id(id),
                rewind: Some(rewind.to_string().into()),
            },
            ClientRequest::Watch => Upstream::JoinGroup {
                group: GroupName::new(&format!("{}!", GROUPS[0])).ok()?,
                ack_id: None,
                rewind: None,
            },
            ClientRequest::StreamStep { stream, step } => {
                let options = StreamOptions {
                    no_echo: stream == 1,
                    idle_timeout_ms: 5_000,
                    ..StreamOptions::new(group_of(stream))
                };
                let action = match step {
                    0 => StreamAction::Start(Box::new(options)),
                    6 => StreamAction::KeepAlive,
                    7 => StreamAction::End(None),
                    number => StreamAction::Part {
                        number: number.into(),
                        payload: text_payload(self.fresh_text(0)),
                    },
                };
                Upstream::Stream {
                    stream_id: StreamId::new(&stream.to_string()),
                    action,
                    ack_id: None,
                }
            }
            ClientRequest::Subscribe {
                subscription,
                credit,
                ack_id: id,
            } => Upstream::Subscribe {
                subscription: subscription_of(subscription).to_string(),
                credit: credit.into(),
                ack_id: ack_id(id),
            },
            ClientRequest::Unsubscribe {
                subscription,
                ack_id: id,
            } => Upstream::Unsubscribe {
                subscription: subscription_of(subscription).to_string(),
                ack_id: ack_id(id),
            },
            ClientRequest::Settle {
                lease,
                output,
                ack_id: id,
            } => {
                let Settlement {
                    subscription,
                    delivery,
                    outcome,
                    delay_seconds,
                } = self.settlement(lease)?;
                let subscription = subscription.to_string();
                let delivery = delivery.to_string();
                let settle = Settle {
                    subscription,
                    delivery,
                    outcome,
                    delay_seconds,
                };
                let Some(group) = output else {
                    return Some(Upstream::Settle {
                        settle,
                        ack_id: ack_id(id),
                    });
                };
                let messages = vec![self.transaction_message(group)];
                Upstream::Transaction {
                    messages,
                    sequence_id: None,
                    settlements: vec![settle],
                    ack_id: ack_id(id),
                }
            }
            ClientRequest::GroupState { ack_id: id } => Upstream::GroupState {
                group: group_of(0),
                ack_id: ack_id(id),
            },
            ClientRequest::Ping => Upstream::Ping,
            ClientRequest::SequenceAck { offset: off } => Upstream::SequenceAck {
                sequence_id: self.sockets[socket]
                    .last_id
                    .saturating_add_signed(i64::from(off)),
            },
            ClientRequest::SequenceAckAny { id } => Upstream::SequenceAck { sequence_id: id },
        })
    }

    fn transaction_message(&mut self, group: u8) -> TransactionMessage {
        TransactionMessage {
            group: group_of(group),
            payload: text_payload(self.fresh_text(0)),
            metadata: Metadata::default(),
            no_echo: group == 3,
            ttl_seconds: 0,
        }
    }

    /// Returns a new unique text.
    pub(super) fn fresh_text(&mut self, padding: usize) -> String {
        self.text_count += 1;
        format!("text {}{}", self.text_count, ".".repeat(padding))
    }

    fn read_all(&mut self, socket: usize) {
        while self.read(socket, 1 << 16, None) == TransmitStatus::Frames {}
    }

    /// Takes up to `budget` bytes from the outbox, and writes `written` of the frames, or all if `None`.
    fn read(&mut self, socket: usize, budget: usize, written: Option<usize>) -> TransmitStatus {
        let Self {
            sockets,
            model,
            now,
            latest,
            ..
        } = self;
        let newest = sockets
            .iter()
            .rposition(|other| other.name == sockets[socket].name);
        let socket_at = socket;
        let socket = &mut sockets[socket_at];
        let session = socket.attachment.session;
        let mut out = BytesMut::new();
        let mut sent = Vec::new();
        let mut outbox = socket.attachment.outbox.lock();
        let progress = outbox.transmit(
            session.attach_id,
            *now,
            budget,
            &mut out,
            &mut sent,
            Waker::noop(),
        );
        // The outbox of an ended session is not checked once its client has disconnected.
        let is_left = socket.is_closed && model.sessions.contains_key(&socket.name);
        if newest != Some(socket_at) || is_left {
            let is_over = matches!(progress, TransmitStatus::Abort | TransmitStatus::Close(_));
            assert!(is_over, "an older socket is sent something");
        }
        let kept = written.map_or(sent.len(), |written| written.min(sent.len()));
        let end = if kept == 0 { 0 } else { sent[kept - 1].end };
        if kept < sent.len() {
            outbox.rewind(session.attach_id, &sent[kept..]);
        }
        drop(outbox);
        if matches!(progress, TransmitStatus::Abort | TransmitStatus::Close(_)) {
            socket.is_closed = true;
        }
        let (frames, ping) = split_off_pings(&out[..end]);
        socket.ping = ping.or(socket.ping.take());
        for heard in decode_frames(socket.subprotocol.encoding(), &frames) {
            socket.on_frame(heard, model, *latest);
        }
        progress
    }

    /// Checks that each request was acked once and in order, if the session is still on its first socket.
    fn check_acks(&self, socket: usize) {
        let socket = &self.sockets[socket];
        let Socket {
            name,
            is_first,
            is_closed,
            requested: asked,
            acked,
            ..
        } = socket;
        if *is_first && !is_closed && socket.is_current() && self.model.sessions.contains_key(name)
        {
            assert_eq!(acked, asked, "the acks of {name}");
        }
    }

    fn id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }
}

fn text_payload(text: String) -> Payload {
    Payload {
        kind: PayloadKind::Text,
        bytes: text.into(),
    }
}

fn pick<T>(items: &[T], number: u8) -> Option<&T> {
    items.get(index(items, number)?)
}

fn index<T>(items: &[T], number: u8) -> Option<usize> {
    usize::from(number).checked_rem(items.len())
}

fn select_by_bits<'a>(items: &'a [&'a str], bits: u8) -> impl Iterator<Item = &'a str> {
    items
        .iter()
        .enumerate()
        .filter(move |(at, _)| bits >> at & 1 == 1)
        .map(|(_, item)| *item)
}

#[expect(clippy::unwrap_used, reason = "these names are valid")]
fn subscription_of(number: u8) -> SubscriptionName {
    SubscriptionName::new(&format!("s{number}")).unwrap()
}

#[expect(clippy::unwrap_used, reason = "these names are valid")]
fn group_of(number: u8) -> GroupName {
    GroupName::new(GROUPS[usize::from(number) % GROUPS.len()]).unwrap()
}
