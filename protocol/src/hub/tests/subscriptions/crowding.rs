//! The groups that fill an ordered subscription are slowed down, and the others go on.

use super::order::{ordered, with_held_max};
use super::*;
use crate::hub::{BacklogLimit, GROUP_WAIT_MS};
use crate::wire::Upstream;

const HELD_MAX: usize = 2_000;

impl World {
    /// Publishes 20 jobs at a time to a group until it is refused. Returns the number that were taken.
    fn flood(&mut self, to: &str, bytes: usize) -> usize {
        let items = vec![item(to, &numbered(0, bytes)); 20];
        for count in (0..200_000).step_by(items.len()) {
            if is_refused(self.execute(Action::transact(items.clone(), Vec::new()))) {
                return count;
            }
        }
        panic!("{to} is never refused")
    }

    /// Checks that a job of a new group is taken, and is leased at once.
    #[track_caller]
    fn expect_room_for(&mut self, to: &str) {
        let before = self.status("q");
        assert!(!before.is_stalled);
        self.publish_to(to, "other");
        assert_eq!(self.status("q").leased, before.leased + 1);
    }

    fn acks_of(&mut self, client: &Client, request: Upstream) -> Vec<String> {
        let mut frames = self.round_trip(client, request);
        frames.retain(|frame| frame.starts_with("ack"));
        frames
    }
}

fn is_refused(result: CommandResult) -> bool {
    match result {
        Ok(_) => false,
        Err(CommandError::BacklogFull(full)) if full.limit == BacklogLimit::Group => true,
        Err(error) => panic!("{error:?}"),
    }
}

fn with_free_worker() -> World {
    let mut world = with_held_max(HELD_MAX);
    world.add_worker("w", 100, u64::MAX);
    world
}

#[test]
fn at_nine_tenths_of_the_limit_only_the_flooded_group_is_refused() {
    let mut world = with_free_worker();
    assert_eq!(world.flood("a", 0), 1_820);
    world.expect_room_for("b");

    let ann = world.open("ann");
    let acks = world.acks_of(&ann, publish(1, "a", "x"));
    assert_eq!(acks, ["ack 1 TooManyRequests"]);
    let received = world.status("q").counts.received;
    let mut without_ack = publish(2, "a", "x");
    if let Upstream::SendToGroup { ack_id, .. } = &mut without_ack {
        *ack_id = None;
    }
    world.round_trip(&ann, without_ack);
    assert_eq!(world.status("q").counts.received, received);
    assert_eq!(world.acks_of(&ann, publish(3, "b", "x")), ["ack 3"]);

    for _ in 0..25 {
        world.execute(world.complete_leases()).unwrap();
    }
    assert_eq!(world.acks_of(&ann, publish(1, "a", "x")), ["ack 1"]);
}

#[test]
#[ignore = "slow"]
fn by_default_a_group_is_refused_at_90_000_jobs_and_the_next_at_1_000() {
    let mut world = world_with(ordered());
    world.add_worker("w", 16, u64::MAX);
    assert_eq!(world.flood("a", 0), 90_020);
    assert_eq!(world.flood("b", 0), 1_020);
    world.expect_room_for("c");
}

#[test]
fn a_transaction_that_completes_a_job_may_publish_to_its_flooded_group() {
    let mut world = with_held_max(HELD_MAX);
    world.publish_jobs("a1");
    let job = world.pull_one("q");
    world.add_worker("w", 100, u64::MAX);
    world.flood("a", 0);
    for (outcome, expected) in [(Outcome::Renew, true), (Outcome::Complete, false)] {
        let action = Action::transact(vec![item("a", "next")], vec![job.settlement(outcome)]);
        assert_eq!(is_refused(world.execute(action)), expected);
    }
}

#[test]
fn shares_shrink_so_that_many_flooded_groups_leave_room() {
    let mut world = with_held_max(10_000);
    world.add_worker("w", 100, u64::MAX);
    for number in 0..16 {
        world.flood(&format!("flood{number}"), 0);
    }
    world.expect_room_for("b");
}

#[test]
fn a_flood_that_outruns_the_cursor_is_refused_before_any_of_it_is_held() {
    let mut world = with_free_worker();
    for _ in 0..200 {
        world.command(Action::transact(vec![item("a", "0"); 20], Vec::new()));
    }
    world.commit_all();
    assert!(world.status("q").counts.received < 1_900);
    world.expect_room_for("b");
}

#[test]
fn a_backlog_without_a_free_worker_is_not_refused() {
    let mut world = with_held_max(HELD_MAX);
    world.add_worker("w", 1, u64::MAX);
    world.publish_run("a", 2 * HELD_MAX);
    assert!(!world.status("q").is_stalled);
}

#[test]
fn a_flood_of_large_jobs_leaves_room_within_the_limit_on_bytes() {
    let mut world = world_with(SubscriptionSettings {
        backlog_bytes_max: 10 << 20,
        ..ordered()
    });
    world.add_worker("w", 100, u64::MAX);
    world.flood("a", 10 * KIB);
    world.expect_room_for("b");
}

#[test]
fn while_memory_is_short_a_group_is_refused_earlier() {
    let mut world = world_with(ordered());
    world.add_worker("w", 100, u64::MAX);
    world.budget.hub_state().set_capacity(4 << 20);
    assert!(world.flood("a", 0) < 12_000);
    world.expect_room_for("b");
}

#[test]
fn a_gateway_that_does_not_lead_refuses_the_group_too() {
    let mut cluster = Cluster::new(2);
    let settings = SubscriptionSettings {
        backlog_bytes_max: 100_000,
        ..ordered()
    };
    let create = put("q", settings, SubscriptionStart::New);
    assert_eq!(cluster.execute(B, create), CREATED);
    cluster.execute(A, send_action(to_group("a"), "a")).unwrap();
    cluster[B].start_pull("q", 1);
    cluster.commit_all();
    cluster[B].start_pull("q", 1);
    cluster.commit_all();
    let job = || send_action(to_group("a"), &numbered(0, 4 * KIB));
    while !is_refused(cluster.execute(A, job())) {}
    assert!(is_refused(cluster.execute(B, job())));
    cluster.execute(B, send_action(to_group("b"), "b")).unwrap();
    assert_eq!(cluster[B].status("q").leased, 2);
}

#[test]
fn a_client_that_always_retries_gets_a_final_error_if_its_group_may_wait_for_it() {
    let mut world = with_held_max(HELD_MAX);
    world.change(SubscriptionSettings {
        ack_wait_seconds: 600,
        ..ordered()
    });
    let [worker, other] = ["worker", "other"].map(|id| world.open(id));
    worker.attachment.require_strict_order();
    other.attachment.require_strict_order();
    world.add_worker("worker", 100, u64::MAX);
    world.flood("a", 0);
    let request = || publish(1, "a", "x");
    assert_eq!(world.acks_of(&worker, request()), ["ack 1 BadRequest"]);
    assert_eq!(world.acks_of(&worker, publish(2, "b", "x")), ["ack 2"]);

    // The wait begins anew with each job of the group.
    for _ in 0..2 {
        world.execute(world.complete_leases()).unwrap();
        assert_eq!(world.acks_of(&other, request()), ["ack 1 TooManyRequests"]);
        world.pass_ms(GROUP_WAIT_MS - 1);
        assert_eq!(world.acks_of(&other, request()), ["ack 1 TooManyRequests"]);
    }
    world.pass_ms(1);
    assert_eq!(world.acks_of(&other, request()), ["ack 1 BadRequest"]);
    assert_eq!(world.acks_of(&other, publish(2, "b", "x")), ["ack 2"]);
}
