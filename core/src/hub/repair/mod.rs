//! Recovers a hub's state from a damaged checkpoint, log and pages. No gateway may be running the hub.
//!
//! ```text
//! Repair::new --> preview each intact record --> add each page --> fold each record
//!             --> into_search --> search each record --> search and write pages --> finish
//! ```
//!
//! The result is a new checkpoint without sessions, which covers the whole log. Up to the first hole after the old
//! checkpoint, the fold is the usual one. The log stores no verdicts, so behind a hole it is unknown which records took
//! effect. There a repeat is preferred to a loss:
//!
//! * A publish is kept, unless it repeats one that is kept or its token is known to be revoked, or a subscription's
//!   deliveries or pages show that it was refused. So is a whole transaction. A retry is kept too if it may have reached
//!   a subscription that its first attempt has not.
//! * No delivery, settlement or purge counts. A job that was unfinished at the hole is delivered again.
//! * A replay moves its jobs, in whatever state they are. Only their last copies remain, with the keys of those.
//! * A stream is kept up to its first missing part, without the steps that later ones show to have been refused.
//! * In the end, no lease is current, every stream is closing, and every producer is fenced.

mod definitions;
mod offers;
pub(super) mod parts;
mod refused_steps;
mod retries;
mod verdicts;

pub use parts::StoredParts;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use self::definitions::Definitions;
use self::verdicts::Verdicts;
use super::base::verdict::{IgnoreReason, Verdict};
use super::features::HubState;
use super::features::subscriptions::rebuild::{Corrections, PageIndex, Rebuild};
use crate::log::{
    Body, BootId, CheckpointChange, ClockOffset, ClusterRecord, CommandRecord, Item, LogEpoch,
    MessageRecord, Offset, Page, PageId, Proposer, Record, SubscriptionRecord, Time,
};
use crate::session::Principal;
use crate::wire::SubscriptionName;

/// The reason why a hub's subscriptions can't be recovered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RepairError {
    /// The checkpoint is lost, and so are records.
    #[error(
        "its checkpoint and some of its records are lost, so it is unknown which subscriptions it had"
    )]
    NoDefinitions,
    /// The log has deliveries of a subscription that nothing defines.
    #[error("the settings of its subscription {0} are lost")]
    UnknownSubscription(SubscriptionName),
    /// The intact parts of the checkpoint contradict each other.
    #[error("the remains of its checkpoint don't fit together")]
    Inconsistent,
}

/// What a repair keeps and gives up.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RepairReport {
    /// Set if records are lost that the fold needs, so that the later ones could not be folded exactly. Jobs that were
    /// finished at this time or later may be delivered again. It is the time of the last record before the loss, in
    /// milliseconds since 1970-01-01 UTC, or that of the oldest job if the checkpoint is lost too.
    pub repeats_since: Option<Time>,
    /// The number of pages of the history buffers that are lost.
    pub lost_history_pages: u64,
    /// The number of remembered request ids and message ids that are lost.
    pub lost_ids: u64,
    /// The subscriptions, in the order of their creation.
    pub subscriptions: Vec<RepairedSubscription>,
}

/// The messages of a subscription after a repair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepairedSubscription {
    /// The subscription's name.
    pub name: SubscriptionName,
    /// The number of messages that it has now, in all states.
    pub kept: u64,
    /// The number of its known messages that were not found. Messages in a hole after the checkpoint are unknown, so
    /// the true loss may be higher.
    pub given_up: u64,
    /// The number of its messages that were refused, or were ignored as retries. They come from records that have made
    /// up for a damaged page, and that are so old that the hub no longer knows which took effect.
    pub surplus: u64,
    /// The number of its messages that may come from a replay whose record is lost. Nothing tells which dead letters
    /// those were, so the subscription may also have them under their old keys.
    pub unmatched_replays: u64,
}

/// The first stage of a repair: folds the intact records.
#[derive(Debug)]
pub struct Repair {
    state: HubState,
    definitions: Definitions,
    /// The offsets at which only an intact record can tell whether a subscription was created.
    undefined_offsets: Range<Offset>,
    /// The boot that wrote the last record that has been folded.
    last_boot: Option<BootId>,
    /// Makes the keys of the records that stand in for holes.
    proposer: Proposer,
    now: Time,
    /// The offset after the last record that has been passed.
    next: Offset,
    /// All offsets that the log lacks, including those before its start.
    unreadable: Vec<Range<Offset>>,
    /// The corrections for each subscription, by its id.
    corrections: BTreeMap<Offset, Corrections>,
    /// The offset after the records that `preview` has found to follow the checkpoint without a hole.
    exact_end: Offset,
    verdicts: Verdicts,
    pages: PageIndex,
    report: RepairReport,
}

