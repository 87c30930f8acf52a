//! The top-level keys, grouped by what a user wants to do. The reference and the sample file follow this
//! order.

use serde::Serialize;

/// A heading of the reference, and the top-level keys under it.
#[derive(Serialize)]
pub(in crate::config) struct Task {
    pub title: &'static str,
    pub keys: &'static [&'static str],
}

/// Each top-level key is in exactly one task. The short sample has the keys of the first.
pub(in crate::config) const TASKS: &[Task] = &[
    Task {
        title: "What most deployments set",
        keys: &[
            "access_key",
            "listen",
            "public_urls",
            "allowed_origins",
            "tls_cert",
            "tls_key",
            "data_dir",
            "session_retention_seconds",
            "admin_listen",
            "log",
        ],
    },
    Task {
        title: "Serve HTTPS",
        keys: &[
            "tls_listen",
            "tls_self_signed",
            "tls_client_certificates",
            "tls_client_ca",
        ],
    },
    Task {
        title: "Save traffic",
        keys: &["compression", "deltas"],
    },
    Task {
        title: "Run behind a proxy",
        keys: &[
            "trusted_proxies",
            "client_address_from",
            "websocket_ping_seconds",
            "drain_delay_seconds",
            "drain_seconds",
        ],
    },
    Task {
        title: "Authenticate clients and servers",
        keys: &[
            "secondary_access_key",
            "local_auth",
            "end_session_on_token_expiry",
            "reconnection_secret",
            "oidc",
        ],
    },
    Task {
        title: "Configure event handlers, presence and single hubs",
        keys: &["event_handlers", "presence", "hubs"],
    },
    Task {
        title: "Publish exactly once",
        keys: &[
            "retry_guard_seconds",
            "message_ids",
            "message_id_window_seconds",
            "message_id_messages_max",
            "idempotency",
        ],
    },
    Task {
        title: "Keep earlier messages",
        keys: &[
            "history_bytes_max",
            "log_retention_seconds",
            "log_retention_bytes_max",
            "history",
        ],
    },
    Task {
        title: "Limit a client",
        keys: &[
            "message_bytes_max",
            "messages_per_second",
            "bytes_per_second",
            "outbox_messages_max",
            "outbox_bytes_max",
            "sessions_per_user_max",
            "connections_per_address_max",
            "request_timeout_seconds",
        ],
    },
    Task {
        title: "Limit the gateway",
        keys: &[
            "message_memory_bytes_max",
            "sessions_max",
            "hubs_max",
            "sockets_max",
            "http_connections_max",
            "connect_calls_max",
        ],
    },
    Task {
        title: "Choose the storage",
        keys: &["store", "durability"],
    },
    Task {
        title: "Run a cluster",
        keys: &[
            "nats_urls",
            "nats_monitor_urls",
            "allow_unchecked_sync",
            "nats_credentials",
            "nats_user",
            "nats_password",
            "nats_tls_ca",
            "nats_tls_cert",
            "nats_tls_key",
            "nats_replicas",
            "nats_prefix",
            "node_name",
            "hub_log_bytes_max",
            "gateway_sets",
        ],
    },
    Task {
        title: "Monitor and administer",
        keys: &["admin_key", "metrics"],
    },
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn each_top_level_key_is_in_exactly_one_task() {
        let mut listed: Vec<_> = TASKS.iter().flat_map(|task| task.keys).copied().collect();
        listed.sort_unstable();
        let properties = Config::schema()["properties"].as_object().unwrap();
        let declared: Vec<_> = properties.keys().collect();
        assert_eq!(declared, listed);
    }
}
