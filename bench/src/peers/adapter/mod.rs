//! The client side of each server's protocol, without I/O.
//!
//! Each adapter imitates the server's official client. Only Oncewire's drops messages: like the official SDK,
//! it ignores a sequence id that is not above the highest so far. The ledger never sees those duplicates.

pub mod centrifugo;
pub mod nats;
pub mod oncewire;
pub mod socket_io;
pub mod uwebsockets;

use anyhow::{Context as _, Result};

use crate::frame::{self, Opcode};
use crate::message::Stamp;

/// The user of all clients, on the servers that have users.
const USER: &str = "u";

/// A client's group, and whether the client subscribes or publishes to it.
#[derive(Clone, Debug)]
pub struct Role {
    /// Only Oncewire has hubs.
    pub hub: String,
    pub group: String,
    pub is_subscriber: bool,
}

/// An event that a client reports to its application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A publisher can now publish, or a subscriber is now subscribed.
    Ready,
    /// A publish is complete. In a protocol without acks, it is complete when it is sent.
    Published,
    Delivery(Stamp),
}

/// Collects the effects of a call to an [`Adapter`].
#[derive(Default)]
pub struct Output {
    /// WebSocket frames for the server.
    pub frames: Vec<u8>,
    pub events: Vec<Event>,
}

/// One client. It outlives its socket, so that it can resume.
pub trait Adapter {
    /// Returns the path and query for the next socket.
    fn target(&self) -> String;

    /// Returns the WebSocket subprotocol, or an empty string for none.
    fn subprotocol(&self) -> &'static str {
        ""
    }

    /// Called when a socket is open.
    fn on_open(&mut self, _out: &mut Output) {}

    /// Called with each WebSocket message.
    ///
    /// # Errors
    /// Fails if the server reports an error, or sends something unknown.
    fn on_message(&mut self, message: &str, out: &mut Output) -> Result<()>;

    /// Called once a second while a socket is open.
    fn on_second(&mut self, _out: &mut Output) {}

    /// Publishes `payload`, which needs no escaping. `number` counts this client's publishes from 1.
    fn publish(&mut self, number: u64, payload: &str, out: &mut Output);
}

impl Output {
    fn send(&mut self, text: &str) {
        frame::push_client_frame(Opcode::Text, text.as_bytes(), &mut self.frames);
    }

    /// Reports the delivery of the payload that `text` starts with.
    fn deliver(&mut self, text: &str) -> Result<()> {
        let stamp =
            Stamp::parse(text.as_bytes()).with_context(|| format!("unknown payload: {text}"))?;
        self.events.push(Event::Delivery(stamp));
        Ok(())
    }
}

/// Returns the text after the first `marker`. Parsing whole messages would make the generator the bottleneck.
fn after<'a>(text: &'a str, marker: &str) -> Result<&'a str> {
    let start = memchr::memmem::find(text.as_bytes(), marker.as_bytes());
    Ok(&text[start.with_context(|| format!("no {marker} in {text}"))? + marker.len()..])
}

/// Returns the text between the first `marker` and the next quote.
fn string_after<'a>(text: &'a str, marker: &str) -> Result<&'a str> {
    Ok(after(text, marker)?.split('"').next().unwrap_or_default())
}

/// Returns the number after the first `marker`.
fn number_after(text: &str, marker: &str) -> Result<u64> {
    Ok(after(text, marker)?
        .split(|c: char| !c.is_ascii_digit())
        .next()
        .unwrap_or_default()
        .parse()?)
}

#[cfg(test)]
mod tests;
