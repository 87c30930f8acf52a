//! Configures and starts a client.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio_rustls::rustls::ClientConfig;

use crate::client::Client;
use crate::command::Reading;
use crate::driver::{Driver, EventCallback, FrameCallback, Setup, Snapshot, StoreWriter};
use crate::error::Error;
use crate::event::{Direction, Event};
use crate::handle::Handle;
use crate::settings::{Acknowledge, OUTSTANDING_MAX, Protocol, Settings};
use crate::socket::{Dialer, UrlSource};
use crate::store::Store;
use crate::terms::SharedTerms;
use crate::watermark::Watermark;

impl Client {
    /// Starts to configure a client for a client URL: the `ws` or `wss` URL of a hub, with an access token.
    /// A resume does not need that token. But if the session is lost, the client needs the token to open a
    /// new one, and it may have expired by then. So a long-lived client should get fresh URLs through
    /// [`Client::builder_with`].
    pub fn builder(url: impl Into<String>) -> Builder {
        let url = url.into();
        let mut builder = Self::builder_with(move || {
            std::future::ready(Ok::<_, std::convert::Infallible>(url.clone()))
        });
        builder.settings.has_fixed_url = true;
        builder
    }

    /// Like [`Client::builder`], but calls `get_url` before each attempt to open a new session. A resume uses
    /// the previous URL, and calls `get_url` only after [`Builder::keep_url_for`]. If that call fails, the
    /// previous URL is used. Once the client has started, it asks for another URL if one gets status 401.
    pub fn builder_with<F, E>(get_url: impl Fn() -> F + Send + Sync + 'static) -> Builder
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        Builder {
            get_url: Box::new(move || get_url().map(|result| result.map_err(Into::into)).boxed()),
            settings: Settings::default(),
            acknowledge: None,
            store: None,
            watermark: None,
            tls: None,
            on_event: None,
            on_frame: None,
        }
    }
}

/// The settings of a client that is not connected yet.
#[must_use]
pub struct Builder {
    get_url: UrlSource,
    settings: Settings,
    /// The application's choice. The default depends on the store.
    acknowledge: Option<Acknowledge>,
    store: Option<Box<dyn Store>>,
    watermark: Option<Watermark>,
    tls: Option<Arc<ClientConfig>>,
    on_event: Option<EventCallback>,
    on_frame: Option<FrameCallback>,
}

impl Builder {
    /// Saves the session in `store`, and resumes the session that an earlier process has saved there, if any.
    /// By default there is no store, and a later process can't resume the session.
    pub fn store(mut self, store: impl Store) -> Self {
        self.store = Some(Box::new(store));
        self
    }

    /// Sets when messages are acknowledged. The default is [`Acknowledge::Next`] with a store, and
    /// [`Acknowledge::Received`] without one.
    pub fn acknowledge(mut self, acknowledge: Acknowledge) -> Self {
        self.acknowledge = Some(acknowledge);
        self
    }

    /// Skips the messages up to and including `watermark`, which identifies the last message that the
    /// application has processed. This is for an application that saves each `Message::watermark` in its own
    /// database, together with the message's effect. Pass `None` if it has saved none yet.
    ///
    /// If you call this method, even with `None`, `connect` fails unless [`Acknowledge::Processed`] is set. The client
    /// also refuses a rewind, in a join or in its URL, because a rewind could repeat processed messages. It
    /// still sends such a join if an earlier client has accepted it, and left it in the store.
    ///
    /// A watermark from another store means that the messages after it were lost with that store's session. The
    /// client then reports [`Event::SessionLost`] once, and a gap in each group. A watermark from an earlier session of
    /// this store is ignored.
    ///
    /// Those gaps come again at each start, until you pass a watermark from this store. If this store has a session,
    /// the client gives it up, because the application may have processed its messages with the other store.
    pub fn watermark(mut self, watermark: impl Into<Option<Watermark>>) -> Self {
        self.watermark = watermark.into();
        self.settings.uses_watermark = true;
        self
    }

    /// Sets the encoding. The default is JSON. If the store holds a session or outstanding requests, their
    /// encoding is used instead.
    pub fn protocol(mut self, protocol: Protocol) -> Self {
        self.settings.protocol = protocol;
        self
    }

