//! Commands from the application server.

use super::harness::*;
use crate::filter::Filter;
use crate::hub::{
    Action, CommandError, CommandOutcome, HubConfig, MEMBERSHIPS_PER_REQUEST_MAX, NewSession,
    OpenError,
};
use crate::log::{
    Audience, Body, FailureCertainty, IdempotencyKey, MessageRecord, Permission, RequestDigest,
    Selection, Sent,
};
use crate::session::OutboxLimits;
use crate::wire::{ConnectionId, GroupName, Subprotocol, UserId};

fn to_all() -> Selection {
    Selection::unfiltered(Audience::All)
}

fn to_group(name: &str) -> Selection {
    Selection::unfiltered(Audience::Group(group(name)))
}

fn to_user(id: &str) -> Selection {
    Selection::unfiltered(Audience::User(UserId::new(id)))
}

fn to_connection(id: &str) -> Selection {
    Selection::unfiltered(Audience::Connection(ConnectionId::new(id)))
}

fn filtered(selection: Selection, filter: &str) -> Selection {
    Selection {
        filter: Some(Filter::parse(filter).unwrap()),
        ..selection
    }
}

fn excluding(selection: Selection, ids: &[&str]) -> Selection {
    Selection {
        excluded: ids.iter().map(|id| ConnectionId::new(id)).collect(),
        ..selection
    }
}

fn add(selection: Selection, names: &[&str]) -> Action {
    Action::Add {
        selection,
        groups: names.iter().map(|name| group(name)).collect(),
        rewind: None,
    }
}

fn remove(selection: Selection, names: &[&str]) -> Action {
    Action::remove(selection, names.iter().map(|name| group(name)).collect())
}

fn close(selection: Selection, reason: &str) -> Action {
    Action::Close {
        selection,
        reason: reason.to_owned(),
    }
}

fn plain_key(id: u128, fingerprint: u128) -> Option<IdempotencyKey> {
    let name = RequestDigest { id, fingerprint };
    Some(IdempotencyKey {
        digest: name,
        window_seconds: 60,
        window_size: 100,
        first_sent_at: None,
    })
}

/// Returns the key of a repeatable request, whose retries have the same content and get the same response.
fn repeatable_key(id: u128, first_sent: u64) -> Option<IdempotencyKey> {
    plain_key(id, 1).map(|key| IdempotencyKey {
        first_sent_at: Some(first_sent),
        ..key
    })
}

/// Opens sessions of users, each in some groups.
fn open_all(world: &mut World, sessions: &[(&str, &str, &[&str])]) -> Vec<Client> {
    let open = |(id, user, groups): &(&str, &str, &[&str])| {
        let new = NewSession {
            groups: groups.iter().map(|name| group(name)).collect(),
            ..new_session_with_user(id, Subprotocol::JsonReliable, user)
        };
        let client = world.open_with(new);
        assert_eq!(world.read_frames(&client), ["connected"]);
        client
    };
    sessions.iter().map(open).collect()
}

fn open_three_clients(world: &mut World) -> [Client; 3] {
    let sessions = open_all(
        world,
        &[
            ("a", "ann", &["g"]),
            ("b", "bob", &["g", "h"]),
            ("c", "ann", &[]),
        ],
    );
    sessions.try_into().ok().unwrap()
}

fn read_all_frames(world: &World, clients: &[Client]) -> Vec<String> {
    let mut read = Vec::new();
    for client in clients {
        read.extend(
            world
                .read_frames(client)
                .iter()
                .map(|text| format!("{} {text}", client.id)),
        );
    }
    read
}

