//! The control socket: a Unix socket in the data directory, on which a running gateway serves the
//! admin API's operations for backups and for changes of rules.
//!
//! Requests need no key, because the socket's file mode admits only the user that runs the gateway.
//! Each connection carries one HTTP request.

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::{Method, Request};
use axum::{Extension, Router};
use http_body_util::BodyExt as _;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use serde::de::DeserializeOwned;
use socket2::{Domain, SockAddr, Type};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;
use url::form_urlencoded;

use super::api::responses::ErrorBody;
use super::api::{self, Caller};
use crate::engine::Engine;
use crate::store::{CONTROL_SOCKET, EmbeddedStore};
use crate::telemetry::LogThrottle;

/// Maximum number of connections served at once. Further connections wait.
const CONNECTIONS_MAX: usize = 4;
/// Maximum size of a request's head, in bytes. No operation reads a body.
const REQUEST_BYTES_MAX: usize = 16 * 1024;
/// Time that a client has to send its request after its connection is accepted.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a path that is used as a Unix socket address, in bytes. It is a little below the
/// operating system's limit. If the control socket's path is longer, a short path through a symbolic link to
/// the data directory is used as its address.
const ADDRESS_BYTES_MAX: usize = 100;

/// An error from a request to a running gateway.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// Connecting to the control socket failed.
    #[error("could not reach the gateway that uses {directory}: {source}")]
    Unreachable {
        /// The data directory.
        directory: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The connection ended before the response was complete.
    #[error("the gateway closed the connection before it had finished")]
    Disconnected(#[from] hyper::Error),
    /// The request is invalid, the gateway refused it or failed, or the response can't be parsed.
    #[error("{0}")]
    Failed(String),
}

/// The listening control socket. Dropping it removes the socket file.
pub struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
    router: Router,
}

impl ControlSocket {
    /// Binds the control socket in `directory`, replacing any stale socket file.
    ///
    /// This process must have exclusive use of the directory. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Fails if the file system does not support sockets, or permission is denied.
    pub fn listen(directory: &Path, store: Arc<EmbeddedStore>, engine: Engine) -> io::Result<Self> {
        let path = directory.join(CONTROL_SOCKET);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let socket = socket2::Socket::new(Domain::UNIX, Type::STREAM, None)?;
        with_address(directory, |address| socket.bind(address))?;
        // It is safe to restrict the file mode after `bind`, because clients cannot connect until `listen` is
        // called.
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        socket.listen(CONNECTIONS_MAX as i32)?;
        socket.set_nonblocking(true)?;
        Ok(Self {
            listener: UnixListener::from_std(OwnedFd::from(socket).into())?,
            path,
            router: api::control_router(engine, store),
        })
    }

    /// Serves connections forever. Dropping the future cancels any backups in progress.
    pub async fn serve(self) {
        let mut connections = JoinSet::new();
        let failure_throttle = LogThrottle::new("accepting on the control socket failed", "");
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => {
                        connections.spawn(serve_connection(stream, self.router.clone()));
                    }
                    Err(error) => {
                        if failure_throttle.should_log(Instant::now()) {
                            tracing::warn!(%error, "accepting on the control socket failed; retrying");
                        }
                        tokio::time::sleep(Duration::from_secs(1)).await;
                    }
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        // A failure is harmless: the next start removes the stale file.
        let _ = fs::remove_file(&self.path);
    }
}

async fn serve_connection(stream: UnixStream, router: Router) {
    let name = match stream.peer_cred() {
        Ok(peer) => format!("uid:{}", peer.uid()),
        Err(_) => "uid:unknown".to_owned(),
    };
    let router = router.layer(Extension(Caller {
        name,
        address: None,
    }));
    let connection = hyper::server::conn::http1::Builder::new()
        .keep_alive(false)
        .max_buf_size(REQUEST_BYTES_MAX)
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_TIMEOUT)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    if let Err(error) = connection.await {
        tracing::debug!(%error, "a connection to the control socket failed");
    }
}

