//! The statuses and bodies of the operations, for valid and invalid requests.

use super::*;
use crate::gateway::diagnostics::LoggedGateway;

#[tokio::test]
async fn a_subscription_is_created_changed_listed_and_deleted() {
    let gateway = Gateway::start().await;
    let api = Api::new([gateway.address()]);
    let put = async |name: &str, body| {
        api.call("PUT", &format!("subscriptions/{name}"), &body)
            .await
    };
    let created = json_of(&put("b", json!({"groups": ["in"]})).await, 201);
    let defaults = json!({"name": "b", "groups": ["in"], "ackWaitSeconds": 30, "deliveriesMax": 10,
        "backoffSeconds": [1, 5, 30], "outstandingMax": 100, "retentionSeconds": 604_800,
        "backlogBytesMax": created["backlogBytesMax"], "position": created["position"], "waiting": 0,
        "outstanding": 0, "leased": 0, "delayed": 0, "dead": 0, "lost": 0, "oldestWaitingSeconds": 0,
        "dueRetries": 0, "oldestDueSeconds": 0,
        "stalled": false, "completed": 0, "redelivered": 0, "released": 0, "deadLettered": 0, "replayed": 0,
        "skipped": 0, "workers": 0, "backlogBytes": 0, "delaySeconds": 0, "paused": false, "ordered": false, "held": 0});
    assert_eq!(created, defaults);

    api.create("a", json!({"groups": ["other"]})).await;
    api.publish("in", &["kept"]).await;
    let largest = json!({"groups": ["in"], "ackWaitSeconds": 43_200, "deliveriesMax": 100, "backoffSeconds": [43_200],
        "outstandingMax": 1000, "retentionSeconds": 2_592_000, "backlogMax": i64::MAX, "backlogBytesMax": 1000});
    assert!(contains(
        &json_of(&put("b", largest.clone()).await, 200),
        &largest
    ));
    assert_eq!(
        summary(&put("b", json!({"groups": ["other"]})).await),
        "409 Error.Subscription.Conflict"
    );
    api.expect("b", largest).await;
    assert_eq!(put("b", json!({"groups": ["in"]})).await.status, 200);
    api.expect(
        "b",
        json!({"ackWaitSeconds": 30, "backlogMax": null, "backlogBytesMax": created["backlogBytesMax"], "waiting": 1}),
    )
    .await;

    let names = async || {
        let list = messages_of(&api.call("GET", "subscriptions", &Value::Null).await);
        Value::from_iter(list.iter().map(|subscription| subscription["name"].clone()))
    };
    assert_eq!(names().await, json!(["a", "b"]));
    for _ in 0..2 {
        expect(&gateway, "POST", "subscriptions/b/:deleteSubscription", 204).await;
    }
    assert_eq!(names().await, json!(["a"]));
}

#[tokio::test]
async fn the_error_for_a_missing_subscription_names_it_and_says_how_to_create_it() {
    let gateway = Gateway::start().await;
    let api = Api::new([gateway.address()]);
    let pull = api.request("POST", "subscriptions/jobs/:pull", &Value::Null);
    assert_eq!(
        pull.send().await.json()["message"],
        "Subscription `jobs` is not found. Create it with PUT /api/hubs/chat/subscriptions/jobs."
    );
}

#[tokio::test]
async fn a_missing_subscription_gets_the_same_responses_with_and_without_its_hub() {
    let gateway = Gateway::start().await;
    let api = Api::new([gateway.address()]);
    let message = json!({"delivery": {"id": UNKNOWN_DELIVERY, "subscription": "jobs"}});
    for hub_count in 0..2 {
        for (method, path) in [
            ("GET", "subscriptions/jobs"),
            ("POST", "subscriptions/jobs/:pull"),
            ("GET", "subscriptions/jobs/messages?state=dead"),
            ("POST", "subscriptions/jobs/:replay"),
            ("POST", "subscriptions/jobs/:purge?state=dead"),
            ("POST", "subscriptions/jobs/:purge?state=lost"),
        ] {
            assert_eq!(
                outcome(&api.request(method, path, &Value::Null)).await,
                "404 Error.Subscription.NotExisted"
            );
        }
        assert_eq!(
            summary(&api.patch("jobs", json!({"groups": ["in"]})).await),
            "404 Error.Subscription.NotExisted"
        );
        assert_eq!(
            api.settle(&message, "complete").await,
            "409 Error.Delivery.Stale"
        );
        assert_eq!(
            api.commit(std::slice::from_ref(&message), &["never"]).await,
            "409 Error.Delivery.Stale"
        );
        assert_eq!(
            messages_of(&api.call("GET", "subscriptions", &Value::Null).await).len(),
            hub_count
        );
        expect(
            &gateway,
            "POST",
            "subscriptions/jobs/:deleteSubscription",
            204,
        )
        .await;
        assert_eq!(gateway.engine().hub_counts().len(), hub_count);
        api.put("Jobs", json!({"groups": ["out"]})).await;
    }
    api.expect("Jobs", json!({"waiting": 0})).await;
}

