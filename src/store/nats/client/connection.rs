//! The main connection to NATS. It sends requests and classifies their failures as definite (nothing was
//! stored) or indefinite (the request may have taken effect). It is not tied to any stream. The failover task
//! (`failover.rs`) moves the main connection to another server if the current one can't reach a leader. It
//! finds a better server through the standbys.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_nats::connection::State;
use async_nats::jetstream::response::Response;
use async_nats::jetstream::{self, ErrorCode};
use async_nats::{
    Client, ConnectOptions, Event, HeaderMap, Message, ReconnectToServer, Request,
    RequestErrorKind, ServerAddr,
};
use bytes::Bytes;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::api::{ApiError, NO_RESPONDERS_ADVICE};
use super::login::Login;
use super::monitor::Monitor;
use super::read_budget::ReadBudget;
use super::router::{ROUTER_MESSAGES_MAX, Requester, Route, Router};
use super::space::SpaceTracker;
use super::standby::{self, Standby};
use crate::store::error::{Result, definite, in_doubt};
use crate::store::nats::errors::{
    CONNECTIONS_ADVICE, is_connection_limit, misconfigured, transient,
};
use crate::store::nats::settings::{NatsSettings, Timeouts, server_name};
use crate::store::{StoreError, StoreErrorCause};
use crate::telemetry::KeyedLogThrottle;

/// The largest number of NATS subscriptions on one connection. The main connection has two for responses, two
/// for probes, and one for the new messages of all logs.
pub const SUBSCRIPTIONS_MAX: usize = 5;
/// The timeout of a request. Its wait behind other messages does not count (`timeouts.rs`).
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a failed operation is retried.
pub const RETRY_PAUSE: Duration = Duration::from_millis(40);
/// The part of the server's message size limit (`max_payload`) that is reserved for headers, in bytes.
const HEADERS_BYTES: usize = 1024;
const SERVER_ERROR: &str = "NATS reports an error";
const RECONNECT_FAILURE: &str = "a NATS server can't be connected to";

/// The server that the main connection dials next. It is used for one attempt and then cleared. If none is
/// set, the NATS client picks a server at random.
#[derive(Clone, Default)]
pub struct NextServer(Arc<Mutex<Option<ServerAddr>>>);

impl NextServer {
    pub fn set(&self, address: ServerAddr) {
        *self.0.lock() = Some(address);
    }

    /// Adds a reconnect callback to `options`. The callback selects the server that was passed to `set`, if
    /// any, or else the only URL of `settings`. It also logs why earlier connection attempts failed.
    fn install(&self, options: ConnectOptions, settings: &NatsSettings) -> ConnectOptions {
        let next = self.clone();
        let settings = settings.clone();
        // By default, dial the only URL rather than an address of it, which may have left DNS since a move.
        let default = settings.only_server();
        let throttle = KeyedLogThrottle::new(RECONNECT_FAILURE);
        options.reconnect_to_server_callback(move |pool, _| {
            for failed in &pool {
                let Some(error) = &failed.last_error else {
                    continue;
                };
                let server = server_name(failed.addr.as_url_str());
                if throttle.should_log(&format!("{server}: {error}"), Instant::now()) {
                    // If a renewed TLS file is unusable, the client's own error names neither the file nor the flaw.
                    let tls_problem = settings
                        .check_tls_files()
                        .err()
                        .map(tracing::field::display);
                    let advice = is_connection_limit(error).then_some(CONNECTIONS_ADVICE);
                    tracing::warn!(%server, %error, tls_problem, advice, "{RECONNECT_FAILURE}");
                }
            }
            let next = next.0.lock().take().or_else(|| default.clone());
            let address = next.and_then(|next| {
                let mut addresses = pool.into_iter().map(|server| server.addr);
                addresses
                    .find(|address| (address.host(), address.port()) == (next.host(), next.port()))
            });
            std::future::ready(address.map(|addr| ReconnectToServer { addr, delay: None }))
        })
    }
}

