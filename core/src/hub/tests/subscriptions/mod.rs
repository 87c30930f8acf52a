//! Durable subscriptions. This file has the helpers, and the tests of settings and limits.

mod answers;
mod backlog;
mod catching_up;
mod crowding;
mod dead_letters;
mod delays;
mod export;
mod failing_jobs;
mod group_purges;
mod held_pages;
mod imports;
mod leases;
mod loss;
mod lost_record;
mod model;
mod operators;
mod order;
mod pages;
mod pauses;
mod positions;
mod races;
mod rates;
mod repair;
mod restarts;
mod rights;
mod saved;
mod silence;
mod turns;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use super::cluster::{A, B, Cluster};
use super::harness::*;
use crate::hub::output::CommandResult;
use crate::hub::{
    Action, CommandError, CommandId, CommandOutcome, Input, ListError, ListedMessage, Listing,
    MessageList, PullRequest, SUBSCRIPTIONS_MAX, SettingsError, SubscriptionStatus, WORKERS_MAX,
};
use crate::log::{
    Body, BootId, DeliveryId, MessageKey, MessageRecord, MessageRef, MessageState, Offset,
    Producer, ProducerEpoch, Proposer, PurgeTarget, Record, Selection, Sent, Settlement,
    SettlementError, SubscriptionError, SubscriptionRecord, SubscriptionSettings,
    SubscriptionStart, TransactionItem, WorkerChange,
};
use crate::session::Principal;
use crate::wire::{ConnectionId, Message, Metadata, Outcome, SubscriptionName};

const KIB: usize = 1 << 10;
const CREATED: CommandResult = Ok(CommandOutcome::Created {
    is_duplicate: false,
});
const STALE: CommandResult = Err(CommandError::Subscription(SubscriptionError::Stale));
const ACK_WAIT_MS: u64 = 10_000;
const PULL_WAIT_MS: u64 = 5_000;

fn name(text: &str) -> SubscriptionName {
    SubscriptionName::new(text).unwrap()
}

/// Returns the settings of a subscription to one pattern, without backoff.
fn over(pattern: &str) -> SubscriptionSettings {
    SubscriptionSettings {
        groups: vec![pattern.to_owned()],
        ack_wait_seconds: ACK_WAIT_MS as u32 / 1_000,
        backoff_seconds: Vec::new(),
        ..SubscriptionSettings::default()
    }
}

fn put(subscription: &str, settings: SubscriptionSettings, start: SubscriptionStart) -> Action {
    Action::put_subscription(name(subscription), settings, start)
}

/// Returns a hub with the subscription `q`.
fn world_with(settings: SubscriptionSettings) -> World {
    let mut world = World::new();
    world.create("q", settings);
    world
}

/// Returns two gateways with the subscription `q`. `A` is the leader.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new(2);
    assert_eq!(
        cluster.execute(B, put("q", over("g"), SubscriptionStart::New)),
        CREATED
    );
    cluster
}

/// Starts a new epoch of the only producer.
pub(super) fn fence(world: &mut World) -> Option<ProducerEpoch> {
    let name_hash = 7;
    let result = world.execute(Action::Append(Body::Producer(Producer {
        name_hash,
        is_removed: false,
    })));
    let Ok(CommandOutcome::NewEpoch { serial, .. }) = result else {
        panic!("{result:?}")
    };
    Some(ProducerEpoch { name_hash, serial })
}

pub(super) fn subscription_summary(record: &SubscriptionRecord) -> String {
    match record {
        SubscriptionRecord::Changed(change) => format!("subscription {}", change.name),
        SubscriptionRecord::Worker(WorkerChange::Join { .. }) => "worker joined".to_owned(),
        SubscriptionRecord::Worker(WorkerChange::Silence { is_silent, .. }) => {
            format!("worker silent {is_silent}")
        }
        SubscriptionRecord::Worker(_) => "worker left".to_owned(),
        SubscriptionRecord::Assigned(assigned) => format!("assigned {}", assigned.messages.len()),
        SubscriptionRecord::Advanced(_) => "advanced".to_owned(),
        SubscriptionRecord::Sealed => "sealed".to_owned(),
        SubscriptionRecord::Paged(paged) => format!("paged {}", paged.pages.len()),
        SubscriptionRecord::Checked(_) => "checked".to_owned(),
        SubscriptionRecord::Replayed(replayed) => format!("replayed {}", replayed.messages.len()),
        SubscriptionRecord::Purged(_) => "purged".to_owned(),
    }
}

