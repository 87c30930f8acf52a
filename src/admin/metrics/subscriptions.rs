//! Metrics for each durable subscription. They are computed from the records in the hub's log, so all
//! gateways of a cluster report the same values, and a restart does not reset the counters.

use std::cmp::Reverse;
use std::sync::atomic::AtomicU64;

use oncewire_core::hub::SubscriptionStatus;
use oncewire_protocol::wire::HubName;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use crate::admin::backlog_fill_ratio;
use crate::engine::Engine;

/// Maximum number of subscriptions, of all hubs together, that have their own series.
const LABELLED_SUBSCRIPTIONS_MAX: usize = 1000;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    hub: String,
    subscription: String,
}

/// The subscriptions of the running hubs.
#[derive(Debug, Default)]
pub(super) struct SubscriptionMetrics {
    /// The number of subscriptions, including those that are not in `labelled`.
    total: usize,
    /// The subscriptions that get their own series, each with the name of its hub.
    labelled: Vec<(HubName, SubscriptionStatus)>,
}

impl SubscriptionMetrics {
    pub(super) async fn collect(engine: Engine) -> Self {
        let mut all = Vec::new();
        for (hub, _, statuses) in engine.subscriptions().await {
            for status in statuses {
                all.push((hub.clone(), status));
            }
        }
        Self::select(all)
    }

    /// Keeps up to `LABELLED_SUBSCRIPTIONS_MAX` subscriptions, preferring those that alerts are most likely
    /// to be about. Fill levels are compared in steps of 5%, ages in steps of ten minutes, and the sort is
    /// stable, so that small changes of a backlog do not make series come and go between scrapes.
    fn select(mut labelled: Vec<(HubName, SubscriptionStatus)>) -> Self {
        let total = labelled.len();
        labelled.sort_by_cached_key(|(_, status)| {
            let twentieths = (backlog_fill_ratio(status) * 20.0) as u64;
            Reverse((
                status.lost > 0 || status.is_stalled,
                twentieths,
                status.settings.paused,
                status.dead > 0,
                status.oldest_due_seconds / 600,
                status.counts.skipped > 0,
            ))
        });
        labelled.truncate(LABELLED_SUBSCRIPTIONS_MAX);
        Self { total, labelled }
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "subscriptions",
            "Durable subscriptions of all hubs",
            ConstGauge::new(self.total),
        );
        let registry = registry.sub_registry_with_prefix("subscription");
        let mut labelled = Vec::new();
        for (hub, status) in &self.labelled {
            let labels = Labels {
                hub: hub.to_string(),
                subscription: status.name.to_string(),
            };
            labelled.push((labels, status));
        }
        Self::register_gauges(registry, &labelled);
        Self::register_counters(registry, &labelled);
    }

    fn register_gauges(registry: &mut Registry, labelled: &[(Labels, &SubscriptionStatus)]) {
        let mut gauge = |name: &str, help: &str, value: fn(&SubscriptionStatus) -> f64| {
            let family = Family::<Labels, Gauge<f64, AtomicU64>>::default();
            for (labels, status) in labelled {
                family.get_or_create(labels).set(value(status));
            }
            registry.register(name, help, family);
        };
        gauge(
            "waiting_messages",
            "Messages that have not been delivered yet",
            |status| status.waiting as f64,
        );
        gauge(
            "oldest_waiting_seconds",
            "Age of the oldest message that has not been delivered yet, or 0",
            |status| status.oldest_waiting_seconds as f64,
        );
        gauge(
            "due_retries",
            "Retries and released messages that are due, and have not been delivered again yet",
            |status| status.due_retries as f64,
        );
        gauge(
            "oldest_due_seconds",
            "Longest time for which a message has been due for its first or next attempt, or 0",
            |status| status.oldest_due_seconds as f64,
        );
        gauge(
            "delay_seconds",
            "Time from a message's publish until it is due",
            |status| status.settings.delay_seconds.into(),
        );
        gauge("paused", "1 while the subscription is paused", |status| {
            f64::from(status.settings.paused)
        });
        gauge(
            "held_messages",
            "Waiting messages that are set aside, because their groups were busy",
            |status| status.held as f64,
        );
        gauge(
            "outstanding_messages",
            "Messages that are leased, or wait for their next attempt",
            |status| status.outstanding() as f64,
        );
        gauge(
            "leased_messages",
            "Messages that a worker has a lease on",
            |status| status.leased as f64,
        );
        gauge("dead_messages", "Dead letters that are kept", |status| {
            status.dead as f64
        });
        gauge(
            "lost_messages",
            "Messages that are known to be missing or damaged in the store",
            |status| status.lost as f64,
        );
        gauge(
            "stalled",
            "1 if no further message is started, because too many are held, delayed or dead",
            |status| f64::from(status.is_stalled),
        );
        gauge(
            "workers",
            "Subscribed sessions and waiting pulls",
            |status| status.workers as f64,
        );
        gauge(
            "backlog_bytes",
            "Size of the messages that the subscription keeps, including dead letters",
            |status| status.backlog_bytes as f64,
        );
        let help = "Backlog as a share of its byte limit. At 1, publishes to the subscription's groups are refused";
        gauge("backlog_fill_ratio", help, backlog_fill_ratio);
    }

    fn register_counters(registry: &mut Registry, labelled: &[(Labels, &SubscriptionStatus)]) {
        let mut counter = |name: &str, help: &str, value: fn(&SubscriptionStatus) -> u64| {
            let family = Family::<Labels, Counter>::default();
            for (labels, status) in labelled {
                family.get_or_create(labels).inc_by(value(status));
            }
            registry.register(name, help, family);
        };
        counter("completed", "Messages that a worker completed", |status| {
            status.counts.completed
        });
        counter(
            "redelivered",
            "Attempts after a message's first",
            |status| status.counts.redelivered,
        );
        counter("released", "Leases that a worker released", |status| {
            status.counts.released
        });
        counter("leases_expired", "Leases that ran out", |status| {
            status.counts.expired_leases
        });
        counter(
            "dead_lettered",
            "Messages that became dead letters",
            |status| status.counts.dead_lettered,
        );
        counter(
            "skipped",
            "Messages that were purged, given up as lost, or dead for longer than the retention",
            |status| status.counts.skipped,
        );
    }
}

