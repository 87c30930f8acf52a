//! Builds the HTTP headers of an event request.
//!
//! The headers follow the public reference "CloudEvents extension for Azure Web PubSub": CloudEvents 1.0 in
//! binary content mode.

use std::path::PathBuf;
use std::sync::Arc;

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use bytes::Bytes;
use oncewire_core::log::{EventId, EventSubject, HandlerState, PresenceKind, Time};
use oncewire_core::session::Account;
use oncewire_protocol::wire::{ConnectionId, EventName, HubName, Metadata, PayloadKind, UserId};
use time::OffsetDateTime;
use uuid::Uuid;
use xxhash_rust::xxh3::Xxh3;

use super::connections::Connections;
use super::cookies::CookieJars;
use super::memory::EventMemory;
use crate::auth::AccessKeys;
use crate::config::{ConnectTimes, SystemEvent};
use crate::engine::account_of;
use crate::telemetry::{Counters, KeyedLogThrottle};

/// The header that identifies the gateway. A validation request names all public hosts in it. An event names the
/// one that the handler has allowed, or all of them if the handler has named none.
pub(super) const REQUEST_ORIGIN: HeaderName = HeaderName::from_static("webhook-request-origin");
/// The header that carries the version of the Azure Web PubSub (AWPS) event format. Azure's middleware for
/// event handlers ignores requests without it.
pub(super) const AWPS_VERSION: HeaderName = HeaderName::from_static("ce-awpsversion");
/// The version of both CloudEvents and the event format.
pub(super) const VERSION: HeaderValue = HeaderValue::from_static("1.0");
/// The header that carries the connection state: an opaque value that a handler sets for a session and
/// receives with later events. Used in both requests and responses.
pub(super) const CONNECTION_STATE: HeaderName = HeaderName::from_static("ce-connectionstate");
/// The prefix of headers that carry metadata. The rest of the name is the key.
pub(super) const METADATA_PREFIX: &str = "x-webpubsub-metadata-";

/// The initial capacity of the header map, which is enough for most events.
const HEADERS_CAPACITY: usize = 24;

/// Content types of request bodies.
pub(super) const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";
const BINARY: &str = "application/octet-stream";
const PROTOBUF: &str = "application/x-protobuf";

/// The kind and name of an event.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum EventKind<'a> {
    /// An event that the gateway raises: `connect`, `connected` or `disconnected`.
    System(SystemEvent),
    /// A session has joined or left a group.
    Presence(PresenceKind),
    /// An event that a client has sent.
    User(&'a EventName),
}

/// The data needed to build the request for an event.
#[derive(Debug, Clone)]
pub(super) struct Event<'a> {
    pub kind: EventKind<'a>,
    pub hub: &'a HubName,
    pub connection_id: &'a ConnectionId,
    /// The account that pays for the event and its response.
    pub account: Account,
    pub user_id: Option<&'a UserId>,
    /// The name of the session's WebSocket subprotocol, if it has one.
    pub subprotocol: Option<&'a str>,
    /// The session's connection state, if a handler has set one.
    pub state: Option<&'a HandlerState>,
    /// The `ce-id`, which is the same for every attempt.
    pub id: EventId,
    /// The `ce-time`: the time at which the event occurred.
    pub time: Time,
    pub content_type: &'static str,
    /// The metadata of a user event. `None` for all other events.
    pub metadata: Option<&'a Metadata>,
    pub body: Bytes,
}

/// The gateway's identity and resources, shared by all handlers.
pub(super) struct SenderContext {
    /// The gateway's public hosts, joined by commas.
    pub origin: HeaderValue,
    /// The keys that sign the `ce-signature` header, by which a handler authenticates the gateway.
    pub access_keys: AccessKeys,
    /// The metric counters.
    pub counters: Arc<Counters>,
    /// The memory budgets for events and responses.
    pub memory: EventMemory,
    /// The budget of connections to all handlers.
    pub connections: Connections,
    /// The cookies that handlers have set for each session.
    pub jars: CookieJars,
    /// The maximum number of events that clients may wait for at one handler.
    pub requests_max: usize,
    /// The highest limit on the `connect` calls in flight at one handler.
    pub connect_calls_max: usize,
    /// The times from which a `connect` handler counts as slow or hanging.
    pub connect_times: ConnectTimes,
    /// The PEM file with the authorities for HTTPS handlers, or `None` for those of the system.
    pub ca_file: Option<PathBuf>,
    /// Limit the warnings about failed events, by hub and handler. They are kept here, so that their number is
    /// bounded however many hub names clients use.
    pub call_throttles: KeyedLogThrottle<String>,
    /// Like `call_throttles`, for failed validations.
    pub validation_throttles: KeyedLogThrottle<String>,
    /// Like `call_throttles`, for the warning that clients wait for a `connect` handler.
    pub waiting_throttles: KeyedLogThrottle<String>,
}

