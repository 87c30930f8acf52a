//! The handle through which the `edge` module connects a socket to its session.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use futures_util::future::{BoxFuture, FutureExt};
use oncewire_core::driver::socket::submit;
use oncewire_core::hub::{Attachment, Hub, Input, ReaderStart, SdkClient, SocketEnd};
use oncewire_core::log::AddressTag;
use oncewire_core::session::{Ping, Principal, Request};
use oncewire_protocol::wire::UserId;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::oneshot;

use super::HandleState;
use crate::engine::stats::SocketCountGuard;
use crate::engine::task::{AttachReply, HubMessage, Inbox, Query, send_from_drop};
use crate::engine::{HubClock, WriteQueue};

/// A socket's handle to its session. Dropping it without [`AttachedSocket::close`] tells the session that the
/// connection was lost.
pub struct AttachedSocket {
    attachment: Attachment,
    /// The inbox of the hub's task.
    inbox: Inbox,
    clock: HubClock,
    write_queue: Arc<WriteQueue>,
    user_id: Option<UserId>,
    address: Option<AddressTag>,
    /// Set by `close`, so that dropping the handle does not also report the connection as lost.
    is_closed: bool,
    /// Counts this socket in the hub's statistics.
    _count_guard: SocketCountGuard,
}

impl AttachedSocket {
    pub(super) fn new(reply: AttachReply, hub: &HandleState) -> Self {
        let _count_guard = SocketCountGuard::new(&hub.counts);
        Self {
            attachment: reply.attachment,
            inbox: hub.inbox.clone(),
            clock: hub.clock.clone(),
            write_queue: Arc::clone(&hub.write_queue),
            user_id: reply.user_id,
            address: reply.address,
            is_closed: false,
            _count_guard,
        }
    }

    /// Returns the session's user id.
    pub fn user_id(&self) -> Option<&UserId> {
        self.user_id.as_ref()
    }

    /// Returns the party that pays for the session.
    pub fn principal(&self) -> Principal {
        Principal::of(self.user_id(), self.address)
    }

    /// Returns the attachment, which identifies this socket and its session to the hub, and holds the
    /// session's outbox.
    pub fn attachment(&self) -> &Attachment {
        &self.attachment
    }

    /// Returns the hub's clock, against which the time-to-live of the messages in the outbox must be checked.
    pub fn clock(&self) -> &HubClock {
        &self.clock
    }

    /// Returns the queue in which the hub's sockets wait to be written to.
    pub fn write_queue(&self) -> &Arc<WriteQueue> {
        &self.write_queue
    }

    /// Returns [`Hub::reader_start`], or `None` if the session or its hub has ended.
    pub async fn reader_start(&self) -> Option<ReaderStart> {
        let key = self.attachment.session.key;
        let (reply, reply_rx) = oneshot::channel();
        let run = Box::new(move |hub: &Hub| {
            // This fails only if the caller has gone.
            let _ = reply.send(hub.reader_start(key));
        });
        let query = Query {
            not_before: None,
            run,
        };
        self.inbox.send(HubMessage::Query(query)).await.ok()?;
        reply_rx.await.ok()?
    }

    /// Sends requests to the hub, in order. They count against the socket's limits on pending requests
    /// until their outcome is known.
    pub fn submit(&self, requests: Vec<Request>) -> impl Future<Output = ()> {
        // Send outside the async block, so that the future does not have to store the requests.
        let pending_send = self.send(HubMessage::Input(submit(&self.attachment, requests)));
        async move {
            if let Some(pending_send) = pending_send {
                pending_send.await;
            }
        }
    }

    /// Tells the hub that the client is an SDK that gets receipts.
    pub async fn report_sdk(&self, client: SdkClient) {
        let input = Input::SdkRecognised(self.attachment.session, Box::new(client));
        if let Some(pending_send) = self.send(HubMessage::Input(input)) {
            pending_send.await;
        }
    }

    /// Tells the hub that the client has answered `ping`. That proves that the client has received the
    /// acks, and the reports of ended streams, that were sent before the ping.
    pub async fn submit_pong(&self, ping: Ping) {
        if let Some(pending_send) = self.send(HubMessage::Input(Input::Pong(
            self.attachment.session,
            ping,
        ))) {
            pending_send.await;
        }
    }

    /// Waits until the pending requests and replies are below the socket's limits, so that reading can
    /// continue. Never completes once the socket has been detached or replaced.
    pub async fn ready_to_read(&self) {
        poll_fn(|context| {
            if self
                .attachment
                .outbox
                .lock()
                .may_read(self.attachment.session.attach_id, context.waker())
            {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    /// Tells the hub that the socket has ended, and how. It does not close the connection.
    pub async fn close(mut self, end: SocketEnd) {
        self.is_closed = true;
        self.report_end(end).await;
    }

    /// Passes on the reason in the client's close frame, without waiting. If the hub's inbox is full, the socket's
    /// end may overtake it, and the application is then told no reason.
    pub fn report_close_reason(&self, reason: &str) {
        let session = self.attachment.session;
        let reason = reason.into();
        send_from_drop(&self.inbox, Input::CloseReason { session, reason });
    }

    /// Notes that this many bytes have just arrived from the client, for the admin page and the pacing of values.
    pub fn record_heard(&self, bytes: usize) {
        let Attachment { session, outbox } = &self.attachment;
        let now = self.clock.now();
        outbox.lock().on_heard(session.attach_id, bytes, now);
    }

    /// Tells the hub, without waiting, that the client is late with its answer to a ping, or has been heard again.
    pub fn report_silence(&self, is_silent: bool) {
        let Attachment { session, outbox } = &self.attachment;
        // The outbox has the value, because reports to a full inbox may overtake each other.
        outbox.lock().set_silent(session.attach_id, is_silent);
        send_from_drop(&self.inbox, Input::SilenceChanged(session.key));
    }

    /// Like [`close`](Self::close), but keeps the handle, so that the caller can correct `end` later. For
    /// example, `Closed` may be followed by `ClosedWithoutCode` once the close handshake is complete.
    pub async fn report_end(&self, end: SocketEnd) {
        let _ = self
            .inbox
            .send(HubMessage::Input(self.closed_input(end)))
            .await;
    }

    /// Sends a message to the hub. If the inbox is full, returns a future that finishes the send. The
    /// future is rarely needed, and is boxed to keep every socket's task small. A closed inbox is ignored,
    /// because a hub's sockets end with it.
    fn send(&self, message: HubMessage) -> Option<BoxFuture<'_, ()>> {
        match self.inbox.try_send(message) {
            Ok(()) | Err(TrySendError::Closed(_)) => None,
            Err(TrySendError::Full(message)) => Some(self.inbox.send(message).map(drop).boxed()),
        }
    }

    fn closed_input(&self, end: SocketEnd) -> Input {
        Input::SocketClosed {
            session: self.attachment.session,
            end,
        }
    }
}

impl Drop for AttachedSocket {
    fn drop(&mut self) {
        if !self.is_closed {
            send_from_drop(&self.inbox, self.closed_input(SocketEnd::Lost));
        }
    }
}
