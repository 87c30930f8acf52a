//! The publishing side of every load: numbers and stamps the publishes, and checks their acks.

use anyhow::{Result, bail, ensure};

use super::clients::Clients;
use crate::frame::{self, Opcode};
use crate::message::{self, Downstream, GROUP, Stamp, WriteRequest};

/// One client that publishes. The ack id of a publish is the number in its stamp plus one.
pub struct Publisher {
    /// The client's key in [`Clients`].
    key: usize,
    /// The stamp of the next publish.
    next: Stamp,
    acknowledged: u64,
    payload_bytes: usize,
    write: WriteRequest,
    text: Vec<u8>,
    /// The publishes that have not been sent yet.
    frames: Vec<u8>,
}

impl Publisher {
    /// Creates the publisher on the client `key`. `index` identifies it in its stamps.
    pub fn new(key: usize, index: u16, payload_bytes: usize) -> Self {
        Self {
            key,
            next: Stamp {
                publisher: index,
                number: 0,
            },
            acknowledged: 0,
            payload_bytes,
            write: message::write_publish,
            text: Vec::new(),
            frames: Vec::new(),
        }
    }

    /// Makes it write its publishes with `write`.
    pub fn writing(self, write: WriteRequest) -> Self {
        Self { write, ..self }
    }

    /// Returns the number of publishes so far, which is also the number in the next stamp.
    pub fn published(&self) -> u64 {
        self.next.number
    }

    /// Returns the number of publishes without an ack.
    pub fn in_flight(&self) -> u64 {
        self.published() - self.acknowledged
    }

    /// Sends `count` publishes to [`GROUP`] in one write.
    ///
    /// # Errors
    /// See [`Clients::send`].
    pub fn publish(&mut self, clients: &Clients, count: u32) -> Result<()> {
        for _ in 0..count {
            self.push(GROUP);
        }
        self.flush(clients)
    }

    /// Adds a publish to `group` to the next [`Publisher::flush`].
    pub fn push(&mut self, group: &str) {
        (self.write)(group, self.next, self.payload_bytes, &mut self.text);
        frame::push_client_frame(Opcode::Text, &self.text, &mut self.frames);
        self.next.number += 1;
    }

    /// Sends the publishes that were pushed, in one write.
    ///
    /// # Errors
    /// See [`Clients::send`].
    pub fn flush(&mut self, clients: &Clients) -> Result<()> {
        clients.send(self.key, &self.frames)?;
        self.frames.clear();
        Ok(())
    }

    /// Takes a message that the client got.
    ///
    /// # Errors
    /// Fails unless it is the ack of the oldest publish in flight.
    pub fn acknowledge(&mut self, message: &Downstream) -> Result<()> {
        let key = self.key;
        let Downstream::Ack { ack_id } = *message else {
            bail!("client {key} got {message:?}")
        };
        let expected = self.acknowledged + 1;
        ensure!(
            ack_id == expected && self.in_flight() > 0,
            "client {key} got ack {ack_id} instead of {expected}"
        );
        self.acknowledged = ack_id;
        Ok(())
    }
}
