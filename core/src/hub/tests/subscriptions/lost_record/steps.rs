//! Random operations of every kind that changes what a single gateway stores.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::super::*;
use crate::hub::tests::streams::appends::{cancel_for, last_parts, named, parts};
use crate::hub::tests::streams::{end, part, start};
use crate::hub::tests::tokens::{SEND, revoke, session_with, token};
use crate::hub::{AppendStep, Command, Hub};
use crate::log::{
    AckRecord, Audience, Checked, ClusterRecord, CommandRecord, CommandRefusal, HistoryRecord,
    HistoryRule, IdempotencyKey, LogEpoch, LogRetention, MESSAGE_ID_KEY, Permission, Rules,
    SessionRecord, WebhookRecord,
};

pub const GROUPS: [&str; 2] = ["g", "h"];
/// The shortest time for which the rules remember a message id.
pub const ID_SECONDS_MIN: u32 = 20;
const NAMES: [&str; 3] = ["q", "q", "r"];

/// Defines `KINDS` and `kind_of`. A new kind of record does not compile until it is listed here.
macro_rules! kinds {
    (generated: [$($kind:pat,)*], others: $others:pat) => {
        /// The kinds of records that the steps must cause.
        pub const KINDS: &[&str] = &[$(stringify!($kind)),*];

        pub fn kind_of(body: &Body) -> Option<&'static str> {
            match body {
                $($kind => Some(stringify!($kind)),)*
                $others => None,
            }
        }
    };
}

kinds! {
    generated: [
        Body::Session(SessionRecord::Opened(_)),
        Body::Session(SessionRecord::Joined { .. }),
        Body::Session(SessionRecord::Left { .. }),
        Body::Session(SessionRecord::Granted { .. }),
        Body::Session(SessionRecord::Revoked { .. }),
        Body::Session(SessionRecord::Ended { .. }),
        Body::Message(MessageRecord::Published(_)),
        Body::Message(MessageRecord::Sent(_)),
        Body::Message(MessageRecord::Transaction(_)),
        Body::Message(MessageRecord::Streamed(_)),
        Body::Command(CommandRecord::Added { .. }),
        Body::Command(CommandRecord::Removed { .. }),
        Body::Command(CommandRecord::Closed { .. }),
        Body::Command(CommandRecord::Refused(_)),
        Body::Command(CommandRecord::StreamsCancelled { .. }),
        Body::Command(CommandRecord::TokensRevoked { .. }),
        Body::Cluster(ClusterRecord::Booted { .. }),
        Body::Webhook(WebhookRecord::Handled { .. }),
        Body::Ack(AckRecord::Report(_)),
        Body::History(HistoryRecord::HistoryDeleted(_)),
        Body::History(HistoryRecord::LogStart(_)),
        Body::Subscription(SubscriptionRecord::Changed(_)),
        Body::Subscription(SubscriptionRecord::Worker(_)),
        Body::Subscription(SubscriptionRecord::Assigned(_)),
        Body::Subscription(SubscriptionRecord::Advanced(_)),
        Body::Subscription(SubscriptionRecord::Sealed),
        Body::Subscription(SubscriptionRecord::Paged(_)),
        Body::Subscription(SubscriptionRecord::Checked(_)),
        Body::Subscription(SubscriptionRecord::Replayed(_)),
        Body::Subscription(SubscriptionRecord::Purged(_)),
        Body::Configured(_),
        Body::Producer(_),
    ],
    // The first six are only in a shared log, which is never folded past a hole. `Emptied` would leave these steps
    // nothing to check, so it has tests of its own. A lost `HistoryCut` only leaves more history. The rest
    // change only sessions, which a repair ends.
    others: Body::Cluster(
        ClusterRecord::NodeStarted(_)
            | ClusterRecord::NodeGone(_)
            | ClusterRecord::Heartbeat(_)
            | ClusterRecord::Attached { .. }
            | ClusterRecord::HandedOff { .. }
            | ClusterRecord::Resigned { .. }
            | ClusterRecord::Upgraded { .. }
    ) | Body::Command(CommandRecord::Emptied { .. })
        | Body::History(HistoryRecord::HistoryCut(_))
        | Body::Session(SessionRecord::Away { .. })
        | Body::Webhook(WebhookRecord::Invoked(_) | WebhookRecord::Notified { .. })
        | Body::Ack(AckRecord::Acked { .. } | AckRecord::RetrySuppressed { .. })
        | Body::NotificationsSent(_) | Body::Session(SessionRecord::GroupState { .. }) | Body::GroupStatesSent(_)
}

