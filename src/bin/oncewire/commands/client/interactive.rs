//! `oncewire client`: runs commands from a prompt or a script, and prints incoming messages.
//!
//! At a prompt, a failed command is reported and the user can continue. In a script, each command waits for
//! the previous one, and the first error ends the run.

use std::collections::BTreeSet;

use bytes::Bytes;
use console::style;
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use oncewire_client::{Ack, Builder, Client, Direction, Error, Event, Message, PendingAck};
use oncewire_protocol::wire::{
    AckId, Downstream, Encoding, FrameKind, GroupName, ServerMessage, Upstream, decode_downstream,
};
use rustyline::ExternalPrinter;
use serde_json::json;
use tokio::sync::mpsc;

use super::commands::{Command, HELP, parse};
use super::connector::{Connector, Notices, describe_stop};
use super::input::{self, Lines};
use super::output::{self, escape_controls, escaped_failure};
use super::runner::{self, OnSignal};
use super::target::ConnectionArgs;
use crate::failure::{Failure, print, usage_failure};

/// The maximum number of already received messages that are printed ahead of a request's outcome (its ack or
/// its error). Without a limit, a flood of messages could keep the outcome from ever being printed.
const MESSAGES_BEFORE_ACK_MAX: usize = 100;

/// Arguments of `client`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Type help at the prompt to see the commands. Commands from a pipe or a file run in
sequence, and the first failure ends the run.

Examples:
  oncewire client --user ann
  printf 'join lobby\\nsend lobby hello\\n' | oncewire client --json")]
pub struct ClientArgs {
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,

    /// Show each frame that is sent or received
    #[arg(long)]
    frames: bool,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Runs until the input ends or the user quits, and then waits for pending requests. A script stops at its
/// first failure.
pub fn run(args: &ClientArgs) -> Result<(), Failure> {
    let is_interactive = std::io::IsTerminal::is_terminal(&std::io::stdin());
    let on_signal = if is_interactive {
        OnSignal::Terminate
    } else {
        OnSignal::CloseSession
    };
    runner::run(&args.connection, on_signal, async |connector| {
        let (report_sender, reports) = mpsc::unbounded_channel();
        let repl = Repl {
            client: None,
            display_url: connector.display_url.clone(),
            is_json: args.json,
            is_interactive,
            shows_frames: args.frames,
            has_quit: false,
            printer: None,
            next_ack_id: 1,
            pending: FuturesUnordered::new(),
            groups: BTreeSet::new(),
            notices: Notices::default(),
            report_sender,
            reports,
        };
        repl.run(connector).await
    })
}

/// An event, such as a disconnect, or a sent or received WebSocket frame. The client library passes these to
/// callbacks, which forward them to the main loop, because that does all the printing.
enum Report {
    Event(Event),
    Frame(Direction, Bytes),
}

/// The next item for the main loop to print.
enum Step {
    Report(Report),
    /// An incoming message, or the error with which the client has stopped.
    Message(Result<Message, Error>),
    /// A request, with its ack or the reason why it failed.
    Outcome(Upstream, Result<Ack, Error>),
}

/// The read-eval-print loop of `oncewire client`.
struct Repl {
    /// The client of the current session. `None` before the first session is open, and from the loss of a
    /// session until the `connect` command opens a new one.
    client: Option<Client>,
    display_url: String,
    /// True if the output is one JSON object per line (`--json`).
    is_json: bool,
    /// True if standard input is a terminal.
    is_interactive: bool,
    shows_frames: bool,
    has_quit: bool,
    /// The line editor's printer, which writes above the prompt. `None` while no line editor is in use.
    printer: Option<Box<dyn ExternalPrinter>>,
    /// The ack id for the next request. It is higher than all earlier ones, including those in requests that
    /// the user has entered as JSON.
    next_ack_id: AckId,
    /// The requests that have been sent and have no outcome yet. Each future yields a `Step::Outcome`.
    pending: FuturesUnordered<BoxFuture<'static, Step>>,
    /// The groups that the user has joined and not left. If the session is lost, the next one joins them.
    groups: BTreeSet<GroupName>,
    notices: Notices,
    report_sender: mpsc::UnboundedSender<Report>,
    /// Receives the events and frames from the client's callbacks. The channel is unbounded, but can't grow
    /// forever. It only backs up while the main loop is blocked in printing, and no messages are acknowledged
    /// during that time. If messages keep arriving, the session's outbox on the gateway fills up and the
    /// gateway ends the session, so no more frames arrive.
    reports: mpsc::UnboundedReceiver<Report>,
}

impl Repl {
    async fn run(mut self, connector: &mut Connector) -> Result<(), Failure> {
        self.connect(connector).await?;
        let mut lines = self.open_input();
        while !self.has_quit {
            let is_ready = self.is_interactive || self.pending.is_empty();
            let result = tokio::select! {
                entry = lines.recv(), if is_ready => match entry {
                    Some(entry) => self.execute_all(&entry.map_err(usage_failure)?, connector).await,
                    None => break,
                },
                step = self.next_step() => self.print_step(step),
            };
            result.or_else(|failure| self.report_or_fail(failure))?;
        }
        self.printer = None;
        if !self.pending.is_empty() {
            self.print_notice("waiting for the last acks; press Ctrl-C to give up");
        }
        while !self.pending.is_empty() {
            let step = self.next_step().await;
            self.print_step(step)?;
        }
        self.print_reports()
    }

