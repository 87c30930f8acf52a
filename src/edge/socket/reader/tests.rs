//! Stops a reader at every kind of place in a stream of frames, and compares its charge with the memory that the
//! allocator gets back when the reader is dropped.

use std::sync::Arc;
use std::time::Duration;

use flate2::{Compress, Compression, FlushCompress};
use oncewire_core::hub::Attachment;
use oncewire_core::log::{BootId, SessionIdentity};
use oncewire_core::session::Principal;
use oncewire_protocol::wire::{COMPRESSED_BIT, ConnectionId, Encoding, HubName, Subprotocol};
use tokio::io::{AsyncWriteExt, DuplexStream, duplex};
use tokio::time::timeout;

use super::*;
use crate::edge::socket::{Inflaters, PartialMessages};
use crate::engine::{Engine, NewSession};
use crate::store::MemoryStore;

/// The first bytes of frames.
const TEXT: u8 = 0x81;
const FIRST_FRAGMENT: u8 = 0x01;
const FRAGMENT: u8 = 0x00;
const LAST_FRAGMENT: u8 = 0x80;
const PING: u8 = 0x89;
const PONG: u8 = 0x8A;

/// A size whose length field has 8 bytes, and that takes several reads.
const LARGE_BYTES: usize = 70_000;
/// The bytes before a stop that arrive only once the obstacle is in place.
const LAST_READ_BYTES: usize = 3_000;

/// What makes a reader wait.
#[derive(Debug, Clone, Copy)]
enum Obstacle {
    NoMoreBytes,
    /// The reader has yielded, and is not polled again.
    OtherTasks,
    Backpressure,
    BusyInflaters,
}

/// Frames, and the offsets at which to stop.
#[derive(Default)]
struct Script {
    bytes: Vec<u8>,
    stops: Vec<usize>,
}

impl Script {
    /// Appends a frame, with a stop after each byte of its header, and at the start, middle and end of its payload.
    fn push(&mut self, first_byte: u8, payload: &[u8]) {
        let start = self.bytes.len();
        self.push_without_stops(first_byte, payload);
        let end = self.bytes.len();
        let payload_start = end - payload.len();
        self.stops.extend(start + 1..=payload_start);
        if !payload.is_empty() {
            let middle = payload_start + payload.len() / 2;
            self.stops.extend([payload_start + 1, middle, end - 1, end]);
        }
    }

    fn push_without_stops(&mut self, first_byte: u8, payload: &[u8]) {
        self.bytes.push(first_byte);
        match payload.len() {
            length @ 0..=125 => self.bytes.push(0x80 | length as u8),
            length @ 126..=0xFFFF => {
                self.bytes.push(0xFE);
                self.bytes.extend((length as u16).to_be_bytes());
            }
            length => {
                self.bytes.push(0xFF);
                self.bytes.extend((length as u64).to_be_bytes());
            }
        }
        self.bytes.extend([0; 4]);
        self.bytes.extend(payload);
    }
}

