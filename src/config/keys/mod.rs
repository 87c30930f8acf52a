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
//! declaration can't have an `example`. Read its value with [`Config::hub`]. If the protocol crate needs the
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
    DEMO_GUARD_HUBS, DEMO_HUB, DEMO_HUBS, RETRY_GUARD_FLAG_SECONDS, describe_rule_changes,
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
        /// free port. If unset, it is `127.0.0.1:7080` without TLS, or `0.0.0.0:7080` in the container image,
        /// and plain HTTP is off with TLS.
        ///
        /// Danger: on an address that others can reach, tokens travel unencrypted unless a proxy terminates
        /// TLS.
        #[serde(deserialize_with = "address::deserialize_optional_listen")]
        listen: Option<SocketAddr> = None, example: "127.0.0.1:7080";

        /// Address and port of a separate plain HTTP listener for `/api/health`, `/livez` and `/metrics`. It
        /// keeps responding when the other listeners are overloaded. The other listeners still serve
        /// `/api/health` and `/livez`, but not the metrics, and their health check names no hub, subscription or
        /// group. Port 0 picks a free port. Off if unset.
        ///
        /// Danger: these three paths are open to anyone who can reach the address. They name hubs,
        /// subscriptions and groups.
        admin_listen: Option<SocketAddr> = None, example: "127.0.0.1:7081";

        /// The key for the admin page and its API, at `/admin/` on `admin_listen`. They are off if it is
        /// unset. It must have at least 32 bytes and differ from the access keys.
        ///
        /// Danger: it reveals user and group names and the messages of subscriptions. It allows closing
        /// connections, changing and purging subscriptions, and confirming changes of rules. It travels over
        /// plain HTTP.
        admin_key: Option<Secret> = None, example: "{file:/etc/oncewire/admin-key}", reloadable: true;

        /// PEM file with the TLS certificate, followed by its intermediate certificates. Setting it turns TLS
        /// on. This file and `tls_key` are reloaded when their contents change.
        tls_cert: Option<PathBuf> = None, example: "/etc/oncewire/tls-cert.pem";

        /// PEM file with the certificate's unencrypted private key.
        ///
        /// Danger: anyone who can read it can impersonate this gateway.
        tls_key: Option<PathBuf> = None, example: "/etc/oncewire/tls-key.pem";

        /// Turns TLS on with a self-signed certificate for `localhost`, the loopback addresses and the hosts
        /// of `public_urls`. The certificate is valid for a year. It is stored in `data_dir`.
        /// `self-signed.pem` contains the certificate and its key, and `self-signed-certificate.pem` contains
        /// only the certificate, for clients to trust. The gateway replaces the certificate at startup if it
        /// expires within a month or the host names have changed. With the memory store, every start creates
        /// a new one.
        ///
        /// Danger: clients that skip certificate checks can be intercepted.
        tls_self_signed: bool = false;

        /// Address and port for HTTPS. Port 0 picks a free port. Ignored unless TLS is on.
        #[serde(deserialize_with = "address::deserialize_listen")]
        tls_listen: SocketAddr = (Ipv4Addr::LOCALHOST, 8443).into();

        /// The client certificate policy for HTTPS. The certificate is passed to the `connect` handler. It
        /// does not replace the access token.
        ///
        /// Cost: unless this is `off`, TLS sessions are not resumed.
        tls_client_certificates: ClientCertificates = ClientCertificates::Off;

        /// PEM file with the certificate authorities for client certificates. It is reloaded when its
        /// contents change. It must be set if `tls_client_certificates` is `required`.
        ///
        /// Danger: if it is unset, any certificate is accepted, and the `connect` handler must verify it.
        tls_client_ca: Option<PathBuf> = None, example: "clients-ca.pem";

        /// Accepts tokens that are signed with an access key. Turning it off requires an `[[oidc]]` section.
        local_auth: bool = true;

        /// The key that signs and verifies access tokens, at least 32 bytes. The gateway does not start
        /// without it.
        ///
        /// Danger: it grants every operation. Keep it in a file, because all local users can see a command
        /// line.
        access_key: Option<Secret> = None, example: "{file:/etc/oncewire/access-key}", reloadable: true;

        /// A second access key for key rotation. It verifies tokens but does not sign them.
        secondary_access_key: Option<Secret> = None,
            example: "{file:/etc/oncewire/secondary-access-key}", reloadable: true;

        /// The `http` or `https` base URLs at which clients reach this gateway. A URL may have a path prefix,
        /// which then applies to routing, token audiences and the printed connection string. A token must be
        /// for one of these URLs, and the gateway creates tokens for the first. If the list is empty, a token
        /// must be for the host in the request's `Host` header. An event handler must allow the host of
        /// one of these URLs, or `*`.
        ///
        /// Danger: behind a proxy that rewrites the `Host` header, every token is refused unless this is set.
        #[serde(deserialize_with = "address::deserialize_public_urls")]
        #[schemars(with = "Vec<String>")]
        public_urls: Vec<Url> = Vec::new();

        /// The origins whose web pages may use the gateway, such as `https://app.example.com` or
        /// `capacitor://localhost`. `https://*.example.com` matches all subdomains, `null` matches pages
        /// without an origin, such as local files, and `*` matches everything. All other origins get 403,
        /// including the gateway's own. Clients other than browsers send no origin and are not affected,
        /// but Server-Sent Events without a token need a `Host` that is an IP address, `localhost`, in this
        /// list or in `public_urls`.
        ///
        /// If the list is empty, any page may connect with an access token, only the gateway's own pages may
        /// connect without one, and pages of other origins cannot read HTTP responses.
        ///
        /// Danger: with `*` and an anonymous hub, any page that a user visits can connect to that hub from
        /// inside the user's network.
        allowed_origins: Vec<AllowedOrigin> = Vec::new(), reloadable: true;

        /// The log filter: a level, or a list such as `info,oncewire::edge=debug`.
        log: String = "info".into(), reloadable: true;

        /// The storage for sessions and messages.
        store: Store = Store::Disk;

        /// The directory of the disk store, which is created if needed. A relative path starts at the working
        /// directory. Only one process can use it at a time. The other stores ignore it. For `oncewire dev`,
        /// the default is `.oncewire`.
        ///
        /// Danger: it contains the messages and the secret for reconnection tokens. After restoring a backup
        /// that was not made by `oncewire log backup`, you must run `oncewire log repair --restored`.
        data_dir: PathBuf = "data".into();

        /// The point at which a message is acknowledged. The disk store defaults to `sync`. The memory store
        /// always uses `memory`, and the NATS store refuses this key.
        ///
        /// Cost: with `sync`, each ack waits for a disk sync.
        ///
        /// Danger: with `os`, a power failure ends all sessions and loses acknowledged messages. With
        /// `memory`, so does the end of the process.
        #[schemars(extend("x-hub-override" = true))]
        durability: Option<Durability> = None, example: "sync";

        /// This gateway's unique name in its cluster: 1 to 128 letters, digits, hyphens, underscores and
        /// dots. Defaults to the host name. If the name stays the same across a restart, the new process
        /// replaces the old one in the cluster immediately.
        node_name: Option<String> = None, example: "gateway-1";

        /// The NATS servers, such as `nats://n1:4222` or `tls://n1:4222`. The NATS store needs at least one,
        /// and the other stores refuse this key.
        ///
        /// Danger: the gateway never uses a server that is not listed here.
        nats_urls: Vec<String> = Vec::new();

        /// The credentials file for logging in to NATS. Each reconnect reads it again.
        ///
        /// Danger: anyone who can log in can read and change every hub.
        nats_credentials: Option<PathBuf> = None, example: "/etc/oncewire/nats.creds";

        /// The user name for logging in to NATS, as an alternative to `nats_credentials`.
        nats_user: Option<String> = None, example: "oncewire";

        /// The password of `nats_user`.
        nats_password: Option<Secret> = None, example: "{file:/etc/oncewire/nats-password}";

        /// PEM file with the certificate authority of the NATS servers. Defaults to the system's authorities.
        nats_tls_ca: Option<PathBuf> = None, example: "/etc/oncewire/nats-tls-ca.pem";

        /// PEM file with a client certificate chain, for NATS servers with `verify` or `verify_and_map`. Each
        /// reconnect reads it again, and also `nats_tls_key` and `nats_tls_ca`.
        nats_tls_cert: Option<PathBuf> = None, example: "/etc/oncewire/nats-tls-cert.pem";

        /// PEM file with the private key of `nats_tls_cert`.
        nats_tls_key: Option<PathBuf> = None, example: "/etc/oncewire/nats-tls-key.pem";

        /// The number of NATS servers that store each new stream: 3 or 5, or 1 for trying things out. The
        /// cluster works while more than half of them are up.
        ///
        /// Danger: with 1, all sessions and messages are lost if that server's disk fails.
        #[schemars(extend("enum" = [1, 3, 5]))]
        nats_replicas: u8 = 3;

        /// The prefix of the cluster's NATS subjects and streams: 1 to 32 lowercase letters and digits.
        /// Gateways with different prefixes form separate clusters, unless `gateway_sets` lists both.
        nats_prefix: String = "ow".into();

        /// The monitoring URLs of the NATS servers, such as `http://n1:8222`. The gateway uses them to check
        /// at startup that the servers run with `sync_interval: always`, and then to watch their free
        /// storage. List one for each entry of `nats_urls`, unless `allow_unchecked_sync` is set.
        nats_monitor_urls: Vec<String> = Vec::new();

        /// Allows the gateway to start without `nats_monitor_urls`.
        ///
        /// Danger: NATS servers without `sync_interval: always` lose acknowledged messages in a power
        /// failure, and servers that reach their `max_file_store` stall until it is raised.
        allow_unchecked_sync: bool = false;

        /// Maximum size of a hub's NATS stream, in bytes. At the limit, publishes are refused until a
        /// checkpoint frees space.
        ///
        /// Cost: each hub may use this much disk space on each replica.
        hub_log_bytes_max: u64 = 8 * GIB, range: MIB..=1024 * GIB;

        /// The secret that signs reconnection tokens and the REST API's continuation tokens (for paging), at
        /// least 32 bytes. Defaults to a random secret that is kept in the store. If `local_auth` is off, it also
        /// signs the tokens of `:generateToken`.
        ///
        /// Danger: all gateways of a cluster need the same secret. One with a different secret resumes no
        /// session.
        reconnection_secret: Option<Secret> = None, example: "{file:/etc/oncewire/reconnection-secret}";

        /// Time over which a gateway closes its sockets at shutdown, in seconds. Meanwhile, health checks and
        /// upgrades get 503, and the REST API keeps working. Defaults to 20 with the NATS store, and
        /// otherwise to 0.
        ///
        /// Danger: the process supervisor must wait longer than this before it kills the gateway.
        drain_seconds: Option<u64> = None, range: 0..=3600, example: 20;

        /// Time at the start of a shutdown, in seconds, during which the gateway fails its health check but
        /// otherwise serves as usual. `drain_seconds` starts afterwards. Set it to the time that your load
        /// balancer needs to notice, so that no client is refused.
        drain_delay_seconds: u64 = 0, range: 0..=300;

        /// Maximum size of a WebSocket message from a client, and of the body of an HTTP request, in bytes. A
        /// larger message closes the socket with code 1009 and ends the session. A larger request gets 413.
        ///
        /// Cost: each connection may buffer this much while it reads.
        message_bytes_max: usize = MIB as usize, range: 1..=64 * MIB;

        /// Maximum number of HTTP connections per listener, including idle ones but not WebSockets. At the
        /// limit, the address with the most idle connections loses its oldest. If all are busy, the new one
        /// gets 503 with `Retry-After`.
        ///
        /// In addition, twice as many connections may be in their handshake, and twice as many events may be
        /// in flight to each event handler.
        ///
        /// Cost: a read buffer of up to 64 KiB each, and 128 KiB of kernel memory for each client that does
        /// not read its response.
        http_connections_max: usize = 2048, range: 1..=1_000_000;

        /// Maximum number of connections from one IPv4 address or one IPv6 /64 network, including WebSockets.
        /// Further connections are closed immediately. Unlimited if unset.
        ///
        /// Danger: clients share one address if they are behind the same NAT router, or behind a proxy that
        /// is not in `trusted_proxies`.
        connections_per_address_max: Option<usize> = None, range: 1..=10_000_000, example: 1000;

        /// The addresses or networks of the proxies in front of this gateway, such as `10.0.0.0/8`. They may
        /// report their clients' addresses (see `client_address_from`), and are exempt from
        /// `connections_per_address_max`.
        trusted_proxies: Vec<AddressRange> = Vec::new();

        /// The source of a client's address on connections from `trusted_proxies`. The address is used for
        /// limits and in logs.
        ///
        /// Danger: if the proxy does not set the chosen header, clients can claim any address.
        client_address_from: ClientAddressFrom = ClientAddressFrom::Connection;

        /// Time limit for an HTTP request or a WebSocket upgrade, in seconds. One that takes longer gets 503.
        /// While its body arrives at 10 kB/s or more, a request does not use up this time.
        /// An HTTP connection is also closed if its client reads none of a response for this long.
        ///
        /// Danger: the official clients give up on an upgrade after 30 seconds.
        request_timeout_seconds: u64 = 30, range: 1..=300;

        /// Maximum number of sessions, including those without a socket. Unlimited if unset. At the limit,
        /// new sessions get 503, and existing ones can still be resumed. If one hub or user has clearly the
        /// most sessions, only that one is refused, and the others may exceed the limit, up to twice its value.
        ///
        /// Cost: each session takes memory; `docs/operations/sizing.md` says how much.
        sessions_max: Option<usize> = None, range: 1..=100_000_000, example: 100_000;

        /// Maximum number of sessions per user in each hub, including those without a socket. Unlimited if
        /// unset. At the limit, a new session ends the user's oldest session without a socket. If all have a
        /// socket, the new one gets 503.
        sessions_per_user_max: Option<usize> = None, range: 1..=1_000_000, example: 20;

        /// Maximum number of hubs, including stored hubs without sessions. A hub is created by its first
        /// session, or by a REST call that stores something, such as a subscription. At the limit, these get
        /// 503, which the metrics count with the reason `hubs_max`, and existing hubs keep working. One user,
        /// address or application can create at most eight ninths of the hubs. With the NATS store, the limit
        /// covers the whole cluster and defaults to 256, and a hub counts until `oncewire log remove` deletes
        /// it. Otherwise there is no default limit.
        ///
        /// The number of open hubs is also limited by the limit on open files and, if this key is unset, by
        /// memory.
        ///
        /// Cost: an open hub uses memory and up to six file descriptors.
        /// `message_memory_bytes_max` does not count this. In NATS, each hub is a stream.
        ///
        /// Danger: without a limit, a client that can choose hub names can slowly fill the disk with empty
        /// hubs.
        hubs_max: Option<usize> = None, range: 1..=1_000_000, example: 100;

        /// Maximum memory for all sessions together, in bytes. Defaults to a quarter of the cgroup's memory
        /// limit or of the physical memory, whichever is less, and to 512 MiB on systems other than Linux.
        ///
        /// It counts messages (a shared message once), outbox entries, pending requests, partial messages,
        /// and session state: groups, permissions and executed ack ids. Session state may exceed the limit by
        /// a quarter.
        ///
        /// Cost: in addition, events for handlers may use an eighth of this amount (at least 4 MiB), the
        /// handlers' responses a quarter (at least 64 MiB), undelivered notifications a quarter (4 to
        /// 256 MiB), hub state such as message ids a quarter (at least 32 MiB), and history half. When one
        /// hub or user fills such a pool, the others may exceed it.
        ///
        /// Danger: at the limit, the user, address or hub that uses the most is refused, and its sessions are
        /// ended.
        message_memory_bytes_max: u64 = memory::default_budget_bytes(),
            range: MIB..=1024 * GIB, example: 536_870_912;

        /// Serves `GET /metrics` on the client listeners, in the OpenMetrics text format. If `admin_listen`
        /// is set, this key is ignored and metrics are served only there.
        ///
        /// Cost: a few lines per hub, built at most once a second.
        ///
        /// Danger: anyone who can reach the gateway can read the metrics, including the names of hubs and
        /// subscriptions. A proxy can restrict the path.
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

        /// Maximum size of the log that a hub keeps for `log_retention_seconds`, in bytes. Defaults to 1 GiB,
        /// and to 32 MiB for a log in memory. The gateway uses at most an eighth of the disk's size, of
        /// `hub_log_bytes_max` and of NATS's storage limit. This is a hub rule: lowering it needs
        /// `oncewire rules apply`.
        ///
        /// Experimental: a later version may change or remove this key.
        ///
        /// Cost: a log in memory does not count against `message_memory_bytes_max`.
        #[schemars(extend("x-hub-override" = true))]
        log_retention_bytes_max: Option<u64> = None,
            range: MIB..=1024 * GIB, example: 1_073_741_824, reloadable: true;

        /// Maximum size of a hub's history, in bytes, for all its groups together. Defaults to 64 MiB, or to
        /// a quarter of `message_memory_bytes_max`, rounded down to a power of two, if that is less. Each
        /// message counts as its content plus 300 bytes. At the limit, the oldest messages are dropped, with a
        /// warning. A publisher or group that holds over an eighth of the limit loses its own messages first.
        /// This is a hub rule: lowering it needs `oncewire rules apply`. Set it if a cluster has gateways with
        /// less than 1 GiB of memory and different amounts of it.
        ///
        /// Cost: this much memory in each hub that has a `history` rule. The sum may be at most half of
        /// `message_memory_bytes_max`, and comes on top of it. All hubs that inherit both keys count as one in
        /// that check, and cause a warning if `hubs_max` allows more of them than fit.
        #[schemars(extend("x-hub-override" = true))]
        history_bytes_max: Option<u64> = None, range: MIB..=512 * MIB, example: 67_108_864, reloadable: true;

        /// The groups that keep their last messages for clients that join later, one `[[history]]` section
        /// for each pattern. The first section that matches a group applies. `[[hubs."name".history]]`
        /// sections replace all of these for one hub, and `history = []` turns history off there. These are
        /// hub rules: removing, reordering or changing a pattern, or lowering a limit, needs
        /// `oncewire rules apply`.
        ///
        /// Cost: up to `history_bytes_max` of memory in each hub that has a rule.
        #[schemars(extend("x-hub-override" = true), length(max = 100))]
        history: Vec<History> = Vec::new(), reloadable: true;

        /// The application's event handlers, one `[[event_handlers]]` section each. An event goes to the
        /// first handler that matches it. `[[hubs."name".event_handlers]]` sections replace all of these for
        /// one hub, and `event_handlers = []` leaves it without any. The demo's hubs don't inherit them. When
        /// the handlers are reloaded, events in flight stay with the old ones.
        #[schemars(extend("x-hub-override" = true))]
        event_handlers: Vec<EventHandler> = Vec::new(), reloadable: true;

        /// The groups whose members are reported to clients, one `[[presence]]` section for each pattern. The
        /// first section that matches a group applies. `[[hubs."name".presence]]` sections replace all of
        /// these for one hub, and `presence = []` turns presence off there. The demo's hubs don't inherit
        /// them. These are hub rules.
        #[schemars(extend("x-hub-override" = true), length(max = 100))]
        presence: Vec<Presence> = Vec::new(), reloadable: true;

        /// The sets of gateways that divide the hubs of one NATS cluster among them, one `[[gateway_sets]]`
        /// section each. Give the gateways of all sets the same list. A request for another set's hub gets
        /// 421, with that set's name in the header `x-oncewire-set`.
        ///
        /// Experimental: a later version may change or remove this key.
        #[schemars(length(max = 64))]
        gateway_sets: Vec<GatewaySet> = Vec::new();

        /// The OpenID Connect providers whose tokens are accepted, one `[[oidc]]` section each.
        #[schemars(length(max = 16))]
        oidc: Vec<Oidc> = Vec::new();

        /// Settings for individual hubs, one `[hubs."name"]` section each. Hub names are case-insensitive.
        // The map's keys are converted to lower case when the configuration is loaded.
        hubs: BTreeMap<String, HubOverrides> = BTreeMap::new();
    }

    overridable {
        /// Time for which a session without a socket waits for its client, in seconds. The official clients
        /// try to resume for 30 seconds, so a lower value causes a warning. After a close frame without a
        /// code, as `stop()` of the JavaScript SDK sends, a session waits for at most 10 seconds.
        ///
        /// Cost: the session and its outbox stay in memory, even if the client never returns.
        session_retention_seconds: u64 = 60, range: 1..=WEEK_SECONDS;

        /// Treats an access token that has expired like one that was revoked: its socket is closed with code 4001,
        /// and its session goes on only if the client renews it. A change applies to the tokens that are presented
        /// afterwards.
        ///
        /// Danger: a client that can't renew, such as one of Azure's SDKs, loses its session at each expiry, and
        /// misses the messages until its next one.
        end_session_on_token_expiry: bool = false, reloadable: true;

        /// Maximum number of unacknowledged messages per session. After a restart, the limit is doubled until
        /// the client has caught up.
        ///
        /// Cost: up to 24 bytes of memory each, plus one copy of the message for all sessions.
        ///
        /// Danger: exceeding it ends the session with close code 1008. The official clients acknowledge only
        /// once a second, and the Java client every 5 seconds.
        outbox_messages_max: usize = 30_000, range: 1..=1_000_000;

        /// Maximum total size of a session's unacknowledged messages, in bytes.
        ///
        /// Danger: a single message that is larger than this ends every session that it is sent to.
        outbox_bytes_max: usize = 32 * MIB as usize, range: 1..=GIB;

        /// Maximum number of messages and events that a user may send per second, in one hub on one gateway.
        /// A session without a user counts as a user of its own. A user may also join or leave this many
        /// groups per second. Requests above the rate are delayed and stay in order. Unlimited if 0.
        ///
        /// Danger: if too many requests wait, the session is ended with close code 1008. A session that is not
        /// extended, such as one of Azure's SDKs, also ends if a request would wait more than 10 seconds. Those
        /// SDKs join all their groups at once when they start a new session.
        messages_per_second: u64 = 0, range: 0..=1_000_000, reloadable: true;

        /// Like `messages_per_second`, but for the size of a user's requests, in bytes.
        ///
        /// Danger: after one message that is much larger than 10 times this value, the next request ends its
        /// session, unless that is extended.
        bytes_per_second: u64 = 0, range: 0..=GIB, reloadable: true;

        /// Interval between WebSocket pings, in seconds. A socket is dropped after three intervals without a sign
        /// of life. If the ping is behind so much data that a link of 10 kB/s needs longer, the gateway waits that
        /// long, up to 7 minutes.
        ///
        /// Cost: one small write per socket and interval.
        ///
        /// Danger: proxies close idle connections, often after 60 seconds. A longer interval also detects
        /// dead clients later: dead workers get jobs for longer, and `away` in presence is delayed.
        websocket_ping_seconds: u64 = 20, range: 1..=120;

        /// Compresses WebSocket messages of at least 1 KiB for the clients that offer `permessage-deflate`, as
        /// browsers do, and lets those clients compress theirs. A change applies to new sockets.
        ///
        /// Cost: CPU time for each such message, once for all its receivers, and the memory of its compressed copy.
        ///
        /// Danger: Safari has had faults with this kind of compression, and we can't test it.
        compression: bool = false, reloadable: true;

        /// The REST requests that are executed only once when they are retried with the same
        /// `x-ms-client-request-id`. A retry gets the original response. Requests with
        /// `Repeatability-Request-ID` are not affected by this key.
        idempotency: Idempotency = Idempotency::Sends;

        /// Time after a resume, in seconds, during which the gateway recognizes a request that an SDK sends
        /// again under a new ack id, and does not execute it twice. Off if 0. The synchronous Python SDK needs
        /// 60, and the other official SDKs 10. This is a hub rule.
        ///
        /// Cost: up to one WebSocket ping a second for each socket that publishes.
        ///
        /// Danger: after a resume, a new message can be mistaken for a retry, and dropped, if it equals one
        /// that the client sent in the last second or two before it lost its connection.
        retry_guard_seconds: u32 = 0, range: 0..=3600, reloadable: true;

        /// If true, the metadata `oncewire-message-id` is a message's id. A hub publishes each id of an owner
        /// once, and refuses other content under it. This is a hub rule: turning it off needs
        /// `oncewire rules apply`.
        message_ids: bool = true, reloadable: true;

        /// Time for which a message id is remembered, in seconds. See `message_ids`. This is a hub
        /// rule: lowering it needs `oncewire rules apply`.
        ///
        /// The ids of REST requests (see `idempotency`) are remembered as long, but for at least 300 seconds.
        /// That is also the maximum age of a request's `Repeatability-First-Sent`.
        message_id_window_seconds: u32 = 300, range: 60..=WEEK_SECONDS, reloadable: true;

        /// Maximum number of remembered message ids per hub. At the limit, the publisher with the most ids
        /// loses its oldest, with a warning. This is a hub rule: lowering it needs `oncewire rules apply`.
        ///
        /// A hub remembers as many ids of REST requests, but at least 100,000 and at most 1,000,000.
        ///
        /// Cost: about 100 bytes of memory for each id. All hubs share a quarter of
        /// `message_memory_bytes_max`, and at least 32 MiB. Beyond that, new ids of the largest holder are
        /// refused.
        ///
        /// Danger: a message that is sent again after its id was dropped is published twice.
        message_id_messages_max: u32 = 100_000, range: 1000..=10_000_000, reloadable: true;

        /// Time for which a hub's log is kept so that the REST API can read earlier messages of any group, in
        /// seconds. Off if 0. This is a hub rule: lowering it needs `oncewire rules apply`.
        ///
        /// Experimental: a later version may change or remove this key.
        ///
        /// Cost: up to `log_retention_bytes_max` of storage for each hub.
        log_retention_seconds: u32 = 0, range: 0..=history::KEEP_SECONDS_MAX, reloadable: true;
    }

    /// The settings of one hub. An unset key inherits the general key of the same name, if there is one.
    pub struct HubOverrides {
        /// Allows clients to connect without an access token. They have no user, roles or groups. An invalid
        /// token is still refused.
        ///
        /// Danger: anyone who can reach the gateway can connect to this hub.
        anonymous: bool = false, reloadable: true;

        /// The effect on a session when its client sends an event that no event handler processes
        /// successfully.
        ///
        /// Danger: with `close`, an event handler that is down ends the session of every client that sends an
        /// event.
        on_event_failure: EventFailure = EventFailure::Ack;

        /// This hub's event handlers, one `[[hubs."name".event_handlers]]` section each. They replace the
        /// general `[[event_handlers]]` sections.
        event_handlers: Option<Vec<EventHandler>> = None, reloadable: true;

        /// The groups whose members are reported to clients, one `[[hubs."name".presence]]` section for each
        /// pattern. They replace the general `[[presence]]` sections.
        #[schemars(length(max = 100))]
        presence: Option<Vec<Presence>> = None, reloadable: true;

        /// The point at which a message of this hub is acknowledged. Overrides the general `durability`.
        durability: Option<Durability> = None;

        /// Maximum size of this hub's retained log, in bytes. Overrides the general
        /// `log_retention_bytes_max`.
        ///
        /// Experimental: a later version may change or remove this key.
        log_retention_bytes_max: Option<u64> = None, range: MIB..=1024 * GIB, reloadable: true;

        /// Maximum size of this hub's history, in bytes. Overrides the general `history_bytes_max`.
        history_bytes_max: Option<u64> = None, range: MIB..=512 * MIB, reloadable: true;

        /// The groups that keep their last messages, one `[[hubs."name".history]]` section for each pattern.
        /// They replace the general `[[history]]` sections.
        #[schemars(length(max = 100))]
        history: Option<Vec<History>> = None, reloadable: true;
    }
}

impl Config {
    /// Returns the top-level settings with the hub's overrides applied. `name` is case-insensitive.
    pub fn hub(&self, name: &str) -> HubSettings {
        match self.hub_section(name) {
            Some(overrides) => HubSettings::resolve(self, overrides),
            None => HubSettings::resolve(self, &HubOverrides::default()),
        }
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
