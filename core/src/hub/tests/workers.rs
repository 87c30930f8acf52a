//! Sessions that work for a subscription: their requests, and the end of their sockets.

use super::cluster::*;
use super::harness::*;
use super::subscriptions::fence;
use crate::hub::{Action, HubConfig, Input, NewSession, SocketEnd, SubscriptionStatus};
use crate::log::{FailureCertainty, SubscriptionSettings, SubscriptionStart};
use crate::session::{OutboxLimits, RateLimits};
use crate::wire::{Outcome, Settle, SubscriptionName, Upstream};

fn jobs() -> SubscriptionName {
    SubscriptionName::new("jobs").unwrap()
}

/// Returns the action that creates or changes the subscription `jobs` over the group `in`.
pub(super) fn put(settings: SubscriptionSettings) -> Action {
    let settings = SubscriptionSettings {
        groups: vec!["in".to_owned()],
        backoff_seconds: Vec::new(),
        ..settings
    };
    Action::put_subscription(jobs(), settings, SubscriptionStart::New)
}

pub(super) fn worker_session(id: &str) -> NewSession {
    new_session_with_roles(id, &["oncewire.subscribe.jobs", "webpubsub.sendToGroup"])
}

/// Returns a world with the subscription `jobs`, and a session that may work for it and publish.
pub(super) fn world_with(config: HubConfig, settings: SubscriptionSettings) -> (World, Client) {
    let mut world = World::with_config(config, usize::MAX);
    world.execute(put(settings)).unwrap();
    let worker = world.open_with(worker_session("worker"));
    world.read_frames(&worker);
    (world, worker)
}

fn world() -> (World, Client) {
    world_with(settings(), SubscriptionSettings::default())
}

/// Returns a cluster whose leader is `A`, and a session at `B` that has subscribed with a credit of 1.
fn cluster() -> (Cluster, Client) {
    let mut cluster = Cluster::new(3);
    cluster
        .execute(A, put(SubscriptionSettings::default()))
        .unwrap();
    let worker = cluster.open_with(B, worker_session("worker"));
    cluster[B].send(&worker, [subscribe(1, 1)]);
    cluster.commit_all();
    assert_eq!(cluster[B].read_frames(&worker), ["ack 1"]);
    (cluster, worker)
}

pub(super) fn status(world: &World) -> SubscriptionStatus {
    world.hub.subscription(&jobs(), world.now).unwrap()
}

pub(super) fn subscribe(ack_id: u64, credit: u32) -> Upstream {
    Upstream::Subscribe {
        subscription: "jobs".to_owned(),
        credit,
        worker: None,
        ack_id: Some(ack_id),
    }
}

/// Returns the settlement of the subscription's oldest lease.
fn settlement(world: &World, outcome: Outcome) -> Settle {
    let delivery = world
        .hub
        .subscription_details(&jobs(), world.now)
        .unwrap()
        .leases[0]
        .0
        .to_string();
    Settle {
        subscription: "jobs".to_owned(),
        delivery,
        outcome,
        delay_seconds: None,
        reason: None,
    }
}

/// Returns a request that settles the oldest lease.
pub(super) fn settle(world: &World, ack_id: u64, outcome: Outcome) -> Upstream {
    Upstream::Settle {
        settle: settlement(world, outcome),
        ack_id: Some(ack_id),
    }
}

/// Returns `transaction`, extended to settle the oldest lease.
pub(super) fn settling(world: &World, mut transaction: Upstream, outcome: Outcome) -> Upstream {
    if let Upstream::Transaction { settlements, .. } = &mut transaction {
        settlements.push(settlement(world, outcome));
    }
    transaction
}

fn send(world: &mut World, texts: &[&str]) {
    texts
        .iter()
        .for_each(|text| _ = world.execute(send_action(to_group("in"), text)).unwrap());
}

