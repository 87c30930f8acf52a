//! A client that joins groups with every kind of rewind, leaves them, and continues in new sessions. It also
//! publishes to them, and as the application adds sessions to them and deletes their history. It also cuts
//! the history, as a gateway would that has almost no memory.
//!
//! The link compares the rewound messages with the oracle. This module checks the responses.

use std::collections::BTreeMap;

use oncewire_core::filter::Filter;
use oncewire_core::hub::{Action, CommandOutcome};
use oncewire_core::log::{
    Audience, Body, HistoryRecord, LogEpoch, MessageRef, Offset, Position, Rewind, RewindStart,
    Selection,
};
use oncewire_protocol::wire::{
    AckId, Downstream, ErrorName, GroupName, Message, Metadata, PositionFields, RewindOutcome,
    TransactionMessage, Upstream,
};

use super::link::position_of;
use super::{Check, CommandResult, Link, RESULTS, ROOMS, Workload, group, text};
use crate::coverage::Path;
use crate::heal::Stage;
use crate::log::EPOCH;
use crate::oracle::history::{DEEP_CUTS, EntryState, Rewound, rule_for};
use crate::rules::LONG_SECONDS;
use crate::world::World;

#[derive(Default)]
pub struct Rewinder {
    /// The revisions of the messages that it has received, oldest first.
    revisions: Vec<u64>,
    /// The joins without a final ack.
    joins: BTreeMap<AckId, Join>,
}

struct Join {
    group: GroupName,
    rewind: Option<Rewind>,
    /// The socket that it was first sent on.
    conn: Option<u64>,
}

impl Rewinder {
    fn draw_rewind(&self, link: &Link, world: &mut World) -> Option<Rewind> {
        let log_end = world.hubs[link.hub].log.end();
        let back = world.random.pick(&[0, 0, 1, 5, 30]);
        let revision = self
            .revisions
            .iter()
            .rev()
            .nth(back)
            .copied()
            .unwrap_or_default();
        Some(match world.random.below(20) {
            0..3 => return None,
            3..7 => Rewind::Last(world.random.pick(&[0, 1, 3, 20, 1_000])),
            7..10 => Rewind::Since(world.random.pick(&[1, 3, 3_600])),
            10 => Rewind::After(Position::new(LogEpoch(0), Offset(revision))),
            11 => Rewind::After(Position::new(EPOCH, Offset(log_end.0 + 1_000_000))),
            // A gateway that lags has not reached this position yet.
            12..14 => Rewind::After(Position::new(
                EPOCH,
                world.hubs[link.hub].oracle.last_offset,
            )),
            14..16 => Rewind::AfterMessage(
                Position::new(EPOCH, Offset(revision)),
                world.random.pick(&[0, 1, 3]),
            ),
            _ => Rewind::After(Position::new(
                EPOCH,
                Offset(revision.saturating_sub(world.random.below(2))),
            )),
        })
    }