    /// Opens a session, and joins the groups of the previous one.
    async fn connect(&mut self, connector: &mut Connector) -> Result<(), Failure> {
        let events = self.report_sender.clone();
        let frames = self.report_sender.clone();
        let configure = |builder: Builder| {
            builder
                .on_event(move |event| drop(events.send(Report::Event(event))))
                .on_frame(move |direction, frame| {
                    drop(frames.send(Report::Frame(direction, Bytes::copy_from_slice(frame))));
                })
        };
        let mut connecting = std::pin::pin!(connector.connect(configure));
        self.client = Some(loop {
            tokio::select! {
                result = &mut connecting => break result?,
                Some(report) = self.reports.recv() => self.print_report(report)?,
            }
        });
        self.print_reports()?;
        for group in self.groups.clone() {
            let join = Upstream::JoinGroup {
                group: group.clone(),
                ack_id: Some(self.next_ack_id),
                rewind: None,
            };
            if let Err(error) = self.submit(join)?.await {
                self.print_notice(&format!("could not rejoin {group}: {error}"));
            }
        }
        Ok(())
    }

    /// Starts reading the user's input: with the line editor if standard input is a terminal that supports
    /// one, or else as plain lines. On a terminal, first prints a hint.
    fn open_input(&mut self) -> Lines {
        if self.is_interactive {
            self.print_notice(
                "Try \"join lobby\", then \"send lobby hello\". \"help\" lists all commands.",
            );
            let is_quit = |line: &str| matches!(parse(line, || 0), Ok(Command::Quit));
            if let Some((lines, printer)) = input::start_editor(is_quit) {
                self.printer = Some(printer);
                return lines;
            }
        }
        input::stdin_lines()
    }

    /// Runs the lines of `entry`, until one fails or is `quit`. An entry has several lines if the user has
    /// pasted them at the prompt.
    async fn execute_all(&mut self, entry: &str, connector: &mut Connector) -> Result<(), Failure> {
        for line in entry.lines().filter(|line| !line.trim().is_empty()) {
            if !self.has_quit {
                self.execute(line, connector).await?;
            }
        }
        Ok(())
    }

    /// Parses and runs one line of input. A request is only sent; its outcome is printed later.
    async fn execute(&mut self, line: &str, connector: &mut Connector) -> Result<(), Failure> {
        let command = parse(line, || self.next_ack_id).map_err(|error| {
            let verb = line.split_whitespace().next().unwrap_or_default();
            Failure::Usage(escape_controls(&format!("{verb:.20}: {error}")))
        })?;
        match command {
            Command::Request(request) => {
                let outcome = self.submit(request.clone())?;
                self.pending
                    .push(outcome.map(|result| Step::Outcome(request, result)).boxed());
            }
            Command::ToggleFrames => {
                self.shows_frames ^= true;
                self.print_notice(if self.shows_frames {
                    "frames are shown"
                } else {
                    "frames are hidden"
                });
            }
            Command::DropSocket => self.client()?.reconnect(),
            Command::Connect if self.client.is_some() => {
                self.print_notice("a session is already open")
            }
            Command::Connect => self.connect(connector).await?,
            Command::Help if self.is_json => HELP.lines().for_each(|line| self.print_notice(line)),
            Command::Help => self.print(HELP)?,
            Command::Quit => self.has_quit = true,
        }
        Ok(())
    }

