//! Reads backlogs, and writes and deletes pages, for one hub. Each operation runs in its own task, so that
//! it does not delay the hub (R15), and sends its result to the hub's inbox.

use std::sync::Arc;

use oncewire_core::hub::{BacklogRead, Input, Sweep};
use oncewire_core::log::{Page, PageId};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::mpsc::WeakSender;

use super::HubMessage;
use crate::engine::fatal::FatalErrors;
use crate::engine::scanner::Scanner;
use crate::store::{Log, StoreError};

pub(super) struct BacklogIo {
    pub log: Arc<dyn Log>,
    /// It is weak, so that an operation does not keep the hub's task running.
    pub inbox: WeakSender<HubMessage>,
    pub scanner: Arc<Scanner>,
    pub fatal_errors: FatalErrors,
    pub page_writes: Counter,
}

impl BacklogIo {
    pub(super) fn read(&self, mut read: Box<BacklogRead>) {
        let scanner = Arc::clone(&self.scanner);
        let log = Arc::clone(&self.log);
        self.spawn(async move {
            // After an error, the hub uses what was read, and asks for the rest later.
            let _ = scanner.read_backlog(&log, &mut read).await;
            (Input::Read(read), None)
        });
    }

    pub(super) fn write(&self, pages: Vec<Page>) {
        let log = Arc::clone(&self.log);
        let page_writes = self.page_writes.clone();
        self.spawn(async move {
            let count = pages.len() as u64;
            let mut encoded = Vec::new();
            for page in pages {
                encoded.push((page.id, page.encode()));
                tokio::task::yield_now().await;
            }
            let outcome = log.write_pages(encoded).await;
            if outcome.is_ok() {
                page_writes.inc_by(count);
            }
            (Input::PagesWritten(outcome.is_ok()), outcome.err())
        });
    }

    pub(super) fn sweep(&self, sweep: Box<Sweep>) {
        let log = Arc::clone(&self.log);
        self.spawn(async move {
            match run_sweep(&*log, &sweep).await {
                Ok(missing) => (Input::Swept(Some(missing)), None),
                Err(error) => (Input::Swept(None), Some(error)),
            }
        });
    }

    /// Runs a job, which returns the input for the hub, and the error to report, if any.
    fn spawn(&self, job: impl Future<Output = (Input, Option<StoreError>)> + Send + 'static) {
        let inbox = self.inbox.clone();
        let fatal_errors = self.fatal_errors.clone();
        tokio::spawn(async move {
            // A panic is fatal, because the hub would wait for this job forever.
            let _guard = fatal_errors.panic_guard();
            let (input, error) = job.await;
            let Some(inbox) = inbox.upgrade() else {
                return;
            };
            if let Some(error) = error {
                let _ = inbox.send(HubMessage::PagesFailed(Box::new(error))).await;
            }
            let _ = inbox.send(HubMessage::Input(input)).await;
        });
    }
}

/// Deletes the pages that are garbage. Returns those that are in use and certainly missing.
async fn run_sweep(log: &dyn Log, sweep: &Sweep) -> Result<Vec<PageId>, StoreError> {
    let stored = log.list_pages().await?;
    let garbage = sweep.garbage(&stored);
    if !garbage.is_empty() {
        log.delete_pages(garbage).await?;
    }
    let mut missing = Vec::new();
    for id in sweep.missing(&stored) {
        // A listing in NATS can omit a page that exists.
        match log.read_page(id).await {
            Ok(Some(_)) => {}
            Err(error) if !error.is_damaged() => return Err(error),
            Ok(None) | Err(_) => missing.push(id),
        }
    }
    Ok(missing)
}
