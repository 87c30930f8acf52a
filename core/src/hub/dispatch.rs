//! Routes events to the live side, which makes this gateway's decisions: the changes that records cause, the
//! outcomes of appends, and timers.

use super::base::ids::AppendId;
use super::base::proposals::{FeaturePurpose, Proposal, Purpose};
use super::base::timer::{APPEND_RETRY_MS, Timer};
use super::base::verdict::{IgnoreReason, ValidatedRecord, Verdict};
use super::features::hooks::AppliedBatch;
use super::features::{Features, routes};
use super::output::{CommandError, OpenError};
use super::ownership::{handoff, resume};
use super::sessions::eviction::Eviction;
use super::sessions::expiry::Expiry;
use super::sessions::{end, rate_limit, suspension};
use super::state::context::{Change, LiveContext};
use super::{commands, requests, sockets};
use crate::log::{FailureCertainty, Offset};

/// Passes a hub's events to the components of the live side, each with the [`LiveContext`].
pub struct Dispatcher<'a> {
    pub ctx: LiveContext<'a>,
    /// The parts of the core that keep private state, such as ack floors and pending application requests.
    pub features: &'a mut Features,
    /// The queue of sessions whose retention has expired.
    pub expiry: &'a mut Expiry,
    /// The hub's state for eviction. When the process exceeds its memory budget, all hubs take part in an
    /// eviction round, which ends sessions to free memory.
    pub eviction: &'a mut Eviction,
    /// The changes that the apply side has reported, and that the live side has not handled yet.
    pub changes: &'a mut Vec<Change>,
}

