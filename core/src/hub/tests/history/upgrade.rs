//! The `Upgraded` record. In these tests, three messages of one byte fill the history.

use std::sync::Arc;

use super::*;
use crate::hub::Hub;
use crate::log::{BootId, HubCheckpoint, Record};

fn small_hub() -> World {
    hub(Rules {
        history_bytes_max: 3 * 301,
        ..keep(1_000)
    })
}

impl World {
    fn open_with_rewind(&mut self, id: &str) {
        let client = self.open(id);
        self.round_trip(&client, rewind(1, "g", 10));
    }

    fn upgraded_record(&self) -> Arc<Record> {
        Arc::new(Hub::upgraded_record(BootId(u128::MAX), self.now, true))
    }

    fn restart_with_upgrade(&mut self) {
        self.start();
        self.log.push(self.upgraded_record());
        self.boot();
    }

    /// Returns those of `ids` that still have a session.
    fn remaining<'a>(&self, ids: &[&'a str]) -> Vec<&'a str> {
        let is_held = |id: &&str| self.hub.is_holder_of(&ConnectionId::new(id));
        ids.iter().copied().filter(is_held).collect()
    }
}

#[test]
fn an_upgrade_ends_only_the_sessions_that_got_a_rewind_after_an_eviction() {
    let mut world = small_hub();
    world.say("g", "a b c");
    world.open_with_rewind("early");
    world.say("g", "d");
    world.open_in("plain", &["g"]);
    world.open_with_rewind("joined");
    world
        .open_rewound(new_session("opened"), &["g"], "10")
        .unwrap();
    world.open("added");
    let rewind = Rewind::parse("10").ok();
    world.execute(add("added", "g", rewind)).unwrap();
    let all = ["early", "plain", "joined", "opened", "added"];

    world.restart();
    assert_eq!(world.remaining(&all), all);

    world.restart_with_upgrade();
    assert_eq!(world.remaining(&all), ["early", "plain"]);
    assert_eq!(world.disconnected.len(), 3);
}

#[test]
fn an_eviction_before_the_checkpoint_ends_no_session() {
    let mut world = small_hub();
    world.say("g", "a b c d");
    world.open_with_rewind("before");
    world.restart_from_checkpoint();
    world.open_with_rewind("after");
    world.log.push(world.upgraded_record());
    world.apply();
    assert!(world.hub.is_upgraded());
    assert_eq!(world.remaining(&["before", "after"]), ["before", "after"]);
}

#[test]
fn a_second_upgrade_ends_no_session_even_after_a_checkpoint() {
    let mut world = small_hub();
    world.restart_with_upgrade();
    world.restart_from_checkpoint();
    world.say("g", "a b c d");
    world.open_with_rewind("ann");
    world.log.push(world.upgraded_record());
    world.apply();
    assert_eq!(world.remaining(&["ann"]), ["ann"]);
}

#[test]
fn only_an_upgraded_hub_has_a_record_and_a_checkpoint_that_older_builds_refuse() {
    let mut world = small_hub();
    let versions = |world: &mut World| {
        world.write_checkpoint();
        let (_, hub_part) = &world.checkpoint["hub"];
        let decoded = HubCheckpoint::decode(hub_part.clone()).unwrap();
        assert_eq!(decoded.is_upgraded, world.hub.is_upgraded());
        let records = world.log.iter().map(|record| record.encode()[0]);
        (records.max().unwrap(), hub_part[0])
    };
    assert_eq!(versions(&mut world), (1, 1));
    world.restart_with_upgrade();
    assert_eq!(versions(&mut world), (2, 2));
}
