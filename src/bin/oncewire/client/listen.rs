//! `oncewire listen`: joins groups and prints incoming messages.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::os::fd::AsFd as _;

use oncewire_protocol::wire::Upstream;
use tokio::io::Interest;
use tokio::net::unix::pipe;

use super::output::{self, failed, notice};
use super::runner::{self, OnSignal};
use super::session::{Event, Session};
use crate::cli::client::Listen;
use crate::failure::{Failure, print, usage};

/// Listens until `--count` messages have arrived, the session is lost, or standard output is closed.
pub fn run(arguments: &Listen) -> Result<(), Failure> {
    runner::run(&arguments.connection, OnSignal::Close, async |session| {
        tokio::select! {
            outcome = listen(session, arguments) => outcome,
            Some(()) = reader_gone() => Err(Failure::NoReader),
        }
    })
}

async fn listen(session: &mut Session, Listen { groups, json, count, .. }: &Listen) -> Result<(), Failure> {
    let is_terminal = std::io::stdout().is_terminal();
    let mut joining = BTreeMap::new();
    let mut printed = 0;
    while Some(printed) != *count {
        match session.next().await.map_err(failed)? {
            Event::Connected { .. } if groups.is_empty() => notice("listening, without joining a group"),
            Event::Connected { .. } => {
                for group in groups {
                    let ack_id = session.fresh_ack_id();
                    joining.insert(ack_id, group.as_str());
                    session
                        .request(Upstream::JoinGroup { group: group.clone(), ack_id: Some(ack_id) })
                        .map_err(usage)?;
                }
            }
            Event::Outcome(ack_id, result) => {
                let group = joining.remove(&ack_id).unwrap_or_default();
                result.map_err(|why| failed(format!("can't join {group}: {why}")))?;
                notice(&format!("listening to {group}"));
            }
            Event::Message(message, frame) => {
                match (json, is_terminal) {
                    (true, _) => print(&output::json_line(&frame))?,
                    (false, true) => print(&output::for_people(&message))?,
                    (false, false) => print(&output::data(&message))?,
                }
                printed += 1;
            }
            Event::Notice(text) => notice(&text),
        }
    }
    Ok(())
}

/// Completes when the pipe on standard output is closed, so that `listen | head -1` does not wait for a
/// second message. Returns `None` if the output cannot be watched, as with a file.
async fn reader_gone() -> Option<()> {
    // The checked constructor would make the pipe non-blocking, which would affect `print` too.
    let output = std::io::stdout()
        .as_fd()
        .try_clone_to_owned()
        .and_then(pipe::Sender::from_owned_fd_unchecked)
        .ok()?;
    output.ready(Interest::ERROR).await.ok().map(drop)
}
