//! Many publishers and no subscribers. Each sends its next burst when the previous one is acknowledged.

use anyhow::Result;

use super::clients::Clients;
use super::publisher::Publisher;
use super::{Measurement, Meter, Subject, Window};
use crate::endpoint::ClientRole;
use crate::message::{self, WriteRequest};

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
    let target = subject.endpoint.client_target(ClientRole::Publish);
    let mut clients = Clients::connect(plan.publishers.into(), &subject.endpoint, &target)?;
    let mut publishers = Vec::new();
    for index in 0..plan.publishers {
        publishers.push(Publisher::new(index.into(), index, plan.payload_bytes).writing(write));
    }
    let mut idle: Vec<usize> = (0..publishers.len()).collect();
    let mut meter = Meter::new(subject, plan.window);
    let mut operations = 0;
    loop {
        for key in idle.drain(..) {
            publishers[key].publish(&clients, plan.burst)?;
        }
        clients.receive(1, |key, message| {
            publishers[key].acknowledge(&message)?;
            operations += 1;
            if publishers[key].in_flight() == 0 {
                idle.push(key);
            }
            Ok(())
        })?;
        if let Some(measurement) = meter.update(operations)? {
            return Ok(measurement);
        }
    }
}
