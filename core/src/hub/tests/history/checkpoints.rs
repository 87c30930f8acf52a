//! History in checkpoints. After each write, a crash must restore the same buffers and outboxes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::hub::checkpoint::inventory::Inventory;
use crate::hub::tests::streams::appends::parts;
use crate::hub::{
    CheckpointConfig, CheckpointLoader, CheckpointStep, Checkpointer, Hub, Input, RestoredHub,
};
use crate::log::{
    Body, BootId, CheckpointChange, CheckpointError, CheckpointKey, HistoryRecord, Time,
};
use crate::session::MemoryBudget;
use crate::wire::Message;

/// A round is always due, and each write has one part.
fn config() -> CheckpointConfig {
    CheckpointConfig {
        log_bytes_min: 0,
        log_bytes_per_state_byte: 0,
        retry_ms: 0,
        write_bytes: 1,
        step_chunks: 1024,
        ..CheckpointConfig::default()
    }
}

/// A gateway and its store, whose log is really trimmed.
struct Stored {
    world: World,
    checkpointer: Checkpointer,
    parts: BTreeMap<CheckpointKey, (Offset, Bytes)>,
    /// The first offset that has not been trimmed.
    first: usize,
    /// The bytes of all history pages written so far.
    history_bytes_written: usize,
}

impl Stored {
    fn new(rules: Rules) -> Self {
        let checkpointer = Checkpointer::new(config(), None, Inventory::default());
        Self {
            world: hub(rules),
            checkpointer,
            parts: BTreeMap::new(),
            first: 0,
            history_bytes_written: 0,
        }
    }

    /// Performs the next write. It reaches the store if `is_stored`, and is reported as done if `is_ok`.
    /// Returns true if it was the hub part.
    fn write_with(&mut self, is_stored: bool, is_ok: bool) -> bool {
        let World { now, ref hub, .. } = self.world;
        let changes = loop {
            if let CheckpointStep::Write(changes) = self.checkpointer.step(now, hub) {
                break changes;
            }
        };
        let is_hub = matches!(
            changes[..],
            [CheckpointChange::Save {
                key: CheckpointKey::Hub,
                ..
            }]
        );
        for change in changes.into_iter().filter(|_| is_stored) {
            match change {
                CheckpointChange::Save {
                    key,
                    covered_offset,
                    bytes,
                } => {
                    self.history_bytes_written += if matches!(key, CheckpointKey::History(_)) {
                        bytes.len()
                    } else {
                        0
                    };
                    self.parts.insert(key, (covered_offset, bytes))
                }
                CheckpointChange::Delete { key } => self.parts.remove(&key),
            };
        }
        self.first = self
            .checkpointer
            .on_write_done(now, is_ok)
            .map_or(self.first, |first| first.0 as usize);
        is_hub
    }

    /// Performs the next write, and checks a crash after it. Returns true if that completes a round.
    fn write(&mut self) -> bool {
        let is_hub = self.write_with(true, true);
        self.check_crash();
        is_hub
    }

    fn finish_rounds(&mut self, count: usize) {
        (0..count).for_each(|_| while !self.write() {});
    }

    /// Restores the hub from the store, and folds the rest of the log.
    fn restore(&self, boot: BootId) -> Result<(Hub, Checkpointer), CheckpointError> {
        let mut loader = CheckpointLoader::default();
        for (key, (covered_offset, bytes)) in &self.parts {
            loader.load(&key.to_string(), *covered_offset, bytes.clone())?;
        }
        let log = &self.world.log;
        let budget = Arc::new(MemoryBudget::new(usize::MAX));
        let records = || (0..).map(Offset).zip(log.iter().cloned()).skip(self.first);
        let mut resolver =
            loader.into_resolver(&settings(), boot, &budget, Offset(log.len() as u64))?;
        records().for_each(|(offset, record)| resolver.read(offset, &record));
        let RestoredHub {
            mut hub,
            checkpointer,
            ..
        } = resolver.finish(config())?;
        hub.handle(Time(0), Input::Records(records().collect()));
        Ok((hub, checkpointer))
    }

    fn check_crash(&self) {
        let (restored, _) = self.restore(BootId(u128::MAX)).unwrap();
        let state = |hub: &Hub| {
            let outboxes = hub.sessions.by_connection_id().values().map(|key| {
                let session = &hub.sessions[*key];
                let outbox = session.outbox.lock();
                let messages: Vec<(u64, Message)> = outbox
                    .unacknowledged()
                    .map(|(id, shared)| (id, shared.message().clone()))
                    .collect();
                (
                    messages,
                    session
                        .features
                        .receipts
                        .as_ref()
                        .map(|receipts| receipts.to_checkpoint(&session.ack_window)),
                )
            });
            let mut history = hub.state.history.to_checkpoint();
            history.pages.clear();
            (
                history,
                hub.state.history.digest(),
                outboxes.collect::<Vec<_>>(),
            )
        };
        assert_eq!(state(&restored), state(&self.world.hub));
    }

