//! R15: expensive records are folded in batches, and a partly applied record is never visible.

use super::super::*;
use super::harness::*;
use crate::filter::{FILTER_COST_MAX, Filter};
use crate::hub::FOLD_STEPS_MAX;
use crate::log::{Audience, Offset, Record, Selection};
use crate::wire::{GroupName, Subprotocol};
use std::sync::Arc;

fn filtered(filter: &str) -> Selection {
    Selection {
        filter: Some(Filter::parse(filter).unwrap()),
        ..Selection::unfiltered(Audience::All)
    }
}

/// Passes the stored records to the hub, but lets it run only one batch.
fn feed_first_batch(world: &mut World) {
    let from = world
        .hub
        .applied_offset()
        .map_or(0, |applied| applied.0 as usize + 1);
    let records = world.log.iter().enumerate().skip(from);
    let records = records
        .map(|(offset, record)| (Offset(offset as u64), Arc::clone(record)))
        .collect();
    world.hub.handle(world.now, Input::Records(records));
}

/// Runs batches until no record is pending, and returns their number.
fn run_remaining_batches(world: &mut World) -> usize {
    let mut batches = 0;
    while world.hub.has_pending_records() {
        world.hub.handle(world.now, Input::Continue);
        batches += 1;
    }
    batches
}

fn open_clients(world: &mut World, count: usize) -> Vec<Client> {
    let open = |n| {
        world.open_with(new_session_with_user(
            &format!("c{n:05}"),
            Subprotocol::JsonReliable,
            &format!("u{n}"),
        ))
    };
    let clients: Vec<Client> = (0..count).map(open).collect();
    for client in &clients {
        world.read_frames(client);
    }
    clients
}

#[test]
fn other_inputs_are_served_while_a_filter_is_evaluated() {
    let mut world = World::new();
    let clients = open_clients(&mut world, 200);
    world.hub.set_fold_steps_max(1);
    world.command(send_action(filtered("endswith(userId,'7')"), "to some"));
    world.send(&clients[7], [join(1, "7")]);
    world.store();
    world.store();
    feed_first_batch(&mut world);
    assert!(world.hub.has_pending_records());
    let applied = world.hub.applied_offset();

    // One client resumes and another publishes while the filter is being evaluated.
    world.hub.handle(world.now, Input::Continue);
    let lost = Input::SocketClosed {
        session: clients[3].attachment.session,
        end: SocketEnd::Lost,
    };
    world.hub.handle(world.now, lost);
    let request = ResumeRequest {
        options: crate::hub::ResumeOptions::default(),
        open_id: OpenId(u64::MAX),
        connection_id: clients[3].id.clone(),
        subprotocol: Subprotocol::JsonReliable,
        token: crate::wire::ReconnectionToken("secret".to_owned()),
        has_waited: false,
        new_token: None,
    };
    world.hub.handle(world.now, Input::Resume(request));
    let outputs: Vec<Output> = std::iter::from_fn(|| world.hub.poll_output()).collect();
    assert!(
        matches!(&*outputs, [Output::Opened { outcome: Ok(_), .. }]),
        "{outputs:?}"
    );
    assert_eq!(
        (world.hub.applied_offset(), world.hub.has_pending_records()),
        (applied, true)
    );
    assert!(
        world.read_frames(&clients[7]).is_empty(),
        "nothing is delivered until the selection is complete"
    );

    assert_eq!(run_remaining_batches(&mut world), 4);
    for (n, client) in clients.iter().enumerate().filter(|(n, _)| *n != 3) {
        let mut expected = if n % 10 == 7 {
            vec!["1 to some"]
        } else {
            vec![]
        };
        expected.extend((n == 7).then_some("ack 1"));
        assert_eq!(world.read_frames(client), expected, "{n}");
    }
}

#[test]
fn a_record_selects_its_sessions_before_the_next_record_is_applied() {
    let mut world = World::new();
    let clients = open_clients(&mut world, 130);
    world.hub.set_fold_steps_max(1);
    let add = |filter: &str, name: &str| Action::Add {
        selection: filtered(filter),
        groups: vec![group(name)],
        rewind: None,
    };
    world.command(add("userId ne 'u5'", "g"));
    world.command(add("not ('g' in groups)", "h"));
    world.command(send_action(
        filtered("'g' in groups and length(groups) eq 1 or 'h' in groups"),
        "all",
    ));
    world.command(Action::Close {
        selection: filtered("'h' in groups"),
        reason: String::new(),
    });
    world.command(send_action(filtered("true"), "left"));
    while !world.appends.is_empty() {
        world.store();
    }
    feed_first_batch(&mut world);
    run_remaining_batches(&mut world);
    assert_eq!(world.hub.session_count(), 129);
    for (n, client) in clients.iter().enumerate() {
        let expected: &[&str] = if n == 5 {
            &["1 all"]
        } else {
            &["1 all", "2 left"]
        };
        assert_eq!(
            &world.read_frames(client)[..expected.len()],
            expected,
            "{n}"
        );
    }
}

