//! The one connection to NATS: requests, and which of their failures are certain. It knows no particular stream.

use std::time::{Duration, Instant};

use async_nats::connection::State;
use async_nats::{
    Client, ConnectErrorKind, ConnectOptions, Event, HeaderMap, Message, Request, RequestErrorKind,
    Subscriber,
};
use bytes::Bytes;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::errors::{Result, definite, in_doubt, unfit, unreachable};
use super::settings::{NatsSettings, Patience};
use crate::store::{StoreError, StoreErrorCause};

/// Messages that may wait in one subscription. The client drops further ones, and the feed reads them again.
pub(super) const SUBSCRIPTION_MESSAGES_MAX: usize = 256;
/// How long the answer to a question, or a new connection, is waited for.
pub(super) const ANSWER_WAIT: Duration = Duration::from_secs(2);
/// The pause between two attempts.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(40);
/// The client leaves a server that is silent for three of these.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A server that answers pings may still be cut off from the others. It is left when nothing has worked for so long.
const USELESS_SERVER_WAIT: Duration = Duration::from_secs(5);
/// The part of `max_payload` that is left for headers, in bytes.
const HEADERS_BYTES: usize = 1024;

/// JetStream's error codes.
pub(super) mod code {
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

/// An error that JetStream answers with.
#[derive(Debug, Deserialize)]
pub(super) struct Refusal {
    #[serde(default, rename = "err_code")]
    pub code: u32,
    #[serde(default)]
    description: String,
}

impl From<Refusal> for StoreError {
    /// Only errors that a leader gives before it proposes a message are definite.
    fn from(Refusal { code, description }: Refusal) -> Self {
        let text = format!("{description} (JetStream error {code})");
        match code {
            code::ACCOUNT_FULL | code::SERVER_FULL => {
                definite(StoreErrorCause::Full(format!("{text}: give JetStream more file storage")))
            }
            code::NO_PEERS => {
                unreachable(format!("{text}: a new stream needs nats_replicas running servers"))
            }
            code::TOO_MANY_STREAMS => unfit(format!("{text}: raise max_streams of the NATS account")),
            code::NOT_FOR_ACCOUNT => unfit(format!("{text}: enable JetStream for the NATS account")),
            code::SUBJECTS_OVERLAP => unfit(format!("{text}: choose another nats_prefix")),
            code::NOT_CLUSTERED => unfit(format!(
                "{text}: run three NATS servers as a cluster, or set nats_replicas = 1 and allow_single_replica = true"
            )),
            code::MESSAGE_TOO_LARGE | code::SEALED | code::TOO_MANY_REQUESTS | code::WRONG_LAST_SEQUENCE => {
                unreachable(text)
            }
            _ => in_doubt(unreachable(text)),
        }
    }
}

pub(super) struct Connection {
    pub client: Client,
    pub settings: NatsSettings,
    pub patience: Patience,
    /// Changes when the connection is lost or made.
    pub changes: watch::Receiver<()>,
    failing_since: Mutex<Option<Instant>>,
}

impl Connection {
    /// Connects. From then on the client reconnects by itself, for ever.
    pub async fn open(settings: NatsSettings, patience: Patience) -> Result<Self> {
        let (changed, changes) = watch::channel(());
        let client = retry(patience.give_up, || dial(&settings, changed.clone())).await?;
        Ok(Self { client, settings, patience, changes, failing_since: Mutex::default() })
    }

    pub fn is_connected(&self) -> bool {
        self.client.connection_state() == State::Connected
    }

