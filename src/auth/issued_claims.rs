//! Reads the claims of an identity provider's token. Providers put the user and the roles in different
//! claims, so the gateway's settings give the names of the claims to read.
//!
//! A name is looked up in three ways, in this order, until a claim is found:
//!
//! 1. As the name of a top-level claim, such as `https://example.com/roles`.
//! 2. If it starts with `/`, as a JSON Pointer (RFC 6901), such as `/resource_access/chat/roles`.
//! 3. As keys joined by dots. The keys may contain dots themselves, as in
//!    `resource_access.chat.example.com.roles`.

use std::fmt;

use serde::Serialize;
use serde_json::Value;

use super::access_token::{TokenError, TokenTimes, is_valid_user};
use crate::telemetry::truncate_with_ellipsis;

/// The claims that name the OAuth client to which a token was issued, in the order of precedence.
const CLIENT_ID_CLAIMS: [&str; 3] = ["client_id", "azp", "cid"];
/// The length, in bytes, at which `for_log` truncates a value, such as a claim.
const LOGGED_BYTES_MAX: usize = 512;

/// The claims of a verified token. `Display` shows its audience, its OAuth client and the names of its
/// claims, for log messages.
pub struct IssuedClaims(Value);

impl IssuedClaims {
    pub(super) fn new(claims: Value) -> Self {
        Self(claims)
    }

    /// Returns the claim `name` as a list of strings, which is empty if the claim is absent. The result
    /// depends on the claim's type:
    ///
    /// * A string yields itself. But if the claim is called `scope` or `scp`, even inside another claim, the
    ///   string is split at whitespace.
    /// * An array yields those of its elements that are strings.
    /// * An object yields those of its keys whose value is `true` or a non-empty object.
    /// * Any other type yields nothing.
    pub fn list(&self, name: &str) -> Vec<String> {
        let is_scope = matches!(name.rsplit(['.', '/']).next(), Some("scope" | "scp"));
        match self.get(name) {
            // Only scopes are split. Otherwise a role named "product owner" would count as "owner".
            Some(Value::String(scopes)) if is_scope => {
                scopes.split_ascii_whitespace().map(str::to_owned).collect()
            }
            // The identity provider Zitadel sends an object that maps each role to the organizations that
            // grant it. An entry such as `{"owner": false}` grants nothing.
            Some(Value::Object(roles)) => {
                let is_granted = |grant: &Value| {
                    grant.as_bool() == Some(true)
                        || grant.as_object().is_some_and(|grant| !grant.is_empty())
                };
                roles
                    .iter()
                    .filter(|(_, grant)| is_granted(grant))
                    .map(|(role, _)| role.clone())
                    .collect()
            }
            Some(claim) => strings(claim).map(str::to_owned).collect(),
            None => Vec::new(),
        }
    }

    /// Like [`Self::list`], but returns only the values that start with `prefix`, with that prefix removed.
    /// If `prefix` is `None`, returns all values unchanged.
    pub fn list_with_prefix(&self, name: &str, prefix: Option<&str>) -> Vec<String> {
        let values = self.list(name);
        let Some(prefix) = prefix else { return values };
        values
            .iter()
            .filter_map(|value| value.strip_prefix(prefix))
            .map(str::to_owned)
            .collect()
    }

    /// Returns true if the claim `name` has the value `expected`. If the claim is a number or a boolean,
    /// `expected` is parsed as JSON and compared with it. Otherwise `expected` must be among the strings that
    /// [`Self::list`] returns for the claim.
    pub fn contains(&self, name: &str, expected: &str) -> bool {
        match self.get(name) {
            Some(claim @ (Value::Bool(_) | Value::Number(_))) => expected
                .parse::<Value>()
                .is_ok_and(|expected| expected == *claim),
            _ => self.list(name).iter().any(|value| value == expected),
        }
    }

    /// Returns the values of `aud`, or `None` if that claim is absent, null or an empty array.
    pub fn audiences(&self) -> Option<impl Iterator<Item = &str>> {
        let is_empty = |aud: &Value| aud.is_null() || aud.as_array().is_some_and(Vec::is_empty);
        self.0.get("aud").filter(|aud| !is_empty(aud)).map(strings)
    }

    /// Returns the id of the OAuth client to which the token was issued, if the token names it.
    pub fn client_id(&self) -> Option<&str> {
        CLIENT_ID_CLAIMS
            .iter()
            .find_map(|name| self.0.get(*name))?
            .as_str()
    }

    /// Returns the user id in the claim `name`, which may be a string or an integer.
    ///
    /// # Errors
    /// Fails if the claim is missing, empty or of another type, or is not a valid user id.
    pub fn user(&self, name: &str) -> Result<String, TokenError> {
        match self.get(name) {
            Some(Value::String(user)) if !is_valid_user(user) => Err(TokenError::BadUser),
            Some(Value::String(user)) if !user.is_empty() => Ok(user.clone()),
            // Floats are refused, because rounding could give two users the same id.
            Some(Value::Number(number)) if !number.is_f64() => Ok(number.to_string()),
            _ => Err(TokenError::NoUser(name.into())),
        }
    }

    /// Returns the claims `iat` and `exp`.
    pub fn times(&self, now_unix_seconds: u64) -> TokenTimes {
        let seconds = |name| self.0.get(name).and_then(Value::as_f64);
        TokenTimes::new(seconds("iat"), seconds("exp"), now_unix_seconds)
    }

    /// Returns a claim that holds a time in seconds since the Unix epoch, or `None` if it is absent. Fails if
    /// it is not a number.
    pub(super) fn time(&self, name: &str) -> Result<Option<f64>, TokenError> {
        self.0
            .get(name)
            .map(|time| {
                time.as_f64()
                    .ok_or_else(|| TokenError::ClaimType(name.into()))
            })
            .transpose()
    }

    /// Looks up a claim in the three ways that the module documentation lists.
    fn get(&self, name: &str) -> Option<&Value> {
        if let Some(claim) = self.0.get(name) {
            return Some(claim);
        }
        if name.starts_with('/')
            && let Some(claim) = self.0.pointer(name)
        {
            return Some(claim);
        }
        find_nested(&self.0, name)
    }
}

impl fmt::Display for IssuedClaims {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self
            .0
            .as_object()
            .into_iter()
            .flat_map(|claims| claims.keys())
            .collect();
        let aud = for_log(&self.0.get("aud"));
        let client_id = for_log(&self.client_id());
        write!(
            f,
            "aud={aud} client_id={client_id} names={}",
            for_log(&names)
        )
    }
}

/// Returns the value at `path` inside `outer`. `path` consists of keys joined by dots. A key may contain dots
/// itself, so each way to split the path is tried, shortest key first.
fn find_nested<'a>(outer: &'a Value, path: &str) -> Option<&'a Value> {
    let split_at =
        |(dot, _): (usize, &str)| find_nested(outer.get(&path[..dot])?, &path[dot + 1..]);
    path.match_indices('.')
        .find_map(split_at)
        .or_else(|| outer.get(path))
}

/// Iterates over a string, or over the strings of an array.
fn strings(claim: &Value) -> impl Iterator<Item = &str> {
    claim
        .as_array()
        .map_or(std::slice::from_ref(claim), Vec::as_slice)
        .iter()
        .filter_map(Value::as_str)
}

/// Formats an untrusted value as JSON of a limited length, without control characters.
pub(super) fn for_log(value: &impl Serialize) -> String {
    let json = serde_json::to_string(value).unwrap_or_default();
    truncate_with_ellipsis(&json, LOGGED_BYTES_MAX).replace(char::is_control, "?")
}
