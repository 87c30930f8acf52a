//! The contents of history buffers, and their pruning.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::hub::LossSearch;
use crate::hub::{HISTORY_MESSAGE_BYTES, HistorySize, Input, PageError, PageReader, PageStart};
use crate::log::{self, Body, HistoryRecord, MessageRecord, PresenceRule, Time};
use crate::session::Principal;
use crate::wire::{Metadata, Payload, UserId};

const GROUPS: [&str; 5] = ["g1", "g2", "g3", "h1", "other"];
const USERS: [&str; 2] = ["ann", "bob"];

#[derive(Debug, Clone)]
enum Step {
    /// Sends as the user with this index in `USERS`, or else as the application.
    Send {
        user: usize,
        group: usize,
        bytes: usize,
    },
    Wait {
        ms: u64,
    },
    Delete {
        group: usize,
    },
    Configure(Rules),
    Restore,
}

fn any_rules() -> impl Strategy<Value = Rules> {
    (1..8_u32, 1..20_u32, 600..6_000_u64, any::<bool>()).prop_map(
        |(count, seconds, history_bytes_max, has_h)| {
            let history = [
                rule("g1", 12, 8),
                rule(if has_h { "??" } else { "g?" }, count, seconds),
            ];
            Rules {
                history_bytes_max,
                ..rules(history)
            }
        },
    )
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        30 => (0..=USERS.len(), 0..GROUPS.len(), 0..400_usize)
            .prop_map(|(user, group, bytes)| Step::Send { user, group, bytes }),
        5 => (0..4_000_u64).prop_map(|ms| Step::Wait { ms }),
        1 => (0..GROUPS.len()).prop_map(|group| Step::Delete { group }),
        1 => any_rules().prop_map(Step::Configure),
        1 => Just(Step::Restore),
    ]
}

/// A message in the naive model, which is one list of all messages that were ever sent.
#[derive(Debug)]
struct Sent {
    holder: Principal,
    group: &'static str,
    offset: u64,
    time: Time,
    bytes: usize,
    is_kept: bool,
}

/// Prunes the naive list by rule, age and count, and then by bytes.
fn prune(list: &mut [Sent], world: &World) {
    let rules = &world.hub.state.rules;
    for name in GROUPS {
        let newest_first = list
            .iter_mut()
            .rev()
            .filter(|sent| sent.group == name && sent.is_kept);
        for (sent, newer) in newest_first.zip(0..) {
            sent.is_kept = rules.history_rule(name).is_some_and(|rule| {
                newer < rule.messages_max
                    && sent.time.plus_seconds(rule.seconds.into()) > world.hub.time()
            });
        }
    }
    let limit = rules.current().history_bytes_max as usize;
    while kept_bytes(list.iter()) > limit {
        let name = group_to_prune(list, limit);
        let mut kept = list.iter_mut().filter(|sent| sent.is_kept);
        kept.find(|sent| sent.group == name).unwrap().is_kept = false;
    }
}

/// Returns the group that loses its oldest message, because the list is above `limit` bytes.
fn group_to_prune(list: &[Sent], limit: usize) -> &'static str {
    let kept = list.iter().filter(|sent| sent.is_kept);
    let (holder, holder_bytes) = largest_first(kept.clone(), |sent| sent.holder)[0];
    let mut held = kept.clone().filter(|sent| sent.holder == holder);
    let is_busy = |&(name, bytes): &(&str, usize)| {
        let is_single = kept.clone().filter(|sent| sent.group == name).count() == 1;
        bytes > if is_single { limit / 8 * 6 } else { limit / 8 }
    };
    let groups = largest_first(kept.clone(), |sent| sent.group);
    let held_groups = largest_first(held.clone(), |sent| sent.group);
    if let Some((name, bytes)) = groups.into_iter().take(8).find(is_busy)
        && bytes > holder_bytes
    {
        name
    } else if let Some((name, _)) = held_groups.into_iter().take(8).find(is_busy) {
        name
    } else if holder_bytes > limit / 8 {
        held.next().unwrap().group
    } else {
        kept.clone().next().unwrap().group
    }
}

fn kept_bytes<'a>(list: impl Iterator<Item = &'a Sent>) -> usize {
    let kept = list.filter(|sent| sent.is_kept);
    kept.map(|sent| sent.bytes + HISTORY_MESSAGE_BYTES).sum()
}

