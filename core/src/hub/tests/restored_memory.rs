//! R9: a hub that is restored from its checkpoint and its log charges no more memory than the running one.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

use super::harness::*;
use crate::hub::{
    CheckpointConfig, CheckpointLoader, FoldObserver, Hub, Input, NewSession, Observer, RestoredHub,
};
use crate::log::{BootId, CheckpointKey, MessageCheckpoint, Offset, Record};
use crate::session::{DELIVERY_BYTES, MemoryBudget};
use crate::wire::{ConnectionId, SequenceId, Subprotocol};

type Checkpoint = BTreeMap<String, (Offset, Bytes)>;
type Messages = Vec<(SequenceId, MessageCheckpoint)>;

impl World {
    /// Restores a second hub, with a budget of its own, from `checkpoint` and the log's messages.
    pub fn restore(&self, checkpoint: &Checkpoint) -> RestoredHub {
        let mut loader = CheckpointLoader::default();
        for (key, (covered_offset, bytes)) in checkpoint {
            loader.load(key, *covered_offset, bytes.clone()).unwrap();
        }
        let budget = Arc::new(MemoryBudget::new(usize::MAX));
        let end = Offset(self.log.len() as u64);
        let resolver = loader.into_resolver(&self.hub.config, BootId(u128::MAX), &budget, end);
        let mut resolver = resolver.unwrap();
        for (record, offset) in self.log.iter().zip(0..) {
            resolver.read(Offset(offset), record);
        }
        resolver.finish(CheckpointConfig::default()).unwrap()
    }

    /// Checks that `restored` charges at most as much as the running hub, to the budget and to each pool.
    pub fn expect_no_higher_charge(&self, restored: &Hub) {
        let charges = |hub: &Hub| {
            [
                ("messages and sessions", hub.recount_charge()),
                ("hub-wide state", hub.budget.hub_state().used()),
                ("history", hub.budget.history().used()),
                ("notifications", hub.budget.notifications().used()),
            ]
        };
        for ((kind, before), (_, after)) in charges(&self.hub).into_iter().zip(charges(restored)) {
            assert!(after <= before, "{kind}: {before} bytes became {after}");
        }
    }

    /// Passes a restored hub the rest of the log, `records_max` records at a time.
    fn replay_into(&self, hub: &mut Hub, records_max: usize) {
        let from = hub.applied_offset().map_or(0, |applied| applied.0 + 1);
        let records = (0..).map(Offset).zip(self.log.iter().cloned());
        let records = Vec::from_iter(records.skip(from as usize));
        for page in records.chunks(records_max) {
            hub.handle(self.now, Input::Records(page.to_vec()));
            while hub.has_pending_records() {
                hub.handle(self.now, Input::Continue);
            }
        }
    }

    /// Writes a checkpoint, and returns what a crash leaves if only the chunks with even numbers are stored by then.
    fn write_half_a_checkpoint(&mut self) -> Checkpoint {
        let mut stored = self.checkpoint.clone();
        self.write_checkpoint();
        for (key, part) in &self.checkpoint {
            if matches!(CheckpointKey::parse(key), Some(CheckpointKey::Chunk(chunk)) if chunk % 2 == 0)
            {
                stored.insert(key.clone(), part.clone());
            }
        }
        stored
    }
}

/// Returns each session's unacknowledged messages, and the size that its outbox counts for them.
fn outboxes(hub: &Hub) -> BTreeMap<ConnectionId, (Messages, usize)> {
    let mut outboxes = BTreeMap::new();
    for session in hub.sessions.values() {
        let outbox = session.outbox.lock();
        let messages = outbox.unacknowledged();
        let messages = messages.map(|(id, message)| (id, message.to_checkpoint()));
        let id = session.identity.connection_id.clone();
        outboxes.insert(id, (messages.collect(), outbox.content_bytes()));
    }
    outboxes
}

const MEMBERS: usize = 20;
const BURSTS: usize = 20;
const BURST_MESSAGES: usize = 30;

/// Returns a world with `MEMBERS` members of `g`, and a checkpoint from before they got `BURSTS` bursts.
fn world_with_bursts() -> World {
    let mut world = World::new();
    let publisher = world.open("publisher");
    for number in 0..MEMBERS {
        world.open_in(&format!("member{number}"), &["g"]);
    }
    world.write_checkpoint();
    for _ in 0..BURSTS {
        let burst = (0..BURST_MESSAGES).map(|_| publish(None, "g", "text"));
        world.send(&publisher, burst);
        world.commit_all();
    }
    world
}

