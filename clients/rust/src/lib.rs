//! A client for the Oncewire gateway, for tokio.
//!
//! The crate is **experimental**: a later version may change its API.
//!
//! The gateway delivers each acknowledged message to a session exactly once. This crate can extend that
//! guarantee to the application: with a store, the session survives a restart of the process, and with
//! `Acknowledge::Processed`, a message is acknowledged only after the application has processed it.
//!
//! ```no_run
//! use oncewire_client::{Acknowledge, Client, FileStore};
//!
//! # async fn run(url: &str) -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::builder(url)
//!     .store(FileStore::open("session")?)
//!     .acknowledge(Acknowledge::Processed)
//!     .connect()
//!     .await?;
//! client.join("orders").await?;
//! client.publish("orders", "tea").await?;
//! loop {
//!     let message = client.next_message().await?;
//!     println!("{:?}", message.text());
//!     message.processed();
//! }
//! # }
//! ```
//!
//! # Guarantees
//!
//! The application gets each message that was meant for it, or an [`Event::Gap`] before any later message.
//!
//! Within one session:
//!
//! * A request is executed at most once, and is resent in its original order until it has an outcome. With a
//!   [`Store`], it is saved before it is sent, so the next process resends it.
//! * Messages arrive in order. With [`Acknowledge::Processed`] and a store, a restarted process gets those
//!   that it had not processed. To process each exactly once, save its [`Watermark`] together with its
//!   effect, or make the effect a [`Transaction`].
//!
//! A publish takes effect once and in order even if the session is lost: the client asks the gateway which
//! publishes the session executed, and sends the others in the next one. [`Event::SessionLost`] lists the requests
//! whose outcome stays unknown. Work that must outlive sessions belongs in a [`Subscription`].
//!
//! # Stability
//!
//! The types from [`wire`], such as [`ErrorName`], [`Request`] and [`StreamOptions`], may gain variants and
//! fields in any release. They are not `#[non_exhaustive]`, because the gateway shares them and must handle
//! every case. So match them with `_` and `..`, and create them with constructors such as
//! [`StreamOptions::new`]. The parts of [`wire`] that this crate's API does not use are internal.
//!
//! # Structure
//!
//! One task, the driver, owns the socket and the state of the session. [`Client`] and the values that it
//! returns send commands to that task, which runs until all of them are dropped or the client stops.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod builder;
mod client;
mod command;
mod content;
mod driver;
mod error;
mod event;
mod handle;
mod lease;
mod message;
mod presence;
mod roster;
mod settings;
mod socket;
mod store;
mod stream;
mod subscription;
mod tcp;
mod terms;
mod transaction;
mod watermark;

pub use builder::Builder;
pub use client::Client;
pub use command::Ack;
pub use content::Content;
pub use error::{ConnectError, Error};
pub use event::{Direction, Event, GapReason};
pub use handle::PendingAck;
pub use message::Message;
/// The protocol's message types, some of which appear in this crate's interface. See
/// [Stability](crate#stability).
pub use oncewire_protocol::wire;
// If this had a page under its new name, rustdoc would link to that page under the old one.
#[doc(no_inline)]
pub use oncewire_protocol::wire::Upstream as Request;
pub use oncewire_protocol::wire::{ErrorName, InvokeResponse, StreamOptions};
pub use presence::Presence;
pub use roster::Member;
pub use settings::{Acknowledge, OUTSTANDING_BYTES_MAX, OUTSTANDING_MAX, Protocol};
pub use store::{FileStore, Store};
pub use stream::StreamWriter;
pub use subscription::{Job, Subscription};
/// The TLS library, for [`Builder::tls`].
pub use tokio_rustls::rustls;
pub use transaction::Transaction;
pub use watermark::Watermark;
