//! One small case for each kind of fault that a repair has had.

use super::super::order::ordered;
use super::super::repair::{Damage, records, send_with_id, with_history_and_ids};
use super::super::*;
use crate::hub::Command;
use crate::hub::tests::streams::{end, part, start};
use crate::log::{
    AckRecord, Audience, HistoryRecord, IdempotencyKey, MESSAGE_ID_KEY, Report, Rules,
};

/// Completes the next job of `q`, and returns it.
fn complete_next(world: &mut World) -> Job {
    let job = world.pull_one("q");
    world.execute(job.settle(Outcome::Complete)).unwrap();
    job
}

fn reject_next(world: &mut World) {
    let job = world.pull_one("q");
    world.execute(job.settle(Outcome::DeadLetter)).unwrap();
}

/// Completes all jobs of `q`, and returns their keys.
fn drain_keys(world: &mut World) -> Vec<MessageKey> {
    let mut keys = Vec::new();
    while world.status("q").backlog_bytes > 0 {
        keys.push(complete_next(world).key());
    }
    keys
}

/// Returns a message of a transaction for the group `g`, whose text is also its id.
fn item_with_id(id: &str) -> TransactionItem {
    let mut item = item("g", id);
    item.message.metadata = Metadata::new([(MESSAGE_ID_KEY, id)]).unwrap();
    item
}

/// Publishes a message with an id as a producer that is fenced.
fn send_fenced(world: &mut World, id: usize) -> Option<ProducerEpoch> {
    let old = fence(world);
    let new = fence(world);
    let result = world.execute_with(send_with_id(id, &id.to_string()), None, old);
    assert_eq!(result, Err(CommandError::ProducerFenced));
    new
}

#[test]
fn a_job_that_dies_and_is_replayed_behind_a_hole_is_queued_once_under_its_last_key() {
    for (is_paged, replays) in [(false, 1), (true, 1), (false, 3)] {
        let mut world = world_with(over("g"));
        world.publish_numbers(0..3, 0);
        if is_paged {
            world.trim();
        }
        let hole = world.publish_filler();
        let first = complete_next(&mut world).key();
        reject_next(&mut world);
        let last = complete_next(&mut world).key();
        for _ in 1..replays {
            world.replay(None);
            reject_next(&mut world);
        }
        world.replay(None);
        let replayed = complete_next(&mut world).key();
        let report = world.repair(&records([hole])).unwrap();
        let counts = &report.subscriptions[0];
        assert_eq!((counts.kept, counts.given_up), (3, 0));
        assert_eq!(drain_keys(&mut world), [first, last, replayed]);
        assert_eq!(world.status("q").counts.skipped, 0);
    }
}

#[test]
fn a_job_that_is_leased_or_held_at_a_hole_is_queued_once_after_its_replay() {
    let mut world = world_with(ordered());
    world.publish_jobs("a1 a2 b1");
    let jobs = world.expect_jobs(&["a1/1", "b1/1"]);
    world.settle_job(&jobs[1], Outcome::Complete);
    let hole = world.publish_filler();
    world.settle_job(&jobs[0], Outcome::DeadLetter);
    reject_next(&mut world);
    world.replay(None);
    let keys = drain_keys(&mut world);
    world.repair(&records([hole])).unwrap();
    assert_eq!(drain_keys(&mut world), keys);
}

#[test]
fn of_two_replays_that_race_behind_a_hole_only_one_counts() {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..1, 0);
    world.reject_all();
    let hole = world.publish_filler();
    let replay = world.plan_replay(None).remove(0);
    world.execute(replay.clone()).unwrap();
    world.execute(replay).unwrap_err();
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.drain("q"), [0]);
}

#[test]
fn a_refused_publish_does_not_take_the_place_of_a_retry_that_was_delivered() {
    let mut world = with_history_and_ids();
    let hole = world.publish_filler();
    let epoch = send_fenced(&mut world, 1);
    world
        .execute_with(send_with_id(1, "1"), None, epoch)
        .unwrap();
    let key = complete_next(&mut world).key();
    world.repair(&records([hole])).unwrap();
    assert_eq!(drain_keys(&mut world), [key]);
}

#[test]
fn the_output_of_a_stale_transaction_does_not_take_the_place_of_one_that_was_delivered() {
    let mut world = with_history_and_ids();
    world.create("asks", over("in"));
    world.publish_to("in", "question");
    let hole = world.publish_filler();
    let output = item_with_id("1");
    let answer = |job: &Job| {
        Action::transact(
            vec![output.clone()],
            vec![job.settlement(Outcome::Complete)],
        )
    };
    let slow = world.pull_one("asks");
    world.pass_ms(ACK_WAIT_MS);
    let next = world.pull_one("asks");
    assert_eq!(world.execute(answer(&slow)), STALE);
    world.execute(answer(&next)).unwrap();
    let key = complete_next(&mut world).key();
    world.repair(&records([hole])).unwrap();
    assert_eq!(drain_keys(&mut world), [key]);
}

