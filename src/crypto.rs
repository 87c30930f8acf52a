//! The cryptography of all TLS connections.

use tokio_rustls::rustls::crypto::{CryptoProvider, ring};

/// Returns the algorithms for TLS. They include no post-quantum key exchange.
#[expect(
    deprecated,
    reason = "rustls prefers aws-lc-rs, which would add a large C library to every build"
)]
pub fn provider() -> CryptoProvider {
    ring::default_provider()
}
