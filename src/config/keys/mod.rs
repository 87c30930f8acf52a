//! The declarations of all configuration keys.
//!
//! A key at the top level of the file is called general. Some general keys can be overridden for one hub,
//! in its `[hubs."name"]` section. A key that is a hub rule is stored in each hub's log, so that all
//! gateways apply the same value. If a change of a hub rule would delete data, the operator must confirm it
//! with `oncewire rules apply`.
//!
//! # Declaring a key
//!
//! ```text
//! /// The doc comment, which becomes the user's reference.
//! name: Type = default, range: 1..=100, example: 50, reloadable: true;
//! ```
//!
//! The parts after the default are optional, but must be in this order.
//!
//! - `range` is checked when the configuration is loaded.
//! - `example` is for a key without a fixed default. The JSON Schema and the sample configuration file show
//!   the example in place of a default.
//! - `reloadable` lets the key change without a restart. Code must then read it from `ActiveConfig`.
//!
//! A key in the `overridable` block can be set both at the top level and under `[hubs."name"]`. Its
//! declaration can't have an `example`. Read its value with [`Config::hub`]. If the core needs the
//! value, pass it on in `engine::hub_config`, or in [`Config::rules`] if the key is a hub rule.
//!
//! The doc comment gives the unit, and any cost or danger. It does not repeat the default, the range or an
//! enum's values, which the generated reference adds. A top-level key also needs a place in `tasks`. After a
//! change, run `cargo build && node docs/reference/generate.mjs`.

mod choices;
mod event_handlers;
mod gateway_sets;
mod history;
mod macros;
mod memory;
mod oidc;
mod presence;
mod rules;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use url::Url;

use super::limits::Limits;
use super::secrets::Secret;
use super::values::{AddressRange, AllowedOrigin, address};
pub use choices::{
    ClientAddressFrom, ClientCertificates, Durability, EventFailure, Idempotency, Store,
};
pub use event_handlers::{
    BadUserEventPattern, EventHandler, PresenceEvent, SystemEvent, UserEventPattern,
};
pub use gateway_sets::{GatewaySet, GatewaySetError};
pub use history::{History, LOG_RETENTION_DIVISOR};
pub(super) use macros::Table;
use macros::{config_tables, record_key_order, table};
pub use memory::machine_memory_bytes;
pub use oidc::{KeySource, Oidc, TokenUse};
pub use presence::Presence;
pub use rules::{
    DEMO_GUARD_HUBS, DEMO_HUB, DEMO_HUBS, DEMO_SMALL_HUB, RETRY_GUARD_FLAG_SECONDS,
    describe_rule_changes,
};
pub(super) use tasks::TASKS;

const MIB: u64 = 1024 * 1024;
const GIB: u64 = 1024 * MIB;
const WEEK_SECONDS: u64 = 7 * 24 * 3600;

