//! `:transaction`: several messages, all or nothing.

use std::sync::Arc;

use super::*;

fn to_all(texts: impl IntoIterator<Item = impl Into<String>>) -> Value {
    let messages = texts
        .into_iter()
        .map(|text| json!({"all": true, "dataType": "text", "data": text.into()}));
    json!({"messages": Value::from_iter(messages)})
}

#[tokio::test]
async fn each_receiver_gets_its_messages_in_order() {
    let gateway = Gateway::start().await;
    let mut ann = member_at(gateway.address(), RELIABLE, Token::user("ann")).await;
    let mut bob = gateway.reliable("bob").await;
    let body = json!({"messages": [
            {"group": "g", "data": {"n": 1}, "metadata": {"Trace": "a,b"}, "noEcho": true},
            {"user": "bob", "dataType": "text", "data": "user", "ttlSeconds": 300},
            {"connection": id_of(&ann), "dataType": "binary", "data": "AP8="},
            {"connection": "nobody", "data": 0},
            {"all": true, "dataType": "text", "data": "all"},
        ], "settle": []});
    assert_eq!(
        outcome(&transaction_request(gateway.address(), &body)).await,
        "202"
    );
    let expected = [
        json!({"sequenceId": 1, "type": "message", "from": "group", "group": "g", "dataType": "json",
                   "data": {"n": 1}, "metadata": {"Trace": "a,b"}}),
        json!({"sequenceId": 2, "type": "message", "from": "server", "dataType": "binary", "data": "AP8="}),
        from_server(3, "all"),
    ];
    assert_eq!(ann.drain().await, expected);
    assert_eq!(
        bob.drain().await,
        [from_server(1, "user"), from_server(2, "all")]
    );
}

#[tokio::test]
async fn concurrent_transactions_of_100_messages_do_not_interleave() {
    let gateway = Gateway::start().await;
    let mut client = gateway.json("u").await;
    let parts = |number: usize| (0..100).map(move |part| format!("{number}.{part}"));
    let requests = Vec::from_iter((0..8).map(|number| {
        let request = transaction_request(gateway.address(), &to_all(parts(number)));
        request.header("x-ms-client-request-id", &number.to_string())
    }));
    assert_eq!(
        futures_util::future::join_all(requests.iter().map(outcome)).await,
        ["202"; 8]
    );
    let mut received = Vec::from_iter(texts(&mut client).await.chunks(100).map(<[_]>::to_vec));
    received.sort();
    assert_eq!(
        received,
        Vec::from_iter((0..8).map(|number| Vec::from_iter(parts(number))))
    );
}

#[tokio::test]
async fn bad_input_is_refused_and_nothing_is_published() {
    let gateway = Gateway::with(|config| config.message_bytes_max = 10_000).await;
    let mut client = gateway.reliable("u").await;
    let good = json!({"all": true, "data": 1});
    let nested = |depth| (0..depth).fold(json!(1), |inner, _| json!([inner]));
    let bad_messages = [
        json!(null),
        json!([null, null, null]),
        json!({"all": true}),
        json!({"all": true, "data": null}),
        json!({"all": true, "dataType": "json", "data": null}),
        json!({"all": true, "data": nested(64)}),
        json!({"all": true, "data": 1, "dataType": "text"}),
        json!({"all": true, "data": "!", "dataType": "binary"}),
        json!({"all": true, "data": 1, "dataType": "xml"}),
        json!({"all": true, "data": 1, "ttlSeconds": 301}),
        json!({"all": true, "data": 1, "ttlSeconds": -1}),
        json!({"all": true, "data": 1, "metadata": {"a b": "v"}}),
        json!({"all": true, "data": 1, "metadata": {"k": 1}}),
        json!({"data": 1, "group": "g".repeat(1025)}),
        json!({"data": 1, "group": 1}),
        json!({"data": 1, "group": "g", "user": "u"}),
        json!({"all": true, "data": 1, "userId": "somebody"}),
        json!({"all": true, "data": 1, "filter": "false"}),
    ];
    let bad_bodies = [
        json!({}),
        json!([[good]]),
        json!({"messages": []}),
        json!({"messages": good}),
        json!({"messages": vec![&good; 101]}),
        json!({"messages": [good], "sequenceId": 1}),
        json!({"messages": [good], "filter": "false"}),
        json!({"messages": [good], "settle": [{"subscription": "s", "delivery": "d", "outcome": "complete"}]}),
    ];
    for body in bad_messages
        .map(|bad| json!({"messages": [good, bad]}))
        .iter()
        .chain(&bad_bodies)
    {
        assert_eq!(
            outcome(&transaction_request(gateway.address(), body)).await,
            "400 Error.BadRequest",
            "{body}"
        );
    }
    let request = || transaction_request(gateway.address(), &json!({"messages": [good]}));
    for option in ["excluded=c", "filter=false", "messageTtlSeconds=1"] {
        let request = request_at(gateway.address(), "POST", &format!(":transaction?{option}"));
        let request = request
            .header("content-type", "application/json")
            .body(json!({"messages": [good]}).to_string());
        assert_eq!(outcome(&request).await, "400 Error.BadRequest", "{option}");
    }
    assert_eq!(
        request()
            .header("x-webpubsub-metadata-message-id", "m")
            .send()
            .await
            .status,
        400
    );
    assert_eq!(request().body("{").send().await.status, 400);
    assert_eq!(request().body("").send().await.status, 400);
    assert_eq!(
        request()
            .header("content-type", "text/plain")
            .send()
            .await
            .status,
        415
    );
    assert_eq!(request().without("authorization").send().await.status, 401);
    assert_eq!(
        request()
            .body(to_all(["x".repeat(10_000)]).to_string())
            .send()
            .await
            .status,
        413
    );
    client.expect_quiet().await;
    let deepest = json!({"messages": [{"user": "nobody", "data": nested(63)}]});
    assert_eq!(
        outcome(&transaction_request(gateway.address(), &deepest)).await,
        "202"
    );
}

