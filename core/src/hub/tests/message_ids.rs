//! Deduplication by a message id in the metadata.

use super::cluster::*;
use super::harness::*;
use crate::hub::base::messages::MessageSource;
use crate::hub::features::message_ids::state::MessageIds;
use crate::hub::{Action, CommandError, CommandOutcome, MESSAGE_ID_BYTES, NewSession};
use crate::log::{
    Body, FailureCertainty, MESSAGE_ID_KEY, Offset, Producer, ProducerEpoch, ProducerName,
    RememberedRequest, RequestDigest, Rules, Selection, Sent, Time, TransactionItem,
    encode_requests,
};
use crate::session::Principal;
use crate::wire::{Metadata, Subprotocol, Upstream};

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
        is_job_despite_exclusions: false,
        is_latest: false,
    })
}

fn send_with_id(id: &str) -> Action {
    send_with(to_group("g"), "a", &[(MESSAGE_ID_KEY, id)])
}

#[test]
fn a_message_is_published_once_whichever_session_repeats_it_and_a_repeat_needs_no_record() {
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
    assert_eq!(world.log.len(), records);
    world.execute(send_with_id("n")).unwrap();
    assert_eq!(
        world.execute(send_with(
            to_group("g"),
            "a",
            &[("Oncewire-Message-ID", "n")]
        )),
        Ok(CommandOutcome::Duplicate)
    );
    assert_eq!(world.log.len(), records + 1);
    assert_eq!(world.hub.take_stats().message_id_duplicates, 3);
    assert_eq!(world.outbox_of("bob"), ["a", "a"]);
}

#[test]
fn other_content_under_a_known_id_is_refused() {
    let (mut world, alice) = world_with(60, 1_000);
    world.round_trip(&alice, publish_with_id(1, "m", "a"));
    assert_eq!(
        world.round_trip(&alice, publish_with_id(2, "m", "b")),
        ["ack 2 PayloadMismatch"]
    );
    world.execute(send_with_id("n")).unwrap();
    for action in [
        send_with(to_group("g"), "b", &[(MESSAGE_ID_KEY, "n")]),
        send_with(to_group("h"), "a", &[(MESSAGE_ID_KEY, "n")]),
        send_with(to_group("g"), "a", &[(MESSAGE_ID_KEY, "n"), ("trace", "1")]),
    ] {
        assert_eq!(world.execute(action), Err(CommandError::MessageIdConflict));
    }
    assert_eq!(world.outbox_of("bob"), ["a", "a"]);
}