    /// Sets how many requests may be outstanding, that is, accepted by the client but not yet answered. The
    /// range is 1 to [`OUTSTANDING_MAX`]. The default is 100. The total size of these requests is limited to
    /// [`OUTSTANDING_BYTES_MAX`](crate::OUTSTANDING_BYTES_MAX). Requests that settle a subscription's job
    /// count towards neither limit.
    pub fn max_outstanding(mut self, count: u32) -> Self {
        self.settings.max_outstanding = count;
        self
    }

    /// Sets how many bytes of received messages may wait for the application to take them. Each message
    /// counts as the size of its frame plus 1 KiB. The default is 32 MiB, like the gateway's outbox. Once
    /// this limit is exceeded, the client ignores further messages. They stay in the gateway's outbox, and
    /// the client fetches them by a resume when the waiting messages are down to half of the limit.
    pub fn backlog_bytes_max(mut self, bytes: usize) -> Self {
        self.settings.backlog_bytes_max = bytes;
        self
    }

    /// Sets the timeout by which a dead socket is detected. The default is 5 s.
    ///
    /// The client sends a ping after one timeout of silence while it expects a response, and after three
    /// timeouts of silence otherwise. It drops the socket and resumes on a new one in two cases:
    ///
    /// * The socket stays silent for one timeout after the ping.
    /// * A request is waiting for its ack, and no ack of any request has arrived for six timeouts. This does
    ///   not apply while the client is waiting for the hub's event handler. If messages were still arriving,
    ///   the client waits twice as long on the next socket.
    ///
    /// Neither happens while a large message advances, in either direction. So a slow link needs no longer timeout.
    pub fn response_timeout(mut self, timeout: Duration) -> Self {
        self.settings.response_timeout = timeout;
        self
    }

    /// Sets how long the client tries to resume before it gives its session up, and how long it retries
    /// opening its first session while the gateway is busy. By default, it tries to resume until the gateway
    /// accepts or refuses the resume, and retries opening the first session for 60 s.
    ///
    /// While a publish is unanswered, the client opens no new session before the gateway has told its outcome. So it
    /// tries on after `timeout`, unless [`Builder::stop_on_session_loss`] is set or [`Builder::connect`] is still
    /// waiting. It then stops with [`Error::SessionLost`], and its store keeps the session for the next process.
    pub fn reconnect_timeout(mut self, timeout: Duration) -> Self {
        self.settings.reconnect_timeout = Some(timeout);
        self
    }

    /// Sets how long the client tries to resume at the same URL before it asks [`Client::builder_with`]'s
    /// callback again, in case the gateway has moved. The default is 20 s. Each wait is up to twice as long, at
    /// random, so that the clients of a failed gateway don't all ask at once.
    ///
    /// With zero, each attempt asks. That suits a callback which takes several gateways in turn.
    pub fn keep_url_for(mut self, duration: Duration) -> Self {
        self.settings.keep_url_for = duration;
        self
    }

    /// Limits the retries of a request that fails with `InternalServerError`, the gateway's error for a
    /// temporary failure. The retries start after 25 ms, and slow down to one a second.
    ///
    /// By default there is no limit. With a limit, the client may give up on a publish, and later publishes
    /// then succeed without it. `Client::send_event` retries at most three times, even if `count` is higher.
    pub fn retries_max(mut self, count: u32) -> Self {
        self.settings.retries_max = count;
        self
    }

    /// Makes the client stop with [`Error::SessionLost`] when its session is lost. By default it opens a new
    /// session and joins its groups again. In each group that keeps history, including those of the token, it then asks
    /// for the messages after the last one that this process has received.
    pub fn stop_on_session_loss(mut self) -> Self {
        self.settings.stop_on_session_loss = true;
        self
    }

    /// Sets the TLS configuration for `wss`. By default, the system's certificate authorities are trusted.
    pub fn tls(mut self, config: impl Into<Arc<ClientConfig>>) -> Self {
        self.tls = Some(config.into());
        self
    }

    /// Calls `callback` with each event. It runs in the client's task, so it must not block. Without a
    /// callback, gaps, unknown outcomes and failures are logged as warnings, through `tracing`.
    pub fn on_event(mut self, callback: impl FnMut(Event) + Send + 'static) -> Self {
        self.on_event = Some(Box::new(callback));
        self
    }

