//! Reads old records of a hub's log for pages of history, and the backlogs of subscriptions. A scan runs
//! outside the hub's task, so that it does not delay the hub (R15). An error fails only that scan, whereas a
//! hub that can't read its log ends the process.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::StreamExt;
use oncewire_core::hub::{BacklogRead, Source};
use oncewire_core::log::{Offset, PageId, Record};
use oncewire_core::session::{Account, Charge, HubId, Pool};
use oncewire_protocol::wire::HubName;
use prometheus_client::metrics::counter::Counter;
use tokio::time::timeout;

use crate::store::{LogReader, StoreError, StoreErrorCause};
use crate::telemetry::{Counters, LogThrottle};

/// The capacity of a pool of running scans. A scan that the pool refuses waits.
const GATEWAY_SCANS_MAX: usize = 4;
/// The timeout of one read from a log. Without it, scans of a log that does not respond would hold their
/// permits forever.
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
    /// The records at these offsets are lost. A new scan can go on after them. The hub's task reports the damage.
    #[error("the records from offset {} up to {} are lost", .0.start.0, .0.end.0)]
    Hole(Range<Offset>),
    /// The store has failed.
    #[error(transparent)]
    Store(StoreError),
    /// The store has not answered in time, or the log has ended.
    #[error("the log is closed or does not respond")]
    NoResponse,
}

/// Runs one kind of scan for one hub.
pub(super) struct Scanner {
    shared: Arc<Shared>,
    account: Account,
}

/// What the scanners of all hubs share.
struct Shared {
    scans: Arc<Pool>,
    failure_throttle: LogThrottle,
    counters: ScanCounters,
}

/// The metrics that scans add to.
#[derive(Default)]
pub(super) struct ScanCounters {
    pub page_reads: Counter,
    pub damage: Counter,
}

impl From<&Counters> for ScanCounters {
    fn from(counters: &Counters) -> Self {
        Self {
            page_reads: counters.metrics.page_reads.clone(),
            damage: counters.metrics.storage_damage.clone(),
        }
    }
}

/// A permit to run any number of scans, one at a time. It counts against `GATEWAY_SCANS_MAX` until it is
/// dropped.
pub(super) struct ScanPermit {
    _charge: Charge,
}

impl Scanner {
    /// Creates a scanner with a new pool, for no particular hub.
    pub(super) fn new(counters: ScanCounters) -> Self {
        let shared = Shared {
            scans: Pool::new(GATEWAY_SCANS_MAX),
            failure_throttle: LogThrottle::new("old records of a log could not be read", ""),
            counters,
        };
        Self {
            shared: Arc::new(shared),
            account: Account::application(HubId::default()),
        }
    }

    /// Creates a scanner that charges its scans to `hub`, in the same pool.
    pub(super) fn for_hub(&self, hub: &HubName) -> Arc<Self> {
        Arc::new(Self {
            shared: Arc::clone(&self.shared),
            account: Account::application(HubId::of(hub)),
        })
    }

    /// Waits until the pool admits another scan of the hub.
    pub(super) async fn acquire(&self) -> ScanPermit {
        let _charge = self.shared.scans.acquire(self.account, 1).await;
        ScanPermit { _charge }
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
                Source::Page(id) => self.read_page(log, id, read).await,
                Source::Log { from, last } => {
                    let on_record = |offset, record: &Record| read.on_record(offset, record);
                    permit.scan(log, from, last, on_record).await
                }
            };
            match outcome {
                Ok(()) => {}
                // This is not logged, because the hub has usually just moved the messages into a page.
                Err(ScanError::Trimmed { first }) => read.on_trimmed(first),
                Err(ScanError::Hole(offsets)) => read.on_hole(offsets),
                Err(error) => {
                    self.report(&error);
                    if !matches!(&error, ScanError::Store(error) if error.is_damaged()) {
                        return Err(error);
                    }
                    self.shared.counters.damage.inc();
                    read.on_damage();
                }
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    async fn read_page(
        &self,
        log: &dyn LogReader,
        id: PageId,
        read: &mut BacklogRead,
    ) -> Result<(), ScanError> {
        let Shared {
            counters,
            failure_throttle,
            ..
        } = &*self.shared;
        counters.page_reads.inc();
        let Ok(page) = timeout(READ_TIMEOUT, log.page(id)).await else {
            return Err(ScanError::NoResponse);
        };
        let is_intact = read.on_page(page.map_err(ScanError::Store)?.as_deref());
        if !is_intact {
            counters.damage.inc();
            if failure_throttle.should_log(Instant::now()) {
                tracing::warn!(page = %id, "a page of a subscription is damaged");
            }
        }
        Ok(())
    }

    /// Logs a failed scan, unless others have failed recently.
    pub(super) fn report(&self, error: &ScanError) {
        if self.shared.failure_throttle.should_log(Instant::now()) {
            tracing::warn!(%error, "old records of a log could not be read");
        }
    }
}

impl ScanPermit {
    /// Passes the records from offset `from` on to `read`, until `read` returns false or has had one at or after
    /// `last`. The scan does not stop by itself at the end of the log: it fails with `NoResponse` if no more records arrive.
    pub(super) async fn scan(
        &self,
        log: &dyn LogReader,
        from: Offset,
        last: Offset,
        mut read: impl FnMut(Offset, &Record) -> bool,
    ) -> Result<(), ScanError> {
        let mut tail = log.old_records(from, last);
        while let Ok(Some(records)) = timeout(READ_TIMEOUT, tail.next()).await {
            let records = records.map_err(|error| match error.cause {
                StoreErrorCause::Trimmed { first } => ScanError::Trimmed {
                    first: Offset(first),
                },
                StoreErrorCause::Hole { offsets, .. } => ScanError::Hole(offsets),
                _ => ScanError::Store(error),
            })?;
            for (offset, record) in &records {
                if !read(*offset, record) || *offset >= last {
                    return Ok(());
                }
            }
            // Let other tasks run. An in-memory log is always ready, so the loop would never pause otherwise.
            tokio::task::yield_now().await;
        }
        Err(ScanError::NoResponse)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_hub_that_fills_the_pool_of_scans_is_the_only_one_that_waits() {
        let root = Scanner::new(ScanCounters::default());
        let [busy, other] = ["busy", "other"].map(|hub| root.for_hub(&HubName::new(hub).unwrap()));
        let mut permits = Vec::new();
        for _ in 0..GATEWAY_SCANS_MAX {
            permits.push(busy.acquire().now_or_never().unwrap());
        }
        let mut waiting = pin!(busy.acquire());
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(other.acquire().now_or_never().is_some());
        assert!(waiting.as_mut().now_or_never().is_none());
        permits.pop();
        assert!(waiting.now_or_never().is_some());
    }
}
