//! Oncewire is a self-hosted WebSocket publish/subscribe gateway. It is compatible with the Azure Web PubSub
//! protocols and adds exactly-once sessions.
//!
//! Once a message has been acknowledged to its publisher, every subscribed session that uses a reliable
//! subprotocol receives it exactly once and in order, even if its connection drops and is resumed. The
//! exceptions are a session that ends first, a message whose time to live runs out, and the publisher's own
//! session if it sets `noEcho`.
//!
//! # Design
//!
//! A hub is an independent namespace of clients and groups. A session is the state of one client, which
//! can outlive its connection. **Each hub is one ordered log, and a session is a fold over that log**: a
//! change is first appended as a record, and the session's state results from applying the records in order.
//!
//! The `oncewire_protocol` crate implements this logic without I/O. Its front page lists the invariants R1 to
//! R17, which comments cite by number. This crate adds networking, storage and the clock. To run a gateway,
//! start with the [`gateway`] module.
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
//! | [`pem`] | Reads files of certificates and keys. |
//! | [`query`] | Parses URL query strings. |
//! | [`idle_memory`] | Makes idle threads return their free memory. |
//! | `no_links` | Opens files below a directory without following a link. |
//!
//! Dependencies run in one direction:
//!
//! ```text
//! bin -> demo -> {edge, rest, events, admin} -> engine -> store -> oncewire_protocol
//! ```
//!
//! `auth`, `config`, `http`, `idle_memory`, `no_links`, `pem`, `query`, `reload` and `telemetry` are leaves: they import no other
//! module of this crate, except that `auth` uses `telemetry` to report refused tokens, and `http` uses `pem`. `identity` and
//! `traces` import only leaves. `edge` and `rest` use `identity` to authenticate requests.
//!
//! # The path of a message
//!
//! A client's `sendToGroup` request goes through these steps. The `driver`, `hub` and `session` modules are
//! in `oncewire_protocol`.
//!
//! 1. `edge::socket::reader` reads WebSocket frames, and `driver::socket::reader` decodes them into requests.
//! 2. `engine::AttachedSocket` queues the request for its hub. The request counts against the socket's limit
//!    on pending requests until it is resolved.
//! 3. `hub::requests` checks the ack id, the permission and the limits. It either refuses the request
//!    (R4) or proposes a record.
//! 4. `driver::HubDriver` combines the records proposed in one iteration of its loop into a single append.
//! 5. `store` appends the record, durably if the store is durable. Nothing is delivered or acknowledged
//!    before that (R3). The hub then reads the record back in log order.
//! 6. `hub::apply::state` validates the record. A duplicate left by a retried append is ignored (R8).
//! 7. `hub::apply` adds the message to the outbox (the queue of outgoing messages) of each group member.
//!    The members share one copy, and each outbox assigns its session's next sequence id.
//! 8. `hub::requests` sends the ack to the publisher.
//! 9. `edge::socket::writer` and `driver::socket::writer` write each outbox to its socket. A reliable session
//!    keeps the message until its client acknowledges it.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod admin;
pub mod auth;
pub mod config;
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
pub mod traces;
