//! A single WebSocket connection, independent of any session.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, SinkExt as _, StreamExt as _};
use oncewire_protocol::client::{Frame, Input, Recovery, SocketId};
use oncewire_protocol::wire::{FrameKind, SequenceId};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_tungstenite::tungstenite::handshake::client::Response;
use tokio_tungstenite::tungstenite::protocol::frame::Frame as Fragment;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, ClientRequestBuilder, Message};
use tokio_tungstenite::{WebSocketStream, client_async_with_config};
use tokio_util::either::Either;
use url::Url;
use uuid::Uuid;

use crate::error::{BLOCKING_STATUSES, ConnectError};
use crate::settings::{Protocol, Settings};
use crate::watermark::REWIND_REFUSAL;

/// The timeout for the gateway's reply to a close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for an attempt to have a tombstone forgotten. All requests wait for that, so it must be enough on the
/// slowest link.
const FORGET_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause before the next attempt.
const FORGET_PAUSE: Duration = Duration::from_millis(500);
/// The size of the largest message that the client receives. It is above anything that a gateway sends: the highest
/// `message_bytes_max` is 64 MiB, and JSON can take six bytes for one of text.
const RECEIVED_BYTES_MAX: usize = 400 << 20;
/// The maximum number of characters kept from an error response. A proxy may send a whole page.
const ERROR_BODY_CHARS_MAX: usize = 300;
/// The size of the fragments of a large message, and the amount of data after which a WebSocket ping is sent. At
/// 2 kB/s, the pongs still come within the default response timeout.
const FRAGMENT_BYTES_MAX: usize = 8 * 1024;
/// The payload of those pings. It tells their pongs from those that a proxy may send unasked.
const PROGRESS_PING: Bytes = Bytes::from_static(b"progress");
/// A message that has been arriving for this long counts as a long transfer.
const LONG_TRANSFER: Duration = Duration::from_millis(100);

/// The application's callback that returns the client URL.
pub(crate) type UrlSource = Box<
    dyn Fn() -> BoxFuture<'static, Result<String, Box<dyn std::error::Error + Send + Sync>>>
        + Send
        + Sync,
>;

type Transport = Either<WatchedTcp, TlsStream<WatchedTcp>>;
type Stream = WebSocketStream<Transport>;

/// The parameters of a resume.
pub(crate) struct Resume {
    pub recovery: Recovery,
    /// The sequence id up to which the resume acknowledges messages, so that they are not sent again.
    pub processed: SequenceId,
    /// The highest sequence id received. If the gateway's log has lost its newest records, it may not know
    /// this id, and the gateway then ends the session. If the session continued, new messages would reuse ids
    /// that the client has already seen, and the client would drop them as duplicates.
    pub received: SequenceId,
}

/// Opens sockets.
pub(crate) struct Dialer {
    get_url: UrlSource,
    /// The latest valid URL from `get_url`. A resume uses it unless a new one is due and `get_url` gives one.
    last_url: Mutex<Option<Url>>,
    /// The application's TLS configuration, or else the system's, which is loaded on first use.
    tls: OnceCell<Arc<ClientConfig>>,
    protocol: Protocol,
    uses_watermark: bool,
    client_id: Uuid,
}

impl Dialer {
    pub fn new(
        get_url: UrlSource,
        tls: Option<Arc<ClientConfig>>,
        settings: &Settings,
        client_id: Uuid,
    ) -> Arc<Self> {
        Arc::new(Self {
            get_url,
            last_url: Mutex::new(None),
            tls: OnceCell::new_with(tls),
            protocol: settings.protocol,
            uses_watermark: settings.uses_watermark,
            client_id,
        })
    }

    /// Returns a socket that, when polled, waits for `delay` and then connects. It resumes the session in
    /// `resume`, or opens a new session if that is `None`. `should_keep_url` is true if the previous URL will do.
    pub fn dial(
        self: &Arc<Self>,
        delay: Duration,
        resume: Option<Resume>,
        should_keep_url: bool,
    ) -> Socket {
        let dialer = Arc::clone(self);
        let is_upgrading = Arc::new(AtomicBool::new(false));
        let upgrading = Arc::clone(&is_upgrading);
        let connect = async move {
            tokio::time::sleep(delay).await;
            let url = dialer.client_url(resume.is_some(), should_keep_url).await?;
            // The gateway ignores the rewind in the URL of a resume.
            let has_rewind = url
                .query_pairs()
                .any(|(key, _)| key.eq_ignore_ascii_case("oncewire_rewind"));
            if has_rewind && resume.is_none() && dialer.uses_watermark {
                return Err(ConnectError::Url(REWIND_REFUSAL.into()));
            }
            let url = dialer.with_parameters(url, resume);
            let transport = dialer.connect(&url).await?;
            upgrading.store(true, Ordering::Relaxed);
            dialer.upgrade(&url, transport).await
        };
        Socket::Connecting {
            connect: connect.boxed(),
            is_upgrading,
        }
    }

