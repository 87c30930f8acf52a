//! Repairs of hubs whose records, checkpoints or pages are lost.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::order::ordered;
use super::*;
use crate::hub::checkpoint::definitions::save_definitions;
use crate::hub::tests::streams::appends::{cancel_for, end_of, last_parts, parts};
use crate::hub::tests::streams::{end, exchange, part, start};
use crate::hub::{AppendStep, Repair, RepairError, RepairReport, StoredParts, StreamAppend};
use crate::log::{
    CheckpointChange, CheckpointKey, HistoryRule, LogEpoch, LogRetention, MESSAGE_ID_KEY,
    MessageRecord, ProducerEpoch, Rules,
};
use crate::wire::ErrorName;

/// No test leaves more pages that overlap. The memory of a repair depends on this number, and not on the backlogs.
const ROUND_PAGES_MAX: usize = 8;

/// What is lost.
#[derive(Default)]
pub(super) struct Damage {
    pub records: BTreeSet<Offset>,
    /// The start of the keys of the parts of the checkpoint that are lost.
    pub parts: Vec<&'static str>,
    /// The offset before which the store has trimmed the log.
    pub first: Offset,
}

pub(super) fn records(offsets: impl IntoIterator<Item = Offset>) -> Damage {
    Damage {
        records: offsets.into_iter().collect(),
        ..Damage::default()
    }
}

fn to_entry(change: CheckpointChange) -> (String, (Offset, Bytes)) {
    let CheckpointChange::Save {
        key,
        covered_offset,
        bytes,
    } = change
    else {
        panic!("{change:?}")
    };
    (key.to_string(), (covered_offset, bytes))
}

impl World {
    /// Repairs the hub's stored data after `damage`, and starts it.
    pub(super) fn repair(&mut self, damage: &Damage) -> Result<RepairReport, RepairError> {
        let (report, repaired) = self.repaired_copy(damage)?;
        *self = repaired;
        Ok(report)
    }

    /// Like `repair`, but for a copy of the stored data.
    pub(super) fn repaired_copy(
        &mut self,
        damage: &Damage,
    ) -> Result<(RepairReport, Self), RepairError> {
        let state = &self.hub.state;
        let is_definition = |record: &Arc<Record>| {
            matches!(
                record.body,
                Body::Configured(_) | Body::Subscription(SubscriptionRecord::Changed(_))
            ) || record.body.empties_hub()
        };
        let defined_at = Offset(self.log.iter().rposition(is_definition).unwrap() as u64);
        let mut stored = self.checkpoint.clone();
        stored.extend([to_entry(save_definitions(state, defined_at))]);
        let mut parts = StoredParts::new(damage.parts.is_empty(), damage.first);
        for (key, (covered_offset, bytes)) in stored {
            if !damage.parts.iter().any(|lost| key.starts_with(lost)) {
                parts.load(&key, covered_offset, bytes).unwrap();
            }
        }
        parts.expect_definitions(Offset(defined_at.0 + 1));
        let mut intact = BTreeMap::from_iter((0..).map(Offset).zip(self.log.iter().cloned()));
        intact.retain(|offset, _| *offset >= damage.first && !damage.records.contains(offset));

        let mut repair = Repair::new(parts, BootId(1_000 + u128::from(self.next_id())), self.now)?;
        for (offset, record) in &intact {
            repair.preview(*offset, record);
        }
        let mut copy = Self::before_first_start(settings(), usize::MAX);
        let mut store = copy.store.borrow_mut();
        store.pages = self.store.borrow().pages.clone();
        store.damaged = self.store.borrow().damaged.clone();
        for (id, bytes) in &store.pages {
            repair.add_page(*id, bytes);
        }
        for (offset, record) in &intact {
            repair.fold(*offset, Arc::clone(record))?;
        }
        let mut search = repair.into_search(self.log_end(), LogEpoch(0))?;
        for (offset, record) in &intact {
            search.search_record(*offset, record);
        }
        while !search.is_done() {
            let ids = search.pages_to_search();
            assert!(ids.len() <= ROUND_PAGES_MAX, "a round needs {ids:?}");
            for id in ids {
                search.search_page(id, &store.pages[&id]);
            }
            for page in search.take_pages() {
                store.pages.insert(page.id, page.encode());
            }
        }
        let in_use = search.pages_in_use();
        store.pages.retain(|id, _| in_use.contains(id));
        store.damaged.extend(&damage.records);
        store.damaged.extend((0..damage.first.0).map(Offset));
        drop(store);
        let (changes, report) = search.finish();
        copy.start_as(self.boot_id().0);
        (copy.now, copy.applied) = (self.now, self.log.len());
        copy.log.clone_from(&self.log);
        copy.checkpoint = changes.into_iter().map(to_entry).collect();
        copy.restart_from_stored_checkpoint();
        copy.commit_all();
        Ok((report, copy))
    }

