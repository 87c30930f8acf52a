//! Oncewire is a self-hosted WebSocket publish/subscribe gateway. It is compatible with the Azure Web PubSub protocols,
//! and adds exactly-once sessions.
//!
//! This crate is the server: it has the networking, the storage and the clock. The decisions are made in the crate
//! `oncewire_core`, which does no I/O. That crate's front page lists the invariants R1 to R17, which comments cite
//! by number. To run a gateway, start with the [`gateway`] module.
//!
//! # The promise
//!
//! A client publishes a message to a group (a channel or room), and the gateway delivers the message to the group's
//! members. Each member is a session: the state of one client, which can outlive the client's connection.
//!
//! Once the gateway has acknowledged a message to its publisher, every member that uses a reliable subprotocol receives
//! the message exactly once and in order. This holds even if the member's connection drops and is resumed.
//!
//! Suppose that Ada publishes three messages, and Bob's connection drops after he has acknowledged the first. Bob's
//! session keeps messages 2 and 3. When Bob resumes the session 10 seconds later, the gateway sends him both. If
//! message 2 had already reached him, his client recognizes its number (the sequence id), and drops the copy.
//!
//! There are three exceptions:
//!
//! * The member's session ends first, for example because its client stays away too long.
//! * The message's time to live runs out.
//! * The publisher sets `noEcho`, so its own session does not get the message.
//!
//! # Design
//!
//! A hub is an independent namespace of clients and groups. **Each hub is one ordered log, and a session is a fold over
//! that log.** That is, the hub first appends each change to its log, as a record. A session's state results from
//! applying those records in order. So with a durable store, the gateway can compute Bob's session again after a
//! restart.
//!
//! # Modules
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`gateway`] | Assembles the other modules into a running gateway. |
//! | [`edge`] | Accepts connections, upgrades them to WebSocket, and reads and writes frames. |
//! | [`engine`] | Starts and stops hubs, runs each as a task, and connects it to the store and the sockets. |
//! | [`store`] | Stores each hub's log and checkpoints in memory, on local disk or in NATS JetStream. |
//! | [`rest`] | Serves the REST API that applications use to send messages and manage connections and groups. |
//! | [`events`] | Sends events to the application's event handlers (CloudEvents webhooks), with retries. |
//! | [`admin`] | Serves health checks, metrics, backup requests, and the admin API and page. |
//! | [`demo`] | Serves the demo page and the operations that it calls. |
//! | [`identity`] | Authenticates clients and REST callers by access key or OpenID Connect, and checks callers' rights. |
//! | [`auth`] | Signs and verifies tokens. |
//! | [`config`] | Defines, loads and validates the settings, including secrets. |
//! | [`reload`] | Watches files and reloads them when their contents change. |
//! | [`telemetry`] | Provides logging, the audit log and metric counters. |
//! | [`traces`] | Samples OpenTelemetry traces and exports them over OTLP. |
//! | [`http`] | Provides the HTTP client for outgoing requests. |
//! | [`crypto`] | Chooses the algorithms for TLS. |
//! | [`pem`] | Reads files of certificates and keys. |
//! | [`query`] | Parses URL query strings. |
//! | [`idle_memory`] | Makes idle threads return their free memory. |
//! | `no_links` | Opens files below a directory without following a link. |
//!
//! Dependencies run in one direction:
//!
//! ```text
//! bin -> demo -> {edge, rest, events, admin} -> engine -> store -> oncewire_core
//! ```
//!
//! `auth`, `config`, `crypto`, `http`, `idle_memory`, `no_links`, `pem`, `query`, `reload`, `telemetry` and `text` are leaves:
//! they import only other leaves, as `auth` imports `telemetry` to report refused tokens. `identity` and
//! `traces` import only leaves too. `edge` and `rest` use `identity` to authenticate requests.
//!
//! # The path of a message
//!
//! A client publishes with a `sendToGroup` request, which goes through these steps. The `driver`, `hub` and `session`
//! modules are in `oncewire_core`.
//!
//! 1. `edge::socket::reader` reads WebSocket frames, and `driver::socket::reader` decodes the frames into requests.
//! 2. `engine::AttachedSocket` queues the request for its hub. Until its outcome is known, the request counts against
//!    the socket's limit on pending requests.
//! 3. `hub::requests` first checks the ack id, the client's number for the request, to recognize a retry. It then
//!    checks the permission and the limits, and either refuses the request (R4) or proposes a record for the log.
//! 4. `driver::HubDriver` combines the records that were proposed in one iteration of the hub's loop into a single
//!    append.
//! 5. `store` appends the record, durably if the store is durable. Nothing is delivered or acknowledged before that
//!    (R3). The hub then reads the record back in log order.
//! 6. `hub::apply::state` validates the record. If a retried append has stored the record twice, the second copy is
//!    ignored (R8).
//! 7. `hub::apply` adds the message to the outbox (send buffer) of each member of the group. The members share one copy
//!    of the message, and each outbox assigns its session's next sequence id.
//! 8. `hub::requests` sends the ack, which confirms the request, to the publisher.
//! 9. `edge::socket::writer` and `driver::socket::writer` write each outbox to its socket. A reliable session keeps the
//!    message until its client acknowledges the message.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod admin;
mod any_case;
pub mod auth;
pub mod config;
pub mod crypto;
pub mod demo;
pub mod edge;
pub mod engine;
pub mod events;
pub mod gateway;
pub mod http;
pub mod identity;
pub mod idle_memory;
mod no_links;
pub mod pem;
pub mod query;
pub mod reload;
pub mod rest;
pub mod store;
pub mod telemetry;
pub mod text;
pub mod traces;