/// A new message, or the retry of a recent one.
#[derive(Debug, Clone, Copy)]
pub enum Publish {
    /// To this group, and with a message id or without.
    New(&'static str, bool),
    Retry(Index),
}

/// Where a new subscription starts.
#[derive(Debug, Clone, Copy)]
pub enum Start {
    New,
    First,
    After(Index),
}

#[derive(Debug, Clone)]
pub enum Step {
    /// Sends a message, optionally with a request id, and with a recent epoch of the producer.
    Send(Publish, bool, Option<Index>),
    /// Sends messages, and optionally settles a recent delivery. The flag adds a request id.
    Transact(Vec<Publish>, Option<(Index, Outcome)>, bool),
    /// Starts a new epoch of the producer, or removes it.
    Fence(bool),
    /// Creates or changes a subscription. The bits choose its settings.
    Put(&'static str, u8, Start),
    /// Pauses or resumes a subscription, if its settings are still the same.
    Toggle(&'static str),
    Delete(&'static str),
    Pull(&'static str, u32),
    /// Pulls a job, and settles it at once.
    Work(&'static str, Outcome),
    /// Replays one dead letter, or all.
    Replay(&'static str, Option<Index>),
    Purge(&'static str, MessageState),
    /// Purges the waiting jobs of a group.
    PurgeGroup(&'static str, &'static str),
    /// Loses a page of `q`, and gives up its jobs.
    LosePage(Index),
    /// Appends the next part to a stream of the application, optionally as the answer to a recent delivery. The flag
    /// ends the stream.
    Append(Option<Index>, bool),
    Cancel(u32),
    /// Opens a session with a token of this age, and makes it do the things that the bits choose.
    Session(u64, u8),
    Revoke(&'static str, u64),
    DeleteHistory(&'static str),
    /// Sets the rules that the bits choose.
    Configure(u8),
    WaitSeconds(u64),
    /// Copies the backlogs into pages, and raises the log start.
    Page,
    Checkpoint,
    /// Restarts after this downtime in seconds.
    Restart(u64),
    /// Stores the oldest pending append twice.
    RepeatAppend,
}

/// Returns steps, each with a flag that is false if the next one races with it.
pub fn steps() -> impl Strategy<Value = Vec<(Step, bool)>> {
    let names = || select(NAMES.to_vec());
    let groups = || select(vec!["g", "g", "h"]);
    let index = any::<Index>;
    let rarely = || prop::bool::weighted(0.25);
    let outcome = || {
        let deaths = [Outcome::DeadLetter, Outcome::DeadLetter, Outcome::Complete];
        select([&Outcome::ALL[..], &deaths].concat())
    };
    let publish = || {
        prop_oneof![
            2 => (groups(), any::<bool>()).prop_map(|(to, has_id)| Publish::New(to, has_id)),
            1 => index().prop_map(Publish::Retry),
        ]
    };
    let start = prop_oneof![
        Just(Start::New),
        Just(Start::First),
        index().prop_map(Start::After)
    ];
    let step = prop_oneof![
        16 => (publish(), rarely(), option::weighted(0.4, index()))
            .prop_map(|(message, has_id, epoch)| Step::Send(message, has_id, epoch)),
        12 => (vec(publish(), 0..3), option::weighted(0.7, (index(), outcome())), rarely())
            .prop_map(|(messages, settled, has_id)| Step::Transact(messages, settled, has_id)),
        3 => rarely().prop_map(Step::Fence),
        5 => (names(), any::<u8>(), start).prop_map(|(name, bits, start)| Step::Put(name, bits, start)),
        1 => names().prop_map(Step::Toggle),
        1 => names().prop_map(Step::Delete),
        8 => (names(), 1..4_u32).prop_map(|(name, count)| Step::Pull(name, count)),
        14 => (names(), outcome()).prop_map(|(name, outcome)| Step::Work(name, outcome)),
        9 => (names(), option::of(index())).prop_map(|(name, pick)| Step::Replay(name, pick)),
        2 => (names(), select(MessageState::ALL.to_vec())).prop_map(|(name, state)| Step::Purge(name, state)),
        1 => (names(), groups()).prop_map(|(name, to)| Step::PurgeGroup(name, to)),
        1 => index().prop_map(Step::LosePage),
        4 => (option::of(index()), any::<bool>()).prop_map(|(job, is_last)| Step::Append(job, is_last)),
        1 => select(vec![0, 20]).prop_map(Step::Cancel),
        2 => (0..9_u64, any::<u8>()).prop_map(|(age, bits)| Step::Session(age, bits)),
        1 => (select(vec!["ann", "bob"]), 0..9_u64).prop_map(|(user, age)| Step::Revoke(user, age)),
        1 => groups().prop_map(Step::DeleteHistory),
        2 => any::<u8>().prop_map(Step::Configure),
        5 => (1..25_u64).prop_map(Step::WaitSeconds),
        4 => Just(Step::Page),
        1 => Just(Step::Checkpoint),
        1 => (0..40_u64).prop_map(Step::Restart),
        1 => Just(Step::RepeatAppend),
    ];
    vec((step, prop::bool::weighted(0.8)), 0..70)
}

/// A message as its publisher remembers it. Its text is its number.
#[derive(Debug, Clone, Copy)]
struct Sending {
    number: usize,
    group: &'static str,
    has_message_id: bool,
    has_request_id: bool,
}

impl Sending {
    fn to_sent(self) -> Sent {
        let text = self.number.to_string();
        let mut sent = item(self.group, &text).message;
        if self.has_message_id {
            sent.metadata = Metadata::new([(MESSAGE_ID_KEY, text.as_str())]).unwrap();
        }
        sent
    }
}

/// A hub, and what its application and workers remember.
pub struct StepRunner {
    pub world: World,
    /// The last checkpoint, with the offset before which the store may trim the log.
    pub checkpoint: (BTreeMap<String, (Offset, Bytes)>, Offset),
    /// The messages that can be retried.
    sendings: Vec<Sending>,
    epochs: Vec<ProducerEpoch>,
    jobs: Vec<Job>,
    stream_number: u64,
    next_part: u64,
}

fn is_set(bits: u8, index: u8) -> bool {
    bits & (1 << index) != 0
}

/// Picks one of the last few `values`.
fn recent<T: Clone>(values: &[T], pick: Index) -> Option<T> {
    let last = &values[values.len().saturating_sub(3)..];
    (!last.is_empty()).then(|| pick.get(last).clone())
}

fn rules(bits: u8) -> Rules {
    let mut rules = id_rules(
        if is_set(bits, 0) {
            ID_SECONDS_MIN
        } else {
            3_600
        },
        1_000,
    );
    rules.message_ids.take_if(|_| bits & 0b110 == 0b110);
    rules.history_bytes_max = 1 << 30;
    for (group, bit) in GROUPS.into_iter().zip(3..) {
        if !is_set(bits, bit) {
            rules.history.push(HistoryRule {
                groups: group.to_owned(),
                messages_max: 1_000,
                seconds: 36_000,
            });
        }
    }
    rules.log_retention = is_set(bits, 5).then_some(LogRetention {
        seconds: 3_600,
        bytes_max: 1 << 30,
    });
    rules
}

fn subscription_settings(subscription: &str, bits: u8) -> SubscriptionSettings {
    SubscriptionSettings {
        ordered: is_set(bits, 0),
        deliveries_max: if is_set(bits, 1) { 1 } else { 3 },
        delay_seconds: if bits & 0b1100 == 0b1100 { 5 } else { 0 },
        paused: bits & 0b111_0000 == 0b111_0000,
        retention_seconds: if subscription == "r" { 60 } else { 86_400 },
        ..over(if is_set(bits, 7) { "g" } else { "?" })
    }
}

impl StepRunner {
    /// Runs `steps` on a hub with history, message ids and the subscription `q`.
    pub fn new(is_ordered: bool, steps: &[(Step, bool)]) -> Self {
        let mut run = Self {
            world: World::with_rules(rules(0)),
            checkpoint: Default::default(),
            sendings: Vec::new(),
            epochs: Vec::new(),
            jobs: Vec::new(),
            stream_number: 0,
            next_part: 1,
        };
        let settings = subscription_settings("q", is_ordered.into());
        run.world.create("q", settings);
        for (step, is_awaited) in steps {
            run.apply(step);
            if *is_awaited {
                run.world.commit_all();
            }
        }
        run.world.commit_all();
        run
    }

    fn apply(&mut self, step: &Step) {
        match *step {
            Step::Send(publish, has_request_id, epoch) => self.send(publish, has_request_id, epoch),
            Step::Transact(ref messages, settled, has_request_id) => {
                self.transact(messages, settled, has_request_id);
            }
            Step::Fence(false) => self.epochs.extend(fence(&mut self.world)),
            Step::Fence(true) => self.append(Body::Producer(Producer {
                name_hash: 7,
                is_removed: true,
            })),
            Step::Put(subscription, bits, start) => self.put(subscription, bits, start),
            Step::Toggle(subscription) => self.toggle(subscription),
            Step::Delete(subscription) => {
                self.submit(Action::delete_subscription(name(subscription)));
            }
            Step::Pull(subscription, count) => drop(self.pull(subscription, count)),
            Step::Work(subscription, outcome) => {
                for job in self.pull(subscription, 1) {
                    self.submit(job.settle_because(outcome, "why"));
                }
            }
            Step::Replay(subscription, pick) => self.replay(subscription, pick),
            Step::Purge(subscription, state) => {
                self.submit(Action::purge(name(subscription), PurgeTarget::State(state)));
            }
            Step::PurgeGroup(subscription, to) => {
                self.submit(Action::purge(
                    name(subscription),
                    PurgeTarget::Group(group(to)),
                ));
            }
            Step::LosePage(pick) => self.lose_page(pick),
            Step::Append(job, is_last) => self.append_part(job, is_last),
            Step::Cancel(seconds) => self.submit(cancel_for(seconds)),
            Step::Session(issued_at, bits) => self.use_session(issued_at, bits),
            Step::Revoke(user, issued_before) => self.submit(revoke(user, issued_before)),
            Step::DeleteHistory(to) => {
                self.append(Body::History(HistoryRecord::HistoryDeleted(group(to))));
            }
            Step::Configure(bits) => {
                self.submit(self.world.hub.rules_status().configure(rules(bits)));
            }
            Step::WaitSeconds(seconds) => self.world.wait_ms(seconds * 1_000),
            Step::Page => self.page(),
            Step::Checkpoint => self.checkpoint(),
            Step::Restart(seconds) => self.restart(seconds * 1_000),
            Step::RepeatAppend => {
                let pending = self.world.appends.front().cloned();
                self.world
                    .log
                    .extend(pending.into_iter().flat_map(|it| it.1));
            }
        }
    }

    fn submit(&mut self, action: Action) {
        self.world.command(action);
    }

    fn append(&mut self, body: Body) {
        self.submit(Action::Append(body));
    }

    fn sending(&mut self, publish: Publish, has_request_id: bool) -> Sending {
        let (group, has_message_id) = match publish {
            Publish::New(group, has_message_id) => (group, has_message_id),
            Publish::Retry(pick) => match recent(&self.sendings, pick) {
                Some(sending) => return sending,
                None => ("g", true),
            },
        };
        let sending = Sending {
            number: self.world.next_id() as usize,
            group,
            has_message_id,
            has_request_id,
        };
        if has_message_id || has_request_id {
            self.sendings.push(sending);
        }
        sending
    }

    fn send(&mut self, publish: Publish, has_request_id: bool, epoch: Option<Index>) {
        let sending = self.sending(publish, has_request_id);
        let command = Command {
            id: CommandId(self.world.next_id()),
            idempotency_key: request_id(sending.number as u64).filter(|_| sending.has_request_id),
            producer: epoch.and_then(|pick| recent(&self.epochs, pick)),
            action: Action::send(sending.to_sent()),
        };
        self.world.handle(Input::Command(Box::new(command)));
    }

    fn transact(&mut self, all: &[Publish], settled: Option<(Index, Outcome)>, has_id: bool) {
        let mut items = Vec::new();
        for publish in all {
            let sending = self.sending(*publish, false);
            if !sending.has_request_id {
                let message = sending.to_sent();
                let no_echo = false;
                items.push(TransactionItem { message, no_echo });
            }
        }
        let mut settlements = Vec::new();
        if let Some((pick, outcome)) = settled {
            settlements.extend(recent(&self.jobs, pick).map(|job| job.settlement(outcome)));
        }
        if items.is_empty() && settlements.is_empty() {
            return;
        }
        let key = request_id(self.world.next_id()).filter(|_| has_id);
        let action = Action::transact(items, settlements);
        self.world.request(action, key);
    }

    fn put(&mut self, subscription: &str, bits: u8, start: Start) {
        let start = match start {
            Start::New => SubscriptionStart::New,
            Start::First => SubscriptionStart::First,
            Start::After(pick) => {
                SubscriptionStart::After(Offset(pick.index(self.world.log.len()) as u64))
            }
        };
        let settings = subscription_settings(subscription, bits);
        let put = if is_set(bits, 2) {
            Action::put_subscription_keeping_pause
        } else {
            Action::put_subscription
        };
        self.submit(put(name(subscription), settings, start));
    }

    fn toggle(&mut self, subscription: &str) {
        let Some(status) = self
            .world
            .hub
            .subscription(&name(subscription), self.world.now)
        else {
            return;
        };
        let mut new = status.settings.clone();
        new.paused = !new.paused;
        self.submit(Action::update_subscription(
            status.name,
            status.settings,
            new,
        ));
    }

    fn pull(&mut self, subscription: &str, count: u32) -> Vec<Job> {
        let id = self.world.start_pull(subscription, count);
        self.world.commit_all();
        self.world.handle(Input::CancelPull(id));
        self.world.commit_all();
        let Some(Ok(messages)) = self.world.pull_results.remove(&id) else {
            return Vec::new();
        };
        let jobs = Vec::from_iter(messages.into_iter().map(|(message, _)| Job(message)));
        self.jobs.extend(jobs.clone());
        jobs
    }

    fn replay(&mut self, subscription: &str, pick: Option<Index>) {
        let (name, from) = (name(subscription), MessageRef::default());
        let backlogs = self.world.hub.backlogs();
        let Ok(listing) = backlogs.list_for_replay(&name, from, self.world.log_end(), None) else {
            return;
        };
        let list = self.world.finish(listing).unwrap();
        let chosen = pick.and_then(|pick| recent(&keys(&list.messages), pick));
        let chosen = chosen.map(|key| BTreeSet::from([key]));
        if let Some(action) = list.to_replay(chosen.as_ref()) {
            self.submit(action);
        }
    }

    fn lose_page(&mut self, pick: Index) {
        self.world.commit_all();
        let stored = self.world.hub.state.to_checkpoint().subscriptions;
        let all = stored.into_iter().flat_map(|stored| stored.all);
        let own = all.filter(|subscription| subscription.name == name("q"));
        let extents = own.flat_map(|subscription| subscription.backlog.extents);
        let paged = Vec::from_iter(extents.map(|it| it.id).filter(|id| id.page.is_some()));
        let Some(extent) = recent(&paged, pick) else {
            return;
        };
        let page = extent.page.unwrap();
        self.world.store.borrow_mut().pages.remove(&page);
        let checked = Checked {
            subscription: name("q"),
            extents: vec![extent],
            is_lost: true,
        };
        let record = SubscriptionRecord::Checked(Box::new(checked));
        self.append(Body::Subscription(record));
        self.world.commit_all();
        self.world.give_up();
    }

    fn append_part(&mut self, job: Option<Index>, is_last: bool) {
        self.world.commit_all();
        let request = if is_last { last_parts } else { parts };
        let mut request = request(self.next_part, "part");
        if self.stream_number % 2 == 1 {
            request = named(&self.stream_number.to_string(), request);
        }
        if let Some(job) = job.and_then(|pick| recent(&self.jobs, pick)) {
            request = job.answer(request);
        }
        let mut is_open = false;
        while let Ok(AppendStep::Execute { action, expected }) =
            self.world.hub.plan_append(&request, self.world.now)
        {
            is_open = self.world.execute(action).is_ok();
            if !is_open || expected.is_some() {
                break;
            }
        }
        self.next_part += 1;
        if is_last || !is_open {
            self.stream_number += 1;
            self.next_part = 1;
        }
    }

    fn use_session(&mut self, issued_at: u64, bits: u8) {
        let number = self.world.next_id().to_string();
        let roles = [SEND, "webpubsub.joinLeaveGroup"];
        let session = session_with(&number, token(issued_at, &roles));
        let Ok(client) = self.world.try_open(session) else {
            return;
        };
        if is_set(bits, 0) {
            self.world.round_trip(&client, join(1, "g"));
            self.world.round_trip(&client, leave(2, "g"));
        }
        if is_set(bits, 1) {
            self.world
                .change_rule(&number, Permission::SendToGroup, "x", true);
            self.world
                .change_rule(&number, Permission::SendToGroup, "x", false);
            self.submit(Action::Add {
                selection: Selection::unfiltered(Audience::All),
                groups: vec![group("x")],
                rewind: None,
            });
            self.submit(Action::remove(to_group("x"), Vec::new()));
        }
        if is_set(bits, 2) {
            self.world.round_trip(&client, user_event(3, "event"));
            while !self.world.calls.is_empty() {
                self.world.reply_to_call("reply");
            }
            let refusal = Body::Command(CommandRecord::Refused(CommandRefusal::UnknownUser));
            let key = request_id(self.world.next_id());
            self.world.request(Action::Append(refusal), key);
        }
        if is_set(bits, 3) {
            self.world.send(&client, [start("s"), part("s", 1, "part")]);
        }
        if is_set(bits, 3) && is_set(bits, 4) {
            self.world.send(&client, [end("s")]);
        }
        if is_set(bits, 5) {
            self.submit(revoke("ann", issued_at + 1));
        }
        self.world
            .send(&client, [publish_with_id(4, &number, &number)]);
        if is_set(bits, 6) {
            self.submit(Action::Close {
                selection: Selection::unfiltered(Audience::All),
                reason: String::new(),
            });
        } else if is_set(bits, 7) {
            self.world.close_normally(&client);
        }
    }

    fn page(&mut self) {
        self.world.commit_all();
        self.world.allow_trim();
        self.world.commit_all();
        self.world.raise_log_start();
    }

    fn checkpoint(&mut self) {
        self.world.commit_all();
        self.world.write_checkpoint();
        self.checkpoint = (self.world.checkpoint.clone(), self.world.log_end());
    }

    /// Pending appends are lost.
    fn restart(&mut self, downtime_ms: u64) {
        let world = &mut self.world;
        world.start();
        world.now = world.now.plus_ms(downtime_ms);
        let booted = Hub::booted_record_after(world.boot_id(), world.now, false, downtime_ms, None);
        world.log.push(Arc::new(booted));
        world.apply();
        world.handle(Input::SetEpoch(LogEpoch(0)));
    }
}

/// Returns a request id that outlasts a run.
fn request_id(number: u64) -> Option<IdempotencyKey> {
    Some(IdempotencyKey {
        window_seconds: 36_000,
        ..request_key(number.into())?
    })
}
