//! Decodes the fuzzer's input into steps: one byte for the kind of step, then one for each argument. The
//! kinds are weighted so that most requests succeed even with random input.

use arbitrary::{Arbitrary, Result, Unstructured};
use oncewire_protocol::filter::Filter;
use oncewire_protocol::hub::SocketEnd;
use oncewire_protocol::log::{
    Audience, BacklogPolicy, LogEpoch, Offset, Position, Rewind, Selection, SubscriptionSettings,
    SubscriptionStart,
};
use oncewire_protocol::wire::{Close, ConnectionId, GroupName, Outcome, Subprotocol, UserId};

/// The user of some sessions.
pub const USER: &str = "ada";
/// The only filter that the application uses. It selects the members of one group.
pub const FILTER: &str = "'h' in groups";
/// The group that `FILTER` selects.
pub const FILTERED_GROUP: &str = "h";

/// An input whose first byte is at least this may use the features of level 3.
const FEATURES_FROM: u8 = 248;
/// An input whose first byte is in this range starts at level 4, and uses its features.
const LEVEL_4: std::ops::Range<u8> = 240..FEATURES_FROM;
/// An input whose first byte is in this range starts at level 5 with a subscription and a worker.
const LEVEL_5: std::ops::Range<u8> = 232..LEVEL_4.start;

/// A whole run.
#[derive(Debug)]
pub struct Case {
    pub limits: Limits,
    /// The position at which the log is split into batches for the replay.
    pub cut: u8,
    pub steps: Vec<Step>,
}

/// The limits of a run.
#[derive(Debug)]
pub struct Limits {
    pub messages: Size,
    pub bytes: Size,
    pub ack_window: Size,
    pub groups: Size,
    pub budget: Size,
    pub closes_on_event_failure: bool,
}

/// A choice among three values of a limit.
#[derive(Debug, Clone, Copy)]
pub enum Size {
    Tiny,
    Small,
    Large,
}

impl Size {
    pub fn pick(self, values: [usize; 3]) -> usize {
        values[self as usize]
    }
}

/// One step of a run. Indexes of sockets, sessions and groups are taken modulo their count.
#[derive(Debug)]
pub enum Step {
    Open {
        subprotocol: Subprotocol,
        groups: u8,
        roles_left_out: u8,
    },
    Resume {
        session: u8,
        other_subprotocol: bool,
    },
    Requests {
        socket: u8,
        client_requests: Vec<ClientRequest>,
    },
    /// A writer takes up to `budget` bytes, and writes `written` of the frames, or all if `None`.
    Read {
        socket: u8,
        budget: u16,
        written: Option<u8>,
    },
    Close {
        socket: u8,
        end: SocketEnd,
    },
    ChangePermission {
        session: u8,
        join_leave: bool,
        group: u8,
        allow: bool,
    },
    /// The application closes a session.
    CloseSession {
        session: u8,
    },
    /// An event handler responds to one of the calls in flight.
    HandlerResponse {
        call: u8,
        form: u8,
    },
    /// The application confirms this many `disconnected` events.
    ConfirmDisconnects {
        ends: u8,
    },
    SetWantsDisconnected {
        wants: bool,
    },
    /// The application puts sessions into a group, or takes them out of it or of all.
    ChangeMembership {
        selector: Selector,
        session: u8,
        /// The group. In a removal, `None` means all groups.
        group: Option<u8>,
        add: bool,
    },
    /// This many of the oldest pending appends are stored.
    Land {
        appends: u8,
    },
    /// The oldest pending append definitely fails.
    Refuse,
    /// The oldest pending append fails with an unknown outcome. `landing` of its records are stored, now or
    /// later.
    FailInDoubt {
        landing: u8,
        later: bool,
    },
    /// The oldest delayed records are stored.
    LandLate,
    /// The shard reads `records` new records, and rereads `duplicates` old ones.
    Apply {
        records: u8,
        duplicates: u8,
    },
    /// All pending appends are stored and applied.
    Flush,
    Wait {
        ms: u32,
    },
    /// The wall clock goes back. This takes effect at the next boot.
    ClockBack {
        ms: u32,
    },
    /// The process dies, and a new one replays the log.
    Restart,
    /// The hub moves one step closer to feature level 3 and these rules.
    Configure {
        has_guard: bool,
        /// The limit on remembered message ids, or 0 to turn them off.
        message_ids_max: u8,
    },
    /// The hub moves one step closer to feature level 4 and these limits.
    ConfigureLevel4 {
        history_messages_max: u8,
        presence_members_max: u8,
    },
    /// The application deletes a group's history.
    DeleteHistory {
        group: u8,
    },
    /// The only producer starts a new epoch, which later sessions present, or is removed.
    ChangeProducer {
        is_removed: bool,
    },
    /// The hub moves one step closer to feature level 5, and keeps its rules.
    RaiseToLevel5,
    /// The application creates or changes a subscription.
    PutSubscription {
        subscription: u8,
        settings: Box<SubscriptionSettings>,
        start: SubscriptionStart,
    },
    DeleteSubscription {
        subscription: u8,
    },
    Pull {
        subscription: u8,
        messages_max: u8,
        wait_ms: u16,
    },
    CancelPull {
        pull: u8,
    },
    /// The oldest scan reads at most this many records, and is handed back.
    Scan {
        records: u8,
    },
    /// The application settles a delivery.
    Settle(LeaseOutcome),
    /// A client answers the last ping that it has read.
    Pong {
        socket: u8,
    },
}

