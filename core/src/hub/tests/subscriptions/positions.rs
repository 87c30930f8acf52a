//! The positions of jobs, and rewinds from them.

use super::order::ordered;
use super::*;
use crate::log::{HistoryRule, LogEpoch, Rules};
use crate::wire::{Sender, Upstream};

const FIRST_EPOCH: LogEpoch = LogEpoch(0xa << 64);
const SECOND_EPOCH: LogEpoch = LogEpoch(0xb << 64);

/// Returns a hub with message ids and the subscription `q`, in which each group keeps this many messages.
fn world_with_history(settings: SubscriptionSettings, messages_max: u32) -> World {
    let mut world = World::with_rules(Rules {
        history: vec![HistoryRule {
            groups: "**".to_owned(),
            messages_max,
            seconds: 3_600,
        }],
        history_bytes_max: 1 << 30,
        ..id_rules(60, 1_000)
    });
    world.set_epoch(FIRST_EPOCH);
    world.create("q", settings);
    world
}

impl Job {
    fn position(&self) -> Option<&str> {
        self.0.delivery().unwrap().position.as_deref()
    }
}

impl World {
    fn set_epoch(&mut self, epoch: LogEpoch) {
        self.handle(Input::SetEpoch(epoch));
        self.commit_all();
    }

    /// Publishes each text to the group that precedes it, in one transaction.
    fn publish_together(&mut self, messages: &[(&str, &str)]) {
        let items = messages.iter().map(|(to, text)| item(to, text));
        self.execute(Action::transact(items.collect(), Vec::new()))
            .unwrap();
    }

    /// Returns `TEXT: LATER` for each job. `LATER` is what a rewind from its position brings, or why it brings nothing.
    fn rewind_from(&mut self, jobs: &[Job]) -> Vec<String> {
        let mut outcomes = Vec::new();
        for job in jobs {
            outcomes.push(format!("{}: {}", job.text(), self.texts_after(job)));
        }
        outcomes
    }

    fn texts_after(&mut self, job: &Job) -> String {
        let Some(position) = job.position() else {
            return "no position".to_owned();
        };
        let Sender::Group { group, .. } = &job.0.sender else {
            unreachable!()
        };
        let id = format!("reader-{}", self.next_id());
        let reader = self.open(&id);
        let join = Upstream::JoinGroup {
            group: group.clone(),
            ack_id: Some(1),
            rewind: Some(position.into()),
            metadata: Metadata::default(),
        };
        let ack = self.round_trip(&reader, join).remove(0);
        let texts = self.outbox_of(&id).join(" ");
        self.close_normally(&reader);
        if ack.contains("Compacted") {
            return "compacted".to_owned();
        }
        texts
    }
}

#[test]
fn a_rewind_brings_the_groups_later_messages_whoever_has_published_them() {
    let mut world = world_with_history(over("*"), 100);
    let ann = world.open("ann");
    world.round_trip(&ann, publish(1, "g", "a"));
    world.publish_to("g", "b");
    let messages = [("h", "x"), ("g", "c"), ("h", "y"), ("g", "d")];
    world.round_trip(&ann, transaction(2, &messages, None));
    world.publish_together(&[("g", "e"), ("h", "z"), ("g", "f")]);
    let jobs = world.pull("q", 100);
    assert_eq!(
        world.rewind_from(&jobs),
        [
            "a: b c d e f",
            "b: c d e f",
            "x: y z",
            "c: d e f",
            "y: z",
            "d: e f",
            "e: f",
            "z: ",
            "f: "
        ]
    );
    let revision = jobs[5].0.revision.unwrap();
    let expected = format!("000000000000000a.{revision}.3");
    assert_eq!(jobs[5].position(), Some(&*expected));
}

