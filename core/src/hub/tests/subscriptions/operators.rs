//! What an operator sees and does: listings, purges, changes of settings, and the age of the oldest message.

use super::*;
use crate::hub::LIST_BYTES_MAX;
use crate::wire::WorkerName;
use MessageState::{Dead, Delayed, Leased, Waiting};

/// The texts that `with_all_states` has in each state.
const TEXTS: [(MessageState, [&str; 2]); 4] = [
    (Dead, ["0", "1"]),
    (Delayed, ["2", "3"]),
    (Leased, ["4", "5"]),
    (Waiting, ["6", "7"]),
];

fn slow() -> SubscriptionSettings {
    SubscriptionSettings {
        ack_wait_seconds: 3_600,
        backoff_seconds: vec![3_600],
        retention_seconds: 600,
        ..over("g")
    }
}

/// Returns a world with two messages in each state, and the deliveries of those that are not waiting.
fn with_all_states() -> (World, Vec<Job>) {
    let mut world = world_with(slow());
    world.publish_numbers(0..8, 0);
    let request = PullRequest {
        worker: Some(WorkerName::new("w-1").unwrap()),
        ..world.pull_request("q", 6)
    };
    let pull = world.submit_pull(request);
    world.commit_all();
    let jobs = world.pulled(pull).unwrap();
    world
        .execute(settle_all(&jobs[..2], Outcome::DeadLetter))
        .unwrap();
    world
        .execute(settle_all(&jobs[2..4], Outcome::Abandon))
        .unwrap();
    (world, jobs)
}

#[test]
fn a_listing_shows_the_messages_of_one_state_from_the_log_or_from_pages() {
    let (mut world, jobs) = with_all_states();
    let from_log = TEXTS.map(|(state, _)| world.list(state));
    for (messages, (_, expected)) in from_log.iter().zip(TEXTS) {
        assert_eq!(texts(messages), expected);
    }
    for (listed, job) in from_log.concat().iter().zip(&jobs) {
        assert_eq!(listed.message.key, job.key());
        assert_eq!(listed.message.published_at, START);
        assert_eq!(listed.open.unwrap().attempts, 1);
    }
    let [dead, delayed, leased, waiting] = &from_log;
    assert_eq!(dead[0].open.unwrap().time, START);
    assert_eq!(delayed[0].open.unwrap().time, START.plus_seconds(3_600));
    let worker = leased[0].lease.as_ref().unwrap().worker.as_ref();
    assert_eq!(worker.unwrap().as_str(), "w-1");
    assert_eq!(waiting[0].open, None);

    world.trim();
    world.restart_from_checkpoint();
    assert_eq!(TEXTS.map(|(state, _)| world.list(state)), from_log);
    assert_eq!(summaries(&world.pull("q", 9)), ["6/1", "7/1"]);
}

#[test]
fn a_listing_goes_on_in_steps_of_limited_count_and_size_across_pages_and_the_log() {
    const BYTES: usize = 100 * KIB;
    for state in [Waiting, Dead] {
        let mut world = world_with(over("g"));
        world.publish_numbers(0..50, BYTES);
        world.trim();
        world.publish_numbers(50..60, BYTES);
        if state == Dead {
            world.reject_all();
        }
        let expected = Vec::from_iter((0..60).map(|number| number.to_string()));
        for count_max in [1, 7, 1_000] {
            let steps = world.list_steps(state, count_max).unwrap();
            assert_eq!(texts(&steps.concat()), expected);
            let longest = steps.iter().map(Vec::len).max().unwrap();
            assert!(
                longest <= count_max.min(LIST_BYTES_MAX / BYTES + 1),
                "{longest}"
            );
            assert!(
                longest >= count_max.min(LIST_BYTES_MAX / BYTES),
                "{longest}"
            );
        }
    }
}

#[test]
fn a_listing_fails_if_it_is_not_served_or_a_trim_overtakes_it() {
    let (mut world, _) = with_all_states();
    let start = |world: &World, subscription| {
        world
            .hub
            .backlogs()
            .list_messages(&name(subscription), Waiting, MessageRef::default(), 9)
    };
    assert_eq!(
        start(&world, "other").unwrap_err(),
        SubscriptionError::NotFound
    );
    assert_eq!(
        start(&world, "q").unwrap().finish().unwrap_err(),
        ListError::Incomplete
    );

    let listing = start(&world, "q").unwrap();
    world.trim();
    let Err(ListError::Missing(extent)) = world.finish(listing) else {
        panic!("the log is trimmed")
    };
    let loss = crate::log::Loss {
        extent,
        waiting: 0,
        intact: Vec::new(),
    };
    assert_eq!(
        world.hub.backlogs().lost_count(&name("q"), &loss),
        None,
        "it has only moved"
    );
}

