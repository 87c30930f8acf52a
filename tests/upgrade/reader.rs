//! Continues the story of `writer.rs` on a release's files. It must pass for every release, so a check for a newer feature
//! depends on that release's notes.

use serde_json::{Value, json};

use super::application::*;
use super::handler::{CUSTOM_SUBPROTOCOL, Handler, STATE};
use super::release::HubNotes;
use super::second_version;
use crate::support::*;

pub async fn read(application: &Application, notes: &HubNotes, handler: &Handler) {
    for (path, response) in &notes.responses {
        assert_contains(&application.get(path).await, response);
    }
    let ann = resume_receiver(application, notes).await;
    repeat_client_requests(application, notes).await;
    repeat_old_ack_ids(application, notes).await;
    repeat_application_requests(application, notes).await;
    continue_open_stream(application).await;
    retry_ended_streams(application).await;
    let expected = ["new", "produced", "lo", "", ""];
    expect_only_new_messages(application, notes, ann, &expected).await;
    check_rights(application, notes).await;
    read_history(application, notes).await;
    watch_members(application).await;
    finish_jobs(application, notes).await;
    finish_other_jobs(application, notes).await;
    finish_exclusive_job(application, notes).await;
    give_up_lost_job(application, notes).await;
    expect_pending_events(application, handler).await;
    read_tombstones(application, notes).await;
    find_gaps(application, notes).await;
    renew_suspended_session(application, notes).await;
    use_renewed_state(application, notes, handler).await;
    regain_taken_group(application, notes).await;
    continue_lines(application, notes).await;
    second_version::read(application, notes).await;

    let audit = application.get("audit").await;
    assert_eq!(audit["balanced"], true);
    // Guy's message has expired. Cat's may have too.
    assert!(audit["expired"].as_u64().unwrap() >= 1);
}

/// Returns the `data` of each message.
fn data_of(messages: &[Value]) -> Value {
    messages.iter().map(|item| item["data"].clone()).collect()
}

async fn resume_receiver(application: &Application, notes: &HubNotes) -> Socket {
    let mut ann = application.resume(notes, "ann").await;
    let messages = read_through(&mut ann, json!({"data": "last"})).await;
    let expected = json!([
        "with a message id", {"n": 1}, "AAH/", "retried", "unconfirmed", "with a request id", "to a user", "filtered",
        "Hel", "whole", "", "output", "last",
    ]);
    assert_eq!(data_of(&messages), expected);
    assert_contains(&json!(messages), &json!(notes.unacknowledged));
    ann
}

async fn repeat_client_requests(application: &Application, notes: &HubNotes) {
    let mut bob = application.resume(notes, "bob").await;
    let retry = publish("room", 100, "unconfirmed");
    assert_eq!(outcome(&mut bob, retry).await, "Duplicate");
    for (request, first_ack) in &notes.executed {
        let ack = ack_of(&mut bob, request.clone()).await;
        assert_eq!(ack["error"]["name"], "Duplicate", "{request}");
        assert_eq!(ack["position"], first_ack["position"], "{request}");
    }
    for (request, expected) in [
        (publish("room", 1, "other"), "PayloadMismatch"),
        (publish_with_id(101, "other"), "PayloadMismatch"),
        (publish_with_id(102, "with a message id"), "Duplicate"),
        (publish("room", 103, "new"), "ok"),
    ] {
        assert_eq!(outcome(&mut bob, request).await, expected);
    }
    let response = json!({"duplicate": true, "data": "answer to checkout"});
    assert_contains(&invoke(&mut bob).await, &response);
    let event =
        json!({"type": "event", "event": "recall", "ackId": 104, "dataType": "text", "data": "me"});
    assert_eq!(outcome(&mut bob, event).await, "ok");

    let mut frames = write_part(&mut bob, "open", 2).await;
    frames.extend(bob.drain().await);
    let echo = frames.iter().find(|frame| frame["group"] == "own");
    assert_eq!(echo, None);
}

async fn repeat_old_ack_ids(application: &Application, notes: &HubNotes) {
    let mut courier = application.resume(notes, "courier").await;
    for (ack_id, expected) in [
        (1, "AlreadyUsed"),
        (10, "AlreadyUsed"),
        (12, "AlreadyUsed"),
        (200, "Duplicate"),
        (11, "ok"),
    ] {
        assert_eq!(
            outcome(&mut courier, courier_publish(ack_id)).await,
            expected
        );
    }
}

