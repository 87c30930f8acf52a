//! The `dev` command: a supervisor process that restarts the gateway when it is killed.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, test_kill_process};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::support::*;

/// The fixed access key that `dev` prints.
const DEVELOPMENT_KEY: &str = "oncewire-development-key-for-loopback-only";

/// A running `dev`. Dropping it kills the supervisor, and the gateway exits with it.
struct Dev {
    supervisor: GatewayChild,
    address: SocketAddr,
}

impl Dev {
    /// Starts `dev` on a free port with its data in `directory`.
    async fn start(directory: &Path) -> Self {
        Self::start_with(&mut dev(directory), "http").await
    }

    /// Runs a command of `dev` whose demo page has this scheme.
    async fn start_with(command: &mut Command, scheme: &str) -> Self {
        let supervisor = spawn_gateway(command.as_std_mut());
        let page = supervisor.line().await.unwrap().unwrap();
        let address = page
            .strip_prefix(&format!("demo page: {scheme}://"))
            .unwrap()
            .trim_end_matches('/');
        let address = address.parse().unwrap();
        let mut dev = Self {
            supervisor,
            address,
        };
        dev.line_starting_with("kill -9 ").await;
        dev
    }

    /// Returns the next line that starts with `beginning`.
    async fn line_starting_with(&mut self, beginning: &str) -> String {
        loop {
            let line = self.supervisor.line().await.unwrap().unwrap();
            if line.starts_with(beginning) {
                return line;
            }
        }
    }

    /// Waits for the restart message and returns the new process id.
    async fn wait_for_restart(&mut self) -> u32 {
        let line = self.line_starting_with("gateway restarted: process ").await;
        line.rsplit(' ').next().unwrap().parse().unwrap()
    }

    /// Returns the gateway's process id.
    fn child_pid(&self) -> u32 {
        let children = children_of(self.supervisor.id());
        assert_eq!(children.len(), 1);
        children[0]
    }

    async fn status(&self) -> Value {
        HttpRequest::new(self.address, "GET", "/demo/status")
            .send()
            .await
            .json()
    }

    async fn reliable(&self, token: Token) -> Socket {
        let token = token.key(DEVELOPMENT_KEY);
        Connector::new(self.address).session(RELIABLE, &token).await
    }

    /// Waits for the supervisor to exit. Returns its status, its remaining output and its log.
    async fn end(&mut self) -> (ExitStatus, String, String) {
        let status = self.supervisor.wait().await.unwrap();
        let stdout = self.supervisor.remaining_output().await.unwrap();
        (status, stdout, self.supervisor.log().text())
    }
}

