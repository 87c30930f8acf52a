//! The enums for keys that have a fixed set of values. The variants' doc comments appear in the user's
//! reference.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The storage backend for hub logs.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, JsonSchema, clap::ValueEnum,
)]
#[serde(rename_all = "lowercase")]
pub enum Store {
    /// In memory. Sessions and messages are lost on restart.
    Memory,
    /// On the local disk.
    Disk,
    /// In NATS JetStream, shared by a cluster of gateways.
    Nats,
}

/// The point at which a record counts as written.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, JsonSchema, clap::ValueEnum,
)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// The message is synced to disk, so it survives a power failure.
    Sync,
    /// The message is handed to the operating system, so it survives a crash of the gateway. After a power
    /// failure, a hub keeps only its rules, its token revocations and the settings of its job queues
    /// (subscriptions).
    Os,
    /// The message is kept only in memory, so a restart loses it. The gateway also deletes any earlier data of
    /// the hub from the disk.
    Memory,
}

/// The kinds of REST request that are deduplicated by their `x-ms-client-request-id`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Idempotency {
    /// Requests that send a message, and others that a late retry could harm, such as the job queue operations
    /// `:settle` and `:purge`.
    Sends,
    /// No requests. The gateway executes every retry, as Azure does.
    Off,
}

/// The source of the client's address on connections from a trusted proxy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ClientAddressFrom {
    /// The address of the TCP connection. Behind a proxy, that is the proxy's address.
    #[default]
    Connection,
    /// The `X-Forwarded-For` header.
    XForwardedFor,
    /// The `Forwarded` header of RFC 7239.
    Forwarded,
    /// The PROXY protocol, version 1 or 2. Trusted proxies must send the PROXY header on every connection,
    /// except on connections to the admin listener.
    ProxyProtocol,
}

/// The client certificate policy of the HTTPS listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ClientCertificates {
    /// The gateway does not ask for a certificate.
    Off,
    /// The gateway asks for a certificate, but also accepts clients that have none.
    Optional,
    /// The TLS handshake fails without a certificate.
    Required,
}

/// The effect on a session when its user event is not handled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum EventFailure {
    /// The session continues, and the acknowledgement of the event reports the failure. A plain WebSocket
    /// client (without a subprotocol) gets no acknowledgements, so the gateway closes its socket with code
    /// 1011.
    #[default]
    Ack,
    /// The gateway closes the client's socket with code 1011.
    Close,
}
