//! The forms, limits and outcomes of a rewind on one gateway.

use std::sync::Arc;

use super::*;
use crate::hub::tests::harness::settings;
use crate::hub::{CommandError, HubConfig, Input};
use crate::log::{FailureCertainty, LogRetention, MESSAGE_ID_KEY, RewindError, Sent};
use crate::session::{OutboxLimits, RateLimits};
use crate::wire::{Metadata, RewindOutcome, Subprotocol};

fn with_outbox(messages_max: usize, bytes_max: usize, rules: Rules) -> World {
    let config = HubConfig {
        outbox: OutboxLimits {
            messages_max,
            bytes_max,
        },
        ..settings()
    };
    World::with_config(config, usize::MAX).with_history(rules)
}

fn positioned(
    offset: u64,
    rewound: Option<u32>,
    is_duplicate: bool,
) -> Result<CommandOutcome, CommandError> {
    let rewind = rewound.map(|rewound| RewindOutcome {
        rewound,
        is_complete: true,
        after: None,
    });
    Ok(CommandOutcome::Positioned {
        position: at(offset),
        rewind,
        is_duplicate,
    })
}

#[test]
fn the_ack_comes_first_then_the_last_messages_then_live_ones() {
    let mut world = hub(keep(10));
    world.say("g", "a b c");
    let alice = world.open("alice");
    world.send(&alice, [rewind(1, "g", 2), publish(2, "g", "d")]);
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["ack 1 @6 +2", "1 b@3", "2 c@4", "3 d@7", "ack 2 @7"]
    );
    assert_eq!(audit_of(&world.hub).imbalance, 0);
    let stats = world.hub.take_stats();
    assert_eq!(
        (
            stats.rewinds,
            stats.rewound_messages,
            stats.rewinds_incomplete
        ),
        (1, 2, 0)
    );
}

#[test]
fn a_writer_that_runs_during_the_join_sends_nothing_before_the_ack() {
    let mut world = hub(keep(10));
    let alice = world.open_in("alice", &["other"]);
    world.say("other", "before");
    alice.attachment.outbox.lock().hold_messages();
    world.say("other", "held");
    assert_eq!(world.read_frames(&alice), ["1 before"]);
    assert_eq!(world.round_trip(&alice, leave(1, "x")), ["ack 1"]);
    assert!(
        alice.attachment.outbox.lock().end_hold().is_some(),
        "the writer is woken"
    );
    assert_eq!(world.read_frames(&alice), ["2 held"]);
}

#[test]
fn a_time_counts_back_from_the_join() {
    let mut world = hub(keep(10));
    world.say("g", "a");
    world.wait_ms(10_000);
    world.say("g", "b");
    assert_eq!(world.try_rewind("g", "10s"), ["ack 1 @5 +1", "1 b@3"]);
    assert_eq!(world.rewind_outcome("g", "11s"), "2");
    world.wait_ms(20_000);
    assert_eq!(world.rewind_outcome("g", "30s"), "1");
    assert_eq!(
        world.rewind_outcome("g", "1m"),
        "1 incomplete",
        "the rule has pruned a wanted message"
    );
    assert_eq!(world.rewind_outcome("g", 10), "1");
}

#[test]
fn a_position_is_exclusive_and_is_compacted_once_a_later_message_is_pruned() {
    let mut world = hub(keep(2));
    world.say("g", "a");
    world.say("other", "x");
    world.say("g", "b c");
    assert_eq!(
        world.try_rewind("g", at(2)),
        ["ack 1 @7 +2", "1 b@4", "2 c@5"]
    );
    assert_eq!(world.rewind_outcome("g", at(4)), "1");
    assert_eq!(world.rewind_outcome("g", at(5)), "0");
    let alice = world.open("alice");
    assert_eq!(
        world.round_trip(&alice, rewind(1, "g", at(1))),
        ["ack 1 Compacted @3"]
    );
    world.say("g", "d");
    assert_eq!(
        world.round_trip(&alice, rewind(1, "g", at(4))).len(),
        3,
        "not joined, and the id is free"
    );
    assert_eq!(world.hub.take_stats().rewinds_compacted, 1);
}

