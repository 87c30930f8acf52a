//! Operations on one JetStream stream, through the JetStream API. Message contents are opaque here.
//!
//! Any replica may answer a direct read (JetStream's direct get), even one that lags. Other requests go to
//! the stream's leader, unless noted. Before a read that may be large, the caller reserves a part of the
//! connection's budget (`read_budget.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::stream::{ClusterInfo, Config, PeerInfo, RawMessageBuilder};
use async_nats::{Message, StatusCode, header};

use bytes::Bytes;
use futures_util::future::{TryFutureExt, select_all};
use oncewire_core::log::Time;
use oncewire_protocol::wire::HubName;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::time::sleep;

use super::api::ApiError;
use super::connection::{Connection, REQUEST_TIMEOUT};
use super::router::{ROUTE_MESSAGES_MAX, Route};
use crate::store::error::Result;
use crate::store::nats::errors::transient;

/// The times at which a direct read is sent, measured from its start, without the wait behind other
/// messages. No further request is sent once a response has arrived.
/// Resending helps because NATS picks a replica at random for each request, and may
/// pick a frozen one. Resends are few, because each may transfer the same bytes again.
const READ_ATTEMPT_DELAYS: [Duration; 3] = [
    Duration::ZERO,
    Duration::from_millis(200),
    Duration::from_millis(600),
];
/// The leader's lease: a stream's leader is trusted only if it has heard from a majority of the stream's
/// replicas within this time. No other leader can exist yet, because an election starts only after 4 s of
/// silence.
const LEADER_LEASE: Duration = Duration::from_secs(3);
/// The time to wait for a new leader after asking the current one to step down.
const STEP_DOWN_WAIT: Duration = Duration::from_millis(600);

/// A handle to a stream, which may or may not exist.
#[derive(Clone)]
pub struct Stream {
    pub connection: Arc<Connection>,
    pub name: String,
}

/// A message of a stream.
#[derive(Clone)]
pub struct StoredMessage {
    pub sequence: u64,
    pub bytes: Bytes,
}

impl StoredMessage {
    /// Converts a message from a direct read, or the copy that NATS sends to subscribers after storing a
    /// message. Returns `None` if it has no valid sequence header.
    pub fn from_message(message: Message) -> Option<Self> {
        let sequence = message
            .headers?
            .get(header::NATS_SEQUENCE)?
            .as_str()
            .parse()
            .ok()?;
        Some(Self {
            sequence,
            bytes: message.payload,
        })
    }
}

/// A server's response to `STREAM.INFO`. It replaces the `Info` type of `async_nats`, which omits the
/// server's clock and hides the message counts of subjects.
#[derive(Deserialize)]
pub struct StreamInfo {
    pub config: Config,
    pub state: StreamState,
    #[serde(default)]
    pub cluster: ClusterInfo,
    /// The server's clock when it responded, as an RFC 3339 timestamp.
    #[serde(default)]
    ts: String,
    /// The minimum amount by which this machine's clock is ahead of the server's, in milliseconds. Negative
    /// if it is behind. `None` if it was not measured, or the server's timestamp is invalid.
    #[serde(skip)]
    pub clock_skew_ms: Option<i64>,
}

/// The contents of a stream. The fields are named as in the JetStream API.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct StreamState {
    pub messages: u64,
    pub bytes: u64,
    pub first_seq: u64,
    pub last_seq: u64,
    /// The number of messages that are missing between the first and the last.
    pub num_deleted: u64,
    /// The message count of each subject, if requested.
    pub subjects: BTreeMap<String, u64>,
}

/// Returns true if the leader has heard from `replica` within `LEADER_LEASE`.
pub fn is_active(replica: &PeerInfo) -> bool {
    is_active_within(replica, LEADER_LEASE)
}

fn is_active_within(replica: &PeerInfo, period: Duration) -> bool {
    // `active` is the time since the leader last heard from the replica. It is also zero if the leader never
    // did, so a zero counts only for a replica that is `current` (up to date).
    (replica.current || !replica.active.is_zero()) && replica.active < period.min(LEADER_LEASE)
}

/// Returns how far `server_time` lies outside `requested_at..=responded_at`, the local times of a request and
/// its response, in milliseconds. The result is positive if the local clock is ahead, and `None` if
/// `server_time` is not an RFC 3339 timestamp.
pub fn clock_skew_ms(
    requested_at: OffsetDateTime,
    server_time: &str,
    responded_at: OffsetDateTime,
) -> Option<i64> {
    let server_time = OffsetDateTime::parse(server_time, &Rfc3339).ok()?;
    let skew = server_time.max(requested_at).min(responded_at) - server_time;
    skew.whole_milliseconds().try_into().ok()
}

