//! R9: everything that can grow has a limit, and memory is returned to the budget.

use super::harness::*;
use crate::hub::{
    ACK_FLOOR_DELAY_MS, CommandError, CommandOutcome, HubConfig, Input, NewSession, OpenError,
    OpenId, OpenRequest,
};
use crate::log::{EndReason, FailureCertainty, Permission};
use crate::session::{OutboxLimits, PermissionError, Request};
use crate::wire::limits::{GROUP_NAMES_BYTES_MAX, PERMISSION_LITERALS_MAX};
use crate::wire::{GroupName, Subprotocol};

fn world_with_outbox_limits(messages_max: usize, bytes_max: usize) -> World {
    World::with_config(
        HubConfig {
            outbox: OutboxLimits {
                messages_max,
                bytes_max,
            },
            ..settings()
        },
        usize::MAX,
    )
}

fn world_with_group_limit(groups_per_session_max: usize) -> World {
    World::with_config(
        HubConfig {
            groups_per_session_max,
            ..settings()
        },
        usize::MAX,
    )
}

#[test]
fn with_a_limit_of_1000_the_1001st_unacknowledged_message_ends_the_session() {
    let mut world = world_with_outbox_limits(1000, usize::MAX);
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    world.send(&alice, (1..=1000).map(|n| publish(n, "g", "m")));
    world.commit_all();
    assert_eq!(world.read_frames(&bob).len(), 1000);
    world.send(&alice, [publish(1001, "g", "one more")]);
    world.store();
    world.apply();
    assert_eq!(world.read_frames(&bob), ["close 1008"]);
    assert_eq!(
        world.read_frames(&alice).last().unwrap(),
        "ack 1001",
        "the publisher's ack is a success"
    );
    world.commit_all();
    assert_eq!(
        world.record_summaries().last().unwrap(),
        &ended_summary("bob", EndReason::OutboxFull)
    );
    assert_eq!(world.resume_error(&bob), OpenError::Refused);
}

#[test]
fn acknowledged_messages_do_not_count() {
    let mut world = world_with_outbox_limits(10, usize::MAX);
    let alice = world.open_in("alice", &["g"]);
    for n in 1..=100 {
        world.round_trip(&alice, publish(n, "g", "m"));
        if n % 10 == 0 {
            world.send(&alice, [acknowledge(n)]);
        }
    }
    assert_eq!(
        (world.hub.session_count(), world.read_frames(&alice)),
        (1, vec![])
    );
}

#[test]
fn the_outbox_byte_limit_is_exact_and_applies_while_detached() {
    let mut world = world_with_outbox_limits(usize::MAX, 100);
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    world.lose_socket(&bob);
    world.round_trip(&alice, publish(1, "g", &"x".repeat(100)));
    assert_eq!(world.hub.session_count(), 2);
    assert_eq!(world.round_trip(&alice, publish(2, "g", "x")), ["ack 2"]);
    assert_eq!(
        world.record_summaries().last().unwrap(),
        &ended_summary("bob", EndReason::OutboxFull)
    );
    assert_eq!(
        (world.resume_error(&bob), world.hub.poll_timeout()),
        (OpenError::Refused, None)
    );
}

#[test]
fn a_publisher_whose_own_messages_overflow_its_outbox_is_ended_too() {
    let mut world = world_with_outbox_limits(1, usize::MAX);
    let alice = world.open_in("alice", &["g"]);
    world.send(&alice, [publish(1, "g", "a"), publish(2, "g", "b")]);
    world.send(&alice, [publish(3, "g", "not yet appended")]);
    world.commit_all();
    assert_eq!(world.read_frames(&alice), ["close 1008"]);
    assert_eq!(
        world.record_summaries().last().unwrap(),
        &ended_summary("alice", EndReason::OutboxFull)
    );
    assert_eq!(
        (world.hub.session_count(), world.budget.used_bytes()),
        (0, 0)
    );
}

