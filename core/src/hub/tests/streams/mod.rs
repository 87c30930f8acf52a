//! Streams on one gateway: every member gets each part once and in order, and then one terminal message.

pub(super) mod appends;
mod cancels;
mod cluster;
mod resumes;

use super::harness::*;
use crate::hub::{
    Action, CommandOutcome, ENDED_STREAMS_MAX, MESSAGE_COST, NewSession, QUANTUM, SocketEnd,
    StreamStats,
};
use crate::log::{
    Audience, Body, FailureCertainty, Permission, Producer, ProducerEpoch, Selection,
};
use crate::session::Principal;
use crate::wire::limits::{
    OPEN_STREAMS_MAX, STREAM_ERROR_BYTES_MAX, STREAM_ID_BYTES_MAX, STREAM_IDLE_MS_DEFAULT,
};
use crate::wire::{
    ErrorName, Metadata, StreamAction, StreamError, StreamId, StreamOptions, Subprotocol, Upstream,
};

const IDLE_MS: u64 = STREAM_IDLE_MS_DEFAULT as u64;

pub(super) fn request(id: &str, action: StreamAction) -> Upstream {
    Upstream::Stream {
        stream_id: StreamId::new(id),
        action,
        ack_id: None,
    }
}

/// Returns the start of a stream to the group `g`.
pub(super) fn start(id: &str) -> Upstream {
    start_with(id, None, |_| {})
}

pub(super) fn start_with(
    id: &str,
    ack_id: Option<u64>,
    change: impl FnOnce(&mut StreamOptions),
) -> Upstream {
    let mut options = Box::new(StreamOptions::new(group("g")));
    change(&mut options);
    Upstream::Stream {
        stream_id: StreamId::new(id),
        action: StreamAction::Start(options),
        ack_id,
    }
}

pub(super) fn part(id: &str, number: u64, text: &str) -> Upstream {
    request(
        id,
        StreamAction::Part {
            number,
            payload: text_payload(text),
        },
    )
}

pub(super) fn end(id: &str) -> Upstream {
    request(id, StreamAction::End(None))
}

pub(super) fn abort(id: &str, message: &str) -> Upstream {
    request(
        id,
        StreamAction::End(Some(Box::new(StreamError::new(
            ErrorName::UserError,
            message,
        )))),
    )
}

/// Returns a world, the publisher `alice`, and `bob`, who is in the group `g`.
fn world() -> (World, Client, Client) {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    (world, alice, bob)
}

/// Like `world`, with the stream `s` open after its first part. Both clients have read everything.
fn streaming() -> (World, Client, Client) {
    let (mut world, alice, bob) = world();
    assert_eq!(
        exchange(&mut world, &alice, [start("s"), part("s", 1, "a")]),
        ["next s 1", "next s 2"]
    );
    assert_eq!(world.read_frames(&bob), ["1 s#1 a"]);
    (world, alice, bob)
}

/// Sends requests in one read, commits all appends and returns the client's unread frames.
pub(super) fn exchange(
    world: &mut World,
    client: &Client,
    requests: impl IntoIterator<Item = Upstream>,
) -> Vec<String> {
    world.send(client, requests);
    world.commit_all();
    world.read_frames(client)
}

fn wait_and_commit(world: &mut World, ms: u64) {
    world.wait_ms(ms);
    world.commit_all();
}