#[test]
fn a_message_reaches_the_filtered_audience_except_excluded_sessions() {
    let mut world = World::new();
    let clients = open_three_clients(&mut world);
    for (selection, receivers) in [
        (to_all(), "abc"),
        (to_group("g"), "ab"),
        (to_group("none"), ""),
        (to_user("ann"), "ac"),
        (to_user("nobody"), ""),
        (to_connection("b"), "b"),
        (to_connection("nobody"), ""),
        (excluding(to_all(), &["b", "b", "nobody"]), "ac"),
        (excluding(to_connection("b"), &["b"]), ""),
        (filtered(to_all(), "userId eq 'ann'"), "ac"),
        (filtered(to_group("g"), "'h' in groups"), "b"),
        (filtered(to_user("ann"), "length(groups) eq 0"), "c"),
        (
            excluding(filtered(to_all(), "startswith(protocol,'json.')"), &["c"]),
            "ab",
        ),
    ] {
        world.send_from_app(selection.clone(), "m");
        let read = read_all_frames(&world, &clients);
        let receiver_ids: String = read
            .iter()
            .map(|line| line.split(' ').next().unwrap())
            .collect();
        assert_eq!(receiver_ids, receivers, "{selection:?}");
    }
}

#[test]
fn r11_application_messages_have_sequence_ids_and_are_redelivered_after_a_restart() {
    let mut world = World::new();
    let clients = open_three_clients(&mut world);
    world.send_from_app(to_all(), "one");
    world.send_from_app(filtered(to_user("ann"), "'g' in groups"), "two");
    world.send_from_app(to_group("g"), "three");
    let before = read_all_frames(&world, &clients);
    assert_eq!(
        before,
        [
            "a 1 one",
            "a 2 two",
            "a 3 three",
            "b 1 one",
            "b 2 three",
            "c 1 one"
        ]
    );
    world.restart();
    let clients: Vec<Client> = clients.iter().map(|client| world.resume(client)).collect();
    assert_eq!(read_all_frames(&world, &clients), before);
}

#[test]
fn r3_no_message_is_delivered_before_it_is_in_the_log() {
    let mut world = World::new();
    let clients = open_three_clients(&mut world);
    let command = world.command(send_action(to_all(), "m"));
    assert_eq!(
        (
            world.command_results.get(&command),
            read_all_frames(&world, &clients)
        ),
        (None, vec![])
    );
    world.commit_all();
    assert_eq!(
        world.command_results[&command],
        Ok(CommandOutcome::Executed)
    );
    assert_eq!(read_all_frames(&world, &clients).len(), 3);
}

#[test]
fn a_failed_send_returns_unavailable_and_one_in_doubt_is_retried() {
    let mut world = World::new();
    let clients = open_three_clients(&mut world);
    let failed = world.command(send_action(to_all(), "lost"));
    world.fail(FailureCertainty::Definite);
    assert_eq!(
        world.command_results[&failed],
        Err(CommandError::Unavailable)
    );
    let in_doubt = world.command(send_action(to_connection("a"), "twice"));
    world.fail_but_store();
    world.wait_ms(1_000);
    world.commit_all();
    assert_eq!(
        world.command_results[&in_doubt],
        Ok(CommandOutcome::Executed)
    );
    assert_eq!(read_all_frames(&world, &clients), ["a 1 twice"]);
}

#[test]
fn application_messages_can_overflow_an_outbox_and_end_the_session() {
    let limits = OutboxLimits {
        messages_max: 2,
        bytes_max: 1000,
    };
    let mut world = World::with_config(
        HubConfig {
            outbox: limits,
            ..settings()
        },
        usize::MAX,
    );
    let client = world.open("a");
    (0..3).for_each(|_| world.send_from_app(to_all(), "m"));
    assert_eq!(world.read_frames(&client).last().unwrap(), "close 1008");
    assert_eq!(world.hub.session_count(), 0);
}

