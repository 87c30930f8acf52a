//! Backlogs: reading the log, keeping it from being trimmed, and the limit on its size.

use super::*;
use crate::hub::SCANS_MAX;
use crate::log::{
    BacklogPolicy, FailureCertainty, HistoryRecord, LogRetention, Rules, SubscriptionChange,
    SubscriptionRecord,
};

const KIB: usize = 1 << 10;

/// Returns a text of `bytes` that starts with `number`.
fn numbered(number: usize, bytes: usize) -> String {
    format!("{number} {}", "x".repeat(bytes))
}

fn number_of(job: &Job) -> usize {
    job.text().split(' ').next().unwrap().parse().unwrap()
}

/// Pulls and completes messages until none is left, and returns their numbers.
fn drain(world: &mut World, subscription: &str) -> Vec<usize> {
    let mut numbers = Vec::new();
    loop {
        let jobs = world.pull(subscription, 100);
        if jobs.is_empty() {
            return numbers;
        }
        numbers.extend(jobs.iter().map(number_of));
        let settlements = jobs
            .iter()
            .map(|job| job.settlement(Outcome::Complete))
            .collect();
        world
            .execute(Action::transact(Vec::new(), settlements))
            .unwrap();
    }
}

#[test]
fn a_backlog_takes_bounded_memory_and_is_delivered_in_order_in_records_of_bounded_size() {
    let mut world = world_with(over("g"));
    for number in 0..300 {
        world.publish_to(
            "g",
            &numbered(number, if number == 150 { 2_048 * KIB } else { 20 * KIB }),
        );
        world.publish_to("other", &numbered(0, 20 * KIB));
    }
    assert!(world.budget.hub_state_bytes() < 1_100 * KIB);
    assert_eq!(world.status("q").waiting, 300);
    assert_eq!(drain(&mut world, "q"), (0..300).collect::<Vec<_>>());
    for record in &world.log {
        if let Body::Subscription(SubscriptionRecord::Assigned(assigned)) = &record.body {
            assert!(assigned.messages.len() == 1 || record.encode().len() < 257 * KIB);
        }
    }
}

#[test]
fn a_scan_leaves_out_records_that_the_fold_has_ignored() {
    let mut world = world_with(over("g"));
    world.publish_to("g", "0");
    let job = world.pull_one("q");
    world.execute(job.settle(Outcome::Complete)).unwrap();
    world.command(send_action(to_group("g"), "1"));
    let (_, records) = world.store();
    world.log.extend(records);
    let stale = Action::transact(
        vec![item("g", "7")],
        vec![job.settlement(Outcome::Complete)],
    );
    assert_eq!(world.execute(stale), STALE);
    world.publish_to("g", "2");
    world.restart_from_checkpoint();
    assert_eq!(drain(&mut world, "q"), [1, 2]);
}

#[test]
fn a_scan_that_fails_is_continued_after_a_pause() {
    let mut world = world_with(over("g"));
    let alice = world.open("alice");
    (0..5).for_each(|number| world.publish_to("g", &numbered(number, 1)));
    world.restart();
    world.commit_all();
    let connection_id = Some(alice.id.clone());
    world.store_foreign(Body::Subscription(SubscriptionRecord::Worker(
        WorkerChange::Join {
            subscription: name("q"),
            connection_id,
            credit: 9,
            bytes_max: 99,
        },
    )));
    world.apply();
    for records in [0, 2, 1] {
        world.scan_at_most(records);
        assert!(world.scans.is_empty());
        world.wait_ms(100);
        while !world.appends.is_empty() {
            world.store();
            world.apply();
        }
    }
    assert_eq!(world.jobs_of(&alice).len(), 3);
    world.commit_all();
    assert_eq!(
        world
            .jobs_of(&alice)
            .iter()
            .map(number_of)
            .collect::<Vec<_>>(),
        [0, 1, 2, 3, 4]
    );
}

#[test]
fn workers_that_catch_up_during_a_steady_flow_stop_reading_the_log() {
    let mut world = world_with(over("g"));
    let alice = world.open("alice");
    world.publish_to("g", "0");
    world.restart();
    let connection_id = Some(alice.id.clone());
    world.store_foreign(Body::Subscription(SubscriptionRecord::Worker(
        WorkerChange::Join {
            subscription: name("q"),
            connection_id,
            credit: 99,
            bytes_max: 999,
        },
    )));
    world.apply();
    let mut scans = 0;
    for number in 1..20 {
        world.command(send_action(to_group("g"), &number.to_string()));
        while !world.appends.is_empty() {
            world.store();
            world.apply();
        }
        if !world.scans.is_empty() {
            scans += 1;
            world.scan_at_most(usize::MAX);
        }
    }
    assert!(scans <= 2, "{scans}");
    assert_eq!(
        world
            .jobs_of(&alice)
            .iter()
            .map(number_of)
            .collect::<Vec<_>>(),
        (0..20).collect::<Vec<_>>()
    );
}

