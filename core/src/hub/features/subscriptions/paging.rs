//! The leader's work on pages. It copies the extents that keep the log from being trimmed, and deletes the
//! pages that are no longer in use. It also copies extents early if many subscriptions are behind. It has one
//! operation at a time for the whole hub:
//!
//! ```text
//! seal:            append `Sealed`
//! copy or import:  read extents --> write pages --> append `Paged`
//! scrub:           read the extents in the log once, to report damage before a worker needs them
//! sweep:           list the store's pages --> delete those that are garbage
//! ```
//!
//! A page counts only once its `Paged` record has taken effect, so a crash leaves an orphan at worst. A copy
//! also rewrites the pages that are mostly unneeded, and merges small pages into their new neighbours.
//!
//! A part of the log is freed only when every subscription has copied it. So no copy starts unless all pages that
//! the hub is owed fit, and deliveries wait while they would take that space.

use super::backlog::EXTENT_BYTES;
use super::plan::record_bytes_max;
use super::queue::Subscription;
use super::read::{BacklogRead, Waiting, messages_of};
use super::sweep::Sweep;
use crate::hub::base::proposals::{FeaturePurpose, Purpose};
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::features::HubState;
use crate::hub::output::Output;
use crate::hub::state::context::LiveContext;
use crate::log::{
    Body, ENCODED_EXTENT_BYTES, Extent, ExtentId, Import, Item, LogEpoch, MessageRef, NewPage,
    Offset, Page, PageId, Paged, QueuedMessage, SubscriptionRecord, Time,
};

const TIMER: Timer = Timer::Feature(FeatureTimer::Paging);

/// The growth of the log after which the newest extents are sealed, in bytes. It bounds the part of the log
/// that is read for one extent, however few messages that has.
const SEAL_BYTES: u64 = 1 << 20;
/// The size of the items that one operation copies, in bytes. The last page may exceed it.
pub(super) const JOB_BYTES_MAX: u64 = 8 << 20;
/// The maximum number of pages that one operation writes.
pub(super) const JOB_PAGES_MAX: usize = 1_024;
/// The number of unused pages at which a sweep starts at once. Fewer wait for `SWEEP_DELAY_MS`.
const SWEEP_PAGES: u64 = 32;
const SWEEP_DELAY_MS: u64 = 1_000;
/// The pause after an operation has failed, in milliseconds.
const RETRY_MS: u64 = 1_000;
/// The time for which deliveries wait for space while no page is written, in milliseconds. It covers the two
/// checkpoints that precede a copy. After it, deliveries take whatever space is left.
const SHORTAGE_WAIT_MS: u64 = 45_000;

/// The state of the leader's work on pages.
#[derive(Debug)]
pub struct Paging {
    operation: Option<Operation>,
    /// The extents that begin before this offset are copied. Usually, the log could be trimmed up to here if there
    /// were no subscriptions. `Leader::copy_if_cheaper` raises it further when many subscriptions are behind.
    trimmable: Offset,
    /// True if there may be something to seal, import or copy.
    has_work: bool,
    /// True until this leader has scrubbed the log.
    needs_scrub: bool,
    /// The time from which a sweep is due, if one is.
    sweep_at: Option<Time>,
    /// `Subscriptions::freed_pages` when the last sweep started.
    swept_pages: u64,
    /// `HubState::applied_bytes` when the extents were last sealed.
    sealed_bytes: u64,
    /// The last offset that had been applied then.
    sealed_offset: Offset,
    /// The size that the next operation may copy. It shrinks while writes fail, because the store may have room only
    /// for less.
    job_bytes: u64,
    /// The number of page ids that have been used, and so the `PageId::number` of the next page.
    page_count: u64,
    /// After a failed operation, the time of the next one.
    paused_until: Time,
    /// The deadline of the timer, if it is set.
    deadline: Option<Time>,
    shortage: Option<Shortage>,
}

/// A lack of space for deliveries.
#[derive(Debug)]
struct Shortage {
    /// The room that ends it, in bytes.
    bytes: u64,
    /// The time until which deliveries wait.
    wait_until: Time,
}

#[derive(Debug)]
enum Operation {
    Sweeping,
    Scrubbing,
    Reading { planned_at: Offset, task: Task },
    Writing(Paged),
    Appending,
}

