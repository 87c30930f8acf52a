//! Publishes that are applied together reach every session exactly as if each had been applied alone.

use proptest::collection::vec;
use proptest::prelude::*;

use super::harness::*;
use crate::session::{BURST_BYTES_MAX, BURST_MESSAGES_MAX};
use crate::wire::Upstream;

const GROUPS: [&str; 2] = ["g", "h"];

/// A request of one of three sessions.
#[derive(Debug, Clone)]
enum Step {
    Publish {
        group: usize,
        count: usize,
        no_echo: bool,
        ttl_seconds: u16,
    },
    Join(usize),
    Leave(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let count = prop_oneof![9 => 1usize..4, 1 => 100usize..200];
    let ttl_seconds = prop_oneof![4 => Just(0), 1 => Just(60)];
    let publish = (0..GROUPS.len(), count, any::<bool>(), ttl_seconds);
    prop_oneof![
        4 => publish.prop_map(|(group, count, no_echo, ttl_seconds)| {
            Step::Publish { group, count, no_echo, ttl_seconds }
        }),
        1 => (0..GROUPS.len()).prop_map(Step::Join),
        1 => (0..GROUPS.len()).prop_map(Step::Leave),
    ]
}

/// Turns `steps` into requests with the ack ids after `last_ack_id`.
fn requests(steps: &[Step], last_ack_id: &mut u64) -> Vec<Upstream> {
    let mut next_ack_id = || {
        *last_ack_id += 1;
        *last_ack_id
    };
    let mut requests = Vec::new();
    for step in steps {
        match *step {
            Step::Join(group) => requests.push(join(next_ack_id(), GROUPS[group])),
            Step::Leave(group) => requests.push(leave(next_ack_id(), GROUPS[group])),
            Step::Publish {
                group: index,
                count,
                no_echo,
                ttl_seconds,
            } => {
                for _ in 0..count {
                    let ack_id = next_ack_id();
                    requests.push(Upstream::SendToGroup {
                        group: group(GROUPS[index]),
                        payload: text_payload(&ack_id.to_string()),
                        metadata: Default::default(),
                        ack_id: Some(ack_id),
                        no_echo,
                        ttl_seconds,
                        age_seconds: 0,
                        is_latest: false,
                    });
                }
            }
        }
    }
    requests
}

/// Runs the batches, with at most `records_max` records in one input. Returns each session's frames.
fn frames(batches: &[(usize, Vec<Step>)], records_max: usize) -> Vec<Vec<String>> {
    let mut world = World::new();
    let clients = [
        world.open_in("alice", &["g"]),
        world.open_in("bob", &GROUPS),
        world.open("carol"),
    ];
    let mut last_ack_id = 0;
    for (client, steps) in batches {
        world.send(&clients[*client], requests(steps, &mut last_ack_id));
        while !world.appends.is_empty() {
            world.store();
        }
    }
    for _ in 0..world.log.len().div_ceil(records_max) {
        world.apply_at_most(records_max);
    }
    clients
        .iter()
        .map(|client| world.read_frames(client))
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn bursts_change_no_frame(
        alice in vec(step(), 0..4),
        bob in vec(step(), 0..4),
        carol in vec(step(), 0..4),
    ) {
        let batches = [(0, alice), (1, bob), (2, carol)];
        prop_assume!(batches.iter().map(|(_, steps)| requests(steps, &mut 0).len()).sum::<usize>() < 900);
        prop_assert_eq!(frames(&batches, usize::MAX), frames(&batches, 1));
    }
}

/// Publishes `count` messages of `bytes` bytes in one batch. Returns how many of them stay in memory once the only
/// member has acknowledged all but the last.
fn messages_held_for_the_last(count: usize, bytes: usize) -> usize {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    let text = "x".repeat(bytes);
    world.send(&alice, (0..count).map(|_| publish(None, "g", &text)));
    world.commit_all();
    let mut outbox = bob.attachment.outbox.lock();
    let messages: Vec<_> = outbox
        .unacknowledged()
        .map(|(id, message)| (id, std::sync::Arc::downgrade(message)))
        .collect();
    assert_eq!(messages.len(), count);
    outbox.acknowledge(messages[count - 2].0);
    let is_held = |(_, message): &&(_, std::sync::Weak<_>)| message.strong_count() > 0;
    messages.iter().filter(is_held).count()
}

#[test]
fn a_burst_ends_at_its_limit_on_messages() {
    assert_eq!(
        messages_held_for_the_last(BURST_MESSAGES_MAX, 1),
        BURST_MESSAGES_MAX
    );
    assert_eq!(messages_held_for_the_last(BURST_MESSAGES_MAX + 1, 1), 1);
}

#[test]
fn a_burst_ends_at_its_limit_on_bytes() {
    assert_eq!(messages_held_for_the_last(3, BURST_BYTES_MAX / 2 - 1), 3);
    assert_eq!(messages_held_for_the_last(3, BURST_BYTES_MAX / 2), 1);
}
