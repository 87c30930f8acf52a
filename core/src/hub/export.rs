//! Turns a hub into a checkpoint and pages from which any store can start it, for backups and restores.
//!
//! Records can't move between stores, because each kind of store assigns offsets in its own way. So an export leaves the
//! log behind. It moves the backlogs into pages, and a new log continues above the old offsets:
//!
//! ```text
//! Export::new --> next_read, on_read, store the pages ... --> copy the older pages --> into_checkpoint_before
//! ```
//!
//! The checkpoint has the hub-wide state. Sessions, leases and open streams end.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::base::messages::MessageSource;
use super::features::HubState;
use super::features::subscriptions::page_out::PageOut;
use super::features::subscriptions::read::BacklogRead;
use super::features::tokens::Revocations;
use super::machine::Hub;
use super::repair::{StoredParts, parts};
use crate::log::{
    Body, BootId, CheckpointChange, CheckpointError, CommandRecord, Extent, LogEpoch, MessageRef,
    Offset, OffsetRange, Page, Record, RevocationsCheckpoint, Time,
};
use crate::wire::GroupName;

/// The hub-wide state of a hub that is being exported.
#[derive(Debug)]
pub struct Export {
    state: HubState,
    epoch: LogEpoch,
    boot: BootId,
    page_out: PageOut,
}

impl Export {
    /// Starts from a hub that has folded its log, whose epoch is `epoch`. `boot` must be random.
    pub fn new(mut hub: Hub, epoch: LogEpoch, boot: BootId) -> Self {
        let mut state = std::mem::take(&mut hub.state);
        let page_out = PageOut::new(&mut state, epoch, boot);
        Self {
            state,
            epoch,
            boot,
            page_out,
        }
    }

    /// Returns the offset after the last record that the hub has folded.
    pub fn end(&self) -> Offset {
        Offset(self.state.applied().map_or(0, |applied| applied.0 + 1))
    }

    /// Returns the extents of all backlogs. Those without a page have yet to be read, or are lost.
    pub fn extents(&self) -> Vec<Extent> {
        let mut extents = Vec::new();
        for subscription in self.state.subscriptions.iter() {
            extents.extend(subscription.extents());
        }
        extents
    }

    /// Returns a read of the next few megabytes that backlogs have in the log, or `None` if there is none left.
    pub fn next_read(&mut self) -> Option<BacklogRead> {
        self.page_out.next_read(&self.state)
    }

    /// Takes the result of [`Self::next_read`], after it has been served to its end. Returns the pages to store.
    pub fn on_read(&mut self, read: BacklogRead) -> Vec<Page> {
        self.page_out.on_read(&mut self.state, read)
    }

    /// Returns a counter of the messages that only log retention keeps at `now`, or `None` if there can be none.
    pub fn retained_messages(&self, now: Time) -> Option<RetainedMessages<'_>> {
        let now = now.max(self.state.time());
        let (log, rule) = self.state.retained_log()?;
        if !log.has_messages(rule, now) {
            return None;
        }
        let mut open = BTreeSet::new();
        for subscription in self.state.subscriptions.iter() {
            for (place, _) in subscription.open_items() {
                open.insert(place);
            }
        }
        Some(RetainedMessages {
            state: &self.state,
            now,
            start: log.unexpired_start(rule, now),
            open,
        })
    }

    /// Adds revocations from elsewhere to the hub's own.
    pub fn add_revocations(&mut self, found: &FoundRevocations) {
        self.state.tokens.merge(&found.to_checkpoint());
    }

    /// Takes the rules and the subscriptions from `saved`, if those are newer than the log, as after a rollback. The new
    /// log must then begin past [`StoredParts::covered_end`].
    pub fn adopt_newer_definitions(&mut self, saved: &StoredParts) {
        let end = saved.covered_end();
        if end <= self.end() {
            return;
        }
        let definitions = saved.newest_definitions();
        self.state.restore_rules(&definitions.rules);
        let subscriptions = &mut self.state.subscriptions;
        subscriptions.redefine(&definitions.subscriptions, end, end);
    }

    /// Returns all parts of a checkpoint for a copy of the hub's log. It covers the records before [`Self::end`], and
    /// has no part if there are none. The next start must begin a new epoch.
    pub fn into_checkpoint(mut self) -> Vec<CheckpointChange> {
        self.state.subscriptions.revoke_leases(self.state.time());
        self.state.streams.close_all();
        parts::save(&self.state)
    }

    /// Returns all parts of a checkpoint for a new log in a new epoch, whose first record will have the offset `first`.
    /// That must lie past [`Self::end`]. The hub's time continues from `now`, so take that from the store's clock.
    pub fn into_checkpoint_before(mut self, first: Offset, now: Time) -> Vec<CheckpointChange> {
        let now = now.max(self.state.time());
        let downtime_ms = now.0 - self.state.time().0;
        // This record keeps the jobs' keys in the ended epoch, and removes the workers.
        let start = Hub::booted_record_after(self.boot, now, false, downtime_ms, Some(self.epoch));
        self.state.forget_nodes();
        self.state.fold(Offset(first.0 - 1), &mut Arc::new(start));
        self.state.retention.raise_start(first);
        self.into_checkpoint()
    }
}

