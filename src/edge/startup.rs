//! A temporary HTTP server that answers on the listeners while the gateway is starting.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

use axum::Router;
use axum::http::header::CONNECTION;
use axum::middleware::map_response;
use axum::response::Response;
use futures_util::future::join_all;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::admission::Admission;
use super::listener::{Listener, ListenerKind, ListenerState};
use super::pool::Pool;
use crate::config::Config;

/// Serves `routes` on the plain HTTP and admin listeners until the future is dropped. The listeners stay
/// open for the gateway. Returns only if a listener can't be used.
pub async fn serve_during_startup(
    config: Arc<Config>,
    http: Option<&TcpListener>,
    admin: Option<&TcpListener>,
    routes: Router,
) -> io::Error {
    // Disable keep-alive: a connection that stayed open would never reach the real gateway.
    let router = routes.layer(map_response(async |response: Response| ([(CONNECTION, "close")], response)));
    let admission = Admission::new(&config, Arc::default());
    let mut accept_loops = Vec::new();
    for (listener, kind) in
        http.zip(Some(ListenerKind::Public)).into_iter().chain(admin.zip(Some(ListenerKind::Admin)))
    {
        let listener = match clone_listener(listener) {
            Ok(listener) => listener,
            Err(error) => return error,
        };
        let state = ListenerState {
            config: Arc::clone(&config),
            router: router.clone(),
            admission: Arc::clone(&admission),
            pool: Pool::new(config.handshakes_pending_max, config.http_connections_max),
            tasks: TaskTracker::new(),
            shutdown_token: CancellationToken::new(),
        };
        accept_loops.push(Listener { listener, tls: None, kind, state }.run());
    }
    join_all(accept_loops).await;
    std::future::pending().await
}

fn clone_listener(listener: &TcpListener) -> io::Result<TcpListener> {
    TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into())
}