/// Requests `/admin/api/{operation}` from the gateway that uses `directory`, and parses the JSON
/// response. There is no timeout, because a backup can take very long.
///
/// # Errors
/// Fails if the gateway is unreachable, or does not complete the operation.
pub async fn call<T: DeserializeOwned>(
    directory: &Path,
    method: Method,
    operation: &str,
    query: &[(&str, &str)],
) -> Result<T, ControlError> {
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(query)
        .finish();
    let request = Request::builder()
        .method(method)
        .uri(format!("/admin/api/{operation}?{query}"))
        .body(Body::empty())
        .map_err(|error| ControlError::Failed(error.to_string()))?;
    let stream = connect(directory).map_err(|source| ControlError::Unreachable {
        directory: directory.display().to_string(),
        source,
    })?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let _connection_task = AbortOnDropHandle::new(tokio::spawn(connection));
    let response = sender.send_request(request).await?;
    let status = response.status();
    let body = response.into_body().collect().await?.to_bytes();
    let unexpected = |_| ControlError::Failed(format!("unexpected response: {status}"));
    if !status.is_success() {
        let error: ErrorBody = serde_json::from_slice(&body).map_err(unexpected)?;
        return Err(ControlError::Failed(error.message));
    }
    serde_json::from_slice(&body).map_err(unexpected)
}

fn connect(directory: &Path) -> io::Result<UnixStream> {
    let socket = socket2::Socket::new(Domain::UNIX, Type::STREAM, None)?;
    with_address(directory, |address| socket.connect(address))?;
    socket.set_nonblocking(true)?;
    UnixStream::from_std(OwnedFd::from(socket).into())
}

/// Calls `operation` with the address of the control socket in `directory`. If the socket's path is too long
/// for a socket address, the address is a shorter path through a symbolic link to `directory`.
fn with_address<T>(
    directory: &Path,
    operation: impl FnOnce(&SockAddr) -> io::Result<T>,
) -> io::Result<T> {
    let path = directory.join(CONTROL_SOCKET);
    if path.as_os_str().len() <= ADDRESS_BYTES_MAX {
        return operation(&SockAddr::unix(&path)?);
    }
    if !cfg!(target_os = "linux") {
        return with_temporary_link(directory, operation);
    }
    // On Linux, open the directory, so that `/proc/self/fd/N` is a link to it. Unlike `with_temporary_link`,
    // this needs no writable `/tmp`, which a container may lack.
    let open_dir = fs::File::open(directory)?;
    let path = Path::new("/proc/self/fd")
        .join(open_dir.as_raw_fd().to_string())
        .join(CONTROL_SOCKET);
    operation(&SockAddr::unix(path)?)
}