#[test]
fn subscriptions_take_turns_to_scan() {
    let mut world = World::new();
    let names: Vec<_> = (0..3 * SCANS_MAX)
        .map(|number| format!("q{number}"))
        .collect();
    names
        .iter()
        .for_each(|subscription| world.create(subscription, over("g")));
    world.publish_to("g", "7");
    world.restart();
    let pulls: Vec<_> = names
        .iter()
        .map(|subscription| world.start_pull(subscription, 1))
        .collect();
    assert_eq!(world.scans.len(), SCANS_MAX);
    world.commit_all();
    assert!(
        pulls
            .into_iter()
            .all(|pull| world.pulled(pull).is_some_and(|jobs| jobs.len() == 1))
    );
}

#[test]
fn the_log_start_follows_the_oldest_needed_message_with_or_without_log_retention() {
    for log_retention in [
        None,
        Some(LogRetention {
            seconds: 1,
            bytes_max: 1 << 20,
        }),
    ] {
        let mut world = world_with(SubscriptionSettings {
            ack_wait_seconds: 3_600,
            ..over("g")
        });
        world.configure(Rules {
            log_retention,
            ..Rules::default()
        });
        let mut offsets = Vec::new();
        for number in 0..3 {
            world.pass_ms(60_000);
            offsets.push(Offset(world.log.len() as u64));
            world.publish_to("g", &number.to_string());
            (0..40).for_each(|_| world.publish_to("other", &numbered(0, 30 * KIB)));
        }
        let jobs = world.pull("q", 2);
        world.execute(jobs[1].settle(Outcome::Complete)).unwrap();
        world.store_foreign(Body::History(HistoryRecord::LogStart(Offset(u64::MAX))));
        world.apply();
        world.pass_ms(60_000);
        assert_eq!(world.hub.log_start(), Some(offsets[0]));
        assert!(world.status("q").backlog_bytes > 3_600 * KIB as u64);

        world.execute(jobs[0].settle(Outcome::Complete)).unwrap();
        world.pass_ms(5_000);
        let start = world.hub.log_start().unwrap();
        assert!(
            offsets[1] < start && start <= offsets[2],
            "{start:?} {offsets:?}"
        );
        assert_eq!(drain(&mut world, "q"), [2]);

        (0..3).for_each(|_| world.pass_ms(5_000));
        assert_eq!(
            (world.hub.retained_bytes(), world.status("q").backlog_bytes),
            (0, 0)
        );
        assert_eq!(
            world
                .hub
                .poll_timeout()
                .filter(|time| *time < world.now.plus_ms(60_000)),
            None,
            "it is idle"
        );
    }
}

#[test]
fn a_subscription_can_start_in_the_retained_log() {
    let mut world = World::new();
    let log_retention = Some(LogRetention {
        seconds: 3_600,
        bytes_max: 1 << 30,
    });
    world.configure(Rules {
        log_retention,
        ..Rules::default()
    });
    let first = Offset(world.log.len() as u64);
    (0..3).for_each(|number| world.publish_to("g", &number.to_string()));
    (0..10).for_each(|_| world.publish_to("other", &numbered(0, 1_024 * KIB)));
    let after = |offset| SubscriptionStart::After(Offset(offset));
    for offset in [first.0 - 2, world.log.len() as u64 + 1, u64::MAX] {
        assert_eq!(
            world.execute(put("q", over("g"), after(offset))),
            Err(SubscriptionError::Compacted.into())
        );
    }
    let starts = [
        ("first", SubscriptionStart::First),
        ("oldest", after(first.0 - 1)),
        ("after", after(first.0)),
    ];
    for (subscription, start) in starts {
        assert_eq!(world.execute(put(subscription, over("g"), start)), CREATED);
    }
    world
        .execute(put("none", over("h"), SubscriptionStart::First))
        .unwrap();
    world.publish_to("g", "3");
    assert_eq!(
        world.status("first").waiting,
        1,
        "older messages are not counted"
    );
    for (subscription, expected) in [
        ("first", &[0, 1, 2, 3][..]),
        ("oldest", &[0, 1, 2, 3]),
        ("after", &[1, 2, 3]),
        ("none", &[]),
    ] {
        assert_eq!(drain(&mut world, subscription), expected);
        let status = world.status(subscription);
        assert_eq!(
            (status.counts.completed, status.backlog_bytes),
            (expected.len() as u64, 0)
        );
    }
}

#[test]
fn deleting_history_hides_messages_only_from_later_subscriptions() {
    let mut world = world_with(over("g"));
    world.publish_to("g", "0");
    world
        .execute(put("before", over("g"), SubscriptionStart::First))
        .unwrap();
    world
        .execute(Action::Append(Body::History(
            HistoryRecord::HistoryDeleted(group("g")),
        )))
        .unwrap();
    world.publish_to("g", "1");
    world
        .execute(put("after", over("g"), SubscriptionStart::First))
        .unwrap();
    world.restart();
    for (subscription, expected) in [("q", &[0, 1][..]), ("before", &[0, 1]), ("after", &[1])] {
        assert_eq!(drain(&mut world, subscription), expected);
    }
}

