//! The settings that earlier builds had, and what replaces them.

use super::unknown_key::VARIABLE_PREFIX;

/// The removed keys, grouped by the advice that their error gives.
const REMOVED_KEYS: &[(&[&str], &str)] = &[
    (
        &["websocket_message_bytes_max", "http_body_bytes_max"],
        "use message_bytes_max, which limits both WebSocket messages and HTTP bodies",
    ),
    (
        &["handshake_timeout_seconds", "http_write_timeout_seconds"],
        "request_timeout_seconds sets this timeout too",
    ),
    (
        &["handshakes_pending_max", "requests_max"],
        "this limit is twice http_connections_max",
    ),
    (
        &["connections_max"],
        "use sessions_max, or the limit on open files (ulimit -n)",
    ),
    (
        &["idempotency_window_seconds"],
        "message_id_window_seconds raises this window too, which is at least 300 seconds",
    ),
    (
        &["idempotency_requests_max"],
        "message_id_messages_max raises this limit too, which is at least 100,000",
    ),
    (
        &["rates"],
        "use messages_per_second and bytes_per_second, at the top level or under [hubs.\"name\"]",
    ),
    (
        &[
            "session_messages_per_second",
            "user_messages_per_second",
            "session_joins_per_second",
            "user_joins_per_second",
        ],
        "use messages_per_second",
    ),
    (
        &["session_bytes_per_second", "user_bytes_per_second"],
        "use bytes_per_second",
    ),
    (
        &["retry_after_seconds"],
        "an event is retried after 1, 3 and 5 seconds, or sooner if timeout_seconds is below 100",
    ),
    (
        &["isolation_close_seconds"],
        "it is 20 seconds less than the shortest session_retention_seconds, and at least 12",
    ),
    (&["allow_single_replica"], "nats_replicas = 1 is enough"),
    (&["discovery_url"], "use jwks_url"),
    (&["rights_prefix", "roles_prefix"], "use permission_prefix"),
    (
        &["tls_ca"],
        "add the authority to those of the system, or name a file of authorities in the variable SSL_CERT_FILE",
    ),
    (&["default_listen"], "use listen"),
    (&["demo"], "use oncewire serve --demo"),
    (
        &["traces_url"],
        "use the variable OTEL_EXPORTER_OTLP_ENDPOINT",
    ),
    (
        &["traces_authorization"],
        "use the variable OTEL_EXPORTER_OTLP_HEADERS",
    ),
    (
        &["traces_sample_one_in"],
        "use the variables OTEL_TRACES_SAMPLER and OTEL_TRACES_SAMPLER_ARG",
    ),
    (
        &["traces_tls_ca"],
        "use the variable OTEL_EXPORTER_OTLP_CERTIFICATE",
    ),
    (
        &["feature_level_max"],
        "there are no feature levels, and all features are always on",
    ),
    (
        &["hub_shards"],
        "each hub is one state machine, and its sockets use all cores",
    ),
    (&["ack_window_ids"], "it is fixed at 10,000 ids"),
    (&["burst_seconds"], "it is fixed at 5 seconds"),
    (&["groups_per_session_max"], "it is fixed at 10,000 groups"),
    (
        &[
            "header_read_timeout_seconds",
            "session_retention_after_close_seconds",
        ],
        "it is fixed at 10 seconds",
    ),
    (
        &["http_keep_alive_seconds"],
        "it is fixed at 75 seconds, and at 620 if trusted_proxies is set",
    ),
    (&["keys_cooldown_seconds"], "it is fixed at 30 seconds"),
    (&["keys_refresh_seconds"], "it is fixed at 300 seconds"),
    (&["pending_reply_bytes_max"], "it is fixed at 64 KiB"),
    (&["pending_request_bytes_max"], "it is fixed at 4 MiB"),
    (&["pending_requests_max"], "it is fixed at 1,024 requests"),
    (
        &["websocket_read_buffer_bytes"],
        "it is fixed at 512 bytes, and the buffer grows as needed",
    ),
];

/// Returns what replaces a removed setting, or `None` if `name` is not one. `name` is a key such as
/// `hub_shards`, a flag such as `--hub-shards`, or a variable such as `ONCEWIRE_HUB_SHARDS`.
///
/// Ask only about names that are unknown where they were used: `demo` is no longer a key, but `--demo` is a
/// flag of `serve`.
pub fn removal_advice(name: &str) -> Option<&'static str> {
    let key = if let Some(flag) = name.strip_prefix("--") {
        flag.replace('-', "_")
    } else if let Some(variable) = name.strip_prefix(VARIABLE_PREFIX) {
        variable.to_ascii_lowercase()
    } else {
        name.to_owned()
    };
    for (keys, advice) in REMOVED_KEYS {
        if keys.contains(&key.as_str()) {
            return Some(advice);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, Overrides};

    fn removed_keys() -> impl Iterator<Item = (&'static str, &'static str)> {
        REMOVED_KEYS
            .iter()
            .flat_map(|(keys, advice)| keys.iter().map(move |key| (*key, *advice)))
    }

    #[test]
    fn a_removed_key_is_refused_with_its_advice_in_every_section() {
        for (key, advice) in removed_keys() {
            for section in [
                "",
                "[hubs.chat]",
                "[[hubs.chat.event_handlers]]",
                "[[oidc]]",
            ] {
                let text = format!("{section}\n{key} = 1");
                let error = Config::from_toml(&text, Overrides::default()).unwrap_err();
                let message = error.to_string();
                let expected = format!("{key} was removed: {advice}");
                assert!(message.contains("line 2"), "{message}");
                assert!(message.ends_with(&expected), "{message}");
            }
        }
    }

    #[test]
    fn flags_and_variables_get_the_same_advice() {
        for (key, advice) in removed_keys() {
            let flag = format!("--{}", key.replace('_', "-"));
            let variable = format!("ONCEWIRE_{}", key.to_ascii_uppercase());
            assert_eq!(removal_advice(&flag), Some(advice));
            assert_eq!(removal_advice(&variable), Some(advice));
        }
        assert_eq!(removal_advice("HUB_SHARDS"), None);
    }

    #[test]
    fn the_changelog_names_every_removed_key() {
        let changelog = include_str!("../../../docs/changelog.md");
        for (key, _) in removed_keys() {
            assert!(changelog.contains(&format!("`{key}`")), "{key}");
        }
    }
}
