//! Invocations: an id is executed once, and its response is stored and replayed.

use super::cluster::*;
use super::harness::*;
use crate::hub::{
    EventError, HandlerResponse, INVOCATION_IDS_MAX, Input, RESPONSES_BYTES_MAX, RESPONSES_MAX,
    RUNNING_INVOCATIONS_MAX, SocketEnd,
};
use crate::log::{FailureCertainty, HandlerState, Rules};
use crate::session::{RATE_WAIT_MS_MAX, RateLimits};
use crate::wire::Upstream;

fn world() -> (World, Client) {
    let mut world = World::with_rules(Rules::default());
    let alice = world.open("alice");
    (world, alice)
}

fn cluster() -> (Cluster, Client) {
    let mut cluster = Cluster::new(2).with_rules(Rules::default());
    let alice = cluster.open(A, "alice");
    (cluster, alice)
}

fn cancel(id: &str) -> Upstream {
    Upstream::CancelInvocation {
        invocation_id: id.to_owned(),
    }
}

/// Invokes `id`, lets the handler answer with `reply`, and returns the client's frames.
fn call(world: &mut World, client: &Client, id: &str, reply: &str) -> Vec<String> {
    world.send(client, [invoke(id, "a")]);
    world.reply_to_call(reply);
    world.commit_all();
    world.read_frames(client)
}

fn pending_requests(client: &Client) -> usize {
    client.attachment.outbox.lock().pending_requests()
}

fn limit_to_one_message_per_second(world: &mut World) {
    world.handle(Input::SetRateLimits(Box::new(RateLimits {
        messages_per_second: 1,
        burst_seconds: 1,
        ..RateLimits::default()
    })));
}

#[test]
fn a_response_is_sent_only_after_its_record_and_is_then_replayed() {
    let (mut world, alice) = world();
    world.send(&alice, [invoke("i", "a")]);
    // 10^20 plus the XXH3-64 of the id, by the hash's reference implementation.
    assert_eq!(world.calls[0].1.id.to_string(), "103171146578797943502");
    world.reply_to_call("r");
    assert_eq!(world.read_frames(&alice), NOTHING);
    world.commit_all();
    assert_eq!(
        world.round_trip(&alice, invoke("i", "a")),
        ["response i r", "replay i r"]
    );
    assert_eq!(
        world.round_trip(&alice, invoke("i", "b")),
        ["response i PayloadMismatch"]
    );
    assert_eq!(
        (
            world.calls.len(),
            pending_requests(&alice),
            world.outbox_of("alice").len()
        ),
        (0, 0, 0)
    );
    let bob = world.open("bob");
    assert_eq!(
        call(&mut world, &bob, "i", "own"),
        ["response i own"],
        "ids belong to a session"
    );
}

#[test]
fn a_response_may_have_no_body_and_may_set_the_connection_state() {
    let (mut world, alice) = world();
    let state = Some(HandlerState("s".into()));
    world.send(&alice, [invoke("i", "a")]);
    world.complete_call(Ok(HandlerResponse {
        reply: None,
        state: state.clone(),
    }));
    world.commit_all();
    world.send(&alice, [invoke("i", "a"), invoke("j", "a")]);
    assert_eq!(world.read_frames(&alice), ["response i -", "replay i -"]);
    assert_eq!(world.calls[0].1.subject.state, state);
}

#[test]
fn duplicates_during_the_call_and_the_append_wait_for_the_one_response() {
    let (mut world, alice) = world();
    world.send(
        &alice,
        [invoke("i", "a"), invoke("i", "a"), invoke("i", "b")],
    );
    assert_eq!(world.read_frames(&alice), ["response i PayloadMismatch"]);
    world.reply_to_call("r");
    world.send(&alice, [invoke("i", "a")]);
    world.fail_but_store();
    world.wait_ms(100);
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["response i r", "replay i r", "replay i r"]
    );
    assert_eq!((world.calls.len(), pending_requests(&alice)), (0, 0));
}

