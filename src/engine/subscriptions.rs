//! Queries about durable subscriptions, and pulls: requests that wait for a subscription's messages.
//!
//! The hub runs the pulls and their timers. When a pull's wait ends, a record that leases messages to it may
//! still be in flight. So the hub answers only once the log shows whether the pull got messages, and no
//! message is leased to a pull that got an empty answer.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use oncewire_core::hub::{
    Action, CommandId, Input, PullRequest, PullResult, StoreSpace, SubscriptionStatus,
};
use oncewire_core::log::{
    DeliveryId, LogEpoch, ProducerEpoch, Settlement, SubscriptionError, Time,
};
use oncewire_core::session::Pool;
use oncewire_protocol::wire::{HubName, Message, Outcome, SubscriptionName, WorkerName};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::task::{HubMessage, send_from_drop};
use super::{CommandError, Engine, HubHandle};
use crate::config::Config;
use crate::store::Log;

/// The reason why a pull failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PullError {
    /// The pool of pulls in progress is full, and refuses the hub. The value is its capacity.
    #[error("the limit of {0} pulls is reached")]
    TooMany(usize),
    /// The subscription does not exist or has too many workers, the producer epoch is not current, the hub is
    /// unavailable, or the gateway is shutting down.
    #[error(transparent)]
    Command(#[from] CommandError),
}

/// The pulls in progress, across all hubs.
pub(super) struct Pulls {
    /// Its capacity is half of `http_connections_max`, so that connections remain for settlements and other
    /// requests.
    pool: Arc<Pool>,
    /// Cancelled when the gateway starts to drain.
    drain_token: CancellationToken,
}

impl Pulls {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            pool: Pool::new((config.http_connections_max / 2).max(1)),
            drain_token: CancellationToken::new(),
        }
    }
}

impl Engine {
    /// Leases up to `messages_max` messages of a subscription, and returns each with the time at which it was
    /// published. Returns as soon as there are any. Returns an empty list if there are none after `wait`, or
    /// when the gateway starts to drain.
    ///
    /// `worker` is the name that operators see. If `producer` is given, the pull lasts only while that producer
    /// epoch is current.
    ///
    /// Dropping the future ends the pull. Messages that were already leased to it are released without a
    /// delay.
    ///
    /// # Errors
    /// Fails if there are too many pulls, the subscription does not exist, the producer epoch is not current,
    /// the hub is unavailable, or the gateway is already draining when the pull begins.
    pub async fn pull(
        &self,
        hub: &HubHandle,
        subscription: SubscriptionName,
        messages_max: u32,
        wait: Duration,
        worker: Option<WorkerName>,
        producer: Option<ProducerEpoch>,
    ) -> Result<Vec<(Message, Time)>, PullError> {
        let Pulls { pool, drain_token } = &self.0.pulls;
        if drain_token.is_cancelled() {
            return Err(CommandError::Unavailable.into());
        }
        let _charge = pool
            .try_charge(hub.0.account, 1)
            .ok_or(PullError::TooMany(pool.capacity()))?;
        // Check that the subscription exists: first in the records applied so far, and if it is not there,
        // again after catching up with the log. The fold would refuse the pull too, but a worker that
        // misspells the subscription's name would then append a record with each retry.
        if !hub.knows_subscription(&subscription).await?
            && hub.subscription(&subscription).await?.is_none()
        {
            return Err(CommandError::Subscription(SubscriptionError::NotFound).into());
        }
        let id = CommandId(hub.next_id());
        let inbox = &hub.0.inbox;
        let request = PullRequest {
            id,
            subscription,
            messages_max,
            wait_ms: wait.as_millis() as u64,
            worker,
            producer,
        };
        let (reply, reply_rx) = oneshot::channel();
        inbox
            .send(HubMessage::Pull(Box::new(request), reply))
            .await
            .map_err(|_| CommandError::Unavailable)?;
        let mut pull = PendingPull {
            hub,
            id,
            reply: Some(reply_rx),
        };
        if let Some(outcome) = drain_token.run_until_cancelled(pull.outcome()).await {
            return Ok(outcome?);
        }
        send_from_drop(inbox, Input::CancelPull(id));
        Ok(pull.outcome().await?)
    }

    /// Sets up the storage for a hub's backlogs, and returns the highest `backlog_bytes_max` that one of its
    /// subscriptions may get: a quarter of that storage. Call it before a subscription is created or changed.
    ///
    /// # Errors
    /// Fails, and logs the reason, if the store can't hold pages.
    pub async fn prepare_backlog(&self, hub: &HubHandle) -> Result<u64, CommandError> {
        match hub.0.log.prepare_pages().await {
            Ok(page_bytes) => {
                let bytes = page_bytes.min(self.store_bytes(&*hub.0.log));
                Ok((bytes / 4).max(1))
            }
            Err(error) => {
                if self.0.page_setup_throttle.should_log(Instant::now()) {
                    tracing::warn!(%error, "a subscription is refused, because the store can't hold its backlog");
                }
                Err(CommandError::Unavailable)
            }
        }
    }

    /// Returns a quarter of the space that a hub's backlogs could use now, in bytes. It is less than what
    /// [`Engine::prepare_backlog`] returns if other data shares the store.
    pub fn backlog_share_bytes(&self, hub: &HubHandle) -> u64 {
        let backlog_bytes = self.0.stored_backlogs.used() as u64;
        let usable_bytes = self.space_of(&*hub.0.log).usable_bytes(backlog_bytes);
        (usable_bytes / 4).max(1)
    }

