//! The control socket: a Unix socket in the data directory for requesting a backup, or a change of the hubs'
//! rules, from a running gateway.
//!
//! The socket's file mode admits only the user that runs the gateway. Each connection carries one request and
//! its response, as JSON lines:
//!
//! ```text
//! > {"backup_to":"/backups/monday"}
//! < {"hub":"chat","records":1204}
//! < {"hub":"old","skipped":"... is damaged"}
//! < {"done":true}                              or {"error":"..."}
//!
//! > {"apply_rules":{"hub":null,"dry_run":false}}
//! < {"rules":[{"hub":"chat","changes":"...","deletes":null,"error":null}]}
//! ```
//! The backup is cancelled if the client disconnects.

use std::fs::{self, Permissions};
use std::io::{self, BufRead as _, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream as ClientStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use oncewire_protocol::wire::HubName;
use serde::{Deserialize, Serialize};
use socket2::{Domain, SockAddr, Type};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::rules::{RulesOutcome, RulesRequest};
use crate::engine::Engine;
use crate::store::{CONTROL_SOCKET, EmbeddedStore, HubBackupOutcome, StoreError};
use crate::telemetry::{AuditEntry, LogThrottle};

/// Maximum number of connections served at once. Further connections wait.
pub const CONNECTIONS_MAX: usize = 4;
/// Maximum size of a request, in bytes.
pub const REQUEST_BYTES_MAX: u64 = 16 * 1024;
/// Time that a client has to send its request after its connection is accepted.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of response lines queued for the client. The backup pauses while the queue is full.
const QUEUED_RESPONSES_MAX: usize = 64;
/// Maximum length of a path that is used as a Unix socket address, in bytes. It is a little below the
/// operating system's limit. If the control socket's path is longer, a short path through a symbolic link to
/// the data directory is used as its address.
const ADDRESS_BYTES_MAX: usize = 100;

/// An error from a request to a running gateway.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// Connecting to the control socket or sending the request failed.
    #[error("could not reach the gateway that uses {directory}: {source}")]
    Unreachable {
        /// The data directory.
        directory: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The destination path is not valid UTF-8.
    #[error("the backup path is not valid UTF-8")]
    PathNotUtf8,
    /// The connection ended before the response was complete.
    #[error("the gateway closed the connection before it had finished")]
    Disconnected,
    /// The gateway refused the request, failed to write the backup, or sent a line that could not be parsed.
    #[error("{0}")]
    Refused(String),
}

/// The request that a client sends on the control socket.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
enum Request {
    /// Writes a backup to this absolute path.
    BackupTo(String),
    /// Replaces the rules stored in a hub's log with those in the gateway's configuration. If `hub` is
    /// `None`, does so for all hubs. With `dry_run`, the changes are only listed.
    ApplyRules { hub: Option<String>, dry_run: bool },
}

/// One line of the response.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum ResponseLine {
    /// A hub was backed up. `records` is the number of its log records.
    BackedUp { hub: String, records: u64 },
    /// A hub was left out of the backup. `skipped` is the reason.
    Skipped { hub: String, skipped: String },
    /// The last line of a successful backup. `done` is always true.
    Done { done: bool },
    /// The only line of the response to a valid `ApplyRules`.
    Rules { rules: Vec<RulesOutcome> },
    /// The last line of the response to a request that failed.
    Error { error: String },
}

/// The result of backing up one hub.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HubBackupResult {
    /// The hub was backed up. Contains the number of log records.
    BackedUp(u64),
    /// The hub was left out of the backup. Contains the reason.
    Skipped(String),
}

/// The listening control socket. Dropping it removes the socket file.
pub struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
    store: Arc<EmbeddedStore>,
    engine: Engine,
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
            store,
            engine,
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
                        connections.spawn(serve_connection(stream, Arc::clone(&self.store), self.engine.clone()));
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

/// Reads one request, executes it, and writes the response. Backups and changes of rules are recorded in the
/// audit log. A client that sends no request within `REQUEST_TIMEOUT` is disconnected without a response.
async fn serve_connection(stream: UnixStream, store: Arc<EmbeddedStore>, engine: Engine) {
    let caller = stream.peer_cred().map_or_else(
        |_| "uid:unknown".to_owned(),
        |peer| format!("uid:{}", peer.uid()),
    );
    let (reader, mut writer) = stream.into_split();
    let mut reader = BufReader::new(reader);
    let response = match timeout(REQUEST_TIMEOUT, read_request(&mut reader)).await {
        Ok(Ok(Request::BackupTo(backup_to))) => {
            let audit = AuditEntry::start(caller, None, "backup", &backup_to);
            let response = run_backup(&backup_to, store, &mut reader, &mut writer).await;
            match &response {
                Some(ResponseLine::Error { error }) => audit.failed(error),
                Some(_) => audit.succeeded(),
                None => {}
            }
            response
        }
        Ok(Ok(Request::ApplyRules { hub, dry_run })) => {
            Some(match hub.as_deref().map(HubName::new).transpose() {
                Ok(hub) => {
                    let request = RulesRequest {
                        caller,
                        address: None,
                        hub,
                        is_dry_run: dry_run,
                    };
                    ResponseLine::Rules {
                        rules: request.run(&engine).await,
                    }
                }
                Err(error) => ResponseLine::Error {
                    error: format!("invalid hub name: {error}"),
                },
            })
        }
        Ok(Err(error)) => Some(ResponseLine::Error { error }),
        Err(_) => None,
    };
    if let Some(response) = response {
        // The client may have disconnected.
        let _ = write_response(&mut writer, &response).await;
    }
}

