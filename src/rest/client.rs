//! The client with which the command line calls the REST API, the admin API and the control socket.

use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::http::{Method, Request, Response, StatusCode};
use bytes::Bytes;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use url::Url;

use crate::auth::AccessKeys;
use crate::config::Secret;
use crate::engine::wall_clock;
use crate::http::{FetchError, HttpClient, Limits};

const API_VERSION: &str = "2024-12-01";
/// The lifetime of each request's token, in seconds.
const TOKEN_SECONDS: u64 = 300;

/// A client for the operations under one URL.
pub struct ApiClient {
    /// Sends the requests.
    pub http: HttpClient,
    /// The URL to which an operation's path is appended, such as `http://localhost/admin/api`.
    pub base: Url,
    /// Authorizes the requests.
    pub credential: Credential,
    /// The timeout and the maximum response size of each request.
    pub limits: Limits,
}

/// The means by which a client authorizes its requests.
pub enum Credential {
    /// Nothing, which is enough for the control socket and the admin API of `oncewire dev`.
    None,
    /// The admin key, for the admin API.
    AdminKey(Secret),
    /// The keys that sign a token for each request to the REST API.
    AccessKeys(Box<AccessKeys>),
}

/// The reason why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The request could not be built, so nothing was sent.
    #[error("{0}")]
    Invalid(String),
    /// No complete response arrived. The operation may have taken effect.
    #[error(transparent)]
    NoResponse(#[from] FetchError),
    /// The gateway responded with an error.
    #[error("{message}")]
    Refused {
        /// The response's status.
        status: StatusCode,
        /// The gateway's explanation. It may quote names that clients chose, so escape it for display.
        message: String,
    },
    /// The response, which has this status, is not one that the API gives.
    #[error("unexpected response: {0}")]
    Unexpected(StatusCode),
}

/// The properties by which a `RestError` is recognized.
#[derive(Deserialize)]
struct ErrorBody {
    #[serde(rename = "code")]
    _code: String,
    message: String,
}

impl ApiClient {
    /// Sends a request once. `path` has the segments after the base URL, and `body` is JSON or empty.
    ///
    /// # Errors
    /// Fails unless a response with a 2xx status arrives.
    pub async fn call(
        &self,
        method: Method,
        path: &[&str],
        query: &[(&str, &str)],
        body: String,
    ) -> Result<Response<Bytes>, CallError> {
        let mut url = self.base.clone();
        url.path_segments_mut()
            .map_err(|()| invalid("the URL must be an http or https URL"))?
            .pop_if_empty()
            .extend(path);
        let mut request = Request::builder()
            .method(method)
            .header(CONTENT_TYPE, "application/json");
        match &self.credential {
            Credential::None => {}
            Credential::AdminKey(key) => {
                request = request.header(AUTHORIZATION, format!("Bearer {}", key.expose()));
            }
            Credential::AccessKeys(keys) => {
                let now = wall_clock().unix_seconds();
                let token = keys
                    .sign_rest_token(&url, now, TOKEN_SECONDS)
                    .map_err(invalid)?;
                request = request.header(AUTHORIZATION, format!("Bearer {token}"));
                url.query_pairs_mut()
                    .append_pair("api-version", API_VERSION);
            }
        }
        url.query_pairs_mut().extend_pairs(query);
        let request = request
            .uri(url.as_str())
            .body(body.into())
            .map_err(invalid)?;
        let response = self.http.fetch(request, self.limits).await?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        match serde_json::from_slice(response.body()) {
            Ok(ErrorBody { message, .. }) => Err(CallError::Refused { status, message }),
            Err(_) => Err(CallError::Unexpected(status)),
        }
    }

    /// Like [`ApiClient::call`], but sends no body, and parses the response's JSON.
    ///
    /// # Errors
    /// Also fails if the response is not a `T`.
    pub async fn call_for_json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &[&str],
        query: &[(&str, &str)],
    ) -> Result<T, CallError> {
        let response = self.call(method, path, query, String::new()).await?;
        serde_json::from_slice(response.body())
            .map_err(|_| CallError::Unexpected(response.status()))
    }
}

fn invalid(error: impl ToString) -> CallError {
    CallError::Invalid(error.to_string())
}
