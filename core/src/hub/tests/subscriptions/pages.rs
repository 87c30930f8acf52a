//! Pages: what is copied and when, what a copy costs, and the deletion of pages that are not in use.

use super::*;
use crate::hub::{EXTENT_BYTES, HubConfig, Output};
use crate::log::{Extent, ExtentId, FailureCertainty, NewPage, PageId, Paged};

/// Returns a world whose three messages are in a page that is written, but not committed.
fn before_the_commit() -> World {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..3, 0);
    world.copy_until_write();
    world.serve_io();
    assert_eq!(record_summary(&world.appends[0].1[0]), "paged 1");
    world
}

/// Asserts that the log can be trimmed, and that the pages then have exactly the messages `numbers`.
#[track_caller]
fn expect_in_pages(world: &mut World, numbers: Range<usize>) {
    world.swept_page_count();
    world.trim();
    world.restart_from_checkpoint();
    assert_eq!(world.drain("q"), Vec::from_iter(numbers));
    assert_eq!(world.swept_page_count(), 0);
}

#[test]
fn jobs_that_end_promptly_are_never_copied() {
    let mut world = world_with(over("g"));
    for number in 0..20 {
        let covered = world.log_end();
        world.publish_to("g", &numbered(number, 100 * KIB));
        world.handle(Input::SetTrimmable(covered));
        world.commit_all();
        assert_eq!(world.drain("q"), [number]);
    }
    world.trim();
    assert_eq!(world.store.borrow().items_written, 0);
}

#[test]
fn a_log_in_memory_is_trimmed_without_checkpoints_and_only_the_slow_job_is_copied() {
    let config = HubConfig {
        is_log_in_memory: true,
        ..settings()
    };
    let mut world = World::with_config(config, usize::MAX);
    world.create("q", over("g"));
    world.publish_to("g", "slow");
    world.pull_one("q");
    for number in 0..80 {
        world.publish_to("g", &number.to_string());
        world.publish_to("other", &numbered(0, 100 * KIB));
        assert_eq!(world.drain("q"), [number]);
    }
    assert_eq!(world.store.borrow().items_written, 1);
    assert!(world.hub.retained_bytes() < 4 << 20);
    assert_eq!(texts(&world.list(MessageState::Leased)), ["slow"]);
}

#[test]
fn pages_and_writes_have_bounded_sizes_and_change_neither_keys_nor_order() {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..50, 100 * KIB);
    world.publish_numbers(50..51, 2_048 * KIB);
    world.publish_numbers(51..100, 100 * KIB);
    let before = keys(&world.list(MessageState::Waiting));

    let mut bytes_before_last_page = 0;
    let mut bytes = 0;
    for page in world.copy_until_write() {
        let sizes = Vec::from_iter(
            page.items
                .iter()
                .map(|item| u64::from(item.backlog_bytes())),
        );
        assert!(sizes[..sizes.len() - 1].iter().sum::<u64>() < EXTENT_BYTES);
        bytes_before_last_page = bytes;
        bytes += sizes.iter().sum::<u64>();
    }
    assert!(
        bytes_before_last_page < 8 << 20 && bytes >= 8 << 20,
        "{bytes}"
    );
    world.trim();
    assert_eq!(world.store.borrow().items_written, 100);
    assert_eq!(keys(&world.list(MessageState::Waiting)), before);
    expect_in_pages(&mut world, 0..100);
}

#[test]
fn small_pages_are_merged_and_each_message_is_copied_only_a_few_times() {
    let mut world = world_with(over("g"));
    for number in 0..200 {
        world.publish_to("g", &numbered(number, 100));
        world.trim();
        assert!(world.pages_in_use().len() <= 8);
        assert!(
            world.stored_pages().len() <= 8 + 32,
            "unused pages don't wait for the timer"
        );
    }
    assert!(world.store.borrow().items_written <= 200 * 10);
    expect_in_pages(&mut world, 0..200);
}

