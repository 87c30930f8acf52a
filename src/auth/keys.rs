//! The access keys: secrets that the gateway shares with the application. They sign access tokens, and the
//! events that the gateway sends to the application's event handlers. There is one primary key, and a
//! secondary one while keys are being rotated.

use std::fmt;
use std::sync::Arc;

use data_encoding::HEXLOWER;
use hmac::{Hmac, KeyInit as _, Mac};
use jsonwebtoken::{DecodingKey, EncodingKey};
use parking_lot::RwLock;
use sha2::Sha256;

/// Minimum length of an access key, in bytes. A key shorter than the SHA-256 output weakens HMAC-SHA256.
pub const ACCESS_KEY_BYTES_MIN: usize = 32;

/// The keys that sign and verify access tokens. Clones share the keys, even after [`AccessKeys::replace`].
///
/// As in the official server SDKs, the HMAC key is the key's UTF-8 text, even if it looks like base64. Tokens
/// do not identify their key, so each key is tried. `Debug` output omits the keys.
#[derive(Clone)]
pub struct AccessKeys(Arc<RwLock<Arc<KeySet>>>);

/// An immutable snapshot of the keys.
pub(super) struct KeySet {
    /// The primary key, in the form that signs tokens.
    pub(super) signing_key: EncodingKey,
    /// The primary key and then the secondary one, if any, in the form that verifies tokens.
    pub(super) verifying_keys: Vec<DecodingKey>,
    /// One HMAC per key, for signing events.
    event_macs: Vec<Hmac<Sha256>>,
}

/// Identifies the primary or the secondary access key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyName {
    /// The key that signs and verifies tokens. It also signs events.
    Primary,
    /// The additional key during rotation. It verifies tokens and signs events, but signs no tokens.
    Secondary,
}

/// The reason a string is not a valid access key. Never contains the string.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AccessKeyError {
    /// The key is shorter than [`ACCESS_KEY_BYTES_MIN`] bytes.
    #[error("the {0} access key is too short: it needs at least {ACCESS_KEY_BYTES_MIN} bytes")]
    TooShort(KeyName),
    /// The key has a control character, a `;`, or leading or trailing whitespace, which cannot appear in the
    /// `Endpoint=...;AccessKey=...;` connection string that configures a server SDK.
    #[error(
        "the {0} access key contains a control character or a semicolon, or starts or ends with whitespace"
    )]
    BadCharacter(KeyName),
}

impl AccessKeys {
    /// Creates the keys from a primary key and, during rotation, a secondary key.
    ///
    /// # Errors
    /// Fails if a key is too short or cannot be written in a connection string.
    pub fn new(primary: &str, secondary: Option<&str>) -> Result<Self, AccessKeyError> {
        validate_key(primary, KeyName::Primary)?;
        if let Some(secondary) = secondary {
            validate_key(secondary, KeyName::Secondary)?;
        }
        let new_mac = |key: &str| Hmac::new_from_slice(key.as_bytes());
        let keys = std::iter::once(primary).chain(secondary);
        let set = KeySet {
            // Never fails: HMAC accepts keys of any length.
            event_macs: keys.clone().filter_map(|key| new_mac(key).ok()).collect(),
            signing_key: EncodingKey::from_secret(primary.as_bytes())
                .map_err(|_| AccessKeyError::TooShort(KeyName::Primary))?,
            // Only an empty key would fail.
            verifying_keys: keys
                .filter_map(|key| DecodingKey::from_secret(key.as_bytes()).ok())
                .collect(),
        };
        Ok(Self(Arc::new(RwLock::new(Arc::new(set)))))
    }

    /// Atomically replaces both keys with those of `other`, in all clones.
    pub fn replace(&self, other: &Self) {
        let keys = other.current();
        *self.0.write() = keys;
    }

