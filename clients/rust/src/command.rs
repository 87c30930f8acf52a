//! The messages between the application's side of the client and the driver.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use oncewire_protocol::wire::{
    self, AckId, Delivery, GroupName, InvokeResponse, Outcome, Payload, RewindOutcome, StreamError,
    StreamId, StreamOptions, Upstream,
};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot, watch};

use crate::error::Error;
use crate::event::Event;
use crate::lease::LeaseState;
use crate::roster::Roster;
use crate::watermark::Watermark;

/// The channel on which the driver returns a command's result.
pub(crate) type Reply<T> = oneshot::Sender<Result<T, Error>>;

/// The permits that a request holds while it is outstanding: one from the limit on the number of requests,
/// and its size from the limit on their bytes. Dropping the permits frees them for other requests.
pub(crate) type Capacity = [OwnedSemaphorePermit; 2];

/// The result of a request that has succeeded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ack {
    /// True if an earlier attempt had already been executed, so that this one changed nothing.
    pub is_duplicate: bool,
    /// The position (`EPOCH.REVISION`) in the hub's log at which the request took effect, if the request's
    /// group keeps history.
    pub position: Option<String>,
    /// For a join of a group with history: how many earlier messages follow, and whether any are missing.
    pub rewind: Option<RewindOutcome>,
}

/// An instruction from the application's side of the client to the driver.
pub(crate) enum Command {
    /// Submits a request that is resent until it has an outcome.
    Request(Box<Submission>),
    /// Sends a request that has no ack id, without resending it. Fails if the client is not connected.
    SendOnce(Box<Upstream>, Reply<Ack>),
    /// Marks a message as processed. The bytes, if any, are the application's own state after processing the
    /// message, which is to be saved in the client's store.
    Processed(Watermark, Option<Bytes>),
    /// Says that the application asks for a message, and so is done with the one that it has taken last.
    Read,
    /// Emits a gap again, because the application has read up to it. Replies when the callback has returned.
    RepeatGap(Box<Event>, Reply<()>),
    /// Says that the application has taken a message, with `Acknowledge::Next`.
    Taken(Watermark),
    /// Replies once all messages before the one with this watermark are processed. A transaction waits for
    /// this before it acknowledges that message.
    AwaitTurn(Watermark, Reply<()>),
    /// Calls the event handler. `id` is the invocation id in `request`.
    Invoke {
        id: String,
        request: Box<Upstream>,
        capacity: Capacity,
        reply: Reply<InvokeResponse>,
    },
    Stream(StreamId, StreamCommand),
    /// Makes the client a worker of the subscription `name`. `jobs` gets the worker's jobs, or the error that
    /// ends the worker.
    Subscribe {
        name: String,
        credit: u32,
        worker_name: Option<String>,
        jobs: mpsc::UnboundedSender<Result<Lease, Error>>,
        reply: Reply<()>,
    },
    /// Abandons or releases the job with this delivery id, which the application has dropped. Does nothing if
    /// the job is settled or its lease is lost.
    ReturnJob(String, Outcome),
    /// From now on, applies the presence messages of this companion group to a roster, the list of the
    /// watched group's members. This does not join the companion group.
    Watch(GroupName, watch::Sender<Roster>, Reply<()>),
    /// Cancels the invocations, workers and rosters whose receivers the application has dropped.
    RemoveDropped,
    /// Replies once the effects of all earlier commands are in the store.
    Save(Reply<()>),
    /// Drops the socket, and resumes the session on a new one.
    Reconnect,
    /// Stops the driver. The session ends, unless `should_keep_session` is true and the client has a store.
    Stop {
        should_keep_session: bool,
        reply: Reply<()>,
    },
}

