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

use super::gate::Gate;
use super::listener::{Connections, Front, Purpose};
use super::pool::Pool;
use crate::config::Config;

/// Serves `operations` on the plain HTTP and admin listeners until the future is dropped. The listeners stay
/// open for the gateway. Returns only if a listener can't be used.
pub async fn stand_in(
    config: Arc<Config>,
    http: Option<&TcpListener>,
    admin: Option<&TcpListener>,
    operations: Router,
) -> io::Error {
    // Disable keep-alive: a connection that stayed open would never reach the real gateway.
    let router =
        operations.layer(map_response(async |response: Response| ([(CONNECTION, "close")], response)));
    let gate = Gate::new(&config, Arc::default());
    let mut accepting = Vec::new();
    for (listener, purpose) in
        http.zip(Some(Purpose::Anybody)).into_iter().chain(admin.zip(Some(Purpose::Operator)))
    {
        let listener = match duplicate(listener) {
            Ok(listener) => listener,
            Err(error) => return error,
        };
        let connections = Connections {
            config: Arc::clone(&config),
            router: router.clone(),
            gate: Arc::clone(&gate),
            pool: Pool::new(config.handshakes_pending_max, config.http_connections_max),
            tasks: TaskTracker::new(),
            is_stopping: CancellationToken::new(),
        };
        accepting.push(Front { listener, tls: None, purpose, connections }.accept());
    }
    join_all(accepting).await;
    std::future::pending().await
}

fn duplicate(listener: &TcpListener) -> io::Result<TcpListener> {
    TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into())
}
