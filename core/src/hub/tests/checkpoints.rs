//! R11, R13: restoring a checkpoint and folding the records after it gives the same state as folding the
//! whole log. This holds for any crash point and any partly stored round.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

use super::super::*;
use super::harness::{audit_of, record_summary, settings};
use super::random_log::{CommandKind, LogWriter, SESSIONS, SelectionSpec, Step, offset_of, step};
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::log::{
    BootId, CHUNKS, CheckpointChange, ChunkCheckpoint, Disconnected, HubCheckpoint,
    MessageCheckpoint, Offset, RememberedRequest, SessionCheckpoint, Time, TombstoneCheckpoint,
};
use crate::session::MemoryBudget;
use crate::wire::{ConnectionId, GroupName, SequenceId};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    #[ignore = "slow"]
    fn r11_a_restored_hub_equals_one_that_folded_the_whole_log(actions in vec(action(), 1..400)) {
        let mut world = World::new();
        for action in &actions {
            world.perform(action);
        }
        world.perform(&Action::Crash(false));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(75))]

    /// Generates mostly requests and crashes, so that request pages are created and dropped between crashes.
    #[test]
    #[ignore = "slow"]
    fn r8_executed_requests_survive_a_crash_after_any_checkpoint_write(
        requests in vec((0u8..24, 1usize..30, 0usize..3), 20..60),
        is_stored in any::<bool>(),
    ) {
        let mut world = World::new();
        for (id, steps, writes) in requests {
            for id in [id, (id + 7) % 24] {
                world.perform(&Action::Log(Step::Command(SelectionSpec::everybody(), Some(id), CommandKind::Refused)));
            }
            world.perform(&Action::Fold(usize::MAX));
            for _ in 0..steps {
                world.perform(&Action::Step);
                (0..writes).for_each(|_| world.perform(&Action::WriteDone(true, true)));
            }
            if steps % 4 == 0 {
                world.perform(&Action::Crash(is_stored));
            }
        }
        world.perform(&Action::Crash(is_stored));
    }
}

#[derive(Debug, Clone)]
enum Action {
    Log(Step),
    /// The hub folds some records.
    Fold(usize),
    /// The hub takes one step of a checkpoint round.
    Step,
    /// The hub's write completes: stored, refused, or stored but reported as failed.
    WriteDone(bool, bool),
    /// The hub completes its round. With single steps alone, few runs would trim a message that a session keeps.
    FinishRound,
    /// A client sends a sequence ack that is not recorded in the log.
    Acknowledge(&'static str, u64),
    /// A crash. The flag is true if the write in flight is stored.
    Crash(bool),
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        20 => step().prop_map(Action::Log),
        6 => (1usize..40).prop_map(Action::Fold),
        16 => Just(Action::Step),
        16 => (prop::bool::weighted(0.95), any::<bool>())
            .prop_map(|(is_ok, is_stored)| Action::WriteDone(is_ok, is_ok || is_stored)),
        1 => Just(Action::FinishRound),
        2 => (prop::sample::select(SESSIONS.to_vec()), 0u64..200)
            .prop_map(|(id, sequence_id)| Action::Acknowledge(id, sequence_id)),
        1 => any::<bool>().prop_map(Action::Crash),
    ]
}

/// A hub whose log and checkpoint store survive crashes.
struct World {
    writer: LogWriter,
    /// Records before this index are trimmed.
    first_untrimmed: usize,
    store: BTreeMap<String, (Offset, Bytes)>,
    hub: Hub,
    /// The number of records that the hub has folded.
    folded: usize,
    checkpointer: Checkpointer,
    write: Option<Vec<CheckpointChange>>,
    /// The sequence acks since the last start that are not in the log.
    acknowledged: BTreeMap<&'static str, u64>,
    /// The number of completed rounds.
    rounds: usize,
}

/// The checkpoint, queued messages and expiry time of each session.
type SessionStates = BTreeMap<String, (SessionCheckpoint, Vec<MessageCheckpoint>, Option<Time>)>;

