//! Messages that the store has lost: they are reported, and are given up or put back.

use super::super::store::Store;
use super::*;
use crate::log::PageId;

/// The time after which a lost extent is read again.
const RECHECK_MS: u64 = 30_000;

/// Returns a world with six messages in three extents, and the offset of message 3.
fn with_three_extents() -> (World, Offset) {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..3, 150 * KIB);
    let offset = world.log_end();
    world.publish_numbers(3..6, 150 * KIB);
    (world, offset)
}

/// Returns the offsets of messages 2 and 3, given that of message 3.
fn records_of_2_and_3(offset: Offset) -> [Offset; 2] {
    [Offset(offset.0 - 1), offset]
}

/// Like `World::drain`, and also waits out the pause after a failed read.
fn drain_across_pause(world: &mut World) -> Vec<usize> {
    let mut numbers = world.drain("q");
    world.pass_ms(100);
    numbers.extend(world.drain("q"));
    numbers
}

fn remove_page(world: &World, index: usize) {
    let id = world.pages_in_use()[index];
    world.store.borrow_mut().pages.remove(&id).unwrap();
}

/// Returns a restarted world for each kind of damage to messages 2 and 3, with an undamaged store for it.
fn damaged_worlds() -> Vec<(World, Store)> {
    type Damage = fn(&mut Store, &[PageId], Offset);
    let damages: [(bool, Damage); 4] = [
        (true, |store, ids, _| _ = store.pages.remove(&ids[1])),
        (true, |store, ids, _| {
            let mut bytes = store.pages[&ids[1]].to_vec();
            bytes[KIB] ^= 1;
            bytes[200 * KIB] ^= 1;
            store.pages.insert(ids[1], bytes.into());
        }),
        (true, |store, ids, _| {
            let other = store.pages[&ids[2]].clone();
            store.pages.insert(ids[1], other);
        }),
        (false, |store, _, offset| {
            store.damaged.extend(records_of_2_and_3(offset))
        }),
    ];
    let mut worlds = Vec::new();
    for (is_paged, damage) in damages {
        let (mut world, offset) = with_three_extents();
        if is_paged {
            world.trim();
        }
        let intact = Store {
            pages: world.store.borrow().pages.clone(),
            ..Store::default()
        };
        let ids = world.stored_pages();
        damage(&mut world.store.borrow_mut(), &ids, offset);
        world.restart_from_checkpoint();
        worlds.push((world, intact));
    }
    worlds
}

#[test]
fn a_loss_is_reported_and_once_it_is_given_up_the_other_messages_arrive() {
    for (mut world, _) in damaged_worlds() {
        assert_eq!(drain_across_pause(&mut world), [0, 1]);
        world.restart_from_checkpoint();
        for _ in 0..3 {
            world.pass_ms(RECHECK_MS);
            let status = world.status("q");
            assert_eq!((status.lost, status.waiting), (2, 4));
        }
        let listing = world.list_steps(MessageState::Waiting, 9);
        assert!(matches!(listing, Err(ListError::Missing(_))));

        assert_eq!(world.give_up(), 2);
        assert_eq!(world.give_up(), 0);
        assert_eq!(world.drain("q"), [4, 5]);
        let status = world.status("q");
        assert_eq!(
            (status.lost, status.counts.skipped, status.backlog_bytes),
            (0, 2, 0)
        );
        assert_eq!(world.swept_page_count(), 0);
        assert!(world.hub.is_idle());
    }
}

#[test]
fn lost_messages_arrive_in_order_once_they_are_put_back() {
    for (mut world, intact) in damaged_worlds() {
        assert_eq!(drain_across_pause(&mut world), [0, 1]);
        assert_eq!(world.status("q").lost, 2);
        world.store.replace(intact);
        world.pass_ms(RECHECK_MS);
        assert_eq!(world.status("q").lost, 0);
        assert_eq!(world.drain("q"), [2, 3, 4, 5]);
    }
}

#[test]
fn giving_up_finds_damage_that_no_worker_has_reached_and_spares_the_rest() {
    for (mut world, _) in damaged_worlds() {
        assert_eq!(world.give_up(), 2);
        world.trim();
        assert_eq!(drain_across_pause(&mut world), [0, 1, 4, 5]);
    }
}

#[test]
fn a_start_reports_a_missing_page_without_a_worker_and_without_a_read() {
    let (mut world, _) = with_three_extents();
    world.trim();
    remove_page(&world, 2);
    world.restart_from_checkpoint();
    world.commit_all();
    assert_eq!(world.status("q").lost, 2);
    assert_eq!(world.store.borrow().pages_read, 0);
}

#[test]
fn a_start_reports_a_damaged_log_without_a_worker() {
    let (mut world, offset) = with_three_extents();
    world.store.borrow_mut().damaged.insert(offset);
    world.restart_from_checkpoint();
    world.commit_all();
    assert_eq!(world.status("q").lost, 2);
}

