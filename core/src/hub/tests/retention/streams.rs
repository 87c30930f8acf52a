//! Streams in pages of history, and listings before a position.

use super::*;
use crate::hub::features::history::listing::search::EXTENSION_BYTES_MAX;
use crate::hub::features::history::whole_streams::FOLLOWED_STREAMS_MAX;
use crate::hub::tests::streams::{end, part, start, start_with};
use crate::wire::limits::JOINED_BYTES_MAX;
use crate::wire::{Subprotocol, Upstream};

/// Returns worlds that keep messages in the buffer only, in the log only, and the newest in both.
fn worlds() -> [World; 3] {
    [(0, 100), (600, 0), (600, 2)]
        .map(|(seconds, buffered)| world(rules(seconds, 1 << 30, buffered)))
}

/// Sends requests in one read, and returns the position of the newest record.
fn write(
    world: &mut World,
    client: &Client,
    requests: impl IntoIterator<Item = Upstream>,
) -> Position {
    world.send(client, requests);
    world.commit_all();
    Position::new(EPOCH, Offset(world.log.len() as u64 - 1))
}

/// Returns the first number and the number of parts of each message of a page that has only streams.
fn part_counts(page: &HistoryPage) -> Vec<(u64, u32)> {
    let parts = page
        .messages
        .iter()
        .map(|(message, _)| message.stream().unwrap());
    parts.map(|part| (part.number, part.parts)).collect()
}

#[test]
fn an_answer_of_20_000_parts_is_one_message_with_the_last_revision() {
    for mut world in worlds() {
        let alice = world.open("alice");
        let mut last = write(&mut world, &alice, [start("s")]);
        for batch in 0..200 {
            let parts = (1..=100).map(|index| part("s", 100 * batch + index, "x"));
            last = write(&mut world, &alice, parts);
        }
        for start in [ALL, PageStart::Last(1)] {
            let page = read(&world, start, 1).unwrap();
            assert_eq!(part_counts(&page), [(1, 20_000)]);
            assert_eq!(texts(&page), ["x".repeat(20_000)]);
            assert_eq!(page.messages[0].0.revision, Some(last.revision().0));
            assert_eq!(page.next, None);
        }
    }
}

#[test]
fn a_joined_message_has_a_limited_size_and_a_position_continues_within_it() {
    for mut world in worlds() {
        let alice = world.open("alice");
        let text = "x".repeat(JOINED_BYTES_MAX / 4);
        let first = write(&mut world, &alice, [start("s"), part("s", 1, &text)]);
        for number in 2..=6 {
            write(&mut world, &alice, [part("s", number, &text)]);
        }
        let counts = |start| part_counts(&read(&world, start, 10).unwrap());
        assert_eq!(counts(ALL), [(1, 4), (5, 2)]);
        assert_eq!(counts(PageStart::After(first)), [(2, 4), (6, 1)]);
    }
}

#[test]
fn streams_of_two_sessions_under_one_id_are_not_joined() {
    for mut world in worlds() {
        let one = world.open_as("one", "user");
        let two = world.open_as("two", "user");
        write(&mut world, &one, [start("s"), part("s", 1, "a")]);
        write(&mut world, &two, [start("s"), part("s", 1, "x")]);
        write(&mut world, &one, [part("s", 2, "b")]);
        assert_eq!(list(&world, PageStart::Last(1)).last().unwrap(), "b");
        assert_eq!(list(&world, ALL), ["a", "x", "b"]);
    }
}

#[test]
fn walking_back_splits_no_stream_and_no_transaction() {
    for mut world in worlds() {
        let alice = world.open("alice");
        send(&mut world, "g", "0");
        write(
            &mut world,
            &alice,
            [transaction(1, &[("g", "1"), ("g", "2")], None)],
        );
        write(&mut world, &alice, [start("s"), part("s", 1, "a")]);
        write(&mut world, &alice, [start("t"), part("t", 1, "x")]);
        write(&mut world, &alice, [part("s", 2, "b"), end("s")]);
        send(&mut world, "g", "3");
        write(&mut world, &alice, [part("t", 2, "y"), part("t", 3, "z")]);
        send(&mut world, "g", "4");
        let overlapping = vec!["a", "x", "b", "", "3", "yz"];
        assert_eq!(
            walk_back(&world, 1),
            [vec!["4"], overlapping, vec!["1", "2"], vec!["0"]]
        );
        assert_eq!(list(&world, PageStart::Last(4))[0], "a");
        assert_eq!(list(&world, PageStart::Last(5))[0], "1");
    }
}

