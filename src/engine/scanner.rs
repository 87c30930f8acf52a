//! Reads old records of a hub's log for pages of history, and the backlogs of subscriptions. A scan runs
//! outside the hub's task, so that it does not delay the hub (R15). An error fails only that scan, whereas a
//! hub that can't read its log ends the process.

use std::time::{Duration, Instant};

use futures_util::stream::StreamExt;
use oncewire_protocol::hub::{BacklogRead, Source};
use oncewire_protocol::log::{Offset, PageId, Record};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::store::{LogReader, StoreError, StoreErrorCause};
use crate::telemetry::LogThrottle;

/// The maximum number of scans that one scanner runs at the same time. Further scans wait in order.
pub(super) const GATEWAY_SCANS_MAX: usize = 4;
/// The timeout of one read from a log. Without it, scans of a log that does not respond could reach
/// `GATEWAY_SCANS_MAX` and block the scans of all other hubs.
const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// The reason why a scan of a log or of a backlog has ended early.
#[derive(Debug, thiserror::Error)]
pub enum ScanError {
    /// Records that the scan needs have been trimmed.
    #[error("the records before offset {} have been trimmed", first.0)]
    Trimmed {
        /// The oldest offset that the log still has.
        first: Offset,
    },
    /// The store has failed.
    #[error(transparent)]
    Store(StoreError),
    /// The store has not answered in time, or the log has ended.
    #[error("the log is closed or does not respond")]
    NoResponse,
}

/// Runs one kind of scan for all hubs.
pub(super) struct Scanner {
    permits: Semaphore,
    failure_throttle: LogThrottle,
    page_reads: Counter,
}

/// A permit to run any number of scans, one at a time. It counts against `GATEWAY_SCANS_MAX` until it is
/// dropped.
pub(super) struct ScanPermit<'a> {
    _permit: Option<SemaphorePermit<'a>>,
}

impl Scanner {
    pub(super) fn new(page_reads: Counter) -> Self {
        let failure_throttle = LogThrottle::new("old records of a log could not be read", "");
        Self {
            permits: Semaphore::new(GATEWAY_SCANS_MAX),
            failure_throttle,
            page_reads,
        }
    }

    /// Waits until fewer than `GATEWAY_SCANS_MAX` permits are in use.
    pub(super) async fn acquire(&self) -> ScanPermit<'_> {
        // This can't fail, because the semaphore is never closed.
        ScanPermit {
            _permit: self.permits.acquire().await.ok(),
        }
    }

    /// Serves `read` to its end, under one permit. A source that is missing or damaged is no error: `read` is
    /// told, and goes on. Any other error may pass. It is logged, and leaves the read incomplete.
    pub(super) async fn read_backlog(
        &self,
        log: &dyn LogReader,
        read: &mut BacklogRead,
    ) -> Result<(), ScanError> {
        let permit = self.acquire().await;
        while let Some(source) = read.next_source() {
            let outcome = match source {
                Source::Page(id) => {
                    self.page_reads.inc();
                    read_page(log, id, read).await
                }
                Source::Log(from) => {
                    permit
                        .scan(log, from, |offset, record| read.on_record(offset, record))
                        .await
                }
            };
            match outcome {
                Ok(()) => {}
                // This is not logged, because the hub has usually just moved the messages into a page.
                Err(ScanError::Trimmed { .. }) => read.on_damage(),
                Err(error) => {
                    self.report(&error);
                    if !matches!(&error, ScanError::Store(error) if error.is_damaged()) {
                        return Err(error);
                    }
                    read.on_damage();
                }
            }
            tokio::task::yield_now().await;
        }
        Ok(())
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
        log: &dyn LogReader,
        from: Offset,
        mut read: impl FnMut(Offset, &Record) -> bool,
    ) -> Result<(), ScanError> {
        let mut tail = log.old_records(from);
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

async fn read_page(
    log: &dyn LogReader,
    id: PageId,
    read: &mut BacklogRead,
) -> Result<(), ScanError> {
    let Ok(page) = timeout(READ_TIMEOUT, log.page(id)).await else {
        return Err(ScanError::NoResponse);
    };
    read.on_page(page.map_err(ScanError::Store)?.as_deref());
    Ok(())
}