#[test]
fn a_page_is_rewritten_once_less_than_half_of_it_is_needed() {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..10, KIB);
    let jobs = world.pull("q", 10);
    world.trim();
    for (completed, items_written) in [(0..5, 10), (5..6, 14), (6..7, 14)] {
        world
            .execute(settle_all(&jobs[completed], Outcome::Complete))
            .unwrap();
        world.trim();
        assert_eq!(world.store.borrow().items_written, items_written);
    }
    assert_eq!(world.swept_page_count(), 1);
    assert_eq!(texts(&world.list(MessageState::Leased)), ["7", "8", "9"]);
}

#[test]
fn one_pass_over_the_log_serves_all_subscriptions_and_their_workers_then_read_one_page_each() {
    let mut world = World::new();
    let names = Vec::from_iter((0..100).map(|number| format!("q{number}")));
    for subscription in &names {
        world.create(subscription, over(subscription));
    }
    let start = world.log.len();
    for number in 0..2 {
        for subscription in &names {
            world.publish_to(subscription, &number.to_string());
        }
        for _ in 0..200 {
            world.publish_to("chat", "x");
        }
    }
    let record_count = world.log.len() - start;
    world.trim();
    let records_read = world.store.borrow().records_read;
    assert!(records_read <= record_count, "{records_read}");

    world.restart_from_checkpoint();
    for subscription in &names {
        assert_eq!(world.drain(subscription), [0, 1]);
    }
    let store = world.store.borrow();
    assert_eq!((store.pages_read, store.records_read), (100, records_read));
}

#[test]
fn a_start_reads_and_writes_no_page_and_needs_no_memory_for_each_waiting_message() {
    let mut world = world_with(over("g"));
    world.publish_many(20_000);
    world.trim();
    let records_read = world.store.borrow().records_read;
    world.restart_from_checkpoint();
    world.trim();
    world.pass_ms(60_000);

    assert_eq!(world.status("q").waiting, 20_000);
    assert!(world.budget.hub_state().used() < 40 * KIB);
    let checkpoint = world.hub.state.to_checkpoint().subscriptions.unwrap();
    assert!(crate::cbor::to_vec(&checkpoint).len() < KIB);
    let store = world.store.borrow();
    assert_eq!((store.pages_read, store.records_read), (0, records_read));
    assert_eq!(store.items_written, 20_000);
}

#[test]
fn a_crash_between_the_write_and_the_commit_leaves_an_orphan_that_the_next_start_deletes() {
    for is_committed in [false, true] {
        let mut world = before_the_commit();
        if is_committed {
            world.store();
        }
        world.restart();
        assert_eq!(world.stored_pages().len(), 1);
        world.commit_all();
        assert_eq!(world.stored_pages().len(), usize::from(is_committed));
        expect_in_pages(&mut world, 0..3);
    }
}

#[test]
fn the_page_of_a_commit_that_has_failed_is_deleted_and_copied_again() {
    let mut world = before_the_commit();
    let orphan = world.stored_pages();
    world.fail(FailureCertainty::Definite);
    assert_eq!(world.swept_page_count(), 1);
    assert_ne!(world.stored_pages(), orphan);
    expect_in_pages(&mut world, 0..3);
}

#[test]
fn the_page_of_a_commit_with_an_unknown_outcome_is_kept() {
    let mut world = before_the_commit();
    let page = world.stored_pages();
    let (_, records) = world.fail(FailureCertainty::Indefinite);
    world.wait_ms(3_000);
    assert!(world.io.is_empty());
    world.log.extend(records);
    world.apply();
    assert_eq!(world.swept_page_count(), 1);
    assert_eq!(world.stored_pages(), page);
    expect_in_pages(&mut world, 0..3);
}

