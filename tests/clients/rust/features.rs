//! Data types, message ids, history, presence, streams, invocations and transactions.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use oncewire_client::wire::{Encoding, FrameKind, PayloadKind, decode_upstream};
use oncewire_client::{Acknowledge, Client, Content, Error, ErrorName, Event, FileStore, Presence};
use oncewire_proxy::{Action, Direction};
use serde_json::{Value, json};

use super::support::{Events, Hub, Setup, numbers, run, texts_until_end};
use crate::support::{Token, with_timeout};

scenarios!(
    content_arrives_unchanged_and_an_id_is_published_once,
    bad_requests_get_typed_errors_and_keep_the_session,
    the_next_process_reports_an_invalid_request_in_its_store,
    a_new_session_continues_from_history,
    a_rejoin_of_a_group_in_the_token_fills_the_gap,
    a_rejoin_after_a_restart_repeats_nothing,
    a_restart_reports_the_unprocessed_messages_of_a_lost_session,
    presence_survives_a_restart_of_the_watcher,
    a_stream_survives_cuts_at_each_step,
    an_invocation_is_executed_once_across_a_cut,
    a_transaction_waits_for_earlier_messages,
    a_second_transaction_for_an_input_is_a_duplicate,
);

async fn content_arrives_unchanged_and_an_id_is_published_once(hub: &mut Hub) {
    let client = hub.bystander(&["g"]).await;
    let contents = [
        Content::text("grüß").id("m-1").metadata("key", "value"),
        Content::text("not echoed").no_echo(),
        Content::json(&json!({"a": [1]})).unwrap(),
        vec![0, 255].into(),
    ];
    for content in contents {
        assert!(
            !with_timeout(client.publish("g", content))
                .await
                .unwrap()
                .is_duplicate
        );
    }
    let messages: Vec<_> =
        with_timeout(client.messages().take(3).map(Result::unwrap).collect()).await;
    let text = &messages[0];
    assert_eq!(
        (text.text(), text.id(), text.group()),
        (Some("grüß"), Some("m-1"), Some("g"))
    );
    assert_eq!(text.user_id(), Some("ann"));
    assert_eq!(text.metadata().get_ignoring_case("key"), Some("value"));
    assert_eq!(messages[1].json::<Value>().unwrap(), json!({"a": [1]}));
    assert_eq!(
        (messages[2].payload().kind, &messages[2].payload().bytes[..]),
        (PayloadKind::Binary, &[0, 255][..])
    );

    let other = with_timeout(hub.builder().connect()).await.unwrap();
    let repeat = Content::text("grüß").id("m-1").metadata("key", "value");
    assert!(
        with_timeout(other.publish("g", repeat))
            .await
            .unwrap()
            .is_duplicate
    );
    let conflict = with_timeout(other.publish("g", Content::text("other").id("m-1"))).await;
    assert_eq!(
        conflict.unwrap_err().name(),
        Some(ErrorName::PayloadMismatch)
    );
    let forwarded = Content::text("grüß")
        .metadata("Oncewire-Message-Id", "m-1")
        .id("m-2");
    assert!(
        !with_timeout(other.publish("g", forwarded))
            .await
            .unwrap()
            .is_duplicate
    );
}

