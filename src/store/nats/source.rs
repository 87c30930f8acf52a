//! Reads one epoch of a log's stream without gaps, and detects lost history. Nothing is cached.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use oncewire_protocol::log::LogEpoch;

use super::connection::Connection;
use super::errors::{Result, definite, history_lost, unreachable};
use super::group::offset_of;
use super::layout::{Kind, epoch_of};
use super::stream::{Info, READ_BYTES, Stored, Stream};
use crate::store::StoreErrorCause;

/// The number of consecutive answers that must show a loss. A single one may come from a deposed leader.
const LOSS_ANSWERS_MIN: usize = 3;
/// After this many answers, a loss is accepted even if no other server has become the leader.
const LOSS_ANSWERS_MAX: usize = 10;
/// The pause between two of these answers.
const LOSS_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Source {
    pub stream: Stream,
    pub subject: String,
    pub epoch: LogEpoch,
}

impl Source {
    pub fn new(connection: &Arc<Connection>, kind: &Kind, epoch: LogEpoch) -> Self {
        Self { stream: kind.stream(connection), subject: kind.subject(&connection.settings, epoch), epoch }
    }

    /// Reads one or more consecutive messages starting at `from`, which must be known to have been stored.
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

    /// Repeats a failed [`Source::check`] until it passes or the loss is certain.
    ///
    /// One server with a damaged disk must not end a hub. So a leader that shows a loss is asked to step
    /// down, and a stream is not gone while any replica serves it.
    pub async fn confirm(&self, known: u64) -> Result<Info> {
        let (mut leaders, mut answers) = (BTreeSet::<String>::new(), 0);
        loop {
            let info = self.stream.connection.patiently(|| self.stream.info()).await?;
            let Err(loss) = self.check(info.as_ref(), known) else {
                let info = info.ok_or_else(|| unreachable("the stream has no leader"))?;
                for server in leaders.iter().filter(|server| info.cluster.leader.as_ref() != Some(server)) {
                    tracing::warn!(
                        server,
                        stream = self.stream.name,
                        "a NATS server lacks messages that another has: if this repeats, empty its store_dir \
                         and restart it"
                    );
                }
                return Ok(info);
            };
            match info {
                Some(Info { cluster, .. }) => {
                    leaders.extend(cluster.leader.filter(|_| !cluster.replicas.is_empty()));
                }
                None if self.stream.read_direct(&self.subject, 1, 1).await?.is_empty() => {}
                None => {
                    return Err(unreachable(format!("the servers disagree on stream {}", self.stream.name)));
                }
            }
            answers += 1;
            let needs_second_leader = leaders.len() == 1;
            if answers >= if needs_second_leader { LOSS_ANSWERS_MAX } else { LOSS_ANSWERS_MIN } {
                return Err(loss);
            }
            if needs_second_leader {
                self.stream.step_down().await;
            }
            tokio::time::sleep(LOSS_PAUSE).await;
        }
    }

    /// Checks that the leader's `info` shows this log intact up to `known`. That sequence must have been
    /// known before `info` was requested.
    pub fn check<'a>(&self, info: Option<&'a Info>, known: u64) -> Result<&'a Info> {
        let evidence = match info {
            None => "the stream is gone".to_owned(),
            Some(info) if epoch_of(info) != Ok(self.epoch) => "the stream has another epoch now".to_owned(),
            Some(Info { state, .. }) if state.last_seq < known => {
                format!("the stream ends at message {}, but it had message {known}", state.last_seq)
            }
            // Only the heartbeat stream expires messages. Old ones are never read, so gaps are harmless.
            Some(info) if info.config["max_age"] != 0 => return Ok(info),
            Some(Info { state, .. }) if state.num_deleted > 0 => {
                format!("{} messages are missing inside the stream", state.num_deleted)
            }
            // A trim always leaves the last message.
            Some(Info { state, .. }) if state.messages == 0 && state.last_seq > 0 => {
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