/// The named header has an invalid value. A retry can't succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the value of the header {0} is invalid")]
pub(super) struct BadHeader(&'static str);

impl SystemEvent {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Connect => "connect",
            Self::Connected => "connected",
            Self::Disconnected => "disconnected",
        }
    }
}

impl<'a> EventKind<'a> {
    /// Returns the event's name, such as `connect`. Unlike the `ce-type`, it has no prefix such as
    /// `azure.webpubsub.sys.`.
    pub(super) fn name(self) -> &'a str {
        match self {
            Self::System(event) => event.name(),
            Self::Presence(kind) => kind.name(),
            Self::User(name) => name.as_str(),
        }
    }
}

impl<'a> Event<'a> {
    /// Creates an event for an existing session.
    pub(super) fn for_session(
        kind: EventKind<'a>,
        hub: &'a HubName,
        subject: &'a EventSubject,
        (id, time): (EventId, Time),
        (content_type, body): (&'static str, Bytes),
    ) -> Self {
        let identity = &subject.identity;
        let custom = identity.custom_subprotocol.as_deref();
        Self {
            kind,
            hub,
            connection_id: &identity.connection_id,
            account: account_of(hub, subject),
            user_id: identity.user_id.as_ref(),
            subprotocol: custom.or_else(|| identity.subprotocol.name()),
            state: subject.state.as_ref(),
            id,
            time,
            content_type,
            metadata: None,
            body,
        }
    }

    /// Returns the headers that describe the event. The caller adds those for the origin, authorization, cookies and
    /// tracing.
    pub(super) fn headers(&self, context: &SenderContext) -> Result<HeaderMap, BadHeader> {
        let connection_id = self.connection_id.as_str();
        let event_type = match self.kind {
            EventKind::System(event) => format!("azure.webpubsub.sys.{}", event.name()),
            EventKind::Presence(kind) => format!("azure.webpubsub.gp.{}", kind.name()),
            EventKind::User(name) => format!("azure.webpubsub.user.{name}"),
        };
        let mut headers = HeaderMap::with_capacity(HEADERS_CAPACITY);
        headers.insert("ce-specversion", VERSION);
        headers.insert(AWPS_VERSION, VERSION);
        for (name, value) in [
            ("ce-type", event_type),
            (
                "ce-source",
                format!("/hubs/{}/client/{connection_id}", self.hub),
            ),
            ("ce-id", self.id.to_string()),
            ("ce-time", timestamp(self.time).ok_or(BadHeader("ce-time"))?),
            ("ce-connectionid", connection_id.to_owned()),
            ("ce-hub", self.hub.to_string()),
            ("ce-eventname", self.kind.name().to_owned()),
            (
                "ce-signature",
                context.access_keys.event_signature(connection_id),
            ),
            ("x-ms-client-request-id", self.request_id()),
        ] {
            headers.insert(name, ascii_header(name, value)?);
        }
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(self.content_type));
        if let Some(user_id) = self.user_id.filter(|user_id| !user_id.as_str().is_empty()) {
            // Send the raw UTF-8 bytes, which is how handlers read this header.
            let value = HeaderValue::from_bytes(user_id.as_str().as_bytes());
            headers.insert("ce-userid", value.map_err(|_| BadHeader("ce-userId"))?);
        }
        if let Some(subprotocol) = self
            .subprotocol
            .filter(|subprotocol| !subprotocol.is_empty())
        {
            headers.insert(
                "ce-subprotocol",
                ascii_header("ce-subprotocol", subprotocol.to_owned())?,
            );
        }
        if let Some(HandlerState(state)) = self.state {
            let value = HeaderValue::from_maybe_shared(state.clone());
            headers.insert(
                CONNECTION_STATE,
                value.map_err(|_| BadHeader("ce-connectionState"))?,
            );
        }
        for (key, value) in self.metadata.into_iter().flat_map(Metadata::iter) {
            let (name, value) = metadata_header(key, value).ok_or(BadHeader(METADATA_PREFIX))?;
            headers.append(name, value);
        }
        Ok(headers)
    }

    /// Derives the value of `x-ms-client-request-id` from the hub, the connection id and the event id, so
    /// that it is the same for every attempt, even after a restart.
    fn request_id(&self) -> String {
        let mut hash = Xxh3::new();
        for part in [self.hub.as_str(), self.connection_id.as_str()] {
            hash.update(part.as_bytes());
            hash.update(&[0]);
        }
        let (kind, number) = match self.id {
            EventId::FromCounter(number) => (0, number),
            EventId::FromAckId(number) => (1, number),
            EventId::FromInvocation(number) => (2, number),
            EventId::FromNotification(offset, index) => {
                hash.update(&index.to_le_bytes());
                (3, offset.0)
            }
        };
        hash.update(&[kind]);
        hash.update(&number.to_le_bytes());
        Uuid::new_v8(hash.digest128().to_be_bytes()).to_string()
    }
}

