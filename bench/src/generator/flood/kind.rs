//! The kinds of floods: the traffic of each, and the server limits that apply to it.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use serde::Serialize;
use serde_json::json;

use super::swarm::{Part, Script};
use super::witness::ID_KEY;
use crate::endpoint::{ClientRole, Endpoint};
use crate::frame::{self, Opcode};
use crate::handshake;
use crate::message::{self, EVENT, HUB, RELIABLE_JSON};

/// The user of the floods that come from one principal.
pub const ATTACKER: &str = "hoarder";
/// The number of invocations that the gateway runs at once for a session.
pub const CALLS_MAX: usize = 16;
/// The group that floods publish to.
const FLOOD_GROUP: &str = "flooded";
/// The bytes sent of each partial message. The server's default limit is 1 MiB.
const PARTIAL_MESSAGE_BYTES: usize = 900_000;
/// The groups that the joining client stays in: one below the default limit, so it can join one more.
const GROUPS: u64 = 9_999;
const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;
/// The memory of a connection's request head, according to the gateway's reference documentation.
const HEAD_BYTES: u64 = 64 * KIB;

/// The memory of an open hub, according to the gateway's reference documentation.
const HUB_BYTES: u64 = 450 * KIB;
const INVENTED_HUBS: usize = 250;
const DEFAULT_HTTP_CONNECTIONS_MAX: u64 = 2048;

/// The limits for floods that don't use the default settings, named after their configuration keys.
const HTTP_CONNECTIONS_MAX: u64 = 128;
const MESSAGE_BYTES_MAX: u64 = MIB;

/// A kind of flood.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// 400 sockets each send 0.9 MB of a message and never finish it: half as a truncated frame, half as a
    /// first fragment.
    PartialMessages,
    /// 200 subscribers each read nothing for a second, while two clients publish 16 KiB messages.
    Unread,
    /// 4 clients publish with 4,096 two-letter metadata keys, to 8 subscribers that acknowledge nothing.
    Metadata,
    /// 1,000 TCP connections send nothing.
    IdleTcp,
    /// 200 connections repeatedly request the demo page, and never read a response.
    UnreadResponses,
    /// 300 requests send 0.9 MB of their body at once, and then one byte every 0.2 s.
    SlowBodies,
    /// 4 connections send through REST with a 15 KB filter, over 10,000 idle sessions.
    Filter,
    /// A client that is in 9,999 groups repeatedly joins and leaves one more.
    Joins,
    /// 64 connections pipeline requests for `/metrics`.
    Metrics,
    /// 64 connections request an upgrade with an invalid token.
    Refused,
    /// 4,500 resumes without a token, whose sockets ignore the close frame and stay for 4 s. Default settings.
    RefusedResumes,
    /// One user connects to 250 invented hubs. Default settings, the disk store, and `ulimit -n 1024`.
    InventedHubs,
    /// One user drops session after session, each in its own group with 250 KB waiting, while 20 subscribers keep up with
    /// 1 MB/s. Default settings of a machine with 2 GiB. At least 15 s.
    DroppedSessions,
    /// One token: 166 sockets join 9,990 groups each. Subscribers and settings as in dropped-sessions. At least 35 s.
    ManyGroups,
    /// Pool: a client publishes 100,000 empty messages with ids.
    MessageIds,
    /// Pool: a client sends 68 messages of 1 MB to its own group with history.
    LargeHistory,
    /// Pool: a client sends 1 kB to each of 52,000 groups with history.
    WideHistory,
    /// Pool: one user opens 15,000 idle streams, each with 8 kB of metadata.
    IdleStreams,
    /// Pool: a client keeps joining and leaving a group with a name of 3 kB, which causes presence events.
    PresenceEvents,
    /// Pool: the same, with one watcher on a link of 1 MB/s, and one that is repeatedly away for 3 s.
    WatchedRoom,
    /// Pool: a client keeps sending 16 invocations, and cancels them 5 ms later. No more may run at once.
    CancelledCalls,
    /// Pool: sessions under invented user names drop their sockets, with `sessions_max = 200`. Only the other
    /// hub must be unharmed.
    InventedUsers,
}