#[test]
fn a_slow_client_that_is_not_reliable_is_closed() {
    let mut world = world_with_outbox_limits(2, usize::MAX);
    let alice = world.open("alice");
    let opening = NewSession {
        groups: vec![group("g")],
        ..new_session_with_user("plain", Subprotocol::Json, "u")
    };
    let plain = world.open_with(opening);
    for n in 0..10 {
        world.round_trip(&alice, publish(None, "g", "m"));
        assert!(
            !world.read_frames(&plain).is_empty(),
            "one that reads is not, message {n}"
        );
    }
    for _ in 0..3 {
        world.round_trip(&alice, publish(None, "g", "m"));
    }
    assert_eq!(world.read_frames(&plain), ["close 1008"]);
    assert_eq!(
        world.record_summaries().last().unwrap(),
        &ended_summary("plain", EndReason::OutboxFull)
    );
}

#[test]
fn a_message_is_charged_to_the_budget_once_and_freed_after_the_last_ack() {
    let mut world = World::new();
    let alice = world.open("alice");
    let members: Vec<Client> = (0..10)
        .map(|n| world.open_in(&format!("m{n}"), &["g"]))
        .collect();
    world.round_trip(&alice, publish(1, "g", &"x".repeat(100_000)));
    assert!(
        (100_000..110_000).contains(&world.budget.used_bytes()),
        "{}",
        world.budget.used_bytes()
    );
    for member in &members {
        assert_eq!(world.read_frames(member).len(), 1);
    }
    let encoded = world.budget.used_bytes();
    assert!(
        (200_000..220_000).contains(&encoded),
        "{encoded}: the frame that they share counts, once"
    );
    for member in &members {
        assert_eq!(world.budget.used_bytes(), encoded);
        world.send(member, [acknowledge(1)]);
    }
    assert_eq!(world.budget.used_bytes(), 0);
}

#[test]
fn over_the_budget_the_session_with_the_largest_outbox_is_evicted() {
    let mut world = World::with_config(settings(), 10_000);
    let alice = world.open("alice");
    let large = world.open_in("large", &["g", "h"]);
    let small = world.open_in("small", &["h"]);
    world.round_trip(&alice, publish(1, "h", &"x".repeat(100)));
    world.round_trip(&alice, publish(2, "g", &"x".repeat(8_000)));
    assert_eq!(world.hub.session_count(), 3, "within the budget");
    world.round_trip(&alice, publish(3, "g", &"x".repeat(2_000)));
    assert_eq!(world.read_frames(&large), ["close 1008"]);
    assert_eq!(
        world.record_summaries().last().unwrap(),
        &ended_summary("large", EndReason::Evicted)
    );
    assert_eq!(world.resume_error(&large), OpenError::Refused);
    assert_eq!(world.read_frames(&small).len(), 1);
    assert_eq!(world.hub.session_count(), 2);
}

#[test]
fn encoded_frames_count_towards_eviction() {
    const BUDGET_BYTES: usize = 1_000_000;
    let mut world = World::with_config(settings(), BUDGET_BYTES);
    let alice = world.open("alice");
    let groups: Vec<String> = (0..8).map(|n| format!("g{n}")).collect();
    let readers: Vec<Client> = groups
        .iter()
        .flat_map(|group| [(group, 0), (group, 1)])
        .map(|(group, n)| world.open_in(&format!("{group}-{n}"), &[group]))
        .collect();
    // JSON escaping makes this text six times as long.
    let text = "\u{1}".repeat(10_000);
    for n in 0..20 {
        for (at, group) in groups.iter().enumerate() {
            world.round_trip(&alice, publish(n * 8 + at as u64 + 1, group, &text));
            world.read_frames(&alice);
        }
        for reader in &readers {
            world.read_frames(reader);
        }
        assert!(
            world.budget.used_bytes() < 2 * BUDGET_BYTES,
            "{}",
            world.budget.used_bytes()
        );
    }
    let evicted = |n: &str| ended_summary(n, EndReason::Evicted);
    assert!(world.record_summaries().contains(&evicted("g0-0")));
}

