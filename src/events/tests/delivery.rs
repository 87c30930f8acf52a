//! Delivery of events to a handler, and processing of its responses.

use std::sync::atomic::{AtomicUsize, Ordering};

use oncewire_core::hub::ConnectedEvent;
use oncewire_core::log::HandlerState;

use super::*;
use crate::engine::{ConnectError, ConnectResponse, EventError, EventHandlers, HandlerResponse};

/// Sends a user event and returns the payload of the handler's reply.
async fn reply(handlers: &Webhooks, event: UserEvent) -> (PayloadKind, Bytes) {
    let handled = handlers.user_event(&hub(), event).await.unwrap();
    let payload = handled.reply.unwrap().payload;
    (payload.kind, payload.bytes)
}

/// Responds with the request's body and content type.
fn echo(request: &RecordedRequest) -> Response {
    let mut response = Response::new(Body::from(request.body.clone()));
    response
        .headers_mut()
        .insert("content-type", request.headers["content-type"].clone());
    response
}

#[tokio::test]
async fn every_payload_kind_round_trips() {
    let application = FakeApplication::start(echo).await;
    let handlers = application.handlers("");
    for (kind, content_type, bytes) in [
        (
            PayloadKind::Text,
            "text/plain; charset=utf-8",
            &b"hi \xC3\xA9"[..],
        ),
        (PayloadKind::Json, "application/json", b"{\"a\": [1,  2]}"),
        (PayloadKind::Binary, "application/octet-stream", b"\x00\xFF"),
        (PayloadKind::Any, "application/x-protobuf", b"\x0A\x01a"),
    ] {
        let bytes = Bytes::from_static(bytes);
        let payload = Payload {
            kind,
            bytes: bytes.clone(),
        };
        let event = UserEvent {
            payload,
            ..user_event("c", "")
        };
        assert_eq!(reply(&handlers, event).await, (kind, bytes));
        assert_eq!(
            application.events().pop().unwrap().header("content-type"),
            Some(content_type)
        );
    }
}

#[tokio::test]
async fn an_unsupported_response_encoding_fails_without_a_retry() {
    let application = FakeApplication::start(|_| {
        Response::builder()
            .header("content-encoding", "br")
            .body(Body::from("compressed"))
            .unwrap()
    })
    .await;
    let handlers = application.handlers("timeout_seconds = 10");
    assert_eq!(
        handlers.user_event(&hub(), user_event("c", "hi")).await,
        Err(EventError::Failed)
    );
    assert_eq!(application.events().len(), 1);
    // The content encoding of an empty response is ignored.
    let application = FakeApplication::start(|_| {
        Response::builder()
            .status(204)
            .header("content-encoding", "br")
            .body(Body::empty())
            .unwrap()
    })
    .await;
    let handlers = application.handlers("");
    assert_eq!(
        handlers.user_event(&hub(), user_event("c", "hi")).await,
        Ok(HandlerResponse::default())
    );
}

#[tokio::test]
async fn a_request_has_the_documented_headers_and_the_templated_url() {
    let application = FakeApplication::start(|_| status(204)).await;
    // Cargo sets the variable for its tests.
    let handlers = webhooks(&format!(
        "[[hubs.Chat.event_handlers]]\nurl_template = \"http://{}/hooks/{{hub}}/{{event}}?code=s3\"\n\
         user_event_pattern = \"MESSAGE\"\nbearer_token = \"{{env:CARGO_PKG_NAME}}\"",
        application.address
    ));
    let mut event = user_event("conn-1", "hi");
    event.subject.identity.user_id = Some(UserId::new("Zoë"));
    event.subject.state = Some(HandlerState(Bytes::from_static(b"e30=")));
    event.event = EventName::new("Message").unwrap();
    event.metadata = Metadata::new([("Trace", "a, b")]).unwrap();
    assert_eq!(
        handlers.user_event(&hub(), event).await,
        Ok(HandlerResponse::default())
    );
    let [request] = &*application.events() else {
        panic!("one event")
    };
    assert_eq!(
        (&*request.path, &request.body[..]),
        ("/hooks/chat/Message?code=s3", &b"hi"[..])
    );
    for (name, value) in [
        ("ce-type", "azure.webpubsub.user.Message"),
        ("ce-source", "/hubs/chat/client/conn-1"),
        ("ce-id", "1000000000000001"),
        ("ce-awpsversion", "1.0"),
        ("ce-connectionState", "e30="),
        ("webhook-request-origin", "gateway.example.net"),
        ("x-webpubsub-metadata-trace", "a, b"),
        ("authorization", "Bearer oncewire"),
        ("host", &application.address.to_string()),
    ] {
        assert_eq!(request.header(name), Some(value), "{name}");
    }
    assert_eq!(request.headers["ce-userId"].as_bytes(), "Zoë".as_bytes());
    let signature = AccessKeys::new(KEY, None)
        .unwrap()
        .event_signature("conn-1");
    assert_eq!(request.header("ce-signature"), Some(signature.as_str()));
    let [validation] = &*application.requests_with_method(&Method::OPTIONS) else {
        panic!("one question")
    };
    assert_eq!(validation.path, "/hooks/chat/validate?code=s3");
    for name in [
        "ce-signature",
        "authorization",
        "cookie",
        "ce-id",
        "content-type",
    ] {
        assert_eq!(validation.header(name), None, "{name}");
    }
}