#[test]
fn five_extensions_in_each_duration_of_a_lease_pass_the_rate_limit() {
    let (mut world, worker) = world();
    world.round_trip(&worker, subscribe(1, 1));
    send(&mut world, &["a"]);
    world.read_frames(&worker);
    world.handle(Input::SetRateLimits(Box::new(RateLimits {
        messages_per_second: 1,
        bytes_per_second: 0,
        burst_seconds: 1,
    })));
    let extend = |world: &mut World, ack_ids: &[u64]| {
        // These use up the rate, so only a free extension is answered at once.
        let first = 100 * ack_ids[0];
        world.send(
            &worker,
            (first..first + 3).map(|id| publish(id, "out", "x")),
        );
        let requests = Vec::from_iter(ack_ids.iter().map(|id| settle(world, *id, Outcome::Renew)));
        world.send(&worker, requests);
        world.commit_all();
        let mut acks = world.read_frames(&worker);
        acks.retain(|ack| ack_ids.iter().any(|id| *ack == format!("ack {id}")));
        acks
    };
    // In steps, so that the delayed requests pass in time.
    let wait_seconds = |world: &mut World, seconds| (0..seconds).for_each(|_| world.wait_ms(1_000));
    // An extension that was held up on its way arrives together with the next one.
    assert_eq!(extend(&mut world, &[2, 3]), ["ack 2", "ack 3"]);
    wait_seconds(&mut world, 15);
    let acks = extend(&mut world, &[4, 5, 6, 7]);
    assert_eq!(acks, ["ack 4", "ack 5", "ack 6"]);
    wait_seconds(&mut world, 14);
    world.wait_ms(999);
    assert_eq!(extend(&mut world, &[8]), [""; 0]);
    world.wait_ms(1);
    assert_eq!(extend(&mut world, &[9]), ["ack 9"]);
}

#[test]
fn credit_limits_the_leases_and_outlasts_a_resume() {
    let (mut world, worker) = world();
    send(&mut world, &["a", "b", "c", "d"]);
    assert_eq!(
        world.round_trip(&worker, subscribe(1, 2)),
        ["ack 1", "1 jobs/1 a@3", "2 jobs/1 b@4"]
    );
    world.send(&worker, [acknowledge(2)]);
    let worker = world.resume(&worker);
    assert_eq!(world.round_trip(&worker, subscribe(2, 2)), ["ack 2"]);
    assert_eq!(
        world
            .round_trip(&worker, settle(&world, 3, Outcome::Complete))
            .len(),
        2
    );
    assert_eq!((status(&world).leased, status(&world).waiting), (2, 1));
}

#[test]
fn leases_take_at_most_half_of_the_outbox_but_the_first_always_fits() {
    // Each message counts as 54 bytes.
    for (messages_max, bytes_max, leases) in
        [(6, 1_000, 3), (1, 1_000, 1), (100, 216, 2), (100, 4, 1)]
    {
        let config = HubConfig {
            outbox: OutboxLimits {
                messages_max,
                bytes_max,
            },
            ..settings()
        };
        let (mut world, worker) = world_with(config, SubscriptionSettings::default());
        send(&mut world, &["four"; 8]);
        assert_eq!(
            world.round_trip(&worker, subscribe(1, u32::MAX)).len(),
            1 + leases
        );
    }
}

#[test]
fn a_worker_leaves_however_its_socket_or_session_ends() {
    let ends: [fn(&mut World, &Client); 6] = [
        |world, worker| world.lose_socket(worker),
        |world, worker| world.close(worker, SocketEnd::ClosedNormally),
        |world, worker| drop(world.resume(worker)),
        |world, _| world.handle(Input::EndAllSessions),
        |world, _| {
            let selection = crate::log::Selection::unfiltered(crate::log::Audience::All);
            world.command(Action::Close {
                selection,
                reason: String::new(),
            });
        },
        |world, _| world.restart(),
    ];
    for (index, end) in ends.into_iter().enumerate() {
        for is_in_flight in [false, true] {
            let (mut world, worker) = world();
            world.send(&worker, [subscribe(1, 1)]);
            if !is_in_flight {
                world.commit_all();
                assert_eq!(status(&world).workers, 1);
            }
            end(&mut world, &worker);
            // The record that ends the session overtakes the one that subscribes.
            world.appends.make_contiguous().reverse();
            world.commit_all();
            assert_eq!(
                status(&world).workers,
                0,
                "end {index}, in flight: {is_in_flight}"
            );
        }
    }
}

#[test]
fn the_late_leave_of_an_old_socket_spares_the_worker_of_the_new_one() {
    let (mut world, worker) = world();
    world.round_trip(&worker, subscribe(1, 1));
    let worker = world.resume(&worker);
    world.fail(FailureCertainty::Definite);
    assert_eq!(world.round_trip(&worker, subscribe(2, 1)), ["ack 2"]);
    world.wait_ms(crate::hub::base::timer::APPEND_RETRY_MS);
    world.commit_all();
    assert_eq!(world.record_summaries().last().unwrap(), "worker left");
    assert_eq!(status(&world).workers, 1);
}

