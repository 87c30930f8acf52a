//! A test cluster of NATS servers and gateways. All processes are killed on drop.

use std::fs;
use std::net::SocketAddr;
use std::time::Instant;

use oncewire::config::{Config, Overrides};
use oncewire_harness::nats::Nats;
use oncewire_proxy::Proxy;
use rustix::process::{Pid, Signal, WaitOptions, waitpid};
use tempfile::NamedTempFile;
use tokio::process::Command;

use crate::support::*;

/// The NATS servers, and the configuration that all gateways share.
pub struct Cluster {
    pub nats: Nats,
    pub config: NamedTempFile,
}

impl Cluster {
    /// Starts one NATS server, which is enough for tests in which only gateways fail.
    pub fn start() -> Self {
        Self::with("")
    }

    /// Like `start`, with additional gateway settings.
    pub fn with(settings: &str) -> Self {
        Self::on(Nats::start(1).unwrap(), settings)
    }

    /// Starts a cluster for a test that uses [`scaled_count`].
    pub fn for_scaled_test(settings: &str) -> Self {
        Self::on(Nats::start(scaled_count(1, 3)).unwrap(), settings)
    }

    /// Creates a cluster on `nats`, with every stream replicated to all servers.
    pub fn on(nats: Nats, settings: &str) -> Self {
        let urls = nats.urls();
        let monitors = nats.monitor_urls();
        let text = format!(
            "store = 'nats'\nnats_urls = {urls:?}\nnats_monitor_urls = {monitors:?}\nnats_replicas = {}\n\
             hub_log_bytes_max = 268435456\ndrain_seconds = 0\n\
             listen = '127.0.0.1:0'\naccess_key = '{ACCESS_KEY}'\nmetrics = true\n{settings}",
            urls.len()
        );
        let config = NamedTempFile::new().unwrap();
        fs::write(config.path(), patient(&text)).unwrap();
        Self { nats, config }
    }

    /// Returns the text of the gateways' configuration file.
    pub fn settings(&self) -> String {
        fs::read_to_string(self.config.path()).unwrap()
    }

    /// Loads the gateways' configuration file.
    pub fn config(&self) -> Config {
        Config::load(Some(self.config.path()), Overrides::default()).unwrap()
    }

    /// Returns an `oncewire` command with the cluster's configuration.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(BINARY);
        command
            .args(arguments)
            .arg("--config")
            .arg(self.config.path())
            .kill_on_drop(true);
        command
    }

    /// Returns the command that runs a gateway, for the test to extend.
    pub fn serve(&self, name: &str) -> Command {
        self.command(&["serve", "--node-name", name])
    }

    /// Starts a gateway and waits until it is ready.
    pub async fn node(&self, name: &str) -> Node {
        Node::start(&mut self.serve(name)).await
    }

    /// Starts a gateway that connects to NATS through a proxy, and returns both.
    pub async fn node_behind_proxy(&self, name: &str) -> (Node, Proxy) {
        let link = Proxy::start(([127, 0, 0, 1], 0).into(), self.nats.address(0))
            .await
            .unwrap();
        (
            Node::start(
                self.serve(name)
                    .args(["--nats-url", &format!("nats://{}", link.address())]),
            )
            .await,
            link,
        )
    }

    /// Starts the gateways `a` and `b`.
    pub async fn pair(&self) -> (Node, Node) {
        tokio::join!(self.node("a"), self.node("b"))
    }
}

/// A running gateway.
pub struct Node {
    child: GatewayChild,
    pub address: SocketAddr,
}

impl Node {
    /// Runs a command of [`Cluster::serve`], and waits until the gateway is ready.
    pub async fn start(command: &mut Command) -> Self {
        let child = spawn_gateway(command.as_std_mut());
        let ready = child.line().await.unwrap().expect("the gateway starts");
        let address = ready.strip_prefix("ready: http://").unwrap();
        let address = address.parse().unwrap();
        Self { child, address }
    }

    /// Returns a connector for a new session in the group `room`.
    pub fn new_session_connector(&self, user: &str, subprotocol: &str) -> Connector {
        Connector::new(self.address)
            .token(&Token::user(user).group("room"))
            .offer(subprotocol)
    }

    /// Opens a session in the group `room` and reads its `connected` message.
    pub async fn session(&self, user: &str, subprotocol: &str) -> Socket {
        let mut socket = self
            .new_session_connector(user, subprotocol)
            .open()
            .await
            .unwrap();
        socket.read_connected().await;
        socket
    }

    /// Opens a reliable session in the group `room`.
    pub async fn reliable(&self, user: &str) -> Socket {
        self.session(user, RELIABLE).await
    }

    /// Returns a connector that resumes a session.
    pub fn recovery_connector(&self, identity: &Identity) -> Connector {
        Connector::new(self.address)
            .recover(identity)
            .offer(RELIABLE)
    }

    /// Opens a socket that resumes a session. A refusal arrives on it as a close frame.
    pub async fn recover(&self, identity: &Identity) -> Socket {
        self.recovery_connector(identity).open().await.unwrap()
    }

