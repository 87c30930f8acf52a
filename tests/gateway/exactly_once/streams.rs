//! Streams: every member gets each part once and in order, and then one terminal message.

use serde_json::{Value, json};

use super::client::{Client, with};
use super::deployment::Deployment;
use crate::support::*;

pub fn start(id: &str) -> Value {
    json!({"type": "sendToGroup", "group": "g", "stream": {"streamId": id}})
}

fn start_with_timeout(id: &str, ms: u32) -> Value {
    with(
        start(id),
        "stream",
        json!({"streamId": id, "idleTimeoutMs": ms}),
    )
}

/// Returns a part whose text is its number.
pub fn part(id: &str, number: u64) -> Value {
    let text = number.to_string();
    json!({"type": "streamData", "streamId": id, "streamSequenceId": number, "dataType": "text", "data": text})
}

pub fn end(id: &str) -> Value {
    json!({"type": "streamEnd", "streamId": id})
}

/// Returns the values at `pointers` that a frame has, separated by spaces.
pub fn summary(frame: &Value, pointers: &[&str]) -> String {
    let values = pointers
        .iter()
        .filter_map(|pointer| frame.pointer(pointer))
        .filter(|value| !value.is_null());
    let texts = values.map(|value| value.as_str().map_or(value.to_string(), str::to_owned));
    texts
        .filter(|text| !text.is_empty())
        .collect::<Vec<_>>()
        .join(" ")
}

pub async fn next_response(client: &mut Client) -> String {
    let pointers = [
        "/type",
        "/streamId",
        "/ackId",
        "/expectedSequenceId",
        "/name",
        "/error/name",
    ];
    summary(&client.response().await, &pointers)
}

pub async fn exchange(client: &mut Client, request: Value, expected: &[&str]) {
    client.send(request.clone()).await;
    for expected in expected {
        assert_eq!(next_response(client).await, *expected, "{request}");
    }
}

pub fn message_summary(message: &Value) -> String {
    let place = summary(
        &message["stream"],
        &[
            "/streamId",
            "/streamSequenceId",
            "/endOfStream",
            "/error/name",
        ],
    );
    format!("{place}: {}", message["data"].as_str().unwrap())
}

/// Resumes a session that has streams, and checks its second `connected` message.
async fn resume_publisher(deployment: &Deployment, identity: &Identity) -> Client {
    let mut client = deployment.resume(identity).await;
    let connected = client.response().await;
    assert_eq!(
        connected["connectionId"], identity.connection_id,
        "{connected}"
    );
    assert_eq!(connected["reconnectionToken"], identity.reconnection_token);
    client
}

on_every_store!(
    a_stream_continues_across_resumes_and_crashes,
    continue_stream
);

async fn continue_stream(deployment: &mut Deployment) {
    const ROUNDS: u64 = 6;
    let member = deployment.absent_member("g").await;
    let mut publisher = deployment.open(&Token::user("model")).await;
    exchange(
        &mut publisher,
        with(start("s"), "ackId", 1),
        &["streamAck s 1", "ack 1"],
    )
    .await;
    for round in 0..ROUNDS {
        // The first ten parts may already be stored, and the last ten are in flight at the cut.
        for number in 10 * round + 1..=10 * round + 10 {
            publisher.send(part("s", number)).await;
        }
        while publisher.response().await["expectedSequenceId"]
            .as_u64()
            .unwrap()
            <= 10 * round + 10
        {}
        for number in 10 * round + 11..=(10 * round + 20).min(10 * ROUNDS) {
            publisher.send(part("s", number)).await;
        }
        if round == ROUNDS - 1 {
            publisher.send(end("s")).await;
            while next_response(&mut publisher).await != "streamClosed s" {}
        }
        let identity = publisher.cut();
        if round == 2 {
            deployment.site.crash().await;
        }
        publisher = resume_publisher(deployment, &identity).await;
    }
    assert_eq!(next_response(&mut publisher).await, "streamClosed s");
    exchange(&mut publisher, end("s"), &["streamClosed s"]).await;

    // The first response of this socket is an ack, so a session without streams gets no `connected`.
    let messages = deployment.resume(&member).await.messages().await;
    let parts = (1..=10 * ROUNDS).map(|number| format!("s {number}: {number}"));
    let expected: Vec<_> = parts
        .chain([format!("s {} true: ", 10 * ROUNDS + 1)])
        .collect();
    assert_eq!(
        messages.iter().map(message_summary).collect::<Vec<_>>(),
        expected
    );
    for audit in deployment.audits().await {
        assert_eq!(audit["published"], expected.len(), "{audit}");
    }
}

