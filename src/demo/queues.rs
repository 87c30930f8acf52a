//! The subscriptions on which the page's workers answer a question. Each question gets its own, under a random
//! name, so that the workers of one visitor never get the job of another.

use oncewire_core::log::{SubscriptionSettings, SubscriptionStart};
use oncewire_core::session::Principal;
use oncewire_protocol::wire::{HubName, SubscriptionName};
use tokio::sync::Mutex;

use super::error::DemoError;
use super::{HUB, QUEUES_MAX};
use crate::engine::{self, Action, Engine};

/// A queue's name is `demo-queue-EXPIRY-RANDOM`, with the expiry in Unix seconds. So every gateway of a
/// cluster, and the next process, can tell which subscriptions are the page's, and when to delete them.
const NAME_PREFIX: &str = "demo-queue-";

/// The time after which the next request for a queue deletes this one, in seconds.
const LIFETIME_SECONDS: u32 = 5 * 60;

/// The duration of a lease, in seconds. A visitor waits this long for the retry.
const ACK_WAIT_SECONDS: u32 = 3;

/// The size of a queue's jobs at which it refuses more, in bytes.
const BACKLOG_BYTES_MAX: u64 = 4096;

/// Creates the page's subscriptions in [`HUB`], and deletes those that have expired.
pub struct Queues {
    engine: Engine,
    /// Held from counting the queues until one is created, so that a burst can't exceed the limit.
    creation_lock: Mutex<()>,
}

impl Queues {
    /// Returns the queues of this engine's demo hub.
    pub fn new(engine: Engine) -> Self {
        Self {
            engine,
            creation_lock: Mutex::new(()),
        }
    }

    /// Creates a subscription that takes the group of the same name. Fails if there are [`QUEUES_MAX`] that
    /// have not expired, or the hub is unavailable.
    pub(super) async fn create(&self) -> Result<SubscriptionName, DemoError> {
        let _guard = self.creation_lock.lock().await;
        let hub_name = HubName::new(HUB).map_err(unavailable)?;
        let principal = Principal::APPLICATION;
        let opened = self.engine.open_hub_for(&hub_name, principal, |_| Ok(()));
        let hub = opened
            .await
            .map_err(unavailable::<engine::HubUnavailable>)?;

        let now = engine::wall_clock().unix_seconds();
        let mut count = 0;
        for status in hub.subscriptions().await.map_err(unavailable)? {
            match expiry(&status.name) {
                Some(expiry) if expiry > now => count += 1,
                Some(_) => {
                    // Another gateway may have deleted it. After any other failure, the next request retries.
                    let action = Action::delete_subscription(status.name);
                    hub.execute(action, None).await.ok();
                }
                None => {}
            }
        }
        if count >= QUEUES_MAX {
            return Err(DemoError::TooManyQueues);
        }

        let expiry = now + u64::from(LIFETIME_SECONDS);
        let name = format!("{NAME_PREFIX}{expiry}-{:032x}", rand::random::<u128>());
        let name = SubscriptionName::new(&name).map_err(unavailable)?;
        let prepared = self.engine.prepare_backlog(&hub).await;
        let settings = SubscriptionSettings {
            groups: vec![name.as_str().to_owned()],
            ack_wait_seconds: ACK_WAIT_SECONDS,
            backoff_seconds: vec![1],
            retention_seconds: LIFETIME_SECONDS,
            backlog_bytes_max: prepared.map_err(unavailable)?.min(BACKLOG_BYTES_MAX),
            ..SubscriptionSettings::default()
        };
        let action = Action::put_subscription(name.clone(), settings, SubscriptionStart::New);
        hub.execute(action, None).await.map_err(unavailable)?;
        Ok(name)
    }
}

/// Returns the expiry in a queue's name, or `None` if the subscription is not one of the page's.
fn expiry(name: &SubscriptionName) -> Option<u64> {
    let (expiry, _) = name.as_str().strip_prefix(NAME_PREFIX)?.split_once('-')?;
    expiry.parse().ok()
}

fn unavailable<E: std::fmt::Display>(error: E) -> DemoError {
    tracing::debug!(%error, "can't create a queue for the demo page");
    DemoError::Unavailable
}
