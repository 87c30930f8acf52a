//! The settings of the NATS store, and the stream and subject names derived from them.

use std::path::PathBuf;
use std::time::Duration;

use async_nats::ServerAddr;
use oncewire_protocol::wire::HubName;
use url::{Position, Url};

use super::client::tls;
use crate::config::Secret;
use crate::store::StoreError;

/// The number of bytes by which a log record may be larger than the published message that it contains.
pub const RECORD_OVERHEAD_BYTES: usize = 64 << 10;
/// The punctuation characters allowed in hub names, each with its replacement in subjects and stream names.
/// Each replacement is one character, so that the longest hub name still fits in a stream name.
const PUNCTUATION: [(char, char); 5] = [('.', '-'), ('`', '~'), (',', '+'), ('[', '('), (']', ')')];

/// The settings of the NATS store. The type has no `Debug`, because it holds a password.
#[derive(Clone)]
pub struct NatsSettings {
    /// The URLs of the servers. Other servers that they advertise are ignored.
    pub urls: Vec<String>,
    /// A NATS credentials file, with a user's JWT and private key (seed).
    pub credentials: Option<PathBuf>,
    /// A user name and password.
    pub user_and_password: Option<(String, Secret)>,
    /// A PEM file of trusted certificate authorities. Setting it makes TLS mandatory.
    pub tls_ca: Option<PathBuf>,
    /// The PEM files of a client certificate and its key. Setting them makes TLS mandatory.
    pub tls_cert_and_key: Option<(PathBuf, PathBuf)>,
    /// The number of replicas of each stream.
    pub replicas: u8,
    /// The prefix of all subjects and, in upper case, of all stream names.
    pub prefix: String,
    /// The sets of gateways that divide the hubs among them, or empty if the hubs are not divided.
    pub gateway_sets: Vec<crate::config::GatewaySet>,
    /// The URLs of the servers' monitoring ports, used to check their free storage and that they sync every
    /// write.
    pub monitor_urls: Vec<String>,
    /// The size in bytes at which a hub's log refuses ordinary records, such as publishes, until it is
    /// trimmed.
    pub hub_log_bytes_max: u64,
    /// The largest message that a client or the application may send, in bytes.
    pub message_bytes_max: usize,
    /// The maximum number of hubs in the cluster. Gateways that create hubs concurrently can exceed it by one
    /// each.
    pub hubs_max: usize,
}

impl NatsSettings {
    pub(super) fn requires_tls(&self) -> bool {
        let is_tls = |url: &String| Url::parse(url).is_ok_and(|url| url.scheme() == "tls");
        self.tls_ca.is_some() || self.tls_cert_and_key.is_some() || self.urls.iter().any(is_tls)
    }

    /// Checks that the TLS files can be used.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid. The error names the setting and the file.
    pub fn check_tls_files(&self) -> Result<(), StoreError> {
        if self.requires_tls() {
            tls::read_authorities(self.tls_ca.as_deref())?;
        }
        if let Some((certificate, key)) = &self.tls_cert_and_key {
            tls::read_certificate(certificate, key)?;
        }
        Ok(())
    }

    /// Returns the valid ones among `urls`.
    pub(super) fn servers(&self) -> Vec<ServerAddr> {
        Vec::from_iter(self.urls.iter().filter_map(|url| url.parse().ok()))
    }

    /// Returns the URL if there is only one. It may stand for several servers, through DNS or a load balancer.
    pub(super) fn only_server(&self) -> Option<ServerAddr> {
        match self.urls.as_slice() {
            [url] => url.parse().ok(),
            _ => None,
        }
    }

    /// Returns the servers' URLs, without credentials, as one string for an error message.
    pub(super) fn server_names(&self) -> String {
        Vec::from_iter(self.urls.iter().map(|url| server_name(url))).join(", ")
    }

    /// Returns the smallest message size limit of NATS (`max_payload`) that allows every record, in bytes.
    pub(super) fn max_payload_min(&self) -> usize {
        self.message_bytes_max + RECORD_OVERHEAD_BYTES
    }

    /// Returns the subject `<prefix>.<suffix>`.
    pub(super) fn subject(&self, suffix: &str) -> String {
        format!("{}.{suffix}", self.prefix)
    }

    /// Returns the stream name `<PREFIX>_<suffix>`.
    pub(super) fn stream(&self, suffix: &str) -> String {
        format!("{}_{suffix}", self.prefix.to_ascii_uppercase())
    }

    pub(super) fn page_stream(&self) -> String {
        self.stream("PAGES")
    }

    pub(super) fn checkpoint_stream(&self) -> String {
        self.stream("CHECKPOINTS")
    }

    pub(super) fn hub_stream(&self, hub: &HubName) -> String {
        hub_stream_of(&self.prefix, hub)
    }

    /// Returns the [`set_subject`] of each other set in `gateway_sets`.
    pub(super) fn set_subjects(&self) -> impl Iterator<Item = String> {
        let other_sets = self
            .gateway_sets
            .iter()
            .filter(|set| set.nats_prefix != self.prefix);
        other_sets.map(|set| set_subject(&self.prefix, &set.nats_prefix))
    }

    /// Returns the hub that a stream belongs to, or `None` if it is not a hub's stream.
    pub(super) fn hub_of(&self, stream: &str) -> Option<HubName> {
        hub_of_token(stream.strip_prefix(&self.stream("H_"))?)
    }
}

/// Returns a server's URL with only its scheme, host and port, because the rest may hold a password.
pub fn server_name(url: &str) -> String {
    let name = |url: Url| {
        format!(
            "{}://{}",
            url.scheme(),
            &url[Position::BeforeHost..Position::AfterPort]
        )
    };
    Url::parse(url).map(name).unwrap_or_default()
}

/// Returns the name of a hub's stream for the gateways whose `nats_prefix` is `prefix`.
pub fn hub_stream_of(prefix: &str, hub: &HubName) -> String {
    format!("{}_H_{}", prefix.to_ascii_uppercase(), hub_token(hub))
}

/// Returns the name of the key-value stream for the gateways whose `nats_prefix` is `prefix`.
pub fn key_stream_of(prefix: &str) -> String {
    format!("{}_KEYS", prefix.to_ascii_uppercase())
}

/// Returns the subject that shows that a gateway of the set `prefix` has listed the set `listed`.
pub fn set_subject(prefix: &str, listed: &str) -> String {
    format!("{prefix}.sets.{listed}")
}

/// Decodes a hub's name. This is the inverse of [`hub_token`].
pub fn hub_of_token(token: &str) -> Option<HubName> {
    let decode_char = |c| {
        PUNCTUATION
            .iter()
            .find(|pair| pair.1 == c)
            .map_or(c, |pair| pair.0)
    };
    HubName::new(&token.chars().map(decode_char).collect::<String>()).ok()
}

/// Encodes a hub's name for use in a subject or a stream name.
pub fn hub_token(hub: &HubName) -> String {
    let encode_char = |c| {
        PUNCTUATION
            .iter()
            .find(|pair| pair.0 == c)
            .map_or(c, |pair| pair.1)
    };
    hub.as_str().chars().map(encode_char).collect()
}

/// The store's timeouts. Tests override them, so that a slow machine does not change their outcome.
#[derive(Clone, Copy)]
pub struct Timeouts {
    /// The time to wait for NATS to confirm a message with log records before it is sent again.
    pub resend: Duration,
    /// The total time for an operation and its retries. The default exceeds a NATS leader election, which
    /// takes 4 to 9 s.
    pub operation: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            resend: Duration::from_secs(1),
            operation: Duration::from_secs(15),
        }
    }
}
