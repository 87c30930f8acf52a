//! The gateway's configuration, loaded from one TOML file, the environment and the command line.
//!
//! Flags take precedence over the environment, the environment over the file, and the file over the defaults.
//! Each key is documented with its unit, default, range, cost and risks.
//!
//! No error, warning or `Debug` output contains an access key, the query of an event handler's URL or any
//! other secret. `redaction.rs` extends this to secrets that were put in the wrong setting by mistake.

mod active;
mod address_range;
mod addresses;
mod admin;
mod cluster;
mod error;
mod event_handlers;
mod hub;
mod identity;
mod load;
mod memory;
mod origin;
mod proxies;
mod rates;
mod redaction;
mod secret;
mod secret_reference;
mod settings;
mod unknown_key;
mod url_template;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use url::Url;

pub use active::{ActiveConfig, ReloadOutcome};
pub use address_range::{AddressRange, BadAddressRange};
pub use addresses::{
    BadListenAddress, BadPublicUrl, Listener, is_loopback, parse_listen_address, parse_public_url,
    reachable_ip,
};
pub use admin::{AdminKeyError, DEVELOPMENT_ADMIN_KEY, DEVELOPMENT_ADMIN_PORT};
pub use cluster::{ClusterConfigError, ClusterOverrides};
pub use error::{ConfigError, ConfigWarning};
pub use event_handlers::{BadUserEventPattern, EventFailure, EventHandler, SystemEvent, UserEventPattern};
pub use hub::{HubOverrides, HubSettings};
pub use identity::{ClientCertificates, IdentityConfigError, Oidc, TokenUse};
pub use load::Overrides;
pub use memory::machine_memory_bytes;
pub use origin::{AllowedOrigin, BadOrigin};
pub use proxies::ClientAddressFrom;
pub use rates::Rates;
pub use redaction::{has_credentials, mask_value};
pub use secret::Secret;
pub use secret_reference::{BadSecret, SECRET_BYTES_MAX, read_secret_file};
pub use settings::FlatConfig;
pub use unknown_key::variable_advice;
pub use url_template::{BadUrlTemplate, EventUrl, UrlTemplate};

