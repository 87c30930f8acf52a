//! Pulls: the application's requests for a subscription's next messages.
//!
//! A pull becomes a worker of its subscription with a `Join` record. It is answered when the fold removes
//! that worker again, which happens as soon as one of these records takes effect:
//!
//! * an `Assigned` record that leases messages to the pull;
//! * the pull's `Leave` record, which is proposed when its wait ends; or
//! * the deletion of the subscription, or the end of the pull's producer epoch.
//!
//! The end of the wait does not itself answer the pull. If it did, an `Assigned` record in flight could still
//! lease a message to the pull, and nobody would receive that message.

use std::collections::BTreeMap;

use crate::hub::base::ids::CommandId;
use crate::hub::base::proposals::{FeaturePurpose, Purpose};
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::hub::base::verdict::{IgnoreReason, ValidatedRecord, Verdict};
use crate::hub::features::state::NewRecord;
use crate::hub::input::PullRequest;
use crate::hub::output::{CommandError, CommandResult, Output, PullResult};
use crate::hub::state::context::{LiveContext, RecordOptions};
use crate::log::{Body, MessageRef, Offset, SubscriptionRecord, Time, WorkerChange};
use crate::session::{Principal, Rejection};
use crate::wire::SubscriptionName;

/// The maximum number of messages that one pull may ask for.
pub const PULL_MESSAGES_MAX: u32 = 100;

/// The pulls that this gateway has yet to answer.
#[derive(Debug, Default)]
pub struct Pulls {
    by_id: BTreeMap<CommandId, Pull>,
    /// The pulls whose `Join` record has taken effect, by the offset of that record.
    by_worker: BTreeMap<Offset, CommandId>,
}

#[derive(Debug)]
struct Pull {
    subscription: SubscriptionName,
    /// The id of the pull's worker: the offset of its `Join` record, once that record has taken effect.
    worker: Option<Offset>,
    /// The time at which the pull stops waiting for messages. `None` once that time has passed, or the pull
    /// is cancelled.
    deadline: Option<Time>,
}

fn timer(id: CommandId) -> Timer {
    Timer::Feature(FeatureTimer::Pull(id))
}

fn answer(ctx: &mut LiveContext, pull: CommandId, outcome: PullResult) {
    ctx.outputs.push_back(Output::Pulled { pull, outcome });
}

fn error_of(rejection: Rejection) -> CommandError {
    CommandResult::from(rejection)
        .err()
        .unwrap_or(CommandError::Unavailable)
}

impl Pulls {
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Proposes the `Join` record with which a pull becomes a worker of its subscription, and sets the pull's
    /// timer. Answers the pull with an error if the record is refused before the append, or if the hub is
    /// not live: this boot's start record has not taken effect yet, or the boot is gone.
    pub fn start(&mut self, ctx: &mut LiveContext, request: PullRequest) {
        let PullRequest {
            id,
            subscription,
            messages_max,
            wait_ms,
            worker,
            producer,
        } = request;
        if !ctx.role.is_live() {
            return answer(ctx, id, Err(CommandError::Unavailable));
        }
        // A pull needs no `bytes_max`: its messages all come from one `Assigned` record, whose size is
        // limited.
        let body = Body::Subscription(SubscriptionRecord::Worker(WorkerChange::Join {
            subscription: subscription.clone(),
            connection_id: None,
            credit: messages_max.clamp(1, PULL_MESSAGES_MAX),
            bytes_max: u64::MAX,
            name: worker,
        }));
        let request = NewRecord {
            body: &body,
            producer,
            principal: Principal::APPLICATION,
            now: ctx.now,
            budget: ctx.budget,
        };
        if let Err(rejection) = ctx.state.admit(&request) {
            return answer(ctx, id, Err(error_of(rejection)));
        }
        let deadline = ctx.now.plus_ms(wait_ms);
        ctx.timers.set(deadline, timer(id));
        self.by_id.insert(
            id,
            Pull {
                subscription,
                worker: None,
                deadline: Some(deadline),
            },
        );
        let options = RecordOptions {
            producer,
            ..RecordOptions::default()
        };
        ctx.propose_with(body, options, Purpose::Feature(FeaturePurpose::Pull(id)));
    }

