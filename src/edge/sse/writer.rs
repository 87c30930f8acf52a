//! The task that moves a group's messages from a session's outbox into a response, as events.
//!
//! It takes messages only when the connection accepts more data, so a slow reader fills only its outbox.

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use oncewire_core::driver::socket::CLOSE_WAIT_MS;
use oncewire_core::hub::{Attachment, ReaderStart};
use oncewire_core::log::{LogEpoch, MessageRef, Position, Rewind};
use oncewire_core::session::ReaderEvent;
use oncewire_protocol::wire::{Encoding, GroupName, Sender};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;

use crate::edge::admission::{SocketSlot, StageHandle};
use crate::edge::write_size::WriteSize;
use crate::engine::AttachedSocket;
use crate::telemetry::{Counters, LabelValue as _, SocketEnd};

/// The time after which a browser reconnects when a response has ended, in milliseconds.
const RETRY_MS: u64 = 1_000;
/// A comment, which keeps proxies from closing an idle response.
const HEARTBEAT: &str = ":\n\n";
/// The event that begins a response without a gap. It needs data, or Firefox would ignore its id.
const START: &str = "event: start\ndata: {}\n\n";
/// The event that says that the reader may have missed messages.
const GAP: &str = "event: gap\ndata: {\"type\":\"gap\"}\n\n";

/// Everything that the task of one reader needs.
pub struct EventWriter {
    pub socket: AttachedSocket,
    pub group: GroupName,
    pub start: ReaderStart,
    /// The time without events after which a comment is sent.
    pub heartbeat_interval: Duration,
    pub stage_handle: Arc<StageHandle>,
    pub counters: Arc<Counters>,
}

impl EventWriter {
    /// Spawns the task, which holds `slot`, and returns the body that it writes. The session ends with the body.
    pub fn spawn(self, slot: SocketSlot, tasks: &TaskTracker) -> Body {
        // hyper writes the head together with a chunk that is ready at once. A browser that lost its connection between the
        // two would report `open`, and then reconnect without an id.
        let first = stream::iter([Ok(first_event(self.start))]);
        let (chunks, mut receiver) = mpsc::channel(1);
        let output = Output {
            chunks,
            stage_handle: Arc::clone(&self.stage_handle),
        };
        slot.spawn_task(|slot| {
            let task = tasks.spawn(self.run(output, slot)).abort_handle();
            move || task.abort()
        });
        let later = stream::poll_fn(move |context| {
            let chunk = receiver.poll_recv(context);
            chunk.map(|chunk| chunk.flatten().map(Ok::<Bytes, Infallible>))
        });
        Body::from_stream(first.chain(later))
    }

    async fn run(self, output: Output, _slot: SocketSlot) {
        let end = self.write(&output.chunks).await;
        self.counters.sockets_ended.inc(end);
        tracing::debug!(reason = end.as_str(), "event stream ended");
        drop(self);
        let finish = async {
            // This fails only if the reader has gone.
            let _ = output.chunks.send(None).await;
            output.chunks.closed().await;
        };
        // After the timeout, dropping `output` cuts the connection.
        let _ = timeout(Duration::from_millis(CLOSE_WAIT_MS), finish).await;
    }

    /// Writes events until the reader has gone or the session closes its socket.
    async fn write(&self, chunks: &mpsc::Sender<Option<Bytes>>) -> SocketEnd {
        let mut progress = Progress::default();
        // hyper would queue several chunks for a reader that has stopped.
        let turns = Arc::new(Semaphore::new(1));
        loop {
            let turn = tokio::select! {
                biased;
                turn = Arc::clone(&turns).acquire_owned() => turn,
                // A chunk that was sent as the reader left stays in the channel, and keeps its turn.
                () = chunks.closed() => return SocketEnd::Lost,
                () = poll_fn(|context| self.poll_abort(context)) => return SocketEnd::ClosedByGateway,
            };
            let (Ok(turn), Ok(permit)) = (turn, chunks.reserve().await) else {
                return SocketEnd::Lost;
            };
            let chunk = tokio::select! {
                // In this order, a heartbeat can't land within an event.
                biased;
                chunk = poll_fn(|context| self.poll_chunk(&mut progress, context)) => chunk,
                () = chunks.closed() => return SocketEnd::Lost,
                () = sleep(self.heartbeat_interval) => Some(Chunk::heartbeat()),
            };
            let Some(chunk) = chunk else {
                return SocketEnd::ClosedByGateway;
            };
            let unsent = UnsentChunk { chunk, _turn: turn };
            permit.send(Some(Bytes::from_owner(unsent)));
        }
    }

