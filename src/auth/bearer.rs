//! Extracts bearer tokens from HTTP headers.

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;

/// Returns the token in the `Authorization` header, or `None` if the header is missing, uses a scheme other
/// than `Bearer`, or has an empty token.
pub fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    Some(token.trim()).filter(|token| scheme.eq_ignore_ascii_case("bearer") && !token.is_empty())
}
