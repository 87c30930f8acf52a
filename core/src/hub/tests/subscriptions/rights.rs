//! Workers whose tokens are revoked and renewed. Jobs come from `in`, and answers go to `g`.

use super::answers::leased;
use super::*;
use crate::hub::tests::streams::{end, exchange, part};
use crate::hub::tests::tokens::{SEND, revoke, session_with, token};

const WORK: &str = "oncewire.subscribe.q";

/// Returns a hub, a member of `g`, and a worker whose token is revoked after the first part of its answer.
fn suspended_while_answering() -> (World, Client, Client) {
    let (mut world, page, job) = leased();
    let worker = world.open_ann(token(1, &[WORK, SEND]));
    exchange(&mut world, &worker, [job.start(), part("s", 1, "a")]);
    world.revoke_before(2);
    let frames = exchange(&mut world, &worker, [part("s", 2, "ignored")]);
    assert_eq!(frames, ["close 4001"]);
    assert_eq!(world.read_frames(&page), ["1 s#1 a"]);
    (world, page, worker)
}

#[test]
fn a_leased_stream_goes_on_if_the_new_token_has_its_roles() {
    let (mut world, page, worker) = suspended_while_answering();
    let worker = world.renew(&worker, token(2, &[WORK, SEND]));
    exchange(&mut world, &worker, [part("s", 2, "b"), end("s")]);
    assert_eq!(world.read_frames(&page), ["2 s#2 b", "3 s#3 end"]);
    assert_eq!(world.status("q").counts.completed, 1);
}

#[test]
fn a_leased_stream_ends_if_either_role_is_gone_and_the_job_runs_again() {
    for role in [WORK, SEND] {
        let (mut world, page, worker) = suspended_while_answering();
        let worker = world.renew(&worker, token(2, &[role]));
        let frames = exchange(&mut world, &worker, [part("s", 2, "b"), end("s")]);
        assert!(
            frames.contains(&"closed s Forbidden".to_owned()),
            "{frames:?}"
        );
        assert_eq!(world.read_frames(&page), ["2 s#2 end Forbidden"]);
        world.pass_ms(ACK_WAIT_MS);
        assert_eq!(summaries(&world.pull("q", 1)), ["question/2"]);
    }
}

#[test]
fn a_job_that_was_assigned_after_the_revocation_arrives_only_if_the_new_token_has_the_role() {
    for (role, job_count) in [(WORK, 1), (SEND, 0)] {
        let mut world = world_with(over("in"));
        let worker = world.open_ann(token(1, &[WORK]));
        world.add_worker("ann", 5, u64::MAX);
        world.revoke_before(2);
        world.publish_to("in", "secret");
        let worker = world.renew(&worker, token(2, &[role]));
        let frames = world.read_frames(&worker);
        let jobs = frames.iter().filter(|frame| frame.contains("secret"));
        assert_eq!(jobs.count(), job_count, "{frames:?}");
    }
}

fn subscribe(ack_id: u64) -> crate::wire::Upstream {
    crate::wire::Upstream::Subscribe {
        subscription: "q".to_owned(),
        credit: 5,
        worker: None,
        ack_id: Some(ack_id),
    }
}

#[test]
fn a_worker_that_does_not_answer_the_close_gets_no_job_that_follows_the_revocation() {
    let mut world = world_with(over("in"));
    let worker = world.open_ann(token(1, &[WORK]));
    assert_eq!(world.round_trip(&worker, subscribe(1)), ["ack 1"]);
    // The leader's record that leases the job follows the revocation, and precedes any reaction to it.
    world.command(send_action(to_group("in"), "job"));
    world.command(revoke("ann", 2));
    world.commit_all();
    assert!(world.jobs_of(&worker).is_empty());
    assert_eq!(summaries(&world.pull("q", 1)), ["job/1"]);

    // A session that has been renewed is suspended, although its token is spared.
    let worker = world.renew(&worker, token(2, &[WORK]));
    world.round_trip(&worker, subscribe(2));
    world.revoke_before(2);
    world.publish_to("in", "next");
    assert!(world.jobs_of(&worker).is_empty());
    assert_eq!(summaries(&world.pull("q", 1)), ["next/1"]);

    let worker = world.open_with(session_with("new", token(2, &[WORK])));
    world.round_trip(&worker, subscribe(1));
    world.revoke_before(2);
    world.publish_to("in", "last");
    assert_eq!(world.jobs_of(&worker).len(), 1);
}

#[test]
fn a_worker_leaves_when_its_token_expires_even_if_it_is_still_subscribing() {
    for is_stored in [true, false] {
        let mut world = world_with(over("in"));
        let mut expiring = token(1, &[WORK]);
        expiring.token.expires_at = Some(world.now.plus_ms(5000));
        let worker = world.open_ann(expiring);
        world.send(&worker, [subscribe(1)]);
        if is_stored {
            world.commit_all();
        }
        world.wait_ms(5000);
        world.commit_all();
        world.publish_to("in", "job");
        assert_eq!(summaries(&world.pull("q", 1)), ["job/1"]);
    }
}