#[test]
fn a_limited_number_of_calls_run_at_once_and_hold_up_no_other_request() {
    let (mut world, alice) = world();
    let count = RUNNING_INVOCATIONS_MAX + 2;
    world.send(&alice, [user_event(1, "slow")]);
    world.calls.pop_front();
    world.send(
        &alice,
        (0..count).map(|n| invoke(&n.to_string(), &n.to_string())),
    );
    assert_eq!(
        (world.calls.len(), pending_requests(&alice)),
        (RUNNING_INVOCATIONS_MAX, count + 1)
    );
    world.calls.swap(0, 5);
    world.reply_to_call("r");
    world.commit_all();
    assert_eq!(world.read_frames(&alice), ["response 5 r"]);
    assert_eq!(world.calls.len(), RUNNING_INVOCATIONS_MAX);
    assert_eq!(
        world.calls.back().unwrap().1.payload,
        text_payload(&RUNNING_INVOCATIONS_MAX.to_string())
    );

    let bob = world.open("bob");
    world.send(&bob, (0..count).map(|n| invoke(&n.to_string(), "a")));
    assert_eq!(world.round_trip(&bob, publish(1, "g", "a")), ["ack 1"]);
}

#[test]
fn after_a_failure_of_the_handler_or_the_store_the_id_may_be_used_again() {
    let (mut world, alice) = world();
    for (cause, name) in [
        (Some(EventError::NoHandler), "BadRequest"),
        (Some(EventError::Busy), "InternalServerError"),
        (Some(EventError::Failed), "InternalServerError"),
        (None, "InternalServerError"),
    ] {
        world.send(&alice, [invoke("i", "a"), invoke("i", "a")]);
        world.complete_call(cause.map_or(Ok(HandlerResponse::default()), Err));
        if cause.is_none() {
            world.fail(FailureCertainty::Definite);
        }
        assert_eq!(
            world.read_frames(&alice),
            vec![format!("response i {name}"); 2]
        );
    }
    assert_eq!(call(&mut world, &alice, "i", "r"), ["response i r"]);
    assert_eq!(pending_requests(&alice), 0);
}

#[test]
fn a_cancel_applies_only_to_the_invocations_before_it() {
    let (mut world, alice) = world();
    world.send(
        &alice,
        [
            cancel("i"),
            invoke("i", "a"),
            invoke("j", "a"),
            invoke("k", "a"),
            cancel("j"),
            cancel("k"),
            invoke("k", "b"),
        ],
    );
    let payloads: Vec<_> = world
        .calls
        .iter()
        .map(|(_, event)| event.payload.clone())
        .collect();
    assert_eq!(payloads, [text_payload("a"), text_payload("b")]);
    assert_eq!(
        (world.read_frames(&alice).len(), pending_requests(&alice)),
        (0, 2)
    );
}

#[test]
fn a_cancel_during_the_call_abandons_it_and_stores_nothing() {
    let (mut world, alice) = world();
    world.send(&alice, [invoke("i", "a"), invoke("i", "a")]);
    world.send(&alice, [invoke("i", "a"), cancel("i")]);
    assert_eq!(world.read_frames(&alice), ["response i Cancelled"; 2]);
    assert_eq!(pending_requests(&alice), 0);
    world.send(&alice, [invoke("i", "a")]);
    assert_eq!(world.calls[0].1.id, world.calls[1].1.id);
    world.reply_to_call("late answer to the abandoned call");
    world.reply_to_call("r");
    world.commit_all();
    assert_eq!(world.read_frames(&alice), ["response i r"]);
}

#[test]
fn a_cancel_after_the_answer_of_the_handler_changes_nothing() {
    let (mut world, alice) = world();
    world.send(&alice, [invoke("i", "a")]);
    world.reply_to_call("r");
    assert_eq!(world.round_trip(&alice, cancel("i")), ["response i r"]);
    world.send(&alice, [cancel("i"), invoke("i", "a")]);
    assert_eq!(world.read_frames(&alice), ["replay i r"]);
    assert_eq!(pending_requests(&alice), 0);
}

#[test]
fn a_cancelled_call_counts_against_the_limit_until_it_ends() {
    let (mut world, alice) = world();
    for round in 0..5 {
        let ids = (0..RUNNING_INVOCATIONS_MAX).map(|n| format!("{round}-{n}"));
        world.send(&alice, ids.clone().map(|id| invoke(&id, "a")));
        world.send(&alice, ids.map(|id| cancel(&id)));
    }
    world.read_frames(&alice);
    world.send(&alice, [invoke("i", "a"), invoke("j", "a")]);
    assert_eq!(world.calls.len(), RUNNING_INVOCATIONS_MAX);

    // Each call that ends, however it does, makes room for one other.
    world.reply_to_call("late");
    assert_eq!(world.calls.len(), RUNNING_INVOCATIONS_MAX);
    world.complete_call(Err(EventError::Failed));
    assert_eq!(world.calls.len(), RUNNING_INVOCATIONS_MAX);
    for _ in 0..RUNNING_INVOCATIONS_MAX {
        world.reply_to_call("r");
    }
    world.commit_all();
    assert_eq!(world.read_frames(&alice), ["response i r", "response j r"]);
    let ids = (0..=RUNNING_INVOCATIONS_MAX).map(|n| n.to_string());
    world.send(&alice, ids.map(|id| invoke(&id, "a")));
    assert_eq!(world.calls.len(), RUNNING_INVOCATIONS_MAX);
}

