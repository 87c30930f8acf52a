//! The JSON of the admin API. Clients choose user ids and group names: whoever shows them has to escape them.

use serde::{Deserialize, Serialize};

/// The answer of `GET /admin/api/overview`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Overview {
    /// The program's version.
    pub version: String,
    /// The name of the gateway that answers, in a cluster.
    pub node: Option<String>,
    /// What its health operation says: `ready`, `starting` and so on.
    pub health: String,
    /// Since its start.
    pub uptime_seconds: u64,
    /// What counts against its `message_memory_bytes_max`.
    pub memory_bytes: u64,
    /// That limit.
    pub memory_bytes_max: u64,
    /// Sessions of all hubs, with or without a socket. In a cluster, those of all gateways.
    pub sessions: u64,
    /// Sockets and throughput now. In a cluster, the sums of all gateways that are heard.
    pub now: Sample,
    /// The same for each second of the last two minutes, oldest first.
    pub history: Vec<Sample>,
    /// Damaged hubs first, then those with the most sessions.
    pub hubs: List<Hub>,
    /// The gateways of the cluster, by name. Empty without a cluster.
    pub nodes: Vec<Node>,
}

/// Sockets and throughput at one moment.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Sample {
    /// Sockets that have a session.
    pub sockets: u64,
    /// Messages that clients and the application publish.
    pub in_per_second: f64,
    /// Messages that are sent to clients.
    pub out_per_second: f64,
}

/// The first rows of a list.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct List<Row> {
    /// How many rows match.
    pub total: usize,
    /// False if time ran out or a hub did not answer. Then rows may be missing, and `total` may be too low.
    pub is_complete: bool,
    /// The first ones.
    pub rows: Vec<Row>,
}

/// A hub.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hub {
    /// Its name.
    pub name: String,
    /// Its sessions. In a cluster, those of all gateways.
    pub sessions: u64,
    /// Its sockets and throughput on the gateway that answers.
    pub now: Sample,
    /// Whether it can't be served.
    pub is_damaged: bool,
}

/// A gateway of a cluster, by its last beat.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Node {
    /// Its name.
    pub name: String,
    /// What its health operation says. Without beats: `stopped` if it had said `stopping`, else `silent`.
    pub health: String,
    /// Its program's version.
    pub version: String,
    /// Sessions that it holds; 0 without beats.
    pub sessions: u64,
    /// Its own sockets and throughput; 0 without beats.
    pub now: Sample,
    /// Records that it has not read yet.
    pub lag_records: u64,
    /// How far its clock is ahead of that of NATS.
    pub clock_skew_ms: i64,
}

/// A session.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Connection {
    /// Its hub.
    pub hub: String,
    /// Its connection id.
    pub id: String,
    /// Its user. A long one is cut, and ends with `…`.
    pub user: Option<String>,
    /// None for a raw client.
    pub subprotocol: Option<String>,
    /// `connected`, `away`, `elsewhere` (on another gateway) or `ending`.
    pub state: String,
    /// The gateway that holds it, in a cluster.
    pub node: Option<String>,
    /// How many groups it is in.
    pub groups: usize,
    /// Messages that wait to be sent or acknowledged.
    pub outbox_messages: usize,
    /// Their payload and metadata.
    pub outbox_bytes: usize,
    /// How full the outbox is, by the nearer of its two limits.
    pub outbox_percent: f64,
}

/// A session with its groups.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConnectionDetails {
    /// The session.
    #[serde(flatten)]
    pub connection: Connection,
    /// Its first groups, by name.
    pub group_names: Vec<String>,
}

/// A group that has members.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Group {
    /// Its hub.
    pub hub: String,
    /// Its name.
    pub name: String,
    /// Sessions in it.
    pub members: usize,
}

/// A session that has ended.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct End {
    /// Its hub.
    pub hub: String,
    /// Its connection id.
    pub id: String,
    /// As [`Connection::user`].
    pub user: Option<String>,
    /// Why, in the words of the metric `oncewire_sessions_ended_total`.
    pub reason: String,
    /// When.
    pub seconds_ago: u64,
}

/// The body of an error.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Refusal {
    /// A stable name.
    pub code: String,
    /// What to do.
    pub message: String,
}
