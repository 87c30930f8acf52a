//! The secret with which a client polls and sends.
//!
//! ```text
//! key (base64, URL-safe, unpadded):  MAC 16 bytes | id u128 | account 16 bytes | address
//! ```

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use oncewire_core::session::Account;

use crate::auth::ReconnectionTokens;

/// What a key says. Any gateway of the cluster can verify it, so only a key that one has issued causes traffic on NATS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Key {
    /// The socket's random id.
    pub id: u128,
    /// Pays for the socket's requests.
    pub account: Account,
    /// The relay address of the gateway that has the socket. Empty without a cluster.
    pub address: String,
}

impl Key {
    pub(super) fn encode(&self, signer: &ReconnectionTokens) -> String {
        let id = self.id.to_be_bytes();
        let content = [&id, &self.account.to_bytes(), self.address.as_bytes()].concat();
        let mac = signer.sign_socket_key(&content);
        URL_SAFE_NO_PAD.encode([&mac[..], &content].concat())
    }

    /// Returns `None` unless `encode` has returned `text`, with the same secret.
    pub(super) fn decode(text: &str, signer: &ReconnectionTokens) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (mac, content) = bytes.split_first_chunk()?;
        if !signer.is_socket_key_signed(content, mac) {
            return None;
        }
        let (id, rest) = content.split_first_chunk()?;
        let (account, address) = rest.split_first_chunk()?;
        Some(Self {
            id: u128::from_be_bytes(*id),
            account: Account::from_bytes(*account),
            address: str::from_utf8(address).ok()?.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use oncewire_core::session::Principal;
    use oncewire_protocol::wire::{HubName, UserId};

    use super::*;

    #[test]
    fn only_an_unchanged_key_of_the_same_secret_is_accepted() {
        let signer = ReconnectionTokens::new([1; 32]);
        let principal = Principal::of(Some(&UserId::new("ada")), None);
        let key = Key {
            id: 7,
            account: Account::new(&HubName::new("chat").unwrap(), principal),
            address: "_INBOX.abc.relay".to_owned(),
        };
        let text = key.encode(&signer);
        assert_eq!(Key::decode(&text, &signer), Some(key));
        assert_eq!(Key::decode(&text, &ReconnectionTokens::new([2; 32])), None);
        for index in 0..text.len() {
            let other = if &text[index..=index] == "A" {
                "Q"
            } else {
                "A"
            };
            let mut changed = text.clone();
            changed.replace_range(index..=index, other);
            assert_eq!(Key::decode(&changed, &signer), None, "{index}");
            assert_eq!(Key::decode(&text[..index], &signer), None, "{index}");
        }
    }
}
