//! The `fold` command: what a gateway pays for the sessions of other gateways, as a hub grows.

use std::hint::black_box;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use oncewire_core::hub::{ACK_FLOORS_PER_RECORD_MAX, Hub, HubConfig, Input, ack_floor_delay_ms};
use oncewire_core::log::{
    AckFloor, AckRecord, Body, BootId, DeliveryCounts, MessageRecord, NodeName, Offset, Opened,
    Proposer, Published, Record, SequenceIdGenerator, SessionIdentity, SessionRecord, Time,
};
use oncewire_core::session::MemoryBudget;
use oncewire_protocol::wire::{
    ConnectionId, GroupName, Metadata, Payload, PayloadKind, Subprotocol, UserId,
};

use crate::procfs::{CpuTime, Machine, resident_bytes};
use crate::report::Figures;

/// The number of gateways that hold the sessions.
const GATEWAYS: usize = 10;
const PAYLOAD_BYTES: usize = 128;
const NOW: Time = Time(1_800_000_000_000);
/// The number of records that the hub gets at a time.
const PAGE_RECORDS: usize = 256;
/// The number of sessions that are opened at a time. Their encoded records must not count as their memory.
const OPENED_AT_ONCE: usize = 1_000;
/// The most publishes in one measurement of small groups.
const PUBLISHES_MAX: usize = 20_000;
const SCRAPES: usize = 1_000;

/// Measure the fold alone: one hub, without I/O, on a gateway that only reads the log.
///
/// Ten other gateways hold the sessions. Each session is in a group of its own, a room of 10 and a hall of
/// 10,000, whose members are scattered over the hub. Messages have 128 bytes and no ack id. Times are CPU
/// microseconds, and include decoding the records.
///
/// For the ack floors, every session gets a message a second in its hall. They are measured as if written every
/// second, and at the interval of a hub of that size.
///
/// All hubs are in memory together, and take about 2.5 kB for each session.
#[derive(clap::Args)]
pub struct FoldArgs {
    /// The numbers of sessions; each is measured in each round.
    #[arg(long, value_delimiter = ',', default_value = "10000,100000,1000000", value_parser = clap::value_parser!(u32).range(1..))]
    sessions: Vec<u32>,
    /// How many times each cost is measured. Sessions are opened only once.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

/// Runs the command.
///
/// # Errors
/// Fails if `/proc` can't be read, or if the hub has not delivered and freed every message.
pub fn run(args: &FoldArgs) -> Result<()> {
    let machine = Machine::describe()?;
    let about = "CPU microseconds by sessions, unless a table names another unit";
    measure(args)?.report("fold", about, &machine)
}

fn measure(args: &FoldArgs) -> Result<Figures> {
    let mut figures = Figures::default();
    // Open all hubs first, so that none reuses memory that has been freed.
    let mut folds = Vec::new();
    for &sessions in &args.sessions {
        folds.push(Fold::open(sessions as usize, &mut figures)?);
    }
    for fold in &mut folds {
        // Lets the outboxes grow to their working size.
        fold.run_halls(fold.interval_seconds().ceil() as usize)?;
    }
    for round in 1..=args.rounds {
        for fold in &mut folds {
            fold.measure_round(&mut figures)?;
        }
        writeln!(io::stderr(), "round {round}/{}", args.rounds)?;
    }
    for fold in &folds {
        fold.check_deliveries()?;
    }
    Ok(figures)
}

/// A kind of group. Every session is in one of each.
#[derive(Clone, Copy)]
struct GroupKind {
    name: &'static str,
    members_max: usize,
}

const OWN: GroupKind = GroupKind {
    name: "own",
    members_max: 1,
};
const ROOM: GroupKind = GroupKind {
    name: "room",
    members_max: 10,
};
const HALL: GroupKind = GroupKind {
    name: "hall",
    members_max: 10_000,
};

impl GroupKind {
    /// Returns the number of such groups. Session `n` is in group `n % count`.
    fn count(self, sessions: usize) -> usize {
        sessions.div_ceil(self.members_max)
    }