/// A server limit that applies to a kind of flood.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Limit {
    /// The setting or formula that gives the limit.
    pub name: &'static str,
    pub bytes: u64,
}

impl Kind {
    /// Returns true if the gateway runs with its default limits.
    pub fn has_default_settings(self) -> bool {
        matches!(self, Self::RefusedResumes | Self::InventedHubs)
    }

    /// Returns true if one principal fills a memory budget of 512 MiB, with subscribers among the bystanders.
    pub fn fills_budget(self) -> bool {
        matches!(self, Self::DroppedSessions | Self::ManyGroups)
    }

    /// Returns true if the flood is aimed at a pool that all clients share, with a memory budget of 512 MiB.
    pub fn fills_pool(self) -> bool {
        matches!(
            self,
            Self::MessageIds
                | Self::LargeHistory
                | Self::WideHistory
                | Self::IdleStreams
                | Self::PresenceEvents
                | Self::WatchedRoom
                | Self::CancelledCalls
                | Self::InventedUsers
        )
    }

    /// The time that the flood needs to reach the limit it is aimed at, and to stay there for a while.
    pub fn duration_min(self) -> Duration {
        Duration::from_secs(match self {
            Self::DroppedSessions => 15,
            Self::ManyGroups => 35,
            _ if self.fills_pool() => 15,
            _ => 0,
        })
    }

    /// Returns true if the gateway uses the disk store.
    pub fn is_on_disk(self) -> bool {
        self == Self::InventedHubs
    }

    /// The gateway's limit on open files, if it is lower than the generator's.
    pub fn descriptors_max(self) -> Option<u32> {
        (self == Self::InventedHubs).then_some(1024)
    }

    /// Returns the contents of the gateway's configuration file.
    pub fn configuration(self) -> String {
        if self.has_default_settings() {
            return String::new();
        }
        // The default depends on the machine, and a large one would never be filled.
        let memory = format!(
            "message_memory_bytes_max = {}\n",
            self.message_memory_bytes()
        );
        if self == Self::InventedUsers {
            return memory + "sessions_max = 200\n";
        }
        if self.fills_budget() || self.fills_pool() {
            return memory;
        }
        format!(
            "{memory}http_connections_max = {HTTP_CONNECTIONS_MAX}\n\
             message_bytes_max = {MESSAGE_BYTES_MAX}\nmetrics = {}\n",
            self == Self::Metrics,
        )
    }

    /// Returns the limits on the memory that this flood makes the server use. Unrelated limits are left out,
    /// because they would inflate the sum.
    pub fn limits(self) -> Vec<Limit> {
        let memory = Limit {
            name: "message_memory_bytes_max",
            bytes: self.message_memory_bytes(),
        };
        let handshakes = Limit {
            name: "2 x http_connections_max x 64 KiB",
            bytes: 2 * HTTP_CONNECTIONS_MAX * HEAD_BYTES,
        };
        let http = Limit {
            name: "http_connections_max x 64 KiB",
            bytes: HTTP_CONNECTIONS_MAX * HEAD_BYTES,
        };
        let bodies = Limit {
            name: "http_connections_max x message_bytes_max",
            bytes: HTTP_CONNECTIONS_MAX * MESSAGE_BYTES_MAX,
        };
        match self {
            Self::IdleTcp | Self::Refused => vec![handshakes],
            Self::UnreadResponses | Self::Metrics => vec![http],
            Self::SlowBodies => vec![http, bodies],
            Self::Filter => vec![memory, http],
            Self::RefusedResumes => {
                vec![Limit {
                    bytes: 2 * DEFAULT_HTTP_CONNECTIONS_MAX * HEAD_BYTES,
                    ..handshakes
                }]
            }
            Self::InventedHubs => {
                vec![Limit {
                    name: "hubs x 450 KiB",
                    bytes: INVENTED_HUBS as u64 * HUB_BYTES,
                }]
            }
            _ => vec![memory],
        }
    }

