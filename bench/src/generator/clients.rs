//! Drives many WebSocket clients on one thread: handshakes, framing and replies to pings.

use std::cell::RefCell;
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use slab::Slab;
use socket2::{Domain, SockRef, Socket, Type};

use crate::deflate::{self, Agreement, Deflater, Inflater};
use crate::endpoint::{ClientRole, Endpoint};
use crate::frame::{self, Opcode, Sender};
use crate::handshake;
use crate::message::{Downstream, RELIABLE_JSON};
use crate::poll::{Poller, ReadBuffer, Ready, Received};
use crate::tls;

/// The benchmark fails if the server makes no progress for this long.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The close code that ends a session.
const NORMAL_CLOSURE: u16 = 1000;
/// The maximum number of concurrent handshakes while the clients are opened.
pub const HANDSHAKES_IN_FLIGHT_MAX: usize = 64;
/// The number of loopback addresses to connect from. Each has only about 28,000 ports by default.
/// Only Linux has more than one.
pub const SOURCE_ADDRESSES: usize = if cfg!(target_os = "linux") { 8 } else { 1 };

/// The clients of a benchmark. Their keys count up from 0 for as long as none is closed.
pub struct Clients {
    poller: Poller,
    ready: Vec<Ready>,
    buffer: ReadBuffer,
    clients: Slab<Client>,
    replies: Vec<u8>,
    tls: Option<tls::Connector>,
    has_quick_acks: bool,
    plaintext: Vec<u8>,
    offers_deflate: bool,
    /// These two are large, so they are made when they are first needed.
    inflater: Option<Inflater>,
    deflater: RefCell<Option<Deflater>>,
}

/// Input from the server to a client.
pub enum Incoming<'a> {
    /// The server accepted the handshake.
    Upgrade,
    /// A text or binary message, after any inflating.
    Message(&'a [u8]),
}

struct Client {
    socket: TcpStream,
    remainder: Vec<u8>,
    subprotocol: &'static str,
    upgraded: bool,
    tls: Option<Box<RefCell<tls::Session>>>,
    /// Set if the server has accepted `permessage-deflate`.
    deflate: Option<Box<Agreement>>,
    wire_bytes: u64,
}

impl Client {
    fn write(&self, bytes: &[u8]) -> Result<()> {
        match &self.tls {
            Some(tls) => write_all(&self.socket, &tls.borrow_mut().encrypt(bytes)?),
            None => write_all(&self.socket, bytes),
        }
    }
}

impl Clients {
    /// Creates an empty set of clients.
    ///
    /// # Errors
    /// Fails if file descriptors run out.
    pub fn new() -> Result<Self> {
        Ok(Self {
            poller: Poller::new()?,
            ready: Vec::new(),
            buffer: ReadBuffer::new(),
            clients: Slab::new(),
            replies: Vec::new(),
            tls: None,
            has_quick_acks: false,
            plaintext: Vec::new(),
            offers_deflate: false,
            inflater: None,
            deflater: RefCell::new(None),
        })
    }

    /// Creates a set of `count` clients; see [`Clients::open_all`].
    pub fn connect(count: usize, endpoint: &Endpoint, target: &str) -> Result<Self> {
        let mut clients = Self::new()?;
        clients.open_all(count, endpoint, target)?;
        Ok(clients)
    }

    /// Makes the clients that are opened from now on use TLS.
    pub fn use_tls(&mut self, connector: tls::Connector) {
        self.tls = Some(connector);
    }

    /// Sets whether the clients that are opened from now on offer `permessage-deflate`.
    pub fn offer_deflate(&mut self, offers: bool) {
        self.offers_deflate = offers;
    }

    /// Makes the clients' kernel go on acknowledging segments when they are read, after a client has sent something.
    ///
    /// Otherwise Linux takes the connection for an interactive one, and acknowledges every second segment as it
    /// arrives. On loopback that happens inside the server's write, and counts as the server's CPU time.
    pub fn use_quick_acks(&mut self) {
        self.has_quick_acks = true;
    }

    /// Connects a client and sends its handshake. [`Downstream::Connected`] signals its completion.
    ///
    /// # Errors
    /// Fails if the server is not listening, or if ports or file descriptors run out.
    pub fn open(
        &mut self,
        endpoint: &Endpoint,
        target: &str,
        subprotocol: &'static str,
    ) -> Result<usize> {
        let entry = self.clients.vacant_entry();
        let key = entry.key();
        // A blocking connect is fine, because on loopback the kernel accepts immediately.
        let socket = connect_from(key % SOURCE_ADDRESSES, endpoint.address)?;
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
        let tls = self.tls.as_ref().map(tls::Connector::connect).transpose()?;
        let tls = tls.map(|session| Box::new(RefCell::new(session)));
        let client = Client {
            socket,
            remainder: Vec::new(),
            subprotocol,
            upgraded: false,
            tls,
            deflate: None,
            wire_bytes: 0,
        };
        let host = endpoint.address.to_string();
        let extensions = self.offers_deflate.then_some(deflate::OFFER);
        let request = handshake::request_with(&host, target, subprotocol, extensions);
        client.write(request.as_bytes())?;
        self.poller.add(&client.socket, key)?;
        entry.insert(client);
        Ok(key)
    }