fn expect_as_before(world: &World, restored: &Hub) {
    assert!(outboxes(restored) == outboxes(&world.hub));
    world.expect_no_higher_charge(restored);
}

#[test]
fn a_burst_is_restored_as_a_burst() {
    let mut world = world_with_bursts();
    world.write_checkpoint();
    expect_as_before(&world, &world.restore(&world.checkpoint).hub);
}

#[test]
fn a_burst_takes_less_in_a_checkpoint_than_in_an_outbox() {
    let chunk_bytes = |world: &World| -> usize {
        let parts = world.checkpoint.iter();
        let chunks = parts.filter(|(key, _)| key.starts_with("chunk/"));
        chunks.map(|(_, (_, bytes))| bytes.len()).sum()
    };
    let mut world = world_with_bursts();
    let bytes_before = chunk_bytes(&world);
    world.write_checkpoint();
    let added_bytes = chunk_bytes(&world) - bytes_before;
    assert!(
        added_bytes < MEMBERS * BURSTS * DELIVERY_BYTES,
        "{added_bytes}"
    );
}

#[test]
fn a_replay_forms_bursts_however_its_reads_and_batches_end() {
    let world = world_with_bursts();
    for (records_max, steps_max) in [(1, usize::MAX), (7, usize::MAX), (usize::MAX, 1)] {
        let mut hub = world.restore(&world.checkpoint).hub;
        hub.set_fold_steps_max(steps_max);
        world.replay_into(&mut hub, records_max);
        expect_as_before(&world, &hub);
    }
}

#[test]
fn a_replay_forms_bursts_although_deliveries_will_be_traced() {
    #[derive(Debug)]
    struct TracesNothing;
    impl Observer for TracesNothing {
        fn on_apply(&self, _: &Record, _: bool) -> Option<Box<dyn FoldObserver>> {
            None
        }
    }
    let world = world_with_bursts();
    let mut hub = world.restore(&world.checkpoint).hub;
    hub.set_observer(Box::new(TracesNothing));
    world.replay_into(&mut hub, usize::MAX);
    expect_as_before(&world, &hub);
}

#[test]
fn after_a_crash_in_a_round_old_and_new_chunks_share_bursts_and_messages() {
    let mut world = world_with_bursts();
    let stored = world.write_half_a_checkpoint();
    let mut hub = world.restore(&stored).hub;
    world.replay_into(&mut hub, usize::MAX);
    expect_as_before(&world, &hub);

    // Eviction must not take each of them for the only holder.
    let usage = |hub: &Hub| -> usize {
        let sessions = hub.sessions.values();
        sessions
            .map(|session| session.outbox.lock().usage().bytes)
            .sum()
    };
    assert!(usage(&hub) <= 2 * usage(&world.hub));
}

#[test]
fn a_record_that_is_ignored_within_a_burst_is_not_restored() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.open_in("bob", &["g"]);
    world.send(&alice, ["a", "b", "c"].map(|text| publish(None, "g", text)));
    world.store();
    let second = world.log.len() - 2;
    world.log.insert(second, Arc::clone(&world.log[second]));
    world.apply();
    assert_eq!(world.outbox_of("bob"), ["a", "b", "c"]);
    world.write_checkpoint();
    expect_as_before(&world, &world.restore(&world.checkpoint).hub);
}

#[test]
fn the_ack_ids_of_a_session_are_restored_as_compactly() {
    // The ack window takes 1,000 entries. Ids in order, with gaps, and out of order are each kept in their own way.
    let orders: [fn(u64) -> u64; 3] = [|n| n, |n| 2 * n, |n| 10_000 - n];
    for ack_id in orders {
        let mut world = World::new();
        let alice = world.open("alice");
        let mut sent = 0;
        for count in [3, 70, 300, 700, 1_100] {
            world.send(&alice, (sent..count).map(|n| publish(ack_id(n), "g", "")));
            world.commit_all();
            world.read_frames(&alice);
            sent = count;
            world.write_checkpoint();
            world.expect_no_higher_charge(&world.restore(&world.checkpoint).hub);
        }
    }
}

