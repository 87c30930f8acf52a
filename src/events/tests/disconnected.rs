//! Delivery and retries of the `disconnected` event.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::engine::{EventHandlers, HandlerResponse};

#[tokio::test]
async fn a_retryable_failure_is_retried_with_the_same_id() {
    let count = AtomicUsize::new(0);
    let application = FakeApplication::start(move |_| {
        status(if count.fetch_add(1, Ordering::SeqCst) < 2 {
            503
        } else {
            200
        })
    })
    .await;
    let handlers = application.handlers("");
    for is_notified in [false, false, true] {
        assert_eq!(
            handlers.disconnected(&hub(), disconnected("c")).await,
            is_notified
        );
    }
    let attempts = application.events();
    assert_eq!(attempts.len(), 3);
    for attempt in attempts {
        assert_eq!(
            (&*attempt.path, attempt.header("ce-id")),
            ("/disconnected", Some("5"))
        );
        assert_eq!(
            attempt.header("ce-type"),
            Some("azure.webpubsub.sys.disconnected")
        );
        assert_eq!(
            attempt.header("x-ms-client-request-id"),
            application.events()[0].header("x-ms-client-request-id")
        );
        let body: serde_json::Value = serde_json::from_slice(&attempt.body).unwrap();
        assert_eq!(body, serde_json::json!({"reason": "gone \"home\""}));
    }
}

#[tokio::test]
async fn a_success_or_a_second_refusal_completes_the_notification() {
    for (code, attempts) in [(204, 1), (302, 2), (400, 2), (404, 2)] {
        let application = FakeApplication::start(move |_| status(code)).await;
        assert!(
            application
                .handlers("")
                .disconnected(&hub(), disconnected("c"))
                .await
        );
        assert_eq!(application.events().len(), attempts, "{code}");
    }
}

#[tokio::test]
async fn stalled_notifications_do_not_block_other_events() {
    let application = FakeApplication::serve(|request| match &*request.path {
        "/validate" => std::future::ready(allow_any_origin().into_response()).boxed(),
        "/disconnected" => std::future::pending().boxed(),
        _ => std::future::ready(status(204)).boxed(),
    })
    .await;
    let handlers = application.handlers_with_requests_max(4);
    let tasks: Vec<_> = (0..4)
        .map(|number| {
            tokio::spawn(handlers.disconnected(&hub(), disconnected(&number.to_string())))
        })
        .collect();
    eventually(|| application.events().len() == 4).await;
    for _ in 0..10 {
        assert_eq!(
            handlers.user_event(&hub(), user_event("c", "hi")).await,
            Ok(HandlerResponse::default())
        );
    }
    assert!(handlers.connect(connect_request("d"), None).await.is_ok());
    tasks.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test]
async fn a_failed_notification_goes_to_the_replacement_handler_if_any() {
    let old = FakeApplication::start(|_| status(503)).await;
    let new = FakeApplication::start(|_| status(200)).await;
    let handlers = old.handlers("");
    assert!(!handlers.disconnected(&hub(), disconnected("c")).await);
    handlers
        .reload(&config(&handler_config(new.address, "")))
        .unwrap();
    assert!(handlers.disconnected(&hub(), disconnected("c")).await);
    assert_eq!((old.events().len(), new.events().len()), (1, 1));
    assert!(handlers.reload(&config("")).unwrap());
    assert!(
        handlers.disconnected(&hub(), disconnected("d")).await,
        "there is nothing left to deliver"
    );
}