async fn bad_requests_get_typed_errors_and_keep_the_session(hub: &mut Hub) {
    let builder = hub
        .builder_for(&Token::bare().role("webpubsub.sendToGroup.g"))
        .stop_on_session_loss();
    let (client, mut events) = Events::connect(builder).await;
    for (group, content) in [
        (" ", Content::text("blank group")),
        ("g", Content::text("x").metadata("a b", "")),
        ("g", Content::text("x").id("")),
    ] {
        assert!(matches!(
            client.publish(group, content).await,
            Err(Error::Invalid(_))
        ));
    }
    for (content, property) in [
        (Content::text("x").ttl_seconds(301), "ttl"),
        (Value::Null.into(), "data"),
    ] {
        let error = with_timeout(client.publish("g", content))
            .await
            .unwrap_err();
        assert_eq!(error.name(), Some(ErrorName::BadRequest), "{error}");
        assert!(error.to_string().contains(property), "{error}");
    }
    let without_ack = client.invoke("echo", Value::Null).await;
    assert!(
        matches!(without_ack, Err(Error::Invalid(_))),
        "{without_ack:?}"
    );
    let with_state = client
        .invoke("event", Content::text("x").state("lost"))
        .await;
    assert!(
        matches!(with_state, Err(Error::Invalid(_))),
        "{with_state:?}"
    );
    let too_large = client.publish("g", "x".repeat(1 << 20)).await;
    let Err(Error::TooLarge { bytes, limit }) = too_large else {
        panic!("{too_large:?}")
    };
    with_timeout(client.publish("g", "x".repeat((1 << 20) - (bytes - limit))))
        .await
        .unwrap();
    assert_eq!(
        with_timeout(client.join("g")).await.unwrap_err().name(),
        Some(ErrorName::Forbidden)
    );
    let Err(error) = with_timeout(client.watch("room")).await else {
        panic!("watched without the role")
    };
    assert!(error.to_string().contains("permission to watch"), "{error}");
    assert_eq!(
        with_timeout(client.open_stream("h"))
            .await
            .unwrap_err()
            .name(),
        Some(ErrorName::Forbidden)
    );
    assert_eq!(
        with_timeout(client.invoke("unknown", ""))
            .await
            .unwrap_err()
            .name(),
        Some(ErrorName::BadRequest)
    );
    assert_eq!(
        with_timeout(client.transaction().commit())
            .await
            .unwrap_err()
            .name(),
        Some(ErrorName::BadRequest)
    );

    let connection_id = events.connection_id().await;
    drop(client.try_publish("forbidden", "nobody waits").unwrap());
    events.wait_for(|event| matches!(event, Event::Failed { error, .. } if error.name() == Some(ErrorName::Forbidden))).await;
    hub.end_session(&connection_id).await;
    assert!(matches!(
        with_timeout(client.next_message()).await,
        Err(Error::SessionLost(_))
    ));
    assert!(matches!(
        client.publish("g", "late").await,
        Err(Error::SessionLost(_))
    ));
}

async fn the_next_process_reports_an_invalid_request_in_its_store(hub: &mut Hub) {
    let observer = hub.bystander(&["g"]).await;
    let (client, _events) = connect_with_store(hub).await;
    hub.stall(Direction::ClientToServer);
    for content in [
        "before".into(),
        Content::text("x").ttl_seconds(301),
        "end".into(),
    ] {
        client.try_publish("g", content).unwrap();
    }
    with_timeout(client.suspend()).await.unwrap();
    hub.cut().await;

    let (client, mut events) = connect_with_store(hub).await;
    assert!(client.is_resumed());
    let failure = events.find(|event| match event {
        Event::Failed { error, .. } => error.name(),
        _ => None,
    });
    assert_eq!(failure.await, ErrorName::BadRequest);
    assert_eq!(texts_until_end(&observer).await, ["before"]);
}

#[test]
fn connecting_fails_with_the_reason_and_without_the_token() {
    run(Setup::Json, async |hub| {
        let error = with_timeout(hub.builder_for(&Token::bare().key("another key")).connect())
            .await
            .unwrap_err();
        assert!(error.to_string().starts_with("401 Unauthorized"), "{error}");
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let quoting_url = format!(
            "ws://{}/?access_token=secret",
            listener.local_addr().unwrap()
        );
        let quote = |uri: axum::http::Uri| async move {
            (axum::http::StatusCode::NOT_FOUND, uri.to_string())
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(quote)).into_future());
        for url in [
            "http://127.0.0.1/?access_token=secret",
            "ws://127.0.0.1:1/?access_token=secret",
            "secret",
            &quoting_url,
        ] {
            let error = with_timeout(Client::builder(url).connect())
                .await
                .unwrap_err();
            assert!(
                matches!(error, Error::Connect(_))
                    && !format!("{error} {error:?}").contains("secret")
            );
        }
    });
}