/// The pages to build from the items that are being read.
#[derive(Debug)]
pub(super) enum Task {
    /// One page for each run.
    Copy(Vec<ExtentRun>),
    /// Pages for the messages of a subscription's import, through the place `last`.
    Import {
        subscription: Offset,
        last: MessageRef,
    },
}

/// Adjacent extents of a subscription that become one page.
#[derive(Debug)]
pub(super) struct ExtentRun {
    pub subscription: Offset,
    /// The extents, newest first. Not empty.
    pub extents: Vec<Extent>,
    /// The size of their needed items, in bytes.
    pub bytes: u64,
}

impl ExtentRun {
    /// Returns a read of all items that `runs` need. They must be sorted by subscription, and then by place.
    pub fn read_all(runs: &[Self], state: &HubState, epoch: LogEpoch) -> BacklogRead {
        let mut read = BacklogRead::new(state, epoch, usize::MAX);
        for own_runs in runs.chunk_by(|a, b| a.subscription == b.subscription) {
            let extents = own_runs.iter().flat_map(|run| run.extents.iter().rev());
            let extents: Vec<Extent> = extents.copied().collect();
            if let Some(subscription) = state.subscriptions.by_id(own_runs[0].subscription) {
                read.add_whole(state, subscription, &extents);
            }
        }
        read.sort_by_source();
        read
    }
}

impl Paging {
    /// Creates the state of a new leader. It starts with a sweep, which removes the orphans of earlier leaders.
    pub fn new(ctx: &LiveContext) -> Self {
        Self {
            operation: None,
            trimmable: Offset(0),
            has_work: true,
            needs_scrub: !ctx.config.is_log_in_memory,
            sweep_at: Some(ctx.now),
            swept_pages: ctx.state.subscriptions.freed_pages(),
            sealed_bytes: ctx.state.applied_bytes(),
            sealed_offset: Offset(0),
            job_bytes: JOB_BYTES_MAX,
            page_count: 0,
            paused_until: Time(0),
            deadline: None,
            shortage: None,
        }
    }

    pub fn is_idle(&self) -> bool {
        self.operation.is_none() && !self.has_work && self.sweep_at.is_none()
    }

    pub fn has_job(&self) -> bool {
        self.operation.is_some()
    }

    pub fn set_trimmable(&mut self, before: Offset) {
        self.trimmable = self.trimmable.max(before);
        self.has_work = true;
    }

    pub fn on_timer(&mut self) {
        self.deadline = None;
    }

    pub fn on_validated(&mut self, validated: &ValidatedRecord) {
        let body = &validated.record.body;
        self.has_work |= body.empties_hub();
        self.has_work |= matches!(
            body,
            Body::Subscription(SubscriptionRecord::Changed(_) | SubscriptionRecord::Checked(_))
        );
    }

    /// Returns true if `bytes` of deliveries may be appended now.
    pub fn admits_deliveries(&mut self, ctx: &LiveContext, bytes: u64) -> bool {
        if bytes <= ctx.config.space.delivery_room() {
            return true;
        }
        ctx.config.space.on_refused();
        let wait_until = ctx.now.plus_ms(SHORTAGE_WAIT_MS);
        let shortage = self.shortage.get_or_insert(Shortage { bytes, wait_until });
        shortage.wait_until <= ctx.now
    }

    /// Starts the operation that is due, if there is one and no other is in flight.
    pub fn run(&mut self, ctx: &mut LiveContext) {
        self.shortage
            .take_if(|shortage| shortage.bytes <= ctx.config.space.delivery_room());
        if self.operation.is_some() {
            return;
        }
        let freed_pages = ctx.state.subscriptions.freed_pages() - self.swept_pages;
        if freed_pages >= SWEEP_PAGES {
            self.sweep_at = Some(ctx.now);
        } else if freed_pages > 0 {
            self.sweep_at.get_or_insert(ctx.now.plus_ms(SWEEP_DELAY_MS));
        }
        if ctx.now < self.paused_until {
            return ctx
                .timers
                .set_earlier(&mut self.deadline, self.paused_until, TIMER);
        }
        match self.sweep_at {
            Some(time) if time <= ctx.now => return self.sweep(ctx),
            Some(time) => ctx.timers.set_earlier(&mut self.deadline, time, TIMER),
            None => {}
        }
        if std::mem::take(&mut self.needs_scrub) && self.start_scrub(ctx) {
            return;
        }
        let has_grown = ctx.state.applied_bytes() >= self.sealed_bytes + SEAL_BYTES;
        if has_grown {
            self.on_log_grown(ctx);
        }
        if !has_grown && !self.has_work {
            return;
        }
        let seal_before = if has_grown {
            Offset(u64::MAX)
        } else {
            self.trimmable
        };
        if ctx.state.subscriptions.has_unsealed_before(seal_before) {
            return self.append(ctx, SubscriptionRecord::Sealed);
        }
        if self.has_work {
            self.has_work = self.start_copy(ctx) || self.start_import(ctx);
        }
    }

