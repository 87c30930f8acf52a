//! Gateways behind proxies, clients in this process, and clients in processes of their own.

use std::future::ready;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::http::HeaderMap;
use oncewire_client::{Builder, Client, ErrorName, Event, Protocol};
use oncewire_proxy::{Action, Direction, Proxy};
use oncewire_soak::Gateway;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpListener;
use tokio::process::{Child, ChildStdout, Command};
use tokio::sync::{Semaphore, mpsc};

use crate::support::{HUB, Site, Store, Token, signed_at, with_timeout};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Setup {
    Json,
    Protobuf,
    /// Three gateways on NATS. Each socket of a client goes to the next one, so every resume is a takeover.
    Cluster,
}

/// Runs a scenario, or else the program that this process was started for.
pub fn run(setup: Setup, scenario: impl AsyncFnOnce(&mut Hub)) {
    run_with(setup, "", scenario);
}

/// Like `run`, with `settings` for the gateways.
pub fn run_with(setup: Setup, settings: &str, scenario: impl AsyncFnOnce(&mut Hub)) {
    if let Ok(program) = std::env::var("PROGRAM") {
        return super::programs::run(&program, protocol(setup));
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async { scenario(&mut Hub::start(setup, settings).await).await });
}

fn protocol(setup: Setup) -> Protocol {
    if setup == Setup::Protobuf {
        Protocol::Protobuf
    } else {
        Protocol::Json
    }
}

/// Returns a builder whose attempts to connect take the URLs in turn. It is patient, so that on a slow machine
/// it does not leave a socket that a test has stalled for a moment.
pub fn builder(urls: Vec<String>, protocol: Protocol) -> Builder {
    let attempts = AtomicUsize::new(0);
    let next_url = move || urls[attempts.fetch_add(1, Ordering::Relaxed) % urls.len()].clone();
    Client::builder_with(move || ready(std::io::Result::Ok(next_url())))
        .keep_url_for(Duration::ZERO)
        .protocol(protocol)
        .response_timeout(Duration::from_secs(15))
}

