//! Invocations of a real event handler.

use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64;

use super::client::{outcome, with};
use super::deployment::Deployment;
use super::handler::SECRET;
use crate::support::*;

const MIB: usize = 1 << 20;

fn invoke(id: &str, event: &str, text: &str) -> Value {
    json!({"type": "invoke", "invocationId": id, "target": "event", "event": event, "dataType": "text", "data": text})
}

fn cancel(id: &str) -> Value {
    json!({"type": "cancelInvocation", "invocationId": id})
}

/// Asserts that the handler was called for exactly these invocation ids, in this order.
#[track_caller]
fn expect_calls(deployment: &Deployment, ids: &[&str]) {
    let calls = deployment.handler.calls();
    let event_ids: Vec<_> = calls
        .iter()
        .map(|call| call.headers["ce-id"].to_str().unwrap())
        .collect();
    let event_id = |id: &&str| (10_u128.pow(20) + u128::from(xxh3_64(id.as_bytes()))).to_string();
    assert_eq!(event_ids, ids.iter().map(event_id).collect::<Vec<_>>());
}

on_every_store!(an_id_is_executed_once_and_its_response_is_replayed, replay);

async fn replay(deployment: &mut Deployment) {
    let mut client = deployment.open(&Token::bare()).await;
    let quote = with(
        invoke("quote", "echo", "MSFT"),
        "metadata",
        json!({"trace": "7"}),
    );
    let requests = [
        quote.clone(),
        invoke("empty", "empty", "x"),
        invoke("largest", "size", &MIB.to_string()),
        invoke("too large", "size", &(MIB + 1).to_string()),
    ];
    let mut responses = Vec::new();
    for request in &requests {
        responses.push(client.request(request.clone()).await);
    }
    assert_eq!(
        responses.iter().map(outcome).collect::<Vec<_>>(),
        ["ok", "ok", "ok", "NotKept"]
    );
    assert!(
        responses
            .iter()
            .all(|response| response["duplicate"].is_null())
    );
    assert_eq!(
        (&responses[0]["data"], &responses[0]["metadata"]),
        (&json!("MSFT #1"), &json!({"by": "handler"}))
    );
    assert_eq!(responses[1]["data"], Value::Null);
    assert_eq!(responses[2]["data"].as_str().map(str::len), Some(MIB));
    let headers = &deployment.handler.calls()[0].headers;
    assert_eq!(headers["ce-type"], "azure.webpubsub.user.echo");
    assert_eq!(headers["x-webpubsub-metadata-trace"], "7");

    client.send(invoke("open", "held", "x")).await;
    deployment.handler.wait_for(5, 1).await;
    let identity = client.cut();
    deployment.site.crash().await;

    let mut client = deployment.resume(&identity).await;
    for (request, first) in requests.into_iter().zip(responses) {
        let expected = if first["success"] == true {
            with(first, "duplicate", true)
        } else {
            first
        };
        assert!(
            client.request(request.clone()).await == expected,
            "another response to {request}"
        );
    }
    for (name, other) in [
        ("data", json!("AAPL")),
        ("event", json!("held")),
        ("metadata", json!({"trace": "8"})),
    ] {
        client
            .expect(with(quote.clone(), name, other), "PayloadMismatch")
            .await;
    }

    // Only a call that the crash cut off is repeated. Without a crash, the duplicate waits for the first call.
    let total = if deployment.site.store == Store::Memory {
        5
    } else {
        6
    };
    client.send(invoke("open", "held", "x")).await;
    deployment.handler.wait_for(total, 1).await;
    deployment.handler.release(1);
    assert_eq!(client.response().await["data"], format!("x #{total}"));
    expect_calls(
        deployment,
        &["quote", "empty", "largest", "too large", "open", "open"][..total],
    );
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn after_a_move_the_next_gateway_repeats_the_call_under_the_same_event_id() {
    Deployment::run(Store::Nats, async |deployment| {
        let mut client = deployment.open(&Token::bare()).await;
        client.send(invoke("a", "held", "x")).await;
        deployment.handler.wait_for(1, 1).await;
        let identity = client.cut();
        let mut client = deployment.resume(&identity).await;
        client.send(invoke("a", "held", "x")).await;
        deployment.handler.wait_for(2, 2).await;
        deployment.handler.release(2);
        let response = client.response().await;
        assert_eq!(response["data"], "x #2");
        let replayed = deployment
            .resume(&identity)
            .await
            .request(invoke("a", "held", "x"))
            .await;
        assert_eq!(replayed, with(response, "duplicate", true));
        expect_calls(deployment, &["a", "a"]);
    })
    .await;
}

#[tokio::test]
async fn a_cancel_frees_the_id_and_leaves_the_http_request_running() {
    Deployment::run(Store::Memory, async |deployment| {
        let mut client = deployment.open(&Token::bare()).await;
        client.send(cancel("a")).await;
        client.send(invoke("a", "held", "x")).await;
        deployment.handler.wait_for(1, 1).await;
        client.send(invoke("a", "held", "x")).await;
        client
            .expect(invoke("a", "held", "other"), "PayloadMismatch")
            .await;
        client.expect(cancel("a"), "Cancelled").await;

        assert_eq!(
            client.request(invoke("a", "echo", "again")).await["data"],
            "again #2"
        );
        deployment.handler.wait_for(2, 1).await;
        deployment.handler.release(1);
        deployment.handler.wait_for(2, 0).await;
        client.send(cancel("a")).await;
        let replayed = client.request(invoke("a", "echo", "again")).await;
        assert_eq!(
            (&replayed["data"], &replayed["duplicate"]),
            (&json!("again #2"), &json!(true))
        );
        expect_calls(deployment, &["a", "a"]);
    })
    .await;
}

#[tokio::test]
async fn sixteen_calls_run_at_once_and_hold_up_no_other_request() {
    Deployment::run(Store::Memory, async |deployment| {
        let mut client = deployment.open(&Token::user("ann")).await;
        for number in 0..19 {
            client
                .send(invoke(&number.to_string(), "held", &number.to_string()))
                .await;
        }
        client.send(cancel("17")).await;
        client.expect(publish("g", 1, "not held up"), "ok").await;
        wait_quiet_period().await;
        let handler = &deployment.handler;
        handler.wait_for(16, 16).await;
        for (total, next) in [(17, "16"), (18, "18")] {
            handler.release(1);
            handler.wait_for(total, 16).await;
            assert_eq!(handler.calls()[total - 1].body, next);
        }
        handler.release(16);
        let mut answered: Vec<u32> = Vec::new();
        for _ in 0..18 {
            let response = client.response().await;
            let id = response["invocationId"].as_str().unwrap();
            assert!(
                response["data"]
                    .as_str()
                    .unwrap()
                    .starts_with(&format!("{id} #")),
                "{response}"
            );
            answered.push(id.parse().unwrap());
        }
        answered.sort_unstable();
        assert_eq!(
            answered,
            (0..19).filter(|number| *number != 17).collect::<Vec<_>>()
        );
        assert!(client.texts().await.is_empty());
    })
    .await;
}

#[tokio::test]
async fn a_failed_invocation_reveals_nothing_and_leaves_its_id_unused() {
    Deployment::run(Store::Memory, async |deployment| {
        let mut client = deployment
            .open_as(deployment.encoding.unreliable(), &Token::user("ann"))
            .await;
        client
            .expect(invoke("a", "unhandled", "x"), "BadRequest")
            .await;
        let response = client.request(invoke("a", "refused", "x")).await;
        assert_eq!(outcome(&response), "InternalServerError");
        assert!(!response.to_string().contains(SECRET), "{response}");
        assert_eq!(
            client.request(invoke("a", "echo", "x")).await["data"],
            "x #2"
        );
        assert!(client.texts().await.is_empty());

        let longest = "i".repeat(1024);
        client.expect(invoke(&longest, "echo", "x"), "ok").await;
        for request in [
            invoke("", "echo", "x"),
            invoke(&"i".repeat(1025), "echo", "x"),
            invoke("b", "", "x"),
        ] {
            let mut client = deployment.open(&Token::bare()).await;
            client.send(request).await;
            client.expect_close(1007).await;
        }
        expect_calls(deployment, &["a", "a", &longest]);
    })
    .await;
}
