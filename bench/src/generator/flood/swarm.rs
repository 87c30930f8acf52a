//! Drives the sockets of a [`Crowd`] on one thread, regardless of how the server responds.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use memchr::memmem;
use parking_lot::Mutex;
use serde::Serialize;
use socket2::SockRef;

use super::crowd::{Crowd, Evidence, Goal, Part};
use super::handler::Handler;
use crate::endpoint::Endpoint;
use crate::generator::background::Background;
use crate::generator::clients::{SOURCE_ADDRESSES, connect_from};
use crate::generator::queue::http;
use crate::message;

/// The niceness of a swarm's thread, so that it does not delay a bystander on the same core.
const NICENESS: i32 = 15;
/// The delay before a closed socket is replaced.
const REOPEN_AFTER: Duration = Duration::from_millis(5);
/// The pause after a sweep in which no socket made progress.
const IDLE_PAUSE: Duration = Duration::from_millis(1);
/// The pause between two looks at the goal.
const GOAL_PAUSE: Duration = Duration::from_millis(200);
/// The maximum number of reads, and of writes, in one socket's turn.
const TURN_MAX: usize = 16;
/// The maximum number of unanswered upgrades. The gateway's default limit on handshakes is above it.
const UPGRADES_MAX: usize = 1_000;
/// A small send buffer, so that few of the bytes counted as sent are still queued locally.
const SEND_BUFFER_BYTES: usize = 64 * 1024;
/// The bytes of a read that are searched again with the next. No text that is searched for is longer.
const TAIL_BYTES: usize = 32;

/// A crowd in action.
pub struct Swarm {
    endpoint: Endpoint,
    handler: Arc<Handler>,
    goal: Goal,
    stats: Arc<Mutex<SwarmStats>>,
    thread: Background<()>,
}

/// The counters of a swarm.
#[derive(Clone, Debug, Default, Serialize)]
pub struct SwarmStats {
    pub opened: u64,
    pub closed_by_server: u64,
    pub connect_failures: u64,
    /// The parts that were begun.
    pub parts: u64,
    /// Bytes that the kernel accepted.
    pub sent_bytes: u64,
    /// HTTP responses by status; 101 is an upgrade.
    pub responses: BTreeMap<u16, u64>,
    /// WebSocket requests that were refused.
    pub refusals: u64,
    /// The occurrences of the goal's text.
    #[serde(skip)]
    texts: u64,
}

impl Swarm {
    /// Starts the crowd, on the cores of the calling thread.
    pub fn start(endpoint: &Endpoint, handler: &Arc<Handler>, crowd: Crowd) -> Self {
        let goal = crowd.goal;
        let stats = Arc::<Mutex<SwarmStats>>::default();
        let shared = Arc::clone(&stats);
        let mut driver = Driver {
            address: endpoint.address,
            crowd,
            stats: SwarmStats::default(),
            upgrading: 0,
            buffer: vec![0; 64 * 1024].into(),
        };
        let thread = Background::start(move |is_stopped| {
            // On Linux this affects only the calling thread.
            rustix::process::setpriority_process(None, NICENESS)?;
            let mut slots = Vec::new();
            slots.resize_with(driver.crowd.sockets, || Slot::Absent(Instant::now()));
            while !is_stopped.load(Ordering::Relaxed) {
                driver.sweep(&mut slots)?;
                shared.lock().clone_from(&driver.stats);
            }
            Ok(())
        });
        Self {
            endpoint: endpoint.clone(),
            handler: Arc::clone(handler),
            goal,
            stats,
            thread,
        }
    }

    /// Waits until the crowd has reached its goal. Returns false if that takes longer than `timeout`.
    pub fn await_goal(&self, timeout: Duration) -> bool {
        let started_at = Instant::now();
        while started_at.elapsed() < timeout {
            thread::sleep(GOAL_PAUSE);
            // A flooded gateway may refuse a request for its metrics.
            if self.count().is_ok_and(|count| count >= self.goal.count) {
                return true;
            }
        }
        false
    }

    /// Describes how far the crowd has come, as in `120 acks`.
    pub fn progress(&self) -> String {
        match self.count() {
            Ok(_) if self.goal.count == 0 => "-".to_owned(),
            Ok(count) => format!("{count} {}", self.goal.unit),
            Err(error) => format!("{} unknown ({error:#})", self.goal.unit),
        }
    }

    fn count(&self) -> Result<u64> {
        match self.goal.evidence {
            Evidence::Text(_) => Ok(self.stats.lock().texts),
            Evidence::Closes => Ok(self.stats.lock().closed_by_server),
            Evidence::SlowCalls => Ok(self.handler.calls_peak() as u64),
            Evidence::Metric(series) => http::metric(&self.endpoint, series),
        }
    }

