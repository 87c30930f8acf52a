//! Client-facing networking: listeners, admission control, the WebSocket upgrade and socket I/O.
//!
//! ```text
//! accept -> (TLS) -> HTTP head -> validate -> (connect handler) -> engine attaches -> 101
//! Each socket then has two tasks:
//!
//!            read side --frames of one read--> reader task --requests--> engine
//!   client                                        | link: pong, close, liveness
//!            write side <--one write-- writer task <--pulls-- outbox <--pushes-- engine
//! ```
//! A session's outbox is the only queue. The writer pulls from it whenever the socket accepts more data, so a
//! slow socket only makes its own outbox grow, up to the limit.
//!
//! Requests carry the client's address as `ConnectInfo<SocketAddr>`, also behind a trusted proxy. This module
//! does not deal with stores, groups or message contents.

mod absent;
mod all_sockets;
mod awaited_body;
mod connect_event;
mod faults;
mod gate;
mod listener;
mod new_session;
mod origin;
mod patient;
mod pool;
mod proxied;
mod query;
mod refusals;
mod routes;
mod shares;
mod socket;
mod stand_in;
mod tls;
mod turned_away;
mod upgrade_answer;
mod upgrade_request;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use faults::{Fault, Faults};
pub use gate::Gate;
pub use listener::listen;
pub use routes::Operations;
pub use stand_in::stand_in;
pub use tls::{CertificateError, SELF_SIGNED_CERTIFICATE_FILE, Tls, TlsError};

use crate::auth::ReconnectionTokens;
use crate::config::Config;
use crate::engine::Engine;
use crate::identity::Identity;
use crate::telemetry::{Counters, RequestShed};
use all_sockets::Sockets;
use listener::{Connections, Front, Purpose};
use pool::Pool;
use refusals::Refusals;
use socket::HalfMessages;

/// The time that clients get to disconnect at shutdown. Sessions whose sockets are still open after that are
/// detached as if the sockets had been lost.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(6);

/// The dependencies of client sockets on the rest of the gateway.
pub struct Edge {
    /// The gateway's configuration.
    pub config: Arc<Config>,
    /// The verifier of client access tokens.
    pub identity: Identity,
    /// The issuer and verifier of reconnection tokens.
    pub reconnection_tokens: ReconnectionTokens,
    /// The engine that runs the hubs and their sessions.
    pub engine: Engine,
    /// The fault injector, if fault injection is enabled.
    pub faults: Option<Arc<Faults>>,
}

/// The listeners for clients and applications.
pub struct Listeners {
    /// The plain HTTP listener.
    pub http: Option<TcpListener>,
    /// The HTTPS listener and its TLS configuration.
    pub https: Option<(TcpListener, Tls)>,
    /// Admission control, shared with all other listeners of the process.
    pub gate: Arc<Gate>,
}

/// The maximum number of concurrent HTTP connections of [`serve_operator`].
const OPERATOR_CONNECTIONS_MAX: usize = 64;

/// The state shared by all connections.
struct Shared {
    edge: Edge,
    gate: Arc<Gate>,
    /// Limits concurrent `disconnected` events for sessions that a handler accepted but that never opened.
    farewells: Arc<Semaphore>,
    sockets: Arc<Sockets>,
    half_messages: Arc<HalfMessages>,
    refusals: Refusals,
    tasks: TaskTracker,
    is_stopping: CancellationToken,
}

impl Shared {
    fn new(edge: Edge, gate: Arc<Gate>) -> Arc<Self> {
        let engine = edge.engine.clone();
        let budget = gate.socket_budget(move || engine.hub_descriptors());
        let sockets =
            Sockets::with_budget(edge.config.connections_max, budget, Arc::clone(edge.engine.counters()));
        gate.add_sockets(Arc::downgrade(&sockets));
        Arc::new(Self {
            gate,
            sockets,
            half_messages: HalfMessages::new(Arc::clone(edge.engine.memory_budget())),
            farewells: Arc::new(Semaphore::new(new_session::FAREWELLS_MAX)),
            refusals: Refusals::new(edge.engine.counters()),
            tasks: TaskTracker::new(),
            is_stopping: CancellationToken::new(),
            edge,
        })
    }
}