    /// Ends lost sessions that still exist, and makes the gateway forget their tombstones. Tries until it succeeds.
    pub async fn forget_tombstones(self: Arc<Self>, sessions: Vec<Recovery>) {
        for session in sessions {
            while tokio::time::timeout(FORGET_TIMEOUT, self.try_to_forget(&session)).await
                != Ok(Some(()))
            {
                tokio::time::sleep(FORGET_PAUSE).await;
            }
        }
    }

    async fn try_to_forget(&self, session: &Recovery) -> Option<()> {
        let resume = Resume {
            recovery: session.clone(),
            processed: 0,
            received: 0,
        };
        let url = self.client_url(true, true).await.ok()?;
        let mut url = self.with_parameters(url, Some(resume));
        let mut resumed = self.handshake(url.clone()).await.ok()?;
        let close = CloseFrame {
            code: CloseCode::Normal,
            reason: "".into(),
        };
        // This may fail if the session has ended, because the gateway then closes first.
        let _ = resumed.close(Some(close)).await;
        while let Some(Ok(_)) = resumed.next().await {}

        url.query_pairs_mut()
            .append_pair("oncewire_tombstone", "forget");
        let mut stream = self.handshake(url).await.ok()?;
        loop {
            if let Message::Close(frame) = stream.next().await?.ok()? {
                return (frame?.code == CloseCode::Policy).then_some(());
            }
        }
    }

    /// Returns the previous client URL, or asks the application for one.
    async fn client_url(
        &self,
        is_resume: bool,
        should_keep_url: bool,
    ) -> Result<Url, ConnectError> {
        if should_keep_url && let Some(url) = self.last_url.lock().clone() {
            return Ok(url);
        }
        let url = (self.get_url)()
            .await
            .and_then(|text| match Url::parse(&text)? {
                url if matches!(url.scheme(), "ws" | "wss") => Ok(url),
                _ => Err("the scheme must be ws or wss".into()),
            });
        let mut last_url = self.last_url.lock();
        match url {
            Ok(url) => Ok(last_url.insert(url).clone()),
            Err(error) if is_resume => last_url.clone().ok_or(ConnectError::Url(error)),
            Err(error) => Err(ConnectError::Url(error)),
        }
    }

    /// Adds the client's id for a new session. For a resume, replaces the access token with the parameters of the
    /// resume.
    fn with_parameters(&self, mut url: Url, resume: Option<Resume>) -> Url {
        let Some(Resume {
            recovery,
            processed,
            received,
        }) = resume
        else {
            url.query_pairs_mut()
                .append_pair("oncewire_client", &self.client_id.simple().to_string());
            return url;
        };
        let pairs: Vec<_> = url
            .query_pairs()
            .into_owned()
            .filter(|(key, _)| key != "access_token")
            .collect();
        url.query_pairs_mut()
            .clear()
            .extend_pairs(pairs)
            .append_pair("awps_connection_id", recovery.connection_id.as_str())
            .append_pair("awps_reconnection_token", &recovery.reconnection_token.0)
            .append_pair("oncewire_sequence", &processed.to_string())
            .append_pair("oncewire_received", &received.to_string());
        url
    }

    async fn handshake(&self, url: Url) -> Result<Stream, ConnectError> {
        let transport = self.connect(&url).await?;
        self.upgrade(&url, transport).await
    }

    /// Opens a TCP connection, and starts TLS if the scheme is `wss`.
    async fn connect(&self, url: &Url) -> Result<Transport, ConnectError> {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let port = url.port_or_known_default().unwrap_or_default();
        let stream = crate::tcp::connect(host, port)
            .await
            .map_err(ConnectError::Network)?;
        stream.set_nodelay(true).map_err(ConnectError::Network)?;
        let tcp = WatchedTcp {
            stream,
            has_traffic: false,
            has_progress: false,
            reading_since: None,
        };
        Ok(match url.scheme() {
            "wss" => Either::Right(self.start_tls(host, tcp).await.map_err(ConnectError::Tls)?),
            _ => Either::Left(tcp),
        })
    }

    /// Performs the WebSocket handshake.
    async fn upgrade(&self, url: &Url, transport: Transport) -> Result<Stream, ConnectError> {
        let uri = url
            .as_str()
            .parse()
            .map_err(|error| ConnectError::Url(Box::new(error)))?;
        let subprotocol = self.protocol.subprotocol().name().unwrap_or_default();
        let config = WebSocketConfig::default()
            .max_message_size(Some(RECEIVED_BYTES_MAX))
            .max_frame_size(Some(RECEIVED_BYTES_MAX));
        match client_async_with_config(
            ClientRequestBuilder::new(uri).with_sub_protocol(subprotocol),
            transport,
            Some(config),
        )
        .await
        {
            Ok((stream, _)) => Ok(stream),
            Err(tungstenite::Error::Http(response)) => Err(refusal(url, &response)),
            Err(error) => Err(ConnectError::Handshake(Box::new(error))),
        }
    }

