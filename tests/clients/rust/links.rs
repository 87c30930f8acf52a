//! Links that are slow, and gateways that are out of reach for a while.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use oncewire_client::{Acknowledge, Builder, Client, Event, Protocol};
use oncewire_proxy::{Action, LinkSpeed, Proxy, SlowLink};

use super::support::Events;
use crate::support::{Gateway, HUB, Token, scaled_count, with_timeout};

/// Returns a text whose request is nearly as large as a gateway allows. Its characters straddle the fragments.
fn large_text() -> String {
    "€".repeat(((1 << 20) - 200) / 3)
}

/// Returns a speed at which `large_text` takes longer than any timeout of a `slow_client`.
fn slow_speed() -> LinkSpeed {
    LinkSpeed {
        delay: Duration::ZERO,
        bytes_per_second: Some(scaled_count(200_000, 20_000)),
    }
}

/// Returns a builder for a client behind `link`, which fails the test if it keeps dropping its socket. With the short
/// timeout, a busy machine may cause a few drops.
fn slow_client(link: &SlowLink) -> Builder {
    let mut drops_left = scaled_count(5, 0);
    Client::builder(Token::user("ann").client_url(link.address(), HUB))
        .response_timeout(Duration::from_millis(scaled_count(700, 5_000)))
        .on_event(move |event| {
            if matches!(event, Event::Disconnected { .. }) {
                assert!(drops_left > 0, "too many drops: {event:?}");
                drops_left -= 1;
            }
        })
}

async fn bystander(gateway: &Gateway) -> Client {
    let builder = Client::builder(Token::user("bob").client_url(gateway.address(), HUB));
    with_timeout(builder.connect()).await.unwrap()
}

async fn upload(protocol: Protocol) {
    let gateway = Gateway::start().await;
    let observer = bystander(&gateway).await;
    with_timeout(observer.join("g")).await.unwrap();
    let link = SlowLink::start(gateway.address()).await.unwrap();
    link.set_upload_speed(slow_speed());
    let builder = slow_client(&link).protocol(protocol);
    let client = with_timeout(builder.connect()).await.unwrap();

    let text = large_text();
    with_timeout(client.publish("g", &*text)).await.unwrap();
    let message = with_timeout(observer.next_message()).await.unwrap();
    assert!(message.text() == Some(&*text));
}

#[tokio::test]
async fn a_large_publish_gets_through_a_slow_link_that_swallows_it_at_once() {
    tokio::join!(upload(Protocol::Json), upload(Protocol::Protobuf));
}

/// No message is marked as processed, so each resume starts them all again, and the ack is always behind them.
#[tokio::test]
async fn an_ack_behind_large_messages_gets_through_a_slow_link() {
    let gateway = Gateway::start().await;
    let publisher = bystander(&gateway).await;
    let link = SlowLink::start(gateway.address()).await.unwrap();
    let builder = slow_client(&link).acknowledge(Acknowledge::Processed);
    let client = with_timeout(builder.connect()).await.unwrap();
    with_timeout(client.join("g")).await.unwrap();
    link.set_speed(slow_speed());

    let text = large_text();
    for _ in 0..2 {
        with_timeout(publisher.publish("g", &*text)).await.unwrap();
    }
    with_timeout(client.publish("other", "word")).await.unwrap();
    for _ in 0..2 {
        let message = with_timeout(client.next_message()).await.unwrap();
        assert!(message.text() == Some(&*text));
    }
}

#[tokio::test]
async fn a_resume_is_confirmed_behind_a_large_message_on_a_slow_link() {
    let gateway = Gateway::start().await;
    let publisher = bystander(&gateway).await;
    let link = SlowLink::start(gateway.address()).await.unwrap();
    let builder = slow_client(&link).on_event(drop);
    let client = with_timeout(builder.connect()).await.unwrap();
    with_timeout(client.join("g")).await.unwrap();
    link.set_speed(slow_speed());

    let text = large_text();
    with_timeout(publisher.publish("g", &*text)).await.unwrap();
    client.reconnect();
    with_timeout(client.publish("other", "word")).await.unwrap();
    let message = with_timeout(client.next_message()).await.unwrap();
    assert!(message.text() == Some(&*text));
}

async fn proxy_to(gateway: &Gateway) -> Proxy {
    let proxy = Proxy::start(([127, 0, 0, 1], 0).into(), gateway.address());
    proxy.await.unwrap()
}

#[tokio::test]
async fn a_short_outage_does_not_ask_for_a_url() {
    let gateway = Gateway::start().await;
    let proxy = proxy_to(&gateway).await;
    let url = Token::user("ann").client_url(proxy.address(), HUB);
    let calls = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&calls);
    let builder = Client::builder_with(move || {
        counter.fetch_add(1, Ordering::Relaxed);
        ready(std::io::Result::Ok(url.clone()))
    });
    let (_client, mut events) = Events::connect(builder).await;
    calls.store(0, Ordering::Relaxed);

    let started_at = Instant::now();
    proxy.refuse(3);
    proxy.inject_all(Action::CutRst);
    events
        .wait_for(|event| matches!(event, Event::Resumed))
        .await;
    // On a busy machine, the outage may be a long one.
    let calls_max = started_at.elapsed().as_secs() / 20;
    assert!(calls.load(Ordering::Relaxed) <= calls_max);
}

#[tokio::test]
async fn a_long_outage_asks_for_a_url_and_resumes_there() {
    let gateway = Gateway::start().await;
    let proxy = proxy_to(&gateway).await;
    let (address, addresses) = tokio::sync::watch::channel(proxy.address());
    let builder = Client::builder_with(move || {
        let url = Token::user("ann").client_url(*addresses.borrow(), HUB);
        ready(std::io::Result::Ok(url))
    });
    let builder = builder.keep_url_for(Duration::from_millis(300));
    let (_client, mut events) = Events::connect(builder).await;

    address.send_replace(gateway.address());
    proxy.refuse(u64::MAX);
    proxy.inject_all(Action::CutRst);
    events
        .wait_for(|event| matches!(event, Event::Resumed))
        .await;
}
