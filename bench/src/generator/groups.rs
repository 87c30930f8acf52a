//! The load of many groups: one publisher sends to each group in turn, and each group has one member.
//!
//! The load fails unless each publish reaches its group's member exactly once and in order.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};

use super::clients::{Clients, STALL_TIMEOUT};
use super::{Measurement, Meter, Subject, Window};
use crate::frame::{self, Opcode};
use crate::message::{self, Downstream, RELIABLE_JSON, Stamp};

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
    let mut clients = Clients::new()?;
    let publisher = plan.members;
    let target = subject
        .endpoint
        .target_with(&["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"], &[]);
    clients.open_all(plan.members + 1, &subject.endpoint, &target, RELIABLE_JSON)?;
    let names: Vec<_> = (0..plan.groups)
        .map(|group| format!("group-{group:06}"))
        .collect();
    for first in (0..plan.groups).step_by(JOINS_IN_FLIGHT_MAX) {
        let groups = first..plan.groups.min(first + JOINS_IN_FLIGHT_MAX);
        for group in groups.clone() {
            let join = message::membership("joinGroup", &names[group], group as u64 + 1);
            send_text(&clients, group % plan.members, &join)?;
        }
        receive(&mut clients, groups.len(), |_, _| Ok(()))?;
    }

    let mut owed = vec![VecDeque::new(); plan.members + 1];
    let mut meter = Meter::new(subject, plan.window);
    let mut text = Vec::new();
    let mut frames = Vec::new();
    let mut published = 0;
    loop {
        frames.clear();
        for number in published..published + plan.burst {
            let group = (number * STRIDE) as usize % plan.groups;
            let stamp = Stamp {
                publisher: 0,
                number,
            };
            message::write_publish_to(
                &names[group],
                number + 1,
                stamp,
                plan.payload_bytes,
                &mut text,
            );
            frame::push_client_frame(Opcode::Text, &text, &mut frames);
            owed[group % plan.members].push_back(number);
            owed[publisher].push_back(number);
        }
        published += plan.burst;
        clients.send(publisher, &frames)?;
        let mut sequence_ids = BTreeMap::new();
        receive(&mut clients, 2 * plan.burst as usize, |key, message| {
            let number = match message {
                Downstream::Ack { ack_id } => ack_id - 1,
                Downstream::Delivery { sequence_id, stamp } => {
                    sequence_ids.insert(key, sequence_id);
                    stamp.number
                }
                _ => bail!("client {key} got {message:?}"),
            };
            ensure!(
                owed[key].pop_front() == Some(number),
                "client {key} got publish {number} out of turn"
            );
            Ok(())
        })?;
        for (key, sequence_id) in sequence_ids {
            send_text(&clients, key, &message::sequence_ack(sequence_id))?;
        }
        if let Some(measurement) = meter.update(published)? {
            return Ok(measurement);
        }
    }
}

/// Sends one text message.
///
/// # Errors
/// See [`Clients::send`].
pub fn send_text(clients: &Clients, key: usize, text: &str) -> Result<()> {
    let mut frame = Vec::new();
    frame::push_client_frame(Opcode::Text, text.as_bytes(), &mut frame);
    clients.send(key, &frame)
}

/// Passes messages to `each` until `count` have arrived.
fn receive(
    clients: &mut Clients,
    count: usize,
    mut each: impl FnMut(usize, Downstream) -> Result<()>,
) -> Result<()> {
    let started_at = Instant::now();
    let mut received = 0;
    while received < count {
        ensure!(
            started_at.elapsed() < STALL_TIMEOUT,
            "only {received} of {count} messages arrived"
        );
        clients.poll(Duration::from_millis(100), |key, message| {
            received += 1;
            each(key, message)
        })?;
    }
    Ok(())
}
