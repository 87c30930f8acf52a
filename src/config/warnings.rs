//! Warnings about settings that are valid but deserve the operator's attention. They never contain a secret.

use std::net::SocketAddr;

use oncewire_core::hub::MESSAGE_ID_BYTES;
use oncewire_core::log::MessageIdRules;
use oncewire_core::session::MemoryBudget;

use super::keys::hub_key;
use super::{
    ClientCertificates, Config, Durability, EventHandler, Oidc, Store, SystemEvent, TokenUse,
    UserEventPattern,
};

/// The time for which the official clients try to resume a session.
const CLIENT_RESUME_SECONDS: u64 = 30;

/// A setting that is valid but questionable. Each message names the configuration key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigWarning {
    /// `tls_listen` is set, but TLS is off because no certificate is configured.
    #[error(
        "tls_listen is set, but https is off: it needs tls_cert and tls_key, or tls_self_signed (--tls-cert and \
         --tls-key, or --tls-self-signed)"
    )]
    HttpsWithoutCertificate,
    /// Client certificates are required, but the plain HTTP listener is on too, where clients need none.
    #[error(
        "tls_client_certificates is \"required\", but listen serves plain http, where no client needs a certificate"
    )]
    ClientCertificateBypass,
    /// `trusted_proxies` contains every address, so any client can pose as a proxy and report a false client
    /// address.
    #[error(
        "trusted_proxies contains every address, so any client can claim any address: list only your proxies"
    )]
    AllProxiesTrusted,
    /// An OpenID Connect provider's client tokens are valid for any hub name. So any of its users can create
    /// a hub by connecting with a new name. This is reported only in a cluster, which never removes a hub.
    #[error(
        "oidc lets every user create hubs, and a cluster never removes them: set hubs or hubs_claim in the [[oidc]] section"
    )]
    UsersCreateHubs,
    /// Session retention is below the 30 seconds for which the official clients try to resume.
    #[error(
        "{key} is below 30: a client that is still trying to resume may find that its session has expired"
    )]
    ShortRetention {
        /// The path of the configuration key.
        key: String,
    },
    /// `nats_replicas` is 1.
    #[error(
        "with nats_replicas = 1 the loss of one NATS server loses acknowledged messages: use 3"
    )]
    SingleReplica,
    /// `message_id_messages_max` lets the hubs remember more message ids than fit in the memory allowed for
    /// them.
    #[error(
        "message_id_messages_max allows {needed_bytes} bytes of ids in all hubs, but new ids are refused at \
         {bytes_max}: lower it, or raise message_memory_bytes_max"
    )]
    MessageIdMemory {
        /// The memory that the ids need if each hub with a raised limit reaches it, in bytes. All hubs that
        /// use the top-level settings are counted as a single hub, because it is unknown how many of them
        /// will be created.
        needed_bytes: usize,
        /// The memory that ids may use, in bytes.
        bytes_max: usize,
    },
    /// The demo page is on, and gives access tokens to anyone who can reach it.
    #[error(
        "demo is on: anyone who can reach this gateway gets access tokens for the demo's hubs, and can disrupt their sockets"
    )]
    DemoEnabled,
    /// `durability` is `sync` or `os`, which has no effect with the memory store.
    #[error("{key} has no effect with the memory store: all data is lost on restart")]
    DurabilityIgnored {
        /// The path of the configuration key.
        key: String,
    },
    /// `abuse_protection` is off for an event handler, so events are sent without first asking the handler if
    /// it accepts them.
    #[error("{key} is off: events are sent without checking that the server accepts them")]
    NoAbuseProtection {
        /// The path of the configuration key.
        key: String,
    },
    /// An event handler's bearer token is sent unencrypted to another machine.
    #[error(
        "{key} is sent over plain http to another machine: anyone who intercepts it can use it"
    )]
    UnencryptedToken {
        /// The path of the configuration key.
        key: String,
    },
    /// An event handler receives no events: it matches none, or earlier handlers take them all.
    #[error("{key} receives no events: it matches none, or earlier handlers match them first")]
    UnusedEventHandler {
        /// The path of the handler's section, such as `hubs."chat".event_handlers[0]`.
        key: String,
    },
}

impl Config {
    /// Returns warnings about settings that are valid but deserve the operator's attention.
    pub fn warnings(&self) -> Vec<ConfigWarning> {
        let mut warnings = Vec::new();
        if self.demo {
            warnings.push(ConfigWarning::DemoEnabled);
        }
        if self.has_unused_tls_listen() {
            warnings.push(ConfigWarning::HttpsWithoutCertificate);
        }
        let requires_certificates = self.tls_client_certificates == ClientCertificates::Required;
        if requires_certificates && self.http_address().is_some() {
            warnings.push(ConfigWarning::ClientCertificateBypass);
        }
        if self
            .trusted_proxies
            .iter()
            .any(|range| range.contains_all())
        {
            warnings.push(ConfigWarning::AllProxiesTrusted);
        }
        if self.store == Store::Nats && self.nats_replicas == 1 {
            warnings.push(ConfigWarning::SingleReplica);
        }
        if self.store == Store::Nats && self.oidc.iter().any(lets_users_create_hubs) {
            warnings.push(ConfigWarning::UsersCreateHubs);
        }
        let retention = Some(self.session_retention_seconds);
        warnings.extend(self.section_warnings("", retention, self.durability));
        for (name, hub) in &self.hubs {
            let prefix = hub_key(name, "");
            let retention = hub.session_retention_seconds;
            warnings.extend(self.section_warnings(&prefix, retention, hub.durability));
        }
        warnings.extend(handler_warnings("", &self.event_handlers));
        for (name, hub) in &self.hubs {
            let handlers = hub.event_handlers.as_deref().unwrap_or_default();
            warnings.extend(handler_warnings(&hub_key(name, ""), handlers));
        }
        warnings.extend(self.message_id_memory_warning());
        warnings
    }