/// Returns the header for one entry of an event's metadata, or `None` if HTTP does not allow that header.
pub(super) fn metadata_header(key: &str, value: &str) -> Option<(HeaderName, HeaderValue)> {
    let name = HeaderName::try_from(format!("{METADATA_PREFIX}{key}")).ok()?;
    Some((name, HeaderValue::from_str(value).ok()?))
}

/// Returns the content type for a payload kind.
pub(super) fn content_type(kind: PayloadKind) -> &'static str {
    match kind {
        PayloadKind::Text => TEXT,
        PayloadKind::Json => JSON,
        PayloadKind::Binary => BINARY,
        PayloadKind::Any => PROTOBUF,
    }
}

/// Converts `value` to a header value, and fails unless it is valid and all ASCII. `name` is used only in the
/// error.
fn ascii_header(name: &'static str, value: String) -> Result<HeaderValue, BadHeader> {
    HeaderValue::try_from(value)
        .ok()
        .filter(|value| value.as_bytes().is_ascii())
        .ok_or(BadHeader(name))
}

/// Formats a time as RFC 3339, in UTC and whole seconds. Returns `None` if the time is out of range.
fn timestamp(time: Time) -> Option<String> {
    let utc = OffsetDateTime::from_unix_timestamp(i64::try_from(time.unix_seconds()).ok()?).ok()?;
    let date = utc.date();
    let (hour, minute, second) = utc.to_hms();
    let year = date.year();
    let month = u8::from(date.month());
    let day = date.day();
    Some(format!(
        "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z"
    ))
}

#[cfg(test)]
mod tests {
    use oncewire_core::log::SessionIdentity;
    use oncewire_protocol::wire::Subprotocol;

    use super::*;

    const OLD_KEY: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789ABCDEFGH";

    fn sender_context() -> SenderContext {
        let access_keys =
            AccessKeys::new("0123456789abcdef0123456789abcdef", Some(OLD_KEY)).unwrap();
        let origin = HeaderValue::from_static("gateway.example.net");
        SenderContext {
            origin,
            access_keys,
            counters: Arc::default(),
            memory: EventMemory::new(1 << 30),
            connections: Connections::new(None),
            jars: CookieJars::default(),
            requests_max: 1,
            connect_calls_max: 4,
            connect_times: ConnectTimes::default(),
            ca_file: None,
            call_throttles: KeyedLogThrottle::new("calls"),
            validation_throttles: KeyedLogThrottle::new("validations"),
            waiting_throttles: KeyedLogThrottle::new("waits"),
        }
    }

    fn subject() -> EventSubject {
        EventSubject {
            identity: SessionIdentity {
                connection_id: ConnectionId::new("conn-1"),
                user_id: Some(UserId::new("ann")),
                subprotocol: Subprotocol::JsonReliable,
                custom_subprotocol: None,
                address: None,
                is_hidden: false,
            },
            state: None,
        }
    }

    /// Returns the headers of a user event from this session.
    fn headers(subject: &EventSubject, metadata: &[(&str, &str)]) -> Result<HeaderMap, BadHeader> {
        let hub = HubName::new("Lobby").unwrap();
        let name = EventName::new("Chat.say").unwrap();
        let event_metadata = Metadata::new(metadata.iter().copied()).unwrap();
        let id = (EventId::FromAckId(7), Time(1_769_851_800_999));
        let body = (TEXT, Bytes::from_static(b"hi"));
        let mut event = Event::for_session(EventKind::User(&name), &hub, subject, id, body);
        event.metadata = Some(&event_metadata);
        event.headers(&sender_context())
    }

    fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
        headers
            .get(name)
            .unwrap_or_else(|| panic!("no {name}"))
            .to_str()
            .unwrap()
    }

    #[test]
    fn a_user_event_has_every_header_that_azure_documents() {
        let headers = headers(&subject(), &[("Trace", "a, b")]).unwrap();
        for (name, value) in [
            ("ce-specversion", "1.0"),
            ("ce-awpsversion", "1.0"),
            ("ce-type", "azure.webpubsub.user.Chat.say"),
            ("ce-source", "/hubs/lobby/client/conn-1"),
            ("ce-id", "1000000000000007"),
            ("ce-time", "2026-01-31T09:30:00Z"),
            ("ce-connectionId", "conn-1"),
            ("ce-hub", "lobby"),
            ("ce-eventName", "Chat.say"),
            ("ce-userId", "ann"),
            ("ce-subprotocol", "json.reliable.webpubsub.azure.v1"),
            ("Content-Type", "text/plain; charset=utf-8"),
            ("x-webpubsub-metadata-trace", "a, b"),
        ] {
            assert_eq!(text(&headers, name), value, "{name}");
        }
        for name in ["ce-connectionState", "Cookie", "Authorization"] {
            assert!(!headers.contains_key(name), "{name}");
        }
        assert!(Uuid::parse_str(text(&headers, "x-ms-client-request-id")).is_ok());
    }

    #[test]
    fn the_signature_lists_both_keys_without_whitespace() {
        let headers = headers(&subject(), &[]).unwrap();
        let signature = text(&headers, "ce-signature");
        let (first, second) = signature.split_once(',').unwrap();
        assert_eq!(
            second,
            "sha256=261f7f58ff9fb9bb8be7e4951a807fe6091e5c074885bf63b865eccd28728881"
        );
        assert_eq!((first.len(), &first[..7]), (71, "sha256="));
        assert!(!signature.contains(' '));
    }

    #[test]
    fn a_system_event_has_its_own_type() {
        let hub = HubName::new("h").unwrap();
        let subject = subject();
        let id_and_time = (EventId::CONNECT, Time(0));
        for (event, name) in [
            (SystemEvent::Connect, "connect"),
            (SystemEvent::Connected, "connected"),
            (SystemEvent::Disconnected, "disconnected"),
        ] {
            let body = (JSON, Bytes::new());
            let event =
                Event::for_session(EventKind::System(event), &hub, &subject, id_and_time, body);
            let headers = event.headers(&sender_context()).unwrap();
            assert_eq!(
                text(&headers, "ce-type"),
                format!("azure.webpubsub.sys.{name}")
            );
            assert_eq!(text(&headers, "ce-eventName"), name);
            assert_eq!(
                (text(&headers, "ce-id"), text(&headers, "ce-time")),
                ("0", "1970-01-01T00:00:00Z")
            );
        }
    }

    #[test]
    fn absent_values_have_no_header_but_an_empty_state_has_one() {
        let mut subject = subject();
        subject.identity.user_id = None;
        subject.identity.subprotocol = Subprotocol::Raw;
        subject.state = Some(HandlerState(Bytes::new()));
        let anonymous = headers(&subject, &[]).unwrap();
        assert!(!anonymous.contains_key("ce-userId") && !anonymous.contains_key("ce-subprotocol"));
        assert_eq!(text(&anonymous, "ce-connectionState"), "");
        subject.identity.user_id = Some(UserId::new(""));
        subject.identity.custom_subprotocol = Some("mine".into());
        subject.state = Some(HandlerState(Bytes::from_static(b"e30= \xFF")));
        let custom = headers(&subject, &[]).unwrap();
        assert!(!custom.contains_key("ce-userId"));
        assert_eq!(text(&custom, "ce-subprotocol"), "mine");
        assert_eq!(custom["ce-connectionState"].as_bytes(), b"e30= \xFF");
    }

    #[test]
    fn only_the_user_id_header_may_be_non_ascii() {
        let mut subject = subject();
        subject.identity.user_id = Some(UserId::new("Zoë 🦀"));
        assert_eq!(
            headers(&subject, &[]).unwrap()["ce-userId"].as_bytes(),
            "Zoë 🦀".as_bytes()
        );
        for bad in ["a\r\nce-type: x", "a\n", "\0"] {
            subject.identity.user_id = Some(UserId::new(bad));
            assert_eq!(
                headers(&subject, &[]).err(),
                Some(BadHeader("ce-userId")),
                "{bad:?}"
            );
        }
        subject.identity.user_id = None;
        subject.identity.custom_subprotocol = Some("é".into());
        assert_eq!(
            headers(&subject, &[]).err(),
            Some(BadHeader("ce-subprotocol"))
        );
        subject.identity.custom_subprotocol = None;
        assert_eq!(
            headers(&subject, &[("k", "a\nb")]).err(),
            Some(BadHeader("x-webpubsub-metadata-"))
        );
    }

    #[test]
    fn request_ids_are_derived_from_the_event() {
        let hub = HubName::new("h").unwrap();
        let name = EventName::new("e").unwrap();
        let id = |connection: &str, id: EventId| {
            let mut subject = subject();
            subject.identity.connection_id = ConnectionId::new(connection);
            let event = Event::for_session(
                EventKind::User(&name),
                &hub,
                &subject,
                (id, Time(0)),
                (TEXT, Bytes::new()),
            );
            event.request_id()
        };
        assert_eq!(
            id("a", EventId::FromAckId(1)),
            id("a", EventId::FromAckId(1))
        );
        let different = [
            id("a", EventId::FromAckId(1)),
            id("b", EventId::FromAckId(1)),
            id("a", EventId::FromAckId(2)),
            id("a", EventId::FromCounter(1)),
        ];
        let distinct: std::collections::HashSet<_> = different.iter().collect();
        assert_eq!(distinct.len(), different.len());
    }
}