#[tokio::test]
async fn a_null_empty_or_missing_receiver_does_not_mean_everybody() {
    let gateway = Gateway::start().await;
    let mut bystander = gateway.reliable("bystander").await;
    let mut messages = vec![
        json!({"data": "private"}),
        json!({"all": false, "data": "private"}),
        json!({"all": null, "data": "private"}),
    ];
    for receiver in ["user", "group", "connection"] {
        for name in [Value::Null, json!(""), json!(" ")] {
            messages.push(json!({receiver: name, "data": "private"}));
            messages.push(json!({receiver: name, "all": true, "data": "private"}));
        }
        messages.push(json!({receiver: "ann", "all": true, "data": "private"}));
    }
    for message in messages {
        let request = transaction_request(gateway.address(), &json!({"messages": [message]}));
        assert_eq!(outcome(&request).await, "400 Error.BadRequest", "{message}");
    }
    let broadcast = transaction_request(gateway.address(), &to_all(["public"]));
    assert_eq!(outcome(&broadcast).await, "202");
    assert_eq!(texts(&mut bystander).await, ["public"]);
}

#[tokio::test]
async fn a_failed_append_publishes_nothing_and_can_be_retried() {
    let store = PausableStore::default();
    let gateway = Gateway::with_store(Arc::new(store.clone()), |_| {}).await;
    let mut client = gateway.reliable("u").await;
    let request = transaction_request(gateway.address(), &to_all(["a", "b"]))
        .header("x-ms-client-request-id", "1");
    store.fail_next(Failure::Definite);
    assert_eq!(outcome(&request).await, "503 Error.ServiceUnavailable");
    client.expect_quiet().await;
    store.fail_next(Failure::IndefiniteStored);
    assert_eq!(
        [outcome(&request).await, outcome(&request).await],
        ["202", "202 duplicate"]
    );
    assert_eq!(texts(&mut client).await, ["a", "b"]);
}

#[tokio::test]
async fn a_retry_after_a_kill_is_a_duplicate() {
    let mut gateway = Site::start(Store::Disk, "").await;
    let identity = member_at(gateway.address(), RELIABLE, Token::user("u"))
        .await
        .identity();
    let request = |address| {
        transaction_request(address, &to_all(["a", "b"])).header("x-ms-client-request-id", "1")
    };
    assert_eq!(outcome(&request(gateway.address())).await, "202");
    gateway.crash().await;
    assert_eq!(outcome(&request(gateway.address())).await, "202 duplicate");
    let mut client = Connector::new(gateway.address())
        .recover(&identity)
        .offer(RELIABLE)
        .open()
        .await
        .unwrap();
    assert_eq!(texts(&mut client).await, ["a", "b"]);
}
