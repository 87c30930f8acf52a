//! The WebSocket extension `permessage-deflate` (RFC 7692): its negotiation, and the threads on which its work runs.
//!
//! Neither side may refer to earlier messages, which the RFC calls context takeover. So a socket needs no state of its
//! own, and a message can be deflated once for all its receivers. The core decides which messages are
//! deflated, and frames them.

use std::cell::Cell;
use std::sync::Arc;

use bytes::Bytes;
use flate2::{Compress, Compression, FlushCompress};
use oncewire_core::session::{Deflation, Principal};
use oncewire_protocol::wire::HubName;
use tokio::task::spawn_blocking;
use tokio_tungstenite::tungstenite::Message;

use super::parser::{CompressedMessage, ParseError};
use crate::engine::{KeyedPermit, KeyedSemaphore};
use crate::telemetry::Counters;

/// The response that accepts an offer.
const ACCEPTED: &str = "permessage-deflate; server_no_context_takeover; client_no_context_takeover";
/// The same for an offer that limits the server's window. The response must then name a limit too (section 7.1.2.1).
const ACCEPTED_WITH_WINDOW: &str = "permessage-deflate; server_no_context_takeover; client_no_context_takeover; server_max_window_bits=15";
/// The valid sizes of a window, as powers of two.
const WINDOW_BITS: [&str; 8] = ["8", "9", "10", "11", "12", "13", "14", "15"];

/// On JSON, level 2 saves about 3 percentage points less than the usual level 6. Its worst case is eight times as fast.
const LEVEL: u32 = 2;
/// The end of a flush, which is not sent (section 7.2.1).
const FLUSH_MARKER: &[u8] = b"\x00\x00\xff\xff";
/// Deflating one byte takes about as long as writing this many to a socket.
const WRITTEN_BYTES_PER_DEFLATED: usize = 16;

/// The largest deflated size of a message that its socket's task inflates itself, in bytes.
pub(super) const SMALL_DEFLATED_BYTES_MAX: usize = 4 << 10;
/// The largest inflated size of such a message, in bytes.
pub(super) const SMALL_INFLATED_BYTES_MAX: usize = 16 << 10;

thread_local! {
    static DEFLATER: Cell<Option<Compress>> = const { Cell::new(None) };
}

/// Takes a client's `Sec-WebSocket-Extensions`, and returns that of the response. Returns `None` if the gateway can
/// serve none of the offers.
pub(in crate::edge) fn accept_compression(offers: &str) -> Option<&'static str> {
    offers.split(',').find_map(accept_offer)
}

/// Returns `None` for another extension, and for a parameter that is unknown, repeated or invalid (section 7).
fn accept_offer(offer: &str) -> Option<&'static str> {
    let mut parts = offer.split(';').map(str::trim);
    if parts.next() != Some("permessage-deflate") {
        return None;
    }
    let mut response = ACCEPTED;
    let mut names = Vec::new();
    for parameter in parts {
        let (name, value) = match parameter.split_once('=') {
            Some((name, value)) => (name.trim(), Some(unquote(value.trim()))),
            None => (parameter, None),
        };
        match (name, value) {
            _ if names.contains(&name) => return None,
            ("server_no_context_takeover" | "client_no_context_takeover", None) => {}
            ("client_max_window_bits", None) => {}
            ("client_max_window_bits", Some(bits)) if WINDOW_BITS.contains(&bits) => {}
            // A client with a smaller window could not read what the others get.
            ("server_max_window_bits", Some("15")) => response = ACCEPTED_WITH_WINDOW,
            _ => return None,
        }
        names.push(name);
    }
    Some(response)
}

fn unquote(value: &str) -> &str {
    let quoted = value.strip_prefix('"');
    let unquoted = quoted.and_then(|rest| rest.strip_suffix('"'));
    unquoted.unwrap_or(value)
}

/// Runs the deflations that a socket's writer has taken on. The caller must hold no lock. Returns the work as a number
/// of written bytes, which is what the write queue counts.
pub(super) fn run_deflations(deflations: Vec<Deflation>, counters: &Counters) -> usize {
    let mut read_bytes = 0;
    for deflation in deflations {
        counters.metrics.compressions.inc();
        deflation.run(|input, bytes_max| deflate(input, bytes_max, &mut read_bytes));
    }
    read_bytes * WRITTEN_BYTES_PER_DEFLATED
}

/// Returns `input` deflated, without the flush marker. Gives up once the result exceeds `bytes_max`. Adds the bytes
/// that it has read of `input` to `read_bytes`.
fn deflate(input: &[u8], bytes_max: usize, read_bytes: &mut usize) -> Option<Bytes> {
    // Taken and not borrowed, so that a panic leaves no bytes behind for another message.
    let mut deflater = DEFLATER.take().unwrap_or_else(new_deflater);
    // The flush is complete only if it leaves room in the buffer.
    let capacity = bytes_max + FLUSH_MARKER.len() + 1;
    let mut output = Vec::with_capacity(capacity);
    let read_before = deflater.total_in();
    // After a full flush, the next message refers to nothing before it. That is cheaper than a reset.
    let result = deflater.compress_vec(input, &mut output, FlushCompress::Full);
    *read_bytes += (deflater.total_in() - read_before) as usize;
    let is_complete = result.is_ok() && output.len() < capacity;
    if !is_complete {
        deflater.reset();
    }
    DEFLATER.set(Some(deflater));
    if !is_complete {
        return None;
    }
    let deflated = output.strip_suffix(FLUSH_MARKER)?;
    Some(Bytes::copy_from_slice(deflated))
}