/// The connections of one process to NATS, and the state that all its streams share.
pub struct Connection {
    /// The main connection, which carries all reads and writes.
    pub client: Client,
    /// Sends requests over `client` that may get several responses or none.
    pub requester: Requester,
    /// Each read that may be large reserves a part of this first.
    pub reads: ReadBudget,
    /// The new messages of all logs. `None` for a command-line tool, which does not read every hub.
    live_messages: Option<Router>,
    /// The JetStream API over `client`. Pass its requests to [`Connection::call`].
    pub jetstream: jetstream::Context,
    /// The client for the servers' HTTP monitoring ports.
    pub monitor: Monitor,
    pub settings: NatsSettings,
    pub timeouts: Timeouts,
    /// Notified each time that the main connection connects or disconnects.
    pub state_changes: watch::Receiver<()>,
    /// An idle connection to each server, or `None` if there is no other server to move to.
    pub standbys: Option<watch::Receiver<Vec<Standby>>>,
    /// The estimate of the free storage in NATS.
    pub space: Arc<SpaceTracker>,
    /// The server that the failover task has chosen for the next reconnect, if any.
    pub next_server: NextServer,
    /// Notifies the failover task of requests that failed with a transient error. The value is the name of
    /// the stream that the latest failed request concerned, if any.
    pub leader_failures: watch::Sender<Option<String>>,
    /// Creates the options for further connections.
    pub login: Login,
    /// Set when a message is refused because it exceeds `max_payload`. A background task (`payload_limit.rs`)
    /// clears the flag, and checks whether the limit has been raised.
    pub has_refused_payload: AtomicBool,
    /// The error for the latest operation that the NATS user's permissions or limits did not allow, if any.
    denial: watch::Receiver<Option<StoreError>>,
}

impl Connection {
    /// Connects to NATS, starts to connect the standbys, and measures the free space. Afterwards the client
    /// reconnects automatically, without a limit on attempts.
    pub async fn open(
        settings: NatsSettings,
        timeouts: Timeouts,
        is_gateway: bool,
    ) -> Result<Self> {
        let (state_sender, state_changes) = watch::channel(());
        let (denial_sender, denial) = watch::channel(None);
        let events = Events {
            state_changes: state_sender,
            denial: denial_sender,
            prefix: settings.prefix.clone(),
            error_throttle: Arc::new(KeyedLogThrottle::new(SERVER_ERROR)),
        };
        let next_server = NextServer::default();
        let (client, login) = retry(timeouts.operation, || {
            dial(&settings, &next_server, &events)
        })
        .await?;
        let standbys = standby::spawn(&settings, &login);
        let requester = Requester::start(client.clone()).await?;
        let mut live_messages = None;
        if is_gateway {
            live_messages = Some(Router::start(&client, settings.subject("live.*")).await?);
        }
        let leader_failures = watch::Sender::default();
        let jetstream = jetstream::new(client.clone());
        let monitor = Monitor::new()?;
        let space = Arc::new(SpaceTracker::new(
            requester.clone(),
            monitor.clone(),
            &settings,
        ));
        space.measure().await;
        Ok(Self {
            reads: ReadBudget::new(client.statistics()),
            client,
            requester,
            live_messages,
            jetstream,
            monitor,
            settings,
            timeouts,
            state_changes,
            standbys,
            space,
            next_server,
            leader_failures,
            login,
            has_refused_payload: AtomicBool::new(false),
            denial,
        })
    }

    /// Runs `operation`, but fails as soon as NATS reports a permissions violation or too many subscriptions
    /// on this connection, or at once if it has before. The error names what the NATS user needs. NATS does
    /// not answer a denied request, so the operation itself could only time out.
    pub async fn unless_denied<T>(&self, operation: impl Future<Output = Result<T>>) -> Result<T> {
        let mut denial = self.denial.clone();
        let denied = async { denial.wait_for(Option::is_some).await.ok()?.clone() };
        tokio::select! {
            biased;
            Some(error) = denied => Err(error),
            outcome = operation => outcome,
        }
    }

    /// Returns the error for a message of `bytes` that exceeds `max_payload`. Also asks the background task
    /// to check whether that limit has been raised.
    pub fn too_large(&self, bytes: usize) -> StoreError {
        self.has_refused_payload.store(true, Ordering::Relaxed);
        definite(StoreErrorCause::TooLarge { bytes })
    }

    pub fn is_connected(&self) -> bool {
        self.client.connection_state() == State::Connected
    }

    /// Returns how many times the main connection has been established. After a reconnect, the count rises
    /// before any message is received on the new connection.
    pub fn connect_count(&self) -> u64 {
        self.client.statistics().connects.load(Ordering::Relaxed)
    }

    /// Returns the maximum payload of one message, in bytes.
    pub fn payload_bytes_max(&self) -> usize {
        self.client.max_payload().saturating_sub(HEADERS_BYTES)
    }

    /// Repeats `attempt` on transient errors until `timeouts.operation` has passed, which by default outlasts
    /// the election of a leader. If the last error is transient and the storage of NATS is exhausted, the
    /// returned error names the lack of space as its cause.
    pub async fn with_retries<T, F: Future<Output = Result<T>>>(
        &self,
        attempt: impl FnMut() -> F,
    ) -> Result<T> {
        retry(self.timeouts.operation, attempt)
            .await
            .map_err(|error| self.space.explain_error(error))
    }

