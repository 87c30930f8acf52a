//! One JetStream stream, through the JetStream API. It does not know what the messages hold.
//!
//! Any replica may answer a direct read, also one that is behind. Everything else here is answered by the leader.

use std::sync::Arc;
use std::time::Duration;

use async_nats::{Message, StatusCode, header};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures_util::StreamExt;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::connection::{ANSWER_WAIT, Connection, SUBSCRIPTION_MESSAGES_MAX, code};
use super::errors::{Result, unreachable};

/// A direct read ends with the message that reaches this many bytes.
pub(super) const READ_BYTES: usize = 2 << 20;
/// A leader is believed only if it has heard a majority within this time. An election begins after 4 s at the earliest.
const LEADER_LEASE: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub(super) struct Stream {
    pub connection: Arc<Connection>,
    pub name: String,
}

/// A message of a stream.
pub(super) struct Stored {
    pub sequence: u64,
    pub bytes: Bytes,
}

impl Stored {
    /// From a message that was republished or read directly.
    pub fn of(message: Message) -> Option<Self> {
        let sequence = message.headers?.get(header::NATS_SEQUENCE)?.as_str().parse().ok()?;
        Some(Self { sequence, bytes: message.payload })
    }
}

/// What a server says about a stream.
#[derive(Deserialize)]
pub(super) struct Info {
    pub config: Value,
    pub state: State,
    #[serde(default)]
    pub cluster: Peers,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct State {
    pub messages: u64,
    pub bytes: u64,
    pub first_seq: u64,
    pub last_seq: u64,
    /// Messages that are missing between the first and the last.
    pub num_deleted: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Peers {
    pub leader: Option<String>,
    pub replicas: Vec<Replica>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Replica {
    pub current: bool,
    /// Nanoseconds since the leader last heard it; 0 if it never did.
    active: i64,
}

impl Info {
    /// During an election any replica answers, and a leader that is cut off goes on answering for a while.
    pub fn is_from_leader(&self) -> bool {
        let is_heard = |replica: &&Replica| {
            (replica.current || replica.active != 0) && replica.active < LEADER_LEASE.as_nanos() as i64
        };
        let heard = 1 + self.cluster.replicas.iter().filter(is_heard).count() as u64;
        let replicas = self.config["num_replicas"].as_u64().unwrap_or(1);
        replicas == 1 || (self.cluster.leader.is_some() && heard > replicas / 2)
    }
}

impl Stream {
    /// The names of the streams that take subjects of a pattern.
    pub async fn names(connection: &Connection, subjects: &str) -> Result<Vec<String>> {
        #[derive(Default, Deserialize)]
        struct Page {
            total: usize,
            streams: Option<Vec<String>>,
        }
        let mut names = Vec::new();
        loop {
            let body = json!({ "subject": subjects, "offset": names.len() });
            let page: Page =
                connection.call("STREAM.NAMES", &body, code::NO_STREAM).await?.unwrap_or_default();
            let before = names.len();
            names.extend(page.streams.into_iter().flatten());
            if names.len() >= page.total || names.len() == before {
                return Ok(names);
            }
        }
    }

    /// What the leader says; none if there is no such stream.
    pub async fn info(&self) -> Result<Option<Info>> {
        let info: Option<Info> = self.call("INFO", &Value::Null, code::NO_STREAM).await?;
        if !info.as_ref().is_none_or(Info::is_from_leader) {
            self.connection.note_failure().await;
            return Err(unreachable(format!(
                "stream {} has no leader: are most of the servers up?",
                self.name
            )));
        }
        self.connection.note_success();
        Ok(info)
    }

    /// Creates the stream. If somebody else was first, theirs counts.
    pub async fn create(&self, config: &Value) -> Result<Info> {
        self.call::<IgnoredAny>("CREATE", config, code::NAME_IN_USE).await?;
        self.info().await?.ok_or_else(|| unreachable(format!("stream {} is still being created", self.name)))
    }

    /// Deletes the stream, if it is there.
    pub async fn delete(&self) -> Result<()> {
        self.call::<IgnoredAny>("DELETE", &Value::Null, code::NO_STREAM).await.map(drop)
    }

    /// The first message of a subject from a sequence on.
    pub async fn next(&self, subject: &str, from: u64) -> Result<Option<Stored>> {
        self.get(json!({ "seq": from, "next_by_subj": subject })).await
    }

    /// The last message of a subject.
    pub async fn last(&self, subject: &str) -> Result<Option<Stored>> {
        self.get(json!({ "last_by_subj": subject })).await
    }

    /// Some messages of a subject from a sequence on, from any replica. The caller must check that none is missing.
    pub async fn read_direct(&self, subject: &str, from: u64, bytes_max: usize) -> Result<Vec<Stored>> {
        let client = &self.connection.client;
        let inbox = client.new_inbox();
        let mut answers = self.connection.subscribe(inbox.clone()).await?;
        // One more message marks the end.
        let batch = SUBSCRIPTION_MESSAGES_MAX - 1;
        let body = json!({ "seq": from, "next_by_subj": subject, "batch": batch, "max_bytes": bytes_max });
        let asking = client.publish_with_reply(
            format!("$JS.API.DIRECT.GET.{}", self.name),
            inbox,
            body.to_string().into(),
        );
        timeout(ANSWER_WAIT, asking).await.map_err(unreachable)?.map_err(unreachable)?;
        let mut messages = Vec::new();
        while let Ok(Some(answer)) = timeout(ANSWER_WAIT, answers.next()).await
            && answer.status.is_none_or(|status| status == StatusCode::OK)
        {
            messages.extend(Stored::of(answer));
        }
        Ok(messages)
    }

    async fn get(&self, query: Value) -> Result<Option<Stored>> {
        #[derive(Deserialize)]
        struct Answer {
            message: Encoded,
        }
        #[derive(Deserialize)]
        struct Encoded {
            seq: u64,
            #[serde(default)]
            data: String,
        }
        let Some(Answer { message }) = self.call("MSG.GET", &query, code::NO_MESSAGE).await? else {
            return Ok(None);
        };
        let bytes = BASE64_STANDARD.decode(message.data).map_err(unreachable)?.into();
        Ok(Some(Stored { sequence: message.seq, bytes }))
    }

    async fn call<T: DeserializeOwned>(
        &self,
        operation: &str,
        body: &Value,
        expected: u32,
    ) -> Result<Option<T>> {
        self.connection.call(&format!("STREAM.{operation}.{}", self.name), body, expected).await
    }
}