fn new_deflater() -> Compress {
    Compress::new(Compression::new(LEVEL), false)
}

/// Inflates a message if that is quick. Returns `None` if it is large, and must go to [`Inflaters`].
pub(super) fn inflate_small(
    message: &CompressedMessage,
    bytes_max: usize,
) -> Option<Result<Message, ParseError>> {
    if message.deflated_bytes() > SMALL_DEFLATED_BYTES_MAX {
        return None;
    }
    match message.inflate(bytes_max.min(SMALL_INFLATED_BYTES_MAX)) {
        Err(ParseError::TooLarge) if bytes_max > SMALL_INFLATED_BYTES_MAX => None,
        inflated => Some(inflated),
    }
}

/// Limits the time that all clients' large compressed messages take.
///
/// A kilobyte can hold a megabyte, so the network does not limit this work. It gets half of the cores, rounded up.
/// Hubs take turns for those, and principals within a hub.
pub(in crate::edge) struct Inflaters {
    principals: KeyedSemaphore<(HubName, Principal)>,
    hubs: KeyedSemaphore<HubName>,
    threads: KeyedSemaphore<()>,
}

/// The right to inflate and decode one large message.
pub(super) struct InflaterTurn {
    _permits: [Option<KeyedPermit>; 3],
}

impl Inflaters {
    pub(in crate::edge) fn new() -> Arc<Self> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = cores.div_ceil(2);
        // A socket waits for one message at a time, so the limit on sockets limits these queues.
        Arc::new(Self {
            principals: KeyedSemaphore::new(1, usize::MAX),
            hubs: KeyedSemaphore::new(threads, usize::MAX),
            threads: KeyedSemaphore::new(threads, usize::MAX),
        })
    }

    /// Waits for a turn. It is cancel safe.
    pub(super) async fn take_turn(&self, hub: &HubName, principal: Principal) -> InflaterTurn {
        let of_principal = self.principals.acquire((hub.clone(), principal)).await;
        let of_hub = self.hubs.acquire(hub.clone()).await;
        let thread = self.threads.acquire(()).await;
        InflaterTurn {
            _permits: [of_principal, of_hub, thread],
        }
    }
}

impl InflaterTurn {
    /// Inflates a message outside the threads that run sockets and hubs.
    pub(super) async fn inflate(
        &self,
        message: CompressedMessage,
        bytes_max: usize,
    ) -> Result<Message, ParseError> {
        let inflating = spawn_blocking(move || message.inflate(bytes_max));
        // If the thread has panicked or the runtime is stopping, the socket ends as lost.
        inflating.await.unwrap_or(Err(ParseError::InflaterLost))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::stream::{FuturesUnordered, StreamExt};

    use super::*;

    fn client(address: u32) -> Principal {
        Principal::of(None, Some(oncewire_core::log::AddressTag::new(address)))
    }

    #[test]
    fn a_result_does_not_depend_on_the_messages_before_it() {
        let numbers: Vec<_> = (0..30_000).map(|n| (n * n % 9_973).to_string()).collect();
        let text = numbers.join(",").into_bytes();
        for bytes in [1_024, 2_000, 70_000, text.len()] {
            let run = |bytes_max| deflate(&text[..bytes], bytes_max, &mut 0);
            DEFLATER.take();
            let first = run(bytes).unwrap();
            assert_eq!(run(bytes).as_ref(), Some(&first));
            assert_eq!(run(first.len() - 1), None);
            assert_eq!(run(first.len()).as_ref(), Some(&first));
            assert_eq!(run(100), None);
            assert_eq!(run(bytes), Some(first));
        }
    }

    #[tokio::test]
    async fn neither_a_users_sockets_nor_a_hubs_users_get_more_than_their_turn() {
        let inflaters = Inflaters {
            principals: KeyedSemaphore::new(1, usize::MAX),
            hubs: KeyedSemaphore::new(1, usize::MAX),
            threads: KeyedSemaphore::new(1, usize::MAX),
        };
        let [busy, quiet] = ["busy", "quiet"].map(|name| HubName::new(name).unwrap());
        let mut callers = vec![(&busy, 1); 20];
        callers.push((&busy, 2));
        callers.extend((3..20).map(|address| (&busy, address)));
        callers.push((&quiet, 1));

        let running = inflaters.take_turn(&busy, client(1)).await;
        let mut waiting = FuturesUnordered::new();
        for (hub, address) in callers {
            let turn = inflaters.take_turn(hub, client(address));
            waiting.push(turn.map(move |_| (hub, address)));
            assert!(waiting.next().now_or_never().is_none());
        }
        drop(running);
        let order: Vec<_> = waiting.collect().await;
        assert_eq!(order[..2], [(&quiet, 1), (&busy, 2)]);
    }
}
