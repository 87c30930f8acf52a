//! Access tokens for clients and applications: JWTs signed with an access key using HMAC-SHA256 (`HS256`).
//!
//! A client token allows a client to connect to a hub. A REST token allows the application to call the
//! REST API.
//!
//! An access key is a secret that the gateway shares with the application. There is a primary key and,
//! while keys are being rotated, a secondary one. The errors here also cover tokens from an issuer, an
//! external identity provider that signs with its own keys.

mod all_claims;

use jsonwebtoken::errors::ErrorKind;
use oncewire_core::hub::TokenRefusal;
use oncewire_core::log::{IssueTime, Time};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use serde_json::{Number, Value};
use url::Url;

use super::audience::{ClientAudience, ExpectedAudience, RestAudience, client_endpoint};
use super::{AccessKeys, KeyName, jwt};
pub use all_claims::all_claims;

/// Allowed clock skew between the signer and this gateway, in seconds. A token is accepted for this long
/// before its `nbf` and after its `exp`.
pub const CLOCK_SKEW_SECONDS: u64 = 300;

/// The claims of a verified client token that the gateway uses. [`all_claims()`] returns all of a token's
/// claims.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientClaims {
    /// The `sub` claim, or if that is absent or empty, `nameid` or its long form `nameidentifier`. A number is
    /// converted to text. Never empty, and always passes [`is_valid_user`].
    pub user_id: Option<String>,
    /// The `role` claim and then its long form, in token order. Not validated: unknown roles have no effect.
    pub roles: Vec<String>,
    /// The `webpubsub.group` claim: the groups that the session joins when it opens. The names are not
    /// validated.
    pub groups: Vec<String>,
    /// The times in the token.
    pub times: TokenTimes,
}

/// The `iat` and `exp` claims of a verified token.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TokenTimes {
    /// `None` if `iat` is absent or not a number. [`IssueTime::OLDEST`] if it is further ahead than the allowed clock
    /// skew, because such a token would outlast every revocation.
    pub issued_at: Option<IssueTime>,
    /// The time of `exp`.
    pub expires_at: Option<Time>,
}

impl TokenTimes {
    /// Converts the claims, which are in seconds and may have a fraction.
    pub(super) fn new(iat: Option<f64>, exp: Option<f64>, now_unix_seconds: u64) -> Self {
        let latest = now_unix_seconds.saturating_add(CLOCK_SKEW_SECONDS);
        // The conversions saturate.
        let issued_at = iat.map(|seconds| IssueTime((seconds * 1e6).round() as u64));
        Self {
            issued_at: match issued_at {
                Some(time) if time.unix_seconds() > latest => Some(IssueTime::OLDEST),
                time => time,
            },
            expires_at: exp.map(|seconds| Time((seconds * 1e3).round() as u64)),
        }
    }
}

