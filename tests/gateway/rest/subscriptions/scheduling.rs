//! The settings that decide when a job is leased: `delaySeconds`, `paused` and `ordered`.

use super::*;

#[tokio::test]
async fn a_job_waits_for_its_delay_which_must_be_below_the_retention() {
    let (_gateway, api) = start_with_jobs(|_| {}).await;
    json_of(&api.patch("jobs", json!({"delaySeconds": 3600})).await, 200);
    api.publish("in", &["a"]).await;
    assert!(api.pull("jobs", 1).await.is_empty());
    let refused = api.patch("jobs", json!({"retentionSeconds": 3600})).await;
    assert_eq!(summary(&refused), "400 Error.BadRequest");
    api.expect("jobs", json!({"delaySeconds": 3600, "waiting": 1}))
        .await;
    json_of(&api.patch("jobs", json!({"delaySeconds": 1})).await, 200);
    assert_eq!(api.take_one("jobs").await["data"], "a");
}

#[tokio::test]
async fn a_put_ends_a_pause_only_if_it_names_it() {
    let (_gateway, api) = start_with_jobs(|_| {}).await;
    json_of(&api.patch("jobs", json!({"paused": true})).await, 200);
    api.publish("in", &["a"]).await;
    let kept = api.put("jobs", json!({"groups": ["in"]})).await;
    assert_eq!(json_of(&kept, 200)["paused"], true);
    assert!(api.pull("jobs", 1).await.is_empty());
    let ended = api
        .put("jobs", json!({"groups": ["in"], "paused": false}))
        .await;
    assert_eq!(json_of(&ended, 200)["paused"], false);
    assert_eq!(api.take_one("jobs").await["data"], "a");
}

#[tokio::test]
async fn an_ordered_subscription_stays_so_and_holds_the_jobs_of_a_busy_group() {
    let gateway = Gateway::start().await;
    let api = Api::new([gateway.address()]);
    api.create(
        "jobs",
        json!({"groups": ["*"], "ordered": true, "ackWaitSeconds": 600}),
    )
    .await;
    for response in [
        api.put("jobs", json!({"groups": ["*"]})).await,
        api.patch("jobs", json!({"ordered": false})).await,
    ] {
        assert_eq!(summary(&response), "409 Error.Subscription.Conflict");
    }
    api.publish("a", &["a1", "a2"]).await;
    api.publish("b", &["b1"]).await;
    let jobs = api.take("jobs", 2).await;
    assert_eq!(data_of(&jobs), ["a1", "b1"]);
    api.expect(
        "jobs",
        json!({"waiting": 1, "held": 1, "blockingGroup": null}),
    )
    .await;
    assert_eq!(data_of(&api.list("jobs", "waiting").await), ["a2"]);
    assert_eq!(api.settle(&jobs[0], "complete").await, "204");
    assert_eq!(api.take_one("jobs").await["data"], "a2");
}
