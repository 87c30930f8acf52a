//! The application creating, changing and deleting subscriptions while they are in use. It also deletes
//! the history of their groups.

use oncewire_protocol::hub::{Action, CommandError};
use oncewire_protocol::log::{
    BacklogPolicy, Body, HistoryRecord, Offset, SubscriptionSettings, SubscriptionStart,
};

use super::{Check, CommandResult, JOBS, Link, Workload, group, subscription};
use crate::coverage::Path;
use crate::heal::Stage;
use crate::random::Random;
use crate::world::World;

/// The subscription of the task publishers' groups. Its workers publish outputs.
pub const TASKS: &str = "tasks";
/// The subscription of groups that also have streams, filtered messages and the clients of other workloads.
pub const MIXED: &str = "mixed";
/// The subscription, and the group, of the other subscriptions' dead letters.
pub const DEAD: &str = "dead";
/// The subscription, and the group, of messages that fill the leader's buffer and its records.
pub const BULK: &str = "bulk";

pub struct Operator {
    /// The probability that an action changes an existing subscription, per thousand.
    change_permille: u64,
    /// If true, a subscription may make its hub refuse all publishes.
    may_block_hub: bool,
}

impl Operator {
    pub fn new(random: &mut Random, may_block_hub: bool) -> Self {
        Self {
            change_permille: random.pick(&[0, 40, 200]),
            may_block_hub,
        }
    }

    /// Draws settings whose limits are small enough to be reached.
    fn draw_settings(&self, random: &mut Random, name: &str) -> SubscriptionSettings {
        let groups = match name {
            TASKS if random.permille(900) => vec!["task?"],
            TASKS => vec!["task0"],
            MIXED => vec!["room?", "g0", JOBS, "task1"],
            _ => vec![name],
        };
        let (on_backlog_full, backlog_bytes_max) = match random.below(10) {
            0 | 1 => (BacklogPolicy::Skip, 20_000),
            2 if self.may_block_hub => (BacklogPolicy::Refuse, 60_000),
            _ => (BacklogPolicy::Refuse, 1 << 30),
        };
        SubscriptionSettings {
            groups: groups.into_iter().map(str::to_owned).collect(),
            ack_wait_seconds: random.pick(&[1, 2, 5]),
            deliveries_max: random.pick(&[1, 2, 3, 10]),
            backoff_seconds: random.pick(&[&[][..], &[0, 1], &[1, 3]]).to_vec(),
            outstanding_max: random.pick(if name == MIXED {
                &[10, 100]
            } else {
                &[1, 1, 3, 100]
            }),
            // The workers of dead letters have sockets, whose pipes are too narrow for bulk messages.
            dead_letter_group: (![DEAD, BULK].contains(&name) && random.permille(800))
                .then(|| group(DEAD)),
            retention_seconds: random.pick(&[60, 86_400]),
            // The clients of other workloads don't expect a refusal.
            backlog_max: (name != MIXED && random.permille(400)).then(|| random.pick(&[1, 3, 10])),
            backlog_bytes_max,
            on_backlog_full,
        }
    }
}

impl Workload for Operator {
    fn act(&mut self, link: &mut Link, world: &mut World) {
        let oracle = &world.hubs[link.hub].oracle;
        let random = &mut world.random;
        let text = random.pick(&[TASKS, TASKS, MIXED, DEAD, DEAD, BULK]);
        let name = subscription(text);
        let exists = oracle.subscriptions.get(&name).is_some();
        if world.stage != Stage::Faulty || (exists && !random.permille(self.change_permille)) {
            return;
        }
        if random.permille(30) {
            let action = Action::Append(Body::History(HistoryRecord::HistoryDeleted(group(
                random.pick(&["task0", "task1"]),
            ))));
            link.send_command(world, action);
            return;
        }
        let back = random.pick(&[0, 10, 100]);
        let starts = [
            SubscriptionStart::New,
            SubscriptionStart::First,
            SubscriptionStart::After(Offset(oracle.last_offset.0.saturating_sub(back))),
        ];
        let settings = Box::new(self.draw_settings(random, text));
        let start = random.pick(&starts);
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
            link.send_command(world, Action::put_subscription(name, *settings, start));
        }
    }

    fn on_command_done(
        &mut self,
        _: &mut Link,
        world: &mut World,
        _: u64,
        result: CommandResult,
    ) -> Check {
        match result {
            Err(CommandError::Subscription(_)) => world.cover(Path::SubscriptionRefused),
            Ok(_) | Err(CommandError::Unavailable) => {}
            Err(error) => return Err(format!("a change of a subscription was answered {error:?}")),
        }
        Ok(())
    }
}
