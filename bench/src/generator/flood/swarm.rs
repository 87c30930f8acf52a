//! Many sockets on one thread that follow a script, regardless of how the server responds.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Result;
use memchr::memmem;
use socket2::SockRef;

use super::FloodStats;
use crate::generator::clients::{SOURCE_ADDRESSES, connect_from};

/// The delay before a closed socket is reopened.
const REOPEN_AFTER: Duration = Duration::from_millis(5);
/// The pause after a sweep in which no socket made progress.
const IDLE_PAUSE: Duration = Duration::from_millis(1);
/// The maximum number of reads, and of writes, in one socket's turn.
const TURN_MAX: usize = 16;
/// A small send buffer, so that few of the bytes counted as sent are still queued locally.
const SEND_BUFFER_BYTES: usize = 64 * 1024;
const STATUS: &[u8] = b"HTTP/1.1 ";
/// The length of a status line up to the end of its code. It may span two reads.
const STATUS_BYTES: usize = STATUS.len() + 3;
const REFUSAL: &[u8] = br#""success":false"#;

/// The behaviour of a swarm's sockets.
pub struct Script {
    /// The number of sockets.
    pub sockets: usize,
    /// Returns a socket's upgrade request, if any, given its index. Nothing else is sent before the response.
    pub upgrade: Box<dyn Fn(usize) -> Option<String>>,
    /// Returns a socket's next part, given its index and the number of parts sent, or `None` if it is done.
    pub part: Box<dyn Fn(usize, u64) -> Option<Part>>,
    /// Returns true if the socket with this index reads. The response to an upgrade is always read.
    pub reads: fn(usize) -> bool,
    /// The age at which a socket is closed and reopened.
    pub lifetime: Option<Duration>,
}

/// Bytes to send after a pause.
pub struct Part {
    pub bytes: Rc<[u8]>,
    pub pause: Duration,
}

impl Part {
    /// Creates a part without a pause.
    pub fn now(bytes: impl Into<Rc<[u8]>>) -> Self {
        Self {
            bytes: bytes.into(),
            pause: Duration::ZERO,
        }
    }
}

/// A set of sockets that follow one script.
pub struct Swarm {
    address: SocketAddr,
    script: Script,
    slots: Vec<Slot>,
    stats: FloodStats,
    buffer: Box<[u8]>,
}

enum Slot {
    Absent { until: Instant },
    Present(Peer),
}

struct Peer {
    socket: TcpStream,
    opened_at: Instant,
    is_upgrading: bool,
    /// The last bytes of the previous read.
    tail: Vec<u8>,
    part: Option<Part>,
    not_before: Instant,
    written: usize,
    number: u64,
}

impl Swarm {
    /// Creates a swarm. The first sweep opens its sockets.
    pub fn new(address: SocketAddr, script: Script) -> Self {
        let until = Instant::now();
        let slots = (0..script.sockets)
            .map(|_| Slot::Absent { until })
            .collect();
        Self {
            address,
            script,
            slots,
            stats: FloodStats::default(),
            buffer: vec![0; 64 * 1024].into(),
        }
    }

    /// Returns the counters.
    pub fn stats(self) -> FloodStats {
        self.stats
    }

    /// Gives each socket a turn.
    ///
    /// # Errors
    /// Fails if a socket option can't be set.
    pub fn sweep(&mut self) -> Result<()> {
        let mut is_busy = false;
        for index in 0..self.slots.len() {
            let slot = match &mut self.slots[index] {
                Slot::Absent { until } if Instant::now() < *until => continue,
                Slot::Absent { .. } => open(self.address, &self.script, index, &mut self.stats)?,
                Slot::Present(peer) => {
                    let is_old = self
                        .script
                        .lifetime
                        .is_some_and(|lifetime| peer.opened_at.elapsed() > lifetime);
                    let turn = peer.turn(index, &self.script, &mut self.stats, &mut self.buffer);
                    is_busy |= matches!(turn, Ok(true));
                    if turn.is_ok() && !is_old {
                        continue;
                    }
                    self.stats.closed_by_server += u64::from(turn.is_err());
                    Slot::Absent {
                        until: Instant::now() + REOPEN_AFTER,
                    }
                }
            };
            self.slots[index] = slot;
        }
        if !is_busy {
            std::thread::sleep(IDLE_PAUSE);
        }
        Ok(())
    }
}