#[test]
fn messages_that_are_left_out_for_their_ids_do_not_shift_positions() {
    for is_paged in [false, true] {
        let mut world = world_with_history(over("g"), 100);
        let ann = world.open("ann");
        world.round_trip(&ann, transaction_with_ids(1, &[("1", "a"), ("2", "b")]));
        let messages = [("1", "a"), ("3", "c"), ("2", "b"), ("4", "d"), ("5", "e")];
        world.round_trip(&ann, transaction_with_ids(2, &messages));
        if is_paged {
            world.trim();
            world.restart_from_checkpoint();
            world.set_epoch(FIRST_EPOCH);
        }
        assert_eq!(world.stored_pages().is_empty(), !is_paged);
        let jobs = world.pull("q", 100);
        assert_eq!(
            world.rewind_from(&jobs),
            ["a: b c d e", "b: c d e", "c: d e", "d: e", "e: "]
        );
    }
}

#[test]
fn a_rewind_is_refused_only_if_a_later_message_of_the_transaction_is_gone() {
    let mut world = world_with_history(over("g"), 2);
    world.publish_together(&[("g", "a"), ("g", "b"), ("g", "c"), ("g", "d")]);
    let jobs = world.pull("q", 100);
    assert_eq!(
        world.rewind_from(&jobs),
        ["a: compacted", "b: c d", "c: d", "d: "]
    );
}

#[test]
fn later_attempts_and_held_jobs_have_the_position_of_their_publish() {
    let mut world = world_with_history(ordered(), 100);
    world.publish_together(&[("g", "a"), ("g", "b"), ("g", "c")]);
    let first = world.pull("q", 100).remove(0);
    world.execute(first.settle(Outcome::Abandon)).unwrap();
    let second = world.pull_one("q");
    world.trim();
    world.pass_ms(ACK_WAIT_MS);
    let third = world.pull_one("q");
    world.execute(third.settle(Outcome::Complete)).unwrap();
    let jobs = [first, second, third, world.pull_one("q")];
    assert_eq!(summaries(&jobs), ["a/1", "a/2", "a/3", "b/1"]);
    assert_eq!(
        world.rewind_from(&jobs),
        ["a: b c", "a: b c", "a: b c", "b: c"]
    );
}

#[test]
fn a_delivery_in_an_outbox_keeps_its_position_through_restarts() {
    let mut world = world_with_history(over("g"), 100);
    let worker = world.open("worker");
    world.add_worker("worker", 10, u64::MAX);
    world.publish_together(&[("g", "a"), ("g", "b")]);
    for restart in [World::restart, World::restart_from_checkpoint] {
        restart(&mut world);
        world.set_epoch(FIRST_EPOCH);
        let jobs = world.jobs_of(&worker);
        assert_eq!(world.rewind_from(&jobs), ["a: b", "b: "]);
    }
}

#[test]
fn a_replayed_job_has_no_position_in_any_attempt() {
    let mut world = world_with_history(over("g"), 100);
    world.publish_together(&[("g", "a"), ("g", "b")]);
    world.reject_all();
    assert_eq!(world.replay(None), 2);
    world.publish_to("g", "c");
    let first = world.pull_one("q");
    assert_eq!(first.position(), None);
    world.execute(first.settle(Outcome::Abandon)).unwrap();
    world.trim();
    world.restart_from_checkpoint();
    world.set_epoch(FIRST_EPOCH);
    let jobs = [(); 3].map(|()| world.pull_one("q"));
    assert_eq!(
        world.rewind_from(&jobs),
        ["a: no position", "b: no position", "c: "]
    );
}

#[test]
fn a_job_of_an_earlier_epoch_has_no_position() {
    let mut world = world_with_history(over("g"), 100);
    world.publish_to("g", "tried");
    let tried = world.pull_one("q");
    assert!(tried.position().is_some());
    world.execute(tried.settle(Outcome::Abandon)).unwrap();
    world.publish_to("g", "paged");
    world.trim();
    world.publish_to("g", "logged");
    world.restart_after(0, Some(FIRST_EPOCH));
    world.set_epoch(SECOND_EPOCH);
    world.publish_to("g", "new");
    world.publish_to("g", "newer");
    let jobs = [(); 4].map(|()| world.pull_one("q"));
    assert_eq!(
        world.rewind_from(&jobs),
        [
            "tried: no position",
            "paged: no position",
            "logged: no position",
            "new: newer"
        ]
    );
}
