//! Commands and queries from the application. Commands go through the hub's log; queries read shard state. A
//! *duplicate* is a retry of a command that was already executed, recognized by its idempotency key.
//!
//! Queries have read-your-writes consistency: each shard involved first applies the log up to the last
//! command that was acknowledged. In a cluster another gateway may have acknowledged it, so queries, and
//! commands that can be refused based on shard state, first catch up with the end of the log.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use oncewire_protocol::hub::{self, Action, CommandError, CommandId, CommandOutcome, Hub, Member};
use oncewire_protocol::log::{
    Audience, IdempotencyKey, Offset, Permission, ProducerEpoch, Refusal, Selection,
    SubscriptionError,
};
use oncewire_protocol::wire::{ConnectionId, GroupName, SubscriptionName};

use super::{HubHandle, request};
use crate::engine::task::{HubMessage, Inbox};
use crate::traces::SpanIds;

/// A command is *costly* if its filter, the expression that selects its sessions, costs more than this per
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
        hub.query_shard(&hub.0.shards[0], move |shard| {
            shard.subscription_name(created)
        })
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
    match action {
        Action::ChangePermission { .. } => Err(CommandError::UnknownConnection),
        Action::Refuse(refusal) => Err((*refusal).into()),
        Action::Add { selection, .. } => match selection.audience {
            Audience::Connection(_) => Err(CommandError::UnknownConnection),
            Audience::User(_) => Err(CommandError::UnknownUser),
            Audience::All | Audience::Group(_) => Ok(CommandOutcome::Executed),
        },
        Action::Transact { settlements, .. } if !settlements.is_empty() => {
            Err(CommandError::Subscription(SubscriptionError::Stale))
        }
        Action::Send(_)
        | Action::Transact { .. }
        | Action::Remove { .. }
        | Action::Close { .. } => Ok(CommandOutcome::Executed),
        Action::DeleteHistory(_) | Action::DeleteSubscription(_) => Ok(CommandOutcome::Executed),
        Action::ChangeProducer(producer) if producer.is_removed => Ok(CommandOutcome::Executed),
        Action::ChangeProducer(_) | Action::PutSubscription { .. } | Action::Configure { .. } => {
            Err(CommandError::Unavailable)
        }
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
            self.execute_on_shard(command).await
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

    /// Returns true if the hub remembers the request with this key as executed.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn remembers_request(&self, key: IdempotencyKey) -> Result<bool, CommandError> {
        self.query_shard(&self.0.shards[0], move |shard| {
            shard.is_duplicate_request(&key, shard.time())
        })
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
            hub.execute_on_shard(command).await
        }));
        task.await.map_err(|_| CommandError::Unavailable)?
    }

    /// Runs the checks that need all shards, passes the command to the shard that appends its record, and
    /// waits for the outcome. Later queries then wait until that record is applied.
    async fn execute_on_shard(
        &self,
        command: hub::Command,
    ) -> Result<CommandOutcome, CommandError> {
        let hub::Command {
            idempotency_key,
            action,
            ..
        } = command;
        let shard = self.shard_for(&action, idempotency_key.as_ref());
        if self.0.shared_log.is_some()
            && matches!(action, Action::Add { .. } | Action::ChangePermission { .. })
        {
            self.catch_up().await?;
            self.query_shard(shard, |_| ()).await?;
        }
        let action = match &action {
            Action::Add {
                selection, groups, ..
            } => match self.check_add(selection, groups).await {
                Ok(None) => action,
                // Pass the refusal to the shard instead of returning it: the command may be a duplicate,
                // which must get the original response, and only the shard can detect duplicates.
                Ok(Some(refusal)) => Action::Refuse(refusal),
                Err(error) => {
                    // The check failed, but a duplicate must still get the original response, so pass it on
                    // to the shard. The original may even be the cause of the failure, for example if its
                    // memberships have used up the memory.
                    self.remembers_request(idempotency_key.ok_or(error)?)
                        .await?
                        .then_some(action)
                        .ok_or(error)?
                }
            },
            _ => action,
        };
        let command = Box::new(hub::Command { action, ..command });
        let (outcome, applied) = request(shard, |reply| {
            HubMessage::Command(command, SpanIds::current(), reply)
        })
        .await?;
        if let Some(Offset(applied)) = applied {
            self.0.query_min_offset.fetch_max(applied, Ordering::AcqRel);
        }
        outcome
    }

    /// Returns true if any session matches `audience`, including sessions without a socket.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn has_sessions(&self, audience: Audience) -> Result<bool, CommandError> {
        self.catch_up().await?;
        self.any_session_matches(audience).await
    }

    async fn any_session_matches(&self, audience: Audience) -> Result<bool, CommandError> {
        if let Audience::Connection(id) = &audience {
            let shard = self.shard_of(id);
            return self
                .query_shard(shard, move |shard| shard.has_session_in(&audience))
                .await;
        }
        Ok(self
            .query_all_shards(move |shard| shard.has_session_in(&audience))
            .await?
            .contains(&true))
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
        let shard = self.shard_of(&connection_id);
        self.query_shard(shard, move |shard| {
            shard.has_permission(&connection_id, permission, &group)
        })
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
    ) -> Result<Vec<Member>, CommandError> {
        self.catch_up().await?;
        let query = move |shard: &Hub| shard.list_members(&group, after.as_ref(), count_max);
        let mut members = self.query_all_shards(query).await?.concat();
        members.sort_unstable_by(|a, b| a.connection_id.cmp(&b.connection_id));
        members.truncate(count_max);
        Ok(members)
    }

    /// Makes later queries wait until the shared log is applied up to its current end, which includes every
    /// command that any gateway has acknowledged. Does nothing outside a cluster, where queries already wait
    /// for every acknowledged command.
    pub(in crate::engine) async fn catch_up(&self) -> Result<(), CommandError> {
        if self.0.shared_log.is_some() {
            self.catch_up_with_publishes().await
        } else {
            Ok(())
        }
    }

    /// Like [`HubHandle::catch_up`], for queries that must also see every acknowledged publish of a client.
    /// It makes later queries wait even outside a cluster, because one shard may acknowledge a message that
    /// another has not applied yet.
    pub(in crate::engine) async fn catch_up_with_publishes(&self) -> Result<(), CommandError> {
        let Offset(end) = self
            .0
            .log
            .fetch_end()
            .await
            .map_err(|_| CommandError::Unavailable)?;
        self.0
            .query_min_offset
            .fetch_max(end.saturating_sub(1), Ordering::AcqRel);
        Ok(())
    }

    /// Runs the checks that need all shards for an `Add` command, which adds the sessions in `selection` to
    /// `groups`. Returns:
    ///
    /// - `Ok(Some(refusal))` if `selection` names a user who has no session, or if a session would be in too
    ///   many groups;
    /// - an error if the command would create too many memberships, memory is short, or the hub is
    ///   unavailable;
    /// - `Ok(None)` if the command may go ahead.
    ///
    /// The limits on groups, memberships and memory are not checked here if the hub has only one shard or
    /// `selection` names a connection. The one shard that is affected then checks them itself.
    async fn check_add(
        &self,
        selection: &Selection,
        groups: &[GroupName],
    ) -> Result<Option<Refusal>, CommandError> {
        let is_user = matches!(selection.audience, Audience::User(_));
        if is_user && !self.any_session_matches(selection.audience.clone()).await? {
            return Ok(Some(Refusal::UnknownUser));
        }
        if self.0.shards.len() == 1 || matches!(selection.audience, Audience::Connection(_)) {
            return Ok(None);
        }
        let selection = selection.clone();
        let groups = groups.to_vec();
        let check = move |shard: &Hub| {
            shard.check_memberships(&selection, &groups)?;
            Ok(shard.check_group_limits(&selection, &groups).err())
        };
        let results: Result<Vec<_>, CommandError> =
            self.query_all_shards(check).await?.into_iter().collect();
        Ok(results?.into_iter().flatten().next())
    }

    /// Returns the shard that appends a command's record:
    ///
    /// - for a command that names a connection, the shard of that session;
    /// - for a transaction that settles leases, shard 0;
    /// - for any other command, a shard chosen by `idempotency_key`, so that all duplicates reach the same
    ///   shard, or shard 0 if there is no key.
    fn shard_for(&self, action: &Action, idempotency_key: Option<&IdempotencyKey>) -> &Inbox {
        let connection_id = match action {
            Action::ChangePermission { connection_id, .. } => Some(connection_id),
            Action::Send(message) => connection_of(&message.selection),
            Action::Add { selection, .. }
            | Action::Remove { selection, .. }
            | Action::Close { selection, .. } => connection_of(selection),
            // Shard 0 assigns the messages of subscriptions. If it also gets the settlements, it can append a
            // settlement and the next assignment together, which saves a disk sync.
            Action::Transact { settlements, .. } if !settlements.is_empty() => {
                return &self.0.shards[0];
            }
            Action::Refuse(_) | Action::Transact { .. } | Action::ChangeProducer(_) => None,
            Action::PutSubscription { .. } | Action::DeleteSubscription(_) => None,
            Action::Configure { .. } | Action::DeleteHistory(_) => None,
        };
        if let Some(connection_id) = connection_id {
            return self.shard_of(connection_id);
        }
        let shard_index = |key: &IdempotencyKey| {
            // A key has hashes of the caller's request id and of the whole request (the fingerprint). If
            // `is_strict` is set, reusing the id for a different request is an error. Route by the id then,
            // so that one shard sees both requests and can refuse the second.
            let hash = if key.is_strict {
                key.digest.id
            } else {
                key.digest.fingerprint
            };
            (hash % self.0.shards.len() as u128) as usize
        };
        &self.0.shards[idempotency_key.map_or(0, shard_index)]
    }
}

/// Returns true if the action may take a long time for each of many sessions.
fn is_costly(action: &Action) -> bool {
    let (selection, group_count) = match action {
        Action::Send(message) => (&message.selection, 0),
        Action::Close { selection, .. } => (selection, 0),
        Action::Add {
            selection, groups, ..
        }
        | Action::Remove { selection, groups } => (selection, groups.len()),
        Action::ChangePermission { .. }
        | Action::Refuse(_)
        | Action::Transact { .. }
        | Action::PutSubscription { .. }
        | Action::DeleteSubscription(_)
        | Action::ChangeProducer(_) => {
            return false;
        }
        Action::Configure { .. } | Action::DeleteHistory(_) => {
            return false;
        }
    };
    let filter_cost = selection.filter.as_ref().map_or(0, |filter| filter.cost());
    filter_cost > CHEAP_FILTER_COST_MAX || group_count > CHEAP_GROUPS_MAX
}

fn connection_of(selection: &Selection) -> Option<&ConnectionId> {
    match &selection.audience {
        Audience::Connection(id) => Some(id),
        Audience::All | Audience::Group(_) | Audience::User(_) => None,
    }
}
