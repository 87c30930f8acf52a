//! Each message arrives, or a gap says so. The application here listens only to `Event::Gap`.

use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use oncewire_client::{Acknowledge, Builder, Client, Direction, Event, FileStore, Message};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use super::support::{Events, Hub, Setup, run, texts_until_end};
use crate::support::{BINARY, HUB, Token, with_timeout};

scenarios!(
    a_lost_session_is_a_gap_in_direct_messages_and_in_the_groups_that_the_server_has_added,
    a_removal_is_a_gap_and_so_is_the_return,
);

async fn next(client: &Client) -> Message {
    with_timeout(client.next_message()).await.unwrap()
}

/// Waits until the client has had all that the gateway has sent so far.
async fn settle(client: &Client) {
    with_timeout(client.publish("other", "")).await.unwrap();
}

async fn add(hub: &Hub, group: &str, connection_id: &str) {
    let path = format!("groups/{group}/connections/{connection_id}");
    hub.rest("PUT", &path, "").await;
}

async fn remove(hub: &Hub, group: &str, connection_id: &str) {
    let path = format!("groups/{group}/connections/{connection_id}");
    hub.rest("DELETE", &path, "").await;
}

/// Publishes 1 to 3 to the group `g`, and takes the session out of the group for 2.
async fn publish_around_a_removal(hub: &Hub, connection_id: &str) {
    hub.publish("g", ["1"]).await;
    remove(hub, "g", connection_id).await;
    hub.publish("g", ["2"]).await;
    add(hub, "g", connection_id).await;
    hub.publish("g", ["3"]).await;
}

/// Ends the session, and waits until the next one has caught up.
async fn replace_session(hub: &Hub, client: &Client, events: &mut Events, connection_id: &str) {
    hub.end_session(connection_id).await;
    events.connection_id().await;
    settle(client).await;
}

fn with_store(hub: &Hub) -> Builder {
    let store = FileStore::open(hub.site.path("store")).unwrap();
    hub.builder().store(store)
}

fn consumer(hub: &Hub) -> Builder {
    with_store(hub).acknowledge(Acknowledge::Processed)
}

async fn a_lost_session_is_a_gap_in_direct_messages_and_in_the_groups_that_the_server_has_added(
    hub: &mut Hub,
) {
    let (client, mut events) = Events::connect(hub.builder()).await;
    let connection_id = events.connection_id().await;
    // The client learns of one group from `renewed`, and of the other from a message.
    add(hub, "quiet", &connection_id).await;
    client.reconnect();
    events
        .wait_for(|event| matches!(event, Event::Resumed))
        .await;
    add(hub, "busy", &connection_id).await;
    hub.publish("busy", ["1"]).await;
    next(&client).await;
    assert_eq!(events.gaps(), [""; 0]);

    hub.end_session(&connection_id).await;
    let connection_id = events.connection_id().await;
    settle(&client).await;
    assert_eq!(events.gaps(), ["out of busy", "out of quiet", "direct"]);

    add(hub, "busy", &connection_id).await;
    hub.publish("busy", ["2"]).await;
    next(&client).await;
    // The gaps came while the application was handling 1, so they come again behind it.
    let repeats = ["out of busy", "out of quiet", "direct", "busy"];
    assert_eq!(events.gaps(), [&["busy"][..], &repeats].concat());
}

async fn a_removal_is_a_gap_and_so_is_the_return(hub: &mut Hub) {
    let (client, mut events) = Events::connect(hub.builder()).await;
    let connection_id = events.connection_id().await;
    with_timeout(client.join("g")).await.unwrap();
    remove(hub, "g", &connection_id).await;
    settle(&client).await;
    assert_eq!(events.gaps(), ["out of g"]);

    // The resume repeats the frame.
    client.reconnect();
    settle(&client).await;
    hub.publish("g", ["missed"]).await;
    assert_eq!(events.gaps(), [""; 0]);

    with_timeout(client.join("g")).await.unwrap();
    client.reconnect();
    settle(&client).await;
    assert_eq!(events.gaps(), ["g"]);

    publish_around_a_removal(hub, &connection_id).await;
    settle(&client).await;
    assert_eq!(next(&client).await.text(), Some("1"));
    assert_eq!(events.gaps(), ["out of g", "g"]);
    assert_eq!(next(&client).await.text(), Some("3"));
    assert_eq!(events.gaps(), ["out of g", "g"]);
}

#[test]
fn a_removal_waits_behind_the_messages_that_a_full_client_has_ignored() {
    run(Setup::Json, async |hub| {
        let (client, mut events) = Events::connect(hub.builder().backlog_bytes_max(2048)).await;
        let connection_id = events.connection_id().await;
        with_timeout(client.join("g")).await.unwrap();
        hub.publish("g", ["a", "b", "ignored"]).await;
        remove(hub, "g", &connection_id).await;
        settle(&client).await;
        assert_eq!(events.gaps(), [""; 0]);

        for text in ["a", "b", "ignored"] {
            assert_eq!(next(&client).await.text(), Some(text));
        }
        settle(&client).await;
        assert_eq!(events.gaps(), ["out of g"]);
    });
}

