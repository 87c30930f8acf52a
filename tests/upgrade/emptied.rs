//! The story of the hub `emptied`, which the application has emptied and then used again. Old's session ended with the
//! emptying, and New's began after it.

use serde_json::{Value, json};

use super::application::*;
use super::release::HubNotes;
use crate::cluster::nodes::Node;
use crate::support::*;

pub const HUB: &str = "emptied";

/// Leaves a checkpoint from after the emptying, followed by a few records.
pub async fn write(gateway: &Node) -> HubNotes {
    let application = Application::new(gateway.address, HUB, now_unix_seconds());
    let mut notes = HubNotes::default();
    let settings = json!({"groups": ["room"]});
    application
        .call("PUT", "subscriptions/jobs", settings)
        .await;
    application.send_with_message_id("dropped").await;
    application.send_with_request_id().await;
    let _old = open_and_publish(&application, &mut notes, "old").await;

    application.call("POST", ":empty", Value::Null).await;
    gateway
        .wait_for_line("/metrics", "oncewire_erasures_total 1")
        .await;
    let new = open_and_publish(&application, &mut notes, "new").await;
    new.cut();
    notes
}

/// Opens a session in the group `room`, which publishes its user's name there.
async fn open_and_publish(application: &Application, notes: &mut HubNotes, user: &str) -> Socket {
    let mut socket = application.open(Token::user(user).group("room")).await;
    notes.add_session(user, &socket);
    let request = publish("room", 1, user);
    let ack = ack_of(&mut socket, request.clone()).await;
    assert_eq!(ack["success"], true, "{ack}");
    notes.executed.push((request, ack));
    socket
}

pub async fn read(application: &Application, notes: &HubNotes) {
    let old = application.resume(notes, "old").await;
    old.expect_close(1008).await;
    let jobs = application.request("GET", "subscriptions/jobs", Value::Null);
    assert_eq!(jobs.send().await.status, 404);
    assert!(!application.send_with_message_id("dropped").await);
    let retry = application.send_with_request_id().await;
    assert_eq!(retry.header("x-oncewire-duplicate"), "true");
    let history = application.get("groups/room/messages").await;
    assert_contains(&history["value"], &json!([{"data": "new"}]));

    let [(_, old_ack), (new_request, _)] = &notes.executed[..] else {
        panic!("{:?}", notes.executed)
    };
    let mut new = application.resume(notes, "new").await;
    assert_contains(&new.read().await, &json!({"data": "new"}));
    assert_eq!(outcome(&mut new, new_request.clone()).await, "Duplicate");
    let rewind =
        json!({"type": "joinGroup", "group": "room", "rewind": old_ack["position"], "ackId": 2});
    assert_eq!(outcome(&mut new, rewind).await, "Compacted");
    assert_eq!(outcome(&mut new, publish("room", 3, "later")).await, "ok");
}
