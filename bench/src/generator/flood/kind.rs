//! The kinds of floods.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use clap::builder::PossibleValue;
use memchr::memmem;

use super::crowd::Evidence::{Closes, Metric, SlowCalls, Text};
use super::crowd::{Crowd, Evidence, Part};
use super::handler::{CALLS_MAX, LARGE_EVENT, SLOW_EVENT};
use super::requests::{
    self, ATTACKER, GROUP, LOBBY_MEMBERS, WATCHERS, attacker, guest, member, upgrade,
};
use super::{compression, http_sockets, renewals};
use crate::endpoint::{ClientRole, Endpoint};
use crate::message::HUB;

/// A kind of flood.
#[derive(Clone, Copy)]
pub struct Kind {
    pub name: &'static str,
    about: &'static str,
    /// Returns the crowds. Each starts when the one before it has reached its goal, and stays to the end. The
    /// last one is the flood, and the others prepare it.
    pub crowds: fn(&Endpoint) -> Vec<Crowd>,
    pub setup: Setup,
}

/// What a flood needs apart from a gateway with default limits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Setup {
    Default,
    /// A memory budget of 128 MiB. The default depends on the machine, and a large one would never be filled.
    SmallBudget,
    /// At most 200 sessions. Within its hub, a client that invents user names can't be told from many clients,
    /// so only the other hub must be unharmed.
    FewSessions,
    /// `ulimit -n 1024`.
    FewDescriptors,
    /// The gateway serves its demo page.
    Demo,
    /// The flooded hub's witness also watches the flooded room.
    Watchers,
    /// The witnesses also send 500 kB through REST.
    Uploads,
    /// `compression = true`.
    Compression,
}