#[test]
fn a_running_client_asks_for_another_token_after_a_401() {
    run(Setup::Json, async |hub| {
        let tokens = [
            Token::bare(),
            Token::bare().key("another key"),
            Token::bare(),
        ];
        let calls = AtomicUsize::new(0);
        let builder =
            hub.builder_with(move || tokens[calls.fetch_add(1, Ordering::Relaxed)].clone());
        let (_client, mut events) = Events::connect(builder).await;
        hub.end_session(&events.connection_id().await).await;
        events
            .wait_for(|event| matches!(event, Event::ConnectFailed(_)))
            .await;
        events.connection_id().await;
    });
}

async fn a_new_session_continues_from_history(hub: &mut Hub) {
    hub.publish("kept.a", numbers(0..5)).await;
    let (client, mut events) = Events::connect(hub.builder()).await;
    let refusal = with_timeout(client.join_with_rewind("kept.a", "0123456789abcdef.1")).await;
    assert!(matches!(
        refusal,
        Err(Error::Refused {
            name: ErrorName::Compacted,
            position: Some(_),
            ..
        })
    ));
    let rewind = with_timeout(client.join_with_rewind("kept.a", "2"))
        .await
        .unwrap()
        .rewind
        .unwrap();
    assert_eq!((rewind.rewound, rewind.is_complete), (2, true));
    let position = with_timeout(client.next_message())
        .await
        .unwrap()
        .position()
        .unwrap()
        .to_owned();
    // These share a revision, and the application has not read them when the session ends.
    with_timeout(
        client
            .transaction()
            .publish("kept.a", "5")
            .publish("kept.a", "6")
            .commit(),
    )
    .await
    .unwrap();

    hub.set_refusing(true);
    hub.end_session(&events.connection_id().await).await;
    hub.publish("kept.a", ["7", "end"]).await;
    hub.cut().await;
    assert_eq!(texts_until_end(&client).await, numbers(4..8));
    events.assert_no_gap();

    let other = hub.bystander(&[]).await;
    with_timeout(other.join_with_rewind("kept.a", &position))
        .await
        .unwrap();
    assert_eq!(texts_until_end(&other).await, numbers(4..8));

    hub.set_refusing(true);
    hub.site.wipe().await;
    hub.publish("kept.a", ["before the rejoin"]).await;
    hub.cut().await;
    assert_eq!(events.gap().await, ("kept.a".into(), None));
    hub.publish("kept.a", ["after the rejoin", "end"]).await;
    assert_eq!(
        texts_until_end(&client).await,
        ["before the rejoin", "after the rejoin"]
    );
}

/// Ends the session, and publishes the text `gap` before the client can open another.
async fn end_session_with_gap(hub: &Hub, events: &mut Events) {
    hub.set_refusing(true);
    hub.end_session(&events.connection_id().await).await;
    hub.publish("kept.a", ["gap"]).await;
    hub.cut().await;
}

async fn a_rejoin_of_a_group_in_the_token_fills_the_gap(hub: &mut Hub) {
    let (client, mut events) =
        Events::connect(hub.builder_for(&Token::user("ann").group("kept.a"))).await;
    with_timeout(client.join("kept.a")).await.unwrap();
    end_session_with_gap(hub, &mut events).await;
    hub.publish("kept.a", ["end"]).await;
    assert_eq!(texts_until_end(&client).await, ["gap"]);
    events.assert_no_gap();
}

async fn connect_with_store(hub: &Hub) -> (Client, Events) {
    let store = FileStore::open(hub.site.path("store")).unwrap();
    Events::connect(
        hub.builder()
            .store(store)
            .acknowledge(Acknowledge::Processed),
    )
    .await
}