const CONFIG: CheckpointConfig = CheckpointConfig {
    log_bytes_min: 500,
    log_bytes_per_state_byte: 0,
    idle_log_bytes_min: u64::MAX,
    idle_delay_ms: 1000,
    change_delay_ms: None,
    retry_ms: 0,
    shared_pause_ms: 0,
    log_bytes_max: u64::MAX,
    write_bytes: 300,
    step_chunks: 400,
    step_bytes: 200,
};
const NOW: Time = Time(0);

impl World {
    fn new() -> Self {
        let mut world = Self {
            writer: LogWriter::new(7),
            first_untrimmed: 0,
            store: BTreeMap::new(),
            hub: Hub::new(
                settings(),
                BootId(0),
                Arc::new(MemoryBudget::new(usize::MAX)),
            ),
            folded: 0,
            checkpointer: Checkpointer::new(
                CONFIG,
                None,
                checkpoint::inventory::Inventory::default(),
            ),
            write: None,
            acknowledged: BTreeMap::new(),
            rounds: 0,
        };
        world.writer.window_requests = 7;
        world.start();
        world
    }

    fn perform(&mut self, action: &Action) {
        match action {
            // Boot records are written by `start`, so this step becomes a crash.
            Action::Log(Step::Boot) => self.crash(true),
            Action::Log(step) => self.writer.apply_step(step),
            Action::Fold(records) => self.fold(*records),
            Action::Step => {
                if let CheckpointStep::Write(changes) = self.checkpointer.step(NOW, &self.hub) {
                    self.write = Some(changes);
                }
            }
            Action::WriteDone(is_ok, is_stored) => {
                let Some(changes) = self.write.take() else {
                    return;
                };
                if *is_stored {
                    self.store(changes);
                }
                let trimmed = self.checkpointer.on_write_done(NOW, *is_ok);
                if let Some(before) = trimmed {
                    self.rounds += 1;
                    let count = self.writer.log.len();
                    self.first_untrimmed = (self.first_untrimmed..count)
                        .find(|at| offset_of(*at) >= before)
                        .unwrap_or(count);
                }
            }
            Action::FinishRound => loop {
                self.perform(&Action::WriteDone(true, true));
                match self.checkpointer.step(NOW, &self.hub) {
                    CheckpointStep::Idle => break,
                    CheckpointStep::Continue => {}
                    CheckpointStep::Write(changes) => self.write = Some(changes),
                }
            },
            Action::Acknowledge(id, sequence_id) => {
                let hub = &self.hub;
                if let Some(&key) = hub.sessions.by_connection_id().get(*id) {
                    hub.sessions[key].outbox.lock().acknowledge(*sequence_id);
                    let highest_acked = self.acknowledged.entry(id).or_default();
                    *highest_acked = (*highest_acked).max(*sequence_id);
                }
            }
            Action::Crash(is_stored) => self.crash(*is_stored),
        }
    }

    fn store(&mut self, changes: Vec<CheckpointChange>) {
        for change in changes {
            match change {
                CheckpointChange::Save {
                    key,
                    covered_offset: covers,
                    bytes,
                } => {
                    self.store.insert(key.to_string(), (covers, bytes));
                }
                CheckpointChange::Delete { key } => drop(self.store.remove(&key.to_string())),
            }
        }
    }

    fn crash(&mut self, is_stored: bool) {
        if let Some(changes) = self.write.take()
            && is_stored
        {
            self.store(changes);
        }
        let before: BTreeMap<String, Vec<SequenceId>> = self
            .hub
            .sessions
            .values()
            .map(|session| {
                (
                    session.identity.connection_id.to_string(),
                    unacked_ids(&session.to_checkpoint(0)),
                )
            })
            .collect();
        self.start();
        self.check(&before);
    }