    fn name_of(self, group: usize) -> Result<GroupName> {
        Ok(GroupName::new(&format!("{}-{group}", self.name))?)
    }
}

/// The hub that is measured, and the log that it reads.
struct Fold {
    hub: Hub,
    log: Log,
}

impl Fold {
    /// Opens the sessions, and adds their cost to `figures`.
    fn open(sessions: usize, figures: &mut Figures) -> Result<Self> {
        let budget = Arc::new(MemoryBudget::new(usize::MAX));
        let mut fold = Self {
            hub: Hub::new(HubConfig::default(), boot(GATEWAYS), budget),
            log: Log::new(sessions),
        };
        // The hub's own gateway joins last, so it does not lead.
        for gateway in 0..=GATEWAYS {
            fold.log.start_gateway(gateway)?;
        }
        fold.catch_up()?;

        let bytes_before = resident_bytes(std::process::id())?;
        let mut cpu = Duration::ZERO;
        for number in 0..sessions {
            fold.log.open(number)?;
            if fold.log.unread.len() == OPENED_AT_ONCE {
                cpu += fold.catch_up()?;
            }
        }
        cpu += fold.catch_up()?;
        let bytes = resident_bytes(std::process::id())?.saturating_sub(bytes_before);

        let row = sessions.to_string();
        figures.add("bytes per session", &row, bytes as f64 / sessions as f64);
        figures.add("open a session", &row, micros_each(cpu, sessions));
        Ok(fold)
    }

    fn measure_round(&mut self, figures: &mut Figures) -> Result<()> {
        let row = self.log.sessions.len().to_string();
        let mut add = |table, value| figures.add(table, &row, value);
        add("publish to one session", self.run_small_groups(OWN)?);
        add("delivery in a room", self.run_small_groups(ROOM)?);

        let interval = self.interval_seconds();
        let (_, every_second) = self.run_halls(1)?;
        let (delivery, floor) = self.run_halls(interval.ceil() as usize)?;
        let per_second = floor / interval;
        add("delivery in a hall", delivery);
        add(
            "ack floors every second, per session and second",
            every_second,
        );
        add("ack floors, per session and second", per_second);
        add("ack floors, ratio", per_second / every_second);
        add("seconds between ack floors", interval);

        let start = cpu_time()?;
        for _ in 0..SCRAPES {
            black_box(self.hub.session_totals());
        }
        add("scrape", micros_each(cpu_time()?.since(&start), SCRAPES));
        Ok(())
    }

    fn interval_seconds(&self) -> f64 {
        ack_floor_delay_ms(&self.log.config, self.hub.session_count()) as f64 / 1e3
    }

    /// Publishes to random groups. Returns the microseconds per delivery.
    fn run_small_groups(&mut self, kind: GroupKind) -> Result<f64> {
        let sessions = self.log.sessions.len();
        let before = self.log.deliveries;
        for _ in 0..sessions.min(PUBLISHES_MAX) {
            let group = self.log.random_below(kind.count(sessions));
            self.log.publish(kind, group)?;
        }
        let cpu = self.catch_up()?;
        self.log.write_ack_floors();
        self.catch_up()?;
        Ok(micros_each(cpu, self.log.deliveries - before))
    }

    /// Publishes `messages` to each hall, and then writes the ack floors. Returns the microseconds per delivery and
    /// per ack floor.
    fn run_halls(&mut self, messages: usize) -> Result<(f64, f64)> {
        let sessions = self.log.sessions.len();
        for _ in 0..messages {
            for hall in 0..HALL.count(sessions) {
                self.log.publish(HALL, hall)?;
            }
        }
        let delivery = micros_each(self.catch_up()?, messages * sessions);
        self.log.write_ack_floors();
        Ok((delivery, micros_each(self.catch_up()?, sessions)))
    }

