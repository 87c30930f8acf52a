//! Bystanders that keep up with 1 MB/s in one group and, like the official clients, acknowledge once a second.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use crate::endpoint::{ClientRole, Endpoint};
use crate::frame::{self, Opcode};
use crate::generator::clients::Clients;
use crate::message::{self, Downstream, HUB, RELIABLE_JSON, Stamp};

const SUBSCRIBERS: usize = 20;
const PAYLOAD_BYTES: usize = 50_000;
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);
const PUBLISHES_PER_ACK: u64 = 20;

/// A thread that runs the subscribers and their publisher until it is stopped.
pub struct Subscribers {
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<Result<()>>,
}

impl Subscribers {
    /// Starts the thread, on the cores of the calling one.
    pub fn start(endpoint: &Endpoint) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let endpoint = endpoint.clone();
        let flag = Arc::clone(&is_stopped);
        Self {
            is_stopped,
            thread: thread::spawn(move || run(&endpoint, &flag)),
        }
    }

    /// Stops the thread.
    ///
    /// # Errors
    /// The gateway closed one of the sockets, or refused a publish.
    pub fn stop(self) -> Result<()> {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread
            .join()
            .map_err(|_| anyhow!("the subscribers panicked"))?
    }
}

fn run(endpoint: &Endpoint, is_stopped: &AtomicBool) -> Result<()> {
    let mut clients = Clients::new()?;
    // Clients are numbered as they are opened, so the publisher's number is `SUBSCRIBERS`.
    for (count, purpose) in [
        (SUBSCRIBERS, ClientRole::Subscribe),
        (1, ClientRole::Publish),
    ] {
        let target = endpoint.client_target_in(HUB, purpose, Some("subscriber"));
        clients.open_all(count, endpoint, &target, RELIABLE_JSON)?;
    }
    let mut received = [0; SUBSCRIBERS];
    let mut text = Vec::new();
    let mut number = 0;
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
        number += 1;
        message::write_publish(
            number,
            Stamp {
                publisher: 1,
                number,
            },
            PAYLOAD_BYTES,
            &mut text,
        );
        send(&clients, SUBSCRIBERS, &text)?;
        if number.is_multiple_of(PUBLISHES_PER_ACK) {
            for (client, sequence_id) in received.iter().enumerate() {
                send(
                    &clients,
                    client,
                    message::sequence_ack(*sequence_id).as_bytes(),
                )?;
            }
        }
    }
    Ok(())
}

fn send(clients: &Clients, client: usize, text: &[u8]) -> Result<()> {
    let mut frames = Vec::new();
    frame::push_client_frame(Opcode::Text, text, &mut frames);
    clients.send(client, &frames)
}
