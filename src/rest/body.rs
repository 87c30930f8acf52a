//! Reads and validates request bodies, content types and metadata headers.
//!
//! A body is charged to the gateway's memory budget: its size counts against the budget while it is held.
//! It counts as a partial message, like a WebSocket message that has only partly arrived.

use std::error::Error;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue};
use bytes::{Bytes, BytesMut};
use encoding_rs::{Encoding, UTF_8};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use mime::Mime;
use oncewire_core::filter::Filter;
use oncewire_core::log::MESSAGE_ID_KEY;
use oncewire_core::session::{Account, HubId, MemoryBudget, PartialCharge};
use oncewire_protocol::wire::limits::JSON_DEPTH_MAX;
use oncewire_protocol::wire::{
    GroupName, HubName, Metadata, MetadataBuilder, Payload, PayloadKind,
};
use serde::de::{IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::error::RestError;
use super::{query, route};
use crate::any_case::AnyCase;
use crate::text;

/// The prefix of metadata headers. The rest of the header name is the key.
pub(super) const METADATA_PREFIX: &str = "x-webpubsub-metadata-";

/// The media type of a body, with its charset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MediaType {
    Text(&'static Encoding),
    Json(&'static Encoding),
    Binary,
}

impl MediaType {
    /// Parses `Content-Type`. A missing header means binary, and so does an empty one, which the Java server
    /// SDK sends.
    pub(super) fn from_headers(headers: &HeaderMap) -> Result<Self, RestError> {
        let mut values = headers
            .get_all(CONTENT_TYPE)
            .iter()
            .filter(|value| !is_blank(value));
        let value = match (values.next(), values.next()) {
            (None, _) => return Ok(Self::Binary),
            (Some(value), None) => value,
            (Some(_), Some(_)) => return Err(RestError::unsupported_media_type()),
        };
        let media = value
            .to_str()
            .ok()
            .and_then(|text| text.parse::<Mime>().ok());
        let media = media.ok_or_else(RestError::unsupported_media_type)?;
        let charset = match media.get_param(mime::CHARSET) {
            None => UTF_8,
            Some(label) => Encoding::for_label(label.as_str().as_bytes())
                .ok_or_else(RestError::unsupported_media_type)?,
        };
        match media.essence_str() {
            "text/plain" => Ok(Self::Text(charset)),
            "application/json" => Ok(Self::Json(charset)),
            "application/octet-stream" => Ok(Self::Binary),
            _ => Err(RestError::unsupported_media_type()),
        }
    }

    /// Validates a body and converts it to a message payload. Text and JSON are transcoded to UTF-8.
    pub(super) fn into_payload(self, body: Bytes) -> Result<Payload, RestError> {
        match self {
            Self::Binary => Ok(Payload {
                kind: PayloadKind::Binary,
                bytes: body,
            }),
            // Text in UTF-8 is delivered byte for byte, because a message may start with U+FEFF.
            Self::Text(charset) if charset == UTF_8 && str::from_utf8(&body).is_ok() => {
                Ok(Payload {
                    kind: PayloadKind::Text,
                    bytes: body,
                })
            }
            Self::Text(charset) => Ok(Payload {
                kind: PayloadKind::Text,
                bytes: to_utf8(charset, &body)?,
            }),
            Self::Json(charset) => {
                let json = to_utf8(charset, &body)?;
                Payload::json(json.clone()).ok_or_else(|| invalid_payload(&json))
            }
        }
    }

    /// Returns the charset of a body that must be JSON. Fails for another media type.
    pub(super) fn json_charset(self) -> Result<&'static Encoding, RestError> {
        if let Self::Json(charset) = self {
            Ok(charset)
        } else {
            Err(RestError::unsupported_media_type())
        }
    }
}

/// Validates a JSON body, and transcodes it to UTF-8.
fn checked_json(charset: &'static Encoding, body: &Bytes) -> Result<Bytes, RestError> {
    let body = to_utf8(charset, body)?;
    serde_json::from_slice::<IgnoredAny>(&body).map_err(|_| invalid_json())?;
    Ok(body)
}

fn invalid_json() -> RestError {
    RestError::bad_request("Request", "The request body is not a valid JSON.")
}

/// Returns the error for a JSON body that can't be a message's payload.
fn invalid_payload(json: &[u8]) -> RestError {
    if serde_json::from_slice::<IgnoredAny>(json).is_err() {
        return invalid_json();
    }
    let depth_max = JSON_DEPTH_MAX - 1;
    let message = format!("The request body is null, or has more than {depth_max} levels.");
    RestError::bad_request("Request", message)
}

/// Returns true if a header value is empty or only whitespace.
pub(super) fn is_blank(value: &HeaderValue) -> bool {
    value.as_bytes().trim_ascii().is_empty()
}

/// Transcodes a body to UTF-8, without a byte order mark.
fn to_utf8(charset: &'static Encoding, body: &Bytes) -> Result<Bytes, RestError> {
    text::decode_body(charset, body).map_err(|error| {
        let message = format!(
            "The request body is not valid {}. Send it as UTF-8, or name its charset in Content-Type, as in \
             `; charset=windows-1252`.",
            error.encoding.name()
        );
        RestError::bad_request("Request", message)
    })
}

/// Refuses any `Content-Encoding` other than `identity`, because bodies are not decoded.
fn check_not_encoded(headers: &HeaderMap) -> Result<(), RestError> {
    let is_identity = |value: &HeaderValue| {
        let value = value.as_bytes().trim_ascii();
        value.is_empty() || value.eq_ignore_ascii_case(b"identity")
    };
    let is_plain = headers.get_all(CONTENT_ENCODING).iter().all(is_identity);
    if is_plain {
        Ok(())
    } else {
        Err(RestError::unsupported_content_encoding())
    }
}

/// Reads a body of at most `bytes_max` bytes, with or without `Content-Length`. It is charged to the memory
/// budget for partial messages until the result is dropped. Also fails if the body has a `Content-Encoding`
/// other than `identity`, or if the budget cannot cover it.
pub(super) async fn read(
    headers: &HeaderMap,
    body: Body,
    bytes_max: usize,
    mut charge: MemoryCharge,
) -> Result<ChargedBody, RestError> {
    check_not_encoded(headers)?;
    let mut body = Limited::new(body, bytes_max);
    let mut collected = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| read_error(&*error, bytes_max))?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        // Copy even a body of one frame. The frame is a slice of the connection's read buffer, all of which
        // would stay allocated for as long as the message is kept.
        collected.extend_from_slice(&data);
        charge.grow_to(collected.capacity())?;
    }
    Ok(ChargedBody {
        bytes: collected.freeze(),
        charge,
    })
}

