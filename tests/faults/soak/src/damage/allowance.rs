//! What a damage may cost a hub. That follows only from the bytes before and after it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::hub::numbers_in;
use super::snapshot::{Frame, Snapshot, meta_file};

/// A job in a page may be lost if it begins within this many bytes of a changed one. That is a block and a job.
const PAGE_REACH_BYTES: usize = 5 * 1024;

/// The losses that a damage excuses. Each set has the numbers of messages.
#[derive(Debug, Default)]
pub struct Allowance {
    pub jobs: BTreeSet<u64>,
    pub history: BTreeSet<u64>,
    pub ids: BTreeSet<u64>,
    /// The messages in lost batches, or behind them, if there is a hole. Their transactions' settlements may be
    /// undone.
    pub behind_hole: BTreeSet<u64>,
    /// True if records after the checkpoint are lost.
    pub has_hole: bool,
    /// True if batches are lost, but the checkpoint covers them and has copies of their messages.
    pub is_unneeded: bool,
    /// The offset after the last lost batch, if there is one.
    lost_end: Option<u64>,
    /// The messages in lost batches.
    lost: BTreeSet<u64>,
}

/// A record batch, and whether any copy of it is left.
struct Batch {
    end: u64,
    /// The messages that were published in it. Later batches with a copy of a message don't list it.
    messages: BTreeSet<u64>,
    is_intact: bool,
}

impl Allowance {
    /// Compares a hub's files. The journal's copies count only if `is_journal_replayed`.
    pub fn new(hub: &str, before: &Snapshot, after: &Snapshot, is_journal_replayed: bool) -> Self {
        let mut allowance = Self::default();
        let checkpoint_end = before.checkpoint_end(hub);
        let mut in_log = BTreeSet::new();
        let mut lost = BTreeSet::new();
        for batch in batches(hub, before, after, is_journal_replayed) {
            if batch.is_intact {
                in_log.extend(&batch.messages);
            } else {
                lost.extend(&batch.messages);
                allowance.lost_end = Some(batch.end);
                allowance.has_hole |= batch.end > checkpoint_end;
            }
            if allowance.has_hole {
                allowance.behind_hole.extend(&batch.messages);
            }
        }
        allowance.history.clone_from(&lost);
        allowance.ids.clone_from(&lost);

        let meta = meta_file(hub);
        let is_copied = lost.is_subset(&numbers_in(hub, before.bytes(&meta)));
        allowance.is_unneeded = allowance.lost_end.is_some() && !allowance.has_hole && is_copied;
        for frame in before.frames(&meta) {
            if before.content(&frame) != after.content(&frame) {
                allowance.add_checkpoint(hub, before, &frame, &in_log);
            }
        }

        allowance.jobs.clone_from(&lost);
        allowance.lost = lost;
        for page in before.pages(hub) {
            let paged = numbers_in(hub, before.bytes(&page));
            allowance.jobs.retain(|job| !paged.contains(job));
        }
        for page in before.pages(hub) {
            let damaged = damaged_part(&page, before, after);
            allowance.jobs.extend(numbers_in(hub, damaged));
        }
        allowance
    }

    /// Takes back the excuses of a hole if a running hub has since written a checkpoint that covers it.
    pub fn on_stop(&mut self, hub: &str, stopped: &Snapshot) {
        if self.has_hole && self.lost_end <= Some(stopped.checkpoint_end(hub)) {
            self.has_hole = false;
            // A checkpoint may also only refer to a session's messages in the log.
            let copied = numbers_in(hub, stopped.bytes(&meta_file(hub)));
            self.is_unneeded = self.lost.is_subset(&copied);
            self.behind_hole.clear();
        }
    }

    /// Treats the trimmed part of a log as a hole if `files` have no checkpoint that covers it. `published` is the number of
    /// the hub's last message.
    pub fn add_trimmed_log(&mut self, hub: &str, files: &Snapshot, published: u64) {
        let first = files.batches(hub).first().map(|batch| batch.items.start);
        if first <= Some(files.checkpoint_end(hub)) {
            return;
        }
        self.has_hole = true;
        self.behind_hole.extend(1..=published);
        // The log may still have older messages in the records of their deliveries, but those restore only jobs.
        for lost in [&mut self.history, &mut self.ids] {
            let newest = lost.last().copied().unwrap_or_default();
            lost.extend(1..newest);
        }
    }

    /// Excuses messages that were written to a file which had already been deleted.
    pub fn add_unlinked(&mut self, messages: std::ops::RangeInclusive<u64>) {
        for set in [&mut self.jobs, &mut self.history, &mut self.ids] {
            set.extend(messages.clone());
        }
    }

    /// Excuses what a damaged frame of `meta` had, unless the log still has it.
    fn add_checkpoint(
        &mut self,
        hub: &str,
        before: &Snapshot,
        frame: &Frame,
        in_log: &BTreeSet<u64>,
    ) {
        if before.has_text(frame, "history/") {
            let messages = numbers_in(hub, before.content(frame));
            self.history.extend(messages.difference(in_log));
        }
        if before.has_text(frame, "requests/") {
            // Message ids are stored as hashes, so the frame may have had any of them.
            let newest = in_log.last().copied().unwrap_or_default();
            self.ids
                .extend((1..newest).filter(|id| !in_log.contains(id)));
        }
    }
}

/// Returns the batches of a hub's log, in order.
fn batches(hub: &str, before: &Snapshot, after: &Snapshot, has_journal: bool) -> Vec<Batch> {
    let in_segments = before.batches(hub).into_iter();
    let mut copies: Vec<_> = in_segments.map(|batch| (batch.clone(), batch)).collect();
    if has_journal {
        copies.extend(before.journaled_batches(hub));
    }
    // Only the newest segment itself proves that the journal's batches belong to this log.
    let has_newest = before.segments(hub).last() == after.segments(hub).last();
    let mut by_offset = BTreeMap::new();
    for (copy, frame) in copies {
        let batch = by_offset.entry(copy.items.start).or_insert(Batch {
            end: copy.items.end,
            messages: numbers_in(hub, before.content(&copy)),
            is_intact: false,
        });
        let is_usable = has_newest || copy == frame;
        batch.is_intact |= is_usable && before.content(&frame) == after.content(&frame);
    }
    let mut batches: Vec<_> = by_offset.into_values().collect();
    let mut seen = BTreeSet::new();
    for batch in &mut batches {
        batch.messages.retain(|number| seen.insert(*number));
    }
    batches
}

/// Returns the former bytes of a page around those that have changed.
fn damaged_part<'a>(page: &Path, before: &'a Snapshot, after: &Snapshot) -> &'a [u8] {
    let old = before.bytes(page);
    let new = after.bytes(page);
    let has_changed = |index: &usize| new.get(*index) != Some(&old[*index]);
    let Some(first) = (0..old.len()).find(has_changed) else {
        return &[];
    };
    let last = (0..old.len()).rfind(has_changed).unwrap_or(first);
    &old[first.saturating_sub(PAGE_REACH_BYTES)..old.len().min(last + PAGE_REACH_BYTES)]
}