#[test]
fn a_position_is_compacted_by_the_clock_even_if_no_record_has_pruned_it() {
    let mut world = hub(keep(10));
    let alice = world.open("alice");
    world.say("g", "a b");
    world.now = world.now.plus_seconds(30);
    assert_eq!(
        world.round_trip(&alice, rewind(1, "g", at(3))),
        ["ack 1 Compacted @4"]
    );
    assert_eq!(
        world.round_trip(&alice, rewind(1, "g", at(4))),
        ["ack 1 @5 +0"]
    );
}

#[test]
fn a_position_of_another_epoch_or_beyond_the_log_is_compacted_everywhere() {
    let mut world = hub(keep(10));
    world.say("g", "a");
    let alice = world.open("alice");
    let compacted = RewindError::Compacted(at(1));
    for position in [Position::new(LogEpoch(1 << 64), Offset(2)), at(1_000)] {
        assert_eq!(
            world.round_trip(&alice, rewind(1, "g", position)),
            ["ack 1 Compacted @1"]
        );
        let opened = world.open_rewound(new_session("bob"), &["g"], &position.to_string());
        assert_eq!(opened.err(), Some(OpenError::Rewind(compacted)));
        let added = world.execute_with(
            add("alice", "g", Some(Rewind::After(position))),
            request_key(1),
            None,
        );
        assert_eq!(added, Err(CommandError::Rewind(compacted)));
    }
    assert_eq!(world.hub.session_count(), 1);
    assert!(!world.hub.has_session_in(&Audience::Group(group("g"))));
    let own_offset = world.log.len() as u64;
    assert_eq!(
        world.round_trip(&alice, rewind(1, "g", at(own_offset))),
        ["ack 1 Compacted @1"]
    );
    world.handle(Input::SetEpoch(LogEpoch(1 << 64)));
    assert_eq!(
        world.rewind_outcome("g", Position::new(LogEpoch(1 << 64), Offset(1))),
        "1"
    );
}

#[test]
fn the_epoch_brings_what_is_kept_since_the_last_restore() {
    let mut world = hub(keep(3));
    world.say("g", "a");
    assert_eq!(world.rewind_outcome("g", Rewind::Epoch), "1");
    world.restart_after(0, Some(LogEpoch(1 << 64)));
    assert_eq!(world.rewind_outcome("g", Rewind::Epoch), "0");
    world.say("g", "b");
    world.restart_from_checkpoint();
    world.say("g", "c");
    assert_eq!(world.rewind_outcome("g", Rewind::Epoch), "2");
    world.say("g", "d e");
    assert_eq!(world.rewind_outcome("g", Rewind::Epoch), "3 incomplete");
}

#[test]
fn a_position_that_is_pruned_during_the_append_gives_an_incomplete_join() {
    let mut world = hub(keep(1));
    let alice = world.open("alice");
    world.say("g", "a");
    world.command(send_action(to_group("g"), "b"));
    world.send(&alice, [rewind(1, "g", at(2))]);
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["ack 1 @5 +1 incomplete", "1 b@4"]
    );
}

#[test]
fn a_rule_that_goes_during_the_append_gives_an_incomplete_join() {
    let mut world = hub(keep(1));
    let alice = world.open("alice");
    world.say("g", "a");
    world.command(world.hub.rules_status().configure(Rules::default()));
    world.send(&alice, [rewind(1, "g", at(2))]);
    world.commit_all();
    assert_eq!(world.read_frames(&alice), ["ack 1 @5 +0 incomplete"]);
}

#[test]
fn bad_rewinds_are_refused_without_a_record_and_leave_the_session_alive() {
    let mut world = hub(keep(10));
    let alice = world.open("alice");
    for (name, text) in [
        ("g", ""),
        ("g", "soon"),
        ("g", "7.7"),
        ("g", "1001"),
        ("other", "1"),
        ("other", "0"),
    ] {
        assert_eq!(
            world.round_trip(&alice, rewind(1, name, text)),
            ["ack 1 BadRequest"],
            "{name} {text}"
        );
    }
    assert_eq!(
        world.round_trip(&alice, rewind(1, "g", 1_000)),
        ["ack 1 @3 +0"]
    );
    assert_eq!(world.round_trip(&alice, join(2, "other")), ["ack 2"]);
}

