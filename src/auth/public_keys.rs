//! The public keys of an identity provider: a JSON web key set (RFC 7517).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::Algorithm::{ES256, ES384, EdDSA, PS256, PS384, PS512, RS256, RS384, RS512};
use jsonwebtoken::{Algorithm, DecodingKey};
use serde::Deserialize;
use serde_json::Value;

use super::issued_claims::for_log;

/// The minimum size of an RSA modulus: 2,048 bits (RFC 7518).
const RSA_BYTES_MIN: usize = 256;
/// The first byte of an elliptic curve point that is encoded with both coordinates, as the SEC 1 standard
/// defines.
const UNCOMPRESSED_POINT: u8 = 4;

/// The keys in a JSON web key set that can verify signatures. A key that suits several algorithms has one
/// entry for each.
pub struct PublicKeys(Vec<PublicKey>);

/// A public key, together with the one algorithm that it is used for. The algorithm suits the type of the
/// key, and equals the key's `alg` field if it has one.
#[derive(Clone)]
pub struct PublicKey {
    /// The key's id (`kid`), if it has one.
    id: Option<String>,
    pub(super) algorithm: Algorithm,
    pub(super) key: DecodingKey,
}

impl PublicKeys {
    /// Parses a JSON web key set, or returns `None` if `json` is not one. Skips keys that are malformed, too
    /// short, of an unsupported type, or not meant for verifying signatures.
    pub fn parse(json: &[u8]) -> Option<Self> {
        let set: Value = serde_json::from_slice(json).ok()?;
        let mut keys = Vec::new();
        for key in set.get("keys")?.as_array()? {
            match Jwk::deserialize(key).ok().and_then(Jwk::into_public_keys) {
                Some(entries) => keys.extend(entries),
                None => tracing::debug!(
                    kid = %for_log(&key.get("kid")),
                    "a key of an issuer is skipped: it is not for signatures, unsupported, too short or malformed"
                ),
            }
        }
        Some(Self(keys))
    }

    /// Returns the distinct `kid`s of the keys, sorted. A key without a `kid` yields an empty string.
    pub fn ids(&self) -> Vec<&str> {
        let mut ids: Vec<_> = self
            .0
            .iter()
            .map(|key| key.id.as_deref().unwrap_or_default())
            .collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// Returns the key for a token whose header has this algorithm and key id (`kid`).
    ///
    /// If the token has no key id, the result is `None` unless exactly one key has the algorithm. Several
    /// keys are not tried in turn, so that a token never costs more than one signature verification.
    pub(super) fn find(&self, algorithm: Algorithm, id: Option<&str>) -> Option<&PublicKey> {
        let mut candidates = self.0.iter().filter(|key| key.algorithm == algorithm);
        if id.is_some() {
            return candidates.find(|key| key.id.as_deref() == id);
        }
        let first = candidates.next()?;
        candidates.next().is_none().then_some(first)
    }
}

/// Returns the public-key algorithm with this name, if it is supported. ES512 is not, because `ring` lacks
/// its curve.
pub(super) fn parse_algorithm(name: &str) -> Option<Algorithm> {
    Some(match name {
        "RS256" => RS256,
        "RS384" => RS384,
        "RS512" => RS512,
        "PS256" => PS256,
        "PS384" => PS384,
        "PS512" => PS512,
        "ES256" => ES256,
        "ES384" => ES384,
        // `Ed25519` is the newer name, from RFC 9864.
        "EdDSA" | "Ed25519" => EdDSA,
        _ => return None,
    })
}

/// One JSON web key, with the field names of RFC 7517 and RFC 7518.
#[derive(Deserialize)]
struct Jwk {
    kty: String,
    kid: Option<String>,
    alg: Option<String>,
    r#use: Option<String>,
    key_ops: Option<Vec<String>>,
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

impl Jwk {
    /// Returns one entry for each algorithm that the key may verify, or `None` if there is none. A key that
    /// declares its algorithm may verify only that one.
    fn into_public_keys(self) -> Option<Vec<PublicKey>> {
        let (algorithms, key): (&[Algorithm], _) = match (self.kty.as_str(), self.crv.as_deref()) {
            ("RSA", _) => (&[RS256, RS384, RS512, PS256, PS384, PS512], self.rsa_key()?),
            ("EC", Some("P-256")) => (&[ES256], self.ec_key(32)?),
            ("EC", Some("P-384")) => (&[ES384], self.ec_key(48)?),
            ("OKP", Some("Ed25519")) => (
                &[EdDSA],
                DecodingKey::from_ed_components(self.x.as_deref()?).ok()?,
            ),
            _ => return None,
        };
        // .NET writes an empty list for a key without restrictions.
        let operations = self.key_ops.unwrap_or_default();
        let can_verify = self.r#use.is_none_or(|key_use| key_use == "sig")
            && (operations.is_empty() || operations.iter().any(|operation| operation == "verify"));
        let is_allowed = |algorithm: &Algorithm| {
            self.alg
                .as_deref()
                .is_none_or(|declared| parse_algorithm(declared) == Some(*algorithm))
        };
        let entry = |algorithm| PublicKey {
            id: self.kid.clone(),
            algorithm,
            key: key.clone(),
        };
        let entries: Vec<_> = algorithms
            .iter()
            .copied()
            .filter(is_allowed)
            .map(entry)
            .collect();
        (can_verify && !entries.is_empty()).then_some(entries)
    }

    fn rsa_key(&self) -> Option<DecodingKey> {
        let modulus = decode_integer(self.n.as_deref()?)?;
        let exponent = decode_integer(self.e.as_deref()?)?;
        if modulus.len() < RSA_BYTES_MIN {
            return None;
        }
        Some(DecodingKey::from_rsa_raw_components(&modulus, &exponent))
    }

    /// Returns the elliptic curve key with the coordinates `x` and `y`, each padded with leading zeros to
    /// `coordinate_bytes`. Returns `None` if a coordinate is missing, malformed or too long.
    fn ec_key(&self, coordinate_bytes: usize) -> Option<DecodingKey> {
        let mut point = vec![UNCOMPRESSED_POINT];
        for coordinate in [&self.x, &self.y] {
            let coordinate = decode_integer(coordinate.as_deref()?)?;
            let padding = coordinate_bytes.checked_sub(coordinate.len())?;
            point.resize(point.len() + padding, 0);
            point.extend(coordinate);
        }
        Some(DecodingKey::from_ec_der(&point))
    }
}

/// Decodes a base64url integer. Some providers add base64 padding, and providers written in Java add leading
/// zero bytes, which `ring` rejects. Both are stripped.
fn decode_integer(base64: &str) -> Option<Vec<u8>> {
    let bytes = URL_SAFE_NO_PAD.decode(base64.trim_end_matches('=')).ok()?;
    Some(bytes.into_iter().skip_while(|byte| *byte == 0).collect())
}