async fn a_rejoin_after_a_restart_repeats_nothing(hub: &mut Hub) {
    let (client, mut events) = connect_with_store(hub).await;
    with_timeout(client.join("kept.a")).await.unwrap();
    hub.publish("kept.a", ["committed to the application's database"])
        .await;
    drop(with_timeout(client.next_message()).await.unwrap());
    with_timeout(client.suspend()).await.unwrap();
    end_session_with_gap(hub, &mut events).await;

    let (client, mut events) = connect_with_store(hub).await;
    assert_eq!(events.gap().await, ("kept.a".into(), None));
    hub.publish("kept.a", ["new", "end"]).await;
    assert_eq!(texts_until_end(&client).await, ["new"]);
}

async fn a_restart_reports_the_unprocessed_messages_of_a_lost_session(hub: &mut Hub) {
    let (client, mut events) = connect_with_store(hub).await;
    with_timeout(client.join("kept.a")).await.unwrap();
    hub.publish("kept.a", ["unprocessed"]).await;
    drop(with_timeout(client.next_message()).await.unwrap());
    end_session_with_gap(hub, &mut events).await;
    events.connection_id().await;
    // Its ack follows that of the rejoin.
    with_timeout(client.publish("other", "")).await.unwrap();
    events.assert_no_gap();
    with_timeout(client.suspend()).await.unwrap();

    let (client, mut events) = connect_with_store(hub).await;
    assert_eq!(events.gap().await, ("kept.a".into(), None));
    hub.publish("kept.a", ["end"]).await;
    assert_eq!(texts_until_end(&client).await, ["gap"]);
}

async fn wait_for_members(presence: &mut Presence, count: usize) {
    while presence
        .members()
        .is_none_or(|members| members.len() != count)
    {
        with_timeout(presence.changed()).await.unwrap();
    }
}

async fn presence_survives_a_restart_of_the_watcher(hub: &mut Hub) {
    let connect = async || {
        with_timeout(
            hub.builder()
                .store(FileStore::open(hub.site.path("store")).unwrap())
                .connect(),
        )
        .await
    };
    let first = hub.bystander(&["room"]).await;
    let client = connect().await.unwrap();
    let mut presence = with_timeout(client.watch("room")).await.unwrap();
    wait_for_members(&mut presence, 1).await;
    assert_eq!(
        presence.members().unwrap()[0].user_id.as_deref(),
        Some("ann")
    );
    assert!(matches!(client.watch("room").await, Err(Error::Invalid(_))));
    let without_rule = with_timeout(client.watch("hall")).await.err();
    assert_eq!(without_rule.unwrap().name(), Some(ErrorName::BadRequest));
    with_timeout(client.suspend()).await.unwrap();

    let _second = hub.bystander(&["room"]).await;
    let client = connect().await.unwrap();
    let mut presence = with_timeout(client.watch("room")).await.unwrap();
    wait_for_members(&mut presence, 2).await;
    with_timeout(first.leave("room")).await.unwrap();
    wait_for_members(&mut presence, 1).await;
    with_timeout(client.join("g")).await.unwrap();
    with_timeout(client.publish("g", "end")).await.unwrap();
    assert_eq!(
        texts_until_end(&client).await,
        [""; 0],
        "presence messages are not for the application"
    );
}