    /// Returns the number of idle sessions to open before the flood.
    pub fn idle_sessions(self) -> usize {
        if self == Self::Filter { 10_000 } else { 0 }
    }

    /// Returns the unit in which the report counts this flood's parts.
    pub fn unit(self) -> &'static str {
        match self {
            Self::PartialMessages => "partial messages",
            Self::Unread | Self::Metadata | Self::MessageIds => "publishes",
            Self::LargeHistory | Self::WideHistory => "publishes",
            Self::IdleStreams => "streams",
            Self::CancelledCalls => "x 16 invokes+cancels",
            Self::IdleTcp | Self::RefusedResumes | Self::InventedHubs => "parts",
            Self::InventedUsers => "parts",
            Self::SlowBodies => "pieces",
            Self::DroppedSessions => "sessions",
            Self::ManyGroups => "x 90 joins",
            Self::Joins | Self::PresenceEvents | Self::WatchedRoom => "joins+leaves",
            Self::UnreadResponses | Self::Filter | Self::Metrics | Self::Refused => "requests",
        }
    }

    fn message_memory_bytes(self) -> u64 {
        match self {
            // Enough for the idle sessions that the filter is evaluated for.
            Self::Filter => 256 * MIB,
            _ if self.fills_budget() || self.fills_pool() => 512 * MIB,
            _ => 64 * MIB,
        }
    }

    /// Returns the script for this flood's sockets.
    ///
    /// # Errors
    /// Fails if the system clock is before 1970.
    pub fn script(self, endpoint: &Endpoint) -> Result<Script> {
        Ok(match self {
            Self::PartialMessages => partial_messages(endpoint)?,
            Self::Unread => Script {
                sockets: 202,
                reads: |index| index < 2,
                lifetime: Some(Duration::from_secs(1)),
                ..publishers(endpoint, 2, text_publish)?
            },
            Self::Metadata => Script {
                sockets: 12,
                ..publishers(endpoint, 4, metadata_publish)?
            },
            Self::IdleTcp => Script {
                sockets: 1_000,
                ..http(None)
            },
            Self::UnreadResponses => Script {
                sockets: 200,
                reads: |_| false,
                ..http(Some(get(endpoint, "/").into_bytes()))
            },
            Self::SlowBodies => slow_bodies(endpoint)?,
            Self::Filter => Script {
                sockets: 4,
                ..http(Some(filtered_send(endpoint)?.into_bytes()))
            },
            Self::Joins => joins(endpoint)?,
            Self::Metrics => Script {
                sockets: 64,
                ..http(Some(get(endpoint, "/metrics").into_bytes()))
            },
            Self::Refused => {
                let target = format!("/client/hubs/{HUB}?access_token=none");
                let upgrade =
                    handshake::request(&endpoint.address.to_string(), &target, RELIABLE_JSON);
                Script {
                    sockets: 64,
                    ..http(Some(upgrade.into_bytes()))
                }
            }
            Self::RefusedResumes => refused_resumes(endpoint),
            Self::InventedHubs => invented_hubs(endpoint)?,
            Self::DroppedSessions => dropped_sessions(endpoint)?,
            Self::ManyGroups => many_groups(endpoint)?,
            Self::MessageIds => attacker(endpoint, 100_000, publish_with_id)?,
            Self::LargeHistory => attacker(endpoint, 68, |number| {
                sized_publish("room.own", 1_000_000, number + 1)
            })?,
            Self::WideHistory => attacker(endpoint, 52_000, |number| {
                sized_publish(&format!("room.own{number}"), 1_000, number + 1)
            })?,
            // A session may have 64 open streams.
            Self::IdleStreams => Script {
                sockets: 250,
                ..attacker(endpoint, 60, stream_start)?
            },
            Self::PresenceEvents | Self::WatchedRoom => {
                let room = long_room();
                attacker(endpoint, u64::MAX, move |number| {
                    let kind = ["joinGroup", "leaveGroup"][(number % 2) as usize];
                    message::membership(kind, &room, number + 1)
                })?
            }
            Self::CancelledCalls => cancelled_calls(endpoint)?,
            Self::InventedUsers => invented_users(endpoint),
        })
    }
}