    /// Derives a primary key from `secret`, without a secondary key. The key reveals nothing about the
    /// secret.
    ///
    /// If the setting `local_auth` is off, the configured access keys are not accepted. The gateway then uses
    /// a derived key for the client tokens that it creates itself.
    ///
    /// # Errors
    /// Same as [`AccessKeys::new`].
    pub fn derive(secret: &[u8; 32]) -> Result<Self, AccessKeyError> {
        let secret = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, secret);
        let key = ring::hmac::sign(&secret, b"oncewire client token key");
        Self::new(&HEXLOWER.encode(key.as_ref()), None)
    }

    /// Returns the `ce-signature` header for event handlers: the HMAC-SHA256 of the connection id under each
    /// key, in hexadecimal. The signature shows that the sender has an access key, but does not cover the
    /// event's content.
    pub fn event_signature(&self, connection_id: &str) -> String {
        let keys = self.current();
        let mut signature = String::with_capacity(keys.event_macs.len() * 72);
        for key in &keys.event_macs {
            let mac = key
                .clone()
                .chain_update(connection_id)
                .finalize()
                .into_bytes();
            if !signature.is_empty() {
                signature.push(',');
            }
            signature.push_str("sha256=");
            HEXLOWER.encode_append(&mac, &mut signature);
        }
        signature
    }

    pub(super) fn current(&self) -> Arc<KeySet> {
        Arc::clone(&self.0.read())
    }
}

impl fmt::Debug for AccessKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessKeys")
            .field("rotating", &(self.current().verifying_keys.len() > 1))
            .finish_non_exhaustive()
    }
}

impl fmt::Display for KeyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Primary => "primary",
            Self::Secondary => "secondary",
        })
    }
}

fn validate_key(key: &str, name: KeyName) -> Result<(), AccessKeyError> {
    if key.len() < ACCESS_KEY_BYTES_MIN {
        return Err(AccessKeyError::TooShort(name));
    }
    if key.trim() != key || key.contains(|c: char| c == ';' || c.is_control()) {
        return Err(AccessKeyError::BadCharacter(name));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "0123456789abcdef0123456789abcdef";

    #[test]
    fn a_key_needs_32_bytes() {
        assert!(AccessKeys::new(KEY, None).is_ok());
        assert_eq!(
            AccessKeys::new(&KEY[1..], None).err(),
            Some(AccessKeyError::TooShort(KeyName::Primary))
        );
        assert_eq!(
            AccessKeys::new("", None).err(),
            Some(AccessKeyError::TooShort(KeyName::Primary))
        );
        assert_eq!(
            AccessKeys::new(KEY, Some(&KEY[1..])).err(),
            Some(AccessKeyError::TooShort(KeyName::Secondary))
        );
    }

    #[test]
    fn key_length_is_measured_in_bytes() {
        assert!(AccessKeys::new(&"ä".repeat(16), None).is_ok());
    }

    #[test]
    fn a_key_must_fit_into_a_connection_string() {
        for bad in [
            format!("{KEY};"),
            format!(" {KEY}"),
            format!("{KEY} "),
            format!("{KEY}\n{KEY}"),
        ] {
            assert_eq!(
                AccessKeys::new(&bad, None).err(),
                Some(AccessKeyError::BadCharacter(KeyName::Primary))
            );
        }
        assert!(AccessKeys::new(&format!("{KEY}=="), None).is_ok());
    }

    #[test]
    fn events_are_signed_with_both_keys() {
        const OLD: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789ABCDEFGH";
        const BY_OLD: &str =
            "sha256=261f7f58ff9fb9bb8be7e4951a807fe6091e5c074885bf63b865eccd28728881";
        assert_eq!(
            AccessKeys::new(OLD, None)
                .unwrap()
                .event_signature("conn-1"),
            BY_OLD
        );
        let by_new = AccessKeys::new(KEY, None)
            .unwrap()
            .event_signature("conn-1");
        assert_ne!(by_new, BY_OLD);
        let both = AccessKeys::new(KEY, Some(OLD))
            .unwrap()
            .event_signature("conn-1");
        assert_eq!(both, format!("{by_new},{BY_OLD}"));
    }

    #[test]
    fn debug_and_errors_show_no_key() {
        let keys = AccessKeys::new(KEY, Some(&KEY.to_uppercase())).unwrap();
        let output = format!("{keys:?}");
        assert!(
            !output.contains(KEY) && !output.contains(&KEY.to_uppercase()),
            "{output}"
        );
        let error = AccessKeys::new("short-secret", None).unwrap_err();
        assert!(!format!("{error:?} {error}").contains("short-secret"));
    }
}
