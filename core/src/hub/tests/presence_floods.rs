//! Small requests for large lists of members.

use super::harness::*;
use super::presence::{configured, presence_rules, read, session_in};
use crate::hub::{CAUSED_COST, NewSession};
use crate::log::Body;
use crate::wire::Subprotocol;

const LIST_BYTES: usize = 1_040_000;

/// Returns a hub with presence, whose outboxes have room for many lists.
fn world() -> World {
    let mut config = settings();
    config.outbox.bytes_max = 64 << 20;
    configured(
        World::with_config(config, usize::MAX),
        presence_rules(1_000),
    )
}

/// Returns a hub in which the list of the room `g` nearly fills a record.
fn with_large_room() -> World {
    let mut world = world();
    for n in 0..10 {
        let user = format!("{n}{}", "u".repeat(LIST_BYTES / 10));
        world.open_with(NewSession {
            groups: vec![group("g")],
            ..new_session_with_user(&format!("u{n}"), Subprotocol::JsonReliable, &user)
        });
    }
    world
}

/// Returns the number of large lists in the log.
fn lists(world: &World) -> usize {
    let mut count = 0;
    for record in &world.log {
        if let Body::NotificationsSent(sent) = &record.body {
            count += sent
                .messages
                .iter()
                .filter(|message| message.json.len() > LIST_BYTES && !message.recipients.is_empty())
                .count();
        }
    }
    count
}

fn run_for_seconds(world: &mut World, seconds: u64) {
    for _ in 0..seconds * 100 {
        world.wait_ms(10);
        world.commit_all();
    }
}

#[test]
fn a_watcher_that_has_left_gets_no_list() {
    let mut world = with_large_room();
    let mallory = world.open_as("mallory", "mallory");
    world.send(
        &mallory,
        (0..1_000).flat_map(|_| [join(None, "g!presence"), leave(None, "g!presence")]),
    );
    run_for_seconds(&mut world, 60);
    assert_eq!(lists(&world), 0);
    world.send(
        &mallory,
        (0..1_000).flat_map(|_| [leave(None, "g!presence"), join(None, "g!presence")]),
    );
    run_for_seconds(&mut world, 60);
    assert_eq!(lists(&world), 1);
}

#[test]
fn a_watcher_that_waits_for_each_list_gets_them_at_the_rate() {
    const SECONDS: u64 = 10;
    let mut world = with_large_room();
    let mallory = world.open_as("mallory", "mallory");
    let mut requested = 0;
    for _ in 0..SECONDS * 100 {
        if lists(&world) == requested {
            world.send(
                &mallory,
                [leave(None, "g!presence"), join(None, "g!presence")],
            );
            requested += 1;
        }
        world.wait_ms(10);
        world.commit_all();
    }
    let allowed = (CAUSED_COST.burst + SECONDS * CAUSED_COST.per_second) as usize / LIST_BYTES;
    assert!((allowed - 1..=allowed + 1).contains(&lists(&world)));
}

#[test]
fn lists_that_wait_for_one_user_delay_neither_changes_nor_other_users_and_all_arrive() {
    const ROOMS: usize = 20;
    let mut world = world();
    let rooms = Vec::from_iter((0..ROOMS).map(|n| format!("g{n}")));
    let user = "u".repeat(LIST_BYTES);
    let large = NewSession {
        groups: rooms.iter().map(|room| group(room)).collect(),
        ..new_session_with_user("large", Subprotocol::JsonReliable, &user)
    };
    world.open_with(large);
    let mallory = world.open_as("mallory", "mallory");
    world.send(
        &mallory,
        rooms
            .iter()
            .map(|room| join(None, &format!("{room}!presence"))),
    );
    world.commit_all();
    assert!(lists(&world) < ROOMS / 2);

    let bob = world.open_with(session_in("bob", "g9!presence"));
    world.open_with(session_in("ann", "g9"));
    assert_eq!(read(&world, &bob), ["present large", "joined ann 2"]);
    run_for_seconds(&mut world, 10);
    assert_eq!(lists(&world), ROOMS + 1);
}

#[test]
fn rooms_take_turns() {
    let mut world = World::with_rules(presence_rules(10));
    let watcher = world.open_with(session_in("w", "gz!presence"));
    read(&world, &watcher);
    let [mallory, ann] = ["mallory", "ann"].map(|id| world.open_as(id, id));
    world.send(
        &mallory,
        (0..2_000).flat_map(|_| [join(None, "g"), leave(None, "g")]),
    );
    world.send(&ann, [join(None, "gz")]);
    world.commit_all();
    let mut records = world.log.iter().filter_map(|record| {
        let Body::NotificationsSent(sent) = &record.body else {
            return None;
        };
        Some(
            sent.messages
                .iter()
                .any(|message| message.group == group("gz")),
        )
    });
    // The first record has the watcher's list.
    records.next();
    assert!(records.position(|has_ann| has_ann).unwrap() <= 1);
    assert_eq!(read(&world, &watcher), ["joined ann 1"]);
}

#[test]
fn changes_that_share_a_record_stay_in_order_across_rooms() {
    let mut world = World::with_rules(presence_rules(10));
    let watcher = world.open_with(NewSession {
        groups: vec![group("g!presence"), group("gz!presence")],
        ..new_session("w")
    });
    let ann = world.open_as("ann", "ann");
    world.round_trip(&ann, join(1, "g"));
    read(&world, &watcher);
    // It is the turn of `gz`.
    world.send(&ann, [leave(None, "g"), join(None, "gz")]);
    world.commit_all();
    assert_eq!(read(&world, &watcher), ["left ann 0", "joined ann 1"]);
}

#[test]
fn changes_with_many_watchers_go_into_short_records_and_count_for_their_deliveries() {
    const WATCHERS: usize = 1_000;
    let mut world = world();
    for n in 0..WATCHERS {
        world.open_with(session_in(&format!("w{n}"), "g!presence"));
    }
    let mallory = world.open_as("mallory", "mallory");
    world.send(
        &mallory,
        (0..250).flat_map(|_| [join(None, "g"), leave(None, "g")]),
    );
    world.commit_all();
    let records = ["presence 210", "presence 210", "presence 80"].map(String::from);
    assert!(world.record_summaries().ends_with(&records));
    assert_eq!(world.round_trip(&mallory, join(1, "g")), NOTHING);
}