/// The reason an access token was refused. Never contains the token.
///
/// The HTTP status is 401 unless the variant says otherwise.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token is not a JWT. A header that can't be parsed may be reported
    /// as `UnsupportedAlgorithm` instead.
    #[error("the access token is malformed")]
    Malformed,
    /// The signature is valid, but the claim with this name has the wrong type.
    #[error("the access token's claim {0} must be {expected}", expected = type_of_claim(.0))]
    ClaimType(Box<str>),
    /// The algorithm is anything other than `HS256`, such as `none`, or the header has a `crit` parameter,
    /// which demands JWT extensions that the gateway does not support.
    #[error("the access token is not signed with HS256")]
    UnsupportedAlgorithm,
    /// The signature matches none of the access keys.
    #[error("the access token is not signed with this gateway's access key")]
    BadSignature,
    /// There is no `exp` claim.
    #[error("the access token has no expiry")]
    NoExpiry,
    /// `exp` is further in the past than the allowed clock skew.
    #[error("the access token has expired")]
    Expired,
    /// The hub does not accept the token, which is genuine.
    #[error(transparent)]
    Refused(#[from] TokenRefusal),
    /// `nbf` is further in the future than the allowed clock skew.
    #[error("the access token is not valid yet")]
    NotYetValid,
    /// The user id fails [`is_valid_user`].
    #[error("the access token names an invalid user: {USER_RULE}")]
    BadUser,
    /// `aud` is absent or names another endpoint.
    #[error("the access token is for another audience: its aud names another URL; expected: {0}")]
    WrongAudience(ExpectedAudience),
    /// The token is not from an issuer, so only an access key could verify it. But tokens signed with an
    /// access key are disabled, because the setting `local_auth` is off.
    #[error("this gateway accepts no token that is signed with an access key: local_auth is off")]
    LocalAuthOff,
    /// The algorithm is neither `HS256` nor a supported public-key algorithm, or a token with a public-key
    /// algorithm has a `crit` parameter. Used in place of [`Self::UnsupportedAlgorithm`] on an endpoint that
    /// also accepts tokens from issuers.
    #[error(
        "the access token has a crit header, or is not signed with RS256, RS384, RS512, PS256, PS384, PS512, ES256, \
         ES384, EdDSA or HS256"
    )]
    UnsupportedIssuerAlgorithm,
    /// `iss` is absent, or names no issuer that is trusted for this kind of token (client or REST).
    #[error("the access token's iss is not an issuer that this gateway trusts for this endpoint")]
    UnknownIssuer,
    /// The issuer publishes no usable key with the token's `kid` and algorithm.
    #[error(
        "the access token is not signed with a current key of its issuer: none has its kid and alg"
    )]
    NotSignedByIssuer,
    /// The issuer publishes the key that the token names, but the signature is wrong.
    #[error(
        "the access token is not signed with a current key of its issuer: the signature is wrong"
    )]
    BadIssuerSignature,
    /// An issuer's token has no `aud`. Such a token is accepted only if the OAuth client to which it was
    /// issued is among the `client_ids` configured for the issuer, and this one's is not.
    #[error("the access token has no aud, and was not issued to one of client_ids")]
    NoAudience,
    /// An issuer's token has an `aud`, but no `audiences` are configured for the issuer. Such an issuer's
    /// tokens are accepted only if they have no `aud` and were issued to one of the configured `client_ids`.
    #[error("the access token has an aud, as ID tokens do, but audiences is empty")]
    UnexpectedAudience,
    /// One of the `required_claims` configured for the issuer is absent or has another value. Contains the
    /// name of the claim.
    #[error("the access token lacks the required value in its claim {0}")]
    RequiredClaim(Box<str>),
    /// `aud` matches none of the audiences configured for the issuer.
    #[error("the access token is for another audience; expected: {0}")]
    WrongIssuerAudience(ExpectedAudience),
    /// The issuer's settings name the claim that holds the user id, but that claim is missing, empty, or
    /// neither a string nor an integer. Contains the name of the claim.
    #[error("the access token names no user in its claim {0}")]
    NoUser(Box<str>),
    /// The client token is valid only for other hubs. The status is 403.
    #[error("the access token is not valid for this hub")]
    HubNotAllowed,
    /// The issuer's keys cannot be fetched. The token may be valid, so the status is 503 and the caller can
    /// retry.
    #[error("the keys of the access token's issuer can't be fetched now")]
    IssuerUnavailable,
}

impl TokenError {
    /// Returns true if the token's signature is valid, and one of its times is the reason for the refusal.
    pub fn is_due_to_time(&self) -> bool {
        matches!(self, Self::Expired | Self::NotYetValid | Self::Refused(_))
    }

    /// Returns true if this error arises only after the token's signature has been verified.
    pub fn has_good_signature(&self) -> bool {
        self.is_due_to_time()
            || matches!(
                self,
                Self::NoExpiry
                    | Self::ClaimType(_)
                    | Self::WrongAudience(_)
                    | Self::NoAudience
                    | Self::UnexpectedAudience
                    | Self::RequiredClaim(_)
                    | Self::WrongIssuerAudience(_)
                    | Self::HubNotAllowed
            )
    }
}

/// The parameters of a new client token.
#[derive(Debug, Clone)]
pub struct ClientGrant<'a> {
    /// The gateway's public base URL (`http` or `https`), with an optional path prefix.
    pub endpoint: &'a Url,
    /// The hub that the token is valid for.
    pub hub: &'a str,
    /// The user id, if any.
    pub user_id: Option<&'a str>,
    /// The roles to grant. A role is a string that names a permission, such as `webpubsub.sendToGroup`.
    pub roles: &'a [String],
    /// The groups that the session joins when it opens.
    pub groups: &'a [String],
    /// The time from signing until the token expires, in seconds.
    pub validity_seconds: u64,
}