/// Returns the numbers in `range` as texts.
pub fn numbers(range: std::ops::Range<u64>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

/// Returns the texts of the client's messages before the text `end`, and marks them as processed.
pub async fn texts_until_end(client: &Client) -> Vec<String> {
    let mut texts = Vec::new();
    loop {
        let message = with_timeout(client.next_message()).await.unwrap();
        let text = message.text().unwrap().to_owned();
        message.processed();
        if text == "end" {
            return texts;
        }
        texts.push(text);
    }
}

/// The hub `chat`. Groups named `kept.*` have history, `short` keeps two messages, and `room` has history and presence.
pub struct Hub {
    pub setup: Setup,
    pub site: Site,
    pub handler: Arc<Handler>,
    /// One for each gateway. The client under test connects through them.
    proxies: Vec<Proxy>,
    spawn_count: usize,
}

/// Answers an event with its body and the number of the call. The event `held` first waits for a permit.
pub struct Handler {
    pub calls: AtomicUsize,
    pub releases: Semaphore,
}

impl Handler {
    async fn respond(
        self: Arc<Self>,
        headers: HeaderMap,
        body: String,
    ) -> impl axum::response::IntoResponse {
        let event = headers.get("ce-eventname");
        let number = self
            .calls
            .fetch_add(usize::from(event.is_some()), Ordering::Relaxed)
            + 1;
        if event.is_some_and(|event| event == "held") {
            self.releases.acquire().await.unwrap().forget();
        }
        (
            [("webhook-allowed-origin", "*")],
            format!("{body} #{number}"),
        )
    }
}

impl Hub {
    async fn start(setup: Setup, settings: &str) -> Self {
        let handler = Arc::new(Handler {
            calls: AtomicUsize::new(0),
            releases: Semaphore::new(0),
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let handler_address = listener.local_addr().unwrap();
        let serving = Arc::clone(&handler);
        let router =
            axum::Router::new().fallback(move |headers, body| serving.respond(headers, body));
        tokio::spawn(axum::serve(listener, router).into_future());

        let settings = format!(
            "{settings}
            [hubs.chat]
            retry_guard_seconds = 60
            history = [{{ groups = 'kept.*' }}, {{ groups = 'short', messages_max = 2 }}, {{ groups = 'room' }}]
            presence = [{{ groups = 'room' }}]
            event_handlers = [{{ url_template = 'http://{handler_address}/', user_event_pattern = 'echo,held' }}]"
        );
        let store = match setup {
            Setup::Json | Setup::Protobuf => Store::Disk,
            Setup::Cluster => Store::Nats,
        };
        let site = Site::start(store, &settings).await;
        let mut proxies = Vec::new();
        for gateway in &site.gateways {
            let proxy = Proxy::start(([127, 0, 0, 1], 0).into(), gateway.address());
            proxies.push(proxy.await.unwrap());
        }
        Self {
            setup,
            site,
            handler,
            proxies,
            spawn_count: 0,
        }
    }

    /// Returns a builder for the client under test. It connects through the proxies, to the first gateway first.
    pub fn builder(&self) -> Builder {
        self.builder_for(&all_roles())
    }

    pub fn builder_for(&self, token: &Token) -> Builder {
        builder(
            self.proxies
                .iter()
                .map(|proxy| token.client_url(proxy.address(), HUB))
                .collect(),
            protocol(self.setup),
        )
    }

    /// Returns a builder for a client under test that asks `token` for the token of each new session.
    pub fn builder_with(&self, token: impl Fn() -> Token + Send + Sync + 'static) -> Builder {
        let address = self.proxies[0].address();
        Client::builder_with(move || ready(std::io::Result::Ok(token().client_url(address, HUB))))
            .protocol(protocol(self.setup))
    }

    /// Connects a client in `groups` that faults of the proxies do not affect, to the last gateway first.
    pub async fn bystander(&self, groups: &[&str]) -> Client {
        let running = self
            .site
            .gateways
            .iter()
            .rev()
            .filter(|gateway| gateway.process_id().is_some());
        let urls = running.map(|gateway| all_roles().client_url(gateway.address(), HUB));
        let client = with_timeout(builder(urls.collect(), protocol(self.setup)).connect())
            .await
            .unwrap();
        for group in groups {
            with_timeout(client.join(group)).await.unwrap();
        }
        client
    }

    /// Publishes texts in order, in a session of its own.
    pub async fn publish(&self, group: &str, texts: impl IntoIterator<Item = impl Into<String>>) {
        let client = self.bystander(&[]).await;
        for text in texts {
            with_timeout(client.publish(group, text.into()))
                .await
                .unwrap();
        }
        client.close().await.unwrap();
    }

    /// Swallows the bytes in one direction, on present and future sockets.
    pub fn stall(&self, direction: Direction) {
        self.proxies.iter().for_each(|proxy| proxy.stall(direction));
    }

    pub fn resume(&self, direction: Direction) {
        self.proxies
            .iter()
            .for_each(|proxy| proxy.resume(direction));
    }

    /// Applies an action to the present sockets.
    pub fn inject(&self, action: Action) {
        for proxy in &self.proxies {
            proxy.inject_all(action);
        }
    }

    /// Cuts the present sockets, which loses what was swallowed, and lets later ones work.
    pub async fn cut(&self) {
        self.set_refusing(true);
        self.inject(Action::CutRst);
        for proxy in &self.proxies {
            let stopped = proxy.report().accepted;
            with_timeout(proxy.wait_for(oncewire_proxy::Totals {
                stopped,
                ..Default::default()
            }))
            .await;
            Direction::BOTH
                .into_iter()
                .for_each(|direction| proxy.resume(direction));
        }
        self.set_refusing(false);
    }

    pub fn set_refusing(&self, is_refusing: bool) {
        self.proxies
            .iter()
            .for_each(|proxy| proxy.refuse(if is_refusing { u64::MAX } else { 0 }));
    }

    /// Returns the gateway of the client under test. A gateway that was still starting the hub has sent it on.
    pub fn current_gateway(&mut self) -> &mut Gateway {
        let index = self
            .proxies
            .iter()
            .position(|proxy| proxy.report().forwarding > 0);
        &mut self.site.gateways[index.unwrap_or_default()]
    }

    /// Sends a REST request for the hub until it is not answered 503, and returns the body of its success.
    pub async fn rest(&self, method: &'static str, path: &str, body: &str) -> Value {
        let address = self.site.gateways.last().unwrap().address();
        let separator = if path.contains('?') { '&' } else { '?' };
        let target = format!("/api/hubs/chat/{path}{separator}api-version=2024-12-01");
        let response = signed_at(address, method, &target)
            .header("content-type", "application/json")
            .body(body)
            .send_until_served()
            .await;
        assert!((200..300).contains(&response.status), "{response:?}");
        serde_json::from_slice(&response.body).unwrap_or_default()
    }

    /// Ends a session, as the application's server can.
    pub async fn end_session(&self, connection_id: &str) {
        self.rest("DELETE", &format!("connections/{connection_id}"), "")
            .await;
    }

    /// Waits until a session has ended, and a crash can't bring it back.
    pub async fn wait_until_ended(&self, connection_id: &str) {
        let target = format!("/api/hubs/chat/connections/{connection_id}?api-version=2024-12-01");
        let request = signed_at(self.site.address(), "HEAD", &target);
        with_timeout(async {
            while request.send_until_served().await.status != 404 {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        })
        .await;
        // The 404 begins while the record of the end is still being written. A close is answered only from the log.
        self.end_session(connection_id).await;
    }

    /// Starts one of the `programs` in the hub's directory. The first connects to the first gateway, and each
    /// later one to the next.
    pub fn spawn(&mut self, program: &str) -> Process {
        let mut urls: Vec<_> = self
            .proxies
            .iter()
            .map(|proxy| all_roles().client_url(proxy.address(), HUB))
            .collect();
        urls.rotate_left(self.spawn_count % self.proxies.len());
        self.spawn_count += 1;
        Process::start(program, &urls, &self.site.path(""))
    }
}

fn all_roles() -> Token {
    Token::user("ann").role("oncewire.subscribe")
}

/// A client in a process of its own, which is killed on drop.
pub struct Process {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Process {
    /// Runs the current test again, which finds `PROGRAM` set and runs that instead.
    fn start(program: &str, urls: &[String], directory: &Path) -> Self {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args([
                std::thread::current().name().unwrap(),
                "--exact",
                "--include-ignored",
                "--nocapture",
                "-q",
            ])
            .envs([
                ("PROGRAM", program),
                ("URLS", &urls.join(" ")),
                ("CLIENT_URL", &urls[0]),
            ])
            .current_dir(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        Self {
            lines: BufReader::new(child.stdout.take().unwrap()).lines(),
            child,
        }
    }

    /// Returns the next line that the program prints, without those of the test harness.
    pub async fn line(&mut self) -> String {
        loop {
            let line = with_timeout(self.lines.next_line())
                .await
                .unwrap()
                .expect("the program has ended");
            if !line.is_empty() && line != "running 1 test" {
                return line;
            }
        }
    }

    /// Skips lines up to and including `expected`.
    pub async fn wait_for(&mut self, expected: &str) {
        while self.line().await != expected {}
    }

    /// Lets the program continue after a pause.
    pub async fn proceed(&mut self) {
        self.child
            .stdin
            .as_mut()
            .unwrap()
            .write_all(b"\n")
            .await
            .unwrap();
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub async fn kill(mut self) {
        self.child.kill().await.unwrap();
    }

    pub async fn succeeds(self) {
        assert!(self.has_succeeded().await);
    }

    /// Waits for the program's end.
    pub async fn has_succeeded(mut self) -> bool {
        while with_timeout(self.lines.next_line())
            .await
            .unwrap()
            .is_some()
        {}
        with_timeout(self.child.wait()).await.unwrap().success()
    }
}

/// The events of a client.
pub struct Events(mpsc::UnboundedReceiver<Event>);

impl Events {
    /// Connects a client, and returns it with its events.
    pub async fn connect(builder: Builder) -> (Client, Self) {
        let (sender, events) = mpsc::unbounded_channel();
        let builder = builder.on_event(move |event| drop(sender.send(event)));
        (with_timeout(builder.connect()).await.unwrap(), Self(events))
    }

    /// Skips events up to the first that `select` accepts.
    pub async fn find<T>(&mut self, select: impl Fn(Event) -> Option<T>) -> T {
        loop {
            if let Some(found) = select(with_timeout(self.0.recv()).await.unwrap()) {
                return found;
            }
        }
    }

    pub async fn wait_for(&mut self, is_wanted: impl Fn(&Event) -> bool) {
        self.find(|event| is_wanted(&event).then_some(())).await;
    }

    /// Returns the group of the next gap that has one, and the name of its error.
    pub async fn gap(&mut self) -> (String, Option<ErrorName>) {
        self.find(|event| match event {
            Event::Gap { group, error, .. } => {
                Some((group?.to_string(), error.and_then(|error| error.name())))
            }
            _ => None,
        })
        .await
    }

    /// Skips the events so far, and describes their gaps.
    pub fn gaps(&mut self) -> Vec<String> {
        let mut gaps = Vec::new();
        while let Ok(event) = self.0.try_recv() {
            let Event::Gap { group, error, .. } = event else {
                continue;
            };
            gaps.push(match (group, error) {
                (None, _) => "direct".to_owned(),
                (Some(group), None) => group.to_string(),
                (Some(group), Some(_)) => format!("out of {group}"),
            });
        }
        gaps
    }

    /// Skips the events so far, none of which may be a group's gap. That would have come before its group's next message.
    #[track_caller]
    pub fn assert_no_gap(&mut self) {
        while let Ok(event) = self.0.try_recv() {
            assert!(
                !matches!(event, Event::Gap { group: Some(_), .. }),
                "{event:?}"
            );
        }
    }

    /// Returns the id of the next new session.
    pub async fn connection_id(&mut self) -> String {
        self.find(|event| match event {
            Event::Connected { connection_id, .. } => Some(connection_id.to_string()),
            _ => None,
        })
        .await
    }
}
