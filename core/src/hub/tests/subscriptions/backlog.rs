//! Backlogs in the log: reading them, buffering them, and letting the log be trimmed.

use super::*;
use crate::hub::READS_MAX;
use crate::log::{FailureCertainty, LogRetention, Rules, SubscriptionChange};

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
    assert!(world.budget.hub_state().used() < 1_100 * KIB);
    assert_eq!(world.status("q").waiting, 300);
    assert_eq!(world.drain("q"), (0..300).collect::<Vec<_>>());
    for record in &world.log {
        if let Body::Subscription(SubscriptionRecord::Assigned(assigned)) = &record.body {
            assert!(assigned.messages.len() == 1 || record.encode().len() < 257 * KIB);
        }
    }
}

#[test]
fn a_read_leaves_out_records_that_the_fold_has_ignored() {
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
    assert_eq!(texts(&world.list(MessageState::Waiting)), ["1", "2"]);
    world.trim();
    world.restart_from_checkpoint();
    assert_eq!(world.drain("q"), [1, 2]);
}

#[test]
fn a_read_that_fails_is_continued_after_a_pause_and_is_no_loss() {
    let mut world = world_with(over("g"));
    let alice = world.open("alice");
    world.publish_numbers(0..5, 1);
    world.restart();
    world.commit_all();
    world.join_worker("alice", 9, u64::MAX);
    // A read starts at the record of the last message that it has.
    for records in [0, 2, 2] {
        world.serve_read_partly(records);
        assert!(world.io.is_empty());
        world.wait_ms(100);
        world.commit_appends();
    }
    assert_eq!(world.jobs_of(&alice).len(), 3);
    assert!(!world.record_summaries().contains(&"checked".to_owned()));
    world.commit_all();
    let numbers = Vec::from_iter(world.jobs_of(&alice).iter().map(number_of));
    assert_eq!(numbers, [0, 1, 2, 3, 4]);
}

#[test]
fn workers_that_catch_up_during_a_steady_flow_stop_reading_the_log() {
    let mut world = world_with(over("g"));
    let alice = world.open("alice");
    world.publish_to("g", "0");
    world.restart();
    world.commit_all();
    world.join_worker("alice", 99, u64::MAX);
    let mut reads = 0;
    for number in 1..20 {
        world.command(send_action(to_group("g"), &number.to_string()));
        world.commit_appends();
        if !world.io.is_empty() {
            reads += 1;
            world.serve_io();
        }
    }
    assert!(reads <= 2, "{reads}");
    let numbers = Vec::from_iter(world.jobs_of(&alice).iter().map(number_of));
    assert_eq!(numbers, Vec::from_iter(0..20));
}

#[test]
fn subscriptions_take_turns_to_read() {
    let mut world = World::new();
    let names: Vec<_> = (0..3 * READS_MAX)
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
    assert_eq!(world.pending_read_count(), READS_MAX);
    world.commit_all();
    assert!(
        pulls
            .into_iter()
            .all(|pull| world.pulled(pull).is_some_and(|jobs| jobs.len() == 1))
    );
}

#[test]
fn the_log_start_waits_for_the_copies_and_then_passes_all_messages_with_or_without_log_retention() {
    let brief = LogRetention {
        seconds: 1,
        bytes_max: 1 << 20,
    };
    for log_retention in [None, Some(brief)] {
        let mut world = world_with(SubscriptionSettings {
            ack_wait_seconds: 3_600,
            ..over("g")
        });
        world.configure(Rules {
            log_retention,
            ..Rules::default()
        });
        let first = world.log_end();
        for number in 0..4 {
            world.publish_to("g", &number.to_string());
            for _ in 0..40 {
                world.publish_to("other", &numbered(0, 30 * KIB));
            }
        }
        let jobs = world.pull("q", 2);
        world.execute(jobs[1].settle(Outcome::DeadLetter)).unwrap();
        world.raise_log_start();
        world.pass_ms(60_000);
        assert_eq!(world.hub.log_start(), Some(first));

        world.allow_trim();
        world.commit_all();
        for _ in 0..3 {
            world.pass_ms(5_000);
        }
        assert_eq!(world.hub.retained_bytes(), 0);
        assert!(world.hub.is_idle());
        assert!(world.hub.poll_timeout() > Some(world.now.plus_ms(60_000)));
        assert_eq!(texts(&world.list(MessageState::Leased)), ["0"]);
        assert_eq!(texts(&world.list(MessageState::Dead)), ["1"]);
        assert_eq!(world.drain("q"), [2, 3]);
    }
}

#[test]
fn each_completion_shrinks_the_backlog_by_the_size_of_its_message() {
    let mut world = world_with(over("g"));
    world.publish_many(1_000);
    for left in (0..10).rev() {
        let jobs = world.pull("q", 100);
        world.execute(settle_all(&jobs, Outcome::Complete)).unwrap();
        assert_eq!(world.status("q").backlog_bytes, left * 100 * 50);
        if left % 3 == 0 {
            world.trim();
        }
    }
}

#[test]
fn the_copies_of_a_message_for_many_subscriptions_are_appended_a_few_at_a_time() {
    let copies_in_flight = |world: &World| {
        let records = world.appends.iter().flat_map(|(_, records)| records);
        records
            .filter(|record| record_summary(record) == "assigned 1")
            .count()
    };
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
    assert_eq!(copies_in_flight(&world), 8);

    // Neither failed appends nor those for a deleted subscription may use up the limit.
    world.store_foreign(Body::Subscription(SubscriptionRecord::Changed(Box::new(
        SubscriptionChange {
            name: name("q0"),
            settings: None,
            start: SubscriptionStart::New,
            replaces: None,
            keeps_paused: false,
        },
    ))));
    world.apply();
    (0..8).for_each(|_| _ = world.fail(FailureCertainty::Definite));
    assert_eq!(copies_in_flight(&world), 8);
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
    let capacity = world.budget.hub_state().capacity();
    let _filler = world.fill_hub_state(Principal::APPLICATION, capacity / 2 + 64 * KIB);
    let before = world.budget.hub_state().used();
    world.publish_to("g", &numbered(1, 512 * KIB));
    assert!(world.budget.hub_state().used() < before + 16 * KIB);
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

#[test]
fn what_a_transaction_left_out_is_no_job_in_the_buffer_the_log_or_a_page() {
    let steps: [fn(&mut World); 3] = [
        |_| {},
        World::restart_from_checkpoint,
        |world| {
            world.restart_from_checkpoint();
            world.trim();
            world.restart_from_checkpoint();
        },
    ];
    for (index, step) in steps.into_iter().enumerate() {
        let mut world = world_with(over("g"));
        let alice = world.open("alice");
        for (ack_id, numbers) in [
            (1, ["0", "1"]),
            (2, ["1", "2"]),
            (3, ["3", "0"]),
            (4, ["2", "3"]),
        ] {
            let messages = numbers.map(|number| (number, number));
            world.round_trip(&alice, transaction_with_ids(ack_id, &messages));
        }
        step(&mut world);
        assert_eq!(world.status("q").waiting, 4);
        assert_eq!(world.drain("q"), [0, 1, 2, 3]);
        assert_eq!(world.status("q").waiting, 0);
        assert!(index == 0 || world.store.borrow().records_read > 0);
    }
}
