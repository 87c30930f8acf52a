//! A publisher that gives each message an id. It is killed at times, and then repeats its last messages in a
//! new session, possibly of another user. It sends some of them as the application, some in transactions, and
//! some with other content.
//!
//! All owners use the same ids, and a payload names its owner. So a request that is judged by the id of another
//! owner finds nothing in the log that justifies its answer.

use std::collections::BTreeMap;

use bytes::Bytes;
use oncewire_core::hub::{Action, CommandError, CommandOutcome};
use oncewire_core::log::{Audience, Selection, Sent, TransactionItem};
use oncewire_protocol::wire::{ErrorName, Metadata, TransactionMessage, Upstream, UserId};

use super::{Check, CommandResult, JOBS, Link, RESULTS, ROOMS, Workload, group, text};
use crate::coverage::Path;
use crate::rules::MESSAGE_ID_KEY;
use crate::world::World;

/// The groups that the messages go to in turn.
const GROUPS: [&str; 3] = [JOBS, RESULTS, ROOMS[0]];
const ANONYMOUS: &str = "anonymous";

#[derive(Default)]
pub struct RestartingPublisher {
    /// The number of the next message.
    next: usize,
    /// The payloads of the commands in flight.
    commands: BTreeMap<u64, Vec<Bytes>>,
}

/// Returns metadata with a message id, under one of two spellings of its key.
pub fn draw_id_metadata(world: &mut World, id: String) -> Metadata {
    let key = world.random.pick(&[MESSAGE_ID_KEY, "Oncewire-Message-ID"]);
    Metadata::new([(key, id)]).unwrap_or_default()
}

/// Returns an owner's message with this number. Its payload ends with the content, which is 0 or 1.
pub fn message(world: &mut World, owner: &str, number: usize, content: u8) -> TransactionMessage {
    // Clients without a user may use an id once in each group.
    let id = if owner == ANONYMOUS {
        number / GROUPS.len()
    } else {
        number
    };
    TransactionMessage {
        group: group(GROUPS[number % GROUPS.len()]),
        payload: text(format!("{owner}/{number}:{content}")),
        metadata: draw_id_metadata(world, format!("task-{id}")),
        no_echo: false,
        ttl_seconds: 0,
    }
}

/// Converts a client's message to the same message of the application.
pub fn as_sent(message: TransactionMessage) -> Sent {
    Sent {
        selection: Selection::unfiltered(Audience::Group(message.group)),
        ttl_seconds: message.ttl_seconds,
        payload: message.payload,
        metadata: message.metadata,
        is_job_despite_exclusions: false,
        is_latest: false,
    }
}

impl RestartingPublisher {
    /// Draws the next message, or else a transaction's messages, of which all or some have been sent before.
    fn draw(&self, world: &mut World, owner: &str, is_single: bool) -> Vec<TransactionMessage> {
        let mut numbers = vec![self.next];
        if !is_single {
            numbers.extend((0..self.next).rev().take(world.random.index(5)));
            let first = world.random.index(numbers.len());
            numbers.rotate_left(first);
        }
        let mut messages = Vec::new();
        for number in numbers {
            let content = u8::from(world.random.permille(60));
            messages.push(message(world, owner, number, content));
        }
        messages
    }

    fn send_request(&self, link: &mut Link, world: &mut World) {
        let owner = link.user_id.as_ref().map_or(ANONYMOUS, UserId::as_str);
        let is_single = world.random.permille(500);
        let mut messages = self.draw(world, owner, is_single);
        let ack_id = Some(link.next_ack_id());
        let request = if is_single {
            let message = messages.remove(0);
            Upstream::SendToGroup {
                group: message.group,
                payload: message.payload,
                metadata: message.metadata,
                ack_id,
                no_echo: false,
                ttl_seconds: 0,
                age_seconds: 0,
                is_latest: false,
            }
        } else {
            Upstream::Transaction {
                messages,
                sequence_id: None,
                settlements: Vec::new(),
                ack_id,
            }
        };
        link.submit(world, request);
    }

