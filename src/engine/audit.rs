//! Runs the delivery audit, on request and once a minute. The audit checks that every message owed to a
//! session or a subscription is accounted for. The core keeps the counts as it folds the log. Every
//! gateway of a cluster folds all of a hub's sessions, so each can audit the whole hub by itself.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use oncewire_core::hub::{BacklogRead, Hub, SubscriptionStatus};
use oncewire_core::log::{DeliveryCounts, Loss, MessageRef};
use oncewire_protocol::wire::{ConnectionId, HubName, SubscriptionName};
use serde::ser::{Serialize, SerializeMap as _, Serializer};
use tokio::time::{Instant, sleep, timeout};

use super::scanner::{ScanCounters, ScanError, Scanner};
use super::{CommandError, Engine, HubHandle};
use crate::store::LogReader;

/// The pause between two checks of all hubs. It is also the timeout for one hub.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The minimum interval between warnings about one hub.
const WARNING_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// The pause between two of the batches in which a hub's sessions are audited. It lets the hub serve its
/// clients.
const BATCH_PAUSE: Duration = Duration::from_millis(1);

/// The result of a delivery audit. It is serialized as its [sums](Self::sums) and `balanced`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeliveryAudit {
    /// The number of messages that were published in the hub.
    pub published: u64,
    /// The number of requests that the hub has recognized as duplicates.
    pub suppressed: u64,
    /// The sums over the audited sessions.
    pub sessions: DeliveryCounts,
    /// The number of messages by which the counts of the hub's subscriptions do not add up. It is 0 if each
    /// message that a subscription has received is counted exactly once: as waiting, leased, delayed, dead,
    /// completed, replayed or skipped (dropped).
    pub subscription_imbalance: u64,
}

impl DeliveryAudit {
    /// Audits a hub that is not being served, without pausing.
    pub fn of_hub(hub: &Hub) -> Self {
        let mut audit = Self::of_hub_state(hub);
        audit.subscription_imbalance = subscription_imbalance(hub);
        let mut next_cursor = Some(0);
        while let Some(cursor) = next_cursor {
            let (counts, next) = hub.audit_sessions(cursor);
            audit.sessions += counts;
            next_cursor = next;
        }
        audit
    }

    /// Returns an audit with only `published` and `suppressed`.
    fn of_hub_state(hub: &Hub) -> Self {
        let counts = hub.audit_hub();
        Self {
            published: counts.published,
            suppressed: counts.suppressed,
            ..Self::default()
        }
    }

    /// Returns the number of messages by which the counts of the audited sessions and subscriptions do not
    /// add up.
    pub fn imbalance(&self) -> u64 {
        self.sessions.imbalance + self.subscription_imbalance
    }

    /// Returns true if the counts of every audited session and subscription add up.
    pub fn is_balanced(&self) -> bool {
        self.imbalance() == 0
    }

    /// Returns the sums, with the names that users see.
    pub fn sums(&self) -> [(&'static str, u64); 8] {
        [
            ("published", self.published),
            ("suppressed", self.suppressed),
            ("owed", self.sessions.owed),
            ("delivered", self.sessions.delivered),
            ("acknowledged", self.sessions.acknowledged),
            ("expired", self.sessions.expired),
            ("waiting", self.sessions.waiting),
            ("endedUnacknowledged", self.sessions.ended_unacknowledged),
        ]
    }
}

/// Reads the backlogs of a hub that is not being served, and has been restored from `log` and folded to its end.
/// Returns the extents that are missing or damaged, each with its subscription.
///
/// If a gateway serves the hub meanwhile, it may have moved or finished such an extent. The extent is lost if a
/// later fold still has it.
///
/// # Errors
/// Fails if the store can't be read for a reason that may pass.
pub async fn find_losses(
    hub: &Hub,
    log: &dyn LogReader,
) -> Result<Vec<(SubscriptionName, Loss)>, ScanError> {
    let mut losses = Vec::new();
    for SubscriptionStatus { name, .. } in hub.subscriptions(None, usize::MAX, hub.time()) {
        let mut next = Some(MessageRef::default());
        while let Some(from) = next
            && let Ok((mut read, after)) = hub.backlogs().check_backlog(&name, from)
        {
            read_backlog(log, &mut read).await?;
            for loss in read.losses() {
                losses.push((name.clone(), loss));
            }
            next = after;
        }
    }
    Ok(losses)
}

/// Serves `read` from `log`. What is missing or damaged is no error: `read` is told.
///
/// # Errors
/// Fails if the store can't be read for a reason that may pass.
pub async fn read_backlog(log: &dyn LogReader, read: &mut BacklogRead) -> Result<(), ScanError> {
    let scanner = Scanner::new(ScanCounters::default());
    scanner.read_backlog(log, read).await
}

/// Adds up the imbalances of a hub's subscriptions.
fn subscription_imbalance(hub: &Hub) -> u64 {
    hub.subscriptions(None, usize::MAX, hub.time())
        .iter()
        .map(SubscriptionStatus::imbalance)
        .sum()
}

impl Serialize for DeliveryAudit {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        for (name, sum) in self.sums() {
            map.serialize_entry(name, &sum)?;
        }
        map.serialize_entry("balanced", &self.is_balanced())?;
        map.end()
    }
}

