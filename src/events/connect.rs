//! The `connect` event: builds the request body for a new client, and parses the handler's response.

use std::collections::BTreeMap;

use bytes::Bytes;
use data_encoding::{BASE64, HEXUPPER};
use oncewire_core::log::HandlerState;
use oncewire_protocol::wire::{GroupName, UserId};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use serde::{Deserialize, Serialize};

use super::exchange::HttpResponse;
use super::response::{self, InvalidResponse};
use crate::any_case::AnyCase;
use crate::auth::is_valid_user;
use crate::engine::{ConnectRequest, ConnectResponse};

/// The request body. All fields are always present. Each claim, query parameter and header maps to an array,
/// even if it has only one value.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ConnectRequestBody<'a> {
    claims: BTreeMap<&'a str, &'a [String]>,
    query: BTreeMap<&'a str, &'a [String]>,
    headers: BTreeMap<&'a str, &'a [String]>,
    subprotocols: &'a [String],
    client_certificates: Vec<Certificate>,
}

#[derive(Serialize)]
struct Certificate {
    /// The certificate's hash. It is SHA-1, because handlers written for Azure expect that.
    thumbprint: String,
    /// The certificate in PEM.
    content: String,
}

impl Certificate {
    /// The number of bytes that encode to one PEM line of 64 characters.
    const LINE_BYTES: usize = 48;

    fn from_der(der: &[u8]) -> Self {
        let lines: Vec<_> = der
            .chunks(Self::LINE_BYTES)
            .map(|line| BASE64.encode(line))
            .collect();
        Self {
            thumbprint: HEXUPPER.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, der).as_ref()),
            content: format!(
                "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----",
                lines.join("\n")
            ),
        }
    }
}

/// The response body, for `AnyCase`. Unknown fields are ignored, and `null` is treated as absent.
#[derive(Default, Deserialize)]
struct ConnectResponseBody {
    #[serde(rename = "userid")]
    user_id: Option<String>,
    roles: Option<Vec<String>>,
    groups: Option<Vec<String>>,
    subprotocol: Option<String>,
}

/// Serializes the request body.
pub(super) fn request_body(request: &ConnectRequest) -> Result<Bytes, serde_json::Error> {
    fn to_map(pairs: &[(String, Vec<String>)]) -> BTreeMap<&str, &[String]> {
        pairs
            .iter()
            .map(|(name, values)| (name.as_str(), values.as_slice()))
            .collect()
    }
    let body = ConnectRequestBody {
        claims: to_map(&request.claims),
        query: to_map(&request.query),
        headers: to_map(&request.headers),
        subprotocols: &request.subprotocols,
        client_certificates: request
            .certificate
            .iter()
            .map(|der| Certificate::from_der(der))
            .collect(),
    };
    serde_json::to_vec(&body).map(Bytes::from)
}

/// The maximum size of a user id that a handler sets, in bytes. A user id in an access token can't be longer
/// either.
const USER_ID_BYTES_MAX: usize = 64 << 10;

/// Returns the session's initial settings, given the handler's 2xx response. The user id, roles and groups in
/// the response replace those in `request`, which come from the client's access token. If they are empty:
///
/// * An empty user id makes the session anonymous.
/// * An empty list of roles removes the token's roles.
/// * An empty list of groups is ignored, so the token's groups apply.
pub(super) fn parse_response(
    request: ConnectRequest,
    response: &HttpResponse,
) -> Result<ConnectResponse, InvalidResponse> {
    let overrides = parse_body(&response::strip_bom(response.body.clone()))?;
    let state: Option<HandlerState> = response::parse_state(&response.headers)?;
    let user_id = match overrides.user_id {
        None => request.user_id,
        Some(user_id) if user_id.is_empty() => None,
        Some(user_id) if !is_valid_user(&user_id) || user_id.len() > USER_ID_BYTES_MAX => {
            return Err(InvalidResponse::UserId);
        }
        Some(user_id) => Some(UserId::new(&user_id)),
    };
    let groups = overrides
        .groups
        .iter()
        .flatten()
        .map(|group| GroupName::new(group));
    let groups = groups
        .collect::<Result<Vec<_>, _>>()
        .map_err(|_| InvalidResponse::Group)?;
    let groups = if groups.is_empty() {
        request.groups
    } else {
        groups
    };
    let subprotocol = overrides
        .subprotocol
        .filter(|subprotocol| !subprotocol.is_empty());
    if !subprotocol.iter().all(|subprotocol| is_token(subprotocol)) {
        return Err(InvalidResponse::Subprotocol);
    }
    let roles = overrides.roles.unwrap_or(request.roles);
    Ok(ConnectResponse {
        user_id,
        roles,
        groups,
        subprotocol,
        state,
    })
}