/// Serves client sockets and `operations` until `shutdown` completes, then shuts down gracefully.
///
/// Service continues as usual for [`Config::drain_delay_seconds`]. Then upgrades are refused, and all sockets
/// are closed with 1001, spread over [`Config::drain`]. Finally the listeners close, and the function returns
/// when all sockets have ended, or after a few seconds.
pub async fn serve(
    edge: Edge,
    listeners: Listeners,
    operations: Operations,
    shutdown: impl Future<Output = ()>,
) {
    let shared = Shared::new(edge, Arc::clone(&listeners.gate));
    let router = routes::router(&shared, operations);
    let http = listeners.http.map(|listener| (listener, None));
    let https = listeners.https.map(|(listener, tls)| {
        let (acceptor, reloading) = tls.into_parts();
        shared.tasks.spawn(shared.is_stopping.clone().run_until_cancelled_owned(reloading));
        (listener, Some(acceptor))
    });
    let mut accepting = JoinSet::new();
    for (listener, tls) in http.into_iter().chain(https) {
        let config = &shared.edge.config;
        let connections = Connections {
            config: Arc::clone(config),
            router: router.clone(),
            gate: Arc::clone(&listeners.gate),
            pool: Pool::new(config.handshakes_pending_max, config.http_connections_max),
            tasks: shared.tasks.clone(),
            is_stopping: shared.is_stopping.clone(),
        };
        accepting.spawn(Front { listener, tls, purpose: Purpose::Anybody, connections }.accept());
    }
    shared.tasks.spawn(shared.is_stopping.clone().run_until_cancelled_owned(evacuate(Arc::clone(&shared))));
    shutdown.await;
    let drain = shared.edge.config.drain();
    tracing::info!(sockets = shared.sockets.count(), drain_seconds = drain.as_secs(), "shutting down");
    let delay = Duration::from_secs(shared.edge.config.drain_delay_seconds);
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
    shared.sockets.close_all(drain).await;
    shared.is_stopping.cancel();
    // Each listener closes when its task ends. The runtime has already reported any panic.
    while accepting.join_next().await.is_some() {}
    shared.tasks.close();
    if tokio::time::timeout(SHUTDOWN_WAIT, shared.tasks.wait()).await.is_err() {
        tracing::warn!(sockets = shared.sockets.count(), "some clients did not go away in time");
    }
}

/// Closes client sockets while the gateway is isolated from its cluster.
async fn evacuate(shared: Arc<Shared>) {
    let Some(mut orders) = shared.edge.engine.orders_to_send_away() else { return };
    while orders.changed().await.is_ok() {
        let order = *orders.borrow_and_update();
        shared.sockets.evacuate(order);
    }
}

/// Serves `operations`, such as health checks and metrics, until the future is dropped. The listener has its
/// own connection pool, so it keeps responding when the public listeners are flooded.
pub async fn serve_operator(
    config: Arc<Config>,
    gate: Arc<Gate>,
    listener: TcpListener,
    operations: Router,
    counters: Arc<Counters>,
) {
    let is_stopping = CancellationToken::new();
    let _stop = is_stopping.clone().drop_guard();
    let timeout = Duration::from_secs(config.request_timeout_seconds);
    let connections = Connections {
        router: routes::limited(
            operations,
            OPERATOR_CONNECTIONS_MAX,
            timeout,
            RequestShed::Operator,
            counters,
        ),
        gate,
        pool: Pool::new(OPERATOR_CONNECTIONS_MAX, OPERATOR_CONNECTIONS_MAX),
        tasks: TaskTracker::new(),
        is_stopping,
        config,
    };
    Front { listener, tls: None, purpose: Purpose::Operator, connections }.accept().await;
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use oncewire_protocol::log::BootId;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpStream;
    use tokio::sync::oneshot;
    use tokio::time::Instant;

    use super::*;
    use crate::auth::AccessKeys;
    use crate::store::MemoryStore;

    #[tokio::test(start_paused = true)]
    async fn whoever_does_not_come_to_an_end_is_left_after_a_while() {
        let config = Arc::new(Config { request_timeout_seconds: 3600, ..Config::default() });
        let edge = Edge {
            config: Arc::clone(&config),
            identity: AccessKeys::new("a key of at least thirty-two bytes", None).unwrap().into(),
            reconnection_tokens: ReconnectionTokens::new([1; 32]),
            engine: Engine::new(config, Arc::new(MemoryStore::default()), BootId(1)),
            faults: None,
        };
        let (started, start) = oneshot::channel();
        let started = Arc::new(parking_lot::Mutex::new(Some(started)));
        let endless = get(async move || {
            let _ = started.lock().take().map(|started| started.send(()));
            std::future::pending::<()>().await
        });
        let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.write_all(b"GET /endless HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let mut stopped_at = Instant::now();
        let shutdown = async {
            start.await.unwrap();
            stopped_at = Instant::now();
        };
        let listeners =
            Listeners { http: Some(listener), https: None, gate: Gate::new(&edge.config, Arc::default()) };
        let api = Router::new().route("/endless", endless);
        serve(edge, listeners, Operations { api, ..Operations::default() }, shutdown).await;
        let waited = stopped_at.elapsed();
        assert!(waited >= SHUTDOWN_WAIT && waited < 2 * SHUTDOWN_WAIT, "{waited:?} of the paused clock");
    }
}
