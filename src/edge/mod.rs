//! Client-facing networking: listeners, admission control, the WebSocket upgrade and socket I/O.
//!
//! # The life of a connection
//!
//! To read this module, start at [`serve`] and follow a connection through the submodules:
//!
//! 1. `listener` accepts it, if `admission` allows. `proxy` finds the client's address behind a proxy, and
//!    `tls` performs the TLS handshake. Requests then carry that address as `ConnectInfo<SocketAddr>`.
//! 2. `routes` passes each HTTP request to the client endpoint or to one of the [`HttpRoutes`].
//! 3. `upgrade` is the client endpoint. It validates the request, with `query` and `origin`, opens or resumes
//!    a session in the engine, and responds with 101.
//! 4. `socket` runs the WebSocket as one task. The hub's write loops call its writer:
//!
//! ```text
//!            ---frames---> reader ---requests---> engine
//!   client                   | pongs, the reason for closing, signs that the client is alive
//!            <--frames---- writer <--pulls-- outbox <--pushes-- engine
//! ```
//!
//! A session's outbox is the only queue of outgoing messages. The writer pulls from it whenever the socket
//! accepts more data, so a slow socket only makes its own outbox grow, up to the outbox's size limit.
//!
//! A reader of Server-Sent Events passes steps 1 to 3 too, and counts as a socket. `sse` writes its response.
//! Where a network blocks WebSockets, `http_socket` carries the bytes of step 4 in HTTP requests.
//! `write_size` limits what `tls` and `sse` hold for clients that don't read.
//!
//! Imports between the submodules run one way. `tests/lint/architecture/mod.rs` has their order.
//!
//! # Terms
//!
//! A connection is a TCP connection, and a socket is a connection that has been upgraded to WebSocket.
//! The engine is the module that runs the hubs and their sessions. Admission control limits the
//! connections per client address, and keeps the process from running out of file descriptors. Admission
//! control and the listeners reject connections before authentication. The client endpoint refuses
//! upgrades.

mod admission;
mod http_socket;
mod listener;
mod origin;
mod proxy;
mod query;
mod refusal;
mod routes;
mod shared;
mod socket;
mod sse;
mod tls;
mod unsupported;
mod upgrade;
mod write_size;

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::header::CONNECTION;
use axum::middleware::map_response;
use axum::response::Response;
use futures_util::future::join_all;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

pub use admission::Admission;
pub use listener::listen;
pub use routes::HttpRoutes;
pub use shared::Edge;
pub use socket::{Fault, FaultInjector, SocketFilter};
pub use tls::{CertificateError, SELF_SIGNED_CERTIFICATE_FILE, Tls, TlsError};

use crate::config::Config;
use crate::telemetry::{Counters, RequestAbort};
use admission::ConnectionTable;
use listener::{Listener, ListenerKind};
use shared::Shared;

/// The time that clients get to disconnect after the drain. Sockets that are still open then are treated as
/// lost connections.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(6);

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

/// Serves client sockets and `http_routes` until `shutdown` completes, then shuts down gracefully.
///
/// When `shutdown` completes:
///
/// 1. Service continues as usual for [`Config::drain_delay_seconds`].
/// 2. Waiting pulls (HTTP requests for a subscription's messages) end, and upgrades are refused from now on.
/// 3. All sockets are closed with code 1001, spread over [`Config::drain_duration`].
/// 4. The listeners close.
/// 5. The function returns when all sockets and requests have ended, or after a few seconds.
pub async fn serve(
    edge: Edge,
    listeners: Listeners,
    http_routes: HttpRoutes,
    shutdown: impl Future<Output = ()>,
) {
    let shared = Shared::new(edge, listeners.admission);
    let router = routes::router(&shared, http_routes);
    let config = &shared.edge.config;
    let http = listeners.http.map(|tcp| (tcp, None));
    let https = listeners.https.map(|(tcp, tls)| {
        let refusals = shared.edge.engine.counters().metrics.reload_refused.clone();
        let (acceptor, reload_task) = tls.into_parts(refusals);
        shared.spawn_until_shutdown(reload_task);
        (tcp, Some(acceptor))
    });
    let mut accept_tasks = JoinSet::new();
    for (tcp, tls) in http.into_iter().chain(https) {
        let listener = Listener::new(
            ListenerKind::Public,
            config,
            &shared.admission,
            router.clone(),
        );
        let listener = Listener {
            tls,
            tasks: shared.tasks.clone(),
            shutdown_token: shared.shutdown_token.clone(),
            ..listener
        };
        accept_tasks.spawn(listener.run(tcp));
    }
    shared.spawn_until_shutdown(evacuate(Arc::clone(&shared)));
    shared.tasks.spawn(Arc::clone(&shared.http_sockets).serve());
    shutdown.await;
    let drain = config.drain_duration();
    tracing::info!(
        sockets = shared.sockets.count(),
        drain_seconds = drain.as_secs(),
        "shutting down"
    );
    let delay = Duration::from_secs(config.drain_delay_seconds);
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
    shared.edge.engine.drain_pulls();
    shared.sockets.close_all(drain).await;
    shared.shutdown_token.cancel();
    // Each listener closes when its task ends. The runtime has already reported any panic.
    while accept_tasks.join_next().await.is_some() {}
    shared.tasks.close();
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, shared.tasks.wait())
        .await
        .is_err()
    {
        tracing::warn!(
            sockets = shared.sockets.count(),
            "some clients did not disconnect before the shutdown timeout"
        );
    }
}