/// The outcome of a lease, which may have ended already.
#[derive(Debug, Clone, Copy)]
pub struct LeaseOutcome {
    /// The number of newer leases.
    pub age: u8,
    pub outcome: Outcome,
    pub delay_seconds: Option<u32>,
}

/// The sessions that an application request selects.
#[derive(Debug, Clone, Copy)]
pub enum Selector {
    /// A session, by its name.
    Session,
    /// The sessions of a user.
    User,
    /// All sessions except one.
    Others,
    /// The members of a group, except one session.
    OtherMembers,
    /// The members of a group, by a filter.
    Filtered,
}

impl Selector {
    /// The selection, given a session's name and a group.
    pub fn selection(self, session: &str, group: GroupName) -> Selection {
        let id = ConnectionId::new(session);
        let others = |audience, id| Selection {
            excluded: vec![id],
            ..Selection::unfiltered(audience)
        };
        match self {
            Self::Session => Selection::unfiltered(Audience::Connection(id)),
            Self::User => Selection::unfiltered(Audience::User(UserId::new(USER))),
            Self::Others => others(Audience::All, id),
            Self::OtherMembers => others(Audience::Group(group), id),
            Self::Filtered => Selection {
                filter: Filter::parse(FILTER).ok(),
                ..Selection::unfiltered(Audience::All)
            },
        }
    }
}

/// A request.
#[derive(Debug)]
pub enum ClientRequest {
    Join {
        group: u8,
        ack_id: Option<u8>,
    },
    Leave {
        group: u8,
        ack_id: Option<u8>,
    },
    Publish {
        group: u8,
        ack_id: Option<u8>,
        padding: u8,
        times: u8,
        no_echo: bool,
        ttl_seconds: u8,
    },
    /// Resends the last publish or event with this ack id.
    Resend {
        ack_id: u8,
    },
    Event {
        ack_id: Option<u8>,
    },
    /// Sends the last publish or event with this ack id again, under a new one.
    Retry {
        ack_id: u8,
    },
    PublishWithId {
        id: u8,
        content: u8,
    },
    Transaction {
        /// The groups to publish to, as bits.
        groups: u8,
        ack_id: Option<u8>,
        /// If true, it acknowledges the last received message.
        has_sequence_id: bool,
    },
    Invoke {
        id: u8,
        has_payload: bool,
    },
    Cancel {
        id: u8,
    },
    Stream {
        ack_id: Option<u8>,
    },
    Rewind {
        group: u8,
        rewind: Rewind,
        ack_id: Option<u8>,
    },
    /// Joins the only companion group.
    Watch,
    /// A step of one of two streams: 0 is the start, 1 to 5 are parts, 6 is a keepalive, and 7 is the end.
    StreamStep {
        stream: u8,
        step: u8,
    },
    Subscribe {
        subscription: u8,
        credit: u8,
        ack_id: Option<u8>,
    },
    Unsubscribe {
        subscription: u8,
        ack_id: Option<u8>,
    },
    /// Settles a delivery, in a transaction if there is an `output` group.
    Settle {
        lease: LeaseOutcome,
        output: Option<u8>,
        ack_id: Option<u8>,
    },
    GroupState {
        ack_id: Option<u8>,
    },
    Ping,
    /// A sequence ack of the last received id plus `offset`.
    SequenceAck {
        offset: i8,
    },
    SequenceAckAny {
        id: u64,
    },
}

