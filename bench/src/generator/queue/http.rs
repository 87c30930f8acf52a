//! A blocking HTTP client that reads response bodies.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Context as _, Result, ensure};

use crate::endpoint::Endpoint;
use crate::generator::clients::STALL_TIMEOUT;

/// A keep-alive connection to a gateway.
pub struct Connection {
    socket: BufReader<TcpStream>,
    endpoint: Endpoint,
}

impl Connection {
    pub fn open(endpoint: &Endpoint) -> Result<Self> {
        let socket = TcpStream::connect(endpoint.address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(STALL_TIMEOUT))?;
        Ok(Self {
            socket: BufReader::new(socket),
            endpoint: endpoint.clone(),
        })
    }

    /// Sends a signed request and returns the response's body. Fails unless the status is 2xx.
    pub fn call(&mut self, method: &str, path: &str, body: &str) -> Result<String> {
        let host = self.endpoint.address;
        let token = self.endpoint.rest_token(path);
        let length = body.len();
        let request = format!(
            "{method} {path}?api-version=2024-12-01 HTTP/1.1\r\nHost: {host}\r\n\
             Authorization: Bearer {token}\r\nContent-Type: application/json\r\n\
             Content-Length: {length}\r\n\r\n{body}"
        );
        self.socket.get_mut().write_all(request.as_bytes())?;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            ensure!(
                self.socket.read_until(b'\n', &mut head)? > 0,
                "the server closed an HTTP connection"
            );
        }
        let mut headers = [httparse::EMPTY_HEADER; 32];
        let mut response = httparse::Response::new(&mut headers);
        response.parse(&head)?;
        let length = content_length(response.headers)? as u64;
        let mut body = String::new();
        (&mut self.socket).take(length).read_to_string(&mut body)?;
        let status = response.code.context("a response without a status")?;
        ensure!((200..300).contains(&status), "status {status}: {body}");
        Ok(body)
    }
}

/// Returns the value of a series of the gateway's metrics. It may be a second old.
///
/// # Errors
/// Fails unless the gateway has `metrics = true` and that series.
pub fn metric(endpoint: &Endpoint, series: &'static str) -> Result<u64> {
    let metrics = Connection::open(endpoint)?.call("GET", "/metrics", "")?;
    let value = metrics.lines().find_map(|line| line.strip_prefix(series));
    Ok(value.context(series)?.trim().parse()?)
}

/// Returns the length of the body that follows these headers.
pub fn content_length(headers: &[httparse::Header<'_>]) -> Result<usize> {
    for header in headers {
        if header.name.eq_ignore_ascii_case("content-length") {
            return Ok(str::from_utf8(header.value)?.parse()?);
        }
    }
    Ok(0)
}
