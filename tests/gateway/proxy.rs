//! Clients behind a proxy are accounted under their own addresses. `tests/operations` uses real proxies.

use std::net::SocketAddr;
use std::time::Duration;

use oncewire::config::{ClientAddressFrom, Config};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::*;

fn one_per_address(from: ClientAddressFrom, trusted: &str) -> impl FnOnce(&mut Config) {
    move |config| {
        config.client_address_from = from;
        config.trusted_proxies = vec![trusted.parse().unwrap()];
        config.connections_per_address_max = Some(1);
    }
}

async fn connect_for(client: &str, address: SocketAddr) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream
        .write_all(format!("PROXY TCP4 {client} 127.0.0.1 4711 80\r\n").as_bytes())
        .await
        .unwrap();
    stream
}

async fn is_served(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> bool {
    let mut status = [0; 12];
    stream
        .write_all(b"GET /livez HTTP/1.1\r\nHost: h\r\n\r\n")
        .await
        .is_ok()
        && with_timeout(stream.read_exact(&mut status)).await.is_ok()
        && &status == b"HTTP/1.1 200"
}

#[tokio::test]
async fn a_forwarded_socket_counts_against_its_clients_address_until_it_ends() {
    let gateway = Gateway::with(one_per_address(ClientAddressFrom::Forwarded, "127.0.0.1")).await;
    let from = |client| {
        gateway
            .connector()
            .token(&Token::user("u"))
            .offer(RELIABLE)
            .header("forwarded", client)
    };
    let first = from("for=192.0.2.1").stream().await.unwrap();
    assert_eq!(from("for=192.0.2.1").status().await, 429);
    assert_eq!(
        from("for=192.0.2.1")
            .header("x-forwarded-for", "192.0.2.3")
            .status()
            .await,
        429
    );
    assert!(from("for=192.0.2.2").stream().await.is_some());
    drop(first);
    with_timeout(async { while from("for=192.0.2.1").stream().await.is_none() {} }).await;
}

#[tokio::test]
async fn the_proxy_protocol_comes_before_tls_and_names_the_address_that_counts() {
    let directory = tempfile::tempdir().unwrap();
    let pair = CertificatePair::new();
    let settings = one_per_address(ClientAddressFrom::ProxyProtocol, "127.0.0.1");
    let gateway = Gateway::with_tls(&pair.write(directory.path()), settings).await;
    let first = connect_for("192.0.2.1", gateway.tls_address()).await;
    let mut first = TlsClient::new(&pair.certificate)
        .handshake(first)
        .await
        .unwrap();
    assert!(is_served(&mut first).await);
    assert!(!is_served(&mut connect_for("192.0.2.1", gateway.address()).await).await);
    assert!(is_served(&mut connect_for("192.0.2.2", gateway.address()).await).await);
}

#[tokio::test]
async fn a_trusted_proxy_must_use_the_proxy_protocol_and_nobody_else_may() {
    for (trusted, is_proxy) in [("127.0.0.1", true), ("10.0.0.1", false)] {
        let gateway = Gateway::with(|config| {
            one_per_address(ClientAddressFrom::ProxyProtocol, trusted)(config);
            config.connections_per_address_max = None;
        })
        .await;
        assert_eq!(
            is_served(&mut connect_for("192.0.2.1", gateway.address()).await).await,
            is_proxy
        );
        assert_eq!(
            is_served(&mut TcpStream::connect(gateway.address()).await.unwrap()).await,
            !is_proxy
        );
    }
}

#[tokio::test]
async fn a_proxy_that_never_ends_its_header_is_cut() {
    let gateway = Gateway::with(|config| {
        one_per_address(ClientAddressFrom::ProxyProtocol, "127.0.0.1")(config);
        config.limits.head_timeout = Duration::from_secs(1);
    })
    .await;
    let mut stream = TcpStream::connect(gateway.address()).await.unwrap();
    stream.write_all(b"PROXY TCP4 192.0.").await.unwrap();
    assert!(with_timeout(stream.read_u8()).await.is_err());
}
