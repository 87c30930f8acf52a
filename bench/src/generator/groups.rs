//! The load of many groups: one publisher sends to each group in turn, and each group has one member.
//!
//! The load fails unless each publish reaches its group's member exactly once and in order.

use std::collections::{BTreeMap, VecDeque};

use anyhow::{Result, bail, ensure};

use super::clients::Clients;
use super::publisher::Publisher;
use super::{Measurement, Meter, Subject, Window};
use crate::message::{self, Downstream};

/// The distance between the groups of consecutive publishes. It is a prime, so that the publishes visit all
/// groups, but not in the order of the gateway's index.
const STRIDE: u64 = 1_000_003;
const JOINS_IN_FLIGHT_MAX: usize = 64;

/// The parameters of the load.
#[derive(Clone, Copy, Debug)]
pub struct GroupsPlan {
    pub groups: usize,
    /// The sessions among which the groups are divided.
    pub members: usize,
    /// Publishes that are sent at once. The members acknowledge each burst.
    pub burst: u64,
    pub payload_bytes: usize,
    pub window: Window,
}

/// Applies the load to `subject` and counts publishes.
///
/// # Errors
/// The server refuses, closes, stalls, or delivers anything but each publish once and in order.
pub fn run(subject: &Subject, plan: &GroupsPlan) -> Result<Measurement> {
    let target = subject
        .endpoint
        .target_with(&["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"], &[]);
    let mut clients = Clients::connect(plan.members + 1, &subject.endpoint, &target)?;
    let names: Vec<_> = (0..plan.groups)
        .map(|group| format!("group-{group:06}"))
        .collect();
    for first in (0..plan.groups).step_by(JOINS_IN_FLIGHT_MAX) {
        let groups = first..plan.groups.min(first + JOINS_IN_FLIGHT_MAX);
        for group in groups.clone() {
            let join = message::membership("joinGroup", &names[group], group as u64 + 1);
            clients.send_text(group % plan.members, &join)?;
        }
        clients.receive(groups.len(), |_, _| Ok(()))?;
    }

    let mut publisher = Publisher::new(plan.members, 0, plan.payload_bytes);
    let mut owed = vec![VecDeque::new(); plan.members];
    let mut meter = Meter::new(subject, plan.window);
    loop {
        for _ in 0..plan.burst {
            let number = publisher.published();
            let group = (number * STRIDE) as usize % plan.groups;
            publisher.push(&names[group]);
            owed[group % plan.members].push_back(number);
        }
        publisher.flush(&clients)?;
        let mut sequence_ids = BTreeMap::new();
        clients.receive(2 * plan.burst as usize, |key, message| {
            let Some(owed) = owed.get_mut(key) else {
                return publisher.acknowledge(&message);
            };
            let Downstream::Delivery { sequence_id, stamp } = message else {
                bail!("client {key} got {message:?}")
            };
            ensure!(
                owed.pop_front() == Some(stamp.number),
                "client {key} got {stamp:?} out of turn"
            );
            sequence_ids.insert(key, sequence_id);
            Ok(())
        })?;
        for (key, sequence_id) in sequence_ids {
            clients.send_text(key, &message::sequence_ack(sequence_id))?;
        }
        if let Some(measurement) = meter.update(publisher.published())? {
            return Ok(measurement);
        }
    }
}