/// Returns the keys with their bytes, largest first. Only the 8 leading bits count, and the greatest key wins a tie.
fn largest_first<'a, K: Copy + Ord>(
    list: impl Iterator<Item = &'a Sent>,
    key: impl Fn(&Sent) -> K,
) -> Vec<(K, usize)> {
    let mut sums = BTreeMap::new();
    for sent in list {
        *sums.entry(key(sent)).or_default() += sent.bytes + HISTORY_MESSAGE_BYTES;
    }
    let mut sums: Vec<(K, usize)> = sums.into_iter().collect();
    sums.sort_by_key(|&(key, bytes)| {
        let ignored_bits = bytes.ilog2().saturating_sub(7);
        Reverse((bytes >> ignored_bits << ignored_bits, key))
    });
    sums
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn the_buffers_equal_a_naive_list(
        rules in any_rules(),
        steps in vec(any_step(), 1..120),
        steps_max in 1..200_usize,
    ) {
        let mut world = hub(rules);
        let mut list = Vec::new();
        for step in steps {
            world.hub.set_fold_steps_max(steps_max);
            match step {
                Step::Send { user, group, bytes } => {
                    let text = "x".repeat(bytes);
                    let holder = if let Some(user) = USERS.get(user) {
                        let client = world.open_as(&format!("c{}", world.log.len()), user);
                        prune(&mut list, &world);
                        world.round_trip(&client, publish(None, GROUPS[group], &text));
                        Principal::user(&UserId::new(user))
                    } else {
                        world.say(GROUPS[group], &text);
                        Principal::APPLICATION
                    };
                    let offset = world.log.len() as u64 - 1;
                    list.push(Sent { holder, group: GROUPS[group], offset, time: world.now, bytes, is_kept: true });
                }
                Step::Wait { ms } => world.now = world.now.plus_ms(ms),
                Step::Delete { group: index } => {
                    world.execute(Action::Append(Body::History(HistoryRecord::HistoryDeleted(group(GROUPS[index]))))).unwrap();
                    list.iter_mut().for_each(|sent| sent.is_kept &= sent.group != GROUPS[index]);
                }
                Step::Configure(rules) => world.configure(rules),
                Step::Restore => world.restart_from_checkpoint(),
            }
            prune(&mut list, &world);
            for name in GROUPS {
                let Some(view) = world.hub.history(&group(name), Time(0)) else { continue };
                let sent =
                    |is_kept| list.iter().filter(move |sent| sent.group == name && sent.is_kept == is_kept);
                let kept: Vec<_> = view.messages().map(|kept| kept.message.revision.unwrap()).collect();
                prop_assert_eq!(kept, sent(true).map(|sent| sent.offset).collect::<Vec<_>>());
                let last_lost = sent(false).next_back().map_or(0, |sent| sent.offset);
                prop_assert!(view.pruned().0 >= last_lost, "a silent gap in {}", name);
                prop_assert!(sent(true).all(|sent| sent.offset > view.first().0));
                prop_assert!(name != "g1" || last_lost == 0 || view.pruned().0 == last_lost);
            }
            let kept = || list.iter().filter(|sent| sent.is_kept);
            let HistorySize { messages, bytes, .. } = world.hub.history_size();
            prop_assert_eq!(messages, kept().count());
            prop_assert_eq!(bytes, kept().map(|sent| sent.bytes + HISTORY_MESSAGE_BYTES).sum::<usize>());
        }
        let before = world.hub.state.history.digest();
        world.start();
        world.apply();
        prop_assert_eq!(world.hub.state.history.digest(), before, "a replay gives the same buffers");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    /// With few users or few groups, one of them is above an eighth of the limit. With many of both, none is.
    #[test]
    fn a_full_history_drops_what_a_naive_list_drops(
        user_count in prop_oneof![1..4_usize, 20..40_usize],
        group_count in prop_oneof![1..4_usize, 20..40_usize],
        sends in vec((any::<usize>(), any::<usize>(), 0..400_usize), 150),
    ) {
        const LIMIT: usize = 20_000;
        let names = Vec::from_iter((0..group_count).map(|index| &*format!("g{index}").leak()));
        let mut world = hub(Rules { history_bytes_max: LIMIT as u64, ..keep(1_000) });
        let mut list = Vec::new();
        for (user, group, bytes) in sends {
            let user = format!("u{}", user % user_count);
            let group = names[group % group_count];
            let client = world.open_as(&format!("c{}", world.log.len()), &user);
            world.round_trip(&client, publish(None, group, &"x".repeat(bytes)));
            let holder = Principal::user(&UserId::new(&user));
            let offset = world.log.len() as u64 - 1;
            list.push(Sent { holder, group, offset, time: world.now, bytes, is_kept: true });
            world.close_normally(&client);
            if list.len() % 50 == 0 {
                world.restart_from_checkpoint();
            }
            while kept_bytes(list.iter()) > LIMIT {
                let name = group_to_prune(&list, LIMIT);
                let oldest = list.iter().position(|sent| sent.group == name);
                list.remove(oldest.unwrap());
            }
        }
        let mut kept = Vec::new();
        for name in names {
            let view = world.hub.history(&group(name), world.now).unwrap();
            kept.extend(view.messages().map(|kept| kept.message_ref.offset.0));
        }
        kept.sort_unstable();
        prop_assert_eq!(kept, Vec::from_iter(list.iter().map(|sent| sent.offset)));
    }
}

#[test]
fn a_flood_to_one_group_or_to_many_prunes_only_its_own_history_also_after_a_restore() {
    for group_count in [1, 40] {
        let [mut world, mut restored] = [(); 2].map(|()| {
            let mut world = hub(Rules {
                history_bytes_max: 10_000,
                ..keep(100)
            });
            let alice = world.open_as("alice", "alice");
            world.round_trip(&alice, publish(1, "g-alice", "a"));
            world.say("g-news", "b c");
            world
        });
        for round in 0..3 {
            for world in [&mut world, &mut restored] {
                let mallory = world.open_as(&format!("m{round}"), "mallory");
                for number in 0..40 {
                    let name = format!("g{}", number % group_count);
                    world.round_trip(&mallory, publish(None, &name, "x"));
                }
                assert_eq!(world.hub.history_size().messages, 10_000 / 301);
                assert_eq!([world.kept("g-alice"), world.kept("g-news")], ["a", "b c"]);
                assert_eq!(world.rewind_outcome("g-news", 5), "2");
            }
            world.restart();
            restored.restart_from_checkpoint();
            let digests = [&world, &restored].map(|world| world.hub.state.history.digest());
            assert_eq!(digests[0], digests[1]);
        }
    }
}

#[test]
fn the_largest_holder_loses_the_oldest_messages_of_its_largest_group() {
    let mut world = hub(Rules {
        history_bytes_max: 6 * 301,
        ..keep(10)
    });
    world.say("g-app", "a b");
    // Clients without a user are one holder, though each has less than the application.
    for (text, name) in [
        ("1", "g1"),
        ("2", "g2"),
        ("3", "g2"),
        ("4", "g3"),
        ("5", "g4"),
    ] {
        let client = world.open(&text.repeat(32));
        world.round_trip(&client, publish(None, name, text));
    }
    let kept = ["g-app", "g1", "g2", "g3", "g4"].map(|name| world.kept(name));
    assert_eq!(kept, ["a b", "1", "3", "4", "5"]);
}

#[test]
fn the_last_messages_are_incomplete_only_if_the_byte_limit_took_some() {
    let mut world = hub(Rules {
        history_bytes_max: 4 * 301,
        ..keep(2)
    });
    world.say("g2", "a b");
    world.say("g1", "c d e");
    assert_eq!(
        (world.rewind_outcome("g2", 5), world.rewind_outcome("g1", 5)),
        ("2".into(), "2".into())
    );
    world.say("g3", "f");
    assert_eq!(world.kept("g2"), "b");
    assert_eq!(world.hub.take_stats().history_evicted, 1);
    world.restart_from_checkpoint();
    assert_eq!(world.rewind_outcome("g2", 2), "1 incomplete");
    assert_eq!(world.rewind_outcome("g2", 1), "1");
    assert_eq!(world.rewind_outcome("g1", 5), "2");
    assert_eq!(world.rewind_outcome("g-new", 5), "0");
    world.wait_ms(30_000);
    assert_eq!(
        world.rewind_outcome("g2", 2),
        "0",
        "the message would have expired by now"
    );
}

#[test]
fn a_new_group_is_complete_although_the_hub_has_forgotten_many_others() {
    let mut world = hub(Rules {
        history_bytes_max: 2 * 301,
        ..keep(10)
    });
    // In tests, a hub keeps 8 empty buffers.
    for number in 0..100 {
        world.say(&format!("g-order{number}"), "a");
    }
    world.say("g-room", "hello");
    for _ in ["before a restart", "after it"] {
        assert_eq!(world.rewind_outcome("g-new", 5), "0");
        assert_eq!(world.rewind_outcome("g-room", 5), "1");
        for number in 0..90 {
            let outcome = world.rewind_outcome(&format!("g-order{number}"), 5);
            assert_eq!(outcome, "0 incomplete");
        }
        world.restart_from_checkpoint();
    }
}

#[test]
fn the_bytes_counted_for_a_message_cover_its_own_allocation() {
    assert!(
        crate::wire::allocation_bytes(size_of::<crate::log::HistoryMessage>())
            <= HISTORY_MESSAGE_BYTES - 64
    );
}

#[test]
fn a_message_past_its_time_to_live_does_not_hide_that_the_byte_limit_took_one() {
    let mut world = hub(Rules {
        history_bytes_max: 2 * 301,
        ..keep(10)
    });
    world.say("g", "a b");
    let Action::Append(Body::Message(MessageRecord::Sent(sent))) = send_action(to_group("g"), "c")
    else {
        unreachable!()
    };
    world
        .execute(Action::send(crate::log::Sent {
            ttl_seconds: 1,
            ..sent
        }))
        .unwrap();
    assert_eq!(world.rewind_outcome("g", 2), "2");
    world.wait_ms(1_000);
    assert_eq!(world.rewind_outcome("g", 2), "1 incomplete");
}

#[test]
fn long_names_count_against_the_byte_limit() {
    let mut world = hub(keep(10));
    world.say(&"g".repeat(128), "a");
    world.say(&"g".repeat(1_000), "a");
    assert_eq!(
        world.hub.history_size(),
        HistorySize {
            groups: 2,
            messages: 2,
            bytes: 2 * 301 + 872
        }
    );
}

#[test]
fn a_forgotten_group_keeps_its_mark_and_a_new_group_has_none() {
    let mut world = hub(keep(10));
    for number in 0..8 {
        world.say(&format!("g{number}"), "a");
        world
            .execute(Action::Append(Body::History(
                HistoryRecord::HistoryDeleted(group(&format!("g{number}"))),
            )))
            .unwrap();
    }
    let pruned = |world: &World| {
        ["g0", "g1", "g-new"].map(|name| world.hub.history(&group(name), START).unwrap().pruned().0)
    };
    assert_eq!(pruned(&world), [2, 4, 0]);
    world.say("g8", "a");
    world
        .execute(Action::Append(Body::History(
            HistoryRecord::HistoryDeleted(group("g8")),
        )))
        .unwrap();
    assert_eq!(pruned(&world), [2, 4, 0]);
    world.restart_from_checkpoint();
    world.say("g0", "b");
    assert_eq!(pruned(&world), [2, 4, 0]);
    assert_eq!(world.rewind_outcome("g0", "1h"), "1 incomplete");
}

#[test]
fn a_group_that_gets_a_rule_late_is_pruned_up_to_the_last_message_of_the_hub() {
    let mut world = hub(keep(10));
    world.say("g", "a");
    world.say("late", "x");
    world.configure(rules([rule("g**", 10, 30), rule("late", 10, 30)]));
    assert_eq!(world.try_rewind("late", at(2)), ["ack 1 Compacted @3"]);
    assert_eq!(world.rewind_outcome("late", at(3)), "0");
    assert_eq!(world.rewind_outcome("g", at(1)), "1");
}

#[test]
fn a_group_that_becomes_a_companion_loses_its_buffer() {
    let mut world = hub(keep(10));
    world.say("g!presence", "a");
    let presence = vec![PresenceRule {
        groups: "x".to_owned(),
        members_max: 10,
    }];
    world.configure(Rules {
        presence,
        ..keep(10)
    });
    assert_eq!(
        (
            world.hub.history_size().messages,
            world.budget.history().used()
        ),
        (0, 0)
    );
    world.configure(keep(10));
    // No session can join such a group, but the application can read it.
    let start = PageStart::After(at(1));
    let mut reader = PageReader::new(group("g!presence"), start, 1, LogEpoch(0), world.now);
    assert_eq!(
        world.hub.plan_page(&mut reader),
        Err(PageError::Compacted(at(2)))
    );
}

#[test]
fn ignored_records_leave_no_message() {
    let mut world = hub(Rules {
        message_ids: id_rules(300, 100).message_ids,
        ..keep(10)
    });
    let alice = world.open("alice");
    let bob = world.open("bob");
    world.send(&alice, [publish_with_id(1, "id", "a")]);
    world.send(&bob, [publish_with_id(1, "id", "a")]);
    let (_, records) = world.store();
    world.log.extend(records);
    world.commit_all();
    assert_eq!(world.kept("g"), "a");
}

#[test]
fn an_idle_hub_prunes_and_frees_its_history() {
    let mut world = hub(rules([rule("slow", 10, 3_600), rule("g", 10, 30)]));
    world.say("slow", "a");
    world.say("g", "b");
    world
        .execute(Action::Append(Body::History(
            HistoryRecord::HistoryDeleted(group("slow")),
        )))
        .unwrap();
    assert!(world.hub.has_lasting_state(world.now) && world.budget.history().used() > 301);
    world.wait_ms(35_000);
    world.commit_all();
    assert_eq!(world.record_summaries().last().unwrap(), "report");
    assert_eq!(world.hub.history_size(), HistorySize::default());
    assert!(!world.hub.has_lasting_state(world.now));
    world.wait_ms(4_000_000);
    assert!(world.appends.is_empty());
    world.start();
    assert_eq!(world.budget.history().used(), 0);
}

#[test]
fn much_pruning_takes_several_batches_before_the_next_record() {
    for rules in [
        keep(1),
        Rules::default(),
        Rules {
            history_bytes_max: 0,
            ..keep(10)
        },
        rules([rule("g**", 10, 1)]),
    ] {
        let mut world = hub(keep(10));
        (0..40).for_each(|number| world.say(&format!("g{number}"), "a b c"));
        world.now = world.now.plus_seconds(2);
        world.command(world.hub.rules_status().configure(rules));
        world.command(send_action(to_group("other"), "next"));
        let records = [world.store(), world.store()].map(|(_, records)| Arc::clone(&records[0]));
        world.hub.set_fold_steps_max(200);
        world.hub.handle(
            world.now,
            Input::Records(
                [Offset(122), Offset(123)]
                    .into_iter()
                    .zip(records)
                    .collect(),
            ),
        );
        assert!(world.hub.history_size().messages >= 110);
        assert_eq!(world.hub.applied_offset(), Some(Offset(122)));
        assert!(world.hub.has_pending_records() && world.hub.comparable_state().is_none());
        world.handle(Input::Continue);
        assert!(world.hub.history_size().messages <= 40);
        assert_eq!(world.hub.applied_offset(), Some(Offset(123)));
    }
}

#[test]
fn a_kept_payload_does_not_share_a_larger_buffer() {
    let mut world = hub(keep(10));
    let buffer = Bytes::from(vec![b'x'; 10_000]);
    let payload = Payload::text(buffer.slice(..5_000)).unwrap();
    let metadata = Metadata::default();
    let sent = log::Sent {
        selection: to_group("g"),
        ttl_seconds: 0,
        payload,
        metadata,
        is_job_despite_exclusions: false,
        is_latest: false,
    };
    world.command(Action::send(sent));
    let (_, records) = world.store();
    world.handle(Input::Records(vec![(Offset(2), Arc::clone(&records[0]))]));
    let kept = world
        .hub
        .history(&group("g"), world.now)
        .unwrap()
        .messages()
        .next()
        .unwrap();
    assert_eq!(kept.message.payload.bytes, buffer[..5_000]);
    assert_ne!(kept.message.payload.bytes.as_ptr(), buffer.as_ptr());
}

#[test]
fn matching_a_long_name_against_many_rules_ends_a_batch() {
    let mut world = hub(rules(
        (0..10).map(|number| rule(&format!("**{number}"), 10, 30)),
    ));
    let records = (2..4).map(|offset| {
        world.command(send_action(to_group(&"x".repeat(1_000)), "a"));
        (Offset(offset), Arc::clone(&world.store().1[0]))
    });
    let records = Input::Records(records.collect());
    world.hub.set_fold_steps_max(4_000);
    world.hub.handle(world.now, records);
    assert_eq!(world.hub.applied_offset(), Some(Offset(2)));
}

#[test]
fn a_cut_drops_the_oldest_once_and_a_rewind_reports_it() {
    let mut world = hub(keep(10));
    world.say("g", "a b c d");
    let cut = Body::History(HistoryRecord::HistoryCut(2 * 301));
    world.execute(Action::Append(cut)).unwrap();
    assert_eq!(world.kept("g"), "c d");
    assert_eq!(world.rewind_outcome("g", 3), "2 incomplete");
    world.say("g", "e");
    world.restart();
    assert_eq!(world.kept("g"), "c d e");
}

#[test]
fn a_cut_is_reported_after_the_group_is_forgotten_with_a_newer_one() {
    let mut world = hub(keep(10));
    world.say("g", "a");
    world.say("g2", "b");
    for record in [
        HistoryRecord::HistoryDeleted(group("g2")),
        HistoryRecord::HistoryCut(0),
    ] {
        let action = Action::Append(Body::History(record));
        world.execute(action).unwrap();
    }
    assert_eq!(world.rewind_outcome("g", 1), "0 incomplete");
    world.say("g", "c");
    world.restart_from_checkpoint();
    assert_eq!(world.rewind_outcome("g", 2), "1 incomplete");
    assert_eq!(world.rewind_outcome("g", 1), "1");
}

#[test]
fn a_cut_is_reported_after_the_forgotten_group_gets_a_new_pattern() {
    let mut world = hub(keep(10));
    world.say("g", "a");
    let cut = Body::History(HistoryRecord::HistoryCut(0));
    world.execute(Action::Append(cut)).unwrap();
    world.say("other", "b");
    world.configure(rules([rule("g", 10, 30)]));
    assert_eq!(world.rewind_outcome("g", 1), "0 incomplete");
    world.say("g", "c");
    assert_eq!(world.rewind_outcome("g", 2), "1 incomplete");
}

#[test]
fn an_eviction_is_not_reported_after_its_message_would_have_expired() {
    let mut world = hub(keep(10));
    world.say("g2", "a b");
    let cut = Body::History(HistoryRecord::HistoryCut(301));
    world.execute(Action::Append(cut)).unwrap();
    world.wait_ms(20_000);
    world.say("g", "c");
    let deleted = Body::History(HistoryRecord::HistoryDeleted(group("g")));
    world.execute(Action::Append(deleted)).unwrap();
    world.say("g", "d");
    world.restart_from_checkpoint();
    assert_eq!(world.rewind_outcome("g2", 5), "1 incomplete");
    world.wait_ms(10_000);
    assert_eq!(world.rewind_outcome("g", 5), "1");
}

#[test]
fn a_flood_of_short_lived_groups_stays_within_the_pool() {
    let mut world = World::with_config(settings(), 4_000).with_history(keep(10));
    for number in 0..100 {
        world.say(&format!("g{number}"), "a");
    }
    let used = world.budget.history().used();
    assert!(used <= 2_000 + HISTORY_MESSAGE_BYTES * 2, "{used}");
    assert_eq!(world.kept("g99"), "a");
}

#[test]
fn the_search_for_a_loss_reaches_the_last_group() {
    let mut world = hub(keep(10));
    for number in 0..20 {
        world.say(&format!("g{number:02}"), "a");
    }
    world.say("g19", "b");
    for (messages_max, expected) in [(2, false), (1, true)] {
        let mut search = ControlFlow::Continue(LossSearch::new(keep(messages_max)));
        let mut batches = 0;
        while let ControlFlow::Continue(rest) = search {
            search = world.hub.search_history_loss(rest);
            batches += 1;
        }
        assert_eq!(search.break_value(), Some(expected));
        assert!(batches > 1);
    }
}