#[test]
fn long_sender_names_count_towards_eviction() {
    const BUDGET_BYTES: usize = 1_000_000;
    let mut world = World::with_config(settings(), BUDGET_BYTES);
    let alice = world.open_with(new_session_with_user(
        "alice",
        Subprotocol::JsonReliable,
        &"a".repeat(30_000),
    ));
    for n in 0..8 {
        world.open_in(&format!("reader-{n}"), &[&format!("g{n}")]);
    }
    for n in 0..400 {
        world.round_trip(&alice, publish(n + 1, &format!("g{}", n % 8), "x"));
        world.read_frames(&alice);
        assert!(
            world.budget.used_bytes() < 2 * BUDGET_BYTES,
            "{}",
            world.budget.used_bytes()
        );
    }
    let evicted = |n: &str| ended_summary(n, EndReason::Evicted);
    assert!(world.record_summaries().contains(&evicted("reader-0")));
}

#[test]
fn encoded_frames_count_when_choosing_the_session_to_evict() {
    let mut world = World::with_config(settings(), 200_000);
    let alice = world.open("alice");
    let innocent = world.open_in("innocent", &["g"]);
    let reader = world.open_in("reader", &["h"]);
    world.round_trip(&alice, publish(1, "g", &"x".repeat(60_000)));
    world.lose_socket(&innocent);
    // Half of the memory held for the reader is the encoded frames that it has already read.
    world.round_trip(&alice, publish(2, "h", &"x".repeat(50_000)));
    world.read_frames(&reader);
    world.round_trip(&alice, publish(3, "h", &"x".repeat(5_000)));
    world.read_frames(&reader);
    world.round_trip(&alice, publish(4, "k", &"x".repeat(60_000)));
    let newcomer = world.open_in("more", &["k"]);
    world.round_trip(&alice, publish(5, "k", &"x".repeat(40_000)));
    assert_eq!(
        world.hub.session_count(),
        3,
        "{:?}",
        world.record_summaries().last()
    );
    assert!(
        world
            .record_summaries()
            .contains(&ended_summary("reader", EndReason::Evicted))
    );
    world.resume(&innocent);
    world.close_normally(&newcomer);
}

#[test]
fn queued_requests_cause_eviction_while_the_log_is_stalled() {
    const BUDGET_BYTES: usize = 100_000;
    let mut world = World::with_config(settings(), BUDGET_BYTES);
    let clients: Vec<Client> = (0..40).map(|n| world.open(&format!("c{n}"))).collect();
    for client in &clients {
        world.send(client, [publish(1, "g", "small")]);
    }
    let large = |n| Request {
        message: publish(n, "g", &"x".repeat(10_000)),
        bytes: 10_000,
    };
    for client in &clients {
        // One request never completes, so these are queued behind it.
        let outbox = &client.attachment.outbox;
        outbox.lock().add_requests(2, 20_000);
        world.handle(Input::Requests {
            session: client.attachment.session,
            requests: vec![large(2), large(3)],
        });
        assert!(
            world.budget.used_bytes() < 2 * BUDGET_BYTES,
            "{}",
            world.budget.used_bytes()
        );
    }
    assert_eq!(world.read_frames(&clients[0]), ["close 1008"]);
    world.commit_all();
    let published = world
        .record_summaries()
        .iter()
        .filter(|body| body.ends_with("published small"))
        .count();
    assert_eq!(published, clients.len(), "what is in flight is executed");
}

