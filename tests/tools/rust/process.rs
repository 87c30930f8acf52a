//! Runs the gateway binary as a child process.

use std::io::PipeReader;
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use tempfile::NamedTempFile;

use super::{
    ACCESS_KEY, BINARY, Connector, GatewayChild, GatewayLog, RELIABLE, SECONDARY_KEY, Socket,
    Token, patient,
};

/// The configuration file of a gateway whose arguments name none.
const PATIENT_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tools/patient.toml");

/// A running `oncewire serve`.
pub struct GatewayProcess {
    /// The process.
    pub child: GatewayChild,
    /// The address that it listens on.
    pub address: SocketAddr,
    /// The first line of its standard output.
    pub greeting: String,
}

impl GatewayProcess {
    /// Starts a gateway with the in-memory store and an optional descriptor limit, and reads its first line.
    pub async fn start(descriptors_max: Option<u32>, arguments: &[&str]) -> Self {
        Self::start_on(descriptors_max, "memory", arguments).await
    }

    /// Like `start`, with the given store.
    pub async fn start_on(descriptors_max: Option<u32>, store: &str, arguments: &[&str]) -> Self {
        let limit = descriptors_max.map_or(String::new(), |max| format!("ulimit -n {max} && "));
        Self::start_limited(&limit, store, arguments).await
    }

    /// Like `start`, but the gateway inherits `count` open files, for which it has no budget.
    pub async fn start_with_open_files(
        descriptors_max: u32,
        count: u32,
        arguments: &[&str],
    ) -> Self {
        // `sh` can't open descriptors above 9.
        let files: String = (20..20 + count)
            .map(|n| format!(" {n}</dev/null"))
            .collect();
        let limit = format!(
            r#"ulimit -n {descriptors_max} && exec bash -c 'exec "$0" "$@"{files}' "$0" "$@" && "#
        );
        Self::start_limited(&limit, "memory", arguments).await
    }

    /// Starts a gateway whose files are limited to `file_kib_max` KiB each.
    pub async fn start_with_small_files(
        file_kib_max: u32,
        store: &str,
        arguments: &[&str],
    ) -> Self {
        // In blocks of 512 bytes.
        Self::start_limited(
            &format!("ulimit -f {} && ", 2 * file_kib_max),
            store,
            arguments,
        )
        .await
    }

    /// Starts a gateway with the in-memory store, whose appends fail according to `plan`.
    #[cfg(debug_assertions)]
    pub async fn start_failing(plan: &str, arguments: &[&str]) -> Self {
        Self::start_limited(
            &format!("export ONCEWIRE_TEST_FAIL_APPENDS={plan} && "),
            "memory",
            arguments,
        )
        .await
    }

    /// Starts it with the in-memory store and these extra environment variables.
    pub async fn start_with_env(variables: &[(&str, &str)], arguments: &[&str]) -> Self {
        Self::start_on_with_env("memory", variables, arguments).await
    }

    /// Like `start_with_env`, with the given store.
    pub async fn start_on_with_env(
        store: &str,
        variables: &[(&str, &str)],
        arguments: &[&str],
    ) -> Self {
        let exports: String = variables
            .iter()
            .map(|(name, value)| format!("export {name}='{value}' && "))
            .collect();
        Self::start_limited(&exports, store, arguments).await
    }

    /// Starts it with the in-memory store, and returns the pipe of its standard error, which fills up unless it is read.
    pub async fn start_with_log_pipe(arguments: &[&str]) -> (Self, PipeReader) {
        let command = serve_command("", "memory", arguments);
        let (child, pipe) = GatewayChild::spawn_with_log_pipe(command).unwrap();
        (Self::read_greeting(child).await, pipe)
    }

    async fn start_limited(limit: &str, store: &str, arguments: &[&str]) -> Self {
        let mut command = serve_command(limit, store, arguments);
        Self::read_greeting(spawn_gateway(&mut command)).await
    }

    /// Waits for the connection string of a gateway that was told to print it.
    pub async fn read_greeting(child: GatewayChild) -> Self {
        let greeting = child.line().await.unwrap().expect("the gateway starts");
        let endpoint = greeting.split("Endpoint=http://").nth(1).unwrap();
        let address = endpoint.split(';').next().unwrap().parse().unwrap();
        Self {
            child,
            address,
            greeting,
        }
    }

    /// Returns its standard error.
    pub fn log(&self) -> &GatewayLog {
        self.child.log()
    }

    /// Starts a gateway with `settings`. The caller must keep the returned configuration file.
    pub async fn with_settings(settings: &str) -> (Self, NamedTempFile) {
        let file = NamedTempFile::new().unwrap();
        std::fs::write(file.path(), patient(settings)).unwrap();
        (
            Self::start(None, &["--config", file.path().to_str().unwrap()]).await,
            file,
        )
    }

    /// Opens a reliable session and reads its `connected` message. Returns `None` if it is refused.
    pub async fn reliable(&self, user: &str) -> Option<Socket> {
        let connector = Connector::new(self.address)
            .token(&Token::user(user))
            .offer(RELIABLE);
        let mut socket = connector.open().await.ok()?;
        socket.read_connected().await;
        Some(socket)
    }

    /// Returns the current resident memory, in MiB.
    pub fn resident_mib(&self) -> usize {
        self.memory_mib("VmRSS:")
    }

    /// Returns the peak resident memory, in MiB.
    pub fn resident_mib_max(&self) -> usize {
        self.memory_mib("VmHWM:")
    }

    /// Counts the program's code as a fixed amount, because its size depends on the build profile.
    fn memory_mib(&self, name: &str) -> usize {
        const CODE_MIB: usize = 20;
        (self.status_mib(name) + CODE_MIB).saturating_sub(self.status_mib("RssFile:"))
    }

    fn status_mib(&self, name: &str) -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .unwrap();
        line.trim()
            .trim_end_matches(" kB")
            .parse::<usize>()
            .unwrap()
            / 1024
    }

    /// Sends a signal to the process.
    pub fn signal(&self, name: &str) {
        oncewire_soak::send_signal(name, self.child.id()).unwrap();
    }

    /// Sends a second stop signal, late enough not to count as a repeat of one that has just been handled.
    pub async fn signal_again(&self, name: &str) {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        self.signal(name);
    }

    /// Stops the gateway with SIGTERM. Returns its standard output after the greeting, and its standard
    /// error.
    pub async fn stop(mut self) -> (String, String) {
        self.child.stop().await.unwrap();
        let stdout = self.child.remaining_output().await.unwrap();
        (stdout, self.log().text())
    }
}

/// Spawns an `oncewire` command with a log of its own, and reads the lines of its standard output.
pub fn spawn_gateway(command: &mut Command) -> GatewayChild {
    command.stdout(Stdio::piped());
    GatewayChild::spawn(command, GatewayLog::temporary().unwrap()).unwrap()
}

/// Returns a command that runs `oncewire serve` in a shell, after the shell code in `limit`.
fn serve_command(limit: &str, store: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new("sh");
    command
        .args(["-c", &format!("{limit}exec \"$0\" \"$@\""), BINARY, "serve"])
        .args(["--listen", "127.0.0.1:0", "--store", store])
        .args(arguments)
        .env("ONCEWIRE_CONFIG", PATIENT_FILE)
        .env("ONCEWIRE_PRINT_CONNECTION_STRING", "true")
        .env("ONCEWIRE_ACCESS_KEY", ACCESS_KEY)
        .env("ONCEWIRE_SECONDARY_KEY", SECONDARY_KEY)
        .stdout(Stdio::piped());
    command
}
