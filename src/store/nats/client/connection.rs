//! The main connection to NATS. It sends requests and classifies their failures as definite or indefinite. It
//! is not tied to any stream.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_nats::connection::State;
use async_nats::{
    Client, ConnectErrorKind, ConnectOptions, Event, HeaderMap, Message, ReconnectToServer, Request,
    RequestErrorKind, ServerAddr, Subscriber,
};
use bytes::Bytes;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::space::SpaceTracker;
use crate::store::nats::errors::{Result, definite, in_doubt, misconfigured, unreachable};
use crate::store::nats::settings::{NatsSettings, Timeouts};
use crate::store::{StoreError, StoreErrorCause};

/// The capacity of a subscription, in messages. The client drops any more, and the fetcher then reads them
/// from the stream.
pub const SUBSCRIPTION_MESSAGES_MAX: usize = 256;
/// The timeout of a request or a connection attempt.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two attempts.
pub const RETRY_PAUSE: Duration = Duration::from_millis(40);
/// The client disconnects from a server that is silent for three ping intervals.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before a standby dials its server again.
const STANDBY_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The part of `max_payload` that is left for headers, in bytes.
const HEADERS_BYTES: usize = 1024;

/// JetStream's error codes.
pub mod code {
    pub const ACCOUNT_FULL: u32 = 10002;
    pub const NO_PEERS: u32 = 10005;
    pub const SERVER_FULL: u32 = 10023;
    pub const TOO_MANY_STREAMS: u32 = 10027;
    pub const NO_MESSAGE: u32 = 10037;
    pub const NOT_FOR_ACCOUNT: u32 = 10039;
    pub const MESSAGE_TOO_LARGE: u32 = 10054;
    pub const NAME_IN_USE: u32 = 10058;
    pub const NO_STREAM: u32 = 10059;
    pub const SUBJECTS_OVERLAP: u32 = 10065;
    pub const WRONG_LAST_SEQUENCE: u32 = 10071;
    pub const NOT_CLUSTERED: u32 = 10074;
    pub const SEALED: u32 = 10109;
    pub const TOO_MANY_REQUESTS: u32 = 10167;
}

/// An error response from JetStream.
#[derive(Debug, Deserialize)]
pub struct JetStreamError {
    #[serde(default, rename = "err_code")]
    pub code: u32,
    #[serde(default)]
    description: String,
}

impl From<JetStreamError> for StoreError {
    /// An error is definite only if the leader returns it before proposing the message to its replicas.
    fn from(JetStreamError { code, description }: JetStreamError) -> Self {
        let text = format!("{description} (JetStream error {code})");
        match code {
            code::ACCOUNT_FULL | code::SERVER_FULL => {
                definite(StoreErrorCause::Full(format!("{text}: give JetStream more file storage")))
            }
            code::NO_PEERS => {
                unreachable(format!("{text}: a new stream needs nats_replicas running servers"))
            }
            code::TOO_MANY_STREAMS => misconfigured(format!("{text}: raise max_streams of the NATS account")),
            code::NOT_FOR_ACCOUNT => misconfigured(format!("{text}: enable JetStream for the NATS account")),
            code::SUBJECTS_OVERLAP => misconfigured(format!("{text}: choose another nats_prefix")),
            code::NOT_CLUSTERED => misconfigured(format!(
                "{text}: run three NATS servers as a cluster, or set nats_replicas = 1 and allow_single_replica = true"
            )),
            code::MESSAGE_TOO_LARGE | code::SEALED | code::TOO_MANY_REQUESTS | code::WRONG_LAST_SEQUENCE => {
                unreachable(text)
            }
            _ => in_doubt(unreachable(text)),
        }
    }
}

/// An idle connection to one URL (see `failover.rs`).
#[derive(Clone)]
pub struct Standby {
    pub address: ServerAddr,
    pub client: Client,
}

/// The server that the main connection dials next. Without one, the client picks at random.
#[derive(Clone, Default)]
pub struct NextServer(Arc<Mutex<Option<ServerAddr>>>);

impl NextServer {
    pub fn set(&self, address: ServerAddr) {
        *self.0.lock() = Some(address);
    }

    fn install(&self, options: ConnectOptions) -> ConnectOptions {
        let next = self.clone();
        options.reconnect_to_server_callback(move |pool, _| {
            let selected_server = next.0.lock().take().and_then(|next| {
                pool.into_iter()
                    .find(|server| (server.addr.host(), server.addr.port()) == (next.host(), next.port()))
            });
            std::future::ready(
                selected_server.map(|server| ReconnectToServer { addr: server.addr, delay: None }),
            )
        })
    }
}

pub struct Connection {
    pub client: Client,
    pub settings: NatsSettings,
    pub timeouts: Timeouts,
    /// Changes on each connect and disconnect.
    pub state_changes: watch::Receiver<()>,
    pub standbys: Vec<Standby>,
    pub space: Arc<SpaceTracker>,
    pub next_server: NextServer,
    /// Changes when a leader was not reached. The value is that leader's stream, if the request had one.
    pub leader_failures: watch::Sender<Option<String>>,
}