    /// Replaces the gateway with a new boot that is restored from the store.
    fn crash(&mut self) {
        self.world.start();
        (self.world.hub, self.checkpointer) = self.restore(self.world.boot_id()).unwrap();
        self.world.boot();
    }

    fn history_pages(&self) -> impl Iterator<Item = &Bytes> {
        self.parts
            .iter()
            .filter(|(key, _)| matches!(key, CheckpointKey::History(_)))
            .map(|(_, (_, bytes))| bytes)
    }
}

#[derive(Debug, Clone)]
enum Step {
    Send { group: u8, count: usize },
    Rewind { session: u8, group: u8, count: u32 },
    Acknowledge { session: u8 },
    Delete { group: u8 },
    Wait { ms: u64 },
    Write { count: usize },
    FailWrite { is_stored: bool },
    Crash,
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..3_u8, 1..9_usize).prop_map(|(group, count)| Step::Send { group, count }),
        4 => (0..2_u8, 0..3_u8, 0..4_u32)
            .prop_map(|(session, group, count)| Step::Rewind { session, group, count }),
        2 => (0..2_u8).prop_map(|session| Step::Acknowledge { session }),
        1 => (0..3_u8).prop_map(|group| Step::Delete { group }),
        1 => (0..12_000_u64).prop_map(|ms| Step::Wait { ms }),
        10 => (1..5_usize).prop_map(|count| Step::Write { count }),
        2 => any::<bool>().prop_map(|is_stored| Step::FailWrite { is_stored }),
        1 => Just(Step::Crash),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    #[ignore = "slow"]
    fn a_crash_after_any_write_restores_history_and_rewound_messages(steps in vec(any_step(), 20..70)) {
        let mut stored = Stored::new(rules([rule("g0", 2, 30), rule("g?", 12, 30)]));
        let mut clients = ["alice", "bob"].map(|id| stored.world.open(id));
        for (step, ack_id) in steps.into_iter().zip(0..) {
            let world = &mut stored.world;
            match step {
                Step::Send { group, count } => {
                    world.say(&format!("g{group}"), &vec![ack_id.to_string(); count].join(" "));
                }
                Step::Rewind { session, group, count } => {
                    let client = &clients[usize::from(session)];
                    let name = format!("g{group}");
                    world.send(client, [rewind(ack_id, &name, count), leave(None, &name)]);
                    world.commit_all();
                }
                Step::Acknowledge { session } => {
                    let client = &clients[usize::from(session)];
                    let last = client.attachment.outbox.lock().sequence_ids().last;
                    world.send(client, [acknowledge(last), leave(None, "x")]);
                    world.commit_all();
                }
                Step::Delete { group: number } => {
                    world.execute(Action::Append(Body::History(HistoryRecord::HistoryDeleted(group(&format!("g{number}")))))).unwrap();
                }
                Step::Wait { ms } => world.now = world.now.plus_ms(ms),
                Step::Write { count } => (0..count).for_each(|_| _ = stored.write()),
                Step::FailWrite { is_stored } => _ = stored.write_with(is_stored, false),
                Step::Crash => {
                    stored.crash();
                    clients = clients.map(|client| stored.world.resume_after_wait(&client));
                    // The first ack after a restart is checked for a rollback.
 clients.iter().for_each(|client| stored.world.send(client, [acknowledge(0)]));
                }
            }
        }
        stored.finish_rounds(3);
        prop_assert_eq!(stored.history_pages().count(), stored.world.hub.state.history.pages().len());
    }
}

#[test]
fn a_rewound_message_behind_a_newer_one_is_copied() {
    let mut stored = Stored::new(keep(1));
    stored.world.say("g", "old");
    let alice = stored.world.open_in("alice", &["other"]);
    stored.finish_rounds(2);
    stored.world.say("other", "new");
    stored.world.round_trip(&alice, rewind(1, "g", 1));
    stored
        .world
        .execute(Action::Append(Body::History(
            HistoryRecord::HistoryDeleted(group("g")),
        )))
        .unwrap();
    stored.finish_rounds(3);
    stored.crash();
    assert_eq!(stored.world.outbox_of("alice"), ["new", "old"]);
}

#[test]
fn a_message_that_is_rewound_and_pruned_during_a_round_is_restored() {
    let mut stored = Stored::new(keep(1));
    stored.world.say("g", "old");
    stored.finish_rounds(2);
    let alice = stored.world.open("alice");
    assert!(!stored.write(), "the session's chunk is written");
    stored.world.round_trip(&alice, rewind(1, "g", 1));
    stored.world.say("g", "new");
    stored.finish_rounds(1);
    stored.crash();
    assert_eq!(stored.world.outbox_of("alice"), ["old", "new"]);
}

#[test]
fn the_pages_of_a_hub_part_whose_write_is_in_doubt_are_kept() {
    let mut stored = Stored::new(keep(1));
    stored.world.say("g", "a");
    stored.finish_rounds(2);
    stored.world.say("g", "b");
    assert!(!stored.write() && stored.write_with(true, false));
    stored.world.say("g", "c");
    stored.finish_rounds(1);
    assert_eq!(stored.history_pages().count(), 3);
    stored.finish_rounds(1);
    assert_eq!(stored.history_pages().count(), 1);
}

