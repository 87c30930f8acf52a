//! Reconnection tokens, which prove that a client may resume a session after its connection has dropped.
//!
//! A session's connection id is no secret: the application uses it to address the client. So the id alone must not let
//! anybody take over the session and read its messages. The client also needs the session's reconnection token.
//!
//! # Example
//!
//! 1. Ada opens the session `c1` in the hub `chat`, with a reliable subprotocol. The gateway sends her a token of 44
//!    characters. The token contains a message authentication code (MAC) over `chat`, `c1` and the epoch, which is the
//!    random id of the hub's log.
//! 2. Ada's connection drops. Her client reconnects, and presents `c1` and the token.
//! 3. The gateway computes the MAC again from its secret, and compares the two. So the gateway stores no tokens, and
//!    every gateway with the same secret can verify them.
//!
//! Ada may use the same token for any number of resumes, because the token never expires. The token is useless for any
//! other session or hub. [`ReconnectionTokens`] describes the format and the secret.
//!
//! # Exceptions
//!
//! * A valid token does not prove that its session still exists. The hub checks that afterwards.
//! * If the log may have lost records, its epoch changes, and all earlier tokens are refused (R12). Otherwise the
//!   gateway could reuse sequence ids, and Ada's client would drop new messages as duplicates.
//! * A refusal is final, unless the gateways of a cluster have different secrets. See [`ReconnectionError`].

use std::fmt;
use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, Mac};
use oncewire_core::log::AddressTag;
use sha2::Sha256;

/// The version of the token format.
const VERSION: u8 = 1;
/// Domain separator, to distinguish these MACs from others that use the same secret.
const DOMAIN: &[u8] = b"oncewire reconnection token";
const MAC_BYTES: usize = 32;
const TOKEN_BYTES: usize = 1 + MAC_BYTES;

/// Issues and verifies reconnection tokens.
///
/// A token is bound to its hub, its session and the epoch of the hub's log, and may be used any number of
/// times. The secret that signs the tokens must be random, differ from the access keys, and last as long as
/// the log. Tokens then stay valid when the access keys are rotated, and across restarts with a durable log.
/// `Debug` output omits the secret.
///
/// ```text
/// token (base64, URL-safe, unpadded):  version u8 | MAC 32 bytes
/// MAC = HMAC-SHA256(secret, domain | version | epoch u128 | hub length u64 | hub | connection id)
/// ```
/// In the formula, `hub` is the hub's name converted to ASCII lower case, so a token is valid however the
/// name is capitalised. The connection id is used unchanged. Integers are big-endian. Every part except the
/// last has a fixed or explicit length, so the MAC input is unambiguous.
#[derive(Clone)]
pub struct ReconnectionTokens {
    keyed_mac: Hmac<Sha256>,
}

/// The reason a reconnection token was refused.
///
/// A refusal is normally final: the client gets HTTP 101 and then close code 1008 (R10).
///
/// The exception is a `Mismatch` while the gateways of a cluster have different secrets. Another gateway may
/// then accept the token, so the caller must respond with HTTP 503, which makes the client try again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReconnectionError {
    /// The token is not in a format that this gateway has ever issued.
    #[error("the reconnection token is malformed")]
    Malformed,
    /// Forged, or issued for another hub, session or log epoch, or under another secret.
    #[error("the reconnection token does not belong to this session")]
    Mismatch,
}

impl ReconnectionTokens {
    /// Creates an instance that signs tokens with `secret`, which must be random.
    pub fn new(secret: [u8; 32]) -> Self {
        Self {
            keyed_mac: super::keyed_mac(secret),
        }
    }

    /// Returns a hash of the secret, with which gateways can check that they have the same one. It reveals no
    /// more about the secret than a token does.
    pub fn fingerprint(&self) -> u64 {
        let mac = self
            .keyed_mac
            .clone()
            .chain_update(b"oncewire fingerprint")
            .finalize()
            .into_bytes();
        u64::from_be_bytes(std::array::from_fn(|index| mac[index]))
    }

