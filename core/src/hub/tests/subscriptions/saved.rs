//! What a hub saves and when, and what it keeps of that when it is emptied.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::*;
use crate::hub::checkpoint::inventory::Inventory;
use crate::hub::tests::tokens::revoke;
use crate::hub::{
    CheckpointConfig, CheckpointLoader, CheckpointStep, Checkpointer, Repair, RepairError,
    StoredParts,
};
use crate::log::{
    CheckpointChange, IssueTime, LogEpoch, LogRetention, REVOCATIONS_PER_PAGE, Revocation,
    RevocationsCheckpoint, Rules, Time, UserHash,
};
use crate::wire::UserId;

const MINUTE_MS: u64 = 60_000;

type Parts = BTreeMap<String, (Offset, Bytes)>;

/// A checkpointer with a gateway's settings, and its store.
struct Saver {
    checkpointer: Checkpointer,
    parts: Parts,
    /// The result of the next writes. A failed one is stored all the same.
    succeeds: bool,
    rounds: usize,
    written_bytes: usize,
    trim: Option<Offset>,
}

impl Saver {
    fn new() -> Self {
        let config = CheckpointConfig::default();
        let mut checkpointer = Checkpointer::new(config, None, Inventory::default());
        checkpointer.start_saving_definitions();
        Self {
            checkpointer,
            parts: Parts::new(),
            succeeds: true,
            rounds: 0,
            written_bytes: 0,
            trim: None,
        }
    }

    /// Does all that is due, and lets the hub react to it.
    fn run(&mut self, world: &mut World) {
        loop {
            let changes = match self.checkpointer.step(world.now, &world.hub) {
                CheckpointStep::Idle => return,
                CheckpointStep::Continue => continue,
                CheckpointStep::Write(changes) => changes,
            };
            for change in changes {
                self.store(change);
            }
            if let Some(before) = self.checkpointer.on_write_done(world.now, self.succeeds) {
                self.trim = Some(before);
                world.handle(Input::SetTrimmable(before));
                world.commit_all();
            }
        }
    }

    fn store(&mut self, change: CheckpointChange) {
        match change.with_string_key() {
            CheckpointChange::Save {
                key,
                covered_offset,
                bytes,
            } => {
                self.rounds += usize::from(key == "hub");
                self.written_bytes += key.len() + bytes.len();
                self.parts.insert(key, (covered_offset, bytes));
            }
            CheckpointChange::Delete { key } => drop(self.parts.remove(&key)),
        }
    }

    fn run_for_minutes(&mut self, world: &mut World, minutes: u64) {
        self.run(world);
        for _ in 0..minutes {
            world.wait_ms(MINUTE_MS);
            world.commit_all();
            self.run(world);
        }
    }

    /// Restarts the hub and the checkpointer from the stored parts, which must cover the whole log.
    fn restart(&mut self, world: &mut World) {
        let mut loader = CheckpointLoader::default();
        for (key, (covered_offset, bytes)) in &self.parts {
            loader.load(key, *covered_offset, bytes.clone()).unwrap();
        }
        let resolver = loader.into_resolver(&settings(), BootId(0), &world.budget, world.log_end());
        let restored = resolver.unwrap().finish(CheckpointConfig::default());
        self.checkpointer = restored.unwrap().checkpointer;
        self.checkpointer.start_saving_definitions();
        world.checkpoint = self.parts.clone();
        world.restart_from_stored_checkpoint();
    }

    /// Loads the parts whose keys start with none of `lost`.
    fn load_without(&self, lost: &[&str]) -> StoredParts {
        let mut parts = StoredParts::new(true, Offset(0));
        for (key, (covered_offset, bytes)) in &self.parts {
            if !lost.iter().any(|prefix| key.starts_with(prefix)) {
                parts.load(key, *covered_offset, bytes.clone()).unwrap();
            }
        }
        parts
    }
}

impl World {
    /// Restarts the hub with only what an emptied hub keeps of `parts`.
    fn empty(&mut self, parts: StoredParts) -> Result<(), RepairError> {
        let mut emptied = Saver::new();
        for change in parts.into_emptied(self.log_end(), BootId(0), self.now)? {
            emptied.store(change);
        }
        let mut store = self.store.borrow_mut();
        store.pages.clear();
        store.damaged.extend((0..self.log_end().0).map(Offset));
        drop(store);
        emptied.restart(self);
        self.commit_all();
        Ok(())
    }

    /// Revokes the tokens of numbered users, without the work of a record for each.
    fn revoke_users(&mut self, users: Range<usize>, issued_before: u64) {
        let mut revocations = RevocationsCheckpoint::default();
        for number in users {
            revocations.users.push(Revocation {
                user: UserHash::of(&UserId::new(&number.to_string())),
                issued_before: IssueTime(issued_before),
            });
        }
        self.hub.state.tokens.merge(&revocations);
    }

    fn revocations(&self) -> RevocationsCheckpoint {
        self.hub.state.tokens.remembered()
    }
}

