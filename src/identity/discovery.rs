//! Fetches the public keys of a token issuer (an identity provider) through OpenID Connect discovery: first
//! the discovery document, then the key set at its `jwks_uri`.

use std::time::Duration;

use axum::http::header::{ACCEPT, USER_AGENT};
use axum::http::{Request, StatusCode};
use bytes::Bytes;
use serde::Deserialize;
use url::Url;

use crate::auth::PublicKeys;
use crate::config::is_loopback;
use crate::http::{FetchError, HttpClient, Limits};

/// Limits for each of the two requests.
const LIMITS: Limits = Limits { timeout: Duration::from_secs(10), body_bytes_max: 256 * 1024 };

/// An error fetching an issuer's keys. In the messages, "its" refers to the issuer. The `&str` of a variant
/// names the document that was requested.
#[derive(Debug, thiserror::Error)]
pub(super) enum DiscoveryError {
    #[error("its {0}: {1}")]
    Fetch(&'static str, FetchError),
    #[error("its {0}: status {1}")]
    Status(&'static str, StatusCode),
    #[error("its discovery document is not JSON with issuer and jwks_uri")]
    BadDocument,
    #[error("its discovery document names the issuer {0:.256}: the configured issuer must match exactly")]
    IssuerMismatch(String),
    #[error("its jwks_uri must be https")]
    InsecureJwksUri,
    #[error("its key set is not JSON with a list of keys")]
    BadKeySet,
}

/// The discovery endpoint of one issuer.
pub(super) struct Discovery {
    pub client: HttpClient,
    /// The URL of the discovery document.
    pub url: Url,
    /// The configured issuer, which the discovery document must name exactly.
    pub issuer: String,
}

/// The fields of a discovery document that the gateway uses.
#[derive(Deserialize)]
struct Document {
    issuer: String,
    jwks_uri: Url,
}

impl Discovery {
    /// Fetches the keys. The discovery document is read every time, because a provider may move its key set.
    pub(super) async fn fetch(&self) -> Result<PublicKeys, DiscoveryError> {
        let document = self.get("discovery document", &self.url).await?;
        let Document { issuer, jwks_uri } =
            serde_json::from_slice(&document).map_err(|_| DiscoveryError::BadDocument)?;
        if issuer != self.issuer {
            return Err(DiscoveryError::IssuerMismatch(issuer.escape_debug().to_string()));
        }
        let is_local = self.url.scheme() == "http" && is_loopback(&jwks_uri);
        if jwks_uri.scheme() != "https" && !is_local {
            return Err(DiscoveryError::InsecureJwksUri);
        }
        PublicKeys::parse(&self.get("key set", &jwks_uri).await?).ok_or(DiscoveryError::BadKeySet)
    }

    async fn get(&self, resource: &'static str, url: &Url) -> Result<Bytes, DiscoveryError> {
        let fetch_error = |error| DiscoveryError::Fetch(resource, error);
        let request = Request::get(url.as_str())
            .header(ACCEPT, "application/json, application/jwk-set+json")
            // Firewalls in front of providers often refuse requests without a `User-Agent`.
            .header(USER_AGENT, "oncewire")
            .body(Bytes::new())
            .map_err(|_| fetch_error(FetchError::BadUrl))?;
        let response = self.client.fetch(request, LIMITS).await.map_err(fetch_error)?;
        match response.status() {
            StatusCode::OK => Ok(response.into_body()),
            status => Err(DiscoveryError::Status(resource, status)),
        }
    }
}
