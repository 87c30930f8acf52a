//! Streams under a lease: at most one stream of a job ends complete. Jobs come from `in`, and answers go to `g`.

use super::*;
use crate::hub::tests::cluster::C;
use crate::hub::tests::streams::appends::{
    cancel, cancel_for, end_of, failure, keepalive, last_parts, named, parts,
};
use crate::hub::tests::streams::{abort, end, exchange, part, request, start_with};
use crate::hub::{AppendError, StreamAppend};
use crate::log::FailureCertainty;
use crate::wire::{ErrorName, StreamAction, StreamLease, Upstream};

const ROLES: [&str; 2] = ["oncewire.subscribe.q", "webpubsub.sendToGroup"];

impl Job {
    fn lease(&self) -> Option<StreamLease> {
        let delivery = self.0.delivery().unwrap();
        Some(StreamLease {
            subscription: delivery.subscription.clone(),
            delivery: delivery.id.clone(),
        })
    }

    pub(super) fn answer(&self, append: StreamAppend) -> StreamAppend {
        StreamAppend {
            lease: self.lease(),
            ..append
        }
    }

    pub(super) fn start(&self) -> Upstream {
        start_with("s", None, |options| options.lease = self.lease())
    }
}

/// Returns a hub, a member of `g`, and the first attempt at the only job.
pub(super) fn leased() -> (World, Client, Job) {
    let mut world = world_with(over("in"));
    let page = world.open_in("page", &["g"]);
    world.publish_to("in", "question");
    let job = world.pull_one("q");
    (world, page, job)
}

/// Like `leased`, after the application has stored the first part of the answer.
fn answering() -> (World, Client, Job) {
    let (mut world, page, job) = leased();
    world.append(&job.answer(parts(1, "a"))).unwrap();
    assert_eq!(world.read_frames(&page), ["1 s#1 a"]);
    (world, page, job)
}

/// Like `answering`, but a session writes the answer. It is returned last.
fn answering_in_session() -> (World, Client, Job, Client) {
    let (mut world, page, job) = leased();
    let worker = world.open_with(new_session_with_roles("worker", &ROLES));
    assert_eq!(
        exchange(&mut world, &worker, [job.start(), part("s", 1, "a")]),
        ["connected", "next s 1", "next s 2"]
    );
    assert_eq!(world.read_frames(&page), ["1 s#1 a"]);
    (world, page, job, worker)
}

#[test]
fn a_complete_end_completes_the_job_in_the_same_record() {
    let (mut world, _, job) = answering();
    world.begin_append(&job.answer(last_parts(2, "")));
    world.store();
    world.restart();
    assert_eq!(world.status("q").counts.completed, 1);
    assert_eq!(world.append(&job.answer(last_parts(1, "a"))), Ok(2));

    let (mut world, _, _, worker) = answering_in_session();
    world.send(&worker, [end("s")]);
    world.store();
    world.restart();
    assert_eq!(world.status("q").counts.completed, 1);
}

#[test]
fn a_frozen_worker_publishes_nothing_into_the_next_attempt_with_the_same_id() {
    let (mut world, page, frozen) = answering();
    world.pass_ms(ACK_WAIT_MS);
    let next = world.pull_one("q");
    assert_eq!(world.append(&next.answer(parts(1, "x"))), Ok(2));
    for late in [parts(2, "b"), last_parts(1, "a"), keepalive()] {
        let result = world.append(&frozen.answer(late));
        assert_eq!(end_of(result), Some(ErrorName::Stale));
    }
    let other_id = frozen.answer(named("t", parts(1, "a")));
    assert_eq!(world.append(&other_id), Err(AppendError::Stale));
    assert_eq!(world.append(&next.answer(last_parts(2, ""))), Ok(2));
    assert_eq!(
        world.read_frames(&page),
        ["2 s#2 end Stale", "3 s#1 x", "4 s#2 end"]
    );
}

