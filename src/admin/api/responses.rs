//! The JSON response bodies of the admin API. Clients choose user ids, group names, data and reasons, so
//! these must be escaped before they are displayed.

use oncewire_protocol::wire::HubName;
use serde::{Deserialize, Serialize};

use crate::engine::DeliveryAudit;
use crate::rest::SubscriptionReport;
use crate::store::HubBackupOutcome;

/// The response to `GET /admin/api/overview`.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Overview {
    /// The program's version.
    pub version: String,
    /// The name of the responding gateway, if it is in a cluster.
    pub node: Option<String>,
    /// The gateway's health status, such as `ready` or `starting`.
    pub health: &'static str,
    /// The time by which the responding gateway is behind in writing or in reading, in seconds.
    pub lag_seconds: f64,
    /// The time since the gateway started, in seconds.
    pub uptime_seconds: u64,
    /// The memory that messages, outboxes and pending requests use on the responding gateway, in bytes.
    pub memory_bytes: u64,
    /// The memory budget, which is the setting `message_memory_bytes_max`. Not all of it is available to
    /// `memory_bytes`, because session state and partially received messages count against it too.
    pub memory_bytes_max: u64,
    /// The number of sessions in all hubs, with or without a socket. In a cluster, it includes those that
    /// other gateways hold.
    pub sessions: u64,
    /// Current sockets and throughput. In a cluster, the sums over this gateway and all others that still
    /// send heartbeats.
    pub current: Sample,
    /// Up to 120 samples like `current`, oldest first. One is taken each second while an admin key is set.
    pub history: Vec<Sample>,
    /// The hubs: damaged ones first, then those with the most sessions.
    pub hubs: List<Hub>,
    /// The gateways of the cluster, by name. Empty without a cluster.
    pub nodes: Vec<Node>,
}

/// Sockets and throughput at one moment.
#[derive(Debug, Clone, Copy, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Sample {
    /// The number of sockets that have a session.
    pub sockets: u64,
    /// Messages published by clients and the application, per second.
    pub in_per_second: f64,
    /// Messages sent to clients, per second.
    pub out_per_second: f64,
}

/// The first rows of a list.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct List<Row> {
    /// The number of matching rows.
    pub total: usize,
    /// False if the listing stopped early, because it timed out or the query of a hub failed. Rows may then
    /// be missing, and `total` too low.
    pub is_complete: bool,
    /// The first matching rows.
    pub rows: Vec<Row>,
}

/// The summary of a hub.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Hub {
    /// The hub's name.
    pub name: String,
    /// The number of sessions. In a cluster, it includes those that other gateways hold.
    pub sessions: u64,
    /// The hub's sockets and throughput on the responding gateway.
    pub current: Sample,
    /// True if the hub is damaged and cannot be served.
    pub is_damaged: bool,
}

/// A gateway of a cluster, as of its last heartbeat.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Node {
    /// The gateway's name.
    pub name: String,
    /// The gateway's health status. If its heartbeats have ceased: `stopped` if it last reported `stopping`,
    /// else `unresponsive`.
    pub health: &'static str,
    /// The gateway's version.
    pub version: String,
    /// The number of sessions that the gateway holds. 0 if its heartbeats have ceased.
    pub sessions: u64,
    /// The gateway's sockets and throughput. 0 if its heartbeats have ceased.
    pub current: Sample,
    /// The time by which the gateway is behind in writing or in reading, in seconds. 0 if its heartbeats have
    /// ceased.
    pub lag_seconds: f64,
    /// The amount by which the gateway's clock is ahead of the NATS clock, in milliseconds. 0 if its
    /// heartbeats have ceased.
    pub clock_skew_ms: i64,
}

/// The summary of a session.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Connection {
    /// The hub's name.
    pub hub: String,
    /// The connection id.
    pub id: String,
    /// The user id. A long id is truncated and ends with `…`.
    pub user: Option<String>,
    /// The subprotocol's name, or `None` for a raw client.
    pub subprotocol: Option<String>,
    /// The session's state, as the responding gateway sees it:
    ///
    /// * `connected`: the client has a socket on this gateway.
    /// * `silent`: it has such a socket, but is late with its answer to a ping.
    /// * `disconnected`: the session waits for its client to resume.
    /// * `remote`: another gateway holds the session.
    /// * `away`: another gateway holds the session, and has told presence that it can't reach the client.
    /// * `ending`: the session is finishing its last requests, or ending.
    pub state: String,
    /// The RFC 3339 time at which the client's socket opened or resumed the session, in whole seconds. It is left out
    /// unless the client has a socket on this gateway.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connected_at: Option<String>,
    /// Likewise, the time at which anything last arrived on that socket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_heard_at: Option<String>,
    /// Likewise, the transport of that socket: `websocket`, `http` or `sse`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transport: Option<&'static str>,
    /// The gateway that holds the session, in a cluster.
    pub node: Option<String>,
    /// The number of groups that the session is in.
    pub groups: usize,
    /// The number of messages waiting to be sent or acknowledged.
    pub outbox_messages: usize,
    /// The size of the payloads and metadata of the messages in the outbox, in bytes.
    pub outbox_bytes: usize,
    /// The outbox's fill level, in percent of its configured message limit or byte limit, whichever gives the
    /// higher value. It can exceed 100 after a crash or a move to another gateway, when an outbox may hold
    /// twice the configured amount for a while (R14).
    pub outbox_percent: f64,
}

