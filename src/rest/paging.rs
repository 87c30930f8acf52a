//! The parts that all paginated operations share.

use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Serialize;
use url::Url;

use super::body::MemoryCharge;
use super::error::RestError;
use super::{Request, RestApi};

/// A JSON response. It stays charged to the memory budget until the response body is dropped, because the
/// caller may read it slowly or not at all.
pub(super) struct ChargedJson {
    json: Vec<u8>,
    _charge: MemoryCharge,
}

impl ChargedJson {
    /// Serializes `value` and charges its size to the memory budget, even if the budget is exhausted. The
    /// returned flag is true if the budget had room for the JSON, or if the JSON is small enough to be always
    /// allowed.
    pub(super) fn new(
        api: &RestApi,
        request: &Request,
        value: &impl Serialize,
    ) -> Result<(Self, bool), RestError> {
        let json = serde_json::to_vec(value).map_err(|_| RestError::unavailable())?;
        let mut charge = MemoryCharge::new(api.engine.memory_budget(), &request.call.hub);
        let is_within_budget = charge.grow_to(json.capacity()).is_ok();
        Ok((
            Self {
                json,
                _charge: charge,
            },
            is_within_budget,
        ))
    }
}

impl AsRef<[u8]> for ChargedJson {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

impl IntoResponse for ChargedJson {
    fn into_response(self) -> Response {
        (
            [(CONTENT_TYPE, "application/json")],
            Bytes::from_owner(self),
        )
            .into_response()
    }
}

/// Returns a JSON response with `page`. Fails if the memory budget has no room for it, unless it is small.
pub(super) fn page_response(
    api: &RestApi,
    request: &Request,
    page: &impl Serialize,
) -> Result<Response, RestError> {
    let (json, is_within_budget) = ChargedJson::new(api, request, page)?;
    if is_within_budget {
        Ok(json.into_response())
    } else {
        Err(RestError::out_of_memory())
    }
}

pub(super) fn invalid_token() -> RestError {
    RestError::bad_request("continuationToken", "The continuation token is not valid.")
}

/// Builds the URL of the next page from this request's path and API version, and these query parameters:
///
/// * `rows_max` becomes `maxpagesize`. It is the page size that this request asked for, if any.
/// * `top` is the number of items that the remaining pages may have in total, if that is limited.
/// * `token` becomes `continuationToken`, which says where the next page starts.
pub(super) fn next_link(
    api: &RestApi,
    request: &Request,
    rows_max: Option<u32>,
    top: Option<u32>,
    token: &str,
) -> Result<Url, RestError> {
    let mut url = api.base_url(request)?;
    let path = format!(
        "{}{}",
        url.path().trim_end_matches('/'),
        request.head.uri.path()
    );
    url.set_path(&path);
    url.set_query(None);
    let mut query = url.query_pairs_mut();
    if let Some(version) = &request.version {
        query.append_pair("api-version", version);
    }
    for (name, number) in [("maxpagesize", rows_max), ("top", top)] {
        if let Some(number) = number {
            query.append_pair(name, &number.to_string());
        }
    }
    query.append_pair("continuationToken", token);
    drop(query);
    Ok(url)
}
