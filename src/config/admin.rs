//! The rules for [`Config::admin_key`].

use super::Config;

/// The admin key of `oncewire dev`. Everybody knows it, so the admin API does not ask for it, and answers on loopback only.
pub const DEVELOPMENT_ADMIN_KEY: &str = "oncewire-development-admin-key-for-loopback-only";
/// Where `oncewire dev` serves the admin page, and `oncewire top` looks by default.
pub const DEVELOPMENT_ADMIN_PORT: u16 = 7081;
/// A shorter key could be guessed, in bytes.
const ADMIN_KEY_BYTES_MIN: usize = 32;

/// Why `admin_key` was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AdminKeyError {
    /// It is too short, or does not fit into an HTTP header.
    #[error(
        "admin_key needs at least {ADMIN_KEY_BYTES_MIN} ASCII letters, digits or signs, without blanks: make one with \
         openssl rand -base64 48"
    )]
    Malformed,
    /// It travels in the clear, so it must not be able to sign tokens.
    #[error("admin_key is the same as an access key: make one of its own with openssl rand -base64 48")]
    IsAccessKey,
    /// Nothing would use it.
    #[error(
        "admin_key is set and admin_listen is not: the admin page needs both (--admin-listen 127.0.0.1:7081)"
    )]
    NoListener,
    /// It is [`DEVELOPMENT_ADMIN_KEY`], on an address that others can reach.
    #[error("admin_listen must be a loopback address: everybody knows the admin key of oncewire dev")]
    Public,
}

impl Config {
    pub(super) fn check_admin_key(&self) -> Result<(), AdminKeyError> {
        let Some(key) = self.admin_key.as_ref().map(|key| key.expose()) else { return Ok(()) };
        if key.len() < ADMIN_KEY_BYTES_MIN || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(AdminKeyError::Malformed);
        }
        if self.access_key.iter().chain(&self.secondary_access_key).any(|other| other.expose() == key) {
            return Err(AdminKeyError::IsAccessKey);
        }
        let address = self.admin_listen.ok_or(AdminKeyError::NoListener)?;
        if key == DEVELOPMENT_ADMIN_KEY && !address.ip().is_loopback() {
            return Err(AdminKeyError::Public);
        }
        Ok(())
    }
}