async fn repeat_application_requests(application: &Application, notes: &HubNotes) {
    let response = application.send_with_request_id().await;
    assert_eq!(response.header("x-oncewire-duplicate"), "true");
    assert!(application.send_with_message_id("remembered").await);
    assert!(!application.send_with_message_id("forgotten").await);

    let _newcomer = application.open(Token::user("newcomer")).await;
    assert_eq!(application.add_newcomer(notes).await.status, 404);

    for (producer, status) in [(&notes.fenced_producer, 409), (&notes.producer, 202)] {
        let request = application.request("POST", "groups/room/:send", json!("produced"));
        let request = request.header("x-oncewire-producer", producer);
        assert_eq!(request.send().await.status, status);
    }
}

async fn continue_open_stream(application: &Application) {
    for (from, text, end) in [(1, "Hel", false), (2, "lo", true)] {
        let response = application.append("open", from, text, end).await;
        assert_eq!(response.status, 200);
        assert_eq!(response.json()["expected"], from + 1);
    }
}

async fn retry_ended_streams(application: &Application) {
    let response = application.append("ended", 1, "whole", true).await;
    assert_eq!(response.status, 200);
    assert_eq!(response.json()["expected"], 2);
    let response = application.append("cancelled", 1, "unwanted", false).await;
    assert_eq!(response.json()["error"]["name"], "Cancelled");
    let aborted = "diary.aborted/streams/aborted";
    let response = application.append_to(aborted, 2, "more", json!({})).await;
    let error = json!({"name": "UserError", "message": "gave up", "userErrorCode": "E1"});
    assert_contains(&response.json()["error"], &error);
}

/// Ann gets nothing of what was repeated, and her sequence ids go on.
async fn expect_only_new_messages(
    application: &Application,
    notes: &HubNotes,
    mut ann: Socket,
    expected: &[&str],
) {
    let mut messages = Vec::new();
    for _ in expected {
        messages.push(ann.read().await);
    }
    assert_eq!(data_of(&messages), json!(expected));
    let last_id = notes.unacknowledged.last().unwrap()["sequenceId"].as_u64();
    assert_eq!(messages[0]["sequenceId"], last_id.unwrap() + 1);

    application.send("users/ann", "end").await;
    assert_eq!(ann.read().await["data"], "end");
}

async fn check_rights(application: &Application, notes: &HubNotes) {
    for (group, users) in [
        ("added", json!([{"userId": "cat"}])),
        ("granted", json!([{"userId": "cat"}])),
        ("renewed", json!([{"userId": "eve"}])),
        ("removed", json!([])),
        ("left", json!([])),
    ] {
        let path = format!("groups/{group}/connections");
        assert_contains(&application.get(&path).await["value"], &users);
    }
    let mut cat = application.resume(notes, "cat").await;
    for (request, expected) in [
        (publish("allowed", 100, "by a role"), "ok"),
        (publish("granted", 101, "by a grant"), "ok"),
        (publish("room", 102, "by nothing"), "Forbidden"),
        (join("diary.other", 103), "ok"),
        (join("diary.denied", 104), "Forbidden"),
    ] {
        assert_eq!(outcome(&mut cat, request).await, expected);
    }

    let issued_at = |time: i64| Token::user("dan").group("kept").claim("iat", json!(time));
    let revoked = application.connector(issued_at(notes.revoked_token_time));
    assert_eq!(revoked.status().await, 401);
    let fresh = issued_at(application.started_at);
    let groups = application.renew(notes, "dan", fresh).await;
    assert_eq!(groups, json!(["kept"]));

    // Tom's token has expired, so a resume without a new one ends his session.
    for user in ["kim", "lee", "pat", "tom"] {
        let ended = application.resume(notes, user).await;
        ended.expect_close(1008).await;
    }
}

async fn read_history(application: &Application, notes: &HubNotes) {
    for (group, expected) in [
        ("diary.deleted", json!([])),
        ("retained", json!(["retained"])),
        ("hidden", json!(["once", "first", "second"])),
    ] {
        let listing = application.get(&format!("groups/{group}/messages")).await;
        assert_eq!(data_of(listing["value"].as_array().unwrap()), expected);
    }
    let mut reader = application.open(Token::user("reader")).await;
    let request = json!({"type": "joinGroup", "group": "diary.kept", "rewind": "10", "ackId": 1});
    reader.request_ok(request).await;
    assert_eq!(data_of(&reader.drain().await), json!(["older", "newer"]));

    let (_, first_ack) = &notes.executed[0];
    let request =
        json!({"type": "joinGroup", "group": "room", "rewind": first_ack["position"], "ackId": 2});
    assert_eq!(reader.request_ack(request).await["complete"], true);
    assert_eq!(reader.read().await["data"], "with a message id");
}

