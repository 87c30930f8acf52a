//! The list of refused requests, which the admin API shows and `dev` logs.

use oncewire::config::Config;
use serde_json::{Value, json};

use crate::support::*;

/// Waits until the latest refusal is `expected`, and returns all as `user request group/subscription error count`.
async fn refusals_up_to(gateway: &Gateway, expected: &str) -> Vec<String> {
    let mut rows = Vec::new();
    wait_until(async || {
        rows.clear();
        for (_, refusals) in gateway.engine().recent_refusals() {
            for refused in refusals.entries() {
                rows.push(format!(
                    "{} {} {}/{} {} {}",
                    refused.user.as_deref().unwrap_or_default(),
                    refused.request.name,
                    refused.request.group.as_deref().unwrap_or_default(),
                    refused.request.subscription.as_deref().unwrap_or_default(),
                    refused.error.name.as_str(),
                    refused.count,
                ));
            }
        }
        rows.last().is_some_and(|row| row == expected)
    })
    .await;
    rows
}

fn text_to(group: &str) -> Value {
    json!({"group": group, "dataType": "text", "data": "x"})
}

#[tokio::test]
async fn each_kind_of_request_is_listed_with_and_without_an_ack_id() {
    let gateway = Gateway::start().await;
    let token = Token::bare()
        .named("ann")
        .role("oncewire.subscribe.missing");
    let mut ann = gateway.session(RELIABLE, &token).await;
    let requests = [
        (
            json!({"type": "joinGroup", "group": "g"}),
            "joinGroup g/ Forbidden",
        ),
        (
            json!({"type": "leaveGroup", "group": "g"}),
            "leaveGroup g/ Forbidden",
        ),
        (
            json!({"type": "sendToGroup", "group": "g", "dataType": "text", "data": "x"}),
            "sendToGroup g/ Forbidden",
        ),
        (
            json!({"type": "transaction", "messages": [text_to("a"), text_to("b"), text_to("a")]}),
            "transaction a, b/ Forbidden",
        ),
        (
            json!({"type": "sendToGroup", "group": "g", "stream": {"streamId": "s"}}),
            "stream g/ Forbidden",
        ),
        (
            json!({"type": "subscribe", "subscription": "jobs", "credit": 1}),
            "subscribe /jobs Forbidden",
        ),
        // Only the fold refuses this one.
        (
            json!({"type": "subscribe", "subscription": "missing", "credit": 1}),
            "subscribe /missing NotFound",
        ),
    ];
    for (index, (mut request, expected)) in requests.into_iter().enumerate() {
        ann.send(request.clone()).await;
        refusals_up_to(&gateway, &format!("ann {expected} 1")).await;
        request["ackId"] = json!(index + 1);
        ann.send(request).await;
        let rows = refusals_up_to(&gateway, &format!("ann {expected} 2")).await;
        assert_eq!(rows.len(), index + 1, "{rows:?}");
    }
    let invoke = json!({"type": "invoke", "invocationId": "1", "target": "event", "event": "e"});
    ann.send(invoke).await;
    refusals_up_to(&gateway, "ann invoke / BadRequest 1").await;
}

#[tokio::test]
async fn a_retry_is_no_refusal_but_a_reused_ack_id_is() {
    let gateway = Gateway::start().await;
    let mut ann = gateway.reliable("ann").await;
    ann.request_ok(publish("g", 1, "x")).await;
    ann.request_refused(publish("g", 1, "x"), "Duplicate").await;
    ann.request_refused(publish("g", 1, "y"), "PayloadMismatch")
        .await;
    let rows = refusals_up_to(&gateway, "ann sendToGroup g/ PayloadMismatch 1").await;
    assert_eq!(rows.len(), 1, "{rows:?}");
}

#[tokio::test]
async fn the_requests_of_a_client_that_is_ended_for_its_rate_are_listed() {
    let gateway = Gateway::with(|config: &mut Config| config.messages_per_second = 1).await;
    let mut ann = gateway.reliable("ann").await;
    let request = json!({"type": "sendToGroup", "group": "g", "dataType": "text", "data": "x"});
    ann.send_together(vec![request; 1_000]).await;
    wait_until(async || !gateway.engine().recent_refusals().is_empty()).await;
    let (_, refusals) = &gateway.engine().recent_refusals()[0];
    assert_eq!(refusals.entries()[0].error.name.as_str(), "TooManyRequests");
}

#[tokio::test]
async fn the_flood_of_one_user_pushes_out_only_its_own_refusals() {
    let gateway = Gateway::start().await;
    let mut ann = gateway.session(JSON, &Token::bare().named("ann")).await;
    let mut eve = gateway.session(JSON, &Token::bare().named("eve")).await;
    ann.request_refused(join("g", 1), "Forbidden").await;
    eve.send_together((1..=300).map(|id| join(&id.to_string(), id)))
        .await;
    let rows = refusals_up_to(&gateway, "eve joinGroup 300/ Forbidden 1").await;
    assert_eq!(rows[0], "ann joinGroup g/ Forbidden 1");
    assert_eq!(rows.len(), 11);
}