fn open(
    address: SocketAddr,
    script: &Script,
    index: usize,
    stats: &mut FloodStats,
) -> Result<Slot> {
    let Ok(socket) = connect_from(index % SOURCE_ADDRESSES, address) else {
        stats.connect_failures += 1;
        return Ok(Slot::Absent {
            until: Instant::now() + REOPEN_AFTER,
        });
    };
    stats.opened += 1;
    socket.set_nodelay(true)?;
    socket.set_nonblocking(true)?;
    // Reset on close, which leaves no port in `TIME_WAIT`.
    SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
    SockRef::from(&socket).set_send_buffer_size(SEND_BUFFER_BYTES)?;
    let upgrade = (script.upgrade)(index);
    let now = Instant::now();
    let mut peer = Peer {
        socket,
        opened_at: now,
        is_upgrading: upgrade.is_some(),
        tail: Vec::new(),
        part: upgrade.map(|upgrade| Part::now(upgrade.into_bytes())),
        not_before: now,
        written: 0,
        number: 0,
    };
    if peer.is_upgrading {
        // Send the upgrade now, or a large swarm would start as a flood of idle connections. The next turn
        // detects any error.
        let _ = peer.write(index, script, stats);
    }
    Ok(Slot::Present(peer))
}

impl Peer {
    /// Reads and writes without blocking. Returns true if there was progress.
    fn turn(
        &mut self,
        index: usize,
        script: &Script,
        stats: &mut FloodStats,
        buffer: &mut [u8],
    ) -> io::Result<bool> {
        let mut is_busy = false;
        for _ in 0..TURN_MAX {
            if !(self.is_upgrading || (script.reads)(index)) || !self.read(stats, buffer)? {
                break;
            }
            is_busy = true;
        }
        for _ in 0..TURN_MAX {
            if !self.write(index, script, stats)? {
                break;
            }
            is_busy = true;
        }
        Ok(is_busy)
    }

    fn read(&mut self, stats: &mut FloodStats, buffer: &mut [u8]) -> io::Result<bool> {
        let kept = self.tail.len();
        let read = match self.socket.read(&mut buffer[kept..]) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(read) => read,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error),
        };
        buffer[..kept].copy_from_slice(&self.tail);
        let seen = &buffer[..kept + read];
        let statuses = count_statuses(seen, &mut stats.responses);
        stats.refusals += memmem::find_iter(&seen[kept..], REFUSAL).count() as u64;
        if self.is_upgrading && statuses > 0 {
            self.is_upgrading = false;
            if is_refused(seen) {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
        }
        // Keep less than a whole status line, which would be counted twice.
        let from = seen.len().saturating_sub(STATUS_BYTES - 1);
        self.tail = seen[from..].to_vec();
        Ok(true)
    }

    /// Writes more of the current part. Returns true if the socket may accept more.
    fn write(&mut self, index: usize, script: &Script, stats: &mut FloodStats) -> io::Result<bool> {
        if self.part.is_none() {
            if self.is_upgrading {
                return Ok(false);
            }
            let Some(part) = (script.part)(index, self.number) else {
                return Ok(false);
            };
            self.not_before = Instant::now() + part.pause;
            self.part = Some(part);
        }
        let Some(part) = &self.part else {
            return Ok(false);
        };
        if Instant::now() < self.not_before {
            return Ok(false);
        }
        match self.socket.write(&part.bytes[self.written..]) {
            Ok(written) => {
                stats.bytes += written as u64;
                self.written += written;
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error),
        }
        if self.written == part.bytes.len() {
            (self.part, self.written) = (None, 0);
            if !self.is_upgrading {
                self.number += 1;
                stats.parts += 1;
            }
        }
        Ok(true)
    }
}

/// Adds the status lines in `bytes` to `responses`, and returns their number.
fn count_statuses(bytes: &[u8], responses: &mut BTreeMap<u16, u64>) -> usize {
    let mut count = 0;
    for at in memmem::find_iter(bytes, STATUS) {
        let digits = bytes.get(at + STATUS.len()..at + STATUS_BYTES);
        let status = digits.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok());
        if let Some(status) = status {
            *responses.entry(status).or_default() += 1;
            count += 1;
        }
    }
    count
}

fn is_refused(bytes: &[u8]) -> bool {
    memmem::find(bytes, b"HTTP/1.1 101").is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_status_line_is_counted_once_wherever_reads_end() {
        let responses =
            b"HTTP/1.1 202 Accepted\r\n\r\nHTTP/1.1 503 Service Unavailable\r\n\r\nHTTP/1.1 202 Accepted\r\n";
        for cut in 0..responses.len() {
            let mut counts = BTreeMap::new();
            let mut tail: Vec<u8> = Vec::new();
            for read in [&responses[..cut], &responses[cut..]] {
                let seen = [&tail, read].concat();
                count_statuses(&seen, &mut counts);
                tail = seen[seen.len().saturating_sub(STATUS_BYTES - 1)..].to_vec();
            }
            assert_eq!(counts, BTreeMap::from([(202, 2), (503, 1)]), "cut at {cut}");
        }
    }
}