    /// Notes that the log has grown by `SEAL_BYTES`. A log in memory has no checkpoints that would make it
    /// trimmable. Its extents are copied one such step after they were sealed, so that those which end promptly
    /// never are.
    fn on_log_grown(&mut self, ctx: &LiveContext) {
        if ctx.config.is_log_in_memory {
            self.set_trimmable(self.sealed_offset);
        }
        self.sealed_bytes = ctx.state.applied_bytes();
        self.sealed_offset = ctx.state.applied().unwrap_or_default();
    }

    fn sweep(&mut self, ctx: &mut LiveContext) {
        let subscriptions = &ctx.state.subscriptions;
        ctx.outputs.push_back(Output::Sweep(Box::new(Sweep {
            in_use: subscriptions.pages(),
            barrier: subscriptions.page_barrier(),
            boot: ctx.boot,
        })));
        self.swept_pages = subscriptions.freed_pages();
        self.sweep_at = None;
        self.operation = Some(Operation::Sweeping);
    }

    pub fn on_swept(&mut self, now: Time, is_complete: bool) {
        self.operation = None;
        // A failed sweep must not keep the next copy waiting, and so the log from being trimmed.
        if !is_complete {
            self.sweep_at = Some(now.plus_ms(RETRY_MS));
        }
    }

    /// Starts to read all extents in the log, without keeping their items. Returns false if there is none.
    fn start_scrub(&mut self, ctx: &mut LiveContext) -> bool {
        let mut read = BacklogRead::new(ctx.state, *ctx.epoch, usize::MAX);
        for subscription in ctx.state.subscriptions.iter() {
            let backlog = &subscription.backlog;
            // An import is about to be read anyway.
            for extent in backlog.in_log().filter(|extent| !backlog.is_import(extent)) {
                read.add_scrub(ctx.state, subscription, extent.id);
            }
        }
        if read.is_empty() {
            return false;
        }
        read.sort_by_source();
        self.operation = Some(Operation::Scrubbing);
        ctx.outputs.push_back(Output::Read(Box::new(read)));
        true
    }

    /// Starts to read the oldest runs, or waits for space. Returns false if there is none.
    fn start_copy(&mut self, ctx: &mut LiveContext) -> bool {
        let subscriptions = &ctx.state.subscriptions;
        let mut runs = Vec::new();
        for subscription in subscriptions.iter() {
            self.find_runs(subscription, subscriptions.sealed_at(), &mut runs);
        }
        let log_bytes = ctx.state.readable_log().map_or(0, |log| log.bytes());
        let space = &ctx.config.space;
        if !runs.is_empty() && !space.can_finish_copy(subscriptions.owed_bytes(), log_bytes) {
            // An import may need far less than it is owed, which only its progress shows.
            if !self.start_import(ctx) {
                self.wait_for_space(ctx);
            }
            return true;
        }
        runs.sort_by_key(|run| run.extents[0].id.first);
        let count_max = JOB_PAGES_MAX.min(record_bytes_max(ctx.config) / ENCODED_EXTENT_BYTES);
        let mut count = 0;
        let mut bytes = 0;
        while count < runs.len().min(count_max.max(1)) && bytes < self.job_bytes {
            bytes += runs[count].bytes;
            count += 1;
        }
        runs.truncate(count);
        runs.sort_by_key(|run| run.subscription);

        let read = ExtentRun::read_all(&runs, ctx.state, *ctx.epoch);
        if read.is_empty() {
            return false;
        }
        self.start_read(ctx, read, Task::Copy(runs));
        true
    }

    fn wait_for_space(&mut self, ctx: &mut LiveContext) {
        ctx.config.space.on_refused();
        self.paused_until = ctx.now.plus_ms(RETRY_MS);
        ctx.timers
            .set_earlier(&mut self.deadline, self.paused_until, TIMER);
    }

