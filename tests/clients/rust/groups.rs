//! After a lost session, each group continues exactly at its place, or reports a gap.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use oncewire_client::wire::{GroupName, Metadata};
use oncewire_client::{
    Acknowledge, Builder, Client, Content, Error, ErrorName, Event, FileStore, Message, Request,
};
use oncewire_proxy::Direction;
use parking_lot::Mutex;
use serde_json::json;

use super::support::{Events, Hub, Setup, numbers, run, run_with, texts_until_end};
use crate::support::{HUB, LogCapture, Token, now_unix_seconds, wait_until, with_timeout};

scenarios!(
    a_transaction_of_equal_messages_continues_where_it_was_cut,
    a_position_inside_a_transaction_brings_the_rest_of_it,
    a_stream_continues_where_it_was_cut,
    a_last_message_that_has_aged_out_is_no_gap,
    a_missed_message_that_has_aged_out_is_a_gap,
    the_groups_of_a_token_continue_without_a_role,
    a_rejoin_whose_ack_is_lost_repeats_nothing,
);

async fn next(client: &Client) -> Message {
    with_timeout(client.next_message()).await.unwrap()
}

/// Asks for a message, without waiting for one.
fn start_reading(client: &Client) {
    assert!(client.next_message().now_or_never().is_none());
}

/// Ends the client's session. It can open another after `Hub::cut`.
async fn end_session(hub: &Hub, events: &mut Events) {
    hub.set_refusing(true);
    hub.end_session(&events.connection_id().await).await;
}

async fn publish_six_equal_messages(hub: &Hub) {
    let writer = hub.bystander(&[]).await;
    let mut transaction = writer.transaction();
    for _ in 0..6 {
        transaction = transaction.publish("kept.a", "same");
    }
    with_timeout(transaction.commit()).await.unwrap();
}

async fn a_transaction_of_equal_messages_continues_where_it_was_cut(hub: &mut Hub) {
    // Each message counts as a little more than 1 KiB, so the client ignores the third and all later ones.
    let (client, mut events) = Events::connect(hub.builder().backlog_bytes_max(2048)).await;
    with_timeout(client.join("kept.a")).await.unwrap();
    publish_six_equal_messages(hub).await;
    // Its ack follows the six messages.
    with_timeout(client.publish("other", "")).await.unwrap();
    end_session(hub, &mut events).await;
    events
        .wait_for(|event| matches!(event, Event::Disconnected { .. }))
        .await;
    hub.cut().await;

    for part in 0..6 {
        let message = next(&client).await;
        let end = format!(".{}.{part}", message.revision().unwrap());
        assert!(message.position().unwrap().ends_with(&end), "{message:?}");
    }
    hub.publish("kept.a", ["end"]).await;
    assert_eq!(texts_until_end(&client).await, [""; 0]);
    events.assert_no_gap();
}

async fn a_position_inside_a_transaction_brings_the_rest_of_it(hub: &mut Hub) {
    let reader = hub.bystander(&["kept.a"]).await;
    publish_six_equal_messages(hub).await;
    next(&reader).await;
    let second = next(&reader).await;

    let other = hub.bystander(&[]).await;
    let join = other.join_with_rewind("kept.a", second.position().unwrap());
    with_timeout(join).await.unwrap();
    hub.publish("kept.a", ["end"]).await;
    assert_eq!(texts_until_end(&other).await, ["same"; 4]);
}

async fn a_stream_continues_where_it_was_cut(hub: &mut Hub) {
    let token = Token::user("ann").group("kept.a");
    let (client, mut events) = Events::connect(hub.builder_for(&token)).await;
    let writer = hub.bystander(&[]).await;
    let mut stream = with_timeout(writer.open_stream("kept.a")).await.unwrap();
    // A rewind from the stream's start would join three of these parts into one message.
    let text = "x".repeat(300_000);
    for _ in 0..5 {
        with_timeout(stream.write(text.clone())).await.unwrap();
        next(&client).await;
    }
    // The second round continues after a joined message.
    for number in [6, 8] {
        end_session(hub, &mut events).await;
        with_timeout(stream.write("mis")).await.unwrap();
        with_timeout(stream.write("sed")).await.unwrap();
        with_timeout(writer.flush()).await.unwrap();
        hub.cut().await;

        let message = next(&client).await;
        assert_eq!(message.stream().unwrap().number, number);
        assert_eq!(message.text(), Some("missed"));
    }
    with_timeout(stream.end()).await.unwrap();
    assert!(next(&client).await.stream().unwrap().is_end);
    events.assert_no_gap();
}