#[test]
fn a_second_deletion_does_not_bring_back_the_messages_of_the_first() {
    let mut world = world_with(over("g"));
    world.publish_to("g", "0");
    world
        .execute(Action::Append(Body::History(
            HistoryRecord::HistoryDeleted(group("g")),
        )))
        .unwrap();
    world.publish_to("g", "1");
    world
        .execute(put("between", over("g"), SubscriptionStart::First))
        .unwrap();
    world
        .execute(Action::Append(Body::History(
            HistoryRecord::HistoryDeleted(group("g")),
        )))
        .unwrap();
    world.restart_from_checkpoint();
    assert_eq!(drain(&mut world, "between"), [1]);
}

#[test]
fn only_the_skip_policy_drops_the_oldest_messages_at_the_byte_limit() {
    const LIMIT: u64 = 2 << 20;
    let limited = |on_backlog_full| SubscriptionSettings {
        backlog_bytes_max: LIMIT,
        on_backlog_full,
        ..over("g")
    };
    let mut world = world_with(limited(BacklogPolicy::Skip));
    world.create(
        "keeps",
        SubscriptionSettings {
            backlog_bytes_max: u64::MAX,
            ..limited(BacklogPolicy::Refuse)
        },
    );
    world.publish_to("g", "0");
    let job = world.pull_one("q");
    (1..200).for_each(|number| world.publish_to("g", &numbered(number, 20 * KIB)));
    let status = world.status("q");
    assert!(
        (LIMIT * 9 / 10..=LIMIT).contains(&status.backlog_bytes),
        "{status:?}"
    );
    assert_eq!(world.execute(job.settle(Outcome::Complete)), STALE);

    (0..40).for_each(|_| world.publish_to("other", &numbered(0, 20 * KIB)));
    let skipped = world.status("q").counts.skipped;
    assert!(
        skipped > status.counts.skipped + 30,
        "other groups' messages count too"
    );
    let next = number_of(&world.pull_one("q")) as u64;
    assert!(
        (skipped..skipped + 5).contains(&next),
        "the limit is checked every 64 KiB"
    );
    assert_eq!(drain(&mut world, "keeps").len(), 200);
}

#[test]
fn a_delivery_from_a_full_backlog_is_not_skipped_because_of_its_own_copy() {
    let on_backlog_full = BacklogPolicy::Skip;
    let settings = SubscriptionSettings {
        backlog_bytes_max: 2 << 20,
        on_backlog_full,
        ..over("g")
    };
    let mut world = world_with(settings);
    (0..200).for_each(|number| world.publish_to("g", &numbered(number, 20 * KIB)));
    let waiting = world.status("q").waiting;
    let completed = drain(&mut world, "q").len() as u64;
    assert!(completed >= waiting * 8 / 10, "{completed} of {waiting}");
}

#[test]
fn the_copies_of_a_message_for_many_subscriptions_are_appended_a_few_at_a_time() {
    let mut world = World::new();
    let names: Vec<_> = (0..30).map(|number| format!("q{number}")).collect();
    names
        .iter()
        .for_each(|subscription| world.create(subscription, over("g")));
    let pulls: Vec<_> = names
        .iter()
        .map(|subscription| world.start_pull(subscription, 1))
        .collect();
    world.commit_all();
    world.command(send_action(to_group("g"), &numbered(0, 1_024 * KIB)));
    world.store();
    world.apply();
    assert_eq!(world.pending_record_count(), 8);

    // Neither failed appends nor those for a deleted subscription may use up the limit.
    world.store_foreign(Body::Subscription(SubscriptionRecord::Changed(Box::new(
        SubscriptionChange {
            name: name("q0"),
            settings: None,
            start: SubscriptionStart::New,
        },
    ))));
    world.apply();
    (0..8).for_each(|_| _ = world.fail(FailureCertainty::Definite));
    assert_eq!(world.pending_record_count(), 8);
    world.pass_ms(100);
    assert!(
        pulls[1..]
            .iter()
            .all(|pull| world.pulled(*pull).is_some_and(|jobs| jobs.len() == 1))
    );
}

#[test]
fn while_memory_is_short_no_message_is_buffered_before_it_can_be_leased() {
    let mut world = world_with(SubscriptionSettings {
        outstanding_max: 1,
        ..over("g")
    });
    world.publish_to("g", "0");
    let job = world.pull_one("q");
    let pull = world.start_pull("q", 1);
    world.commit_all();
    world
        .budget
        .adjust_hub_state_bytes((world.budget.hub_state_bytes_max() / 2) as isize);
    let before = world.budget.hub_state_bytes();
    world.publish_to("g", &numbered(1, 512 * KIB));
    assert!(world.budget.hub_state_bytes() < before + 16 * KIB);
    world.execute(job.settle(Outcome::Complete)).unwrap();
    assert_eq!(
        world
            .pulled(pull)
            .unwrap()
            .iter()
            .map(number_of)
            .collect::<Vec<_>>(),
        [1]
    );
}