#[test]
fn a_restored_message_has_a_revision_only_if_it_was_delivered_with_one() {
    let mut stored = Stored::new(keep(1));
    let alice = stored.world.open_in("alice", &["g", "late"]);
    stored.world.say("g", "a");
    stored.world.say("late", "b");
    stored.world.configure(rules([rule("late", 1, 30)]));
    // After one round the messages are read from the log, and after two from their copies.
    for _ in 0..2 {
        stored.finish_rounds(1);
        stored.crash();
        assert_eq!(
            stored.first > 4,
            stored
                .parts
                .keys()
                .any(|key| matches!(key, CheckpointKey::Message(_)))
        );
        let alice = stored.world.resume_after_wait(&alice);
        assert_eq!(stored.world.read_frames(&alice), ["1 a@3", "2 b"]);
    }
}

#[test]
fn a_round_writes_only_new_pages_and_sparse_ones_are_merged() {
    let mut stored = Stored::new(rules([rule("hot", 20, 30), rule("g?", 100, 30)]));
    for number in 0..200 {
        stored.world.say(&format!("g{}", number % 2), "quiet");
        stored.world.say("hot", "a b c d e f g h");
    }
    while !stored.write_with(true, true) {}
    assert!(
        stored.history_pages().count() <= 220 / 2,
        "{} pages",
        stored.history_pages().count()
    );
    let whole = std::mem::take(&mut stored.history_bytes_written);
    stored.crash();
    stored.world.say("g0", "new");
    stored.finish_rounds(2);
    assert!(
        stored.history_bytes_written * 20 < whole,
        "{} of {whole} bytes",
        stored.history_bytes_written
    );
}

#[test]
fn deleted_messages_leave_the_store() {
    let mut stored = Stored::new(keep(10));
    stored.world.say("g1", "a b c d");
    stored.world.say("g2", "secret");
    stored.world.say("g1", "e f g h i");
    stored.finish_rounds(1);
    let has_secret = |stored: &Stored| {
        stored
            .history_pages()
            .any(|page| page.windows(6).any(|bytes| bytes == b"secret"))
    };
    assert!(has_secret(&stored));
    stored
        .world
        .execute(Action::Append(Body::History(
            HistoryRecord::HistoryDeleted(group("g2")),
        )))
        .unwrap();
    stored.finish_rounds(2);
    assert!(!has_secret(&stored));
}

#[test]
fn a_missing_page_fails_the_restore() {
    let mut stored = Stored::new(keep(10));
    stored.world.say("g", "a");
    stored.finish_rounds(1);
    stored
        .parts
        .retain(|key, _| !matches!(key, CheckpointKey::History(_)));
    assert!(matches!(
        stored.restore(BootId(9)),
        Err(CheckpointError::Invalid(_))
    ));
}

#[test]
fn a_crash_after_any_write_restores_the_joined_messages_in_outboxes() {
    for write_bytes in [1, 400, 1 << 20] {
        let mut stored = Stored::new(keep(1));
        let config = CheckpointConfig {
            write_bytes,
            ..config()
        };
        stored.checkpointer = Checkpointer::new(config, None, Inventory::default());
        stored.world.append(&parts(1, "a b")).unwrap();
        stored.finish_rounds(2);
        let names = ["alice", "bob", "carol", "dave"];
        for (name, from) in names.into_iter().zip([3, 3, 4, 4]) {
            stored.world.append(&parts(from, "c")).unwrap();
            let client = stored.world.open(name);
            stored.world.round_trip(&client, rewind(1, "g", 1));
        }
        stored.world.say("g", "new");
        assert_eq!(stored.world.kept("g"), "new");
        stored.finish_rounds(3);
        stored.crash();
        assert_eq!(stored.world.outbox_of("alice"), ["abc", "c", "new"]);
        assert_eq!(stored.world.outbox_of("dave"), ["abcc", "new"]);
    }
}

#[test]
fn a_chunk_is_not_stored_before_the_copy_of_its_joined_message() {
    let mut stored = Stored::new(keep(1));
    stored.world.append(&parts(1, "a b")).unwrap();
    let alice = stored.world.open("alice");
    stored.finish_rounds(2);
    stored.world.round_trip(&alice, rewind(1, "g", 1));
    for is_stored in [false, true, false] {
        stored.write_with(is_stored, false);
        stored.check_crash();
    }
    stored.finish_rounds(1);
    let has_copy = |stored: &Stored| {
        let mut keys = stored.parts.keys();
        keys.any(|key| matches!(key, CheckpointKey::Message(_)))
    };
    assert!(has_copy(&stored));
    stored
        .world
        .send(&alice, [acknowledge(1), leave(None, "x")]);
    stored.world.commit_all();
    stored.finish_rounds(1);
    assert!(!has_copy(&stored));
}