config_tables! {
    /// The configuration of an Oncewire gateway.
    #[schemars(extend("x-tasks" = TASKS))]
    pub struct Config {
        /// Address and port for plain HTTP. The address may be a name such as `localhost`, and port 0 picks a
        /// free port. Without TLS, the default is `127.0.0.1:7080`, or `0.0.0.0:7080` in the container image.
        /// With TLS, plain HTTP is off unless you set this key.
        ///
        /// Danger: if others can reach this address, access tokens travel unencrypted, unless a proxy in front
        /// of the gateway handles TLS.
        #[serde(deserialize_with = "address::deserialize_optional_listen")]
        listen: Option<SocketAddr> = None, example: "127.0.0.1:7080";

        /// Address and port of a separate plain HTTP listener for `/api/health`, `/livez` and `/metrics`. This
        /// admin listener keeps responding when the listeners for clients are overloaded. Port 0 picks a free
        /// port. By default, there is no admin listener.
        ///
        /// If you set this key, the listeners for clients still serve `/api/health` and `/livez`, but not the
        /// metrics. Their health check then shows no names of hubs, job queues (subscriptions) or groups.
        ///
        /// Danger: anyone who can reach the admin listener can read `/api/health`, `/livez` and `/metrics`. The
        /// responses reveal the names of hubs, job queues and groups.
        admin_listen: Option<SocketAddr> = None, example: "127.0.0.1:7081";

        /// The key that protects the admin dashboard and its API, which are at `/admin/` on `admin_listen`. If
        /// you set no admin key, the dashboard and its API are off. The admin key must have at least 32 bytes,
        /// and must differ from the access keys.
        ///
        /// Danger: anyone who has the admin key can see the names of users and groups, and the messages in job
        /// queues (subscriptions). They can also close connections, change and purge job queues, and confirm
        /// changes of hub rules. The admin key travels over plain HTTP.
        admin_key: Option<Secret> = None, example: "{file:/etc/oncewire/admin-key}", reloadable: true;

        /// PEM file with the TLS certificate, followed by its intermediate certificates. Setting this key turns
        /// HTTPS on. The gateway reloads this file and the file in `tls_key` when their contents change.
        tls_cert: Option<PathBuf> = None, example: "/etc/oncewire/tls-cert.pem";

        /// PEM file with the unencrypted private key of the TLS certificate.
        ///
        /// Danger: anyone who can read this file can impersonate the gateway.
        tls_key: Option<PathBuf> = None, example: "/etc/oncewire/tls-key.pem";

        /// Turns HTTPS on with a self-signed certificate that the gateway creates. The certificate is valid for
        /// a year, and covers `localhost`, the loopback addresses and the hosts of `public_urls`.
        ///
        /// The gateway stores two files in `data_dir`. `self-signed.pem` contains the certificate and its
        /// private key. `self-signed-certificate.pem` contains only the certificate, and is the file that your
        /// clients should trust.
        ///
        /// At startup, the gateway replaces the certificate if it expires within a month, or if the host names
        /// have changed. With `store = "memory"`, the gateway creates a new certificate each time it starts.
        ///
        /// Danger: if a client skips the certificate check, an attacker can intercept that client's connection.
        tls_self_signed: bool = false;

        /// Address and port for HTTPS. Port 0 picks a free port. The gateway ignores this key unless TLS is on.
        #[serde(deserialize_with = "address::deserialize_listen")]
        tls_listen: SocketAddr = (Ipv4Addr::LOCALHOST, 8443).into();

        /// Whether the gateway asks HTTPS clients for a certificate (mutual TLS). The gateway passes the
        /// client's certificate to your event handler (webhook) for `connect`. A certificate does not replace
        /// the access token.
        ///
        /// Cost: unless this key is `off`, clients can't resume TLS sessions, so each connection needs a full
        /// handshake.
        tls_client_certificates: ClientCertificates = ClientCertificates::Off;

        /// PEM file with the certificate authorities that the gateway trusts for client certificates. The
        /// gateway reloads the file when its contents change. You must set this key if
        /// `tls_client_certificates` is `required`.
        ///
        /// Danger: without this key, the gateway accepts any client certificate, and your event handler for
        /// `connect` must verify the certificate.
        tls_client_ca: Option<PathBuf> = None, example: "clients-ca.pem";

        /// Whether the gateway accepts tokens that are signed with an access key. To turn this off, you must
        /// configure an identity provider in an `[[oidc]]` section.
        local_auth: bool = true;

        /// The secret key that signs and verifies access tokens. The key must have at least 32 bytes. The
        /// gateway does not start without an access key.
        ///
        /// Danger: anyone who has the access key can do everything. Keep the key in a file, and don't put it on
        /// the command line, which all users of the machine can see.
        access_key: Option<Secret> = None, example: "{file:/etc/oncewire/access-key}", reloadable: true;

        /// A second access key, which lets you rotate keys. The gateway accepts tokens that are signed with
        /// this key, but never signs tokens with it.
        secondary_access_key: Option<Secret> = None,
            example: "{file:/etc/oncewire/secondary-access-key}", reloadable: true;

        /// The `http` or `https` base URLs at which clients reach this gateway. The gateway accepts a token
        /// only if the token was issued for one of these URLs. If the list is empty, the token must have been
        /// issued for the host in the request's `Host` header. When the gateway creates a token itself, it uses
        /// the first URL.
        ///
        /// A URL may have a path prefix, as in `https://example.com/chat`. The prefix then applies to the
        /// gateway's routes, to the audience of tokens, and to the connection string that the gateway prints.
        ///
        /// Your event handlers (webhooks) must allow the host of one of these URLs, or `*`: see
        /// `abuse_protection`.
        ///
        /// Danger: if your proxy rewrites the `Host` header and you don't set this key, the gateway refuses
        /// every token.
        #[serde(deserialize_with = "address::deserialize_public_urls")]
        #[schemars(with = "Vec<String>")]
        public_urls: Vec<Url> = Vec::new();

        /// The origins of the web apps that may use the gateway (CORS). Examples are `https://app.example.com`
        /// and `capacitor://localhost`. `https://*.example.com` matches all subdomains, and `*` matches every
        /// origin. `null` matches web pages that have no origin, such as local files. A request from an origin
        /// that is not in the list gets HTTP status 403, even if that is the gateway's own origin.
        ///
        /// Clients other than browsers send no origin, so this list does not affect them. The exception is a
        /// request for Server-Sent Events without a token. To prevent DNS rebinding attacks, the gateway checks
        /// that request's `Host` header. The header must contain an IP address, `localhost`, or a host from
        /// this list or from `public_urls`.
        ///
        /// If `allowed_origins` is empty, a web app from any origin may connect with an access token. To
        /// connect without a token, a web page must come from the gateway's own origin. With an empty list, web
        /// apps from other origins also can't read the gateway's HTTP responses.
        ///
        /// Danger: if you allow `*` and a hub has `anonymous = true`, any website that a user visits can
        /// connect to that hub from inside the user's network.
        allowed_origins: Vec<AllowedOrigin> = Vec::new(), reloadable: true;

        /// How much the gateway logs. Give a level such as `debug`, or a list of filters such as
        /// `info,oncewire::edge=debug`.
        log: String = "info".into(), reloadable: true;

        /// Where the gateway stores sessions and messages.
        store: Store = Store::Disk;

        /// The directory in which the gateway stores its data. The gateway creates the directory if needed. A
        /// relative path starts at the working directory. Only one process can use the directory at a time.
        /// This key applies only with `store = "disk"`. For `oncewire dev`, the default is `.oncewire`.
        ///
        /// Danger: the data directory contains your messages, and the secret that signs reconnection tokens. If
        /// you restore the directory from a backup that `oncewire log backup` did not make, you must then run
        /// `oncewire log repair --restored`. Otherwise clients can lose new messages.
        data_dir: PathBuf = "data".into();

        /// How safely the gateway stores a message before it acknowledges the message. With the disk store, the
        /// default is `sync`. The memory store always uses `memory`. With the NATS store, setting this key is
        /// an error.
        ///
        /// Cost: with `sync`, each acknowledgement waits for a disk sync.
        ///
        /// Danger: with `os`, a power failure ends all sessions and loses acknowledged messages. With `memory`,
        /// the same happens whenever the gateway's process ends.
        #[schemars(extend("x-hub-override" = true))]
        durability: Option<Durability> = None, example: "sync";

        /// This gateway's name, which must be unique in its cluster. The name has 1 to 128 letters, digits,
        /// hyphens, underscores and dots. The default is the host name. If a gateway restarts with the same
        /// name, the new process immediately takes the old process's place in the cluster.
        node_name: Option<String> = None, example: "gateway-1";

        /// The URLs of the NATS servers, such as `nats://n1:4222` or `tls://n1:4222`. With `store = "nats"`,
        /// you must list at least one server. With any other store, setting this key is an error.
        ///
        /// Danger: the gateway never uses a server that is not listed here.
        nats_urls: Vec<String> = Vec::new();

        /// The credentials file with which the gateway logs in to NATS. The gateway reads the file again each
        /// time it reconnects.
        ///
        /// Danger: anyone who can log in to NATS can read and change every hub.
        nats_credentials: Option<PathBuf> = None, example: "/etc/oncewire/nats.creds";

        /// The user name for logging in to NATS, as an alternative to `nats_credentials`.
        nats_user: Option<String> = None, example: "oncewire";

        /// The password of `nats_user`.
        nats_password: Option<Secret> = None, example: "{file:/etc/oncewire/nats-password}";

        /// PEM file with the certificate authority of the NATS servers. By default, the gateway trusts the
        /// operating system's certificate authorities.
        nats_tls_ca: Option<PathBuf> = None, example: "/etc/oncewire/nats-tls-ca.pem";

        /// PEM file with the client certificate chain that the gateway presents to NATS. You need this key if
        /// your NATS servers are configured with `verify` or `verify_and_map`. Each time the gateway
        /// reconnects, it reads this file again, and also the files in `nats_tls_key` and `nats_tls_ca`.
        nats_tls_cert: Option<PathBuf> = None, example: "/etc/oncewire/nats-tls-cert.pem";

        /// PEM file with the private key of `nats_tls_cert`.
        nats_tls_key: Option<PathBuf> = None, example: "/etc/oncewire/nats-tls-key.pem";

        /// The number of NATS servers that store a copy of each new JetStream stream. Use 3 or 5 in production,
        /// or 1 to try things out. The cluster works as long as more than half of those servers are up.
        ///
        /// Danger: with 1, all sessions and messages are lost if that server's disk fails.
        #[schemars(extend("enum" = [1, 3, 5]))]
        nats_replicas: u8 = 3;

        /// The prefix of the cluster's NATS subjects and streams. The prefix has 1 to 32 lowercase letters and
        /// digits. Gateways with different prefixes form separate clusters, unless `gateway_sets` lists both
        /// prefixes.
        nats_prefix: String = "ow".into();

        /// The monitoring URLs of the NATS servers, such as `http://n1:8222`. At startup, the gateway uses
        /// these URLs to check that the servers run with `sync_interval: always`. Afterwards, it uses them to
        /// watch the servers' free storage. List one URL for each entry of `nats_urls`, unless you set
        /// `allow_unchecked_sync`.
        nats_monitor_urls: Vec<String> = Vec::new();

        /// Allows the gateway to start without `nats_monitor_urls`.
        ///
        /// Danger: without the monitoring URLs, the gateway can't detect two problems. NATS servers without
        /// `sync_interval: always` lose acknowledged messages in a power failure. NATS servers that reach their
        /// storage limit, `max_file_store`, stall until you raise that limit.
        allow_unchecked_sync: bool = false;

        /// Maximum size of the NATS stream that holds a hub's log, in bytes. At the limit, the gateway refuses
        /// new messages for the hub. It accepts them again when a checkpoint (a saved copy of the hub's state)
        /// has freed space in the log.
        ///
        /// Cost: each hub may use this much disk space on each NATS server that has a copy of its stream.
        hub_log_bytes_max: u64 = 8 * GIB, range: MIB..=1024 * GIB;

        /// The secret that signs reconnection tokens, with which clients resume their sessions. The secret must
        /// have at least 32 bytes. By default, the gateway generates a random secret, and keeps it in the
        /// gateway's store.
        ///
        /// The reconnection secret also signs the continuation tokens that the REST API uses for paging. If
        /// `local_auth` is off, the secret also signs the access tokens that the REST operation
        /// `:generateToken` returns.
        ///
        /// Danger: all gateways of a cluster need the same secret. A gateway with a different secret can't
        /// resume any session.
        reconnection_secret: Option<Secret> = None, example: "{file:/etc/oncewire/reconnection-secret}";

        /// Time over which the gateway gradually closes its WebSockets when it shuts down, in seconds. During
        /// this time, health checks and new WebSocket connections get HTTP status 503, but the REST API keeps
        /// working. The default is 20 with the NATS store, and 0 otherwise.
        ///
        /// Danger: your process supervisor, such as systemd or Kubernetes, must wait longer than
        /// `drain_seconds` before it kills the gateway.
        drain_seconds: Option<u64> = None, range: 0..=3600, example: 20;

        /// Time for which the gateway keeps serving as usual after you ask it to shut down, in seconds. During
        /// this time, only the health check fails. Set this key to the time that your load balancer needs to
        /// notice the failing health check, so that no client is refused. The time in `drain_seconds` starts
        /// afterwards.
        drain_delay_seconds: u64 = 0, range: 0..=300;

        /// Maximum size of a WebSocket message from a client, and of the body of an HTTP request, in bytes. If
        /// a client sends a larger message, the gateway closes the socket with code 1009 and ends the session.
        /// A larger HTTP request gets status 413.
        ///
        /// Cost: the gateway may buffer this many bytes for each connection while it reads a message.
        message_bytes_max: usize = MIB as usize, range: 1..=64 * MIB;

        /// Maximum number of HTTP connections per listener. Idle connections are included, but not WebSockets, or
        /// the connections of clients that poll over HTTP. At the limit, the gateway finds the address that has
        /// the most idle connections, and closes that address's oldest idle connection. If no connection is idle,
        /// the new connection gets status 503 with a `Retry-After` header.
        ///
        /// The gateway derives two more limits from `http_connections_max`. Each of them is twice this key's
        /// value. One limits the further connections that are still in their handshake. The other limits the
        /// events that may be in flight to each event handler (webhook).
        ///
        /// Cost: each connection has a read buffer of up to 64 KiB. Each client that does not read its response
        /// also takes 128 KiB of kernel memory.
        http_connections_max: usize = 2048, range: 1..=1_000_000;

        /// Maximum number of sockets in the gateway: WebSockets, Server-Sent Events, HTTP connections,
        /// unfinished handshakes and connections to event handlers together. On Linux, the default is one socket
        /// for each 32 KiB of the container's or machine's memory, which makes 32,768 for 1 GiB. With that
        /// default, a reader of Server-Sent Events takes the place of three sockets (96 KiB). On other systems,
        /// there is no default. A client that polls over HTTP counts as two sockets, or as six with the default.
        ///
        /// The gateway's open files count towards `sockets_max` too. If the operating system's limit on open
        /// files is lower, that limit applies instead. Whichever limit applies, the gateway reserves 5 % of
        /// it for clients that resume their sessions, and up to 512 more for HTTP requests and the health check.
        ///
        /// Danger: `message_memory_bytes_max` does not cover the memory of idle sockets. With too many of them,
        /// the operating system kills the gateway.
        sockets_max: Option<u64> = None, range: 256..=100_000_000, example: 100_000;

        /// Maximum number of `connect` calls that the gateway normally makes at once to each event handler
        /// (webhook). Further clients wait in the gateway. While the handler is overloaded, the gateway makes
        /// fewer calls. While some calls hang and others succeed, the gateway makes more calls, so that the
        /// hanging calls don't block other clients.
        ///
        /// Raise `connect_calls_max` if your handler is slow, but can work on many calls at once. With 128
        /// calls at once, a handler that needs 2 seconds for a call admits 64 clients a second.
        ///
        /// Danger: after an outage, your handler gets this many calls at once from each gateway.
        connect_calls_max: usize = 128, range: 4..=4096;

        /// Maximum number of connections from one IPv4 address or one IPv6 /64 network, including WebSockets.
        /// The gateway immediately closes any further connection from there. A client that polls over HTTP counts
        /// as up to three. By default, there is no limit.
        ///
        /// Danger: clients share one address if they are behind the same NAT router, or behind a proxy that
        /// is not in `trusted_proxies`.
        connections_per_address_max: Option<usize> = None, range: 1..=10_000_000, example: 1000;

        /// The addresses or networks of the proxies in front of this gateway, such as `10.0.0.0/8`. These
        /// proxies may report their clients' addresses to the gateway: see `client_address_from`. The limit
        /// `connections_per_address_max` does not apply to the proxies' own addresses.
        trusted_proxies: Vec<AddressRange> = Vec::new();

        /// Where the gateway finds a client's IP address when the connection comes from one of the
        /// `trusted_proxies`. The gateway uses the client's address for limits and in logs.
        ///
        /// Danger: if the proxy does not set the chosen header, clients can claim any address.
        client_address_from: ClientAddressFrom = ClientAddressFrom::Connection;

        /// Time limit for an HTTP request or a WebSocket upgrade, in seconds. A request that takes longer gets
        /// status 503. Time during which the request's body arrives at 10 kB/s or more does not count towards
        /// the limit. The gateway also closes an HTTP connection if the client reads no part of a response for
        /// this long.
        ///
        /// Danger: Azure's client SDKs give up on a WebSocket upgrade after 30 seconds, even if you set a
        /// longer limit.
        request_timeout_seconds: u64 = 30, range: 1..=300;

        /// Maximum number of sessions, including sessions whose client is offline. By default, there is no
        /// limit. At the limit, the gateway refuses new sessions with status 503, but clients can still resume
        /// existing sessions.
        ///
        /// One hub or user can't lock the others out. If one of them has clearly the most sessions when the
        /// limit is reached, the gateway refuses new sessions only for that hub or user. Other hubs and users
        /// may still open sessions, until the total is twice `sessions_max`.
        ///
        /// Cost: each session takes memory. For the figures, see `docs/benchmarks.md`.
        sessions_max: Option<usize> = None, range: 1..=100_000_000, example: 100_000;

        /// Maximum number of sessions per user in each hub, including sessions whose client is offline. By
        /// default, there is no limit. If a user at the limit opens a new session, the gateway ends that user's
        /// oldest offline session. If all of the user's sessions are connected, the gateway refuses the new
        /// session with status 503.
        sessions_per_user_max: Option<usize> = None, range: 1..=1_000_000, example: 20;

        /// Maximum number of hubs, including stored hubs that have no sessions. With the NATS store, the
        /// default is 256. With NATS, the limit covers the whole cluster, and a hub counts towards it until you
        /// delete the hub with `oncewire log remove`. With the other stores, this key is unset by default.
        ///
        /// The gateway creates a hub when the hub's first session opens, or when a REST call stores something
        /// in the hub, such as a job queue (subscription). At the limit, such requests get status 503, and the
        /// metrics count them with the reason `hubs_max`. Existing hubs keep working.
        ///
        /// A single caller can create at most eight ninths of the allowed hubs, for example 80 of 90. Each user
        /// is one caller, and so is your application when it calls the REST API. Clients without a user id are
        /// one caller if they have the same address.
        ///
        /// The operating system's limit on open files also limits how many hubs can be open (loaded) at once.
        /// If you don't set `hubs_max`, the available memory also limits the number of open hubs.
        ///
        /// Cost: an open hub uses memory and up to six file descriptors. That memory does not count towards
        /// `message_memory_bytes_max`. In NATS, each hub needs its own stream.
        ///
        /// Danger: without a limit, a client that can choose hub names can slowly fill the disk with empty
        /// hubs.
        hubs_max: Option<usize> = None, range: 1..=1_000_000, example: 100;

        /// Maximum memory for all sessions together, in bytes. On Linux, the default is a quarter of the
        /// container's (cgroup's) memory limit or of the physical memory, whichever is less. On other systems,
        /// the default is 512 MiB.
        ///
        /// The memory limit covers messages, the entries in each session's outbox (send buffer), pending
        /// requests and partly received messages. A message that goes to many sessions counts only once. The
        /// limit also covers the state of sessions: their groups, their permissions, and the ack ids of their
        /// executed requests. The state of sessions may take the total up to a quarter above the limit.
        ///
        /// Cost: the gateway needs several pools of memory in addition to `message_memory_bytes_max`. The size
        /// of most pools depends on this key. Events for event handlers (webhooks) may use an eighth of the
        /// key's value (at least 4 MiB). The handlers' responses may use a quarter (at least 64 MiB).
        /// Undelivered notifications may use a quarter (4 to 256 MiB). The state of hubs, such as message ids,
        /// may use a quarter (at least 32 MiB). History may use half. When one hub or user fills a pool, other
        /// hubs and users may exceed that pool's size, so that they are not locked out.
        ///
        /// Danger: at the limit, the gateway picks the user, address or hub that uses the most memory, refuses
        /// its requests, and ends its sessions.
        message_memory_bytes_max: u64 = memory::default_budget_bytes(),
            range: MIB..=1024 * GIB, example: 536_870_912;

        /// Serves `GET /metrics` on the listeners for clients, in the OpenMetrics text format that Prometheus
        /// reads. If you set `admin_listen`, the gateway ignores this key, and serves the metrics only on the
        /// admin listener.
        ///
        /// Cost: the metrics have a few lines for each hub. The gateway builds them at most once a second.
        ///
        /// Danger: anyone who can reach the gateway can read the metrics, including the names of hubs and job
        /// queues (subscriptions). You can restrict the path `/metrics` in your proxy.
        metrics: bool = false;

        /// The address for plain HTTP if `listen` is unset and TLS is off. Container images change it through
        /// [`DefaultArgs`](super::DefaultArgs). Not a key of the TOML file.
        #[serde(skip)]
        default_listen: SocketAddr = (Ipv4Addr::LOCALHOST, 7080).into();

        /// The fixed limits. Not a key of the TOML file.
        #[serde(skip)]
        limits: Limits = Limits::default();

        /// True if the gateway serves the demo page at `/` and its API under `/demo/`, as with the `dev`
        /// command and `serve --demo`. Not a key of the TOML file.
        ///
        /// They are served only for loopback hosts and the hosts of [`Config::public_urls`]. Anyone who can
        /// reach them gets access tokens for the demo's hubs, and can disrupt their sockets.
        #[serde(skip)]
        demo: bool = false;

        /// True if the access key is publicly known, as with the `dev` command. Not a key of the TOML file.
        ///
        /// Requests must then be addressed to a loopback host, and no proxy may have forwarded them from
        /// another machine. Browser requests must come from a loopback host or from [`Config::allowed_origins`].
        /// Otherwise any web page that the user visits could read and publish messages.
        #[serde(skip)]
        is_key_public: bool = false;

        /// True if the refused requests and unknown parameters of clients are logged, as with the `dev` command. Not a
        /// key of the TOML file.
        #[serde(skip)]
        logs_refusals: bool = false;

        /// True if every hub gets history and presence in all groups, as with the `dev` command without a
        /// file. Not a key of the TOML file.
        #[serde(skip)]
        all_hubs_have_history_and_presence: bool = false;

        /// Maximum size of the log that a hub keeps because of `log_retention_seconds`, in bytes. The default
        /// is 1 GiB, or 32 MiB if the log is in memory. Whatever you set, the gateway keeps no more than an
        /// eighth of the disk's size. With NATS, it keeps no more than an eighth of `hub_log_bytes_max`, and no
        /// more than an eighth of NATS's storage limit.
        ///
        /// This key is a hub rule: the hub stores the value with its data, so that all gateways agree on it. If
        /// you lower the value, the change waits until you confirm it with `oncewire rules apply`.
        ///
        /// Experimental: a later version may change or remove this key.
        ///
        /// Cost: a log in memory does not count against `message_memory_bytes_max`.
        #[schemars(extend("x-hub-override" = true))]
        log_retention_bytes_max: Option<u64> = None,
            range: MIB..=1024 * GIB, example: 1_073_741_824, reloadable: true;

        /// Maximum size of a hub's message history, in bytes, for all its groups together. Each message takes
        /// the size of its content plus 300 bytes. At the limit, the gateway drops the oldest messages, and
        /// logs a warning. If one publisher or group holds more than an eighth of the limit, the gateway first
        /// drops the messages of that publisher or group.
        ///
        /// The history of all hubs together shares one pool of memory, whose size is half of
        /// `message_memory_bytes_max`. The pool does not count towards that limit. While the pool is
        /// full, new messages make the largest hubs drop their oldest messages. You can't raise
        /// `history_bytes_max` beyond the pool's size.
        ///
        /// This key is a hub rule: the hub stores the value with its data, so that all gateways agree on it. If
        /// a lower value would delete messages, the change waits until you confirm it with
        /// `oncewire rules apply`.
        #[schemars(extend("x-hub-override" = true))]
        history_bytes_max: u64 = history::DEFAULT_HISTORY_BYTES, range: MIB..=512 * MIB, reloadable: true;

        /// The groups that keep their last messages (history) for clients that join later. Write one
        /// `[[history]]` section for each pattern of group names. If several sections match a group, the first
        /// one applies.
        ///
        /// To give one hub different history rules, write `[[hubs."name".history]]` sections, which replace all
        /// the general sections for that hub. To turn history off for one hub, set `history = []` in that hub's
        /// section.
        ///
        /// The history sections are hub rules: each hub stores them with its data, so that all gateways agree
        /// on them. If a change would delete messages, confirm it with `oncewire rules apply`.
        ///
        /// Cost: each hub that has a history rule uses up to `history_bytes_max` of memory.
        #[schemars(extend("x-hub-override" = true), length(max = 100))]
        history: Vec<History> = Vec::new(), reloadable: true;

        /// Your application's event handlers (webhooks). Write one `[[event_handlers]]` section for each
        /// handler. The gateway sends each event to the first handler that matches the event. When you change
        /// the handlers of a running gateway, events that are already in flight still go to the old handlers.
        ///
        /// To give one hub different handlers, write `[[hubs."name".event_handlers]]` sections, which replace
        /// all the general sections for that hub. To give a hub no handlers, set `event_handlers = []` in that
        /// hub's section. The hubs of the demo page (`oncewire dev` or `serve --demo`) don't inherit the
        /// general handlers.
        #[schemars(extend("x-hub-override" = true))]
        event_handlers: Vec<EventHandler> = Vec::new(), reloadable: true;

        /// The groups that have presence, which lets clients see who is in a group. Write one `[[presence]]`
        /// section for each pattern of group names. If several sections match a group, the first one applies.
        /// These sections are hub rules: each hub stores them with its data, so that all gateways agree on
        /// them.
        ///
        /// To give one hub different presence rules, write `[[hubs."name".presence]]` sections, which replace
        /// all the general sections for that hub. To turn presence off for one hub, set `presence = []` in that
        /// hub's section. The hubs of the demo page (`oncewire dev` or `serve --demo`) don't inherit the
        /// general sections.
        #[schemars(extend("x-hub-override" = true), length(max = 100))]
        presence: Vec<Presence> = Vec::new(), reloadable: true;

        /// Divides the hubs of one NATS cluster among several sets of gateways. Write one `[[gateway_sets]]`
        /// section for each set, and give the same list to the gateways of all sets. If a gateway gets a
        /// request for a hub of another set, it responds with status 421. The header `x-oncewire-set` of the
        /// response contains the name of that other set.
        ///
        /// Experimental: a later version may change or remove this key.
        #[schemars(length(max = 64))]
        gateway_sets: Vec<GatewaySet> = Vec::new();

        /// The OpenID Connect (OIDC) identity providers whose tokens the gateway accepts. Write one `[[oidc]]`
        /// section for each provider.
        #[schemars(length(max = 16))]
        oidc: Vec<Oidc> = Vec::new();

        /// Settings for individual hubs. Write one `[hubs."name"]` section for each hub that needs its own
        /// settings. Hub names are case-insensitive.
        // The map's keys are converted to lower case when the configuration is loaded.
        hubs: BTreeMap<String, HubOverrides> = BTreeMap::new();
    }

    overridable {
        /// How long the gateway keeps a session after its client disconnects, in seconds. A client that
        /// reconnects within this time can resume the session. Azure's client SDKs try to resume for 30
        /// seconds, so the gateway warns you about a value below 30.
        ///
        /// If a client closes its WebSocket without a close code, the gateway usually keeps the session for
        /// only 10 seconds, or less if you set a lower value. The method `stop()` of Azure's JavaScript SDK
        /// closes the socket in that way.
        ///
        /// Cost: the session and its outbox (send buffer) stay in memory for this long, even if the client
        /// never returns.
        session_retention_seconds: u64 = 60, range: 1..=WEEK_SECONDS;

        /// Disconnects a client when its access token expires, as if the token had been revoked. The gateway
        /// closes the socket with code 4001, and the session continues only if the client refreshes its token.
        /// If you change this key, the new value applies to the tokens that clients present after the change.
        ///
        /// Danger: some clients, such as Azure's SDKs, can't refresh the token of a session. Such a client
        /// loses its session each time its token expires, and misses all messages until it has opened a new
        /// session.
        end_session_on_token_expiry: bool = false, reloadable: true;

        /// Maximum number of messages in a session's outbox (send buffer). The outbox holds the messages that
        /// the client has not acknowledged yet. After the gateway restarts, the limit is doubled until the
        /// client has caught up.
        ///
        /// Cost: each message takes up to 24 bytes of memory in each outbox. In addition, all sessions share
        /// one copy of the message.
        ///
        /// Danger: if an outbox exceeds this limit, the gateway ends the session with close code 1008. Azure's
        /// client SDKs acknowledge messages only once a second, and Azure's Java SDK only every 5 seconds. So
        /// the outbox must have room for all messages that a client gets in that time.
        outbox_messages_max: usize = 30_000, range: 1..=1_000_000;

        /// Maximum total size of the messages in a session's outbox (send buffer), in bytes. The outbox holds
        /// the messages that the client has not acknowledged yet.
        ///
        /// Danger: if a single message is larger than this limit, the gateway ends every session that the
        /// message is sent to.
        outbox_bytes_max: usize = 32 * MIB as usize, range: 1..=GIB;

        /// Rate limit: the number of messages and events that a user may send per second. The limit applies
        /// separately in each hub and on each gateway. A user may also join or leave this many groups per
        /// second. A session without a user is treated as a separate user. The gateway delays requests that
        /// exceed the rate, and keeps them in order. The value 0 means no limit.
        ///
        /// Danger: if too many of a session's requests are waiting, the gateway ends the session with close
        /// code 1008. The gateway also ends a session if one request would have to wait more than 10 seconds.
        /// The 10 seconds don't apply to extended sessions, the kind that Oncewire's own clients open. Azure's
        /// SDKs can exceed the 10 seconds, because they join all their groups at once when they start a new
        /// session.
        messages_per_second: u64 = 0, range: 0..=1_000_000, reloadable: true;

        /// Rate limit: the total size of the requests that a user may send per second, in bytes. Apart from the
        /// unit, this limit works like `messages_per_second`.
        ///
        /// Danger: if a client sends one message that is much larger than 10 times this value, the rate limit
        /// would delay the client's next request by more than 10 seconds. The gateway then ends the session,
        /// unless it is an extended session, the kind that Oncewire's own clients open.
        bytes_per_second: u64 = 0, range: 0..=GIB, reloadable: true;

        /// Interval between the gateway's WebSocket pings, in seconds. The gateway closes a socket after three
        /// intervals without a sign of life from the client. If the ping is queued behind a lot of data, the
        /// gateway waits longer: as long as that data would take at 10 kB/s, but at most 7 minutes.
        ///
        /// Cost: the gateway writes one small frame to each socket in each interval.
        ///
        /// Danger: proxies close idle connections, often after 60 seconds, so keep the interval below your
        /// proxy's timeout. With a longer interval, the gateway also detects dead clients later. A dead worker
        /// then keeps getting jobs for longer, and presence reports a member as `away` later.
        websocket_ping_seconds: u64 = 20, range: 1..=120;

        /// Compresses WebSocket messages of at least 1 KiB. This applies to clients that offer the extension
        /// `permessage-deflate`, as browsers do. Those clients may then also compress the messages that they
        /// send. If you change this key, the new value applies only to new sockets.
        ///
        /// Cost: compressing a message takes CPU time, and the compressed copy takes memory. The gateway
        /// compresses each message once for all its receivers.
        ///
        /// Danger: Safari has had bugs in WebSocket compression, and we can't test with Safari.
        compression: bool = false, reloadable: true;

        /// Sends each `latest` value to Oncewire's TypeScript client as its difference from the previous value
        /// that the socket got. `oncewire dev` turns this on unless you set it. If you change this key, the new
        /// value applies only to new sockets.
        ///
        /// Cost: the gateway and the client keep each socket's previous values in memory.
        ///
        /// Danger: the size of a delta can confirm an eavesdropper's guess about the previous value.
        deltas: bool = false, reloadable: true;

        /// Which REST requests the gateway executes only once, even if your server retries them. The gateway
        /// recognizes a retry by its header `x-ms-client-request-id`, and returns the original response. The
        /// gateway recognizes retries with the header `Repeatability-Request-ID` even if this key is `off`.
        idempotency: Idempotency = Idempotency::Sends;

        /// Replaces the default protection against duplicate messages from Azure's client SDKs. After a reconnect, these
        /// SDKs may send a request again under a new ack id. By default, the gateway recognizes such a retry of a publish
        /// in JSON, by sending receipts to the SDKs. The value 0 turns that off, and leaves no protection.
        ///
        /// Any other value turns on the retry guard for all clients, without receipts. It also covers protobuf, events, and
        /// retries in any order. For this many seconds after a session resumes, the gateway does not execute a request that
        /// equals a recent one. Set 60 for Azure's synchronous Python SDK, and 10 for Azure's other SDKs. This key is a hub
        /// rule: the hub stores the value with its data, so that all gateways agree on it.
        ///
        /// Cost: up to one WebSocket ping a second for each socket that publishes.
        ///
        /// Danger: with a value above 0, the gateway can mistake a new message for a retry, and drop it. This can
        /// happen if the new message equals a message that the client sent in the last second or two before it lost its
        /// connection.
        retry_guard_seconds: Option<u32> = None, range: 0..=3600, example: 10, reloadable: true;

        /// Turns on deduplication by message id. A publisher gives a message an id in the metadata
        /// `oncewire-message-id`. The hub publishes a message with that id only once, and refuses different
        /// content with the same id.
        ///
        /// Two users can use the same message id for different messages. Each id has an owner, such as the user
        /// who published the message, and the hub compares only the ids of the same owner.
        ///
        /// This key is a hub rule: the hub stores the value with its data, so that all gateways agree on it. If
        /// you turn the key off while the hub remembers ids, the hub would forget them. So the change waits
        /// until you confirm it with `oncewire rules apply`.
        message_ids: bool = true, reloadable: true;

        /// How long a hub remembers a message id to detect duplicates, in seconds. See `message_ids`. This key
        /// is a hub rule: the hub stores the value with its data, so that all gateways agree on it. If you
        /// lower the value while the hub remembers ids, the change waits until you confirm it with
        /// `oncewire rules apply`.
        ///
        /// A hub remembers the ids of REST requests (see `idempotency`) for `message_id_window_seconds` too,
        /// but for at least 300 seconds. The gateway refuses a request whose header `Repeatability-First-Sent`
        /// is older than that, because the hub may have forgotten the request's id.
        message_id_window_seconds: u32 = 300, range: 60..=WEEK_SECONDS, reloadable: true;

        /// Maximum number of message ids that a hub remembers to detect duplicates. At the limit, the hub
        /// forgets the oldest ids of the publisher that has the most ids, and the gateway logs a warning. This
        /// key is a hub rule: the hub stores the value with its data, so that all gateways agree on it. If you
        /// lower the value while the hub remembers ids, the change waits until you confirm it with
        /// `oncewire rules apply`.
        ///
        /// A hub also remembers this many ids of REST requests (see `idempotency`), but at least 100,000 and at
        /// most 1,000,000.
        ///
        /// Cost: each id takes about 100 bytes of memory. All hubs share one pool for this memory, whose size
        /// is a quarter of `message_memory_bytes_max`, and at least 32 MiB. When the pool is full, the gateway
        /// refuses new ids from the user or hub that holds the most of the pool.
        ///
        /// Danger: if a publisher sends a message again after the hub has forgotten its id, the message is
        /// published twice.
        message_id_messages_max: u32 = 100_000, range: 1000..=10_000_000, reloadable: true;

        /// How long a hub keeps its log, so that your server can read earlier messages of any group through the
        /// REST API. The value is in seconds, and 0 turns this feature off. This key is a hub rule: the hub
        /// stores the value with its data, so that all gateways agree on it. If you lower the value, the change
        /// waits until you confirm it with `oncewire rules apply`.
        ///
        /// Experimental: a later version may change or remove this key.
        ///
        /// Cost: up to `log_retention_bytes_max` of storage for each hub.
        log_retention_seconds: u32 = 0, range: 0..=history::KEEP_SECONDS_MAX, reloadable: true;
    }

    /// The settings of one hub. If you leave a key out, the hub uses the general key of the same name, if there
    /// is one.
    pub struct HubOverrides {
        /// Allows clients to connect to this hub without an access token. Such clients have no user id, roles
        /// or groups. If a client does present a token and the token is invalid, the gateway still refuses the
        /// client.
        ///
        /// Danger: anyone who can reach the gateway can connect to this hub.
        anonymous: bool = false, reloadable: true;

        /// What happens to a session if its client sends an event, and no event handler (webhook) processes the
        /// event successfully.
        ///
        /// Danger: with `close`, while your event handler is down, every client that sends an event loses its
        /// session.
        on_event_failure: EventFailure = EventFailure::Ack;

        /// This hub's own event handlers (webhooks). Write one `[[hubs."name".event_handlers]]` section for
        /// each handler. For this hub, these sections replace the general `[[event_handlers]]` sections.
        event_handlers: Option<Vec<EventHandler>> = None, reloadable: true;

        /// The groups of this hub that have presence, which lets clients see who is in a group. Write one
        /// `[[hubs."name".presence]]` section for each pattern of group names. For this hub, these sections
        /// replace the general `[[presence]]` sections.
        #[schemars(length(max = 100))]
        presence: Option<Vec<Presence>> = None, reloadable: true;

        /// How safely the gateway stores a message of this hub before it acknowledges the message. Overrides
        /// the general `durability`.
        durability: Option<Durability> = None;

        /// Maximum size of this hub's retained log, in bytes. Overrides the general
        /// `log_retention_bytes_max`.
        ///
        /// Experimental: a later version may change or remove this key.
        log_retention_bytes_max: Option<u64> = None, range: MIB..=1024 * GIB, reloadable: true;

        /// Maximum size of this hub's history, in bytes. Overrides the general `history_bytes_max`.
        history_bytes_max: Option<u64> = None, range: MIB..=512 * MIB, reloadable: true;

        /// The groups of this hub that keep their last messages (history). Write one `[[hubs."name".history]]`
        /// section for each pattern of group names. For this hub, these sections replace the general
        /// `[[history]]` sections.
        #[schemars(length(max = 100))]
        history: Option<Vec<History>> = None, reloadable: true;
    }
}

