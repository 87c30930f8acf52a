//! The loads of history, presence and streams. They run in *turns*: the clients send their requests, and then
//! wait for all acks and deliveries.

use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::clients::{Clients, STALL_TIMEOUT};
use super::{Measurement, Meter, Subject, Window};
use crate::frame::{self, Opcode};
use crate::message::{self, Downstream, GROUP, RELIABLE_JSON, Stamp};

const PAYLOAD_BYTES: usize = 128;
/// The number of receivers of live or rewound messages.
const RECEIVERS: usize = 100;
/// The number of messages that a receiver gets in a turn.
pub const REWOUND: u64 = 100;
/// The number of sessions that publish or stream as fast as they can.
const SENDERS: usize = 64;
/// The number of messages that such a session sends in a turn.
const BURST: u64 = 10;
/// The number of streams in [`stream_steadily`].
const STEADY_STREAMS: usize = 1_000;
/// The time between two parts of such a stream.
const PART_INTERVAL: Duration = Duration::from_millis(50);

/// The progress of one client. Its requests are numbered from 1, and the messages that it receives from 0.
#[derive(Clone, Copy, Default)]
struct Progress {
    acknowledged: Option<u64>,
    received: u64,
    sequence_id: u64,
    presence_messages: u64,
}

/// Clients that may join and publish anywhere.
struct Crowd {
    clients: Clients,
    progress: Vec<Progress>,
}

impl Crowd {
    fn open(subject: &Subject, count: usize) -> Result<Self> {
        let target = subject
            .endpoint
            .target_with(&["webpubsub.sendToGroup", "webpubsub.joinLeaveGroup"], &[]);
        let mut clients = Clients::new()?;
        clients.open_all(count, &subject.endpoint, &target, RELIABLE_JSON)?;
        Ok(Self {
            clients,
            progress: vec![Progress::default(); count],
        })
    }

    fn send(&self, key: usize, texts: impl IntoIterator<Item = String>) -> Result<()> {
        let mut frames = Vec::new();
        texts
            .into_iter()
            .for_each(|text| frame::push_client_frame(Opcode::Text, text.as_bytes(), &mut frames));
        self.clients.send(key, &frames)
    }

    /// Reads until `is_done` holds for the clients in `keys`. Fails on a message that is not a client's next.
    fn wait(&mut self, keys: Range<usize>, is_done: impl Fn(&Progress) -> bool) -> Result<()> {
        let started_at = Instant::now();
        while !self.progress[keys.clone()].iter().all(&is_done) {
            ensure!(
                started_at.elapsed() < STALL_TIMEOUT,
                "acks or deliveries are missing"
            );
            self.clients
                .poll(Duration::from_millis(100), |key, message| {
                    let progress = &mut self.progress[key];
                    match message {
                        Downstream::Ack { ack_id } => progress.acknowledged = Some(ack_id),
                        Downstream::Delivery {
                            sequence_id,
                            stamp: Stamp { number, .. },
                        } => {
                            let next = progress.received;
                            ensure!(
                                number == next,
                                "client {key} got message {number} instead of {next}"
                            );
                            (progress.received, progress.sequence_id) = (next + 1, sequence_id);
                        }
                        _ => progress.presence_messages += 1,
                    }
                    Ok(())
                })?;
        }
        Ok(())
    }

    /// Sends each client in `keys` its requests, and waits for the ack of number `last`.
    fn request<T: IntoIterator<Item = String>>(
        &mut self,
        keys: Range<usize>,
        last: u64,
        requests: impl Fn(usize) -> T,
    ) -> Result<()> {
        keys.clone()
            .try_for_each(|key| self.send(key, requests(key)))?;
        self.wait(keys, |progress| progress.acknowledged == Some(last))
    }

    fn acknowledge(&self, mut keys: Range<usize>) -> Result<()> {
        keys.try_for_each(|key| {
            self.send(key, [message::sequence_ack(self.progress[key].sequence_id)])
        })
    }
}

/// Repeats `turn`, which gets its number from 0 and does `operations` operations, until the window is over.
fn measure(
    subject: &Subject,
    window: Window,
    operations: u64,
    mut turn: impl FnMut(u64) -> Result<()>,
) -> Result<Measurement> {
    let mut meter = Meter::new(subject, window);
    let mut turns = 0;
    loop {
        turn(turns)?;
        turns += 1;
        if let Some(measurement) = meter.update(turns * operations)? {
            return Ok(measurement);
        }
    }
}

/// Returns the publish of message `number`, whose ack id is one higher.
fn publish(group: &str, number: u64, payload_bytes: usize) -> String {
    let ack_id = number + 1;
    let data = Stamp {
        publisher: 0,
        number,
    }
    .to_payload(payload_bytes);
    format!(
        r#"{{"type":"sendToGroup","group":"{group}","ackId":{ack_id},"dataType":"text","data":"{data}"}}"#
    )
}

fn stream_start(group: &str) -> String {
    format!(
        r#"{{"type":"sendToGroup","group":"{group}","noEcho":false,"stream":{{"streamId":"s"}}}}"#
    )
}

