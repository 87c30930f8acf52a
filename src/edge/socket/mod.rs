//! Runs one WebSocket: a reader and a writer, in one task.
//!
//! The protocol logic is in the core's [driver](oncewire_core::driver::socket). This module
//! adds the connection, framing, timers and memory accounting. The reader and the writer share the connection and a
//! small [`Link`], through which they pass pongs, signs that the client is alive, and the reason for closing.
//!
//! A delivery does not wake the task: the hub's write loops call the writer. The task is kept small, and an idle
//! socket has no buffer.

mod compression;
mod deltas;
mod end_report;
mod faults;
mod parser;
mod partial_messages;
mod reader;
mod sdk;
mod streams;
mod writer;

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join;
use oncewire_core::driver::socket::{CLOSE_WAIT_MS, Link, SocketWriter};
use oncewire_core::session::Principal;
use oncewire_protocol::wire::raw::RawTarget;
use oncewire_protocol::wire::{ConnectionId, Encoding, HubName};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

use super::admission::{SocketSlot, StageHandle};
use super::tls;
use crate::engine::{self, Lane, QueuedSocket as _};
pub(super) use compression::{Inflaters, accept_compression};
use faults::FaultSocket;
pub use faults::{Fault, FaultInjector, SocketFilter};
use parser::ParserSettings;
pub(super) use partial_messages::{PARTIAL_MESSAGE_BYTES_MIN, PartialMessages};
use reader::Reader;
pub(super) use sdk::{Candidate, NamedSdk};
pub(super) use streams::Reset;
use streams::{PlainStream, TlsStream};
use writer::{ReadHalf, Writer};

/// The time that a client gets to read the remaining output and reply to a close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(CLOSE_WAIT_MS);

/// The kernel's receive buffer of a WebSocket, in bytes. Linux doubles it, and would otherwise let it grow to megabytes.
/// It is the most that Linux has long allowed by default, and carries about 20 Mbit/s at a round trip of 100 ms.
const RECEIVE_BUFFER_BYTES: usize = 208 * 1024;

/// The settings of one socket.
pub(super) struct Settings {
    /// The encoding of the socket's messages.
    pub encoding: Encoding,
    /// The group that the client's frames are published to, if it is a raw client that connected with
    /// `webpubsub_mode=sendToGroup`.
    pub raw_target: Option<RawTarget>,
    /// The interval between pings, in seconds.
    pub ping_seconds: u64,
    /// The maximum size of a client message, in bytes.
    pub message_bytes_max: usize,
    /// The fault injector, if the hub's sockets accept simulated network faults.
    pub faults: Option<Arc<FaultInjector>>,
}

/// A socket's identity for logging, and its handles for metrics and memory accounting.
pub(super) struct SocketInfo {
    pub hub: HubName,
    pub connection_id: ConnectionId,
    /// The party that pays for the socket.
    pub principal: Principal,
    /// The client's address, if known.
    pub peer: Option<SocketAddr>,
    /// The memory accounting for messages that have only partly arrived.
    pub partial_messages: Arc<PartialMessages>,
    /// The engine, which has the metric counters, and whose store may limit the size of messages.
    pub engine: engine::Engine,
    /// True if the socket has negotiated `permessage-deflate`.
    pub has_compression: bool,
    /// The turns for large compressed messages.
    pub inflaters: Arc<Inflaters>,
    /// Set until the first publish, if the client may be an SDK that gets receipts.
    pub candidate: Option<Candidate>,
}

impl SocketInfo {
    fn parser_settings(&self, message_bytes_max: usize) -> ParserSettings {
        ParserSettings {
            message_bytes_max,
            has_compression: self.has_compression,
        }
    }
}

/// An upgraded connection.
pub(super) enum Stream {
    /// A plain TCP connection.
    Plain(TcpStream),
    /// A TLS connection.
    Tls(Box<tls::Stream>),
}

/// Everything that a socket's task needs, except for the connection.
pub(super) struct SocketSetup<'a> {
    /// The tracker to spawn the task on.
    pub tasks: &'a TaskTracker,
    /// The bytes that were received after the upgrade request.
    pub read_ahead: &'a [u8],
    /// The socket's handle to its session in the engine.
    pub socket: engine::AttachedSocket,
    /// The socket's place in the limit on open sockets. The task holds it.
    pub slot: SocketSlot,
    pub info: Box<SocketInfo>,
    pub settings: Settings,
}

