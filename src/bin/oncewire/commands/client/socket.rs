//! A single WebSocket connection, independent of any session.

use std::collections::VecDeque;
use std::io;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, SinkExt as _, StreamExt as _};
use hyper::StatusCode;
use oncewire_protocol::wire::Subprotocol;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{self, ClientRequestBuilder, Message, Utf8Bytes};
use tokio_tungstenite::{WebSocketStream, client_async};
use tokio_util::either::Either;
use url::Url;

/// Timeout for the gateway's reply to a close frame.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of characters shown from an error response. A proxy may send a whole page.
const ERROR_BODY_CHARS_MAX: usize = 300;

type Stream = WebSocketStream<Either<TcpStream, TlsStream<TcpStream>>>;

/// An error from opening a socket.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The TCP connection failed.
    #[error("{0}")]
    Network(io::Error),
    /// The TLS handshake failed.
    #[error("TLS failed: {0}")]
    Tls(io::Error),
    /// The server refused the upgrade with this status and body.
    #[error("{0}: {1}")]
    Refused(StatusCode, String),
    /// The WebSocket handshake failed for another reason.
    #[error("the WebSocket handshake failed: {0}")]
    Handshake(Box<tungstenite::Error>),
}

impl From<tungstenite::Error> for DialError {
    fn from(error: tungstenite::Error) -> Self {
        let tungstenite::Error::Http(response) = error else { return Self::Handshake(Box::new(error)) };
        let body = String::from_utf8_lossy(response.body().as_deref().unwrap_or_default());
        Self::Refused(response.status(), body.trim().chars().take(ERROR_BODY_CHARS_MAX).collect())
    }
}

/// A socket event. The socket must be dropped after `Failed` or `Closed`.
pub enum SocketEvent {
    /// The handshake succeeded.
    Opened,
    /// Connecting failed, at the TCP, TLS or WebSocket level.
    Failed(DialError),
    /// A text message.
    Text(Utf8Bytes),
    /// The socket closed, with the peer's close frame if it sent one.
    Closed(Option<CloseFrame>),
}

/// A socket or an attempt to open one.
pub enum Socket {
    /// The handshake is in progress.
    Connecting(BoxFuture<'static, Result<Stream, DialError>>),
    /// The socket is open. `send_queue` holds the messages that are not written yet. It needs no limit of its
    /// own: the session that uses this socket limits its unanswered requests, and drops a socket on which
    /// nothing arrives.
    Open { stream: Box<Stream>, send_queue: VecDeque<Message> },
}

impl Socket {
    /// Starts to connect. A wss URL needs `tls`.
    pub fn dial(url: Url, tls: Option<TlsConnector>) -> Self {
        Self::Connecting(handshake(url, tls).boxed())
    }

    /// Queues a text message. [`Socket::poll`] writes it. The message is dropped if the socket is still
    /// connecting.
    pub fn send(&mut self, text: &str) {
        if let Self::Open { send_queue, .. } = self {
            send_queue.push_back(Message::text(text));
        }
    }

    /// Writes queued messages and polls for the next event. A blocked write does not delay reading.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<SocketEvent> {
        match self {
            Self::Connecting(connect_future) => {
                Poll::Ready(match ready!(connect_future.poll_unpin(context)) {
                    Ok(stream) => {
                        *self = Self::Open { stream: Box::new(stream), send_queue: VecDeque::new() };
                        SocketEvent::Opened
                    }
                    Err(error) => SocketEvent::Failed(error),
                })
            }
            Self::Open { stream, send_queue } => loop {
                // Ignore write errors. Reading will fail too, but may first return the gateway's close frame
                // with its reason.
                let _ = poll_write_queue(stream, send_queue, context);
                match ready!(stream.poll_next_unpin(context)) {
                    Some(Ok(Message::Text(text))) => return Poll::Ready(SocketEvent::Text(text)),
                    Some(Ok(Message::Close(frame))) => return Poll::Ready(SocketEvent::Closed(frame)),
                    Some(Ok(_)) => {}
                    Some(Err(_)) | None => return Poll::Ready(SocketEvent::Closed(None)),
                }
            },
        }
    }

    /// Closes with code 1000, so that the gateway does not keep the session, and waits up to `CLOSE_TIMEOUT`
    /// for the reply. A socket that is still connecting is just dropped.
    pub async fn close(mut self) {
        let Self::Open { send_queue, .. } = &mut self else { return };
        send_queue.push_back(Message::Close(Some(CloseFrame { code: CloseCode::Normal, reason: "".into() })));
        let close_reply = async {
            while let SocketEvent::Text(_) = std::future::poll_fn(|context| self.poll(context)).await {}
        };
        // If the gateway does not reply, the session expires on its own.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, close_reply).await;
    }
}

fn poll_write_queue(
    stream: &mut Stream,
    send_queue: &mut VecDeque<Message>,
    context: &mut Context<'_>,
) -> Poll<tungstenite::Result<()>> {
    loop {
        ready!(stream.poll_ready_unpin(context))?;
        match send_queue.pop_front() {
            Some(message) => stream.start_send_unpin(message)?,
            None => return stream.poll_flush_unpin(context),
        }
    }
}

async fn handshake(url: Url, tls: Option<TlsConnector>) -> Result<Stream, DialError> {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let port = url.port_or_known_default().unwrap_or_default();
    let tcp = TcpStream::connect((host, port)).await.map_err(DialError::Network)?;
    tcp.set_nodelay(true).map_err(DialError::Network)?;
    let transport = match tls {
        None => Either::Left(tcp),
        Some(tls) => {
            let name = ServerName::try_from(host.to_owned())
                .map_err(|error| DialError::Tls(io::Error::other(error)))?;
            Either::Right(tls.connect(name, tcp).await.map_err(DialError::Tls)?)
        }
    };
    let request = ClientRequestBuilder::new(url.as_str().parse().map_err(tungstenite::Error::from)?)
        .with_sub_protocol(Subprotocol::JsonReliable.name().unwrap_or_default());
    Ok(client_async(request, transport).await?.0)
}
