//! The control socket: a Unix socket in the data directory for requesting a backup from a running gateway.
//!
//! The socket's file mode admits only the user that runs the gateway. Each connection carries one request and
//! its response, as JSON lines:
//!
//! ```text
//! > {"copy_to":"/backups/monday"}
//! < {"hub":"chat","records":1204}
//! < {"hub":"old","left_out":"... is damaged"}
//! < {"done":true}                              or {"error":"..."}
//! ```
//! The backup is cancelled if the client disconnects.

use std::fs::{self, Permissions};
use std::io::{self, BufRead as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream as ClientStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use socket2::{Domain, SockAddr, Type};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::store::{CONTROL_SOCKET, EmbeddedStore, HubCopied, StoreError};
use crate::telemetry::Audit;
use crate::telemetry::Episode;

/// Maximum number of connections served at once. Further connections wait.
pub const CONNECTIONS_MAX: usize = 4;
/// Maximum size of a request, in bytes.
pub const REQUEST_BYTES_MAX: u64 = 16 * 1024;
/// Timeout for receiving the request.
const REQUEST_WAIT: Duration = Duration::from_secs(10);
/// Maximum number of response lines queued for the client. The backup pauses while the queue is full.
const ANSWERS_MAX: usize = 64;
/// Longest socket path used directly, in bytes, a little below the system's limit. See `with_address`.
const ADDRESS_BYTES_MAX: usize = 100;

/// An error from requesting a backup from a running gateway.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// Connecting to the control socket or sending the request failed.
    #[error("the process that uses {directory} can't be asked for a copy: {source}")]
    Unreachable {
        /// The data directory.
        directory: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The destination path is not valid UTF-8.
    #[error("the path of the copy is no text")]
    NoText,
    /// The connection ended before the backup finished.
    #[error("the gateway ended before the copy was finished")]
    Ended,
    /// The gateway refused the request, failed to write the backup, or sent an unknown response.
    #[error("{0}")]
    Refused(String),
}

/// A backup request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Request {
    copy_to: String,
}

/// One line of the response.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Answer {
    Copied { hub: String, records: u64 },
    LeftOut { hub: String, left_out: String },
    Done { done: bool },
    Error { error: String },
}

/// The result of backing up one hub.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Told {
    /// The hub was backed up. Contains the number of log records.
    Copied(u64),
    /// The hub was left out of the backup. Contains the reason.
    LeftOut(String),
}

/// The listening control socket. Dropping it removes the socket file.
pub struct Control {
    listener: UnixListener,
    path: PathBuf,
    store: Arc<EmbeddedStore>,
}

impl Control {
    /// Binds the control socket in `directory`, replacing any stale socket file.
    ///
    /// This process must have exclusive use of the directory. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Fails if the file system does not support sockets, or permission is denied.
    pub fn listen(directory: &Path, store: Arc<EmbeddedStore>) -> io::Result<Self> {
        let path = directory.join(CONTROL_SOCKET);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let socket = socket2::Socket::new(Domain::UNIX, Type::STREAM, None)?;
        with_address(directory, |address| socket.bind(address))?;
        // No race with `bind`: clients cannot connect until `listen` is called.
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        socket.listen(CONNECTIONS_MAX as i32)?;
        socket.set_nonblocking(true)?;
        let listener = UnixListener::from_std(std::os::unix::net::UnixListener::from(
            std::os::fd::OwnedFd::from(socket),
        ))?;
        Ok(Self { listener, path, store })
    }

    /// Serves connections forever. Dropping the future cancels any backups in progress.
    pub async fn serve(self) {
        let mut connections = JoinSet::new();
        let failures = Episode::new("the control socket can't be used", "");
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => drop(connections.spawn(serve_one(stream, Arc::clone(&self.store)))),
                    Err(error) => {
                        if failures.is_news(Instant::now()) {
                            tracing::warn!(%error, "the control socket can't be used for a while");
                        }
                        tokio::time::sleep(Duration::from_secs(1)).await;
                    }
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        // A failure is harmless: the next start removes the stale file.
        let _ = fs::remove_file(&self.path);
    }
}

async fn serve_one(stream: UnixStream, store: Arc<EmbeddedStore>) {
    let who =
        stream.peer_cred().map_or_else(|_| "uid:unknown".to_owned(), |peer| format!("uid:{}", peer.uid()));
    let (reader, mut writer) = stream.into_split();
    let mut reader = BufReader::new(reader);
    let answer = match timeout(REQUEST_WAIT, request(&mut reader)).await {
        Ok(Ok(Request { copy_to })) => {
            let audit = Audit::begin(who, None, "copy", &copy_to);
            let answer = copy(&copy_to, store, &mut reader, &mut writer).await;
            match &answer {
                Some(Answer::Error { error }) => audit.failed(error),
                Some(_) => audit.done(),
                None => {}
            }
            answer
        }
        Ok(Err(text)) => Some(Answer::Error { error: text }),
        Err(_) => None,
    };
    if let Some(answer) = answer {
        // The client may have disconnected.
        let _ = write(&mut writer, &answer).await;
    }
}