#[test]
fn outbox_entries_ack_ids_and_group_names_count_against_the_budget() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    let before = world.budget.state_bytes();
    for n in 1..=900 {
        world.round_trip(&alice, publish(n, "g", ""));
        world.read_frames(&alice);
    }
    let entries = 900 * 16;
    assert!(world.budget.used_bytes() > entries + 900 * size_of::<crate::session::SharedMessage>());
    assert!(
        world.budget.state_bytes() >= before + 900 * 16,
        "ids with fingerprints"
    );
    world.send(&bob, [acknowledge(1 << 50)]);
    assert_eq!(world.budget.used_bytes(), 0);
    world.send(
        &alice,
        (0..100).map(|n| join(1_000 + n, &format!("{n:0>200}"))),
    );
    let state = world.budget.state_bytes();
    world.commit_all();
    assert!(
        world.budget.state_bytes() >= state + 100 * 200,
        "names of groups"
    );
    world.close_normally(&alice);
    world.close_normally(&bob);
    assert_eq!(
        (world.budget.state_bytes(), world.budget.sessions().used()),
        (0, 0)
    );
}

#[test]
fn over_the_memory_budget_new_sessions_are_refused_and_recoveries_are_not() {
    let mut world = World::with_config(settings(), 50_000);
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    world.lose_socket(&bob);
    world.send(&alice, (0..90).map(|n| join(n, &format!("{n:0>500}"))));
    world.commit_all();
    // Joins stop at the limit, but their ack ids still take memory beyond it.
    assert!(
        world.budget.state_bytes() > 50_000,
        "{}",
        world.budget.state_bytes()
    );
    world.read_frames(&alice);
    assert_eq!(
        world.try_open(new_session("carol")).map(|_| ()),
        Err(OpenError::AtCapacity)
    );
    let bob = world.resume(&bob);
    world.round_trip(&alice, publish(200, "g", "m"));
    assert_eq!(
        world.read_frames(&bob).len(),
        1,
        "there is room for messages still"
    );
    let refused = world.round_trip(&alice, join(300, "one more"));
    assert!(
        refused.concat().contains("InternalServerError"),
        "{refused:?}"
    );
    world.close_normally(&alice);
    assert!(world.try_open(new_session("carol")).is_ok());
}

#[test]
fn a_small_session_is_not_evicted_for_the_pending_events_of_others() {
    let mut world = World::with_config(settings(), 100_000);
    let victim = world.open_in("victim", &["g"]);
    let alice = world.open("alice");
    world.round_trip(&alice, publish(1, "g", "m"));
    let flooders: Vec<Client> = (0..10).map(|n| world.open(&format!("many-{n}"))).collect();
    for client in &flooders {
        // Each event stays queued because the handler never responds.
        world.send(client, [super::webhooks::event(1, &"x".repeat(20_000))]);
    }
    world.commit_all();
    (2..=20).for_each(|n| drop(world.round_trip(&alice, publish(n, "h", "m"))));
    assert_eq!(world.read_frames(&victim).len(), 1, "the session survives");
    let ended = world
        .record_summaries()
        .into_iter()
        .filter(|body| body.contains("Evicted"))
        .count();
    assert!(ended > 0 && ended < 10, "{ended}");
}

#[test]
fn the_session_limit_refuses_new_sessions_but_not_resumes() {
    let mut world = World::with_config(
        HubConfig {
            sessions_max: 2,
            ..settings()
        },
        usize::MAX,
    );
    let alice = world.open("alice");
    let bob = world.open("bob");
    world.lose_socket(&bob);
    assert_eq!(
        world.try_open(new_session("carol")).map(|_| ()),
        Err(OpenError::AtCapacity)
    );
    let bob = world.resume(&bob);
    world.restart();
    let _ = world.resume(&alice);
    let bob = world.resume(&bob);
    assert_eq!(
        world.try_open(new_session("carol")).map(|_| ()),
        Err(OpenError::AtCapacity)
    );
    world.close_normally(&bob);
    let carol = world.try_open(new_session("carol"));
    assert!(carol.is_ok());
}

