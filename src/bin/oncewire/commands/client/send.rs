//! `oncewire send`: sends one message, each line of standard input, or a stream.

use std::fmt;
use std::future::pending;
use std::io::IsTerminal as _;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::builder::NonEmptyStringValueParser;
use futures_util::future::{FutureExt as _, try_join};
use oncewire_client::{Client, Content, Error, PendingAck};
use oncewire_protocol::wire::{GroupName, MESSAGE_ID_KEY, Metadata, Payload, PayloadKind};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::time::{Instant, timeout_at};

use super::connector::describe_stop;
use super::output::{escaped_failure, print_notice};
use super::target::ConnectionArgs;
use super::{input, runner, stream};
use crate::failure::{Failure, usage_failure};

/// After a message has failed, the time to wait for the outcome of those behind it.
const LATER_ACKS_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `send`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit code 0 means that the gateway has acknowledged every message. A dropped connection
or a gateway restart neither loses nor duplicates messages.

Examples:
  oncewire send lobby hello
  oncewire send lobby --type json '{\"temperature\": 21}'
  oncewire send orders --id order-17 paid
  seq 3 | oncewire send lobby
  (printf Hel; sleep 1; echo lo) | oncewire send lobby --stream answer-1")]
pub struct SendArgs {
    /// The group to send to
    #[arg(value_parser = GroupName::new)]
    group: GroupName,

    /// The message [default: each line of standard input]
    #[arg(allow_negative_numbers = true)]
    message: Option<String>,

    /// The data type of the message. Write binary data in base64
    #[arg(long = "type", value_enum, value_name = "TYPE", default_value = "text")]
    data_type: DataType,

    /// A message id that prevents duplicates. Only for a single message. If you run the command again with this
    /// id, the hub does not publish the message again, and refuses different content
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    id: Option<String>,

    /// Let each message replace the one before it, for members that have not received that one yet. Use it for values of
    /// which only the newest matters
    #[arg(long)]
    latest: bool,

    /// Send standard input as a stream with this id: one text message whose parts are sent as they arrive. The
    /// end of the input completes the stream, and Ctrl-C aborts it. If the stream is cancelled, the exit code
    /// is 1
    #[arg(
        long,
        value_name = "ID",
        value_parser = NonEmptyStringValueParser::new(),
        conflicts_with_all = ["message", "data_type", "id", "latest"]
    )]
    stream: Option<String>,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// The data type of a message.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum DataType {
    Text,
    Json,
    Binary,
}

/// What errors call a message. Both numbers start at 1.
#[derive(Debug, Clone, Copy)]
struct Name {
    number: u64,
    line_number: u64,
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "message {}", self.number)?;
        if self.line_number != self.number {
            write!(f, " (line {})", self.line_number)?;
        }
        Ok(())
    }
}

/// A message that awaits its ack.
struct InFlight {
    name: Name,
    ack: PendingAck,
}

/// Sends the message argument, or else each line of standard input. Stops with an error if a message fails or
/// the session is lost.
pub fn run(args: &SendArgs) -> Result<(), Failure> {
    Metadata::new(args.id.iter().map(|id| (MESSAGE_ID_KEY, id)))
        .map_err(|error| usage_failure(format!("--id: {error}")))?;
    runner::run(&args.connection, async |connector| {
        let client = connector.connect().await?;
        let Some(id) = &args.stream else {
            return send_messages(&client, args).await;
        };
        tokio::select! {
            // If the session is lost, both branches are ready. Prefer the stream's own error.
            biased;
            result = stream::write(&client, &args.group, id) => result,
            error = discard_messages(&client) => Err(escaped_failure(describe_stop(&error))),
        }
    })
}

/// Publishes the message argument, or else each line of standard input.
///
/// Many messages are in flight, so that they share round trips and syncs. The client checks each before it is sent, and
/// what the gateway then refuses, it refuses for the later ones too. Only a message id can be refused alone, and `--id`
/// allows only one message.
async fn send_messages(client: &Client, args: &SendArgs) -> Result<(), Failure> {
    // The client limits the number of messages in flight.
    let (in_flight_tx, mut in_flight) = mpsc::unbounded_channel();
    // This never fails, so that a bad line or a stop is reported only after the outcome of the earlier lines.
    let input = async {
        Ok(tokio::select! {
            biased;
            outcome = enqueue_all(client, args, in_flight_tx) => outcome.map(|()| None),
            stop = discard_messages(client) => Ok(Some(stop)),
        })
    };
    let outcome = tokio::select! {
        outcome = try_join(await_acks(&mut in_flight, args), input) => outcome,
        never = discard_messages(client).then(|_| pending()) => never,
    };
    let (sent_count, input_outcome) = match outcome {
        Ok(outcomes) => outcomes,
        Err((name, error)) => {
            let later_count = count_possibly_published(in_flight).await;
            return Err(publish_failure(name, &error, later_count));
        }
    };
    match input_outcome?.as_ref().map(describe_stop) {
        None => Ok(()),
        Some(stop) if sent_count == 0 => Err(escaped_failure(stop)),
        Some(stop) => Err(escaped_failure(format!(
            "after message {sent_count}: {stop}"
        ))),
    }
}

