//! The session and group listings for operators.

use super::harness::*;
use crate::hub::{ClientState, LIST_PAGE_MAX};
use crate::log::{Audience, Selection};

#[test]
fn a_listing_scans_one_page_even_if_nothing_matches() {
    let mut world = World::new();
    let name = |number: usize| format!("n{number:04}");
    let clients: Vec<_> = (0..LIST_PAGE_MAX)
        .map(|n| world.open_in(&name(n), &[&name(n)]))
        .collect();
    assert_eq!(world.hub.list_sessions(None, None).next_cursor, None);
    assert_eq!(world.hub.list_groups(None).next_cursor, None);
    let last = world.open_in("z", &["z"]);
    let groups = world.hub.list_groups(None);
    assert_eq!(groups.rows.len(), LIST_PAGE_MAX);
    let first = world.hub.list_sessions(None, Some(&group("z")));
    assert_eq!(first.rows, []);

    // A cursor stays valid after the session or group that it refers to is removed.
    world.close_normally(clients.last().unwrap());
    world.commit_all();
    assert_eq!(
        world.hub.list_groups(groups.next_cursor.as_ref()).rows,
        [(group("z"), 1)]
    );
    let second = world.hub.list_sessions(first.next_cursor.as_ref(), None);
    assert_eq!(
        (
            second.rows.len(),
            &second.rows[0].connection_id,
            second.next_cursor
        ),
        (1, &last.id, None)
    );
}

#[test]
fn the_outbox_fill_level_uses_the_nearer_limit() {
    let mut world = World::new();
    let client = world.open("a");
    let mut after_sending = |text: &str| {
        world.send_from_app(Selection::unfiltered(Audience::All), text);
        world.commit_all();
        world
            .hub
            .describe_session(&client.id)
            .unwrap()
            .summary
            .outbox_millionths
    };
    assert_eq!(after_sending(""), 100, "one of 10,000 messages");
    assert_eq!(after_sending(&"x".repeat(1 << 20)), 62_500, "one of 16 MiB");
    world.lose_socket(&client);
    assert_eq!(
        world
            .hub
            .describe_session(&client.id)
            .unwrap()
            .summary
            .client_state,
        ClientState::Detached
    );
}