impl Repair {
    /// Starts from what is left of a checkpoint. `boot` must be random. `now` is the wall clock's time.
    ///
    /// # Errors
    /// Fails if the parts contradict each other.
    pub fn new(mut parts: StoredParts, boot: BootId, now: Time) -> Result<Self, RepairError> {
        parts.require_held_pages();
        let mut report = RepairReport::default();
        let definitions = Definitions::new(parts.definitions());
        let mut verdicts = Verdicts::default();
        if let Some(stored) = definitions.stored() {
            for subscription in &stored.subscriptions {
                verdicts.add_start(subscription.start);
            }
            if let Some(offset) = stored.rules.configured_offset {
                verdicts.add_rule_change(Offset(offset));
            }
        }
        let undefined_offsets = parts.undefined_offsets();
        let last_boot = parts.last_boot();
        let state = parts.into_state(boot, now, &mut report)?;
        Ok(Self {
            exact_end: next_offset(&state),
            state,
            definitions,
            undefined_offsets,
            last_boot,
            proposer: Proposer::new(boot),
            now,
            next: Offset(0),
            unreadable: Vec::new(),
            corrections: BTreeMap::new(),
            verdicts,
            pages: PageIndex::default(),
            report,
        })
    }

    /// Takes one of the log's intact records. Pass all of them, in order, before the first call of `fold`.
    pub fn preview(&mut self, offset: Offset, record: &Record) {
        if offset == self.exact_end {
            self.exact_end = Offset(offset.0 + 1);
        } else if offset > self.exact_end {
            if let Some(start) = self.definitions.preview(offset, record) {
                self.verdicts.add_start(start);
            }
            self.verdicts.preview(offset, record);
        }
    }

    /// Takes a stored page, and returns false if it is damaged. Pass all of them after `preview` and before `fold`.
    pub fn add_page(&mut self, id: PageId, bytes: &[u8]) -> bool {
        let Some(decoded) = Page::decode(id, bytes) else {
            return false;
        };
        for item in &decoded.page.items {
            if let Item::Message(message) = item
                && message.origin.offset > self.exact_end
            {
                self.verdicts.add_paged(message.origin);
            }
        }
        self.pages.add(id, &decoded);
        decoded.holes.is_empty()
    }

    /// Takes the log's next intact record. An offset that is skipped is that of a lost record.
    ///
    /// # Errors
    /// Fails if the hub's subscriptions can't be recovered.
    pub fn fold(&mut self, offset: Offset, mut record: Arc<Record>) -> Result<(), RepairError> {
        self.skip_to(offset, Some(&record))?;
        self.next = Offset(offset.0 + 1);
        if self.state.is_validated(offset) {
            return Ok(());
        }
        self.last_boot = Some(record.key.append.boot);
        if self.report.repeats_since.is_none() {
            self.prune();
            self.state.fold(offset, &mut record);
            return Ok(());
        }
        self.check_subscription_is_known(offset, &record)?;
        self.fold_behind_hole(offset, record);
        Ok(())
    }

    fn fold_behind_hole(&mut self, offset: Offset, mut record: Arc<Record>) {
        // An `Emptied` record behind a hole may be a retry that had no effect, and the sessions that it seems to end may have
        // gone on publishing. So their records are ignored only if the definitions confirm it.
        let confirmed = self.definitions.emptied_at().filter(|at| *at <= offset);
        let emptied_at = self.state.emptied_at().max(confirmed);
        self.state.correct_emptied_at(emptied_at);
        if let Body::Message(MessageRecord::Streamed(streamed)) = &record.body
            && !self.state.is_late(&record.key.append)
            && !self.state.is_from_emptied_session(&record)
        {
            let time = self.state.time();
            self.state.streams.restore_start(streamed, offset, time);
        }
        self.prune();
        let state = &mut self.state;
        let corrections = &mut self.corrections;
        let is_possible = self
            .definitions
            .prepare(state, offset, &record, corrections);
        let publisher = Principal::publisher_of(&record.body);
        let verdict = state.fold_with(offset, &mut record, publisher, |state, entry| {
            if !is_possible {
                return Err(IgnoreReason::ConditionFailed);
            }
            self.verdicts.check(state, entry, corrections)
        });
        state.correct_emptied_at(emptied_at);
        if let Body::Subscription(SubscriptionRecord::Replayed(replayed)) = &record.body
            && verdict == Verdict::TakesEffect
        {
            let own = corrections.entry(replayed.subscription).or_default();
            own.add_replay(&replayed.messages);
        }
        let passed = offset..Offset(offset.0 + 1);
        self.definitions.catch_up(state, &passed, corrections);
    }