#[test]
fn lost_messages_keep_the_log_only_up_to_a_limit_and_then_stay_lost() {
    let (mut world, offset) = with_three_extents();
    world.store.borrow_mut().damaged.insert(offset);
    world.allow_trim();
    world.commit_all();
    assert_eq!(world.swept_page_count(), 2);
    let chat = send_action(to_group("chat"), &"x".repeat(1 << 20));
    for _ in 0..250 {
        world.execute(chat.clone()).unwrap();
    }
    assert!(world.hub.log_start() <= Some(offset));
    for _ in 0..10 {
        world.execute(chat.clone()).unwrap();
    }
    assert!(world.hub.log_start() > Some(offset));

    world.store.borrow_mut().damaged.clear();
    world.pass_ms(RECHECK_MS);
    assert_eq!(world.status("q").lost, 2);
    assert_eq!(world.give_up(), 2);
    assert_eq!(world.drain("q"), [0, 1, 4, 5]);
}

#[test]
fn a_copy_reports_a_damaged_log_copies_the_rest_and_finishes_after_the_repair() {
    let (mut world, offset) = with_three_extents();
    world.store.borrow_mut().damaged.insert(offset);
    world.allow_trim();
    world.commit_all();
    assert_eq!(world.status("q").lost, 2);
    assert_eq!(world.swept_page_count(), 2);
    world.pass_ms(5_000);
    assert!(world.hub.log_start() < Some(offset));

    world.store.borrow_mut().damaged.clear();
    world.pass_ms(RECHECK_MS);
    assert_eq!(world.swept_page_count(), 3);
    assert_eq!(world.status("q").lost, 0);
}

#[test]
fn giving_up_counts_the_messages_in_all_states_and_ends_their_leases() {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..5, 0);
    let jobs = world.pull("q", 4);
    world.trim();
    world.execute(jobs[0].settle(Outcome::Complete)).unwrap();
    world
        .execute(jobs[1].settle_because(Outcome::DeadLetter, "in the log"))
        .unwrap();
    world.execute(jobs[2].settle(Outcome::Abandon)).unwrap();
    remove_page(&world, 0);
    world.restart_from_checkpoint();
    world.commit_all();
    assert_eq!(world.status("q").lost, 4);

    assert_eq!(world.give_up(), 4);
    assert_eq!(world.execute(jobs[3].settle(Outcome::Complete)), STALE);
    assert_eq!(world.status("q").backlog_bytes, 0);
}

#[test]
fn a_message_whose_reason_is_given_up_stays_without_one() {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..1, 300 * KIB);
    let job = world.pull_one("q");
    world
        .execute(job.settle_because(Outcome::DeadLetter, "lost"))
        .unwrap();
    world.trim();
    remove_page(&world, 1);
    world.restart_from_checkpoint();
    world.commit_all();
    assert_eq!(world.status("q").lost, 1);

    assert_eq!(world.give_up(), 0);
    assert_eq!(world.list(MessageState::Dead)[0].reason, None);
    assert_eq!(world.replay(None), 1);
    assert_eq!(world.drain("q"), [0]);
    assert_eq!(world.status("q").backlog_bytes, 0);
}

#[test]
fn a_lost_delayed_message_holds_up_no_other() {
    let mut world = world_with(over("g"));
    world.publish_to("g", "0");
    let job = world.pull_one("q");
    world.execute(job.settle(Outcome::Abandon)).unwrap();
    world.trim();
    remove_page(&world, 0);
    world.publish_to("g", "1");
    assert_eq!(drain_across_pause(&mut world), [1]);
    assert_eq!(world.status("q").lost, 1);
}

#[test]
fn a_message_from_after_a_start_or_after_the_report_is_not_given_up_with_the_lost_ones() {
    let restart: fn(&mut World) = World::restart_from_checkpoint;
    let report = |world: &mut World| {
        let job = world.pull_one("q");
        world.execute(job.settle(Outcome::Abandon)).unwrap();
        drain_across_pause(world);
        assert_eq!(world.status("q").lost, 1);
    };
    for prepare in [restart, report] {
        let mut world = world_with(over("g"));
        let offset = world.log_end();
        world.publish_to("g", "0");
        world.store.borrow_mut().damaged.insert(offset);
        prepare(&mut world);
        world.publish_to("g", "1");
        assert_eq!(world.give_up(), 1);
        assert_eq!(world.drain("q"), [1]);
    }
}

#[test]
fn a_merge_in_flight_does_not_bring_back_what_is_given_up() {
    let mut world = world_with(over("g"));
    world.publish_to("g", "0");
    world.trim();
    world.publish_to("g", "1");
    assert_eq!(world.copy_until_write()[0].items.len(), 2);
    remove_page(&world, 0);
    assert_eq!(world.give_up(), 1);
    assert_eq!(world.swept_page_count(), 1);
    world.restart_from_checkpoint();
    assert_eq!(world.drain("q"), [1]);
}

