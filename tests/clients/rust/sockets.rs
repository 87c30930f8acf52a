//! Sockets that die silently, gateways that freeze, sessions that are lost, and limits.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use oncewire_client::{
    Acknowledge, Client, Content, Error, Event, FileStore, OUTSTANDING_BYTES_MAX, PendingAck,
    Request,
};
use oncewire_proxy::{Action, Direction};
use oncewire_soak::send_signal;

use super::support::{Events, Hub, Setup, numbers, texts_until_end};
use crate::support::{scaled_count, with_timeout};

scenarios!(
    an_idle_socket_is_pinged_and_kept,
    observed_frames_show_no_reconnection_token,
    a_zombie_socket_is_replaced_while_publishing,
    a_frozen_gateway_is_left,
    equal_messages_after_a_resume_are_not_taken_for_retries,
    after_a_wipe_exactly_the_unknown_requests_are_listed,
    after_a_wipe_a_restarted_client_lists_its_stored_requests,
    outstanding_requests_and_bytes_are_limited,
    a_full_backlog_neither_blocks_acks_nor_loses_messages,
);

const RESPONSE_TIMEOUT: Duration = Duration::from_millis(700);

async fn enqueue_all(client: &Client, texts: Vec<String>) -> Vec<PendingAck> {
    let mut acks = Vec::new();
    for text in texts {
        acks.push(with_timeout(client.enqueue("g", text)).await.unwrap());
    }
    acks
}

async fn assert_all_succeed(acks: Vec<PendingAck>) {
    for result in with_timeout(join_all(acks)).await {
        result.unwrap();
    }
}

/// A socket begins with a greeting or a pong, so its second frame is the answer to the watchdog's ping.
async fn an_idle_socket_is_pinged_and_kept(hub: &mut Hub) {
    let (frames, mut frames_on_socket) = tokio::sync::watch::channel(0);
    let reset = frames.clone();
    let builder = hub
        .builder()
        .response_timeout(RESPONSE_TIMEOUT)
        .on_frame(move |direction, _| {
            frames.send_modify(|count| {
                *count += u32::from(direction == oncewire_client::Direction::Received)
            });
        });
    let builder = builder.on_event(move |event| {
        if matches!(event, Event::Disconnected { .. }) {
            reset.send_replace(0);
        }
    });
    let _client = with_timeout(builder.connect()).await.unwrap();
    with_timeout(frames_on_socket.wait_for(|count| *count >= 2))
        .await
        .unwrap();
}