fn padded_ping(bytes: usize) -> Vec<u8> {
    format!(r#"{{"type":"ping","pad":"{}"}}"#, "x".repeat(bytes)).into_bytes()
}

fn deflate(content: &[u8], level: Compression) -> Vec<u8> {
    let mut deflated = Vec::with_capacity(content.len() + 1_024);
    Compress::new(level, false)
        .compress_vec(content, &mut deflated, FlushCompress::Sync)
        .unwrap();
    deflated.truncate(deflated.len() - 4);
    deflated
}

/// Returns scripts in which each kind of frame follows a large message. `flag` is set on each message's first frame.
fn scripts(flag: u8, large: &[u8], small: &[u8]) -> Vec<Script> {
    let mut scripts: Vec<_> = (0..5).map(|_| Script::default()).collect();
    for script in &mut scripts {
        script.push_without_stops(TEXT | flag, large);
    }
    scripts[0].push(TEXT | flag, large);
    scripts[1].push(TEXT | flag, small);
    scripts[2].push(PING, &[1; 125]);

    let (first, rest) = large.split_at(large.len() / 2);
    let (second, third) = rest.split_at(10);
    scripts[3].push(FIRST_FRAGMENT | flag, b"");
    scripts[3].push(FRAGMENT, first);
    scripts[3].push(PONG, b"between");
    scripts[3].push(FRAGMENT, second);
    scripts[3].push(LAST_FRAGMENT, third);
    scripts[3].push(PONG, b"");

    // More frames than one batch takes.
    for _ in 0..5 * MESSAGES_PER_YIELD_MAX {
        scripts[4].push_without_stops(PONG, b"1234");
    }
    scripts[4].push(TEXT | flag, small);
    scripts
}

async fn open_session(
    engine: &Engine,
    hub: &HubName,
    connection_id: &str,
) -> engine::AttachedSocket {
    let new_session = NewSession {
        identity: SessionIdentity {
            connection_id: ConnectionId::new(connection_id),
            user_id: None,
            subprotocol: Subprotocol::JsonReliable,
            custom_subprotocol: None,
            address: None,
            is_hidden: false,
        },
        roles: Vec::new(),
        groups: Vec::new(),
        reconnection_token: None,
        state: None,
        producer: None,
        token: Default::default(),
        client: None,
    };
    let handle = engine.get_or_create_hub(hub).await.unwrap();
    handle.open(new_session).await.unwrap()
}

/// A reader without a writer. Everything that it shares is also held here, so dropping it frees only its own memory.
struct Harness {
    engine: Engine,
    hub: HubName,
    attachment: Attachment,
    link: Link,
    inflaters: Arc<Inflaters>,
    _partial_messages: Arc<PartialMessages>,
    client: DuplexStream,
    reading: Pin<Box<dyn Future<Output = ()>>>,
}

impl Harness {
    async fn new(has_compression: bool) -> Self {
        let engine = Engine::new(Arc::default(), Arc::new(MemoryStore::default()), BootId(1));
        let hub = HubName::new("chat").unwrap();
        let socket = open_session(&engine, &hub, "c").await;
        let partial_messages = PartialMessages::new(Arc::clone(engine.memory_budget()));
        let inflaters = Inflaters::new();
        let info = Box::new(SocketInfo {
            hub: hub.clone(),
            connection_id: ConnectionId::new("c"),
            principal: Principal::ANONYMOUS,
            peer: None,
            partial_messages: Arc::clone(&partial_messages),
            engine: engine.clone(),
            has_compression,
            inflaters: Arc::clone(&inflaters),
            candidate: None,
        });
        let settings = Settings {
            encoding: Encoding::Json,
            raw_target: None,
            ping_seconds: 20,
            message_bytes_max: 1 << 20,
            faults: None,
        };
        let (client, server) = duplex(1 << 20);
        let link = Link::new();
        let attachment = socket.attachment().clone();
        let reader = Reader::new(server, &[], socket, link.clone(), info, settings);
        Self {
            engine,
            hub,
            attachment,
            link,
            inflaters,
            _partial_messages: partial_messages,
            client,
            reading: Box::pin(reader.run()),
        }
    }

    /// Runs the reader until nothing can make progress, because only then does the paused clock advance.
    async fn settle(&mut self) {
        let ended = timeout(Duration::from_millis(1), &mut self.reading).await;
        assert!(ended.is_err(), "the reader has ended");
    }

    fn charged_bytes(&self) -> usize {
        self.engine.memory_budget().partial_message_bytes()
    }

    /// Drops the reader, and returns the bytes that this frees.
    fn free_reader(&mut self) -> usize {
        let reading = std::mem::replace(&mut self.reading, Box::pin(std::future::pending()));
        let counts = allocation_counter::measure(|| drop(reading));
        (counts.bytes_total as i64 - counts.bytes_current) as usize
    }
}

/// Returns the bytes that are charged and the bytes that are held, once a reader has got `bytes` and waits.
async fn measure(bytes: &[u8], has_compression: bool, obstacle: Obstacle) -> (usize, usize) {
    let mut harness = Harness::new(has_compression).await;
    let (early, late) = bytes.split_at(bytes.len().saturating_sub(LAST_READ_BYTES));
    harness.client.write_all(early).await.unwrap();
    harness.settle().await;
    harness.client.write_all(late).await.unwrap();
    let inflaters = Arc::clone(&harness.inflaters);
    let mut turn = None;
    match obstacle {
        Obstacle::NoMoreBytes => harness.settle().await,
        Obstacle::OtherTasks => assert!((&mut harness.reading).now_or_never().is_none()),
        Obstacle::Backpressure => {
            harness.attachment.outbox.lock().add_requests(100_000, 0);
            harness.settle().await;
        }
        Obstacle::BusyInflaters => {
            let principal = Principal::ANONYMOUS;
            turn = Some(inflaters.take_turn(&harness.hub, principal).await);
            harness.settle().await;
        }
    }
    let result = (harness.charged_bytes(), harness.free_reader());
    assert_eq!(harness.charged_bytes(), 0);
    drop(turn);
    result
}

async fn expect_charges_match(scripts: &[Script], has_compression: bool, obstacles: &[Obstacle]) {
    // Too little to be charged, and the futures with which a reader waits.
    const UNCHARGED_BYTES_MAX: usize = PARTIAL_MESSAGE_BYTES_MIN + 1_024;
    let (_, idle_bytes) = measure(&[], has_compression, Obstacle::NoMoreBytes).await;
    let mut cases = 0;
    let mut wrong = Vec::new();
    for (number, script) in scripts.iter().enumerate() {
        for &stop in &script.stops {
            for &obstacle in obstacles {
                let bytes = &script.bytes[..stop];
                let (charged, held) = measure(bytes, has_compression, obstacle).await;
                cases += 1;
                if charged > held || held > idle_bytes + charged + UNCHARGED_BYTES_MAX {
                    wrong.push(format!(
                        "script {number}, byte {stop}, {obstacle:?}: {charged} charged, {held} held"
                    ));
                }
            }
        }
    }
    let list = wrong.join("\n");
    assert!(wrong.is_empty(), "{} of {cases}:\n{list}", wrong.len());
}

#[tokio::test(start_paused = true)]
async fn a_waiting_reader_is_charged_what_it_holds() {
    let scripts = scripts(0, &padded_ping(LARGE_BYTES), &padded_ping(200));
    let obstacles = [
        Obstacle::NoMoreBytes,
        Obstacle::OtherTasks,
        Obstacle::Backpressure,
    ];
    expect_charges_match(&scripts, false, &obstacles).await;
}

async fn expect_charges_match_with_compression(level: Compression) {
    let large = deflate(&padded_ping(LARGE_BYTES), level);
    let small = deflate(&padded_ping(200), level);
    let obstacles = [
        Obstacle::NoMoreBytes,
        Obstacle::OtherTasks,
        Obstacle::Backpressure,
        Obstacle::BusyInflaters,
    ];
    expect_charges_match(&scripts(COMPRESSED_BIT, &large, &small), true, &obstacles).await;
}

#[tokio::test(start_paused = true)]
async fn a_waiting_reader_is_charged_what_it_holds_of_messages_that_deflate_well() {
    expect_charges_match_with_compression(Compression::best()).await;
}

#[tokio::test(start_paused = true)]
async fn a_waiting_reader_is_charged_what_it_holds_of_messages_that_do_not_shrink() {
    expect_charges_match_with_compression(Compression::none()).await;
}

#[tokio::test(start_paused = true)]
async fn a_reader_between_messages_holds_no_more_than_a_new_one() {
    let mut script = Script::default();
    script.push(TEXT, &padded_ping(LARGE_BYTES));
    let new = measure(&[], false, Obstacle::NoMoreBytes).await;
    let used = measure(&script.bytes, false, Obstacle::NoMoreBytes).await;
    assert_eq!(used, new);
}

#[tokio::test(start_paused = true)]
async fn an_aborted_reader_frees_its_input_while_it_waits_for_the_hub() {
    let mut harness = Harness::new(false).await;
    let other = open_session(&harness.engine, &harness.hub, "other").await;
    harness.settle().await;
    let mut script = Script::default();
    script.push(TEXT, br#"{"type":"joinGroup","group":"g"}"#);
    script.push(FIRST_FRAGMENT, &[b' '; 10_000]);
    harness.client.write_all(&script.bytes).await.unwrap();
    // The hub does not run until this task yields, so its inbox stays full.
    while other.submit(Vec::new()).now_or_never().is_some() {}
    assert!((&mut harness.reading).now_or_never().is_none());
    assert!(harness.charged_bytes() >= 10_000);

    harness.link.request_abort();
    let counts = allocation_counter::measure(|| {
        assert!((&mut harness.reading).now_or_never().is_none());
    });
    assert!(counts.bytes_current <= -10_000, "{counts:?}");
    assert_eq!(harness.charged_bytes(), 0);
}