/// The complete configuration. The field names are the keys of the TOML file.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Address and port for plain http; a name such as `localhost` may stand for the address. Default that of
    /// [`Config::default_listen`], or none where TLS is on: then plain http is served beside it only if this key is set.
    /// Port 0 picks a free one. Danger: an address that others can reach carries
    /// tokens in the clear unless a proxy in front ends TLS.
    #[serde(deserialize_with = "addresses::optional_listen")]
    pub listen: Option<SocketAddr>,

    /// Where plain http is served if [`Config::listen`] is not set and TLS is off. Default `127.0.0.1:7080`. It is for images
    /// and packages, which want another default without asking for plain http beside TLS.
    #[serde(deserialize_with = "addresses::listen")]
    pub default_listen: SocketAddr,

    /// Address and port of a separate plain http listener for `/api/health`, `/livez` and `/metrics`. No default. Port 0
    /// picks a free one. It keeps answering when the other listeners are flooded. Health and `/livez` stay on those too;
    /// for metrics see [`Config::metrics`]. Danger: these three are open to everybody who reaches the address. Example: `"127.0.0.1:7081"`.
    pub admin_listen: Option<SocketAddr>,

    /// Turns on the admin page and its API at `/admin/` of [`Config::admin_listen`]. At least 32 bytes, and not an access
    /// key. No default. Danger: whoever has it sees user and group names and can close connections, and it travels over
    /// plain http. Example: `"{file:/etc/oncewire/admin-key}"`.
    pub admin_key: Option<Secret>,

    /// PEM file with the TLS certificate, followed by its intermediate certificates. It turns TLS on. No default. The
    /// file is read again when it changes, and so is [`Config::tls_key`].
    pub tls_cert: Option<PathBuf>,

    /// File with the certificate's private key in PEM, not encrypted. No default. Danger: whoever can read it can pass
    /// for this gateway.
    pub tls_key: Option<PathBuf>,

    /// Whether TLS is on with a certificate that the gateway makes for itself: for `localhost`, the loopback addresses and
    /// the hosts of [`Config::public_urls`]. Default `false`. It is good for a year, and kept in [`Config::data_dir`] with
    /// its key (`self-signed.pem`) and for clients to trust (`self-signed-certificate.pem`); a start within its last month,
    /// or with other names, makes another. With the memory store each start does. Danger: clients that don't check
    /// certificates talk to anybody.
    pub tls_self_signed: bool,

    /// Address and port for https. Default `127.0.0.1:8443`; port 0 picks a free one. Of no effect unless TLS is on.
    #[serde(deserialize_with = "addresses::listen")]
    pub tls_listen: SocketAddr,

    /// Whether https asks for a client certificate: `off`, `optional` or `required`. Default `off`. The `connect` handler
    /// gets the certificate. It does not replace the access token. Cost: TLS sessions are not resumed.
    pub tls_client_certificates: ClientCertificates,

    /// A PEM file with the authorities of client certificates, read again when it changes. No default; `required` needs it.
    /// Danger: without it any certificate is accepted, and the `connect` handler must check it. Example: `"clients-ca.pem"`.
    pub tls_client_ca: Option<PathBuf>,

    /// Whether tokens that are signed with an access key are accepted. Default `true`. `false` needs [`Config::oidc`].
    pub local_auth: bool,

    /// The access key, at least 32 bytes; no default, and nothing is served without one. Whoever has it may do
    /// everything. Keep it in a file of its own: a command line is visible to every local user.
    pub access_key: Option<Secret>,

    /// The other access key while keys are being rotated: it verifies tokens, and signs none. No default.
    pub secondary_access_key: Option<Secret>,

    /// The base URLs (`http` or `https`) under which clients reach this gateway, each perhaps with a path prefix,
    /// which is then honoured in routing, in token audiences and in the printed connection string. Default none: a
    /// token is then good for the host that its client dialled. When set, a token is good for one of these alone, whatever
    /// was dialled, and tokens made by the gateway are for the first of them. Behind a proxy that rewrites the `Host` header
    /// the public URL must be set, or every token is refused.
    #[serde(deserialize_with = "addresses::public_urls")]
    pub public_urls: Vec<Url>,

    /// The origins whose pages may use the gateway from a browser, such as `https://app.example.com`; `*` stands for all,
    /// `https://*.example.com` for all hosts below that one, `null` for pages that have none, such as files. Other schemes
    /// are those of applications with a browser inside, such as `capacitor://localhost`.
    /// Default none: then a page of any origin may connect with an access token, one without a token only if it is of
    /// the gateway's own origin, and no page of another origin reads an answer of an HTTP operation. When set, it binds
    /// all pages, those of the gateway's own origin too: the others are answered 403. Clients that are no browsers don't
    /// name an origin and are not affected. Danger: with `*` and an anonymous hub, any page that somebody visits can
    /// connect to the hub from inside their network.
    pub allowed_origins: Vec<AllowedOrigin>,

    /// What to log: a level, or a list such as `info,oncewire::edge=debug`. Default `info`.
    pub log: String,

    /// Where logs are kept: `disk`, `memory`, or `nats` for a cluster of gateways. Default `disk`. Danger: with `memory` no
    /// session and no message survives a restart.
    pub store: Store,

    /// Where the disk store keeps its files; made if it is not there. Default `data`, in the directory where the
    /// gateway is started. One process uses it at a time. Of no effect with the other stores. Danger: it holds the
    /// messages and the secret that reconnection tokens are made with; after a backup of it has been restored that
    /// `oncewire log backup` has not made, `oncewire log new-epoch` is necessary.
    pub data_dir: PathBuf,

    /// What an acknowledgement waits for: `sync` (the disk), `os` (the operating system) or `memory` (nothing). Default
    /// `sync` with the disk store, `memory` with the memory store, where the other two have no effect. May stand under
    /// `[hubs."name"]`. Danger: with `os` sessions end and acknowledged messages are lost when the machine loses power,
    /// with `memory` also when the process dies. Cost of `sync`: an acknowledgement takes as long as the disk's sync.
    /// The nats store refuses this key.
    pub durability: Option<Durability>,

    /// This gateway's name in its cluster: 1 to 128 letters, digits, `-`, `_` and `.`. Default the host's name. Each gateway
    /// needs its own. Keep it over restarts: then a gateway takes its predecessor's place at once. Example: `"gateway-1"`.
    pub node_name: Option<String>,

    /// The NATS servers, such as `nats://n1:4222` or `tls://n1:4222`. No default. The nats store needs at least one, and the
    /// other stores refuse the key. Danger: a gateway uses no server that is not named here.
    pub nats_urls: Vec<String>,

    /// A credentials file to log in to NATS with. No default. Danger: whoever can log in can read and change every hub.
    /// Example: `"/etc/oncewire/nats.creds"`.
    pub nats_credentials: Option<PathBuf>,

    /// The user to log in to NATS as, in place of [`Config::nats_credentials`]. No default. Example: `"oncewire"`.
    pub nats_user: Option<String>,

    /// The password of [`Config::nats_user`]. No default.
    pub nats_password: Option<Secret>,

    /// File with the certificate of the authority that signed those of the NATS servers, in PEM. Default: the system's.
    pub nats_tls_ca: Option<PathBuf>,

    /// How many NATS servers keep each new stream: 3 or 5, or 1 with [`Config::allow_single_replica`]. Default 3. The cluster
    /// works while more than half of them do.
    pub nats_replicas: u8,

    /// Whether streams with one replica are accepted. Default `false`. Danger: the loss of that server's disk loses every
    /// session and message.
    pub allow_single_replica: bool,

    /// What the cluster's subjects and streams begin with: 1 to 32 of `a` to `z` and `0` to `9`. Default `ow`. Gateways with
    /// different prefixes are different clusters.
    pub nats_prefix: String,

    /// The monitoring ports of the NATS servers, such as `http://n1:8222`. A start checks there that they run with
    /// `sync_interval: always`, and a running gateway watches their free storage. Default none. A gateway
    /// needs one for each of [`Config::nats_urls`], unless [`Config::allow_unchecked_sync`] is set.
    pub nats_monitor_urls: Vec<String>,

    /// Lets a gateway start without [`Config::nats_monitor_urls`]. Default `false`. Danger: NATS servers
    /// without `sync_interval: always` lose acknowledged messages when the power fails, and servers that
    /// reach their `max_file_store` stall until it is raised.
    pub allow_unchecked_sync: bool,

    /// How large a hub's stream in NATS may grow, in bytes. Default 8 GiB, 1 MiB to 1 TiB. At the bound publishes are refused
    /// until a checkpoint has freed room. Cost: each hub may take this much of each replica's disk.
    pub hub_log_bytes_max: u64,

    /// After how many seconds without NATS a gateway closes its sockets, so that their clients try another one. Default 20
    /// less than the shortest [`Config::session_retention_seconds`]; 12 to 604,800. Danger: a client that leaves later than the
    /// retention finds its session gone. Example: `40`.
    pub isolation_close_seconds: Option<u64>,

    /// What reconnection and continuation tokens are made with, at least 32 bytes. Default: a random secret that the store
    /// keeps. Danger: a gateway with another secret refuses the recovery of every session, so all gateways need the same.
    pub reconnection_secret: Option<Secret>,

    /// Over how many seconds a gateway that stops closes its sockets. Meanwhile it answers health and upgrades with 503, and
    /// serves the REST API. Default 20 with the nats store, else 0; 0 to 3,600. Danger: the supervisor must wait longer than
    /// this before it kills the process.
    pub drain_seconds: Option<u64>,

    /// How long a gateway that stops only fails its health check, and serves as usual, before [`Config::drain_seconds`] begin.
    /// In seconds. Default 0; 0 to 300. Set it to the time that your balancer needs to notice, so that nobody is refused.
    pub drain_delay_seconds: u64,

    /// How long a session without a socket waits for its client, in seconds. Default 60, 1 to 604,800; below 30,
    /// the time for which official clients try to resume, it warns. May stand under `[hubs."name"]`. Cost: the
    /// session and its outbox stay in memory, also for a client that went away for good.
    pub session_retention_seconds: u64,

    /// How many unacknowledged messages a session may hold. Default 30,000, 1 to 1,000,000. May stand under
    /// `[hubs."name"]`. After a restart it may hold twice as many until its client has caught up. Cost: 16 bytes of
    /// memory each, and the message itself once for all sessions. Danger: one more ends the session with close code 1008.
    /// Official clients acknowledge only once a second, the Java client every 5 s.
    pub outbox_messages_max: usize,

    /// How many bytes of such messages a session may hold. Default 32 MiB, 1 to 1 GiB. May stand under
    /// `[hubs."name"]`. Danger: below the size of one message that message ends every session that it is sent to.
    pub outbox_bytes_max: usize,

    /// How many of a session's executed ack ids are remembered, so that a repeated request is not executed again.
    /// Default 10,000, from [`Config::pending_requests_max`] to 1,000,000; below 1,000, what Web PubSub keeps, it
    /// warns. May stand under `[hubs."name"]`. Cost: up to some 50 bytes of memory each. Danger: a client with more
    /// requests under way than this can have one executed twice.
    pub ack_window_ids: usize,

    /// How often a WebSocket ping is sent, in seconds. Default 20, 1 to 120. May stand under `[hubs."name"]`. Cost:
    /// one small write per socket each time. Danger: proxies cut idle connections, often after 60 seconds, and a
    /// longer interval notices a dead client later.
    pub websocket_ping_seconds: u64,

    /// The largest message from a client, in bytes, after reassembly. Default 1 MiB, 1 byte to 64 MiB. A larger one
    /// closes the socket with code 1009 and ends the session. Cost: a socket may hold this much while reading.
    pub websocket_message_bytes_max: usize,

    /// The first size of a socket's read buffer, in bytes. Default 512, 64 bytes to 1 MiB. It grows for larger
    /// messages. Cost: this much memory for each idle socket; a smaller one costs busy sockets more copying.
    pub websocket_read_buffer_bytes: usize,

    /// How many connections per listener may be waiting to finish their request head or upgrade. Default 4,096, 1 to
    /// 1,000,000. Refused resumes count until they close. At the limit, the address with the most connections
    /// that wait for their client loses its oldest. If all are waiting for the gateway, the new one waits.
    /// Cost: a read buffer of up to 64 KiB each. Danger: if it is too low, slow clients are dropped in the
    /// rush after a restart.
    pub handshakes_pending_max: usize,

    /// How many HTTP connections each listener may have, including idle ones. WebSockets don't count. Default 2,048, 1 to
    /// 1,000,000. At the limit, the address with the most idle ones loses its oldest. If all are busy, the
    /// new one gets 503 with `Retry-After`. Cost: a read buffer of up to 64 KiB each, and 128 KiB of kernel
    /// memory for each client that does not read its answer.
    pub http_connections_max: usize,

    /// How long a connection is kept for another HTTP request, in seconds. Default 75, 1 to 3,600. Danger: below the time
    /// for which a proxy in front keeps its connections, it finds them closed now and then and answers 502.
    pub http_keep_alive_seconds: u64,

    /// How long an HTTP client may read nothing of its answer before its connection is closed, in seconds. Default 30, 1
    /// to 300. It does not apply to WebSockets.
    pub http_write_timeout_seconds: u64,

    /// How many connections there may be from one address at once, sockets included; of IPv6 from one network of 64 bits.
    /// No default: no bound. 1 to 10,000,000. A further one is closed at once. Danger: behind a proxy that is not among
    /// [`Config::trusted_proxies`] all clients have one address, and so have those behind one router. Example: `1000`.
    pub connections_per_address_max: Option<usize>,

    /// Addresses and networks, such as `10.0.0.0/8`, of proxies in front of this gateway. They may name their clients
    /// ([`Config::client_address_from`]), and [`Config::connections_per_address_max`] does not limit them. Default none.
    pub trusted_proxies: Vec<AddressRange>,

    /// How [`Config::trusted_proxies`] pass on a client's address, for limits and logs: `x-forwarded-for`, `forwarded` or
    /// `proxy-protocol`. Default `connection`: they don't. Danger: if the proxy
    /// does not write the chosen header, clients can claim any address.
    pub client_address_from: ClientAddressFrom,

    /// How long a client may take to send its request head, in seconds. Default 10, 1 to 300.
    pub header_read_timeout_seconds: u64,

    /// How long an upgrade may take from its request head to its 101, in seconds. Default 30, 1 to 300. Danger:
    /// official clients give up after 30 seconds.
    pub handshake_timeout_seconds: u64,

    /// How long any other HTTP request may take, in seconds. Default 30, 1 to 300; after that it is answered 503.
    pub request_timeout_seconds: u64,

    /// The largest HTTP request body, in bytes. Default 1 MiB, 0 to 64 MiB; a larger one is answered 413.
    pub http_body_bytes_max: usize,

    /// How many client sockets there may be at once. No default: the limit on open files is then the only
    /// one. 1 to 10,000,000. At the limit, a client replaces a socket of the user or address that has the
    /// most. If its own has the most, it is answered 503, unless it recovers a session. Example: `50000`.
    pub connections_max: Option<usize>,

    /// How many sessions there may be at once, those without a socket included. No default. 1 to 100,000,000. Further ones
    /// are answered 503; a session that exists is always recovered. Cost: some 5 KB of memory for each idle session,
    /// more with groups and with ack ids that are remembered. Example: `100000`.
    pub sessions_max: Option<usize>,

    /// How many sessions each user may have in a hub, those without a socket included. No default. 1 to
    /// 1,000,000. At the limit, a new session ends the user's oldest one without a socket. If all have a
    /// socket, it is answered 503. Example: `20`.
    pub sessions_per_user_max: Option<usize>,

    /// How many hubs there may be, those without sessions that are still kept included. No default: a session in a new hub
    /// brings it into being. 1 to 1,000,000. At the bound such a session is answered 503, and hubs that exist
    /// go on. One user or address can create eight ninths of them. The number of open hubs is also limited by
    /// the limit on open files and, without this key, by memory. Danger without it: a client that can name
    /// hubs can slowly fill the disk with empty ones. Cost: an open hub takes about 0.3 MiB and up to six
    /// descriptors, and 0.45 MiB and two threads while it is written to, beside what is in it, which
    /// [`Config::message_memory_bytes_max`] does not count. With the nats store it counts the hubs of the
    /// whole cluster, each of which is a stream, and the default is 256. Example: `100`.
    pub hubs_max: Option<usize>,

    /// How many bytes of memory all sessions together may fill, 1 MiB to 1 TiB. The default is a quarter of
    /// the cgroup's memory limit or of the physical memory, whichever is less; 512 MiB on systems other than
    /// Linux. It counts messages (a shared one once per shard), outbox entries, waiting requests, partial
    /// messages, and the sessions' state: groups, permissions and executed ack ids. That state may exceed the
    /// limit by a quarter. Cost: on top of it, events on their way to handlers may take an eighth (at least 4
    /// MiB), their answers a quarter (at least 64 MiB), and undelivered `disconnected` events a quarter (at
    /// least 4 MiB). Danger: at the limit, the user, address or hub that holds the most is refused and its
    /// sessions are ended. Example: `536870912`.
    pub message_memory_bytes_max: u64,

    /// How many requests of one socket may wait for the log; then no more is read from it. Default 1,024,
    /// 1 to 10,000. Cost: the requests are held in memory.
    pub pending_requests_max: usize,

    /// How many bytes of such requests may wait; then no more is read from the socket. Default 4 MiB, 1 byte to 1 GiB.
    pub pending_request_bytes_max: usize,

    /// How many bytes of replies may wait for one socket to take them; then no more is read from it. Default 64 KiB,
    /// 1 byte to 64 MiB.
    pub pending_reply_bytes_max: usize,

    /// How many groups a session may be in. Default 10,000, 1 to 1,000,000; joining another is refused, and so is one with
    /// which their names would take more than 1 MiB. The application may put a session into twice as many. Cost: memory for
    /// each membership, and all of them are part of the session's checkpoint.
    pub groups_per_session_max: usize,

    /// Which REST requests are executed only once when they are retried with the same `x-ms-client-request-id`: `sends`,
    /// `strict` (sends, and a different send with a used id gets 409), `all`, or `off` (none, as in Azure). A retry gets
    /// the first answer. Default `sends`; `on` means the same. May stand under `[hubs."name"]`. It does not apply to
    /// requests with `Repeatability-Request-ID`. Danger: with `all`, requests must not share an id. In "add to a group,
    /// remove, add" the second add would be skipped.
    pub idempotency: Idempotency,

    /// How long requests with an id are remembered, in seconds, and how old the `Repeatability-First-Sent` of a request may
    /// be. Default 300, 60 to 604,800. May stand under `[hubs."name"]`. Cost: up to some 150 bytes of memory in each shard
    /// for each request of that time, and for each with `Repeatability-Request-ID` of that time and five minutes more.
    pub idempotency_window_seconds: u64,

    /// How many requests are remembered by their `x-ms-client-request-id`, and how many by their `Repeatability-Request-ID`;
    /// then the oldest is forgotten. Default 100,000, 1 to 1,000,000. May stand under `[hubs."name"]`. Cost: 40 bytes of
    /// each checkpoint for each. Danger: an application that makes more requests than this before it sends one again can
    /// have that executed twice; one with `Repeatability-Request-ID` is answered 412 instead.
    pub idempotency_requests_max: usize,

    /// Into how many shards each hub's sessions are divided; each shard is served by one core at a time. Default 1,
    /// 1 to 64. Cost: every shard folds the whole log of its hub. On two cores more than one gains nothing.
    pub hub_shards: u16,

    /// Whether the demo is served: a page at `/`, and operations for it under `/demo/`. Default `false`; the command `dev`
    /// turns it on. Danger: everybody who reaches it gets access tokens for the hub `demo`, and can disturb that hub's
    /// sockets. It answers only under loopback and the hosts of [`Config::public_urls`].
    pub demo: bool,

    /// Whether the listeners for clients serve `GET /metrics`, in the OpenMetrics text format. Default `false`. With
    /// [`Config::admin_listen`], metrics are served only there, whatever this says. Cost: some lines per hub, built at
    /// most once a second. Danger: everybody who reaches the gateway can read them, including the names of hubs. A proxy
    /// in front can restrict that path.
    pub metrics: bool,

    /// The collector that traces go to, by OTLP over HTTP. A URL without a path gets `/v1/traces`. No default: traces are
    /// off. Example: `"http://127.0.0.1:4318"`.
    pub traces_url: Option<Url>,

    /// One in so many publishes, REST requests and handler calls is traced; 0 is none. Default 1000. A REST request with a
    /// `traceparent` header decides for itself. Give all gateways of a cluster the same value.
    pub traces_sample_one_in: u64,

    /// The `Authorization` header for the collector. No default. Example: `"{env:TRACES_AUTHORIZATION}"`.
    pub traces_authorization: Option<Secret>,

    /// A PEM file with the authorities for an https collector, in place of the system's. No default. Example:
    /// `"/etc/oncewire/collector-ca.pem"`.
    pub traces_tls_ca: Option<PathBuf>,

    /// Whether the gateway counts as healthy although hubs could not be started because what is stored of them is damaged.
    /// Default `false`: then the health operation answers 503 as long as there are such hubs. In either case the other
    /// hubs are served, a damaged one is answered 503 and stays as it is on the disk, and its name stands in the log, in
    /// the body of the health operation and in the metrics. Danger: with `true` nobody may notice that sessions and
    /// messages are missing.
    pub start_with_damaged_hubs: bool,

    /// True if the access key is publicly known, as with the `dev` command. Not a key of the TOML file.
    ///
    /// Requests must then be addressed to a loopback host or a host in [`Config::public_urls`], and browser
    /// requests must come from such a host or from [`Config::allowed_origins`]. Otherwise any web page that
    /// the user visits could read and publish messages.
    #[serde(skip)]
    pub is_key_public: bool,

    /// The OpenID Connect providers whose tokens are accepted: up to 16 `[[oidc]]` sections. Default none.
    pub oidc: Vec<Oidc>,

    /// How fast clients may send: `[rates]` in the file. Default: no limits. Requests above a rate wait, in order. Danger: a
    /// client that gets too far ahead loses its session with close code 1008.
    pub rates: Rates,

    /// Settings of single hubs, by the hub's name in lower case: `[hubs."name"]` in the file.
    pub hubs: BTreeMap<String, HubOverrides>,
}

