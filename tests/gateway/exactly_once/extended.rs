//! What `oncewire_client` turns on, apart from tombstones and strict order.

use serde_json::{Value, json};

use super::client::{Encoding, outcome, with};
use super::deployment::Deployment;
use crate::support::*;

/// Returns requests that are invalid in both encodings, each with the name of its faulty property.
fn invalid_requests(encoding: Encoding) -> Vec<(Value, &'static str)> {
    let ttl_seconds = match encoding {
        Encoding::Json => "ttlSeconds",
        Encoding::Protobuf => "ttl_seconds",
    };
    let send = |name, value: Value| with(publish("g", 0, "invalid"), name, value);
    let item = json!({"group": "g", "dataType": "text", "data": "invalid"});
    let blank_item = with(item.clone(), "group", "");
    let settlement = json!({"subscription": "s", "delivery": "d", "outcome": "none"});
    vec![
        (
            json!({"type": "sendToGroup", "group": "g", "data": null}),
            "data",
        ),
        (send("group", json!(" ")), "group"),
        (send("group", json!("g".repeat(1_025))), "group"),
        (send("ttlSeconds", json!(301)), ttl_seconds),
        (send("metadata", json!({"a key": "value"})), "metadata"),
        (json!({"type": "joinGroup", "group": ""}), "group"),
        (json!({"type": "leaveGroup"}), "group"),
        (
            json!({"type": "event", "event": "1st", "data": "x"}),
            "event",
        ),
        (
            json!({"type": "transaction", "messages": [item, blank_item, item]}),
            "group",
        ),
        (
            json!({"type": "transaction", "messages": [item], "settle": [settlement]}),
            "outcome",
        ),
        (with(settlement, "type", "settle"), "outcome"),
        (
            json!({"type": "sendToGroup", "group": " ", "stream": {"streamId": "s"}}),
            "group",
        ),
    ]
}

/// Returns requests with faults that protobuf can't have.
fn invalid_json_requests() -> Vec<(Value, &'static str)> {
    let send = |name, value: Value| with(publish("g", 0, "not base64"), name, value);
    vec![
        (send("dataType", json!("binary")), "data"),
        (send("dataType", json!("xml")), "dataType"),
        (send("noEcho", json!("yes")), "noEcho"),
        (send("group", json!(7)), "group"),
        (send("stream", json!({})), "streamId"),
        (send("type", json!("nonsense")), "type"),
        (json!({}), "type"),
    ]
}

async fn send_invalid_requests(deployment: &mut Deployment) {
    let mut requests = invalid_requests(deployment.encoding);
    if deployment.encoding == Encoding::Json {
        requests.extend(invalid_json_requests());
    }
    let reader = deployment.absent_member("g").await;
    let ann = deployment.open_extended(&Token::user("ann")).await.cut();
    deployment.site.crash().await;
    let mut ann = deployment.resume(&ann).await;
    assert_eq!(ann.read().await["event"], "renewed");

    let ack_ids = (1_u64..).step_by(2);
    for ((request, _), ack_id) in requests.iter().zip(ack_ids.clone()) {
        ann.send(publish("g", ack_id, "valid")).await;
        ann.send(with(request.clone(), "ackId", ack_id + 1)).await;
    }
    for ((request, property), ack_id) in requests.iter().zip(ack_ids) {
        let ack = ann.response().await;
        assert_eq!((&ack["ackId"], outcome(&ack)), (&json!(ack_id), "ok"));
        let ack = ann.response().await;
        let expected = (&json!(ack_id + 1), "BadRequest");
        assert_eq!((&ack["ackId"], outcome(&ack)), expected, "{request}");
        let message = ack["error"]["message"].as_str().unwrap();
        assert!(
            message.contains(&format!("`{property}`")),
            "{request}: {message}"
        );
    }
    assert_eq!(
        deployment.texts(&reader).await,
        vec!["valid"; requests.len()]
    );
}

on_every_store!(
    an_invalid_request_gets_bad_request_in_its_turn_also_after_a_crash,
    send_invalid_requests
);

#[tokio::test]
async fn without_the_switch_or_an_ack_id_the_close_names_the_property() {
    Deployment::run(Store::Memory, async |deployment| {
        let token = Token::user("ann");
        for (mut request, property) in invalid_requests(deployment.encoding) {
            let plain = deployment.open(&token).await;
            let extended = deployment.open_extended(&token).await;
            for (mut client, ack_id) in [(plain, json!(1)), (extended, Value::Null)] {
                request["ackId"] = ack_id;
                client.send(request.clone()).await;
                let reason = client.expect_close_reason(1007).await;
                assert!(
                    reason.contains(&format!("`{property}`")),
                    "{request}: {reason}"
                );
            }
        }
    })
    .await;
}