impl<'a> Arbitrary<'a> for Case {
    fn arbitrary(u: &mut Unstructured<'a>) -> Result<Self> {
        let few = |byte: u8| match byte % 8 {
            0 => Size::Tiny,
            1 | 2 => Size::Small,
            _ => Size::Large,
        };
        let [messages, bytes, ack_window, groups, budget] = u.arbitrary()?;
        let limits = Limits {
            messages: few(messages),
            bytes: few(bytes),
            ack_window: few(ack_window),
            groups: few(groups),
            budget: few(budget),
            closes_on_event_failure: budget >= 192,
        };
        let cut = u.arbitrary()?;
        let mut steps = Vec::new();
        for _ in (0..3).filter(|_| LEVEL_4.contains(&messages) || LEVEL_5.contains(&messages)) {
            steps.extend([
                Step::ConfigureLevel4 {
                    history_messages_max: 4,
                    presence_members_max: 3,
                },
                Step::Flush,
            ]);
        }
        if LEVEL_5.contains(&messages) {
            let open = Step::Open {
                subprotocol: Subprotocol::JsonReliable,
                groups: cut,
                roles_left_out: 0,
            };
            let subscribe = ClientRequest::Subscribe {
                subscription: 0,
                credit: 2,
                ack_id: None,
            };
            let subscribe = Step::Requests {
                socket: 0,
                client_requests: vec![subscribe],
            };
            for step in [
                Step::RaiseToLevel5,
                put_subscription(u, 0)?,
                open,
                subscribe,
            ] {
                steps.extend([step, Step::Flush]);
            }
        }
        while !u.is_empty() {
            if LEVEL_5.contains(&messages) && u8::arbitrary(u)? % 3 > 0 {
                steps.push(level_5_step(u)?);
                continue;
            }
            if LEVEL_4.contains(&messages) && u8::arbitrary(u)? % 3 == 0 {
                steps.push(level_4_step(u)?);
                continue;
            }
            let is_feature = messages >= FEATURES_FROM && u8::arbitrary(u)? % 3 == 0;
            steps.push(if is_feature {
                feature_step(u)?
            } else {
                u.arbitrary()?
            });
        }
        Ok(Self { limits, cut, steps })
    }
}

/// Decodes a step that uses a feature of level 3.
fn feature_step(u: &mut Unstructured<'_>) -> Result<Step> {
    let [kind, socket, number]: [u8; 3] = u.arbitrary()?;
    let request = match kind % 16 {
        0 | 1 => {
            return Ok(Step::Configure {
                has_guard: socket % 8 > 0,
                message_ids_max: number % 4,
            });
        }
        2 => {
            return Ok(Step::ChangeProducer {
                is_removed: number % 4 == 0,
            });
        }
        3 => return Ok(Step::Pong { socket }),
        4..=6 => ClientRequest::Retry {
            ack_id: number % ACK_IDS,
        },
        7..=9 => ClientRequest::PublishWithId {
            id: number % 4,
            content: number / 192,
        },
        10 | 11 => ClientRequest::Transaction {
            groups: number,
            ack_id: ack_id(u)?,
            has_sequence_id: number >= 128,
        },
        12..=14 => ClientRequest::Invoke {
            id: number % 4,
            has_payload: number >= 192,
        },
        _ => ClientRequest::Cancel { id: number % 4 },
    };
    Ok(Step::Requests {
        socket,
        client_requests: vec![request],
    })
}