/// Parses a JSON object. An empty body or `null` overrides nothing.
fn parse_body(body: &[u8]) -> Result<ConnectResponseBody, InvalidResponse> {
    let body = body.trim_ascii();
    if body.is_empty() {
        return Ok(ConnectResponseBody::default());
    }
    match serde_json::from_slice::<Option<AnyCase<ConnectResponseBody>>>(body) {
        Ok(overrides) => Ok(overrides.map(|parsed| parsed.0).unwrap_or_default()),
        Err(_) => Err(InvalidResponse::ConnectBody),
    }
}

/// Returns true if `text` has only HTTP token characters, as `Sec-WebSocket-Protocol` requires.
fn is_token(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderMap, HeaderValue, StatusCode};
    use oncewire_core::session::{Account, HubId};
    use oncewire_protocol::wire::{ConnectionId, HubName};

    use super::super::memory::test_reservation;
    use super::*;

    fn connect_request() -> ConnectRequest {
        let values = |values: &[&str]| {
            values
                .iter()
                .map(|value| (*value).to_owned())
                .collect::<Vec<_>>()
        };
        ConnectRequest {
            hub: HubName::new("chat").unwrap(),
            connection_id: ConnectionId::new("conn-1"),
            account: Account::application(HubId::default()),
            user_id: Some(UserId::new("ann")),
            roles: values(&["webpubsub.joinLeaveGroup"]),
            groups: vec![GroupName::new("token").unwrap()],
            claims: vec![
                ("sub".to_owned(), values(&["ann"])),
                ("role".to_owned(), values(&["a", "b"])),
            ],
            query: vec![("room".to_owned(), values(&["7"]))],
            headers: vec![("User-Agent".to_owned(), values(&["demo"]))],
            certificate: None,
            client_left: Default::default(),
            state: None,
            subprotocols: values(&["json.webpubsub.azure.v1"]),
        }
    }

    fn parse(body: &str) -> Result<ConnectResponse, InvalidResponse> {
        let body = Bytes::from(body.to_owned());
        parse_response(
            connect_request(),
            &HttpResponse {
                status: StatusCode::OK,
                headers: HeaderMap::new(),
                body,
                reservation: test_reservation(),
            },
        )
    }

    fn token_defaults() -> ConnectResponse {
        let ConnectRequest {
            user_id,
            roles,
            groups,
            ..
        } = connect_request();
        ConnectResponse {
            user_id,
            roles,
            groups,
            subprotocol: None,
            state: None,
        }
    }

    #[test]
    fn the_properties_may_have_any_case_but_only_one_spelling() {
        let response = parse(r#"{"UserId":"u2","ROLES":[],"Groups":["g"]}"#).unwrap();
        assert_eq!(response.user_id, Some(UserId::new("u2")));
        assert!(response.roles.is_empty());
        assert_eq!(response.groups, [GroupName::new("g").unwrap()]);
        assert!(parse(r#"{"roles":["a"],"Roles":[]}"#).is_err());
    }

    #[test]
    fn a_byte_order_mark_in_the_response_is_ignored() {
        let accepted = parse("\u{FEFF}{\"userId\": \"bob\"}").unwrap();
        assert_eq!(accepted.user_id, Some(UserId::new("bob")));
        assert_eq!(parse("\u{FEFF}"), Ok(token_defaults()));
    }

    #[test]
    fn the_request_body_has_all_keys_with_array_values() {
        let json = |request: &ConnectRequest| -> serde_json::Value {
            serde_json::from_slice(&request_body(request).unwrap()).unwrap()
        };
        assert_eq!(
            json(&connect_request()),
            serde_json::json!({
                "claims": {"sub": ["ann"], "role": ["a", "b"]},
                "query": {"room": ["7"]},
                "headers": {"User-Agent": ["demo"]},
                "subprotocols": ["json.webpubsub.azure.v1"],
                "clientCertificates": [],
            })
        );
        let minimal = ConnectRequest {
            claims: Vec::new(),
            query: Vec::new(),
            headers: Vec::new(),
            subprotocols: Vec::new(),
            ..connect_request()
        };
        let empty = serde_json::json!(
            {"claims": {}, "query": {}, "headers": {}, "subprotocols": [], "clientCertificates": []}
        );
        assert_eq!(json(&minimal), empty);
    }

    #[test]
    fn omitted_fields_default_to_the_token() {
        for body in [
            "",
            "  ",
            "null",
            "{}",
            r#"{"userId":null,"roles":null,"groups":null,"subprotocol":null,"mqtt":null}"#,
            r#"{"groups":[]}"#,
            r#"{"subprotocol":""}"#,
            r#"{"subprotocols":["x"],"other":1}"#,
        ] {
            assert_eq!(parse(body), Ok(token_defaults()), "{body}");
        }
    }

    #[test]
    fn response_fields_override_the_token() {
        let token = token_defaults;
        let group = |name: &str| GroupName::new(name).unwrap();
        for (body, expected) in [
            (
                r#"{"userId":"Zoë"}"#,
                ConnectResponse {
                    user_id: Some(UserId::new("Zoë")),
                    ..token()
                },
            ),
            (
                r#"{"userId":""}"#,
                ConnectResponse {
                    user_id: None,
                    ..token()
                },
            ),
            (
                r#"{"roles":["r"]}"#,
                ConnectResponse {
                    roles: vec!["r".to_owned()],
                    ..token()
                },
            ),
            (
                r#"{"roles":[]}"#,
                ConnectResponse {
                    roles: Vec::new(),
                    ..token()
                },
            ),
            (
                r#"{"groups":["a","b"]}"#,
                ConnectResponse {
                    groups: vec![group("a"), group("b")],
                    ..token()
                },
            ),
            (
                r#"{"subprotocol":"mine.v1"}"#,
                ConnectResponse {
                    subprotocol: Some("mine.v1".to_owned()),
                    ..token()
                },
            ),
        ] {
            assert_eq!(parse(body), Ok(expected), "{body}");
        }
        let mut headers = HeaderMap::new();
        headers.insert("ce-connectionState", HeaderValue::from_static("e30="));
        let response = HttpResponse {
            status: StatusCode::NO_CONTENT,
            headers,
            body: Bytes::new(),
            reservation: test_reservation(),
        };
        let state = Some(HandlerState(Bytes::from_static(b"e30=")));
        assert_eq!(
            parse_response(connect_request(), &response),
            Ok(ConnectResponse { state, ..token() })
        );
    }

    #[test]
    fn a_malformed_response_is_an_error() {
        for body in [
            "{",
            "[]",
            r#"["ann"]"#,
            "\"ann\"",
            "1",
            "true",
            "{} {}",
            r#"{"userId":5}"#,
            r#"{"roles":"r"}"#,
        ] {
            assert_eq!(parse(body), Err(InvalidResponse::ConnectBody), "{body}");
        }
        assert_eq!(
            parse(r#"{"roles":[null]}"#),
            Err(InvalidResponse::ConnectBody)
        );
        assert_eq!(
            parse(r#"{"groups":[null]}"#),
            Err(InvalidResponse::ConnectBody)
        );
        assert_eq!(
            parse(r#"{"groups":["a"," "]}"#),
            Err(InvalidResponse::Group)
        );
        assert_eq!(
            parse(&format!(r#"{{"groups":["{}"]}}"#, "g".repeat(1025))),
            Err(InvalidResponse::Group)
        );
        assert!(parse(&format!(r#"{{"groups":["{}"]}}"#, "g".repeat(1024))).is_ok());
        for user in [r"a\r\nb", r"\u0000", r"\u0085"] {
            assert_eq!(
                parse(&format!(r#"{{"userId":"{user}"}}"#)),
                Err(InvalidResponse::UserId),
                "{user}"
            );
        }
        assert_eq!(
            parse(r#"{"subprotocol":"a b"}"#),
            Err(InvalidResponse::Subprotocol)
        );
        assert_eq!(
            parse(r#"{"subprotocol":"é"}"#),
            Err(InvalidResponse::Subprotocol)
        );
    }
}
