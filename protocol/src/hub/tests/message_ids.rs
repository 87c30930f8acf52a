//! Deduplication by a message id in the metadata.

use super::cluster::*;
use super::harness::*;
use crate::hub::features::message_ids::state::MessageIds;
use crate::hub::{Action, CommandError, CommandOutcome, MESSAGE_ID_BYTES};
use crate::log::{
    FailureCertainty, Offset, RememberedRequest, RequestDigest, Rules, Selection, Sent, Time,
    encode_requests,
};
use crate::session::Rejection;
use crate::wire::{Metadata, Upstream};

/// Returns a world in which `alice` publishes and `bob` is in the group `g`.
fn world_with(window_seconds: u32, messages_max: u32) -> (World, Client) {
    let mut world = World::with_rules(id_rules(window_seconds, messages_max));
    world.open_in("bob", &["g"]);
    let alice = world.open("alice");
    (world, alice)
}

fn send_with(selection: Selection, text: &str, metadata: &[(&str, &str)]) -> Action {
    let metadata = Metadata::new(metadata.iter().copied()).unwrap();
    Action::send(Sent {
        selection,
        ttl_seconds: 0,
        payload: text_payload(text),
        metadata,
    })
}

fn send_with_id(id: &str) -> Action {
    send_with(to_group("g"), "a", &[("id", id)])
}

#[test]
fn a_message_is_published_once_whoever_repeats_it_and_a_repeat_needs_no_record() {
    let (mut world, alice) = world_with(60, 1_000);
    let carol = world.open("carol");
    assert_eq!(
        world.round_trip(&alice, publish_with_id(1, "m", "a")),
        ["ack 1"]
    );
    let records = world.log.len();
    assert_eq!(
        world.round_trip(&alice, publish_with_id(2, "m", "a")),
        ["ack 2 Duplicate"]
    );
    assert_eq!(
        world.round_trip(&carol, without_echo(publish_with_id(1, "m", "a"))),
        ["ack 1 Duplicate"]
    );
    assert_eq!(
        world.execute(send_with(to_group("g"), "a", &[("ID", "m")])),
        Ok(CommandOutcome::Duplicate)
    );
    assert_eq!(
        (
            world.log.len(),
            world.hub.take_stats().message_id_duplicates
        ),
        (records, 3)
    );
    assert_eq!(world.outbox_of("bob"), ["a"]);
}

#[test]
fn other_content_under_a_known_id_is_refused() {
    let (mut world, alice) = world_with(60, 1_000);
    world.round_trip(&alice, publish_with_id(1, "m", "a"));
    assert_eq!(
        world.round_trip(&alice, publish_with_id(2, "m", "b")),
        ["ack 2 PayloadMismatch"]
    );
    for action in [
        send_with(to_group("g"), "b", &[("id", "m")]),
        send_with(to_group("h"), "a", &[("id", "m")]),
        send_with(to_group("g"), "a", &[("id", "m"), ("trace", "1")]),
    ] {
        assert_eq!(world.execute(action), Err(CommandError::MessageIdConflict));
    }
    assert_eq!(world.outbox_of("bob"), ["a"]);
}

#[test]
fn an_empty_id_a_refused_publish_and_an_item_of_a_transaction_use_no_id() {
    let (mut world, alice) = world_with(60, 1_000);
    let mallory = world.open_with(new_session_with_roles("mallory", &[]));
    assert_eq!(
        world.round_trip(&mallory, publish_with_id(1, "m", "a")),
        ["connected", "ack 1 Forbidden"]
    );
    world.send(
        &alice,
        [publish_with_id(1, "", "a"), publish_with_id(2, "", "a")],
    );
    let mut with_id = transaction(3, &[("g", "a"), ("g", "a")], None);
    if let Upstream::Transaction { messages, .. } = &mut with_id {
        messages
            .iter_mut()
            .for_each(|message| message.metadata = Metadata::new([("id", "m")]).unwrap());
    }
    assert_eq!(
        world.round_trip(&alice, with_id),
        ["ack 1", "ack 2", "ack 3"]
    );
    assert_eq!(
        (world.outbox_of("bob").len(), world.hub.message_id_count()),
        (4, 0)
    );
    world.round_trip(&alice, publish_with_id(4, "m", "a"));
    assert_eq!(
        world.round_trip(&mallory, publish_with_id(2, "m", "a")),
        ["ack 2 Forbidden"]
    );
}

