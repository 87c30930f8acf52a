//! What the NATS store is told, and the names that follow from it.

use std::path::PathBuf;
use std::time::Duration;

use oncewire_protocol::wire::HubName;

/// The punctuation that a hub's name may hold, and what stands for it in NATS. Each is replaced by one character, so that
/// the longest hub name still fits a stream's name.
const PUNCTUATION: [(char, char); 5] = [('.', '-'), ('`', '~'), (',', '+'), ('[', '('), (']', ')')];

/// How to reach NATS and what to keep there. It has no `Debug`, because it holds a password.
#[derive(Clone)]
pub struct NatsSettings {
    /// The servers. No others are used, whatever they advertise.
    pub urls: Vec<String>,
    /// A credentials file with a user's JWT and seed.
    pub credentials: Option<PathBuf>,
    /// A user and the password.
    pub user_and_password: Option<(String, String)>,
    /// A PEM file of the authorities to trust. With it, TLS is required.
    pub tls_ca: Option<PathBuf>,
    /// How many servers hold each stream.
    pub replicas: u8,
    /// Whether one replica is accepted.
    pub allow_single_replica: bool,
    /// The beginning of all subjects and, in upper case, of all stream names.
    pub prefix: String,
    /// The servers' monitoring ports, where `sync_interval` and the free storage are checked.
    pub monitor_urls: Vec<String>,
    /// From this size on, in bytes, a hub's log refuses new work until it is trimmed.
    pub hub_log_bytes_max: u64,
    /// The largest message that a client or the application may send, in bytes.
    pub message_bytes_max: usize,
    /// No hub is created while the cluster has this many. Gateways that create hubs at the same moment can exceed it by one each.
    pub hubs_max: usize,
}

impl NatsSettings {
    pub(super) fn subject(&self, rest: &str) -> String {
        format!("{}.{rest}", self.prefix)
    }

    pub(super) fn stream(&self, rest: &str) -> String {
        format!("{}_{rest}", self.prefix.to_ascii_uppercase())
    }

    pub(super) fn hub_stream(&self, hub: &HubName) -> String {
        self.stream(&format!("H_{}", token(hub)))
    }

    /// The hub whose log a stream is.
    pub(super) fn hub_of(&self, stream: &str) -> Option<HubName> {
        hub_of_token(stream.strip_prefix(&self.stream("H_"))?)
    }
}

/// The reverse of [`token`].
pub(super) fn hub_of_token(token: &str) -> Option<HubName> {
    let original = |c| PUNCTUATION.iter().find(|pair| pair.1 == c).map_or(c, |pair| pair.0);
    HubName::new(&token.chars().map(original).collect::<String>()).ok()
}

/// A hub's name as a part of a subject or of a stream's name.
pub(super) fn token(hub: &HubName) -> String {
    let replaced = |c| PUNCTUATION.iter().find(|pair| pair.0 == c).map_or(c, |pair| pair.1);
    hub.as_str().chars().map(replaced).collect()
}

/// How long the store waits. Tests choose other values, so that a slow machine does not change their outcome.
#[derive(Clone, Copy)]
pub(super) struct Patience {
    /// For the acknowledgement of a group, before it is sent again.
    pub resend: Duration,
    /// For an operation to succeed, before it fails. Longer than an election in NATS, which takes 4 to 9 s.
    pub give_up: Duration,
}

impl Default for Patience {
    fn default() -> Self {
        Self { resend: Duration::from_secs(1), give_up: Duration::from_secs(15) }
    }
}