    /// Decodes and applies the unread records, and returns the CPU time that this took.
    fn catch_up(&mut self) -> Result<Duration> {
        let unread = std::mem::take(&mut self.log.unread);
        let start = cpu_time()?;
        for page in unread.chunks(PAGE_RECORDS) {
            let mut records = Vec::with_capacity(page.len());
            for (offset, bytes) in page {
                records.push((*offset, Arc::new(Record::decode(bytes)?)));
            }
            self.hub.handle(NOW, Input::Records(records));
            while self.hub.has_pending_records() {
                self.hub.handle(NOW, Input::Continue);
            }
            if let Some(output) = self.hub.poll_output() {
                bail!("the hub does more than read: {output:?}");
            }
        }
        Ok(cpu_time()?.since(&start))
    }

    /// Fails unless the hub has delivered every message, and the ack floors have freed it.
    fn check_deliveries(&self) -> Result<()> {
        let mut counts = DeliveryCounts::default();
        let mut cursor = Some(0);
        while let Some(from) = cursor {
            let (batch, next) = self.hub.audit_sessions(from);
            counts += batch;
            cursor = next;
        }
        let expected = self.log.deliveries as u64;
        ensure!(
            counts.delivered == expected && counts.acknowledged == expected,
            "expected {expected} acknowledged deliveries, and found {counts:?}"
        );
        Ok(())
    }
}

/// Writes the records of the gateways that hold the sessions.
struct Log {
    /// The encoded records that the hub has yet to read.
    unread: Vec<(Offset, Vec<u8>)>,
    end: Offset,
    config: HubConfig,
    proposers: Vec<Proposer>,
    sessions: Vec<Session>,
    /// For each gateway, the sessions whose ack floor has moved, in that order.
    moved: [Vec<usize>; GATEWAYS],
    deliveries: usize,
    random_count: u64,
}

/// What its gateway knows of a session.
struct Session {
    gateway: usize,
    opened: Offset,
    ids: SequenceIdGenerator,
    has_floor_moved: bool,
}

impl Log {
    fn new(sessions: usize) -> Self {
        let session = |number| Session {
            gateway: scramble(number as u64) as usize % GATEWAYS,
            opened: Offset(0),
            ids: SequenceIdGenerator::default(),
            has_floor_moved: false,
        };
        Self {
            unread: Vec::new(),
            end: Offset(0),
            config: HubConfig::default(),
            proposers: (0..GATEWAYS).map(boot).map(Proposer::new).collect(),
            sessions: (0..sessions).map(session).collect(),
            moved: Default::default(),
            deliveries: 0,
            random_count: 0,
        }
    }

    fn start_gateway(&mut self, gateway: usize) -> Result<()> {
        let name = NodeName::new(&format!("gateway-{gateway}"))?;
        let record = Hub::node_started_record(boot(gateway), name, self.end, NOW, false);
        self.push(&record);
        Ok(())
    }

    fn open(&mut self, number: usize) -> Result<()> {
        let mut groups = Vec::new();
        for kind in [OWN, ROOM, HALL] {
            groups.push(kind.name_of(number % kind.count(self.sessions.len()))?);
        }
        let opened = Opened {
            identity: SessionIdentity {
                connection_id: connection_id(number),
                user_id: Some(user_id(number)),
                subprotocol: Subprotocol::JsonReliable,
                custom_subprotocol: None,
                address: None,
                is_hidden: false,
            },
            roles: ["webpubsub.sendToGroup".to_owned()].into(),
            groups,
            ack_window_size: self.config.ack_window_ids,
            retention_seconds: self.config.session_retention_seconds,
            state: None,
            rewind: None,
            token: Box::default(),
            gets_tombstone: false,
            client: None,
        };
        self.sessions[number].opened = self.end;
        let body = Body::Session(SessionRecord::Opened(opened));
        self.append(self.sessions[number].gateway, body);
        Ok(())
    }