    /// Stores a publish that nobody needs, and returns its offset.
    pub(super) fn publish_filler(&mut self) -> Offset {
        let offset = self.log_end();
        self.publish_to("nowhere", "filler");
        offset
    }

    fn history_of(&self, name: &str) -> Vec<String> {
        let view = self.hub.history(&group(name), self.now).unwrap();
        view.messages()
            .map(|kept| Job(kept.message.clone()).text())
            .collect()
    }
}

pub(super) fn with_history_and_ids() -> World {
    let mut world = World::with_rules(Rules {
        history: vec![HistoryRule {
            groups: "g".to_owned(),
            messages_max: 1_000,
            seconds: 3_600,
        }],
        history_bytes_max: 1 << 30,
        ..id_rules(3_600, 1_000)
    });
    world.create("q", over("g"));
    world
}

pub(super) fn send_with_id(id: usize, text: &str) -> Action {
    Action::send(Sent {
        selection: to_group("g"),
        ttl_seconds: 0,
        payload: text_payload(text),
        metadata: Metadata::new([(MESSAGE_ID_KEY, id.to_string().as_str())]).unwrap(),
        is_job_despite_exclusions: false,
        is_latest: false,
    })
}

fn publish_with_ids(world: &mut World, numbers: Range<usize>) {
    for number in numbers {
        world
            .execute(send_with_id(number, &number.to_string()))
            .unwrap();
    }
}

fn is_known(world: &mut World, id: usize) -> bool {
    let outcome = world.execute(send_with_id(id, &id.to_string())).unwrap();
    outcome == outcome.as_duplicate()
}

#[test]
fn a_hub_that_was_emptied_behind_a_hole_keeps_only_what_came_later() {
    let mut world = with_history_and_ids();
    world.create("old", over("g"));
    publish_with_ids(&mut world, 0..3);
    let hole = world.publish_filler();
    world.execute(Action::Empty).unwrap();
    world.create("q", over("g"));
    publish_with_ids(&mut world, 2..4);

    let report = world.repair(&records([hole])).unwrap();
    let kept = report.subscriptions.iter();
    let kept = Vec::from_iter(kept.map(|it| (it.name.to_string(), it.kept)));
    assert_eq!(kept, [("q".to_owned(), 2)]);
    assert_eq!(world.history_of("g"), ["2", "3"]);
    assert!(!is_known(&mut world, 0));
}

#[test]
fn a_hub_stays_emptied_if_that_record_is_lost() {
    for (lost_before, lost_after) in [(0, 0), (1, 0), (0, 1), (1, 1)] {
        let mut world = with_history_and_ids();
        publish_with_ids(&mut world, 0..3);
        world.publish_filler();
        let emptied = world.log_end().0;
        world.execute(Action::Empty).unwrap();
        world.create("q", over("g"));
        publish_with_ids(&mut world, 2..4);

        let lost = emptied - lost_before..=emptied + lost_after;
        world.repair(&records(lost.map(Offset))).unwrap();
        assert_eq!(world.drain("q"), [2, 3]);
        assert_eq!(world.history_of("g"), ["2", "3"]);
        assert!(!is_known(&mut world, 0));
    }
}

