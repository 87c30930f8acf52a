//! `oncewire listen`: joins groups and prints incoming messages.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::os::fd::AsFd as _;

use oncewire_protocol::wire::Upstream;
use tokio::io::Interest;
use tokio::net::unix::pipe;

use super::output::{self, escaped_failure, print_notice};
use super::runner::{self, OnSignal};
use super::session::{Event, Session};
use crate::cli::client::ListenArgs;
use crate::failure::{Failure, print, usage_failure};

/// Listens until `--count` messages have arrived, the session is lost, or standard output is closed.
pub fn run(arguments: &ListenArgs) -> Result<(), Failure> {
    runner::run(&arguments.connection, OnSignal::CloseSession, async |session| {
        tokio::select! {
            outcome = listen(session, arguments) => outcome,
            Some(()) = stdout_closed() => Err(Failure::BrokenPipe),
        }
    })
}

async fn listen(
    session: &mut Session,
    ListenArgs { groups, json, count, .. }: &ListenArgs,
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
                    session
                        .request(Upstream::JoinGroup { group: group.clone(), ack_id: Some(ack_id) })
                        .map_err(usage_failure)?;
                }
            }
            Event::Outcome(ack_id, result) => {
                let group = pending_joins.remove(&ack_id).unwrap_or_default();
                result.map_err(|reason| escaped_failure(format!("can't join {group}: {reason}")))?;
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

/// Completes when the pipe on standard output is closed, so that `listen | head -1` does not wait for a
/// second message. Returns `None` if the output cannot be watched, as with a file.
async fn stdout_closed() -> Option<()> {
    // The checked constructor would make the pipe non-blocking, which would affect `print` too.
    let output = std::io::stdout()
        .as_fd()
        .try_clone_to_owned()
        .and_then(pipe::Sender::from_owned_fd_unchecked)
        .ok()?;
    output.ready(Interest::ERROR).await.ok().map(drop)
}
