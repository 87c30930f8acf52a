//! Settings whose value or default depends on whether the gateway is part of a cluster.

use std::time::Duration;

use oncewire_core::log::{NodeName, NodeNameError};

use super::{Config, Store};

/// Default for [`Config::drain_seconds`] in a cluster.
const DEFAULT_DRAIN_SECONDS: u64 = 20;
/// The time that the clients of an isolated gateway (one cut off from NATS) get to resume on another gateway
/// before their sessions expire.
const FAILOVER_SECONDS: u64 = 20;
/// The minimum time before an isolated gateway closes its sockets. In less time, it cannot tell whether it is
/// cut off from NATS or NATS is only electing a stream leader.
const ISOLATION_CLOSE_SECONDS_MIN: u64 = 12;
/// Default for [`Config::hubs_max`] in a cluster. A cluster needs a limit, because each hub is a NATS stream
/// with its own leader elections, and a cluster never closes a hub.
const DEFAULT_CLUSTER_HUBS_MAX: usize = 256;

impl Config {
    /// Returns this gateway's node name, or `None` outside a cluster or if the name is invalid.
    /// [`Config::load`] refuses invalid names.
    pub fn node(&self) -> Option<NodeName> {
        if self.store != Store::Nats {
            return None;
        }
        self.resolve_node_name().ok()
    }

    /// Returns [`Config::drain_seconds`] or its default.
    pub fn drain_duration(&self) -> Duration {
        let default = if self.store == Store::Nats {
            DEFAULT_DRAIN_SECONDS
        } else {
            0
        };
        Duration::from_secs(self.drain_seconds.unwrap_or(default))
    }

    /// Returns `(start, end)` of the period in which an isolated gateway (one cut off from NATS) disconnects
    /// its clients, in seconds since it became isolated. It closes all sockets at `start`. Until `end`, it
    /// also keeps closing the sockets of clients that connect to it again.
    ///
    /// The start follows from the shortest session retention, and the end is the longest, whether they are
    /// set at the top level or for one hub.
    pub fn evacuation_seconds(&self) -> (u64, u64) {
        let mut shortest = self.session_retention_seconds;
        let mut longest = self.session_retention_seconds;
        for hub in self.hubs.values() {
            if let Some(retention) = hub.session_retention_seconds {
                shortest = shortest.min(retention);
                longest = longest.max(retention);
            }
        }
        let start = shortest.saturating_sub(FAILOVER_SECONDS);
        (start.max(ISOLATION_CLOSE_SECONDS_MIN), longest)
    }

    /// Returns [`Config::hubs_max`] or its default for a cluster.
    pub fn cluster_hubs_max(&self) -> usize {
        self.hubs_max.unwrap_or(DEFAULT_CLUSTER_HUBS_MAX)
    }

    /// Parses `node_name`, or the host name if that key is unset.
    pub(super) fn resolve_node_name(&self) -> Result<NodeName, NodeNameError> {
        match &self.node_name {
            Some(name) => NodeName::new(name),
            None => NodeName::new(&rustix::system::uname().nodename().to_string_lossy()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{NatsArgs, NodeArgs, Overrides};

    const NATS: &str =
        "store = 'nats'\nnats_urls = ['nats://n1:4222']\nallow_unchecked_sync = true\n";

    fn read(extra_keys: &str) -> Config {
        Config::from_toml(&format!("{NATS}{extra_keys}"), Overrides::default()).unwrap()
    }

    #[test]
    fn defaults_depend_on_the_store() {
        let standalone = Config::default();
        let node = read("node_name = 'gw-1'");
        assert_eq!(
            (standalone.node(), standalone.drain_duration()),
            (None, Duration::ZERO)
        );
        assert_eq!(
            (
                node.node().unwrap().as_str(),
                node.drain_duration().as_secs()
            ),
            ("gw-1", 20)
        );
        assert_eq!((node.nats_replicas, node.nats_prefix.as_str()), (3, "ow"));
    }

    #[test]
    fn an_isolated_gateway_leaves_the_clients_of_every_hub_time_to_move() {
        assert_eq!(read("").evacuation_seconds(), (40, 60));
        assert_eq!(
            read("[hubs.a]\nsession_retention_seconds = 30").evacuation_seconds(),
            (12, 60)
        );
        assert_eq!(
            read("session_retention_seconds = 35\n[hubs.a]\nsession_retention_seconds = 90")
                .evacuation_seconds(),
            (15, 90)
        );
    }

    #[test]
    fn flags_override_only_their_own_keys() {
        let urls = vec!["tls://n2:4222".to_owned()];
        let cluster = NodeArgs {
            nats: NatsArgs {
                nats_urls: urls.clone(),
                ..Default::default()
            },
            drain_seconds: Some(0),
            ..Default::default()
        };
        let text = format!("{NATS}drain_seconds = 5\nnats_prefix = 'own'");
        let config = Config::from_toml(
            &text,
            Overrides {
                cluster,
                ..Overrides::default()
            },
        )
        .unwrap();
        assert_eq!(
            (
                &config.nats_urls,
                config.drain_duration(),
                &*config.nats_prefix
            ),
            (&urls, Duration::ZERO, "own")
        );
    }
}
