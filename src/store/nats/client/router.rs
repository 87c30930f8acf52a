//! Shares one NATS subscription among many subjects. NATS may limit the subscriptions of a connection
//! (`max_subscriptions`), so their number must not grow with the hubs or with the requests in flight.

use std::collections::HashMap;
use std::sync::Arc;

use async_nats::connection::State;
use async_nats::{Client, Message, Subscriber};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::task::unconstrained;

use crate::store::error::Result;
use crate::store::nats::errors::transient;

/// The number of unread messages that a [`Route`] buffers. Further messages are dropped, so they must be read
/// from the stream instead.
pub const ROUTE_MESSAGES_MAX: usize = 256;
/// The number of messages that the NATS client buffers until a router passes them on. It is large enough that
/// a burst on one subject does not displace the messages of the others.
pub const ROUTER_MESSAGES_MAX: usize = 256 * ROUTE_MESSAGES_MAX;

type Senders = Mutex<HashMap<String, Vec<mpsc::Sender<Message>>>>;

/// One NATS subscription, whose messages a task passes to the routes for their subjects. The subscription
/// ends when the router's clones and routes have all been dropped.
#[derive(Clone)]
pub struct Router {
    senders: Arc<Senders>,
    /// Asks the task to pass on all messages that have arrived, and to confirm that.
    flushes: mpsc::Sender<oneshot::Sender<()>>,
}

impl Router {
    /// Subscribes to `subjects`, which may have wildcards. Fails if the client is closed.
    pub async fn start(client: &Client, subjects: String) -> Result<Self> {
        let subscriber = client.subscribe(subjects).await.map_err(transient)?;
        let senders = Arc::default();
        let (flushes, flush_requests) = mpsc::channel(1);
        tokio::spawn(run(subscriber, Arc::clone(&senders), flush_requests));
        Ok(Self { senders, flushes })
    }

    /// Starts to receive the messages on `subject`.
    pub fn route(&self, subject: String) -> Route {
        self.route_with_buffer(subject, ROUTE_MESSAGES_MAX)
    }

    fn route_with_buffer(&self, subject: String, messages_max: usize) -> Route {
        let (sender, messages) = mpsc::channel(messages_max);
        let mut senders = self.senders.lock();
        senders.entry(subject.clone()).or_default().push(sender);
        Route {
            router: self.clone(),
            subject,
            messages,
        }
    }
}

async fn run(
    mut subscriber: Subscriber,
    senders: Arc<Senders>,
    mut flush_requests: mpsc::Receiver<oneshot::Sender<()>>,
) {
    loop {
        tokio::select! {
            Some(message) = subscriber.next() => forward(&senders, message),
            request = flush_requests.recv() => {
                let Some(done) = request else { return };
                for _ in 0..ROUTER_MESSAGES_MAX {
                    // `unconstrained` keeps Tokio's cooperative budget from cutting this short.
                    let Some(Some(message)) = unconstrained(subscriber.next()).now_or_never() else { break };
                    forward(&senders, message);
                }
                let _ = done.send(());
            }
        }
    }
}

fn forward(senders: &Senders, message: Message) {
    let senders = senders.lock();
    let routes = senders.get(message.subject.as_str());
    let Some([others @ .., last]) = routes.map(Vec::as_slice) else {
        return;
    };
    for sender in others {
        let _ = sender.try_send(message.clone());
    }
    let _ = last.try_send(message);
}

/// The messages on one subject of a [`Router`].
pub struct Route {
    router: Router,
    subject: String,
    messages: mpsc::Receiver<Message>,
}

impl Route {
    /// Waits for the next message. This is cancel safe.
    pub async fn next(&mut self) -> Option<Message> {
        self.messages.recv().await
    }

    /// Returns true if no message waits to be read.
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Discards all messages that the NATS client has received for this route so far.
    pub async fn clear(&mut self) {
        let (done, flushed) = oneshot::channel();
        // These fail only if the task has ended, and then no message is on its way.
        let _ = self.router.flushes.send(done).await;
        let _ = flushed.await;
        for _ in 0..self.messages.len() {
            let _ = self.messages.try_recv();
        }
    }
}

impl Drop for Route {
    fn drop(&mut self) {
        self.messages.close();
        let mut senders = self.router.senders.lock();
        let Some(routes) = senders.get_mut(&self.subject) else {
            return;
        };
        routes.retain(|sender| !sender.is_closed());
        if routes.is_empty() {
            senders.remove(&self.subject);
        }
    }
}

/// Sends requests that may get several responses or none. The NATS client's own shared inbox (reply subject)
/// passes on only one response, and leaks memory for each unanswered request.
#[derive(Clone)]
pub struct Requester {
    pub client: Client,
    inbox: String,
    responses: Router,
}

impl Requester {
    /// Subscribes to the responses. Fails if the client is closed.
    pub async fn start(client: Client) -> Result<Self> {
        let inbox = client.new_inbox();
        let responses = Router::start(&client, format!("{inbox}.*")).await?;
        Ok(Self {
            client,
            inbox,
            responses,
        })
    }

    /// Sends a request, and returns the route of its responses. Fails while disconnected. Has no timeout.
    pub async fn send(&self, subject: String, body: Bytes) -> Result<Route> {
        if self.client.connection_state() != State::Connected {
            return Err(transient("no server is connected"));
        }
        let reply = self.new_subject();
        let responses = self.responses.route(reply.clone());
        self.client
            .publish_with_reply(subject, reply, body)
            .await
            .map_err(transient)?;
        Ok(responses)
    }

    /// Sends a request without a body, and waits for its first response, which may be the status
    /// `NO_RESPONDERS`. Returns `None` while disconnected. Has no timeout.
    pub async fn ask(&self, subject: String) -> Option<Message> {
        self.send(subject, Bytes::new()).await.ok()?.next().await
    }

    /// Sends a message to this connection itself, and waits for it. All that was queued in either direction has then
    /// arrived. Returns at once while disconnected. Has no timeout.
    pub async fn echo(&self) {
        if self.client.connection_state() != State::Connected {
            return;
        }
        let subject = self.new_subject();
        let mut echoes = self.responses.route(subject.clone());
        if self.client.publish(subject, Bytes::new()).await.is_ok() {
            echoes.next().await;
        }
    }

    /// Returns a subject that only this connection receives.
    pub fn own_subject(&self) -> String {
        format!("{}.own", self.inbox)
    }

    /// Starts to receive the messages on [`Requester::own_subject`]. The route buffers as many as the NATS client does.
    pub fn own_messages(&self) -> Route {
        self.responses
            .route_with_buffer(self.own_subject(), ROUTER_MESSAGES_MAX)
    }

    fn new_subject(&self) -> String {
        format!("{}.{:x}", self.inbox, rand::random::<u128>())
    }
}