#[test]
fn a_restart_repeats_a_removal_only_with_the_messages_before_it() {
    run(Setup::Json, async |hub| {
        let (client, mut events) = Events::connect(consumer(hub)).await;
        let connection_id = events.connection_id().await;
        with_timeout(client.join("g")).await.unwrap();
        publish_around_a_removal(hub, &connection_id).await;
        settle(&client).await;
        with_timeout(client.suspend()).await.unwrap();

        let (client, mut events) = Events::connect(consumer(hub)).await;
        settle(&client).await;
        next(&client).await.processed();
        assert_eq!(events.gaps(), ["out of g", "g"]);
        assert_eq!(next(&client).await.text(), Some("3"));
        assert_eq!(events.gaps(), ["out of g", "g"]);
        with_timeout(client.suspend()).await.unwrap();

        let (client, mut events) = Events::connect(consumer(hub)).await;
        assert_eq!(next(&client).await.text(), Some("3"));
        assert_eq!(events.gaps(), [""; 0]);
    });
}

#[test]
fn a_restart_after_the_session_has_ended_has_a_gap_for_all_that_it_reads() {
    run(Setup::Json, async |hub| {
        let (client, mut events) = Events::connect(with_store(hub)).await;
        let connection_id = events.connection_id().await;
        with_timeout(client.join("kept.a")).await.unwrap();
        add(hub, "added", &connection_id).await;
        hub.publish("added", ["1"]).await;
        next(&client).await;
        with_timeout(client.suspend()).await.unwrap();
        hub.end_session(&connection_id).await;

        let (client, mut events) = Events::connect(with_store(hub)).await;
        settle(&client).await;
        assert_eq!(events.gaps(), ["out of added", "kept.a"]);
        with_timeout(client.suspend()).await.unwrap();

        // The gap in the direct messages has waited for a reader, or for a later direct message.
        let (client, mut events) = Events::connect(with_store(hub)).await;
        hub.rest("POST", "users/ann/:send", "2").await;
        settle(&client).await;
        assert_eq!(events.gaps(), ["direct"]);
    });
}

#[test]
fn a_restart_has_a_gap_in_a_group_that_was_left_with_messages_of_a_lost_session() {
    run(Setup::Json, async |hub| {
        let (client, mut events) = Events::connect(consumer(hub)).await;
        let connection_id = events.connection_id().await;
        for group in ["kept.a", "kept.b"] {
            with_timeout(client.join(group)).await.unwrap();
        }
        hub.publish("kept.a", ["1", "2", "3"]).await;
        hub.rest("POST", "users/ann/:send", "0").await;
        next(&client).await.processed();
        settle(&client).await;
        replace_session(hub, &client, &mut events, &connection_id).await;
        hub.publish("kept.a", ["4"]).await;
        with_timeout(client.leave("kept.a")).await.unwrap();
        with_timeout(client.suspend()).await.unwrap();

        let (client, mut events) = Events::connect(consumer(hub)).await;
        with_timeout(client.join("kept.a")).await.unwrap();
        hub.publish("kept.a", ["5", "end"]).await;
        assert_eq!(texts_until_end(&client).await, ["4", "5"]);
        let mut gaps = events.gaps();
        gaps.sort();
        // A gap is repeated if it comes while a message is unread.
        gaps.dedup();
        assert_eq!(gaps, ["direct", "kept.a"]);
    });
}

#[test]
fn a_restart_has_a_gap_in_a_group_that_was_left_with_messages_of_a_session_that_ends_later() {
    run(Setup::Json, async |hub| {
        let (client, mut events) = Events::connect(consumer(hub)).await;
        with_timeout(client.join("g")).await.unwrap();
        hub.publish("g", ["unprocessed"]).await;
        with_timeout(client.leave("g")).await.unwrap();
        with_timeout(client.suspend()).await.unwrap();
        hub.end_session(&events.connection_id().await).await;

        let (client, mut events) = Events::connect(consumer(hub)).await;
        with_timeout(client.join("g")).await.unwrap();
        assert_eq!(events.gaps(), ["out of g", "direct", "g"]);
    });
}

#[test]
fn a_reader_with_a_store_gets_the_message_again_at_which_it_was_killed() {
    run(Setup::Json, async |hub| {
        let mut reader = hub.spawn("reader 2");
        reader.wait_for("ready").await;
        hub.publish("g", ["1", "2"]).await;
        reader.wait_for("2").await;
        // Give a client that acknowledges too early the time to do so. A correct one passes at any speed.
        tokio::time::sleep(Duration::from_millis(200)).await;
        reader.kill().await;

        hub.publish("g", ["3", "end"]).await;
        let mut reader = hub.spawn("reader");
        for line in ["ready", "perhaps again 2", "3", "end"] {
            assert_eq!(reader.line().await, line);
        }
        reader.succeeds().await;

        hub.publish("g", ["4"]).await;
        let mut reader = hub.spawn("reader");
        assert_eq!([reader.line().await, reader.line().await], ["ready", "4"]);
    });
}