#[test]
fn a_hub_without_history_rules_refuses_rewinds() {
    let mut world = World::with_rules(Rules::default());
    assert_eq!(world.try_rewind("g", 1), ["ack 1 BadRequest"]);
    let opened = world.open_rewound(new_session("bob"), &[], "1");
    assert_eq!(
        opened.err(),
        Some(OpenError::Rewind(RewindError::NoHistory))
    );
}

#[test]
fn at_most_a_thousand_messages_are_delivered() {
    let mut world = hub(keep(2_000));
    world.say("g", &["x"; 1_001].join(" "));
    assert_eq!(world.rewind_outcome("g", 1_000), "1000");
    assert_eq!(world.rewind_outcome("g", at(2)), "1000");
    assert_eq!(world.rewind_outcome("g", "1h"), "1000 incomplete");
    let frames = world.try_rewind("g", at(1));
    assert!(
        frames[0].ends_with("+1000 incomplete") && frames[1] == "1 x@3",
        "{:?}",
        &frames[..2]
    );
}

#[test]
fn a_rewind_takes_at_most_half_of_the_free_outbox_and_only_a_position_is_refused() {
    for mut world in [
        with_outbox(6, 1_000, keep(10)),
        with_outbox(100, 6, keep(10)),
    ] {
        world.say("g", "a b c d");
        assert_eq!(world.rewind_outcome("g", at(1)), "ack 1 BadRequest");
        assert_eq!(world.rewind_outcome("g", 3), "3");
        let alice = world.open("alice");
        assert_eq!(
            world.round_trip(&alice, rewind(1, "g", 5)),
            ["ack 1 @10 +3 incomplete", "1 b@3", "2 c@4", "3 d@5"]
        );
        assert_eq!(world.rewind_outcome("g", 4), "3 incomplete");
        assert_eq!(world.rewind_outcome("g", "1h"), "3 incomplete");
    }
}

#[test]
fn pipelined_joins_share_the_outbox() {
    let mut world = with_outbox(8, 1_000, keep(10));
    let names = ["g1", "g2", "g3", "g4"];
    names.iter().for_each(|name| world.say(name, "a b c d"));
    let alice = world.open("alice");
    world.send(
        &alice,
        names
            .iter()
            .zip(1..)
            .map(|(name, ack_id)| rewind(ack_id, name, 4)),
    );
    world.commit_all();
    let acks: Vec<_> = world
        .read_frames(&alice)
        .into_iter()
        .filter(|frame| frame.starts_with("ack"))
        .collect();
    assert_eq!(
        acks,
        [
            "ack 1 @19 +4",
            "ack 2 @20 +2 incomplete after 4",
            "ack 3 @21 +0 incomplete after 6",
            "ack 4 @22 +0 incomplete after 6"
        ]
    );
    assert!(world.ended.is_empty());
}

#[test]
fn a_session_that_starts_in_a_group_with_history_learns_its_position() {
    let mut world = hub(keep(10));
    world.say("g", "a b");
    let by_token = world.open_with(NewSession {
        groups: vec![group("g")],
        ..new_session("token")
    });
    assert_eq!(world.read_frames(&by_token), ["connected @4 +0"]);
}

#[test]
fn every_kind_of_join_may_ask_for_a_rewind() {
    let mut world = hub(keep(10));
    world.say("g", "a b");
    let by_token = world
        .open_rewound(new_session("token"), &["g"], "1")
        .unwrap();
    assert_eq!(world.read_frames(&by_token), ["connected @4 +1", "1 b@3"]);
    assert_eq!(world.hub.take_stats().redelivered, 0);
    assert_eq!(world.rewind_outcome("g", 0), "0");
    let alice = world.open("alice");
    let bob = world.open("bob");
    let mut without_ack = rewind(1, "g", 1);
    *without_ack.ack_id_mut().unwrap() = None;
    assert_eq!(world.round_trip(&alice, without_ack), ["1 b@3"]);
    let selection = Selection::unfiltered(Audience::All);
    world
        .execute(Action::Add {
            selection,
            groups: vec![group("g"), group("g")],
            rewind: Some(Rewind::Last(1)),
        })
        .unwrap();
    assert_eq!(world.read_frames(&bob), ["1 b@3"]);
    assert_eq!(world.read_frames(&alice), NOTHING);
    assert_eq!(audit_of(&world.hub).imbalance, 0);
}

