//! Timeouts that tell a slow link from a lost request.
//!
//! A request and its response can each wait behind large messages. So the time of a timeout runs only while they can't
//! be waiting there. To find that out, the connection sends itself an echo, which takes the same two queues. If
//! nothing at all arrives, a timeout ends after its plain time limit.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::router::Requester;

/// The time after which an echo counts as lost, even though other data arrives.
const ECHO_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of times that the connection is checked for new bytes within a time limit.
const SILENCE_CHECKS: u32 = 4;

impl Requester {
    /// Waits for `response`, which must arrive on this connection. Returns `None` once it is overdue.
    pub async fn timeout<T>(
        &self,
        time_limit: Duration,
        response: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            response = response => Some(response),
            // Boxed, because it would enlarge the future of each request.
            () = async { Box::pin(self.overdue(time_limit)).await } => None,
        }
    }

    /// Waits until a response that is expected within `time_limit` is overdue: that time has passed, not counting the
    /// wait behind other messages, or nothing at all has arrived for that long.
    pub async fn overdue(&self, time_limit: Duration) {
        let unqueued_time = async {
            // After the first echo, the server has the request. After the second, a response would have arrived.
            for _ in 0..2 {
                sleep(time_limit / 2).await;
                let _ = timeout(ECHO_TIMEOUT, self.echo()).await;
            }
        };
        tokio::select! {
            () = unqueued_time => {}
            () = self.silence(time_limit) => {}
        }
    }

    /// Waits until no byte has arrived for `period`. The bytes of a later connection do not count, because a reconnect
    /// loses what was on its way.
    async fn silence(&self, period: Duration) {
        let statistics = self.client.statistics();
        let mut received = statistics.in_bytes.load(Ordering::Relaxed);
        let connects = statistics.connects.load(Ordering::Relaxed);
        let mut heard_at = Instant::now();
        while heard_at.elapsed() < period {
            sleep(period / SILENCE_CHECKS).await;
            let before = received;
            received = statistics.in_bytes.load(Ordering::Relaxed);
            if received > before && statistics.connects.load(Ordering::Relaxed) == connects {
                // The earliest time at which those bytes can have arrived, so that a silence is never noticed late.
                heard_at = Instant::now() - period / SILENCE_CHECKS;
            }
        }
    }
}