#[test]
fn a_reader_with_a_store_gets_the_message_again_at_which_it_has_suspended_its_client() {
    run(Setup::Json, async |hub| {
        let (client, _events) = Events::connect(with_store(hub)).await;
        with_timeout(client.join("g")).await.unwrap();
        hub.publish("g", ["1", "2", "3"]).await;
        settle(&client).await;
        next(&client).await;
        next(&client).await;
        with_timeout(client.suspend()).await.unwrap();

        let (client, _events) = Events::connect(with_store(hub)).await;
        for (text, is_repeat) in [("2", true), ("3", false)] {
            let message = next(&client).await;
            assert_eq!(message.text(), Some(text));
            assert_eq!(message.is_possible_repeat(), is_repeat);
        }
    });
}

#[test]
fn a_leave_takes_effect_if_the_server_has_removed_the_session_and_added_it_again() {
    run(Setup::Json, async |hub| {
        let (client, mut events) = Events::connect(hub.builder()).await;
        let connection_id = events.connection_id().await;
        with_timeout(client.join("g")).await.unwrap();
        with_timeout(client.join("second")).await.unwrap();
        remove(hub, "g", &connection_id).await;
        add(hub, "g", &connection_id).await;
        settle(&client).await;
        with_timeout(client.leave("g")).await.unwrap();

        hub.publish("g", ["unwanted"]).await;
        hub.publish("second", ["wanted"]).await;
        assert_eq!(next(&client).await.group(), Some("second"));
    });
}

#[test]
fn the_client_asks_to_leave_no_group_that_the_session_is_out_of() {
    run(Setup::Json, async |hub| {
        let token = Arc::new(Mutex::new(Token::user("ann")));
        let current = Arc::clone(&token);
        let leave_count = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&leave_count);
        let count_leaves = move |direction, frame: &[u8]| {
            let is_leave = String::from_utf8_lossy(frame).contains("leaveGroup");
            if direction == Direction::Sent && is_leave {
                counter.fetch_add(1, Ordering::Relaxed);
            }
        };
        let builder = hub.builder_with(move || current.lock().clone());
        let (client, mut events) = Events::connect(builder.on_frame(count_leaves)).await;
        with_timeout(client.join("g")).await.unwrap();
        let presence = with_timeout(client.watch("room")).await.unwrap();
        // A watch starts with a leave.
        leave_count.store(0, Ordering::Relaxed);
        *token.lock() = Token::bare().named("ann");
        hub.end_session(&events.connection_id().await).await;
        while events.gap().await.0 != "room!presence" {}

        drop(presence);
        with_timeout(client.leave("g")).await.unwrap();
        // The refusal follows any earlier request.
        with_timeout(client.join("g")).await.unwrap_err();
        assert_eq!(leave_count.load(Ordering::Relaxed), 0);
    });
}

#[test]
fn the_command_listen_reports_each_gap() {
    run(Setup::Json, async |hub| {
        let url = Token::user("bob").client_url(hub.site.address(), HUB);
        let mut listener = Command::new(BINARY)
            .args(["listen", "g", "--count", "1", "--connect", &url])
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let mut notices = BufReader::new(listener.stderr.take().unwrap()).lines();
        let mut next_notice = async || with_timeout(notices.next_line()).await.unwrap().unwrap();
        assert!(next_notice().await.starts_with("listening to g in the hub"));

        hub.rest("DELETE", "users/bob/groups/g", "").await;
        hub.rest("PUT", "users/bob/groups/g", "").await;
        hub.publish("g", ["back"]).await;
        assert_eq!(
            next_notice().await,
            "no longer in g: Forbidden: the server has removed the session from the group"
        );
        assert_eq!(next_notice().await, "messages of g may be missing");
    });
}

#[test]
fn a_return_follows_the_repeat_of_its_removal_for_a_slow_reader() {
    run(Setup::Json, async |hub| {
        let (client, mut events) = Events::connect(with_store(hub)).await;
        let connection_id = events.connection_id().await;
        for group in ["g", "busy"] {
            with_timeout(client.join(group)).await.unwrap();
            hub.publish(group, ["1"]).await;
        }
        remove(hub, "g", &connection_id).await;
        settle(&client).await;
        next(&client).await;
        next(&client).await;
        add(hub, "g", &connection_id).await;
        hub.publish("g", ["2"]).await;
        settle(&client).await;
        next(&client).await;
        assert_eq!(events.gaps(), ["out of g", "g", "out of g", "g"]);
    });
}

#[test]
fn after_a_close_the_gaps_that_the_client_cannot_remember_come_at_once() {
    run(Setup::Json, async |hub| {
        let client = with_timeout(with_store(hub).connect()).await.unwrap();
        let names = Vec::from_iter((0..1002).map(|number| format!("g{number:04}")));
        let joins = names.iter().map(|name| client.join(name));
        with_timeout(futures_util::future::try_join_all(joins))
            .await
            .unwrap();
        with_timeout(client.close()).await.unwrap();

        let (client, mut events) = Events::connect(with_store(hub)).await;
        settle(&client).await;
        assert_eq!(events.gaps(), ["g1000", "g1001"]);
    });
}
