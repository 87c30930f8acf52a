//! Logs warnings about subscriptions that need an operator.

use std::collections::HashMap;
use std::time::Duration;

use oncewire_core::hub::SubscriptionStatus;
use oncewire_protocol::wire::{GroupName, HubName};
use tokio::time::sleep;

use super::Engine;

/// The pause between two checks of all subscriptions.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// A subscription's values at one check.
#[derive(Debug, Clone, Copy, Default)]
struct Observed {
    skipped: u64,
    lost: u64,
    is_stalled: bool,
    is_nearly_full: bool,
}

impl Engine {
    /// Checks the subscriptions of the running hubs twice a minute, and warns about those that have dropped
    /// or lost messages, have stalled, or are nearly full. Never returns.
    pub async fn run_subscription_warnings(self) {
        let mut observed = HashMap::new();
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

/// Logs a warning for each of the subscription's values that has risen since `before`, and returns the new
/// values.
fn check(hub: &HubName, status: &SubscriptionStatus, before: Observed) -> Observed {
    let subscription = &status.name;
    let backlog_bytes = status.backlog_bytes;
    let backlog_bytes_max = status.settings.backlog_bytes_max;
    let now = Observed {
        skipped: status.counts.skipped,
        lost: status.lost,
        is_stalled: status.is_stalled,
        is_nearly_full: is_nearly_full(backlog_bytes, backlog_bytes_max, before.is_nearly_full),
    };
    if now.skipped > before.skipped {
        tracing::warn!(
            %hub, %subscription, skipped_total = now.skipped,
            "a subscription has dropped messages: unless they were purged, they were dead for retentionSeconds, \
             so replay dead letters sooner"
        );
    }
    if now.lost > before.lost {
        tracing::warn!(
            %hub, %subscription, lost = now.lost,
            "messages of a subscription are missing from the store, or damaged: put the store's files back, or \
             give the messages up with `oncewire subscription purge --state lost`"
        );
    }
    if now.is_stalled && !before.is_stalled {
        let blocking_group = status.blocking_group.as_ref().map(GroupName::as_str);
        tracing::warn!(
            %hub, %subscription, held = status.held, delayed = status.delayed, dead = status.dead, blocking_group,
            "a subscription starts no further message, because too many are held, delayed or dead: repair its \
             workers, and replay or purge its dead letters, or purge its blocking group"
        );
    }
    if now.is_nearly_full && !before.is_nearly_full {
        tracing::warn!(
            %hub, %subscription, backlog_bytes, backlog_bytes_max, workers = status.workers,
            "a subscription is nearly full, and will refuse publishes to its groups: start more workers, purge \
             its dead letters, or raise backlogBytesMax"
        );
    }
    now
}

/// Returns true from three quarters of the limit on, and then until the backlog is below half. So a backlog
/// that moves back and forth across one threshold causes only one warning.
fn is_nearly_full(bytes: u64, bytes_max: u64, was_nearly_full: bool) -> bool {
    let quarters = bytes.saturating_mul(4) / bytes_max.max(1);
    quarters >= 3 || (was_nearly_full && quarters >= 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_warns_at_three_quarters_and_again_after_it_was_below_half() {
        let mut was_nearly_full = false;
        let mut warnings = Vec::new();
        for percent in [74, 75, 50, 76, 200, 49, 74, 77] {
            let is_now = is_nearly_full(percent, 100, was_nearly_full);
            if is_now && !was_nearly_full {
                warnings.push(percent);
            }
            was_nearly_full = is_now;
        }
        assert_eq!(warnings, [75, 77]);
    }
}
