//! Fetches the public keys of a token issuer (an identity provider) from a configured URL, or through OpenID
//! Connect discovery: first the discovery document, then the key set at its `jwks_uri`.

use std::time::Duration;

use axum::http::header::{ACCEPT, USER_AGENT};
use axum::http::{Request, StatusCode};
use bytes::Bytes;
use serde::Deserialize;
use url::Url;

use crate::auth::PublicKeys;
use crate::config::{KeySource, Oidc};
use crate::http::{FetchError, HttpClient, Limits};
use crate::text;

/// The limits of a request for the discovery document or the key set.
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(10),
    body_bytes_max: 256 * 1024,
};

/// An error fetching an issuer's keys. In the messages, "its" refers to the issuer. The `&str` of a variant
/// names the document that was requested, and the `String` is the origin that it was requested from.
#[derive(Debug, thiserror::Error)]
pub(super) enum DiscoveryError {
    #[error("its {0}: {1} (from {2})")]
    Fetch(&'static str, FetchError, String),
    #[error("its {0}: status {1} (from {2})")]
    Status(&'static str, StatusCode, String),
    #[error("its discovery document is not JSON with issuer and jwks_uri")]
    BadDocument,
    #[error(
        "its discovery document names the issuer {0:.256}: the configured issuer must match exactly"
    )]
    IssuerMismatch(String),
    #[error("its jwks_uri must be https, without a user: set jwks_url, or allow_insecure_http")]
    InsecureJwksUri,
    #[error("its key set is not JSON with a list of keys")]
    BadKeySet,
}

/// Fetches the keys of one issuer.
pub(super) struct Discovery {
    pub client: HttpClient,
    /// The URL of the issuer's key set, or of its discovery document.
    pub source: KeySource,
}

/// The fields of a discovery document that the gateway uses.
#[derive(Deserialize)]
struct Document {
    issuer: String,
    jwks_uri: Url,
}

impl Discovery {
    /// Fetches the keys. The discovery document is read every time, because a provider may move its key set.
    pub(super) async fn fetch(&self, settings: &Oidc) -> Result<PublicKeys, DiscoveryError> {
        let url = match &self.source {
            KeySource::KeySet(url) => url.clone(),
            KeySource::Discovery(url) => self.discover(url, settings).await?,
        };
        let key_set = self.get("key set", &url).await?;
        PublicKeys::parse(key_set.as_bytes()).ok_or(DiscoveryError::BadKeySet)
    }

    /// Returns the URL of the key set that the discovery document at `url` names.
    async fn discover(&self, url: &Url, settings: &Oidc) -> Result<Url, DiscoveryError> {
        let document = self.get("discovery document", url).await?;
        let Document { issuer, jwks_uri } =
            serde_json::from_str(&document).map_err(|_| DiscoveryError::BadDocument)?;
        if issuer != settings.issuer {
            return Err(DiscoveryError::IssuerMismatch(
                issuer.escape_debug().to_string(),
            ));
        }
        let is_downgrade = url.scheme() == "https" && jwks_uri.scheme() != "https";
        if !settings.may_fetch(&jwks_uri) || (is_downgrade && !settings.allow_insecure_http) {
            return Err(DiscoveryError::InsecureJwksUri);
        }
        Ok(jwks_uri)
    }

    /// Downloads the document at `url`. `resource` names that document in error messages.
    async fn get(&self, resource: &'static str, url: &Url) -> Result<String, DiscoveryError> {
        let origin = || url.origin().ascii_serialization();
        let fetch_error = |error| DiscoveryError::Fetch(resource, error, origin());
        let request = Request::get(url.as_str())
            .header(ACCEPT, "application/json, application/jwk-set+json")
            // Firewalls in front of providers often refuse requests without a `User-Agent`.
            .header(USER_AGENT, "oncewire")
            .body(Bytes::new())
            .map_err(|_| fetch_error(FetchError::BadUrl))?;
        let response = self
            .client
            .fetch(request, LIMITS)
            .await
            .map_err(fetch_error)?;
        match response.status() {
            StatusCode::OK => Ok(text::decode_lossy(response.body()).into_owned()),
            status => Err(DiscoveryError::Status(resource, status, origin())),
        }
    }
}