#[test]
fn unconfirmed_requests_are_charged_as_the_suspects_that_a_restore_makes_of_them() {
    let mut world = World::with_rules(guard_rules(60));
    let alice = world.open("alice");
    world.send(&alice, (1..=500).map(|ack_id| publish(ack_id, "g", "")));
    world.commit_all();
    world.restart_from_checkpoint();
}

const GROUPS: [&str; 2] = ["g", "h"];
const CLIENTS: usize = 6;

/// What makes the members of a group hold different parts of its bursts. Each number is that of a client.
#[derive(Debug, Clone)]
enum Step {
    /// Publishes this many messages at once to a group. Every `n`th has `noEcho`.
    Publish {
        client: usize,
        group: &'static str,
        count: usize,
        n: usize,
    },
    SendToAllBut(usize),
    Join(usize, &'static str),
    Leave(usize, &'static str),
    /// Reads all messages, and acknowledges this percentage of them.
    Acknowledge(usize, usize),
}

fn step() -> impl Strategy<Value = Step> {
    let group = || prop::sample::select(&GROUPS[..]);
    let count = prop_oneof![4 => 1usize..8, 1 => 100usize..150];
    prop_oneof![
        5 => (0..CLIENTS, group(), count, 1usize..4)
            .prop_map(|(client, group, count, n)| Step::Publish { client, group, count, n }),
        1 => (0..CLIENTS).prop_map(Step::SendToAllBut),
        1 => (0..CLIENTS, group()).prop_map(|(client, group)| Step::Join(client, group)),
        1 => (0..CLIENTS, group()).prop_map(|(client, group)| Step::Leave(client, group)),
        3 => (0..CLIENTS, 0usize..100).prop_map(|(client, share)| Step::Acknowledge(client, share)),
    ]
}

fn open_clients(world: &mut World) -> Vec<Client> {
    let mut clients = Vec::new();
    for number in 0..CLIENTS {
        let mut session = NewSession {
            groups: GROUPS[..=number % 2].iter().copied().map(group).collect(),
            ..new_session(&format!("client{number}"))
        };
        if number % 3 == 0 {
            session.identity.subprotocol = Subprotocol::ProtobufReliable;
        }
        clients.push(world.open_with(session));
    }
    clients
}

fn perform(world: &mut World, clients: &[Client], steps: &[Step]) {
    for step in steps {
        match *step {
            Step::Publish {
                client,
                group,
                count,
                n,
            } => {
                let mut requests = Vec::new();
                for index in 0..count {
                    let request = publish(None, group, &world.next_id().to_string());
                    requests.push(match index % n {
                        0 => without_echo(request),
                        _ => request,
                    });
                }
                world.send(&clients[client], requests);
            }
            Step::SendToAllBut(client) => {
                let mut selection = to_group("g");
                selection.excluded.push(clients[client].id.clone());
                world.send_from_app(selection, "from the application");
            }
            Step::Join(client, group) => world.send(&clients[client], [join(None, group)]),
            Step::Leave(client, group) => world.send(&clients[client], [leave(None, group)]),
            Step::Acknowledge(client, percent) => {
                let client = &clients[client];
                world.read_frames(client);
                let outbox = client.attachment.outbox.lock();
                let ids = Vec::from_iter(outbox.unacknowledged().map(|(id, _)| id));
                drop(outbox);
                let id = ids.get(ids.len() * percent / 100);
                world.send(client, id.copied().map(acknowledge));
                world.handle(Input::FlushAckFloors);
            }
        }
        world.commit_all();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20))]

    #[test]
    fn members_with_different_parts_of_bursts_are_restored_as_they_were(
        [first, second, third] in [vec(step(), 0..8), vec(step(), 0..8), vec(step(), 0..4)],
        records_max in 1usize..200,
    ) {
        let mut world = World::new();
        let clients = open_clients(&mut world);
        perform(&mut world, &clients, &first);
        world.write_checkpoint();
        perform(&mut world, &clients, &second);
        let after_crash = world.write_half_a_checkpoint();
        expect_as_before(&world, &world.restore(&world.checkpoint).hub);

        // A replay may form longer bursts, which keep acknowledged messages. R14 allows for those.
        perform(&mut world, &clients, &third);
        let mut hub = world.restore(&after_crash).hub;
        world.replay_into(&mut hub, records_max);
        prop_assert!(outboxes(&hub) == outboxes(&world.hub));
        prop_assert_eq!(audit_of(&hub).imbalance, 0);
    }
}
