//! Subscriptions that start before their own creation.

use super::*;
use crate::log::{HistoryRecord, LogRetention, Rules};

fn retaining_world() -> World {
    let log_retention = Some(LogRetention {
        seconds: 3_600,
        bytes_max: 1 << 30,
    });
    World::with_rules(Rules {
        log_retention,
        ..Rules::default()
    })
}

fn delete_history(name: &str) -> Action {
    Action::Append(Body::History(HistoryRecord::HistoryDeleted(group(name))))
}

/// Creates `q` from the first message on, and serves no I/O.
fn start_import(world: &mut World) {
    world.command(put("q", over("g"), SubscriptionStart::First));
    world.commit_appends();
}

#[test]
fn a_subscription_can_start_in_the_retained_log() {
    let mut world = retaining_world();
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
    assert_eq!(world.status("first").waiting, 4);
    world.trim();
    for (subscription, expected) in [
        ("first", &[0, 1, 2, 3][..]),
        ("oldest", &[0, 1, 2, 3]),
        ("after", &[1, 2, 3]),
        ("none", &[]),
    ] {
        assert_eq!(world.drain(subscription), expected);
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
    world.execute(delete_history("g")).unwrap();
    world.publish_to("g", "1");
    world
        .execute(put("after", over("g"), SubscriptionStart::First))
        .unwrap();
    world.restart();
    for (subscription, expected) in [("q", &[0, 1][..]), ("before", &[0, 1]), ("after", &[1])] {
        assert_eq!(world.drain(subscription), expected);
    }
}

#[test]
fn a_second_deletion_does_not_bring_back_the_messages_of_the_first() {
    let mut world = world_with(over("g"));
    world.publish_to("g", "0");
    world.execute(delete_history("g")).unwrap();
    world.publish_to("g", "1");
    world
        .execute(put("between", over("g"), SubscriptionStart::First))
        .unwrap();
    world.execute(delete_history("g")).unwrap();
    world.restart_from_checkpoint();
    assert_eq!(world.drain("between"), [1]);
}

#[test]
fn a_merge_does_not_take_deleted_messages_from_the_log_that_it_reads_for_another_subscription() {
    let mut world = world_with(over("g*"));
    for (to, text) in [("ga", "0"), ("gb", "1"), ("ga", "2")] {
        world.publish_to(to, text);
    }
    world.execute(delete_history("gb")).unwrap();
    world
        .execute(put("late", over("g*"), SubscriptionStart::First))
        .unwrap();
    world.publish_to("ga", "3");
    world.publish_to("ga", "4");
    world.trim();
    assert_eq!(world.swept_page_count(), 2);
    world.restart_from_checkpoint();
    assert_eq!(world.drain("late"), [0, 2, 3, 4]);
    assert_eq!(world.drain("q"), [0, 1, 2, 3, 4]);
}

#[test]
fn a_long_import_goes_on_after_a_restart_and_no_later_message_overtakes_it() {
    let mut world = retaining_world();
    let published_at = world.now;
    world.publish_numbers(0..100, 100 * KIB);
    world.pass_ms(10_000);
    start_import(&mut world);
    world.command(send_action(to_group("g"), "100"));
    let pull = world.start_pull("q", 1);
    world.copy_until_write();
    assert!(world.pulled(pull).is_none());

    world.serve_io();
    world.commit_appends();
    let status = world.status("q");
    assert!((2..100).contains(&status.waiting), "{status:?}");
    assert_eq!(status.oldest_waiting, Some(published_at));
    world.restart_from_checkpoint();
    assert_eq!(world.drain("q"), Vec::from_iter(0..=100));
    assert_eq!(world.swept_page_count(), 0);
}

#[test]
fn a_purge_or_a_deletion_during_an_import_leaves_no_message_and_no_page() {
    for action in [
        purge(MessageState::Waiting),
        Action::delete_subscription(name("q")),
    ] {
        let mut world = retaining_world();
        world.publish_numbers(0..3, 0);
        start_import(&mut world);
        world.copy_until_write();
        world.execute(action).unwrap();
        assert_eq!(world.swept_page_count(), 0);
        world
            .execute(put("q", over("g"), SubscriptionStart::New))
            .unwrap();
        world.publish_to("g", "3");
        assert_eq!(world.drain("q"), [3]);
    }
}

/// Nothing tells whether a lost record had a message for the import. The store reports the damage.
#[test]
fn an_import_takes_the_messages_on_both_sides_of_a_hole() {
    let mut world = retaining_world();
    world.publish_to("g", "0");
    let offset = world.log_end();
    world.store.borrow_mut().damaged.insert(offset);
    world.publish_to("g", "1");
    world.publish_to("g", "2");
    start_import(&mut world);
    world.publish_to("g", "3");
    world.pass_ms(1_000);
    assert_eq!(world.drain("q"), [0, 2, 3]);
    assert_eq!(world.status("q").lost, 0);
}