const ENDLESS: u64 = u64::MAX;
const UNAVAILABLE: Evidence = Text("HTTP/1.1 503");
const ACCEPTED: Evidence = Text("HTTP/1.1 202");
const FULL_OUTBOXES: Evidence = Metric(r#"oncewire_sessions_ended_total{reason="outbox_full"}"#);
const EVICTED_SESSIONS: Evidence = Metric(r#"oncewire_sessions_ended_total{reason="evicted"}"#);
const EVICTED_HISTORY: Evidence = Metric("oncewire_history_evicted_total");

/// All kinds, in the order in which they run.
pub const KINDS: &[Kind] = &[
    Kind::new("none", "The bystanders alone", |_| vec![Crowd::silent(0)]),
    Kind::new(
        "presence-lists",
        "171 sessions fill a room's list to nearly 1 MiB. One more pipelines 1,000 joins and leaves as a watcher",
        |endpoint| {
            let mut watcher = Crowd::clients(1, guest(endpoint))
                .requesting(2_000, 2_000, |id| requests::join_or_leave(WATCHERS, id))
                .until_acks(2_000);
            watcher.returns = false;
            in_full_lobby(endpoint, watcher)
        },
    ),
    Kind::new(
        "awaited-lists",
        "The same, but the watcher waits for each list",
        |endpoint| {
            let mut watcher = Crowd::clients(1, guest(endpoint))
                .sending(|round| {
                    let ack_ids = (2 * round).max(1)..=2 * round + 1;
                    let requests = ack_ids.map(|id| requests::join_or_leave(WATCHERS, id));
                    (round < 1_000).then(|| Part::frames(requests))
                })
                .until(10, "lists", Text(r#""event":"present""#));
            watcher.window = 1;
            in_full_lobby(endpoint, watcher)
        },
    ),
    Kind::new("handshakes", "One user opens 10,000 sessions", |endpoint| {
        vec![Crowd::clients(10_000, attacker(endpoint))]
    }),
    Kind::new(
        "fan-out",
        "One user pipelines publishes to 10,000 sessions of its own, which acknowledge once a second",
        |endpoint| {
            let mut members = Crowd::clients(10_000, member(endpoint, Some(ATTACKER)));
            members.ack_interval = Duration::from_secs(1);
            let publisher = Crowd::clients(1, attacker(endpoint))
                .requesting(ENDLESS, 64, |id| requests::publish(GROUP, 128, id))
                .until(1_000_000, "deliveries", Metric("oncewire_messages_out_total"));
            vec![members, publisher]
        },
    ),
    Kind::new(
        "large-fan-out",
        "One user pipelines publishes of 1 MB to 1,000 sessions of its own",
        |endpoint| {
            let mut members = Crowd::clients(1_000, member(endpoint, Some(ATTACKER)));
            members.ack_interval = Duration::from_secs(1);
            let publisher = Crowd::clients(1, attacker(endpoint))
                .requesting(ENDLESS, 4, |id| requests::publish(GROUP, 1_000_000, id));
            vec![members, publisher.until_acks(3)]
        },
    ),
    Kind::new(
        "rewinds",
        "A client pipelines 3,000 rewinds of a stream of 50,000 parts",
        |endpoint| {
            let writer = Crowd::clients(1, attacker(endpoint))
                .requesting(50_001, 500, requests::long_stream)
                .until(1, "stored streams", Text(r#""expectedSequenceId":50001"#));
            let reader = Crowd::clients(1, guest(endpoint))
                .requesting(3_000, 3_000, requests::rewind)
                .until(20, "rewinds", Text(r#""parts":50000"#));
            vec![writer, reader]
        },
    ),
    Kind::new(
        "renewals",
        "One user resumes 100 sessions with 29,000 waiting messages each, with two tokens of equal rights in turn",
        |endpoint| renewals::crowds(endpoint, ["no right", "no right either"]),
    ),
    Kind::new(
        "changed-rights",
        "The same, but each token lacks a role of the other",
        |endpoint| {
            let roles = ["webpubsub.joinLeaveGroup.a", "webpubsub.joinLeaveGroup.b"];
            renewals::crowds(endpoint, roles)
        },
    ),
    Kind::new(
        "empty-publishes",
        "One user pipelines empty publishes on 500 sockets",
        |endpoint| {
            let publishers = Crowd::clients(500, attacker(endpoint))
                .requesting(ENDLESS, 64, |id| requests::publish(GROUP, 0, id));
            vec![publishers.until_acks(50_000)]
        },
    ),
    Kind::new(
        "inflated-publishes",
        "One user pipelines publishes of 1 MB, deflated to 1 kB, on 500 sockets",
        compression::publishes,
    )
    .with(Setup::Compression),
    Kind::new(
        "inflated-pings",
        "One user pipelines pings with 1 MB of ignored JSON, deflated to 1 kB, on 500 sockets",
        compression::pings,
    )
    .with(Setup::Compression),
    Kind::new(
        "inflated-excess",
        "200 sockets send 100 kB that hold 100 MB, and return when they are closed",
        compression::excess,
    )
    .with(Setup::Compression),
    Kind::new(
        "empty-blocks",
        "9 sockets pipeline pings of 1 MB that consist of up to 780,000 empty deflate blocks",
        compression::empty_blocks,
    )
    .with(Setup::Compression),
    Kind::new(
        "small-empty-blocks",
        "The same with pings of 4 kB, on 500 sockets",
        compression::small_empty_blocks,
    )
    .with(Setup::Compression),
    Kind::new(
        "slow-deflates",
        "4 clients pipeline publishes of 250 kB that are slow to deflate, to a member with compression",
        compression::deliveries,
    )
    .with(Setup::Compression),
    Kind::new(
        "large-responses",
        "8 sockets each keep 16 invocations running, whose responses have 1 MB",
        |endpoint| {
            let mut callers = Crowd::clients(8, attacker(endpoint))
                .requesting(ENDLESS, 1, |id| requests::invoke(LARGE_EVENT, id))
                .until(50, "responses", Text(r#""success":true"#));
            callers.window = CALLS_MAX as u64;
            vec![callers]
        },
    ),
    Kind::new(
        "never-read",
        "500 subscribers never read, while two clients publish 16 KiB messages",
        |endpoint| {
            let mut members = Crowd::clients(500, member(endpoint, None));
            members.reads = false;
            let publishers = bulk_publishers(endpoint).until(500, "full outboxes", FULL_OUTBOXES);
            vec![members, publishers]
        },
    ),
    Kind::new(
        "ending-streams",
        "One REST request closes 300 sessions with 64 open streams each, in a group of 20 members",
        |endpoint| {
            let members = Crowd::clients(20, member(endpoint, None));
            let mut writers = Crowd::clients(300, attacker(endpoint))
                .requesting(64, 64, |id| requests::stream_start(GROUP, 0, id))
                .until_acks(19_200);
            writers.returns = false;
            let path = format!("users/{ATTACKER}/:closeConnections");
            let close = Part::new(requests::post(endpoint, &path, "", 0).into_bytes());
            let ends = Metric(r#"oncewire_streams_ended_total{result="cancelled"}"#);
            let server = Crowd::silent(1)
                .sending(move |number| (number == 0).then(|| close.clone()))
                .until(19_200, "ends", ends);
            vec![members, writers, server]
        },
    ),
    Kind::new(
        "partial-messages",
        "400 sockets send 0.9 MB of a message and never finish it: half as a truncated frame, half as a fragment",
        |endpoint| {
            let parts = requests::partial_messages();
            let mut senders = Crowd::clients(400, attacker(endpoint)).until(100, "closed", Closes);
            senders.part =
                Box::new(move |index, number| (number == 0).then(|| parts[index % 2].clone()));
            vec![senders]
        },
    )
    .with(Setup::SmallBudget),
    Kind::new(
        "partial-headers",
        "600 sockets of a user without roles each send a ping of 1 MB, and then only the first byte of another frame",
        |endpoint| vec![large_pings(endpoint)],
    )
    .with(Setup::SmallBudget),
    Kind::new(
        "unread",
        "200 subscribers read nothing for a second and are replaced, while two clients publish 16 KiB messages",
        |endpoint| {
            let mut members = Crowd::clients(200, member(endpoint, None));
            members.reads = false;
            members.lifetime = Some(Duration::from_secs(1));
            let publishers = bulk_publishers(endpoint).until(200, "full outboxes", FULL_OUTBOXES);
            vec![members, publishers]
        },
    ),
    Kind::new(
        "metadata",
        "4 clients publish with 4,096 two-letter metadata keys, to 8 subscribers that acknowledge nothing",
        |endpoint| {
            let mut members = Crowd::clients(8, member(endpoint, None));
            members.ack_interval = Duration::MAX;
            let metadata = requests::tiny_properties();
            let publish = move |id| requests::publish_with_metadata(&metadata, id);
            let publishers = Crowd::clients(4, attacker(endpoint)).requesting(ENDLESS, 1, publish);
            vec![members, publishers.until_acks(100)]
        },
    ),
    Kind::new("idle-tcp", "5,000 TCP connections send nothing", |_| {
        vec![Crowd::silent(5_000).until(500, "closed", Closes)]
    }),
    Kind::new(
        "unread-responses",
        "2,200 connections repeatedly request the demo page, and never read a response",
        |endpoint| {
            let mut readers = Crowd::http(2_200, requests::get(endpoint, "/"));
            readers.reads = false;
            vec![readers.until(100, "closed", Closes)]
        },
    )
    .with(Setup::Demo),
    Kind::new(
        "pipelined-requests",
        "2,200 connections without a token pipeline requests for the OpenAPI document, and don't read. Bystanders also send 500 kB through REST",
        |endpoint| {
            let requests = requests::get(endpoint, "/api/openapi.yaml").repeat(100);
            let mut readers = Crowd::http(2_200, requests);
            readers.reads = false;
            vec![readers.until(100, "closed", Closes)]
        },
    )
    .with(Setup::Uploads),
    Kind::new(
        "slow-bodies",
        "2,200 requests send 0.9 MB of their body at once, and then one byte every 0.2 s",
        |endpoint| {
            let start = requests::partial_send(endpoint);
            let byte = Part::new(vec![b'x']).after(Duration::from_millis(200));
            let part = move |number| Some(if number == 0 { &start } else { &byte }.clone());
            let senders = Crowd::silent(2_200).sending(part);
            vec![senders.until(100, "closed", Closes)]
        },
    ),
    Kind::new(
        "held-polls",
        "One user holds a poll on each of 2,500 sockets of the HTTP transport. Bystanders also send 500 kB through REST",
        http_sockets::held_polls,
    )
    .with(Setup::Uploads),
    Kind::new(
        "cancelled-polls",
        "The same on 500 sockets, while 100 more cancel their poll after a second and are replaced",
        http_sockets::cancelled_polls,
    )
    .with(Setup::Uploads),
    Kind::new(
        "empty-polls",
        "One user polls without waiting on 500 sockets. Bystanders also send 500 kB through REST",
        http_sockets::empty_polls,
    )
    .with(Setup::Uploads),
    Kind::new(
        "http-publishes",
        "The same, but each socket sends 64 empty publishes before each poll",
        http_sockets::publishes,
    )
    .with(Setup::Uploads),
    Kind::new(
        "never-polled",
        "500 subscribers over HTTP never poll, while two clients publish 16 KiB messages",
        |endpoint| {
            let members = http_sockets::absent_members(endpoint, 500);
            let publishers = bulk_publishers(endpoint).until(500, "full outboxes", FULL_OUTBOXES);
            vec![members, publishers]
        },
    ),
    Kind::new(
        "filter",
        "4 connections send through REST with a 15 KB filter, over 10,000 idle sessions",
        |endpoint| {
            let idle = Crowd::clients(10_000, member(endpoint, Some("idle")));
            let senders = Crowd::http(4, requests::filtered_send(endpoint));
            vec![idle, senders.until(4, "sends", ACCEPTED)]
        },
    ),
    Kind::new(
        "joins",
        "A client that is in 9,999 groups repeatedly joins and leaves one more",
        |endpoint| {
            let joiner = Crowd::clients(1, attacker(endpoint)).requesting(ENDLESS, 64, |id| {
                if id < 10_000 {
                    return requests::join(&format!("group {id}"), id);
                }
                requests::join_or_leave(GROUP, id)
            });
            vec![joiner.until_acks(12_000)]
        },
    ),
    Kind::new(
        "metrics",
        "64 connections pipeline requests for /metrics",
        |endpoint| {
            let scrapers = Crowd::http(64, requests::get(endpoint, "/metrics"));
            vec![scrapers.until(100, "responses", Text("HTTP/1.1 200"))]
        },
    ),
    Kind::new(
        "refused",
        "64 connections request an upgrade with an invalid token",
        |endpoint| {
            let request = upgrade(endpoint, &format!("/client/hubs/{HUB}?access_token=none"));
            vec![Crowd::http(64, request).until(1_000, "401s", Text("HTTP/1.1 401"))]
        },
    ),
    Kind::new(
        "refused-resumes",
        "4,500 resumes without a token, whose sockets ignore the close frame and stay for 4 s",
        |endpoint| {
            let target =
                format!("/client/hubs/{HUB}?awps_connection_id=x&awps_reconnection_token=x");
            let mut resumers = Crowd::clients(4_500, upgrade(endpoint, &target));
            resumers.reads = false;
            resumers.lifetime = Some(Duration::from_secs(4));
            vec![resumers]
        },
    ),
    Kind::new(
        "invented-hubs",
        "One user connects to 300 invented hubs, under `ulimit -n 1024`",
        |endpoint| {
            let endpoint = endpoint.clone();
            let mut inventors = Crowd::silent(300).until(1, "503s", UNAVAILABLE);
            inventors.upgrade = Box::new(move |index| {
                let hub = format!("invented{index}");
                let target = endpoint.client_target_in(&hub, ClientRole::Publish, Some(ATTACKER));
                Some(upgrade(&endpoint, &target))
            });
            vec![inventors]
        },
    )
    .with(Setup::FewDescriptors),
    Kind::new(
        "invented-users",
        "Sessions under invented user names drop their sockets, with `sessions_max = 200`",
        |endpoint| {
            let endpoint = endpoint.clone();
            let users = Cell::new(0_u64);
            let mut inventors = Crowd::silent(16).until(1, "503s", UNAVAILABLE);
            inventors.lifetime = Some(Duration::from_millis(100));
            inventors.upgrade = Box::new(move |_| {
                let user = format!("invented{}", users.replace(users.get() + 1));
                Some(member(&endpoint, Some(&user)))
            });
            vec![inventors]
        },
    )
    .with(Setup::FewSessions),
    Kind::new(
        "dropped-sessions",
        "One user drops session after session, each in its own group with 250 kB waiting",
        |endpoint| {
            let groups = Cell::new(0_u64);
            let mut droppers = Crowd::clients(64, attacker(endpoint)).sending(move |number| {
                (number == 0).then(|| {
                    let group = format!("own{}", groups.replace(groups.get() + 1));
                    let publish = requests::publish(&group, 250_000, 2);
                    Part::frames([requests::join(&group, 1), publish])
                })
            });
            droppers.ack_interval = Duration::MAX;
            droppers.last_text = Some(r#""ackId":2"#);
            vec![droppers.until(1, "evictions", EVICTED_SESSIONS)]
        },
    )
    .with(Setup::SmallBudget),
    Kind::new(
        "many-groups",
        "One user joins 9,990 groups with long names on each of 166 sockets",
        |endpoint| {
            let joiners = Crowd::clients(166, attacker(endpoint))
                .requesting(9_990, 90, |id| requests::join(&format!("{id:0>120}"), id))
                .until(1, "server errors", Text("InternalServerError"));
            vec![joiners]
        },
    )
    .with(Setup::SmallBudget),
    Kind::new(
        "message-ids",
        "A client publishes more empty messages with ids than its hub remembers",
        |endpoint| {
            let evicted = Metric(r#"oncewire_message_ids_total{result="evicted_early"}"#);
            let publisher = Crowd::clients(1, attacker(endpoint))
                .requesting(ENDLESS, 64, requests::publish_with_id);
            vec![publisher.until(1, "evictions", evicted)]
        },
    ),
    Kind::new(
        "large-history",
        "A client sends messages of 1 MB to its own group with history",
        |endpoint| {
            let publish = |id| requests::publish("room.own", 1_000_000, id);
            let publisher = Crowd::clients(1, attacker(endpoint)).requesting(ENDLESS, 1, publish);
            vec![publisher.until(1, "evictions", EVICTED_HISTORY)]
        },
    ),
    Kind::new(
        "wide-history",
        "A client sends 1 kB to one group with history after another",
        |endpoint| {
            let publish = |id| requests::publish(&format!("room.own{id}"), 1_000, id);
            let publisher = Crowd::clients(1, attacker(endpoint)).requesting(ENDLESS, 16, publish);
            vec![publisher.until(1, "evictions", EVICTED_HISTORY)]
        },
    ),
    Kind::new(
        "idle-streams",
        "One user opens 15,000 idle streams, each with 8 kB of metadata",
        |endpoint| {
            let writers = Crowd::clients(250, attacker(endpoint))
                .requesting(60, 1, |id| requests::stream_start(GROUP, 8, id))
                .until(1, "closed streams", Text("streamClosed"));
            vec![writers]
        },
    )
    .with(Setup::SmallBudget),
    Kind::new(
        "presence-events",
        "A client keeps joining and leaving a room with a name of 3 kB, whose events take the handler 2 s",
        restless_member,
    ),
    Kind::new(
        "watched-room",
        "The same, with one watcher on a link of 1 MB/s, and one that is repeatedly away for 3 s",
        restless_member,
    )
    .with(Setup::Watchers),
    Kind::new(
        "cancelled-calls",
        "A client keeps sending 16 invocations that take 2 s, and cancels them after 5 ms. No more may run at once",
        |endpoint| {
            let caller = Crowd::clients(1, attacker(endpoint)).sending(|number| {
                let ids = (number / 2 * CALLS_MAX as u64..).take(CALLS_MAX);
                if number % 2 == 0 {
                    return Some(Part::frames(ids.map(|id| requests::invoke(SLOW_EVENT, id))));
                }
                Some(Part::frames(ids.map(requests::cancel)).after(Duration::from_millis(5)))
            });
            vec![caller.until(CALLS_MAX as u64, "calls at once", SlowCalls)]
        },
    ),
];

impl Kind {
    const fn new(
        name: &'static str,
        about: &'static str,
        crowds: fn(&Endpoint) -> Vec<Crowd>,
    ) -> Self {
        Self {
            name,
            about,
            crowds,
            setup: Setup::Default,
        }
    }

    const fn with(self, setup: Setup) -> Self {
        Self { setup, ..self }
    }
}

impl clap::ValueEnum for Kind {
    fn value_variants<'a>() -> &'a [Self] {
        KINDS
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.name).help(self.about))
    }
}

/// Precedes `flood` with the members of the lobby, and with a watcher that shows that their list is not suspended.
fn in_full_lobby(endpoint: &Endpoint, flood: Crowd) -> Vec<Crowd> {
    let mut members =
        Crowd::clients(LOBBY_MEMBERS, guest(endpoint)).until_acks(LOBBY_MEMBERS as u64);
    members.part = Box::new(|index, number| {
        (number == 0).then(|| Part::frames([requests::join_with_metadata(index)]))
    });
    let watcher = Crowd::clients(1, guest(endpoint))
        .requesting(1, 1, |id| requests::join(WATCHERS, id))
        .until(1, "lists", Text(r#""event":"present""#));
    vec![members, watcher, flood]
}

/// Returns sockets that each send a large ping and the first byte of another frame.
///
/// Each pong lets one more socket send. If all sent at once, the budget would abort the pings before they are complete.
fn large_pings(endpoint: &Endpoint) -> Crowd {
    const PONG: &str = r#""pong""#;
    const UNANSWERED_MAX: usize = 16;

    let request = upgrade(endpoint, &endpoint.target_as(Some(ATTACKER), &[], &[]));
    let mut senders = Crowd::clients(600, request).until(600, "pongs", Text(PONG));
    let pongs = Arc::<AtomicUsize>::default();
    let counter = Arc::clone(&pongs);
    senders.on_read = Box::new(move |_, bytes| {
        let count = memmem::find_iter(bytes, PONG).count();
        counter.fetch_add(count, Ordering::Relaxed);
    });
    let part = requests::ping_and_partial_header();
    senders.part = Box::new(move |index, number| {
        let has_turn = index < pongs.load(Ordering::Relaxed) + UNANSWERED_MAX;
        (number == 0 && has_turn).then(|| part.clone())
    });
    senders
}

fn bulk_publishers(endpoint: &Endpoint) -> Crowd {
    let publish = |id| requests::publish(GROUP, 16 * 1024, id);
    Crowd::clients(2, attacker(endpoint)).requesting(ENDLESS, 1, publish)
}

fn restless_member(endpoint: &Endpoint) -> Vec<Crowd> {
    let room = requests::long_room();
    let member = Crowd::clients(1, attacker(endpoint))
        .requesting(ENDLESS, 1, move |id| requests::join_or_leave(&room, id));
    vec![member.until_acks(200)]
}
