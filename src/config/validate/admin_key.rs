//! Validation of [`Config::admin_key`], the secret that grants access to the admin page and its API.

use crate::config::Config;

/// The admin key of `oncewire dev`. It is publicly known, so it protects nothing. If it is the configured
/// key, the admin API asks for no key, but may listen only on loopback and serves only local requests.
pub const DEVELOPMENT_ADMIN_KEY: &str = "oncewire-development-admin-key-for-loopback-only";
/// The default admin port of `oncewire dev`.
pub const DEVELOPMENT_ADMIN_PORT: u16 = 7081;
/// Minimum length of the admin key, in bytes, so that it cannot be guessed.
const ADMIN_KEY_BYTES_MIN: usize = 32;

/// The reason `admin_key` was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AdminKeyError {
    /// The key is too short, or has characters other than visible ASCII.
    #[error(
        "admin_key needs at least {ADMIN_KEY_BYTES_MIN} printable ASCII characters without spaces: generate one \
         with openssl rand -base64 48"
    )]
    Malformed,
    /// The admin key equals an access key. Admin requests carry the admin key unencrypted, so anyone who
    /// intercepted such a request would have the access key too, and could sign access tokens.
    #[error(
        "admin_key is the same as an access key: generate a separate one with openssl rand -base64 48"
    )]
    IsAccessKey,
    /// `admin_listen`, the address of the admin API, is not set, so the key would be unused.
    #[error(
        "admin_key is set but admin_listen is not: the admin page needs both (--admin-listen 127.0.0.1:7081)"
    )]
    NoListener,
}

impl Config {
    pub(super) fn check_admin_key(&self) -> Result<(), AdminKeyError> {
        let Some(key) = self.admin_key.as_ref().map(|key| key.expose()) else {
            return Ok(());
        };
        if key.len() < ADMIN_KEY_BYTES_MIN || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(AdminKeyError::Malformed);
        }
        let mut access_keys = self.access_key.iter().chain(&self.secondary_access_key);
        if access_keys.any(|access_key| access_key.expose() == key) {
            return Err(AdminKeyError::IsAccessKey);
        }
        if self.admin_listen.is_none() {
            return Err(AdminKeyError::NoListener);
        }
        Ok(())
    }
}
