//! A test harness: one hub, a vector as its log, and simulated clients.
//!
//! Nothing runs in the background. The test decides when an append is stored or fails, and when stored
//! records are applied.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;

use super::super::*;
use super::store::Store;
pub(super) use super::summary::{ended_summary, record_summary};
use crate::hub::checkpoint::inventory::Inventory;
use crate::hub::output::CommandResult;
use crate::log::{
    Audience, BootId, CheckpointChange, ClientKey, DeliveryCounts, Disconnected, FailureCertainty,
    HandlerReply, IdempotencyKey, LogEpoch, MESSAGE_ID_KEY, MessageIdRules, Offset, Permission,
    PresenceNotification, ProducerEpoch, Record, RequestDigest, Rules, Selection, Sent,
    SessionIdentity, Time,
};
use crate::session::testing::{drain, take_connected};
use crate::session::{
    Charge, MemoryBudget, OutboxLimits, Ping, Principal, Request, TransmitStatus,
};
use crate::wire::{
    ConnectionId, EventName, GroupName, Metadata, Payload, PayloadKind, ReconnectionToken,
    Subprotocol, TransactionMessage, Upstream, UserId,
};

pub(super) const RETENTION_MS: u64 = 60_000;
pub(super) const START: Time = Time(1_000_000);
pub(super) const NOTHING: [&str; 0] = [];

/// The totals of a hub with at most this many sessions are checked after every input.
const RECOUNTED_SESSIONS_MAX: usize = 16;

/// A round is always due.
const CHECKPOINTS: CheckpointConfig = CheckpointConfig {
    log_bytes_min: 0,
    log_bytes_per_state_byte: 0,
    idle_log_bytes_min: 0,
    idle_delay_ms: 0,
    change_delay_ms: None,
    retry_ms: 0,
    shared_pause_ms: 0,
    log_bytes_max: u64::MAX,
    write_bytes: 1 << 20,
    step_chunks: 1024,
    step_bytes: 1 << 20,
};

pub(super) fn settings() -> HubConfig {
    HubConfig {
        outbox: OutboxLimits {
            messages_max: 10_000,
            bytes_max: 1 << 24,
        },
        ack_window_ids: 1000,
        session_retention_seconds: RETENTION_MS as u32 / 1000,
        groups_per_session_max: 100,
        ..HubConfig::default()
    }
}

/// A client's socket, attached to a session.
pub(super) struct Client {
    pub id: ConnectionId,
    pub attachment: Attachment,
}

pub(super) struct World {
    pub now: Time,
    pub hub: Hub,
    pub budget: Arc<MemoryBudget>,
    pub log: Vec<Arc<Record>>,
    /// Appends that the test has not yet stored or failed, oldest first.
    pub appends: VecDeque<(AppendId, Vec<Arc<Record>>)>,
    pub open_results: BTreeMap<OpenId, Result<Attachment, OpenError>>,
    pub command_results: BTreeMap<CommandId, Result<CommandOutcome, CommandError>>,
    pub pull_results: BTreeMap<CommandId, PullResult>,
    /// The reads, page writes and sweeps that the test has not served, oldest first.
    pub io: VecDeque<Output>,
    /// The gateways of a cluster share it.
    pub store: Rc<RefCell<Store>>,
    /// Event handler calls that await a response, oldest first.
    pub calls: VecDeque<(CallId, UserEvent)>,
    pub connected: Vec<ConnectedEvent>,
    pub disconnected: Vec<Disconnected>,
    /// Presence events that the test has not completed, oldest first.
    pub presence_events: Vec<PresenceNotification>,
    pub ended: Vec<SessionEnded>,
    /// Set once the log has declared this boot gone.
    pub is_declared_gone: bool,
    /// The number of times that the hub reported its start record as stale.
    pub stale_start_records: usize,
    /// True if the application has a handler for `disconnected` events.
    pub notify_disconnected: bool,
    /// The stored parts of the checkpoint, each with the offset that it covers.
    pub checkpoint: BTreeMap<String, (Offset, Bytes)>,
    checkpointer: Option<Checkpointer>,
    settings: HubConfig,
    pub applied: usize,
    boots: u128,
    last_id: u64,
}

