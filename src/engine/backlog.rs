//! What an operator does with the messages of a subscription: list, replay and purge them. The hub plans each
//! step, and the caller's task reads the messages from the store.

use std::collections::BTreeSet;
use std::sync::Arc;

use oncewire_core::hub::{BacklogRead, Hub, ListError, Listing, MessageList};
use oncewire_core::log::{
    Body, IdempotencyKey, MessageKey, MessageRef, MessageState, Offset, PurgeTarget, Replayed,
    SubscriptionError, SubscriptionRecord,
};
use oncewire_protocol::wire::{GroupName, SubscriptionName};

use super::{Action, CommandError, CommandOutcome, HubHandle};

/// The maximum number of attempts at one step, if the subscription changes during each.
const STEP_ATTEMPTS_MAX: usize = 8;
/// The maximum number of extents that one record gives up. It fits a store that accepts only small records.
const PURGE_EXTENTS_MAX: usize = 16;

/// The messages that a purge drops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Purge {
    /// All messages in this state.
    State(MessageState),
    /// The messages that can't be read, in any state.
    Lost,
    /// The waiting messages of this group. Only the held ones are dropped at once, and are counted.
    Group(GroupName),
    /// The dead letters that have one of these keys.
    DeadLetters(BTreeSet<MessageKey>),
}

impl Purge {
    /// Parses `lost`, or the name of a state.
    pub fn parse(name: &str) -> Option<Self> {
        if name == "lost" {
            return Some(Self::Lost);
        }
        MessageState::parse(name).map(Self::State)
    }
}

/// The reason why a subscription's messages were not listed, replayed or purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BacklogError {
    /// Some of the messages are missing from the store, or damaged.
    #[error(
        "Some of the messages are missing from the store, or damaged. Put the store's files back, or give the \
         messages up with :purge?state=lost."
    )]
    Lost,
    /// The subscription does not exist, or the hub or its store is unavailable.
    #[error(transparent)]
    Command(#[from] CommandError),
}

impl From<SubscriptionError> for BacklogError {
    fn from(error: SubscriptionError) -> Self {
        Self::Command(error.into())
    }
}

impl HubHandle {
    /// Returns up to `count_max` messages that are in `state`, from the place `from` on, without leasing them.
    /// The list is empty only at its end. It reflects every request that any gateway had acknowledged before
    /// the call.
    ///
    /// # Errors
    /// Fails if the subscription does not exist, the hub is unavailable, or one of the messages is lost.
    pub async fn list_messages(
        &self,
        name: &SubscriptionName,
        state: MessageState,
        mut from: MessageRef,
        count_max: usize,
    ) -> Result<MessageList, BacklogError> {
        loop {
            let name = name.clone();
            let plan = move |hub: &Hub| hub.backlogs().list_messages(&name, state, from, count_max);
            let list = self.read_list(plan).await?;
            match list.next {
                Some(next) if list.messages.is_empty() => from = next,
                Some(_) | None => return Ok(list),
            }
        }
    }

    /// Puts dead letters at the end of their subscription: all, or those with one of `keys`. Returns their
    /// number, or `None` if the call with this `request` has already succeeded.
    ///
    /// # Errors
    /// Fails as [`HubHandle::list_messages`] does. Some of the messages may have been replayed by then.
    pub async fn replay(
        &self,
        name: &SubscriptionName,
        keys: Option<BTreeSet<MessageKey>>,
        request: Option<IdempotencyKey>,
    ) -> Result<Option<u64>, BacklogError> {
        if self.is_executed(request).await? {
            return Ok(None);
        }
        let status = self.subscription(name).await?;
        let subscription = status.ok_or(SubscriptionError::NotFound)?.created;
        let keys = keys.map(Arc::new);
        let to_action = |list: &MessageList| list.to_replay(keys.as_deref());
        let total = self.take_dead(name, keys.as_ref(), to_action).await?;
        let empty_replay = SubscriptionRecord::Replayed(Box::new(Replayed {
            subscription,
            messages: Vec::new(),
        }));
        let no_op = Action::Append(Body::Subscription(empty_replay));
        self.remember(request, no_op).await?;
        Ok(Some(total))
    }

    /// Drops messages of a subscription. Returns their number, or `None` if the call with this `request` has
    /// already succeeded. [`Purge::Lost`] reads the whole backlog.
    ///
    /// # Errors
    /// Fails if the subscription does not exist, or the hub or its store is unavailable. Some lost messages may
    /// have been dropped by then.
    pub async fn purge(
        &self,
        name: &SubscriptionName,
        purge: Purge,
        request: Option<IdempotencyKey>,
    ) -> Result<Option<u64>, BacklogError> {
        let target = match purge {
            Purge::State(state) => PurgeTarget::State(state),
            Purge::Group(group) => PurgeTarget::Group(group),
            Purge::Lost => return self.purge_lost(name, request).await,
            Purge::DeadLetters(keys) => return self.purge_dead(name, keys, request).await,
        };
        let action = Action::purge(name.clone(), target);
        Ok(self.execute_counted(action, request).await?)
    }

    async fn purge_dead(
        &self,
        name: &SubscriptionName,
        keys: BTreeSet<MessageKey>,
        request: Option<IdempotencyKey>,
    ) -> Result<Option<u64>, BacklogError> {
        if self.is_executed(request).await? {
            return Ok(None);
        }
        let keys = Arc::new(keys);
        let to_action = |list: &MessageList| list.to_purge(name, &keys);
        let total = self.take_dead(name, Some(&keys), to_action).await?;
        let no_op = Action::purge(name.clone(), PurgeTarget::Lost(Vec::new()));
        self.remember(request, no_op).await?;
        Ok(Some(total))
    }

