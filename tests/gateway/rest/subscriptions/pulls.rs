//! The long poll: what starts and ends it, and its limits.

use futures_util::future::{join_all, select_all};

use super::*;

fn long_pull(api: &Api) -> HttpRequest {
    api.request("POST", "subscriptions/jobs/:pull", &Value::Null)
}

#[tokio::test]
async fn a_pull_that_waits_gets_the_next_message_with_all_its_properties() {
    let (gateway, api) = start_with_jobs(|_| {}).await;
    let mut publisher = gateway.reliable("ann").await;
    let request = json!({"type": "sendToGroup", "group": "in", "ackId": 1, "dataType": "json", "data": {"n": 1},
                         "metadata": {"k": "v"}, "noEcho": true});
    let (message, _) = tokio::join!(api.take_one("jobs"), async {
        api.wait_for("jobs", json!({"workers": 1})).await;
        publisher.request_ack(request).await
    });
    let id = message["delivery"]["id"].as_str().unwrap();
    let revision = &message["revision"];
    let time = &message["time"];
    let subscription = api.get("jobs").await;
    let (epoch, _) = subscription["position"]
        .as_str()
        .unwrap()
        .split_once('.')
        .unwrap();
    let delivery = json!({"id": id, "subscription": "jobs", "attempt": 1, "waitSeconds": LONG_ACK_WAIT_SECONDS});
    let expected = json!({"delivery": delivery, "group": "in", "revision": revision, "time": time, "fromUserId": "ann",
                          "dataType": "json", "data": {"n": 1}, "metadata": {"k": "v"}, "position": format!("{epoch}.{revision}.0")});
    assert_eq!(message, expected);
    let parts = Vec::from_iter(id.split('.'));
    assert!(
        matches!(parts[..], [first, _, "0", _] if first == epoch),
        "{id}"
    );
    assert!(time.as_str().unwrap().ends_with('Z'), "{message}");
}

#[tokio::test]
async fn a_pull_takes_one_message_unless_it_asks_for_more() {
    let (_gateway, api) = start_with_jobs(|_| {}).await;
    api.publish("in", &["a", "b", "c", "d"]).await;
    assert_eq!(data_of(&messages_of(&long_pull(&api).send().await)), ["a"]);
    assert_eq!(data_of(&api.take("jobs", 2).await), ["b", "c"]);
    api.expect("jobs", json!({"waiting": 1, "leased": 3, "workers": 0}))
        .await;
}

#[tokio::test]
async fn a_pull_is_empty_before_the_request_times_out() {
    let gateway = Gateway::with(|config| config.request_timeout_seconds = 2).await;
    let api = Api::new([gateway.address()]);
    // On a busy machine, single attempts of these requests may time out.
    api.put("jobs", json!({"groups": ["in"]})).await;
    assert!(messages_of(&send_until_available(&long_pull(&api)).await).is_empty());
    api.wait_for("jobs", json!({"workers": 0})).await;
}

#[tokio::test]
async fn a_caller_that_disconnects_uses_up_no_attempt() {
    let (gateway, api) = start_with_jobs(|_| {}).await;
    for (request, body_bytes) in [(long_pull(&api), 0), (long_pull(&api).body("{}"), 2)] {
        let connection = request.send_partial(body_bytes).await;
        api.wait_for("jobs", json!({"workers": 1})).await;
        drop(connection);
        with_timeout(async {
            while gateway.engine().pull_count() > 0 {
                tokio::task::yield_now().await;
            }
        })
        .await;
        api.publish("in", &["a"]).await;
        assert_eq!(api.take_one("jobs").await["delivery"]["attempt"], 1);
    }
}

#[tokio::test]
async fn an_empty_response_waits_until_the_log_has_ended_the_pull() {
    let store = PausableStore::default();
    let gateway = Gateway::with_store(std::sync::Arc::new(store.clone()), |_| {}).await;
    let api = Api::new([gateway.address()]);
    api.create("jobs", json!({"groups": ["in"]})).await;
    api.publish("in", &["a"]).await;
    store.pause();
    let request = api.request(
        "POST",
        "subscriptions/jobs/:pull?waitSeconds=1",
        &Value::Null,
    );
    let mut pull = request.send_partial(0).await;
    store.wait_for_paused_appends(1).await;
    tokio::time::sleep(Duration::from_millis(1_300)).await;
    assert!(pull.early_response().await.is_none());
    store.resume();
    // The log decides if the pull has ended first. In either case the response says what it has leased.
    let leased = messages_of(&pull.end().await).len();
    api.expect(
        "jobs",
        json!({"leased": leased, "waiting": 1 - leased, "workers": 0}),
    )
    .await;
}