async fn a_last_message_that_has_aged_out_is_no_gap(hub: &mut Hub) {
    let (client, mut events) = Events::connect(hub.builder()).await;
    with_timeout(client.join("short")).await.unwrap();
    hub.publish("short", ["last"]).await;
    next(&client).await;
    end_session(hub, &mut events).await;
    hub.publish("short", ["missed", "end"]).await;
    hub.cut().await;
    assert_eq!(texts_until_end(&client).await, ["missed"]);
    events.assert_no_gap();
}

async fn a_missed_message_that_has_aged_out_is_a_gap(hub: &mut Hub) {
    let (client, mut events) = Events::connect(hub.builder()).await;
    with_timeout(client.join("short")).await.unwrap();
    end_session(hub, &mut events).await;
    hub.publish("short", ["lost", "missed", "end"]).await;
    hub.cut().await;
    assert_eq!(events.gap().await, ("short".into(), None));
    assert_eq!(texts_until_end(&client).await, ["missed"]);
}

async fn the_groups_of_a_token_continue_without_a_role(hub: &mut Hub) {
    let token = Token::bare().group("kept.a").group("kept.b").group("plain");
    let (client, mut events) = Events::connect(hub.builder_for(&token)).await;
    end_session(hub, &mut events).await;
    hub.publish("kept.a", ["missed"]).await;
    hub.cut().await;

    assert_eq!(events.gap().await, ("plain".into(), None));
    hub.publish("plain", ["end"]).await;
    assert_eq!(texts_until_end(&client).await, ["missed"]);
    // That gap is repeated if it has found "missed" unread.
    let mut repeats = events.gaps();
    repeats.retain(|gap| gap != "direct");
    assert!(repeats.is_empty() || repeats == ["plain"], "{repeats:?}");
}

async fn a_rejoin_whose_ack_is_lost_repeats_nothing(hub: &mut Hub) {
    let observer = hub.bystander(&["signal"]).await;
    let token = Token::user("ann").group("kept.a");
    let (client, mut events) = Events::connect(hub.builder_for(&token)).await;
    end_session(hub, &mut events).await;
    hub.publish("kept.a", numbers(0..3)).await;
    hub.cut().await;
    // The test shares its thread with the client and the proxies, so the rejoin's ack has yet to pass.
    events.connection_id().await;
    hub.stall(Direction::ServerToClient);
    // This follows the rejoin, which has thus been executed.
    let _signal = client.try_publish("signal", "").unwrap();
    next(&observer).await;
    hub.publish("kept.a", numbers(3..6)).await;
    hub.cut().await;

    hub.publish("kept.a", ["end"]).await;
    assert_eq!(texts_until_end(&client).await, numbers(0..6));
    events.assert_no_gap();
}

#[test]
fn a_hundred_groups_that_missed_more_than_an_outbox_holds_have_gaps_and_keep_the_session() {
    run_with(Setup::Json, "outbox_messages_max = 1000", async |hub| {
        let groups = Vec::from_iter((0..100).map(|number| format!("kept.{number}")));
        let token = groups
            .iter()
            .fold(Token::bare(), |token, group| token.group(group));
        let builder = hub.builder_for(&token).acknowledge(Acknowledge::Processed);
        let (_client, mut events) = Events::connect(builder).await;
        end_session(hub, &mut events).await;
        let writer = hub.bystander(&[]).await;
        for _ in 0..15 {
            let mut transaction = writer.transaction();
            for group in &groups {
                transaction = transaction.publish(group, "missed");
            }
            with_timeout(transaction.commit()).await.unwrap();
        }
        hub.cut().await;

        let connection_id = events.connection_id().await;
        // The groups are continued in the order of their names, and this is the last.
        while events.gap().await != ("kept.99".into(), None) {}
        hub.rest("HEAD", &format!("connections/{connection_id}"), "")
            .await;
    });
}