/// An error from creating a client token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SignError {
    /// The endpoint is not an `http` or `https` URL.
    #[error("the endpoint is not an http or https URL")]
    BadEndpoint,
    /// The user id fails [`is_valid_user`], so the gateway would refuse the token.
    #[error("{USER_RULE}")]
    BadUser,
    /// The claims could not be encoded or signed.
    #[error("the access token could not be signed")]
    Failed,
}

impl AccessKeys {
    /// Verifies a client token and returns its claims.
    ///
    /// # Errors
    /// Fails if the token is invalid. The algorithm and signature are checked before any claim is used.
    pub fn verify_client_token(
        &self,
        token: &str,
        audience: &ClientAudience<'_>,
        now_unix_seconds: u64,
    ) -> Result<ClientClaims, TokenError> {
        let accepts = |aud: &str| audience.accepts(aud);
        let (mut claims, _) =
            self.verify_claims(token, accepts, || audience.expected(), now_unix_seconds)?;
        let user_id = claims.take_user();
        if user_id.as_deref().is_some_and(|user| !is_valid_user(user)) {
            return Err(TokenError::BadUser);
        }
        let mut roles = OneOrMany::into_vec(claims.role);
        roles.extend(OneOrMany::into_vec(claims.long_role));
        Ok(ClientClaims {
            user_id,
            roles,
            groups: OneOrMany::into_vec(claims.group),
            times: TokenTimes::new(claims.iat.as_f64(), claims.exp, now_unix_seconds),
        })
    }

    /// Creates a client token, signed with the primary key.
    ///
    /// # Errors
    /// Fails if the endpoint is not an `http` or `https` URL, the user id is invalid, or signing fails.
    pub fn sign_client_token(
        &self,
        grant: &ClientGrant<'_>,
        issued_at: IssueTime,
    ) -> Result<String, SignError> {
        let endpoint = grant.client_endpoint()?;
        if grant.user_id.is_some_and(|user| !is_valid_user(user)) {
            return Err(SignError::BadUser);
        }
        let claims = SignedClaims {
            aud: endpoint.as_str(),
            iat: to_seconds(issued_at),
            exp: issued_at
                .unix_seconds()
                .saturating_add(grant.validity_seconds),
            sub: grant.user_id,
            role: grant.roles,
            group: grant.groups,
        };
        jwt::encode(&claims, &self.current().signing_key).map_err(|_| SignError::Failed)
    }

    /// Creates a client token and returns the URL to connect with:
    /// `ws(s)://host[:port][/prefix]/client/hubs/{hub}?access_token=…`.
    ///
    /// # Errors
    /// Same as `sign_client_token`.
    pub fn client_url(
        &self,
        grant: &ClientGrant<'_>,
        issued_at: IssueTime,
    ) -> Result<Url, SignError> {
        let token = self.sign_client_token(grant, issued_at)?;
        let mut url = grant.client_endpoint()?;
        let scheme = if url.scheme() == "https" { "wss" } else { "ws" };
        url.set_scheme(scheme)
            .map_err(|()| SignError::BadEndpoint)?;
        url.query_pairs_mut().append_pair("access_token", &token);
        Ok(url)
    }

    /// Creates a token for REST requests to `url`, signed with the primary key.
    ///
    /// # Errors
    /// Fails if signing fails.
    pub fn sign_rest_token(
        &self,
        url: &Url,
        now_unix_seconds: u64,
        validity_seconds: u64,
    ) -> Result<String, SignError> {
        let exp = now_unix_seconds.saturating_add(validity_seconds);
        let claims = SignedClaims {
            aud: url.as_str(),
            iat: now_unix_seconds.into(),
            exp,
            sub: None,
            role: &[],
            group: &[],
        };
        jwt::encode(&claims, &self.current().signing_key).map_err(|_| SignError::Failed)
    }

    /// Verifies an application's token for one request to the REST API, and returns the name of the key that
    /// signed it.
    ///
    /// Of the claims, only the audience and the validity period matter, because an access key grants every
    /// operation.
    ///
    /// # Errors
    /// Fails if the token is malformed, wrongly signed, outside its validity period, or for another URL.
    pub fn verify_rest_token(
        &self,
        token: &str,
        audience: &RestAudience<'_>,
        now_unix_seconds: u64,
    ) -> Result<KeyName, TokenError> {
        let accepts = |aud: &str| audience.accepts(aud);
        self.verify_claims(token, accepts, || audience.expected(), now_unix_seconds)
            .map(|(_, key)| key)
    }