impl SocketSetup<'_> {
    /// Spawns the socket's task on `stream`.
    pub(super) fn start(self, stream: Stream) {
        let tcp = match &stream {
            Stream::Plain(stream) => stream,
            Stream::Tls(stream) => stream.tcp(),
        };
        if let Err(error) = SockRef::from(tcp).set_recv_buffer_size(RECEIVE_BUFFER_BYTES) {
            tracing::debug!(%error, "can't limit the receive buffer");
        }
        match stream {
            Stream::Plain(stream) => self.start_on(PlainStream(stream)),
            Stream::Tls(stream) => self.start_on(TlsStream(stream)),
        }
    }

    /// Wraps the connection for fault injection if the hub has an injector, and spawns the task.
    pub(super) fn start_on(
        mut self,
        stream: impl AsyncRead + AsyncWrite + Reset + Unpin + Send + Sync + 'static,
    ) {
        let link = Link::new();
        let Some(faults) = self.settings.faults.take() else {
            return self.spawn_task(stream, link);
        };
        let attachment = self.socket.attachment();
        let socket = FaultSocket {
            connection_id: self.info.connection_id.clone(),
            attach_id: attachment.session.attach_id,
            user_id: self.socket.user_id().cloned(),
            outbox: Arc::clone(&attachment.outbox),
            link: link.clone(),
            encoding: self.settings.encoding,
            parser_settings: self.info.parser_settings(self.settings.message_bytes_max),
        };
        let (read_half, write_half) = tokio::io::split(stream);
        let (read_half, write_half) = socket.wrap_halves(
            Box::new(read_half),
            Box::new(write_half),
            self.read_ahead,
            faults,
        );
        self.spawn_task(tokio::io::join(read_half, write_half), link);
    }

    fn spawn_task(
        self,
        stream: impl AsyncRead + AsyncWrite + Reset + Unpin + Send + 'static,
        link: Link,
    ) {
        let Self {
            tasks,
            read_ahead,
            socket,
            slot,
            info,
            settings,
        } = self;
        let ping_interval = Duration::from_secs(settings.ping_seconds);
        let driver = SocketWriter::new(socket.attachment().clone(), link.clone());
        let queue = Arc::clone(socket.write_queue());
        let lane = Lane::of(info.principal);
        let writer = Writer::new(stream, driver, socket.clock().clone(), queue, lane);
        let writer_guard = link.writer_guard();
        let read_half = ReadHalf(Arc::clone(&writer));
        let reader = Reader::new(read_half, read_ahead, socket, link, info, settings);
        slot.spawn_task(|slot| {
            let writing = Arc::clone(&writer).run(ping_interval, slot, writer_guard);
            // Poll the writer first, or a busy reader could spend tokio's budget and starve the ping timer.
            tasks.spawn(join(writing, reader.run()));
            move || writer.abort()
        });
    }
}

/// Sends the frames that refuse a resume, and waits up to
/// `CLOSE_TIMEOUT` for the client to disconnect.
///
/// The client is not authenticated, so its connection must not keep other clients from connecting. The wait
/// therefore ends early if the listener needs room for another connection. It signals that through
/// `stage_handle`, this connection's entry in the listener's table of open connections.
pub(super) async fn refuse_resume(stream: Stream, frames: &[u8], stage_handle: &StageHandle) {
    match stream {
        Stream::Plain(stream) => refuse_resume_on(stream, frames, stage_handle).await,
        Stream::Tls(stream) => refuse_resume_on(*stream, frames, stage_handle).await,
    }
}

async fn refuse_resume_on(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    frames: &[u8],
    stage_handle: &StageHandle,
) {
    let close = async {
        stream.write_all(frames).await?;
        stream.shutdown().await?;
        drain(&mut stream).await
    };
    let evicted = async {
        if stage_handle.start_closing() {
            stage_handle.evicted().await;
        }
    };
    tokio::select! {
        // Poll `close` first, so that the frame is sent even if `evicted` completes at once because the
        // listener has no room for this connection.
        biased;
        // Errors and timeouts don't matter, because the connection is dropped either way.
        _ = timeout(CLOSE_TIMEOUT, close) => {}
        () = evicted => {}
    }
}