    /// Completes when the session must close its socket at once, as it does when its outbox overflows.
    fn poll_abort(&self, context: &Context<'_>) -> Poll<()> {
        let Attachment { session, outbox } = self.socket.attachment();
        let mut outbox = outbox.lock();
        // An event stream has no acks to wait for when its token is refused.
        if outbox.should_abort_write(session.attach_id, context.waker())
            || !outbox.accepts_requests(session.attach_id)
        {
            return Poll::Ready(());
        }
        Poll::Pending
    }

    /// Returns the next chunk, or `None` at the end.
    fn poll_chunk(&self, progress: &mut Progress, context: &Context<'_>) -> Poll<Option<Chunk>> {
        let Attachment { session, outbox } = self.socket.attachment();
        let mut chunk = Chunk::new(WriteSize::largest());
        chunk.write_data(&mut progress.unwritten);
        while chunk.free_bytes() > 0 {
            let next = outbox.lock().poll_event(session.attach_id, context.waker());
            match next {
                Poll::Ready(Some(event)) => self.write_event(event, progress, &mut chunk),
                _ if !chunk.bytes.is_empty() => break,
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => return Poll::Pending,
            }
        }
        Poll::Ready(Some(chunk))
    }

    /// Appends an event, or its beginning, unless it is about another group. The application can also send to the session's
    /// user or hub, or add the session to other groups.
    fn write_event(&self, event: ReaderEvent, progress: &mut Progress, chunk: &mut Chunk) {
        let message = match event {
            ReaderEvent::Message(message) => message,
            ReaderEvent::Removed(groups) => {
                if groups.contains(&self.group) {
                    progress.was_removed = true;
                    chunk.write(GAP);
                }
                return;
            }
        };
        let sender = &message.message().sender;
        if !matches!(sender, Sender::Group { group, .. } if *group == self.group) {
            return;
        }
        if std::mem::take(&mut progress.was_removed) {
            chunk.write(GAP);
        }
        let id = event_id(
            self.start.epoch,
            self.start.place_after(message.message_ref()),
        );
        chunk.write(&format!("id: {id}\ndata: "));
        progress.unwritten = message.body(Encoding::Json).to_bytes();
        chunk.write_data(&mut progress.unwritten);
    }
}

/// A piece of a response. A large message is copied in several pieces, because thousands of slow readers may be waiting
/// for the same one.
struct Chunk {
    bytes: Vec<u8>,
    size: WriteSize,
}

impl Chunk {
    fn new(size: WriteSize) -> Self {
        let bytes = Vec::new();
        Self { bytes, size }
    }

    fn heartbeat() -> Self {
        let mut chunk = Self::new(WriteSize::SMALL);
        chunk.write(HEARTBEAT);
        chunk
    }

    fn free_bytes(&self) -> usize {
        self.size.bytes().saturating_sub(self.bytes.len())
    }

    fn write(&mut self, text: &str) {
        self.bytes.extend_from_slice(text.as_bytes());
    }

    /// Takes as much of a JSON message as fits, and ends the event after the last byte.
    fn write_data(&mut self, json: &mut Bytes) {
        if json.is_empty() {
            return;
        }
        let piece = json.split_to(json.len().min(self.free_bytes()));
        // A publisher's JSON is passed on verbatim. A line break in it is white space, but would end the field.
        let without_break = |&byte: &u8| match byte {
            b'\r' | b'\n' => b' ',
            _ => byte,
        };
        self.bytes.extend(piece.iter().map(without_break));
        if json.is_empty() {
            self.write("\n\n");
        }
    }
}

/// A chunk on its way to the kernel. When hyper drops it, the next chunk gets its turn.
struct UnsentChunk {
    chunk: Chunk,
    _turn: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for UnsentChunk {
    fn as_ref(&self) -> &[u8] {
        &self.chunk.bytes
    }
}

/// What one chunk of a response leaves to the next.
#[derive(Default)]
struct Progress {
    /// The rest of a message that an earlier chunk began.
    unwritten: Bytes,
    /// True if the application has removed the reader from its group since its last message.
    was_removed: bool,
}

/// The sending side of a response. Dropping it before the response has ended cuts the connection, so that an evicted
/// or stalled reader can't keep its file descriptor.
struct Output {
    /// `None` ends the response.
    chunks: mpsc::Sender<Option<Bytes>>,
    stage_handle: Arc<StageHandle>,
}

impl Drop for Output {
    fn drop(&mut self) {
        if !self.chunks.is_closed() {
            self.stage_handle.cut();
        }
    }
}

/// Returns the start of a response, whose id lets a reader continue even if it gets no message.
fn first_event(start: ReaderStart) -> Bytes {
    let id = event_id(start.epoch, start.after);
    let event = if start.is_complete { START } else { GAP };
    format!("retry: {RETRY_MS}\nid: {id}\n{event}").into()
}

fn event_id(epoch: LogEpoch, place: MessageRef) -> Rewind {
    Rewind::AfterMessage(Position::new(epoch, place.offset), place.part)
}