    /// Starts a process: restores the checkpoint, then folds the remaining records and its own boot record.
    fn start(&mut self) {
        let mut loader = CheckpointLoader::default();
        for (key, (covers, bytes)) in &self.store {
            loader.load(key, *covers, bytes.clone()).unwrap();
        }
        let end = offset_of(self.writer.log.len());
        let boot = BootId(self.writer.boot.0 + 1);
        let budget = Arc::new(MemoryBudget::new(usize::MAX));
        let mut resolver = loader
            .into_resolver(&settings(), boot, &budget, end)
            .unwrap();
        while let Some(offset) = resolver.first_missing_offset() {
            let at = (offset.0 / 3) as usize;
            assert!(
                at >= self.first_untrimmed,
                "a message was trimmed that a session keeps"
            );
            resolver.read(offset, &self.writer.log[at]);
            assert_ne!(
                resolver.first_missing_offset(),
                Some(offset),
                "the record has no such message"
            );
        }
        let RestoredHub {
            hub,
            checkpointer,
            applied,
        } = resolver.finish(CONFIG).unwrap();
        let from = applied.map_or(0, |applied| applied.0 as usize / 3 + 1);
        assert!(
            from >= self.first_untrimmed,
            "a record was trimmed that is to be folded"
        );
        self.writer.apply_step(&Step::Boot);
        self.folded = from;
        self.hub = hub;
        self.checkpointer = checkpointer;
        self.fold(usize::MAX);
        assert!(self.hub.is_live());
    }

    fn fold(&mut self, records: usize) {
        let from = self.folded;
        let to = self.writer.log.len().min(from.saturating_add(records));
        let batch = (from..to)
            .map(|at| (offset_of(at), Arc::clone(&self.writer.log[at])))
            .collect();
        self.folded = to;
        self.hub.handle(NOW, Input::Records(batch));
        while self.hub.has_pending_records() {
            self.hub.handle(NOW, Input::Continue);
        }
        while let Some(output) = self.hub.poll_output() {
            let is_notified = matches!(output, Output::Disconnected(_) | Output::Ended(_));
            let ends_stream = matches!(&output, Output::Append { records, .. }
                if record_summary(&records[0]) == "streamed s 1");
            let is_handoff = matches!(&output, Output::Append { records, .. }
                if record_summary(&records[0]).starts_with("handed off "));
            assert!(
                is_notified || ends_stream || is_handoff,
                "only cancelled streams are left to end, and ended sessions to hand off"
            );
        }
    }

    /// Checks that the hub matches one that has folded the whole log.
    fn check(&self, before: &BTreeMap<String, Vec<SequenceId>>) {
        let mut reference = Hub::new(
            settings(),
            self.writer.boot,
            Arc::new(MemoryBudget::new(usize::MAX)),
        );
        let records = self.writer.log.iter().enumerate();
        let records = records
            .map(|(at, record)| (offset_of(at), Arc::clone(record)))
            .collect();
        reference.handle(NOW, Input::Records(records));
        while reference.has_pending_records() {
            reference.handle(NOW, Input::Continue);
        }
        assert_eq!(hub_part(&self.hub), hub_part(&reference));
        assert_eq!(members(&self.hub), members(&reference));
        assert_eq!(
            pending_notifications(&self.hub),
            pending_notifications(&reference)
        );
        assert_eq!(tombstones(&self.hub), tombstones(&reference));
        let counts = audit_of(&self.hub);
        let expected_counts = audit_of(&reference);
        assert_eq!((counts.imbalance, expected_counts.imbalance), (0, 0));
        assert_eq!(counts.owed, expected_counts.owed);
        let mut restored = state(&self.hub);
        let mut expected = state(&reference);
        for (id, (session, messages, _)) in &mut expected {
            // Unlogged acks may be lost, but only acknowledged messages may be missing.
            let Some((restored, restored_messages, _)) = restored.get_mut(id) else {
                continue;
            };
            let acknowledged = session
                .unacknowledged
                .len()
                .saturating_sub(restored.unacknowledged.len());
            let acked_ids = session.unacknowledged[..acknowledged]
                .iter()
                .map(|run| run.first_id);
            let ids_before = before.get(id.as_str()).map_or(&[][..], Vec::as_slice);
            let highest_acked = self
                .acknowledged
                .get(id.as_str())
                .copied()
                .unwrap_or_default();
            for lost in acked_ids {
                assert!(
                    lost <= highest_acked && !ids_before.contains(&lost),
                    "{lost} of {id} was not acknowledged"
                );
            }
            session.unacknowledged.drain(..acknowledged);
            let waiting = unacked_ids(session);
            session.latest.retain(|value| waiting.contains(&value.id));
            messages.drain(..acknowledged);
            session.counts.acknowledged += acknowledged as u64;
            assert_eq!(restored_messages, messages);
        }
        assert_eq!(restored, expected);
    }
}

