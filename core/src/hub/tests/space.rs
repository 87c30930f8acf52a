//! How publishes, deliveries and pages share a store's free space.

use std::sync::Arc;

use super::harness::*;
use super::workers::{settling, status, subscribe, world_with};
use crate::hub::{
    Action, BacklogLimit, CommandError, FreeSpace, HubConfig, SpaceReport, StoreSpace,
};
use crate::log::{
    Body, FailureCertainty, LogRetention, MessageState, PurgeTarget, ReserveClass, Rules,
    SessionRecord, SubscriptionSettings, SubscriptionStart,
};
use crate::wire::{Outcome, SubscriptionName};

const RESERVE_BYTES: u64 = 8_000_000;

fn set_free(space: &StoreSpace, bytes: u64) {
    space.set_report(SpaceReport {
        shared: FreeSpace {
            bytes,
            reserve_bytes: RESERVE_BYTES,
        },
        ..SpaceReport::default()
    });
}

/// Returns a world with the subscriptions `jobs` and `other` on the group `in`.
fn world_in(space: &Arc<StoreSpace>) -> (World, Client) {
    let config = HubConfig {
        space: Arc::clone(space),
        ..settings()
    };
    let (mut world, client) = world_with(config, SubscriptionSettings::default());
    let other = SubscriptionSettings {
        groups: vec!["in".to_owned()],
        ..Default::default()
    };
    let put = Action::put_subscription(name("other"), other, Default::default());
    world.execute(put).unwrap();
    (world, client)
}

fn name(text: &str) -> SubscriptionName {
    SubscriptionName::new(text).unwrap()
}

fn job() -> String {
    "x".repeat(50_000)
}

fn is_refused(world: &mut World) -> bool {
    match world.execute(send_action(to_group("in"), &job())) {
        Err(CommandError::BacklogFull(full)) => full.limit == BacklogLimit::Store,
        _ => false,
    }
}

#[test]
fn hubs_share_the_room_for_pages_and_count_messages_in_flight() {
    let space = Arc::default();
    set_free(&space, RESERVE_BYTES + 200_000);
    let (mut first, _) = world_in(&space);
    let (mut second, _) = world_in(&space);
    first.command(send_action(to_group("in"), &job()));
    assert!(!space.take_refusal());
    assert!(is_refused(&mut second));
    assert!(space.take_refusal());

    first.fail(FailureCertainty::Definite);
    assert_eq!(space.owed_bytes(), 0);
    second.send_from_app(to_group("in"), &job());
    assert!(is_refused(&mut first));
    drop(second);
    assert_eq!(space.owed_bytes(), 0);
}

#[test]
fn space_is_owed_from_a_publish_until_its_pages_are_written_or_unneeded() {
    let space = Arc::<StoreSpace>::default();
    let (mut world, _) = world_in(&space);
    world.send_from_app(to_group("in"), &job());
    let owed_bytes = space.owed_bytes();
    assert!(owed_bytes > 100_000);
    world.restart_from_checkpoint();
    assert_eq!(space.owed_bytes(), owed_bytes);
    world.trim();
    assert_eq!(space.owed_bytes(), 0);

    world.send_from_app(to_group("in"), &job());
    let waiting = PurgeTarget::State(MessageState::Waiting);
    world.execute(Action::purge(name("jobs"), waiting)).unwrap();
    assert_eq!(space.owed_bytes(), owed_bytes / 2);
    let delete = Action::delete_subscription(name("other"));
    world.execute(delete).unwrap();
    assert_eq!(space.owed_bytes(), 0);
}

#[test]
fn deliveries_leave_the_space_of_pages_until_those_are_written() {
    let space = Arc::<StoreSpace>::default();
    let (mut world, worker) = world_in(&space);
    world.send_from_app(to_group("in"), &job());
    set_free(&space, RESERVE_BYTES / 8 * 5 + space.owed_bytes());
    world.round_trip(&worker, subscribe(1, 1));
    assert_eq!(status(&world).leased, 0);

    world.trim();
    world.wait_ms(1_000);
    world.commit_all();
    assert_eq!(status(&world).leased, 1);
}

#[test]
fn no_copy_starts_that_cannot_finish_and_workers_then_get_what_is_left() {
    let space = Arc::<StoreSpace>::default();
    let (mut world, worker) = world_in(&space);
    world.send_from_app(to_group("in"), &job());
    let owed_bytes = space.owed_bytes();
    set_free(&space, RESERVE_BYTES / 4 + owed_bytes - 1);
    world.allow_trim();
    world.round_trip(&worker, subscribe(1, 1));
    world.wait_ms(44_000);
    world.commit_all();
    assert_eq!(status(&world).leased, 0);
    world.wait_ms(1_000);
    world.commit_all();
    assert_eq!(status(&world).leased, 1);
    assert_eq!(space.owed_bytes(), owed_bytes);

    set_free(&space, RESERVE_BYTES);
    world.wait_ms(1_000);
    world.commit_all();
    assert_eq!(space.owed_bytes(), 0);
}

#[test]
fn the_output_of_a_settlement_may_use_a_part_of_the_reserve() {
    let space = Arc::<StoreSpace>::default();
    let (mut world, worker) = world_in(&space);
    world.send_from_app(to_group("in"), &job());
    world.round_trip(&worker, subscribe(1, 1));
    world.read_frames(&worker);
    let output = transaction(2, &[("in", "next")], None);
    let commit = settling(&world, output, Outcome::Complete);
    for (eighths, ack) in [(7, "ack 2 TooManyRequests"), (8, "ack 2")] {
        set_free(&space, RESERVE_BYTES / 8 * eighths);
        assert!(is_refused(&mut world));
        world.send(&worker, [commit.clone()]);
        world.commit_all();
        assert!(world.read_frames(&worker).contains(&ack.to_owned()));
    }
}