async fn watch_members(application: &Application) {
    let fay = json!({"userId": "fay", "metadata": {"name": "Fay"}, "away": true});
    for (group, expected) in [
        ("lobby.quiet", json!({"event": "present", "members": [fay]})),
        ("lobby.crowded", json!({"event": "suspended", "members": 2})),
    ] {
        let mut watcher = application.open(Token::user("watcher")).await;
        watcher.send(join(&format!("{group}!presence"), 1)).await;
        let message = skip_to(&mut watcher, json!({"type": "message"})).await;
        assert_contains(&message["data"], &expected);
    }
}

/// Completes the next jobs of a subscription, which must have these properties in the order of their delivery ids.
async fn complete(application: &Application, subscription: &str, expected: Value) {
    let count = expected.as_array().unwrap().len();
    let mut jobs = application.pull(subscription, count).await;
    jobs.sort_by_key(|job| job["delivery"]["id"].to_string());
    assert_contains(&json!(jobs), &expected);
    for job in &jobs {
        let settlement = json!({"outcome": "complete"});
        application.settle(job, settlement).await;
    }
}

async fn finish_jobs(application: &Application, notes: &HubNotes) {
    let path = "subscriptions/jobs";
    let counts = json!({"completed": 1, "leased": 1, "held": 1, "delayed": 1, "dead": 1});
    assert_contains(&application.get(path).await, &counts);
    for (state, job) in [
        ("leased", json!({"data": "leased", "attempts": 1})),
        ("delayed", json!({"data": "delayed", "reason": "busy"})),
        ("dead", json!({"data": "dead", "reason": "unreadable"})),
    ] {
        let listing = format!("{path}/messages?state={state}");
        assert_contains(&application.get(&listing).await["value"], &json!([job]));
    }

    let due = json!([{"data": "delayed", "delivery": {"attempt": 2}}, {"data": "waiting"}]);
    complete(application, "jobs", due).await;
    assert_eq!(application.append_under_lease(notes, 2).await.status, 200);
    let leased = json!({"delivery": {"subscription": "jobs", "id": notes.lease}});
    let settlement = json!({"outcome": "complete"});
    application.settle(&leased, settlement).await;
    let response = application.append_under_lease(notes, 3).await;
    assert_eq!(response.json()["error"]["name"], "Stale");
    complete(application, "jobs", json!([{"data": "held"}])).await;
    let replay = format!("{path}/:replay");
    application.call("POST", &replay, Value::Null).await;
    complete(application, "jobs", json!([{"data": "dead"}])).await;
    let counts = json!({"completed": 6, "waiting": 0, "outstanding": 0, "dead": 0, "lost": 0});
    assert_contains(&application.get(path).await, &counts);
}

/// Finishes the job that a session has leased, and those that were imported into pages.
async fn finish_other_jobs(application: &Application, notes: &HubNotes) {
    let mut worker = application.resume(notes, "will").await;
    let job = skip_to(&mut worker, json!({"data": "taken"})).await;
    let request = json!({"type": "settle", "subscription": "spare", "delivery": job["delivery"]["id"], "outcome": "complete", "ackId": 100});
    assert_eq!(outcome(&mut worker, request).await, "ok");

    let path = "subscriptions/imported";
    let settings = json!({"paused": false});
    application.call("PATCH", path, settings).await;
    let imported = json!([{"data": "first"}, {"data": "second"}]);
    complete(application, "imported", imported).await;
}

/// Wes gets no other job while he has the exclusive lease, although he has the credit.
async fn finish_exclusive_job(application: &Application, notes: &HubNotes) {
    let mut wes = application.resume(notes, "wes").await;
    let job = skip_to(&mut wes, json!({"delivery": {"attempt": 2}})).await;
    let request =
        json!({"type": "subscribe", "subscription": "questions", "credit": 2, "ackId": 100});
    assert_eq!(outcome(&mut wes, request).await, "ok");
    application.send("groups/questions", "next").await;
    complete(application, "questions", json!([{"data": "next"}])).await;

    let request = json!({"type": "settle", "subscription": "questions", "delivery": job["delivery"]["id"], "outcome": "complete", "ackId": 101});
    assert_eq!(outcome(&mut wes, request).await, "ok");
    let counts = json!({"completed": 2, "redelivered": 1});
    assert_contains(&application.get("subscriptions/questions").await, &counts);
}

/// The job behind the lost one still has the key that it had before the restore.
async fn give_up_lost_job(application: &Application, notes: &HubNotes) {
    let path = "subscriptions/damaged";
    let counts = json!({"lost": 1, "waiting": 2});
    assert_contains(&application.get(path).await, &counts);
    let purge = format!("{path}/:purge?state=lost");
    application.call("POST", &purge, Value::Null).await;
    let jobs = application.pull("damaged", 1).await;
    assert_eq!(jobs[0]["data"], "kept");
    let id = jobs[0]["delivery"]["id"].as_str().unwrap();
    assert!(id.starts_with(&notes.first_epoch), "{id}");
}

