//! A client that invokes the event handler. It repeats and cancels invocations, and reuses their ids for
//! other payloads. Every response must be the one in the log.

use std::collections::BTreeMap;

use oncewire_core::log::Invoked;
use oncewire_protocol::wire::{Downstream, ErrorName, EventName, Metadata, Upstream};
use xxhash_rust::xxh3::xxh3_64;

use super::{Check, Link, Workload, text};
use crate::coverage::Path;
use crate::invocations::INVOCATION_ID_PREFIX;
use crate::world::World;

/// The number of ids in a session. It stays below the number of responses that a session stores.
const IDS_MAX: usize = 200;
/// A burst is more than a session may run at once.
const BURST: usize = 20;

#[derive(Default)]
pub struct Invoker {
    invocations: BTreeMap<String, Invocation>,
}

#[derive(Default)]
struct Invocation {
    /// The state of the request with the original payload.
    original: Progress,
    /// The state of a request with another payload. There is none before the first response.
    other: Progress,
    is_answered: bool,
}

#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum Progress {
    #[default]
    Idle,
    Due,
    Sent,
}

impl Invocation {
    /// Makes the requests in flight due again.
    fn retry(&mut self) {
        for progress in [&mut self.original, &mut self.other]
            .into_iter()
            .filter(|p| **p == Progress::Sent)
        {
            *progress = Progress::Due;
        }
    }
}

impl Invoker {
    fn start_work(&mut self, link: &Link, world: &mut World) {
        let count = self.invocations.len();
        let name = |number| format!("{INVOCATION_ID_PREFIX}{number}");
        for number in
            (count..IDS_MAX).take(world.random.pick(&[0, 1, 1, 1, 1, 1, 1, 2, 2, 2, 2, BURST]))
        {
            self.invocations.entry(name(number)).or_default().original = Progress::Due;
        }
        let back = if world.random.permille(700) {
            world.random.index(3)
        } else {
            world.random.index(count)
        };
        let invocation_id = name(count.saturating_sub(1 + back));
        let Some(invocation) = self.invocations.get_mut(&invocation_id) else {
            return;
        };
        match world.random.below(4) {
            0 if invocation.is_answered => invocation.other = Progress::Due,
            // A cancel may also take a request with another payload that is still waiting.
            1 if invocation.other == Progress::Idle => {
                invocation.original = Progress::Idle;
                link.send(world, &Upstream::CancelInvocation { invocation_id });
            }
            _ => invocation.original = Progress::Due,
        }
    }
}

impl Workload for Invoker {
    fn act(&mut self, link: &mut Link, world: &mut World) {
        if link.accepts_work(world) {
            self.start_work(link, world);
        }
        for (id, invocation) in self.invocations.iter_mut().filter(|_| link.is_ready()) {
            for (progress, suffix) in [
                (&mut invocation.original, ""),
                (&mut invocation.other, " again"),
            ] {
                if *progress == Progress::Due {
                    *progress = Progress::Sent;
                    let event = EventName::raw();
                    let payload = Some(text(format!("{id}{suffix}")));
                    let invocation_id = id.clone();
                    let metadata = Metadata::default();
                    link.send(
                        world,
                        &Upstream::Invoke {
                            invocation_id,
                            event,
                            payload,
                            metadata,
                        },
                    );
                }
            }
        }
    }

    fn on_response(&mut self, link: &mut Link, world: &mut World, response: Downstream) -> Check {
        let id = match &response {
            Downstream::InvokeResponse(response) => &response.invocation_id,
            Downstream::InvokeFailed { invocation_id, .. } => invocation_id,
            _ => return Ok(()),
        };
        let invocation = self
            .invocations
            .get_mut(id)
            .ok_or(format!("{id} was never invoked"))?;
        let stored = link
            .history(world)
            .and_then(|session| session.invocations.get(&xxh3_64(id.as_bytes())));
        let path = match (&response, stored) {
            (
                Downstream::InvokeResponse(response),
                Some(Invoked {
                    reply,
                    is_reply_dropped: false,
                    ..
                }),
            ) if response.payload.as_ref() == reply.as_ref().map(|reply| &reply.payload)
                && (response.is_duplicate || !invocation.is_answered) =>
            {
                if response.is_duplicate {
                    Path::InvocationReplayed
                } else {
                    Path::InvocationAnswered
                }
            }
            (Downstream::InvokeFailed { error, .. }, _) => match error.name {
                ErrorName::NotKept if stored.is_some_and(|stored| stored.is_reply_dropped) => {
                    Path::InvocationNotKept
                }
                ErrorName::PayloadMismatch if invocation.is_answered => Path::InvocationMismatch,
                ErrorName::Cancelled => Path::InvocationCancelled,
                ErrorName::InternalServerError | ErrorName::BadRequest => Path::InvocationFailed,
                _ => return Err(format!("it got {response:?}, but the log has {stored:?}")),
            },
            _ => return Err(format!("it got {response:?}, but the log has {stored:?}")),
        };
        match path {
            Path::InvocationMismatch => invocation.other = Progress::Idle,
            Path::InvocationCancelled | Path::InvocationFailed => invocation.retry(),
            _ => (invocation.original, invocation.is_answered) = (Progress::Idle, true),
        }
        world.cover(path);
        Ok(())
    }

    fn on_socket_lost(&mut self, _link: &mut Link, _world: &mut World) {
        self.invocations.values_mut().for_each(Invocation::retry);
    }

    fn on_session_lost(&mut self) {
        self.invocations.clear();
    }

    fn is_busy(&self) -> bool {
        self.invocations
            .values()
            .any(|invocation| [invocation.original, invocation.other] != [Progress::Idle; 2])
    }
}
