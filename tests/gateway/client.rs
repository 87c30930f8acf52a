//! The Rust client, through a proxy that cuts connections. `soak` does the same with clients that
//! behave like the official ones.

use std::net::SocketAddr;

use oncewire_client::{Builder, Client, Event};
use oncewire_proxy::{Action, Proxy, RandomFaults};
use tokio::sync::mpsc;

use crate::gateway::tls::TlsFixture;
use crate::support::*;

async fn proxy(gateway: SocketAddr) -> Proxy {
    Proxy::start("127.0.0.1:0".parse().unwrap(), gateway)
        .await
        .unwrap()
}

/// Connects a client and joins it to `g`.
async fn member(builder: Builder) -> Client {
    let client = with_timeout(builder.connect()).await.unwrap();
    with_timeout(client.join("g")).await.unwrap();
    client
}

#[tokio::test]
async fn messages_under_cuts_are_all_delivered_once_over_tls() {
    const MESSAGES: usize = 500;
    let secured = TlsFixture::start().await;
    let connect = async |user, seed| {
        let proxy = proxy(secured.gateway.tls_address()).await;
        let host = format!("localhost:{}", proxy.address().port());
        let url = Token::user(user).client_url(host, HUB);
        let builder = Client::builder(url.replace("ws://", "wss://"))
            .tls(secured.client.config())
            .max_outstanding(20);
        let client = member(builder).await;
        proxy.set_random(Some(RandomFaults {
            seed,
            bytes_min: 600,
            bytes_max: 12_000,
            connections_max: 20,
            actions: vec![Action::CutRst, Action::CutFin],
        }));
        proxy.inject_all(Action::CutRst);
        (client, proxy)
    };
    let (publisher, to_publisher) = connect("p", 201).await;
    let (subscriber, to_subscriber) = connect("s", 202).await;

    let mut acks = Vec::new();
    for number in 0..MESSAGES {
        let enqueued = with_timeout(publisher.enqueue("g", number.to_string())).await;
        acks.push(enqueued.unwrap());
    }
    for (number, ack) in acks.into_iter().enumerate() {
        with_timeout(ack).await.unwrap();
        let message = with_timeout(subscriber.next_message()).await.unwrap();
        assert_eq!(message.text().unwrap(), number.to_string());
    }
    for proxy in [to_publisher, to_subscriber] {
        let faults = proxy.report().faults;
        assert!(faults > 5, "{faults}");
    }
}

#[tokio::test]
async fn a_client_opens_a_new_session_and_rejoins_its_groups_after_a_gateway_restart() {
    let gateway = Gateway::start().await;
    let proxy = proxy(gateway.address()).await;
    let (sender, mut events) = mpsc::unbounded_channel();
    let builder = Client::builder(Token::user("c").client_url(proxy.address(), HUB))
        .on_event(move |event| drop(sender.send(event)));
    let client = member(builder).await;
    gateway.shut_down().await;
    let gateway = Gateway::start().await;
    proxy.set_upstream(gateway.address());

    let mut next_event = async || with_timeout(events.recv()).await.unwrap();
    let lost = loop {
        if let Event::SessionLost { connection_id, .. } = next_event().await {
            break connection_id;
        }
    };
    match next_event().await {
        Event::Connected { connection_id, .. } => assert_ne!(connection_id, lost),
        other => panic!("{other:?}"),
    }
    let ack = with_timeout(client.publish("g", "again")).await.unwrap();
    assert!(!ack.is_duplicate);
    let message = with_timeout(client.next_message()).await.unwrap();
    assert_eq!(message.text(), Some("again"));
    let frame: serde_json::Value = serde_json::from_slice(message.frame()).unwrap();
    assert_eq!(frame["sequenceId"], 1);
}
