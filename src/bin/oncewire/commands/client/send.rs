//! `oncewire send`: sends one message, or each line of standard input.

use std::io::IsTerminal as _;

use oncewire_protocol::wire::GroupName;

use super::commands::{DataType, publish_request};
use super::input;
use super::output::{escaped_failure, print_notice};
use super::runner::{self, OnSignal};
use super::session::{Event, Session};
use super::target::ConnectionArgs;
use crate::failure::Failure;

/// Arguments of `send`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit code 0 means that the gateway has acknowledged every message. A dropped connection
or a gateway restart neither loses nor duplicates messages.

Examples:
  oncewire send lobby hello
  oncewire send lobby --type json '{\"temperature\": 21}'
  tail -f app.log | oncewire send logs")]
pub struct SendArgs {
    /// The group to send to
    #[arg(value_parser = GroupName::new)]
    group: GroupName,

    /// The message [default: each line of standard input]
    #[arg(allow_negative_numbers = true)]
    message: Option<String>,

    /// The data type. Write binary data in base64
    #[arg(long = "type", value_enum, value_name = "TYPE", default_value = "text")]
    data_type: DataType,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Sends until the input ends or a message fails.
pub fn run(args: &SendArgs) -> Result<(), Failure> {
    runner::run(&args.connection, OnSignal::CloseSession, async |session| send(session, args).await)
}

async fn send(
    session: &mut Session,
    SendArgs { group, message, data_type, .. }: &SendArgs,
) -> Result<(), Failure> {
    let mut lines = match message {
        Some(message) => input::spawn_reader(std::iter::once(Ok(message.clone()))),
        None => input::stdin_lines(),
    };
    let mut message_number = 0_u64;
    loop {
        // Send one at a time, so that later messages cannot overtake one that must be resent.
        let is_ready = session.is_open() && session.is_idle();
        tokio::select! {
            line = lines.recv(), if is_ready => {
                let Some(line) = line else { return Ok(()) };
                message_number += 1;
                let usage_error = |error: &dyn std::error::Error| Failure::Usage(format!("message {message_number}: {error}"));
                let line = line.map_err(|error| usage_error(&error))?;
                let request = publish_request(group.clone(), *data_type, &line, session.next_ack_id());
                session.request(request.map_err(|error| usage_error(&error))?).map_err(escaped_failure)?;
            }
            event = session.next() => match event {
                Ok(Event::Connected { .. }) if message.is_none() && std::io::stdin().is_terminal() => {
                    print_notice("Type one message per line. Press Ctrl-D to finish.");
                }
                Ok(Event::Notice(text)) => print_notice(&text),
                Ok(Event::Outcome(_, Err(reason))) => return Err(escaped_failure(format!("message {message_number}: {reason}"))),
                Ok(_) => {}
                Err(error) if message_number == 0 => return Err(escaped_failure(error)),
                Err(error) => return Err(escaped_failure(format!("after message {message_number}: {error}"))),
            },
        }
    }
}