/// Reads and discards everything up to the end of the stream. Closing a connection with unread bytes would
/// reset it, and the client might lose a close frame that it has not read yet.
async fn drain(io: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
    let mut discarded = [0; 256];
    while io.read(&mut discarded).await? > 0 {}
    Ok(())
}

/// Awaits `future`, or returns `None` as soon as the writer ends or the socket is aborted. A socket is
/// aborted when memory is short and its partly received message must be dropped.
///
/// This is not an `async fn`, which would store its arguments twice in every task.
fn unless_aborted<T>(
    link: &Link,
    mut future: impl Future<Output = T> + Unpin,
) -> impl Future<Output = Option<T>> {
    poll_fn(move |context| {
        if link.should_reader_stop() {
            return Poll::Ready(None);
        }
        if let Poll::Ready(output) = Pin::new(&mut future).poll(context) {
            return Poll::Ready(Some(output));
        }
        link.poll_reader_stop(context).map(|()| None)
    })
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use oncewire_core::log::{BootId, SessionIdentity};
    use oncewire_protocol::wire::Subprotocol;
    use tokio::net::TcpListener;

    use super::*;
    use crate::config::Config;
    use crate::edge::admission::SocketRegistry;
    use crate::engine::{Engine, NewSession};
    use crate::store::MemoryStore;

    #[tokio::test(start_paused = true)]
    async fn the_reader_is_aborted_when_the_writer_ends() {
        let link = Link::new();
        let guard = link.writer_guard();
        let mut waiting = unless_aborted(&link, std::future::pending::<()>());
        assert!((&mut waiting).now_or_never().is_none());
        drop(guard);
        assert_eq!(waiting.await, None);
        assert_eq!(unless_aborted(&link, std::future::ready(1)).await, None);
    }

    /// Every idle session pays for this future. Another variable held across an `await` shows up here.
    #[tokio::test]
    async fn the_task_of_a_socket_is_small() {
        let engine = Engine::new(
            Arc::new(Config::default()),
            Arc::new(MemoryStore::default()),
            BootId(1),
        );
        let hub = HubName::new("chat").unwrap();
        let connection_id = ConnectionId::new("c");
        let new_session = NewSession {
            identity: SessionIdentity {
                connection_id: connection_id.clone(),
                user_id: None,
                subprotocol: Subprotocol::JsonReliable,
                custom_subprotocol: None,
                address: None,
                is_hidden: false,
            },
            roles: Vec::new(),
            groups: Vec::new(),
            reconnection_token: None,
            state: None,
            producer: None,
            token: Default::default(),
            client: None,
        };
        let socket = engine
            .get_or_create_hub(&hub)
            .await
            .unwrap()
            .open(new_session)
            .await
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let settings = Settings {
            encoding: Encoding::Json,
            raw_target: None,
            ping_seconds: 20,
            message_bytes_max: 1024,
            faults: None,
        };
        let link = Link::new();
        let driver = SocketWriter::new(socket.attachment().clone(), link.clone());
        let writer = Writer::new(
            PlainStream(stream),
            driver,
            socket.clock().clone(),
            Arc::clone(socket.write_queue()),
            Lane::of(Principal::ANONYMOUS),
        );
        let slot = SocketRegistry::new(None).reserve_for_resume().unwrap();
        let partial_messages = PartialMessages::new(Arc::clone(engine.memory_budget()));
        let info = Box::new(SocketInfo {
            hub,
            connection_id,
            principal: Principal::ANONYMOUS,
            peer: None,
            partial_messages,
            engine,
            has_compression: false,
            inflaters: Inflaters::new(),
            candidate: None,
        });
        let writer_bytes = size_of_val(&*writer);
        let read_half = ReadHalf(Arc::clone(&writer));
        let writing = writer.run(CLOSE_TIMEOUT, slot, link.writer_guard());
        let reader = Reader::new(read_half, &[], socket, link, info, settings);
        let task_bytes = size_of_val(&join(writing, reader.run()));
        // With tokio's bookkeeping and the reference counts, they fit in allocations of 512 and 192 bytes.
        assert!(
            task_bytes <= 400 && writer_bytes <= 176,
            "{task_bytes}, {writer_bytes}"
        );
    }
}