#[test]
fn a_repair_ignores_the_late_records_of_the_sessions_of_an_emptied_hub() {
    for lost in 0..3 {
        let mut world = with_history_and_ids();
        let alice = world.open("alice");
        let before = world.publish_filler();
        let requests = [publish(1, "g", "late"), start("s"), part("s", 1, "late")];
        world.send(&alice, requests);
        let (_, late) = world.appends.pop_front().unwrap();
        let emptied = world.log_end();
        world.request(Action::Empty, None);
        world.store();
        let after = world.log_end();
        // Another boot's, so that the gateway does not give up the late records before they are stored.
        let mut filler = Record::clone(&world.log[before.0 as usize]);
        filler.key.append.boot = BootId(u128::MAX);
        world.log.push(Arc::new(filler));
        world.log.extend(late);
        world.commit_all();
        let bob = world.open("bob");
        exchange(&mut world, &bob, [publish(1, "g", "new")]);

        let lost = [before, emptied, after][lost];
        world.repair(&records([lost])).unwrap();
        assert_eq!(world.history_of("g"), ["new"]);
    }
}

#[test]
fn a_retry_does_not_empty_a_hub_again_if_its_first_attempt_is_lost() {
    let mut world = with_history_and_ids();
    let first_attempt = world.log_end();
    world.request(Action::Empty, request_key(1));
    world.commit_all();
    world.create("q", over("g"));
    publish_with_ids(&mut world, 0..2);
    // The fold ignores a retry that has reached the log.
    let mut retry = Record::clone(&world.log[first_attempt.0 as usize]);
    retry.key.append.boot = BootId(u128::MAX);
    world.log.push(Arc::new(retry));
    world.commit_all();

    let report = world.repair(&records([first_attempt])).unwrap();
    assert_eq!(report.subscriptions[0].kept, 2);
    assert_eq!(world.history_of("g"), ["0", "1"]);
}

#[test]
fn a_session_that_has_outlived_a_retry_of_emptying_loses_nothing_if_the_first_attempt_is_lost() {
    let mut world = with_history_and_ids();
    let first_attempt = world.log_end();
    world.request(Action::Empty, request_key(1));
    world.commit_all();
    let alice = world.open("alice");
    let mut retry = Record::clone(&world.log[first_attempt.0 as usize]);
    retry.key.append.boot = BootId(u128::MAX);
    world.log.push(Arc::new(retry));
    world.commit_all();
    world.create("q", over("g"));
    exchange(&mut world, &alice, [publish(1, "g", "7")]);

    world.repair(&records([first_attempt])).unwrap();
    assert_eq!(world.drain("q"), [7]);
}

/// What a run of `busy_world` has done to one job.
#[derive(Default)]
struct Fate {
    published: Offset,
    completed: Option<Offset>,
}

/// Returns a hub whose jobs are in all states, in pages and in the log, and before and after its checkpoint. Also
/// returns the offset after that checkpoint.
fn busy_world() -> (World, Vec<Fate>, Offset) {
    let mut world = world_with(over("g"));
    let mut fates: Vec<Fate> = Vec::new();
    let mut checkpoint_end = Offset(0);
    for round in 0..4 {
        for _ in 0..6 {
            world.publish_numbers(fates.len()..fates.len() + 1, 50 * KIB);
            let is_message = |record: &Arc<Record>| matches!(record.body, Body::Message(_));
            let published = Offset(world.log.iter().rposition(is_message).unwrap() as u64);
            fates.push(Fate {
                published,
                completed: None,
            });
        }
        if round == 1 {
            world.write_checkpoint();
            checkpoint_end = world.log_end();
        }
        let jobs: [Job; 4] = std::array::from_fn(|_| world.pull_one("q"));
        fates[number_of(&jobs[0])].completed = Some(world.log_end());
        world.execute(jobs[0].settle(Outcome::Complete)).unwrap();
        world
            .execute(jobs[1].settle_because(Outcome::DeadLetter, "no"))
            .unwrap();
        world.execute(jobs[2].settle(Outcome::Abandon)).unwrap();
        if round < 3 {
            world.trim();
            world.swept_page_count();
        }
        if round == 2 {
            let checkpoint = world.checkpoint.clone();
            world.restart();
            world.checkpoint = checkpoint;
        }
    }
    (world, fates, checkpoint_end)
}

/// Finishes all jobs of `q`, also the dead ones, and returns their numbers.
fn finish_all(world: &mut World) -> Vec<usize> {
    world.pass_ms(ACK_WAIT_MS);
    let mut numbers = world.drain("q");
    world.replay(None);
    numbers.extend(world.drain("q"));
    let status = world.status("q");
    assert_eq!((status.lost, status.backlog_bytes), (0, 0));
    numbers
}

