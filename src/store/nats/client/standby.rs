//! Keeps an idle connection, a standby, to each NATS server.
//!
//! Each of several URLs counts as one server. If there is only one URL, each address of its host does. The NATS
//! client checks all certificates against one name, so it could not dial the addresses of several names.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use async_nats::ServerAddr;
use async_nats::connection::State;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::login::Login;
use super::router::Requester;
use crate::store::nats::errors::{CONNECTIONS_ADVICE, is_connection_limit};
use crate::store::nats::settings::NatsSettings;
use crate::telemetry::LogThrottle;

/// The pause before the host is looked up again, and the servers without a standby are dialed again.
const REFRESH_PAUSE: Duration = Duration::from_secs(1);
/// The time after which a lookup of the host counts as failed.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of a host's addresses that get a standby.
const ADDRESSES_MAX: usize = 16;
const REFUSED: &str =
    "NATS refuses a standby connection, which is needed to leave a server that is cut off";

/// The addresses that tests give to a URL in place of DNS.
#[cfg(test)]
pub static FAKE_DNS: parking_lot::Mutex<std::collections::BTreeMap<String, Vec<SocketAddr>>> =
    parking_lot::Mutex::new(std::collections::BTreeMap::new());

/// An idle connection to one server. It shows whether that server reaches a stream's leader when the main
/// connection does not.
#[derive(Clone)]
pub struct Standby {
    pub address: ServerAddr,
    pub requester: Requester,
}

/// Starts to maintain the standbys in the background, until the returned receiver and its clones are dropped.
/// Returns `None` if there is one URL and one replica, because there is then no other server to move to.
pub fn spawn(settings: &NatsSettings, login: &Login) -> Option<watch::Receiver<Vec<Standby>>> {
    if settings.replicas == 1 && settings.urls.len() == 1 {
        return None;
    }
    let (sender, standbys) = watch::channel(Vec::new());
    tokio::spawn(maintain(settings.clone(), login.clone(), sender));
    Some(standbys)
}

async fn maintain(settings: NatsSettings, login: Login, standbys: watch::Sender<Vec<Standby>>) {
    let mut addresses = settings.servers();
    let throttle = LogThrottle::new(REFUSED, "");
    while !standbys.is_closed() {
        // While DNS fails, the previous addresses stay in use.
        if let Some(url) = settings.only_server()
            && let Some(found) = look_up(&url).await
        {
            addresses =
                Vec::from_iter(found.iter().take(ADDRESSES_MAX).flat_map(|address| {
                    format!("{}://{address}", url.scheme()).parse::<ServerAddr>()
                }));
        }
        standbys.send_if_modified(|standbys| {
            let count = standbys.len();
            standbys.retain(|standby| {
                addresses.contains(&standby.address)
                    && standby.requester.client.connection_state() == State::Connected
            });
            standbys.len() < count
        });
        let mut dials = FuturesUnordered::new();
        for address in &addresses {
            let is_there = |standby: &Standby| standby.address == *address;
            if !standbys.borrow().iter().any(is_there) {
                dials.push(dial(&login, address.clone(), &throttle));
            }
        }
        while let Some(outcome) = dials.next().await {
            if let Some(standby) = outcome {
                standbys.send_modify(|standbys| standbys.push(standby));
            }
        }
        sleep(REFRESH_PAUSE).await;
    }
}

/// Returns the addresses of the host in `url`, or `None` if DNS fails.
async fn look_up(url: &ServerAddr) -> Option<Vec<SocketAddr>> {
    #[cfg(test)]
    if let Some(addresses) = FAKE_DNS.lock().get(url.as_url_str()) {
        return Some(addresses.clone());
    }
    let found = timeout(LOOKUP_TIMEOUT, url.socket_addrs()).await;
    let mut addresses = Vec::from_iter(found.ok()?.ok()?);
    // DNS may rotate the addresses, which must not change those that are within `ADDRESSES_MAX`.
    addresses.sort();
    addresses.dedup();
    Some(addresses)
}

async fn dial(login: &Login, address: ServerAddr, throttle: &LogThrottle) -> Option<Standby> {
    // A client that is reconnecting does not notice that it was dropped. Without a limit, it would dial an
    // address that has left DNS for ever.
    let options = login.options().name("oncewire standby").max_reconnects(1);
    let outcome = options.connect(address.clone()).await;
    if let Err(error) = &outcome
        && is_connection_limit(&error.to_string())
        && throttle.should_log(Instant::now())
    {
        tracing::warn!("{REFUSED}: {CONNECTIONS_ADVICE}");
    }
    let client = outcome.ok()?;
    let requester = Requester::start(client).await.ok()?;
    Some(Standby { address, requester })
}
