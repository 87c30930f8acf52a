//! HTTPS: TLS negotiation, and that the gateway behaves the same as over plain HTTP.

use std::time::Duration;

use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{HandshakeKind, ProtocolVersion};

use crate::support::*;

/// A gateway with HTTPS, and a client that trusts it.
pub struct TlsFixture {
    pub gateway: Gateway,
    pub client: TlsClient,
    pub pair: CertificatePair,
    directory: TempDir,
}

impl TlsFixture {
    pub async fn start() -> Self {
        Self::with(|_| {}).await
    }

    pub async fn with(change: impl FnOnce(&mut oncewire::config::Config)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let pair = CertificatePair::new();
        let files = pair.write(directory.path());
        let gateway = Gateway::with_tls(&files, change).await;
        Self {
            gateway,
            client: TlsClient::new(&pair.certificate),
            pair,
            directory,
        }
    }

    async fn reliable(&self, user: &str) -> Socket {
        self.gateway.reliable_over_tls(&self.client, user).await
    }

    /// Opens a session that is a member of `g`.
    async fn subscriber(&self, receive_buffer_bytes: Option<u32>) -> Socket {
        let token = Token::user("s").group("g");
        let mut connector = self
            .gateway
            .tls_connector(&self.client)
            .token(&token)
            .offer(RELIABLE);
        if let Some(bytes) = receive_buffer_bytes {
            connector = connector.receive_buffer_bytes(bytes);
        }
        let mut socket = connector.open().await.unwrap();
        socket.read_connected().await;
        socket
    }
}

