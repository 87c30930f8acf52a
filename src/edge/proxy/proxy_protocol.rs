//! Reads the PROXY protocol header, version 1 (text) or 2 (binary), which precedes the client's first byte.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use ppp::{v1, v2};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use crate::config::{ClientAddressFrom, Config};

/// The longest text header, as the protocol defines it.
const TEXT_BYTES_MAX: usize = 107;
/// The maximum size of a binary header. The extensions of cloud load balancers take a few hundred bytes.
const BINARY_BYTES_MAX: usize = 4096;

/// Returns true if a connection from `peer` must start with a PROXY header: the PROXY protocol is configured,
/// and `peer` is a trusted proxy. The header is never optional, because a client could then send a forged one
/// through a proxy that adds none.
pub fn is_header_required(config: &Config, peer: SocketAddr) -> bool {
    config.client_address_from == ClientAddressFrom::ProxyProtocol
        && config.is_trusted_proxy(peer.ip())
}

/// Reads the header without consuming any further bytes. Returns the client's address, or `None` if the
/// header has none, as in the proxy's own health checks.
///
/// # Errors
/// [`ErrorKind::InvalidData`] if there is no valid header. Any other kind means that the connection ended.
pub async fn read_header(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    // This can't read past the header: even the shortest text header is longer than the binary prefix.
    let mut prefix = vec![0; v2::PROTOCOL_PREFIX.len()];
    stream.read_exact(&mut prefix).await?;
    if prefix == v2::PROTOCOL_PREFIX {
        read_binary(stream, prefix).await
    } else if prefix.starts_with(v1::PROTOCOL_PREFIX.as_bytes()) {
        read_text(stream, prefix).await
    } else {
        Err(ErrorKind::InvalidData.into())
    }
}

/// Reads the rest of a text header that starts with `header`. Peeks first, so as to stop at the newline.
async fn read_text(stream: &mut TcpStream, mut header: Vec<u8>) -> io::Result<Option<SocketAddr>> {
    while !header.ends_with(b"\n") && header.len() < TEXT_BYTES_MAX {
        let mut peek_buffer = [0; TEXT_BYTES_MAX];
        let peeked_bytes = stream
            .peek(&mut peek_buffer[..TEXT_BYTES_MAX - header.len()])
            .await?;
        let line = peek_buffer[..peeked_bytes]
            .split_inclusive(|byte| *byte == b'\n')
            .next();
        read_more(
            stream,
            &mut header,
            line.ok_or(ErrorKind::UnexpectedEof)?.len(),
        )
        .await?;
    }
    let header = v1::Header::try_from(header.as_slice()).map_err(|_| ErrorKind::InvalidData)?;
    Ok(match header.addresses {
        v1::Addresses::Tcp4(endpoints) => {
            Some((endpoints.source_address, endpoints.source_port).into())
        }
        v1::Addresses::Tcp6(endpoints) => {
            Some((endpoints.source_address, endpoints.source_port).into())
        }
        v1::Addresses::Unknown => None,
    })
}

/// Reads the rest of a binary header, whose prefix is in `header`.
async fn read_binary(
    stream: &mut TcpStream,
    mut header: Vec<u8>,
) -> io::Result<Option<SocketAddr>> {
    let fixed @ [_command, _family, high, low] = stream.read_u32().await?.to_be_bytes();
    header.extend(fixed);
    let remaining_bytes = usize::from(u16::from_be_bytes([high, low]));
    if header.len() + remaining_bytes > BINARY_BYTES_MAX {
        return Err(ErrorKind::InvalidData.into());
    }
    read_more(stream, &mut header, remaining_bytes).await?;
    let header = v2::Header::try_from(header.as_slice()).map_err(|_| ErrorKind::InvalidData)?;
    Ok(match header.addresses {
        _ if header.command == v2::Command::Local => None,
        v2::Addresses::IPv4(endpoints) => {
            Some((endpoints.source_address, endpoints.source_port).into())
        }
        v2::Addresses::IPv6(endpoints) => {
            Some((endpoints.source_address, endpoints.source_port).into())
        }
        v2::Addresses::Unix(_) | v2::Addresses::Unspecified => None,
    })
}

