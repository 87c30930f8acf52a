//! Reads one epoch of a log's stream without gaps, and detects a loss: the stream no longer has messages that
//! it once stored. Nothing is cached.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use oncewire_core::log::LogEpoch;

use super::record_batch::offset_of;
use crate::store::StoreErrorCause;
use crate::store::error::{Result, definite};
use crate::store::nats::client::connection::Connection;
use crate::store::nats::client::stream::{StoredMessage, Stream, StreamInfo};
use crate::store::nats::errors::{history_lost, transient};
use crate::store::nats::layout::{StreamKind, epoch_of};

/// The number of consecutive responses from the stream's leader that must show a loss before it is believed.
/// A single response may come from a server that is no longer the leader.
const LOSS_RESPONSES_MIN: usize = 3;
/// The number of responses that must show a loss if the stream is replicated and they all come from the same
/// server. It is higher than `LOSS_RESPONSES_MIN`, to give a second server time to become the leader and to
/// confirm or refute the loss.
const LOSS_RESPONSES_MAX: usize = 10;
/// The pause between two checks of a suspected loss.
const LOSS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The stream and subject that hold one epoch of a log.
pub struct LogSource {
    pub stream: Stream,
    pub subject: String,
    pub epoch: LogEpoch,
}

impl LogSource {
    pub fn new(connection: &Arc<Connection>, kind: &StreamKind, epoch: LogEpoch) -> Self {
        Self {
            stream: kind.stream(connection),
            subject: kind.subject(&connection.settings, epoch),
            epoch,
        }
    }

    /// Reads one or more consecutive messages starting at `from`, a sequence that must be known to have been
    /// stored. Fails with `Trimmed` if that message has been trimmed, and with a transient error if it is
    /// missing for another reason. It does not go on after the sequence `last`, or once it has `bytes_max`.
    pub async fn read(&self, from: u64, last: u64, bytes_max: usize) -> Result<Vec<StoredMessage>> {
        let count_max = last.saturating_sub(from).saturating_add(1);
        let direct_messages = contiguous_prefix(
            from,
            self.stream
                .read_direct_up_to(&self.subject, from, count_max, bytes_max)
                .await?,
        );
        if !direct_messages.is_empty() {
            return Ok(direct_messages);
        }
        // The read above was served by an arbitrary replica, which may be behind. Ask the leader.
        let leader_messages =
            contiguous_prefix(from, self.stream.next_message(&self.subject, from).await?);
        if !leader_messages.is_empty() {
            return Ok(leader_messages);
        }
        match self.stream.info().await? {
            Some(info) if info.state.first_seq > from && self.check(Some(&info), from).is_ok() => {
                Err(definite(StoreErrorCause::Trimmed {
                    first: offset_of(info.state.first_seq).0,
                }))
            }
            _ => Err(transient(format!(
                "no server has message {from} of stream {}",
                self.stream.name
            ))),
        }
    }

    /// Repeats [`LogSource::check`], which has indicated a loss, until it passes or the loss is certain.
    /// `known_sequence` is the highest sequence that the stream is known to have reached. Returns the
    /// stream's state if the log is intact, and `HistoryLost` if it is not.
    ///
    /// One server with a damaged disk must not make a hub lost. So if the stream has replicas, the first
    /// leader that reports a loss is asked to step down, and the check is repeated with the next leader. If
    /// the stream is reported missing but a replica still serves it, the result is a transient error.
    pub async fn recheck_intact(&self, known_sequence: u64) -> Result<StreamInfo> {
        let mut leaders = BTreeSet::<String>::new();
        let mut response_count = 0;
        loop {
            let info = self
                .stream
                .connection
                .with_retries(|| self.stream.info())
                .await?;
            let Err(loss) = self.check(info.as_ref(), known_sequence) else {
                let info = info.ok_or_else(|| transient("the stream has no leader"))?;
                for server in leaders
                    .iter()
                    .filter(|server| info.cluster.leader.as_ref() != Some(server))
                {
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
                Some(StreamInfo { cluster, .. }) => {
                    if !cluster.replicas.is_empty() {
                        leaders.extend(cluster.leader);
                    }
                }
                None if self
                    .stream
                    .read_direct(&self.subject, 1, 1)
                    .await?
                    .is_empty() => {}
                None => {
                    return Err(transient(format!(
                        "the servers disagree on stream {}",
                        self.stream.name
                    )));
                }
            }
            response_count += 1;
            let needs_second_leader = leaders.len() == 1;
            let responses_needed = if needs_second_leader {
                LOSS_RESPONSES_MAX
            } else {
                LOSS_RESPONSES_MIN
            };
            if response_count >= responses_needed {
                return Err(loss);
            }
            if needs_second_leader {
                self.stream.step_down().await;
            }
            tokio::time::sleep(LOSS_CHECK_INTERVAL).await;
        }
    }

    /// Checks that the leader's `info` shows this log intact up to `known_sequence`, and fails with
    /// `HistoryLost` otherwise. `info` is `None` if the stream does not exist.
    ///
    /// The message at `known_sequence` must have been stored before `info` was requested. Otherwise `info`
    /// might not include it yet, which would look like a loss.
    pub fn check<'a>(
        &self,
        info: Option<&'a StreamInfo>,
        known_sequence: u64,
    ) -> Result<&'a StreamInfo> {
        let evidence = match info {
            None => "the stream is gone".to_owned(),
            Some(info) if epoch_of(info) != Ok(self.epoch) => {
                "the stream has another epoch now".to_owned()
            }
            Some(StreamInfo { state, .. }) if state.last_seq < known_sequence => {
                format!(
                    "the stream ends at message {}, but it had message {known_sequence}",
                    state.last_seq
                )
            }
            // This is the heartbeat stream, the only one that expires messages. Old heartbeats are never
            // read, so gaps are harmless.
            Some(info) if !info.config.max_age.is_zero() => return Ok(info),
            Some(StreamInfo { state, .. }) if state.num_deleted > 0 => {
                format!(
                    "{} messages are missing inside the stream",
                    state.num_deleted
                )
            }
            // A trim always leaves the last message, so an emptied stream means a loss.
            Some(StreamInfo { state, .. }) if state.messages == 0 && state.last_seq > 0 => {
                "the stream was purged".to_owned()
            }
            Some(info) => return Ok(info),
        };
        Err(history_lost(&self.stream.name, &evidence))
    }
}

/// Returns the leading messages whose sequences are `from`, `from + 1` and so on.
fn contiguous_prefix(
    from: u64,
    messages: impl IntoIterator<Item = StoredMessage>,
) -> Vec<StoredMessage> {
    let prefix = messages
        .into_iter()
        .zip(from..)
        .take_while(|(message, expected)| message.sequence == *expected);
    prefix.map(|(message, _)| message).collect()
}