    async fn start_tls(&self, host: &str, tcp: WatchedTcp) -> io::Result<TlsStream<WatchedTcp>> {
        let load = || async { tokio::task::spawn_blocking(system_tls_config).await? };
        let config = self.tls.get_or_try_init(load).await?;
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        TlsConnector::from(Arc::clone(config))
            .connect(name, tcp)
            .await
    }
}

/// Returns the error for a `response` to a request for `url` that is no upgrade.
fn refusal(url: &Url, response: &Response) -> ConnectError {
    let status = response.status().as_u16();
    // Azure Storage sends this header too, but with codes of another form.
    let code = response.headers().get("x-ms-error-code");
    let is_from_gateway = code.is_some_and(|code| code.as_bytes().starts_with(b"Error."));
    let is_refusal = response.status().is_client_error() || BLOCKING_STATUSES.contains(&status);
    if is_refusal && !is_from_gateway {
        return ConnectError::Foreign { status };
    }
    if status == 400 && response.headers().contains_key("sec-websocket-version") {
        return ConnectError::UpgradeStripped;
    }
    let body = String::from_utf8_lossy(response.body().as_deref().unwrap_or_default());
    // The error page of a proxy may quote the URL with its tokens, which must not appear in an error.
    let body = if quotes_token(url, &body) {
        ""
    } else {
        body.trim()
    };
    ConnectError::Refused {
        status,
        reason: response.status().canonical_reason().unwrap_or_default(),
        body: body.chars().take(ERROR_BODY_CHARS_MAX).collect(),
    }
}

/// Returns true if `text` contains one of the tokens in the query of `url`. Also returns true if it contains
/// `_token=`, because a truncated token may follow.
fn quotes_token(url: &Url, text: &str) -> bool {
    let mut tokens = url
        .query_pairs()
        .filter(|(key, token)| key.ends_with("_token") && !token.is_empty());
    text.contains("_token=") || tokens.any(|(_, token)| text.contains(&*token))
}

fn system_tls_config() -> io::Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    #[expect(
        deprecated,
        reason = "rustls prefers aws-lc-rs, which would add a large C library to every build"
    )]
    let provider = ring::default_provider();
    let builder = ClientConfig::builder_with_provider(Arc::new(provider));
    let builder = builder
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?;
    Ok(Arc::new(
        builder.with_root_certificates(roots).with_no_client_auth(),
    ))
}

/// An event on a socket. The `Socket` must be dropped after `Failed` or `Closed`.
pub(crate) enum SocketEvent {
    Opened,
    Failed(ConnectError),
    Frame(Frame),
    /// Holds the peer's close frame, if it sent one.
    Closed(Option<CloseFrame>),
}

/// A socket, or an attempt to open one. Dropping it sends no close frame, so the gateway keeps the session.
pub(crate) enum Socket {
    Connecting {
        connect: BoxFuture<'static, Result<Stream, ConnectError>>,
        /// True once `connect` waits only for the response to the upgrade.
        is_upgrading: Arc<AtomicBool>,
    },
    Open {
        stream: Box<Stream>,
        send_queue: SendQueue,
    },
}

impl Socket {
    /// Returns true if the server has accepted the connection, but has not responded to the upgrade.
    pub fn is_upgrading(&self) -> bool {
        matches!(self, Self::Connecting { is_upgrading, .. } if is_upgrading.load(Ordering::Relaxed))
    }

    /// Queues a frame, which [`Socket::poll`] writes. Does nothing while connecting.
    pub fn send(&mut self, frame: Frame) {
        if let Self::Open { send_queue, .. } = self {
            send_queue.push(frame);
        }
    }

