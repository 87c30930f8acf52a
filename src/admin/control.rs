//! The control socket: a Unix socket in the data directory, on which a running gateway serves the
//! admin API's operations for backups and for changes of rules.
//!
//! Requests need no key, because the socket's file mode admits only the user that runs the gateway.
//! Each connection carries one HTTP request.

use std::fmt::Display;
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::Method;
use axum::{Extension, Router};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use serde::de::DeserializeOwned;
use socket2::{Domain, SockAddr, Type};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use url::Url;

use super::api::{self, Caller};
use crate::engine::Engine;
use crate::http::{FetchError, HttpClient, Limits};
use crate::no_links;
use crate::rest::client::{ApiClient, CallError, Credential};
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
/// The client's limits. There is no timeout, because a backup can take very long.
const NO_LIMITS: Limits = Limits {
    timeout: Duration::MAX,
    body_bytes_max: usize::MAX,
};

/// An error from a request to a running gateway.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// Connecting to the control socket failed.
    #[error("could not reach the gateway that uses {directory}: {cause}")]
    Unreachable {
        /// The data directory.
        directory: String,
        /// The underlying error.
        cause: String,
    },
    /// The connection ended before the response was complete.
    #[error("the gateway closed the connection before it had finished")]
    Disconnected(#[source] FetchError),
    /// The request is invalid, the gateway refused it or failed, or the response can't be parsed.
    #[error(transparent)]
    Failed(CallError),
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
        socket.bind(&SockAddr::unix(Address::of(directory)?.path())?)?;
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
/// response.
///
/// # Errors
/// Fails if the gateway is unreachable, or does not complete the operation.
pub async fn call<T: DeserializeOwned>(
    directory: &Path,
    method: Method,
    operation: &str,
    query: &[(&str, &str)],
) -> Result<T, ControlError> {
    let unreachable = |cause: &dyn Display| ControlError::Unreachable {
        directory: directory.display().to_string(),
        cause: cause.to_string(),
    };
    let address = Address::of_existing(directory).map_err(|error| unreachable(&error))?;
    let client = ApiClient {
        http: HttpClient::with_unix_socket(&address.path()).map_err(|error| unreachable(&error))?,
        base: Url::parse("http://localhost/admin/api").map_err(|error| unreachable(&error))?,
        credential: Credential::None,
        limits: NO_LIMITS,
    };
    match client.call_for_json(method, &[operation], query).await {
        Ok(response) => Ok(response),
        Err(CallError::NoResponse(FetchError::Network(error))) if error.is_connect() => {
            Err(unreachable(&error))
        }
        Err(CallError::NoResponse(error)) => Err(ControlError::Disconnected(error)),
        Err(error) => Err(ControlError::Failed(error)),
    }
}

/// A path to the control socket that is short enough for a socket address. It is valid until it is dropped.
enum Address {
    /// The socket's own path.
    Direct(PathBuf),
    /// The open data directory, to which `/proc/self/fd/N` is a link on Linux. Unlike `Link`, this needs no
    /// writable `/tmp`, which a container may lack.
    Descriptor(fs::File),
    /// The socket itself, opened on Linux only so that `/proc/self/fd/N` leads to it.
    #[cfg(target_os = "linux")]
    Socket(fs::File),
    /// A temporary symbolic link to the data directory.
    Link(PathBuf),
}

impl Address {
    /// Returns the address of the control socket in `directory`.
    fn of(directory: &Path) -> io::Result<Self> {
        let path = directory.join(CONTROL_SOCKET);
        if path.as_os_str().len() <= ADDRESS_BYTES_MAX {
            return Ok(Self::Direct(path));
        }
        if cfg!(target_os = "linux") {
            return Ok(Self::Descriptor(fs::File::open(directory)?));
        }
        Self::through_link(directory)
    }

    /// Like `of`, for a client. Fails if the socket is missing, or is a link, which `connect` would follow.
    fn of_existing(directory: &Path) -> io::Result<Self> {
        let path = directory.join(CONTROL_SOCKET);
        if fs::symlink_metadata(&path)?.is_symlink() {
            return Err(no_links::link_error(CONTROL_SOCKET.as_ref()));
        }
        // Only Linux can make sure that no link takes the socket's place from here on.
        #[cfg(target_os = "linux")]
        return no_links::open(directory, &path, rustix::fs::OFlags::PATH).map(Self::Socket);
        #[cfg(not(target_os = "linux"))]
        Self::of(directory)
    }

    fn through_link(directory: &Path) -> io::Result<Self> {
        // Don't use `TMPDIR`, whose path may itself be too long.
        let link = PathBuf::from(format!("/tmp/oncewire-{}", uuid::Uuid::new_v4()));
        std::os::unix::fs::symlink(fs::canonicalize(directory)?, &link)?;
        Ok(Self::Link(link))
    }

    fn path(&self) -> PathBuf {
        match self {
            Self::Direct(path) => path.clone(),
            Self::Descriptor(directory) => {
                format!("/proc/self/fd/{}/{CONTROL_SOCKET}", directory.as_raw_fd()).into()
            }
            #[cfg(target_os = "linux")]
            Self::Socket(socket) => format!("/proc/self/fd/{}", socket.as_raw_fd()).into(),
            Self::Link(link) => link.join(CONTROL_SOCKET),
        }
    }
}

impl Drop for Address {
    fn drop(&mut self) {
        if let Self::Link(link) = self {
            let _ = fs::remove_file(link);
        }
    }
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
        let engine = Engine::new(Arc::default(), store.clone(), oncewire_core::log::BootId(1));
        let control = ControlSocket::listen(&directory, store, engine).unwrap();
        TestServer {
            directory,
            temp_dir,
            task: tokio::spawn(control.serve()),
        }
    }

    fn connect(directory: &Path) -> io::Result<UnixStream> {
        let stream = std::os::unix::net::UnixStream::connect(Address::of(directory)?.path())?;
        stream.set_nonblocking(true)?;
        UnixStream::from_std(stream)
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
        let address = Address::through_link(&server.directory).unwrap();
        let path = address.path();
        UnixStream::connect(&path).await.unwrap();
        drop(address);
        assert!(!path.parent().unwrap().is_symlink());
        assert!(server.directory.join(CONTROL_SOCKET).exists());
    }

    #[tokio::test]
    async fn a_missing_gateway_is_told_from_one_that_closes_the_connection() {
        let directory = TempDir::new().unwrap();
        let request = || call::<Value>(directory.path(), Method::GET, "rule-changes", &[]);
        let error = request().await.unwrap_err();
        assert!(matches!(error, ControlError::Unreachable { .. }), "{error}");
        let listener = UnixListener::bind(directory.path().join(CONTROL_SOCKET)).unwrap();
        let close = async { drop(listener.accept().await.unwrap()) };
        let (outcome, ()) = tokio::join!(request(), close);
        let error = outcome.unwrap_err();
        assert!(matches!(error, ControlError::Disconnected(_)), "{error}");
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