#[test]
fn a_purge_drops_and_counts_the_messages_of_one_state() {
    for (purged, _) in TEXTS {
        let (mut world, jobs) = with_all_states();
        world.trim();
        assert_eq!(count_of(world.execute(purge(purged))), 2);
        assert_eq!(count_of(world.execute(purge(purged))), 0);
        let status = world.status("q");
        assert_eq!((status.counts.skipped, status.backlog_bytes), (2, 6 * 50));
        for (state, expected) in TEXTS {
            let count = if state == purged { 0 } else { 2 };
            assert_eq!(texts(&world.list(state)), expected[..count]);
        }
        assert_eq!(
            world.execute(jobs[4].settle(Outcome::Complete)) == STALE,
            purged == Leased
        );
        world.publish_to("g", "8");
        let expected: &[usize] = if purged == Waiting { &[8] } else { &[6, 7, 8] };
        assert_eq!(world.drain("q"), expected);
    }
}

#[test]
fn a_purge_keeps_the_workers_and_frees_their_credit() {
    let mut world = world_with(over("g"));
    let alice = world.open("alice");
    world.add_worker("alice", 1, u64::MAX);
    world.publish_numbers(0..3, 0);
    world.execute(purge(Waiting)).unwrap();
    world.publish_to("g", "3");
    world.execute(purge(Leased)).unwrap();
    assert_eq!(summaries(&world.jobs_of(&alice)), ["0/1", "3/1"]);
    let missing = Action::purge(name("other"), PurgeTarget::State(Dead));
    assert_eq!(
        world.execute(missing),
        Err(SubscriptionError::NotFound.into())
    );
}

#[test]
fn a_read_that_was_in_flight_during_a_purge_delivers_nothing_old() {
    let mut world = world_with(over("g"));
    let alice = world.open("alice");
    world.publish_to("g", "old");
    world.restart();
    world.commit_all();
    world.join_worker("alice", 9, u64::MAX);
    assert_eq!(world.pending_read_count(), 1);
    world.command(purge(Waiting));
    world.publish_to("g", "new");
    assert_eq!(summaries(&world.jobs_of(&alice)), ["new/1"]);
}

#[test]
fn an_update_applies_only_to_the_settings_that_it_has_seen() {
    let mut world = world_with(over("g"));
    let update = |subscription, outstanding_max| {
        let new = SubscriptionSettings {
            outstanding_max,
            ..over("g")
        };
        Action::update_subscription(name(subscription), over("g"), new)
    };
    assert_eq!(world.execute(update("q", 7)), Ok(CommandOutcome::Executed));
    assert_eq!(world.execute(update("q", 8)), Err(CommandError::Outdated));
    assert_eq!(world.status("q").settings.outstanding_max, 7);
    assert_eq!(
        world.execute(update("other", 7)),
        Err(SubscriptionError::NotFound.into())
    );
}

#[test]
fn no_change_of_the_settings_drops_or_ends_what_is_stored() {
    let (mut world, _) = with_all_states();
    let before = TEXTS.map(|(state, _)| world.list(state));
    for retention_seconds in [300, 60] {
        let lowest = SubscriptionSettings {
            ack_wait_seconds: 1,
            deliveries_max: 1,
            outstanding_max: 1,
            retention_seconds,
            backlog_max: Some(1),
            backlog_bytes_max: 1,
            ..over("g")
        };
        world
            .execute(put("q", lowest, SubscriptionStart::New))
            .unwrap();
    }
    world.trim();
    world.restart_from_checkpoint();
    world.pass_ms(599_999);
    assert_eq!(TEXTS.map(|(state, _)| world.list(state)), before);
    world.pass_ms(1);
    assert_eq!(texts(&world.list(Dead)), ["2", "3", "6", "7"]);
}

#[test]
fn a_lower_retention_holds_for_later_messages_and_a_higher_one_for_all() {
    for (retention_seconds, old_ms, new_ms) in [(60, 600_000, 60_000), (900, 900_000, 900_000)] {
        let mut world = world_with(slow());
        world.publish_to("g", "old");
        let changed = SubscriptionSettings {
            retention_seconds,
            ..slow()
        };
        world
            .execute(put("q", changed, SubscriptionStart::New))
            .unwrap();
        for ms in [old_ms, new_ms] {
            world.pass_ms(ms - 1);
            assert_eq!(world.status("q").waiting, 1);
            world.pass_ms(1);
            assert_eq!(world.status("q").waiting, 0);
            world.publish_to("g", "new");
        }
    }
}

#[test]
fn the_status_has_the_time_of_the_oldest_waiting_message_also_if_that_is_not_in_memory() {
    for bytes in [0, 600 * KIB] {
        let mut world = world_with(slow());
        assert_eq!(world.status("q").oldest_waiting, None);
        let mut times = Vec::new();
        for number in 0..4 {
            times.push(world.now);
            world.publish_to("g", &numbered(number, bytes));
            world.pass_ms(10_000);
        }
        world.trim();
        for time in times {
            world.restart_from_checkpoint();
            assert_eq!(world.status("q").oldest_waiting, Some(time));
            world.pull_one("q");
        }
        assert_eq!(world.status("q").oldest_waiting, None);
    }
}