#[test]
fn whichever_record_is_lost_every_unfinished_job_with_intact_bytes_arrives_once() {
    let (world, _, checkpoint_end) = busy_world();
    for hole in (checkpoint_end.0..world.log_end().0).map(Offset) {
        let (mut world, fates, _) = busy_world();
        let last_copy = world.hub.log_start().unwrap();
        let damage = Damage {
            first: checkpoint_end,
            ..records([hole])
        };
        assert!(world.repair(&damage).unwrap().repeats_since.is_some());
        let numbers = finish_all(&mut world);
        for (number, fate) in fates.iter().enumerate() {
            let count = numbers.iter().filter(|other| **other == number).count();
            let allowed = match fate.completed {
                Some(offset) if offset < hole => 0..=0,
                Some(_) => 0..=1,
                None if fate.published == hole && hole >= last_copy => 0..=1,
                None => 1..=1,
            };
            assert!(
                allowed.contains(&count),
                "{hole:?}: job {number} in {numbers:?}"
            );
        }
    }
}

#[test]
fn a_repair_keeps_the_order_of_each_group_and_the_pause() {
    let mut world = world_with(ordered());
    world.publish_jobs("a1 a2 b1");
    let jobs = world.expect_jobs(&["a1/1", "b1/1"]);
    world.settle_job(&jobs[1], Outcome::Complete);
    world.write_checkpoint();
    let publish = world.log_end();
    world.publish_jobs("a3 a4");
    world.expect_jobs(&[]);
    world.trim();
    let pause = world.log_end();
    world.change(SubscriptionSettings {
        paused: true,
        ..ordered()
    });
    world.publish_jobs("a5");
    world.repair(&records([publish, pause])).unwrap();
    world.expect_jobs(&[]);
    world.change(ordered());
    for expected in ["a1/2", "a2/1", "a3/1", "a4/1", "a5/1"] {
        let jobs = world.expect_jobs(&[expected]);
        world.settle_job(&jobs[0], Outcome::Complete);
    }
}

#[test]
fn without_the_hub_part_the_jobs_are_found_in_pages_and_records() {
    let (mut world, fates, checkpoint_end) = busy_world();
    let damage = Damage {
        parts: vec!["hub"],
        first: checkpoint_end,
        ..Damage::default()
    };
    world.repair(&damage).unwrap();
    let numbers = finish_all(&mut world);
    assert!(numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
    for (number, fate) in fates.iter().enumerate() {
        assert!(
            fate.completed.is_some() || numbers.contains(&number),
            "{number} in {numbers:?}"
        );
    }
}

/// Returns the loss of the hub part, in a log that is trimmed to its end.
fn hub_part_of(world: &mut World) -> Damage {
    world.write_checkpoint();
    Damage {
        parts: vec!["hub"],
        first: world.log_end(),
        ..Damage::default()
    }
}

#[test]
fn without_the_hub_part_whole_pages_are_adopted_and_only_a_damaged_one_is_copied() {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..40, 130 * KIB);
    world.trim();
    let before = world.stored_pages();
    assert_eq!(before.len(), 20);
    let mut store = world.store.borrow_mut();
    let bytes = store.pages.get_mut(&before[7]).unwrap();
    bytes.truncate(bytes.len() - 1);
    drop(store);
    let damage = hub_part_of(&mut world);
    world.pass_ms(1_000);
    world.repair(&damage).unwrap();
    let (old, new): (Vec<_>, Vec<_>) = world
        .stored_pages()
        .into_iter()
        .partition(|id| before.contains(id));
    assert_eq!((old.len(), new.len()), (19, 1));
    assert_eq!(world.status("q").oldest_waiting, Some(START));
    assert_eq!(world.drain("q"), Vec::from_iter((0..15).chain(16..40)));
    assert_eq!(world.swept_page_count(), 0);
}

