//! Simulates the store's pages, and the reads of subscriptions from them and from the log. Requests are slow,
//! fail, and take effect after their gateway has died, but the store loses nothing.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use oncewire_core::hub::{BacklogRead, Input, Source, Sweep};
use oncewire_core::log::{BootId, Page, PageId};

use crate::Failure;
use crate::coverage::Path;
use crate::fault_profile::Fault;
use crate::node::HubLocation;
use crate::world::{Event, HubEvent, World};

/// The pages of one hub. They outlive the gateways' processes.
#[derive(Debug, Default)]
pub struct PageStore {
    pages: BTreeMap<PageId, Bytes>,
    /// The pages that were stored after their writer had given up or ceased to lead, and that no leader has listed
    /// since. Nothing tells the leader of them, so they may stay until its next sweep.
    unnoticed: BTreeSet<PageId>,
}

/// A write or a deletion in flight.
#[derive(Debug)]
pub struct PageChange {
    at: HubLocation,
    boot: BootId,
    writes: Vec<(PageId, Bytes)>,
    deletions: Vec<PageId>,
    /// The report to the hub, or `None` if the request is reported as failed.
    success: Option<Input>,
}

impl World {
    /// Draws the duration of a request. A long one lets a trim, a deletion or a new leader overtake it.
    fn draw_page_delay_ms(&mut self) -> (u64, u64) {
        if self.profile.is_healed {
            return (0, 5);
        }
        (0, self.random.pick(&[5, 5, 100, self.profile.page_ms_max]))
    }

    fn draw_page_failure(&mut self) -> bool {
        self.now_us < self.outage_until || self.random.permille(self.profile.page_failed)
    }

    /// Schedules the next step of a hub's request to the store.
    pub(crate) fn schedule_page_step(&mut self, at: HubLocation, step: HubEvent) {
        let delay_ms = self.draw_page_delay_ms();
        self.schedule_for(at, delay_ms, step);
    }

    /// Serves a read of the leader, and returns it. The store may fail after any page or record.
    pub(crate) fn finish_read(&mut self, at: HubLocation, mut read: Box<BacklogRead>) {
        let mut steps_max = usize::MAX;
        if self.draw_page_failure() {
            self.cover(Path::ReadFailed);
            steps_max = self.random.pick(&[0, 1, 10]);
        }
        self.serve_read(at, &mut read, steps_max);
        self.send(at, Input::Read(read), None);
    }

    /// Passes up to `steps_left` pages and records to a read, and checks that it misses none that is needed.
    pub(crate) fn serve_read(
        &mut self,
        at: HubLocation,
        read: &mut BacklogRead,
        mut steps_left: usize,
    ) {
        while steps_left > 0
            && let Some(source) = read.next_source()
        {
            let hub = &self.hubs[at.hub];
            match source {
                Source::Page(id) => {
                    steps_left -= 1;
                    read.on_page(hub.pages.pages.get(&id).map(|bytes| &bytes[..]));
                    self.coverage.increment(Path::BacklogReadFromPage);
                }
                Source::Log { from, last } => {
                    let Some(records) = hub.log.durable_from(from) else {
                        read.on_damage();
                        continue;
                    };
                    let mut wants_more = true;
                    for (offset, record) in records.take(steps_left) {
                        steps_left -= 1;
                        wants_more = read.on_record(offset, record) && offset < last;
                        if !wants_more {
                            break;
                        }
                    }
                    if wants_more && steps_left > 0 {
                        let what = format!("a read waits at the end of the log: {read:?}");
                        return self.fail(Failure::Driver(what));
                    }
                    self.coverage.increment(Path::BacklogReadFromLog);
                }
            }
        }
        self.check_lost_extents(at, read);
    }

    /// Checks that a read has missed only extents that have been moved or dropped.
    fn check_lost_extents(&mut self, at: HubLocation, read: &BacklogRead) {
        for ((subscription, extent), loss) in read.lost_extents().into_iter().zip(read.losses()) {
            // A gateway of a cluster may lag behind the one that trims the log and deletes pages.
            let newest = match &self.hubs[at.hub].observer {
                Some(observer) => &observer.fold,
                None => self.nodes[at].task().hub(),
            };
            if let Some(name) = newest.subscription_name(subscription)
                && newest.backlogs().lost_count(&name, &loss).is_some()
            {
                return self.fail(Failure::Pages(format!(
                    "{at} can't read {extent:?} of {name}"
                )));
            }
            self.cover(Path::ReadOvertaken);
        }
    }

    pub(crate) fn write_pages(&mut self, at: HubLocation, pages: &[Page]) {
        let mut writes: Vec<_> = pages.iter().map(|page| (page.id, page.encode())).collect();
        let mut success = Some(Input::PagesWritten(true));
        if self.draw_page_failure() {
            self.cover(Path::PageWriteFailed);
            self.schedule_page_step(at, HubEvent::Report(Box::new(Input::PagesWritten(false))));
            writes.retain(|_| self.random.permille(500));
            success = None;
        }
        self.start_page_change(PageChange {
            at,
            boot: self.nodes[at].boot(),
            writes,
            deletions: Vec::new(),
            success,
        });
    }

