//! Reads pages of a group's old messages. [`PageReader`] decides what to read, and this module fetches the
//! records from the log. It runs in the caller's task, so that a long scan does not delay the hub (R15).

use std::time::Duration;

use futures_util::stream::StreamExt;
use oncewire_protocol::hub::{HistoryPage, PageError, PageReader, PageStart, Shard};
use oncewire_protocol::log::Offset;
use oncewire_protocol::wire::GroupName;
use tokio::time::timeout;

use super::{Engine, HubHandle};
use crate::store::{Log, StoreErrorCause};

/// The maximum number of [`Engine::read_history`] calls that scan a log at the same time, across all hubs.
/// Further calls wait.
pub(super) const SCANNING_PAGES_MAX: usize = 4;
/// The timeout of one read from a log. Without it, scans of a log that does not respond could reach
/// `SCANNING_PAGES_MAX` and block the scans of all other hubs.
const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// The reason why a page of history was not read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadHistoryError {
    /// The hub does not have the requested messages.
    Page(PageError),
    /// The hub or its log is unavailable. A retry may succeed.
    Unavailable,
}

impl Engine {
    /// Reads a page of at most `messages_max` messages of a group. It sees every message that any gateway had
    /// acknowledged before the call.
    ///
    /// # Errors
    /// Fails if the hub does not have the messages from `start` on, or is unavailable.
    pub async fn read_history(
        &self,
        hub: &HubHandle,
        group: GroupName,
        start: PageStart,
        messages_max: usize,
    ) -> Result<HistoryPage, ReadHistoryError> {
        hub.catch_up_with_publishes().await.map_err(|_| ReadHistoryError::Unavailable)?;
        let mut reader = PageReader::new(group, start, messages_max, hub.epoch(), hub.0.clock.now());
        let mut permit = None;
        loop {
            let plan = move |shard: &Shard| (shard.plan_page(&mut reader), reader);
            let scan_start;
            (scan_start, reader) =
                hub.query_shard(&hub.0.shards[0], plan).await.map_err(|_| ReadHistoryError::Unavailable)?;
            let Some(from) = scan_start.map_err(ReadHistoryError::Page)? else { break };
            if permit.is_none() {
                permit = self.0.scan_permits.acquire().await.ok();
            }
            scan(&*hub.0.log, from, &mut reader).await?;
        }
        let page = reader.finish();
        self.0.counters.metrics.history_scanned_bytes.inc_by(page.scanned_bytes);
        Ok(page)
    }
}

/// Passes the records from offset `from` on to `reader`, until it needs no more or the store reports them as
/// trimmed. Any other read error fails only this request, whereas in a shard it could end the process.
async fn scan(log: &dyn Log, from: Offset, reader: &mut PageReader) -> Result<(), ReadHistoryError> {
    let mut tail = log.scan(from);
    while let Ok(Some(records)) = timeout(READ_TIMEOUT, tail.next()).await {
        match records {
            Ok(records) if records.iter().all(|(offset, record)| reader.read(*offset, record)) => {
                // Let other tasks run. An in-memory log is always ready, so the loop would never pause
                // otherwise.
                tokio::task::yield_now().await;
            }
            Ok(_) => return Ok(()),
            Err(error) => {
                let StoreErrorCause::Trimmed { first } = error.cause else {
                    tracing::warn!(%error, "old records of a log could not be read");
                    break;
                };
                reader.on_trimmed(Offset(first));
                return Ok(());
            }
        }
    }
    Err(ReadHistoryError::Unavailable)
}
