//! `oncewire send`: sends one message, or each line of standard input.

use std::io::IsTerminal as _;

use super::commands::publish;
use super::input;
use super::output::{failed, notice};
use super::runner::{self, OnSignal};
use super::session::{Event, Session};
use crate::cli::client::Send;
use crate::failure::Failure;

/// Sends until the input ends or a message fails.
pub fn run(arguments: &Send) -> Result<(), Failure> {
    runner::run(&arguments.connection, OnSignal::Close, async |session| send(session, arguments).await)
}

async fn send(session: &mut Session, Send { group, message, data_type, .. }: &Send) -> Result<(), Failure> {
    let mut lines = match message {
        Some(message) => input::in_thread(std::iter::once(Ok(message.clone()))),
        None => input::standard_input(),
    };
    let mut number = 0_u64;
    loop {
        // Send one at a time, so that later messages cannot overtake one that must be resent.
        let is_ready = session.is_open() && session.is_settled();
        tokio::select! {
            line = lines.recv(), if is_ready => {
                let Some(line) = line else { return Ok(()) };
                number += 1;
                let wrong = |error: &dyn std::error::Error| Failure::Usage(format!("message {number}: {error}"));
                let line = line.map_err(|error| wrong(&error))?;
                let request = publish(group.clone(), *data_type, &line, session.fresh_ack_id());
                session.request(request.map_err(|error| wrong(&error))?).map_err(failed)?;
            }
            event = session.next() => match event {
                Ok(Event::Connected { .. }) if message.is_none() && std::io::stdin().is_terminal() => {
                    notice("Type one message per line. Ctrl-D ends.");
                }
                Ok(Event::Notice(text)) => notice(&text),
                Ok(Event::Outcome(_, Err(why))) => return Err(failed(format!("message {number}: {why}"))),
                Ok(_) => {}
                Err(error) if number == 0 => return Err(failed(error)),
                Err(error) => return Err(failed(format!("after message {number}: {error}"))),
            },
        }
    }
}
