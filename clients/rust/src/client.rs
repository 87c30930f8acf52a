//! The client's main type.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::Stream;
use oncewire_protocol::wire::{
    EventName, InvokeResponse, Metadata, PRESENCE_SUFFIX, Payload, StreamId, StreamOptions,
    Upstream,
};
use tokio::sync::{Mutex, mpsc, oneshot};

use crate::command::{Ack, AckIdSource, Command, Reading, Received, Unread};
use crate::content::{Content, group_name};
use crate::error::Error;
use crate::handle::{DropNotifier, Handle, PendingAck, UNASSIGNED};
use crate::message::Message;
use crate::presence::Presence;
use crate::settings::Acknowledge;
use crate::stream::StreamWriter;
use crate::subscription::Subscription;
use crate::transaction::Transaction;

/// A session with a hub. It survives the loss of a socket. With a [`Store`](crate::Store), it also survives a
/// restart of the process.
///
/// Clones share the session. Calls wait while there is no socket, without a time limit. Dropping a call's
/// future does not cancel a request that the client has accepted. Where the documentation says that a call
/// fails with the name `X`, the call returns [`Error::Refused`], and [`Error::name`] is `X`.
///
/// When all clones have been dropped, and so have all messages, jobs, streams, subscriptions and `Presence`
/// values, the client stops in the background, as if `suspend` had been called. To wait for the client to
/// stop before the process exits, call [`Client::suspend`] or [`Client::close`].
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) handle: Arc<Handle>,
    /// The messages that the driver has handed over and the application has not taken yet.
    pub(crate) inbox: Arc<Mutex<mpsc::UnboundedReceiver<Unread>>>,
    pub(crate) reading: Arc<Reading>,
    pub(crate) is_resumed: bool,
    pub(crate) restored_state: Option<Bytes>,
}

impl Client {
    /// Returns true if the client started by resuming the session of an earlier process.
    pub fn is_resumed(&self) -> bool {
        self.is_resumed
    }

    /// Returns the last state that an earlier process saved with [`Content::state`] or
    /// [`Message::processed_with_state`]. The state is kept even if the session is lost.
    pub fn restored_state(&self) -> Option<&Bytes> {
        self.restored_state.as_ref()
    }

    /// Joins a group, without metadata. Joining it again changes nothing.
    ///
    /// # Errors
    /// Fails if `group` is not a valid group name. Fails with the name `Forbidden` if the session lacks the
    /// permission to join or leave the group.
    pub async fn join(&self, group: &str) -> Result<Ack, Error> {
        self.join_with(group, None, Metadata::default()).await
    }

    /// Joins a group that keeps history, and first gets earlier messages: the newest ones (`"20"`), those of
    /// a recent period (`"90s"`, `"15m"`, `"2h"`), or those after a [position](Message::position). A session
    /// that is in the group already gets them again, after the sequence id in the ack's `rewind`.
    ///
    /// # Errors
    /// Fails as [`Client::join`] does. Also fails with the name `Compacted` if the position is older than the
    /// history, and `BadRequest` if the group has no history or the rewind is invalid or too large. The
    /// session has then not joined. Fails with [`Error::Invalid`] if the client has a
    /// [watermark](crate::Builder::watermark).
    pub async fn join_with_rewind(&self, group: &str, rewind: &str) -> Result<Ack, Error> {
        self.join_with(group, Some(rewind), Metadata::default())
            .await
    }

    /// Joins a group with `metadata`, the member's state for those who [watch](Client::watch) the group. Each
    /// join replaces it, and a new session keeps it.
    ///
    /// # Errors
    /// Fails as [`Client::join_with_rewind`] does, and if the metadata has more than 1 KiB.
    pub async fn join_with(
        &self,
        group: &str,
        rewind: Option<&str>,
        metadata: Metadata,
    ) -> Result<Ack, Error> {
        let request = Upstream::JoinGroup {
            group: group_name(group)?,
            ack_id: UNASSIGNED,
            rewind: rewind.map(Into::into),
            metadata,
        };
        self.handle.request(request, None).await
    }