    /// Returns a keyed hash of a client's address. The memory of a session without a user is charged to its
    /// client's address, which is identified by this hash. The hash is the same on all gateways that share
    /// the secret, and does not reveal the address.
    pub fn address_tag(&self, address: IpAddr) -> AddressTag {
        let address = match address {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        let mac = self
            .keyed_mac
            .clone()
            .chain_update(b"oncewire address")
            .chain_update(address.octets());
        let mac = mac.finalize().into_bytes();
        AddressTag::new(u32::from_be_bytes(std::array::from_fn(|index| mac[index])))
    }

    /// Returns the MAC for the key of a socket over HTTP, which has this `content`.
    pub fn sign_socket_key(&self, content: &[u8]) -> [u8; 16] {
        let mac = self.socket_key_mac(content).finalize().into_bytes();
        std::array::from_fn(|index| mac[index])
    }

    /// Returns true if `sign_socket_key` gives `mac` for `content`. They are compared in constant time.
    pub fn is_socket_key_signed(&self, content: &[u8], mac: &[u8; 16]) -> bool {
        let expected = self.socket_key_mac(content);
        expected.verify_truncated_left(mac).is_ok()
    }

    fn socket_key_mac(&self, content: &[u8]) -> Hmac<Sha256> {
        let mac = self.keyed_mac.clone().chain_update(b"oncewire socket key");
        mac.chain_update(content)
    }

    /// Issues a token for the session `connection_id` in `hub`, whose log has the epoch `log_epoch`.
    ///
    /// The token never expires, so that a wrong wall clock can't end sessions. It becomes useless once its session
    /// ends or the epoch changes.
    pub fn issue(&self, hub: &str, connection_id: &str, log_epoch: u128) -> String {
        let mut token = Vec::with_capacity(TOKEN_BYTES);
        token.push(VERSION);
        let mac = self.compute_mac(hub, connection_id, log_epoch);
        token.extend(mac.finalize().into_bytes());
        URL_SAFE_NO_PAD.encode(token)
    }

    /// Verifies that `token` was issued for this session. The MAC is compared in constant time.
    ///
    /// # Errors
    /// Fails if the token is malformed or mismatched. See [`ReconnectionError`] for the response.
    pub fn verify(
        &self,
        token: &str,
        hub: &str,
        connection_id: &str,
        log_epoch: u128,
    ) -> Result<(), ReconnectionError> {
        let bytes = URL_SAFE_NO_PAD
            .decode(token)
            .map_err(|_| ReconnectionError::Malformed)?;
        let Some((&VERSION, mac)) = bytes.split_first() else {
            return Err(ReconnectionError::Malformed);
        };
        if mac.len() != MAC_BYTES {
            return Err(ReconnectionError::Malformed);
        }
        self.compute_mac(hub, connection_id, log_epoch)
            .verify_slice(mac)
            .map_err(|_| ReconnectionError::Mismatch)
    }

    fn compute_mac(&self, hub: &str, connection_id: &str, log_epoch: u128) -> Hmac<Sha256> {
        let hub = hub.to_ascii_lowercase();
        let mut mac = self.keyed_mac.clone();
        mac.update(DOMAIN);
        mac.update(&[VERSION]);
        mac.update(&log_epoch.to_be_bytes());
        mac.update(&(hub.len() as u64).to_be_bytes());
        mac.update(hub.as_bytes());
        mac.update(connection_id.as_bytes());
        mac
    }
}

impl fmt::Debug for ReconnectionTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReconnectionTokens").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tokens() -> ReconnectionTokens {
        ReconnectionTokens::new([7; 32])
    }

    #[test]
    fn a_token_verifies_for_its_session_any_number_of_times() {
        let token = tokens().issue("chat", "c1", 5);
        for _ in 0..3 {
            assert_eq!(tokens().verify(&token, "chat", "c1", 5), Ok(()));
        }
    }

    #[test]
    fn hub_names_are_case_insensitive_but_connection_ids_are_not() {
        let token = tokens().issue("Chat", "c1", 5);
        assert_eq!(tokens().verify(&token, "cHAT", "c1", 5), Ok(()));
        assert_eq!(
            tokens().verify(&token, "chat", "C1", 5),
            Err(ReconnectionError::Mismatch)
        );
    }

    #[test]
    fn a_token_of_another_session_hub_epoch_or_secret_is_refused() {
        let tokens = tokens();
        let token = tokens.issue("chat", "c1", 5);
        for (hub, id, epoch) in [
            ("chat", "c2", 5),
            ("other", "c1", 5),
            ("chat", "c1", 6),
            ("chat", "", 5),
        ] {
            assert_eq!(
                tokens.verify(&token, hub, id, epoch),
                Err(ReconnectionError::Mismatch)
            );
        }
        let foreign = ReconnectionTokens::new([8; 32]);
        assert_eq!(
            foreign.verify(&token, "chat", "c1", 5),
            Err(ReconnectionError::Mismatch)
        );
    }

    #[test]
    fn the_boundary_between_hub_and_connection_id_is_authenticated() {
        let token = tokens().issue("ab", "cd", 5);
        assert_eq!(
            tokens().verify(&token, "abc", "d", 5),
            Err(ReconnectionError::Mismatch)
        );
        assert_eq!(
            tokens().verify(&token, "a", "bcd", 5),
            Err(ReconnectionError::Mismatch)
        );
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let tokens = tokens();
        let bytes = URL_SAFE_NO_PAD
            .decode(tokens.issue("chat", "c1", 5))
            .unwrap();
        for bit in 0..bytes.len() * 8 {
            let mut forged = bytes.clone();
            forged[bit / 8] ^= 1 << (bit % 8);
            let expected = if bit < 8 {
                ReconnectionError::Malformed
            } else {
                ReconnectionError::Mismatch
            };
            let forged = URL_SAFE_NO_PAD.encode(forged);
            assert_eq!(
                tokens.verify(&forged, "chat", "c1", 5),
                Err(expected),
                "bit {bit}"
            );
        }
    }

    #[test]
    fn malformed_tokens_are_refused() {
        let tokens = tokens();
        let token = tokens.issue("chat", "c1", 5);
        let longer = {
            let mut bytes = URL_SAFE_NO_PAD.decode(&token).unwrap();
            bytes.push(0);
            URL_SAFE_NO_PAD.encode(bytes)
        };
        for bad in [
            "",
            "x",
            "AQ",
            "not base64!",
            &token[..token.len() - 4],
            &longer,
            &format!("{token}="),
        ] {
            assert_eq!(
                tokens.verify(bad, "chat", "c1", 5),
                Err(ReconnectionError::Malformed),
                "{bad:?}"
            );
        }
    }

    #[test]
    fn a_token_is_url_safe() {
        let token = tokens().issue("chat", "c1", u128::MAX);
        assert!(
            token
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_'),
            "{token}"
        );
    }

    /// Sessions survive restarts and upgrades, so issued tokens must stay valid. The expected value was
    /// computed from the documented layout with another HMAC implementation.
    #[test]
    fn the_encoding_is_fixed() {
        let secret: [u8; 32] = std::array::from_fn(|i| i as u8);
        let token = ReconnectionTokens::new(secret).issue("Chat", "c-1", 0x0102_0304);
        assert_eq!(token, "AR9awpytESyVjpDW5pQA27TvCiAAQCh3kzaoLVHeFJZC");
    }

    #[test]
    fn debug_shows_no_secret() {
        assert_eq!(format!("{:?}", tokens()), "ReconnectionTokens { .. }");
    }
}
