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
use super::output::{self, escaped, failed};
use super::runner::{self, OnSignal};
use super::session::{Event, Session};
use crate::cli::client::Client;
use crate::failure::{Failure, print, usage};

/// Runs until the input ends and every request has completed.
pub fn run(arguments: &Client) -> Result<(), Failure> {
    let is_typed = std::io::IsTerminal::is_terminal(&std::io::stdin());
    let on_signal = if is_typed { OnSignal::Die } else { OnSignal::Close };
    runner::run(&arguments.connection, on_signal, async |session| {
        session.shows_frames = arguments.frames;
        let (json, pending) = (arguments.json, BTreeMap::new());
        Dialogue { session, json, is_typed, has_quit: false, printer: None, pending }.run().await
    })
}

struct Dialogue<'a> {
    session: &'a mut Session,
    json: bool,
    is_typed: bool,
    has_quit: bool,
    /// Set while there is a prompt.
    printer: Option<Box<dyn ExternalPrinter>>,
    /// A description of each pending request, such as "join lobby".
    pending: BTreeMap<AckId, String>,
}

impl Dialogue<'_> {
    async fn run(mut self) -> Result<(), Failure> {
        while !(self.session.is_open() && self.session.is_settled()) {
            self.show_next().await?;
        }
        let mut lines = self.open_input();
        while !self.has_quit {
            let is_ready = self.is_typed || self.session.is_settled();
            let step = tokio::select! {
                entry = lines.recv(), if is_ready => match entry {
                    Some(entry) => entry.map_err(usage)?.lines().try_for_each(|line| self.execute(line)),
                    None => break,
                },
                step = self.show_next() => step,
            };
            step.or_else(|failure| self.forgive(failure))?;
        }
        self.printer = None;
        if !self.pending.is_empty() {
            self.notice("waiting for the last acks; Ctrl-C gives up");
        }
        while !self.session.is_settled() {
            self.show_next().await?;
        }
        Ok(())
    }

    fn open_input(&mut self) -> Lines {
        if self.is_typed {
            self.notice("Try \"join lobby\", then \"send lobby hello\". \"help\" lists all commands.");
            if let Some((lines, printer)) =
                input::editor(|line| matches!(parse(line, || 0), Ok(Command::Quit)))
            {
                self.printer = Some(printer);
                return lines;
            }
        }
        input::standard_input()
    }

    fn execute(&mut self, line: &str) -> Result<(), Failure> {
        if self.has_quit || line.trim().is_empty() {
            return Ok(());
        }
        let command = parse(line, || self.session.fresh_ack_id()).map_err(|error| {
            let verb = line.split_whitespace().next().unwrap_or_default();
            Failure::Usage(escaped(&format!("{verb:.20}: {error}")))
        })?;
        match command {
            Command::Request(_) | Command::Drop if !self.session.is_open() => {
                return Err(failed("there is no session"));
            }
            Command::Request(request) => {
                let pending = request.ack_id().map(|ack_id| (ack_id, describe(&request)));
                self.session.request(request).map_err(failed)?;
                self.pending.extend(pending);
            }
            Command::Frames => {
                self.session.shows_frames ^= true;
                self.notice(if self.session.shows_frames { "frames are shown" } else { "frames are hidden" });
            }
            Command::Drop => self.session.drop_socket(),
            Command::Connect if self.session.is_open() => self.notice("there is a session already"),
            Command::Connect => self.session.connect(),
            Command::Help if self.json => HELP.lines().for_each(|line| self.notice(line)),
            Command::Help => self.print(HELP)?,
            Command::Quit => self.has_quit = true,
        }
        Ok(())
    }

    /// Waits for the next session event and prints it. Cancel safe.
    async fn show_next(&mut self) -> Result<(), Failure> {
        match self.session.next().await.map_err(failed)? {
            Event::Connected { connection_id, user_id, .. } if self.json => {
                let (id, user) = (connection_id.as_str(), user_id.as_ref().map(|user| user.as_str()));
                let object =
                    json!({"type": "system", "event": "connected", "connectionId": id, "userId": user});
                self.print(&output::json_line(&object.to_string()))
            }
            Event::Connected { place, connection_id, user_id } => {
                let user = user_id.map(|user| format!(" as {user}")).unwrap_or_default();
                self.print(&escaped(&format!("connected to {place}{user}, connection id {connection_id}")))
            }
            Event::Message(_, frame) if self.json => self.print(&output::json_line(&frame)),
            Event::Message(message, _) => self.print(&output::for_people(&message)),
            Event::Outcome(ack_id, result) => {
                let request = self.pending.remove(&ack_id).unwrap_or_default();
                if self.json {
                    self.print(
                        &json!({"type": "ack", "ackId": ack_id, "success": result.is_ok()}).to_string(),
                    )?;
                } else if result.is_ok() {
                    self.print(&format!("{} {}", style("ok:").green(), escaped(&request)))?;
                }
                result.map_err(|why| failed(format!("{request}: {why}")))
            }
            Event::Notice(text) => {
                self.notice(&text);
                Ok(())
            }
        }
    }

    /// Prints the failure at a prompt, so that the user can continue. In a script, returns it instead.
    fn forgive(&mut self, failure: Failure) -> Result<(), Failure> {
        if !self.is_typed || matches!(failure, Failure::NoReader) {
            return Err(failure);
        }
        let message = failure.outcome().1.unwrap_or_default();
        if self.printer.is_some() {
            self.print(&format!("{} {message}", style("error:").red().bold()))?;
        } else {
            self.notice(&format!("error: {message}"));
        }
        if !self.session.is_open() && self.session.is_settled() {
            self.notice("\"connect\" opens a new session.");
        }
        Ok(())
    }

    fn print(&mut self, line: &str) -> Result<(), Failure> {
        if self.above_prompt(line) { Ok(()) } else { print(line) }
    }

    fn notice(&mut self, text: &str) {
        if !self.above_prompt(&style(escaped(text)).dim().to_string()) {
            output::notice(text);
        }
    }

    /// Prints `line` above the prompt. Returns false if there is no prompt or printing fails.
    fn above_prompt(&mut self, line: &str) -> bool {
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