#[test]
fn consecutive_parts_share_a_record_and_an_ack() {
    let (mut world, alice, bob) = streaming();
    let logged = world.log.len();
    let requests = [
        part("s", 2, "b"),
        part("s", 3, "c"),
        publish(1, "g", "x"),
        part("s", 4, "d"),
        end("s"),
    ];
    assert_eq!(
        exchange(&mut world, &alice, requests),
        ["ack 1", "next s 5", "closed s"]
    );
    let records = [
        "alice streamed s 2",
        "alice published x",
        "alice streamed s 1",
        "alice streamed s 1",
    ];
    assert_eq!(world.record_summaries()[logged..], records);
    assert_eq!(
        world.read_frames(&bob),
        ["2 s#2 b", "3 s#3 c", "4 x", "5 s#4 d", "6 s#5 end"]
    );
    let counts = audit_of(&world.hub);
    assert_eq!(
        (
            world.hub.audit_hub().published,
            counts.owed,
            counts.imbalance
        ),
        (6, 6, 0)
    );
    let expected = StreamStats {
        started: 1,
        parts: 4,
        completed: 1,
        ..StreamStats::default()
    };
    assert_eq!(
        (
            world.hub.take_stats().streams,
            world.hub.open_stream_count()
        ),
        (expected, 0)
    );
}

#[test]
fn a_record_holds_at_most_256_kib_and_is_applied_in_slices() {
    let (mut world, alice, _) = streaming();
    world.hub.set_fold_steps_max(1);
    let logged = world.log.len();
    let text = "x".repeat(64 << 10);
    assert_eq!(
        exchange(
            &mut world,
            &alice,
            (2..7).map(|number| part("s", number, &text))
        ),
        ["next s 7"]
    );
    assert_eq!(
        world.record_summaries()[logged..],
        ["alice streamed s 4", "alice streamed s 1"]
    );
    assert_eq!(world.outbox_of("bob").len(), 6);
}

#[test]
fn interleaved_streams_share_a_batch() {
    let (mut world, alice, bob) = streaming();
    world.send(
        &alice,
        [
            start("t"),
            part("t", 1, "x"),
            part("s", 2, "b"),
            part("t", 2, "y"),
        ],
    );
    assert_eq!((world.appends.len(), world.pending_record_count()), (1, 4));
    assert_eq!(
        world.read_frames(&alice),
        NOTHING,
        "nothing is acknowledged before it is stored"
    );
    assert_eq!(
        exchange(&mut world, &alice, []),
        ["next t 1", "next s 3", "next t 3"]
    );
    assert_eq!(world.read_frames(&bob), ["2 t#1 x", "3 s#2 b", "4 t#2 y"]);
}

#[test]
fn a_duplicate_part_is_acknowledged_and_a_gap_is_refused() {
    let (mut world, alice, bob) = streaming();
    assert_eq!(
        world.round_trip(&alice, part("s", 1, "other")),
        ["next s 2"]
    );
    assert_eq!(world.round_trip(&alice, part("s", 3, "c")), ["nack s 2"]);
    assert_eq!(world.round_trip(&alice, part("s", 0, "z")), ["nack s 2"]);
    let requests = [
        part("s", 2, "b"),
        part("s", 2, "b"),
        part("s", u64::MAX, "z"),
        part("s", 3, "c"),
    ];
    assert_eq!(
        exchange(&mut world, &alice, requests),
        ["nack s 3", "next s 4"]
    );
    assert_eq!(world.read_frames(&bob), ["2 s#2 b", "3 s#3 c"]);
}

#[test]
fn an_end_is_an_error_unless_all_refused_parts_were_sent_again() {
    for (last_resent, suffix) in [(1, " BadRequest"), (3, " BadRequest"), (4, "")] {
        let (mut world, alice, bob) = streaming();
        assert_eq!(
            exchange(&mut world, &alice, [part("s", 4, "x"), part("s", 3, "x")]),
            ["nack s 2"; 2]
        );
        let alice = world.resume(&alice);
        let requests = (2..=last_resent)
            .map(|number| part("s", number, "x"))
            .chain([end("s")]);
        assert_eq!(
            exchange(&mut world, &alice, requests).pop().unwrap(),
            format!("closed s{suffix}")
        );
        let number = last_resent + 1;
        assert_eq!(
            world.read_frames(&bob).pop().unwrap(),
            format!("{number} s#{number} end{suffix}")
        );
        assert_eq!(
            exchange(&mut world, &alice, [start("s"), end("s")]),
            ["next s 1", "closed s"]
        );
    }
}