    fn client(&self) -> Result<&Client, Failure> {
        self.client
            .as_ref()
            .ok_or_else(|| escaped_failure("there is no session"))
    }

    /// Hands `request` to the client for sending, and raises `next_ack_id` above its ack id. Returns a future
    /// for the outcome.
    fn submit(&mut self, request: Upstream) -> Result<PendingAck, Failure> {
        self.next_ack_id = self
            .next_ack_id
            .max(request.ack_id().map_or(0, |ack_id| ack_id.wrapping_add(1)));
        self.client()?.try_request(request).map_err(escaped_failure)
    }

    /// Waits for something to print. Cancel safe.
    async fn next_step(&mut self) -> Step {
        let message = OptionFuture::from(self.client.as_ref().map(Client::next_message));
        tokio::select! {
            // When the session is lost, return the outcomes of its pending requests before the error that
            // reports the loss.
            biased;
            Some(step) = self.pending.next() => step,
            Some(result) = message => Step::Message(result),
            Some(report) = self.reports.recv() => Step::Report(report),
            else => std::future::pending().await,
        }
    }

    /// Prints `step`. Fails if it reports a lost session or a failed request, or if printing fails.
    fn print_step(&mut self, step: Step) -> Result<(), Failure> {
        if !matches!(step, Step::Report(_)) {
            self.print_reports()?;
        }
        match step {
            Step::Report(report) => self.print_report(report),
            Step::Message(Ok(message)) => self.print_message(message),
            Step::Message(Err(error)) => {
                self.client = None;
                Err(escaped_failure(describe_stop(&error)))
            }
            Step::Outcome(request, result) => {
                // Print the messages that have already arrived first. The gateway sends a publisher its own
                // message before the ack, and the output should keep that order.
                for _ in 0..MESSAGES_BEFORE_ACK_MAX {
                    let next = self
                        .client
                        .as_ref()
                        .and_then(|client| client.next_message().now_or_never());
                    let Some(Ok(message)) = next else { break };
                    self.print_message(message)?;
                }
                self.print_outcome(&request, result)
            }
        }
    }

    /// Prints `message` and marks it as processed, so that the client acknowledges it.
    fn print_message(&mut self, message: Message) -> Result<(), Failure> {
        self.print(&if self.is_json {
            output::frame_line(&message)
        } else {
            output::format_message(&message)
        })?;
        message.processed();
        Ok(())
    }

    /// Handles the outcome of `request`. After a successful join or leave, updates `groups`.
    ///
    /// If the request has an ack id, prints its outcome: with `--json` always, and otherwise only on success.
    /// If the request has failed, returns the reason as an error, which the caller must show to the user.
    fn print_outcome(
        &mut self,
        request: &Upstream,
        result: Result<Ack, Error>,
    ) -> Result<(), Failure> {
        let description = describe(request);
        match request.ack_id() {
            Some(ack_id) if self.is_json => {
                self.print(
                    &json!({"type": "ack", "ackId": ack_id, "success": result.is_ok()}).to_string(),
                )?;
            }
            Some(_) if result.is_ok() => {
                self.print(&format!(
                    "{} {}",
                    style("ok:").green(),
                    escape_controls(&description)
                ))?;
            }
            _ => {}
        }
        result.map_err(|error| escaped_failure(format!("{description}: {error}")))?;
        match request {
            Upstream::JoinGroup { group, .. } => self.groups.insert(group.clone()),
            Upstream::LeaveGroup { group, .. } => self.groups.remove(group),
            _ => false,
        };
        Ok(())
    }