/// Returns the approximate size of a request's frame.
fn frame_bytes(message: &Upstream) -> usize {
    match message {
        Upstream::Event { payload, .. } => 10 + payload.bytes.len(),
        _ => 10,
    }
}

impl World {
    pub fn new() -> Self {
        Self::with_config(settings(), usize::MAX)
    }

    pub fn with_config(settings: HubConfig, budget_bytes: usize) -> Self {
        let mut world = Self::before_first_start(settings, budget_bytes);
        world.restart();
        world
    }

    /// Creates a world whose hub has these rules.
    pub fn with_rules(rules: Rules) -> Self {
        let mut world = Self::new();
        world.configure(rules);
        world
    }

    /// Creates a world with an empty log, in which no process has started yet.
    pub fn before_first_start(settings: HubConfig, budget_bytes: usize) -> Self {
        let budget = Arc::new(MemoryBudget::new(budget_bytes));
        Self {
            now: START,
            hub: Hub::new(settings.clone(), BootId(0), Arc::clone(&budget)),
            budget,
            log: Vec::new(),
            appends: VecDeque::new(),
            open_results: BTreeMap::new(),
            command_results: BTreeMap::new(),
            pull_results: BTreeMap::new(),
            io: VecDeque::new(),
            store: Rc::default(),
            calls: VecDeque::new(),
            checkpoint: BTreeMap::new(),
            checkpointer: None,
            connected: Vec::new(),
            disconnected: Vec::new(),
            presence_events: Vec::new(),
            ended: Vec::new(),
            is_declared_gone: false,
            stale_start_records: 0,
            notify_disconnected: false,
            settings,
            applied: 0,
            boots: 0,
            last_id: 0,
        }
    }

    /// Starts and boots a new process. Pending appends are lost.
    pub fn restart(&mut self) {
        self.start();
        self.boot();
    }

    /// Writes checkpoints until the whole log may be trimmed.
    pub fn write_checkpoint(&mut self) {
        let new = || Checkpointer::new(CHECKPOINTS, None, Inventory::default());
        let checkpointer = self.checkpointer.get_or_insert_with(new);
        let mut trimmed_before = None;
        while trimmed_before <= self.hub.applied_offset() {
            let CheckpointStep::Write(changes) = checkpointer.step(self.now, &self.hub) else {
                continue;
            };
            for change in changes {
                match change.with_string_key() {
                    CheckpointChange::Save {
                        key,
                        covered_offset,
                        bytes,
                    } => self.checkpoint.insert(key, (covered_offset, bytes)),
                    CheckpointChange::Delete { key } => self.checkpoint.remove(&key),
                };
            }
            trimmed_before = checkpointer.on_write_done(self.now, true);
        }
    }

    /// Writes a checkpoint, and boots a new process from that alone, as if the whole log were trimmed. Checks that
    /// the restore charges no more than the hub had.
    pub fn restart_from_checkpoint(&mut self) {
        self.write_checkpoint();
        self.expect_no_higher_charge(&self.restore(&self.checkpoint).hub);
        self.restart_from_stored_checkpoint();
    }

    /// Starts a new boot from `checkpoint`, which must cover the whole log.
    pub fn restart_from_stored_checkpoint(&mut self) {
        let applied = self.applied;
        let checkpoint = std::mem::take(&mut self.checkpoint);
        self.start();
        let mut loader = CheckpointLoader::default();
        for (key, (covered_offset, bytes)) in &checkpoint {
            loader.load(key, *covered_offset, bytes.clone()).unwrap();
        }
        let end = Offset(self.log.len() as u64);
        let resolver = loader
            .into_resolver(&self.settings, self.boot_id(), &self.budget, end)
            .unwrap();
        let RestoredHub {
            hub, checkpointer, ..
        } = resolver.finish(CHECKPOINTS).unwrap();
        self.hub = hub;
        self.checkpointer = Some(checkpointer);
        (self.applied, self.checkpoint) = (applied, checkpoint);
        self.boot();
    }

