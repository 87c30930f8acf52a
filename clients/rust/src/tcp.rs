//! Opens a TCP connection to a host that may have several addresses.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

/// The time after which the next address is tried too, as RFC 8305 recommends.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// Connects to the first of the host's addresses that answers.
///
/// `TcpStream::connect` tries one address at a time. If the first drops packets, as with broken IPv6, the
/// client's timeout ends each attempt before it reaches the second.
pub(crate) async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    connect_to_any(lookup_host((host, port)).await?.collect()).await
}

/// Returns the last error if all addresses fail.
async fn connect_to_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the host has no address");
    let mut attempts = FuturesUnordered::new();
    for address in addresses {
        attempts.push(TcpStream::connect(address));
        match timeout(NEXT_ADDRESS_DELAY, attempts.next()).await {
            Ok(Some(Ok(stream))) => return Ok(stream),
            Ok(Some(Err(error))) => last_error = error,
            Ok(None) | Err(_) => {}
        }
    }
    while let Some(result) = attempts.next().await {
        match result {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// Linux gives up on an address only after two minutes.
    const PATIENCE: Duration = Duration::from_secs(60);

    /// Returns a socket that refuses connections until it listens.
    fn bound_socket() -> (TcpSocket, SocketAddr) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    #[tokio::test]
    async fn addresses_that_drop_packets_or_refuse_are_passed_over() {
        // Linux drops the packets to a listener whose backlog is full.
        let (socket, silent) = bound_socket();
        let _listener = socket.listen(0).unwrap();
        let _backlog = TcpStream::connect(silent).await.unwrap();
        let (_socket, refusing) = bound_socket();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let working = listener.local_addr().unwrap();

        let connecting = connect_to_any(vec![silent, refusing, working]);
        let stream = timeout(PATIENCE, connecting).await.unwrap().unwrap();
        assert_eq!(stream.peer_addr().unwrap(), working);
    }

    #[tokio::test]
    async fn the_error_of_the_last_address_is_returned() {
        let (_socket, refusing) = bound_socket();
        let error = connect_to_any(vec![refusing, refusing]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}
