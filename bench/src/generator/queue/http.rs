//! A blocking HTTP client that reads response bodies.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Context as _, Result, ensure};

use crate::endpoint::Endpoint;
use crate::generator::clients::STALL_TIMEOUT;

/// A keep-alive connection to a gateway.
pub struct Connection(BufReader<TcpStream>);

/// A signed request without its body. It can be sent many times.
pub struct RequestHead(String);

impl RequestHead {
    /// `query` is percent-encoded, and may be empty.
    pub fn new(endpoint: &Endpoint, method: &str, path: &str, query: &str) -> Result<Self> {
        let host = endpoint.address;
        let token = endpoint.rest_token(path);
        Ok(Self(format!(
            "{method} {path}?api-version=2024-12-01&{query} HTTP/1.1\r\nHost: {host}\r\n\
             Authorization: Bearer {token}\r\nContent-Type: application/json\r\n"
        )))
    }
}

impl Connection {
    pub fn open(endpoint: &Endpoint) -> Result<Self> {
        let socket = TcpStream::connect(endpoint.address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(STALL_TIMEOUT))?;
        Ok(Self(BufReader::new(socket)))
    }

    /// Sends a request and returns the response's body. Fails unless the status is 2xx.
    pub fn call(&mut self, RequestHead(head): &RequestHead, body: &str) -> Result<String> {
        let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
        self.0.get_mut().write_all(request.as_bytes())?;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            ensure!(
                self.0.read_until(b'\n', &mut head)? > 0,
                "the server closed an HTTP connection"
            );
        }
        let mut headers = [httparse::EMPTY_HEADER; 32];
        let mut response = httparse::Response::new(&mut headers);
        response.parse(&head)?;
        let length = response
            .headers
            .iter()
            .find(|header| header.name.eq_ignore_ascii_case("content-length"));
        let length = length
            .map_or(Ok("0"), |header| str::from_utf8(header.value))?
            .parse()?;
        let mut body = String::new();
        (&mut self.0).take(length).read_to_string(&mut body)?;
        let status = response.code.context("a response without a status")?;
        ensure!((200..300).contains(&status), "status {status}: {body}");
        Ok(body)
    }
}
