//! Races between the leader's records and those of requests and of other gateways. The log's order decides
//! each.

use super::*;
use crate::log::{HistoryRecord, SubscriptionChange};

fn pull_one(cluster: &mut Cluster, node: usize) -> Job {
    let pull = cluster[node].start_pull("q", 1);
    cluster.commit_all();
    cluster[node].pulled(pull).expect("an answer").remove(0)
}

#[test]
fn a_renewal_wins_only_if_it_reaches_the_log_before_the_expiry() {
    for (first, second) in [(B, A), (A, B)] {
        let mut cluster = cluster();
        cluster.execute(A, send_action(to_group("g"), "a")).unwrap();
        let job = pull_one(&mut cluster, B);
        cluster.wait_ms(ACK_WAIT_MS);
        let renewal = cluster[B].command(job.settle(Outcome::Renew));
        while !cluster[first].appends.is_empty() {
            cluster.store_next_append(first);
        }
        assert!(!cluster[second].appends.is_empty());
        cluster.commit_all();
        let expected = if first == B {
            (Ok(CommandOutcome::Executed), 1)
        } else {
            (STALE, 0)
        };
        assert_eq!(
            (
                cluster[B].command_results[&renewal],
                cluster[A].status("q").leased
            ),
            expected
        );
        cluster.expect_equal_folds();
    }
}

#[test]
fn a_pull_that_ends_while_a_delivery_is_in_flight_gets_the_message_or_leaves_it() {
    for first in [A, B] {
        let mut cluster = cluster();
        let pull = cluster[B].start_pull("q", 1);
        cluster.commit_all();
        cluster[A].command(send_action(to_group("g"), "a"));
        cluster.store_next_append(A);
        cluster.catch_up_all();
        cluster[B].wait_ms(PULL_WAIT_MS);
        assert!(
            cluster[B].pulled(pull).is_none(),
            "the timer alone answers nothing"
        );
        cluster.store_next_append(first);
        cluster.commit_all();
        let mut jobs = cluster[B].pulled(pull).unwrap();
        assert_eq!(jobs.len(), usize::from(first == A));
        jobs.extend((first == B).then(|| pull_one(&mut cluster, B)));
        assert_eq!(summaries(&jobs), ["a/1"]);
        cluster.expect_equal_folds();
    }
}

#[test]
fn a_pull_that_is_cancelled_before_it_has_joined_still_leaves() {
    let mut world = world_with(over("g"));
    let pull = world.start_pull("q", 1);
    world.handle(Input::CancelPull(pull));
    assert!(!world.hub.is_idle());
    world.commit_all();
    assert_eq!(
        (world.pulled(pull).unwrap().len(), world.status("q").workers),
        (0, 0)
    );
    assert!(world.hub.is_idle());
}

#[test]
fn a_pull_fails_if_its_subscription_is_missing_or_deleted_or_its_record_is_not_stored() {
    let mut world = world_with(over("g"));
    let not_stored = world.start_pull("q", 1);
    world.fail(crate::log::FailureCertainty::Definite);
    let missing = world.start_pull("other", 1);
    let deleted = world.start_pull("q", 1);
    world.commit_all();
    world
        .execute(Action::delete_subscription(name("q")))
        .unwrap();
    assert_eq!(
        world.pull_results[&not_stored],
        Err(CommandError::Unavailable)
    );
    for pull in [missing, deleted] {
        assert_eq!(
            world.pull_results[&pull],
            Err(SubscriptionError::NotFound.into())
        );
    }
}

#[test]
fn a_pull_fails_and_takes_no_attempt_if_its_producer_is_fenced_before_or_while_it_waits() {
    let mut world = world_with(over("g"));
    let start_as = |world: &mut World, producer| {
        let request = world.pull_request("q", 1);
        let id = world.submit_pull(PullRequest {
            producer,
            ..request
        });
        world.commit_all();
        id
    };
    let old = fence(&mut world);
    let waiting = start_as(&mut world, old);
    let new = fence(&mut world);
    world.publish_to("g", "a");
    let late = start_as(&mut world, old);
    for pull in [waiting, late] {
        assert_eq!(world.pull_results[&pull], Err(CommandError::ProducerFenced));
    }
    let current = start_as(&mut world, new);
    assert_eq!(summaries(&world.pulled(current).unwrap()), ["a/1"]);
}

#[test]
fn a_delivery_that_was_planned_before_a_purge_delivers_nothing() {
    let mut cluster = cluster();
    let pull = cluster[B].start_pull("q", 1);
    cluster.commit_all();
    cluster[A].command(send_action(to_group("g"), "purged"));
    cluster.store_next_append(A);
    cluster.catch_up_all();
    let command = cluster[B].command(purge(MessageState::Waiting));
    cluster.store_next_append(B);
    assert_eq!(cluster.store_next_append(A), ["assigned 1"]);
    cluster
        .execute(A, send_action(to_group("g"), "new"))
        .unwrap();
    assert_eq!(count_of(cluster[B].command_results[&command]), 1);
    assert_eq!(summaries(&cluster[B].pulled(pull).unwrap()), ["new/1"]);
}

