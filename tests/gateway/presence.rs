//! What watchers and the REST API's callers learn about a group's members: their metadata, and who is away.

use serde_json::{Value, json};

use crate::support::*;

const SETTINGS: &str = "hubs.chat.presence = [{ groups = 'g', members_max = 2 }]\n";

fn join_with(ack_id: u64, metadata: &Value) -> Value {
    json!({"type": "joinGroup", "group": "g", "ackId": ack_id, "metadata": metadata})
}

/// A session in the companion group, which skips the messages that a resume repeats.
struct Watcher {
    socket: Socket,
    last_id: u64,
}

impl Watcher {
    async fn open(site: &Site) -> Self {
        let socket = site.reliable(&Token::user("w").group("g!presence")).await;
        Self { socket, last_id: 0 }
    }

    /// Returns the data of the next new message, without its `at`.
    async fn next(&mut self) -> Value {
        loop {
            let mut message = self.socket.read().await;
            let id = message["sequenceId"].as_u64().unwrap();
            self.socket.send(sequence_ack(id.max(self.last_id))).await;
            if id > self.last_id {
                self.last_id = id;
                message["data"].as_object_mut().unwrap().remove("at");
                return message["data"].take();
            }
        }
    }
}

#[tokio::test]
async fn watchers_get_the_metadata_of_joins_and_the_size_of_a_suspended_group() {
    let site = Site::start(Store::Memory, SETTINGS).await;
    let mut watcher = Watcher::open(&site).await;
    assert_eq!(watcher.next().await["event"], "present");
    let mut ada = site.reliable(&Token::user("ada")).await;
    let too_large = json!({"name": "n".repeat(2_000)});
    ada.request_refused(join_with(1, &too_large), "BadRequest")
        .await;

    for invalid in [
        json!({"typing": true}),
        json!({"first name": "Ada"}),
        json!("Ada"),
    ] {
        ada.request_refused(join_with(1, &invalid), "BadRequest")
            .await;
    }

    let named = json!({"name": "Zoë"});
    let typing = json!({"name": "Zoë", "typing": "yes"});
    ada.request_ok(join_with(2, &named)).await;
    ada.request_ok(join("g", 3)).await;
    ada.request_ok(join_with(4, &named)).await;
    ada.request_ok(join_with(5, &typing)).await;
    for (event, metadata) in [("joined", named), ("updated", typing)] {
        let data = watcher.next().await;
        assert_eq!(data["event"], event);
        assert_eq!(data["userId"], "ada");
        assert_eq!(data["metadata"], metadata);
    }

    let _bob = site.reliable(&Token::user("bob").group("g")).await;
    assert_eq!(watcher.next().await.get("metadata"), None);
    let _cy = site.reliable(&Token::user("cy").group("g")).await;
    let suspended = json!({"event": "suspended", "members": 3});
    assert_eq!(watcher.next().await, suspended);
}

#[tokio::test]
async fn a_member_is_away_and_back_once_across_a_crash() {
    let mut site = Site::start(Store::Disk, SETTINGS).await;
    let mut watcher = Watcher::open(&site).await;
    assert_eq!(watcher.next().await["event"], "present");
    let mut ada = site.reliable(&Token::user("ada")).await;
    let named = json!({"name": "Zoë"});
    ada.request_ok(join_with(1, &named)).await;
    assert_eq!(watcher.next().await["event"], "joined");
    let identity = ada.identity();
    ada.cut();
    assert_eq!(watcher.next().await["event"], "away");

    site.crash().await;
    watcher.socket = site.resume(&watcher.socket.identity()).await;
    let list = Watcher::open(&site).await.next().await;
    assert_eq!(list["members"][0]["metadata"], named);
    assert_eq!(list["members"][0]["away"], true);

    let mut ada = site.resume(&identity).await;
    let back = watcher.next().await;
    assert_eq!(back["event"], "back");
    assert_eq!(back["metadata"], named);
    assert_eq!(back.get("away"), None);
    ada.request_ok(leave("g", 2)).await;
    assert_eq!(watcher.next().await["event"], "left");
}