impl StreamInfo {
    /// Returns the server's clock when it responded, or `None` if its timestamp is invalid.
    pub fn server_time(&self) -> Option<Time> {
        let time = OffsetDateTime::parse(&self.ts, &Rfc3339).ok()?;
        let ms = time.unix_timestamp_nanos() / 1_000_000;
        u64::try_from(ms).ok().map(Time)
    }

    /// Returns the average size of the stream's messages, in bytes.
    pub fn message_bytes(&self) -> usize {
        (self.state.bytes / self.state.messages.max(1)) as usize
    }

    /// Returns the stream's `max_bytes`, or `u64::MAX` if it has none.
    pub fn bytes_max(&self) -> u64 {
        u64::try_from(self.config.max_bytes).unwrap_or(u64::MAX)
    }

    /// Returns true if the response is from a leader with a valid lease (see `LEADER_LEASE`). That is not a
    /// given: during an election any replica responds, and a leader that is cut off from the other replicas
    /// keeps responding for a while.
    pub fn is_from_leader(&self) -> bool {
        self.has_majority_within(LEADER_LEASE)
    }

    /// Returns true if the response is from a leader that has heard from a majority within `period` or
    /// `LEADER_LEASE`, whichever is shorter. Always true for a stream with one replica.
    pub fn has_majority_within(&self, period: Duration) -> bool {
        let followers = self
            .cluster
            .replicas
            .iter()
            .filter(|replica| is_active_within(replica, period));
        let replicas = self.config.num_replicas;
        replicas == 1 || (self.cluster.leader.is_some() && 1 + followers.count() > replicas / 2)
    }
}

impl Stream {
    /// Returns the hubs that have a stream. Retries during an election.
    pub async fn hubs(connection: &Connection) -> Result<Vec<HubName>> {
        let names = Self::names(connection, &connection.settings.subject("log.>")).await?;
        Ok(names
            .iter()
            .filter_map(|name| connection.settings.hub_of(name))
            .collect())
    }

    /// Returns the names of the streams with a subject that matches `subjects`. Retries during an election.
    pub async fn names(connection: &Connection, subjects: &str) -> Result<Vec<String>> {
        #[derive(Default, Deserialize)]
        struct NamesResponse {
            total: usize,
            streams: Option<Vec<String>>,
        }
        let mut names = Vec::new();
        loop {
            let body = json!({ "subject": subjects, "offset": names.len() });
            // `Context::stream_names` can't filter by subject.
            let request = || connection.api_request("STREAM.NAMES".to_owned(), &body);
            let attempt = || connection.call(None, ErrorCode::STREAM_NOT_FOUND, request());
            let page: NamesResponse = connection.with_retries(attempt).await?.unwrap_or_default();
            let previous_len = names.len();
            names.extend(page.streams.into_iter().flatten());
            if names.len() >= page.total || names.len() == previous_len {
                return Ok(names);
            }
        }
    }

    /// Returns the stream's state from its leader, or `None` if the stream does not exist.
    pub async fn info(&self) -> Result<Option<StreamInfo>> {
        self.query_leader(&json!({})).await
    }

    /// Like `info`, but also counts the messages of each subject that matches `filter`. An empty filter matches
    /// none. NATS returns at most 100,000 subjects.
    pub async fn info_with_subjects(&self, filter: &str) -> Result<Option<StreamInfo>> {
        self.query_leader(&json!({ "subjects_filter": filter }))
            .await
    }

    /// Like `info`, but also accepts another replica's response during an election.
    pub async fn info_from_any_replica(&self) -> Result<Option<StreamInfo>> {
        self.request_info(&json!({})).await
    }

    /// Returns the last token (dot-separated component) and message count of each subject directly below
    /// `parent`. Retries during an election.
    pub async fn tokens_under(&self, parent: &str) -> Result<Vec<(String, u64)>> {
        let filter = format!("{parent}.*");
        let info = self
            .connection
            .with_retries(|| self.info_with_subjects(&filter))
            .await?;
        let subjects = info.into_iter().flat_map(|info| info.state.subjects);
        Ok(subjects
            .filter_map(|(subject, count)| Some((subject.rsplit_once('.')?.1.to_owned(), count)))
            .collect())
    }