#[test]
fn pages_that_overlap_each_other_and_the_log_give_each_job_once() {
    let mut world = world_with(over("g"));
    let mut pages = BTreeMap::new();
    let mut first = Offset(0);
    for start in [0, 3, 6] {
        first = world.log_end();
        world.publish_numbers(start..start + 3, 0);
        world.trim();
        pages.extend(world.store.borrow().pages.clone());
    }
    let damage = Damage {
        first,
        ..hub_part_of(&mut world)
    };
    world.store.borrow_mut().pages = pages.clone();
    world.repair(&damage).unwrap();
    assert!(world.stored_pages().iter().all(|id| pages.contains_key(id)));
    assert_eq!(world.drain("q"), Vec::from_iter(0..9));
}

#[test]
fn the_report_says_from_what_time_jobs_may_repeat() {
    for is_hub_part_lost in [false, true] {
        let mut world = world_with(over("g"));
        world.pass_ms(1_000);
        world.publish_numbers(0..3, 0);
        world.trim();
        world.pass_ms(1_000);
        let job = world.pull_one("q");
        world.execute(job.settle(Outcome::Complete)).unwrap();
        world.pass_ms(1_000);
        let mut damage = records([world.publish_filler()]);
        let job = world.pull_one("q");
        world.execute(job.settle(Outcome::Complete)).unwrap();
        let mut expected = (Some(START.plus_ms(2_000)), vec![1, 2]);
        if is_hub_part_lost {
            damage = hub_part_of(&mut world);
            expected = (Some(START.plus_ms(1_000)), vec![0, 1, 2]);
        }
        let report = world.repair(&damage).unwrap();
        assert_eq!((report.repeats_since, world.drain("q")), expected);
    }
}

#[test]
fn a_job_whose_replay_is_lost_is_reported_because_its_dead_letter_is_back() {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..1, 0);
    world.reject_all();
    let hole = world.log_end();
    world.replay(None);
    world.pull_one("q");
    let report = world.repair(&records([hole])).unwrap();
    let counts = &report.subscriptions[0];
    assert_eq!((counts.kept, counts.unmatched_replays), (2, 1));
    assert_eq!(world.status("q").dead, 1);
}

#[test]
fn without_any_definition_of_its_subscriptions_a_hub_is_not_repaired() {
    let (mut world, _, checkpoint_end) = busy_world();
    let damage = Damage {
        parts: vec!["hub", "definitions"],
        first: checkpoint_end,
        ..Damage::default()
    };
    assert_eq!(world.repair(&damage), Err(RepairError::NoDefinitions));
}

#[test]
fn a_hub_is_not_repaired_if_both_the_creation_and_the_definition_of_a_subscription_are_lost() {
    let mut world = world_with(over("g"));
    world.write_checkpoint();
    let hole = world.log_end();
    world.create("other", over("h"));
    world.publish_to("h", "0");
    let damage = Damage {
        parts: vec!["definitions"],
        ..records([hole])
    };
    assert_eq!(world.repair(&damage), Err(RepairError::NoDefinitions));
}

#[test]
fn a_damaged_page_costs_only_its_own_messages_and_ends_no_lease() {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..20, 5 * KIB);
    world.trim();
    let job = world.pull_one("q");
    world.write_checkpoint();
    for bytes in world.store.borrow_mut().pages.values_mut() {
        let mut damaged = bytes.to_vec();
        let at = memchr::memmem::find(&damaged, b"12   ").unwrap();
        damaged[at] ^= 1;
        *bytes = damaged.into();
    }
    let damage = Damage {
        first: world.log_end(),
        ..Damage::default()
    };
    let report = world.repair(&damage).unwrap();
    let counts = &report.subscriptions[0];
    assert_eq!(
        (report.repeats_since, counts.kept, counts.given_up),
        (None, 19, 1)
    );
    world.execute(job.settle(Outcome::Complete)).unwrap();
    assert_eq!(world.drain("q"), Vec::from_iter((1..12).chain(13..20)));
    assert_eq!(world.swept_page_count(), 0);
}

#[test]
fn the_messages_of_a_missing_page_are_taken_from_the_log_if_that_still_has_them() {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..5, 0);
    world.trim();
    world.store.borrow_mut().pages.clear();
    let report = world.repair(&Damage::default()).unwrap();
    assert_eq!(report.subscriptions[0].given_up, 0);
    assert_eq!(world.drain("q"), [0, 1, 2, 3, 4]);
}