    /// Counts the connections made. It changes before anything is received over a new one.
    pub fn number(&self) -> u64 {
        self.client.statistics().connects.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// The most bytes that one message may carry.
    pub fn payload_bytes_max(&self) -> usize {
        self.client.max_payload().saturating_sub(HEADERS_BYTES)
    }

    /// Repeats an operation while its failure may pass, for longer than an election takes.
    pub async fn patiently<T, F: Future<Output = Result<T>>>(&self, attempt: impl FnMut() -> F) -> Result<T> {
        retry(self.patience.give_up, attempt).await
    }

    pub async fn subscribe(&self, subject: String) -> Result<Subscriber> {
        self.check_connected()?;
        timeout(ANSWER_WAIT, self.client.subscribe(subject)).await.map_err(unreachable)?.map_err(unreachable)
    }

    /// Makes one request. None means that nobody listens, so nobody got it.
    pub async fn request(&self, subject: &str, request: Request, wait: Duration) -> Result<Option<Message>> {
        self.check_connected()?;
        // The client's own timeout does not cover the wait for room in its queue.
        match timeout(wait, self.client.send_request(subject.to_owned(), request.timeout(None))).await {
            Ok(Ok(answer)) => Ok(Some(answer)),
            Ok(Err(error)) => match error.kind() {
                RequestErrorKind::NoResponders => Ok(None),
                RequestErrorKind::MaxPayloadExceeded => Err(unreachable(error)),
                _ => Err(in_doubt(unreachable(error))),
            },
            Err(_) => Err(in_doubt(unreachable(format!("no answer to {subject}")))),
        }
    }

    /// Makes one call of the JetStream API. None means that it was refused with the code `expected`.
    pub async fn call<T: DeserializeOwned>(
        &self,
        operation: &str,
        body: &Value,
        expected: u32,
    ) -> Result<Option<T>> {
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        match self.exchange(&format!("$JS.API.{operation}"), Request::new().payload(body), ANSWER_WAIT).await
        {
            Ok(Ok(answer)) => Ok(Some(answer)),
            Ok(Err(refusal)) if refusal.code == expected => Ok(None),
            // Each call may be repeated, so doubt does not matter.
            Ok(Err(refusal)) => Err(definite(StoreError::from(refusal).cause)),
            Err(error) => Err(definite(error.cause)),
        }
    }

    /// Makes one attempt to store a message, and returns its sequence. A definite failure has stored nothing.
    pub async fn publish(
        &self,
        subject: &str,
        headers: Option<HeaderMap>,
        bytes: Bytes,
        wait: Duration,
    ) -> Result<u64> {
        #[derive(Deserialize)]
        struct Ack {
            seq: u64,
        }
        let request = headers.into_iter().fold(Request::new().payload(bytes), Request::headers);
        let ack: Ack = self.exchange(subject, request, wait).await??;
        self.note_success();
        Ok(ack.seq)
    }

    /// A leader was heard through this server.
    pub fn note_success(&self) {
        *self.failing_since.lock() = None;
    }

    /// A leader was not heard. If that has lasted too long, another server is tried.
    pub async fn note_failure(&self) {
        let is_useless = {
            let mut since = self.failing_since.lock();
            *since = since.or(Some(Instant::now())).filter(|_| self.is_connected());
            since.take_if(|since| since.elapsed() >= USELESS_SERVER_WAIT).is_some()
        };
        if is_useless && self.settings.replicas > 1 {
            // If this fails, the client is reconnecting already.
            let _ = timeout(RETRY_PAUSE, self.client.force_reconnect()).await;
        }
    }

    async fn exchange<T: DeserializeOwned>(
        &self,
        subject: &str,
        request: Request,
        wait: Duration,
    ) -> Result<Result<T, Refusal>> {
        #[derive(Deserialize)]
        struct Outcome {
            error: Option<Refusal>,
        }
        let nobody = || {
            unreachable(format!("no server answers {subject}: are most of the servers up, with JetStream?"))
        };
        let answer = self.request(subject, request, wait).await.and_then(|answer| answer.ok_or_else(nobody));
        if answer.is_err() {
            self.note_failure().await;
        }
        let answer = answer?.payload;
        let unreadable =
            |error| in_doubt(unreachable(format!("the answer to {subject} can't be read: {error}")));
        match serde_json::from_slice::<Outcome>(&answer).map_err(unreadable)?.error {
            Some(refusal) => Ok(Err(refusal)),
            None => serde_json::from_slice(&answer).map(Ok).map_err(unreadable),
        }
    }

    /// The client would keep a request and send it after it has reconnected. Refusing it here keeps the failure certain.
    fn check_connected(&self) -> Result<()> {
        if self.is_connected() { Ok(()) } else { Err(unreachable("no server is connected")) }
    }
}

async fn retry<T, F: Future<Output = Result<T>>>(
    limit: Duration,
    mut attempt: impl FnMut() -> F,
) -> Result<T> {
    let began = Instant::now();
    loop {
        match attempt().await {
            Err(error) if error.may_pass() && began.elapsed() < limit => sleep(RETRY_PAUSE).await,
            outcome => return outcome,
        }
    }
}

async fn dial(settings: &NatsSettings, changed: watch::Sender<()>) -> Result<Client> {
    let mut options = ConnectOptions::new()
        .name("oncewire")
        // What servers advertise may bypass a proxy, or be out of reach.
        .ignore_discovered_servers()
        .ping_interval(PING_INTERVAL)
        .connection_timeout(ANSWER_WAIT)
        .max_reconnects(None)
        .reconnect_delay_callback(|attempts| RETRY_PAUSE * attempts.saturating_sub(1).min(5) as u32)
        .subscription_capacity(SUBSCRIPTION_MESSAGES_MAX)
        .event_callback(move |event| {
            match &event {
                Event::Connected => tracing::info!("connected to NATS"),
                Event::Disconnected => tracing::warn!("the connection to NATS is lost; reconnecting"),
                Event::ServerError(error) => tracing::warn!(%error, "NATS reports an error"),
                event => tracing::debug!(%event, "an event of the NATS client"),
            }
            changed.send_if_modified(|()| matches!(event, Event::Connected | Event::Disconnected));
            std::future::ready(())
        });
    if let Some(path) = &settings.credentials {
        let unusable = |error| unfit(format!("nats_credentials {} can't be used: {error}", path.display()));
        options = options.credentials_file(path).await.map_err(unusable)?;
    }
    if let Some((user, password)) = settings.user_and_password.clone() {
        options = options.user_and_password(user, password);
    }
    if let Some(path) = settings.tls_ca.clone() {
        options = options.add_root_certificates(path).require_tls(true);
    }
    options.connect(&settings.urls).await.map_err(|error| match error.kind() {
        ConnectErrorKind::Authentication | ConnectErrorKind::AuthorizationViolation => {
            unfit("NATS refuses the login: check nats_credentials, or nats_user and nats_password")
        }
        // The client reports an untrusted certificate as an I/O error.
        kind if kind == ConnectErrorKind::Tls || error.to_string().contains("certificate") => {
            unfit(format!("{error}: check nats_tls_ca and the certificates of the NATS servers"))
        }
        // Without the error's text, which may quote a URL with a password.
        ConnectErrorKind::ServerParse | ConnectErrorKind::Configuration => {
            unfit("nats_urls can't be used: write each as nats://HOST:PORT or tls://HOST:PORT")
        }
        _ => unreachable(format!("{error}: check nats_urls, and that the servers run")),
    })
}
