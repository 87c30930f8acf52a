//! Starts after a restore from a backup or an old copy, after a long downtime, or with a clock that is ahead.

use super::*;
use crate::hub::Hub;
use crate::log::LogEpoch;
use crate::log::MESSAGE_ID_KEY;

const MONTH_MS: u64 = 30 * 24 * 3_600_000;

impl World {
    pub(in crate::hub::tests) fn restart_after(
        &mut self,
        downtime_ms: u64,
        backup_epoch: Option<LogEpoch>,
    ) {
        self.start();
        self.now = self.now.plus_ms(downtime_ms);
        let booted =
            Hub::booted_record_after(self.boot_id(), self.now, false, downtime_ms, backup_epoch);
        self.log.push(Arc::new(booted));
        self.apply();
    }
}

#[test]
fn a_message_keeps_the_epoch_of_its_publish_through_restores_and_checkpoints() {
    let mut world = world_with(over("g"));
    for epoch in [1, 2] {
        world.publish_to("g", "old");
        world.restart_after(0, Some(LogEpoch(epoch << 64)));
    }
    world.restart_from_checkpoint();
    world.publish_to("g", "new");
    let jobs = [(); 3].map(|()| world.pull("q", 10)).concat();
    let epochs = jobs.iter().map(|job| job.key().epoch_prefix);
    assert_eq!(Vec::from_iter(epochs), [1, 2, 0]);
}

#[test]
fn downtime_counts_towards_neither_retention_nor_leases() {
    let settings = SubscriptionSettings {
        retention_seconds: 600,
        ack_wait_seconds: 300,
        ..over("g")
    };
    let mut world = world_with(settings);
    ["leased", "waiting"]
        .into_iter()
        .for_each(|text| world.publish_to("g", text));
    let job = world.pull_one("q");
    world.restart_after(MONTH_MS, None);
    world.restart_from_checkpoint();
    world.pass_ms(299_000);
    world.execute(job.settle(Outcome::Complete)).unwrap();
    world.publish_to("g", "later");
    for (ms, dead) in [(300_999, 0), (1, 1), (298_999, 1), (1, 2)] {
        world.pass_ms(ms);
        assert_eq!(world.status("q").dead, dead);
    }
}

#[test]
fn downtime_does_not_count_towards_deduplication_windows() {
    let mut world = World::with_rules(id_rules(60, 1_000));
    let metadata = Metadata::new([(MESSAGE_ID_KEY, "m")]).unwrap();
    let send = Action::send(Sent {
        metadata,
        ..item("g", "a").message
    });
    let key = request_key(1).unwrap();
    world.execute(send.clone()).unwrap();
    world.request(send_action(to_group("g"), "b"), Some(key));
    world.commit_all();
    world.restart_after(MONTH_MS, None);
    world.restart_from_checkpoint();
    assert_eq!(world.execute(send.clone()), Ok(CommandOutcome::Duplicate));
    let window_end = world.now.plus_seconds(key.window_seconds.into());
    assert_eq!(
        [world.now, window_end].map(|now| world.hub.is_duplicate_request(&key, now)),
        [true, false]
    );
    world.pass_ms(60_000);
    assert_eq!(world.execute(send.clone()), Ok(CommandOutcome::Executed));
    assert_eq!(world.execute(send), Ok(CommandOutcome::Duplicate));
}

#[test]
fn the_leader_waits_for_the_epoch_that_keys_contain() {
    let mut world = world_with(over("g"));
    world.publish_to("g", "a");
    world.restart_after(0, None);
    let pull = world.start_pull("q", 1);
    world.commit_all();
    assert!(world.pulled(pull).is_none());
    world.handle(Input::SetEpoch(LogEpoch(0xab << 64)));
    world.commit_all();
    assert_eq!(world.pulled(pull).unwrap()[0].key().epoch_prefix, 0xab);
}