/// Hands the message argument, or else each line of standard input, to the client. Stops at an invalid one.
async fn enqueue_all(
    client: &Client,
    args: &SendArgs,
    in_flight: UnboundedSender<InFlight>,
) -> Result<(), Failure> {
    let enqueue = async |data: &str, name| {
        let content = parse_content(args, data).map_err(|error| invalid_message(name, error))?;
        let ack = client.enqueue(args.group.as_str(), content).await;
        let ack = ack.map_err(|error| publish_failure(name, &error, 0))?;
        // The receiver is dropped only together with this future.
        let _ = in_flight.send(InFlight { name, ack });
        Ok(())
    };
    let mut name = Name {
        number: 1,
        line_number: 1,
    };
    if let Some(message) = &args.message {
        return enqueue(message, name).await;
    }
    let mut lines = input::stdin_lines();
    if std::io::stdin().is_terminal() {
        print_notice("Type one message per line. Press Ctrl-D to finish.");
    }
    while let Some(line) = lines.recv().await {
        // An empty line is a valid message in the other types.
        let is_blank = line.as_ref().is_ok_and(|line| line.trim().is_empty());
        if is_blank && matches!(args.data_type, DataType::Json) {
            name.line_number += 1;
            continue;
        }
        if args.id.is_some() && name.number > 1 {
            return Err(usage_failure(
                "--id names one message, but the input has a second line",
            ));
        }
        let line = line.map_err(|error| invalid_message(name, error))?;
        enqueue(&line, name).await?;
        name.number += 1;
        name.line_number += 1;
    }
    Ok(())
}

/// Waits for the ack of each message, in order, and returns their number. Stops at one that fails.
async fn await_acks(
    in_flight: &mut UnboundedReceiver<InFlight>,
    args: &SendArgs,
) -> Result<u64, (Name, Error)> {
    let mut count = 0;
    while let Some(InFlight { name, ack }) = in_flight.recv().await {
        let ack = ack.await.map_err(|error| (name, error))?;
        if args.id.is_some() && ack.is_duplicate {
            print_notice(
                "duplicate: the gateway has this message already, and did not publish it again",
            );
        }
        count += 1;
    }
    Ok(count)
}

/// Returns the number of messages in flight, up to the last that is not known to have failed. It is 0 after a refusal,
/// unless the application has just given a permission back.
async fn count_possibly_published(mut in_flight: UnboundedReceiver<InFlight>) -> usize {
    let deadline = Instant::now() + LATER_ACKS_TIMEOUT;
    let mut seen_count = 0;
    let mut count = 0;
    while let Ok(InFlight { ack, .. }) = in_flight.try_recv() {
        seen_count += 1;
        let outcome = timeout_at(deadline, ack).await;
        if matches!(outcome, Err(_) | Ok(Ok(_) | Err(Error::OutcomeUnknown(_)))) {
            count = seen_count;
        }
    }
    count
}

/// Describes the failure of a message. Any of the `later_count` after it may have been published.
fn publish_failure(name: Name, error: &Error, later_count: usize) -> Failure {
    match error {
        Error::Invalid(_) => invalid_message(name, error),
        _ if later_count == 0 => escaped_failure(format!("{name}: {error}")),
        _ => escaped_failure(format!(
            "{name}: {error} (the next {later_count} may have been published)"
        )),
    }
}

fn parse_content(args: &SendArgs, data: &str) -> Result<Content, String> {
    let mut content = Content::from(parse_payload(args.data_type, data)?);
    if let Some(id) = &args.id {
        content = content.id(id);
    }
    if args.latest {
        content = content.latest();
    }
    Ok(content)
}

fn parse_payload(data_type: DataType, data: &str) -> Result<Payload, String> {
    match data_type {
        DataType::Text => Ok(Payload {
            kind: PayloadKind::Text,
            bytes: data.to_owned().into(),
        }),
        DataType::Json => {
            Payload::json(data.trim().to_owned().into()).ok_or_else(|| json_problem(data))
        }
        DataType::Binary => {
            let bytes = BASE64_STANDARD
                .decode(data.trim())
                .map_err(|_| "the data is not valid base64")?;
            Ok(Payload {
                kind: PayloadKind::Binary,
                bytes: bytes.into(),
            })
        }
    }
}

/// Says why `data` is no JSON message.
fn json_problem(data: &str) -> String {
    match serde_json::from_str::<serde::de::IgnoredAny>(data) {
        Ok(_) => "the data is null, or is nested too deeply".to_owned(),
        Err(error) => {
            let reason = error
                .to_string()
                .replace(" at line 1 column ", " at column ");
            format!("the data is not valid JSON ({reason}). In a file, write one message per line")
        }
    }
}

fn invalid_message(name: Name, problem: impl fmt::Display) -> Failure {
    Failure::Usage(format!("{name}: {problem}"))
}

/// Acknowledges and drops incoming messages, which would otherwise fill the session's outbox. Runs until the
/// client stops, and returns the reason.
async fn discard_messages(client: &Client) -> Error {
    loop {
        match client.next_message().await {
            Ok(message) => message.processed(),
            Err(error) => return error,
        }
    }
}