#[test]
fn a_stored_filter_over_the_current_limit_selects_the_same_sessions() {
    let clauses = |count: usize| {
        let clauses: Vec<String> = (0..count)
            .map(|n| format!("endswith(userId,'u{n}')"))
            .collect();
        clauses.join(" or ")
    };
    let filter = clauses(FILTER_COST_MAX + 1);
    assert!(
        Filter::parse(&filter).is_err(),
        "new filters of this cost are rejected"
    );
    let mut world = World::new();
    let clients = open_clients(&mut world, FILTER_COST_MAX + 2);
    let selection = Selection {
        filter: Some(Filter::parse_stored(&filter).unwrap()),
        ..Selection::unfiltered(Audience::All)
    };
    world.command(send_action(selection, "m"));
    let (_, records) = world.store();
    let stored: Vec<_> = records.iter().map(|record| record.encode()).collect();
    let last = world.log.len() - 1;
    world.log[last] = Arc::new(Record::decode(&stored[0]).unwrap());
    world.apply();
    let received: Vec<bool> = clients
        .iter()
        .map(|client| world.read_frames(client) == ["1 m"])
        .collect();
    assert_eq!(
        received.iter().filter(|has| **has).count(),
        FILTER_COST_MAX + 1
    );
    assert!(
        !received[FILTER_COST_MAX + 1],
        "nobody asked for the last one"
    );
}

#[test]
fn a_burst_of_fan_outs_is_applied_in_batches() {
    let mut world = World::new();
    let clients = open_clients(&mut world, 100);
    for client in &clients {
        world.round_trip(client, join(1, "g"));
    }
    for client in &clients[..10] {
        world.command(send_action(Selection::unfiltered(Audience::All), "all"));
        world.send(client, [publish(2, "g", "group")]);
    }
    while !world.appends.is_empty() {
        world.store();
    }
    // Enough steps for the deliveries of one record.
    world.hub.set_fold_steps_max(400);
    feed_first_batch(&mut world);
    assert_eq!(
        run_remaining_batches(&mut world),
        19,
        "others are served after each"
    );
    let messages = clients
        .iter()
        .map(|client| world.read_frames(client).len())
        .collect::<Vec<_>>();
    assert!(
        messages
            .iter()
            .zip(0..)
            .all(|(read, n)| *read == if n < 10 { 21 } else { 20 }),
        "{messages:?}"
    );
}

/// The approximate duration of a batch of [`FOLD_STEPS_MAX`] steps, in milliseconds.
const BATCH_MS: usize = 8;

#[test]
fn a_15_kb_filter_over_ten_thousand_sessions_takes_few_batches() {
    let mut world = World::with_config(
        HubConfig {
            groups_per_session_max: 10_000,
            ..settings()
        },
        usize::MAX,
    );
    let clients = open_clients(&mut world, 9_999);
    let names: Vec<String> = (0..10_000).map(|n| format!("g{n}")).collect();
    world.open_in(
        "in many groups",
        &names.iter().map(String::as_str).collect::<Vec<_>>(),
    );
    let join_clauses = |operator: &str, count: usize, clause: &dyn Fn(usize) -> String| {
        (0..count).map(clause).collect::<Vec<_>>().join(operator)
    };
    for filter in [
        join_clauses(" or ", 700, &|n| format!("userId eq 'x{n}'")),
        join_clauses(" and ", 700, &|n| format!("userId ne 'x{n}'")),
        join_clauses(" and ", 600, &|n| format!("not('g{n}' in groups)")),
        join_clauses(" or ", 330, &|n| {
            format!("('g{n}' in groups and not (userId eq 'u{n}'))")
        }),
        join_clauses(" or ", 100, &|n| format!("contains(userId,'x{n}')")),
        join_clauses(" or ", 84, &|n| format!("contains(toupper(userId),'x{n}')")),
        join_clauses(" or ", 25, &|n| format!("concat(userId,'x{n}') in groups")),
    ] {
        world.command(send_action(filtered(&filter), "m"));
        world.store();
        feed_first_batch(&mut world);
        let ms = BATCH_MS * (1 + run_remaining_batches(&mut world));
        assert!(ms <= 80, "about {ms} ms: {}", &filter[..60]);
        while world.hub.poll_output().is_some() {}
    }
    assert!(world.read_frames(&clients[0]).len() > 1);
}

#[test]
fn filters_by_name_use_the_indexes_instead_of_a_scan() {
    let mut world = World::new();
    let clients = open_clients(&mut world, 2_000);
    world.round_trip(&clients[1_000], join(1, "g"));
    world.hub.set_fold_steps_max(200);
    for filter in [
        "userId eq 'u1000'",
        "connectionId eq 'c01000'",
        "'g' in groups",
        "'g' in groups or userId eq 'u'",
    ] {
        world.command(send_action(filtered(filter), "m"));
        world.store();
        feed_first_batch(&mut world);
        assert!(!world.hub.has_pending_records(), "{filter}");
        while world.hub.poll_output().is_some() {}
    }
    assert_eq!(
        world.read_frames(&clients[1_000]),
        ["1 m", "2 m", "3 m", "4 m"]
    );
}