    /// Schedules a sweep's listing. The gateway may freeze first, for long enough that a new leader writes
    /// pages of which the sweep knows nothing.
    pub(crate) fn start_sweep(&mut self, at: HubLocation, sweep: Box<Sweep>) {
        if self.profile.has(Fault::Freeze) && !self.profile.is_healed && self.random.permille(400) {
            self.cover(Path::NodeFrozen);
            self.nodes[at.node].frozen_until =
                self.now_us + self.random.within((5, 12)) * 1_000_000;
        }
        self.schedule_page_step(at, HubEvent::ListPages(sweep));
    }

    /// Lists the pages for a sweep, and starts to delete the garbage.
    pub(crate) fn list_pages(&mut self, at: HubLocation, sweep: &Sweep) {
        if self.draw_page_failure() {
            self.cover(Path::PageListFailed);
            return self.send(at, Input::Swept(None), None);
        }
        let boot = self.nodes[at].boot();
        if self.is_gone(at.hub, boot) {
            self.cover(Path::FormerLeaderSwept);
        } else if self.is_follower(at.hub, boot) {
            self.cover(Path::ResignedLeaderSwept);
        } else {
            self.hubs[at.hub].pages.unnoticed.clear();
        }
        let stored: Vec<PageId> = self.hubs[at.hub].pages.pages.keys().copied().collect();
        let mut deletions = sweep.garbage(&stored);
        let mut success = Some(Input::Swept(Some(sweep.missing(&stored))));
        if self.draw_page_failure() {
            self.cover(Path::PageDeletionFailed);
            self.schedule_page_step(at, HubEvent::Report(Box::new(Input::Swept(None))));
            deletions.retain(|_| self.random.permille(500));
            success = None;
        }
        self.start_page_change(PageChange {
            at,
            boot,
            writes: Vec::new(),
            deletions,
            success,
        });
    }

    fn start_page_change(&mut self, change: PageChange) {
        self.late_landings += 1;
        let delay_ms = self.draw_page_delay_ms();
        self.schedule_in(delay_ms, Event::PageChange(Box::new(change)));
    }

    pub(crate) fn finish_page_change(&mut self, mut change: PageChange) {
        self.late_landings -= 1;
        let at = change.at;
        let node = &self.nodes[at];
        if node.task.is_none() || node.boot() != change.boot {
            self.cover(Path::CrashWithPages);
            let stored_permille = self.random.pick(&[0, 500, 1000]);
            change
                .writes
                .retain(|_| self.random.permille(stored_permille));
            change
                .deletions
                .retain(|_| self.random.permille(stored_permille));
            change.success = None;
        }
        let is_unnoticed = change.success.is_none() || self.is_follower(at.hub, change.boot);
        for (id, bytes) in change.writes {
            if is_unnoticed {
                self.cover(Path::OrphanStored);
                self.hubs[at.hub].pages.unnoticed.insert(id);
            }
            if self.hubs[at.hub].pages.pages.insert(id, bytes).is_some() {
                self.fail(Failure::Pages(format!("{at} has written {id} twice")));
            }
        }
        for id in &change.deletions {
            self.cover(Path::PageDeleted);
            self.hubs[at.hub].pages.pages.remove(id);
        }
        self.check_pages_stored(at.hub);
        if let Some(input) = change.success {
            self.send(at, input, None);
        }
    }

    /// Checks that the store has every page that is in use at the end of the log.
    pub(crate) fn check_pages_stored(&mut self, hub: usize) {
        let hub = &self.hubs[hub];
        let in_use = hub.oracle.subscriptions.pages_in_use();
        if let Some(id) = in_use.iter().find(|id| !hub.pages.pages.contains_key(*id)) {
            let what = format!("{}: {id} is in use, but not in the store", hub.name);
            self.fail(Failure::Pages(what));
        }
    }

    /// Describes a page that a leader has yet to write or to delete, or a trim that it has yet to allow.
    pub(crate) fn pending_page_work(&self) -> Option<String> {
        for at in HubLocation::all(self.nodes.len()) {
            let hub = &self.hubs[at.hub];
            let subscriptions = &hub.oracle.subscriptions;
            let in_use = subscriptions.pages_in_use();
            for id in hub.pages.pages.keys() {
                if !in_use.contains(id) && !hub.pages.unnoticed.contains(id) {
                    return Some(format!("{}: {id} is garbage", hub.name));
                }
            }
            if let Some(needed) = subscriptions.first_needed() {
                let task = self.nodes[at].task.as_ref()?;
                if needed < task.trimmable && task.trimmable_term == task.hub().term() {
                    return Some(format!("{at}: {needed:?} keeps the log from being trimmed"));
                }
            } else if let Some(paged) = subscriptions.first_stored()
                && hub.oracle.rules.log_retention.is_none()
                && subscriptions.log_start <= Some(paged)
            {
                return Some(format!(
                    "{}: the log start stays before {paged:?}",
                    hub.name
                ));
            }
        }
        None
    }
}