fn tombstones(hub: &Hub) -> Vec<TombstoneCheckpoint> {
    let mut tombstones = Vec::new();
    for chunk in 0..CHUNKS {
        let mut checkpoint = ChunkCheckpoint::default();
        hub.features.save_chunk(chunk, &mut checkpoint);
        tombstones.extend(checkpoint.tombstones);
    }
    tombstones
}

/// This log has gaps between all offsets, so each run is a single message.
fn unacked_ids(session: &SessionCheckpoint) -> Vec<SequenceId> {
    let runs = session.unacknowledged.iter();
    runs.map(|run| run.first_id).collect()
}

/// Returns the state outside of sessions: the applied offset, the hub checkpoint and the remembered requests.
fn hub_part(hub: &Hub) -> (Option<Offset>, HubCheckpoint, Vec<RememberedRequest>) {
    let [plain, repeatable] = hub.state.dedup.pages();
    let requests = [plain, repeatable, hub.state.message_ids.pages()].map(|pages| {
        pages
            .iter()
            .map(|(_, request)| *request)
            .collect::<Vec<_>>()
    });
    (
        hub.applied_offset(),
        hub.state.to_checkpoint(),
        requests.concat(),
    )
}

fn state(hub: &Hub) -> SessionStates {
    let mut state = SessionStates::new();
    for key in hub.sessions.keys_where(|_| true) {
        let session = &hub.sessions[key];
        let outbox = session.outbox.lock();
        let responses = session
            .features
            .invocations
            .iter()
            .flat_map(|invocations| invocations.bodies());
        let messages = outbox
            .unacknowledged()
            .map(|(_, message)| message)
            .chain(responses);
        let messages: Vec<_> = messages.map(|message| message.to_checkpoint()).collect();
        let bytes: usize = outbox
            .unacknowledged()
            .map(|(_, message)| message.content_bytes())
            .sum();
        assert_eq!(outbox.content_bytes(), bytes);
        drop(outbox);
        assert!(
            session
                .local
                .expires_at
                .as_deref()
                .is_none_or(|at| hub.timers.contains(*at, Timer::Expire(key)))
        );
        let entry = (
            session.to_checkpoint(hub.sessions.owed_to(session)),
            messages,
            session.local.expires_at.as_deref().copied(),
        );
        assert_eq!(
            state.insert(session.identity.connection_id.to_string(), entry),
            None
        );
    }
    // One timer per session, plus at most one that ends the allowance for restored state.
    // At most one more removes expired message ids, one ends idle streams, and one drops expired tombstones.
    let count = |timer| hub.timers.count_of(Timer::Feature(timer)).min(1);
    let sweeps = count(FeatureTimer::MessageIds)
        + count(FeatureTimer::IdleStreams)
        + count(FeatureTimer::Tombstones);
    assert!((hub.sessions.len()..=hub.sessions.len() + 1).contains(&(hub.timers.len() - sweeps)));
    let in_chunks: usize = hub.sessions.by_chunk().values().map(BTreeSet::len).sum();
    assert_eq!(
        (in_chunks, hub.sessions.by_connection_id().len()),
        (hub.sessions.len(), hub.sessions.len())
    );
    state
}

/// Returns the pending `disconnected` notifications, sorted by connection id.
fn pending_notifications(hub: &Hub) -> Vec<Disconnected> {
    let mut notifications: Vec<_> = (0..CHUNKS)
        .flat_map(|chunk| hub.features.webhooks.in_chunk(chunk))
        .cloned()
        .collect();
    assert_eq!(notifications.len(), hub.pending_notifications());
    notifications.sort_unstable_by(|a, b| {
        a.subject
            .identity
            .connection_id
            .cmp(&b.subject.identity.connection_id)
    });
    notifications
}

fn members(hub: &Hub) -> BTreeMap<GroupName, BTreeSet<ConnectionId>> {
    let mut members_by_group: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (group, members) in hub.sessions.groups().iter() {
        let ids = members
            .keys()
            .map(|key| hub.sessions[*key].identity.connection_id.clone());
        members_by_group
            .entry(group.clone())
            .or_default()
            .extend(ids);
    }
    members_by_group
}
