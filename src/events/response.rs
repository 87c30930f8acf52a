//! Parses an event handler's response to a user event (one that a client has sent), and the connection
//! state that a response sets.

use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use bytes::Bytes;
use encoding_rs::UTF_8;
use oncewire_core::hub::HandlerResponse;
use oncewire_core::log::{HandlerReply, HandlerState};
use oncewire_protocol::wire::{Metadata, MetadataBuilder, MetadataError, Payload, PayloadKind};

use super::exchange::HttpResponse;
use super::request::{CONNECTION_STATE, METADATA_PREFIX};
use crate::auth::USER_RULE;
use crate::text;

/// The maximum size of the connection state that a handler may set, in bytes.
const STATE_BYTES_MAX: usize = 8 * 1024;

/// The reason that a 2xx response can't be used. Error messages never quote the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidResponse {
    /// The body's content type is not supported for messages.
    #[error(
        "the response's content type must be text/plain, application/json, application/octet-stream or \
         application/x-protobuf"
    )]
    ContentType,
    /// The body does not match its content type.
    #[error("the response's body does not match its content type")]
    Body,
    /// The metadata headers are invalid.
    #[error("{METADATA_PREFIX}: {0}")]
    Metadata(#[from] MetadataError),
    /// The connection state is too large.
    #[error("ce-connectionState is larger than {STATE_BYTES_MAX} bytes")]
    StateTooLarge,
    /// The body of a `connect` response can't be parsed.
    #[error(
        "the response to connect is not a JSON object with the expected fields, each only once"
    )]
    ConnectBody,
    /// The user id is invalid.
    #[error("the user id in the response to connect exceeds 64 KiB or is invalid: {USER_RULE}")]
    UserId,
    /// A group name is invalid.
    #[error("the response to connect has an invalid group name")]
    Group,
    /// The subprotocol name is invalid.
    #[error("the response to connect has an invalid subprotocol name")]
    Subprotocol,
}

/// Parses a 2xx response to a user event into the reply for the client and the new connection state. There is
/// no reply if the response has neither a body nor metadata.
pub(super) fn parse_user_event_response(
    response: HttpResponse,
) -> Result<HandlerResponse, InvalidResponse> {
    let HttpResponse { headers, body, .. } = response;
    let metadata = parse_metadata(&headers)?;
    let mut payload = parse_payload(&headers, body)?;
    if !metadata.is_empty() {
        payload.get_or_insert(Payload::empty_text());
    }
    let reply = payload.map(|payload| HandlerReply { payload, metadata });
    Ok(HandlerResponse {
        reply,
        state: parse_state(&headers)?,
    })
}

/// Returns the connection state that the response sets, if any. If the header is repeated, the last one wins.
pub(super) fn parse_state(headers: &HeaderMap) -> Result<Option<HandlerState>, InvalidResponse> {
    let Some(last) = headers.get_all(CONNECTION_STATE).iter().next_back() else {
        return Ok(None);
    };
    if last.len() > STATE_BYTES_MAX {
        return Err(InvalidResponse::StateTooLarge);
    }
    Ok(Some(HandlerState(Bytes::copy_from_slice(last.as_bytes()))))
}

/// Parses the metadata headers. Values are not split at commas. If a header is repeated, the last one wins.
fn parse_metadata(headers: &HeaderMap) -> Result<Metadata, InvalidResponse> {
    let mut metadata = MetadataBuilder::default();
    for name in headers.keys() {
        let Some(key) = name.as_str().strip_prefix(METADATA_PREFIX) else {
            continue;
        };
        // Azure's emulator ignores a header that has only the prefix.
        if key.is_empty() {
            continue;
        }
        let value = headers
            .get_all(name)
            .iter()
            .next_back()
            .map_or(&b""[..], |value| value.as_bytes());
        metadata.insert(
            key,
            std::str::from_utf8(value).map_err(|_| MetadataError::Value)?,
        )?;
    }
    Ok(metadata.build())
}

/// Converts a body to a message payload according to its content type. Without a content type, the payload is
/// binary. Returns `None` for an empty body, and for JSON `null`, which no message may have.
fn parse_payload(headers: &HeaderMap, body: Bytes) -> Result<Option<Payload>, InvalidResponse> {
    if body.is_empty() {
        return Ok(None);
    }
    let payload = match payload_kind(headers)? {
        PayloadKind::Json => {
            let json = strip_bom(body);
            if json.trim_ascii() == b"null" {
                return Ok(None);
            }
            Payload::json(json)
        }
        PayloadKind::Text => Payload::text(body),
        kind @ (PayloadKind::Binary | PayloadKind::Any) => Some(Payload { kind, bytes: body }),
    };
    payload.map(Some).ok_or(InvalidResponse::Body)
}