async fn read_request(reader: &mut BufReader<OwnedReadHalf>) -> Result<Request, String> {
    let mut line = Vec::new();
    let mut reader = reader.take(REQUEST_BYTES_MAX);
    reader
        .read_until(b'\n', &mut line)
        .await
        .map_err(|error| error.to_string())?;
    if !line.ends_with(b"\n") {
        return Err(format!(
            "a request must be one line of at most {REQUEST_BYTES_MAX} bytes"
        ));
    }
    serde_json::from_slice(&line).map_err(|error| format!("invalid request: {error}"))
}

/// A guard that sets the backup's cancellation flag when dropped.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs a backup and writes a response line for each hub to `writer`. Returns the final line for the caller
/// to send, or `None` if the client has disconnected or the backup panicked. `reader` is used only to detect
/// a disconnect, which cancels the backup.
async fn run_backup(
    destination: &str,
    store: Arc<EmbeddedStore>,
    reader: &mut BufReader<OwnedReadHalf>,
    writer: &mut OwnedWriteHalf,
) -> Option<ResponseLine> {
    let path = PathBuf::from(destination);
    if !path.is_absolute() {
        return Some(ResponseLine::Error {
            error: format!("{destination} is not an absolute path"),
        });
    }
    tracing::info!(destination, "backup started");
    let is_cancelled = Arc::new(AtomicBool::new(false));
    let _cancel_on_drop = CancelOnDrop(Arc::clone(&is_cancelled));
    let (response_tx, mut response_rx) = mpsc::channel(QUEUED_RESPONSES_MAX);
    let backup_task = tokio::task::spawn_blocking(move || {
        store.back_up(&path, &is_cancelled, |hub, hub_result| {
            let hub = hub.to_string();
            let response = match hub_result {
                HubBackupOutcome::Complete(records) => ResponseLine::BackedUp { hub, records },
                HubBackupOutcome::Skipped(cause) => ResponseLine::Skipped {
                    hub,
                    skipped: cause.to_string(),
                },
            };
            // The client may have disconnected.
            let _ = response_tx.blocking_send(response);
        })
    });
    let mut probe = [0];
    let stream_responses = async {
        while let Some(response) = response_rx.recv().await {
            write_response(writer, &response).await?;
        }
        io::Result::Ok(backup_task.await)
    };
    let result: Result<(), StoreError> = tokio::select! {
        streamed = stream_responses => streamed.ok()?.ok()?,
        // The client sends nothing after its request, so a completed read means it disconnected.
        _ = reader.read(&mut probe) => return None,
    };
    match result {
        Ok(()) => {
            tracing::info!(destination, "backup finished");
            Some(ResponseLine::Done { done: true })
        }
        Err(error) => {
            tracing::warn!(destination, %error, "backup failed");
            Some(ResponseLine::Error {
                error: error.cause.to_string(),
            })
        }
    }
}

async fn write_response(writer: &mut OwnedWriteHalf, response: &ResponseLine) -> io::Result<()> {
    writer
        .write_all((serde_json::to_string(response)? + "\n").as_bytes())
        .await
}

/// Requests a backup from the gateway that uses `directory`, and blocks until it finishes.
///
/// Calls `on_hub` with the result for each hub. `destination` must be absolute, because the gateway writes
/// the backup and may have a different working directory.
///
/// # Errors
/// Fails if the gateway is unreachable or does not complete the backup. A partial backup is unusable.
pub fn request_backup(
    directory: &Path,
    destination: &Path,
    mut on_hub: impl FnMut(&str, HubBackupResult),
) -> Result<(), ControlError> {
    let backup_to = destination
        .to_str()
        .ok_or(ControlError::PathNotUtf8)?
        .to_owned();
    for response in exchange(directory, &Request::BackupTo(backup_to))? {
        match response? {
            ResponseLine::BackedUp { hub, records } => {
                on_hub(&hub, HubBackupResult::BackedUp(records))
            }
            ResponseLine::Skipped { hub, skipped } => {
                on_hub(&hub, HubBackupResult::Skipped(skipped))
            }
            ResponseLine::Done { .. } => return Ok(()),
            _ => break,
        }
    }
    Err(ControlError::Disconnected)
}