    /// Adds a subscription's runs to `runs`. Each has an extent that must be copied. An older page joins a run
    /// unless it is more than twice as large, so that merging copies each item only a few times.
    fn find_runs(&self, subscription: &Subscription, sealed_at: Offset, runs: &mut Vec<ExtentRun>) {
        let backlog = &subscription.backlog;
        let mut is_run_open = false;
        for extent in backlog.extents().rev() {
            let is_in_log = extent.id.page.is_none();
            let offset = extent.id.first.offset;
            let is_too_new = is_in_log && (offset >= self.trimmable || offset > sealed_at);
            if is_too_new || backlog.is_lost(extent) || backlog.is_import(extent) {
                is_run_open = false;
                continue;
            }
            let bytes = extent.needed_bytes();
            let is_sparse = extent.waiting == 0 && bytes < extent.stored_bytes / 2;
            let must_copy = is_in_log || is_sparse;
            if is_run_open
                && let Some(run) = runs.last_mut()
                && run.bytes + bytes <= EXTENT_BYTES
                && (must_copy || bytes <= 2 * run.bytes)
            {
                run.extents.push(*extent);
                run.bytes += bytes;
                continue;
            }
            is_run_open = must_copy;
            if must_copy {
                runs.push(ExtentRun {
                    subscription: subscription.created(),
                    extents: vec![*extent],
                    bytes,
                });
            }
        }
    }

    /// Starts to read the next part of the import that is furthest behind, or waits for space. Returns false if
    /// there is none.
    fn start_import(&mut self, ctx: &mut LiveContext) -> bool {
        let imports = ctx.state.subscriptions.iter().filter_map(|subscription| {
            let extent = subscription.backlog.import()?;
            (!subscription.backlog.is_lost(extent)).then_some((subscription, extent.id))
        });
        let Some((subscription, extent)) = imports.min_by_key(|(_, extent)| extent.first) else {
            return false;
        };
        let own_bytes = subscription.backlog.owed_bytes();
        let room = ctx.config.space.import_room(own_bytes);
        if room == 0 {
            self.wait_for_space(ctx);
            return true;
        }
        let log = ctx.state.readable_log();
        let end = log.and_then(|log| log.offset_after(extent.first.offset));
        let last = end.map_or(extent.last, |end| extent.last.min(MessageRef::before(end)));
        let waiting = Waiting {
            from: extent.first,
            to: last,
            count: None,
        };
        let bytes_max = self.job_bytes.min(room) as usize;
        let mut read = BacklogRead::new(ctx.state, *ctx.epoch, bytes_max);
        read.add(ctx.state, subscription, extent, Some(waiting), &[]);
        let task = Task::Import {
            subscription: subscription.created(),
            last,
        };
        self.start_read(ctx, read, task);
        true
    }

    fn start_read(&mut self, ctx: &mut LiveContext, read: BacklogRead, task: Task) {
        let planned_at = ctx.state.applied().unwrap_or_default();
        self.operation = Some(Operation::Reading { planned_at, task });
        ctx.outputs.push_back(Output::Read(Box::new(read)));
    }

    /// Builds the pages from a read that has ended, and asks the driver to write them. A scrub just ends.
    pub fn on_read(&mut self, ctx: &mut LiveContext, mut read: BacklogRead) {
        let Some(Operation::Reading { planned_at, task }) = self.operation.take() else {
            return;
        };
        if read.has_failed() {
            self.paused_until = ctx.now.plus_ms(RETRY_MS);
            return;
        }
        let mut writer = PageWriter::new(PageId {
            planned_at,
            boot: ctx.boot,
            number: self.page_count,
        });
        let mut import = None;
        match task {
            Task::Copy(runs) => writer.add_runs(&runs, &mut read),
            Task::Import { subscription, last } => {
                import = Some(writer.add_import(ctx.state, subscription, last, &mut read));
            }
        }
        self.page_count = writer.next_id.number;
        self.operation = Some(Operation::Writing(Paged {
            planned_at,
            pages: writer.entries,
            import,
        }));
        if writer.pages.is_empty() {
            return self.on_written(ctx, true);
        }
        ctx.outputs.push_back(Output::WritePages(writer.pages));
    }

