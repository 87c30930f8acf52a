//! `permessage-deflate`, frame by frame. The cases come from RFC 7692.

mod client;
mod receiving;
mod sending;

use oncewire::config::{Config, HubOverrides};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::support::*;
use client::Client;

/// The offer of Chromium.
const OFFER: &str = "permessage-deflate; client_max_window_bits";
const ACCEPTED: &str = "permessage-deflate; server_no_context_takeover; client_no_context_takeover";

async fn gateway_with(change: impl FnOnce(&mut Config)) -> Gateway {
    Gateway::with(|config| {
        config.compression = true;
        change(config);
    })
    .await
}

async fn gateway() -> Gateway {
    gateway_with(|_| {}).await
}

/// Returns the path and query with which `user` joins the group `g` of `hub`.
fn target(gateway: &Gateway, hub: &str, user: &str) -> String {
    let token = Token::user(user).group("g");
    let url = token.client_url(gateway.address(), hub);
    url[url.find("/client").unwrap()..].to_owned()
}

/// Opens a socket. An empty `subprotocol` or `offer` is left out.
async fn open(gateway: &Gateway, target: &str, subprotocol: &str, offer: &str) -> Client {
    let mut headers = String::new();
    if !subprotocol.is_empty() {
        headers += &format!("Sec-WebSocket-Protocol: {subprotocol}\r\n");
    }
    if !offer.is_empty() {
        headers += &format!("Sec-WebSocket-Extensions: {offer}\r\n");
    }
    Client::open(gateway.address(), target, &headers).await
}

/// Connects a member of `g`, and discards its `connected` message.
async fn member(gateway: &Gateway, subprotocol: &str, offer: &str) -> Client {
    let target = target(gateway, HUB, "member");
    let mut client = open(gateway, &target, subprotocol, offer).await;
    if !subprotocol.is_empty() {
        client.read().await;
    }
    client
}

/// Connects a raw client with compression whose frames are published to `g`, and so come back.
async fn raw_echo(gateway: &Gateway) -> Client {
    let target = target(gateway, HUB, "raw") + "&webpubsub_mode=sendToGroup&group=g";
    open(gateway, &target, "", OFFER).await
}

/// Returns text that shrinks to about a quarter.
fn prose(seed: u64, bytes: usize) -> String {
    let words = [
        "order ", "shipped ", "to ", "north ", "42 ", "pending ", "the ", "box ",
    ];
    let mut random = StdRng::seed_from_u64(seed);
    let mut text = String::new();
    while text.len() < bytes {
        text += words[random.random_range(..words.len())];
    }
    text.truncate(bytes);
    text
}

/// Returns bytes that don't shrink.
fn noise(bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    StdRng::seed_from_u64(1).fill(&mut noise[..]);
    noise
}

/// Returns the plain and the deflated bytes that the metrics have for `direction`.
fn counted_bytes(gateway: &Gateway, direction: &str) -> [usize; 2] {
    let counters = gateway.engine().counters();
    let families = [
        &counters.compression_plain_bytes,
        &counters.compression_deflated_bytes,
    ];
    families.map(|family| {
        let count = family.iter().find(|(label, _)| *label == direction);
        count.unwrap().1 as usize
    })
}

#[tokio::test]
async fn the_first_offer_that_can_be_served_is_accepted() {
    let gateway = gateway().await;
    let target = target(&gateway, HUB, "a");
    let with_window = format!("{ACCEPTED}; server_max_window_bits=15");
    let cases = [
        ("permessage-deflate", ACCEPTED),
        (OFFER, ACCEPTED),
        (ACCEPTED, ACCEPTED),
        ("permessage-deflate;client_max_window_bits = 8", ACCEPTED),
        (
            "permessage-deflate; client_max_window_bits=\"15\"",
            ACCEPTED,
        ),
        ("x-webkit-deflate-frame, permessage-deflate", ACCEPTED),
        (
            "foo; a=1\r\nSec-WebSocket-Extensions: permessage-deflate",
            ACCEPTED,
        ),
        (
            "permessage-deflate; server_max_window_bits=10, permessage-deflate",
            ACCEPTED,
        ),
        (
            "permessage-deflate; server_max_window_bits=15",
            &with_window,
        ),
    ];
    for (offer, response) in cases {
        let client = open(&gateway, &target, JSON, offer).await;
        assert_eq!(client.extensions.as_deref(), Some(response), "{offer}");
    }
}

#[tokio::test]
async fn a_socket_whose_offer_is_declined_goes_on_without_compression() {
    let gateway = gateway().await;
    let offers = [
        "",
        "x-webkit-deflate-frame",
        "permessage-deflate-2",
        "permessage-deflate; server_max_window_bits=14",
        "permessage-deflate; server_max_window_bits",
        "permessage-deflate; server_max_window_bits=16",
        "permessage-deflate; client_max_window_bits=7",
        "permessage-deflate; client_max_window_bits=09",
        "permessage-deflate; client_no_context_takeover=1",
        "permessage-deflate; server_no_context_takeover; server_no_context_takeover",
        "permessage-deflate; level=9",
    ];
    for offer in offers {
        let mut client = member(&gateway, JSON, offer).await;
        assert_eq!(client.extensions, None, "{offer}");
        let mut publisher = gateway.json("ada").await;
        publisher
            .request_ok(publish("g", 1, &prose(1, 2_000)))
            .await;
        assert!(!client.read().await.is_compressed, "{offer}");
        client.send_compressed(join("other", 1)).await;
        assert_eq!(client.close_code().await, 1002, "{offer}");
    }
}

#[tokio::test]
async fn a_hub_can_override_the_setting() {
    for is_general in [false, true] {
        let overrides = HubOverrides {
            compression: Some(!is_general),
            ..HubOverrides::default()
        };
        let gateway = Gateway::with(|config| {
            config.compression = is_general;
            config.hubs.insert("special".to_owned(), overrides);
        })
        .await;
        for (hub, is_on) in [(HUB, is_general), ("Special", !is_general)] {
            let client = open(&gateway, &target(&gateway, hub, "a"), JSON, OFFER).await;
            assert_eq!(client.extensions.is_some(), is_on, "{hub}");
        }
    }
}