    /// Starts to receive the copies of a log's new messages, which NATS sends to `live_subject`.
    pub async fn follow(&self, live_subject: String) -> Result<Route> {
        self.check_connected()?;
        if let Some(router) = &self.live_messages {
            return Ok(router.route(live_subject));
        }
        let start = Router::start(&self.client, live_subject.clone());
        let router = timeout(REQUEST_TIMEOUT, start).await.map_err(transient)??;
        Ok(router.route(live_subject))
    }

    /// Sends a request once, and waits up to `time_limit` for the response. Returns `None` if the subject has
    /// no subscriber, in which case the request was not delivered.
    async fn request(
        &self,
        subject: &str,
        request: Request,
        time_limit: Duration,
    ) -> Result<Option<Message>> {
        self.check_connected()?;
        let bytes = request.payload.as_ref().map_or(0, Bytes::len);
        // The NATS client's own timeout does not cover waiting for space in its send queue.
        let response = self
            .client
            .send_request(subject.to_owned(), request.timeout(None));
        match self.requester.timeout(time_limit, response).await {
            Some(Ok(response)) => Ok(Some(response)),
            Some(Err(error)) => match error.kind() {
                RequestErrorKind::NoResponders => Ok(None),
                RequestErrorKind::MaxPayloadExceeded => Err(self.too_large(bytes)),
                _ => Err(in_doubt(transient(error))),
            },
            None => Err(in_doubt(transient(format!("no response to {subject}")))),
        }
    }

