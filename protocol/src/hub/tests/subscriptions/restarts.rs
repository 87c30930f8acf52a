//! Starts after a restore from a backup, after a long downtime, or with a clock that is ahead.

use super::*;
use crate::hub::Hub;
use crate::log::LogEpoch;

const MONTH_MS: u64 = 30 * 24 * 3_600_000;

impl World {
    fn restart_after(&mut self, downtime_ms: u64, backup_epoch: Option<LogEpoch>) {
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
    let epochs = jobs
        .iter()
        .map(|job| job.settlement(Outcome::Complete).delivery.epoch_prefix);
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
    for (ms, skipped) in [(300_999, 0), (1, 1), (298_999, 1), (1, 2)] {
        world.pass_ms(ms);
        assert_eq!(world.status("q").counts.skipped, skipped);
    }
}

#[test]
fn downtime_does_not_count_towards_deduplication_windows() {
    let mut world = World::with_rules(id_rules(60, 1_000));
    let metadata = Metadata::new([("id", "m")]).unwrap();
    let send = Action::send(Sent {
        metadata,
        ..item("g", "a").message
    });
    let key = request_key(1).unwrap();
    world.execute(send.clone()).unwrap();
    world.request(send_action(to_group("g"), "b"), Some(key), false);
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