    /// Replaces the hub with that of a new process, which has not applied any records.
    pub fn start(&mut self) {
        self.start_as(self.boots + 1);
    }

    /// Like `start`, with the given boot number.
    pub fn start_as(&mut self, boot: u128) {
        self.boots = boot;
        self.appends.clear();
        self.calls.clear();
        self.io.clear();
        self.disconnected.clear();
        self.presence_events.clear();
        self.ended.clear();
        self.applied = 0;
        let budget = Arc::clone(&self.budget);
        self.hub = Hub::new(self.settings.clone(), BootId(self.boots), budget);
        (self.checkpoint, self.checkpointer) = Default::default();
    }

    /// Returns the boot id of the current process.
    pub fn boot_id(&self) -> BootId {
        BootId(self.boots)
    }

    /// Stores the process's boot record and applies the log.
    pub fn boot(&mut self) {
        self.handle(Input::SetNotifyDisconnected(self.notify_disconnected));
        self.log.push(Arc::new(Hub::booted_record(
            BootId(self.boots),
            self.now,
            self.notify_disconnected,
        )));
        self.apply();
        self.handle(Input::SetEpoch(LogEpoch(0)));
    }

    pub fn handle(&mut self, input: Input) {
        self.hub.handle(self.now, input);
        while self.hub.has_pending_records() {
            self.hub.handle(self.now, Input::Continue);
        }
        while let Some(output) = self.hub.poll_output() {
            match output {
                Output::Append { append, records } => self.appends.push_back((append, records)),
                Output::Opened {
                    open_id: open,
                    outcome,
                } => {
                    assert!(self.open_results.insert(open, outcome).is_none())
                }
                Output::CommandDone { command, outcome } => {
                    assert!(self.command_results.insert(command, outcome).is_none());
                }
                Output::Pulled { pull, outcome } => {
                    assert!(self.pull_results.insert(pull, outcome).is_none())
                }
                Output::Read(_) | Output::WritePages(_) | Output::Sweep(_) => {
                    self.io.push_back(output)
                }
                Output::Call { call, event } => self.calls.push_back((call, *event)),
                Output::Connected(connected) => self.connected.push(*connected),
                Output::Disconnected(disconnected) => self.disconnected.push(*disconnected),
                Output::PresenceEvent(event) => self.presence_events.push(*event),
                Output::Ended(ended) => self.ended.push(*ended),
                Output::StartRecordStale => self.stale_start_records += 1,
                Output::DeclaredGone => self.is_declared_gone = true,
                Output::Replayed | Output::Live => unreachable!("only a driver reports these"),
            }
        }
        self.hub.wake_writers();
        if self.hub.session_count() <= RECOUNTED_SESSIONS_MAX {
            assert_eq!(self.hub.session_totals(), self.hub.recount_sessions());
        }
    }

    /// Charges `principal` until the pool for hub-wide state holds `used_bytes`.
    pub fn fill_hub_state(&self, principal: Principal, used_bytes: usize) -> Charge {
        let pool = self.budget.hub_state();
        pool.charge(self.budget.account(principal), used_bytes - pool.used())
    }

    // The log.

    /// Stores the oldest pending append without applying its records.
    pub fn store(&mut self) -> (AppendId, Vec<Arc<Record>>) {
        let append = self.appends.pop_front().expect("no append is pending");
        self.log.extend(append.1.iter().cloned());
        append
    }

    /// Applies all stored records that the hub has not seen yet.
    pub fn apply(&mut self) {
        self.apply_at_most(usize::MAX);
    }