    /// Returns the free space of the store that has `log`. For a log in memory, it has no limit.
    pub(super) fn space_of(&self, log: &dyn Log) -> Arc<StoreSpace> {
        if !log.is_persistent() {
            return Arc::default();
        }
        self.0.store.space().unwrap_or_default()
    }

    /// Returns the size of the store that has `log`, in bytes. For a log in memory, it is the memory budget.
    pub(super) fn store_bytes(&self, log: &dyn Log) -> u64 {
        if log.is_persistent() {
            return self.0.store.capacity_bytes();
        }
        self.0.config.message_memory_bytes_max
    }

    /// Returns the number of pulls in progress.
    pub fn pull_count(&self) -> usize {
        self.0.pulls.pool.used()
    }

    /// Ends the wait of all pulls and refuses new ones, so that workers move to another gateway.
    pub fn drain_pulls(&self) {
        self.0.pulls.drain_token.cancel();
    }

    /// Returns the name, log epoch and subscriptions of each running hub that has subscriptions. Hubs and
    /// subscriptions are sorted by name. Does not wait for records that this gateway has yet to read.
    pub async fn subscriptions(&self) -> Vec<(HubName, LogEpoch, Vec<SubscriptionStatus>)> {
        let of_hub = async |name: HubName| {
            let Ok(Some(hub)) = self.peek_hub(&name) else {
                return None;
            };
            if !hub.has_subscriptions() {
                return None;
            }
            let subscriptions = hub.local_subscriptions().await.ok()?;
            Some((name, hub.epoch(), subscriptions))
        };
        join_all(self.hub_names().into_iter().map(of_hub))
            .await
            .into_iter()
            .flatten()
            .collect()
    }
}

impl HubHandle {
    /// Returns a subscription's settings and counters, or `None` if it does not exist. They reflect every
    /// request that any gateway had acknowledged before the call.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn subscription(
        &self,
        name: &SubscriptionName,
    ) -> Result<Option<SubscriptionStatus>, CommandError> {
        self.catch_up().await?;
        let name = name.clone();
        let now = self.now();
        self.query(move |hub| hub.subscription(&name, now)).await
    }

    /// Like [`HubHandle::subscription`], for all subscriptions of the hub, sorted by name.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn subscriptions(&self) -> Result<Vec<SubscriptionStatus>, CommandError> {
        self.catch_up().await?;
        self.local_subscriptions().await
    }

    /// Like `subscriptions`, but does not wait for records that the hub has yet to apply.
    async fn local_subscriptions(&self) -> Result<Vec<SubscriptionStatus>, CommandError> {
        let now = self.now();
        self.query(move |hub| hub.subscriptions(None, usize::MAX, now))
            .await
    }

    /// Returns true if a subscription exists after the records that the hub has applied so far.
    async fn knows_subscription(&self, name: &SubscriptionName) -> Result<bool, CommandError> {
        let name = name.clone();
        self.query(move |hub| hub.has_subscription(&name)).await
    }

    /// Returns true if the hub had subscriptions at the end of its last iteration.
    pub(super) fn has_subscriptions(&self) -> bool {
        self.0.counts.has_subscriptions.load(Ordering::Relaxed)
    }
}

/// A pull that was sent to the hub. Dropping it before the answer cancels the pull, and releases its messages.
struct PendingPull<'a> {
    hub: &'a HubHandle,
    id: CommandId,
    /// `None` once the answer has been taken.
    reply: Option<oneshot::Receiver<PullResult>>,
}

impl PendingPull<'_> {
    /// Waits for the hub's answer. This method is cancel safe.
    async fn outcome(&mut self) -> PullResult {
        let reply = self.reply.as_mut().ok_or(CommandError::Unavailable)?;
        let outcome = reply.await;
        self.reply = None;
        outcome.map_err(|_| CommandError::Unavailable)?
    }
}

impl Drop for PendingPull<'_> {
    fn drop(&mut self) {
        let Some(reply) = self.reply.take() else {
            return;
        };
        send_from_drop(&self.hub.0.inbox, Input::CancelPull(self.id));
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(release_unreceived(self.hub.clone(), reply));
        }
    }
}

/// Releases the messages that a cancelled pull still gets. They would otherwise wait until their leases expire.
async fn release_unreceived(hub: HubHandle, reply: oneshot::Receiver<PullResult>) {
    let Ok(Ok(messages)) = reply.await else {
        return;
    };
    let settlements: Vec<Settlement> = messages
        .iter()
        .filter_map(|(message, _)| release_of(message))
        .collect();
    if settlements.is_empty() {
        return;
    }
    // If this fails, the leases expire.
    let _ = hub
        .execute(Action::transact(Vec::new(), settlements), None)
        .await;
}

fn release_of(message: &Message) -> Option<Settlement> {
    let delivery = message.delivery()?;
    Some(Settlement {
        subscription: SubscriptionName::new(&delivery.subscription).ok()?,
        delivery: DeliveryId::parse(&delivery.id)?,
        outcome: Outcome::Release,
        delay_seconds: Some(0),
        reason: None,
    })
}
