//! A reconnect storm: each client connects with a token, waits for `connected`, resets and is replaced.

use anyhow::Result;

use super::clients::Clients;
use super::{Measurement, Meter, Subject, Window};
use crate::endpoint::ClientRole;
use crate::message::{Downstream, JSON};

/// Runs `in_flight` handshakes at a time against `subject` and counts those that succeeded. The sessions end with
/// their sockets, so that they do not pile up.
///
/// # Errors
/// A handshake fails, or the server stalls.
pub fn run(subject: &Subject, in_flight: usize, window: Window) -> Result<Measurement> {
    let mut clients = Clients::new()?;
    let target = subject.endpoint.client_target(ClientRole::Publish);
    let mut meter = Meter::new(subject, window);
    let mut connected = Vec::new();
    let mut under_way = 0;
    let mut operations = 0;
    loop {
        while under_way < in_flight {
            clients.open(&subject.endpoint, &target, JSON)?;
            under_way += 1;
        }
        clients.receive(1, |key, message| {
            if message == Downstream::Connected {
                connected.push(key);
            }
            Ok(())
        })?;
        under_way -= connected.len();
        operations += connected.len() as u64;
        for key in connected.drain(..) {
            clients.reset(key)?;
        }
        if let Some(measurement) = meter.update(operations)? {
            return Ok(measurement);
        }
    }
}