    /// Handles a pull's `Join` record that has been read back, or whose append has definitely failed, in
    /// which case `validated` is `None`. Answers the pull with an error unless the record has taken effect.
    pub fn on_resolved(
        &mut self,
        ctx: &mut LiveContext,
        id: CommandId,
        validated: Option<&ValidatedRecord>,
    ) {
        match validated.map(|validated| (validated.verdict, validated.offset)) {
            Some((Verdict::TakesEffect, offset)) => {
                let Some(pull) = self.by_id.get_mut(&id) else {
                    return;
                };
                pull.worker = Some(offset);
                self.by_worker.insert(offset, id);
                pull.leave_if_ended(ctx);
            }
            Some((Verdict::Ignored(IgnoreReason::Rejected(rejection)), _)) => {
                self.finish(ctx, id, Err(error_of(rejection)));
            }
            _ => self.finish(ctx, id, Err(CommandError::Unavailable)),
        }
    }

    /// Ends a pull's wait. Its `Leave` record is proposed as soon as its `Join` record has taken effect. The
    /// pull is answered only later, when a record removes its worker from the subscription.
    pub fn end_wait(&mut self, ctx: &mut LiveContext, id: CommandId) {
        if let Some(pull) = self.by_id.get_mut(&id)
            && let Some(deadline) = pull.deadline.take()
        {
            ctx.timers.cancel(deadline, timer(id));
            pull.leave_if_ended(ctx);
        }
    }

    /// Answers the pulls whose workers a record has removed: with the messages that it has leased to them,
    /// with no messages after a `Leave` record, or with an error if it has dismissed them.
    pub fn on_validated(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        if self.by_worker.is_empty() || !validated.takes_effect() {
            return;
        }
        let effects = ctx.state.subscriptions.last_record();
        let body = &validated.record.body;
        let mut answers: BTreeMap<CommandId, PullResult> = BTreeMap::new();
        if let Body::Subscription(SubscriptionRecord::Assigned(assigned)) = body {
            let offset = validated.offset;
            for ((lessee, queued), part) in effects.lessees.iter().zip(&assigned.messages).zip(0..)
            {
                if let Some(id) = self.by_worker.get(&lessee.worker)
                    && let Ok(messages) = answers.entry(*id).or_insert(Ok(Vec::new()))
                    && let Some(message) = assigned.delivery(MessageRef { offset, part })
                {
                    messages.push((message, queued.published_at));
                }
            }
        }
        if let Body::Subscription(SubscriptionRecord::Worker(WorkerChange::Leave {
            worker, ..
        })) = body
            && let Some(id) = self.by_worker.get(worker)
        {
            answers.insert(*id, Ok(Vec::new()));
        }
        for dismissal in &effects.dismissed {
            if let Some(id) = self.by_worker.get(&dismissal.worker.joined) {
                answers.insert(*id, Err(error_of(dismissal.cause)));
            }
        }
        for (id, outcome) in answers {
            self.finish(ctx, id, outcome);
        }
    }

    fn finish(&mut self, ctx: &mut LiveContext, id: CommandId, outcome: PullResult) {
        let Some(Pull {
            worker, deadline, ..
        }) = self.by_id.remove(&id)
        else {
            return;
        };
        if let Some(worker) = worker {
            self.by_worker.remove(&worker);
        }
        if let Some(deadline) = deadline {
            ctx.timers.cancel(deadline, timer(id));
        }
        answer(ctx, id, outcome);
    }
}

impl Pull {
    /// Proposes the pull's `Leave` record, if its wait has ended and its `Join` record has taken effect.
    fn leave_if_ended(&self, ctx: &mut LiveContext) {
        if let (Some(worker), None) = (self.worker, self.deadline) {
            let leave = WorkerChange::Leave {
                subscription: self.subscription.clone(),
                worker,
            };
            ctx.propose(
                Body::Subscription(SubscriptionRecord::Worker(leave)),
                Purpose::Background,
            );
        }
    }
}
