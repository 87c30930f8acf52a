//! Dead letters: their reasons, their retention, and replays.

use super::*;
use crate::log::DeathCause;
use crate::wire::limits::GROUP_NAME_UTF16_MAX;
use MessageState::{Dead, Delayed, Waiting};

const OUTDATED: CommandResult = Err(CommandError::Outdated);

/// Returns a world with this number of dead letters, which are kept for a minute.
fn with_dead_letters(count: usize, bytes: usize) -> World {
    let mut world = world_with(SubscriptionSettings {
        retention_seconds: 60,
        ..over("g")
    });
    world.publish_numbers(0..count, bytes);
    world.reject_all();
    world
}

#[test]
fn with_default_settings_a_job_that_fails_ten_times_is_kept() {
    let mut world = world_with(SubscriptionSettings {
        groups: vec!["g".to_owned()],
        ..SubscriptionSettings::default()
    });
    world.publish_to("g", "a");
    for _ in 0..10 {
        let job = world.pull_one("q");
        world.execute(job.settle(Outcome::Abandon)).unwrap();
        world.pass_ms(30_000);
    }
    assert!(world.pull("q", 1).is_empty());
    assert_eq!(texts(&world.list(Dead)), ["a"]);
}

#[test]
fn a_dead_letter_keeps_its_content_in_a_page_and_through_a_replay() {
    let mut world = world_with(over("€*"));
    let to = "€".repeat(GROUP_NAME_UTF16_MAX);
    let entries = (0..8).map(|number| (format!("k{number}"), "v".repeat(1_022)));
    let metadata = Metadata::new(entries).unwrap();
    let message = item(&to, "a").message;
    world
        .execute(Action::send(Sent {
            metadata,
            ..message
        }))
        .unwrap();
    let session = new_session_with_user("alice", crate::wire::Subprotocol::JsonReliable, "ada");
    let alice = world.open_with(session);
    world.round_trip(&alice, publish(1, &to, "b"));
    let jobs = world.pull("q", 2);
    world
        .execute(settle_all(&jobs, Outcome::DeadLetter))
        .unwrap();
    world.trim();
    assert_eq!(world.replay(None), 2);

    let content = |job: &Job| {
        (
            job.0.sender.clone(),
            job.0.payload.clone(),
            job.0.metadata.clone(),
        )
    };
    let again = world.pull("q", 2);
    assert_eq!(again.len(), 2);
    assert_eq!(
        Vec::from_iter(again.iter().map(content)),
        Vec::from_iter(jobs.iter().map(content))
    );
}

#[test]
fn only_the_last_reason_is_kept_and_counted_and_it_survives_in_pages() {
    let mut world = world_with(over("g"));
    world.publish_to("g", "a");
    let longest = "r".repeat(1_024);
    for reason in [longest.as_str(), "last"] {
        let job = world.pull_one("q");
        world
            .execute(job.settle_because(Outcome::Abandon, reason))
            .unwrap();
        assert_eq!(world.list(Delayed)[0].reason.as_deref(), Some(reason));
        assert_eq!(
            world.status("q").backlog_bytes,
            50 + 48 + reason.len() as u64
        );
        world.trim();
        world.restart_from_checkpoint();
    }
    world.reject_all();
    world.trim();
    let letter = world.list(Dead).remove(0);
    assert_eq!(letter.reason.as_deref(), Some("last"));
    assert_eq!(letter.open.unwrap().cause, Some(DeathCause::Rejected));

    world.execute(purge(Dead)).unwrap();
    assert_eq!(world.status("q").backlog_bytes, 0);
    assert_eq!(world.swept_page_count(), 0);
}

#[test]
fn the_reasons_and_the_messages_of_one_transaction_are_told_apart() {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..3, 0);
    let mut settlements = Vec::new();
    let outcomes = [Outcome::DeadLetter, Outcome::Complete, Outcome::DeadLetter];
    for (job, outcome) in world.pull("q", 3).iter().zip(outcomes) {
        settlements.push(Settlement {
            reason: Some(format!("of {}", job.text())),
            ..job.settlement(outcome)
        });
    }
    let items = vec![item("g", "3"), item("other", "x"), item("g", "4")];
    world.execute(Action::transact(items, settlements)).unwrap();
    for _ in 0..2 {
        let reasons = world
            .list(Dead)
            .into_iter()
            .map(|letter| letter.reason.unwrap());
        assert_eq!(Vec::from_iter(reasons), ["of 0", "of 2"]);
        assert_eq!(texts(&world.list(Waiting)), ["3", "4"]);
        world.trim();
    }
}

#[test]
fn a_dead_letter_lasts_for_the_retention_after_its_death() {
    let mut world = with_dead_letters(0, 0);
    world.publish_to("g", "a");
    world.pass_ms(50_000);
    world.reject_all();
    world.trim();
    world.restart_from_checkpoint();
    world.pass_ms(59_999);
    assert_eq!(world.status("q").dead, 1);
    world.pass_ms(1);
    let status = world.status("q");
    assert_eq!(
        (status.dead, status.counts.skipped, status.backlog_bytes),
        (0, 1, 0)
    );
    assert_eq!(world.swept_page_count(), 0);
}

