//! A steady load: one publisher that sends at a fixed rate, however long its acks take.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use parking_lot::Mutex;

use super::background::Background;
use super::clients::{Clients, STALL_TIMEOUT};
use super::publisher::Publisher;
use crate::endpoint::{ClientRole, Endpoint};

/// The interval between two sends.
const TICK: Duration = Duration::from_millis(10);

/// The parameters of the steady load.
#[derive(Clone, Copy, Debug)]
pub struct SteadyPlan {
    /// The hub to publish to.
    pub hub: &'static str,
    /// Publishes per second; a multiple of 100.
    pub rate: u32,
    pub payload_bytes: usize,
}

/// A load that goes on until it is stopped, on a thread of its own.
pub struct SteadyLoad {
    waits: Arc<Mutex<AckLatencies>>,
    thread: Background<()>,
}

/// The times from publish to ack.
#[derive(Default)]
struct AckLatencies {
    /// The send times of the unacknowledged publishes, oldest first.
    pending: VecDeque<Instant>,
    /// The latencies of the publishes acknowledged since the last `take`.
    times: Vec<Duration>,
    /// The number of acks so far.
    acks: u64,
}

impl AckLatencies {
    fn sent(&mut self, at: Instant) {
        self.pending.push_back(at);
    }

    fn acknowledged(&mut self, now: Instant) {
        self.acks += 1;
        let sent_at = self.pending.pop_front();
        self.times
            .extend(sent_at.map(|at| now.saturating_duration_since(at)));
    }

    fn take(&mut self, now: Instant) -> Vec<Duration> {
        let mut times = std::mem::take(&mut self.times);
        times.extend(
            self.pending
                .iter()
                .map(|at| now.saturating_duration_since(*at)),
        );
        times
    }
}

impl SteadyLoad {
    /// Starts the load, on the cores of the calling thread.
    pub fn start(endpoint: &Endpoint, plan: SteadyPlan, user: Option<&str>) -> Self {
        let target = endpoint.client_target_in(plan.hub, ClientRole::Publish, user);
        let endpoint = endpoint.clone();
        let waits: Arc<Mutex<AckLatencies>> = Arc::default();
        let noted = Arc::clone(&waits);
        let thread = Background::start(move |is_stopped| {
            let mut clients = Clients::connect(1, &endpoint, &target)?;
            publish(&mut clients, plan, &noted, is_stopped)
        });
        Self { waits, thread }
    }

    /// Publishes that were acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.waits.lock().acks
    }

    /// Returns the latencies of the publishes acknowledged since the last call. Unacknowledged publishes are
    /// included with their age so far, so that a missing ack shows in the figures.
    pub fn take_latencies(&self) -> Vec<Duration> {
        self.waits.lock().take(Instant::now())
    }

    /// Stops the load.
    ///
    /// # Errors
    /// Returns the error that ended the load early, if any.
    pub fn stop(self) -> Result<()> {
        self.thread.stop()
    }
}

fn publish(
    clients: &mut Clients,
    plan: SteadyPlan,
    waits: &Mutex<AckLatencies>,
    is_stopped: &AtomicBool,
) -> Result<()> {
    let mut publisher = Publisher::new(0, 0, plan.payload_bytes);
    let mut due = Instant::now();
    let mut progress = due;
    while !is_stopped.load(Ordering::Relaxed) {
        // A slightly late timer is not the server's fault. A delay of more than a tick means that the server
        // did not read the earlier publishes, so it counts as latency.
        let now = Instant::now();
        let from = if now.saturating_duration_since(due) > TICK {
            due
        } else {
            now
        };
        let count = plan.rate / 100;
        for _ in 0..count {
            waits.lock().sent(from);
        }
        publisher.publish(clients, count)?;
        due += TICK;
        loop {
            let timeout = due.saturating_duration_since(Instant::now());
            clients.poll(timeout, |_, message| {
                publisher.acknowledge(&message)?;
                progress = Instant::now();
                waits.lock().acknowledged(progress);
                Ok(())
            })?;
            if Instant::now() >= due {
                break;
            }
        }
        ensure!(
            progress.elapsed() < STALL_TIMEOUT,
            "no publish was acknowledged for {STALL_TIMEOUT:?}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unacknowledged_publish_counts_in_the_latencies() {
        let start = Instant::now();
        let at = |milliseconds| start + Duration::from_millis(milliseconds);
        let mut waits = AckLatencies::default();
        waits.sent(at(0));
        waits.sent(at(10));
        waits.acknowledged(at(3));
        assert_eq!(waits.take(at(500)), [3, 490].map(Duration::from_millis));
        waits.acknowledged(at(510));
        assert_eq!(waits.take(at(520)), [Duration::from_millis(500)]);
        assert!(waits.take(at(530)).is_empty());
    }
}