    /// Like `apply`, for at most `count_max` records.
    pub fn apply_at_most(&mut self, count_max: usize) {
        let records = self
            .log
            .iter()
            .enumerate()
            .skip(self.applied)
            .take(count_max);
        let batch: Vec<_> = records
            .map(|(offset, record)| (Offset(offset as u64), Arc::clone(record)))
            .collect();
        self.applied += batch.len();
        self.handle(Input::Records(batch));
    }

    /// Stores and applies the oldest pending append, which must fit into one batch of the fold. Returns the steps counted.
    pub fn steps_of_next_append(&mut self) -> usize {
        self.store();
        self.apply();
        self.hub.sessions.steps()
    }

    /// Stores and applies appends until none is pending.
    pub fn commit_appends(&mut self) {
        while !self.appends.is_empty() {
            self.store();
            self.apply();
        }
    }

    /// Like `commit_appends`, and also serves reads, page writes and sweeps.
    pub fn commit_all(&mut self) {
        self.commit_appends();
        while !self.io.is_empty() {
            self.serve_io();
            self.commit_appends();
        }
    }

    /// Fails the oldest pending append without storing it.
    pub fn fail(&mut self, certainty: FailureCertainty) -> (AppendId, Vec<Arc<Record>>) {
        let append = self.appends.pop_front().expect("no append is pending");
        self.handle(Input::AppendFailed {
            append: append.0,
            certainty,
        });
        append
    }

    /// Stores the oldest pending append, but reports an indefinite failure to the hub.
    pub fn fail_but_store(&mut self) -> (AppendId, Vec<Arc<Record>>) {
        let append = self.store();
        self.handle(Input::AppendFailed {
            append: append.0,
            certainty: FailureCertainty::Indefinite,
        });
        append
    }

    /// Advances the clock and fires the timers that are due.
    pub fn wait_ms(&mut self, ms: u64) {
        self.now = self.now.plus_ms(ms);
        if self.hub.poll_timeout().is_some_and(|at| at <= self.now) {
            self.handle(Input::Timeout);
        }
    }

    /// Returns the number of records in pending appends.
    pub fn pending_record_count(&self) -> usize {
        self.appends.iter().map(|(_, records)| records.len()).sum()
    }

    pub fn record_summaries(&self) -> Vec<String> {
        self.log
            .iter()
            .map(|record| record_summary(record))
            .collect()
    }

    // Sockets.

    /// Requests a new session without storing any append.
    pub fn request_open(&mut self, session: NewSession) -> OpenId {
        let open = self.next_id();
        self.handle(
            OpenRequest {
                open_id: OpenId(open),
                session,
                rewind: None,
                has_waited: false,
            }
            .into(),
        );
        OpenId(open)
    }

    /// Opens a session and attaches a client. Panics if the session is refused.
    pub fn open_with(&mut self, session: NewSession) -> Client {
        self.try_open(session).expect("an attachment")
    }

    /// Opens a session and attaches a client, or returns the refusal.
    pub fn try_open(&mut self, session: NewSession) -> Result<Client, OpenError> {
        let id = session.identity.connection_id.clone();
        let open = self.request_open(session);
        self.commit_all();
        let attachment = self.open_results.remove(&open).expect("an answer")?;
        Ok(Client { id, attachment })
    }

    /// Closes the socket normally, which ends the session, and commits the result.
    pub fn close_normally(&mut self, client: &Client) {
        self.close(client, SocketEnd::ClosedNormally);
        self.commit_all();
    }

    /// Opens a session built by `new_session` and consumes its `connected` frame.
    pub fn open(&mut self, id: &str) -> Client {
        let client = self.open_with(new_session(id));
        assert_eq!(self.read_frames(&client), ["connected"]);
        client
    }

    /// [`World::open`] for an extended session.
    pub fn open_extended(&mut self, id: &str) -> Client {
        let client = self.open_with(extended(new_session(id)));
        assert_eq!(self.read_frames(&client).len(), 1);
        client
    }