#[test]
fn an_empty_id_and_a_refused_publish_use_no_id() {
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
    world.commit_all();
    assert_eq!(world.read_frames(&alice), ["ack 1", "ack 2"]);
    assert_eq!(
        (world.outbox_of("bob").len(), world.hub.message_id_count()),
        (2, 0)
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
    let repeat = cluster[A].command(send_with(to_group("h"), "a", &[(MESSAGE_ID_KEY, "o")]));
    cluster[B].command(send_with(to_group("h"), "a", &[(MESSAGE_ID_KEY, "o")]));
    cluster.store_next_append(B);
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
        let client = world.open(&format!("c{}", world.log.len()));
        assert_eq!(
            world.round_trip(&client, publish_with_id(1, "m", "a")),
            ["ack 1 Duplicate"]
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
    assert_eq!(world.budget.hub_state().used(), 10 * MESSAGE_ID_BYTES);
    assert!(world.hub.has_lasting_state(START.plus_ms(59_999)));
    assert!(!world.hub.has_lasting_state(START.plus_ms(60_000)));
    world.wait_ms(65_000);
    world.commit_all();
    assert_eq!(
        (
            world.hub.message_id_count(),
            world.budget.hub_state().used()
        ),
        (0, 0)
    );
    assert_eq!(world.hub.take_stats().message_ids_evicted_early, 0);
    world.wait_ms(60_000);
    assert!(world.appends.is_empty() && world.hub.is_idle());
}

#[test]
fn new_rules_move_the_sweep_forward_or_cancel_it() {
    let without_ids = Rules {
        message_ids: None,
        ..Rules::default()
    };
    for rules in [id_rules(2, 1_000), without_ids] {
        let mut world = World::with_rules(id_rules(300, 1_000));
        world.execute(send_with_id("m")).unwrap();
        world.configure(rules);
        world.wait_ms(7_000);
        world.commit_all();
        assert_eq!(world.hub.message_id_count(), 0);
        assert_eq!(world.hub.poll_timeout(), None);
    }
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
fn ids_survive_a_change_of_limits_but_not_being_turned_off() {
    let mut world = World::with_rules(id_rules(60, 1_000));
    world.execute(send_with_id("m")).unwrap();
    world.configure(id_rules(120, 2_000));
    assert_eq!(
        world.execute(send_with_id("m")),
        Ok(CommandOutcome::Duplicate)
    );
    world.configure(Rules {
        message_ids: None,
        ..Rules::default()
    });
    assert_eq!(world.budget.hub_state().used(), 0);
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
    world
        .execute(send_with(to_group("h"), "a", &[(MESSAGE_ID_KEY, "m")]))
        .unwrap();
    // Alice and the application are the largest holders.
    let capacity = world.budget.hub_state().capacity();
    let fillers = [
        world.fill_hub_state(Principal::APPLICATION, capacity / 2),
        world.fill_hub_state(Principal::ANONYMOUS, capacity - MESSAGE_ID_BYTES),
    ];
    assert_eq!(
        world.round_trip(&alice, publish_with_id(1, "m", "a")),
        ["ack 1"]
    );
    assert_eq!(
        world.execute(send_with(to_group("h"), "a", &[(MESSAGE_ID_KEY, "m")])),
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
    drop(fillers);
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
    let _filler = world.fill_hub_state(Principal::APPLICATION, world.budget.hub_state().capacity());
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
    for n in 0..=100_000 {
        let holder = Principal::APPLICATION;
        ids.insert(digest(n), holder, &rules, Offset(1_000 * n), Time(2 * n));
    }
    assert_eq!(ids.find(digest(0).id, &rules, Time(200_000)), None);
    assert_eq!(
        ids.find(digest(1).id, &rules, Time(200_000)),
        Some(digest(1))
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
        world.execute(send(&[(MESSAGE_ID_KEY, "m"), ("Z", "1"), ("a", "2")])),
        Ok(CommandOutcome::Executed)
    );
    assert_eq!(
        world.execute(send(&[(MESSAGE_ID_KEY, "m"), ("z", "1"), ("a", "2")])),
        Ok(CommandOutcome::Duplicate)
    );
}

/// Returns `publish_with_id` for another group.
fn publish_to(name: &str, ack_id: u64, id: &str, text: &str) -> Upstream {
    let mut request = publish_with_id(ack_id, id, text);
    if let Upstream::SendToGroup { group: to, .. } = &mut request {
        *to = group(name);
    }
    request
}

fn start_epoch(world: &mut World, name: &str) -> Option<ProducerEpoch> {
    let name_hash = ProducerName::new(name).unwrap().to_hash();
    let result = world.execute(Action::Append(Body::Producer(Producer {
        name_hash,
        is_removed: false,
    })));
    let Ok(CommandOutcome::NewEpoch { serial, .. }) = result else {
        panic!("{result:?}")
    };
    Some(ProducerEpoch { name_hash, serial })
}

#[test]
fn ids_need_no_rules_and_no_other_key_has_one() {
    let mut world = World::new();
    let send = |metadata| send_with(to_group("g"), "a", metadata);
    let executed = Ok(CommandOutcome::Executed);
    let duplicate = Ok(CommandOutcome::Duplicate);
    assert_eq!(world.execute(send(&[(MESSAGE_ID_KEY, "m")])), executed);
    assert_eq!(world.execute(send(&[(MESSAGE_ID_KEY, "m")])), duplicate);
    assert_eq!(world.execute(send(&[("id", "m")])), executed);
    world.configure(id_rules(300, 100_000));
    assert_eq!(world.execute(send(&[(MESSAGE_ID_KEY, "m")])), duplicate);
}

#[test]
fn each_owner_has_its_own_ids_in_every_session_and_after_a_restart() {
    let (mut world, _) = world_with(60, 1_000);
    for (round, ack) in ["ack 1", "ack 1 Duplicate"].into_iter().enumerate() {
        let producer = start_epoch(&mut world, "ann");
        let sessions = [
            ("ann", Some("ann"), None, "g"),
            ("ben", Some("ben"), None, "g"),
            ("producer", Some("ann"), producer, "g"),
            ("anonymous", None, None, "g"),
            ("elsewhere", None, None, "h"),
        ];
        for (owner, user, producer, name) in sessions {
            let id = format!("{owner}-{round}");
            let session = match user {
                Some(user) => new_session_with_user(&id, Subprotocol::JsonReliable, user),
                None => new_session(&id),
            };
            let client = world.open_with(NewSession {
                producer,
                ..session
            });
            let answers = world.round_trip(&client, publish_to(name, 1, "m", owner));
            assert_eq!(answers, ["connected", ack], "{owner}");
        }
        world.execute(send_with_id("m")).unwrap();
        world.restart_from_checkpoint();
    }
    assert_eq!(
        world.outbox_of("bob"),
        ["ann", "ben", "producer", "anonymous", "a"]
    );
}

#[test]
fn a_user_owns_an_id_in_all_groups_and_a_producer_on_both_routes() {
    let (mut world, _) = world_with(60, 1_000);
    let ann = world.open_as("ann", "ann");
    world.round_trip(&ann, publish_with_id(1, "m", "a"));
    assert_eq!(
        world.round_trip(&ann, publish_to("h", 2, "m", "a")),
        ["ack 2 PayloadMismatch"]
    );
    let producer = start_epoch(&mut world, "feed");
    let feed = world.open_with(NewSession {
        producer,
        ..new_session("feed")
    });
    world.round_trip(&feed, publish_with_id(1, "m", "a"));
    assert_eq!(
        world.execute_with(send_with_id("m"), None, producer),
        Ok(CommandOutcome::Duplicate)
    );
    let other = start_epoch(&mut world, "other");
    assert_eq!(
        world.execute_with(send_with_id("m"), None, other),
        Ok(CommandOutcome::Executed)
    );
}

#[test]
fn a_flood_evicts_only_its_own_oldest_ids_and_the_same_ones_after_a_restore() {
    let ids_of = |world: &World| -> Vec<RememberedRequest> {
        let pages = world.hub.state.message_ids.pages();
        pages.iter().map(|(_, entry)| *entry).collect()
    };
    let [mut replayed, mut restored] = [(); 2].map(|()| world_with(60, 40).0);
    for round in 0..4 {
        for world in [&mut replayed, &mut restored] {
            let ann = world.open_as(&format!("ann-{round}"), "ann");
            let mallory = world.open_as(&format!("mallory-{round}"), "mallory");
            for number in 0..=round {
                world.round_trip(&ann, publish_with_id(number, &number.to_string(), "ann"));
                world.execute(send_with_id(&number.to_string())).unwrap();
            }
            let flood = |ack_id, number| publish_to("h", ack_id, &format!("{round}-{number}"), "");
            for number in 0..100 {
                world.round_trip(&mallory, flood(number, number));
                assert!(world.hub.message_id_count() <= 40);
            }
            assert_eq!(
                world.round_trip(&mallory, flood(100, 80)),
                ["ack 100 Duplicate"]
            );
            assert_eq!(world.round_trip(&mallory, flood(101, 50)), ["ack 101"]);
            assert_eq!(world.outbox_of("bob").len() as u64, 2 * (round + 1));
        }
        replayed.restart();
        restored.restart_from_checkpoint();
        assert_eq!(ids_of(&replayed), ids_of(&restored));
        assert_eq!(
            restored.budget.hub_state().used(),
            restored.hub.message_id_count() * MESSAGE_ID_BYTES
        );
    }
}

#[test]
fn at_the_count_limit_a_small_publisher_keeps_its_id_although_that_is_the_oldest() {
    let (mut world, _) = world_with(60, 8);
    let ann = world.open_as("ann-1", "ann");
    world.round_trip(&ann, publish_with_id(1, "first", "a"));
    for number in 0..7 {
        world.execute(send_with_id(&number.to_string())).unwrap();
    }
    world.round_trip(&ann, publish_with_id(2, "second", "a"));
    // An eighth of nine ids, rounded up, is evicted at once.
    assert_eq!(world.hub.message_id_count(), 7);
    let repeat = publish_with_id(3, "first", "a");
    assert_eq!(world.round_trip(&ann, repeat), ["ack 3 Duplicate"]);
}

#[test]
fn a_transaction_takes_effect_without_its_known_and_repeated_messages() {
    let (mut world, alice) = world_with(60, 1_000);
    world.round_trip(&alice, publish_with_id(1, "m", "a"));
    let messages = [("m", "a"), ("n", "b"), ("", "c"), ("n", "b"), ("", "c")];
    assert_eq!(
        world.round_trip(&alice, transaction_with_ids(2, &messages)),
        ["ack 2"]
    );
    assert_eq!(
        world.round_trip(&alice, publish_with_id(3, "n", "b")),
        ["ack 3 Duplicate"]
    );
    assert_eq!(world.outbox_of("bob"), ["a", "b", "c", "c"]);
    assert_eq!(world.hub.audit_hub().published, 4);
    assert_eq!(audit_of(&world.hub).imbalance, 0);
}

#[test]
fn a_transaction_whose_messages_are_all_known_still_acknowledges_its_input() {
    let (mut world, alice) = world_with(60, 1_000);
    world.round_trip(&alice, publish_with_id(1, "m", "a"));
    let worker = world.open_in("worker", &["in"]);
    world.send_from_app(to_group("in"), "input");
    assert_eq!(world.read_frames(&worker), ["1 input"]);
    let mut request = transaction_with_ids(1, &[("m", "a")]);
    if let Upstream::Transaction { sequence_id, .. } = &mut request {
        *sequence_id = Some(1);
    }
    assert_eq!(world.round_trip(&worker, request), ["ack 1"]);
    assert_eq!(world.outbox_of("worker"), NOTHING);
    assert_eq!(world.outbox_of("bob"), ["a"]);
}

#[test]
fn a_mismatch_refuses_the_whole_transaction_and_uses_none_of_its_ids() {
    let (mut world, alice) = world_with(60, 1_000);
    world.round_trip(&alice, publish_with_id(1, "m", "a"));
    let carol = world.open("carol");
    for messages in [[("n", "b"), ("m", "other")], [("n", "b"), ("n", "other")]] {
        assert_eq!(
            world.round_trip(&carol, transaction_with_ids(1, &messages)),
            ["ack 1 PayloadMismatch"]
        );
    }
    world.round_trip(&alice, publish_with_id(2, "n", "c"));
    assert_eq!(world.outbox_of("bob"), ["a", "c"]);
}

#[test]
fn the_fold_decides_between_transactions_in_flight_on_two_gateways() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(A, "alice");
    let bob = cluster.open(B, "bob");
    cluster[A].send(&alice, [transaction_with_ids(1, &[("m", "a"), ("n", "b")])]);
    cluster[B].send(
        &bob,
        [
            transaction_with_ids(1, &[("n", "b"), ("o", "c")]),
            transaction_with_ids(2, &[("p", "d"), ("m", "other")]),
        ],
    );
    cluster.commit_all();
    assert_eq!(
        cluster[B].read_frames(&bob),
        ["1 a", "2 b", "3 c", "ack 1", "ack 2 PayloadMismatch"]
    );
    assert_eq!(cluster[A].outbox_of("bob"), ["a", "b", "c"]);
    assert_eq!(cluster[A].hub.message_id_count(), 3);
}

#[test]
fn the_ids_in_a_transaction_of_the_application_are_checked_too() {
    let (mut world, _) = world_with(60, 1_000);
    let transact = |messages: &[(&str, &str)]| {
        let items = messages.iter().map(|(id, text)| TransactionItem {
            message: Sent {
                selection: to_group("g"),
                ttl_seconds: 0,
                payload: text_payload(text),
                metadata: Metadata::new([(MESSAGE_ID_KEY, *id)]).unwrap(),
                is_job_despite_exclusions: false,
                is_latest: false,
            },
            no_echo: false,
        });
        Action::transact(items.collect(), Vec::new())
    };
    world.execute(send_with_id("m")).unwrap();
    assert_eq!(
        world.execute(transact(&[("n", "b"), ("m", "other")])),
        Err(CommandError::MessageIdConflict)
    );
    for _ in 0..2 {
        assert_eq!(
            world.execute(transact(&[("m", "a"), ("n", "c")])),
            Ok(CommandOutcome::Executed)
        );
    }
    assert_eq!(world.outbox_of("bob"), ["a", "c"]);

    // A store that refuses the record matters only to a transaction with something new.
    for (second, expected) in [
        (("n", "c"), Ok(CommandOutcome::Duplicate)),
        (("o", "d"), Err(CommandError::Unavailable)),
    ] {
        let command = world.command(transact(&[("m", "a"), second]));
        world.fail(crate::log::FailureCertainty::Definite);
        assert_eq!(world.command_results[&command], expected);
    }
}

#[test]
fn a_restored_outbox_finds_the_message_behind_one_that_was_left_out() {
    let (mut world, alice) = world_with(60, 1_000);
    world.round_trip(&alice, publish_with_id(1, "m", "a"));
    world.round_trip(&alice, transaction_with_ids(2, &[("m", "a"), ("n", "b")]));
    let offset = Offset(world.log.len() as u64 - 1);
    let bob = &world.hub.sessions[world.hub.sessions.by_connection_id()["bob"]];
    let message_ref = bob.to_checkpoint(0).unacknowledged[1].first;
    let record = &world.log[offset.0 as usize];
    let source = MessageSource::published_by(&record.body).unwrap();
    let (message, _) = source.message(message_ref.part, record.time).unwrap();
    assert_eq!(
        (message_ref.offset, message.payload),
        (offset, text_payload("b"))
    );
    for restart in [World::restart_from_checkpoint, World::restart] {
        restart(&mut world);
        assert_eq!(world.outbox_of("bob"), ["a", "b"]);
    }
}