#[test]
fn a_retried_settlement_is_a_duplicate_and_a_new_one_is_stale_also_after_a_restart() {
    let (mut world, worker) = world();
    send(&mut world, &["a", "b"]);
    world.round_trip(&worker, subscribe(1, 1));
    let [first, again] = [2, 3].map(|ack_id| settle(&world, ack_id, Outcome::Complete));
    let other = settle(&world, 2, Outcome::Abandon);
    world.send(
        &worker,
        [first.clone(), first.clone(), again.clone(), again.clone()],
    );
    world.commit_all();
    let acks = world
        .read_frames(&worker)
        .into_iter()
        .filter(|frame| frame.starts_with("ack"));
    assert_eq!(
        Vec::from_iter(acks),
        ["ack 2", "ack 2 Duplicate", "ack 3 Stale", "ack 3 Stale"]
    );

    let unacknowledged = ["1 jobs/1 a@3", "2 jobs/1 b@4"];
    world.restart_from_checkpoint();
    let worker = world.resume(&worker);
    assert_eq!(world.read_frames(&worker), unacknowledged);
    assert_eq!(world.round_trip(&worker, first), ["ack 2 Duplicate"]);
    assert_eq!(world.round_trip(&worker, other), ["ack 2 PayloadMismatch"]);
    assert_eq!(world.round_trip(&worker, again), ["ack 3 Stale"]);
    assert_eq!(
        world.round_trip(&worker, settle(&world, 3, Outcome::Complete)),
        ["ack 3"]
    );
}

#[test]
fn a_stale_transaction_publishes_and_acknowledges_nothing() {
    let (mut world, worker) = world();
    world.open_in("reader", &["out"]);
    send(&mut world, &["a"]);
    world.round_trip(&worker, subscribe(1, 1));
    let stale = settling(
        &world,
        transaction(3, &[("out", "stale")], Some(1)),
        Outcome::Complete,
    );
    world.round_trip(&worker, settle(&world, 2, Outcome::Abandon));
    assert_eq!(world.round_trip(&worker, stale), ["ack 3 Stale"]);
    assert_eq!(
        (
            world.outbox_of("worker").len(),
            world.outbox_of("reader").len()
        ),
        (2, 0)
    );

    let current = settling(
        &world,
        transaction(3, &[("out", "result")], Some(2)),
        Outcome::Complete,
    );
    assert_eq!(world.round_trip(&worker, current), ["ack 3"]);
    assert_eq!(
        (world.outbox_of("worker").len(), world.outbox_of("reader")),
        (0, vec!["result".to_owned()])
    );
}

#[test]
fn the_retry_guard_does_not_take_a_renewal_for_a_retry() {
    let (mut world, worker) = world();
    world.configure(guard_rules(10));
    send(&mut world, &["a"]);
    world.round_trip(&worker, subscribe(1, 1));
    world.send(&worker, [acknowledge(1)]);
    assert_eq!(
        world.round_trip(&worker, settle(&world, 2, Outcome::Renew)),
        ["ack 2"]
    );
    let worker = world.resume(&worker);
    assert_eq!(
        world.round_trip(&worker, settle(&world, 3, Outcome::Renew)),
        ["ack 3"]
    );
}

#[test]
fn subscribing_counts_as_a_join_and_settling_as_a_message() {
    let (mut world, worker) = world();
    send(&mut world, &["a"]);
    world.round_trip(&worker, subscribe(1, 1));
    world.handle(Input::SetRateLimits(Box::new(RateLimits {
        messages_per_second: 1,
        burst_seconds: 1,
        ..RateLimits::default()
    })));
    let requests = [
        settle(&world, 2, Outcome::Renew),
        subscribe(3, 1),
        subscribe(4, 2),
        settle(&world, 5, Outcome::Complete),
        publish(6, "h", "b"),
    ];
    world.send(&worker, requests);
    for answered in [&["ack 2", "ack 3"][..], &["ack 4", "ack 5"], &["ack 6"]] {
        world.commit_all();
        assert_eq!(world.read_frames(&worker), answered);
        world.wait_ms(1_000);
    }
}

#[test]
fn a_takeover_ends_the_worker_and_keeps_its_lease() {
    let (mut cluster, worker) = cluster();
    for text in ["a", "b"] {
        cluster
            .execute(A, send_action(to_group("in"), text))
            .unwrap();
    }
    let worker = cluster.move_to(C, &worker);
    assert_eq!(
        (
            cluster[C].read_frames(&worker).len(),
            status(&cluster[C]).workers
        ),
        (1, 0)
    );
    let complete = settle(&cluster[C], 2, Outcome::Complete);
    cluster[C].send(&worker, [complete]);
    cluster.commit_all();
    assert_eq!(cluster[C].read_frames(&worker), ["ack 2"]);
    cluster[C].send(&worker, [subscribe(3, 1)]);
    cluster.commit_all();
    assert_eq!(status(&cluster[C]).leased, 1);
}

