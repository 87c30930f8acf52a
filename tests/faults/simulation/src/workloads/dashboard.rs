//! A client that publishes `latest` messages to the rooms, itself and as the application.
//!
//! The links of the rooms' members check which of them may be skipped. This module checks that the flag reaches the log.

use oncewire_core::filter::Filter;
use oncewire_core::hub::Action;
use oncewire_core::log::{Audience, Selection, Sent};
use oncewire_protocol::wire::{ErrorName, Metadata, Upstream};

use super::{Check, Link, ROOMS, Workload, group, text};
use crate::coverage::Path;
use crate::world::World;

pub struct Dashboard;

impl Workload for Dashboard {
    fn may_be_extended(&self) -> bool {
        true
    }

    fn act(&mut self, link: &mut Link, world: &mut World) {
        if !link.accepts_work(world) {
            return;
        }
        for _ in 0..world.random.pick(&[0, 0, 0, 1, 1, 4]) {
            if world.random.permille(600) {
                publish(link, world);
            } else {
                send_as_application(link, world);
            }
        }
    }

    fn on_outcome(
        &mut self,
        link: &mut Link,
        world: &mut World,
        request: Upstream,
        error: Option<ErrorName>,
    ) -> Check {
        let (
            Upstream::SendToGroup {
                payload, is_latest, ..
            },
            None,
        ) = (request, error)
        else {
            return Ok(());
        };
        let mut published = world.hubs[link.hub].oracle.published.iter();
        let stored = published.rfind(|it| it.content.payload == payload.bytes);
        match stored {
            Some(stored) if stored.is_latest == is_latest => {}
            // Its gateway did not know yet that all others can read the flag.
            Some(_) if is_latest && world.profile.is_cluster => {
                world.cover(Path::ValuePublishedAsOrdinary);
            }
            _ => return Err(format!("{payload:?} was published as {stored:?}")),
        }
        Ok(())
    }
}

fn publish(link: &mut Link, world: &mut World) {
    let request = Upstream::SendToGroup {
        group: group(world.random.pick(&ROOMS)),
        payload: text(world.fresh_marker()),
        metadata: Metadata::default(),
        ack_id: Some(link.next_ack_id()),
        no_echo: world.random.permille(200),
        ttl_seconds: world.random.pick(&[0, 0, 0, 1]),
        age_seconds: 0,
        is_latest: world.random.permille(850),
    };
    link.submit(world, request);
}

fn send_as_application(link: &Link, world: &mut World) {
    let room = group(world.random.pick(&ROOMS));
    let mut selection = Selection::unfiltered(Audience::Group(room));
    match world.random.below(10) {
        0..2 => selection.excluded.extend(link.session_id().cloned()),
        2 => selection.filter = Filter::parse(&format!("'{}' in groups", ROOMS[1])).ok(),
        _ => {}
    }
    let sent = Sent {
        selection,
        ttl_seconds: world.random.pick(&[0, 0, 0, 1]),
        payload: text(world.fresh_marker()),
        metadata: Metadata::default(),
        is_job_despite_exclusions: false,
        is_latest: true,
    };
    link.send_command(world, Action::send(sent));
}