    /// Requests the stream's state and measures the clock skew. `query` is the body of the `STREAM.INFO`
    /// request. Returns `None` if the stream does not exist.
    ///
    /// If the response is not from a leader with a valid lease, fails with a transient error. Also reports
    /// that error to the connection, which may then move to another server.
    async fn query_leader(&self, query: &Value) -> Result<Option<StreamInfo>> {
        let requested_at = OffsetDateTime::from(SystemTime::now());
        let Some(info) = self.request_info(query).await? else {
            return Ok(None);
        };
        if !info.is_from_leader() {
            let error = transient(format!(
                "stream {} has no leader: are most of the servers up, and below their max_file_store?",
                self.name
            ));
            self.connection.report_failure(Some(&self.name), &error);
            return Err(error);
        }
        let clock_skew_ms = clock_skew_ms(requested_at, &info.ts, SystemTime::now().into());
        Ok(Some(StreamInfo {
            clock_skew_ms,
            ..info
        }))
    }

    async fn request_info(&self, query: &Value) -> Result<Option<StreamInfo>> {
        let request = self
            .connection
            .api_request(format!("STREAM.INFO.{}", self.name), query);
        self.call(ErrorCode::STREAM_NOT_FOUND, request).await
    }

    /// Creates the stream. If it already exists, returns the existing stream's state.
    pub async fn create(&self, config: Config) -> Result<StreamInfo> {
        let request = self.connection.jetstream.create_stream(config).err_into();
        self.call(ErrorCode::STREAM_NAME_EXIST, request).await?;
        self.info()
            .await?
            .ok_or_else(|| transient(format!("stream {} is still being created", self.name)))
    }

    /// Adds subjects to the stream, if it exists. Does not retry. NATS has no conditional update, so a
    /// concurrent call may undo this one.
    pub async fn add_subjects(&self, subjects: &[String]) -> Result<()> {
        self.update_config(|config| {
            if let Some(Value::Array(all_subjects)) = config.get_mut("subjects") {
                all_subjects.retain(|subject| !subjects.iter().any(|added| subject == added));
                all_subjects.extend(subjects.iter().map(|subject| json!(subject)));
            }
        })
        .await
    }

    /// Like `add_subjects`, for an entry of the stream's metadata.
    pub async fn set_metadata(&self, key: &str, value: &str) -> Result<()> {
        self.update_config(|config| {
            if let Some(Value::Object(metadata)) = config.get_mut("metadata") {
                metadata.insert(key.to_owned(), value.into());
            }
        })
        .await
    }

    async fn update_config(&self, change: impl FnOnce(&mut Value)) -> Result<()> {
        // Untyped, so that the update keeps settings that `Config` does not know.
        let request = async {
            let api = |operation| format!("STREAM.{operation}.{}", self.name);
            let mut info: Value = self.connection.api_request(api("INFO"), &json!({})).await?;
            if let Some(config) = info.get_mut("config") {
                change(config);
            }
            self.connection
                .api_request::<IgnoredAny>(api("UPDATE"), &info["config"])
                .await
        };
        self.call(ErrorCode::STREAM_NOT_FOUND, request).await?;
        Ok(())
    }

    /// Deletes the stream if it exists. Retries during an election.
    pub async fn delete(&self) -> Result<()> {
        let request = || {
            self.connection
                .jetstream
                .delete_stream(&self.name)
                .err_into()
        };
        self.connection
            .with_retries(|| self.call(ErrorCode::STREAM_NOT_FOUND, request()))
            .await?;
        Ok(())
    }

    /// Asks the leader to hand over to another replica, if there is one, and waits briefly for that. A
    /// failure is only logged. Use it when the leader's data may be damaged: NATS neither repairs a replica
    /// whose files were damaged while it was stopped, nor keeps it from leading.
    pub async fn step_down(&self) {
        if self.connection.settings.replicas == 1 {
            return;
        }
        let subject = format!("STREAM.LEADER.STEPDOWN.{}", self.name);
        let body = json!({});
        let request = self.connection.api_request::<IgnoredAny>(subject, &body);
        match self.call(ErrorCode::STREAM_NOT_FOUND, request).await {
            Ok(_) => sleep(STEP_DOWN_WAIT).await,
            Err(error) => tracing::debug!(%error, stream = self.name, "a leader did not step down"),
        }
    }

