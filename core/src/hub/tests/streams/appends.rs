//! The application's streams: every request can be retried, and no other stream passes for a retry.

use super::*;
use crate::hub::tests::cluster::{A, B, Cluster};
use crate::hub::{
    AppendError, AppendStep, CommandError, CommandId, Input, REMEMBERED_STREAMS_BYTES_MAX,
    StreamAppend,
};
use crate::wire::PayloadKind;
use crate::wire::limits::{STREAM_PARTS_MAX, STREAM_RECORD_BYTES_MAX, STREAM_RECORD_PARTS_MAX};

const REMEMBER_MS: u64 = 300_000;

/// Returns a request that appends each word of `texts` to the stream `s` of the group `g`.
pub fn parts(from: u64, texts: &str) -> StreamAppend {
    StreamAppend {
        group: group("g"),
        id: StreamId::new("s"),
        from: Some(from),
        parts: texts.split_whitespace().map(text_payload).collect(),
        end: None,
        idle_timeout_ms: None,
        metadata: None,
        lease: None,
        remember_seconds: (REMEMBER_MS / 1_000) as u32,
    }
}

/// Like `parts`, and completes the stream.
pub fn last_parts(from: u64, texts: &str) -> StreamAppend {
    StreamAppend {
        end: Some(None),
        ..parts(from, texts)
    }
}

pub fn keepalive() -> StreamAppend {
    StreamAppend {
        from: None,
        ..parts(1, "")
    }
}

pub fn failure(message: &str) -> StreamAppend {
    StreamAppend {
        end: Some(Some(StreamError::new(ErrorName::UserError, message))),
        ..keepalive()
    }
}

pub fn named(id: &str, append: StreamAppend) -> StreamAppend {
    StreamAppend {
        id: StreamId::new(id),
        ..append
    }
}

pub fn cancel() -> Action {
    cancel_for(0)
}

/// Returns a cancel that waits up to `pending_seconds` for the stream `s` of the group `g`.
pub fn cancel_for(pending_seconds: u32) -> Action {
    Action::cancel_streams(group("g"), StreamId::new("s"), pending_seconds)
}

/// Returns the error with which the stream of a refused request has ended, or `None` if it is complete.
#[track_caller]
pub fn end_of(result: Result<u64, AppendError>) -> Option<ErrorName> {
    let Err(AppendError::Ended { error, .. }) = result else {
        panic!("{result:?}")
    };
    error.map(|error| error.name)
}

impl World {
    /// Executes a request as the gateway does, and returns the number that the stream expects next.
    pub fn append(&mut self, append: &StreamAppend) -> Result<u64, AppendError> {
        loop {
            let (action, expected) = match self.hub.plan_append(append, self.now)? {
                AppendStep::Done { expected } => return Ok(expected),
                AppendStep::Execute { action, expected } => (action, expected),
            };
            self.execute(action).unwrap();
            if let Some(expected) = expected {
                return Ok(expected);
            }
        }
    }

    /// Resumes a session and returns its messages. After a restart, most of them wait for an ack of the first.
    pub fn read_after_restart(&mut self, client: &Client) -> Vec<String> {
        let client = self.resume(client);
        let mut frames = self.read_frames(&client);
        frames.extend(self.round_trip(&client, acknowledge(1)));
        frames
    }

    /// Submits the next record of a request without storing any append.
    pub fn begin_append(&mut self, append: &StreamAppend) -> CommandId {
        let step = self.hub.plan_append(append, self.now);
        let Ok(AppendStep::Execute { action, .. }) = step else {
            panic!("{step:?}")
        };
        self.command(action)
    }
}

fn conflict(expected: u64) -> Result<u64, AppendError> {
    Err(AppendError::Conflict { expected })
}

