//! The hub's features, and the dispatch of records, changes and timers to them.
//!
//! A feature is a module, usually with a struct whose fields are private. It has no access to the whole
//! hub, only to an `ApplyContext` (the apply side) or a `LiveContext` (the live side):
//!
//! * On the apply side it changes the state that all gateways share. That state is either *per chunk*, stored
//!   with the chunk's sessions and independent of other chunks, or *hub-wide*. Hub-wide state depends only on
//!   records, never on sessions, and is a field of `HubState`, as [`dedup::Dedup`] is.
//! * On the live side it reacts to changes and timers, and *proposes* records: it asks the driver to append
//!   them.
//!
//! [`classify`] and [`Features::apply`] list every kind of record, so a new kind does not compile until both
//! handle it.

pub mod ack_floor;
pub mod audit;
pub mod dedup;
pub mod history;
pub mod invocations;
pub mod message_ids;
pub mod presence;
pub mod producers;
pub mod reports;
pub mod retention;
pub mod retry_guard;
pub mod rules;
pub mod streams;
pub mod subscriptions;
pub mod transactions;
pub mod webhooks;

use std::sync::Arc;

use super::apply::bulk::BulkChange;
use super::apply::messages::MessageSource;
use super::apply::sessions;
use super::apply::verdict::Condition;
use super::timer::FeatureTimer;
use super::{ApplyContext, Change, EndCause, LiveContext, ValidatedRecord};
use crate::log::{Body, ChunkCheckpoint, Invoked, NodeGone, NodeStarted, Selection};
use crate::session::MemoryBudget;
use ack_floor::AckFloors;
use audit::EndedCounts;
use dedup::pending::PendingRequests;
use history::HistoryUpkeep;
use message_ids::PublishStateUpkeep;
use presence::Presence;
use retention::RetentionUpkeep;
use streams::StreamEnds;
use subscriptions::SubscriptionUpkeep;
use webhooks::Notifications;

/// The special treatment that the fold gives a kind of record.
#[derive(Debug, Clone, Copy)]
pub enum RecordClass<'a> {
    /// The record needs no special treatment.
    Plain,
    /// The record is ignored unless a condition on its session holds.
    Conditional(Condition),
    /// The record contains messages. A checkpoint may refer to such a message by its place in the log, so a
    /// restore must be able to rebuild the message from the record.
    Delivery(MessageSource<'a>),
    /// The record changes each selected session. It is applied in batches, a limited number of sessions at a
    /// time, and not by [`Features::apply`].
    Bulk(&'a Selection, BulkChange<'a>),
}

impl<'a> RecordClass<'a> {
    /// Returns the record's *selection*, if it has one: the application's description of the sessions that
    /// the record addresses, such as all sessions of a user. Those sessions must be found before the record
    /// is applied.
    pub fn selection(self) -> Option<&'a Selection> {
        match self {
            Self::Delivery(MessageSource::Sent(sent)) => Some(&sent.selection),
            Self::Bulk(selection, _) => Some(selection),
            Self::Delivery(
                MessageSource::Published(_)
                | MessageSource::Reply(_)
                | MessageSource::Transaction(_)
                | MessageSource::Presence(_)
                | MessageSource::Assigned(_)
                | MessageSource::Streamed(_),
            ) => None,
            Self::Plain | Self::Conditional(_) => None,
        }
    }
}

/// Returns the class of a record.
pub fn classify(body: &Body) -> RecordClass<'_> {
    use RecordClass::{Bulk, Conditional, Delivery, Plain};
    match body {
        Body::Published(published) => Delivery(MessageSource::Published(published)),
        Body::Sent(sent) => Delivery(MessageSource::Sent(sent)),
        Body::Transaction(transaction) => Delivery(MessageSource::Transaction(transaction)),
        Body::Streamed(streamed) => Delivery(MessageSource::Streamed(streamed)),
        Body::Handled {
            reply: Some(reply), ..
        }
        | Body::Invoked(Invoked {
            reply: Some(reply), ..
        }) => Delivery(MessageSource::Reply(reply)),
        Body::NotificationsSent(sent) => Delivery(MessageSource::Presence(&sent.messages)),
        Body::Attached { subprotocol, .. } => Conditional(Condition::ResumableWith(*subprotocol)),
        Body::Ended {
            attach_offset: Some(offset),
            ..
        } => Conditional(Condition::AttachedAt(*offset)),
        Body::Added {
            selection, groups, ..
        } => Bulk(selection, BulkChange::Join(groups)),
        Body::Removed { selection, groups } => Bulk(selection, BulkChange::Leave(groups)),
        Body::Closed {
            selection,
            reason,
            notify_disconnected,
        } => Bulk(
            selection,
            BulkChange::Close {
                reason,
                notify: *notify_disconnected,
            },
        ),
        Body::Opened(_)
        | Body::Ended {
            attach_offset: None,
            ..
        }
        | Body::Refused(_) => Plain,
        Body::Joined { .. } | Body::Left { .. } | Body::Granted { .. } | Body::Revoked { .. } => {
            Plain
        }
        Body::Booted { .. } | Body::NodeStarted(_) | Body::NodeGone(_) | Body::Heartbeat(_) => {
            Plain
        }
        Body::Released { .. } | Body::Acked { .. } => Plain,
        Body::Handled { reply: None, .. }
        | Body::Invoked(Invoked { reply: None, .. })
        | Body::Notified { .. } => Plain,
        Body::LogStart(_) | Body::Subscription(_) | Body::Worker(_) | Body::Advanced(_) => Plain,
        Body::Assigned(assigned) => Delivery(MessageSource::Assigned(assigned)),
        Body::Configured { .. } | Body::Producer(_) => Plain,
        Body::Report(_) | Body::RetrySuppressed { .. } | Body::HistoryDeleted(_) => Plain,
    }
}

