//! Checkpoint rounds: their timing, the size of their writes, and sessions that are ending.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::harness::*;
use crate::hub::CheckpointStep;
use crate::hub::checkpoint::inventory::Inventory;
use crate::hub::{
    CheckpointConfig, CheckpointLoader, Checkpointer, HubConfig, OpenError, StoragePressure,
};
use crate::log::{BootId, CheckpointChange, CheckpointKey, EndReason, Offset, Time};
use crate::session::OutboxLimits;

const CONFIG: CheckpointConfig = CheckpointConfig {
    log_bytes_min: 10_000,
    log_bytes_per_state_byte: 2,
    idle_log_bytes_min: u64::MAX,
    idle_delay_ms: 60_000,
    change_delay_ms: None,
    retry_ms: 10_000,
    shared_pause_ms: 0,
    log_bytes_max: u64::MAX,
    write_bytes: 1_000,
    step_chunks: 100,
    step_bytes: 1 << 20,
};

const IDLE_LOG_BYTES: u64 = 5_000;

/// Steps the checkpointer until it is idle. Returns the sizes of its writes and the offset up to which the
/// log may be trimmed.
fn run_round(world: &World, checkpointer: &mut Checkpointer) -> (Vec<usize>, Option<Offset>) {
    let mut writes = Vec::new();
    let mut trim = None;
    loop {
        match checkpointer.step(world.now, &world.hub) {
            CheckpointStep::Idle => return (writes, trim),
            CheckpointStep::Continue => {}
            CheckpointStep::Write(changes) => {
                writes.push(changes.len());
                trim = trim.max(checkpointer.on_write_done(world.now, true));
            }
        }
    }
}

fn checkpointer() -> Checkpointer {
    Checkpointer::new(CONFIG, None, Inventory::default())
}

/// Grows the log by at least `bytes`.
fn grow_log(world: &mut World, client: &Client, bytes: u64) {
    let until = world.hub.applied_bytes() + bytes;
    while world.hub.applied_bytes() < until {
        world.round_trip(client, leave(None, "nowhere"));
    }
}

#[test]
fn a_round_starts_when_the_log_has_grown_and_trims_to_the_previous_round() {
    let mut world = World::new();
    let alice = world.open("alice");
    let mut checkpointer = checkpointer();
    assert_eq!(run_round(&world, &mut checkpointer), (vec![], None));
    let missing = CONFIG.log_bytes_min - world.hub.applied_bytes();
    grow_log(&mut world, &alice, missing - 96);
    assert_eq!(
        run_round(&world, &mut checkpointer),
        (vec![], None),
        "not yet"
    );
    grow_log(&mut world, &alice, 96);
    let first = world.hub.applied_offset().unwrap();
    assert_eq!(
        run_round(&world, &mut checkpointer),
        (vec![1, 1], None),
        "alice's chunk, then the hub's part"
    );
    grow_log(&mut world, &alice, CONFIG.log_bytes_min);
    assert_eq!(
        run_round(&world, &mut checkpointer),
        (vec![1], Some(Offset(first.0 + 1))),
        "alice's chunk is unchanged"
    );
}

#[test]
fn a_large_state_makes_rounds_rarer() {
    let mut world = World::new();
    let alice = world.open("alice");
    for n in 0..100 {
        world.open(&format!("bob {n} {}", "x".repeat(50)));
    }
    let mut checkpointer = checkpointer();
    grow_log(&mut world, &alice, CONFIG.log_bytes_min);
    assert!(!run_round(&world, &mut checkpointer).0.is_empty());
    grow_log(&mut world, &alice, CONFIG.log_bytes_min);
    assert_eq!(
        run_round(&world, &mut checkpointer),
        (vec![], None),
        "a hundred sessions take more than half of that"
    );
    grow_log(&mut world, &alice, 3 * CONFIG.log_bytes_min);
    assert!(run_round(&world, &mut checkpointer).1.is_some());
}