/// The handler gets the events that were pending, and none that it has answered before.
async fn expect_pending_events(application: &Application, handler: &Handler) {
    let reason = "Application server closed the connection. Reason: banned";
    for call in [
        json!({"name": "bob recall", "state": STATE}),
        json!({"name": "pat disconnected", "state": null}),
        json!({"name": "pat joined", "state": null}),
        json!({"name": "pat left", "state": null}),
        json!({"name": "ray disconnected", "state": STATE, "subprotocol": CUSTOM_SUBPROTOCOL}),
        json!({"name": "ray joined", "body": {"group": "tracked.a"}}),
        json!({"name": "ray joined", "body": {"group": "tracked.b"}}),
        json!({"name": "ray left", "body": {"group": "tracked.a"}}),
        json!({"name": "ray left", "body": {"group": "tracked.b"}}),
        json!({"name": "ray disconnected", "body": {"reason": reason}}),
        json!({"name": "tom disconnected"}),
    ] {
        handler.wait_for(application.hub, call).await;
    }
    let expected = [
        "bob recall",
        "pat disconnected",
        "pat joined",
        "pat left",
        "ray disconnected",
        "ray joined",
        "ray left",
        "tom disconnected",
    ];
    let mut calls = handler.calls(application.hub);
    // The handler has accepted the handshake with Dan's revoked token, and learns at some time that the hub refused it.
    calls.retain(|call| call != "dan disconnected");
    assert_eq!(calls, expected);
}

async fn read_tombstones(application: &Application, notes: &HubNotes) {
    let close = "users/joe/:closeConnections";
    application.call("POST", close, Value::Null).await;
    for user in ["ida", "joe"] {
        let mut ended = application.resume(notes, user).await;
        let tombstone = json!({"event": "ended", "knownFrom": 1, "executed": [[1, 2], [4, 4]]});
        assert_contains(&ended.read().await, &tombstone);
    }
}

async fn find_gaps(application: &Application, notes: &HubNotes) {
    let mut una = application
        .resume_with(notes, "una", Token::user("una"))
        .await;
    assert_eq!(outcome(&mut una, courier_publish(1)).await, "Forbidden");

    let page = application.get("groups/diary.una/messages").await;
    let start = page["first"].as_str().unwrap();
    let rewind = format!("{start}~{start}");
    let join = json!({"type": "joinGroup", "group": "diary.una", "rewind": rewind, "ackId": 3});
    let expected = json!({"rewound": 1, "complete": false});
    assert_contains(&ack_of(&mut una, join).await, &expected);
}

/// Sue has gained a group by being in `staff`, so a token without `staff` ends her session.
async fn renew_suspended_session(application: &Application, notes: &HubNotes) {
    let path = "groups/secret/connections";
    let members = json!({"value": [{"userId": "sue"}]});
    assert_contains(&application.get(path).await, &members);
    let token = Token::bare().named("sue");
    let token = token.claim("iat", json!(application.started_at));
    let mut sue = application.resume_with(notes, "sue", token).await;
    sue.drain_until_close(1008).await;
}

async fn use_renewed_state(application: &Application, notes: &HubNotes, handler: &Handler) {
    let mut eve = application.resume(notes, "eve").await;
    let event =
        json!({"type": "event", "event": "recall", "ackId": 1, "dataType": "text", "data": "me"});
    assert_eq!(outcome(&mut eve, event).await, "ok");
    let call = json!({"name": "eve recall", "state": STATE});
    handler.wait_for(application.hub, call).await;
}

async fn regain_taken_group(application: &Application, notes: &HubNotes) {
    let token = Token::user("eve").groups(&["renewed", "taken"]);
    let mut eve = application.resume_with(notes, "eve", token).await;
    let renewed = skip_to(&mut eve, json!({"event": "renewed"})).await;
    assert_eq!(renewed["interrupted"], json!(["taken"]));
}

/// The purged job never runs, and the held ones come in order.
async fn continue_lines(application: &Application, notes: &HubNotes) {
    application.send("groups/line.purged", "later").await;
    for text in ["kept", "later"] {
        complete(application, "lines", json!([{"data": text}])).await;
    }
    let first = json!({"delivery": {"subscription": "lines", "id": notes.first_in_line}});
    let settlement = json!({"outcome": "complete"});
    application.settle(&first, settlement).await;
    for number in 1..=3 {
        complete(application, "lines", json!([{"data": number}])).await;
    }
}