#[test]
fn sessions_in_many_groups_are_removed_in_batches() {
    const GROUPS: usize = 10_000;
    let mut world = World::with_config(
        HubConfig {
            groups_per_session_max: GROUPS,
            ..settings()
        },
        usize::MAX,
    );
    let names: Vec<String> = (0..GROUPS).map(|n| format!("g{n}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut clients = Vec::new();
    for n in 0..12 {
        clients.push(world.open_in(&format!("c{n}"), &names));
        // Their user pays for the memberships.
        world.wait_ms(50);
    }
    clients
        .iter()
        .for_each(|client| world.close(client, SocketEnd::ClosedNormally));
    while !world.appends.is_empty() {
        world.store();
    }
    feed_first_batch(&mut world);
    let mut remaining = vec![world.hub.session_count()];
    while world.hub.has_pending_records() {
        world.hub.handle(world.now, Input::Continue);
        remaining.push(world.hub.session_count());
    }
    assert_eq!(
        remaining,
        [11, 10, 9, 8, 7, 6, 5, 4, 3, 2, 1, 0],
        "others are served after each"
    );
    const { assert!(GROUPS * 50 > FOLD_STEPS_MAX) };
}

#[test]
fn a_bulk_request_is_applied_in_batches() {
    let names: Vec<String> = (0..3_000).map(|n| format!("g{n:0>5}")).collect();
    let groups: Vec<GroupName> = names.iter().map(|name| group(name)).collect();
    let mut world = World::with_config(
        HubConfig {
            groups_per_session_max: 10_000,
            ..settings()
        },
        usize::MAX,
    );
    let clients = open_clients(&mut world, 20);
    let everybody = || Selection::unfiltered(Audience::All);
    for (action, memberships, sessions) in [
        (
            Action::Add {
                selection: everybody(),
                groups: groups.clone(),
                rewind: None,
            },
            60_000,
            20,
        ),
        (
            Action::remove(everybody(), groups[..2_000].to_vec()),
            20_000,
            20,
        ),
        (
            Action::Close {
                selection: everybody(),
                reason: String::new(),
            },
            0,
            0,
        ),
    ] {
        let before = world.hub.applied_offset();
        let changes = all_memberships(&world).abs_diff(memberships);
        let command = world.command(action);
        world.store();
        feed_first_batch(&mut world);
        let mut batches = 1;
        while world.hub.has_pending_records() {
            assert_eq!(
                world.hub.applied_offset(),
                before,
                "a partly applied record does not count"
            );
            assert!(
                !world
                    .hub
                    .effects
                    .outputs
                    .iter()
                    .any(|output| matches!(output, Output::CommandDone { .. }))
            );
            world.hub.handle(world.now, Input::Continue);
            batches += 1;
        }
        assert!(
            batches > changes * 50 / FOLD_STEPS_MAX,
            "{batches} for {changes} memberships"
        );
        assert_eq!(
            (all_memberships(&world), world.hub.session_count()),
            (memberships, sessions)
        );
        let is_own_result = |output: &Output| matches!(output, Output::CommandDone { command: done, .. } if *done == command);
        assert!(
            std::iter::from_fn(|| world.hub.poll_output()).any(|output| is_own_result(&output))
        );
    }
    assert!(
        clients
            .iter()
            .all(|client| world.read_frames(client).last().unwrap() == "close 1000")
    );
}

#[test]
fn removing_sessions_from_many_empty_groups_takes_one_batch() {
    let mut world = World::new();
    open_clients(&mut world, 500);
    let groups = (0..60_000).map(|n| group(&format!("g{n}"))).collect();
    world.command(Action::remove(Selection::unfiltered(Audience::All), groups));
    world.store();
    feed_first_batch(&mut world);
    assert!(!world.hub.has_pending_records(), "one batch is enough");
}

fn all_memberships(world: &World) -> usize {
    world
        .hub
        .sessions
        .groups()
        .iter()
        .map(|(_, members)| members.len())
        .sum()
}

#[test]
#[cfg(debug_assertions)]
fn the_cost_of_a_join_does_not_grow_with_the_sessions_groups() {
    let mut world = World::with_config(
        HubConfig {
            groups_per_session_max: 20_000,
            ..settings()
        },
        usize::MAX,
    );
    let mut names_read = Vec::new();
    for count in [1, 100, 10_000] {
        let names: Vec<String> = (0..count).map(|n| format!("g{n}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let client = world.open_in(&format!("in {count}"), &names);
        let before = crate::wire::name_read_count();
        for (ack_id, request) in [join(1, "another"), leave(2, "another")]
            .into_iter()
            .enumerate()
        {
            assert_eq!(
                world.round_trip(&client, request),
                [format!("ack {}", ack_id + 1)]
            );
        }
        names_read.push(crate::wire::name_read_count() - before);
    }
    assert!(
        names_read[0] > 0 && names_read[2] <= 2 * names_read[0],
        "names read for a join and a leave: {names_read:?}"
    );
}
