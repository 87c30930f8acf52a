//! Commands and queries from the application. Commands go through the hub's log; queries read the hub's
//! state. A duplicate is a retry of a command that was already executed, recognized by its idempotency key.
//!
//! Queries have read-your-writes consistency: they see every command that has been acknowledged. In a cluster
//! another gateway may have acknowledged it, so queries, and commands that can be refused based on the hub's
//! state, first catch up with the end of the log.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use oncewire_core::hub::{self, Action, CommandError, CommandId, CommandOutcome, GroupMember};
use oncewire_core::log::{
    Audience, Body, CommandRecord, IdempotencyKey, MessageRecord, Offset, Permission,
    ProducerEpoch, SubscriptionError, SubscriptionRecord,
};
use oncewire_protocol::wire::{ConnectionId, GroupName, SubscriptionName};
use tokio::time::{Instant, sleep};

use super::HubHandle;
use crate::engine::task::HubMessage;
use crate::traces::SpanIds;

/// The longest wait for the ends of streams before a hub is emptied. A new session may keep one open.
const STREAM_ENDS_WAIT: Duration = Duration::from_secs(3);
/// The pause between two looks at those streams.
const STREAM_ENDS_PAUSE: Duration = Duration::from_millis(20);
/// A command is costly if its filter, the expression that selects its sessions, costs more than this per
/// session. That is enough for `tolower(trim(userId))` and a few tests. Costly commands run one at a time.
pub(crate) const CHEAP_FILTER_COST_MAX: usize = 40;
/// A command is costly if it names more than this many groups.
pub(crate) const CHEAP_GROUPS_MAX: usize = 100;

/// The target of an application command.
pub enum CommandTarget {
    /// The hub exists.
    Hub(HubHandle),
    /// The hub does not exist. A command does not create it, because there is no session to affect.
    NoHub,
}

impl CommandTarget {
    /// Returns the name of the subscription that was created by the record at offset `created`. Returns
    /// `None` if that subscription no longer exists, or the hub is unavailable.
    pub async fn subscription_name(&self, created: Offset) -> Option<SubscriptionName> {
        let Self::Hub(hub) = self else { return None };
        hub.query(move |hub| hub.subscription_name(created))
            .await
            .ok()?
    }

    /// Executes an application command; see [`HubHandle::execute_as`]. `producer` is the producer that the
    /// request claims to come from, as the text `NAME@POSITION`: the producer's name, and the log position
    /// that identifies its producer epoch. Text that is not valid for this hub counts as an outdated epoch.
    ///
    /// # Errors
    /// Fails if the command is refused or can't be stored.
    pub async fn execute_as(
        &self,
        producer: Option<&str>,
        action: Action,
        idempotency_key: Option<IdempotencyKey>,
    ) -> Result<CommandOutcome, CommandError> {
        match self {
            Self::Hub(hub) => {
                let parse =
                    |text| ProducerEpoch::parse(text, hub.epoch()).unwrap_or(ProducerEpoch::FENCED);
                hub.execute_as(producer.map(parse), action, idempotency_key)
                    .await
            }
            // A hub that does not exist has no producers, and a request from an unknown producer is refused
            // like one with an outdated producer epoch.
            Self::NoHub if producer.is_some() => Err(CommandError::ProducerFenced),
            Self::NoHub => result_without_sessions(&action),
        }
    }
}

/// Returns the result of a command on a hub that does not exist, and so has no sessions. A command that would
/// have to store something in the hub, such as a subscription, fails as `Unavailable`.
fn result_without_sessions(action: &Action) -> Result<CommandOutcome, CommandError> {
    let body = match action {
        Action::Append(body) => body,
        Action::Add { selection, .. } => {
            return match selection.audience {
                Audience::Connection(_) => Err(CommandError::UnknownConnection),
                Audience::User(_) => Err(CommandError::UnknownUser),
                Audience::All | Audience::Group(_) => Ok(CommandOutcome::Executed),
            };
        }
        Action::Close { .. } | Action::Empty => return Ok(CommandOutcome::Executed),
        Action::RevokeTokens { .. } => return Err(CommandError::Unavailable),
    };
    match body {
        Body::Session(_) => Err(CommandError::UnknownConnection),
        Body::Message(MessageRecord::Transaction(transaction))
            if !transaction.settlements.is_empty() =>
        {
            Err(CommandError::Subscription(SubscriptionError::Stale))
        }
        Body::Message(_) | Body::Command(_) | Body::History(_) => Ok(CommandOutcome::Executed),
        Body::Subscription(SubscriptionRecord::Changed(change)) if change.settings.is_none() => {
            Ok(CommandOutcome::Executed)
        }
        Body::Producer(producer) if producer.is_removed => Ok(CommandOutcome::Executed),
        Body::Subscription(_)
        | Body::Producer(_)
        | Body::Configured(_)
        | Body::Cluster(_)
        | Body::Webhook(_)
        | Body::Ack(_)
        | Body::GroupStatesSent(_)
        | Body::NotificationsSent(_) => Err(CommandError::Unavailable),
    }
}

impl HubHandle {
    /// Executes an application command. Returns once it is in the log and has taken effect.
    ///
    /// # Errors
    /// Fails if the command is refused or can't be stored.
    pub async fn execute(
        &self,
        action: Action,
        idempotency_key: Option<IdempotencyKey>,
    ) -> Result<CommandOutcome, CommandError> {
        self.execute_as(None, action, idempotency_key).await
    }