    /// Returns the counters so far.
    pub fn stats(&self) -> SwarmStats {
        self.stats.lock().clone()
    }

    /// Drops the sockets.
    ///
    /// # Errors
    /// The swarm has ended early, because its priority or a socket option could not be set.
    pub fn stop(self) -> Result<()> {
        self.thread.stop()
    }
}

struct Driver {
    address: SocketAddr,
    crowd: Crowd,
    stats: SwarmStats,
    /// The number of sockets that wait for the response to their upgrade.
    upgrading: usize,
    buffer: Box<[u8]>,
}

enum Slot {
    /// The socket is opened at this time.
    Absent(Instant),
    Present(Peer),
    Gone,
}

struct Peer {
    index: usize,
    socket: TcpStream,
    is_upgrading: bool,
    /// The time at which the socket is dropped and replaced.
    ends_at: Option<Instant>,
    /// The last bytes of the previous read.
    tail: Vec<u8>,
    /// The part that is being sent, from `written` on, and not before `due_at`.
    part: Option<Part>,
    written: usize,
    due_at: Instant,
    parts: u64,
    answers: u64,
    /// The latest sequence id, if it is not acknowledged yet.
    sequence_id: Option<u64>,
    acknowledged_at: Instant,
}

impl Driver {
    /// Gives each socket a turn.
    fn sweep(&mut self, slots: &mut [Slot]) -> Result<()> {
        let mut is_busy = false;
        for (index, slot) in slots.iter_mut().enumerate() {
            match slot {
                Slot::Absent(at) if *at <= Instant::now() && self.upgrading < UPGRADES_MAX => {
                    *slot = self.open(index)?;
                }
                Slot::Absent(_) | Slot::Gone => {}
                Slot::Present(peer) => {
                    let turn = self.turn(peer);
                    is_busy |= matches!(turn, Ok(true));
                    self.stats.closed_by_server += u64::from(turn.is_err());
                    let is_old = peer.ends_at.is_some_and(|at| at <= Instant::now());
                    if turn.is_err() || is_old {
                        *slot = self.vacate(peer);
                    }
                }
            }
        }
        if !is_busy {
            thread::sleep(IDLE_PAUSE);
        }
        Ok(())
    }

    fn open(&mut self, index: usize) -> Result<Slot> {
        let Ok(socket) = connect_from(index % SOURCE_ADDRESSES, self.address) else {
            self.stats.connect_failures += 1;
            return Ok(Slot::Absent(Instant::now() + REOPEN_AFTER));
        };
        self.stats.opened += 1;
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
        // Reset on close, which leaves no port in `TIME_WAIT`.
        SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
        SockRef::from(&socket).set_send_buffer_size(SEND_BUFFER_BYTES)?;
        let upgrade = (self.crowd.upgrade)(index);
        let now = Instant::now();
        let mut peer = Peer {
            index,
            socket,
            is_upgrading: upgrade.is_some(),
            ends_at: None,
            tail: Vec::new(),
            part: upgrade.map(|upgrade| Part::new(upgrade.into_bytes())),
            written: 0,
            due_at: now,
            parts: 0,
            answers: 0,
            sequence_id: None,
            acknowledged_at: now,
        };
        if peer.is_upgrading {
            self.upgrading += 1;
            // Send the upgrade now, or a large swarm would start as a flood of idle connections. The next turn
            // detects any error.
            let _ = self.write(&mut peer);
        }
        Ok(Slot::Present(peer))
    }

    fn vacate(&mut self, peer: &Peer) -> Slot {
        self.upgrading -= usize::from(peer.is_upgrading);
        if self.crowd.returns || peer.is_upgrading {
            Slot::Absent(Instant::now() + REOPEN_AFTER)
        } else {
            Slot::Gone
        }
    }

    /// Reads and writes without blocking. Returns true if there was progress.
    fn turn(&mut self, peer: &mut Peer) -> io::Result<bool> {
        let mut is_busy = false;
        for _ in 0..TURN_MAX {
            if !(peer.is_upgrading || self.crowd.reads) || !self.read(peer)? {
                break;
            }
            is_busy = true;
        }
        for _ in 0..TURN_MAX {
            if !self.write(peer)? {
                break;
            }
            is_busy = true;
        }
        Ok(is_busy)
    }