/// The state of the features, except for their hub-wide state.
#[derive(Debug)]
pub struct Features {
    /// Writes the sessions' ack floors to the log (R14).
    pub ack_floors: AckFloors,
    /// The `disconnected` notifications that the log does not record as sent yet.
    pub notifications: Notifications,
    /// The presence notifications that have not been sent yet.
    pub presence: Presence,
    /// Tracks the application requests in flight, for deduplication.
    pub pending_requests: PendingRequests,
    /// Raises the log start, and charges the retained log's in-memory bookkeeping to the memory budget.
    pub retention: RetentionUpkeep,
    /// The delivery audit's sums over ended sessions.
    pub ended_counts: EndedCounts,
    /// Accounts for the memory of message ids, producers and open streams, and frees expired ids.
    pub publish_state: PublishStateUpkeep,
    /// Charges history to the memory budget. In an idle hub, appends records so that expired messages are
    /// pruned.
    pub history: HistoryUpkeep,
    /// Ends the streams that are idle, have failed or have lost their session.
    pub streams: StreamEnds,
    /// Answers pulls, and in the leader assigns the subscriptions' messages.
    pub subscriptions: SubscriptionUpkeep,
}

impl Features {
    pub fn new(budget: &Arc<MemoryBudget>) -> Self {
        Self {
            ack_floors: AckFloors::default(),
            notifications: Notifications::new(budget),
            presence: Presence::new(budget),
            pending_requests: PendingRequests::default(),
            retention: RetentionUpkeep::new(budget),
            ended_counts: EndedCounts::default(),
            publish_state: PublishStateUpkeep::new(budget),
            history: HistoryUpkeep::new(budget),
            streams: StreamEnds::default(),
            subscriptions: SubscriptionUpkeep::new(budget),
        }
    }

    /// Applies the body of a record that takes effect to the sessions and to the features' per-chunk state.
    /// Does nothing for bulk records, which are applied in batches by `BulkApply`.
    pub fn apply(&mut self, ctx: &mut ApplyContext) {
        match &ctx.record.body {
            Body::Opened(opened) => sessions::apply_opened(ctx, opened),
            Body::Joined { groups, .. } => {
                ctx.session
                    .into_iter()
                    .for_each(|key| history::rewind::apply(ctx, key));
                ctx.update_session(|session| groups.iter().for_each(|group| session.join(group)));
            }
            Body::Left { groups, .. } => {
                ctx.update_session(|session| groups.iter().for_each(|group| session.leave(group)));
            }
            Body::Granted {
                permission, group, ..
            } => {
                ctx.update_session(|session| session.permissions.grant(*permission, group));
            }
            Body::Revoked {
                permission, group, ..
            } => {
                ctx.update_session(|session| session.permissions.revoke(*permission, group));
            }
            &Body::Ended {
                reason,
                disconnected_number: event_number,
                ..
            } => {
                let Some(key) = ctx.session else { return };
                ctx.end_session(
                    key,
                    EndCause::Decided {
                        reason,
                        event_number,
                    },
                );
            }
            Body::Published(published) => sessions::apply_published(ctx, published),
            Body::Sent(sent) => ctx.deliver(MessageSource::Sent(sent), 0, ctx.recipients),
            Body::Booted {
                notify_disconnected,
                ends_all_sessions,
                ..
            } => {
                sessions::apply_booted(ctx, *notify_disconnected, *ends_all_sessions);
            }
            Body::NodeStarted(NodeStarted {
                notify_disconnected,
                ..
            })
            | Body::NodeGone(NodeGone {
                notify_disconnected,
                ..
            }) => {
                sessions::apply_boots_changed(ctx, *notify_disconnected);
            }
            Body::Attached { .. } => sessions::apply_attached(ctx),
            Body::Released { releases } => sessions::apply_released(ctx, releases),
            Body::Acked { ack_floors } => ack_floor::apply(ctx, ack_floors),
            Body::Handled { reply, state, .. } => {
                webhooks::apply_handled(ctx, reply.as_ref(), state.as_ref())
            }
            Body::Notified { connection_ids } => self.notifications.apply(ctx, connection_ids),
            Body::Configured { .. } => self.presence.apply_configured(ctx),
            Body::Invoked(invoked) => invocations::apply(ctx, invoked),
            Body::Streamed(_) => _ = streams::advance(ctx, &mut 0, &mut { usize::MAX }),
            Body::Assigned(assigned) => subscriptions::deliver(ctx, assigned),
            Body::Report(report) => retry_guard::apply_confirmations(ctx, &report.confirmations),
            // The only effects are on the session's executed ack ids and retry guard: see
            // `apply::finish_record`.
            Body::RetrySuppressed { .. } => {}
            // These are applied in batches: see `BulkApply`.
            Body::Added { .. }
            | Body::Removed { .. }
            | Body::Closed { .. }
            | Body::Transaction(_) => {}
            Body::NotificationsSent(_) => {}
            // These change no session. `HubState::validate` has already applied their effect on the hub-wide
            // state.
            Body::Refused(_)
            | Body::Heartbeat(_)
            | Body::HistoryDeleted(_)
            | Body::LogStart(_)
            | Body::Subscription(_)
            | Body::Worker(_)
            | Body::Advanced(_)
            | Body::Producer(_) => {}
        }
    }