#[test]
fn an_end_is_answered_alike_when_it_comes_again_and_its_id_is_free() {
    let (mut world, alice, bob) = streaming();
    let requests = [
        abort("s", "no"),
        end("s"),
        part("s", 2, "b"),
        end("t"),
        start("s"),
        end("s"),
    ];
    let closed = [
        "closed s UserError",
        "closed s UserError",
        "closed s StreamNotFound",
    ];
    let others = ["closed t StreamNotFound", "next s 1", "closed s"];
    assert_eq!(
        exchange(&mut world, &alice, requests),
        [closed, others].concat()
    );
    assert_eq!(
        world.read_frames(&bob),
        ["2 s#2 end UserError", "3 s#1 end"]
    );
}

#[test]
fn a_session_remembers_a_limited_number_of_ends_with_short_errors() {
    let (mut world, alice, _) = world();
    let long = format!("x{}", "é".repeat(STREAM_ERROR_BYTES_MAX));
    for id in (0..=ENDED_STREAMS_MAX).map(|n| n.to_string()) {
        exchange(&mut world, &alice, [start(&id), abort(&id, &long)]);
    }
    let answers = exchange(&mut world, &alice, [end("0"), end("1")]);
    assert_eq!(answers, ["closed 0 StreamNotFound", "closed 1 UserError"]);
    let key = alice.attachment.session.key;
    let ended = world.hub.sessions[key].to_checkpoint(0).ended_streams;
    assert_eq!(
        ended[0].error.as_ref().unwrap().message,
        long[..STREAM_ERROR_BYTES_MAX - 1]
    );
}

#[test]
fn a_start_under_an_open_id_repeats_it_or_ends_the_stream() {
    let (mut world, alice, bob) = streaming();
    assert_eq!(world.round_trip(&alice, start("s")), ["next s 2"]);
    assert_eq!(
        world.round_trip(&alice, start_with("s", Some(3), |_| {})),
        ["closed s BadRequest", "ack 3 BadRequest"]
    );
    assert_eq!(world.read_frames(&bob), ["2 s#2 end BadRequest"]);

    assert_eq!(world.round_trip(&alice, start("s")), ["next s 1"]);
    assert_eq!(
        world.round_trip(&alice, start_with("s", Some(1), |_| {})),
        ["ack 1", "next s 1"]
    );
    assert_eq!(
        world.round_trip(&alice, start_with("s", Some(1), |_| {})),
        ["ack 1 Duplicate", "next s 1"]
    );
    let other = start_with("s", Some(2), |options| options.no_echo = true);
    assert_eq!(
        world.round_trip(&alice, other),
        ["closed s BadRequest", "ack 2 BadRequest"]
    );
    assert_eq!(world.read_frames(&bob), ["3 s#1 end BadRequest"]);
    let answers = world.round_trip(&alice, start_with("s", Some(1), |_| {}));
    assert_eq!(answers, ["closed s BadRequest", "ack 1 Duplicate"]);
}

#[test]
fn a_refused_start_gets_stream_closed_and_then_its_ack() {
    let (mut world, alice, _) = world();
    let with_timeout = |ms| start_with("s", Some(1), |options| options.idle_timeout_ms = ms);
    let event = Upstream::Stream {
        stream_id: StreamId::new("s"),
        action: StreamAction::UnsupportedStart,
        ack_id: Some(1),
    };
    for refused in [with_timeout(999), with_timeout(3_600_001), event] {
        assert_eq!(
            world.round_trip(&alice, refused),
            ["closed s BadRequest", "ack 1 BadRequest"]
        );
    }
    assert_eq!(
        world.round_trip(&alice, with_timeout(3_600_000)),
        ["next s 1", "ack 1"]
    );
    let longest = "i".repeat(STREAM_ID_BYTES_MAX);
    let too_long = "i".repeat(STREAM_ID_BYTES_MAX + 1);
    let answers = exchange(&mut world, &alice, [start(&longest), start(&too_long)]);
    assert_eq!(
        answers,
        [
            format!("next {longest} 1"),
            format!("closed {too_long} BadRequest")
        ]
    );
    let carol = world.open_with(new_session_with_roles("carol", &[]));
    assert_eq!(
        world.round_trip(&carol, start("s")),
        ["connected", "closed s Forbidden"]
    );
}