impl Connection {
    /// Connects to NATS. Afterwards the client reconnects automatically, without a limit on attempts.
    pub async fn open(settings: NatsSettings, timeouts: Timeouts) -> Result<Self> {
        let (state_sender, state_changes) = watch::channel(());
        let next_server = NextServer::default();
        let client =
            retry(timeouts.operation, || dial(&settings, &next_server, state_sender.clone())).await?;
        let (standbys, leader_failures) = (dial_standbys(&settings).await?, watch::Sender::default());
        let space = Arc::new(SpaceTracker::new(client.clone(), &settings));
        space.measure().await;
        Ok(Self { client, settings, timeouts, state_changes, standbys, space, next_server, leader_failures })
    }

    pub fn is_connected(&self) -> bool {
        self.client.connection_state() == State::Connected
    }

    /// Returns the number of connections made so far. It changes before anything is received over a new one.
    pub fn connect_count(&self) -> u64 {
        self.client.statistics().connects.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Returns the maximum payload of one message, in bytes.
    pub fn payload_bytes_max(&self) -> usize {
        self.client.max_payload().saturating_sub(HEADERS_BYTES)
    }

    /// Retries an operation on transient errors until the `operation` timeout, which outlasts an election.
    pub async fn with_retries<T, F: Future<Output = Result<T>>>(
        &self,
        attempt: impl FnMut() -> F,
    ) -> Result<T> {
        retry(self.timeouts.operation, attempt).await.map_err(|error| self.space.explain_error(error))
    }

    pub async fn subscribe(&self, subject: String) -> Result<Subscriber> {
        self.check_connected()?;
        timeout(REQUEST_TIMEOUT, self.client.subscribe(subject))
            .await
            .map_err(unreachable)?
            .map_err(unreachable)
    }

    /// Sends a request once. Returns `None` if the subject has no subscriber, so the request was not
    /// delivered.
    pub async fn request(
        &self,
        subject: &str,
        request: Request,
        time_limit: Duration,
    ) -> Result<Option<Message>> {
        self.check_connected()?;
        // The client's own timeout does not cover waiting for space in its queue.
        match timeout(time_limit, self.client.send_request(subject.to_owned(), request.timeout(None))).await {
            Ok(Ok(response)) => Ok(Some(response)),
            Ok(Err(error)) => match error.kind() {
                RequestErrorKind::NoResponders => Ok(None),
                RequestErrorKind::MaxPayloadExceeded => Err(unreachable(error)),
                _ => Err(in_doubt(unreachable(error))),
            },
            Err(_) => Err(in_doubt(unreachable(format!("no answer to {subject}")))),
        }
    }

    /// Calls the JetStream API once. Returns `None` if the response has the error code `tolerated_code`.
    pub async fn call<T: DeserializeOwned>(
        &self,
        operation: &str,
        body: &Value,
        tolerated_code: u32,
    ) -> Result<Option<T>> {
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        let outcome = match self
            .request_json(&format!("$JS.API.{operation}"), Request::new().payload(body), REQUEST_TIMEOUT)
            .await
        {
            Ok(Ok(response)) => Ok(Some(response)),
            Ok(Err(jetstream_error)) if jetstream_error.code == tolerated_code => Ok(None),
            // All API calls are safe to retry, so their failures can count as definite.
            Ok(Err(jetstream_error)) => Err(definite(StoreError::from(jetstream_error).cause)),
            Err(error) => Err(definite(error.cause)),
        };
        outcome.inspect_err(|error| self.report_failure(None, error))
    }

    /// Makes one attempt to store a message, and returns its sequence. A definite failure has stored nothing.
    pub async fn publish(
        &self,
        subject: &str,
        headers: Option<HeaderMap>,
        bytes: Bytes,
        time_limit: Duration,
    ) -> Result<u64> {
        #[derive(Deserialize)]
        struct Ack {
            seq: u64,
        }
        let request = headers.into_iter().fold(Request::new().payload(bytes), Request::headers);
        let outcome = self.request_json::<Ack>(subject, request, time_limit).await?.map_err(StoreError::from);
        if outcome.as_ref().err().is_none_or(StoreError::is_full) {
            self.space.set_rejecting(outcome.is_err());
        }
        outcome.map(|ack| ack.seq)
    }

    /// Reports a failed request to a stream's leader. If another server reaches that leader, the connection
    /// moves there.
    pub fn report_failure(&self, stream: Option<&str>, error: &StoreError) {
        if error.is_transient() {
            self.leader_failures.send_replace(stream.map(str::to_owned));
        }
    }

    async fn request_json<T: DeserializeOwned>(
        &self,
        subject: &str,
        request: Request,
        time_limit: Duration,
    ) -> Result<Result<T, JetStreamError>> {
        #[derive(Deserialize)]
        struct ErrorEnvelope {
            error: Option<JetStreamError>,
        }
        let no_responders_error = || {
            unreachable(format!("no server answers {subject}: are most of the servers up, with JetStream?"))
        };
        let response =
            self.request(subject, request, time_limit).await?.ok_or_else(no_responders_error)?.payload;
        let parse_error =
            |error| in_doubt(unreachable(format!("the answer to {subject} can't be read: {error}")));
        match serde_json::from_slice::<ErrorEnvelope>(&response).map_err(parse_error)?.error {
            Some(jetstream_error) => Ok(Err(jetstream_error)),
            None => serde_json::from_slice(&response).map(Ok).map_err(parse_error),
        }
    }

    /// Fails while disconnected. The client would otherwise buffer the request and send it after
    /// reconnecting, which would make the failure indefinite.
    fn check_connected(&self) -> Result<()> {
        if self.is_connected() { Ok(()) } else { Err(unreachable("no server is connected")) }
    }
}

async fn retry<T, F: Future<Output = Result<T>>>(
    time_limit: Duration,
    mut attempt: impl FnMut() -> F,
) -> Result<T> {
    let started_at = Instant::now();
    loop {
        match attempt().await {
            Err(error) if error.is_transient() && started_at.elapsed() < time_limit => {
                sleep(RETRY_PAUSE).await
            }
            outcome => return outcome,
        }
    }
}

/// Returns the options that the main connection and the standbys share.
async fn common_options(settings: &NatsSettings) -> Result<ConnectOptions> {
    let mut options = ConnectOptions::new()
        .name("oncewire")
        // Advertised addresses may bypass a proxy or be unreachable.
        .ignore_discovered_servers()
        .ping_interval(PING_INTERVAL)
        .connection_timeout(REQUEST_TIMEOUT)
        .max_reconnects(None);
    if let Some(path) = &settings.credentials {
        let credentials_error =
            |error| misconfigured(format!("nats_credentials {} can't be used: {error}", path.display()));
        options = options.credentials_file(path).await.map_err(credentials_error)?;
    }
    if let Some((user, password)) = settings.user_and_password.clone() {
        options = options.user_and_password(user, password);
    }
    if let Some(path) = settings.tls_ca.clone() {
        options = options.add_root_certificates(path).require_tls(true);
    }
    Ok(options)
}

/// Starts to connect to each URL in the background, unless there is only one server.
async fn dial_standbys(settings: &NatsSettings) -> Result<Vec<Standby>> {
    let mut standbys = Vec::new();
    if settings.replicas == 1 && settings.urls.len() == 1 {
        return Ok(standbys);
    }
    for address in settings.urls.iter().filter_map(|url| url.parse::<ServerAddr>().ok()) {
        let options = common_options(settings)
            .await?
            .name("oncewire standby")
            .retry_on_initial_connect()
            .reconnect_delay_callback(|attempts| STANDBY_RETRY_PAUSE * u32::from(attempts > 1));
        // Only a bad setting fails here, and the main connection has reported that.
        if let Ok(client) = options.connect(address.clone()).await {
            standbys.push(Standby { address, client });
        }
    }
    Ok(standbys)
}

async fn dial(
    settings: &NatsSettings,
    next_server: &NextServer,
    state_sender: watch::Sender<()>,
) -> Result<Client> {
    let options = next_server
        .install(common_options(settings).await?)
        .reconnect_delay_callback(|attempts| RETRY_PAUSE * attempts.saturating_sub(1).min(5) as u32)
        .subscription_capacity(SUBSCRIPTION_MESSAGES_MAX)
        .event_callback(move |event| {
            match &event {
                Event::Connected => tracing::info!("connected to NATS"),
                Event::Disconnected => tracing::warn!("the connection to NATS is lost; reconnecting"),
                Event::ServerError(error) => tracing::warn!(%error, "NATS reports an error"),
                event => tracing::debug!(%event, "an event of the NATS client"),
            }
            state_sender.send_if_modified(|()| matches!(event, Event::Connected | Event::Disconnected));
            std::future::ready(())
        });
    options.connect(&settings.urls).await.map_err(|error| match error.kind() {
        ConnectErrorKind::Authentication | ConnectErrorKind::AuthorizationViolation => {
            misconfigured("NATS refuses the login: check nats_credentials, or nats_user and nats_password")
        }
        // The client reports an untrusted certificate as an I/O error.
        kind if kind == ConnectErrorKind::Tls || error.to_string().contains("certificate") => {
            misconfigured(format!("{error}: check nats_tls_ca and the certificates of the NATS servers"))
        }
        // Omit the error's text, which may quote a URL with a password.
        ConnectErrorKind::ServerParse | ConnectErrorKind::Configuration => {
            misconfigured("nats_urls can't be used: write each as nats://HOST:PORT or tls://HOST:PORT")
        }
        _ => unreachable(format!("{error}: check nats_urls, and that the servers run")),
    })
}