#[test]
fn a_stream_is_stale_however_its_lease_ends() {
    let causes: [fn(&Job) -> Action; 6] = [
        |job| job.settle(Outcome::Complete),
        |job| job.settle(Outcome::Abandon),
        |job| job.settle(Outcome::Release),
        |job| job.settle(Outcome::DeadLetter),
        |_| purge(MessageState::Leased),
        |_| Action::delete_subscription(name("q")),
    ];
    for cause in causes {
        let (mut world, page, job) = answering();
        world.command(cause(&job));
        let late = [parts(2, "b"), last_parts(2, "")]
            .map(|request| world.begin_append(&job.answer(request)));
        world.commit_all();
        for command in late {
            assert_eq!(world.command_results[&command], Err(CommandError::Outdated));
        }
        assert_eq!(world.read_frames(&page), ["2 s#2 end Stale"]);

        let (mut world, page, job, worker) = answering_in_session();
        world.command(cause(&job));
        let frames = exchange(&mut world, &worker, [end("s")]);
        assert_eq!(frames, ["closed s Stale"]);
        assert_eq!(world.read_frames(&page), ["2 s#2 end Stale"]);
    }
}

#[test]
fn of_two_streams_under_one_lease_only_one_completes() {
    let (mut world, page, job, worker) = answering_in_session();
    world.append(&job.answer(parts(1, ""))).unwrap();
    world.begin_append(&job.answer(last_parts(1, "")));
    assert_eq!(
        exchange(&mut world, &worker, [end("s")]),
        ["closed s Stale"]
    );
    assert_eq!(world.read_frames(&page), ["2 s#1 end", "3 s#2 end Stale"]);
}

#[test]
fn parts_keepalives_and_renewals_keep_the_lease_and_the_stream() {
    let (mut world, _, job) = answering();
    for request in [parts(2, "b"), keepalive()] {
        world.pass_ms(ACK_WAIT_MS - 1);
        assert_eq!(world.append(&job.answer(request)), Ok(3));
    }
    world.pass_ms(ACK_WAIT_MS - 1);
    world.execute(job.settle(Outcome::Renew)).unwrap();
    world.pass_ms(ACK_WAIT_MS - 1);
    assert_eq!(world.hub.open_stream_count(), 1);
    world.pass_ms(1);
    assert_eq!(world.hub.open_stream_count(), 0);

    let (mut world, page, _, worker) = answering_in_session();
    for request in [part("s", 2, "b"), request("s", StreamAction::KeepAlive)] {
        world.pass_ms(ACK_WAIT_MS - 1);
        world.round_trip(&worker, request);
    }
    world.pass_ms(ACK_WAIT_MS - 1);
    assert_eq!(world.read_frames(&page), ["2 s#2 b"]);
    world.pass_ms(1);
    assert_eq!(world.read_frames(&page), ["3 s#3 end Stale"]);
}

#[test]
fn an_error_an_idle_timeout_or_the_end_of_the_writers_session_abandons_the_job() {
    let expect = |mut world: World, page: Client, frame: &str| {
        assert_eq!(world.read_frames(&page), [frame]);
        assert_eq!(world.status("q").counts.expired_leases, 0);
        assert_eq!(world.pull_one("q").attempt(), 2);
    };
    let (mut world, page, job) = answering();
    world.append(&job.answer(failure("no"))).unwrap();
    expect(world, page, "2 s#2 end UserError");

    let (mut world, page, job) = leased();
    let mut first = job.answer(parts(1, ""));
    first.idle_timeout_ms = Some(1_000);
    world.append(&first).unwrap();
    world.pass_ms(1_000);
    expect(world, page, "1 s#1 end IdleTimeout");

    let (mut world, page, _, worker) = answering_in_session();
    world.round_trip(&worker, abort("s", "no"));
    expect(world, page, "2 s#2 end UserError");

    let (mut world, page, _, worker) = answering_in_session();
    world.close_normally(&worker);
    expect(world, page, "2 s#2 end Stale");
}