/// Decodes a step that uses a feature of level 4.
fn level_4_step(u: &mut Unstructured<'_>) -> Result<Step> {
    let [kind, socket, number]: [u8; 3] = u.arbitrary()?;
    let client_requests = match kind % 16 {
        0 => {
            return Ok(Step::ConfigureLevel4 {
                history_messages_max: socket % 8,
                presence_members_max: number % 4,
            });
        }
        1 => return Ok(Step::DeleteHistory { group: number }),
        2 => return Ok(Step::Pong { socket }),
        3 | 4 => vec![ClientRequest::Watch],
        5..=9 => {
            let rewind = match kind >> 4 & 3 {
                0 | 1 => Rewind::Last((number >> 5).into()),
                2 => Rewind::Since((number >> 2).into()),
                _ => Rewind::After(Position::new(LogEpoch(0), Offset((number >> 2).into()))),
            };
            let leave = ClientRequest::Leave {
                group: number,
                ack_id: None,
            };
            vec![
                leave,
                ClientRequest::Rewind {
                    group: number,
                    rewind,
                    ack_id: ack_id(u)?,
                },
            ]
        }
        // Each bit selects a step, so that most sequences are nearly valid.
        _ => {
            let steps = (0..8).filter(|step| number >> step & 1 == 1);
            steps
                .map(|step| ClientRequest::StreamStep {
                    stream: kind >> 7,
                    step,
                })
                .collect()
        }
    };
    Ok(Step::Requests {
        socket,
        client_requests,
    })
}

/// Decodes a step that uses subscriptions.
fn level_5_step(u: &mut Unstructured<'_>) -> Result<Step> {
    let [kind, socket, number]: [u8; 3] = u.arbitrary()?;
    let subscription = u8::from(kind >= 192);
    let lease = LeaseOutcome {
        age: (number % 8).saturating_sub(3),
        outcome: Outcome::ALL[usize::from(number >> 3 & 3)],
        delay_seconds: (number >= 192).then_some(u32::from(number >> 5 & 1)),
    };
    let request = match kind % 32 {
        0 | 1 => return put_subscription(u, subscription),
        2 if number < 128 => return Ok(Step::DeleteSubscription { subscription }),
        2 => return Ok(Step::CancelPull { pull: number }),
        3..=6 => {
            return Ok(Step::Pull {
                subscription,
                messages_max: 1 + number % 3,
                wait_ms: 20 * u16::from(socket),
            });
        }
        7..=10 => return Ok(Step::Scan { records: number }),
        11..=13 => return Ok(Step::Settle(lease)),
        14..=18 => return Ok(Step::Flush),
        19 => {
            return Ok(Step::Wait {
                ms: 10 * u32::from(number),
            });
        }
        20 => return level_4_step(u),
        21 | 22 => ClientRequest::Subscribe {
            subscription,
            credit: number % 4,
            ack_id: ack_id(u)?,
        },
        23 => ClientRequest::Unsubscribe {
            subscription,
            ack_id: ack_id(u)?,
        },
        24..=27 => ClientRequest::Settle {
            lease,
            output: (socket >= 128).then_some(kind >> 5),
            ack_id: ack_id(u)?,
        },
        _ => ClientRequest::Transaction {
            groups: number,
            ack_id: ack_id(u)?,
            has_sequence_id: false,
        },
    };
    Ok(Step::Requests {
        socket,
        client_requests: vec![request],
    })
}