    /// Checks the signature, the validity period and the audience, in that order. `accepts` tests one `aud`
    /// value, and `expected` describes the accepted ones for the error. Returns the claims, with `aud`
    /// removed, and the name of the key that signed the token.
    fn verify_claims(
        &self,
        token: &str,
        accepts: impl Fn(&str) -> bool,
        expected: impl FnOnce() -> ExpectedAudience,
        now_unix_seconds: u64,
    ) -> Result<(ReceivedClaims, KeyName), TokenError> {
        let (mut claims, key) = self.verify_signature(token)?;
        check_validity_period(claims.exp, claims.nbf, now_unix_seconds)?;
        if !OneOrMany::into_vec(claims.aud.take())
            .iter()
            .any(|aud| accepts(aud))
        {
            return Err(TokenError::WrongAudience(expected()));
        }
        Ok((claims, key))
    }

    /// Verifies the signature with the primary access key and, if that does not match, with the secondary.
    /// Returns the claims, still unchecked, and the name of the key that signed them.
    fn verify_signature(&self, token: &str) -> Result<(ReceivedClaims, KeyName), TokenError> {
        let mut token_error = TokenError::BadSignature;
        let keys = self.current();
        let names = [KeyName::Primary, KeyName::Secondary];
        for (key, name) in keys.verifying_keys.iter().zip(names) {
            match jwt::decode::<ReceivedClaims>(token, key) {
                Ok(verified) if verified.header.crit.is_some() => {
                    return Err(TokenError::UnsupportedAlgorithm);
                }
                Ok(verified) => return Ok((verified.claims, name)),
                Err(error) => token_error = to_token_error(error.kind(), token),
            }
            if token_error == TokenError::Malformed
                && jwt::has_valid_signature(token, key, jsonwebtoken::Algorithm::HS256)
                && let Some(name) = first_mistyped_claim(token)
            {
                return Err(TokenError::ClaimType(name));
            }
            if token_error != TokenError::BadSignature {
                break;
            }
        }
        Err(token_error)
    }
}

impl ClientGrant<'_> {
    /// Returns the URL at which clients connect to the hub, which is also the token's audience.
    fn client_endpoint(&self) -> Result<Url, SignError> {
        if !matches!(self.endpoint.scheme(), "http" | "https") {
            return Err(SignError::BadEndpoint);
        }
        client_endpoint(self.endpoint, self.hub).ok_or(SignError::BadEndpoint)
    }
}

/// Checks the expiry (`exp`), which is required, and the start (`nbf`), allowing for clock skew. Both are in
/// seconds since the Unix epoch.
pub(super) fn check_validity_period(
    exp: Option<f64>,
    nbf: Option<f64>,
    now_unix_seconds: u64,
) -> Result<(), TokenError> {
    // Both claims may be fractional. So compare as `f64`, which holds integers below 2^53 exactly.
    let now = now_unix_seconds as f64;
    let skew = CLOCK_SKEW_SECONDS as f64;
    match exp {
        None => return Err(TokenError::NoExpiry),
        Some(exp) if now > exp + skew => return Err(TokenError::Expired),
        Some(_) => {}
    }
    if nbf.is_some_and(|nbf| nbf > now + skew) {
        return Err(TokenError::NotYetValid);
    }
    Ok(())
}

/// Returns the value of `iat`. It has a fraction only if it needs one.
fn to_seconds(time: IssueTime) -> Number {
    let whole = time.unix_seconds();
    if time == IssueTime::from_unix_seconds(whole) {
        return whole.into();
    }
    Number::from_f64(time.0 as f64 / 1e6).unwrap_or_else(|| whole.into())
}

fn to_token_error(kind: &ErrorKind, token: &str) -> TokenError {
    match kind {
        ErrorKind::InvalidSignature => TokenError::BadSignature,
        ErrorKind::InvalidAlgorithm | ErrorKind::UnsupportedAlgorithm => {
            TokenError::UnsupportedAlgorithm
        }
        // An algorithm unknown to the library, notably `none`, is reported as a JSON error.
        ErrorKind::Json(_) if jsonwebtoken::decode_header(token).is_err() => {
            TokenError::UnsupportedAlgorithm
        }
        ErrorKind::InvalidToken
            if jsonwebtoken::decode_header(token).is_ok_and(|header| header.crit.is_some()) =>
        {
            TokenError::UnsupportedAlgorithm
        }
        _ => TokenError::Malformed,
    }
}