#[test]
fn an_idle_log_is_trimmed_completely() {
    let mut world = World::new();
    let alice = world.open("alice");
    let config = CheckpointConfig {
        idle_log_bytes_min: IDLE_LOG_BYTES,
        ..CONFIG
    };
    let mut checkpointer = Checkpointer::new(config, None, Inventory::default());
    assert_eq!(run_round(&world, &mut checkpointer).0.len(), 0);
    grow_log(&mut world, &alice, IDLE_LOG_BYTES);
    let deadline = checkpointer.poll_timeout(&world.hub).unwrap();
    assert_eq!(deadline, world.now.plus_ms(CONFIG.idle_delay_ms));
    world.now = Time(deadline.0 - 1);
    assert_eq!(run_round(&world, &mut checkpointer), (vec![], None));
    world.now = deadline;
    let applied = world.hub.applied_offset().unwrap();
    let (writes, trim) = run_round(&world, &mut checkpointer);
    assert_eq!(
        (writes, trim),
        (vec![1, 1, 1], Some(Offset(applied.0 + 1))),
        "a round, and the next one at once"
    );
    assert_eq!(
        checkpointer.poll_timeout(&world.hub),
        None,
        "there is nothing left to trim"
    );
}

#[test]
fn idle_rounds_keep_their_delay_while_records_arrive() {
    let mut world = World::new();
    let alice = world.open("alice");
    let config = CheckpointConfig {
        idle_log_bytes_min: IDLE_LOG_BYTES,
        ..CONFIG
    };
    let mut checkpointer = Checkpointer::new(config, None, Inventory::default());
    run_round(&world, &mut checkpointer);
    grow_log(&mut world, &alice, IDLE_LOG_BYTES);
    world.now = checkpointer.poll_timeout(&world.hub).unwrap();
    while !matches!(
        checkpointer.step(world.now, &world.hub),
        CheckpointStep::Write(_)
    ) {}
    grow_log(&mut world, &alice, 96);
    checkpointer.on_write_done(world.now, true);
    assert_eq!(run_round(&world, &mut checkpointer), (vec![1], None));
    assert_eq!(
        checkpointer.poll_timeout(&world.hub),
        Some(world.now.plus_ms(CONFIG.idle_delay_ms))
    );
}

#[test]
fn a_failed_round_is_retried_after_a_delay() {
    let mut world = World::new();
    let alice = world.open("alice");
    let mut checkpointer = checkpointer();
    grow_log(&mut world, &alice, CONFIG.log_bytes_min);
    while !matches!(
        checkpointer.step(world.now, &world.hub),
        CheckpointStep::Write(_)
    ) {}
    assert_eq!(
        checkpointer.step(world.now, &world.hub),
        CheckpointStep::Idle,
        "one write at a time"
    );
    assert_eq!(checkpointer.on_write_done(world.now, false), None);
    grow_log(&mut world, &alice, CONFIG.log_bytes_min);
    world.now = world.now.plus_ms(CONFIG.retry_ms - 1);
    assert_eq!(run_round(&world, &mut checkpointer), (vec![], None));
    world.now = world.now.plus_ms(1);
    assert_eq!(
        run_round(&world, &mut checkpointer),
        (vec![1, 1], None),
        "the parts of the failed write are written again"
    );
}

#[test]
fn failed_rounds_are_retried_without_new_records_until_the_log_is_trimmed() {
    let mut world = World::new();
    let alice = world.open("alice");
    let config = CheckpointConfig {
        idle_log_bytes_min: IDLE_LOG_BYTES,
        ..CONFIG
    };
    let mut checkpointer = Checkpointer::new(config, None, Inventory::default());
    grow_log(&mut world, &alice, CONFIG.log_bytes_min);
    for _ in 0..5 {
        while checkpointer.step(world.now, &world.hub) == CheckpointStep::Continue {}
        checkpointer.on_write_done(world.now, false);
        world.now = checkpointer
            .poll_timeout(&world.hub)
            .expect("a retry is scheduled");
    }
    assert_eq!(
        run_round(&world, &mut checkpointer).1,
        Some(Offset(world.log.len() as u64))
    );
}