#[test]
fn streams_need_memory() {
    let mut world = World::with_config(settings(), 1 << 30);
    let alice = world.open("alice");
    let capacity = world.budget.hub_state().capacity();
    // This leaves room for the mark of a finished stream, but an open one fills the pool.
    let _filler = world.fill_hub_state(Principal::ANONYMOUS, capacity - 201);
    assert_eq!(world.round_trip(&alice, start("s")), ["next s 1"]);
    let answers = exchange(
        &mut world,
        &alice,
        [start("t"), part("s", 1, "a"), end("s")],
    );
    assert_eq!(
        answers,
        ["closed t InternalServerError", "next s 2", "closed s"]
    );
    assert_eq!(world.round_trip(&alice, start("t")), ["next t 1"]);
}

#[test]
fn a_session_has_a_limited_number_of_open_streams() {
    let (mut world, alice, _) = streaming();
    let answers = exchange(
        &mut world,
        &alice,
        (1..=OPEN_STREAMS_MAX).map(|n| start(&n.to_string())),
    );
    assert_eq!(
        answers[OPEN_STREAMS_MAX - 2..],
        ["next 63 1", "closed 64 BadRequest"]
    );
    assert_eq!(
        exchange(&mut world, &alice, [end("s"), start("64")]),
        ["closed s", "next 64 1"]
    );
}

#[test]
fn the_options_of_the_start_hold_for_every_part() {
    let (mut world, _, bob) = world();
    let carol = world.open_in("carol", &["g"]);
    let metadata = Metadata::new([("k", "v")]).unwrap();
    let start = start_with("s", None, |o| {
        (o.no_echo, o.ttl_seconds, o.metadata) = (true, 1, metadata.clone())
    });
    let answers = exchange(&mut world, &carol, [start, part("s", 1, "a"), end("s")]);
    assert_eq!(answers, ["next s 1", "next s 2", "closed s"]);
    assert!(
        bob.attachment
            .outbox
            .lock()
            .unacknowledged()
            .all(|(_, part)| part.message().metadata == metadata)
    );
    world.wait_ms(1_000);
    assert_eq!(world.read_frames(&bob), ["2 s#2 end"]);
}

#[test]
fn a_raw_member_gets_the_payloads_and_no_terminal_frame() {
    let (mut world, alice, _) = streaming();
    let raw = new_session_with_user("raw", Subprotocol::Raw, "u");
    let raw = world.open_with(NewSession {
        groups: vec![group("g")],
        ..raw
    });
    exchange(&mut world, &alice, [part("s", 2, "b"), part("s", 3, "")]);
    assert_eq!(world.read_frames(&raw), ["b", ""]);
    exchange(&mut world, &alice, [end("s")]);
    assert_eq!(
        (world.read_frames(&raw).len(), world.outbox_of("raw").len()),
        (0, 0)
    );
    assert_eq!(audit_of(&world.hub).imbalance, 0);
}

#[test]
fn a_stream_ends_when_its_permission_is_lost() {
    for next in [
        part("s", 2, "b"),
        request("s", StreamAction::KeepAlive),
        end("s"),
    ] {
        let (mut world, alice, bob) = streaming();
        world.change_rule("alice", Permission::SendToGroup, "g", false);
        world.commit_all();
        assert_eq!(world.round_trip(&alice, next), ["closed s Forbidden"]);
        assert_eq!(world.read_frames(&bob), ["2 s#2 end Forbidden"]);
    }
}

