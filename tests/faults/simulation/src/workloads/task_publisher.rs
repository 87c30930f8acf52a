//! Publishes to the groups of subscriptions, in every way that they take or must leave out.

use std::collections::BTreeMap;

use bytes::Bytes;
use oncewire_core::hub::{Action, BacklogLimit, CommandError};
use oncewire_core::log::{Audience, Selection, Sent, TransactionItem};
use oncewire_protocol::wire::{ConnectionId, ErrorName, Metadata, TransactionMessage, Upstream};

use super::message_ids::draw_id_metadata;
use super::operator::BULK;
use super::{Check, CommandResult, Link, Workload, group, text};
use crate::coverage::Path;
use crate::random::Random;
use crate::world::World;

/// The size of a bulk message's padding, in bytes.
const BULK_BYTES: usize = 150_000;

pub struct TaskPublisher {
    /// The number of transactions with bulk messages that it may still send.
    bulk_left: u32,
    /// The payloads of the commands in flight, except those with a message id.
    commands: BTreeMap<u64, Bytes>,
    /// The last message with an id that it has put into a transaction.
    identified: Option<TransactionMessage>,
}

impl TaskPublisher {
    pub fn new(random: &mut Random) -> Self {
        Self {
            bulk_left: random.pick(&[0, 0, 0, 6]),
            commands: BTreeMap::new(),
            identified: None,
        }
    }

    /// Returns a message for a transaction. It may have an id, and may repeat an earlier one.
    fn draw_part(&mut self, world: &mut World) -> TransactionMessage {
        if let Some(earlier) = &self.identified
            && world.random.permille(300)
        {
            return earlier.clone();
        }
        let mut message = draw_task(world);
        if world.random.permille(400) {
            let id = world.fresh_marker();
            message.metadata = draw_id_metadata(world, id);
            self.identified = Some(message.clone());
        }
        message
    }

    fn send(&mut self, link: &Link, world: &mut World, selection: Selection, text_payload: String) {
        let payload = text(text_payload);
        let bytes = payload.bytes.clone();
        let sent = Sent {
            selection,
            ttl_seconds: 0,
            payload,
            metadata: Metadata::default(),
            is_job_despite_exclusions: false,
            is_latest: false,
        };
        self.commands.extend(
            link.send_command(world, Action::send(sent))
                .map(|command| (command, bytes)),
        );
    }
}

/// Returns a message to a random group of tasks.
fn draw_task(world: &mut World) -> TransactionMessage {
    TransactionMessage {
        group: group(world.random.pick(&["task0", "task0", "task1"])),
        payload: text(world.fresh_marker()),
        metadata: Metadata::default(),
        no_echo: world.random.permille(200),
        ttl_seconds: world.random.pick(&[0, 0, 1]),
    }
}

impl Workload for TaskPublisher {
    fn act(&mut self, link: &mut Link, world: &mut World) {
        if !link.accepts_work(world) {
            return;
        }
        let TransactionMessage {
            group: to,
            payload,
            mut metadata,
            no_echo,
            ttl_seconds,
        } = draw_task(world);
        let ack_id = Some(link.next_ack_id());
        let marker = world.fresh_marker();
        let selection = Selection::unfiltered(Audience::Group(to.clone()));
        match world.random.below(100) {
            0..45 => {
                // The application sends the same message twice at once, so that the log often has both.
                if world.random.permille(300) {
                    metadata = draw_id_metadata(world, marker);
                    let sent = Sent {
                        selection,
                        ttl_seconds,
                        payload: payload.clone(),
                        metadata: metadata.clone(),
                        is_job_despite_exclusions: false,
                        is_latest: false,
                    };
                    link.send_command(world, Action::send(sent.clone()));
                    link.send_command(world, Action::send(sent));
                }
                let publish = Upstream::SendToGroup {
                    group: to,
                    payload,
                    metadata,
                    ack_id,
                    no_echo,
                    ttl_seconds,
                    age_seconds: 0,
                    is_latest: false,
                };
                link.submit(world, publish);
            }
            45..55 => {
                let messages = (0..world.random.within((1, 4)))
                    .map(|_| self.draw_part(world))
                    .collect();
                let settlements = Vec::new();
                link.submit(
                    world,
                    Upstream::Transaction {
                        messages,
                        sequence_id: None,
                        settlements,
                        ack_id,
                    },
                );
            }
            55..65 => self.send(link, world, selection, marker),
            65..70 => {
                let excluded = vec![ConnectionId::new("nobody")];
                self.send(
                    link,
                    world,
                    Selection {
                        excluded,
                        ..selection
                    },
                    marker,
                );
            }
            70.. if self.bulk_left > 0 && world.profile.has_memory() && world.now_ms() > 3_000 => {
                self.bulk_left -= 1;
                let selection = Selection::unfiltered(Audience::Group(group(BULK)));
                let item = |_| {
                    let selection = selection.clone();
                    let metadata = Metadata::default();
                    let payload = text(world.fresh_marker() + &" ".repeat(BULK_BYTES));
                    TransactionItem {
                        message: Sent {
                            selection,
                            ttl_seconds: 0,
                            payload,
                            metadata,
                            is_job_despite_exclusions: false,
                            is_latest: false,
                        },
                        no_echo: false,
                    }
                };
                let items = (0..5).map(item).collect();
                link.send_command(world, Action::transact(items, Vec::new()));
            }
            _ => {}
        }
    }

    fn on_outcome(
        &mut self,
        link: &mut Link,
        world: &mut World,
        request: Upstream,
        error: Option<ErrorName>,
    ) -> Check {
        let is_executed = request
            .ack_id()
            .is_some_and(|ack_id| link.has_executed(world, ack_id));
        match error {
            None | Some(ErrorName::Duplicate) => {}
            Some(ErrorName::TooManyRequests) if !is_executed => world.cover(Path::BacklogRefused),
            Some(ErrorName::TooManyRequests)
                if request
                    .ack_id()
                    .is_some_and(|id| link.interrupted.contains(&id)) => {}
            Some(_) => return Err(format!("{request:?} was answered {error:?}")),
        }
        Ok(())
    }

    fn on_command_done(
        &mut self,
        link: &mut Link,
        world: &mut World,
        command: u64,
        result: CommandResult,
    ) -> Check {
        let Some(payload) = self.commands.remove(&command) else {
            return Ok(());
        };
        if matches!(result, Err(CommandError::BacklogFull(full)) if full.limit == BacklogLimit::Bytes)
        {
            world.cover(Path::BacklogBytesRefused);
        }
        let is_published = world.hubs[link.hub].oracle.has_published(&payload);
        if result.is_ok() != is_published && result != Err(CommandError::Unavailable) {
            return Err(format!("command {command} was answered {result:?}"));
        }
        Ok(())
    }
}
