//! When one client fills the memory budget, only that client is affected.

use tempfile::NamedTempFile;

use crate::support::*;

/// Starts a gateway with a memory budget of 8 MiB, behind a trusted proxy.
async fn start_gateway() -> (GatewayProcess, NamedTempFile) {
    GatewayProcess::with_settings(
        "message_memory_bytes_max = 8388608\n\
         trusted_proxies = ['127.0.0.1']\nclient_address_from = 'x-forwarded-for'\n",
    )
    .await
}

/// The attributes by which the gateway tells clients apart.
#[derive(Clone)]
struct Party {
    hub: String,
    user: Option<String>,
    address: String,
}

impl Party {
    fn user(hub: &str, user: &str) -> Self {
        Self {
            hub: hub.to_owned(),
            user: Some(user.to_owned()),
            address: "192.0.2.1".to_owned(),
        }
    }

    fn anonymous(address: &str) -> Self {
        Self {
            hub: HUB.to_owned(),
            user: None,
            address: address.to_owned(),
        }
    }

    fn connector(&self, gateway: &GatewayProcess) -> Connector {
        Connector::new(gateway.address)
            .hub(&self.hub)
            .header("x-forwarded-for", &self.address)
            .offer(RELIABLE)
    }

    async fn open(&self, gateway: &GatewayProcess, group: &str) -> Option<Socket> {
        let token = self
            .user
            .as_deref()
            .map_or_else(Token::bare, Token::user)
            .group(group);
        let mut socket = self.connector(gateway).token(&token).open().await.ok()?;
        socket.read_connected().await;
        Some(socket)
    }
}

/// Publishes `messages` messages of 50 KB each.
async fn fill(gateway: &GatewayProcess, hub: &str, group: &str, messages: u64) {
    let mut publisher = Party::user(hub, "publisher")
        .open(gateway, "none")
        .await
        .unwrap();
    for ack_id in 1..=messages {
        publisher
            .request_ok(publish(group, ack_id, &"x".repeat(50_000)))
            .await;
    }
}

async fn expect_served(gateway: &GatewayProcess, hub: &str) {
    let mut socket = Party::user(hub, "newcomer")
        .open(gateway, "none")
        .await
        .expect("a bystander is refused");
    socket.request_ok(join(&"n".repeat(1_000), 1)).await;
    socket.request_ok(publish("nobody", 2, "hello")).await;
}

/// Subscribers with 500 KB unacknowledged outlive 50 dropped sessions with 250 KB each.
async fn expect_attacker_pays(subscriber: Party, attacker: impl Fn(usize) -> Party) {
    let (gateway, _file) = start_gateway().await;
    let mut subscribers = Vec::new();
    for _ in 0..20 {
        subscribers.push(subscriber.open(&gateway, "g").await.unwrap());
    }
    fill(&gateway, HUB, "g", 4).await;
    let mut dropped = Vec::new();
    for n in 0..50 {
        let party = attacker(n);
        let group = format!("own{n}");
        let socket = party.open(&gateway, &group).await.unwrap();
        dropped.push(party.connector(&gateway).recover(&socket.identity()));
        socket.cut();
        fill(&gateway, &party.hub, &group, 5).await;
    }
    // Now it is the subscribers' messages that take the gateway over its budget.
    fill(&gateway, HUB, "g", 6).await;
    expect_served(&gateway, HUB).await;
    expect_served(&gateway, "elsewhere").await;
    for subscriber in &mut subscribers {
        assert_eq!(subscriber.drain().await.len(), 10);
    }
    for recovery in dropped {
        if let Ok(mut socket) = recovery.open().await
            && matches!(socket.next().await, Event::Close(1008, _))
        {
            return;
        }
    }
    panic!("no session of the attacker was evicted");
}

#[tokio::test]
async fn dropped_sessions_of_one_user_do_not_evict_subscribers_that_keep_up() {
    expect_attacker_pays(Party::user(HUB, "reader"), |_| Party::user(HUB, "mallory")).await;
}

