//! Logs warnings about subscriptions that skip messages, or whose backlog nears its limit.

use std::collections::HashMap;
use std::time::Duration;

use oncewire_protocol::hub::SubscriptionStatus;
use oncewire_protocol::log::{BacklogPolicy, Offset};
use oncewire_protocol::wire::HubName;
use tokio::time::sleep;

use super::Engine;

/// The pause between two checks of all subscriptions.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Identifies a subscription by its hub and the offset of its creation.
type SubscriptionKey = (HubName, Offset);

/// A subscription's values at one check. A warning is logged when one of them rises.
#[derive(Debug, Clone, Copy, Default)]
struct Observed {
    /// The total number of messages that the subscription has dropped: dead letters for which no dead-letter
    /// group stores a copy, and messages beyond its backlog limit.
    skipped: u64,
    /// The backlog's peak size, in whole quarters of its byte limit. The peak is reset to 0 once the backlog
    /// falls below an eighth of the limit.
    backlog_quarters: u64,
}

impl Observed {
    /// Returns the values for a new check, given those of the previous check in `self`.
    fn next(self, skipped: u64, backlog_bytes: u64, backlog_bytes_max: u64) -> Self {
        let eighths = (backlog_bytes.saturating_mul(8) / backlog_bytes_max.max(1)).min(8);
        // Keep the peak, so that a backlog that moves back and forth across a threshold causes only one
        // warning.
        let backlog_quarters = if eighths == 0 {
            0
        } else {
            self.backlog_quarters.max(eighths / 2)
        };
        Self {
            skipped,
            backlog_quarters,
        }
    }
}

impl Engine {
    /// Checks the subscriptions of the running hubs twice a minute, and warns about those that have skipped
    /// messages or whose backlog has grown to a further quarter of its limit. Never returns.
    pub async fn run_subscription_warnings(self) {
        let mut observed = HashMap::<SubscriptionKey, Observed>::new();
        loop {
            sleep(CHECK_INTERVAL).await;
            let previous = std::mem::take(&mut observed);
            for (hub, _, subscriptions) in self.subscriptions().await {
                for status in subscriptions {
                    let key = (hub.clone(), status.created);
                    let before = previous.get(&key).copied().unwrap_or_default();
                    observed.insert(key, check(&hub, &status, before));
                }
            }
        }
    }
}

/// Logs a warning for each of the subscription's `Observed` values that has risen since `before`, and returns
/// the new values.
fn check(hub: &HubName, status: &SubscriptionStatus, before: Observed) -> Observed {
    let SubscriptionStatus {
        name,
        settings,
        counts,
        backlog_bytes,
        waiting,
        workers,
        ..
    } = status;
    let now = before.next(counts.skipped, *backlog_bytes, settings.backlog_bytes_max);
    if now.skipped > before.skipped {
        tracing::warn!(
            %hub,
            subscription = %name,
            skipped_total = now.skipped,
            "a subscription has skipped messages: no dead-letter group stores them, or its backlog was full"
        );
    }
    if now.backlog_quarters > before.backlog_quarters {
        let effect = match settings.on_backlog_full {
            BacklogPolicy::Refuse => "the hub refuses all publishes",
            BacklogPolicy::Skip => "it skips messages",
        };
        tracing::warn!(
            %hub,
            subscription = %name,
            backlog_bytes,
            backlog_bytes_max = settings.backlog_bytes_max,
            waiting,
            workers,
            "a subscription is falling behind, and at its backlog limit {effect}: start its workers, or delete it"
        );
    }
    now
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_warns_once_at_each_quarter_and_again_after_it_was_nearly_empty() {
        let mut observed = Observed::default();
        let mut warns = |percent: &u64| {
            let before = observed;
            observed = before.next(0, *percent, 100);
            observed.backlog_quarters > before.backlog_quarters
        };
        let backlogs = [24, 25, 24, 26, 50, 13, 51, 99, 100, 200, 12, 30];
        assert_eq!(
            Vec::from_iter(backlogs.into_iter().filter(&mut warns)),
            [25, 50, 99, 100, 30]
        );
    }
}