#[test]
fn a_known_id_does_not_wait_behind_invocations_that_wait_for_a_call() {
    let (mut world, alice) = world();
    call(&mut world, &alice, "known", "r");
    world.send(
        &alice,
        (0..=RUNNING_INVOCATIONS_MAX).map(|n| invoke(&n.to_string(), "a")),
    );
    world.send(
        &alice,
        [
            invoke("known", "a"),
            invoke("new", "b"),
            invoke("0", "other"),
        ],
    );
    assert_eq!(
        world.read_frames(&alice),
        ["replay known r", "response 0 PayloadMismatch"]
    );
    for next in ["a", "b"] {
        world.reply_to_call("r");
        world.commit_all();
        assert_eq!(world.calls.back().unwrap().1.payload, text_payload(next));
    }
}

#[test]
fn a_cancel_removes_a_waiting_invocation_and_the_next_takes_its_turn() {
    let (mut world, alice) = world();
    world.send(
        &alice,
        (0..RUNNING_INVOCATIONS_MAX).map(|n| invoke(&n.to_string(), "a")),
    );
    world.send(&alice, [invoke("cancelled", "b"), invoke("next", "c")]);
    world.send(&alice, [cancel("cancelled"), cancel("0")]);
    world.reply_to_call("late");
    assert_eq!(world.calls.len(), RUNNING_INVOCATIONS_MAX);
    assert_eq!(world.calls.back().unwrap().1.payload, text_payload("c"));
    assert_eq!(pending_requests(&alice), RUNNING_INVOCATIONS_MAX);
}

#[test]
fn an_invocation_counts_as_a_message_and_a_cancel_is_free_and_never_waits() {
    let (mut world, alice) = world();
    limit_to_one_message_per_second(&mut world);
    world.send(
        &alice,
        [
            invoke("i", "a"),
            invoke("j", "b"),
            invoke("k", "c"),
            publish(1, "g", "a"),
        ],
    );
    assert_eq!(world.calls.len(), 1);
    world.send(
        &alice,
        (0..5_000)
            .map(|n| cancel(&n.to_string()))
            .chain([cancel("i"), cancel("j")]),
    );
    assert_eq!(pending_requests(&alice), 2);
    world.wait_ms(2_000);
    assert_eq!(world.calls.back().unwrap().1.payload, text_payload("c"));
    world.wait_ms(1_000);
    world.commit_all();
    assert_eq!(
        (world.read_frames(&alice), world.calls.len()),
        (vec!["ack 1".to_owned()], 2)
    );
}

#[test]
fn invocations_far_above_the_rate_are_refused_and_end_the_session() {
    let (mut world, alice) = world();
    limit_to_one_message_per_second(&mut world);
    world.send(&alice, (0..600).map(|n| invoke(&n.to_string(), "a")));
    world.commit_all();
    let frames = world.read_frames(&alice);
    assert_eq!(
        (frames[0].as_str(), frames.len(), world.calls.len()),
        ("response 1 TooManyRequests", 600, 1)
    );
    assert_eq!(world.hub.session_count(), 0);
}

#[test]
fn a_closed_session_ends_when_its_last_delayed_request_is_an_invocation() {
    let (mut world, alice) = world();
    call(&mut world, &alice, "i", "r");
    limit_to_one_message_per_second(&mut world);
    // The transaction uses up the rate for longer than a request may wait, so no timer is set for the replay.
    world.send(
        &alice,
        [transaction(1, &[("g", "a"); 20], None), invoke("i", "a")],
    );
    world.close(&alice, SocketEnd::ClosedNormally);
    world.wait_ms(3 * RATE_WAIT_MS_MAX);
    world.commit_all();
    assert_eq!(world.hub.session_count(), 0);
}

