//! Durable subscriptions. This file has the helpers, and the tests of settings and limits.

mod backlog;
mod dead_letters;
mod leases;
mod model;
mod races;
mod restarts;

use std::sync::Arc;

use super::harness::*;
use crate::hub::{
    Action, CommandError, CommandId, CommandOutcome, CommandResult, Input, PullRequest,
    SUBSCRIPTIONS_MAX, SettingsError, SubscriptionStatus, WORKERS_MAX,
};
use crate::log::{
    Body, BootId, DeliveryId, MessageRecord, Offset, Proposer, Record, Selection, Sent, Settlement,
    SettlementError, SubscriptionError, SubscriptionRecord, SubscriptionSettings,
    SubscriptionStart, TransactionItem, WorkerChange,
};
use crate::wire::{ConnectionId, Message, Metadata, Outcome, SubscriptionName};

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

/// Like `over("g")`, with the dead letter group `dead`.
fn with_dead_letters() -> SubscriptionSettings {
    SubscriptionSettings {
        dead_letter_group: Some(group("dead")),
        ..over("g")
    }
}

fn put(subscription: &str, settings: SubscriptionSettings, start: SubscriptionStart) -> Action {
    Action::put_subscription(name(subscription), settings, start)
}

/// Returns a hub with the subscription `q`. If that has a dead letter group, `dead` subscribes to it.
fn world_with(settings: SubscriptionSettings) -> World {
    let mut world = World::new();
    if settings.dead_letter_group.is_some() {
        world.create("dead", over("dead"));
    }
    world.create("q", settings);
    world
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
        }
    }

    fn settle(&self, outcome: Outcome) -> Action {
        Action::transact(Vec::new(), vec![self.settlement(outcome)])
    }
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

impl World {
    fn create(&mut self, subscription: &str, settings: SubscriptionSettings) {
        assert_eq!(
            self.execute(put(subscription, settings, SubscriptionStart::New)),
            CREATED
        );
    }

    fn publish_to(&mut self, to: &str, text: &str) {
        self.execute(send_action(to_group(to), text)).unwrap();
    }

    /// Starts a pull without storing any append.
    fn start_pull(&mut self, subscription: &str, messages_max: u32) -> CommandId {
        let id = CommandId(self.next_id());
        let request = PullRequest {
            id,
            subscription: name(subscription),
            messages_max,
            wait_ms: PULL_WAIT_MS,
        };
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

    fn pass_ms(&mut self, ms: u64) {
        self.wait_ms(ms);
        self.commit_all();
    }

    /// Returns a subscription's status, after checking that its counts balance.
    fn status(&self, subscription: &str) -> SubscriptionStatus {
        let status = self
            .hub
            .subscription(&name(subscription))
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
        }));
    }

    /// Makes a session a worker of `q`.
    fn add_worker(&mut self, id: &str, credit: u32, bytes_max: u64) {
        let connection_id = Some(ConnectionId::new(id));
        self.store_foreign(Body::Subscription(SubscriptionRecord::Worker(
            WorkerChange::Join {
                subscription: name("q"),
                connection_id,
                credit,
                bytes_max,
            },
        )));
        self.apply();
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
        Err(SettingsError::EmptyBacklog)
    );
    let looping = SubscriptionSettings {
        groups: vec!["g".to_owned(), "d*".to_owned()],
        ..with_dead_letters()
    };
    assert_eq!(looping.validate(), Err(SettingsError::DeadLetterLoop));
}

#[test]
fn delivery_ids_have_one_spelling() {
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
    let result = world.execute(put("q", with_dead_letters(), SubscriptionStart::New));
    assert_eq!(result, Err(SubscriptionError::DeadLettersNotKept.into()));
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
        ["jobs.a/1", "later/1"]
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
    let page = world.hub.subscriptions(Some(&name("q0007")), 2);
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
    let workers = world.hub.subscription_details(&name("q")).unwrap().workers;
    assert_eq!(
        (workers.len(), workers[WORKERS_MAX - 1].credit),
        (WORKERS_MAX, 5),
        "it replaces its own worker"
    );
}

#[test]
fn a_subscription_is_lasting_state_and_is_charged_to_memory_until_it_is_deleted() {
    let mut world = world_with(over("g"));
    let reserved = world.budget.hub_state_bytes();
    assert!(reserved > 100 * 100 && world.hub.has_lasting_state(world.now));
    world.publish_to("g", &"x".repeat(50_000));
    assert!(
        world.budget.hub_state_bytes() > reserved + 50_000,
        "the buffer counts"
    );

    let filler = world.budget.hub_state_bytes_max() as isize;
    world.budget.adjust_hub_state_bytes(filler);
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
    world.budget.adjust_hub_state_bytes(-filler);
    assert_eq!(
        (world.budget.hub_state_bytes(), world.hub.log_start()),
        (0, None)
    );
    assert!(!world.hub.has_lasting_state(world.now) && world.hub.is_idle());
}

#[test]
fn a_dead_letter_keeps_its_content_and_says_where_it_came_from() {
    let mut world = world_with(SubscriptionSettings {
        groups: vec!["g*".to_owned()],
        ..with_dead_letters()
    });
    let full: Vec<_> = (0..8)
        .map(|number| (format!("k{number}"), "v".repeat(1_022)))
        .collect();
    let own = Metadata::new([("attempts", "old"), ("k", "v")]).unwrap();
    let full = Metadata::new(full).unwrap();
    for metadata in [own, full.clone()] {
        world
            .execute(Action::send(Sent {
                metadata,
                ..item("gé%", "a").message
            }))
            .unwrap();
    }
    let alice = world.open_with(new_session_with_user(
        "alice",
        crate::wire::Subprotocol::JsonReliable,
        "ada",
    ));
    world.round_trip(&alice, publish(1, "g", "b"));
    let jobs = world.pull("q", 3);
    let settlements = jobs
        .iter()
        .map(|job| job.settlement(Outcome::DeadLetter))
        .collect();
    world
        .execute(Action::transact(Vec::new(), settlements))
        .unwrap();

    let letters = world.pull("dead", 9);
    assert_eq!(summaries(&letters), ["a/1", "a/1", "b/1"]);
    let position = format!("0000000000000000.{}", jobs[0].0.revision.unwrap());
    let expected = [
        ("attempts", "1"),
        ("k", "v"),
        ("position", &position),
        ("reason", "deadLetter"),
        ("source-group", "g%C3%A9%25"),
        ("subscription", "q"),
    ];
    assert_eq!(letters[0].0.metadata.iter().collect::<Vec<_>>(), expected);
    assert_eq!(letters[1].0.metadata.len(), full.len() + 5);
    let has_user = |job: &Job| {
        matches!(
            job.0.sender,
            crate::wire::Sender::Group {
                user_id: Some(_),
                ..
            }
        )
    };
    assert_eq!(
        letters.iter().map(has_user).collect::<Vec<_>>(),
        [false, false, true]
    );
    assert_eq!(world.status("q").counts.dead_lettered, 3);
}

#[test]
fn a_dead_letter_that_nothing_would_store_counts_as_skipped() {
    let mut world = world_with(with_dead_letters());
    world
        .execute(Action::delete_subscription(name("dead")))
        .unwrap();
    world.publish_to("g", "a");
    let job = world.pull_one("q");
    world.execute(job.settle(Outcome::DeadLetter)).unwrap();
    let status = world.status("q");
    assert_eq!(
        (
            status.counts.dead_lettered,
            status.counts.skipped,
            status.outstanding
        ),
        (0, 1, 0)
    );
}
