//! The public keys of an identity provider: a JSON web key set (RFC 7517).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, DecodingKey};
use serde::Deserialize;
use serde_json::Value;

/// The keys in a JSON web key set that can verify RS256, ES256 or EdDSA.
pub struct PublicKeys(Vec<PublicKey>);

/// A public key, bound to one algorithm regardless of what a token's header says.
#[derive(Clone)]
pub struct PublicKey {
    id: Option<String>,
    pub(super) algorithm: Algorithm,
    pub(super) key: DecodingKey,
}

impl PublicKeys {
    /// Parses a JSON web key set, or returns `None` if `json` is not one. Skips keys that are malformed, of
    /// an unsupported type, or not meant for verifying signatures.
    pub fn parse(json: &[u8]) -> Option<Self> {
        let set: Value = serde_json::from_slice(json).ok()?;
        let keys = set.get("keys")?.as_array()?;
        Some(Self(keys.iter().filter_map(|key| Jwk::deserialize(key).ok()?.into_public_key()).collect()))
    }

    /// Returns the `kid` of each key, sorted. A key without a `kid` yields an empty string.
    pub fn ids(&self) -> Vec<&str> {
        let mut ids: Vec<_> = self.0.iter().map(|key| key.id.as_deref().unwrap_or_default()).collect();
        ids.sort_unstable();
        ids
    }

    /// Returns the key with this algorithm and id. Without an id, exactly one key must have the algorithm, so
    /// that a token never costs more than one verification.
    pub(super) fn find(&self, algorithm: Algorithm, id: Option<&str>) -> Option<&PublicKey> {
        let mut candidates = self.0.iter().filter(|key| key.algorithm == algorithm);
        match id {
            Some(_) => candidates.find(|key| key.id.as_deref() == id),
            None => candidates.next().filter(|_| candidates.next().is_none()),
        }
    }
}

/// One JSON web key, with the field names of RFC 7517 and RFC 7518.
#[derive(Deserialize)]
struct Jwk {
    kty: String,
    kid: Option<String>,
    alg: Option<Algorithm>,
    r#use: Option<String>,
    key_ops: Option<Vec<String>>,
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

impl Jwk {
    fn into_public_key(self) -> Option<PublicKey> {
        let (algorithm, key) = match (self.kty.as_str(), self.crv.as_deref()) {
            ("RSA", _) => (
                Algorithm::RS256,
                DecodingKey::from_rsa_raw_components(&decode_integer(&self.n?)?, &decode_integer(&self.e?)?),
            ),
            ("EC", Some("P-256")) => {
                (Algorithm::ES256, DecodingKey::from_ec_components(&self.x?, &self.y?).ok()?)
            }
            ("OKP", Some("Ed25519")) => (Algorithm::EdDSA, DecodingKey::from_ed_components(&self.x?).ok()?),
            _ => return None,
        };
        let can_verify = self.alg.is_none_or(|declared| declared == algorithm)
            && self.r#use.is_none_or(|key_use| key_use == "sig")
            && self.key_ops.is_none_or(|operations| operations.iter().any(|operation| operation == "verify"));
        can_verify.then_some(PublicKey { id: self.kid, algorithm, key })
    }
}

/// Decodes a base64url integer. Some providers add base64 padding, and providers written in Java add leading
/// zero bytes, which `ring` rejects. Both are stripped.
fn decode_integer(base64: &str) -> Option<Vec<u8>> {
    let bytes = URL_SAFE_NO_PAD.decode(base64.trim_end_matches('=')).ok()?;
    Some(bytes.into_iter().skip_while(|byte| *byte == 0).collect())
}