#[test]
fn a_refused_publish_does_not_keep_its_retry_from_a_newer_subscription() {
    for hides_refusal in [false, true] {
        let mut world = with_history_and_ids();
        let filler = world.publish_filler();
        let epoch = send_fenced(&mut world, 1);
        let last_fence = Offset(world.log_end().0 - 2);
        assert!(matches!(
            world.log[last_fence.0 as usize].body,
            Body::Producer(_)
        ));
        world.create("new", over("g"));
        world
            .execute_with(send_with_id(1, "1"), None, epoch)
            .unwrap();
        let hole = if hides_refusal { last_fence } else { filler };
        world.repair(&records([hole])).unwrap();
        assert_eq!(world.drain("new"), [1], "{hole:?}");
    }
}

#[test]
fn a_retry_reaches_a_later_subscription_that_starts_after_its_refused_attempt() {
    let mut world = with_history_and_ids();
    let hole = world.publish_filler();
    let epoch = send_fenced(&mut world, 1);
    let start = SubscriptionStart::After(world.publish_filler());
    world
        .execute_with(send_with_id(1, "1"), None, epoch)
        .unwrap();
    world.execute(put("new", over("g"), start)).unwrap();
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.drain("new"), [1]);
}

#[test]
fn a_later_subscription_gets_a_retry_under_its_key_and_not_its_refused_attempt() {
    for (is_paged, has_request_id) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut world = World::with_rules(id_rules(3_600, 1_000));
        world.create("old", over("x"));
        world.publish_to("x", "keeps the log");
        let hole = world.publish_filler();
        let old = fence(&mut world);
        let new = fence(&mut world);
        let (action, request) = if has_request_id {
            (send_action(to_group("g"), "1"), request_key(1))
        } else {
            (send_with_id(1, "1"), None)
        };
        world
            .execute_with(action.clone(), request, old)
            .unwrap_err();
        world.execute_with(action, request, new).unwrap();
        world
            .execute(put("q", over("g"), SubscriptionStart::First))
            .unwrap();
        if is_paged {
            world.trim();
        }
        let key = keys(&world.list(MessageState::Waiting))[0];
        if !is_paged {
            complete_next(&mut world);
        }
        world.repair(&records([hole])).unwrap();
        assert_eq!(drain_keys(&mut world), [key], "{is_paged} {has_request_id}");
    }
}

#[test]
fn a_new_subscription_does_not_bring_back_the_retry_of_a_publish_from_before_the_hole() {
    let mut world = with_history_and_ids();
    world.execute(send_with_id(1, "1")).unwrap();
    let hole = world.publish_filler();
    world.create("new", over("g"));
    let transaction = Action::transact(vec![item_with_id("1"), item("g", "2")], Vec::new());
    world.execute(transaction).unwrap();
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.drain("q"), [1, 2]);
    assert_eq!(world.drain("new"), [2]);
}

#[test]
fn a_message_that_was_delivered_is_kept_whatever_the_lost_rules_said_of_its_id() {
    let mut world = with_history_and_ids();
    world.execute(send_with_id(1, "1")).unwrap();
    complete_next(&mut world);
    let hole = world.log_end();
    world.configure(Rules {
        message_ids: None,
        ..Rules::default()
    });
    world.execute(send_with_id(1, "1")).unwrap();
    let key = world.pull_one("q").key();
    world.configure(id_rules(3_600, 1_000));
    world.repair(&records([hole])).unwrap();
    assert_eq!(drain_keys(&mut world), [key]);
}

#[test]
fn a_message_of_a_reduced_transaction_is_not_queued_besides_its_retry() {
    let mut world = with_history_and_ids();
    let hole = world.log_end();
    world.command(Action::transact(vec![item_with_id("1")], Vec::new()));
    world.handle(Input::Command(Box::new(Command {
        id: CommandId(u64::MAX),
        idempotency_key: request_key(1),
        producer: None,
        action: Action::transact(vec![item_with_id("1"), item_with_id("2")], Vec::new()),
    })));
    world.command(Action::transact(vec![item_with_id("2")], Vec::new()));
    world.commit_all();
    let keys = drain_keys(&mut world);
    world.repair(&records([hole])).unwrap();
    assert_eq!(drain_keys(&mut world), keys);
}

