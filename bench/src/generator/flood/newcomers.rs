//! Bystanders that connect during a flood, one after another. Each publishes once and leaves.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

use crate::endpoint::{ClientRole, Endpoint};
use crate::frame::{self, Opcode};
use crate::generator::clients::{Clients, STALL_TIMEOUT};
use crate::message::{self, Downstream, HUB, RELIABLE_JSON, Stamp};

/// The pause between two newcomers.
pub const PAUSE: Duration = Duration::from_millis(50);
/// One in this many newcomers connects to a hub that does not exist yet.
const NEW_HUB_ONE_IN: u64 = 5;
/// The close code that ends a session.
pub const NORMAL_CLOSURE: u16 = 1000;

/// The waits and failures of all newcomers.
#[derive(Default)]
pub struct NewcomerStats {
    /// From dialling to the `connected` message, or to the failure.
    pub connects: Vec<Duration>,
    /// From a join to its ack.
    pub joins: Vec<Duration>,
    /// From a publish to its ack.
    pub publishes: Vec<Duration>,
    /// The errors of those that could not connect, or were refused a request.
    pub failures: Vec<String>,
    /// What bystanders have lost: sessions, history, ids or events.
    pub losses: Vec<String>,
}

impl NewcomerStats {
    /// Records the loss of `what` if its `check` has failed.
    pub fn note_loss(&mut self, what: &str, check: Result<()>) {
        if let Err(error) = check {
            self.losses.push(format!("{what}: {error:#}"));
        }
    }
}

/// A thread that sends newcomers until it is stopped.
pub struct Newcomers {
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<NewcomerStats>,
}

impl Newcomers {
    /// Starts the thread, on the cores of the calling one.
    pub fn start(endpoint: &Endpoint) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let endpoint = endpoint.clone();
        let flag = Arc::clone(&is_stopped);
        let thread = thread::spawn(move || {
            let mut visits = NewcomerStats::default();
            for number in 1.. {
                if let Err(error) = visit(&endpoint, number, &mut visits) {
                    visits.failures.push(format!("{error:#}"));
                }
                thread::sleep(PAUSE);
                if flag.load(Ordering::Relaxed) {
                    break;
                }
            }
            visits
        });
        Self { is_stopped, thread }
    }

    /// Waits for the current newcomer, and returns the results.
    ///
    /// # Errors
    /// The thread panicked.
    pub fn stop(self) -> Result<NewcomerStats> {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread
            .join()
            .map_err(|_| anyhow!("the newcomers panicked"))
    }
}

fn visit(endpoint: &Endpoint, number: u64, visits: &mut NewcomerStats) -> Result<()> {
    let user = format!("newcomer{number}");
    let hub = if number.is_multiple_of(NEW_HUB_ONE_IN) {
        &user
    } else {
        HUB
    };
    let target = endpoint.client_target_in(hub, ClientRole::Publish, Some(&user));
    let mut client = Clients::new()?;
    let dialled = Instant::now();
    let opened = client.open_all(1, endpoint, &target, RELIABLE_JSON);
    visits.connects.push(dialled.elapsed());
    opened?;

    let mut text = Vec::new();
    let mut frames = Vec::new();
    message::write_publish(
        1,
        Stamp {
            publisher: 0,
            number: 0,
        },
        128,
        &mut text,
    );
    frame::push_client_frame(Opcode::Text, &text, &mut frames);
    let sent = Instant::now();
    client.send(0, &frames)?;
    let mut is_acknowledged = false;
    while !is_acknowledged {
        ensure!(
            sent.elapsed() < STALL_TIMEOUT,
            "a publish was not acknowledged for {STALL_TIMEOUT:?}"
        );
        client.poll(PAUSE, |_, message| {
            is_acknowledged |= matches!(message, Downstream::Ack { .. });
            Ok(())
        })?;
    }
    visits.publishes.push(sent.elapsed());

    frames.clear();
    frame::push_client_frame(Opcode::Close, &NORMAL_CLOSURE.to_be_bytes(), &mut frames);
    client.send(0, &frames)
}
