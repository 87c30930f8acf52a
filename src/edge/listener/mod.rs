//! Accepts TCP connections, and serves HTTP on each of them. Admission control limits the connections per
//! client address, and keeps the process from running out of file descriptors.

mod allowance;
mod connection;
mod timeouts;
mod watched_body;

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use parking_lot::Mutex;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::admission::{Admission, Capacity, ConnectionTable, Rejection, client_network};
use super::tls::Acceptor;
use crate::config::Config;
use crate::telemetry::LogThrottle;
use allowance::Permits;
use connection::Connection;
pub(super) use timeouts::TimeoutStream;
use watched_body::watch_body;

/// The number of connections that the kernel queues for [`Listener::run`].
const LISTEN_BACKLOG: i32 = 4096;
/// The unsent bytes above which the kernel accepts no more for a connection. By default, it would hold megabytes for
/// each client that does not read, outside the memory budget. Bytes in flight don't count, so fast links stay fast.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 * 1024;
/// The delay before accepting again when the process or the machine has run out of a resource.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The number of connections to accept before yielding to the runtime, so that their requests get read. Until
/// its request has been read, a connection looks idle, and may be closed (evicted) to make room for a new
/// one. Without yielding, a burst of connections would evict those whose requests have already arrived.
const ACCEPT_BATCH: usize = 8;

/// Binds a listener whose accept queue is large enough for a burst of reconnecting clients. The address
/// `[::]` accepts both IPv6 and IPv4. If the kernel has no IPv6, `0.0.0.0` is bound in its place.
///
/// # Errors
/// Fails if the socket can't be created, bound to `address` or set to listen.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let is_dual_stack = address.is_ipv6() && address.ip().is_unspecified();
    let socket = match Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    ) {
        Err(_) if is_dual_stack => {
            return listen((std::net::Ipv4Addr::UNSPECIFIED, address.port()).into());
        }
        socket => socket?,
    };
    if is_dual_stack {
        socket.set_only_v6(false)?;
    }
    // Allow binding the port again right after a restart.
    socket.set_reuse_address(true)?;
    // Accepted connections inherit this.
    #[cfg(target_os = "linux")]
    socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(LISTEN_BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// The kind of traffic that a listener serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ListenerKind {
    /// Clients and applications. Anybody may connect.
    Public,
    /// Health checks, metrics and the admin API. It is exempt from the limit per address, and from the rule
    /// that only resumes are admitted when file descriptors are short.
    Admin,
}

/// The settings and state that all connections of one TCP listener share.
pub(super) struct Listener {
    pub kind: ListenerKind,
    /// The TLS acceptor, if this listener serves HTTPS.
    pub tls: Option<Acceptor>,
    pub config: Arc<Config>,
    pub router: Router,
    pub admission: Arc<Admission>,
    /// The connections that are not WebSockets yet. The table limits their number. At the limit it evicts
    /// connections that are waiting for their client.
    pub table: Arc<ConnectionTable>,
    /// The permits for which connections wait if they send a lot.
    pub permits: Permits,
    /// Tracks the tasks of the connections.
    pub tasks: TaskTracker,
    /// When cancelled, stops the accept loop and closes each HTTP connection after its current request.
    pub shutdown_token: CancellationToken,
}

impl Listener {
    /// Creates a plain HTTP listener whose table has the limits of `config`.
    pub fn new(
        kind: ListenerKind,
        config: &Arc<Config>,
        admission: &Arc<Admission>,
        router: Router,
    ) -> Self {
        Self {
            kind,
            tls: None,
            config: Arc::clone(config),
            router,
            admission: Arc::clone(admission),
            table: ConnectionTable::new(config.handshakes_max(), config.http_connections_max),
            permits: Permits::default(),
            tasks: TaskTracker::new(),
            shutdown_token: CancellationToken::new(),
        }
    }

    /// Accepts connections on `tcp` until `shutdown_token` is cancelled.
    ///
    /// At the table's limit, each new connection evicts one that is waiting for its client. If none can be
    /// evicted, new connections wait in order and are not refused.
    pub async fn run(self, tcp: TcpListener) {
        let listener = Arc::new(self);
        listener.admission.register_table(&listener.table);
        listener
            .shutdown_token
            .run_until_cancelled(listener.accept_loop(tcp))
            .await;
    }