    /// Like [`HubHandle::execute`]. If `producer` is given, a send or a transaction takes effect only if that
    /// producer epoch is still the current one.
    ///
    /// # Errors
    /// Fails if the command is refused or can't be stored.
    pub async fn execute_as(
        &self,
        producer: Option<ProducerEpoch>,
        action: Action,
        idempotency_key: Option<IdempotencyKey>,
    ) -> Result<CommandOutcome, CommandError> {
        let command = hub::Command {
            id: CommandId(self.next_id()),
            idempotency_key,
            producer,
            action,
        };
        let outcome = if is_costly(&command.action) {
            self.execute_exclusive(command).await
        } else {
            self.submit(command).await
        };
        if outcome.is_ok_and(|outcome| outcome == outcome.as_duplicate()) {
            self.0
                .counts
                .totals
                .duplicate_requests
                .fetch_add(1, Ordering::Relaxed);
        }
        outcome
    }

    /// Closes all sessions, and then empties the hub (R17). A retry with the key of a completed call changes nothing, and
    /// so does not close the sessions that have opened since.
    ///
    /// # Errors
    /// Fails if a record can't be stored. The sessions may have been closed.
    pub async fn empty(&self, idempotency_key: Option<IdempotencyKey>) -> Result<(), CommandError> {
        let mut is_retry = false;
        if let Some(key) = idempotency_key {
            self.catch_up().await?;
            is_retry = self.remembers_request(key).await?;
        }
        if !is_retry {
            self.execute(Action::close_before_emptying(), None).await?;
            self.wait_for_stream_ends().await?;
        }
        self.execute(Action::Empty, idempotency_key).await?;
        Ok(())
    }

    /// Waits until the streams of closed sessions have ended, for at most `STREAM_ENDS_WAIT`. The record of an end names
    /// its stream and its user, and would stay in the log if it followed the record that empties the hub.
    async fn wait_for_stream_ends(&self) -> Result<(), CommandError> {
        let deadline = Instant::now() + STREAM_ENDS_WAIT;
        while self.query(|hub| hub.has_session_streams()).await? && Instant::now() < deadline {
            sleep(STREAM_ENDS_PAUSE).await;
        }
        Ok(())
    }

    /// Returns true if the hub remembers the request with this key as executed.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn remembers_request(&self, key: IdempotencyKey) -> Result<bool, CommandError> {
        self.query(move |hub| hub.is_duplicate_request(&key, hub.time()))
            .await
    }

    /// Executes a costly command, under a lock that lets this gateway run only one at a time per hub. Records
    /// are applied in log order, so a publish is delayed by every costly record that precedes it. With the
    /// lock, it waits for at most one such record per gateway, however many callers there are (R15).
    async fn execute_exclusive(
        &self,
        command: hub::Command,
    ) -> Result<CommandOutcome, CommandError> {
        let guard = Arc::clone(&self.0.costly_command_lock).lock_owned().await;
        let hub = self.clone();
        // Use a task, so that a caller that is cancelled does not release the lock early.
        let task = tokio::spawn(SpanIds::scope(SpanIds::current(), async move {
            let _guard = guard;
            hub.submit(command).await
        }));
        task.await.map_err(|_| CommandError::Unavailable)?
    }

    /// Passes a command to the hub, and waits for the outcome.
    async fn submit(&self, command: hub::Command) -> Result<CommandOutcome, CommandError> {
        if matches!(
            command.action,
            Action::Add { .. } | Action::Append(Body::Session(_))
        ) {
            // These are refused if their session is unknown, and another gateway may just have opened it.
            self.catch_up().await?;
        }
        let command = Box::new(command);
        let span = SpanIds::current();
        self.request(|reply| HubMessage::Command(command, span, reply))
            .await?
    }

    /// Returns true if any session matches `audience`, including sessions without a socket.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn has_sessions(&self, audience: Audience) -> Result<bool, CommandError> {
        self.catch_up().await?;
        self.query(move |hub| hub.has_session_in(&audience)).await
    }

    /// Returns true if the session has `permission` for `group`.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn has_permission(
        &self,
        connection_id: ConnectionId,
        permission: Permission,
        group: GroupName,
    ) -> Result<bool, CommandError> {
        self.catch_up().await?;
        self.query(move |hub| hub.has_permission(&connection_id, permission, &group))
            .await
    }

    /// Returns up to `count_max` members of a group in connection id order, starting after the id `after`.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn members(
        &self,
        group: GroupName,
        after: Option<ConnectionId>,
        count_max: usize,
    ) -> Result<Vec<GroupMember>, CommandError> {
        self.catch_up().await?;
        self.query(move |hub| hub.list_members(&group, after.as_ref(), count_max))
            .await
    }

    /// Returns true if a presence rule matches the group.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn has_presence_rule(&self, group: GroupName) -> Result<bool, CommandError> {
        self.catch_up().await?;
        self.query(move |hub| hub.has_presence_rule(&group)).await
    }
}

/// Returns true if the action may take a long time for each of many sessions.
fn is_costly(action: &Action) -> bool {
    let (selection, group_count) = match action {
        Action::Append(Body::Message(MessageRecord::Sent(message))) => (&message.selection, 0),
        Action::Close { selection, .. } => (selection, 0),
        Action::Add {
            selection, groups, ..
        }
        | Action::Append(Body::Command(CommandRecord::Removed {
            selection, groups, ..
        })) => (selection, groups.len()),
        Action::Append(_) | Action::RevokeTokens { .. } | Action::Empty => return false,
    };
    let filter_cost = selection.filter.as_ref().map_or(0, |filter| filter.cost());
    filter_cost > CHEAP_FILTER_COST_MAX || group_count > CHEAP_GROUPS_MAX
}