/// A session with its groups and its permissions.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ConnectionDetails {
    /// The session.
    #[serde(flatten)]
    pub connection: Connection,
    /// The session's user id. Unlike `user`, it is never truncated, so it can name the user in a request.
    pub user_id: Option<String>,
    /// The names of the session's groups, sorted. A long list is truncated; `groups` has the full count.
    pub group_names: Vec<String>,
    /// The roles that let the session join groups, publish, or work for subscriptions.
    pub roles: Vec<String>,
    /// The permissions that the application has granted since, each written as a role.
    pub granted_roles: Vec<String>,
    /// Likewise, those that it has revoked. They take precedence over `roles`.
    pub revoked_roles: Vec<String>,
    /// The RFC 3339 time at which the session's access token expires, or `None` if that is not known, or it has no token.
    pub token_expires_at: Option<String>,
    /// True if the session needs a new token from that time on. Otherwise it outlives its token.
    pub ends_with_token: bool,
    /// True if a revocation has suspended the session, so that it waits for a new token.
    pub is_token_revoked: bool,
}

/// A group that has members.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Group {
    /// The hub's name.
    pub hub: String,
    /// The group's name.
    pub name: String,
    /// The number of sessions in the group.
    pub members: usize,
}

/// A durable subscription.
#[derive(Debug, Clone, Serialize)]
pub struct Subscription {
    /// The hub's name.
    pub hub: String,
    /// The backlog in whole percent of `backlogMax` or `backlogBytesMax`, whichever gives the higher value.
    #[serde(rename = "fillPercent")]
    pub fill_percent: u64,
    /// The settings and counters, with the same JSON properties as in the REST API.
    #[serde(flatten)]
    pub report: SubscriptionReport,
}

/// The delivery audit of a hub.
#[derive(Debug, Clone, Serialize)]
pub struct HubAudit {
    /// The hub's name.
    pub hub: String,
    /// The audit's result, with the same JSON properties as in the REST API.
    #[serde(flatten)]
    pub audit: DeliveryAudit,
}

/// A session that has ended.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EndedSession {
    /// The hub's name.
    pub hub: String,
    /// The connection id.
    pub id: String,
    /// The user id, truncated like [`Connection::user`].
    pub user: Option<String>,
    /// The reason for the end, as labelled in the metric `oncewire_sessions_ended_total`.
    pub reason: String,
    /// The number of messages that the client had not acknowledged, or that an unreliable session had not sent.
    pub undelivered: u64,
    /// The time since the session ended, in seconds.
    pub seconds_ago: u64,
}

/// A client's request that this gateway has refused. Refusals share a row if they have the same user, request, group,
/// subscription and error. Texts are cut after 256 bytes.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RefusalRow {
    /// The hub's name.
    pub hub: String,
    /// The connection id of the latest refusal, or `None` for the request `connect`.
    pub connection_id: Option<String>,
    /// The user id. A token with a bad signature names none.
    pub user: Option<String>,
    /// The request's type, such as `sendToGroup`. All requests for a stream have the type `stream`. A refused connection
    /// has the type `connect`, or `resume` if its session needs another token.
    pub request: &'static str,
    /// The group. The groups of a transaction are separated by commas.
    pub group: Option<String>,
    /// The subscription.
    pub subscription: Option<String>,
    /// The error's name, such as `Forbidden`.
    pub error: &'static str,
    /// The error's message.
    pub reason: String,
    /// The number of refusals.
    pub count: u64,
    /// The time since the latest refusal, in seconds.
    pub seconds_ago: u64,
}

/// The outcome for a hub whose rules differ from the configuration, or that could not be checked.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RulesOutcome {
    /// The hub's name.
    pub hub: String,
    /// The settings that change, with their old and new values. Empty if the hub could not be checked.
    pub changes: String,
    /// A description of the data that the change deletes, if any.
    pub deletes: Option<String>,
    /// The reason why the hub could not be checked or changed, if any.
    pub error: Option<String>,
}

/// The outcome of a backup for one hub.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum HubBackup {
    /// The hub was backed up.
    BackedUp {
        /// The hub's name.
        hub: String,
        /// The number of its log records.
        records: u64,
    },
    /// The backup has only the hub's rules, subscriptions and revocations.
    Emptied {
        /// The hub's name.
        hub: String,
        /// What is lost, and why.
        loss: String,
    },
    /// The hub was left out of the backup.
    Skipped {
        /// The hub's name.
        hub: String,
        /// Why it was left out.
        reason: String,
    },
}

impl HubBackup {
    /// Describes what the store has done with `hub`.
    pub fn new(hub: &HubName, outcome: HubBackupOutcome) -> Self {
        let hub = hub.to_string();
        match outcome {
            HubBackupOutcome::Complete(records) => Self::BackedUp { hub, records },
            HubBackupOutcome::Emptied(cause) => Self::Emptied {
                hub,
                loss: cause.to_string(),
            },
            HubBackupOutcome::Skipped(cause) => Self::Skipped {
                hub,
                reason: cause.to_string(),
            },
        }
    }
}
