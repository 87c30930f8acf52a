//! Operations on one JetStream stream, through the JetStream API. Message contents are opaque here.
//!
//! Any replica may answer a direct read, even one that lags. Other requests go to the leader, unless noted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_nats::{Message, StatusCode, Subscriber, header};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures_util::future::select_all;
use futures_util::stream::{StreamExt, iter};
use oncewire_protocol::wire::HubName;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::time::{sleep, timeout};

use super::connection::{Connection, REQUEST_TIMEOUT, SUBSCRIPTION_MESSAGES_MAX, code};
use crate::store::nats::errors::{Result, unreachable};

/// A direct read ends with the message that reaches this many bytes.
pub const READ_BYTES: usize = 2 << 20;
/// The delays after which a direct read is sent and resent, until a response starts. NATS picks a replica at
/// random, possibly a frozen one. Resends are few, because each may transfer the same bytes again.
const READ_ATTEMPT_DELAYS: [Duration; 3] =
    [Duration::ZERO, Duration::from_millis(200), Duration::from_millis(600)];
/// A leader is trusted only if it has heard from a majority within this time. An election starts after 4 s at
/// the earliest.
const LEADER_LEASE: Duration = Duration::from_secs(3);
/// The time to wait for a new leader after a step-down.
const STEP_DOWN_WAIT: Duration = Duration::from_millis(600);

#[derive(Clone)]
pub struct Stream {
    pub connection: Arc<Connection>,
    pub name: String,
}

/// A message of a stream.
pub struct StoredMessage {
    pub sequence: u64,
    pub bytes: Bytes,
}

impl StoredMessage {
    /// Converts a republished or directly read message. Returns `None` if it has no valid sequence header.
    pub fn from_message(message: Message) -> Option<Self> {
        let sequence = message.headers?.get(header::NATS_SEQUENCE)?.as_str().parse().ok()?;
        Some(Self { sequence, bytes: message.payload })
    }
}