impl Config {
    /// Returns the top-level settings with the hub's overrides applied. `name` is case-insensitive.
    pub fn hub(&self, name: &str) -> HubSettings {
        let mut settings = match self.hub_section(name) {
            Some(overrides) => HubSettings::resolve(self, overrides),
            None => HubSettings::resolve(self, &HubOverrides::default()),
        };
        if self.is_small_demo_hub(name) {
            settings.outbox_messages_max = 100;
            settings.session_retention_seconds = 3;
        }
        settings
    }

    /// Returns true if the demo is on, and `name` is [`DEMO_SMALL_HUB`] in any case.
    fn is_small_demo_hub(&self, name: &str) -> bool {
        self.demo && name.eq_ignore_ascii_case(DEMO_SMALL_HUB)
    }

    /// Returns a hub's `[hubs."name"]` section, if it has one. `name` is case-insensitive.
    fn hub_section(&self, name: &str) -> Option<&HubOverrides> {
        self.hubs.get(&name.to_ascii_lowercase())
    }

    /// Returns the names of the hubs whose settings may differ from the top-level ones: those with a section,
    /// and the demo's.
    pub fn named_hubs(&self) -> BTreeSet<&str> {
        let mut hubs: BTreeSet<&str> = self.hubs.keys().map(String::as_str).collect();
        hubs.extend(self.demo_hubs());
        hubs
    }