/// Finds the messages in the retained log that neither a subscription nor a history buffer has.
#[derive(Debug)]
pub struct RetainedMessages<'a> {
    state: &'a HubState,
    now: Time,
    start: Offset,
    /// The places of all subscriptions' open messages.
    open: BTreeSet<MessageRef>,
}

impl RetainedMessages<'_> {
    /// Returns the offset of the first record that may have such a message.
    pub fn start(&self) -> Offset {
        self.start
    }

    /// Returns the number of such messages in a record.
    pub fn count_in(&self, offset: Offset, record: &Record) -> u64 {
        let Some(log) = self.state.readable_log() else {
            return 0;
        };
        let skipped = log.skipped_between(offset, offset);
        let Some(record) = OffsetRange::effect_of(skipped.first(), offset, record) else {
            return 0;
        };
        let Some(source) = MessageSource::published_by(&record.body) else {
            return 0;
        };
        let mut count = 0;
        for (part, group) in source.group_parts() {
            let place = MessageRef { offset, part };
            let is_deleted = offset < log.start_after_deletion(group);
            if !is_deleted && !self.is_job(group, place) && !self.is_in_history(group, place) {
                count += 1;
            }
        }
        count
    }

    fn is_job(&self, group: &GroupName, place: MessageRef) -> bool {
        let mut subscriptions = self.state.subscriptions.matching(group);
        self.open.contains(&place) || subscriptions.any(|found| found.has_waiting_at(place))
    }

    /// A buffer has all of its group's messages from its oldest one on.
    fn is_in_history(&self, group: &GroupName, place: MessageRef) -> bool {
        let Some(view) = self.state.history_view(group, self.now) else {
            return false;
        };
        let oldest = view.messages().next();
        oldest.is_some_and(|oldest| oldest.message_ref <= place)
    }
}

/// Collects the revocations in whatever can be read of a hub, even one that can't be folded.
#[derive(Debug, Default)]
pub struct FoundRevocations(Revocations);

impl FoundRevocations {
    /// Adds those in the parts of a checkpoint.
    pub fn add_parts(&mut self, parts: &StoredParts) {
        self.0.merge(&parts.revocations());
    }

    /// Adds the revocation in a record, if it has one.
    pub fn add_record(&mut self, record: &Record) {
        if let Body::Command(CommandRecord::TokensRevoked { revocation, .. }) = &record.body {
            self.0.merge(&RevocationsCheckpoint {
                users: vec![*revocation],
                ..RevocationsCheckpoint::default()
            });
        }
    }

    /// Returns all of them, oldest first.
    pub fn to_checkpoint(&self) -> RevocationsCheckpoint {
        self.0.remembered()
    }

    /// Decodes the result of [`RevocationsCheckpoint::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are damaged, or of an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, CheckpointError> {
        let mut revocations = Revocations::default();
        revocations.merge(&RevocationsCheckpoint::decode(bytes)?);
        Ok(Self(revocations))
    }
}
