//! The pages in which a checkpoint has held jobs.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::order::ordered;
use super::repair::Damage;
use super::*;

/// Returns a hub with a checkpoint, in which the first job of each of two groups is leased and the others are held.
fn with_held_runs(count: usize) -> World {
    let mut world = world_with(ordered());
    for _ in 0..count / 100 {
        world.publish_run("a", 100);
        world.publish_run("b", 100);
    }
    world.add_worker("w", 9, u64::MAX);
    assert_eq!(world.status("q").held as usize, 2 * count - 2);
    world.write_checkpoint();
    world
}

fn pages_of(world: &World) -> BTreeMap<String, (Offset, Bytes)> {
    let mut parts = world.checkpoint.clone();
    parts.retain(|key, _| key.starts_with("held/"));
    parts
}

#[test]
fn a_change_of_the_held_jobs_rewrites_few_of_them() {
    let mut world = with_held_runs(4_000);
    let before = world.checkpoint.clone();
    world.execute(world.complete_leases()).unwrap();
    world.publish_jobs("a1 b1");
    world.write_checkpoint();
    let mut total_bytes = 0;
    let mut written_bytes = 0;
    for (key, part) in &world.checkpoint {
        total_bytes += part.1.len();
        if before.get(key) != Some(part) {
            written_bytes += part.1.len();
        }
    }
    assert!(
        written_bytes * 3 < total_bytes,
        "{written_bytes} of {total_bytes}"
    );

    let state = world.hub.state.to_checkpoint().subscriptions.unwrap();
    let pages = pages_of(&world);
    world.restart_from_stored_checkpoint();
    let restored = world.hub.state.to_checkpoint().subscriptions.unwrap();
    assert_eq!(restored.all[0].order, state.all[0].order);
    world.write_checkpoint();
    assert!(
        pages_of(&world)
            .iter()
            .all(|(key, page)| pages[key] == *page)
    );

    world.execute(purge(MessageState::Waiting)).unwrap();
    world.write_checkpoint();
    assert_eq!(pages_of(&world), BTreeMap::new());
}

#[test]
fn a_repair_keeps_the_held_jobs_with_or_without_their_pages() {
    for parts in [vec!["chunk/"], vec!["held/"]] {
        let mut world = with_held_runs(2_000);
        assert!(!pages_of(&world).is_empty());
        let damage = Damage {
            parts,
            ..Damage::default()
        };
        world.repair(&damage).unwrap();
        let status = world.status("q");
        assert_eq!(status.waiting + status.outstanding(), 4_000);
    }
}