#[test]
fn the_loss_of_the_records_that_define_a_hub_costs_no_later_message() {
    let mut world = with_history_and_ids();
    let damage = records((0..world.log_end().0).map(Offset));
    publish_with_ids(&mut world, 0..3);
    world.repair(&damage).unwrap();
    assert_eq!(world.history_of("g"), ["0", "1", "2"]);
    assert!(is_known(&mut world, 1));
    assert_eq!(world.drain("q"), [0, 1, 2]);
}

#[test]
fn a_subscription_whose_creation_is_lost_imports_the_log_again() {
    let mut world = World::with_rules(Rules {
        log_retention: Some(LogRetention {
            seconds: 3_600,
            bytes_max: 1 << 30,
        }),
        ..Rules::default()
    });
    world.publish_numbers(0..3, 0);
    let hole = world.log_end();
    world.command(put("q", over("g"), SubscriptionStart::First));
    world.commit_appends();
    world.io.clear();
    world.repair(&records([hole])).unwrap();
    world.publish_numbers(3..4, 0);
    world.pass_ms(1_000);
    assert_eq!(world.drain("q"), [0, 1, 2, 3]);
}

#[test]
fn a_subscription_that_was_deleted_in_a_hole_stays_deleted() {
    let mut world = world_with(over("g"));
    world.publish_numbers(0..1, 0);
    let hole = world.log_end();
    world
        .execute(Action::delete_subscription(name("q")))
        .unwrap();
    world.create("q", over("h"));
    world.publish_to("h", "7");
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.drain("q"), [7]);
}

#[test]
fn a_lost_page_of_history_or_of_ids_costs_only_its_own_entries() {
    let mut world = with_history_and_ids();
    publish_with_ids(&mut world, 0..40);
    world.trim();
    world.write_checkpoint();
    let mut keys = world
        .checkpoint
        .keys()
        .filter(|key| key.starts_with("history/"));
    let second_page = keys.nth(1).unwrap().clone();
    world.checkpoint.remove(&second_page);
    let damage = Damage {
        parts: vec!["requests/message-id/00000000000000000001"],
        first: world.log_end(),
        ..Damage::default()
    };
    let report = world.repair(&damage).unwrap();
    assert_eq!(
        (
            report.lost_history_pages,
            report.lost_ids,
            report.repeats_since
        ),
        (1, 4, None)
    );
    let expected = Vec::from_iter((0..8).chain(16..40).map(|number| number.to_string()));
    assert_eq!(world.history_of("g"), expected);
    for id in 0..40 {
        assert_eq!(is_known(&mut world, id), !(4..8).contains(&id), "{id}");
    }
}

#[test]
fn history_and_ids_outlast_the_hub_part() {
    let mut world = with_history_and_ids();
    publish_with_ids(&mut world, 0..10);
    world.trim();
    let first = world.log_end();
    publish_with_ids(&mut world, 10..20);
    world.write_checkpoint();
    let damage = Damage {
        parts: vec!["hub"],
        first,
        ..Damage::default()
    };
    world.repair(&damage).unwrap();
    assert_eq!(
        world.history_of("g"),
        Vec::from_iter((0..20).map(|number| number.to_string()))
    );
    assert!((0..20).all(|id| is_known(&mut world, id)));
    assert_eq!(world.drain("q"), Vec::from_iter(0..20));
}

#[test]
fn behind_a_hole_a_transaction_keeps_its_outputs_and_its_job_repeats_with_the_same_key() {
    let mut world = world_with(over("g"));
    world.create("out", over("results"));
    world.publish_numbers(0..1, 0);
    let before = world.log_end();
    let job = world.pull_one("q");
    let damage = records((before.0..world.log_end().0).map(Offset));
    let outputs = vec![item("results", "1"), item("results", "2")];
    world
        .execute(Action::transact(
            outputs,
            vec![job.settlement(Outcome::Complete)],
        ))
        .unwrap();
    world.repair(&damage).unwrap();
    assert_eq!(world.drain("out"), [1, 2]);
    assert_eq!(world.pull_one("q").key(), job.key());
}

#[test]
fn a_hole_ends_all_leases_without_using_up_a_last_attempt() {
    let mut world = world_with(SubscriptionSettings {
        deliveries_max: 1,
        ..over("g")
    });
    world.publish_numbers(0..2, 0);
    let job = world.pull_one("q");
    let hole = world.publish_filler();
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.execute(job.settle(Outcome::Complete)), STALE);
    assert_eq!(world.drain("q"), [0, 1]);
}