/// Asks the gateway that uses `directory` to replace the rules stored in a hub's log with those in its
/// configuration. If `hub` is `None`, the request covers all hubs.
///
/// Blocks until the gateway has responded, and returns an outcome for each hub whose rules differed or could
/// not be checked. With `dry_run`, the changes are only listed.
///
/// # Errors
/// Fails if the gateway is unreachable or refuses the request.
pub fn request_rules(
    directory: &Path,
    hub: Option<&HubName>,
    dry_run: bool,
) -> Result<Vec<RulesOutcome>, ControlError> {
    let request = Request::ApplyRules {
        hub: hub.map(HubName::to_string),
        dry_run,
    };
    match exchange(directory, &request)?.next().transpose()? {
        Some(ResponseLine::Rules { rules }) => Ok(rules),
        _ => Err(ControlError::Disconnected),
    }
}

/// Sends a request to the gateway that uses `directory`, and returns the lines of the response. An error line
/// becomes `ControlError::Refused`.
fn exchange(
    directory: &Path,
    request: &Request,
) -> Result<impl Iterator<Item = Result<ResponseLine, ControlError>> + use<>, ControlError> {
    let send_request = || -> io::Result<ClientStream> {
        let socket = socket2::Socket::new(Domain::UNIX, Type::STREAM, None)?;
        with_address(directory, |address| socket.connect(address))?;
        let mut stream = ClientStream::from(OwnedFd::from(socket));
        writeln!(stream, "{}", serde_json::to_string(request)?)?;
        Ok(stream)
    };
    let stream = send_request().map_err(|source| ControlError::Unreachable {
        directory: directory.display().to_string(),
        source,
    })?;
    Ok(io::BufReader::new(stream).lines().map(|line| {
        let line = line.map_err(|_| ControlError::Disconnected)?;
        match serde_json::from_str(&line) {
            Ok(ResponseLine::Error { error }) => Err(ControlError::Refused(error)),
            response => {
                response.map_err(|_| ControlError::Refused(format!("unexpected response: {line}")))
            }
        }
    }))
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
    use std::io::Read as _;

    use tempfile::TempDir;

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

    fn connect(server: &TestServer) -> ClientStream {
        ClientStream::connect(server.directory.join(CONTROL_SOCKET)).unwrap()
    }

    /// Sends a request line and returns the whole response.
    async fn send_request(server: &TestServer, line: Vec<u8>) -> String {
        let mut stream = connect(server);
        let exchange = tokio::task::spawn_blocking(move || {
            // The server may stop reading before the end of the line.
            let _ = stream.write_all(&line);
            let mut response = String::new();
            let _ = stream.read_to_string(&mut response);
            response
        });
        exchange.await.unwrap()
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
            let directory = server.directory.clone();
            let destination = server.temp_dir.path().join("backup");
            let client_task = tokio::task::spawn_blocking(move || {
                request_backup(&directory, &destination, |_, _| {}).unwrap();
                let again = request_backup(&directory, &destination, |_, _| {}).unwrap_err();
                assert!(again.to_string().contains("it is not empty"), "{again}");
                destination
            });
            assert!(client_task.await.unwrap().join("format").exists());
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
        for (line, expected) in [
            (
                &b"{\"backup_to\":\"relative\"}\n"[..],
                "is not an absolute path",
            ),
            (b"{\"backup_to\":\"/x\",\"more\":1}\n", "invalid request"),
            (b"nonsense\n", "invalid request"),
            (
                b"{\"apply_rules\":{\"hub\":\"1 2\",\"dry_run\":false}}\n",
                "invalid hub name",
            ),
        ] {
            let response = send_request(&server, line.to_vec()).await;
            assert!(
                response.starts_with("{\"error\":") && response.contains(expected),
                "{response}"
            );
        }
        let mut longest = vec![b' '; REQUEST_BYTES_MAX as usize];
        *longest.last_mut().unwrap() = b'\n';
        assert!(
            send_request(&server, longest.clone())
                .await
                .contains("invalid request")
        );
        longest.insert(0, b' ');
        assert!(
            send_request(&server, longest)
                .await
                .contains("one line of at most")
        );
    }

    #[tokio::test]
    async fn a_connection_above_the_limit_waits_for_another_to_end() {
        let server = serve(0);
        let mut idle: Vec<_> = (0..CONNECTIONS_MAX).map(|_| connect(&server)).collect();
        let mut queued = tokio::spawn({
            let mut stream = connect(&server);
            stream.write_all(b"nonsense\n").unwrap();
            async move {
                let read = tokio::task::spawn_blocking(move || {
                    let mut response = String::new();
                    stream.read_to_string(&mut response).map(|_| response)
                });
                read.await.unwrap().unwrap()
            }
        });
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert!(!queued.is_finished());
        idle.pop();
        assert!((&mut queued).await.unwrap().contains("invalid request"));
    }
}