/// Appends exactly `bytes` bytes from `stream` to `header`.
async fn read_more(stream: &mut TcpStream, header: &mut Vec<u8>, bytes: usize) -> io::Result<()> {
    let start = header.len();
    header.resize(start + bytes, 0);
    stream.read_exact(&mut header[start..]).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    /// Sends the bytes in pieces of this size. Returns the client and what is left in the stream.
    async fn read(
        bytes: &[u8],
        piece_bytes: usize,
    ) -> Result<(Option<SocketAddr>, String), ErrorKind> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut proxy = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        proxy.set_nodelay(true).unwrap();
        let sending = async move {
            for piece in bytes.chunks(piece_bytes) {
                proxy.write_all(piece).await.unwrap();
                tokio::task::yield_now().await;
            }
        };
        let (client, ()) = tokio::join!(read_header(&mut stream), sending);
        Ok((client.map_err(|error| error.kind())?, {
            let mut remainder = String::new();
            stream.read_to_string(&mut remainder).await.unwrap();
            remainder
        }))
    }

    /// A binary header of this size for 192.0.2.1:4711.
    fn binary(command: u8, bytes: usize) -> Vec<u8> {
        let mut header = b"\r\n\r\n\0\r\nQUIT\n".to_vec();
        header.extend([command, 0x11]);
        header.extend(u16::try_from(bytes - 16).unwrap().to_be_bytes());
        header.extend([192, 0, 2, 1, 10, 0, 0, 1, 0x12, 0x67, 0, 80]);
        header.resize(bytes, 0);
        header
    }

    fn text(bytes: usize) -> Vec<u8> {
        format!("{:x<1$}\r\n", "PROXY UNKNOWN ", bytes - 2).into_bytes()
    }

    #[tokio::test]
    async fn a_header_is_read_to_its_last_byte_however_it_arrives() {
        for (header, client) in [
            (
                b"PROXY TCP4 192.0.2.1 10.0.0.1 4711 80\r\n".to_vec(),
                Some("192.0.2.1:4711"),
            ),
            (
                b"PROXY TCP6 2001:db8::1 ::1 4711 80\r\n".to_vec(),
                Some("[2001:db8::1]:4711"),
            ),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (text(TEXT_BYTES_MAX), None),
            (binary(0x21, 28), Some("192.0.2.1:4711")),
            (binary(0x21, BINARY_BYTES_MAX), Some("192.0.2.1:4711")),
            (binary(0x20, 28), None),
        ] {
            for piece_bytes in [1, usize::MAX] {
                let read = read(&[&header[..], b"GET\r\n"].concat(), piece_bytes).await;
                assert_eq!(
                    read,
                    Ok((
                        client.map(|address| address.parse().unwrap()),
                        "GET\r\n".into()
                    )),
                    "{header:?}"
                );
            }
        }
    }

    #[tokio::test]
    async fn an_invalid_header_is_distinguished_from_an_early_eof() {
        for wrong in [
            b"GET / HTTP/1.1\r\n".to_vec(),
            b"PROXY TCP4 nobody 10.0.0.1 4711 80\r\n".to_vec(),
            text(TEXT_BYTES_MAX + 1),
            binary(0x21, BINARY_BYTES_MAX + 1),
            binary(0x21, 27),
            binary(0x31, 28),
        ] {
            assert_eq!(
                read(&wrong, usize::MAX).await,
                Err(ErrorKind::InvalidData),
                "{wrong:?}"
            );
        }
        for truncated in [&[][..], &text(30)[..20], &binary(0x21, 28)[..20]] {
            assert_eq!(
                read(truncated, usize::MAX).await,
                Err(ErrorKind::UnexpectedEof)
            );
        }
    }
}