#[test]
fn full_storage_trims_even_a_short_log_and_then_stops() {
    let mut world = World::new();
    world.open("alice");
    let mut checkpointer = checkpointer();
    checkpointer.set_pressure(StoragePressure::Low);
    assert_eq!(run_round(&world, &mut checkpointer), (vec![], None));
    assert_eq!(checkpointer.poll_timeout(&world.hub), None);
    checkpointer.set_pressure(StoragePressure::Full);
    world.now = world.now.plus_ms(1000);
    assert_eq!(
        run_round(&world, &mut checkpointer).1,
        Some(Offset(world.log.len() as u64))
    );
    assert_eq!(checkpointer.poll_timeout(&world.hub), None);
}

#[test]
fn steps_and_writes_stay_within_their_limits() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    let text = "x".repeat(300);
    world.send(&alice, (0..20).map(|n| publish(n, "g", &text)));
    world.commit_all();
    let mut checkpointer = checkpointer();
    grow_log(&mut world, &alice, CONFIG.log_bytes_min);
    let mut steps = 0;
    while checkpointer.step(world.now, &world.hub) == CheckpointStep::Continue {
        steps += 1;
    }
    assert!(steps <= 1024 / CONFIG.step_chunks, "{steps}");
    checkpointer.on_write_done(world.now, true);
    run_round(&world, &mut checkpointer);
    grow_log(&mut world, &alice, CONFIG.log_bytes_min);
    let (writes, _) = run_round(&world, &mut checkpointer);
    // Each message copy takes just over 300 bytes, so the fourth takes a write past 1,000 bytes.
    assert_eq!(
        writes,
        [4, 4, 4, 4, 4, 1],
        "20 messages, and the hub's part"
    );
    world.lose_socket(&bob);
    let bob = world.resume(&bob);
    world.read_frames(&bob);
    world.send(&bob, [acknowledge(20)]);
    grow_log(&mut world, &alice, CONFIG.log_bytes_min);
    assert_eq!(
        run_round(&world, &mut checkpointer).0,
        [1, 20, 1],
        "bob's chunk, the deletion of the copies, the hub's part"
    );
}

#[test]
fn a_session_that_was_ending_ends_after_a_restore() {
    let limits = OutboxLimits {
        messages_max: 2,
        bytes_max: 1000,
    };
    let settings = HubConfig {
        outbox: limits,
        ..settings()
    };
    let mut world = World::with_config(settings.clone(), usize::MAX);
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    for n in 0..3 {
        world.send(&alice, [publish(n, "g", "m")]);
        world.store();
        world.apply();
    }
    assert_eq!(
        world.pending_record_count(),
        1,
        "bob's end, which is not stored"
    );
    let config = CheckpointConfig {
        log_bytes_min: 0,
        log_bytes_per_state_byte: 0,
        ..CONFIG
    };
    let mut checkpointer = Checkpointer::new(config, None, Inventory::default());
    let mut stored: BTreeMap<CheckpointKey, (Offset, Bytes)> = BTreeMap::new();
    while !stored.contains_key(&CheckpointKey::Hub) {
        if let CheckpointStep::Write(changes) = checkpointer.step(world.now, &world.hub) {
            for change in changes {
                let CheckpointChange::Save {
                    key,
                    covered_offset: covers,
                    bytes,
                } = change
                else {
                    continue;
                };
                stored.insert(key, (covers, bytes));
            }
            checkpointer.on_write_done(world.now, true);
        }
    }
    let mut loader = CheckpointLoader::default();
    for (key, (covers, bytes)) in stored {
        loader.load(&key.to_string(), covers, bytes).unwrap();
    }
    let end = Offset(world.log.len() as u64);
    world.start();
    let resolver = loader
        .into_resolver(&settings, BootId(2), &world.budget, end)
        .unwrap();
    assert_eq!(
        resolver.first_missing_offset(),
        None,
        "nothing is kept for a session that is ending"
    );
    world.hub = resolver.finish(CONFIG).unwrap().hub;
    world.boot();
    assert_eq!(
        (world.hub.session_count(), world.resume_error(&bob)),
        (2, OpenError::Unavailable)
    );
    world.commit_all();
    assert_eq!(
        world.record_summaries().last().unwrap(),
        &ended_summary("bob", EndReason::OutboxFull)
    );
    assert_eq!(
        (world.hub.session_count(), world.resume_error(&bob)),
        (1, OpenError::Refused)
    );
    world.resume(&alice);
}