#[test]
fn a_fenced_producer_adds_nothing_to_its_streams_and_starts_none() {
    let (mut world, _, bob) = world();
    let fence = || {
        Action::Append(Body::Producer(Producer {
            name_hash: 7,
            is_removed: false,
        }))
    };
    let Ok(CommandOutcome::NewEpoch { serial, .. }) = world.execute(fence()) else {
        panic!()
    };
    let producer = Some(ProducerEpoch {
        name_hash: 7,
        serial,
    });
    let zombie = world.open_with(NewSession {
        producer,
        ..new_session("zombie")
    });
    exchange(
        &mut world,
        &zombie,
        [start("s"), start("t"), part("s", 1, "a")],
    );
    world.execute(fence()).unwrap();
    let answers = exchange(
        &mut world,
        &zombie,
        [
            part("s", 2, "b"),
            end("t"),
            start_with("u", Some(1), |_| {}),
        ],
    );
    assert_eq!(
        answers,
        [
            "closed s Forbidden",
            "closed t Forbidden",
            "closed u Forbidden",
            "ack 1 Stale"
        ]
    );
    assert_eq!(
        world.read_frames(&bob),
        ["1 s#1 a", "2 s#2 end Forbidden", "3 t#1 end Forbidden"]
    );
}

#[test]
fn a_part_that_is_not_stored_ends_the_stream_and_no_good_end_follows() {
    let (mut world, alice, bob) = streaming();
    world.send(
        &alice,
        [
            part("s", 2, "b"),
            part("s", 9, "gap"),
            start("t"),
            part("t", 1, "x"),
        ],
    );
    world.send(&alice, [part("s", 3, "c"), end("s")]);
    world.fail(FailureCertainty::Definite);
    let s = "closed s InternalServerError";
    let t = "closed t InternalServerError";
    assert_eq!(world.read_frames(&alice), [s, t, s, s]);
    world.fail(FailureCertainty::Definite);
    wait_and_commit(&mut world, 100);
    assert_eq!(world.read_frames(&bob), ["2 s#2 end InternalServerError"]);
    assert_eq!(world.round_trip(&alice, start("s")), ["next s 1"]);
}

#[test]
fn records_that_are_stored_twice_count_once() {
    let (mut world, alice, bob) = streaming();
    world.send(&alice, [part("s", 2, "b"), end("s")]);
    world.fail_but_store();
    wait_and_commit(&mut world, 100);
    assert_eq!(world.read_frames(&alice), ["next s 3", "closed s"]);
    assert_eq!(world.read_frames(&bob), ["2 s#2 b", "3 s#3 end"]);
}

#[test]
fn parts_and_keepalives_restart_the_idle_timeout_and_duplicates_do_not() {
    let (mut world, alice, bob) = streaming();
    for request in [
        part("s", 2, "b"),
        request("s", StreamAction::KeepAlive),
        part("s", 1, "a"),
    ] {
        wait_and_commit(&mut world, IDLE_MS - 1);
        assert!(
            !world
                .round_trip(&alice, request)
                .concat()
                .contains("closed")
        );
    }
    wait_and_commit(&mut world, 1);
    assert_eq!(world.read_frames(&alice), ["closed s IdleTimeout"]);
    assert_eq!(
        world.read_frames(&bob),
        ["2 s#2 b", "3 s#3 end IdleTimeout"]
    );
}

#[test]
fn a_stream_is_not_idle_while_its_parts_wait_for_the_log() {
    let (mut world, alice, _) = streaming();
    world.send(&alice, [publish(None, "other", "x")]);
    world.send(&alice, [part("s", 2, "b")]);
    wait_and_commit(&mut world, 2 * IDLE_MS);
    wait_and_commit(&mut world, IDLE_MS - 1);
    assert_eq!(world.read_frames(&alice), ["next s 3"]);
}