/// Returns a text that has `number`, followed by `bytes` spaces.
fn numbered(number: usize, bytes: usize) -> String {
    format!("{number}{}", " ".repeat(bytes))
}

fn number_of(job: &Job) -> usize {
    let mut digits = job.0.payload.bytes.split(|byte| *byte == b' ');
    String::from_utf8_lossy(digits.next().unwrap())
        .parse()
        .unwrap()
}

fn purge(state: MessageState) -> Action {
    Action::purge(name("q"), PurgeTarget::State(state))
}

fn purge_group(text: &str) -> Action {
    Action::purge(name("q"), PurgeTarget::Group(group(text)))
}

/// Returns the number of messages that a purge or a replay reports.
fn count_of(result: CommandResult) -> u64 {
    let Ok(CommandOutcome::Counted(count)) = result else {
        panic!("{result:?}")
    };
    count
}

/// Returns the text of each message.
fn texts(messages: &[ListedMessage]) -> Vec<String> {
    let jobs = messages
        .iter()
        .map(|listed| Job(listed.message.to_message()));
    jobs.map(|job| job.text().trim_end().to_owned()).collect()
}

fn keys(messages: &[ListedMessage]) -> Vec<MessageKey> {
    messages.iter().map(|listed| listed.message.key).collect()
}

/// A message that a worker has got.
#[derive(Debug, Clone)]
struct Job(Message);

impl Job {
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.payload.bytes).into_owned()
    }

    fn attempt(&self) -> u32 {
        self.0.delivery().unwrap().attempt
    }

    fn settlement(&self, outcome: Outcome) -> Settlement {
        let delivery = self.0.delivery().unwrap();
        let subscription = name(&delivery.subscription);
        let id = DeliveryId::parse(&delivery.id).unwrap();
        Settlement {
            subscription,
            delivery: id,
            outcome,
            delay_seconds: None,
            reason: None,
        }
    }

    fn key(&self) -> MessageKey {
        self.settlement(Outcome::Complete).delivery.key
    }

    fn settle_because(&self, outcome: Outcome, reason: &str) -> Action {
        let settlement = Settlement {
            reason: Some(reason.to_owned()),
            ..self.settlement(outcome)
        };
        Action::transact(Vec::new(), vec![settlement])
    }

    fn settle(&self, outcome: Outcome) -> Action {
        Action::transact(Vec::new(), vec![self.settlement(outcome)])
    }
}

fn settle_all(jobs: &[Job], outcome: Outcome) -> Action {
    let settlements = jobs.iter().map(|job| job.settlement(outcome));
    Action::transact(Vec::new(), settlements.collect())
}

/// Returns each job as `TEXT/ATTEMPT`.
fn summaries(jobs: &[Job]) -> Vec<String> {
    jobs.iter()
        .map(|job| format!("{}/{}", job.text(), job.attempt()))
        .collect()
}

fn item(to: &str, text: &str) -> TransactionItem {
    let Action::Append(Body::Message(MessageRecord::Sent(message))) =
        send_action(to_group(to), text)
    else {
        unreachable!()
    };
    TransactionItem {
        message,
        no_echo: false,
    }
}

impl Cluster {
    /// Lets the leader plan a delivery, and stores `action` of the other gateway before that.
    fn race_with_delivery(&mut self, action: Action) {
        self.execute(A, send_action(to_group("g"), "a")).unwrap();
        self[B].start_pull("q", 1);
        self.store_next_append(B);
        self.catch_up_all();
        self[B].command(action);
        self.store_next_append(B);
        assert_eq!(self.store_next_append(A), ["assigned 1"]);
        self.commit_all();
    }
}

impl World {
    fn create(&mut self, subscription: &str, settings: SubscriptionSettings) {
        assert_eq!(
            self.execute(put(subscription, settings, SubscriptionStart::New)),
            CREATED
        );
    }

    /// Replaces the settings of `q`.
    fn change(&mut self, settings: SubscriptionSettings) {
        self.execute(put("q", settings, SubscriptionStart::New))
            .unwrap();
    }

