//! A gateway in the test's own process.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use oncewire::admin::Readiness;
use oncewire::config::{Config, Scheme, Secret};
use oncewire::engine::Engine;
use oncewire::gateway::{self, Storage};
use oncewire::store::{MemoryStore, Store};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::{
    ACCESS_KEY, CertificateFiles, Connector, GatewayLog, HUB, Identity, JSON, LogCapture,
    PATIENT_SETTINGS, RELIABLE, RawFrame, SECONDARY_KEY, Socket, TlsClient, Token, with_timeout,
};

/// A running gateway. Dropping it stops it without notifying clients, and fails the test if the gateway has
/// panicked, or has logged an ERROR that the test has not allowed.
pub struct Gateway {
    address: SocketAddr,
    tls_address: Option<SocketAddr>,
    engine: Engine,
    readiness: Readiness,
    stop: oneshot::Sender<()>,
    server_task: JoinHandle<()>,
    capture: LogCapture,
}

impl Gateway {
    /// Starts a gateway with the settings of `patient.toml`.
    pub async fn start() -> Self {
        Self::with(|_| {}).await
    }

    /// Starts a gateway with settings modified by `change`.
    pub async fn with(change: impl FnOnce(&mut Config)) -> Self {
        Self::with_store(Arc::new(MemoryStore::default()), change).await
    }

    /// Starts a gateway that serves both HTTP and HTTPS. The certificate files must already exist.
    pub async fn with_tls(files: &CertificateFiles, change: impl FnOnce(&mut Config)) -> Self {
        Self::with(|config| {
            config.tls_cert = Some(files.certificate.clone());
            config.tls_key = Some(files.key.clone());
            change(config);
        })
        .await
    }

    /// Starts a gateway on `store`.
    pub async fn with_store(store: Arc<dyn Store>, change: impl FnOnce(&mut Config)) -> Self {
        let capture = LogCapture::start();
        let mut config = Config {
            listen: Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))),
            tls_listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            access_key: Some(Secret::new(ACCESS_KEY)),
            secondary_access_key: Some(Secret::new(SECONDARY_KEY)),
            ..toml::from_str(PATIENT_SETTINGS).unwrap()
        };
        change(&mut config);
        let listeners = gateway::bind(&config).await.unwrap();
        let addresses = listeners.addresses().unwrap();
        let at = |wanted| {
            addresses
                .iter()
                .find(|(scheme, _)| *scheme == wanted)
                .map(|(_, address)| *address)
        };
        let address = at(Scheme::Http).unwrap();
        let tls_address = at(Scheme::Https);
        let gateway = gateway::Gateway::new(config, Storage::new(store)).unwrap();
        let engine = gateway.engine().clone();
        let readiness = gateway.readiness();
        let (stop, stopped) = oneshot::channel();
        let server_task = tokio::spawn(async move {
            gateway
                .serve(
                    listeners,
                    Box::pin(async {
                        if stopped.await.is_err() {
                            std::future::pending::<()>().await;
                        }
                    }),
                )
                .await
                .unwrap();
        });
        Self {
            address,
            tls_address,
            engine,
            readiness,
            stop,
            server_task,
            capture,
        }
    }

    /// Returns the HTTP address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the HTTPS address.
    pub fn tls_address(&self) -> SocketAddr {
        self.tls_address.unwrap()
    }

    /// Returns the gateway's engine.
    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Returns the log, which all gateways in the test's own process share.
    pub fn log(&self) -> &GatewayLog {
        self.capture.log()
    }

    /// Returns the gateway's readiness state.
    pub fn readiness(&self) -> &Readiness {
        &self.readiness
    }

    /// Returns a handshake builder for this gateway.
    pub fn connector(&self) -> Connector {
        Connector::new(self.address)
    }

    /// Returns a handshake builder that uses HTTPS.
    pub fn tls_connector(&self, tls: &TlsClient) -> Connector {
        Connector::new(self.tls_address()).with_tls(tls)
    }

    /// Opens a reliable session that may join and publish to any group, and reads its `connected` message.
    pub async fn reliable(&self, user: &str) -> Socket {
        self.session(RELIABLE, &Token::user(user)).await
    }

    /// Like `reliable`, over HTTPS.
    pub async fn reliable_over_tls(&self, tls: &TlsClient, user: &str) -> Socket {
        self.tls_connector(tls)
            .session(RELIABLE, &Token::user(user))
            .await
    }

    /// Like `reliable`, with the non-reliable JSON subprotocol.
    pub async fn json(&self, user: &str) -> Socket {
        self.session(JSON, &Token::user(user)).await
    }

    /// Opens a session and reads its `connected` message.
    pub async fn session(&self, subprotocol: &str, token: &Token) -> Socket {
        self.connector().session(subprotocol, token).await
    }

    /// Opens a protobuf session and discards its `connected` message.
    pub async fn protobuf(&self, subprotocol: &str, token: &Token) -> Socket {
        let mut socket = self
            .connector()
            .token(token)
            .offer(subprotocol)
            .open()
            .await
            .unwrap();
        let connected = socket.read_frame().await;
        assert!(
            matches!(&connected, RawFrame::Binary(bytes) if bytes[0] == 0x1a && bytes[2] == 0x0a),
            "{connected:?}"
        );
        socket
    }

    /// Connects a raw client that receives its groups' messages, and whose frames are sent as events.
    pub async fn raw(&self, token: &Token) -> Socket {
        self.connector().token(token).open().await.unwrap()
    }

    /// Connects a raw client whose frames are published to `group`.
    pub async fn raw_publisher(&self, group: &str, token: &Token) -> Socket {
        let connector = self
            .connector()
            .query("webpubsub_mode", "sendToGroup")
            .query("group", group);
        connector.token(token).open().await.unwrap()
    }

    /// Opens a socket that resumes a session. A refusal arrives on it as a close frame.
    pub async fn recover(&self, identity: &Identity) -> Socket {
        self.connector()
            .hub(HUB)
            .recover(identity)
            .offer(RELIABLE)
            .open()
            .await
            .unwrap()
    }

    /// Asserts that resuming the session is refused.
    #[track_caller]
    pub fn expect_unrecoverable(&self, identity: &Identity) -> impl Future<Output = ()> {
        let recovering = self.recover(identity);
        async move { recovering.await.expect_close(1008).await }
    }

    /// Shuts the gateway down gracefully and waits for it to stop.
    pub async fn shut_down(self) {
        self.start_shutdown().await;
    }

    /// Starts a graceful shutdown. The future completes when the gateway has stopped.
    pub fn start_shutdown(self) -> impl Future<Output = ()> {
        let _ = self.stop.send(());
        async move {
            with_timeout(self.server_task).await.unwrap();
            drop(self.capture);
        }
    }
}

/// Leaves a gateway in this process descriptors for only `count` sockets.
pub fn limit_sockets(config: &mut Config, count: usize) {
    config.limits.socket_slots = Some(count);
    // A hub on disk would take some of them.
    config.store = oncewire::config::Store::Memory;
}