    /// Ends the fold of a log whose next record will have the offset `end`. That must lie past the checkpoint. `epoch`
    /// is the log's epoch before the repair.
    ///
    /// # Errors
    /// Fails if the hub's subscriptions can't be recovered.
    pub fn into_search(mut self, end: Offset, epoch: LogEpoch) -> Result<Search, RepairError> {
        self.skip_to(end, None)?;
        self.prune();
        if self.report.repeats_since.is_some() {
            self.state.streams.close_all();
            // A producer that the hub does not know has no current epoch.
            self.state.producers = Default::default();
        }
        if let Some(definitions) = self.definitions.stored() {
            self.state.tokens.merge(&definitions.revocations);
        }
        let first_page = PageId {
            planned_at: self.state.applied().unwrap_or_default(),
            boot: self.proposer.boot(),
            number: 0,
        };
        let rebuild = Rebuild::new(
            &self.state,
            epoch,
            self.pages,
            &self.unreadable,
            self.corrections,
            first_page,
        );
        // As at a gateway's start, a log that is ahead of the wall clock continues from its own time.
        let hub_time = self.now.max(self.state.time());
        Ok(Search {
            clock_offset: ClockOffset::new(self.now, hub_time),
            state: self.state,
            rebuild,
            report: self.report,
        })
    }

    /// Passes the lost records before `end`, if there are any. `next_record` is the one at `end`.
    fn skip_to(&mut self, end: Offset, next_record: Option<&Record>) -> Result<(), RepairError> {
        if self.next < end {
            self.unreadable.push(self.next..end);
        }
        // A lost `Emptied` record is made again. Otherwise deleted history would return, and the ids of deleted messages
        // would suppress new ones.
        if let Some(emptied_at) = self.definitions.emptied_at()
            && let Some(applied) = self.state.applied()
            && applied < emptied_at
            && emptied_at < end
        {
            self.pass_hole(emptied_at, next_record)?;
            self.report.repeats_since.get_or_insert(self.state.time());
            let emptied = Body::Command(CommandRecord::Emptied {
                notify_disconnected: false,
            });
            let record = self.new_record(emptied);
            self.fold_behind_hole(emptied_at, Arc::new(record));
        }
        self.pass_hole(end, next_record)
    }

    /// Brings the state to `end`, if it lacks records before that.
    fn pass_hole(&mut self, end: Offset, next_record: Option<&Record>) -> Result<(), RepairError> {
        let start = next_offset(&self.state);
        if start >= end {
            return Ok(());
        }
        if start.max(self.undefined_offsets.start) < end.min(self.undefined_offsets.end) {
            return Err(RepairError::NoDefinitions);
        }
        // Before the first record, the state has no time. `Search::finish` allows for the jobs from that part.
        let exact_until = match self.state.applied() {
            Some(_) => self.state.time(),
            None => next_record.map_or(self.now, |record| record.time),
        };
        self.report.repeats_since.get_or_insert(exact_until);
        self.state.subscriptions.revoke_leases(self.state.time());
        let hole = start..end;
        if let Some(offset) = self.definitions.last_rule_change_in(&hole) {
            self.verdicts.pass_lost_rule_change(offset);
        }
        if self.definitions.lacks_rules_after(&self.state, &hole) {
            self.verdicts.distrust_rules();
        }
        self.definitions
            .pass_hole(&mut self.state, &hole, &mut self.corrections);
        let mut stand_in = Arc::new(self.stand_in(next_record));
        self.prune();
        self.state.fold(Offset(end.0 - 1), &mut stand_in);
        if let Some(definitions) = self.definitions.stored() {
            self.state.starts.recover(&definitions.starts, hole);
        }
        Ok(())
    }

    /// Returns the record that is folded in the place of a hole. It seals the extents, so that none spans the hole.
    ///
    /// If a gateway has started within the hole, this is a `Booted` record. It gives later messages keys that are at
    /// least as high as their true ones, because a worker that keeps a watermark would skip lower keys. If the
    /// definitions have the true start, the caller then restores that.
    fn stand_in(&mut self, next_record: Option<&Record>) -> Record {
        let last_time = self.state.time();
        let time = next_record.map_or(self.now, |record| record.time);
        let mut record = self.new_record(Body::Subscription(SubscriptionRecord::Sealed));
        let has_new_boot = next_record.is_some_and(|next| {
            let is_start = matches!(next.body, Body::Cluster(ClusterRecord::Booted { .. }));
            !is_start && self.last_boot != Some(next.key.append.boot)
        });
        if has_new_boot || self.last_boot.is_none() {
            record.time = time;
            let since = self.last_boot.map_or(time, |_| last_time);
            record.body = Body::Cluster(ClusterRecord::Booted {
                notify_disconnected: false,
                ends_all_sessions: true,
                downtime_ms: time.0.saturating_sub(since.0),
                ended_epoch_prefix: None,
            });
        }
        record
    }