    fn publish_to(&mut self, to: &str, text: &str) {
        self.execute(send_action(to_group(to), text)).unwrap();
    }

    /// Publishes each number to `g` in a record of its own, padded with `bytes` spaces.
    fn publish_numbers(&mut self, numbers: Range<usize>, bytes: usize) {
        for number in numbers {
            self.publish_to("g", &numbered(number, bytes));
        }
    }

    /// Publishes this number of tiny messages to `g`, in few records.
    fn publish_many(&mut self, count: usize) {
        let items = vec![item("g", "0"); count];
        for chunk in items.chunks(100) {
            self.execute(Action::transact(chunk.to_vec(), Vec::new()))
                .unwrap();
        }
    }

    fn pull_request(&mut self, subscription: &str, messages_max: u32) -> PullRequest {
        PullRequest {
            id: CommandId(self.next_id()),
            subscription: name(subscription),
            messages_max,
            wait_ms: PULL_WAIT_MS,
            worker: None,
            producer: None,
        }
    }

    /// Starts a pull without storing any append.
    fn start_pull(&mut self, subscription: &str, messages_max: u32) -> CommandId {
        let request = self.pull_request(subscription, messages_max);
        self.submit_pull(request)
    }

    fn submit_pull(&mut self, request: PullRequest) -> CommandId {
        let id = request.id;
        self.handle(Input::Pull(Box::new(request)));
        id
    }

    /// Returns the messages of a pull, or `None` if it has not been answered.
    fn pulled(&mut self, id: CommandId) -> Option<Vec<Job>> {
        Some(
            self.pull_results
                .remove(&id)?
                .unwrap()
                .into_iter()
                .map(|(message, _)| Job(message))
                .collect(),
        )
    }

    /// Pulls the messages that are available now.
    fn pull(&mut self, subscription: &str, messages_max: u32) -> Vec<Job> {
        let id = self.start_pull(subscription, messages_max);
        self.commit_all();
        self.handle(Input::CancelPull(id));
        self.commit_all();
        self.pulled(id).expect("an answer")
    }

    fn pull_one(&mut self, subscription: &str) -> Job {
        self.pull(subscription, 1).pop().expect("a message")
    }

    /// Pulls and completes messages until none is left, and returns their numbers.
    fn drain(&mut self, subscription: &str) -> Vec<usize> {
        let mut numbers = Vec::new();
        loop {
            let jobs = self.pull(subscription, 100);
            if jobs.is_empty() {
                return numbers;
            }
            numbers.extend(jobs.iter().map(number_of));
            self.execute(settle_all(&jobs, Outcome::Complete)).unwrap();
        }
    }

    /// Pulls all messages of `q` and settles them with `deadLetter`.
    fn reject_all(&mut self) {
        loop {
            let jobs = self.pull("q", 100);
            if jobs.is_empty() {
                return;
            }
            self.execute(settle_all(&jobs, Outcome::DeadLetter))
                .unwrap();
        }
    }

    fn finish(&self, mut listing: Listing) -> Result<MessageList, ListError> {
        self.read(&mut listing.read, usize::MAX);
        listing.finish()
    }

    /// Returns the messages of `q` that are in `state`, in the steps that a limit of `count_max` causes.
    fn list_steps(
        &self,
        state: MessageState,
        count_max: usize,
    ) -> Result<Vec<Vec<ListedMessage>>, ListError> {
        let mut steps = Vec::new();
        let mut next = Some(MessageRef::default());
        while let Some(from) = next {
            let listing = self
                .hub
                .backlogs()
                .list_messages(&name("q"), state, from, count_max);
            let list = self.finish(listing.unwrap())?;
            next = list.next;
            steps.push(list.messages);
        }
        Ok(steps)
    }

    fn list(&self, state: MessageState) -> Vec<ListedMessage> {
        self.list_steps(state, 100).unwrap().concat()
    }

    /// Returns the actions that replay the dead letters of `q`: all, or those that have one of `keys`.
    fn plan_replay(&self, keys: Option<&BTreeSet<MessageKey>>) -> Vec<Action> {
        let mut actions = Vec::new();
        let mut next = Some(MessageRef::default());
        while let Some(from) = next {
            let listing =
                self.hub
                    .backlogs()
                    .list_for_replay(&name("q"), from, self.log_end(), keys);
            let list = self.finish(listing.unwrap()).unwrap();
            next = list.next;
            actions.extend(list.to_replay(keys));
        }
        actions
    }

