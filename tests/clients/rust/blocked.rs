//! The client names a proxy that blocks WebSockets, and blames none for an outage.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use oncewire_client::{Client, Event};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

use super::support::{Events, Hub, Setup, run};
use crate::support::{HUB, Token, with_timeout};

const MAY_BLOCK: &str = "a proxy may block WebSockets";

/// What the proxy does with a request.
#[derive(Clone, Copy)]
enum Policy {
    Pass,
    Strip,
    /// The page quotes the request, with its token.
    Respond(u16),
    Hang,
}

/// A proxy in front of the gateway.
struct Firewall {
    address: SocketAddr,
    gateway: SocketAddr,
    policy: Mutex<Policy>,
    /// Cuts the connections that were passed on.
    cut: Notify,
    hanging: Notify,
}

impl Firewall {
    async fn start(hub: &Hub, policy: Policy) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let firewall = Arc::new(Self {
            address: listener.local_addr().unwrap(),
            gateway: hub.site.address(),
            policy: Mutex::new(policy),
            cut: Notify::new(),
            hanging: Notify::new(),
        });
        let serving = Arc::clone(&firewall);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&serving).serve(client));
            }
        });
        firewall
    }

    fn url(&self) -> String {
        Token::bare().client_url(self.address, HUB)
    }

    fn set(&self, policy: Policy) {
        *self.policy.lock() = policy;
        self.cut.notify_waiters();
    }

    async fn serve(self: Arc<Self>, mut client: TcpStream) -> std::io::Result<()> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(client.read_u8().await?.into());
        }
        let cut = self.cut.notified();
        let policy = *self.policy.lock();
        match policy {
            Policy::Pass => {}
            Policy::Strip => head = head.replace("Upgrade: websocket\r\n", ""),
            Policy::Respond(status) => {
                let length = head.len();
                let page =
                    format!("HTTP/1.1 {status} No\r\nContent-Length: {length}\r\n\r\n{head}");
                return client.write_all(page.as_bytes()).await;
            }
            Policy::Hang => {
                self.hanging.notify_one();
                return client.read_u8().await.map(drop);
            }
        }
        let mut gateway = TcpStream::connect(self.gateway).await?;
        gateway.write_all(head.as_bytes()).await?;
        tokio::select! {
            result = copy_bidirectional(&mut client, &mut gateway) => result.map(drop),
            () = cut => Ok(()),
        }
    }
}

/// Returns the text of the next failed attempt that contains `part`.
async fn failure(events: &mut Events, part: &str) -> String {
    let text = events
        .find(|event| match event {
            Event::ConnectFailed(error) => {
                Some(error.to_string()).filter(|text| text.contains(part))
            }
            _ => None,
        })
        .await;
    assert!(!text.contains("token"), "{text}");
    text
}

/// Lets the client's timers run out at once.
async fn skip_time(duration: Duration) {
    tokio::time::pause();
    tokio::time::advance(duration).await;
    tokio::time::resume();
}

#[test]
fn a_proxy_that_strips_the_upgrade_is_named() {
    run(Setup::Json, async |hub| {
        let firewall = Firewall::start(hub, Policy::Strip).await;
        let connect = Client::builder(firewall.url()).connect();
        let error = with_timeout(connect).await.unwrap_err().to_string();
        assert!(error.starts_with("a proxy blocks WebSockets"), "{error}");

        firewall.set(Policy::Pass);
        let (_client, mut events) = Events::connect(Client::builder(firewall.url())).await;
        firewall.set(Policy::Strip);
        failure(&mut events, "a proxy blocks WebSockets").await;
        firewall.set(Policy::Pass);
        events
            .wait_for(|event| matches!(event, Event::Resumed))
            .await;
    });
}

#[test]
fn only_some_statuses_suggest_a_block() {
    run(Setup::Json, async |hub| {
        let firewall = Firewall::start(hub, Policy::Pass).await;
        let (_client, mut events) = Events::connect(Client::builder(firewall.url())).await;
        let blocks = [200, 403, 426, 501];
        for status in blocks.into_iter().chain([401, 404, 502, 503, 504]) {
            firewall.set(Policy::Respond(status));
            let text = failure(&mut events, &status.to_string()).await;
            assert_eq!(text.contains(MAY_BLOCK), blocks.contains(&status), "{text}");
        }
    });
}

#[test]
fn an_upgrade_that_hangs_suggests_a_block() {
    run(Setup::Json, async |hub| {
        let firewall = Firewall::start(hub, Policy::Pass).await;
        let (_client, mut events) = Events::connect(Client::builder(firewall.url())).await;
        firewall.set(Policy::Hang);
        with_timeout(firewall.hanging.notified()).await;
        skip_time(Duration::from_secs(10)).await;
        let text = failure(&mut events, "").await;
        assert!(text.contains(MAY_BLOCK), "{text}");
    });
}

#[tokio::test(start_paused = true)]
async fn a_timeout_before_the_upgrade_suggests_no_block() {
    let get_url = std::future::pending::<std::io::Result<String>>;
    let error = Client::builder_with(get_url).connect().await.unwrap_err();
    assert_eq!(error.to_string(), "the gateway did not respond");
}