#[test]
fn a_member_gets_only_a_rewind_that_its_own_new_request_asks_for() {
    let mut world = hub(keep(10));
    world.say("g", "a");
    let alice = world.open("alice");
    assert_eq!(
        world.round_trip(&alice, rewind(1, "g", 5)),
        ["ack 1 @4 +1", "1 a@2"]
    );
    assert_eq!(world.round_trip(&alice, join(2, "g")), ["ack 2 @5 +0"]);
    let added = world.execute(add("alice", "g", Some(Rewind::Last(5))));
    assert_eq!(added, positioned(6, Some(0), false));
    assert_eq!(
        world.round_trip(&alice, rewind(3, "g", 5)),
        ["ack 3 @7 +1 after 1", "2 a@2"]
    );
    assert_eq!(
        world.outbox_of("alice"),
        ["a", "a"],
        "nothing leaves the outbox"
    );
    world.restart_from_checkpoint();
    let alice = world.resume(&alice);
    assert_eq!(
        world.round_trip(&alice, rewind(3, "g", 5)),
        ["1 a@2", "2 a@2", "ack 3 Duplicate @7 +1 after 1"]
    );
    assert_eq!(audit_of(&world.hub).imbalance, 0);
}

#[test]
fn a_members_rewind_has_the_checks_of_any_other() {
    let mut world = with_outbox(6, 1_000, keep(3));
    let alice = world.open_in("alice", &["g"]);
    world.say("g", "a b c d");
    world.read_frames(&alice);
    assert_eq!(
        world.round_trip(&alice, rewind(1, "g", at(2))),
        ["ack 1 Compacted @3"]
    );
    assert_eq!(
        world.round_trip(&alice, rewind(1, "g", at(4))),
        ["ack 1 BadRequest"]
    );
    assert_eq!(
        world.round_trip(&alice, rewind(1, "g", 1)),
        ["ack 1 @7 +1 after 4", "5 d@6"]
    );
}

#[test]
fn a_rewind_of_a_group_that_had_no_messages_is_complete() {
    let mut world = hub(Rules {
        history_bytes_max: 301,
        ..keep(10)
    });
    world.say("g", "a b");
    world.say("other", "x");
    world.configure(Rules {
        history_bytes_max: 301,
        ..rules([rule("g**", 10, 30), rule("late", 10, 30)])
    });
    for start in ["5".to_owned(), "1h".to_owned(), at(0).to_string()] {
        assert_eq!(world.rewind_outcome("g-new", &start), "0", "{start}");
    }
    assert_eq!(world.rewind_outcome("g", 5), "1 incomplete");
}

#[test]
fn a_position_may_lie_within_a_transaction() {
    let mut world = hub(keep(2));
    let alice = world.open("alice");
    let messages = [("g", "a"), ("g", "b"), ("other", "x"), ("g", "c")];
    world.round_trip(&alice, transaction(1, &messages, None));
    let after = |part| Rewind::AfterMessage(at(3), part);
    assert_eq!(world.try_rewind("g", after(0))[1..], ["1 b@3", "2 c@3"]);
    assert_eq!(world.try_rewind("g", after(1))[1..], ["1 c@3"]);
    assert_eq!(world.rewind_outcome("g", after(3)), "0");
    world.say("g", "d");
    assert_eq!(world.try_rewind("g", after(0)), ["ack 1 Compacted @3"]);
    assert_eq!(world.rewind_outcome("g", after(1)), "2");
    let future = Rewind::AfterMessage(at(1_000), 0);
    assert_eq!(world.try_rewind("g", future), ["ack 1 Compacted @3"]);
}