#[test]
fn the_publishes_of_a_producer_whose_epoch_is_lost_are_kept_and_it_is_fenced() {
    let mut world = world_with(over("g"));
    fence(&mut world);
    let hole = world.log_end();
    let epoch = fence(&mut world);
    let publish =
        |world: &mut World| world.execute_with(send_action(to_group("g"), "5"), None, epoch);
    publish(&mut world).unwrap();
    world.repair(&records([hole])).unwrap();
    assert_eq!(publish(&mut world), Err(CommandError::ProducerFenced));
    assert_eq!(world.drain("q"), [5]);
}

#[test]
fn behind_a_hole_the_retry_of_an_intact_publish_is_still_ignored() {
    let mut world = with_history_and_ids();
    let hole = world.publish_filler();
    // Both are in flight, so only the fold can tell that the second repeats the first.
    world.command(send_with_id(1, "1"));
    world.command(send_with_id(1, "1"));
    world.commit_all();
    assert_eq!(world.log_end().0, hole.0 + 3);
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.drain("q"), [1]);
}

#[test]
fn a_job_keeps_its_key_if_a_start_is_lost() {
    let mut world = world_with(over("g"));
    world.write_checkpoint();
    world.pass_ms(60_000);
    let hole = world.log_end();
    world.restart_from_stored_checkpoint();
    world.pass_ms(1_000);
    world.publish_numbers(0..1, 0);
    let key = world.pull_one("q").key();
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.pull_one("q").key(), key);
}

#[test]
fn a_pending_cancel_outlasts_a_repair() {
    let mut world = with_history_and_ids();
    world.execute(cancel_for(60)).unwrap();
    let lost = world.publish_filler();
    world.repair(&records([lost])).unwrap();
    assert_eq!(
        end_of(world.append(&parts(1, "a"))),
        Some(ErrorName::Cancelled)
    );
}

#[test]
fn a_pending_cancel_whose_stream_is_lost_costs_a_later_stream_no_part() {
    let mut world = with_history_and_ids();
    let alice = world.open("alice");
    world.execute(cancel_for(60)).unwrap();
    let first = world.log_end();
    world.round_trip(&alice, start("s"));
    let lost = (first.0..world.log_end().0).map(Offset);
    world.append(&last_parts(1, "a")).unwrap();
    world.repair(&records(lost)).unwrap();
    assert_eq!(world.history_of("g"), ["a", ""]);
}

#[test]
fn a_stream_that_lacks_a_part_ends_with_an_error_before_that_part() {
    let mut world = with_history_and_ids();
    world.append(&parts(1, "a")).unwrap();
    let hole = world.log_end();
    world.append(&parts(2, "b")).unwrap();
    world.append(&last_parts(3, "c")).unwrap();
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.history_of("g"), ["a", ""]);
    let late = world.append(&parts(2, "b"));
    assert_eq!(end_of(late), Some(ErrorName::InternalServerError));
}

fn append_as(
    world: &mut World,
    producer: Option<ProducerEpoch>,
    part: StreamAppend,
) -> Result<(), CommandError> {
    while let AppendStep::Execute { action, expected } =
        world.hub.plan_append(&part, world.now).unwrap()
    {
        world.execute_with(action, None, producer)?;
        if expected.is_some() {
            break;
        }
    }
    Ok(())
}

#[test]
fn behind_a_hole_a_part_of_a_fenced_producer_does_not_replace_that_of_its_successor() {
    for is_fence_lost in [false, true] {
        let mut world = with_history_and_ids();
        let filler = world.publish_filler();
        let old = fence(&mut world);
        append_as(&mut world, old, parts(1, "a")).unwrap();
        let fenced_at = world.log_end();
        let new = fence(&mut world);
        append_as(&mut world, old, parts(2, "refused")).unwrap_err();
        append_as(&mut world, new, parts(2, "b")).unwrap();
        let hole = if is_fence_lost { fenced_at } else { filler };
        world.repair(&records([hole])).unwrap();
        assert_eq!(world.history_of("g")[..2], ["a", "b"]);
    }
}