/// Calls `operation` with a short address for the control socket in `directory`. The address goes through a
/// symbolic link in `/tmp`, which exists only during the call.
fn with_temporary_link<T>(
    directory: &Path,
    operation: impl FnOnce(&SockAddr) -> io::Result<T>,
) -> io::Result<T> {
    // Don't use `TMPDIR`, whose path may itself be too long.
    let link = PathBuf::from(format!("/tmp/oncewire-{}", uuid::Uuid::new_v4()));
    std::os::unix::fs::symlink(fs::canonicalize(directory)?, &link)?;
    let result = SockAddr::unix(link.join(CONTROL_SOCKET)).and_then(|address| operation(&address));
    let _ = fs::remove_file(&link);
    result
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use serde_json::Value;
    use tempfile::TempDir;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::config::Durability;

    struct TestServer {
        directory: PathBuf,
        temp_dir: TempDir,
        task: tokio::task::JoinHandle<()>,
    }

    impl Drop for TestServer {
        fn drop(&mut self) {
            self.task.abort();
        }
    }

    /// Serves the control socket of a new data directory whose path is lengthened by about `extra_chars`
    /// characters.
    fn serve(extra_chars: usize) -> TestServer {
        let temp_dir = TempDir::new().unwrap();
        let mut directory = temp_dir.path().join("data");
        for _ in 0..extra_chars / 50 {
            directory.push("x".repeat(50));
        }
        let store = Arc::new(EmbeddedStore::open(&directory, |_| Durability::Sync).unwrap());
        let engine = Engine::new(
            Arc::default(),
            store.clone(),
            oncewire_protocol::log::BootId(1),
        );
        let control = ControlSocket::listen(&directory, store, engine).unwrap();
        TestServer {
            directory,
            temp_dir,
            task: tokio::spawn(control.serve()),
        }
    }

    /// Sends these bytes and returns the whole response.
    async fn send_raw(server: &TestServer, request: &[u8]) -> String {
        let mut stream = connect(&server.directory).unwrap();
        // The server may stop reading before the end of the request.
        let _ = stream.write_all(request).await;
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
        String::from_utf8(response).unwrap()
    }

    async fn post(
        server: &TestServer,
        operation: &str,
        query: &[(&str, &str)],
    ) -> Result<Value, ControlError> {
        call(&server.directory, Method::POST, operation, query).await
    }

    #[tokio::test]
    async fn a_backup_can_be_requested_with_a_short_or_long_socket_path() {
        for extra_chars in [0, 200] {
            let server = serve(extra_chars);
            let mode = fs::metadata(server.directory.join(CONTROL_SOCKET))
                .unwrap()
                .permissions()
                .mode();
            assert_eq!(mode & 0o777, 0o600);
            let destination = server.temp_dir.path().join("a backup & more");
            let query = [("to", destination.to_str().unwrap())];
            post(&server, "backups", &query).await.unwrap();
            assert!(destination.join("format").exists());
            let again = post(&server, "backups", &query).await.unwrap_err();
            assert!(again.to_string().contains("it is not empty"), "{again}");
        }
    }

    #[tokio::test]
    async fn a_temporary_link_reaches_a_long_socket_path_and_is_removed() {
        let server = serve(200);
        let socket = socket2::Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
        let connect = |address: &SockAddr| socket.connect(address).map(|()| address.clone());
        let address = with_temporary_link(&server.directory, connect).unwrap();
        assert!(
            !address
                .as_pathname()
                .unwrap()
                .parent()
                .unwrap()
                .is_symlink()
        );
        assert!(server.directory.join(CONTROL_SOCKET).exists());
    }

    #[tokio::test]
    async fn invalid_requests_are_refused() {
        let server = serve(0);
        for (operation, query, expected) in [
            (
                "backups",
                &[("to", "relative")][..],
                "is not an absolute path",
            ),
            ("backups", &[("to", "/x"), ("more", "1")], "unknown field"),
            ("rule-changes", &[("hub", "1 2")], "Invalid hub name"),
            ("nonsense", &[], "404"),
        ] {
            let error = post(&server, operation, query).await.unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
        assert!(send_raw(&server, b"nonsense\n").await.contains("400"));
    }

    #[tokio::test]
    async fn a_request_head_that_does_not_end_within_the_limit_is_refused() {
        let server = serve(0);
        let mut head = b"GET /admin/api/rule-changes HTTP/1.1\r\npadding: ".to_vec();
        head.resize(REQUEST_BYTES_MAX, b'x');
        assert!(send_raw(&server, &head).await.starts_with("HTTP/1.1 431"));
        head[REQUEST_BYTES_MAX - 4..].copy_from_slice(b"\r\n\r\n");
        assert!(send_raw(&server, &head).await.starts_with("HTTP/1.1 200"));
    }

    #[tokio::test]
    async fn a_connection_above_the_limit_waits_for_another_to_end() {
        let server = serve(0);
        let mut idle: Vec<_> = (0..CONNECTIONS_MAX)
            .map(|_| connect(&server.directory).unwrap())
            .collect();
        let mut queued = std::pin::pin!(send_raw(&server, b"nonsense\n"));
        for _ in 0..100 {
            assert!(queued.as_mut().now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        idle.pop();
        assert!(queued.await.contains("400"));
    }
}