    /// Leaves a group. Sends no request if a [gap](crate::Event::Gap) with an error has shown that the session is out of
    /// the group, unless that gap came from your server's removal of a group that you had joined.
    ///
    /// A gap that is due in a group that you have left waits until you are back in that group. Beyond 1,000 such
    /// groups, it is reported at once.
    ///
    /// # Errors
    /// Fails as [`Client::join`] does. If the session is lost while this call and a later `join` are both
    /// unanswered, both fail with [`Error::OutcomeUnknown`], so join again.
    pub async fn leave(&self, group: &str) -> Result<Ack, Error> {
        let request = Upstream::LeaveGroup {
            group: group_name(group)?,
            ack_id: UNASSIGNED,
        };
        self.handle.request(request, None).await
    }

    /// Publishes a message, and waits until the gateway has stored it.
    ///
    /// The publish first waits until it fits within the limits on outstanding requests and bytes (see
    /// [`Builder::max_outstanding`](crate::Builder::max_outstanding)). Temporary failures are retried, and
    /// publishes keep their order. Such failures include `TooManyRequests`, which says that a subscription's
    /// backlog is full. If an ordered subscription refuses the group, and one of the group's jobs has blocked
    /// publishes for 30 s, the publish fails with the name `BadRequest`.
    ///
    /// # Errors
    /// Fails if the content is invalid or too large, the gateway refuses it, or the client stops. What only the
    /// gateway checks, such as the time to live, fails with the name `BadRequest`. Fails with
    /// [`Error::OutcomeUnknown`] if the gateway answers `AlreadyUsed`, or if the session is lost before the ack
    /// arrives, and either no tombstone tells the outcome or a later publish has overtaken this one. Fails with the
    /// name `BadRequest` if a frame of this client has ended the session first, and with [`Error::SessionLost`] if the
    /// next session is another user's.
    pub async fn publish(&self, group: &str, content: impl Into<Content>) -> Result<Ack, Error> {
        self.enqueue(group, content).await?.await
    }

    /// Like [`Client::publish`], but waits only until the request fits within the limits on outstanding
    /// requests and bytes, and not for the ack. Many messages can thus be in flight at once.
    ///
    /// # Errors
    /// Fails if the content is invalid or too large.
    pub async fn enqueue(
        &self,
        group: &str,
        content: impl Into<Content>,
    ) -> Result<PendingAck, Error> {
        let (request, state) = Self::publish_request(group, content.into())?;
        self.handle.enqueue(request, state).await
    }

    /// Like [`Client::enqueue`], but fails instead of waiting.
    ///
    /// # Errors
    /// Fails if the content is invalid or too large, and with [`Error::OutstandingLimit`] if the request does
    /// not fit within the limits on outstanding requests and bytes.
    pub fn try_publish(
        &self,
        group: &str,
        content: impl Into<Content>,
    ) -> Result<PendingAck, Error> {
        let (request, state) = Self::publish_request(group, content.into())?;
        let capacity = self.handle.try_capacity(self.handle.check(&request)?)?;
        Ok(self
            .handle
            .submit(request, AckIdSource::Counter, state, Some(capacity)))
    }

    /// Sends an event to the hub's event handler, and waits until it is handled. The handler's response, if
    /// any, arrives as a message.
    ///
    /// # Errors
    /// Fails as [`Client::publish`] does, and with the name `InternalServerError` if the handler still fails
    /// after three retries. If the session is lost before the ack arrives, the outcome is always unknown.
    pub async fn send_event(&self, event: &str, content: impl Into<Content>) -> Result<Ack, Error> {
        let mut content = content.into();
        let state = content.state.take();
        let (event, payload, metadata) = Self::event_parts(event, content)?;
        let request = Upstream::Event {
            event,
            payload,
            metadata,
            ack_id: UNASSIGNED,
        };
        self.handle.request(request, state).await
    }

