//! Continuation tokens, with which a REST caller asks for the next page of a group's connections or history.
//!
//! A token carries a page start: a text that says where the list continues. The REST handler for the list
//! chooses its format, and this module does not interpret it. For a list of connections, it is the id of the
//! last connection on the previous page.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, Mac};
use sha2::Sha256;

/// Domain separator, to distinguish these MACs from others that use the same secret.
const DOMAIN: &[u8] = b"oncewire continuation token";
const MAC_BYTES: usize = 32;

/// Issues and verifies continuation tokens. A token is valid only for the hub and group it was issued for.
/// `Debug` output omits the secret.
///
/// ```text
/// token (base64, URL-safe, unpadded):  MAC 32 bytes | page start
/// MAC = HMAC-SHA256(secret, domain | hub length u64 | hub | group length u64 | group | page start)
/// ```
#[derive(Clone)]
pub struct ContinuationTokens {
    keyed_mac: Hmac<Sha256>,
}

impl ContinuationTokens {
    /// Creates an instance that signs tokens with `secret`. Anyone who can guess the secret can forge tokens,
    /// so it must be random unless forged tokens are harmless.
    pub fn new(secret: [u8; 32]) -> Self {
        Self {
            keyed_mac: super::keyed_mac(secret),
        }
    }

    /// Returns a token that carries `page_start`.
    pub fn issue(&self, hub: &str, group: &str, page_start: &str) -> String {
        let mac = self
            .compute_mac(hub, group, page_start)
            .finalize()
            .into_bytes();
        URL_SAFE_NO_PAD.encode([&mac[..], page_start.as_bytes()].concat())
    }

    /// Returns the page start that `token` carries, or `None` if the token was not issued for this hub and
    /// group.
    pub fn verify(&self, token: &str, hub: &str, group: &str) -> Option<String> {
        let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
        let (mac, page_start) = bytes.split_at_checked(MAC_BYTES)?;
        let page_start = std::str::from_utf8(page_start).ok()?;
        self.compute_mac(hub, group, page_start)
            .verify_slice(mac)
            .ok()?;
        Some(page_start.to_owned())
    }

    fn compute_mac(&self, hub: &str, group: &str, page_start: &str) -> Hmac<Sha256> {
        let mut mac = self.keyed_mac.clone();
        mac.update(DOMAIN);
        for part in [hub, group] {
            mac.update(&(part.len() as u64).to_be_bytes());
            mac.update(part.as_bytes());
        }
        mac.update(page_start.as_bytes());
        mac
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_valid_only_for_its_group() {
        let tokens = ContinuationTokens::new([7; 32]);
        let token = tokens.issue("chat", "g", "c-1");
        assert!(
            token
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b)),
            "{token}"
        );
        assert_eq!(tokens.verify(&token, "chat", "g").as_deref(), Some("c-1"));
        assert_eq!(tokens.verify(&token, "chat", "h"), None);
        assert_eq!(tokens.verify(&token, "chatg", ""), None);
        assert_eq!(
            ContinuationTokens::new([8; 32]).verify(&token, "chat", "g"),
            None
        );
        for forged in [
            "",
            "x",
            "AbC_d",
            &token[1..],
            &format!("{token}A"),
            &"A".repeat(2049),
        ] {
            assert_eq!(tokens.verify(forged, "chat", "g"), None, "{forged}");
        }
    }
}