#[test]
fn the_groups_of_a_token_are_merged_by_offset() {
    let mut world = hub(keep(2));
    for (name, text) in [
        ("g1", "a"),
        ("g2", "b"),
        ("g1", "c"),
        ("other", "x"),
        ("g2", "d"),
        ("g1", "e"),
    ] {
        world.say(name, text);
    }
    let groups = ["g2", "other", "g1"];
    let alice = world
        .open_rewound(new_session("alice"), &groups, "1h")
        .unwrap();
    assert_eq!(
        world.read_frames(&alice),
        [
            "connected @8 +4 incomplete",
            "1 b@3",
            "2 c@4",
            "3 d@6",
            "4 e@7"
        ]
    );
    let raw = world
        .open_rewound(
            new_session_with_user("raw", Subprotocol::Raw, "u"),
            &groups,
            "1",
        )
        .unwrap();
    assert_eq!(world.read_frames(&raw), ["d", "e"]);
    let mut error = |groups, text: &str| world.open_rewound(new_session("bob"), groups, text).err();
    assert_eq!(
        error(&groups, &at(1).to_string()),
        Some(OpenError::Rewind(RewindError::Compacted(at(2))))
    );
    assert_eq!(
        error(&groups[1..2], "1"),
        Some(OpenError::Rewind(RewindError::NoHistory))
    );
    assert_eq!(error(&[], "1"), None);
}

#[test]
fn expired_and_filtered_messages_are_not_rewound() {
    let mut world = hub(keep(10));
    let member = world.open_in("member", &["g"]);
    world.say("g", "a");
    let sent = |selection, ttl_seconds| {
        Action::send(Sent {
            selection,
            ttl_seconds,
            payload: text_payload("x"),
            metadata: Metadata::default(),
            is_job_despite_exclusions: false,
            is_latest: false,
        })
    };
    world.execute(sent(to_group("g"), 1)).unwrap();
    let for_some = Selection {
        excluded: vec![ConnectionId::new("nobody")],
        ..to_group("g")
    };
    assert_eq!(
        world.execute(sent(for_some, 0)),
        Ok(CommandOutcome::Executed)
    );
    assert_eq!(world.read_frames(&member), ["1 a@3", "2 x@4", "3 x@5"]);
    assert_eq!(world.rewind_outcome("g", 10), "2");
    world.wait_ms(1_000);
    assert_eq!(world.try_rewind("g", at(2)), ["ack 1 @9 +1", "1 a@3"]);
}

#[test]
fn a_record_counts_as_pruned_once_one_of_its_parts_is() {
    let mut world = hub(keep(2));
    let alice = world.open("alice");
    let frames = world.round_trip(
        &alice,
        transaction(1, &[("g", "a"), ("other", "x"), ("g", "b")], None),
    );
    assert_eq!(frames, ["ack 1 @3"]);
    assert_eq!(
        world.round_trip(&alice, transaction(2, &[("other", "x")], None)),
        ["ack 2"]
    );
    assert_eq!(
        world.try_rewind("g", at(2)),
        ["ack 1 @6 +2", "1 a@3", "2 b@3"]
    );
    world.say("g", "c");
    assert_eq!(world.try_rewind("g", at(2)), ["ack 1 Compacted @3"]);
    assert_eq!(world.rewind_outcome("g", 2), "2");
}

#[test]
fn duplicates_get_the_first_outcome_also_after_a_restore() {
    let mut world = hub(keep(10));
    world.say("g", "a");
    let alice = world.open("alice");
    let requests = || {
        [
            publish(9, "g2", "b"),
            publish(9, "g2", "b"),
            join(2, "other"),
            rewind(1, "g", 5),
        ]
    };
    world.send(&alice, requests());
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        [
            "ack 9 @4",
            "ack 9 Duplicate @4",
            "ack 2",
            "ack 1 @6 +1",
            "1 a@2"
        ]
    );
    assert_eq!(
        world.round_trip(&alice, rewind(1, "g", 6)),
        ["ack 1 PayloadMismatch"]
    );
    assert_eq!(
        world.round_trip(&alice, join(1, "g")),
        ["ack 1 PayloadMismatch"]
    );
    world.restart_from_checkpoint();
    let alice = world.resume(&alice);
    world.send(&alice, requests());
    let duplicates = [
        "1 a@2",
        "ack 9 Duplicate @4",
        "ack 9 Duplicate @4",
        "ack 2 Duplicate",
        "ack 1 Duplicate @6 +1",
    ];
    assert_eq!(world.read_frames(&alice), duplicates);
}