    /// Reads once, and counts what has come. Returns false if nothing has.
    fn read(&mut self, peer: &mut Peer) -> io::Result<bool> {
        let old_bytes = peer.tail.len();
        let new_bytes = match peer.socket.read(&mut self.buffer[old_bytes..]) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error),
        };
        self.buffer[..old_bytes].copy_from_slice(&peer.tail);
        let input = Input {
            bytes: &self.buffer[..old_bytes + new_bytes],
            old_bytes,
        };
        (self.crowd.on_read)(peer.index, &input.bytes[old_bytes..]);
        peer.tail = input.tail();
        let refusals = input.count(r#""success":false"#);
        self.stats.refusals += refusals;
        peer.answers += refusals;
        if let Evidence::Text(text) = self.crowd.goal.evidence {
            let texts = input.count(text);
            self.stats.texts += texts;
            peer.answers += texts;
        }
        if self
            .crowd
            .last_text
            .is_some_and(|text| input.count(text) > 0)
        {
            peer.ends_at = Some(Instant::now());
        }
        if let Some(sequence_id) = input.numbers_after(r#""sequenceId":"#).last() {
            peer.sequence_id = Some(sequence_id);
        }
        for status in input.numbers_after("HTTP/1.1 ") {
            *self.stats.responses.entry(status).or_default() += 1;
            if !peer.is_upgrading {
                continue;
            }
            // The HTTP transport opens a socket with 200.
            if !matches!(status, 101 | 200) {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            self.upgrading -= 1;
            peer.is_upgrading = false;
            // The same read may have brought the last text.
            let end_of_life = self.crowd.lifetime.map(|time| Instant::now() + time);
            peer.ends_at = peer.ends_at.or(end_of_life);
        }
        Ok(true)
    }

    /// Writes more of the current part. Returns true if the socket may accept more.
    fn write(&mut self, peer: &mut Peer) -> io::Result<bool> {
        if peer.part.is_none() && !peer.is_upgrading {
            peer.part = self.next_part(peer);
        }
        let Some(part) = &peer.part else {
            return Ok(false);
        };
        if Instant::now() < peer.due_at {
            return Ok(false);
        }
        let written = match peer.socket.write(&part.bytes[peer.written..]) {
            Ok(written) => written,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error),
        };
        self.stats.sent_bytes += written as u64;
        peer.written += written;
        if peer.written == part.bytes.len() {
            peer.part = None;
            peer.written = 0;
        }
        Ok(true)
    }

    fn next_part(&mut self, peer: &mut Peer) -> Option<Part> {
        if self.crowd.reads
            && peer.acknowledged_at.elapsed() >= self.crowd.ack_interval
            && let Some(sequence_id) = peer.sequence_id.take()
        {
            peer.acknowledged_at = Instant::now();
            return Some(Part::frames([message::sequence_ack(sequence_id)]));
        }
        if peer.parts.saturating_sub(peer.answers) >= self.crowd.window {
            return None;
        }
        let part = (self.crowd.part)(peer.index, peer.parts)?;
        peer.parts += 1;
        self.stats.parts += 1;
        peer.due_at = Instant::now() + part.pause;
        Some(part)
    }
}

/// The bytes of one read, after the last `old_bytes` of the previous one. Searching them is much cheaper than
/// parsing frames. Each search skips what the previous read has already shown in full.
struct Input<'a> {
    bytes: &'a [u8],
    old_bytes: usize,
}

impl Input<'_> {
    fn count(&self, text: &str) -> u64 {
        let from = (self.old_bytes + 1).saturating_sub(text.len());
        memmem::find_iter(&self.bytes[from..], text).count() as u64
    }

    /// Returns the numbers that follow `text`. A number is complete once another byte follows it.
    fn numbers_after<T: std::str::FromStr>(&self, text: &'static str) -> impl Iterator<Item = T> {
        memmem::find_iter(self.bytes, text).filter_map(|at| {
            let start = at + text.len();
            let rest = &self.bytes[start..];
            let digits = rest.iter().position(|byte| !byte.is_ascii_digit())?;
            if start + digits < self.old_bytes {
                return None;
            }
            str::from_utf8(&rest[..digits]).ok()?.parse().ok()
        })
    }

    fn tail(&self) -> Vec<u8> {
        self.bytes[self.bytes.len().saturating_sub(TAIL_BYTES)..].to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_text_and_status_is_counted_once_wherever_reads_end() {
        let responses =
            b"HTTP/1.1 202 Accepted\r\n\r\nHTTP/1.1 503 Busy\r\n\r\nHTTP/1.1 202 Accepted";
        for cut in 0..responses.len() {
            let mut statuses: Vec<u16> = Vec::new();
            let mut accepted = 0;
            let mut tail = Vec::new();
            for read in [&responses[..cut], &responses[cut..]] {
                let input = Input {
                    bytes: &[&tail, read].concat(),
                    old_bytes: tail.len(),
                };
                statuses.extend(input.numbers_after::<u16>("HTTP/1.1 "));
                accepted += input.count("Accepted");
                tail = input.tail();
            }
            assert_eq!(statuses, [202, 503, 202], "cut at {cut}");
            assert_eq!(accepted, 2, "cut at {cut}");
        }
    }
}