#[tokio::test]
async fn dropped_sessions_under_many_names_do_not_hurt_another_hub() {
    expect_attacker_pays(Party::user(HUB, "reader"), |n| {
        Party::user("flooded", &format!("m{n}"))
    })
    .await;
}

#[tokio::test]
async fn dropped_sessions_of_one_user_in_many_hubs_do_not_evict_subscribers() {
    expect_attacker_pays(Party::user(HUB, "reader"), |n| {
        Party::user(&format!("h{n}"), "mallory")
    })
    .await;
}

#[tokio::test]
async fn dropped_sessions_from_one_ipv6_network_in_many_hubs_do_not_evict_subscribers() {
    let attacker = |n| Party {
        hub: format!("h{n}"),
        ..Party::anonymous(&format!("2001:db8:0:1::{n}"))
    };
    expect_attacker_pays(Party::anonymous("2001:db8:0:2::1"), attacker).await;
}

#[tokio::test]
async fn one_token_in_many_groups_does_not_make_connects_and_joins_fail_for_others() {
    let (gateway, _file) = start_gateway().await;
    let mut sockets = Vec::new();
    let attacker = Party::user(HUB, "mallory");
    let mut is_refused = false;
    while !is_refused {
        let Some(mut socket) = attacker.open(&gateway, "own").await else {
            break;
        };
        socket
            .send_together((1..=500).map(|n| join(&format!("{n:0>1000}"), n)))
            .await;
        for _ in 0..500 {
            is_refused |= socket.read().await["success"] == false;
        }
        sockets.push(socket);
        assert!(sockets.len() < 20, "the attacker is never refused");
    }
    assert!(sockets.len() > 10, "one tenant may use the whole budget");
    expect_served(&gateway, HUB).await;
    expect_served(&gateway, "elsewhere").await;
    assert!(attacker.open(&gateway, "own").await.is_none());
}

#[tokio::test]
async fn dropped_sessions_that_hold_nothing_count_against_the_budget() {
    let (gateway, _file) =
        GatewayProcess::with_settings("message_memory_bytes_max = 1048576").await;
    let mut sessions = 0;
    while let Some(socket) = gateway.reliable("mallory").await {
        socket.cut();
        sessions += 1;
        assert!(sessions < 1_000, "the attacker is never refused");
    }
    assert!(sessions > 400, "one tenant may use the whole budget");
    gateway
        .reliable("bystander")
        .await
        .unwrap()
        .request_ok(join("g", 1))
        .await;
}

#[tokio::test]
async fn many_small_partial_messages_do_not_block_large_messages_of_others() {
    let (gateway, _file) = start_gateway().await;
    // The first 100,000 bytes of a masked text frame of 110,000.
    let mut partial = [&[0x81, 0xFF][..], &110_000_u64.to_be_bytes(), &[0; 4]].concat();
    partial.resize(100_000, b' ');
    let mut sockets = Vec::new();
    for _ in 0..120 {
        let mut socket = gateway.reliable("mallory").await.unwrap();
        socket.send_raw(&partial).await;
        sockets.push(socket);
    }
    let text = "x".repeat(900_000);
    gateway
        .reliable("bystander")
        .await
        .unwrap()
        .request_ok(publish("nobody", 1, &text))
        .await;
    let path = format!("/api/hubs/{HUB}/groups/nobody/:send");
    let bearer = format!(
        "Bearer {}",
        Token::bare().sign(&format!("http://{}{path}", gateway.address))
    );
    let send = HttpRequest::new(
        gateway.address,
        "POST",
        &format!("{path}?api-version=2024-12-01"),
    );
    let send = send
        .header("authorization", &bearer)
        .header("content-type", "text/plain")
        .body(text);
    assert_eq!(send.send().await.status, 202);
}
