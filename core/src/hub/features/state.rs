//! The hub-wide state of the fold, and the hooks by which a feature takes part in it.
//!
//! This state depends only on the log, so it is the same on every gateway. It contains no sessions.

use std::sync::Arc;

use super::pages::StoredPages;
use super::{HubState, each_state};
use crate::hub::base::log_state::LogState;
use crate::hub::base::nodes::Nodes;
use crate::hub::base::verdict::{IgnoreReason, Verdict};
use crate::log::{
    AppendKey, Body, BootId, ClusterRecord, HubCheckpoint, IdentifiedMessage, Offset, PartSet,
    ProducerEpoch, Record, Rules, Time,
};
use crate::session::{MemoryBudget, Principal, Rejection};

/// The hub-wide part of a feature.
///
/// A record takes effect only if it passes the `check` of all features. Then all of them `apply` it, and
/// otherwise all get `on_ignored`. A hook that takes the whole `HubState` may read the other features'
/// state. Those that come earlier in the list have already applied the record.
pub trait State: Default {
    /// Returns the state before the first record. `boot`, this gateway's boot, may only seed a hash
    /// function.
    fn new(_boot: BootId) -> Self {
        Self::default()
    }

    /// Adds the state to the hub part of a checkpoint.
    fn save(&self, checkpoint: &mut HubCheckpoint);

    /// Restores the state. Returns `None` if a page that it needs is missing or invalid.
    fn restore(stored: &StoredState) -> Option<Self>;

    /// Starts charging the memory that clients cause to their accounts. Called once, after `new` or `restore`.
    fn charge_to(&mut self, _budget: &MemoryBudget) {}

    /// Checks a request's record before it is appended (R4). Unlike the other hooks, this one may depend
    /// on the clock and on this gateway's memory.
    fn admit(_state: &HubState, _request: &NewRecord) -> Result<(), Rejection> {
        Ok(())
    }

    /// Returns the reason to ignore a record, if there is one.
    fn check(_state: &HubState, _entry: &LogEntry) -> Result<(), IgnoreReason> {
        Ok(())
    }

    /// Applies a record that takes effect.
    fn apply(_state: &mut HubState, _entry: &LogEntry) {}

    /// Notes a record that is ignored.
    fn on_ignored(_state: &mut HubState, _entry: &LogEntry, _reason: IgnoreReason) {}

    /// Adapts the state to the hub's new rules.
    fn on_rules_changed(_state: &mut HubState, _old: &Rules) {}

    /// Returns the bytes to charge to the application, in the pool for hub-wide state.
    fn application_bytes(&self) -> usize {
        0
    }

    /// Returns the work done since the last call, in steps (R15).
    fn take_steps(&mut self) -> usize {
        0
    }
}

/// A request whose record is about to be appended.
pub struct NewRecord<'a> {
    pub body: &'a Body,
    /// The producer epoch that the request presents.
    pub producer: Option<ProducerEpoch>,
    /// The principal of the client's session, or the application.
    pub principal: Principal,
    pub now: Time,
    pub budget: &'a MemoryBudget,
}

impl NewRecord<'_> {
    /// Fails if the pool for hub-wide state refuses the request's principal.
    pub fn require_memory(&self) -> Result<(), Rejection> {
        self.require_memory_for(self.principal)
    }

    /// Fails if the pool for hub-wide state refuses `principal`.
    pub fn require_memory_for(&self, principal: Principal) -> Result<(), Rejection> {
        let account = self.budget.account(principal);
        if !self.budget.hub_state().admits(account, 1) {
            return Err(Rejection::NoMemory);
        }
        Ok(())
    }
}

/// A record at its place in the log.
pub struct LogEntry<'a> {
    pub offset: Offset,
    pub record: &'a Record,
    /// The principal that holds what the record publishes.
    pub publisher: Principal,
    /// The boot that is gone if the record takes effect. Only in a shared log.
    pub gone_boot: Option<BootId>,
    /// The messages that have an id, including those that are left out.
    pub identified: &'a [IdentifiedMessage<'a>],
    /// Set if one of those ids makes the record a duplicate or a conflict.
    pub id_rejection: Option<Rejection>,
    /// The messages that have been left out of `record`, a transaction, because their ids are known.
    pub left_out: PartSet,
    /// The bytes that those messages still take in the log.
    pub left_out_bytes: usize,
}

impl LogEntry<'_> {
    /// Returns the time for which the hub was down before this record, in milliseconds, if it was. Nothing
    /// that expires may age during that time.
    pub fn downtime_ms(&self) -> Option<u64> {
        let Body::Cluster(ClusterRecord::Booted { downtime_ms, .. }) = self.record.body else {
            return None;
        };
        (downtime_ms > 0).then_some(downtime_ms)
    }
}

/// The parts of a checkpoint that hold hub-wide state.
pub struct StoredState<'a> {
    pub hub: &'a HubCheckpoint,
    pub pages: &'a StoredPages,
    /// This gateway's boot, as for `State::new`.
    pub boot: BootId,
}

