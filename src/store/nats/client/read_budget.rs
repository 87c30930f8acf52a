//! Limits the bytes that the reads of one connection have asked for and not yet received.
//!
//! NATS sends everything for a connection through one queue, so heartbeats and confirmations wait behind the data of
//! all reads. Like TCP's congestion window, the budget follows the speed of the link: it is what the link carries in
//! `QUEUE_TIME`. At 2 MB/s, that is 1 MB, and eight hubs that start together ask for 128 KiB at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_nats::Statistics;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The largest size limit of a direct read, in bytes. The message that reaches the limit is the last one returned.
pub const READ_BYTES: usize = 2 << 20;
/// The time in which the link should deliver all outstanding reads.
const QUEUE_TIME: Duration = Duration::from_millis(500);
/// The smallest share of the budget, in bytes. Fewer bytes also tell nothing about the speed of the link.
const SHARE_BYTES_MIN: usize = 128 << 10;
/// The budget until the link has been measured, in bytes.
const INITIAL_BYTES: usize = 2 * READ_BYTES;
/// The largest budget, in bytes. It is half of what NATS queues for a connection by default (`max_pending`).
const BYTES_MAX: usize = 16 * READ_BYTES;
/// This long after the last measurement, a budget above `INITIAL_BYTES` ends, because the link may have slowed down.
const MEASUREMENT_LIFETIME: Duration = Duration::from_secs(1);
/// A read of at most this many bytes never waits, so that idle logs are polled on time.
pub const SMALL_READ_BYTES_MAX: usize = 16 << 10;
/// The link counts as busy for `BUSY_TIME` after a read that took this long, including the wait for its turn.
const SLOW_READ_TIME: Duration = Duration::from_millis(250);
const BUSY_TIME: Duration = Duration::from_secs(5);

/// The budget of one connection. Reads get their turn in the order of their arrival.
pub struct ReadBudget {
    /// Counts the bytes that the connection has received.
    statistics: Arc<Statistics>,
    state: Mutex<State>,
    /// Held by the first of the waiting reads.
    turn: tokio::sync::Mutex<()>,
    released: Notify,
}

struct State {
    bytes_max: usize,
    reserved_bytes: usize,
    /// The number of reads that wait or run.
    readers: usize,
    measured_at: Instant,
    busy_until: Instant,
}

/// A part of the budget, which is released on drop. A future that holds or awaits one must be polled until it ends or
/// is dropped, because other reads may wait for it.
pub struct Reservation<'a> {
    budget: &'a ReadBudget,
    /// The size that the read may ask for, in bytes.
    pub bytes: usize,
    requested_at: Instant,
    started_at: Instant,
    /// The bytes that the connection had received at `started_at`.
    received_before: u64,
}

impl ReadBudget {
    pub fn new(statistics: Arc<Statistics>) -> Self {
        Self {
            statistics,
            state: Mutex::new(State {
                bytes_max: INITIAL_BYTES,
                reserved_bytes: 0,
                readers: 0,
                measured_at: Instant::now(),
                busy_until: Instant::now(),
            }),
            turn: tokio::sync::Mutex::default(),
            released: Notify::new(),
        }
    }