/// Returns the name of the first of the `ReceivedClaims` that has the wrong type.
fn first_mistyped_claim(token: &str) -> Option<Box<str>> {
    let claims: Box<RawValue> = jwt::unverified_claims(token)?;
    let error = serde_path_to_error::deserialize::<_, ReceivedClaims>(&*claims).err()?;
    match error.path().iter().next()? {
        serde_path_to_error::Segment::Map { key } => Some(key.as_str().into()),
        _ => None,
    }
}

/// Describes the type that one of the `ReceivedClaims` must have.
fn type_of_claim(name: &str) -> &'static str {
    match name {
        "exp" | "nbf" => "a number",
        _ if name == "sub" || name.contains("nameid") => "a string or a number",
        _ => "a string or an array of strings",
    }
}

/// The claims that are read from a token.
#[derive(Deserialize)]
struct ReceivedClaims {
    aud: Option<OneOrMany>,
    exp: Option<f64>,
    nbf: Option<f64>,
    #[serde(default)]
    iat: Value,
    #[serde(default, deserialize_with = "string_or_number")]
    sub: Option<String>,
    #[serde(default, deserialize_with = "string_or_number")]
    nameid: Option<String>,
    #[serde(default, deserialize_with = "string_or_number")]
    #[serde(rename = "http://schemas.xmlsoap.org/ws/2005/05/identity/claims/nameidentifier")]
    name_identifier: Option<String>,
    role: Option<OneOrMany>,
    #[serde(rename = "http://schemas.microsoft.com/ws/2008/06/identity/claims/role")]
    long_role: Option<OneOrMany>,
    #[serde(rename = "webpubsub.group")]
    group: Option<OneOrMany>,
}

impl ReceivedClaims {
    fn take_user(&mut self) -> Option<String> {
        let users = [&mut self.sub, &mut self.nameid, &mut self.name_identifier];
        let mut users = users.into_iter().filter_map(Option::take);
        users.find(|user| !user.is_empty())
    }
}

/// Returns the user that a token for an access key names, without checking its signature.
pub fn unverified_user(token: &str) -> Option<String> {
    jwt::unverified_claims::<ReceivedClaims>(token)?.take_user()
}

/// Deserializes a string, or a number exactly as written. Some applications use numeric user ids.
fn string_or_number<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<String>, D::Error> {
    let Some(claim) = Option::<Box<RawValue>>::deserialize(deserializer)? else {
        return Ok(None);
    };
    let text = claim.get();
    if text.starts_with(|first: char| first == '-' || first.is_ascii_digit()) {
        return Ok(Some(text.to_owned()));
    }
    serde_json::from_str(text).map_err(|_| D::Error::custom("neither a string nor a number"))
}

/// The rule of [`is_valid_user`], for error messages.
pub const USER_RULE: &str =
    "a user id may not have control characters, start or end with white space, or be '.' or '..'";

/// Returns true if HTTP carries this user id unchanged.
///
/// Event handlers get the id in a header, which a line break would end, and which loses the spaces around its value:
/// `"admin "` would arrive as `admin`. REST calls such as `:revokeTokens` have it in their path, where `.` and `..`
/// lead elsewhere.
pub fn is_valid_user(user: &str) -> bool {
    let fits_header = !user.contains(char::is_control) && user.trim() == user;
    let fits_path = !matches!(user, "." | "..");
    fits_header && fits_path
}

/// A claim that is a string or an array of strings. JWT libraries may write a single value as a string, and
/// several as an array.
#[derive(Deserialize)]
#[serde(untagged)]
enum OneOrMany {
    One(String),
    Many(Vec<String>),
}

impl OneOrMany {
    fn into_vec(claim: Option<Self>) -> Vec<String> {
        match claim {
            None => Vec::new(),
            Some(Self::One(value)) => vec![value],
            Some(Self::Many(values)) => values,
        }
    }
}

/// The claims that the gateway puts in a client token or a REST token.
#[derive(Serialize)]
struct SignedClaims<'a> {
    aud: &'a str,
    iat: Number,
    exp: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    sub: Option<&'a str>,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    role: &'a [String],
    #[serde(
        rename = "webpubsub.group",
        skip_serializing_if = "<[String]>::is_empty"
    )]
    group: &'a [String],
}

#[cfg(test)]
mod tests;