#[tokio::test]
async fn invalid_settings_get_an_error_that_names_them_and_create_no_hub() {
    let gateway = Gateway::start().await;
    let api = Api::new([gateway.address()]);
    let put = |body: &Value| api.request("PUT", "subscriptions/jobs", body);
    for (name, values) in [
        (
            "groups",
            json!([
                [],
                "in",
                [1],
                [""],
                Vec::from_iter(('a'..='k').map(String::from)),
                null
            ]),
        ),
        ("from", json!(["last", "17", "", 17, null])),
        (
            "ackWaitSeconds",
            json!([0, 43_201, -1, 1.5, "30", null, 1_u64 << 32]),
        ),
        ("deliveriesMax", json!([0, 101])),
        ("backoffSeconds", json!([30, [43_201], [-1], vec![1; 101]])),
        ("outstandingMax", json!([0, 1001])),
        ("retentionSeconds", json!([59, 2_592_001])),
        ("delaySeconds", json!([-1, 604_800, 1.5, "1", null])),
        ("paused", json!([1, "true", null])),
        ("ordered", json!([1, "true", null])),
        ("deliveriesPerSecond", json!([0, -0.5, "1", true])),
        ("backlogMax", json!([0, -1, 1_u64 << 63])),
        ("maxDeliveries", json!([3])),
        ("backlogBytesMax", json!([0, -1, "1"])),
    ] {
        for value in values.as_array().unwrap() {
            let mut body = json!({"groups": ["in"]});
            body[name] = value.clone();
            expect_bad_request(put(&body), name).await;
        }
    }
    let valid = json!({"groups": ["in"]});
    expect_bad_request(put(&json!({})), "groups").await;
    expect_bad_request(put(&json!([["in"]])), "object").await;
    expect_bad_request(put(&valid).body("{"), "JSON").await;
    expect_bad_request(
        put(&valid).body(r#"{"groups":["a"],"groups":["b"]}"#),
        "duplicate",
    )
    .await;
    assert_eq!(
        put(&valid)
            .header("content-type", "text/plain")
            .send()
            .await
            .status,
        415
    );
    for name in ["1st", "a%20b", "a%2Fb", &"a".repeat(129)] {
        expect_bad_request(
            api.request("PUT", &format!("subscriptions/{name}"), &valid),
            "subscription name",
        )
        .await;
    }
    assert!(gateway.engine().hub_counts().is_empty());
    let other_log = json!({"groups": ["in"], "from": "0123456789abcdef.1"});
    assert_eq!(
        outcome(&put(&other_log)).await,
        "410 Error.History.Compacted"
    );
}

#[tokio::test]
async fn an_invalid_pull_or_settlement_changes_nothing() {
    let (_gateway, api) = start_with_jobs(|_| {}).await;
    api.create("results", json!({"groups": ["out"]})).await;
    api.publish("in", &["a", "b"]).await;
    let message = api.take_one("jobs").await;
    for (name, value) in [
        ("max", "0"),
        ("max", "101"),
        ("max", "x"),
        ("waitSeconds", "0"),
        ("waitSeconds", "21"),
        ("worker", &"w".repeat(129)),
    ] {
        expect_bad_request(
            api.request(
                "POST",
                &format!("subscriptions/jobs/:pull?{name}={value}"),
                &Value::Null,
            ),
            name,
        )
        .await;
    }
    let valid = json!({"subscription": "jobs", "delivery": message["delivery"]["id"], "outcome": "abandon"});
    let transaction = |settle: Value| {
        api.request(
            "POST",
            ":transaction",
            &json!({"messages": [text_message("out", "never")], "settle": settle}),
        )
    };
    for (name, values) in [
        ("subscription", json!(["1st", 1])),
        (
            "delivery",
            json!(["", "1.2.3.4", format!("{UNKNOWN_DELIVERY}.5"), 1, null]),
        ),
        ("outcome", json!(["ack", 1, null])),
        ("delaySeconds", json!([43_201, -1, "1"])),
        ("reason", json!([1, "r".repeat(1025), "é".repeat(513)])),
        ("cause", json!(["unknown"])),
    ] {
        for value in values.as_array().unwrap() {
            let mut settlement = valid.clone();
            settlement[name] = value.clone();
            expect_bad_request(
                api.request("POST", "subscriptions/jobs/:settle", &settlement),
                name,
            )
            .await;
            expect_bad_request(transaction(json!([settlement])), name).await;
        }
    }
    expect_bad_request(
        api.request("POST", "subscriptions/results/:settle", &valid),
        "path",
    )
    .await;
    expect_bad_request(
        transaction(json!([{"delivery": UNKNOWN_DELIVERY, "outcome": "renew"}])),
        "subscription",
    )
    .await;
    expect_bad_request(transaction(json!([valid, valid])), "only once").await;
    expect_bad_request(transaction(json!(vec![&valid; 101])), "100").await;
    let unknown =
        json!({"subscription": "jobs", "delivery": UNKNOWN_DELIVERY, "outcome": "complete"});
    assert_eq!(
        outcome(&transaction(json!([valid, unknown]))).await,
        "409 Error.Delivery.Stale"
    );
    api.expect("jobs", json!({"waiting": 1, "leased": 1, "redelivered": 0}))
        .await;
    api.expect("results", json!({"waiting": 0})).await;
    assert_eq!(api.settle(&message, "complete").await, "204");
}

#[tokio::test]
async fn a_delay_replaces_the_backoff_and_a_transaction_settles_a_hundred_messages() {
    let gateway = Gateway::start().await;
    let api = Api::new([gateway.address()]);
    api.create("jobs", json!({"groups": ["in"], "backoffSeconds": [3600]}))
        .await;
    api.publish("in", &["a"; 100]).await;
    let mut messages = api.take("jobs", 100).await;
    let abandon =
        json!({"delivery": messages[7]["delivery"]["id"], "outcome": "abandon", "delaySeconds": 0});
    assert_eq!(
        outcome(&api.request("POST", "subscriptions/jobs/:settle", &abandon)).await,
        "204"
    );
    messages[7] = api.take_one("jobs").await;
    assert_eq!(api.commit(&messages, &["b"; 100]).await, "202");
    api.expect(
        "jobs",
        json!({"outstanding": 0, "completed": 100, "redelivered": 1}),
    )
    .await;
}

#[tokio::test]
async fn a_repeatable_request_gets_its_first_status_again() {
    let gateway = Gateway::start().await;
    let api = Api::new([gateway.address()]);
    let now = httpdate::fmt_http_date(std::time::SystemTime::now());
    let twice = async |request: HttpRequest, id: &str| {
        let request = request
            .header("repeatability-request-id", id)
            .header("repeatability-first-sent", &now);
        [outcome(&request).await, outcome(&request).await]
    };
    let settings = json!({"groups": ["in"], "ackWaitSeconds": LONG_ACK_WAIT_SECONDS});
    assert_eq!(
        twice(api.request("PUT", "subscriptions/jobs", &settings), "1").await,
        ["201"; 2]
    );
    assert_eq!(
        twice(api.request("PUT", "subscriptions/jobs", &settings), "2").await,
        ["200"; 2]
    );
    api.publish("in", &["a"]).await;
    assert_eq!(
        twice(
            api.settle_request(&api.take_one("jobs").await, "complete"),
            "3"
        )
        .await,
        ["204"; 2]
    );
}

#[tokio::test]
async fn a_hub_has_at_most_a_thousand_subscriptions() {
    let gateway = Gateway::start().await;
    let api = Api::new([gateway.address()]);
    let settings = json!({"groups": ["in"], "outstandingMax": 1});
    for number in 0..1000 {
        api.create(&format!("s{number}"), settings.clone()).await;
    }
    assert_eq!(
        summary(&api.put("more", settings.clone()).await),
        "409 Error.Subscription.Conflict"
    );
    assert_eq!(api.put("s0", settings).await.status, 200);
    assert_eq!(
        messages_of(&api.call("GET", "subscriptions", &Value::Null).await).len(),
        1000
    );
}

#[tokio::test]
async fn operations_are_counted_and_changes_are_logged() {
    let gateway = LoggedGateway::start("").await;
    let api = Api::new([gateway.address()]);
    api.create("jobs", json!({"groups": ["in", "more.*"], "from": "first"}))
        .await;
    api.put(
        "late",
        json!({"groups": ["in"], "from": "0123456789abcdef.1"}),
    )
    .await;
    api.publish("in", &["a"]).await;
    let pull = api
        .call("POST", "subscriptions/jobs/:pull", &Value::Null)
        .await;
    api.settle(&messages_of(&pull)[0], "complete").await;
    api.get("jobs").await;
    api.patch("jobs", json!({"deliveriesMax": 3})).await;
    api.replay("jobs", Value::Null).await;
    api.purge("jobs", "dead").await;
    api.call(
        "POST",
        "subscriptions/jobs/:deleteSubscription",
        &Value::Null,
    )
    .await;
    for line in [
        r#"rest_requests_total{operation="put_subscription",status="201"} 1"#,
        r#"rest_requests_total{operation="settle",status="204"} 1"#,
        r#"rest_requests_refused_total{reason="gone"} 1"#,
    ] {
        gateway.wait_for_metric(&format!("oncewire_{line}")).await;
    }
    let log = gateway.stop().await;
    let field = |level, name: &str| {
        let lines = log.find_all(level, "audit").into_iter();
        Vec::from_iter(
            lines
                .filter(|line| line["caller"] == "key:primary")
                .map(|line| line[name].clone()),
        )
    };
    assert_eq!(
        field("INFO", "action"),
        [
            "put_subscription",
            "put_subscription",
            "patch_subscription",
            "replay",
            "purge",
            "delete_subscription"
        ]
    );
    assert_eq!(
        field("INFO", "details")[0],
        "group=in&group=more.*&from=first"
    );
    assert_eq!(field("DEBUG", "action"), ["transaction", "pull", "settle"]);
}