    /// Runs one JetStream API `request` under the request timeout. `stream` is the stream that it concerns,
    /// if any. Returns `None` if the response has the error code `tolerated_code`, such as "stream not
    /// found". Transient failures are reported to the failover task.
    pub async fn call<T>(
        &self,
        stream: Option<&str>,
        tolerated_code: ErrorCode,
        request: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<Option<T>> {
        let attempt = async {
            self.check_connected()?;
            // The NATS client's own timeout does not cover waiting for space in its send queue.
            match self.requester.timeout(REQUEST_TIMEOUT, request).await {
                Some(Ok(response)) => Ok(Some(response)),
                Some(Err(error)) if error.code == Some(tolerated_code) => Ok(None),
                // Report the failure as definite, even if the call may have taken effect. The difference
                // matters only where a retry could do something twice, and all API calls are safe to repeat.
                Some(Err(error)) => Err(definite(StoreError::from(error).cause)),
                None => Err(transient(format!(
                    "no response from {}",
                    stream.unwrap_or("JetStream")
                ))),
            }
        };
        let result = attempt.await;
        if let Err(error) = &result {
            self.report_failure(stream, error);
        }
        result
    }

    /// Sends a JetStream API request that `async_nats` has no suitable method for. Pass the future to
    /// [`Connection::call`]. `subject` is relative to `$JS.API`.
    pub async fn api_request<T: DeserializeOwned>(
        &self,
        subject: String,
        body: &Value,
    ) -> Result<T, ApiError> {
        match self.jetstream.request(subject, body).await {
            Ok(Response::Ok(response)) => Ok(response),
            Ok(Response::Err { error }) => Err(error.into()),
            Err(error) => Err(ApiError::without_response(&error)),
        }
    }

    /// Makes one attempt to store a message, and returns its sequence number in the stream. A definite
    /// failure has stored nothing. A success, or a rejection for lack of space, is also recorded in
    /// `self.space`.
    ///
    /// This sends a plain NATS request, because `jetstream::Context::publish` has two drawbacks. It uses the
    /// same time limit for every attempt. And it limits the number of attempts in flight, including those
    /// that the caller has abandoned. Most attempts are abandoned here: an append stops waiting for the
    /// response once its message has been read back from the stream.
    pub async fn publish(
        &self,
        subject: &str,
        headers: Option<HeaderMap>,
        bytes: Bytes,
        time_limit: Duration,
    ) -> Result<u64> {
        #[derive(Deserialize)]
        struct Ack {
            error: Option<jetstream::Error>,
            seq: Option<u64>,
        }
        let mut request = Request::new().payload(bytes);
        if let Some(headers) = headers {
            request = request.headers(headers);
        }
        let Some(response) = self.request(subject, request, time_limit).await? else {
            return Err(transient(format!(
                "no server responds to {subject}: {NO_RESPONDERS_ADVICE}"
            )));
        };
        let outcome: Result<u64> = match serde_json::from_slice(&response.payload) {
            Ok(Ack {
                error: Some(error), ..
            }) => Err(ApiError::from(error).into()),
            Ok(Ack {
                seq: Some(sequence),
                ..
            }) => Ok(sequence),
            _ => Err(in_doubt(transient(format!(
                "the response to {subject} is malformed"
            )))),
        };
        match &outcome {
            Ok(_) => self.space.set_rejecting(false),
            Err(error) if error.is_full() => self.space.set_rejecting(true),
            Err(_) => {}
        }
        outcome
    }

    /// Reports a failed request to the failover task, if the error is transient. If another server reaches
    /// the stream's leader, that task moves the main connection there.
    pub fn report_failure(&self, stream: Option<&str>, error: &StoreError) {
        if error.is_transient() {
            self.leader_failures.send_replace(stream.map(str::to_owned));
        }
    }

    /// Fails while disconnected. The client would otherwise buffer the request and send it after
    /// reconnecting, which would make the failure indefinite.
    fn check_connected(&self) -> Result<()> {
        if self.is_connected() {
            Ok(())
        } else {
            Err(transient("no server is connected"))
        }
    }
}

/// Repeats `attempt` on transient errors until `time_limit` has passed.
async fn retry<T, F: Future<Output = Result<T>>>(
    time_limit: Duration,
    mut attempt: impl FnMut() -> F,
) -> Result<T> {
    let started_at = Instant::now();
    loop {
        match attempt().await {
            Err(error) if error.is_transient() && started_at.elapsed() < time_limit => {}
            outcome => return outcome,
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Makes one attempt to open the main connection. Returns it with the login that worked.
///
/// A NATS server with TLS either sends a plaintext greeting before the TLS handshake, or expects the
/// handshake first. If the settings require TLS, this starts with the handshake. After a transient failure,
/// it connects once more and waits for the greeting. It tries them in this order because a wrong first guess
/// then fails at once, on the server's greeting, whereas waiting for a greeting that never comes would take a
/// timeout.
async fn dial(
    settings: &NatsSettings,
    next_server: &NextServer,
    events: &Events,
) -> Result<(Client, Login)> {
    let mut login = Login::new(settings)?;
    login.is_tls_first = settings.requires_tls();
    loop {
        let events = events.clone();
        let options = next_server
            .install(login.options(), settings)
            .name("oncewire")
            .reconnect_delay_callback(|attempts| {
                RETRY_PAUSE * attempts.saturating_sub(1).min(5) as u32
            })
            .subscription_capacity(ROUTER_MESSAGES_MAX)
            .event_callback(move |event| {
                events.report(&event);
                std::future::ready(())
            });
        let error = match options.connect(&settings.urls).await {
            Ok(client) => return Ok((client, login)),
            Err(error) => error,
        };
        if is_connection_limit(&error.to_string()) {
            // This is transient, because a gateway that is stopping may be about to free its connections.
            let servers = settings.server_names();
            return Err(transient(format!(
                "tried {servers}: {error}: {CONNECTIONS_ADVICE}"
            )));
        }
        let error = login.explain(&error);
        if !error.is_transient() || !login.is_tls_first {
            return Err(error);
        }
        login.is_tls_first = false;
    }
}

/// Logs the events of the main connection, and passes connects, disconnects and permission errors on to the
/// [`Connection`].
#[derive(Clone)]
struct Events {
    state_changes: watch::Sender<()>,
    denial: watch::Sender<Option<StoreError>>,
    /// The configured `nats_prefix`, for error messages.
    prefix: String,
    error_throttle: Arc<KeyedLogThrottle<String>>,
}

impl Events {
    fn report(&self, event: &Event) {
        match event {
            Event::Connected => tracing::info!("connected to NATS"),
            Event::Disconnected => tracing::warn!("the connection to NATS is lost; reconnecting"),
            Event::ServerError(error) => self.report_error(error.to_string()),
            event => tracing::debug!(%event, "NATS client event"),
        }
        if matches!(event, Event::Connected | Event::Disconnected) {
            self.state_changes.send_replace(());
        }
    }

    fn report_error(&self, mut error: String) {
        // Throttle by the text before the quoted subject. The subject may be a reply subject that differs for
        // each request, which would make every error look new.
        let kind = error.split('"').next().unwrap_or_default().to_owned();
        if kind.to_ascii_lowercase().contains("permissions violation") {
            let prefix = &self.prefix;
            error += &format!(
                ": allow the NATS user to publish to {prefix}.>, $JS.API.> and _INBOX.>, and to subscribe to \
                 {prefix}.> and _INBOX.>"
            );
            self.denial.send_replace(Some(misconfigured(&error)));
        }
        if kind.to_ascii_lowercase().contains("maximum subscriptions") {
            error += &format!(
                ": raise max_subscriptions of the NATS servers, account and user to at least {SUBSCRIPTIONS_MAX}"
            );
            self.denial.send_replace(Some(misconfigured(&error)));
        }
        if self.error_throttle.should_log(&kind, Instant::now()) {
            tracing::warn!(%error, "{SERVER_ERROR}");
        }
    }
}