#[test]
fn the_fold_decides_between_publishes_in_flight_and_a_resend_gets_the_same_answer() {
    let (mut world, alice) = world_with(60, 1_000);
    let first = publish_with_id(1, "m", "a");
    let repeat = publish_with_id(2, "m", "a");
    let other = publish_with_id(3, "m", "b");
    world.send(
        &alice,
        [
            first,
            repeat.clone(),
            other.clone(),
            repeat,
            other.clone(),
            publish(4, "g", "c"),
        ],
    );
    world.commit_all();
    let answers = [
        "ack 1",
        "ack 2 Duplicate",
        "ack 3 PayloadMismatch",
        "ack 2 Duplicate",
        "ack 3 PayloadMismatch",
        "ack 4",
    ];
    assert_eq!(world.read_frames(&alice), answers);
    assert_eq!(
        world.round_trip(&alice, other),
        ["ack 3 PayloadMismatch"],
        "its ack id was not remembered"
    );
    assert_eq!(world.outbox_of("bob"), ["a", "c"]);
}

#[test]
fn of_two_gateways_the_first_in_the_log_wins() {
    let mut cluster = Cluster::new(2).with_rules(id_rules(60, 1_000));
    let alice = cluster.open(A, "alice");
    let bob = cluster.open(B, "bob");
    cluster[A].send(
        &alice,
        [
            publish_with_id(1, "m", "a"),
            publish_with_id(2, "n", "from alice"),
        ],
    );
    cluster[B].send(
        &bob,
        [
            publish_with_id(1, "m", "a"),
            publish_with_id(2, "n", "from bob"),
        ],
    );
    let repeat = cluster[A].command(send_with_id("m"));
    cluster.store_next_append(B);
    cluster.commit_all();
    assert_eq!(
        cluster[B].read_frames(&bob),
        ["1 a", "ack 1", "2 from bob", "ack 2"]
    );
    assert_eq!(
        cluster[A].read_frames(&alice),
        [
            "1 a",
            "2 from bob",
            "ack 1 Duplicate",
            "ack 2 PayloadMismatch"
        ]
    );
    assert_eq!(
        cluster[A].command_results[&repeat],
        Ok(CommandOutcome::Duplicate)
    );
}

#[test]
fn an_id_is_used_by_a_publish_that_a_crash_left_unanswered_but_not_by_one_that_failed() {
    let (mut world, alice) = world_with(60, 1_000);
    world.send(&alice, [publish_with_id(1, "m", "a")]);
    world.fail(FailureCertainty::Definite);
    world.send(&alice, [publish_with_id(2, "m", "a")]);
    world.store();
    for restart in [World::restart, World::restart_from_checkpoint] {
        restart(&mut world);
        assert_eq!(
            world.execute(send_with_id("m")),
            Ok(CommandOutcome::Duplicate)
        );
    }
    assert_eq!(world.outbox_of("bob"), ["a"]);
}

#[test]
fn the_window_ends_on_time_in_an_idle_hub_and_a_duplicate_does_not_extend_it() {
    let (mut world, alice) = world_with(60, 1_000);
    world.round_trip(&alice, publish_with_id(1, "m", "a"));
    world.wait_ms(59_999);
    assert_eq!(
        world.round_trip(&alice, publish_with_id(2, "m", "a")),
        ["ack 2 Duplicate"]
    );
    world.wait_ms(1);
    assert_eq!(
        world.round_trip(&alice, publish_with_id(3, "m", "b")),
        ["ack 3"]
    );
    world.wait_ms(59_999);
    assert_eq!(
        world.round_trip(&alice, publish_with_id(4, "m", "b")),
        ["ack 4 Duplicate"]
    );
    assert_eq!(world.outbox_of("bob"), ["a", "b"]);
}

#[test]
fn an_idle_hub_is_kept_until_its_ids_expire_and_then_frees_their_memory() {
    let mut world = World::with_rules(id_rules(60, 1_000));
    (0..10).for_each(|n| _ = world.execute(send_with_id(&n.to_string())));
    assert_eq!(world.budget.hub_state_bytes(), 10 * MESSAGE_ID_BYTES);
    assert!(world.hub.has_lasting_state(START.plus_ms(59_999)));
    assert!(!world.hub.has_lasting_state(START.plus_ms(60_000)));
    world.wait_ms(65_000);
    world.commit_all();
    assert_eq!(
        (world.hub.message_id_count(), world.budget.hub_state_bytes()),
        (0, 0)
    );
    assert_eq!(world.hub.take_stats().message_ids_evicted_early, 0);
    world.wait_ms(60_000);
    assert!(world.appends.is_empty() && world.hub.is_idle());
}

#[test]
fn the_count_limit_may_be_passed_many_times_between_checkpoints() {
    let mut world = World::with_rules(id_rules(60, 10));
    for round in 0..4 {
        let ids: Vec<_> = (0..57).map(|n| format!("{round}-{n}")).collect();
        ids.iter().for_each(|id| {
            assert_eq!(
                world.execute(send_with_id(id)),
                Ok(CommandOutcome::Executed)
            )
        });
        assert_eq!(
            world.hub.take_stats().message_ids_evicted_early,
            if round == 0 { 47 } else { 57 }
        );
        world.restart_from_checkpoint();
        ids[47..].iter().for_each(|id| {
            assert_eq!(
                world.execute(send_with_id(id)),
                Ok(CommandOutcome::Duplicate)
            )
        });
        assert_eq!(
            world.execute(send_with_id(&ids[46])),
            Ok(CommandOutcome::Executed)
        );
        assert!(
            world
                .checkpoint
                .keys()
                .filter(|key| key.starts_with("requests/message-id"))
                .count()
                <= 4
        );
        world.hub.take_stats();
    }
}

