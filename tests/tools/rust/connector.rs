//! A builder for WebSocket handshakes.

use std::net::SocketAddr;

use tokio::net::TcpSocket;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::error::Error;
use tokio_tungstenite::tungstenite::http::{HeaderValue, Request, Response};
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use url::form_urlencoded;

use super::{
    HUB, Identity, RELIABLE, RETRY_PAUSE, Socket, TlsClient, Token, Transport, with_timeout,
};

/// The HTTP status with which a handshake was refused.
#[derive(Debug, PartialEq, Eq)]
pub struct Refused(pub u16);

/// A builder for a WebSocket handshake.
#[derive(Clone)]
pub struct Connector {
    address: SocketAddr,
    host: String,
    path: String,
    hub: String,
    query: Vec<(String, String)>,
    headers: Vec<(&'static str, String)>,
    receive_buffer_bytes: Option<u32>,
    frame_bytes_max: Option<usize>,
    tls: Option<TlsClient>,
}

impl Connector {
    /// Creates a handshake to the default test hub, without a token or subprotocols.
    pub fn new(address: SocketAddr) -> Self {
        Self {
            address,
            host: address.to_string(),
            path: format!("/client/hubs/{HUB}"),
            hub: HUB.to_owned(),
            query: Vec::new(),
            headers: Vec::new(),
            receive_buffer_bytes: None,
            frame_bytes_max: None,
            tls: None,
        }
    }

    /// Sets the hub, in the path.
    pub fn hub(mut self, hub: &str) -> Self {
        self.path = format!("/client/hubs/{hub}");
        self.hub = hub.to_owned();
        self
    }

    /// Replaces the path and its query. Tokens are still signed for the hub.
    pub fn path(mut self, path: &str) -> Self {
        self.path = path.to_owned();
        self
    }

    /// Overrides the `Host` header.
    pub fn host(mut self, host: &str) -> Self {
        self.host = host.to_owned();
        self
    }

    /// Adds a query parameter.
    pub fn query(mut self, name: &str, value: &str) -> Self {
        self.query.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Makes a new session extended.
    pub fn extended(self) -> Self {
        self.query("oncewire_client", "the-id-of-a-client")
    }

    /// Adds a header.
    pub fn header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    /// Passes the access token in the query.
    pub fn token(self, token: &Token) -> Self {
        let signed = self.signed(token);
        self.query("access_token", &signed)
    }

    /// Passes the access token in the `Authorization` header.
    pub fn bearer(self, token: &Token) -> Self {
        let signed = self.signed(token);
        self.header("Authorization", &format!("Bearer {signed}"))
    }

    /// Sets the session to recover.
    pub fn recover(self, identity: &Identity) -> Self {
        self.query("awps_connection_id", &identity.connection_id)
            .query("awps_reconnection_token", &identity.reconnection_token)
    }

    /// Sets the subprotocols to offer.
    pub fn offer(self, names: &str) -> Self {
        self.header("Sec-WebSocket-Protocol", names)
    }

    /// Sets the size of the socket's kernel receive buffer.
    pub fn receive_buffer_bytes(mut self, bytes: u32) -> Self {
        self.receive_buffer_bytes = Some(bytes);
        self
    }

    /// Connects over TLS.
    pub fn with_tls(mut self, tls: &TlsClient) -> Self {
        self.tls = Some(tls.clone());
        self
    }

    fn signed(&self, token: &Token) -> String {
        token.sign(&format!("http://{}/client/hubs/{}", self.host, self.hub))
    }

    /// Performs the handshake.
    pub async fn open(self) -> Result<Socket, Refused> {
        self.handshake().await.map(|(socket, _)| socket)
    }

    /// Like `open`, but repeats the handshake while it gets 503, as it does while a hub is starting.
    pub async fn open_until_served(self) -> Result<Socket, Refused> {
        with_timeout(async {
            loop {
                match self.clone().open().await {
                    Err(Refused(503)) => tokio::time::sleep(RETRY_PAUSE).await,
                    result => return result,
                }
            }
        })
        .await
    }

    /// Opens a session and reads its `connected` message.
    pub async fn session(self, subprotocol: &str, token: &Token) -> Socket {
        let mut socket = self.token(token).offer(subprotocol).open().await.unwrap();
        socket.read_connected().await;
        socket
    }

    /// Resumes a reliable session, once its hub has started. A refusal arrives as a close frame.
    pub async fn resume(self, identity: &Identity) -> Socket {
        let connector = self.recover(identity).offer(RELIABLE);
        connector.open_until_served().await.unwrap()
    }

    /// Performs the handshake, and also returns the selected subprotocol.
    pub async fn open_with_subprotocol(self) -> Result<(Socket, Option<String>), Refused> {
        let (socket, response) = self.handshake().await?;
        let name = response.headers().get("Sec-WebSocket-Protocol");
        Ok((socket, name.map(|name| name.to_str().unwrap().to_owned())))
    }

    /// Performs the handshake and returns its HTTP status, which is 101 on success.
    pub async fn status(self) -> u16 {
        match self.open().await {
            Ok(_) => 101,
            Err(Refused(status)) => status,
        }
    }

    /// Makes the client reject frames larger than `bytes`, as Netty does.
    pub fn frame_bytes_max(mut self, bytes: usize) -> Self {
        self.frame_bytes_max = Some(bytes);
        self
    }

    /// Connects to `address`, such as a proxy's, without changing the URL.
    pub fn via(mut self, address: SocketAddr) -> Self {
        self.address = address;
        self
    }

    /// Performs the handshake. Returns `None` on any failure.
    pub async fn stream(self) -> Option<WebSocketStream<Transport>> {
        let request = self.request();
        let wire = self.dial().await.ok()?;
        tokio_tungstenite::client_async(request, wire)
            .await
            .ok()
            .map(|(stream, _)| stream)
    }

    async fn handshake(self) -> Result<(Socket, Response<Option<Vec<u8>>>), Refused> {
        let request = self.request();
        let wire = with_timeout(self.dial()).await.unwrap();
        let config = WebSocketConfig::default().max_frame_size(self.frame_bytes_max);
        match with_timeout(tokio_tungstenite::client_async_with_config(
            request,
            wire,
            Some(config),
        ))
        .await
        {
            Ok((stream, response)) => Ok((Socket::new(stream), response)),
            Err(Error::Http(response)) => Err(Refused(response.status().as_u16())),
            Err(other) => panic!("the handshake failed: {other}"),
        }
    }

    async fn dial(&self) -> std::io::Result<Transport> {
        let socket = if self.address.is_ipv4() {
            TcpSocket::new_v4()
        } else {
            TcpSocket::new_v6()
        }?;
        if let Some(bytes) = self.receive_buffer_bytes {
            socket.set_recv_buffer_size(bytes)?;
        }
        let stream = socket.connect(self.address).await?;
        stream.set_nodelay(true)?;
        Ok(match &self.tls {
            None => Transport::Plain(stream),
            Some(tls) => Transport::Tls(Box::new(tls.handshake(stream).await?)),
        })
    }

    fn request(&self) -> Request<()> {
        let query: String = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(&self.query)
            .finish();
        let separator = match (query.is_empty(), self.path.contains('?')) {
            (true, _) => "",
            (false, true) => "&",
            (false, false) => "?",
        };
        let target = format!("ws://{}{}{separator}{query}", self.host, self.path);
        let mut request = target.into_client_request().unwrap();
        for (name, value) in &self.headers {
            request
                .headers_mut()
                .append(*name, HeaderValue::from_str(value).unwrap());
        }
        request
    }
}