#[test]
fn a_session_that_is_being_opened_counts_against_the_limit() {
    let mut world = World::with_config(
        HubConfig {
            sessions_max: 1,
            ..settings()
        },
        usize::MAX,
    );
    let first = world.request_open(new_session("alice"));
    let second = world.request_open(new_session("bob"));
    assert_eq!(
        world.open_results.remove(&second).unwrap().map(|_| ()),
        Err(OpenError::AtCapacity)
    );
    world.fail(FailureCertainty::Definite);
    assert_eq!(
        world.open_results.remove(&first).unwrap().map(|_| ()),
        Err(OpenError::Unavailable)
    );
    assert!(
        world.try_open(new_session("bob")).is_ok(),
        "the failed open has released its slot"
    );
}

#[test]
fn the_per_user_session_limit_is_enforced() {
    let mut world = World::with_config(
        HubConfig {
            sessions_per_user_max: Some(2),
            ..settings()
        },
        usize::MAX,
    );
    let session_of =
        |id: &str, user: &str| new_session_with_user(id, Subprotocol::JsonReliable, user);
    let first = world.try_open(session_of("a1", "ada")).unwrap();
    assert!(world.try_open(session_of("a2", "ada")).is_ok());
    assert_eq!(
        world.try_open(session_of("a3", "ada")).map(|_| ()),
        Err(OpenError::UserAtCapacity)
    );
    assert!(world.try_open(session_of("b1", "bob")).is_ok());
    world.close_normally(&first);
    assert!(world.try_open(session_of("a3", "ada")).is_ok());
}

#[test]
fn a_session_that_is_being_opened_counts_against_its_users_limit() {
    let config = HubConfig {
        sessions_per_user_max: Some(1),
        ..settings()
    };
    let mut world = World::with_config(config, usize::MAX);
    let session_of = |id| new_session_with_user(id, Subprotocol::JsonReliable, "ada");
    world.handle(Input::from(OpenRequest {
        open_id: OpenId(u64::MAX),
        session: session_of("a1"),
        rewind: None,
        has_waited: false,
    }));
    let (append, _) = world.appends.pop_front().unwrap();
    assert_eq!(
        world.try_open(session_of("a2")).map(|_| ()),
        Err(OpenError::UserAtCapacity)
    );
    world.handle(Input::AppendFailed {
        append,
        certainty: FailureCertainty::Definite,
    });
    assert!(
        world.try_open(session_of("a2")).is_ok(),
        "the failed open has released its place"
    );
}

