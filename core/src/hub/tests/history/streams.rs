//! History keeps a stream whole or not at all, and a rewind joins its text parts.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::hub::HISTORY_MESSAGE_BYTES;
use crate::hub::tests::streams::appends::{last_parts, named, parts};
use crate::hub::tests::streams::{end, exchange, part, start, start_with};
use crate::log::{Body, HistoryRecord, Time};
use crate::wire::PayloadKind;
use crate::wire::limits::JOINED_BYTES_MAX;

impl World {
    /// Appends each word of `texts` to the application's stream `s`.
    fn stream(&mut self, from: u64, texts: &str) {
        self.append(&parts(from, texts)).unwrap();
    }

    /// Returns the messages that a new session gets for this rewind of `g`, which must be complete.
    #[track_caller]
    fn rewound(&mut self, start: impl ToString) -> Vec<String> {
        let mut frames = self.try_rewind("g", start);
        let ack = frames.remove(0);
        assert!(ack.ends_with(&format!("+{}", frames.len())), "{ack}");
        frames
    }
}

#[test]
fn a_new_session_in_mid_answer_gets_the_text_so_far_and_then_the_live_parts() {
    let mut world = hub(keep(1));
    let alice = world.open("alice");
    exchange(
        &mut world,
        &alice,
        [start("s"), part("s", 1, "a"), part("s", 2, "b")],
    );
    world.round_trip(&alice, part("s", 3, "c"));
    let bob = world.open("bob");
    world.send(&bob, [rewind(1, "g", 1)]);
    exchange(&mut world, &alice, [part("s", 4, "d"), end("s")]);
    assert_eq!(
        world.read_frames(&bob),
        ["ack 1 @7 +1", "1 s#1-3 abc@5", "2 s#4 d@8", "3 s#5 end@9"]
    );
    assert_eq!(
        world.round_trip(&bob, rewind(2, "g", 1)),
        ["ack 2 @10 +2 after 3", "4 s#1-4 abcd@8", "5 s#5 end@9"]
    );
    assert_eq!(audit_of(&world.hub).imbalance, 0);
}

#[test]
fn a_count_reaches_back_to_an_open_stream_or_is_incomplete() {
    let mut world = hub(keep(3));
    world.stream(1, "do not");
    world.say("g", "x");
    world.say("g", "y");
    assert_eq!(world.rewound(1).len(), 3);
    assert!(world.rewound(0).is_empty());
    world.say("g", "z");
    let frames = world.try_rewind("g", 3);
    assert_eq!(frames.len(), 4);
    assert!(!frames[0].ends_with("+3"), "incomplete: {frames:?}");
}

#[test]
fn a_stream_counts_as_one_message_and_is_pruned_whole() {
    let mut world = hub(keep(3));
    world.say("g", "before");
    world.append(&last_parts(1, "a b c d")).unwrap();
    world.say("g", "after");
    let answer = ["1 s#1-4 abcd@4", "2 s#5 end@5", "3 after@6"];
    assert_eq!(world.rewound(1), ["1 after@6"]);
    assert_eq!(world.rewound(2), answer);
    assert_eq!(world.rewound(3).len(), 4);
    world.say("g", "x");
    assert_eq!(world.rewound(5)[..3], answer);
    world.say("g", "y");
    assert_eq!(world.kept("g"), "after x y");
}

#[test]
fn a_count_or_a_time_reaches_back_to_the_first_part_and_only_neighbours_are_joined() {
    let mut world = hub(keep(10));
    world.say("g", "old");
    world.stream(1, "a");
    world.say("g-other", "elsewhere");
    world.stream(2, "b");
    world.say("g", "x");
    world.wait_ms(10_000);
    let mut request = parts(3, "c d 5 f");
    request.parts[2].kind = PayloadKind::Json;
    world.append(&request).unwrap();
    let expected = [
        "1 s#1-2 ab@6",
        "2 x@7",
        "3 s#3-4 cd@8",
        "4 s#5 5@8",
        "5 s#6 f@8",
    ];
    assert_eq!(world.rewound(1), expected);
    assert_eq!(world.rewound("5s"), expected);
}

#[test]
fn a_count_includes_an_older_stream_only_while_that_is_open() {
    let mut world = hub(keep(10));
    world.stream(1, "a");
    world.say("g", "x");
    assert_eq!(world.rewound(1), ["1 s#1 a@3", "2 x@4"]);
    assert_eq!(world.rewound(0), NOTHING);
    world.append(&last_parts(2, "")).unwrap();
    world.say("g", "y");
    assert_eq!(world.rewound(1), ["1 y@10"]);
}