/// Returns the stream part that holds message `number`.
fn stream_part(number: u64) -> String {
    let part = number + 1;
    let data = Stamp {
        publisher: 0,
        number,
    }
    .to_payload(PAYLOAD_BYTES);
    let head = r#""type":"streamData","streamId":"s","dataType":"text""#;
    format!(r#"{{{head},"streamSequenceId":{part},"data":"{data}"}}"#)
}

/// Counts deliveries. In each turn every receiver gets [`REWOUND`] messages: as a member while they are
/// published, or, if `rewinds` is true, by joining with a rewind and leaving again.
///
/// # Errors
/// The server refuses, stalls, or delivers anything but each message once and in order.
pub fn deliver(subject: &Subject, window: Window, rewinds: bool) -> Result<Measurement> {
    let mut crowd = Crowd::open(subject, RECEIVERS + 1)?;
    let publish_turn = |crowd: &mut Crowd, turn: u64| {
        let numbers = turn * REWOUND..(turn + 1) * REWOUND;
        let requests = |_| {
            numbers
                .clone()
                .map(|number| publish(GROUP, number, PAYLOAD_BYTES))
        };
        crowd.request(RECEIVERS..RECEIVERS + 1, numbers.end, requests)
    };
    if rewinds {
        publish_turn(&mut crowd, 0)?;
    } else {
        crowd.request(0..RECEIVERS, 1, |_| {
            [message::membership("joinGroup", GROUP, 1)]
        })?;
    }
    measure(subject, window, RECEIVERS as u64 * REWOUND, |turn| {
        if rewinds {
            crowd
                .progress
                .iter_mut()
                .for_each(|progress| progress.received = 0);
            let first = 2 * turn + 1;
            let last = 2 * turn + 2;
            let join = format!(
                r#"{{"type":"joinGroup","group":"{GROUP}","ackId":{first},"rewind":"{REWOUND}"}}"#
            );
            crowd.request(0..RECEIVERS, last, |_| {
                [join.clone(), message::membership("leaveGroup", GROUP, last)]
            })?;
        } else {
            publish_turn(&mut crowd, turn)?;
        }
        let expected = if rewinds {
            REWOUND
        } else {
            (turn + 1) * REWOUND
        };
        crowd.wait(0..RECEIVERS, |progress| progress.received == expected)?;
        crowd.acknowledge(0..RECEIVERS)
    })
}

/// Counts acknowledged publishes, or stream parts if `streams` is true, to a group without members.
///
/// # Errors
/// The server refuses or stalls.
pub fn send(subject: &Subject, window: Window, streams: bool) -> Result<Measurement> {
    let mut crowd = Crowd::open(subject, SENDERS)?;
    if streams {
        crowd.request(0..SENDERS, 0, |_| [stream_start(GROUP)])?;
    }
    let write = |number| {
        if streams {
            stream_part(number)
        } else {
            publish(GROUP, number, PAYLOAD_BYTES)
        }
    };
    measure(subject, window, SENDERS as u64 * BURST, |turn| {
        crowd.request(0..SENDERS, (turn + 1) * BURST, |_| {
            (turn * BURST..(turn + 1) * BURST).map(write)
        })
    })
}

/// Publishes `messages` messages of `payload_bytes` to each of `groups` groups.
///
/// # Errors
/// The server refuses or stalls.
pub fn fill(subject: &Subject, groups: u64, messages: u64, payload_bytes: usize) -> Result<()> {
    let mut crowd = Crowd::open(subject, 1)?;
    (0..groups).try_for_each(|group| {
        let name = format!("room.{group}");
        let numbers = group * messages..(group + 1) * messages;
        crowd.request(0..1, numbers.end, |_| {
            numbers
                .clone()
                .map(|number| publish(&name, number, payload_bytes))
        })
    })
}

/// Lets `count` sessions join [`GROUP`] one at a time, while another watches its presence.
///
/// # Errors
/// The server refuses or stalls.
pub fn join_watched(subject: &Subject, count: usize) -> Result<()> {
    let mut crowd = Crowd::open(subject, count + 1)?;
    for key in 0..=count {
        let group = if key == 0 {
            &format!("{GROUP}!presence")
        } else {
            GROUP
        };
        crowd.request(key..key + 1, 1, |_| {
            [message::membership("joinGroup", group, 1)]
        })?;
        crowd.wait(0..1, |watcher| watcher.presence_messages > key as u64)?;
    }
    Ok(())
}

/// Sends 20 parts a second on each of 1,000 streams, each to a group of its own sender. Returns the parts per
/// second of all streams together.
///
/// # Errors
/// The server refuses, stalls, or delivers anything but each part once and in order.
pub fn stream_steadily(subject: &Subject, duration: Duration) -> Result<f64> {
    let mut crowd = Crowd::open(subject, STEADY_STREAMS)?;
    let all = 0..STEADY_STREAMS;
    crowd.request(all.clone(), 1, |key| {
        [message::membership("joinGroup", &format!("g{key}"), 1)]
    })?;
    crowd.request(all.clone(), 0, |key| [stream_start(&format!("g{key}"))])?;
    let parts =
        u32::try_from(duration.as_millis() / PART_INTERVAL.as_millis()).context("too long")?;
    let started_at = Instant::now();
    for part in 1..=parts {
        crowd.request(all.clone(), part.into(), |_| {
            [stream_part(u64::from(part) - 1)]
        })?;
        crowd.wait(all.clone(), |progress| progress.received == u64::from(part))?;
        if part % 20 == 0 {
            crowd.acknowledge(all.clone())?;
        }
        sleep((PART_INTERVAL * part).saturating_sub(started_at.elapsed()));
    }
    Ok(f64::from(parts) * STEADY_STREAMS as f64 / started_at.elapsed().as_secs_f64())
}