    /// Prints the events and frames that are already in `reports`, without waiting for more.
    fn print_reports(&mut self) -> Result<(), Failure> {
        for _ in 0..self.reports.len() {
            let Ok(report) = self.reports.try_recv() else {
                break;
            };
            self.print_report(report)?;
        }
        Ok(())
    }

    fn print_report(&mut self, report: Report) -> Result<(), Failure> {
        let event = match report {
            Report::Event(event) => event,
            Report::Frame(direction, frame) => {
                let text = String::from_utf8_lossy(&frame);
                match direction {
                    Direction::Sent if self.shows_frames => self.print_notice(&format!("→ {text}")),
                    Direction::Received if self.shows_frames => {
                        self.print_notice(&format!("← {text}"))
                    }
                    Direction::Received if is_response(&frame) => self.print_notice(&text),
                    _ => {}
                }
                return Ok(());
            }
        };
        if let Some(text) = self.notices.describe(&event) {
            self.print_notice(&text);
        }
        let Event::Connected {
            connection_id,
            user_id,
        } = event
        else {
            return Ok(());
        };
        let id = connection_id.as_str();
        let user = user_id.as_ref().map(|user| user.as_str());
        if self.is_json {
            let object =
                json!({"type": "system", "event": "connected", "connectionId": id, "userId": user});
            return self.print(&output::json_line(&object.to_string()));
        }
        let user = user.map(|user| format!(" as {user}")).unwrap_or_default();
        self.print(&escape_controls(&format!(
            "connected to {}{user}, connection id {id}",
            self.display_url
        )))
    }

    /// Decides whether `failure` ends the run:
    ///
    /// - If the commands come from a script, or standard output is closed, returns `failure`, which ends the
    ///   run.
    /// - Otherwise prints it and returns `Ok`, so that the user can continue at the prompt.
    fn report_or_fail(&mut self, failure: Failure) -> Result<(), Failure> {
        if !self.is_interactive || matches!(failure, Failure::BrokenPipe) {
            return Err(failure);
        }
        let message = failure.into_code_and_message().1.unwrap_or_default();
        if self.printer.is_some() {
            self.print(&format!("{} {message}", style("error:").red().bold()))?;
        } else {
            self.print_notice(&format!("error: {message}"));
        }
        if self.client.is_none() {
            self.print_notice("\"connect\" opens a new session.");
        }
        Ok(())
    }

    fn print(&mut self, line: &str) -> Result<(), Failure> {
        if self.print_above_prompt(line) {
            Ok(())
        } else {
            print(line)
        }
    }

    fn print_notice(&mut self, text: &str) {
        if !self.print_above_prompt(&style(escape_controls(text)).dim().to_string()) {
            output::print_notice(text);
        }
    }

    /// Prints `line` above the prompt. Returns false if there is no prompt or printing fails.
    fn print_above_prompt(&mut self, line: &str) -> bool {
        self.printer
            .as_mut()
            .is_some_and(|printer| printer.print(format!("{line}\n")).is_ok())
    }
}

/// Returns true if the frame is a response to an invocation or a stream request. The user can enter those
/// requests only as raw JSON, so their responses are printed raw, even while frames are hidden.
fn is_response(frame: &Bytes) -> bool {
    use Downstream::{InvokeFailed, InvokeResponse, StreamAck, StreamClosed, StreamNack};
    matches!(
        decode_downstream(Encoding::Json, FrameKind::Text, frame),
        Ok(ServerMessage::Control(
            InvokeResponse(_)
                | InvokeFailed { .. }
                | StreamAck { .. }
                | StreamNack { .. }
                | StreamClosed { .. }
        ))
    )
}

/// Describes a request for the line that reports its outcome.
fn describe(request: &Upstream) -> String {
    match request {
        Upstream::JoinGroup { group, .. } => format!("join {group}"),
        Upstream::LeaveGroup { group, .. } => format!("leave {group}"),
        Upstream::SendToGroup { group, .. } => format!("send to {group}"),
        Upstream::Event { event, .. } => format!("event {event}"),
        _ => "request".to_owned(),
    }
}