impl HubState {
    /// Returns the state before the first record. `boot`, this gateway's boot, only seeds hash functions.
    pub fn new(boot: BootId) -> Self {
        let mut state = Self::default();
        each_state!(part in &mut state => *part = State::new(boot));
        state
    }

    /// Restores the state from a checkpoint that includes the log up to `applied`. Returns `None` if a page is
    /// missing or invalid.
    pub fn restore(applied: Option<Offset>, stored: &StoredState) -> Option<Self> {
        let mut state = Self {
            log: LogState::restore(applied, stored.hub),
            ..Self::default()
        };
        each_state!(part in &mut state => *part = State::restore(stored)?);
        Some(state)
    }

    /// Returns the state as the hub part of a checkpoint, without the pages. The fields that describe the
    /// chunks are left for the checkpointer to fill in.
    pub fn to_checkpoint(&self) -> HubCheckpoint {
        let mut checkpoint = HubCheckpoint::default();
        self.log.save(&mut checkpoint);
        each_state!(part in &self => part.save(&mut checkpoint));
        checkpoint
    }

    /// Checks a request's record before it is appended (R4).
    pub fn admit(&self, request: &NewRecord) -> Result<(), Rejection> {
        each_state!(type S => S::admit(self, request)?);
        Ok(())
    }

    /// Starts charging the memory that clients cause to their accounts. Call it only once.
    pub fn charge_to(&mut self, budget: &MemoryBudget) {
        each_state!(part in &mut self => part.charge_to(budget));
    }

    /// Decides whether the next record of the log takes effect, and applies it to this state. If a transaction
    /// takes effect without some of its messages, `record` is replaced by one that lacks them.
    #[inline]
    pub fn fold(&mut self, offset: Offset, record: &mut Arc<Record>) -> Verdict {
        let publisher = Principal::publisher_of(&record.body);
        self.fold_with(offset, record, publisher, |state, entry| state.check(entry))
    }

    /// Like `fold`, with `check` in the place of the features' checks. It may change `LogEntry::left_out`.
    /// `publisher` must be the record's [`Principal::publisher_of`].
    pub fn fold_with(
        &mut self,
        offset: Offset,
        record: &mut Arc<Record>,
        publisher: Principal,
        check: impl FnOnce(&Self, &mut LogEntry) -> Result<(), IgnoreReason>,
    ) -> Verdict {
        let gone_boot = self.boot_ended_by(record);
        let advanced = self.log.advance(offset, record, gone_boot);
        let identified = self.identify(&record.body, record.producer);
        let known = self.find_known(&record.body, &identified, self.time());
        let mut entry = LogEntry {
            offset,
            record,
            publisher,
            gone_boot,
            identified: &identified,
            id_rejection: known.err(),
            left_out: known.unwrap_or_default(),
            left_out_bytes: 0,
        };
        if let Err(reason) = advanced.and_then(|()| check(self, &mut entry)) {
            entry.left_out = PartSet::default();
            each_state!(type S => S::on_ignored(self, &entry, reason));
            return Verdict::Ignored(reason);
        }
        let is_reduced = !entry.left_out.is_empty();
        let reduced = is_reduced.then(|| Arc::new(record.without(entry.left_out)));
        if let Some(reduced) = &reduced {
            entry.record = reduced;
            entry.left_out_bytes = record
                .encoded_bytes()
                .saturating_sub(reduced.encoded_bytes());
        }
        each_state!(type S => S::apply(self, &entry));
        if let Some(reduced) = reduced {
            *record = reduced;
        }
        Verdict::TakesEffect
    }

    /// Returns the first reason that a feature has to ignore a record.
    pub fn check(&self, entry: &LogEntry) -> Result<(), IgnoreReason> {
        each_state!(type S => S::check(self, entry)?);
        Ok(())
    }

    /// Tells all features that the rules have changed.
    pub(super) fn on_rules_changed(&mut self, old: &Rules) {
        each_state!(type S => S::on_rules_changed(self, old));
    }

    /// Returns the bytes to charge to the application, in the pool for hub-wide state.
    pub fn application_bytes(&self) -> usize {
        let mut bytes = 0;
        each_state!(part in &self => bytes += part.application_bytes());
        bytes
    }

    /// Returns the work that the features have done since the last call, in steps.
    pub fn take_steps(&mut self) -> usize {
        let mut steps = 0;
        each_state!(part in &mut self => steps += part.take_steps());
        steps
    }

    /// Returns the offset of the last validated record.
    pub fn applied(&self) -> Option<Offset> {
        self.log.applied
    }

    /// Returns the approximate bytes of the records validated since this state was created or restored.
    pub fn applied_bytes(&self) -> u64 {
        self.log.applied_bytes
    }

    /// Returns the number of those records that somebody's use of the hub has caused.
    pub fn changes(&self) -> u64 {
        self.log.changes
    }

    /// Returns the number of records that have requested an erasure since the restore.
    pub fn erasure_requests(&self) -> u64 {
        self.log.erasure_requests
    }

