//! Streams that the application writes with `:append`, and `:cancel`.

use serde_json::{Value, json};

use super::client::{Client, with};
use super::deployment::Deployment;
use super::streams::{exchange, message_summary, next_response, part, start, summary};
use crate::support::*;

/// Returns the body of an append with text parts.
pub fn parts(from: u64, texts: &[&str]) -> Value {
    let parts = texts
        .iter()
        .map(|text| json!({"dataType": "text", "data": text}));
    json!({"from": from, "parts": Vec::from_iter(parts)})
}

pub async fn call(
    deployment: &Deployment,
    method: &'static str,
    path: &str,
    body: &Value,
) -> HttpResponse {
    let configure = |request: HttpRequest| {
        request
            .header("content-type", "application/json")
            .body(body.to_string())
    };
    deployment.rest(method, path, configure).await
}

/// Appends to a stream of the group `g`. Returns the status, and the code, `expected` and error name of the body.
pub async fn append(deployment: &Deployment, id: &str, body: &Value) -> String {
    let path = format!("groups/g/streams/{id}/:append");
    let response = call(deployment, "POST", &path, body).await;
    let pointers = ["/code", "/expected", "/error/name"];
    let details = summary(&response.json(), &pointers);
    format!("{} {details}", response.status)
}

pub async fn cancel(deployment: &Deployment, id: &str, request_id: &str) -> u16 {
    let path = format!("groups/g/streams/{id}/:cancel");
    let configure = |request: HttpRequest| request.header("x-ms-client-request-id", request_id);
    deployment.rest("POST", &path, configure).await.status
}

/// Waits for these messages, and asserts that no other follows.
pub async fn expect_messages(member: &mut Client, expected: &[&str]) {
    for expected in expected {
        assert_eq!(message_summary(&member.message().await), *expected);
    }
    assert_eq!(member.messages().await, Vec::<Value>::new());
}

/// Skips the acks of a stream's parts, and returns the response that follows them.
pub async fn response_after_acks(writer: &mut Client) -> String {
    loop {
        let response = next_response(writer).await;
        if !response.starts_with("streamAck") {
            return response;
        }
    }
}

on_every_store!(every_append_can_be_retried, retry_appends);

async fn retry_appends(deployment: &mut Deployment) {
    let member = deployment.absent_member("g").await;
    let last = with(parts(4, &["d", "e"]), "end", true);
    for (body, expected) in [
        (parts(2, &["b"]), "409 Error.Stream.Gap 1"),
        (json!({}), "409 Error.Stream.Gap 1"),
        (parts(1, &["a", "b"]), "200 3"),
        (parts(4, &["d"]), "409 Error.Stream.Gap 3"),
        (json!({"from": 4, "end": true}), "409 Error.Stream.Gap 3"),
        (json!({}), "200 3"),
        (parts(2, &["b", "c"]), "200 4"),
        (parts(1, &["a"]), "200 4"),
        (parts(3, &["other", "d"]), "409 Error.Stream.Conflict 4"),
    ] {
        for _ in 0..2 {
            assert_eq!(append(deployment, "s", &body).await, expected, "{body}");
        }
    }
    deployment.site.crash().await;
    assert_eq!(append(deployment, "s", &last).await, "200 6");
    deployment.site.crash().await;

    let whole = with(parts(1, &["a", "b", "c", "d", "e"]), "end", true);
    let second = with(parts(1, &["a", "b", "c", "d", "x"]), "end", true);
    let shorter = with(parts(1, &["a"]), "end", true);
    let aborted = json!({"error": {"message": "no"}});
    for (body, expected) in [
        (last, "200 6"),
        (whole, "200 6"),
        (parts(1, &["a", "b"]), "200 6"),
        (second, "409 Error.Stream.Conflict 6"),
        (shorter, "409 Error.Stream.Ended 6"),
        (parts(6, &["f"]), "409 Error.Stream.Ended 6"),
        (aborted, "409 Error.Stream.Ended 6"),
    ] {
        assert_eq!(append(deployment, "s", &body).await, expected, "{body}");
    }
    let expected = [
        "s 1: a",
        "s 2: b",
        "s 3: c",
        "s 4: d",
        "s 5: e",
        "s 6 true: ",
    ];
    expect_messages(&mut deployment.resume(&member).await, &expected).await;
}