#[test]
fn membership_changes_apply_to_the_sessions_selected_at_that_time() {
    let mut world = World::new();
    let clients = open_three_clients(&mut world);
    let groups_of = |world: &World, client: &Client| -> Vec<String> {
        let session = &world.hub.sessions[world.hub.sessions.by_connection_id()[&client.id]];
        session.groups.iter().map(GroupName::to_string).collect()
    };
    let all_groups = |world: &World| {
        clients
            .iter()
            .map(|client| groups_of(world, client).concat())
            .collect::<Vec<_>>()
    };
    for (action, expected) in [
        (
            add(filtered(to_all(), "length(groups) lt 2"), &["x", "y"]),
            ["gxy", "gh", "xy"],
        ),
        (add(to_connection("b"), &["x", "g"]), ["gxy", "ghx", "xy"]),
        (
            remove(filtered(to_all(), "'x' in groups"), &["x", "h", "none"]),
            ["gy", "g", "y"],
        ),
        (add(to_user("ann"), &["z"]), ["gyz", "g", "yz"]),
        (remove(to_connection("a"), &[]), ["", "g", "yz"]),
        (remove(to_user("ann"), &[]), ["", "g", ""]),
        (remove(to_connection("nobody"), &["g"]), ["", "g", ""]),
    ] {
        let command = world.command(action.clone());
        world.commit_all();
        assert_eq!(
            world.command_results[&command],
            Ok(CommandOutcome::Executed),
            "{action:?}"
        );
        assert_eq!(all_groups(&world), expected, "{action:?}");
    }
    assert!(
        !world.hub.has_session_in(&Audience::Group(group("x")))
            && world.hub.has_session_in(&Audience::Group(group("g")))
    );
    world.restart();
    assert_eq!(all_groups(&world), ["", "g", ""]);
    assert_eq!(
        read_all_frames(&world, &clients),
        [] as [&str; 0],
        "nothing is sent to the clients"
    );
}

#[test]
fn r4_exceeding_the_group_limit_is_refused_before_the_append() {
    let mut world = World::with_config(
        HubConfig {
            groups_per_session_max: 3,
            ..settings()
        },
        usize::MAX,
    );
    let _clients = open_three_clients(&mut world);
    let run = |world: &mut World, action| {
        let command = world.command(action);
        world.commit_all();
        world.command_results[&command]
    };
    assert_eq!(
        run(&mut world, add(to_all(), &["g", "u", "v", "w", "x", "y"])),
        Err(CommandError::TooManyGroups),
        "b would have seven"
    );
    assert!(
        !world.hub.has_session_in(&Audience::Group(group("x"))),
        "nobody was added"
    );
    assert_eq!(
        run(&mut world, add(to_all(), &["g", "h", "u", "v", "w", "x"])),
        Ok(CommandOutcome::Executed)
    );
    assert_eq!(
        run(&mut world, add(to_connection("b"), &["y"])),
        Err(CommandError::TooManyGroups)
    );
    assert_eq!(
        run(&mut world, add(to_connection("nobody"), &["y"])),
        Err(CommandError::UnknownConnection)
    );
}

#[test]
fn the_group_limit_is_checked_only_for_selected_sessions() {
    let mut world = World::with_config(
        HubConfig {
            groups_per_session_max: 2,
            ..settings()
        },
        usize::MAX,
    );
    let sessions: [(&str, &str, &[&str]); 3] = [
        ("full", "ann", &["g", "h"]),
        ("half", "bob", &["g"]),
        ("empty", "cleo", &[]),
    ];
    open_all(&mut world, &sessions);
    let names = ["g", "x", "y", "z"];
    for (filter, expected) in [
        ("userId eq 'ann'", Err(CommandError::TooManyGroups)),
        ("length(groups) gt 1", Err(CommandError::TooManyGroups)),
        ("true", Err(CommandError::TooManyGroups)),
        ("userId ne 'ann'", Ok(CommandOutcome::Executed)),
        ("not ('h' in groups)", Ok(CommandOutcome::Executed)),
        ("false", Ok(CommandOutcome::Executed)),
    ] {
        let command = world.command(add(filtered(to_all(), filter), &names));
        world.commit_all();
        assert_eq!(world.command_results[&command], expected, "{filter}");
    }
    let command = world.command(add(excluding(to_all(), &["full"]), &names));
    world.commit_all();
    assert_eq!(
        world.command_results[&command],
        Ok(CommandOutcome::Executed)
    );
}

