//! The requests and responses of `:append`. `exactly_once` tests streams on every store.

use super::*;
use crate::gateway::diagnostics::{LoggedGateway, wait_for_metric_at};

fn append(gateway: &Gateway, body: &Value) -> HttpRequest {
    rest_request(gateway, "POST", "groups/g/streams/s/:append")
        .header("content-type", "application/json")
        .body(body.to_string())
}

#[tokio::test]
async fn an_invalid_append_gets_400_and_opens_nothing() {
    let gateway = Gateway::start().await;
    let delivery = "0123456789abcdef.1.0.2";
    for body in [
        json!([]),
        json!({"from": 0}),
        json!({"from": 1, "ende": true}),
        json!({"parts": [{"data": 1}]}),
        json!({"from": 1, "parts": [{"data": 1}, {}]}),
        json!({"from": 1, "parts": [{"dataType": "json", "data": null}]}),
        json!({"from": 1, "parts": [{"dataType": "text", "data": 1}]}),
        json!({"from": 1, "parts": [{"data": 1, "metadata": {}}]}),
        json!({"from": 1, "parts": vec![json!({"data": 1}); 25_001]}),
        json!({"from": 1, "end": true, "error": {"message": "no"}}),
        json!({"from": 1, "error": {"message": "no", "name": "Stale"}}),
        json!({"from": 1, "idleTimeoutMs": 999}),
        json!({"from": 1, "idleTimeoutMs": 3_600_001}),
        json!({"from": 1, "metadata": {"a b": "c"}}),
        json!({"from": 1, "subscription": "jobs"}),
        json!({"from": 1, "delivery": delivery}),
        json!({"from": 1, "subscription": "jobs", "delivery": "7"}),
        json!({"from": 1, "subscription": "a b", "delivery": delivery}),
    ] {
        let outcome = outcome(&append(&gateway, &body)).await;
        assert_eq!(outcome, "400 Error.BadRequest", "{body}");
    }
    let request = append(&gateway, &json!({"from": 1})).header("x-webpubsub-metadata-a", "b");
    assert_eq!(outcome(&request).await, "400 Error.BadRequest");
    for (id, status) in [
        ("s".into(), 404),
        ("s".repeat(256), 404),
        ("s".repeat(257), 400),
    ] {
        let path = format!("groups/g/streams/{id}/:cancel");
        expect(&gateway, "POST", &path, status).await;
    }
}

#[tokio::test]
async fn an_append_of_many_records_is_stored_whole_under_one_request_id() {
    let gateway = Gateway::start().await;
    let body = json!({"from": 1, "parts": vec![json!({"data": 1}); 25_000], "end": true});
    let first_sent = httpdate::fmt_http_date(std::time::SystemTime::now());
    let request = append(&gateway, &body)
        .header("x-ms-client-request-id", "r")
        .header("repeatability-request-id", "r")
        .header("repeatability-first-sent", &first_sent);
    for _ in 0..2 {
        assert_eq!(request.send().await.json(), json!({"expected": 25_001}));
    }
    let audit = rest_request(&gateway, "GET", "audit").send().await.json();
    assert_eq!(audit["published"], 25_001);
}

#[tokio::test]
async fn members_and_later_appends_learn_the_writers_error() {
    let gateway = Gateway::start().await;
    let mut member = member_at(gateway.address(), RELIABLE, Token::user("ann")).await;
    let body = json!({
        "from": 1, "metadata": {"model": "m"}, "parts": [{"data": {"a": 1}}],
        "error": {"message": "é".repeat(513), "userErrorCode": "E7"},
    });
    for _ in 0..2 {
        assert_eq!(outcome(&append(&gateway, &body)).await, "200");
    }
    let error = json!({"name": "UserError", "message": "é".repeat(512), "userErrorCode": "E7"});
    let messages = member.drain().await;
    assert_eq!(messages.len(), 2);
    assert_eq!(messages[0]["from"], "group");
    assert_eq!(messages[0]["data"], json!({"a": 1}));
    assert_eq!(messages[0]["metadata"], json!({"model": "m"}));
    assert_eq!(messages[1]["stream"]["error"], error);

    let response = append(&gateway, &json!({"end": true})).send().await;
    assert_eq!(summary(&response), "409 Error.Stream.Ended");
    assert_eq!(response.json()["endOfStream"], true);
    assert_eq!(response.json()["error"], error);
}

#[tokio::test]
async fn a_fenced_producer_appends_nothing() {
    let gateway = Gateway::start().await;
    let fence = rest_request(&gateway, "POST", "producers/p/:fence");
    let epoch = fence.send().await.json()["producer"].clone();
    let part = |from: u64| {
        append(&gateway, &json!({"from": from, "parts": [{"data": 1}]}))
            .header("x-oncewire-producer", epoch.as_str().unwrap())
    };
    assert_eq!(outcome(&part(1)).await, "200");
    assert_eq!(outcome(&fence).await, "200");
    assert_eq!(outcome(&part(2)).await, "409 Error.Producer.Fenced");
    let keepalive = append(&gateway, &json!({})).send().await;
    assert_eq!(keepalive.json(), json!({"expected": 2}));
}

#[tokio::test]
async fn a_cancel_may_wait_for_up_to_a_day_and_is_counted_meanwhile() {
    let gateway = LoggedGateway::start("").await;
    for (seconds, status) in [("0", 404), ("86401", 400), ("-1", 400), ("86400", 202)] {
        let path = format!("groups/g/streams/s/:cancel?pendingSeconds={seconds}");
        let response = request_at(gateway.address(), "POST", &path).send().await;
        assert_eq!(response.status, status, "{seconds}");
    }
    wait_for_metric_at(gateway.address(), "oncewire_stream_cancels_pending 1").await;
}