#[test]
fn a_duplicate_by_message_id_gets_the_position_of_the_original() {
    let mut world = hub(Rules {
        message_ids: id_rules(300, 100).message_ids,
        ..keep(10)
    });
    let alice = world.open("alice");
    world.send(
        &alice,
        [1, 2, 2].map(|ack_id| publish_with_id(ack_id, "m", "a")),
    );
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["ack 1 @3", "ack 2 Duplicate @3", "ack 2 Duplicate @3"]
    );
    world.restart_from_checkpoint();
    let alice = world.resume(&alice);
    assert_eq!(
        world.round_trip(&alice, publish_with_id(3, "m", "a")),
        ["ack 3 Duplicate @3"]
    );
    assert_eq!(
        world.round_trip(&alice, publish_with_id(4, "m", "b")),
        ["ack 4 PayloadMismatch"]
    );
}

#[test]
fn receipts_leave_with_their_ack_ids() {
    let config = HubConfig {
        ack_window_ids: 2,
        ..settings()
    };
    let mut world = World::with_config(config, usize::MAX).with_history(keep(10));
    let alice = world.open("alice");
    for (ack_id, name) in [(1, "g"), (2, "g"), (3, "g"), (4, "other")] {
        world.round_trip(&alice, publish(ack_id, name, "x"));
    }
    world.restart_from_checkpoint();
    let alice = world.resume(&alice);
    assert_eq!(
        world.round_trip(&alice, publish(3, "g", "x")),
        ["ack 3 Duplicate @5"]
    );
    assert_eq!(
        world.round_trip(&alice, publish(4, "other", "x")),
        ["ack 4 Duplicate"]
    );
    assert_eq!(world.round_trip(&alice, publish(2, "g", "x")), ["ack 2 @8"]);
}

#[test]
fn a_join_that_is_stored_twice_rewinds_once() {
    let mut world = hub(keep(10));
    world.say("g", "a");
    let alice = world.open("alice");
    world.send(&alice, [rewind(1, "g", 5)]);
    world.fail(FailureCertainty::Definite);
    assert_eq!(world.read_frames(&alice), ["ack 1 InternalServerError"]);
    world.send(&alice, [rewind(1, "g", 5)]);
    let (_, records) = world.store();
    world.log.extend(records);
    world.apply();
    assert_eq!(world.read_frames(&alice), ["ack 1 @4 +1", "1 a@2"]);
}

#[test]
fn an_ack_floor_on_an_ignored_join_is_logged_again() {
    let mut world = hub(keep(10));
    let alice = world.open_in("alice", &["other"]);
    world.say("other", "x");
    world.send(&alice, [acknowledge(1), rewind(1, "g", at(1_000))]);
    world.commit_all();
    assert_eq!(world.log[4].sequence_ack, Some(1));
    world.round_trip(&alice, leave(2, "x"));
    world.restart();
    assert_eq!(world.outbox_of("alice"), NOTHING);
}

#[test]
fn the_application_gets_positions_also_for_duplicates() {
    let mut world = hub(Rules {
        message_ids: id_rules(300, 100).message_ids,
        ..keep(10)
    });
    let payload = text_payload("a");
    let metadata = Metadata::new([(MESSAGE_ID_KEY, "1")]).unwrap();
    let send = Action::send(Sent {
        selection: to_group("g"),
        ttl_seconds: 0,
        payload,
        metadata,
        is_job_despite_exclusions: false,
        is_latest: false,
    });
    let alice = world.open("alice");
    let add = add("alice", "g", Some(Rewind::Last(5)));
    assert_eq!(
        world.execute_with(send.clone(), request_key(1), None),
        positioned(3, None, false)
    );
    assert_eq!(
        world.execute_with(add.clone(), request_key(2), None),
        positioned(4, Some(1), false)
    );
    assert_eq!(world.read_frames(&alice), ["1 a@3"]);
    world.restart_from_checkpoint();
    assert_eq!(
        world.execute_with(send.clone(), request_key(1), None),
        positioned(3, None, true)
    );
    assert_eq!(
        world.execute(send),
        positioned(3, None, true),
        "by its message id"
    );
    assert_eq!(
        world.execute_with(add.clone(), request_key(2), None),
        positioned(4, Some(1), true)
    );
    (0..63).for_each(|_| _ = world.execute(add.clone()));
    assert_eq!(
        world.execute_with(add.clone(), request_key(2), None),
        positioned(4, Some(1), true)
    );
    world.execute(add.clone()).unwrap();
    assert_eq!(
        world.execute_with(add, request_key(2), None),
        positioned(4, None, true)
    );
}

