//! The application writing streams of its own, reusing their ids, and cancelling anybody's streams.

use super::writer::{Writers, cancel_stream};
use super::{Check, CommandResult, Link, Workload};
use crate::heal::Stage;
use crate::world::World;

/// The maximum number of streams that it writes at once.
const WRITERS_MAX: usize = 2;

#[derive(Default)]
pub struct BackEnd {
    writers: Writers,
}

impl Workload for BackEnd {
    fn act(&mut self, link: &mut Link, world: &mut World) {
        self.writers.act(link, world);
        if world.stage != Stage::Faulty {
            return;
        }
        let has_room = self.writers.count() < WRITERS_MAX;
        match world.random.below(100) {
            0..30 if has_room => self.writers.begin(link, world),
            30..40 if has_room => self.writers.begin_impostor(link, world),
            40..46 => cancel_stream(link, world),
            _ => {}
        }
    }

    fn on_command_done(
        &mut self,
        link: &mut Link,
        world: &mut World,
        command: u64,
        result: CommandResult,
    ) -> Check {
        self.writers.on_command_done(link, world, command, result)
    }

    fn is_busy(&self) -> bool {
        self.writers.count() > 0
    }

    fn finish(&self, link: &Link, world: &mut World) -> Check {
        self.writers.finish(link, world)
    }
}