#[tokio::test]
async fn connection_state_and_metadata_are_read_from_the_response() {
    let application = FakeApplication::start(|_| {
        let headers = [
            ("ce-connectionState", "first"),
            ("ce-connectionState", "last"),
            ("x-webpubsub-metadata-k", "a, b"),
        ];
        let mut response = Response::builder();
        for (name, value) in headers {
            response = response.header(name, value);
        }
        response.body(Body::empty()).unwrap()
    })
    .await;
    let handled = application
        .handlers("")
        .user_event(&hub(), user_event("c", "hi"))
        .await
        .unwrap();
    assert_eq!(
        handled.state,
        Some(HandlerState(Bytes::from_static(b"last")))
    );
    let reply = handled.reply.unwrap();
    assert_eq!(
        (reply.payload.kind, reply.payload.bytes.len()),
        (PayloadKind::Text, 0)
    );
    assert_eq!(reply.metadata.iter().collect::<Vec<_>>(), [("k", "a, b")]);
}

#[tokio::test]
async fn a_failed_attempt_is_retried_with_an_identical_request() {
    let count = AtomicUsize::new(0);
    let application =
        FakeApplication::start(move |request| match count.fetch_add(1, Ordering::SeqCst) {
            0 => status(503),
            1 => status(408),
            _ => echo(request),
        })
        .await;
    let handlers = application.handlers("timeout_seconds = 10");
    let result = reply(&handlers, user_event("c", "hi")).await;
    assert_eq!(result, (PayloadKind::Text, Bytes::from_static(b"hi")));
    let attempts = application.events();
    assert_eq!(attempts.len(), 3);
    for attempt in &attempts {
        assert_eq!(
            (&attempt.headers, &attempt.body),
            (&attempts[0].headers, &attempts[0].body)
        );
        assert!(
            attempt.header("ce-id").is_some() && attempt.header("x-ms-client-request-id").is_some()
        );
    }
}

#[tokio::test]
async fn non_retryable_statuses_fail_immediately() {
    for code in [429, 404, 401, 304, 302] {
        let application = FakeApplication::start(move |request| match &*request.path {
            "/message" => {
                let mut response = status(code);
                response
                    .headers_mut()
                    .insert("location", "/elsewhere".parse().unwrap());
                response
            }
            _ => status(200),
        })
        .await;
        let handlers = application.handlers("timeout_seconds = 10");
        let result = handlers.user_event(&hub(), user_event("c", "hi")).await;
        assert_eq!(result, Err(EventError::Failed), "{code}");
        let paths: Vec<_> = application
            .events()
            .into_iter()
            .map(|request| request.path)
            .collect();
        assert_eq!(paths, ["/message"], "{code}");
        assert_eq!(application.requests_with_method(&Method::GET).len(), 0);
    }
}

#[tokio::test]
async fn an_unreachable_handler_fails_after_its_retries() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    drop(listener);
    let extra_config = "timeout_seconds = 10\nabuse_protection = false";
    let handlers = webhooks(&handler_config(address, extra_config));
    assert_eq!(
        handlers.user_event(&hub(), user_event("c", "hi")).await,
        Err(EventError::Failed)
    );
    assert_eq!(
        handlers.connect(connect_request("c"), None).await,
        Err(ConnectError::Failed)
    );
}

#[tokio::test]
async fn an_event_with_an_invalid_header_value_is_not_sent() {
    let application = FakeApplication::start(|_| status(204)).await;
    let handlers = application.handlers("");
    let mut event = user_event("c", "hi");
    event.subject.identity.user_id = Some(UserId::new("ann\r\nce-hub: other"));
    assert_eq!(
        handlers.user_event(&hub(), event).await,
        Err(EventError::Failed)
    );
    let mut event = user_event("c", "hi");
    event.subject.identity.custom_subprotocol = Some("é".into());
    assert_eq!(
        handlers.user_event(&hub(), event).await,
        Err(EventError::Failed)
    );
    let mut notification = disconnected("c");
    notification.subject.identity.custom_subprotocol = Some("é".into());
    handlers.disconnected(&hub(), notification).await;
    assert_eq!(application.events().len(), 0);
}