/// A request body and its charge to the memory budget.
pub(super) struct ChargedBody {
    pub(super) bytes: Bytes,
    charge: MemoryCharge,
}

impl ChargedBody {
    /// Checks that the body is valid JSON, and returns it as UTF-8. Also raises the memory charge to cover
    /// the value that the caller will parse from it, estimated at `size_factor` times the body's size.
    pub(super) fn json(
        &mut self,
        charset: &'static Encoding,
        size_factor: usize,
    ) -> Result<Bytes, RestError> {
        self.charge
            .grow_to(self.bytes.len().saturating_mul(1 + size_factor))?;
        checked_json(charset, &self.bytes)
    }
}

/// Deserializes a JSON object. The error message names the property that is unknown, missing or invalid. The caller must
/// have checked that `json` is syntactically valid.
pub(super) fn parse_fields<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Result<T, String> {
    if !json.trim_ascii_start().starts_with(b"{") {
        return Err("expected a JSON object".to_owned());
    }
    serde_path_to_error::deserialize(&mut serde_json::Deserializer::from_slice(json)).map_err(
        |error| {
            // Leave out the line and column, which are misleading if `json` is only a part of the body.
            let text = error.to_string();
            text.rsplit_once(" at line ")
                .map_or(text.as_str(), |(reason, _)| reason)
                .to_owned()
        },
    )
}

/// Parses each of `elements`, which come from the JSON property `name`. The error gives that name and the
/// index of the first invalid element.
pub(super) fn parse_each<T>(
    name: &'static str,
    elements: &[&RawValue],
    parse: impl Fn(&[u8]) -> Result<T, String>,
) -> Result<Vec<T>, RestError> {
    let mut parsed = Vec::new();
    for (index, json) in elements.iter().enumerate() {
        let invalid = |reason| RestError::bad_request(name, format!("{name}[{index}]: {reason}."));
        parsed.push(parse(json.get().as_bytes()).map_err(invalid)?);
    }
    Ok(parsed)
}