#[test]
fn a_group_that_the_next_token_does_not_name_has_a_gap_then_and_when_it_is_back() {
    run(Setup::Json, async |hub| {
        let token = Arc::new(Mutex::new(Token::user("ann").group("kept.a")));
        let current = Arc::clone(&token);
        let builder = hub.builder_with(move || current.lock().clone());
        let (client, mut events) = Events::connect(builder).await;
        *token.lock() = Token::user("ann").group("kept.b");
        hub.end_session(&events.connection_id().await).await;

        let forbidden = Some(ErrorName::Forbidden);
        assert_eq!(events.gap().await, ("kept.a".into(), forbidden));
        hub.publish("kept.a", ["not a member"]).await;
        hub.publish("kept.b", ["end"]).await;
        assert_eq!(texts_until_end(&client).await, [""; 0]);

        *token.lock() = Token::user("ann").group("kept.a").group("kept.b");
        hub.rest("POST", "users/ann/:closeConnections", "").await;
        assert_eq!(events.gap().await, ("kept.a".into(), None));
        hub.publish("kept.a", ["back", "end"]).await;
        assert_eq!(texts_until_end(&client).await, ["back"]);
        // It came while the application was handling "end", so it is repeated.
        assert_eq!(events.gap().await, ("kept.a".into(), None));
        events.assert_no_gap();
    });
}

#[test]
fn a_refused_rejoin_is_a_gap_with_its_error() {
    run(Setup::Json, async |hub| {
        let token = Arc::new(Mutex::new(Token::user("ann")));
        let current = Arc::clone(&token);
        let builder = hub.builder_with(move || current.lock().clone());
        let (client, mut events) = Events::connect(builder).await;
        with_timeout(client.join("kept.a")).await.unwrap();
        *token.lock() = Token::bare().named("ann");
        hub.end_session(&events.connection_id().await).await;

        let forbidden = Some(ErrorName::Forbidden);
        assert_eq!(events.gap().await, ("kept.a".into(), forbidden));
    });
}

#[test]
fn without_a_callback_the_gaps_of_a_lost_session_are_one_warning() {
    run(Setup::Json, async |hub| {
        let capture = LogCapture::start();
        let count = |text| capture.log().text().matches(text).count();
        let token = Token::user("ann").group("a").group("b").group("c");
        let client = with_timeout(hub.builder_for(&token).connect())
            .await
            .unwrap();
        start_reading(&client);
        for losses in 1..=2 {
            hub.rest("POST", "users/ann/:closeConnections", "").await;
            wait_until(async || count("Handle Event::Gap") == losses).await;
            // Its ack follows those of the rejoins.
            with_timeout(client.publish("other", "")).await.unwrap();
            assert_eq!(count("Handle Event::Gap"), losses);
        }
    });
}

#[test]
fn a_lost_session_is_a_warning_only_once_the_program_reads() {
    run(Setup::Json, async |hub| {
        let capture = LogCapture::start();
        let count = |text| capture.log().text().matches(text).count();
        let client = with_timeout(hub.builder().connect()).await.unwrap();
        hub.rest("POST", "users/ann/:closeConnections", "").await;
        // Only the next session can execute this.
        with_timeout(client.publish("other", "")).await.unwrap();
        assert_eq!(count("Handle Event::Gap"), 0);

        start_reading(&client);
        wait_until(async || count("Handle Event::Gap") == 1).await;
    });
}

#[test]
fn the_rewind_in_a_url_is_not_repeated_in_the_next_session() {
    run(Setup::Json, async |hub| {
        hub.publish("kept.a", ["early", "end"]).await;
        let token = Token::bare().group("kept.a");
        let url = token.client_url(hub.site.address(), HUB) + "&oncewire_rewind=20";
        let (client, mut events) = Events::connect(Client::builder(url)).await;
        assert_eq!(texts_until_end(&client).await, ["early"]);
        hub.end_session(&events.connection_id().await).await;

        hub.publish("kept.a", ["late", "end"]).await;
        assert_eq!(texts_until_end(&client).await, ["late"]);
        events.assert_no_gap();
    });
}