#[test]
fn a_longer_window_does_not_revive_an_id_that_a_lost_report_has_removed() {
    for is_change_lost in [false, true] {
        let mut world = World::with_rules(id_rules(10, 1_000));
        world.create("q", over("g"));
        world.execute(send_with_id(1, "1")).unwrap();
        let first_lost = world.log_end().0;
        world.pass_ms(20_000);
        let report = Body::Ack(AckRecord::Report(Report::default()));
        world.execute(Action::Append(report)).unwrap();
        let mut hole = first_lost..world.log_end().0;
        world.configure(id_rules(3_600, 1_000));
        if is_change_lost {
            hole.end = world.log_end().0;
        }
        world.execute(send_with_id(1, "1")).unwrap();
        world.repair(&records(hole.map(Offset))).unwrap();
        assert_eq!(world.drain("q"), [1, 1], "{is_change_lost}");
    }
}

#[test]
fn a_change_of_other_rules_does_not_bring_back_a_retry() {
    let mut world = World::with_rules(id_rules(3_600, 1_000));
    world.create("q", over("g"));
    world.execute(send_with_id(1, "1")).unwrap();
    complete_next(&mut world);
    let hole = world.publish_filler();
    world.configure(Rules {
        retry_guard_seconds: 5,
        ..id_rules(3_600, 1_000)
    });
    let transaction = Action::transact(vec![item_with_id("1"), item("g", "2")], Vec::new());
    world.execute(transaction).unwrap();
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.drain("q"), [2]);
}

#[test]
fn a_change_of_other_rules_does_not_hide_that_an_attempt_was_refused() {
    let mut world = World::with_rules(id_rules(3_600, 1_000));
    world.create("old", over("x"));
    let hole = world.publish_filler();
    let epoch = send_fenced(&mut world, 1);
    world.configure(Rules {
        retry_guard_seconds: 5,
        ..id_rules(3_600, 1_000)
    });
    world
        .execute_with(send_with_id(1, "1"), None, epoch)
        .unwrap();
    world
        .execute(put("q", over("g"), SubscriptionStart::First))
        .unwrap();
    world.trim();
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.drain("q"), [1]);
}

#[test]
fn a_request_that_was_accepted_twice_loses_no_message() {
    for is_eviction_lost in [false, true] {
        let mut world = with_history_and_ids();
        let only_key = |id| {
            request_key(id).map(|key| IdempotencyKey {
                window_size: 1,
                ..key
            })
        };
        let transaction = Action::transact(vec![item_with_id("1"), item("g", "2")], Vec::new());
        let filler = world.publish_filler();
        world
            .execute_with(transaction.clone(), only_key(1), None)
            .unwrap();
        let eviction = world.log_end();
        world
            .execute_with(send_action(to_group("x"), "0"), only_key(2), None)
            .unwrap();
        world.create("new", over("g"));
        world.execute_with(transaction, only_key(1), None).unwrap();
        world.pull_one("new");

        let hole = if is_eviction_lost { eviction } else { filler };
        world.repair(&records([hole])).unwrap();
        // The hub itself has queued the second message twice.
        let mut numbers = world.drain("q");
        numbers.dedup();
        assert_eq!(numbers, [1, 2], "{is_eviction_lost}");
        assert_eq!(world.drain("new"), [2], "{is_eviction_lost}");
    }
}

#[test]
fn later_rules_do_not_apply_to_the_messages_behind_a_hole() {
    let mut world = World::with_rules(Rules {
        message_ids: None,
        ..Rules::default()
    });
    world.create("q", over("g"));
    let hole = world.publish_filler();
    for _ in 0..2 {
        world.execute(send_with_id(1, "1")).unwrap();
    }
    world.configure(id_rules(3_600, 1_000));
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.drain("q"), [1, 1]);
}

#[test]
fn a_subscription_imports_what_a_deleted_one_has_kept_in_the_log() {
    let mut world = World::new();
    world.create("old", over("g"));
    let hole = world.publish_filler();
    world.publish_numbers(0..2, 0);
    let start = SubscriptionStart::After(hole);
    world.execute(put("q", over("g"), start)).unwrap();
    world
        .execute(Action::delete_subscription(name("old")))
        .unwrap();
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.drain("q"), [0, 1]);
}

#[test]
fn a_subscription_starts_at_the_log_start_of_its_time() {
    let mut world = World::new();
    world.create("old", over("g"));
    let hole = world.publish_filler();
    world.publish_numbers(0..1, 0);
    world.trim();
    world.publish_numbers(1..2, 0);
    world
        .execute(put("q", over("g"), SubscriptionStart::First))
        .unwrap();
    let too_early = put("late", over("g"), SubscriptionStart::After(hole));
    world.execute(too_early).unwrap_err();
    let report = world.repair(&records([hole])).unwrap();
    assert_eq!(report.subscriptions.len(), 2);
    assert_eq!(world.drain("q"), [1]);
}