async fn request(reader: &mut BufReader<OwnedReadHalf>) -> Result<Request, String> {
    let mut line = Vec::new();
    let mut reader = reader.take(REQUEST_BYTES_MAX);
    reader.read_until(b'\n', &mut line).await.map_err(|error| error.to_string())?;
    if !line.ends_with(b"\n") {
        return Err(format!("a request is one line of at most {REQUEST_BYTES_MAX} bytes"));
    }
    serde_json::from_slice(&line).map_err(|error| format!("the request can't be understood: {error}"))
}

/// A guard that sets the backup's cancellation flag when dropped.
struct GivesUp(Arc<AtomicBool>);

impl Drop for GivesUp {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs a backup and streams the result for each hub. Returns the final response line, or `None` if there is
/// none to send, as when the client has disconnected.
async fn copy(
    to: &str,
    store: Arc<EmbeddedStore>,
    reader: &mut BufReader<OwnedReadHalf>,
    writer: &mut OwnedWriteHalf,
) -> Option<Answer> {
    let to = PathBuf::from(to);
    if !to.is_absolute() {
        return Some(Answer::Error { error: format!("{} is no absolute path", to.display()) });
    }
    tracing::info!(to = %to.display(), "a copy of the data directory is being made");
    let is_given_up = Arc::new(AtomicBool::new(false));
    let _gives_up = GivesUp(Arc::clone(&is_given_up));
    let (answers, mut told) = mpsc::channel(ANSWERS_MAX);
    let place = to.clone();
    let copying = tokio::task::spawn_blocking(move || {
        store.copy(&to, &is_given_up, |hub, copied| {
            let hub = hub.to_string();
            let answer = match copied {
                HubCopied::Whole(records) => Answer::Copied { hub, records },
                HubCopied::LeftOut(cause) => Answer::LeftOut { hub, left_out: cause.to_string() },
            };
            // The client may have disconnected.
            let _ = answers.blocking_send(answer);
        })
    });
    let mut rest = [0];
    let telling = async {
        while let Some(answer) = told.recv().await {
            write(writer, &answer).await?;
        }
        io::Result::Ok(copying.await)
    };
    let copied: Result<(), StoreError> = tokio::select! {
        told = telling => told.ok()?.ok()?,
        // The client sends nothing after its request, so a completed read means it disconnected.
        _ = reader.read(&mut rest) => return None,
    };
    match copied {
        Ok(()) => {
            tracing::info!(to = %place.display(), "a copy of the data directory was made");
            Some(Answer::Done { done: true })
        }
        Err(error) => {
            tracing::warn!(to = %place.display(), %error, "no copy of the data directory was made");
            Some(Answer::Error { error: error.cause.to_string() })
        }
    }
}

async fn write(writer: &mut OwnedWriteHalf, answer: &Answer) -> io::Result<()> {
    let mut line = serde_json::to_vec(answer)?;
    line.push(b'\n');
    writer.write_all(&line).await
}

/// Requests a backup from the gateway that uses `directory`, and blocks until it finishes.
///
/// Calls `told` with the result for each hub. The gateway process writes to `to`, so that path must be
/// absolute.
///
/// # Errors
/// Fails if the gateway is unreachable or does not complete the backup. A partial backup is unusable.
pub fn ask_for_copy(
    directory: &Path,
    to: &Path,
    mut told: impl FnMut(&str, Told),
) -> Result<(), ControlError> {
    let copy_to = to.to_str().ok_or(ControlError::NoText)?.to_owned();
    let ask = || -> io::Result<ClientStream> {
        let socket = socket2::Socket::new(Domain::UNIX, Type::STREAM, None)?;
        with_address(directory, |address| socket.connect(address))?;
        let mut stream = ClientStream::from(std::os::fd::OwnedFd::from(socket));
        let mut line = serde_json::to_vec(&Request { copy_to })?;
        line.push(b'\n');
        stream.write_all(&line)?;
        Ok(stream)
    };
    let stream = ask().map_err(|source| {
        let directory = directory.display().to_string();
        ControlError::Unreachable { directory, source }
    })?;
    for line in io::BufReader::new(stream).lines() {
        let line = line.map_err(|_| ControlError::Ended)?;
        let answer = serde_json::from_str(&line);
        match answer.map_err(|_| ControlError::Refused(format!("an answer that is not known: {line}")))? {
            Answer::Copied { hub, records } => told(&hub, Told::Copied(records)),
            Answer::LeftOut { hub, left_out } => told(&hub, Told::LeftOut(left_out)),
            Answer::Done { .. } => return Ok(()),
            Answer::Error { error } => return Err(ControlError::Refused(error)),
        }
    }
    Err(ControlError::Ended)
}

/// Calls `use_it` with the address of the control socket in `directory`. If the path is too long for a socket
/// address, it opens the directory and goes through `/proc/self/fd`.
fn with_address<T>(directory: &Path, use_it: impl FnOnce(&SockAddr) -> io::Result<T>) -> io::Result<T> {
    let path = directory.join(CONTROL_SOCKET);
    if path.as_os_str().len() <= ADDRESS_BYTES_MAX {
        return use_it(&SockAddr::unix(&path)?);
    }
    let open = fs::File::open(directory)?;
    let path = Path::new("/proc/self/fd").join(open.as_raw_fd().to_string()).join(CONTROL_SOCKET);
    use_it(&SockAddr::unix(path)?)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use tempfile::TempDir;

    use super::*;
    use crate::config::Durability;

    struct Served {
        directory: PathBuf,
        place: TempDir,
        task: tokio::task::JoinHandle<()>,
    }

    impl Drop for Served {
        fn drop(&mut self) {
            self.task.abort();
        }
    }

    /// Serves the control socket of a new data directory whose path is lengthened by about `more` characters.
    fn serve(more: usize) -> Served {
        let place = TempDir::new().unwrap();
        let mut directory = place.path().join("data");
        for _ in 0..more / 50 {
            directory.push("x".repeat(50));
        }
        let store = Arc::new(EmbeddedStore::open(&directory, |_| Durability::Sync).unwrap());
        let control = Control::listen(&directory, store).unwrap();
        Served { directory, place, task: tokio::spawn(control.serve()) }
    }

    fn connect(served: &Served) -> ClientStream {
        ClientStream::connect(served.directory.join(CONTROL_SOCKET)).unwrap()
    }

    /// Sends a request line and returns the whole response.
    async fn answer(served: &Served, line: Vec<u8>) -> String {
        let mut stream = connect(served);
        let answered = tokio::task::spawn_blocking(move || {
            // The server may stop reading before the end of the line.
            let _ = stream.write_all(&line);
            let mut answer = String::new();
            let _ = stream.read_to_string(&mut answer);
            answer
        });
        answered.await.unwrap()
    }

    #[tokio::test]
    async fn a_copy_is_asked_for_by_one_line_whatever_the_length_of_the_path() {
        for more in [0, 200] {
            let served = serve(more);
            let mode = fs::metadata(served.directory.join(CONTROL_SOCKET)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600);
            let (directory, to) = (served.directory.clone(), served.place.path().join("copy"));
            let asked = tokio::task::spawn_blocking(move || {
                ask_for_copy(&directory, &to, |_, _| {}).unwrap();
                let again = ask_for_copy(&directory, &to, |_, _| {}).unwrap_err();
                assert!(again.to_string().contains("it is not empty"), "{again}");
                to
            });
            assert!(asked.await.unwrap().join("format").exists());
        }
    }

    #[tokio::test]
    async fn what_is_no_request_is_refused() {
        let served = serve(0);
        for (line, expected) in [
            (&b"{\"copy_to\":\"relative\"}\n"[..], "is no absolute path"),
            (b"{\"copy_to\":\"/x\",\"more\":1}\n", "can't be understood"),
            (b"nonsense\n", "can't be understood"),
        ] {
            let answer = answer(&served, line.to_vec()).await;
            assert!(answer.starts_with("{\"error\":") && answer.contains(expected), "{answer}");
        }
        let mut longest = vec![b' '; REQUEST_BYTES_MAX as usize];
        *longest.last_mut().unwrap() = b'\n';
        assert!(answer(&served, longest.clone()).await.contains("can't be understood"));
        longest.insert(0, b' ');
        assert!(answer(&served, longest).await.contains("one line of at most"));
    }

    #[tokio::test]
    async fn one_connection_more_waits_for_another_to_end() {
        let served = serve(0);
        let mut idle: Vec<_> = (0..CONNECTIONS_MAX).map(|_| connect(&served)).collect();
        let mut late = tokio::spawn({
            let mut stream = connect(&served);
            stream.write_all(b"nonsense\n").unwrap();
            async move {
                let read = tokio::task::spawn_blocking(move || {
                    let mut answer = String::new();
                    stream.read_to_string(&mut answer).map(|_| answer)
                });
                read.await.unwrap().unwrap()
            }
        });
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert!(!late.is_finished());
        idle.pop();
        assert!((&mut late).await.unwrap().contains("can't be understood"));
    }
}