#[test]
fn a_replay_puts_dead_letters_at_the_end_with_new_keys_attempts_and_retention() {
    for is_trimmed in [false, true] {
        let mut world = with_dead_letters(2, 0);
        world.create("other", over("g"));
        let watcher = world.open_in("watcher", &["g"]);
        world.pass_ms(59_000);
        world.publish_to("g", "2");
        assert_eq!(world.replay(None), 2);
        world.publish_to("g", "3");
        if is_trimmed {
            world.trim();
        }
        assert_eq!(
            world.read_frames(&watcher).len(),
            2,
            "a replay is no publish"
        );
        world.restart_from_checkpoint();
        world.pass_ms(59_000);

        let jobs = world.pull("q", 9);
        assert_eq!(summaries(&jobs), ["2/1", "0/1", "1/1", "3/1"]);
        assert!(jobs.is_sorted_by(|a, b| a.key() < b.key()));
        let status = world.status("q");
        assert_eq!((status.dead, status.counts.replayed), (0, 2));
        assert_eq!(world.drain("other"), [2, 3]);
    }
}

#[test]
fn a_replay_by_keys_leaves_out_those_that_are_not_dead() {
    let mut world = with_dead_letters(3, 0);
    world.publish_to("g", "3");
    let dead = keys(&world.list(Dead));
    let waiting = keys(&world.list(Waiting))[0];
    let of_another_epoch = MessageKey {
        epoch_prefix: 1,
        ..dead[0]
    };
    let chosen = BTreeSet::from([dead[1], waiting, of_another_epoch]);
    assert_eq!(world.replay(Some(&BTreeSet::new())), 0);
    assert_eq!(world.replay(Some(&chosen)), 1);
    assert_eq!(world.replay(Some(&chosen)), 0);
    assert_eq!(texts(&world.list(Dead)), ["0", "2"]);
    assert_eq!(world.drain("q"), [3, 1]);
}

#[test]
fn a_large_replay_takes_several_records_of_bounded_size() {
    for (count, bytes) in [(30, 40 * KIB), (1_001, 0)] {
        let mut world = with_dead_letters(count, bytes);
        world.trim();
        assert!(world.plan_replay(None).len() > 1);
        let start = world.log.len();
        assert_eq!(world.replay(None), count as u64);
        for record in &world.log[start..] {
            assert!(record.encode().len() <= 256 * KIB);
        }
        assert_eq!(world.drain("q"), Vec::from_iter(0..count));
        assert_eq!(world.swept_page_count(), 0);
    }
}

#[test]
fn a_replay_does_not_take_up_its_own_messages_when_they_die_again() {
    let mut world = with_dead_letters(1, 0);
    let began = world.log_end();
    world.replay(None);
    world.reject_all();
    let listing =
        world
            .hub
            .backlogs()
            .list_for_replay(&name("q"), MessageRef::default(), began, None);
    assert!(world.finish(listing.unwrap()).unwrap().messages.is_empty());
    assert_eq!(world.status("q").dead, 1);
}

#[test]
fn of_two_replays_of_a_dead_letter_only_the_first_takes_effect() {
    let mut world = with_dead_letters(2, 0);
    let all = world.plan_replay(None).remove(0);
    let second = BTreeSet::from([keys(&world.list(Dead))[1]]);
    assert_eq!(world.replay(Some(&second)), 1);
    assert_eq!(world.execute(all), OUTDATED);
    assert_eq!(world.replay(None), 1);

    // A read of the log must skip the ignored record.
    world.restart_from_checkpoint();
    assert_eq!(world.drain("q"), [1, 0]);
}

#[test]
fn the_log_decides_between_a_replay_and_a_purge() {
    for is_replay_first in [false, true] {
        let mut world = with_dead_letters(1, 0);
        let replay = world.plan_replay(None).remove(0);
        if is_replay_first {
            assert_eq!(count_of(world.execute(replay)), 1);
            assert_eq!(count_of(world.execute(purge(Dead))), 0);
        } else {
            assert_eq!(count_of(world.execute(purge(Dead))), 1);
            assert_eq!(world.execute(replay), OUTDATED);
        }
        assert_eq!(world.drain("q").len(), usize::from(is_replay_first));
    }
}

#[test]
fn the_log_decides_between_a_replay_and_the_end_of_the_retention() {
    for is_replay_first in [false, true] {
        let mut world = with_dead_letters(1, 0);
        world.pass_ms(59_999);
        let replay = world.plan_replay(None).remove(0);
        world.wait_ms(1);
        assert_eq!(record_summary(&world.appends[0].1[0]), "advanced");
        let command = world.command(replay);
        if is_replay_first {
            world.appends.rotate_right(1);
        }
        world.commit_all();
        assert_eq!(world.command_results[&command].is_ok(), is_replay_first);
        assert_eq!(
            world.status("q").counts.skipped,
            u64::from(!is_replay_first)
        );
        assert_eq!(world.drain("q").len(), usize::from(is_replay_first));
    }
}

#[test]
fn a_replay_for_a_deleted_subscription_does_not_reach_a_new_one_of_the_same_name() {
    let mut world = with_dead_letters(1, 0);
    let replay = world.plan_replay(None).remove(0);
    world
        .execute(Action::delete_subscription(name("q")))
        .unwrap();
    world.create("q", over("g"));
    assert_eq!(
        world.execute(replay),
        Err(SubscriptionError::NotFound.into())
    );
    assert_eq!(world.status("q").waiting, 0);
}