#[test]
fn a_bulk_add_is_limited_by_membership_count_and_memory() {
    let names: Vec<String> = (0..1_000).map(|n| format!("g{n}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let settings = HubConfig {
        groups_per_session_max: 1_000_000,
        ..settings()
    };
    let mut world = World::with_config(settings, 10_000_000);
    open_all(
        &mut world,
        &[("a", "u", &[]), ("b", "u", &[]), ("c", "v", &[])],
    );
    let mut run = |selection: Selection, names: &[&str]| {
        let command = world.command(add(selection, names));
        world.commit_all();
        world.command_results[&command]
    };
    assert_eq!(run(to_all(), &names), Ok(CommandOutcome::Executed));
    // Three sessions with just over a third of the per-request limit each exceed it together.
    let many = vec!["g"; MEMBERSHIPS_PER_REQUEST_MAX / 3 + 1];
    assert_eq!(run(to_all(), &many), Err(CommandError::TooManyMemberships));
    assert_eq!(
        run(filtered(to_all(), "userId eq 'v'"), &names),
        Ok(CommandOutcome::Executed)
    );
    // Within the per-request limit, but over the memory budget.
    let long: Vec<String> = (0..1_000).map(|n| format!("{n:0>1000}")).collect();
    let long: Vec<&str> = long.iter().map(String::as_str).collect();
    assert_eq!(
        run(filtered(to_all(), "userId eq 'v'"), &long),
        Ok(CommandOutcome::Executed)
    );
    let larger: Vec<String> = (0..8_000).map(|n| format!("{n:0>1020}")).collect();
    let larger: Vec<&str> = larger.iter().map(String::as_str).collect();
    assert_eq!(run(to_all(), &larger), Err(CommandError::Unavailable));
    assert!(world.budget.state_bytes() < 10_000_000);
}

#[test]
fn a_closed_client_gets_queued_messages_then_the_reason_and_cannot_resume() {
    let mut world = World::new();
    let [a, b, c] = open_three_clients(&mut world);
    world.lose_socket(&c);
    world.send_from_app(to_all(), "last");
    let command = world.command(close(excluding(to_all(), &["b"]), "maintenance"));
    world.commit_all();
    assert_eq!(
        world.command_results[&command],
        Ok(CommandOutcome::Executed)
    );
    let notification = "disconnected Application server closed the connection. Reason: maintenance";
    assert_eq!(
        world.read_frames(&a),
        ["1 last", notification, "close 1000"]
    );
    assert_eq!(world.read_frames(&b), ["1 last"]);
    assert_eq!(
        (world.resume_error(&a), world.resume_error(&c)),
        (OpenError::Refused, OpenError::Refused)
    );
    world.restart();
    assert_eq!(
        (world.resume_error(&c), world.hub.session_count()),
        (OpenError::Refused, 1)
    );
}

#[test]
fn closing_works_without_a_reason_and_for_raw_clients() {
    let mut world = World::new();
    let a = world.open("a");
    let raw = world.open_with(new_session_with_user("raw", Subprotocol::Raw, "u"));
    let before = world.open("late");
    world.command(close(excluding(to_all(), &["late"]), ""));
    world.commit_all();
    assert_eq!(
        world.read_frames(&a),
        [
            "disconnected Application server closed the connection.",
            "close 1000"
        ]
    );
    assert_eq!(world.read_frames(&raw), ["close 1000"]);
    assert_eq!(world.read_frames(&before), [] as [&str; 0]);
}

#[test]
fn r8_a_duplicate_request_is_not_executed_even_after_a_restart() {
    let mut world = World::new();
    let clients = open_three_clients(&mut world);
    let run = |world: &mut World, key, text| {
        let command = world.request(send_action(to_connection("a"), text), key);
        world.commit_all();
        world.command_results[&command]
    };
    assert_eq!(
        run(&mut world, plain_key(1, 1), "one"),
        Ok(CommandOutcome::Executed)
    );
    assert_eq!(
        run(&mut world, plain_key(1, 1), "one"),
        Ok(CommandOutcome::Duplicate)
    );
    assert_eq!(
        run(&mut world, plain_key(1, 2), "other body"),
        Ok(CommandOutcome::Executed)
    );
    assert_eq!(run(&mut world, None, "no id"), Ok(CommandOutcome::Executed));
    world.restart();
    assert_eq!(
        run(&mut world, plain_key(1, 1), "one"),
        Ok(CommandOutcome::Duplicate)
    );
    let a = world.resume(&clients[0]);
    assert_eq!(world.read_frames(&a), ["1 one", "2 other body", "3 no id"]);
    world.now = world.now.plus_ms(59_999);
    assert_eq!(
        run(&mut world, plain_key(1, 1), "one"),
        Ok(CommandOutcome::Duplicate)
    );
    world.now = world.now.plus_ms(1);
    assert_eq!(
        run(&mut world, plain_key(1, 1), "one"),
        Ok(CommandOutcome::Executed),
        "the key has expired"
    );
    assert_eq!(world.read_frames(&a), ["4 one"]);
}

#[test]
fn r7_a_duplicate_command_waits_for_the_outcome_of_the_original() {
    let mut world = World::new();
    let clients = open_three_clients(&mut world);
    let [first, second] =
        [0, 1].map(|_| world.request(send_action(to_connection("a"), "m"), plain_key(1, 1)));
    assert_eq!(
        (
            world.command_results.get(&first),
            world.command_results.get(&second),
            world.pending_record_count()
        ),
        (None, None, 1)
    );
    world.fail(FailureCertainty::Definite);
    assert_eq!(
        [
            world.command_results[&first],
            world.command_results[&second]
        ],
        [Err(CommandError::Unavailable); 2]
    );
    let [third, fourth] =
        [0, 1].map(|_| world.request(send_action(to_connection("a"), "m"), plain_key(1, 1)));
    world.commit_all();
    assert_eq!(
        [
            world.command_results[&third],
            world.command_results[&fourth]
        ],
        [Ok(CommandOutcome::Executed), Ok(CommandOutcome::Duplicate)]
    );
    assert_eq!(read_all_frames(&world, &clients), ["a 1 m"]);
}

#[test]
fn a_refused_command_is_not_remembered_under_its_id() {
    let mut world = World::new();
    let refused = world.request(add(to_connection("a"), &["g"]), plain_key(1, 1));
    assert_eq!(
        world.command_results[&refused],
        Err(CommandError::UnknownConnection)
    );
    world.open("a");
    let again = world.request(add(to_connection("a"), &["g"]), plain_key(1, 1));
    world.commit_all();
    assert_eq!(world.command_results[&again], Ok(CommandOutcome::Executed));
}

#[test]
fn r8_a_repeatable_request_keeps_its_first_outcome_across_state_changes_and_restarts() {
    let mut world = World::new();
    let put =
        |world: &mut World| world.request(add(to_connection("a"), &["g"]), repeatable_key(1, 5));
    let [first, second] = [put(&mut world), put(&mut world)];
    assert_eq!(
        (
            world.command_results.get(&first),
            world.command_results.get(&second),
            world.pending_record_count()
        ),
        (None, None, 1)
    );
    world.commit_all();
    let refused = Err(CommandError::UnknownConnection);
    assert_eq!(
        [
            world.command_results[&first],
            world.command_results[&second]
        ],
        [refused; 2]
    );
    world.open("a");
    let grant = |world: &mut World| {
        let connection_id = ConnectionId::new("a");
        let permission = Permission::SendToGroup;
        let rule = Action::change_permission(connection_id, permission, group("g"), true);
        world.request(rule, repeatable_key(2, 5))
    };
    let granted = grant(&mut world);
    world.commit_all();
    assert_eq!(
        world.command_results[&granted],
        Ok(CommandOutcome::Executed)
    );
    for restarts in 0..2 {
        let put = put(&mut world);
        let granted = grant(&mut world);
        let outcomes = (
            world.command_results[&put],
            world.command_results[&granted],
            world.pending_record_count(),
        );
        assert_eq!(
            outcomes,
            (refused, Ok(CommandOutcome::Duplicate), 0),
            "after {restarts} restarts"
        );
        assert!(!world.hub.has_session_in(&Audience::Group(group("g"))));
        world.restart();
    }
}

#[test]
fn a_different_request_with_a_used_repeatable_id_is_always_refused() {
    let mut world = World::new();
    let other = || {
        repeatable_key(1, 5).map(|key| IdempotencyKey {
            digest: RequestDigest {
                fingerprint: 2,
                ..key.digest
            },
            ..key
        })
    };
    let first = world.request(send_action(to_all(), "m"), repeatable_key(1, 5));
    let early = world.request(send_action(to_all(), "n"), other());
    world.commit_all();
    let late = world.request(send_action(to_all(), "n"), other());
    assert_eq!(world.command_results[&first], Ok(CommandOutcome::Executed));
    assert_eq!(
        [world.command_results[&early], world.command_results[&late]],
        [Err(CommandError::IdConflict); 2]
    );
    let of_the_other_kind = world.request(send_action(to_all(), "n"), plain_key(1, 1));
    world.commit_all();
    assert_eq!(
        world.command_results[&of_the_other_kind],
        Ok(CommandOutcome::Executed)
    );
}

#[test]
fn r8_an_evicted_repeatable_request_is_not_executed_again_despite_clock_changes() {
    let mut world = World::new();
    let run = |world: &mut World, id, first_sent| {
        let key = repeatable_key(id, first_sent).map(|key| IdempotencyKey {
            window_size: 2,
            ..key
        });
        let command = world.request(send_action(to_all(), "m"), key);
        world.commit_all();
        world.command_results[&command]
    };
    for (id, first_sent) in [(1, 10), (2, 12), (3, 11)] {
        assert_eq!(
            run(&mut world, id, first_sent),
            Ok(CommandOutcome::Executed)
        );
    }
    for _ in 0..2 {
        assert_eq!(run(&mut world, 1, 10), Err(CommandError::OutcomeUnknown));
        assert_eq!(run(&mut world, 2, 12), Ok(CommandOutcome::Duplicate));
        assert_eq!(run(&mut world, 3, 11), Ok(CommandOutcome::Duplicate));
        world.restart();
    }
    // Advance far past the expiry of the remembered requests, then set the clock back.
    world.now = world.now.plus_ms(1_000_000);
    assert_eq!(run(&mut world, 4, 11), Ok(CommandOutcome::Executed));
    world.now = crate::log::Time(world.now.0 - 900_000);
    assert_eq!(run(&mut world, 2, 12), Err(CommandError::OutcomeUnknown));
    assert_eq!(run(&mut world, 5, 13), Ok(CommandOutcome::Executed));
}

#[test]
fn r7_a_duplicate_gets_the_original_outcome_even_if_it_would_be_refused() {
    let refused = || add(to_user("nobody"), &["g"]);
    let mut world = World::new();
    world.open("a");
    let first = world.request(add(to_connection("a"), &["g"]), plain_key(1, 1));
    let waiting = world.request(refused(), plain_key(1, 1));
    let new = world.request(refused(), plain_key(2, 1));
    assert_eq!(world.command_results.get(&waiting), None);
    assert_eq!(world.command_results[&new], Err(CommandError::UnknownUser));
    world.commit_all();
    let late = world.request(refused(), plain_key(1, 1));
    assert_eq!(
        [
            world.command_results[&first],
            world.command_results[&waiting],
            world.command_results[&late]
        ],
        [
            Ok(CommandOutcome::Executed),
            Ok(CommandOutcome::Duplicate),
            Ok(CommandOutcome::Duplicate)
        ]
    );
    let remembered = world.request(refused(), repeatable_key(3, 1));
    world.commit_all();
    let again = world.request(add(to_connection("a"), &["g"]), repeatable_key(3, 1));
    assert_eq!(
        [
            world.command_results[&remembered],
            world.command_results[&again]
        ],
        [Err(CommandError::UnknownUser); 2]
    );
}

#[test]
fn detached_sessions_exist_and_ending_sessions_do_not() {
    let mut world = World::new();
    let [a, b, _c] = open_three_clients(&mut world);
    world.lose_socket(&a);
    let id = |id: &str| Audience::Connection(ConnectionId::new(id));
    let user = |id: &str| Audience::User(UserId::new(id));
    for (audience, exists) in [
        (id("a"), true),
        (user("ann"), true),
        (user("bob"), true),
        (id("x"), false),
    ] {
        assert_eq!(world.hub.has_session_in(&audience), exists, "{audience:?}");
    }
    world.close(&b, crate::hub::SocketEnd::ClosedNormally);
    assert!(
        !world.hub.has_session_in(&id("b"))
            && !world.hub.has_session_in(&user("bob"))
            && !world.hub.has_session_in(&Audience::Group(group("h")))
    );
    let refused = world.command(add(to_connection("b"), &["x"]));
    assert_eq!(
        world.command_results[&refused],
        Err(CommandError::UnknownConnection)
    );
}

#[test]
fn members_are_listed_in_id_order_after_any_cursor() {
    let mut world = World::new();
    let ids: Vec<String> = (0..10).map(|n| format!("c{}", (n * 7) % 10)).collect();
    for id in &ids {
        world.open_in(id, &["g"]);
    }
    world.open("other");
    let page = |after: Option<&str>, count| -> Vec<String> {
        let after = after.map(ConnectionId::new);
        let members = world.hub.list_members(&group("g"), after.as_ref(), count);
        members
            .iter()
            .map(|member| member.connection_id.to_string())
            .collect()
    };
    assert_eq!(page(None, 3), ["c0", "c1", "c2"]);
    assert_eq!(page(Some("c2"), 3), ["c3", "c4", "c5"]);
    assert_eq!(page(Some("c55"), 100), ["c6", "c7", "c8", "c9"]);
    assert_eq!(page(Some("c9"), 3), [] as [&str; 0]);
    assert!(world.hub.list_members(&group("none"), None, 3).is_empty());
}

#[test]
fn permission_queries_combine_roles_and_rules() {
    let mut world = World::new();
    world.open_with(new_session_with_roles("a", &["webpubsub.sendToGroups.g*"]));
    let id = ConnectionId::new("a");
    let is_allowed = |world: &World, name| {
        world
            .hub
            .has_permission(&id, Permission::SendToGroup, &group(name))
    };
    assert!(is_allowed(&world, "g1") && !is_allowed(&world, "h"));
    for (name, allow) in [("g1", false), ("h", true)] {
        world.change_rule("a", Permission::SendToGroup, name, allow);
    }
    world.commit_all();
    assert!(!is_allowed(&world, "g1") && is_allowed(&world, "g2") && is_allowed(&world, "h"));
    assert!(!world.hub.has_permission(
        &ConnectionId::new("nobody"),
        Permission::SendToGroup,
        &group("h")
    ));
}

#[test]
fn a_command_before_the_boot_record_returns_unavailable() {
    let mut world = World::new();
    world.start();
    let command = world.request(send_action(to_all(), "m"), plain_key(1, 1));
    assert_eq!(
        world.command_results[&command],
        Err(CommandError::Unavailable)
    );
}

#[test]
fn r5_ttl_applies_to_slow_and_detached_readers_and_after_a_restart() {
    let mut world = World::new();
    let [slow, detached, _c] = open_three_clients(&mut world);
    world.lose_socket(&detached);
    let with_ttl = |ttl_seconds, text| match send_action(to_group("g"), text) {
        Action::Append(Body::Message(MessageRecord::Sent(sent))) => Action::send(Sent {
            ttl_seconds,
            ..sent
        }),
        other => other,
    };
    for (ttl_seconds, text) in [(10, "ten"), (11, "eleven"), (0, "for ever")] {
        world.command(with_ttl(ttl_seconds, text));
        world.commit_all();
    }
    world.now = world.now.plus_ms(9_999);
    let early = world.resume(&detached);
    assert_eq!(
        world.read_frames(&early),
        ["1 ten", "2 eleven", "3 for ever"]
    );
    world.now = world.now.plus_ms(1);
    assert_eq!(world.read_frames(&slow), ["2 eleven", "3 for ever"]);
    world.restart();
    let detached = world.resume(&detached);
    assert_eq!(world.read_frames(&detached), ["2 eleven", "3 for ever"]);
    world.now = world.now.plus_ms(1_000);
    let detached = world.resume(&detached);
    assert_eq!(world.read_frames(&detached), ["3 for ever"]);
}