#[tokio::test]
async fn a_member_that_answers_no_ping_is_away_and_comes_back_on_the_same_socket() {
    let site = Site::start(
        Store::Memory,
        &format!("websocket_ping_seconds = 10\n{SETTINGS}"),
    )
    .await;
    let mut watcher = Watcher::open(&site).await;
    assert_eq!(watcher.next().await["event"], "present");
    // A socket answers pings only while the test reads it.
    let mut ada = site.reliable(&Token::user("ada").group("g")).await;
    assert_eq!(watcher.next().await["event"], "joined");
    assert_eq!(watcher.next().await["event"], "away");
    ada.request_ok(join("other", 1)).await;
    assert_eq!(watcher.next().await["event"], "back");
}

async fn get(site: &Site, target: &str) -> HttpResponse {
    signed_at(site.address(), "GET", target).send().await
}

/// Returns the members of `g` from all pages of the REST API's listing.
async fn listed(site: &Site, query: &str) -> Vec<Value> {
    let base = format!("http://{}", site.address());
    let mut target = format!("/api/hubs/chat/groups/g/presence{query}");
    let mut members = Vec::new();
    loop {
        let response = get(site, &target).await;
        assert_eq!(response.status, 200);
        let page = response.json();
        members.extend_from_slice(page["value"].as_array().unwrap());
        let Some(link) = page["nextLink"].as_str() else {
            return members;
        };
        target = link.strip_prefix(&base).unwrap().to_owned();
    }
}

async fn wait_until_listed(site: &Site, member: &Value) {
    wait_until(async || listed(site, "").await.contains(member)).await;
}

#[tokio::test]
async fn the_listing_needs_a_rule_but_no_earlier_client() {
    let site = Site::start(Store::Memory, SETTINGS).await;
    assert!(listed(&site, "").await.is_empty());

    let _ada = site.reliable(&Token::user("ada").group("h")).await;
    for path in ["chat/groups/h", "chat/groups/g!presence", "other/groups/g"] {
        let response = get(&site, &format!("/api/hubs/{path}/presence")).await;
        assert_eq!(response.status, 404, "{path}");
        assert_eq!(response.json()["code"], "Error.Presence.NoRule");
    }
}

#[tokio::test]
async fn the_listing_follows_the_members_of_a_suspended_group() {
    let site = Site::start(Store::Memory, SETTINGS).await;
    let mut ada = site.reliable(&Token::user("ada").group("g")).await;
    let _bob = site.reliable(&Token::user("bob").group("g")).await;
    let anonymous = site.reliable(&Token::bare().group("g")).await;
    let mut watcher = Watcher::open(&site).await;
    while watcher.next().await["event"] != "suspended" {}

    let named = json!({"name": "Zoë"});
    ada.request_ok(join_with(1, &named)).await;
    let identity = ada.identity();
    let ada_row = |away: bool| {
        json!({
            "connectionId": identity.connection_id,
            "userId": "ada",
            "away": away,
            "metadata": named,
        })
    };
    let anonymous_row = json!({
        "connectionId": anonymous.identity().connection_id,
        "away": false,
        "metadata": {},
    });
    let members = listed(&site, "?maxpagesize=2").await;
    assert_eq!(members.len(), 3);
    assert!(members.contains(&ada_row(false)), "{members:?}");
    assert!(members.contains(&anonymous_row), "{members:?}");
    assert_eq!(listed(&site, "?maxpagesize=1&top=2").await, members[..2]);

    ada.cut();
    wait_until_listed(&site, &ada_row(true)).await;
    let mut ada = site.resume(&identity).await;
    wait_until_listed(&site, &ada_row(false)).await;
    ada.request_ok(leave("g", 2)).await;
    assert_eq!(listed(&site, "").await.len(), 2);
}