    /// Checks the first final ack of a join.
    fn check_join(
        link: &Link,
        world: &mut World,
        ack_id: AckId,
        join: &Join,
        ack: Ack<'_>,
    ) -> Check {
        let oracle = &world.hubs[link.hub].oracle;
        let session = link.history(world).ok_or("it has no session")?;
        let start = join.rewind.map(|rewind| match rewind {
            Rewind::Last(count) => Some(RewindStart::Last(count)),
            Rewind::Since(seconds) => Some(RewindStart::Since(seconds)),
            Rewind::After(position) => position.offset_in(EPOCH).map(RewindStart::After),
            Rewind::AfterMessage(position, part) => position
                .offset_in(EPOCH)
                .map(|offset| RewindStart::AfterMessage(MessageRef { offset, part })),
            Rewind::Epoch | Rewind::Continued(_) => unreachable!("no join asks for these"),
        });
        match ack {
            (None | Some(ErrorName::Duplicate), fields) => {
                let offset = session
                    .requests
                    .get(&ack_id)
                    .ok_or("the join is not in the log")?
                    .offset;
                let expected = session.rewinds.get(&offset);
                if expected.and_then(|expected| expected.start).map(Some) != start {
                    return Err(format!(
                        "it asked for {:?}, but the log has {expected:?}",
                        join.rewind
                    ));
                }
                let rewound = session
                    .deliveries
                    .iter()
                    .position(|delivery| delivery.offset == offset);
                if link.conn == join.conn
                    && rewound.is_some_and(|first| first < link.received_count())
                {
                    return Err("a rewound message has overtaken the ack".to_owned());
                }
                let path = check_fields(fields, offset, expected)?;
                path.into_iter().for_each(|path| world.cover(path));
            }
            (Some(ErrorName::Compacted), Some(_)) => {
                let rule = rule_for(&oracle.rules, &join.group);
                let emptied = oracle.emptied_at().map(MessageRef::last_of);
                if let Some(after) = start.flatten().and_then(RewindStart::position)
                    && Some(after) >= emptied
                    && after >= MessageRef::last_of(oracle.history.forgotten.0)
                    && (oracle.configured_at..=Some(oracle.last_offset))
                        .contains(&Some(after.offset))
                    && rule.is_some_and(|rule| rule.seconds == LONG_SECONDS)
                    && (oracle.history.of(&join.group))
                        .all(|entry| entry.place() <= after || entry.state == EntryState::Kept)
                {
                    return Err(format!("all messages after {after:?} are kept"));
                }
                world.cover(Path::RewindCompacted);
            }
            // The session has forgotten the join's outcome together with its fingerprint.
            (Some(ErrorName::AlreadyUsed), None) if link.has_executed(world, ack_id) => {}
            (
                Some(ErrorName::BadRequest | ErrorName::TooManyRequests | ErrorName::Forbidden),
                _,
            ) => {}
            _ => return Err("the error is wrong".to_owned()),
        }
        Ok(())
    }
}

/// The error and the position of an ack.
type Ack<'a> = (Option<ErrorName>, Option<&'a PositionFields>);

/// Checks the position and outcome that a client got for the join at `offset`.
fn check_fields(
    fields: Option<&PositionFields>,
    offset: Offset,
    expected: Option<&Rewound>,
) -> Result<Option<Path>, String> {
    match (fields, expected) {
        (None, None) => Ok(None),
        (
            Some(PositionFields {
                position,
                rewind: Some(outcome),
                ..
            }),
            Some(expected),
        ) if *position == Position::new(EPOCH, offset).to_string() => {
            check_outcome(*outcome, expected).map(Some)
        }
        _ => Err(format!("it got {fields:?} for {expected:?} at {offset:?}")),
    }
}

fn check_outcome(outcome: RewindOutcome, expected: &Rewound) -> Result<Path, String> {
    if outcome.rewound as usize != expected.count
        || outcome.after.map(position_of) != expected.after
        || expected.is_complete == Some(!outcome.is_complete)
    {
        return Err(format!("it got {outcome:?}, not {expected:?}"));
    }
    Ok(if outcome.is_complete {
        Path::RewindComplete
    } else {
        Path::RewindIncomplete
    })
}

impl Workload for Rewinder {
    fn may_be_extended(&self) -> bool {
        true
    }

