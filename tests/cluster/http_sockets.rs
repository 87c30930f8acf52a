//! Sockets over HTTP whose requests reach other gateways than the one that has them.

use std::time::Duration;

use oncewire_proxy::Action;

use super::nodes::*;
use crate::support::*;

#[tokio::test]
#[ignore = "needs nats-server"]
async fn any_gateway_takes_a_sockets_requests() {
    let cluster = Cluster::start();
    let (a, b) = cluster.pair().await;
    let (mut ada, identity) = HttpSocket::session(a.address, "ada").await;
    let large = "x".repeat(900_000);
    for (id, text) in [(1, "small"), (2, &large), (3, &large), (4, "small")] {
        ada.address = [a.address, b.address][id as usize % 2];
        ada.send(publish("room", id, text)).await;
        ada.address = [b.address, a.address][id as usize % 2];
        let replies = [ada.read().await, ada.read().await];
        assert!(replies.contains(&success(id)));
        assert!(replies.contains(&message(id, "room", "ada", text)));
        ada.send(sequence_ack(id)).await;
    }
    ada.address = b.address;
    ada.received += 1;
    assert_eq!(ada.poll_request(0).send().await.status, 410);
    a.wait_for_line("/metrics", "oncewire_http_sockets 0").await;

    // A poll that its client cancels at one gateway frees the socket at the other.
    let mut ada = HttpSocket::resume(b.address, &identity).await;
    b.wait_for_line("/metrics", "oncewire_http_sockets 1").await;
    ada.address = a.address;
    while let Ok(response) =
        tokio::time::timeout(Duration::from_secs(1), ada.poll_request(25).send()).await
    {
        ada.receive(response);
    }
    b.wait_for_line("/metrics", "oncewire_http_sockets 0").await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_forwarded_poll_fails_when_the_sockets_gateway_dies() {
    let cluster = Cluster::start();
    let (a, b) = cluster.pair().await;
    let (mut ada, identity) = HttpSocket::session(a.address, "ada").await;
    ada.address = b.address;
    let request = ada.poll_request(25);
    let poll = tokio::spawn(async move { request.send().await });
    b.wait_for_line("/metrics", "oncewire_http_socket_forwards_total 1")
        .await;
    a.kill().await;
    assert_eq!(poll.await.unwrap().status, 410);
    // The key causes no more traffic on NATS.
    assert_eq!(ada.send_request(b"").send().await.status, 410);
    b.wait_for_line("/metrics", "oncewire_http_socket_forwards_total 1")
        .await;

    let mut ada = HttpSocket::resume(b.address, &identity).await;
    let mut bob = b.reliable("bob").await;
    publish_until_stored(&mut bob, 1, "after").await;
    assert_eq!(ada.read().await["data"], "after");
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_forwarded_poll_fails_when_its_answer_may_have_been_lost() {
    let cluster = Cluster::start();
    let a = cluster.node("a").await;
    let (b, link) = cluster.node_behind_proxy("b").await;
    let (mut ada, _) = HttpSocket::session(a.address, "ada").await;
    ada.address = b.address;
    let request = ada.poll_request(25);
    let poll = tokio::spawn(async move { request.send().await });
    b.wait_for_line("/metrics", "oncewire_http_socket_forwards_total 1")
        .await;
    wait_quiet_period().await;
    link.inject_all(Action::CutRst);
    assert_eq!(poll.await.unwrap().status, 410);
}