#[test]
fn keys_leases_and_producer_epochs_do_not_repeat_after_an_old_copy_is_put_back() {
    let mut world = world_with(over("g"));
    world.publish_to("g", "in the copy");
    let copy = world.log.clone();
    let mut run_from_copy = || {
        world.log.clone_from(&copy);
        world.now = world.now.plus_ms(1_000);
        world.restart();
        world.publish_to("g", "new");
        (fence(&mut world), world.pull("q", 2))
    };
    let (old_epoch, old_jobs) = run_from_copy();
    let (new_epoch, new_jobs) = run_from_copy();

    assert_eq!(new_jobs[0].key(), old_jobs[0].key());
    assert_eq!(new_jobs[1].0.revision, old_jobs[1].0.revision);
    assert!(new_jobs[1].key() > old_jobs[1].key());
    assert_eq!(world.execute(old_jobs[0].settle(Outcome::Complete)), STALE);
    let complete = new_jobs[0].settle(Outcome::Complete);
    assert_eq!(
        world.execute_with(complete.clone(), None, old_epoch),
        Err(CommandError::ProducerFenced)
    );
    world.execute_with(complete, None, new_epoch).unwrap();
}

#[test]
fn keys_rise_and_a_producer_epoch_stays_valid_across_restarts_even_if_the_clock_falls_back() {
    let mut world = world_with(over("g"));
    let producer = fence(&mut world);
    for now in [START.plus_ms(5_000), START.plus_ms(5_000), START] {
        world
            .execute_with(send_action(to_group("g"), "a"), None, producer)
            .unwrap();
        world.now = now;
        world.restart_from_checkpoint();
    }
    world
        .execute_with(send_action(to_group("g"), "a"), None, producer)
        .unwrap();
    let keys = keys(&world.list(MessageState::Waiting));
    assert_eq!(keys.len(), 4);
    assert!(keys.is_sorted_by(|a, b| a < b), "{keys:?}");
}

#[test]
fn a_failover_keeps_keys_and_lets_them_rise() {
    let mut cluster = cluster();
    cluster.execute(A, send_action(to_group("g"), "a")).unwrap();
    let before = keys(&cluster[A].list(MessageState::Waiting));
    cluster.wait_ms(1_000);
    cluster.start(A);
    cluster.execute(A, send_action(to_group("g"), "b")).unwrap();
    let pull = cluster[A].start_pull("q", 2);
    cluster.commit_all();
    let jobs = cluster[A].pulled(pull).unwrap();
    assert_eq!(jobs[0].key(), before[0]);
    assert!(jobs[1].key() > before[0]);
}

#[test]
fn a_key_outlasts_more_starts_than_are_remembered_in_the_log_and_in_a_page() {
    let mut world = world_with(over("g"));
    world.handle(Input::SetEpoch(LogEpoch(1 << 64)));
    world.publish_to("g", "a");
    let before = keys(&world.list(MessageState::Waiting));
    for _ in 0..2 {
        for number in 1..=70 {
            let backup_epoch = (number % 10 == 1).then_some(LogEpoch(number << 64));
            world.restart_after(1_000, backup_epoch);
        }
        world.restart_from_checkpoint();
        assert_eq!(keys(&world.list(MessageState::Waiting)), before);
        world.trim();
    }
    world.restart_from_checkpoint();
    assert_eq!(world.hub.state.to_checkpoint().starts.len(), 64);
    assert_eq!(world.pull_one("q").key(), before[0]);
}

#[test]
fn the_downtime_of_forgotten_starts_still_does_not_count_towards_retention() {
    let mut world = world_with(SubscriptionSettings {
        retention_seconds: 600,
        ..over("g")
    });
    world.publish_to("g", "a");
    world.trim();
    for _ in 0..100 {
        world.restart_after(60_000, None);
        world.trim();
    }
    world.restart_from_checkpoint();
    for (ms, dead) in [(599_999, 0), (1, 1)] {
        world.pass_ms(ms);
        assert_eq!(world.status("q").dead, dead);
    }
}
