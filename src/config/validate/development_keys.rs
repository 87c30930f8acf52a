//! Keeps the publicly known keys of `oncewire dev` out of gateways that other machines can reach.

use std::net::SocketAddr;

use super::DEVELOPMENT_ADMIN_KEY;
use crate::config::{Config, ConfigError, Secret};

/// The access key of `oncewire dev`. It is publicly known, so it is allowed only if the gateway listens on a
/// loopback address, and has neither a proxy nor a public URL.
pub const DEVELOPMENT_KEY: &str = "oncewire-development-key-for-loopback-only";

impl Config {
    /// Returns true if the primary or the secondary access key is one of the keys of `oncewire dev`.
    pub fn has_development_key(&self) -> bool {
        is_public(self.access_key.as_ref()) || is_public(self.secondary_access_key.as_ref())
    }

    /// Checks that no secret that lets a caller in is publicly known, unless all callers are local.
    pub(super) fn check_development_keys(&self) -> Result<(), ConfigError> {
        let client_listeners = [self.http_address(), self.https_address()];
        let admin_listeners = [self.admin_listen, None];
        let secrets = [
            ("access_key", &self.access_key, client_listeners),
            (
                "secondary_access_key",
                &self.secondary_access_key,
                client_listeners,
            ),
            (
                "reconnection_secret",
                &self.reconnection_secret,
                client_listeners,
            ),
            ("admin_key", &self.admin_key, admin_listeners),
        ];
        for (key, secret, listeners) in secrets {
            if is_public(secret.as_ref())
                && let Some(reason) = self.exposure(listeners)
            {
                return Err(ConfigError::DevelopmentKey { key, reason });
            }
        }
        Ok(())
    }

    /// Returns the reason to assume that other machines reach `listeners`. `client_address_from` is not among
    /// them, because it needs `trusted_proxies`.
    fn exposure(&self, listeners: [Option<SocketAddr>; 2]) -> Option<&'static str> {
        if !self.public_urls.is_empty() {
            return Some("public_urls is set");
        }
        if !self.trusted_proxies.is_empty() {
            return Some("trusted_proxies is set");
        }
        let mut addresses = listeners.into_iter().flatten();
        let is_local = addresses.all(|address| address.ip().is_loopback());
        (!is_local).then_some("a listener is not on loopback")
    }
}

fn is_public(secret: Option<&Secret>) -> bool {
    secret.is_some_and(|secret| [DEVELOPMENT_KEY, DEVELOPMENT_ADMIN_KEY].contains(&secret.expose()))
}