/// The protocol that a listener serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// Plain HTTP.
    Http,
    /// HTTP over TLS.
    Https,
}

impl fmt::Display for Scheme {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Http => "http",
            Self::Https => "https",
        })
    }
}

/// The storage backend for hub logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Store {
    /// In the process: nothing survives it.
    Memory,
    /// On the local disk.
    Disk,
    /// In NATS JetStream, shared with other gateways.
    Nats,
}

/// The point at which a record counts as written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// It is on the disk: it survives a loss of power.
    Sync,
    /// The operating system has it: it survives the end of the process. After a loss of power the hub starts empty.
    Os,
    /// The process has it: it survives nothing, and what the disk has of the hub from before is removed.
    Memory,
}

/// The kinds of REST request that are deduplicated by their `x-ms-client-request-id`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Idempotency {
    /// Requests that send a message.
    #[serde(alias = "on")]
    Sends,
    /// All requests that change state.
    All,
    /// Like `Sends`, but a different send that reuses an id is refused.
    Strict,
    /// No deduplication by this header.
    Off,
}

impl Default for Config {
    fn default() -> Self {
        const MIB: usize = 1024 * 1024;
        Self {
            listen: None,
            default_listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 7080)),
            admin_listen: None,
            admin_key: None,
            tls_cert: None,
            tls_key: None,
            tls_self_signed: false,
            tls_listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 8443)),
            tls_client_certificates: ClientCertificates::Off,
            tls_client_ca: None,
            local_auth: true,
            oidc: Vec::new(),
            access_key: None,
            secondary_access_key: None,
            public_urls: Vec::new(),
            allowed_origins: Vec::new(),
            log: "info".to_owned(),
            store: Store::Disk,
            data_dir: PathBuf::from("data"),
            durability: None,
            node_name: None,
            nats_urls: Vec::new(),
            nats_credentials: None,
            nats_user: None,
            nats_password: None,
            nats_tls_ca: None,
            nats_replicas: 3,
            allow_single_replica: false,
            nats_prefix: "ow".to_owned(),
            nats_monitor_urls: Vec::new(),
            allow_unchecked_sync: false,
            hub_log_bytes_max: 8 * 1024 * MIB as u64,
            reconnection_secret: None,
            drain_seconds: None,
            drain_delay_seconds: 0,
            isolation_close_seconds: None,
            session_retention_seconds: 60,
            outbox_messages_max: 30_000,
            outbox_bytes_max: 32 * MIB,
            ack_window_ids: 10_000,
            websocket_ping_seconds: 20,
            websocket_message_bytes_max: MIB,
            websocket_read_buffer_bytes: 512,
            handshakes_pending_max: 4096,
            http_connections_max: 2048,
            http_keep_alive_seconds: 75,
            http_write_timeout_seconds: 30,
            connections_per_address_max: None,
            trusted_proxies: Vec::new(),
            client_address_from: ClientAddressFrom::default(),
            header_read_timeout_seconds: 10,
            handshake_timeout_seconds: 30,
            request_timeout_seconds: 30,
            http_body_bytes_max: MIB,
            connections_max: None,
            sessions_max: None,
            sessions_per_user_max: None,
            hubs_max: None,
            message_memory_bytes_max: memory::default_budget_bytes(),
            pending_requests_max: 1024,
            pending_request_bytes_max: 4 * MIB,
            pending_reply_bytes_max: 64 * 1024,
            groups_per_session_max: 10_000,
            idempotency: Idempotency::Sends,
            idempotency_window_seconds: 300,
            idempotency_requests_max: 100_000,
            hub_shards: 1,
            demo: false,
            metrics: false,
            traces_url: None,
            traces_sample_one_in: 1000,
            traces_authorization: None,
            traces_tls_ca: None,
            start_with_damaged_hubs: false,
            is_key_public: false,
            rates: Rates::default(),
            hubs: BTreeMap::new(),
        }
    }
}

impl Config {
    /// Returns true if `address` is in [`Config::trusted_proxies`].
    pub fn is_trusted_proxy(&self, address: IpAddr) -> bool {
        self.trusted_proxies.iter().any(|range| range.contains(address))
    }

    /// Returns the general settings with the hub's overrides applied. `name` is case-insensitive.
    pub fn hub(&self, name: &str) -> HubSettings {
        let hub_overrides = self.hubs.get(&name.to_ascii_lowercase());
        HubSettings::resolve(self, hub_overrides)
    }

    /// Returns warnings about settings that are valid but deserve the operator's attention.
    pub fn warnings(&self) -> Vec<ConfigWarning> {
        load::warnings(self)
    }
}

#[cfg(test)]
mod tests;