    /// Calls `callback` with each data frame, for debugging. The reconnection token is replaced by `***`. The
    /// callback must not block.
    pub fn on_frame(mut self, callback: impl FnMut(Direction, &[u8]) + Send + 'static) -> Self {
        self.on_frame = Some(Box::new(callback));
        self
    }

    /// Starts the client, and waits until it has resumed the stored session or opened a new one.
    ///
    /// The client tries to resume a stored session until the gateway accepts or refuses that, or
    /// [`Builder::reconnect_timeout`] passes. A failure to open a new session is retried only if the gateway
    /// [is busy](crate::ConnectError::is_busy).
    /// If one of the gateway's IP addresses does not answer within 250 ms, the client also tries the next one.
    ///
    /// # Errors
    /// Fails if a setting is invalid, the store can't be read or written, or no session can be opened.
    pub async fn connect(self) -> Result<Client, Error> {
        let mut settings = self.checked_settings()?;
        let store = self.store.map(StoreWriter::new);
        let mut snapshot = match &store {
            Some(store) => store.load().await.map_err(Error::store)?,
            None => Snapshot::new(),
        };
        if snapshot.session.recovery.is_some() || !snapshot.session.requests.is_empty() {
            settings.protocol = snapshot.protocol;
        }
        if let Some(recovery) = &snapshot.session.recovery
            && let Some(watermark) = &self.watermark
            && recovery.connection_id == watermark.connection_id
        {
            snapshot.session.acknowledged =
                snapshot.session.acknowledged.max(watermark.sequence_id);
        }
        let foreign_watermark = self
            .watermark
            .filter(|watermark| watermark.client_id != snapshot.client_id);

        let (command_sender, commands) = mpsc::unbounded_channel();
        let (messages, inbox) = mpsc::unbounded_channel();
        let (ready, is_resumed) = oneshot::channel();
        let stop_reason = Arc::new(OnceLock::new());
        let terms = SharedTerms::new(snapshot.session.terms.clone());
        let handle = Handle::new(
            settings.clone(),
            terms.clone(),
            command_sender,
            Arc::clone(&stop_reason),
        );
        let reading = Arc::new(Reading {
            has_reader: (settings.acknowledge == Acknowledge::Processed).into(),
            has_dropped: snapshot.has_passed_messages.into(),
            is_handling: false.into(),
        });
        let restored_state = snapshot.state.clone();
        let dialer = Dialer::new(self.get_url, self.tls, &settings, snapshot.client_id);
        let setup = Setup {
            settings,
            terms,
            dialer,
            store,
            commands,
            messages,
            reading: Arc::clone(&reading),
            stop_reason,
            foreign_watermark,
            ready,
            on_event: self.on_event,
            on_frame: self.on_frame,
        };
        let capacity_for = |request: &_| {
            let bytes = handle.check(request).unwrap_or_default();
            handle.try_capacity(bytes).ok()
        };
        tokio::spawn(Driver::new(setup, snapshot, capacity_for).run());
        let is_resumed = is_resumed
            .await
            .unwrap_or_else(|_| Err(handle.stop_error()))?;
        Ok(Client {
            handle: Arc::new(handle),
            inbox: Arc::new(Mutex::new(inbox)),
            reading,
            is_resumed,
            restored_state,
        })
    }

    /// Returns the settings with their defaults filled in, or an error if one is invalid.
    fn checked_settings(&self) -> Result<Settings, Error> {
        let mut settings = self.settings.clone();
        settings.acknowledge = match self.acknowledge {
            Some(acknowledge) => acknowledge,
            None if self.store.is_some() => Acknowledge::Next,
            None => Acknowledge::Received,
        };
        if settings.uses_watermark && settings.acknowledge != Acknowledge::Processed {
            // Otherwise a message could be acknowledged before the application has saved
            // the message's effect and watermark.
            return Err(Error::invalid(
                "watermark",
                "it needs Acknowledge::Processed",
            ));
        }
        if !(1..=OUTSTANDING_MAX).contains(&settings.max_outstanding) {
            return Err(Error::invalid(
                "max_outstanding",
                format!("it must be 1 to {OUTSTANDING_MAX}"),
            ));
        }
        if settings.response_timeout.as_millis() == 0 {
            return Err(Error::invalid(
                "response_timeout",
                "it must be at least 1 ms",
            ));
        }
        Ok(settings)
    }
}

impl std::fmt::Debug for Builder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder")
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}
