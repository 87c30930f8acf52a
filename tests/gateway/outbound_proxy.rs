//! The gateway's own requests behind `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;

use crate::gateway::diagnostics::LoggedGateway;
use crate::support::*;

/// A forward proxy that sends everything to one server, whatever host is requested.
struct ForwardProxy {
    /// The proxy's URL, with the login `ann:s3cret`.
    url: String,
    /// The head of the first request on each connection.
    heads: Arc<Mutex<Vec<String>>>,
}

impl ForwardProxy {
    async fn start(server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://ann:s3cret@{}", listener.local_addr().unwrap());
        let proxy = Self {
            url,
            heads: Arc::default(),
        };
        let heads = Arc::clone(&proxy.heads);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(Self::forward(client, server, Arc::clone(&heads)));
            }
        });
        proxy
    }

    async fn forward(
        mut client: TcpStream,
        server: SocketAddr,
        heads: Arc<Mutex<Vec<String>>>,
    ) -> std::io::Result<()> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(client.read_u8().await?.into());
        }
        heads.lock().push(head.clone());
        let mut server = TcpStream::connect(server).await?;
        if head.starts_with("CONNECT ") {
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
        } else {
            server.write_all(head.as_bytes()).await?;
        }
        copy_bidirectional(&mut client, &mut server).await.map(drop)
    }

    /// Waits for a request that starts with `prefix`, and checks that it has the proxy's login.
    async fn wait_for(&self, prefix: &str) {
        let find = || {
            self.heads
                .lock()
                .iter()
                .find(|head| head.starts_with(prefix))
                .cloned()
        };
        with_timeout(async {
            while find().is_none() {
                wait_quiet_period().await;
            }
        })
        .await;
        assert!(find().unwrap().contains("Basic YW5uOnMzY3JldA=="));
    }
}

/// Starts a TLS front for `server` under the name `app.invalid`. Returns its address and its certificate in PEM.
async fn start_tls_front(server: SocketAddr) -> (SocketAddr, String) {
    let identity = rcgen::generate_simple_self_signed(["app.invalid".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(identity.signing_key.serialize_der()).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(oncewire::crypto::provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![identity.cert.der().clone()], key)
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await?;
        let mut client = TlsAcceptor::from(Arc::new(config)).accept(stream).await?;
        copy_bidirectional(&mut client, &mut TcpStream::connect(server).await?).await
    });
    (address, identity.cert.pem())
}

fn handler_config(origin: &str) -> String {
    format!(
        "[[hubs.chat.event_handlers]]\nurl_template = '{origin}/events'\nuser_event_pattern = '*'\n\
         abuse_protection = false\n"
    )
}

fn event() -> Value {
    json!({"type": "event", "event": "e", "ackId": 1, "dataType": "text", "data": "x"})
}

#[tokio::test]
async fn events_and_traces_go_through_http_proxy() {
    let server = Collector::start().await;
    let proxy = ForwardProxy::start(server.address).await;
    let mut variables = server.variables("1");
    variables.extend([
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector.invalid"),
        ("HTTP_PROXY", &proxy.url),
        ("NO_PROXY", "none"),
    ]);
    let config = handler_config("http://app.invalid");
    let gateway = LoggedGateway::start_with_env(&variables, &config).await;
    gateway
        .session(RELIABLE, &Token::user("ann"))
        .await
        .request_ok(event())
        .await;
    proxy.wait_for("POST http://app.invalid/events ").await;
    proxy
        .wait_for("POST http://collector.invalid/v1/traces ")
        .await;
    server.wait_for(1, "handler user").await;
}

#[tokio::test]
async fn https_is_tunneled_through_https_proxy() {
    let server = Collector::start().await;
    let (front, certificate) = start_tls_front(server.address).await;
    let proxy = ForwardProxy::start(front).await;
    let ca_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&ca_file, certificate).unwrap();
    let config = handler_config("https://app.invalid");
    let gateway = LoggedGateway::start_with_env(
        &[
            ("HTTPS_PROXY", &proxy.url),
            ("NO_PROXY", "none"),
            ("SSL_CERT_FILE", ca_file.path().to_str().unwrap()),
        ],
        &config,
    )
    .await;
    gateway
        .session(RELIABLE, &Token::user("ann"))
        .await
        .request_ok(event())
        .await;
    proxy.wait_for("CONNECT app.invalid:443 ").await;
    assert!(!server.events.lock()[0].contains_key("proxy-authorization"));
}

#[tokio::test]
async fn the_keys_of_an_identity_provider_are_fetched_through_https_proxy() {
    let server = Collector::start().await;
    let (front, certificate) = start_tls_front(server.address).await;
    let proxy = ForwardProxy::start(front).await;
    let ca_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&ca_file, certificate).unwrap();
    let config = "[[oidc]]\nissuer = 'https://app.invalid'";
    let _gateway = LoggedGateway::start_with_env(
        &[
            ("HTTPS_PROXY", &proxy.url),
            ("NO_PROXY", "none"),
            ("SSL_CERT_FILE", ca_file.path().to_str().unwrap()),
        ],
        config,
    )
    .await;
    proxy.wait_for("CONNECT app.invalid:443 ").await;
}

#[tokio::test]
async fn loopback_hosts_and_those_in_no_proxy_are_reached_directly() {
    let server = Collector::start().await;
    let proxy = ForwardProxy::start(server.address).await;
    for (host, no_proxy, is_reachable) in [
        ("127.0.0.1", "", true),
        ("localhost", "other.invalid", true),
        ("[::1]", "", false),
        ("app.invalid", "other.invalid,app.invalid", false),
        ("0.0.0.0", "", true),
        ("app.invalid", "app.invalid:8080", false),
        ("app.invalid", "other, *.invalid", false),
        ("[2001:db8::1]", "other,*", false),
        ("[2001:db8::1]", "[2001:db8::1]:80", false),
    ] {
        let config = handler_config(&format!("http://{host}:{}", server.address.port()))
            + "timeout_seconds = 2";
        // An empty variable does not hide the one in lower case.
        let variables = [
            ("HTTP_PROXY", &*proxy.url),
            ("NO_PROXY", ""),
            ("no_proxy", no_proxy),
        ];
        let gateway = LoggedGateway::start_with_env(&variables, &config).await;
        let mut ann = gateway.session(RELIABLE, &Token::user("ann")).await;
        if is_reachable {
            ann.request_ok(event()).await;
        } else {
            ann.request_refused(event(), "InternalServerError").await;
        }
        assert!(proxy.heads.lock().is_empty(), "{host}");
    }
}

#[test]
fn an_invalid_proxy_url_is_refused_by_name_and_is_not_quoted() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("access_key = '{ACCESS_KEY}'")).unwrap();
    for url in [
        "http://ann:s3cret@proxy:port",
        "socks5://ann:s3cret@proxy:1080",
        "http://ann:1#s3cret@proxy",
    ] {
        let mut command = std::process::Command::new(BINARY);
        command
            .env("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector")
            .env("HTTPS_PROXY", url)
            .args(["config", "check"])
            .arg(file.path());
        let output = command.output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(
            !output.status.success()
                && stderr.contains("HTTPS_PROXY")
                && !stderr.contains("s3cret"),
            "{stderr}"
        );
    }
}