    /// Returns a record of the repair's own, at the fold's time.
    fn new_record(&mut self, body: Body) -> Record {
        let time = self.state.time();
        let (key, _) = self.proposer.next_key(time, None);
        Record {
            key,
            time,
            sequence_ack: None,
            producer: None,
            body,
            token: None,
            overtaken: Box::default(),
        }
    }

    /// Fails if a record delivers messages of a subscription whose creation is lost. Before the offset of the
    /// definitions, such a subscription is one that has been deleted since.
    fn check_subscription_is_known(
        &self,
        offset: Offset,
        record: &Record,
    ) -> Result<(), RepairError> {
        let Body::Subscription(SubscriptionRecord::Assigned(assigned)) = &record.body else {
            return Ok(());
        };
        let name = &assigned.subscription;
        let defined_at = self.definitions.covered_offset();
        // The leader may have planned the record just before a deletion.
        let changed_at = defined_at.max(self.state.subscriptions.changed_at());
        if Some(assigned.previous) > changed_at
            && Some(offset) > defined_at
            && self.state.subscriptions.get(name).is_none()
        {
            return Err(RepairError::UnknownSubscription(name.clone()));
        }
        Ok(())
    }

    fn prune(&mut self) {
        while self.state.needs_pruning() {
            self.state.prune();
        }
    }
}

/// Returns the offset after the last record that `state` has folded.
fn next_offset(state: &HubState) -> Offset {
    Offset(state.applied().map_or(0, |applied| applied.0 + 1))
}

/// The second stage of a repair: looks for the messages that subscriptions lack.
///
/// Unless `is_done`, pass all intact records to `search_record`. Then, until `is_done`, pass the `pages_to_search` to
/// `search_page`, and store the result of `take_pages`. Such a round needs one page, or a few that
/// overlap. Whole pages are adopted, so only what is found in records and in damaged pages is written.
///
/// The new pages depend only on what is passed in, so a repair that stores nothing tells their size.
#[derive(Debug)]
pub struct Search {
    clock_offset: ClockOffset,
    state: HubState,
    rebuild: Rebuild,
    report: RepairReport,
}

impl Search {
    /// Returns true if no subscription lacks anything that has not been looked for.
    pub fn is_done(&self) -> bool {
        self.rebuild.is_done()
    }

    /// Takes one of the log's intact records.
    pub fn search_record(&mut self, offset: Offset, record: &Record) {
        self.rebuild.search_record(&self.state, offset, record);
    }

    /// Returns the pages that this round needs.
    pub fn pages_to_search(&self) -> Vec<PageId> {
        self.rebuild.pages_to_search()
    }

    /// Takes one of those pages.
    pub fn search_page(&mut self, id: PageId, bytes: &[u8]) {
        self.rebuild.search_page(id, bytes);
    }

    /// Ends a round, and returns the pages that must be stored before the new checkpoint.
    pub fn take_pages(&mut self) -> Vec<Page> {
        self.rebuild.fill_next(&mut self.state)
    }

    /// Returns the pages that the new checkpoint refers to, once `is_done`. When that checkpoint is stored, the hub's
    /// other pages can be deleted.
    pub fn pages_in_use(&self) -> BTreeSet<PageId> {
        self.state.subscriptions.pages()
    }

    /// Returns all parts of the new checkpoint, and the report.
    pub fn finish(mut self) -> (Vec<CheckpointChange>, RepairReport) {
        for subscription in self.state.subscriptions.iter() {
            let findings = self.rebuild.findings(subscription.created());
            if let Some((_, published_at)) = findings.first_added
                && let Some(since) = &mut self.report.repeats_since
            {
                *since = published_at.min(*since);
            }
            self.report.subscriptions.push(RepairedSubscription {
                name: subscription.name().clone(),
                kept: subscription.message_count(),
                given_up: findings.given_up,
                surplus: findings.surplus,
                unmatched_replays: findings.unmatched_replays,
            });
        }
        if let Some(since) = &mut self.report.repeats_since {
            *since = self.clock_offset.to_wall_time(*since);
        }
        (parts::save(&self.state), self.report)
    }
}
