//! Limits on the size, duration and concurrency of handler calls.

use axum::body::Body;
use futures_util::stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;

use super::super::memory::RESPONSE_BYTES_MAX;
use super::*;
use crate::engine::{
    ConnectError, ConnectKind, ConnectedEvent, EventError, EventHandlers, HandlerResponse,
};

#[tokio::test]
async fn the_response_size_limit_applies_with_and_without_content_length() {
    for (bytes, has_content_length, expected) in [
        (RESPONSE_BYTES_MAX, true, true),
        (RESPONSE_BYTES_MAX, false, true),
        (RESPONSE_BYTES_MAX + 1, true, false),
        (RESPONSE_BYTES_MAX + 1, false, false),
    ] {
        let application = FakeApplication::start(move |_| {
            let body = Bytes::from(vec![b'x'; bytes]);
            Response::new(if has_content_length {
                Body::from(body)
            } else {
                let chunk = |at: usize| body.slice(at..(at + 1024 * 1024).min(bytes));
                let chunks: Vec<_> = (0..bytes)
                    .step_by(1024 * 1024)
                    .map(|at| Ok::<_, std::io::Error>(chunk(at)))
                    .collect();
                Body::from_stream(stream::iter(chunks))
            })
        })
        .await;
        let handlers = application.handlers("timeout_seconds = 10");
        let outcome = handlers.user_event(&hub(), user_event("c", "hi")).await;
        let reply_bytes = outcome.map(|handled| handled.reply.unwrap().payload.bytes.len());
        assert_eq!(
            reply_bytes,
            if expected {
                Ok(bytes)
            } else {
                Err(EventError::Failed)
            },
            "{bytes} {has_content_length}"
        );
        assert_eq!(application.events().len(), 1);
    }
}