#[test]
fn a_listing_before_a_message_ends_inside_its_transaction() {
    for mut world in worlds() {
        let alice = world.open("alice");
        send(&mut world, "g", "older");
        let items = [("g", "a"), ("other", "x"), ("g", "b"), ("g", "c")];
        let position = write(&mut world, &alice, [transaction(1, &items, None)]);
        let before = |part, count| list(&world, PageStart::BeforeMessage(position, part, count));
        assert_eq!(before(0, 1), ["older"]);
        assert_eq!(before(2, 1), ["a"]);
        assert_eq!(before(3, 1), ["a", "b"]);
        assert_eq!(before(3, 3), ["older", "a", "b"]);
    }
}

#[test]
fn a_listing_before_a_joined_message_leaves_out_all_of_its_parts() {
    for mut world in worlds() {
        let alice = world.open("alice");
        send(&mut world, "g", "question");
        write(&mut world, &alice, [start("s"), part("s", 1, "a")]);
        let position = write(&mut world, &alice, [part("s", 2, "b"), part("s", 3, "c")]);
        let page = read(&world, PageStart::Last(1), 10).unwrap();
        let (joined, _) = &page.messages[0];
        assert_eq!(joined.revision, Some(position.revision().0));
        assert_eq!(joined.part, 1);
        let start = PageStart::BeforeMessage(position, joined.part, 1);
        assert_eq!(list(&world, start), ["question"]);
    }
}

#[test]
fn a_position_within_a_stream_leaves_out_its_parts_unless_other_messages_lie_between() {
    for mut world in worlds() {
        let alice = world.open("alice");
        send(&mut world, "g", "older");
        send(&mut world, "g", "question");
        write(&mut world, &alice, [start("s"), part("s", 1, "a")]);
        write(&mut world, &alice, [part("s", 2, "b")]);
        let adjacent = write(&mut world, &alice, [part("s", 3, "c")]);
        send(&mut world, "g", "between");
        write(&mut world, &alice, [part("s", 4, "d")]);
        let interleaved = write(&mut world, &alice, [part("s", 5, "e")]);
        assert_eq!(list(&world, PageStart::Before(adjacent, 1)), ["question"]);
        assert_eq!(
            list(&world, PageStart::Before(interleaved, 1)),
            ["abc", "between", "d"]
        );
    }
}

#[test]
fn a_listing_passes_a_hole_in_the_buffer_unless_its_messages_are_pruned() {
    for seconds in [0, 600] {
        let mut world = world(rules(seconds, MIB, 4));
        let alice = world.open("alice");
        write(&mut world, &alice, [start("s"), part("s", 1, "a")]);
        let [first, ..] = ["1", "2", "3"].map(|text| send(&mut world, "g", text));
        write(&mut world, &alice, [part("s", 2, "b")]);
        send(&mut world, "g", "4");
        if seconds > 0 {
            assert_eq!(list(&world, PageStart::After(first)), ["2", "3", "b", "4"]);
            continue;
        }
        let after = read(&world, PageStart::After(first), 1);
        assert!(matches!(after, Err(PageError::Compacted(_))));
        let cursors = [ALL, PageStart::Last(9)].map(|start| {
            let page = read(&world, start, 1).unwrap();
            assert_eq!(texts(&page), ["1"]);
            next_start(&page).unwrap()
        });
        // The hole grows, and a message that was listed already is pruned.
        write(&mut world, &alice, [part("s", 3, "c")]);
        send(&mut world, "g", "5");
        for cursor in cursors.clone() {
            assert_eq!(list(&world, cursor), ["2", "3", "4"]);
        }
        send(&mut world, "g", "6");
        for cursor in cursors {
            assert!(matches!(
                read(&world, cursor, 1),
                Err(PageError::Compacted(_))
            ));
        }
    }
}

#[test]
fn a_search_follows_a_stream_across_pages_but_not_without_bound() {
    let too_far = EXTENSION_BYTES_MAX as usize / MIB + 20;
    for (distance_mib, newest) in [(100, "ab"), (too_far, "b")] {
        let mut world = world(rules(600, 1 << 30, 0));
        let alice = world.open("alice");
        send(&mut world, "g", "oldest");
        write(&mut world, &alice, [start("s"), part("s", 1, "a")]);
        let other = send_action(to_group("other"), &"x".repeat(MIB));
        for _ in 0..distance_mib {
            world.execute(other.clone()).unwrap();
        }
        write(&mut world, &alice, [part("s", 2, "b")]);
        let listings = walk_back(&world, 1);
        assert_eq!(listings[0].concat(), newest);
        let all: String = listings.into_iter().rev().flatten().collect();
        assert_eq!(all, "oldestab");
    }
}