/// Decodes the settings of a subscription. Subscription 1 takes the dead letters of subscription 0.
fn put_subscription(u: &mut Unstructured<'_>, subscription: u8) -> Result<Step> {
    let [limits, backlog, start]: [u8; 3] = u.arbitrary()?;
    let groups: &[&str] = if subscription == 0 {
        &["g", "h"]
    } else {
        &["i"]
    };
    let settings = SubscriptionSettings {
        groups: groups.iter().map(ToString::to_string).collect(),
        ack_wait_seconds: 1 + 4 * u32::from(limits & 1),
        deliveries_max: 1 + u32::from(limits >> 1 & 3),
        backoff_seconds: (0..u32::from(limits >> 3 & 3)).collect(),
        outstanding_max: 1 + u32::from(limits >> 5 & 3),
        dead_letter_group: GroupName::new("i")
            .ok()
            .filter(|_| subscription == 0 && limits < 192),
        retention_seconds: 60,
        backlog_max: (backlog % 4 == 0).then_some(1 + u64::from(backlog >> 6)),
        backlog_bytes_max: if backlog >> 2 & 3 == 0 {
            2_000
        } else {
            1 << 30
        },
        on_backlog_full: if backlog >> 4 & 1 == 0 {
            BacklogPolicy::Refuse
        } else {
            BacklogPolicy::Skip
        },
    };
    let start = match start {
        0..128 => SubscriptionStart::New,
        128..208 => SubscriptionStart::First,
        _ => SubscriptionStart::After(Offset(4 * u64::from(start - 208))),
    };
    Ok(Step::PutSubscription {
        subscription,
        settings: Box::new(settings),
        start,
    })
}

impl<'a> Arbitrary<'a> for Step {
    fn arbitrary(u: &mut Unstructured<'a>) -> Result<Self> {
        Ok(match u8::arbitrary(u)? % 32 {
            0 | 1 => Self::Open {
                subprotocol: match u8::arbitrary(u)? % 8 {
                    0..4 => Subprotocol::JsonReliable,
                    4 => Subprotocol::ProtobufReliable,
                    5 => Subprotocol::Json,
                    6 => Subprotocol::Protobuf,
                    _ => Subprotocol::Raw,
                },
                groups: u.arbitrary()?,
                roles_left_out: u.arbitrary()?,
            },
            2 | 3 => Self::Resume {
                session: u.arbitrary()?,
                other_subprotocol: u8::arbitrary(u)? % 8 == 7,
            },
            4..=10 => {
                let socket = u.arbitrary()?;
                let client_requests = 1 + u8::arbitrary(u)? % 4;
                Self::Requests {
                    socket,
                    client_requests: (0..client_requests)
                        .map(|_| u.arbitrary())
                        .collect::<Result<_>>()?,
                }
            }
            11 | 12 => {
                let socket = u.arbitrary()?;
                let budget = 4 * u16::from(u8::arbitrary(u)?);
                Self::Read {
                    socket,
                    budget,
                    written: Some(u8::arbitrary(u)? % 8),
                }
            }
            13 | 14 => Self::Read {
                socket: u.arbitrary()?,
                budget: u16::MAX,
                written: None,
            },
            15 => {
                let socket = u.arbitrary()?;
                let end = match u8::arbitrary(u)? % 8 {
                    0 => SocketEnd::ClosedNormally,
                    1 => SocketEnd::Violation(Close::INVALID_JSON_MESSAGE),
                    2 => SocketEnd::Closed,
                    _ => SocketEnd::Lost,
                };
                Self::Close { socket, end }
            }
            16 => {
                let rule: u8 = u.arbitrary()?;
                if rule >= 128 {
                    let selector = match rule >> 3 & 7 {
                        0 | 1 => Selector::Session,
                        2 | 3 => Selector::User,
                        4 => Selector::Others,
                        5 => Selector::OtherMembers,
                        _ => Selector::Filtered,
                    };
                    let add = rule % 2 == 1;
                    let group = rule >> 1 & 3;
                    let group = (add || group < 3).then_some(group);
                    return Ok(Self::ChangeMembership {
                        selector,
                        session: u.arbitrary()?,
                        group,
                        add,
                    });
                }
                let join_leave = rule % 2 == 1;
                let allow = rule % 4 > 1;
                Self::ChangePermission {
                    session: u.arbitrary()?,
                    join_leave,
                    group: rule >> 2,
                    allow,
                }
            }
            17 | 18 => Self::Land {
                appends: 1 + u8::arbitrary(u)? % 4,
            },
            19 => Self::Refuse,
            20 | 21 => {
                let landing: u8 = u.arbitrary()?;
                Self::FailInDoubt {
                    landing: landing >> 1,
                    later: landing % 2 == 1,
                }
            }
            22 => Self::LandLate,
            23 | 24 => Self::Apply {
                records: u8::arbitrary(u)? % 8,
                duplicates: u8::arbitrary(u)? % 8,
            },
            25 | 26 => Self::Flush,
            27 => Self::HandlerResponse {
                call: u.arbitrary()?,
                form: u.arbitrary()?,
            },
            28 => {
                let number: u8 = u.arbitrary()?;
                match number % 8 {
                    0..3 => Self::HandlerResponse {
                        call: number >> 3,
                        form: u.arbitrary()?,
                    },
                    3..5 => Self::ConfirmDisconnects {
                        ends: 1 + (number >> 5),
                    },
                    5 | 6 => Self::SetWantsDisconnected {
                        wants: number < 192,
                    },
                    _ => Self::CloseSession {
                        session: number >> 3,
                    },
                }
            }
            29 => Self::Wait {
                ms: u32::from(u8::arbitrary(u)?).pow(2),
            },
            30 => Self::ClockBack {
                ms: u32::from(u8::arbitrary(u)?).pow(2),
            },
            _ => Self::Restart,
        })
    }
}

