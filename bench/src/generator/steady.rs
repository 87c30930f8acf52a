//! A steady load: one publisher that sends at a fixed rate, however long its acks take.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};

use super::clients::{Clients, STALL_TIMEOUT};
use crate::endpoint::{ClientRole, Endpoint};
use crate::frame::{self, Opcode};
use crate::message::{self, Downstream, RELIABLE_JSON, Stamp};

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
    acknowledged: Arc<AtomicU64>,
    waits: Arc<Mutex<AckLatencies>>,
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<Result<()>>,
}

/// The times from publish to ack.
#[derive(Default)]
struct AckLatencies {
    /// The send times of the unacknowledged publishes, oldest first.
    pending: VecDeque<Instant>,
    /// The latencies of the publishes acknowledged since the last `take`.
    times: Vec<Duration>,
}

impl AckLatencies {
    fn sent(&mut self, at: Instant) {
        self.pending.push_back(at);
    }

    fn acknowledged(&mut self, now: Instant) {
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
    ///
    /// # Errors
    /// Fails if the system clock is before 1970.
    pub fn start(endpoint: &Endpoint, plan: SteadyPlan) -> Result<Self> {
        Self::start_as(endpoint, plan, None)
    }

    /// Like [`SteadyLoad::start`], for a user.
    ///
    /// # Errors
    /// Fails if the system clock is before 1970.
    pub fn start_as(endpoint: &Endpoint, plan: SteadyPlan, user: Option<&str>) -> Result<Self> {
        let target = endpoint.client_target_in(plan.hub, ClientRole::Publish, user);
        let acknowledged = Arc::new(AtomicU64::new(0));
        let is_stopped = Arc::new(AtomicBool::new(false));
        let waits: Arc<Mutex<AckLatencies>> = Arc::default();
        let endpoint = endpoint.clone();
        let counter = Arc::clone(&acknowledged);
        let flag = Arc::clone(&is_stopped);
        let noted = Arc::clone(&waits);
        let thread = thread::spawn(move || {
            let mut clients = Clients::new()?;
            clients.open_all(1, &endpoint, &target, RELIABLE_JSON)?;
            publish(&mut clients, plan, &counter, &noted, &flag)
        });
        Ok(Self {
            acknowledged,
            waits,
            is_stopped,
            thread,
        })
    }

    /// Publishes that were acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Returns the latencies of the publishes acknowledged since the last call. Unacknowledged publishes are
    /// included with their age so far, so that a missing ack shows in the figures.
    pub fn take_latencies(&self) -> Vec<Duration> {
        self.waits
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take(Instant::now())
    }

    /// Stops the load.
    ///
    /// # Errors
    /// Returns the error that ended the load early, if any.
    pub fn stop(self) -> Result<()> {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread
            .join()
            .map_err(|_| anyhow!("the steady load panicked"))?
    }
}

fn publish(
    clients: &mut Clients,
    plan: SteadyPlan,
    acknowledged: &AtomicU64,
    waits: &Mutex<AckLatencies>,
    is_stopped: &AtomicBool,
) -> Result<()> {
    let mut text = Vec::new();
    let mut frames = Vec::new();
    let mut number = 0;
    let mut due = Instant::now();
    let mut progress = due;
    while !is_stopped.load(Ordering::Relaxed) {
        frames.clear();
        // A slightly late timer is not the server's fault. A delay of more than a tick means that the server
        // did not read the earlier publishes, so it counts as latency.
        let now = Instant::now();
        let from = if now.saturating_duration_since(due) > TICK {
            due
        } else {
            now
        };
        for _ in 0..plan.rate / 100 {
            let stamp = Stamp {
                publisher: 0,
                number,
            };
            message::write_publish(number + 1, stamp, plan.payload_bytes, &mut text);
            frame::push_client_frame(Opcode::Text, &text, &mut frames);
            number += 1;
            waits
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .sent(from);
        }
        clients.send(0, &frames)?;
        due += TICK;
        loop {
            clients.poll(
                due.saturating_duration_since(Instant::now()),
                |_, message| {
                    let Downstream::Ack { ack_id } = message else {
                        bail!("the publisher got {message:?}")
                    };
                    let before = acknowledged.swap(ack_id, Ordering::Relaxed);
                    ensure!(ack_id == before + 1, "ack {ack_id} after {before}");
                    progress = Instant::now();
                    waits
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .acknowledged(progress);
                    Ok(())
                },
            )?;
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