#[test]
fn a_changed_hub_saves_a_checkpoint_within_five_minutes_and_an_idle_one_saves_none() {
    let mut world = world_with(over("g"));
    let mut saver = Saver::new();
    for rounds in 1..=3 {
        world.publish_numbers(0..3, 0);
        let changed = world.log_end();
        saver.run(&mut world);
        let due_at = saver.checkpointer.poll_timeout(&world.hub).unwrap();
        assert!(due_at < world.now.plus_ms(5 * MINUTE_MS));
        assert!(saver.checkpointer.is_idle(&world.hub), "it may be closed");
        saver.run_for_minutes(&mut world, 5);
        assert_eq!(saver.rounds, rounds);
        assert!(saver.parts["hub"].0.0 + 1 >= changed.0);

        let written_bytes = saver.written_bytes;
        saver.run_for_minutes(&mut world, 30);
        assert_eq!(saver.written_bytes, written_bytes);
        assert_eq!(saver.checkpointer.poll_timeout(&world.hub), None);
    }
    assert!(!world.stored_pages().is_empty(), "rounds caused records");
}

#[test]
fn a_hub_that_keeps_changing_does_not_put_its_checkpoint_off() {
    let mut world = world_with(over("g"));
    let mut saver = Saver::new();
    for _ in 0..5 {
        world.publish_numbers(0..1, 0);
        saver.run_for_minutes(&mut world, 1);
    }
    assert_eq!(saver.rounds, 1);
}

#[test]
fn a_hub_saves_a_checkpoint_when_it_stops_only_if_it_has_changed() {
    let mut world = world_with(over("g"));
    let mut saver = Saver::new();
    for _ in 0..2 {
        saver.checkpointer.stop(world.now, &world.hub);
        saver.run(&mut world);
        assert!(!saver.checkpointer.has_urgent_work(world.now, &world.hub));
        assert_eq!(saver.rounds, 1);
        if saver.parts["hub"].0.0 + 1 == world.log_end().0 {
            saver.restart(&mut world);
        }
    }
}

#[test]
fn a_stop_waits_neither_for_a_store_that_hangs_nor_for_one_that_fails() {
    let mut world = world_with(over("g"));
    let mut saver = Saver::new();
    let deadline = saver.checkpointer.stop(world.now, &world.hub);
    let just_before = Time(deadline.0 - 1);
    assert!(saver.checkpointer.has_urgent_work(just_before, &world.hub));
    assert!(!saver.checkpointer.has_urgent_work(deadline, &world.hub));
    saver.succeeds = false;
    saver.run(&mut world);
    assert!(!saver.checkpointer.has_urgent_work(world.now, &world.hub));
}

#[test]
fn only_a_leader_saves_and_its_last_round_allows_no_trim() {
    let mut cluster = cluster();
    for (node, keys) in [(B, &[][..]), (A, &["definitions", "hub"])] {
        let world = &mut cluster[node];
        let mut saver = Saver::new();
        saver.checkpointer.stop(world.now, &world.hub);
        saver.run(world);
        assert!(!saver.checkpointer.has_urgent_work(world.now, &world.hub));
        assert_eq!(Vec::from_iter(saver.parts.keys()), keys);
        assert_eq!(saver.trim, None);
    }
}

#[test]
fn a_leader_saves_all_definitions_again_in_each_of_its_terms() {
    let mut cluster = cluster();
    for number in 0..=REVOCATIONS_PER_PAGE {
        cluster.execute(B, revoke(&number.to_string(), 1)).unwrap();
    }
    let mut saver = Saver::new();
    saver.run(&mut cluster[A]);
    let first_set = std::mem::take(&mut saver.parts);
    assert_eq!(first_set.len(), 2, "the definitions and a page");
    cluster.resign(A, B);
    cluster.commit_all();
    saver.run(&mut cluster[A]);
    cluster.resign(B, A);
    cluster.commit_all();
    saver.run(&mut cluster[A]);
    assert!(saver.parts.keys().eq(first_set.keys()));
}

/// Returns the bytes that a revocation writes on average after `earlier` others, if each gets a checkpoint and the hub
/// restarts at times.
fn bytes_per_revocation(earlier: usize) -> usize {
    let mut world = World::new();
    let mut saver = Saver::new();
    world.revoke_users(0..earlier, 1);
    let mut earlier_bytes = 0;
    for number in 0..=REVOCATIONS_PER_PAGE {
        world.execute(revoke(&format!("new {number}"), 1)).unwrap();
        saver.run_for_minutes(&mut world, 5);
        if number == 0 {
            earlier_bytes = saver.written_bytes;
        }
        if number % 16 == 0 {
            saver.restart(&mut world);
        }
        assert!(saver.rounds > number);
    }
    assert_eq!(
        world.hub.state.tokens.len(),
        earlier + REVOCATIONS_PER_PAGE + 1
    );
    (saver.written_bytes - earlier_bytes) / REVOCATIONS_PER_PAGE
}