#[tokio::test]
async fn response_header_size_is_limited() {
    for (bytes, expected) in [(8 * 1024, true), (8 * 1024 + 1, false), (100 * 1024, false)] {
        let application = FakeApplication::start(move |_| {
            Response::builder()
                .header("ce-connectionState", "s".repeat(bytes))
                .body(Body::empty())
                .unwrap()
        })
        .await;
        let handlers = application.handlers("timeout_seconds = 10");
        let outcome = handlers.user_event(&hub(), user_event("c", "hi")).await;
        assert_eq!(outcome.is_ok(), expected, "{bytes}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_timeout_covers_the_whole_call_and_is_not_retried() {
    // The handler sends the response head immediately, and never finishes the body.
    let endless_response = || {
        let first_chunk = stream::once(async { Ok::<_, std::io::Error>(Bytes::from_static(b"x")) });
        Response::new(Body::from_stream(futures_util::StreamExt::chain(
            first_chunk,
            stream::pending(),
        )))
    };
    let application = FakeApplication::start(move |_| endless_response()).await;
    let handlers = application.handlers("timeout_seconds = 7");
    let start = tokio::time::Instant::now();
    assert_eq!(
        handlers.user_event(&hub(), user_event("c", "hi")).await,
        Err(EventError::Failed)
    );
    assert_eq!(start.elapsed().as_secs(), 7);
    assert_eq!(application.events().len(), 1);
    let silent = FakeApplication::serve(|request| match request.method {
        Method::OPTIONS => std::future::ready(allow_any_origin().into_response()).boxed(),
        _ => std::future::pending().boxed(),
    })
    .await;
    let start = tokio::time::Instant::now();
    let outcome = silent
        .handlers("timeout_seconds = 9")
        .connect(connect_request("c"), None)
        .await;
    assert_eq!(
        (outcome, start.elapsed().as_secs()),
        (Err(ConnectError::Failed), 9)
    );
    assert_eq!(silent.events().len(), 1);
}

#[tokio::test]
async fn events_in_flight_are_limited() {
    let response_permits = Arc::new(Semaphore::new(0));
    let permits = Arc::clone(&response_permits);
    let application = FakeApplication::serve(move |request| {
        let permits = Arc::clone(&permits);
        async move {
            match request.method {
                Method::OPTIONS => allow_any_origin().into_response(),
                _ => {
                    permits.acquire().await.unwrap().forget();
                    status(204)
                }
            }
        }
        .boxed()
    })
    .await;
    let handlers = application.handlers_with_requests_max(2);
    let first = tokio::spawn(handlers.user_event(&hub(), user_event("a", "hi")));
    let second = tokio::spawn(handlers.connect(connect_request("b"), None));
    assert_eq!(
        handlers.user_event(&hub(), user_event("c", "hi")).await,
        Err(EventError::Busy)
    );
    assert_eq!(
        handlers.connect(connect_request("c"), None).await,
        Err(ConnectError::Busy)
    );
    response_permits.add_permits(2);
    assert_eq!(first.await.unwrap(), Ok(HandlerResponse::default()));
    assert!(second.await.unwrap().is_ok());
    response_permits.add_permits(1);
    assert_eq!(
        handlers.user_event(&hub(), user_event("c", "hi")).await,
        Ok(HandlerResponse::default())
    );
}

/// Starts an application that responds to the events of all users but `ann`.
async fn application_that_stalls_for_ann() -> FakeApplication {
    FakeApplication::serve(|request| match request.header("ce-userid") {
        Some("ann") => std::future::pending().boxed(),
        _ => std::future::ready(allow_any_origin().into_response()).boxed(),
    })
    .await
}

#[tokio::test]
async fn the_connect_events_of_one_user_lock_out_no_other() {
    let application = application_that_stalls_for_ann().await;
    let handlers = application.handlers_with_requests_max(8);
    let _flood: Vec<_> = (0..8)
        .map(|_| handlers.connect(connect_request("c"), None))
        .collect();
    let refused = handlers.connect(connect_request("c"), None).now_or_never();
    assert_eq!(refused, Some(Err(ConnectError::Busy)));
    let bystander = ConnectRequest {
        account: account("bob"),
        user_id: Some(UserId::new("bob")),
        ..connect_request("d")
    };
    handlers.connect(bystander, None).await.unwrap();
}

#[tokio::test]
async fn waiting_clients_have_a_memory_budget_of_their_own() {
    let application = FakeApplication::start(|_| status(204)).await;
    let settings = handler_config(application.address, "");
    let handlers = webhooks(&format!(
        "message_memory_bytes_max = {}\n{settings}",
        64 << 20
    ));
    let mut request = connect_request("c");
    request.headers = vec![("cookie".to_owned(), vec!["x".repeat(63 << 10)])];
    let join = |request: &ConnectRequest| handlers.connect_turn(request, ConnectKind::NewSession);
    let flood: Vec<_> = std::iter::from_fn(|| join(&request).unwrap_or(None)).collect();
    assert_eq!(flood.iter().filter(|turn| turn.must_wait()).count(), 64);
    let large = user_event("c", &"x".repeat(64 << 10));
    handlers.user_event(&hub(), large).await.unwrap();
    request.account = account("bob");
    assert!(join(&request).is_ok());
}

#[tokio::test]
async fn a_handler_keeps_its_limit_on_connect_calls_until_its_url_changes() {
    let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let handlers = webhooks(&handler_config(address(1), ""));
    let join = || {
        let turn = handlers.connect_turn(&connect_request("c"), ConnectKind::NewSession);
        turn.unwrap().unwrap()
    };
    let _calls: Vec<_> = (0..128).map(|_| join()).collect();
    for (port, must_wait) in [(1, true), (2, false)] {
        let changed = config(&handler_config(address(port), "timeout_seconds = 7"));
        assert!(handlers.reload(&changed).unwrap());
        assert_eq!(join().must_wait(), must_wait);
    }
}

#[tokio::test]
async fn the_connect_event_of_a_client_that_has_left_is_not_retried() {
    let request = connect_request("c");
    let client_left = request.client_left.clone();
    let application = FakeApplication::start(move |_| {
        client_left.cancel();
        status(503)
    })
    .await;
    let outcome = application.handlers("").connect(request, None).await;
    assert_eq!(outcome, Err(ConnectError::FailedWithStatus(503)));
    assert_eq!(application.events().len(), 1);
}

#[tokio::test]
async fn the_connected_events_of_one_user_neither_displace_nor_delay_those_of_another() {
    let application = application_that_stalls_for_ann().await;
    let handlers = application.handlers("");
    let connect_as = |user: &str| {
        let mut subject = subject("c");
        subject.identity.user_id = Some(UserId::new(user));
        let event = ConnectedEvent {
            subject,
            id: EventId::FromAckId(1),
            time: Time(0),
        };
        handlers.connected(&hub(), event);
    };
    let failures = &handlers.0.context.counters.events_failed;
    while !failures.iter().any(|count| count == ("busy", 1)) {
        connect_as("ann");
    }
    eventually(|| !application.events().is_empty()).await;
    connect_as("bob");
    let is_from_bob = |event: &RecordedRequest| event.header("ce-userid") == Some("bob");
    eventually(|| application.events().iter().any(is_from_bob)).await;
}

#[tokio::test]
async fn a_response_may_arrive_before_the_request_body_is_read() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let application = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        stream
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok")
            .await
            .unwrap();
        let mut body = vec![0; 1024 * 1024];
        stream.read_exact(&mut body).await.unwrap();
    });
    let handlers = webhooks(&handler_config(
        address,
        "abuse_protection = false\ntimeout_seconds = 10",
    ));
    let large = user_event("c", &"x".repeat(1024 * 1024));
    let handled = handlers.user_event(&hub(), large).await.unwrap();
    assert_eq!(handled.reply.unwrap().payload.bytes, "ok");
    drop(application);
}

#[tokio::test]
async fn a_lost_connection_is_retried() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        for attempt in 0..=2 {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut buffer = [0; 1024];
            let _ = stream.read(&mut buffer).await.unwrap();
            if attempt == 2 {
                stream
                    .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
                    .await
                    .unwrap();
                std::future::pending::<()>().await;
            }
        }
    });
    let handlers = webhooks(&handler_config(
        address,
        "abuse_protection = false\ntimeout_seconds = 10",
    ));
    assert_eq!(
        handlers.user_event(&hub(), user_event("c", "hi")).await,
        Ok(HandlerResponse::default())
    );
}

#[tokio::test]
async fn an_invalid_body_of_a_2xx_shows_that_an_invocation_was_executed() {
    let html = || axum::response::IntoResponse::into_response(axum::response::Html("ok"));
    let application = FakeApplication::start(move |_| html()).await;
    let handlers = application.handlers("");
    let invocation = UserEvent {
        id: EventId::FromInvocation(1),
        ..user_event("c", "hi")
    };
    assert_eq!(
        handlers.user_event(&hub(), invocation).await,
        Err(EventError::UnusableResponse)
    );
    assert_eq!(
        handlers.user_event(&hub(), user_event("c", "hi")).await,
        Err(EventError::Failed)
    );
}
