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

mod admission;
mod connect_event;
mod fallback;
mod faults;
mod listener;
mod new_session;
mod origin;
mod pool;
mod proxy;
mod query;
mod ranked_groups;
mod refusals;
mod registry;
mod rejections;
mod routes;
mod socket;
mod startup;
mod timeouts;
mod tls;
mod upgrade;
mod upgrade_request;
mod watched_body;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use admission::Admission;
pub use faults::{Fault, FaultInjector};
pub use listener::listen;
pub use routes::HttpRoutes;
pub use startup::serve_during_startup;
pub use tls::{CertificateError, SELF_SIGNED_CERTIFICATE_FILE, Tls, TlsError};

use crate::auth::ReconnectionTokens;
use crate::config::Config;
use crate::engine::Engine;
use crate::identity::Authenticator;
use crate::telemetry::{Counters, RequestAbort};
use listener::{Listener, ListenerKind, ListenerState};
use pool::Pool;
use refusals::RefusalReporter;
use registry::SocketRegistry;
use socket::PartialMessages;

/// The time that clients get to disconnect at shutdown. Sessions whose sockets are still open after that are
/// detached as if the sockets had been lost.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(6);

/// The dependencies of client sockets on the rest of the gateway.
pub struct Edge {
    /// The gateway's configuration.
    pub config: Arc<Config>,
    /// The verifier of client access tokens.
    pub identity: Authenticator,
    /// The issuer and verifier of reconnection tokens.
    pub reconnection_tokens: ReconnectionTokens,
    /// The engine that runs the hubs and their sessions.
    pub engine: Engine,
    /// The fault injector, if fault injection is enabled.
    pub faults: Option<Arc<FaultInjector>>,
}

/// The listeners for clients and applications.
pub struct Listeners {
    /// The plain HTTP listener.
    pub http: Option<TcpListener>,
    /// The HTTPS listener and its TLS configuration.
    pub https: Option<(TcpListener, Tls)>,
    /// Admission control, shared with all other listeners of the process.
    pub admission: Arc<Admission>,
}

/// The maximum number of concurrent HTTP connections of [`serve_admin`].
const ADMIN_CONNECTIONS_MAX: usize = 64;

/// The state shared by all connections.
struct Shared {
    edge: Edge,
    admission: Arc<Admission>,
    /// Limits concurrent `disconnected` events for sessions that a handler accepted but that never opened.
    disconnect_event_permits: Arc<Semaphore>,
    sockets: Arc<SocketRegistry>,
    partial_messages: Arc<PartialMessages>,
    refusals: RefusalReporter,
    tasks: TaskTracker,
    shutdown_token: CancellationToken,
}

impl Shared {
    fn new(edge: Edge, admission: Arc<Admission>) -> Arc<Self> {
        let engine = edge.engine.clone();
        let budget = admission.socket_budget(move || engine.hub_descriptors());
        let sockets = SocketRegistry::with_budget(
            edge.config.connections_max,
            budget,
            Arc::clone(edge.engine.counters()),
        );
        admission.register_sockets(Arc::downgrade(&sockets));
        Arc::new(Self {
            admission,
            sockets,
            partial_messages: PartialMessages::new(Arc::clone(edge.engine.memory_budget())),
            disconnect_event_permits: Arc::new(Semaphore::new(new_session::DISCONNECT_EVENTS_MAX)),
            refusals: RefusalReporter::new(edge.engine.counters()),
            tasks: TaskTracker::new(),
            shutdown_token: CancellationToken::new(),
            edge,
        })
    }
}