impl HubHandle {
    /// Audits the hub, or only `session` if it is given. `published` and `suppressed` are the whole hub's in
    /// either case. The result includes every request that any gateway had acknowledged before the call.
    ///
    /// # Errors
    /// Fails if the hub is unavailable, or if the session does not exist.
    pub async fn audit(
        &self,
        session: Option<ConnectionId>,
    ) -> Result<DeliveryAudit, CommandError> {
        self.catch_up().await?;
        let Some(id) = session else {
            return self.audit_local_fold().await;
        };
        let audit = self.query(DeliveryAudit::of_hub_state).await?;
        let sessions = self.query(move |hub| hub.audit_session(&id)).await?;
        Ok(DeliveryAudit {
            sessions: sessions.ok_or(CommandError::UnknownConnection)?,
            ..audit
        })
    }

    /// Audits the hub as far as this gateway has folded its log, and stores the imbalance in the hub's
    /// statistics. It does not first catch up with a shared log, so it also works on an isolated gateway.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn audit_local_fold(&self) -> Result<DeliveryAudit, CommandError> {
        let mut audit = self.query(DeliveryAudit::of_hub_state).await?;
        audit.subscription_imbalance = self.query(subscription_imbalance).await?;
        let mut cursor = 0;
        loop {
            let (counts, next) = self.query(move |hub| hub.audit_sessions(cursor)).await?;
            audit.sessions += counts;
            let Some(next) = next else { break };
            cursor = next;
            sleep(BATCH_PAUSE).await;
        }
        self.0
            .counts
            .totals
            .audit_imbalance
            .store(audit.imbalance(), Ordering::Relaxed);
        Ok(audit)
    }
}

impl Engine {
    /// Audits the open hubs once a minute, and warns about those that do not balance. Also warns when
    /// hub-wide state, such as message ids, has outgrown the memory that is set aside for it. Never returns.
    pub async fn run_delivery_audit(self) {
        let mut warnings = Warnings::default();
        let mut was_overfull = false;
        loop {
            sleep(CHECK_INTERVAL).await;
            let pool = self.memory_budget().hub_state();
            let bytes = pool.used();
            let bytes_max = pool.capacity();
            let is_overfull = bytes > bytes_max;
            if is_overfull && !was_overfull {
                tracing::warn!(
                    bytes,
                    bytes_max,
                    "hub state, such as message ids, exceeds its pool of memory: raise \
                     message_memory_bytes_max, and give all gateways the same value"
                );
            }
            was_overfull = is_overfull;
            for name in self.hub_counts().into_iter().map(|counts| counts.hub) {
                if let Ok(Some(hub)) = self.peek_hub(&name)
                    && let Ok(Ok(audit)) = timeout(CHECK_INTERVAL, hub.audit_local_fold()).await
                    && !audit.is_balanced()
                    && warnings.try_record(&name)
                {
                    tracing::warn!(
                        hub = %name,
                        imbalance = audit.imbalance(),
                        sums = ?audit.sums(),
                        "the delivery audit does not balance: messages may have been lost or duplicated"
                    );
                }
            }
        }
    }
}

/// The time of each hub's last warning.
#[derive(Default)]
struct Warnings(HashMap<HubName, Instant>);

impl Warnings {
    /// Records a warning about `hub` and returns true, in which case the caller logs it. Returns false
    /// instead if one was already recorded within the last `WARNING_INTERVAL`.
    fn try_record(&mut self, hub: &HubName) -> bool {
        self.0
            .retain(|_, warned_at| warned_at.elapsed() < WARNING_INTERVAL);
        if self.0.contains_key(hub) {
            return false;
        }
        self.0.insert(hub.clone(), Instant::now());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_hub_is_warned_about_once_an_hour() {
        let mut warnings = Warnings::default();
        let [a, b] = ["a", "b"].map(|name| HubName::new(name).unwrap());
        assert!(warnings.try_record(&a));
        sleep(WARNING_INTERVAL - CHECK_INTERVAL).await;
        assert_eq!(
            (warnings.try_record(&a), warnings.try_record(&b)),
            (false, true)
        );
        sleep(CHECK_INTERVAL).await;
        assert_eq!(
            (warnings.try_record(&a), warnings.try_record(&b)),
            (true, false)
        );
    }
}