#[test]
fn the_oldest_response_is_evicted_at_the_limit_on_their_number() {
    let (mut world, alice) = world();
    (0..=RESPONSES_MAX).for_each(|n| _ = call(&mut world, &alice, &n.to_string(), "r"));
    world.send(
        &alice,
        [invoke("0", "a"), invoke("0", "b"), invoke("1", "a")],
    );
    assert_eq!(
        world.read_frames(&alice),
        [
            "response 0 NotKept",
            "response 0 PayloadMismatch",
            "replay 1 r"
        ]
    );
}

#[test]
fn the_oldest_response_is_evicted_at_the_limit_on_their_size() {
    let (mut world, alice) = world();
    let large = "x".repeat(RESPONSES_BYTES_MAX / 4);
    for (id, reply) in [
        ("small", "r"),
        ("1", &large),
        ("2", &large),
        ("3", &large),
        ("4", &large[1..]),
    ] {
        call(&mut world, &alice, id, reply);
    }
    assert_eq!(
        world.round_trip(&alice, invoke("small", "a")),
        ["replay small r"]
    );
    call(&mut world, &alice, "5", "r");
    assert_eq!(
        world.round_trip(&alice, invoke("small", "a")),
        ["response small NotKept"]
    );
    assert!(world.round_trip(&alice, invoke("1", "a"))[0].starts_with("replay 1 xxx"));
}

#[test]
fn a_forgotten_id_runs_again() {
    let (mut world, alice) = world();
    (0..=INVOCATION_IDS_MAX).for_each(|n| _ = call(&mut world, &alice, &n.to_string(), "r"));
    assert_eq!(
        world.round_trip(&alice, invoke("1", "a")),
        ["response 1 NotKept"]
    );
    assert_eq!(call(&mut world, &alice, "0", "again"), ["response 0 again"]);
}

#[test]
fn a_response_that_is_too_large_for_the_log_or_the_memory_is_not_kept_but_its_id_is() {
    for (budget_bytes, reply_bytes) in [
        (usize::MAX, settings().response_bytes_max + 1),
        (1 << 20, 800_000),
    ] {
        let mut world = World::with_config(settings(), budget_bytes);
        let alice = world.open("alice");
        assert_eq!(
            call(&mut world, &alice, "i", &"x".repeat(reply_bytes)),
            ["response i NotKept"]
        );
        assert!(world.log.last().unwrap().encode().len() < 200);
        assert_eq!(
            world.round_trip(&alice, invoke("i", "a")),
            ["response i NotKept"]
        );
        assert!(world.calls.is_empty());
    }
}

#[test]
fn a_response_that_found_no_socket_is_replayed_after_a_restart_with_a_trimmed_log() {
    let (mut world, alice) = world();
    world.send(&alice, [invoke("i", "a"), invoke("interrupted", "a")]);
    world.lose_socket(&alice);
    world.reply_to_call("r");
    world.store();
    let interrupted_id = world.calls[0].1.id;
    for restart in [
        World::restart,
        World::restart_from_checkpoint,
        World::restart_from_checkpoint,
    ] {
        restart(&mut world);
        let alice = world.resume(&alice);
        world.send(
            &alice,
            [
                invoke("i", "a"),
                invoke("i", "b"),
                invoke("interrupted", "a"),
            ],
        );
        assert_eq!(
            world.read_frames(&alice),
            ["replay i r", "response i PayloadMismatch"]
        );
        assert_eq!(
            world
                .calls
                .iter()
                .map(|(_, event)| event.id)
                .collect::<Vec<_>>(),
            [interrupted_id]
        );
    }
}

#[test]
fn a_move_during_the_call_drops_it_and_the_new_owner_calls_with_the_same_event_id() {
    let (mut cluster, old) = cluster();
    cluster[A].send(
        &old,
        (0..=RUNNING_INVOCATIONS_MAX).map(|n| invoke(&n.to_string(), "a")),
    );
    let alice = cluster.move_to(B, &old);
    assert_eq!(
        (cluster[A].calls.len(), pending_requests(&old)),
        (RUNNING_INVOCATIONS_MAX, 0)
    );
    cluster[B].send(&alice, [invoke("0", "a")]);
    assert_eq!(cluster[B].calls[0].1.id, cluster[A].calls[0].1.id);
    cluster[A].reply_to_call("late");
    cluster[B].reply_to_call("r");
    cluster.commit_all();
    assert_eq!(cluster[B].read_frames(&alice), ["response 0 r"]);
}