    /// Executes the actions of `plan_replay`, and returns the number of replayed messages.
    fn replay(&mut self, keys: Option<&BTreeSet<MessageKey>>) -> u64 {
        let mut count = 0;
        for action in self.plan_replay(keys) {
            count += count_of(self.execute(action));
        }
        count
    }

    /// Reads all that `q` has stored, and returns the action that gives up what is unreadable.
    fn plan_give_up(&self) -> Action {
        let mut lost = Vec::new();
        let mut next = Some(MessageRef::default());
        while let Some(from) = next {
            let (mut read, after) = self.hub.backlogs().check_backlog(&name("q"), from).unwrap();
            self.read(&mut read, usize::MAX);
            lost.extend(read.losses());
            next = after;
        }
        Action::purge(name("q"), PurgeTarget::Lost(lost))
    }

    fn give_up(&mut self) -> u64 {
        count_of(self.execute(self.plan_give_up()))
    }

    fn pass_ms(&mut self, ms: u64) {
        self.wait_ms(ms);
        self.commit_all();
    }

    /// Returns a subscription's status, after checking that its counts balance.
    fn status(&self, subscription: &str) -> SubscriptionStatus {
        let status = self
            .hub
            .subscription(&name(subscription), self.now)
            .expect("a subscription");
        assert_eq!(status.imbalance(), 0, "{status:?}");
        status
    }

    /// Stores a record of another boot, without applying it.
    fn store_foreign(&mut self, body: Body) {
        let boot = BootId(u128::MAX - u128::from(self.next_id()));
        let (key, time) = Proposer::new(boot).next_key(self.now, None);
        self.log.push(Arc::new(Record {
            key,
            time,
            sequence_ack: None,
            producer: None,
            body,
            token: None,
            overtaken: Box::default(),
        }));
    }

    /// Makes a session a worker of `q`, without committing what follows from that.
    fn join_worker(&mut self, id: &str, credit: u32, bytes_max: u64) {
        let join = WorkerChange::Join {
            subscription: name("q"),
            connection_id: Some(ConnectionId::new(id)),
            credit,
            bytes_max,
            name: None,
        };
        self.store_foreign(Body::Subscription(SubscriptionRecord::Worker(join)));
        self.apply();
    }

    /// Makes a session a worker of `q`.
    fn add_worker(&mut self, id: &str, credit: u32, bytes_max: u64) {
        self.join_worker(id, credit, bytes_max);
        self.commit_all();
    }

    /// Returns the deliveries in a session's outbox.
    fn jobs_of(&self, client: &Client) -> Vec<Job> {
        let outbox = self.hub.sessions[self.hub.sessions.by_connection_id()[client.id.as_str()]]
            .outbox
            .lock();
        outbox
            .unacknowledged()
            .map(|(_, message)| Job(message.message().clone()))
            .collect()
    }
}

#[test]
fn settings_are_valid_up_to_their_limits() {
    type Change = fn(&mut SubscriptionSettings, u32);
    let ranges: [(Change, u32, u32); 7] = [
        (|settings, n| settings.ack_wait_seconds = n, 1, 43_200),
        (|settings, n| settings.deliveries_max = n, 1, 100),
        (|settings, n| settings.outstanding_max = n, 1, 1_000),
        (|settings, n| settings.retention_seconds = n, 60, 2_592_000),
        (
            |settings, n| settings.backoff_seconds = vec![1, n],
            0,
            43_200,
        ),
        (
            |settings, n| settings.backoff_seconds = vec![1; n as usize],
            0,
            100,
        ),
        (
            |settings, n| settings.groups = vec!["g".to_owned(); n as usize],
            1,
            10,
        ),
    ];
    for (change, min, max) in ranges {
        for number in min.checked_sub(1).into_iter().chain([min, max, max + 1]) {
            let mut settings = over("g");
            change(&mut settings, number);
            assert_eq!(
                settings.validate().is_ok(),
                (min..=max).contains(&number),
                "{settings:?}"
            );
        }
    }
    assert_eq!(over("a\\b").validate(), Err(SettingsError::Pattern(0)));
    assert_eq!(
        SubscriptionSettings {
            backlog_max: Some(0),
            ..over("g")
        }
        .validate(),
        Err(SettingsError::EmptyBacklog("backlogMax"))
    );
    let no_bytes = SubscriptionSettings {
        backlog_bytes_max: 0,
        ..over("g")
    };
    assert_eq!(
        no_bytes.validate(),
        Err(SettingsError::EmptyBacklog("backlogBytesMax"))
    );
}