async fn a_stream_survives_cuts_at_each_step(hub: &mut Hub) {
    let reader = hub.bystander(&["g"]).await;
    let next_part = async || {
        let message = with_timeout(reader.next_message()).await.unwrap();
        let part = message.stream().unwrap();
        let error = part.error.as_ref().map(|error| error.message.clone());
        (
            part.number,
            error.unwrap_or_else(|| message.text().unwrap().to_owned()),
            part.is_end,
        )
    };
    let client = with_timeout(hub.builder().connect()).await.unwrap();
    hub.stall(Direction::ClientToServer);
    let (stream, ()) =
        with_timeout(async { tokio::join!(client.open_stream("g"), hub.cut()) }).await;
    let mut stream = stream.unwrap();
    // The first part is stored and its ack is lost. The second is lost itself.
    hub.stall(Direction::ServerToClient);
    stream.write("a").await.unwrap();
    assert_eq!(next_part().await, (1, "a".into(), false));
    hub.stall(Direction::ClientToServer);
    stream.write("b").await.unwrap();
    hub.cut().await;
    assert_eq!(next_part().await, (2, "b".into(), false));
    with_timeout(client.flush()).await.unwrap();
    hub.stall(Direction::ServerToClient);
    let lose_the_confirmation = async {
        assert_eq!(next_part().await, (3, String::new(), true));
        hub.cut().await;
    };
    with_timeout(async { tokio::join!(stream.end(), lose_the_confirmation) })
        .await
        .0
        .unwrap();

    with_timeout(
        with_timeout(client.open_stream("g"))
            .await
            .unwrap()
            .abort("no answer"),
    )
    .await
    .unwrap();
    assert_eq!(next_part().await, (1, "no answer".into(), true));
    drop(with_timeout(client.open_stream("g")).await.unwrap());
    assert_eq!(
        next_part().await,
        (1, "The writer was dropped.".into(), true)
    );

    let options =
        oncewire_client::StreamOptions::new(oncewire_client::wire::GroupName::new("g").unwrap());
    let open = || with_timeout(client.open_stream_as("mine", options.clone()));
    let stream = open().await.unwrap();
    assert_eq!(stream.id(), "mine");
    let error = open().await.unwrap_err();
    assert!(error.to_string().contains("is open"), "{error}");
    with_timeout(stream.end()).await.unwrap();
    assert_eq!(next_part().await, (1, String::new(), true));
}