    /// [`World::open`] with groups from the token.
    pub fn open_in(&mut self, id: &str, groups: &[&str]) -> Client {
        let client = self.open_with(NewSession {
            groups: groups.iter().map(|g| group(g)).collect(),
            ..new_session(id)
        });
        // The frame has a position if one of the groups has history.
        let frames = self.read_frames(&client);
        assert!(
            matches!(&frames[..], [frame] if frame.starts_with("connected")),
            "{frames:?}"
        );
        client
    }

    /// [`World::open`] for a user.
    pub fn open_as(&mut self, id: &str, user: &str) -> Client {
        let client = self.open_with(new_session_with_user(id, Subprotocol::JsonReliable, user));
        assert_eq!(self.read_frames(&client), ["connected"]);
        client
    }

    pub fn try_resume(&mut self, id: &str, subprotocol: Subprotocol) -> Result<Client, OpenError> {
        self.resume_with(id, subprotocol, false)
    }

    /// Resumes a session on a socket that has already waited for the delay that the hub asked for.
    pub fn resume_after_wait(&mut self, client: &Client) -> Client {
        self.resume_with(client.id.as_str(), Subprotocol::JsonReliable, true)
            .expect("an attachment")
    }

    fn resume_with(
        &mut self,
        id: &str,
        subprotocol: Subprotocol,
        has_waited: bool,
    ) -> Result<Client, OpenError> {
        let open = self.request_resume(id, subprotocol, has_waited);
        let outcome = self
            .open_results
            .remove(&open)
            .expect("a resume is answered at once");
        outcome.map(|attachment| Client {
            id: ConnectionId::new(id),
            attachment,
        })
    }

    /// Requests a resume without storing any append.
    pub fn request_resume(
        &mut self,
        id: &str,
        subprotocol: Subprotocol,
        has_waited: bool,
    ) -> OpenId {
        self.request_resume_with(id, subprotocol, has_waited, ResumeOptions::default())
    }

    /// Like `request_resume`, with the optional parameters of the URL.
    pub fn request_resume_with(
        &mut self,
        id: &str,
        subprotocol: Subprotocol,
        has_waited: bool,
        options: ResumeOptions,
    ) -> OpenId {
        let open = OpenId(self.next_id());
        let connection_id = ConnectionId::new(id);
        let token = ReconnectionToken("secret".to_owned());
        self.handle(Input::Resume(ResumeRequest {
            open_id: open,
            connection_id,
            subprotocol,
            token,
            has_waited,
            options,
            new_token: None,
        }));
        open
    }

    pub fn resume(&mut self, client: &Client) -> Client {
        self.try_resume(client.id.as_str(), Subprotocol::JsonReliable)
            .expect("an attachment")
    }

    /// Attempts a resume that must fail, and returns its error.
    pub fn resume_error(&mut self, client: &Client) -> OpenError {
        self.try_resume(client.id.as_str(), Subprotocol::JsonReliable)
            .map(|_| "attached")
            .unwrap_err()
    }

    pub fn close(&mut self, client: &Client, end: SocketEnd) {
        let session = client.attachment.session;
        take_connected(&client.attachment.outbox, session.attach_id);
        self.handle(Input::SocketClosed { session, end });
    }

    pub fn lose_socket(&mut self, client: &Client) {
        self.close(client, SocketEnd::Lost);
    }

    /// Passes requests to the hub as if they had arrived in one read of the socket.
    pub fn send(&mut self, client: &Client, requests: impl IntoIterator<Item = Upstream>) {
        let requests: Vec<Request> = requests
            .into_iter()
            .filter_map(|message| client.attachment.receive(message))
            .map(|message| Request {
                bytes: frame_bytes(&message),
                message,
            })
            .collect();
        let bytes = requests.iter().map(|request| request.bytes).sum();
        client
            .attachment
            .outbox
            .lock()
            .add_requests(requests.len(), bytes);
        self.handle(Input::Requests {
            session: client.attachment.session,
            requests,
        });
    }