async fn resume_plainly(deployment: &mut Deployment) {
    let token = Token::user("ann").claim("webpubsub.group", json!(["b", "a"]));
    let mut ann = deployment.open_extended(&token).await;
    assert_eq!(ann.connected["groups"], json!(["a", "b"]));
    assert_eq!(ann.connected["messageBytesMax"], 1234);
    assert!(ann.connected["position"].is_string(), "{}", ann.connected);
    ann.expect(leave("b", 1), "ok").await;
    ann.expect(join("c", 2), "ok").await;
    ann.expect(publish("a", 3, "equal"), "ok").await;
    let identity = ann.cut();
    deployment.site.crash().await;

    let mut ann = deployment.resume(&identity).await;
    let renewed =
        json!({"type": "system", "event": "renewed", "groups": ["a", "c"], "named": ["a", "b"]});
    assert_eq!(ann.read().await, renewed);
    // The retry guard would take this for a retry.
    ann.expect(publish("a", 4, "equal"), "ok").await;
    assert_eq!(ann.texts().await, ["equal", "equal"]);
}

on_every_store!(
    each_socket_is_told_its_groups_first_and_has_no_retry_guard,
    resume_plainly,
    "retry_guard_seconds = 60\nmessage_bytes_max = 1234"
);

#[tokio::test]
async fn empty_lists_of_groups_are_not_left_out() {
    let deployment = Deployment::start(Store::Memory, "").await;
    let ann = deployment.open_extended(&Token::user("ann")).await;
    assert_eq!(ann.connected["groups"], json!([]));
    let renewed = json!({"type": "system", "event": "renewed", "groups": [], "named": []});
    assert_eq!(deployment.resume(&ann.cut()).await.read().await, renewed);
}

#[tokio::test]
async fn the_switch_needs_a_reliable_subprotocol_and_a_long_id() {
    let gateway = Gateway::start().await;
    let connector = || gateway.connector().token(&Token::bare());
    assert_eq!(connector().extended().status().await, 400);
    for (subprotocol, status) in [(JSON, 400), (PROTOBUF, 400), (RELIABLE, 101)] {
        let connector = connector().offer(subprotocol).extended();
        assert_eq!(connector.status().await, status, "{subprotocol}");
    }
    let short = connector()
        .offer(RELIABLE)
        .query("oncewire_client", "short");
    assert_eq!(short.status().await, 400);
}

#[tokio::test]
async fn no_other_parameter_and_no_resume_makes_a_session_extended() {
    let gateway = Gateway::start().await;
    let mut connector = gateway.connector().token(&Token::user("ann"));
    for name in ["tombstone", "order", "guard", "limits"] {
        connector = connector.query(&format!("oncewire_{name}"), "on");
    }
    let mut ann = connector.offer(RELIABLE).open().await.unwrap();
    let connected = ann.read().await;
    for property in ["groups", "position", "messageBytesMax"] {
        assert_eq!(connected.get(property), None, "{connected}");
    }
    let identity = Identity {
        connection_id: connected["connectionId"].as_str().unwrap().to_owned(),
        reconnection_token: connected["reconnectionToken"].as_str().unwrap().to_owned(),
    };

    let mut ann = gateway.connector().extended().resume(&identity).await;
    ann.send(publish(" ", 1, "x")).await;
    ann.expect_close(1007).await;
    gateway.expect_unrecoverable(&identity).await;
}

#[tokio::test]
async fn another_users_copy_of_the_id_hides_nothing_from_a_continuation() {
    let gateway = Gateway::with(|config| config.all_hubs_have_history_and_presence = true).await;
    let open = async |user| {
        let connector = gateway.connector().extended();
        connector.session(RELIABLE, &Token::user(user)).await
    };
    let start = open("ann").await.request_ack(join("g", 1)).await;
    for user in ["ann", "eve"] {
        let request = with(publish("g", 1, user), "noEcho", true);
        assert_eq!(outcome(&open(user).await.request_ack(request).await), "ok");
    }

    let mut ann = open("ann").await;
    let rewind = format!("{0}~{0}", start["position"].as_str().unwrap());
    let ack = ann.request_ack(with(join("g", 1), "rewind", rewind)).await;
    assert_eq!(ack["rewound"], 1, "{ack}");
    assert_eq!(ann.read().await["data"], "eve");
}
