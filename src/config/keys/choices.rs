//! The setting that selects how trusted proxies pass on a client's address.

use serde::{Deserialize, Serialize};

/// The source of the client's address on connections from a trusted proxy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClientAddressFrom {
    /// The TCP connection. Behind a proxy, that is the proxy's address.
    #[default]
    Connection,
    /// The `X-Forwarded-For` header.
    XForwardedFor,
    /// The `Forwarded` header of RFC 7239.
    Forwarded,
    /// The PROXY protocol, version 1 or 2. Trusted proxies must send it on every connection, except to the admin listener.
    ProxyProtocol,
}