#[test]
fn ids_survive_a_change_of_limits_but_not_a_change_of_the_key() {
    let mut world = World::with_rules(id_rules(60, 1_000));
    world.execute(send_with_id("m")).unwrap();
    world.configure(id_rules(120, 2_000));
    assert_eq!(
        world.execute(send_with_id("m")),
        Ok(CommandOutcome::Duplicate)
    );
    world.configure(Rules::default());
    assert_eq!(world.budget.hub_state_bytes(), 0);
    world.restart_from_checkpoint();
    world.configure(id_rules(60, 1_000));
    assert_eq!(
        world.execute(send_with_id("m")),
        Ok(CommandOutcome::Executed)
    );
}

#[test]
fn without_memory_a_new_id_is_refused_and_later_publishes_do_not_overtake_it() {
    let (mut world, alice) = world_with(60, 1_000);
    let others = (world.budget.message_id_bytes_max() - MESSAGE_ID_BYTES) as isize;
    world.budget.adjust_hub_state_bytes(others);
    assert_eq!(
        world.round_trip(&alice, publish_with_id(1, "m", "a")),
        ["ack 1"]
    );
    assert_eq!(
        world.execute(send_with_id("m")),
        Ok(CommandOutcome::Duplicate)
    );
    assert_eq!(
        world.execute(send_with_id("n")),
        Err(CommandError::Unavailable)
    );
    let requests = [publish_with_id(2, "n", "b"), publish(3, "g", "c")];
    for _ in 0..2 {
        world.send(&alice, requests.clone());
        assert_eq!(
            world.read_frames(&alice),
            ["ack 2 InternalServerError", "ack 3 InternalServerError"]
        );
    }
    world.budget.adjust_hub_state_bytes(-others);
    assert_eq!(
        world.round_trip(&alice, requests[1].clone()),
        ["ack 3 InternalServerError"]
    );
    world.send(&alice, requests);
    world.commit_all();
    assert_eq!(world.outbox_of("bob"), ["a", "b", "c"]);
}

#[test]
fn at_the_count_limit_a_new_id_needs_no_memory() {
    let mut world = World::with_rules(id_rules(60, 1));
    world.execute(send_with_id("m")).unwrap();
    world
        .budget
        .adjust_hub_state_bytes(world.budget.message_id_bytes_max() as isize);
    assert_eq!(
        world.execute(send_with_id("n")),
        Ok(CommandOutcome::Executed)
    );
}

#[test]
fn a_hundred_thousand_ids_fit_in_10_mib_of_memory_and_4_mib_of_checkpoint() {
    /// An entry of 8 bytes and a bucket of 4, in an index that is three quarters full.
    const INDEX_BYTES: usize = 16;
    let rules = id_rules(300, 100_000).message_ids.unwrap();
    let mut ids = MessageIds::default();
    let digest = |n: u64| RequestDigest {
        id: xxhash_rust::xxh3::xxh3_128(&n.to_le_bytes()),
        fingerprint: 1,
    };
    (0..=100_000).for_each(|n| ids.insert(digest(n), &rules, Offset(1_000 * n), Time(2 * n)));
    assert_eq!(ids.check_digest(digest(0), &rules, Time(200_000)), Ok(()));
    assert_eq!(
        ids.check_digest(digest(1), &rules, Time(200_000)),
        Err(Rejection::DuplicateMessage)
    );
    assert!(
        ids.len() * (size_of::<RememberedRequest>() + INDEX_BYTES).max(MESSAGE_ID_BYTES)
            <= 10 << 20
    );
    // Outside of tests, a page has 1,024 entries.
    let entries: Vec<_> = ids.pages().iter().map(|(_, entry)| *entry).collect();
    assert_eq!(entries.len(), 100_000);
    assert!(
        entries
            .chunks(1_024)
            .map(|page| encode_requests(page).len())
            .sum::<usize>()
            <= 4 << 20
    );
}

#[test]
fn the_case_of_other_metadata_keys_does_not_make_another_message() {
    let (mut world, _) = world_with(60, 1_000);
    let send = |metadata| send_with(to_group("g"), "a", metadata);
    assert_eq!(
        world.execute(send(&[("id", "m"), ("Z", "1"), ("a", "2")])),
        Ok(CommandOutcome::Executed)
    );
    assert_eq!(
        world.execute(send(&[("id", "m"), ("z", "1"), ("a", "2")])),
        Ok(CommandOutcome::Duplicate)
    );
}
