//! The parts that all paginated operations share.

use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Serialize;
use url::Url;

use super::body::MemoryCharge;
use super::error::RestError;
use super::{Request, RestApi};

/// Serializes a page. The JSON stays charged to the memory budget until the response body is dropped, because
/// the caller may read it slowly or not at all.
pub(super) fn page_response(
    api: &RestApi,
    request: &Request,
    page: &impl Serialize,
) -> Result<Response, RestError> {
    struct ChargedJson {
        json: Vec<u8>,
        _charge: MemoryCharge,
    }

    impl AsRef<[u8]> for ChargedJson {
        fn as_ref(&self) -> &[u8] {
            &self.json
        }
    }

    let json = serde_json::to_vec(page).map_err(|_| RestError::unavailable())?;
    let mut charge = MemoryCharge::new(api.engine.memory_budget(), &request.call.hub);
    charge.grow_to(json.capacity())?;
    let json = Bytes::from_owner(ChargedJson { json, _charge: charge });
    Ok(([(CONTENT_TYPE, "application/json")], json).into_response())
}

/// Builds the URL of the next page, reusing this request's path unchanged. `rows_max` becomes the parameter
/// `maxpagesize`, `top` is the number of rows that all remaining pages may have, and `token` is the
/// continuation token.
pub(super) fn next_link(
    api: &RestApi,
    request: &Request,
    rows_max: Option<u32>,
    top: Option<u32>,
    token: &str,
) -> Result<Url, RestError> {
    let mut url = api.base_url(&request.head)?;
    let path = format!("{}{}", url.path().trim_end_matches('/'), request.head.uri.path());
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