    /// Deletes the messages that match `subjects` and precede the sequence `before`. Either filter is
    /// disabled by passing `None`. Retries during an election.
    pub async fn purge(&self, subjects: Option<&str>, before: Option<u64>) -> Result<()> {
        // No message precedes sequence 1, but NATS may interpret such a request as "purge all".
        if before.is_some_and(|before| before <= 1) {
            return Ok(());
        }
        let request = || async move {
            let stream = self
                .connection
                .jetstream
                .get_stream_no_info(&self.name)
                .await?;
            // NATS ignores an empty filter and a sequence of zero.
            Ok(stream
                .purge()
                .filter(subjects.unwrap_or(""))
                .sequence(before.unwrap_or(0))
                .await?)
        };
        self.connection
            .with_retries(|| self.call(ErrorCode::STREAM_NOT_FOUND, request()))
            .await?;
        Ok(())
    }

    /// Returns the first message on `subject` at or after the sequence `from`.
    pub async fn next_message(&self, subject: &str, from: u64) -> Result<Option<StoredMessage>> {
        self.get(|request| request.sequence(from).next_by_subject(subject))
            .await
    }

    /// Returns the last message on `subject`.
    pub async fn last_message(&self, subject: &str) -> Result<Option<StoredMessage>> {
        self.get(|request| request.last_by_subject(subject)).await
    }

    /// Reads messages on `subject` from the sequence `from` on, from any replica. The message that reaches a
    /// total size of `bytes_max` is the last one returned. The caller must check for gaps. A timeout is not
    /// an error: it yields the messages received so far, possibly none.
    ///
    /// This sends the API request itself, because the library's direct get returns only one message at a
    /// time.
    pub async fn read_direct(
        &self,
        subject: &str,
        from: u64,
        bytes_max: usize,
    ) -> Result<Vec<StoredMessage>> {
        self.read_direct_up_to(subject, from, u64::MAX, bytes_max)
            .await
    }

    /// Like `read_direct`, for at most `count_max` messages.
    pub async fn read_direct_up_to(
        &self,
        subject: &str,
        from: u64,
        count_max: u64,
        bytes_max: usize,
    ) -> Result<Vec<StoredMessage>> {
        // Leave space in the route of the responses for the status message that marks their end.
        let batch = count_max.min(ROUTE_MESSAGES_MAX as u64 - 1);
        let body =
            json!({ "seq": from, "next_by_subj": subject, "batch": batch, "max_bytes": bytes_max });
        let attempts = READ_ATTEMPT_DELAYS.map(|delay| Box::pin(self.query_replica(delay, &body)));
        let requester = &self.connection.requester;
        let first_response = async { select_all(attempts).await.0 };
        let Some(first_response) = requester.timeout(REQUEST_TIMEOUT, first_response).await else {
            return Ok(Vec::new());
        };
        let (mut next, mut responses) = first_response?;
        let mut messages = Vec::new();
        while let Some(response) = next
            && response
                .status
                .is_none_or(|status| status == StatusCode::OK)
        {
            messages.extend(StoredMessage::from_message(response));
            next = requester
                .timeout(REQUEST_TIMEOUT, responses.next())
                .await
                .unwrap_or_default();
        }
        Ok(messages)
    }

    /// Sends a direct read after a delay. Returns its first response, and the route on which the
    /// remaining responses arrive.
    async fn query_replica(
        &self,
        delay: Duration,
        body: &Value,
    ) -> Result<(Option<Message>, Route)> {
        let requester = &self.connection.requester;
        if !delay.is_zero() {
            requester.overdue(delay).await;
        }
        let subject = format!("$JS.API.DIRECT.GET.{}", self.name);
        let mut responses = requester.send(subject, body.to_string().into()).await?;
        Ok((responses.next().await, responses))
    }

    /// Reads one message from the stream's leader. `select` specifies which. Returns `None` if there is no
    /// such message.
    async fn get(
        &self,
        select: impl FnOnce(RawMessageBuilder) -> RawMessageBuilder,
    ) -> Result<Option<StoredMessage>> {
        let request = async {
            let stream = self
                .connection
                .jetstream
                .get_stream_no_info(&self.name)
                .await?;
            let message = select(stream.raw_message_builder()).send().await?;
            Ok(StoredMessage {
                sequence: message.sequence,
                bytes: message.payload,
            })
        };
        self.call(ErrorCode::NO_MESSAGE_FOUND, request).await
    }

    /// Runs an API `request` that concerns this stream, through [`Connection::call`]. Returns `None` if NATS
    /// responds with the error code `tolerated_code`.
    async fn call<T>(
        &self,
        tolerated_code: ErrorCode,
        request: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<Option<T>> {
        self.connection
            .call(Some(&self.name), tolerated_code, request)
            .await
    }
}