#[test]
fn sessions_in_many_groups_expire_in_batches() {
    let mut world = world_with_group_limit(10_000);
    let names: Vec<String> = (0..3_000).map(|n| format!("g{n}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let clients: Vec<Client> = (0..12)
        .map(|n| world.open_in(&format!("c{n}"), &names))
        .collect();
    clients.iter().for_each(|client| world.lose_socket(client));
    let resumed = world.resume(&clients[7]);
    world.now = world.now.plus_ms(RETENTION_MS);
    world.handle(Input::Timeout);
    let mut batches = Vec::new();
    while !world.appends.is_empty() {
        batches.push(world.appends.len());
        while !world.appends.is_empty() {
            world.store();
        }
        world.apply();
    }
    assert_eq!(batches, [3, 3, 3, 2], "others are served between them");
    assert_eq!(world.hub.session_count(), 1);
    assert_eq!(
        world.round_trip(&resumed, publish(1, "g1", "still here")),
        ["1 still here", "ack 1"]
    );
}

#[test]
fn a_session_that_resumes_while_queued_for_expiry_survives() {
    let mut world = world_with_group_limit(10_000);
    let names: Vec<String> = (0..9_000).map(|n| format!("g{n}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let clients: Vec<Client> = (0..3)
        .map(|n| world.open_in(&format!("c{n}"), &names))
        .collect();
    clients.iter().for_each(|client| world.lose_socket(client));
    world.now = world.now.plus_ms(RETENTION_MS);
    world.handle(Input::Timeout);
    assert_eq!(world.appends.len(), 1);
    let resumed = world.resume(&clients[1]);
    let lost_again = world.resume(&clients[2]);
    world.lose_socket(&lost_again);
    world.commit_all();
    assert_eq!(
        world.hub.session_count(),
        2,
        "the third waits for its client anew"
    );
    assert_eq!(world.round_trip(&resumed, join(1, "g1")), ["ack 1"]);
}

#[test]
fn the_group_limit_applies_to_joins() {
    let mut world = world_with_group_limit(3);
    let alice = world.open_in("alice", &["a"]);
    world.send(&alice, [join(1, "b"), join(2, "c"), join(3, "d")]);
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["ack 1", "ack 2", "ack 3 BadRequest"]
    );
    assert_eq!(world.round_trip(&alice, join(4, "d")), ["ack 4 BadRequest"]);
    assert_eq!(
        world.round_trip(&alice, join(5, "a")),
        ["ack 5"],
        "it is in that one already"
    );
    world.send(&alice, [leave(6, "a"), join(3, "d"), join(7, "a")]);
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["ack 6", "ack 3", "ack 7 BadRequest"]
    );
    world.send(
        &alice,
        [join(8, "b"), join(9, "b"), leave(10, "x"), join(11, "x")],
    );
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["ack 8", "ack 9", "ack 10", "ack 11 BadRequest"]
    );
}

#[test]
fn the_group_limit_applies_to_initial_groups() {
    let mut world = world_with_group_limit(2);
    let session_in = |id, groups: [&str; 3]| NewSession {
        groups: groups.map(group).to_vec(),
        ..new_session(id)
    };
    let open = world.request_open(session_in("alice", ["a", "b", "c"]));
    assert_eq!(
        world.open_results[&open].as_ref().unwrap_err(),
        &OpenError::TooManyGroups
    );
    assert_eq!(world.pending_record_count(), 0);
    let bob = world.open_with(session_in("bob", ["a", "b", "a"]));
    assert_eq!(world.read_frames(&bob), ["connected"]);
    assert_eq!(
        world.round_trip(&bob, publish(1, "a", "once")),
        ["1 once", "ack 1"]
    );
}

#[test]
fn the_permission_rule_limit_counts_pending_changes() {
    let mut world = World::new();
    world.open_with(new_session_with_roles("alice", &[]));
    let grant = |world: &mut World, n: usize| {
        world.change_rule("alice", Permission::SendToGroup, &format!("g{n}"), true)
    };
    let commands: Vec<_> = (0..PERMISSION_LITERALS_MAX)
        .map(|n| grant(&mut world, n))
        .collect();
    let one_more = grant(&mut world, PERMISSION_LITERALS_MAX);
    let too_many = Err(CommandError::Permission(
        PermissionError::TooManyPermissionEntries,
    ));
    assert_eq!(world.command_results[&one_more], too_many);
    world.commit_all();
    assert!(
        commands
            .iter()
            .all(|command| world.command_results[command] == Ok(CommandOutcome::Executed))
    );
    let one_more = grant(&mut world, PERMISSION_LITERALS_MAX);
    assert_eq!(world.command_results[&one_more], too_many);
}

#[test]
#[ignore = "slow"]
fn nothing_grows_over_ten_thousand_sessions() {
    let mut world = World::new();
    let watcher = world.open_in("watcher", &["everybody"]);
    let mut state_sizes = Vec::new();
    for n in 0..10_000u64 {
        let id = format!("c{n}");
        let client = world.open_in(&id, &["everybody", &id]);
        world.send(
            &client,
            [publish(1, "everybody", "hi"), join(2, "h"), leave(3, "h")],
        );
        match n % 4 {
            0 => world.commit_all(),
            1 => {
                world.fail(FailureCertainty::Definite);
            }
            2 => {
                world.fail_but_store();
                world.apply();
            }
            _ => {
                world.fail(FailureCertainty::Indefinite);
            }
        }
        world.lose_socket(&client);
        let client = world.resume(&client);
        let end = if n % 2 == 0 {
            crate::hub::SocketEnd::ClosedNormally
        } else {
            crate::hub::SocketEnd::Lost
        };
        world.close(&client, end);
        world.wait_ms(RETENTION_MS);
        if n % 3 == 0 {
            world.fail(FailureCertainty::Definite);
            world.wait_ms(1_000);
        }
        world.commit_all();
        world.read_frames(&watcher);
        world.send(&watcher, [acknowledge(u64::MAX)]);
        world.handle(Input::Wakeup);
        state_sizes.push(format!("{:?}", world.hub.state).len());
    }
    world.wait_ms(ACK_FLOOR_DELAY_MS);
    world.commit_all();
    let hub = &world.hub;
    assert_eq!(
        (
            hub.session_count(),
            hub.sessions.by_connection_id().len(),
            hub.sessions.groups().iter().count()
        ),
        (1, 1, 1)
    );
    assert_eq!(
        (
            hub.sessions.by_opened_offset().len(),
            hub.are_ack_floors_flushed()
        ),
        (1, true)
    );
    assert_eq!(
        (
            hub.proposals.len(),
            hub.poll_timeout(),
            hub.effects.overflowed.len()
        ),
        (0, None, 0)
    );
    assert_eq!(
        (
            world.budget.used_bytes(),
            hub.effects.wakers.len(),
            hub.effects.outputs.len()
        ),
        (0, 0, 0)
    );
    // Offsets and times get more digits, but nothing is added.
    let early = state_sizes[..100].iter().max().unwrap();
    let largest = state_sizes.iter().max().unwrap();
    assert!(largest - early < 50, "{early} grew to {largest} characters");
    assert_eq!(
        Vec::from_iter(hub.sessions.groups().iter().map(|(name, _)| name)),
        [&GroupName::new("everybody").unwrap()]
    );
}

#[test]
fn the_total_length_of_a_sessions_group_names_is_limited() {
    let mut world = world_with_group_limit(10_000);
    // The longest valid name: 1,024 UTF-16 units of three bytes each.
    let longest = |n: usize| format!("{}{n:03}", "\u{2026}".repeat(1021));
    let longest_bytes = longest(0).len();
    let count = GROUP_NAMES_BYTES_MAX / longest_bytes;
    let filler = "f".repeat(GROUP_NAMES_BYTES_MAX - count * longest_bytes);
    assert!((1..=1024).contains(&filler.len()));
    let alice = world.open("alice");
    for n in 0..count {
        world.round_trip(&alice, join(None, &longest(n)));
    }
    assert_eq!(
        world.round_trip(&alice, join(1, &filler)),
        ["ack 1"],
        "at the limit"
    );
    assert_eq!(world.round_trip(&alice, join(2, "x")), ["ack 2 BadRequest"]);
    assert_eq!(
        world.round_trip(&alice, join(3, &longest(0))),
        ["ack 3"],
        "it is in that group already"
    );
    world.send(
        &alice,
        [leave(4, &longest(0)), join(5, "x"), join(6, &longest(0))],
    );
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["ack 4", "ack 5", "ack 6 BadRequest"]
    );

    let names: Vec<String> = (0..count).map(longest).chain([filler]).collect();
    let at_the_limit: Vec<&str> = names.iter().map(String::as_str).collect();
    world.open_in("bob", &at_the_limit);
    let groups = at_the_limit
        .iter()
        .chain(&["x"])
        .map(|name| group(name))
        .collect();
    let open = world.request_open(NewSession {
        groups,
        ..new_session("carol")
    });
    assert_eq!(
        world.open_results[&open].as_ref().unwrap_err(),
        &OpenError::TooManyGroups
    );
}