    fn send_command(&mut self, link: &Link, world: &mut World) {
        let is_single = world.random.permille(500);
        let mut messages = self.draw(world, "application", is_single);
        let payloads = payloads_of(&messages);
        let action = if is_single {
            Action::send(as_sent(messages.remove(0)))
        } else {
            let item = |message| TransactionItem {
                message: as_sent(message),
                no_echo: false,
            };
            Action::transact(messages.into_iter().map(item).collect(), Vec::new())
        };
        if let Some(command) = link.send_command(world, action) {
            self.commands.insert(command, payloads);
        }
    }
}

impl Workload for RestartingPublisher {
    fn act(&mut self, link: &mut Link, world: &mut World) {
        if link.session.is_none() && link.conn.is_none() {
            let user = world.random.pick(&[None, Some("ann"), Some("bob")]);
            link.user_id = user.map(UserId::new);
        }
        if !link.accepts_work(world) {
            return;
        }
        // Two commands at once are often both admitted, and then the fold decides.
        let (requests, commands) = world.random.pick(&[(1, 0), (1, 0), (0, 2), (1, 1), (1, 2)]);
        for _ in 0..requests {
            self.send_request(link, world);
        }
        for _ in 0..commands {
            self.send_command(link, world);
        }
        self.next += 1;
        if world.random.permille(120) {
            world.cover(Path::PublisherRestarted);
            link.abandon_session(world);
            self.next = self.next.saturating_sub(1 + world.random.index(8));
        }
    }

    fn on_outcome(
        &mut self,
        link: &mut Link,
        world: &mut World,
        request: Upstream,
        error: Option<ErrorName>,
    ) -> Check {
        let payloads = match request {
            Upstream::SendToGroup { payload, .. } => vec![payload.bytes],
            Upstream::Transaction { messages, .. } => payloads_of(&messages),
            _ => return Ok(()),
        };
        check_outcome(link, world, &payloads, error)
    }

    fn on_command_done(
        &mut self,
        link: &mut Link,
        world: &mut World,
        command: u64,
        outcome: CommandResult,
    ) -> Check {
        let Some(payloads) = self.commands.remove(&command) else {
            return Ok(());
        };
        let error = match outcome {
            Ok(
                CommandOutcome::Executed
                | CommandOutcome::Positioned {
                    is_duplicate: false,
                    ..
                },
            ) => None,
            Ok(CommandOutcome::Duplicate | CommandOutcome::Positioned { .. }) => {
                Some(ErrorName::Duplicate)
            }
            Err(CommandError::MessageIdConflict) => Some(ErrorName::PayloadMismatch),
            Err(CommandError::Unavailable) => return Ok(()),
            other => return Err(format!("{payloads:?} was answered {other:?}")),
        };
        check_outcome(link, world, &payloads, error)
    }
}

fn payloads_of(messages: &[TransactionMessage]) -> Vec<Bytes> {
    messages.iter().map(|it| it.payload.bytes.clone()).collect()
}

/// Checks that all messages are in the log or, after `PayloadMismatch`, that the other content of one is.
fn check_outcome(
    link: &Link,
    world: &mut World,
    payloads: &[Bytes],
    error: Option<ErrorName>,
) -> Check {
    let oracle = &world.hubs[link.hub].oracle;
    let has_other_content = |payload: &Bytes| {
        let mut other = payload.to_vec();
        if let Some(content) = other.last_mut() {
            *content ^= 1;
        }
        oracle.has_published(&other)
    };
    let are_published = payloads.iter().all(|it| oracle.has_published(it));
    match error {
        None if are_published => {}
        Some(ErrorName::Duplicate) if are_published => world.cover(Path::MessageIdDuplicate),
        Some(ErrorName::PayloadMismatch) if payloads.iter().any(has_other_content) => {
            world.cover(Path::MessageIdConflict)
        }
        _ => return Err(format!("{payloads:?} was wrongly answered {error:?}")),
    }
    Ok(())
}
