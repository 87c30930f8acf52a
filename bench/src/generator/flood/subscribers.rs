//! Bystanders that keep up with 1 MB/s in one group and, like the official clients, acknowledge once a second.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::endpoint::{ClientRole, Endpoint};
use crate::generator::background::Background;
use crate::generator::clients::Clients;
use crate::generator::publisher::Publisher;
use crate::message::{self, Downstream, HUB};

const SUBSCRIBERS: usize = 20;
const PAYLOAD_BYTES: usize = 50_000;
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);
const PUBLISHES_PER_ACK: u64 = 20;

/// Starts the subscribers and their publisher, on the cores of the calling thread. They fail if the gateway closes
/// one of their sockets, or refuses a publish.
pub fn start(endpoint: &Endpoint) -> Background<()> {
    let endpoint = endpoint.clone();
    Background::start(move |is_stopped| run(&endpoint, is_stopped))
}

fn run(endpoint: &Endpoint, is_stopped: &AtomicBool) -> Result<()> {
    let mut clients = Clients::new()?;
    // Clients are numbered as they are opened, so the publisher's number is `SUBSCRIBERS`.
    for (count, purpose) in [
        (SUBSCRIBERS, ClientRole::Subscribe),
        (1, ClientRole::Publish),
    ] {
        let target = endpoint.client_target_in(HUB, purpose, Some("subscriber"));
        clients.open_all(count, endpoint, &target)?;
    }
    let mut received = [0; SUBSCRIBERS];
    let mut publisher = Publisher::new(SUBSCRIBERS, 1, PAYLOAD_BYTES);
    let mut due = Instant::now();
    while !is_stopped.load(Ordering::Relaxed) {
        clients.poll(
            due.saturating_duration_since(Instant::now()),
            |client, message| {
                if let Downstream::Delivery { sequence_id, .. } = message {
                    received[client] = sequence_id;
                }
                Ok(())
            },
        )?;
        if Instant::now() < due {
            continue;
        }
        due = Instant::now() + PUBLISH_INTERVAL;
        publisher.publish(&clients, 1)?;
        if publisher.published().is_multiple_of(PUBLISHES_PER_ACK) {
            for (client, sequence_id) in received.iter().enumerate() {
                clients.send_text(client, &message::sequence_ack(*sequence_id))?;
            }
        }
    }
    Ok(())
}