    /// Sends a request, commits all appends and returns the client's unread frames.
    pub fn round_trip(&mut self, client: &Client, request: Upstream) -> Vec<String> {
        self.send(client, [request]);
        self.commit_all();
        self.read_frames(client)
    }

    /// Returns summaries of the client's unread frames, followed by `close <code>` if the socket was closed
    /// or `cut` if it was aborted.
    pub fn read_frames(&self, client: &Client) -> Vec<String> {
        let Attachment { session, outbox } = &client.attachment;
        let (mut read, progress) = drain(&mut outbox.lock(), session.attach_id, self.now);
        match progress {
            TransmitStatus::Close(close) => read.push(format!("close {}", close.code as u16)),
            TransmitStatus::Abort => read.push("cut".to_owned()),
            _ => {}
        }
        read
    }

    /// Answers the ping with this summary, as a client's WebSocket library does.
    pub fn pong(&mut self, client: &Client, ping: &str) {
        let numbers: Vec<u64> = ping
            .strip_prefix("ping ")
            .unwrap()
            .split(' ')
            .map(|n| n.parse().unwrap())
            .collect();
        let payload = Ping {
            through: Offset(numbers[0]),
            sent_at: Time(numbers[1]),
        }
        .to_bytes();
        if let Some(ping) = client.attachment.receive_pong(&payload, self.now) {
            self.handle(Input::Pong(client.attachment.session, ping));
        }
    }

    /// Returns the payloads of a session's unacknowledged messages.
    pub fn outbox_of(&self, id: &str) -> Vec<String> {
        let outbox = self.hub.sessions[self.hub.sessions.by_connection_id()[id]]
            .outbox
            .lock();
        let payloads = outbox
            .unacknowledged()
            .map(|(_, message)| &message.message().payload.bytes);
        payloads
            .map(|bytes| String::from_utf8_lossy(bytes).into_owned())
            .collect()
    }

    /// Completes the oldest handler call with a text reply, without storing any append.
    pub fn reply_to_call(&mut self, text: &str) {
        let reply = Some(HandlerReply {
            payload: text_payload(text),
            metadata: Metadata::default(),
        });
        self.complete_call(Ok(HandlerResponse { reply, state: None }));
    }

    pub fn complete_call(&mut self, response: Result<HandlerResponse, EventError>) {
        let (call, _) = self.calls.pop_front().expect("no call is pending");
        self.handle(Input::CallDone { call, response });
    }

    // The application.

    pub fn configure(&mut self, rules: Rules) {
        assert_eq!(
            self.execute(self.hub.rules_status().configure(rules)),
            Ok(CommandOutcome::Executed)
        );
    }

    /// Submits a command, commits all appends and returns the command's result.
    pub fn execute(&mut self, action: Action) -> CommandResult {
        self.execute_with(action, None, None)
    }

    /// Like `execute`, with an optional idempotency key and producer epoch.
    pub fn execute_with(
        &mut self,
        action: Action,
        idempotency_key: Option<IdempotencyKey>,
        producer: Option<ProducerEpoch>,
    ) -> CommandResult {
        let id = CommandId(self.next_id());
        self.handle(Input::Command(Box::new(Command {
            id,
            idempotency_key,
            producer,
            action,
        })));
        self.commit_all();
        self.command_results[&id]
    }

    pub fn change_rule(
        &mut self,
        id: &str,
        permission: Permission,
        name: &str,
        allow: bool,
    ) -> CommandId {
        let connection_id = ConnectionId::new(id);
        self.command(Action::change_permission(
            connection_id,
            permission,
            group(name),
            allow,
        ))
    }

    /// Submits an application command without storing any append.
    pub fn command(&mut self, action: Action) -> CommandId {
        self.request(action, None)
    }