#[test]
fn an_import_with_a_hole_leaves_out_deleted_history() {
    let mut world = World::new();
    world.create("old", over("x"));
    world.publish_numbers(0..1, 0);
    let deletion = Body::History(HistoryRecord::HistoryDeleted(group("g")));
    world.execute(Action::Append(deletion)).unwrap();
    let hole = world.publish_filler();
    world.publish_numbers(1..2, 0);
    world
        .execute(put("q", over("g"), SubscriptionStart::First))
        .unwrap();
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.drain("q"), [1]);
}

/// Returns a hub with the jobs 1 and 2 in a page. The log still has them, and an ignored retry of the first.
fn paged_with_a_retry() -> World {
    let mut world = with_history_and_ids();
    for id in [1, 1, 2] {
        world.command(send_with_id(id, &id.to_string()));
    }
    world.commit_all();
    world.trim();
    world
}

#[test]
fn a_replay_from_a_page_brings_back_no_ignored_retry() {
    let mut world = paged_with_a_retry();
    let hole = world.publish_filler();
    reject_next(&mut world);
    world.replay(None);
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.drain("q"), [2, 1]);
}

#[test]
fn an_ignored_retry_that_comes_back_for_a_missing_page_is_reported() {
    let mut world = paged_with_a_retry();
    world.store.borrow_mut().pages.clear();
    let report = world.repair(&Damage::default()).unwrap();
    assert_eq!(report.subscriptions[0].surplus, 1);
    assert_eq!(world.drain("q"), [1, 1, 2]);
}

#[test]
fn an_ignored_retry_that_comes_back_does_not_hide_a_loss_elsewhere() {
    let mut world = paged_with_a_retry();
    let hole = world.log_end();
    world.publish_numbers(3..4, 0);
    world.write_checkpoint();
    world.store.borrow_mut().pages.clear();
    let report = world.repair(&records([hole])).unwrap();
    let counts = &report.subscriptions[0];
    assert_eq!((counts.surplus, counts.given_up), (1, 1));
    assert_eq!(world.status("q").counts.skipped, 1);
    assert_eq!(world.drain("q"), [1, 1, 2]);
}

#[test]
fn steps_that_overtake_the_end_for_a_closed_session_are_kept() {
    let mut world = with_history_and_ids();
    let hole = world.publish_filler();
    let writer = world.open("writer");
    world.command(Action::Close {
        selection: Selection::unfiltered(Audience::All),
        reason: String::new(),
    });
    world.send(&writer, [start("s"), part("s", 1, "a"), end("s")]);
    world.commit_all();
    let history = |world: &World| {
        let view = world.hub.history(&group("g"), world.now).unwrap();
        Vec::from_iter(view.messages().map(|kept| kept.message.clone()))
    };
    let before = history(&world);
    assert_eq!(before[1].stream().unwrap().error, None);
    world.repair(&records([hole])).unwrap();
    assert_eq!(history(&world), before);
}

#[test]
fn a_page_that_was_replaced_behind_a_hole_brings_back_no_ignored_retry() {
    let mut world = paged_with_a_retry();
    let hole = world.publish_filler();
    world.publish_numbers(3..6, 0);
    world.trim();
    assert_eq!(world.swept_page_count(), 1);
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.drain("q"), [1, 2, 3, 4, 5]);
}

#[test]
fn a_lost_replay_is_reported_even_if_its_copy_is_replayed_again() {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..1, 0);
    world.reject_all();
    let hole = world.log_end();
    world.replay(None);
    world.reject_all();
    world.replay(None);
    let report = world.repair(&records([hole])).unwrap();
    let counts = &report.subscriptions[0];
    assert_eq!((counts.kept, counts.unmatched_replays), (2, 1));
}

#[test]
fn without_the_hub_part_a_subscription_that_starts_in_the_trimmed_log_keeps_its_pages() {
    let mut world = World::new();
    world.create("old", over("g"));
    let start = SubscriptionStart::After(world.publish_filler());
    world.publish_numbers(0..2, 0);
    let first = world.log_end();
    world.publish_numbers(2..3, 0);
    world.execute(put("q", over("g"), start)).unwrap();
    world.write_checkpoint();
    let damage = Damage {
        parts: vec!["hub"],
        first,
        ..Damage::default()
    };
    world.repair(&damage).unwrap();
    assert_eq!(world.drain("q"), [0, 1, 2]);
}

#[test]
fn a_transaction_that_lacked_a_retry_is_kept_if_the_rules_of_its_time_are_lost() {
    let mut world = world_with(over("g"));
    let hole = world.log_end();
    world.configure(id_rules(3_600, 1_000));
    world.execute(send_with_id(1, "1")).unwrap();
    let transaction = Action::transact(vec![item_with_id("1"), item("g", "2")], Vec::new());
    world.execute(transaction).unwrap();
    assert_eq!(world.drain("q"), [1, 2]);
    world.configure(Rules {
        message_ids: None,
        ..Rules::default()
    });
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.drain("q"), [1, 2]);
}