/// Serves client sockets and `operations` until `shutdown` completes, then shuts down gracefully.
///
/// Service continues as usual for [`Config::drain_delay_seconds`]. Then upgrades are refused, and all sockets
/// are closed with 1001, spread over [`Config::drain_duration`]. Finally the listeners close, and the function returns
/// when all sockets have ended, or after a few seconds.
pub async fn serve(
    edge: Edge,
    listeners: Listeners,
    http_routes: HttpRoutes,
    shutdown: impl Future<Output = ()>,
) {
    let shared = Shared::new(edge, Arc::clone(&listeners.admission));
    let router = routes::router(&shared, http_routes);
    let http = listeners.http.map(|listener| (listener, None));
    let https = listeners.https.map(|(listener, tls)| {
        let (acceptor, reload_task) = tls.into_parts();
        shared.tasks.spawn(shared.shutdown_token.clone().run_until_cancelled_owned(reload_task));
        (listener, Some(acceptor))
    });
    let mut accept_tasks = JoinSet::new();
    for (listener, tls) in http.into_iter().chain(https) {
        let config = &shared.edge.config;
        let state = ListenerState {
            config: Arc::clone(config),
            router: router.clone(),
            admission: Arc::clone(&listeners.admission),
            pool: Pool::new(config.handshakes_pending_max, config.http_connections_max),
            tasks: shared.tasks.clone(),
            shutdown_token: shared.shutdown_token.clone(),
        };
        accept_tasks.spawn(Listener { listener, tls, kind: ListenerKind::Public, state }.run());
    }
    shared
        .tasks
        .spawn(shared.shutdown_token.clone().run_until_cancelled_owned(evacuate(Arc::clone(&shared))));
    shutdown.await;
    let drain = shared.edge.config.drain_duration();
    tracing::info!(sockets = shared.sockets.count(), drain_seconds = drain.as_secs(), "shutting down");
    let delay = Duration::from_secs(shared.edge.config.drain_delay_seconds);
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
    shared.sockets.close_all(drain).await;
    shared.shutdown_token.cancel();
    // Each listener closes when its task ends. The runtime has already reported any panic.
    while accept_tasks.join_next().await.is_some() {}
    shared.tasks.close();
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, shared.tasks.wait()).await.is_err() {
        tracing::warn!(sockets = shared.sockets.count(), "some clients did not go away in time");
    }
}

/// Closes client sockets while the gateway is isolated from its cluster.
async fn evacuate(shared: Arc<Shared>) {
    let Some(mut evacuations) = shared.edge.engine.evacuation_orders() else { return };
    while evacuations.changed().await.is_ok() {
        let scope = *evacuations.borrow_and_update();
        shared.sockets.evacuate(scope);
    }
}

/// Serves `operations`, such as health checks and metrics, until the future is dropped. The listener has its
/// own connection pool, so it keeps responding when the public listeners are flooded.
pub async fn serve_admin(
    config: Arc<Config>,
    admission: Arc<Admission>,
    listener: TcpListener,
    router: Router,
    counters: Arc<Counters>,
) {
    let shutdown_token = CancellationToken::new();
    let _stop = shutdown_token.clone().drop_guard();
    let timeout = Duration::from_secs(config.request_timeout_seconds);
    let state = ListenerState {
        router: routes::with_limits(router, ADMIN_CONNECTIONS_MAX, timeout, RequestAbort::Admin, counters),
        admission,
        pool: Pool::new(ADMIN_CONNECTIONS_MAX, ADMIN_CONNECTIONS_MAX),
        tasks: TaskTracker::new(),
        shutdown_token,
        config,
    };
    Listener { listener, tls: None, kind: ListenerKind::Admin, state }.run().await;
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
    async fn shutdown_abandons_unfinished_requests_after_a_timeout() {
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
        let listeners = Listeners {
            http: Some(listener),
            https: None,
            admission: Admission::new(&edge.config, Arc::default()),
        };
        let api = Router::new().route("/endless", endless);
        serve(edge, listeners, HttpRoutes { api, ..HttpRoutes::default() }, shutdown).await;
        let waited = stopped_at.elapsed();
        assert!(
            waited >= SHUTDOWN_TIMEOUT && waited < 2 * SHUTDOWN_TIMEOUT,
            "{waited:?} of the paused clock"
        );
    }
}
