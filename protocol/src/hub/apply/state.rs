//! The hub-wide state of the fold, and the validation that precedes each record's effect.
//!
//! This state depends only on the log, so it is the same on every gateway. It contains no sessions, so
//! duplicate ack ids are detected in the session instead.

use super::messages::MessageSource;
use super::verdict::{IgnoreReason, Verdict};
use crate::hub::features::dedup::pages::RequestPages;
use crate::hub::features::dedup::requests::RequestWindow;
use crate::hub::features::dedup::{Dedup, StoredPages};
use crate::hub::features::history::buffers::{History, HistoryView, StoredHistoryPages};
use crate::hub::features::message_ids::state::MessageIds;
use crate::hub::features::presence::suspended::SuspendedGroups;
use crate::hub::features::producers::Producers;
use crate::hub::features::retention::retained_log::{RetainedLog, SKIPPED_RANGES_MAX};
use crate::hub::features::rules::HubRules;
use crate::hub::features::streams::open::OpenStreams;
use crate::hub::features::subscriptions::queue::{Subscription, reserved_bytes};
use crate::hub::features::subscriptions::table::Subscriptions;
use crate::hub::ownership::nodes::Nodes;
use crate::log::{
    Body, BootId, HubCheckpoint, LogRetention, Mark, Offset, PublishCounts, Record, RequestDigest,
    RequestKind, RequestPage, RewindStart, StreamChange, Streamed, Time,
};
use crate::session::{MemoryBudget, Rejection};
use crate::wire::GroupName;

/// The hub-wide part of the fold.
#[derive(Debug, Default)]
pub struct HubState {
    /// The offset of the last validated record, even if that record was ignored.
    applied: Option<Offset>,
    /// The approximate size of the records validated since this state was created or restored.
    applied_bytes: u64,
    /// The fold's time.
    time: Time,
    /// The recent appends and application requests, for detecting duplicates (R8).
    dedup: Dedup,
    /// The boots that share the log. Empty if the log is not shared.
    nodes: Nodes,
    rules: HubRules,
    /// Present while the rules have log retention, or the hub has a subscription.
    retained_log: Option<Box<RetainedLog>>,
    /// Present while the hub has a subscription.
    subscriptions: Option<Box<Subscriptions>>,
    message_ids: MessageIds,
    suspended_groups: SuspendedGroups,
    producers: Producers,
    history: History,
    /// The streams that have started and not yet ended.
    streams: OpenStreams,
    /// The hub-wide counts of the delivery audit.
    counts: PublishCounts,
}

impl HubState {
    /// Returns the state before the first record. `boot`, this gateway's boot, only seeds a hash function.
    pub fn new(boot: BootId) -> Self {
        Self {
            message_ids: MessageIds::restore(RequestPages::default(), 0, boot),
            dedup: Dedup::new(boot),
            ..Self::default()
        }
    }

    /// Restores the state from `stored`, the hub part of a checkpoint taken at offset `applied`.
    ///
    /// A checkpoint stores some of the state outside its hub part, in runs called *pages*. `pages` holds the
    /// application requests and message ids that are remembered for deduplication, and `history_pages` the
    /// history. `boot` is as for `new`. Returns `None` if a page is missing or invalid.
    pub fn restore(
        applied: Offset,
        stored: &HubCheckpoint,
        pages: &StoredPages,
        history_pages: &StoredHistoryPages,
        boot: BootId,
    ) -> Option<Self> {
        let rules = HubRules::restore(stored.rules.clone());
        let id_page = |number| {
            pages
                .get(&RequestPage {
                    kind: RequestKind::MessageId,
                    number,
                })
                .cloned()
        };
        Some(Self {
            applied: Some(applied),
            applied_bytes: 0,
            time: stored.time,
            dedup: Dedup::restore(stored, pages, boot)?,
            nodes: Nodes::restore(&stored.nodes),
            history: History::restore(&stored.history, history_pages, &rules)?,
            rules,
            message_ids: MessageIds::restore(
                RequestPages::restore(stored.requests.message_ids, id_page)?,
                stored.requests.downtime_ms,
                boot,
            ),
            suspended_groups: stored.suspended_groups.iter().collect(),
            retained_log: stored
                .retained_log
                .clone()
                .map(|log| Box::new(RetainedLog::restore(log))),
            producers: Producers::restore(&stored.producers),
            streams: OpenStreams::restore(&stored.open_streams),
            counts: stored.counts,
            subscriptions: Subscriptions::restore(&stored.subscriptions),
        })
    }