#[test]
fn giving_up_spares_messages_that_have_been_moved_since_they_were_missed() {
    let (mut world, offset) = with_three_extents();
    world.store.borrow_mut().damaged.insert(offset);
    let give_up = world.plan_give_up();
    world.store.borrow_mut().damaged.clear();
    world.trim();
    assert_eq!(count_of(world.execute(give_up)), 0);
    assert_eq!(world.drain("q"), [0, 1, 2, 3, 4, 5]);
}

/// Returns restarted worlds with 100 messages in one extent, of which only those in the returned range are damaged.
/// The first has them in the log, and the second in a page.
fn with_damage_inside_an_extent() -> Vec<(World, Range<usize>)> {
    let mut in_log = world_with(over("g"));
    in_log.publish_numbers(0..40, KIB);
    let offset = in_log.log_end();
    in_log.publish_numbers(40..100, KIB);
    in_log.store.borrow_mut().damaged.insert(offset);
    in_log.restart_from_checkpoint();

    let mut in_page = world_with(over("g"));
    in_page.publish_numbers(0..100, KIB);
    in_page.trim();
    for bytes in in_page.store.borrow_mut().pages.values_mut() {
        let mut damaged = bytes.to_vec();
        let at = memchr::memmem::find(&damaged, b"41   ").unwrap();
        damaged[at] ^= 1;
        *bytes = damaged.into();
    }
    in_page.restart_from_checkpoint();
    vec![(in_log, 40..41), (in_page, 40..44)]
}

#[test]
fn giving_up_spares_the_intact_messages_of_a_damaged_extent() {
    for (mut world, damaged) in with_damage_inside_an_extent() {
        assert_eq!(world.give_up(), damaged.len() as u64);
        assert_eq!(world.give_up(), 0);
        assert_eq!(
            world.drain("q"),
            Vec::from_iter((0..damaged.start).chain(damaged.end..100))
        );
        assert_eq!(world.status("q").backlog_bytes, 0);
    }
}

#[test]
fn no_message_overtakes_a_damaged_one_if_a_read_reaches_its_limit_behind_it() {
    for is_paged in [false, true] {
        let mut world = world_with(over("g"));
        world.publish_numbers(0..1, 400 * KIB);
        world.publish_numbers(1..20, KIB);
        let offset = world.log_end();
        world.publish_numbers(20..200, KIB);
        if is_paged {
            world.trim();
        }
        let mut store = world.store.borrow_mut();
        let intact = Store {
            pages: store.pages.clone(),
            ..Store::default()
        };
        store.damaged.insert(offset);
        for bytes in store.pages.values_mut() {
            let mut damaged = bytes.to_vec();
            if let Some(at) = memchr::memmem::find(&damaged, b"21   ") {
                damaged[at] ^= 1;
            }
            *bytes = damaged.into();
        }
        drop(store);
        world.restart_from_checkpoint();
        let mut delivered = drain_across_pause(&mut world);
        world.store.replace(intact);
        world.pass_ms(RECHECK_MS);
        delivered.extend(drain_across_pause(&mut world));
        assert_eq!(delivered, Vec::from_iter(0..200));
    }
}

#[test]
fn a_message_that_is_put_back_after_it_was_given_up_takes_the_place_of_no_other() {
    let (mut world, _) = with_damage_inside_an_extent().remove(0);
    assert_eq!(world.give_up(), 1);
    world.store.borrow_mut().damaged.clear();
    assert_eq!(world.drain("q"), Vec::from_iter((0..40).chain(41..100)));
}

#[test]
fn a_loss_is_skipped_if_messages_of_its_extent_were_delivered_since_it_was_read() {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..2, 0);
    let offset = world.log_end();
    world.publish_numbers(2..4, 0);
    world.store.borrow_mut().damaged.insert(offset);
    let give_up = world.plan_give_up();
    // The leader still has all messages in memory.
    let job = world.pull_one("q");
    assert_eq!(count_of(world.execute(give_up)), 0);
    assert_eq!(world.give_up(), 1);
    world.execute(job.settle(Outcome::Complete)).unwrap();
    assert_eq!(drain_across_pause(&mut world), [1, 3]);
}

#[test]
fn a_hole_without_a_message_of_the_subscription_is_no_loss() {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..2, 0);
    let offset = world.log_end();
    world.publish_to("other", "nobody needs this");
    world.publish_numbers(2..4, 0);
    world.store.borrow_mut().damaged.insert(offset);
    world.restart_from_checkpoint();
    world.commit_all();
    assert!(!world.record_summaries().contains(&"checked".to_owned()));
    assert_eq!(world.drain("q"), [0, 1, 2, 3]);
}