impl Dispatcher<'_> {
    /// Continues the sessions whose batches have room now. Does this hub's work for an eviction round, if any,
    /// and for the features. Also proposes (asks the driver to append) the queued `HandedOff` records of
    /// sessions that have moved to another gateway. Called after every input.
    pub fn after_input(&mut self) {
        requests::serve_turns(&mut self.ctx);
        self.eviction.serve_round(&mut self.ctx);
        self.features.after_input(&mut self.ctx);
        if self.ctx.state.is_shared() {
            handoff::propose_handoffs(&mut self.ctx);
        }
    }

    /// Runs the reactions to a record that need to see the sessions as they were before it:
    ///
    /// * If the record shows that another gateway has executed a request of a session, or has renewed it, closes
    ///   that session's unconfirmed socket on this gateway.
    /// * Notes whether this boot has now started, become the leader, resigned or been declared gone.
    /// * Passes the record to the features.
    pub fn before_apply(&mut self, validated: &ValidatedRecord) {
        let ctx = &mut self.ctx;
        resume::detach_if_superseded(ctx, validated);
        ctx.role.update(
            validated,
            ctx.state,
            ctx.sessions,
            ctx.handoffs,
            ctx.outputs,
        );
        self.features.on_validated(ctx, validated);
    }

    /// Reacts to a record that was applied or ignored. Handles the changes that it caused, and advances
    /// handoffs. If this gateway appended it, answers any request that waits for it.
    pub fn after_apply(&mut self, validated: &ValidatedRecord) {
        self.react_to_changes();
        self.features.on_applied(&mut self.ctx, validated);
        handoff::after_apply(&mut self.ctx, validated);
        if validated.resolves_append_of(self.ctx.proposer) {
            self.resolve_append(validated);
        }
        self.features.after_record(&mut self.ctx, validated);
        if self.ctx.handoffs.has_changed() {
            handoff::process_ownership_changes(&mut self.ctx);
        }
    }

    /// Called after a batch of records from the log has been applied. Ends overflowed and expired sessions,
    /// starts an eviction round if the process is over its memory budget, and lets the features react.
    /// `applied` is the offset of the last record that has been applied completely.
    ///
    /// `was_live` is true if the hub was live before the batch: this boot's start record had taken
    /// effect, and the boot was not gone. If the hub has become live in this batch, it first completes its
    /// startup:
    ///
    /// * It begins to take part in eviction rounds.
    /// * It raises the memory budget by the size of the restored data, for one retention period (R14).
    /// * It proposes the `Ended` records that an earlier boot decided on, but did not get into the log.
    pub fn after_batch(&mut self, was_live: bool, applied: Option<Offset>) {
        let Self {
            ctx,
            features,
            expiry,
            eviction,
            ..
        } = self;
        if !was_live {
            // An earlier boot has counted what a replay replaces.
            ctx.stats.replaced = 0;
        }
        if ctx.role.is_live() && !was_live {
            eviction.start(ctx, features.wakeups());
            end::propose_restored_ends(ctx);
        }
        eviction.end_overflowed(ctx);
        expiry.end_expired(ctx);
        features.after_batch(ctx, AppliedBatch { was_live, applied });
    }

    /// Reacts to the changes that the apply side has reported, in order.
    pub fn react_to_changes(&mut self) {
        let Self {
            ctx,
            features,
            expiry,
            changes,
            ..
        } = self;
        if changes.is_empty() {
            return;
        }
        for change in changes.drain(..) {
            features.on_change(ctx, &change);
            match change {
                Change::Added(key) => sockets::on_session_added(ctx, key),
                Change::TokenRevoked(key, refusal) => suspension::suspend(ctx, key, refusal),
                Change::Ended(ended) => {
                    expiry.remove(ended.key);
                    end::on_session_ended(ctx, *ended);
                }
                Change::Attached {
                    key,
                    previous_holder,
                } => handoff::on_attached(ctx, key, previous_holder),
                Change::OwnerChanged(key) => ctx.handoffs.mark_changed(key),
                Change::Orphaned { key, gone_boot } => handoff::on_orphaned(ctx, key, gone_boot),
                Change::TakenOver(key) => handoff::on_taken_over(ctx, key),
                Change::BootsChanged {
                    gone_boot: Some(boot),
                } => ctx.role.remove_concurrent_boot(boot),
                // Charge only while live. A record that is replayed at the start had its effects long ago.
                Change::Caused(principal, caused) if ctx.role.is_live() => {
                    ctx.debts.rates.charge_caused(ctx.now, principal, caused)
                }
                Change::BootsChanged { gone_boot: None }
                | Change::Rewound { .. }
                | Change::Caused(..) => {}
            }
        }
    }

    /// Handles all timers that have expired.
    pub fn fire_timers(&mut self) {
        let Self {
            ctx,
            features,
            expiry,
            eviction,
            ..
        } = self;
        while let Some(timer) = ctx.timers.pop_due(ctx.now) {
            match timer {
                Timer::Expire(key) => expiry.on_timer(ctx, key),
                Timer::TokenExpiry(key) => suspension::on_timer(ctx, key),
                Timer::HeldAcks(key) => requests::respond_to_resolved(ctx, key),
                Timer::Retry(append) => retry(ctx, append),
                Timer::Feature(timer) => features.on_timer(ctx, timer),
                Timer::ResetBudget => eviction.reset_budget(ctx),
                Timer::UsageScan => eviction.continue_scan(ctx),
                Timer::EvictionPause => eviction.end_pause(),
                // See `after_input`.
                Timer::Turn => {}
                Timer::Debt(principal) => requests::serve_over_rate(ctx, principal),
                Timer::RateLimit(key) => {
                    rate_limit::admit_throttled(ctx, key);
                    requests::append_next_batch(ctx, key);
                }
            }
        }
    }

    /// Gives up a failed append, or schedules its retry.
    pub fn on_append_failed(&mut self, append: AppendId, certainty: FailureCertainty) {
        self.features
            .on_append_failed(&mut self.ctx, append, certainty);
        let is_resolved = match append {
            AppendId::Batch { session, number } => {
                requests::on_batch_failed(&mut self.ctx, session, number, certainty)
            }
            AppendId::Proposal(counter) => self.on_proposal_failed(counter, certainty),
            // The next round of ack floors supersedes the record.
            AppendId::AckFloors(_) => true,
        };
        if !is_resolved {
            self.ctx
                .timers
                .set(self.ctx.now.plus_ms(APPEND_RETRY_MS), Timer::Retry(append));
        }
        let ctx = &mut self.ctx;
        ctx.shared.update_charges(ctx.state, ctx.proposer);
    }

    /// Handles the failed append of a proposal: a single record appended with `propose` or `propose_with`.
    /// `counter` is the number of the record among this gateway's appends.
    ///
    /// Returns false if the append must be retried: this or an earlier attempt may have stored the record, or
    /// the record is of a kind that is never given up. Otherwise gives the record up, fails any request that
    /// waits for it, and returns true.
    fn on_proposal_failed(&mut self, counter: u64, certainty: FailureCertainty) -> bool {
        let Self { ctx, features, .. } = self;
        let Some(proposal) = ctx.proposals.get_mut(&counter) else {
            return true;
        };
        proposal.is_in_doubt |= certainty == FailureCertainty::Indefinite;
        // Never give up a record with `Purpose::Background`, the `Ended` record of a session that still
        // exists, or the `Attached` record of a session that this boot already holds. No socket has been attached
        // ahead of a renewal, so that can be given up.
        let must_retry = match &proposal.purpose {
            Purpose::End(key) => ctx.sessions.get(*key).is_some(),
            Purpose::Attach(_) if proposal.record.body.renewal().is_some() => false,
            Purpose::Attach(connection_id) => ctx
                .sessions
                .key_if_held_by(connection_id, ctx.boot)
                .is_some(),
            Purpose::Background => true,
            Purpose::Open { .. } | Purpose::Command { .. } | Purpose::Feature(_) => false,
        };
        if proposal.is_in_doubt || must_retry {
            return false;
        }
        ctx.proposer.resolve(counter);
        let Some(Proposal {
            purpose, record, ..
        }) = ctx.proposals.remove(&counter)
        else {
            return true;
        };
        match purpose {
            Purpose::Open { open_id, .. } => {
                sockets::on_open_resolved(ctx, &record.body);
                ctx.refuse_open(open_id, OpenError::Unavailable);
            }
            Purpose::Attach(connection_id) => {
                resume::on_attachment_resolved(ctx, &connection_id, Err(OpenError::Unavailable));
                handoff::process_ownership_changes(ctx);
            }
            Purpose::Command { command, .. } => {
                let outcome = Err(CommandError::Unavailable);
                commands::on_resolved(ctx, features, command, &record, outcome);
            }
            Purpose::Feature(purpose) => on_feature_outcome(ctx, features, purpose, None),
            Purpose::End(_) | Purpose::Background => {}
        }
        true
    }

    /// Resolves an append of this gateway whose record has been read back.
    fn resolve_append(&mut self, validated: &ValidatedRecord) {
        let Self {
            ctx,
            features,
            expiry,
            ..
        } = self;
        let ValidatedRecord {
            ref record,
            verdict,
            ..
        } = *validated;
        ctx.proposer.resolve(record.key.append.counter);
        if verdict == Verdict::Ignored(IgnoreReason::DuplicateAppend) {
            // A retry stored the record twice, and the first copy has already resolved the append.
            return;
        }
        let takes_effect = validated.takes_effect();
        ctx.stats.record_verdict(&record.body, verdict);
        features.on_resolved(ctx, validated);
        let Some(proposal) = ctx.proposals.remove(&record.key.append.counter) else {
            return requests::on_record_resolved(ctx, validated);
        };
        match proposal.purpose {
            Purpose::Open { open_id, token, .. } => {
                sockets::on_open_resolved(ctx, &record.body);
                match record.body.connection_id() {
                    Some(id) if takes_effect => sockets::attach_first(ctx, id, open_id, token),
                    _ => {
                        let error = routes::open_error(ctx, validated);
                        ctx.refuse_open(open_id, error.unwrap_or(OpenError::Unavailable));
                    }
                }
            }
            Purpose::Attach(connection_id) => {
                // The `Attached` record is ignored if the session has ended, or can't be resumed with the
                // socket's subprotocol or token. No later record can change that, so refuse the resume for good (R10).
                let outcome = if takes_effect {
                    Ok(())
                } else {
                    Err(routes::open_error(ctx, validated).unwrap_or(OpenError::Refused))
                };
                resume::on_attachment_resolved(ctx, &connection_id, outcome);
            }
            Purpose::End(key) if verdict == Verdict::Ignored(IgnoreReason::ConditionFailed) => {
                expiry.remove(key);
                end::on_end_cancelled(ctx, key);
            }
            Purpose::End(_) | Purpose::Background => {}
            Purpose::Feature(purpose) => {
                on_feature_outcome(ctx, features, purpose, Some(validated))
            }
            Purpose::Command { command, .. } => {
                let outcome = commands::outcome_of(ctx, validated);
                commands::on_resolved(ctx, features, command, record, outcome);
            }
        }
    }
}

/// Retries `append`: asks the driver to append its unresolved records, with the same keys as before (R8).
fn retry(ctx: &mut LiveContext, append: AppendId) {
    let records = match append {
        AppendId::Batch { session, number } => {
            let queue = ctx.sessions.get(session).map(|session| &session.requests);
            let queue = queue.filter(|queue| queue.batch_number() == number);
            queue.map(|queue| queue.unresolved_records().cloned().collect())
        }
        AppendId::Proposal(counter) => ctx
            .proposals
            .get(&counter)
            .map(|proposal| vec![proposal.record.clone()]),
        AppendId::AckFloors(_) => None,
    };
    ctx.append(append, records.unwrap_or_default());
}

/// Tells the features that one of their records has been read back as `validated`, or else has been given up.
fn on_feature_outcome(
    ctx: &mut LiveContext,
    features: &mut Features,
    purpose: FeaturePurpose,
    validated: Option<&ValidatedRecord>,
) {
    features.on_outcome(ctx, purpose, validated);
    // The session's next requests may have waited for this record.
    if let FeaturePurpose::Invoke(key, _) = purpose {
        requests::append_next_batch(ctx, key);
    }
}
