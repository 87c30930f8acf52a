//! Workers whose tokens are revoked and renewed. Jobs come from `in`, and answers go to `g`.

use super::answers::leased;
use super::*;
use crate::hub::tests::streams::{end, exchange, part};
use crate::hub::tests::tokens::{SEND, token};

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