    /// Calls the hub's event handler and returns its response. Dropping the future asks the gateway to cancel
    /// the call, but the handler may have been called already.
    ///
    /// If the socket is lost first, the client repeats the call under the same invocation id after the
    /// resume. If the handler has already answered, the gateway returns the response that it has stored.
    /// Calls are not saved in the client's store. To get the response after a restart, give the call an
    /// [id](Content::id) and repeat it. An id lasts one session, so after a lost session the handler may run again.
    ///
    /// # Errors
    /// Fails as [`Client::publish`] does, but is not retried. If it fails with the name
    /// `InternalServerError`, the handler may have been called. If it fails with `NotKept`, the handler was
    /// called, but the gateway has not kept the response. Content with a [state](Content::state) is invalid.
    pub async fn invoke(
        &self,
        event: &str,
        content: impl Into<Content>,
    ) -> Result<InvokeResponse, Error> {
        let mut content = content.into();
        if content.state.is_some() {
            return Err(Error::invalid(
                "invocation",
                "it is not saved, so it can't have a state",
            ));
        }
        let id = content
            .id
            .take()
            .unwrap_or_else(|| uuid::Uuid::new_v4().to_string());
        let (event, payload, metadata) = Self::event_parts(event, content)?;
        let request = Upstream::Invoke {
            invocation_id: id.clone(),
            event,
            payload: Some(payload),
            metadata,
        };
        let bytes = self.handle.check(&request)?;
        let _drop_notifier = DropNotifier(Arc::clone(&self.handle));
        let (reply, response) = oneshot::channel();
        let submit = |capacity| {
            self.handle.send(Command::Invoke {
                id,
                request: Box::new(request),
                capacity,
                reply,
            })
        };
        self.handle.with_capacity(bytes, submit).await?;
        response
            .await
            .unwrap_or_else(|_| Err(self.handle.stop_error()))
    }