#[test]
fn a_failed_write_commits_nothing_and_later_ones_shrink_until_they_fit() {
    let mut world = world_with(over("g"));
    let first = world.log_end();
    world.publish_numbers(0..5, 300 * KIB);
    world.store.borrow_mut().write_bytes_max = Some(400 * KIB);
    world.allow_trim();
    world.commit_all();
    world.raise_log_start();
    assert_eq!(world.hub.log_start(), Some(first));
    assert_eq!(
        (world.stored_pages().len(), world.pages_in_use().len()),
        (1, 0)
    );
    for _ in 0..10 {
        world.pass_ms(1_000);
    }
    assert_eq!(world.swept_page_count(), 5);
    expect_in_pages(&mut world, 0..5);
}

#[test]
fn a_copy_whose_read_fails_is_repeated_after_a_pause() {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..3, 0);
    world.allow_trim();
    world.commit_appends();
    world.serve_read_partly(2);
    assert!(world.io.is_empty() && world.appends.is_empty());
    assert_eq!(world.swept_page_count(), 1);
    expect_in_pages(&mut world, 0..3);
}

#[test]
fn a_sweep_that_fails_is_repeated_and_holds_up_no_copy() {
    let mut world = before_the_commit();
    world.restart();
    assert!(matches!(world.io[0], Output::Sweep(_)));
    world.fail_io();
    world.trim();
    assert_eq!(world.stored_pages().len(), 2);
    assert!(!world.hub.is_idle());
    assert_eq!(world.swept_page_count(), 1);
}

#[test]
fn messages_that_end_during_their_copy_do_not_come_back() {
    for completed in 1..=3 {
        let mut world = world_with(over("g"));
        world.publish_numbers(0..3, 0);
        world.copy_until_write();
        let pull = world.start_pull("q", completed as u32);
        world.commit_appends();
        let jobs = world.pulled(pull).unwrap();
        world.execute(settle_all(&jobs, Outcome::Complete)).unwrap();
        assert_eq!(world.swept_page_count(), usize::from(completed < 3));
        world.publish_to("g", "3");
        expect_in_pages(&mut world, completed..4);
    }
}

#[test]
fn a_purge_or_a_deletion_frees_the_pages_also_those_in_flight() {
    for action in [
        purge(MessageState::Waiting),
        Action::delete_subscription(name("q")),
    ] {
        for is_in_flight in [false, true] {
            let mut world = world_with(over("g"));
            world.publish_numbers(0..3, 0);
            world.copy_until_write();
            if !is_in_flight {
                world.commit_all();
            }
            world.execute(action.clone()).unwrap();
            assert!(!world.hub.is_idle(), "a closed hub would not sweep");
            assert_eq!(world.swept_page_count(), 0);
            assert!(world.hub.is_idle());
        }
    }
}

#[test]
fn a_read_that_a_trim_overtakes_is_repeated_from_the_page() {
    let mut world = world_with(over("g"));
    let alice = world.open("alice");
    world.publish_to("g", "a");
    world.restart();
    world.commit_all();
    world.join_worker("alice", 9, u64::MAX);
    let read = std::mem::take(&mut world.io);
    world.trim();
    world.io = read;
    world.commit_all();
    world.pass_ms(100);
    assert_eq!(summaries(&world.jobs_of(&alice)), ["a/1"]);
    assert!(!world.record_summaries().contains(&"checked".to_owned()));
}

#[test]
fn the_page_of_another_boot_is_deleted_only_once_no_record_can_commit_it() {
    let mut world = world_with(over("g"));
    world.publish_to("g", "0");
    world.trim();
    let foreign = PageId {
        planned_at: world.log_end(),
        boot: BootId(99),
        number: 0,
    };
    world
        .store
        .borrow_mut()
        .pages
        .insert(foreign, "page".into());
    world.drain("q");
    world.pass_ms(1_000);
    assert_eq!(world.stored_pages(), [foreign]);

    world.publish_to("g", "1");
    world.trim();
    world.drain("q");
    assert_eq!(world.swept_page_count(), 0);
}