    /// Notes that the record at `offset` empties the hub. The gateway starts an erasure when it sees
    /// [`Self::erasure_requests`] rise.
    pub(super) fn on_emptied(&mut self, offset: Offset) {
        self.log.emptied_at = Some(offset);
        self.log.emptied_time = Some(self.log.time);
        self.log.erasure_requests += 1;
    }

    /// Returns true if the hub has been emptied at the fold's time `time`, or later.
    pub(super) fn is_emptied_since(&self, time: Time) -> bool {
        self.log.emptied_time >= Some(time)
    }

    /// Returns the offset of the last record that has emptied the hub.
    pub fn emptied_at(&self) -> Option<Offset> {
        self.log.emptied_at
    }

    /// Returns true once an `Upgraded` record has taken effect.
    pub fn is_upgraded(&self) -> bool {
        self.log.is_upgraded
    }

    /// Replaces [`Self::emptied_at`]. Only a repair does this, because it may know better than a fold that lacks records.
    pub fn correct_emptied_at(&mut self, offset: Option<Offset>) {
        self.log.emptied_at = offset;
    }

    /// Returns the fold's time: the latest record timestamp so far. In a shared log, only the records of live
    /// boots count, including the `NodeStarted` that makes a boot live. The time never decreases, even with
    /// clock skew.
    pub fn time(&self) -> Time {
        self.log.time
    }

    /// Returns the gateways that share the log.
    pub fn nodes(&self) -> &Nodes {
        &self.log.nodes
    }

    /// Forgets those gateways, because the state moves to another log.
    pub fn forget_nodes(&mut self) {
        self.log.nodes = Nodes::default();
    }

    /// Returns true if several gateways may write the log.
    pub fn is_shared(&self) -> bool {
        !self.log.nodes.is_empty()
    }

    /// Returns true if the record at `offset` has already been validated.
    pub fn is_validated(&self, offset: Offset) -> bool {
        self.log.applied.is_some_and(|applied| offset <= applied)
    }

    /// Returns true if a record with this key would be ignored as a second copy, or because its boot is gone.
    pub fn is_late(&self, key: &AppendKey) -> bool {
        self.log.is_late(key)
    }

    /// Returns true if `record` would be ignored because the hub has been emptied, which has ended its session (R17).
    pub fn is_from_emptied_session(&self, record: &Record) -> bool {
        self.log.is_from_emptied_session(record)
    }

    /// Returns the boot that is gone if `record` takes effect.
    pub fn boot_ended_by(&self, record: &Record) -> Option<BootId> {
        self.log.boot_ended_by(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{AppendKey, IdempotencyKey, Key, RequestDigest, WebhookRecord};

    fn record(time: u64, counter: u64, request: Option<u128>) -> Arc<Record> {
        let boot = AppendKey {
            boot: BootId(1),
            counter,
            resolved_below: 0,
        };
        let request = request.map(|id| IdempotencyKey {
            digest: RequestDigest { id, fingerprint: 0 },
            window_seconds: 1,
            window_size: 10,
            first_sent_at: None,
        });
        let body = Body::Webhook(WebhookRecord::Notified {
            connection_ids: Vec::new(),
        });
        Arc::new(Record {
            key: Key {
                append: boot,
                ack: None,
                request,
                term: None,
                emptied_at: None,
            },
            time: Time(time),
            sequence_ack: None,
            body,
            producer: None,
            token: None,
            overtaken: Box::default(),
        })
    }

    #[test]
    fn time_never_decreases_whatever_the_record_timestamps() {
        let mut state = HubState::default();
        assert_eq!(
            state.fold(Offset(0), &mut record(500, 1, Some(1))),
            Verdict::TakesEffect
        );
        assert_eq!(
            state.fold(Offset(1), &mut record(20, 2, Some(2))),
            Verdict::TakesEffect
        );
        assert_eq!(state.time(), Time(500));
        // Remembered as of 500, not of 20.
        state.fold(Offset(2), &mut record(1_400, 3, None));
        let duplicate_request = Verdict::Ignored(IgnoreReason::DuplicateRequest(None));
        assert_eq!(
            state.fold(Offset(3), &mut record(1_400, 4, Some(2))),
            duplicate_request
        );
    }

    #[test]
    fn a_duplicate_append_is_distinguished_from_a_duplicate_request() {
        let mut state = HubState::default();
        assert_eq!(
            state.fold(Offset(0), &mut record(1, 1, Some(1))),
            Verdict::TakesEffect
        );
        let duplicate_append = Verdict::Ignored(IgnoreReason::DuplicateAppend);
        assert_eq!(
            state.fold(Offset(1), &mut record(1, 1, Some(1))),
            duplicate_append
        );
        let duplicate_request = Verdict::Ignored(IgnoreReason::DuplicateRequest(None));
        assert_eq!(
            state.fold(Offset(2), &mut record(1, 2, Some(1))),
            duplicate_request
        );
        assert_eq!(
            (state.applied(), state.is_validated(Offset(3))),
            (Some(Offset(2)), false)
        );
    }
}