#[test]
fn a_rejoin_leaves_out_what_the_client_has_published_without_an_echo() {
    run(Setup::Json, async |hub| {
        let (client, mut events) = Events::connect(hub.builder()).await;
        with_timeout(client.join("kept.a")).await.unwrap();
        let own = client.publish("kept.a", Content::text("own").no_echo());
        with_timeout(own).await.unwrap();
        end_session(hub, &mut events).await;
        hub.publish("kept.a", ["other", "end"]).await;
        hub.cut().await;
        assert_eq!(texts_until_end(&client).await, ["other"]);
    });
}

#[test]
fn a_leave_and_a_join_whose_acks_are_lost_in_the_next_session_are_a_gap() {
    run(Setup::Json, async |hub| {
        let observer = hub.bystander(&["signal"]).await;
        for leave_count in [1, 2] {
            let (client, mut events) = Events::connect(hub.builder()).await;
            with_timeout(client.join("kept.a")).await.unwrap();
            end_session(hub, &mut events).await;
            events
                .wait_for(|event| matches!(event, Event::Disconnected { .. }))
                .await;
            let mut calls = Vec::new();
            for _ in 0..leave_count {
                calls.push(client.leave("kept.a").boxed());
            }
            calls.push(client.join("kept.a").boxed());
            let mut calls = try_join_all(calls);
            assert!(futures_util::poll!(&mut calls).is_pending());
            hub.cut().await;
            // The test shares its thread with the client and the proxies, so the acks have yet to pass.
            events.connection_id().await;
            hub.stall(Direction::ServerToClient);
            let _signal = client.try_publish("signal", "").unwrap();
            next(&observer).await;
            // After the resume, this message arrives before the acks.
            hub.publish("kept.a", ["early"]).await;
            hub.cut().await;

            with_timeout(calls).await.unwrap();
            assert_eq!(events.gap().await, ("kept.a".into(), None));
            with_timeout(client.close()).await.unwrap();
        }
    });
}

async fn leave_and_join(client: &Client, group: &str) {
    with_timeout(client.leave(group)).await.unwrap();
    with_timeout(client.join(group)).await.unwrap();
}

#[test]
fn a_leave_and_a_join_are_no_gap_in_the_next_session() {
    run(Setup::Json, async |hub| {
        let (client, mut events) = Events::connect(hub.builder()).await;
        with_timeout(client.join("kept.a")).await.unwrap();
        leave_and_join(&client, "kept.a").await;
        end_session(hub, &mut events).await;
        hub.publish("kept.a", ["missed", "end"]).await;
        hub.cut().await;
        assert_eq!(texts_until_end(&client).await, ["missed"]);
        events.assert_no_gap();
    });
}

#[test]
fn messages_that_a_full_client_has_ignored_before_a_leave_and_a_join_are_a_gap() {
    run(Setup::Json, async |hub| {
        let (client, mut events) = Events::connect(hub.builder().backlog_bytes_max(2048)).await;
        with_timeout(client.join("kept.a")).await.unwrap();
        publish_six_equal_messages(hub).await;
        leave_and_join(&client, "kept.a").await;
        hub.end_session(&events.connection_id().await).await;
        assert_eq!(events.gap().await, ("kept.a".into(), None));
    });
}

#[test]
fn messages_that_a_full_client_has_ignored_before_a_leave_are_a_gap_at_a_later_join() {
    run(Setup::Json, async |hub| {
        let (client, mut events) = Events::connect(hub.builder().backlog_bytes_max(2048)).await;
        with_timeout(client.join("kept.a")).await.unwrap();
        publish_six_equal_messages(hub).await;
        with_timeout(client.leave("kept.a")).await.unwrap();
        hub.end_session(&events.connection_id().await).await;
        events.connection_id().await;
        with_timeout(client.join("kept.a")).await.unwrap();
        assert_eq!(events.gap().await, ("kept.a".into(), None));
    });
}

