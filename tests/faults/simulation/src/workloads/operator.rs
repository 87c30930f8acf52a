//! The application creating, changing, pausing and deleting subscriptions while they are in use. It also lists,
//! replays and purges their messages, fences their workers, and deletes the history of their groups.

use std::collections::BTreeSet;

use oncewire_core::hub::{Action, CommandError, CommandOutcome};
use oncewire_core::log::{
    Body, DeliveryRate, HistoryRecord, MessageKey, MessageRef, MessageState, Offset, Producer,
    PurgeTarget, SubscriptionSettings, SubscriptionStart,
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
    timing: Timing,
}

/// Chooses when jobs are due: in order, after a delay, after a pause, or at a rate. Probabilities are per thousand.
struct Timing {
    random: Random,
    ordered_permille: u64,
    delay_permille: u64,
    pause_permille: u64,
    rate_random: Random,
    rate_permille: u64,
}

impl Timing {
    fn new(mut random: Random) -> Self {
        let (ordered_permille, delay_permille, pause_permille) = random.pick(&[
            (0, 0, 0),
            (0, 0, 0),
            (0, 0, 0),
            (0, 500, 60),
            (1_000, 0, 0),
            (1_000, 0, 0),
            (800, 400, 60),
        ]);
        let mut rate_random = random.fork();
        let rate_permille = rate_random.pick(&[0, 0, 0, 0, 700]);
        Self {
            random,
            ordered_permille,
            delay_permille,
            pause_permille,
            rate_random,
            rate_permille,
        }
    }

    fn draw_delay_seconds(&mut self) -> u32 {
        if self.random.permille(self.delay_permille) {
            return self.random.pick(&[1, 1, 3]);
        }
        0
    }

    fn draw_rate(&mut self) -> Option<DeliveryRate> {
        if !self.rate_random.permille(self.rate_permille) {
            return None;
        }
        let per_second = self.rate_random.pick(&[0.7, 2.5, 9.0, 35.0]);
        Some(DeliveryRate::new(per_second))
    }

    /// Returns true if a subscription is to be paused, or resumed if it `is_paused`.
    fn toggles_pause(&mut self, is_paused: bool) -> bool {
        let permille = if is_paused { 200 } else { self.pause_permille };
        self.random.permille(permille)
    }

    /// Returns the action that creates a subscription or replaces its settings.
    fn put(
        &mut self,
        name: SubscriptionName,
        mut settings: SubscriptionSettings,
        start: SubscriptionStart,
    ) -> Action {
        settings.ordered = self.random.permille(self.ordered_permille);
        settings.delay_seconds = self.draw_delay_seconds();
        settings.deliveries_per_second = self.draw_rate();
        if self.random.permille(700) {
            return Action::put_subscription_keeping_pause(name, settings, start);
        }
        settings.paused = self.toggles_pause(false);
        Action::put_subscription(name, settings, start)
    }
}

impl Operator {
    pub fn new(random: &mut Random) -> Self {
        Self {
            change_permille: random.pick(&[0, 40, 200]),
            timing: Timing::new(random.fork()),
        }
    }
}

impl Workload for Operator {
    fn act(&mut self, link: &mut Link, world: &mut World) {
        if world.stage != Stage::Faulty {
            return resume_all(link, world);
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
            return change(link, world, &mut self.timing, name, exists);
        }
        let Some(at) = link.random_location(world) else {
            return;
        };
        if !world.nodes[at].task().hub().is_live() {
            return;
        }
        if let Some(old) = settings_at(world, at, &name)
            && self.timing.toggles_pause(old.paused)
        {
            link.send_command_to(world, at, toggle_pause(name.clone(), old.clone()));
            // A worker that starts declares its subscription, and knows of no pause.
            if self.timing.random.permille(300) {
                let start = SubscriptionStart::New;
                let put = Action::put_subscription_keeping_pause(name, old, start);
                link.send_command_to(world, at, put);
            }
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
            32..37 => update(world, &mut self.timing, at, name),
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
            42..48 => {
                let group = group(world.random.pick(&["task0", "task1"]));
                Some(Action::purge(name, PurgeTarget::Group(group)))
            }
            // Every other message of any state. Only the dead ones may go.
            48..52 => {
                let listed = world.hubs[at.hub].oracle.subscriptions.list(&name, state);
                let places = listed.iter().step_by(2).map(|listed| listed.message.origin);
                Some(Action::purge(
                    name,
                    PurgeTarget::DeadLetters(places.collect()),
                ))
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
fn change(
    link: &Link,
    world: &mut World,
    timing: &mut Timing,
    name: SubscriptionName,
    exists: bool,
) {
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
        link.send_command(world, timing.put(name, settings, start));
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

/// Returns the settings that a gateway knows.
fn settings_at(
    world: &World,
    at: HubLocation,
    name: &SubscriptionName,
) -> Option<SubscriptionSettings> {
    let hub = world.nodes[at].hub()?;
    Some(hub.subscription(name, hub.time())?.settings)
}

fn toggle_pause(name: SubscriptionName, old: SubscriptionSettings) -> Action {
    let new = SubscriptionSettings {
        paused: !old.paused,
        ..old.clone()
    };
    Action::update_subscription(name, old, new)
}

/// Resumes the subscriptions that the first gateway knows to be paused. Also removes their rates, because a large
/// backlog would not end in the time that a world has to settle.
fn resume_all(link: &Link, world: &mut World) {
    let at = HubLocation {
        node: 0,
        hub: link.hub,
    };
    for name in [TASKS, MIXED, UNREAD, BULK].map(subscription) {
        if let Some(old) = settings_at(world, at, &name)
            && (old.paused || old.deliveries_per_second.is_some())
        {
            let new = SubscriptionSettings {
                paused: false,
                deliveries_per_second: None,
                ..old.clone()
            };
            link.send_command_to(world, at, Action::update_subscription(name, old, new));
        }
    }
}

/// Returns the action that changes the settings that a gateway knows, but not the groups, the order or a pause.
fn update(
    world: &mut World,
    timing: &mut Timing,
    at: HubLocation,
    name: SubscriptionName,
) -> Option<Action> {
    let old = settings_at(world, at, &name)?;
    let new = SubscriptionSettings {
        groups: old.groups.clone(),
        ordered: old.ordered,
        paused: old.paused,
        delay_seconds: timing.draw_delay_seconds(),
        deliveries_per_second: timing.draw_rate(),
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