fn read_error(error: &(dyn Error + 'static), bytes_max: usize) -> RestError {
    let mut causes = std::iter::successors(Some(error), |&cause| cause.source());
    if causes.any(|cause| cause.is::<LengthLimitError>()) {
        return RestError::body_too_large(bytes_max);
    }
    RestError::bad_request("Request", "The request body could not be read.")
}

/// Bodies up to this size are accepted even when the budget for partial messages is exhausted.
const SMALL_BODY_BYTES: usize = 64 << 10;

/// A charge to the memory budget, released on drop.
pub(super) struct MemoryCharge(PartialCharge);

impl MemoryCharge {
    /// Returns a charge of zero bytes. The budget tracks usage by account, and all REST requests to `hub`
    /// share the application's account.
    pub(super) fn new(budget: &Arc<MemoryBudget>, hub: &HubName) -> Self {
        Self(PartialCharge::new(
            budget,
            Account::application(HubId::of(hub)),
            None,
        ))
    }

    /// Sets the charge to `bytes`. To make space, this may abort WebSocket messages that have only partly
    /// arrived.
    ///
    /// # Errors
    /// Fails if the budget is exhausted and `bytes` exceeds `SMALL_BODY_BYTES`. Even then, `bytes` stays
    /// charged until this value is dropped.
    pub(super) fn grow_to(&mut self, bytes: usize) -> Result<(), RestError> {
        if self.0.set(bytes) || bytes <= SMALL_BODY_BYTES {
            Ok(())
        } else {
            Err(RestError::out_of_memory())
        }
    }
}

/// Extracts message metadata from the headers that start with `METADATA_PREFIX`. If a header is repeated, the
/// last one counts. If its value is a comma-separated list, only the last item counts.
///
/// A message id is kept whole. Otherwise the ids `a,1` and `b,1` would both become `1`, and one message would be
/// dropped as a duplicate of the other.
pub(super) fn metadata(headers: &HeaderMap) -> Result<Metadata, RestError> {
    let invalid = |reason: &str| {
        RestError::bad_request("Request", format!("Invalid message metadata: {reason}."))
    };
    let mut metadata = MetadataBuilder::default();
    for name in headers.keys() {
        let Some(key) = name.as_str().strip_prefix(METADATA_PREFIX) else {
            continue;
        };
        let value = headers.get_all(name).iter().next_back();
        let value = value
            .and_then(|value| value.to_str().ok())
            .ok_or_else(|| invalid("a value is not ASCII"))?;
        let value = if key == MESSAGE_ID_KEY {
            value
        } else {
            value.rsplit(',').next().unwrap_or_default()
        };
        metadata
            .insert(key, value.trim())
            .map_err(|error| invalid(&error.to_string()))?;
    }
    Ok(metadata.build())
}

/// Returns true if there is a metadata header.
pub(super) fn has_metadata(headers: &HeaderMap) -> bool {
    let mut names = headers.keys();
    names.any(|name| name.as_str().starts_with(METADATA_PREFIX))
}

/// The body of `:addToGroups` or `:removeFromGroups`: the groups, and a filter that selects connections.
#[derive(Debug)]
pub(super) struct BulkChange {
    pub(super) groups: Vec<GroupName>,
    pub(super) filter: Option<Filter>,
}

/// Maximum number of groups in one request. With default settings, a session cannot be in more.
const GROUPS_PER_REQUEST_MAX: usize = 20_000;
/// Estimated ratio of the size of a list of names to the size of the JSON that it is parsed from. Even a very
/// short name takes 32 bytes once parsed.
pub(super) const NAMES_SIZE_FACTOR: usize = 8;

/// The JSON form of a `BulkChange`, before validation.
#[derive(Deserialize)]
struct BulkBody {
    groups: CappedList<String, GROUPS_PER_REQUEST_MAX>,
    filter: Option<String>,
}

/// A list whose elements beyond the first `MAX` are counted but not stored.
pub(super) struct CappedList<T, const MAX: usize> {
    pub(super) stored: Vec<T>,
    /// The number of all elements, including those that are not stored.
    pub(super) count: usize,
}

impl<T, const MAX: usize> Default for CappedList<T, MAX> {
    fn default() -> Self {
        Self {
            stored: Vec::new(),
            count: 0,
        }
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for CappedList<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ListVisitor<T, const MAX: usize>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for ListVisitor<T, MAX> {
            type Value = CappedList<T, MAX>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a list")
            }

            fn visit_seq<A: SeqAccess<'de>>(
                self,
                mut elements: A,
            ) -> Result<Self::Value, A::Error> {
                let mut list = CappedList::default();
                while list.count < MAX {
                    let Some(element) = elements.next_element()? else {
                        return Ok(list);
                    };
                    list.stored.push(element);
                    list.count += 1;
                }
                while elements.next_element::<IgnoredAny>()?.is_some() {
                    list.count += 1;
                }
                Ok(list)
            }
        }

        deserializer.deserialize_seq(ListVisitor(PhantomData))
    }
}

