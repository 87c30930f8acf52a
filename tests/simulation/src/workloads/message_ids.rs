//! A publisher that gives each message an id. It is killed at times, and then repeats its last messages in a
//! new session. It sends some of them as the application, and some with other content.

use std::collections::BTreeMap;

use oncewire_protocol::hub::{Action, CommandError, CommandOutcome};
use oncewire_protocol::log::{Audience, Selection, Sent};
use oncewire_protocol::wire::{ErrorName, Metadata, Payload, Upstream};

use super::{Check, CommandResult, JOBS, Link, Workload, group, job, text};
use crate::coverage::Path;
use crate::rules::MESSAGE_ID_KEY;
use crate::world::World;

#[derive(Default)]
pub struct RestartingPublisher {
    /// The number of the next message.
    next: u64,
    /// The payloads of the commands in flight.
    commands: BTreeMap<u64, Payload>,
}

impl Workload for RestartingPublisher {
    fn act(&mut self, link: &mut Link, world: &mut World) {
        if !link.accepts_work(world) {
            return;
        }
        // A payload is the id, and one of two contents.
        let id = format!("task-{}", self.next);
        let payload = text(format!("{id}:{}", u8::from(world.random.permille(100))));
        let Ok(metadata) = Metadata::new([(MESSAGE_ID_KEY, id)]) else {
            return;
        };
        self.next += 1;
        let (is_request, is_command) =
            world
                .random
                .pick(&[(true, false), (true, false), (false, true), (true, true)]);
        if is_request {
            let request = job(payload.clone(), metadata.clone(), link.next_ack_id());
            link.submit(world, request);
        }
        if is_command {
            let selection = Selection::unfiltered(Audience::Group(group(JOBS)));
            let sent = Sent {
                selection,
                ttl_seconds: 0,
                payload: payload.clone(),
                metadata,
            };
            self.commands.extend(
                link.send_command(world, Action::send(sent))
                    .map(|command| (command, payload)),
            );
        }
        if world.random.permille(120) {
            world.cover(Path::PublisherRestarted);
            link.abandon_session(world);
            self.next = self.next.saturating_sub(world.random.within((1, 8)));
        }
    }

    fn on_outcome(
        &mut self,
        link: &mut Link,
        world: &mut World,
        request: Upstream,
        error: Option<ErrorName>,
    ) -> Check {
        let Upstream::SendToGroup { payload, .. } = request else {
            return Ok(());
        };
        check_outcome(link, world, &payload, error)
    }

    fn on_command_done(
        &mut self,
        link: &mut Link,
        world: &mut World,
        command: u64,
        outcome: CommandResult,
    ) -> Check {
        let Some(payload) = self.commands.remove(&command) else {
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
            other => return Err(format!("{payload:?} was answered {other:?}")),
        };
        check_outcome(link, world, &payload, error)
    }
}

/// Checks that the message is in the log or, after `PayloadMismatch`, that the other content is.
fn check_outcome(
    link: &Link,
    world: &mut World,
    payload: &Payload,
    error: Option<ErrorName>,
) -> Check {
    let mut expected = payload.bytes.to_vec();
    match error {
        None => {}
        Some(ErrorName::Duplicate) => world.cover(Path::MessageIdDuplicate),
        Some(ErrorName::PayloadMismatch) => {
            world.cover(Path::MessageIdConflict);
            expected
                .last_mut()
                .into_iter()
                .for_each(|content| *content ^= 1);
        }
        Some(_) => expected.clear(),
    }
    let is_published = world.hubs[link.hub].oracle.has_published(&expected);
    if is_published {
        Ok(())
    } else {
        Err(format!(
            "{:?} was wrongly answered {error:?}",
            payload.bytes
        ))
    }
}