fn dev(directory: &Path) -> Command {
    let mut command = Command::new(BINARY);
    let address = oncewire_harness::nats::free_address().unwrap().to_string();
    command
        .args(["dev", "--listen", &address, "--data-dir"])
        .arg(directory);
    command
        .env_clear()
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

#[cfg(not(target_os = "linux"))]
fn children_of(process: u32) -> Vec<u32> {
    let output = std::process::Command::new("pgrep")
        .args(["-P", &process.to_string()])
        .output()
        .unwrap();
    String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .map(|id| id.parse().unwrap())
        .collect()
}

#[cfg(target_os = "linux")]
fn children_of(process: u32) -> Vec<u32> {
    let processes = std::fs::read_dir("/proc").unwrap().filter_map(|entry| {
        let id: u32 = entry.ok()?.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
        // The preceding command name may contain any character.
        let parent: u32 = stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()?;
        (parent == process).then_some(id)
    });
    processes.collect()
}

fn signal(name: &str, process: u32) {
    oncewire_soak::send_signal(name, process).unwrap();
}

async fn wait_for_exit(process: u32) {
    let pid = Pid::from_raw(process.try_into().unwrap()).unwrap();
    with_timeout(async {
        while test_kill_process(pid).is_ok() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_killed_gateway_restarts_on_the_same_port_and_sessions_continue() {
    let directory = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(directory.path()).await;
    let mut subscriber = dev.reliable(Token::user("s").group("g")).await;
    let mut publisher = dev.reliable(Token::user("p")).await;
    let [to_subscriber, to_publisher] = [&subscriber, &publisher].map(Socket::identity);
    let mut seen = vec![dev.child_pid()];
    for kill in 1..=3 {
        publisher
            .request_ok(publish("g", kill, "not acknowledged by its subscriber"))
            .await;
        publisher
            .request_ok(publish("h", 100 + kill, "another"))
            .await;
        signal("KILL", dev.child_pid());
        let process = dev.wait_for_restart().await;
        assert_eq!(process, dev.child_pid());
        assert!(!seen.contains(&process));
        seen.push(process);
        subscriber = Connector::new(dev.address).resume(&to_subscriber).await;
        for sequence_id in 1..=kill {
            let received = subscriber.read().await;
            let mut expected = message(sequence_id, "g", "p", "not acknowledged by its subscriber");
            // The group has history.
            expected["revision"] = received["revision"].as_u64().unwrap().into();
            assert_eq!(received, expected);
        }
        publisher = Connector::new(dev.address).resume(&to_publisher).await;
        publisher
            .request_refused(
                publish("g", kill, "not acknowledged by its subscriber"),
                "Duplicate",
            )
            .await;
        subscriber.expect_quiet().await;
    }
    signal("TERM", dev.supervisor.id());
    let (status, stdout, stderr) = dev.end().await;
    assert_eq!((status.code(), stdout.trim()), (Some(0), ""), "{stderr}");
}

#[tokio::test]
async fn a_website_cannot_use_the_development_key() {
    let directory = tempfile::tempdir().unwrap();
    let dev = Dev::start(directory.path()).await;
    let from = async |origin: &str| {
        let token = Token::user("a").key(DEVELOPMENT_KEY);
        let connector = Connector::new(dev.address).token(&token).offer(RELIABLE);
        connector.header("Origin", origin).status().await
    };
    assert_eq!(from("https://evil.example").await, 403);
    assert_eq!(from("http://localhost:3000").await, 101);
}

#[tokio::test]
async fn the_demo_page_kills_the_gateway_and_it_restarts() {
    let directory = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(directory.path()).await;
    let before = dev.status().await;
    assert_eq!(
        (&before["canRestart"], &before["store"]),
        (&json!(true), &json!("disk"))
    );
    let process = dev.child_pid();
    let subscriber = dev.reliable(Token::user("s").group("g")).await;
    let identity = subscriber.identity();
    let restart = HttpRequest::new(dev.address, "POST", "/demo/restart")
        .header("origin", &format!("http://{}", dev.address))
        .header("content-type", "application/json")
        .body("{}");
    assert_eq!(restart.send().await.status, 202);
    subscriber.expect_cut().await;
    assert_ne!(dev.wait_for_restart().await, process);
    wait_for_exit(process).await;
    let after = dev.status().await;
    assert_ne!(after["boot"], before["boot"]);
    assert_eq!(after["canRestart"], true);
    Connector::new(dev.address)
        .resume(&identity)
        .await
        .expect_quiet()
        .await;
    signal("TERM", dev.supervisor.id());
    let (_, _, stderr) = dev.end().await;
    assert!(stderr.contains("fault=\"restart\""), "{stderr}");
}

#[tokio::test]
async fn a_signal_to_the_supervisor_stops_both_processes_cleanly() {
    for name in ["TERM", "INT"] {
        let directory = tempfile::tempdir().unwrap();
        let mut dev = Dev::start(directory.path()).await;
        let process = dev.child_pid();
        let socket = dev.reliable(Token::user("s")).await;
        signal(name, dev.supervisor.id());
        socket.expect_close(1001).await;
        let (status, stdout, stderr) = dev.end().await;
        assert_eq!((status.code(), stdout.trim()), (Some(0), ""), "{stderr}");
        wait_for_exit(process).await;
    }
}

#[tokio::test]
async fn the_supervisor_exits_when_its_child_exits_cleanly() {
    let directory = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(directory.path()).await;
    signal("TERM", dev.child_pid());
    let (status, stdout, stderr) = dev.end().await;
    assert_eq!((status.code(), stdout.trim()), (Some(0), ""), "{stderr}");
}

#[tokio::test]
async fn no_process_outlives_a_supervisor_that_is_killed() {
    let directory = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(directory.path()).await;
    let process = dev.child_pid();
    let socket = dev.reliable(Token::user("s")).await;
    dev.supervisor.log().allow_error("the supervisor is gone");
    signal("KILL", dev.supervisor.id());
    socket.expect_cut().await;
    wait_for_exit(process).await;
    let (_, _, stderr) = dev.end().await;
    assert!(stderr.contains("the supervisor is gone"), "{stderr}");
    assert!(TcpStream::connect(dev.address).await.is_err());
}

#[tokio::test]
async fn a_killed_gateway_serves_https_again_on_the_same_port_with_the_same_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let mut command = dev(directory.path());
    command.args(["--tls-self-signed", "--tls-listen", "127.0.0.1:0"]);
    let mut dev = Dev::start_with(&mut command, "https").await;
    let certificate =
        std::fs::read_to_string(directory.path().join("self-signed-certificate.pem")).unwrap();
    let status = HttpRequest::new(dev.address, "GET", "/demo/status")
        .with_tls(&TlsClient::new(&certificate));
    let before = status.send().await.json();
    signal("KILL", dev.child_pid());
    dev.wait_for_restart().await;
    assert_ne!(status.send().await.json()["boot"], before["boot"]);
}

#[tokio::test]
async fn a_supervised_process_does_not_start_without_a_supervisor() {
    let directory = tempfile::tempdir().unwrap();
    let output = with_timeout(dev(directory.path()).arg("--supervised").output())
        .await
        .unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(
        (output.status.code(), output.stdout.len()),
        (Some(1), 0),
        "{stderr}"
    );
    assert!(stderr.contains("no supervisor"), "{stderr}");
}

#[tokio::test]
async fn invalid_frames_and_unknown_parameters_are_logged_without_their_values() {
    let directory = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(directory.path()).await;
    let token = Token::user("ann").key(DEVELOPMENT_KEY);
    for (property, value) in [("ttlSeconds", json!(301)), ("dataType", json!("secret"))] {
        let connector = Connector::new(dev.address)
            .query("oncewire_tombstone", "on")
            .query("oncewire_cleint", "secret")
            .query("oncewire_rewind", "0")
            .query("other", "1");
        let mut ann = connector.session(RELIABLE, &token).await;
        let mut request = publish("news", 1, "a secret");
        request[property] = value;
        ann.send(request).await;
        ann.expect_close(1007).await;
    }
    signal("TERM", dev.supervisor.id());

    let (_, _, log) = dev.end().await;
    let count = |text: &str| log.lines().filter(|line| line.contains(text)).count();
    assert_eq!(count("Check the property `ttlSeconds`"), 1, "{log}");
    assert_eq!(count("Check the property `dataType`"), 1, "{log}");
    assert_eq!(count(r#"parameter="oncewire_tombstone""#), 1, "{log}");
    assert_eq!(count(r#"parameter="oncewire_cleint""#), 1, "{log}");
    assert_eq!(count(" parameter="), 2, "{log}");
    assert!(!log.contains("secret"), "{log}");
}

#[tokio::test]
async fn refused_requests_are_logged_escaped_throttled_and_without_payloads() {
    let directory = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(directory.path()).await;
    let mut ann = dev.reliable(Token::bare().named("ann")).await;
    for ack_id in 1..=20 {
        let request = publish("news", ack_id, "a secret");
        ann.request_refused(request, "Forbidden").await;
    }
    for ack_id in 21..=220 {
        let request = publish(&format!("group {ack_id}"), ack_id, "a secret");
        ann.request_refused(request, "Forbidden").await;
    }
    let hostile = format!("eve\u{202e}{}", "e".repeat(2_000));
    let mut eve = dev.reliable(Token::bare().named(&hostile)).await;
    eve.send(json!({"type": "joinGroup", "group": "a\nb\u{1b}"}))
        .await;
    eve.request_refused(leave("c", 1), "Forbidden").await;
    drop((ann, eve));
    signal("TERM", dev.supervisor.id());

    let (_, _, log) = dev.end().await;
    let count = |text: &str| log.lines().filter(|line| line.contains(text)).count();
    let news = r#"user="ann" request="sendToGroup" group="news" error="Forbidden" reason="The"#;
    // A very slow machine may reach the log's next period.
    assert!((1..5).contains(&count(news)), "{log}");
    assert!((10..100).contains(&count(r#"user="ann""#)), "{log}");
    assert_eq!(
        count(r#"request="joinGroup" group="a\nb\u{1b}""#),
        1,
        "{log}"
    );
    assert_eq!(count("further requests were refused"), 1, "{log}");
    assert!(
        !log.contains("secret") && !log.contains(['\u{1b}', '\u{202e}']),
        "{log}"
    );
    assert!(log.lines().all(|line| line.len() < 1_000), "{log}");
}