    async fn accept_loop(self: &Arc<Self>, tcp: TcpListener) {
        let throttle = LogThrottle::new("accepting connections failed", "");
        let log_failure = |error: &dyn Display| {
            if throttle.should_log(Instant::now()) {
                tracing::warn!(%error, "can't accept connections; retrying");
            }
        };
        loop {
            for _ in 0..ACCEPT_BATCH {
                match tcp.accept().await {
                    Ok((stream, peer)) => {
                        tracing::debug!(%peer, "connection accepted");
                        match self.admit(peer, &log_failure).await {
                            Ok(connection) => connection.start(stream),
                            Err(reason) => self.admission.report_rejection(reason, peer),
                        }
                    }
                    Err(error) if is_connection_error(&error) => {
                        tracing::debug!(%error, "connection lost")
                    }
                    Err(error) => {
                        log_failure(&error);
                        self.admission.free_capacity();
                        sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
            }
            tokio::task::yield_now().await;
        }
    }

    /// Admits an accepted connection, unless its address is at its limit. If file descriptors or table slots
    /// are short, evicts other connections or waits. Calls `log_failure` whenever it has to wait for
    /// descriptors.
    async fn admit(
        self: &Arc<Self>,
        peer: SocketAddr,
        log_failure: &impl Fn(&dyn Display),
    ) -> Result<Connection, Rejection> {
        let permit = self
            .admission
            .acquire(peer.ip(), self.is_public())
            .ok_or(Rejection::AddressLimit)?;
        let capacity = loop {
            match self.admission.capacity() {
                Capacity::Exhausted => {
                    log_failure(&"nearly all descriptors are in use");
                    self.admission.free_capacity();
                    // Retry as soon as a connection ends, which takes microseconds after an eviction. A fixed
                    // pause would let a flood of clients fill the kernel's listen backlog.
                    let _ =
                        timeout(ACCEPT_RETRY_DELAY, self.admission.wait_for_connection_end()).await;
                }
                Capacity::ResumesOnly if self.admission.free_capacity() => {
                    break Capacity::Available;
                }
                capacity => break capacity,
            }
        };
        let capacity = if self.is_public() {
            capacity
        } else {
            Capacity::Available
        };
        let stage_handle = self.table.insert(client_network(peer.ip())).await;
        Ok(Connection {
            listener: Arc::clone(self),
            peer,
            permit,
            stage_handle,
            capacity,
            answered_at: Mutex::default(),
        })
    }

    fn is_public(&self) -> bool {
        self.kind == ListenerKind::Public
    }
}

/// Returns true if an accept error affects only that one connection. Other errors, above all running out of
/// descriptors, are treated as temporary: the accept loop pauses and tries again, and existing connections
/// are unaffected.
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::Interrupted
    )
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

    use super::*;

    #[tokio::test]
    async fn the_ipv6_wildcard_accepts_both_address_families() {
        let listener = listen((Ipv6Addr::UNSPECIFIED, 0).into()).unwrap();
        let port = listener.local_addr().unwrap().port();
        let has_ipv6 = std::net::TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok();
        let ipv6 = has_ipv6.then_some(IpAddr::from(Ipv6Addr::LOCALHOST));
        for address in ipv6.into_iter().chain([Ipv4Addr::LOCALHOST.into()]) {
            let _client = tokio::net::TcpStream::connect((address, port))
                .await
                .unwrap();
            assert_eq!(
                listener.accept().await.unwrap().1.ip().to_canonical(),
                address
            );
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn the_kernel_holds_little_for_a_client_that_does_not_read() {
        let listener = listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let client = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        client.set_recv_buffer_size(4096).unwrap();
        client
            .connect(&listener.local_addr().unwrap().into())
            .unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let socket = socket2::SockRef::from(&stream);
        socket.set_send_buffer_size(8 << 20).unwrap();
        let mut held_bytes = 0;
        while let Ok(bytes) = socket.send(&[0; 4096]) {
            held_bytes += bytes;
        }
        assert!(held_bytes <= 2 * UNSENT_BYTES_MAX as usize, "{held_bytes}");
    }

    #[test]
    fn running_out_of_descriptors_is_not_a_connection_error() {
        const ENFILE: i32 = 23;
        const EMFILE: i32 = 24;
        for code in [ENFILE, EMFILE] {
            assert!(!is_connection_error(&io::Error::from_raw_os_error(code)));
        }
        assert!(is_connection_error(
            &io::ErrorKind::ConnectionAborted.into()
        ));
    }
}