    /// Writes queued frames and polls for the next event. A blocked write does not delay reading.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<SocketEvent> {
        let frame = |kind, data: Bytes| Poll::Ready(SocketEvent::Frame(Frame { kind, data }));
        match self {
            Self::Connecting { connect, .. } => {
                Poll::Ready(match ready!(connect.poll_unpin(context)) {
                    Ok(stream) => {
                        *self = Self::Open {
                            stream: Box::new(stream),
                            send_queue: SendQueue::default(),
                        };
                        SocketEvent::Opened
                    }
                    Err(error) => SocketEvent::Failed(error),
                })
            }
            Self::Open { stream, send_queue } => loop {
                // Ignore write errors. Reading will fail too, but may first return the gateway's close frame
                // with its reason.
                let _ = send_queue.poll_write(stream, context);
                let message = ready!(stream.poll_next_unpin(context));
                let tcp = tcp_of(stream);
                tcp.reading_since = None;
                match message {
                    Some(Ok(Message::Text(text))) => return frame(FrameKind::Text, text.into()),
                    Some(Ok(Message::Binary(data))) => return frame(FrameKind::Binary, data),
                    Some(Ok(Message::Close(frame))) => {
                        return Poll::Ready(SocketEvent::Closed(frame));
                    }
                    Some(Ok(Message::Pong(payload))) => {
                        tcp.has_progress |= payload == PROGRESS_PING
                    }
                    Some(Ok(_)) => {}
                    Some(Err(_)) | None => return Poll::Ready(SocketEvent::Closed(None)),
                }
            },
        }
    }

    /// Returns the input that reports the peer's activity since the last call, if there was any. `socket` is
    /// this socket's id.
    pub fn take_traffic(&mut self, socket: SocketId) -> Option<Input> {
        let Self::Open { stream, .. } = self else {
            return None;
        };
        let tcp = tcp_of(stream);
        let has_traffic = std::mem::take(&mut tcp.has_traffic);
        if std::mem::take(&mut tcp.has_progress) {
            return Some(Input::Progress { socket });
        }
        has_traffic.then_some(Input::Traffic { socket })
    }

    /// Closes with code 1000, which ends the session, and waits up to `CLOSE_TIMEOUT` for the reply. If the
    /// socket is still connecting, only cancels the attempt.
    pub async fn close(mut self) {
        let Self::Open { send_queue, .. } = &mut self else {
            return;
        };
        send_queue
            .messages
            .push_back(Message::Close(Some(CloseFrame {
                code: CloseCode::Normal,
                reason: "".into(),
            })));
        let close_reply = async {
            while let SocketEvent::Frame(_) =
                std::future::poll_fn(|context| self.poll(context)).await
            {}
        };
        // If the gateway does not reply, the session expires on its own.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, close_reply).await;
    }
}

/// The frames that are not written yet. It needs no limit of its own: the client limits its outstanding requests,
/// and drops a socket whose peer is silent.
///
/// A finished write proves nothing, because the kernel and proxies can buffer megabytes. So the queue splits large
/// messages into fragments, and puts WebSocket pings between them. Each pong shows that more has arrived. Thus a
/// slow link is never silent for long, and a dead one is noticed as fast as without an upload.
#[derive(Default)]
pub(crate) struct SendQueue {
    messages: VecDeque<Message>,
    /// The bytes queued since the last ping, or since the queue was empty.
    bytes_since_ping: usize,
}

impl SendQueue {
    fn push(&mut self, Frame { kind, mut data }: Frame) {
        if self.messages.is_empty() {
            self.bytes_since_ping = 0;
        }
        let mut opcode = match kind {
            FrameKind::Text => Data::Text,
            FrameKind::Binary => Data::Binary,
        };
        loop {
            if self.bytes_since_ping >= FRAGMENT_BYTES_MAX {
                self.messages.push_back(Message::Ping(PROGRESS_PING));
                self.bytes_since_ping = 0;
            }
            let part = data.split_to(data.len().min(FRAGMENT_BYTES_MAX));
            self.bytes_since_ping += part.len();
            let fragment = Fragment::message(part, OpCode::Data(opcode), data.is_empty());
            self.messages.push_back(Message::Frame(fragment));
            if data.is_empty() {
                return;
            }
            opcode = Data::Continue;
        }
    }

    fn poll_write(
        &mut self,
        stream: &mut Stream,
        context: &mut Context<'_>,
    ) -> Poll<tungstenite::Result<()>> {
        loop {
            ready!(stream.poll_ready_unpin(context))?;
            match self.messages.pop_front() {
                Some(message) => stream.start_send_unpin(message)?,
                None => return stream.poll_flush_unpin(context),
            }
        }
    }
}

fn tcp_of(stream: &mut Stream) -> &mut WatchedTcp {
    match stream.get_mut() {
        Either::Left(tcp) => tcp,
        Either::Right(tls) => tls.get_mut().0,
    }
}

/// A TCP stream that records whether its peer is active, also in the middle of a message.
pub(crate) struct WatchedTcp {
    stream: TcpStream,
    /// True if bytes have arrived since the last call of `Socket::take_traffic`.
    has_traffic: bool,
    /// True if a long transfer, in either direction, has advanced since that call.
    has_progress: bool,
    /// The time of the first read since the last complete message.
    reading_since: Option<Instant>,
}

impl AsyncRead for WatchedTcp {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_read(context, buffer);
        if result.is_ready() {
            let now = Instant::now();
            let reading_since = *self.reading_since.get_or_insert(now);
            self.has_traffic = true;
            self.has_progress |= now - reading_since >= LONG_TRANSFER;
        }
        result
    }
}

impl AsyncWrite for WatchedTcp {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
