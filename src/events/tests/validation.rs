//! The webhook validation handshake, against a real server.

use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;

use super::*;
use crate::engine::{ConnectError, EventError, EventHandlers, HandlerResponse};

/// Sends an event to a handler that answers validation requests with `respond`. Returns the result and the
/// HTTP methods that the handler received.
async fn send_event(
    extra_config: &str,
    respond: impl Fn(&RecordedRequest) -> Response + Send + Sync + 'static,
) -> (Result<HandlerResponse, EventError>, Vec<Method>) {
    let application = FakeApplication::serve(move |request| {
        let response = if request.method == Method::POST {
            status(204)
        } else {
            respond(&request)
        };
        std::future::ready(response).boxed()
    })
    .await;
    let outcome = application
        .handlers(extra_config)
        .user_event(&hub(), user_event("c", "hi"))
        .await;
    (
        outcome,
        application
            .requests
            .lock()
            .iter()
            .map(|request| request.method.clone())
            .collect(),
    )
}

fn allowed_origins(lines: &[&str]) -> Response {
    let mut response = status(200);
    for line in lines {
        response
            .headers_mut()
            .append("webhook-allowed-origin", line.parse().unwrap());
    }
    response
}

const OPTIONS: Method = Method::OPTIONS;
const GET: Method = Method::GET;
const POST: Method = Method::POST;

#[tokio::test]
async fn concurrent_first_events_are_sent_after_one_validation() {
    let application = FakeApplication::start(|_| status(204)).await;
    let handlers = application.handlers("");
    let events =
        (0..100).map(|number| handlers.user_event(&hub(), user_event(&number.to_string(), "hi")));
    for outcome in join_all(events).await {
        assert_eq!(outcome, Ok(HandlerResponse::default()));
    }
    assert_eq!(application.requests_with_method(&OPTIONS).len(), 1);
    assert_eq!(application.events().len(), 100);
}

#[tokio::test]
async fn validation_falls_back_to_get_only_on_404() {
    let respond = |request: &RecordedRequest| {
        if request.method == Method::GET {
            allowed_origins(&["*"])
        } else {
            status(404)
        }
    };
    assert_eq!(
        send_event("", respond).await,
        (Ok(HandlerResponse::default()), vec![OPTIONS, GET, POST])
    );
    assert_eq!(
        send_event("", |_| status(404)).await,
        (Err(EventError::Failed), vec![OPTIONS, GET])
    );
    for code in [405, 401, 302, 400] {
        assert_eq!(
            send_event("", move |_| status(code)).await,
            (Err(EventError::Failed), vec![OPTIONS]),
            "{code}"
        );
    }
    let extra_config = "timeout_seconds = 10";
    let methods = vec![OPTIONS; 4];
    assert_eq!(
        send_event(extra_config, |_| status(500)).await,
        (Err(EventError::Failed), methods)
    );
}

#[tokio::test]
async fn the_gateway_host_may_be_in_any_allowed_origin_header() {
    let delivered = (Ok(HandlerResponse::default()), vec![OPTIONS, POST]);
    let blocked = (Err(EventError::Failed), vec![OPTIONS]);
    for lines in [
        &["other.example", "gateway.example.net"][..],
        &["GATEWAY.example.net:8443"],
        &["a, *"],
    ] {
        assert_eq!(
            send_event("", move |_| allowed_origins(lines)).await,
            delivered,
            "{lines:?}"
        );
    }
    for lines in [&["other.example"][..], &[]] {
        assert_eq!(
            send_event("", move |_| allowed_origins(lines)).await,
            blocked,
            "{lines:?}"
        );
    }
    assert_eq!(
        send_event("abuse_protection = false", |_| status(500)).await,
        (Ok(HandlerResponse::default()), vec![POST])
    );
}

#[tokio::test]
async fn a_handler_that_fails_validation_gets_no_event() {
    let application = FakeApplication::serve(|_| std::future::ready(status(403)).boxed()).await;
    let handlers = application.handlers("");
    assert_eq!(
        handlers.connect(connect_request("c"), None).await,
        Err(ConnectError::Failed)
    );
    assert_eq!(
        handlers.user_event(&hub(), user_event("c", "hi")).await,
        Err(EventError::Failed)
    );
    assert_eq!(application.events().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_is_too_busy_to_answer_a_revalidation_still_gets_events() {
    let is_validated = AtomicBool::new(false);
    let application = FakeApplication::serve(move |request| {
        if request.method == OPTIONS && is_validated.swap(true, Ordering::SeqCst) {
            return std::future::pending().boxed();
        }
        std::future::ready(allow_any_origin().into_response()).boxed()
    })
    .await;
    let handlers = application.handlers("");
    for _ in 0..100 {
        handlers.connect(connect_request("c"), None).await.unwrap();
        tokio::time::sleep(Duration::from_millis(900)).await;
    }
    assert_eq!(application.requests_with_method(&OPTIONS).len(), 2);
}