impl BulkChange {
    /// Parses the body of a bulk operation. The content type must be JSON.
    pub(super) fn from_body(
        charset: &'static Encoding,
        body: &mut ChargedBody,
    ) -> Result<Self, RestError> {
        Self::parse(&body.json(charset, NAMES_SIZE_FACTOR)?)
    }

    fn parse(json: &[u8]) -> Result<Self, RestError> {
        let AnyCase(BulkBody { groups, filter }) = serde_json::from_slice(json).map_err(|_| {
            let message =
                "The body must be an object with a string array `groups` and an optional string `filter`, each only once.";
            RestError::bad_request("Request", message)
        })?;
        if groups.count == 0 {
            return Err(RestError::bad_request(
                "groups",
                "At least one group is required.",
            ));
        }
        if groups.count > GROUPS_PER_REQUEST_MAX {
            let message = format!("A request may name {GROUPS_PER_REQUEST_MAX} groups at most.");
            return Err(RestError::bad_request("groups", message));
        }
        let groups = groups
            .stored
            .iter()
            .map(|name| route::parse_group_name("groups", name));
        let filter = filter
            .filter(|text| !text.is_empty())
            .map(|text| query::parse_filter(&text));
        Ok(Self {
            groups: groups.collect::<Result<_, _>>()?,
            filter: filter.transpose()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_bulk(media: MediaType, body: Bytes) -> Result<BulkChange, RestError> {
        BulkChange::parse(&checked_json(media.json_charset()?, &body)?)
    }

    fn media(content_type: &str) -> Result<MediaType, u16> {
        let headers =
            HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_str(content_type).unwrap())]);
        MediaType::from_headers(&headers).map_err(|error| error.status.as_u16())
    }

    #[tokio::test]
    async fn a_body_does_not_keep_the_read_buffer_allocated() {
        let buffer = Bytes::from(vec![b'x'; 8_192]);
        let budget = Arc::new(MemoryBudget::new(usize::MAX));
        let charge = MemoryCharge::new(&budget, &HubName::new("chat").unwrap());
        let body = read(
            &HeaderMap::new(),
            Body::from(buffer.slice(..5)),
            100,
            charge,
        )
        .await
        .unwrap();
        assert!(body.bytes == "xxxxx" && buffer.is_unique());
    }

    #[test]
    fn the_content_type_determines_the_media_type() {
        assert_eq!(
            MediaType::from_headers(&HeaderMap::new()).unwrap(),
            MediaType::Binary
        );
        for (content_type, expected) in [
            ("text/plain", Ok(MediaType::Text(UTF_8))),
            ("Text/Plain; charset=UTF-8", Ok(MediaType::Text(UTF_8))),
            (
                "text/plain;charset=\"utf-16le\"",
                Ok(MediaType::Text(encoding_rs::UTF_16LE)),
            ),
            ("application/json", Ok(MediaType::Json(UTF_8))),
            ("application/octet-stream", Ok(MediaType::Binary)),
            ("text/html", Err(415)),
            ("application/x-protobuf", Err(415)),
            ("text", Err(415)),
            ("text/plain; charset=nonsense", Err(415)),
        ] {
            assert_eq!(media(content_type), expected, "{content_type}");
        }
    }