#[test]
fn members_see_the_same_as_of_a_sessions_stream_which_is_another_stream() {
    let (mut world, alice, bob) = streaming();
    assert_eq!(world.append(&parts(1, "Hel lo")), Ok(3));
    assert_eq!(world.append(&last_parts(3, "!")), Ok(4));
    assert_eq!(world.round_trip(&alice, part("s", 2, "b")), ["next s 3"]);
    assert_eq!(
        world.read_frames(&bob),
        ["2 s#1 Hel", "3 s#2 lo", "4 s#3 !", "5 s#4 end", "6 s#2 b"]
    );
    let elsewhere = StreamAppend {
        group: group("other"),
        ..parts(1, "x")
    };
    assert_eq!(world.append(&elsewhere), Ok(2));
    assert_eq!(audit_of(&world.hub).imbalance, 0);
}

#[test]
fn stored_parts_are_not_published_again_and_a_gap_stores_nothing() {
    let (mut world, _, bob) = world();
    let gap = |expected| Err(AppendError::Gap { expected });
    assert_eq!(world.append(&parts(2, "b")), gap(1));
    assert_eq!(world.append(&keepalive()), gap(1));
    assert_eq!(world.append(&parts(1, "a b")), Ok(3));
    let logged = world.log.len();
    assert_eq!(world.append(&parts(1, "a b")), Ok(3));
    assert_eq!(world.append(&parts(1, "a")), Ok(3));
    assert_eq!(world.append(&parts(4, "d")), gap(3));
    assert_eq!(world.append(&last_parts(4, "")), gap(3));
    assert_eq!(world.append(&parts(u64::MAX, "x y")), gap(3));
    assert_eq!(world.log.len(), logged);
    assert_eq!(world.append(&parts(2, "b c")), Ok(4));
    assert_eq!(world.read_frames(&bob), ["1 s#1 a", "2 s#2 b", "3 s#3 c"]);
}

#[test]
fn other_content_is_a_conflict_before_and_after_the_end_and_a_restart() {
    let (mut world, _, _) = world();
    let first = StreamAppend {
        idle_timeout_ms: Some(5_000),
        metadata: Some(Metadata::new([("k", "v")]).unwrap()),
        ..parts(1, "1 2")
    };
    let mut others = [(); 4].map(|()| first.clone());
    others[0].parts[1] = text_payload("3");
    others[1].parts[1].kind = PayloadKind::Json;
    others[2].idle_timeout_ms = Some(6_000);
    others[3].metadata = Some(Metadata::default());
    world.append(&first).unwrap();
    assert_eq!(world.append(&last_parts(1, "1")), conflict(3));
    for last in [keepalive(), last_parts(3, "")] {
        assert_eq!(world.append(&last), Ok(3));
        for restart in [World::restart, World::restart_from_checkpoint] {
            restart(&mut world);
            assert_eq!(world.append(&first), Ok(3));
            for other in &others {
                assert_eq!(world.append(other), conflict(3), "{other:?}");
            }
        }
    }
    assert_eq!(world.outbox_of("bob"), ["1", "2", ""]);
}

#[test]
fn the_last_request_can_be_retried_and_any_other_learns_how_the_stream_ended() {
    let (mut world, _, bob) = world();
    for _ in 0..2 {
        assert_eq!(world.append(&last_parts(1, "a b")), Ok(3));
    }
    for late in [
        parts(3, "c"),
        parts(2, "b c"),
        last_parts(1, "a"),
        keepalive(),
        failure("no"),
    ] {
        assert_eq!(end_of(world.append(&late)), None, "{late:?}");
    }
    world.append(&named("t", parts(1, "x"))).unwrap();
    for _ in 0..2 {
        assert_eq!(world.append(&named("t", failure("no"))), Ok(2));
    }
    for late in [last_parts(2, ""), parts(2, "y"), failure("other")] {
        let result = world.append(&named("t", late));
        assert_eq!(end_of(result), Some(ErrorName::UserError));
    }
    assert_eq!(
        world.read_frames(&bob),
        [
            "1 s#1 a",
            "2 s#2 b",
            "3 s#3 end",
            "4 t#1 x",
            "5 t#2 end UserError"
        ]
    );
}

