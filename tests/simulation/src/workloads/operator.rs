//! The application creating, changing and deleting subscriptions while they are in use. It also lists,
//! replays and purges their messages, fences their workers, and deletes the history of their groups.

use std::collections::BTreeSet;

use oncewire_protocol::hub::{Action, CommandError, CommandOutcome};
use oncewire_protocol::log::{
    Body, HistoryRecord, MessageKey, MessageRef, MessageState, Offset, Producer, PurgeTarget,
    SubscriptionSettings, SubscriptionStart,
};
use oncewire_protocol::wire::SubscriptionName;

use super::{Check, CommandResult, JOBS, Link, Workload, group, subscription};
use crate::coverage::Path;
use crate::heal::Stage;
use crate::node::HubLocation;
use crate::random::Random;
use crate::world::World;

/// The subscription of the task publishers' groups. Its workers publish outputs.
pub const TASKS: &str = "tasks";
/// The subscription of groups that also have streams, filtered messages and the clients of other workloads.
pub const MIXED: &str = "mixed";
/// A subscription of the task publishers' groups that has no workers.
pub const UNREAD: &str = "unread";
/// The subscription, and the group, of messages that fill the leader's buffer, its records and its pages.
pub const BULK: &str = "bulk";
/// The hash of the producer's name under which some workers run.
pub const WORKERS_NAME_HASH: u64 = 8;

pub struct Operator {
    /// The probability that an action changes an existing subscription, per thousand.
    change_permille: u64,
}

impl Operator {
    pub fn new(random: &mut Random) -> Self {
        Self {
            change_permille: random.pick(&[0, 40, 200]),
        }
    }
}

impl Workload for Operator {
    fn act(&mut self, link: &mut Link, world: &mut World) {
        if world.stage != Stage::Faulty {
            return;
        }
        let name = subscription(
            world
                .random
                .pick(&[TASKS, TASKS, TASKS, MIXED, UNREAD, BULK]),
        );
        let exists = world.hubs[link.hub]
            .oracle
            .subscriptions
            .get(&name)
            .is_some();
        if !exists || world.random.permille(self.change_permille) {
            return change(link, world, name, exists);
        }
        let Some(at) = link.random_location(world) else {
            return;
        };
        if !world.nodes[at].task().hub().is_live() {
            return;
        }
        let state = world.random.pick(&MessageState::ALL);
        let action = match world.random.below(100) {
            0..12 => return world.check_listing(at, &name, state),
            12..18 => replay(world, at, &name),
            // Two operators replay at once.
            18..24 => {
                if let Some(first) = replay(world, at, &name) {
                    link.send_command(world, first);
                }
                replay(world, at, &name)
            }
            24..29 => Some(Action::purge(name, PurgeTarget::State(state))),
            29..32 => purge_lost(world, at, name),
            32..37 => update(world, at, name),
            37..40 => Some(Action::Append(Body::Producer(Producer {
                name_hash: WORKERS_NAME_HASH,
                is_removed: false,
            }))),
            40..42 => {
                let group = group(world.random.pick(&["task0", "task1"]));
                Some(Action::Append(Body::History(
                    HistoryRecord::HistoryDeleted(group),
                )))
            }
            _ => None,
        };
        if let Some(action) = action {
            link.send_command(world, action);
        }
    }

    fn on_command_done(
        &mut self,
        link: &mut Link,
        world: &mut World,
        _: u64,
        result: CommandResult,
    ) -> Check {
        match result {
            Ok(CommandOutcome::Counted(count)) => {
                return world.hubs[link.hub].oracle.subscriptions.take_count(count);
            }
            Err(CommandError::Subscription(_) | CommandError::Outdated) => {
                world.cover(Path::SubscriptionRefused)
            }
            Ok(_) | Err(CommandError::Unavailable) => {}
            Err(error) => return Err(format!("a change of a subscription was answered {error:?}")),
        }
        Ok(())
    }
}