    /// Updates the features' per-chunk state for the sessions that a record has just opened or ended, or
    /// whose groups it has changed.
    pub fn apply_session_changes(&mut self, ctx: &mut ApplyContext) {
        self.presence.apply_memberships(ctx);
        for change in ctx.changes() {
            if let Change::Ended(ended) = change {
                self.notifications.on_session_removed(ended);
                self.ended_counts.on_session_removed(ended);
            }
        }
    }

    /// Reacts on the live side to a change that a record has caused.
    pub fn on_change(&mut self, ctx: &mut LiveContext, change: &Change) {
        match change {
            Change::Added(key) => self.ack_floors.on_session_added(&ctx.sessions[*key]),
            Change::Ended(ended) => {
                webhooks::notify_disconnected(ctx, ended);
                self.streams.on_session_ended(ctx, ended);
                if ended.session.has_workers {
                    subscriptions::sockets::remove_workers(
                        ctx,
                        &ended.session.identity.connection_id,
                    );
                }
            }
            Change::BootsChanged { .. } => {
                self.notifications.take_over_from_gone_notifiers(ctx);
                self.streams.on_boots_changed(ctx);
            }
            &Change::Rewound {
                key,
                outcome,
                is_by_client,
            } => history::on_rewound(ctx, key, outcome, is_by_client),
            Change::Attached { .. }
            | Change::OwnerChanged(_)
            | Change::Orphaned { .. }
            | Change::TakenOver(_) => {}
        }
    }

    /// Reacts to a record that this gateway proposed, after it was applied or ignored. If a retried append
    /// stored the record twice, this is called only for the first copy.
    pub fn on_resolved(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        self.ack_floors.on_resolved(ctx, validated);
        self.presence.on_resolved(ctx, validated);
        subscriptions::sockets::on_resolved(ctx, validated);
        self.retention.on_resolved(validated);
    }

    /// Handles an expired timer.
    pub fn on_timer(&mut self, ctx: &mut LiveContext, timer: FeatureTimer) {
        match timer {
            FeatureTimer::AckFloors => self.ack_floors.on_timer(ctx),
            FeatureTimer::History => self.history.on_timer(ctx),
            FeatureTimer::LogStart => self.retention.on_timer(ctx),
            FeatureTimer::MessageIds => self.publish_state.on_timer(ctx),
            FeatureTimer::Ping(key) => retry_guard::on_timer(ctx, key),
            FeatureTimer::Pull(id) => self.subscriptions.pulls.end_wait(ctx, id),
            FeatureTimer::Subscription(id) => self.subscriptions.on_timer(id),
            FeatureTimer::Report => reports::on_timer(ctx),
            FeatureTimer::Streams(key) => self.streams.on_timer(ctx, key),
        }
    }

    /// Returns true if no feature has work that prevents closing the hub.
    pub fn is_idle(&self) -> bool {
        self.notifications.len() == 0 && self.presence.is_idle() && self.subscriptions.is_idle()
    }

    /// Returns the chunks that have unsent `disconnected` or presence notifications. A chunk may be repeated.
    pub fn chunks(&self) -> impl Iterator<Item = u16> {
        self.notifications.chunks().chain(self.presence.chunks())
    }

    /// Adds the features' state in `chunk` to that chunk's checkpoint.
    pub fn checkpoint(&self, chunk: u16, checkpoint: &mut ChunkCheckpoint) {
        checkpoint.pending_notifications = self.notifications.in_chunk(chunk).cloned().collect();
        checkpoint.ended_counts = self.ended_counts.in_chunk(chunk);
        self.presence.checkpoint(chunk, checkpoint);
    }

    /// Takes the features' state out of a chunk's checkpoint.
    pub fn restore(&mut self, chunk: u16, checkpoint: &mut ChunkCheckpoint) {
        self.ended_counts.restore(chunk, checkpoint.ended_counts);
        self.presence.restore(checkpoint);
        self.notifications
            .restore(std::mem::take(&mut checkpoint.pending_notifications));
    }
}