/// A request that gets an ack.
pub(crate) struct Submission {
    pub request: Upstream,
    pub ack_id: AckIdSource,
    /// The application's own state, to be saved in the same write as the request (`Content::state`).
    pub state: Option<Bytes>,
    /// The request's permits, or `None` if it settles a job. A settlement that waited for permits could
    /// deadlock: while a subscription's backlog is full, the gateway refuses publishes, these keep their
    /// permits while they are retried, and the backlog shrinks only when jobs are settled.
    pub capacity: Option<Capacity>,
    pub reply: Reply<Ack>,
}

/// Determines a request's ack id.
pub(crate) enum AckIdSource {
    /// The client allocates the next id.
    Counter,
    /// The application has chosen the id.
    Given(AckId),
    /// The request is a transaction that marks this message, its input, as processed. The ack id is derived
    /// from the message's sequence id, so a second transaction for the same input is a duplicate.
    Input(Watermark),
}

pub(crate) enum StreamCommand {
    /// Opens the stream. `failure` gets the reason if the stream ends unexpectedly.
    Open {
        options: Box<StreamOptions>,
        failure: Arc<std::sync::OnceLock<Error>>,
        reply: Reply<()>,
    },
    /// Sends the next part, which holds its permits until the gateway has stored it.
    Write(Payload, Capacity),
    /// Restarts the stream's idle timeout.
    KeepAlive,
    /// Ends the stream. With an error, the stream is aborted.
    End(Option<Box<StreamError>>, Reply<()>),
}

/// What each `Unread` counts against `backlog_bytes_max` on top of its frame, in bytes. That makes the default limit about
/// 30,000 small messages, like the gateway's outbox.
pub(crate) const UNREAD_BYTES: usize = 1024;

/// What waits for `Client::next_message`.
#[allow(clippy::large_enum_variant, reason = "nearly all are messages")]
pub(crate) enum Unread {
    Message(Received, UnreadBytes),
    /// An `Event::Gap` that was emitted before the application had finished the earlier messages of its group.
    Gap(Box<Event>, UnreadBytes),
}

/// A received message, as the driver passes it to the application's side of the client.
#[derive(Debug)]
pub(crate) struct Received {
    pub message: wire::Message,
    /// The data of the WebSocket frame that carried the message.
    pub frame: Bytes,
    pub watermark: Watermark,
    /// The message's position (`EPOCH.REVISION.PART`), if its group keeps history.
    pub position: Option<String>,
    /// See `Message::is_possible_repeat`.
    pub is_possible_repeat: bool,
}

impl Received {
    /// Returns the group that the message was sent to, or `None` for a direct message.
    pub fn group(&self) -> Option<&GroupName> {
        match &self.message.sender {
            wire::Sender::Group { group, .. } => Some(group),
            wire::Sender::Server => None,
        }
    }

    /// Returns the size with which the message counts against `backlog_bytes_max`, in bytes.
    pub fn backlog_bytes(&self) -> usize {
        self.frame.len() + UNREAD_BYTES
    }
}

/// What the driver and `Client::next_message` tell each other about the reading of messages.
#[derive(Debug, Default)]
pub(crate) struct Reading {
    /// True once the application has asked for a message, or if it acknowledges messages itself.
    pub has_reader: AtomicBool,
    /// True if the next read must report that messages are gone.
    pub has_dropped: AtomicBool,
    /// True from the return of a message until the application asks for the next.
    pub is_handling: AtomicBool,
}

/// A guard that adds a message's size to the total of unread messages, and subtracts it on drop.
pub(crate) struct UnreadBytes {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl UnreadBytes {
    pub fn add(total: &Arc<AtomicUsize>, bytes: usize) -> Self {
        total.fetch_add(bytes, Ordering::Relaxed);
        Self {
            total: Arc::clone(total),
            bytes,
        }
    }
}

impl Drop for UnreadBytes {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A job: a subscription's message that is leased to this client, as the driver passes it to the
/// application's side of the client.
#[derive(Debug)]
pub(crate) struct Lease {
    pub received: Received,
    pub delivery: Delivery,
    /// The driver drops the channel's sender when the lease ends, whether it was settled or lost.
    pub state: watch::Receiver<LeaseState>,
}