async fn wait_for_calls(hub: &Hub, count: usize) {
    with_timeout(async {
        while hub.handler.calls.load(Ordering::Relaxed) < count {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

async fn an_invocation_is_executed_once_across_a_cut(hub: &mut Hub) {
    let client = with_timeout(hub.builder().max_outstanding(1).connect())
        .await
        .unwrap();
    let call = || client.invoke("echo", Content::text("tea").id("cart-7"));
    let first = with_timeout(call()).await.unwrap();
    assert_eq!(
        (
            &first.payload.as_ref().unwrap().bytes[..],
            first.is_duplicate
        ),
        (&b"tea #1"[..], false)
    );
    hub.stall(Direction::ServerToClient);
    let second = with_timeout(async { tokio::join!(call(), hub.cut()) })
        .await
        .0
        .unwrap();
    assert_eq!((second.payload, second.is_duplicate), (first.payload, true));

    // A call whose future is dropped gives its capacity back.
    tokio::select! {
        response = client.invoke("held", "") => panic!("{response:?}"),
        () = wait_for_calls(hub, 2) => {}
    }
    with_timeout(client.send_event("echo", "event"))
        .await
        .unwrap();
    assert_eq!(
        with_timeout(client.next_message()).await.unwrap().text(),
        Some("event #3")
    );
}

async fn a_transaction_waits_for_earlier_messages(hub: &mut Hub) {
    let observer = hub.bystander(&["out"]).await;
    let (client, mut events) =
        Events::connect(hub.builder().acknowledge(Acknowledge::Processed)).await;
    with_timeout(client.join("in")).await.unwrap();
    hub.publish("in", numbers(0..3)).await;
    let inputs: Vec<_> =
        with_timeout(client.messages().take(3).map(Result::unwrap).collect()).await;
    let commit = |group, index: usize| {
        client
            .transaction()
            .publish(group, index.to_string())
            .processed(&inputs[index])
            .commit()
    };
    let mut second = Box::pin(commit("out", 1));
    assert!((&mut second).now_or_never().is_none());
    let companion_group = "room!presence";
    assert_eq!(
        with_timeout(commit(companion_group, 0))
            .await
            .unwrap_err()
            .name(),
        Some(ErrorName::Forbidden)
    );
    assert!((&mut second).now_or_never().is_none());
    with_timeout(commit("out", 0)).await.unwrap();
    with_timeout(second).await.unwrap();
    assert!(matches!(commit("out", 1).await, Err(Error::Invalid(_))));

    hub.end_session(&events.connection_id().await).await;
    hub.inject(Action::CutRst);
    events.connection_id().await;
    // The input won't come again, so its output must not be lost with the session.
    with_timeout(commit("out", 2)).await.unwrap();
    hub.publish("out", ["end"]).await;
    assert_eq!(texts_until_end(&observer).await, numbers(0..3));
}

/// The first stands in for the transaction of a crashed process, which was still in flight when the input was
/// delivered again.
async fn a_second_transaction_for_an_input_is_a_duplicate(hub: &mut Hub) {
    let client = with_timeout(hub.builder().acknowledge(Acknowledge::Processed).connect())
        .await
        .unwrap();
    with_timeout(client.join("g")).await.unwrap();
    with_timeout(client.publish("g", "input")).await.unwrap();
    let input = with_timeout(client.next_message()).await.unwrap();
    let sequence_id = input.watermark().sequence_id;
    let first = json!({"type": "transaction", "ackId": (1 << 52) + sequence_id, "sequenceId": sequence_id,
        "messages": [{"group": "g", "dataType": "text", "data": "first"}]});
    let first =
        decode_upstream(Encoding::Json, FrameKind::Text, &first.to_string().into()).unwrap();
    with_timeout(client.try_request(first).unwrap())
        .await
        .unwrap();
    let second = client
        .transaction()
        .publish("g", "second")
        .processed(&input);
    assert!(with_timeout(second.commit()).await.unwrap().is_duplicate);
    with_timeout(client.publish("g", "end")).await.unwrap();
    assert_eq!(texts_until_end(&client).await, ["first"]);
}

#[test]
fn a_latest_value_replaces_an_unread_one_and_a_transaction_refuses_it() {
    for setup in [Setup::Json, Setup::Protobuf] {
        run(setup, async |hub| {
            let reader = hub.site.reliable(&Token::user("bob").groups(&["g"])).await;
            let identity = reader.identity();
            drop(reader);
            let client = hub.bystander(&[]).await;
            let value = |text: &str| Content::text(text).latest();
            for content in [value("1"), Content::text("chat"), value("2")] {
                with_timeout(client.publish("g", content)).await.unwrap();
            }
            let mut reader = hub.site.resume(&identity).await;
            assert_eq!(reader.read().await["data"], "chat");
            assert_eq!(reader.read().await["data"], "2");

            let transaction = client.transaction().publish("g", value("3"));
            let outcome = with_timeout(transaction.commit()).await;
            assert!(matches!(outcome, Err(Error::Invalid(_))), "{outcome:?}");
        });
    }
}

#[test]
fn a_publish_that_is_resent_after_its_time_to_live_is_expired_unless_it_was_stored() {
    run(Setup::Json, async |hub| {
        let reader = hub.bystander(&["g"]).await;
        let (client, _events) = Events::connect(hub.builder()).await;
        let publish = |text, seconds| client.enqueue("g", Content::text(text).ttl_seconds(seconds));
        hub.stall(Direction::ServerToClient);
        let stored = publish("stored", 3).await.unwrap();
        with_timeout(reader.next_message()).await.unwrap();
        hub.stall(Direction::ClientToServer);
        let late = publish("late", 1).await.unwrap();
        let in_time = publish("end", 300).await.unwrap();
        tokio::time::sleep(Duration::from_secs(3)).await;
        hub.cut().await;

        assert!(with_timeout(stored).await.unwrap().is_duplicate);
        let error = with_timeout(late).await.unwrap_err();
        assert_eq!(error.name(), Some(ErrorName::Expired));
        with_timeout(in_time).await.unwrap();
        assert_eq!(texts_until_end(&reader).await, [""; 0]);
    });
}