/// The last acks before close code 4001 can overtake messages.
#[test]
fn a_revocation_is_a_gap_in_a_group_that_was_left_and_joined_since_the_last_message() {
    run(Setup::Json, async |hub| {
        let token = Arc::new(Mutex::new(Token::user("bob")));
        let current = Arc::clone(&token);
        let builder = hub.builder_with(move || current.lock().clone());
        let (client, mut events) = Events::connect(builder).await;
        for group in ["kept.a", "kept.b"] {
            with_timeout(client.join(group)).await.unwrap();
        }
        leave_and_join(&client, "kept.a").await;
        hub.publish("kept.b", ["last"]).await;
        next(&client).await;
        leave_and_join(&client, "kept.b").await;

        *token.lock() = Token::user("bob").claim("iat", json!(now_unix_seconds() + 200));
        hub.rest("POST", "users/bob/:revokeTokens", "").await;
        // The groups are continued in the order of their names, so `kept.a` has no gap.
        assert_eq!(events.gap().await, ("kept.b".into(), None));
    });
}

fn consumer(hub: &Hub, store: &str) -> Builder {
    hub.builder_for(&Token::user("ann").group("kept.named"))
        .store(FileStore::open(hub.site.path(store)).unwrap())
        .acknowledge(Acknowledge::Processed)
}

#[test]
fn a_restart_without_the_session_reports_a_gap_in_the_groups_of_the_token() {
    run(Setup::Json, async |hub| {
        let (client, mut events) = Events::connect(consumer(hub, "store")).await;
        with_timeout(client.suspend()).await.unwrap();
        hub.end_session(&events.connection_id().await).await;
        hub.publish("kept.named", ["missed"]).await;

        let (_client, mut events) = Events::connect(consumer(hub, "store")).await;
        assert_eq!(events.gap().await, ("kept.named".into(), None));
    });
}

/// Returns a consumer in its second session, whose rejoin is stalled. It has missed one message of `kept.named`, and is
/// sent the direct message `1` and then a live message.
async fn consumer_with_a_stalled_rejoin(hub: &Hub, store: &str) -> Client {
    let (client, mut events) = Events::connect(consumer(hub, store)).await;
    end_session(hub, &mut events).await;
    hub.publish("kept.named", ["missed"]).await;
    hub.cut().await;
    // The test shares its thread with the client and the proxies, so the rejoin has yet to pass.
    let connection_id = events.connection_id().await;
    hub.stall(Direction::ClientToServer);
    // While this message is unprocessed, the client acknowledges no later one.
    let path = format!("connections/{connection_id}/:send");
    hub.rest("POST", &path, "1").await;
    hub.publish("kept.named", ["live"]).await;
    client
}

async fn texts_after_a_restart(hub: &Hub, client: Client, store: &str) -> Vec<String> {
    with_timeout(client.suspend()).await.unwrap();
    let (client, _events) = Events::connect(consumer(hub, store)).await;
    with_timeout(client.join("signal")).await.unwrap();
    hub.publish("signal", ["end"]).await;
    texts_until_end(&client).await
}

#[test]
fn a_restart_after_a_leave_still_drops_the_messages_that_came_before_a_rewind() {
    run(Setup::Json, async |hub| {
        for store in ["joined", "left"] {
            let client = consumer_with_a_stalled_rejoin(hub, store).await;
            hub.cut().await;
            let texts = ["1", "missed", "live"];
            for text in texts {
                assert_eq!(next(&client).await.text(), Some(text));
            }
            with_timeout(client.leave("kept.named")).await.unwrap();
            if store == "joined" {
                with_timeout(client.join("kept.named")).await.unwrap();
            }
            assert_eq!(texts_after_a_restart(hub, client, store).await, texts);
        }
    });
}

#[test]
fn a_restart_after_a_leave_still_drops_the_messages_that_came_without_a_rejoin() {
    run(Setup::Json, async |hub| {
        let client = consumer_with_a_stalled_rejoin(hub, "store").await;
        let mut leave = client.leave("kept.named").boxed();
        assert!(futures_util::poll!(&mut leave).is_pending());
        hub.cut().await;
        with_timeout(leave).await.unwrap();
        assert_eq!(texts_after_a_restart(hub, client, "store").await, ["1"]);
    });
}

