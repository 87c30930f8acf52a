//! Reads old records of a hub's log, for pages of history and for subscriptions. A scan runs outside the
//! hub's task, so that it does not delay the hub (R15). An error fails only that scan, whereas a hub that
//! can't read its log ends the process.

use std::time::{Duration, Instant};

use futures_util::stream::StreamExt;
use oncewire_protocol::log::{Offset, Record};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::store::{Log, StoreError, StoreErrorCause};
use crate::telemetry::LogThrottle;

/// The maximum number of scans that run at the same time, across all hubs. Further scans wait in order.
pub(super) const GATEWAY_SCANS_MAX: usize = 4;
/// The timeout of one read from a log. Without it, scans of a log that does not respond could reach
/// `GATEWAY_SCANS_MAX` and block the scans of all other hubs.
const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// The reason why a scan ended before its `read` callback returned false.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScanError {
    /// Records that the scan needs have been trimmed. `first` is the oldest offset that the log still has.
    #[error("the records before offset {} have been trimmed", first.0)]
    Trimmed { first: Offset },
    #[error(transparent)]
    Store(StoreError),
    #[error("the log is closed or does not respond")]
    NoResponse,
}

/// Runs the scans of all hubs.
pub(super) struct Scanner {
    permits: Semaphore,
    failure_throttle: LogThrottle,
}

/// A permit to run any number of scans, one at a time. It counts against `GATEWAY_SCANS_MAX` until it is
/// dropped.
pub(super) struct ScanPermit<'a> {
    _permit: Option<SemaphorePermit<'a>>,
}

impl Scanner {
    pub(super) fn new() -> Self {
        let failure_throttle = LogThrottle::new("old records of a log could not be read", "");
        Self {
            permits: Semaphore::new(GATEWAY_SCANS_MAX),
            failure_throttle,
        }
    }

    /// Waits until fewer than `GATEWAY_SCANS_MAX` permits are in use.
    pub(super) async fn acquire(&self) -> ScanPermit<'_> {
        // This can't fail, because the semaphore is never closed.
        ScanPermit {
            _permit: self.permits.acquire().await.ok(),
        }
    }

    /// Logs a failed scan, unless others have failed recently.
    pub(super) fn report(&self, error: &ScanError) {
        if self.failure_throttle.should_log(Instant::now()) {
            tracing::warn!(%error, "old records of a log could not be read");
        }
    }
}

impl ScanPermit<'_> {
    /// Passes the records from offset `from` on to `read`, until `read` returns false. The scan does not stop
    /// by itself at the end of the log: it fails with `NoResponse` if no more records arrive.
    pub(super) async fn scan(
        &self,
        log: &dyn Log,
        from: Offset,
        mut read: impl FnMut(Offset, &Record) -> bool,
    ) -> Result<(), ScanError> {
        let mut tail = log.scan(from);
        while let Ok(Some(records)) = timeout(READ_TIMEOUT, tail.next()).await {
            let records = records.map_err(|error| match error.cause {
                StoreErrorCause::Trimmed { first } => ScanError::Trimmed {
                    first: Offset(first),
                },
                _ => ScanError::Store(error),
            })?;
            for (offset, record) in &records {
                if !read(*offset, record) {
                    return Ok(());
                }
            }
            // Let other tasks run. An in-memory log is always ready, so the loop would never pause otherwise.
            tokio::task::yield_now().await;
        }
        Err(ScanError::NoResponse)
    }
}