    /// Returns the state as the hub part of a checkpoint. The fields that describe the chunks are left for
    /// the checkpointer to fill in. The pages of remembered requests are not included.
    pub fn to_checkpoint(&self) -> HubCheckpoint {
        let (proposers, mut requests) = self.dedup.to_checkpoint();
        requests.message_ids = self.message_ids.pages().numbers();
        HubCheckpoint {
            time: self.time,
            proposers,
            requests,
            nodes: self.nodes.to_checkpoint(),
            rules: self.rules.to_checkpoint(),
            suspended_groups: self.suspended_groups.iter().cloned().collect(),
            retained_log: self.retained_log.as_deref().map(RetainedLog::to_checkpoint),
            producers: self.producers.to_checkpoint(),
            open_streams: self.streams.to_checkpoint(),
            counts: self.counts,
            history: self.history.to_checkpoint(),
            subscriptions: self
                .subscriptions()
                .map(Subscriptions::to_checkpoint)
                .unwrap_or_default(),
            ..HubCheckpoint::default()
        }
    }

    /// Returns the pages of remembered requests and message ids, in the order of `RequestKind::ALL`.
    pub fn pages(&self) -> [RequestPages; 3] {
        let [plain, repeatable] = self.dedup.requests().pages();
        [plain, repeatable, self.message_ids.pages()].map(RequestPages::clone)
    }

    /// Returns the offset of the last validated record.
    pub fn applied(&self) -> Option<Offset> {
        self.applied
    }

    /// Returns the approximate bytes of the records validated since this state was created or restored.
    pub fn applied_bytes(&self) -> u64 {
        self.applied_bytes
    }

    /// Returns the fold's time: the latest record timestamp so far. In a shared log, only the records of live
    /// boots count, including the `NodeStarted` that makes a boot live. The time never decreases, even with
    /// clock skew.
    pub fn time(&self) -> Time {
        self.time
    }

    /// Returns the application requests that are remembered for deduplication.
    pub fn requests(&self) -> &RequestWindow {
        self.dedup.requests()
    }

    /// Returns the gateways that share the log.
    pub fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    pub fn rules(&self) -> &HubRules {
        &self.rules
    }

    /// Returns the retained log and its limits, if the hub has log retention. Unlike `readable_log`, returns
    /// `None` if the log is kept only for subscriptions.
    #[inline]
    pub fn retained_log(&self) -> Option<(&RetainedLog, LogRetention)> {
        Some((
            self.retained_log.as_deref()?,
            self.rules.current().log_retention?,
        ))
    }

    /// Returns the part of the log that stays readable, for log retention or for subscriptions.
    #[inline]
    pub fn readable_log(&self) -> Option<&RetainedLog> {
        self.retained_log.as_deref()
    }

    /// Returns the subscriptions, or `None` if the hub has none.
    #[inline]
    pub fn subscriptions(&self) -> Option<&Subscriptions> {
        self.subscriptions.as_deref()
    }

    /// Returns the size of a subscription's backlog, as counted against its `backlog_bytes_max`. This is the
    /// larger of two amounts, both for the part of the log that the subscription keeps from being trimmed:
    ///
    /// * The approximate size of that part, in bytes. If `is_log_in_memory`, each record has an overhead.
    /// * A charge for each range of ignored records in that part. The skip list keeps these ranges in memory,
    ///   and the charge makes the backlog limit bound their number too. `SKIPPED_RANGES_MAX` ranges are
    ///   charged half of `backlog_bytes_max`.
    pub fn backlog_bytes(&self, subscription: &Subscription, is_log_in_memory: bool) -> u64 {
        let Some((log, offset)) = self.readable_log().zip(subscription.first_needed()) else {
            return 0;
        };
        let range_bytes = subscription
            .settings()
            .backlog_bytes_max
            .div_ceil(2 * SKIPPED_RANGES_MAX as u64);
        let skip_list_bytes = range_bytes.saturating_mul(log.skipped_ranges_from(offset) as u64);
        log.bytes_from(offset, is_log_in_memory)
            .max(skip_list_bytes)
    }