#[test]
fn delivery_ids_and_keys_have_one_spelling() {
    let text = "00000000000000ab.17.2.40";
    assert_eq!(DeliveryId::parse(text).unwrap().to_string(), text);
    for bad in [
        "",
        "ab.17.2.40",
        "00000000000000AB.17.2.40",
        "00000000000000ab.17.2",
        "00000000000000ab.+17.2.40",
    ] {
        assert_eq!(DeliveryId::parse(bad), None, "{bad}");
    }
    assert_eq!(DeliveryId::parse(&format!("{text}.1")), None);
    assert_eq!(DeliveryId::parse("00000000000000ab.17.2.040"), None);
    let key = DeliveryId::parse(text).unwrap().key;
    assert_eq!(MessageKey::parse("00000000000000ab.17.2"), Some(key));
    assert_eq!(MessageKey::parse(text), None);
}

#[test]
fn a_transaction_settles_a_limited_number_of_distinct_leases() {
    let settlement = |lease, delay_seconds| {
        let delivery = DeliveryId::parse(&format!("0000000000000000.1.0.{lease}")).unwrap();
        Settlement {
            subscription: name("q"),
            delivery,
            outcome: Outcome::Abandon,
            delay_seconds,
            reason: Some("r".repeat(1_024)),
        }
    };
    let many: Vec<_> = (0..101)
        .map(|lease| settlement(lease, Some(43_200)))
        .collect();
    assert_eq!(Settlement::validate_all(&many[..100]), Ok(()));
    assert_eq!(
        Settlement::validate_all(&many),
        Err(SettlementError::TooMany)
    );
    assert_eq!(
        Settlement::validate_all(&[settlement(1, None), settlement(1, Some(1))]),
        Err(SettlementError::Repeated)
    );
    assert_eq!(
        Settlement::validate_all(&[settlement(1, Some(43_201))]),
        Err(SettlementError::DelayTooLong)
    );
    let verbose = Settlement {
        reason: Some("é".repeat(512) + "r"),
        ..settlement(1, None)
    };
    assert_eq!(
        Settlement::validate_all(&[verbose]),
        Err(SettlementError::ReasonTooLong)
    );
}

#[test]
fn a_put_replaces_all_settings_but_the_groups_and_keeps_the_messages() {
    let mut world = world_with(over("g"));
    world.publish_to("g", "a");
    let changed = SubscriptionSettings {
        outstanding_max: 7,
        ..over("g")
    };
    assert_eq!(
        world.execute(put(
            "q",
            changed.clone(),
            SubscriptionStart::After(Offset(0))
        )),
        Ok(CommandOutcome::Executed)
    );
    assert_eq!(
        world.execute(put("q", over("h"), SubscriptionStart::New)),
        Err(SubscriptionError::GroupsChanged.into())
    );
    assert_eq!(world.status("q").settings, changed);
    assert_eq!(summaries(&world.pull("q", 9)), ["a/1"]);
}

#[test]
fn the_retry_of_a_creation_is_told_that_it_created_the_subscription() {
    let mut world = World::new();
    for is_duplicate in [false, true] {
        let result = world.execute_with(
            put("q", over("g"), SubscriptionStart::New),
            request_key(1),
            None,
        );
        assert_eq!(result, Ok(CommandOutcome::Created { is_duplicate }));
    }
}