#[test]
fn a_request_that_a_crash_interrupts_after_any_record_is_finished_by_its_retry() {
    for stored in 1..=3 {
        let (mut world, _, bob) = world();
        let request = last_parts(1, "a b");
        for _ in 0..stored {
            world.apply();
            world.begin_append(&request);
            world.store();
        }
        world.restart();
        assert_eq!(world.append(&request), Ok(3));
        assert_eq!(
            world.read_after_restart(&bob),
            ["1 s#1 a", "2 s#2 b", "3 s#3 end"]
        );
    }
}

#[test]
fn of_two_requests_in_flight_on_two_gateways_only_one_takes_each_step() {
    let mut cluster = Cluster::new(2);
    let bob = cluster.open(B, "bob");
    let winner = last_parts(1, "a");
    let other = last_parts(1, "x y");
    for loser in [&other, &other, &winner] {
        let first = cluster[A].begin_append(&winner);
        let second = cluster[B].begin_append(loser);
        cluster.commit_all();
        assert!(cluster[A].command_results[&first].is_ok());
        assert_eq!(
            cluster[B].command_results[&second],
            Err(CommandError::Outdated)
        );
    }
    assert_eq!(cluster[B].append(&winner), Ok(2));
    assert_eq!(cluster[B].append(&other), conflict(2));
    assert_eq!(cluster[B].read_frames(&bob), ["1 s#1 a", "2 s#2 end"]);
}

#[test]
fn a_start_from_a_gateway_that_lags_does_not_reopen_an_ended_stream() {
    let (mut world, _, bob) = world();
    let request = last_parts(1, "a");
    let Ok(AppendStep::Execute { action, .. }) = world.hub.plan_append(&request, world.now) else {
        panic!("the stream is new")
    };
    world.append(&request).unwrap();
    assert_eq!(world.execute(action), Err(CommandError::Outdated));
    assert_eq!(world.append(&request), Ok(2));
    assert_eq!(world.read_frames(&bob), ["1 s#1 a", "2 s#2 end"]);
}

#[test]
fn a_keepalive_postpones_the_idle_timeout_and_a_restart_or_isolation_starts_it_anew() {
    let mut world = World::new();
    world.open_in("bob", &["g"]);
    let first = StreamAppend {
        idle_timeout_ms: Some(5_000),
        ..parts(1, "")
    };
    assert_eq!(world.append(&first), Ok(1));
    wait_and_commit(&mut world, 4_500);
    assert_eq!(world.append(&keepalive()), Ok(1));
    wait_and_commit(&mut world, 4_500);
    world.restart_from_checkpoint();
    wait_and_commit(&mut world, 4_500);
    world.handle(Input::SetIsolated(true));
    wait_and_commit(&mut world, 10_000);
    world.handle(Input::SetIsolated(false));
    wait_and_commit(&mut world, 4_500);
    assert_eq!(world.outbox_of("bob"), NOTHING);
    wait_and_commit(&mut world, 500);
    assert_eq!(world.outbox_of("bob"), [""]);
    assert_eq!(
        end_of(world.append(&parts(1, "a"))),
        Some(ErrorName::IdleTimeout)
    );
}

#[test]
fn an_idle_end_that_follows_an_acknowledged_keepalive_is_ignored() {
    let mut cluster = Cluster::new(2);
    let bob = cluster.open(B, "bob");
    let first = StreamAppend {
        idle_timeout_ms: Some(5_000),
        ..parts(1, "")
    };
    cluster[B].begin_append(&first);
    cluster.commit_all();
    cluster.wait_ms(5_000);
    assert_eq!(cluster[A].appends.len(), 1, "the leader ends the stream");
    let command = cluster[B].begin_append(&keepalive());
    cluster.store_next_append(B);
    cluster.commit_all();
    assert!(cluster[B].command_results[&command].is_ok());
    cluster.wait_ms(4_000);
    cluster.commit_all();
    assert_eq!(cluster[B].read_frames(&bob), NOTHING);
    cluster.wait_ms(1_000);
    cluster.commit_all();
    assert_eq!(cluster[B].read_frames(&bob), ["1 s#1 end IdleTimeout"]);
}

