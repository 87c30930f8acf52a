//! A minimal HTTP client that sends exactly the headers that a test specifies.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{RETRY_PAUSE, TlsClient, Token, with_timeout};

/// A builder for an HTTP request.
#[derive(Clone)]
pub struct HttpRequest {
    address: SocketAddr,
    method: &'static str,
    path: String,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
    tls: Option<TlsClient>,
    keeps_alive: bool,
}

/// An HTTP response.
#[derive(Debug)]
pub struct HttpResponse {
    /// The status.
    pub status: u16,
    headers: Vec<(String, String)>,
    /// The body.
    pub body: Vec<u8>,
}

/// Builds a REST request with a token for its target.
pub fn signed_at(address: SocketAddr, method: &'static str, target: &str) -> HttpRequest {
    let token = Token::bare().sign(&format!("http://{address}{target}"));
    HttpRequest::new(address, method, target)
        .header("authorization", &format!("Bearer {token}"))
        .header("content-length", "0")
}

impl HttpRequest {
    /// Creates a request with only a `Host` header.
    pub fn new(address: SocketAddr, method: &'static str, path: &str) -> Self {
        let headers = vec![("host".to_owned(), address.to_string())];
        Self {
            address,
            method,
            path: path.to_owned(),
            headers,
            body: Vec::new(),
            tls: None,
            keeps_alive: false,
        }
    }

    /// Sets a header, replacing any of the same name.
    pub fn header(self, name: &str, value: &str) -> Self {
        let mut request = self.without(name);
        request.headers.push((name.to_owned(), value.to_owned()));
        request
    }

    /// Removes a header.
    pub fn without(mut self, name: &str) -> Self {
        self.headers.retain(|(header_name, _)| header_name != name);
        self
    }

    /// Sets the body.
    pub fn body(self, body: impl Into<String>) -> Self {
        self.bytes(body.into())
    }

    /// Sets a body that need not be UTF-8.
    pub fn bytes(mut self, body: impl Into<Vec<u8>>) -> Self {
        self.body = body.into();
        let bytes = self.body.len().to_string();
        self.header("content-length", &bytes)
    }

    /// Sends the request over TLS.
    pub fn with_tls(self, tls: &TlsClient) -> Self {
        Self {
            tls: Some(tls.clone()),
            ..self
        }
    }

    /// Leaves out `Connection: close`, so that the gateway decides whether the connection stays open. The response
    /// then has no body.
    pub fn keep_alive(mut self) -> Self {
        self.keeps_alive = true;
        self
    }

    /// Sends the request on a new connection.
    pub async fn send(&self) -> HttpResponse {
        let stream = with_timeout(TcpStream::connect(self.address))
            .await
            .unwrap();
        match &self.tls {
            None => self.send_on(stream).await,
            Some(tls) => {
                self.send_on(with_timeout(tls.handshake(stream)).await.unwrap())
                    .await
            }
        }
    }

    /// Sends the request, and repeats it while it gets 503, as it does while a hub is starting.
    pub async fn send_until_served(&self) -> HttpResponse {
        with_timeout(async {
            loop {
                let response = self.send().await;
                if response.status != 503 {
                    return response;
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        })
        .await
    }

    /// Sends the head and the first `body_bytes` of the body.
    pub async fn send_partial(&self, body_bytes: usize) -> PartialRequest {
        let mut stream = with_timeout(TcpStream::connect(self.address))
            .await
            .unwrap();
        let (send_partial, remaining_body) = self.body.split_at(body_bytes);
        with_timeout(stream.write_all(&[self.head().as_bytes(), send_partial].concat()))
            .await
            .unwrap();
        PartialRequest {
            stream,
            remaining_body: remaining_body.to_owned(),
        }
    }

    async fn send_on(&self, mut stream: impl AsyncRead + AsyncWrite + Unpin) -> HttpResponse {
        with_timeout(stream.write_all(&[self.head().as_bytes(), &self.body].concat()))
            .await
            .unwrap();
        with_timeout(stream.flush()).await.unwrap();
        if self.keeps_alive {
            return HttpResponse::read_head(&mut stream).await;
        }
        HttpResponse::read(&mut stream).await
    }

    fn head(&self) -> String {
        let mut head = format!("{} {} HTTP/1.1\r\n", self.method, self.path);
        if !self.keeps_alive {
            head.push_str("connection: close\r\n");
        }
        for (name, value) in &self.headers {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        head.push_str("\r\n");
        head
    }
}

/// A request whose body is only partly sent.
pub struct PartialRequest {
    stream: TcpStream,
    remaining_body: Vec<u8>,
}

impl PartialRequest {
    /// Returns the response if it arrived before the body was complete.
    pub async fn early_response(&mut self) -> Option<HttpResponse> {
        let is_there = timeout(Duration::from_millis(1), self.stream.readable())
            .await
            .is_ok();
        if is_there {
            Some(HttpResponse::read(&mut self.stream).await)
        } else {
            None
        }
    }

    /// Sends the rest of the body and returns the response.
    pub async fn end(mut self) -> HttpResponse {
        with_timeout(self.stream.write_all(&self.remaining_body))
            .await
            .unwrap();
        HttpResponse::read(&mut self.stream).await
    }
}

impl HttpResponse {
    async fn read(stream: &mut (impl AsyncRead + Unpin)) -> Self {
        let mut response = Vec::new();
        with_timeout(stream.read_to_end(&mut response))
            .await
            .unwrap();
        Self::parse(&response)
    }

    /// If the head announces the end of the connection, also waits for that.
    async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> Self {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(with_timeout(stream.read_u8()).await.unwrap());
        }
        let response = Self::parse(&head);
        if response.has_header("connection") {
            let mut body = Vec::new();
            with_timeout(stream.read_to_end(&mut body)).await.unwrap();
        }
        response
    }

    fn parse(bytes: &[u8]) -> Self {
        let end = bytes
            .windows(4)
            .position(|four| four == b"\r\n\r\n")
            .expect("a whole head");
        let head = String::from_utf8(bytes[..end].to_vec()).unwrap();
        let mut lines = head.split("\r\n");
        let status = lines
            .next()
            .unwrap()
            .split(' ')
            .nth(1)
            .unwrap()
            .parse()
            .unwrap();
        let headers = lines.map(|line| line.split_once(": ").unwrap());
        let headers = headers
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        Self {
            status,
            headers,
            body: bytes[end + 4..].to_vec(),
        }
    }

    /// Returns the value of a header that must occur exactly once.
    #[track_caller]
    pub fn header(&self, name: &str) -> &str {
        let mut values = self
            .headers
            .iter()
            .filter(|(header_name, _)| header_name == name);
        let (_, value) = values
            .next()
            .unwrap_or_else(|| panic!("no {name} in {:?}", self.headers));
        assert!(values.next().is_none(), "{name} is there twice");
        value
    }

    /// Returns all headers in order.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &str)> {
        self.headers.iter().map(|(name, value)| (&**name, &**value))
    }

    /// Returns `true` if the header is present.
    pub fn has_header(&self, name: &str) -> bool {
        self.headers
            .iter()
            .any(|(header_name, _)| header_name == name)
    }

    /// Parses the body, which must be JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        assert_eq!(self.header("content-type"), "application/json");
        serde_json::from_slice(&self.body).unwrap()
    }
}