#[test]
fn more_overlapping_streams_than_a_search_follows_lose_no_part() {
    let mut world = world(rules(600, 1 << 30, 0));
    let clients = Vec::from_iter((0..=FOLLOWED_STREAMS_MAX).map(|n| world.open(&format!("c{n}"))));
    for (index, client) in clients.iter().enumerate() {
        let id = index.to_string();
        write(&mut world, client, [start(&id), part(&id, 1, "a")]);
    }
    for (index, client) in clients.iter().enumerate() {
        write(&mut world, client, [part(&index.to_string(), 2, "b")]);
    }
    let listings = walk_back(&world, 1);
    let newer = "a".repeat(FOLLOWED_STREAMS_MAX) + &"b".repeat(clients.len());
    assert_eq!(listings[0].concat(), newer);
    assert_eq!(listings[1..], [["a"]]);
}

#[test]
fn the_rest_of_a_stream_whose_first_part_is_past_its_time_to_live_is_left_out() {
    for mut world in worlds() {
        let alice = world.open("alice");
        wait_seconds(&mut world, 20);
        let since = PageStart::Since(world.now);
        send(&mut world, "g", "question");
        let brief = start_with("s", None, |options| options.ttl_seconds = 10);
        let first = write(&mut world, &alice, [brief, part("s", 1, "a")]);
        wait_seconds(&mut world, 6);
        write(&mut world, &alice, [start("t"), part("t", 1, "x")]);
        for (number, text) in [(2, "b"), (3, "c")] {
            write(&mut world, &alice, [part("s", number, text)]);
            write(&mut world, &alice, [part("t", number, "y")]);
        }
        write(&mut world, &alice, [end("t")]);
        write(&mut world, &alice, [end("s")]);
        assert_eq!(list(&world, ALL).concat(), "questionaxbycy");
        wait_seconds(&mut world, 6);
        for start in [ALL, since, PageStart::Last(2), PageStart::Last(9)] {
            let pages = pages(&world, start, 1);
            let texts = Vec::from_iter(pages.iter().flat_map(texts));
            assert_eq!(texts, ["question", "xyy", ""]);
        }
        assert_eq!(list(&world, PageStart::After(first)).concat(), "xbycy");
    }
}

#[test]
fn the_rest_of_a_stream_whose_first_part_is_past_the_log_s_retention_is_left_out() {
    let mut world = world(rules(10, 1 << 30, 0));
    let alice = world.open("alice");
    write(&mut world, &alice, [start("s"), part("s", 1, "a")]);
    wait_seconds(&mut world, 6);
    let position = send(&mut world, "g", "1");
    for (number, text) in [(2, "2"), (3, "3")] {
        write(&mut world, &alice, [part("s", number, "b")]);
        send(&mut world, "g", text);
    }
    write(&mut world, &alice, [end("s")]);
    wait_seconds(&mut world, 6);
    for start in [ALL, PageStart::Last(3)] {
        assert_eq!(list(&world, start), ["1", "2", "3"]);
    }
    assert_eq!(list(&world, PageStart::After(position)).concat(), "b2b3");
}

#[test]
fn the_rest_of_an_old_stream_cannot_pass_for_that_of_another_user() {
    // With their users, these ids have the same hash if it has no seed.
    let [own, crafted] = ["a82733", "m50311"];
    let mut world = world(rules(10, 1 << 30, 0));
    let [alice, mallory] = ["alice", "mallory"].map(|user| {
        let session = new_session_with_user(user, Subprotocol::JsonReliable, user);
        world.open_with(session)
    });
    write(
        &mut world,
        &mallory,
        [start(crafted), part(crafted, 1, "x")],
    );
    wait_seconds(&mut world, 6);
    write(&mut world, &alice, [start(own), part(own, 1, "a")]);
    write(&mut world, &mallory, [part(crafted, 2, "y"), end(crafted)]);
    write(&mut world, &alice, [part(own, 2, "b"), end(own)]);
    wait_seconds(&mut world, 6);
    assert_eq!(list(&world, ALL).concat(), "ab");
}

#[test]
fn more_overlapping_streams_than_a_listing_follows_are_all_listed() {
    let mut world = world(rules(600, 1 << 30, 0));
    let clients = Vec::from_iter((0..=FOLLOWED_STREAMS_MAX).map(|n| world.open(&format!("c{n}"))));
    for number in 1..=2 {
        for (index, client) in clients.iter().enumerate() {
            let id = index.to_string();
            if number == 1 {
                write(&mut world, client, [start(&id)]);
            }
            write(&mut world, client, [part(&id, number, "a")]);
        }
    }
    assert_eq!(list(&world, ALL).len(), 2 * clients.len());
}