#[test]
fn a_commit_of_pages_that_cannot_exist_is_ignored() {
    type Change = fn(&mut Extent);
    let changes: [Change; 4] = [
        |extent| extent.id.first = extent.id.last.next(),
        |extent| extent.id.last = MessageRef::at(Offset(u64::MAX)),
        |extent| extent.waiting = u64::MAX,
        |extent| extent.open_bytes = u64::MAX,
    ];
    for change in changes {
        let mut world = before_the_commit();
        let place = world.list(MessageState::Waiting)[0].message.origin;
        let mut extent = Extent {
            id: ExtentId {
                first: place,
                last: place,
                page: Some(world.stored_pages()[0]),
            },
            ..Extent::default()
        };
        change(&mut extent);
        let subscription = world.status("q").created;
        let paged = Paged {
            planned_at: world.log_end(),
            pages: vec![NewPage {
                subscription,
                extent,
            }],
            import: None,
        };
        let before = world.hub.state.to_checkpoint().subscriptions;
        world.store_foreign(Body::Subscription(SubscriptionRecord::Paged(Box::new(
            paged,
        ))));
        world.apply();
        assert_eq!(world.hub.state.to_checkpoint().subscriptions, before);
    }
}

/// Returns a cluster with one message, whose leader `A` is about to write it to a page.
fn cluster_before_the_write() -> Cluster {
    let mut cluster = cluster();
    cluster.execute(A, send_action(to_group("g"), "a")).unwrap();
    cluster[A].allow_trim();
    assert_eq!(cluster.store_next_append(A), ["sealed"]);
    cluster.catch_up_all();
    cluster[A].serve_io();
    cluster
}

#[test]
fn the_log_decides_whether_a_new_leader_keeps_or_deletes_the_last_page_of_the_old_one() {
    for (first, second) in [(A, B), (B, A)] {
        let mut cluster = cluster_before_the_write();
        cluster[A].serve_io();
        cluster.declare_gone(B, A);
        cluster.store_next_append(first);
        cluster.store_next_append(second);
        cluster.commit_all();
        assert_eq!(cluster[B].stored_pages().len(), usize::from(first == A));

        cluster[B].trim();
        assert_eq!(
            cluster[B].store.borrow().items_written,
            if first == A { 1 } else { 2 }
        );
        assert_eq!(cluster[B].swept_page_count(), 1);
        assert_eq!(cluster[B].pull_one("q").text(), "a");
    }
}

#[test]
fn a_page_that_a_leader_writes_after_it_has_resigned_is_not_committed_and_is_swept() {
    let mut cluster = cluster_before_the_write();
    cluster.resign(A, B);
    cluster.catch_up(A);
    cluster[A].serve_io();
    assert_eq!(cluster[A].stored_pages().len(), 1);
    cluster.commit_all();
    assert_eq!(cluster[B].stored_pages().len(), 0);
    let take = |cluster: &mut Cluster| {
        let pull = cluster[A].start_pull("q", 1);
        cluster.commit_all();
        summaries(&cluster[A].pulled(pull).unwrap())
    };
    assert_eq!(take(&mut cluster), ["a/1"]);
    cluster.resign(B, A);
    cluster.execute(B, send_action(to_group("g"), "b")).unwrap();
    assert_eq!(take(&mut cluster), ["b/1"]);
}

#[test]
fn the_sweep_of_a_leader_that_lags_behind_its_replacement_deletes_no_page_of_the_new_one() {
    for is_committed in [false, true] {
        let mut cluster = cluster_before_the_write();
        cluster[A].fail_io();
        cluster.declare_gone(B, A);
        cluster.store_next_append(B);
        cluster.catch_up(B);
        cluster[B].copy_until_write();
        cluster[B].serve_io();
        if is_committed {
            cluster[B].commit_all();
        }

        cluster[A].wait_ms(1_000);
        assert!(matches!(cluster[A].io[0], Output::Sweep(_)));
        cluster[A].serve_io();
        cluster[B].trim();
        assert_eq!(cluster[B].swept_page_count(), 1);
        assert_eq!(cluster[B].pull_one("q").text(), "a");
    }
}