/// Requests the health endpoint and reads to the end of the stream, which must close cleanly.
async fn health(stream: &mut (impl AsyncReadExt + AsyncWriteExt + Unpin)) -> String {
    stream
        .write_all(b"GET /api/health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .await
        .unwrap();
    stream.flush().await.unwrap();
    let mut answer = String::new();
    with_timeout(stream.read_to_string(&mut answer))
        .await
        .unwrap();
    answer
}

#[tokio::test]
async fn both_tls_versions_work_and_a_client_resumes_its_tls_session() {
    let fixture = TlsFixture::start().await;
    for (version, spoken) in [
        (&TLS12, ProtocolVersion::TLSv1_2),
        (&TLS13, ProtocolVersion::TLSv1_3),
    ] {
        let client = TlsClient::with(&fixture.pair.certificate, &[version], &["http/1.1"]);
        for kind in [HandshakeKind::Full, HandshakeKind::Resumed] {
            let mut stream = client.connect(fixture.gateway.tls_address()).await.unwrap();
            let (_, session) = stream.get_ref();
            assert_eq!(session.protocol_version(), Some(spoken));
            assert_eq!(session.handshake_kind(), Some(kind), "{spoken:?}");
            assert!(health(&mut stream).await.starts_with("HTTP/1.1 200 "));
        }
        let mut socket = fixture.gateway.reliable_over_tls(&client, "a").await;
        socket.request_ok(join("g", 1)).await;
    }
}

#[tokio::test]
async fn a_new_certificate_is_shown_when_its_files_change_and_sockets_stay() {
    let fixture = TlsFixture::start().await;
    let address = fixture.gateway.tls_address();
    let mut early = fixture.reliable("early").await;
    // An invalid key is ignored. Wait long enough for several polls of the files.
    std::fs::write(fixture.directory.path().join("key.pem"), "no key").unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    TlsClient::new(&fixture.pair.certificate)
        .connect(address)
        .await
        .unwrap();
    let new = CertificatePair::new();
    new.write(fixture.directory.path());
    // Use a new client each time, so that no TLS session is resumed.
    with_timeout(async {
        while TlsClient::new(&new.certificate)
            .connect(address)
            .await
            .is_err()
        {
            wait_quiet_period().await;
        }
    })
    .await;
    assert!(
        TlsClient::new(&fixture.pair.certificate)
            .connect(address)
            .await
            .is_err()
    );
    early.request_ok(join("g", 1)).await;
}

#[tokio::test]
async fn alpn_selects_http_1_1_and_nothing_else() {
    let fixture = TlsFixture::start().await;
    for (offer, agreed) in [
        (&["http/1.1"][..], Some("http/1.1")),
        (&["h2", "http/1.1"], Some("http/1.1")),
        (&[], None),
    ] {
        let client = TlsClient::with(&fixture.pair.certificate, &[&TLS13], offer);
        let stream = client.connect(fixture.gateway.tls_address()).await.unwrap();
        assert_eq!(
            stream.get_ref().1.alpn_protocol(),
            agreed.map(str::as_bytes),
            "{offer:?}"
        );
    }
    let client = TlsClient::with(&fixture.pair.certificate, &[&TLS13], &["h2"]);
    let refusal = client
        .connect(fixture.gateway.tls_address())
        .await
        .unwrap_err();
    assert!(
        refusal.to_string().contains("NoApplicationProtocol"),
        "{refusal}"
    );
}

#[tokio::test]
async fn messages_pass_between_https_and_http() {
    let fixture = TlsFixture::start().await;
    let mut inside = fixture.subscriber(None).await;
    let mut plain = fixture
        .gateway
        .session(RELIABLE, &Token::user("p").group("g"))
        .await;
    plain.send(publish("g", 1, "to https")).await;
    inside.expect(message(1, "g", "p", "to https")).await;
    plain.expect(message(1, "g", "p", "to https")).await;
    plain.expect(success(1)).await;
    inside.send(publish("g", 1, "to http")).await;
    plain.expect(message(2, "g", "s", "to http")).await;
    inside.expect(message(2, "g", "s", "to http")).await;
    inside.expect(success(1)).await;
}

#[tokio::test]
async fn large_messages_reach_a_slow_reader_whole_and_the_last_one_is_flushed() {
    let fixture = TlsFixture::start().await;
    let mut publisher = fixture.reliable("p").await;
    let mut ack_id = 0;
    // Each round blocks a different amount of data: many TLS records, part of one, or a few bytes.
    for (messages, bytes) in [
        (8, 900_000),
        (40, 100_000),
        (200, 16_384),
        (3000, 700),
        (1, 1_000_000),
    ] {
        let mut subscriber = fixture.subscriber(Some(4096)).await;
        let text = |n: u64| format!("{n:06}{}", "x".repeat(bytes - 6));
        for n in 1..=messages {
            ack_id += 1;
            publisher.request_ok(publish("g", ack_id, &text(n))).await;
        }
        for n in 1..=messages {
            let heard = subscriber.read().await;
            assert!(
                heard["data"] == text(n).as_str(),
                "message {n} of {bytes} bytes"
            );
        }
        subscriber.close(1000).await;
    }
}

#[tokio::test]
async fn many_messages_sent_together_are_each_executed_once_and_in_order() {
    let fixture = TlsFixture::start().await;
    let mut subscriber = fixture.subscriber(None).await;
    let mut publisher = fixture.reliable("p").await;
    const MESSAGES: u64 = 3000;
    let sending = publisher.send_together((1..=MESSAGES).map(|n| publish("g", n, &n.to_string())));
    let reading = async {
        for n in 1..=MESSAGES {
            assert_eq!(subscriber.read().await["data"], n.to_string());
        }
    };
    tokio::join!(sending, reading);
    for n in 1..=MESSAGES {
        publisher.expect(success(n)).await;
    }
}

#[tokio::test]
async fn a_session_is_resumed_over_https_and_redelivered_what_was_missed() {
    let fixture = TlsFixture::start().await;
    let mut subscriber = fixture.subscriber(None).await;
    let mut publisher = fixture.reliable("p").await;
    publisher.request_ok(publish("g", 1, "before")).await;
    subscriber.expect(message(1, "g", "p", "before")).await;
    let identity = subscriber.identity();
    subscriber.cut();
    publisher.request_ok(publish("g", 2, "meanwhile")).await;
    let recover = |identity: &Identity| {
        fixture
            .gateway
            .tls_connector(&fixture.client)
            .recover(identity)
            .offer(RELIABLE)
    };
    let mut subscriber = recover(&identity).open().await.unwrap();
    subscriber.expect(message(1, "g", "p", "before")).await;
    subscriber.expect(message(2, "g", "p", "meanwhile")).await;
    let unknown = Identity {
        reconnection_token: "no token".to_owned(),
        ..identity
    };
    recover(&unknown)
        .open()
        .await
        .unwrap()
        .expect_close(1008)
        .await;
}

#[tokio::test]
async fn closing_sends_a_tls_close_notify() {
    let fixture = TlsFixture::start().await;
    let connector = fixture
        .gateway
        .tls_connector(&fixture.client)
        .token(&Token::user("a"))
        .offer(RELIABLE);
    let mut stream = connector.stream().await.unwrap();
    let wire = stream.get_mut();
    // A close frame with 1000, masked with zeros.
    wire.write_all(b"\x88\x82\0\0\0\0\x03\xe8").await.unwrap();
    wire.flush().await.unwrap();
    let mut heard = Vec::new();
    // This would fail without a TLS `close_notify`.
    with_timeout(wire.read_to_end(&mut heard)).await.unwrap();
    assert!(heard.ends_with(b"\x88\x02\x03\xe8"), "{heard:?}");
}

#[tokio::test]
async fn shutdown_closes_tls_sockets_with_1001_and_does_not_wait_for_partial_handshakes() {
    let fixture = TlsFixture::start().await;
    let half = TcpStream::connect(fixture.gateway.tls_address())
        .await
        .unwrap();
    let socket = fixture.reliable("a").await;
    tokio::join!(fixture.gateway.start_shutdown(), socket.expect_close(1001));
    drop(half);
}

#[tokio::test]
async fn partial_handshakes_count_as_pending_and_time_out() {
    let fixture = TlsFixture::with(|config| {
        config.limits.handshakes_max = Some(2);
        config.limits.head_timeout = Duration::from_secs(2);
    })
    .await;
    let mut open = fixture.reliable("early").await;
    let mut pending = Vec::new();
    // One connection sends nothing, and the other the start of a handshake.
    for said in [&b""[..], b"\x16\x03\x01\x02\x00\x01"] {
        let mut stream = TcpStream::connect(fixture.gateway.tls_address())
            .await
            .unwrap();
        stream.write_all(said).await.unwrap();
        pending.push(stream);
    }
    // A new connection evicts one of them.
    let _late = fixture.reliable("late").await;
    let is_given_up = |stream: &TcpStream| {
        !stream
            .try_read(&mut [0; 8])
            .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
    };
    assert!(pending.iter().any(is_given_up), "both are pending still");
    for mut stream in pending {
        let mut heard = Vec::new();
        let _ = with_timeout(stream.read_to_end(&mut heard)).await;
    }
    fixture
        .reliable("later")
        .await
        .request_ok(join("g", 1))
        .await;
    open.expect_quiet().await;
}

#[tokio::test]
async fn an_idle_listener_takes_no_permit_from_the_other() {
    let fixture = TlsFixture::with(|config| config.limits.handshakes_max = Some(1)).await;
    for name in ["a", "b"] {
        fixture
            .gateway
            .reliable(name)
            .await
            .request_ok(join("g", 1))
            .await;
        fixture.reliable(name).await.request_ok(join("g", 1)).await;
    }
}

#[tokio::test]
async fn a_client_with_the_wrong_protocol_is_dropped_and_the_others_are_served() {
    let fixture = TlsFixture::start().await;
    let mut plain = TcpStream::connect(fixture.gateway.tls_address())
        .await
        .unwrap();
    plain
        .write_all(b"GET /api/health HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .await
        .unwrap();
    let mut heard = Vec::new();
    let _ = with_timeout(plain.read_to_end(&mut heard)).await;
    assert!(!heard.starts_with(b"HTTP"), "{heard:?}");
    assert!(
        fixture
            .client
            .connect(fixture.gateway.address())
            .await
            .is_err()
    );
    fixture.reliable("a").await.request_ok(join("g", 1)).await;
    fixture
        .gateway
        .reliable("b")
        .await
        .request_ok(join("g", 1))
        .await;
}
