//! Checkpoints of a shared log: which gateway writes them, when, and what a restart needs.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::cluster::*;
use super::harness::*;
use crate::hub::checkpoint::inventory::Inventory;
use crate::hub::{CheckpointConfig, CheckpointLoader, CheckpointStep, Checkpointer};
use crate::log::{BootId, CheckpointChange, CheckpointError, CheckpointKey, Offset, chunk_of};

const PAUSE_MS: u64 = 5_000;

type CheckpointSet = BTreeMap<String, (Offset, Bytes)>;

fn checkpointer() -> Checkpointer {
    let eager_config = CheckpointConfig {
        log_bytes_min: 0,
        log_bytes_per_state_byte: 0,
        ..CheckpointConfig::default()
    };
    Checkpointer::new(
        CheckpointConfig {
            shared_pause_ms: PAUSE_MS,
            ..eager_config
        },
        None,
        Inventory::default(),
    )
}

/// Advances the clock by `ms` and steps the checkpointer. Returns the offset up to which the log may be
/// trimmed.
fn run_steps_after(
    ms: u64,
    node: &mut World,
    checkpoints: &mut Checkpointer,
    set: &mut CheckpointSet,
) -> Option<Offset> {
    assert_eq!(checkpoints.step(node.now, &node.hub), CheckpointStep::Idle);
    node.wait_ms(ms);
    let mut trim = None;
    loop {
        match checkpoints.step(node.now, &node.hub) {
            CheckpointStep::Idle => return trim,
            CheckpointStep::Continue => {}
            CheckpointStep::Write(changes) => {
                for change in changes {
                    match change.with_string_key() {
                        CheckpointChange::Save {
                            key,
                            covered_offset: covers,
                            bytes,
                        } => set.insert(key, (covers, bytes)),
                        CheckpointChange::Delete { key } => set.remove(&key),
                    };
                }
                trim = checkpoints.on_write_done(node.now, true);
            }
        }
    }
}

/// Returns the offset of the first record that is needed to restore the messages of this set.
fn first_needed(node: &World, set: &CheckpointSet) -> Result<Option<Offset>, CheckpointError> {
    let mut loader = CheckpointLoader::default();
    set.iter()
        .try_for_each(|(key, (covers, bytes))| loader.load(key, *covers, bytes.clone()))?;
    Ok(loader
        .into_resolver(&settings(), BootId(99), &node.budget, Offset(u64::MAX))?
        .first_missing_offset())
}

#[test]
fn only_a_leader_writes_and_its_set_needs_nothing_that_a_former_leader_may_trim() {
    let mut cluster = Cluster::new(2);
    let mut checkpoints = checkpointer();
    let mut set = CheckpointSet::new();
    let alice = cluster.open(B, "alice");
    cluster[B].send(&alice, [publish(1, "g", "unacknowledged")]);
    cluster.commit_all();
    run_steps_after(PAUSE_MS, &mut cluster[B], &mut checkpoints, &mut set);
    assert!(set.is_empty());
    cluster.declare_gone(B, A);
    cluster.commit_all();
    assert!(cluster[B].hub.term() > cluster[A].hub.term());
    assert_eq!(
        run_steps_after(PAUSE_MS - 1, &mut cluster[B], &mut checkpoints, &mut set),
        None
    );
    let trim = run_steps_after(1, &mut cluster[B], &mut checkpoints, &mut set);
    assert_eq!(trim, Some(Offset(cluster[B].hub.term().0 + 1)));
    assert_eq!(first_needed(&cluster[B], &set), Ok(None));
}

#[test]
fn a_write_stays_in_its_term_and_a_leader_that_returns_writes_a_whole_new_set() {
    let mut cluster = Cluster::new(2);
    let mut checkpoints = checkpointer();
    let alice = cluster.open(B, "alice");
    let mut set = CheckpointSet::new();
    run_steps_after(PAUSE_MS, &mut cluster[A], &mut checkpoints, &mut set);
    let first_term = checkpoints.term();
    cluster[B].send(&alice, [publish(1, "g", "unacknowledged")]);
    cluster.commit_all();
    cluster[A].wait_ms(PAUSE_MS);
    let mut step = |node: &World| checkpoints.step(node.now, &node.hub);
    while !matches!(step(&cluster[A]), CheckpointStep::Write(_)) {}
    for (leader, successor) in [(A, B), (B, A)] {
        cluster.resign(leader, successor);
        cluster.commit_all();
        assert_eq!(step(&cluster[A]), CheckpointStep::Idle);
    }
    checkpoints.on_write_done(cluster[A].now, true);
    assert_eq!(checkpoints.term(), first_term);

    set.clear();
    let trim = run_steps_after(PAUSE_MS, &mut cluster[A], &mut checkpoints, &mut set);
    assert_eq!(checkpoints.term(), cluster[A].hub.term());
    assert_eq!(trim, Some(Offset(checkpoints.term().0 + 1)));
    assert_eq!(first_needed(&cluster[A], &set), Ok(None));
}

#[test]
fn a_set_with_a_missing_or_older_chunk_is_refused_and_one_with_a_later_chunk_is_accepted() {
    let mut cluster = Cluster::new(1);
    let mut checkpoints = checkpointer();
    let mut newer = CheckpointSet::new();
    let alice = cluster.open(A, "alice");
    run_steps_after(PAUSE_MS, &mut cluster[A], &mut checkpoints, &mut newer);
    let mut older = newer.clone();
    cluster[A].send(&alice, [publish(1, "nobody", "moves the ack window")]);
    cluster.commit_all();
    run_steps_after(PAUSE_MS, &mut cluster[A], &mut checkpoints, &mut newer);
    let chunk = CheckpointKey::Chunk(chunk_of(&alice.id)).to_string();
    std::mem::swap(
        older.get_mut(&chunk).unwrap(),
        newer.get_mut(&chunk).unwrap(),
    );
    assert_eq!(first_needed(&cluster[A], &older), Ok(None));
    assert_eq!(
        first_needed(&cluster[A], &newer),
        Err(CheckpointError::StaleChunk)
    );
    newer.remove(&chunk);
    assert_eq!(
        first_needed(&cluster[A], &newer),
        Err(CheckpointError::StaleChunk)
    );
}

#[test]
fn a_log_with_a_small_limit_is_checkpointed_before_it_fills() {
    let mut cluster = Cluster::new(1);
    let mut set = CheckpointSet::new();
    let config = CheckpointConfig {
        log_bytes_max: 4_000,
        shared_pause_ms: PAUSE_MS,
        ..CheckpointConfig::default()
    };
    let mut checkpoints = Checkpointer::new(config, None, Inventory::default());
    let alice = cluster.open(A, "alice");
    cluster[A].send(&alice, [publish(1, "nobody", &"x".repeat(1_000))]);
    cluster.commit_all();
    run_steps_after(PAUSE_MS, &mut cluster[A], &mut checkpoints, &mut set);
    let trim = run_steps_after(PAUSE_MS, &mut cluster[A], &mut checkpoints, &mut set);
    assert_eq!(trim, Some(Offset(cluster.log.len() as u64)));
}