#[test]
fn a_stream_whose_first_part_is_past_its_time_to_live_is_left_out() {
    let mut world = hub(keep(10));
    world.say("g", "x");
    let alice = world.open("alice");
    let start = start_with("s", None, |options| options.ttl_seconds = 2);
    exchange(&mut world, &alice, [start, part("s", 1, "a")]);
    world.wait_ms(2_000);
    exchange(&mut world, &alice, [part("s", 2, "b"), end("s")]);
    assert_eq!(world.rewound(1), ["1 x@2"]);
}

#[test]
fn two_streams_with_one_id_are_not_joined() {
    let mut world = hub(keep(10));
    let alice = world.open("alice");
    exchange(&mut world, &alice, [start("s"), part("s", 1, "x")]);
    world.stream(1, "a");
    world.round_trip(&alice, part("s", 2, "y"));
    assert_eq!(world.rewound(1), ["1 s#1 x@4", "2 s#1 a@6", "3 s#2 y@7"]);
}

#[test]
fn a_position_within_a_stream_continues_exactly_there() {
    let mut world = hub(keep(1));
    world.stream(1, "a b c");
    world.stream(4, "d e");
    assert_eq!(world.rewound(at(3)), ["1 s#4-5 de@4"]);
    assert_eq!(
        world.rewound(Rewind::AfterMessage(at(3), 0)),
        ["1 s#2-5 bcde@4"]
    );
    assert_eq!(world.rewound(Rewind::AfterMessage(at(4), 0)), ["1 s#5 e@4"]);
    assert_eq!(world.rewound(Rewind::AfterMessage(at(4), 1)), NOTHING);
    assert_eq!(world.rewound(at(2)), ["1 s#1-5 abcde@4"]);
}

#[test]
fn a_joined_message_has_at_most_one_mib() {
    let mut world = hub(keep(1));
    let half = "x".repeat(JOINED_BYTES_MAX / 2);
    world.stream(1, &format!("{half} {half} a b"));
    let alice = world.open("alice");
    world.send(&alice, [rewind(1, "g", 1)]);
    world.commit_all();
    let lengths: Vec<_> = world.outbox_of("alice").iter().map(String::len).collect();
    assert_eq!(lengths, [JOINED_BYTES_MAX, 2]);
}

#[test]
fn an_answer_of_20_000_parts_is_one_message() {
    let mut world = hub(keep(1));
    let words: Vec<_> = (0..20_000).map(|number| format!("{number},")).collect();
    world.append(&last_parts(1, &words.join(" "))).unwrap();
    let last = world.log.len() - 1;
    let joined = format!("1 s#1-20000 {}@{}", words.concat(), last - 1);
    assert_eq!(world.rewound(1), [joined, format!("2 s#20001 end@{last}")]);
}

#[test]
fn a_rewind_that_does_not_fit_leaves_out_the_whole_stream() {
    let mut config = settings();
    config.outbox.messages_max = 4;
    let mut world = World::with_config(config, usize::MAX).with_history(keep(10));
    world.stream(1, "a");
    world.say("g", "x");
    world.stream(2, "b");
    let alice = world.open("alice");
    assert_eq!(
        world.round_trip(&alice, rewind(1, "g", 5)),
        ["ack 1 @7 +1 incomplete", "1 x@4"]
    );
    assert_eq!(world.rewind_outcome("g", 5), "1 incomplete");
    assert_eq!(world.rewind_outcome("g", at(1)), "ack 1 BadRequest");
}

#[test]
fn a_pruned_stream_leaves_a_hole_that_its_later_parts_widen() {
    let mut world = hub(keep(2));
    world.stream(1, "a");
    world.say("g", "x");
    world.stream(2, "b");
    world.say("g", "y");
    assert_eq!(world.try_rewind("g", at(4)), ["ack 1 Compacted @5"]);
    assert_eq!(world.rewound(at(5)), ["1 y@6"]);
    assert_eq!(
        world.rewind_outcome("g", 2),
        "2 incomplete",
        "live parts will follow"
    );
    world.append(&last_parts(3, "c")).unwrap();
    let last_part = world.log.len() as u64 - 1;
    world.restart_from_checkpoint();
    assert_eq!(world.rewound(2), ["1 x@4", "2 y@6"]);
    assert_eq!(world.rewind_outcome("g", "1h"), "2 incomplete");
    world.say("g", "z");
    assert_eq!(
        world.try_rewind("g", at(6)),
        [format!("ack 1 Compacted @{last_part}")]
    );
}

