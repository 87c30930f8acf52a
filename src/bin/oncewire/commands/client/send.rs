//! `oncewire send`: sends one message, or each line of standard input.

use std::io::IsTerminal as _;

use clap::builder::NonEmptyStringValueParser;
use oncewire_protocol::wire::{GroupName, Metadata};

use super::commands::{DataType, publish_request};
use super::input;
use super::output::{escaped_failure, print_notice};
use super::runner::{self, OnSignal};
use super::session::{Event, Session};
use super::target::ConnectionArgs;
use crate::failure::{Failure, usage_failure};

/// Arguments of `send`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit code 0 means that the gateway has acknowledged every message. A dropped connection
or a gateway restart neither loses nor duplicates messages.

Examples:
  oncewire send lobby hello
  oncewire send lobby --type json '{\"temperature\": 21}'
  oncewire send orders --id order-17 paid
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

    /// The id of a single message. If the hub has message_id_metadata set, it publishes the message only
    /// once, however often the command runs, and refuses other content with this id
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    id: Option<String>,

    /// The metadata key for --id. It must be the hub's message_id_metadata
    #[arg(long, value_name = "KEY", default_value = "message-id", requires = "id")]
    id_key: String,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Sends until the input ends or a message fails.
pub fn run(args: &SendArgs) -> Result<(), Failure> {
    let metadata = Metadata::new(args.id.iter().map(|id| (&args.id_key, id)));
    let metadata = metadata.map_err(|error| usage_failure(format!("--id or --id-key: {error}")))?;
    runner::run(&args.connection, OnSignal::CloseSession, async |session| {
        send(session, args, &metadata).await
    })
}

/// Publishes the message argument, or else each line of standard input, with `metadata` attached.
async fn send(
    session: &mut Session,
    SendArgs { group, message, data_type, id, .. }: &SendArgs,
    metadata: &Metadata,
) -> Result<(), Failure> {
    session.shows_duplicates = id.is_some();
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
                if id.is_some() && message_number > 1 {
                    return Err(usage_failure("--id names one message, but the input has a second line"));
                }
                let usage_error = |error: &dyn std::error::Error| Failure::Usage(format!("message {message_number}: {error}"));
                let line = line.map_err(|error| usage_error(&error))?;
                let request = publish_request(group.clone(), *data_type, &line, metadata.clone(), session.next_ack_id());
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
