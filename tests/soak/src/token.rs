//! Signs access tokens with HS256. The gateway's `token` command can't make those for the REST API.

use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, Mac as _};
use serde_json::{Value, json};
use sha2::Sha256;

use crate::gateway::ACCESS_KEY;

/// The `Host` of all requests with these tokens, so that a token is valid at every gateway.
pub const HOST: &str = "localhost";

/// Returns a token for `path` with these claims, valid for a day.
pub fn sign(path: &str, mut claims: Value) -> String {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    claims["aud"] = format!("http://{HOST}{path}").into();
    claims["exp"] = (now.as_secs() + 86_400).into();
    let parts = [json!({"typ": "JWT", "alg": "HS256"}), claims];
    let input = parts
        .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
        .join(".");
    #[expect(clippy::expect_used, reason = "HMAC accepts a key of any length")]
    let hmac = Hmac::<Sha256>::new_from_slice(ACCESS_KEY.as_bytes()).expect("a valid key");
    format!(
        "{input}.{}",
        URL_SAFE_NO_PAD.encode(hmac.chain_update(&input).finalize().into_bytes())
    )
}