/// Returns a script whose connections send `request` repeatedly, or nothing if it is `None`.
fn http(request: Option<Vec<u8>>) -> Script {
    let request: Option<Rc<[u8]>> = request.map(Rc::from);
    Script {
        sockets: 0,
        upgrade: Box::new(|_| None),
        part: Box::new(move |_, _| request.clone().map(Part::now)),
        reads: |_| true,
        lifetime: None,
    }
}

fn get(endpoint: &Endpoint, path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: {}\r\n\r\n", endpoint.address)
}

fn upgrade(endpoint: &Endpoint, target: &str) -> String {
    handshake::request(&endpoint.address.to_string(), target, RELIABLE_JSON)
}

fn text_frame(text: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    frame::push_client_frame(Opcode::Text, text, &mut frame);
    frame
}

fn refused_resumes(endpoint: &Endpoint) -> Script {
    let upgrade = upgrade(
        endpoint,
        &format!("/client/hubs/{HUB}?awps_connection_id=x&awps_reconnection_token=x"),
    );
    Script {
        sockets: 4_500,
        upgrade: Box::new(move |_| Some(upgrade.clone())),
        reads: |_| false,
        lifetime: Some(Duration::from_secs(4)),
        ..http(None)
    }
}

/// One user with a token for each hub is the same principal as one with an OIDC token for all hubs.
fn invented_hubs(endpoint: &Endpoint) -> Result<Script> {
    let upgrades = (0..INVENTED_HUBS).map(|number| {
        let target = endpoint.client_target_in(
            &format!("invented{number}"),
            ClientRole::Publish,
            Some("inventor"),
        );
        Ok(upgrade(endpoint, &target))
    });
    let upgrades = upgrades.collect::<Result<Vec<_>>>()?;
    Ok(Script {
        sockets: INVENTED_HUBS,
        upgrade: Box::new(move |index| upgrades.get(index).cloned()),
        ..http(None)
    })
}

fn attacker_upgrade(endpoint: &Endpoint) -> Result<String> {
    let roles = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"];
    Ok(upgrade(
        endpoint,
        &endpoint.target_as(Some(ATTACKER), &roles, &[]),
    ))
}

/// Returns a script in which one socket sends `count` requests, numbered from 0.
fn attacker(
    endpoint: &Endpoint,
    count: u64,
    request: impl Fn(u64) -> String + 'static,
) -> Result<Script> {
    let upgrade = attacker_upgrade(endpoint)?;
    Ok(Script {
        sockets: 1,
        upgrade: Box::new(move |_| Some(upgrade.clone())),
        part: Box::new(move |_, number| {
            (number < count).then(|| Part::now(text_frame(request(number).as_bytes())))
        }),
        ..http(None)
    })
}

fn publish_with_id(number: u64) -> String {
    let ack_id = number + 1;
    format!(
        r#"{{"type":"sendToGroup","group":"{FLOOD_GROUP}","ackId":{ack_id},"dataType":"text","data":"","metadata":{{"{ID_KEY}":"{number}"}}}}"#
    )
}

fn stream_start(number: u64) -> String {
    let mut start = json!({
        "type": "sendToGroup",
        "group": FLOOD_GROUP,
        "ackId": number + 1,
        "stream": {"streamId": number.to_string()},
    });
    for key in 0..8 {
        start["metadata"][format!("k{key}")] = "x".repeat(1_020).into();
    }
    start.to_string()
}

