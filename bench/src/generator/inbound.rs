//! Many publishers and no subscribers. Each sends its next burst when the previous one is acknowledged.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};

use super::clients::{Clients, STALL_TIMEOUT};
use super::{Measurement, Meter, Subject, Window};
use crate::endpoint::ClientRole;
use crate::frame::{self, Opcode};
use crate::message::{self, Downstream, RELIABLE_JSON, Stamp, WriteRequest};

/// The parameters of the publish load.
#[derive(Clone, Copy, Debug)]
pub struct InboundPlan {
    pub publishers: u16,
    /// Publishes that each publisher sends at once.
    pub burst: u32,
    pub payload_bytes: usize,
    pub window: Window,
}

/// Applies the load to `subject` and counts acknowledged publishes.
///
/// # Errors
/// The server refuses, closes, stalls, or acknowledges anything but each publish once and in order.
pub fn run(subject: &Subject, plan: &InboundPlan) -> Result<Measurement> {
    run_with(subject, plan, message::write_publish)
}

/// Like [`run`], with another kind of request.
///
/// # Errors
/// See [`run`].
pub fn run_with(subject: &Subject, plan: &InboundPlan, write: WriteRequest) -> Result<Measurement> {
    let mut clients = Clients::new()?;
    let target = subject.endpoint.client_target(ClientRole::Publish);
    clients.open_all(
        usize::from(plan.publishers),
        &subject.endpoint,
        &target,
        RELIABLE_JSON,
    )?;

    let mut acknowledged = vec![0_u64; usize::from(plan.publishers)];
    let mut idle: Vec<u16> = (0..plan.publishers).collect();
    let mut meter = Meter::new(subject, plan.window);
    let mut progress = Instant::now();
    let mut text = Vec::new();
    let mut frames = Vec::new();
    let mut operations = 0;
    loop {
        for publisher in idle.drain(..) {
            frames.clear();
            let first = acknowledged[usize::from(publisher)];
            for number in first..first + u64::from(plan.burst) {
                let stamp = Stamp { publisher, number };
                write(number + 1, stamp, plan.payload_bytes, &mut text);
                frame::push_client_frame(Opcode::Text, &text, &mut frames);
            }
            clients.send(usize::from(publisher), &frames)?;
        }
        let before = operations;
        clients.poll(Duration::from_millis(100), |key, message| {
            let Downstream::Ack { ack_id } = message else {
                bail!("client {key} got {message:?}")
            };
            let acknowledged = &mut acknowledged[key];
            ensure!(
                ack_id == *acknowledged + 1,
                "client {key} got ack {ack_id} after {acknowledged}"
            );
            *acknowledged = ack_id;
            operations += 1;
            if ack_id % u64::from(plan.burst) == 0 {
                idle.push(u16::try_from(key)?);
            }
            Ok(())
        })?;
        if operations > before {
            progress = Instant::now();
        }
        ensure!(
            progress.elapsed() < STALL_TIMEOUT,
            "no publish was acknowledged for {STALL_TIMEOUT:?}"
        );
        if let Some(measurement) = meter.update(operations)? {
            return Ok(measurement);
        }
    }
}