    async fn purge_lost(
        &self,
        name: &SubscriptionName,
        request: Option<IdempotencyKey>,
    ) -> Result<Option<u64>, BacklogError> {
        if self.is_executed(request).await? {
            return Ok(None);
        }
        let mut total = 0;
        let mut next = Some(MessageRef::default());
        while let Some(from) = next {
            let (count, after) = self.purge_lost_step(name, from).await?;
            total += count;
            next = after;
        }
        let no_op = Action::purge(name.clone(), PurgeTarget::Lost(Vec::new()));
        self.remember(request, no_op).await?;
        Ok(Some(total))
    }

    /// Gives up what one read of the backlog lacks. Returns the number of messages, and the place at which the next
    /// step starts.
    async fn purge_lost_step(
        &self,
        name: &SubscriptionName,
        from: MessageRef,
    ) -> Result<(u64, Option<MessageRef>), BacklogError> {
        let mut total = 0;
        // The fold skips a loss whose extent has changed meanwhile, so only another read shows that none is left.
        for _ in 0..STEP_ATTEMPTS_MAX {
            self.catch_up().await?;
            let queried = name.clone();
            let plan = move |hub: &Hub| hub.backlogs().check_backlog(&queried, from);
            let (mut read, after) = self.query(plan).await??;
            self.serve(&mut read).await?;
            let losses = read.losses();
            if losses.is_empty() {
                return Ok((total, after));
            }
            for chunk in losses.chunks(PURGE_EXTENTS_MAX) {
                let action = Action::purge(name.clone(), PurgeTarget::Lost(chunk.to_vec()));
                total += self.execute_counted(action, None).await?.unwrap_or(0);
            }
        }
        // The step goes on where it began, because giving up extents has moved its end.
        if total > 0 {
            return Ok((total, Some(from)));
        }
        Err(CommandError::Unavailable.into())
    }

    /// Lists the dead letters that may have one of `keys`, or all, as many at a time as fit into one record. Executes the
    /// action that `to_action` makes of each list. Returns the number of messages that the actions have taken.
    async fn take_dead(
        &self,
        name: &SubscriptionName,
        keys: Option<&Arc<BTreeSet<MessageKey>>>,
        to_action: impl Fn(&MessageList) -> Option<Action>,
    ) -> Result<u64, BacklogError> {
        let applied = self.query(Hub::applied_offset).await?;
        let before = Offset(applied.map_or(0, |offset| offset.0 + 1));
        let mut total = 0;
        let mut next = Some(MessageRef::default());
        let mut outdated_count = 0;
        while let Some(from) = next {
            let name = name.clone();
            let wanted = keys.cloned();
            let plan = move |hub: &Hub| {
                hub.backlogs()
                    .list_for_replay(&name, from, before, wanted.as_deref())
            };
            let list = self.read_list(plan).await?;
            let outcome = match to_action(&list) {
                Some(action) => self.execute_counted(action, None).await,
                None => Ok(None),
            };
            if let Err(CommandError::Outdated) = outcome {
                outdated_count += 1;
                if outdated_count == STEP_ATTEMPTS_MAX {
                    return Err(CommandError::Unavailable.into());
                }
                continue;
            }
            total += outcome?.unwrap_or(0);
            outdated_count = 0;
            next = list.next;
        }
        Ok(total)
    }

    /// Reads the listing that `plan` returns. Plans it again if the hub has moved its messages meanwhile.
    async fn read_list(
        &self,
        plan: impl FnOnce(&Hub) -> Result<Listing, SubscriptionError> + Clone + Send + 'static,
    ) -> Result<MessageList, BacklogError> {
        let mut missing = None;
        for _ in 0..STEP_ATTEMPTS_MAX {
            self.catch_up().await?;
            let query = self.query(plan.clone());
            let mut listing = query.await??;
            self.serve(&mut listing.read).await?;
            match listing.finish() {
                Ok(list) => return Ok(list),
                Err(ListError::Missing(extent)) if missing == Some(extent) => {
                    return Err(BacklogError::Lost);
                }
                Err(ListError::Missing(extent)) => missing = Some(extent),
                Err(ListError::Incomplete) => break,
            }
        }
        Err(CommandError::Unavailable.into())
    }

    async fn serve(&self, read: &mut BacklogRead) -> Result<(), CommandError> {
        let outcome = self.0.scanner.read_backlog(&self.0.log, read).await;
        outcome.map_err(|_| CommandError::Unavailable)
    }

    /// Executes a purge or a replay. Returns the number of its messages, or `None` if it is a duplicate.
    async fn execute_counted(
        &self,
        action: Action,
        request: Option<IdempotencyKey>,
    ) -> Result<Option<u64>, CommandError> {
        let CommandOutcome::Counted(count) = self.execute(action, request).await? else {
            return Ok(None);
        };
        Ok(Some(count))
    }

    /// Returns true if `request` is a duplicate. Fails if the hub would refuse its id.
    async fn is_executed(&self, request: Option<IdempotencyKey>) -> Result<bool, CommandError> {
        let Some(key) = request else {
            return Ok(false);
        };
        self.catch_up().await?;
        let now = self.now();
        let outcome = self.query(move |hub| hub.known_outcome(&key, now)).await?;
        Ok(outcome.transpose()?.is_some())
    }

    /// Makes the hub remember a request that may have taken several records, with an action that changes
    /// nothing. It comes last, so that the retry of an interrupted request does the rest of the work.
    async fn remember(
        &self,
        request: Option<IdempotencyKey>,
        no_op: Action,
    ) -> Result<(), CommandError> {
        if request.is_some() {
            self.execute(no_op, request).await?;
        }
        Ok(())
    }
}