async fn observed_frames_show_no_reconnection_token(hub: &mut Hub) {
    let (frames, mut observed) = tokio::sync::mpsc::unbounded_channel();
    let builder = hub
        .builder()
        .protocol(oncewire_client::Protocol::Json)
        .on_frame(move |_, frame| {
            let _ = frames.send(String::from_utf8_lossy(frame).into_owned());
        });
    let _client = with_timeout(builder.connect()).await.unwrap();
    let greeting = with_timeout(observed.recv()).await.unwrap();
    assert!(
        greeting.contains(r#""reconnectionToken":"***""#),
        "{greeting}"
    );
}

async fn a_zombie_socket_is_replaced_while_publishing(hub: &mut Hub) {
    let (client, mut events) =
        Events::connect(hub.builder().response_timeout(RESPONSE_TIMEOUT)).await;
    with_timeout(client.join("g")).await.unwrap();
    let count = scaled_count(300, 1_000);
    let mut acks = enqueue_all(&client, numbers(0..count / 2)).await;
    // The client's socket stays open, and the proxy swallows all that it writes.
    hub.inject(Action::ServerDies);
    acks.extend(
        enqueue_all(
            &client,
            [numbers(count / 2..count), vec!["end".into()]].concat(),
        )
        .await,
    );
    assert_all_succeed(acks).await;
    assert_eq!(texts_until_end(&client).await, numbers(0..count));
    events
        .wait_for(
            |event| matches!(event, Event::Disconnected { reason } if reason.contains("did not respond")),
        )
        .await;
}

async fn a_frozen_gateway_is_left(hub: &mut Hub) {
    let (client, mut events) =
        Events::connect(hub.builder().response_timeout(RESPONSE_TIMEOUT)).await;
    with_timeout(client.join("g")).await.unwrap();
    let mut acks = enqueue_all(&client, numbers(0..50)).await;
    let process_id = hub.current_gateway().process_id().unwrap();
    send_signal("STOP", process_id).unwrap();
    acks.extend(enqueue_all(&client, [numbers(50..90), vec!["end".into()]].concat()).await);
    events
        .wait_for(|event| matches!(event, Event::Disconnected { .. }))
        .await;
    if hub.setup != Setup::Cluster {
        send_signal("CONT", process_id).unwrap();
    }
    assert_all_succeed(acks).await;
    assert_eq!(texts_until_end(&client).await, numbers(0..90));
}

/// The hub has the retry guard on, and no pong tells it that the first ack has arrived.
async fn equal_messages_after_a_resume_are_not_taken_for_retries(hub: &mut Hub) {
    let observer = hub.bystander(&["g"]).await;
    let client = with_timeout(hub.builder().connect()).await.unwrap();
    with_timeout(client.publish("g", "+1")).await.unwrap();
    hub.cut().await;
    assert!(
        !with_timeout(client.publish("g", "+1"))
            .await
            .unwrap()
            .is_duplicate
    );
    with_timeout(client.publish("g", "end")).await.unwrap();
    assert_eq!(texts_until_end(&observer).await, ["+1", "+1"]);
}

async fn unknown_texts(events: &mut Events) -> Vec<String> {
    let unknown = events.find(|event| match event {
        Event::SessionLost { unknown, .. } => Some(unknown),
        _ => None,
    });
    let text = |request| match request {
        Request::SendToGroup { payload, .. } => String::from_utf8(payload.bytes.into()).unwrap(),
        other => panic!("{other:?}"),
    };
    unknown.await.into_iter().map(text).collect()
}

async fn after_a_wipe_exactly_the_unknown_requests_are_listed(hub: &mut Hub) {
    let (client, mut events) =
        Events::connect(hub.builder().response_timeout(Duration::from_secs(600))).await;
    assert_all_succeed(enqueue_all(&client, numbers(0..3)).await).await;
    hub.stall(Direction::ServerToClient);
    let unanswered = enqueue_all(&client, numbers(3..6)).await;
    client.save().await.unwrap();
    hub.set_refusing(true);
    hub.inject(Action::CutRst);
    events
        .wait_for(|event| matches!(event, Event::Disconnected { .. }))
        .await;
    let unsent = enqueue_all(&client, [numbers(6..9), vec!["end".into()]].concat()).await;
    hub.site.wipe().await;
    let observer = hub.bystander(&["g"]).await;
    hub.cut().await;

    assert_eq!(unknown_texts(&mut events).await, numbers(3..6));
    for result in with_timeout(join_all(unanswered)).await {
        assert!(
            matches!(&result, Err(Error::OutcomeUnknown(cause)) if matches!(**cause, Error::SessionLost(_)))
        );
    }
    assert_all_succeed(unsent).await;
    assert_eq!(texts_until_end(&observer).await, numbers(6..9));
}

async fn after_a_wipe_a_restarted_client_lists_its_stored_requests(hub: &mut Hub) {
    let builder = |hub: &Hub| {
        hub.builder()
            .store(FileStore::open(hub.site.path("store")).unwrap())
    };
    let client = with_timeout(builder(hub).connect()).await.unwrap();
    with_timeout(client.join("g")).await.unwrap();
    assert_all_succeed(enqueue_all(&client, numbers(0..3)).await).await;
    let old_watermark = with_timeout(client.next_message())
        .await
        .unwrap()
        .watermark()
        .clone();
    hub.stall(Direction::ServerToClient);
    enqueue_all(&client, numbers(3..6)).await;
    with_timeout(client.suspend()).await.unwrap();
    hub.site.wipe().await;
    hub.cut().await;

    let (client, mut events) = Events::connect(builder(hub)).await;
    assert!(!client.is_resumed());
    assert_eq!(unknown_texts(&mut events).await, numbers(3..6));
    assert_eq!(events.gap().await.1, None);
    with_timeout(client.suspend()).await.unwrap();

    // The new session numbers its messages from 1 again, so the old watermark must not hide them.
    hub.publish("g", ["first", "end"]).await;
    assert!(matches!(
        builder(hub).watermark(None).connect().await,
        Err(Error::Invalid(_))
    ));
    let builder = builder(hub)
        .acknowledge(Acknowledge::Processed)
        .watermark(old_watermark);
    let client = with_timeout(builder.connect()).await.unwrap();
    assert!(client.is_resumed());
    assert_eq!(texts_until_end(&client).await, ["first"]);
}

async fn outstanding_requests_and_bytes_are_limited(hub: &mut Hub) {
    let observer = hub.bystander(&["g"]).await;
    let client = with_timeout(hub.builder().max_outstanding(3).connect())
        .await
        .unwrap();
    hub.stall(Direction::ServerToClient);
    enqueue_all(&client, numbers(0..3)).await;
    assert!(matches!(
        client.try_publish("g", "never"),
        Err(Error::OutstandingLimit)
    ));
    let mut waiting = join_all(
        [numbers(3..20), vec!["end".into()]]
            .concat()
            .into_iter()
            .map(|text| client.publish("g", text)),
    );
    assert!((&mut waiting).now_or_never().is_none());
    hub.cut().await;
    assert!(with_timeout(waiting).await.iter().all(Result::is_ok));
    assert_eq!(texts_until_end(&observer).await, numbers(0..20));

    hub.stall(Direction::ServerToClient);
    let large = || Content::text("x".repeat(OUTSTANDING_BYTES_MAX as usize * 2 / 5));
    let results = [(); 3].map(|()| client.try_publish("large", large()));
    assert!(
        matches!(results, [Ok(_), Ok(_), Err(Error::OutstandingLimit)]),
        "{results:?}"
    );
    assert!(matches!(
        hub.builder().max_outstanding(513).connect().await,
        Err(Error::Invalid(_))
    ));
}

async fn a_full_backlog_neither_blocks_acks_nor_loses_messages(hub: &mut Hub) {
    let builder = hub
        .builder()
        .acknowledge(Acknowledge::Processed)
        .backlog_bytes_max(20 * 1024);
    let (client, mut events) = Events::connect(builder).await;
    with_timeout(client.join("g")).await.unwrap();
    assert_all_succeed(enqueue_all(&client, [numbers(0..40), vec!["end".into()]].concat()).await)
        .await;
    events
        .wait_for(|event| matches!(event, Event::Backlog { messages: 9 | 10 }))
        .await;
    assert_eq!(texts_until_end(&client).await, numbers(0..40));
    events
        .wait_for(
            |event| matches!(event, Event::Disconnected { reason } if reason.contains("no room")),
        )
        .await;
}