#[test]
fn a_send_has_a_position_only_if_it_can_be_read_again() {
    let mut world = hub(keep(10));
    assert_eq!(
        world.execute(send_action(to_group("other"), "x")),
        Ok(CommandOutcome::Executed)
    );
    world.configure(Rules {
        log_retention: Some(LogRetention {
            seconds: 60,
            bytes_max: 1 << 30,
        }),
        ..keep(10)
    });
    let offset = world.log.len() as u64;
    assert_eq!(
        world.execute(send_action(to_group("other"), "x")),
        positioned(offset, None, false)
    );
}

#[test]
fn each_hundred_rewound_messages_count_as_a_join() {
    let mut world = hub(keep(1_000));
    world.say("g", &["x"; 299].join(" "));
    world.handle(Input::SetRateLimits(Box::new(RateLimits {
        messages_per_second: 1,
        burst_seconds: 4,
        ..RateLimits::default()
    })));
    let alice = world.open("alice");
    assert_eq!(world.round_trip(&alice, rewind(1, "g", 1_000)).len(), 300);
    assert_eq!(world.round_trip(&alice, join(2, "a")), ["ack 2"]);
    assert_eq!(world.round_trip(&alice, join(3, "b")), NOTHING);
    world.wait_ms(1_000);
    world.commit_all();
    assert_eq!(world.read_frames(&alice), ["ack 3"]);
}

#[test]
fn sessions_share_a_rewound_message_only_while_an_outbox_holds_it() {
    let mut world = hub(keep(10));
    world.say("g", "a");
    assert_eq!(world.budget.used_bytes(), 0);
    let clients =
        ["alice", "bob"].map(|id| world.open_rewound(new_session(id), &["g"], "1").unwrap());
    let first = |client: &Client| {
        Arc::downgrade(
            client
                .attachment
                .outbox
                .lock()
                .first_unacknowledged()
                .unwrap()
                .1,
        )
    };
    let message = first(&clients[0]);
    assert!(message.ptr_eq(&first(&clients[1])));
    clients
        .iter()
        .for_each(|client| world.send(client, [acknowledge(1)]));
    assert_eq!(message.strong_count(), 0);
}

#[test]
fn adding_many_sessions_with_a_rewind_takes_several_batches() {
    let mut world = hub(keep(100));
    world.say("g", &["x"; 100].join(" "));
    let clients: Vec<_> = (0..20)
        .map(|number| world.open(&number.to_string()))
        .collect();
    world.command(Action::Add {
        selection: Selection::unfiltered(Audience::All),
        groups: vec![group("g")],
        rewind: Some(Rewind::Last(100)),
    });
    let (_, records) = world.store();
    world.hub.set_fold_steps_max(4_000);
    world.hub.handle(
        world.now,
        Input::Records(vec![(Offset(122), Arc::clone(&records[0]))]),
    );
    let served = |world: &World| {
        clients
            .iter()
            .filter(|client| world.outbox_of(client.id.as_str()).len() == 100)
            .count()
    };
    assert_eq!(served(&world), 2);
    world.handle(Input::Continue);
    assert_eq!(served(&world), 20);
}

#[test]
fn the_cache_of_rewound_messages_shrinks_while_rooms_are_read_and_abandoned() {
    let mut world = hub(keep(10));
    let cached = |world: &World| world.hub.features.history.cache.len();
    let reader = world.open("reader");
    world.say("g-open", "a b");
    world.round_trip(&reader, rewind(1, "g-open", 10));
    for number in 0..100 {
        let name = format!("g{number}");
        world.say(&name, "0 1 2 3 4 5 6 7 8 9");
        let visitor = world.open(&format!("visitor{number}"));
        world.round_trip(&visitor, rewind(1, &name, 10));
        world.close_normally(&visitor);
        assert!(cached(&world) <= 256);
    }

    // The hub is idle now. Only the reader's outbox still has rewound messages.
    world.wait_ms(10_000);
    assert_eq!(cached(&world), 2);
    world.close_normally(&reader);
    world.wait_ms(10_000);
    assert_eq!(cached(&world), 0);
}