/// A server's response to `STREAM.INFO`.
#[derive(Deserialize)]
pub struct StreamInfo {
    pub config: Value,
    pub state: StreamState,
    #[serde(default)]
    pub cluster: ClusterInfo,
    /// The server's clock when it answered.
    #[serde(default)]
    ts: String,
    /// The minimum amount by which this machine's clock is ahead of the server's, in milliseconds. Negative
    /// if it is behind.
    #[serde(skip)]
    pub clock_skew_ms: Option<i64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct StreamState {
    pub messages: u64,
    pub bytes: u64,
    pub first_seq: u64,
    pub last_seq: u64,
    /// Messages that are missing between the first and the last.
    pub num_deleted: u64,
    /// The message count of each subject, if requested.
    subjects: BTreeMap<String, u64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ClusterInfo {
    pub leader: Option<String>,
    pub replicas: Vec<Replica>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Replica {
    pub name: String,
    pub offline: bool,
    pub lag: u64,
    pub current: bool,
    /// Nanoseconds since the leader last heard from this replica, or 0 if it never did.
    active: i64,
}

impl Replica {
    pub fn is_active(&self) -> bool {
        self.is_active_within(LEADER_LEASE)
    }

    fn is_active_within(&self, period: Duration) -> bool {
        (self.current || self.active != 0) && self.active < period.min(LEADER_LEASE).as_nanos() as i64
    }
}

/// Returns how far the server's timestamp lies outside `asked..=answered`, in milliseconds. The result is
/// positive if the local clock is ahead.
pub fn clock_skew_ms(
    requested_at: OffsetDateTime,
    server_time: &str,
    responded_at: OffsetDateTime,
) -> Option<i64> {
    let server_time = OffsetDateTime::parse(server_time, &Rfc3339).ok()?;
    (server_time.max(requested_at).min(responded_at) - server_time).whole_milliseconds().try_into().ok()
}

/// Returns the wall-clock time.
fn now() -> OffsetDateTime {
    OffsetDateTime::UNIX_EPOCH + std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
}

impl StreamInfo {
    /// Returns true if the response is from a leader with a valid lease. During an election any replica
    /// responds, and a partitioned leader keeps responding for a while.
    pub fn is_from_leader(&self) -> bool {
        self.has_majority_within(LEADER_LEASE)
    }

    /// Returns true if this answer is from a leader that has heard from a majority within `period`, and
    /// within its lease.
    pub fn has_majority_within(&self, period: Duration) -> bool {
        let active_servers =
            1 + self.cluster.replicas.iter().filter(|replica| replica.is_active_within(period)).count()
                as u64;
        let replicas = self.config["num_replicas"].as_u64().unwrap_or(1);
        replicas == 1 || (self.cluster.leader.is_some() && active_servers > replicas / 2)
    }
}

impl Stream {
    /// Returns the hubs that have a stream. Retries during an election.
    pub async fn hubs(connection: &Connection) -> Result<Vec<HubName>> {
        #[derive(Default, Deserialize)]
        struct Page {
            total: usize,
            streams: Option<Vec<String>>,
        }
        let (subjects, mut names) = (connection.settings.subject("log.>"), Vec::new());
        loop {
            let body = json!({ "subject": subjects, "offset": names.len() });
            let page: Page = connection
                .with_retries(|| connection.call("STREAM.NAMES", &body, code::NO_STREAM))
                .await?
                .unwrap_or_default();
            let previous_len = names.len();
            names.extend(page.streams.into_iter().flatten());
            if names.len() >= page.total || names.len() == previous_len {
                return Ok(names.iter().filter_map(|name| connection.settings.hub_of(name)).collect());
            }
        }
    }

    /// Returns the stream's state from its leader, or `None` if the stream does not exist.
    pub async fn info(&self) -> Result<Option<StreamInfo>> {
        self.query_leader(&Value::Null).await
    }

    /// Like `info`, but also accepts another replica's response during an election.
    pub async fn info_from_any_replica(&self) -> Result<Option<StreamInfo>> {
        self.call("INFO", &Value::Null, code::NO_STREAM).await
    }

    /// Returns the last token and message count of each subject directly below `parent`. Retries during an
    /// election.
    pub async fn tokens_under(&self, parent: &str) -> Result<Vec<(String, u64)>> {
        let query = json!({ "subjects_filter": format!("{parent}.*") });
        let info = self.connection.with_retries(|| self.query_leader(&query)).await?;
        let subjects = info.into_iter().flat_map(|info| info.state.subjects);
        Ok(subjects
            .filter_map(|(subject, count)| Some((subject.rsplit_once('.')?.1.to_owned(), count)))
            .collect())
    }

    async fn query_leader(&self, query: &Value) -> Result<Option<StreamInfo>> {
        let requested_at = now();
        let info: Option<StreamInfo> = self.call("INFO", query, code::NO_STREAM).await?;
        if !info.as_ref().is_none_or(StreamInfo::is_from_leader) {
            let error = unreachable(format!(
                "stream {} has no leader: are most of the servers up, and below their max_file_store?",
                self.name
            ));
            self.connection.report_failure(Some(&self.name), &error);
            return Err(error);
        }
        Ok(info
            .map(|info| StreamInfo { clock_skew_ms: clock_skew_ms(requested_at, &info.ts, now()), ..info }))
    }

    /// Creates the stream. If it already exists, returns the existing stream's state.
    pub async fn create(&self, config: &Value) -> Result<StreamInfo> {
        self.call::<IgnoredAny>("CREATE", config, code::NAME_IN_USE).await?;
        self.info().await?.ok_or_else(|| unreachable(format!("stream {} is still being created", self.name)))
    }

    /// Deletes the stream if it exists. Retries during an election.
    pub async fn delete(&self) -> Result<()> {
        self.connection
            .with_retries(|| self.call::<IgnoredAny>("DELETE", &Value::Null, code::NO_STREAM))
            .await
            .map(drop)
    }

    /// Asks the leader to hand over to another replica, if there is one. NATS does not repair a replica whose
    /// files were damaged while it was stopped, and lets it lead.
    pub async fn step_down(&self) {
        if self.connection.settings.replicas == 1 {
            return;
        }
        match self.call::<IgnoredAny>("LEADER.STEPDOWN", &Value::Null, code::NO_STREAM).await {
            Ok(_) => sleep(STEP_DOWN_WAIT).await,
            Err(error) => tracing::debug!(%error, stream = self.name, "a leader did not step down"),
        }
    }

    /// Deletes the messages that match `subjects` and precede the sequence `before`. `None` disables that
    /// filter. Retries during an election.
    pub async fn purge(&self, subjects: Option<&str>, before: Option<u64>) -> Result<()> {
        // No message precedes sequence 1, but NATS may interpret such a request as "purge all".
        if before.is_some_and(|before| before <= 1) {
            return Ok(());
        }
        let body = json!({ "filter": subjects, "seq": before });
        self.connection
            .with_retries(|| self.call::<IgnoredAny>("PURGE", &body, code::NO_STREAM))
            .await
            .map(drop)
    }

    /// Returns the first message on `subject` at or after the sequence `from`.
    pub async fn next_message(&self, subject: &str, from: u64) -> Result<Option<StoredMessage>> {
        self.get(json!({ "seq": from, "next_by_subj": subject })).await
    }

    /// Returns the last message on `subject`.
    pub async fn last_message(&self, subject: &str) -> Result<Option<StoredMessage>> {
        self.get(json!({ "last_by_subj": subject })).await
    }

    /// Reads a batch of messages on `subject` from the sequence `from` on, from any replica. The caller must
    /// check for gaps.
    pub async fn read_direct(
        &self,
        subject: &str,
        from: u64,
        bytes_max: usize,
    ) -> Result<Vec<StoredMessage>> {
        // Leave space in the subscription for the end-of-batch message.
        let batch = SUBSCRIPTION_MESSAGES_MAX - 1;
        let body = json!({ "seq": from, "next_by_subj": subject, "batch": batch, "max_bytes": bytes_max });
        let attempts = READ_ATTEMPT_DELAYS.map(|delay| Box::pin(self.query_replica(delay, &body)));
        let Ok(first_response) = timeout(REQUEST_TIMEOUT, async { select_all(attempts).await.0 }).await
        else {
            return Ok(Vec::new());
        };
        let (first_response, subscription) = first_response?;
        let (mut responses, mut messages) = (iter(first_response).chain(subscription), Vec::new());
        while let Ok(Some(response)) = timeout(REQUEST_TIMEOUT, responses.next()).await
            && response.status.is_none_or(|status| status == StatusCode::OK)
        {
            messages.extend(StoredMessage::from_message(response));
        }
        Ok(messages)
    }

    /// Sends a direct read after a delay. Returns its first answer, and the subscription for the others.
    async fn query_replica(&self, delay: Duration, body: &Value) -> Result<(Option<Message>, Subscriber)> {
        if !delay.is_zero() {
            sleep(delay).await;
        }
        let client = &self.connection.client;
        let (subject, inbox) = (format!("$JS.API.DIRECT.GET.{}", self.name), client.new_inbox());
        let mut responses = self.connection.subscribe(inbox.clone()).await?;
        client.publish_with_reply(subject, inbox, body.to_string().into()).await.map_err(unreachable)?;
        Ok((responses.next().await, responses))
    }

    async fn get(&self, query: Value) -> Result<Option<StoredMessage>> {
        #[derive(Deserialize)]
        struct GetResponse {
            message: EncodedMessage,
        }
        #[derive(Deserialize)]
        struct EncodedMessage {
            seq: u64,
            #[serde(default)]
            data: String,
        }
        let Some(GetResponse { message }) = self.call("MSG.GET", &query, code::NO_MESSAGE).await? else {
            return Ok(None);
        };
        let bytes = BASE64_STANDARD.decode(message.data).map_err(unreachable)?.into();
        Ok(Some(StoredMessage { sequence: message.seq, bytes }))
    }

    async fn call<T: DeserializeOwned>(
        &self,
        operation: &str,
        body: &Value,
        tolerated_code: u32,
    ) -> Result<Option<T>> {
        let outcome =
            self.connection.call(&format!("STREAM.{operation}.{}", self.name), body, tolerated_code).await;
        outcome.inspect_err(|error| self.connection.report_failure(Some(&self.name), error))
    }
}