    /// Builds a REST request to the default test hub.
    pub fn rest_request(&self, method: &'static str, path: &str) -> HttpRequest {
        let sign = if path.contains('?') { '&' } else { '?' };
        let target = format!("/api/hubs/{HUB}/{path}{sign}api-version=2024-12-01");
        signed_at(self.address, method, &target)
    }

    /// Sends a REST request and returns the response status.
    pub async fn status(&self, method: &'static str, path: &str) -> u16 {
        self.rest_request(method, path).send().await.status
    }

    /// Waits until the response to a `GET` of `path` contains `line`.
    pub async fn wait_for_line(&self, path: &str, line: &str) {
        wait_until(async || {
            let body = HttpRequest::new(self.address, "GET", path)
                .send()
                .await
                .body;
            String::from_utf8(body)
                .unwrap()
                .split('\n')
                .any(|found| found == line)
        })
        .await;
    }

    /// Waits until the health check reports damage, and the metrics name exactly these hubs as damaged. Also
    /// calls [`Node::allow_errors_of_damage`].
    pub async fn wait_for_damage(&self, hubs: &[&str]) {
        self.allow_errors_of_damage();
        self.wait_for_line("/api/health", r#"{"status":"damaged"}"#)
            .await;
        wait_until(async || {
            let response = HttpRequest::new(self.address, "GET", "/metrics")
                .send()
                .await;
            let metrics = String::from_utf8(response.body).unwrap();
            let mut damaged = Vec::new();
            for line in metrics.lines() {
                if let Some(rest) = line.strip_prefix("oncewire_hub_damaged{hub=\"") {
                    damaged.extend(rest.strip_suffix("\"} 1"));
                }
            }
            damaged.sort_unstable();
            damaged == hubs
        })
        .await;
    }

    /// Waits until a gauge of the default test hub has `value`.
    pub async fn wait_for_gauge(&self, gauge: &str, value: usize) {
        self.wait_for_line(
            "/metrics",
            &format!("oncewire_{gauge}{{hub=\"{HUB}\"}} {value}"),
        )
        .await;
    }

    /// Returns the number of its own heartbeats that the gateway has read back.
    pub async fn heartbeats(&self) -> u64 {
        let request = HttpRequest::new(self.address, "GET", "/metrics");
        let metrics = String::from_utf8(request.send().await.body).unwrap();
        let mut lines = metrics.lines();
        let count = lines.find_map(|line| line.strip_prefix("oncewire_heartbeats_total "));
        count.unwrap().parse().unwrap()
    }

    /// Returns the gateway's standard error so far.
    pub fn log(&self) -> String {
        self.child.log().text()
    }

    /// Allows the gateway's ERROR lines that contain `text`.
    pub fn allow_error(&self, text: &str) {
        self.child.log().allow_error(text);
    }

    /// Allows the errors with which the gateway reports damaged or missing data.
    pub fn allow_errors_of_damage(&self) {
        oncewire_soak::allow_errors_of_damage(self.child.log());
    }

    /// Waits until the gateway's standard error contains `text`.
    pub async fn wait_for_log(&self, text: &str) {
        wait_until(async || self.log().contains(text)).await;
    }

    /// Sends a signal to the gateway.
    pub fn signal(&self, signal: Signal) {
        self.child.signal(signal).unwrap();
    }

    /// Sends SIGSTOP and waits until all threads have stopped.
    pub async fn freeze(&self) {
        self.signal(Signal::STOP);
        wait_until(async || {
            waitpid(
                Some(self.pid()),
                WaitOptions::UNTRACED | WaitOptions::NOHANG,
            )
            .unwrap()
            .is_some()
        })
        .await;
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id() as i32).unwrap()
    }

    /// Kills the gateway with SIGKILL.
    pub async fn kill(mut self) {
        self.child.kill().unwrap();
    }

    /// Waits for the gateway to exit with `code`, and returns its log.
    pub async fn expect_exit(mut self, code: i32) -> String {
        assert_eq!(self.child.wait().await.unwrap().code(), Some(code));
        self.log()
    }

    /// Stops the gateway gracefully.
    pub async fn stop(mut self) {
        self.child.stop().await.unwrap();
    }
}

/// Runs a command, and asserts its exit code and that its output contains all of `expected_texts`.
pub async fn expect_output(command: &mut Command, code: i32, expected_texts: &[&str]) {
    let output = with_timeout(command.output()).await.unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{text}");
    assert!(!text.contains("panicked at"), "{text}");
    for part in expected_texts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}

/// Publishes to `room` with `noEcho` set, and retries until that succeeds.
pub async fn publish_until_stored(socket: &mut Socket, ack_id: u64, text: &str) {
    wait_until(async || socket.request_ack(publish_no_echo(ack_id, text)).await == success(ack_id))
        .await;
}

/// Returns a publish to `room` with `noEcho` set.
pub fn publish_no_echo(ack_id: u64, text: &str) -> serde_json::Value {
    let mut request = publish("room", ack_id, text);
    request["noEcho"] = true.into();
    request
}

/// Prints the elapsed time, for information only.
pub fn print_elapsed(label: &str, started_at: Instant) {
    println!("{label}: {:.2?}", started_at.elapsed());
}