#[test]
fn requests_in_flight_at_a_takeover_are_executed_once_and_leave_no_worker() {
    let (mut cluster, worker) = cluster();
    cluster
        .execute(A, send_action(to_group("in"), "a"))
        .unwrap();
    let [complete, stale] = [2, 3].map(|ack_id| settle(&cluster[B], ack_id, Outcome::Complete));
    cluster[B].send(
        &worker,
        [
            acknowledge(1),
            complete.clone(),
            stale.clone(),
            subscribe(4, 1),
        ],
    );
    let open = cluster.request_resume(C, &worker);
    cluster.store_next_append(C);
    cluster.catch_up_all();
    let worker = cluster.take_resumed_client(C, &worker, open);
    cluster[C].send(&worker, [acknowledge(1), complete, stale]);
    cluster.commit_all();
    assert_eq!(
        cluster[C].read_frames(&worker),
        ["ack 2", "ack 4", "ack 2 Duplicate", "ack 3 Stale"]
    );
    assert_eq!(
        (
            status(&cluster[A]).counts.completed,
            status(&cluster[A]).workers
        ),
        (1, 0)
    );
}

#[test]
fn a_gateway_that_has_not_seen_a_lease_yet_does_not_refuse_its_settlement() {
    let (mut cluster, _) = cluster();
    let colleague = cluster.open_with(C, worker_session("colleague"));
    cluster[A].command(send_action(to_group("in"), "a"));
    while !cluster[A].appends.is_empty() {
        cluster.store_next_append(A);
        cluster.catch_up(A);
    }
    let complete = settle(&cluster[A], 1, Outcome::Complete);
    cluster[C].send(&colleague, [complete]);
    cluster.commit_all();
    assert_eq!(cluster[C].read_frames(&colleague), ["ack 1"]);
}

#[test]
fn a_worker_is_told_that_its_subscription_is_deleted_and_can_subscribe_to_a_new_one() {
    let (mut cluster, worker) = cluster();
    cluster
        .execute(A, Action::delete_subscription(jobs()))
        .unwrap();
    cluster
        .execute(A, put(SubscriptionSettings::default()))
        .unwrap();
    cluster
        .execute(A, send_action(to_group("in"), "a"))
        .unwrap();
    assert_eq!(
        cluster[B].read_frames(&worker),
        ["unsubscribed jobs NotFound"]
    );
    assert_eq!(status(&cluster[B]).workers, 0);

    cluster[B].send(&worker, [subscribe(2, 1)]);
    cluster.commit_all();
    assert_eq!(cluster[B].outbox_of("worker"), ["a"]);
}

#[test]
fn a_fenced_worker_is_told_and_takes_no_attempt_while_other_workers_go_on() {
    let (mut world, plain) = world();
    let producer = fence(&mut world);
    let zombie = world.open_with(NewSession {
        producer,
        ..worker_session("zombie")
    });
    assert_eq!(
        world.round_trip(&zombie, subscribe(1, 9)),
        ["connected", "ack 1"]
    );
    world.round_trip(&plain, subscribe(1, 9));

    fence(&mut world);
    assert_eq!(world.read_frames(&zombie), ["unsubscribed jobs Stale"]);
    assert_eq!(world.read_frames(&plain), NOTHING);
    assert_eq!(world.round_trip(&zombie, subscribe(2, 9)), ["ack 2 Stale"]);
    send(&mut world, &["a", "b"]);
    assert_eq!(world.outbox_of("zombie"), NOTHING);
    assert_eq!(world.outbox_of("worker"), ["a", "b"]);
}

#[test]
fn a_workers_name_and_a_reason_are_accepted_up_to_their_limits() {
    let (mut world, worker) = world();
    send(&mut world, &["a"]);
    let named = |bytes| Upstream::Subscribe {
        subscription: "jobs".to_owned(),
        credit: 1,
        worker: Some("w".repeat(bytes)),
        ack_id: Some(1),
    };
    for bytes in [0, 129] {
        assert_eq!(
            world.round_trip(&worker, named(bytes)),
            ["ack 1 BadRequest"]
        );
    }
    assert_eq!(world.round_trip(&worker, named(128))[0], "ack 1");
    let details = world.hub.subscription_details(&jobs(), world.now).unwrap();
    let name = details.leases[0].1.worker.as_ref().unwrap();
    assert_eq!(name.as_str(), "w".repeat(128));

    for (bytes, ack) in [(1_025, "ack 2 BadRequest"), (1_024, "ack 2")] {
        let settle = Settle {
            reason: Some("r".repeat(bytes)),
            ..settlement(&world, Outcome::DeadLetter)
        };
        let ack_id = Some(2);
        assert_eq!(
            world.round_trip(&worker, Upstream::Settle { settle, ack_id }),
            [ack]
        );
    }
    assert_eq!(status(&world).dead, 1);
}