#[cfg(test)]
mod tests {
    use oncewire_core::log::{LogEpoch, Offset, Position, SubscriptionSettings};
    use oncewire_protocol::wire::SubscriptionName;
    use prometheus_client::encoding::text::encode;

    use super::*;

    #[test]
    fn subscriptions_in_trouble_keep_their_series_when_there_are_too_many() {
        let status = |number: usize| SubscriptionStatus {
            name: SubscriptionName::new(&format!("s{number}")).unwrap(),
            settings: SubscriptionSettings {
                backlog_bytes_max: 1000,
                ..SubscriptionSettings::default()
            },
            created: Offset(1),
            position: Position::new(LogEpoch(1), Offset(1)),
            waiting: 0,
            held: 0,
            oldest_waiting: None,
            oldest_waiting_seconds: 0,
            leased: 0,
            delayed: 0,
            due_retries: 0,
            oldest_due_seconds: 0,
            dead: 0,
            lost: 0,
            is_stalled: false,
            blocking_group: None,
            workers: 0,
            counts: Default::default(),
            backlog_bytes: number as u64 % 50,
        };
        let hub = HubName::new("shop").unwrap();
        let mut all: Vec<_> = (0..1007)
            .map(|number| (hub.clone(), status(number)))
            .collect();
        all[1001].1.dead = 2;
        all[1002].1.counts.skipped = 3;
        all[1003].1.backlog_bytes = 60;
        all[1004].1.lost = 4;
        all[1005].1.is_stalled = true;
        all[1006].1.oldest_due_seconds = 600;
        let mut registry = Registry::default();
        let mut text = String::new();
        SubscriptionMetrics::select(all).register(&mut registry);
        encode(&mut text, &registry).unwrap();
        for line in [
            "subscriptions 1007",
            r#"subscription_workers{hub="shop",subscription="s0"} 0.0"#,
            r#"subscription_dead_messages{hub="shop",subscription="s1001"} 2.0"#,
            r#"subscription_skipped_total{hub="shop",subscription="s1002"} 3"#,
            r#"subscription_backlog_fill_ratio{hub="shop",subscription="s1003"} 0.06"#,
            r#"subscription_lost_messages{hub="shop",subscription="s1004"} 4.0"#,
            r#"subscription_stalled{hub="shop",subscription="s1005"} 1.0"#,
            r#"subscription_workers{hub="shop",subscription="s1006"} 0.0"#,
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line}");
        }
        assert_eq!(
            text.matches("subscription_workers{").count(),
            LABELLED_SUBSCRIPTIONS_MAX
        );
    }
}
