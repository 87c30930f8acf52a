//! The harness's store for subscriptions: pages, and a log that can be read only from the log start on.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::harness::World;
use crate::hub::{Action, BacklogRead, Input, Output, Source};
use crate::log::{Body, HistoryRecord, Offset, Page, PageId};

/// The pages, the faults that a test has injected, and counts of the work done.
#[derive(Default)]
pub(super) struct Store {
    pub pages: BTreeMap<PageId, Bytes>,
    /// The offsets of the records that can't be read.
    pub damaged: BTreeSet<Offset>,
    /// A larger write stores its first page and then fails. In bytes.
    pub write_bytes_max: Option<usize>,
    pub pages_read: usize,
    pub records_read: usize,
    /// The size of the pages and records that were read.
    pub bytes_read: usize,
    /// The number of messages and reasons in all pages that were written.
    pub items_written: usize,
}

impl Store {
    /// Returns true if all pages are stored.
    fn write(&mut self, pages: &[Page]) -> bool {
        let bytes: usize = pages.iter().map(|page| page.encode().len()).sum();
        for page in pages {
            let old = self.pages.insert(page.id, page.encode());
            assert!(old.is_none(), "{} is written twice", page.id);
            self.items_written += page.items.len();
            if self.write_bytes_max.is_some_and(|max| bytes > max) {
                return false;
            }
        }
        true
    }
}

impl World {
    /// Serves the oldest read, page write or sweep.
    pub fn serve_io(&mut self) {
        let input = match self.io.pop_front().expect("no I/O is pending") {
            Output::Read(mut read) => {
                self.read(&mut read, usize::MAX);
                Input::Read(read)
            }
            Output::WritePages(pages) => Input::PagesWritten(self.store.borrow_mut().write(&pages)),
            Output::Sweep(sweep) => {
                let stored = self.stored_pages();
                for id in sweep.garbage(&stored) {
                    self.store.borrow_mut().pages.remove(&id);
                }
                Input::Swept(Some(sweep.missing(&stored)))
            }
            _ => unreachable!(),
        };
        self.handle(input);
    }

    /// Fails the oldest read, page write or sweep with an error that may pass.
    pub fn fail_io(&mut self) {
        let input = match self.io.pop_front().expect("no I/O is pending") {
            Output::Read(read) => Input::Read(read),
            Output::WritePages(_) => Input::PagesWritten(false),
            Output::Sweep(_) => Input::Swept(None),
            _ => unreachable!(),
        };
        self.handle(input);
    }

    /// Serves the oldest I/O, which must be a read. It fails after `records_max` records.
    pub fn serve_read_partly(&mut self, records_max: usize) {
        let Some(Output::Read(mut read)) = self.io.pop_front() else {
            panic!("no read is pending")
        };
        self.read(&mut read, records_max);
        self.handle(Input::Read(read));
    }

    /// Passes pages, and at most `records_max` records, to a read.
    pub fn read(&self, read: &mut BacklogRead, mut records_max: usize) {
        let mut store = self.store.borrow_mut();
        while let Some(source) = read.next_source() {
            let (mut offset, last) = match source {
                Source::Log { from, last } => (from, last),
                Source::Page(id) => {
                    store.pages_read += 1;
                    store.bytes_read += store.pages.get(&id).map_or(0, Bytes::len);
                    read.on_page(store.pages.get(&id).map(|bytes| &bytes[..]));
                    continue;
                }
            };
            loop {
                let is_trimmed = self.hub.log_start().is_none_or(|start| offset < start);
                if is_trimmed {
                    read.on_damage();
                    break;
                }
                if store.damaged.contains(&offset) {
                    read.on_hole(offset..Offset(offset.0 + 1));
                    break;
                }
                if records_max == 0 {
                    return;
                }
                records_max -= 1;
                store.records_read += 1;
                let record = &self.log[offset.0 as usize];
                store.bytes_read += record.encoded_bytes();
                if !read.on_record(offset, record) {
                    break;
                }
                assert!(offset < last, "the read goes on after its end");
                offset.0 += 1;
            }
        }
    }

    pub fn pending_read_count(&self) -> usize {
        let reads = self.io.iter().filter(|io| matches!(io, Output::Read(_)));
        reads.count()
    }

    /// Returns the offset of the next record.
    pub fn log_end(&self) -> Offset {
        Offset(self.log.len() as u64)
    }

    /// Tells the hub that a checkpoint covers the whole log.
    pub fn allow_trim(&mut self) {
        self.handle(Input::SetTrimmable(self.log_end()));
    }

    /// Raises the log start as far as the subscriptions allow, without waiting for the leader to do so.
    pub fn raise_log_start(&mut self) {
        let record = HistoryRecord::LogStart(Offset(u64::MAX));
        self.command(Action::Append(Body::History(record)));
        self.commit_appends();
    }

    /// Lets the leader copy all that is needed, and trims the whole log. No time passes.
    #[track_caller]
    pub fn trim(&mut self) {
        let end = self.log_end();
        self.allow_trim();
        self.commit_all();
        self.raise_log_start();
        self.commit_all();
        assert!(self.hub.log_start() >= Some(end), "the log is still needed");
    }

    /// Starts a copy, and commits everything before its page write. Returns the pages to be written.
    pub fn copy_until_write(&mut self) -> Vec<Page> {
        self.allow_trim();
        loop {
            self.commit_appends();
            if let Some(Output::WritePages(pages)) = self.io.front() {
                return pages.clone();
            }
            self.serve_io();
        }
    }

    /// Returns the ids of the store's pages, sorted.
    pub fn stored_pages(&self) -> Vec<PageId> {
        self.store.borrow().pages.keys().copied().collect()
    }

    /// Returns the ids of the pages that the fold refers to, sorted.
    pub fn pages_in_use(&self) -> Vec<PageId> {
        let mut ids = Vec::new();
        let checkpoint = self.hub.state.to_checkpoint();
        for subscription in checkpoint.subscriptions.into_iter().flat_map(|it| it.all) {
            ids.extend(
                subscription
                    .backlog
                    .extents
                    .iter()
                    .filter_map(|it| it.id.page),
            );
        }
        ids.sort_unstable();
        ids
    }

    /// Waits for the next sweep, and asserts that the store then has exactly the pages in use. Returns their
    /// number.
    #[track_caller]
    pub fn swept_page_count(&mut self) -> usize {
        for _ in 0..2 {
            self.wait_ms(1_000);
            self.commit_all();
        }
        assert_eq!(self.stored_pages(), self.pages_in_use());
        self.stored_pages().len()
    }
}
