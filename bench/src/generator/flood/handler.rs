//! The event handler of the flooded gateway. It is slow for the attacker, and notes the events of others.

use std::collections::HashSet;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use parking_lot::Mutex;

use super::requests::ATTACKER;
use crate::generator::queue::http::content_length;

/// The number of invocations that the gateway runs at once for a session.
pub const CALLS_MAX: usize = 16;
/// The event that is answered at once, with 1 MB.
pub const LARGE_EVENT: &str = "large";
/// The event whose concurrent calls are counted.
pub const SLOW_EVENT: &str = "slow";
/// The time that each of the attacker's other events takes, even if the gateway hangs up.
const SLOW_CALL: Duration = Duration::from_secs(2);
const HEADERS_MAX: usize = 64;
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// A running event handler.
pub struct Handler {
    pub address: SocketAddr,
    /// The connection id and name of each event that is not the attacker's.
    events: Mutex<HashSet<(String, String)>>,
    /// The calls of [`SLOW_EVENT`] that are running.
    calls: AtomicUsize,
    calls_peak: AtomicUsize,
}

impl Handler {
    /// Starts the handler, which listens until the process exits, with a thread for each connection.
    ///
    /// # Errors
    /// Fails if it can't listen.
    pub fn start() -> Result<Arc<Self>> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let handler = Arc::new(Self {
            address: listener.local_addr()?,
            events: Mutex::default(),
            calls: AtomicUsize::new(0),
            calls_peak: AtomicUsize::new(0),
        });
        let shared = Arc::clone(&handler);
        thread::spawn(move || {
            for socket in listener.incoming().map_while(std::io::Result::ok) {
                let handler = Arc::clone(&shared);
                // Errors are ignored here, because the gateway reports a broken connection.
                thread::spawn(move || drop(handler.serve(socket)));
            }
        });
        Ok(handler)
    }

    /// Returns true if this event of a bystander has come.
    pub fn has_event(&self, connection: &str, event: &str) -> bool {
        let events = self.events.lock();
        events.contains(&(connection.to_owned(), event.to_owned()))
    }

    /// Returns the most calls of [`SLOW_EVENT`] that have run at once.
    pub fn calls_peak(&self) -> usize {
        self.calls_peak.load(Ordering::Relaxed)
    }

    fn serve(&self, mut socket: TcpStream) -> Result<()> {
        socket.set_nodelay(true)?;
        let mut received = Vec::new();
        while let Some((head_bytes, body_bytes)) = read_request(&mut socket, &mut received)? {
            let length = self.handle(str::from_utf8(&received[..head_bytes])?);
            let response = format!(
                "HTTP/1.1 200 OK\r\nWebHook-Allowed-Origin: *\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\n\r\n"
            );
            socket.write_all((response + &"x".repeat(length)).as_bytes())?;
            received.drain(..head_bytes + body_bytes);
        }
        Ok(())
    }

    /// Returns the length of the response's body.
    fn handle(&self, head: &str) -> usize {
        let event = header(head, "ce-eventName");
        if event == LARGE_EVENT {
            return 1_000_000;
        }
        if header(head, "ce-userId") != ATTACKER {
            let connection = header(head, "ce-connectionId");
            let mut events = self.events.lock();
            events.insert((connection.to_owned(), event.to_owned()));
            return 1;
        }
        let calls = usize::from(event == SLOW_EVENT);
        let running = self.calls.fetch_add(calls, Ordering::Relaxed) + calls;
        self.calls_peak.fetch_max(running, Ordering::Relaxed);
        thread::sleep(SLOW_CALL);
        self.calls.fetch_sub(calls, Ordering::Relaxed);
        1
    }
}

/// Returns a header's value, or an empty text.
pub fn header<'a>(head: &'a str, name: &str) -> &'a str {
    let mut headers = head.lines().filter_map(|line| line.split_once(':'));
    let found = headers.find(|(key, _)| key.eq_ignore_ascii_case(name));
    found.map_or("", |(_, value)| value.trim())
}

/// Reads a complete request, and returns the lengths of its head and body. Returns `None` at end of stream.
fn read_request(socket: &mut TcpStream, received: &mut Vec<u8>) -> Result<Option<(usize, usize)>> {
    let mut buffer = [0; 16 * 1024];
    loop {
        if let Some((head_bytes, body_bytes)) = parse_request(received)?
            && received.len() >= head_bytes + body_bytes
        {
            return Ok(Some((head_bytes, body_bytes)));
        }
        ensure!(
            received.len() <= REQUEST_BYTES_MAX,
            "a request of more than {REQUEST_BYTES_MAX} bytes"
        );
        match socket.read(&mut buffer)? {
            0 => return Ok(None),
            bytes => received.extend_from_slice(&buffer[..bytes]),
        }
    }
}

/// Returns the lengths of a request's head and body, or `None` if the head is incomplete.
///
/// # Errors
/// Fails if the head is invalid.
pub fn parse_request(bytes: &[u8]) -> Result<Option<(usize, usize)>> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    let httparse::Status::Complete(head_bytes) = request.parse(bytes)? else {
        return Ok(None);
    };
    Ok(Some((head_bytes, content_length(request.headers)?)))
}