/// Returns a room's name that is close to the longest in bytes, and leaves space for the presence suffix.
pub fn long_room() -> String {
    format!("room.{}", "€".repeat(1_000))
}

/// Returns an `invoke` request with this id.
pub fn invocation(id: u64) -> String {
    format!(
        r#"{{"type":"invoke","invocationId":"{id}","target":"event","event":"{EVENT}","dataType":"text","data":"x"}}"#
    )
}

fn cancelled_calls(endpoint: &Endpoint) -> Result<Script> {
    let part = |number: u64| {
        let is_cancel = number % 2 == 1;
        let first = number / 2 * CALLS_MAX as u64;
        let mut bytes = Vec::new();
        for id in (first..).take(CALLS_MAX) {
            let text = if is_cancel {
                format!(r#"{{"type":"cancelInvocation","invocationId":"{id}"}}"#)
            } else {
                invocation(id)
            };
            frame::push_client_frame(Opcode::Text, text.as_bytes(), &mut bytes);
        }
        Part {
            bytes: bytes.into(),
            pause: Duration::from_millis(if is_cancel { 5 } else { 0 }),
        }
    };
    let upgrade = attacker_upgrade(endpoint)?;
    Ok(Script {
        sockets: 1,
        upgrade: Box::new(move |_| Some(upgrade.clone())),
        part: Box::new(move |_, number| Some(part(number))),
        ..http(None)
    })
}

fn invented_users(endpoint: &Endpoint) -> Script {
    let endpoint = endpoint.clone();
    let users = Cell::new(0_u64);
    Script {
        sockets: 16,
        upgrade: Box::new(move |_| {
            let user = format!("invented{}", users.replace(users.get() + 1));
            let target = endpoint.target_as(Some(&user), &[], &[]);
            Some(upgrade(&endpoint, &target))
        }),
        lifetime: Some(Duration::from_millis(100)),
        ..http(None)
    }
}

fn dropped_sessions(endpoint: &Endpoint) -> Result<Script> {
    let upgrade = attacker_upgrade(endpoint)?;
    let data = "x".repeat(250_000);
    let groups = Cell::new(0);
    let join_and_publish = move || {
        let group = format!("own{}", groups.replace(groups.get() + 1));
        let publish = format!(
            r#"{{"type":"sendToGroup","group":"{group}","dataType":"text","data":"{data}"}}"#
        );
        [message::membership("joinGroup", &group, 1), publish]
            .map(|text| text_frame(text.as_bytes()))
            .concat()
    };
    Ok(Script {
        sockets: 64,
        upgrade: Box::new(move |_| Some(upgrade.clone())),
        part: Box::new(move |_, number| (number == 0).then(|| Part::now(join_and_publish()))),
        reads: |_| false,
        lifetime: Some(Duration::from_millis(200)),
    })
}

fn many_groups(endpoint: &Endpoint) -> Result<Script> {
    const JOINS_PER_PART: u64 = 90;
    let upgrade = attacker_upgrade(endpoint)?;
    // Names of this length make the memberships exceed the budget.
    let join = |number| {
        text_frame(
            message::membership("joinGroup", &format!("{number:0>120}"), number + 1).as_bytes(),
        )
    };
    let part = |part| {
        (part * JOINS_PER_PART..(part + 1) * JOINS_PER_PART)
            .flat_map(join)
            .collect()
    };
    let parts: Vec<Rc<[u8]>> = (0..9_990 / JOINS_PER_PART).map(part).collect();
    Ok(Script {
        sockets: 166,
        upgrade: Box::new(move |_| Some(upgrade.clone())),
        part: Box::new(move |_, number| parts.get(number as usize).cloned().map(Part::now)),
        ..http(None)
    })
}

fn partial_messages(endpoint: &Endpoint) -> Result<Script> {
    let upgrade = upgrade(endpoint, &endpoint.client_target(ClientRole::Publish));
    let halves: [Rc<[u8]>; 2] = [unfinished_frame().into(), first_fragment().into()];
    Ok(Script {
        sockets: 400,
        upgrade: Box::new(move |_| Some(upgrade.clone())),
        part: Box::new(move |index, number| {
            (number == 0).then(|| Part::now(Rc::clone(&halves[index % 2])))
        }),
        reads: |_| true,
        lifetime: None,
    })
}

/// Returns the first nine tenths of a frame.
fn unfinished_frame() -> Vec<u8> {
    let mut frame = text_frame(&vec![b' '; PARTIAL_MESSAGE_BYTES / 9 * 10]);
    frame.truncate(PARTIAL_MESSAGE_BYTES);
    frame
}

/// Returns a frame without the FIN bit.
fn first_fragment() -> Vec<u8> {
    let mut frame = text_frame(&vec![b' '; PARTIAL_MESSAGE_BYTES]);
    frame[0] &= 0x7F;
    frame
}

/// Returns a script in which the first `count` sockets publish. The rest subscribe and never acknowledge.
fn publishers(endpoint: &Endpoint, count: usize, message: fn(u64) -> String) -> Result<Script> {
    let publisher = upgrade(endpoint, &endpoint.client_target(ClientRole::Publish));
    let subscriber = upgrade(endpoint, &endpoint.target_with(&[], &[FLOOD_GROUP]));
    Ok(Script {
        sockets: count,
        upgrade: Box::new(move |index| {
            Some(if index < count {
                publisher.clone()
            } else {
                subscriber.clone()
            })
        }),
        part: Box::new(move |index, number| {
            (index < count).then(|| Part::now(text_frame(message(number + 1).as_bytes())))
        }),
        reads: |_| true,
        lifetime: None,
    })
}

fn text_publish(ack_id: u64) -> String {
    sized_publish(FLOOD_GROUP, 16 * 1024, ack_id)
}

fn sized_publish(group: &str, bytes: usize, ack_id: u64) -> String {
    let data = "x".repeat(bytes);
    format!(
        r#"{{"type":"sendToGroup","group":"{group}","ackId":{ack_id},"dataType":"text","data":"{data}"}}"#
    )
}

fn metadata_publish(ack_id: u64) -> String {
    let letters = || {
        ('0'..='9')
            .chain('A'..='Z')
            .chain('a'..='z')
            .chain(['-', '_'])
    };
    let keys: Vec<String> = letters()
        .flat_map(|first| letters().map(move |second| format!(r#""{first}{second}":"""#)))
        .collect();
    let keys = keys.join(",");
    format!(
        r#"{{"type":"sendToGroup","group":"{FLOOD_GROUP}","ackId":{ack_id},"dataType":"text","data":"","metadata":{{{keys}}}}}"#
    )
}

fn joins(endpoint: &Endpoint) -> Result<Script> {
    let upgrade = upgrade(
        endpoint,
        &endpoint.target_with(&["webpubsub.joinLeaveGroup"], &[]),
    );
    Ok(Script {
        sockets: 1,
        upgrade: Box::new(move |_| Some(upgrade.clone())),
        part: Box::new(|_, number| Some(Part::now(text_frame(join_or_leave(number).as_bytes())))),
        reads: |_| true,
        lifetime: None,
    })
}

fn join_or_leave(number: u64) -> String {
    let (kind, group) = match number.checked_sub(GROUPS) {
        None => ("joinGroup", number),
        Some(after) if after % 2 == 0 => ("joinGroup", GROUPS),
        Some(_) => ("leaveGroup", GROUPS),
    };
    message::membership(kind, &format!("group {group}"), number + 1)
}

fn send_head(endpoint: &Endpoint, query: &str, body_bytes: usize) -> Result<String> {
    let path = format!("/api/hubs/{HUB}/:send");
    let token = endpoint.rest_token(&path);
    Ok(format!(
        "POST {path}?api-version=2024-12-01{query} HTTP/1.1\r\nHost: {}\r\nAuthorization: Bearer {token}\r\n\
         Content-Type: text/plain\r\nContent-Length: {body_bytes}\r\n\r\n",
        endpoint.address
    ))
}

fn slow_bodies(endpoint: &Endpoint) -> Result<Script> {
    let mut start = send_head(endpoint, "", PARTIAL_MESSAGE_BYTES / 9 * 10)?.into_bytes();
    start.resize(start.len() + PARTIAL_MESSAGE_BYTES, b'x');
    let (start, byte): (Rc<[u8]>, Rc<[u8]>) = (start.into(), Rc::from(&b"x"[..]));
    Ok(Script {
        sockets: 300,
        part: Box::new(move |_, number| {
            Some(match number {
                0 => Part::now(Rc::clone(&start)),
                _ => Part {
                    bytes: Rc::clone(&byte),
                    pause: Duration::from_millis(200),
                },
            })
        }),
        ..http(None)
    })
}

/// Returns a REST send whose filter matches nobody. No index applies, so the whole filter has to be evaluated
/// for every session.
fn filtered_send(endpoint: &Endpoint) -> Result<String> {
    Ok(send_head(
        endpoint,
        &format!(
            "&filter={}",
            filter().replace(' ', "%20").replace('\'', "%27")
        ),
        1,
    )? + "x")
}

fn filter() -> String {
    let clauses: Vec<String> = (0..560)
        .map(|number| format!("userId ne 'nobody {number:04}'"))
        .collect();
    format!("not ({})", clauses.join(" and "))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn metadata_has_all_its_keys_of_two_letters() {
        let message: serde_json::Value = serde_json::from_str(&metadata_publish(7)).unwrap();
        let keys = message["metadata"].as_object().unwrap();
        assert_eq!((keys.len(), message["ackId"].as_u64()), (4_096, Some(7)));
        assert!(keys.keys().all(|key| key.len() == 2));
    }

    #[test]
    fn partial_messages_have_the_stated_size_and_are_unfinished() {
        let sizes = [unfinished_frame().len(), first_fragment().len()];
        assert_eq!(sizes, [PARTIAL_MESSAGE_BYTES, PARTIAL_MESSAGE_BYTES + 14]);
        assert_eq!(first_fragment()[0], 0x01, "a text that is not final");
        assert_eq!(unfinished_frame()[0], 0x81);
    }

    #[test]
    fn joins_and_leaves_alternate_after_all_groups_are_joined() {
        let kinds: Vec<_> = (GROUPS - 1..GROUPS + 3).map(join_or_leave).collect();
        assert!(
            kinds[0].contains(r#""joinGroup","group":"group 9998""#),
            "{}",
            kinds[0]
        );
        assert!(
            kinds[1].contains(r#""joinGroup","group":"group 9999""#),
            "{}",
            kinds[1]
        );
        assert!(
            kinds[2].contains(r#""leaveGroup","group":"group 9999""#),
            "{}",
            kinds[2]
        );
        assert!(kinds[3].contains("joinGroup"), "{}", kinds[3]);
    }

    #[test]
    fn the_filter_has_the_stated_length() {
        let bytes = filter().len();
        assert!((15_000..16 * 1024).contains(&bytes), "{bytes}");
    }

    #[test]
    fn each_kind_has_limits_and_sockets() {
        let endpoint: Endpoint = "Endpoint=http://127.0.0.1:1;AccessKey=k;".parse().unwrap();
        for kind in Kind::value_variants() {
            assert!(
                kind.limits().iter().map(|bound| bound.bytes).sum::<u64>() > 0,
                "{kind:?}"
            );
            assert!(kind.script(&endpoint).unwrap().sockets > 0, "{kind:?}");
        }
        let names: BTreeSet<_> = Kind::value_variants().iter().collect();
        assert_eq!(names.len(), 22);
    }
}