#[test]
fn behind_a_hole_a_part_from_before_the_fence_is_kept_if_the_successor_repeats_its_number() {
    let mut world = with_history_and_ids();
    let hole = world.publish_filler();
    let old = fence(&mut world);
    append_as(&mut world, old, parts(1, "a")).unwrap();
    let Ok(AppendStep::Execute { action: late, .. }) =
        world.hub.plan_append(&parts(2, "refused"), world.now)
    else {
        panic!("the stream is open")
    };
    append_as(&mut world, old, parts(2, "b")).unwrap();
    let new = fence(&mut world);
    world.execute_with(late, None, new).unwrap_err();
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.history_of("g")[..2], ["a", "b"]);
}

#[test]
fn behind_a_hole_a_part_under_a_stale_lease_does_not_displace_the_next_attempt() {
    let mut world = with_history_and_ids();
    world.create("asks", over("in"));
    let roles = ["oncewire.subscribe.asks", "webpubsub.sendToGroup"];
    let worker = world.open_with(new_session_with_roles("worker", &roles));
    world.publish_to("in", "question");
    let hole = world.publish_filler();
    let first = world.pull_one("asks");
    exchange(&mut world, &worker, [first.start(), part("s", 1, "a")]);
    world.command(first.settle(Outcome::Abandon));
    exchange(&mut world, &worker, [part("s", 2, "refused")]);
    world.pass_ms(ACK_WAIT_MS);
    let second = world.pull_one("asks");
    let answer = [second.start(), part("s", 1, "x"), part("s", 2, "y")];
    exchange(&mut world, &worker, answer);
    // A second copy of the first attempt's end says nothing about this attempt's parts.
    let is_stale_end = |record: &&Arc<Record>| match &record.body {
        Body::Message(MessageRecord::Streamed(streamed)) => streamed.error().is_some(),
        _ => false,
    };
    let stale_end = world.log.iter().find(is_stale_end).unwrap().body.clone();
    world.execute(Action::Append(stale_end)).unwrap_err();
    exchange(&mut world, &worker, [end("s")]);
    let history = world.history_of("g");
    assert_eq!(history, ["a", "", "x", "y", ""]);
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.history_of("g"), history);
}

#[test]
fn a_session_s_stream_is_kept_if_the_end_of_an_earlier_one_with_its_id_is_lost() {
    let mut world = with_history_and_ids();
    let writer = world.open("writer");
    exchange(&mut world, &writer, [start("s"), part("s", 1, "a")]);
    let hole = world.log_end();
    exchange(&mut world, &writer, [end("s")]);
    exchange(&mut world, &writer, [start("s"), part("s", 1, "x")]);
    exchange(&mut world, &writer, [part("s", 2, "y"), end("s")]);
    world.repair(&records([hole])).unwrap();
    assert_eq!(world.history_of("g"), ["a", "x", "y", ""]);
}

#[test]
fn the_definitions_are_saved_as_soon_as_they_change() {
    use crate::hub::{CheckpointConfig, CheckpointStep, Checkpointer};
    let mut world = world_with(over("g"));
    let mut checkpointer = Checkpointer::new(CheckpointConfig::default(), None, Default::default());
    checkpointer.start_saving_definitions();
    let mut saves_definitions = |world: &World| {
        let CheckpointStep::Write(changes) = checkpointer.step(world.now, &world.hub) else {
            return false;
        };
        checkpointer.on_write_done(world.now, true);
        matches!(
            changes[..],
            [CheckpointChange::Save {
                key: CheckpointKey::Definitions,
                ..
            }]
        )
    };
    assert!(saves_definitions(&world));
    world.publish_numbers(0..1, 0);
    assert!(!saves_definitions(&world));
    world.create("other", over("h"));
    assert!(saves_definitions(&world));
}

#[test]
fn a_revocation_survives_the_loss_of_its_record_and_of_the_checkpoint() {
    let mut world = world_with(over("g"));
    world.write_checkpoint();
    let revoked_at = world.log_end();
    world.revoke_before(5);
    world.publish_filler();
    let damage = Damage {
        parts: vec!["hub"],
        ..records([revoked_at])
    };
    world.repair(&damage).unwrap();
    assert!(world.opening_error(4).is_some());
    assert_eq!(world.opening_error(5), None);
}