on_every_store!(simultaneous_retries_publish_once, append_at_once);

async fn append_at_once(deployment: &mut Deployment) {
    let mut member = deployment.open(&Token::user("member").group("g")).await;
    let body = with(parts(1, &["a", "b"]), "end", true);
    let attempts = [(); 4].map(|()| append(deployment, "s", &body));
    assert_eq!(futures_util::future::join_all(attempts).await, ["200 3"; 4]);
    expect_messages(&mut member, &["s 1: a", "s 2: b", "s 3 true: "]).await;
}

on_every_store!(an_idle_stream_times_out, time_out);

async fn time_out(deployment: &mut Deployment) {
    let mut member = deployment.open(&Token::user("member").group("g")).await;
    let body = json!({"from": 1, "idleTimeoutMs": 1000});
    assert_eq!(append(deployment, "s", &body).await, "200 1");
    expect_messages(&mut member, &["s 1 true IdleTimeout: "]).await;
    assert_eq!(
        append(deployment, "s", &parts(1, &["late"])).await,
        "409 Error.Stream.Ended 1 IdleTimeout"
    );
}

on_every_store!(cancel_ends_all_streams_with_the_id, cancel_streams);

async fn cancel_streams(deployment: &mut Deployment) {
    assert_eq!(cancel(deployment, "s", "early").await, 404);
    let mut member = deployment.open(&Token::user("member").group("g")).await;
    let mut writer = deployment.open(&Token::user("model")).await;
    exchange(&mut writer, start("s"), &["streamAck s 1"]).await;
    exchange(&mut writer, part("s", 1), &["streamAck s 2"]).await;
    assert_eq!(append(deployment, "s", &parts(1, &["a"])).await, "200 2");
    assert_eq!(append(deployment, "t", &parts(1, &["b"])).await, "200 2");
    expect_messages(&mut member, &["s 1: 1", "s 1: a", "t 1: b"]).await;

    assert_eq!(cancel(deployment, "s", "stop").await, 204);
    assert_eq!(cancel(deployment, "s", "stop").await, 204);
    assert_eq!(cancel(deployment, "s", "again").await, 404);
    assert_eq!(
        append(deployment, "s", &parts(2, &["late"])).await,
        "409 Error.Stream.Ended 2 Cancelled"
    );
    writer.send(part("s", 2)).await;
    assert_eq!(
        response_after_acks(&mut writer).await,
        "streamClosed s Cancelled"
    );
    expect_messages(&mut member, &["s 2 true Cancelled: "; 2]).await;
    assert_eq!(append(deployment, "t", &parts(2, &["c"])).await, "200 3");
}

on_every_store!(a_pending_cancel_ends_a_stream_as_it_opens, cancel_early);

async fn cancel_early(deployment: &mut Deployment) {
    let cancel = async |deployment: &Deployment, id: &str, request_id: &str| {
        let path = format!("groups/g/streams/{id}/:cancel?pendingSeconds=86400");
        let configure = |request: HttpRequest| request.header("x-ms-client-request-id", request_id);
        deployment.rest("POST", &path, configure).await.status
    };
    // The first creates the hub.
    for id in ["s", "t"] {
        assert_eq!(cancel(deployment, id, id).await, 202);
    }
    deployment.site.crash().await;
    let mut member = deployment.open(&Token::user("member").group("g")).await;
    let mut writer = deployment.open(&Token::user("model")).await;
    exchange(&mut writer, start("s"), &["streamClosed s Cancelled"]).await;
    assert_eq!(
        append(deployment, "t", &json!({"from": 1})).await,
        "409 Error.Stream.Ended 1 Cancelled"
    );
    expect_messages(
        &mut member,
        &["s 1 true Cancelled: ", "t 1 true Cancelled: "],
    )
    .await;
    assert_eq!(cancel(deployment, "s", "s").await, 202);
    assert_eq!(cancel(deployment, "s", "late").await, 404);

    assert_eq!(append(deployment, "u", &json!({"from": 1})).await, "200 1");
    for _ in 0..2 {
        assert_eq!(cancel(deployment, "u", "open").await, 204);
    }
}