on_every_store!(
    a_stream_whose_publisher_is_gone_gets_one_terminal_message,
    lose_publisher
);

async fn lose_publisher(deployment: &mut Deployment) {
    let member = deployment.absent_member("g").await;
    let mut unreliable = deployment
        .open_as(deployment.encoding.unreliable(), &Token::user("a"))
        .await;
    exchange(&mut unreliable, start("gone"), &["streamAck gone 1"]).await;
    let mut reliable = deployment.open(&Token::user("b")).await;
    exchange(
        &mut reliable,
        start_with_timeout("idle", 1_000),
        &["streamAck idle 1"],
    )
    .await;
    let identity = reliable.cut();
    deployment.site.crash().await;
    unreliable.cut();

    let mut member = deployment.resume(&member).await;
    let mut ends =
        [member.message().await, member.message().await].map(|end| message_summary(&end));
    ends.sort();
    assert_eq!(
        ends,
        ["gone 1 true Cancelled: ", "idle 1 true IdleTimeout: "]
    );
    let mut reliable = resume_publisher(deployment, &identity).await;
    assert_eq!(
        next_response(&mut reliable).await,
        "streamClosed idle IdleTimeout"
    );
    assert_eq!(member.texts().await, [""; 0]);
}

#[tokio::test]
async fn a_bad_stream_request_gets_its_named_error_and_leaves_the_session_alive() {
    Deployment::run(Store::Memory, async |deployment| {
        let mut member = deployment.open(&Token::user("member").group("g")).await;
        let mut client = deployment
            .open(&Token::bare().role("webpubsub.sendToGroup.g"))
            .await;
        let event = json!({"type": "event", "event": "e", "ackId": 1, "stream": {"streamId": "s"}});
        let abort = with(
            end("s"),
            "error",
            json!({"message": "no", "userErrorCode": "E7"}),
        );
        let long_id = "i".repeat(257);
        let steps: [(Value, &[&str]); 14] = [
            (part("s", 1), &["streamClosed s StreamNotFound"]),
            (end("s"), &["streamClosed s StreamNotFound"]),
            (
                with(start("s"), "group", "other"),
                &["streamClosed s Forbidden"],
            ),
            (start_with_timeout("s", 0), &["streamClosed s BadRequest"]),
            (
                start(&long_id),
                &[&format!("streamClosed {long_id} BadRequest")],
            ),
            (event, &["streamClosed s BadRequest", "ack 1 BadRequest"]),
            (start("s"), &["streamAck s 1"]),
            (json!({"type": "streamData", "streamId": "s"}), &[]),
            (part("s", 2), &["streamNack s 1 InvalidSequenceId"]),
            (part("s", 1), &["streamAck s 2"]),
            (part("s", 1), &["streamAck s 2"]),
            (abort, &["streamClosed s UserError"]),
            (end("s"), &["streamClosed s UserError"]),
            (part("s", 2), &["streamClosed s StreamNotFound"]),
        ];
        for (request, expected) in steps {
            exchange(&mut client, request, expected).await;
        }
        let messages = member.messages().await;
        assert_eq!(
            messages.iter().map(message_summary).collect::<Vec<_>>(),
            ["s 1: 1", "s 2 true UserError: "]
        );
        let error = json!({"name": "UserError", "message": "no", "userErrorCode": "E7"});
        assert_eq!(messages[1]["stream"]["error"], error);
    })
    .await;
}