#[test]
fn a_cancel_completes_the_job_in_the_same_record() {
    let (in_session, page, ..) = answering_in_session();
    let (in_application, other_page, _) = answering();
    for (mut world, page) in [(in_session, page), (in_application, other_page)] {
        world.command(cancel());
        world.store();
        world.apply();
        assert_eq!(world.status("q").counts.completed, 1);
        world.pass_ms(ACK_WAIT_MS);
        assert_eq!(world.read_frames(&page), ["2 s#2 end Cancelled"]);
        assert!(world.pull("q", 1).is_empty());
    }
}

#[test]
fn a_cancel_between_two_attempts_completes_the_job_when_its_next_stream_opens() {
    let (mut world, page, first) = answering();
    world.command(first.settle(Outcome::Abandon));
    world.execute(cancel_for(60)).unwrap();
    let stale = first.answer(parts(1, "late"));
    assert_eq!(end_of(world.append(&stale)), Some(ErrorName::Stale));
    let second = world.pull_one("q");
    let result = world.append(&second.answer(parts(1, "x")));
    assert_eq!(end_of(result), Some(ErrorName::Cancelled));
    assert_eq!(world.status("q").counts.completed, 1);
    assert_eq!(
        world.read_frames(&page),
        ["2 s#2 end Stale", "3 s#1 end Cancelled"]
    );
}

#[test]
fn a_session_opens_the_next_attempt_with_the_same_id_at_once() {
    let (mut world, page, first, worker) = answering_in_session();
    world.execute(first.settle(Outcome::Abandon)).unwrap();
    let second = world.pull_one("q");
    assert_eq!(
        world.round_trip(&worker, first.start()),
        ["closed s Stale"; 2]
    );
    assert_eq!(
        exchange(
            &mut world,
            &worker,
            [second.start(), part("s", 1, "x"), end("s")]
        ),
        ["next s 1", "next s 2", "closed s"]
    );
    assert_eq!(
        world.read_frames(&page),
        ["2 s#2 end Stale", "3 s#1 x", "4 s#2 end"]
    );
}

#[test]
fn after_a_release_only_the_new_lease_writes_although_its_attempt_is_the_same() {
    let (mut world, page, first, worker) = answering_in_session();
    let mut release = first.settlement(Outcome::Release);
    release.delay_seconds = Some(0);
    world
        .execute(Action::transact(Vec::new(), vec![release]))
        .unwrap();
    let second = world.pull_one("q");
    assert_eq!(second.attempt(), first.attempt());
    assert_eq!(
        world.round_trip(&worker, first.start()),
        ["closed s Stale"; 2]
    );
    assert_eq!(
        exchange(
            &mut world,
            &worker,
            [second.start(), part("s", 1, "x"), end("s")]
        ),
        ["next s 1", "next s 2", "closed s"]
    );
    assert_eq!(
        world.read_frames(&page),
        ["2 s#2 end Stale", "3 s#1 x", "4 s#2 end"]
    );
}

#[test]
fn a_start_whose_lease_ends_during_the_append_opens_nothing() {
    let (mut world, page, job) = leased();
    let worker = world.open_with(new_session_with_roles("worker", &ROLES));
    world.command(job.settle(Outcome::Abandon));
    let command = world.begin_append(&job.answer(parts(1, "a")));
    assert_eq!(
        exchange(&mut world, &worker, [job.start(), part("s", 1, "a")]),
        ["connected", "closed s Stale"]
    );
    assert_eq!(world.command_results[&command], STALE);
    assert_eq!(world.read_frames(&page), NOTHING);
    assert_eq!(world.hub.open_stream_count(), 0);
}