#[test]
fn the_log_decides_between_an_idle_end_and_a_late_part() {
    for is_part_first in [false, true] {
        let (mut world, alice, bob) = streaming();
        world.wait_ms(IDLE_MS);
        world.send(&alice, [part("s", 2, "b")]);
        world.appends.rotate_left(is_part_first.into());
        world.commit_all();
        wait_and_commit(&mut world, IDLE_MS);
        let expected: &[&str] = if is_part_first {
            &["2 s#2 b", "3 s#3 end IdleTimeout"]
        } else {
            &["2 s#2 end IdleTimeout"]
        };
        assert_eq!(world.read_frames(&bob), expected);
    }
}

#[test]
fn a_late_idle_end_does_not_hit_the_next_stream_with_its_id() {
    let (mut world, alice, bob) = streaming();
    world.wait_ms(IDLE_MS);
    let late = world.appends.pop_front().unwrap();
    exchange(
        &mut world,
        &alice,
        [end("s"), start("s"), part("s", 1, "x")],
    );
    world.appends.push_back(late);
    assert_eq!(world.round_trip(&alice, part("s", 2, "y")), ["next s 3"]);
    assert_eq!(world.read_frames(&bob), ["2 s#2 end", "3 s#1 x", "4 s#2 y"]);
}

#[test]
fn the_end_of_a_session_cancels_its_streams() {
    let ends: [fn(&mut World, &Client); 2] = [
        |world, alice| world.close(alice, SocketEnd::ClosedNormally),
        |world, alice| {
            world.lose_socket(alice);
            world.wait_ms(RETENTION_MS);
        },
    ];
    for end_session in ends {
        let (mut world, alice, bob) = streaming();
        end_session(&mut world, &alice);
        world.commit_all();
        assert_eq!(world.read_frames(&bob), ["2 s#2 end Cancelled"]);
        assert_eq!(world.hub.open_stream_count(), 0);
    }
}

#[test]
fn a_close_that_overtakes_a_batch_leaves_one_end_for_each_stream() {
    let (mut world, alice, bob) = streaming();
    let selection = Selection::unfiltered(Audience::Connection(alice.id.clone()));
    world.command(Action::Close {
        selection,
        reason: String::new(),
    });
    world.send(&alice, [part("s", 2, "b"), start("t")]);
    world.commit_all();
    assert_eq!(
        world.read_frames(&bob),
        ["2 s#2 b", "3 t#1 end Cancelled", "4 s#3 end Cancelled"]
    );
}

#[test]
fn many_streams_that_end_at_once_are_appended_a_few_at_a_time() {
    const SESSIONS: usize = 5;
    for are_sessions_closed in [false, true] {
        let mut world = World::new();
        let clients = Vec::from_iter((0..SESSIONS).map(|n| world.open(&format!("c{n}"))));
        for client in &clients {
            world.send(client, (0..OPEN_STREAMS_MAX).map(|n| start(&n.to_string())));
        }
        world.commit_all();
        if are_sessions_closed {
            let selection = Selection::unfiltered(Audience::All);
            let reason = String::new();
            world.command(Action::Close { selection, reason });
            world.store();
            world.apply();
        } else {
            world.wait_ms(IDLE_MS);
        }
        assert_eq!(world.pending_record_count(), QUANTUM / MESSAGE_COST);
        world.commit_all();
        assert_eq!(world.hub.open_stream_count(), 0);
    }
}

#[test]
fn the_end_of_a_stream_does_not_wait_for_those_of_another_user() {
    let mut world = World::new();
    for n in 0..10 {
        let client = world.open_as(&format!("m{n}"), "mallory");
        world.send(
            &client,
            (0..OPEN_STREAMS_MAX).map(|n| start(&n.to_string())),
        );
    }
    let bob = world.open_as("bob", "bob");
    world.wait_ms(1);
    world.round_trip(&bob, start("s"));
    world.wait_ms(IDLE_MS);
    for _ in 0..QUANTUM / MESSAGE_COST + 2 {
        world.store();
        world.apply();
    }
    assert_eq!(world.read_frames(&bob).len(), 1);
}