#[test]
fn a_move_during_the_append_waits_for_its_outcome() {
    for is_stored in [true, false] {
        let (mut cluster, alice) = cluster();
        cluster[A].send(&alice, [invoke("i", "a")]);
        cluster[A].reply_to_call("r");
        let open = cluster.request_resume(B, &alice);
        cluster.store_next_append(B);
        cluster.catch_up_all();
        let alice = cluster.take_resumed_client(B, &alice, open);
        cluster[B].send(&alice, [invoke("i", "a")]);
        assert_eq!(
            (cluster[A].appends.len(), cluster[B].calls.len()),
            (1, 0),
            "no handoff and no call yet"
        );
        if !is_stored {
            cluster[A].fail(FailureCertainty::Definite);
        }
        cluster.commit_all();
        assert_eq!(
            cluster[B].read_frames(&alice),
            ["replay i r"][..usize::from(is_stored)]
        );
        assert_eq!(cluster[B].calls.len(), usize::from(!is_stored));
    }
}

#[test]
fn an_invocation_starts_once_its_socket_is_confirmed_even_behind_a_slow_event() {
    let (mut cluster, alice) = cluster();
    cluster[A].send(&alice, [user_event(1, "slow")]);
    let alice = cluster[A].resume(&alice);
    cluster[A].send(&alice, [invoke("i", "a")]);
    assert_eq!(cluster[A].calls.len(), 1);
    cluster.commit_all();
    assert_eq!(cluster[A].calls.len(), 2);
}

#[test]
fn the_end_of_a_session_frees_its_responses_and_ignores_its_calls() {
    let (mut world, alice) = world();
    call(&mut world, &alice, "stored", "r");
    world.send(&alice, [invoke("appending", "a"), invoke("calling", "a")]);
    world.close(&alice, SocketEnd::ClosedNormally);
    world.reply_to_call("r");
    world.commit_all();
    world.reply_to_call("r");
    drop(alice);
    assert!(world.appends.is_empty() && world.hub.is_idle());
    assert_eq!(world.budget.used_bytes(), 0);
}

#[test]
fn an_unusable_response_is_not_kept_but_its_id_is() {
    let (mut world, alice) = world();
    world.send(&alice, [invoke("i", "a")]);
    world.complete_call(Err(EventError::UnusableResponse));
    world.commit_all();
    world.send(&alice, [invoke("i", "a")]);
    assert_eq!(world.read_frames(&alice), ["response i NotKept"; 2]);
    assert!(world.calls.is_empty());
}

#[test]
fn a_cancel_does_not_withhold_a_stored_response() {
    let (mut world, alice) = world();
    call(&mut world, &alice, "i", "r");
    world.send(&alice, [invoke("i", "a"), cancel("i")]);
    assert_eq!(world.read_frames(&alice), ["replay i r"]);
}

#[test]
fn unread_replays_do_not_use_up_the_memory_for_other_responses() {
    let mut world = World::with_config(settings(), 8 << 20);
    let alice = world.open("alice");
    let bob = world.open("bob");
    let large = "x".repeat(500_000);
    call(&mut world, &alice, "i", &large);
    world.send(&alice, (0..14).map(|_| invoke("i", "a")));
    assert!(call(&mut world, &bob, "j", &large) == [format!("response j {large}")]);
}

#[test]
fn a_lagging_gateway_does_not_send_an_old_response_to_an_unconfirmed_socket() {
    let (mut cluster, alice) = cluster();
    cluster[A].send(&alice, [invoke("i", "a")]);
    cluster[A].reply_to_call("r");
    cluster.store_next_append(A);
    let alice = cluster[A].resume(&alice);
    cluster[A].send(&alice, [invoke("i", "a")]);
    cluster.commit_all();
    assert_eq!(cluster[A].read_frames(&alice), ["replay i r"]);
}

#[test]
fn large_responses_are_replayed_at_a_rate_and_all_arrive() {
    const REPLAYS: usize = 20;
    let (mut world, alice) = world();
    call(&mut world, &alice, "i", &"r".repeat(1 << 20));
    world.send(&alice, (0..REPLAYS).map(|_| invoke("i", "a")));
    let mut replayed = world.read_frames(&alice).len();
    assert_eq!(replayed as u64, (crate::hub::CAUSED_COST.burst >> 20) + 1);
    while replayed < REPLAYS {
        world.wait_ms(500);
        assert_eq!(world.read_frames(&alice).len(), 1);
        replayed += 1;
    }
    assert_eq!(pending_requests(&alice), 0);
}