impl<'a> Arbitrary<'a> for ClientRequest {
    fn arbitrary(u: &mut Unstructured<'a>) -> Result<Self> {
        Ok(match u8::arbitrary(u)? % 16 {
            0 => Self::Join {
                group: u.arbitrary()?,
                ack_id: ack_id(u)?,
            },
            1 => Self::Leave {
                group: u.arbitrary()?,
                ack_id: ack_id(u)?,
            },
            2..=6 => {
                let (group, ack_id, form): (_, _, u8) =
                    (u.arbitrary()?, ack_id(u)?, u.arbitrary()?);
                let number: u8 = u.arbitrary()?;
                let only_if = |is_so: bool| if is_so { number } else { 0 };
                Self::Publish {
                    group,
                    ack_id,
                    padding: only_if(form % 4 == 1),
                    times: only_if(form % 16 == 2),
                    no_echo: form % 8 == 3,
                    ttl_seconds: only_if(form % 8 == 4),
                }
            }
            7 | 8 => Self::Resend {
                ack_id: u8::arbitrary(u)? % ACK_IDS,
            },
            9 => Self::Event { ack_id: ack_id(u)? },
            10 => match u8::arbitrary(u)? % 4 {
                0 => Self::Invoke {
                    id: 1,
                    has_payload: false,
                },
                1 => Self::Stream { ack_id: ack_id(u)? },
                _ => Self::GroupState { ack_id: ack_id(u)? },
            },
            11 => Self::Ping,
            12..=14 => Self::SequenceAck {
                offset: i8::arbitrary(u)?.min(2),
            },
            _ => Self::SequenceAckAny { id: u.arbitrary()? },
        })
    }
}

/// The number of distinct ack ids. It is small, so that ids are reused.
const ACK_IDS: u8 = 16;

fn ack_id(u: &mut Unstructured<'_>) -> Result<Option<u8>> {
    let id: u8 = u.arbitrary()?;
    Ok((!id.is_multiple_of(4)).then_some((id >> 2) % ACK_IDS))
}