    pub fn message_ids(&self) -> &MessageIds {
        &self.message_ids
    }

    pub fn suspended_groups(&self) -> &SuspendedGroups {
        &self.suspended_groups
    }

    pub fn producers(&self) -> &Producers {
        &self.producers
    }

    pub fn history(&self) -> &History {
        &self.history
    }

    /// Returns a group's history without the messages that have expired by `time`, or `None` if the group has
    /// no history rule.
    pub fn history_view(&self, group: &GroupName, time: Time) -> Option<HistoryView<'_>> {
        self.history.view(group, &self.rules, time)
    }

    /// Returns true if the history must be pruned before the next record is validated.
    #[inline]
    pub fn needs_pruning(&self) -> bool {
        self.history.needs_pruning(&self.rules, self.time)
    }

    /// Does one piece of the pruning that `needs_pruning` asks for, and returns its cost in steps.
    pub fn prune_history(&mut self) -> usize {
        self.history.prune(&self.rules, self.time);
        self.take_steps()
    }

    /// Returns the work done on the history and the subscriptions since the last call, in steps.
    pub fn take_steps(&mut self) -> usize {
        self.history.take_steps()
            + self
                .subscriptions
                .as_deref_mut()
                .map_or(0, Subscriptions::take_steps)
    }

    /// Returns the offset of the record that first published the message in `body`, if the message has an id
    /// that is remembered.
    pub fn offset_of_message_id(&self, body: &Body) -> Option<Offset> {
        let digest = RequestDigest::of_message(body, &self.rules.message_ids()?.metadata_key)?;
        self.message_ids
            .find(digest.id)
            .filter(|entry| entry.digest == digest)
            .map(|entry| entry.offset)
    }

    pub fn streams(&self) -> &OpenStreams {
        &self.streams
    }

    pub fn counts(&self) -> PublishCounts {
        self.counts
    }

    /// Checks a request's record before it is appended (R4). Fails in these cases:
    ///
    /// * A client publishes to a companion group.
    /// * The record's message id has been used, and has not expired by `now`. The fold checks the id again,
    ///   because another gateway may be appending the same id.
    /// * The memory for hub-wide state is full, and the record would add to that state. It does so if it has
    ///   a new message id, starts a stream, creates or enlarges a subscription, is a join in a hub with
    ///   presence rules, or deletes a group's history, which a retained log must remember.
    pub fn check_proposal(
        &self,
        body: &Body,
        now: Time,
        budget: &MemoryBudget,
    ) -> Result<(), Rejection> {
        if !self.rules.current().presence.is_empty()
            && self.rules.is_client_publish_to_companion(body)
        {
            return Err(Rejection::CompanionGroup);
        }
        let needs_memory = match body {
            // A join adds presence messages, which stay in memory until the leader has sent them. They are
            // never dropped, so joins must be refused when that memory is full.
            Body::Joined { .. } | Body::Added { .. } => !self.rules.current().presence.is_empty(),
            Body::Streamed(Streamed {
                change: StreamChange::Start,
                ..
            }) => true,
            Body::Subscription(change) => {
                let old = self.subscriptions().and_then(|all| all.get(&change.name));
                change.settings.as_ref().map(reserved_bytes)
                    > old.map(|old| reserved_bytes(old.settings()))
            }
            _ => false,
        };
        if needs_memory && budget.hub_state_bytes() >= budget.hub_state_bytes_max() {
            return Err(Rejection::NoMemory);
        }
        if self.retained_log.is_some()
            && matches!(body, Body::HistoryDeleted(_))
            && budget.hub_state_bytes() >= budget.hub_state_bytes_max()
        {
            return Err(Rejection::NoMemory);
        }
        let Some(rules) = self.rules.message_ids() else {
            return Ok(());
        };
        let Some(id) = RequestDigest::message_id(body, &rules.metadata_key) else {
            return Ok(());
        };
        // Most ids are new, and then the message need not be hashed.
        if self.message_ids.find(id).is_some()
            && let Some(digest) = RequestDigest::of_message(body, &rules.metadata_key)
        {
            self.message_ids.check(digest, rules, now.max(self.time))?;
        }
        let replaces_oldest = self.message_ids.len() >= rules.messages_max as usize;
        let has_memory = budget.hub_state_bytes() < budget.message_id_bytes_max();
        if replaces_oldest || has_memory {
            Ok(())
        } else {
            Err(Rejection::NoMemory)
        }
    }

    /// Returns true if several gateways may write the log.
    pub fn is_shared(&self) -> bool {
        !self.nodes.is_empty()
    }

    /// Returns the boot that is gone if `record` takes effect: the one that a `NodeGone` names, or the
    /// previous boot of the gateway that a `NodeStarted` names. Returns `None` for other records, or if that
    /// boot is not a current member of the shared log.
    pub fn boot_ended_by(&self, record: &Record) -> Option<BootId> {
        if let Body::NodeStarted(started) = &record.body {
            return self.nodes.live_boot_of(&started.node);
        }
        let Body::NodeGone(gone) = &record.body else {
            return None;
        };
        self.nodes.is_live(gone.boot).then_some(gone.boot)
    }

    /// Returns true if the record at `offset` has already been validated.
    pub fn is_validated(&self, offset: Offset) -> bool {
        self.applied.is_some_and(|applied| offset <= applied)
    }

    /// Validates the next record of the log, and applies it to this state.
    /// `applied` and `applied_bytes` advance even if the record is ignored.
    pub fn validate(&mut self, offset: Offset, record: &Record) -> Verdict {
        if let Some(subscriptions) = &mut self.subscriptions {
            subscriptions.begin_record();
        }
        let verdict = self.decide(offset, record);
        let rule = self.rules.current().log_retention;
        match (
            &mut self.retained_log,
            rule.is_some() || self.subscriptions.is_some(),
        ) {
            (None, false) => {}
            (Some(log), true) => {
                // `period_ms` estimates how long records stay in the log, from which the retained log derives
                // the duration of its spans. A subscription may keep records for much longer than log
                // retention does, so the age of the oldest record counts too.
                let oldest = log.oldest_time().filter(|_| self.subscriptions.is_some());
                let age_ms = oldest.map_or(0, |oldest| self.time.0.saturating_sub(oldest.0));
                let period_ms = age_ms.max(u64::from(rule.unwrap_or_default().seconds) * 1_000);
                log.add(
                    offset,
                    record,
                    verdict == Verdict::TakesEffect,
                    self.time,
                    period_ms,
                );
            }
            // The record has turned on log retention or created a subscription, so the retained log starts.
            // Or the hub now has neither, so the retained log is dropped.
            (log, is_readable) => {
                *log = is_readable.then(|| Box::new(RetainedLog::starting_after(offset)))
            }
        }
        verdict
    }

    /// Returns a record's verdict, and applies the record to all of this state except the retained log.
    #[inline]
    fn decide(&mut self, offset: Offset, record: &Record) -> Verdict {
        self.applied = Some(offset);
        self.applied_bytes += record.encoded_bytes() as u64;
        let boot = record.key.append.boot;
        let ended_boot = self.boot_ended_by(record);
        if let Body::NodeStarted(started) = &record.body {
            if !self.nodes.start(offset, boot, started) {
                return Verdict::Ignored(IgnoreReason::ConditionFailed);
            }
        } else if self.is_shared() && !self.nodes.is_live(boot) {
            return Verdict::Ignored(IgnoreReason::GoneBoot);
        }
        self.time = self.time.max(record.time);
        if let Err(reason) = self.apply(offset, record) {
            let is_duplicate = matches!(
                reason,
                IgnoreReason::DuplicateRequest(None)
                    | IgnoreReason::Rejected(Rejection::DuplicateMessage)
            );
            self.count(0, is_duplicate.into());
            return Verdict::Ignored(reason);
        }
        if let Some(ended_boot) = ended_boot {
            self.dedup.remove_boot(ended_boot);
            self.subscriptions
                .iter_mut()
                .for_each(|all| all.remove_workers(|other| other == ended_boot));
        }
        if let Body::Booted { .. } = record.body {
            self.dedup.retain_boot(boot);
            self.subscriptions
                .iter_mut()
                .for_each(|all| all.remove_workers(|other| other != boot));
        }
        Verdict::TakesEffect
    }

    /// Checks the conditions of a record, and applies it if all hold. The caller has checked that the
    /// record's boot is not gone. The append is remembered even if a condition fails, so that a second copy
    /// of the record is ignored as a duplicate.
    ///
    /// Duplicates are recognised first, so that the retry of a successful publish is reported as a duplicate
    /// even if its producer has been fenced since.
    fn apply(&mut self, offset: Offset, record: &Record) -> Result<(), IgnoreReason> {
        self.dedup.validate(record, self.time, self.is_shared())?;
        if let Some((messages, _)) = record.body.published() {
            self.check_settlements(&record.body)?;
            self.apply_publish(offset, record)
                .map_err(IgnoreReason::Rejected)?;
            if let Some(subscriptions) = &mut self.subscriptions {
                subscriptions.apply_publish(offset, &record.body, self.time);
            }
            self.count(messages as u64, 0);
            if let Some(source) = MessageSource::published_by(&record.body) {
                self.history.insert(
                    source,
                    Mark {
                        offset,
                        time: self.time,
                    },
                    record.time,
                    &self.rules,
                );
            }
        } else if let Some((plan, _)) = record.body.rewind()
            && matches!(plan.start, Some(RewindStart::After(after)) if after >= offset)
        {
            return Err(IgnoreReason::UnknownPosition);
        }
        match &record.body {
            Body::NodeGone(gone) if !self.nodes.end(offset, gone.boot) => {
                return Err(IgnoreReason::ConditionFailed);
            }
            Body::Configured { rules, previous } => {
                let old_rules = self.rules.configure(offset, rules, *previous)?;
                let is_watched =
                    |group: &&GroupName| self.rules.presence_rule(group.as_str()).is_some();
                self.suspended_groups = self.suspended_groups.iter().filter(is_watched).collect();
                if old_rules.message_id_key() != rules.message_id_key() {
                    self.message_ids.clear();
                }
                self.history.on_rules_changed(&old_rules, rules);
            }
            Body::NotificationsSent(sent) => self.suspended_groups.apply(sent)?,
            Body::HistoryDeleted(group) => {
                self.history.delete(group);
                // The retained log normally remembers only a group's latest deletion. Keep the previous one
                // too. A subscription may start at an offset before its creation, and then leaves out the
                // messages that were deleted before it was created. It may not have read those messages yet.
                if let (Some(log), Some(_)) = (&mut self.retained_log, &self.subscriptions) {
                    log.keep_deletion(group);
                }
            }
            Body::Producer(producer) => self.producers.apply(offset, *producer)?,
            &Body::LogStart(start) => {
                let first_needed = self.subscriptions().and_then(Subscriptions::first_needed);
                let start = start.min(first_needed.unwrap_or(offset));
                self.retained_log
                    .iter_mut()
                    .for_each(|log| log.raise_start(start));
            }
            Body::Subscription(_) | Body::Worker(_) | Body::Assigned(_) | Body::Advanced(_) => {
                let log_start = self.readable_log().map_or(offset, RetainedLog::start);
                let subscriptions = self.subscriptions.get_or_insert_default();
                let result = subscriptions.apply(offset, record, log_start, &self.rules, self.time);
                self.subscriptions
                    .take_if(|subscriptions| subscriptions.len() == 0);
                result?;
            }
            &Body::Booted {
                downtime_ms,
                ended_epoch_prefix,
                ..
            } => {
                self.apply_booted(offset, downtime_ms, ended_epoch_prefix);
            }
            Body::RetrySuppressed { .. } => self.count(0, 1),
            Body::Report(report) => {
                self.count(0, report.suppressed);
                if let Some(rules) = self.rules.message_ids() {
                    self.message_ids.sweep(rules, self.time);
                }
            }
            _ => {}
        }
        self.dedup.remember_request(record, offset, self.time);
        Ok(())
    }

    /// Applies the `Booted` record at `offset`.
    ///
    /// `ended_epoch_prefix` is set if the log was restored from a backup. It holds the upper 64 bits of the
    /// epoch that ends here, which subscriptions still use in the idempotency keys of earlier messages.
    ///
    /// `downtime_ms` is excluded from the age of remembered requests, message ids, leases and the messages of
    /// subscriptions.
    #[cold]
    fn apply_booted(&mut self, offset: Offset, downtime_ms: u64, ended_epoch_prefix: Option<u64>) {
        if let Some((log, prefix)) = self.retained_log.as_mut().zip(ended_epoch_prefix) {
            log.restarts.end_epoch(offset, prefix);
        }
        if downtime_ms > 0 {
            self.dedup.add_downtime(downtime_ms);
            self.message_ids.add_downtime(downtime_ms);
            self.subscriptions
                .iter_mut()
                .for_each(|all| all.extend_leases(downtime_ms));
            if let Some(log) = &mut self.retained_log {
                log.restarts.add_downtime(offset, self.time, downtime_ms);
            }
        }
    }

    /// Checks a transaction against the subscriptions. The leases that it settles must still be valid. If it
    /// is the leader's record that publishes a subscription's dead letters, it must name the leader's
    /// previous record for that subscription (R14). Other records always pass.
    #[inline]
    fn check_settlements(&self, body: &Body) -> Result<(), IgnoreReason> {
        let Body::Transaction(transaction) = body else {
            return Ok(());
        };
        self.subscriptions()
            .unwrap_or(&Subscriptions::default())
            .check_transaction(transaction)
    }

    /// Adds published messages and suppressed duplicates to the delivery audit's counts.
    fn count(&mut self, published: u64, suppressed: u64) {
        self.counts.published = self.counts.published.saturating_add(published);
        self.counts.suppressed = self.counts.suppressed.saturating_add(suppressed);
    }

    /// Checks the message id and the producer epoch of a record that publishes, and remembers the id. If the
    /// record is a step of a stream, also applies that step.
    fn apply_publish(&mut self, offset: Offset, record: &Record) -> Result<(), Rejection> {
        let rules = self.rules.message_ids();
        let id = rules.and_then(|rules| {
            Some((
                RequestDigest::of_message(&record.body, &rules.metadata_key)?,
                rules,
            ))
        });
        if let Some((digest, rules)) = id {
            self.message_ids.check(digest, rules, self.time)?;
        }
        if record
            .producer
            .is_some_and(|epoch| !self.producers.is_current(epoch))
        {
            return Err(Rejection::Fenced);
        }
        if let Some((digest, rules)) = id {
            self.message_ids.insert(digest, rules, offset, self.time);
        }
        if let Body::Streamed(streamed) = &record.body {
            self.streams.apply(offset, streamed)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{AppendKey, IdempotencyKey, Key, RequestDigest};

    fn record(time: u64, counter: u64, request: Option<u128>) -> Record {
        let boot = AppendKey {
            boot: BootId(1),
            counter,
            resolved_below: 0,
        };
        let request = request.map(|id| IdempotencyKey {
            digest: RequestDigest { id, fingerprint: 0 },
            window_seconds: 1,
            window_size: 10,
            is_strict: false,
            first_sent_at: None,
        });
        let body = Body::Notified {
            connection_ids: Vec::new(),
        };
        Record {
            key: Key {
                append: boot,
                ack: None,
                request,
            },
            time: Time(time),
            sequence_ack: None,
            body,
            producer: None,
        }
    }

    #[test]
    fn time_never_decreases_whatever_the_record_timestamps() {
        let mut state = HubState::default();
        assert_eq!(
            state.validate(Offset(0), &record(500, 1, Some(1))),
            Verdict::TakesEffect
        );
        assert_eq!(
            state.validate(Offset(1), &record(20, 2, Some(2))),
            Verdict::TakesEffect
        );
        assert_eq!(state.time(), Time(500));
        // Remembered as of 500, not of 20.
        state.validate(Offset(2), &record(1_400, 3, None));
        let duplicate_request = Verdict::Ignored(IgnoreReason::DuplicateRequest(None));
        assert_eq!(
            state.validate(Offset(3), &record(1_400, 4, Some(2))),
            duplicate_request
        );
    }

    #[test]
    fn a_duplicate_append_is_distinguished_from_a_duplicate_request() {
        let mut state = HubState::default();
        assert_eq!(
            state.validate(Offset(0), &record(1, 1, Some(1))),
            Verdict::TakesEffect
        );
        let duplicate_append = Verdict::Ignored(IgnoreReason::DuplicateAppend);
        assert_eq!(
            state.validate(Offset(1), &record(1, 1, Some(1))),
            duplicate_append
        );
        let duplicate_request = Verdict::Ignored(IgnoreReason::DuplicateRequest(None));
        assert_eq!(
            state.validate(Offset(2), &record(1, 2, Some(1))),
            duplicate_request
        );
        assert_eq!(
            (state.applied(), state.is_validated(Offset(3))),
            (Some(Offset(2)), false)
        );
    }
}
