//! Drives one socket: a reader and a writer, which share state and wake each other through a `Link`.

pub mod frames;
mod link;
mod reader;
mod transit;
mod writer;

pub use link::{GatewayCloseCause, Link, PeerClose, ReaderGuard, WeakLink, WriterGuard};
pub use reader::{NotifyOrder, ReadBatch, ReadEnd, SocketReader, submit};
pub use transit::Transit;
pub use writer::{
    CLOSE_WAIT_MS, CloseHandshake, CloseMode, Connection, Scratch, SocketWriter, WRITE_BYTES_MAX,
};
