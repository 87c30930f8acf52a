//! An unmodified official client in a process of its own.
//!
//! The process joins the common group. It publishes each input line there, retrying with the same ack id
//! until it succeeds. It writes its history to standard output, with whole payloads in place of markers, and
//! exits when its input closes.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use oncewire_checker::{Event, Message, Publish, RecorderId, Signal};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::{MissedTickBehavior, interval};

use super::faults::HUB;
use crate::connection::{COMMON_GROUP, RunContext, SessionLost, Stage, is_executed};

/// The clients. The name of a Python client ends with its kind.
pub const OFFICIAL_CLIENTS: [&str; 3] = ["javascript", "python-sync", "python-async"];
/// The history signal that all clients have joined the common group.
pub const ALL_JOINED: &str = "all joined";
const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const INSTALL_HINT: &str = "`tests/run --only sdk-js` installs the official clients";
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);

/// The process of an official client.
pub struct OfficialClient {
    name: &'static str,
    run: RunContext,
    recorder: RecorderId,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    session: Option<String>,
    /// The ack ids of the last request and of the last completed one. The join has ack id 1.
    last_requested: u64,
    last_completed: u64,
    has_published: bool,
    last_messages_received: BTreeSet<String>,
    _process: Child,
}

impl OfficialClient {
    /// Starts a client, and waits until it has joined.
    ///
    /// # Errors
    /// It is not installed, or it ends.
    pub async fn join(name: &'static str, url: &str, run: RunContext) -> Result<Self> {
        let mut command;
        if let Some(kind) = name.strip_prefix("python-") {
            command = Command::new(format!("{TESTS}/clients/azure/python/.venv/bin/python"));
            command
                .args(["-m", "support.soak_process", kind])
                .env("PYTHONPATH", format!("{TESTS}/clients/azure/python"));
        } else {
            command = Command::new("node");
            command.arg(format!("{TESTS}/tools/js/soak_process.js"));
        }
        command
            .args([url, HUB, COMMON_GROUP])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        let mut process = command.spawn().context(INSTALL_HINT)?;
        let recorder = run.history.borrow_mut().recorder(name);
        let mut client = Self {
            name,
            run,
            recorder,
            input: process.stdin.take().context("no standard input")?,
            output: BufReader::new(process.stdout.take().context("no standard output")?).lines(),
            session: None,
            last_requested: 1,
            last_completed: 0,
            has_published: false,
            last_messages_received: BTreeSet::new(),
            _process: process,
        };
        while client.last_completed == 0 {
            client.read_event().await.context(INSTALL_HINT)?;
        }
        let joined = Signal {
            name: format!("{name} joined"),
        };
        client.record(Event::Signal(joined.clone()));
        client
            .run
            .history
            .borrow_mut()
            .push(client.run.recorder, Event::Awaited(joined));
        Ok(client)
    }

    /// Runs until the last messages of all `clients` have arrived. Call it after [`ALL_JOINED`].
    ///
    /// # Errors
    /// The client loses its session, or ends.
    pub async fn run(mut self, clients: usize) -> Result<()> {
        let name = self.name;
        let mut has_said_last = false;
        let mut ticks = interval(PUBLISH_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while self.last_completed < self.last_requested
            || self.last_messages_received.len() < clients
        {
            let may_ask = self.last_completed == self.last_requested && !has_said_last;
            tokio::select! {
                heard = self.read_event() => heard.with_context(|| format!("client {name}"))?,
                _ = ticks.tick(), if may_ask => {
                    self.last_requested += 1;
                    has_said_last = *self.run.stage.borrow() == Stage::Heal;
                    let marker = if has_said_last { format!("last-{name}") } else { format!("{name}-{}", self.last_requested) };
                    self.input.write_all(format!("#{marker}#\n").as_bytes()).await?;
                }
            }
        }
        Ok(())
    }

    /// Reads and records one event of the client's history.
    async fn read_event(&mut self) -> Result<()> {
        let line = self
            .output
            .next_line()
            .await?
            .context("its process has ended")?;
        let mut event: Event = serde_json::from_str(&line)?;
        if let Event::Publish(Publish { message, .. }) | Event::Delivered(Message { message, .. }) =
            &mut event
        {
            *message = message
                .split('#')
                .nth(1)
                .context("a message without a marker")?
                .to_owned();
        }
        match &event {
            Event::Opened(opened) => {
                if let Some(lost) = self.session.replace(opened.connection.clone()) {
                    bail!(SessionLost(lost));
                }
            }
            Event::Publish(_) if !self.has_published => {
                self.has_published = true;
                self.record(Event::Awaited(Signal {
                    name: ALL_JOINED.to_owned(),
                }));
            }
            Event::Acked(ack) if is_executed(ack) && ack.ack_id > self.last_completed => {
                self.last_completed = ack.ack_id;
                self.run.counts.borrow_mut().published += 1;
            }
            Event::Delivered(delivered) => {
                self.last_messages_received
                    .extend(delivered.message.strip_prefix("last-").map(str::to_owned));
                self.run.counts.borrow_mut().delivered += 1;
            }
            _ => {}
        }
        self.record(event);
        Ok(())
    }

    fn record(&self, event: Event) {
        self.run.history.borrow_mut().push(self.recorder, event);
    }
}
