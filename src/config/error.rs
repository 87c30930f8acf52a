//! Configuration errors. Their messages leave out the values of secret keys, and mask other text that looks
//! like a credential.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use oncewire_protocol::wire::NameError;

use super::secrets::redacted;
use super::{AdminKeyError, BadPath, ClusterConfigError, IdentityConfigError, Listener};

/// The reason a configuration was refused. The message names the key at fault, if there is one.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file can't be read.
    #[error("can't read the configuration file {}: {source}", redacted(&path.to_string_lossy()))]
    Unreadable {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file has a key that doesn't exist.
    #[error("configuration file, line {line}: unknown key {key}{}", hint(.advice))]
    UnknownKey {
        /// The line number, starting at 1.
        line: usize,
        /// The full path of the key, such as `hubs.chat.anonymus`.
        key: String,
        /// A hint about the key that was probably meant.
        advice: Option<String>,
    },
    /// The file is not TOML, or a value cannot be parsed.
    #[error("configuration file, line {line}: {message}")]
    Malformed {
        /// The line number, starting at 1.
        line: usize,
        /// A description of the problem, preceded by the key at fault if there is one.
        message: String,
    },
    /// An environment variable has a value that can't be parsed, or names a setting that only the file can have.
    #[error("{name}: {problem}")]
    Variable {
        /// The variable's name.
        name: String,
        /// A description of the problem.
        problem: String,
    },
    /// Another error, about keys that environment variables set.
    #[error("{error} (the environment sets {names})")]
    WithVariables {
        /// The variables' names, separated by commas.
        names: String,
        /// The error.
        error: Box<Self>,
    },
    /// A path was probably not meant literally.
    #[error("{key}: {problem}")]
    Path {
        /// The key.
        key: &'static str,
        /// What is wrong with the path.
        problem: BadPath,
    },
    /// A secret cannot be read from the file or environment variable that its key refers to.
    #[error("{key}: {problem}")]
    Secret {
        /// The key.
        key: String,
        /// A description of the problem.
        problem: String,
    },
    /// A setting that is not meant for secrets seems to hold one.
    #[error(
        "{key} must not hold a secret: remove the user, password, query or key from it. A setting for a file \
         takes the path, not the contents"
    )]
    MisplacedSecret {
        /// The key.
        key: String,
    },
    /// A changed configuration cannot be applied to the running gateway. Some keys change at once and others
    /// only at a restart, and the resulting mix of new and old values would be invalid.
    #[error("restart the gateway to change {keys}; without that change: {error}")]
    NeedsRestart {
        /// The changed keys that need a restart, separated by commas.
        keys: String,
        /// The reason that the mix of new and old values is invalid.
        error: Box<Self>,
    },
    /// A path in a flag or an environment variable is not valid UTF-8.
    #[error("a path in a flag or a variable is not UTF-8: rename it")]
    PathNotUtf8,
    /// A number lies outside its range.
    #[error("{key} = {value} is out of range: {minimum} to {maximum}")]
    OutOfRange {
        /// The key.
        key: String,
        /// The number given.
        value: u64,
        /// The smallest number allowed.
        minimum: u64,
        /// The largest number allowed.
        maximum: u64,
    },
    /// A list is too long.
    #[error("{key} may have at most {maximum} entries")]
    TooManyEntries {
        /// The key.
        key: String,
        /// The largest number of entries allowed.
        maximum: u64,
    },
    /// An entry of `public_urls` is not `http` or `https`, or has credentials, a query or a fragment.
    #[error(
        "public_urls: each must be an http or https URL without a user, query or fragment, \
         such as https://chat.example.com/prefix"
    )]
    BadPublicUrl,
    /// An earlier rule for history or presence matches all groups of this one.
    #[error(
        "{key}: the rule for {groups:?} has no effect, because the one for {earlier:?} matches first: move it up"
    )]
    HiddenRule {
        /// The path of the rule's section.
        key: String,
        /// The rule's pattern.
        groups: String,
        /// The pattern of the earlier rule.
        earlier: String,
    },
    /// A hub's history may be larger than the memory for the history of all hubs.
    #[error(
        "history_bytes_max is {needed_bytes}, but the history of all hubs gets only {bytes_max} bytes, half of \
         message_memory_bytes_max: lower it, or raise message_memory_bytes_max"
    )]
    HistoryMemory {
        /// The highest `history_bytes_max`.
        needed_bytes: u64,
        /// The memory that history may use, in bytes.
        bytes_max: u64,
    },
    /// A secret is one of the publicly known keys of `oncewire dev`, and other machines may reach the gateway.
    #[error(
        "{key}: the key of oncewire dev is public, and {reason}: generate your own with openssl rand -base64 48, \
         and check that no ONCEWIRE_ variable overrides it"
    )]
    DevelopmentKey {
        /// The configuration key of the secret.
        key: &'static str,
        /// Why other machines may reach the gateway.
        reason: &'static str,
    },
    /// `admin_key` is invalid.
    #[error(transparent)]
    AdminKey(#[from] AdminKeyError),
    /// `tls_cert` is set without `tls_key`.
    #[error("tls_cert is set but tls_key is not: TLS needs both (--tls-cert and --tls-key)")]
    NoTlsKey,
    /// `tls_key` is set without `tls_cert`.
    #[error("tls_key is set but tls_cert is not: TLS needs both (--tls-cert and --tls-key)")]
    NoTlsCertificate,
    /// Both `tls_cert` and `tls_self_signed` are set.
    #[error(
        "tls_cert and tls_self_signed are both set: choose one of them (--tls-cert or --tls-self-signed)"
    )]
    ConflictingTlsCertificates,
    /// The cluster settings are invalid.
    #[error(transparent)]
    Cluster(#[from] ClusterConfigError),
    /// `client_address_from` says to take the client's address from a proxy, but `trusted_proxies` is empty.
    #[error(
        "client_address_from needs trusted_proxies: list the addresses of your proxies, such as [\"127.0.0.1\"]"
    )]
    NoTrustedProxies,
    /// The settings for identity providers or client certificates are invalid.
    #[error(transparent)]
    Identity(#[from] IdentityConfigError),
    /// Two listeners use the same port. Contains both listeners, each with its address.
    #[error("{}", port_conflict_message(.0))]
    PortConflict(Box<[(Listener, SocketAddr); 2]>),
    /// Two sections name the same hub. Hub names are case-insensitive.
    #[error(
        "hubs.{:?} is defined twice: hub names are case-insensitive",
        redacted(hub)
    )]
    DuplicateHub {
        /// The hub, in lower case.
        hub: String,
    },
    /// A section has an invalid hub name.
    #[error("hubs.{:?}: {error}", redacted(hub))]
    BadHubName {
        /// The hub name.
        hub: String,
        /// The reason the name is invalid.
        error: NameError,
    },
}

fn port_conflict_message(
    [(first, first_address), (second, second_address)]: &[(Listener, SocketAddr); 2],
) -> String {
    format!(
        "{} ({first_address}) and {} ({second_address}) use the same port: give each its own ({} and {})",
        first.key, second.key, first.flag, second.flag
    )
}

/// Formats `advice` as the suffix of an error message.
fn hint(advice: &Option<String>) -> String {
    advice
        .as_ref()
        .map_or_else(String::new, |advice| format!(": {advice}"))
}