    #[test]
    fn an_array_is_not_accepted_as_a_bulk_body() {
        assert!(parse_bulk(MediaType::Json(UTF_8), Bytes::from(r#"[["a"], null]"#)).is_err());
        assert!(parse_bulk(MediaType::Json(UTF_8), Bytes::from(r#" {"groups": ["a"]}"#)).is_ok());
    }

    #[test]
    fn an_empty_content_type_counts_as_absent() {
        for empty in ["", " ", "\t "] {
            assert_eq!(media(empty), Ok(MediaType::Binary), "{empty:?}");
        }
        let values =
            ["", "text/plain"].map(|value| (CONTENT_TYPE, HeaderValue::from_static(value)));
        let mut headers = HeaderMap::new();
        for (name, value) in values {
            headers.append(name, value);
        }
        assert_eq!(
            MediaType::from_headers(&headers).unwrap(),
            MediaType::Text(UTF_8)
        );
        headers.append(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        assert_eq!(
            MediaType::from_headers(&headers)
                .unwrap_err()
                .status
                .as_u16(),
            415
        );
    }

    #[test]
    fn a_byte_order_mark_before_json_is_stripped() {
        let payload = |charset, body: &'static [u8]| {
            let payload = MediaType::Json(charset).into_payload(Bytes::from_static(body));
            payload
                .map(|payload| payload.bytes.to_vec())
                .map_err(|error| error.status.as_u16())
        };
        assert_eq!(
            payload(UTF_8, b"\xEF\xBB\xBF{\"n\": 1.0}"),
            Ok(b"{\"n\": 1.0}".to_vec())
        );
        assert_eq!(
            payload(encoding_rs::UTF_16LE, b"\xFF\xFE1\0"),
            Ok(b"1".to_vec())
        );
        for bad in [
            &b"\xEF\xBB\xBF"[..],
            b"\xEF\xBB\xBF\xEF\xBB\xBF1",
            b"1\xEF\xBB\xBF",
            b"\xEF\xBB1",
        ] {
            assert_eq!(payload(UTF_8, bad), Err(400), "{bad:?}");
        }
        let bulk = "\u{FEFF}{\"groups\":[\"g\"]}".as_bytes();
        assert_eq!(
            parse_bulk(MediaType::Json(UTF_8), Bytes::from_static(bulk))
                .unwrap()
                .groups
                .len(),
            1
        );
        // Plain text keeps its byte order mark.
        let text = MediaType::Text(UTF_8)
            .into_payload(Bytes::from_static("\u{FEFF}hi".as_bytes()))
            .unwrap();
        assert_eq!(text.bytes, "\u{FEFF}hi");
    }

    #[test]
    fn any_content_encoding_except_identity_is_refused() {
        let check = |values: &[&str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(CONTENT_ENCODING, HeaderValue::from_str(value).unwrap());
            }
            check_not_encoded(&headers).map_err(|error| error.status.as_u16())
        };
        for plain in [&[][..], &[""], &[" "], &["identity"], &["Identity"]] {
            assert_eq!(check(plain), Ok(()), "{plain:?}");
        }
        for encoded in [
            &["gzip"][..],
            &["br"],
            &["x"],
            &["identity, gzip"],
            &["identity", "deflate"],
        ] {
            assert_eq!(check(encoded), Err(415), "{encoded:?}");
        }
    }

    #[test]
    fn payloads_are_validated_and_not_reformatted() {
        let payload = |media: MediaType, body: &'static [u8]| {
            media
                .into_payload(Bytes::from_static(body))
                .map_err(|error| error.status.as_u16())
        };
        let bytes = |media, body| payload(media, body).map(|payload| payload.bytes.to_vec());
        assert_eq!(
            bytes(MediaType::Json(UTF_8), b" {\"n\": 1.0} "),
            Ok(b" {\"n\": 1.0} ".to_vec())
        );
        for good in [&b"\"hi\""[..], b"1", b"[null]", b"[]"] {
            assert_eq!(bytes(MediaType::Json(UTF_8), good), Ok(good.to_vec()));
        }
        for bad in [
            &b""[..],
            b"{",
            b"{} {}",
            b"\"\xff\"",
            b"nul",
            b"null",
            b" null\n",
        ] {
            assert_eq!(bytes(MediaType::Json(UTF_8), bad), Err(400));
        }
        assert_eq!(bytes(MediaType::Text(UTF_8), b""), Ok(vec![]));
        assert_eq!(bytes(MediaType::Text(UTF_8), b"\xff"), Err(400));
        assert_eq!(
            bytes(MediaType::Text(encoding_rs::UTF_16LE), b"h\0i\0"),
            Ok(b"hi".to_vec())
        );
        assert_eq!(
            bytes(MediaType::Text(encoding_rs::UTF_16LE), b"h"),
            Err(400)
        );
        assert_eq!(
            bytes(MediaType::Text(encoding_rs::WINDOWS_1252), b"\xe9"),
            Ok("é".as_bytes().to_vec())
        );
        assert_eq!(bytes(MediaType::Binary, b"\xff\0"), Ok(vec![0xff, 0]));
    }

    #[test]
    fn the_last_value_of_a_metadata_key_wins() {
        let headers = |entries: &[(&str, &str)]| {
            let mut headers = HeaderMap::new();
            for (name, value) in entries {
                let name = axum::http::HeaderName::from_bytes(name.as_bytes()).unwrap();
                headers.append(name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
            }
            metadata(&headers).map(|metadata| {
                metadata
                    .iter()
                    .map(|(key, value)| format!("{key}={value}"))
                    .collect::<Vec<_>>()
            })
        };
        let read = headers(&[
            ("X-WebPubSub-Metadata-Trace", "a, b"),
            ("x-webpubsub-metadata-trace", "c , d "),
            ("x-other", "1"),
        ]);
        assert_eq!(read.unwrap(), ["trace=d"]);
        assert!(headers(&[("x-webpubsub-metadata-k", "é")]).is_err());
        assert!(headers(&[("x-webpubsub-metadata-", "v")]).is_err());
        assert!(headers(&[("x-webpubsub-metadata-k", &"v".repeat(1025))]).is_err());
    }

    #[test]
    fn bulk_bodies_are_fully_validated() {
        let read = |body: &'static str| {
            parse_bulk(MediaType::Json(UTF_8), Bytes::from_static(body.as_bytes()))
                .map_err(|error| error.status.as_u16())
        };
        for everybody in [
            "{\"groups\":[\"g\",\"g\"]}",
            "{\"groups\":[\"g\"],\"filter\":null}",
            "{\"groups\":[\"g\"],\"filter\":\"\"}",
        ] {
            assert!(read(everybody).unwrap().filter.is_none(), "{everybody}");
        }
        assert!(
            read("{\"groups\":[\"g\"],\"filter\":\"true\"}")
                .unwrap()
                .filter
                .is_some()
        );
        for bad in [
            "",
            "{}",
            "[]",
            "{\"groups\":[]}",
            "{\"groups\":null}",
            "{\"groups\":[\"g\",\" \"]}",
            "{\"groups\":[1]}",
            "{\"groups\":[\"g\"],\"filter\":\" \"}",
            "{\"groups\":[\"g\"],\"filter\":1}",
            "{\"groups\":[\"g\"],\"filter\":\"userId\"}",
        ] {
            assert_eq!(read(bad).unwrap_err(), 400, "{bad}");
        }
        let error_message = |body: &'static str| {
            let error = parse_bulk(MediaType::Json(UTF_8), Bytes::from_static(body.as_bytes()))
                .unwrap_err();
            error.message.into_owned()
        };
        for no_json in ["", "{", "[1", "{\"groups\":[1]", "nul"] {
            assert!(
                error_message(no_json).contains("not a valid JSON"),
                "{no_json}"
            );
        }
        for another_shape in [
            "{}",
            "[]",
            "null",
            "{\"groups\":\"g\"}",
            "{\"groups\":[1]}",
            "{\"groups\":[\"g\"],\"filter\":1}",
        ] {
            assert!(
                error_message(another_shape).contains("`groups`"),
                "{another_shape}"
            );
        }
        assert_eq!(
            parse_bulk(MediaType::Binary, Bytes::new())
                .unwrap_err()
                .status
                .as_u16(),
            415
        );
    }

    #[test]
    fn the_properties_of_a_bulk_change_may_have_any_case_but_only_one_spelling() {
        let change = BulkChange::parse(br#"{"Groups":["g"],"Filter":"userId eq 'a'"}"#).unwrap();
        assert!(change.groups.len() == 1 && change.filter.is_some());
        assert!(BulkChange::parse(br#"{"groups":["g"],"filter":null,"Filter":"true"}"#).is_err());
    }

    #[test]
    fn a_request_names_no_more_groups_than_a_session_may_be_in() {
        let names = |count: usize| format!("{{\"groups\":[{}]}}", vec!["\"g\""; count].join(","));
        let read = |count: usize| parse_bulk(MediaType::Json(UTF_8), names(count).into());
        assert_eq!(
            read(GROUPS_PER_REQUEST_MAX).unwrap().groups.len(),
            GROUPS_PER_REQUEST_MAX
        );
        let error = read(GROUPS_PER_REQUEST_MAX + 1).unwrap_err();
        assert_eq!(error.status.as_u16(), 400);
        assert!(error.message.contains("20000 groups"), "{}", error.message);
        let mixed = names(GROUPS_PER_REQUEST_MAX + 1).replace("]}", ",1]}");
        assert_eq!(
            parse_bulk(MediaType::Json(UTF_8), mixed.into())
                .unwrap_err()
                .status
                .as_u16(),
            400
        );
    }
}