    fn act(&mut self, link: &mut Link, world: &mut World) {
        if link.session.is_none() && link.conn.is_none() {
            link.rewind = self
                .draw_rewind(link, world)
                .filter(|_| world.stage == Stage::Faulty);
        }
        if !link.accepts_work(world) {
            return;
        }
        let room = group(world.random.pick(&ROOMS));
        let any = group(
            world
                .random
                .pick(&[ROOMS[0], ROOMS[1], "g0", "g1", RESULTS]),
        );
        let ack_id = link.next_ack_id();
        match world.random.below(100) {
            0..45 => {
                if world.random.permille(800) {
                    let ack_id = Some(link.next_ack_id());
                    link.submit(
                        world,
                        Upstream::LeaveGroup {
                            group: any.clone(),
                            ack_id,
                        },
                    );
                }
                let ack_id = link.next_ack_id();
                let rewind = self.draw_rewind(link, world);
                self.joins.insert(
                    ack_id,
                    Join {
                        group: any.clone(),
                        rewind,
                        conn: link.conn,
                    },
                );
                let rewind = rewind.map(|rewind| rewind.to_string().into());
                link.submit(
                    world,
                    Upstream::JoinGroup {
                        group: any,
                        ack_id: Some(ack_id),
                        rewind,
                        metadata: Metadata::default(),
                    },
                );
            }
            45..75 => {
                let count = world.random.within((1, 4));
                let message = |_| TransactionMessage {
                    group: if world.random.permille(700) {
                        room.clone()
                    } else {
                        group(ROOMS[0])
                    },
                    payload: text(world.fresh_marker()),
                    metadata: Metadata::default(),
                    no_echo: world.random.permille(200),
                    ttl_seconds: world.random.pick(&[0, 0, 0, 1]),
                };
                let messages = (0..count).map(message).collect();
                let ack_id = Some(ack_id);
                link.submit(
                    world,
                    Upstream::Transaction {
                        messages,
                        sequence_id: None,
                        settlements: Vec::new(),
                        ack_id,
                    },
                );
            }
            75..82 => link.submit(
                world,
                Upstream::LeaveGroup {
                    group: any,
                    ack_id: Some(ack_id),
                },
            ),
            82..92 => {
                let own = link.session_id().filter(|_| world.random.permille(600));
                let selection = match own {
                    Some(id) => Selection::unfiltered(Audience::Connection(id.clone())),
                    None => Selection {
                        filter: Filter::parse(&format!("'{room}' in groups")).ok(),
                        ..Selection::unfiltered(Audience::All)
                    },
                };
                let groups = ROOMS.map(group).to_vec();
                let rewind = self.draw_rewind(link, world);
                link.send_command(
                    world,
                    Action::Add {
                        selection,
                        groups,
                        rewind,
                    },
                );
            }
            92 if world.random.permille(300) => {
                let cut = HistoryRecord::HistoryCut(world.random.pick(&DEEP_CUTS));
                link.send_command(world, Action::Append(Body::History(cut)));
            }
            92..94 => {
                _ = link.send_command(
                    world,
                    Action::Append(Body::History(HistoryRecord::HistoryDeleted(any))),
                )
            }
            _ => {
                link.abandon_session(world);
                link.rewind = self.draw_rewind(link, world);
                self.on_session_lost();
            }
        }
    }

    fn on_new_message(&mut self, message: &Message) {
        self.revisions.extend(message.revision);
    }

    fn on_response(&mut self, link: &mut Link, world: &mut World, response: Downstream) -> Check {
        match &response {
            Downstream::Connected { position, .. } => {
                let session = link.history(world).ok_or("it has no session")?;
                let expected = session.rewinds.get(&session.opened_at);
                let was_asked = expected.is_some_and(|it| it.start.is_some());
                if link.received_count() > 0 || was_asked != link.rewind.is_some() {
                    return Err(format!(
                        "{response:?} is late, or is not for {:?}",
                        link.rewind
                    ));
                }
                if link.is_extended && expected.is_none() {
                    let opened = Position::new(EPOCH, session.opened_at).to_string();
                    return match position {
                        Some(fields) if fields.position == opened && fields.rewind.is_none() => {
                            Ok(())
                        }
                        _ => Err(format!("{response:?} lacks the position {opened}")),
                    };
                }
                let path = check_fields(position.as_deref(), session.opened_at, expected)?;
                path.into_iter()
                    .for_each(|_| world.cover(Path::RewindAtOpen));
            }
            Downstream::Ack {
                ack_id,
                error,
                position,
            } if !link.is_pending(*ack_id) => {
                let Some(join) = self.joins.remove(ack_id) else {
                    return Ok(());
                };
                let ack = (error.as_ref().map(|error| error.name), position.as_deref());
                Self::check_join(link, world, *ack_id, &join, ack)
                    .map_err(|what| format!("{response:?}: {what}"))?;
            }
            _ => {}
        }
        Ok(())
    }

    fn on_command_done(
        &mut self,
        link: &mut Link,
        world: &mut World,
        _: u64,
        result: CommandResult,
    ) -> Check {
        let Ok(CommandOutcome::Positioned {
            position,
            rewind: Some(outcome),
            ..
        }) = result
        else {
            return Ok(());
        };
        let mut sessions = world.hubs[link.hub].oracle.sessions.values();
        let expected =
            sessions.find_map(|session| session.rewinds.get(&position.offset_in(EPOCH)?));
        let expected = expected.ok_or(format!("nothing was rewound at {position}"))?;
        check_outcome(outcome, expected)?;
        world.cover(Path::RewindByApplication);
        Ok(())
    }

    fn on_session_lost(&mut self) {
        self.joins.clear();
    }
}
