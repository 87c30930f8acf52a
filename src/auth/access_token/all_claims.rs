//! Extracts an access token's raw claims, for callers that interpret them on their own.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use crate::auth::jwt;

/// Returns the name and values of every claim in an already verified token.
///
/// A claim that is an array yields one value per element, and any other claim yields a single value. Values
/// other than strings are returned as JSON text. The result is empty if the token is malformed.
pub fn all_claims(verified_token: &str) -> Vec<(String, Vec<String>)> {
    let claims: BTreeMap<String, Box<RawValue>> =
        jwt::unverified_claims(verified_token).unwrap_or_default();
    claims
        .into_iter()
        .map(|(name, value)| (name, claim_values(&value)))
        .collect()
}

fn claim_values(claim: &RawValue) -> Vec<String> {
    match serde_json::from_str::<Vec<&RawValue>>(claim.get()) {
        Ok(list) => list.into_iter().map(claim_text).collect(),
        Err(_) => vec![claim_text(claim)],
    }
}

/// Returns a JSON string without its quotes and escapes, and any other value as its JSON text.
fn claim_text(value: &RawValue) -> String {
    serde_json::from_str(value.get()).unwrap_or_else(|_| value.get().to_owned())
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    use super::*;

    fn token(payload: &str) -> String {
        format!("header.{}.signature", URL_SAFE_NO_PAD.encode(payload))
    }

    #[test]
    fn strings_are_returned_unquoted_and_other_values_as_json() {
        let claims = all_claims(&token(
            r#"{"sub":"a\u00e9\"n","exp":1900000000,"nbf":1.50,"admin":true,"none":null,
                "role":["a","b"],"mixed":["x",7,[1, 2],{"k":"v"}],"deep":{"k": 1},"empty":[]}"#,
        ));
        let claims: Vec<_> = claims
            .iter()
            .map(|(name, claim_values)| (name.as_str(), claim_values.join("|")))
            .collect();
        assert_eq!(
            claims,
            [
                ("admin", "true".to_owned()),
                ("deep", r#"{"k": 1}"#.to_owned()),
                ("empty", String::new()),
                ("exp", "1900000000".to_owned()),
                ("mixed", r#"x|7|[1, 2]|{"k":"v"}"#.to_owned()),
                ("nbf", "1.50".to_owned()),
                ("none", "null".to_owned()),
                ("role", "a|b".to_owned()),
                ("sub", "aé\"n".to_owned()),
            ]
        );
        assert_eq!(
            all_claims(&token(r#"{"empty":[]}"#)),
            [("empty".to_owned(), Vec::new())]
        );
    }

    #[test]
    fn a_malformed_token_has_no_claims() {
        for invalid in ["", "a", "a.b.c", "..", &token("[]"), &token("{")] {
            assert_eq!(all_claims(invalid), [], "{invalid}");
        }
    }
}
