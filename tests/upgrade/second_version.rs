//! The part of the story that needs records of version 2. Max has a `latest` value and a removal in his outbox, Hilda is
//! hidden from presence, and one of two dead letters has been purged by its key.

use serde_json::{Value, json};

use super::application::*;
use super::release::HubNotes;
use crate::support::*;

const LATEST: &str = "groups/gauge/:send?latest=true";
const DEAD_LETTERS: &str = "subscriptions/letters/messages?state=dead";

pub async fn write(application: &Application, notes: &mut HubNotes) {
    leave_dead_letters(application).await;
    purge_first_dead_letter(application).await;

    let token = Token::user("hilda").role("oncewire.hidden");
    let hilda = application.open(token.group("lobby.quiet")).await;
    notes.add_session("hilda", &hilda);
    hilda.cut();

    let token = Token::user("max").groups(&["gauge", "former"]);
    let connector = application.connector(token).extended();
    let mut max = connector.open().await.unwrap();
    max.read_connected().await;
    notes.add_session("max", &max);
    max.cut();

    application.call("POST", LATEST, json!("replaced")).await;
    application.call("POST", LATEST, json!("stored")).await;
    application
        .call("DELETE", "users/max/groups/former", Value::Null)
        .await;
    let messages = ["one", "two"].map(|data| json!({"group": "gauge", "data": data}));
    let separate = json!({"messages": messages, "separate": true});
    application.call("POST", ":transaction", separate).await;
}

async fn leave_dead_letters(application: &Application) {
    let settings = json!({"groups": ["letters"]});
    application
        .call("PUT", "subscriptions/letters", settings)
        .await;
    for text in ["purged", "kept"] {
        application.send("groups/letters", text).await;
        let jobs = application.pull("letters", 1).await;
        let settlement = json!({"outcome": "deadLetter", "reason": "unreadable"});
        application.settle(&jobs[0], settlement).await;
    }
}

async fn purge_first_dead_letter(application: &Application) {
    let dead = application.get(DEAD_LETTERS).await;
    let keys = json!({"keys": [dead["value"][0]["key"]]});
    application
        .call("POST", "subscriptions/letters/:purge?state=dead", keys)
        .await;
}

/// Does nothing for a release from before version 2.
pub async fn read(application: &Application, notes: &HubNotes) {
    if !notes.sessions.contains_key("max") {
        return;
    }
    let dead = application.get(DEAD_LETTERS).await;
    assert_contains(&dead["value"], &json!([{"data": "kept"}]));
    purge_first_dead_letter(application).await;

    let members = application.get("groups/lobby.quiet/connections").await;
    assert_contains(&members["value"], &json!([{"userId": "fay"}]));
    let mut hilda = application.resume(notes, "hilda").await;
    application.send("groups/lobby.quiet", "heard").await;
    skip_to(&mut hilda, json!({"data": "heard"})).await;

    application.call("POST", LATEST, json!("newest")).await;
    let mut max = application.resume(notes, "max").await;
    skip_to(&mut max, json!({"event": "renewed"})).await;
    let frames = read_through(&mut max, json!({"data": "newest"})).await;
    let expected = json!([
        {"event": "removed", "groups": ["former"]},
        {"data": "one"},
        {"data": "two"},
        {"data": "newest"},
    ]);
    assert_contains(&json!(frames), &expected);
}