#[test]
fn a_session_needs_a_valid_lease_and_the_right_to_settle_it() {
    let (mut world, _, job) = leased();
    let alice = world.open("alice");
    assert_eq!(
        world.round_trip(&alice, job.start()),
        ["closed s Forbidden"]
    );
    let worker = world.open_with(new_session_with_roles("worker", &ROLES));
    world.read_frames(&worker);
    let changes: [fn(&mut StreamLease); 2] = [
        |lease| lease.subscription.clear(),
        |lease| lease.delivery.clear(),
    ];
    for change in changes {
        let mut lease = job.lease().unwrap();
        change(&mut lease);
        let start = start_with("s", None, |options| options.lease = Some(lease));
        assert_eq!(world.round_trip(&worker, start), ["closed s BadRequest"]);
    }
}

#[test]
fn naming_another_subscription_does_not_reach_an_open_answer() {
    let (mut world, _, job) = answering();
    world.create("mine", over("other"));
    let mut request = job.answer(last_parts(2, "b"));
    request.lease.as_mut().unwrap().subscription = "mine".to_owned();
    assert_eq!(world.append(&request), Err(AppendError::Stale));
}

#[test]
fn the_next_attempt_waits_for_an_end_whose_append_has_failed() {
    let (mut world, page, job) = answering();
    let pull = world.start_pull("q", 1);
    world.commit_all();
    world.command(job.settle(Outcome::Abandon));
    world.store();
    world.apply();
    let (_, records) = world.fail(FailureCertainty::Definite);
    assert_eq!(record_summary(&records[0]), "streamed s 1");
    while world.appends.is_empty() {
        world.serve_io();
    }
    world.store();
    world.apply();
    assert_eq!(world.record_summaries().last().unwrap(), "assigned 1");
    assert!(world.pulled(pull).is_none());
    world.pass_ms(crate::hub::base::timer::APPEND_RETRY_MS);
    assert_eq!(world.read_frames(&page), ["2 s#2 end Stale"]);
    assert_eq!(summaries(&world.pulled(pull).unwrap()), ["question/2"]);
}

#[test]
fn a_new_leader_ends_a_stale_stream_before_it_delivers_the_next_attempt() {
    let mut cluster = Cluster::new(3);
    let created = cluster.execute(A, put("q", over("in"), SubscriptionStart::New));
    assert_eq!(created, CREATED);
    let page = cluster.open(C, "page");
    cluster
        .execute(C, send_action(to_group("in"), "question"))
        .unwrap();
    let pull = cluster[C].start_pull("q", 1);
    cluster.commit_all();
    let job = cluster[C].pulled(pull).unwrap().remove(0);
    for _ in 0..2 {
        cluster[C].begin_append(&job.answer(parts(1, "a")));
        cluster.commit_all();
    }
    let pull = cluster[C].start_pull("q", 1);
    cluster.commit_all();
    let logged = cluster.log.len();
    cluster[C].command(job.settle(Outcome::Abandon));
    cluster.store_next_append(C);
    cluster.declare_gone(B, A);
    cluster.store_next_append(B);
    cluster.catch_up_all();
    cluster[A].appends.clear();
    cluster.commit_all();
    assert_eq!(
        cluster[C].read_frames(&page),
        ["1 s#1 a", "2 s#2 end Stale"]
    );
    assert_eq!(summaries(&cluster[C].pulled(pull).unwrap()), ["question/2"]);
    let records = cluster.record_summaries_since(logged);
    let at = |summary| records.iter().rposition(|other| other == summary).unwrap();
    assert!(at("streamed s 1") < at("assigned 1"), "{records:?}");
}

#[test]
fn a_restored_stream_still_ends_with_its_lease() {
    let (mut world, page, job) = answering();
    world.restart_from_checkpoint();
    world.execute(job.settle(Outcome::Abandon)).unwrap();
    assert_eq!(
        world.read_after_restart(&page),
        ["1 s#1 a", "2 s#2 end Stale"]
    );
}
