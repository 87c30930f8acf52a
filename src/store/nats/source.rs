//! A log's stream in one epoch, read without gaps. It keeps nothing in memory.

use std::sync::Arc;

use oncewire_protocol::log::LogEpoch;

use super::connection::Connection;
use super::errors::{Result, definite, history_lost, unreachable};
use super::group::offset_of;
use super::layout::{Kind, epoch_of};
use super::stream::{Info, READ_BYTES, Stored, Stream};
use crate::store::StoreErrorCause;

pub(super) struct Source {
    pub stream: Stream,
    pub subject: String,
    pub epoch: LogEpoch,
}

impl Source {
    pub fn new(connection: &Arc<Connection>, kind: &Kind, epoch: LogEpoch) -> Self {
        Self { stream: kind.stream(connection), subject: kind.subject(&connection.settings, epoch), epoch }
    }

    /// Messages that follow one another from `from` on, at least one. That message must be known to have been stored.
    pub async fn read(&self, from: u64) -> Result<Vec<Stored>> {
        let direct = contiguous(from, self.stream.read_direct(&self.subject, from, READ_BYTES).await?);
        if !direct.is_empty() {
            return Ok(direct);
        }
        // The replica may be behind.
        let of_leader = contiguous(from, self.stream.next(&self.subject, from).await?);
        if !of_leader.is_empty() {
            return Ok(of_leader);
        }
        match self.stream.info().await? {
            Some(info) if info.state.first_seq > from && self.check(Some(&info), from).is_ok() => {
                Err(definite(StoreErrorCause::Trimmed { first: offset_of(info.state.first_seq).0 }))
            }
            _ => Err(unreachable(format!("no server has message {from} of stream {}", self.stream.name))),
        }
    }

    /// Checks that the leader has this log, up to a sequence that was known before it was asked.
    pub fn check<'a>(&self, info: Option<&'a Info>, known: u64) -> Result<&'a Info> {
        let evidence = match info {
            None => "the stream is gone".to_owned(),
            Some(info) if epoch_of(info) != Ok(self.epoch) => "the stream has another epoch now".to_owned(),
            Some(Info { state, .. }) if state.last_seq < known => {
                format!("the stream ends at message {}, but it had message {known}", state.last_seq)
            }
            Some(Info { state, .. }) if state.num_deleted > 0 => {
                format!("{} messages are missing inside the stream", state.num_deleted)
            }
            // A trim always leaves the last message.
            Some(Info { state, config, .. })
                if state.messages == 0 && state.last_seq > 0 && config["max_age"] == 0 =>
            {
                "the stream was purged".to_owned()
            }
            Some(info) => return Ok(info),
        };
        Err(history_lost(&self.stream.name, &evidence))
    }
}

fn contiguous(from: u64, messages: impl IntoIterator<Item = Stored>) -> Vec<Stored> {
    let numbered = messages.into_iter().zip(from..);
    numbered.map_while(|(message, expected)| (message.sequence == expected).then_some(message)).collect()
}
