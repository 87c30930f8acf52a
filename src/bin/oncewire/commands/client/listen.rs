//! `oncewire listen`: joins groups and prints incoming messages.

use std::collections::BTreeMap;
use std::os::fd::AsFd as _;

use oncewire_client::Client;
use oncewire_core::log::Rewind;
use oncewire_protocol::wire::{GroupName, SequenceId};
use tokio::io::Interest;
use tokio::net::unix::pipe;

use super::connector::{Connector, describe_stop};
use super::output::{self, Printer, escaped_failure, print_notice};
use super::runner;
use super::target::ConnectionArgs;
use crate::failure::{Failure, print};

/// Arguments of `listen`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Prints each message once and in order, even if the connection drops or the gateway
restarts. If the session is lost, it prints an error and exits with code 1.
The text of a stream is printed as it arrives, with a notice if the stream ends incomplete.

Examples:
  oncewire listen lobby
  oncewire listen lobby --rewind 20
  oncewire listen lobby news --json --count 10")]
pub struct ListenArgs {
    /// The groups to join. Messages to the whole hub or to the user arrive without joining a group
    #[arg(value_name = "GROUP", value_parser = GroupName::new)]
    groups: Vec<GroupName>,

    /// First print earlier messages from each group's history. Give a number of messages (20), a period (90s,
    /// 15m, 2h), or the position of a message to start after. The groups must have history turned on
    #[arg(long, value_name = "REWIND", requires = "groups", value_parser = Rewind::parse)]
    rewind: Option<Rewind>,

    /// Print each message as one JSON object, with its group and sender
    #[arg(long)]
    json: bool,

    /// Exit after this many messages. A stream (a message that is sent in parts) counts as one message, when it
    /// ends
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Listens until `--count` messages have arrived, a join fails, the session is lost, or standard output is
/// closed.
pub fn run(args: &ListenArgs) -> Result<(), Failure> {
    runner::run(&args.connection, async |connector| {
        tokio::select! {
            outcome = listen(connector, args) => outcome,
            Some(()) = stdout_closed() => Err(Failure::BrokenPipe),
        }
    })
}

/// Joins the groups, and prints messages until `--count` is reached.
async fn listen(connector: &mut Connector, args: &ListenArgs) -> Result<(), Failure> {
    let client = connector.connect().await?;
    let hub = connector.hub_name();
    if args.groups.is_empty() {
        print_notice(&format!(
            "listening in the hub {hub}, without joining a group"
        ));
    }
    let mut rewound_after = BTreeMap::new();
    for group in &args.groups {
        let after = join(&client, group.as_str(), args).await?;
        print_notice(&format!("listening to {group} in the hub {hub}"));
        rewound_after.insert(group.as_str(), after);
        if group.looks_like_pattern() {
            print_notice(&format!(
                "groups have no wildcards: only messages sent to exactly {group} will arrive"
            ));
        }
    }
    let mut printer = Printer::new();
    let mut remaining = args.count.unwrap_or(u64::MAX);
    while remaining > 0 {
        let message = client
            .next_message()
            .await
            .map_err(|error| escaped_failure(describe_stop(&error)))?;
        // A session that was in the group already, such as by its token, gets these again in the rewind.
        let after = message.group().and_then(|group| *rewound_after.get(group)?);
        if after.is_some_and(|after| message.watermark().sequence_id <= after) {
            message.processed();
            continue;
        }
        if message.stream().is_none_or(|part| part.is_end) {
            remaining -= 1;
        }
        if args.json {
            print(&output::frame_line(&message))?;
        } else {
            printer.print(&message)?;
        }
        message.processed();
    }
    Ok(())
}

/// Joins a group. Returns the sequence id after which its rewind starts, if it has asked for one.
async fn join(
    client: &Client,
    group: &str,
    args: &ListenArgs,
) -> Result<Option<SequenceId>, Failure> {
    let result = match args.rewind {
        Some(rewind) => client.join_with_rewind(group, &rewind.to_string()).await,
        None => client.join(group).await,
    };
    let ack = result.map_err(|error| escaped_failure(format!("can't join {group}: {error}")))?;
    if ack.rewind.is_some_and(|rewind| !rewind.is_complete) {
        print_notice("the rewind is incomplete: some of its messages may be missing");
    }
    Ok(ack.rewind.and_then(|rewind| rewind.after))
}

/// Waits until standard output is a pipe whose reader has closed it, and returns `Some`. This lets `oncewire
/// listen | head -1` end after the first message. Otherwise it would notice the closed pipe only when it
/// prints a second one.
///
/// Returns `None` immediately if standard output cannot be polled, for example because it is a file.
async fn stdout_closed() -> Option<()> {
    // Avoid `Sender::from_owned_fd`: it makes the pipe non-blocking, so printing to a full pipe would fail.
    let descriptor = std::io::stdout().as_fd().try_clone_to_owned().ok()?;
    let output = pipe::Sender::from_owned_fd_unchecked(descriptor).ok()?;
    output.ready(Interest::ERROR).await.ok().map(drop)
}
