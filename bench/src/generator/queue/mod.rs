//! Loads on work queues: a gateway's subscription, or a JetStream pull consumer.
//!
//! A *pass* fills a queue and then drains it, and only the draining is timed. Workers complete each message at
//! once. A completion counts when the server has confirmed it.

pub mod gateway;
pub mod http;
pub mod jetstream;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::message::Stamp;

/// The size of each message's payload.
pub const PAYLOAD_BYTES: usize = 128;
/// The number of unacknowledged publishes while a queue is filled.
const FILL_WINDOW: u64 = 256;
/// The time after which a server delivers a message again. It is long, so that it never does.
const ACK_WAIT: Duration = Duration::from_secs(600);
/// No pass starts after this multiple of the measured time, because filling can take much longer than
/// draining.
const TIME_FACTOR_MAX: u32 = 2;

/// A queue with a fixed limit on its outstanding messages.
pub trait Queue {
    /// Adds `count` messages, which are numbered from 0.
    fn fill(&mut self, count: u64) -> Result<()>;

    /// Completes those messages, and returns the time from the first request to the last confirmation. Fails
    /// unless each was completed exactly once, by both the workers' and the server's count.
    fn drain(&mut self, count: u64) -> Result<Duration>;
}

/// The amount of work in one measurement.
#[derive(Clone, Copy, Debug)]
pub struct QueuePlan {
    /// The time to spend draining.
    pub measured: Duration,
    /// The maximum number of messages in a pass.
    pub messages_max: u64,
}

impl QueuePlan {
    /// Returns the number of messages that last for `time` at `rate` messages per second.
    fn messages_for(&self, time: Duration, rate: f64, outstanding: u16) -> u64 {
        // A pass starts and ends with few messages outstanding. In a long one that matters little.
        let messages_min = 16 * u64::from(outstanding);
        ((rate * time.as_secs_f64()) as u64)
            .max(messages_min)
            .min(self.messages_max)
    }

    /// Returns the queue's completions per second. A first, short pass warms it up and is not counted.
    ///
    /// # Errors
    /// Fails if the server refuses a request or stalls, or if a message is lost or duplicated.
    pub fn measure(&self, queue: &mut dyn Queue, outstanding: u16) -> Result<f64> {
        let mut pass = |count| queue.fill(count).and_then(|()| queue.drain(count));
        let warmup = self.messages_for(Duration::ZERO, 0.0, outstanding);
        let mut rate = warmup as f64 / pass(warmup)?.as_secs_f64();
        let started_at = Instant::now();
        let mut completed = 0;
        let mut elapsed = Duration::ZERO;
        loop {
            let count = self.messages_for(self.measured.saturating_sub(elapsed), rate, outstanding);
            elapsed += pass(count)?;
            completed += count;
            rate = completed as f64 / elapsed.as_secs_f64();
            if elapsed >= self.measured.mul_f64(0.8)
                || started_at.elapsed() >= self.measured * TIME_FACTOR_MAX
            {
                return Ok(rate);
            }
        }
    }
}

/// Checks that each message of a pass is completed exactly once.
struct Completions {
    is_completed: Vec<bool>,
    missing: u64,
}

impl Completions {
    fn new(count: u64) -> Self {
        Self {
            is_completed: vec![false; count as usize],
            missing: count,
        }
    }

    /// Records the confirmed completion of the message with this number.
    fn add(&mut self, number: u64) -> Result<()> {
        let is_completed = self.is_completed.get_mut(number as usize);
        let is_completed =
            is_completed.with_context(|| format!("message {number} was never published"))?;
        ensure!(
            !std::mem::replace(is_completed, true),
            "message {number} was completed twice"
        );
        self.missing -= 1;
        Ok(())
    }

    fn is_done(&self) -> bool {
        self.missing == 0
    }
}

/// Returns the number of the message with this payload.
fn number_in(payload: &[u8]) -> Result<u64> {
    Ok(Stamp::parse(payload)
        .context("a message that was not published here")?
        .number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_duplicate_or_unknown_completion_is_detected() {
        let mut completions = Completions::new(2);
        completions.add(1).unwrap();
        assert!(completions.add(1).is_err());
        assert!(completions.add(2).is_err());
        assert!(!completions.is_done());
        completions.add(0).unwrap();
        assert!(completions.is_done());
    }

    /// Completes 1,000 messages a second, except in its first pass.
    struct SlowToStart(Vec<u64>);

    impl Queue for SlowToStart {
        fn fill(&mut self, count: u64) -> Result<()> {
            self.0.push(count);
            Ok(())
        }

        fn drain(&mut self, count: u64) -> Result<Duration> {
            Ok(Duration::from_millis(if self.0.len() == 1 {
                10 * count
            } else {
                count
            }))
        }
    }

    #[test]
    fn the_first_pass_is_not_counted_and_no_pass_exceeds_the_limit() {
        let plan = QueuePlan {
            measured: Duration::from_secs(1000),
            messages_max: 400_000,
        };
        let mut queue = SlowToStart(Vec::new());
        assert_eq!(plan.measure(&mut queue, 1).unwrap(), 1000.0);
        assert_eq!(queue.0, [16, 100_000, 400_000, 400_000]);
    }
}
