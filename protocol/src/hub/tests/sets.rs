//! Checkpoints of a shared log: who writes them, when, and what a start takes.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::cluster::*;
use super::harness::*;
use crate::hub::stored::Stored;
use crate::hub::{CheckpointBounds, Checkpointer, Restoring, Step};
use crate::log::{BootId, CheckpointChange, CheckpointError, CheckpointKey, Offset, chunk_of};

const PAUSE_MS: u64 = 5_000;

type Set = BTreeMap<String, (Offset, Bytes)>;

fn checkpointer() -> Checkpointer {
    let often =
        CheckpointBounds { log_bytes_min: 0, log_bytes_per_state_byte: 0, ..CheckpointBounds::default() };
    Checkpointer::new(1, CheckpointBounds { shared_pause_ms: PAUSE_MS, ..often }, None, Stored::nothing())
}

/// Takes steps for a while; returns how far the log may be trimmed after that.
fn steps_for(ms: u64, node: &mut World, rounds: &Checkpointer, set: &mut Set) -> Option<Offset> {
    assert_eq!(rounds.step(node.now, &node.shard), Step::Idle);
    node.wait_ms(ms);
    let mut trim = None;
    loop {
        match rounds.step(node.now, &node.shard) {
            Step::Idle => return trim,
            Step::More => {}
            Step::Write(changes) => {
                for change in changes {
                    match change.with_text_key() {
                        CheckpointChange::Save { key, covers, bytes } => set.insert(key, (covers, bytes)),
                        CheckpointChange::Delete { key } => set.remove(&key),
                    };
                }
                trim = rounds.written(node.now, 0, true);
            }
        }
    }
}

/// The first record that a start from this set needs for its messages.
fn first_needed(node: &World, set: &Set) -> Result<Option<Offset>, CheckpointError> {
    let mut restoring = Restoring::default();
    set.iter().try_for_each(|(key, (covers, bytes))| restoring.load(key, *covers, bytes.clone()))?;
    Ok(restoring.resolve(&settings(), 1, BootId(99), &node.budget, Offset(u64::MAX))?.next())
}

#[test]
fn only_a_leader_writes_and_its_set_needs_nothing_that_a_former_leader_may_trim() {
    let (mut cluster, rounds, mut set) = (Cluster::new(2), checkpointer(), Set::new());
    let alice = cluster.open(B, "alice");
    cluster[B].send(&alice, [publish(1, "g", "unacknowledged")]);
    cluster.settle();
    steps_for(PAUSE_MS, &mut cluster[B], &rounds, &mut set);
    assert!(set.is_empty());
    cluster.declare_gone(B, A);
    cluster.settle();
    assert!(cluster[B].shard.term() > cluster[A].shard.term());
    assert_eq!(steps_for(PAUSE_MS - 1, &mut cluster[B], &rounds, &mut set), None);
    let trim = steps_for(1, &mut cluster[B], &rounds, &mut set);
    assert_eq!(trim, Some(Offset(cluster[B].shard.term().0 + 1)));
    assert_eq!(first_needed(&cluster[B], &set), Ok(None));
}

#[test]
fn a_set_with_a_missing_or_older_chunk_is_refused_and_one_with_a_later_chunk_is_taken() {
    let (mut cluster, rounds, mut newer) = (Cluster::new(1), checkpointer(), Set::new());
    let alice = cluster.open(A, "alice");
    steps_for(PAUSE_MS, &mut cluster[A], &rounds, &mut newer);
    let mut older = newer.clone();
    cluster[A].send(&alice, [publish(1, "nobody", "moves the ack window")]);
    cluster.settle();
    steps_for(PAUSE_MS, &mut cluster[A], &rounds, &mut newer);
    let chunk = CheckpointKey::Chunk(chunk_of(&alice.id)).to_string();
    std::mem::swap(older.get_mut(&chunk).unwrap(), newer.get_mut(&chunk).unwrap());
    assert_eq!(first_needed(&cluster[A], &older), Ok(None));
    assert_eq!(first_needed(&cluster[A], &newer), Err(CheckpointError::StaleChunk));
    newer.remove(&chunk);
    assert_eq!(first_needed(&cluster[A], &newer), Err(CheckpointError::StaleChunk));
}

#[test]
fn a_log_with_a_small_limit_was_full_before_a_round_was_due() {
    let (mut cluster, mut set) = (Cluster::new(1), Set::new());
    let bounds =
        CheckpointBounds { log_bytes_max: 4_000, shared_pause_ms: PAUSE_MS, ..CheckpointBounds::default() };
    let rounds = Checkpointer::new(1, bounds, None, Stored::nothing());
    let alice = cluster.open(A, "alice");
    cluster[A].send(&alice, [publish(1, "nobody", &"x".repeat(1_000))]);
    cluster.settle();
    steps_for(PAUSE_MS, &mut cluster[A], &rounds, &mut set);
    let trim = steps_for(PAUSE_MS, &mut cluster[A], &rounds, &mut set);
    assert_eq!(trim, Some(Offset(cluster.log.len() as u64)));
}