#[test]
fn a_subscription_takes_the_whole_group_messages_that_match_any_of_its_patterns() {
    let groups = ["jobs.*", "jobs.a", "**.urgent", "é?"]
        .map(str::to_owned)
        .to_vec();
    let mut world = world_with(SubscriptionSettings {
        groups,
        ..over("g")
    });
    world.create("other", over("jobs.a"));
    for to in ["jobs.a", "jobs.a.b", "jobs", "x.y.urgent", "éé", "è"] {
        world.publish_to(to, to);
    }
    let excluding = Selection {
        excluded: vec![ConnectionId::new("c")],
        ..to_group("jobs.a")
    };
    world.execute(send_action(excluding, "for some")).unwrap();
    let short_lived = Sent {
        ttl_seconds: 1,
        ..item("jobs.b", "ttl").message
    };
    world.execute(Action::send(short_lived)).unwrap();
    let alice = world.open("alice");
    world.round_trip(&alice, without_echo(publish(1, "jobs.c", "no echo")));
    world.round_trip(
        &alice,
        transaction(2, &[("jobs.d", "t1"), ("z", "t2"), ("jobs.d", "t3")], None),
    );
    world.pass_ms(2_000);
    let expected = [
        "jobs.a/1",
        "x.y.urgent/1",
        "éé/1",
        "for some/1",
        "ttl/1",
        "no echo/1",
        "t1/1",
        "t3/1",
    ];
    assert_eq!(summaries(&world.pull("q", 100)), expected);
    world
        .execute(Action::delete_subscription(name("q")))
        .unwrap();
    world.publish_to("jobs.a", "later");
    assert_eq!(
        summaries(&world.pull("other", 100)),
        ["jobs.a/1", "for some/1", "later/1"]
    );
}

#[test]
fn a_hub_has_a_limited_number_of_subscriptions_and_lists_them_by_name() {
    let mut world = World::new();
    let small = || SubscriptionSettings {
        outstanding_max: 1,
        ..over("g")
    };
    (0..SUBSCRIPTIONS_MAX)
        .rev()
        .for_each(|number| world.create(&format!("q{number:04}"), small()));
    let result = world.execute(put("more", small(), SubscriptionStart::New));
    assert_eq!(result, Err(SubscriptionError::TooManySubscriptions.into()));
    assert_eq!(
        world.execute(put("q0000", over("g"), SubscriptionStart::New)),
        Ok(CommandOutcome::Executed)
    );
    let page = world.hub.subscriptions(Some(&name("q0007")), 2, world.now);
    assert_eq!(
        page.into_iter()
            .map(|status| status.name)
            .collect::<Vec<_>>(),
        [name("q0008"), name("q0009")]
    );
}

#[test]
fn a_subscription_has_a_limited_number_of_workers() {
    let mut world = world_with(over("g"));
    (0..WORKERS_MAX).for_each(|number| world.add_worker(&format!("c{number}"), 1, 0));
    let pull = world.start_pull("q", 1);
    world.commit_all();
    assert_eq!(
        world.pull_results[&pull],
        Err(SubscriptionError::TooManyWorkers.into())
    );
    world.add_worker("c0", 5, 0);
    let workers = world
        .hub
        .subscription_details(&name("q"), world.now)
        .unwrap()
        .workers;
    assert_eq!(
        (workers.len(), workers[WORKERS_MAX - 1].credit),
        (WORKERS_MAX, 5),
        "it replaces its own worker"
    );
}

#[test]
fn a_subscription_is_lasting_state_and_is_charged_to_memory_until_it_is_deleted() {
    let mut world = world_with(over("g"));
    let reserved = world.budget.hub_state().used();
    assert!(reserved > 100 * 100 && world.hub.has_lasting_state(world.now));
    world.publish_to("g", &"x".repeat(50_000));
    assert!(
        world.budget.hub_state().used() > reserved + 50_000,
        "the buffer counts"
    );

    let pool = world.budget.hub_state();
    let filler = pool.charge(world.budget.application(), pool.capacity());
    assert_eq!(
        world.execute(put("r", over("g"), SubscriptionStart::New)),
        Err(CommandError::Unavailable)
    );
    let job = world.pull_one("q");
    world
        .execute(job.settle(Outcome::Complete))
        .expect("freeing memory needs none");
    world
        .execute(Action::delete_subscription(name("q")))
        .unwrap();
    drop(filler);
    assert_eq!(
        (world.budget.hub_state().used(), world.hub.log_start()),
        (0, None)
    );
    assert!(!world.hub.has_lasting_state(world.now) && world.hub.is_idle());
}