    /// Opens `count` reliable sessions and waits until all are connected.
    ///
    /// # Errors
    /// A handshake fails, or the server stalls.
    pub fn open_all(&mut self, count: usize, endpoint: &Endpoint, target: &str) -> Result<()> {
        let mut opened = 0;
        let mut connected = 0;
        while connected < count {
            while opened < count && opened - connected < HANDSHAKES_IN_FLIGHT_MAX {
                self.open(endpoint, target, RELIABLE_JSON)?;
                opened += 1;
            }
            self.receive(1, |_, message| {
                connected += usize::from(message == Downstream::Connected);
                Ok(())
            })
            .with_context(|| format!("only {connected} of {count} clients were connected"))?;
        }
        Ok(())
    }

    /// Polls until at least `count` messages have arrived.
    ///
    /// # Errors
    /// Fails like [`Clients::poll`], or if that takes [`STALL_TIMEOUT`].
    pub fn receive(
        &mut self,
        count: usize,
        mut each: impl FnMut(usize, Downstream) -> Result<()>,
    ) -> Result<()> {
        self.receive_text(count, |key, text| each(key, Downstream::parse(text)?))
    }

    /// Like [`Clients::receive`], but does not parse the messages.
    pub fn receive_text(
        &mut self,
        count: usize,
        mut each: impl FnMut(usize, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let started_at = Instant::now();
        let mut received = 0;
        while received < count {
            ensure!(
                started_at.elapsed() < STALL_TIMEOUT,
                "only {received} of {count} messages arrived in {STALL_TIMEOUT:?}"
            );
            self.poll_text(Duration::from_millis(100), |key, text| {
                received += 1;
                each(key, text)
            })?;
        }
        Ok(())
    }

    /// Sleeps until a poll would find a readable socket, or for `timeout`. See [`Poller::sleep`].
    pub fn sleep(&self, timeout: Duration) -> Result<()> {
        self.poller.sleep(timeout)
    }

    /// Waits up to `timeout` for readable sockets, reads each once, and calls `each` with every message and
    /// its client's key. Answers pings.
    ///
    /// # Errors
    /// Fails if the server closes a socket or breaks the protocol, or if `each` fails.
    pub fn poll(
        &mut self,
        timeout: Duration,
        mut each: impl FnMut(usize, Downstream) -> Result<()>,
    ) -> Result<()> {
        self.poll_text(timeout, |key, text| each(key, Downstream::parse(text)?))
    }

    /// Like [`Clients::poll`], but does not parse the messages.
    ///
    /// # Errors
    /// See [`Clients::poll`].
    pub fn poll_text(
        &mut self,
        timeout: Duration,
        mut each: impl FnMut(usize, &[u8]) -> Result<()>,
    ) -> Result<()> {
        self.poll_incoming(timeout, |key, incoming| match incoming {
            Incoming::Upgrade => Ok(()),
            Incoming::Message(text) => each(key, text),
        })
    }

    /// Like [`Clients::poll_text`], but also reports the end of each handshake.
    ///
    /// # Errors
    /// See [`Clients::poll`].
    pub fn poll_incoming(
        &mut self,
        timeout: Duration,
        mut each: impl FnMut(usize, Incoming<'_>) -> Result<()>,
    ) -> Result<()> {
        self.poller.wait(Some(timeout), &mut self.ready)?;
        for &ready in &self.ready {
            let key = ready.token;
            let client = &mut self.clients[key];
            // With TLS the remainder is plaintext, so it must not precede the bytes from the socket.
            let prefix = if client.tls.is_some() {
                &mut Vec::new()
            } else {
                &mut client.remainder
            };
            let mut bytes =
                match self
                    .buffer
                    .receive(&self.poller, ready, &client.socket, prefix)?
                {
                    Received::Bytes(bytes) => bytes,
                    Received::Nothing => continue,
                    Received::Closed => bail!("the server cut client {key} off"),
                };
            if let Some(tls) = &client.tls {
                self.plaintext.clear();
                self.plaintext.append(&mut client.remainder);
                write_all(
                    &client.socket,
                    &tls.borrow_mut().decrypt(bytes, &mut self.plaintext)?,
                )?;
                bytes = &mut self.plaintext;
            }
            if !client.upgraded {
                let Some(accepted) = handshake::parse_response(bytes, client.subprotocol)? else {
                    client.remainder.extend_from_slice(bytes);
                    continue;
                };
                bytes = &mut bytes[accepted.head_bytes..];
                if let Some(answer) = accepted.extensions {
                    client.deflate = Some(Box::new(Agreement::parse(&answer)?));
                }
                client.upgraded = true;
                each(key, Incoming::Upgrade)?;
            }
            self.replies.clear();
            let consumed = frame::decode_any(bytes, Sender::Server, |frame| {
                if let Some(agreement) = &mut client.deflate
                    && frame.opcode.is_none_or(Opcode::is_data)
                {
                    let inflater = self.inflater.get_or_insert_with(Inflater::new);
                    return match agreement.receive(&frame, inflater)? {
                        Some(message) => each(key, Incoming::Message(message)),
                        None => Ok(()),
                    };
                }
                let opcode = frame.plain_opcode()?;
                let payload = &*frame.payload;
                match opcode {
                    Opcode::Text | Opcode::Binary => each(key, Incoming::Message(payload)),
                    Opcode::Ping => {
                        frame::push_client_frame(Opcode::Pong, payload, &mut self.replies);
                        Ok(())
                    }
                    Opcode::Pong => Ok(()),
                    Opcode::Close => {
                        bail!("the server closed client {key}: {}", close_reason(payload))
                    }
                }
            })?;
            client.wire_bytes += consumed as u64;
            client.remainder.extend_from_slice(&bytes[consumed..]);
            if !self.replies.is_empty() {
                client.write(&self.replies)?;
            }
        }
        Ok(())
    }

    /// Returns true if the server has accepted this client's handshake.
    pub fn is_upgraded(&self, key: usize) -> bool {
        self.clients[key].upgraded
    }

    /// Returns the bytes of all frames that a client has received, with their headers and before any inflating.
    pub fn wire_bytes(&self, key: usize) -> u64 {
        self.clients[key].wire_bytes
    }

    /// Sends whole frames, blocking while the socket's buffer is full. It compresses them if that was agreed.
    ///
    /// # Errors
    /// Fails if the connection is closed, or the server reads nothing for [`STALL_TIMEOUT`].
    pub fn send(&self, key: usize, frames: &[u8]) -> Result<()> {
        let client = &self.clients[key];
        match &client.deflate {
            Some(agreement) => {
                let mut deflater = self.deflater.borrow_mut();
                let deflater = deflater.get_or_insert_with(Deflater::new);
                client.write(&agreement.compress(frames, deflater)?)?;
            }
            None => client.write(frames)?,
        }
        if self.has_quick_acks && !frames.is_empty() {
            #[cfg(target_os = "linux")]
            SockRef::from(&client.socket).set_tcp_quickack(true)?;
        }
        Ok(())
    }

    /// Sends one text message; see [`Clients::send`].
    pub fn send_text(&self, key: usize, text: &str) -> Result<()> {
        self.send_frame(key, Opcode::Text, text.as_bytes())
    }

    /// Sends the close frame that ends a session; see [`Clients::send`].
    pub fn send_close(&self, key: usize) -> Result<()> {
        self.send_frame(key, Opcode::Close, &NORMAL_CLOSURE.to_be_bytes())
    }

    fn send_frame(&self, key: usize, opcode: Opcode, payload: &[u8]) -> Result<()> {
        let mut bytes = Vec::new();
        frame::push_client_frame(opcode, payload, &mut bytes);
        self.send(key, &bytes)
    }

    /// Closes a client with a TCP reset, which leaves no port in `TIME_WAIT`.
    ///
    /// # Errors
    /// The socket is broken.
    pub fn reset(&mut self, key: usize) -> Result<()> {
        let client = self.clients.remove(key);
        Ok(SockRef::from(&client.socket).set_linger(Some(Duration::ZERO))?)
    }
}

/// Waits until a gateway has opened a hub and applied its whole log, by opening a reliable session.
///
/// # Errors
/// The gateway refuses the session.
pub fn await_hub(endpoint: &Endpoint, hub: &str) -> Result<()> {
    let target = endpoint.client_target_in(hub, ClientRole::Publish, None);
    Clients::connect(1, endpoint, &target).map(drop)
}

/// Connects from one of [`SOURCE_ADDRESSES`] addresses.
///
/// # Errors
/// Fails if the server is not listening, or if ports or file descriptors run out.
pub fn connect_from(source: usize, server: SocketAddr) -> Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(server), Type::STREAM, None)?;
    if server.ip() == IpAddr::V4(Ipv4Addr::LOCALHOST) {
        // The cast is lossless, because there are few source addresses.
        socket.bind(&SocketAddr::from(([127, 0, 0, 1 + source as u8], 0)).into())?;
    }
    socket
        .connect(&server.into())
        .with_context(|| format!("cannot connect to {server}"))?;
    Ok(socket.into())
}

fn write_all(mut socket: &TcpStream, mut bytes: &[u8]) -> Result<()> {
    while !bytes.is_empty() {
        match socket.write(bytes) {
            Ok(written) => bytes = &bytes[written..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let timeout = Timespec::try_from(STALL_TIMEOUT)?;
                let writable = poll(&mut [PollFd::new(&socket, PollFlags::OUT)], Some(&timeout))?;
                ensure!(
                    writable > 0,
                    "the server has read nothing for {STALL_TIMEOUT:?}"
                );
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn close_reason(payload: &[u8]) -> String {
    match payload.split_first_chunk::<2>() {
        Some((code, reason)) => {
            format!(
                "{} {}",
                u16::from_be_bytes(*code),
                String::from_utf8_lossy(reason)
            )
        }
        None => "without a code".to_owned(),
    }
}