    /// Proposes the record that commits the pages, if they are all stored.
    pub fn on_written(&mut self, ctx: &mut LiveContext, is_stored: bool) {
        let Some(Operation::Writing(paged)) = self.operation.take() else {
            return;
        };
        if !is_stored {
            self.job_bytes = (self.job_bytes / 4).max(1);
            return self.on_failure(ctx.now);
        }
        self.job_bytes = (self.job_bytes * 2).clamp(EXTENT_BYTES, JOB_BYTES_MAX);
        if let Some(shortage) = &mut self.shortage
            && ctx.now < shortage.wait_until
        {
            shortage.wait_until = ctx.now.plus_ms(SHORTAGE_WAIT_MS);
        }
        self.append(ctx, SubscriptionRecord::Paged(Box::new(paged)));
    }

    fn append(&mut self, ctx: &mut LiveContext, record: SubscriptionRecord) {
        self.operation = Some(Operation::Appending);
        ctx.propose_as_leader(
            Body::Subscription(record),
            Purpose::Feature(FeaturePurpose::Paging),
        );
    }

    /// Notes that the operation's record has been read back, or has definitely not been stored.
    pub fn on_resolved(&mut self, now: Time, takes_effect: bool) {
        self.operation = None;
        if !takes_effect {
            self.on_failure(now);
        }
    }

    /// Pauses, and then deletes the pages that the failed operation may have left.
    fn on_failure(&mut self, now: Time) {
        self.paused_until = now.plus_ms(RETRY_MS);
        self.sweep_at = Some(now);
    }
}

/// Collects the pages of one operation.
pub(super) struct PageWriter {
    pub next_id: PageId,
    pub pages: Vec<Page>,
    /// The entries of the pages in the operation's record.
    pub entries: Vec<NewPage>,
}

impl PageWriter {
    pub fn new(next_id: PageId) -> Self {
        Self {
            next_id,
            pages: Vec::new(),
            entries: Vec::new(),
        }
    }

    pub fn add_runs(&mut self, runs: &[ExtentRun], read: &mut BacklogRead) {
        for run in runs {
            let mut items = Vec::new();
            let mut range = run.extents[0].id;
            for Extent { id, .. } in run.extents.iter().rev() {
                items.append(&mut read.take_between(run.subscription, id.first, id.last));
                range.first = range.first.min(id.first);
            }
            self.add(run.subscription, range.first, range.last, items);
        }
    }

    /// Adds pages for the messages that `read` has found in an import, which it was to read through `last`.
    pub fn add_import(
        &mut self,
        state: &HubState,
        subscription: Offset,
        last: MessageRef,
        read: &mut BacklogRead,
    ) -> Import {
        let mut messages: Vec<QueuedMessage> = messages_of(read.take_items()).collect();
        let next = match messages.last() {
            Some(message) if read.is_full() => message.origin.next(),
            Some(_) | None => MessageRef::after(last.offset),
        };
        // Leave out the messages whose group's history was deleted before the subscription was created.
        if let Some(log) = state.readable_log() {
            messages.retain(|message| {
                !log.is_deleted_between(&message.group, message.origin.offset, subscription)
            });
        }
        let published_at = messages.first().map_or(Time(0), |first| first.published_at);
        let mut items = Vec::new();
        let mut bytes = 0;
        let mut messages = messages.into_iter().peekable();
        while let Some(message) = messages.next() {
            let last = message.origin;
            bytes += u64::from(message.backlog_bytes());
            items.push(Item::Message(message));
            if bytes >= EXTENT_BYTES || messages.peek().is_none() {
                self.add(
                    subscription,
                    items[0].place(),
                    last,
                    std::mem::take(&mut items),
                );
                bytes = 0;
            }
        }
        Import {
            subscription,
            published_at,
            next,
        }
    }

    fn add(&mut self, subscription: Offset, first: MessageRef, last: MessageRef, items: Vec<Item>) {
        let id = self.next_id;
        self.next_id.number += 1;
        let bytes = items
            .iter()
            .map(|item| u64::from(item.backlog_bytes()))
            .sum();
        let extent = Extent {
            id: ExtentId {
                first,
                last,
                page: Some(id),
            },
            stored_bytes: bytes,
            waiting: items.len() as u64,
            waiting_bytes: bytes,
            open_bytes: 0,
        };
        self.entries.push(NewPage {
            subscription,
            extent,
        });
        self.pages.push(Page {
            id,
            subscription,
            items,
        });
    }
}