    /// Like `command`, with an optional idempotency key.
    pub fn request(&mut self, action: Action, request: Option<IdempotencyKey>) -> CommandId {
        let command = CommandId(self.next_id());
        self.handle(Input::Command(Box::new(Command {
            id: command,
            idempotency_key: request,
            action,
            producer: None,
        })));
        command
    }

    /// Sends a text from the application to a selection and commits it.
    pub fn send_from_app(&mut self, selection: Selection, text: &str) {
        let command = self.command(send_action(selection, text));
        self.commit_all();
        assert_eq!(self.command_results[&command], Ok(CommandOutcome::Executed));
    }

    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

/// Returns a reliable session that may join, leave and publish to any group.
pub(super) fn new_session(id: &str) -> NewSession {
    NewSession {
        identity: SessionIdentity {
            connection_id: ConnectionId::new(id),
            user_id: None,
            subprotocol: Subprotocol::JsonReliable,
            custom_subprotocol: None,
            address: None,
            is_hidden: false,
        },
        roles: vec![
            "webpubsub.joinLeaveGroup".to_owned(),
            "webpubsub.sendToGroup".to_owned(),
        ],
        groups: Vec::new(),
        reconnection_token: Some(ReconnectionToken("secret".to_owned())),
        state: None,
        producer: None,
        token: Default::default(),
        client: None,
    }
}

/// Returns `session` as it would be with `oncewire_client` in its URL.
pub(super) fn extended(session: NewSession) -> NewSession {
    NewSession {
        client: Some(ClientKey::of(session.identity.user_id.as_ref(), "client")),
        ..session
    }
}

/// Returns a reliable session with only the given roles.
pub(super) fn new_session_with_roles(id: &str, roles: &[&str]) -> NewSession {
    NewSession {
        roles: roles.iter().map(|role| (*role).to_owned()).collect(),
        ..new_session(id)
    }
}

pub(super) fn new_session_with_user(id: &str, subprotocol: Subprotocol, user: &str) -> NewSession {
    let mut session = new_session(id);
    session.identity.subprotocol = subprotocol;
    session.identity.user_id = Some(UserId::new(user));
    session
}

pub(super) fn group(name: &str) -> GroupName {
    GroupName::new(name).unwrap()
}

pub(super) fn join(ack_id: impl Into<Option<u64>>, name: &str) -> Upstream {
    Upstream::JoinGroup {
        group: group(name),
        ack_id: ack_id.into(),
        rewind: None,
        metadata: Metadata::default(),
    }
}

pub(super) fn leave(ack_id: impl Into<Option<u64>>, name: &str) -> Upstream {
    Upstream::LeaveGroup {
        group: group(name),
        ack_id: ack_id.into(),
    }
}

pub(super) fn publish(ack_id: impl Into<Option<u64>>, name: &str, text: &str) -> Upstream {
    Upstream::SendToGroup {
        group: group(name),
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: Bytes::copy_from_slice(text.as_bytes()),
        },
        metadata: Metadata::default(),
        ack_id: ack_id.into(),
        no_echo: false,
        ttl_seconds: 0,
        age_seconds: 0,
        is_latest: false,
    }
}

pub(super) fn text_payload(text: &str) -> Payload {
    Payload {
        kind: PayloadKind::Text,
        bytes: Bytes::copy_from_slice(text.as_bytes()),
    }
}

/// Returns a publish to the group `g` with a message id.
pub(super) fn publish_with_id(ack_id: u64, id: &str, text: &str) -> Upstream {
    let payload = text_payload(text);
    let metadata = Metadata::new([(MESSAGE_ID_KEY, id)]).unwrap();
    Upstream::SendToGroup {
        group: group("g"),
        payload,
        metadata,
        ack_id: Some(ack_id),
        no_echo: false,
        ttl_seconds: 0,
        age_seconds: 0,
        is_latest: false,
    }
}