    /// Returns the warnings for the top level of the file, or for one hub's section. `prefix` is the start of
    /// its keys' paths. An argument is `None` if the section does not set that key.
    fn section_warnings(
        &self,
        prefix: &str,
        retention_seconds: Option<u64>,
        durability: Option<Durability>,
    ) -> Vec<ConfigWarning> {
        let mut warnings = Vec::new();
        if retention_seconds.is_some_and(|seconds| seconds < CLIENT_RESUME_SECONDS) {
            warnings.push(ConfigWarning::ShortRetention {
                key: format!("{prefix}session_retention_seconds"),
            });
        }
        let is_durable = matches!(durability, Some(Durability::Sync | Durability::Os));
        if self.store == Store::Memory && is_durable {
            warnings.push(ConfigWarning::DurabilityIgnored {
                key: format!("{prefix}durability"),
            });
        }
        warnings
    }

    /// Returns a warning if the hubs may remember more message ids than fit in the memory allowed for them.
    /// Only raised limits count, because every hub has the default limit, whether or not it uses ids.
    fn message_id_memory_warning(&self) -> Option<ConfigWarning> {
        let mut id_count: usize = 0;
        for (_, rules) in self.distinct_rules() {
            if let Some(ids) = rules.message_ids
                && ids.messages_max > MessageIdRules::default().messages_max
            {
                id_count += ids.messages_max as usize;
            }
        }
        let needed_bytes = id_count.saturating_mul(MESSAGE_ID_BYTES);
        let budget =
            MemoryBudget::new(usize::try_from(self.message_memory_bytes_max).unwrap_or(usize::MAX));
        let bytes_max = budget.hub_state().capacity();
        (needed_bytes > bytes_max).then_some(ConfigWarning::MessageIdMemory {
            needed_bytes,
            bytes_max,
        })
    }

    /// Returns true if the operator has set `tls_listen` although TLS is off.
    fn has_unused_tls_listen(&self) -> bool {
        let default_address = Self::default().tls_listen;
        // Oncewire's container image replaces the default of `tls_listen`. It keeps the default port, but
        // uses the same IP address as `default_listen`, the default address for plain HTTP. The operator did
        // not choose that value, so it gets no warning.
        let container_address = SocketAddr::new(self.default_listen.ip(), default_address.port());
        ![default_address, container_address].contains(&self.tls_listen) && !self.is_tls_on()
    }
}

/// Returns true if the provider's client tokens are valid for any hub name.
fn lets_users_create_hubs(provider: &Oidc) -> bool {
    let allows_all_hubs =
        provider.hubs_claim.is_none() && provider.hubs.iter().any(|hub| hub == "*");
    allows_all_hubs && provider.r#for.contains(&TokenUse::Clients)
}

/// Returns the warnings for one list of handlers. `prefix` is the start of its keys' paths.
fn handler_warnings(prefix: &str, handlers: &[EventHandler]) -> Vec<ConfigWarning> {
    let mut warnings = Vec::new();
    for (index, handler) in handlers.iter().enumerate() {
        let key = format!("{prefix}event_handlers[{index}]");
        if !handler.abuse_protection {
            warnings.push(ConfigWarning::NoAbuseProtection {
                key: format!("{key}.abuse_protection"),
            });
        }
        if handler.bearer_token.is_some() && handler.url_template.is_unencrypted_remote() {
            warnings.push(ConfigWarning::UnencryptedToken {
                key: format!("{key}.bearer_token"),
            });
        }
        if !receives_any_event(handler, &handlers[..index]) {
            warnings.push(ConfigWarning::UnusedEventHandler { key });
        }
    }
    warnings
}

/// Returns true if `handler` matches an event that no handler in `earlier_handlers` matches.
fn receives_any_event(handler: &EventHandler, earlier_handlers: &[EventHandler]) -> bool {
    let receives_system_event = |event: &SystemEvent| {
        !earlier_handlers
            .iter()
            .any(|other| other.system_events.contains(event))
    };
    let patterns = || {
        earlier_handlers
            .iter()
            .filter_map(|other| other.user_event_pattern.as_ref())
    };
    let receives_user_event = match &handler.user_event_pattern {
        None => false,
        Some(UserEventPattern::All) => !patterns().any(|pattern| *pattern == UserEventPattern::All),
        Some(UserEventPattern::Names(names)) => names
            .iter()
            .any(|name| !patterns().any(|pattern| pattern.matches(name))),
    };
    let receives_presence_event = |event| {
        let covers_groups =
            |groups: &str| groups == "**" || groups == handler.group_presence_groups;
        let mut others = earlier_handlers
            .iter()
            .filter(|other| covers_groups(&other.group_presence_groups));
        !others.any(|other| other.group_presence_events.contains(event))
    };
    receives_user_event
        || handler.system_events.iter().any(receives_system_event)
        || handler
            .group_presence_events
            .iter()
            .any(receives_presence_event)
}