    /// Makes a random session publish to a group, whose members acknowledge the message.
    fn publish(&mut self, kind: GroupKind, group: usize) -> Result<()> {
        let sessions = self.sessions.len();
        let publisher = self.random_below(sessions);
        let published = Published {
            publisher: Some(connection_id(publisher)),
            user_id: Some(user_id(publisher)),
            groups: vec![kind.name_of(group)?],
            no_echo: false,
            ttl_seconds: 0,
            payload: Payload {
                kind: PayloadKind::Text,
                bytes: vec![b'x'; PAYLOAD_BYTES].into(),
            },
            metadata: Metadata::default(),
            client: None,
            is_latest: false,
            has_receipt: false,
            clears_suspects: false,
        };
        let body = Body::Message(MessageRecord::Published(published));
        self.append(self.sessions[publisher].gateway, body);

        for number in (group..sessions).step_by(kind.count(sessions)) {
            let member = &mut self.sessions[number];
            member.ids.next(PAYLOAD_BYTES);
            if !member.has_floor_moved {
                member.has_floor_moved = true;
                self.moved[member.gateway].push(number);
            }
            self.deliveries += 1;
        }
        Ok(())
    }

    /// Makes each gateway write a round of ack floors.
    fn write_ack_floors(&mut self) {
        for gateway in 0..GATEWAYS {
            let moved = std::mem::take(&mut self.moved[gateway]);
            for numbers in moved.chunks(ACK_FLOORS_PER_RECORD_MAX) {
                let mut ack_floors = Vec::new();
                for &number in numbers {
                    let session = &mut self.sessions[number];
                    session.has_floor_moved = false;
                    ack_floors.push(AckFloor {
                        session: session.opened,
                        sequence_id: session.ids.last,
                        expired: 0,
                    });
                }
                ack_floors.sort_unstable();
                self.append(gateway, Body::Ack(AckRecord::Acked { ack_floors }));
            }
        }
    }

    fn append(&mut self, gateway: usize, body: Body) {
        let proposer = &mut self.proposers[gateway];
        let (key, time) = proposer.next_key(NOW, None);
        proposer.resolve(key.append.counter);
        self.push(&Record {
            key,
            time,
            sequence_ack: None,
            producer: None,
            body,
            token: None,
            overtaken: Box::default(),
        });
    }

    fn push(&mut self, record: &Record) {
        self.unread.push((self.end, record.encode().into()));
        self.end = Offset(self.end.0 + 1);
    }

    fn random_below(&mut self, bound: usize) -> usize {
        self.random_count += 1;
        scramble(self.random_count) as usize % bound
    }
}

fn boot(gateway: usize) -> BootId {
    BootId(u128::MAX - gateway as u128)
}

fn connection_id(session: usize) -> ConnectionId {
    ConnectionId::new(&format!("{:016x}{:016x}", scramble(session as u64), 0))
}

fn user_id(session: usize) -> UserId {
    UserId::new(&format!("user-{session}"))
}

/// Returns a different, random-looking number for each number (the last step of SplitMix64).
fn scramble(mut number: u64) -> u64 {
    number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

fn cpu_time() -> Result<CpuTime> {
    // Otherwise the kernel adds a running thread's time only at each tick.
    std::thread::yield_now();
    CpuTime::of_process(std::process::id())
}

fn micros_each(total: Duration, count: usize) -> f64 {
    total.as_secs_f64() * 1e6 / count as f64
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn every_message_is_delivered_and_freed_and_each_size_gets_a_row() {
        let args = FoldArgs {
            sessions: vec![1, 105],
            rounds: 2,
        };
        let figures = measure(&args).unwrap();
        for row in ["1", "105"] {
            let interval = figures.summary("seconds between ack floors", row).unwrap();
            assert_eq!(interval.median, 1.0);
        }
    }
}