    /// Waits until a read of about `bytes` may start. Returns `None` at once for a small read.
    pub async fn reserve(&self, bytes: usize) -> Option<Reservation<'_>> {
        if bytes <= SMALL_READ_BYTES_MAX {
            return None;
        }
        Some(self.wait_for_room(|_| bytes).await)
    }

    /// Waits for an equal share of the budget, for a read that can choose its size. NATS sends only whole messages, so
    /// the share is at least `message_bytes`, the expected size of one.
    pub async fn reserve_share(&self, message_bytes: usize) -> Reservation<'_> {
        self.wait_for_room(|state| {
            // A lone read leaves room for the next.
            let share = state.bytes_max / state.readers.max(2);
            share.clamp(SHARE_BYTES_MIN, READ_BYTES).max(message_bytes)
        })
        .await
    }

    /// Returns true if reads succeed, but slowly. A read that takes long is then no sign of a fault.
    pub fn is_busy(&self) -> bool {
        Instant::now() < self.state.lock().busy_until
    }

    async fn wait_for_room(&self, size: impl Fn(&State) -> usize) -> Reservation<'_> {
        self.state.lock().readers += 1;
        let mut reservation = Reservation {
            budget: self,
            bytes: 0,
            requested_at: Instant::now(),
            started_at: Instant::now(),
            received_before: 0,
        };
        let _turn = self.turn.lock().await;
        loop {
            let released = self.released.notified();
            {
                let mut state = self.state.lock();
                if state.measured_at.elapsed() > MEASUREMENT_LIFETIME {
                    state.bytes_max = state.bytes_max.min(INITIAL_BYTES);
                }
                let bytes = size(&state);
                // A read that is larger than the whole budget runs alone.
                if state.reserved_bytes == 0 || state.reserved_bytes + bytes <= state.bytes_max {
                    state.reserved_bytes += bytes;
                    reservation.bytes = bytes;
                    reservation.started_at = Instant::now();
                    reservation.received_before = self.received_bytes();
                    return reservation;
                }
            }
            released.await;
        }
    }

    fn received_bytes(&self) -> u64 {
        self.statistics.in_bytes.load(Ordering::Relaxed)
    }
}

impl Reservation<'_> {
    /// Ends a read that has succeeded, and adapts the budget to what the connection has received meanwhile.
    pub fn complete(self) {
        let bytes = self.budget.received_bytes() - self.received_before;
        if bytes < SHARE_BYTES_MIN as u64 {
            return;
        }
        let elapsed = self.started_at.elapsed();
        let carried = (bytes as f64 * QUEUE_TIME.div_duration_f64(elapsed)) as usize;
        let mut state = self.budget.state.lock();
        // A quick read may not have filled the link, so it can only raise the budget.
        let bytes_max = if elapsed <= QUEUE_TIME {
            carried.clamp(state.bytes_max, 2 * state.bytes_max)
        } else {
            carried.max(state.bytes_max / 2)
        };
        state.bytes_max = bytes_max.clamp(2 * SHARE_BYTES_MIN, BYTES_MAX);
        state.measured_at = Instant::now();
        if self.requested_at.elapsed() > SLOW_READ_TIME {
            state.busy_until = Instant::now() + BUSY_TIME;
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut state = self.budget.state.lock();
        state.readers -= 1;
        state.reserved_bytes -= self.bytes;
        self.budget.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Simulates reads that each receive `bytes` in `ms`, and returns the budget after them.
    async fn read(budget: &ReadBudget, bytes: u64, ms: u64) -> usize {
        for _ in 0..8 {
            let share = budget.reserve_share(0).await;
            tokio::time::advance(Duration::from_millis(ms)).await;
            let received = &budget.statistics.in_bytes;
            received.fetch_add(bytes, Ordering::Relaxed);
            share.complete();
        }
        budget.state.lock().bytes_max
    }

    #[tokio::test(start_paused = true)]
    async fn the_budget_follows_the_speed_of_the_link_and_ignores_silence() {
        let budget = ReadBudget::new(Arc::default());
        assert_eq!(read(&budget, 0, 2_000).await, INITIAL_BYTES);
        assert!(!budget.is_busy());
        assert_eq!(read(&budget, 2_000_000, 1_000).await, 1_000_000);
        assert!(budget.is_busy());
        assert_eq!(read(&budget, 200_000, 400).await, 1_000_000);
        assert_eq!(read(&budget, 200_000, 0).await, BYTES_MAX);
        assert_eq!(read(&budget, 0, 2_000).await, INITIAL_BYTES);
    }

    #[tokio::test]
    async fn a_full_budget_holds_up_only_large_reads_and_a_cancelled_one_leaves_nothing() {
        let budget = ReadBudget::new(Arc::default());
        let oversized = budget.reserve(2 * BYTES_MAX).await;
        assert!(budget.reserve_share(0).now_or_never().is_none());
        assert!(budget.reserve(1_000).now_or_never().is_some());
        drop(oversized);
        assert_eq!(budget.reserve_share(0).await.bytes, READ_BYTES);
    }
}