/// Returns a transaction that publishes each text to its group.
pub(super) fn transaction(
    ack_id: u64,
    messages: &[(&str, &str)],
    sequence_id: Option<u64>,
) -> Upstream {
    let messages = messages.iter().map(|(name, text)| TransactionMessage {
        group: group(name),
        payload: text_payload(text),
        metadata: Metadata::default(),
        no_echo: false,
        ttl_seconds: 0,
    });
    Upstream::Transaction {
        messages: messages.collect(),
        sequence_id,
        settlements: Vec::new(),
        ack_id: Some(ack_id),
    }
}

/// Returns a transaction that publishes each text to the group `g`, with the id that precedes it.
pub(super) fn transaction_with_ids(ack_id: u64, messages: &[(&str, &str)]) -> Upstream {
    let messages = messages.iter().map(|(id, text)| TransactionMessage {
        group: group("g"),
        payload: text_payload(text),
        metadata: Metadata::new([(MESSAGE_ID_KEY, *id)]).unwrap(),
        no_echo: false,
        ttl_seconds: 0,
    });
    Upstream::Transaction {
        messages: messages.collect(),
        sequence_id: None,
        settlements: Vec::new(),
        ack_id: Some(ack_id),
    }
}

pub(super) fn user_event(ack_id: u64, text: &str) -> Upstream {
    let event = EventName::new("e").unwrap();
    let payload = text_payload(text);
    Upstream::Event {
        event,
        payload,
        metadata: Metadata::default(),
        ack_id: Some(ack_id),
    }
}

pub(super) fn invoke(id: &str, text: &str) -> Upstream {
    let event = EventName::new("e").unwrap();
    let payload = Some(text_payload(text));
    Upstream::Invoke {
        invocation_id: id.to_owned(),
        event,
        payload,
        metadata: Metadata::default(),
    }
}

pub(super) fn to_group(name: &str) -> Selection {
    Selection::unfiltered(Audience::Group(group(name)))
}

/// Returns the idempotency key of a plain application request.
pub(super) fn request_key(id: u128) -> Option<IdempotencyKey> {
    let digest = RequestDigest { id, fingerprint: 0 };
    Some(IdempotencyKey {
        digest,
        window_seconds: 300,
        window_size: 100,
        first_sent_at: None,
    })
}

/// Returns rules that check message ids.
pub(super) fn id_rules(window_seconds: u32, messages_max: u32) -> Rules {
    let message_ids = Some(MessageIdRules {
        window_seconds,
        messages_max,
    });
    Rules {
        message_ids,
        retry_guard_seconds: 0,
        ..Rules::default()
    }
}

pub(super) fn guard_rules(retry_guard_seconds: u32) -> Rules {
    Rules {
        retry_guard_seconds,
        message_ids: None,
        ..Rules::default()
    }
}

/// Sums the audit's counts over all sessions of a hub.
pub(super) fn audit_of(hub: &Hub) -> DeliveryCounts {
    let mut sum = DeliveryCounts::default();
    let mut cursor = Some(0);
    while let Some((counts, next)) = cursor.map(|cursor| hub.audit_sessions(cursor)) {
        sum += counts;
        cursor = next;
    }
    sum
}

pub(super) fn without_echo(mut request: Upstream) -> Upstream {
    if let Upstream::SendToGroup { no_echo, .. } = &mut request {
        *no_echo = true;
    }
    request
}

pub(super) fn send_action(selection: Selection, text: &str) -> Action {
    let payload = Payload {
        kind: PayloadKind::Text,
        bytes: Bytes::copy_from_slice(text.as_bytes()),
    };
    Action::send(Sent {
        selection,
        ttl_seconds: 0,
        payload,
        metadata: Metadata::default(),
        is_job_despite_exclusions: false,
        is_latest: false,
    })
}

pub(super) fn acknowledge(sequence_id: u64) -> Upstream {
    Upstream::SequenceAck { sequence_id }
}