/// Like `world_in`, with log retention and `count` jobs.
fn retaining_world(space: &Arc<StoreSpace>, count: usize) -> (World, Client) {
    let (mut world, client) = world_in(space);
    let log_retention = Some(LogRetention {
        seconds: 3_600,
        bytes_max: 1 << 30,
    });
    world.configure(Rules {
        log_retention,
        ..Rules::default()
    });
    for _ in 0..count {
        world.execute(send_action(to_group("in"), &job())).unwrap();
    }
    world.allow_trim();
    world.commit_all();
    (world, client)
}

fn put_from_first(subscription: &str) -> Action {
    let settings = SubscriptionSettings {
        groups: vec!["in".to_owned()],
        ..Default::default()
    };
    Action::put_subscription(name(subscription), settings, SubscriptionStart::First)
}

#[test]
fn a_subscription_starts_in_the_past_only_if_its_import_fits() {
    let space = Arc::<StoreSpace>::default();
    let (mut world, _) = retaining_world(&space, 10);
    set_free(&space, RESERVE_BYTES + 700_000);
    world.command(put_from_first("first"));
    let second = world.command(put_from_first("second"));
    world.commit_all();
    let refusal = Err(CommandError::NoRoomForImport);
    assert_eq!(world.command_results[&second], refusal);
    assert_eq!(
        world
            .hub
            .subscription(&name("first"), world.now)
            .unwrap()
            .waiting,
        10
    );
    assert_eq!(space.owed_bytes(), 0);

    set_free(&space, RESERVE_BYTES);
    assert_eq!(world.execute(put_from_first("second")), refusal);
    world.execute(put_from_first("first")).unwrap();
}

#[test]
fn an_import_is_owed_its_space_and_finishes_on_a_store_that_has_filled_since() {
    let space = Arc::<StoreSpace>::default();
    let (mut world, _) = retaining_world(&space, 10);
    world.command(put_from_first("first"));
    world.commit_appends();
    let owed_bytes = space.owed_bytes();
    assert!(owed_bytes > 500_000, "{owed_bytes}");
    // Deliveries have taken all that they may.
    set_free(&space, RESERVE_BYTES / 8 * 5 + owed_bytes);
    world.restart_from_checkpoint();
    world.commit_all();
    assert_eq!(
        world
            .hub
            .subscription(&name("first"), world.now)
            .unwrap()
            .waiting,
        10
    );
}

#[test]
fn an_import_that_needs_little_finishes_although_a_copy_waits_for_the_space_that_it_is_owed() {
    let space = Arc::<StoreSpace>::default();
    let (mut world, _) = retaining_world(&space, 0);
    for _ in 0..100 {
        world
            .execute(send_action(to_group("other"), &job()))
            .unwrap();
    }
    world.execute(send_action(to_group("in"), &job())).unwrap();
    world.command(put_from_first("first"));
    world.commit_appends();
    set_free(&space, RESERVE_BYTES / 8 * 5 + 500_000);
    world.restart_from_checkpoint();
    world.allow_trim();
    world.commit_all();
    assert_eq!(space.owed_bytes(), 0);
}

#[test]
fn retention_gives_way_only_to_workers_and_only_as_far_as_they_need() {
    let space = Arc::<StoreSpace>::default();
    let (mut world, worker) = retaining_world(&space, 110);
    let retained_jobs_after = |world: &mut World, seconds| {
        world.execute(send_action(to_group("nobody"), "")).unwrap();
        for _ in 0..seconds {
            world.wait_ms(1_000);
            world.commit_all();
        }
        world.hub.state.readable_log().unwrap().bytes() / 50_000
    };
    // Publishes are refused, but workers have room.
    set_free(&space, RESERVE_BYTES / 8 * 6);
    assert_eq!(retained_jobs_after(&mut world, 30), 110);

    set_free(&space, RESERVE_BYTES / 8 * 5);
    assert_eq!(
        retained_jobs_after(&mut world, 30),
        110,
        "no worker is there"
    );

    world.round_trip(&worker, subscribe(1, 1));
    let once = retained_jobs_after(&mut world, 15);
    assert!((67..=70).contains(&once), "{once}");
    let twice = retained_jobs_after(&mut world, 15);
    assert!((25..=30).contains(&twice), "{twice}");
    assert_eq!(status(&world).waiting, 110);

    for subscription in ["jobs", "other"] {
        let waiting = PurgeTarget::State(MessageState::Waiting);
        world
            .execute(Action::purge(name(subscription), waiting))
            .unwrap();
    }
    assert_eq!(retained_jobs_after(&mut world, 60), twice);
}

#[test]
fn only_a_session_with_the_role_of_a_worker_may_open_in_the_reserve() {
    let (world, _) = world_in(&Arc::default());
    let mut bodies = world.log.iter().map(|record| &record.body);
    let opened = bodies.find_map(|body| match body {
        Body::Session(SessionRecord::Opened(opened)) => Some(opened),
        _ => None,
    });
    for (role, class) in [
        ("oncewire.subscribe", ReserveClass::Worker),
        ("oncewire.subscribe.jobs", ReserveClass::Worker),
        ("oncewire.subscriber", ReserveClass::Ordinary),
        ("webpubsub.sendToGroup", ReserveClass::Ordinary),
    ] {
        let mut opened = opened.unwrap().clone();
        opened.roles = [role.to_owned()].into();
        let body = Body::Session(SessionRecord::Opened(opened));
        assert_eq!(body.info().class, class, "{role}");
    }
}
