//! Signs and verifies JSON web tokens: `jsonwebtoken` for the format, `ring` for the signatures.
//!
//! TLS needs `ring` anyway. The cryptography backends that come with `jsonwebtoken` would add a second
//! implementation of RSA and of the elliptic curves.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{ErrorKind, Result};
use jsonwebtoken::signature::{self, Signer, Verifier};
use jsonwebtoken::{
    Algorithm, DecodingKey, DecodingKeyKind, EncodingKey, Header, TokenData, Validation,
};
use ring::hmac;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256,
    RSA_PKCS1_2048_8192_SHA384, RSA_PKCS1_2048_8192_SHA512, RSA_PSS_2048_8192_SHA256,
    RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512, RsaPublicKeyComponents, UnparsedPublicKey,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Signs with HS256.
pub(super) fn encode(claims: &impl Serialize, key: &EncodingKey) -> Result<String> {
    install_ring_provider();
    jsonwebtoken::encode(&Header::new(Algorithm::HS256), claims, key)
}

/// Verifies an HS256 signature and decodes the claims. The caller must check the validity period
/// and the audience.
pub(super) fn decode<T: DeserializeOwned>(token: &str, key: &DecodingKey) -> Result<TokenData<T>> {
    install_ring_provider();
    let mut validation = Validation::new(Algorithm::HS256);
    validation.required_spec_claims.clear();
    validation.validate_exp = false;
    validation.validate_nbf = false;
    validation.validate_aud = false;
    jsonwebtoken::decode(token, key, &validation)
}

/// Returns true if the token is signed with `key` and `algorithm`. The algorithm in its header is ignored.
pub(super) fn has_valid_signature(token: &str, key: &DecodingKey, algorithm: Algorithm) -> bool {
    install_ring_provider();
    token.rsplit_once('.').is_some_and(|(message, signature)| {
        jsonwebtoken::crypto::verify(signature, message.as_bytes(), key, algorithm).unwrap_or(false)
    })
}

/// Decodes a token's header without checking the signature. Returns `None` if the token is malformed.
pub(super) fn unverified_header<T: DeserializeOwned>(token: &str) -> Option<T> {
    decode_part(token, 0)
}

/// Decodes a token's claims without checking the signature. Returns `None` if the token is malformed.
pub(super) fn unverified_claims<T: DeserializeOwned>(token: &str) -> Option<T> {
    decode_part(token, 1)
}

/// Decodes one of the token's three dot-separated parts as JSON. `index` is 0 for the header, and 1 for the
/// claims.
fn decode_part<T: DeserializeOwned>(token: &str, index: usize) -> Option<T> {
    if token.split('.').count() != 3 {
        return None;
    }
    let part = token.split('.').nth(index)?;
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

/// Makes `jsonwebtoken` use this module's signer and verifier, for the whole process.
fn install_ring_provider() {
    static RING: CryptoProvider = CryptoProvider {
        signer_factory: signer,
        verifier_factory: verifier,
        key_utils: KeyUtils::new_unimplemented(),
    };
    // Fails harmlessly if the crypto provider is already installed.
    let _ = RING.install_default();
}

fn signer(algorithm: &Algorithm, key: &EncodingKey) -> Result<Box<dyn JwtSigner>> {
    match algorithm {
        Algorithm::HS256 => Ok(Box::new(HmacSigner(hmac::Key::new(
            hmac::HMAC_SHA256,
            key.as_bytes(),
        )))),
        _ => Err(ErrorKind::InvalidAlgorithm.into()),
    }
}

fn verifier(&algorithm: &Algorithm, key: &DecodingKey) -> Result<Box<dyn JwtVerifier>> {
    // The key must be of the algorithm's family. Otherwise a public key could serve as an HMAC secret.
    if !key.family().algorithms().contains(&algorithm) {
        return Err(ErrorKind::InvalidAlgorithm.into());
    }
    Ok(Box::new(RingVerifier {
        algorithm,
        key: key.clone(),
    }))
}

struct HmacSigner(hmac::Key);

impl Signer<Vec<u8>> for HmacSigner {
    fn try_sign(&self, message: &[u8]) -> signature::Result<Vec<u8>> {
        Ok(hmac::sign(&self.0, message).as_ref().to_vec())
    }
}

impl JwtSigner for HmacSigner {
    fn algorithm(&self) -> Algorithm {
        Algorithm::HS256
    }
}

struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature_bytes: &Vec<u8>) -> signature::Result<()> {
        use DecodingKeyKind::{RsaModulusExponent, SecretOrDer};
        match (self.algorithm, self.key.kind()) {
            (Algorithm::HS256, SecretOrDer(key)) => hmac::verify(
                &hmac::Key::new(hmac::HMAC_SHA256, key),
                message,
                signature_bytes,
            ),
            (algorithm, RsaModulusExponent { n, e }) => {
                let parameters = match algorithm {
                    Algorithm::RS256 => &RSA_PKCS1_2048_8192_SHA256,
                    Algorithm::RS384 => &RSA_PKCS1_2048_8192_SHA384,
                    Algorithm::RS512 => &RSA_PKCS1_2048_8192_SHA512,
                    Algorithm::PS256 => &RSA_PSS_2048_8192_SHA256,
                    Algorithm::PS384 => &RSA_PSS_2048_8192_SHA384,
                    Algorithm::PS512 => &RSA_PSS_2048_8192_SHA512,
                    _ => return Err(signature::Error::new()),
                };
                RsaPublicKeyComponents { n, e }.verify(parameters, message, signature_bytes)
            }
            (Algorithm::ES384, SecretOrDer(key)) => {
                UnparsedPublicKey::new(&ECDSA_P384_SHA384_FIXED, key)
                    .verify(message, signature_bytes)
            }
            (Algorithm::ES256, SecretOrDer(key)) => {
                UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, key)
                    .verify(message, signature_bytes)
            }
            (Algorithm::EdDSA, SecretOrDer(key)) => {
                UnparsedPublicKey::new(&ED25519, key).verify(message, signature_bytes)
            }
            _ => Err(ring::error::Unspecified),
        }
        .map_err(|_| signature::Error::new())
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}
