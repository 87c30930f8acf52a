//! Extraction and validation of the JSON request bodies of the demo page's endpoints.

use axum::body::Bytes;
use axum::extract::{FromRequest, Request};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::IntoResponse;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::error::DemoError;

/// An extractor for a request body that is a JSON object. `T` must have `#[serde(deny_unknown_fields)]`, so
/// that a misspelt field is refused.
pub(super) struct JsonBody<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = DemoError;

    async fn from_request(request: Request, state: &S) -> Result<Self, DemoError> {
        if !is_json(request.headers()) {
            return Err(DemoError::NotJson);
        }
        let bytes =
            Bytes::from_request(request, state)
                .await
                .map_err(|rejection| match rejection.into_response().status() {
                    StatusCode::PAYLOAD_TOO_LARGE => DemoError::BodyTooLarge,
                    _ => DemoError::UnreadableBody,
                })?;
        // Parse into a map first, because serde would also accept an array for a struct.
        let object: Map<String, Value> =
            serde_json::from_slice(&bytes).map_err(|_| DemoError::BadBody)?;
        T::deserialize(Value::Object(object))
            .map(Self)
            .map_err(|_| DemoError::BadBody)
    }
}

/// Returns true if the content type is `application/json`, ignoring parameters such as the charset.
fn is_json(headers: &HeaderMap) -> bool {
    let content_type = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let media_type = content_type.and_then(|value| value.split(';').next());
    media_type.is_some_and(|media_type| media_type.trim().eq_ignore_ascii_case("application/json"))
}