#[test]
fn records_for_a_deleted_subscription_do_not_affect_a_new_one_of_the_same_name() {
    let mut world = world_with(over("g"));
    let alice = world.open("alice");
    world.publish_to("g", "leased");
    let job = world.pull_one("q");
    world.add_worker("alice", 9, u64::MAX);
    world.command(send_action(to_group("g"), "offered"));
    world.store();
    world.apply();
    assert_eq!(world.pending_record_count(), 1);
    world.create_foreign("keeps-the-log", SubscriptionStart::First);
    let deletion = SubscriptionChange {
        name: name("q"),
        settings: None,
        start: SubscriptionStart::New,
        replaces: None,
        keeps_paused: false,
    };
    world.store_foreign(Body::Subscription(SubscriptionRecord::Changed(Box::new(
        deletion,
    ))));
    world.create_foreign("q", SubscriptionStart::First);
    world.add_worker("alice", 9, u64::MAX);
    assert_eq!(summaries(&world.jobs_of(&alice)), ["leased/1", "offered/1"]);
    assert_eq!(world.execute(job.settle(Outcome::Complete)), STALE);
    assert_eq!(world.status("q").counts.delivered, 2);
}

#[test]
fn the_log_decides_between_a_trim_and_a_subscription_from_the_first_message() {
    for is_trim_first in [false, true] {
        let mut world = world_with(over("other"));
        world.publish_to("g", "old");
        let position = Offset(world.log.len() as u64 - 2);
        world.wait_ms(5_000);
        assert!(matches!(
            world.appends[0].1[0].body,
            Body::History(HistoryRecord::LogStart(_))
        ));
        if is_trim_first {
            world.store();
        }
        world.create_foreign("first", SubscriptionStart::First);
        world.create_foreign("after", SubscriptionStart::After(position));
        world.apply();
        world.commit_all();
        assert_eq!(world.pull("first", 9).len(), usize::from(!is_trim_first));
        assert_eq!(
            world.hub.subscription(&name("after"), world.now).is_some(),
            !is_trim_first
        );
    }
}

#[test]
fn a_gateway_that_has_not_seen_a_lease_does_not_refuse_its_settlement() {
    let mut cluster = cluster();
    cluster[A].command(send_action(to_group("g"), "a"));
    let pull = cluster[A].start_pull("q", 1);
    while !cluster[A].appends.is_empty() {
        cluster.store_next_append(A);
        cluster.catch_up(A);
    }
    let job = cluster[A].pulled(pull).unwrap().remove(0);
    assert_eq!(cluster[B].status("q").counts.received, 0);
    assert_eq!(
        cluster.execute(B, job.settle(Outcome::Complete)),
        Ok(CommandOutcome::Executed)
    );
}

#[test]
fn a_new_leader_continues_with_the_leases_and_without_the_workers_and_late_records_of_the_old_one()
{
    let mut cluster = cluster();
    cluster.execute(A, send_action(to_group("g"), "a")).unwrap();
    let job = pull_one(&mut cluster, A);
    cluster[A].start_pull("q", 1);
    cluster.commit_all();
    let pull = cluster[B].start_pull("q", 1);
    cluster[B].command(send_action(to_group("g"), "b"));
    cluster.store_next_append(B);
    cluster.store_next_append(B);
    cluster.catch_up_all();
    cluster.declare_gone(B, A);
    cluster.store_next_append(B);
    assert_eq!(cluster.store_next_append(A), ["assigned 1"]);
    cluster.catch_up(B);
    cluster[B].commit_all();
    assert_eq!(summaries(&cluster[B].pulled(pull).unwrap()), ["b/1"]);
    assert_eq!(
        cluster[B].execute(job.settle(Outcome::Complete)),
        Ok(CommandOutcome::Executed)
    );
    assert_eq!(cluster[B].status("q").workers, 0);
}

#[test]
fn the_leader_skips_no_message_of_a_transaction_that_is_partly_applied() {
    let mut world = world_with(over("g"));
    let _member = world.open_in("member", &["g"]);
    let pull = world.start_pull("q", 9);
    world.commit_all();
    world.hub.set_fold_steps_max(1);
    let items = ["a", "b", "c"].map(|text| item("g", text)).to_vec();
    world.execute(Action::transact(items, Vec::new())).unwrap();
    assert_eq!(
        summaries(&world.pulled(pull).unwrap()),
        ["a/1", "b/1", "c/1"]
    );
}

impl World {
    /// Stores a record that creates a subscription to the group `g`, without applying it.
    fn create_foreign(&mut self, subscription: &str, start: SubscriptionStart) {
        let change = SubscriptionChange {
            name: name(subscription),
            settings: Some(over("g")),
            start,
            replaces: None,
            keeps_paused: false,
        };
        self.store_foreign(Body::Subscription(SubscriptionRecord::Changed(Box::new(
            change,
        ))));
    }
}

#[test]
fn a_read_whose_messages_have_moved_to_a_page_is_repeated_at_once() {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..1, 0);
    world.restart();
    world.commit_all();
    let pull = world.start_pull("q", 1);
    world.commit_appends();
    assert_eq!(world.pending_read_count(), 1);
    let overtaken = std::mem::take(&mut world.io);
    world.trim();
    world.io = overtaken;
    world.commit_all();
    assert_eq!(summaries(&world.pulled(pull).unwrap()), ["0/1"]);
}