#[test]
fn the_watermark_of_another_store_is_a_gap_in_each_group() {
    run(Setup::Json, async |hub| {
        let (client, _events) = Events::connect(consumer(hub, "old")).await;
        hub.publish("kept.named", ["processed"]).await;
        let watermark = next(&client).await.watermark().clone();
        with_timeout(client.suspend()).await.unwrap();

        let builder = consumer(hub, "new").watermark(watermark.clone());
        let (client, mut events) = Events::connect(builder).await;
        let lost = events.find(|event| match event {
            Event::SessionLost { connection_id, .. } => Some(connection_id),
            _ => None,
        });
        assert_eq!(lost.await, watermark.connection_id);
        with_timeout(client.join("kept.joined")).await.unwrap();
        assert_eq!(events.gap().await, ("kept.named".into(), None));
        assert_eq!(events.gap().await, ("kept.joined".into(), None));

        // The watermark of an earlier session of the same store proves nothing.
        hub.publish("kept.named", ["processed"]).await;
        let watermark = next(&client).await.watermark().clone();
        with_timeout(client.close()).await.unwrap();
        let builder = consumer(hub, "new")
            .watermark(watermark)
            .stop_on_session_loss();
        with_timeout(builder.connect()).await.unwrap();
    });
}

#[test]
fn a_consumer_that_returns_to_an_earlier_store_repeats_nothing() {
    run(Setup::Json, async |hub| {
        let mut watermark = None;
        for (turn, store) in ["a", "b", "a", "b", "a"].into_iter().enumerate() {
            let builder = || consumer(hub, store).watermark(watermark.clone());
            let (client, mut events) = Events::connect(builder()).await;
            assert!(!client.is_resumed(), "turn {turn}");
            if turn > 0 {
                assert_eq!(events.gap().await, ("kept.named".into(), None));
            }
            let order = turn.to_string();
            hub.publish("kept.named", [order.as_str()]).await;
            with_timeout(client.suspend()).await.unwrap();
            drop(client);

            // The same watermark does not end the session a second time.
            let (client, _events) = Events::connect(builder()).await;
            assert!(client.is_resumed(), "turn {turn}");
            let message = next(&client).await;
            assert_eq!(message.text(), Some(order.as_str()));
            watermark = Some(message.watermark().clone());
            with_timeout(client.suspend()).await.unwrap();
        }
    });
}

#[test]
fn a_client_with_a_watermark_refuses_a_rewind() {
    run(Setup::Json, async |hub| {
        let assert_refusal = |error: Error| {
            let text = format!("{error:?}");
            assert!(text.contains("durable subscription"), "{text}");
            assert!(text.contains("history"), "{text}");
        };
        hub.publish("kept.a", ["early"]).await;
        let (client, _events) = Events::connect(consumer(hub, "store").watermark(None)).await;
        let join = client.join_with_rewind("kept.a", "20");
        assert_refusal(with_timeout(join).await.unwrap_err());
        let raw_join = client.try_request(Request::JoinGroup {
            group: GroupName::new("kept.a").unwrap(),
            ack_id: Some(777),
            rewind: Some("20".into()),
            metadata: Metadata::default(),
        });
        assert_refusal(raw_join.unwrap_err());

        let token = Token::bare().group("kept.a");
        for parameter in ["&oncewire_rewind=20", "&Oncewire_Rewind=20"] {
            let url = token.client_url(hub.site.address(), HUB) + parameter;
            let builder = Client::builder(url).acknowledge(Acknowledge::Processed);
            let connect = builder.watermark(None).connect();
            assert_refusal(with_timeout(connect).await.unwrap_err());
        }

        // A client without a watermark leaves such a join in its store. It was accepted then, so it is sent.
        let (client, _events) = Events::connect(consumer(hub, "pending")).await;
        hub.stall(Direction::ClientToServer);
        let mut join = Box::pin(client.join_with_rewind("kept.a", "20"));
        assert!(futures_util::poll!(&mut join).is_pending());
        with_timeout(client.suspend()).await.unwrap();
        drop(join);
        drop(client);
        hub.cut().await;
        let (client, _events) = Events::connect(consumer(hub, "pending").watermark(None)).await;
        let message = with_timeout(client.next_message()).await.unwrap();
        assert_eq!(message.text(), Some("early"));
    });
}