    /// Starts a transaction.
    pub fn transaction(&self) -> Transaction<'_> {
        Transaction::new(&self.handle)
    }

    /// Opens a stream to a group.
    ///
    /// # Errors
    /// Fails if `group` is not a valid group name, or the gateway refuses the stream.
    pub async fn open_stream(&self, group: &str) -> Result<StreamWriter, Error> {
        self.open_stream_with(StreamOptions::new(group_name(group)?))
            .await
    }

    /// Opens a stream with metadata, another idle timeout, or other options.
    ///
    /// # Errors
    /// Fails if an option is invalid, or the gateway refuses the stream.
    pub async fn open_stream_with(&self, options: StreamOptions) -> Result<StreamWriter, Error> {
        let id = uuid::Uuid::new_v4().to_string();
        self.open_stream_as(&id, options).await
    }

    /// Like [`Client::open_stream_with`], but with an `id` of up to 256 bytes instead of a random one.
    ///
    /// # Errors
    /// Also fails if this client has an open stream with that id. After a lost socket, it may fail for the id of a
    /// stream that has just ended. Fails with the name [`Cancelled`](crate::ErrorName::Cancelled) if a cancel was
    /// waiting for this id, so open the stream before you ask for its content.
    pub async fn open_stream_as(
        &self,
        id: &str,
        options: StreamOptions,
    ) -> Result<StreamWriter, Error> {
        StreamWriter::open(&self.handle, StreamId::new(id), options).await
    }

    /// Watches who is in a group for which the hub has a presence rule. This joins the group's companion
    /// group, `GROUP!presence`, whose messages then update the returned `Presence` and do not go to
    /// [`Client::next_message`].
    ///
    /// # Errors
    /// Fails as [`Client::join`] does, and if this client already watches the group. Fails with the name
    /// `BadRequest` if the group has no presence rule.
    pub async fn watch(&self, group: &str) -> Result<Presence, Error> {
        let companion = group_name(&format!("{group}{PRESENCE_SUFFIX}"))?;
        Presence::start(&self.handle, companion).await
    }

    /// Makes this client a worker of a durable subscription. The gateway leases the worker up to `credit`
    /// messages, called jobs, at a time. If `credit` exceeds half of the number of messages that the
    /// session's outbox may hold, the gateway lowers it.
    ///
    /// # Errors
    /// Fails with the name `Forbidden` if the access token has neither the role `oncewire.subscribe` nor
    /// `oncewire.subscribe.NAME` for this subscription. Fails with the name `NotFound` if there is no such
    /// subscription, with `BadRequest` if the credit is 0, and with `Stale` if the token's producer epoch has
    /// been fenced. Also fails if this client is already a worker of the subscription.
    pub async fn subscribe(&self, subscription: &str, credit: u32) -> Result<Subscription, Error> {
        Subscription::start(&self.handle, subscription, credit, None).await
    }

    /// Like [`Client::subscribe`], for a worker with a name, which operators see with the jobs that it holds.
    ///
    /// # Errors
    /// Fails as [`Client::subscribe`] does, and with `BadRequest` unless `worker` has 1 to 128 bytes and no
    /// control character.
    pub async fn subscribe_as(
        &self,
        subscription: &str,
        credit: u32,
        worker: &str,
    ) -> Result<Subscription, Error> {
        Subscription::start(&self.handle, subscription, credit, Some(worker.to_owned())).await
    }

    /// Waits for the next message. Each message goes to one caller. Cancel safe.
    ///
    /// Without [`Acknowledge::Processed`], a client that has subscribed or watches a group need not read messages.
    /// It keeps up to [`Builder::backlog_bytes_max`](crate::Builder::backlog_bytes_max) for a first read.
    ///
    /// # Errors
    /// Fails once with [`Error::MessagesDropped`] if there were more, or an earlier process ended with them.
    ///
    /// Fails with the reason why the client has stopped. If the client has stopped because of a failure, the
    /// messages that it had already received are returned before the error.
    pub async fn next_message(&self) -> Result<Message, Error> {
        let acknowledge = self.handle.settings.acknowledge;
        let had_reader = self.reading.has_reader.swap(true, Ordering::SeqCst);
        // The first read wakes the driver, which may have a gap that has waited for a reader.
        if !had_reader || acknowledge == Acknowledge::Next {
            self.handle.send(Command::Read);
        }
        if self.reading.has_dropped.swap(false, Ordering::Relaxed) {
            return Err(Error::MessagesDropped);
        }
        let received = self.receive().await?;
        let watermark = || received.watermark.clone();
        match acknowledge {
            Acknowledge::Received => self.handle.send(Command::Processed(watermark(), None)),
            Acknowledge::Next => self.handle.send(Command::Taken(watermark())),
            Acknowledge::Processed => {}
        }
        Ok(Message {
            received,
            handle: Arc::clone(&self.handle),
        })
    }

    /// Waits for the next message, and has the gaps before it emitted.
    async fn receive(&self) -> Result<Received, Error> {
        self.reading.is_handling.store(false, Ordering::Relaxed);
        let mut inbox = self.inbox.lock().await;
        loop {
            let unread = inbox.recv().await;
            if matches!(self.handle.stop_reason(), Some(Error::Closed)) {
                return Err(Error::Closed);
            }
            match unread.ok_or_else(|| self.handle.stop_error())? {
                Unread::Message(received, _bytes) => {
                    self.reading.is_handling.store(true, Ordering::SeqCst);
                    return Ok(received);
                }
                Unread::Gap(gap, _bytes) => {
                    let (reply, emitted) = oneshot::channel();
                    self.handle.send(Command::RepeatGap(gap, reply));
                    // A driver that has failed emits nothing, but its messages are still returned.
                    let _ = emitted.await;
                }
            }
        }
    }

    /// Returns the results of [`Client::next_message`] as a stream, which ends after the first error.
    pub fn messages(&self) -> impl Stream<Item = Result<Message, Error>> + Send + Unpin + use<> {
        Box::pin(futures_util::stream::unfold(
            Some(self.clone()),
            |client| async move {
                let client = client?;
                match client.next_message().await {
                    Ok(message) => Some((Ok(message), Some(client))),
                    Err(error) => Some((Err(error), None)),
                }
            },
        ))
    }

    /// Sends a request of the wire protocol as it is, for tools and for debugging. A later release may add
    /// fields to a request, which breaks code that builds it. See [Stability](crate#stability).
    ///
    /// * A request with an ack id is saved in the client's store and resent, like any other. But if the session is
    ///   lost before the ack arrives, its outcome is unknown.
    /// * A request without an ack id is sent once, and succeeds when it is queued for the socket.
    ///
    /// Once a `subscribe` request has been sent this way, the messages of all subscriptions arrive as
    /// ordinary messages instead of as jobs.
    ///
    /// # Errors
    /// Fails as [`Client::try_publish`] does. The returned future fails with [`Error::Invalid`] if the ack id
    /// is in use, or if the request has no ack id and the client is not connected.
    pub fn try_request(&self, request: Upstream) -> Result<PendingAck, Error> {
        let capacity = self.handle.try_capacity(self.handle.check(&request)?)?;
        Ok(match request.ack_id() {
            Some(ack_id) => {
                self.handle
                    .submit(request, AckIdSource::Given(ack_id), None, Some(capacity))
            }
            None => self
                .handle
                .pending_ack(|reply| Command::SendOnce(Box::new(request), reply)),
        })
    }

    /// Waits until the client's store holds all requests that were accepted before this call, and has
    /// recorded the messages that were marked as processed by then. A message is recorded only if all earlier
    /// ones are processed too. This needs no socket.
    ///
    /// # Errors
    /// Fails if the client has stopped.
    pub async fn save(&self) -> Result<(), Error> {
        self.handle.call(Command::Save).await
    }

    /// Waits until all outstanding requests have an outcome, including those of an earlier process, and then
    /// does what [`Client::save`] does. It does not wait for the outcome of two kinds of requests:
    ///
    /// * those with which this process settles jobs;
    /// * those that the client has made on its own, such as to join its groups again after a lost session.
    ///
    /// # Errors
    /// Fails if the client has stopped. The failures of individual requests are not reported here.
    pub async fn flush(&self) -> Result<(), Error> {
        self.handle.wait_for_outstanding().await;
        self.save().await
    }

    /// Drops the socket and resumes the session on a new one, for example after the network has changed.
    pub fn reconnect(&self) {
        self.handle.send(Command::Reconnect);
    }

    /// Stops the client, and keeps its session and outstanding requests in the store. The next process must
    /// resume the session within the gateway's `session_retention_seconds`, or it opens a new one, where it
    /// sends the publishes that were not executed. Without a store, this is [`Client::close`].
    ///
    /// # Errors
    /// Fails if the store can't be written, or the client had stopped already.
    pub async fn suspend(&self) -> Result<(), Error> {
        self.handle
            .call(|reply| Command::Stop {
                should_keep_session: true,
                reply,
            })
            .await
    }

    /// Stops the client and ends its session. Outstanding requests fail, so call [`Client::flush`] first.
    /// Without a socket, the session is left to expire.
    ///
    /// While a request with a [state](Content::state) is outstanding, this is [`Client::suspend`]. The next process
    /// continues after that state, so it must send the request.
    ///
    /// # Errors
    /// Fails if the store can't be written, or the client had stopped already.
    pub async fn close(&self) -> Result<(), Error> {
        self.handle
            .call(|reply| Command::Stop {
                should_keep_session: false,
                reply,
            })
            .await
    }

    /// Returns the request that publishes `content`, and the application's state to save with it.
    fn publish_request(
        group: &str,
        mut content: Content,
    ) -> Result<(Upstream, Option<Bytes>), Error> {
        let state = content.state.take();
        let is_latest = std::mem::take(&mut content.is_latest);
        let message = content.into_message(group)?;
        Ok((message.into_request(UNASSIGNED, is_latest, 0), state))
    }

    /// Validates and returns the name, payload and metadata of an event or invocation.
    fn event_parts(event: &str, content: Content) -> Result<(EventName, Payload, Metadata), Error> {
        let event = EventName::new(event).map_err(|error| Error::invalid("event", error))?;
        let (payload, metadata) = content.into_parts()?;
        Ok((event, payload, metadata))
    }
}
