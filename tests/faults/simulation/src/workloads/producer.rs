//! An instance of a producer. All instances have the same name, so each start turns the others into zombies,
//! which keep publishing for a while.

use std::collections::BTreeSet;

use oncewire_core::hub::{Action, CommandError, CommandOutcome};
use oncewire_core::log::{
    Audience, Body, Producer, ProducerEpoch, Selection, Sent, TransactionItem,
};
use oncewire_protocol::wire::{AckId, ErrorName, Metadata, TransactionMessage, Upstream};

use super::message_ids::{as_sent, message};
use super::{Check, CommandResult, JOBS, Link, RESULTS, Workload, group, job, text};
use crate::coverage::Path;
use crate::world::World;

const NAME_HASH: u64 = 7;
/// The time after which an unanswered fence is repeated.
const FENCE_TIMEOUT_US: u64 = 1_000_000;

#[derive(Default)]
pub struct ProducerInstance {
    /// The time at which the last fence was sent.
    fenced_us: u64,
    /// The requests that were first sent after the instance had been replaced.
    zombie_requests: BTreeSet<AckId>,
    /// The same for commands.
    zombie_commands: BTreeSet<u64>,
}

/// Returns one of a few messages with ids, which all instances send on both routes.
fn draw_identified(world: &mut World) -> TransactionMessage {
    let number = world.random.index(6);
    message(world, "producer", number, 0)
}

impl Workload for ProducerInstance {
    fn act(&mut self, link: &mut Link, world: &mut World) {
        let change = |is_removed| {
            Action::Append(Body::Producer(Producer {
                name_hash: NAME_HASH,
                is_removed,
            }))
        };
        link.is_suspended = link.producer.is_none();
        let Some(epoch) = link.producer else {
            if world.now_us - self.fenced_us > FENCE_TIMEOUT_US {
                self.fenced_us = world.now_us;
                link.send_command(world, change(false));
            }
            return;
        };
        if !link.accepts_work(world) {
            return;
        }
        let is_zombie = !world.hubs[link.hub].oracle.is_current(epoch);
        match world.random.below(100) {
            0..10 => {
                let ack_id = link.next_ack_id();
                self.zombie_requests.extend(is_zombie.then_some(ack_id));
                let identified = draw_identified(world);
                // Without a new message, the retry guard could take the transaction for an earlier one.
                let unique = TransactionMessage {
                    payload: text(world.fresh_marker()),
                    metadata: Metadata::default(),
                    ..identified.clone()
                };
                let request = Upstream::Transaction {
                    messages: vec![identified, unique],
                    sequence_id: None,
                    settlements: Vec::new(),
                    ack_id: Some(ack_id),
                };
                link.submit(world, request);
            }
            10..40 => {
                let ack_id = link.next_ack_id();
                self.zombie_requests.extend(is_zombie.then_some(ack_id));
                let request = job(text(world.fresh_marker()), Metadata::default(), ack_id);
                link.submit(world, request);
            }
            40..55 => {
                let own = link.session_id().cloned().map(Audience::Connection);
                let audiences = [JOBS, RESULTS]
                    .map(|name| Audience::Group(group(name)))
                    .into_iter()
                    .chain(own);
                let item = |audience| {
                    let selection = Selection::unfiltered(audience);
                    let payload = text(world.fresh_marker());
                    let message = Sent {
                        selection,
                        ttl_seconds: 0,
                        payload,
                        metadata: Metadata::default(),
                        is_job_despite_exclusions: false,
                        is_latest: false,
                    };
                    TransactionItem {
                        message,
                        no_echo: false,
                    }
                };
                let mut items: Vec<_> = audiences.map(item).collect();
                let identified = TransactionItem {
                    message: as_sent(draw_identified(world)),
                    no_echo: false,
                };
                items.insert(1, identified);
                let action = Action::transact(items, Vec::new());
                self.zombie_commands
                    .extend(link.send_command(world, action).filter(|_| is_zombie));
            }
            55..57 => _ = link.send_command(world, change(true)),
            57..70 if is_zombie => {
                link.abandon_session(world);
                (link.producer, link.is_suspended) = (None, true);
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
        let ack_id = request.ack_id().unwrap_or_default();
        let is_executed = link.has_executed(world, ack_id);
        let is_replaced = link
            .producer
            .is_some_and(|epoch| !world.hubs[link.hub].oracle.is_current(epoch));
        match error {
            None | Some(ErrorName::Duplicate)
                if is_executed && !self.zombie_requests.contains(&ack_id) => {}
            Some(ErrorName::Stale) if is_replaced && !is_executed => {
                world.cover(Path::ZombieRefused)
            }
            _ => {
                return Err(format!(
                    "request {ack_id} of {:?} was answered {error:?}",
                    link.producer
                ));
            }
        }
        Ok(())
    }

    fn on_command_done(
        &mut self,
        link: &mut Link,
        world: &mut World,
        command: u64,
        outcome: CommandResult,
    ) -> Check {
        match outcome {
            Ok(CommandOutcome::NewEpoch { serial, .. }) => {
                link.producer.get_or_insert(ProducerEpoch {
                    name_hash: NAME_HASH,
                    serial,
                });
            }
            Err(CommandError::ProducerFenced) => world.cover(Path::ZombieCommandRefused),
            Err(CommandError::Unavailable) => {}
            Ok(CommandOutcome::Executed | CommandOutcome::Positioned { .. })
                if !self.zombie_commands.contains(&command) => {}
            other => {
                return Err(format!(
                    "command {command} of {:?} was answered {other:?}",
                    link.producer
                ));
            }
        }
        Ok(())
    }
}
