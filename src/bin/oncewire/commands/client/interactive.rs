//! `oncewire client`: runs commands from a prompt or a script, and prints incoming messages.
//!
//! At a prompt, errors are printed and the user can continue. In a script, each command waits for the
//! previous one, and the first error ends the run.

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
use crate::cli::client::ClientArgs;
use crate::failure::{Failure, print, usage_failure};

/// Runs until the input ends and every request has completed.
pub fn run(arguments: &ClientArgs) -> Result<(), Failure> {
    let is_interactive = std::io::IsTerminal::is_terminal(&std::io::stdin());
    let on_signal = if is_interactive { OnSignal::Terminate } else { OnSignal::CloseSession };
    runner::run(&arguments.connection, on_signal, async |session| {
        session.shows_frames = arguments.frames;
        let (is_json, pending_requests) = (arguments.json, BTreeMap::new());
        Repl { session, is_json, is_interactive, has_quit: false, printer: None, pending_requests }
            .run()
            .await
    })
}

struct Repl<'a> {
    session: &'a mut Session,
    is_json: bool,
    is_interactive: bool,
    has_quit: bool,
    /// Set while there is a prompt.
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
            self.print_notice("waiting for the last acks; Ctrl-C gives up");
        }
        while !self.session.is_idle() {
            self.print_next_event().await?;
        }
        Ok(())
    }

    fn open_input(&mut self) -> Lines {
        if self.is_interactive {
            self.print_notice("Try \"join lobby\", then \"send lobby hello\". \"help\" lists all commands.");
            if let Some((lines, printer)) =
                input::start_editor(|line| matches!(parse(line, || 0), Ok(Command::Quit)))
            {
                self.printer = Some(printer);
                return lines;
            }
        }
        input::stdin_lines()
    }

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
                self.print_notice(if self.session.shows_frames {
                    "frames are shown"
                } else {
                    "frames are hidden"
                });
            }
            Command::DropSocket => self.session.drop_socket(),
            Command::Connect if self.session.is_open() => self.print_notice("there is a session already"),
            Command::Connect => self.session.connect(),
            Command::Help if self.is_json => HELP.lines().for_each(|line| self.print_notice(line)),
            Command::Help => self.print(HELP)?,
            Command::Quit => self.has_quit = true,
        }
        Ok(())
    }

    /// Waits for the next session event and prints it. Cancel safe.
    async fn print_next_event(&mut self) -> Result<(), Failure> {
        match self.session.next().await.map_err(escaped_failure)? {
            Event::Connected { connection_id, user_id, .. } if self.is_json => {
                let (id, user) = (connection_id.as_str(), user_id.as_ref().map(|user| user.as_str()));
                let object =
                    json!({"type": "system", "event": "connected", "connectionId": id, "userId": user});
                self.print(&output::json_line(&object.to_string()))
            }
            Event::Connected { display_url: place, connection_id, user_id } => {
                let user = user_id.map(|user| format!(" as {user}")).unwrap_or_default();
                self.print(&escape_controls(&format!(
                    "connected to {place}{user}, connection id {connection_id}"
                )))
            }
            Event::Message(_, frame) if self.is_json => self.print(&output::json_line(&frame)),
            Event::Message(message, _) => self.print(&output::format_message(&message)),
            Event::Outcome(ack_id, result) => {
                let request = self.pending_requests.remove(&ack_id).unwrap_or_default();
                if self.is_json {
                    self.print(
                        &json!({"type": "ack", "ackId": ack_id, "success": result.is_ok()}).to_string(),
                    )?;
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

    /// Prints the failure at a prompt, so that the user can continue. In a script, returns it instead.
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

fn describe(request: &Upstream) -> String {
    match request {
        Upstream::JoinGroup { group, .. } => format!("join {group}"),
        Upstream::LeaveGroup { group, .. } => format!("leave {group}"),
        Upstream::SendToGroup { group, .. } => format!("send to {group}"),
        Upstream::Event { event, .. } => format!("event {event}"),
        _ => "request".to_owned(),
    }
}
