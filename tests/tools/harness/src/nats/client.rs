//! A blocking NATS client that can only make requests. It shares no code with the gateway's.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::Value;

/// One connection to one server, without credentials.
pub struct Client {
    socket: BufReader<TcpStream>,
    inbox: String,
}

impl Client {
    /// Connects. Each later read waits for `timeout` at most.
    ///
    /// # Errors
    /// The server does not accept the connection.
    pub fn connect(server: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let mut socket = TcpStream::connect_timeout(&server, timeout)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_nodelay(true)?;
        let inbox = format!("_INBOX.test{}", super::random());
        let options = r#"{"verbose":false,"headers":true,"no_responders":true}"#;
        socket.write_all(format!("CONNECT {options}\r\nSUB {inbox} 1\r\n").as_bytes())?;
        Ok(Self {
            socket: BufReader::new(socket),
            inbox,
        })
    }

    /// Sends a request, and parses the reply as JSON.
    ///
    /// # Errors
    /// Fails if there is no responder, the reply times out, or it is not JSON. Do not reuse the client after
    /// that.
    pub fn request(&mut self, subject: &str, body: &[u8]) -> io::Result<Value> {
        let head = format!("PUB {subject} {} {}\r\n", self.inbox, body.len());
        self.socket
            .get_mut()
            .write_all(&[head.as_bytes(), body, b"\r\n"].concat())?;
        loop {
            let mut line = String::new();
            self.socket.read_line(&mut line)?;
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["INFO", ..] => {}
                ["PING"] => self.socket.get_mut().write_all(b"PONG\r\n")?,
                ["MSG", .., bytes] => {
                    let mut response =
                        vec![0; bytes.parse::<usize>().map_err(io::Error::other)? + 2];
                    self.socket.read_exact(&mut response)?;
                    return Ok(serde_json::from_slice(&response)?);
                }
                _ => {
                    return Err(io::Error::other(format!(
                        "no answer to {subject}: {line:?}"
                    )));
                }
            }
        }
    }
}
