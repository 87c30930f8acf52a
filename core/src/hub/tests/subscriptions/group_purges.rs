//! The purge of one group's waiting jobs. A job's text is its group, a letter, followed by its number there.

use super::order::{ordered, with_held_max};
use super::*;
use crate::hub::PURGED_GROUPS_MAX;

#[test]
fn held_jobs_go_at_once_and_earlier_ones_as_the_cursor_passes_them() {
    for restarts in [false, true] {
        let mut world = with_held_max(2);
        world.publish_jobs("a1 a2 a3 b1 a4 b2 a5 c1");
        let job = world.expect_jobs(&["a1/1"]).remove(0);
        assert_eq!(count_of(world.execute(purge_group("a"))), 2);
        world.publish_jobs("a6");
        if restarts {
            world.trim();
            world.restart_from_checkpoint();
        }
        world.expect_jobs(&["b1/1"]);
        world.settle_job(&job, Outcome::Complete);
        world.execute(purge_group("b")).unwrap();
        world.expect_jobs(&["c1/1", "a6/1"]);
        let status = world.status("q");
        assert_eq!((status.waiting, status.counts.skipped), (0, 5));
    }
}

#[test]
fn purged_jobs_at_the_cursor_are_dropped_without_a_worker_and_with_or_without_order() {
    for settings in [ordered(), over("*")] {
        let mut world = world_with(settings);
        world.publish_run("a", 2_500);
        world.publish_jobs("b1 a1 c1");
        assert_eq!(count_of(world.execute(purge_group("a"))), 0);
        assert_eq!(world.status("q").waiting, 3);
        world.expect_jobs(&["b1/1", "c1/1"]);
        world.execute(world.complete_leases()).unwrap();
        let status = world.status("q");
        assert_eq!((status.backlog_bytes, status.counts.skipped), (0, 2_501));
    }
}

#[test]
fn a_purged_job_does_not_become_a_dead_letter() {
    let mut world = world_with(SubscriptionSettings {
        retention_seconds: 60,
        ..ordered()
    });
    world.publish_jobs("b1 a1 b2");
    world.execute(purge_group("a")).unwrap();
    world.pass_ms(60_000);
    assert_eq!(texts(&world.list(MessageState::Dead)), ["b1", "b2"]);
}

#[test]
fn the_number_of_unfinished_purges_is_limited() {
    let mut world = world_with(ordered());
    world.publish_jobs("b1");
    for number in 0..PURGED_GROUPS_MAX {
        world.execute(purge_group(&number.to_string())).unwrap();
    }
    let refusal = Err(SubscriptionError::TooManyPurges.into());
    assert_eq!(world.execute(purge_group("a")), refusal);
    world.execute(purge_group("0")).unwrap();
    world.expect_jobs(&["b1/1"]);
    world.execute(purge_group("a")).unwrap();
}