#[test]
fn an_id_is_free_once_its_end_has_expired() {
    let mut world = World::new();
    world.append(&parts(1, "a")).unwrap();
    assert!(world.hub.has_lasting_state(world.now));
    world.append(&last_parts(2, "")).unwrap();
    wait_and_commit(&mut world, REMEMBER_MS - 1);
    assert!(world.hub.has_lasting_state(world.now));
    assert_eq!(world.append(&last_parts(1, "x y")), conflict(2));
    wait_and_commit(&mut world, 1);
    assert!(!world.hub.has_lasting_state(world.now));
    assert_eq!(world.append(&last_parts(1, "x y")), Ok(3));
    assert_eq!(world.append(&last_parts(1, "a")), conflict(3));
}

#[test]
fn above_the_limit_on_memory_the_oldest_end_is_forgotten_early() {
    let mut world = World::new();
    // The hashes of each stream take a quarter of the limit.
    let count = REMEMBERED_STREAMS_BYTES_MAX / 16;
    let ids = ["1", "2", "3", "4"];
    for id in ids {
        let request = named(id, last_parts(1, &"a ".repeat(count)));
        world.append(&request).unwrap();
        assert!(world.hub.state.application_bytes() <= REMEMBERED_STREAMS_BYTES_MAX);
        world.restart_from_checkpoint();
    }
    let is_free = ids.map(|id| world.append(&named(id, parts(1, "x"))).is_ok());
    assert_eq!(is_free, [true, false, false, false]);
}

#[test]
fn a_request_is_split_into_records_by_count_and_by_bytes() {
    let mut world = World::new();
    world.append(&parts(1, "")).unwrap();
    let logged = world.log.len();
    let next = world.append(&parts(1, &"a ".repeat(STREAM_RECORD_PARTS_MAX + 1)));
    let half = "x".repeat(STREAM_RECORD_BYTES_MAX / 2);
    let large = parts(next.unwrap(), &format!("{half} {half} a {half}{half}x"));
    assert_eq!(world.append(&large), Ok(STREAM_RECORD_PARTS_MAX as u64 + 6));
    let counts = [STREAM_RECORD_PARTS_MAX, 1, 2, 1, 1];
    assert_eq!(
        world.record_summaries()[logged..],
        counts.map(|count| format!("streamed s {count}"))
    );
}

#[test]
fn a_stream_has_a_limited_number_of_parts() {
    let mut world = World::new();
    let mut request = parts(1, "");
    world.append(&request).unwrap();
    request.parts = vec![text_payload(""); STREAM_PARTS_MAX as usize];
    assert!(world.hub.plan_append(&request, world.now).is_ok());
    request.parts.push(text_payload(""));
    assert_eq!(world.append(&request), Err(AppendError::TooLong));
}

#[test]
fn a_stream_is_charged_to_the_application_and_needs_memory_to_start() {
    let mut world = World::with_config(settings(), 1 << 20);
    let used = |world: &World| world.budget.hub_state().used();
    let before = used(&world);
    world.append(&parts(1, "")).unwrap();
    let empty = used(&world);
    world.append(&parts(1, &"a ".repeat(1_000))).unwrap();
    assert!(before < empty && empty < used(&world));
    let capacity = world.budget.hub_state().capacity();
    let _filler = world.fill_hub_state(Principal::APPLICATION, capacity);
    let refused = world.begin_append(&named("t", parts(1, "a")));
    assert_eq!(
        world.command_results[&refused],
        Err(CommandError::Unavailable)
    );
    assert_eq!(world.append(&last_parts(1_001, "b")), Ok(1_002));
}