#[test]
fn a_stream_expires_with_its_first_part_also_before_a_record_prunes_it() {
    let mut world = hub(keep(10));
    world.stream(1, "a");
    world.wait_ms(20_000);
    world.say("g", "x");
    world.stream(2, "b");
    world.now = world.now.plus_seconds(10);
    assert_eq!(world.hub.history_size().messages, 3);
    assert_eq!(world.kept("g"), "x");
    assert_eq!(
        world.hub.history(&group("g"), world.now).unwrap().pruned(),
        Offset(5)
    );
    world.stream(3, "c");
    assert_eq!(world.hub.history_size().messages, 1);
    assert_eq!(world.rewind_outcome("g", "20s"), "1 incomplete");
}

#[test]
fn a_stream_that_outgrows_the_byte_limit_is_dropped_whole_and_missed() {
    let mut world = hub(Rules {
        history_bytes_max: 3 * 301,
        ..keep(10)
    });
    world.stream(1, "a b c");
    assert_eq!(world.rewound(1), ["1 s#1-3 abc@3"]);
    for number in [4, 5] {
        world.stream(number, "d");
        assert_eq!(world.hub.history_size().messages, 0);
        assert_eq!(world.rewind_outcome("g", 1), "0 incomplete");
    }
}

#[test]
fn pruning_streams_takes_no_walk_over_the_buffer_for_each() {
    const STREAMS: usize = 100;
    const LONG_PARTS: u64 = 5_000;
    for are_ended in [false, true] {
        let mut world = hub(keep(STREAMS as u32 + 1));
        let names = || (0..STREAMS).map(|number| format!("t{number}"));
        for name in names() {
            world.append(&named(&name, parts(1, "a"))).unwrap();
        }
        for from in (1..=LONG_PARTS).step_by(100) {
            world.stream(from, &"x ".repeat(100));
        }
        for name in names().filter(|_| are_ended) {
            world.append(&named(&name, last_parts(2, "b"))).unwrap();
        }

        let mut steps = 0;
        for _ in 0..STREAMS {
            world.command(send_action(to_group("g"), "y"));
            steps += world.steps_of_next_append();
            world.commit_all();
        }
        assert!(steps < 10 * LONG_PARTS as usize, "{steps}");
        let expected = "x ".repeat(LONG_PARTS as usize) + &"y ".repeat(STREAMS);
        assert!(world.kept("g") == expected.trim_end());
    }
}

#[test]
fn the_end_of_an_evicted_stream_does_not_make_a_count_complete() {
    let mut world = hub(Rules {
        history_bytes_max: 3 * 301,
        ..keep(10)
    });
    world.stream(1, "a b c");
    world.say("g", "x");
    world.append(&last_parts(4, "")).unwrap();
    assert_eq!(world.rewind_outcome("g", 2), "1 incomplete");
    assert_eq!(
        world.rewind_outcome("g", 1),
        "1 incomplete",
        "the stream ended last, so a count of 1 asks for it"
    );
    world.say("g", "y");
    assert_eq!(world.rewind_outcome("g", 1), "1");
}

#[test]
fn the_end_of_an_evicted_stream_does_not_make_a_forgotten_group_complete() {
    let mut world = hub(keep(10));
    world.stream(1, "a");
    let cut = Body::History(HistoryRecord::HistoryCut(0));
    world.execute(Action::Append(cut)).unwrap();
    world.append(&last_parts(2, "")).unwrap();
    assert_eq!(world.rewind_outcome("g", 1), "0 incomplete");
}

#[test]
fn a_stream_that_began_before_its_rule_or_a_deletion_is_not_kept() {
    let mut world = hub(Rules::default());
    world.stream(1, "a");
    world.configure(keep(10));
    world.stream(2, "b");
    assert_eq!(world.kept("g"), "");
    world.append(&named("t", parts(1, "a"))).unwrap();
    let deleted = HistoryRecord::HistoryDeleted(group("g"));
    world
        .execute(Action::Append(Body::History(deleted)))
        .unwrap();
    world.say("g", "x");
    world.append(&named("t", parts(2, "b"))).unwrap();
    assert_eq!(world.kept("g"), "x");
}