#[test]
fn the_bytes_that_a_revocation_writes_do_not_grow_with_the_number_of_earlier_ones() {
    let (few, many) = (bytes_per_revocation(128), bytes_per_revocation(30_000));
    println!("bytes per revocation: {few} after 128 others, {many} after 30,000");
    assert!(many < few + few / 10, "{few}, {many}");
}

#[test]
fn users_who_are_revoked_again_and_again_take_limited_space_and_survive_restarts() {
    const USERS: usize = 150;
    let mut world = World::new();
    let mut saver = Saver::new();
    for time in 1..40 {
        world.revoke_users(time % 7 * 10..USERS - time % 5, time as u64);
        world.revoke_before(time as u64);
        saver.succeeds = time % 3 != 0;
        saver.run(&mut world);
        saver.succeeds = true;
        saver.run_for_minutes(&mut world, 5);
        // Two rounds' pages and the definitions' copy, each for at most twice as many revocations as there are users.
        assert!(saver.parts.len() <= 2 + 3 * (2 * USERS / REVOCATIONS_PER_PAGE + 1));
        let before = (world.revocations(), world.hub.state.tokens.to_checkpoint());
        assert_eq!(
            saver.load_without(&["hub", "revocations"]).revocations(),
            before.0
        );
        if time % 2 == 0 {
            saver.restart(&mut world);
            assert_eq!(
                (world.revocations(), world.hub.state.tokens.to_checkpoint()),
                before
            );
        }
    }
}

/// Returns a hub with rules, a subscription that has jobs, and pages of revocations. It has saved all that.
fn saved_hub() -> (World, Saver) {
    let mut world = World::with_rules(Rules {
        log_retention: Some(LogRetention {
            seconds: 3_600,
            bytes_max: 1 << 20,
        }),
        ..Rules::default()
    });
    world.create("q", over("g"));
    world.publish_numbers(0..5, 0);
    world.pull_one("q");
    world.revoke_users(0..200, 1);
    world.revoke_before(5);
    let mut saver = Saver::new();
    saver.run_for_minutes(&mut world, 5);
    (world, saver)
}

#[test]
fn an_emptied_hub_keeps_its_rules_subscriptions_and_revocations_whichever_part_is_lost() {
    let (_, saver) = saved_hub();
    assert_eq!(saver.parts.len(), 8);
    for key in saver.parts.keys() {
        let (mut world, saver) = saved_hub();
        let rules = world.hub.state.rules.current().clone();
        let revocations = world.revocations();
        world.empty(saver.load_without(&[key])).unwrap();
        assert_eq!(*world.hub.state.rules.current(), rules);
        assert_eq!(world.revocations(), revocations);
        assert!(world.opening_error(4).is_some());
        world.publish_numbers(10..13, 0);
        assert_eq!(world.drain("q"), [10, 11, 12]);
    }
}

#[test]
fn a_repair_finds_all_revocations_without_the_log_whichever_part_is_lost() {
    let (world, saver) = saved_hub();
    let end = world.log_end();
    for lost in saver.parts.keys() {
        let mut parts = StoredParts::new(false, end);
        for (key, (covered_offset, bytes)) in saver.parts.iter().filter(|(key, _)| *key != lost) {
            parts.load(key, *covered_offset, bytes.clone()).unwrap();
        }
        let repair = Repair::new(parts, BootId(0), world.now).unwrap();
        let (changes, _) = repair.into_search(end, LogEpoch(0)).unwrap().finish();
        let mut repaired = Saver::new();
        for change in changes {
            repaired.store(change);
        }
        for other_copy in [&["hub", "revocations"][..], &["definitions"]] {
            let revocations = repaired.load_without(other_copy).revocations();
            assert_eq!(revocations, world.revocations(), "without {lost}");
        }
    }
}

#[test]
fn an_emptied_hub_has_the_subscriptions_of_the_newer_part() {
    let (mut world, mut saver) = saved_hub();
    let old_definitions = saver.parts["definitions"].clone();
    world.create("later", over("g"));
    saver.run(&mut world);
    let with_new_definitions = saver.load_without(&[]);
    saver.run_for_minutes(&mut world, 5);
    saver
        .parts
        .insert("definitions".to_owned(), old_definitions);
    for parts in [with_new_definitions, saver.load_without(&[])] {
        world.empty(parts).unwrap();
        assert_eq!(world.hub.subscription_count(), 2);
    }
}

#[test]
fn a_hub_is_not_emptied_if_what_it_had_saved_is_lost() {
    let (mut world, saver) = saved_hub();
    let refused = Err(RepairError::NoDefinitions);
    let pages = ["revocations/", "definitions/"];
    assert_eq!(world.empty(saver.load_without(&pages)), refused);
    let mut outdated = saver.load_without(&[]);
    outdated.expect_definitions(Offset(outdated.covered_end().0 + 1));
    assert_eq!(world.empty(outdated), refused);
    assert_eq!(world.empty(StoredParts::new(false, Offset(0))), refused);

    assert_eq!(world.empty(StoredParts::new(true, Offset(0))), Ok(()));
    assert_eq!(world.hub.subscription_count(), 0);
}
