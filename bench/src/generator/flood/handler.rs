//! An event handler that echoes each request's body as text, and allows every origin in webhook validation.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::thread;

use anyhow::{Result, ensure};

use crate::generator::queue::http::content_length;

const HEADERS_MAX: usize = 64;
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// Starts the handler, which runs until the process exits, with a thread for each connection. It calls
/// `on_request` with each request's head before it responds.
///
/// # Errors
/// Fails if it can't listen.
pub fn start(on_request: impl Fn(&str) + Clone + Send + 'static) -> Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for socket in listener.incoming().map_while(std::io::Result::ok) {
            let on_request = on_request.clone();
            // Errors are ignored here, because the gateway reports a broken connection.
            thread::spawn(move || drop(echo(socket, on_request)));
        }
    });
    Ok(address)
}

fn echo(mut socket: TcpStream, on_request: impl Fn(&str)) -> Result<()> {
    socket.set_nodelay(true)?;
    let mut answer = Vec::new();
    let mut received = Vec::new();
    while let Some((head_bytes, body_bytes)) = read_request(&mut socket, &mut received)? {
        on_request(str::from_utf8(&received[..head_bytes])?);
        answer.clear();
        write!(
            answer,
            "HTTP/1.1 200 OK\r\nWebHook-Allowed-Origin: *\r\nContent-Type: text/plain\r\nContent-Length: {body_bytes}\r\n\r\n"
        )?;
        answer.extend_from_slice(&received[head_bytes..head_bytes + body_bytes]);
        socket.write_all(&answer)?;
        received.drain(..head_bytes + body_bytes);
    }
    Ok(())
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
fn parse_request(bytes: &[u8]) -> Result<Option<(usize, usize)>> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    let httparse::Status::Complete(head_bytes) = request.parse(bytes)? else {
        return Ok(None);
    };
    Ok(Some((head_bytes, content_length(request.headers)?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generator::queue::http::Connection;

    #[test]
    fn the_handler_echoes_the_request_body() {
        let address = start(|_| {}).unwrap();
        let endpoint = format!("Endpoint=http://{address};AccessKey=k;");
        let mut connection = Connection::open(&endpoint.parse().unwrap()).unwrap();
        for _ in 0..2 {
            assert_eq!(connection.call("POST", "/", "xxxxx").unwrap(), "xxxxx");
        }
    }
}
