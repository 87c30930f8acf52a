//! Limits the total size of the logs that starting hubs replay at once (R9).
//!
//! For a moment, a replay may hold all the messages that it reads, because a message stays in the outboxes until the
//! replay reaches the record that acknowledges it. Suppose that 18 hubs have each carried 20 MB, one hub after the other.
//! Without a limit, their replays after a crash would need 360 MB at once. A gateway that is killed for lack of that memory
//! would be killed again at every start.
//!
//! A log counts with its whole stored size, including the older records that are kept for retention.

use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;

use oncewire_protocol::wire::HubName;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

/// A log of up to this many bytes counts as small. An idle hub trims a larger log, unless it has to keep the records.
const SMALL_LOG_BYTES_MAX: u64 = 1 << 20;
/// The total size of the small logs that are replayed at once, in bytes.
const SMALL_LOGS_BYTES_MAX: u32 = 8 << 20;
/// The total size of the other logs that are replayed at once, in bytes for each core.
const LARGE_LOGS_BYTES_PER_CORE: u64 = 16 << 20;
/// A replay that makes no progress for this long loses its permit. Azure's SDKs give their sessions up after 30 s, so
/// the hubs behind that replay can't wait much longer.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Two weighted semaphores with a permit for each byte. Small logs have their own, so they never wait for a large one.
///
/// With a limit of 16 MiB, three logs of 5 MiB are replayed at once. One of 20 MiB takes all permits, and runs alone.
pub struct ReplayLimit {
    small_logs: Arc<Semaphore>,
    large_logs: Arc<Semaphore>,
    large_logs_bytes_max: u32,
}

/// Lets one hub replay its log, until it is dropped or the replay stalls.
pub struct ReplayPermit(watch::Sender<()>);

impl ReplayLimit {
    /// Creates a limit that allows large logs at most a quarter of `message_memory_bytes_max`.
    pub fn new(message_memory_bytes_max: u64) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let bytes_for_cores = cores as u64 * LARGE_LOGS_BYTES_PER_CORE;
        let bytes_max = bytes_for_cores.min(message_memory_bytes_max / 4);
        let bytes_max = u32::try_from(bytes_max).unwrap_or(u32::MAX);
        Self {
            small_logs: Arc::new(Semaphore::new(SMALL_LOGS_BYTES_MAX as usize)),
            large_logs: Arc::new(Semaphore::new(bytes_max as usize)),
            large_logs_bytes_max: bytes_max,
        }
    }

    /// Waits until `hub` may replay a log of `log_bytes`. Hubs are served in the order of their arrival.
    pub async fn acquire(&self, hub: &HubName, log_bytes: u64) -> ReplayPermit {
        let (semaphore, bytes_max) = if log_bytes <= SMALL_LOG_BYTES_MAX {
            (&self.small_logs, SMALL_LOGS_BYTES_MAX)
        } else {
            (&self.large_logs, self.large_logs_bytes_max)
        };
        let bytes = log_bytes.min(bytes_max.into()) as u32;
        // The semaphore is never closed.
        let permits = Arc::clone(semaphore).acquire_many_owned(bytes).await;
        let (progress_tx, progress_rx) = watch::channel(());
        let hub = hub.clone();
        tokio::spawn(async move {
            wait_until_done_or_stalled(&hub, progress_rx).await;
            drop(permits);
        });
        ReplayPermit(progress_tx)
    }
}

impl ReplayPermit {
    /// Keeps the permit for another `STALL_TIMEOUT`.
    pub fn report_progress(&self) {
        self.0.send_replace(());
    }
}

async fn wait_until_done_or_stalled(hub: &HubName, mut progress: watch::Receiver<()>) {
    while let Ok(change) = timeout(STALL_TIMEOUT, progress.changed()).await {
        if change.is_err() {
            return;
        }
    }
    tracing::info!(%hub, "a hub is slow to start, so other hubs no longer wait for it");
}
