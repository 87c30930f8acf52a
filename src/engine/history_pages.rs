//! Reads pages of a group's old messages. [`PageReader`] decides what to read, and this module fetches the
//! records from the log, in the caller's task.

use oncewire_core::hub::{HistoryPage, Hub, PageError, PageReader, PageStart};
use oncewire_core::log::{Offset, Record};
use oncewire_protocol::wire::GroupName;

use super::scanner::{ScanError, ScanPermit};
use super::{Engine, HubHandle};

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
        hub.catch_up()
            .await
            .map_err(|_| ReadHistoryError::Unavailable)?;
        let mut reader =
            PageReader::new(group, start, messages_max, hub.epoch(), hub.0.clock.now());
        // A page may need several scans. Keep the scanner's permit between them, so that the limit on
        // concurrent scans also limits the number of unfinished pages in memory.
        let mut permit = None;
        loop {
            let plan = move |hub: &Hub| (hub.plan_page(&mut reader), reader);
            let scan_start;
            (scan_start, reader) = hub
                .query(plan)
                .await
                .map_err(|_| ReadHistoryError::Unavailable)?;
            let Some(from) = scan_start.map_err(ReadHistoryError::Page)? else {
                break;
            };
            let permit = match &permit {
                Some(permit) => permit,
                None => permit.insert(hub.0.scanner.acquire().await),
            };
            match scan_past_holes(permit, hub, from, &mut reader).await {
                Ok(()) => {}
                Err(ScanError::Trimmed { first }) => reader.on_trimmed(first),
                Err(error) => {
                    hub.0.scanner.report(&error);
                    return Err(ReadHistoryError::Unavailable);
                }
            }
        }
        let page = reader.finish();
        self.0
            .counters
            .metrics
            .history_scanned_bytes
            .inc_by(page.scanned_bytes);
        Ok(page)
    }
}

/// Serves the scan that `reader` has planned, which begins at `from`.
async fn scan_past_holes(
    permit: &ScanPermit,
    hub: &HubHandle,
    mut from: Offset,
    reader: &mut PageReader,
) -> Result<(), ScanError> {
    let last = reader.scan_last();
    loop {
        let read = |offset, record: &Record| reader.read(offset, record);
        let outcome = permit.scan(&hub.0.log, from, last, read).await;
        let Err(ScanError::Hole(offsets)) = outcome else {
            return outcome;
        };
        from = offsets.end;
        if !reader.on_hole(from) {
            return Ok(());
        }
    }
}