    /// Returns the names of the demo's hubs, or none if the demo is off.
    fn demo_hubs(&self) -> &'static [&'static str] {
        if self.demo { &DEMO_HUBS } else { &[] }
    }

    /// Returns true if the demo is on and uses this hub. Anybody gets tokens for such a hub, so it inherits
    /// neither event handlers nor presence. `name` is case-insensitive.
    fn is_demo_hub(&self, name: &str) -> bool {
        self.demo_hubs()
            .iter()
            .any(|hub| hub.eq_ignore_ascii_case(name))
    }

    /// Returns true if `address` is in [`Config::trusted_proxies`].
    pub fn is_trusted_proxy(&self, address: IpAddr) -> bool {
        self.trusted_proxies
            .iter()
            .any(|range| range.contains(address))
    }

    /// Returns the durability that a hub gets from the configured store. `hub_override` is the `durability`
    /// in the hub's own section, if any.
    pub(super) fn effective_durability(&self, hub_override: Option<Durability>) -> Durability {
        match self.store {
            Store::Memory => Durability::Memory,
            Store::Nats => Durability::Sync,
            Store::Disk => hub_override.or(self.durability).unwrap_or(Durability::Sync),
        }
    }
}

/// Returns the path of a key in a hub's section, such as `hubs."chat".durability`, for errors and warnings.
pub(super) fn hub_key(hub: &str, key: &str) -> String {
    format!("hubs.{hub:?}.{key}")
}
