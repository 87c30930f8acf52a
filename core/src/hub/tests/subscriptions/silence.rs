//! Workers whose clients are late with the answer to a ping.

use super::*;
use crate::hub::base::timer::APPEND_RETRY_MS;
use crate::hub::{Hub, NewSession};
use crate::log::FailureCertainty;
use crate::wire::Upstream;

fn session(id: &str) -> NewSession {
    new_session_with_roles(id, &["oncewire.subscribe"])
}

fn subscribe(ack_id: u64, subscription: &str) -> Upstream {
    Upstream::Subscribe {
        subscription: subscription.to_owned(),
        credit: 9,
        worker: None,
        ack_id: Some(ack_id),
    }
}

fn open_worker(world: &mut World, id: &str) -> Client {
    let worker = world.open_with(session(id));
    world.round_trip(&worker, subscribe(1, "q"));
    worker
}

/// Does what a socket's reader does, and stores no record.
fn report_silence(world: &mut World, client: &Client, is_silent: bool) {
    let session = client.attachment.session;
    let outbox = &client.attachment.outbox;
    outbox.lock().set_silent(session.attach_id, is_silent);
    world.handle(Input::SilenceChanged(session.key));
}

fn set_silent(world: &mut World, client: &Client, is_silent: bool) {
    report_silence(world, client, is_silent);
    world.commit_all();
}

/// Returns `is_silent` of each worker of `q`.
fn silences(hub: &Hub) -> Vec<bool> {
    let details = hub.subscription_details(&name("q"), hub.time()).unwrap();
    Vec::from_iter(details.workers.iter().map(|worker| worker.is_silent))
}

#[test]
fn the_jobs_of_an_ordered_queue_pass_a_silent_worker_by() {
    let mut world = world_with(SubscriptionSettings {
        ordered: true,
        ..over("g")
    });
    let dead = open_worker(&mut world, "dead");
    let alive = open_worker(&mut world, "alive");
    set_silent(&mut world, &dead, true);
    world.publish_numbers(0..4, 0);
    for number in 0..4 {
        let job = world.jobs_of(&alive).pop().unwrap();
        assert_eq!((number_of(&job), job.attempt()), (number, 1));
        world.execute(job.settle(Outcome::Complete)).unwrap();
    }
    assert!(world.jobs_of(&dead).is_empty());
}

#[test]
fn a_silent_worker_keeps_its_lease_and_gets_no_job_of_any_subscription_until_it_is_heard() {
    let mut world = world_with(over("g"));
    world.create("other", over("h"));
    let worker = open_worker(&mut world, "worker");
    world.round_trip(&worker, subscribe(2, "other"));
    world.publish_to("g", "a");
    set_silent(&mut world, &worker, true);
    world.publish_to("g", "b");
    world.publish_to("h", "c");
    let jobs = world.jobs_of(&worker);
    assert_eq!(summaries(&jobs), ["a/1"]);
    world.execute(jobs[0].settle(Outcome::Complete)).unwrap();
    assert_eq!(world.status("q").leased, 0);

    set_silent(&mut world, &worker, false);
    assert_eq!(summaries(&world.jobs_of(&worker)), ["a/1", "b/1", "c/1"]);
}

#[test]
fn a_retry_waits_rather_than_go_to_a_silent_worker() {
    // With a limit of 2, the retry needs an exclusive lease.
    for deliveries_max in [2, 3] {
        let mut world = world_with(SubscriptionSettings {
            deliveries_max,
            ..over("g")
        });
        world.publish_to("g", "a");
        world.pull_one("q");
        let dead = open_worker(&mut world, "dead");
        set_silent(&mut world, &dead, true);
        world.pass_ms(ACK_WAIT_MS);
        assert_eq!(world.status("q").delayed, 1);
        let alive = open_worker(&mut world, "alive");
        assert_eq!(summaries(&world.jobs_of(&alive)), ["a/2"]);
    }
}

#[test]
fn a_worker_has_one_record_in_flight_and_the_last_change_wins() {
    for ends_silent in [false, true] {
        let mut world = world_with(over("g"));
        let worker = open_worker(&mut world, "worker");
        report_silence(&mut world, &worker, true);
        world.fail(FailureCertainty::Definite);
        for is_silent in [false, true, false, ends_silent] {
            report_silence(&mut world, &worker, is_silent);
        }
        assert!(world.appends.is_empty());
        world.pass_ms(APPEND_RETRY_MS);
        assert_eq!(silences(&world.hub), [ends_silent]);
    }
}

#[test]
fn a_silence_that_begins_during_the_append_of_the_join_is_reported() {
    let mut world = world_with(over("g"));
    let worker = world.open_with(session("worker"));
    world.send(&worker, [subscribe(1, "q")]);
    set_silent(&mut world, &worker, true);
    assert_eq!(silences(&world.hub), [true]);
}

#[test]
fn the_late_record_of_an_old_socket_spares_the_worker_of_the_new_one() {
    let mut world = world_with(over("g"));
    let worker = open_worker(&mut world, "worker");
    report_silence(&mut world, &worker, true);
    world.fail(FailureCertainty::Definite);
    let worker = world.resume(&worker);
    world.round_trip(&worker, subscribe(2, "q"));
    world.pass_ms(APPEND_RETRY_MS);
    assert_eq!(
        world.record_summaries().last().unwrap(),
        "worker silent true"
    );
    assert_eq!(silences(&world.hub), [false]);
}

#[test]
fn a_restart_replays_the_choice_of_workers_and_ends_the_silence() {
    for restart in [World::restart, World::restart_from_checkpoint] {
        let mut world = world_with(over("g"));
        let silent = open_worker(&mut world, "silent");
        let other = open_worker(&mut world, "other");
        set_silent(&mut world, &silent, true);
        world.publish_to("g", "a");
        restart(&mut world);
        assert_eq!(summaries(&world.jobs_of(&other)), ["a/1"]);

        let resumed = world.resume(&silent);
        world.round_trip(&resumed, subscribe(2, "q"));
        world.publish_to("g", "b");
        assert_eq!(summaries(&world.jobs_of(&resumed)), ["b/1"]);
    }
}

#[test]
fn each_leader_knows_of_a_silence_until_the_worker_moves_to_another_gateway() {
    let mut cluster = cluster();
    let worker = cluster.open_with(B, session("worker"));
    cluster[B].send(&worker, [subscribe(1, "q")]);
    cluster.commit_all();
    report_silence(&mut cluster[B], &worker, true);
    cluster.commit_all();
    cluster.execute(A, send_action(to_group("g"), "a")).unwrap();
    cluster.start(A);
    cluster.commit_all();
    cluster.expect_equal_folds();
    assert_eq!(cluster[A].status("q").waiting, 1);

    let worker = cluster.move_to(A, &worker);
    assert_eq!(cluster[A].status("q").waiting, 1);
    cluster[A].send(&worker, [subscribe(2, "q")]);
    cluster.commit_all();
    assert_eq!(summaries(&cluster[A].jobs_of(&worker)), ["a/1"]);
}