#[tokio::test]
async fn pulls_may_take_half_of_the_connections_and_leave_the_rest_for_settlements() {
    let (_gateway, api) = start_with_jobs(|config| config.http_connections_max = 7).await;
    api.publish("in", &["a"]).await;
    let message = api.take_one("jobs").await;
    let request = long_pull(&api);
    let mut waiting = join_all((0..3).map(|_| request.send_partial(0))).await;
    api.wait_for("jobs", json!({"workers": 3})).await;
    let refused = request.send().await;
    assert_eq!(
        (&*summary(&refused), refused.header("retry-after")),
        ("429 Error.TooManyRequests", "1")
    );
    assert_eq!(api.settle(&message, "complete").await, "204");
    waiting.pop();
    api.wait_for("jobs", json!({"workers": 2})).await;
    assert!(api.pull("jobs", 1).await.is_empty());
}

#[tokio::test]
async fn a_hub_that_holds_all_pulls_does_not_keep_another_hub_from_pulling() {
    let (gateway, api) = start_with_jobs(|config| config.http_connections_max = 8).await;
    let other = |method, path: &str| {
        signed_at(
            gateway.address(),
            method,
            &format!("/api/hubs/other/{path}"),
        )
    };
    let create = other("PUT", "subscriptions/jobs")
        .header("content-type", "application/json")
        .body(json!({"groups": ["in"]}).to_string());
    assert_eq!(send_until_available(&create).await.status, 201);
    let job = other("POST", "groups/in/:send")
        .header("content-type", "text/plain")
        .body("a");
    assert_eq!(job.send().await.status, 202);

    let request = long_pull(&api);
    let _waiting = join_all((0..4).map(|_| request.send_partial(0))).await;
    api.wait_for("jobs", json!({"workers": 4})).await;
    assert_eq!(request.send().await.status, 429);
    let pulled = other("POST", "subscriptions/jobs/:pull").send().await;
    assert_eq!(data_of(&messages_of(&pulled)), ["a"]);
}

#[tokio::test]
async fn a_stalled_hub_is_refused_before_its_requests_take_all_connections() {
    let store = PausableStore::default();
    let gateway = Gateway::with_store(std::sync::Arc::new(store.clone()), |config| {
        config.http_connections_max = 12;
    })
    .await;
    let address = gateway.address();
    let _ann = gateway.reliable("ann").await;
    store.pause();
    let request = request_at(address, "PUT", "users/ann/groups/g");
    let (refused, _, stalled) = select_all((0..10).map(|_| Box::pin(request.send()))).await;
    assert_eq!((refused.status, refused.header("retry-after")), (503, "1"));

    let other = signed_at(address, "GET", "/api/hubs/other/subscriptions");
    assert_eq!(other.send().await.status, 200);
    let unsigned = HttpRequest::new(address, "GET", &format!("/api/hubs/{HUB}/subscriptions"));
    assert_eq!(unsigned.send().await.status, 401);
    store.resume();
    for response in join_all(stalled).await {
        assert_eq!(response.status, 200);
    }
    assert_eq!(request.send().await.status, 200);
}

#[tokio::test]
async fn a_drain_ends_the_pulls() {
    let (gateway, api) = start_with_jobs(|_| {}).await;
    let pull = long_pull(&api).send_partial(0).await;
    api.wait_for("jobs", json!({"workers": 1})).await;
    // A shutdown drops the requests that have not ended after a few seconds, and the pull would last longer.
    let (response, ()) = tokio::join!(pull.end(), gateway.start_shutdown());
    assert!(messages_of(&response).is_empty());
}

#[tokio::test]
async fn deleting_a_subscription_ends_its_pulls_and_its_leases() {
    let (_gateway, api) = start_with_jobs(|_| {}).await;
    api.publish("in", &["a"]).await;
    let message = api.take_one("jobs").await;
    let pull = long_pull(&api).send_partial(0).await;
    api.wait_for("jobs", json!({"workers": 1})).await;
    assert_eq!(
        summary(
            &api.call(
                "POST",
                "subscriptions/jobs/:deleteSubscription",
                &Value::Null
            )
            .await
        ),
        "204"
    );
    assert_eq!(
        summary(&pull.end().await),
        "404 Error.Subscription.NotExisted"
    );
    api.create("jobs", json!({"groups": ["in"]})).await;
    assert_eq!(
        api.settle(&message, "complete").await,
        "409 Error.Delivery.Stale"
    );
}

#[tokio::test]
async fn a_pull_is_never_taken_for_a_retry() {
    let (_gateway, api) = start_with_jobs(|_| {}).await;
    api.publish("in", &["a", "b"]).await;
    let now = httpdate::fmt_http_date(std::time::SystemTime::now());
    for first_sent in [&*now, "Sat, 01 Jan 2000 00:00:00 GMT"] {
        let request = long_pull(&api).header("repeatability-request-id", "1");
        let response = request
            .header("repeatability-first-sent", first_sent)
            .send()
            .await;
        assert_eq!(
            (response.status, response.header("repeatability-result")),
            (400, "rejected")
        );
    }
    for text in ["a", "b"] {
        let response = long_pull(&api)
            .header("x-ms-client-request-id", "1")
            .send()
            .await;
        assert_eq!(data_of(&messages_of(&response)), [text]);
    }
}
