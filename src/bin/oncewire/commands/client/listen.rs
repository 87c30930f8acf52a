//! `oncewire listen`: joins groups and prints incoming messages.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::os::fd::AsFd as _;

use oncewire_protocol::log::{Rewind, RewindError};
use oncewire_protocol::wire::{GroupName, Upstream};
use tokio::io::Interest;
use tokio::net::unix::pipe;

use super::output::{self, escaped_failure, print_notice};
use super::runner::{self, OnSignal};
use super::session::{Event, Session};
use super::target::ConnectionArgs;
use crate::failure::{Failure, print, usage_failure};

/// Arguments of `listen`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Prints each message once and in order, even if the connection drops or the gateway
restarts. If the session is lost, it prints an error and exits with code 1.

Examples:
  oncewire listen lobby
  oncewire listen lobby --rewind 20
  oncewire listen lobby news --json --count 10")]
pub struct ListenArgs {
    /// The groups to join. Messages to the whole hub or to the user arrive without joining a group
    #[arg(value_name = "GROUP", value_parser = GroupName::new)]
    groups: Vec<GroupName>,

    /// First print earlier messages of each group, which must have history: the last so many (20), those of
    /// a time (90s, 15m, 2h), or those after a position
    #[arg(long, value_name = "REWIND", requires = "groups", value_parser = Rewind::parse)]
    rewind: Option<Rewind>,

    /// Print each message as one JSON object, with its group and sender
    #[arg(long)]
    json: bool,

    /// Exit after this many messages
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Listens until `--count` messages have arrived, a join fails, the session is lost, or standard output is
/// closed.
pub fn run(args: &ListenArgs) -> Result<(), Failure> {
    runner::run(&args.connection, OnSignal::CloseSession, async |session| {
        tokio::select! {
            outcome = listen(session, args) => outcome,
            Some(()) = stdout_closed() => Err(Failure::BrokenPipe),
        }
    })
}

/// Joins the groups once the session has opened, and prints messages until `count` is reached.
async fn listen(
    session: &mut Session,
    ListenArgs { groups, rewind, json, count, connection }: &ListenArgs,
) -> Result<(), Failure> {
    let is_terminal = std::io::stdout().is_terminal();
    let mut pending_joins = BTreeMap::new();
    let mut printed_count = 0;
    while Some(printed_count) != *count {
        match session.next().await.map_err(escaped_failure)? {
            Event::Connected { .. } if groups.is_empty() => {
                print_notice("listening, without joining a group")
            }
            Event::Connected { .. } => {
                for group in groups {
                    let ack_id = session.next_ack_id();
                    pending_joins.insert(ack_id, group.as_str());
                    let rewind = rewind.map(|rewind| rewind.to_string().into());
                    let join = Upstream::JoinGroup { group: group.clone(), ack_id: Some(ack_id), rewind };
                    session.request(join).map_err(usage_failure)?;
                }
            }
            Event::Outcome(ack_id, result) => {
                let group = pending_joins.remove(&ack_id).unwrap_or_default();
                result.map_err(|reason| {
                    let lacks_history = reason.contains(&RewindError::NoHistory.to_string());
                    let advice = if lacks_history { history_advice(connection) } else { String::new() };
                    escaped_failure(format!("can't join {group}: {reason}{advice}"))
                })?;
                print_notice(&format!("listening to {group}"));
            }
            Event::Message(message, frame) => {
                match (json, is_terminal) {
                    (true, _) => print(&output::json_line(&frame))?,
                    (false, true) => print(&output::format_message(&message))?,
                    (false, false) => print(&output::payload_text(&message))?,
                }
                printed_count += 1;
            }
            Event::Notice(text) => print_notice(&text),
        }
    }
    Ok(())
}

/// Returns the sentence that tells the user how to turn history on for the hub.
fn history_advice(connection: &ConnectionArgs) -> String {
    let hub = connection.hub.as_ref().map(|hub| format!(" {}", hub.as_str())).unwrap_or_default();
    format!(" Add a history rule to the configuration, or start `oncewire dev --history{hub}`")
}

/// Completes when the pipe on standard output is closed, so that `listen | head -1` does not wait for a
/// second message. Returns `None` if the output cannot be watched, as with a file.
async fn stdout_closed() -> Option<()> {
    // Avoid `Sender::from_owned_fd`: it makes the pipe non-blocking, so printing to a full pipe would fail.
    let descriptor = std::io::stdout().as_fd().try_clone_to_owned().ok()?;
    let output = pipe::Sender::from_owned_fd_unchecked(descriptor).ok()?;
    output.ready(Interest::ERROR).await.ok().map(drop)
}