#[derive(Debug, Clone)]
enum Step {
    Say,
    /// Appends parts to one of three streams. With the flag, ends it.
    Append(usize, usize, bool),
    Wait(u64),
    Restore,
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => Just(Step::Say),
        14 => (0..3_usize, 0..3_usize, prop::bool::weighted(0.3))
            .prop_map(|(slot, count, is_last)| Step::Append(slot, count, is_last)),
        3 => (0..6_000_u64).prop_map(Step::Wait),
        1 => Just(Step::Restore),
    ]
}

/// A message or a stream in the naive model, which is a list of them in the order of their first messages.
struct Unit {
    name: String,
    time: Time,
    offsets: Vec<u64>,
    bytes: usize,
    is_kept: bool,
}

/// Adds the `count` messages of the log's last record, with `bytes` of payload, to the unit `name`.
fn add_to(units: &mut Vec<Unit>, world: &World, name: &str, count: usize, bytes: usize) {
    if count > 0 && units.iter().all(|unit| unit.name != name) {
        units.push(Unit {
            name: name.to_owned(),
            time: world.now,
            offsets: Vec::new(),
            bytes: 0,
            is_kept: true,
        });
    }
    if let Some(unit) = units.iter_mut().find(|unit| unit.name == name) {
        unit.offsets.extend(vec![world.log.len() as u64 - 1; count]);
        unit.bytes += bytes + count * HISTORY_MESSAGE_BYTES;
    }
    let rules = world.hub.state.rules.current();
    let rule = &rules.history[0];
    let mut kept_bytes = 0;
    let newest_first = units.iter_mut().rev().filter(|unit| unit.is_kept);
    for (unit, newer) in newest_first.zip(0..) {
        kept_bytes += unit.bytes as u64;
        unit.is_kept = newer < rule.messages_max
            && unit.time.plus_seconds(rule.seconds.into()) > world.hub.time()
            && kept_bytes <= rules.history_bytes_max;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn interleaved_streams_are_kept_as_a_naive_list_keeps_them(
        messages_max in 1..6_u32,
        history_bytes_max in 600..6_000_u64,
        steps in vec(any_step(), 1..80),
    ) {
        let mut world = hub(Rules { history_bytes_max, ..rules([rule("g", messages_max, 8)]) });
        let mut units = Vec::new();
        let mut streams = [None, None, None];
        for (step, index) in steps.into_iter().zip(0..) {
            match step {
                Step::Say => {
                    world.say("g", "x");
                    add_to(&mut units, &world, &format!("m{index}"), 1, 1);
                }
                Step::Append(slot, count, is_last) => {
                    let (id, from) = streams[slot].take().unwrap_or((format!("s{index}"), 1));
                    let mut request = named(&id, parts(from, &"p ".repeat(count)));
                    request.idle_timeout_ms = Some(3_600_000);
                    let next = world.append(&request).unwrap();
                    add_to(&mut units, &world, &id, count, count);
                    if is_last {
                        world.append(&named(&id, last_parts(next, ""))).unwrap();
                        add_to(&mut units, &world, &id, 1, 0);
                    } else {
                        streams[slot] = Some((id, next));
                    }
                }
                Step::Wait(ms) => world.now = world.now.plus_ms(ms),
                Step::Restore => {
                    world.restart_from_checkpoint();
                    add_to(&mut units, &world, "", 0, 0);
                }
            }
            let offsets = |is_kept| {
                let units = units.iter().filter(|unit| unit.is_kept == is_kept);
                let mut offsets: Vec<_> = units.flat_map(|unit| unit.offsets.clone()).collect();
                offsets.sort_unstable();
                offsets
            };
            let view = world.hub.history(&group("g"), Time(0)).unwrap();
            let kept: Vec<_> = view.messages().map(|kept| kept.message_ref.offset.0).collect();
            prop_assert_eq!(world.hub.history_size().messages, kept.len());
            prop_assert_eq!(kept, offsets(true));
            prop_assert_eq!(view.pruned().0, offsets(false).pop().unwrap_or(0));
        }
        let before = world.hub.state.history.digest();
        world.start();
        world.apply();
        prop_assert_eq!(world.hub.state.history.digest(), before, "a replay gives the same buffers");
    }
}