fn payload_kind(headers: &HeaderMap) -> Result<PayloadKind, InvalidResponse> {
    // Treat an empty header as absent.
    let value = headers
        .get(CONTENT_TYPE)
        .filter(|value| !value.as_bytes().trim_ascii().is_empty());
    let Some(value) = value else {
        return Ok(PayloadKind::Binary);
    };
    let value = value.to_str().map_err(|_| InvalidResponse::ContentType)?;
    let media_type = value.split(';').next().unwrap_or_default().trim();
    match media_type.to_ascii_lowercase().as_str() {
        "application/json" => Ok(PayloadKind::Json),
        "text/plain" => Ok(PayloadKind::Text),
        "application/octet-stream" => Ok(PayloadKind::Binary),
        "application/x-protobuf" => Ok(PayloadKind::Any),
        _ => Err(InvalidResponse::ContentType),
    }
}

/// Returns a JSON body in UTF-8, without a byte order mark. A body that is not text is left for the parser to refuse.
pub(super) fn strip_bom(body: Bytes) -> Bytes {
    text::decode_body(UTF_8, &body).unwrap_or(body)
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, HeaderValue, StatusCode};

    use super::super::memory::test_reservation;
    use super::*;

    fn parse(headers: &[(&str, &str)], body: &[u8]) -> Result<HandlerResponse, InvalidResponse> {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            let name = HeaderName::from_bytes(name.as_bytes()).unwrap();
            map.append(name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        parse_user_event_response(HttpResponse {
            status: StatusCode::OK,
            headers: map,
            body: Bytes::copy_from_slice(body),
            reservation: test_reservation(),
        })
    }

    /// Returns the kind and bytes of the reply.
    fn reply(content_type: &str, body: &[u8]) -> Result<(PayloadKind, Bytes), InvalidResponse> {
        let handled = parse(&[("content-type", content_type)], body)?;
        let payload = handled.reply.unwrap().payload;
        Ok((payload.kind, payload.bytes))
    }

    #[test]
    fn the_content_type_selects_the_payload_kind() {
        for (content_type, kind) in [
            ("text/plain", PayloadKind::Text),
            ("Text/Plain; charset=utf-8", PayloadKind::Text),
            ("application/json", PayloadKind::Json),
            ("application/json;charset=utf-8", PayloadKind::Json),
            ("application/octet-stream", PayloadKind::Binary),
            ("application/x-protobuf", PayloadKind::Any),
        ] {
            assert_eq!(
                reply(content_type, b"[1]"),
                Ok((kind, Bytes::from_static(b"[1]"))),
                "{content_type}"
            );
        }
        let untyped = parse(&[], b"\xFF").unwrap().reply.unwrap();
        assert_eq!(
            untyped.payload,
            Payload {
                kind: PayloadKind::Binary,
                bytes: Bytes::from_static(b"\xFF")
            }
        );
        assert!(untyped.metadata.is_empty());
    }

    #[test]
    fn an_empty_content_type_means_binary() {
        for empty in ["", " "] {
            assert_eq!(
                reply(empty, b"[1]"),
                Ok((PayloadKind::Binary, Bytes::from_static(b"[1]"))),
                "{empty:?}"
            );
        }
    }

    #[test]
    fn a_byte_order_mark_is_stripped_from_json_but_not_from_text() {
        let json = reply("application/json", "\u{FEFF}[1]".as_bytes());
        assert_eq!(json, Ok((PayloadKind::Json, Bytes::from_static(b"[1]"))));
        assert_eq!(reply("application/json", b"\xFF\xFE[\x001\0]\0"), json);
        let text = reply("text/plain", "\u{FEFF}hi".as_bytes());
        assert_eq!(
            text,
            Ok((
                PayloadKind::Text,
                Bytes::from_static("\u{FEFF}hi".as_bytes())
            ))
        );
    }

    #[test]
    fn an_unsupported_or_mismatched_content_type_is_an_error() {
        for other in ["text/html", "application/xml", "application/json2", "é"] {
            assert_eq!(
                reply(other, b"{}"),
                Err(InvalidResponse::ContentType),
                "{other}"
            );
        }
        assert_eq!(reply("application/json", b"{"), Err(InvalidResponse::Body));
        assert_eq!(
            reply("application/json", b"\xFF"),
            Err(InvalidResponse::Body)
        );
        assert_eq!(reply("text/plain", b"\xFF"), Err(InvalidResponse::Body));
        let too_deep = format!("{}{}", "[".repeat(64), "]".repeat(64));
        assert_eq!(
            reply("application/json", too_deep.as_bytes()),
            Err(InvalidResponse::Body)
        );
    }

    #[test]
    fn an_empty_body_produces_no_reply() {
        for content_type in ["application/octet-stream", "application/json", "text/html"] {
            assert_eq!(
                parse(&[("content-type", content_type)], b""),
                Ok(HandlerResponse::default()),
                "{content_type}"
            );
        }
    }

    #[test]
    fn json_null_produces_no_reply() {
        let handled = parse(&[("content-type", "application/json")], b"null\n");
        assert_eq!(handled, Ok(HandlerResponse::default()));
        assert!(reply("text/plain", b"null").is_ok());
    }

    #[test]
    fn metadata_without_a_body_produces_an_empty_text_reply() {
        let reply = parse(&[("x-webpubsub-metadata-Trace", "7")], b"")
            .unwrap()
            .reply
            .unwrap();
        assert_eq!(
            reply.payload,
            Payload {
                kind: PayloadKind::Text,
                bytes: Bytes::new()
            }
        );
        assert_eq!(reply.metadata.iter().collect::<Vec<_>>(), [("trace", "7")]);
    }

    #[test]
    fn the_last_of_duplicate_metadata_headers_wins() {
        let lines = [
            ("x-webpubsub-metadata-k", "first"),
            ("x-webpubsub-metadata-k", "a, b"),
            ("x-other", "c"),
        ];
        let reply = parse(&lines, b"x").unwrap().reply.unwrap();
        assert_eq!(reply.metadata.iter().collect::<Vec<_>>(), [("k", "a, b")]);
    }

    #[test]
    fn a_metadata_header_without_a_key_is_ignored() {
        let bare = ("X-WebPubSub-Metadata-", "ignored");
        assert_eq!(parse(&[bare], b""), Ok(HandlerResponse::default()));
        let lines = [
            ("X-WebPubSub-Metadata-K", "1"),
            ("X-WebPubSub-Metadata-K", "2"),
            bare,
        ];
        let reply = parse(&lines, b"x").unwrap().reply.unwrap();
        assert_eq!(reply.metadata.iter().collect::<Vec<_>>(), [("k", "2")]);
    }

    #[test]
    fn metadata_limits_are_enforced() {
        let key = format!("{METADATA_PREFIX}{}", "k".repeat(256));
        let value = "v".repeat(1024);
        assert!(parse(&[(&key, &value)], b"").is_ok());
        assert_eq!(
            parse(&[(&format!("{key}k"), "v")], b""),
            Err(InvalidResponse::Metadata(MetadataError::Key))
        );
        let long = format!("{value}v");
        let short_key = format!("{METADATA_PREFIX}k");
        assert_eq!(
            parse(&[(&short_key, &long)], b""),
            Err(InvalidResponse::Metadata(MetadataError::Value))
        );
        assert_eq!(
            parse(&[(&short_key, "é")], b""),
            Err(InvalidResponse::Metadata(MetadataError::Value))
        );
        let keys: Vec<String> = (0..8)
            .map(|number| format!("{METADATA_PREFIX}{number}"))
            .collect();
        let headers: Vec<(&str, &str)> = keys
            .iter()
            .map(|key| (key.as_str(), value.as_str()))
            .collect();
        assert!(parse(&headers[..7], b"").is_ok());
        assert_eq!(
            parse(&headers, b""),
            Err(InvalidResponse::Metadata(MetadataError::TooLarge))
        );
    }

    #[test]
    fn connection_state_is_stored_verbatim_up_to_its_limit() {
        let state = |values: &[&str]| {
            let lines: Vec<_> = values
                .iter()
                .map(|value| ("ce-connectionState", *value))
                .collect();
            parse(&lines, b"").map(|handled| handled.state.map(|HandlerState(bytes)| bytes))
        };
        assert_eq!(state(&[]), Ok(None));
        assert_eq!(state(&[""]), Ok(Some(Bytes::new())));
        assert_eq!(
            state(&["a", "e30= é"]),
            Ok(Some(Bytes::from_static("e30= é".as_bytes())))
        );
        let largest = "s".repeat(STATE_BYTES_MAX);
        assert_eq!(
            state(&[&largest]).unwrap().map(|bytes| bytes.len()),
            Some(STATE_BYTES_MAX)
        );
        assert_eq!(
            state(&[&format!("{largest}s")]),
            Err(InvalidResponse::StateTooLarge)
        );
    }
}