/// Creates a subscription, replaces its settings or deletes it.
fn change(link: &Link, world: &mut World, name: SubscriptionName, exists: bool) {
    let last = world.hubs[link.hub].oracle.last_offset;
    let random = &mut world.random;
    let back = random.pick(&[0, 10, 100]);
    let start = random.pick(&[
        SubscriptionStart::New,
        SubscriptionStart::First,
        SubscriptionStart::After(Offset(last.0.saturating_sub(back))),
    ]);
    let settings = draw_settings(random, name.as_str());
    // Doing both at once lets records for the old subscription reach the new one.
    let (deletes, puts) = random.pick(&[
        (false, true),
        (false, true),
        (true, false),
        (true, true),
        (true, true),
    ]);
    if deletes && exists {
        link.send_command(world, Action::delete_subscription(name.clone()));
    }
    if puts {
        link.send_command(world, Action::put_subscription(name, settings, start));
    }
}

/// Draws settings whose limits are small enough to be reached.
fn draw_settings(random: &mut Random, name: &str) -> SubscriptionSettings {
    let groups = match name {
        TASKS if random.permille(900) => vec!["task?"],
        TASKS => vec!["task0"],
        UNREAD => vec!["task?"],
        MIXED => vec!["room?", "g0", JOBS, "task1"],
        _ => vec![name],
    };
    let mut settings = SubscriptionSettings {
        groups: groups.into_iter().map(str::to_owned).collect(),
        ack_wait_seconds: random.pick(&[1, 2, 5]),
        deliveries_max: random.pick(&[1, 2, 3, 10]),
        backoff_seconds: random.pick(&[&[][..], &[0, 1], &[1, 3]]).to_vec(),
        outstanding_max: random.pick(if name == MIXED {
            &[10, 100]
        } else {
            &[1, 1, 3, 100]
        }),
        retention_seconds: random.pick(&[60, 86_400]),
        ..SubscriptionSettings::default()
    };
    // The clients of other workloads don't expect a refusal, and an unread subscription would refuse for good.
    if [TASKS, BULK].contains(&name) {
        settings.backlog_max = random.permille(400).then(|| random.pick(&[1, 3, 10]));
        settings.backlog_bytes_max = random.pick(&[800, 1 << 30, 1 << 30, 1 << 30]);
    }
    settings
}

/// Returns the action that changes the settings that a gateway knows, but not the groups.
fn update(world: &mut World, at: HubLocation, name: SubscriptionName) -> Option<Action> {
    let old = world.nodes[at].task().hub().subscription(&name)?.settings;
    let new = SubscriptionSettings {
        groups: old.groups.clone(),
        ..draw_settings(&mut world.random, name.as_str())
    };
    Some(Action::update_subscription(name, old, new))
}

/// Returns the action that replays the first dead letters that a gateway knows, or some of them.
fn replay(world: &mut World, at: HubLocation, name: &SubscriptionName) -> Option<Action> {
    let mut keys: Option<BTreeSet<MessageKey>> = None;
    if world.random.permille(500) {
        let mut dead = world.hubs[at.hub]
            .oracle
            .subscriptions
            .list(name, MessageState::Dead);
        dead.retain(|_| world.random.permille(500));
        keys = Some(dead.iter().map(|listed| listed.message.key).collect());
    }
    let hub = world.nodes[at].task().hub();
    let listing = hub.backlogs().list_for_replay(
        name,
        MessageRef::default(),
        Offset(u64::MAX),
        keys.as_ref(),
    );
    let mut listing = listing.ok()?;
    world.serve_read(at, &mut listing.read, usize::MAX);
    listing.finish().ok()?.to_replay(keys.as_ref())
}

/// Returns the action that gives up what a gateway can't read.
fn purge_lost(world: &mut World, at: HubLocation, name: SubscriptionName) -> Option<Action> {
    let hub = world.nodes[at].task().hub();
    let (mut read, _) = hub
        .backlogs()
        .check_backlog(&name, MessageRef::default())
        .ok()?;
    world.serve_read(at, &mut read, usize::MAX);
    Some(Action::purge(name, PurgeTarget::Lost(read.losses())))
}
