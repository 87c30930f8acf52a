//! `oncewire client`: runs commands from a prompt or a script, and prints incoming messages.
//!
//! At a prompt, a failed command is reported and the user can continue. In a script, each command waits for
//! the previous one, and the first error ends the run.

use std::collections::BTreeMap;

use console::style;
use oncewire_protocol::wire::{AckId, Upstream};
use rustyline::ExternalPrinter;
use serde_json::json;

use super::commands::{Command, HELP, parse};
use super::input::{self, Lines};
use super::output::{self, escape_controls, escaped_failure};
use super::runner::{self, OnSignal};
use super::session::{Event, Session};
use super::target::ConnectionArgs;
use crate::failure::{Failure, print, usage_failure};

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
    let on_signal = if is_interactive { OnSignal::Terminate } else { OnSignal::CloseSession };
    runner::run(&args.connection, on_signal, async |session| {
        session.shows_frames = args.frames;
        let (is_json, pending_requests) = (args.json, BTreeMap::new());
        Repl { session, is_json, is_interactive, has_quit: false, printer: None, pending_requests }
            .run()
            .await
    })
}

/// The read-eval-print loop of `oncewire client`.
struct Repl<'a> {
    session: &'a mut Session,
    /// True if the output is one JSON object per line (`--json`).
    is_json: bool,
    /// True if standard input is a terminal.
    is_interactive: bool,
    has_quit: bool,
    /// Prints above the prompt. `None` if there is no prompt.
    printer: Option<Box<dyn ExternalPrinter>>,
    /// A description of each pending request, such as "join lobby".
    pending_requests: BTreeMap<AckId, String>,
}

impl Repl<'_> {
    async fn run(mut self) -> Result<(), Failure> {
        while !(self.session.is_open() && self.session.is_idle()) {
            self.print_next_event().await?;
        }
        let mut lines = self.open_input();
        while !self.has_quit {
            let is_ready = self.is_interactive || self.session.is_idle();
            let result = tokio::select! {
                entry = lines.recv(), if is_ready => match entry {
                    Some(entry) => entry.map_err(usage_failure)?.lines().try_for_each(|line| self.execute(line)),
                    None => break,
                },
                result = self.print_next_event() => result,
            };
            result.or_else(|failure| self.report_or_fail(failure))?;
        }
        self.printer = None;
        if !self.pending_requests.is_empty() {
            self.print_notice("waiting for the last acks; press Ctrl-C to give up");
        }
        while !self.session.is_idle() {
            self.print_next_event().await?;
        }
        Ok(())
    }

    /// Starts the line editor on a terminal that supports it. Otherwise reads plain lines from standard
    /// input.
    fn open_input(&mut self) -> Lines {
        if self.is_interactive {
            self.print_notice("Try \"join lobby\", then \"send lobby hello\". \"help\" lists all commands.");
            let is_quit = |line: &str| matches!(parse(line, || 0), Ok(Command::Quit));
            if let Some((lines, printer)) = input::start_editor(is_quit) {
                self.printer = Some(printer);
                return lines;
            }
        }
        input::stdin_lines()
    }

    /// Parses and runs one line of input. A request is only sent; its outcome arrives later as an event.
    fn execute(&mut self, line: &str) -> Result<(), Failure> {
        if self.has_quit || line.trim().is_empty() {
            return Ok(());
        }
        let command = parse(line, || self.session.next_ack_id()).map_err(|error| {
            let verb = line.split_whitespace().next().unwrap_or_default();
            Failure::Usage(escape_controls(&format!("{verb:.20}: {error}")))
        })?;
        match command {
            Command::Request(_) | Command::DropSocket if !self.session.is_open() => {
                return Err(escaped_failure("there is no session"));
            }
            Command::Request(request) => {
                let pending_request = request.ack_id().map(|ack_id| (ack_id, describe(&request)));
                self.session.request(request).map_err(escaped_failure)?;
                self.pending_requests.extend(pending_request);
            }
            Command::ToggleFrames => {
                self.session.shows_frames ^= true;
                let state = if self.session.shows_frames { "shown" } else { "hidden" };
                self.print_notice(&format!("frames are {state}"));
            }
            Command::DropSocket => self.session.drop_socket(),
            Command::Connect if self.session.is_open() => self.print_notice("a session is already open"),
            Command::Connect => self.session.connect(),
            Command::Help if self.is_json => HELP.lines().for_each(|line| self.print_notice(line)),
            Command::Help => self.print(HELP)?,
            Command::Quit => self.has_quit = true,
        }
        Ok(())
    }

    /// Waits for the next session event and prints it. Fails if the session is lost, a request has failed, or
    /// printing fails. Cancel safe.
    async fn print_next_event(&mut self) -> Result<(), Failure> {
        match self.session.next().await.map_err(escaped_failure)? {
            Event::Connected { connection_id, user_id, .. } if self.is_json => {
                let (id, user) = (connection_id.as_str(), user_id.as_ref().map(|user| user.as_str()));
                let object =
                    json!({"type": "system", "event": "connected", "connectionId": id, "userId": user});
                self.print(&output::json_line(&object.to_string()))
            }
            Event::Connected { display_url, connection_id, user_id } => {
                let user = user_id.map(|user| format!(" as {user}")).unwrap_or_default();
                let line = format!("connected to {display_url}{user}, connection id {connection_id}");
                self.print(&escape_controls(&line))
            }
            Event::Message(_, frame) if self.is_json => self.print(&output::json_line(&frame)),
            Event::Message(message, _) => self.print(&output::format_message(&message)),
            Event::Outcome(ack_id, result) => {
                let request = self.pending_requests.remove(&ack_id).unwrap_or_default();
                if self.is_json {
                    let ack = json!({"type": "ack", "ackId": ack_id, "success": result.is_ok()});
                    self.print(&ack.to_string())?;
                } else if result.is_ok() {
                    self.print(&format!("{} {}", style("ok:").green(), escape_controls(&request)))?;
                }
                result.map_err(|reason| escaped_failure(format!("{request}: {reason}")))
            }
            Event::Notice(text) => {
                self.print_notice(&text);
                Ok(())
            }
        }
    }

    /// Prints the failure at a prompt, so that the user can continue. In a script, or if standard output is
    /// closed, returns it instead.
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
        if !self.session.is_open() && self.session.is_idle() {
            self.print_notice("\"connect\" opens a new session.");
        }
        Ok(())
    }

    fn print(&mut self, line: &str) -> Result<(), Failure> {
        if self.print_above_prompt(line) { Ok(()) } else { print(line) }
    }

    fn print_notice(&mut self, text: &str) {
        if !self.print_above_prompt(&style(escape_controls(text)).dim().to_string()) {
            output::print_notice(text);
        }
    }

    /// Prints `line` above the prompt. Returns false if there is no prompt or printing fails.
    fn print_above_prompt(&mut self, line: &str) -> bool {
        self.printer.as_mut().is_some_and(|printer| printer.print(format!("{line}\n")).is_ok())
    }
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