/// Closes client sockets each time the engine orders it because the gateway is isolated from its cluster, so
/// that the clients resume on another gateway. Returns immediately if there is no cluster.
async fn evacuate(shared: Arc<Shared>) {
    let Some(mut evacuations) = shared.edge.engine.evacuation_orders() else {
        return;
    };
    while evacuations.changed().await.is_ok() {
        let scope = *evacuations.borrow_and_update();
        shared.sockets.evacuate(scope);
    }
}

/// Serves `router` (health checks, metrics and the like) on the admin listener until the future is dropped.
/// The listener has its own connection table, so it keeps responding when the public listeners are flooded.
pub async fn serve_admin(
    config: Arc<Config>,
    admission: Arc<Admission>,
    tcp_listener: TcpListener,
    router: Router,
    counters: Arc<Counters>,
) {
    let timeout = config.request_timeout();
    let router = routes::with_limits(
        router,
        ADMIN_CONNECTIONS_MAX,
        timeout,
        RequestAbort::Admin,
        &counters,
        || None,
    );
    let table = ConnectionTable::new(ADMIN_CONNECTIONS_MAX, ADMIN_CONNECTIONS_MAX);
    let listener = Listener {
        table,
        ..Listener::new(ListenerKind::Admin, &config, &admission, router)
    };
    let _cancel_on_drop = listener.shutdown_token.clone().drop_guard();
    listener.run(tcp_listener).await;
}

/// Serves `router` on the plain HTTP and admin listeners while the gateway is starting, until the future is
/// dropped. The listeners stay open, for `serve` and `serve_admin` to take over. Returns only if a listener
/// can't be used.
pub async fn serve_during_startup(
    config: Arc<Config>,
    http: Option<&TcpListener>,
    admin: Option<&TcpListener>,
    router: Router,
) -> io::Error {
    // Disable keep-alive: a connection that stayed open would keep getting the startup routes after the
    // gateway has started.
    let router = router.layer(map_response(async |response: Response| {
        ([(CONNECTION, "close")], response)
    }));
    let admission = Admission::new(&config, Arc::default());
    let mut accept_loops = Vec::new();
    for (kind, tcp) in [(ListenerKind::Public, http), (ListenerKind::Admin, admin)] {
        let Some(tcp) = tcp else { continue };
        match tcp
            .as_fd()
            .try_clone_to_owned()
            .and_then(|copy| TcpListener::from_std(copy.into()))
        {
            Ok(copy) => accept_loops
                .push(Listener::new(kind, &config, &admission, router.clone()).run(copy)),
            Err(error) => return error,
        }
    }
    join_all(accept_loops).await;
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use oncewire_core::log::BootId;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpStream;
    use tokio::sync::oneshot;
    use tokio::time::Instant;

    use super::*;
    use crate::auth::{AccessKeys, ReconnectionTokens};
    use crate::engine::Engine;
    use crate::store::MemoryStore;

    #[tokio::test(start_paused = true)]
    async fn shutdown_abandons_unfinished_requests_after_a_timeout() {
        let config = Arc::new(Config {
            request_timeout_seconds: 3600,
            ..Config::default()
        });
        let edge = Edge {
            config: Arc::clone(&config),
            identity: AccessKeys::new("a key of at least thirty-two bytes", None)
                .unwrap()
                .into(),
            reconnection_tokens: Arc::new(ReconnectionTokens::new([1; 32])),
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
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        client
            .write_all(b"GET /endless HTTP/1.1\r\nHost: x\r\n\r\n")
            .await
            .unwrap();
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
        serve(
            edge,
            listeners,
            HttpRoutes {
                api,
                ..HttpRoutes::default()
            },
            shutdown,
        )
        .await;
        let waited = stopped_at.elapsed();
        assert!(
            waited >= SHUTDOWN_TIMEOUT && waited < 2 * SHUTDOWN_TIMEOUT,
            "{waited:?} of the paused clock"
        );
    }
}