#[tokio::test]
async fn each_event_goes_to_the_first_matching_handler() {
    let application = FakeApplication::start(|request| {
        Response::builder()
            .header("content-type", "text/plain")
            .body(Body::from(request.path.clone()))
            .unwrap()
    })
    .await;
    let section = |path: &str, extra_config: &str| {
        let url = format!("http://{}/{path}", application.address);
        format!("[[hubs.chat.event_handlers]]\nurl_template = \"{url}\"\n{extra_config}\n")
    };
    let handlers = webhooks(&format!(
        "{}{}{}",
        section(
            "first",
            "user_event_pattern = \"a, b\"\nsystem_events = [\"connect\"]"
        ),
        section("second", "user_event_pattern = \"B,c\""),
        section("third", "system_events = [\"disconnected\", \"connect\"]"),
    ));
    for (name, path) in [("a", "/first"), ("B", "/first"), ("C", "/second")] {
        let event = UserEvent {
            event: EventName::new(name).unwrap(),
            ..user_event("c", "")
        };
        assert_eq!(
            reply(&handlers, event).await,
            (PayloadKind::Text, Bytes::from_static(path.as_bytes()))
        );
    }
    let event = UserEvent {
        event: EventName::new("d").unwrap(),
        ..user_event("c", "")
    };
    assert_eq!(
        handlers.user_event(&hub(), event).await,
        Err(EventError::NoHandler)
    );
    assert!(handlers.has_connect_handler(&hub()) && handlers.has_disconnected_handler(&hub()));
    handlers.disconnected(&hub(), disconnected("c")).await;
    assert_eq!(application.events().pop().unwrap().path, "/third");
    let other = HubName::new("other").unwrap();
    assert!(!handlers.has_connect_handler(&other) && !handlers.has_disconnected_handler(&other));
    assert_eq!(
        handlers.user_event(&other, user_event("c", "")).await,
        Err(EventError::NoHandler)
    );
    handlers.disconnected(&other, disconnected("c")).await;
    let unchanged = handlers
        .connect(
            ConnectRequest {
                hub: other,
                ..connect_request("c")
            },
            None,
        )
        .await
        .unwrap();
    assert_eq!(
        (unchanged.user_id, unchanged.roles),
        (Some(UserId::new("ann")), connect_request("c").roles)
    );
}

#[tokio::test]
async fn the_connect_response_sets_the_user_roles_and_groups() {
    let application = FakeApplication::start(|_| {
        let body = r#"{"userId":"bob","roles":[],"groups":["g"],"subprotocol":"mine"}"#;
        Response::builder()
            .header("ce-connectionState", "s")
            .body(Body::from(body))
            .unwrap()
    })
    .await;
    let accepted = application
        .handlers("")
        .connect(connect_request("conn-1"), None)
        .await;
    let expected = ConnectResponse {
        user_id: Some(UserId::new("bob")),
        roles: Vec::new(),
        groups: vec![GroupName::new("g").unwrap()],
        subprotocol: Some("mine".to_owned()),
        state: Some(HandlerState(Bytes::from_static(b"s"))),
    };
    assert_eq!(accepted, Ok(expected));
    let [request] = &*application.events() else {
        panic!("one event")
    };
    assert_eq!(
        request.header("ce-type"),
        Some("azure.webpubsub.sys.connect")
    );
    assert_eq!(request.header("ce-id"), Some("0"));
    assert_eq!(request.header("content-type"), Some("application/json"));
    assert!(
        request.header("ce-subprotocol").is_none()
            && request.header("ce-connectionState").is_none()
    );
    let body: serde_json::Value = serde_json::from_slice(&request.body).unwrap();
    assert_eq!(body["claims"], serde_json::json!({"sub": ["ann"]}));
}

#[tokio::test]
async fn a_refused_client_gets_the_handlers_status() {
    for (code, expected) in [
        (403, ConnectError::Refused(403)),
        (401, ConnectError::Refused(401)),
        (429, ConnectError::Refused(429)),
        (408, ConnectError::FailedWithStatus(408)),
        (503, ConnectError::FailedWithStatus(503)),
        (302, ConnectError::Failed),
    ] {
        let application = FakeApplication::start(move |_| status(code)).await;
        let handlers = application.handlers("timeout_seconds = 10");
        assert_eq!(
            handlers.connect(connect_request("c"), None).await,
            Err(expected)
        );
        assert_eq!(
            application.events().len(),
            if [408, 503].contains(&code) { 4 } else { 1 },
            "{code}"
        );
    }
    let application = FakeApplication::start(|_| Response::new(Body::from("{"))).await;
    assert_eq!(
        application
            .handlers("")
            .connect(connect_request("c"), None)
            .await,
        Err(ConnectError::Failed)
    );
}

#[tokio::test]
async fn a_handler_receives_the_connected_event() {
    let application = FakeApplication::start(|_| status(200)).await;
    let connected = ConnectedEvent {
        subject: subject("c"),
        id: EventId::FromCounter(1),
        time: Time(0),
    };
    application.handlers("").connected(&hub(), connected);
    eventually(|| application.events().len() == 1).await;
    let request = application.events().pop().unwrap();
    assert_eq!(
        (&*request.path, &request.body[..]),
        ("/connected", &b"{}"[..])
    );
    assert_eq!(
        request.header("ce-type"),
        Some("azure.webpubsub.sys.connected")
    );
    assert_eq!(request.header("ce-id"), Some("1"));
    assert_eq!(request.header("content-type"), Some("application/json"));
}
